"""Escapes a report's text for Markdown, so that a workload's names stay text."""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace

from chandlery.bench.results.document import (
    Block,
    Bullets,
    Cell,
    Chart,
    Group,
    Heading,
    Row,
    Table,
    Text,
)

MARKUP = re.compile(r"[\\`*~<>&#$\[\]]|(?<![^\W_])_|_(?![^\W_])")
"""The characters that can start markup. An underscore within a word cannot."""
INTERVAL = re.compile(r"(\[[\d., ]+\])(?![(\[:])")


def escape_markdown(text: str) -> str:
    """Return Markdown that shows `text` literally, on one line."""
    # `split` puts the confidence intervals, which need no escaping, at odd positions.
    parts = INTERVAL.split(" ".join(text.splitlines()))
    parts[::2] = [MARKUP.sub(r"\\\g<0>", part) for part in parts[::2]]
    return "".join(parts).replace("|", "&#124;")


def map_text(blocks: Iterable[Block], change: Callable[[str], str]) -> list[Block]:
    """Apply `change` to all text of the blocks that appears in Markdown."""
    return [_mapped(block, change) for block in blocks]


def _mapped(block: Block, change: Callable[[str], str]) -> Block:
    match block:
        case Heading(text) | Text(text):
            return replace(block, text=change(text))
        case Bullets(lines):
            return Bullets([*map(change, lines)])
        case Chart(title, caption):
            return replace(block, title=change(title), caption=change(caption))
        case Table(header, rows):
            rows = [_mapped_row(row, change) for row in rows]
            return replace(block, header=[*map(change, header)], rows=rows)
    return block


def _mapped_row(row: Row, change: Callable[[str], str]) -> Row:
    if isinstance(row, Group):
        return Group(change(row[0]))
    return [change(cell.text if isinstance(cell, Cell) else cell) for cell in row]
