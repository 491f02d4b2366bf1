"""Escapes a report's text for Markdown, so that a workload's names stay text."""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace

from chandlery.bench.results.document import (
    BulletList,
    Chart,
    GroupHeading,
    Heading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
)
from chandlery.bench.workload.wording import replace_control_characters

MARKUP_PATTERN = re.compile(r"[\\`*~<>&#$\[\]]|(?<![^\W_])_|_(?![^\W_])")
"""The characters that can start markup. An underscore within a word cannot."""
CONFIDENCE_INTERVAL_PATTERN = re.compile(r"(\[[\d., ]+\])(?![(\[:])")


def escape_markdown(text: str) -> str:
    """Return Markdown that shows `text` literally, on one line."""
    # `split` puts the confidence intervals, which need no escaping, at odd positions.
    parts = CONFIDENCE_INTERVAL_PATTERN.split(replace_control_characters(text))
    parts[::2] = [MARKUP_PATTERN.sub(r"\\\g<0>", part) for part in parts[::2]]
    return "".join(parts).replace("|", "&#124;")


def transform_report_text(
    blocks: Iterable[ReportBlock], transform: Callable[[str], str]
) -> list[ReportBlock]:
    """Apply `transform` to all text of the blocks that appears in Markdown."""
    return [_transform_text_in_report_block(block, transform) for block in blocks]


def _transform_text_in_report_block(
    block: ReportBlock, transform: Callable[[str], str]
) -> ReportBlock:
    match block:
        case Heading(text) | Paragraph(text):
            return replace(block, text=transform(text))
        case BulletList(lines):
            return BulletList([*map(transform, lines)])
        case Chart(title, caption):
            return replace(block, title=transform(title), caption=transform(caption))
        case ReportTable(header, rows):
            rows = [_transform_row_text(row, transform) for row in rows]
            return replace(block, header=[*map(transform, header)], rows=rows)
    return block


def _transform_row_text(row: ReportRow, transform: Callable[[str], str]) -> ReportRow:
    if isinstance(row, GroupHeading):
        return GroupHeading(transform(row[0]))
    return [
        transform(cell.text if isinstance(cell, ReportCell) else cell) for cell in row
    ]
