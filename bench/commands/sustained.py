"""`chandlery bench sustained` offers orders to a running chain at a constant rate.

Orders are signed in advance and submitted in batches to all nodes. An order is final
when a block contains it and its receipt reports success. Its latency counts from the
planned submission time. If a node's transaction pool is full, the order is resent and
later orders queue behind it. Offering too high a rate therefore measures the chain's
maximum throughput.

The command reports orders/s, finality latency, and each component's CPU time per order.
CPU time is also given in multiples of the time for one `ecrecover`, and optionally by
thread and execution phase. A rate at which the base fee keeps rising is not
sustainable, because the base fee will exceed the orders' maximum fee.

With `--overload FACTOR` there are two loads. The first uses the given rate, which
should be near the network's maximum. The second uses FACTOR times that rate. Each
customer waits for a response before sending the next order, and retries refused orders.
Retries count towards the rate. Throughput is measured from the end of the warm-up (the
first fifth of the load) to the last attempt. The test passes if the second load keeps
the fraction KEPT_MIN of the first load's throughput, every refusal gives a reason, and
every accepted order becomes final.
"""

import argparse
import asyncio
import hashlib
import json
import secrets
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import islice
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple

from eth_abi.exceptions import DecodingError
from eth_utils.address import is_hex_address

from chandlery.bench.analysis.cost import used
from chandlery.bench.clients.control import Control, sample
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import SEND, Batch, Nodes, RpcRefusal
from chandlery.bench.clients.transactions import nonces_of, read_fees, read_funders
from chandlery.bench.clients.wallets import TRANSFER_GAS, Account, Call, Fees, Signed
from chandlery.bench.errors import BenchError, Exit, shown
from chandlery.bench.load.generator import short_collections
from chandlery.bench.running.session import run_loop
from chandlery.common.ethereum.secp256k1 import recover, sign
from chandlery.common.showing import shown_error
from chandlery.shop_contract.artifact import decode_result, encode_call

ORDER_GAS = 300_000
ENVELOPE = bytes([1]) * 192
POLL_S = 0.02
FINAL_TIMEOUT_S = 120.0
CUSTOMERS_MAX = 1_000
# A node's default limit on the number of calls in one JSON-RPC batch.
REQUEST_ORDERS_MAX = 1_000
PURSE_WEI = 10**20
KEPT_MIN = 0.8
WARM_UP = 0.2
# Number of extra orders to sign in advance, enough to fill the nodes' transaction
# pools.
HELD_IN_POOL = 25_000
PAID_POLL_S = 0.2
DUPLICATE_REFUSALS = ("already known", "nonce too low")
REFUSED_FOR_NOW = (
    "txpool is full",
    "account limit exceeded",
    "too many transactions behind a missing nonce",
)
AGAIN_S = 0.2
RECOVERIES = 2_000
PROC = Path("/proc")
TICK_S = 0.01  # the unit of CPU times in /proc's `stat` (always 100 Hz)
MAIN_THREAD = "loop"


def run(arguments: argparse.Namespace) -> int:
    """Run the command and print its results. Return 1 if the --overload test fails."""
    plan = Plan(
        arguments.directory,
        shop_address(arguments.shop),
        arguments.rate,
        arguments.seconds,
        arguments.batch,
        arguments.profile,
    )
    if arguments.overload is None:
        print(json.dumps(run_loop(measure(plan)), indent=1))
        return Exit.OK
    found = run_loop(compare(plan, arguments.overload))
    print(json.dumps(found, indent=1))
    return Exit.OK if found["holds"] else Exit.CHECK_FAILED


