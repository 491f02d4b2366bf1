"""Judges a run. Its badges, its exit code and `bench gate` all show this one verdict.

    verdict = judge_run(result)
    verdict.exit_code, verdict.holds(Criterion.SLO)

Each finding holds, fails or is undecided. A failed finding gives a red badge and the
same exit code in every command. An undecided one, such as a workload that cannot be
audited, gives a yellow badge. It is not an error of `compare`, but it shuts the gate,
which opens only on evidence.

The SLO and the thresholds are judged before any fault, at the loads with a fixed rate.
The other loads saturate the target on purpose.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from chandlery.bench.analysis.advice import fixed_rate_trials
from chandlery.bench.analysis.failover import (
    coarse_resolution_s,
    worst_trial_downtime_s,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.errors import ExitCode
from chandlery.bench.workload.scenario import OperationThreshold


class Criterion(Enum):
    """What a finding says about a target if it holds."""

    MEASURED = auto()
    FINISHED = auto()
    CHECKS = auto()
    AUDITED = auto()
    SLO = auto()
    SUCCESS_THRESHOLD = auto()
    LATENCY_THRESHOLD = auto()
    DOWNTIME = auto()

    @property
    def failure_code(self) -> ExitCode:
        """The exit code of a run that fails this criterion."""
        if self in (Criterion.MEASURED, Criterion.FINISHED, Criterion.AUDITED):
            return ExitCode.INVALID_MEASUREMENT
        return ExitCode.CHECK_FAILED


THRESHOLD_CRITERIA = (Criterion.SUCCESS_THRESHOLD, Criterion.LATENCY_THRESHOLD)


@dataclass(frozen=True, slots=True)
class Finding:
    """Whether a target meets one criterion. `holds` is None if that is undecided."""

    criterion: Criterion
    target: TargetResult
    holds: bool | None
    trial: TrialResult | None = None
    threshold: OperationThreshold | None = None


@dataclass(frozen=True, slots=True)
class RunVerdict:
    """All findings of a run, in the order of its targets."""

    findings: tuple[Finding, ...]

    def holds(self, *criteria: Criterion) -> bool | None:
        """Return the worst outcome among the findings on these criteria."""
        outcomes = {f.holds for f in self.findings if f.criterion in criteria}
        if False in outcomes:
            return False
        return None if None in outcomes else True

    @property
    def exit_code(self) -> ExitCode:
        """The exit code of `compare`, `bench report` and `bench reproduce`."""
        return most_severe_code(
            finding.criterion.failure_code
            for finding in self.findings
            if finding.holds is False
        )


def most_severe_code(failures: Iterable[ExitCode]) -> ExitCode:
    """Return the exit code for a set of failures. A failed check takes precedence over
    an invalid measurement, because measuring again would not undo it.
    """
    codes = set(failures)
    if ExitCode.CHECK_FAILED in codes:
        return ExitCode.CHECK_FAILED
    return ExitCode.INVALID_MEASUREMENT if codes else ExitCode.OK


def judge_run(
    result: RunResult,
    allow_unaudited: bool = False,
    max_downtime_s: float | None = None,
) -> RunVerdict:
    """Judge every target of a run. `max_downtime_s` limits the downtime per trial."""
    findings: list[Finding] = []
    for target in result.targets:
        findings += _measurement_findings(result, target)
        findings += _audit_findings(result, target, allow_unaudited)
        trials = fixed_rate_trials(result, target)
        findings += [
            Finding(Criterion.SLO, target, trial.slo_verdict.is_met, trial)
            for trial in trials
        ]
        for threshold in result.scenario.thresholds:
            findings += _threshold_findings(target, trials, threshold)
        if max_downtime_s is not None:
            holds = _is_downtime_within(target, max_downtime_s)
            findings.append(Finding(Criterion.DOWNTIME, target, holds))
    return RunVerdict(tuple(findings))


def _is_downtime_within(target: TargetResult, limit_s: float) -> bool | None:
    downtime_s = worst_trial_downtime_s(target)
    if downtime_s is not None and downtime_s > limit_s:
        return False
    if downtime_s is None or coarse_resolution_s(target) > limit_s:
        return None
    return True


def _measurement_findings(result: RunResult, target: TargetResult) -> Iterator[Finding]:
    yield Finding(Criterion.MEASURED, target, result.is_fully_measured(target))
    # Earlier releases left no sign of an interruption but the unfinished trial.
    has_whole_trials = all(trial.interrupted_at_s is None for trial in target.trials)
    if not result.manifest.get("is_finished", has_whole_trials):
        yield Finding(Criterion.FINISHED, target, None)


def _audit_findings(
    result: RunResult, target: TargetResult, allow_unaudited: bool
) -> Iterator[Finding]:
    workload = result.workload
    passes = all(load.passes_all_checks for load in target.audited_loads)
    if workload.audited or not passes:
        yield Finding(Criterion.CHECKS, target, passes)
    is_audited = (
        bool(workload.audited)
        and not any(trial.unaudited_reason for trial in target.trials)
        and not target.unidentified_write_count
    )
    holds = is_audited or allow_unaudited or not workload.write_operation_names
    yield Finding(Criterion.AUDITED, target, holds or None)


def _threshold_findings(
    target: TargetResult, trials: Iterable[TrialResult], threshold: OperationThreshold
) -> list[Finding]:
    findings = []
    for trial in trials:
        operation = trial.operations.get(threshold.operation)
        if operation is None or not operation.count:
            continue
        outcomes: dict[Criterion, bool | None] = {}
        if threshold.success_share is not None:
            share = operation.success_count / operation.count
            outcomes[Criterion.SUCCESS_THRESHOLD] = share >= threshold.success_share
        if threshold.latency_ms is not None:
            latency_ms = operation.latency_histogram.quantile_ms(threshold.quantile)
            outcomes[Criterion.LATENCY_THRESHOLD] = (
                None if latency_ms is None else latency_ms <= threshold.latency_ms
            )
        findings += [
            Finding(criterion, target, holds, trial, threshold)
            for criterion, holds in outcomes.items()
        ]
    unmeasured = Finding(Criterion.SUCCESS_THRESHOLD, target, None, None, threshold)
    return findings or [unmeasured]
