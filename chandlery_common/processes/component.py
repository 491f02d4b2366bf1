"""A component: a group of servers that run and fail together.

    component = Component("db1", "database", [server])
    component.attach_to_supervisor(processes, meter)
    await component.start()

A component is running only while all its servers are. If one exits, the others are
killed, as if the machine had failed. The component counts as dead only after all its
processes are reaped and their shared memory is removed, so that a restart cannot
conflict with leftovers.

States: stopped -> starting -> running <-> paused; any -> dead -> starting.
"""

import asyncio
import contextlib
import ctypes
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from chandlery.common.log_files import LogTail
from chandlery.common.processes.children import (
    ChildProcess,
    Command,
    ControlRequestError,
    CpuLimit,
    ProcessManager,
    ProcessStartError,
    SupervisionError,
    component_cgroup,
    describe_exit,
)
from chandlery.common.processes.meter import (
    COMPONENT_TAG_ENV_VAR,
    ResourceMeter,
    executable_name,
    is_process_paused_or_exited,
    read_process_table,
)

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
# Initial interval between readiness checks of a starting server. The interval then
# grows, because each check takes CPU time away from the server.
READY_POLL_INTERVAL_S = 0.03
MAX_READY_POLL_INTERVAL_S = 0.25
POLL_BACKOFF_FACTOR = 1.2
EXIT_POLL_INTERVAL_S = 0.01
PAUSE_POLL_INTERVAL_S = 0.005
MAX_POLLS_TO_CONFIRM_PAUSE = 400
EXIT_AFTER_SIGKILL_TIMEOUT_S = 20.0
# A start error shows this many characters from the end of the server's log.
LOG_TAIL_CHARS = 1500
POSTGRES_SHM_PATH_PREFIX = "/dev/shm/PostgreSQL."
SYSV_SHM_PATH_PREFIX = "/SYSV"
IPC_RMID = 0
_LIBC = ctypes.CDLL(None, use_errno=True)

CommandRunner = Callable[[Command], Awaitable[str]]
FailureCallback = Callable[["Component"], None]


class ServerProcess(Protocol):
    """A server process, with its children, that the supervisor keeps running.

    On every start, the supervisor calls `prepare`, runs `command`, polls `is_ready`
    until it returns True, and calls `after_ready`. `prepare` and `after_ready` must be
    idempotent. `is_ready` may raise ProcessStartError if waiting cannot help.
    """

    @property
    def name(self) -> str:
        """The server's name within its component, such as postgres or haproxy."""

    @property
    def stop_signal(self) -> signal.Signals:
        """The signal that shuts the server down gracefully."""

    @property
    def address(self) -> str:
        """The host:port at which clients reach the server, for display only."""

    async def prepare(self, run: CommandRunner) -> None:
        """Create the files that the process needs, if missing."""

    def command(self) -> Command:
        """Return the command that starts the server."""

    async def is_ready(self) -> bool:
        """Return True once the server can serve requests."""

    async def after_ready(self) -> None:
        """Finish any setup that needs a running server. Called after every start."""


class ImmediatelyReadyServer:
    """A server that needs no preparation and is ready as soon as it has started."""

    stop_signal = signal.SIGTERM

    def __init__(self, name: str, command: Command, address: str = "") -> None:
        self.name = name
        self.address = address
        self._command = command

    async def prepare(self, run: CommandRunner) -> None:
        """Do nothing, because the program needs no files."""

    def command(self) -> Command:
        return self._command

    async def is_ready(self) -> bool:
        return True

    async def after_ready(self) -> None:
        """Do nothing, because the program needs no setup."""


