"""Words the checklist of an application, for a terminal, a browser and programs.

`word_checklist` returns the content of checklist.json. The terminal's text and the page
are drawn from that alone, so a stored check can be drawn again.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from chandlery.bench.analysis.logs import log_source
from chandlery.bench.check.advice import (
    advice_for,
)
from chandlery.bench.check.judging import (
    Answer,
    Checklist,
    ChecklistLine,
    ExcusedError,
    Problem,
    ProblemKind,
    Status,
)
from chandlery.bench.check.lines import Step
from chandlery.bench.report.logs import quote_errors
from chandlery.bench.results.document import format_count, render_template
from chandlery.bench.results.folder import convert_json_or_raise
from chandlery.bench.results.terminal_text import wrap_line
from chandlery.bench.results.upgrade import CHECKLIST

ERRORS_QUOTED_PER_LOG = 1
REQUESTS_IN_TERMINAL_MAX = 6
DETAIL_INDENT = " " * 18
TONE_BY_STATUS = {
    Status.PASSED: "good",
    Status.WARNING: "note",
    Status.FAILED: "bad",
    Status.NOT_TESTED: "note",
    Status.NOT_APPLICABLE: "soft",
}
TONE_BY_ANSWER = {Answer.YES: "good", Answer.NO: "bad", Answer.NOT_FULLY_TESTED: "note"}
UNDECIDED_ADVICE = "To test this, run the check again, if possible on an idle machine."


@dataclass(frozen=True, slots=True)
class WordedLine:
    """A line of checklist.json. `details` begins with the problems' evidence."""

    step: Step
    title: str
    status: Status
    summary: str
    problems: list[Problem]
    details: list[str]
    excused_errors: list[ExcusedError] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)

    @property
    def remarks(self) -> list[str]:
        """The details that follow the problems' evidence."""
        return self.details[sum(len(_evidence_lines(p)) for p in self.problems) :]


@dataclass(frozen=True, slots=True)
class WordedChecklist:
    """The content of checklist.json."""

    format: int
    name: str
    answer: Answer
    exit_code: int
    checklist: list[WordedLine]


def word_checklist(checklist: Checklist, name: str, run: Path) -> WordedChecklist:
    """Word the checklist of the application `name`, whose logs are below `run`."""
    lines = [
        WordedLine(
            line.result.step,
            line.result.step.heading,
            line.result.outcome.status,
            line_summary(line),
            list(line.result.outcome.problems),
            line_details(line),
            list(line.result.excused_errors),
            _find_logs(run, line.result.log_folder),
        )
        for line in checklist.lines
    ]
    code = int(checklist.exit_code)
    return WordedChecklist(CHECKLIST.version, name, checklist.answer, code, lines)


def load_checklist(path: Path) -> WordedChecklist:
    """Read a checklist.json. Raises BenchError."""
    data = CHECKLIST.read(path)
    return convert_json_or_raise(data, WordedChecklist, f"{path} is not a checklist")


def _find_logs(run: Path, folder: str) -> list[str]:
    """Return the logs of a target's application, database and supervisor."""
    paths = sorted((run / folder).glob("*.log")) if folder else []
    return [
        str(path.relative_to(run))
        for path in paths
        if log_source(path.name) or path.name == "up.log"
    ]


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
    if result.outcome.status is Status.PASSED:
        return f"{result.step.success} ({result.outcome.situation})"
    if result.outcome.status is Status.NOT_TESTED:
        return result.outcome.not_tested or "nothing shows that the situation occurred"
    if result.outcome.status is Status.NOT_APPLICABLE:
        return result.outcome.inapplicable
    if not line.needs_two_servers:
        return ""
    if result.step is Step.CONCURRENT_WRITES:
        return "fails on two web servers, and passed on one, perhaps by chance"
    return "works on one server, fails on two"


