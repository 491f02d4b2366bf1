"""Fits a report's text and its tables of figures into the width of a terminal."""

from collections.abc import Sequence
from textwrap import wrap

from chandlery.bench.workload.wording import replace_control_characters

TERMINAL_WIDTH = 100
COLUMN_GAP = "  "
COLUMN_WIDTH_MAX = 46
WRAPPED_COLUMN_WIDTH_MIN = 12
WRAPPED_LABEL_WIDTH_MIN = 22


def wrap_line(text: str, indent: str = "") -> list[str]:
    """Wrap text, and indent its further lines. Paths and names stay whole. Control
    characters, which could steer the terminal, become spaces.
    """
    return wrap(
        replace_control_characters(text),
        TERMINAL_WIDTH,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def numeric_table_lines(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format rows that consist of a label and figures, or of only a heading.

    Long cells are wrapped. Columns that still do not fit continue in another table.
    """
    columns = list(zip(*(row for row in rows if len(row) > 1), strict=True))
    widths = [min(max(1, *map(len, column)), COLUMN_WIDTH_MAX) for column in columns]
    narrowest = [
        min(width, max([WRAPPED_COLUMN_WIDTH_MIN, *map(len, " ".join(column).split())]))
        for width, column in zip(widths, columns, strict=True)
    ]
    narrowest[0] = min(widths[0], max(narrowest[0], WRAPPED_LABEL_WIDTH_MIN))
    count = len(columns)
    while _line_width(narrowest[:count]) > TERMINAL_WIDTH:
        count -= 1
    del widths[count:]
    while _line_width(widths) > TERMINAL_WIDTH:
        reducible = [i for i in range(count) if widths[i] > narrowest[i]]
        widths[max(reducible, key=lambda i: widths[i])] -= 1
    lines = [line for row in rows for line in _row_lines(row, widths)]
    if count < len(columns):
        lines += ["", *numeric_table_lines([[row[0], *row[count:]] for row in rows])]
    return lines


def _line_width(widths: Sequence[int]) -> int:
    return sum(len(COLUMN_GAP) + width for width in widths)


def _row_lines(row: Sequence[str], widths: Sequence[int]) -> list[str]:
    if len(row) == 1:
        return wrap_line(row[0])
    # The import takes 25 ms, and most commands print no table of figures.
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table.grid(padding=(0, len(COLUMN_GAP), 0, 0))
    for index, width in enumerate(widths):
        table.add_column(
            justify="right" if index else "left", width=width, overflow="fold"
        )
    table.add_row(
        *(Text(replace_control_characters(text)) for text in row[: len(widths)])
    )
    lines = Console(width=TERMINAL_WIDTH, height=1).render_lines(table, pad=False)
    return [COLUMN_GAP + "".join(part.text for part in line).rstrip() for line in lines]
