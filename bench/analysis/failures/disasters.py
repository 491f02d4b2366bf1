"""Collects what each kind of fault trial did to each setup. The first screen, the
choice and `figures.json` all take their figures on faults from here.

    for fault in analyse_disasters(result).faults:
        fault.name, fault.effect_by_target["single"].lost_count

Harm to data is summed over all trials of a fault, also the invalid ones. The downtime
and the numbers of buyers are those of the worst valid trial. A fault without evidence
that it took effect has no figures.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.orders import Harm
from chandlery.bench.analysis.audit.promises import validator_count
from chandlery.bench.analysis.failures.downtime import total_s
from chandlery.bench.analysis.failures.failover import Outage, outages_in_trial
from chandlery.bench.analysis.failures.faults import CustomerImpact, FaultTimeline
from chandlery.bench.analysis.failures.outcome import FaultHarm, FaultOutcome, Grade
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import ROLE_FOR_WHOLE_SITE, TargetDescriptor
from chandlery.bench.results.folder import COMMAND_FAULT_LABEL
from chandlery.bench.workload.fault_kinds import (
    KIND_BY_NAME,
    NO_EVIDENCE_REASON,
    NOT_HELD_BACK_REASON,
    POWER_LOSS_FAULT,
)

FAULTS_THAT_END_WITHOUT_REPAIR = ("crash", POWER_LOSS_FAULT)
INVALID_TRIAL = "no valid trial"
TOO_FEW_CLIENTS = "too little load to tell"


@dataclass(frozen=True, slots=True)
class DisasterEffect:
    """What one kind of fault trial did to one setup. If `not_measured_reason` is set,
    the other fields say nothing.
    """

    not_measured_reason: str = ""
    is_within_promise: bool = True
    is_audited: bool = False
    passes_all_checks: bool = False
    acknowledged_count: int = 0
    lost_count: int = 0
    changed_count: int = 0
    money_lost_share: float = 0.0
    """The share of all payments that was stolen, or whose orders are gone."""
    is_shop_taken_over: bool = False
    conflicting_block_count: int = 0
    false_answer_count: int = 0
    censored_order_count: int = 0
    censored_arrived_count: int = 0
    has_stopped: bool = False
    """Whether the setup had not recovered at the end of a trial."""
    failing_operations: tuple[str, ...] = ()
    """The operations that did not recover, unless the counted ones failed too."""
    observed_s: float | None = None
    """The shortest time for which the setup was observed after the fault."""
    served_share: float | None = None
    noticed_after_s: float | None = None
    redundant_after_s: float | None = None
    evidence: str = ""
    alarm: str = ""
    operator_steps: str = ""
    downtime_s: float | None = None
    turned_away_count: int = 0
    """Number of buyers who got no order."""
    delayed_count: int = 0
    """Number of buyers who got their order, but not within the SLO."""
    has_waited_for_repair: bool = False
    """Whether orders stalled for lack of a spare, until the fault was undone."""
    doubt: str = ""
    """Why no trial shows whether the setup keeps serving, or ""."""
    not_judged_reason: str = ""
    """What other than the fault may explain the downtime, or ""."""

    @property
    def keeps_data(self) -> bool:
        """Whether the audit found no harm, and no client was deceived or censored."""
        return (
            self.is_audited
            and self.passes_all_checks
            and not (self.false_answer_count or self.is_shop_taken_over)
            and self.censored_arrived_count == self.censored_order_count
        )

    @property
    def is_survived(self) -> bool:
        """Whether the setup kept its data, and served again without a repair."""
        is_down = self.has_stopped or self.has_waited_for_repair
        return self.keeps_data and not (is_down or self.doubt)

    @property
    def is_unnoticed(self) -> bool:
        """Whether the setup survived, and served every buyer within the SLO."""
        return self.is_survived and not (self.turned_away_count or self.delayed_count)


@dataclass(frozen=True, slots=True)
class FaultTrial:
    """One kind of trial with faults. Targets without such a trial have no entry."""

    name: str
    effect_by_target: Mapping[str, DisasterEffect]
    is_disaster: bool = False
    """Whether one of the faults attacks stored data."""

    def worst(self, target: str) -> FaultOutcome | None:
        """Return a target's worst outcome, or None if no trial shows one."""
        effect = self.effect_by_target.get(target)
        if effect is None or effect.not_measured_reason or effect.doubt:
            return None
        total = max(1, effect.acknowledged_count)
        harm = FaultHarm(
            effect.lost_count / total,
            effect.changed_count / total,
            0.0 if effect.lost_count else effect.money_lost_share,
            effect.false_answer_count,
            effect.censored_order_count - effect.censored_arrived_count,
            bool(effect.conflicting_block_count),
            effect.is_shop_taken_over,
        )
        grade = Grade.NO_EFFECT if effect.is_unnoticed else Grade.RECOVERED
        if not effect.is_survived:
            grade = Grade.NEEDED_OPERATOR if effect.keeps_data else Grade.HARMED
        unserved = 1 - (1.0 if effect.served_share is None else effect.served_share)
        downtime_s = effect.downtime_s or 0.0
        return FaultOutcome(grade, downtime_s, not effect.has_stopped, unserved, harm)