def line_details(line: ChecklistLine) -> list[str]:
    """Return a line's evidence, the errors in the logs, and the advice."""
    result = line.result
    details = [
        text for problem in result.outcome.problems for text in _evidence_lines(problem)
    ]
    details += quote_errors(result.logged_errors, ERRORS_QUOTED_PER_LOG)
    is_summary = result.outcome.status is Status.NOT_TESTED
    if result.outcome.not_tested and not is_summary:
        details.append(f"Not tested: {result.outcome.not_tested}.")
    if result.outcome.is_undecided:
        details.append(UNDECIDED_ADVICE)
    advice = (text for one in result.outcome.problems for text in advice_for(line, one))
    return [*details, *dict.fromkeys(advice), *dict.fromkeys(result.outcome.notes)]


def _question(document: WordedChecklist) -> str:
    return f"Is {document.name} safe on several servers?"


def _answer(document: WordedChecklist) -> str:
    warnings = sum(line.status is Status.WARNING for line in document.checklist)
    if document.answer is Answer.YES and warnings:
        return f"Yes, with {format_count(warnings, 'warning')}."
    return f"{document.answer.capitalize()}."


def _conclusion(document: WordedChecklist) -> str:
    statuses = [line.status for line in document.checklist]
    counts = (
        f"{count} {'with a warning' if status is Status.WARNING else status}"
        for status in Status
        if (count := statuses.count(status))
    )
    return f"{', '.join(counts)}. The check covers only the workload's operations."


def _excused_heading(line: WordedLine) -> str:
    count = sum(excused.count for excused in line.excused_errors)
    return f"Excused {format_count(count, 'error')}"


def _needs_logs(line: WordedLine) -> bool:
    return bool(line.logs and (line.problems or UNDECIDED_ADVICE in line.details))


def checklist_lines(document: WordedChecklist, run: Path) -> list[str]:
    """Return the checklist of the run in the folder `run` for a terminal."""
    lines = [*wrap_line(f"{_question(document)} {_answer(document)}"), ""]
    for line in document.checklist:
        status = line.status
        label = status.upper() if status is Status.FAILED else status.value
        start = f"  {label}".ljust(len(DETAIL_INDENT)) + line.title
        if status is Status.PASSED:
            lines.append(start)
            continue
        lines += wrap_line(
            ": ".join(filter(None, [start, line.summary])), DETAIL_INDENT
        )
        for marker, detail in _terminal_details(line, run):
            indent = DETAIL_INDENT + " " * max(len(marker), 2 * len(marker) - 2)
            lines += wrap_line(f"{DETAIL_INDENT}{marker}{detail}", indent)
    hint = "The report has each line's evidence, notes and excused errors."
    return [*lines, "", _conclusion(document), hint]


def _terminal_details(line: WordedLine, run: Path) -> Iterator[tuple[str, str]]:
    """Yield each detail of a line, with the marker or indentation before it."""
    item, nested = "- ", "    "
    for problem in line.problems:
        first, *others = _evidence_lines(problem)
        yield item, first
        yield from ((nested, text) for text in others)
        if (hidden := len(problem.requests) - REQUESTS_IN_TERMINAL_MAX) > 0:
            yield nested, f"({format_count(hidden, 'earlier request')} in the report)"
        for request in problem.requests[-REQUESTS_IN_TERMINAL_MAX:]:
            yield nested, str(request)
    yield from ((item, remark) for remark in line.remarks)
    if _needs_logs(line):
        yield item, f"Logs: {(run / line.logs[0]).parent}"


def checklist_html(document: WordedChecklist) -> str:
    """Return the checklist as a page that works offline, in the run's folder."""
    return render_template(
        "check/checklist.html",
        title=_question(document),
        answer=_answer(document),
        answer_tone=TONE_BY_ANSWER[document.answer],
        lines=document.checklist,
        tones=TONE_BY_STATUS,
        conclusion=_conclusion(document),
        evidence_lines=_evidence_lines,
        excused_heading=_excused_heading,
        needs_logs=_needs_logs,
        link=lambda path: f"./{quote(path)}",
    )
