"""Builds the table that opens every benchmark report: throughput, latency and fault
tolerance, with one column per deployment. The HTML, Markdown and terminal reports all
show this table.
"""

import math
from collections.abc import Callable, Sequence
from statistics import median

from chandlery.bench.analysis.failover import (
    FaultExperiment,
    Outage,
    group_fault_experiments,
)
from chandlery.bench.analysis.metrics import (
    METRICS_BY_NAME,
    RESOURCE_TOTAL_METRIC_NAMES,
    metric_median_interval,
    metric_values,
    workload_metrics,
)
from chandlery.bench.analysis.orders import audit_wording
from chandlery.bench.analysis.run import (
    BUSY_MACHINE_CPU_FRACTION,
    RunResult,
    TargetResult,
)
from chandlery.bench.analysis.sweep import probes_by_rate
from chandlery.bench.analysis.terms import (
    capitalized,
    workload_wording,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.ratios import format_confidence_interval
from chandlery.bench.report.throughput import (
    bottleneck_cell,
    latency_limits_ms,
    peak_cell,
    per_server_throughput_cell,
    server_count_and_size_cell,
    throughput_cell,
)
from chandlery.bench.report.trust import trust_assumptions
from chandlery.bench.results.descriptor import ROLE_FOR_WHOLE_SITE
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    GroupHeading,
    ReportCell,
    ReportRow,
    ReportTable,
    format_milliseconds,
    format_number,
    format_seconds,
    quantile_name,
)
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, MACHINE_LOSS_FAULT

FAULT_LABEL_BY_KIND = {name: kind.label for name, kind in KIND_BY_NAME.items()}
REGION_FAULT_LABEL_BY_KIND = {
    MACHINE_LOSS_FAULT: "region outage",
    "kill": "region outage by process kill",
    "partition": "region outage by partition",
}
SHORT_OUTAGE_THRESHOLD_S = 1.0
"""A shorter outage is shown with the longest stall, which the SLO may have hidden."""
INVALID_TRIAL_CELL = ReportCell("invalid trial", None, "bad")


def headline_table(result: RunResult) -> ReportTable:
    """Return the report's main table. A row is omitted if no deployment has a value for
    it.
    """
    rows = [
        *_throughput_rows(result),
        *_latency_rows_from_load_sweep(result),
        *_steady_state_rows(result),
    ]
    if experiments := group_fault_experiments(result):
        rows += _failure_rows(result, experiments[0])
        rows += _outage_rows_for_other_faults(result, experiments[1:])
    rows += _rows_under_heading(
        "By design, not measured",
        _build_row_with_cell_per_target(
            result, "Byzantine operators tolerated", _byzantine_tolerance_cell
        ),
    )
    header = ["", *(target.name for target in result.targets)]
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def _build_row_with_cell_per_target(
    result: RunResult,
    label: str,
    make_cell: Callable[[TargetResult], ReportCell | str | None],
) -> ReportRow | None:
    cells = [make_cell(target) for target in result.targets]
    if all(c is None for c in cells):
        return None
    return [label, *(NOT_AVAILABLE if c is None else c for c in cells)]


def _rows_under_heading(title: str, *rows: ReportRow | None) -> list[ReportRow]:
    present_rows = [row for row in rows if row is not None]
    return [GroupHeading(title), *present_rows] if present_rows else []


def _byzantine_tolerance_cell(target: TargetResult) -> str | None:
    return (
        None
        if target.descriptor is None
        else trust_assumptions(target.descriptor).byzantine_tolerance
    )


# Table rows on throughput


