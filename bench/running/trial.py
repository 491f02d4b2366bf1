"""Runs one trial: applies a scenario's load and faults to a target, and saves samples.

    await run_trial(TrialPlan(scenario, seed, running, folder, progress))

Nothing is evaluated here. Problems, such as an unsupported fault, are recorded for the
`analysis` package to judge. After the load, the stored orders are read back from the
target (the "audit"). A trial that is cancelled under load (Ctrl-C) keeps its samples
and still runs the audit.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from time import monotonic
from typing import Any

from chandlery.bench.analysis.judging.validity import SIDE_BY_SIDE_KEY
from chandlery.bench.analysis.throughput.peak import (
    CLIENT_LIMIT_REASON,
    RATE_LIMIT_REASON,
)
from chandlery.bench.capacity.allowance import CpuLimiter
from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    machine_cores_and_cpu_time,
    sample_resources,
)
from chandlery.bench.clients.health import watching_health
from chandlery.bench.clients.http import CONNECTIONS_MAX
from chandlery.bench.clients.interface import (
    Operation,
    ProgressCallback,
    SetupResult,
    TargetAdapter,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.faults import commands
from chandlery.bench.faults.storage import DATABASE_ROLES
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.load.closed_loop import ClosedLoopGenerator, make_load_generator
from chandlery.bench.load.generator import LoadGenerator, LoadReport
from chandlery.bench.load.workers import (
    DistributedLoadGenerator,
    LoadAssignment,
    WorkerPool,
    read_client_config_files,
)
from chandlery.bench.results.allowance import SERVER_CORES_KEY
from chandlery.bench.results.descriptor import BACKUP
from chandlery.bench.results.folder import (
    AUDIT_FILE,
    BLOCK_OBSERVATIONS_FILE,
    COMPONENT_SAMPLES_FILE,
    CORES_USED_AT_IDLE_KEY,
    CPU_MS_PER_READ_KEY,
    GENERATOR_LAG_FILE,
    HEAL_FAILED_EVENT,
    HISTORY_FILE,
    HOST_UNRESPONSIVE_TIME_KEY,
    TRIAL_FILE,
    TRIAL_START_FILE,
    flush_files,
    to_json_data,
    write_json,
)
from chandlery.bench.results.records import ClosedLoopMetadata, HealthChange
from chandlery.bench.results.samples import (
    NS_PER_S,
    LineWriter,
    RequestOutcome,
    audit_json,
)
from chandlery.bench.running.fault_schedule import FaultSchedule
from chandlery.bench.running.saturation import ClientController, OutOfSessions
from chandlery.bench.running.session import LoadSession
from chandlery.bench.running.tier_counters import counter_increases, read_tier_counters
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.workload.fault_kinds import (
    KIND_BY_NAME,
    InjectionTool,
    fault_kinds_injectable_by,
)
from chandlery.bench.workload.profile import AUDIT_UNSUPPORTED_MESSAGE
from chandlery.bench.workload.scenario import CLIENTS_MAX, Scenario
from chandlery.bench.workload.schedule import Session as Visit
from chandlery.bench.workload.schedule import make_schedule
from chandlery.bench.workload.shop import SHOP_WORKLOAD

# After Ctrl-C, the time limit for undoing faults, and also for reading the stored
# orders.
ABORTED_TRIAL_CLEANUP_TIMEOUT_S = 30.0
PROGRESS_UPDATE_INTERVAL_S = 1.0
SLO_CHECK_INTERVAL_S = 0.25
# Seconds to wait after latency is added between sites, so that adaptive timeouts can
# adjust.
SITE_DELAY_SETTLE_TIME_S = 3.0
CONCURRENT_READER_COUNT = 4
READ_OPERATION_TIMEOUT_S = 30.0
IDLE_DURATION_S_MIN = 0.5
READ_MEASUREMENT_DURATION_S = 1.0
IDLE_DURATION_S_MAX = 5.0
IDLE_DURATION_AS_SHARE_OF_BASELINE = 0.12
"""The duration of the idle CPU measurement is IDLE_DURATION_AS_SHARE_OF_BASELINE times
the duration of the fault-free phase. The result is clamped between
IDLE_DURATION_S_MIN and IDLE_DURATION_S_MAX seconds.
"""
RESTORED_FAULTS = fault_kinds_injectable_by(InjectionTool.DATA_FILES)
LoadSource = LoadGenerator | DistributedLoadGenerator


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """The inputs of a trial.

    Raw samples are written to `folder`, and `metadata` identifies the trial within its
    run. `is_sweep_probe` marks an open-loop step of the load sweep, which stops once it
    has missed the SLO. `closed_loop` is set for a round of the load sweep instead.

    The workers in `worker_pool` generate the load; without a
    pool, this process does. `cpu_limiter` holds the target's servers to their CPU
    allowance during the load. `workload` is the user's workload; the default is the
    built-in shop. `setup_results` holds the result of an earlier setup on the same
    running target, and receives this one. The load waits for `before_load`.
    """

    scenario: Scenario
    seed: int
    running_target: RunningTarget
    folder: Path
    report_progress: ProgressCallback
    metadata: Mapping[str, Any] = field(default_factory=dict)
    is_sweep_probe: bool = False
    worker_pool: WorkerPool | None = None
    cpu_limiter: CpuLimiter | None = None
    workload: WorkloadFile | None = None
    setup_results: list[SetupResult] = field(default_factory=list)
    closed_loop: ClosedLoopMetadata | None = None
    before_load: Callable[[], Awaitable[None]] | None = None

    @property
    def is_part_of_sweep(self) -> bool:
        """Whether this is a round or a step of the load sweep."""
        return self.is_sweep_probe or self.closed_loop is not None

    @property
    def has_lost_a_worker(self) -> bool:
        """Whether a Dask worker is lost, so that the trial will be discarded."""
        return self.worker_pool is not None and self.worker_pool.has_lost_a_worker


async def run_trial(plan: TrialPlan) -> None:
    """Create the customers, run the load and the faults, and read back the stored
    orders. All samples are written to `plan.folder`.
    """
    if plan.worker_pool is not None:
        # Workers send their history only after the load, too late to steer a repair.
        phases = replace(plan.scenario.phases, repair_s=0.0)
        plan = replace(plan, scenario=replace(plan.scenario, phases=phases))
    session = LoadSession(
        plan.running_target,
        plan.scenario,
        plan.folder,
        plan.report_progress,
        plan.workload,
    )
    async with (
        plan.running_target.make_trial_funding_context(plan.scenario),
        session.connect_to_target(),
    ):
        try:
            await _measure_trial(plan, session)
        except asyncio.CancelledError:
            needs_audit = not plan.is_part_of_sweep and not plan.has_lost_a_worker
            if needs_audit and (plan.folder / TRIAL_START_FILE).exists():
                await _audit_after_interrupt(session)
            raise


async def check_workload(plan: TrialPlan) -> None:
    """Run the workload's setup and each of its operations once, without any load."""
    session = LoadSession(
        plan.running_target,
        plan.scenario,
        plan.folder,
        plan.report_progress,
        plan.workload,
    )
    async with session.connect_to_target():
        await session.adapter.setup(plan.scenario.customers, plan.report_progress)


