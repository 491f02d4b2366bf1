"""Measures each component's CPU time, memory and disk I/O, including exited processes.

    meter = ResourceMeter()
    with ProcessManager(meter.on_process_exit): ...
    meter.sample_processes()
    meter.usage("db1").cpu_seconds

The kernel's counters for a process disappear when it exits, and PostgreSQL forks a
process for every connection. The meter therefore keeps totals that cover every process
that a component ever ran. Live processes are read from /proc, or with psutil outside
Linux, and their counters include their reaped children. Exited processes report their
CPU time through wait4. Their disk I/O is known only up to the last sample.

The number of bytes written is the smaller of two counters in /proc/PID/io:
`write_bytes` (dirtied pages) and `wchar` (bytes passed to write calls). `write_bytes`
alone can be far too high on file systems with large folios, where dirtying a single
page counts as writing a whole folio (a megabyte of a WAL segment, for example).

An orphaned process, such as PostgreSQL started by Patroni, is matched to its component
by the environment variable CHANDLERY_COMPONENT.

Source: proc_pid_stat(5), proc_pid_io(5), wait4(2).
"""

import os
import resource
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import psutil

IS_LINUX = sys.platform == "linux"
CLOCK_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
MEMORY_PAGE_BYTES = os.sysconf("SC_PAGESIZE")
USAGE_SAMPLE_INTERVAL_S = 2.0
# The supervisor sets this environment variable in every process that it starts, to
# identify the process later. The value is "DATA_DIRECTORY:COMPONENT_NAME".
COMPONENT_TAG_ENV_VAR = "CHANDLERY_COMPONENT"


@dataclass(frozen=True)
class ResourceUsage:
    """Resource totals since the supervisor started. `rss_bytes` is a current value."""

    cpu_seconds: float = 0.0
    # Resident memory in bytes. Private memory is summed over all processes. Shared
    # memory is counted only once, using the largest value of any process.
    rss_bytes: int = 0
    read_bytes: int = 0
    write_bytes: int = 0

    def __add__(self, other: ResourceUsage) -> ResourceUsage:
        return ResourceUsage(
            self.cpu_seconds + other.cpu_seconds,
            self.rss_bytes + other.rss_bytes,
            self.read_bytes + other.read_bytes,
            self.write_bytes + other.write_bytes,
        )


@dataclass(frozen=True)
class ProcStat:
    """The fields of /proc/PID/stat that the meter uses."""

    parent_pid: int
    cpu_seconds: float  # This includes the CPU time of reaped children.
    # True if the process has exited but has not been reaped yet.
    has_exited: bool = False


