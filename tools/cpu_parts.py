"""Breaks down the CPU time of an empty block and of an order, against a lower bound.

    python -m tools.cpu_parts [--seconds 20] [--only cpu|counts] [--python PROGRAM]
    make bench-parts

Four validators run on this machine. The tool measures CPU time, not wall-clock time, so
a busy machine gives the same breakdown with somewhat higher values. Per-thread times
come from /proc (Linux), and a sampling profiler (`tools.profiler`) splits the main
thread's time by task. Each order gets a block of its own, and idle CPU is subtracted.

The lower bound ("floor") is the work that the protocol requires of any implementation:
signatures, hashes, fsyncs, messages and EVM execution. The cost of each operation is
measured on this machine during the same run.

A second network, without the profiler, counts wake-ups, system calls, frames, thread
hand-offs, fsyncs and bytes written per block (`tools.block_counts`).

The profiled nodes are interpreted, because compiled code has no Python frames to
sample. The gain from compiling is measured separately, with two nodes of each kind in
one network. With `--python`, the tool only compares these nodes with those of another
environment, such as another Python build or another commit.
"""

import argparse
import asyncio
import json
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

from chandlery.bench.clients.nodes import SEND_METHOD
from chandlery.bench.clients.transactions import nonces_of, read_fees, read_funders
from chandlery.bench.commands.sustained.resources import thread_usage
from chandlery.bench.commands.sustained.sending import read_candle_price, sign_order
from chandlery.bench.load.pacing import send_paced
from chandlery.common.timing import wait_until
from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG, ConsensusConfig
from chandlery.node.compiled.loading import INTERPRETED_ENV_VAR
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from tools import block_counts
from tools.block_counts import OperationCounts, RequiredOperationCounts
from tools.client import connect
from tools.cluster import Cluster, NodeStarter, Process, call, chandlery, launch
from tools.cpu_floor import (
    QUORUM,
    VALIDATOR_COUNT,
    RequiredOperation,
    required_block_operations,
)

EMPTY_BLOCKS_CONSENSUS_CONFIG = ConsensusConfig(
    empty_block_period_ms=50, min_block_interval_ms=1, gathering_ms=0
)
WARM_UP_BLOCKS = 40
ORDER_INTERVAL_S = 0.2
START_TIMEOUT_S = 120.0
RECEIPT_RPC_METHOD = "eth_getTransactionReceipt"
SHOP_DEPLOY_OPTIONS = ("--stock", "100000", "--json")


# --- The network under test ---


@dataclass(frozen=True, slots=True)
class CpuReading:
    """The CPU seconds that all nodes have used so far."""

    taken_at_s: float
    height: int
    cpu_s_by_thread: Counter[str]
    cpu_s_by_category: Counter[str]
    """The CPU seconds of the nodes' event loop threads, by profiling category."""
    evm_cpu_s: float


class Network:
    """A network of four validator processes."""

    def __init__(
        self,
        directory: Path,
        consensus: ConsensusConfig,
        start: NodeStarter | None = None,
    ) -> None:
        """Create the network and start its nodes. `start` is the function that launches
        one node; by default, nodes run under the profiler.
        """
        plan = NetworkPlan(rpc_port=0, p2p_port=0, accounts=5, consensus=consensus)
        self.directory = directory
        self.local_nodes = create_network(directory, plan)
        self.cluster = Cluster(directory, start=start or start_profiled_node)
        self.processes = self.cluster.child_processes

    def read(self) -> CpuReading:
        """Read the current CPU counters of all nodes."""
        threads: Counter[str] = Counter()
        categories: Counter[str] = Counter()
        evm_s, height = 0.0, 0
        for place, process in zip(self.local_nodes, self.processes, strict=True):
            for name, spent in thread_usage(process.pid).items():
                threads[name] += spent.cpu_s  # type: ignore[assignment]
            categories.update(_read_profile(place, process))
            status = call(place.rpc_url, "qbft_status")
            evm_s += sum(status.get("executor_cpu_s", {}).values())
            height = max(height, int(call(place.rpc_url, "eth_blockNumber"), 16))
        return CpuReading(time.monotonic(), height, threads, categories, evm_s)

    def operation_counts(self) -> OperationCounts:
        """Sum the counts of nodes that `block_counts.start_node` has started."""
        nodes = zip(self.local_nodes, self.processes, strict=True)
        return sum((block_counts.read_counts(*node) for node in nodes), Counter())

    def height(self) -> int:
        """Return the first node's latest block number."""
        return int(call(self.local_nodes[0].rpc_url, "eth_blockNumber"), 16)


