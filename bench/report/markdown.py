"""Escapes a report's text for Markdown, so that a workload's names stay text."""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace

from chandlery.bench.results.document import (
    Block,
    BulletList,
    Cell,
    Chart,
    GroupHeading,
    Heading,
    Paragraph,
    Row,
    Table,
)

MARKUP_PATTERN = re.compile(r"[\\`*~<>&#$\[\]]|(?<![^\W_])_|_(?![^\W_])")
"""The characters that can start markup. An underscore within a word cannot."""
CONFIDENCE_INTERVAL_PATTERN = re.compile(r"(\[[\d., ]+\])(?![(\[:])")


def escape_markdown(text: str) -> str:
    """Return Markdown that shows `text` literally, on one line."""
    # `split` puts the confidence intervals, which need no escaping, at odd positions.
    parts = CONFIDENCE_INTERVAL_PATTERN.split(" ".join(text.splitlines()))
    parts[::2] = [MARKUP_PATTERN.sub(r"\\\g<0>", part) for part in parts[::2]]
    return "".join(parts).replace("|", "&#124;")


def map_text(blocks: Iterable[Block], change: Callable[[str], str]) -> list[Block]:
    """Apply `change` to all text of the blocks that appears in Markdown."""
    return [_map_block_text(block, change) for block in blocks]


def _map_block_text(block: Block, change: Callable[[str], str]) -> Block:
    match block:
        case Heading(text) | Paragraph(text):
            return replace(block, text=change(text))
        case BulletList(lines):
            return BulletList([*map(change, lines)])
        case Chart(title, caption):
            return replace(block, title=change(title), caption=change(caption))
        case Table(header, rows):
            rows = [_map_row_text(row, change) for row in rows]
            return replace(block, header=[*map(change, header)], rows=rows)
    return block


def _map_row_text(row: Row, change: Callable[[str], str]) -> Row:
    if isinstance(row, GroupHeading):
        return GroupHeading(change(row[0]))
    return [change(cell.text if isinstance(cell, Cell) else cell) for cell in row]
