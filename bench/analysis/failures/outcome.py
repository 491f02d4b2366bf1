"""Decides the outcome of a fault. Every table, choice and gate reads this one record.

    outcome = fault_outcome(trial)
    outcome.grade, outcome.downtime_s, outcome.harm.lost_share

The outcome follows from what clients saw, from the moment at which the operator began
to act, and from the audit. The topology plays no part. A recovery is unaided only if it
was complete before the operator touched anything.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from chandlery.bench.analysis.audit.answers import WRONG_ANSWER_CHECK_NAME
from chandlery.bench.analysis.failures.downtime import OUTAGE_S_MIN
from chandlery.bench.analysis.failures.faults import CustomerImpact, FaultTimeline
from chandlery.bench.analysis.failures.outage import OUTAGE_MERGE_GAP_S
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.workload.fault_kinds import (
    MISTAKEN_WRITE_FAULT,
    NO_EVIDENCE_REASON,
    NOT_HELD_BACK_REASON,
)

PAUSE_S_MAX = 1.0
"""A shorter stall is only a pause, such as the wait for a missed block."""
INTERRUPTED = "interrupted"
INVALID_TRIAL = "invalid trial"
ALREADY_OVERLOADED = "overloaded before the fault"
GENERATOR_LIMITED = "limited by the load generator"
OTHER_CAUSES = (ALREADY_OVERLOADED, GENERATOR_LIMITED)
"""The doubts that name another cause than the fault for what the clients saw."""
TOO_FEW_CLIENTS = "too little load to tell"
DOWNTIME_NOT_STORED = "downtime was not stored"


class Grade(IntEnum):
    """How a target came through a fault. A higher grade is worse."""

    NO_EFFECT = 0
    RECOVERED = 1
    """The target served every operation again before anybody had touched it."""
    NEEDED_OPERATOR = 2
    HARMED = 3
    """The target lost or altered data, or deceived a client."""

    @classmethod
    def of(cls, *, is_harmed: bool, is_aided: bool, is_noticed: bool) -> Grade:
        """Return the worst grade whose condition holds."""
        if is_harmed:
            return cls.HARMED
        if is_aided:
            return cls.NEEDED_OPERATOR
        return cls.RECOVERED if is_noticed else cls.NO_EFFECT


@dataclass(frozen=True, slots=True, order=True)
class FaultHarm:
    """The harm that remained after the operator's remedy, starting with the gravest.
    A share is of the trial's acknowledged orders, or of the payments until the repair.
    """

    has_forked: bool = False
    is_shop_taken_over: bool = False
    """Whether a thief still owned the shop."""
    stolen_share: float = 0.0
    lost_share: float = 0.0
    lost_count: int = 0
    refunded_share: float = 0.0
    """The sales that are lost because a mistaken refund is final."""
    altered_share: float = 0.0
    false_answer_count: int = 0
    censored_order_count: int = 0
    """Number of orders that a dishonest server kept out while it served others."""


@dataclass(frozen=True, slots=True)
class FaultOutcome:
    """What a fault did to one target in one trial. Times are in seconds."""

    grade: Grade
    downtime_s: float = 0.0
    """The downtime that was observed. It is a lower bound unless `has_recovered`."""
    has_recovered: bool = True
    """Whether every operation worked at the end of the observation, however slowly."""
    unserved_share: float = 0.0
    """The share of the buyers in `window_s` who got no order."""
    harm: FaultHarm = FaultHarm()
    is_harm_undone: bool = False
    """Whether the operator brought back all the data that the fault had spoiled."""
    is_audited: bool = True
    delayed_share: float = 0.0
    """The share of the buyers who got their order, but not within the SLO."""
    window_s: float = 0.0
    """The observation time. It includes the rest of an observation that ended early
    because the target served everybody again.
    """
    normal_after_s: float = 0.0
    """The time until the last disruption had ended, if `has_recovered`."""
    resolution_s: float = 0.0
    """The length of a stall that may go unnoticed at this load."""
    failing_operations: tuple[str, ...] = ()
    stuck_s: float | None = None
    """For how long the target was seen to stay down after all its servers were back."""
    doubt: str = ""
    """Why the figures may not show the effect of the fault, or "". No doubt excuses
    harm.
    """

    @property
    def is_survived(self) -> bool:
        """Whether the target kept its data, and served again without an operator."""
        return self.grade <= Grade.RECOVERED and self.is_audited and not self.doubt

    @property
    def total_downtime_s(self) -> float:
        """The downtime, which is infinite if the target did not recover."""
        return self.downtime_s if self.has_recovered else math.inf


def fault_outcome(
    trial: TrialResult, only: FaultTimeline | None = None
) -> FaultOutcome:
    """Return the outcome of all faults of a trial, or of `only` one of them. The harm
    is always that of the whole trial, because it has one audit.
    """
    faults = [only] if only else trial.faults
    # Faults that begin together share one impact.
    fault_by_impact = {fault.impact: fault for fault in faults if fault.impact}
    impacts = sorted(fault_by_impact, key=lambda impact: impact.fault_injected_at_s)
    last = fault_by_impact[impacts[-1]] if impacts else None
    has_recovered = last is None or _has_recovered(trial, last)
    repairs_s = [f.repair_began_at_s for f in trial.faults if f.repair_began_at_s]
    has_restored_data = any(fault.has_restored_data for fault in faults)
    observed_s = sum(impact.observed_s for impact in impacts)
    window_s = max(observed_s, (last and last.observation_limit_s) or 0.0)
    buyers = sum(impact.buyer_count for impact in impacts)
    share_per_buyer = observed_s / window_s / buyers if buyers and window_s else 0.0
    unserved = sum(impact.unserved_buyer_count for impact in impacts)
    delayed = sum(impact.delayed_buyer_count for impact in impacts)
    normal_after_s = max((one.last_disruption_s or 0.0 for one in impacts), default=0.0)
    harm = _harm(trial, impacts)
    is_harmed = harm != FaultHarm() or _has_failed_audit(trial)
    outcome = FaultOutcome(
        grade=Grade.of(
            is_harmed=is_harmed,
            is_aided=has_restored_data
            or not has_recovered
            or any(_is_disrupted_at(i, at_s) for i in impacts for at_s in repairs_s),
            is_noticed=bool(normal_after_s or unserved or delayed),
        ),
        downtime_s=sum(impact.downtime_s for impact in impacts),
        has_recovered=has_recovered,
        unserved_share=unserved * share_per_buyer,
        harm=harm,
        is_harm_undone=has_restored_data
        and bool(trial.order_verdict)
        and not is_harmed,
        is_audited=bool(trial.order_verdict)
        or not trial.workload.write_operation_names,
        delayed_share=delayed * share_per_buyer,
        window_s=window_s,
        normal_after_s=normal_after_s,
        resolution_s=max((impact.resolution_s for impact in impacts), default=0.0),
        failing_operations=impacts[-1].failing_operations if impacts else (),
        stuck_s=None if has_recovered else _stuck_s(trial),
    )
    return replace(outcome, doubt=_doubt(trial, faults, outcome))


def _has_recovered(trial: TrialResult, fault: FaultTimeline) -> bool:
    """Return whether every operation worked at the end of a fault's observation."""
    impact = fault.impact
    assert impact is not None, "the fault was injected"
    ends_s = (other.impact.observed_until_s for other in trial.faults if other.impact)
    # A broken target may reject requests immediately, so that no buyer is seen waiting.
    refuses_orders = (
        impact.observed_until_s == max(ends_s)
        and fault.accepts_orders_at_end is False
        and impact.unserved_buyer_count > 0
    )
    if refuses_orders or impact.failing_operations:
        return False
    if impact.downtime_periods_s is None:
        return not (impact.ends_outside_slo and impact.unserved_buyer_count)
    if not impact.downtime_periods_s:  # There may have been too few buyers for a stall.
        return impact.served_buyer_count > 0 or not impact.buyer_count
    # A short stall that happens to fall on the end does not show a lasting outage.
    from_s, to_s = impact.downtime_periods_s[-1]
    lasting_s = min(OUTAGE_MERGE_GAP_S, impact.observed_s / 2)
    return to_s < impact.observed_until_s or to_s - from_s < lasting_s


