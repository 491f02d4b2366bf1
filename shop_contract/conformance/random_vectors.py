"""Generates random test vectors, taking the expected results from the reference model.

Each step is drawn from a seeded random generator, applied to the in-memory model, and
recorded with the model's result and observable state. The output is an ordinary test
vector that can be run against the contract and the web API. The vector's name contains
the seed.
"""

import random
from typing import TYPE_CHECKING, Any

from chandlery.shop_contract.conformance.adapter import ModelAdapter, ShopCapability
from chandlery.shop_contract.conformance.runner import (
    ConformanceTestVector,
    ConformanceVectorRunner,
    parse_design,
    run_setup_steps,
)
from chandlery.shop_contract.rules.orders import (
    FINAL_STATUSES,
    OrderAction,
    OrderStatus,
    TransitionResult,
    apply_order_action,
)
from chandlery.shop_contract.rules.reasons import CLAIM_WINDOW_S, Rejection

if TYPE_CHECKING:
    from collections.abc import Callable

CUSTOMER_NAMES = ("alice", "bob", "carol")
# Staff accounts can buy too.
WEIGHTED_BUYER_NAMES = (*CUSTOMER_NAMES * 4, "owner", "moulder")
ALL_ACCOUNTS = ("owner", "moulder", "courier", *CUSTOMER_NAMES)
DESIGNS_FOR_SALE = ("0/0/0", "0/1/1", "1/0/0")
UNAVAILABLE_DESIGNS = ("1/1/1", "2/0/0", "0/0/2", "0/300/0", "65536/0/0")
QUANTITY_CHOICES = (*("1", "2", "3") * 8, "7", "0", "1000", "1001", str(2**256 - 1))
# Offsets for generating slightly wrong amounts. One offset is picked at random and
# added to each correct price or payment. Most offsets are 0, so most amounts stay
# correct.
PRICE_DEVIATION_CHOICES = (*(0,) * 8, 1, -1)
DELIVERY_ADDRESS_LENGTH_CHOICES = (*(64,) * 12, 0, 0, 1, 512, 513)
FULFILMENT_ACTIONS = (
    OrderAction.MOULD,
    OrderAction.SHIP,
    OrderAction.DELIVER,
    OrderAction.RELEASE,
)
ACTIONS_WITHOUT_ARGUMENTS = tuple(
    a for a in OrderAction if a not in {OrderAction.PAY, OrderAction.REDIRECT}
)

VectorStep = dict[str, Any]


def generate_random_vector(
    seed: int, length: int, two_steps: bool = False
) -> ConformanceTestVector:
    """Generate a random test vector with `length` steps.

    With `two_steps`, some orders are placed first and paid later. The contract cannot
    run such a vector, because it accepts orders only together with their payment.
    """
    generator = _StepGenerator(random.Random(seed), two_steps)
    steps = [generator.next_step() for _ in range(length)]
    capabilities = (
        set(ShopCapability)
        if two_steps
        else set(ShopCapability) - {ShopCapability.DEFERRED_PAYMENT}
    )
    return ConformanceTestVector(
        f"made from seed {seed}", frozenset(capabilities), steps
    )


