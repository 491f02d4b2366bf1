"""Collects how a run was made: its trials, load generators and use of hosts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.trial import TrialResult


@dataclass(frozen=True, slots=True)
class TrialRecord:
    """Which trial this was, and whether it was valid and passed its checks."""

    target: str
    number: int
    load_name: str
    repetition: int
    seed: int
    validity_checks: Sequence[ValidityCheck]
    failed_checks: Sequence[str]
    is_audited: bool
    rerun_number: int | None
    """The number of a later trial that repeated this one."""

    @property
    def invalid_reasons(self) -> list[str]:
        """The validity checks that failed, in words."""
        return [one.result_sentence for one in self.validity_checks if not one.passes]


@dataclass(frozen=True, slots=True)
class Method:
    """A run's findings on its own measurement."""

    run: RunSetup
    machine: Mapping[str, Any]
    """The facts about the machine, as the run's release recorded them."""
    trials: Sequence[TrialRecord]
    scheduling_policies: Sequence[str]
    clock_offset_ms: float
    clock_uncertainty_ms: float
    peak_requests_per_s: float
    """The requests in the busiest second of any trial."""
    use_per_order: Mapping[tuple[str, str], Sequence[float | None]]
    """The CPU time in ms, and the disk writes and network traffic in kB, of each
    component on a cluster, by the names of the target and the component.
    """


def analyse_method(result: RunResult, run: RunSetup) -> Method:
    """Collect how a run was made."""
    targets = result.measured_targets
    trials = [trial for target in targets for trial in target.trials]
    metadata = [trial.typed_metadata for trial in trials]
    generators = [one for facts in metadata for one in facts.generators or ()]
    placements = run.manifest.cluster["placements"] if run.manifest.cluster else {}
    load = result.load_level_names[0]
    return Method(
        run=run,
        machine=result.manifest["machine"],
        trials=[
            _record(target, trial) for target in targets for trial in target.trials
        ],
        scheduling_policies=sorted({facts.generator_scheduling for facts in metadata}),
        clock_offset_ms=max((abs(g.clock_offset_ms) for g in generators), default=0.0),
        clock_uncertainty_ms=max(
            (g.clock_known_to_ms for g in generators), default=0.0
        ),
        peak_requests_per_s=max((t.peak_requests_per_s for t in trials), default=0.0),
        use_per_order={
            (target.name, name): _use_per_order(target.valid_trials_at(load), name)
            for target in targets
            for name in placements.get(target.name, ())
        },
    )


def find_rerun_of_trial(target: TargetResult, trial: TrialResult) -> TrialResult | None:
    """Return the trial that repeated an invalid trial, or None if there was none."""
    key = trial.load_name, trial.repetition
    later = (t for t in target.trials if t.number > trial.number)
    return next((t for t in later if (t.load_name, t.repetition) == key), None)


def _record(target: TargetResult, trial: TrialResult) -> TrialRecord:
    rerun = find_rerun_of_trial(target, trial)
    return TrialRecord(
        target.name,
        trial.number,
        trial.load_name,
        trial.repetition,
        trial.seed,
        trial.validity_checks,
        [check.name for check in trial.correctness_checks if check.passed is False],
        is_audited=not trial.unaudited_reason,
        rerun_number=None if rerun is None else rerun.number,
    )


def _use_per_order(trials: Sequence[TrialResult], name: str) -> list[float | None]:
    costs = filter(None, (trial.resource_usage for trial in trials))
    usages = [one for cost in costs for one in cost.components if one.name == name]
    written = known_median(one.written_bytes_per_order for one in usages)
    sent = known_median(one.sent_bytes_per_order for one in usages)
    cpu_ms = known_median(one.cpu_ms_per_order for one in usages)
    return [cpu_ms, written and written / 1000, sent and sent / 1000]
