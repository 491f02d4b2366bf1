"""Tests of how a report's blocks are escaped, sorted and fitted into a terminal."""

from xml.etree import ElementTree

import pytest
from jinja2 import UndefinedError

from chandlery.bench.results.document import (
    BulletList,
    CodeBlock,
    CollapsedDetails,
    GroupHeading,
    Heading,
    Paragraph,
    ReportCell,
    ReportTable,
    as_terminal_lines,
    number_cell,
    render_template,
)
from tests.bench.reporting import as_html


def test_markup_and_template_syntax_stay_text_in_every_block():
    text = '"><img src=x> {{ 7 * 7 }} &amp; 5 ms [1, 2]'
    rows = [GroupHeading(text), [ReportCell(text, None, text)]]
    blocks = [
        Heading(text),
        Paragraph(text, text),
        BulletList([text]),
        CodeBlock(text),
        CollapsedDetails(text, [ReportTable([text], rows, has_numeric_columns=True)]),
    ]
    root = ElementTree.fromstring(f"<main>{as_html(blocks)}</main>")
    assert "".join(root.itertext()).count(text) == 8
    assert root.find("p").attrib == {"class": text}


def test_blocks_without_content_are_left_out():
    empty = [Paragraph(""), BulletList([]), ReportTable(["a"], [])]
    assert as_html([*empty, CollapsedDetails("Details", empty)]) == ""


def test_undefined_template_value_is_an_error():
    with pytest.raises(UndefinedError):
        render_template("report/templates/page.html")


@pytest.mark.parametrize(
    "texts",
    [
        ["none", "9.5 ms", "562 ms", "1.2 s", "after 23 s", "no recovery within 9 s"],
        ["below 9", "90.1 to 100", "999 (900 to 2,000)", "at least 1,050", "12,000"],
        ["0.25 %", "0.3 %", "> 99.99 %", "100 %"],
        ["900 kB", "1.5 MB", "1 GB"],
    ],
)
def test_text_cells_sort_by_their_figure_and_unit(texts):
    assert sorted(reversed(texts), key=lambda text: ReportCell(text).sort_key) == texts


def test_names_and_missing_figures_have_no_sort_key():
    cells = [ReportCell("validators-4"), ReportCell("0x12"), number_cell(None)]
    assert {cell.sort_key for cell in cells} == {None}


@pytest.mark.parametrize("targets", [1, 4, 12])
def test_terminal_table_fits_100_columns_and_keeps_every_figure(targets):
    header = ["", *(f"horizontal-web-{n}" for n in range(targets))]
    row = ["x" * 120, *(f"no recovery within {n}.5 s" for n in range(targets))]
    rows = [GroupHeading("long " * 40), row]
    lines = as_terminal_lines([ReportTable(header, rows, has_numeric_columns=True)])
    assert max(map(len, lines)) <= 100
    words = set(" ".join(lines).split())
    assert words >= {*header[1:], *(f"{n}.5" for n in range(targets))}
