"""Measures one group of the figures in docs/performance.md. `make results` runs all
groups.

    python -m tools.component_figures executors|devchain|history [--to FILE]

Each figure is measured by the functions of a more detailed tool, whose docstring
describes the method. The figures are printed, and `--to` also saves them as JSON.
"""

import argparse
import asyncio
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from chandlery.bench.results.document import format_number
from chandlery.bench.results.folder import write_json
from tools import devchain_figures, engine_figures, history_figures
from tools.cluster import run_chandlery
from tools.devchain_client import (
    BlockingRpcClient,
    DevChainProcess,
    chandlery_dev_command,
)
from tools.sample_orders import OrderGenerator

ORDERS_PER_BLOCK = 100
EXECUTOR_BENCHMARK_CASES = (
    ("native", "Native executor", 10_000, 128),
    ("native", "Native executor", 1_000_000, 128),
    ("pyevm", "py-evm", 10_000, 20),
)
"""The executor, its name in the documentation, the storage slots in its state, and the
number of blocks to measure.
"""
DEVCHAIN_ORDER_COUNT = 2_000
SNAPSHOT_REVERT_COUNT = 2_000
SHORT_CHAIN_ORDER_COUNT, LONG_CHAIN_ORDER_COUNT = 40_000, 200_000
"""The shorter chain has a block for each query, so that no query is repeated."""
QUERY_TURN_COUNT = 15
"""The chains take turns, each time in a new process with empty caches. One turn lasts
only a few ticks of the CPU clock, and the machine's speed drifts.
"""


@dataclass(frozen=True, slots=True)
class ComponentMeasurement:
    """One measured value. `tool` is the module in `tools` that describes its method."""

    tool: str
    metric: str
    value: float
    unit: str


def measure_executors() -> Iterator[ComponentMeasurement]:
    """Measure the CPU time that each executor needs for an order."""
    for kind, name, slots, blocks in EXECUTOR_BENCHMARK_CASES:
        with engine_figures.temporary_chain(
            kind, engine_figures.RAM_BUDGET_FOR_CPU_TEST_MIB
        ) as (chain, orders):
            chain.fill_storage(orders, slots)
            *_, process_us = engine_figures.measure_cpu_us_per_order(
                chain, orders, ORDERS_PER_BLOCK, blocks
            )
        metric = (
            f"{name}: CPU time per order, with {slots:,} storage slots and "
            f"{ORDERS_PER_BLOCK} orders per block"
        )
        yield ComponentMeasurement("engine_figures", metric, process_us, "µs")


def measure_devchain() -> Iterator[ComponentMeasurement]:
    """Measure how fast the dev chain starts, mines and reverts to a snapshot."""
    tool = devchain_figures

    def figure(metric: str, value: float, unit: str) -> ComponentMeasurement:
        return ComponentMeasurement(
            "devchain_figures", f"Dev chain: {metric}", value, unit
        )

    yield figure("startup time", tool.median_startup_s("native"), "s")
    yield figure("pytest run with one test", tool.time_single_pytest_run()[0], "s")
    orders = OrderGenerator()
    with (
        DevChainProcess(chandlery_dev_command("native")) as dev,
        BlockingRpcClient(dev.url) as client,
    ):
        tool.set_up_contract_and_senders(client, orders)
        tool.measure_sequential_orders(
            dev, client, orders.next_transfers(tool.WARM_UP_ORDERS)
        )
        rate = tool.measure_sequential_orders(
            dev, client, orders.next_orders(DEVCHAIN_ORDER_COUNT)
        )
    yield figure("sequential orders over HTTP", rate.orders_per_s, "orders/s")
    resets = asyncio.run(tool.measure_snapshot_reverts("native", SNAPSHOT_REVERT_COUNT))
    yield figure("reset between two tests, p50", resets.p50_ms, "ms")


def measure_chain_length_effects() -> Iterator[ComponentMeasurement]:
    """Measure how the length of a chain affects queries and joining."""
    tool = history_figures

    def ratio(metric: str, value: float) -> ComponentMeasurement:
        return ComponentMeasurement("history_figures", metric, value, "times")

    with tempfile.TemporaryDirectory() as folder:
        costs: dict[int, list[tuple[float, float]]] = {
            SHORT_CHAIN_ORDER_COUNT: [],
            LONG_CHAIN_ORDER_COUNT: [],
        }
        for count in costs:
            tool.create_node_with_order_history(Path(folder) / str(count), count)
        for count in QUERY_TURN_COUNT * list(costs):
            directory = Path(folder) / str(count)
            height = count // tool.ORDERS_PER_BLOCK
            with tool.running_node(directory) as node:
                node.wait_until_indexed(height)
                costs[count].append(tool.measure_query_cpu_s(node, height))
        totals = (map(sum, zip(*turns, strict=True)) for turns in costs.values())
        lengths = (
            f"{LONG_CHAIN_ORDER_COUNT:,} orders relative to {SHORT_CHAIN_ORDER_COUNT:,}"
        )
        queries = ("an old order's logs", "an old balance")
        for query, short_cpu_s, long_cpu_s in zip(queries, *totals, strict=True):
            yield ratio(
                f"CPU time to query {query}, at {lengths}", long_cpu_s / short_cpu_s
            )
        file = Path(folder) / "chain.snapshot"
        with tool.running_node(directory) as node:
            node.wait_until_indexed(height)
            replay_s = tool.measure_sync_cpu_s(node, height)
            run_chandlery("snapshot", str(directory), str(file))
            snapshot_s = tool.measure_sync_cpu_s(node, height, "--snapshot", file)
    yield ratio(
        f"CPU time to join at {LONG_CHAIN_ORDER_COUNT:,} orders, from a snapshot "
        "relative to replaying all blocks",
        snapshot_s / replay_s,
    )


MEASUREMENT_GROUPS = {
    "executors": measure_executors,
    "devchain": measure_devchain,
    "history": measure_chain_length_effects,
}


def main() -> None:
    """Measure the group that the command line names."""
    parser = argparse.ArgumentParser(description="Measure components of chandlery.")
    parser.add_argument(
        "group", choices=MEASUREMENT_GROUPS, help="the figures to measure"
    )
    parser.add_argument("--to", type=Path, metavar="FILE", help="save them as JSON")
    arguments = parser.parse_args()
    for signum in (signal.SIGTERM, signal.SIGHUP):
        # Handle the signal like Ctrl-C, so that the started nodes are stopped.
        if signal.getsignal(signum) is signal.SIG_DFL:
            signal.signal(signum, signal.default_int_handler)
    figures = []
    try:
        for figure in MEASUREMENT_GROUPS[arguments.group]():
            print(
                f"{figure.metric}: {format_number(figure.value)} {figure.unit}",
                flush=True,
            )
            figures.append(asdict(figure))
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None
    if arguments.to:
        write_json(arguments.to, figures)


if __name__ == "__main__":
    main()
