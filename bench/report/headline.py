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
from chandlery.bench.report.ratios import format_interval
from chandlery.bench.report.throughput import (
    bottleneck_cell,
    latency_limits,
    per_server_throughput_cell,
    servers_cell,
    throughput_cell,
)
from chandlery.bench.report.trust import trust_assumptions
from chandlery.bench.results.descriptor import SITE_ROLE
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    Cell,
    GroupHeading,
    Row,
    Table,
    format_milliseconds,
    format_number,
    format_seconds,
    quantile_name,
)
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, MACHINE_LOSS

FAULT_NAMES = {name: kind.label for name, kind in KIND_BY_NAME.items()}
REGION_FAULT_NAMES = {
    MACHINE_LOSS: "region outage",
    "kill": "region outage by process kill",
    "partition": "region outage by partition",
}
SHORT_OUTAGE_THRESHOLD_S = 1.0
"""A shorter outage is shown with the longest stall, which the SLO may have hidden."""
INVALID_TRIAL_CELL = Cell("invalid trial", None, "bad")


def headline_table(result: RunResult) -> Table:
    """Return the report's main table. A row is omitted if no deployment has a value for
    it.
    """
    rows = [
        *_throughput_rows(result),
        *_sweep_latency_rows(result),
        *_steady_state_rows(result),
    ]
    if experiments := group_fault_experiments(result):
        rows += _failure_rows(result, experiments[0])
        rows += _other_failure_rows(result, experiments[1:])
    rows += _rows_under_heading(
        "By design, not measured",
        _target_row(result, "Byzantine operators tolerated", _byzantine_cell),
    )
    header = ["", *(target.name for target in result.targets)]
    return Table(header, rows, is_sortable=False, is_numeric=True)


def _target_row(
    result: RunResult, label: str, cell: Callable[[TargetResult], Cell | str | None]
) -> Row | None:
    cells = [cell(target) for target in result.targets]
    if all(one is None for one in cells):
        return None
    return [label, *(NOT_AVAILABLE if one is None else one for one in cells)]


def _rows_under_heading(title: str, *rows: Row | None) -> list[Row]:
    present_rows = [row for row in rows if row is not None]
    return [GroupHeading(title), *present_rows] if present_rows else []


def _byzantine_cell(target: TargetResult) -> str | None:
    return (
        None
        if target.descriptor is None
        else trust_assumptions(target.descriptor).byzantine_tolerance
    )


# Table rows on throughput


def _throughput_rows(result: RunResult) -> list[Row]:
    name = quantile_name(result.scenario.sweep_objective.order_quantile)

    def within(latency_ms: float) -> Row | None:
        label = f"{name} within {format_milliseconds(latency_ms)}"
        return _target_row(
            result, label, lambda t: throughput_cell(result, t, latency_ms)
        )

    title = f"Maximum sustained throughput, {result.wording.rate_unit}"
    limits = latency_limits(result)
    if not result.cpu_allowance.method:
        title += ", not ranked"
    elif result.cpu_allowance.cores < 1:
        limits = limits[-1:]  # A fraction of a core lengthens every latency.
    return _rows_under_heading(
        title,
        *map(within, limits),
        _target_row(result, "Servers", servers_cell),
        _target_row(
            result, "Per server", lambda t: per_server_throughput_cell(result, t)
        ),
        _target_row(result, "Limited by", lambda t: bottleneck_cell(result, t)),
    )


# Table rows on latency and resource use


def _sweep_latency_rows(result: RunResult) -> list[Row]:
    """Return fallback table rows for order latency.

    The rows are needed only if the fixed-rate trials yielded no p99 latency. The values
    come from the search for the maximum throughput, at its first request rate. A sweep
    under a CPU allowance has no comparable latencies.
    """
    sweep, first = result.scenario.knee, result.load_names[0]
    p99 = METRICS_BY_NAME["order_latency_ms_p99"]
    has_p99 = any(
        metric_values(target.valid_trials_at(first), p99)
        for target in result.measured_targets
    )
    if sweep is None or has_p99 or result.cpu_allowance.method:
        return []

    def row(quantile: float, field: str) -> Row | None:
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
        return _target_row(result, label, cell)

    quantile = result.scenario.sweep_objective.order_quantile
    rate = sweep.start_sessions_per_s * result.scenario.orders_per_session
    return _rows_under_heading(
        f"At {format_number(rate)} {result.wording.rate_unit}, the first rate of the "
        "sweep",
        row(0.5, "order_p50_ms"),
        row(quantile, "order_quantile_ms") if quantile > 0.5 else None,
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
        f" {format_interval(interval)}" if interval else ""
    )


