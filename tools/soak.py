"""What a network keeps of each block: memory, disk, files and logs, as slopes.

    python -m tools.soak HOURS [DIR] [--blocks N]
    make soak HOURS=8
    make soak HOURS=0.6 BLOCKS=100000

Four idle validators whose genesis lets them make empty blocks without a pause
(ACCELERATED), so that a month passes in a night. Prints for each node what a million
blocks add, with the standard error.

Over HOURS one node after the other is killed and restarted; it fails where a million
blocks add more than MOST_MEMORY_MB. Slopes of memory are taken within the life of a
process, after WARM_UP_BLOCKS: until then caches fill. A run too short for that tells of
the disk alone, and fails. With `--blocks` nobody is disturbed, HOURS are a limit, and
it fails where a node has gained more than MOST_GAINED_MB since the first tenth of them.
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
from chandlery.node.networks.layout import NetworkPlan, NodePlace, create_network
from tools.cluster import Cluster

ACCELERATED = ConsensusConfig(
    empty_block_period_ms=1, min_block_interval_ms=1, gathering_ms=0
)
MOST_MEMORY_MB = 100.0
"""A million blocks may add so much: a tenth of a kilobyte each."""
MOST_GAINED_MB = 10.0
SAMPLES = 400
FAULTS = 12
DOWN_S = 10.0
PAUSE_S = 2.0
PROGRESS_LINES = 20
WARM_UP_BLOCKS = 10_000
"""Contracts of the system keep 8,191 hashes, a node's memory 1,024 blocks."""
MILLION = 1_000_000
KINDS = ("memory", "disk", "logs", "files")


@dataclass(frozen=True, slots=True)
class Sample:
    """One look at a node; `pid` tells the lives of its process apart."""

    node: str
    pid: int
    height: int
    values: tuple[float, ...]
    """By KINDS: megabytes, and a number of open files."""


@dataclass(frozen=True, slots=True)
class Slope:
    """What a million blocks add."""

    value: float
    error: float

    def __str__(self) -> str:
        if self.error == inf:
            return "unknown"
        return f"{self.value:,.1f} ± {self.error:,.1f}"


def slope_of(lives: Iterable[Sequence[tuple[float, float]]]) -> Slope:
    """Least squares of (height, value) with one slope and an offset for each life."""
    xx = xy = yy = 0.0
    freedom = -1
    for points in lives:
        if len(points) < 2:
            continue
        mean_x = sum(x for x, _ in points) / len(points)
        mean_y = sum(y for _, y in points) / len(points)
        xx += sum((x - mean_x) ** 2 for x, _ in points)
        xy += sum((x - mean_x) * (y - mean_y) for x, y in points)
        yy += sum((y - mean_y) ** 2 for _, y in points)
        freedom += len(points) - 1
    if not xx or freedom < 1:
        return Slope(0.0, inf)
    rest = max(0.0, yy - xy * xy / xx)
    return Slope(xy / xx * MILLION, sqrt(rest / freedom / xx) * MILLION)


def slopes_of(samples: Sequence[Sample]) -> dict[str, dict[str, Slope]]:
    """Node -> kind -> slope."""
    nodes: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        nodes[sample.node].append(sample)
    return {
        name: {
            kind: slope_of(_lives(seen, at, is_of_process=kind in ("memory", "files")))
            for at, kind in enumerate(KINDS)
        }
        for name, seen in nodes.items()
    }


def _lives(
    samples: Sequence[Sample], at: int, is_of_process: bool
) -> list[list[tuple[float, float]]]:
    """The points of each process once it is warm; or all, for what outlives it."""
    lives: dict[int, list[tuple[float, float]]] = defaultdict(list)
    for sample in samples:
        life = sample.pid if is_of_process else 0
        lives[life].append((sample.height, sample.values[at]))
    if not is_of_process:
        return list(lives.values())
    return [
        [(height, value) for height, value in points if height >= warm]
        for points in lives.values()
        for warm in [points[0][0] + WARM_UP_BLOCKS]
    ]


def leaks(slopes: dict[str, dict[str, Slope]]) -> list[str]:
    """Nodes whose memory surely grows by more than is allowed."""
    return [
        f"{name}: a million blocks add {found['memory']} MB of memory, at most "
        f"{MOST_MEMORY_MB:g} are allowed"
        for name, found in slopes.items()
        if found["memory"].value - 2 * found["memory"].error > MOST_MEMORY_MB
    ]


