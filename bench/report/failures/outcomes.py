"""Words the outcome of a fault as its grade and one figure, such as "outage 22 s"."""

from chandlery.bench.analysis.failures.outcome import PAUSE_S_MAX, FaultOutcome, Grade
from chandlery.bench.results.document import (
    NOT_MEASURED,
    ReportCell,
    format_count,
    format_number,
)
from chandlery.bench.workload.wording import WorkloadWording

STYLE_BY_GRADE = {
    Grade.NO_EFFECT: "good",
    Grade.RECOVERED: "note",
    Grade.NEEDED_OPERATOR: "bad",
    Grade.HARMED: "bad",
}


def outcome_text(outcome: FaultOutcome | None, wording: WorkloadWording) -> str:
    """Return a few words for an outcome."""
    if outcome is None:
        return NOT_MEASURED
    match outcome.grade:
        case Grade.NO_EFFECT:
            text = "no effect"
        case Grade.RECOVERED:
            text = _disruption_text(outcome, wording)
        case Grade.NEEDED_OPERATOR if outcome.is_harm_undone:
            text = "restored by an operator"
        case Grade.NEEDED_OPERATOR:
            text = "down until repaired"
        case Grade.HARMED:
            return harm_texts(outcome, wording)[0]
    return text if outcome.is_audited else f"{text}, {wording.not_audited_text}"


def outcome_cell(outcome: FaultOutcome | None, wording: WorkloadWording) -> ReportCell:
    """Return `outcome_text` as a cell, coloured by the grade."""
    style = STYLE_BY_GRADE[outcome.grade] if outcome and outcome.is_audited else ""
    return ReportCell(outcome_text(outcome, wording), None, style)


def _disruption_text(outcome: FaultOutcome, wording: WorkloadWording) -> str:
    """Return the gravest figure of a disruption from which the target recovered."""
    outage = f"outage {rounded_outage_s(outcome.downtime_s):g} s"
    unserved, delayed = outcome.unserved_share, outcome.delayed_share
    buyers = wording.affected_plural
    figures = (
        (outcome.downtime_s >= PAUSE_S_MAX, outage),
        (unserved, f"{format_share(unserved)} of {buyers} not served"),
        (outcome.downtime_s, outage),
        (delayed, f"no outage, {format_share(delayed)} delayed"),
    )
    return next((text for amount, text in figures if amount), "recovered by itself")


def harm_texts(outcome: FaultOutcome, wording: WorkloadWording) -> list[str]:
    """Return each kind of harm that a fault did, starting with the gravest."""
    harm, orders = outcome.harm, wording.plural_noun
    deceived, refunded = harm.false_answer_count, harm.refunded_share
    lost = wording.count(harm.lost_count)
    if harm.lost_share:  # `spof` knows no total.
        lost = f"{format_share(harm.lost_share)} of {orders}"
    kinds = (
        (harm.has_forked, "the chain forked"),
        (harm.is_shop_taken_over, "shop lost for good"),
        (harm.stolen_share, f"{format_share(harm.stolen_share)} of money stolen"),
        (harm.lost_count, f"{lost} lost"),
        (refunded, f"{format_share(refunded)} of {orders} refunded"),
        (harm.altered_share, f"{format_share(harm.altered_share)} of {orders} altered"),
        (deceived, format_count(deceived, "false answer")),
        (harm.censored_order_count, "one client censored"),
        (harm.stolen_share and not harm.is_shop_taken_over, "shop regained"),
    )
    return [text for amount, text in kinds if amount] or ["failed a check"]


def rounded_outage_s(downtime_s: float) -> float:
    """Return a downtime as the table shows it, which the answer and the choice use."""
    return round(downtime_s, 1 if downtime_s < 10 else 0)


def format_share(share: float) -> str:
    """Format a share in percent, which is 0 or 100 only if it is exactly so."""
    percent = 100 * share
    if 0 < percent < 10:
        return f"{format_number(percent, 1)} %"
    return f"{min(percent, 99 if share < 1 else 100):.0f} %"
