"""Collects what a run found out about faults and about failed operations.

for fault in analyse_failures(result, run_setup(result)).faults:
    print(fault.name, fault.worst("single"))
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.failures.grouping import (
    detection_timeout,
    trials_by_title,
)
from chandlery.bench.analysis.failures.outcome import (
    FaultOutcome,
    Grade,
    fault_outcome,
    severity,
    worst_outcome,
)
from chandlery.bench.analysis.failures.spof import SpofMatrix, load_run_matrices
from chandlery.bench.analysis.latency.objective import (
    FailureCount,
    merge_failure_counts,
)
from chandlery.bench.analysis.observations import BlockStatistics
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.records import DetectionTimeout


@dataclass(frozen=True, slots=True)
class Timeline:
    """The course of one trial. Times are seconds since the start of the load."""

    target: str
    trial_number: int
    duration_s: float
    completed_orders_by_second: Sequence[tuple[int, int]]
    offered_orders_per_s: float
    latency_samples: Sequence[tuple[float, float, str]]
    """Each order's start, latency in ms and outcome. A published run has none."""
    faults: Sequence[FaultTimeline]
    outcome: FaultOutcome
    detection_timeout: DetectionTimeout | None
    """The timeout by which the target detects the first fault."""


@dataclass(frozen=True, slots=True)
class FaultTrial:
    """One kind of trial with faults. Targets without such a trial have no entry."""

    name: str
    timelines: Mapping[str, Sequence[Timeline]]

    @property
    def targets(self) -> list[str]:
        """The targets that met the fault."""
        return [*self.timelines]

    def worst(self, target: str) -> FaultOutcome | None:
        """Return a target's worst outcome, or None if no trial shows one."""
        return worst_outcome(one.outcome for one in self.timelines.get(target, ()))

    def worst_timeline(self, target: str) -> Timeline:
        """Return the trial behind `worst`, or else the worst of the doubtful ones."""
        worst = self.worst(target)
        timelines = self.timelines[target]
        same = [
            t for t in timelines if worst and severity(t.outcome) == severity(worst)
        ]
        return max(same or timelines, key=lambda one: severity(one.outcome))

    def trial_count(self, target: str) -> int:
        """Return the number of a target's trials whose outcome is not in doubt."""
        return sum(not one.outcome.doubt for one in self.timelines.get(target, ()))

    def detection_timeout(self, target: str) -> DetectionTimeout | None:
        """Return the timeout by which a target detects the fault, if it is known."""
        timeouts = (one.detection_timeout for one in self.timelines.get(target, ()))
        return next(timeouts, None)

    def was_repaired_early(self, target: str) -> bool:
        """Return whether a target was down until a repair that began before its
        detection timeout had expired. It might then have recovered by itself.
        """
        worst, timeout = self.worst(target), self.detection_timeout(target)
        if not (worst and worst.grade is Grade.NEEDED_OPERATOR and timeout):
            return False
        return not worst.is_harm_undone and any(
            fault.repair_began_at_s - fault.injected_at_s < (timeout.seconds or 0.0)
            for fault in self.worst_timeline(target).faults
            if fault.repair_began_at_s and fault.injected_at_s
        )


@dataclass(frozen=True, slots=True)
class FailureFindings:
    """The part of a run's findings on faults and failed operations."""

    run: RunSetup
    client_timeout_s: float
    faults: Sequence[FaultTrial]
    """The faults in the order of the scenario."""
    faultless_timelines: Sequence[Timeline]
    """One trial of each target that met no fault."""
    failed_operations: Mapping[str, Sequence[FailureCount]]
    block_statistics: Mapping[str, BlockStatistics]
    spof_matrices: Sequence[SpofMatrix]


def analyse_failures(result: RunResult, run: RunSetup) -> FailureFindings:
    """Compute a run's findings on faults and failed operations."""
    targets = {target.name: target for target in result.measured_targets}
    faults = []
    for title, trials_by_target in trials_by_title(result).items():
        timelines = {
            name: [_timeline(targets[name], trial) for trial in trials]
            for name, trials in trials_by_target.items()
        }
        faults.append(FaultTrial(title, timelines))
    return FailureFindings(
        run=run,
        client_timeout_s=result.client_timeout_s,
        faults=faults,
        faultless_timelines=[
            _timeline(target, target.representative_trial)
            for target in targets.values()
            if not target.fault_trials
        ],
        failed_operations={name: total_failures(t) for name, t in targets.items()},
        block_statistics={
            name: blocks
            for name, target in targets.items()
            if (blocks := target.representative_trial.block_statistics)
        },
        spof_matrices=load_run_matrices(result.folder),
    )


def _timeline(target: TargetResult, trial: TrialResult) -> Timeline:
    timeouts = (detection_timeout(target, trial, fault) for fault in trial.faults)
    return Timeline(
        target=target.name,
        trial_number=trial.number,
        duration_s=trial.load_duration_s,
        completed_orders_by_second=trial.completed_orders_by_second,
        offered_orders_per_s=trial.offered_orders_per_s,
        latency_samples=trial.order_latency_samples,
        faults=trial.faults,
        outcome=fault_outcome(trial),
        detection_timeout=next(timeouts, None),
    )


def total_failures(target: TargetResult) -> list[FailureCount]:
    """Sum the failed operations of a deployment's trials by reason. Failures in invalid
    trials are counted separately.
    """
    return merge_failure_counts(
        failure
        if trial.is_valid
        else replace(failure, reason=f"{failure.reason}, in an INVALID trial")
        for trial in target.trials
        for failure in trial.failure_counts
    )
