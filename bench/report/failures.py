"""Builds a report's sections on injected faults and on failed operations."""

from collections.abc import Sequence
from dataclasses import replace

from chandlery.bench.analysis.failover import Outage, group_fault_experiments
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import FailureCount, merge_failure_counts
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    operation_label,
)
from chandlery.bench.report import charts
from chandlery.bench.report.cells import milliseconds_cell, percent_cell
from chandlery.bench.report.headline import (
    fault_experiment_title,
    faulted_component_label,
    format_time_to_last_affected_client,
    longest_stall_cell,
    lost_orders_cell,
    outage_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    CollapsedDetails,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_milliseconds,
    format_seconds,
    number_cell,
)
from chandlery.bench.results.samples import WORKLOAD_ERROR_PREFIX

GENERATOR_ERROR_PREFIX = "load generator: "


def total_failures(target: TargetResult) -> list[FailureCount]:
    """Sum the failed operations of a deployment's trials by reason. Failures in invalid
    trials are counted separately.
    """
    return merge_failure_counts(
        failure
        if all(gate.passes for gate in trial.validity_checks)
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failure_counts
    )


def failed_operations_section(result: RunResult) -> Section:
    """Return the section that lists failed operations by reason."""
    rows: list[ReportRow] = [
        [
            target.name,
            operation_label(result.workload, failure.operation),
            _failure_reason_text(failure),
            f"{failure.count_before_fault:,}",
            f"{failure.count_after_fault:,}",
        ]
        for target in result.measured_targets
        for failure in total_failures(target)
    ]
    header = (
        "target",
        "operation",
        "reason",
        "before any fault",
        "after a fault",
    )
    note = Paragraph(
        "The reason is that of the last attempt. Operations that the load generator "
        "could not send are not counted against a target.",
        "soft",
    )
    blocks: list[ReportBlock] = [ReportTable(header, rows), note] if rows else []
    return Section("Failed operations", blocks, appears_in_markdown=True)


def _failure_reason_text(failure: FailureCount) -> str:
    has_prefix = failure.reason.startswith(WORKLOAD_ERROR_PREFIX)
    if failure.is_caused_by_load_generator and not has_prefix:
        return GENERATOR_ERROR_PREFIX + failure.reason
    return failure.reason


def failures_section(result: RunResult) -> Section:
    experiments = group_fault_experiments(result)
    rows = list[ReportRow]()
    has_writes = bool(result.workload.write_operation_names)
    for experiment in experiments:
        rows.append(GroupHeading(fault_experiment_title(result, experiment)))
        rows += [
            [
                name if outage.trial.is_valid else f"{name} (INVALID)",
                faulted_component_label(outage),
                f"{outage.observation_duration_s:.0f} s",
                outage_cell(outage),
                format_time_to_last_affected_client(outage) or NOT_AVAILABLE,
                longest_stall_cell(outage) or NOT_AVAILABLE,
                outage.detection or NOT_AVAILABLE,
                *([lost_orders_cell(outage)] if has_writes else []),
                f"{outage.impact.buyer_count:,}",
                f"{outage.impact.unserved_buyer_count:,}",
                f"{_count_late_buyers(outage):,}",
                format_milliseconds(outage.impact.max_order_latency_ms),
            ]
            for name, outages in experiment.outages_by_target.items()
            for outage in outages
        ]
    other_charts = (charts.fault_chart(result, e) for e in experiments[1:])
    timelines = [
        charts.timeline_chart(result, target, trial)
        for target in result.measured_targets
        for trial in target.fault_trials or [target.representative_trial]
    ]
    blocks: list[ReportBlock] = [
        ReportTable(_outage_table_header(result), rows, is_sortable=False),
        Paragraph(_outage_table_note(result) if rows else "", "soft"),
        *(
            replace(chart, svg_file_name="")
            for chart in other_charts
            if chart is not None
        ),
        CollapsedDetails("Availability by request", [_availability_table(result)]),
        CollapsedDetails(f"Every {result.wording.singular_noun} over time", timelines),
        CollapsedDetails("Blocks", [_block_statistics_table(result)]),
    ]
    return Section(
        "Failures" if rows else "Timelines", blocks, appears_in_markdown=True
    )


def _count_late_buyers(outage: Outage) -> int:
    """Count the buyers who were served, but not within the SLO."""
    return outage.impact.failed_or_late_buyer_count - outage.impact.unserved_buyer_count


