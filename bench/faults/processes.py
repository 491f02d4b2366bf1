"""Stops and restarts a target's processes on behalf of faults that may overlap.

A component runs again only when the last fault that holds it has ended. Until then, a
dead component stays dead, and a frozen one stays frozen. A kill of a frozen component
therefore takes effect when the freeze ends, because it would break the silence.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from enum import Flag, auto
from pathlib import Path

from chandlery.bench.clients.control import SupervisorClient, SupervisorRequestError
from chandlery.bench.errors import BenchError
from chandlery.common.processes.control import ComponentState

COMPONENT_STATE_POLL_INTERVAL_S = 0.1
RESTART_TIMEOUT_S = 90.0
CRASH_RESTART_DELAY_S = 1.0
"""Seconds before a crashed process is restarted, as a service manager would do."""
NEVER_RESTART = -1
CONCURRENT_RESTARTS_MAX = 16
"""Half the connections that a supervisor accepts."""
DOWN_STATES = ("dead", "stopped")


class RestartFailed(BenchError):
    """A restart request failed or timed out. The component may still come up."""


class ProcessFaultKind(Flag):
    """What a fault does to the processes of a component."""

    FREEZE = auto()
    KILL = auto()
    STOP = auto()
    """A clean shutdown."""


class ProcessFaultTracker:
    """The faults that currently keep each component of one target from running."""

    def __init__(self) -> None:
        self._faults_by_component = defaultdict[str, list[ProcessFaultKind]](list)
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._components_to_kill_after_freeze: set[str] = set()
        self._crashed_components: set[str] = set()

    def has_active_fault(self, name: str) -> bool:
        """Return whether a fault keeps the component from running."""
        return bool(self._faults_by_component[name])

    async def begin_fault(
        self, control: SupervisorClient, name: str, hold: ProcessFaultKind
    ) -> None:
        """Freeze, kill or stop a component until `end_fault`. Raises BenchError."""
        async with self._locks[name]:
            state = await self._wait_for_stable_component_state(control, name)
            if state == "running" or not self.has_active_fault(name):
                self._components_to_kill_after_freeze.discard(name)
                if ProcessFaultKind.STOP in hold:
                    await control.request("stop", component=name)
                elif ProcessFaultKind.FREEZE not in hold:
                    await control.kill(name, NEVER_RESTART)
                elif state in ("running", "paused"):
                    await control.pause(name)
                else:
                    raise BenchError(f"'{name}' is not running")
            self._faults_by_component[name].append(hold)
            if ProcessFaultKind.KILL in hold:
                self._components_to_kill_after_freeze.add(name)

    async def end_fault(
        self, control: SupervisorClient, name: str, hold: ProcessFaultKind
    ) -> None:
        """End one hold. A killed component stays dead until
        `restart_dead_components` is called.
        """
        async with self._locks[name]:
            self._faults_by_component[name].remove(hold)
            if any(
                ProcessFaultKind.FREEZE in other
                for other in self._faults_by_component[name]
            ):
                return
            if (await component_state(control, name)).state == "paused":
                if name in self._components_to_kill_after_freeze:
                    await control.kill(name, NEVER_RESTART)
                else:
                    await control.resume(name)
            self._components_to_kill_after_freeze.discard(name)

    async def restart_dead_components(
        self, control: SupervisorClient, names: Iterable[str]
    ) -> None:
        """Restart those of the components that are dead and that no fault holds.
        Raises RestartFailed after trying all of them.

        They start concurrently, because a database node waits for its cluster's quorum.
        """
        slots = asyncio.Semaphore(CONCURRENT_RESTARTS_MAX)

        async def restart(name: str) -> str | None:
            async with slots:
                return await self._restart_if_dead(control.socket_path, name)

        results = await asyncio.gather(*map(restart, names))
        if errors := [error for error in results if error]:
            raise RestartFailed("; ".join(errors))

    async def _restart_if_dead(self, socket_path: Path, name: str) -> str | None:
        """Return the error, if any. A connection carries one request at a time."""
        control = SupervisorClient(socket_path)
        try:
            async with self._locks[name]:
                is_down = (await component_state(control, name)).state in DOWN_STATES
                if is_down and not self.has_active_fault(name):
                    await control.restart(name)
        except SupervisorRequestError as error:
            return str(error)
        finally:
            await control.close()
        return None

    @asynccontextmanager
    async def stopped(
        self, control: SupervisorClient, names: Sequence[str]
    ) -> AsyncIterator[None]:
        """Shut components down cleanly, and start them again after the block, which may
        change their files. Raises BenchError, but not if they fail to start.
        """
        try:
            async with AsyncExitStack() as holds:
                for name in names:
                    await self.begin_fault(control, name, ProcessFaultKind.STOP)
                    holds.push_async_callback(
                        self.end_fault, control, name, ProcessFaultKind.STOP
                    )
                await require_state(control, names, DOWN_STATES)
                yield
        finally:
            # The caller finds out from the components' states or responses.
            with suppress(RestartFailed):
                await self.restart_dead_components(control, names)

    async def crash(self, control: SupervisorClient, name: str) -> None:
        """Crash a component. If a fault holds it, it restarts when that fault ends."""
        async with self._locks[name]:
            if self.has_active_fault(name):
                self._components_to_kill_after_freeze.add(name)
                return
            await self._wait_for_stable_component_state(control, name)
            await crash(control, name)
            self._crashed_components.add(name)

    async def _wait_for_stable_component_state(
        self, control: SupervisorClient, name: str
    ) -> str:
        """Return a component's state once a restart in progress has finished. The
        supervisor would ignore a pause until then.
        """
        transient = (
            ("starting", "dead") if name in self._crashed_components else ("starting",)
        )
        self._crashed_components.discard(name)
        state = (await component_state(control, name)).state
        with suppress(TimeoutError):
            async with asyncio.timeout(RESTART_TIMEOUT_S):
                while state in transient:
                    await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)
                    state = (await component_state(control, name)).state
        return state


async def component_state(
    control: SupervisorClient, name: str, sampled: bool = False
) -> ComponentState:
    """Return the state of one component, or raise BenchError."""
    for state in await control.components(sampled):
        if state.name == name:
            return state
    raise BenchError(f"the target has no component '{name[:40]}'")


async def uninterrupted(steps: Coroutine[object, object, None]) -> None:
    """Finish steps that must not stop halfway, and only then obey a cancellation."""
    task = asyncio.create_task(steps)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise


async def require_state(
    control: SupervisorClient, names: Sequence[str], allowed: Sequence[str]
) -> list[ComponentState]:
    """Return the components' states and processes. Raises BenchError unless each is in
    one of the allowed states, which another fault may prevent.
    """
    states = [state for state in await control.components() if state.name in names]
    for state in states:
        if state.state not in allowed:
            raise BenchError(f"'{state.name}' is {state.state}")
    return states


async def crash(control: SupervisorClient, component: str) -> str:
    """Kill a component's server process, and let it be restarted automatically.

    A database is restarted by its cluster agent, and any other component by the
    supervisor. Return a description of the restart for the report.
    """
    states = await control.components()
    if any(s.name == component and s.role == "database" for s in states):
        await control.request("kill", component=component, process="postgres")
        return "its own machine starts it again"
    await control.kill(component, CRASH_RESTART_DELAY_S)
    return f"started again after {CRASH_RESTART_DELAY_S:g} s"
