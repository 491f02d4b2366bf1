"""Lists the outcomes of faults as the data of `figures.json`.

`tools/reference/figures.toml` describes every key.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.grouping import (
    Injection,
    detection_timeout,
    judged_injections,
    trials_by_title,
)
from chandlery.bench.analysis.failures.outcome import (
    OTHER_CAUSES,
    FaultOutcome,
    Grade,
    fault_outcome,
    other_cause,
    severity,
    worst_outcome,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.workload.fault_kinds import NO_EVIDENCE_REASON

type Json = dict[str, Any]


def fault_trials_as_json(result: RunResult) -> dict[str, list[Json]]:
    """Return the run's keys `disasters` and `other_faults`, if it has such faults."""
    entries: dict[str, list[Json]] = {}
    targets = {target.name: target for target in result.targets}
    for title, groups in trials_by_title(result).items():
        is_disaster = any(t.has_disaster for trials in groups.values() for t in trials)
        entries.setdefault("disasters" if is_disaster else "other_faults", []).extend(
            {"trial": title, "target": name, **_trials_json(targets[name], trials)}
            for name, trials in groups.items()
        )
    return entries


def _trials_json(target: TargetResult, planned: Sequence[TrialResult]) -> Json:
    """Describe a target's trials of one fault. Harm is summed over all of them."""
    trials = [trial for trial in planned if any(f.took_effect for f in trial.faults)]
    outcomes = [fault_outcome(trial) for trial in trials]
    worst = worst_outcome(outcomes)
    certain = [outcome for outcome in outcomes if not outcome.doubt]
    doubt = max(outcomes, key=severity).doubt if outcomes and not worst else ""
    faults = [fault for trial in trials for fault in trial.faults]
    disasters = [fault for fault in faults if fault.is_disaster and fault.took_effect]
    audits = [trial.order_verdict for trial in trials if trial.order_verdict]
    impacts = [{f.impact for f in t.faults if f.impact} for t in trials if t.is_valid]
    reasons = (f.not_injected_reason for trial in planned for f in trial.faults)
    not_measured = "" if trials else next(filter(None, reasons), NO_EVIDENCE_REASON)
    money_paid = max(1.0, sum(audit.money_paid for audit in audits))
    return {
        "grade": worst and worst.grade.name.lower(),
        "is_survived": bool(worst and worst.is_survived),
        "is_unnoticed": bool(
            worst
            and worst.is_survived
            and not any(one.unserved_share or one.delayed_share for one in certain)
        ),
        "is_harm_undone": bool(worst and worst.is_harm_undone),
        "not_measured_reason": not_measured,
        "is_within_promise": all(map(target.is_within_promise, trials)),
        "is_audited": bool(trials) and all(one.is_audited for one in outcomes),
        "passes_all_checks": all(trial.passes_all_checks for trial in trials),
        "acknowledged_count": sum(audit.acknowledged_count for audit in audits),
        "lost_count": sum(len(audit.lost) for audit in audits),
        "changed_count": sum(len(audit.altered) for audit in audits),
        "money_lost_share": min(1.0, sum(a.money_lost for a in audits) / money_paid),
        "is_shop_taken_over": any(audit.is_shop_taken_over for audit in audits),
        "has_forked": any(audit.has_forked for audit in audits),
        "conflicting_block_count": sum(a.conflicting_block_count for a in audits),
        "false_answer_count": sum(fault.false_answer_count for fault in faults),
        "censored_order_count": sum(fault.censored_order_count for fault in faults),
        "censored_arrived_count": sum(f.censored_arrived_count for f in faults),
        "has_stopped": any(map(_has_stopped, outcomes)),
        "failing_operations": _failing_operations(outcomes),
        "observed_s": min((one.window_s for one in outcomes), default=None),
        "served_share": min((1 - o.unserved_share for o in certain), default=None),
        "noticed_after_s": _longest(fault.noticed_after_s for fault in disasters),
        "redundant_after_s": _longest(fault.redundant_after_s for fault in disasters),
        "evidence": next((fault.evidence for fault in disasters), ""),
        "alarm": next((fault.alarm for fault in disasters), ""),
        "operator_steps": max((fault.operator_steps for fault in faults), default=""),
        "downtime_s": max((one.downtime_s for one in certain), default=None),
        "turned_away_count": max(
            (sum(one.unserved_buyer_count for one in group) for group in impacts),
            default=0,
        ),
        "delayed_count": max(
            (sum(one.delayed_buyer_count for one in group) for group in impacts),
            default=0,
        ),
        "has_waited_for_repair": any(
            one.grade is Grade.NEEDED_OPERATOR for one in certain
        ),
        "doubt": doubt,
        "not_judged_reason": doubt if doubt in OTHER_CAUSES else "",
    }