@dataclass(frozen=True, slots=True)
class DisasterFindings:
    """A run's kinds of fault trials, in the order of its scenario."""

    faults: Sequence[FaultTrial] = ()

    @property
    def disasters(self) -> list[FaultTrial]:
        """The trials that attack stored data."""
        return [fault for fault in self.faults if fault.is_disaster]


def analyse_disasters(result: RunResult) -> DisasterFindings:
    """Return the effect of each kind of fault trial on each target."""
    faults = []
    for name in [*result.load_level_names, *result.scenario.fault_trial_names]:
        effects = {}
        planned: list[FaultTimeline] = []
        for target in result.targets:
            if trials := [t for t in target.fault_trials if t.load_name == name]:
                effects[target.name] = _effect(result, target, trials)
                planned += [fault for trial in trials for fault in trial.faults]
        if effects:
            is_disaster = any(fault.is_disaster for fault in planned)
            faults.append(
                FaultTrial(_title(result, name, planned), effects, is_disaster)
            )
    return DisasterFindings(faults)


def _title(result: RunResult, load_name: str, faults: Sequence[FaultTimeline]) -> str:
    """Return the name of an extra trial, or else that of the faults at a load."""
    if load_name in result.scenario.fault_trial_names:
        return load_name
    main_faults = [fault for fault in faults if fault.is_disaster] or faults
    labels = (
        "region outage"
        if fault.role == ROLE_FOR_WHOLE_SITE
        else KIND_BY_NAME[fault.kind].label
        for fault in main_faults
    )
    title = ", ".join(dict.fromkeys(labels))
    return title if len(result.load_level_names) == 1 else f"{title} ({load_name})"


def _took_effect(fault: FaultTimeline) -> bool:
    return (fault.disaster if fault.is_disaster else fault.impact) is not None


def _why_incomplete(fault: FaultTimeline) -> str:
    """Return why surviving a fault would show nothing, or ""."""
    if fault.disaster and NOT_HELD_BACK_REASON in fault.disaster.evidence:
        return NOT_HELD_BACK_REASON
    return (
        "" if _took_effect(fault) else fault.not_injected_reason or NO_EVIDENCE_REASON
    )


def _effect(
    result: RunResult, target: TargetResult, all_trials: Sequence[TrialResult]
) -> DisasterEffect:
    trials = [trial for trial in all_trials if any(map(_took_effect, trial.faults))]
    effect = _observed_effect(result, target, trials) if trials else None
    # Harm always counts, but survival only if one valid trial had all of its faults.
    is_complete = any(
        t.is_valid and not any(map(_why_incomplete, t.faults)) for t in trials
    )
    if effect is not None and (is_complete or not effect.is_survived):
        return effect
    reasons = (_why_incomplete(fault) for t in all_trials for fault in t.faults)
    return DisasterEffect(next(filter(None, reasons), NO_EVIDENCE_REASON))


