"""The process supervisor of a shop deployment. It starts, scales and stops the servers,
and runs periodic tasks such as autoscaling.

A `DeploymentPlan` tells the supervisor which servers to run. A failed server is
restarted after one second, with backoff if the restart keeps failing. A server that was
stopped on purpose is not restarted.
"""

import asyncio
import fcntl
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from chandlery.central_baseline.errors import CentralError, UsageError
from chandlery.common.processes.children import ProcessManager, ProcessStartError
from chandlery.common.processes.component import Component, RunState
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import AlwaysRestart, ComponentSupervisor

LOG = logging.getLogger(__name__)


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
    """Changes the number of running servers of one kind, such as web servers."""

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
    # Returns the component and the error that made the last readiness check fail.
    readiness_problem: Callable[[], str] = lambda: "see the logs of its web servers"

    @property
    def startup_stages(self) -> StartupStages:
        """All startup stages as one flat list. Each stage is a list of servers that
        start together.
        """
        return [stage for group in self.parallel_startup_groups for stage in group]


PERIODIC_TASK_INTERVAL_S = 1.0
READINESS_TIMEOUT_S = 30.0
READINESS_POLL_INTERVAL_S = 0.05
SLOW_START_REPORT_INTERVAL_S = 15.0
LOCK_POLL_INTERVAL_S = 0.05

PeriodicTask = Callable[[ComponentRegistry], Awaitable[None]]


