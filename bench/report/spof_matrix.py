"""Words the matrix of single points of failure, for a terminal and for the report."""

from collections.abc import Sequence

from chandlery.bench.analysis.audit.answers import is_wrong_answers_reason
from chandlery.bench.analysis.failures.outcome import worst_outcome
from chandlery.bench.analysis.failures.spof import (
    FaultResult,
    OperationImpact,
    SpofMatrix,
)
from chandlery.bench.analysis.terms import operation_label, workload_wording
from chandlery.bench.report.failures.outcomes import format_share, outcome_cell
from chandlery.bench.results.document import (
    BulletList,
    Heading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    as_terminal_lines,
    format_count,
    format_seconds,
)
from chandlery.bench.results.samples import BROWSER_ACTION_KINDS
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

CELL_STYLE_BY_IMPACT = {
    OperationImpact.WORKS: "good",
    OperationImpact.DEGRADED: "note",
    OperationImpact.STOPS: "bad",
    OperationImpact.LOSES_DATA: "bad",
    OperationImpact.NO_REQUESTS: "note",
}
FAULT_COLUMNS = ("component", "fault")
OUTCOME_COLUMNS = ("delayed", "undone after", "then healthy in")
BROWSER_COLUMNS = (
    *("purchase delay", "browsing delay"),  # in the order of BROWSER_ACTION_KINDS
    *("failed page loads", "duplicate orders", "lost orders"),
)
CAPTION = (
    "One component at a time fails under a light load. The fault is undone when "
    "everything works again, or after a time limit. An operation works if 99 % of its "
    "requests succeed about as fast as usual. It is degraded if it does worse but is "
    "served again before the fault is undone, and otherwise it stops."
)


def format_spof_matrix(matrix: SpofMatrix) -> list[str]:
    """Format one target's fault results as lines for a terminal."""
    lines = [matrix.target]
    for block in _matrix_blocks(matrix):
        if isinstance(block, ReportTable):
            lines.append("")
        lines += [f"  {line}" for line in as_terminal_lines([block])]
    return lines


def spof_blocks(
    matrices: Sequence[SpofMatrix], workload: WorkloadProfile | None = None
) -> list[ReportBlock]:
    """Return the tables on single points of failure, or [] if the run has none."""
    if not matrices:
        return []
    blocks: list[ReportBlock] = []
    measured = matrices[0].workload or SHOP_WORKLOAD
    if workload is not None and measured.name != workload.name:
        warning = (
            f"These tables are of the {measured.name}, not of this run's workload. "
            "Repeat chandlery bench spof --into to replace them."
        )
        blocks.append(Paragraph(warning))
    for matrix in matrices:
        blocks += [Heading(matrix.target), *_matrix_blocks(matrix)]
    return [*blocks, Paragraph(CAPTION, "soft")]


def _matrix_blocks(matrix: SpofMatrix) -> list[ReportBlock]:
    workload = matrix.workload or SHOP_WORKLOAD
    faults = [f for f in matrix.fault_results if f.not_injected_reason is None]
    buyers = workload_wording(workload).affected_plural
    labels = [operation_label(workload, name) for name in matrix.operations]
    tables = [
        ReportTable(
            [*FAULT_COLUMNS, "outcome", f"{buyers} not served", *OUTCOME_COLUMNS],
            [_outcome_row(fault, workload) for fault in faults],
        ),
        ReportTable(
            [*FAULT_COLUMNS, *labels, "injected by"],
            [_operations_row(fault, matrix.operations) for fault in faults],
        ),
        ReportTable(
            [*FAULT_COLUMNS, *BROWSER_COLUMNS],
            [_browser_row(fault) for fault in faults if fault.browser_impact],
        ),
    ]
    return [BulletList(_summary(matrix, faults)), *(t for t in tables if t.rows)]


def _summary(matrix: SpofMatrix, faults: Sequence[FaultResult]) -> list[str]:
    lines = []
    if is_wrong_answers_reason(matrix.failure_reason):
        lines.append(f"The target gave {matrix.failure_reason}.")
    elif matrix.failure_reason is not None:
        lines.append(f"The test was not finished: {matrix.failure_reason}")
    if faults:
        found = ", ".join(matrix.single_points_of_failure) or "none"
        count = format_count(len(faults), "fault")
        tested = format_count(len({fault.component for fault in faults}), "component")
        lines.append(f"Single points of failure after {count} on {tested}: {found}.")
    else:
        lines.append("No fault was run, so nothing is known.")
    if matrix.workload is not None and matrix.sessions_per_s:
        lines.append(f"The load was {matrix.sessions_per_s:g} sessions/s.")
    if duplicates := sum(len(fault.duplicated_orders) for fault in faults):
        lines.append(f"Writes that were stored twice: {duplicates:,}.")
    reasons = dict.fromkeys(fault.not_audited_reason for fault in faults)
    lines += [f"Not audited: {reason}." for reason in reasons if reason]
    return lines + [
        f"Not run: {fault.fault_kind} of {fault.component} ({reason})."
        for fault in matrix.fault_results
        if (reason := fault.not_injected_reason) is not None
    ]


def _outcome_row(fault: FaultResult, workload: WorkloadProfile) -> ReportRow:
    outcome = fault.outcome(workload)
    shares = (outcome.unserved_share, outcome.delayed_share)
    healthy_s = fault.recovery_time_s
    return [
        *_fault_cells(fault),
        outcome_cell(worst_outcome([outcome]), workload_wording(workload)),
        *("-" if outcome.doubt else format_share(share) for share in shares),
        _seconds_text(fault.ended_at_s - fault.began_at_s),
        "no recovery" if healthy_s is None else _seconds_text(healthy_s),
    ]


def _operations_row(fault: FaultResult, operations: Sequence[str]) -> ReportRow:
    verdicts = map(fault.verdicts_by_operation.get, operations)
    cells = (
        ReportCell(one.impact.value, None, CELL_STYLE_BY_IMPACT[one.impact])
        if one
        else "-"
        for one in verdicts
    )
    return [*_fault_cells(fault), *cells, fault.injection_method]


def _browser_row(fault: FaultResult) -> ReportRow:
    browser = fault.browser_impact
    assert browser is not None
    delays_s = (browser.max_extra_delay_s_by_action[k] for k in BROWSER_ACTION_KINDS)
    counts = (
        browser.failed_page_load_count,
        browser.orders_duplicated,
        browser.orders_lost,
    )
    return [*_fault_cells(fault), *map(_seconds_text, delays_s), *map(str, counts)]


def _fault_cells(fault: FaultResult) -> list[str]:
    role = f" ({fault.replication_role})" if fault.replication_role else ""
    return [fault.component + role, fault.fault_kind]


def _seconds_text(seconds: float) -> str:
    return format_seconds(round(seconds, 1))
