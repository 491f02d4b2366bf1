"""Gives each figure of a run its one verdict against a baseline.

    for change in figure_changes(before, after):
        print(change.target, change.label, change.outcome, change.is_gated)

`chandlery bench diff`, `gate` and `reproduce` only display these verdicts. The two
results may also be two variants from the same run.

`comparison.py` decides whether two figures differ. A figure that does not differ is
undecided if missing evidence could hide a regression (`Doubt`).
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from chandlery.bench.analysis.comparing.comparison import (
    Comparison,
    Figure,
    Outcome,
    compare,
    compare_medians,
)
from chandlery.bench.analysis.comparing.statistics import (
    CONFIDENCE_INTERVAL_TRIALS_MIN,
    MedianComparison,
    estimate_trials_needed,
    median_ratio_interval,
)
from chandlery.bench.analysis.failures.grouping import unjudged_outcomes
from chandlery.bench.analysis.headline import (
    Quantity,
    headline_figures,
    main_latency,
    metric_figure,
)
from chandlery.bench.analysis.metrics import Metric
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.workload.scenario import Scenario, get_load_levels
from chandlery.bench.workload.variants import base_target_name

SETTING_LENGTH_MAX = 60
"""A setting with a longer value, such as a daily curve, is named without it."""
METRIC_NAME_BY_ALIAS = {
    "place_order_latency_ms": "order_latency_ms_p50",
    "browse_latency_ms": "browse_latency_ms_p50",
    "goodput_orders_per_s": "goodput_orders_per_s",
    "cpu_ms_per_order": "cpu_ms_per_order",
}
"""The metric of the trials that a name in a scenario's `primary` list stands for."""


class Doubt(Enum):
    """Why a figure is undecided."""

    MISSING = auto()
    """The same scenario and target no longer yield the figure."""
    INEXACT = auto()
    """The figure would be worse if it were exact. It is either a lower bound, or a
    downtime whose end was not observed.
    """
    FAULT_NOT_JUDGED = auto()
    """The figure leaves out a trial whose failures cannot be blamed on its fault."""
    TOO_FEW_TRIALS = auto()
    """The scenario requires equivalence, which the confidence interval does not show.
    """


@dataclass(frozen=True, slots=True)
class FigureChange:
    """One figure of one target, before and after. At least one run measured it."""

    target: str
    key: str
    label: str
    unit: str
    quantity: Quantity | None = None
    """What a headline figure measures. It is None for the other figures."""
    metric: Metric | None = None
    load_name: str = ""
    before: Figure | None = None
    after: Figure | None = None
    comparison: Comparison | None = None
    doubt: Doubt | None = None
    is_gated: bool = False
    """Whether a verdict of worse or undecided shuts the gate."""
    ratio: MedianComparison | None = None
    """The ratio with its confidence interval, for a comparable metric of the trials."""
    trials_needed: int | None = None
    """An estimate of the trials that would decide, if there are too few."""

    @property
    def trial_count(self) -> int:
        """The smaller of the two runs' numbers of measurements."""
        figures = self.before, self.after
        return min(len(figure.measurements) if figure else 0 for figure in figures)

    @property
    def outcome(self) -> Outcome | None:
        """The verdict, or None if the figures are not comparable."""
        if self.doubt is not None:
            return Outcome.UNDECIDED
        if self.comparison is None or self.comparison.differing_conditions:
            return None
        return self.comparison.outcome

    @property
    def has_unlimited_error(self) -> bool:
        """Whether the measurements could not have shown a change of any size."""
        return (
            self.comparison is not None
            and self.outcome is Outcome.NOT_DISTINGUISHED
            and self.comparison.could_be_as_bad_as is None
        )

    @property
    def is_median_latency(self) -> bool:
        """Whether the figure is the median latency of some operations."""
        return self.metric is not None and self.metric.name.endswith("latency_ms_p50")

    @property
    def is_tail_latency(self) -> bool:
        """Whether the figure is a high percentile of the latency."""
        return self.metric is not None and self.metric.is_tail_latency

    @property
    def why_not_compared(self) -> str:
        """The missing measurement or the settings that differ, or else ""."""
        if self.before is None:
            return "not measured in the baseline"
        if self.after is None or self.comparison is None:
            return "measured only in the baseline"
        reasons = []
        for key in self.comparison.differing_conditions:
            old = _format_setting(self.before.conditions[key])
            new = _format_setting(self.after.conditions[key])
            is_short = max(len(old), len(new)) <= SETTING_LENGTH_MAX
            values = f" from {old} to {new}" if is_short else ""
            reasons.append(f"{key} changed{values}")
        return "; ".join(reasons)


