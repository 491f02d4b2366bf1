"""The steps of the check that start and stop web servers, as a deployment does."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from time import monotonic
from typing import Any

from chandlery.bench.check.cache import Cache
from chandlery.bench.check.database import (
    TableLocks,
    count_rows,
    locked_tables,
)
from chandlery.bench.check.judging import (
    EXCUSED_WITHOUT_FAULT,
    Outcome,
    Problem,
    ProblemKind,
    StepResult,
    error_of,
    failure,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.check.session import CheckSession, background
from chandlery.bench.clients.control import SupervisorClient, SupervisorRequestError
from chandlery.bench.harness.routing import Exchange
from chandlery.bench.results.samples import OperationRecord
from chandlery.bench.targets.application import (
    SERVICE_START_TIMEOUT_S,
    parse_service_start_error,
)
from chandlery.common.processes.component import STOP_TIMEOUT_S
from chandlery.common.service_variables import SERVICE_START_HINT

SUPERVISOR_TIMEOUT_S = 3 * SERVICE_START_TIMEOUT_S
POLL_INTERVAL_S = 0.01
SETTLE_S = 0.1
REQUEST_ARRIVAL_TIMEOUT_S = 5.0
HOLD_AFTER_SIGTERM_S = 0.2
"""Seconds for which a request stays in progress after SIGTERM. This is far below the
grace period of any server that has one.
"""
PAUSE_DURING_RESTART_S = 0.1
SECOND_START_WAIT_S = 5.0
"""Seconds for which the first server's migration waits for that of the second."""
GROWTH_WATCH_S = 7.0
"""Seconds in which each web server gets at least one health check."""
START_ERROR_LINES = 4


async def tell_supervisor(
    session: CheckSession, action: str, server: str, **fields: Any
) -> dict[str, Any]:
    """Request an action on a web server, and wait for it. Raises BenchError."""
    socket = session.load_session.descriptor.control
    assert socket is not None, "the check starts its own targets"
    timeout_s = SUPERVISOR_TIMEOUT_S + fields.get("timeout_s", 0)
    control = SupervisorClient(socket, timeout_s)
    session.load_session.record_event("asked", server, fault=action)
    try:
        return await control.request(action, component=server, **fields)
    finally:
        await control.close()


async def start_server(session: CheckSession, server: str) -> Outcome:
    """Start a stopped web server. The outcome fails if the application does."""
    try:
        await tell_supervisor(session, "restart", server)
    except SupervisorRequestError as error:
        if (reason := parse_service_start_error(str(error))) is None:
            raise
        reason = reason.replace(SERVICE_START_HINT, "")  # It has started before.
        heading, *output = session.redact(reason).splitlines()
        output = [line for line in output if line.strip(" ^~")][-START_ERROR_LINES:]
        return failure(ProblemKind.START, "\n".join([heading, *output]))
    return Outcome()


@dataclass(frozen=True, slots=True)
class _Shutdown:
    """What happened when a web server got SIGTERM."""

    duration_s: float
    operation: OperationRecord | None
    """The operation whose request the server was working on, if any."""


