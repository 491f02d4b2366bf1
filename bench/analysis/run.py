"""Computes the results of a whole run from its samples.

    result = analyse_run(RunFolder.open(path))  # every target, missing ones too
    trials = result.targets[0].valid_trials_at("low")
    metric_values(trials, result.metrics["cpu_ms_per_order"])

Each trial contributes one value to a metric, because confidence intervals describe the
variation between trials. The workload is known only by its stored profile, so none of
its code is executed.
"""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.audit.answers import (
    WRONG_ANSWER_CHECK_NAME,
    wrong_answer_checks,
)
from chandlery.bench.analysis.audit.orders import CheckResult, OrderVerdict
from chandlery.bench.analysis.audit.promises import are_within_promise
from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.metrics import Metric, workload_metrics
from chandlery.bench.analysis.observations import LimitHitCount, merge_limit_hits
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.analysis.throughput.peak import (
    Peak,
    PeakRound,
    count_peak_round,
    peak_of_rounds,
)
from chandlery.bench.analysis.throughput.sweep import (
    ProbeResult,
    judge_probe,
    knee_sessions_per_s,
    rates_with_majority_verdict,
)
from chandlery.bench.analysis.trial import TrialResult, analyse_trial, audit_trial
from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.descriptor import TargetDescriptor, parse_descriptor
from chandlery.bench.results.folder import (
    CORES_USED_AT_IDLE_KEY,
    CPU_MS_PER_READ_KEY,
    HISTORY_FILE,
    MANIFEST_FILE,
    SCENARIO_FILE,
    SWEEP_PROBE_FOLDER_PREFIX,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    convert_json_or_raise,
)
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.records import (
    Manifest,
    TargetMetadata,
)
from chandlery.bench.results.samples import iterate_records
from chandlery.bench.results.upgrade import (
    MANIFEST,
    complete_events,
    read_scenario_text,
    read_target_record,
    sweep_load_folders,
)
from chandlery.bench.workload.fitting import apply_load_fit
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import (
    LoadLevel,
    Scenario,
    derive_scenario_for_stored_trial,
    faults_for_target,
    get_load_levels,
)
from chandlery.bench.workload.wording import WorkloadWording

BUSY_MACHINE_CPU_FRACTION = 0.5
"""Latencies are compared only while at most this fraction of the machine's CPU is in
use. On a busier machine, they mostly show how long processes wait for a core.
"""
ALL_COMPONENTS_LABEL = "all components"
EXTERNAL_DATABASE_LABEL = "the external database"


@dataclass(frozen=True, slots=True)
class SweepAudit:
    """The audit of one load of a sweep, with the fields that a trial has for it."""

    number: int
    order_verdict: OrderVerdict | None
    correctness_checks: list[CheckResult]

    @property
    def passes_all_checks(self) -> bool:
        """True if no correctness check failed."""
        return all(check.passed is not False for check in self.correctness_checks)


@dataclass(slots=True)
class SweepLoads:
    """The results of the loads of one target's sweep."""

    rounds: list[PeakRound] = field(default_factory=list)
    probes: list[ProbeResult] = field(default_factory=list)
    audits: list[SweepAudit] = field(default_factory=list)

    def add(self, raw: RawTrial, scenario: Scenario, number: int) -> None:
        """Analyse and audit the sweep's next load."""
        metadata = raw.typed_metadata
        if metadata.closed_loop is None:
            self.probes.append(judge_probe(raw, scenario, number))
        elif counted := count_peak_round(raw, scenario, number):
            self.rounds.append(counted)
        if metadata.has_audit:
            verdict, checks = audit_trial(raw, scenario.workload)
            self.audits.append(SweepAudit(number, verdict, checks))


