"""Words the ratios of two runs' metrics."""

from chandlery.bench.analysis.comparing.statistics import (
    MedianComparison,
)
from chandlery.bench.analysis.metrics import Metric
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