class ResourceMeter:
    """Attributes processes to components and sums their resource usage."""

    def __init__(self, folder: str = "") -> None:
        """Create a resource meter.

        `folder` is the supervisor's data directory. The meter uses this path to
        distinguish this supervisor's processes from those of other supervisors.
        """
        self._supervisor_data_dir = folder
        self._child_pids_by_component: dict[str, set[int]] = defaultdict(set)
        self._component_by_pid: dict[int, str] = {}
        self._usage_by_pid: dict[int, ResourceUsage] = {}
        self._shared_memory_bytes_by_pid: dict[int, int] = {}
        self._exited_usage_by_component: dict[str, ResourceUsage] = defaultdict(
            ResourceUsage
        )

    def track_child(self, name: str, pid: int) -> None:
        """Assign a new direct child process to the component `name`."""
        self._child_pids_by_component[name].add(pid)
        self._component_by_pid[pid] = name

    def on_process_exit(self, pid: int, usage: resource.struct_rusage) -> None:
        """Add a reaped process's counters to the totals of its component."""
        name = self._component_by_pid.pop(pid, None)
        last = self._usage_by_pid.pop(pid, ResourceUsage())
        self._shared_memory_bytes_by_pid.pop(pid, None)
        if name is None:
            return
        self._child_pids_by_component[name].discard(pid)
        self._exited_usage_by_component[name] += ResourceUsage(
            usage.ru_utime + usage.ru_stime, 0, last.read_bytes, last.write_bytes
        )

    def sample_processes(self) -> dict[int, ProcStat]:
        """Read /proc once, to discover new descendants and update all counters."""
        table = read_process_table()
        children: dict[int, list[int]] = defaultdict(list)
        for pid, stat in table.items():
            children[stat.parent_pid].append(pid)
        self._assign_orphans_to_components(table)
        for name in list(self._child_pids_by_component):
            for pid in self._component_pids(name, table, children):
                self._component_by_pid[pid] = name
                last = self._usage_by_pid.get(pid, ResourceUsage())
                self._usage_by_pid[pid], self._shared_memory_bytes_by_pid[pid] = (
                    _read_process_usage(pid, table[pid], last)
                )
        for pid in [pid for pid in self._usage_by_pid if pid not in table]:
            # This process has exited and was reaped by its parent. Drop its entry,
            # because its usage is now included in the parent's counters.
            self._usage_by_pid.pop(pid)
            self._shared_memory_bytes_by_pid.pop(pid, None)
            if (
                self._component_by_pid.get(pid)
                and pid not in self._all_direct_child_pids()
            ):
                self._component_by_pid.pop(pid)
        return table

    def scan_component_pids(self, name: str) -> list[int]:
        """Scan the process table and return the pids of a component's live processes,
        including orphans.
        """
        table = self.sample_processes()
        return [
            pid
            for pid, owner in self._component_by_pid.items()
            if owner == name and pid in table and not table[pid].has_exited
        ]

    def last_sampled_pids(self, name: str) -> list[int]:
        """Return a component's pids from the last sample, including orphans."""
        return [
            pid for pid in self._usage_by_pid if self._component_by_pid.get(pid) == name
        ]

    def component_usage(self, name: str) -> ResourceUsage:
        """Return a component's resource totals as of the last sample."""
        pids = self.last_sampled_pids(name)
        # Count shared memory only once, because all PostgreSQL backend processes map
        # the same shared buffers.
        shared_bytes = max(
            (self._shared_memory_bytes_by_pid.get(pid, 0) for pid in pids),
            default=0,
        )
        live_usages = (self._usage_by_pid[pid] for pid in pids)
        return sum(
            live_usages,
            self._exited_usage_by_component[name]
            + ResourceUsage(rss_bytes=shared_bytes),
        )

    def component_tag(self, name: str) -> str:
        """Return the value of the environment variable CHANDLERY_COMPONENT, which
        identifies a component's processes.
        """
        return f"{self._supervisor_data_dir}:{name}"

    def _assign_orphans_to_components(self, table: Mapping[int, ProcStat]) -> None:
        """Assign adopted orphan processes to their components (groups of servers).

        Each orphan's environment variable CHANDLERY_COMPONENT names its component.
        """
        for pid, stat in table.items():
            if (
                stat.parent_pid == os.getpid()
                and pid not in self._component_by_pid
                and not stat.has_exited
            ):
                folder, _, name = read_component_tag(pid).rpartition(":")
                if (
                    folder == self._supervisor_data_dir
                    and name in self._child_pids_by_component
                ):
                    self._component_by_pid[pid] = name

    def _all_direct_child_pids(self) -> set[int]:
        return (
            set().union(*self._child_pids_by_component.values())
            if self._child_pids_by_component
            else set()
        )

    def _component_pids(
        self,
        name: str,
        table: Mapping[int, ProcStat],
        children: Mapping[int, Iterable[int]],
    ) -> list[int]:
        owned_pids = [
            pid for pid, owner in self._component_by_pid.items() if owner == name
        ]
        queue = [
            pid for pid in owned_pids if pid in table and not table[pid].has_exited
        ]
        seen = set(owned_pids)
        for pid in queue:  # The list grows during the iteration (breadth-first search).
            new_pids = [
                child
                for child in children.get(pid, ())
                if child not in seen and not table[child].has_exited
            ]
            seen.update(new_pids)
            queue.extend(new_pids)
        return queue


