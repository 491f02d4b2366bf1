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
    FINAL_TIMEOUT_S,
    MeasurementPlan,
    OrderProgress,
    RunningNetwork,
    connect_network,
    latency_figures,
    order_batch,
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
FUNDING_POLL_S = 0.2
DUPLICATE_REFUSALS = ("already known", "nonce too low")


@dataclass(slots=True)
class Customer:
    """An account with pre-signed orders, which it sends in nonce order."""

    account: Account
    nonce: int = 0
    orders: deque[SignedTransaction] = field(default_factory=deque)

    def sign_next_order(self, terms: "Terms") -> None:
        """Sign one more order."""
        order = sign_order(
            self.account, terms.fees, self.nonce, terms.shop, terms.price
        )
        self.orders.append(order)
        self.nonce += 1


class Terms(NamedTuple):
    """The fees, shop address and price in wei that all orders of a load share."""

    fees: Fees
    shop: str
    price: int


@dataclass(slots=True)
class Load:
    """The counters for one phase of the overload test: normal load or overload. Both
    phases share one `progress` object, which records the finalized orders.
    """

    rate: float
    progress: OrderProgress
    attempts: int = 0
    accepted: dict[str, float] = field(default_factory=dict)
    """Maps the hash of each accepted order to the scheduled time of the successful
    submission, on the `time.monotonic` clock.
    """
    refused: Counter[str] = field(default_factory=Counter)
    unanswered: Counter[str] = field(default_factory=Counter)
    begun: float = 0.0
    ended: float = 0.0
    cpu_s: float = 0.0

    @property
    def final_per_s(self) -> float:
        """The orders per second that became final after the warm-up."""
        final, last = self.progress.final, self.ended
        first = self.begun + WARMUP_SHARE * (last - self.begun)
        count = sum(first <= final[h] <= last for h in self.accepted if h in final)
        return count / (last - first)


async def compare(plan: MeasurementPlan, factor: float) -> dict[str, Any]:
    """Run the planned rate and then `factor` times that rate. Return the results as
    JSON data. Raises BenchError.
    """
    if factor <= 1:
        raise BenchError("the overload factor must be greater than 1")
    async with connect_network(plan) as target:
        customer_pool = await CustomerPool.create_customers(plan, target.nodes)
        progress = OrderProgress()
        best, over = (Load(plan.rate * by, progress) for by in (1, factor))
        async with tracking_receipts(target.nodes, progress):
            for load in (best, over):
                await _run_phase(plan, target, customer_pool, load)
    return verdict(best, over)


def verdict(best: Load, over: Load) -> dict[str, Any]:
    """Return the overload test's results for both loads, and whether it passed."""
    retained_share = over.final_per_s / best.final_per_s if best.final_per_s else 0.0
    lost = sum(len(_lost_orders(load)) for load in (best, over))
    return {
        "best": _summarize_phase(best),
        "overload": _summarize_phase(over),
        "kept": round(retained_share, 3),
        "accepted_but_not_final": lost,
        "reverted": best.progress.reverted,
        "holds": retained_share >= OVERLOAD_THROUGHPUT_RATIO_MIN
        and lost == 0
        and "" not in over.refused,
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
        count = max(len(nodes.urls), min(CUSTOMERS_MAX, int(plan.rate)))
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

    def presign_orders(self, terms: Terms, count: int) -> None:
        """Sign orders until the customers have at least `count`, evenly distributed."""
        each = -(-count // len(self.customers))
        for customer in self.customers:
            while len(customer.orders) < each:
                customer.sign_next_order(terms)


async def _wait_until_funded(nodes: NodeClient, accounts: list[Account]) -> None:
    calls = [("eth_getBalance", (account.address, "latest")) for account in accounts]
    end = time.monotonic() + FINAL_TIMEOUT_S
    for at in range(len(nodes.urls)):
        while "0x0" in await nodes.batch(at, calls):
            if time.monotonic() > end:
                raise BenchError(
                    "the customers' accounts were not funded; is there a quorum?"
                )
            await asyncio.sleep(FUNDING_POLL_S)


async def _run_phase(
    plan: MeasurementPlan,
    target: RunningNetwork,
    customer_pool: CustomerPool,
    load: Load,
) -> None:
    """Offer orders at one rate, then wait until every accepted order is final."""
    nodes, attempts = target.nodes, load.rate * plan.seconds
    expected = plan.rate * plan.seconds * 1.5 + TX_POOL_CAPACITY
    price = await read_candle_price(nodes, plan.shop)
    terms = Terms(await read_fees(nodes), plan.shop, price)
    customer_pool.presign_orders(terms, int(min(attempts, expected)))
    sender = CustomerSender(nodes, customer_pool, terms, load, plan.batch)
    load.begun, load.ended, load.cpu_s = await run_load(plan, target, load.rate, sender)


@dataclass(frozen=True, slots=True)
class CustomerSender:
    """Sends the next order of each customer who is not waiting for a response."""

    nodes: NodeClient
    crowd: CustomerPool
    terms: Terms
    load: Load
    batch: int

    async def send(self, node: int, planned: float) -> None:
        """Send one order each for up to `batch` of the node's customers."""
        free = self.crowd.idle_customers[node]
        customers = [free.popleft() for _ in range(min(self.batch, len(free)))]
        for customer in customers:
            if not customer.orders:  # the pre-signed orders have run out
                customer.sign_next_order(self.terms)
        if customers:
            await _send_next_orders(self.nodes, node, customers, self.load, planned)
            free.extend(customers)

    def is_settled(self) -> bool:
        """Return whether every accepted order is final."""
        return not _lost_orders(self.load)


async def _send_next_orders(
    nodes: NodeClient, node: int, customers: list[Customer], load: Load, planned: float
) -> None:
    """Send the next order of each customer."""
    load.attempts += len(customers)
    calls = order_batch(customer.orders[0] for customer in customers)
    for order in (customer.orders[0] for customer in customers):
        load.progress.sent.setdefault(order.digest, planned)
    try:
        answers = await nodes.batch(node, calls)
    # The orders stay in their customers' queues and will be resent.
    except RequestFailed as error:
        load.unanswered[str(error)] += len(customers)
        answers = []
    except RpcRefusal as refusal:
        answers = [refusal] * len(customers)
    for customer, answer in zip(customers, answers, strict=False):
        _record_response(load, customer, answer, planned)


def _record_response(
    load: Load, customer: Customer, answer: Any, planned: float
) -> None:
    reason = str(answer) if isinstance(answer, RpcRefusal) else None
    if reason is None or reason.startswith(DUPLICATE_REFUSALS):
        load.accepted.setdefault(customer.orders.popleft().digest, planned)
    else:
        load.refused[refusal_kind(reason)] += 1


def _lost_orders(load: Load) -> list[str]:
    """Return the orders that a node accepted but that no block contains."""
    return [digest for digest in load.accepted if digest not in load.progress.final]


def _summarize_phase(load: Load) -> dict[str, Any]:
    final = load.progress.final
    waits = [final[h] - load.accepted[h] for h in load.accepted if h in final]
    if not waits:
        raise BenchError(f"no order became final; refused: {dict(load.refused)}")
    wall_s = load.ended - load.begun
    return {
        "offered_per_s": load.rate,
        "attempts_per_s": round(load.attempts / wall_s, 1),
        "accepted": len(load.accepted),
        "refused": dict(load.refused),
        "unanswered": dict(load.unanswered),
        "final_per_s": round(load.final_per_s, 1),
        **latency_figures(waits),
        "accepted_but_not_final": len(_lost_orders(load)),
        "cpu_cores": round(load.cpu_s / wall_s, 2),
    }
