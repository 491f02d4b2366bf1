"""The steps of the check that inject a fault."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from time import monotonic

from chandlery.bench.analysis.failures.faults import DATABASE_BACK_EVENT
from chandlery.bench.check.connections import count_standing, wait_until_restored
from chandlery.bench.check.database import watched_standbys
from chandlery.bench.check.judging import (
    ErrorKind,
    Observation,
    Outcome,
    ProblemKind,
    StepResult,
    error_of,
    undecided,
)
from chandlery.bench.check.restarts import start_server, tell_supervisor
from chandlery.bench.check.session import CheckSession, background
from chandlery.bench.check.steps import NO_WRITE_REASON
from chandlery.bench.clients.control import SupervisorRequestError, wait_for_standbys
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.replay import paused_replay
from chandlery.bench.harness.database import is_database_unused
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.document import format_count
from chandlery.bench.running.database_watch import database_proxy_dsns, watch_database
from chandlery.bench.targets.processes import run_command

EXCUSED_WITH_STANDBYS = (ErrorKind.BUSY, ErrorKind.SERVER_ERROR)
"""On a busy machine, a late health check makes a proxy close database connections."""
EXCUSED_DURING_FAULT = (*EXCUSED_WITH_STANDBYS, ErrorKind.REFUSED)
"""Some applications answer 401 to a valid token while their database is down."""
FAILOVER_TIMEOUT_S = 120.0
PAUSE_DURING_FAILOVER_S = 2.0
PAUSE_DURING_SWITCHOVER_S = 0.5
POLL_INTERVAL_S = 0.01
RUNS_AFTER_RESTART = 4
NO_DATABASE_REASON = (
    "the operations do not seem to use PostgreSQL; keep the data in $DATABASE_URL"
)
NO_STANDBY_READ_REASON = (
    "the application reads nothing from a standby; if it can use a read replica, give "
    "it $DATABASE_REPLICA_URL"
)


def _require_database(session: CheckSession) -> Outcome:
    is_unused = is_database_unused(session.adapter.audit_rules.findings)
    return Outcome(not_tested=NO_DATABASE_REASON if is_unused else "")


async def lag_standbys(session: CheckSession, earlier: Sequence[StepResult]) -> Outcome:
    """Run every operation while the standbys replay nothing."""
    if not session.writes:
        return Outcome(not_tested=NO_WRITE_REASON)
    async with watched_standbys(session.folder) as standbys:
        async with paused_replay(session.folder):
            await standbys.begin()
            outcome = await session.wait_until_working(
                session.names, EXCUSED_WITH_STANDBYS
            )
            was_queried = await standbys.was_queried()
        if was_queried and await standbys.were_tables_read():
            count = format_count(len(session.records), "operation")
            outcome += Outcome(
                situation=f"the application queried them during {count}",
                observations={Observation.STANDBY_WAS_READ},
            )
        else:
            outcome += Outcome(inapplicable=NO_STANDBY_READ_REASON)
    return outcome + _require_database(session) + await session.audit()


async def lose_web_server(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Kill a web server that has all of the load, continue on the other, and then on
    both.
    """
    lost, other = session.servers
    session.router.only_server = lost
    session.phase = "while the server was killed"
    situation = await _kill_under_load(session, lost)
    session.router.only_server = other
    session.phase = "after the loss"
    outcome = await session.wait_until_working(session.names, EXCUSED_DURING_FAULT)
    outcome += await session.audit() + Outcome(situation=situation)
    if not outcome.has_failed:
        outcome += await start_server(session, lost)
    if outcome.has_failed:
        return outcome
    session.router.only_server = None
    return outcome + await session.verify(EXCUSED_DURING_FAULT)


async def fail_over(session: CheckSession, earlier: Sequence[StepResult]) -> Outcome:
    """Move the primary role to a standby as planned, and then kill the new primary."""
    outcome = await _change_primary(session, _switch_over, "after the switchover")
    session.names = [n for n in session.names if n not in outcome.failing_operations]
    if session.names:
        killed = await _change_primary(session, _kill_primary, "after the failover")
        outcome += replace(killed, situation=f"{outcome.situation}; {killed.situation}")
    return outcome + _require_database(session)