def read_process_table() -> dict[int, ProcStat]:
    """Return the process table: all processes on Linux, and only this process's
    descendants elsewhere. Processes that exit during the scan are left out.
    """
    table: dict[int, ProcStat] = {}
    if not IS_LINUX:
        for process in psutil.Process().children(recursive=True):
            # Skip a process that has just exited. On systems other than Linux, psutil
            # raises an error for it.
            with suppress(psutil.Error):
                times = process.cpu_times()
                table[process.pid] = ProcStat(process.ppid(), times.user + times.system)
        return table
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            stat = _read_proc_stat(entry)
            if stat is not None:
                table[int(entry)] = stat
    return table


def is_process_alive(pid: int) -> bool:
    """Return True if any thread of the process is still running."""
    try:
        process = psutil.Process(pid)
        return not _have_all_threads_exited(
            process.status() in _EXITED_PROCESS_STATUSES, process.num_threads()
        )
    except psutil.NoSuchProcess:
        return False
    # Outside Linux, the threads of another user's process cannot be counted.
    except psutil.AccessDenied:
        return _process_status(pid) not in _EXITED_PROCESS_STATUSES


def _have_all_threads_exited(is_zombie: bool, threads: int) -> bool:
    """Return True if all threads of a process have exited.

    Linux reports a process as a zombie as soon as its main thread exits. Until the last
    thread exits, it keeps its ports, locks and children, and cannot be reaped.
    """
    return is_zombie and threads <= 1


def is_process_paused_or_exited(pid: int) -> bool:
    """Return True if the process is stopped (as by SIGSTOP) or has exited."""
    return _process_status(pid) in {
        psutil.STATUS_STOPPED,
        psutil.STATUS_TRACING_STOP,
        *_EXITED_PROCESS_STATUSES,
    }


_EXITED_PROCESS_STATUSES = (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)


def _process_status(pid: int) -> str:
    try:
        return str(psutil.Process(pid).status())
    except psutil.Error:
        return str(psutil.STATUS_DEAD)


def executable_name(pid: int) -> str:
    """Return the name of a process's executable, or "" if the process is gone."""
    try:
        return os.path.basename(os.readlink(f"/proc/{pid}/exe"))
    except OSError:
        return ""


def read_component_tag(pid: int) -> str:
    """Return the value of the environment variable CHANDLERY_COMPONENT in the given
    process, or "" if it is not set.
    """
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            entries = file.read().split(b"\0")
    except OSError:
        return ""
    prefix = COMPONENT_TAG_ENV_VAR.encode() + b"="
    values = [entry[len(prefix) :] for entry in entries if entry.startswith(prefix)]
    return os.fsdecode(values[0]) if values else ""


def _read_proc_stat(pid: str) -> ProcStat | None:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            line = file.read()
    except OSError:
        return None
    # The command name may contain spaces and parentheses, so parse the fields after the
    # last closing parenthesis.
    fields = line[line.rindex(b")") + 2 :].split()
    ticks = sum(int(field) for field in fields[11:15])
    has_exited = _have_all_threads_exited(
        fields[0] in (b"Z", b"X"), threads=int(fields[17])
    )
    return ProcStat(int(fields[1]), ticks / CLOCK_TICKS_PER_SECOND, has_exited)


def _read_process_usage(
    pid: int, stat: ProcStat, last: ResourceUsage
) -> tuple[ResourceUsage, int]:
    """Return a live process's usage and, separately, its shared memory in bytes."""
    resident = shared = 0
    read_bytes = last.read_bytes
    write_bytes = last.write_bytes
    if not IS_LINUX:
        with suppress(psutil.Error):
            resident = psutil.Process(pid).memory_info().rss
        return ResourceUsage(stat.cpu_seconds, resident), 0
    # Ignore errors when reading /proc. They occur if the process has exited or is
    # exiting, or if the kernel has no I/O accounting.
    with suppress(OSError, KeyError):
        with open(f"/proc/{pid}/statm", "rb") as file:
            resident, shared = (
                int(n) * MEMORY_PAGE_BYTES for n in file.read().split()[1:3]
            )
        with open(f"/proc/{pid}/io", "rb") as file:
            counters = dict(line.split(b": ") for line in file.read().splitlines())
        read_bytes = int(counters[b"read_bytes"])
        write_bytes = min(int(counters[b"write_bytes"]), int(counters[b"wchar"]))
    return ResourceUsage(
        stat.cpu_seconds, resident - shared, read_bytes, write_bytes
    ), shared
