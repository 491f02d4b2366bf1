"""Collects the results of a run's audits and correctness checks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.orders import (
    INVARIANT_CHECK_PREFIX,
    CheckResult,
    OrderVerdict,
)
from chandlery.bench.analysis.run import RunResult, SweepAudit, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.results.samples import AuditedWrite


@dataclass(frozen=True, slots=True)
class LoadAnomalies:
    """The lost, duplicated and unexpected writes of one trial or load of a sweep."""

    number: int
    is_sweep_load: bool
    writes: Sequence[tuple[str, AuditedWrite]]


@dataclass(frozen=True, slots=True)
class TargetAudit:
    """The audits of one target's loads."""

    name: str
    verdicts: Sequence[OrderVerdict | None]
    """One verdict for each load, which is None if the writes were not read back."""
    checks: Sequence[CheckResult]
    anomalies: Sequence[LoadAnomalies]
    exempt_trials: Sequence[bool]
    """Whether the workload offered no way to read each trial's writes back."""
    warnings: Sequence[str]
    """What the check of the workload found doubtful before the load."""


@dataclass(frozen=True, slots=True)
class AuditFindings:
    """The part of a run's findings on the data that its targets stored."""

    run: RunSetup
    targets: Sequence[TargetAudit]
    """The targets that have trials."""
    verdicts: Sequence[OrderVerdict]
    """The verdicts of all targets."""
    unread_trial_count: int
    """Number of trials whose writes should have been read back, but could not be."""
    invariants: Mapping[str, bool] | None
    """Whether each invariant of a user's service held, or None without such a service.
    """
    unpromised_trial_count: int = 0
    """Number of trials that are left out, because their faults exceeded a promise."""


def analyse_audit(result: RunResult, run: RunSetup) -> AuditFindings:
    """Collect a run's audits."""
    trials = [
        trial
        for target in result.targets
        for trial in filter(target.is_within_promise, target.trials)
    ]
    loads = [load for target in result.targets for load in target.audited_loads]
    return AuditFindings(
        run=run,
        targets=[_target_audit(target) for target in result.measured_targets],
        verdicts=[load.order_verdict for load in loads if load.order_verdict],
        unread_trial_count=sum(
            not (trial.order_verdict or trial.unaudited_reason) for trial in trials
        ),
        invariants=_invariants(result),
        unpromised_trial_count=sum(len(t.trials) for t in result.targets) - len(trials),
    )


def _target_audit(target: TargetResult) -> TargetAudit:
    loads = target.audited_loads
    trial_verdicts = filter(None, (trial.order_verdict for trial in target.trials))
    return TargetAudit(
        name=target.name,
        verdicts=[load.order_verdict for load in loads],
        checks=[check for load in loads for check in load.correctness_checks],
        anomalies=[
            LoadAnomalies(load.number, isinstance(load, SweepAudit), verdict.anomalies)
            for load in loads
            if (verdict := load.order_verdict) and verdict.anomalies
        ],
        exempt_trials=[bool(trial.unaudited_reason) for trial in target.trials],
        warnings=[text for verdict in trial_verdicts for text in verdict.findings],
    )


def _invariants(result: RunResult) -> dict[str, bool] | None:
    loads = [
        load
        for target in result.measured_targets
        if target.descriptor and target.descriptor.world == "central"
        for load in target.audited_loads
        if load.order_verdict is not None
    ]
    if result.workload.compares_values or not loads:
        return None
    held: dict[str, bool] = {}
    for check in (check for load in loads for check in load.correctness_checks):
        if check.name.startswith(INVARIANT_CHECK_PREFIX):
            held[check.name] = held.get(check.name, True) and bool(check.passed)
    return held
