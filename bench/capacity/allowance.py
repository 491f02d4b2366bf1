"""Chooses the CPU allowance of a run's servers, and enforces it during probes.

    allowance = plan_cpu_allowance(servers=7)
    with CpuLimiter(allowance) as limiter:
        with limiter.limit_server_cpu({"db1": pids, "app1": other_pids}):
            ...  # the load

On one machine, the servers of a large setup would compete for the cores that a small
setup has to itself. With an equal allowance, each server behaves like a machine of its
own, as Mininet's CPU-limited hosts do. A server gets whole cores if the machine has
enough of them, and otherwise a fraction of a core through the kernel's CPU quota.
"""

import math
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from chandlery.bench.capacity.quota import (
    CpuQuotaCgroups,
    QuotaUnavailable,
    ensure_cpu_quota_available,
    find_hierarchy,
)
from chandlery.bench.results.allowance import (
    CPU_LIMITED_BY_AFFINITY,
    CPU_LIMITED_BY_QUOTA,
    CpuAllowance,
)
from chandlery.bench.results.machine import usable_cores
from chandlery.common.processes.meter import read_process_table

CPU_TOPOLOGY_DIR = Path("/sys/devices/system/cpu")
GENERATOR_CPU_FRACTION = 0.25
"""The fraction of the machine that quotas leave to the load generator."""
QUOTA_STEP_CORES = 0.05
"""Quotas are rounded down to a multiple of this, so that similar runs agree."""
QUOTA_CORES_MIN = 0.1
"""The smallest automatic quota. Below it, health checks would use most of a server."""

PidsByServer = Mapping[str, Collection[int]]
"""The process ids of each server, by name. Their descendants belong to them too."""


def plan_cpu_allowance(servers: int, cores: float | None = None) -> CpuAllowance:
    """Choose the allowance for a run whose largest target has `servers` servers of the
    standard size. `cores` is the allowance that the scenario asks for, if any.
    """
    if not hasattr(os, "sched_setaffinity"):
        return CpuAllowance(reason_not_limited="limiting a server's CPU needs Linux")
    machine, server_cores = machine_cores(), cores or 1.0
    if cores and cores > machine:
        return CpuAllowance(
            reason_not_limited=f"server_cores is above this machine's {machine:g}"
        )
    spare = min(len(physical_cores()), machine) - servers * server_cores
    if float(server_cores).is_integer() and spare >= 1:
        return CpuAllowance(CPU_LIMITED_BY_AFFINITY, server_cores, spare, "")
    fair_share = machine * (1 - GENERATOR_CPU_FRACTION) / servers
    steps = math.floor(round(fair_share / QUOTA_STEP_CORES, 6))
    cores = cores or min(1.0, max(QUOTA_CORES_MIN, round(steps * QUOTA_STEP_CORES, 2)))
    try:
        ensure_cpu_quota_available(cores)
    except QuotaUnavailable as unavailable:
        needed = math.ceil(servers * server_cores + 1)
        return CpuAllowance(
            reason_not_limited=f"{unavailable}, and affinity needs {needed} cores"
        )
    return CpuAllowance(
        CPU_LIMITED_BY_QUOTA, cores, max(0.0, round(machine - servers * cores, 2)), ""
    )


def machine_cores() -> float:
    """Return the CPU that this process and its children may use. In a container, that
    can be far less than the cores that are visible.
    """
    return min(len(usable_cores()), _inherited_quota() or math.inf)


def _inherited_quota() -> float | None:
    try:
        return find_hierarchy().inherited_quota_cores()
    except (QuotaUnavailable, OSError):
        return None


def physical_cores() -> list[int]:
    """Return one usable hardware thread of each physical core. Two threads of one core
    slow each other down, so they cannot serve as separate machines.
    """
    return [threads[0] for threads in _threads_by_core()]


def _threads_by_core() -> list[list[int]]:
    threads: dict[str, list[int]] = {}
    for cpu in sorted(usable_cores()):
        siblings = CPU_TOPOLOGY_DIR / f"cpu{cpu}" / "topology" / "thread_siblings_list"
        core = siblings.read_text() if siblings.exists() else str(cpu)
        threads.setdefault(core, []).append(cpu)
    return list(threads.values())


class CpuLimiter:
    """Holds the servers of one running target to an allowance. `size` is the size of
    these servers, as a multiple of the standard size.
    """

    def __init__(self, allowance: CpuAllowance, size: int = 1) -> None:
        self.cores = allowance.cores_per_server * size
        self._limit_method = allowance.limit_method
        self._quota_cgroups: CpuQuotaCgroups | None = None
        self._exit_stack = ExitStack()

    def __enter__(self) -> Self:
        if self._limit_method == CPU_LIMITED_BY_QUOTA:
            self._quota_cgroups = self._exit_stack.enter_context(
                CpuQuotaCgroups(find_hierarchy())
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    @contextmanager
    def limit_server_cpu(self, servers: PidsByServer) -> Iterator[None]:
        """Limit the servers while the `with` block runs. Raises OSError."""
        with ExitStack() as undo:
            if (groups := self._quota_cgroups) is None:
                self._pin_servers_to_cores(servers, undo)
            else:
                for name, pids in servers.items():
                    for generation in _discover_pids_in_process_tree(pids):
                        groups.add_processes(name, generation)
                    undo.callback(groups.set_cpu_limit, name, None)
                    groups.set_cpu_limit(name, self.cores)
            yield

    def _pin_servers_to_cores(self, servers: PidsByServer, undo: ExitStack) -> None:
        """Give each server its own cores, and the rest to the benchmark itself."""
        cores, per_server = physical_cores(), int(self.cores)
        benchmark_pids, usable = [os.getpid()], sorted(usable_cores())
        undo.callback(_set_affinity, benchmark_pids, usable)
        spare = _threads_by_core()[len(servers) * per_server :]
        _set_affinity(benchmark_pids, [thread for core in spare for thread in core])
        for index, pids in enumerate(servers.values()):
            undo.callback(_set_affinity, pids, usable)
            _set_affinity(pids, cores[index * per_server : (index + 1) * per_server])


def _discover_pids_in_process_tree(roots: Collection[int]) -> Iterator[set[int]]:
    """Yield processes and their descendants, and then those forked meanwhile."""
    seen_pids: set[int] = set()
    while True:
        children: dict[int, list[int]] = {}
        for pid, stat in read_process_table().items():
            children.setdefault(stat.parent_pid, []).append(pid)
        tree = list(roots)
        for pid in tree:  # The list grows during the iteration.
            tree += children.pop(pid, ())
        current_pids = set(tree)
        if current_pids <= seen_pids:
            return
        yield current_pids - seen_pids
        seen_pids |= current_pids


def _set_affinity(roots: Collection[int], cores: Sequence[int]) -> None:
    """Restrict every thread of the processes and their descendants to `cores`."""
    for pids in _discover_pids_in_process_tree(roots):
        for pid in pids:
            with suppress(FileNotFoundError):  # The process has exited.
                for thread in os.listdir(f"/proc/{pid}/task"):
                    with suppress(ProcessLookupError):
                        os.sched_setaffinity(int(thread), cores)
