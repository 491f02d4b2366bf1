"""Words the matrix of single points of failure, for a terminal and for the report."""

from collections import Counter
from collections.abc import Sequence

from chandlery.bench.analysis.audit.answers import is_wrong_answers_reason
from chandlery.bench.analysis.failures.spof import (
    SLO_MS,
    FaultResult,
    OperationImpact,
    OperationVerdict,
    SpofMatrix,
)
from chandlery.bench.analysis.terms import operation_label, workload_wording
from chandlery.bench.report.cells import error_count_cell
from chandlery.bench.report.failures.cells import (
    format_downtime,
    unmeasured_downtime_cell,
)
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
    join_with_and,
    number_cell,
)
from chandlery.bench.results.samples import BROWSER_ACTION_KINDS
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import WorkloadWording

CELL_STYLE_BY_IMPACT = {
    OperationImpact.WORKS: "good",
    OperationImpact.DEGRADED: "note",
    OperationImpact.STOPS: "bad",
    OperationImpact.LOSES_DATA: "bad",
    OperationImpact.NO_REQUESTS: "note",
}


def _methodology_note(wording: WorkloadWording) -> str:
    return (
        "One component at a time fails under a light load: its machine is lost (it is "
        "silent), or it is killed (it refuses connections), paused or partitioned. The "
        "fault is undone when everything works again, or after a time limit. Downtime "
        f"is the total time in which {wording.client_noun}s waited or were refused and "
        f"no {wording.singular_noun} completed. A slow {wording.affected_noun} waited "
        f"over {SLO_MS / 1000:g} s. An operation works if at least 99 % of its "
        "requests succeed, no slower than twice the usual p99 or than 250 ms. It is "
        "degraded if it does worse but is served again before the fault ends, and it "
        "stops if it is never served in the last third of the fault. It loses data if "
        f"an acknowledged {wording.singular_noun} is missing afterwards."
    )


def _outage_columns(wording: WorkloadWording) -> tuple[str, ...]:
    affected = wording.affected_plural
    return "downtime", f"{affected} not served", f"slow {affected}"


def _wording(matrix: SpofMatrix) -> WorkloadWording:
    return workload_wording(matrix.workload or SHOP_WORKLOAD)


FAULT_COLUMNS = ("component", "fault")
BROWSER_IMPACT_COLUMNS = (
    "purchase delay",
    "browsing delay",
    "failed page loads",
    "duplicate orders",
)
"""Column headings for the browser results. The first two headings must be in the same
order as the actions in BROWSER_ACTION_KINDS.
"""
VERDICT_NOTE = (
    "Each verdict applies to a fault of this length. An operation that needs longer "
    "to recover is reported as stopped."
)


def format_spof_matrix(matrix: SpofMatrix) -> list[str]:
    """Format one target's fault results as lines for a terminal."""
    lines = [matrix.target]
    for block in _matrix_report_blocks(matrix):
        if isinstance(block, ReportTable):
            lines.append("")
        lines += [f"  {line}" for line in as_terminal_lines([block])]
    return lines


def spof_blocks(
    matrices: Sequence[SpofMatrix], workload: WorkloadProfile | None = None
) -> list[ReportBlock]:
    """Return the report content on single points of failure, or [] if the run has no
    such results.
    """
    if not matrices:
        return []
    note = _methodology_note(_wording(matrices[0]))
    blocks: list[ReportBlock] = [Paragraph(note, "soft")]
    measured = matrices[0].workload or SHOP_WORKLOAD
    if workload is not None and measured.name != workload.name:
        warning = (
            f"These tables are of the {measured.name}, not of this run's workload. "
            "Repeat chandlery bench spof --into to replace them."
        )
        blocks.insert(0, Paragraph(warning))
    for matrix in matrices:
        blocks += [Heading(matrix.target), *_matrix_report_blocks(matrix)]
    return [*blocks, Paragraph(VERDICT_NOTE, "soft")]