async def _set_up_workload(
    plan: TrialPlan, adapter: TargetAdapter
) -> tuple[SetupResult, Sequence[Visit]]:
    """Run the workload's setup, and return its result and the trial's sessions."""
    prior_setup = next(iter(plan.setup_results), None)
    setup = await adapter.setup(
        plan.scenario.customers, plan.report_progress, prior_setup
    )
    plan.setup_results[:] = [setup]
    sessions = make_schedule(plan.scenario, plan.seed, setup.catalogue_size)
    await adapter.prepare_for_sessions(sessions, plan.report_progress)
    return setup, sessions


async def _measure_trial(plan: TrialPlan, session: LoadSession) -> None:
    adapter = session.adapter
    folder = plan.folder
    setup, sessions = await _set_up_workload(plan, adapter)
    load = await _make_load_source(plan, adapter, sessions, setup)
    try:
        plan.report_progress(f"provisioning {plan.scenario.customers} users")
        began_s = monotonic()
        provisioning = await load.provision(plan.report_progress)
        provisioning["provisioning_s"] = monotonic() - began_s
        # A trial that shares the machine gives no cost, so it needs only its remedy.
        is_costed = not (plan.is_part_of_sweep or SIDE_BY_SIDE_KEY in plan.metadata)
        may_restore = any(f.kind in RESTORED_FAULTS for f in plan.scenario.faults)
        snapshots = plan.running_target.snapshots
        if snapshots is not None and (is_costed or may_restore):
            plan.report_progress("backing up the nodes")
            await snapshots.take()
        if is_costed:
            provisioning |= await _measure_cpu_at_idle_and_per_read(session, sessions)
        start_metadata = {
            **plan.metadata,
            "seed": plan.seed,
            "designs": list(setup.catalogue_items),
            "provisioning": provisioning,
            "reads": adapter.reads,
            "notices": list(setup.notices),
        }
        if plan.cpu_limiter is not None:
            start_metadata[SERVER_CORES_KEY] = plan.cpu_limiter.cores
            start_metadata["cores_by_server"] = plan.cpu_limiter.cores_by_server
        if plan.running_target.site_network is not None:
            start_metadata["links"] = plan.running_target.site_network.delay_method
        write_json(folder / TRIAL_START_FILE, start_metadata)
        if plan.running_target.site_network is not None:
            plan.report_progress("applying the delays between sites")
            plan.running_target.site_network.enable_delays()
            await asyncio.sleep(SITE_DELAY_SETTLE_TIME_S)
        if plan.before_load is not None:
            await plan.before_load()
        _collect_longest_host_outage(plan)  # Only silence during the load matters.
        aborted_at_s = None
        if plan.closed_loop is not None:
            target, progress = plan.running_target, plan.report_progress
            before = await read_tier_counters(target, progress)
            report = await _run_closed_loop(plan, session, load)
            after = await read_tier_counters(target, progress)
            report.trial_metadata["tier_counters"] = counter_increases(before, after)
        else:
            async with AsyncExitStack() as cpu_limit:
                await cpu_limit.enter_async_context(
                    _hold_to_cpu_allowance(plan, session)
                )
                report, aborted_at_s = await _run_load_and_faults(
                    plan, session, sessions, load, cpu_limit
                )
        host_downtime = _collect_longest_host_outage(plan)
    finally:
        await load.finish()
    plan.report_progress(f"reading the {plan.scenario.workload.plural} back")
    audit_error = await _store_audit(session)
    start_ns = session.clock.start_ns
    observations = LineWriter(folder / BLOCK_OBSERVATIONS_FILE)
    for line in [*adapter.observations(), *report.client_observations]:
        observations.write_line(_make_timestamps_relative(start_ns, line))
    observations.close()
    load_metadata = {
        "started_at": session.clock.start_unix_time_s,
        "started_ns": start_ns,
        "load": asdict(report.generator_stats),
        "given_up_s": aborted_at_s,
        **host_downtime,
    }
    metadata = {
        **start_metadata,
        "audit_error": audit_error,
        **report.trial_metadata,
        **load_metadata,
    }
    flush_files(folder)
    write_json(folder / TRIAL_FILE, metadata)