def shop_address(text: str) -> str:
    """Validate the value of --shop and return it with a 0x prefix."""
    if not is_hex_address(text.strip()):
        raise BenchError(
            f"--shop: an address is needed (0x and 40 hex digits), not {shown(text)}; "
            "`chandlery shop deploy` prints it"
        )
    return "0x" + text.strip()[-40:]


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of the measurement."""

    directory: Path
    shop: str
    rate: float
    seconds: float
    batch: int
    profile: bool = False


@dataclass(slots=True)
class Progress:
    """The state of all orders, by transaction hash. Times are monotonic seconds."""

    sent: dict[str, float] = field(default_factory=dict)
    """The planned submission time of each order."""
    final: dict[str, float] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)
    reverted: int = 0
    blocks: int = 0
    accepted: list[Signed] = field(default_factory=list)
    gaps: dict[str, int] = field(default_factory=dict)
    """The lowest permanently refused nonce of each sender."""
    put_off: dict[str, str] = field(default_factory=dict)
    """For each order that a node temporarily refused, the first reason given."""

    def note(self, order: Signed, answer: Any) -> None:
        """Record a node's final response to an order."""
        if isinstance(answer, RpcRefusal):
            self.refused.append(str(answer))
            lowest = self.gaps.get(order.sender, order.nonce)
            self.gaps[order.sender] = min(lowest, order.nonce)
        else:
            self.accepted.append(order)

    @property
    def behind_a_refusal(self) -> int:
        """The number of accepted orders that can never execute, because an earlier
        nonce of their sender was permanently refused.
        """
        return sum(
            order.nonce > self.gaps.get(order.sender, order.nonce)
            for order in self.accepted
            if order.digest not in self.final
        )

    @property
    def not_final(self) -> int:
        """The number of orders that were neither refused nor included in a block."""
        return len(self.sent) - len(self.final) - len(self.refused)


# Resource use


@dataclass(frozen=True, slots=True)
class Spent:
    """The CPU time and page faults of a thread since it started."""

    cpu_s: float = 0.0
    kernel_s: float = 0.0
    faults: int = 0
    """The number of minor page faults."""

    def __add__(self, other: "Spent") -> "Spent":
        return Spent(
            self.cpu_s + other.cpu_s,
            self.kernel_s + other.kernel_s,
            self.faults + other.faults,
        )

    def __sub__(self, other: "Spent") -> "Spent":
        return self + Spent(-other.cpu_s, -other.kernel_s, -other.faults)


@dataclass(frozen=True, slots=True)
class Reading:
    """A snapshot of the network's resource counters and base fee."""

    sample: Mapping[str, Any]
    threads: Mapping[str, Mapping[str, Spent]] = field(default_factory=dict)
    """The resource use of each thread, by component."""
    phases_s: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """CPU seconds in each phase of transaction execution, by component."""
    base_fee: int = 0
    """The base fee of the latest block, in wei."""


def threads_of(pid: int, proc: Path = PROC) -> dict[str, Spent]:
    """Return the resource use of a process's threads, summed by thread name."""
    found: dict[str, Spent] = {}
    for folder in (proc / str(pid) / "task").iterdir():
        try:
            name = (folder / "comm").read_text().strip()
            stat = (folder / "stat").read_text()
            cpu_ns = int((folder / "schedstat").read_text().split()[0])
        except OSError:  # the thread has exited
            continue
        if folder.name == str(pid):
            name = MAIN_THREAD
        # The thread name is in parentheses and may contain spaces, so split only the
        # text after the last ")".
        fields = stat[stat.rindex(")") + 2 :].split()
        spent = Spent(cpu_ns / 1e9, int(fields[12]) * TICK_S, int(fields[7]))
        found[name] = found.get(name, Spent()) + spent
    return found


def profile_of(before: Reading, after: Reading, orders: int) -> dict[str, Any]:
    """Return each component's resource use per order, by thread and by execution phase.
    Components that restarted between the two readings are omitted.
    """
    threads = {}
    for name, now in after.threads.items():
        was = before.threads.get(name, {})
        spent = {at: now[at] - was.get(at, Spent()) for at in now}
        if all(one.cpu_s >= 0 for one in spent.values()):
            threads[name] = _rows(spent, orders)
    phases = {
        name: {
            phase: round(
                1e6 * (now[phase] - before.phases_s[name].get(phase, 0)) / orders, 1
            )
            for phase in now
        }
        for name, now in after.phases_s.items()
        if name in threads
    }
    return {"threads_per_order": threads, "phases_us_per_order": phases}