async def restart_in_turn(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Restart each web server while the other has the load.

    As an orchestrator would, the check first takes the server out of rotation. It must
    then finish the request that it is working on, and store what it has acknowledged.
    """
    conflicting = {
        name
        for other in earlier
        if other.step is Step.CONCURRENT_WRITES
        for name in other.outcome.failing_operations
    }
    load = [name for name in session.names if name not in conflicting]
    users = session.load_session.scenario.customers
    session.phase = "during the restart"
    shutdowns: dict[str, _Shutdown] = {}
    outcome = Outcome()
    for server, other in (session.servers, session.servers[::-1]):
        session.router.only_server = server
        await session.perform_concurrently(load * users)
        async with AsyncExitStack() as stack:
            shutdowns[server] = await _stop(session, server, other, load, stack)
            if (started := await start_server(session, server)).has_failed:
                return outcome + started
        # The other server has kept its memory, which this one has lost.
        if session.can_compare_servers:
            outcome += await session.compare_again((), EXCUSED_WITHOUT_FAULT)
    session.router.only_server = None
    outcome += _judge_shutdowns(session, shutdowns)
    session.phase = "after the restart"
    return outcome.followed_by(await session.verify(EXCUSED_WITHOUT_FAULT))


async def _stop(
    session: CheckSession,
    server: str,
    other: str,
    load: Sequence[str],
    stack: AsyncExitStack,
) -> _Shutdown:
    """Send SIGTERM to a server during a request. The load on the other server lasts
    until `stack` is closed.
    """
    control = session.load_session.open_supervisor_client()
    assert control is not None, "the check starts its own targets"
    async with locked_tables(session.folder, blocks_reads=not session.writes) as locks:
        held = await _hold_operation(session, locks, stack)
        session.router.only_server = other
        await stack.enter_async_context(
            session.under_load(load, PAUSE_DURING_RESTART_S)
        )
        began_s = monotonic()
        async with background(tell_supervisor(session, "stop", server)) as stopping:
            # The supervisor sends the signal when it changes the state.
            while not stopping.done() and not any(  # noqa: ASYNC110
                (one.name, one.state) == (server, "stopped")
                for one in await control.components(sampled=False)
            ):
                await asyncio.sleep(POLL_INTERVAL_S)
            was_answered = _has_answered_all(session.router.log, server)
            await asyncio.sleep(HOLD_AFTER_SIGTERM_S)
            await locks.release()
    duration_s = monotonic() - began_s
    return _Shutdown(duration_s, await held if held and not was_answered else None)


def _has_answered_all(log: Sequence[Exchange], server: str) -> bool:
    """Return whether a server's only client was between two requests. An error does
    not count as an answer, because the signal may have caused it.
    """
    own = (one for one in reversed(log) if one.chosen_server == server)
    return (latest := next(own, None)) is None or (latest.status or 500) < 500


async def _hold_operation(
    session: CheckSession, locks: TableLocks, stack: AsyncExitStack
) -> asyncio.Task[OperationRecord] | None:
    """Start an operation whose request waits for the locks, if there is one."""
    for name in session.writes or session.names:
        await asyncio.sleep(SETTLE_S)  # A background job may be the first to wait.
        wanted = await locks.count_waiting() + 1
        task = await stack.enter_async_context(background(session.perform(name, 0)))
        await locks.wait_for_waiting(wanted, REQUEST_ARRIVAL_TIMEOUT_S, task.done)
        await asyncio.sleep(SETTLE_S)
        if not task.done():
            return task
    return None


def _judge_shutdowns(session: CheckSession, shutdowns: dict[str, _Shutdown]) -> Outcome:
    problems = []
    held = {name: one.operation for name, one in shutdowns.items() if one.operation}
    failed = {server: record for server, record in held.items() if error_of(record)}
    for server, record in list(failed.items())[-1:]:
        prefix = f"the request in progress failed when {server} got SIGTERM"
        problem = session.report_error(
            ProblemKind.INTERRUPTED, record.operation, error_of(record), prefix
        )
        # If the other server finished its request, this may have been the machine.
        problems.append(replace(problem, is_warning=len(failed) < len(held)))
    for server, shutdown in shutdowns.items():
        if shutdown.duration_s >= STOP_TIMEOUT_S:
            evidence = (
                f"{server} or its worker still ran {STOP_TIMEOUT_S:g} s after SIGTERM, "
                "and was killed"
            )
            problems.append(
                Problem(ProblemKind.DEPLOYMENT, "", evidence, is_warning=True)
            )
    if not held:
        return Outcome(
            problems=problems,
            not_tested="no request was in progress at SIGTERM, because none waited for "
            "the database; add a @write that commits before it is answered",
        )
    situation = f"{' and '.join(held)} got SIGTERM during a request"
    return Outcome(problems=problems, situation=situation)


async def start_together(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Repeat the first start of the web servers, but with both at the same time. This
    comes before the workload's setup.

    Whatever either server writes while it starts waits until the other is as far. A
    race in a migration or in seeding therefore does not depend on luck.
    """
    rows_in_turn = await count_rows(session.folder)
    await session.launcher.reset_service()
    await session.companion(Cache).clear()
    rows_before = await count_rows(session.folder)
    began_s = monotonic()
    async with (
        locked_tables(session.folder, blocks_migrations=True) as locks,
        background(_start_all(session)) as starts,
    ):
        waiting = await locks.wait_for_waiting(1, SUPERVISOR_TIMEOUT_S, starts.done)
        if waiting:
            # The longer a start takes, the further apart two of them can be.
            wait_s = max(SECOND_START_WAIT_S, (monotonic() - began_s) / 2)
            await asyncio.sleep(SETTLE_S)
            waiting = await locks.wait_for_waiting(2, wait_s, starts.done)
        await locks.release()
    if starts.result().has_failed:
        return starts.result()
    situation = (
        "their first writes to the database were made to collide"
        if waiting > 1
        else "only one of them wrote to the database at a time"
        if waiting
        else "neither wrote to the database while it started"
    )
    problems = await find_rows_seeded_twice(session.folder, rows_before, rows_in_turn)
    return Outcome(situation=situation, problems=problems)


async def find_rows_seeded_twice(
    folder: Path, rows_before: Mapping[str, int], rows_in_turn: Mapping[str, int]
) -> list[Problem]:
    """Return a problem for each table that has got twice as many new rows as when the
    servers started one after the other.
    """
    rows = await count_rows(folder)
    doubled = [
        table
        for table, count in rows_in_turn.items()
        if (seeded := count - rows_before.get(table, 0)) > 0
        and rows.get(table) == count + seeded
    ]
    if not doubled:
        return []
    # A table that keeps growing, such as a log of requests, has doubled by chance.
    await asyncio.sleep(GROWTH_WATCH_S)
    rows_later = await count_rows(folder)
    return [
        Problem(
            ProblemKind.DUPLICATED,
            "",
            f"the table {table} has {rows[table]} rows, but only {rows_in_turn[table]} "
            "if the servers start one after the other",
        )
        for table in doubled
        if rows_later.get(table) == rows[table]
    ]


async def _start_all(session: CheckSession) -> Outcome:
    starts = (start_server(session, server) for server in session.servers)
    return sum(await asyncio.gather(*starts), Outcome())