def _outage_table_header(result: RunResult) -> Sequence[str]:
    wording = result.wording
    counts = (result.wording.plural_noun, "not served")
    if result.workload.is_builtin:
        counts = "buyers", "without an order"
    return (
        "target",
        "component",
        "observed for",
        "outage (RTO)",
        f"last affected {wording.client_noun}",
        "longest stall",
        "detection timeout",
        *(
            [f"{wording.plural_noun} lost (RPO)"]
            if result.workload.write_operation_names
            else []
        ),
        *counts,
        "delayed",
        f"slowest {wording.singular_noun}",
    )


def _outage_table_note(result: RunResult) -> str:
    slo = format_milliseconds(result.scenario.objective.order_latency_ms)
    wording = result.wording
    missed = f"{wording.plural_noun} failed or took over {slo}"
    if result.workload.is_builtin:
        missed = f"buyers got no order or waited over {slo}"
    return (
        "A fault is observed until the next one or the end of the load. The outage "
        f"is the total time in which {missed}. In a stall, {wording.client_noun}s wait "
        f"and no {wording.singular_noun} completes. A lost machine is silent, whereas "
        "a killed process refuses connections, which clients notice sooner. Both stay "
        "down unless the scenario restarts them; a crashed process restarts."
    )


def _availability_table(result: RunResult) -> ReportTable:
    """Return a table of each fault's effect on requests and sessions."""
    rows: list[ReportRow] = [
        _availability_row(f"{target.name}, trial {trial.number}", fault)
        for target in result.measured_targets
        for trial in target.fault_trials
        for fault in trial.faults
    ]
    header = (
        "target",
        "fault",
        "role",
        "down for",
        "requests failed",
        "last failure",
        "99 % succeed",
        "p99 is normal",
        f"slowest {result.wording.singular_noun}",
        "sessions served",
        "worst second",
        "worst 10 s",
        "worst 60 s",
    )
    return ReportTable(header, rows)


def _availability_row(name: str, fault: FaultTimeline) -> ReportRow:
    if fault.not_injected_reason is not None:
        return [
            name,
            f"{fault.kind}: not run",
            fault.not_injected_reason,
            *[NOT_AVAILABLE] * 10,
        ]
    fault_s = fault.injected_at_s or 0.0
    recovery = fault.recovery_times
    down_s = (
        None if fault.running_again_at_s is None else fault.running_again_at_s - fault_s
    )
    last_s = (
        None
        if fault.last_request_failure_at_s is None
        else fault.last_request_failure_at_s - fault_s
    )
    return [
        name,
        f"{fault.kind} {fault.component}",
        fault.role,
        ReportCell(format_seconds(down_s), down_s),
        ReportCell(f"{fault.failed_request_count:,}", fault.failed_request_count),
        ReportCell(
            "none" if last_s is None else f"after {format_seconds(last_s)}",
            last_s or 0.0,
        ),
        _recovery_cell(recovery.availability_rto_s if recovery else None),
        _recovery_cell(recovery.performance_rto_s if recovery else None),
        milliseconds_cell(fault.max_order_latency_ms),
        ReportCell(
            f"{fault.successful_session_count:,} of {fault.session_count:,}",
            fault.successful_session_count,
        ),
        percent_cell(fault.worst_1s_success_rate),
        percent_cell(fault.worst_10s_success_rate),
        percent_cell(fault.worst_60s_success_rate),
    ]


def _recovery_cell(value: float | None) -> ReportCell:
    if value is None:
        return ReportCell("not observed", float("1e9"), "bad")
    return ReportCell(
        "immediately" if value == 0 else f"after {format_seconds(value)}", value
    )


def _block_statistics_table(result: RunResult) -> ReportTable:
    """Return a table of each chain's block statistics."""
    block_statistics = [
        (target.name, target.representative_trial.block_statistics)
        for target in result.measured_targets
    ]
    header = (
        "chain",
        "blocks",
        "median interval",
        "longest gap",
        "began",
        "transactions",
        "most in a block",
    )
    rows: list[ReportRow] = [
        [
            name,
            number_cell(len(blocks.block_arrival_times_s)),
            format_seconds(blocks.median_interval_s),
            format_seconds(blocks.longest_gap_s),
            f"at {format_seconds(blocks.longest_gap_start_s)}",
            number_cell(blocks.transaction_count),
            number_cell(blocks.max_transactions_per_block),
        ]
        for name, blocks in block_statistics
        if blocks is not None
    ]
    return ReportTable(header, rows)