def is_same_run(before: RunResult, after: RunResult) -> bool:
    """Return whether two results were measured together, as variants are."""
    return all(
        before.manifest[key] == after.manifest[key] for key in ("run", "started_at")
    )


def pair_targets(
    before: RunResult, after: RunResult
) -> list[tuple[TargetResult, TargetResult]]:
    """Pair each later target with the earlier one of its name, or else with the only
    variant of its topology. Two single targets from one run are always a pair.
    """
    if is_same_run(before, after) and len(before.targets) == len(after.targets) == 1:
        return [(before.targets[0], after.targets[0])]
    pairs = []
    for target in after.targets:
        base_name = base_target_name(target.name)
        matches = [t for t in before.targets if t.name == target.name] or [
            t for t in before.targets if base_target_name(t.name) == base_name
        ]
        if len(matches) == 1:
            pairs.append((matches[0], target))
    return pairs


def unpaired_targets(before: RunResult, after: RunResult) -> list[str]:
    """Return the names of the targets that have no counterpart in the other run."""
    names = {target.name for target in [*before.targets, *after.targets]}
    paired = {target.name for pair in pair_targets(before, after) for target in pair}
    return sorted(names - paired)


def requires_equivalence(scenario: Scenario) -> bool:
    """Return whether a scenario plans a confidence interval at every load."""
    return all(
        (load.trials or scenario.trials.count) >= CONFIDENCE_INTERVAL_TRIALS_MIN
        for load in get_load_levels(scenario)
    )


def primary_names(result: RunResult, change: FigureChange) -> set[str]:
    """Return the names in the scenario's `primary` list that stand for a figure."""
    names = set()
    if change.quantity is Quantity.DOWNTIME:
        names.add("availability_rto_s")
    if metric := change.metric:
        names |= {a for a, name in METRIC_NAME_BY_ALIAS.items() if name == metric.name}
        workload = result.workload
        operation = metric.operation_name or workload.counted[0]
        is_read = operation not in workload.write_operation_names
        if is_read and change.is_median_latency:
            names.add("browse_latency_ms")
    return names & {*result.scenario.primary}


def figure_changes(before: RunResult, after: RunResult) -> list[FigureChange]:
    """Judge the headline figures and the trials' metrics of each pair of targets."""
    changes = []
    for old_target, new_target in pair_targets(before, after):
        paired = _paired_figures(
            _measured_figures(before, old_target),
            _measured_figures(after, new_target),
            new_target.name,
        )
        is_repetition = before.scenario.source == after.scenario.source and (
            base_target_name(old_target.name) == base_target_name(new_target.name)
        )
        must_be_equivalent = _keys_that_must_be_equivalent(after, paired)
        has_unjudged_fault = bool(unjudged_outcomes(new_target))
        for change in paired:
            judged = _with_comparison(before, after, change)
            if is_repetition and _is_missing(judged):
                judged = replace(judged, doubt=Doubt.MISSING)
            elif has_unjudged_fault and _may_hide_worse_fault(judged):
                judged = replace(judged, doubt=Doubt.FAULT_NOT_JUDGED)
            elif change.key in must_be_equivalent and _may_exceed_margin(after, judged):
                judged = _with_too_few_trials(after, judged)
            changes.append(replace(judged, is_gated=_is_gated(after, judged)))
    return changes


def _with_too_few_trials(result: RunResult, change: FigureChange) -> FigureChange:
    assert change.ratio is not None, "the figure is a metric that was compared"
    margin = result.scenario.trials.equivalence_ratio
    needed = estimate_trials_needed(change.ratio, change.trial_count, margin)
    return replace(change, doubt=Doubt.TOO_FEW_TRIALS, trials_needed=needed)


def _paired_figures(
    old: dict[str, FigureChange], new: dict[str, FigureChange], target: str
) -> list[FigureChange]:
    changes = [
        replace(change, before=old[key].after if key in old else None)
        for key, change in new.items()
    ]
    return changes + [
        replace(change, target=target, before=change.after, after=None)
        for key, change in old.items()
        if key not in new
    ]


