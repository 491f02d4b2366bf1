"""Collects the conditions of a run that limit what its figures mean."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.headline import error_rate_percent
from chandlery.bench.analysis.judging.slo import judged_trials
from chandlery.bench.analysis.logs import LoggedError, count_errors, read_logs
from chandlery.bench.analysis.observations import LimitHitCount
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup

EXECUTOR_LABELS = {"native": "native executor", "pyevm": "py-evm"}
PY_EVM_LABEL = EXECUTOR_LABELS["pyevm"]


@dataclass(frozen=True, slots=True)
class TargetConditions:
    """What a reader must know about the trials of one target."""

    name: str
    executors: Sequence[str]
    warnings: Sequence[str]
    """What the target itself reported about its setup."""
    busy_trial_count: int
    generator_saturated_s: Mapping[int, float]
    """By trial, the time for which the generator was at its limit after a fault."""
    limits_hit: Sequence[LimitHitCount]
    unmetered: str
    not_injected: Mapping[str, str]
    """Why a kind of fault could not be injected."""
    error_rate_percent: float | None
    """The error rate before retries at the loads at which the SLO applies."""
    logged_errors: Counter[LoggedError]


@dataclass(frozen=True, slots=True)
class RunConditions:
    """The part of a run's findings from which its caveats and warnings follow."""

    run: RunSetup
    targets: Sequence[TargetConditions]


def analyse_conditions(result: RunResult, run: RunSetup) -> RunConditions:
    """Collect the conditions of a run."""
    return RunConditions(run, [_target_conditions(result, t) for t in result.targets])


def _skipped(target: TargetResult) -> list[str]:
    count = sum(trial.typed_metadata.load.skipped for trial in target.trials)
    text = f"{count:,} operation(s) found nothing to do, and count in no figure"
    return [text] if count else []


def _target_conditions(result: RunResult, target: TargetResult) -> TargetConditions:
    trials = target.trials
    notices = (text for t in trials for text in t.raw_metadata.get("notices", ()))
    is_service = target.name in result.manifest.get("services", ())
    logs = read_logs(result.folder / "targets" / target.name) if is_service else None
    return TargetConditions(
        name=target.name,
        executors=executor_names(target),
        warnings=[*target.warnings, *notices, *_skipped(target)],
        busy_trial_count=sum(t.is_valid and t.machine_load.is_busy for t in trials),
        generator_saturated_s={
            trial.number: seconds
            for trial in trials
            if (seconds := trial.machine_load.load_generator_saturated_s)
        },
        limits_hit=target.limits_hit,
        unmetered=target.unmetered_components_text,
        not_injected={
            fault.kind: fault.not_injected_reason
            for trial in trials
            for fault in trial.faults
            if fault.not_injected_reason
        },
        error_rate_percent=error_rate_percent(judged_trials(result, target)),
        logged_errors=Counter() if logs is None else count_errors(logs),
    )


def executor_names(target: TargetResult) -> list[str]:
    """Return the names of a chain's block executors, as its nodes report them."""
    if target.descriptor is None or target.descriptor.world != "chain":
        return []
    names: dict[str, None] = {}
    for version in target.descriptor.software.get("client", "").split(", "):
        program, *rest = version.split("/")
        executor = (
            EXECUTOR_LABELS.get(rest[-1]) if program == "chandlery" and rest else None
        )
        if executor or program:
            names[executor or "/".join([program, *rest[:1]])] = None
    return list(names)
