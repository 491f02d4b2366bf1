"""Builds the table that opens every benchmark report: throughput, latency and fault
tolerance, with one column per deployment. The HTML, Markdown and terminal reports all
show this table.
"""

import math
from collections.abc import Callable, Sequence
from statistics import median

from chandlery.bench.analysis.failover import Experiment, Outage, experiments_of
from chandlery.bench.analysis.metrics import (
    BY_NAME,
    METERED,
    interval_of,
    metrics_of,
    values_of,
)
from chandlery.bench.analysis.run import CROWDED_SHARE, RunResult, TargetResult
from chandlery.bench.analysis.sweep import by_rate
from chandlery.bench.analysis.terms import (
    capitalized,
    terms_of,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.ratios import bracketed
from chandlery.bench.report.throughput import (
    latency_limits,
    limit_cell,
    per_server_cell,
    servers_cell,
    throughput_cell,
)
from chandlery.bench.report.trust import trust_of
from chandlery.bench.results.descriptor import PLACE
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    Cell,
    Group,
    Row,
    Table,
    milliseconds,
    number,
    quantile_name,
    seconds,
)
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, MACHINE_LOSS

FAULT_NAMES = {name: kind.label for name, kind in KIND_BY_NAME.items()}
REGION_FAULT_NAMES = {
    MACHINE_LOSS: "region outage",
    "kill": "region outage by process kill",
    "partition": "region outage by partition",
}
SHORT_OUTAGE_S = 1.0
"""A shorter outage is shown with the longest stall, which the SLO may have hidden."""
INVALID = Cell("invalid trial", None, "bad")


def headline_table(result: RunResult) -> Table:
    """Return the report's main table. A row is omitted if no deployment has a value for
    it.
    """
    rows = [*_throughput(result), *_sweep_latency(result), *_steady_state(result)]
    if experiments := experiments_of(result):
        rows += _failure(result, experiments[0])
        rows += _other_failures(result, experiments[1:])
    rows += _group(
        "By design, not measured",
        _row(result, "Byzantine operators tolerated", _byzantine),
    )
    header = ["", *(target.name for target in result.targets)]
    return Table(header, rows, sortable=False, is_numeric=True)


def _row(
    result: RunResult, label: str, cell: Callable[[TargetResult], Cell | str | None]
) -> Row | None:
    cells = [cell(target) for target in result.targets]
    if all(one is None for one in cells):
        return None
    return [label, *(NOT_AVAILABLE if one is None else one for one in cells)]


def _group(title: str, *rows: Row | None) -> list[Row]:
    found = [row for row in rows if row is not None]
    return [Group(title), *found] if found else []


def _byzantine(target: TargetResult) -> str | None:
    return None if target.descriptor is None else trust_of(target.descriptor).liar


# Table rows on throughput


def _throughput(result: RunResult) -> list[Row]:
    name = quantile_name(result.scenario.sweep_objective.order_quantile)

    def within(latency_ms: float) -> Row | None:
        label = f"{name} within {milliseconds(latency_ms)}"
        return _row(result, label, lambda t: throughput_cell(result, t, latency_ms))

    title = f"Maximum sustained throughput, {result.terms.rate}"
    limits = latency_limits(result)
    if not result.allowance.method:
        title += ", not ranked"
    elif result.allowance.cores < 1:
        limits = limits[-1:]  # A fraction of a core lengthens every latency.
    return _group(
        title,
        *map(within, limits),
        _row(result, "Servers", servers_cell),
        _row(result, "Per server", lambda t: per_server_cell(result, t)),
        _row(result, "Limited by", lambda t: limit_cell(result, t)),
    )


# Table rows on latency and resource use


