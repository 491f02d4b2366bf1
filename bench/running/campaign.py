"""Runs all trials of a benchmark run, in order and within the run's time budget.

Each trial uses a freshly started target, and the trials of different targets are
interleaved. The rounds of the load sweep (see `sweep`) follow, and alternate between
the targets too. They run first if a trial's load is defined as a fraction of the
throughput within the SLO.

An INVALID trial is repeated as often as the scenario and the time budget allow, and its
samples are kept. A target that cannot be started is recorded as missing, with its
output, and the run continues. Targets run one at a time, so that they do not compete
for the machine. With `knee.keep_running`, idle ones may wait for their next round.

An interrupted run (Ctrl-C, a reboot, a full disk) may leave one partial trial. When the
run is resumed, the partial samples are kept and the trial is repeated under the next
trial number. The loss of a Dask worker also ends the run. The measurement in progress
is then set aside as invalid, so that it never counts against the target.
"""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, field, replace
from pathlib import Path
from shlex import quote
from statistics import mean
from typing import TYPE_CHECKING, Any

import psutil

from chandlery.bench.analysis.run import (
    SWEEP_FINISHED_KEY,
    TargetResult,
    analyse_target,
)
from chandlery.bench.analysis.sweep import knee_sessions_per_s
from chandlery.bench.analysis.trial import TrialResult, analyse_trial
from chandlery.bench.capacity.allowance import CpuLimiter
from chandlery.bench.clients.control import wait_for_standbys
from chandlery.bench.clients.interface import SetupResult
from chandlery.bench.cluster.launch import Cluster, ClusterLauncher
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.mistakes import WorkloadError, format_error_summary
from chandlery.bench.load.actors import WorkerLost
from chandlery.bench.progress import Terminal
from chandlery.bench.report.fitting import describe_load_fit
from chandlery.bench.report.headline import trial_progress_line
from chandlery.bench.report.throughput import sweep_result_lines
from chandlery.bench.results.allowance import (
    CPU_LIMITED_BY_QUOTA,
    cpu_allowance_from_manifest,
)
from chandlery.bench.results.descriptor import DETECTION_TIMEOUTS_KEY
from chandlery.bench.results.folder import (
    CLUSTER_WORKERS_LABEL,
    CORES_USED_AT_IDLE_KEY,
    HEAL_FAILED_EVENT,
    MANIFEST_FILE,
    REMOTE_WORKERS_LABEL,
    SWEEP_PROBE_FOLDER_PREFIX,
    TRIAL_FOLDER_PREFIX,
    RunFolder,
    from_json_data,
    read_json,
    to_json_data,
    write_json,
)
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.machine import package_versions
from chandlery.bench.results.records import parse_detection_timeouts
from chandlery.bench.running.fitting import measure_capacity
from chandlery.bench.running.preload import preload_orders
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.running.sweep import SWEEP_SEED_OFFSET as SWEEP_SEED_OFFSET
from chandlery.bench.running.sweep import TargetSweep, expected_round_duration_s
from chandlery.bench.running.sweep import seed_for_sweep_probe as seed_for_sweep_probe
from chandlery.bench.running.trial import TrialPlan, check_workload, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.remote import (
    RemoteTarget,
    apply_external_chain_settings,
    make_launcher,
)
from chandlery.bench.targets.spec import (
    TargetSpec,
    distinct_component_roles,
    parse_target,
    spec_with_detection_timeout,
    target_roles_by_component,
)
from chandlery.bench.workload.fault_kinds import FAULT_KINDS_USING_CGROUPS
from chandlery.bench.workload.fitting import (
    LOAD_FIT_KEY,
    LoadFit,
    apply_load_fit,
    highest_rate,
    plan_load_fit,
    rate_within_capacity,
)
from chandlery.bench.workload.scenario import (
    Fault,
    LoadLevel,
    Scenario,
    derive_scenario_for_trial,
    faults_for_target,
    get_load_levels,
    load_level_named,
    mix_of_load,
    session_rate_for_load,
)
from chandlery.common.processes.meter import is_process_alive
from chandlery.common.redaction import redact_urls_in_text

if TYPE_CHECKING:
    from chandlery.bench.harness.loading import WorkloadFile
    from chandlery.bench.load.workers import WorkerPool

TARGET_FAILURES_MAX = (
    2  # Number of failed starts or trials after which a target is abandoned.
)
SEED_GAP_BETWEEN_LOAD_LEVELS = 10_000
# Initial estimate of the seconds that a trial needs in addition to its load: starting
# the target, creating customers, checking the orders and stopping the target.
EXPECTED_TRIAL_OVERHEAD_S = 16.0
WAITING_TARGETS_CORES_MAX = 0.1
"""Maximum CPU that all waiting targets together may use during another one's trial."""
PACKAGE_INSTALL_POLL_INTERVAL_S = 0.5
PACKAGE_INSTALL_TIMEOUT_S = 600.0
"""Two slow cores build the executor in three minutes. Giving up on it saves no time,
because `make` waits for the build anyway, and py-evm overloads such a machine.
"""
TrialKey = tuple[str, int]  # A trial's load name and repetition number.


# Planning the sequence of trials


@dataclass(frozen=True, slots=True)
class PlannedTrial:
    """One planned trial: a target, a load, and which repetition."""

    target: str
    load_level: LoadLevel
    repetition: int
    has_fault: bool
    seed: int

    @property
    def key(self) -> TrialKey:
        """The load name and repetition, which identify the trial on its target."""
        return self.load_level.name, self.repetition

    def scenario(self, whole: Scenario, rate: float | None = None) -> Scenario:
        """Return the scenario of this trial."""
        return derive_scenario_for_trial(
            whole, self.target, rate, self.has_fault, self.load_level.name
        )


