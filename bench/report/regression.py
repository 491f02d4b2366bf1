"""Words the conditions that `chandlery bench gate --against` adds."""

from chandlery.bench.analysis.comparing.baseline import Gap, RunComparison
from chandlery.bench.analysis.comparing.changes import (
    Doubt,
    FigureChange,
    requires_equivalence,
)
from chandlery.bench.analysis.comparing.comparison import Outcome
from chandlery.bench.analysis.headline import Quantity
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.errors import BenchError
from chandlery.bench.report.changes import format_figure
from chandlery.bench.report.condition import TOO_FEW_TRIALS_PHRASE, PassFailCondition
from chandlery.bench.report.fitting import unequal_rate_advice
from chandlery.bench.report.ratios import ratio_text
from chandlery.bench.results.document import format_count, format_number
from chandlery.common.commands import ExitCode

HOLDS_BY_OUTCOME = {
    Outcome.BETTER: True,
    Outcome.NOT_DISTINGUISHED: True,
    Outcome.UNDECIDED: None,
    Outcome.WORSE: False,
}
DETAIL_BY_GAP = {
    Gap.NO_VALID_TRIAL: "one of the two runs has no valid trial of it to compare",
    Gap.NOTHING_COMPARED: "nothing was compared; record a new baseline",
}
NEED_BY_PRIMARY_METRIC = {
    "place_order_latency_ms": "a trial with enough operations for a median",
    "browse_latency_ms": "a trial with enough reads for a median",
    "cpu_ms_per_order": "a target whose servers all run under chandlery",
    "availability_rto_s": "a trial in which a [[fault]] was injected",
}


def regression_conditions(comparison: RunComparison) -> list[PassFailCondition]:
    """Return the conditions that a run is no worse than its baseline."""
    before, after = comparison.before, comparison.after
    if not comparison.has_same_workload:
        old, new = (", ".join(run.workload.counted) for run in (before, after))
        raise BenchError(
            f"the two runs are of different workloads: the baseline counts {old}, and "
            f"this run {new}; record a new baseline"
        )
    if not comparison.targets:
        detail = "nothing was compared, because the runs share no target"
        return [_undecided("no worse", detail)]
    conditions = []
    # A slower version gets a lighter load, which must not hide that it is slower.
    if advice := unequal_rate_advice(before, after):
        conditions.append(_undecided("equal load", advice))
    for target in comparison.targets:
        name = f"{target.name} no worse"
        if target.gap is not None:
            conditions.append(_undecided(name, DETAIL_BY_GAP[target.gap]))
        conditions += [
            PassFailCondition(
                f"{name}: {_figure_name(after, change)}",
                HOLDS_BY_OUTCOME[change.outcome],
                describe_change(after, change),
                ExitCode.CHECK_FAILED,
                needs_more_trials=change.trials_needed is not None,
            )
            for change in target.changes
            if change.is_gated and change.outcome is not None
        ]
        for metric in target.missing_metrics:
            need = NEED_BY_PRIMARY_METRIC.get(metric, "a valid trial")
            detail = f"not measured; this `primary` metric needs {need}"
            conditions.append(_undecided(f"{name}: {metric}", detail))
    return conditions


def skipped_comparisons(comparison: RunComparison) -> list[str]:
    """Return a line for each target or figure that the gate could not compare."""
    lines = [
        f"{change.target}, {change.label}: {change.why_not_compared}"
        for change in comparison.changes
        if change.outcome is None and change.is_gated
    ]
    lines += [
        f"{target.name}, {metric}: {reason}"
        for target in comparison.targets
        for metric, reason in target.inapplicable_metrics.items()
    ]
    unpaired = comparison.unpaired_targets
    return lines + [f"{name}: only one of the runs has it" for name in unpaired]


def _undecided(name: str, detail: str) -> PassFailCondition:
    return PassFailCondition(name, None, detail, ExitCode.INVALID_MEASUREMENT)


def _figure_name(run: RunSetup, change: FigureChange) -> str:
    if change.metric is None:
        return change.label
    label = change.metric.label if run.workload.file else change.metric.name
    return f"{label}, {change.load_name} load"


def describe_change(run: RunSetup, change: FigureChange) -> str:
    """Return a figure's two values, and the evidence for its verdict."""
    if change.doubt is Doubt.MISSING:
        return "measured only in the baseline, although the scenario is the same"
    before = format_figure(change.before, change.unit)
    after = format_figure(change.after, change.unit)
    evidence = _describe_evidence(run, change)
    return f"{before}, now {after}" + (f"; {evidence}" if evidence else "")


def _describe_evidence(run: RunSetup, change: FigureChange) -> str:
    if change.doubt is Doubt.FAULT_NOT_JUDGED:
        return (
            "in a trial, the target was overloaded before the fault, or the load "
            "generator reached its limit"
        )
    if change.doubt is Doubt.INEXACT:
        if change.quantity is Quantity.DOWNTIME:
            return "observed for less than the baseline's downtime; raise fault.hold_s"
        return "much lower, but something other than the target may have limited it"
    if change.ratio is None or not requires_equivalence(run.scenario):
        return _describe_outcome(change)
    text = ratio_text(change.ratio, change.outcome is Outcome.WORSE)
    if change.trials_needed is None:
        return text
    about = "" if change.ratio.interval is None else "about "
    return (
        f"{text}; {TOO_FEW_TRIALS_PHRASE} {format_count(change.trial_count, 'trial')}, "
        f"it takes {about}{change.trials_needed} in both runs"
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
