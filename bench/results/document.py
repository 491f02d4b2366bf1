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
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape
from typing import TypeAlias

from chandlery.common.commands import format_table_lines

NUMBER_WITH_UNIT_PATTERN = re.compile(r"[\d.,]*\d (?:m?s\b|%)")


@dataclass(frozen=True, slots=True)
class ReportCell:
    """One table cell. `sort_value` is the number to sort by, if the cell is numeric.
    `highlight_style` is "good", "note" or "bad".
    """

    text: str
    sort_value: float | None = None
    highlight_style: str = ""


ReportRow: TypeAlias = Sequence[ReportCell | str]


class GroupHeading(tuple[str]):
    """A table row that serves as a heading for the rows below it."""

    __slots__ = ()

    def __new__(cls, title: str) -> "GroupHeading":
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
    every column but the first is right-aligned. `labelled` is ignored and exists for
    compatibility.
    """

    header: Sequence[str]
    rows: Sequence[ReportRow]
    is_sortable: bool = True
    labelled: bool = False
    has_numeric_columns: bool = False


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart with a table of its data.

    The Markdown output includes the chart only if `svg_file_name` is set. The image in
    `svg` is then published under that file name.
    """

    title: str
    caption: str
    html: str
    data_table: ReportTable
    svg_file_name: str = ""
    svg: str = ""


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """Preformatted text."""

    text: str


@dataclass(frozen=True, slots=True)
class CollapsedDetails:
    """A collapsed group of details that appears only in HTML."""

    summary: str
    blocks: "Sequence[ReportBlock]"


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


def as_html(blocks: Iterable[ReportBlock]) -> str:
    """Render blocks as HTML."""
    return "".join(map(_block_as_html, blocks))


def _block_as_html(block: ReportBlock) -> str:
    match block:
        case Heading(text):
            return f"<h3>{escape(text)}</h3>"
        case Paragraph(text, style):
            return (
                f"<p{_html_class_attribute(style)}>{escape(text)}</p>" if text else ""
            )
        case BulletList(lines):
            items = "".join(f"<li>{escape(line)}</li>" for line in lines)
            return f"<ul>{items}</ul>" if lines else ""
        case CodeBlock(text):
            return f"<pre>{escape(text)}</pre>"
        case CollapsedDetails(summary, blocks):
            inner = as_html(blocks)
            head = f"<details><summary>{escape(summary)}</summary>"
            return f"{head}{inner}</details>" if inner else ""
        case Chart(title, caption, chart_html, data_table):
            details = CollapsedDetails("Chart data", [data_table])
            return (
                f"<figure><h3>{escape(title)}</h3>{chart_html}"
                f"<figcaption>{escape(caption)}</figcaption>{_block_as_html(details)}</figure>"
            )
        case ReportTable():
            return _html_table(block) if block.rows else ""


def _html_table(table: ReportTable) -> str:
    """Render a table, right-aligning the columns whose first cell is a number."""
    first_row = next(row for row in table.rows if not isinstance(row, GroupHeading))
    numeric = [
        isinstance(c, ReportCell) and c.sort_value is not None for c in first_row
    ]
    if table.has_numeric_columns:
        numeric = [column > 0 for column in range(len(table.header))]
    head = "".join(
        f'<th scope="col"{_html_class_attribute("number" if is_number else "")}>'
        f"{escape(name)}</th>"
        for name, is_number in zip(table.header, numeric, strict=True)
    )
    body = ""
    for row in table.rows:
        if isinstance(row, GroupHeading):
            cells = f'<th colspan="{len(numeric)}">{escape(row[0])}</th>'
        else:
            cells = "".join(_html_cell(*c) for c in zip(row, numeric, strict=True))
            if table.has_numeric_columns:  # Its cells may wrap, but not before a unit.
                cells = re.sub(
                    NUMBER_WITH_UNIT_PATTERN, r'<span class="unit">\g<0></span>', cells
                )
        body += f"<tr>{cells}</tr>"
    css_classes = " ".join(
        (["sortable"] if table.is_sortable else [])
        + (["numeric"] if table.has_numeric_columns else [])
    )
    return (
        f'<div class="wide"><table{_html_class_attribute(css_classes)}>'
        f"<thead><tr>{head}</tr></thead>"
        f"<tbody>{body}</tbody></table></div>"
    )


def _html_cell(cell: ReportCell | str, is_number: bool) -> str:
    cell = ReportCell(cell) if isinstance(cell, str) else cell
    css_classes = " ".join(
        name for name in ("number" if is_number else "", cell.highlight_style) if name
    )
    sort_attr = "" if cell.sort_value is None else f' data-sort="{cell.sort_value!r}"'
    # Wrap a trailing confidence interval in <small>, so that a line break cannot split
    # it.
    text = re.sub(r" (\[[\d., ]+\])$", r" <small>\1</small>", escape(cell.text))
    return f"<td{_html_class_attribute(css_classes)}{sort_attr}>{text}</td>"


def _html_class_attribute(names: str) -> str:
    return f' class="{names}"' if names else ""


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
            case ReportTable(rows=rows, has_numeric_columns=True) if rows:
                lines += _numeric_table_lines(block)
            case ReportTable(header, rows) if rows:
                lines += format_table_lines([header, *map(_cell_texts, rows)])
    return lines


def _numeric_table_lines(table: ReportTable) -> list[str]:
    rows = [table.header, *table.rows]
    cells = [_cell_texts(row) for row in rows if not isinstance(row, GroupHeading)]
    label_width, *widths = (
        max(map(len, column)) for column in zip(*cells, strict=True)
    )

    def format_row(label: str, *values: str) -> str:
        return "  ".join(
            ["", label.ljust(label_width), *map(str.rjust, values, widths)]
        )

    return [
        row[0] if isinstance(row, GroupHeading) else format_row(*_cell_texts(row))
        for row in rows
    ]


def _cell_texts(row: ReportRow) -> list[str]:
    return [cell.text if isinstance(cell, ReportCell) else cell for cell in row]


NOT_AVAILABLE = "n/a"
NOT_MEASURED = "not measured"
METRIC_LABELS = {
    "place_order_latency_ms": "order latency",
    "browse_latency_ms": "catalogue read latency",
    "goodput_orders_per_s": "throughput",
    "cpu_ms_per_order": "CPU per order",
    "availability_rto_s": "recovery time",
    "orders_lost": "orders lost",
}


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
