"""A target under load, with its client, clock, fault injectors and sample files.

    plan = SteadyLoadPlan("replicated", folder, 60.0)
    async with open_steady_load_session(plan, progress) as session:
        await session.begin_fault("kill", "db1")
        await session.wait(5)
        await session.end_fault()
        audit = await session.audit()

The `trial` module uses a `LoadSession` to run a scenario's load and faults.
`open_steady_load_session` starts a target and keeps it under a light, constant load
while the caller injects faults one at a time. Leaving the `async with` block lets all
customers finish and stops the target. Operations are recorded in `history.jsonl` and
events in `events.jsonl`. Other modules compute the results from these files
and from the target's stored orders.
"""

import asyncio
import dataclasses
import signal
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    suppress,
)
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    make_primary_db_lookup,
)
from chandlery.bench.clients.interface import (
    InconclusiveAudit,
    Operation,
    ProgressCallback,
    TargetAdapter,
)
from chandlery.bench.clients.sites import MultiSiteClient
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.faults.compromise import (
    SHOP_ONLY_REASON,
    choose_censored_customer,
)
from chandlery.bench.faults.injector import FaultInjector, FaultUnavailable
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.load.generator import (
    LoadClock,
    LoadGenerator,
    PreciseTimer,
    new_event_loop,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import PRIMARY, site_diagram_entries
from chandlery.bench.results.folder import (
    EVENTS_FILE,
    GENERATOR_LAG_FILE,
    HISTORY_FILE,
    LIVE_STATE_FILE,
    SITES_FILE,
    flush_files,
    write_json,
)
from chandlery.bench.results.samples import (
    NS_PER_S,
    AuditSnapshot,
    LineWriter,
    OperationRecord,
    iterate_records,
)
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.fault_kinds import MACHINE_LOSS_FAULT
from chandlery.bench.workload.profile import AUDIT_UNSUPPORTED_MESSAGE
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import (
    ArrivalRatePoint,
    Scenario,
    SessionKind,
    ThinkTime,
)
from chandlery.bench.workload.schedule import make_schedule

if TYPE_CHECKING:
    from chandlery.bench.faults.distances import SiteNetwork
    from chandlery.bench.harness.loading import WorkloadFile

HEALTH_POLL_INTERVAL_S = 0.1
COMPONENT_STATE_POLL_INTERVAL_S = 0.2
# The live web page counts a customer as waiting after this many seconds.
SHOW_AS_WAITING_AFTER_S = 1
# A target counts as healthy once no operation has failed for this many seconds.
FAILURE_FREE_DURATION_S_MIN = 2.0
# A target counts as healthy only if every kind of operation has succeeded within this
# many seconds.
RECENT_SUCCESS_WINDOW_S = 3.0
# At a low rate, that window grows until it holds this many of the rarest sessions.
RECENT_SESSIONS_MIN = 4
RECOVERY_TIMEOUT_S = 60.0  # the time allowed for recovery after a fault
PAUSE_BETWEEN_FAULTS_S = 1.5
# Seconds from the start signal (`SteadyLoadPlan.load_start_event`) to the start of the
# load.
LOAD_START_DELAY_S = 0.1
# The stored orders are read up to this many times before a missing order counts as
# lost.
AUDITS_TO_CONFIRM_LOSS = 4
AUDIT_ATTEMPTS = 20
AUDIT_RETRY_PAUSE_S = 1.0


class HistoryWriterWithCache(LineWriter):
    """A writer for the log of client operations that also keeps them in memory."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.records: list[OperationRecord] = []

    def write_operation(self, record: OperationRecord) -> None:
        """Append one operation."""
        self.records.append(record)
        super().write_operation(record)


class AuditableSession(Protocol):
    """Access to the orders that clients placed and to those that the target stores."""

    @property
    def records(self) -> Sequence[OperationRecord]:
        """Every completed operation."""

    async def audit(self) -> AuditSnapshot:
        """Read the orders that the target holds now."""

    async def wait(self, seconds: float) -> None:
        """Wait for this many seconds."""


class LoadSession:
    """One period of load on one running target. Samples are written to `folder`. Times
    are in seconds since the start of the load.
    """

    def __init__(
        self,
        running: RunningTarget,
        scenario: Scenario,
        folder: Path,
        progress: ProgressCallback,
        workload: "WorkloadFile | None" = None,
    ) -> None:
        """`workload` is the user's workload; the default is the built-in shop."""
        self._workload = workload
        self.running_target = running
        self.descriptor = running.descriptor
        self.scenario = scenario
        self.operation_names = scenario.operations
        self.folder = folder
        self.report_progress = progress
        client = scenario.client
        target_folder = running.folder
        self.adapter = make_adapter(
            running.descriptor, target_folder, client, workload=workload
        )
        self.recorded_events: list[dict[str, Any]] = []
        # Client operations in progress, with their start times; see
        # `LoadGenerator.operations_in_flight`.
        self.pending_operations: Mapping[int, tuple[Operation, int]] = {}
        self.sample_writers: dict[str, LineWriter] = {}
        self.clock: LoadClock
        self._find_role_holder = make_primary_db_lookup(target_folder)
        self._exit_stack = AsyncExitStack()

    @asynccontextmanager
    async def connect_to_target(self) -> AsyncIterator[None]:
        """Stay connected to the target while the `async with` block runs."""
        if self.running_target.site_network is not None and self.scenario.sites:
            self.adapter = await _make_multi_site_adapter(
                self.adapter, self.running_target, self.scenario, self._workload
            )
        try:
            await self.adapter.open()
            yield
        finally:
            await self._exit_stack.aclose()
            await self.adapter.close()

    def open_supervisor_client(self) -> SupervisorClient | None:
        """Return a new connection to the target's process supervisor, or None if there
        is no supervisor. Each caller gets its own connection, so that one slow request
        does not delay other callers.
        """
        if self.descriptor.control is None:
            return None
        control = SupervisorClient(self.descriptor.control)
        self._exit_stack.push_async_callback(control.close)
        return control

    def make_fault_injector(
        self, control: SupervisorClient, no_links: str
    ) -> FaultInjector:
        """Return a new fault injector. `no_links` is the error message to report if a
        network fault is requested and cannot be injected.
        """
        tools = self.running_target.fault_tools
        # Remove any remaining packet filters when the session ends, so that the target
        # can shut down cleanly.
        if tools.cgroups is not None:
            cgroups = tools.cgroups.copy_with_separate_filters()
            self._exit_stack.callback(cgroups.close)
            tools = dataclasses.replace(tools, cgroups=cgroups)
        return FaultInjector(control, self.descriptor, tools, no_links)

    def prepare_compromise(
        self, components: Sequence[str], duration_s: float | None, seed: int
    ) -> tuple[int, str]:
        """Keep the audit from trusting `components`. Return the number and the account
        of a customer who will order during a compromise that begins now. `seed` is
        that of the load. Raises FaultUnavailable.
        """
        if self._workload is not None:
            raise FaultUnavailable(SHOP_ONLY_REASON)
        end_s = self.scenario.phases.load_duration_s
        period_s = self.now_s, min(end_s, self.now_s + (duration_s or end_s))
        # The size of the catalogue affects only what is bought, not by whom or when.
        sessions = make_schedule(self.scenario, seed, 1, kept_max=0)
        customer = choose_censored_customer(
            sessions, period_s, self.descriptor, components[0]
        )
        accounts = {number: name for name, number in self.adapter.accounts().items()}
        if customer is None or customer not in accounts:
            raise FaultUnavailable("no customer orders during the fault")
        if distrust := getattr(self.adapter, "distrust", None):
            distrust(components)
        return customer, accounts[customer]

    @asynccontextmanager
    async def recording_samples(
        self, delay_s: float, *extra_files: str, keeps_records: bool = False
    ) -> AsyncIterator[None]:
        """Start the clock and open the sample files. The load begins in `delay_s`
        seconds. On exit all files are closed, even if closing one of them fails.
        """
        async with AsyncExitStack() as stack:
            timer = PreciseTimer()
            timer.open()
            stack.callback(timer.close)
            for name in (HISTORY_FILE, GENERATOR_LAG_FILE, EVENTS_FILE, *extra_files):
                is_buffered = keeps_records and name == HISTORY_FILE
                writer_class = HistoryWriterWithCache if is_buffered else LineWriter
                self.sample_writers[name] = writer_class(self.folder / name)
                stack.callback(self.sample_writers[name].close)
            stack.callback((self.folder / LIVE_STATE_FILE).unlink, missing_ok=True)
            self.clock = LoadClock.with_start_delay(delay_s, timer)
            if self.running_target.site_network is not None:
                await stack.enter_async_context(
                    self._connect_sites_to_live_page(self.running_target.site_network)
                )
            yield

    def _connect_sites_to_live_page(
        self, network: "SiteNetwork"
    ) -> AbstractAsyncContextManager[None]:
        """Tell the live web page which geographic site each component is at, and inject
        the site outages that the user requests on that page.
        """
        from chandlery.bench.live.regions import handle_partition_requests

        control = self.open_supervisor_client()
        assert control is not None, "what stands in several places was started here"
        layout = self.descriptor.as_json(), network.sites, network.site_by_component
        write_json(self.folder / SITES_FILE, site_diagram_entries(*layout), flush=False)
        make_injector = partial(self.make_fault_injector, control, "")
        return handle_partition_requests(
            self.folder, make_injector, self.update_live_page_files
        )

    def record_event(self, event: str, component: str = "", **details: object) -> float:
        """Record an event, and return its time in seconds since the load began."""
        now_ns = self.clock.now_ns()
        line = {"at_ns": now_ns, "event": event, "component": component, **details}
        self.sample_writers[EVENTS_FILE].write_line(line)
        self.recorded_events.append(line)
        return now_ns / NS_PER_S

    def update_live_page_files(self) -> None:
        """Update the files that the live web page reads: the log of operations and the
        customers who are currently waiting.
        """
        self.sample_writers[HISTORY_FILE].flush()
        # The operations are ordered from the longest wait to the shortest.
        waiting = self.pending_operations.values()
        counted_ops = self.scenario.workload.counted
        buyers = [
            (op.session.customer, ns)
            for op, ns in waiting
            if op.step.operation in counted_ops
        ]
        cutoff_ns = self.clock.now_ns() - SHOW_AS_WAITING_AFTER_S * NS_PER_S
        fault_times_ns = [
            e["at_ns"] for e in self.recorded_events if e["event"] == "asked"
        ]
        live_state: dict[str, Any] = {
            "began_at": self.clock.start_unix_time_s,
            "waiting": sum(ns < cutoff_ns for _, ns in waiting),
            "buying_since_ns": next(
                (
                    ns
                    for op, ns in waiting
                    if _is_any_operation_still_to_run(op, counted_ops)
                ),
                None,
            ),
            "fault_s": max(fault_times_ns) / NS_PER_S if fault_times_ns else None,
            "limit_s": self.scenario.objective.order_latency_ms / 1000,
            "steps": {kind.name: kind.steps for kind in self.scenario.sessions},
            "lost_machines": [
                name
                for kind, names in self.running_target.fault_tools.active_faults
                if kind == MACHINE_LOSS_FAULT
                for name in names
            ],
        }
        if (sites := self.running_target.fault_tools.sites) is not None:
            live_state |= {"buying": buyers, "faults": sites.active_faults}
        write_json(self.folder / LIVE_STATE_FILE, live_state, flush=False)

    @property
    def now_s(self) -> float:
        """Seconds since the start of the load."""
        return self.clock.now_ns() / NS_PER_S

    async def wait(self, seconds: float) -> None:
        """Sleep for `seconds` seconds while the load keeps running."""
        await self.clock.sleep_until(self.clock.now_ns() + int(seconds * NS_PER_S))

    @property
    def records(self) -> Sequence[OperationRecord]:
        """Every completed operation so far."""
        history = self.sample_writers[HISTORY_FILE]
        assert isinstance(history, HistoryWriterWithCache), "needs `keeps_records`"
        return history.records

    async def wait_until_serving(self, window_s: float, deadline_s: float) -> bool:
        """Wait until the target has served every operation for `window_s` seconds from
        now on: each kind has succeeded, no request has failed, and none is overdue.
        Return False if the time `deadline_s` comes first.
        """
        start_s = self.now_s
        limit_s = self.scenario.objective.order_latency_ms / 1000
        while (now_s := self.now_s) < deadline_s:
            waiting = (
                now_s - ns / NS_PER_S for _, ns in self.pending_operations.values()
            )
            if max(waiting, default=0.0) > limit_s:
                start_s = now_s
            if now_s - start_s >= window_s:
                since_s = find_start_of_healthy_period_s(
                    self.records, self.operation_names, now_s, window_s
                )
                if since_s is not None and now_s - since_s >= window_s:
                    return True
            await asyncio.sleep(HEALTH_POLL_INTERVAL_S)
        return False

    async def component_with_role(self, role: str) -> str | None:
        """Return the component that currently holds a role such as "primary"."""
        return (
            None
            if self._find_role_holder is None
            else await self._find_role_holder(role)
        )

    async def audit(self) -> AuditSnapshot:
        """Read all stored orders from the target. Failed reads are retried, because the
        target may still be recovering from a fault.
        """
        if self._workload is not None:
            if not self._workload.is_audited_on(self.descriptor.world):
                raise BenchError(AUDIT_UNSUPPORTED_MESSAGE)
            self.adapter.adopt_history(iterate_records(self.folder / HISTORY_FILE))
        for attempt in range(AUDIT_ATTEMPTS):
            try:
                return await self.adapter.audit()
            except InconclusiveAudit:
                raise
            except BenchError, OSError:
                if attempt == AUDIT_ATTEMPTS - 1:
                    raise
                self.report_progress(
                    f"repeating the audit, attempt {attempt + 2} of {AUDIT_ATTEMPTS}"
                )
                await asyncio.sleep(AUDIT_RETRY_PAUSE_S)
        raise AssertionError("the loop returns or raises")


def _is_any_operation_still_to_run(
    operation: Operation, names: Collection[str]
) -> bool:
    """Return whether an operation, or a later one of its session, is among `names`."""
    steps = operation.session.steps[operation.step_index :]
    return any(step.operation in names for step in steps)


async def _make_multi_site_adapter(
    auditor: TargetAdapter,
    target: RunningTarget,
    scenario: Scenario,
    workload: "WorkloadFile | None",
) -> TargetAdapter:
    """Return a client that sends each customer's requests from that customer's site."""
    assert target.site_network is not None, "the target stands in several places"
    target.site_network.disable_delays()
    site_adapters = [
        make_adapter(
            await target.site_network.descriptor_for_site(target.descriptor, site),
            target.folder,
            scenario.client,
            asks_first=True,
            workload=workload,
        )
        for site in range(len(scenario.sites))
    ]
    return MultiSiteClient(auditor, site_adapters)


@dataclass(frozen=True, slots=True)
class UserLoad:
    """A user's workload on one target, whose `spec` carries the application."""

    spec: TargetSpec
    workload: "WorkloadFile"
    sessions: tuple[SessionKind, ...]
    customers: int | None = None


@dataclass(frozen=True, slots=True)
class SteadyLoadPlan:
    """The parameters of `open_steady_load_session`.

    - `max_duration_s` is the maximum duration of the load.
    - `fault_kinds` lists the kinds of fault that the target must support.
    - `has_cgroups` is passed to `Launcher`.
    - `should_start_session` is called when a session is due, and returns False to skip
      it.
    - `sites` is a comma-separated list of cities for the target and its customers.
    - `load_start_event` is an optional event; the load does not start until it is set.
    - `on_target_started` is awaited once the target runs, before any client connects.
    - `presigned_session_count` is the number of sessions whose orders are signed in
      advance (None: all).
    - `scenario_text` is the text of a scenario that replaces `steady.toml`.
    - `on_component_state_change` is called whenever a component's state changes.
    - `user_load` replaces the shop and its sessions.
    """

    target: str | TargetSpec
    folder: Path
    max_duration_s: float
    sessions_per_s: float = 8.0
    fault_kinds: Collection[str] = ()
    has_cgroups: bool | None = None
    sites: str = ""
    should_start_session: Callable[[], bool] = lambda: True
    load_start_event: asyncio.Event | None = None
    on_target_started: Callable[[RunningTarget], Awaitable[None]] | None = None
    presigned_session_count: int | None = None
    scenario_text: str = ""
    on_component_state_change: Callable[[], None] = lambda: None
    user_load: UserLoad | None = None


class SteadyLoadSession(LoadSession):
    """A target under a light, constant load, with one fault injected at a time."""

    def __init__(
        self, running: RunningTarget, plan: SteadyLoadPlan, progress: ProgressCallback
    ) -> None:
        workload = plan.user_load.workload if plan.user_load else None
        super().__init__(
            running, steady_scenario(plan), plan.folder, progress, workload
        )
        control = self.open_supervisor_client()
        if control is None:
            raise BenchError(
                f"{running.name} has no control socket: faults cannot be injected"
            )
        self.supervisor = control
        no_links_reason = why_no_cgroups() or "the target was started without cgroups"
        reason = f"there are no relays in this target's links, and {no_links_reason}"
        self._injector = self.make_fault_injector(control, reason)
        self._plan = plan
        self._load_and_monitor_tasks: list[asyncio.Task[Any]] = []
        self._generator: LoadGenerator
        self._is_paused = False

    @property
    def success_window_s(self) -> float:
        """The time in which a healthy target serves every kind of operation."""
        if self._plan.user_load is None:
            return RECENT_SUCCESS_WINDOW_S
        weights = [kind.weight for kind in self.scenario.sessions]
        rarest_per_s = self._plan.sessions_per_s * min(weights) / sum(weights)
        return max(RECENT_SUCCESS_WINDOW_S, RECENT_SESSIONS_MIN / rarest_per_s)

    async def audit(self) -> AuditSnapshot:
        """Read the stored writes. A user's load pauses meanwhile, because a write or a
        delete that is not in the history yet would look like a duplicate or a loss.
        """
        if self._plan.user_load is None:
            return await super().audit()
        self._is_paused = True
        try:
            while True:
                await asyncio.sleep(HEALTH_POLL_INTERVAL_S)
                if not self.pending_operations or self.background_error:
                    break
            self.sample_writers[HISTORY_FILE].flush()
            return await super().audit()
        finally:
            self._is_paused = False

    def _should_start_session(self) -> bool:
        return not self._is_paused and self._plan.should_start_session()

    @property
    def background_error(self) -> BaseException | None:
        """The exception that ended the load task or the monitoring task, if any."""
        errors = (
            t.exception()
            for t in self._load_and_monitor_tasks
            if t.done() and not t.cancelled()
        )
        return next(filter(None, errors), None)

    @asynccontextmanager
    async def running_load(self) -> AsyncIterator[None]:
        """Run the load during the `async with` block. On exit, wait for the client
        sessions that are still in progress.
        """
        scenario = self.scenario
        adapter = self.adapter
        setup = await adapter.setup(scenario.customers, self.report_progress)
        if isinstance(self.report_progress, Terminal):
            for notice in setup.notices:
                self.report_progress.print_line(f"warning: {notice}")
        sessions = make_schedule(
            scenario, scenario.seed, setup.catalogue_size, kept_max=0
        )
        self.report_progress("provisioning customers")
        to_presign = sessions[: self._plan.presigned_session_count]
        if self._plan.user_load is not None:
            await adapter.prepare_for_sessions(to_presign, self.report_progress)
        await adapter.provision(to_presign, scenario.customers, self.report_progress)
        if self.running_target.site_network is not None:
            self.running_target.site_network.enable_delays()
        generator = LoadGenerator(
            scenario, adapter, sessions, self._should_start_session
        )
        self._generator, self.pending_operations = (
            generator,
            generator.operations_in_flight,
        )
        async with self.recording_samples(generator.start_delay_s, keeps_records=True):
            load_coro = self._generate_load(generator)
            self._load_and_monitor_tasks = [
                asyncio.create_task(w) for w in (load_coro, self._watch_components())
            ]
            try:
                yield
                await self.stop_arrivals()
            finally:
                for task in self._load_and_monitor_tasks:
                    task.cancel()
                await asyncio.gather(
                    *self._load_and_monitor_tasks, return_exceptions=True
                )

    async def _generate_load(self, generator: LoadGenerator) -> None:
        if self._plan.load_start_event is not None:
            await self._plan.load_start_event.wait()
            self.clock = LoadClock.with_start_delay(
                LOAD_START_DELAY_S, self.clock.timer
            )
        await generator.run(
            self.clock,
            self.sample_writers[HISTORY_FILE],
            self.sample_writers[GENERATOR_LAG_FILE],
        )

    async def stop_arrivals(self) -> None:
        """Stop new arrivals and wait for the sessions in progress."""
        self._generator.stop_arrivals()
        await self._load_and_monitor_tasks[0]

    async def cancel_load(self) -> None:
        """Cancel the load immediately, including the sessions in progress."""
        self._load_and_monitor_tasks[0].cancel()
        await asyncio.wait(self._load_and_monitor_tasks[:1])

    async def begin_fault(self, kind: str, component: str) -> tuple[float, str]:
        """Inject a fault and return its time and method, or raise FaultUnavailable."""
        time_s = self.record_event("asked", component, fault=kind)
        method = await self._injector.begin(kind, component)
        self.record_event("begun", component, fault=kind, method=method)
        return time_s, method

    async def end_fault(self) -> float:
        """Undo the current fault, and return the time at which undoing began."""
        time_s = self.record_event("healing")
        await self._injector.end()
        self.record_event("healed")
        return time_s

    async def partition_components(self, side: Collection[str]) -> None:
        """Undo the current fault, then partition the components in `side` from all
        other components. Raises FaultUnavailable if the partition cannot be injected.
        """
        await self._injector.undo()
        if side:
            await self.begin_fault("split", "+".join(sorted(side)))
        else:
            self.record_event("healed")

    async def wait_until_healthy(self, within_s: float) -> float | None:
        """Wait until every kind of operation has worked for FAILURE_FREE_DURATION_S_MIN
        seconds. Return the time of the last failure, or None if `within_s` seconds pass
        first.
        """
        deadline_s = self.now_s + within_s
        while self.now_s < deadline_s:
            since_s = find_start_of_healthy_period_s(
                self.records, self.operation_names, self.now_s, self.success_window_s
            )
            if (
                since_s is not None
                and self.now_s - since_s >= FAILURE_FREE_DURATION_S_MIN
            ):
                return since_s
            await asyncio.sleep(HEALTH_POLL_INTERVAL_S)
        return None

    async def _watch_components(self) -> None:
        """Record an event whenever a component's state or the primary database changes.
        Runs until cancelled.
        """
        control = self.open_supervisor_client()
        assert control is not None, "checked before"
        states: dict[str, str] = {}
        last_primary: str | None = None
        while True:
            with suppress(SupervisorRequestError):
                for status in await control.components(sampled=False):
                    if states.get(status.name, "running") != status.state:
                        self.record_event(status.state, status.name, exit=status.exit)
                        self._plan.on_component_state_change()
                    states[status.name] = status.state
            current_primary = await self.component_with_role(PRIMARY)
            if current_primary is not None and current_primary != last_primary:
                self.record_event("primary", current_primary, before=last_primary)
                last_primary = current_primary
            await asyncio.sleep(COMPONENT_STATE_POLL_INTERVAL_S)


def find_start_of_healthy_period_s(
    records: Sequence[OperationRecord],
    operations: Sequence[str],
    now_s: float,
    window_s: float = RECENT_SUCCESS_WINDOW_S,
) -> float | None:
    """Return the time of the target's last recent failure, or 0 if it had none.

    Return None instead if the target is not healthy at present.
    The target is healthy only if every kind of operation has succeeded recently. The
    absence of failures is not enough, because a hanging request has not failed yet.
    """
    last_failure_s = 0.0
    last_ok_s = dict.fromkeys(operations, 0.0)
    for record in reversed(records):
        if now_s - record.final_ns / NS_PER_S > 20 * FAILURE_FREE_DURATION_S_MIN:
            break
        for attempt in record.attempts:
            ended_s = attempt.ended_ns / NS_PER_S
            if attempt.outcome != "ok":
                last_failure_s = max(last_failure_s, ended_s)
            elif record.operation in last_ok_s:
                last_ok_s[record.operation] = max(last_ok_s[record.operation], ended_s)
    cutoff_s = max(last_failure_s, now_s - window_s)
    return (
        last_failure_s
        if all(time_s > cutoff_s for time_s in last_ok_s.values())
        else None
    )


@asynccontextmanager
async def open_steady_load_session(
    plan: SteadyLoadPlan, progress: ProgressCallback
) -> AsyncIterator[SteadyLoadSession]:
    """Start the target and its load; stop both afterwards."""
    plan.folder.mkdir(parents=True, exist_ok=True)
    launcher = Launcher(
        plan.user_load.spec if plan.user_load else plan.target,
        plan.folder,
        faults=plan.fault_kinds,
        has_cgroups=plan.has_cgroups,
        sites=steady_scenario(plan).sites,
    )
    try:
        await prepare_with_progress(launcher.prepare, progress)
        progress("starting")
        target = await launcher.start()
        if plan.on_target_started is not None:
            await plan.on_target_started(target)
        session = SteadyLoadSession(target, plan, progress)
        async with session.connect_to_target(), session.running_load():
            yield session
    finally:
        await launcher.stop()
        await asyncio.to_thread(flush_files, plan.folder)


def steady_scenario(plan: SteadyLoadPlan) -> Scenario:
    """Return the scenario of a steady load."""
    default_file = files("chandlery.bench.running") / "steady.toml"
    text = plan.scenario_text or default_file.read_text(encoding="utf-8")
    if plan.sites:
        from chandlery.bench.workload.sites import site_toml_for_cities

        text += site_toml_for_cities(plan.sites)
    scenario = parse_scenario(text, "steady.toml")
    if (load := plan.user_load) is not None:
        scenario = dataclasses.replace(
            scenario,
            workload=load.workload.workload_profile,
            sessions=load.sessions,
            customers=load.customers or scenario.customers,
            think=ThinkTime(0.0, 0.0),  # No session may wake up during an audit.
        )
    return dataclasses.replace(
        scenario,
        phases=scenario.phases.with_after_fault_duration(plan.max_duration_s),
        arrivals=(ArrivalRatePoint(0.0, plan.sessions_per_s),),
    )


def run_event_loop[ResultT](main: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a coroutine on uvloop if it is installed, and otherwise on asyncio.

    SIGTERM and SIGHUP cancel the coroutine, as Ctrl-C does, so that it can stop the
    processes that it started. SystemExit is raised afterwards.
    """
    signals: list[int] = []
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            return runner.run(_run_until_signal(main, signals))
        except asyncio.CancelledError:
            if signals:
                raise SystemExit(128 + signals[0]) from None
            raise


async def _run_until_signal[ResultT](
    main: Coroutine[Any, Any, ResultT], signals: list[int]
) -> ResultT:
    task = asyncio.current_task()
    assert task is not None

    def stop(signum: int) -> None:
        signals.append(signum)
        task.cancel()

    for signum in (signal.SIGTERM, signal.SIGHUP):
        # Leave an ignored signal alone, such as SIGHUP under nohup.
        if signal.getsignal(signum) is signal.SIG_DFL:
            # Signal handlers can be installed only in the main thread.
            with suppress(ValueError, RuntimeError):
                asyncio.get_running_loop().add_signal_handler(signum, stop, signum)
    return await main