def plan_trials(
    scenario: Scenario, targets: Sequence[str], seed: int
) -> list[PlannedTrial]:
    """Return all planned trials in the order in which they run.

    Trials of different targets are interleaved, so that drift in the machine's speed
    affects all targets alike. Each repetition starts with a different target. Each
    repetition of a load has its own random seed, which all targets share.
    """
    plan = []
    loads = get_load_levels(scenario)
    settings = scenario.trials
    counts = [load.trials or settings.count for load in loads]
    are_all_separate = scenario.faults and all(f.trial for f in scenario.faults)
    for repetition in range(1, max(counts) + 1):
        for number, load in enumerate(loads):
            if repetition > counts[number]:
                continue
            with_fault = load.with_fault and repetition <= settings.with_fault
            with_fault = with_fault and not are_all_separate
            trial_seed = seed + number * SEED_GAP_BETWEEN_LOAD_LEVELS + repetition - 1
            shift = (repetition - 1) % len(targets)
            for target in [*targets[shift:], *targets[:shift]]:
                plan.append(
                    PlannedTrial(target, load, repetition, with_fault, trial_seed)
                )
    return plan


def plan_fault_trials(
    scenario: Scenario, specs: Sequence[TargetSpec], seed: int
) -> list[PlannedTrial]:
    """Plan the extra trials for faults whose `trial` field is set.

    A target gets such a trial only if the trial's faults apply to that target.
    """
    trials = []
    has_own_targets = tuple(spec.text for spec in specs) == scenario.targets
    for number, name in enumerate(
        scenario.fault_trial_names, len(get_load_levels(scenario))
    ):
        load = load_level_named(scenario, name)
        trial_seed = seed + number * SEED_GAP_BETWEEN_LOAD_LEVELS
        for spec in specs:
            faults = faults_for_target(scenario, spec.name, name)
            if has_own_targets and all(spec.name in f.skip_targets for f in faults):
                continue
            roles = set(distinct_component_roles([target_roles_by_component(spec)]))
            is_affected = any(
                f.site or f.inject or roles & set(f.roles) for f in faults
            )
            if is_affected and _adapt_target_to_faults(spec, faults) is not None:
                trials += [
                    PlannedTrial(spec.name, load, index + 1, True, trial_seed + index)
                    for index in range(max(fault.repeats for fault in faults))
                ]
    return sorted(trials, key=lambda trial: trial.repetition)


def _adapt_target_to_faults(
    spec: TargetSpec, faults: Sequence[Fault]
) -> TargetSpec | None:
    return spec_with_detection_timeout(
        spec, max((f.detection_s for f in faults), default=0)
    )


def reorder_for_early_comparison(
    cells: list[PlannedTrial], is_chain: Mapping[str, bool]
) -> list[PlannedTrial]:
    """Reorder the trials so that the first two cover both a chain and a centralized
    shop. This makes a comparison available early in the run.
    """
    for trial in cells:
        if is_chain[trial.target] != is_chain[cells[0].target]:
            rest = [other for other in cells[1:] if other is not trial]
            return [cells[0], trial, *rest]
    return cells


@dataclass
class RunTimeEstimator:
    """An estimator of run time that learns each target's overhead per trial."""

    trial_overheads_s: dict[str, list[float]] = field(default_factory=dict)
    startup_durations_s: dict[str, float] = field(default_factory=dict)
    """The time that each target's latest start took."""
    restarted: set[str] = field(default_factory=set)
    """The targets that had to be started again for a round of their sweep."""

    def record_trial(self, target: str, load_s: float, seconds: float) -> None:
        """Record that a trial with `load_s` seconds of load took `seconds` in total."""
        self.trial_overheads_s.setdefault(target, []).append(max(0.0, seconds - load_s))

    def expected_trial_duration_s(self, target: str, load_s: float) -> float:
        """Return the expected duration of a trial in seconds."""
        if overheads := self.trial_overheads_s.get(target):
            return load_s + mean(overheads)
        # A slow start of any target shows that the machine is slow.
        startup_s = self.startup_durations_s.get(
            target, max(self.startup_durations_s.values(), default=0.0)
        )
        return load_s + max(
            EXPECTED_TRIAL_OVERHEAD_S, startup_s + EXPECTED_TRIAL_OVERHEAD_S / 2
        )

    def remaining_sweep_duration_s(
        self, scenario: Scenario, target: str = "", rounds: Sequence[int] | None = None
    ) -> float:
        """Estimate the seconds of some rounds of a target's sweep, by default all."""
        if (sweep := scenario.knee) is None:
            return 0.0
        if rounds is None:
            rounds = range(1, sweep.rounds + 1)
        startup_s = self.startup_durations_s.get(target, EXPECTED_TRIAL_OVERHEAD_S / 2)
        starts = sum(number > 1 or not sweep.after_trial for number in rounds)
        if sweep.after_trial and sweep.keep_running and target not in self.restarted:
            starts = 0
        loads_s = sum(expected_round_duration_s(scenario, number) for number in rounds)
        return starts * startup_s + loads_s


def expected_run_minutes(scenario: Scenario, targets: Sequence[str]) -> int:
    """Return the expected duration of a new run in minutes, at least 1."""
    estimator = RunTimeEstimator()
    specs = [parse_target(text) for text in targets]
    trials = plan_trials(scenario, targets, 0) + plan_fault_trials(scenario, specs, 0)
    seconds = len(targets) * estimator.remaining_sweep_duration_s(scenario) + sum(
        estimator.expected_trial_duration_s(
            trial.target, trial.scenario(scenario).phases.load_duration_s
        )
        for trial in trials
    )
    return max(1, round(seconds / 60))


