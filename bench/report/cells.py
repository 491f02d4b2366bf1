"""Sortable table cells that several sections of a report use."""

from chandlery.bench.results.document import (
    ReportCell,
    format_milliseconds,
    format_percent,
)


def milliseconds_cell(value_ms: float | None) -> ReportCell:
    return ReportCell(
        format_milliseconds(value_ms), -1.0 if value_ms is None else value_ms
    )


def percent_cell(share: float | None) -> ReportCell:
    return ReportCell(format_percent(share), -1.0 if share is None else share)


def error_count_cell(value: int) -> ReportCell:
    return ReportCell(f"{value:,}", float(value), "bad" if value else "")
