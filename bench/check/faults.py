"""The steps of the check that inject a fault."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from time import monotonic

from chandlery.bench.analysis.failures.faults import DATABASE_BACK_EVENT
from chandlery.bench.check.database import count_listeners, watched_standbys
from chandlery.bench.check.judging import (
    ErrorKind,
    Observation,
    Outcome,
    StepResult,
    error_of,
)
from chandlery.bench.check.restarts import tell_supervisor
from chandlery.bench.check.session import CheckSession
from chandlery.bench.check.steps import NO_WRITE_REASON
from chandlery.bench.clients.control import SupervisorRequestError, wait_for_standbys
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.replay import paused_replay
from chandlery.bench.harness.database import is_database_unused
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.document import format_count
from chandlery.bench.running.database_watch import database_proxy_dsns, watch_database

EXCUSED_WITH_STANDBYS = (ErrorKind.BUSY, ErrorKind.SERVER_ERROR)
"""On a busy machine, a late health check makes a proxy close database connections."""
EXCUSED_DURING_FAULT = (*EXCUSED_WITH_STANDBYS, ErrorKind.REFUSED)
"""Some applications answer 401 to a valid token while their database is down."""
FAILOVER_TIMEOUT_S = 120.0
PAUSE_DURING_FAILOVER_S = 2.0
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
    """Kill a web server that has all of the load, and continue on the other."""
    lost, other = session.servers
    session.router.only_server = lost
    session.phase = "while the server was killed"
    situation = await _kill_under_load(session, lost)
    session.router.only_server = other
    session.phase = "after the loss"
    outcome = await session.wait_until_working(session.names, EXCUSED_DURING_FAULT)
    return outcome + await session.audit() + Outcome(situation=situation)


async def fail_over(session: CheckSession, earlier: Sequence[StepResult]) -> Outcome:
    """Kill the primary database, and continue when a standby has taken over."""
    load, names = session.load_session, session.names
    is_replicated = await wait_for_standbys(session.folder, load.report_progress)
    if not (is_replicated and (primary := await load.component_with_role(PRIMARY))):
        raise BenchError("the database had no primary with all of its standbys")
    listeners = await count_listeners(session.folder)
    events: list[str] = []

    async def has_new_primary() -> bool:
        is_back = events[-1:] == [DATABASE_BACK_EVENT]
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
            await session.perform_concurrently(names)
            await asyncio.sleep(PAUSE_DURING_FAILOVER_S)
        session.phase = "after the database was back"
        outcome = await session.verify(EXCUSED_DURING_FAULT)
        if outcome.has_failed and not await has_new_primary():
            raise BenchError("the new primary did not keep running")
    finally:
        watch_task.cancel()
        await asyncio.wait([watch_task])
    observations = set()
    if listeners and not await count_listeners(session.folder):
        observations.add(Observation.LISTENERS_ARE_GONE)
    if outcome.failing_operations and await _works_after_restart(session):
        observations.add(Observation.RESTART_HELPED)
    outcome += Outcome(situation=situation, observations=observations)
    return outcome + _require_database(session)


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
    moment ago. It stays down until the target is stopped. Return what happened.
    """
    load = session.load_session
    control = load.open_supervisor_client()
    assert control is not None, "the check starts its own targets"
    injector = load.make_fault_injector(control, "")
    names = session.writes or session.names
    wanted = max(len(names), load.scenario.customers)
    async with session.under_load(names) as operations:
        while len(session.records) < wanted and not operations.done():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        if not (succeeded := sum(not error_of(record) for record in session.records)):
            raise BenchError("no operation succeeded before the fault")
        load.record_event("asked", component, fault="kill")
        await injector.begin("kill", component)
    count = format_count(succeeded, "write" if session.writes else "read")
    return f"{component} was killed under load, just after {count}"
