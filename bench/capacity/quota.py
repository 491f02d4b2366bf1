"""Limits groups of processes with the kernel's CPU quota (CFS bandwidth control).

    with CpuQuotaCgroups(find_hierarchy()) as groups:
        groups.add_processes("db1", pids)
        groups.set_cpu_limit("db1", 0.2)

Both cgroup v1 and cgroup v2 work. The groups are created as close to this process's own
cgroup as possible, which needs root or a subtree that systemd has delegated to the
user. No existing cgroup's settings are changed.

Source: Linux Documentation/scheduler/sched-bwc.rst and admin-guide/cgroup-v2.rst;
org.freedesktop.systemd1(5); systemd's "Control Group APIs and Delegation".
"""

import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from chandlery.bench.errors import BenchError

PROC_DIR = Path("/proc")
SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
"""This directory exists if the system was booted with systemd (sd_booted(3))."""
CPU_QUOTA_PERIOD_US = 20_000
"""The quota is renewed this often. A throttled server waits for the next period, so the
kernel's default of 100 ms would add noticeably to its latency.
"""
V1_QUOTA_FILE, V1_PERIOD_FILE = "cpu.cfs_quota_us", "cpu.cfs_period_us"
CGROUP_PREFIX = "chandlery-cpu-"
SYSTEMD_SCOPE_TIMEOUT_S = 5.0
SYSTEMD_SCOPE_POLL_INTERVAL_S = 0.05
# Waits until its standard input closes, which also happens if the benchmark is killed.
# It then removes the groups as soon as their processes have exited.
CLEANUP_SCRIPT = """
read -r _
for attempt in $(seq 600); do
    rmdir "$0"/*/ "$0" 2>/dev/null
    test -d "$0" || exit
    sleep 0.1
done
"""


class QuotaUnavailable(BenchError):
    """This process cannot set CPU quotas. The message says why."""


@dataclass(frozen=True, slots=True)
class CgroupHierarchy:
    """The mounted cgroup tree that has the CPU controller.

    `mounted_cgroup_path` is the cgroup path that is mounted at `mount_point`.
    """

    mount_point: Path
    mounted_cgroup_path: str
    is_v2: bool

    def cgroup_of(self, pid: int) -> Path:
        """Return the directory of a process's cgroup. Raises OSError."""
        for line in (PROC_DIR / str(pid) / "cgroup").read_text().splitlines():
            hierarchy_id, controllers, path = line.split(":", 2)
            if hierarchy_id == "0" if self.is_v2 else "cpu" in controllers.split(","):
                return self.mount_point / os.path.relpath(
                    path, self.mounted_cgroup_path
                )
        raise FileNotFoundError(f"process {pid} has no CPU cgroup")

    def own_and_ancestor_cgroups(self) -> Iterator[Path]:
        """Yield this process's cgroup, and then each cgroup above it."""
        own_cgroup = self.cgroup_of(os.getpid())
        return (
            cgroup
            for cgroup in (own_cgroup, *own_cgroup.parents)
            if cgroup.is_relative_to(self.mount_point)
        )

    def nearest_writable_cgroup(self) -> Path | None:
        """Return the nearest cgroup in which this process may create CPU cgroups."""
        for folder in self.own_and_ancestor_cgroups():
            control = folder / "cgroup.subtree_control"
            has_cpu = not self.is_v2 or "cpu" in control.read_text().split()
            if has_cpu and os.access(folder / "cgroup.procs", os.W_OK):
                return folder
        return None

    def inherited_quota_cores(self) -> float | None:
        """Return the CPU quota that limits this process, as a container's does."""
        limits = []
        for folder in self.own_and_ancestor_cgroups():
            names = ["cpu.max"] if self.is_v2 else [V1_QUOTA_FILE, V1_PERIOD_FILE]
            with suppress(FileNotFoundError):  # The root cgroup has no such file.
                text = " ".join((folder / name).read_text() for name in names)
                quota, period = text.split()
                if quota not in ("max", "-1"):
                    limits.append(int(quota) / int(period))
        return min(limits, default=None)


def find_hierarchy() -> CgroupHierarchy:
    """Return the cgroup tree with the CPU controller, or raise QuotaUnavailable."""
    try:
        lines = (PROC_DIR / "self" / "mountinfo").read_text().splitlines()
    except OSError:
        raise QuotaUnavailable("this system has no cgroups") from None
    unified = None
    for line in lines:
        mount_fields, _, fs_fields = line.partition(" - ")
        root, mount = mount_fields.split()[3:5]
        kind, *_, options = fs_fields.split()
        if kind == "cgroup" and "cpu" in options.split(","):
            return CgroupHierarchy(Path(mount), root, is_v2=False)
        if kind == "cgroup2":
            unified = unified or CgroupHierarchy(Path(mount), root, is_v2=True)
    if unified is None:
        raise QuotaUnavailable("no cgroup file system is mounted")
    return unified


