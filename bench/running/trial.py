"""Runs one trial: applies a scenario's load and faults to a target, and saves samples.

    await run_trial(TrialPlan(scenario, seed, running, folder, progress))

Nothing is evaluated here. Problems, such as an unsupported fault, are recorded for the
`analysis` package to judge. After the load, the stored orders are read back from the
target (the "audit"). A trial that is cancelled under load (Ctrl-C) keeps its samples
and still runs the audit.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from time import monotonic
from typing import Any

from chandlery.bench.capacity.allowance import CpuLimiter
from chandlery.bench.clients.control import (
    Control,
    ControlError,
    machine_use,
    sample,
)
from chandlery.bench.clients.interface import Adapter, Operation, Progress, Setup
from chandlery.bench.errors import BenchError
from chandlery.bench.faults import commands
from chandlery.bench.harness.loading import WorkloadFile
from chandlery.bench.load.generator import Generator, LoadReport
from chandlery.bench.load.workers import Assignment, PoolLoad, WorkerPool, client_files
from chandlery.bench.results.folder import (
    AUDIT,
    COMPONENTS,
    HEAL_FAILED,
    HISTORY,
    HOST_SILENCE_S,
    IDLE_CORES,
    LAG,
    OBSERVATIONS,
    SHELF_CPU_MS,
    STARTED,
    WHOLE,
    write_json,
)
from chandlery.bench.results.samples import NS_PER_S, LineWriter, Outcome, audit_json
from chandlery.bench.running.fault_schedule import FaultSchedule
from chandlery.bench.running.session import Session
from chandlery.bench.targets.launch import Running
from chandlery.bench.workload.profile import NO_READ_BACK
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session as Visit
from chandlery.bench.workload.schedule import schedule
from chandlery.bench.workload.shop import SHOP

# After Ctrl-C, the time limit for undoing faults, and also for reading the stored
# orders.
CLEANUP_TIMEOUT_S = 30.0
PERIOD_S = 1.0  # the interval of progress lines and resource samples
LATE_PERIOD_S = 0.25
# Seconds to wait after latency is added between sites, so that adaptive timeouts can
# adjust.
SETTLE_S = 3.0
LOOKERS = 4
READ_TIMEOUT_S = 30.0
IDLE_S, LOOKING_S = 0.5, 1.0
IDLE_SHARE, IDLE_S_MAX = 0.2, 5.0
"""The duration of the idle CPU measurement is IDLE_SHARE times the duration of the
fault-free phase. The result is clamped between IDLE_S and IDLE_S_MAX seconds.
"""
Load = Generator | PoolLoad


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """The inputs of a trial.

    Raw samples are written to `folder`, and `facts` identify the trial within its run.
    `is_probe` marks a short measurement of the search for the maximum throughput. Such
    a measurement stops once it has missed the SLO, and its stored orders are not
    checked. The workers in `pool` generate the load; without a pool, this process does.
    `limiter` holds the target's servers to their CPU allowance during the load.
    `workload` is the user's workload; the default is the built-in shop. `setups` holds
    the result of an earlier setup on the same running target, and receives this one.
    """

    scenario: Scenario
    seed: int
    running: Running
    folder: Path
    progress: Progress
    facts: Mapping[str, Any] = field(default_factory=dict)
    is_probe: bool = False
    pool: WorkerPool | None = None
    limiter: CpuLimiter | None = None
    workload: WorkloadFile | None = None
    setups: list[Setup] = field(default_factory=list)

    @property
    def has_lost_a_worker(self) -> bool:
        """Whether a Dask worker is lost, so that the trial will be discarded."""
        return self.pool is not None and self.pool.has_lost_a_worker


async def run_trial(plan: TrialPlan) -> None:
    """Create the customers, run the load and the faults, and read back the stored
    orders. All samples are written to `plan.folder`.
    """
    session = Session(
        plan.running, plan.scenario, plan.folder, plan.progress, plan.workload
    )
    async with plan.running.around_trial(plan.scenario), session.connected():
        try:
            await _measure(plan, session)
        except asyncio.CancelledError:
            is_kept = not plan.is_probe and not plan.has_lost_a_worker
            if is_kept and (plan.folder / STARTED).exists():
                await _last_look(session)
            raise


async def check_workload(plan: TrialPlan) -> None:
    """Run the workload's setup and each of its operations once, without any load."""
    session = Session(
        plan.running, plan.scenario, plan.folder, plan.progress, plan.workload
    )
    async with session.connected():
        await session.adapter.setup(plan.scenario.customers, plan.progress)


