"""Builds the failure rows of a report's summary, and its sections on injected faults
and on failed operations.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from chandlery.bench.analysis.downtime import STALLED_BUYERS_MIN
from chandlery.bench.analysis.failover import (
    FaultExperiment,
    Outage,
    group_fault_experiments,
    loss_severity,
)
from chandlery.bench.analysis.faults import FaultTimeline
from chandlery.bench.analysis.objective import FailureCount, merge_failure_counts
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    capitalized,
    operation_label,
)
from chandlery.bench.report import charts
from chandlery.bench.report.cells import percent_cell
from chandlery.bench.report.fault_cells import (
    INVALID_TRIAL_CELL,
    all_outages,
    count_with_share,
    describe_fault_conditions,
    describe_trial_count,
    downtime_cell,
    downtime_label,
    downtime_note,
    failing_operations_text,
    fault_experiment_title,
    faulted_component_label,
    format_time_to_last_affected_client,
    longest_stall_cell,
    lost_orders_cell,
    outage_cell,
    served_share_cell,
    time_to_normal_cell,
    was_slow_before_fault,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    CollapsedDetails,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_milliseconds,
    format_number,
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


def failure_summary_rows(result: RunResult) -> list[ReportRow]:
    """Return the summary's rows on faults, with one column per target. Each cell shows
    the worst value of its own figure over the valid trials.
    """
    experiments = group_fault_experiments(result)
    if not experiments:
        return []
    busy = [experiment for experiment in experiments if experiment.is_under_load]
    rows = [row for experiment in busy for row in _busy_fault_rows(result, experiment)]
    others = [experiment for experiment in experiments if not experiment.is_under_load]
    if not busy:
        rows = _main_fault_rows(result, others.pop(0))
    if others:
        rows.append(GroupHeading(_other_faults_title(result, others)))
        for experiment in others:
            title = fault_experiment_title(result, experiment)
            rows.append([title, *_other_fault_cells(result, experiment)])
    return rows


def _worst_cells(
    result: RunResult,
    experiment: FaultExperiment,
    make_cell: Callable[[Outage], ReportCell | str],
    figure: Callable[[Outage], float] = lambda _: 0.0,
) -> list[ReportCell | str]:
    """Return each target's cell for the trial with the highest `figure`, which is by
    default the downtime.
    """
    cells: list[ReportCell | str] = []
    for target in result.targets:
        faults = (fault for trial in target.trials for fault in trial.faults)
        if outage := experiment.worst_outage(target.name, figure):
            cells.append(make_cell(outage))
        elif unjudged := experiment.unjudged_outages(target.name):
            cells.append(ReportCell(unjudged[0].not_judged_reason, None, "note"))
        elif target.name in experiment.outages_by_target:
            cells.append(INVALID_TRIAL_CELL)
        elif any(f.not_injected_reason and f.kind == experiment.kind for f in faults):
            cells.append(NOT_MEASURED)
        else:
            cells.append(NOT_AVAILABLE)
    return cells


def _busy_fault_rows(result: RunResult, experiment: FaultExperiment) -> list[ReportRow]:
    wording = result.wording

    def row(
        label: str,
        make_cell: Callable[[Outage], ReportCell | str],
        figure: Callable[[Outage], float],
    ) -> ReportRow:
        return [label, *_worst_cells(result, experiment, make_cell, figure)]

    trials = describe_trial_count([*experiment.outages_by_target.values()])
    served = f"{capitalized(wording.affected_plural)} served"
    rows: list[ReportRow] = [
        GroupHeading(f"{fault_experiment_title(result, experiment)}, {trials}"),
        row(served, served_share_cell, lambda o: 1 - (o.served_share or 0.0)),
        row("Back to normal after", time_to_normal_cell, _time_to_normal_s),
        *_failing_operations_rows(result, experiment),
        [f"Offered {wording.rate_unit}", *_offered_rate_cells(result, experiment)],
    ]
    if result.workload.write_operation_names:
        label = f"Acknowledged {wording.plural_noun} lost (RPO)"
        rows.append([label, *_lost_orders_cells(result, experiment)])
    return rows


def _time_to_normal_s(outage: Outage) -> float:
    return outage.time_to_normal_s or 0.0


def _valid_trial_outages(experiment: FaultExperiment, target: str) -> list[Outage]:
    return experiment.valid_outages(target) + experiment.unjudged_outages(target)


def _offered_rate_cells(result: RunResult, experiment: FaultExperiment) -> list[str]:
    groups = (_valid_trial_outages(experiment, t.name) for t in result.targets)
    return [
        format_number(group[0].buyers_per_s, 2) if group else NOT_AVAILABLE
        for group in groups
    ]


def _lost_orders_cells(
    result: RunResult, experiment: FaultExperiment
) -> list[ReportCell | str]:
    """Return each target's worst loss, which no overload excuses."""
    cells = _worst_cells(result, experiment, lost_orders_cell)
    for column, target in enumerate(result.targets):
        if outages := _valid_trial_outages(experiment, target.name):
            cells[column] = lost_orders_cell(max(outages, key=loss_severity))
    return cells