def metric_cell(target: TargetResult, load: str, metric_name: str) -> str | None:
    """Format a target's median of a metric at a load, or say that the metric was not
    measured.
    """
    if target.unmetered_scope and metric_name in RESOURCE_TOTAL_METRIC_NAMES:
        return NOT_MEASURED
    return median_cell(target.valid_trials_at(load), metric_name)


def median_offered_orders_per_s(trials: Sequence[TrialResult]) -> float:
    """Return the offered load in orders per second, as the median over the trials."""
    return median(t.offered_orders_per_s or t.goodput_orders_per_s for t in trials)


def _steady_state_rows(result: RunResult) -> list[Row]:
    load = (result.equal_rate_load_names or result.load_names)[0]
    trials = [
        trial
        for target in result.measured_targets
        for trial in target.valid_trials_at(load)
    ]
    if not trials:
        return []

    def row(name: str) -> Row | None:
        label = f"{result.metrics[name].label}, {result.metrics[name].unit}"
        return _target_row(
            result, label, lambda target: metric_cell(target, load, name)
        )

    def count(target: TargetResult) -> Cell | str:
        if valid := len(target.valid_trials_at(load)):
            return str(valid)
        return Cell("0" if target.trials else "not measured", None, "bad")

    counts = {len(target.valid_trials_at(load)) for target in result.targets}
    title = _load_title(result, trials)
    if len(counts) == 1:
        title += f", median of {min(counts)} trials" if min(counts) > 1 else ", 1 trial"
    all_kept_up = result.equal_rate_load_names and all(map(kept_up_with_load, trials))

    def machine_use(target: TargetResult) -> Cell | None:
        if (share := target.machine_cpu_fraction(load)) is None:
            return None
        tone = "note" * (share > BUSY_MACHINE_CPU_FRACTION)
        return Cell(f"{min(share, 1) * 100:.0f} %", None, tone)

    median_row = row("order_latency_ms_p50")
    others = [metric for metric in result.metrics.values() if metric.operation]
    if result.workload.is_builtin and median_row:
        others = []
    return _rows_under_heading(
        title,
        _target_row(result, "Valid trials", count) if len(counts) > 1 else None,
        None if all_kept_up else row("goodput_orders_per_s"),
        median_row or _rare_operation_row(result, trials, "order_latency_ms_p50"),
        row("order_latency_ms_p99") or row("order_latency_ms_p95"),
        *(
            row(one.name) or _rare_operation_row(result, trials, one.name)
            for one in others
        ),
        _target_row(result, "Machine's CPU in use", machine_use),
        row("idle_cores"),
        row("cpu_ms_per_order"),
        row("disk_kb_per_order"),
    )


def _rare_operation_row(
    result: RunResult, trials: Sequence[TrialResult], name: str
) -> Row | None:
    """Return the row of a workload's operation that ran too rarely to have a median."""
    metric = result.metrics[name]
    names = [metric.operation] if metric.operation else result.workload.counted
    ran = (t.operations[n].count for t in trials for n in names if n in t.operations)
    if result.workload.is_builtin or not any(ran):
        return None
    label = f"{metric.label}, {metric.unit}"
    return _target_row(result, label, lambda target: "too few samples")


def _load_title(result: RunResult, trials: Sequence[TrialResult]) -> str:
    if not median_offered_orders_per_s(trials):
        return f"Without {result.wording.plural_noun}"
    if not result.equal_rate_load_names:
        return "At a share of each target's own maximum"
    varies = not result.scenario.loads and len(result.scenario.arrivals) > 1
    rate = (
        f"{format_number(median_offered_orders_per_s(trials))} "
        f"{result.wording.rate_unit}"
    )
    return f"At {rate}{' on average' * varies}"


KEPT_UP_THROUGHPUT_FRACTION = 0.95
"""A deployment keeps up with the load if it completes at least this fraction of the
offered orders. The fraction is below 1 because some orders are still in progress when
the measurement ends.
"""


def kept_up_with_load(trial: TrialResult) -> bool:
    """Return whether orders were completed as fast as they were offered."""
    return (
        trial.goodput_orders_per_s
        >= KEPT_UP_THROUGHPUT_FRACTION * trial.offered_orders_per_s
    )


# Table rows on failures


def experiment_name(result: RunResult, experiment: FaultExperiment) -> str:
    """Return a title for a fault experiment, such as "Node failure". The title names
    the load level if the run has several.
    """
    name = FAULT_NAMES[experiment.kind]
    outages = [one for some in experiment.outages_by_target.values() for one in some]
    if all(one.fault.role == SITE_ROLE for one in outages):
        name = REGION_FAULT_NAMES.get(experiment.kind, name)
    durations = {
        f.duration_s for f in result.scenario.faults if f.kind == experiment.kind
    }
    if len(durations) == 1 and (duration_s := durations.pop()):
        name += f" of {duration_s:g} s"
    if experiment.load_name in result.scenario.fault_trial_names:
        is_only = all(len(one.trial.faults) == 1 for one in outages)
        # A trial's name is free text, and may suggest that a kill was a silent failure.
        kind = f" ({name})" if experiment.kind == "kill" else ""
        name = experiment.load_name + (kind if is_only else f": {name}")
    elif len(result.load_names) > 1:
        name += f" at the {experiment.load_name} load"
    name += f" (no. {experiment.number})" if experiment.number > 1 else ""
    return name[0].upper() + name[1:]