def _throughput_rows(result: RunResult) -> list[ReportRow]:
    name = quantile_name(result.scenario.slo_for_load_sweep.order_quantile)

    def limit_row(latency_ms: float) -> ReportRow | None:
        label = f"{name} within {format_milliseconds(latency_ms)}"
        return _build_row_with_cell_per_target(
            result, label, lambda t: throughput_cell(result, t, latency_ms)
        )

    def peak_row(mix: str) -> ReportRow | None:
        label = f"Peak, {mix}" if result.scenario.mixes else "Peak (range of rounds)"
        return _build_row_with_cell_per_target(
            result, label, lambda t: peak_cell(result, t, mix)
        )

    peak_rows = [peak_row(mix) for mix in result.scenario.mix_names]
    subject = "Throughput" if any(peak_rows) else "Maximum sustained throughput"
    title = f"{subject}, {result.wording.rate_unit}"
    limits = latency_limits_ms(result)
    if not result.cpu_allowance.limit_method:
        title += ", not ranked"
    elif result.cpu_allowance.cores_per_server < 1:
        limits = limits[-1:]  # A fraction of a core lengthens every latency.
    return _rows_under_heading(
        title,
        *peak_rows[:1],
        *map(limit_row, limits),
        _build_row_with_cell_per_target(result, "Servers", server_count_and_size_cell),
        _build_row_with_cell_per_target(
            result, "Per server", lambda t: per_server_throughput_cell(result, t)
        ),
        _build_row_with_cell_per_target(
            result, "Limited by", lambda t: bottleneck_cell(result, t)
        ),
        *peak_rows[1:],
    )


# Table rows on latency and resource use


def _latency_rows_from_load_sweep(result: RunResult) -> list[ReportRow]:
    """Return fallback table rows for order latency.

    The rows are needed only if the fixed-rate trials yielded no p99 latency. The values
    come from a stored sweep without a peak, whose first rate all targets share. A sweep
    under a CPU allowance has no comparable latencies.
    """
    sweep = result.scenario.knee
    load = result.load_level_names[0]
    p99 = METRICS_BY_NAME["order_latency_ms_p99"]
    has_p99 = any(
        metric_values(target.valid_trials_at(load), p99)
        for target in result.measured_targets
    )
    if sweep is None or has_p99 or result.cpu_allowance.limit_method:
        return []
    if any(target.peak_rounds for target in result.targets):
        return []

    def row(quantile: float, field: str) -> ReportRow | None:
        def cell(target: TargetResult) -> str | None:
            probes = probes_by_rate(target.probes).get(sweep.start_sessions_per_s, [])
            values = [getattr(probe, field) for probe in probes if probe.is_valid]
            return (
                format_number(median(values)) if values and None not in values else None
            )

        label = (
            f"{result.wording.latency_label_prefix} latency "
            f"{quantile_name(quantile)}, ms"
        )
        return _build_row_with_cell_per_target(result, label, cell)

    quantile = result.scenario.slo_for_load_sweep.order_quantile
    rate = sweep.start_sessions_per_s * result.scenario.orders_per_session
    return _rows_under_heading(
        f"At {format_number(rate)} {result.wording.rate_unit}, the first rate of the "
        "sweep",
        row(0.5, "order_p50_ms"),
        row(quantile, "latency_at_slo_quantile_ms") if quantile > 0.5 else None,
    )


def median_cell(trials: Sequence[TrialResult], metric_name: str) -> str | None:
    """Format a metric's median over the trials, with its confidence interval.

    Return None if any trial lacks the metric. A slow trial may complete too few orders
    to have a percentile, and leaving that trial out would bias the median.
    """
    if not trials:
        return None
    (metric,) = (
        m for m in workload_metrics(trials[0].workload) if m.name == metric_name
    )
    values = metric_values(trials, metric)
    if not values or len(values) < len(trials):
        return None
    interval = metric_median_interval(trials, metric)
    return format_number(median(values)) + (
        f" {format_confidence_interval(interval)}" if interval else ""
    )


def metric_cell(target: TargetResult, load: str, metric_name: str) -> str | None:
    """Format a target's median of a metric at a load, or say that the metric was not
    measured.
    """
    if target.unmetered_components_text and metric_name in RESOURCE_TOTAL_METRIC_NAMES:
        return NOT_MEASURED
    return median_cell(target.valid_trials_at(load), metric_name)