@dataclass(frozen=True, slots=True)
class TargetResult:
    """One target's results. They are incomplete if `failure_reason` is set."""

    name: str
    descriptor: TargetDescriptor | None
    failure_reason: str | None
    startup_duration_s: float | None
    trials: list[TrialResult]
    probes: list[ProbeResult] = field(default_factory=list)
    is_sweep_aborted: bool = False
    peak_rounds: list[PeakRound] = field(default_factory=list)
    sweep_audits: list[SweepAudit] = field(default_factory=list)
    warnings: tuple[str, ...] = ()
    failed_unmeasured_loads: list[SweepAudit] = field(default_factory=list)
    """The failed checks of loads that give no figures, such as the one that chooses the
    rate.
    """

    @property
    def audited_loads(self) -> list[TrialResult | SweepAudit]:
        """All loads whose audit judges the target: trials, rounds and steps. A trial
        beyond the target's promise is not among them, because its losses are findings.
        """
        trials = filter(self.is_within_promise, self.trials)
        return [*trials, *self.sweep_audits, *self.failed_unmeasured_loads]

    def is_within_promise(self, trial: TrialResult) -> bool:
        """Return whether the target promises to survive the faults of a trial."""
        if self.descriptor is None or not trial.has_disaster:
            return True
        clients_verify = trial.has_verifying_clients
        return are_within_promise(trial.faults, self.descriptor, clients_verify)

    @property
    def has_verifying_clients(self) -> bool:
        """Whether the target's clients verified the nodes' responses."""
        return any(trial.has_verifying_clients for trial in self.trials)

    @property
    def has_wrong_answers(self) -> bool:
        """Whether a successful response of any load failed the workload's check."""
        checks = (c for load in self.audited_loads for c in load.correctness_checks)
        return any(check.name == WRONG_ANSWER_CHECK_NAME for check in checks)

    @property
    def unrepeated_invalid_trials(self) -> list[TrialResult]:
        """The completed, invalid trials for which no valid repeat stands in."""
        valid = {(t.load_name, t.repetition) for t in self.trials if t.is_valid}
        return [
            trial
            for trial in self.trials
            if (trial.load_name, trial.repetition) not in valid
            and trial.interrupted_at_s is None
        ]

    @property
    def unidentified_write_count(self) -> int:
        """Number of acknowledged writes that no audit could look up by an id."""
        verdicts = filter(None, (load.order_verdict for load in self.audited_loads))
        return sum(verdict.unidentified_count for verdict in verdicts)

    @property
    def has_sweep(self) -> bool:
        """Whether any load of a sweep was completed."""
        return bool(self.probes or self.peak_rounds or self.sweep_audits)

    @property
    def no_throughput_reason(self) -> str:
        """Why the target's sweep gives no figure although it ran, or ""."""
        verdicts = [load.order_verdict for load in self.audited_loads]
        if self.sweep_audits and any(v is not None and v.lost for v in verdicts):
            return "lost writes"
        if self.has_sweep and self.has_wrong_answers:
            return "wrong answers"
        # A trial that could not be read back after its fault shows no wrong data.
        loads: list[TrialResult | SweepAudit] = [*self.sweep_audits]
        loads += [load for load in self.audited_loads if load.order_verdict is not None]
        if self.sweep_audits and not all(load.passes_all_checks for load in loads):
            return "failed the audit"
        return "aborted" if self.is_sweep_aborted else ""

    @property
    def max_sustained_sessions_per_s(self) -> float | None:
        """The highest rate that the sweep's steps sustained, if there is one."""
        if self.sweep_audits and self.no_throughput_reason:
            return None
        return knee_sessions_per_s(self.probes)

    def peak(self, mix: str | None = None) -> Peak | None:
        """Return the peak throughput under a mix, by default the scenario's own. Return
        None if it was not counted, or if the target gets no figure.
        """
        if self.no_throughput_reason or not self.peak_rounds:
            return None
        return peak_of_rounds(self.peak_rounds, mix or self.peak_rounds[0].mix)

    @property
    def representative_trial(self) -> TrialResult:
        """The trial to show in reports. This is the first valid trial with a fault, or
        else the first valid trial, or else the last trial.
        """
        valid = [trial for trial in self.trials if trial.is_valid]
        with_faults = [trial for trial in valid if trial.faults]
        return (with_faults or valid or self.trials[-1:])[0]

    def valid_trials_at(self, load_name: str) -> list[TrialResult]:
        """Return the valid trials at a load, one per repetition."""
        by_repetition: dict[int, TrialResult] = {}
        for trial in self.trials:
            if trial.is_valid and trial.load_name == load_name:
                by_repetition.setdefault(trial.repetition, trial)
        return list(by_repetition.values())

    @property
    def fault_trials(self) -> list[TrialResult]:
        """The trials in which faults were planned."""
        return [trial for trial in self.trials if trial.faults]

    @property
    def unmetered_components_text(self) -> str:
        """The part of the target whose CPU time and disk writes were not measured:
        ALL_COMPONENTS_LABEL, EXTERNAL_DATABASE_LABEL, or "" if there is none.
        """
        costs = [
            trial.resource_usage
            for trial in self.trials
            if trial.resource_usage is not None
        ]
        if self.descriptor is not None and self.trials and not costs:
            return ALL_COMPONENTS_LABEL
        return (
            EXTERNAL_DATABASE_LABEL
            if any(cost.excludes_external_database for cost in costs)
            else ""
        )

    @property
    def limits_hit(self) -> list[LimitHitCount]:
        """The target's limits that the load hit, in all trials and its sweep."""
        hits = [hit for trial in self.trials for hit in trial.limits_hit]
        hits += [hit for counted in self.peak_rounds for hit in counted.limits_hit]
        return merge_limit_hits(
            hits + [hit for p in self.probes for hit in p.limits_hit]
        )

    @property
    def has_valid_sweep(self) -> bool:
        """Whether the load sweep ran to its end with a result. A failed audit is a
        result about the target, not a flaw of the measurement.
        """
        if self.is_sweep_aborted:
            return False
        if self.no_throughput_reason:
            return True
        if self.peak_rounds:
            # Rounds are not repeated, and an invalid one may have been the worst.
            return all(
                self.peak(counted.mix) and not counted.invalid_reason
                for counted in self.peak_rounds
            )
        return bool(rates_with_majority_verdict(self.probes))

    def machine_cpu_fraction(self, load_name: str) -> float | None:
        """Return the fraction of the machine's CPU that all programs used at a load, as
        the median over the trials.
        """
        trials = self.valid_trials_at(load_name)
        return known_median(trial.machine_load.machine_cpu_fraction for trial in trials)