class _StepGenerator:
    """Generates random steps for a test vector. Most steps are valid, and some are
    meant to be rejected.
    """

    def __init__(self, rng: random.Random, two_steps: bool) -> None:
        self._random = rng
        self._model = ModelAdapter()
        run_setup_steps(self._model)
        self._vector_run = ConformanceVectorRunner(self._model)
        # The reference (buyer-chosen id) of each order placed so far.
        self._order_names: list[str] = []
        self._request_count = 0
        generators: "list[tuple[int, Callable[[], VectorStep]]]" = [
            (9, self._make_place_order_step),
            (2, self._make_order_batch_step),
            (12, self._make_permitted_action_step),
            (3, self._make_arbitrary_action_step),
            (2, self._make_redirect_delivery_step),
            (1, self._make_set_profile_step),
            (2, self._make_withdrawal_step),
            (2, self._make_catalogue_change_step),
            (2, self._make_admin_step),
            (2, self._make_ownership_step),
            (2, self._make_advance_clock_step),
        ]
        if two_steps:
            generators += [
                (3, self._make_unpaid_order_step),
                (4, self._make_payment_step),
            ]
        self._weighted_step_factories = [
            generator for weight, generator in generators for _ in range(weight)
        ]

    def next_step(self) -> VectorStep:
        """Generate the next step, with its expected result and observable state."""
        step = self._random.choice(self._weighted_step_factories)()
        result = self._vector_run.perform_operation(step)
        if isinstance(result, Rejection):
            step["expect"] = f"rejected: {result.reason.value}"
        elif step["op"] == "withdraw":
            step["amount_out"] = str(result)
        else:
            orders = step["orders"] if step["op"] == "place_batch" else [step]
            self._order_names += [o["reference"] for o in orders if "reference" in o]
        step["then"] = self._expected_shop_state(step)
        return step

    def _expected_shop_state(self, step: VectorStep) -> dict[str, Any]:
        recent_names: set[str] = {str(step.get("order")), *self._order_names[-2:]}
        orders = sorted(recent_names & set(self._order_names))
        finished_orders = [
            name
            for name in orders
            if self._order_by_name(name).status in FINAL_STATUSES
        ]
        queries = {
            "owed": sorted({step.get("by", "alice"), *self._buyers_of_orders(orders)}),
            "status": orders,
            "deadline": finished_orders,
            "deadline_in": [name for name in orders if name not in finished_orders],
            "stock": list(DESIGNS_FOR_SALE),
        }
        state: dict[str, Any] = {
            name: {
                key: str(self._vector_run.read_shop_value(name, key)) for key in keys
            }
            for name, keys in queries.items()
        }
        for name in ("escrowed", "version"):
            state[name] = str(self._vector_run.read_shop_value(name, ""))
        return state

    def _buyers_of_orders(self, orders: list[str]) -> list[str]:
        return [self._order_by_name(name).buyer for name in orders]

    def _order_by_name(self, name: str) -> Any:
        return self._model.order(self._vector_run.order_id(name))

    # Generators of steps that customers perform.

    def _random_request(self) -> VectorStep:
        design = self._random.choice(
            DESIGNS_FOR_SALE[:2] * 30 + DESIGNS_FOR_SALE + UNAVAILABLE_DESIGNS
        )
        sku = self._model.sku(parse_design(design))
        price = sku.price if sku is not None else 0
        # One order in ten reuses the previous order's reference (buyer-chosen id), to
        # test duplicate detection.
        self._request_count += self._random.random() < 0.9
        name = f"r{self._request_count}"
        order_request = {
            "reference": name if self._random.random() < 0.98 else "0x" + "00" * 32,
            "design": design,
            "quantity": self._random.choice(QUANTITY_CHOICES),
            "delivery": f"bytes:{self._random.choice(DELIVERY_ADDRESS_LENGTH_CHOICES)}",
            "maximum_price": str(
                max(price + self._random.choice(PRICE_DEVIATION_CHOICES), 0)
            ),
        }
        return order_request

    def _random_payment_amount(self, order_requests: list[VectorStep]) -> str:
        total = 0
        for order_request in order_requests:
            sku = self._model.sku(parse_design(order_request["design"]))
            if sku is not None and int(order_request["quantity"]) <= 1000:
                total += sku.price * int(order_request["quantity"])
        return str(max(total + self._random.choice(PRICE_DEVIATION_CHOICES), 0))

    def _make_place_order_step(self) -> VectorStep:
        order_request = self._random_request()
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        return {
            "op": "place",
            "by": actor,
            **order_request,
            "payment": self._random_payment_amount([order_request]),
        }

    def _make_order_batch_step(self) -> VectorStep:
        size = self._random.choice((0, 1, 2, 2, 2, 3, 3, 16, 17))
        order_requests = [self._random_request() for _ in range(size)]
        # One invalid order causes its whole batch to be rejected. Use only valid
        # designs, quantities and prices in large batches, so that some of them succeed.
        if size > 3:
            default_fields = {
                "design": "0/1/1",
                "quantity": "1",
                "maximum_price": "9" * 30,
            }
            order_requests = [
                {**request, **default_fields, "delivery": "bytes:9"}
                for request in order_requests
            ]
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        payment = self._random_payment_amount(order_requests)
        return {
            "op": "place_batch",
            "by": actor,
            "orders": order_requests,
            "payment": payment,
        }

    def _make_unpaid_order_step(self) -> VectorStep:
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        return {"op": "place_unpaid", "by": actor, **self._random_request()}

    def _make_payment_step(self) -> VectorStep:
        unpaid = [
            n
            for n in self._order_names
            if self._order_by_name(n).status is OrderStatus.PLACED
        ]
        name = self._random.choice(unpaid) if unpaid else self._random_order_name()
        amount = 1000
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        if name != "unknown":
            order = self._order_by_name(name)
            amount = order.total + self._random.choice(PRICE_DEVIATION_CHOICES)
            actor = order.buyer if self._random.random() < 0.9 else actor
        return {"op": "pay", "by": actor, "order": name, "amount": str(amount)}

    def _make_redirect_delivery_step(self) -> VectorStep:
        name = self._random_order_name()
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        if name != "unknown" and self._random.random() < 0.7:
            actor = self._order_by_name(name).buyer
        length = self._random.choice(DELIVERY_ADDRESS_LENGTH_CHOICES)
        return {
            "op": "redirect",
            "by": actor,
            "order": name,
            "delivery": f"bytes:{length}",
        }

    def _make_set_profile_step(self) -> VectorStep:
        actor = self._random.choice(WEIGHTED_BUYER_NAMES)
        length = self._random.choice(DELIVERY_ADDRESS_LENGTH_CHOICES)
        return {"op": "set_profile", "by": actor, "delivery": f"bytes:{length}"}

    def _make_withdrawal_step(self) -> VectorStep:
        return {"op": "withdraw", "by": self._random.choice(ALL_ACCOUNTS)}

    # Generators of steps that change an order's status.

    def _random_order_name(self) -> str:
        use_existing = self._order_names and self._random.random() < 0.95
        return self._random.choice(self._order_names) if use_existing else "unknown"

    def _make_permitted_action_step(self) -> VectorStep:
        """Generate a permitted action on a random unfinished order. If there is none,
        generate an arbitrary action.
        """
        open_orders = [
            n
            for n in self._order_names
            if self._order_by_name(n).status not in FINAL_STATUSES
        ]
        if not open_orders:
            return self._make_arbitrary_action_step()
        name = self._random.choice(open_orders)
        choices = [
            choice
            for a in ACTIONS_WITHOUT_ARGUMENTS
            for choice in self._permitted_actions(name, a)
        ]
        if not choices:
            return self._make_arbitrary_action_step()
        action, actor = self._random.choice(choices)
        return {"op": action.value, "by": actor, "order": name}

    def _permitted_actions(
        self, name: str, action: OrderAction
    ) -> list[tuple[OrderAction, str]]:
        """Return an (action, account) pair for each account that may perform `action`
        on the order now.

        If the action moves the order towards delivery, each pair appears three times.
        The caller picks a pair at random, so these actions become more likely.
        """
        order = self._model.shop.order_by_id(int(self._vector_run.order_id(name)))
        now_s = self._model.now_s()
        choices = [
            (action, account)
            for account in ALL_ACCOUNTS
            if isinstance(
                apply_order_action(
                    order, action, self._model.shop.actor_for_account(account), now_s
                ),
                TransitionResult,
            )
        ]
        return choices * (3 if action in FULFILMENT_ACTIONS else 1)

    def _make_arbitrary_action_step(self) -> VectorStep:
        action = self._random.choice(ACTIONS_WITHOUT_ARGUMENTS)
        actor = self._random.choice(ALL_ACCOUNTS)
        return {"op": action.value, "by": actor, "order": self._random_order_name()}

    def _make_advance_clock_step(self) -> VectorStep:
        """Generate a test step that advances the clock to one of an order's time
        limits, or to one second after that limit.

        The two limits are the order's deadline and the end of the period for claiming a
        refund.
        """
        now_s = self._model.now_s()
        open_orders = [
            o for o in map(self._order_by_name, self._order_names) if o.deadline_s
        ]
        shipped = [o for o in open_orders if o.status is OrderStatus.SHIPPED]
        if shipped and self._random.random() < 0.5:
            deadlines_s = [o.deadline_s + CLAIM_WINDOW_S for o in shipped]
        else:
            deadlines_s = [o.deadline_s for o in open_orders]
        extra_s = self._random.choice((0, 1, 1))
        delays_s = [
            end + extra_s - now_s for end in deadlines_s if end + extra_s > now_s
        ]
        return {
            "op": "wait",
            "seconds": self._random.choice(delays_s) if delays_s else 60,
        }

    # Generators of steps that the shop's owner performs.

    def _random_admin_account(self) -> str:
        owner = self._model.shop.owner
        return (
            owner if self._random.random() < 0.85 else self._random.choice(ALL_ACCOUNTS)
        )

    def _make_catalogue_change_step(self) -> VectorStep:
        actor = self._random_admin_account()
        designs = self._random.sample(
            DESIGNS_FOR_SALE + UNAVAILABLE_DESIGNS[:2],
            self._random.choice((0, 1, 1, 2, 3)),
        )
        match self._random.randrange(5):
            case 0 | 1:
                prices = {
                    k: self._random.choice(("0", "900", "1100", "3")) for k in designs
                }
                return {"op": "set_prices", "by": actor, "prices": prices}
            case 2 | 3:
                changes = {k: self._random.choice((5, 20, -3, -2000)) for k in designs}
                return {"op": "adjust_stock", "by": actor, "changes": changes}
        kind = self._random.choice(("shape", "size", "scent"))
        name = self._random.choice(("wax", "n" * 32, "n" * 33, ""))
        return {"op": "add_option", "by": actor, "kind": kind, "name": name}

    def _make_admin_step(self) -> VectorStep:
        shop = self._model.shop
        actor = self._random_admin_account()
        if self._random.random() < (0.8 if shop.paused else 0.12):
            return {"op": "set_paused", "by": actor, "paused": not shop.paused}
        return {
            "op": "set_role",
            "by": actor,
            "party": self._random.choice(("moulder", "courier")),
            "holder": self._random.choice(ALL_ACCOUNTS),
            "enabled": self._random.random() < 0.7,
        }

    def _make_ownership_step(self) -> VectorStep:
        new_owner = self._model.shop.pending_owner
        if new_owner is not None and self._random.random() < 0.6:
            return {"op": "accept_ownership", "by": new_owner}
        if self._random.random() < 0.4:
            return {"op": "accept_ownership", "by": self._random.choice(ALL_ACCOUNTS)}
        recipient = self._random.choice(ALL_ACCOUNTS)
        return {
            "op": "transfer_ownership",
            "by": self._random_admin_account(),
            "to": recipient,
        }