async def _run_until_first_error(steps: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run steps concurrently. The first error cancels the others, and is raised."""
    tasks = [asyncio.create_task(step) for step in steps]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _wait_until_unlocked(path: Path) -> None:
    with path.open() as file:
        while True:
            try:
                return fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                await asyncio.sleep(LOCK_POLL_INTERVAL_S)


class Supervisor(ComponentSupervisor):
    """Runs the components of one plan until shutdown."""

    operations = (
        *ComponentSupervisor.operations,
        "scale",
        "suspend_web_servers",
        "await_web_servers",
        "prepare_again",
    )

    def __init__(
        self,
        plan: DeploymentPlan,
        processes: ProcessManager,
        meter: ResourceMeter,
        start_timeout_s: float | None = None,
    ) -> None:
        super().__init__(processes, meter, AlwaysRestart())
        self.plan = plan
        self._start_timeout_s = start_timeout_s
        self._background_tasks: list[asyncio.Task[None]] = []
        # Whoever holds this lock may add, remove or stop web servers.
        self._web_tier_lock = asyncio.Lock()
        self._web_stop_task: asyncio.Task[None] | None = None
        for stage in plan.startup_stages:
            for component in stage:
                self.register(component)

    async def start(self) -> None:
        """Start all servers and wait until the shop can serve requests.

        Raises ProcessStartError if the start fails or times out.
        """
        reporter = asyncio.create_task(self._report_slow_start())
        try:
            async with asyncio.timeout(self._start_timeout_s) as timeout:
                await self.plan.pre_start_hook()
                await _run_until_first_error(
                    map(self._start_stages_in_order, self.plan.parallel_startup_groups)
                )
                await self._wait_until_serving()
        except TimeoutError:
            if not timeout.expired():
                raise
            heading = f"the topology was not up after {self._start_timeout_s:.0f} s"
            raise ProcessStartError(
                "\n".join([heading, *self._pending_starts()])
            ) from None
        finally:
            reporter.cancel()
        self._background_tasks = [
            asyncio.ensure_future(self._run_periodically(task))
            for task in self.plan.periodic_tasks
        ]

    async def _start_stages_in_order(self, group: StartupStages) -> None:
        for stage in group:
            await _run_until_first_error(map(self._start_naming_errors, stage))

    async def _start_naming_errors(self, component: Component) -> None:
        try:
            await self._start_and_log_component(component)
        except CentralError as error:
            if str(error).startswith(f"{component.name}: "):
                raise
            raise type(error)(f"{component.name}: {error}") from None

    def _pending_starts(self) -> list[str]:
        """Return a line for each component that keeps the shop from being up."""
        lines = []
        for component in self.components.values():
            if component.state in (RunState.STARTING, RunState.DEAD):
                lines.append(component.describe_pending_start())
        if all(c.state is RunState.STOPPED for c in self.components.values()):
            return ["database: the existing server has not finished the shop's setup"]
        return lines or [self.plan.readiness_problem()]

    async def _report_slow_start(self) -> None:
        while True:
            await asyncio.sleep(SLOW_START_REPORT_INTERVAL_S)
            for line in self._pending_starts():
                LOG.warning("still starting: %s", line)

    async def _wait_until_serving(self) -> None:
        deadline = time.monotonic() + READINESS_TIMEOUT_S
        while not await self.plan.readiness_check():
            if time.monotonic() > deadline:
                raise ProcessStartError(
                    f"all components have started, but after "
                    f"{READINESS_TIMEOUT_S:.0f} s the shop is not ready: "
                    + "\n".join(self._pending_starts())
                )
            await asyncio.sleep(READINESS_POLL_INTERVAL_S)

    def stop(self) -> asyncio.Future[list[str]]:
        """Stop all components in reverse start order. Return a future that resolves to
        the names of the stopped components.
        """
        for task in self._background_tasks:
            task.cancel()
        if self._web_stop_task is not None:
            self._web_stop_task.cancel()
        return super().stop()

    def groups_in_shutdown_order(self) -> list[list[Component]]:
        """Return the groups of servers to stop, in the reverse of their start order.

        Servers added by scaling are not in the start plan. Each of them is stopped
        together with the planned servers that have the same role. Servers of such a
        role stop together even if they started in turn, so that their grace periods do
        not add up.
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
        groups: list[list[Component]] = []
        for stage in reversed(stages):
            role_names = {c.role for c in (*stage, *groups[-1])} if groups else set()
            if len(role_names) == 1 and role_names <= self.plan.scaler_by_role.keys():
                groups[-1] += stage[::-1]
            else:
                groups.append(stage[::-1])
        return groups

    async def stop_component(self, component: Component) -> None:
        """Stop a component, and report how long it took."""
        started_s = time.monotonic()
        await super().stop_component(component)
        elapsed_s = time.monotonic() - started_s
        self.log_callback(f"{component.name} has stopped after {elapsed_s:.1f} s")

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket, including `scale`."""
        if op == "suspend_web_servers":
            lock_file = Path(request["while_locked"])
            await self._stop_web_servers(lock_file, request["may_be_down"])
            return {}
        if op == "await_web_servers":
            await self._await_web_servers()
            return {}
        if op == "prepare_again":  # The database is being replaced by an empty one.
            for component in self.components.values():
                for server in component.server_processes:
                    if hasattr(server, "is_database_prepared"):
                        server.is_database_prepared = False
            return {}
        if op != "scale":
            return await super().handle_request(op, request)
        role = str(request.get("role"))
        count = request.get("count")
        scaler = self.plan.scaler_by_role.get(role)
        if scaler is None:
            scalable = ", ".join(self.plan.scaler_by_role) or "none"
            raise UsageError(
                f"this topology cannot scale '{role}'; it can scale: {scalable}"
            )
        if not isinstance(count, int) or isinstance(count, bool):
            raise UsageError("count must be a whole number")
        async with self._web_tier_lock:
            await scaler.scale(self, count)
        return {"count": count}

    async def _stop_web_servers(self, lock_file: Path, may_be_down: bool) -> None:
        """Stop the shop's web servers, and return once their processes have exited.

        They start again when nobody holds `lock_file` any more. The kernel releases
        that lock, so a client that is killed cannot leave the shop stopped. A web
        server that is not running is an error, unless `may_be_down`.
        """
        if self._web_stop_task is not None:
            await asyncio.wait([self._web_stop_task])
        stopped = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(
            self._keep_web_servers_stopped(lock_file, may_be_down, stopped)
        )
        self._web_stop_task = task
        await asyncio.wait([stopped, task], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            await self._await_web_servers()

    async def _keep_web_servers_stopped(
        self, lock_file: Path, may_be_down: bool, stopped: asyncio.Future[None]
    ) -> None:
        async with self._web_tier_lock, AsyncExitStack() as stack:
            down = (RunState.STOPPED, RunState.DEAD) if may_be_down else ()
            # A paused component is refused, and so comes before any other is stopped.
            for component in sorted(
                self.components.values(), key=lambda c: c.state is not RunState.PAUSED
            ):
                servers = [
                    server
                    for server in component.server_processes
                    if getattr(server, "serves_shop", False)
                ]
                if servers and component.state not in down:
                    await stack.enter_async_context(component.without(servers))
            self.log_callback(
                f"the web servers are stopped while {lock_file} is locked"
            )
            stopped.set_result(None)
            await _wait_until_unlocked(lock_file)
        self.log_callback("the web servers are running again")

    async def _await_web_servers(self) -> None:
        """Wait for the end of `_stop_web_servers`, and raise its error, if any."""
        if (task := self._web_stop_task) is not None:
            await asyncio.wait([task])
            if task.cancelled():
                raise CentralError("the topology is shutting down")
            task.result()

    async def _run_periodically(self, task: PeriodicTask) -> None:
        """Call `task` every `PERIODIC_TASK_INTERVAL_S` seconds. If a call fails, log
        the error and continue.
        """
        while True:
            try:
                async with self._web_tier_lock:
                    await task(self)
            except (CentralError, OSError) as error:
                self.log_callback(f"a periodic task failed: {error}")
            await asyncio.sleep(PERIODIC_TASK_INTERVAL_S)
