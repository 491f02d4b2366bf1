"""Computes ratios between the metrics of two benchmarked deployments. Ratios are formed
only at load levels where both deployments received the same request rate.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations

from chandlery.bench.analysis.comparison import Outcome, compare
from chandlery.bench.analysis.metrics import Metric, figure_of_metric, metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import (
    ComparisonOutcome,
    MedianComparison,
    MedianInterval,
    compare_medians,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    ReportCell,
    ReportRow,
    ReportTable,
    format_number,
)

COMPARISON_OUTCOME_LABELS = {
    outcome: outcome.value for outcome in ComparisonOutcome
} | {
    ComparisonOutcome.NOT_SIGNIFICANT: "not significant",
    ComparisonOutcome.TOO_FEW_TRIALS: "too few trials",
}
"""The text that the report shows for each outcome of a statistical comparison."""


@dataclass(frozen=True, slots=True)
class TargetComparison:
    """A comparison of one metric between two deployments at one load level. The ratio
    is the value of `numerator_target` divided by the value of `denominator_target`.
    """

    load_name: str
    metric: Metric
    numerator_target: TargetResult
    denominator_target: TargetResult
    verdict: MedianComparison
    trial_counts: tuple[int, int]


def direction_of_ratio(metric: Metric, outcome: Outcome) -> ComparisonOutcome:
    """Return whether a metric's ratio is above or below 1, given its verdict."""
    if outcome not in (Outcome.BETTER, Outcome.WORSE):
        return ComparisonOutcome.NOT_SIGNIFICANT
    is_higher = (outcome is Outcome.BETTER) == metric.more_is_better
    return ComparisonOutcome.HIGHER if is_higher else ComparisonOutcome.LOWER


def compare_targets(
    result: RunResult, load: str, metric: Metric, sides: tuple[str, str]
) -> TargetComparison:
    """Compare one metric of the two deployments named in `sides`."""
    by_name = {target.name: target for target in result.targets}
    left = by_name[sides[0]]
    right = by_name[sides[1]]
    left_values = metric_values(left.valid_trials_at(load), metric)
    right_values = metric_values(right.valid_trials_at(load), metric)
    margin = result.scenario.trials.equivalence_ratio
    verdict = compare_medians(
        left_values, right_values, margin, result.comparison_count
    )
    # The confidence interval decides only whether the targets are equivalent.
    if verdict.interval and verdict.outcome is not ComparisonOutcome.EQUIVALENT:
        figures = (figure_of_metric(metric, v) for v in (left_values, right_values))
        outcome = compare(*figures, margin=margin).outcome
        verdict = replace(verdict, outcome=direction_of_ratio(metric, outcome))
    return TargetComparison(
        load, metric, left, right, verdict, (len(left_values), len(right_values))
    )


def comparable_metrics(result: RunResult, load: str) -> list[Metric]:
    """Return the metrics by which targets can be compared at a load."""
    is_busy = result.is_machine_busy(load)
    metrics = result.compared_metrics
    return [m for m in metrics if not (is_busy and "latency" in m.name)]


def pairwise_comparisons(result: RunResult) -> Iterator[TargetComparison]:
    """Yield a comparison for every pair of deployments, every metric and every load
    level that they share. In each ratio, the deployment that is listed later is the
    numerator. Latencies are left out at a load at which the machine was too busy.
    """
    for load in result.equal_rate_load_names:
        for right, left in combinations(result.measured_targets, 2):
            for metric in comparable_metrics(result, load):
                pair = compare_targets(result, load, metric, (left.name, right.name))
                if pair.verdict.ratio is not None:
                    yield pair


def format_confidence_interval(interval: MedianInterval | None) -> str:
    """Format a confidence interval as [low, high]."""
    if interval is None:
        return NOT_AVAILABLE
    return f"[{format_number(interval.low)}, {format_number(interval.high)}]"


def target_comparison_table(result: RunResult) -> ReportTable:
    """Return every ratio that has a confidence interval."""
    rows: list[ReportRow] = [
        [
            pair.load_name,
            pair.metric.label,
            pair.numerator_target.name,
            pair.denominator_target.name,
            ReportCell(format_number(pair.verdict.ratio), pair.verdict.ratio),
            format_confidence_interval(pair.verdict.interval),
            COMPARISON_OUTCOME_LABELS[pair.verdict.outcome],
        ]
        for pair in pairwise_comparisons(result)
        if pair.verdict.interval is not None
    ]
    header = ("load", "metric", "of", "to", "ratio", "confidence interval", "finding")
    return ReportTable(header, rows)
