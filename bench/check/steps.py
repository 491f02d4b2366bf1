"""The steps of the check that inject no fault."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random

from chandlery.bench.check.database import locked_tables
from chandlery.bench.check.judging import (
    ErrorKind,
    Observation,
    Outcome,
    Problem,
    ProblemKind,
    StepResult,
    classify_error,
    error_of,
    undecided,
)
from chandlery.bench.check.session import CheckSession, background
from chandlery.bench.harness.repeats import RepeatedWrite
from chandlery.bench.results.document import format_count
from chandlery.bench.results.exchanges import RequestRecord

EXCUSED_WITHOUT_FAULT = (ErrorKind.BUSY,)
CONCURRENT_RUNS_PER_WRITE = 48
CONCURRENT_RUNS_PER_READ = 8
COLLISION_WAIT_S = 0.5
"""Seconds for which the first writes are held up, so that the others catch up."""
REPEATS = 2
TRIES_TO_REPEAT_MAX = 5
NO_WRITE_REASON = "the workload has no write that works; add a @write"


async def run_operations(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run every operation until it works reliably."""
    outcome = await session.wait_until_working(session.names, EXCUSED_WITHOUT_FAULT)
    return outcome + await session.audit() + _count_operations(session)


def _count_operations(session: CheckSession) -> Outcome:
    return Outcome(situation=format_count(len(session.records), "operation"))


