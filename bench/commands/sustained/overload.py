"""Compares the throughput at a given rate with that at a multiple of the rate."""

import asyncio
import secrets
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import (
    SEND_TRANSACTION_RPC_METHOD,
    NodeClient,
    RpcRefusal,
)
from chandlery.bench.clients.transactions import (
    read_fees,
    read_funders,
    read_next_nonces,
)
from chandlery.bench.clients.wallets import (
    TRANSFER_GAS,
    Account,
    Fees,
    SignedTransaction,
    UnsignedTransaction,
)
from chandlery.bench.commands.sustained.sending import (
    FINALITY_TIMEOUT_S,
    MeasurementPlan,
    OrderProgress,
    RunningNetwork,
    build_order_batch,
    connect_to_running_network,
    finality_latency_percentiles,
    read_candle_price,
    refusal_kind,
    run_load,
    sign_order,
    track_receipts,
)
from chandlery.bench.errors import BenchError

CUSTOMERS_MAX = 1_000
CUSTOMER_BALANCE_WEI = 10**20
THROUGHPUT_FRACTION_KEPT_MIN = 0.8
WARMUP_SHARE = 0.2
# Number of extra orders to sign in advance, enough to fill the nodes' transaction
# pools.
TX_POOL_CAPACITY = 25_000
FUNDING_POLL_INTERVAL_S = 0.2
ALREADY_SUBMITTED_MESSAGES = ("already known", "nonce too low")


@dataclass(slots=True)
class Customer:
    """An account with pre-signed orders, which it sends in nonce order."""

    account: Account
    nonce: int = 0
    orders: deque[SignedTransaction] = field(default_factory=deque)

    def sign_next_order(self, terms: OrderParameters) -> None:
        """Sign one more order."""
        order = sign_order(
            self.account, terms.fees, self.nonce, terms.shop_address, terms.price_wei
        )
        self.orders.append(order)
        self.nonce += 1


class OrderParameters(NamedTuple):
    """The fees, shop address and price in wei that all orders of a load share."""

    fees: Fees
    shop_address: str
    price_wei: int


@dataclass(slots=True)
class LoadPhase:
    """The counters for one phase of the overload test: normal load or overload. Both
    phases share one `order_progress` object, which records the finalized orders.
    """

    offered_orders_per_s: float
    order_progress: OrderProgress
    attempt_count: int = 0
    due_time_s_by_accepted_order: dict[str, float] = field(default_factory=dict)
    """Maps the hash of each accepted order to the scheduled time of the successful
    submission, on the `time.monotonic` clock.
    """
    refusal_counts_by_reason: Counter[str] = field(default_factory=Counter)
    unanswered_orders_by_error: Counter[str] = field(default_factory=Counter)
    began_at_s: float = 0.0
    ended_at_s: float = 0.0
    all_nodes_cpu_s: float = 0.0

    @property
    def finalized_orders_per_s(self) -> float:
        """The orders per second that became final after the warm-up."""
        finalized = self.order_progress.finality_time_s_by_order
        end_s = self.ended_at_s
        start_s = self.began_at_s + WARMUP_SHARE * (end_s - self.began_at_s)
        count = sum(
            start_s <= finalized[h] <= end_s
            for h in self.due_time_s_by_accepted_order
            if h in finalized
        )
        return count / (end_s - start_s)


async def run_overload_test(plan: MeasurementPlan, factor: float) -> dict[str, Any]:
    """Run the planned rate and then `factor` times that rate. Return the results as
    JSON data. Raises BenchError.
    """
    if factor <= 1:
        raise BenchError("the overload factor must be greater than 1")
    async with connect_to_running_network(plan) as target:
        customer_pool = await CustomerPool.create_customers(plan, target.nodes)
        progress = OrderProgress()
        baseline, overload = (
            LoadPhase(plan.orders_per_s * scale, progress) for scale in (1, factor)
        )
        async with track_receipts(target.nodes, progress):
            for load in (baseline, overload):
                await _run_load_phase(plan, target, customer_pool, load)
    return overload_verdict(baseline, overload)