def _matrix_report_blocks(matrix: SpofMatrix) -> list[ReportBlock]:
    if matrix.failure_reason is not None and not matrix.fault_results:
        return [Paragraph(f"not measured: {matrix.failure_reason}")]
    summary = BulletList(_matrix_summary_sentences(matrix))
    faults = [f for f in matrix.fault_results if f.not_injected_reason is None]
    if not faults:
        return [summary]
    blocks: list[ReportBlock] = [
        summary,
        _downtime_table(faults, matrix),
        _operation_table(faults, matrix),
    ]
    if matrix.baseline_s_by_browser_action:
        rows = [[*_fault_cells(f), *_browser_impact_cells(f)] for f in faults]
        blocks.append(ReportTable([*FAULT_COLUMNS, *BROWSER_IMPACT_COLUMNS], rows))
    return blocks


def _downtime_table(faults: Sequence[FaultResult], matrix: SpofMatrix) -> ReportTable:
    """Return what each fault did to buyers."""
    wording = _wording(matrix)
    counted = (matrix.workload or SHOP_WORKLOAD).counted
    verdicts = [
        fault.counted_verdict or fault.verdicts_by_operation.get(counted[0])
        for fault in faults
    ]
    columns = _outage_columns(wording)
    rows: list[ReportRow] = []
    for fault, verdict in zip(faults, verdicts, strict=True):
        cells = [ReportCell("-")] * len(columns)
        if verdict is not None:
            cells = [_downtime_cell(verdict, wording)]
            cells += map(number_cell, (verdict.failed_count, verdict.slow_count))
        rows.append(
            [
                *_fault_cells(fault),
                *cells,
                "not audited"
                if fault.not_audited_reason
                else error_count_cell(len(fault.lost_orders)),
                _seconds_cell(fault.ended_at_s - fault.began_at_s),
                _recovery_cell(fault),
            ]
        )
    header = [
        *FAULT_COLUMNS,
        *columns,
        f"{wording.plural_noun} lost",
        "undone after",
        "then healthy in",
    ]
    return ReportTable(header, rows)


def _operation_table(faults: Sequence[FaultResult], matrix: SpofMatrix) -> ReportTable:
    operations = matrix.operations
    workload = matrix.workload or SHOP_WORKLOAD
    rows: list[ReportRow] = [
        [
            *_fault_cells(fault),
            *(_verdict_cell(fault, operation) for operation in operations),
            fault.injection_method,
        ]
        for fault in faults
    ]
    labels = [operation_label(workload, operation) for operation in operations]
    return ReportTable([*FAULT_COLUMNS, *labels, "injected by"], rows)


def _downtime_cell(verdict: OperationVerdict, wording: WorkloadWording) -> ReportCell:
    """Return the downtime. It is a lower bound if only undoing the fault ended it."""
    if verdict.impact is OperationImpact.NO_REQUESTS:
        return ReportCell(f"no {wording.affected_noun} arrived")
    if (seconds := verdict.downtime_s) is None:
        return unmeasured_downtime_cell(verdict.longest_stall_s)
    if verdict.impact is OperationImpact.STOPS:
        return ReportCell(f"at least {format_downtime(seconds)}", seconds, "bad")
    return ReportCell(format_downtime(seconds), seconds)


def _browser_impact_cells(result: FaultResult) -> list[str]:
    """Return the table cells for the browser results of one fault."""
    if result.browser_impact is None:
        return ["-"] * len(BROWSER_IMPACT_COLUMNS)
    browser = result.browser_impact
    return [
        *(
            format_seconds(round(browser.max_extra_delay_s_by_action[kind], 1))
            for kind in BROWSER_ACTION_KINDS
        ),
        str(browser.failed_page_load_count),
        str(browser.orders_duplicated),
    ]


def _fault_cells(fault: FaultResult) -> list[str]:
    role = f" ({fault.replication_role})" if fault.replication_role else ""
    return [fault.component + role, fault.fault_kind]


def _seconds_cell(seconds: float) -> ReportCell:
    return ReportCell(format_seconds(round(seconds, 1)), seconds)