@dataclass(frozen=True, slots=True)
class RunResult:
    """All results that a report may use."""

    folder: Path
    manifest: dict[str, Any]
    scenario: Scenario
    targets: list[TargetResult]

    @property
    def typed_manifest(self) -> Manifest:
        """`manifest` as a typed record."""
        return Manifest.from_json(self.manifest, str(self.folder / MANIFEST_FILE))

    @property
    def workload(self) -> WorkloadProfile:
        """The description of the workload that was run."""
        return self.scenario.workload

    @property
    def wording(self) -> WorkloadWording:
        """The words with which reports describe the workload."""
        return workload_wording(self.workload)

    @property
    def metrics(self) -> dict[str, Metric]:
        """All metrics of this run's workload, by name."""
        return {metric.name: metric for metric in workload_metrics(self.workload)}

    @property
    def compared_metrics(self) -> list[Metric]:
        """The metrics by which targets and runs are compared."""
        return [
            metric
            for metric in workload_metrics(self.workload)
            if metric.is_compared_across_targets
        ]

    @property
    def measured_targets(self) -> list[TargetResult]:
        """Targets with at least one trial."""
        return [target for target in self.targets if target.trials]

    @property
    def load_level_names(self) -> list[str]:
        """The names of the scenario's load levels, in order."""
        return [load.name for load in get_load_levels(self.scenario)]

    @property
    def equal_rate_load_names(self) -> list[str]:
        """The names of the load levels that offer every target the same rate."""
        return [
            load.name for load in get_load_levels(self.scenario) if not load.is_relative
        ]

    @property
    def client_timeout_s(self) -> float:
        """Seconds for which a client waits for the response to one request."""
        scenario = self.scenario
        return min(scenario.retry.attempt_timeout_ms, scenario.patience_ms) / 1000

    @property
    def cpu_allowance(self) -> CpuAllowance:
        """The CPU that each server had during the load sweep."""
        return self.typed_manifest.allowance

    def is_machine_busy(self, load_name: str) -> bool:
        """Return whether the machine was too busy at a load to compare latencies."""
        shares = (
            target.machine_cpu_fraction(load_name) for target in self.measured_targets
        )
        return any(
            share is not None and share > BUSY_MACHINE_CPU_FRACTION for share in shares
        )

    @property
    def is_valid(self) -> bool:
        """Whether every target was fully measured."""
        return all(map(self.is_fully_measured, self.targets))

    def is_fully_measured(self, target: TargetResult) -> bool:
        """Return whether a target has a valid trial for every load and fault, and a
        load sweep if the scenario has one.
        """
        return (
            target.failure_reason is None
            and not self.loads_without_valid_trial(target)
            and (not self.needs_sweep(target) or target.has_valid_sweep)
        )

    def is_first_load_only(self, target: TargetResult) -> bool:
        """Return whether the scenario measures a target only at its first load."""
        names = (other.name for other in self.targets)
        return self.scenario.is_first_load_only(target.name, names)

    def needs_sweep(self, target: TargetResult) -> bool:
        """Return whether the scenario asks for a load sweep of a target."""
        return self.scenario.knee is not None and not self.is_first_load_only(target)

    def planned_loads(self, target: TargetResult) -> tuple[LoadLevel, ...]:
        """Return the loads at which the scenario measures a target."""
        loads = get_load_levels(self.scenario)
        return loads[:1] if self.is_first_load_only(target) else loads

    def loads_without_valid_trial(self, target: TargetResult) -> list[str]:
        """Return the names of the loads and fault trials that a target still lacks."""
        names = [load.name for load in self.planned_loads(target)]
        names += [trial.load_name for trial in target.trials]
        return [
            name for name in dict.fromkeys(names) if not target.valid_trials_at(name)
        ]

    @property
    def is_complete(self) -> bool:
        """True if every load has as many valid trials on every target as the scenario
        requires."""
        required = self.scenario.trials.count
        return all(
            len(target.valid_trials_at(load.name)) >= (load.trials or required)
            for target in self.targets
            for load in self.planned_loads(target)
        ) and all(
            len(target.valid_trials_at(name)) >= fault.repeats
            for target in self.targets
            for name in {trial.load_name for trial in target.trials}
            for fault in faults_for_target(self.scenario, target.name, name)
            if fault.repeats > 1
        )

    @property
    def is_audited(self) -> bool:
        """True if there are loads, and the writes of every load were read back."""
        loads = [load for t in self.targets for load in t.audited_loads or t.trials]
        return bool(loads) and all(load.order_verdict is not None for load in loads)

    @property
    def passes_all_checks(self) -> bool:
        """True if no check of any trial or load sweep failed."""
        return all(
            load.passes_all_checks
            for target in self.targets
            for load in target.audited_loads
        )

    @property
    def machine_speeds(self) -> list[float]:
        """The machine's speed at the reference task before each round of the sweep."""
        rounds = [counted for target in self.targets for counted in target.peak_rounds]
        return [counted.machine_speed for counted in rounds if counted.machine_speed]


