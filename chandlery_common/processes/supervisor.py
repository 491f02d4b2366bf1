"""A supervisor that starts components, restarts them and serves a control socket.

    supervisor = ComponentSupervisor(Processes(meter.on_death), meter, AlwaysRestart())
    supervisor.adopt(Component("server", "web", [server]))
    stopped = await supervisor.supervise(DIR / "control.sock", on_ready)

The blockchain network and the centralized shop each subclass `ComponentSupervisor` to
define their own start order and log messages.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Protocol

from chandlery.common import log_files
from chandlery.common.processes.children import (
    ControlError,
    Processes,
    StartError,
    SupervisionError,
)
from chandlery.common.processes.component import (
    GONE_POLL_S,
    GONE_TIMEOUT_S,
    Component,
    RunState,
)
from chandlery.common.processes.control import ControlServer
from chandlery.common.processes.meter import (
    SAMPLE_INTERVAL_S,
    Meter,
    is_alive,
    read_mark,
    read_table,
)

Say = Callable[[str], None]

RESTART_AFTER_S = 1.0
MAX_BACKOFF_S = 30.0
MAX_CRASHES_IN_A_ROW = 5
STEADY_AFTER_S = 30.0
REFUSALS = (2, 3, 4)


class RestartPolicy(Protocol):
    """Decides whether and when a failed component is restarted.

    A `kill` request on the control socket overrides the policy if it specifies a delay.
    """

    def delay_s(self, component: Component) -> float | None:
        """Return the delay before the restart, or None to leave the component down."""


class AlwaysRestart:
    """Restarts after one second, with exponential backoff while starts fail."""

    def delay_s(self, component: Component) -> float | None:
        return min(RESTART_AFTER_S * 2.0**component.failed_starts, MAX_BACKOFF_S)


class RestartCrashed:
    """A restart policy that restarts a crashed component after one second.

    The component is not restarted in these cases:

    - It exited with code 0 or by SIGKILL, which is assumed to be intentional. Pass
      `killed_too=True` to restart it anyway.
    - It has crashed too many times in a row.
    - It exited with code 2 (usage error), 3 (unsafe operation) or 4 (storage error). A
      restart would not fix these problems.
    """

    def __init__(self, killed_too: bool = False) -> None:
        self._killed_too = killed_too
        self._crashes: Counter[str] = Counter()

    def delay_s(self, component: Component) -> float | None:
        if component.lived_s > STEADY_AFTER_S:
            del self._crashes[component.name]
        self._crashes[component.name] += 1
        code = component.exit_code
        if code in REFUSALS or self._crashes[component.name] > MAX_CRASHES_IN_A_ROW:
            return None
        if code in (0, -signal.SIGKILL) and not self._killed_too:
            return None
        return RESTART_AFTER_S


def to_stderr(line: str) -> None:
    """Write a timestamped line of the supervisor's log to stderr."""
    stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    print(f"{stamp} {line}", file=sys.stderr, flush=True)