async def _measure_cpu_at_idle_and_per_read(
    session: LoadSession, sessions: Sequence[Visit]
) -> dict[str, float]:
    """Measure the target's idle CPU use, and the CPU time of the main read. Idle use
    is sampled once, so periodic work such as an empty block can distort it.
    """
    if (control := session.open_supervisor_client()) is None:
        return {}
    session.report_progress("measuring idle CPU")
    idle_s = min(
        IDLE_DURATION_AS_SHARE_OF_BASELINE * session.scenario.phases.baseline_s,
        IDLE_DURATION_S_MAX,
    )
    idle_cores = await measure_cores_used_at_idle(
        control, max(IDLE_DURATION_S_MIN, idle_s)
    )
    main_read = session.scenario.workload.main_read
    read_ms = await measure_cpu_ms_per_read(
        session.adapter, control, sessions, idle_cores, main_read
    )
    measurements = {CORES_USED_AT_IDLE_KEY: idle_cores, CPU_MS_PER_READ_KEY: read_ms}
    return {name: value for name, value in measurements.items() if value is not None}


@asynccontextmanager
async def _hold_to_cpu_allowance(
    plan: TrialPlan, session: LoadSession
) -> AsyncIterator[None]:
    """Limit the servers while the block runs, including any that are restarted."""
    if (
        plan.cpu_limiter is None
        or (control := session.open_supervisor_client()) is None
    ):
        yield
        return
    servers = {c.name: c.pids for c in await control.components()}
    if database := session.descriptor.find_component_by_role(DATABASE_ROLES):
        # The archiver runs on the machine of the first database.
        servers[database.name] += servers.pop(BACKUP, ())
    with plan.cpu_limiter.limit_server_cpu(servers) as limits:
        async with AsyncExitStack() as undo:
            for name, limit in limits.items():
                undo.push_async_callback(control.request, "limit", component=name)
                await control.request(
                    "limit",
                    component=name,
                    cgroup=str(limit.cgroup or ""),
                    cpus=sorted(limit.cpus or ()),
                )
            yield