def _failing_operations_rows(
    result: RunResult, experiment: FaultExperiment
) -> list[ReportRow]:
    """Return the row of operations that did not recover, if there are any."""
    texts = [
        failing_operations_text(result, worst.failing_operations) if worst else ""
        for worst in (experiment.worst_figures(t.name) for t in result.targets)
    ]
    cells = [ReportCell(text, None, "bad") if text else "-" for text in texts]
    return [["Still failing", *cells]] if any(texts) else []


def _database_back_cell(outage: Outage) -> str:
    seconds = outage.database_back_after_s
    return NOT_AVAILABLE if seconds is None else format_seconds(round(seconds, 1))


def _main_fault_rows(result: RunResult, experiment: FaultExperiment) -> list[ReportRow]:
    wording = result.wording
    outages = all_outages([experiment])
    rows: list[ReportRow] = []

    def add_row(
        label: str,
        make_cell: Callable[[Outage], ReportCell | str],
        figure: Callable[[Outage], float] = lambda _: 0.0,
    ) -> None:
        rows.append([label, *_worst_cells(result, experiment, make_cell, figure)])

    def add_count_row(label: str, count: Callable[[Outage], int]) -> None:
        def cell(outage: Outage) -> str:
            total = outage.impact.buyer_count
            repeats = experiment.valid_outages(outage.target.name)
            if all(repeat.impact.buyer_count == total for repeat in repeats):
                return f"{count(outage):,} of {total:,}"
            return count_with_share(count(outage), total)

        add_row(f"{capitalized(wording.affected_plural)} {label}", cell, count)

    slo = format_milliseconds(result.scenario.objective.order_latency_ms)
    add_row(downtime_label(outages), downtime_cell)
    rows += _failing_operations_rows(result, experiment)
    if any(outage.database_back_after_s is not None for outage in outages):
        add_row("Database back after", _database_back_cell)
    add_count_row("not served", lambda outage: outage.failed_buyer_count)
    add_count_row(f"delayed over {slo}", lambda outage: outage.slow_buyer_count)
    if result.workload.write_operation_names:
        label = f"Acknowledged {wording.plural_noun} lost (RPO)"
        rows.append([label, *_lost_orders_cells(result, experiment)])
    add_row("Component", faulted_component_label)
    if any(outage.detection for outage in outages):
        add_row("Detection timeout", lambda outage: outage.detection or NOT_AVAILABLE)
    add_row("Client timeout", lambda _: format_seconds(result.client_timeout_s))

    title = fault_experiment_title(result, experiment)
    worst = filter(None, map(experiment.worst_outage, experiment.outages_by_target))
    windows_s = {round(outage.observation_duration_s) for outage in worst}
    if len(windows_s) == 1:
        title += f", observed for {min(windows_s)} s"
    elif windows_s:
        add_row("Observed for", _observation_text)
    if _has_same_load_on_all_targets(result, experiment):
        title += f", {describe_fault_conditions([experiment])}"
    else:
        title += f", {describe_trial_count([*experiment.outages_by_target.values()])}"
        add_row(
            f"Offered {wording.rate_unit}",
            lambda outage: format_number(outage.trial.offered_orders_per_s),
        )
    return [GroupHeading(title), *rows]


