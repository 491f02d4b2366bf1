"""A soak test that measures the growth of memory, disk, logs and open files per block.

    python -m tools.soak HOURS [DIR] [--blocks N]
    make soak HOURS=8
    make soak HOURS=0.6 BLOCKS=100000

Four idle validators produce empty blocks as fast as they can (ACCELERATED), so that one
night covers a month's worth of blocks. The tool prints each node's growth per million
blocks, with the standard error.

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
FAULT_COUNT = 12
NODE_DOWNTIME_S = 10.0
SAMPLE_INTERVAL_S = 2.0
PROGRESS_LINES = 20
WARM_UP_BLOCKS = 10_000
"""Number of blocks after a node starts during which its memory growth is ignored,
because its caches are still filling. System contracts store the last 8,191 block
hashes, and a node keeps the last 1,024 blocks in memory.
"""
MILLION = 1_000_000
KINDS = ("memory", "disk", "logs", "files")


@dataclass(frozen=True, slots=True)
class ResourceSample:
    """One measurement of a node's resource use. `pid` changes whenever the node is
    restarted.
    """

    node: str
    pid: int
    height: int
    values: tuple[float, ...]
    """The measured values, in the order of `KINDS`: memory, disk and log size in
    megabytes, and the number of open files.
    """


@dataclass(frozen=True, slots=True)
class GrowthSlope:
    """The growth per million blocks, with its standard error."""

    value: float
    error: float

    def __str__(self) -> str:
        if self.error == inf:
            return "unknown"
        return f"{self.value:,.1f} ± {self.error:,.1f}"


def fit_slope(series: Iterable[Sequence[tuple[float, float]]]) -> GrowthSlope:
    """Return the least-squares slope of resource use against block height.

    Each item of `series` holds the (height, value) points of one process. All processes
    share the slope, but each has its own intercept, because a restart resets resources
    such as memory.
    """
    xx = xy = yy = 0.0
    freedom = -1
    for points in series:
        if len(points) < 2:
            continue
        mean_x = sum(x for x, _ in points) / len(points)
        mean_y = sum(y for _, y in points) / len(points)
        xx += sum((x - mean_x) ** 2 for x, _ in points)
        xy += sum((x - mean_x) * (y - mean_y) for x, y in points)
        yy += sum((y - mean_y) ** 2 for _, y in points)
        freedom += len(points) - 1
    if not xx or freedom < 1:
        return GrowthSlope(0.0, inf)
    rest = max(0.0, yy - xy * xy / xx)
    return GrowthSlope(xy / xx * MILLION, sqrt(rest / freedom / xx) * MILLION)


def fit_slopes(samples: Sequence[ResourceSample]) -> dict[str, dict[str, GrowthSlope]]:
    """Return the growth of each kind of resource, keyed by node and then by kind."""
    nodes: dict[str, list[ResourceSample]] = defaultdict(list)
    for sample in samples:
        nodes[sample.node].append(sample)
    return {
        name: {
            kind: fit_slope(
                _group_by_process(
                    seen, at, resets_on_restart=kind in ("memory", "files")
                )
            )
            for at, kind in enumerate(KINDS)
        }
        for name, seen in nodes.items()
    }


def _group_by_process(
    samples: Sequence[ResourceSample], at: int, resets_on_restart: bool
) -> list[list[tuple[float, float]]]:
    """Group a node's (block height, resource use) samples for a linear regression.

    If `resets_on_restart` is true, each restart of the node begins a new group, and the
    warm-up samples after each start are dropped. Otherwise all samples form one group.
    """
    series: dict[int, list[tuple[float, float]]] = defaultdict(list)
    for sample in samples:
        life = sample.pid if resets_on_restart else 0
        series[life].append((sample.height, sample.values[at]))
    if not resets_on_restart:
        return list(series.values())
    return [
        [(height, value) for height, value in points if height >= warm]
        for points in series.values()
        for warm in [points[0][0] + WARM_UP_BLOCKS]
    ]


def memory_leak_messages(slopes: dict[str, dict[str, GrowthSlope]]) -> list[str]:
    """Return a message for each node whose memory growth exceeds the limit by more than
    two standard errors.
    """
    return [
        f"{name}: a million blocks add {found['memory']} MB of memory, at most "
        f"{MAX_MEMORY_MB_PER_MILLION_BLOCKS:g} are allowed"
        for name, found in slopes.items()
        if found["memory"].value - 2 * found["memory"].error
        > MAX_MEMORY_MB_PER_MILLION_BLOCKS
    ]


def too_few_samples_messages(slopes: dict[str, dict[str, GrowthSlope]]) -> list[str]:
    """Return a message for each node with too few samples to estimate memory growth."""
    return [
        f"{name}: no process ran for more than {WARM_UP_BLOCKS:,} blocks, so memory "
        "growth is unknown: give it more HOURS"
        for name, found in slopes.items()
        if found["memory"].error == inf
    ]


def sample_nodes(cluster: Cluster, places: Sequence[LocalNode]) -> list[ResourceSample]:
    """Take a sample of every running node."""
    pids, found = cluster.pids_by_node_name(), []
    for at, place in enumerate(places):
        height, pid = cluster.height(at), pids.get(place.name)
        if height is None or pid is None:
            continue
        process = psutil.Process(pid)
        files = [path for path in place.directory.rglob("*") if path.is_file()]
        sizes = {path: path.stat().st_size for path in files if path.exists()}
        logs = sum(s for path, s in sizes.items() if path.parent.name == "logs")
        values = (
            process.memory_info().rss / 1e6,
            sum(sizes.values()) / 1e6,
            logs / 1e6,
            float(process.num_fds()),
        )
        found.append(ResourceSample(place.name, pid, height, values))
    return found


@contextmanager
def accelerated_network(directory: Path) -> Iterator[tuple[Cluster, list[LocalNode]]]:
    """Run a new network that produces empty blocks as fast as it can."""
    plan = NetworkPlan(
        rpc_port=0, p2p_port=0, accounts=1, consensus=ACCELERATED_CONSENSUS_CONFIG
    )
    places = create_network(directory, plan)
    cluster = Cluster(directory)
    try:
        yield cluster, places
    finally:
        cluster.stop_all_nodes()


async def soak(directory: Path, seconds: float) -> list[ResourceSample]:
    """Run the network for `seconds` with periodic restarts, and return the samples."""
    samples: list[ResourceSample] = []
    with accelerated_network(directory) as (cluster, places):
        began, faults = time.monotonic(), 0
        while (passed := time.monotonic() - began) < seconds:
            samples += sample_nodes(cluster, places)
            if passed > (faults + 1) * seconds / (FAULT_COUNT + 1):
                name = places[faults % len(places)].name
                cluster.fault("kill", name)
                await asyncio.sleep(NODE_DOWNTIME_S)
                cluster.fault("restart", name)
                faults += 1
                print(f"{passed / seconds:.0%}: height {samples[-1].height:,}")
            await asyncio.sleep(seconds / SAMPLE_COUNT)
    return samples


async def soak_until_height(
    directory: Path, seconds: float, blocks: int
) -> list[ResourceSample]:
    """Run the network until it reaches the height `blocks` or the time limit `seconds`,
    and return the samples.
    """
    samples: list[ResourceSample] = []
    with accelerated_network(directory) as (cluster, places):
        began, told, height = time.monotonic(), 0, 0
        while height < blocks and (passed := time.monotonic() - began) < seconds:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            seen = sample_nodes(cluster, places)
            samples += seen
            height = min(sample.height for sample in seen)
            if height * PROGRESS_LINES // blocks > told:
                told = height * PROGRESS_LINES // blocks
                memory = " ".join(f"{sample.values[0]:.1f}" for sample in seen)
                print(
                    f"{passed:.0f} s: block {height:,} of {blocks:,}, MB: {memory}",
                    flush=True,
                )
    return samples


def memory_growth(samples: Sequence[ResourceSample], blocks: int) -> dict[str, float]:
    """Return each node's memory growth in MB, from a tenth of the way through the run
    to its end.
    """
    memory: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for sample in samples:
        before, after = memory[sample.node]
        if 0.10 <= sample.height / blocks < 0.15:
            before.append(sample.values[0])
        elif sample.height / blocks >= 0.95:
            after.append(sample.values[0])
    return {
        name: median(after) - median(before) for name, (before, after) in memory.items()
    }


def growth_violations(found: dict[str, float]) -> list[str]:
    """Return a message for each node that grew by more than MAX_MEMORY_GROWTH_MB."""
    return [
        f"{name} gained {gained:.1f} MB of memory since the first tenth of the blocks, "
        f"at most {MAX_MEMORY_GROWTH_MB:g} are allowed"
        for name, gained in found.items()
        if gained > MAX_MEMORY_GROWTH_MB
    ]


def report_growth_slopes(
    samples: Sequence[ResourceSample],
) -> dict[str, dict[str, GrowthSlope]]:
    """Print the growth per million blocks, and return the slopes."""
    slopes = fit_slopes(samples)
    blocks = max(sample.height for sample in samples)
    print(f"{blocks:,} blocks; growth per million blocks, in MB and open files:")
    for name, found in slopes.items():
        shown = "  ".join(f"{kind} {slope}" for kind, slope in found.items())
        print(f"{name}  {shown}")
    return slopes


def main(hours: float, directory: Path, blocks: int = 0) -> int:
    """Run the soak test and print its results. Return 1 if it fails."""
    if not blocks:
        samples = asyncio.run(soak(directory, hours * 3_600))
        slopes = report_growth_slopes(samples)
        found = memory_leak_messages(slopes) + too_few_samples_messages(slopes)
    else:
        samples = asyncio.run(soak_until_height(directory, hours * 3_600, blocks))
        report_growth_slopes(samples)
        made = max(sample.height for sample in samples)
        gained = memory_growth(samples, min(made, blocks))
        shown = ", ".join(f"{name} {mb:.1f} MB" for name, mb in gained.items())
        print(f"memory gained since the first tenth: {shown}")
        found = growth_violations(gained)
        if made < blocks:
            found.append(f"time was up at block {made:,} of {blocks:,}")
    print("\n".join(found) or "memory is stable")
    return int(bool(found))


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
    with tempfile.TemporaryDirectory(prefix="soak-") as folder:
        network_directory = cli_arguments.directory or Path(folder) / "net"
        sys.exit(main(cli_arguments.hours, network_directory, cli_arguments.blocks))
