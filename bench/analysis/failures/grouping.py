"""Groups the outcomes of a target's trials by fault, and limits their downtime."""

from collections import Counter, defaultdict
from typing import NamedTuple

from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.outcome import (
    INTERRUPTED,
    INVALID_TRIAL,
    OTHER_CAUSES,
    FaultOutcome,
    fault_outcome,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import (
    DETECTION_TIMEOUTS_KEY,
    PRIMARY,
    ROLE_FOR_WHOLE_SITE,
    STANDBY,
)
from chandlery.bench.results.records import DetectionTimeout, parse_detection_timeouts
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME
from chandlery.bench.workload.scenario import faults_for_target

DETECTION_TIMEOUT_NAMES_BY_ROLE = {
    PRIMARY: ("lease",),
    "database": ("lease",),
    STANDBY: ("standbys",),
    "web": ("balancer",),
    "edge": ("name servers",),
    "validator": ("round timer",),
    ROLE_FOR_WHOLE_SITE: ("lease", "round timer"),
}
"""The names of the timeouts that detect a component's failure, by the component's role.
The names match those in the target's descriptor.json.
"""
COARSE_RESOLUTION_S = 2.0
"""From this resolution up, a downtime of zero does not show that a target kept serving.
"""
type Injection = tuple[TrialResult, FaultTimeline, FaultOutcome]


class FaultKey(NamedTuple):
    """Identifies one fault across trials, targets and runs."""

    load_name: str
    kind: str
    occurrence: int
    """1 for the first fault of this kind in a trial, 2 for the second, and so on."""

    def label(self, result: RunResult, target: str) -> str:
        """Return the fault's name among the figures of a run."""
        load, scenario = self.load_name, result.scenario
        has_own_trial = load in scenario.fault_trial_names
        is_alone = len(faults_for_target(scenario, target, load)) == 1
        if has_own_trial and is_alone and self.occurrence == 1:
            return load
        name = self.kind if self.occurrence == 1 else f"{self.kind} {self.occurrence}"
        return f"{name} ({load})" if has_own_trial or scenario.loads else name


def trials_by_title(
    result: RunResult,
) -> dict[str, dict[str, list[TrialResult]]]:
    """Return the trials with faults by their title, in the scenario's order, and then
    by target.
    """
    groups = {}
    for name in [*result.load_level_names, *result.scenario.fault_trial_names]:
        by_target = {
            target.name: trials
            for target in result.targets
            if (trials := [t for t in target.fault_trials if t.load_name == name])
        }
        faults = [f for trials in by_target.values() for t in trials for f in t.faults]
        if faults:
            groups[_title(result, name, faults)] = by_target
    return groups


def _title(result: RunResult, load_name: str, faults: list[FaultTimeline]) -> str:
    """Return the name of an extra trial, or else that of the faults at a load."""
    if load_name in result.scenario.fault_trial_names:
        return load_name
    labels = (
        "region outage"
        if fault.role == ROLE_FOR_WHOLE_SITE
        else KIND_BY_NAME[fault.kind].label
        for fault in [fault for fault in faults if fault.is_disaster] or faults
    )
    title = ", ".join(dict.fromkeys(labels))
    return title if len(result.load_level_names) == 1 else f"{title} ({load_name})"


def judged_injections(target: TargetResult) -> dict[FaultKey, list[Injection]]:
    """Return each fault's injections in valid trials, unless something else may explain
    their outcome. Disasters are left out, because downtime does not describe them.
    """
    groups = defaultdict[FaultKey, list[Injection]](list)
    for trial in target.fault_trials:
        counts = Counter[str]()
        for fault in trial.faults if trial.is_valid and not trial.has_disaster else ():
            if fault.impact is None:
                continue
            counts[fault.kind] += 1
            outcome = fault_outcome(trial, fault)
            if outcome.doubt not in (INTERRUPTED, *OTHER_CAUSES):
                key = FaultKey(trial.load_name, fault.kind, counts[fault.kind])
                groups[key].append((trial, fault, outcome))
    return dict(groups)


def unjudged_outcomes(target: TargetResult) -> list[FaultOutcome]:
    """Return the outcomes that a target's figures leave out, but that may be worse.

    The clients of a collapsed target retry until they overload the load generator,
    which makes the trial invalid. A repeat that recovers must not hide that collapse.
    """
    outcomes = [(t.load_name, fault_outcome(t)) for t in target.fault_trials]
    recovered = {load for load, one in outcomes if one.has_recovered and not one.doubt}
    return [
        one
        for load, one in outcomes
        if one.doubt in OTHER_CAUSES
        or (one.doubt == INVALID_TRIAL and not one.has_recovered and load in recovered)
    ]


def downtime_verdict(
    target: TargetResult, limit_s: float
) -> tuple[bool | None, FaultOutcome | None]:
    """Return whether each trial's downtime is within a limit, or None if that is open,
    and the outcome that decides it.
    """
    outcomes = [fault_outcome(trial) for trial in target.fault_trials if trial.is_valid]
    certain = (outcome for outcome in outcomes if not outcome.doubt)
    worst = max(certain, key=lambda one: one.total_downtime_s, default=None)
    if worst and worst.total_downtime_s > limit_s:
        return False, worst
    open_outcomes = unjudged_outcomes(target) + [
        one
        for one in outcomes
        if one.doubt or one.resolution_s > max(limit_s, COARSE_RESOLUTION_S)
    ]
    if open_outcomes or worst is None:
        return None, next(iter(open_outcomes), None)
    return True, worst


def detection_timeout(
    target: TargetResult, trial: TrialResult, fault: FaultTimeline
) -> DetectionTimeout | None:
    """Return the timeout by which a target detects a fault, if it is known."""
    software = target.descriptor.software if target.descriptor else {}
    timeouts = trial.typed_metadata.timeouts or parse_detection_timeouts(
        software.get(DETECTION_TIMEOUTS_KEY, "")
    )
    names = DETECTION_TIMEOUT_NAMES_BY_ROLE.get(fault.role, ())
    return next((one for one in timeouts if one.name.startswith(names)), None)