def overload_verdict(best: LoadPhase, over: LoadPhase) -> dict[str, Any]:
    """Return the overload test's results for both loads, and whether it passed."""
    retained_share = (
        over.finalized_orders_per_s / best.finalized_orders_per_s
        if best.finalized_orders_per_s
        else 0.0
    )
    lost_count = sum(len(_unfinalized_order_hashes(load)) for load in (best, over))
    return {
        "best": _summarize_phase(best),
        "overload": _summarize_phase(over),
        "kept": round(retained_share, 3),
        "accepted_but_not_final": lost_count,
        "reverted": best.order_progress.reverted_count,
        "holds": retained_share >= THROUGHPUT_FRACTION_KEPT_MIN
        and lost_count == 0
        and "" not in over.refusal_counts_by_reason,
    }


class CustomerPool:
    """Customers, grouped by the node that each of them uses."""

    def __init__(self, customers: list[Customer], nodes: int) -> None:
        self.customers = customers
        self.idle_customers: list[deque[Customer]] = [deque() for _ in range(nodes)]
        for number, customer in enumerate(customers):
            self.idle_customers[number % nodes].append(customer)

    @classmethod
    async def create_customers(
        cls, plan: MeasurementPlan, nodes: NodeClient
    ) -> CustomerPool:
        """Create and fund the customers. Raises BenchError."""
        funders = read_funders(plan.network_directory / "accounts.json")[1:]
        fees = await read_fees(nodes)
        count = max(len(nodes.urls), min(CUSTOMERS_MAX, int(plan.orders_per_s)))
        seed = secrets.token_hex(16)
        accounts = [Account.from_seed(seed, number) for number in range(count)]
        nonces = await read_next_nonces(nodes, funders)
        calls = []
        for number, account in enumerate(accounts):
            index = number % len(funders)
            call = UnsignedTransaction(
                account.address_bytes, CUSTOMER_BALANCE_WEI, b"", TRANSFER_GAS
            )
            signed = funders[index].sign(fees, nonces[index], call)
            calls.append((SEND_TRANSACTION_RPC_METHOD, (signed.raw_hex,)))
            nonces[index] += 1
        for response in await nodes.call_batch(0, calls):
            if isinstance(response, RpcRefusal):
                raise response
        await _wait_until_funded(nodes, accounts)
        return cls([Customer(account) for account in accounts], len(nodes.urls))

    def presign_orders(self, terms: OrderParameters, count: int) -> None:
        """Sign orders until the customers have at least `count`, evenly distributed."""
        per_customer = -(-count // len(self.customers))
        for customer in self.customers:
            while len(customer.orders) < per_customer:
                customer.sign_next_order(terms)


async def _wait_until_funded(nodes: NodeClient, accounts: list[Account]) -> None:
    calls = [("eth_getBalance", (account.address, "latest")) for account in accounts]
    deadline = time.monotonic() + FINALITY_TIMEOUT_S
    for node in range(len(nodes.urls)):
        while "0x0" in await nodes.call_batch(node, calls):
            if time.monotonic() > deadline:
                raise BenchError(
                    "the customers' accounts were not funded; is there a quorum?"
                )
            await asyncio.sleep(FUNDING_POLL_INTERVAL_S)


async def _run_load_phase(
    plan: MeasurementPlan,
    target: RunningNetwork,
    customer_pool: CustomerPool,
    load: LoadPhase,
) -> None:
    """Offer orders at one rate, then wait until every accepted order is final."""
    nodes = target.nodes
    attempts = load.offered_orders_per_s * plan.duration_s
    expected = plan.orders_per_s * plan.duration_s * 1.5 + TX_POOL_CAPACITY
    price = await read_candle_price(nodes, plan.shop_address)
    params = OrderParameters(await read_fees(nodes), plan.shop_address, price)
    customer_pool.presign_orders(params, int(min(attempts, expected)))
    sender = CustomerOrderSender(nodes, customer_pool, params, load, plan.batch_size)
    load.began_at_s, load.ended_at_s, load.all_nodes_cpu_s = await run_load(
        plan, target, load.offered_orders_per_s, sender
    )


@dataclass(frozen=True, slots=True)
class CustomerOrderSender:
    """Sends the next order of each customer who is not waiting for a response."""

    nodes: NodeClient
    customer_pool: CustomerPool
    order_parameters: OrderParameters
    load_phase: LoadPhase
    batch_size: int

    async def send_order_batch(self, node: int, planned: float) -> None:
        """Send one order each for up to `batch_size` of the node's customers."""
        idle = self.customer_pool.idle_customers[node]
        customers = [idle.popleft() for _ in range(min(self.batch_size, len(idle)))]
        for customer in customers:
            if not customer.orders:  # the pre-signed orders have run out
                customer.sign_next_order(self.order_parameters)
        if customers:
            await _send_next_orders(
                self.nodes, node, customers, self.load_phase, planned
            )
            idle.extend(customers)

    def are_orders_settled(self) -> bool:
        """Return whether every accepted order is final."""
        return not _unfinalized_order_hashes(self.load_phase)


async def _send_next_orders(
    nodes: NodeClient,
    node: int,
    customers: list[Customer],
    load: LoadPhase,
    due_s: float,
) -> None:
    """Send the next order of each customer."""
    load.attempt_count += len(customers)
    calls = build_order_batch(customer.orders[0] for customer in customers)
    for order in (customer.orders[0] for customer in customers):
        load.order_progress.due_time_s_by_order.setdefault(order.tx_hash, due_s)
    try:
        responses = await nodes.call_batch(node, calls)
    # The orders stay in their customers' queues and will be resent.
    except RequestFailed as error:
        load.unanswered_orders_by_error[str(error)] += len(customers)
        responses = []
    except RpcRefusal as refusal:
        responses = [refusal] * len(customers)
    for customer, response in zip(customers, responses, strict=False):
        _record_order_response(load, customer, response, due_s)


def _record_order_response(
    load: LoadPhase, customer: Customer, response: Any, due_s: float
) -> None:
    reason = str(response) if isinstance(response, RpcRefusal) else None
    if reason is None or reason.startswith(ALREADY_SUBMITTED_MESSAGES):
        load.due_time_s_by_accepted_order.setdefault(
            customer.orders.popleft().tx_hash, due_s
        )
    else:
        load.refusal_counts_by_reason[refusal_kind(reason)] += 1


def _unfinalized_order_hashes(load: LoadPhase) -> list[str]:
    """Return the orders that a node accepted but that no block contains."""
    return [
        digest
        for digest in load.due_time_s_by_accepted_order
        if digest not in load.order_progress.finality_time_s_by_order
    ]


def _summarize_phase(load: LoadPhase) -> dict[str, Any]:
    finalized = load.order_progress.finality_time_s_by_order
    latencies_s = [
        finalized[h] - load.due_time_s_by_accepted_order[h]
        for h in load.due_time_s_by_accepted_order
        if h in finalized
    ]
    if not latencies_s:
        raise BenchError(
            f"no order became final; refused: {dict(load.refusal_counts_by_reason)}"
        )
    wall_s = load.ended_at_s - load.began_at_s
    return {
        "offered_per_s": load.offered_orders_per_s,
        "attempts_per_s": round(load.attempt_count / wall_s, 1),
        "accepted": len(load.due_time_s_by_accepted_order),
        "refused": dict(load.refusal_counts_by_reason),
        "unanswered": dict(load.unanswered_orders_by_error),
        "final_per_s": round(load.finalized_orders_per_s, 1),
        **finality_latency_percentiles(latencies_s),
        "accepted_but_not_final": len(_unfinalized_order_hashes(load)),
        "cpu_cores": round(load.all_nodes_cpu_s / wall_s, 2),
    }
