"""Words the checklist of an application, for a terminal, a browser and programs."""

from dataclasses import asdict
from typing import Any

from chandlery.bench.analysis.checklist import (
    Checklist,
    ChecklistLine,
    Problem,
    ProblemKind,
    Status,
    Step,
)
from chandlery.bench.report.logs import quote_errors
from chandlery.bench.results.document import format_count, render_template
from chandlery.bench.results.terminal_text import wrap_line

CHECKLIST_FORMAT_VERSION = 1
ERRORS_QUOTED_PER_LOG = 1
DETAIL_INDENT = " " * 14
SIGNED_OUT_STATUSES = (302, 303, 401, 403, 419)
TITLE_BY_STEP = {
    Step.ONE_SERVER: "One server",
    Step.TWO_SERVERS: "Two web servers",
    Step.REPEATED_WRITE: "Repeated write",
    Step.CONCURRENT_WRITES: "Concurrent writes",
    Step.LAGGING_STANDBY: "Lagging standby",
    Step.WEB_SERVER_LOSS: "Loss of a web server",
    Step.FAILOVER: "Database failover",
}
SUCCESS_BY_STEP = {
    Step.ONE_SERVER: "every operation works",
    Step.TWO_SERVERS: "every operation works on both",
    Step.REPEATED_WRITE: "a write that is sent again is applied once",
    Step.CONCURRENT_WRITES: "the invariants hold",
    Step.LAGGING_STANDBY: "every operation works while the standbys are behind",
    Step.WEB_SERVER_LOSS: "every operation works on the other server",
    Step.FAILOVER: "every operation works again on the new primary",
}
TONE_BY_STATUS = {
    Status.PASSED: "good",
    Status.WARNING: "note",
    Status.FAILED: "bad",
    Status.NOT_TESTED: "note",
}
SESSIONS_ADVICE = (
    "Guess: the web servers do not share their sessions, because each keeps them in "
    "memory or signs them with a key of its own.",
    "Usual remedy: keep sessions in the database, and give all servers the same key.",
)
LOCAL_STATE_ADVICE = (
    "Guess: each web server keeps some state in memory, such as sessions or a cache, "
    "or needs a port or a lock for itself.",
    "Usual remedy: keep all state that outlives a request in the database.",
)
UNDECLARED_DELETION_NOTE = (
    "A record also counts as lost if the read-back leaves it out, or if it was "
    "deleted. If an operation deletes it, call user.will_delete() before that request."
)
LOST_WRITE_ADVICE = (
    "Guess: the application responds before it has committed.",
    "Usual remedy: commit first, with synchronous_commit on.",
    UNDECLARED_DELETION_NOTE,
)
NO_KEY_ADVICE = (
    "This is only a warning, because the workload sends no idempotency key, or "
    "declares the write with idempotent=False.",
    "Usual remedy: let clients send a key, and store it under a unique constraint.",
)
WRONG_ANSWER_ADVICE = (
    "Guess: the application hides an error behind a successful response.",
    "Usual remedy: answer 5xx for as long as a request cannot be served.",
)
ADVICE_BY_STEP = {
    Step.ONE_SERVER: (
        "Usual remedy: correct the workload or the application; its logs are in the "
        "run's folder.",
    ),
    Step.TWO_SERVERS: LOCAL_STATE_ADVICE,
    Step.REPEATED_WRITE: (
        "Guess: a retry is not recognized, or only by the process that saw its key.",
        "Usual remedy: store the idempotency key under a unique constraint, in the "
        "write's transaction. If the request has no such key, declare "
        "@write(idempotent=False).",
    ),
    Step.CONCURRENT_WRITES: (
        "Guess: concurrent transactions conflict, as in a deadlock or a race.",
        "Usual remedy: lock rows in one order, and retry a transaction that fails.",
    ),
    Step.LAGGING_STANDBY: (
        "Guess: the application reads its own writes from a standby.",
        "Usual remedy: after a user's write, read from the primary.",
    ),
    Step.WEB_SERVER_LOSS: (
        "Guess: the other server depends on state or work of the lost one.",
        "Usual remedy: let any server do any job, with its state in the database.",
    ),
    Step.FAILOVER: (
        "Guess: a database connection is opened once, and never reconnects.",
        "Usual remedy: take connections from a pool that replaces broken ones.",
    ),
}
LOST_UPDATE_ADVICE = (
    "Guess: a lost update, in which two requests read, change and write the same row.",
    "Usual remedy: update in one statement (SET n = n + 1), or SELECT ... FOR UPDATE.",
)
PARTIAL_WRITE_ADVICE = (
    "Guess: one write consists of several transactions, and only some were committed.",
    "Usual remedy: make all changes of a request in one transaction.",
)


