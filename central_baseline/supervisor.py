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

from chandlery.central_baseline.errors import (
    CentralError,
    ProcessStartError,
    UsageError,
)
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


class ServerScaler(Protocol):
    """Changes the number of running servers of one kind, such as app servers."""

    async def scale(self, fleet: ComponentRegistry, count: int) -> None:
        """Scale until `count` components are ready. Raises UsageError for an invalid
        count.
        """


@dataclass(frozen=True)
class PublicEndpoint:
    """A public URL of the shop, and the component that serves it."""

    url: str
    component_name: str


@dataclass(frozen=True)
class LinkBetweenServers:
    """A network connection from one server to another. `target_address` is the target's
    host:port.
    """

    source: str
    target: str
    target_address: str


StartupStages = Sequence[Sequence[Component]]


async def _default_pre_start_hook() -> None:
    """Do nothing. This is the default for `DeploymentPlan.pre_start_hook`."""


async def _default_readiness_check() -> bool:
    """Return True. This is the default for `DeploymentPlan.readiness_check`."""
    return True


@dataclass
class DeploymentPlan:
    """The servers of a shop deployment, and the order in which they start.

    `parallel_startup_groups` is a list of groups, which all start concurrently. Each
    group is a list of stages, which start one after another. Each stage is a list of
    components (servers), which start together.
    """

    rung: str
    parallel_startup_groups: Sequence[StartupStages]
    endpoints: Sequence[PublicEndpoint]
    network_links: Sequence[LinkBetweenServers]
    durability_description: str
    software_versions: Mapping[str, str]
    scaler_by_role: dict[str, ServerScaler] = field(default_factory=dict)
    # Background tasks, such as autoscaling. The supervisor calls each task once per
    # second while the shop is running.
    periodic_tasks: Sequence[Callable[[ComponentRegistry], Awaitable[None]]] = ()
    # This is the content of admin.json, which includes a token and a password.
    admin_config: Mapping[str, Any] = field(default_factory=dict, repr=False)
    # A callback that runs before any server starts. For example, it can install the
    # shop on an existing database.
    pre_start_hook: Callable[[], Awaitable[None]] = _default_pre_start_hook
    # Returns True once the shop can serve requests. It is polled after all servers have
    # started, because they may still be connecting to each other.
    readiness_check: Callable[[], Awaitable[bool]] = _default_readiness_check

    @property
    def startup_stages(self) -> StartupStages:
        """All startup stages as one flat list. Each stage is a list of servers that
        start together.
        """
        return [stage for group in self.parallel_startup_groups for stage in group]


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

        Raises ProcessStartError if the start fails or times out.
        """
        await self.plan.pre_start_hook()
        tasks = [
            asyncio.ensure_future(self._start_stages_in_order(group))
            for group in self.plan.parallel_startup_groups
        ]
        try:
            await asyncio.gather(*tasks)
            await self._wait_until_serving()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._background_tasks = [
            asyncio.ensure_future(self._run_periodically(task))
            for task in self.plan.periodic_tasks
        ]

    async def _start_stages_in_order(self, group: StartupStages) -> None:
        for stage in group:
            await self.start_components_concurrently(stage)

    async def _wait_until_serving(self) -> None:
        deadline = time.monotonic() + READINESS_TIMEOUT_S
        while not await self.plan.readiness_check():
            if time.monotonic() > deadline:
                raise ProcessStartError(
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

    def groups_in_shutdown_order(self) -> list[list[Component]]:
        """Return the groups of servers to stop, in the reverse of their start order.

        Servers added by scaling are not in the start plan. Each of them is stopped
        together with the planned servers that have the same role.
        """
        planned_names = {c.name for stage in self.plan.startup_stages for c in stage}
        unplanned_components = [
            c for c in self.components.values() if c.name not in planned_names
        ]
        stages = [
            [self.components[c.name] for c in stage if c.name in self.components]
            for stage in self.plan.startup_stages
        ]
        for component in unplanned_components:
            roles = [{c.role for c in stage} for stage in self.plan.startup_stages]
            stage_index = next(
                i
                for i, stage_roles in enumerate(roles)
                if component.role in stage_roles
            )
            stages[stage_index].append(component)
        return [stage[::-1] for stage in reversed(stages)]

    async def stop_component(self, component: Component) -> None:
        """Stop a component, and report how long it took."""
        started_s = time.monotonic()
        await super().stop_component(component)
        elapsed_s = time.monotonic() - started_s
        self.log_callback(f"{component.name} has stopped after {elapsed_s:.1f} s")

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket, including `scale`."""
        if op != "scale":
            return await super().handle_request(op, request)
        role, count = str(request.get("role")), request.get("count")
        scaler = self.plan.scaler_by_role.get(role)
        if scaler is None:
            scalable = ", ".join(self.plan.scaler_by_role) or "none"
            raise UsageError(
                f"this topology cannot scale '{role}'; it can scale: {scalable}"
            )
        if not isinstance(count, int) or isinstance(count, bool):
            raise UsageError("count must be a whole number")
        await scaler.scale(self, count)
        return {"count": count}

    async def _run_periodically(self, task: PeriodicTask) -> None:
        """Call `task` every `PERIODIC_TASK_INTERVAL_S` seconds. If a call fails, log
        the error and continue.
        """
        while True:
            try:
                await task(self)
            except (CentralError, OSError) as error:
                self.log_callback(f"a periodic task failed: {error}")
            await asyncio.sleep(PERIODIC_TASK_INTERVAL_S)