class ComponentSupervisor:
    """Starts, monitors and restarts components (groups of server processes).

    Create only one supervisor per process, because it reaps all child processes.
    """

    operations: tuple[str, ...] = (
        "list",
        "kill",
        "pause",
        "resume",
        "restart",
        "shutdown",
    )
    unknown = "no component of that name; there are {known}"

    def __init__(
        self,
        processes: Processes,
        meter: Meter,
        policy: RestartPolicy,
        say: Say = to_stderr,
    ) -> None:
        self.components: dict[str, Component] = {}
        self.policy = policy
        self.say = say
        self._processes = processes
        self._meter = meter
        self._restarts: dict[str, asyncio.Task[None]] = {}
        self._wanted_after_s: dict[str, float] = {}
        self._told_to_stop = asyncio.Event()
        self._starting: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[list[str]] | None = None

    def adopt(self, component: Component) -> None:
        """Register a component without starting it."""
        component.attach(self._processes, self._meter)
        component.on_dead = self._on_dead
        self.components[component.name] = component

    async def discard(self, name: str) -> None:
        """Stop and unregister a component that no longer receives traffic."""
        component = self.components[name]
        self._forget_restart(name)
        await component.stop(hand_over=False)
        del self.components[name]

    async def supervise(self, socket: Path, on_ready: Callable[[], None]) -> list[str]:
        """Start all components, call `on_ready`, and run until a `shutdown` request,
        SIGINT or SIGTERM. Return the names of the components that were stopped.
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._told_to_stop.set)
        control = ControlServer(socket, self.handle)
        await control.open()
        try:
            with self._processes:
                try:
                    if await self._until_started():
                        on_ready()
                        sampling = loop.create_task(self._sample())
                        await self._told_to_stop.wait()
                        sampling.cancel()
                finally:
                    stopped = await self.stop()
        finally:
            await control.close()
        return stopped

    async def _until_started(self) -> bool:
        """Start all components. Return True once they are up, or False if a stop was
        requested first. Start errors propagate.
        """
        told = asyncio.ensure_future(self._told_to_stop.wait())
        self._starting = asyncio.ensure_future(self.start())
        await asyncio.wait((told, self._starting), return_when=asyncio.FIRST_COMPLETED)
        told.cancel()
        if self._told_to_stop.is_set():
            return False
        self._starting.result()
        return True

    async def start(self) -> None:
        """Start all components concurrently."""
        await self.start_together(self.components.values())

    async def start_together(self, components: Iterable[Component]) -> None:
        """Start components concurrently, wait for all, and raise the first error."""
        starts = [self._start_one(component) for component in components]
        for result in await asyncio.gather(*starts, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    async def _start_one(self, component: Component) -> None:
        began = time.monotonic()
        await component.start()
        self.say(self.told_of_start(component, time.monotonic() - began))

    def stop(self) -> "asyncio.Future[list[str]]":
        """Begin stopping all components, unless a stop is already in progress. The
        returned future resolves to their names.
        """
        self._told_to_stop.set()
        if self._stopping is None:
            self._stopping = asyncio.ensure_future(self._stop_all())
        return asyncio.shield(self._stopping)

    async def _stop_all(self) -> list[str]:
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.gather(self._starting, return_exceptions=True)
        for name in list(self._restarts):
            self._forget_restart(name)
        done: list[str] = []
        for together in self.stop_order():
            running = [c for c in together if c.state is not RunState.STOPPED]
            await asyncio.gather(*(self.stop_one(component) for component in running))
            done += [component.name for component in running]
        return done

    def stop_order(self) -> list[list[Component]]:
        """Return groups of components to stop in order, each group concurrently."""
        return [[c for c in self.components.values() if c.pid is not None]]

    async def stop_one(self, component: Component) -> None:
        """Stop a component as part of the final shutdown."""
        await component.stop(hand_over=False)

    async def handle(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket."""
        if op not in self.operations:
            known = ", ".join(self.operations)
            raise ControlError(f"unknown op '{op[:40]}'; there are {known}")
        if op == "list":
            # Measure current resource usage unless the client opts out. Opting out
            # saves CPU time, but the reported usage is then slightly stale.
            if request.get("sampled", True):
                self._meter.sample()
            return {"components": [self.describe(c) for c in self.components.values()]}
        if op == "shutdown":
            # The pid lets the client wait for the supervisor itself to exit.
            return {"stopped": await self.stop(), "pid": os.getpid()}
        component = self.named(request)
        match op:
            case "kill" if request.get("process") is not None:
                # Kill only the named process, such as `postgres`. The supervisor or
                # Patroni then handles the exit like a real crash.
                return {"killed": component.kill_process(str(request["process"]))}
            case "kill":
                await self._kill(component, request.get("restart_after_s"))
            case "pause":
                await component.pause()
            case "resume":
                component.resume()
            case "restart":
                await self._restart(component)
        return {"component": component.name, "state": component.state}

    def named(self, request: dict[str, Any]) -> Component:
        """Return the component that a request names. Raises ControlError."""
        name = str(request.get("component"))
        if name not in self.components:
            known = ", ".join(self.components)
            raise ControlError(self.unknown.format(name=name[:40], known=known))
        return self.components[name]

    def describe(self, component: Component) -> dict[str, Any]:
        """Return a component's entry in the response to a `list` request."""
        usage = self._meter.usage(component.name)
        return {
            "name": component.name,
            "role": component.role,
            "state": component.state.value,
            "pid": component.pid,
            "pids": self._meter.seen(component.name),
            "restarts": component.restarts,
            "cpu_seconds": round(usage.cpu_seconds, 3),
            "rss_bytes": usage.rss_bytes,
            "read_bytes": usage.read_bytes,
            "write_bytes": usage.write_bytes,
            "exit": component.exit,
            "uptime_s": round(component.uptime_s, 3),
        }

    def told_of_start(self, component: Component, took_s: float) -> str:
        """Return the log line for a component that has started."""
        if component.restarts:
            return f"{component.name} is running again"
        return f"{component.name} is up after {took_s:.1f} s"

    def told_of_death(self, component: Component, after_s: float | None) -> str:
        """Return the log line for a failed component. `after_s` is the delay before its
        restart, or None if it stays down.
        """
        return f"{component.name} is dead ({component.exit})"

    async def _kill(self, component: Component, after_s: object) -> None:
        if after_s is not None and not isinstance(after_s, int | float):
            raise ControlError(
                "restart_after_s must be a number of seconds, -1, or null"
            )
        if after_s is not None:
            self._wanted_after_s[component.name] = float(after_s)
        self._forget_restart(component.name)
        if component.state is RunState.DEAD:
            self._on_dead(component)
        await component.kill()

    async def _restart(self, component: Component) -> None:
        self._forget_restart(component.name)
        await component.stop()
        component.restarts += 1
        await component.start()
        self.say(self.told_of_start(component, component.uptime_s))

    def _on_dead(self, component: Component) -> None:
        after_s = self._wanted_after_s.pop(component.name, None)
        if after_s is None:
            after_s = self.policy.delay_s(component)
        elif after_s < 0:
            after_s = None
        self.say(self.told_of_death(component, after_s))
        if after_s is None or self._told_to_stop.is_set():
            return
        self._forget_restart(component.name)
        self._restarts[component.name] = asyncio.get_running_loop().create_task(
            self._bring_back(component, after_s)
        )

    async def _bring_back(self, component: Component, after_s: float) -> None:
        await asyncio.sleep(after_s)
        component.restarts += 1
        self._restarts.pop(component.name, None)
        try:
            await self._start_one(component)
        except (SupervisionError, OSError) as error:
            # Logging the error is enough. The failed start has already called
            # `_on_dead`, and that method schedules the next restart attempt if there is
            # one.
            self.say(f"{component.name} failed to restart: {error}")

    def _forget_restart(self, name: str) -> None:
        task = self._restarts.pop(name, None)
        if task is not None:
            task.cancel()

    async def _sample(self) -> None:
        """Periodically sample resource usage and enforce the log size limit.

        Sampling is needed because a process's disk counters are lost when it crashes.
        """
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            self._meter.sample()
            for log in self._processes.logs():
                await asyncio.to_thread(log_files.limit, log, log_files.MAX_BYTES)


def sweep(folder: Path) -> int:
    """Kill any server processes left over from a previous supervisor of the data
    directory `folder`. Return the number of processes killed.

    When a supervisor is killed, its direct children die with it. PostgreSQL under
    Patroni is not a direct child, and may survive. The caller must hold the directory's
    lock.
    """
    deadline = time.monotonic() + GONE_TIMEOUT_S
    first = left = leftovers(folder)
    while left:
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise StartError(f"processes {left} of {folder} survive SIGKILL")
        time.sleep(GONE_POLL_S)
        # Also keep waiting for killed processes that are still exiting, because they
        # may still hold their ports. The function `leftovers` cannot find these
        # processes, because their environment variables are no longer readable.
        left = sorted({*leftovers(folder), *filter(is_alive, left)})
    return len(first)


def leftovers(folder: Path) -> list[int]:
    """Return the pids of all live server processes that belong to the data directory
    `folder`.

    The result includes the children of those processes.
    """
    table = read_table()
    marked = {
        pid
        for pid, stat in table.items()
        if not stat.dead and read_mark(pid).rpartition(":")[0] == str(folder)
    }
    below = [pid for pid, stat in table.items() if stat.parent in marked]
    return sorted(marked.union(pid for pid in below if not table[pid].dead))
