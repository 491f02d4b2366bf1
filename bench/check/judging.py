"""Judges the check of an application: what went wrong in each step, and what it means.

The check judges behaviour rather than speed. A busy machine can cause timeouts and
refusals, so those count only if an operation never works reliably again.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum, auto

from chandlery.bench.analysis.audit.answers import FAILED_ASSERT_PATTERN
from chandlery.bench.analysis.judging.second_server import BUSY_STATUSES
from chandlery.bench.analysis.logs import LoggedError
from chandlery.bench.check.lines import Step
from chandlery.bench.results.exchanges import RequestRecord
from chandlery.bench.results.samples import WORKLOAD_ERROR_PREFIX, OperationRecord
from chandlery.common.commands import ExitCode

STATUS_PATTERN = re.compile(r"http_(\d+)")
NO_RESPONSE_PATTERN = re.compile(rf"timeout$|(?!{WORKLOAD_ERROR_PREFIX})\w+: ")
"""Matches the error of a request without a response, such as `ClientOSError: ...`."""


class Status(StrEnum):
    """The result of a line. A warning does not fail the check."""

    PASSED = "passed"
    WARNING = "warning"
    FAILED = "failed"
    NOT_TESTED = "not tested"
    NOT_APPLICABLE = "not applicable"


class Answer(StrEnum):
    """Whether the application is safe on several servers."""

    YES = "yes"
    NO = "no"
    NOT_FULLY_TESTED = "not fully tested"


class Observation(Enum):
    """Something that a step saw, and that helps to judge or explain a problem."""

    REPEATS_WERE_APPLIED_ONCE = auto()
    STANDBY_WAS_READ = auto()
    RESTART_HELPED = auto()
    """The failing operations worked once the web servers had been restarted."""


class ErrorKind(Enum):
    """Why an operation failed."""

    BUSY = auto()
    """There was no response, or one that asks the client to try again."""
    SERVER_ERROR = auto()
    REFUSED = auto()
    WRONG_ANSWER = auto()


EXCUSED_WITHOUT_FAULT = (ErrorKind.BUSY,)


class ProblemKind(StrEnum):
    """What a problem is about."""

    SETUP = "setup"
    ERROR = "error"
    WRONG_ANSWER = "wrong_answer"
    NOT_RECOVERED = "not_recovered"
    LOST = "lost"
    DUPLICATED = "duplicated"
    UNEXPECTED = "unexpected"
    INVARIANT = "invariant"
    DEPLOYMENT = "deployment"
    DIFFERENCE = "difference"
    INTERRUPTED = "interrupted"
    START = "start"
    BLOCKED = "blocked"
    LOST_LISTENER = "lost_listener"
    LOST_LOCK = "lost_lock"


ERROR_KINDS = (ProblemKind.ERROR, ProblemKind.WRONG_ANSWER, ProblemKind.NOT_RECOVERED)


@dataclass(frozen=True, slots=True)
class Problem:
    """One finding. `subject` names the operation or the invariant, if there is one."""

    kind: ProblemKind
    subject: str
    evidence: str
    http_status: int | None = None
    is_warning: bool = False
    requests: tuple[RequestRecord, ...] = ()
    """The requests of one run that shows the problem."""


@dataclass(frozen=True, slots=True)
class ExcusedError:
    """An error that did not count against the application, and how often it came."""

    operation: str
    error: str
    when: str
    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """What a step, or a part of one, has shown. `+` joins the parts."""

    situation: str = ""
    """The evidence that the step's situation occurred. Without it, nothing passes."""
    problems: Sequence[Problem] = ()
    not_tested: str = ""
    """Why the step shows nothing, or too little to pass."""
    is_undecided: bool = False
    """Whether the reason lies in the run, rather than in what the workload declares."""
    inapplicable: str = ""
    """Why the step's situation cannot arise for this application."""
    notes: Sequence[str] = ()
    observations: Collection[Observation] = ()
    written_files: str = ""
    """Where the web servers wrote on their own disks."""
    data: object = None
    """A measurement for later steps."""

    def __add__(self, later: Outcome) -> Outcome:
        reason = max(self, later, key=lambda o: (o.is_undecided, bool(o.not_tested)))
        return Outcome(
            situation=later.situation or self.situation,
            problems=(*self.problems, *later.problems),
            not_tested=reason.not_tested,
            is_undecided=reason.is_undecided,
            inapplicable=self.inapplicable or later.inapplicable,
            notes=(*self.notes, *later.notes),
            observations={*self.observations, *later.observations},
            written_files=later.written_files or self.written_files,
            data=self.data if later.data is None else later.data,
        )

    def followed_by(self, later: Outcome) -> Outcome:
        """Like `+`, but without further errors of operations that have failed."""
        known = self.failing_operations
        problems = [
            problem
            for problem in later.problems
            if problem.subject not in known or problem.kind not in ERROR_KINDS
        ]
        return self + replace(later, problems=problems)

    @property
    def failing_operations(self) -> set[str]:
        """The operations that failed, or whose writes were not stored correctly."""
        return {
            problem.subject
            for problem in self.problems
            if problem.kind not in (ProblemKind.INVARIANT, ProblemKind.DIFFERENCE)
            and problem.subject
            and not problem.is_warning
        }

    @property
    def has_failed(self) -> bool:
        """Whether a problem is more than a warning."""
        return any(not problem.is_warning for problem in self.problems)

    @property
    def status(self) -> Status:
        """The result of this step alone."""
        if self.has_failed:
            return Status.FAILED
        if self.problems and not self.is_undecided:
            return Status.WARNING
        if not self.is_complete:
            return Status.NOT_TESTED
        return Status.NOT_APPLICABLE if self.inapplicable else Status.PASSED

    @property
    def is_complete(self) -> bool:
        """Whether the step created its whole situation, or has none to create."""
        return bool(self.situation or self.inapplicable) and not self.not_tested