def _profile_samples_path(place: LocalNode) -> Path:
    return place.directory / "samples.json"


def start_profiled_node(place: LocalNode) -> Process:
    """Start a node under the profiler."""
    command = [
        sys.executable,
        "-m",
        "tools.profiler",
        place.directory,
        _profile_samples_path(place),
    ]
    return launch(place.directory, command)


def _read_profile(place: LocalNode, process: Process) -> dict[str, float]:
    _profile_samples_path(place).unlink(missing_ok=True)
    process.send_signal(signal.SIGUSR1)
    wait_until(
        _profile_samples_path(place).exists, "the node's profile", START_TIMEOUT_S
    )
    found: dict[str, float] = json.loads(_profile_samples_path(place).read_text())
    return found


@contextmanager
def running(
    directory: Path, consensus: ConsensusConfig, start: NodeStarter | None = None
) -> Iterator[Network]:
    """Run a new network for the duration of the `with` block."""
    network = Network(directory, consensus, start)
    try:
        yield network
    finally:
        network.cluster.stop_all_nodes()


# --- Measurements ---


@dataclass(frozen=True, slots=True)
class CpuBreakdown:
    """The CPU microseconds that all nodes spend on one empty block or one order."""

    threads: dict[str, float]
    categories: dict[str, float]
    evm: float

    @property
    def total(self) -> float:
        """The CPU microseconds of all threads together."""
        return sum(self.threads.values())


def cpu_per_block_or_order(
    before: CpuReading,
    after: CpuReading,
    count: float,
    idle: CpuBreakdown | None = None,
) -> CpuBreakdown:
    """Return the CPU time per block or per order between two readings.

    `count` is the number of blocks or orders. The optional argument `idle` holds an
    idle network's CPU time per second. That background usage is subtracted from the
    result.
    """
    idle_s = (after.taken_at_s - before.taken_at_s) / count
    idle = idle or CpuBreakdown({}, {}, 0)

    def each(
        now: Counter[str], was: Counter[str], rest: dict[str, float]
    ) -> dict[str, float]:
        return {
            name: 1e6 * (now[name] - was[name]) / count - rest.get(name, 0) * idle_s
            for name in now
        }

    return CpuBreakdown(
        each(after.cpu_s_by_thread, before.cpu_s_by_thread, idle.threads),
        each(after.cpu_s_by_category, before.cpu_s_by_category, idle.categories),
        1e6 * (after.evm_cpu_s - before.evm_cpu_s) / count,
    )


def measure_empty_block(directory: Path, seconds: float) -> CpuBreakdown:
    """Measure the cost of a block in a network that produces only empty blocks."""
    with running(directory, EMPTY_BLOCKS_CONSENSUS_CONFIG) as network:
        wait_until(
            lambda: network.height() >= WARM_UP_BLOCKS,
            "the end of the warm-up",
            START_TIMEOUT_S,
        )
        before = network.read()
        time.sleep(seconds)
        after = network.read()
    return cpu_per_block_or_order(before, after, after.height - before.height)


def measure_one_order(directory: Path, seconds: float) -> CpuBreakdown:
    """Measure the cost of an order in a network where orders arrive one at a time."""
    with running(directory, NEW_NETWORK_CONSENSUS_CONFIG) as network:
        shop = deploy_and_warm_up_shop(network)
        rested = network.read()
        time.sleep(seconds / 2)
        before = network.read()
        idle = cpu_per_block_or_order(
            rested, before, before.taken_at_s - rested.taken_at_s
        )
        count = int(seconds / ORDER_INTERVAL_S)
        asyncio.run(send_orders(network, shop, count))
        after = network.read()
    return cpu_per_block_or_order(before, after, count, idle)


