"""Describes the CPU that this process may use: cores, threads, kinds and quota.

The servers' allowance, the number of load generators, the validity checks and the
report all use this description.

Source: Linux Documentation/ABI/testing/sysfs-devices-system-cpu and
tools/perf/Documentation/intel-hybrid.txt.
"""

import math
import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

import psutil

from chandlery.bench.machine.cgroups import find_inherited_quota

CPU_TOPOLOGY_DIR = Path("/sys/devices/system/cpu")
INTEL_CORE_TYPES = ("cpu_core", "cpu_atom", "cpu_lowpower")
"""The devices that list the threads of a hybrid Intel CPU, fastest type first."""
SAME_KIND_TOLERANCE = 0.12
"""Maximum relative difference in rated speed within one kind of core. Many CPUs let a
few favoured cores boost some percent higher than their otherwise identical neighbours.
"""

Core = tuple[int, ...]
"""The numbers of the usable hardware threads of one physical core."""


@dataclass(frozen=True, slots=True)
class MachineCpu:
    """The usable physical cores, grouped by kind with the fastest kind first, and the
    CPU quota of the container or service that this process runs in.
    """

    kinds: tuple[tuple[Core, ...], ...]
    quota_cores: float | None = None

    @property
    def cores(self) -> list[Core]:
        """All physical cores, fastest first."""
        return [core for kind in self.kinds for core in kind]

    @property
    def threads(self) -> list[int]:
        """The numbers of all hardware threads."""
        return sorted(thread for core in self.cores for thread in core)

    @property
    def capacity_cores(self) -> float:
        """The CPU that a run can count on. A core's second thread adds nothing, because
        it slows the first one down.
        """
        return min(len(self.cores), self.quota_cores or math.inf)

    def read_used_cpu_s(self) -> float:
        """Return a counter of the CPU seconds that all programs have used of the
        capacity. Time that a hypervisor steals from a program counts as used.

        A thread's use is the elapsed time minus its idle time, which Linux measures.
        Many kernels only sample the busy time at each timer tick, so they can miss or
        double the work of a server that a CPU quota lets run at regular intervals.
        """
        if self.capacity_cores < len(self.cores):
            quota = find_inherited_quota()
            if quota is not None and (quota_s := quota.read_used_cpu_s()) is not None:
                return quota_s
        threads = set(self.threads)
        used_s = 0.0
        times_of_online_threads = psutil.cpu_times(percpu=True)
        now_s = monotonic()
        online = _read_cpu_list(CPU_TOPOLOGY_DIR / "online")
        numbers = online or range(len(times_of_online_threads))
        for number, times in zip(numbers, times_of_online_threads, strict=False):
            # Sandboxes such as gVisor report only zeros, even for the idle time.
            if number in threads and any(times):
                used_s += now_s - times.idle - getattr(times, "iowait", 0.0)
        return used_s


def usable_cores() -> set[int]:
    """Return the numbers of the hardware threads on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))


def read_machine_cpu(topology_dir: Path = CPU_TOPOLOGY_DIR) -> MachineCpu:
    """Describe this machine. Where the kernel gives no topology, every hardware thread
    counts as a core of the same kind.
    """
    usable = usable_cores()
    cores = set()
    for thread in usable:
        siblings = topology_dir / f"cpu{thread}" / "topology" / "thread_siblings_list"
        cores.add(tuple(sorted(usable & {thread, *_read_cpu_list(siblings)})))
    quota = find_inherited_quota()
    return MachineCpu(
        _group_by_kind(cores, topology_dir), quota.cores if quota else None
    )


@dataclass(frozen=True, slots=True, order=True)
class _Rating:
    """What the kernel says about a core's speed. Higher is faster, and 0 is unknown."""

    type_rank: int
    capacity: int
    max_frequency_khz: int

    def is_same_kind(self, other: _Rating) -> bool:
        return (
            self.type_rank == other.type_rank
            and math.isclose(self.capacity, other.capacity, rel_tol=SAME_KIND_TOLERANCE)
            and math.isclose(
                self.max_frequency_khz,
                other.max_frequency_khz,
                rel_tol=SAME_KIND_TOLERANCE,
            )
        )


def _group_by_kind(
    cores: Collection[Core], topology_dir: Path
) -> tuple[tuple[Core, ...], ...]:
    type_ranks = {
        thread: rank
        for rank, name in enumerate(reversed(INTEL_CORE_TYPES), 1)
        for thread in _read_cpu_list(topology_dir.parent.parent / name / "cpus")
    }
    ratings = {}
    for core in cores:
        folder = topology_dir / f"cpu{core[0]}"
        ratings[core] = _Rating(
            type_ranks.get(core[0], 0),
            _read_number(folder / "cpu_capacity"),
            _read_number(folder / "cpufreq" / "cpuinfo_max_freq"),
        )
    kinds: list[list[Core]] = []
    for core in sorted(cores, key=lambda core: ratings[core], reverse=True):
        if kinds and ratings[core].is_same_kind(ratings[kinds[-1][0]]):
            kinds[-1].append(core)
        else:
            kinds.append([core])
    return tuple(tuple(sorted(kind)) for kind in kinds)


def _read_cpu_list(path: Path) -> list[int]:
    """Read a list such as "0-3,8"."""
    numbers: list[int] = []
    for part in filter(None, _read_attribute(path).split(",")):
        first, _, last = part.partition("-")
        numbers += range(int(first), int(last or first) + 1)
    return numbers


def _read_number(path: Path) -> int:
    text = _read_attribute(path)
    return int(text) if text.isdecimal() else 0


def _read_attribute(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:  # Which attributes exist depends on the CPU and its drivers.
        return ""