def failure(kind: ProblemKind, evidence: str, *, is_warning: bool = False) -> Outcome:
    """Return an outcome with one problem, for which no operation is to blame."""
    return Outcome(problems=[Problem(kind, "", evidence, is_warning=is_warning)])


def undecided(reason: str) -> Outcome:
    """Return the outcome of a step that this run could not decide."""
    return Outcome(not_tested=reason, is_undecided=True)


ENDED_EARLY = undecided("the check ended early")


@dataclass(frozen=True, slots=True)
class StepResult:
    """The outcome of one step on one target, and what was recorded meanwhile."""

    step: Step
    web_servers: int
    outcome: Outcome
    operation_count: int = 0
    logged_errors: Counter[LoggedError] = field(default_factory=Counter)
    excused_errors: Sequence[ExcusedError] = ()
    log_folder: str = ""
    """The folder of the target's logs, relative to that of the run."""
    stock: Mapping[str, int] = field(default_factory=dict)
    """For each write that has sold out, how often the target had accepted it."""


@dataclass(frozen=True, slots=True)
class ChecklistLine:
    """A step's worst result. `needs_two_servers` says that one server was fine."""

    result: StepResult
    needs_two_servers: bool = False


@dataclass(frozen=True, slots=True)
class Checklist:
    """The lines of a check, one for each step."""

    lines: Sequence[ChecklistLine]

    @property
    def answer(self) -> Answer:
        """The answer to the check's question. A warning does not make it "no"."""
        results = [line.result for line in self.lines]
        if any(
            r.outcome.has_failed and not _is_mistake_in_workload(r) for r in results
        ):
            return Answer.NO
        if all(r.outcome.is_complete and not r.outcome.has_failed for r in results):
            return Answer.YES
        return Answer.NOT_FULLY_TESTED

    @property
    def exit_code(self) -> ExitCode:
        """The exit code of the check, which is 0 only if the answer is yes."""
        results = [line.result for line in self.lines]
        if any(_is_mistake_in_workload(result) for result in results):
            return ExitCode.USAGE_ERROR
        if any(result.outcome.has_failed for result in results):
            return ExitCode.CHECK_FAILED
        if self.answer is Answer.NOT_FULLY_TESTED:
            return ExitCode.INVALID_MEASUREMENT
        return ExitCode.OK


