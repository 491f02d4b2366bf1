"""What the shop costs on a chain that belongs to somebody else, and how its customers
get their payments back: they cancel their orders and withdraw the credit.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.clients.budget import OnChainWorkloadCosts, WriteCost
from chandlery.bench.clients.funds import NON_URGENT_MAX_FEE_FACTOR, read_balances
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.refund import UnsignedTransactionsByAccount
from chandlery.bench.clients.transactions import GAS_LIMIT_MARGIN_FACTOR, estimate_gas
from chandlery.bench.clients.wallets import Account, Fees, UnsignedTransaction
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
PLACE_ORDER_GAS = 180_000
SET_PROFILE_GAS = 70_000
CANCEL_ORDER_GAS = 120_000
WITHDRAW_GAS = 60_000


def shop_workload_costs(quantity_max: int) -> OnChainWorkloadCosts:
    """Return the shop's costs, for mean quantities of the most expensive design."""
    price = max(sku.price for sku in default_catalogue().skus.values())
    order_cost = WriteCost(
        PLACE_ORDER_GAS, price * (1 + quantity_max) // 2, CANCEL_ORDER_GAS
    )
    writes = {"place_order": order_cost, "change_address": WriteCost(SET_PROFILE_GAS)}
    return OnChainWorkloadCosts(
        DEPLOY_GAS,
        WriteCost(SET_PROFILE_GAS, 0, WITHDRAW_GAS),
        writes,
        includes_payments=True,
    )


def customer_budgets_wei(
    shop: ShopContract, plan: Sequence[Session], customers: int, fees: Fees
) -> list[int]:
    """Return the wei that each customer needs for an address and its planned writes."""
    profile_cost = WriteCost(shop.gas_limit_by_function["set_profile"])
    budgets = [
        replace(profile_cost, escrow_release_gas=WITHDRAW_GAS).max_cost_wei(fees)
    ] * customers
    per_order = WriteCost(
        shop.gas_limit_by_function["place"], 0, CANCEL_ORDER_GAS
    ).max_cost_wei(fees)
    for session in plan:
        for step in session.steps:
            if step.operation == "place_order":
                total = shop.candle_designs[step.catalogue_index].price * step.quantity
                budgets[session.customer] += per_order + total
            elif step.operation == "change_address":
                budgets[session.customer] += profile_cost.max_cost_wei(fees)
    return budgets


class ShopEscrow:
    """The payments that a shop holds for its customers' open orders."""

    def __init__(self, address: str) -> None:
        self._shop = ShopContract(address)
        self._contract_address = bytes.fromhex(address[2:])
        self._first_open_order_id = 1

    async def held_wei(self, nodes: NodeClient) -> int:
        """Return the contract's balance."""
        [balance] = await read_balances(nodes, [self._shop.address])
        return balance

    async def build_refund_calls(
        self, nodes: NodeClient, accounts: Sequence[Account], fees: Fees
    ) -> UnsignedTransactionsByAccount:
        """Return the cancellations worth their fee, or else the withdrawals."""
        if not await self.held_wei(nodes):
            return {}
        # A call uses about half of its gas limit, at a price below the fee limit.
        gas_price = fees.max_fee // (
            1 if fees.priority_fee is None else NON_URGENT_MAX_FEE_FACTOR
        )
        buyers = {account.address: account for account in accounts}
        calls: UnsignedTransactionsByAccount = {}
        for order_id, order in await self._read_open_orders(nodes):
            buyer = buyers.get(order["buyer"].lower())
            if buyer is not None and order["total"] > CANCEL_ORDER_GAS // 2 * gas_price:
                call = UnsignedTransaction(
                    self._contract_address,
                    0,
                    encode_call("cancel", order_id),
                    CANCEL_ORDER_GAS,
                )
                calls.setdefault(buyer, []).append(call)
        if not calls:
            keys = [(account.address_bytes,) for account in accounts]
            credits = await self._call_view_function_in_batch(nodes, "owed", keys)
            for account, wei in zip(accounts, credits, strict=True):
                if wei > WITHDRAW_GAS // 2 * gas_price:
                    data = encode_call("withdraw", account.address_bytes)
                    calls[account] = [
                        UnsignedTransaction(
                            self._contract_address, 0, data, WITHDRAW_GAS
                        )
                    ]
        return await _raise_gas_limits_if_needed(nodes, calls) if calls else {}

    async def _read_open_orders(
        self, nodes: NodeClient
    ) -> list[tuple[int, Mapping[str, Any]]]:
        """Return the paid orders with their ids. Closed ones are read only once."""
        [count] = await self._call_view_function_in_batch(nodes, "order_count", [()])
        page_starts = range(self._first_open_order_id, count + 1, ORDERS_PER_PAGE)
        open_orders: list[tuple[int, Mapping[str, Any]]] = []
        for first_id in page_starts:
            [page] = await self._call_view_function_in_batch(
                nodes, "orders", [(first_id, ORDERS_PER_PAGE)]
            )
            open_orders += _paid_orders(page, first_id)
        self._first_open_order_id = open_orders[0][0] if open_orders else count + 1
        return open_orders

    async def _call_view_function_in_batch(
        self, nodes: NodeClient, function: str, arguments: Sequence[tuple[Any, ...]]
    ) -> list[Any]:
        views = [self._shop.build_view_call(function, *args) for args in arguments]
        results = await nodes.call_batch(0, views)
        for result in results:
            if isinstance(result, RpcRefusal):
                raise result
        return [self._shop.decode_result(function, result) for result in results]


def _paid_orders(
    page: Sequence[Mapping[str, Any]], first_id: int
) -> Iterator[tuple[int, Mapping[str, Any]]]:
    for order_id, order in enumerate(page, first_id):
        if order_status_name(order["status"]) == "paid":
            yield order_id, order


async def _raise_gas_limits_if_needed(
    nodes: NodeClient, calls: UnsignedTransactionsByAccount
) -> UnsignedTransactionsByAccount:
    """Raise the gas limits of calls of one kind on a chain that charges more."""
    account, (first_call, *_) = next(iter(calls.items()))
    gas = max(
        first_call.gas,
        int(GAS_LIMIT_MARGIN_FACTOR * await estimate_gas(nodes, account, first_call)),
    )
    return {
        sender: [replace(call, gas=gas) for call in batch]
        for sender, batch in calls.items()
    }