def analyse_run(folder: RunFolder) -> RunResult:
    """Compute all results of a run from its folder."""
    manifest, scenario = read_manifest_and_scenario(folder.path)
    names = Manifest.from_json(manifest, str(folder.path / MANIFEST_FILE)).targets
    targets = [analyse_target(folder, name, scenario) for name in names]
    return RunResult(folder.path, manifest, scenario, targets)


def read_manifest_and_scenario(path: Path) -> tuple[dict[str, Any], Scenario]:
    """Read a run's manifest, and its scenario with the load that was run."""
    manifest = MANIFEST.read(path / MANIFEST_FILE)
    text = read_scenario_text(path)
    fit = Manifest.from_json(manifest, str(path / MANIFEST_FILE)).load_fit
    return manifest, apply_load_fit(parse_scenario(text, SCENARIO_FILE), fit)


def analyse_target(folder: RunFolder, name: str, scenario: Scenario) -> TargetResult:
    """Compute one target's results from its folder."""
    path = folder.path / "targets" / name
    if not (path / "target.json").exists():
        return TargetResult(name, None, "the run ended before it was started", None, [])
    problem = f"{path / 'target.json'} is not a target's record"
    record = convert_json_or_raise(
        read_target_record(folder, name), TargetMetadata, problem
    )
    stored = record.descriptor
    descriptor = None if stored is None else parse_descriptor(stored, name)
    trials = _completed_trials(folder, name, scenario)
    sweep = read_sweep_loads(folder, name, scenario)
    trials += _interrupted_trials(folder, name, scenario, trials)
    if descriptor is not None and descriptor.has_external_database:
        trials = [*map(_drop_resource_totals, trials)]
    has_sweep = scenario.knee is not None and bool(sweep.probes or sweep.audits)
    return TargetResult(
        name,
        descriptor,
        record.missing,
        record.start_s,
        trials,
        sweep.probes,
        has_sweep and not record.is_sweep_finished,
        sweep.rounds,
        sweep.audits,
        record.warnings,
        _failed_unmeasured_loads(folder, name, trials, sweep),
    )


