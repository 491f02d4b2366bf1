"""A soak test that measures the growth of memory, disk, logs and open files per block.

    python -m tools.soak HOURS [DIR] [--blocks N]
    make soak HOURS=8
    make soak HOURS=0.6 BLOCKS=100000

Four idle validators produce empty blocks as fast as they can
(ACCELERATED_CONSENSUS_CONFIG), so that one night covers a month's worth of blocks. The
tool prints each node's growth per million blocks, with the standard error.

By default, the nodes are killed and restarted in turn over HOURS. The test fails if
memory grows by more than MAX_MEMORY_MB_PER_MILLION_BLOCKS per million blocks. Memory
growth is fitted within each process's lifetime, after WARM_UP_BLOCKS, because caches
are still filling before that. A run that is too short for this fit reports only disk
growth, and fails.

With `--blocks`, no node is killed and HOURS is only a time limit. The test fails if a
node's memory grows by more than MAX_MEMORY_GROWTH_MB after the first tenth of the
blocks.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf, sqrt
from pathlib import Path
from statistics import median

import psutil

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from tools.cluster import Cluster

ACCELERATED_CONSENSUS_CONFIG = ConsensusConfig(
    empty_block_period_ms=1, min_block_interval_ms=1, gathering_ms=0
)
MAX_MEMORY_MB_PER_MILLION_BLOCKS = 100.0
"""Maximum memory growth per million blocks, which is 100 bytes per block."""
MAX_MEMORY_GROWTH_MB = 10.0
SAMPLE_COUNT = 400
NODE_KILLS_PER_RUN = 12
NODE_DOWNTIME_S = 10.0
SAMPLE_INTERVAL_S = 2.0
PROGRESS_REPORT_COUNT = 20
WARM_UP_BLOCKS = 10_000
"""Number of blocks after a node starts during which its memory growth is ignored,
because its caches are still filling. System contracts store the last 8,191 block
hashes, and a node keeps the last 1,024 blocks in memory.
"""
MILLION = 1_000_000
RESOURCE_NAMES = ("memory", "disk", "logs", "files")


@dataclass(frozen=True, slots=True)
class ResourceSample:
    """One measurement of a node's resource use. `pid` changes whenever the node is
    restarted.
    """

    node: str
    pid: int
    height: int
    usage_per_resource: tuple[float, ...]
    """The measured values, in the order of `RESOURCE_NAMES`: memory, disk and log size
    in megabytes, and the number of open files.
    """


@dataclass(frozen=True, slots=True)
class ResourceGrowthSlope:
    """The growth per million blocks, with its standard error."""

    per_million_blocks: float
    standard_error: float

    def __str__(self) -> str:
        if self.standard_error == inf:
            return "unknown"
        return f"{self.per_million_blocks:,.1f} ± {self.standard_error:,.1f}"


def fit_resource_growth_slope(
    series: Iterable[Sequence[tuple[float, float]]],
) -> ResourceGrowthSlope:
    """Return the least-squares slope of resource use against block height.

    Each item of `series` holds the (height, value) points of one process. All processes
    share the slope, but each has its own intercept, because a restart resets resources
    such as memory.
    """
    xx = xy = yy = 0.0
    dof = -1
    for points in series:
        if len(points) < 2:
            continue
        mean_x = sum(x for x, _ in points) / len(points)
        mean_y = sum(y for _, y in points) / len(points)
        xx += sum((x - mean_x) ** 2 for x, _ in points)
        xy += sum((x - mean_x) * (y - mean_y) for x, y in points)
        yy += sum((y - mean_y) ** 2 for _, y in points)
        dof += len(points) - 1
    if not xx or dof < 1:
        return ResourceGrowthSlope(0.0, inf)
    residual = max(0.0, yy - xy * xy / xx)
    return ResourceGrowthSlope(xy / xx * MILLION, sqrt(residual / dof / xx) * MILLION)


def fit_growth_slopes_by_node(
    samples: Sequence[ResourceSample],
) -> dict[str, dict[str, ResourceGrowthSlope]]:
    """Return the growth of each kind of resource, keyed by node and then by kind."""
    nodes: dict[str, list[ResourceSample]] = defaultdict(list)
    for sample in samples:
        nodes[sample.node].append(sample)
    return {
        name: {
            kind: fit_resource_growth_slope(
                _group_samples_by_process(
                    node_samples, index, resets_on_restart=kind in ("memory", "files")
                )
            )
            for index, kind in enumerate(RESOURCE_NAMES)
        }
        for name, node_samples in nodes.items()
    }


def _group_samples_by_process(
    samples: Sequence[ResourceSample], index: int, resets_on_restart: bool
) -> list[list[tuple[float, float]]]:
    """Group a node's (block height, resource use) samples for a linear regression.

    If `resets_on_restart` is true, each restart of the node begins a new group, and the
    warm-up samples after each start are dropped. Otherwise all samples form one group.
    """
    series: dict[int, list[tuple[float, float]]] = defaultdict(list)
    for sample in samples:
        group = sample.pid if resets_on_restart else 0
        series[group].append((sample.height, sample.usage_per_resource[index]))
    if not resets_on_restart:
        return list(series.values())
    return [
        [(height, value) for height, value in points if height >= min_height]
        for points in series.values()
        for min_height in [points[0][0] + WARM_UP_BLOCKS]
    ]


def describe_memory_leaks(
    slopes: dict[str, dict[str, ResourceGrowthSlope]],
) -> list[str]:
    """Return a message for each node whose memory growth exceeds the limit by more than
    two standard errors.
    """
    return [
        f"{name}: a million blocks add {growth['memory']} MB of memory, at most "
        f"{MAX_MEMORY_MB_PER_MILLION_BLOCKS:g} are allowed"
        for name, growth in slopes.items()
        if growth["memory"].per_million_blocks - 2 * growth["memory"].standard_error
        > MAX_MEMORY_MB_PER_MILLION_BLOCKS
    ]


def describe_undersampled_nodes(
    slopes: dict[str, dict[str, ResourceGrowthSlope]],
) -> list[str]:
    """Return a message for each node with too few samples to estimate memory growth."""
    return [
        f"{name}: no process ran for more than {WARM_UP_BLOCKS:,} blocks, so memory "
        "growth is unknown: give it more HOURS"
        for name, growth in slopes.items()
        if growth["memory"].standard_error == inf
    ]


def collect_node_resource_samples(
    cluster: Cluster, nodes: Sequence[LocalNode]
) -> list[ResourceSample]:
    """Take a sample of every running node."""
    pids = cluster.pids_by_node_name()
    samples = []
    for index, node in enumerate(nodes):
        height = cluster.node_height(index)
        pid = pids.get(node.name)
        if height is None or pid is None:
            continue
        process = psutil.Process(pid)
        files = [path for path in node.directory.rglob("*") if path.is_file()]
        sizes = {path: path.stat().st_size for path in files if path.exists()}
        log_bytes = sum(s for path, s in sizes.items() if path.parent.name == "logs")
        values = (
            process.memory_info().rss / 1e6,
            sum(sizes.values()) / 1e6,
            log_bytes / 1e6,
            float(process.num_fds()),
        )
        samples.append(ResourceSample(node.name, pid, height, values))
    return samples


@contextmanager
def accelerated_network(directory: Path) -> Iterator[tuple[Cluster, list[LocalNode]]]:
    """Run a new network that produces empty blocks as fast as it can."""
    plan = NetworkPlan(
        rpc_port=0, p2p_port=0, accounts=1, consensus=ACCELERATED_CONSENSUS_CONFIG
    )
    nodes = create_network(directory, plan)
    cluster = Cluster(directory)
    try:
        yield cluster, nodes
    finally:
        cluster.stop_all_nodes()


async def run_soak_test_with_restarts(
    directory: Path, seconds: float
) -> list[ResourceSample]:
    """Run the network for `seconds` with periodic restarts, and return the samples."""
    samples: list[ResourceSample] = []
    with accelerated_network(directory) as (cluster, nodes):
        start_s = time.monotonic()
        faults = 0
        while (elapsed_s := time.monotonic() - start_s) < seconds:
            samples += collect_node_resource_samples(cluster, nodes)
            if elapsed_s > (faults + 1) * seconds / (NODE_KILLS_PER_RUN + 1):
                name = nodes[faults % len(nodes)].name
                cluster.apply_fault_action("kill", name)
                await asyncio.sleep(NODE_DOWNTIME_S)
                cluster.apply_fault_action("restart", name)
                faults += 1
                print(f"{elapsed_s / seconds:.0%}: height {samples[-1].height:,}")
            await asyncio.sleep(seconds / SAMPLE_COUNT)
    return samples


async def run_soak_test_until_height(
    directory: Path, seconds: float, blocks: int
) -> list[ResourceSample]:
    """Run the network until it reaches the height `blocks` or the time limit `seconds`,
    and return the samples.
    """
    samples: list[ResourceSample] = []
    with accelerated_network(directory) as (cluster, nodes):
        start_s = time.monotonic()
        report_count = 0
        height = 0
        while height < blocks and (elapsed_s := time.monotonic() - start_s) < seconds:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            new_samples = collect_node_resource_samples(cluster, nodes)
            samples += new_samples
            height = min(sample.height for sample in new_samples)
            if height * PROGRESS_REPORT_COUNT // blocks > report_count:
                report_count = height * PROGRESS_REPORT_COUNT // blocks
                memory = " ".join(
                    f"{sample.usage_per_resource[0]:.1f}" for sample in new_samples
                )
                print(
                    f"{elapsed_s:.0f} s: block {height:,} of {blocks:,}, MB: {memory}",
                    flush=True,
                )
    return samples


def memory_growth_mb_by_node(
    samples: Sequence[ResourceSample], blocks: int
) -> dict[str, float]:
    """Return each node's memory growth in MB, from a tenth of the way through the run
    to its end. Nodes that lack a sample at either point are omitted.
    """
    memory: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for sample in samples:
        before, after = memory[sample.node]
        if 0.10 * blocks <= sample.height < 0.15 * blocks:
            before.append(sample.usage_per_resource[0])
        elif sample.height >= 0.95 * blocks:
            after.append(sample.usage_per_resource[0])
    return {
        name: median(after) - median(before)
        for name, (before, after) in memory.items()
        if before and after
    }


def memory_growth_violations(growth: dict[str, float]) -> list[str]:
    """Return a message for each node that grew by more than MAX_MEMORY_GROWTH_MB."""
    return [
        f"{name} gained {growth_mb:.1f} MB of memory since the first tenth of the "
        f"blocks, at most {MAX_MEMORY_GROWTH_MB:g} are allowed"
        for name, growth_mb in growth.items()
        if growth_mb > MAX_MEMORY_GROWTH_MB
    ]


def report_growth_slopes(
    samples: Sequence[ResourceSample],
) -> dict[str, dict[str, ResourceGrowthSlope]]:
    """Print the growth per million blocks, and return the slopes."""
    slopes = fit_growth_slopes_by_node(samples)
    blocks = max(sample.height for sample in samples)
    print(f"{blocks:,} blocks; growth per million blocks, in MB and open files:")
    for name, growth in slopes.items():
        text = "  ".join(f"{kind} {slope}" for kind, slope in growth.items())
        print(f"{name}  {text}")
    return slopes


def main(hours: float, directory: Path, blocks: int = 0) -> int:
    """Run the soak test and print its results. Return 1 if it fails."""
    if not blocks:
        samples = asyncio.run(run_soak_test_with_restarts(directory, hours * 3_600))
        slopes = report_growth_slopes(samples)
        failures = describe_memory_leaks(slopes) + describe_undersampled_nodes(slopes)
    else:
        samples = asyncio.run(
            run_soak_test_until_height(directory, hours * 3_600, blocks)
        )
        report_growth_slopes(samples)
        height = max(sample.height for sample in samples)
        growth = memory_growth_mb_by_node(samples, min(height, blocks))
        text = ", ".join(f"{name} {mb:.1f} MB" for name, mb in growth.items())
        print(f"memory gained since the first tenth: {text or 'unknown'}")
        failures = memory_growth_violations(growth) + [
            f"{name}: too few samples, so memory growth is unknown: run more blocks"
            for name in sorted({sample.node for sample in samples} - growth.keys())
        ]
        if height < blocks:
            failures.append(f"time was up at block {height:,} of {blocks:,}")
    print("\n".join(failures) or "memory is stable")
    return int(bool(failures))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "hours", type=float, metavar="HOURS", help="duration of the test"
    )
    parser.add_argument(
        "directory",
        type=Path,
        nargs="?",
        metavar="DIR",
        help="directory for the network (default: a temporary one)",
    )
    parser.add_argument(
        "--blocks",
        type=int,
        default=0,
        metavar="N",
        help="run for N blocks without restarts; HOURS is then a time limit",
    )
    cli_arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="soak-") as temporary_folder:
        network_directory = cli_arguments.directory or Path(temporary_folder) / "net"
        sys.exit(main(cli_arguments.hours, network_directory, cli_arguments.blocks))