def median_offered_orders_per_s(trials: Sequence[TrialResult]) -> float:
    """Return the offered load in orders per second, as the median over the trials."""
    return median(t.offered_orders_per_s or t.goodput_orders_per_s for t in trials)


def _steady_state_rows(result: RunResult) -> list[ReportRow]:
    load = (result.equal_rate_load_names or result.load_level_names)[0]
    trials = [
        trial
        for target in result.measured_targets
        for trial in target.valid_trials_at(load)
    ]
    if not trials:
        return []

    def row(name: str) -> ReportRow | None:
        label = f"{result.metrics[name].label}, {result.metrics[name].unit}"
        return _build_row_with_cell_per_target(
            result, label, lambda target: metric_cell(target, load, name)
        )

    def count_cell(target: TargetResult) -> ReportCell | str:
        if valid := len(target.valid_trials_at(load)):
            return str(valid)
        return ReportCell("0" if target.trials else "not measured", None, "bad")

    counts = {len(target.valid_trials_at(load)) for target in result.targets}
    title = _offered_load_title(result, trials)
    if len(counts) == 1:
        title += f", median of {min(counts)} trials" if min(counts) > 1 else ", 1 trial"
    all_kept_up = result.equal_rate_load_names and all(
        map(target_kept_up_with_load, trials)
    )

    def machine_use(target: TargetResult) -> ReportCell | None:
        if (share := target.machine_cpu_fraction(load)) is None:
            return None
        tone = "note" if share > BUSY_MACHINE_CPU_FRACTION else ""
        return ReportCell(f"{min(share, 1) * 100:.0f} %", None, tone)

    median_row = row("order_latency_ms_p50")
    op_metrics = [metric for metric in result.metrics.values() if metric.operation_name]
    if result.workload.is_builtin and median_row:
        op_metrics = []
    return _rows_under_heading(
        title,
        _build_row_with_cell_per_target(result, "Valid trials", count_cell)
        if len(counts) > 1
        else None,
        None if all_kept_up else row("goodput_orders_per_s"),
        median_row or _row_for_rare_operation(result, trials, "order_latency_ms_p50"),
        row("order_latency_ms_p99") or row("order_latency_ms_p95"),
        *(
            row(m.name) or _row_for_rare_operation(result, trials, m.name)
            for m in op_metrics
        ),
        _build_row_with_cell_per_target(result, "Machine's CPU in use", machine_use),
        row("idle_cores"),
        row("cpu_ms_per_order"),
        row("disk_kb_per_order"),
    )


def _row_for_rare_operation(
    result: RunResult, trials: Sequence[TrialResult], name: str
) -> ReportRow | None:
    """Return the row of a workload's operation that ran too rarely to have a median."""
    metric = result.metrics[name]
    names = (
        [metric.operation_name] if metric.operation_name else result.workload.counted
    )
    counts = (t.operations[n].count for t in trials for n in names if n in t.operations)
    if result.workload.is_builtin or not any(counts):
        return None
    label = f"{metric.label}, {metric.unit}"
    return _build_row_with_cell_per_target(
        result, label, lambda target: "too few samples"
    )


def _offered_load_title(result: RunResult, trials: Sequence[TrialResult]) -> str:
    if not median_offered_orders_per_s(trials):
        return f"Without {result.wording.plural_noun}"
    if not result.equal_rate_load_names:
        return "At a share of each target's own maximum"
    varies = not result.scenario.loads and len(result.scenario.arrivals) > 1
    rate = (
        f"{format_number(median_offered_orders_per_s(trials))} "
        f"{result.wording.rate_unit}"
    )
    return f"At {rate}{' on average' if varies else ''}"