def outage_cell(outage: Outage) -> Cell:
    """Return a table cell with the duration of an outage, or with a note that the
    target did not recover.
    """
    if not outage.impact.buyers:
        return Cell(f"no {workload_wording(outage.trial.workload).client} arrived")
    observed = f"{format_number(outage.observed_s, 2)} s"
    if outage.ends_slow_without_failures:
        return Cell(f"still slow after {observed}", None, "note")
    if outage.seconds is None:
        return Cell(f"no recovery within {observed}", None, "bad")
    if outage.seconds >= SHORT_OUTAGE_THRESHOLD_S:
        return Cell(format_seconds(outage.seconds))
    return Cell(f"{format_seconds(outage.seconds)} ({stall_text(outage)})")


def stall_text(outage: Outage) -> str:
    """Describe the longest stall, or the slowest order if no stall was stored."""
    if outage.longest_stall_s is None:
        noun = workload_wording(outage.trial.workload).singular_noun
        return f"slowest {noun} {format_milliseconds(outage.impact.longest_wait_ms)}"
    return f"longest stall {stall_cell(outage)}"


def stall_cell(outage: Outage) -> str | None:
    """Format the longest time without a completed order, if it is known."""
    stall_s = outage.longest_stall_s
    return None if stall_s is None else format_milliseconds(1000 * stall_s)


def last_affected_buyer_cell(outage: Outage) -> str | None:
    """Format the time until the last affected buyer, if the target recovered."""
    if outage.last_affected_s is None:
        return None
    return (
        f"after {format_seconds(outage.last_affected_s)}"
        if outage.impact.blocked
        else "none"
    )


def describe_fault_conditions(experiments: Sequence[FaultExperiment]) -> str:
    """Describe the load and the number of trials, such as "at 16 orders/s, 1 trial"."""
    by_target = [some for one in experiments for some in one.outages_by_target.values()]
    rates = [
        o.impact.buyers / max(1.0, o.observed_s) for some in by_target for o in some
    ]
    unit = workload_wording(by_target[0][0].trial.workload).rate_unit
    return (
        f"at {format_number(median(rates), 2)} {unit}, {_trial_count_text(by_target)}"
    )


def _trial_count_text(by_target: Sequence[Sequence[Outage]]) -> str:
    counts = {sum(one.trial.is_valid for one in some) for some in by_target} - {0}
    if max(counts, default=1) == 1:
        return "1 trial"
    fewest = f"{min(counts)} to " if len(counts) > 1 else ""
    return f"worst of {fewest}{max(counts)} trials"


def lost_orders_cell(outage: Outage) -> Cell:
    """Return a table cell with the number of acknowledged orders that were lost in a
    fault.
    """
    lost = outage.orders_lost
    if lost is None:
        tone = "note" if outage.trial.unaudited_reason else "bad"
        return Cell(
            workload_wording(outage.trial.workload).unaudited_placeholder, None, tone
        )
    return Cell(f"{lost:,}", None, "bad" if lost else "")


def component_name(outage: Outage) -> str:
    """Return the name and role of the component into which the fault was injected."""
    fault = outage.fault
    is_plain = fault.role in ("", SITE_ROLE) or fault.component.startswith(fault.role)
    return fault.component if is_plain else f"{fault.role} {fault.component}"


WORST_TRIAL_SORT_KEYS: dict[
    Callable[[Outage], Cell | str | None], Callable[[Outage], float]
] = {
    last_affected_buyer_cell: lambda o: (
        math.inf if (s := o.last_affected_s) is None else s
    ),
    stall_cell: lambda o: o.longest_stall_s or 0.0,
    # An unknown loss ranks between no loss and one lost order.
    lost_orders_cell: lambda o: 0.5 if o.orders_lost is None else o.orders_lost,
}
"""The cells that show their own worst trial, which need not have the longest outage."""


def _outage_row(
    result: RunResult,
    experiment: FaultExperiment,
    label: str,
    cell: Callable[[Outage], Cell | str | None],
) -> Row | None:
    figure = WORST_TRIAL_SORT_KEYS.get(cell, lambda _: 0.0)

    def of_target(target: TargetResult) -> Cell | str | None:
        if (outage := experiment.worst_outage(target.name, figure)) is not None:
            return cell(outage)
        if target.name in experiment.outages_by_target:
            return INVALID_TRIAL_CELL
        faults = (fault for trial in target.trials for fault in trial.faults)
        is_left_out = any(f.not_run and f.kind == experiment.kind for f in faults)
        return NOT_MEASURED if is_left_out and cell is outage_cell else None

    return _target_row(result, label, of_target)