def _observed_effect(
    result: RunResult, target: TargetResult, trials: Sequence[TrialResult]
) -> DisasterEffect:
    outcomes = [f.disaster for trial in trials for f in trial.faults if f.disaster]
    verdicts = [trial.order_verdict for trial in trials if trial.order_verdict]
    harm = Harm.of(verdicts)
    finished = [trial for trial in trials if trial.interrupted_at_s is None]
    groups = [outages_in_trial(target, trial) for trial in finished]
    outages = [outage for group in groups for outage in group]
    valid = [group for group in groups if group[0].is_trial_valid]
    judged = [group for group in valid if all(one.is_judged for one in group)]
    # Faults that begin together share one impact.
    impacts = [{outage.impact for outage in group} for group in judged or valid]
    shares = [one.served_share for one in outages if one.served_share is not None]
    failing = {name for one in groups for name in one[-1].impact.failing_operations}
    is_partial = failing.isdisjoint(result.workload.counted) and not any(
        map(_ends_in_downtime, groups)
    )
    has_buyers = any(all(one.impact.buyer_count for one in group) for group in valid)
    reasons = (outage.not_judged_reason for group in valid for outage in group)
    downtimes_s = (
        total_s(period for one in group for period in one.downtime_periods_s or ())
        for group in impacts
        if all(one.downtime_periods_s is not None for one in group)
    )
    return DisasterEffect(
        is_within_promise=all(map(target.is_within_promise, trials)),
        is_audited=not result.workload.write_operation_names
        or (bool(verdicts) and all(trial.order_verdict for trial in finished)),
        passes_all_checks=all(trial.passes_all_checks for trial in trials),
        acknowledged_count=sum(verdict.acknowledged_count for verdict in verdicts),
        lost_count=harm.lost_count,
        changed_count=harm.altered_count,
        money_lost_share=min(1.0, harm.money_lost / max(1.0, harm.money_paid)),
        is_shop_taken_over=harm.is_shop_taken_over,
        conflicting_block_count=harm.conflicting_block_count,
        false_answer_count=sum(one.false_answer_count for one in outcomes),
        censored_order_count=sum(one.censored_order_count for one in outcomes),
        censored_arrived_count=sum(one.censored_arrived_count for one in outcomes),
        has_stopped=any(map(_has_stopped, groups)),
        failing_operations=tuple(sorted(failing)) if is_partial else (),
        observed_s=min((one.observation_duration_s for one in outages), default=None),
        served_share=min(shares, default=None),
        noticed_after_s=_longest(one.noticed_after_s for one in outcomes),
        redundant_after_s=_longest(one.redundant_after_s for one in outcomes),
        evidence=next((one.evidence for one in outcomes), ""),
        alarm=next((one.alarm for one in outcomes), ""),
        operator_steps=max((one.operator_steps for one in outcomes), default=""),
        downtime_s=max(downtimes_s, default=None),
        turned_away_count=max(
            (sum(one.unserved_buyer_count for one in group) for group in impacts),
            default=0,
        ),
        delayed_count=max(
            (sum(map(_delayed_count, group)) for group in impacts), default=0
        ),
        has_waited_for_repair=any(_waited_for_repair(result, one) for one in outages),
        doubt="" if has_buyers else TOO_FEW_CLIENTS if valid else INVALID_TRIAL,
        not_judged_reason="" if judged else max(reasons, default=""),
    )


def _has_stopped(outages: Sequence[Outage]) -> bool:
    """Return whether a trial ended without recovery. False answers and censored orders
    are failed requests too, but a target that served all other buyers has not stopped.
    """
    last = outages[-1]
    outcomes = [fault.disaster for fault in last.trial.faults if fault.disaster]
    censored = sum(o.censored_order_count - o.censored_arrived_count for o in outcomes)
    is_dishonest = censored > 0 or any(one.false_answer_count for one in outcomes)
    serves_others = all(
        one.impact.served_buyer_count and one.impact.unserved_buyer_count <= censored
        for one in outages
    )
    return not (last.has_recovered or (is_dishonest and serves_others))


def _ends_in_downtime(outages: Sequence[Outage]) -> bool:
    end_s = outages[-1].trial.load_duration_s
    return any(to_s >= end_s for _, to_s in outages[-1].impact.downtime_periods_s or ())


def _delayed_count(impact: CustomerImpact) -> int:
    return impact.failed_or_late_buyer_count - impact.unserved_buyer_count


def _longest(times_s: Iterable[float | None]) -> float | None:
    """Return the longest time, or None if one of the events never happened."""
    all_s = list(times_s)
    known_s = [time_s for time_s in all_s if time_s is not None]
    return max(known_s, default=None) if len(known_s) == len(all_s) else None


def _waited_for_repair(result: RunResult, outage: Outage) -> bool:
    """Return whether orders stalled in the middle of a fault that left no spare. The
    setup then recovered only because the benchmark undid the fault.
    """
    fault = outage.fault
    descriptor = outage.target.descriptor
    if fault.running_again_at_s is None or descriptor is None:
        return False
    middle_s = (outage.impact.fault_injected_at_s + fault.running_again_at_s) / 2
    periods_s = outage.impact.downtime_periods_s or outage.impact.periods_outside_slo_s
    return (
        fault.kind not in FAULTS_THAT_END_WITHOUT_REPAIR
        and any(start_s <= middle_s < end_s for start_s, end_s in periods_s)
        and _leaves_no_spare(result, descriptor, fault)
    )


def _leaves_no_spare(
    result: RunResult, descriptor: TargetDescriptor, fault: FaultTimeline
) -> bool:
    """Return whether a fault hit all components of a role, such as all databases."""
    roles = {component.name: component.role for component in descriptor.components}
    if fault.component.startswith(COMMAND_FAULT_LABEL):
        if fault.role and roles:
            return [*roles.values()].count(fault.role) == 1
        counts = len(roles), len(descriptor.endpoints), validator_count(descriptor)
        return max(counts) == 1
    if fault.role == ROLE_FOR_WHOLE_SITE:
        from chandlery.bench.workload.sites import find_roles_confined_to_site

        sites = result.scenario.sites
        return bool(find_roles_confined_to_site(sites, roles, fault.component))
    hit = fault.component.split("+")
    spared_roles = {role for name, role in roles.items() if name not in hit}
    return spared_roles != {*roles.values()}