@dataclass
class SharedMemorySegments:
    """The shared memory segments of a PostgreSQL server: POSIX files and
    System V ids.

    These segments survive kill -9. PostgreSQL removes them only on its next start in
    the same data directory, which may never happen. To avoid a leak, the supervisor
    records a server's segments before killing it, and removes them afterwards. The
    shared memory of other programs is not touched.

    Source: proc_pid_maps(5) (a System V segment's inode is its id), shmctl(2).
    """

    posix_files: set[Path] = field(default_factory=set)
    sysv_ids: set[int] = field(default_factory=set)

    def record_mapped_segments(self, pids: Iterable[int]) -> None:
        """Record the shared memory segments that the given processes have mapped."""
        for pid in pids:
            with contextlib.suppress(OSError):
                self._record_segments_in_proc_maps(
                    Path(f"/proc/{pid}/maps").read_text()
                )

    def _record_segments_in_proc_maps(self, text: str) -> None:
        for line in text.splitlines():
            # The columns are address, permissions, offset, device, inode and name.
            columns = line.split(maxsplit=5)
            name = columns[5].removesuffix(" (deleted)") if len(columns) == 6 else ""
            if name.startswith(POSTGRES_SHM_PATH_PREFIX):
                self.posix_files.add(Path(name))
            elif name.startswith(SYSV_SHM_PATH_PREFIX):
                self.sysv_ids.add(int(columns[4]))

    def remove_recorded_segments(self) -> None:
        """Remove all recorded segments, ignoring any that no longer exist."""
        for file in self.posix_files:
            with contextlib.suppress(OSError):
                os.unlink(file)
        for shm_id in self.sysv_ids:
            _LIBC.shmctl(shm_id, IPC_RMID, None)
        self.posix_files.clear()
        self.sysv_ids.clear()


def _ignore_component_failure(_: Component) -> None:
    """Do nothing. This is the default `on_failure` callback."""


class RunState(StrEnum):
    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


