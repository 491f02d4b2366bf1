"""The process supervisor of a shop deployment. It starts, scales and stops the servers,
and runs periodic tasks such as autoscaling.

A `Plan` tells the supervisor which servers to run. A failed server is restarted after
one second, with backoff if the restart keeps failing. A server that was stopped on
purpose is not restarted.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from chandlery.central_baseline.errors import CentralError, StartError, UsageError
from chandlery.common.processes.children import Processes
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import Meter
from chandlery.common.processes.supervisor import AlwaysRestart, ComponentSupervisor


class Fleet(Protocol):
    """The part of the supervisor's interface that is needed to add and remove servers
    when scaling.
    """

    components: dict[str, Component]

    def adopt(self, component: Component) -> None:
        """Register a component without starting it."""

    async def discard(self, name: str) -> None:
        """Stop a component and remove it."""


class Scaler(Protocol):
    """Changes the number of running servers of one kind, such as app servers."""

    async def scale(self, fleet: Fleet, count: int) -> None:
        """Scale until `count` components are ready. Raises UsageError for an invalid
        count.
        """


@dataclass(frozen=True)
class Endpoint:
    """A public URL of the shop, and the component that serves it."""

    url: str
    component: str


@dataclass(frozen=True)
class Link:
    """A network connection from one server to another. `address` is the target's
    host:port.
    """

    source: str
    target: str
    address: str


Stages = Sequence[Sequence[Component]]


async def _nothing() -> None:
    """Do nothing. This is the default for `Plan.before`."""


async def _at_once() -> bool:
    """Return True. This is the default for `Plan.is_serving`."""
    return True


@dataclass
class Plan:
    """The servers of a shop deployment, and the order in which they start.

    `start_groups` is a list of groups, which all start concurrently. Each group is a
    list of stages, which start one after another. Each stage is a list of components
    (servers), which start together.
    """

    rung: str
    start_groups: Sequence[Stages]
    endpoints: Sequence[Endpoint]
    links: Sequence[Link]
    durability: str
    software: Mapping[str, str]
    scalers: dict[str, Scaler] = field(default_factory=dict)
    # Background tasks, such as autoscaling. The supervisor calls each task once per
    # second while the shop is running.
    background: Sequence[Callable[[Fleet], Awaitable[None]]] = ()
    # This is the content of admin.json, which includes a token and a password.
    admin: Mapping[str, Any] = field(default_factory=dict, repr=False)
    # A callback that runs before any server starts. For example, it can install the
    # shop on an existing database.
    before: Callable[[], Awaitable[None]] = _nothing
    # Returns True once the shop can serve requests. It is polled after all servers have
    # started, because they may still be connecting to each other.
    is_serving: Callable[[], Awaitable[bool]] = _at_once

    @property
    def stages(self) -> Stages:
        """All startup stages as one flat list. Each stage is a list of servers that
        start together.
        """
        return [stage for group in self.start_groups for stage in group]


TASK_EVERY_S = 1.0
SERVING_TIMEOUT_S = 30.0
SERVING_POLL_S = 0.05

PeriodicTask = Callable[[Fleet], Awaitable[None]]


class Supervisor(ComponentSupervisor):
    """Runs the components of one plan until shutdown."""

    operations = ("list", "kill", "pause", "resume", "restart", "scale", "shutdown")

    def __init__(self, plan: Plan, processes: Processes, meter: Meter) -> None:
        super().__init__(processes, meter, AlwaysRestart())
        self.plan = plan
        self._background: list[asyncio.Task[None]] = []
        for stage in plan.stages:
            for component in stage:
                self.adopt(component)

    async def start(self) -> None:
        """Start all servers and wait until the shop can serve requests.

        Raises StartError if the start fails or times out.
        """
        await self.plan.before()
        groups = [
            asyncio.ensure_future(self._start(group))
            for group in self.plan.start_groups
        ]
        try:
            await asyncio.gather(*groups)
            await self._until_serving()
        finally:
            for group in groups:
                group.cancel()
            await asyncio.gather(*groups, return_exceptions=True)
        self._background = [
            asyncio.ensure_future(self._keep(work)) for work in self.plan.background
        ]

    async def _start(self, group: Stages) -> None:
        for stage in group:
            await self.start_together(stage)

    async def _until_serving(self) -> None:
        deadline = time.monotonic() + SERVING_TIMEOUT_S
        while not await self.plan.is_serving():
            if time.monotonic() > deadline:
                raise StartError(
                    f"all components are running, but after {SERVING_TIMEOUT_S:.0f} s "
                    "the shop is not ready: see the logs of its app servers"
                )
            await asyncio.sleep(SERVING_POLL_S)

    def stop(self) -> "asyncio.Future[list[str]]":
        """Stop all components in reverse start order. Return a future that resolves to
        the names of the stopped components.
        """
        for task in self._background:
            task.cancel()
        return super().stop()

    def stop_order(self) -> list[list[Component]]:
        """Return the groups of servers to stop, in the reverse of their start order.

        Servers added by scaling are not in the start plan. Each of them is stopped
        together with the planned servers that have the same role.
        """
        known = {c.name for stage in self.plan.stages for c in stage}
        added = [c for c in self.components.values() if c.name not in known]
        stages = [
            [self.components[c.name] for c in stage if c.name in self.components]
            for stage in self.plan.stages
        ]
        for component in added:
            roles = [{c.role for c in stage} for stage in self.plan.stages]
            home = next(i for i, found in enumerate(roles) if component.role in found)
            stages[home].append(component)
        return [stage[::-1] for stage in reversed(stages)]

    async def stop_one(self, component: Component) -> None:
        """Stop a component, and report how long it took."""
        began = time.monotonic()
        await super().stop_one(component)
        took_s = time.monotonic() - began
        self.say(f"{component.name} has stopped after {took_s:.1f} s")

    async def handle(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket, including `scale`."""
        if op != "scale":
            return await super().handle(op, request)
        role, count = str(request.get("role")), request.get("count")
        scaler = self.plan.scalers.get(role)
        if scaler is None:
            able = ", ".join(self.plan.scalers) or "none"
            raise UsageError(
                f"this topology cannot scale '{role}'; it can scale: {able}"
            )
        if not isinstance(count, int) or isinstance(count, bool):
            raise UsageError("count must be a whole number")
        await scaler.scale(self, count)
        return {"count": count}

    async def _keep(self, work: PeriodicTask) -> None:
        """Call `work` every `TASK_EVERY_S` seconds. If a call fails, log the error and
        continue.
        """
        while True:
            try:
                await work(self)
            except (CentralError, OSError) as error:
                self.say(f"a periodic task failed: {error}")
            await asyncio.sleep(TASK_EVERY_S)
