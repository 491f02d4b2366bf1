"""Collects a run's verdict together with the evidence for it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.orders import CheckResult
from chandlery.bench.analysis.headline import error_rate_percent
from chandlery.bench.analysis.judging.second_server import (
    SecondServerFailure,
    second_server_failure,
)
from chandlery.bench.analysis.judging.slo import (
    Disqualification,
    disqualification_of,
)
from chandlery.bench.analysis.judging.verdict import (
    RunVerdict,
    judge_run,
    unread_data_reason,
)
from chandlery.bench.analysis.latency.objective import SloVerdict
from chandlery.bench.analysis.run import RunResult, SweepAudit, TargetResult
from chandlery.bench.analysis.setups import RunSetup, run_setup
from chandlery.bench.analysis.trial import OperationResult, TrialResult


@dataclass(frozen=True, slots=True)
class TrialEvidence:
    """What the verdict rests on in one trial."""

    number: int
    load_name: str
    is_interrupted: bool
    invalid_reasons: Sequence[str]
    is_unrepeated: bool
    """Whether the trial is invalid, and no valid repeat stands in for it."""
    failed_checks: Sequence[CheckResult]
    slo: SloVerdict
    error_rate_percent: float | None
    failure_reason: str
    """Why the target failed operations before any fault, or "" if it failed none."""
    operations: Mapping[str, OperationResult]


@dataclass(frozen=True, slots=True)
class TargetEvidence:
    """What the verdict rests on for one target."""

    name: str
    failure_reason: str | None
    second_server: SecondServerFailure | None
    missing_loads: Sequence[str]
    needs_sweep: bool
    has_sweep: bool
    sweep_problem: str
    """Why there is no valid load sweep, as in "was aborted", or ""."""
    has_missed_slo: bool
    """Whether the SLO is what rules the target out."""
    trials: Sequence[TrialEvidence]
    failed_checks: Sequence[CheckResult]
    """The failed checks of all loads."""
    failed_sweep_checks: Sequence[tuple[int, CheckResult]]
    failed_unmeasured_checks: Sequence[CheckResult]
    unaudited_reason: str
    unidentified_write_count: int
    unread_data_reason: str

    def trial(self, number: int | None) -> TrialEvidence | None:
        """Return the trial with this number, if there is one."""
        return next((trial for trial in self.trials if trial.number == number), None)


@dataclass(frozen=True, slots=True)
class VerdictFindings:
    """The part of a run's findings that decides its exit code."""

    run: RunSetup
    verdict: RunVerdict
    max_downtime_s: float | None
    targets: Mapping[str, TargetEvidence]
    is_valid: bool
    is_complete: bool
    is_audited: bool
    has_any_audit: bool
    has_wrong_answers: bool
    passes_all_checks: bool
    has_trials_beyond_promise: bool


def analyse_verdict(
    result: RunResult,
    allow_unaudited: bool = False,
    max_downtime_s: float | None = None,
) -> VerdictFindings:
    """Judge a run as `judge_run` does, and collect the evidence."""
    loads = [load for t in result.targets for load in (*t.audited_loads, *t.trials)]
    return VerdictFindings(
        run=run_setup(result),
        verdict=judge_run(result, allow_unaudited, max_downtime_s),
        max_downtime_s=max_downtime_s,
        targets={t.name: _target_evidence(result, t) for t in result.targets},
        is_valid=result.is_valid,
        is_complete=result.is_complete,
        is_audited=result.is_audited,
        has_any_audit=any(load.order_verdict for load in loads),
        has_wrong_answers=any(target.has_wrong_answers for target in result.targets),
        passes_all_checks=result.passes_all_checks,
        has_trials_beyond_promise=not all(
            target.is_within_promise(trial)
            for target in result.targets
            for trial in target.trials
        ),
    )


def _target_evidence(result: RunResult, target: TargetResult) -> TargetEvidence:
    unrepeated = {trial.number for trial in target.unrepeated_invalid_trials}
    disqualification = disqualification_of(result, target)
    return TargetEvidence(
        name=target.name,
        failure_reason=target.failure_reason,
        second_server=second_server_failure(result, target),
        missing_loads=result.loads_without_valid_trial(target),
        needs_sweep=result.needs_sweep(target),
        has_sweep=target.has_sweep,
        sweep_problem=_sweep_problem(target),
        has_missed_slo=disqualification is Disqualification.MISSED_SLO,
        trials=[
            _trial_evidence(target, trial, trial.number in unrepeated)
            for trial in target.trials
        ],
        failed_checks=_failed_checks(*target.audited_loads),
        failed_sweep_checks=[
            (audit.number, check)
            for audit in target.sweep_audits
            for check in _failed_checks(audit)
        ],
        failed_unmeasured_checks=_failed_checks(*target.failed_unmeasured_loads),
        unaudited_reason=next(
            filter(None, (trial.unaudited_reason for trial in target.trials)), ""
        ),
        unidentified_write_count=target.unidentified_write_count,
        unread_data_reason=unread_data_reason(target),
    )


def _trial_evidence(
    target: TargetResult, trial: TrialResult, is_unrepeated: bool
) -> TrialEvidence:
    reasons = (
        failure.reason
        for failure in trial.failure_counts
        if failure.count_before_fault and not failure.is_caused_by_load_generator
    )
    return TrialEvidence(
        number=trial.number,
        load_name=trial.load_name,
        is_interrupted=trial.interrupted_at_s is not None,
        invalid_reasons=[
            c.result_sentence for c in trial.validity_checks if not c.passes
        ],
        is_unrepeated=is_unrepeated,
        failed_checks=_failed_checks(trial) if target.is_within_promise(trial) else [],
        slo=trial.slo_verdict,
        error_rate_percent=error_rate_percent([trial]),
        failure_reason=next(reasons, ""),
        operations=trial.operations,
    )


def _failed_checks(*loads: TrialResult | SweepAudit) -> list[CheckResult]:
    checks = (check for load in loads for check in load.correctness_checks)
    return [check for check in checks if check.passed is False]


def _sweep_problem(target: TargetResult) -> str:
    """Say why a target has no valid load sweep, as in "was aborted"."""
    if target.has_valid_sweep:
        return ""
    if target.is_sweep_aborted:
        return "was aborted"
    if not target.has_sweep:
        return "was not run"
    if not target.peak_rounds:
        return "had no valid probe"
    if error := max(counted.invalid_reason for counted in target.peak_rounds):
        return f"had an invalid round ({error})"
    return "had no successful session with a counted operation in its median round"