def unproven(slopes: dict[str, dict[str, Slope]]) -> list[str]:
    """Nodes of whose memory the run says nothing."""
    return [
        f"{name}: no process lived for more than {WARM_UP_BLOCKS:,} blocks, which says "
        "nothing of memory: give it more HOURS"
        for name, found in slopes.items()
        if found["memory"].error == inf
    ]


def look(cluster: Cluster, places: Sequence[NodePlace]) -> list[Sample]:
    """All nodes that run now."""
    pids, found = cluster.processes(), []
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
        found.append(Sample(place.name, pid, height, values))
    return found


@contextmanager
def accelerated(directory: Path) -> Iterator[tuple[Cluster, list[NodePlace]]]:
    """A new network that makes empty blocks without a pause."""
    plan = NetworkPlan(rpc_port=0, p2p_port=0, accounts=1, consensus=ACCELERATED)
    places = create_network(directory, plan)
    cluster = Cluster(directory)
    try:
        yield cluster, places
    finally:
        cluster.down()


async def soak(directory: Path, seconds: float) -> list[Sample]:
    """Run the network for so long, with faults; what was seen."""
    samples: list[Sample] = []
    with accelerated(directory) as (cluster, places):
        began, faults = time.monotonic(), 0
        while (passed := time.monotonic() - began) < seconds:
            samples += look(cluster, places)
            if passed > (faults + 1) * seconds / (FAULTS + 1):
                name = places[faults % len(places)].name
                cluster.fault("kill", name)
                await asyncio.sleep(DOWN_S)
                cluster.fault("restart", name)
                faults += 1
                print(f"{passed / seconds:.0%}: height {samples[-1].height:,}")
            await asyncio.sleep(seconds / SAMPLES)
    return samples


async def count_blocks(directory: Path, seconds: float, blocks: int) -> list[Sample]:
    """Run the network until it made so many blocks, or time is up; what was seen."""
    samples: list[Sample] = []
    with accelerated(directory) as (cluster, places):
        began, told, height = time.monotonic(), 0, 0
        while height < blocks and (passed := time.monotonic() - began) < seconds:
            await asyncio.sleep(PAUSE_S)
            seen = look(cluster, places)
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


def gains(samples: Sequence[Sample], blocks: int) -> dict[str, float]:
    """Megabytes of memory that each node gained since the first tenth of the blocks."""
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


def growths(found: dict[str, float]) -> list[str]:
    """Nodes that gained more than is allowed."""
    return [
        f"{name} gained {gained:.1f} MB of memory since the first tenth of the blocks, "
        f"at most {MOST_GAINED_MB:g} are allowed"
        for name, gained in found.items()
        if gained > MOST_GAINED_MB
    ]


def report(samples: Sequence[Sample]) -> dict[str, dict[str, Slope]]:
    """Print what a million blocks add; the slopes."""
    slopes = slopes_of(samples)
    blocks = max(sample.height for sample in samples)
    print(f"{blocks:,} blocks; a million add, in MB and in open files:")
    for name, found in slopes.items():
        shown = "  ".join(f"{kind} {slope}" for kind, slope in found.items())
        print(f"{name}  {shown}")
    return slopes


def main(hours: float, directory: Path, blocks: int = 0) -> int:
    """Print the slopes; 1 if memory grows."""
    if not blocks:
        samples = asyncio.run(soak(directory, hours * 3_600))
        slopes = report(samples)
        found = leaks(slopes) + unproven(slopes)
    else:
        samples = asyncio.run(count_blocks(directory, hours * 3_600, blocks))
        report(samples)
        made = max(sample.height for sample in samples)
        gained = gains(samples, min(made, blocks))
        shown = ", ".join(f"{name} {mb:.1f} MB" for name, mb in gained.items())
        print(f"memory gained since the first tenth: {shown}")
        found = growths(gained)
        if made < blocks:
            found.append(f"time was up at block {made:,} of {blocks:,}")
    print("\n".join(found) or "memory stays")
    return int(bool(found))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("hours", type=float, metavar="HOURS")
    parser.add_argument("directory", type=Path, nargs="?", metavar="DIR")
    parser.add_argument("--blocks", type=int, default=0, metavar="N")
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="soak-") as folder:
        where = chosen.directory or Path(folder) / "net"
        sys.exit(main(chosen.hours, where, chosen.blocks))