def _recovery_cell(fault: FaultResult) -> ReportCell:
    if fault.recovery_time_s is None:
        return ReportCell("no recovery", 1e9, "bad")
    return _seconds_cell(fault.recovery_time_s)


def _verdict_cell(result: FaultResult, operation: str) -> ReportCell | str:
    verdict = result.verdicts_by_operation.get(operation)
    if verdict is None:
        return "-"
    text = verdict.impact.value
    seconds = verdict.downtime_s or 0.0
    if verdict.impact is OperationImpact.DEGRADED and seconds >= 0.1:
        text += f" (down {format_downtime(seconds)})"
    return ReportCell(text, None, CELL_STYLE_BY_IMPACT[verdict.impact])


def _matrix_summary_sentences(matrix: SpofMatrix) -> list[str]:
    """Summarize one target's fault results in sentences."""
    injected = [
        fault for fault in matrix.fault_results if fault.not_injected_reason is None
    ]
    skipped = _skipped_fault_sentences(matrix.fault_results)
    sentences = []
    if is_wrong_answers_reason(matrix.failure_reason):
        sentences.append(f"The target gave {matrix.failure_reason}.")
    elif matrix.failure_reason is not None:
        sentences.append(f"The test was not finished: {matrix.failure_reason}")
    if not injected:
        return [*sentences, "No fault was run, so nothing is known.", *skipped]
    faults = format_count(len(injected), "fault")
    components = format_count(len({f.component for f in injected}), "component")
    found = "no single point of failure"
    if spofs := matrix.single_points_of_failure:
        count = format_count(len(spofs), "single point")
        found = f"{count} of failure: {join_with_and(spofs)}"
    sentences.append(f"{faults} on {components} showed {found}.")
    if matrix.workload is not None:
        sentences.append(
            f"The load was {matrix.sessions_per_s:g} sessions/s, with every kind of "
            "session equally often."
        )
    return [
        *sentences,
        *_audit_sentences(injected, _wording(matrix)),
        *_browser_impact_sentences(matrix, injected),
        *skipped,
    ]


def _audit_sentences(
    faults: Sequence[FaultResult], wording: WorkloadWording
) -> list[str]:
    sentences = []
    reasons = Counter(fault.not_audited_reason for fault in faults)
    if reasons.pop("", 0):
        lost = sum(len(fault.lost_orders) for fault in faults)
        duplicates = sum(len(fault.duplicated_orders) for fault in faults)
        sentences.append(
            f"The audit found {wording.count(lost, 'acknowledged')} lost and "
            f"{duplicates} stored twice."
        )
    return sentences + [
        f"Writes were not audited after {format_count(count, 'fault')}: {reason}."
        for reason, count in reasons.items()
    ]


def _browser_impact_sentences(
    matrix: SpofMatrix, faults: Sequence[FaultResult]
) -> list[str]:
    browser_impacts = [
        fault.browser_impact for fault in faults if fault.browser_impact is not None
    ]
    if not browser_impacts:
        return []
    baseline_s = matrix.baseline_s_by_browser_action
    lost = sum(impact.orders_lost for impact in browser_impacts)
    doubled = sum(impact.orders_duplicated for impact in browser_impacts)
    return [
        f"Buyers in a browser had {format_count(lost, 'confirmed order')} lost and "
        f"{doubled} stored twice. Their delays exclude the usual "
        f"{baseline_s['buy']:.1f} s for buying and {baseline_s['look']:.1f} s for "
        "browsing."
    ]


def _skipped_fault_sentences(results: Sequence[FaultResult]) -> list[str]:
    by_reason: dict[str, list[str]] = {}
    for result in results:
        if result.not_injected_reason is not None:
            by_reason.setdefault(result.not_injected_reason, []).append(
                f"{result.fault_kind} of {result.component}"
            )
    return [
        f"The test did not run the {join_with_and(faults)} ({reason})."
        for reason, faults in by_reason.items()
    ]