def _failure_rows(result: RunResult, experiment: FaultExperiment) -> list[Row]:
    def row(label: str, cell: Callable[[Outage], Cell | str | None]) -> Row | None:
        return _outage_row(result, experiment, label, cell)

    worst_outages = [
        one
        for name in experiment.outages_by_target
        if (one := experiment.worst_outage(name))
    ]
    windows = {round(one.observed_s) for one in worst_outages}
    title = experiment_name(result, experiment)
    if len(windows) == 1:
        title += f", observed for {min(windows)} s"
    slo, terms = (
        format_milliseconds(result.scenario.objective.order_latency_ms),
        result.wording,
    )
    unserved, delayed = "Buyers without an order", "Buyers"
    if not result.workload.is_builtin:
        delayed = capitalized(terms.plural_noun)
        unserved = f"{delayed} not served"
    if is_shared := _has_equal_rate_load(result, experiment):
        title += f", {describe_fault_conditions([experiment])}"
    else:
        title += f", {_trial_count_text([*experiment.outages_by_target.values()])}"
    return _rows_under_heading(
        title,
        row("Component", component_name),
        None
        if is_shared
        else row(
            f"Offered {terms.rate_unit}",
            lambda o: format_number(median_offered_orders_per_s([o.trial])),
        ),
        None
        if len(windows) < 2
        else row("Observed for", lambda o: f"{o.observed_s:.0f} s"),
        row("Outage (RTO)", outage_cell),
        row(f"Last affected {terms.client}", last_affected_buyer_cell),
        row("Longest stall", stall_cell),
        row("Detection timeout", lambda o: o.detection),
        row(f"Acknowledged {terms.plural_noun} lost (RPO)", lost_orders_cell)
        if result.workload.write_operation_names
        else None,
        row(unserved, lambda o: _buyer_count_text(o, o.impact.left)),
        row(
            f"{delayed} delayed over {slo}",
            lambda o: _buyer_count_text(o, o.impact.blocked - o.impact.left),
        ),
        row(
            f"Slowest completed {terms.singular_noun}",
            lambda o: format_milliseconds(o.impact.longest_wait_ms),
        ),
    )


def _has_equal_rate_load(result: RunResult, experiment: FaultExperiment) -> bool:
    return experiment.load_name in (
        *result.equal_rate_load_names,
        *result.scenario.fault_trial_names,
    )


def _buyer_count_text(outage: Outage, count: int) -> str:
    return f"{count:,} of {outage.impact.buyers:,}"


def _other_failure_rows(
    result: RunResult, experiments: Sequence[FaultExperiment]
) -> list[Row]:
    title = "Outage after other failures"
    loads = {one.load_name for one in experiments}
    is_one_rate = len(loads) == 1 or loads <= {*result.scenario.fault_trial_names}
    if experiments and is_one_rate and _has_equal_rate_load(result, experiments[0]):
        title += f", {describe_fault_conditions(experiments)}"
    return _rows_under_heading(
        title,
        *(
            _outage_row(result, one, experiment_name(result, one), outage_cell)
            for one in experiments
        ),
    )


def trial_progress_line(trial: TrialResult) -> str:
    """Return the progress line for a valid trial that has just ended."""
    workload, terms = trial.workload, workload_wording(trial.workload)
    if trial.counted_operations_result is None:
        metrics = (
            m for m in workload_metrics(workload) if m.operation in trial.operations
        )
        if workload.is_builtin:
            read_ms = next((metric.extract_value(trial) for metric in metrics), None)
            return f"catalogue read p50 {format_milliseconds(read_ms)}"
        return ", ".join(
            f"{m.label} {format_milliseconds(m.extract_value(trial))}" for m in metrics
        )
    parts = [f"{format_number(trial.goodput_orders_per_s)} {terms.rate_unit}"]
    if (p50 := trial.counted_operations_result.latency.quantiles_ms[0.5]) is not None:
        parts.append(f"p50 {format_milliseconds(p50)}")
    if trial.unaudited_reason:
        parts.append(terms.unaudited_placeholder)
    elif trial.orders is None:
        parts.append(f"the {terms.plural_noun} could not be read back")
    else:
        acknowledged = terms.count(trial.orders.acknowledged)
        parts.append(f"{len(trial.orders.lost):,} of {acknowledged} lost")
        for kind in ("duplicated", "unexpected"):
            if keys := getattr(trial.orders, kind):
                parts.append(f"{len(keys):,} {kind}")
    return ", ".join(parts)
