"""Quotes the commonest errors from the logs of an application and its database."""

from collections import Counter

from chandlery.bench.analysis.judging.conditions import RunConditions
from chandlery.bench.analysis.logs import (
    APPLICATION,
    LoggedError,
    commonest_errors,
)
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


def log_section(conditions: RunConditions) -> Section:
    """Return a table of each target's commonest errors. It is empty without any."""
    rows: list[ReportRow] = [
        [
            conditions.run.title(target.name),
            error.source,
            number_cell(count),
            error.text,
        ]
        for target in conditions.targets
        for error, count in commonest_errors(
            target.logged_errors, ERRORS_PER_SOURCE_MAX
        )
    ]
    table = ReportTable(("target", "log", "count", "error"), rows)
    return Section("Logs", [Paragraph(LOG_NOTE, "soft"), table] if rows else [])


def log_lines(conditions: RunConditions) -> list[str]:
    """Return the whole run's commonest error of each source, for a terminal."""
    errors = (target.logged_errors for target in conditions.targets)
    return quote_errors(sum(errors, Counter()), 1)


def quote_errors(errors: Counter[LoggedError], per_source: int) -> list[str]:
    """Return a line for each of the commonest errors."""
    return [
        f"{'The application' if error.source == APPLICATION else error.source} logged "
        f"{format_count(count, 'time')}: {error.text}"
        for error, count in commonest_errors(errors, per_source)
    ]