COMPLETED_ORDER_FRACTION_MIN = 0.95
"""A deployment keeps up with the load if it completes at least this fraction of the
offered orders. The fraction is below 1 because some orders are still in progress when
the measurement ends.
"""


def target_kept_up_with_load(trial: TrialResult) -> bool:
    """Return whether orders were completed as fast as they were offered."""
    return (
        trial.goodput_orders_per_s
        >= COMPLETED_ORDER_FRACTION_MIN * trial.offered_orders_per_s
    )


# Table rows on failures


def fault_experiment_title(result: RunResult, experiment: FaultExperiment) -> str:
    """Return a title for a fault experiment, such as "Node failure". The title names
    the load level if the run has several.
    """
    name = FAULT_LABEL_BY_KIND[experiment.kind]
    outages = [o for group in experiment.outages_by_target.values() for o in group]
    if all(o.fault.role == ROLE_FOR_WHOLE_SITE for o in outages):
        name = REGION_FAULT_LABEL_BY_KIND.get(experiment.kind, name)
    durations = {
        f.duration_s for f in result.scenario.faults if f.kind == experiment.kind
    }
    if len(durations) == 1 and (duration_s := durations.pop()):
        name += f" of {duration_s:g} s"
    if experiment.load_name in result.scenario.fault_trial_names:
        is_only_fault = all(len(o.trial.faults) == 1 for o in outages)
        # A trial's name is free text, and may suggest that a kill was a silent failure.
        kind = f" ({name})" if experiment.kind == "kill" else ""
        name = experiment.load_name + (kind if is_only_fault else f": {name}")
    elif len(result.load_level_names) > 1:
        name += f" at the {experiment.load_name} load"
    name += (
        f" (no. {experiment.occurrence_number})"
        if experiment.occurrence_number > 1
        else ""
    )
    return name[0].upper() + name[1:]


