"""Words ratios and confidence intervals, between two targets or two runs."""

from chandlery.bench.analysis.comparing.statistics import (
    MedianComparison,
    MedianInterval,
)
from chandlery.bench.results.document import NOT_AVAILABLE, format_number


def format_confidence_interval(interval: MedianInterval | None) -> str:
    """Format a confidence interval as [low, high]."""
    if interval is None:
        return NOT_AVAILABLE
    return f"[{format_number(interval.low)}, {format_number(interval.high)}]"


def ratio_text(verdict: MedianComparison, is_worse: bool) -> str:
    """Word a ratio between two runs, its confidence interval and what they show."""
    text = f"{format_number(verdict.ratio)} times"
    if verdict.is_significant:
        text += ", worse" if is_worse else ", better"
    elif verdict.interval is None:
        return f"{text}; too few trials for a confidence interval"
    else:
        text = verdict.outcome.value
    interval = verdict.interval
    return (
        f"{text}; ratio in {format_confidence_interval(interval)}" if interval else text
    )
