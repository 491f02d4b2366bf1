"""Builds a report's table of key figures: throughput, latency and fault
tolerance, with one column per deployment. The HTML, Markdown and terminal reports all
show this table.
"""

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.report.cells import figure_row, rows_under_heading
from chandlery.bench.report.failures.tables import failure_summary_rows
from chandlery.bench.report.latency import latency_rows
from chandlery.bench.report.throughput import (
    throughput_rows,
)
from chandlery.bench.report.trust import trust_assumptions
from chandlery.bench.results.document import (
    ReportTable,
)


def headline_table(findings: RunFindings) -> ReportTable:
    """Return the report's main table. A row is omitted if no deployment has a value for
    it.
    """
    rows = [
        *throughput_rows(findings.throughput),
        *latency_rows(findings.latency),
        *failure_summary_rows(findings.failures),
    ]
    targets = findings.run.deployments
    tolerances = (
        trust_assumptions(
            target.descriptor, target.has_verifying_clients
        ).byzantine_tolerance
        if target.descriptor
        else None
        for target in targets
    )
    rows += rows_under_heading(
        "By design",
        figure_row("Byzantine operators tolerated", tolerances),
    )
    header = ["", *(target.name for target in targets)]
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)