def outage_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the duration of an outage, or with a note that the
    target did not recover.
    """
    if not outage.impact.buyer_count:
        return ReportCell(
            f"no {workload_wording(outage.trial.workload).client_noun} arrived"
        )
    observed = f"{format_number(outage.observation_duration_s, 2)} s"
    if outage.is_still_slow_but_not_failing:
        return ReportCell(f"still slow after {observed}", None, "note")
    if outage.time_outside_slo_s is None:
        return ReportCell(f"no recovery within {observed}", None, "bad")
    if outage.time_outside_slo_s >= SHORT_OUTAGE_THRESHOLD_S:
        return ReportCell(format_seconds(outage.time_outside_slo_s))
    return ReportCell(
        f"{format_seconds(outage.time_outside_slo_s)} ({longest_stall_text(outage)})"
    )


def longest_stall_text(outage: Outage) -> str:
    """Describe the longest stall, or the slowest order if no stall was stored."""
    if outage.longest_stall_s is None:
        noun = workload_wording(outage.trial.workload).singular_noun
        return (
            f"slowest {noun} {format_milliseconds(outage.impact.max_order_latency_ms)}"
        )
    return f"longest stall {longest_stall_cell(outage)}"


def longest_stall_cell(outage: Outage) -> str | None:
    """Format the longest time without a completed order, if it is known."""
    stall_s = outage.longest_stall_s
    return None if stall_s is None else format_milliseconds(1000 * stall_s)


def format_time_to_last_affected_client(outage: Outage) -> str | None:
    """Format the time until the last affected buyer, if the target recovered."""
    if outage.last_affected_s is None:
        return None
    return (
        f"after {format_seconds(outage.last_affected_s)}"
        if outage.impact.failed_or_late_buyer_count
        else "none"
    )


def describe_fault_conditions(experiments: Sequence[FaultExperiment]) -> str:
    """Describe the load and the number of trials, such as "at 16 orders/s, 1 trial"."""
    by_target = [group for e in experiments for group in e.outages_by_target.values()]
    rates = [
        o.impact.buyer_count / max(1.0, o.observation_duration_s)
        for group in by_target
        for o in group
    ]
    unit = workload_wording(by_target[0][0].trial.workload).rate_unit
    return (
        f"at {format_number(median(rates), 2)} {unit}, {_trial_count_text(by_target)}"
    )


def _trial_count_text(by_target: Sequence[Sequence[Outage]]) -> str:
    counts = {sum(o.trial.is_valid for o in group) for group in by_target} - {0}
    if max(counts, default=1) == 1:
        return "1 trial"
    fewest = f"{min(counts)} to " if len(counts) > 1 else ""
    return f"worst of {fewest}{max(counts)} trials"


def lost_orders_cell(outage: Outage) -> ReportCell:
    """Return a table cell with the number of acknowledged orders that were lost in a
    fault.
    """
    lost = outage.orders_lost
    if lost is None:
        tone = "note" if outage.trial.unaudited_reason else "bad"
        return ReportCell(
            workload_wording(outage.trial.workload).not_audited_text, None, tone
        )
    return ReportCell(f"{lost:,}", None, "bad" if lost else "")


def faulted_component_label(outage: Outage) -> str:
    """Return the name and role of the component into which the fault was injected."""
    fault = outage.fault
    is_plain = fault.role in ("", ROLE_FOR_WHOLE_SITE) or fault.component.startswith(
        fault.role
    )
    return fault.component if is_plain else f"{fault.role} {fault.component}"


SEVERITY_KEY_BY_CELL_FORMATTER: dict[
    Callable[[Outage], ReportCell | str | None], Callable[[Outage], float]
] = {
    format_time_to_last_affected_client: lambda o: (
        math.inf if (s := o.last_affected_s) is None else s
    ),
    longest_stall_cell: lambda o: o.longest_stall_s or 0.0,
    # An unknown loss ranks between no loss and one lost order.
    lost_orders_cell: lambda o: 0.5 if o.orders_lost is None else o.orders_lost,
}
"""The cells that show their own worst trial, which need not have the longest outage."""


def _outage_row(
    result: RunResult,
    experiment: FaultExperiment,
    label: str,
    make_cell: Callable[[Outage], ReportCell | str | None],
) -> ReportRow | None:
    sort_key = SEVERITY_KEY_BY_CELL_FORMATTER.get(make_cell, lambda _: 0.0)

    def target_cell(target: TargetResult) -> ReportCell | str | None:
        if (outage := experiment.worst_outage(target.name, sort_key)) is not None:
            return make_cell(outage)
        if target.name in experiment.outages_by_target:
            return INVALID_TRIAL_CELL
        faults = (fault for trial in target.trials for fault in trial.faults)
        is_left_out = any(
            f.not_injected_reason and f.kind == experiment.kind for f in faults
        )
        return NOT_MEASURED if is_left_out and make_cell is outage_cell else None

    return _build_row_with_cell_per_target(result, label, target_cell)


def _failure_rows(result: RunResult, experiment: FaultExperiment) -> list[ReportRow]:
    def row(
        label: str, make_cell: Callable[[Outage], ReportCell | str | None]
    ) -> ReportRow | None:
        return _outage_row(result, experiment, label, make_cell)

    worst_outages = [
        worst
        for name in experiment.outages_by_target
        if (worst := experiment.worst_outage(name))
    ]
    windows = {round(o.observation_duration_s) for o in worst_outages}
    title = fault_experiment_title(result, experiment)
    if len(windows) == 1:
        title += f", observed for {min(windows)} s"
    slo = format_milliseconds(result.scenario.objective.order_latency_ms)
    wording = result.wording
    unserved = "Buyers without an order"
    delayed = "Buyers"
    if not result.workload.is_builtin:
        delayed = capitalized(wording.plural_noun)
        unserved = f"{delayed} not served"
    if is_same_rate := _has_same_load_on_all_targets(result, experiment):
        title += f", {describe_fault_conditions([experiment])}"
    else:
        title += f", {_trial_count_text([*experiment.outages_by_target.values()])}"
    return _rows_under_heading(
        title,
        row("Component", faulted_component_label),
        None
        if is_same_rate
        else row(
            f"Offered {wording.rate_unit}",
            lambda o: format_number(median_offered_orders_per_s([o.trial])),
        ),
        None
        if len(windows) < 2
        else row("Observed for", lambda o: f"{o.observation_duration_s:.0f} s"),
        row("Outage (RTO)", outage_cell),
        row(
            f"Last affected {wording.client_noun}", format_time_to_last_affected_client
        ),
        row("Longest stall", longest_stall_cell),
        row("Detection timeout", lambda o: o.detection),
        row(f"Acknowledged {wording.plural_noun} lost (RPO)", lost_orders_cell)
        if result.workload.write_operation_names
        else None,
        row(unserved, lambda o: _buyer_count_text(o, o.impact.unserved_buyer_count)),
        row(
            f"{delayed} delayed over {slo}",
            lambda o: _buyer_count_text(
                o, o.impact.failed_or_late_buyer_count - o.impact.unserved_buyer_count
            ),
        ),
        row(
            f"Slowest completed {wording.singular_noun}",
            lambda o: format_milliseconds(o.impact.max_order_latency_ms),
        ),
    )


def _has_same_load_on_all_targets(
    result: RunResult, experiment: FaultExperiment
) -> bool:
    return experiment.load_name in (
        *result.equal_rate_load_names,
        *result.scenario.fault_trial_names,
    )


def _buyer_count_text(outage: Outage, count: int) -> str:
    return f"{count:,} of {outage.impact.buyer_count:,}"


def _outage_rows_for_other_faults(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> list[ReportRow]:
    title = "Outage after other failures"
    loads = {e.load_name for e in experiments}
    is_one_rate = len(loads) == 1 or loads <= {*result.scenario.fault_trial_names}
    if (
        experiments
        and is_one_rate
        and _has_same_load_on_all_targets(result, experiments[0])
    ):
        title += f", {describe_fault_conditions(experiments)}"
    return _rows_under_heading(
        title,
        *(
            _outage_row(result, e, fault_experiment_title(result, e), outage_cell)
            for e in experiments
        ),
    )


def trial_progress_line(trial: TrialResult) -> str:
    """Return the progress line for a valid trial that has just ended."""
    workload = trial.workload
    wording = workload_wording(trial.workload)
    if trial.throughput_operations_result is None:
        metrics = (
            m
            for m in workload_metrics(workload)
            if m.operation_name in trial.operations
        )
        if workload.is_builtin:
            read_ms = next((metric.extract_value(trial) for metric in metrics), None)
            return f"catalogue read p50 {format_milliseconds(read_ms)}"
        return ", ".join(
            f"{m.label} {format_milliseconds(m.extract_value(trial))}" for m in metrics
        )
    parts = [f"{format_number(trial.goodput_orders_per_s)} {wording.rate_unit}"]
    if (
        p50 := trial.throughput_operations_result.latency.quantiles_ms[0.5]
    ) is not None:
        parts.append(f"p50 {format_milliseconds(p50)}")
    if trial.unaudited_reason:
        parts.append(wording.not_audited_text)
    elif trial.order_verdict is None:
        parts.append(f"the {wording.plural_noun} could not be read back")
    else:
        wording = audit_wording(wording, [trial.order_verdict])
        acknowledged = wording.count(trial.order_verdict.acknowledged_count)
        parts.append(f"{len(trial.order_verdict.lost):,} of {acknowledged} lost")
        for kind in ("duplicated", "unexpected"):
            if keys := getattr(trial.order_verdict, kind):
                parts.append(f"{len(keys):,} {kind}")
    return ", ".join(parts)


# Earlier releases documented this name.
FAULT_NAMES = FAULT_LABEL_BY_KIND
