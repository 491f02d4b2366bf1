"""The conditions that `chandlery bench gate --against` adds: nothing got worse.

The gate checks the headline figures, each median latency and the scenario's `primary`
metrics. A figure fails if it is worse. Otherwise it holds, and says how large a
regression the noise could hide. If the scenario plans enough trials for a confidence
interval at every load, the trials' metrics must pass a test of equivalence too.
"""

from collections.abc import Iterator, Sequence

from chandlery.bench.analysis.comparison import Outcome
from chandlery.bench.analysis.headline import Quantity
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    CONFIDENCE_INTERVAL_TRIALS_MIN,
    ComparisonOutcome,
    estimate_trials_needed,
)
from chandlery.bench.errors import BenchError, ExitCode
from chandlery.bench.report.changes import (
    FigureChange,
    figure_changes,
    format_figure,
    pair_targets,
    unpaired_targets,
)
from chandlery.bench.report.condition import TOO_FEW_TRIALS_PHRASE, PassFailCondition
from chandlery.bench.report.difference import (
    MetricDifference,
    have_same_workload,
    metric_difference,
    metric_label,
)
from chandlery.bench.report.fitting import unequal_rate_advice
from chandlery.bench.results.document import format_count, format_number
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.scenario import (
    SHIPPED_SCENARIOS_DIR,
    Scenario,
    get_load_levels,
)
from chandlery.bench.workload.variants import base_target_name

METRIC_NAME_BY_ALIAS = {
    "place_order_latency_ms": "order_latency_ms_p50",
    "browse_latency_ms": "browse_latency_ms_p50",
    "goodput_orders_per_s": "goodput_orders_per_s",
    "cpu_ms_per_order": "cpu_ms_per_order",
}
"""The metric of the trials that a name in a scenario's `primary` list stands for."""
NEED_BY_PRIMARY_METRIC = {
    "place_order_latency_ms": "a trial with enough operations for a median",
    "browse_latency_ms": "a trial with enough reads for a median",
    "cpu_ms_per_order": "a target whose servers all run under chandlery",
    "availability_rto_s": "a trial in which a [[fault]] was injected",
}
METRICS_OF_LOCAL_TARGETS = ("cpu_ms_per_order", "availability_rto_s")
"""The `primary` metrics that need control of the target's processes."""


def requires_equivalence(scenario: Scenario) -> bool:
    """Return whether a scenario plans a confidence interval at every load."""
    return all(
        (load.trials or scenario.trials.count) >= CONFIDENCE_INTERVAL_TRIALS_MIN
        for load in get_load_levels(scenario)
    )


def regression_conditions(
    result: RunResult, baseline: RunResult
) -> list[PassFailCondition]:
    """Return the conditions that a run is no worse than its baseline."""
    if not have_same_workload(baseline, result):
        old, new = (", ".join(run.workload.counted) for run in (baseline, result))
        raise BenchError(
            f"the two runs are of different workloads: the baseline counts {old}, and "
            f"this run {new}; record a new baseline"
        )
    changes = figure_changes(baseline, result)
    if not (pairs := pair_targets(baseline, result)):
        detail = "nothing was compared, because the runs share no target"
        return [_undecided("no worse", detail)]
    conditions = []
    # A slower version gets a lighter load, which must not hide that it is slower.
    if advice := unequal_rate_advice(baseline, result):
        conditions.append(_undecided("equal load", advice))
    for earlier, target in pairs:
        own = [change for change in changes if change.target == target.name]
        if not all(any(t.is_valid for t in one.trials) for one in (earlier, target)):
            detail = "one of the two runs has no valid trial of it to compare"
            conditions.append(_undecided(f"{target.name} no worse", detail))
        elif not any(_could_show_regression(result, change) for change in own):
            detail = "nothing was compared; record a new baseline"
            conditions.append(_undecided(f"{target.name} no worse", detail))
        conditions += _figure_conditions(result, own)
        is_repetition = result.scenario.source == baseline.scenario.source and (
            base_target_name(earlier.name) == base_target_name(target.name)
        )
        if is_repetition:
            conditions += _missing_figure_conditions(result, own)
        for metric in _unmeasured_primary_metrics(result, own):
            if target.trials and not _why_not_applicable(result, target, metric):
                need = NEED_BY_PRIMARY_METRIC.get(metric, "a valid trial")
                detail = f"not measured; this `primary` metric needs {need}"
                name = f"{target.name} no worse: {metric}"
                conditions.append(_undecided(name, detail))
    return conditions


