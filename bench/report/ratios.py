"""Words the ratios between two targets' metrics at an equal load."""

from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    MedianInterval,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    format_number,
)

COMPARISON_OUTCOME_LABELS = {
    outcome: outcome.value for outcome in ComparisonOutcome
} | {
    ComparisonOutcome.NOT_SIGNIFICANT: "not distinguished",
    ComparisonOutcome.TOO_FEW_TRIALS: "too few trials",
}
"""The text that the report shows for each outcome of a statistical comparison."""


def format_confidence_interval(interval: MedianInterval | None) -> str:
    """Format a confidence interval as [low, high]."""
    if interval is None:
        return NOT_AVAILABLE
    return f"[{format_number(interval.low)}, {format_number(interval.high)}]"
