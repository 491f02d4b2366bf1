"""Signs orders, offers them at a constant rate, and tracks them until they are final.

`run_load` is the send loop of both measurements, which differ only in their
`OrderSender`.
"""

import asyncio
import json
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple, Protocol

from eth_abi.exceptions import DecodingError

from chandlery.bench.analysis.comparing.statistics import nearest_rank_quantile_ms
from chandlery.bench.analysis.costs.demand import usage_between
from chandlery.bench.clients.control import SupervisorClient, sample_resources
from chandlery.bench.clients.nodes import (
    SEND_TRANSACTION_RPC_METHOD,
    NodeClient,
    PreparedBatch,
    RpcRefusal,
)
from chandlery.bench.clients.wallets import (
    Account,
    Fees,
    SignedTransaction,
    UnsignedTransaction,
)
from chandlery.bench.commands.sustained.resources import CounterSnapshot, thread_usage
from chandlery.bench.errors import BenchError
from chandlery.bench.load.generator import keep_gc_pauses_short
from chandlery.bench.load.pacing import send_requests_at_fixed_rate
from chandlery.common.redaction import format_redacted_error
from chandlery.shop_contract.artifact import decode_return_value, encode_call

ORDER_GAS = 300_000
DUMMY_ENCRYPTED_ADDRESS = bytes([1]) * 192
FINALITY_POLL_INTERVAL_S = 0.02
FINALITY_TIMEOUT_S = 120.0
# A node's default limit on the number of calls in one JSON-RPC batch.
ORDERS_PER_REQUEST_MAX = 1_000


@dataclass(frozen=True, slots=True)
class MeasurementPlan:
    """The parameters of the measurement."""

    network_directory: Path
    shop_address: str
    orders_per_s: float
    duration_s: float
    batch_size: int
    is_profiled: bool = False


@dataclass(slots=True)
class OrderProgress:
    """The state of all orders, by transaction hash. Times are monotonic seconds."""

    due_time_s_by_order: dict[str, float] = field(default_factory=dict)
    """The planned submission time of each order."""
    finality_time_s_by_order: dict[str, float] = field(default_factory=dict)
    refusal_messages: list[str] = field(default_factory=list)
    reverted_count: int = 0
    block_count: int = 0
    accepted_orders: list[SignedTransaction] = field(default_factory=list)
    nonce_gap_by_sender: dict[str, int] = field(default_factory=dict)
    """The lowest permanently refused nonce of each sender."""
    deferral_reason_by_hash: dict[str, str] = field(default_factory=dict)
    """For each order that a node temporarily refused, the first reason given."""

    def record_response(self, order: SignedTransaction, answer: Any) -> None:
        """Record a node's final response to an order."""
        if isinstance(answer, RpcRefusal):
            self.refusal_messages.append(str(answer))
            lowest = self.nonce_gap_by_sender.get(order.sender, order.nonce)
            self.nonce_gap_by_sender[order.sender] = min(lowest, order.nonce)
        else:
            self.accepted_orders.append(order)

    @property
    def stuck_order_count(self) -> int:
        """The number of accepted orders that can never execute, because an earlier
        nonce of their sender was permanently refused.
        """
        return sum(
            order.nonce > self.nonce_gap_by_sender.get(order.sender, order.nonce)
            for order in self.accepted_orders
            if order.tx_hash not in self.finality_time_s_by_order
        )

    @property
    def pending_order_count(self) -> int:
        """The number of orders that were neither refused nor included in a block."""
        return (
            len(self.due_time_s_by_order)
            - len(self.finality_time_s_by_order)
            - len(self.refusal_messages)
        )


@dataclass(frozen=True, slots=True)
class RunningNetwork:
    """A running network. `node_names` holds the component name of each node."""

    nodes: NodeClient
    supervisor_client: SupervisorClient
    node_names: tuple[str, ...]

    async def read_counters(self, has_profile: bool) -> CounterSnapshot:
        """Read the network's resource counters and base fee. Raises BenchError."""
        resources = await sample_resources(self.supervisor_client)
        newest = await self.nodes.call_any_node("eth_getBlockByNumber", "latest", False)
        base_fee = int(newest["baseFeePerGas"], 16)
        if not has_profile:
            return CounterSnapshot(resources, base_fee=base_fee)
        rows = resources["components"]
        threads = {row["name"]: thread_usage(row["pid"]) for row in rows if row["pid"]}
        phases_s = {}
        for node, name in enumerate(self.node_names):
            status = await self.nodes.call(node, "qbft_status")
            phases_s[name] = dict(status.get("executor_cpu_s", {}))
        return CounterSnapshot(resources, threads, phases_s, base_fee)


@asynccontextmanager
async def connect_to_running_network(
    plan: MeasurementPlan,
) -> AsyncIterator[RunningNetwork]:
    """Connect to the network running in `plan.network_directory`. Raises BenchError."""
    try:
        descriptor = json.loads(
            (plan.network_directory / "descriptor.json").read_text()
        )
        endpoints = descriptor["endpoints"]
        socket = str(descriptor["control"])
    except (OSError, ValueError, KeyError) as error:
        raise BenchError(
            f"{plan.network_directory} is not a running network "
            f"({format_redacted_error(error)}): start "
            f"one with `chandlery network up {quote(str(plan.network_directory))}`"
        ) from None
    nodes = NodeClient([row["url"] for row in endpoints])
    control = SupervisorClient(socket)
    names = tuple(row["component"] for row in endpoints)
    await nodes.open()
    try:
        yield RunningNetwork(nodes, control, names)
    finally:
        await nodes.close()
        await control.close()


