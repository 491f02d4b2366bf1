"""A supervisor that starts components, restarts them and serves a control socket.

    processes = ProcessManager(meter.on_process_exit)
    supervisor = ComponentSupervisor(processes, meter, AlwaysRestart())
    supervisor.register(Component("server", "web", [server]))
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
    ControlRequestError,
    CpuLimit,
    ProcessManager,
    ProcessStartError,
    SupervisionError,
)
from chandlery.common.processes.component import (
    EXIT_AFTER_SIGKILL_TIMEOUT_S,
    EXIT_POLL_INTERVAL_S,
    Component,
    RunState,
)
from chandlery.common.processes.control import ControlServer
from chandlery.common.processes.launching import call_if_start_is_abandoned
from chandlery.common.processes.meter import (
    USAGE_SAMPLE_INTERVAL_S,
    ResourceMeter,
    is_process_alive,
    read_component_tag,
    read_process_table,
)

LogCallback = Callable[[str], None]

RESTART_DELAY_S = 1.0
MAX_RESTART_DELAY_S = 30.0
MAX_CONSECUTIVE_CRASHES = 5
MIN_STABLE_UPTIME_S = 30.0
NO_RESTART_EXIT_CODES = (2, 3, 4)


class RestartPolicy(Protocol):
    """Decides whether and when a failed component is restarted.

    A `kill` request on the control socket overrides the policy if it specifies a delay.
    """

    def restart_delay_s(self, component: Component) -> float | None:
        """Return the delay before the restart, or None to leave the component down."""


class AlwaysRestart:
    """Restarts after one second, with exponential backoff while starts fail."""

    def restart_delay_s(self, component: Component) -> float | None:
        return min(
            RESTART_DELAY_S * 2.0**component.consecutive_failed_starts,
            MAX_RESTART_DELAY_S,
        )


class RestartOnCrash:
    """A restart policy that restarts a crashed component after one second.

    The component is not restarted in these cases:

    - It exited with code 0 or by SIGKILL, which is assumed to be intentional. Pass
      `killed_too=True` to restart it anyway.
    - It has crashed too many times in a row.
    - It exited with code 2 (usage error), 3 (unsafe operation) or 4 (storage error). A
      restart would not fix these problems.
    """

    def __init__(self, restarts_on_intentional_exit: bool = False) -> None:
        self._restarts_on_intentional_exit = restarts_on_intentional_exit
        self._crash_counts: Counter[str] = Counter()

    def restart_delay_s(self, component: Component) -> float | None:
        if component.last_uptime_s > MIN_STABLE_UPTIME_S:
            del self._crash_counts[component.name]
        self._crash_counts[component.name] += 1
        code = component.exit_code
        if (
            code in NO_RESTART_EXIT_CODES
            or self._crash_counts[component.name] > MAX_CONSECUTIVE_CRASHES
        ):
            return None
        if code in (0, -signal.SIGKILL) and not self._restarts_on_intentional_exit:
            return None
        return RESTART_DELAY_S


def log_to_stderr(line: str) -> None:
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
        "stop",
        "pause",
        "resume",
        "restart",
        "limit",
        "shutdown",
    )
    unknown_component_message = "no component of that name; there are {known}"

    def __init__(
        self,
        processes: ProcessManager,
        meter: ResourceMeter,
        policy: RestartPolicy,
        log_callback: LogCallback = log_to_stderr,
    ) -> None:
        self.components: dict[str, Component] = {}
        self.restart_policy = policy
        self.log_callback = log_callback
        self.received_signal: int | None = None
        self._process_manager = processes
        self._resource_meter = meter
        self._restart_tasks: dict[str, asyncio.Task[None]] = {}
        self._requested_restart_delays_s: dict[str, float] = {}
        self._stop_requested_event = asyncio.Event()
        self._startup_task: asyncio.Task[None] | None = None
        self._shutdown_task: asyncio.Task[list[str]] | None = None

    def register(self, component: Component) -> None:
        """Register a component without starting it."""
        component.attach_to_supervisor(self._process_manager, self._resource_meter)
        component.on_failure = self._on_component_failure
        self.components[component.name] = component

    async def stop_and_remove(self, name: str) -> None:
        """Stop and unregister a component that no longer receives traffic."""
        component = self.components[name]
        self._cancel_restart(name)
        await component.stop(hand_over=False)
        del self.components[name]

    async def supervise(self, socket: Path, on_ready: Callable[[], None]) -> list[str]:
        """Start all components, call `on_ready`, and run until a `shutdown` request,
        SIGINT or SIGTERM. Return the names of the components that were stopped.
        """
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, self._on_stop_signal, signum)
        call_if_start_is_abandoned(self._stop_requested_event.set)
        control = ControlServer(socket, self.handle_request)
        await control.open()
        try:
            with self._process_manager:
                try:
                    if await self._start_all_unless_interrupted():
                        on_ready()
                        sampler = loop.create_task(self._sample_usage_periodically())
                        await self._stop_requested_event.wait()
                        sampler.cancel()
                finally:
                    stopped_names = await self.stop()
        finally:
            await control.close()
        return stopped_names

    def _on_stop_signal(self, signum: int) -> None:
        self.received_signal = signum
        self._stop_requested_event.set()

    async def _start_all_unless_interrupted(self) -> bool:
        """Start all components. Return True once they are up, or False if a stop was
        requested first. Start errors propagate.
        """
        stop_requested = asyncio.ensure_future(self._stop_requested_event.wait())
        self._startup_task = asyncio.ensure_future(self.start())
        await asyncio.wait(
            (stop_requested, self._startup_task), return_when=asyncio.FIRST_COMPLETED
        )
        stop_requested.cancel()
        if self._stop_requested_event.is_set():
            return False
        self._startup_task.result()
        return True

    async def start(self) -> None:
        """Start all components concurrently."""
        await self.start_components_concurrently(self.components.values())

    async def start_components_concurrently(
        self, components: Iterable[Component]
    ) -> None:
        """Start components concurrently, wait for all, and raise the first error."""
        starts = [self._start_and_log_component(component) for component in components]
        for result in await asyncio.gather(*starts, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result

    async def _start_and_log_component(self, component: Component) -> None:
        started_s = time.monotonic()
        await component.start()
        self.log_callback(
            self.format_start_message(component, time.monotonic() - started_s)
        )

    def stop(self) -> asyncio.Future[list[str]]:
        """Begin stopping all components, unless a stop is already in progress. The
        returned future resolves to their names.
        """
        self._stop_requested_event.set()
        if self._shutdown_task is None:
            self._shutdown_task = asyncio.ensure_future(self._stop_all_components())
        return asyncio.shield(self._shutdown_task)

    async def _stop_all_components(self) -> list[str]:
        if self._startup_task is not None:
            self._startup_task.cancel()
            await asyncio.gather(self._startup_task, return_exceptions=True)
        for name in list(self._restart_tasks):
            self._cancel_restart(name)
        stopped_names: list[str] = []
        for group in self.groups_in_shutdown_order():
            running = [c for c in group if c.state is not RunState.STOPPED]
            await asyncio.gather(
                *(self.stop_component(component) for component in running)
            )
            stopped_names += [component.name for component in running]
        return stopped_names

    def groups_in_shutdown_order(self) -> list[list[Component]]:
        """Return groups of components to stop in order, each group concurrently."""
        return [[c for c in self.components.values() if c.pid is not None]]

    async def stop_component(self, component: Component) -> None:
        """Stop a component as part of the final shutdown."""
        await component.stop(hand_over=False)

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket."""
        if op not in self.operations:
            operation_names = ", ".join(self.operations)
            raise ControlRequestError(
                f"unknown op '{op[:40]}'; there are {operation_names}"
            )
        if op == "list":
            # Measure current resource usage unless the client opts out. Opting out
            # saves CPU time, but the reported usage is then slightly stale.
            if request.get("sampled", True):
                self._resource_meter.sample_processes()
            return {
                "components": [
                    self.describe_component(c) for c in self.components.values()
                ]
            }
        if op == "shutdown":
            # The pid lets the client wait for the supervisor itself to exit.
            return {"stopped": await self.stop(), "pid": os.getpid()}
        component = self.find_component(request)
        match op:
            case "kill" if request.get("process") is not None:
                # Kill only the named process, such as `postgres`. The supervisor or
                # Patroni then handles the exit like a real crash.
                return {
                    "killed": component.kill_process_by_name(str(request["process"]))
                }
            case "kill":
                await self._kill_component(component, request.get("restart_after_s"))
            case "stop":
                self._cancel_restart(component.name)
                await component.stop()
            case "pause":
                await component.pause()
            case "resume":
                component.resume()
            case "restart":
                await self._restart_component(component)
            case "limit":
                # This applies to future starts. The client limits running processes.
                cgroup, cpus = request.get("cgroup"), request.get("cpus")
                component.cpu_limit = CpuLimit(
                    Path(cgroup) if cgroup else None,
                    frozenset(map(int, cpus)) if cpus else None,
                )
        return {"component": component.name, "state": component.state}

    def find_component(self, request: dict[str, Any]) -> Component:
        """Return the component that a request names. Raises ControlRequestError."""
        name = str(request.get("component"))
        if name not in self.components:
            component_names = ", ".join(self.components)
            raise ControlRequestError(
                self.unknown_component_message.format(
                    name=name[:40], known=component_names
                )
            )
        return self.components[name]

    def describe_component(self, component: Component) -> dict[str, Any]:
        """Return a component's entry in the response to a `list` request."""
        usage = self._resource_meter.component_usage(component.name)
        return {
            "name": component.name,
            "role": component.role,
            "state": component.state.value,
            "pid": component.pid,
            "pids": self._resource_meter.last_sampled_pids(component.name),
            "restarts": component.restart_count,
            "cpu_seconds": round(usage.cpu_seconds, 3),
            "rss_bytes": usage.rss_bytes,
            "read_bytes": usage.read_bytes,
            "write_bytes": usage.write_bytes,
            "exit": component.exit_description,
            "uptime_s": round(component.uptime_s, 3),
        }

    def format_start_message(self, component: Component, took_s: float) -> str:
        """Return the log line for a component that has started."""
        if component.restart_count:
            return f"{component.name} is running again"
        return f"{component.name} is up after {took_s:.1f} s"

    def format_exit_message(self, component: Component, after_s: float | None) -> str:
        """Return the log line for a failed component. `after_s` is the delay before its
        restart, or None if it stays down.
        """
        return f"{component.name} is dead ({component.exit_description})"

    async def _kill_component(self, component: Component, delay_s: object) -> None:
        if delay_s is not None and not isinstance(delay_s, int | float):
            raise ControlRequestError(
                "restart_after_s must be a number of seconds, -1, or null"
            )
        if delay_s is not None:
            self._requested_restart_delays_s[component.name] = float(delay_s)
        self._cancel_restart(component.name)
        if component.state is RunState.DEAD:
            self._on_component_failure(component)
        await component.kill()

    async def _restart_component(self, component: Component) -> None:
        self._cancel_restart(component.name)
        await component.stop()
        component.restart_count += 1
        await component.start()
        self.log_callback(self.format_start_message(component, component.uptime_s))

    def _on_component_failure(self, component: Component) -> None:
        delay_s = self._requested_restart_delays_s.pop(component.name, None)
        if delay_s is None:
            delay_s = self.restart_policy.restart_delay_s(component)
        elif delay_s < 0:
            delay_s = None
        self.log_callback(self.format_exit_message(component, delay_s))
        if delay_s is None or self._stop_requested_event.is_set():
            return
        self._cancel_restart(component.name)
        self._restart_tasks[component.name] = asyncio.get_running_loop().create_task(
            self._restart_after_delay(component, delay_s)
        )

    async def _restart_after_delay(self, component: Component, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        component.restart_count += 1
        self._restart_tasks.pop(component.name, None)
        try:
            await self._start_and_log_component(component)
        except (SupervisionError, OSError) as error:
            # Logging the error is enough. The failed start has already called
            # `_on_component_failure`, and that method schedules the next restart
            # attempt if there is one.
            self.log_callback(f"{component.name} failed to restart: {error}")

    def _cancel_restart(self, name: str) -> None:
        task = self._restart_tasks.pop(name, None)
        if task is not None:
            task.cancel()

    async def _sample_usage_periodically(self) -> None:
        """Periodically sample resource usage and enforce the log size limit.

        Sampling is needed because a process's disk counters are lost when it crashes.
        """
        while True:
            await asyncio.sleep(USAGE_SAMPLE_INTERVAL_S)
            self._resource_meter.sample_processes()
            for log in self._process_manager.child_log_paths():
                await asyncio.to_thread(
                    log_files.rotate_log_if_too_large, log, log_files.MAX_LOG_BYTES
                )


def kill_leftover_processes(folder: Path) -> int:
    """Kill any server processes left over from a previous supervisor of the data
    directory `folder`. Return the number of processes killed.

    When a supervisor is killed, its direct children die with it. PostgreSQL under
    Patroni is not a direct child, and may survive. The caller must hold the directory's
    lock.
    """
    deadline = time.monotonic() + EXIT_AFTER_SIGKILL_TIMEOUT_S
    initial_pids = pids = find_leftover_pids(folder)
    while pids:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise ProcessStartError(f"processes {pids} of {folder} survive SIGKILL")
        time.sleep(EXIT_POLL_INTERVAL_S)
        # Also keep waiting for killed processes that are still exiting, because they
        # may still hold their ports. The function `find_leftover_pids` cannot find
        # these processes, because their environment variables are no longer readable.
        pids = sorted({*find_leftover_pids(folder), *filter(is_process_alive, pids)})
    return len(initial_pids)


def find_leftover_pids(folder: Path) -> list[int]:
    """Return the pids of all live server processes that belong to the data directory
    `folder`.

    The result includes the children of those processes.
    """
    table = read_process_table()
    tagged_pids = {
        pid
        for pid, stat in table.items()
        if not stat.has_exited
        and read_component_tag(pid).rpartition(":")[0] == str(folder)
    }
    children = [pid for pid, stat in table.items() if stat.parent_pid in tagged_pids]
    return sorted(
        tagged_pids.union(pid for pid in children if not table[pid].has_exited)
    )
