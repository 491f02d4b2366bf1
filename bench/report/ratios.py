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
    join_with_and,
)

PHRASE_TEMPLATE_BY_METRIC = {
    "order_latency_ms_p50": "the median {} latency",
    "cpu_ms_per_order": "the CPU per {}",
}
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


def ratio_sentence(latency: Latency, sides: tuple[str, str]) -> str:
    """Compare the latency and CPU use of two targets, as far as they differ. A ratio
    is quoted only with its confidence interval.
    """
    load = latency.common_load
    wording = latency.run.wording
    parts = []
    for name, phrase in PHRASE_TEMPLATE_BY_METRIC.items():
        metric = latency.metrics[name]
        verdict = latency.compare(load, metric, sides).verdict
        if verdict.is_significant and verdict.interval and load.can_compare(metric):
            parts.append(
                f"{format_number(verdict.ratio)} times "
                f"{phrase.format(wording.singular_noun)} "
                f"{format_confidence_interval(verdict.interval)}"
            )
    if not parts:
        return ""
    text = (
        f"At {format_number(load.offered_orders_per_s)} {wording.rate_unit}, "
        f"{sides[0]} has {join_with_and(parts)} of {sides[1]}."
    )
    if not all(load.targets[name].is_metered for name in sides):
        text += " Their CPU ratio was not measured."
    return text
