"""Limits groups of processes with the kernel's CPU quota (CFS bandwidth control).

    with CpuQuotaCgroups(find_hierarchy()) as groups:
        groups.add_processes("db1", pids)
        groups.set_cpu_limit("db1", 0.2)

Both cgroup v1 and cgroup v2 work. The groups are created as close to this process's own
cgroup as possible, which needs root or a subtree that systemd has delegated to the
user.

Source: Linux Documentation/scheduler/sched-bwc.rst and admin-guide/cgroup-v2.rst.
"""

import os
import secrets
import subprocess
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from chandlery.bench.capacity.delegation import (
    CGROUP_PREFIX,
    acquire_cpu_controller,
)
from chandlery.bench.machine.cgroups import (
    V1_PERIOD_FILE,
    V1_QUOTA_FILE,
    CgroupHierarchy,
    QuotaUnavailable,
    find_hierarchy,
)
from chandlery.bench.machine.cleanup import temporary_cgroup

CPU_QUOTA_PERIOD_US = 20_000
"""The quota is renewed this often. A throttled server waits for the next period, so the
kernel's default of 100 ms would add noticeably to its latency.
"""


class CpuQuotaCgroups:
    """Named cgroups with CPU quotas. Leaving the `with` block returns their processes
    to the cgroups that they came from, and removes the groups.

    `existing` is a cgroup v2 folder whose groups of the same names already hold the
    processes. A process is in only one group of a hierarchy, so if cgroup v2 has the
    CPU controller, the quotas are set on those groups, which are not removed.
    """

    def __init__(
        self, hierarchy: CgroupHierarchy, existing: Path | None = None
    ) -> None:
        self._existing = existing if hierarchy.is_v2 else None
        self._exit_stack = ExitStack()
        self._hierarchy = hierarchy
        self._original_cgroups: dict[str, Path] = {}

    def __enter__(self) -> Self:
        if self._existing is not None:
            self.parent_cgroup_dir = self._existing
            (self._existing / "cgroup.subtree_control").write_text("+cpu")
            return self
        parent = self._hierarchy.nearest_writable_cgroup()
        if parent is None and os.geteuid() == 0:  # This is usual in a container.
            raise QuotaUnavailable("no writable cgroup has the CPU controller enabled")
        if parent is None:
            raise QuotaUnavailable("a CPU quota needs root or systemd's delegation")
        self.parent_cgroup_dir = parent / f"{CGROUP_PREFIX}{secrets.token_hex(4)}"
        with ExitStack() as stack:
            stack.enter_context(temporary_cgroup(self.parent_cgroup_dir))
            if self._hierarchy.is_v2:
                (self.parent_cgroup_dir / "cgroup.subtree_control").write_text("+cpu")
            self._exit_stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._exit_stack:
            for name, origin in self._original_cgroups.items():
                self.set_cpu_limit(name, None)
                # A process may fork while the others are being moved.
                while pids := set(self.member_pids(name)):
                    _move_to_cgroup(pids, origin)
                    if pids == set(self.member_pids(name)):
                        break  # They are exiting, and can no longer be moved.

    def member_pids(self, name: str) -> list[int]:
        """Return the processes in a group."""
        procs = self.parent_cgroup_dir / name / "cgroup.procs"
        return [int(pid) for pid in procs.read_text().split()] if procs.exists() else []

    def add_processes(self, name: str, pids: Iterable[int]) -> None:
        """Move processes into a group. Their future children inherit it."""
        group = self.parent_cgroup_dir / name
        group.mkdir(exist_ok=True)
        for pid in set(pids).difference(self.member_pids(name)):
            with suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
                if self._existing is None:
                    origin = self._hierarchy.cgroup_of(pid)
                    self._original_cgroups.setdefault(name, origin)
                _move_to_cgroup([pid], group)

    def set_cpu_limit(self, name: str, cores: float | None) -> None:
        """Limit a group to this many cores. None removes the limit."""
        group = self.parent_cgroup_dir / name
        quota_us = None if cores is None else round(cores * CPU_QUOTA_PERIOD_US)
        if self._hierarchy.is_v2:
            (group / "cpu.max").write_text(f"{quota_us or 'max'} {CPU_QUOTA_PERIOD_US}")
        else:
            (group / V1_PERIOD_FILE).write_text(str(CPU_QUOTA_PERIOD_US))
            (group / V1_QUOTA_FILE).write_text(str(quota_us or -1))


def find_v2_quota_parent() -> Path | None:
    """Return the cgroup below which cgroup v2 allows CPU quotas, if there is one."""
    hierarchy = find_hierarchy()
    return hierarchy.nearest_writable_cgroup() if hierarchy.is_v2 else None


def _move_to_cgroup(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError), _preserve_affinity(pid):
            (group / "cgroup.procs").write_text(str(pid))


@contextmanager
def _preserve_affinity(pid: int) -> Iterator[None]:
    """Keep a process on its cores while it changes its cgroup. Before Linux 6.2, the
    kernel resets the affinity of a process that enters another cpuset.
    """
    cores = os.sched_getaffinity(pid)
    try:
        yield
    finally:
        if os.sched_getaffinity(pid) != cores:
            set_process_affinity(pid, cores)


def set_process_affinity(pid: int, cores: Collection[int]) -> None:
    """Restrict every thread of a process to `cores`, unless the process has exited."""
    with suppress(FileNotFoundError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), cores)


def ensure_cpu_quota_available(cores: float) -> None:
    """Make sure that this process can limit its children to `cores`, by trying it on
    one. Raises QuotaUnavailable. Call this before any server is started.
    """
    hierarchy = find_hierarchy()
    try:
        if hierarchy.is_v2 and hierarchy.nearest_writable_cgroup() is None:
            with _preserve_affinity(os.getpid()):
                acquire_cpu_controller(hierarchy)
        with (
            subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child,
            CpuQuotaCgroups(hierarchy) as groups,
        ):
            groups.add_processes("test", [child.pid])
            groups.set_cpu_limit("test", cores)
    except OSError as error:
        raise QuotaUnavailable(f"a CPU quota cannot be set: {error.strerror}") from None
