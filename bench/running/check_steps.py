"""The steps of the check. Each one fills in its `StepResult`.

A step raises BenchError if it cannot create its situation, or cannot read the data.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from random import Random
from time import monotonic

from chandlery.bench.analysis.checklist import (
    ErrorKind,
    Problem,
    ProblemKind,
    Step,
    StepResult,
    classify_error,
    error_of,
)
from chandlery.bench.analysis.faults import DATABASE_BACK_EVENT
from chandlery.bench.clients.control import wait_for_standbys
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.replay import paused_replay
from chandlery.bench.harness.database import is_database_unused
from chandlery.bench.harness.repeats import RepeatedWrite
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.running.check_session import CheckSession
from chandlery.bench.running.database_watch import database_proxy_dsns, watch_database

EXCUSED_WITHOUT_FAULT = (ErrorKind.BUSY,)
EXCUSED_WITH_STANDBYS = (ErrorKind.BUSY, ErrorKind.SERVER_ERROR)
"""On a busy machine, a late health check makes a proxy close database connections."""
EXCUSED_DURING_FAULT = (*EXCUSED_WITH_STANDBYS, ErrorKind.REFUSED)
"""Some applications answer 401 to a valid token while their database is down."""
CONCURRENT_RUNS_PER_WRITE = 48
CONCURRENT_RUNS_PER_READ = 8
REPEATS = 2
"""The load balancer takes turns, so two repeats of a write reach both web servers."""
TRIES_TO_REPEAT_MAX = 5
FAILOVER_TIMEOUT_S = 120.0
PAUSE_DURING_FAILOVER_S = 2.0
POLL_INTERVAL_S = 0.01
StepFunction = Callable[
    [CheckSession, StepResult, Sequence[StepResult]], Awaitable[None]
]
"""The last argument has the results of the earlier steps."""


async def _run_every_operation(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    names = session.workload.operation_names
    result.problems += await session.wait_until_working(names, EXCUSED_WITHOUT_FAULT)
    result.problems += await session.audit(result)


async def _write_concurrently(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    names = session.workload.operation_names
    if not (writes := session.workload.write_operation_names):
        result.not_tested = "the workload has no @write"
        return
    mix = [
        name
        for name in names
        for _ in range(
            CONCURRENT_RUNS_PER_WRITE if name in writes else CONCURRENT_RUNS_PER_READ
        )
    ]
    Random(session.load_session.scenario.seed).shuffle(mix)
    await session.perform_concurrently(mix)
    result.problems += session.error_problems(names, EXCUSED_WITHOUT_FAULT)
    result.problems += await session.audit(result)
    outcomes = [not error_of(r) for r in session.records if r.operation in writes]
    if sum(outcomes) < len(outcomes) / 2:
        raise BenchError(f"only {sum(outcomes)} of {len(outcomes)} writes succeeded")
    if not session.adapter.invariants:
        result.not_tested = (
            "no concurrent write failed, but updates were not checked; declare "
            "`invariants` to find a lost update"
        )


async def _repeat_writes(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    writes = session.workload.write_operation_names
    if not session.workload.audited:
        result.not_tested = "the workload has no read_back, or no audited @write"
        return
    unchecked = []
    unrepeated = []
    for name in writes:
        repeated = await _repeat_operation(session, name)
        problems = [
            # A second record under a new id cannot be traced, but only this one ran.
            replace(problem, subject=problem.subject or name)
            for problem in await session.audit(result)
        ]
        ids_max = max((len(write.ids) for write in repeated), default=0)
        if ids_max > 1 and not problems:
            evidence = f"one request was answered with {ids_max} different ids"
            problems.append(Problem(ProblemKind.DUPLICATED, name, evidence))
        is_warning = not _sends_key(session, name, repeated, earlier)
        result.problems += [
            replace(p, is_warning=is_warning and p.kind is not ProblemKind.LOST)
            for p in problems
        ]
        # The repeat may just have used up a token that the next request needed.
        errors = session.error_problems([name], EXCUSED_WITHOUT_FAULT)
        result.problems += [replace(problem, is_warning=True) for problem in errors]
        if not (repeated and (ids_max or _audit_shows_duplicates(session, name))):
            unchecked.append(name)
        elif not (problems or _were_all_answered(repeated)):
            unrepeated.append(name)
    if unchecked:
        reason = f"the audit cannot see duplicates of {', '.join(unchecked)}"
        if len(unchecked) == len(writes):
            result.not_tested = reason
        else:
            result.notes.append(f"However, {reason}.")
    if unrepeated:
        result.not_tested = (
            f"the repeats of {', '.join(unrepeated)} timed out, or were told to try "
            "again later"
        )


def _were_all_answered(repeated: Sequence[RepeatedWrite]) -> bool:
    """Return whether every repeat has certainly reached the application's logic."""
    errors = (error for write in repeated for error in write.errors)
    return ErrorKind.BUSY not in map(classify_error, errors)


