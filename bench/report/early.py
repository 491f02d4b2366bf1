"""Writes the report of a run that is still going on.

The early report is only a page for people. Programs read `figures.json`, which is
written when the run has ended or has been stopped.
"""

import time
from collections.abc import Sequence
from pathlib import Path

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_unfinished_run
from chandlery.bench.report.first_screen import first_table
from chandlery.bench.report.page import html_report
from chandlery.bench.results.document import GroupHeading, ReportRow, ReportTable
from chandlery.bench.results.folder import TABLE_FILE, RunFolder, write_json
from chandlery.common.durable_files import write_durably


def write_early_report(folder: RunFolder) -> Path:
    """Write report.html from the measurements so far, and return its path."""
    findings = findings_of(analyse_unfinished_run(folder))
    notice = (
        f"The run was still going on when this page was written, at "
        f"{time.strftime('%H:%M %Z')}. Some figures are missing, and others may "
        "change. Reload the page when the run has ended."
    )
    page = folder.path / "report.html"
    write_durably(page, html_report(findings, progress_notice=notice))
    return page


def write_early_table(folder: RunFolder) -> ReportTable:
    """Return the first screen's table so far, and store its texts for the live page."""
    table = first_table(findings_of(analyse_unfinished_run(folder)))
    rows = [[getattr(cell, "text", cell) for cell in row] for row in table.rows]
    write_json(folder.path / TABLE_FILE, {"rows": [table.header, *rows]}, flush=False)
    return table


def rows_not_in(shown: list[ReportRow], rows: Sequence[ReportRow]) -> list[ReportRow]:
    """Return the rows that have not been shown yet, each under its group's heading."""
    new: list[ReportRow] = []
    heading: list[ReportRow] = []
    for row in rows:
        if isinstance(row, GroupHeading):
            heading = [row]
        elif row not in shown:
            new += [*heading, row]
            heading = []
    return new
