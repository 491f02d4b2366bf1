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

from chandlery.bench.clients.nodes import SEND_TRANSACTION_RPC_METHOD
from chandlery.bench.clients.transactions import (
    read_fees,
    read_funders,
    read_next_nonces,
)
from chandlery.bench.commands.sustained.resources import thread_usage
from chandlery.bench.commands.sustained.sending import read_candle_price, sign_order
from chandlery.bench.load.pacing import send_requests_at_fixed_rate
from chandlery.common.timing import wait_until
from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG, ConsensusConfig
from chandlery.node.compiled.loading import FORCE_INTERPRETED_ENV_VAR
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from tools import block_counts
from tools.block_counts import MinimumOperationsPerBlock, OperationCounts
from tools.client import open_node_client
from tools.cluster import (
    ChildProcess,
    Cluster,
    NodeStarter,
    call_rpc,
    run_chandlery,
    start_node_process,
)
from tools.cpu_floor import (
    QUORUM,
    VALIDATOR_COUNT,
    ProtocolOperationCost,
    measure_required_operation_costs,
)

CONSENSUS_CONFIG_FOR_EMPTY_BLOCKS = ConsensusConfig(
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


class ValidatorNetwork:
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

    def read_cpu_counters(self) -> CpuReading:
        """Read the current CPU counters of all nodes."""
        threads: Counter[str] = Counter()
        categories: Counter[str] = Counter()
        evm_s = 0.0
        height = 0
        for node, process in zip(self.local_nodes, self.processes, strict=True):
            for name, usage in thread_usage(process.pid).items():
                threads[name] += usage.cpu_s  # type: ignore[assignment]
            categories.update(_read_profile(node, process))
            status = call_rpc(node.rpc_url, "qbft_status")
            evm_s += sum(status.get("executor_cpu_s", {}).values())
            height = max(height, int(call_rpc(node.rpc_url, "eth_blockNumber"), 16))
        return CpuReading(time.monotonic(), height, threads, categories, evm_s)

    def operation_counts(self) -> OperationCounts:
        """Sum the counts of nodes that `block_counts.start_instrumented_node` has
        started.
        """
        nodes = zip(self.local_nodes, self.processes, strict=True)
        return sum(
            (block_counts.read_operation_counts(*node) for node in nodes), Counter()
        )

    def first_node_height(self) -> int:
        """Return the first node's latest block number."""
        return int(call_rpc(self.local_nodes[0].rpc_url, "eth_blockNumber"), 16)


def _profile_samples_path(node: LocalNode) -> Path:
    return node.directory / "samples.json"


def start_profiled_node(node: LocalNode) -> ChildProcess:
    """Start a node under the profiler."""
    command = [
        sys.executable,
        "-m",
        "tools.profiler",
        node.directory,
        _profile_samples_path(node),
    ]
    return start_node_process(node.directory, command)


def _read_profile(node: LocalNode, process: ChildProcess) -> dict[str, float]:
    _profile_samples_path(node).unlink(missing_ok=True)
    process.send_signal(signal.SIGUSR1)
    wait_until(
        _profile_samples_path(node).exists, "the node's profile", START_TIMEOUT_S
    )
    profile: dict[str, float] = json.loads(_profile_samples_path(node).read_text())
    return profile


@contextmanager
def running_network(
    directory: Path, consensus: ConsensusConfig, start: NodeStarter | None = None
) -> Iterator[ValidatorNetwork]:
    """Run a new network for the duration of the `with` block."""
    network = ValidatorNetwork(directory, consensus, start)
    try:
        yield network
    finally:
        network.cluster.stop_all_nodes()


# --- Measurements ---


@dataclass(frozen=True, slots=True)
class CpuBreakdown:
    """The CPU microseconds that all nodes spend on one empty block or one order."""

    cpu_us_by_thread: dict[str, float]
    cpu_us_by_category: dict[str, float]
    evm_cpu_us: float

    @property
    def total_cpu_us(self) -> float:
        """The CPU microseconds of all threads together."""
        return sum(self.cpu_us_by_thread.values())


def cpu_breakdown_between_readings(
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

    def per_unit_us(
        current: Counter[str], previous: Counter[str], idle_us: dict[str, float]
    ) -> dict[str, float]:
        return {
            name: 1e6 * (current[name] - previous[name]) / count
            - idle_us.get(name, 0) * idle_s
            for name in current
        }

    return CpuBreakdown(
        per_unit_us(
            after.cpu_s_by_thread, before.cpu_s_by_thread, idle.cpu_us_by_thread
        ),
        per_unit_us(
            after.cpu_s_by_category, before.cpu_s_by_category, idle.cpu_us_by_category
        ),
        1e6 * (after.evm_cpu_s - before.evm_cpu_s) / count,
    )


def measure_empty_block(directory: Path, seconds: float) -> CpuBreakdown:
    """Measure the cost of a block in a network that produces only empty blocks."""
    with running_network(directory, CONSENSUS_CONFIG_FOR_EMPTY_BLOCKS) as network:
        wait_until(
            lambda: network.first_node_height() >= WARM_UP_BLOCKS,
            "the end of the warm-up",
            START_TIMEOUT_S,
        )
        before = network.read_cpu_counters()
        time.sleep(seconds)
        after = network.read_cpu_counters()
    return cpu_breakdown_between_readings(before, after, after.height - before.height)


def measure_one_order(directory: Path, seconds: float) -> CpuBreakdown:
    """Measure the cost of an order in a network where orders arrive one at a time."""
    with running_network(directory, NEW_NETWORK_CONSENSUS_CONFIG) as network:
        shop = deploy_and_warm_up_shop(network)
        idle_start = network.read_cpu_counters()
        time.sleep(seconds / 2)
        before = network.read_cpu_counters()
        idle = cpu_breakdown_between_readings(
            idle_start, before, before.taken_at_s - idle_start.taken_at_s
        )
        count = int(seconds / ORDER_INTERVAL_S)
        asyncio.run(send_orders(network, shop, count))
        after = network.read_cpu_counters()
    return cpu_breakdown_between_readings(before, after, count, idle)


def tabulate_operations_per_block(directory: Path, seconds: float, orders: int) -> str:
    """Count the operations per block, and return them as a table. `orders` is 0 for
    empty blocks, or 1 for orders that arrive one at a time.
    """
    consensus = (
        NEW_NETWORK_CONSENSUS_CONFIG if orders else CONSENSUS_CONFIG_FOR_EMPTY_BLOCKS
    )
    with running_network(
        directory, consensus, block_counts.start_instrumented_node
    ) as network:
        shop = deploy_and_warm_up_shop(network) if orders else ""
        wait_until(
            lambda: network.first_node_height() > 1, "the first blocks", START_TIMEOUT_S
        )
        before = network.operation_counts()
        start_height = network.first_node_height()
        if orders:
            asyncio.run(
                send_orders(network, shop, max(1, int(seconds / ORDER_INTERVAL_S)))
            )
        else:
            time.sleep(seconds)
            wait_until(
                lambda: network.first_node_height() > start_height,
                "another block",
                START_TIMEOUT_S,
            )
        counts = network.operation_counts() - before
        blocks = network.first_node_height() - start_height
    return block_counts.format_counts_table(
        counts, blocks, MinimumOperationsPerBlock(VALIDATOR_COUNT, QUORUM, orders)
    )


def compiled_to_interpreted_cpu_ratio(directory: Path, seconds: float) -> float | None:
    """Return the ratio of CPU time between compiled and interpreted nodes in one
    network, or None if no compiled build is available.
    """
    with running_network(
        directory,
        NEW_NETWORK_CONSENSUS_CONFIG,
        _make_starter_with_alternating_env(FORCE_INTERPRETED_ENV_VAR, "", "1"),
    ) as network:
        statuses = [
            call_rpc(node.rpc_url, "qbft_status") for node in network.local_nodes
        ]
        if [status["compiled"] for status in statuses] != [True, False, True, False]:
            return None
        return _cpu_ratio_of_even_to_odd_nodes(network, seconds)


def compare_interpreters(directory: Path, seconds: float, python: str) -> str:
    """Compare the CPU time of nodes under two Python interpreters, and return the
    result as a sentence.

    Half of the nodes use the interpreter at the path `python`. The other half use the
    current interpreter.
    """
    pythons = cycle((python, sys.executable))
    with running_network(
        directory,
        NEW_NETWORK_CONSENSUS_CONFIG,
        lambda node: start_unprofiled_node(node, next(pythons), {}),
    ) as network:
        other_build, this_build = (
            _describe_compilation_and_executor(node) for node in network.local_nodes[:2]
        )
        ratio = _cpu_ratio_of_even_to_odd_nodes(network, seconds)
    return (
        f"its nodes ({other_build}) take {ratio:.2f} of the CPU of these ({this_build})"
    )


def _describe_compilation_and_executor(node: LocalNode) -> str:
    status = call_rpc(node.rpc_url, "qbft_status")
    mode = "compiled" if status.get("compiled") else "interpreted"
    return f"{mode}, {status['executor']}"


def _cpu_ratio_of_even_to_odd_nodes(network: ValidatorNetwork, seconds: float) -> float:
    workload = send_orders(
        network, deploy_and_warm_up_shop(network), int(seconds / ORDER_INTERVAL_S)
    )
    return _cpu_ratio_of_process_groups(
        network.processes[::2], network.processes[1::2], workload
    )


def _make_starter_with_alternating_env(variable: str, *values: str) -> NodeStarter:
    """Return a function that starts one node without the profiler.

    Successive nodes get different values for one environment variable. `variable` is
    its name, and the nodes take the items of `values` in rotation.
    """
    env_values = cycle(values)
    return lambda node: start_unprofiled_node(
        node, sys.executable, {variable: next(env_values)}
    )


def start_unprofiled_node(
    node: LocalNode, python: str, extra_env: dict[str, str]
) -> ChildProcess:
    """Start a node without the profiler."""
    command = [python, "-P", "-m", "chandlery", "start", node.directory]
    return start_node_process(node.directory, command, extra_env)


def _cpu_ratio_of_process_groups(
    group: list[ChildProcess],
    others: list[ChildProcess],
    work: Coroutine[Any, Any, None],
) -> float:
    """Run a coroutine, and compare the CPU time that two groups of processes use
    meanwhile.

    The result is the first group's CPU time divided by the second group's.
    """

    def total_cpu_s(processes: list[ChildProcess]) -> float:
        threads = [thread_usage(process.pid) for process in processes]
        return sum(usage.cpu_s for by_thread in threads for usage in by_thread.values())

    group_s = total_cpu_s(group)
    others_s = total_cpu_s(others)
    asyncio.run(work)
    return (total_cpu_s(group) - group_s) / (total_cpu_s(others) - others_s)


def deploy_and_warm_up_shop(network: ValidatorNetwork) -> str:
    """Deploy a shop, warm it up with some orders, and return its address."""
    url = network.local_nodes[0].rpc_url
    keys_path = str(network.directory / "accounts.json")
    result = run_chandlery(
        "shop", "deploy", "--rpc", url, "--demo-key", keys_path, *SHOP_DEPLOY_OPTIONS
    )
    shop = str(json.loads(result.stdout)["address"])
    asyncio.run(send_orders(network, shop, WARM_UP_BLOCKS))
    return shop


async def send_orders(network: ValidatorNetwork, shop: str, count: int) -> None:
    """Send `count` orders, one every `ORDER_INTERVAL_S` seconds, to the nodes in
    round-robin order.
    """
    async with open_node_client(network.cluster.rpc_urls) as client:
        account = read_funders(network.directory / "accounts.json")[1]
        fees = await read_fees(client)
        price = await read_candle_price(client, shop)
        (nonce,) = await read_next_nonces(client, [account])
        orders = [
            sign_order(account, fees, nonce + n, shop, price) for n in range(count)
        ]

        async def send(number: int, _: float) -> None:
            await client.call(
                number % VALIDATOR_COUNT,
                SEND_TRANSACTION_RPC_METHOD,
                orders[number].raw_hex,
            )

        await send_requests_at_fixed_rate(count, 1 / ORDER_INTERVAL_S, send)
        async with asyncio.timeout(START_TIMEOUT_S):
            receipt = None
            while receipt is None:
                await asyncio.sleep(ORDER_INTERVAL_S)
                receipt = await client.call(0, RECEIPT_RPC_METHOD, orders[-1].tx_hash)
        assert receipt["status"] == "0x1"


# --- Output ---


def format_cpu_table(
    title: str, breakdown: CpuBreakdown, operations: list[ProtocolOperationCost]
) -> str:
    """Format a table of the measured CPU time by thread and category, the protocol's
    lower bound, and the difference between the two.
    """
    lines = [
        f"{title}: {breakdown.total_cpu_us:,.0f} us of CPU over {VALIDATOR_COUNT} nodes"
    ]
    sampled_us = sum(breakdown.cpu_us_by_category.values()) or 1.0
    for name, us in _sort_by_cpu_time_descending(breakdown.cpu_us_by_thread):
        lines.append(f"  thread {name:<37}{us:>9,.0f}")
        if name == "loop":
            shares = {
                category: us * cpu_us / sampled_us
                for category, cpu_us in breakdown.cpu_us_by_category.items()
            }
            lines += [
                f"    {category:<42}{cpu_us:>9,.0f}"
                for category, cpu_us in _sort_by_cpu_time_descending(shares)
            ]
    lines.append("  floor")
    lines += [
        f"    {op.name:<28}{op.count_per_block:>3} x {op.cpu_us_per_operation:>6,.1f} "
        f"{op.total_cost_us:>10,.0f}"
        for op in operations
    ]
    floor_us = sum(op.total_cost_us for op in operations)
    overhead_us = breakdown.total_cpu_us - floor_us
    lines.append(
        f"  above the floor {overhead_us:>37,.0f}  "
        f"({breakdown.total_cpu_us / floor_us:.1f} times)"
    )
    return "\n".join(lines)


def _sort_by_cpu_time_descending(
    cpu_times: dict[str, float],
) -> list[tuple[str, float]]:
    return sorted(cpu_times.items(), key=lambda row: -row[1])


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
                breakdown = measure(directory / str(orders), seconds)
                operations = measure_required_operation_costs(
                    directory, breakdown.evm_cpu_us, orders
                )
                print(format_cpu_table(title, breakdown, operations), flush=True)
            if only != "cpu":
                counts_dir = directory / f"counts{orders}"
                print(
                    tabulate_operations_per_block(counts_dir, seconds, orders),
                    flush=True,
                )
        if not only and (
            ratio := compiled_to_interpreted_cpu_ratio(directory / "compiled", seconds)
        ):
            print(f"compiled nodes use {ratio:.2f} times the CPU of interpreted ones")


def validate_python_argument(python: str) -> str:
    """Validate a `--python` argument, which must be able to import chandlery."""
    command = [python, "-P", "-c", "import chandlery"]
    try:
        subprocess.run(command, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        message = f"{python} is not a Python that can import chandlery"
        raise argparse.ArgumentTypeError(message) from None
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