def count_operations(directory: Path, seconds: float, orders: int) -> str:
    """Count the operations per block, and return them as a table. `orders` is 0 for
    empty blocks, or 1 for orders that arrive one at a time.
    """
    consensus = (
        NEW_NETWORK_CONSENSUS_CONFIG if orders else EMPTY_BLOCKS_CONSENSUS_CONFIG
    )
    with running(directory, consensus, block_counts.start_node) as network:
        shop = deploy_and_warm_up_shop(network) if orders else ""
        wait_until(lambda: network.height() > 1, "the first blocks", START_TIMEOUT_S)
        before, first = network.operation_counts(), network.height()
        if orders:
            asyncio.run(
                send_orders(network, shop, max(1, int(seconds / ORDER_INTERVAL_S)))
            )
        else:
            time.sleep(seconds)
            wait_until(
                lambda: network.height() > first, "another block", START_TIMEOUT_S
            )
        counts, blocks = network.operation_counts() - before, network.height() - first
    return block_counts.format_counts_table(
        counts, blocks, RequiredOperationCounts(VALIDATOR_COUNT, QUORUM, orders)
    )


def compiled_cpu_ratio(directory: Path, seconds: float) -> float | None:
    """Return the ratio of CPU time between compiled and interpreted nodes in one
    network, or None if no compiled build is available.
    """
    with running(
        directory,
        NEW_NETWORK_CONSENSUS_CONFIG,
        _node_starter_varying_env(INTERPRETED_ENV_VAR, "", "1"),
    ) as network:
        told = [call(place.rpc_url, "qbft_status") for place in network.local_nodes]
        if [status["compiled"] for status in told] != [True, False, True, False]:
            return None
        return _alternate_nodes_cpu_ratio(network, seconds)


def compare_interpreters(directory: Path, seconds: float, python: str) -> str:
    """Compare the CPU time of nodes under two Python interpreters, and return the
    result as a sentence.

    Half of the nodes use the interpreter at the path `python`. The other half use the
    current interpreter.
    """
    pythons = cycle((python, sys.executable))
    with running(
        directory,
        NEW_NETWORK_CONSENSUS_CONFIG,
        lambda place: start_unprofiled_node(place, next(pythons), {}),
    ) as network:
        theirs, ours = (_describe_build(place) for place in network.local_nodes[:2])
        share = _alternate_nodes_cpu_ratio(network, seconds)
    return f"its nodes ({theirs}) take {share:.2f} of the CPU of these ({ours})"


def _describe_build(place: LocalNode) -> str:
    status = call(place.rpc_url, "qbft_status")
    form = "compiled" if status.get("compiled") else "interpreted"
    return f"{form}, {status['executor']}"


def _alternate_nodes_cpu_ratio(network: Network, seconds: float) -> float:
    ordering = send_orders(
        network, deploy_and_warm_up_shop(network), int(seconds / ORDER_INTERVAL_S)
    )
    return _cpu_ratio(network.processes[::2], network.processes[1::2], ordering)


def _node_starter_varying_env(variable: str, *values: str) -> NodeStarter:
    """Return a function that starts one node without the profiler.

    Successive nodes get different values for one environment variable. `variable` is
    its name, and the nodes take the items of `values` in rotation.
    """
    turns = cycle(values)
    return lambda place: start_unprofiled_node(
        place, sys.executable, {variable: next(turns)}
    )


def start_unprofiled_node(
    place: LocalNode, python: str, variables: dict[str, str]
) -> Process:
    """Start a node without the profiler."""
    command = [python, "-P", "-m", "chandlery", "start", place.directory]
    return launch(place.directory, command, variables)


def _cpu_ratio(
    some: list[Process], others: list[Process], work: Coroutine[Any, Any, None]
) -> float:
    """Run a coroutine, and compare the CPU time that two groups of processes use
    meanwhile.

    The result is the first group's CPU time divided by the second group's.
    """

    def used_s(processes: list[Process]) -> float:
        threads = [thread_usage(process.pid) for process in processes]
        return sum(spent.cpu_s for own in threads for spent in own.values())

    some_s, others_s = used_s(some), used_s(others)
    asyncio.run(work)
    return (used_s(some) - some_s) / (used_s(others) - others_s)


def deploy_and_warm_up_shop(network: Network) -> str:
    """Deploy a shop, warm it up with some orders, and return its address."""
    url, keys = network.local_nodes[0].rpc_url, str(network.directory / "accounts.json")
    told = chandlery(
        "shop", "deploy", "--rpc", url, "--demo-key", keys, *SHOP_DEPLOY_OPTIONS
    )
    shop = str(json.loads(told.stdout)["address"])
    asyncio.run(send_orders(network, shop, WARM_UP_BLOCKS))
    return shop


