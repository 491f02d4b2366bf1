"""Builds a report's sections on injected faults and on failed operations."""

from collections.abc import Sequence
from dataclasses import replace

from chandlery.bench.analysis.failover import experiments_of
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import Failure, added_up
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    operation_label,
)
from chandlery.bench.report import charts
from chandlery.bench.report.cells import share_cell, time_cell
from chandlery.bench.report.headline import (
    component_name,
    experiment_name,
    last_affected_cell,
    lost_cell,
    outage_cell,
    stall_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Block,
    Cell,
    Folded,
    Group,
    Row,
    Section,
    Table,
    Text,
    milliseconds,
    number_cell,
    seconds,
)

OWN = "load generator: "


def unserved_of(target: TargetResult) -> list[Failure]:
    """Sum the failed operations of a deployment's trials by reason. Failures in invalid
    trials are counted separately.
    """
    return added_up(
        failure
        if all(gate.holds for gate in trial.gates)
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
                _why(failure),
            ),
            *(f"{failure.quiet:,}", f"{failure.broken:,}"),
        ]
        for target in result.measured
        for failure in unserved_of(target)
    ]
    header = (
        *("target", "operation", "reason"),
        *("before any fault", "after a fault"),
    )
    meaning = Text(
        "The reason is that of the last attempt. Operations that the load generator "
        "could not send are not counted against a target.",
        "soft",
    )
    blocks: list[Block] = [Table(header, rows), meaning] if rows else []
    return Section("Failed operations", blocks, published=True)


def _why(failure: Failure) -> str:
    return OWN * failure.is_own + failure.reason


def failures_section(result: RunResult) -> Section:
    experiments, rows = experiments_of(result), list[Row]()
    has_writes = bool(result.workload.writes)
    for experiment in experiments:
        rows.append(Group(experiment_name(result, experiment)))
        rows += [
            [
                name if one.trial.is_valid else f"{name} (INVALID)",
                *(component_name(one), f"{one.observed_s:.0f} s", outage_cell(one)),
                last_affected_cell(one) or NOT_AVAILABLE,
                stall_cell(one) or NOT_AVAILABLE,
                one.detection or NOT_AVAILABLE,
                *[lost_cell(one)] * has_writes,
                *(f"{one.impact.buyers:,}", f"{one.impact.left:,}"),
                f"{one.impact.blocked - one.impact.left:,}",
                milliseconds(one.impact.longest_wait_ms),
            ]
            for name, outages in experiment.outages.items()
            for one in outages
        ]
    others = (charts.fault_chart(result, one) for one in experiments[1:])
    timelines = [
        charts.timeline_chart(result, target, trial)
        for target in result.measured
        for trial in target.with_faults or [target.shown]
    ]
    blocks: list[Block] = [
        Table(_fault_header(result), rows, sortable=False),
        Text(_fault_meaning(result) if rows else "", "soft"),
        *(replace(chart, file="") for chart in others if chart is not None),
        Folded("Availability by request", [_fault_table(result)]),
        Folded(f"Every {result.terms.one} over time", timelines),
        Folded("Blocks", [_block_table(result)]),
    ]
    return Section("Failures" if rows else "Timelines", blocks, published=True)


def _fault_header(result: RunResult) -> Sequence[str]:
    terms, counts = result.terms, (result.terms.many, "not served")
    if result.workload.is_builtin:
        counts = "buyers", "without an order"
    return (
        *("target", "component", "observed for", "outage (RTO)"),
        *(f"last affected {terms.client}", "longest stall", "detection timeout"),
        *[f"{terms.many} lost (RPO)"] * bool(result.workload.writes),
        *(*counts, "delayed", f"slowest {terms.one}"),
    )


def _fault_meaning(result: RunResult) -> str:
    slo, terms = milliseconds(result.scenario.objective.order_latency_ms), result.terms
    missed = f"{terms.many} failed or took over {slo}"
    if result.workload.is_builtin:
        missed = f"buyers got no order or waited over {slo}"
    return (
        "A fault is observed until the next one or the end of the load. The outage "
        f"is the total time in which {missed}. In a stall, {terms.client}s wait and no "
        f"{terms.one} completes. A lost machine is silent, whereas a killed process "
        "refuses connections, which clients notice sooner. Both stay down unless the "
        "scenario restarts them; a crashed process restarts."
    )


def _fault_table(result: RunResult) -> Table:
    """Return a table of each fault's effect on requests and sessions."""
    rows: list[Row] = [
        _fault_row(f"{target.name}, trial {trial.number}", fault)
        for target in result.measured
        for trial in target.with_faults
        for fault in trial.faults
    ]
    header = (
        *("target", "fault", "role", "down for", "requests failed", "last failure"),
        *("99 % succeed", "p99 is normal", f"slowest {result.terms.one}"),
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
        Cell(seconds(down_s), down_s),
        Cell(f"{fault.requests_failed:,}", fault.requests_failed),
        Cell("none" if last_s is None else f"after {seconds(last_s)}", last_s or 0.0),
        _recovered(recovery.availability_rto_s if recovery else None),
        _recovered(recovery.performance_rto_s if recovery else None),
        time_cell(fault.slowest_order_ms),
        Cell(f"{fault.shoppers_served:,} of {fault.shoppers:,}", fault.shoppers_served),
        share_cell(fault.worst_second_share),
        share_cell(fault.worst_10_s_share),
        share_cell(fault.worst_60_s_share),
    ]


def _recovered(value: float | None) -> Cell:
    if value is None:
        return Cell("not observed", float("1e9"), "bad")
    return Cell("immediately" if value == 0 else f"after {seconds(value)}", value)


def _block_table(result: RunResult) -> Table:
    """Return a table of each chain's block statistics."""
    known = [(target.name, target.shown.blocks) for target in result.measured]
    header = (
        *("chain", "blocks", "median interval", "longest gap", "began"),
        *("transactions", "most in a block"),
    )
    rows: list[Row] = [
        [
            *(name, number_cell(len(blocks.final_s))),
            *(seconds(blocks.median_interval_s), seconds(blocks.longest_gap_s)),
            f"at {seconds(blocks.longest_gap_from_s)}",
            *(number_cell(blocks.transactions), number_cell(blocks.largest)),
        ]
        for name, blocks in known
        if blocks is not None
    ]
    return Table(header, rows)