def _is_mistake_in_workload(result: StepResult) -> bool:
    return result.step is Step.ONE_SERVER and any(
        problem.kind is ProblemKind.SETUP and (problem.http_status or 0) < 500
        for problem in result.outcome.problems
    )


def judge_steps(results: Sequence[StepResult]) -> Checklist:
    """Return the checklist. A step that ran on several targets gets its worst result,
    and a step that never ran is undecided.
    """
    lines = []
    for step in Step:
        own = [result for result in results if result.step is step] or [
            StepResult(step, 0, ENDED_EARLY)
        ]
        # Among equal results, the later one had more web servers.
        worst = max(reversed(own), key=_severity)
        is_fine_alone = step is Step.TWO_SERVERS or any(
            result.web_servers == 1 and not result.outcome.problems for result in own
        )
        needs_two = worst.web_servers > 1 and worst.outcome.has_failed and is_fine_alone
        lines.append(ChecklistLine(_with_findings_of(own, worst), needs_two))
    return Checklist(lines)


def _with_findings_of(results: Sequence[StepResult], worst: StepResult) -> StepResult:
    """Return the worst result, with all that was seen on the other targets."""
    known = {(problem.kind, problem.subject) for problem in worst.outcome.problems}
    problems = (problem for result in results for problem in result.outcome.problems)
    others = Outcome(
        problems=[p for p in problems if (p.kind, p.subject) not in known],
        notes=[note for result in results for note in result.outcome.notes],
    )
    return replace(
        worst,
        outcome=worst.outcome + others,
        logged_errors=sum((result.logged_errors for result in results), Counter()),
        excused_errors=[error for one in results for error in one.excused_errors],
    )


def _severity(result: StepResult) -> tuple[bool, ...]:
    outcome = result.outcome
    return (
        outcome.has_failed,
        outcome.is_undecided,
        bool(outcome.problems),
        not outcome.is_complete,
        not outcome.inapplicable,
    )


def error_of(record: OperationRecord) -> str:
    """Return the error with which an operation ended, or "" if it succeeded."""
    return "" if record.outcome == "ok" else record.attempts[-1].error or "no reason"


def http_status_of(error: str) -> int | None:
    """Return the status in a recorded error, if it is about a response."""
    return int(match[1]) if (match := STATUS_PATTERN.fullmatch(error)) else None


def classify_error(error: str) -> ErrorKind:
    """Return the kind of a recorded error."""
    status = http_status_of(error)
    if status in BUSY_STATUSES or NO_RESPONSE_PATTERN.match(error):
        return ErrorKind.BUSY
    if status is not None and status >= 500:
        return ErrorKind.SERVER_ERROR
    is_wrong = FAILED_ASSERT_PATTERN.match(error)
    return ErrorKind.WRONG_ANSWER if is_wrong else ErrorKind.REFUSED


def count_unexcused_errors(
    records: Iterable[OperationRecord], excused: Collection[ErrorKind]
) -> Counter[str]:
    """Count the errors of these operations, except those of the excused kinds."""
    errors = filter(None, map(error_of, records))
    return Counter(error for error in errors if classify_error(error) not in excused)


@dataclass(slots=True)
class Streak:
    """Follows one operation until it has succeeded often enough in a row. An operation
    that fails only sometimes, as on one broken worker of several, does not get there.
    """

    improved_at_s: float
    length: int = 0
    longest: int = 0

    def add(self, error: str, now_s: float) -> None:
        """Count the operation's next result. A rate limit is not a failure."""
        if not error:
            self.length += 1
        elif http_status_of(error) != 429:
            self.length = 0
        if self.length > self.longest:
            self.longest, self.improved_at_s = self.length, now_s