def _with_comparison(
    before: RunResult, after: RunResult, change: FigureChange
) -> FigureChange:
    figure, reference = change.after, change.before
    if figure is None or reference is None:
        return change
    # A scenario that requires equivalence asks for differences far below the drift, so
    # it is meant for variants or a dedicated machine.
    is_strict = (
        change.metric is not None
        and requires_equivalence(after.scenario)
        and change.trial_count >= CONFIDENCE_INTERVAL_TRIALS_MIN
    )
    may_drift = not (is_strict or is_same_run(before, after))
    margin = after.scenario.trials.equivalence_ratio
    comparison = compare(figure, reference, between_runs=may_drift, margin=margin)
    exact = replace(figure, is_lower_bound=False, observed_up_to=math.inf)
    at_face_value = compare(exact, reference, between_runs=may_drift, margin=margin)
    is_inexact = (
        at_face_value.outcome is Outcome.WORSE
        and comparison.outcome is not Outcome.WORSE
    )
    doubt = Doubt.INEXACT if is_inexact else None
    ratio = None
    if change.metric is not None and not comparison.differing_conditions:
        ratio = compare_medians(
            figure, reference, between_runs=may_drift, margin=margin
        )
    return replace(change, comparison=comparison, doubt=doubt, ratio=ratio)


def _is_missing(change: FigureChange) -> bool:
    """Return whether only the baseline has a median latency or a downtime. The run's
    own verdict already requires its peaks and its audit.
    """
    is_required = change.is_median_latency or change.quantity is Quantity.DOWNTIME
    return is_required and change.after is None


def _may_hide_worse_fault(change: FigureChange) -> bool:
    return (
        change.quantity is Quantity.DOWNTIME
        and change.before is not None
        and change.outcome is not Outcome.WORSE
    )


def _keys_that_must_be_equivalent(
    result: RunResult, changes: Sequence[FigureChange]
) -> set[str]:
    """Return the `primary` metrics of the trials, or all if the scenario names none."""
    if not requires_equivalence(result.scenario):
        return set()
    metrics = [change for change in changes if change.metric is not None]
    primary = [change for change in metrics if primary_names(result, change)]
    return {change.key for change in primary or metrics}


def _may_exceed_margin(result: RunResult, change: FigureChange) -> bool:
    """Return whether a figure that was not distinguished may be worse by more than the
    scenario's `equivalence_ratio`.
    """
    if change.outcome is not Outcome.NOT_DISTINGUISHED:
        return False
    assert change.before is not None, "the figures were compared"
    assert change.after is not None, "the figures were compared"
    old, new = change.before.measurements, change.after.measurements
    if change.after.more_is_better:
        old, new = new, old
    worsening = median_ratio_interval(new, old)
    margin = result.scenario.trials.equivalence_ratio
    return worsening is None or worsening.high > margin


def _is_gated(result: RunResult, change: FigureChange) -> bool:
    if change.quantity or change.is_median_latency or primary_names(result, change):
        return True
    return requires_equivalence(result.scenario) and change.outcome is not None


def _measured_figures(
    result: RunResult, target: TargetResult
) -> dict[str, FigureChange]:
    """Return a target's figures by key, as changes that have only their `after`."""
    by_load_and_metric = {}
    for load in result.load_level_names:
        for metric in result.compared_metrics:
            if figure := metric_figure(result, target, load, metric):
                by_load_and_metric[load, metric] = FigureChange(
                    target.name,
                    f"{metric.name}/{load}",
                    _metric_label(result, load, metric),
                    metric.unit,
                    metric=metric,
                    load_name=load,
                    after=figure,
                )
    changes = []
    for key, headline in headline_figures(result, target).items():
        change = FigureChange(
            target.name, key, "", headline.unit, after=headline.figure
        )
        if headline.quantity is Quantity.LATENCY and (main := main_latency(result)):
            change = by_load_and_metric.pop(main)
        changes.append(
            replace(change, label=headline.label, quantity=headline.quantity)
        )
    return {change.key: change for change in [*changes, *by_load_and_metric.values()]}


def _metric_label(result: RunResult, load: str, metric: Metric) -> str:
    return f"{metric.label} ({load})" if result.scenario.loads else metric.label


def _format_setting(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value)
