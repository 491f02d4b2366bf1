"""What the shop costs on a chain that belongs to somebody else, and how its customers
get their payments back: they cancel their orders and withdraw the credit.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.clients.budget import WorkloadCosts, WriteCost
from chandlery.bench.clients.funds import LOW_PRIORITY_FEE_FACTOR, balances_of
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.refund import CallsByAccount
from chandlery.bench.clients.transactions import GAS_LIMIT_MARGIN_FACTOR, estimate_gas
from chandlery.bench.clients.wallets import Account, Fees, TransactionCall
from chandlery.bench.shop.contract import (
    ORDERS_PER_PAGE,
    ShopContract,
    order_status_name,
)
from chandlery.bench.workload.schedule import Session
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.rules import default_catalogue

# Gas limits, until the chain has been asked. They exceed the figures in the contract's
# gas.json, because the first call of each kind writes more empty storage slots.
DEPLOY_GAS = 15_000_000
PLACE_ORDER_GAS, SET_PROFILE_GAS = 180_000, 70_000
CANCEL_GAS, WITHDRAW_GAS = 120_000, 60_000


def shop_costs(quantity_max: int) -> WorkloadCosts:
    """Return the shop's costs, for mean quantities of the most expensive design."""
    price = max(sku.price for sku in default_catalogue().skus.values())
    order = WriteCost(PLACE_ORDER_GAS, price * (1 + quantity_max) // 2, CANCEL_GAS)
    writes = {"place_order": order, "change_address": WriteCost(SET_PROFILE_GAS)}
    return WorkloadCosts(
        DEPLOY_GAS, WriteCost(SET_PROFILE_GAS, 0, WITHDRAW_GAS), writes
    )


def customer_budgets_wei(
    shop: ShopContract, plan: Sequence[Session], customers: int, fees: Fees
) -> list[int]:
    """Return the wei that each customer needs for an address and its planned writes."""
    address = WriteCost(shop.gas["set_profile"])
    needs = [replace(address, release_gas=WITHDRAW_GAS).max_cost_wei(fees)] * customers
    per_order = WriteCost(shop.gas["place"], 0, CANCEL_GAS).max_cost_wei(fees)
    for session in plan:
        for step in session.steps:
            if step.operation == "place_order":
                total = shop.designs[step.design].price * step.quantity
                needs[session.customer] += per_order + total
            elif step.operation == "change_address":
                needs[session.customer] += address.max_cost_wei(fees)
    return needs


class ShopEscrow:
    """The payments that a shop holds for its customers' open orders."""

    def __init__(self, address: str) -> None:
        self._shop = ShopContract(address)
        self._contract_address = bytes.fromhex(address[2:])
        self._first_open_order_id = 1

    async def held_wei(self, nodes: NodeClient) -> int:
        """Return the contract's balance."""
        [balance] = await balances_of(nodes, [self._shop.address])
        return balance

    async def release_calls(
        self, nodes: NodeClient, accounts: Sequence[Account], fees: Fees
    ) -> CallsByAccount:
        """Return the cancellations worth their fee, or else the withdrawals."""
        if not await self.held_wei(nodes):
            return {}
        # A call uses about half of its gas limit, at a price below the fee limit.
        price = fees.max_fee // (
            1 if fees.priority_fee is None else LOW_PRIORITY_FEE_FACTOR
        )
        buyers = {account.address: account for account in accounts}
        calls: CallsByAccount = {}
        for number, order in await self._read_open_orders(nodes):
            buyer = buyers.get(order["buyer"].lower())
            if buyer is not None and order["total"] > CANCEL_GAS // 2 * price:
                call = TransactionCall(
                    self._contract_address, 0, encode_call("cancel", number), CANCEL_GAS
                )
                calls.setdefault(buyer, []).append(call)
        if not calls:
            keys = [(account.address_bytes,) for account in accounts]
            credits = await self._call_views(nodes, "owed", keys)
            for account, wei in zip(accounts, credits, strict=True):
                if wei > WITHDRAW_GAS // 2 * price:
                    data = encode_call("withdraw", account.address_bytes)
                    calls[account] = [
                        TransactionCall(self._contract_address, 0, data, WITHDRAW_GAS)
                    ]
        return await _with_enough_gas(nodes, calls) if calls else {}

    async def _read_open_orders(
        self, nodes: NodeClient
    ) -> list[tuple[int, Mapping[str, Any]]]:
        """Return the paid orders with their ids. Closed ones are read only once."""
        [count] = await self._call_views(nodes, "order_count", [()])
        firsts = range(self._first_open_order_id, count + 1, ORDERS_PER_PAGE)
        open_orders: list[tuple[int, Mapping[str, Any]]] = []
        for first in firsts:
            [page] = await self._call_views(nodes, "orders", [(first, ORDERS_PER_PAGE)])
            open_orders += _paid_orders(page, first)
        self._first_open_order_id = open_orders[0][0] if open_orders else count + 1
        return open_orders

    async def _call_views(
        self, nodes: NodeClient, function: str, arguments: Sequence[tuple[Any, ...]]
    ) -> list[Any]:
        views = [self._shop.view(function, *each) for each in arguments]
        results = await nodes.batch(0, views)
        for result in results:
            if isinstance(result, RpcRefusal):
                raise result
        return [self._shop.decode_result(function, result) for result in results]


def _paid_orders(
    page: Sequence[Mapping[str, Any]], first: int
) -> Iterator[tuple[int, Mapping[str, Any]]]:
    for number, order in enumerate(page, first):
        if order_status_name(order["status"]) == "paid":
            yield number, order


async def _with_enough_gas(nodes: NodeClient, calls: CallsByAccount) -> CallsByAccount:
    """Raise the gas limits of calls of one kind on a chain that charges more."""
    account, (first, *_) = next(iter(calls.items()))
    gas = max(
        first.gas,
        int(GAS_LIMIT_MARGIN_FACTOR * await estimate_gas(nodes, account, first)),
    )
    return {one: [replace(call, gas=gas) for call in own] for one, own in calls.items()}