async def _change_primary(
    session: CheckSession,
    fault: Callable[[CheckSession, str], Awaitable[str]],
    phase: str,
) -> Outcome:
    """Run a fault that ends with a new primary, and check the application then."""
    load = session.load_session
    is_replicated = await wait_for_standbys(session.folder, load.report_progress)
    if not (is_replicated and (primary := await load.component_with_role(PRIMARY))):
        return undecided("the database had no primary with all of its standbys")
    standing = await count_standing(session.folder)
    situation = await fault(session, primary)
    new_primary = await load.component_with_role(PRIMARY)
    session.phase = phase
    async with background(wait_until_restored(session.folder, standing)) as restored:
        outcome = await session.verify(EXCUSED_DURING_FAULT)
    outcome += restored.result()
    if outcome.has_failed and await load.component_with_role(PRIMARY) != new_primary:
        return undecided("the new primary did not keep running")
    is_stuck = any(p.kind is ProblemKind.NOT_RECOVERED for p in outcome.problems)
    if is_stuck and await _works_after_restart(session):
        outcome += Outcome(observations={Observation.RESTART_HELPED})
    problems = [replace(p, evidence=f"{phase}, {p.evidence}") for p in outcome.problems]
    return replace(outcome, situation=situation, problems=problems)


async def _switch_over(session: CheckSession, primary: str) -> str:
    session.phase = "during the switchover"
    session.load_session.record_event("asked", primary, fault="switchover")
    arguments = ["central", "switchover", "--dir", str(session.folder)]
    log = session.load_session.folder / "switchover.log"
    async with session.under_load(session.names, PAUSE_DURING_SWITCHOVER_S):
        await run_command(arguments, log, FAILOVER_TIMEOUT_S)
    return f"{primary} became a read-only standby under load"


async def _kill_primary(session: CheckSession, primary: str) -> str:
    events: list[str] = []

    async def has_new_primary() -> bool:
        is_back = events[-1:] == [DATABASE_BACK_EVENT]
        load = session.load_session
        return is_back and await load.component_with_role(PRIMARY) != primary

    watch = watch_database(database_proxy_dsns(session.folder), tuple, events.append)
    watch_task = asyncio.create_task(watch)
    try:
        session.phase = "while the database was down"
        situation = await _kill_under_load(session, primary)
        deadline_s = monotonic() + FAILOVER_TIMEOUT_S
        while not await has_new_primary():
            if monotonic() > deadline_s:
                raise BenchError(f"no standby took over in {FAILOVER_TIMEOUT_S:g} s")
            await session.perform_concurrently(session.names)
            await asyncio.sleep(PAUSE_DURING_FAILOVER_S)
    finally:
        watch_task.cancel()
        await asyncio.wait([watch_task])
    return situation


async def _works_after_restart(session: CheckSession) -> bool:
    with suppress(SupervisorRequestError):  # Then there is no evidence for a guess.
        for server in session.servers:
            await tell_supervisor(session, "restart", server)
        session.phase = "after the web servers were restarted"
        records = [
            await session.perform(name, user)
            for name in session.names
            for user in range(RUNS_AFTER_RESTART)
        ]
        return not any(map(error_of, records))
    return False


async def _kill_under_load(session: CheckSession, component: str) -> str:
    """Kill a component while some writes are in flight, and others were acknowledged a
    moment ago. It stays down until it is started again. Return what happened.
    """
    load = session.load_session
    control = load.open_supervisor_client()
    assert control is not None, "the check starts its own targets"
    injector = load.make_fault_injector(control, "")
    names = session.writes or session.names
    begin, accepted_before = len(session.records), session.accepted.total()
    wanted = begin + max(len(names), load.scenario.customers)
    async with session.under_load(names) as operations:
        while len(session.records) < wanted and not operations.done():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        if not (succeeded := sum(not error_of(r) for r in session.records[begin:])):
            raise BenchError("no operation succeeded before the fault")
        accepted = session.accepted.total() - accepted_before
        load.record_event("asked", component, fault="kill")
        await injector.begin("kill", component)
    noun = "write" if session.writes else "read"
    count = format_count(accepted or succeeded, noun if accepted else "refused write")
    return f"{component} was killed under load, just after {count}"
