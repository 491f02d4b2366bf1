"""A report as plain data, with renderers for HTML, Markdown and the terminal.

    table = ReportTable(("shop",), [["a"]])
    section = Section("Results", [Paragraph("Two shops."), table])
    as_html(section.blocks)
    as_markdown([section])
    as_terminal_lines(section.blocks)
    format_milliseconds(1234.0)  # "1.23 s": three significant digits

A report consists of blocks, such as paragraphs, tables and charts. The same blocks are
used for all three formats. The renderers escape the values that come from a run.
"""

import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, TypeAlias

from chandlery.bench.results.terminal_text import numeric_table_lines
from chandlery.common.commands import format_table_lines

if TYPE_CHECKING:
    from jinja2 import Environment

NUMBER_WITH_UNIT_PATTERN = re.compile(r"[\d.,]*\d (?:m?s\b|%)")
UNBREAKABLE_PATTERN = re.compile(rf"({NUMBER_WITH_UNIT_PATTERN.pattern}|\[[\d., ]+\]$)")
LEADING_FIGURE_PATTERN = re.compile(
    r"(?:at least |after |at |below |[<>] |[\[$])?(-?\d[\d,]*(?:\.\d+)?)\b ?(\w*)"
)
SCALE_BY_UNIT = {
    "ms": 1e-3,
    "min": 60.0,
    "h": 3600.0,
    "kB": 1e3,
    "MB": 1e6,
    "GB": 1e9,
    "million": 1e6,
}


@dataclass(frozen=True, slots=True)
class ReportCell:
    """One table cell. `sort_value` is the number to sort by, if the cell is numeric.
    `highlight_style` is "good", "note" or "bad".
    """

    text: str
    sort_value: float | None = None
    highlight_style: str = ""

    @property
    def sort_key(self) -> float | None:
        """The finite number by which the cell sorts, or None if it has no figure.
        Without a `sort_value`, it is the figure with which the text begins.
        """
        if self.text in (NOT_AVAILABLE, NOT_MEASURED):
            return None
        if self.sort_value is not None:
            return min(self.sort_value, sys.float_info.max)
        if self.text.startswith(("no recovery", "still ")):
            return sys.float_info.max
        if self.text == "none":
            return 0.0
        if match := LEADING_FIGURE_PATTERN.match(self.text):
            return float(match[1].replace(",", "")) * SCALE_BY_UNIT.get(match[2], 1.0)
        return None


ReportRow: TypeAlias = Sequence[ReportCell | str]


class GroupHeading(tuple[str]):
    """A table row that serves as a heading for the rows below it."""

    __slots__ = ()

    def __new__(cls, title: str) -> GroupHeading:
        return super().__new__(cls, (title,))


@dataclass(frozen=True, slots=True)
class Heading:
    """A subheading within a section of a report."""

    text: str


@dataclass(frozen=True, slots=True)
class Paragraph:
    """One paragraph. Explanatory text has `text_style` set to "soft"."""

    text: str
    text_style: str = ""


@dataclass(frozen=True, slots=True)
class BulletList:
    """A bulleted list, which is omitted if it is empty."""

    lines: Sequence[str]


@dataclass(frozen=True, slots=True)
class ReportTable:
    """A table, which is omitted if it has no rows. If `has_numeric_columns` is set,
    every column but the first is right-aligned.
    """

    header: Sequence[str]
    rows: Sequence[ReportRow]
    is_sortable: bool = True
    has_numeric_columns: bool = False

    @property
    def right_aligned_columns(self) -> list[bool]:
        """For each column, whether it holds numbers."""
        if self.has_numeric_columns:
            return [column > 0 for column in range(len(self.header))]
        rows = [row for row in self.rows if not isinstance(row, GroupHeading)]
        return [
            any(_as_cell(cell).sort_value is not None for cell in column)
            for column in zip(self.header, *rows, strict=True)
        ]


class SvgDrawing(Protocol):
    """A picture that is drawn on demand. It escapes all text that it contains."""

    def inline_svgs(self) -> list[str]:
        """Return one `svg` element per panel, for an HTML page."""

    def standalone_svg(self) -> str:
        """Return the whole picture as an SVG file."""


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart with a table of its data.

    The Markdown output includes the chart only if `svg_file_name` is set. The image in
    `svg` is then published under that file name.
    """

    title: str
    caption: str
    drawing: SvgDrawing
    data_table: ReportTable
    svg_file_name: str = ""

    @property
    def html(self) -> str:
        """The chart's panels, for an HTML page."""
        return "".join(self.drawing.inline_svgs())

    @property
    def svg(self) -> str:
        """The chart as an SVG file."""
        return self.drawing.standalone_svg()


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """Preformatted text."""

    text: str


@dataclass(frozen=True, slots=True)
class CollapsedDetails:
    """A collapsed group of details that appears only in HTML."""

    summary: str
    blocks: Sequence[ReportBlock]


ReportBlock: TypeAlias = (
    Heading
    | Paragraph
    | BulletList
    | ReportTable
    | Chart
    | CodeBlock
    | CollapsedDetails
)


@dataclass(frozen=True, slots=True)
class Section:
    """A report section. Only `appears_in_markdown` sections appear in the Markdown
    page.
    """

    title: str
    blocks: Sequence[ReportBlock]
    appears_in_markdown: bool = False