async def send_orders(network: Network, shop: str, count: int) -> None:
    """Send `count` orders, one every `ORDER_INTERVAL_S` seconds, to the nodes in
    round-robin order.
    """
    async with connect(network.cluster.urls) as nodes:
        account = read_funders(network.directory / "accounts.json")[1]
        fees, price = await read_fees(nodes), await read_candle_price(nodes, shop)
        (nonce,) = await nonces_of(nodes, [account])
        orders = [
            sign_order(account, fees, nonce + n, shop, price) for n in range(count)
        ]

        async def send(number: int, _: float) -> None:
            await nodes.call(number % VALIDATOR_COUNT, SEND_METHOD, orders[number].raw)

        await send_paced(count, 1 / ORDER_INTERVAL_S, send)
        async with asyncio.timeout(START_TIMEOUT_S):
            receipt = None
            while receipt is None:
                await asyncio.sleep(ORDER_INTERVAL_S)
                receipt = await nodes.call(0, RECEIPT_RPC_METHOD, orders[-1].digest)
        assert receipt["status"] == "0x1"


# --- Output ---


def format_cpu_table(
    title: str, parts: CpuBreakdown, needs: list[RequiredOperation]
) -> str:
    """Format a table of the measured CPU time by thread and category, the protocol's
    lower bound, and the difference between the two.
    """
    lines = [f"{title}: {parts.total:,.0f} us of CPU over {VALIDATOR_COUNT} nodes"]
    sampled = sum(parts.categories.values()) or 1.0
    for name, us in _parts_largest_first(parts.threads):
        lines.append(f"  thread {name:<37}{us:>9,.0f}")
        if name == "loop":
            shares = {job: us * of / sampled for job, of in parts.categories.items()}
            lines += [
                f"    {job:<42}{of:>9,.0f}" for job, of in _parts_largest_first(shares)
            ]
    lines.append("  floor")
    lines += [
        f"    {need.what:<28}{need.count:>3} x {need.each_us:>6,.1f} "
        f"{need.total_cost_us:>10,.0f}"
        for need in needs
    ]
    least = sum(need.total_cost_us for need in needs)
    above = parts.total - least
    lines.append(
        f"  above the floor {above:>37,.0f}  ({parts.total / least:.1f} times)"
    )
    return "\n".join(lines)


def _parts_largest_first(parts: dict[str, float]) -> list[tuple[str, float]]:
    return sorted(parts.items(), key=lambda row: -row[1])


def main(seconds: float, python: str | None = None, only: str | None = None) -> None:
    """Run all measurements, or `only` "cpu" or "counts", and print the results.

    If `python` names another interpreter, run only one measurement: a comparison of the
    nodes' CPU time under that interpreter and under the current one.
    """
    with tempfile.TemporaryDirectory(prefix="parts-") as folder:
        directory = Path(folder)
        if python is not None:
            print(compare_interpreters(directory, seconds, python))
            return
        for title, measure, orders in (
            ("one empty block", measure_empty_block, 0),
            ("one order, alone in its block", measure_one_order, 1),
        ):
            if only == "counts":
                print(f"{title}, over {VALIDATOR_COUNT} nodes")
            else:
                parts = measure(directory / str(orders), seconds)
                needs = required_block_operations(directory, parts.evm, orders)
                print(format_cpu_table(title, parts, needs), flush=True)
            if only != "cpu":
                counted = directory / f"counts{orders}"
                print(count_operations(counted, seconds, orders), flush=True)
        if not only and (share := compiled_cpu_ratio(directory / "compiled", seconds)):
            print(f"compiled nodes use {share:.2f} times the CPU of interpreted ones")


def validate_python_argument(python: str) -> str:
    """Validate a `--python` argument, which must be able to import chandlery."""
    asking = [python, "-P", "-c", "import chandlery"]
    try:
        subprocess.run(asking, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        why = f"{python} is not a Python that can import chandlery"
        raise argparse.ArgumentTypeError(why) from None
    return python


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--seconds",
        type=float,
        default=20.0,
        help="duration of each measurement in seconds (default: 20)",
    )
    parser.add_argument(
        "--python",
        type=validate_python_argument,
        metavar="PROGRAM",
        help="compare with nodes that run under this other Python",
    )
    parser.add_argument(
        "--only",
        choices=("cpu", "counts"),
        help="measure only the CPU time, or only count operations",
    )
    cli_arguments = parser.parse_args()
    main(cli_arguments.seconds, cli_arguments.python, cli_arguments.only)
