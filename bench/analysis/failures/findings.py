"""Collects what a run found out about faults and about failed operations.

    failures = analyse_failures(result, run_setup(result))
    for outcome in failures.faults[0].outcomes:
        print(outcome.target, outcome.downtime)

Downtime is mostly the wait for a detection timeout. If the timeouts differ, only the
targets that were also measured with an equal one are ranked by downtime.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

from chandlery.bench.analysis.comparing.comparison import Figure, Outcome, compare
from chandlery.bench.analysis.failures.failover import (
    FaultExperiment,
    Outage,
    WorstFigures,
    group_fault_experiments,
    outage_severity,
    outages_in_trial,
)
from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.spof import SpofMatrix, load_run_matrices
from chandlery.bench.analysis.headline import downtime_figure, unserved_figure
from chandlery.bench.analysis.latency.objective import (
    FailureCount,
    merge_failure_counts,
)
from chandlery.bench.analysis.observations import BlockStatistics
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.descriptor import ROLE_FOR_WHOLE_SITE
from chandlery.bench.results.records import DetectionTimeout

LIGHT_LOAD_CORES_MAX = 0.5
"""A load is light if no server without a CPU limit uses more than this."""
OBSERVATION_RATIO_MAX = 1.25
"""A longer observation raises the share served, so only similar ones are ranked."""


@dataclass(frozen=True, slots=True)
class FaultOutcome:
    """How one target came through one fault, over all trials."""

    target: str
    outages: Sequence[Outage]
    """One outage for each trial, including those that do not count."""
    judged: Sequence[Outage]
    """The outages that count, starting with the one that had the most downtime."""
    unjudged: Sequence[Outage]
    """The outages that are left out, but may have been worse."""
    worst: WorstFigures | None
    downtime: Figure | None
    unserved: Figure | None
    was_not_injected: bool
    """Whether the run tried to inject a fault of this kind, but could not."""
    outlasted_all_recoveries: bool
    """Whether the target stayed down for longer than any target took to recover."""

    @property
    def timeout(self) -> DetectionTimeout | None:
        """The timeout that detected the failure, if it is known."""
        return self.worst.outage.detection_timeout if self.worst else None


@dataclass(frozen=True, slots=True)
class FaultResults:
    """One fault of the scenario, with an outcome for each target of the run."""

    kind: str
    load_name: str
    occurrence_number: int
    duration_s: float | None
    """The length that the scenario gives to all faults of this kind, if it does."""
    hits_whole_site: bool
    has_own_trial: bool
    """Whether `load_name` is the name of a trial that exists only for its faults."""
    is_alone_in_trial: bool
    is_one_of_several_loads: bool
    has_equal_load: bool
    """Whether all targets were offered the same rate."""
    is_under_load: bool
    met_light_load: bool
    share_of_peak: float | None
    buyers_per_s: float
    trial_counts: frozenset[int]
    """The numbers of trials that count for the targets that have any."""
    outages: Sequence[Outage]
    """The outages of all targets and trials."""
    outcomes: Sequence[FaultOutcome]

    @property
    def timeouts(self) -> set[float | str]:
        """The different lengths of the detection timeouts."""
        return {_timeout_length(one) for one in self.outcomes if one.timeout}

    @property
    def has_unequal_observations(self) -> bool:
        """Whether the targets that recovered were observed for different times."""
        worst = (one.worst.outage for one in self.outcomes if one.worst)
        times_s = [o.observation_duration_s for o in worst if o.has_recovered]
        return bool(times_s) and max(times_s) > OBSERVATION_RATIO_MAX * min(times_s)


@dataclass(frozen=True, slots=True)
class Timeline:
    """The course of one trial. Times are seconds since the start of the load."""

    target: str
    trial_number: int
    duration_s: float
    completed_orders_by_second: Sequence[tuple[int, int]]
    block_times_s: Sequence[float]
    latency_samples: Sequence[tuple[float, float, str]]
    """Each order's start, latency in ms and outcome. A published run has none."""
    faults: Sequence[FaultTimeline]
    outages: Sequence[Outage]


@dataclass(frozen=True, slots=True)
class FailureFindings:
    """The part of a run's findings on faults and failed operations."""

    run: RunSetup
    client_timeout_s: float
    faults: Sequence[FaultResults]
    """The faults in the order of their importance."""
    ranked: FaultResults | None
    """The outcomes of the first fault, or of a repeat of it, that have equal detection
    timeouts.
    """
    unranked: FaultResults | None
    """The outcomes of the same failure with other timeouts."""
    timelines: Sequence[Timeline]
    """Each target's trials with faults, or else one trial without."""
    failed_operations: Mapping[str, Sequence[FailureCount]]
    block_statistics: Mapping[str, BlockStatistics]
    spof_matrices: Sequence[SpofMatrix]


def analyse_failures(result: RunResult, run: RunSetup) -> FailureFindings:
    """Compute a run's findings on faults and failed operations."""
    faults = [fault_results(result, one) for one in group_fault_experiments(result)]
    ranked, unranked = _split_by_timeout(*faults) if faults else (None, None)
    targets = result.measured_targets
    return FailureFindings(
        run=run,
        client_timeout_s=result.client_timeout_s,
        faults=faults,
        ranked=ranked,
        unranked=unranked,
        timelines=[
            _timeline(target, trial)
            for target in targets
            for trial in target.fault_trials or [target.representative_trial]
        ],
        failed_operations={target.name: total_failures(target) for target in targets},
        block_statistics={
            target.name: blocks
            for target in targets
            if (blocks := target.representative_trial.block_statistics)
        },
        spof_matrices=load_run_matrices(result.folder),
    )