def skipped_comparisons(result: RunResult, baseline: RunResult) -> list[str]:
    """Return a line for each target or figure that the gate could not compare."""
    changes = figure_changes(baseline, result)
    lines = [
        f"{change.target}, {change.label}: {change.why_not_compared}"
        for change in changes
        if change.outcome is None and _is_checked(result, change)
    ]
    for _, target in pair_targets(baseline, result):
        own = [change for change in changes if change.target == target.name]
        lines += [
            f"{target.name}, {metric}: {reason}"
            for metric in _unmeasured_primary_metrics(result, own)
            if (reason := _why_not_applicable(result, target, metric))
        ]
    unpaired = unpaired_targets(baseline, result)
    return lines + [f"{name}: only one of the runs has it" for name in unpaired]


def _undecided(name: str, detail: str) -> PassFailCondition:
    return PassFailCondition(name, None, detail, ExitCode.INVALID_MEASUREMENT)


def _missing_figure_conditions(
    result: RunResult, changes: Sequence[FigureChange]
) -> Iterator[PassFailCondition]:
    """Yield an undecided condition for each headline latency or downtime that only the
    baseline has. The run's own conditions already require its peaks and its audit.
    """
    required = (Quantity.LATENCY, Quantity.DOWNTIME)
    for change in changes:
        if change.after is None and change.quantity in required:
            detail = "measured only in the baseline, although the scenario is the same"
            yield _undecided(_condition_name(result, change), detail)


def _primary_names(result: RunResult, change: FigureChange) -> set[str]:
    """Return the names in the scenario's `primary` list that stand for a figure."""
    names = set()
    if change.quantity is Quantity.DOWNTIME:
        names.add("availability_rto_s")
    if metric := change.metric:
        names |= {a for a, name in METRIC_NAME_BY_ALIAS.items() if name == metric.name}
        workload = result.workload
        operation = metric.operation_name or workload.counted[0]
        is_read = operation not in workload.write_operation_names
        if is_read and _is_median_latency(change):
            names.add("browse_latency_ms")
    return names & {*result.scenario.primary}


def _is_median_latency(change: FigureChange) -> bool:
    return change.metric is not None and change.metric.name.endswith("latency_ms_p50")


def _is_checked(result: RunResult, change: FigureChange) -> bool:
    return bool(
        change.quantity or _is_median_latency(change) or _primary_names(result, change)
    )


def _could_show_regression(result: RunResult, change: FigureChange) -> bool:
    """Return whether a comparison says anything about speed or availability."""
    if change.comparison is None or change.quantity is Quantity.LOST_WRITES:
        return False
    return _is_checked(result, change) and (
        change.comparison.outcome is not Outcome.NOT_DISTINGUISHED
        or change.comparison.could_be_as_bad_as is not None
    )


def _unmeasured_primary_metrics(
    result: RunResult, changes: Sequence[FigureChange]
) -> list[str]:
    # The run's own conditions already require an audit that found no loss.
    measured = {"orders_lost"}
    for change in changes:
        if change.after is not None:
            measured |= _primary_names(result, change)
    return [name for name in result.scenario.primary if name not in measured]


def _why_not_applicable(result: RunResult, target: TargetResult, metric: str) -> str:
    """Return why an unmeasured `primary` metric was not meant for a target, or ""."""
    if (
        metric in METRICS_OF_LOCAL_TARGETS
        and target.name in result.typed_manifest.external_targets
        and _has_shipped_primary_metrics(result.scenario)
    ):
        return "a shipped scenario cannot measure it on an external target"
    has_faults = any(other.fault_trials for other in result.targets)
    if metric == "availability_rto_s" and has_faults and not target.fault_trials:
        return "the scenario's faults are for other targets"
    return ""