async def send_at_rate(
    plan: MeasurementPlan,
    rate: float,
    nodes: NodeClient,
    send: Callable[[int, float], Coroutine[Any, Any, None]],
) -> float:
    """Call `send(node, planned_time)` for each batch of orders at the batch's scheduled
    time.

    The calls run concurrently, and this function waits for all of them. It returns the
    time at which the last call started.
    """
    per_s = rate / plan.batch_size
    return await send_requests_at_fixed_rate(
        math.ceil(round(plan.duration_s * per_s, 6)),
        per_s,
        lambda number, due_s: send(number % len(nodes.urls), due_s),
    )


class OrderSender(Protocol):
    """Chooses the orders of a load, and decides what happens to refused ones."""

    async def send_order_batch(self, node: int, planned: float) -> None:
        """Send the batch that is due for `node` at the time `planned`."""

    def are_orders_settled(self) -> bool:
        """Return whether no order remains to wait for, once sending has ended."""


class OrderSendingPeriod(NamedTuple):
    """The monotonic times of a load's first and last batch, and the CPU seconds that
    the network used until the last response.
    """

    began_at_s: float
    ended_at_s: float
    all_nodes_cpu_s: float


async def run_load(
    plan: MeasurementPlan, target: RunningNetwork, rate: float, sender: OrderSender
) -> OrderSendingPeriod:
    """Offer `rate` orders per second, and wait for them to become final. Call this
    within `track_receipts`, which records the receipts.
    """
    before = await sample_resources(target.supervisor_client)
    start_s = time.monotonic()
    end_s = await send_at_rate(plan, rate, target.nodes, sender.send_order_batch)
    usage = usage_between(before, await sample_resources(target.supervisor_client))
    await wait_until_orders_settled(sender.are_orders_settled, FINALITY_TIMEOUT_S)
    return OrderSendingPeriod(start_s, end_s, sum(u.cpu_s for u in usage.values()))


@asynccontextmanager
async def track_receipts(
    nodes: NodeClient, progress: OrderProgress
) -> AsyncIterator[None]:
    """Record the receipts of new blocks in `progress` during the `with` block."""
    # Read the starting height now, before the caller sends any order.
    height = int(await nodes.call_any_node("eth_blockNumber"), 16)
    watcher = asyncio.create_task(_follow_new_blocks(nodes, progress, height))
    try:
        with keep_gc_pauses_short():
            yield
    finally:
        watcher.cancel()
        with suppress(asyncio.CancelledError):
            await watcher


async def _follow_new_blocks(
    nodes: NodeClient, progress: OrderProgress, height: int
) -> None:
    while True:
        newest = int(await nodes.call_any_node("eth_blockNumber"), 16)
        if newest <= height:  # a lagging node may report a lower height
            await asyncio.sleep(FINALITY_POLL_INTERVAL_S)
        for number in range(height + 1, newest + 1):
            seen_at_s = time.monotonic()
            receipts = await nodes.call_any_node("eth_getBlockReceipts", hex(number))
            if receipts is None:
                break
            height = number
            progress.block_count += 1
            for receipt in receipts:
                if receipt["transactionHash"] in progress.due_time_s_by_order:
                    progress.finality_time_s_by_order[receipt["transactionHash"]] = (
                        seen_at_s
                    )
                    progress.reverted_count += receipt["status"] != "0x1"


async def wait_until_orders_settled(
    is_settled: Callable[[], bool], within_s: float
) -> None:
    """Wait until `is_settled()` is true, for at most `within_s` seconds. A timeout
    raises no error, because unfinished orders are reported in the results.
    """
    deadline = time.monotonic() + within_s
    while True:
        if is_settled() or time.monotonic() >= deadline:
            return
        await asyncio.sleep(FINALITY_POLL_INTERVAL_S)


def finality_latency_percentiles(latencies_s: Iterable[float]) -> dict[str, float]:
    """Return the p50 and p99 finality latency under their JSON keys."""
    latencies_ns = [round(1e9 * seconds) for seconds in latencies_s]
    return {
        f"finality_latency_ms_p{percent}": round(ms, 1)
        for percent in (50, 99)
        if (ms := nearest_rank_quantile_ms(latencies_ns, percent / 100)) is not None
    }


async def read_candle_price(nodes: NodeClient, shop: str) -> int:
    """Return the price of the first candle in wei, or raise BenchError."""
    view = {"to": shop, "data": "0x" + encode_call("sku", 0, 0, 0).hex()}
    response = await nodes.call_any_node("eth_call", view, "latest")
    try:
        return int(decode_return_value("sku", bytes.fromhex(response[2:]))["price"])
    except DecodingError, ValueError, KeyError, TypeError:
        raise BenchError(
            f"no shop answers at {shop}: `chandlery shop deploy` prints its address"
        ) from None


def sign_order(
    account: Account, fees: Fees, nonce: int, shop: str, price: int
) -> SignedTransaction:
    """Sign an order for one candle with a random reference."""
    reference = secrets.token_bytes(32)
    data = encode_call("place", 0, 0, 0, 1, price, reference, DUMMY_ENCRYPTED_ADDRESS)
    return account.sign(
        fees,
        nonce,
        UnsignedTransaction(bytes.fromhex(shop[2:]), price, data, ORDER_GAS),
    )


def build_order_batch(orders: Iterable[SignedTransaction]) -> PreparedBatch:
    """Return a JSON-RPC batch that submits the orders."""
    return PreparedBatch(
        [(SEND_TRANSACTION_RPC_METHOD, (order.raw_hex,)) for order in orders],
        ORDERS_PER_REQUEST_MAX,
    )


def refusal_kind(reason: str) -> str:
    """Return a refusal's text without the details after its colon."""
    return reason.partition(":")[0]