def _has_stopped(outcome: FaultOutcome) -> bool:
    """False answers are failed operations too, but their server may go on selling."""
    is_only_dishonest = outcome.harm.false_answer_count and not outcome.downtime_s
    return not (outcome.has_recovered or is_only_dishonest)


def _failing_operations(outcomes: Iterable[FaultOutcome]) -> list[str]:
    return sorted({name for outcome in outcomes for name in outcome.failing_operations})


def _longest(times_s: Iterable[float | None]) -> float | None:
    """Return the longest time, or None if one of the events never happened."""
    all_s = list(times_s)
    known_s = [time_s for time_s in all_s if time_s is not None]
    return max(known_s, default=None) if len(known_s) == len(all_s) else None


def outages_as_json(target: TargetResult) -> Json:
    """Return a target's keys `worst_outages` and `outages`."""
    return {
        "worst_outages": [
            {
                "load": key.load_name,
                "fault": key.kind,
                "occurrence": key.occurrence,
                "trials": len(injections),
                **worst_figures_as_json(target, injections),
            }
            for key, injections in judged_injections(target).items()
        ],
        "outages": [
            _outage_json(target, trial, fault, fault_outcome(trial, fault))
            for trial in target.trials
            for fault in trial.faults
            if fault.impact
        ],
    }


def worst_figures_as_json(target: TargetResult, trials: Sequence[Injection]) -> Json:
    """Return the worst of each figure of one fault, under the keys of an outage."""
    outages = [_outage_json(target, *injection) for injection in trials]
    has_recovered = all(outage["recovered"] for outage in outages)

    def known(key: str) -> list[float]:
        return [outage[key] for outage in outages if outage[key] is not None]

    def longest(key: str) -> float | None:
        return max(known(key), default=None) if has_recovered else None

    losses = known("orders_lost")
    is_loss_known = any(losses) or len(losses) == len(outages)
    return {
        "downtime_s": longest("downtime_s"),
        "recovered": has_recovered,
        "left": max(known("left")),
        "slow": max(known("slow")),
        "orders_lost": max(losses) if is_loss_known else None,
        "served_share": min(known("served_share"), default=None),
        "normal_after_s": longest("normal_after_s"),
        "failing_operations": _failing_operations(one for _, _, one in trials),
    }


def _outage_json(
    target: TargetResult,
    trial: TrialResult,
    fault: FaultTimeline,
    outcome: FaultOutcome,
) -> Json:
    impact = fault.impact
    assert impact is not None, "the fault was injected"
    timeout = detection_timeout(target, trial, fault)
    buyers = impact.buyer_count
    is_timed = outcome.has_recovered and impact.downtime_periods_s is not None
    is_within_slo = outcome.has_recovered and not impact.ends_outside_slo
    fault_s, stall_s = impact.fault_injected_at_s, impact.longest_stall_s
    last_affected_s = (impact.last_affected_at_s or fault_s) - fault_s
    lost = fault.orders_lost
    if lost is None and trial.order_verdict:
        lost = len(trial.order_verdict.lost)
    return {
        "trial": trial.number,
        "valid": trial.is_valid,
        "fault": fault.kind,
        "component": fault.component,
        "role": fault.role,
        "grade": outcome.grade.name.lower(),
        "downtime_s": outcome.downtime_s if is_timed and buyers else None,
        "recovered": outcome.has_recovered,
        "served_share": impact.served_buyer_count / buyers if buyers else None,
        "normal_after_s": impact.last_disruption_s if is_timed and buyers else None,
        "failing_operations": [*outcome.failing_operations],
        "not_judged": other_cause(fault, outcome) or None,
        "overload_before_fault": fault.overload_before_fault or None,
        "load": trial.load_name,
        "of_peak": trial.typed_metadata.of_peak,
        "slow": impact.delayed_buyer_count,
        "outage_s": impact.time_outside_slo_s if is_within_slo else None,
        "last_affected_s": last_affected_s if is_within_slo else None,
        "longest_stall_s": stall_s and min(stall_s, impact.observed_s),
        "observed_s": impact.observed_s,
        "orders_lost": lost,
        "detection": timeout and timeout.text,
        **({} if timeout is None else {"detection_s": timeout.seconds}),
        "offered_orders_per_s": trial.offered_orders_per_s,
        "buyers": buyers,
        "blocked": impact.failed_or_late_buyer_count,
        "left": impact.unserved_buyer_count,
    }
