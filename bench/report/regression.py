"""The conditions that `chandlery bench gate --against` adds: nothing got worse.

Each gated figure shows the verdict that `analysis/changes.py` gave it. Further
conditions are undecided if the two runs leave too little to compare.
"""

from collections.abc import Sequence

from chandlery.bench.analysis.changes import (
    METRIC_NAME_BY_ALIAS as METRIC_NAME_BY_ALIAS,
)
from chandlery.bench.analysis.changes import (
    Doubt,
    FigureChange,
    figure_changes,
    pair_targets,
    primary_names,
    unpaired_targets,
)
from chandlery.bench.analysis.changes import (
    requires_equivalence as requires_equivalence,
)
from chandlery.bench.analysis.comparison import Outcome
from chandlery.bench.analysis.headline import Quantity
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import estimate_trials_needed
from chandlery.bench.errors import BenchError, ExitCode
from chandlery.bench.report.changes import format_figure
from chandlery.bench.report.condition import TOO_FEW_TRIALS_PHRASE, PassFailCondition
from chandlery.bench.report.difference import (
    have_same_workload,
    metric_difference,
    metric_label,
)
from chandlery.bench.report.fitting import unequal_rate_advice
from chandlery.bench.results.document import format_count, format_number
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.scenario import SHIPPED_SCENARIOS_DIR, Scenario

HOLDS_BY_OUTCOME = {
    Outcome.BETTER: True,
    Outcome.NOT_DISTINGUISHED: True,
    Outcome.UNDECIDED: None,
    Outcome.WORSE: False,
}
NEED_BY_PRIMARY_METRIC = {
    "place_order_latency_ms": "a trial with enough operations for a median",
    "browse_latency_ms": "a trial with enough reads for a median",
    "cpu_ms_per_order": "a target whose servers all run under chandlery",
    "availability_rto_s": "a trial in which a [[fault]] was injected",
}
METRICS_OF_LOCAL_TARGETS = ("cpu_ms_per_order", "availability_rto_s")
"""The `primary` metrics that need control of the target's processes."""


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
        elif not any(map(_could_show_regression, own)):
            detail = "nothing was compared; record a new baseline"
            conditions.append(_undecided(f"{target.name} no worse", detail))
        conditions += [
            PassFailCondition(
                _condition_name(result, change),
                HOLDS_BY_OUTCOME[change.outcome],
                describe_change(result, change),
                ExitCode.CHECK_FAILED,
            )
            for change in own
            if change.is_gated and change.outcome is not None
        ]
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
        if change.outcome is None and change.is_gated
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


def _could_show_regression(change: FigureChange) -> bool:
    """Return whether a comparison says anything about speed or availability."""
    return (
        change.is_gated
        and change.quantity not in (Quantity.LOST_WRITES, Quantity.ERROR_RATE)
        and change.outcome is not None
        and not change.has_unlimited_error
    )


def _unmeasured_primary_metrics(
    result: RunResult, changes: Sequence[FigureChange]
) -> list[str]:
    # The run's own conditions already require an audit that found no loss.
    measured = {"orders_lost"}
    for change in changes:
        if change.after is not None:
            measured |= primary_names(result, change)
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


def _condition_name(result: RunResult, change: FigureChange) -> str:
    label = change.label
    if change.metric is not None:
        label = metric_label(result.workload, change.metric) or change.metric.name
        label += f", {change.load_name} load"
    return f"{change.target} no worse: {label}"


def describe_change(result: RunResult, change: FigureChange) -> str:
    """Return a figure's two values, and the evidence for its verdict."""
    if change.doubt is Doubt.MISSING:
        return "measured only in the baseline, although the scenario is the same"
    before = format_figure(change.before, change.unit)
    after = format_figure(change.after, change.unit)
    evidence = _describe_evidence(result, change)
    return f"{before}, now {after}" + (f"; {evidence}" if evidence else "")


def _describe_evidence(result: RunResult, change: FigureChange) -> str:
    if change.doubt is Doubt.FAULT_NOT_JUDGED:
        return (
            "in a trial, the target was overloaded before the fault, or the load "
            "generator reached its limit"
        )
    if change.doubt is Doubt.INEXACT:
        if change.quantity is Quantity.DOWNTIME:
            return "observed for less than the baseline's downtime; raise fault.hold_s"
        return "much lower, but something other than the target may have limited it"
    difference = metric_difference(result, change)
    if difference is None or not requires_equivalence(result.scenario):
        return _describe_outcome(change)
    if change.doubt is None:
        return difference.verdict_text
    count = difference.min_trial_count
    margin = result.scenario.trials.equivalence_ratio
    needed = estimate_trials_needed(difference.verdict, count, margin)
    about = "" if difference.verdict.interval is None else "about "
    return (
        f"{difference.verdict_text}; {TOO_FEW_TRIALS_PHRASE} "
        f"{format_count(count, 'trial')}, it takes {about}{needed} in both runs"
    )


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
