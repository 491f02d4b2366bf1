"""The process supervisor of a shop deployment. It starts, scales and stops the servers,
and runs periodic tasks such as autoscaling.

A `DeploymentPlan` tells the supervisor which servers to run. A failed server is
restarted after one second, with backoff if the restart keeps failing. A server that was
stopped on purpose is not restarted.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from chandlery.central_baseline.errors import CentralError, StartError, UsageError
from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import AlwaysRestart, ComponentSupervisor


class ComponentRegistry(Protocol):
    """The part of the supervisor's interface that is needed to add and remove servers
    when scaling.
    """

    components: dict[str, Component]

    def register(self, component: Component) -> None:
        """Register a component without starting it."""

    async def stop_and_remove(self, name: str) -> None:
        """Stop a component and remove it."""


class Scaler(Protocol):
    """Changes the number of running servers of one kind, such as app servers."""

    async def scale(self, fleet: ComponentRegistry, count: int) -> None:
        """Scale until `count` components are ready. Raises UsageError for an invalid
        count.
        """


@dataclass(frozen=True)
class Endpoint:
    """A public URL of the shop, and the component that serves it."""

    url: str
    component: str


@dataclass(frozen=True)
class ServerLink:
    """A network connection from one server to another. `address` is the target's
    host:port.
    """

    source: str
    target: str
    address: str


StartupStages = Sequence[Sequence[Component]]


async def _do_nothing() -> None:
    """Do nothing. This is the default for `DeploymentPlan.before`."""


async def _always_serving() -> bool:
    """Return True. This is the default for `DeploymentPlan.is_serving`."""
    return True


@dataclass
class DeploymentPlan:
    """The servers of a shop deployment, and the order in which they start.

    `start_groups` is a list of groups, which all start concurrently. Each group is a
    list of stages, which start one after another. Each stage is a list of components
    (servers), which start together.
    """

    rung: str
    start_groups: Sequence[StartupStages]
    endpoints: Sequence[Endpoint]
    links: Sequence[ServerLink]
    durability_description: str
    software_versions: Mapping[str, str]
    scalers: dict[str, Scaler] = field(default_factory=dict)
    # Background tasks, such as autoscaling. The supervisor calls each task once per
    # second while the shop is running.
    periodic_tasks: Sequence[Callable[[ComponentRegistry], Awaitable[None]]] = ()
    # This is the content of admin.json, which includes a token and a password.
    admin: Mapping[str, Any] = field(default_factory=dict, repr=False)
    # A callback that runs before any server starts. For example, it can install the
    # shop on an existing database.
    before: Callable[[], Awaitable[None]] = _do_nothing
    # Returns True once the shop can serve requests. It is polled after all servers have
    # started, because they may still be connecting to each other.
    is_serving: Callable[[], Awaitable[bool]] = _always_serving

    @property
    def startup_stages(self) -> StartupStages:
        """All startup stages as one flat list. Each stage is a list of servers that
        start together.
        """
        return [stage for group in self.start_groups for stage in group]


PERIODIC_TASK_INTERVAL_S = 1.0
READINESS_TIMEOUT_S = 30.0
READINESS_POLL_INTERVAL_S = 0.05

PeriodicTask = Callable[[ComponentRegistry], Awaitable[None]]


class Supervisor(ComponentSupervisor):
    """Runs the components of one plan until shutdown."""

    operations = ("list", "kill", "pause", "resume", "restart", "scale", "shutdown")

    def __init__(
        self, plan: DeploymentPlan, processes: ProcessManager, meter: ResourceMeter
    ) -> None:
        super().__init__(processes, meter, AlwaysRestart())
        self.plan = plan
        self._background_tasks: list[asyncio.Task[None]] = []
        for stage in plan.startup_stages:
            for component in stage:
                self.register(component)

    async def start(self) -> None:
        """Start all servers and wait until the shop can serve requests.

        Raises StartError if the start fails or times out.
        """
        await self.plan.before()
        groups = [
            asyncio.ensure_future(self._start_group(group))
            for group in self.plan.start_groups
        ]
        try:
            await asyncio.gather(*groups)
            await self._wait_until_serving()
        finally:
            for group in groups:
                group.cancel()
            await asyncio.gather(*groups, return_exceptions=True)
        self._background_tasks = [
            asyncio.ensure_future(self._run_periodically(work))
            for work in self.plan.periodic_tasks
        ]

    async def _start_group(self, group: StartupStages) -> None:
        for stage in group:
            await self.start_concurrently(stage)

    async def _wait_until_serving(self) -> None:
        deadline = time.monotonic() + READINESS_TIMEOUT_S
        while not await self.plan.is_serving():
            if time.monotonic() > deadline:
                raise StartError(
                    f"all components are running, but after "
                    f"{READINESS_TIMEOUT_S:.0f} s the shop is not ready: "
                    "see the logs of its app servers"
                )
            await asyncio.sleep(READINESS_POLL_INTERVAL_S)

    def stop(self) -> "asyncio.Future[list[str]]":
        """Stop all components in reverse start order. Return a future that resolves to
        the names of the stopped components.
        """
        for task in self._background_tasks:
            task.cancel()
        return super().stop()

    def stop_order(self) -> list[list[Component]]:
        """Return the groups of servers to stop, in the reverse of their start order.

        Servers added by scaling are not in the start plan. Each of them is stopped
        together with the planned servers that have the same role.
        """
        component_names = {c.name for stage in self.plan.startup_stages for c in stage}
        added = [c for c in self.components.values() if c.name not in component_names]
        stages = [
            [self.components[c.name] for c in stage if c.name in self.components]
            for stage in self.plan.startup_stages
        ]
        for component in added:
            roles = [{c.role for c in stage} for stage in self.plan.startup_stages]
            role_index = next(
                i for i, found in enumerate(roles) if component.role in found
            )
            stages[role_index].append(component)
        return [stage[::-1] for stage in reversed(stages)]

    async def stop_component(self, component: Component) -> None:
        """Stop a component, and report how long it took."""
        started_s = time.monotonic()
        await super().stop_component(component)
        took_s = time.monotonic() - started_s
        self.log_line(f"{component.name} has stopped after {took_s:.1f} s")

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket, including `scale`."""
        if op != "scale":
            return await super().handle_request(op, request)
        role, count = str(request.get("role")), request.get("count")
        scaler = self.plan.scalers.get(role)
        if scaler is None:
            scalable = ", ".join(self.plan.scalers) or "none"
            raise UsageError(
                f"this topology cannot scale '{role}'; it can scale: {scalable}"
            )
        if not isinstance(count, int) or isinstance(count, bool):
            raise UsageError("count must be a whole number")
        await scaler.scale(self, count)
        return {"count": count}

    async def _run_periodically(self, work: PeriodicTask) -> None:
        """Call `work` every `PERIODIC_TASK_INTERVAL_S` seconds. If a call fails, log
        the error and continue.
        """
        while True:
            try:
                await work(self)
            except (CentralError, OSError) as error:
                self.log_line(f"a periodic task failed: {error}")
            await asyncio.sleep(PERIODIC_TASK_INTERVAL_S)