async def _set_up(plan: TrialPlan, adapter: Adapter) -> tuple[Setup, Sequence[Visit]]:
    """Run the workload's setup, and return its result and the trial's sessions."""
    earlier = next(iter(plan.setups), None)
    setup = await adapter.setup(plan.scenario.customers, plan.progress, earlier)
    plan.setups[:] = [setup]
    visits = schedule(plan.scenario, plan.seed, setup.choices)
    await adapter.announce(visits, plan.progress)
    return setup, visits


async def _measure(plan: TrialPlan, session: Session) -> None:
    adapter, folder = session.adapter, plan.folder
    setup, visits = await _set_up(plan, adapter)
    load = await _load_of(plan, adapter, visits, setup)
    try:
        plan.progress(f"provisioning {plan.scenario.customers} customers")
        began_s = monotonic()
        provisioning = await load.provision(plan.progress)
        provisioning["provisioning_s"] = monotonic() - began_s
        if not plan.is_probe:
            provisioning |= await _cpu_without_load(session, visits)
        known = {
            **plan.facts,
            "seed": plan.seed,
            "designs": list(setup.items),
            "provisioning": provisioning,
            "reads": adapter.reads,
        }
        if plan.running.distances is not None:
            known["links"] = plan.running.distances.method
        write_json(folder / STARTED, known)
        if plan.running.distances is not None:
            plan.progress("applying the delays between sites")
            plan.running.distances.spread()
            await asyncio.sleep(SETTLE_S)
        _silence(plan)  # Only silence during the load matters.
        with await _limits(plan, session):
            report, given_up_s = await _under_load(plan, session, visits, load)
        silence = _silence(plan)
    finally:
        await load.finish()
    audit_error: str | None = "a probe is not audited"
    if not plan.is_probe:
        plan.progress(f"reading the {plan.scenario.workload.plural} back")
        audit_error = await _store_audit(session)
    start_ns = session.clock.start_ns
    observations = LineWriter(folder / OBSERVATIONS)
    for line in [*adapter.observations(), *report.observations]:
        observations.line(_since(start_ns, line))
    observations.close()
    facts = {
        "started_at": session.clock.wall_s,
        "started_ns": start_ns,
        "load": asdict(report.load),
        "given_up_s": given_up_s,
        **silence,
    }
    whole = {**known, "audit_error": audit_error, **report.facts, **facts}
    write_json(folder / WHOLE, whole)


async def _cpu_without_load(
    session: Session, visits: Sequence[Visit]
) -> dict[str, float]:
    """Measure the target's idle CPU use, and the CPU time of the main read."""
    if (control := session.control()) is None:
        return {}
    session.progress("measuring idle CPU")
    idle_s = min(IDLE_SHARE * session.scenario.phases.baseline_s, IDLE_S_MAX)
    idle = await idle_cores(control, max(IDLE_S, idle_s))
    read = session.scenario.workload.main_read
    read_ms = await shelf_cpu_ms(session.adapter, control, visits, idle, read)
    found = {IDLE_CORES: idle, SHELF_CPU_MS: read_ms}
    return {name: value for name, value in found.items() if value is not None}


async def _limits(plan: TrialPlan, session: Session) -> AbstractContextManager[None]:
    """Return the context in which the servers are held to their CPU allowance."""
    if plan.limiter is None or (control := session.control()) is None:
        return nullcontext()
    return plan.limiter.limited({c.name: c.pids for c in await control.components()})


def _silence(plan: TrialPlan) -> dict[str, float]:
    """On a cluster, return the longest time for which a host has not answered since the
    last call. An outage of a host is not the target's fault, and invalidates a trial.
    """
    actors = plan.pool.actors if plan.pool is not None else None
    if actors is None or plan.running.equipment.cluster is None:
        return {}
    return {HOST_SILENCE_S: actors.take_silence_s()}


