"""Collects the conditions of a run that limit what its figures mean."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.audit.orders import CheckResult
from chandlery.bench.analysis.failures.faults import FaultTimeline
from chandlery.bench.analysis.headline import error_rate_percent
from chandlery.bench.analysis.judging.slo import judged_trials
from chandlery.bench.analysis.judging.validity import MachineLoad
from chandlery.bench.analysis.logs import LoggedError, count_errors, read_logs
from chandlery.bench.analysis.observations import BlockStatistics, LimitHitCount
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.results.folder import CPU_MS_PER_READ_KEY

EXECUTOR_LABELS = {"native": "native executor", "pyevm": "py-evm"}
PY_EVM_LABEL = EXECUTOR_LABELS["pyevm"]


@dataclass(frozen=True, slots=True)
class TargetConditions:
    """What a reader must know about the trials of one target."""

    name: str
    trial_count: int
    executors: Sequence[str]
    busy_loads: Sequence[MachineLoad]
    """The machine's load in each valid trial in which it was busy."""
    generator_saturated_s: Mapping[int, float]
    """By trial, the time for which the generator was at its limit after a fault."""
    verification_cpu_ms: float | None
    """The CPU time per transaction that clients spent on verifying responses."""
    read_cpu_ms: float | None
    limits_hit: Sequence[LimitHitCount]
    unmetered: str
    has_resource_usage: bool
    skipped_checks: Sequence[CheckResult]
    faults: Sequence[FaultTimeline]
    """The faults of all trials, including those that could not be injected."""
    error_rate_percent: float | None
    """The error rate before retries at the loads at which the SLO applies."""
    lowest_success_shares: Mapping[str, float]
    """By load, the lowest share of sessions that a valid trial served."""
    logged_errors: Counter[LoggedError]


@dataclass(frozen=True, slots=True)
class RunConditions:
    """The part of a run's findings from which its caveats and warnings follow."""

    run: RunSetup
    targets: Sequence[TargetConditions]
    fewest_valid_trials: int
    """The lowest number of valid trials that a measured target has at the main load."""
    targets_by_warning: Mapping[str, Sequence[str]]

    @property
    def measured(self) -> list[TargetConditions]:
        """The targets with at least one trial."""
        return [target for target in self.targets if target.trial_count]


def analyse_conditions(result: RunResult, run: RunSetup) -> RunConditions:
    """Collect the conditions of a run."""
    load = (result.equal_rate_load_names or result.load_level_names)[0]
    targets_by_warning: dict[str, list[str]] = {}
    for target in result.targets:
        notices = (n for t in target.trials for n in t.raw_metadata.get("notices", ()))
        for warning in dict.fromkeys([*target.warnings, *notices, *_skipped(target)]):
            targets_by_warning.setdefault(warning, []).append(target.name)
    return RunConditions(
        run=run,
        targets=[_target_conditions(result, target) for target in result.targets],
        fewest_valid_trials=min(
            (len(target.valid_trials_at(load)) for target in result.measured_targets),
            default=0,
        ),
        targets_by_warning=targets_by_warning,
    )


def _skipped(target: TargetResult) -> list[str]:
    count = sum(trial.typed_metadata.load.skipped for trial in target.trials)
    text = f"{count:,} operation(s) found nothing to do, and count in no figure"
    return [text] if count else []


def _target_conditions(result: RunResult, target: TargetResult) -> TargetConditions:
    trials = target.trials
    shown = target.representative_trial if trials else None
    # The audit's summary already says why a target has no audit at all.
    checks = shown.correctness_checks if shown and not shown.unaudited_reason else []
    blocks = shown.block_statistics if shown else None
    provisioning = shown.typed_metadata.provisioning if shown else {}
    valid = {load: target.valid_trials_at(load) for load in result.load_level_names}
    is_service = target.name in result.manifest.get("services", ())
    logs = read_logs(result.folder / "targets" / target.name) if is_service else None
    return TargetConditions(
        name=target.name,
        trial_count=len(trials),
        executors=executor_names(target),
        busy_loads=[
            t.machine_load for t in trials if t.is_valid and t.machine_load.is_busy
        ],
        generator_saturated_s={
            trial.number: seconds
            for trial in trials
            if (seconds := trial.machine_load.load_generator_saturated_s)
        },
        verification_cpu_ms=_verification_cpu_ms(blocks),
        read_cpu_ms=provisioning.get(CPU_MS_PER_READ_KEY),
        limits_hit=target.limits_hit,
        unmetered=target.unmetered_components_text,
        has_resource_usage=bool(shown and shown.resource_usage),
        skipped_checks=[check for check in checks if check.passed is None],
        faults=[fault for trial in trials for fault in trial.faults],
        error_rate_percent=error_rate_percent(judged_trials(result, target)),
        lowest_success_shares={
            load: min(shares)
            for load, at_load in valid.items()
            if (shares := _session_success_shares(at_load))
        },
        logged_errors=Counter() if logs is None else count_errors(logs),
    )


def _verification_cpu_ms(blocks: BlockStatistics | None) -> float | None:
    if blocks is None or blocks.response_verification_cpu_s is None:
        return None
    count = blocks.transaction_count
    return blocks.response_verification_cpu_s * 1000 / count if count else None


def _session_success_shares(trials: Sequence[TrialResult]) -> list[float]:
    sessions = (trial.slo_verdict.session_stats for trial in trials)
    return [stats.success_fraction for stats in sessions if stats.count]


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
