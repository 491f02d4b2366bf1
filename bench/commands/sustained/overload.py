"""Compares the throughput at a given rate with that at a multiple of the rate."""

import asyncio
import secrets
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import SEND_METHOD, NodeClient, RpcRefusal
from chandlery.bench.clients.transactions import nonces_of, read_fees, read_funders
from chandlery.bench.clients.wallets import (
    TRANSFER_GAS,
    Account,
    Fees,
    SignedTransaction,
    TransactionCall,
)
from chandlery.bench.commands.sustained.sending import (
    FINALITY_TIMEOUT_S,
    MeasurementPlan,
    OrderProgress,
    RunningNetwork,
    build_order_batch,
    connect_network,
    latency_figures,
    read_candle_price,
    refusal_kind,
    run_load,
    sign_order,
    tracking_receipts,
)
from chandlery.bench.errors import BenchError

CUSTOMERS_MAX = 1_000
CUSTOMER_BALANCE_WEI = 10**20
OVERLOAD_THROUGHPUT_RATIO_MIN = 0.8
WARMUP_SHARE = 0.2
# Number of extra orders to sign in advance, enough to fill the nodes' transaction
# pools.
TX_POOL_CAPACITY = 25_000
FUNDING_POLL_INTERVAL_S = 0.2
DUPLICATE_REFUSALS = ("already known", "nonce too low")


@dataclass(slots=True)
class Customer:
    """An account with pre-signed orders, which it sends in nonce order."""

    account: Account
    nonce: int = 0
    orders: deque[SignedTransaction] = field(default_factory=deque)

    def sign_next_order(self, terms: "OrderParameters") -> None:
        """Sign one more order."""
        order = sign_order(
            self.account, terms.fees, self.nonce, terms.shop, terms.price
        )
        self.orders.append(order)
        self.nonce += 1


class OrderParameters(NamedTuple):
    """The fees, shop address and price in wei that all orders of a load share."""

    fees: Fees
    shop: str
    price: int


@dataclass(slots=True)
class LoadPhase:
    """The counters for one phase of the overload test: normal load or overload. Both
    phases share one `progress` object, which records the finalized orders.
    """

    offered_orders_per_s: float
    progress: OrderProgress
    attempts: int = 0
    accepted_order_due_times_s: dict[str, float] = field(default_factory=dict)
    """Maps the hash of each accepted order to the scheduled time of the successful
    submission, on the `time.monotonic` clock.
    """
    refusal_counts: Counter[str] = field(default_factory=Counter)
    unanswered_counts: Counter[str] = field(default_factory=Counter)
    began_at_s: float = 0.0
    ended_at_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def finalized_orders_per_s(self) -> float:
        """The orders per second that became final after the warm-up."""
        final, last = self.progress.finalized_at_s, self.ended_at_s
        first = self.began_at_s + WARMUP_SHARE * (last - self.began_at_s)
        count = sum(
            first <= final[h] <= last
            for h in self.accepted_order_due_times_s
            if h in final
        )
        return count / (last - first)


async def run_overload_test(plan: MeasurementPlan, factor: float) -> dict[str, Any]:
    """Run the planned rate and then `factor` times that rate. Return the results as
    JSON data. Raises BenchError.
    """
    if factor <= 1:
        raise BenchError("the overload factor must be greater than 1")
    async with connect_network(plan) as target:
        customer_pool = await CustomerPool.create_customers(plan, target.nodes)
        progress = OrderProgress()
        best, over = (LoadPhase(plan.orders_per_s * by, progress) for by in (1, factor))
        async with tracking_receipts(target.nodes, progress):
            for load in (best, over):
                await _run_phase(plan, target, customer_pool, load)
    return overload_verdict(best, over)