async def run_on_two_servers(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run every operation on both web servers, and compare their answers."""
    outcome = await session.wait_until_working(session.names, EXCUSED_WITHOUT_FAULT)
    # An operation that fails on some patterns may still reveal another defect.
    stuck = {p.subject for p in outcome.problems if p.kind is ProblemKind.NOT_RECOVERED}
    if names := [name for name in session.names if name not in stuck]:
        compared = await session.compare_servers(names, EXCUSED_WITHOUT_FAULT)
        outcome = outcome.plus_new(compared.problems) + replace(compared, problems=())
    else:
        outcome += await session.audit()
    disks = await _inspect_disks(session, outcome.has_failed)
    return outcome + disks + _count_operations(session)


async def _inspect_disks(session: CheckSession, has_failed: bool) -> Outcome:
    """Report the files that the servers have written. After a restart, those that every
    start writes would look like uploads.
    """
    disks = session.launcher.disks
    assert disks is not None, "the check runs a user's service"
    notes = [f"Note: {disks.limitation}."] if disks.limitation else []
    files = await asyncio.to_thread(disks.written_names)
    if files and not has_failed:
        notes.append(
            f"The servers wrote to their own disks, in {files}. If users need those "
            "files, add a @read that requests them."
        )
    problems = [
        Problem(ProblemKind.DEPLOYMENT, "", warning, is_warning=True)
        for warning in await asyncio.to_thread(disks.warnings)
    ]
    return Outcome(problems=problems, notes=notes, written_files=files)


async def write_concurrently(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Let each write collide with itself, and then run all operations in a mix."""
    if not (writes := session.writes):
        return Outcome(not_tested=NO_WRITE_REASON)
    for name in writes:
        await _collide(session, name)
    mix = [
        name
        for name in session.names
        for _ in range(
            CONCURRENT_RUNS_PER_WRITE if name in writes else CONCURRENT_RUNS_PER_READ
        )
    ]
    Random(session.load_session.scenario.seed).shuffle(mix)
    await session.perform_concurrently(mix)
    problems = session.error_problems(session.names, EXCUSED_WITHOUT_FAULT)
    outcome = Outcome(problems=problems) + await session.audit()
    records = [record for record in session.records if record.operation in writes]
    periods = sorted((r.sent_ns, r.final_ns) for r in records if not error_of(r))
    if len(periods) < len(records) / 2:
        reason = f"only {len(periods)} of {len(records)} writes succeeded"
        return outcome + undecided(reason)
    overlaps = sum(start < end for (_, end), (start, _) in pairwise(periods))
    if not overlaps:
        return outcome + undecided("no two writes were in progress at the same time")
    if not session.adapter.invariants:
        reason = "updates were not checked; declare `invariants` to find a lost update"
        return outcome + Outcome(not_tested=reason)
    situation = f"{format_count(overlaps, 'write')} overlapped with another"
    return outcome + Outcome(situation=situation)


async def _collide(session: CheckSession, name: str) -> None:
    """Run a write for all users, so that each has read before any has written."""
    users = session.load_session.scenario.customers
    async with (
        locked_tables(session.folder) as locks,
        background(session.perform_concurrently([name] * users)) as writes,
    ):
        await locks.wait_for_waiting(users, COLLISION_WAIT_S, writes.done)
        await locks.release()


async def repeat_writes(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Send each write request again, and look for second records."""
    writes = session.writes
    if not (writes and session.workload.audited):
        return Outcome(
            not_tested="no write is audited; declare a `read_back` that lists what a "
            "@write stores"
        )
    outcome = Outcome()
    unchecked = []
    unrepeated = []
    for name in writes:
        repeated, requests = await _repeat_operation(session, name)
        audit = await session.audit()
        problems = [
            # A second record under a new id cannot be traced, but only this one ran.
            replace(problem, subject=problem.subject or name, requests=requests)
            for problem in audit.problems
        ]
        ids_max = max((len(write.ids) for write in repeated), default=0)
        if ids_max > 1 and not problems:
            evidence = f"one request was answered with {ids_max} different ids"
            problems.append(
                Problem(ProblemKind.DUPLICATED, name, evidence, requests=requests)
            )
        is_warning = not _sends_key(session, name, repeated, earlier)
        found = [
            replace(p, is_warning=is_warning and p.kind is not ProblemKind.LOST)
            for p in problems
        ]
        # The repeat may just have used up a token that the next request needed.
        errors = session.error_problems([name], EXCUSED_WITHOUT_FAULT)
        found += [replace(problem, is_warning=True) for problem in errors]
        outcome += replace(audit, problems=found)
        if not (repeated and (ids_max or _audit_shows_duplicates(session, name))):
            unchecked.append(name)
        elif not (problems or _were_all_answered(repeated)):
            unrepeated.append(name)
    count = len(writes) - len(unchecked)
    outcome += Outcome(
        situation=f"the requests of {format_count(count, 'write')} were sent "
        f"{REPEATS + 1} times"
    )
    if unrepeated:
        outcome += Outcome(
            not_tested=f"the repeats of {', '.join(unrepeated)} timed out, or were "
            "told to try again later; raise the application's rate limit for the check"
        )
    if unchecked:
        reason = (
            f"the audit cannot see duplicates of {', '.join(unchecked)}; store "
            "`user.key` or return the new record's id, and list it in `read_back`"
        )
        note = Outcome(notes=[f"Note: {reason}."])
        outcome += note if count else Outcome(not_tested=reason)
    if outcome.problems or outcome.not_tested:
        return outcome
    return outcome + Outcome(observations={Observation.REPEATS_WERE_APPLIED_ONCE})


def _were_all_answered(repeated: Sequence[RepeatedWrite]) -> bool:
    """Return whether every repeat has certainly reached the application's logic."""
    errors = (error for write in repeated for error in write.errors)
    return ErrorKind.BUSY not in map(classify_error, errors)


async def _repeat_operation(
    session: CheckSession, name: str
) -> tuple[list[RepeatedWrite], tuple[RequestRecord, ...]]:
    """Run an operation so that each of its write requests is sent several times. Return
    those writes, and all requests of the last try.
    """
    repeater = session.repeater
    repeater.count, repeater.repeated = REPEATS, []
    try:
        for user in range(TRIES_TO_REPEAT_MAX):
            record = await session.perform(name, user)
            if not error_of(record) and repeater.repeated:
                break
    finally:
        repeater.count = 0
    for write in repeater.repeated:
        for error in write.errors:
            session.count_error(name, error, "in answer to a repeat")
    return repeater.repeated, session.requests_of(record)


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
        Observation.REPEATS_WERE_APPLIED_ONCE in result.outcome.observations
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
