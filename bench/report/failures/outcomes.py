"""Words the outcome of a fault as its grade and one figure, such as "outage 22 s"."""

from chandlery.bench.analysis.failures.outcome import FaultOutcome, Grade
from chandlery.bench.results.document import (
    NOT_MEASURED,
    ReportCell,
    format_count,
    format_number,
)
from chandlery.bench.workload.wording import WorkloadWording

PAUSE_S_MAX = 1.0
"""Downtime below this is called a pause, and from here on an outage."""


def outcome_text(outcome: FaultOutcome | None, wording: WorkloadWording) -> str:
    """Return a few words for an outcome. They can follow "with" or a colon."""
    if outcome is None:
        return NOT_MEASURED
    match outcome.grade:
        case Grade.NO_EFFECT:
            return "no effect"
        case Grade.RECOVERED:
            kind = "pause" if outcome.downtime_s < PAUSE_S_MAX else "outage"
            return f"{kind} {format_number(outcome.downtime_s, 2)} s"
        case Grade.NEEDED_OPERATOR:
            return "down until repaired"
        case Grade.HARMED:
            return harm_texts(outcome, wording)[0]


def outcome_cell(outcome: FaultOutcome | None, wording: WorkloadWording) -> ReportCell:
    """Return `outcome_text` as a cell, coloured by the grade."""
    text = outcome_text(outcome, wording)
    if outcome is None:
        return ReportCell(text)
    if outcome.grade is Grade.NO_EFFECT:
        return ReportCell(text, None, "good")
    return ReportCell(text, None, "note" if outcome.is_survived else "bad")


def harm_texts(outcome: FaultOutcome, wording: WorkloadWording) -> list[str]:
    """Return each kind of harm that a fault did, starting with the gravest."""
    harm, orders = outcome.harm, wording.plural_noun
    kinds = (
        (harm.has_forked, "the chain forked"),
        (harm.is_shop_taken_over, "shop taken over for good"),
        (harm.stolen_share, f"{_percent(harm.stolen_share)} of money stolen"),
        (harm.lost_share, f"{_percent(harm.lost_share)} of {orders} lost"),
        (harm.altered_share, f"{_percent(harm.altered_share)} of {orders} altered"),
        (
            harm.false_answer_count,
            format_count(harm.false_answer_count, "false answer"),
        ),
        (harm.censored_order_count, "one client censored"),
    )
    return [text for amount, text in kinds if amount] or ["failed the audit"]


def _percent(share: float) -> str:
    return f"{format_number(100 * share, 2)} %"
