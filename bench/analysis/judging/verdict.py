"""Judges a run. Its badges, its exit code and `bench gate` all show this one verdict.

    verdict = judge_run(result)
    verdict.exit_code, verdict.holds(Criterion.SLO)

Each finding holds, fails or is undecided. A failed finding gives a red badge and the
same exit code in every command. An undecided one shuts the gate, which opens only on
evidence. It is an invalid measurement for `compare` too if it concerns the SLO or a
threshold. Any other, such as a workload that cannot be audited, gives a yellow badge.

The SLO and the thresholds are judged before any fault, at every load below the peak.
A fault's own trial is not such a load: a target that is overloaded in it gets no
verdict on that fault.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from chandlery.bench.analysis.failures.grouping import downtime_verdict
from chandlery.bench.analysis.failures.outcome import FaultOutcome, fault_outcome
from chandlery.bench.analysis.judging.second_server import second_server_failure
from chandlery.bench.analysis.judging.slo import (
    judged_trials,
    slo_outcomes,
)
from chandlery.bench.analysis.latency.objective import (
    count_needed_in_time,
    judged_load_names,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.trial import OperationResult, TrialResult
from chandlery.bench.workload.scenario import OperationThreshold
from chandlery.common.commands import ExitCode

RECOVERY_TIME_S_MAX = 10.0
"""A target has this long to reconnect after its last server is back."""


class Criterion(Enum):
    """What a finding says about a target if it holds."""

    MEASURED = auto()
    FINISHED = auto()
    REPEATED = auto()
    """Every invalid trial was repeated with a valid result."""
    SEVERAL_SERVERS = auto()
    """What works on one web server also works on several."""
    CHECKS = auto()
    AUDITED = auto()
    BELOW_PEAK = auto()
    """Some load stayed below the peak, so that the SLO could be judged."""
    SLO = auto()
    SUCCESS_THRESHOLD = auto()
    LATENCY_THRESHOLD = auto()
    RECOVERY = auto()
    """The target serves again once all its servers are back."""
    DOWNTIME = auto()

    @property
    def failure_code(self) -> ExitCode:
        """The exit code of a run that fails this criterion."""
        if self in (
            Criterion.MEASURED,
            Criterion.FINISHED,
            Criterion.REPEATED,
            Criterion.AUDITED,
        ):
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
    outcome: FaultOutcome | None = None
    """The outcome of the fault that decides a finding on recovery or downtime."""

    @property
    def target_name(self) -> str:
        """The name of the target."""
        return self.target.name

    @property
    def trial_number(self) -> int | None:
        """The number of the trial, if the finding concerns only one."""
        return None if self.trial is None else self.trial.number

    @property
    def exit_code(self) -> ExitCode:
        """The exit code of `compare` for a run with only this finding."""
        if self.holds is False:
            return self.criterion.failure_code
        is_limit = self.criterion in (Criterion.SLO, *THRESHOLD_CRITERIA)
        if self.holds is None and is_limit:
            return ExitCode.INVALID_MEASUREMENT
        return ExitCode.OK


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
        codes = (finding.exit_code for finding in self.findings)
        return most_severe_code(code for code in codes if code is not ExitCode.OK)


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
        findings += [
            Finding(Criterion.SLO, target, is_met, trial)
            for trial, is_met in slo_outcomes(result, target)
        ]
        if not judged_load_names(result.scenario):
            findings.append(Finding(Criterion.BELOW_PEAK, target, None))
        for threshold in result.scenario.thresholds:
            findings += _threshold_findings(result, target, threshold)
        findings += _recovery_findings(target)
        if max_downtime_s is not None:
            holds, outcome = downtime_verdict(target, max_downtime_s)
            findings.append(Finding(Criterion.DOWNTIME, target, holds, outcome=outcome))
    return RunVerdict(tuple(findings))


def _recovery_findings(target: TargetResult) -> Iterator[Finding]:
    """Yield a finding for each trial that ended down, although no server was away."""
    for trial in filter(target.is_within_promise, target.fault_trials):
        outcome = fault_outcome(trial)
        if outcome.stuck_s is not None and not outcome.doubt:
            holds = None if outcome.stuck_s < RECOVERY_TIME_S_MAX else False
            yield Finding(Criterion.RECOVERY, target, holds, trial, outcome=outcome)


def _measurement_findings(result: RunResult, target: TargetResult) -> Iterator[Finding]:
    is_measured = result.is_fully_measured(target)
    if is_measured or second_server_failure(result, target) is None:
        yield Finding(Criterion.MEASURED, target, is_measured)
    else:  # Measuring again would not help.
        yield Finding(Criterion.SEVERAL_SERVERS, target, False)
    if not result.typed_manifest.is_finished:
        yield Finding(Criterion.FINISHED, target, None)
    # The trial that is missing from the medians may have been the worst.
    for trial in target.unrepeated_invalid_trials:
        yield Finding(Criterion.REPEATED, target, None, trial)


def unread_data_reason(target: TargetResult) -> str:
    """Return why an audit could not read a part of the stored data, or ""."""
    prefix = "not audited: "
    reasons = (
        check.detail.removeprefix(prefix)
        for load in target.audited_loads
        for check in load.correctness_checks
        if check.passed is None and check.detail.startswith(prefix)
    )
    return next(reasons, "")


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
        and not unread_data_reason(target)
    )
    holds = is_audited or allow_unaudited or not workload.write_operation_names
    yield Finding(Criterion.AUDITED, target, holds or None)


def _threshold_findings(
    result: RunResult, target: TargetResult, threshold: OperationThreshold
) -> list[Finding]:
    findings = [
        Finding(criterion, target, holds, trial, threshold)
        for trial in judged_trials(result, target)
        for criterion, holds in _threshold_outcomes(result, trial, threshold).items()
    ]
    if not findings:
        return [Finding(Criterion.SUCCESS_THRESHOLD, target, None, None, threshold)]
    loads = judged_load_names(result.scenario)
    return findings + [
        Finding(criterion, target, None, trial, threshold)
        for trial in target.unrepeated_invalid_trials
        if trial.load_name in loads
        for criterion, holds in _threshold_outcomes(result, trial, threshold).items()
        if not holds
    ]


def _threshold_outcomes(
    result: RunResult, trial: TrialResult, threshold: OperationThreshold
) -> dict[Criterion, bool | None]:
    outcomes: dict[Criterion, bool | None] = {}
    operation = trial.operations.get(threshold.operation)
    if operation is None or not operation.count:
        return outcomes
    if threshold.success_share is not None:
        share = operation.success_count / operation.count
        outcomes[Criterion.SUCCESS_THRESHOLD] = share >= threshold.success_share
    if threshold.latency_ms is not None:
        success_share = threshold.success_share
        if success_share is None:
            success_share = result.scenario.objective.success_share
        outcomes[Criterion.LATENCY_THRESHOLD] = _is_latency_within(
            operation, threshold.latency_ms, threshold.quantile, success_share
        )
    return outcomes


def _is_latency_within(
    operation: OperationResult, limit_ms: float, quantile: float, success_share: float
) -> bool | None:
    """Judge a latency limit as the SLO does, so that failures cannot meet it."""
    latency_ms = operation.latency_at_quantile_ms(quantile)
    if latency_ms is None:
        return None
    served = operation.success_histogram
    needed = count_needed_in_time(operation.count, quantile, success_share)
    has_enough_in_time = served is None or served.count_within(limit_ms) >= needed
    return latency_ms <= limit_ms and has_enough_in_time