def two_server_advice(http_status: int | None) -> tuple[str, ...]:
    """Return the likely cause and remedy of an error that needs two web servers."""
    return SESSIONS_ADVICE if http_status in SIGNED_OUT_STATUSES else LOCAL_STATE_ADVICE


def _advice(step: Step, problem: Problem) -> tuple[str, ...]:
    is_fault = step in (Step.WEB_SERVER_LOSS, Step.FAILOVER)
    match problem.kind:
        case ProblemKind.DEPLOYMENT:
            return ()
        case ProblemKind.LOST:
            return LOST_WRITE_ADVICE
        case ProblemKind.ERROR | ProblemKind.WRONG_ANSWER if problem.is_warning:
            return ("The operation failed after one of its requests was sent again.",)
        case _ if problem.is_warning:
            return NO_KEY_ADVICE
        case ProblemKind.INVARIANT if step is Step.CONCURRENT_WRITES:
            return LOST_UPDATE_ADVICE
        case ProblemKind.INVARIANT | ProblemKind.UNEXPECTED if is_fault:
            return PARTIAL_WRITE_ADVICE
        case ProblemKind.WRONG_ANSWER if is_fault:
            return WRONG_ANSWER_ADVICE
        case _ if step is Step.TWO_SERVERS:
            return two_server_advice(problem.http_status)
        case _:
            return ADVICE_BY_STEP[step]


def _evidence_lines(problem: Problem) -> list[str]:
    subject = problem.subject
    if problem.kind is ProblemKind.INVARIANT:
        subject = f'invariant "{subject}"'
    return (f"{subject}: {problem.evidence}" if subject else problem.evidence).split(
        "\n"
    )


def line_summary(line: ChecklistLine) -> str:
    """Return the words that follow a line's title, if any."""
    result = line.result
    if result.status is Status.PASSED:
        count = format_count(result.operation_count, "operation")
        return f"{SUCCESS_BY_STEP[result.step]} ({count})"
    if result.status is Status.NOT_TESTED:
        return result.not_tested
    if not line.needs_two_servers:
        return ""
    if result.step is Step.CONCURRENT_WRITES:
        return "fails on two web servers, and passed on one, perhaps by chance"
    return "works on one server, fails on two"


def line_details(line: ChecklistLine) -> list[str]:
    """Return a line's evidence, the errors in the logs, and the advice."""
    result = line.result
    details = [text for problem in result.problems for text in _evidence_lines(problem)]
    if result.has_failed or result.is_undecided:
        details += quote_errors(result.logged_errors, ERRORS_QUOTED_PER_LOG)
    if result.not_tested and result.status is Status.WARNING:
        details.append(f"Not tested: {result.not_tested}.")
    advice = (text for one in result.problems for text in _advice(result.step, one))
    return [*details, *dict.fromkeys(advice), *dict.fromkeys(result.notes)]


def _conclusion(checklist: Checklist) -> str:
    statuses = [line.result.status for line in checklist.lines]
    counts = (
        f"{count} {'with a warning' if status is Status.WARNING else status}"
        for status in Status
        if (count := statuses.count(status))
    )
    return f"{', '.join(counts)}. The check covers only the workload's operations."


def _title(name: str) -> str:
    return f"Is {name} safe on several servers?"


def checklist_lines(checklist: Checklist, name: str) -> list[str]:
    """Return the checklist of the application `name` for a terminal."""
    lines = [*wrap_line(_title(name)), ""]
    for line in checklist.lines:
        status = line.result.status
        label = status.upper() if status is Status.FAILED else status.value
        text = ": ".join(
            filter(None, [TITLE_BY_STEP[line.result.step], line_summary(line)])
        )
        lines += wrap_line(f"  {label}".ljust(len(DETAIL_INDENT)) + text, DETAIL_INDENT)
        for detail in line_details(line):
            lines += wrap_line(f"{DETAIL_INDENT}- {detail}", f"{DETAIL_INDENT}  ")
    return [*lines, "", _conclusion(checklist)]


def checklist_html(checklist: Checklist, name: str) -> str:
    """Return the checklist as a page that works offline."""
    return render_template(
        "report/templates/checklist.html",
        title=_title(name),
        lines=checklist_as_json(checklist)["checklist"],
        tones=TONE_BY_STATUS,
        conclusion=_conclusion(checklist),
    )


def checklist_as_json(checklist: Checklist) -> dict[str, Any]:
    """Return the checklist as JSON data."""
    return {
        "format": CHECKLIST_FORMAT_VERSION,
        "exit_code": int(checklist.exit_code),
        "checklist": [
            {
                "step": line.result.step,
                "title": TITLE_BY_STEP[line.result.step],
                "status": line.result.status,
                "summary": line_summary(line),
                "problems": [asdict(problem) for problem in line.result.problems],
                "details": line_details(line),
            }
            for line in checklist.lines
        ],
    }