class BackgroundPackageInstall:
    """A package installation that runs in the background during a benchmark.

    The installation is identified by its process group; 0 means that there is none.
    `make compare` starts measuring a centralized shop while the native EVM executor
    is still being compiled. On a machine with few cores, compiling would distort the
    results. The installation is therefore paused during trials, and the benchmark waits
    for it before starting a chain. After PACKAGE_INSTALL_TIMEOUT_S the chain starts
    without the native executor, and the installation stays paused until the run ends.
    The report names the executor that was used.
    """

    def __init__(self, group: int = 0) -> None:
        if group and (group <= 1 or group == os.getpgrp()):
            raise BenchError("--beside is the process group of an installation")
        self._process_group = group

    @property
    def is_running(self) -> bool:
        """Whether any process of the installation is still alive."""
        if not self._process_group:
            return False
        for pid in psutil.pids():
            with suppress(ProcessLookupError, PermissionError):
                if os.getpgid(pid) == self._process_group and is_process_alive(pid):
                    return True
        return False

    @contextmanager
    def pause_temporarily(self) -> Iterator[None]:
        """Pause the installation with SIGSTOP while the `with` block runs."""
        self._send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._send_signal(signal.SIGCONT)

    async def wait_for_exit(self, within_s: float = PACKAGE_INSTALL_TIMEOUT_S) -> bool:
        """Wait for the installation to end, and return False on timeout."""
        deadline_s = time.monotonic() + within_s
        while self.is_running:
            if time.monotonic() >= deadline_s:
                return False
            await asyncio.sleep(PACKAGE_INSTALL_POLL_INTERVAL_S)
        return True

    def _send_signal(self, signum: int) -> None:
        if self._process_group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process_group, signum)


# The state of each target


@dataclass
class TargetProgress:
    """The progress of the run on one target.

    `attempt_count_by_trial` counts the completed attempts at each trial, valid or not.
    `valid_trial_keys` holds the trials that have a valid result.
    """

    spec: TargetSpec
    metadata: dict[str, Any]
    has_sweep_results: bool = False
    attempt_count_by_trial: dict[TrialKey, int] = field(default_factory=dict)
    valid_trial_keys: set[TrialKey] = field(default_factory=set)
    last_trial_number: int = 0
    trials: list[TrialResult] = field(default_factory=list)

    def record_attempt(self, trial: TrialResult) -> None:
        """Count a completed attempt at a trial, and mark the trial done if valid."""
        self.trials.append(trial)
        key = (trial.load_name, trial.repetition)
        self.attempt_count_by_trial[key] = self.attempt_count_by_trial.get(key, 0) + 1
        if trial.is_valid:
            self.valid_trial_keys.add(key)

    @property
    def is_abandoned(self) -> bool:
        """True if no more trials of this target are attempted in this run."""
        return self.metadata.get("missing") is not None


def read_target_progress(
    folder: RunFolder, spec: TargetSpec, scenario: Scenario
) -> TargetProgress:
    """Read a target's state from the run's folder. Partial trials do not count."""
    path = folder.target_folder(spec.name) / "target.json"
    metadata = read_json(path) if path.exists() else {}
    metadata = {
        "name": spec.name,
        "text": spec.redacted_text,
        "descriptor": None,
        **metadata,
    }
    # Clear earlier failures, so that a resumed run retries a target that did not start.
    state = TargetProgress(spec, {**metadata, "missing": None, "failures": []})
    _rename_interrupted_folders(folder, spec.name)
    result = analyse_target(folder, spec.name, scenario)
    state.has_sweep_results = result.has_sweep
    if result.probes and "knee_sessions_per_s" in metadata:
        # Earlier releases recorded the end of a sweep only by its result.
        state.metadata.setdefault(SWEEP_FINISHED_KEY, True)
    for trial in result.trials:
        if trial.interrupted_at_s is None:
            state.record_attempt(trial)
    folders = folder.numbered_folders(spec.name, TRIAL_FOLDER_PREFIX)
    state.last_trial_number = max((number for number, _ in folders), default=0)
    return state


def _rename_interrupted_folders(folder: RunFolder, target: str) -> None:
    """Add the prefix "interrupted-" to the folders of measurements that were
    interrupted before they produced usable data.
    """
    usable_folders = {path for _, path in folder.interrupted_trials(target)}
    for prefix in (TRIAL_FOLDER_PREFIX, SWEEP_PROBE_FOLDER_PREFIX):
        usable_folders.update(
            path for _, path in folder.finished_measurement_folders(target, prefix)
        )
        for _, path in folder.numbered_folders(target, prefix):
            if path not in usable_folders:
                _rename_folder_as_interrupted(path)


def _rename_folder_as_interrupted(path: Path) -> None:
    new_path = path.with_name(f"interrupted-{path.name}")
    shutil.rmtree(new_path, ignore_errors=True)
    path.rename(new_path)


def save_target_progress(folder: RunFolder, state: TargetProgress) -> None:
    """Write the target's state to its target.json file."""
    write_json(folder.target_folder(state.spec.name) / "target.json", state.metadata)


# Running the trials


def resume_hint(run: Path) -> str:
    """Return a hint with the command that resumes a run."""
    manifest = {}
    with suppress(BenchError):  # The hint is still useful without the manifest.
        manifest = read_json(run / MANIFEST_FILE)
    generators = manifest.get("generators")
    flags = {
        REMOTE_WORKERS_LABEL: " --workers ADDRESS",
        CLUSTER_WORKERS_LABEL: " --cluster ADDRESS",
    }
    flag = flags.get(generators["where"], "") if generators else ""
    if any(f.get("inject") for f in manifest.get("scenario", {}).get("faults", ())):
        flag += " --scenario FILE"
    if manifest.get("service_sha256"):
        flag += " --service COMMAND"
    if manifest.get("variants_sha256"):
        flag += " --variant NAME=VALUE ..."
    return f"Resume with: chandlery compare --resume {quote(str(run))}{flag}"


@dataclass(frozen=True, slots=True)
class _WaitingTarget:
    """A target that keeps running between the rounds of its sweep."""

    target: RunningTarget
    setup_results: list[SetupResult]
    idle_cores: float
    exit_stack: AsyncExitStack
    """Closing it stops the target."""