def _has_shipped_primary_metrics(scenario: Scenario) -> bool:
    path = SHIPPED_SCENARIOS_DIR / f"{scenario.name}.toml"
    return path.is_file() and load_scenario(path).primary == scenario.primary


def _figure_conditions(
    result: RunResult, changes: Sequence[FigureChange]
) -> Iterator[PassFailCondition]:
    """Yield the conditions on the comparable figures of one target."""
    has_primary_metric = any(c.metric and _primary_names(result, c) for c in changes)
    for change in changes:
        if change.outcome is None:
            continue
        is_checked = _is_checked(result, change)
        holds: bool | None = not (is_checked and change.outcome is Outcome.WORSE)
        verdict = _describe_outcome(change)
        if holds and change.is_worse_at_face_value:
            holds = None
            verdict = (
                "observed for less than the baseline's downtime; raise fault.hold_s"
                if change.quantity is Quantity.DOWNTIME
                else "much lower, but something other than the target may have "
                "limited it"
            )
        is_strict = holds and requires_equivalence(result.scenario)
        if is_strict and (difference := metric_difference(result, change)):
            is_no_worse, reason = _test_equivalence(result, difference)
            is_required = _primary_names(result, change) or not has_primary_metric
            if is_no_worse is not None or is_required:
                holds, verdict, is_checked = is_no_worse, reason, True
        if is_checked:
            before = format_figure(change.before, change.unit)
            after = format_figure(change.after, change.unit)
            detail = f"{before}, now {after}" + (f"; {verdict}" if verdict else "")
            name = _condition_name(result, change)
            yield PassFailCondition(name, holds, detail, ExitCode.CHECK_FAILED)


def _condition_name(result: RunResult, change: FigureChange) -> str:
    label = change.label
    if change.metric is not None:
        label = metric_label(result.workload, change.metric) or change.metric.name
        label += f", {change.load_name} load"
    return f"{change.target} no worse: {label}"


def _describe_outcome(change: FigureChange) -> str:
    """Say that a figure is better or worse, or which regression could be hidden."""
    comparison = change.comparison
    assert comparison is not None
    if comparison.outcome is not Outcome.NOT_DISTINGUISHED:
        ratio = f"{format_number(comparison.ratio)} times, " if comparison.ratio else ""
        return f"{ratio}{comparison.outcome}"
    if change.quantity is Quantity.LOST_WRITES:
        return ""
    if comparison.could_be_as_bad_as is None:
        return "could have missed a regression of any size"
    worst = f"{format_number(comparison.could_be_as_bad_as)} {change.unit}"
    if change.before is not None and change.before.value:
        percent = 100 * (comparison.could_be_as_bad_as / change.before.value - 1)
        worst += f" ({percent:+.0f} %)"
    return f"could have missed a regression to {worst}"


def _test_equivalence(
    result: RunResult, difference: MetricDifference
) -> tuple[bool | None, str]:
    """Return whether a metric is shown to be no worse, and the evidence.

    The test fails if the metric is significantly worse. It holds if the metric is shown
    to be better or within the scenario's equivalence margin. Otherwise it is undecided.
    """
    verdict = difference.verdict
    margin = result.scenario.trials.equivalence_ratio
    if difference.is_worse:
        return False, difference.verdict_text
    if verdict.interval is not None:
        worst = verdict.interval.high
        if difference.metric.more_is_better:
            worst = 1 / verdict.interval.low if verdict.interval.low else margin + 1
        if worst <= margin or verdict.outcome is not ComparisonOutcome.NOT_SIGNIFICANT:
            return True, difference.verdict_text
    needed = estimate_trials_needed(verdict, difference.min_trial_count, margin)
    return None, (
        f"{difference.verdict_text}; {TOO_FEW_TRIALS_PHRASE} "
        f"{format_count(difference.min_trial_count, 'trial')}, it takes "
        f"{'about ' if verdict.interval is not None else ''}{needed} in both runs"
    )