async def _load_of(
    plan: TrialPlan, adapter: Adapter, visits: Sequence[Visit], setup: Setup
) -> Load:
    if plan.pool is None:
        return Generator(plan.scenario, adapter, visits)
    files = client_files(plan.running.folder)
    descriptor, distances = plan.running.descriptor, plan.running.distances
    scenario = commands.without_commands(plan.scenario)
    source = None if plan.workload is None else plan.workload.source
    share = Assignment(
        scenario,
        plan.seed,
        setup.choices,
        descriptor,
        files,
        setup=setup,
        workload=source,
    )
    if distances is not None:
        places = range(len(distances.sites))
        entrances = [await distances.entrances(descriptor, site) for site in places]
        share = replace(share, entrances=entrances)
    return PoolLoad(plan.pool, share, adapter)


async def _under_load(
    plan: TrialPlan, session: Session, visits: Sequence[Visit], load: Load
) -> tuple[LoadReport, float | None]:
    """Run the load, inject the faults and sample resource use, all concurrently. Return
    the load's report, and the time at which the load was stopped early for missing the
    SLO (None if it was not).
    """
    scenario = plan.scenario
    async with session.recording(load.start_delay_s, COMPONENTS):
        faults, meter = FaultSchedule(session), session.control()
        history, lag = session.writers[HISTORY], session.writers[LAG]
        if isinstance(load, Generator):
            session.waiting = load.waiting
        watchers: list[asyncio.Task[Any]] = [asyncio.create_task(_show(session, load))]
        late: asyncio.Task[float] | None = None
        if plan.is_probe:
            late = asyncio.create_task(_give_up(session, load, visits))
            watchers.append(late)
        try:
            async with asyncio.TaskGroup() as group:
                work = group.create_task(load.run(session.clock, history, lag))
                group.create_task(
                    faults.run(scenario.faults, scenario.phases, plan.seed)
                )
                if meter is not None:
                    metering = group.create_task(_meter(session, meter))
                await asyncio.wait({work})
                given_up_s = late.result() if late and late.done() else None
                if meter is not None and given_up_s is not None:
                    # The load was stopped early, so stop sampling resource use too.
                    metering.cancel()
                await faults.mend()
        except BaseExceptionGroup as problems:
            await _undo_remaining(plan, faults)
            raise problems.exceptions[0] from None
        except asyncio.CancelledError:
            await _undo_remaining(plan, faults)
            raise
        finally:
            faults.close()
            for watcher in watchers:
                watcher.cancel()
            await asyncio.gather(*watchers, return_exceptions=True)
    return work.result(), given_up_s


async def _undo_remaining(plan: TrialPlan, faults: FaultSchedule) -> None:
    """Undo the faults of a trial that ends early, because the target may outlive it."""
    with suppress(BenchError, TimeoutError):
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            if not plan.has_lost_a_worker:
                await faults.mend()


async def _last_look(session: Session) -> None:
    """Read back the stored orders after Ctrl-C, so that lost orders are still detected.
    A second Ctrl-C cancels the read.
    """
    plural = session.scenario.workload.plural
    session.progress(
        f"interrupted: reading the {plural} back (Ctrl-C again: leave now)"
    )
    with suppress(TimeoutError, BenchError):
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            await _store_audit(session)


async def _store_audit(session: Session) -> str | None:
    """Read back the target's orders and save them. Return the error text on failure."""
    if not session.scenario.workload.audited:
        return NO_READ_BACK
    if any(line["event"] == HEAL_FAILED for line in session.happened):
        return "the fault was not healed"
    try:
        audit = await session.audit()
    except (BenchError, OSError) as error:
        return str(error)
    write_json(session.folder / AUDIT, audit_json(audit))
    return None


def _since(start_ns: int, line: dict[str, Any]) -> dict[str, Any]:
    """Convert times of the monotonic clock to times since the start of the load."""
    return {
        name: value - start_ns if name.endswith("_ns") else value
        for name, value in line.items()
    }


