"""Words the ratios between two targets' metrics at an equal load."""

from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    MedianInterval,
)
from chandlery.bench.analysis.latency.findings import Latency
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


def format_confidence_interval(interval: MedianInterval | None) -> str:
    """Format a confidence interval as [low, high]."""
    if interval is None:
        return NOT_AVAILABLE
    return f"[{format_number(interval.low)}, {format_number(interval.high)}]"


def target_comparison_table(latency: Latency) -> ReportTable:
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
        for pair in latency.ratios
        if pair.verdict.interval is not None
    ]
    header = ("load", "metric", "of", "to", "ratio", "confidence interval", "finding")
    return ReportTable(header, rows)