async def _repeat_operation(session: CheckSession, name: str) -> list[RepeatedWrite]:
    """Run an operation so that each of its write requests is sent several times."""
    repeater = session.adapter.repeater
    assert repeater is not None, "the check sets it before the workload's setup"
    repeater.count, repeater.repeated = REPEATS, []
    try:
        for user in range(TRIES_TO_REPEAT_MAX):
            if not error_of(await session.perform(name, user)) and repeater.repeated:
                break
    finally:
        repeater.count = 0
    return repeater.repeated


def _sends_key(
    session: CheckSession,
    name: str,
    repeated: Sequence[RepeatedWrite],
    earlier: Sequence[StepResult],
) -> bool:
    """Return whether an operation has an idempotency key. The header that every write
    carries counts only if the application stores it, or honoured it on one server.
    """
    if not all(one.is_idempotent for one in repeated):
        return False
    was_applied_once = any(
        result.step is Step.REPEATED_WRITE
        and not (result.problems or result.not_tested)
        for result in earlier
    )
    return (
        was_applied_once
        or name in session.adapter.audit_rules.keyed_operations
        or any(
            one.write.content_suffixes or one.write.header_suffix is None
            for one in repeated
        )
    )


def _audit_shows_duplicates(session: CheckSession, name: str) -> bool:
    rules = session.adapter.audit_rules
    if name in rules.id_operations and name not in rules.keyed_operations:
        return rules.stored_before is not None
    return name in session.workload.audited


def _require_database_use(session: CheckSession, result: StepResult) -> None:
    """Keep a step about PostgreSQL from passing if the data may be elsewhere."""
    if is_database_unused(session.adapter.audit_rules.findings):
        result.not_tested = "the operations do not seem to use PostgreSQL"


async def _lag_standbys(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    if not session.workload.write_operation_names:
        result.not_tested = "the workload has no @write"
        return
    names = session.workload.operation_names
    _require_database_use(session, result)
    async with paused_replay(session.load_session.running_target.folder):
        problems = await session.wait_until_working(names, EXCUSED_WITH_STANDBYS)
    result.problems += problems + await session.audit(result)


async def _lose_web_server(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    components = session.load_session.descriptor.components
    await _kill_under_load(session, next(c.name for c in components if c.role == "web"))
    names = session.workload.operation_names
    result.problems += await session.wait_until_working(names, EXCUSED_DURING_FAULT)
    result.problems += await session.audit(result)


async def _fail_over(
    session: CheckSession, result: StepResult, earlier: Sequence[StepResult]
) -> None:
    _require_database_use(session, result)
    load = session.load_session
    folder = load.running_target.folder
    is_replicated = await wait_for_standbys(folder, load.report_progress)
    if not (is_replicated and (primary := await load.component_with_role(PRIMARY))):
        raise BenchError("the database had no primary with all of its standbys")
    stale = {
        problem.subject
        for other in earlier
        if other.step is Step.LAGGING_STANDBY
        for problem in other.problems
    }
    names = [name for name in session.workload.operation_names if name not in stale]
    events: list[str] = []

    async def has_new_primary() -> bool:
        is_back = events[-1:] == [DATABASE_BACK_EVENT]
        return is_back and await load.component_with_role(PRIMARY) != primary

    watch = watch_database(database_proxy_dsns(folder), tuple, events.append)
    watch_task = asyncio.create_task(watch)
    try:
        await _kill_under_load(session, primary)
        deadline_s = monotonic() + FAILOVER_TIMEOUT_S
        while not await has_new_primary():
            if monotonic() > deadline_s:
                raise BenchError(f"no standby took over in {FAILOVER_TIMEOUT_S:g} s")
            await session.perform_concurrently(names)
            await asyncio.sleep(PAUSE_DURING_FAILOVER_S)
        problems = await session.wait_until_working(names, EXCUSED_DURING_FAULT)
        if problems and not await has_new_primary():
            raise BenchError("the new primary did not keep running")
    finally:
        watch_task.cancel()
        await asyncio.wait([watch_task])
    result.problems += problems + await session.audit(result)
    if left_out := [name for name in session.workload.operation_names if name in stale]:
        result.not_tested = f"{', '.join(left_out)} already fails with standbys"


async def _kill_under_load(session: CheckSession, component: str) -> None:
    """Kill a component while some writes are in flight, and others were acknowledged a
    moment ago. It stays down until the target is stopped.
    """
    load = session.load_session
    control = load.open_supervisor_client()
    assert control is not None, "the check starts its own targets"
    injector = load.make_fault_injector(control, "")
    users = load.scenario.customers
    names = session.workload.write_operation_names or session.workload.operation_names
    operations = asyncio.create_task(session.perform_concurrently(names * 3 * users))
    try:
        while len(session.records) < users and not operations.done():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        load.record_event("asked", component, fault="kill")
        await injector.begin("kill", component)
        await operations
    finally:
        operations.cancel()
        await asyncio.wait([operations])


FUNCTION_BY_STEP: dict[Step, StepFunction] = {
    Step.ONE_SERVER: _run_every_operation,
    Step.TWO_SERVERS: _run_every_operation,
    Step.REPEATED_WRITE: _repeat_writes,
    Step.CONCURRENT_WRITES: _write_concurrently,
    Step.LAGGING_STANDBY: _lag_standbys,
    Step.WEB_SERVER_LOSS: _lose_web_server,
    Step.FAILOVER: _fail_over,
}
