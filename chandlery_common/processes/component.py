"""A component: servers that run and fail together.

    component = Component("db1", "database", [server])
    component.attach(processes, meter)
    await component.start()

A component is running only while all its servers are. If one dies, the others are
killed, as if the machine had failed. The component counts as dead only when all its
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
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from chandlery.common.processes.children import (
    Child,
    Command,
    ControlError,
    Processes,
    StartError,
    SupervisionError,
    component_cgroup,
    describe_exit,
)
from chandlery.common.processes.meter import (
    MARK,
    Meter,
    is_stopped,
    program_of,
    read_table,
)

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0
READY_POLL_S = 0.03  # at first; then less often, since each check costs the server time
MAX_READY_POLL_S = 0.25
POLL_SLOWS_BY = 1.2
GONE_POLL_S = 0.01
PAUSE_POLL_S = 0.005
PAUSE_POLLS = 400
GONE_TIMEOUT_S = 20.0
LOG_TAIL = 1500  # characters shown when a server does not come up
POSIX = "/dev/shm/PostgreSQL."
SYSTEM_V = "/SYSV"
IPC_RMID = 0
_LIBC = ctypes.CDLL(None, use_errno=True)

RunJob = Callable[[Command], Awaitable[str]]
OnDead = Callable[["Component"], None]


class ServerProcess(Protocol):
    """One process, and its children, that the supervisor keeps running.

    On every start it calls `prepare`, `command`, `is_ready` until that is True, and
    `after_ready`; `prepare` and `after_ready` may find all done already.
    """

    @property
    def name(self) -> str:
        """Short name within its component: postgres, web, haproxy."""

    @property
    def stop_signal(self) -> signal.Signals:
        """The signal for an orderly shutdown."""

    @property
    def address(self) -> str:
        """host:port where others reach it, for display."""

    async def prepare(self, run: RunJob) -> None:
        """Create the files that the process needs, if missing."""

    def command(self) -> Command:
        """The command to execute now."""

    async def is_ready(self) -> bool:
        """True if it serves, not just runs."""

    async def after_ready(self) -> None:
        """Called after every start."""


class Program:
    """A command without preparation, ready as soon as it runs."""

    stop_signal = signal.SIGTERM

    def __init__(self, name: str, command: Command, address: str = "") -> None:
        self.name = name
        self.address = address
        self._command = command

    async def prepare(self, run: RunJob) -> None:
        """Nothing to do."""

    def command(self) -> Command:
        return self._command

    async def is_ready(self) -> bool:
        return True

    async def after_ready(self) -> None:
        """Nothing to do."""


@dataclass
class Segments:
    """Shared memory of PostgreSQL, by file and by System V id.

    It survives kill -9 and is only removed by the next start in the same folder, which
    may never come; and a real machine failure would lose it. So what processes have
    mapped is noted before they are killed, and removed afterwards. Other programs'
    memory is not touched. Source: proc_pid_maps(5) (a System V segment's inode is its
    id), shmctl(2).
    """

    files: set[Path] = field(default_factory=set)
    ids: set[int] = field(default_factory=set)

    def note(self, pids: Iterable[int]) -> None:
        """Add the segments that these processes have mapped."""
        for pid in pids:
            with contextlib.suppress(OSError):
                self._note_maps(Path(f"/proc/{pid}/maps").read_text())

    def _note_maps(self, text: str) -> None:
        for line in text.splitlines():
            # address, permissions, offset, device, inode, name
            words = line.split(maxsplit=5)
            name = words[5].removesuffix(" (deleted)") if len(words) == 6 else ""
            if name.startswith(POSIX):
                self.files.add(Path(name))
            elif name.startswith(SYSTEM_V):
                self.ids.add(int(words[4]))

    def remove(self) -> None:
        """Remove all of them; missing ones are ignored."""
        for file in self.files:
            with contextlib.suppress(OSError):
                os.unlink(file)
        for number in self.ids:
            _LIBC.shmctl(number, IPC_RMID, None)
        self.files.clear()
        self.ids.clear()


def _ignore(_: "Component") -> None:
    """Until somebody cares."""


class RunState(StrEnum):
    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


class Component:
    """Starts, stops, kills, pauses its servers, and notices when they die."""

    def __init__(self, name: str, role: str, servers: list[ServerProcess]) -> None:
        self.name = name
        self.role = role
        self.servers = servers
        self.state = RunState.STOPPED
        self.restarts = 0
        self.exit: str | None = None
        self.exit_code: int | None = None  # as of subprocess; None: it did not start
        self.lived_s = 0.0  # how long it last ran before it died
        self.failed_starts = 0  # since it last came up
        self.on_dead: OnDead = _ignore
        self._children: dict[str, Child] = {}
        self._started_at = 0.0
        self._changing = asyncio.Lock()

    def attach(self, processes: Processes, meter: Meter) -> None:
        """Connect it to its supervisor; call once, before anything else."""
        self._processes = processes
        self._meter = meter

    @property
    def pid(self) -> int | None:
        """The pid of its first server; None if it is not running."""
        for server in self.servers:
            child = self._children.get(server.name)
            if child is not None:
                return child.pid
        return None

    @property
    def uptime_s(self) -> float:
        running = self.state in {RunState.RUNNING, RunState.PAUSED}
        return time.monotonic() - self._started_at if running else 0.0

    async def start(self) -> None:
        """Start all servers in order, each ready before the next; StartError on
        failure."""
        async with self._changing:
            if self.state in {RunState.RUNNING, RunState.PAUSED}:
                return
            self.state = RunState.STARTING
            try:
                for server in self.servers:
                    await self._start_server(server)
            except Exception as error:
                # On any error, stop the servers that were already started.
                await self._kill_tree()
                self.failed_starts += 1
                self._become_dead(f"did not start: {error}".splitlines()[0][:200])
                if isinstance(error, SupervisionError):
                    raise
                raise StartError(f"{self.name}: {error}") from error
            # An earlier one may have died meanwhile.
            if any(child.exited.done() for child in self._children.values()):
                self.failed_starts += 1
                await self._bury()
                raise StartError(f"{self.name}: a server died while starting")
            self.state = RunState.RUNNING
            self.failed_starts = 0
            self._started_at = time.monotonic()

    async def stop(self, hand_over: bool = True) -> None:
        """Stop in reverse order; SIGKILL after a timeout.

        `hand_over=False` means that no other component needs it any more, so that a
        server with a `quit_signal` can skip draining or releasing a lease.
        """
        async with self._changing:
            was_paused = self.state is RunState.PAUSED
            self.state = RunState.STOPPED
            if was_paused:
                self._signal_tree(signal.SIGCONT)
            for server in reversed(self.servers):
                child = self._children.get(server.name)
                if child is not None:
                    number = server.stop_signal
                    if not hand_over:
                        number = getattr(server, "quit_signal", number)
                    await self._stop_child(child, number)
            await self._kill_tree()

    async def kill(self) -> None:
        """SIGKILL all processes of the component at once."""
        async with self._changing:
            if self.state in {RunState.STOPPED, RunState.DEAD}:
                return
            await self._kill_tree()
            self._become_dead(code=-signal.SIGKILL)

    def kill_process(self, program: str) -> int:
        """SIGKILL only the topmost processes of this program, such as `postgres` below
        its agent; returns their pid. ControlError if there is none."""
        pids = self._meter.tree(self.name)
        table = read_table()
        named = [pid for pid in pids if pid in table and program_of(pid) == program]
        tops = [pid for pid in named if table[pid].parent not in named]
        if not tops:
            raise ControlError(f"{self.name} runs no process '{program[:40]}'")
        os.kill(tops[0], signal.SIGKILL)
        return tops[0]

    async def pause(self) -> None:
        """SIGSTOP all processes, which keep their connections.

        Returns when all have stopped, which may take a moment on a busy machine; a
        process blocked on its disk may take longer and is not awaited.
        """
        if self.state is RunState.RUNNING:
            tree = self._meter.tree(self.name)
            _signal_all(tree, signal.SIGSTOP)
            self.state = RunState.PAUSED
            for _ in range(PAUSE_POLLS):
                if all(map(is_stopped, tree)):
                    break
                await asyncio.sleep(PAUSE_POLL_S)

    def resume(self) -> None:
        """SIGCONT all processes."""
        if self.state is RunState.PAUSED:
            self._signal_tree(signal.SIGCONT)
            self.state = RunState.RUNNING

    async def _start_server(self, server: ServerProcess) -> None:
        await server.prepare(self._processes.run)
        command = server.command()
        env = {**command.env, MARK: self._meter.mark(self.name)}
        cgroup = component_cgroup(self.name)
        child = self._processes.start(replace(command, env=env, cgroup=cgroup))
        self._meter.adopt(self.name, child.pid)
        self._children[server.name] = child
        child.exited.add_done_callback(lambda _: self._on_exit(child))
        # Some servers need longer, for recovery or an election.
        timeout_s = getattr(server, "start_timeout_s", START_TIMEOUT_S)
        deadline = time.monotonic() + timeout_s
        pause_s = READY_POLL_S
        while not await server.is_ready():
            if child.exited.done() or time.monotonic() > deadline:
                how = (
                    f"ended with {describe_exit(child.exited.result())}"
                    if child.exited.done()
                    else f"was not ready after {timeout_s:.0f} s"
                )
                tail = ""
                if command.log is not None and command.log.exists():
                    tail = command.log.read_text(errors="replace")[-LOG_TAIL:]
                raise StartError(
                    f"{self.name}: {server.name} at {server.address} {how}; "
                    f"log {command.log}:\n{tail.strip()}"
                )
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * POLL_SLOWS_BY, MAX_READY_POLL_S)
        await server.after_ready()

    def _on_exit(self, child: Child) -> None:
        """A server died: the component fails, unless it is being started or stopped."""
        if self._changing.locked() or self.state not in {
            RunState.RUNNING,
            RunState.PAUSED,
        }:
            return
        self._burial = asyncio.get_running_loop().create_task(self._die(child))

    async def _die(self, child: Child) -> None:
        async with self._changing:
            if self.state in {RunState.RUNNING, RunState.PAUSED}:
                await self._bury()

    async def _bury(self) -> None:
        codes = [
            child.exited.result()
            for child in self._children.values()
            if child.exited.done()
        ]
        await self._kill_tree()
        self._become_dead(code=codes[0] if codes else -signal.SIGKILL)

    def _become_dead(self, how: str = "", code: int | None = None) -> None:
        self.exit = how if code is None else describe_exit(code)
        self.exit_code = code
        self.lived_s = self.uptime_s
        self.state = RunState.DEAD
        self.on_dead(self)

    async def _stop_child(self, child: Child, number: signal.Signals) -> None:
        if child.exited.done():
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.pid, number)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await asyncio.shield(child.exited)

    async def _kill_tree(self) -> None:
        """Kill until no process of the component is left, orphans included."""
        deadline = time.monotonic() + GONE_TIMEOUT_S
        memory = Segments()
        while pids := self._meter.tree(self.name):
            memory.note(pids)
            _signal_all(pids, signal.SIGKILL)
            self._processes.reap()
            if time.monotonic() > deadline:
                raise StartError(f"{self.name}: processes survive SIGKILL")
            await asyncio.sleep(GONE_POLL_S)
        # Only zombies are left; their counters are added when they are reaped.
        self._processes.reap()
        self._children.clear()
        memory.remove()

    def _signal_tree(self, number: signal.Signals) -> None:
        """Signal every live process of the component."""
        _signal_all(self._meter.tree(self.name), number)


def _signal_all(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