class CpuQuotaCgroups:
    """Named cgroups with CPU quotas. Leaving the `with` block returns their processes
    to the cgroups that they came from, and removes the groups.
    """

    def __init__(self, hierarchy: CgroupHierarchy) -> None:
        self._hierarchy = hierarchy
        self._original_cgroups: dict[str, Path] = {}

    def __enter__(self) -> Self:
        parent = self._hierarchy.nearest_writable_cgroup()
        if parent is None and os.geteuid() == 0:  # This is usual in a container.
            raise QuotaUnavailable("no writable cgroup has the CPU controller enabled")
        if parent is None:
            raise QuotaUnavailable("a CPU quota needs root or systemd's delegation")
        self.parent_cgroup_dir = parent / f"{CGROUP_PREFIX}{secrets.token_hex(4)}"
        self._cleanup_process = subprocess.Popen(
            ["sh", "-c", CLEANUP_SCRIPT, self.parent_cgroup_dir],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            self.parent_cgroup_dir.mkdir()
            if self._hierarchy.is_v2:
                (self.parent_cgroup_dir / "cgroup.subtree_control").write_text("+cpu")
        except OSError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            for name, origin in self._original_cgroups.items():
                self.set_cpu_limit(name, None)
                # A process may fork while the others are being moved.
                while pids := set(self.member_pids(name)):
                    _move_to_cgroup(pids, origin)
                    if pids == set(self.member_pids(name)):
                        break  # They are exiting, and can no longer be moved.
        finally:
            assert self._cleanup_process.stdin is not None
            self._cleanup_process.stdin.close()
            with suppress(subprocess.TimeoutExpired):
                self._cleanup_process.wait(SYSTEMD_SCOPE_TIMEOUT_S)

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
                self._original_cgroups.setdefault(name, self._hierarchy.cgroup_of(pid))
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


def _move_to_cgroup(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))


def ensure_cpu_quota_available(cores: float) -> None:
    """Make sure that this process can limit its children to `cores`, by trying it on
    one. Raises QuotaUnavailable. Call this before any server is started.
    """
    hierarchy = find_hierarchy()
    try:
        if hierarchy.is_v2 and hierarchy.nearest_writable_cgroup() is None:
            _enter_delegated_scope(hierarchy)
        with (
            subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child,
            CpuQuotaCgroups(hierarchy) as groups,
        ):
            groups.add_processes("test", [child.pid])
            groups.set_cpu_limit("test", cores)
    except OSError as error:
        raise QuotaUnavailable(f"a CPU quota cannot be set: {error.strerror}") from None


def _enter_delegated_scope(hierarchy: CgroupHierarchy) -> None:
    """Ask systemd for a delegated scope that holds this process, as `systemd-run
    --scope` does. systemd removes it when its last process exits. Root may need one
    too, because systemd enables the CPU controller only for units that use it.
    """
    # A container may reach its host's systemd, to which our id names another process.
    if not SYSTEMD_RUNTIME_DIR.is_dir() or shutil.which("busctl") is None:
        return
    bus = "--system" if os.geteuid() == 0 else "--user"
    name, manager = (
        f"{CGROUP_PREFIX}{secrets.token_hex(4)}.scope",
        "org.freedesktop.systemd1",
    )
    call = [manager, "/org/freedesktop/systemd1", f"{manager}.Manager"]
    call += ["StartTransientUnit", "ssa(sv)a(sa(sv))", name, "fail", "2"]
    call += ["PIDs", "au", "1", str(os.getpid()), "Delegate", "b", "true", "0"]
    command = ["busctl", bus, f"--timeout={SYSTEMD_SCOPE_TIMEOUT_S:g}", "call", *call]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        return  # The user has no systemd instance, or it refused.
    deadline_s = time.monotonic() + SYSTEMD_SCOPE_TIMEOUT_S
    while (scope := hierarchy.cgroup_of(os.getpid())).name != name:
        if time.monotonic() > deadline_s:
            return
        time.sleep(SYSTEMD_SCOPE_POLL_INTERVAL_S)
    if "cpu" not in (scope / "cgroup.controllers").read_text().split():
        raise QuotaUnavailable("systemd does not delegate the CPU controller")
    # A cgroup can pass a controller on only while it has no processes of its own.
    (leaf := scope / "benchmark").mkdir()
    _move_to_cgroup([os.getpid()], leaf)
    (scope / "cgroup.subtree_control").write_text("+cpu")
