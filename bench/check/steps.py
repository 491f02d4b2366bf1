"""The steps of the check that inject no fault."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from itertools import pairwise
from random import Random

from chandlery.bench.analysis.logs import POSTGRESQL, LoggedError
from chandlery.bench.check.database import collide
from chandlery.bench.check.judging import (
    EXCUSED_WITHOUT_FAULT,
    ErrorKind,
    Observation,
    Outcome,
    Problem,
    ProblemKind,
    StepResult,
    classify_error,
    error_of,
    failure,
    http_status_of,
    undecided,
)
from chandlery.bench.check.processes import compare_processes
from chandlery.bench.check.restarts import tell_supervisor
from chandlery.bench.check.servers import patience_for
from chandlery.bench.check.session import (
    REFUSALS_IF_SOLD_OUT,
    USERS,
    CheckSession,
    Subject,
)
from chandlery.bench.check.write_responses import compare_write_responses
from chandlery.bench.harness.repeats import RepeatedWrite
from chandlery.bench.results.document import format_count, join_with_and

CONCURRENT_RUNS_PER_WRITE = 48
CONCURRENT_RUNS_PER_READ = 8
MIXED_COLLISIONS = 4
"""Number of times that different writes are made to collide."""
REPEATS = 2
SOLD_OUT_REASON = "every write has sold out"
NO_WRITE_REASON = "the workload has no write that works; add a @write"


async def run_operations(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run every operation until it works reliably."""
    outcome = await session.wait_until_working(session.names, EXCUSED_WITHOUT_FAULT)
    count = format_count(len(session.records), "operation")
    return outcome + await session.audit() + Outcome(situation=count)