def _collect_longest_host_outage(plan: TrialPlan) -> dict[str, float]:
    """On a cluster, return the longest time for which a host has not answered since the
    last call. An outage of a host is not the target's fault, and invalidates a trial.
    """
    actors = plan.worker_pool.actors if plan.worker_pool is not None else None
    if actors is None or plan.running_target.fault_tools.cluster_fault_injector is None:
        return {}
    return {HOST_UNRESPONSIVE_TIME_KEY: actors.read_and_reset_longest_silence_s()}


async def _make_load_source(
    plan: TrialPlan,
    adapter: TargetAdapter,
    sessions: Sequence[Visit],
    setup: SetupResult,
) -> LoadSource:
    if plan.worker_pool is None:
        return make_load_generator(plan.scenario, adapter, sessions)
    files = read_client_config_files(plan.running_target.folder)
    descriptor = plan.running_target.descriptor
    network = plan.running_target.site_network
    scenario = commands.redact_fault_commands(plan.scenario)
    source = None if plan.workload is None else plan.workload.source
    assignment = LoadAssignment(
        scenario,
        plan.seed,
        setup.catalogue_size,
        descriptor,
        files,
        setup_result=setup,
        workload=source,
    )
    if network is not None:
        site_numbers = range(len(network.sites))
        site_descriptors = [
            await network.descriptor_for_site(descriptor, site) for site in site_numbers
        ]
        assignment = replace(assignment, site_descriptors=site_descriptors)
    return DistributedLoadGenerator(plan.worker_pool, assignment, adapter)


async def _run_load_and_faults(
    plan: TrialPlan,
    session: LoadSession,
    sessions: Sequence[Visit],
    load: LoadSource,
    cpu_limit: AsyncExitStack,
) -> tuple[LoadReport, float | None]:
    """Run the load, inject the faults and sample resource use, all concurrently. Return
    the load's report, and the time at which the load was stopped early for missing the
    SLO (None if it was not). `cpu_limit` is closed after the load, so that failed
    servers restart at full speed for the audit.
    """
    scenario = plan.scenario
    has_repair = bool(scenario.phases.repair_s)
    load_ended_s = scenario.phases.load_duration_s
    async with session.recording_samples(
        load.start_delay_s, COMPONENT_SAMPLES_FILE, keeps_records=has_repair
    ):
        faults = FaultSchedule(session)
        control = session.open_supervisor_client()
        history = session.sample_writers[HISTORY_FILE]
        lag = session.sample_writers[GENERATOR_LAG_FILE]
        if isinstance(load, LoadGenerator):
            session.pending_operations = load.operations_in_flight
        watchers: list[asyncio.Task[Any]] = [
            asyncio.create_task(_show_progress(session, load))
        ]
        slo_task: asyncio.Task[float] | None = None
        if plan.is_sweep_probe:
            slo_task = asyncio.create_task(
                _stop_load_when_slo_missed(session, load, sessions)
            )
            watchers.append(slo_task)
        try:
            async with (
                _watching_health_if_needed(session) as health_changes,
                asyncio.TaskGroup() as group,
            ):
                load_task = group.create_task(load.run(session.clock, history, lag))
                faults_task = group.create_task(faults.run(scenario.faults, plan.seed))
                if control is not None:
                    sampling_task = group.create_task(
                        _sample_resources_periodically(session, control)
                    )
                if has_repair:
                    await asyncio.wait({faults_task})
                    load.stop_arrivals()
                    load_ended_s = min(load_ended_s, session.now_s)
                await asyncio.wait({load_task})
                aborted_at_s = (
                    slo_task.result() if slo_task and slo_task.done() else None
                )
                if control is not None and (has_repair or aborted_at_s is not None):
                    # The load was stopped early, so stop sampling resource use too.
                    sampling_task.cancel()
                await cpu_limit.aclose()
                faults.on_load_end()
        except BaseExceptionGroup as errors:
            await _undo_remaining_faults(plan, faults)
            raise errors.exceptions[0] from None
        except asyncio.CancelledError:
            await _undo_remaining_faults(plan, faults)
            raise
        finally:
            faults.close()
            for watcher in watchers:
                watcher.cancel()
            await asyncio.gather(*watchers, return_exceptions=True)
    report = load_task.result()
    if scenario.faults:
        report.trial_metadata["load_ended_s"] = load_ended_s
    if health_changes:
        report.trial_metadata["health"] = to_json_data(health_changes)
    return report, aborted_at_s