def _is_disrupted_at(impact: CustomerImpact, at_s: float) -> bool:
    """Return whether the disruption that a fault caused was not yet over at a time."""
    fault_s = impact.fault_injected_at_s
    periods_s = impact.downtime_periods_s
    if periods_s is None:
        periods_s = impact.periods_outside_slo_s
    return fault_s <= at_s < fault_s + (impact.last_disruption_s or 0.0) or any(
        from_s < at_s <= to_s and to_s - from_s >= PAUSE_S_MAX
        for from_s, to_s in periods_s
    )


def _stuck_s(trial: TrialResult) -> float | None:
    """Return for how long the load went on after all servers were back, or None if one
    stayed away, or if the target then served again.
    """
    back_s = 0.0
    for fault in trial.faults:
        if fault.impact is None:
            continue
        is_crash = fault.kind == "crash"  # The server restarts automatically.
        at_s = fault.injected_at_s if is_crash else fault.running_again_at_s
        if at_s is None or fault.served_again_at_s is not None:
            return None
        back_s = max(back_s, at_s)
    return trial.load_duration_s - back_s if back_s < trial.load_duration_s else None


def _harm(trial: TrialResult, impacts: Sequence[CustomerImpact]) -> FaultHarm:
    serves_others = all(i.served_buyer_count > i.unserved_buyer_count for i in impacts)
    censored = (f.censored_order_count - f.censored_arrived_count for f in trial.faults)
    harm = FaultHarm(
        false_answer_count=sum(fault.false_answer_count for fault in trial.faults),
        censored_order_count=sum(censored) if serves_others else 0,
    )
    if (audit := trial.order_verdict) is None:
        return harm
    total = max(1, audit.acknowledged_count)
    exposed = max((fault.money_exposed for fault in trial.faults), default=0.0)
    changed_share = len(audit.altered) / total
    is_refund = any(fault.kind == MISTAKEN_WRITE_FAULT for fault in trial.faults)
    return replace(
        harm,
        has_forked=audit.has_forked,
        is_shop_taken_over=audit.is_shop_taken_over,
        stolen_share=min(
            1.0, audit.money_stolen / max(1.0, exposed or audit.money_paid)
        ),
        lost_share=len(audit.lost) / total,
        lost_count=len(audit.lost),
        refunded_share=changed_share if is_refund else 0.0,
        altered_share=0.0 if is_refund else changed_share,
    )


