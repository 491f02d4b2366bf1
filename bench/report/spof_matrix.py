"""Words the matrix of single points of failure, for a terminal and for the report."""

from collections.abc import Sequence
from pathlib import Path

from chandlery.bench.analysis.outage import ORDER_OPERATION
from chandlery.bench.analysis.spof import (
    SLO_MS,
    SPOF_FILE,
    FaultResult,
    OperationImpact,
    SpofMatrix,
    load_spof_matrices,
)
from chandlery.bench.results.document import (
    BulletList,
    Heading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportTable,
    as_terminal_lines,
    format_count,
    format_seconds,
    join_with_and,
)
from chandlery.bench.results.samples import BROWSER_ACTION_KINDS

CELL_STYLE_BY_IMPACT = {
    OperationImpact.WORKS: "good",
    OperationImpact.DEGRADED: "note",
    OperationImpact.STOPS: "bad",
    OperationImpact.LOSES_DATA: "bad",
    OperationImpact.NO_REQUESTS: "note",
}
METHODOLOGY_NOTE = (
    "One component at a time fails under a light load: its machine is lost (it is "
    "silent), or it is killed (it refuses connections), paused or partitioned. This "
    "lasts until everything works again or for the time given. Works: at least 99 % "
    "of the requests succeed, no slower than twice the usual p99 or than 250 ms. "
    "Degraded: less, but served again before the fault ended; the time is the total in "
    f"which requests failed or took over {SLO_MS / 1000:g} s. In a stall, requests "
    "wait and none succeeds. Stops: never served in the last third of the fault, "
    "although requests were sent. "
    "Loses data: an acknowledged order is not there afterwards."
)
ORDER_OUTAGE_COLUMNS = ("last affected buyer", "longest stall")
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
    return [
        matrix.target,
        *(f"  {line}" for line in as_terminal_lines(_matrix_report_blocks(matrix))),
    ]


def spof_report_blocks(run_folder: Path) -> list[ReportBlock]:
    """Return the report content on single points of failure, or [] if the run has no
    such results.
    """
    path = run_folder / SPOF_FILE
    if not path.is_file():
        return []
    blocks: list[ReportBlock] = [Paragraph(METHODOLOGY_NOTE, "soft")]
    for matrix in load_spof_matrices(path):
        blocks += [Heading(matrix.target), *_matrix_report_blocks(matrix)]
    return [*blocks, Paragraph(VERDICT_NOTE, "soft")]


def _matrix_report_blocks(matrix: SpofMatrix) -> list[ReportBlock]:
    if matrix.failure_reason is not None and not matrix.fault_results:
        return [Paragraph(f"not measured: {matrix.failure_reason}")]
    names = [operation.replace("_", " ") for operation in matrix.operations]
    browser_columns = (
        BROWSER_IMPACT_COLUMNS if matrix.baseline_s_by_browser_action else ()
    )
    header = [
        "component",
        "fault",
        "by",
        "held",
        *names,
        "well again",
        *ORDER_OUTAGE_COLUMNS,
        *browser_columns,
    ]
    rows = [
        [
            _component_label(result),
            result.fault_kind,
            result.injection_method or "not run",
            ReportCell(
                _fault_duration_text(result), result.ended_at_s - result.began_at_s
            ),
            *[_verdict_cell(result, operation) for operation in matrix.operations],
            ReportCell(
                _recovery_time_text(result),
                1e9 if result.recovery_time_s is None else result.recovery_time_s,
            ),
            *_order_outage_cells(result),
            *_browser_impact_cells(result, len(browser_columns)),
        ]
        for result in matrix.fault_results
    ]
    return [ReportTable(header, rows), BulletList(_matrix_summary_sentences(matrix))]


def _order_outage_cells(result: FaultResult) -> list[str]:
    """Return the table cells for the columns in ORDER_OUTAGE_COLUMNS."""
    verdict = result.verdicts_by_operation.get(ORDER_OPERATION)
    times_s = (verdict.last_affected_s, verdict.longest_stall_s) if verdict else ()
    return [format_seconds(round(s, 1)) for s in times_s if s is not None] or ["-", "-"]