def is_shown(block: ReportBlock) -> bool:
    """Return whether a block has any content."""
    match block:
        case Paragraph(text):
            return bool(text)
        case BulletList(lines):
            return bool(lines)
        case ReportTable(rows=rows):
            return bool(rows)
        case CollapsedDetails(blocks=blocks):
            return any(map(is_shown, blocks))
    return True


def render_template(name: str, **values: object) -> str:
    """Render a Jinja2 template, named by its path in `chandlery.bench`. Values are
    escaped, and an undefined one is an error.
    """
    return _template_environment().get_template(name).render(values)


@cache
def _template_environment() -> "Environment":
    # Load generators import this module too, and never render a page.
    from jinja2 import Environment, FileSystemLoader, StrictUndefined

    environment = Environment(
        loader=FileSystemLoader(Path(__file__).parents[1]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.tests["shown"] = is_shown
    environment.tests["kind"] = lambda value, name: type(value).__name__ == name
    environment.filters["as_cell"] = _as_cell
    environment.filters["split_at_figures"] = UNBREAKABLE_PATTERN.split
    environment.filters["split_at_code"] = re.compile("`([^`]+)`").split
    return environment


def as_markdown(sections: Iterable[Section]) -> str:
    """Render sections as Markdown, without collapsed details."""
    parts = []
    for section in sections:
        paragraphs = [
            text for block in section.blocks if (text := _block_as_markdown(block))
        ]
        if paragraphs:
            parts += ([f"## {section.title}"] if section.title else []) + paragraphs
    return "\n\n".join(parts) + "\n"


def _block_as_markdown(block: ReportBlock) -> str:
    match block:
        case Heading(text):
            return f"### {text}"
        case Paragraph(text):
            return text
        case BulletList(lines):
            return "\n".join(f"- {line}" for line in lines)
        case Chart(title, caption, svg_file_name=file) if file:
            return f"![{title}]({file})\n\n{caption}"
        case ReportTable(header, rows) if rows:
            value_columns = len(header) - 1
            cells = [
                header,
                [
                    "---",
                    *["--:" if block.has_numeric_columns else "---"] * value_columns,
                ],
            ]
            cells += [
                [f"**{row[0]}**", *[""] * value_columns]
                if isinstance(row, GroupHeading)
                else [
                    " ".join(text.replace("|", r"\|").split())
                    for text in _cell_texts(row)
                ]
                for row in rows
            ]
            return "\n".join(f"| {' | '.join(line)} |" for line in cells)
    return ""


def as_terminal_lines(blocks: Iterable[ReportBlock]) -> list[str]:
    """Render blocks as terminal lines, without charts and collapsed details."""
    lines: list[str] = []
    for block in blocks:
        match block:
            case Heading(text) | Paragraph(text) if text:
                lines.append(text)
            case BulletList(items):
                lines += items
            case ReportTable(header, rows, has_numeric_columns=True) if rows:
                lines += numeric_table_lines([header, *map(_cell_texts, rows)])
            case ReportTable(header, rows) if rows:
                lines += format_table_lines([header, *map(_cell_texts, rows)])
    return lines


def _as_cell(cell: ReportCell | str) -> ReportCell:
    return ReportCell(cell) if isinstance(cell, str) else cell


def _cell_texts(row: ReportRow) -> list[str]:
    return [_as_cell(cell).text for cell in row]


NOT_AVAILABLE = "n/a"
NOT_MEASURED = "not measured"


def format_number(value: float | None, digits: int = 3) -> str:
    """Format a number with `digits` significant digits, or None as "n/a"."""
    if value is None:
        return NOT_AVAILABLE
    if value == 0:
        return "0"
    if abs(value) >= 10 ** (digits - 1):
        return f"{value:,.0f}"
    text = f"{value:.{digits}g}"
    return f"{float(text):.10f}".rstrip("0").rstrip(".") if "e" in text else text


def number_cell(value: float | None) -> ReportCell:
    """Return a table cell that shows a number and sorts by its value."""
    return ReportCell(format_number(value), -1.0 if value is None else float(value))


def format_milliseconds(value: float | None) -> str:
    """Format milliseconds, switching to seconds from one second up."""
    if value is None:
        return NOT_AVAILABLE
    return (
        f"{format_number(value / 1000)} s"
        if value >= 1000
        else f"{format_number(value)} ms"
    )


def format_seconds(value: float | None) -> str:
    """Format a time in seconds."""
    return NOT_AVAILABLE if value is None else f"{format_number(value)} s"


def format_percent(share: float | None) -> str:
    """Format a fraction as a percentage, never rounding up to 100."""
    if share is None:
        return NOT_AVAILABLE
    text = f"{share * 100:.2f}".rstrip("0").rstrip(".")
    return "> 99.99 %" if text == "100" and share < 1 else f"{text} %"


def quantile_name(quantile: float) -> str:
    """Format a quantile as p50, p99 or p99.9."""
    return "p" + f"{quantile * 100:.3f}".rstrip("0").rstrip(".")


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun, as in "1 order" or "1,000 orders"."""
    return f"{count:,} {noun}" + ("" if count == 1 else "s")


def join_with_and(words: list[str]) -> str:
    """Join words in the form "a, b and c"."""
    if len(words) < 2:
        return "".join(words)
    return ", ".join(words[:-1]) + " and " + words[-1]