def _sweep_latency(result: RunResult) -> list[Row]:
    """Return fallback table rows for order latency.

    The rows are needed only if the fixed-rate trials yielded no p99 latency. The values
    come from the search for the maximum throughput, at its first request rate. A sweep
    under a CPU allowance has no comparable latencies.
    """
    knee, first = result.scenario.knee, result.load_names[0]
    p99 = BY_NAME["order_latency_ms_p99"]
    has_p99 = any(values_of(target.at(first), p99) for target in result.measured)
    if knee is None or has_p99 or result.allowance.method:
        return []

    def row(quantile: float, field: str) -> Row | None:
        def cell(target: TargetResult) -> str | None:
            probes = by_rate(target.probes).get(knee.start_sessions_per_s, [])
            values = [getattr(probe, field) for probe in probes if probe.is_valid]
            return number(median(values)) if values and None not in values else None

        label = f"{result.terms.subject} latency {quantile_name(quantile)}, ms"
        return _row(result, label, cell)

    quantile = result.scenario.sweep_objective.order_quantile
    rate = knee.start_sessions_per_s * result.scenario.orders_per_session
    return _group(
        f"At {number(rate)} {result.terms.rate}, the first rate of the sweep",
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
    (metric,) = (m for m in metrics_of(trials[0].workload) if m.name == metric_name)
    values = values_of(trials, metric)
    if not values or len(values) < len(trials):
        return None
    interval = interval_of(trials, metric)
    return number(median(values)) + (f" {bracketed(interval)}" if interval else "")


def metric_cell(target: TargetResult, load: str, metric_name: str) -> str | None:
    """Format a target's median of a metric at a load, or say that the metric was not
    measured.
    """
    if target.unmetered and metric_name in METERED:
        return NOT_MEASURED
    return median_cell(target.at(load), metric_name)


def offered_per_s(trials: Sequence[TrialResult]) -> float:
    """Return the offered load in orders per second, as the median over the trials."""
    return median(t.offered_orders_per_s or t.goodput_orders_per_s for t in trials)


def _steady_state(result: RunResult) -> list[Row]:
    load = (result.shared_loads or result.load_names)[0]
    trials = [trial for target in result.measured for trial in target.at(load)]
    if not trials:
        return []

    def row(name: str) -> Row | None:
        label = f"{result.metrics[name].words}, {result.metrics[name].unit}"
        return _row(result, label, lambda target: metric_cell(target, load, name))

    def count(target: TargetResult) -> Cell | str:
        if valid := len(target.at(load)):
            return str(valid)
        return Cell("0" if target.trials else "not measured", None, "bad")

    counts = {len(target.at(load)) for target in result.targets}
    title = _load_title(result, trials)
    if len(counts) == 1:
        title += f", median of {min(counts)} trials" if min(counts) > 1 else ", 1 trial"
    all_kept_up = result.shared_loads and all(map(kept_up, trials))

    def machine_use(target: TargetResult) -> Cell | None:
        if (share := target.machine_share(load)) is None:
            return None
        tone = "note" * (share > CROWDED_SHARE)
        return Cell(f"{min(share, 1) * 100:.0f} %", None, tone)

    median_row = row("order_latency_ms_p50")
    others = [metric for metric in result.metrics.values() if metric.operation]
    if result.workload.is_builtin and median_row:
        others = []
    return _group(
        title,
        _row(result, "Valid trials", count) if len(counts) > 1 else None,
        None if all_kept_up else row("goodput_orders_per_s"),
        median_row,
        row("order_latency_ms_p99") or row("order_latency_ms_p95"),
        *(row(metric.name) for metric in others),
        _row(result, "Machine's CPU in use", machine_use),
        row("idle_cores"),
        row("cpu_ms_per_order"),
        row("disk_kb_per_order"),
    )


def _load_title(result: RunResult, trials: Sequence[TrialResult]) -> str:
    if not offered_per_s(trials):
        return f"Without {result.terms.many}"
    if not result.shared_loads:
        return "At a share of each target's own maximum"
    varies = not result.scenario.loads and len(result.scenario.arrivals) > 1
    rate = f"{number(offered_per_s(trials))} {result.terms.rate}"
    return f"At {rate}{' on average' * varies}"


KEPT_UP_SHARE = 0.95
"""A deployment keeps up with the load if it completes at least this fraction of the
offered orders. The fraction is below 1 because some orders are still in progress when
the measurement ends.
"""


def kept_up(trial: TrialResult) -> bool:
    """Return whether orders were completed as fast as they were offered."""
    return trial.goodput_orders_per_s >= KEPT_UP_SHARE * trial.offered_orders_per_s


# Table rows on failures


def experiment_name(result: RunResult, experiment: Experiment) -> str:
    """Return a title for a fault experiment, such as "Node failure". The title names
    the load level if the run has several.
    """
    name = FAULT_NAMES[experiment.kind]
    outages = [one for some in experiment.outages.values() for one in some]
    if all(one.fault.role == PLACE for one in outages):
        name = REGION_FAULT_NAMES.get(experiment.kind, name)
    durations = {
        f.duration_s for f in result.scenario.faults if f.kind == experiment.kind
    }
    if len(durations) == 1 and (duration_s := durations.pop()):
        name += f" of {duration_s:g} s"
    if experiment.load_name in result.scenario.fault_trials:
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
        return Cell(f"no {terms_of(outage.trial.workload).client} arrived")
    observed = f"{number(outage.observed_s, 2)} s"
    if outage.is_only_slow:
        return Cell(f"still slow after {observed}", None, "note")
    if outage.seconds is None:
        return Cell(f"no recovery within {observed}", None, "bad")
    if outage.seconds >= SHORT_OUTAGE_S:
        return Cell(seconds(outage.seconds))
    return Cell(f"{seconds(outage.seconds)} ({stall_text(outage)})")


def stall_text(outage: Outage) -> str:
    """Describe the longest stall, or the slowest order if no stall was stored."""
    if outage.longest_stall_s is None:
        noun = terms_of(outage.trial.workload).one
        return f"slowest {noun} {milliseconds(outage.impact.longest_wait_ms)}"
    return f"longest stall {stall_cell(outage)}"


def stall_cell(outage: Outage) -> str | None:
    """Format the longest time without a completed order, if it is known."""
    stall_s = outage.longest_stall_s
    return None if stall_s is None else milliseconds(1000 * stall_s)


def last_affected_cell(outage: Outage) -> str | None:
    """Format the time until the last affected buyer, if the target recovered."""
    if outage.last_affected_s is None:
        return None
    return (
        f"after {seconds(outage.last_affected_s)}" if outage.impact.blocked else "none"
    )


def fault_conditions(experiments: Sequence[Experiment]) -> str:
    """Describe the load and the number of trials, such as "at 16 orders/s, 1 trial"."""
    by_target = [some for one in experiments for some in one.outages.values()]
    rates = [
        o.impact.buyers / max(1.0, o.observed_s) for some in by_target for o in some
    ]
    unit = terms_of(by_target[0][0].trial.workload).rate
    return f"at {number(median(rates), 2)} {unit}, {_trial_count(by_target)}"


def _trial_count(by_target: Sequence[Sequence[Outage]]) -> str:
    counts = {sum(one.trial.is_valid for one in some) for some in by_target} - {0}
    if max(counts, default=1) == 1:
        return "1 trial"
    fewest = f"{min(counts)} to " if len(counts) > 1 else ""
    return f"worst of {fewest}{max(counts)} trials"


def lost_cell(outage: Outage) -> Cell:
    """Return a table cell with the number of acknowledged orders that were lost in a
    fault.
    """
    lost = outage.orders_lost
    if lost is None:
        tone = "note" if outage.trial.not_audited else "bad"
        return Cell(terms_of(outage.trial.workload).unaudited, None, tone)
    return Cell(f"{lost:,}", None, "bad" if lost else "")


def component_name(outage: Outage) -> str:
    """Return the name and role of the component into which the fault was injected."""
    fault = outage.fault
    is_plain = fault.role in ("", PLACE) or fault.component.startswith(fault.role)
    return fault.component if is_plain else f"{fault.role} {fault.component}"


WORST_BY: dict[Callable[[Outage], Cell | str | None], Callable[[Outage], float]] = {
    last_affected_cell: lambda o: math.inf if (s := o.last_affected_s) is None else s,
    stall_cell: lambda o: o.longest_stall_s or 0.0,
    # An unknown loss ranks between no loss and one lost order.
    lost_cell: lambda o: 0.5 if o.orders_lost is None else o.orders_lost,
}
"""The cells that show their own worst trial, which need not have the longest outage."""


def _outage_row(
    result: RunResult,
    experiment: Experiment,
    label: str,
    cell: Callable[[Outage], Cell | str | None],
) -> Row | None:
    figure = WORST_BY.get(cell, lambda _: 0.0)

    def of_target(target: TargetResult) -> Cell | str | None:
        if (outage := experiment.worst(target.name, figure)) is not None:
            return cell(outage)
        if target.name in experiment.outages:
            return INVALID
        faults = (fault for trial in target.trials for fault in trial.faults)
        is_left_out = any(f.not_run and f.kind == experiment.kind for f in faults)
        return NOT_MEASURED if is_left_out and cell is outage_cell else None

    return _row(result, label, of_target)


def _failure(result: RunResult, experiment: Experiment) -> list[Row]:
    def row(label: str, cell: Callable[[Outage], Cell | str | None]) -> Row | None:
        return _outage_row(result, experiment, label, cell)

    shown = [one for name in experiment.outages if (one := experiment.worst(name))]
    windows = {round(one.observed_s) for one in shown}
    title = experiment_name(result, experiment)
    if len(windows) == 1:
        title += f", observed for {min(windows)} s"
    slo, terms = milliseconds(result.scenario.objective.order_latency_ms), result.terms
    unserved, delayed = "Buyers without an order", "Buyers"
    if not result.workload.is_builtin:
        delayed = capitalized(terms.many)
        unserved = f"{delayed} not served"
    if is_shared := _has_shared_load(result, experiment):
        title += f", {fault_conditions([experiment])}"
    else:
        title += f", {_trial_count([*experiment.outages.values()])}"
    return _group(
        title,
        row("Component", component_name),
        None
        if is_shared
        else row(f"Offered {terms.rate}", lambda o: number(offered_per_s([o.trial]))),
        None
        if len(windows) < 2
        else row("Observed for", lambda o: f"{o.observed_s:.0f} s"),
        row("Outage (RTO)", outage_cell),
        row(f"Last affected {terms.client}", last_affected_cell),
        row("Longest stall", stall_cell),
        row("Detection timeout", lambda o: o.detection),
        row(f"Acknowledged {terms.many} lost (RPO)", lost_cell)
        if result.workload.writes
        else None,
        row(unserved, lambda o: _of_buyers(o, o.impact.left)),
        row(
            f"{delayed} delayed over {slo}",
            lambda o: _of_buyers(o, o.impact.blocked - o.impact.left),
        ),
        row(
            f"Slowest completed {terms.one}",
            lambda o: milliseconds(o.impact.longest_wait_ms),
        ),
    )


def _has_shared_load(result: RunResult, experiment: Experiment) -> bool:
    return experiment.load_name in (*result.shared_loads, *result.scenario.fault_trials)


def _of_buyers(outage: Outage, count: int) -> str:
    return f"{count:,} of {outage.impact.buyers:,}"


def _other_failures(result: RunResult, experiments: Sequence[Experiment]) -> list[Row]:
    title = "Outage after other failures"
    loads = {one.load_name for one in experiments}
    is_one_rate = len(loads) == 1 or loads <= {*result.scenario.fault_trials}
    if experiments and is_one_rate and _has_shared_load(result, experiments[0]):
        title += f", {fault_conditions(experiments)}"
    return _group(
        title,
        *(
            _outage_row(result, one, experiment_name(result, one), outage_cell)
            for one in experiments
        ),
    )


def trial_line(trial: TrialResult) -> str:
    """Return the progress line for a valid trial that has just ended."""
    workload, terms = trial.workload, terms_of(trial.workload)
    if trial.counted is None:
        metrics = (m for m in metrics_of(workload) if m.operation in trial.operations)
        if workload.is_builtin:
            read_ms = next((metric.figure(trial) for metric in metrics), None)
            return f"catalogue read p50 {milliseconds(read_ms)}"
        return ", ".join(f"{m.words} {milliseconds(m.figure(trial))}" for m in metrics)
    parts = [f"{number(trial.goodput_orders_per_s)} {terms.rate}"]
    if (p50 := trial.counted.latency.quantiles_ms[0.5]) is not None:
        parts.append(f"p50 {milliseconds(p50)}")
    if trial.not_audited:
        parts.append(terms.unaudited)
    elif trial.orders is None:
        parts.append(f"the {terms.many} could not be read back")
    else:
        acknowledged = terms.count(trial.orders.acknowledged)
        parts.append(f"{len(trial.orders.lost):,} of {acknowledged} lost")
        for kind in ("duplicated", "unexpected"):
            if keys := getattr(trial.orders, kind):
                parts.append(f"{len(keys):,} {kind}")
    return ", ".join(parts)
