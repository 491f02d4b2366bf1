"""Collects the outcomes of a run's disasters: one for each fault on each setup.

    for disaster in analyse_disasters(result).disasters:
        disaster.name, disaster.effect_by_target["single"].lost_count

Harm is summed over all trials of a fault, also the invalid ones, and each time is the
longest. A fault without evidence that it took effect has no figures.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from chandlery.bench.analysis.audit.promises import Promise, promise_of
from chandlery.bench.analysis.failures.failover import outages_in_trial
from chandlery.bench.analysis.metrics import Metric, metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, NO_EVIDENCE_REASON


@dataclass(frozen=True, slots=True)
class DisasterEffect:
    """What one disaster did to one setup. If `not_measured_reason` is set, the other
    fields say nothing.
    """

    not_measured_reason: str = ""
    is_within_promise: bool = True
    is_audited: bool = False
    passes_all_checks: bool = False
    acknowledged_count: int = 0
    lost_count: int = 0
    changed_count: int = 0
    false_answer_count: int = 0
    censored_order_count: int = 0
    censored_arrived_count: int = 0
    has_stopped: bool = False
    """Whether the setup had not recovered at the end of a trial."""
    observed_s: float | None = None
    """The shortest time for which the setup was observed after the fault."""
    served_share: float | None = None
    noticed_after_s: float | None = None
    redundant_after_s: float | None = None
    evidence: str = ""
    alarm: str = ""
    operator_steps: str = ""

    @property
    def is_survived(self) -> bool:
        """Whether the audit found no harm, and the setup kept serving everybody."""
        return (
            self.is_audited
            and self.passes_all_checks
            and not self.false_answer_count
            and not self.has_stopped
            and self.censored_arrived_count == self.censored_order_count
        )


@dataclass(frozen=True, slots=True)
class Disaster:
    """One kind of trial with a disaster. Targets without such a trial have no entry."""

    name: str
    effect_by_target: Mapping[str, DisasterEffect]


@dataclass(frozen=True, slots=True)
class SetupPrice:
    """What a setup costs without faults, and what it promises in return."""

    name: str
    promise: Promise
    server_count: int
    latency_ms: float | None
    cpu_ms_per_order: float | None


@dataclass(frozen=True, slots=True)
class DisasterFindings:
    """A run's disasters, in the order of its scenario, and the setups that met them."""

    setups: Sequence[SetupPrice] = ()
    disasters: Sequence[Disaster] = ()


def analyse_disasters(result: RunResult) -> DisasterFindings:
    """Return the findings on disasters, which are empty if the run had none."""
    effects: dict[str, dict[str, DisasterEffect]] = {}
    for target in result.targets:
        trials = [trial for trial in target.trials if trial.has_disaster]
        for name in dict.fromkeys(trial.load_name for trial in trials):
            repeats = [trial for trial in trials if trial.load_name == name]
            effects.setdefault(name, {})[target.name] = _effect(target, repeats)
    if not effects:
        return DisasterFindings()
    names = [*result.load_level_names, *result.scenario.fault_trial_names]
    return DisasterFindings(
        [_price(result, target) for target in result.measured_targets],
        [Disaster(_title(result, n), effects[n]) for n in names if n in effects],
    )


def _title(result: RunResult, load_name: str) -> str:
    """Return the name of an extra trial, or else that of the faults at a load."""
    if load_name in result.scenario.fault_trial_names:
        return load_name
    kinds = (KIND_BY_NAME[f.kind] for f in result.scenario.faults if not f.trial)
    title = ", ".join(dict.fromkeys(kind.label for kind in kinds if kind.is_disaster))
    return title if len(result.load_level_names) == 1 else f"{title} ({load_name})"


def _effect(target: TargetResult, all_trials: Sequence[TrialResult]) -> DisasterEffect:
    trials = [t for t in all_trials if any(fault.disaster for fault in t.faults)]
    effect = _observed_effect(target, trials) if trials else None
    # Harm always counts, but survival only if one trial had all of its disasters.
    is_complete = any(
        all(fault.disaster for fault in trial.faults if fault.is_disaster)
        for trial in trials
    )
    if effect is not None and (is_complete or not effect.is_survived):
        return effect
    faults = [f for t in all_trials for f in t.faults if f.is_disaster]
    reasons = filter(None, (fault.not_injected_reason for fault in faults))
    return DisasterEffect(next(reasons, NO_EVIDENCE_REASON))


def _observed_effect(
    target: TargetResult, trials: Sequence[TrialResult]
) -> DisasterEffect:
    outcomes = [f.disaster for trial in trials for f in trial.faults if f.disaster]
    verdicts = [trial.order_verdict for trial in trials if trial.order_verdict]
    outages = [outages_in_trial(target, trial) for trial in trials]
    shares = [outage.served_share for group in outages for outage in group]
    false_answer_count = sum(one.false_answer_count for one in outcomes)
    served_share = min((s for s in shares if s is not None), default=None)
    # False answers count as failed requests, but the service has not stopped for that.
    only_lies = false_answer_count > 0 and served_share == 1
    has_recovered = all(group[-1].has_recovered for group in outages if group)
    durations_s = [one.observation_duration_s for group in outages for one in group]
    return DisasterEffect(
        is_within_promise=all(map(target.is_within_promise, trials)),
        is_audited=len(verdicts) == len(trials),
        passes_all_checks=all(trial.passes_all_checks for trial in trials),
        acknowledged_count=sum(verdict.acknowledged_count for verdict in verdicts),
        lost_count=sum(len(verdict.lost) for verdict in verdicts),
        changed_count=sum(len(verdict.altered) for verdict in verdicts),
        false_answer_count=false_answer_count,
        censored_order_count=sum(one.censored_order_count for one in outcomes),
        censored_arrived_count=sum(one.censored_arrived_count for one in outcomes),
        has_stopped=not (has_recovered or only_lies),
        observed_s=min(durations_s, default=None),
        served_share=served_share,
        noticed_after_s=_longest(one.noticed_after_s for one in outcomes),
        redundant_after_s=_longest(one.redundant_after_s for one in outcomes),
        evidence=outcomes[0].evidence,
        alarm=outcomes[0].alarm,
        operator_steps=outcomes[0].operator_steps,
    )


def _longest(times_s: Iterable[float | None]) -> float | None:
    """Return the longest time, or None if one of the events never happened."""
    all_s = list(times_s)
    known_s = [time_s for time_s in all_s if time_s is not None]
    return max(known_s) if len(known_s) == len(all_s) else None


def _price(result: RunResult, target: TargetResult) -> SetupPrice:
    assert target.descriptor is not None, "the target has trials"
    trials = target.valid_trials_at(result.load_level_names[0])

    def median_of(metric: Metric | None) -> float | None:
        values = metric_values(trials, metric) if metric else []
        return median(values) if values else None

    return SetupPrice(
        target.name,
        promise_of(target.descriptor, target.has_verifying_clients),
        len(target.descriptor.components),
        median_of(result.metrics.get("order_latency_ms_p50")),
        median_of(result.metrics["cpu_ms_per_order"]),
    )
