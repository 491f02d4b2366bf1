"""Chooses the CPU allowance of a run's servers, and enforces it during loads.

    allowance = plan_cpu_allowance(servers=7)
    with CpuLimiter(allowance) as limiter:
        with limiter.limit_server_cpu({"db1": pids, "app1": other_pids}):
            ...  # the load

On one machine, the servers of a large setup would compete for the cores that a small
setup has to itself. With an equal allowance, each server behaves like a machine of its
own, as Mininet's CPU-limited hosts do. Fractions of a core are enforced by the kernel's
CPU quota, and whole cores by CPU affinity.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Self

from chandlery.bench.capacity.delegation import quota_remedy
from chandlery.bench.capacity.placement import (
    largest_server_cores,
    place_servers,
)
from chandlery.bench.capacity.quota import (
    CpuQuotaCgroups,
    ensure_cpu_quota_available,
    set_process_affinity,
)
from chandlery.bench.machine.cgroups import QuotaUnavailable, find_hierarchy
from chandlery.bench.machine.cpu import CPU_TOPOLOGY_DIR, MachineCpu, read_machine_cpu
from chandlery.bench.results.allowance import (
    CPU_LIMITED_BY_AFFINITY,
    CPU_LIMITED_BY_QUOTA,
    CpuAllowance,
)
from chandlery.common.processes.children import CpuLimit
from chandlery.common.processes.meter import read_process_table

DEFAULT_SERVER_CORES = 0.2
"""The allowance with which the default targets fit two cores. Larger machines use it
too, so that they repeat the same experiment.
"""
QUOTA_CORES_MIN = 0.1
"""The smallest automatic quota. Below it, health checks would use most of a server."""

PidsByServer = Mapping[str, Collection[int]]
"""The process ids of each server, by name. Their descendants belong to them too."""


def plan_cpu_allowance(servers: int, cores: float | None = None) -> CpuAllowance:
    """Choose the allowance for a run whose largest target has `servers` servers of the
    standard size. `cores` is the allowance that the user asks for, if any.
    """
    if not hasattr(os, "sched_setaffinity"):
        return CpuAllowance(reason="limiting a server's CPU needs Linux")
    cpu = read_machine_cpu(CPU_TOPOLOGY_DIR)
    largest = largest_server_cores(cpu, servers)
    size = cores or max(QUOTA_CORES_MIN, min(DEFAULT_SERVER_CORES, largest))
    if float(size).is_integer() and (
        pinned := _fit_allowance(cpu, servers, size, CPU_LIMITED_BY_AFFINITY)
    ):
        return pinned
    allowance = _fit_allowance(cpu, servers, size, CPU_LIMITED_BY_QUOTA)
    if allowance is None or (not cores and size > largest):
        return CpuAllowance(
            reason=f"{servers} server(s) of {size:g} core and the load "
            f"generator do not fit this machine, which allows {largest:g} per server"
        )
    try:
        ensure_cpu_quota_available(size)
    except QuotaUnavailable as error:
        fallback = None
        if not cores and largest >= 1:
            fallback = _fit_allowance(cpu, servers, 1.0, CPU_LIMITED_BY_AFFINITY)
        allowance = fallback or CpuAllowance(reason=str(error))
        return replace(allowance, remedy=quota_remedy(error))
    return allowance


def _fit_allowance(
    cpu: MachineCpu, servers: int, cores: float, method: str
) -> CpuAllowance | None:
    placement = place_servers(cpu, servers * cores, method == CPU_LIMITED_BY_QUOTA)
    if placement is None:
        return None
    return CpuAllowance(
        method=method,
        cores=cores,
        spare_cores=placement.generator_cores,
        reason="",
        server_count=servers,
        core_kind=placement.core_kind,
    )


def machine_cores() -> float:
    """Return the CPU that this process and its children may use. In a container, that
    can be far less than the cores that are visible.
    """
    return read_machine_cpu(CPU_TOPOLOGY_DIR).capacity_cores


class CpuLimiter:
    """Holds the servers of one running target to an allowance. `size` is the size of
    these servers, as a multiple of the standard size. `fault_cgroups` is the folder of
    the cgroups through which faults are injected into them, if they have such.
    `server_sizes` replaces `size` for the servers that it names.
    """

    def __init__(
        self,
        allowance: CpuAllowance,
        size: int = 1,
        fault_cgroups: Path | None = None,
        server_sizes: Mapping[str, int] | None = None,
    ) -> None:
        self._fault_cgroups = fault_cgroups
        self.cores = allowance.cores * size
        self.cores_by_server = {
            name: allowance.cores * own_size
            for name, own_size in (server_sizes or {}).items()
            if own_size != size
        }
        """The allowances that differ from `cores`."""
        self._limit_method = allowance.method
        self._total_server_cores = allowance.total_server_cores
        self._cpu = read_machine_cpu(CPU_TOPOLOGY_DIR)
        self._quota_cgroups: CpuQuotaCgroups | None = None
        self._exit_stack = ExitStack()

    def __enter__(self) -> Self:
        if self._limit_method == CPU_LIMITED_BY_QUOTA:
            self._quota_cgroups = self._exit_stack.enter_context(
                CpuQuotaCgroups(find_hierarchy(), self._fault_cgroups)
            )
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    @contextmanager
    def limit_server_cpu(self, servers: PidsByServer) -> Iterator[dict[str, CpuLimit]]:
        """Limit the servers while the `with` block runs. Yields each server's limit,
        which its supervisor must apply if it restarts the server. Raises OSError.
        """
        with ExitStack() as undo:
            cpus = self._pin_servers_to_cores(servers, undo)
            cgroups = {}
            if (groups := self._quota_cgroups) is not None:
                for name, pids in servers.items():
                    for generation in _discover_pids_in_process_tree(pids):
                        groups.add_processes(name, generation)
                    undo.callback(groups.set_cpu_limit, name, None)
                    groups.set_cpu_limit(name, self._cores_of(name))
                    cgroups[name] = groups.parent_cgroup_dir / name
            yield {
                name: CpuLimit(cgroups.get(name), cpus.get(name)) for name in servers
            }

    def _cores_of(self, server: str) -> float:
        return self.cores_by_server.get(server, self.cores)

    def _pin_servers_to_cores(
        self, servers: PidsByServer, undo: ExitStack
    ) -> dict[str, frozenset[int]]:
        """Move the servers to their cores, and the benchmark itself to the others.
        Return the cores of each server that was moved.
        """
        has_quota = self._limit_method == CPU_LIMITED_BY_QUOTA
        if has_quota and not self._total_server_cores:
            return {}
        # The largest target decides, so that all targets get the same kind of core.
        total = self._total_server_cores or sum(map(self._cores_of, servers))
        placement = place_servers(self._cpu, total, has_quota)
        if placement is None:
            raise OSError("the machine no longer has enough cores for equal servers")
        if placement.server_threads == self._cpu.threads:
            return {}
        undo.callback(_set_affinity, [os.getpid()], self._cpu.threads)
        _set_affinity([os.getpid()], placement.generator_threads)
        all_pids = [pid for pids in servers.values() for pid in pids]
        undo.callback(_set_affinity, all_pids, self._cpu.threads)
        threads = placement.server_threads
        if has_quota:
            _set_affinity(all_pids, threads)
            return dict.fromkeys(servers, frozenset(threads))
        cpus = {}
        for name, pids in servers.items():
            count = int(self._cores_of(name))
            own_threads, threads = threads[:count], threads[count:]
            _set_affinity(pids, own_threads)
            cpus[name] = frozenset(own_threads)
        return cpus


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
            set_process_affinity(pid, cores)