class Campaign:
    """A benchmark run in progress.

    If `worker_pool` is set, its worker processes generate the load. If `cluster` is
    set, the targets run on its hosts. `background_install` is a background
    installation, which is paused while a target is measured. `workload` is the user's
    workload, if there is one.
    """

    def __init__(
        self,
        scenario: Scenario,
        specs: list[TargetSpec],
        folder: RunFolder,
        manifest: dict[str, Any],
        terminal: Terminal,
    ) -> None:
        self.background_install = BackgroundPackageInstall()
        self.worker_pool: WorkerPool | None = None
        self.cluster: Cluster | None = None
        self.workload: WorkloadFile | None = None
        # The workload's setup on the running target.
        self._setup_results: list[SetupResult] = []
        # The setups on the user's running services, from choosing the rate.
        self._remote_setups: dict[str, list[SetupResult]] = {}
        self._waiting_targets: dict[str, _WaitingTarget] = {}
        self._exit_stack = AsyncExitStack()  # It is closed when the run ends.
        # The backends on which the workload has run.
        self._backends_that_ran_workload: set[str] = set()
        self._last_started_target = ""  # The name of the target that was started last.
        # The folder of the unfinished measurement.
        self._unfinished_measurement_folder: Path | None = None
        self._load_fit: LoadFit | None = from_json_data(
            LoadFit | None, manifest.get(LOAD_FIT_KEY)
        )
        self._scenario = apply_load_fit(scenario, self._load_fit)
        self._folder = folder
        self._manifest = manifest
        self._terminal = terminal
        self._began_at_s = time.monotonic()
        self._elapsed_before_resume_s = float(manifest["spent_s"])
        self._time_estimator = RunTimeEstimator()
        self._cpu_allowance = cpu_allowance_from_manifest(manifest)
        self._target_states = {
            s.name: read_target_progress(folder, s, self._scenario) for s in specs
        }
        self._plan_measurements()
        if all(
            self._target_states[trial.target].attempt_count_by_trial.get(trial.key)
            for trial in self._planned_trials
        ):
            # This run is being resumed, and every trial has been attempted. Only
            # invalid trials are left to repeat, so restart the time budget.
            self._elapsed_before_resume_s = 0.0

    def _plan_measurements(self) -> None:
        scenario = self._scenario
        seed = int(self._manifest["seed"])
        specs = [state.spec for state in self._target_states.values()]
        # The sweeps that are neither finished nor aborted, by target.
        self._open_sweeps = {
            name: TargetSweep(
                scenario,
                self._folder,
                name,
                self._terminal.show_status,
                self._run_sweep_load,
            )
            for name, state in self._target_states.items()
            if scenario.knee and not state.metadata.get(SWEEP_FINISHED_KEY)
        }
        self._planned_trials = plan_trials(scenario, list(self._target_states), seed)
        self._planned_trials += plan_fault_trials(scenario, specs, seed)
        is_single_pass = len(self._planned_trials) == len(self._target_states)
        if is_single_pass:
            is_chain = {
                n: s.spec.kind == "validators" for n, s in self._target_states.items()
            }
            self._planned_trials = reorder_for_early_comparison(
                self._planned_trials, is_chain
            )

    async def run(self) -> None:
        """Run all trials and load sweeps that have not been completed yet."""
        actors = self.worker_pool.actors if self.worker_pool is not None else None
        self._manifest["is_finished"] = False
        try:
            self.save_manifest()
            async with (
                self._exit_stack,
                self._stop_waiting_targets_on_exit(),
                actors.cancel_on_worker_loss() if actors else nullcontext(),
            ):
                await self._check_workload()
                await self._fit_load()
                if any(trial.load_level.is_relative for trial in self._planned_trials):
                    await self._run_all_load_sweeps()
                for number, trial in enumerate(self._planned_trials, 1):
                    await self._repeat_trial_until_valid(trial, number)
                    self.save_manifest()
                await self._run_all_load_sweeps()
                self._manifest["is_finished"] = True
        except WorkerLost as error:
            self._record_worker_loss(error)
            raise
        except asyncio.CancelledError:
            self._terminal.activity_prefix = ""
            hint = resume_hint(self._folder.path)
            self._terminal.print_line(
                f"interrupted; the results so far are kept. {hint}"
            )
            raise
        finally:
            self._terminal.activity_prefix = ""
            # Ignore a failed save, such as on a full disk. The manifest was already
            # saved after the last trial.
            with suppress(StorageError):
                self.save_manifest()

    async def _check_workload(self) -> None:
        """Try a user's workload on each backend, so that a mistake ends the run before
        any load. The first target needs no extra start, as its trial does the same.
        """
        if self.workload is None:
            return
        first, *others = self._target_states.values()
        backends = {first.spec.backend}
        for state in others:
            if state.spec.backend in backends or state.valid_trial_keys:
                continue
            backends.add(state.spec.backend)
            self._show_time_estimate(
                f"{state.spec.name}, trying the workload",
                self._estimate_remaining_run_s(),
            )
            try:
                async with self._start_and_stop_target(state, self._scenario) as target:
                    folder = self._folder.target_folder(state.spec.name)
                    await check_workload(
                        self._trial_plan(self._scenario, 0, target, folder)
                    )
                self._backends_that_ran_workload.add(state.spec.backend)
            except (BenchError, OSError) as error:
                await self._handle_target_failure(state, error)

    async def _fit_load(self) -> None:
        """Choose the arrival rate for all targets, if the run has yet to do so."""
        fit = self._load_fit
        if fit is None or fit.sessions_per_s is not None:
            return
        rate = highest_rate(self._scenario)
        capacities = await self._measure_service_capacities()
        if all(state.is_abandoned for state in self._target_states.values()):
            return  # No trial will run, so a resumed run can still choose.
        if capacities:
            name = min(capacities, key=capacities.__getitem__)
            rate = rate_within_capacity(rate, capacities[name])
            fit = replace(
                fit, capacity_sessions_per_s=capacities[name], measured_on=name
            )
        fit = self._load_fit = plan_load_fit(self._scenario, fit, rate)
        self._manifest[LOAD_FIT_KEY] = to_json_data(fit)
        self.save_manifest()
        self._scenario = apply_load_fit(self._scenario, fit)
        self._plan_measurements()
        if line := describe_load_fit(fit, self._scenario.workload):
            self._terminal.activity_prefix = ""
            self._terminal.print_line(line)

    async def _measure_service_capacities(self) -> dict[str, float]:
        """Measure each version of the user's service on its first target. The target
        is started only for this, so that its trial begins like those of the others.
        """
        assert self.workload is not None, "the shop's load is not fitted"
        capacities = {}
        measured_versions = set()
        for name, state in self._target_states.items():
            spec = state.spec
            version = name if spec.is_remote else spec.variant
            if spec.backend != "central" or version in measured_versions:
                continue
            # A running service is saturated only by a scenario that does so anyway.
            if state.is_abandoned or (spec.is_remote and self._scenario.knee is None):
                continue
            self._show_time_estimate(
                f"{name}, choosing the rate", self._estimate_remaining_run_s()
            )
            folder = self._folder.target_folder(name)
            try:
                async with self._start_and_stop_target(state, self._scenario) as target:
                    with self.background_install.pause_temporarily():
                        capacity = await measure_capacity(
                            target,
                            self._scenario,
                            self.workload,
                            folder,
                            self._terminal,
                            self._setup_results if spec.is_remote else None,
                        )
            except (BenchError, OSError) as error:
                await self._handle_target_failure(state, error)
                continue
            self._remote_setups[name] = self._setup_results
            measured_versions.add(version)
            if capacity:  # If nothing succeeded, the trial reports the errors.
                capacities[name] = capacity
        return capacities

    def _trial_plan(
        self, scenario: Scenario, seed: int, target: RunningTarget, folder: Path
    ) -> TrialPlan:
        return TrialPlan(
            scenario,
            seed,
            target,
            folder,
            self._terminal,
            worker_pool=self.worker_pool,
            workload=self.workload,
            setup_results=self._setup_results,
        )

    async def _handle_target_failure(
        self, state: TargetProgress, error: Exception
    ) -> None:
        """Record an error as the target's failure, or raise it again if later trials
        would fail in the same way.
        """
        has_worked = (
            state.spec.backend in self._backends_that_ran_workload
            or state.attempt_count_by_trial
            or state.has_sweep_results
        )
        if isinstance(error, WorkloadError) and not has_worked:
            raise WorkloadError(f"{error} (on {state.spec.name})") from None
        if isinstance(error, StorageError | WorkerLost):
            raise error
        await self._check_workers_alive()
        self._record_target_failure(state, str(error))

    def save_manifest(self) -> None:
        """Update the elapsed time in the run's manifest, and write the manifest."""
        self._manifest["ended_at"] = time.time()
        self._manifest["spent_s"] = self._elapsed_run_s()
        write_json(self._folder.path / MANIFEST_FILE, self._manifest)

    @asynccontextmanager
    async def _discard_samples_on_worker_loss(
        self, folder: Path
    ) -> AsyncIterator[None]:
        """Accept the samples in `folder` only if all workers answer after the block."""
        self._unfinished_measurement_folder = folder
        yield
        await self._check_workers_alive()

    async def _check_workers_alive(self) -> None:
        """Raise WorkerLost if a worker is lost. Call this before blaming a target."""
        if self.worker_pool is not None and self.worker_pool.actors is not None:
            await self.worker_pool.actors.check_workers_alive()
        self._unfinished_measurement_folder = None

    def _record_worker_loss(self, error: WorkerLost) -> None:
        """Record the loss of a worker, and set the unfinished measurement aside."""
        if (folder := self._unfinished_measurement_folder) is not None:
            _rename_folder_as_interrupted(folder)
        trial = "the next trial" if folder is None else folder.name
        entry = {
            "target": self._last_started_target,
            "trial": trial,
            "reason": str(error),
        }
        if self._last_started_target:
            self._manifest.setdefault("lost_workers", []).append(entry)

    def _elapsed_run_s(self) -> float:
        return self._elapsed_before_resume_s + time.monotonic() - self._began_at_s

    # The load sweep

    async def _run_all_load_sweeps(self) -> None:
        """Run the missing rounds. Each target's rounds are spread over the whole sweep,
        so that drift in the machine's speed affects all targets alike.
        """
        rounds = self._scenario.knee.rounds if self._scenario.knee else 0
        for round_number in range(1, rounds + 1):
            for name, sweep in list(self._open_sweeps.items()):
                state = self._target_states[name]
                if not sweep.pending_rounds:
                    self._finish_sweep(state)
                elif round_number in sweep.pending_rounds and not state.is_abandoned:
                    await self._start_target_and_run_round(state, round_number)
                    self.save_manifest()

    async def _start_target_and_run_round(
        self, state: TargetProgress, round_number: int
    ) -> None:
        await self._wait_for_package_install(state.spec)
        self._show_round(state, round_number)
        has_started = False
        # A failed start is tried again, but a failure under load aborts the sweep.
        while not (has_started or state.is_abandoned):
            try:
                async with AsyncExitStack() as stack:
                    target = await stack.enter_async_context(
                        self._target_for_round(state)
                    )
                    has_started = True
                    is_new = state.spec.name not in self._waiting_targets
                    is_empty = is_new and not state.spec.is_remote
                    with self._abort_sweep_on_failure(state.spec.name):
                        if is_empty and self._scenario.past_orders:
                            await preload_orders(target, self._scenario, self._terminal)
                        await self._run_round(state, target, round_number)
                    # With quotas, the trials are over, so idle CPU no longer matters.
                    if is_new and self._has_quota and self._awaits_round(state.spec):
                        self._waiting_targets[state.spec.name] = _WaitingTarget(
                            target, self._setup_results, 0.0, stack.pop_all()
                        )
            except (BenchError, OSError) as error:
                await self._handle_target_failure(state, error)
                # A target that has failed may no longer be idle.
                if waiting := self._waiting_targets.pop(state.spec.name, None):
                    await waiting.exit_stack.aclose()

    @contextmanager
    def _abort_sweep_on_failure(self, target: str) -> Iterator[None]:
        """Give a target that fails under load no further round. Repeating the round
        until it succeeds would hide the failure.
        """
        try:
            yield
        except (BenchError, OSError):
            self._open_sweeps.pop(target, None)
            raise

    @asynccontextmanager
    async def _stop_waiting_targets_on_exit(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            stopping = asyncio.gather(
                *(w.exit_stack.aclose() for w in self._waiting_targets.values()),
                return_exceptions=True,
            )
            try:
                outcomes = await asyncio.shield(stopping)
            except asyncio.CancelledError:
                await stopping  # Ctrl-C must not leave the targets half stopped.
                raise
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome

    def _target_for_round(
        self, state: TargetProgress
    ) -> AbstractAsyncContextManager[RunningTarget]:
        name = state.spec.name
        if (waiting := self._waiting_targets.get(name)) is not None:
            self._setup_results = waiting.setup_results
            self._last_started_target = name
            return nullcontext(waiting.target)
        self._time_estimator.restarted.add(name)
        first_load = self._open_sweeps[name].closed_loop_scenario(
            self._scenario.mix_names[0]
        )
        return self._start_and_stop_target(state, first_load)

    @property
    def _has_quota(self) -> bool:
        return self._cpu_allowance.limit_method == CPU_LIMITED_BY_QUOTA

    def _awaits_round(self, spec: TargetSpec) -> bool:
        """Return whether a target has a further round that may reuse its processes."""
        settings = self._scenario.knee
        if settings is None or not (settings.after_trial and settings.keep_running):
            return False
        if spec.is_remote or self.cluster is not None or self._scenario.sites:
            return False
        return spec.name in self._open_sweeps

    def _may_keep_running(self, trial: PlannedTrial, idle_cores: float) -> bool:
        """Return whether a trial's target may wait for its next round. Only nearly
        idle targets may run beside a later load that has no CPU quota, because they
        would compete with it for the same cores.
        """
        if not self._awaits_round(self._target_states[trial.target].spec):
            return False
        later = self._planned_trials[self._planned_trials.index(trial) + 1 :]
        if any(other.target == trial.target for other in later):
            return False
        idle_cores += sum(other.idle_cores for other in self._waiting_targets.values())
        if later or not self._has_quota:
            return idle_cores <= WAITING_TARGETS_CORES_MAX
        return True

    def _show_round(self, state: TargetProgress, round_number: int) -> None:
        label = f"{state.spec.name}, load sweep round {round_number}"
        self._show_time_estimate(label, self._estimate_remaining_run_s())

    async def _run_round(
        self, state: TargetProgress, target: RunningTarget, round_number: int
    ) -> None:
        sweep = self._open_sweeps[state.spec.name]
        state.metadata[SWEEP_FINISHED_KEY] = False
        save_target_progress(self._folder, state)
        folder = self._folder.target_folder(state.spec.name)
        seed = int(self._manifest["seed"])
        plan = self._trial_plan(self._scenario, seed, target, folder)
        with (
            self.background_install.pause_temporarily(),
            self._cpu_limiter(state, True) as limiter,
        ):
            await sweep.run_round(replace(plan, cpu_limiter=limiter), round_number)
        state.has_sweep_results = True
        if not sweep.pending_rounds:
            self._finish_sweep(state)

    def _cpu_limiter(
        self, state: TargetProgress, is_limited: bool
    ) -> AbstractContextManager[CpuLimiter | None]:
        if is_limited and self._cpu_allowance.limit_method:
            return CpuLimiter(self._cpu_allowance, state.spec.size)
        return nullcontext()

    def _peak_sessions_per_s(self, trial: PlannedTrial) -> float | None:
        if trial.load_level.of_peak is None:
            return None
        target = analyse_target(self._folder, trial.target, self._scenario)
        peak = target.peak(mix_of_load(self._scenario, trial.load_level))
        return peak.sessions_per_s if peak else None

    async def _run_sweep_load(self, plan: TrialPlan) -> None:
        async with self._discard_samples_on_worker_loss(plan.folder):
            await run_trial(plan)

    def _finish_sweep(self, state: TargetProgress) -> None:
        name = state.spec.name
        loads = self._open_sweeps.pop(name).loads
        result = TargetResult(
            name,
            descriptor=None,
            failure_reason=None,
            startup_duration_s=None,
            trials=state.trials,
            probes=loads.probes,
            peak_rounds=loads.rounds,
            sweep_audits=loads.audits,
        )
        state.metadata["knee_sessions_per_s"] = (
            None if result.no_throughput_reason else knee_sessions_per_s(loads.probes)
        )
        state.metadata[SWEEP_FINISHED_KEY] = True
        save_target_progress(self._folder, state)
        self._terminal.activity_prefix = f"{name}, load sweep: "
        for line in sweep_result_lines(self._scenario, result):
            self._terminal.print_line(line)

    async def _should_sweep_after_trial(
        self, trial: PlannedTrial, result: TrialResult, target: RunningTarget
    ) -> bool:
        """Return whether to run the sweep's first round right after this trial, without
        restarting the target. The trial must be valid and pass its checks, and every
        component must have recovered and caught up.
        """
        settings = self._scenario.knee
        sweep = self._open_sweeps.get(trial.target)
        if settings is None or not settings.after_trial:
            return False
        if sweep is None or 1 not in sweep.pending_rounds:
            return False
        is_separate = trial.load_level.name in self._scenario.fault_trial_names
        if is_separate or not (result.is_valid and result.passes_all_checks):
            return False
        # The audit of a user's service reads only the primary.
        is_remote = self._target_states[trial.target].spec.is_remote
        return is_remote or await wait_for_standbys(target.folder, self._terminal)

    # The trials

    async def _repeat_trial_until_valid(self, trial: PlannedTrial, number: int) -> None:
        """Run one trial, and repeat it while it is invalid and time allows."""
        state = self._target_states[trial.target]
        key = trial.key
        max_attempts = 1 + self._scenario.validity.reruns_max
        while (
            key not in state.valid_trial_keys
            and state.attempt_count_by_trial.get(key, 0) < max_attempts
        ):
            if state.is_abandoned or not self._has_time_for_trial(
                trial, state.attempt_count_by_trial.get(key, 0)
            ):
                return
            label = f"{number}/{len(self._planned_trials)} {trial.target}"
            if len(self._planned_trials) > len(self._target_states):
                label += f" {trial.load_level.name} {trial.repetition}"
            retry_s = (
                self._expected_trial_duration_s(trial)
                if state.attempt_count_by_trial.get(key)
                else 0.0
            )
            self._show_time_estimate(label, self._estimate_remaining_run_s() + retry_s)
            try:
                await self._run_trial(trial, state)
            except (BenchError, OSError) as error:
                await self._handle_target_failure(state, error)
                if state.metadata["missing"] is None:
                    continue
                return

    async def _run_trial(self, trial: PlannedTrial, state: TargetProgress) -> None:
        load = trial.load_level
        peak = self._peak_sessions_per_s(trial)
        rate = session_rate_for_load(
            load, state.metadata.get("knee_sessions_per_s"), peak
        )
        scenario = trial.scenario(self._scenario, rate)
        await self._wait_for_package_install(state.spec)
        began_s = time.monotonic()
        async with AsyncExitStack() as stack:
            target = await stack.enter_async_context(
                self._start_and_stop_target(state, scenario, scenario.faults)
            )
            if scenario.past_orders and not state.spec.is_remote:
                await preload_orders(target, scenario, self._terminal)
            state.last_trial_number += 1
            folder = self._folder.trial_folder(trial.target, state.last_trial_number)
            detection = target.descriptor.software.get(DETECTION_TIMEOUTS_KEY)
            metadata = {
                "load_name": trial.load_level.name,
                "repetition": trial.repetition,
                "sessions_per_s": rate,
                "with_fault": trial.has_fault,
                "detection": detection,
                "timeouts": to_json_data(parse_detection_timeouts(detection or "")),
            }
            if peak is not None:
                metadata |= {"of_peak": load.of_peak, "peak_sessions_per_s": peak}
            plan = replace(
                self._trial_plan(scenario, trial.seed, target, folder),
                metadata=metadata,
            )
            async with self._discard_samples_on_worker_loss(folder):
                with (
                    self.background_install.pause_temporarily(),
                    self._cpu_limiter(state, load.is_relative) as limiter,
                ):
                    await run_trial(replace(plan, cpu_limiter=limiter))
            seconds = time.monotonic() - began_s
            self._time_estimator.record_trial(
                trial.target, scenario.phases.load_duration_s, seconds
            )
            raw = read_trial(folder)
            result = analyse_trial(raw, scenario, state.last_trial_number)
            state.record_attempt(result)
            self._backends_that_ran_workload.add(state.spec.backend)
            reasons = "; ".join(
                check.result_sentence
                for check in result.validity_checks
                if not check.passes
            )
            self._terminal.print_line(
                f"INVALID: {reasons}" if reasons else trial_progress_line(result)
            )
            if self.workload is not None and (
                line := format_error_summary(raw.records)
            ):
                self._terminal.print_line(line)
            if raw.list_reasons_for_event(HEAL_FAILED_EVENT):
                state.metadata["missing"] = "its fault may not be healed"
                save_target_progress(self._folder, state)
            if await self._should_sweep_after_trial(trial, result, target):
                self._show_round(state, 1)
                with self._abort_sweep_on_failure(trial.target):
                    await self._run_round(state, target, 1)
                idle_cores = raw.typed_metadata.provisioning.get(CORES_USED_AT_IDLE_KEY)
                if idle_cores is not None and self._may_keep_running(trial, idle_cores):
                    self._waiting_targets[trial.target] = _WaitingTarget(
                        target, self._setup_results, idle_cores, stack.pop_all()
                    )

    async def _wait_for_package_install(self, spec: TargetSpec) -> None:
        """Wait for the native executor if this target needs it, but only once."""
        needs_executor = spec.kind == "validators" and "pyevm" not in spec.options
        if not (needs_executor and self.background_install.is_running):
            return
        self._terminal.show_status(
            "waiting for the native executor, without which the chain is several times "
            f"slower (at most {PACKAGE_INSTALL_TIMEOUT_S / 60:.0f} minutes)"
        )
        waiting_since_s = time.monotonic()
        is_built = await self.background_install.wait_for_exit()
        waited_s = time.monotonic() - waiting_since_s
        # The wait must not use up the time budget for repeating invalid trials.
        self._began_at_s += waited_s
        if self._terminal.expected_end_at_s is not None:
            self._terminal.expected_end_at_s += waited_s
        if not is_built:
            self._terminal.print_line(
                "the native executor is still building; continuing with py-evm"
            )
            # If the build ended now, later rounds would measure another executor.
            self._exit_stack.enter_context(self.background_install.pause_temporarily())
            self.background_install = BackgroundPackageInstall()
        self._manifest["packages"] = package_versions()

    @asynccontextmanager
    async def _start_and_stop_target(
        self, state: TargetProgress, scenario: Scenario, faults: Sequence[Fault] = ()
    ) -> AsyncIterator[RunningTarget]:
        """Start a target for `scenario` and for injecting `faults`; stop it on exit."""
        log_folder: Path = self._folder.target_folder(state.spec.name)
        kinds = {fault.kind for fault in faults}
        # Decide from the whole scenario whether network faults are needed. All trials
        # then use the same cgroup setup, even those without network faults.
        has_cgroups = any(
            f.kind in FAULT_KINDS_USING_CGROUPS and not f.inject
            for f in self._scenario.faults
        )
        sites = self._scenario.sites
        cores = self._cpu_allowance.cores_per_server or None
        spec = _adapt_target_to_faults(state.spec, faults) or state.spec
        full_spec = apply_external_chain_settings(spec, self._scenario.externals)
        launcher = (
            ClusterLauncher(
                self.cluster, spec, state.spec.name, log_folder, has_cgroups
            )
            if self.cluster is not None and not spec.is_remote
            else make_launcher(full_spec, log_folder, kinds, has_cgroups, sites, cores)
        )
        if isinstance(launcher, RemoteTarget):
            launcher.configure_funds_check(scenario, self._terminal)
        self._setup_results = self._remote_setups.pop(state.spec.name, [])
        self._last_started_target = state.spec.name
        try:
            if isinstance(launcher, Launcher | ClusterLauncher):
                await prepare_with_progress(launcher.prepare, self._terminal)
            self._terminal("starting")
            began_s = time.monotonic()
            target = await launcher.start()
            startup_s = time.monotonic() - began_s
            descriptor_json = target.descriptor.as_json()
            if spec is not state.spec and state.metadata["descriptor"]:
                # This trial overrides the target's failure detection timeouts, which
                # are listed under "software". Save the default timeouts instead of the
                # overrides.
                descriptor_json["software"] = state.metadata["descriptor"]["software"]
            state.metadata["descriptor"] = descriptor_json
            state.metadata.setdefault("start_s", startup_s)
            save_target_progress(self._folder, state)
            self._time_estimator.startup_durations_s[state.spec.name] = startup_s
            self._terminal.show_status(f"ready after {startup_s:.1f} s")
            yield target
        except asyncio.CancelledError:
            if not spec.is_remote:
                self._terminal.print_line(
                    "interrupted; the target is being stopped and removed"
                )
            raise
        finally:
            self._terminal("stopping")
            await launcher.stop()
            if isinstance(launcher, Launcher | ClusterLauncher) and launcher.warnings:
                warnings = {*state.metadata.get("warnings", ()), *launcher.warnings}
                state.metadata["warnings"] = sorted(warnings)
                save_target_progress(self._folder, state)

    def _record_target_failure(self, state: TargetProgress, error: str) -> None:
        """Record that a target failed to start or to finish a trial.

        A target that has never worked is abandoned immediately. Any other target is
        abandoned after its second failure. Completed trials are kept.
        """
        error = redact_urls_in_text(error)
        state.metadata["failures"].append(error)
        has_worked = state.attempt_count_by_trial or state.has_sweep_results
        if not has_worked or len(state.metadata["failures"]) >= TARGET_FAILURES_MAX:
            state.metadata["missing"] = error
        save_target_progress(self._folder, state)
        self._terminal.print_line(f"could not be measured: {error}")

    # The time budget

    def _has_time_for_trial(self, trial: PlannedTrial, attempts: int) -> bool:
        """Return whether a trial may run within the time budget.

        The first trial of each load and target ignores the budget, so that no target is
        skipped. Some trials derive their rate from the target's maximum throughput.
        Those trials cannot run if no maximum was found.
        """
        state = self._target_states[trial.target]
        if trial.load_level.of_knee and not state.metadata.get("knee_sessions_per_s"):
            self._skip_trial(trial, "the sweep found no sustained rate")
            return False
        if trial.load_level.of_peak and not self._peak_sessions_per_s(trial):
            self._skip_trial(trial, "the sweep found no peak")
            return False
        if attempts == 0 and trial.repetition == 1:
            return True
        needed_s = self._expected_trial_duration_s(trial)
        if attempts:
            # Retry a trial only if that leaves time for all trials that have not run
            # yet.
            needed_s += self._estimate_remaining_run_s()
        if self._elapsed_run_s() + needed_s <= self._scenario.time_budget_s:
            return True
        if attempts == 0:
            self._skip_trial(trial, "the time budget was used up")
        return False

    def _skip_trial(self, trial: PlannedTrial, reason: str) -> None:
        entry = {
            "target": trial.target,
            "load": trial.load_level.name,
            "repetition": trial.repetition,
            "reason": reason,
        }
        self._manifest["left_out"].append(entry)

    def _estimate_remaining_run_s(self) -> float:
        """Estimate the seconds needed for the remaining trials and sweeps."""
        trials_s = sum(
            self._expected_trial_duration_s(trial)
            for trial in self._planned_trials
            if not self._target_states[trial.target].attempt_count_by_trial.get(
                trial.key
            )
            and not self._target_states[trial.target].is_abandoned
        )
        return trials_s + sum(
            self._time_estimator.remaining_sweep_duration_s(
                self._scenario, name, sweep.pending_rounds
            )
            for name, sweep in self._open_sweeps.items()
            if not self._target_states[name].is_abandoned
        )

    def _expected_trial_duration_s(self, trial: PlannedTrial) -> float:
        load_s = trial.scenario(self._scenario).phases.load_duration_s
        return self._time_estimator.expected_trial_duration_s(trial.target, load_s)

    def _show_time_estimate(self, label: str, remaining_s: float) -> None:
        self._terminal.expected_end_at_s = time.monotonic() + remaining_s
        self._terminal.activity_prefix = f"{label}: "