def _watching_health_if_needed(
    session: LoadSession,
) -> AbstractAsyncContextManager[list[HealthChange]]:
    """Poll the target's health only if a disaster is injected, because polls cost CPU
    time. A fault's own command may act on a target that cannot be polled.
    """
    if not any(
        KIND_BY_NAME[fault.kind].is_disaster and not fault.inject
        for fault in session.scenario.faults
    ):
        return nullcontext([])
    folder = session.running_target.folder
    return watching_health(session.descriptor, folder, session.clock.now_ns)


async def _undo_remaining_faults(plan: TrialPlan, faults: FaultSchedule) -> None:
    """Undo the faults of a trial that ends early, because the target may outlive it."""
    with suppress(BenchError, TimeoutError):
        async with asyncio.timeout(ABORTED_TRIAL_CLEANUP_TIMEOUT_S):
            if not plan.has_lost_a_worker:
                await faults.heal_all()


async def _audit_after_interrupt(session: LoadSession) -> None:
    """Read back the stored orders after Ctrl-C, so that lost orders are still detected.
    A second Ctrl-C cancels the read.
    """
    plural = session.scenario.workload.plural
    session.report_progress(
        f"interrupted: reading the {plural} back (Ctrl-C again: leave now)"
    )
    with suppress(TimeoutError, BenchError):
        async with asyncio.timeout(ABORTED_TRIAL_CLEANUP_TIMEOUT_S):
            await _store_audit(session)


async def _store_audit(session: LoadSession) -> str | None:
    """Read back the target's orders and save them. Return the error text on failure."""
    if not session.scenario.workload.audited:
        return AUDIT_UNSUPPORTED_MESSAGE
    if any(line["event"] == HEAL_FAILED_EVENT for line in session.recorded_events):
        return "the fault was not healed"
    try:
        audit = await session.audit()
    except (BenchError, OSError) as error:
        return str(error)
    write_json(session.folder / AUDIT_FILE, audit_json(audit))
    return None


def _make_timestamps_relative(start_ns: int, line: dict[str, Any]) -> dict[str, Any]:
    """Convert times of the monotonic clock to times since the start of the load."""
    return {
        name: value - start_ns if name.endswith("_ns") else value
        for name, value in line.items()
    }


async def _show_progress(session: LoadSession, load: LoadSource) -> None:
    """Update the terminal's status line and the live web page once a second."""
    phases = session.scenario.phases
    while True:
        now_s = max(0.0, session.now_s)
        phase = phases.phase_at(now_s) if now_s < phases.load_duration_s else "draining"
        if phases.repair_s and any(
            line["event"] == "observed" for line in session.recorded_events
        ):
            phase = "repair"
        session.report_progress(
            f"{phase.replace('_', ' ')} {now_s:.0f}/{phases.load_duration_s:.0f} s, "
            f"{load.counts.completed_count} done, "
            f"{load.counts.unsuccessful_count} unserved"
        )
        session.update_live_page_files()
        await asyncio.sleep(PROGRESS_UPDATE_INTERVAL_S)