def _rows(spent: Mapping[str, Spent], orders: int) -> dict[str, dict[str, float]]:
    rows = {
        name: {
            "us": round(1e6 * one.cpu_s / orders, 1),
            "kernel_us": round(1e6 * one.kernel_s / orders, 1),
            "faults": round(one.faults / orders, 2),
        }
        for name, one in spent.items()
    }
    return dict(sorted(rows.items(), key=lambda row: -row[1]["us"]))


def recovery_us() -> float:
    """Measure the median CPU microseconds of one `ecrecover` on the calling thread.

    Absolute CPU times depend on the machine and its load. Expressing them as multiples
    of this time makes them comparable between machines. `ecrecover` is a natural unit,
    because every validator runs it once per order, with libsecp256k1.
    """
    secret = (7).to_bytes(32, "big")
    messages = [hashlib.sha256(bytes([at])).digest() for at in range(100)]
    signed = [(m, sign(m, secret)) for m in messages]
    spent = []
    for _ in range(RECOVERIES // len(signed)):
        began = time.thread_time_ns()
        for message, signature in signed:
            recover(message, signature)
        spent.append((time.thread_time_ns() - began) / 1_000 / len(signed))
    return sorted(spent)[len(spent) // 2]


# Sending and tracking orders


@dataclass(frozen=True, slots=True)
class Target:
    """A running network. `names` holds the component name of each node."""

    nodes: Nodes
    control: Control
    names: tuple[str, ...]

    async def read(self, has_profile: bool) -> Reading:
        """Read the network's resource counters and base fee. Raises BenchError."""
        found = await sample(self.control)
        newest = await self.nodes.anywhere("eth_getBlockByNumber", "latest", False)
        base_fee = int(newest["baseFeePerGas"], 16)
        if not has_profile:
            return Reading(found, base_fee=base_fee)
        rows = found["components"]
        threads = {row["name"]: threads_of(row["pid"]) for row in rows if row["pid"]}
        phases_s = {}
        for at, name in enumerate(self.names):
            status = await self.nodes.call(at, "qbft_status")
            phases_s[name] = dict(status.get("executor_cpu_s", {}))
        return Reading(found, threads, phases_s, base_fee)


@asynccontextmanager
async def opened(plan: Plan) -> AsyncIterator[Target]:
    """Connect to the network that runs in `plan.directory`. Raises BenchError."""
    try:
        descriptor = json.loads((plan.directory / "descriptor.json").read_text())
        endpoints, socket = descriptor["endpoints"], str(descriptor["control"])
    except (OSError, ValueError, KeyError) as error:
        raise BenchError(
            f"{plan.directory} is not a running network ({shown_error(error)}): start "
            f"one with `chandlery network up {quote(str(plan.directory))}`"
        ) from None
    nodes, control = Nodes([row["url"] for row in endpoints]), Control(socket)
    names = tuple(row["component"] for row in endpoints)
    await nodes.open()
    try:
        yield Target(nodes, control, names)
    finally:
        await nodes.close()
        await control.close()


async def paced(
    plan: Plan,
    rate: float,
    nodes: Nodes,
    send: Callable[[int, float], Coroutine[Any, Any, None]],
) -> float:
    """Call `send(node, planned_time)` for each batch of orders at the batch's scheduled
    time.

    The calls run concurrently, and this function waits for all of them. It returns the
    time at which the last call started.
    """
    begun, step = time.monotonic(), 0
    try:
        async with asyncio.TaskGroup() as group:
            while (due_s := step * plan.batch / rate) < plan.seconds:
                await asyncio.sleep(max(0.0, begun + due_s - time.monotonic()))
                group.create_task(send(step % len(nodes.urls), begun + due_s))
                step += 1
            ended = time.monotonic()
    except BaseExceptionGroup as problems:
        raise problems.exceptions[0] from None
    return ended


@asynccontextmanager
async def followed(nodes: Nodes, progress: Progress) -> AsyncIterator[None]:
    """Record the receipts of new blocks in `progress` during the `with` block."""
    # Read the starting height now, before the caller sends any order.
    height = int(await nodes.anywhere("eth_blockNumber"), 16)
    watcher = asyncio.create_task(_follow(nodes, progress, height))
    try:
        with short_collections():
            yield
    finally:
        watcher.cancel()
        with suppress(asyncio.CancelledError):
            await watcher


async def _follow(nodes: Nodes, progress: Progress, height: int) -> None:
    while True:
        newest = int(await nodes.anywhere("eth_blockNumber"), 16)
        if newest <= height:  # a lagging node may report a lower height
            await asyncio.sleep(POLL_S)
        for number in range(height + 1, newest + 1):
            seen = time.monotonic()
            receipts = await nodes.anywhere("eth_getBlockReceipts", hex(number))
            if receipts is None:
                break
            height = number
            progress.blocks += 1
            for receipt in receipts:
                if receipt["transactionHash"] in progress.sent:
                    progress.final[receipt["transactionHash"]] = seen
                    progress.reverted += receipt["status"] != "0x1"


async def settled(is_settled: Callable[[], bool], within_s: float) -> None:
    """Wait until `is_settled()` is true, for at most `within_s` seconds. A timeout
    raises no error, because unfinished orders are reported in the results.
    """
    end = time.monotonic() + within_s
    while True:
        if is_settled() or time.monotonic() >= end:
            return
        await asyncio.sleep(POLL_S)


def _latencies(waits_s: Iterable[float]) -> dict[str, float]:
    waits = sorted(waits_s)
    return {
        f"finality_latency_ms_p{share}": round(
            1000 * waits[len(waits) * share // 100], 1
        )
        for share in (50, 99)
    }


async def price_at(nodes: Nodes, shop: str) -> int:
    """Return the price of the first candle in wei, or raise BenchError."""
    view = {"to": shop, "data": "0x" + encode_call("sku", 0, 0, 0).hex()}
    answer = await nodes.anywhere("eth_call", view, "latest")
    try:
        return int(decode_result("sku", bytes.fromhex(answer[2:]))["price"])
    except (DecodingError, ValueError, KeyError, TypeError):
        raise BenchError(
            f"no shop answers at {shop}: `chandlery shop deploy` prints its address"
        ) from None


def sign_order(
    account: Account, fees: Fees, nonce: int, shop: str, price: int
) -> Signed:
    """Sign an order for one candle with a random reference."""
    reference = secrets.token_bytes(32)
    data = encode_call("place", 0, 0, 0, 1, price, reference, ENVELOPE)
    return account.sign(
        fees, nonce, Call(bytes.fromhex(shop[2:]), price, data, ORDER_GAS)
    )


def request_of(orders: Iterable[Signed]) -> Batch:
    """Return a JSON-RPC batch that submits the orders."""
    return Batch([(SEND, (order.raw,)) for order in orders], REQUEST_ORDERS_MAX)


# The measurement at one rate


class Line:
    """A retry queue for the orders sent to one node.

    Orders that the node refuses temporarily, for example because its transaction pool
    is full, are resent oldest first. Retrying stops when the node has accepted no order
    for FINAL_TIMEOUT_S seconds.
    """

    def __init__(self, nodes: Nodes, node: int, batch: int, progress: Progress) -> None:
        self._nodes, self._node, self._batch = nodes, node, batch
        self._progress = progress
        self._offered = 0
        self._waiting: list[tuple[int, Signed]] = []
        """A heap of the orders that wait to be resent, by sequence number."""
        self._is_worked_off = False

    async def offer(self, orders: Iterable[Signed]) -> None:
        """Submit orders to the node, and resend those that the node refuses
        temporarily.

        Only one call at a time resends orders, and that call returns when it has
        finished the retry queue. Concurrent calls just add their orders to the queue
        and return.
        """
        part = list(enumerate(orders, self._offered))
        self._offered += len(part)
        if self._is_worked_off:
            self._wait(part)
            return
        await self._hand_in(part)
        if self._waiting and not self._is_worked_off:
            self._is_worked_off = True
            await self._work_off()
            self._is_worked_off = False

    async def _work_off(self) -> None:
        taken_s, has_room = time.monotonic(), False
        while self._waiting:
            if not has_room:
                await asyncio.sleep(AGAIN_S)
            size = min(self._batch, len(self._waiting))
            part = [heappop(self._waiting) for _ in range(size)]
            is_last = time.monotonic() > taken_s + FINAL_TIMEOUT_S
            put_off = await self._hand_in(part, is_last)
            has_room = not put_off
            if put_off < size and not is_last:
                taken_s = time.monotonic()

    async def _hand_in(
        self, part: list[tuple[int, Signed]], is_last: bool = False
    ) -> int:
        """Submit orders, and queue those that the node refuses temporarily. Return the
        number of orders that were queued.
        """
        calls = request_of(order for _, order in part)
        answers, again = await self._nodes.batch(self._node, calls), []
        for (number, order), answer in zip(part, answers, strict=True):
            reason = str(answer) if isinstance(answer, RpcRefusal) else ""
            if reason.startswith(REFUSED_FOR_NOW) and not is_last:
                self._progress.put_off.setdefault(order.digest, reason)
                again.append((number, order))
            else:
                self._progress.note(order, answer)
        self._wait(again)
        return len(again)

    def _wait(self, part: list[tuple[int, Signed]]) -> None:
        for one in part:
            heappush(self._waiting, one)


async def measure(plan: Plan) -> dict[str, Any]:
    """Run the plan and return its results as JSON data. Raises BenchError."""
    async with opened(plan) as target:
        nodes, progress = target.nodes, Progress()
        orders = [iter(own) for own in await _sign(plan, nodes)]
        lines = [Line(nodes, at, plan.batch, progress) for at in range(len(orders))]

        async def send(node: int, planned: float) -> None:
            part = list(islice(orders[node], plan.batch))
            progress.sent.update((order.digest, planned) for order in part)
            await lines[node].offer(part)

        recoveries_us = [recovery_us()]
        before = await target.read(plan.profile)
        async with followed(nodes, progress):
            begun = time.monotonic()
            await paced(plan, plan.rate, nodes, send)
            stuck = progress.behind_a_refusal
            await settled(lambda: progress.not_final <= stuck, FINAL_TIMEOUT_S)
        wall_s = max(progress.final.values(), default=time.monotonic()) - begun
        after = await target.read(plan.profile)
        recoveries_us.append(recovery_us())
    return _figures(plan, progress, wall_s, (before, after), recoveries_us)


async def _sign(plan: Plan, nodes: Nodes) -> list[list[Signed]]:
    """Sign all orders in advance, and return one list per node. Each account sends to
    only one node, as a wallet does, so that its nonces arrive in order.
    """
    accounts = read_funders(plan.directory / "accounts.json")[1:]
    fees = await read_fees(nodes)
    nonces = await nonces_of(nodes, accounts)
    price = await price_at(nodes, plan.shop)
    count = len(nodes.urls)
    signed: list[list[Signed]] = [[] for _ in range(count)]
    for number in range(int(plan.rate * plan.seconds)):
        turn, node = divmod(number // plan.batch, count)
        own = range(node % len(accounts), len(accounts), count)
        at = own[(turn * plan.batch + number % plan.batch) % len(own)]
        order = sign_order(accounts[at], fees, nonces[at], plan.shop, price)
        signed[node].append(order)
        nonces[at] += 1
    return signed


def _figures(
    plan: Plan,
    progress: Progress,
    wall_s: float,
    readings: tuple["Reading", "Reading"],
    recoveries_us: list[float],
) -> dict[str, Any]:
    before, after = readings
    spent = used(before.sample, after.sample)
    good = len(progress.final) - progress.reverted
    if good <= 0:
        raise BenchError(f"no order became final; refused: {progress.refused[:1]}")
    per_order_us = 1e6 * sum(usage.cpu_s for usage in spent.values()) / good
    final, sent = progress.final, progress.sent
    return {
        "offered_per_s": plan.rate,
        "orders": good,
        "orders_per_s": round(good / wall_s, 1),
        "refused": len(progress.refused),
        "first_refusal": progress.refused[0] if progress.refused else None,
        "sent_again": dict(Counter(map(_kind_of, progress.put_off.values()))),
        "reverted": progress.reverted,
        "not_final": progress.not_final,
        "not_final_behind_a_refusal": progress.behind_a_refusal,
        **_latencies(final[digest] - sent[digest] for digest in final),
        "blocks": progress.blocks,
        "base_fee_wei_before_and_after": [before.base_fee, after.base_fee],
        "cpu_us_per_order": {
            name: round(usage.cpu_per_order(good, 10**6))
            for name, usage in spent.items()
        },
        "cpu_us_per_order_all": round(per_order_us),
        "recovery_us_before_and_after": [round(us, 1) for us in recoveries_us],
        "cpu_per_order_in_recoveries": round(2 * per_order_us / sum(recoveries_us), 1),
        **(profile_of(before, after, good) if plan.profile else {}),
    }


# The overload comparison


@dataclass(slots=True)
class Customer:
    """An account with pre-signed orders, which it sends in nonce order."""

    account: Account
    nonce: int = 0
    orders: deque[Signed] = field(default_factory=deque)

    def sign(self, terms: "Terms") -> None:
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
    progress: Progress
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
        first = self.begun + WARM_UP * (last - self.begun)
        count = sum(first <= final[h] <= last for h in self.accepted if h in final)
        return count / (last - first)


async def compare(plan: Plan, factor: float) -> dict[str, Any]:
    """Run the planned rate and then `factor` times that rate. Return the results as
    JSON data. Raises BenchError.
    """
    if factor <= 1:
        raise BenchError("an overload is more than 1 times the rate")
    async with opened(plan) as target:
        crowd = await Crowd.gather(plan, target.nodes)
        progress = Progress()
        best, over = (Load(plan.rate * by, progress) for by in (1, factor))
        async with followed(target.nodes, progress):
            for load in (best, over):
                await _run(plan, target, crowd, load)
    return verdict(best, over)


def verdict(best: Load, over: Load) -> dict[str, Any]:
    """Return the overload test's results for both loads, and whether it passed."""
    kept = over.final_per_s / best.final_per_s if best.final_per_s else 0.0
    lost = sum(len(_lost(load)) for load in (best, over))
    return {
        "best": _figures_of(best),
        "overload": _figures_of(over),
        "kept": round(kept, 3),
        "accepted_but_not_final": lost,
        "reverted": best.progress.reverted,
        "holds": kept >= KEPT_MIN and lost == 0 and "" not in over.refused,
    }


class Crowd:
    """Customers, grouped by the node that each of them uses."""

    def __init__(self, customers: list[Customer], nodes: int) -> None:
        self.customers = customers
        self.free: list[deque[Customer]] = [deque() for _ in range(nodes)]
        for number, customer in enumerate(customers):
            self.free[number % nodes].append(customer)

    @classmethod
    async def gather(cls, plan: Plan, nodes: Nodes) -> "Crowd":
        """Create and fund the customers. Raises BenchError."""
        funders = read_funders(plan.directory / "accounts.json")[1:]
        fees = await read_fees(nodes)
        count = max(len(nodes.urls), min(CUSTOMERS_MAX, int(plan.rate)))
        seed = secrets.token_hex(16)
        accounts = [Account.derived(seed, number) for number in range(count)]
        nonces = await nonces_of(nodes, funders)
        calls = []
        for number, account in enumerate(accounts):
            at = number % len(funders)
            call = Call(account.address_bytes, PURSE_WEI, b"", TRANSFER_GAS)
            signed = funders[at].sign(fees, nonces[at], call)
            calls.append((SEND, (signed.raw,)))
            nonces[at] += 1
        for answer in await nodes.batch(0, calls):
            if isinstance(answer, RpcRefusal):
                raise answer
        await _until_paid(nodes, accounts)
        return cls([Customer(account) for account in accounts], len(nodes.urls))

    def sign(self, terms: Terms, count: int) -> None:
        """Sign orders until the customers have at least `count`, evenly distributed."""
        each = -(-count // len(self.customers))
        for customer in self.customers:
            while len(customer.orders) < each:
                customer.sign(terms)


async def _until_paid(nodes: Nodes, accounts: list[Account]) -> None:
    calls = [("eth_getBalance", (account.address, "latest")) for account in accounts]
    end = time.monotonic() + FINAL_TIMEOUT_S
    for at in range(len(nodes.urls)):
        while "0x0" in await nodes.batch(at, calls):
            if time.monotonic() > end:
                raise BenchError(
                    "the customers' money does not arrive: is there a quorum?"
                )
            await asyncio.sleep(PAID_POLL_S)


async def _run(plan: Plan, target: Target, crowd: Crowd, load: Load) -> None:
    """Offer orders at one rate, then wait until every accepted order is final."""
    nodes, attempts = target.nodes, load.rate * plan.seconds
    expected = plan.rate * plan.seconds * 1.5 + HELD_IN_POOL
    price = await price_at(nodes, plan.shop)
    terms = Terms(await read_fees(nodes), plan.shop, price)
    crowd.sign(terms, int(min(attempts, expected)))
    before = await sample(target.control)
    await _attempt_all(plan, nodes, crowd, terms, load)
    spent = used(before, await sample(target.control))
    load.cpu_s = sum(usage.cpu_s for usage in spent.values())
    await settled(lambda: not _lost(load), FINAL_TIMEOUT_S)


async def _attempt_all(
    plan: Plan, nodes: Nodes, crowd: Crowd, terms: Terms, load: Load
) -> None:
    async def send(node: int, planned: float) -> None:
        free = crowd.free[node]
        some = [free.popleft() for _ in range(min(plan.batch, len(free)))]
        for customer in some:
            if not customer.orders:  # the pre-signed orders have run out
                customer.sign(terms)
        if some:
            await _attempt(nodes, node, some, load, planned)
            free.extend(some)

    load.begun = time.monotonic()
    load.ended = await paced(plan, load.rate, nodes, send)


async def _attempt(
    nodes: Nodes, node: int, some: list[Customer], load: Load, planned: float
) -> None:
    """Send the next order of each customer."""
    load.attempts += len(some)
    calls = request_of(customer.orders[0] for customer in some)
    for order in (customer.orders[0] for customer in some):
        load.progress.sent.setdefault(order.digest, planned)
    try:
        answers = await nodes.batch(node, calls)
    # The orders stay in their customers' queues and will be resent.
    except RequestFailed as error:
        load.unanswered[str(error)] += len(some)
        answers = []
    except RpcRefusal as refusal:
        answers = [refusal] * len(some)
    for customer, answer in zip(some, answers, strict=False):
        _note(load, customer, answer, planned)


def _note(load: Load, customer: Customer, answer: Any, planned: float) -> None:
    reason = str(answer) if isinstance(answer, RpcRefusal) else None
    if reason is None or reason.startswith(DUPLICATE_REFUSALS):
        load.accepted.setdefault(customer.orders.popleft().digest, planned)
    else:
        load.refused[_kind_of(reason)] += 1


def _kind_of(reason: str) -> str:
    """Return a refusal's text without the details after its colon."""
    return reason.partition(":")[0]


def _lost(load: Load) -> list[str]:
    """Return the orders that a node accepted but that no block contains."""
    return [digest for digest in load.accepted if digest not in load.progress.final]


def _figures_of(load: Load) -> dict[str, Any]:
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
        **_latencies(waits),
        "accepted_but_not_final": len(_lost(load)),
        "cpu_cores": round(load.cpu_s / wall_s, 2),
    }
