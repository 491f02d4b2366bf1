"""Builds a report's table of key figures: throughput, latency and fault
tolerance, with one column per deployment. The HTML, Markdown and terminal reports all
show this table.
"""

from chandlery.bench.analysis.findings import RunFindings, findings_of
from chandlery.bench.analysis.latency import (
    COMPLETED_ORDER_FRACTION_MIN as COMPLETED_ORDER_FRACTION_MIN,
)
from chandlery.bench.analysis.latency import (
    median_offered_orders_per_s as median_offered_orders_per_s,
)
from chandlery.bench.analysis.latency import (
    target_kept_up_with_load as target_kept_up_with_load,
)
from chandlery.bench.analysis.run import (
    RunResult,
)
from chandlery.bench.report.cells import figure_row, rows_under_heading
from chandlery.bench.report.failures.cells import (
    FAULT_LABEL_BY_KIND as FAULT_LABEL_BY_KIND,
)
from chandlery.bench.report.failures.cells import (
    INVALID_TRIAL_CELL as INVALID_TRIAL_CELL,
)
from chandlery.bench.report.failures.cells import (
    REGION_FAULT_LABEL_BY_KIND as REGION_FAULT_LABEL_BY_KIND,
)
from chandlery.bench.report.failures.cells import (
    describe_fault_conditions as describe_fault_conditions,
)
from chandlery.bench.report.failures.cells import (
    fault_experiment_title as fault_experiment_title,
)
from chandlery.bench.report.failures.cells import (
    faulted_component_label as faulted_component_label,
)
from chandlery.bench.report.failures.cells import (
    format_time_to_last_affected_client as format_time_to_last_affected_client,
)
from chandlery.bench.report.failures.cells import (
    longest_stall_cell as longest_stall_cell,
)
from chandlery.bench.report.failures.cells import lost_orders_cell as lost_orders_cell
from chandlery.bench.report.failures.cells import outage_cell as outage_cell
from chandlery.bench.report.failures.tables import failure_summary_rows
from chandlery.bench.report.latency import latency_rows
from chandlery.bench.report.latency import metric_cell as metric_cell
from chandlery.bench.report.throughput import throughput_cell as throughput_cell
from chandlery.bench.report.throughput import (
    throughput_rows,
)
from chandlery.bench.report.trust import trust_assumptions
from chandlery.bench.results.document import (
    ReportTable,
)


def headline_table(run: RunResult | RunFindings) -> ReportTable:
    """Return the report's main table. A row is omitted if no deployment has a value for
    it.
    """
    findings = findings_of(run)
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


# Earlier releases documented this name.
FAULT_NAMES = FAULT_LABEL_BY_KIND
