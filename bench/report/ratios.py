"""Computes ratios between the metrics of two benchmarked deployments. Ratios are formed
only at load levels where both deployments received the same request rate.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations

from chandlery.bench.analysis.metrics import Metric, values_of
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import Finding, Interval, Verdict, compare
from chandlery.bench.results.document import NOT_AVAILABLE, Cell, Row, Table, number

FINDINGS = {finding: finding.value for finding in Finding} | {
    Finding.UNDISTINGUISHED: "not significant",
    Finding.TOO_FEW_TRIALS: "too few trials",
}
"""The text that the report shows for each outcome of a statistical comparison."""


@dataclass(frozen=True, slots=True)
class Pair:
    """A comparison of one metric between two deployments at one load level. The ratio
    is the value of `left` divided by the value of `right`.
    """

    load: str
    metric: Metric
    left: TargetResult
    right: TargetResult
    verdict: Verdict
    trials: tuple[int, int]


def pair_of(
    result: RunResult, load: str, metric: Metric, sides: tuple[str, str]
) -> Pair:
    """Compare one metric of the two deployments named in `sides`."""
    by_name = {target.name: target for target in result.targets}
    left, right = by_name[sides[0]], by_name[sides[1]]
    ours, theirs = values_of(left.at(load), metric), values_of(right.at(load), metric)
    margin = result.scenario.trials.equivalence_ratio
    verdict = compare(ours, theirs, margin, result.ratios)
    return Pair(load, metric, left, right, verdict, (len(ours), len(theirs)))


def comparable_metrics(result: RunResult, load: str) -> list[Metric]:
    """Return the metrics by which targets can be compared at a load."""
    is_crowded = result.is_crowded(load)
    metrics = result.compared_metrics
    return [one for one in metrics if not (is_crowded and "latency" in one.name)]


def pairs(result: RunResult) -> Iterator[Pair]:
    """Yield a comparison for every pair of deployments, every metric and every load
    level that they share. In each ratio, the deployment that is listed later is the
    numerator. Latencies are left out at a load at which the machine was too busy.
    """
    for load in result.shared_loads:
        for right, left in combinations(result.measured, 2):
            for metric in comparable_metrics(result, load):
                pair = pair_of(result, load, metric, (left.name, right.name))
                if pair.verdict.point is not None:
                    yield pair


def bracketed(interval: Interval | None) -> str:
    """Format a confidence interval as [low, high]."""
    if interval is None:
        return NOT_AVAILABLE
    return f"[{number(interval.low)}, {number(interval.high)}]"


def ratio_table(result: RunResult) -> Table:
    """Return every ratio that has a confidence interval."""
    rows: list[Row] = [
        [
            *(pair.load, pair.metric.words, pair.left.name, pair.right.name),
            Cell(number(pair.verdict.point), pair.verdict.point),
            *(bracketed(pair.verdict.interval), FINDINGS[pair.verdict.finding]),
        ]
        for pair in pairs(result)
        if pair.verdict.interval is not None
    ]
    header = ("load", "metric", "of", "to", "ratio", "confidence interval", "finding")
    return Table(header, rows)
