"""Sortable table cells that several sections of a report use."""

from chandlery.bench.results.document import (
    Cell,
    format_milliseconds,
    format_percent,
)


def time_cell(value_ms: float | None) -> Cell:
    return Cell(format_milliseconds(value_ms), -1.0 if value_ms is None else value_ms)


def percent_cell(share: float | None) -> Cell:
    return Cell(format_percent(share), -1.0 if share is None else share)


def error_count_cell(value: int) -> Cell:
    return Cell(f"{value:,}", float(value), "bad" if value else "")
