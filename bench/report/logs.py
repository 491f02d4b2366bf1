"""Quotes the commonest errors from the logs of an application and its database."""

from collections import Counter

from chandlery.bench.analysis.logs import (
    APPLICATION,
    LoggedError,
    commonest_errors,
    count_errors,
    read_logs,
)
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.results.document import (
    Paragraph,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    number_cell,
)

ERRORS_PER_SOURCE_MAX = 5
LOG_NOTE = (
    "These are the commonest errors in each target's logs, including those that "
    "injected faults caused. Values that may be secret are masked."
)


def log_section(result: RunResult) -> Section:
    """Return a table of each target's commonest errors. It is empty without any."""
    rows: list[ReportRow] = [
        [name, error.source, number_cell(count), error.text]
        for name, errors in _errors_by_target(result).items()
        for error, count in commonest_errors(errors, ERRORS_PER_SOURCE_MAX)
    ]
    table = ReportTable(("target", "log", "count", "error"), rows)
    return Section("Logs", [Paragraph(LOG_NOTE, "soft"), table] if rows else [])


def log_lines(result: RunResult) -> list[str]:
    """Return the whole run's commonest error of each source, for a terminal."""
    return quote_errors(sum(_errors_by_target(result).values(), Counter()), 1)


def quote_errors(errors: Counter[LoggedError], per_source: int) -> list[str]:
    """Return a line for each of the commonest errors."""
    return [
        f"{'The application' if error.source == APPLICATION else error.source} logged "
        f"{format_count(count, 'time')}: {error.text}"
        for error, count in commonest_errors(errors, per_source)
    ]


def _errors_by_target(result: RunResult) -> dict[str, Counter[LoggedError]]:
    return {
        name: count_errors(read_logs(result.folder / "targets" / name))
        for name in (target.name for target in result.targets)
        if name in result.manifest.get("services", ())
    }
