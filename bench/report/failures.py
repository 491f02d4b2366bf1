"""Builds a report's sections on injected faults and on failed operations."""

from collections.abc import Sequence
from dataclasses import replace

from chandlery.bench.analysis.failover import group_fault_experiments
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import FailureCount, merge_failure_counts
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    operation_label,
)
from chandlery.bench.report import charts
from chandlery.bench.report.cells import percent_cell, time_cell
from chandlery.bench.report.headline import (
    component_name,
    experiment_name,
    last_affected_buyer_cell,
    lost_orders_cell,
    outage_cell,
    stall_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Block,
    Cell,
    CollapsedDetails,
    GroupHeading,
    Paragraph,
    Row,
    Section,
    Table,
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
        if all(gate.passes for gate in trial.gates)
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failures
    )


def failed_operations_section(result: RunResult) -> Section:
    """Return the section that lists failed operations by reason."""
    rows: list[Row] = [
        [
            *(
                target.name,
                operation_label(result.workload, failure.operation),
                _failure_reason_text(failure),
            ),
            *(f"{failure.quiet:,}", f"{failure.broken:,}"),
        ]
        for target in result.measured_targets
        for failure in total_failures(target)
    ]
    header = (
        *("target", "operation", "reason"),
        *("before any fault", "after a fault"),
    )
    meaning = Paragraph(
        "The reason is that of the last attempt. Operations that the load generator "
        "could not send are not counted against a target.",
        "soft",
    )
    blocks: list[Block] = [Table(header, rows), meaning] if rows else []
    return Section("Failed operations", blocks, is_published=True)


def _failure_reason_text(failure: FailureCount) -> str:
    is_named = failure.reason.startswith(WORKLOAD_ERROR_PREFIX)
    return GENERATOR_ERROR_PREFIX * (failure.is_own and not is_named) + failure.reason


def failures_section(result: RunResult) -> Section:
    experiments, rows = group_fault_experiments(result), list[Row]()
    has_writes = bool(result.workload.write_operation_names)
    for experiment in experiments:
        rows.append(GroupHeading(experiment_name(result, experiment)))
        rows += [
            [
                name if one.trial.is_valid else f"{name} (INVALID)",
                *(component_name(one), f"{one.observed_s:.0f} s", outage_cell(one)),
                last_affected_buyer_cell(one) or NOT_AVAILABLE,
                stall_cell(one) or NOT_AVAILABLE,
                one.detection or NOT_AVAILABLE,
                *[lost_orders_cell(one)] * has_writes,
                *(f"{one.impact.buyers:,}", f"{one.impact.left:,}"),
                f"{one.impact.blocked - one.impact.left:,}",
                format_milliseconds(one.impact.longest_wait_ms),
            ]
            for name, outages in experiment.outages_by_target.items()
            for one in outages
        ]
    others = (charts.fault_chart(result, one) for one in experiments[1:])
    timelines = [
        charts.timeline_chart(result, target, trial)
        for target in result.measured_targets
        for trial in target.fault_trials or [target.representative_trial]
    ]
    blocks: list[Block] = [
        Table(_fault_header(result), rows, is_sortable=False),
        Paragraph(_fault_table_note(result) if rows else "", "soft"),
        *(replace(chart, file="") for chart in others if chart is not None),
        CollapsedDetails("Availability by request", [_fault_table(result)]),
        CollapsedDetails(f"Every {result.wording.singular_noun} over time", timelines),
        CollapsedDetails("Blocks", [_block_table(result)]),
    ]
    return Section("Failures" if rows else "Timelines", blocks, is_published=True)


def _fault_header(result: RunResult) -> Sequence[str]:
    terms, counts = result.wording, (result.wording.plural_noun, "not served")
    if result.workload.is_builtin:
        counts = "buyers", "without an order"
    return (
        *("target", "component", "observed for", "outage (RTO)"),
        *(f"last affected {terms.client}", "longest stall", "detection timeout"),
        *[f"{terms.plural_noun} lost (RPO)"]
        * bool(result.workload.write_operation_names),
        *(*counts, "delayed", f"slowest {terms.singular_noun}"),
    )


def _fault_table_note(result: RunResult) -> str:
    slo, terms = (
        format_milliseconds(result.scenario.objective.order_latency_ms),
        result.wording,
    )
    missed = f"{terms.plural_noun} failed or took over {slo}"
    if result.workload.is_builtin:
        missed = f"buyers got no order or waited over {slo}"
    return (
        "A fault is observed until the next one or the end of the load. The outage "
        f"is the total time in which {missed}. In a stall, {terms.client}s wait and no "
        f"{terms.singular_noun} completes. A lost machine is silent, whereas a killed "
        "process refuses connections, which clients notice sooner. Both stay down "
        "unless the scenario restarts them; a crashed process restarts."
    )


def _fault_table(result: RunResult) -> Table:
    """Return a table of each fault's effect on requests and sessions."""
    rows: list[Row] = [
        _fault_row(f"{target.name}, trial {trial.number}", fault)
        for target in result.measured_targets
        for trial in target.fault_trials
        for fault in trial.faults
    ]
    header = (
        *("target", "fault", "role", "down for", "requests failed", "last failure"),
        *("99 % succeed", "p99 is normal", f"slowest {result.wording.singular_noun}"),
        *("sessions served", "worst second", "worst 10 s", "worst 60 s"),
    )
    return Table(header, rows)


def _fault_row(name: str, fault: FaultTimeline) -> Row:
    if fault.not_run is not None:
        return [name, f"{fault.kind}: not run", fault.not_run, *[NOT_AVAILABLE] * 10]
    asked_s, recovery = fault.asked_s or 0.0, fault.recovery
    down_s = None if fault.running_s is None else fault.running_s - asked_s
    last_s = None if fault.last_failure_s is None else fault.last_failure_s - asked_s
    return [
        *(name, f"{fault.kind} {fault.component}", fault.role),
        Cell(format_seconds(down_s), down_s),
        Cell(f"{fault.requests_failed:,}", fault.requests_failed),
        Cell(
            "none" if last_s is None else f"after {format_seconds(last_s)}",
            last_s or 0.0,
        ),
        _recovery_cell(recovery.availability_rto_s if recovery else None),
        _recovery_cell(recovery.performance_rto_s if recovery else None),
        time_cell(fault.slowest_order_ms),
        Cell(f"{fault.shoppers_served:,} of {fault.shoppers:,}", fault.shoppers_served),
        percent_cell(fault.worst_second_share),
        percent_cell(fault.worst_10_s_share),
        percent_cell(fault.worst_60_s_share),
    ]


def _recovery_cell(value: float | None) -> Cell:
    if value is None:
        return Cell("not observed", float("1e9"), "bad")
    return Cell(
        "immediately" if value == 0 else f"after {format_seconds(value)}", value
    )


def _block_table(result: RunResult) -> Table:
    """Return a table of each chain's block statistics."""
    block_statistics = [
        (target.name, target.representative_trial.blocks)
        for target in result.measured_targets
    ]
    header = (
        *("chain", "blocks", "median interval", "longest gap", "began"),
        *("transactions", "most in a block"),
    )
    rows: list[Row] = [
        [
            *(name, number_cell(len(blocks.final_s))),
            *(
                format_seconds(blocks.median_interval_s),
                format_seconds(blocks.longest_gap_s),
            ),
            f"at {format_seconds(blocks.longest_gap_from_s)}",
            *(number_cell(blocks.transactions), number_cell(blocks.largest)),
        ]
        for name, blocks in block_statistics
        if blocks is not None
    ]
    return Table(header, rows)