async def run_after_starting_together(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run every operation on the servers that `start_together` has started."""
    return replace(await run_operations(session, earlier), situation="")


async def run_on_two_servers(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run every operation on both web servers, and compare their answers."""
    outcome = await session.wait_until_working(session.names, EXCUSED_WITHOUT_FAULT)
    # An operation that fails on some patterns may still reveal another defect.
    stuck = {p.subject for p in outcome.problems if p.kind is ProblemKind.NOT_RECOVERED}
    if names := [name for name in session.names if name not in stuck]:
        compared = await session.compare_servers(names, EXCUSED_WITHOUT_FAULT)
        outcome = outcome.followed_by(compared)
    else:
        outcome += await session.audit()
    if not outcome.has_failed:
        for name in session.writes:
            differences = await compare_write_responses(session, name)
            outcome += Outcome(problems=session.report_differences(differences))
        errors = session.error_problems(session.writes, EXCUSED_WITHOUT_FAULT)
        outcome += Outcome(problems=errors) + await session.audit()
    outcome += await _inspect_disks(session)
    if not outcome.has_failed:
        restart = partial(tell_supervisor, session, "restart")
        differences = await compare_processes(
            session.router, restart, session.redact, patience_for(session.adapter)
        )
        outcome += Outcome(problems=session.report_differences(differences))
    count = format_count(len(session.records), "operation")
    return replace(outcome, situation=f"{count}, {outcome.situation}")


async def _inspect_disks(session: CheckSession) -> Outcome:
    """Report the files that the servers have written. After a restart, those that every
    start writes would look like uploads.
    """
    disks = session.launcher.disks
    assert disks is not None, "the check runs a user's service"
    notes = [f"Note: {disks.limitation}."] if disks.limitation else []
    files = await asyncio.to_thread(disks.written_names)
    if files:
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
    """Let each write collide with itself and with the others, and then run all
    operations in a mix.
    """
    if not (writes := session.writes):
        return Outcome(not_tested=NO_WRITE_REASON)
    random = Random(session.load_session.scenario.seed)
    logged_before = session.logged_errors()
    for name in writes:
        await _collide(session, [name] * USERS)
    for _ in range(MIXED_COLLISIONS if len(writes) > 1 else 0):
        await _collide(session, random.sample(writes * USERS, USERS))
    mix = [
        name
        for name in session.names
        for _ in range(
            CONCURRENT_RUNS_PER_WRITE if name in writes else CONCURRENT_RUNS_PER_READ
        )
    ]
    random.shuffle(mix)
    await session.perform_concurrently(mix)
    logged = session.logged_errors() - logged_before
    outcome = _judge_errors(session, logged) + await session.audit()
    records = [r for r in session.records if r.operation in writes and not r.is_skipped]
    periods = sorted((r.sent_ns, r.final_ns) for r in records if not error_of(r))
    if len(periods) < len(records) / 2:
        reason = f"only {len(periods)} of {len(records)} writes succeeded"
        return outcome + undecided(reason)
    overlaps = sum(start < end for (_, end), (start, _) in pairwise(periods))
    if not overlaps:
        return outcome + undecided("no two writes were in progress at the same time")
    situation = f"{format_count(overlaps, 'write')} overlapped with another"
    if session.adapter.invariants or outcome.has_failed:
        return outcome + Outcome(situation=situation)
    reason = "updates were not checked; declare `invariants` to find a lost update"
    return outcome + Outcome(not_tested=reason)


def _judge_errors(session: CheckSession, logged: Counter[LoggedError]) -> Outcome:
    """Judge the errors of concurrent operations. After a deadlock, a response that asks
    the client to try again is not a sign of a busy machine.
    """
    deadlocks = sum(
        count
        for error, count in logged.items()
        if error.source == POSTGRESQL and "deadlock detected" in error.text
    )
    excused = () if deadlocks else EXCUSED_WITHOUT_FAULT
    limited = {
        record.operation
        for record in session.records
        if http_status_of(error_of(record)) == HTTPStatus.TOO_MANY_REQUESTS
    }
    problems = session.error_problems(sorted({*session.names} - limited), excused)
    problems += session.error_problems(sorted(limited), EXCUSED_WITHOUT_FAULT)
    note = f"PostgreSQL broke {format_count(deadlocks, 'deadlock')}."
    return Outcome(problems=problems, notes=[note] if deadlocks else [])


async def _collide(session: CheckSession, names: Sequence[str], user: int = 0) -> None:
    # With two clients per user, updates of a user's own data collide too.
    writes = [session.perform(name, user + n // 2) for n, name in enumerate(names)]
    await collide(session.folder, writes)


def find_stock(earlier: Sequence[StepResult]) -> dict[str, int]:
    """Return how often a new target accepts each write that sells out."""
    counts = sorted(item for result in earlier for item in result.stock.items())
    return {name: count for name, count in reversed(counts) if count}


def why_stock_lasts(subject: Subject, earlier: Sequence[StepResult]) -> str:
    """Return why no step needs a target with new stock, or ""."""
    return "" if find_stock(earlier) else "no write sells out"


async def compete_for_last_item(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Run each write that sells out until one item is left, and let it collide then."""
    stock = {n: count for n, count in find_stock(earlier).items() if n in session.names}
    for name, count in stock.items():
        for user in range(session.accepted[name], count - 1):
            await session.perform(name, user)
        await _collide(session, [name] * USERS, count - 1)
    problems = session.error_problems(session.names, EXCUSED_WITHOUT_FAULT)
    situation = f"writes collided as {join_with_and(list(stock))} sold out"
    return Outcome(problems=problems, situation=situation) + await session.audit()


async def repeat_writes(
    session: CheckSession, earlier: Sequence[StepResult]
) -> Outcome:
    """Send each write request again, first after its response and then at the same
    time, and look for second records.
    """
    writes = session.writes
    if not (writes and session.workload.audited):
        return Outcome(
            not_tested="no write is audited; declare a `read_back` that lists what a "
            "@write stores"
        )
    outcome = Outcome()
    checked: list[str] = []
    unchecked: list[str] = []
    unrepeated = []
    for name in writes:
        repeated, found = await _repeat_operation(session, name, is_overlapping=False)
        if session.stock.get(name):
            continue  # A later target has stock again.
        has_ids = any(write.ids for write in repeated)
        is_visible = repeated and (has_ids or _audit_shows_duplicates(session, name))
        (checked if is_visible else unchecked).append(name)
        has_key = _sends_key(session, name, repeated, earlier)
        if not found.problems and all(write.is_idempotent for write in repeated):
            if is_visible and not _were_all_answered(repeated):
                unrepeated.append(name)
            elif is_visible:
                has_key = True  # The application has recognized the repeats.
            _, found = await _repeat_operation(session, name, is_overlapping=True)
        problems = [
            replace(p, is_warning=not has_key and p.kind is not ProblemKind.LOST)
            for p in found.problems
        ]
        # The repeat may just have used up a token that the next request needed.
        errors = session.error_problems([name], EXCUSED_WITHOUT_FAULT)
        problems += [replace(problem, is_warning=True) for problem in errors]
        outcome += replace(found, problems=problems)
    if not (checked or unchecked):
        return outcome + Outcome(inapplicable=SOLD_OUT_REASON)
    count = len(checked)
    outcome += Outcome(
        situation=f"the requests of {format_count(count, 'write')} were sent "
        f"{REPEATS + 1} times, in turn and at once"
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
    session: CheckSession, name: str, *, is_overlapping: bool
) -> tuple[list[RepeatedWrite], Outcome]:
    """Run an operation so that each of its write requests is sent several times. Return
    those writes, and what the audit has found.
    """
    repeater = session.repeater
    repeater.count, repeater.repeated = REPEATS, []
    repeater.collide = partial(collide, session.folder) if is_overlapping else None
    try:
        for user in range(REFUSALS_IF_SOLD_OUT):
            record = await session.perform(name, user)
            if not error_of(record) and repeater.repeated:
                break
    finally:
        repeater.count, repeater.collide = 0, None
    for write in repeater.repeated:
        for error in write.errors:
            session.count_error(name, error, "in answer to a repeat")
    audit = await session.audit()
    ids_max = max((len(write.ids) for write in repeater.repeated), default=0)
    if ids_max > 1 and not audit.problems:
        evidence = f"one request was answered with {ids_max} different ids"
        audit += failure(ProblemKind.DUPLICATED, evidence)
    when = ", when the repeats overlapped" if is_overlapping else ""
    problems = [
        # A second record under a new id cannot be traced, but only this one ran.
        replace(
            problem,
            subject=problem.subject or name,
            evidence=problem.evidence + when,
            requests=session.requests_of(record),
        )
        for problem in audit.problems
    ]
    return repeater.repeated, replace(audit, problems=problems)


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