class Component:
    """Starts, stops, kills and pauses a group of servers, and detects their exit."""

    def __init__(self, name: str, role: str, servers: list[ServerProcess]) -> None:
        self.name = name
        self.role = role
        self.server_processes = servers
        self.state = RunState.STOPPED
        self.restart_count = 0
        self.exit_description: str | None = None
        # Return code of the server process that caused the last failure. As in
        # `subprocess`, a negative code means a signal. The value is None after a failed
        # start.
        self.exit_code: int | None = None
        # Seconds for which the component ran before its most recent failure.
        self.last_uptime_s = 0.0
        self.consecutive_failed_starts = 0  # Number of consecutive failed starts.
        self.cpu_limit = CpuLimit()  # It applies to every process started from now on.
        self.on_failure: FailureCallback = _ignore_component_failure
        self._children: dict[str, ChildProcess] = {}
        self._started_at_s = 0.0
        self._state_lock = asyncio.Lock()
        self._starting_server: ServerProcess | None = None
        self._start_log = LogTail(None)

    def attach_to_supervisor(
        self, processes: ProcessManager, meter: ResourceMeter
    ) -> None:
        """Give the component the supervisor's process launcher and resource meter. Call
        this once, before starting the component.
        """
        self._process_manager = processes
        self._resource_meter = meter

    @property
    def pid(self) -> int | None:
        """The pid of the first server, or None if the component is not running."""
        for server in self.server_processes:
            child = self._children.get(server.name)
            if child is not None:
                return child.pid
        return None

    @property
    def uptime_s(self) -> float:
        is_running = self.state in {RunState.RUNNING, RunState.PAUSED}
        return time.monotonic() - self._started_at_s if is_running else 0.0

    async def start(self) -> None:
        """Start the servers in order, waiting until each is ready before starting the
        next. Raises ProcessStartError.
        """
        async with self._state_lock:
            if self.state in {RunState.RUNNING, RunState.PAUSED}:
                return
            self.state = RunState.STARTING
            await self._start_servers(self.server_processes)
            self._started_at_s = time.monotonic()

    @contextlib.asynccontextmanager
    async def without(self, servers: Sequence[ServerProcess]) -> AsyncIterator[None]:
        """Stop some servers for the duration of the block, while the others continue.

        Nothing else can start or stop the component meanwhile. Raises
        ControlRequestError if it is not running, and ProcessStartError.
        """
        async with self._state_lock:
            if self.state is not RunState.RUNNING:
                raise ControlRequestError(f"{self.name} is {self.state}")
            for server in servers:
                child = self._children[server.name]
                signum = getattr(server, "quit_signal", server.stop_signal)
                await self._stop_child(child, signum)
                await self._stop_child(child, signal.SIGKILL)
            try:
                yield
            finally:
                task = asyncio.current_task()
                # A cancellation means that everything is being shut down.
                if task is not None and not task.cancelling():
                    self.state = RunState.STARTING
                    await self._start_servers(servers)

    async def _start_servers(self, servers: Sequence[ServerProcess]) -> None:
        try:
            for server in servers:
                await self._start_server(server)
        except Exception as error:
            # On any error, stop the servers that were already started.
            await self._kill_process_tree()
            self.consecutive_failed_starts += 1
            self._mark_dead(f"did not start: {error}".splitlines()[0][:200])
            if isinstance(error, SupervisionError):
                raise
            raise ProcessStartError(f"{self.name}: {error}") from error
        # A server that started earlier may have exited in the meantime.
        if any(child.exit_code_future.done() for child in self._children.values()):
            self.consecutive_failed_starts += 1
            await self._clean_up_after_exit()
            raise ProcessStartError(f"{self.name}: a server died while starting")
        self.state = RunState.RUNNING
        self.consecutive_failed_starts = 0

    def describe_pending_start(self) -> str:
        """Say which server a start is waiting for, and give its last error."""
        server = self._starting_server
        if server is None:
            return f"{self.name}: it waits for other components"
        text = f"{self.name}: {server.name} at {server.address} is not ready"
        if error := self._start_log.last_error():
            text += f"; last error: {error}"
        return f"{text}; log {self._start_log.path}" if self._start_log.path else text

    async def stop(self, hand_over: bool = True) -> None:
        """Stop the servers in reverse start order, and kill any that do not exit in
        time.

        Pass `hand_over=False` for a faster stop if nothing depends on these servers any
        more. Servers that define a `quit_signal` then get that signal. They exit
        without draining connections or transferring leadership.
        """
        async with self._state_lock:
            was_paused = self.state is RunState.PAUSED
            self.state = RunState.STOPPED
            if was_paused:
                self._signal_process_tree(signal.SIGCONT)
            for server in reversed(self.server_processes):
                child = self._children.get(server.name)
                if child is not None:
                    signum = server.stop_signal
                    if not hand_over:
                        signum = getattr(server, "quit_signal", signum)
                    await self._stop_child(child, signum)
            await self._kill_process_tree()

    async def kill(self) -> None:
        """Send SIGKILL to all processes of the component."""
        async with self._state_lock:
            if self.state in {RunState.STOPPED, RunState.DEAD}:
                return
            await self._kill_process_tree()
            self._mark_dead(code=-signal.SIGKILL)

    def kill_process_by_name(self, program: str) -> int:
        """Send SIGKILL to the main process of the executable named `program`, and
        return its pid.

        For example, this can kill `postgres` while Patroni, which manages it, keeps
        running. Raises ControlRequestError if the component has no such process.
        """
        pids = self._resource_meter.scan_component_pids(self.name)
        table = read_process_table()
        matching_pids = [
            pid for pid in pids if pid in table and executable_name(pid) == program
        ]
        root_pids = [
            pid for pid in matching_pids if table[pid].parent_pid not in matching_pids
        ]
        if not root_pids:
            raise ControlRequestError(f"{self.name} runs no process '{program[:40]}'")
        os.kill(root_pids[0], signal.SIGKILL)
        return root_pids[0]

    async def pause(self) -> None:
        """Send SIGSTOP to all processes. Their connections stay open.

        Wait up to two seconds for the processes to stop, which can take a moment on a
        busy machine. A process that is blocked on disk I/O may stop later.
        """
        if self.state is RunState.RUNNING:
            self.state = RunState.PAUSED
            await self._freeze_process_tree()

    def resume(self) -> None:
        """Send SIGCONT to all processes of a paused component."""
        if self.state is RunState.PAUSED:
            self._signal_process_tree(signal.SIGCONT)
            self.state = RunState.RUNNING

    async def _start_server(self, server: ServerProcess) -> None:
        self._starting_server = server
        self._start_log = LogTail(None)
        await server.prepare(self._run_within_cpu_limit)
        command = server.command()
        self._start_log = LogTail(command.log_path)
        env = {
            **command.env,
            COMPONENT_TAG_ENV_VAR: self._resource_meter.component_tag(self.name),
        }
        cgroup = component_cgroup(self.name)
        child = self._process_manager.start_child(
            replace(command, env=env, cgroup=cgroup, cpu_limit=self.cpu_limit)
        )
        self._resource_meter.track_child(self.name, child.pid)
        self._children[server.name] = child
        child.exit_code_future.add_done_callback(lambda _: self._on_server_exit(child))
        # Some servers set a longer timeout to allow for crash recovery or a leader
        # election.
        timeout_s = getattr(server, "start_timeout_s", START_TIMEOUT_S)
        deadline = time.monotonic() + timeout_s
        interval_s = READY_POLL_INTERVAL_S
        while not await server.is_ready():
            # Some servers know a cause of an early exit that `prepare` can remove.
            may_retry = getattr(server, "is_worth_restarting", None)
            if child.exit_code_future.done() and may_retry and await may_retry():
                await self._start_server(server)
                return
            if child.exit_code_future.done() or time.monotonic() > deadline:
                cause = (
                    f"ended with {describe_exit(child.exit_code_future.result())}"
                    if child.exit_code_future.done()
                    else f"was not ready after {timeout_s:.0f} s"
                )
                tail = self._start_log.text()[-LOG_TAIL_CHARS:]
                error = self._start_log.last_error()
                if error not in " ".join(tail.split()):
                    tail += f"\nlast error: {error}"
                raise ProcessStartError(
                    f"{self.name}: {server.name} at {server.address} {cause}; "
                    f"log {command.log_path}:\n{tail.strip()}"
                )
            await asyncio.sleep(interval_s)
            interval_s = min(
                interval_s * POLL_BACKOFF_FACTOR, MAX_READY_POLL_INTERVAL_S
            )
        await server.after_ready()

    async def _run_within_cpu_limit(self, command: Command) -> str:
        limited = replace(command, cpu_limit=self.cpu_limit)
        return await self._process_manager.run_to_completion(limited)

    def _on_server_exit(self, child: ChildProcess) -> None:
        """Handle the unexpected exit of a server process.

        Kill all other processes in the same group of servers, and mark the group as
        dead. Do nothing if the group is being started or stopped.
        """
        if self._state_lock.locked() or self.state not in {
            RunState.RUNNING,
            RunState.PAUSED,
        }:
            return
        self._crash_handler_task = asyncio.get_running_loop().create_task(
            self._handle_crash(child)
        )

    async def _handle_crash(self, child: ChildProcess) -> None:
        async with self._state_lock:
            if self.state in {RunState.RUNNING, RunState.PAUSED}:
                await self._clean_up_after_exit()

    async def _clean_up_after_exit(self) -> None:
        codes = [
            child.exit_code_future.result()
            for child in self._children.values()
            if child.exit_code_future.done()
        ]
        await self._kill_process_tree()
        self._mark_dead(code=codes[0] if codes else -signal.SIGKILL)

    def _mark_dead(self, cause: str = "", code: int | None = None) -> None:
        self.exit_description = cause if code is None else describe_exit(code)
        self.exit_code = code
        self.last_uptime_s = self.uptime_s
        self.state = RunState.DEAD
        self.on_failure(self)

    async def _stop_child(self, child: ChildProcess, signum: signal.Signals) -> None:
        if child.exit_code_future.done():
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.pid, signum)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await asyncio.shield(child.exit_code_future)

    async def _kill_process_tree(self) -> None:
        """Kill the component's processes, including orphans, until none is left."""
        deadline = time.monotonic() + EXIT_AFTER_SIGKILL_TIMEOUT_S
        segments = SharedMemorySegments()
        while pids := await self._freeze_process_tree():
            segments.record_mapped_segments(pids)
            _signal_processes(pids, signal.SIGKILL)
            self._process_manager.reap_exited_children()
            if time.monotonic() > deadline:
                raise ProcessStartError(f"{self.name}: processes survive SIGKILL")
            await asyncio.sleep(EXIT_POLL_INTERVAL_S)
        # All of the component's processes have exited. Reap the remaining zombies,
        # which also records their CPU time.
        self._process_manager.reap_exited_children()
        self._children.clear()
        segments.remove_recorded_segments()

    async def _freeze_process_tree(self) -> list[int]:
        """Send SIGSTOP to every live process of the component, and return their pids.

        A process may fork between a scan and the moment when it stops. If it were
        killed then, its child could not be found, because PostgreSQL overwrites its
        environment. The scan is therefore repeated after the processes have stopped.
        """
        state = self.state
        frozen: list[int] = []
        while True:
            pids = self._resource_meter.scan_component_pids(self.name)
            if set(pids) <= set(frozen):
                return pids
            _signal_processes(pids, signal.SIGSTOP)
            frozen = pids
            for _ in range(MAX_POLLS_TO_CONFIRM_PAUSE):
                if all(map(is_process_paused_or_exited, pids)):
                    break
                await asyncio.sleep(PAUSE_POLL_INTERVAL_S)
                if self.state is not state:  # Another request has resumed or ended it.
                    return pids

    def _signal_process_tree(self, signum: signal.Signals) -> None:
        """Signal every live process of the component."""
        _signal_processes(self._resource_meter.scan_component_pids(self.name), signum)


def _signal_processes(pids: list[int], signum: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)
