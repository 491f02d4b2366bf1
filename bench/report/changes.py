"""Formats the changes between two runs, which `analysis/changes.py` has judged."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any

from chandlery.bench.analysis.comparing.changes import (
    FigureChange,
)
from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.results.document import format_number
from chandlery.bench.results.terminal_text import numeric_table_lines


def format_figure(figure: Figure | None, unit: str) -> str:
    """Format a figure's value with its unit."""
    if figure is None:
        return "not measured"
    if math.isinf(figure.value):
        return "no recovery"
    text = f"{format_number(figure.value)} {unit}".rstrip()
    return f"at least {text}" if figure.is_lower_bound else text


def change_table_lines(changes: Sequence[FigureChange]) -> list[str]:
    """Format changes as a table with a heading for each target."""
    rows = [["", "before", "after", "ratio", "result"]]
    for target, group in groupby(changes, key=lambda change: change.target):
        rows += [[target], *map(_table_row, group)]
    return [line.rstrip() for line in numeric_table_lines(rows)]


def _table_row(change: FigureChange) -> list[str]:
    ratio = change.comparison.ratio if change.comparison and change.outcome else None
    result = change.outcome or "not compared"
    if change.is_tail_latency and change.has_unlimited_error:
        result = ""
    return [
        change.label,
        format_figure(change.before, change.unit),
        format_figure(change.after, change.unit),
        "" if ratio is None else f"{ratio:.2f}",
        result,
    ]


def change_as_json(change: FigureChange) -> dict[str, Any]:
    """Return a change as JSON. A downtime without recovery is null."""
    comparison = change.comparison if change.outcome else None
    return {
        "target": change.target,
        "key": change.key,
        "label": change.label,
        "unit": change.unit,
        "before": _figure_as_json(change.before),
        "after": _figure_as_json(change.after),
        "outcome": change.outcome,
        "ratio": comparison and comparison.ratio,
        "could_be_as_bad_as": comparison and comparison.could_be_as_bad_as,
        "not_compared": change.why_not_compared or None,
    }


def _figure_as_json(figure: Figure | None) -> dict[str, Any] | None:
    if figure is None:
        return None
    value, *measurements = (
        number if math.isfinite(number) else None
        for number in (figure.value, *figure.measurements)
    )
    return {
        "value": value,
        "measurements": measurements,
        "is_lower_bound": figure.is_lower_bound,
    }