async def _stop_load_when_slo_missed(
    session: LoadSession, load: LoadSource, sessions: Sequence[Visit]
) -> float:
    """Stop the load once the SLO can no longer be met, and return the time of the stop.

    For example, a p99 SLO allows 1 % of the orders to be late. The load stops when more
    than 1 % of all planned orders have been late, because continuing would only fill
    the target's queues. The SLO verdict itself is computed later, from the samples.
    """
    scenario = session.scenario
    order_count = sum(
        step.operation in scenario.workload.counted
        for s in sessions
        if s.start_s >= scenario.phases.warmup_s
        for step in s.steps
    )
    max_misses = (1 - scenario.objective.order_quantile) * order_count
    while True:
        await asyncio.sleep(SLO_CHECK_INTERVAL_S)
        if load.counts.slo_miss_count > max_misses:
            break
    load.stop_arrivals()
    return session.now_s


# The closed loop


async def _run_closed_loop(
    plan: TrialPlan, session: LoadSession, load: LoadSource
) -> LoadReport:
    """Run a closed loop while steering its clients, and return the load's report."""
    assert isinstance(load, ClosedLoopGenerator | DistributedLoadGenerator)
    activity = ""

    def show_activity(text: str) -> None:
        nonlocal activity
        activity = text

    async def show_progress() -> None:
        while True:
            await asyncio.sleep(PROGRESS_UPDATE_INTERVAL_S)
            session.report_progress(f"{activity}, {load.counts.completed_count} done")
            session.update_live_page_files()

    assert plan.closed_loop is not None, "checked by the caller"
    controller = ClientController(
        load.set_clients,
        plan.scenario,
        show_activity,
        _generator_concurrency(plan),
        plan.closed_loop.ladder,
    )
    async with session.recording_samples(load.start_delay_s, COMPONENT_SAMPLES_FILE):
        history = session.sample_writers[HISTORY_FILE]
        lag = session.sample_writers[GENERATOR_LAG_FILE]
        try:
            async with asyncio.TaskGroup() as group:
                load_task = group.create_task(load.run(session.clock, history, lag))
                await session.clock.sleep_until(0)
                progress_task = group.create_task(show_progress())
                course = await _saturate_and_count(plan, session, controller)
                await load.set_clients(0)
                progress_task.cancel()
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
    report = load_task.result()
    report.trial_metadata["closed_loop"] = asdict(course)
    return report


async def _saturate_and_count(
    plan: TrialPlan, session: LoadSession, controller: ClientController
) -> ClosedLoopMetadata:
    """Warm the target up without a CPU limit, and then keep it saturated under its
    limit for the counted period.
    """
    course = plan.closed_loop
    assert course is not None, "checked by the caller"
    control = session.open_supervisor_client()
    clients = controller.clients_for_count(course.counts)
    try:
        await controller.warm_up(clients)
        async with _hold_to_cpu_allowance(plan, session):
            if not clients:
                clients = await controller.find_saturation()
                course = replace(course, ladder=tuple(controller.ladder))
            await controller.settle(clients)
            start_s = session.now_s
            if control is not None:
                await _store_resource_sample(session, control, "baseline_start")
            counted = await controller.hold_for_count(clients)
            if control is not None:
                await _store_resource_sample(session, control, "baseline_end")
            end_s = session.now_s
            # The sessions that cross the end of the period must finish under full load.
            await controller.observe(clients, 0.0)
    except OutOfSessions:
        return course
    limited_by = ""
    if counted.is_rate_limited:
        limited_by = RATE_LIMIT_REASON
    elif controller.lacked_clients(counted):
        limited_by = CLIENT_LIMIT_REASON
    return replace(
        course,
        clients=clients,
        counted_period_s=(start_s, end_s),
        limited_by=limited_by,
        counts=(*course.counts, counted),
    )


def _generator_concurrency(plan: TrialPlan) -> int:
    """Return the most clients with which to look for a peak. A peak that needs more is
    reported as a lower bound.
    """
    if plan.running_target.descriptor.world == "chain":
        return CLIENTS_MAX  # A client that waits for a block holds no connection.
    generators = 1 if plan.worker_pool is None else len(plan.worker_pool)
    return min(generators * CONNECTIONS_MAX, CLIENTS_MAX)


