"""Words the likely cause and the usual remedy of a problem that the check has found.

A guess is offered only with evidence, which it names. A remedy needs none.
"""

import re

from chandlery.bench.check.judging import (
    ChecklistLine,
    Observation,
    Problem,
    ProblemKind,
    StepResult,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.report.audit import UNDECLARED_DELETION_NOTE
from chandlery.bench.report.verdict import SESSIONS_ADVICE, SIGNED_OUT_STATUSES

CONFLICT_PATTERN = re.compile("deadlock detected|could not serialize|duplicate key")
CREATED_TWICE_PATTERN = re.compile("already exists|duplicate key|deadlock detected")
NO_KEY_ADVICE = (
    "This is only a warning, because the workload sends no idempotency key, or "
    "declares the write with idempotent=False.",
    "Usual remedy: let clients send a key, and store it under a unique constraint.",
)
ADVICE_BY_KIND = {
    ProblemKind.DEPLOYMENT: (),
    ProblemKind.BLOCKED: (
        "Usual remedy: build an index CONCURRENTLY, add a constraint as NOT VALID and "
        "validate it later, and fill a column in small transactions.",
    ),
    ProblemKind.LOST_LISTENER: (
        "Usual remedy: reconnect, run LISTEN again, and catch up on what was missed.",
    ),
    ProblemKind.LOST_LOCK: (
        "Usual remedy: a lock ends with its connection. When that breaks, stop acting "
        "as the leader, and compete for the lock again.",
    ),
}
LOST_UPDATE_ADVICE = (
    "Guess: a lost update, because the invariant held while the operations ran one at "
    "a time.",
    "Usual remedy: update in one statement (SET n = n + 1), or SELECT ... FOR UPDATE.",
)
FAULT_STEPS = (Step.WEB_SERVER_LOSS, Step.FAILOVER)


def advice_for(line: ChecklistLine, problem: Problem) -> tuple[str, ...]:
    """Return what to tell the user about one of a line's problems."""
    result, kind = line.result, problem.kind
    if kind in ADVICE_BY_KIND:
        return ADVICE_BY_KIND[kind]
    if result.step in (Step.BACKGROUND_WORK, Step.UPGRADE):
        return (result.step.remedy,)
    if problem.is_warning and result.step is Step.REPEATED_WRITE:
        if kind in (ProblemKind.ERROR, ProblemKind.WRONG_ANSWER):
            return ("The operation failed after one of its requests was sent again.",)
        return NO_KEY_ADVICE
    if kind is ProblemKind.DIFFERENCE:
        if any(p.kind is ProblemKind.LOST_LISTENER for p in result.outcome.problems):
            return ("Guess: a cache is stale, because a LISTEN no longer clears it.",)
        return _second_server_advice(result, problem)
    if kind is ProblemKind.LOST:
        return _lost_write_advice(result.step)
    if kind is ProblemKind.INVARIANT and result.step is Step.CONCURRENT_WRITES:
        return LOST_UPDATE_ADVICE
    if result.step is Step.ROLLING_RESTART and kind in (
        ProblemKind.ERROR,
        ProblemKind.WRONG_ANSWER,
    ):
        return (
            "These requests were not cut off by SIGTERM. They failed under the load, "
            "or on a server that had been restarted.",
            Step.TWO_SERVERS.remedy,
        )
    if result.step in FAULT_STEPS:
        if kind in (ProblemKind.INVARIANT, ProblemKind.UNEXPECTED):
            return ("Usual remedy: make all changes of a request in one transaction.",)
        if kind is ProblemKind.WRONG_ANSWER:
            return ("Usual remedy: answer 5xx while a request cannot be served.",)
    ran_on_two = result.operation_count and result.web_servers > 1
    if (
        result.step is Step.LAGGING_STANDBY
        and ran_on_two
        and not result.outcome.observations
    ):
        return (
            "No read from a standby was seen, so the lag may not be the cause.",
            Step.TWO_SERVERS.remedy,
        )
    if result.step is Step.SIMULTANEOUS_START and problem.subject:
        return (
            "Both servers had started, so this may also be a defect of two servers "
            "that shows only sometimes.",
            *filter(None, [_guess(line)]),
            Step.TWO_SERVERS.remedy,
        )
    if result.step is Step.TWO_SERVERS:
        return _second_server_advice(result, problem)
    return (*filter(None, [_guess(line)]), result.step.remedy)


def _lost_write_advice(step: Step) -> tuple[str, ...]:
    advice = ["Usual remedy: commit before responding, with synchronous_commit on."]
    if step in (Step.WEB_SERVER_LOSS, Step.ROLLING_RESTART):
        guess = (
            "Guess: the application responds before it has committed, because writes "
            "went missing when their server stopped."
        )
        advice.insert(0, guess)
    return (*advice, UNDECLARED_DELETION_NOTE)


def _second_server_advice(result: StepResult, problem: Problem) -> tuple[str, ...]:
    remedy = Step.TWO_SERVERS.remedy
    if problem.kind is ProblemKind.START:
        return ("Usual remedy: let no server need a fixed port or a lock for itself.",)
    if problem.http_status in SIGNED_OUT_STATUSES:
        return SESSIONS_ADVICE
    statuses = [request.status or 0 for request in problem.requests]
    if result.outcome.written_files and max(statuses, default=0) >= 400:
        return (
            "Guess: a file exists on only one server. The servers wrote to their own "
            f"disks, in {result.outcome.written_files}.",
            f"{remedy} If your servers share a network file system, declare its "
            "folders in `shared_folders`.",
        )
    if problem.kind is ProblemKind.DIFFERENCE and problem.http_status is None:
        written = result.outcome.written_files
        files = f", or files in {written}" if written else ""
        return (
            "Guess: a server or process has state of its own, because they differ "
            f"despite one database: a stale cache or sessions in memory{files}.",
            "Usual remedy: share that state, or invalidate a cache on all servers. If "
            "a response may be stale for some seconds, declare `write_delay_s`.",
        )
    has_guess = any(
        other.kind is ProblemKind.DIFFERENCE
        and other.http_status is None
        and other.subject == problem.subject
        for other in result.outcome.problems
    )
    return () if has_guess else (remedy,)


def _guess(line: ChecklistLine) -> str:
    result = line.result
    match result.step:
        case Step.REPEATED_WRITE if line.needs_two_servers:
            return (
                "Guess: only the process that saw a key remembers it, because one "
                "server recognized the repeats."
            )
        case Step.CONCURRENT_WRITES if found := _logged(result, CONFLICT_PATTERN):
            return f'Guess: transactions conflict, because the logs say "{found}".'
        case Step.SIMULTANEOUS_START if found := _logged(result, CREATED_TWICE_PATTERN):
            return (
                "Guess: both servers create the same tables or rows, because the logs "
                f'say "{found}".'
            )
        case Step.LAGGING_STANDBY if (
            Observation.STANDBY_WAS_READ in result.outcome.observations
        ):
            return (
                "Guess: the application reads its own writes from a standby, because "
                "it queried one while they were behind."
            )
        case Step.FAILOVER if Observation.RESTART_HELPED in result.outcome.observations:
            return (
                "Guess: a database connection is opened once and never again, because "
                "everything worked after a restart of the web servers."
            )
    return ""


def _logged(result: StepResult, pattern: re.Pattern[str]) -> str:
    matches = (pattern.search(error.text) for error in result.logged_errors)
    return next((match[0] for match in matches if match), "")