def _browser_impact_cells(result: FaultResult, columns: int) -> list[str]:
    """Return the table cells for the browser results of one fault."""
    if result.browser_impact is None:
        return ["-"] * columns
    browser = result.browser_impact
    return [
        *(
            format_seconds(round(browser.max_extra_delay_s_by_action[kind], 1))
            for kind in BROWSER_ACTION_KINDS
        ),
        str(browser.failed_page_load_count),
        str(browser.orders_duplicated),
    ]


def _component_label(fault: FaultResult) -> str:
    return (
        f"{fault.component} ({fault.replication_role})"
        if fault.replication_role
        else fault.component
    )


def _fault_duration_text(fault: FaultResult) -> str:
    return (
        "-"
        if fault.not_injected_reason is not None
        else format_seconds(fault.ended_at_s - fault.began_at_s)
    )


def _recovery_time_text(result: FaultResult) -> str:
    if result.not_injected_reason is not None:
        return "-"
    if result.recovery_time_s is None:
        return "not while watched"
    return format_seconds(round(result.recovery_time_s, 1))


def _verdict_cell(result: FaultResult, operation: str) -> ReportCell | str:
    verdict = result.verdicts_by_operation.get(operation)
    if verdict is None:
        return "-"
    total_s = verdict.outage_s
    stall_s = verdict.longest_stall_s
    if stall_s is None:
        total_s, stall_s = 0.0, total_s
    outage = ""
    if verdict.impact is OperationImpact.DEGRADED and max(total_s, stall_s) >= 0.1:
        outage = (
            f" ({total_s:.1f} s)" if total_s >= 0.1 else f" (stall {stall_s:.1f} s)"
        )
    return ReportCell(
        f"{verdict.impact.value}{outage}", None, CELL_STYLE_BY_IMPACT[verdict.impact]
    )


def _matrix_summary_sentences(matrix: SpofMatrix) -> list[str]:
    """Summarize one target's fault results in sentences."""
    injected = [
        fault for fault in matrix.fault_results if fault.not_injected_reason is None
    ]
    sentences = []
    if matrix.failure_reason is not None:
        sentences.append(f"not finished: {matrix.failure_reason}")
    if not injected:
        return [*sentences, "no fault was run, so nothing is known"]
    spofs = matrix.single_points_of_failure
    components = list(dict.fromkeys(fault.component for fault in injected))
    if spofs:
        count = format_count(len(spofs), "single point")
        sentences.append(
            f"{count} of failure among {format_count(len(components), 'component')}: "
            f"{join_with_and(spofs)}"
        )
    else:
        sentences.append(
            "no single point of failure among "
            f"{format_count(len(components), 'component')} under these faults"
        )
    lost = sum(len(fault.lost_orders) for fault in injected)
    duplicates = sum(len(fault.duplicated_orders) for fault in injected)
    sentences.append(
        f"{format_count(len(injected), 'fault')}: "
        f"{format_count(lost, 'acknowledged order')} lost, {duplicates} there twice"
    )
    sentences += _browser_impact_sentences(matrix, injected)
    sentences += _skipped_fault_sentences(matrix.fault_results)
    return sentences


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
        f"at the shop's page, in a browser: {format_count(lost, 'named order')} lost, "
        f"{doubled} there twice; undisturbed, buying takes {baseline_s['buy']:.1f} s "
        f"and looking {baseline_s['look']:.1f} s, which the seconds without leave out"
    ]


def _skipped_fault_sentences(results: Sequence[FaultResult]) -> list[str]:
    by_reason: dict[str, list[str]] = {}
    for result in results:
        if result.not_injected_reason is not None:
            by_reason.setdefault(result.not_injected_reason, []).append(
                f"{result.fault_kind} of {result.component}"
            )
    return [
        f"not run: {join_with_and(faults)} ({reason})"
        for reason, faults in by_reason.items()
    ]
