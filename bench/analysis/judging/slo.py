"""Decides whether a target works without faults: in a valid trial, it must pass every
check and meet the SLO. A failed check counts even in an invalid trial.
"""

from enum import StrEnum

from chandlery.bench.analysis.judging.validity import has_only_generator_problems
from chandlery.bench.analysis.latency.objective import judged_load_names
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult


class Disqualification(StrEnum):
    """The reason why a target cannot be chosen for any need."""

    NOT_MEASURED = "not measured"
    INVALID_MEASUREMENT = "no valid trial below the peak"
    FAILED_CORRECTNESS_CHECK = "failed a check"
    MISSED_SLO = "missed the SLO"


def disqualification_of(
    result: RunResult, target: TargetResult
) -> Disqualification | None:
    """Return why a target cannot be chosen, or None if it can."""
    if not target.trials:
        return Disqualification.NOT_MEASURED
    if not all(load.passes_all_checks for load in target.audited_loads):
        return Disqualification.FAILED_CORRECTNESS_CHECK
    outcomes = {is_met for _, is_met in slo_outcomes(result, target)}
    if False in outcomes:
        return Disqualification.MISSED_SLO
    planned = {load.name for load in result.planned_loads(target)}
    required = planned & {*judged_load_names(result.scenario)}
    if outcomes != {True} or not all(map(target.valid_trials_at, required)):
        return Disqualification.INVALID_MEASUREMENT
    return None


def slo_outcomes(
    result: RunResult, target: TargetResult
) -> list[tuple[TrialResult, bool | None]]:
    """Return the trials that decide whether a target met the SLO, with their outcomes.

    An invalid trial cannot meet the SLO, but can still miss it by more than the load
    generator explains. Any other miss is undecided until the trial is repeated.
    """
    outcomes = [(t, t.slo_verdict.is_met) for t in judged_trials(result, target)]
    loads = judged_load_names(result.scenario)
    unrepeated = {trial.number for trial in target.unrepeated_invalid_trials}
    for trial in target.trials:
        is_met = trial.slo_verdict.is_met
        if trial.is_valid or is_met or trial.load_name not in loads:
            continue
        if is_met is False and has_only_generator_problems(trial.validity_checks):
            outcomes.append((trial, False))
        elif trial.number in unrepeated:
            outcomes.append((trial, None))
    return outcomes


def judged_trials(result: RunResult, target: TargetResult) -> list[TrialResult]:
    """Return a target's valid trials at the loads to which the SLO applies."""
    return [
        trial
        for name in judged_load_names(result.scenario)
        for trial in target.valid_trials_at(name)
    ]