# Resource use


async def _sample_resources_periodically(
    session: LoadSession, control: SupervisorClient
) -> None:
    """Sample the target's resource use every second, and also at the exact start and
    end of the baseline (the measured phase before any fault).
    """
    phases = session.scenario.phases
    label_by_time = {
        phases.load_duration_s: "",
        phases.warmup_s: "baseline_start",
        phases.warmup_s + phases.baseline_s: "baseline_end",
    }
    seconds = (float(second) for second in range(int(phases.load_duration_s) + 1))
    for time_s in sorted({*label_by_time, *seconds}):
        await session.clock.sleep_until(int(time_s * NS_PER_S))
        await _store_resource_sample(session, control, label_by_time.get(time_s, ""))


async def _store_resource_sample(
    session: LoadSession, control: SupervisorClient, label: str
) -> None:
    try:
        line = await sample_resources(control)
        if (snapshots := session.running_target.snapshots) is not None:
            line["components"].append(asdict(snapshots.as_component()))
    except SupervisorRequestError as error:  # record the gap in the samples
        line = {
            "components": [],
            "error": str(error),
            "machine": machine_cores_and_cpu_time(),
        }
    line["at_ns"] = session.clock.now_ns()
    session.sample_writers[COMPONENT_SAMPLES_FILE].write_line({"label": label, **line})


async def measure_cores_used_at_idle(
    control: SupervisorClient, seconds: float
) -> float | None:
    """Measure how many CPU cores the whole target uses without load. Return None if the
    target's process supervisor does not respond.
    """
    try:
        cpu_before = await _total_cpu_s(control)
        start_s = monotonic()
        await asyncio.sleep(seconds)
        return max(0.0, await _total_cpu_s(control) - cpu_before) / (
            monotonic() - start_s
        )
    except SupervisorRequestError:
        return None


async def measure_cpu_ms_per_read(
    adapter: TargetAdapter,
    control: SupervisorClient,
    plan: Sequence[Visit],
    idle: float | None = None,
    read: str = SHOP_WORKLOAD.main_read,
) -> float | None:
    """Measure the CPU milliseconds of the operation `read`, excluding idle CPU use.

    `idle` is the number of cores that the target uses without load. Returns None if
    `plan` does not contain the operation, or if it fails.
    """
    reads = [
        Operation(session, position, step, None, attempt_number=1)
        for session in plan[:100]
        for position, step in enumerate(session.steps)
        if step.operation == read
    ]
    if not reads:
        return None
    if idle is None:
        idle = await measure_cores_used_at_idle(control, IDLE_DURATION_S_MIN) or 0.0
    try:
        cpu_before = await _total_cpu_s(control)
        start_s = monotonic()
        deadline_s = start_s + READ_MEASUREMENT_DURATION_S
        read_counts = await asyncio.gather(
            *(
                _repeat_read_until_deadline(adapter, reads[n % len(reads)], deadline_s)
                for n in range(CONCURRENT_READER_COUNT)
            )
        )
        cpu_after = await _total_cpu_s(control)
        end_s = monotonic()
    except SupervisorRequestError:
        return None
    if not all(read_counts):
        return None
    idle_cpu_s = idle * (end_s - start_s)
    return max(0.0, cpu_after - cpu_before - idle_cpu_s) / sum(read_counts) * 1000


async def _repeat_read_until_deadline(
    adapter: TargetAdapter, operation: Operation, deadline_s: float
) -> int:
    """Repeat a read until the monotonic time `deadline_s`. Return the number
    of reads, or 0 if one failed.
    """
    count = 0
    while monotonic() < deadline_s:
        try:
            async with asyncio.timeout(READ_OPERATION_TIMEOUT_S):
                result = await adapter.perform(operation)
        except TimeoutError:
            return 0
        if result.outcome is not RequestOutcome.OK:
            return 0
        count += 1
    return count


async def _total_cpu_s(control: SupervisorClient) -> float:
    return sum(c.cpu_seconds for c in await control.components())