def _failed_unmeasured_loads(
    folder: RunFolder, name: str, trials: Sequence[TrialResult], sweep: SweepLoads
) -> list[SweepAudit]:
    """Look for wrong answers in every history that no audit has covered. Such a load
    chose the rate, was interrupted, or had no audit.
    """
    covered = {f"{TRIAL_FOLDER_PREFIX}-{trial.number}" for trial in trials}
    covered |= {f"{SWEEP_PROBE_FOLDER_PREFIX}-{load.number}" for load in sweep.audits}
    paths = sorted((folder.path / "targets" / name).glob(f"*/{HISTORY_FILE}*"))
    checks = wrong_answer_checks(
        record
        for path in paths
        if path.parent.name not in covered
        for record in iterate_records(path.with_name(HISTORY_FILE))
    )
    return [SweepAudit(0, None, checks)] if checks else []


SWEEP_FINISHED_KEY = "is_sweep_finished"
"""The key in target.json that says whether a load sweep that began has also ended."""


def _drop_resource_totals(trial: TrialResult) -> TrialResult:
    """Drop the sums over a target's components, because they would lack its external
    database. The figures of the single components remain.
    """
    provisioning = dict(trial.typed_metadata.provisioning)
    for key in (CORES_USED_AT_IDLE_KEY, CPU_MS_PER_READ_KEY):
        provisioning.pop(key, None)
    return replace(
        trial,
        resource_usage=trial.resource_usage
        and replace(trial.resource_usage, excludes_external_database=True),
        machine_load=replace(trial.machine_load, cores_used_by_target=None),
        raw_metadata={**trial.raw_metadata, "provisioning": provisioning},
    )


def _completed_trials(
    folder: RunFolder, name: str, scenario: Scenario
) -> list[TrialResult]:
    trials = []
    for number, trial in folder.finished_measurement_folders(name, TRIAL_FOLDER_PREFIX):
        raw = read_trial(trial)
        trial_scenario = derive_scenario_for_stored_trial(scenario, name, raw.metadata)
        raw = replace(raw, events=complete_events(raw.events, trial_scenario.faults))
        trials.append(analyse_trial(raw, trial_scenario, number))
    return trials


def read_sweep_loads(folder: RunFolder, name: str, scenario: Scenario) -> SweepLoads:
    """Return the results of the completed loads of a target's sweep."""
    loads = SweepLoads()
    for number, path in sweep_load_folders(folder, name):
        loads.add(read_trial(path), scenario, number)
    return loads


def _interrupted_trials(
    folder: RunFolder, name: str, scenario: Scenario, completed: list[TrialResult]
) -> list[TrialResult]:
    """Return the results of the last interrupted trial, as a list of at most one item.

    An interrupted trial is ignored if it was later repeated to completion.
    """
    replaced = {(trial.load_name, trial.repetition) for trial in completed}
    results = []
    for number, path in folder.interrupted_trials(name):
        raw = read_trial(path)
        trial_scenario = derive_scenario_for_stored_trial(scenario, name, raw.metadata)
        phases = trial_scenario.phases.truncated_at(
            raw.typed_metadata.interrupted_s or 0.0
        )
        if phases.baseline_s <= 0:
            continue  # the trial was interrupted during its warm-up
        result = analyse_trial(
            raw, dataclasses.replace(trial_scenario, phases=phases), number
        )
        if (result.load_name, result.repetition) not in replaced:
            results.append(result)
    return results[-1:]


def analyse_unfinished_run(folder: RunFolder) -> RunResult:
    """Compute the results so far. The load sweeps are left out until all have ended,
    because an unfinished one would count as aborted.
    """
    result = analyse_run(folder)
    swept = [t for t in result.targets if not result.is_first_load_only(t)]
    if all(target.has_valid_sweep for target in swept):
        return result
    return replace(
        result,
        scenario=replace(result.scenario, knee=None),
        targets=[_without_sweep(target) for target in result.targets],
    )


def _without_sweep(target: TargetResult) -> TargetResult:
    """Leave out the figures of a target's sweep, but keep the checks that it failed."""
    failed_loads = list(target.failed_unmeasured_loads)
    for audit in target.sweep_audits:
        if failed := [c for c in audit.correctness_checks if c.passed is False]:
            failed_loads.append(SweepAudit(audit.number, None, failed))
    return replace(
        target,
        probes=[],
        is_sweep_aborted=False,
        peak_rounds=[],
        sweep_audits=[],
        failed_unmeasured_loads=failed_loads,
    )
