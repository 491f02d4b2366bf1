"""Tests every combination of action, order status, caller and timing.

The contract and the rules must give the same result, balances and stock.
"""

import pytest

from chandlery.shop_contract.conformance import ContractAdapter, ModelAdapter
from chandlery.shop_contract.conformance.runner import (
    ConformanceVectorRunner,
    run_setup_steps,
)
from chandlery.shop_contract.rules.orders import OrderAction
from chandlery.shop_contract.rules.reasons import CLAIM_WINDOW_S, DELIVERY_WINDOW_S
from tests.shop_contract.chain_shop import EvmShop

LATE = DELIVERY_WINDOW_S + 1
PLACED = {"op": "place", "by": "alice", "quantity": "2", "payment": "2000"}
WAYS = {
    "paid": [],
    "moulding": [("mould", "moulder")],
    "shipped": [("mould", "moulder"), ("ship", "courier")],
    "delivered": [("mould", "moulder"), ("ship", "courier"), ("deliver", "alice")],
    "cancelled": [("cancel", "alice")],
    "refunded": [("refund", "owner")],
    "expired": [("wait", LATE), ("expire", "alice")],
}
ACTIONS = [a for a in OrderAction if a not in {OrderAction.PAY, OrderAction.REDIRECT}]
ACTORS = ("alice", "bob", "owner", "moulder", "courier")
WAITS = (0, LATE, LATE + CLAIM_WINDOW_S)


def brought_to(status: str, wait_s: int) -> tuple[EvmShop, ModelAdapter]:
    """Return both shops after a wait, with alice's order in this status and one of
    bob's.
    """
    chain, model = EvmShop(), ModelAdapter()
    for shop in (ContractAdapter(chain), model):
        run_setup_steps(shop)
        run = ConformanceVectorRunner(shop)
        run.perform_operation({**PLACED, "reference": "a"})
        run.perform_operation({**PLACED, "by": "bob", "reference": "b"})
        for step, by in WAYS[status]:
            if step == "wait":
                run.perform_operation({"op": "wait", "seconds": by})
            else:
                run.perform_operation({"op": step, "by": by, "order": "a"})
        assert run.read_shop_value("status", "a") == status
        shop.wait(wait_s)
    return chain, model


def standing(shop: ContractAdapter | ModelAdapter) -> dict[str, object]:
    """Return the observable state: both orders, the stock and the money."""
    orders = [shop.order(number) for number in (1, 2)]
    return {
        "orders": [(o.status, o.total, o.deadline_s - shop.now_s()) for o in orders],
        "owed": [shop.owed(name) for name in ACTORS],
        "escrowed": shop.escrowed(),
        "sku": shop.sku(orders[0].design),
    }


@pytest.mark.parametrize("wait_s", WAITS)
@pytest.mark.parametrize("status", WAYS)
def test_contract_matches_the_model_for_every_action_and_actor(
    status: str, wait_s: int
) -> None:
    chain, model = brought_to(status, wait_s)
    before = chain.evm
    orders = list(model.shop.orders)
    catalogue, owed = model.shop.catalogue, dict(model.shop.amounts_owed_by_account)
    for actor in ACTORS:
        for action in ACTIONS:
            chain.evm = before.copy()
            model.shop.orders = list(orders)
            model.shop.catalogue, model.shop.amounts_owed_by_account = (
                catalogue,
                dict(owed),
            )
            contract = ContractAdapter(chain)
            said = contract.act(actor, action, 1)
            assert said == model.act(actor, action, 1), (actor, action)
            if said is None:
                assert standing(contract) == standing(model), (actor, action)