def _observation_text(outage: Outage) -> str:
    return f"{outage.observation_duration_s:.0f} s"


def _has_same_load_on_all_targets(
    result: RunResult, experiment: FaultExperiment
) -> bool:
    return experiment.load_name in (
        *result.equal_rate_load_names,
        *result.scenario.fault_trial_names,
    )


def _other_faults_title(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> str:
    title = f"{downtime_label(all_outages(experiments))} after other failures"
    loads = {experiment.load_name for experiment in experiments}
    is_one_rate = len(loads) == 1 or loads <= {*result.scenario.fault_trial_names}
    if is_one_rate and _has_same_load_on_all_targets(result, experiments[0]):
        title += f", {describe_fault_conditions(experiments)}"
    return title


def _other_fault_cells(
    result: RunResult, experiment: FaultExperiment
) -> list[ReportCell | str]:
    """Return each target's downtime, with any failures and losses."""

    def make_cell(worst: Outage) -> ReportCell:
        cell = downtime_cell(worst)
        outages = experiment.valid_outages(worst.target.name)
        failed_count = max(outage.failed_buyer_count for outage in outages)
        if failed_count and worst.has_recovered:
            cell = replace(cell, text=f"{cell.text}, {failed_count:,} not served")
        if failing := sorted({n for o in outages for n in o.impact.failing_operations}):
            names = failing_operations_text(result, failing)
            cell = replace(cell, text=f"{cell.text} ({names})")
        if lost_count := max(outage.orders_lost or 0 for outage in outages):
            cell = ReportCell(f"{cell.text}, {lost_count:,} lost", None, "bad")
        return cell

    return _worst_cells(result, experiment, make_cell)


def failures_section(result: RunResult) -> Section:
    """Return the section with the figures and timelines of every fault trial."""
    experiments = group_fault_experiments(result)
    light = [experiment for experiment in experiments if not experiment.is_under_load]
    other_charts = (charts.fault_chart(result, e) for e in experiments[1:])
    timelines = [
        charts.timeline_chart(result, target, trial)
        for target in result.measured_targets
        for trial in target.fault_trials or [target.representative_trial]
    ]
    blocks: list[ReportBlock] = [
        *_recovery_blocks(result, [e for e in experiments if e.is_under_load]),
        *_downtime_blocks(result, light),
        CollapsedDetails("Time outside the SLO", _slo_blocks(result, light)),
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
        "Failures" if experiments else "Timelines", blocks, appears_in_markdown=True
    )


def _table_of_trials(
    result: RunResult,
    experiments: Sequence[FaultExperiment],
    columns: dict[str, Callable[[Outage], ReportCell | str | None]],
) -> ReportTable:
    """Return a table with one row per trial, grouped by fault."""
    rows: list[ReportRow] = []
    for experiment in experiments:
        rows.append(GroupHeading(fault_experiment_title(result, experiment)))
        for outage in all_outages([experiment]):
            name = outage.target.name
            cells = [
                make_cell(outage) or NOT_AVAILABLE for make_cell in columns.values()
            ]
            if not outage.is_judged:
                reason = (
                    outage.not_judged_reason if outage.trial.is_valid else "INVALID"
                )
                name += f" ({reason})"
            rows.append([name, *cells])
    return ReportTable(["target", *columns], rows)


def _recovery_blocks(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> list[ReportBlock]:
    if not experiments:
        return []
    wording = result.wording
    columns: dict[str, Callable[[Outage], ReportCell | str | None]] = {
        "component": faulted_component_label,
        "before the fault": _state_before_fault_text,
        f"{wording.affected_plural} served": served_share_cell,
        "back to normal after": time_to_normal_cell,
        "still failing": lambda outage: (
            failing_operations_text(result, outage.impact.failing_operations) or "-"
        ),
        "detection timeout": lambda outage: outage.detection,
        "observed for": _observation_text,
    }
    note = (
        f"Service is normal again when {wording.plural_noun} complete and under 1 % of "
        "each operation fails after its retries. A target marked slow still "
        f"misses the SLO's latency limit. The share of {wording.affected_plural} "
        "served covers the whole observation, and so depends on its length."
    )
    return [_table_of_trials(result, experiments, columns), Paragraph(note, "soft")]


def _state_before_fault_text(outage: Outage) -> str:
    if was_slow_before_fault(outage):
        return "kept up, but missed the SLO"
    return outage.fault.overload_before_fault or "kept up"


def _downtime_blocks(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> list[ReportBlock]:
    if not experiments:
        return []
    wording = result.wording
    outages = all_outages(experiments)
    columns: dict[str, Callable[[Outage], ReportCell | str | None]] = {
        "component": faulted_component_label,
        downtime_label(outages).lower(): downtime_cell,
        f"all {wording.affected_plural}": lambda outage: (
            f"{outage.impact.buyer_count:,}"
        ),
        "not served": lambda outage: f"{outage.failed_buyer_count:,}",
        "delayed": lambda outage: f"{outage.slow_buyer_count:,}",
    }
    if result.workload.write_operation_names:
        columns[f"{wording.plural_noun} lost (RPO)"] = lost_orders_cell
    columns["detection timeout"] = lambda outage: outage.detection
    columns["observed for"] = _observation_text
    sentences = [downtime_note(result)]
    if thresholds_s := [*filter(None, (o.impact.stall_threshold_s for o in outages))]:
        ends = map(format_seconds, (min(thresholds_s), max(thresholds_s)))
        sentences.append(
            f"A stall counts if it holds up at least {STALLED_BUYERS_MIN} "
            f"{wording.client_noun}s and exceeds the target's normal pauses, here "
            f"{' to '.join(dict.fromkeys(ends))}."
        )
    sentences.append(
        "A fault is observed until the next one or the end of the load. A lost machine "
        "is silent, whereas a killed process refuses connections, which clients notice "
        "sooner. Both stay down unless the scenario restarts them; a crashed process "
        "restarts. Built-in faults are undone after the load, and destroy no disk."
    )
    return [
        _table_of_trials(result, experiments, columns),
        Paragraph(" ".join(sentences), "soft"),
    ]


def _slo_blocks(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> list[ReportBlock]:
    if not experiments:
        return []
    wording = result.wording
    columns: dict[str, Callable[[Outage], ReportCell | str | None]] = {
        "outside the SLO": outage_cell,
        f"last affected {wording.client_noun}": format_time_to_last_affected_client,
        "longest stall": longest_stall_cell,
        f"slowest {wording.singular_noun}": lambda outage: format_milliseconds(
            outage.impact.max_order_latency_ms
        ),
    }
    slo = format_milliseconds(result.scenario.objective.order_latency_ms)
    note = (
        f"This is the total time in which at least one {wording.client_noun} failed or "
        f"was in a wait of over {slo}, even if all others were served. It depends on "
        f"the client timeout of {format_seconds(result.client_timeout_s)}, because a "
        "request to a silent server waits that long before it is retried."
    )
    return [_table_of_trials(result, experiments, columns), Paragraph(note, "soft")]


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
        "sessions served",
        "worst second",
    )
    return ReportTable(header, rows)


def _availability_row(name: str, fault: FaultTimeline) -> ReportRow:
    if fault.not_injected_reason is not None:
        return [
            name,
            f"{fault.kind}: not run",
            fault.not_injected_reason,
            *[NOT_AVAILABLE] * 5,
        ]
    fault_s = fault.injected_at_s or 0.0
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
        ReportCell(
            f"{fault.successful_session_count:,} of {fault.session_count:,}",
            fault.successful_session_count,
        ),
        percent_cell(fault.worst_1s_success_rate),
    ]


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