async def _show(session: Session, load: Load) -> None:
    """Update the terminal's status line and the live web page once a second."""
    phases = session.scenario.phases
    while True:
        now_s = max(0.0, session.now_s)
        phase = phases.of(now_s) if now_s < phases.load_s else "draining"
        session.progress(
            f"{phase.replace('_', ' ')} {now_s:.0f}/{phases.load_s:.0f} s, "
            f"{load.counts.done} done, {load.counts.unserved} unserved"
        )
        session.show()
        await asyncio.sleep(PERIOD_S)


async def _give_up(session: Session, load: Load, visits: Sequence[Visit]) -> float:
    """Stop the load once the SLO can no longer be met, and return the time of the stop.

    For example, a p99 SLO allows 1 % of the orders to be late. The load stops when more
    than 1 % of all planned orders have been late, because continuing would only fill
    the target's queues. The SLO verdict itself is computed later, from the samples.
    """
    scenario = session.scenario
    planned = sum(
        step.operation in scenario.workload.counted
        for visit in visits
        if visit.start_s >= scenario.phases.warmup_s
        for step in visit.steps
    )
    late_max = (1 - scenario.objective.order_quantile) * planned
    while True:
        await asyncio.sleep(LATE_PERIOD_S)
        if load.counts.late > late_max:
            break
    load.stop_arrivals()
    return session.now_s


# Resource use


async def _meter(session: Session, control: Control) -> None:
    """Sample the target's resource use every second, and also at the exact start and
    end of the baseline (the measured phase before any fault).
    """
    phases = session.scenario.phases
    # Maps the time of each phase boundary to a label for the resource sample taken
    # then. If two boundaries coincide, "baseline_end" replaces "load_end".
    marks = {
        phases.load_s: "load_end",
        phases.warmup_s: "baseline_start",
        phases.warmup_s + phases.baseline_s: "baseline_end",
    }
    seconds = (float(second) for second in range(int(phases.load_s) + 1))
    for at_s in sorted({*marks, *seconds}):
        await session.clock.sleep_until(int(at_s * NS_PER_S))
        try:
            line = await sample(control)
        except ControlError as error:  # record the gap in the samples
            line = {"components": [], "error": str(error), "machine": machine_use()}
        line["at_ns"] = session.clock.now_ns()
        session.writers[COMPONENTS].line({"label": marks.get(at_s, ""), **line})


async def idle_cores(control: Control, seconds: float) -> float | None:
    """Measure how many CPU cores the whole target uses without load. Return None if the
    target's process supervisor does not respond.
    """
    try:
        before, began = await _cpu_s(control), monotonic()
        await asyncio.sleep(seconds)
        return max(0.0, await _cpu_s(control) - before) / (monotonic() - began)
    except ControlError:
        return None


async def shelf_cpu_ms(
    adapter: Adapter,
    control: Control,
    plan: Sequence[Visit],
    idle: float | None = None,
    read: str = SHOP.main_read,
) -> float | None:
    """Measure the CPU milliseconds of the operation `read`, excluding idle CPU use.

    `idle` is the number of cores that the target uses without load. Returns None if
    `plan` does not contain the operation, or if it fails.
    """
    found = [
        Operation(session, position, step, None, attempt=1)
        for session in plan[:100]
        for position, step in enumerate(session.steps)
        if step.operation == read
    ]
    if not found:
        return None
    if idle is None:
        idle = await idle_cores(control, IDLE_S) or 0.0
    try:
        between, middle = await _cpu_s(control), monotonic()
        until = middle + LOOKING_S
        looks = await asyncio.gather(
            *(_look(adapter, found[n % len(found)], until) for n in range(LOOKERS))
        )
        after, end = await _cpu_s(control), monotonic()
    except ControlError:
        return None
    if not all(looks):
        return None
    idle_s = idle * (end - middle)
    return max(0.0, after - between - idle_s) / sum(looks) * 1000


async def _look(adapter: Adapter, operation: Operation, until: float) -> int:
    """Repeat a read until the monotonic time `until`. Return the number
    of reads, or 0 if one failed.
    """
    count = 0
    while monotonic() < until:
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                answer = await adapter.perform(operation)
        except TimeoutError:
            return 0
        if answer.outcome is not Outcome.OK:
            return 0
        count += 1
    return count


async def _cpu_s(control: Control) -> float:
    return sum(c.cpu_seconds for c in await control.components())
