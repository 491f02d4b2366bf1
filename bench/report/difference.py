"""Words the ratios of two runs' metrics, and the effects of their faults."""

from dataclasses import dataclass

from chandlery.bench.analysis.comparing.baseline import RunComparison
from chandlery.bench.analysis.comparing.statistics import (
    MedianComparison,
)
from chandlery.bench.analysis.failures.failover import WorstFigures
from chandlery.bench.analysis.metrics import Metric
from chandlery.bench.report.failures.cells import (
    downtime_cell,
    fault_experiment_title,
    format_downtime,
    format_served_share,
)
from chandlery.bench.report.ratios import (
    COMPARISON_OUTCOME_LABELS,
    format_confidence_interval,
)
from chandlery.bench.results.document import (
    format_number,
)
from chandlery.bench.workload.profile import WorkloadProfile


def ratio_text(verdict: MedianComparison, is_worse: bool) -> str:
    """Word a ratio between two runs, its confidence interval and what they show."""
    text = f"{format_number(verdict.ratio)} times"
    if verdict.is_significant:
        text += ", worse" if is_worse else ", better"
    elif verdict.interval is None:
        return f"{text}; too few trials for a confidence interval"
    else:
        text = COMPARISON_OUTCOME_LABELS[verdict.outcome]
    interval = verdict.interval
    return (
        f"{text}; ratio in {format_confidence_interval(interval)}" if interval else text
    )


def metric_label(workload: WorkloadProfile, metric: Metric) -> str:
    """Return a metric's label, or "" if its name is already in the workload's words."""
    return metric.label if workload.file else ""


@dataclass(frozen=True, slots=True)
class FaultDifference:
    """One fault on one target in two runs. A few trials allow no test of significance,
    so the worst figures of both runs stand side by side.
    """

    target: str
    title: str
    first: WorstFigures
    second: WorstFigures

    @property
    def summary_sentence(self) -> str:
        """A one-line description of the comparison."""
        return (
            f"{self.target}, {self.title}: {_describe_worst(self.first)}; then "
            f"{_describe_worst(self.second)}"
        )


def _describe_worst(worst: WorstFigures) -> str:
    lost = "not audited" if worst.orders_lost is None else f"{worst.orders_lost:,} lost"
    if worst.outage.is_under_load and worst.served_share is not None:
        normal = "never normal"
        if worst.outage.has_recovered:
            normal = f"normal after {format_downtime(worst.time_to_normal_s or 0.0)}"
        return f"{format_served_share(worst.served_share)} served, {normal}, {lost}"
    downtime = downtime_cell(worst.outage).text
    if worst.outage.has_recovered:
        downtime = f"downtime {downtime}"
    return (
        f"{downtime}, {worst.failed_buyer_count:,} not served, "
        f"{worst.slow_buyer_count:,} delayed, {lost}"
    )


def fault_differences(comparison: RunComparison) -> list[FaultDifference]:
    """Pair the faults that both runs injected into the same target in valid trials."""
    later = {fault_experiment_title(one): one for one in comparison.faults_after}
    differences = []
    for fault in comparison.faults_before if comparison.has_same_workload else ():
        if (title := fault_experiment_title(fault)) not in later:
            continue
        firsts, seconds = (
            {outcome.target: outcome.worst for outcome in one.outcomes}
            for one in (fault, later[title])
        )
        for target in comparison.targets:
            first, second = firsts[target.baseline_name], seconds[target.name]
            if first and second:
                differences.append(FaultDifference(target.name, title, first, second))
    return differences