def overload_verdict(best: LoadPhase, over: LoadPhase) -> dict[str, Any]:
    """Return the overload test's results for both loads, and whether it passed."""
    retained_share = (
        over.finalized_orders_per_s / best.finalized_orders_per_s
        if best.finalized_orders_per_s
        else 0.0
    )
    lost = sum(len(_lost_orders(load)) for load in (best, over))
    return {
        "best": _summarize_phase(best),
        "overload": _summarize_phase(over),
        "kept": round(retained_share, 3),
        "accepted_but_not_final": lost,
        "reverted": best.progress.reverted_count,
        "holds": retained_share >= OVERLOAD_THROUGHPUT_RATIO_MIN
        and lost == 0
        and "" not in over.refusal_counts,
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
    ) -> "CustomerPool":
        """Create and fund the customers. Raises BenchError."""
        funders = read_funders(plan.directory / "accounts.json")[1:]
        fees = await read_fees(nodes)
        count = max(len(nodes.urls), min(CUSTOMERS_MAX, int(plan.orders_per_s)))
        seed = secrets.token_hex(16)
        accounts = [Account.from_seed(seed, number) for number in range(count)]
        nonces = await nonces_of(nodes, funders)
        calls = []
        for number, account in enumerate(accounts):
            at = number % len(funders)
            call = TransactionCall(
                account.address_bytes, CUSTOMER_BALANCE_WEI, b"", TRANSFER_GAS
            )
            signed = funders[at].sign(fees, nonces[at], call)
            calls.append((SEND_METHOD, (signed.raw,)))
            nonces[at] += 1
        for answer in await nodes.batch(0, calls):
            if isinstance(answer, RpcRefusal):
                raise answer
        await _wait_until_funded(nodes, accounts)
        return cls([Customer(account) for account in accounts], len(nodes.urls))

    def presign_orders(self, terms: OrderParameters, count: int) -> None:
        """Sign orders until the customers have at least `count`, evenly distributed."""
        each = -(-count // len(self.customers))
        for customer in self.customers:
            while len(customer.orders) < each:
                customer.sign_next_order(terms)


async def _wait_until_funded(nodes: NodeClient, accounts: list[Account]) -> None:
    calls = [("eth_getBalance", (account.address, "latest")) for account in accounts]
    end = time.monotonic() + FINALITY_TIMEOUT_S
    for at in range(len(nodes.urls)):
        while "0x0" in await nodes.batch(at, calls):
            if time.monotonic() > end:
                raise BenchError(
                    "the customers' accounts were not funded; is there a quorum?"
                )
            await asyncio.sleep(FUNDING_POLL_INTERVAL_S)


async def _run_phase(
    plan: MeasurementPlan,
    target: RunningNetwork,
    customer_pool: CustomerPool,
    load: LoadPhase,
) -> None:
    """Offer orders at one rate, then wait until every accepted order is final."""
    nodes, attempts = target.nodes, load.offered_orders_per_s * plan.duration_s
    expected = plan.orders_per_s * plan.duration_s * 1.5 + TX_POOL_CAPACITY
    price = await read_candle_price(nodes, plan.shop)
    terms = OrderParameters(await read_fees(nodes), plan.shop, price)
    customer_pool.presign_orders(terms, int(min(attempts, expected)))
    sender = CustomerSender(nodes, customer_pool, terms, load, plan.batch_size)
    load.began_at_s, load.ended_at_s, load.cpu_s = await run_load(
        plan, target, load.offered_orders_per_s, sender
    )


@dataclass(frozen=True, slots=True)
class CustomerSender:
    """Sends the next order of each customer who is not waiting for a response."""

    nodes: NodeClient
    customer_pool: CustomerPool
    order_parameters: OrderParameters
    load: LoadPhase
    batch_size: int

    async def send(self, node: int, planned: float) -> None:
        """Send one order each for up to `batch_size` of the node's customers."""
        free = self.customer_pool.idle_customers[node]
        customers = [free.popleft() for _ in range(min(self.batch_size, len(free)))]
        for customer in customers:
            if not customer.orders:  # the pre-signed orders have run out
                customer.sign_next_order(self.order_parameters)
        if customers:
            await _send_next_orders(self.nodes, node, customers, self.load, planned)
            free.extend(customers)

    def is_settled(self) -> bool:
        """Return whether every accepted order is final."""
        return not _lost_orders(self.load)


async def _send_next_orders(
    nodes: NodeClient,
    node: int,
    customers: list[Customer],
    load: LoadPhase,
    planned: float,
) -> None:
    """Send the next order of each customer."""
    load.attempts += len(customers)
    calls = build_order_batch(customer.orders[0] for customer in customers)
    for order in (customer.orders[0] for customer in customers):
        load.progress.sent.setdefault(order.digest, planned)
    try:
        answers = await nodes.batch(node, calls)
    # The orders stay in their customers' queues and will be resent.
    except RequestFailed as error:
        load.unanswered_counts[str(error)] += len(customers)
        answers = []
    except RpcRefusal as refusal:
        answers = [refusal] * len(customers)
    for customer, answer in zip(customers, answers, strict=False):
        _record_response(load, customer, answer, planned)


def _record_response(
    load: LoadPhase, customer: Customer, answer: Any, planned: float
) -> None:
    reason = str(answer) if isinstance(answer, RpcRefusal) else None
    if reason is None or reason.startswith(DUPLICATE_REFUSALS):
        load.accepted_order_due_times_s.setdefault(
            customer.orders.popleft().digest, planned
        )
    else:
        load.refusal_counts[refusal_kind(reason)] += 1


def _lost_orders(load: LoadPhase) -> list[str]:
    """Return the orders that a node accepted but that no block contains."""
    return [
        digest
        for digest in load.accepted_order_due_times_s
        if digest not in load.progress.finalized_at_s
    ]


def _summarize_phase(load: LoadPhase) -> dict[str, Any]:
    final = load.progress.finalized_at_s
    waits = [
        final[h] - load.accepted_order_due_times_s[h]
        for h in load.accepted_order_due_times_s
        if h in final
    ]
    if not waits:
        raise BenchError(f"no order became final; refused: {dict(load.refusal_counts)}")
    wall_s = load.ended_at_s - load.began_at_s
    return {
        "offered_per_s": load.offered_orders_per_s,
        "attempts_per_s": round(load.attempts / wall_s, 1),
        "accepted": len(load.accepted_order_due_times_s),
        "refused": dict(load.refusal_counts),
        "unanswered": dict(load.unanswered_counts),
        "final_per_s": round(load.finalized_orders_per_s, 1),
        **latency_figures(waits),
        "accepted_but_not_final": len(_lost_orders(load)),
        "cpu_cores": round(load.cpu_s / wall_s, 2),
    }