def _has_failed_audit(trial: TrialResult) -> bool:
    """A read-back that could not be made fails its check too, but shows no harm."""
    failed = {check.name for check in trial.correctness_checks if check.passed is False}
    return bool(failed) if trial.order_verdict else WRONG_ANSWER_CHECK_NAME in failed


def _doubt(
    trial: TrialResult, faults: Sequence[FaultTimeline], outcome: FaultOutcome
) -> str:
    if trial.interrupted_at_s is not None:
        return INTERRUPTED
    if not trial.is_valid:
        return INVALID_TRIAL
    reasons = [other_cause(fault, outcome) for fault in faults]
    reasons += [_why_incomplete(fault, outcome) for fault in faults]
    return next(filter(None, reasons), "")


def other_cause(fault: FaultTimeline, outcome: FaultOutcome) -> str:
    """Return what other than a fault may explain its outcome, or ""."""
    if fault.overload_before_fault:
        is_limited = fault.generator_limited_before_fault_s >= OUTAGE_S_MIN
        return GENERATOR_LIMITED if is_limited else ALREADY_OVERLOADED
    # The generator must have been limited for long enough to explain the disruption.
    disrupted_s = outcome.normal_after_s if outcome.has_recovered else math.inf
    limited_s = fault.generator_limited_after_fault_s
    is_limited = disrupted_s > 0 and limited_s >= min(OUTAGE_S_MIN, disrupted_s / 2)
    return GENERATOR_LIMITED if is_limited else ""


def _why_incomplete(fault: FaultTimeline, outcome: FaultOutcome) -> str:
    """Return why a trial cannot show that a target withstands a fault, or ""."""
    impact = fault.impact
    if impact is None or (fault.is_disaster and not fault.evidence):
        return fault.not_injected_reason or NO_EVIDENCE_REASON
    if not outcome.has_recovered:
        return ""
    if impact.downtime_periods_s is None:
        return DOWNTIME_NOT_STORED
    if outcome.grade > Grade.RECOVERED:
        return ""
    if NOT_HELD_BACK_REASON in fault.evidence:
        return NOT_HELD_BACK_REASON
    untouched_s = (fault.repair_began_at_s or math.inf) - impact.fault_injected_at_s
    is_too_brief = untouched_s < impact.resolution_s
    return TOO_FEW_CLIENTS if is_too_brief or not impact.buyer_count else ""


def severity(outcome: FaultOutcome) -> tuple[object, ...]:
    """Return the key that sorts outcomes from the best to the worst. Within a grade,
    one without a doubt comes last, because it shows more.
    """
    figures = outcome.total_downtime_s, outcome.unserved_share, outcome.delayed_share
    return outcome.grade, outcome.harm, not outcome.doubt, *figures


def worst_outcome(outcomes: Iterable[FaultOutcome]) -> FaultOutcome | None:
    """Return the worst outcome of a fault's trials, or None if they leave it open.

    A doubtful trial never shows that a target withstands a fault. If it ended worse
    than the others, it keeps them from showing that.
    """
    telling = [
        outcome
        for outcome in outcomes
        if not outcome.doubt
        or outcome.grade is Grade.HARMED
        or (outcome.grade is Grade.NEEDED_OPERATOR and outcome.doubt != INTERRUPTED)
    ]
    worst = max(telling, key=severity, default=None)
    if worst is None or (worst.doubt and worst.grade is not Grade.HARMED):
        return None
    return replace(worst, is_audited=all(outcome.is_audited for outcome in telling))