def fault_results(result: RunResult, experiment: FaultExperiment) -> FaultResults:
    """Compute what one fault did to each target."""
    scenario = result.scenario
    outcomes = [_outcome(result, experiment, target) for target in result.targets]
    outages = [outage for outcome in outcomes for outage in outcome.outages]
    durations_s = {f.duration_s for f in scenario.faults if f.kind == experiment.kind}
    load = experiment.load_name
    has_own_trial = load in scenario.fault_trial_names
    return FaultResults(
        kind=experiment.kind,
        load_name=load,
        occurrence_number=experiment.occurrence_number,
        duration_s=durations_s.pop() if len(durations_s) == 1 else None,
        hits_whole_site=all(o.fault.role == ROLE_FOR_WHOLE_SITE for o in outages),
        has_own_trial=has_own_trial,
        is_alone_in_trial=all(len(outage.trial.faults) == 1 for outage in outages),
        is_one_of_several_loads=len(result.load_level_names) > 1,
        has_equal_load=has_own_trial or load in result.equal_rate_load_names,
        is_under_load=experiment.is_under_load,
        met_light_load=all(map(_met_light_load, outages)),
        share_of_peak=experiment.share_of_peak,
        buyers_per_s=median(outage.buyers_per_s for outage in outages),
        trial_counts=frozenset(len(one.judged) for one in outcomes if one.judged),
        outages=outages,
        outcomes=outcomes,
    )


def _outcome(
    result: RunResult, experiment: FaultExperiment, target: TargetResult
) -> FaultOutcome:
    worst = experiment.worst_figures(target.name)
    downtime = downtime_figure(result, target, experiment)
    return FaultOutcome(
        target=target.name,
        outages=experiment.outages_by_target.get(target.name, []),
        judged=sorted(
            experiment.valid_outages(target.name), key=outage_severity, reverse=True
        ),
        unjudged=experiment.unjudged_outages(target.name),
        worst=worst,
        downtime=downtime,
        unserved=unserved_figure(result, target, experiment),
        was_not_injected=any(
            fault.not_injected_reason and fault.kind == experiment.kind
            for trial in target.trials
            for fault in trial.faults
        ),
        # Another target may have been observed for longer, and recovered later.
        outlasted_all_recoveries=downtime is not None
        and all(
            compare(downtime, Figure([seconds])).outcome is Outcome.WORSE
            for name in experiment.outages_by_target
            for seconds in experiment.downtimes_s(name)
            if seconds < math.inf
        ),
    )


def _met_light_load(outage: Outage) -> bool:
    usage = outage.trial.resource_usage
    if usage is None or outage.fault.overload_before_fault:
        return False
    cpu_s_max = LIGHT_LOAD_CORES_MAX * usage.duration_s
    return all(component.cpu_s <= cpu_s_max for component in usage.components)


def _split_by_timeout(
    main: FaultResults, *later: FaultResults
) -> tuple[FaultResults | None, FaultResults | None]:
    """Return the outcomes that can be ranked, and those to show next to them."""
    repeats = [fault for fault in later if _is_same_failure(fault, main)]
    if len(main.timeouts) < 2:
        for repeat in repeats:
            if main.timeouts and repeat.timeouts - main.timeouts:
                timed = [outcome for outcome in repeat.outcomes if outcome.timeout]
                return main, replace(repeat, outcomes=timed)
        return main, None
    # A comparison that leaves out the lease or the round timer would miss a backend.
    mechanisms = {one.timeout.name for one in main.outcomes if one.timeout}
    for fault in [*repeats, main]:
        for length in dict.fromkeys(map(_timeout_length, fault.outcomes)):
            equal = [one for one in fault.outcomes if _timeout_length(one) == length]
            covered = {one.timeout.name for one in equal if one.timeout}
            if len(equal) > 1 and covered == mechanisms:
                others = [
                    one
                    for one in main.outcomes
                    if fault is not main or _timeout_length(one) != length
                ]
                return replace(fault, outcomes=equal), replace(main, outcomes=others)
    return None, main


def _timeout_length(outcome: FaultOutcome) -> float | str:
    timeout = outcome.timeout
    return "" if timeout is None else timeout.seconds or timeout.text


def _is_same_failure(fault: FaultResults, main: FaultResults) -> bool:
    """Return whether another trial injected the main fault into the same components."""
    roles = {outage.target_name: outage.fault.role for outage in main.outages}
    shared = [outage for outage in fault.outages if outage.target_name in roles]
    return (
        fault.kind == main.kind
        and fault.occurrence_number == main.occurrence_number
        and bool(shared)
        and all(outage.fault.role == roles[outage.target_name] for outage in shared)
    )


def _timeline(target: TargetResult, trial: TrialResult) -> Timeline:
    blocks = trial.block_statistics
    return Timeline(
        target=target.name,
        trial_number=trial.number,
        duration_s=trial.load_duration_s,
        completed_orders_by_second=trial.completed_orders_by_second,
        block_times_s=blocks.block_arrival_times_s if blocks else [],
        latency_samples=trial.order_latency_samples,
        faults=trial.faults,
        outages=outages_in_trial(target, trial),
    )


def total_failures(target: TargetResult) -> list[FailureCount]:
    """Sum the failed operations of a deployment's trials by reason. Failures in invalid
    trials are counted separately.
    """
    return merge_failure_counts(
        failure
        if all(gate.passes for gate in trial.validity_checks)
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failure_counts
    )
