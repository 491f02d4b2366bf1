"""Runs all trials of a benchmark run, in order and within the run's time budget.

Each trial uses a freshly started target, and the trials of different targets are
interleaved. Afterwards each target gets a load sweep: a series of short measurements
("probes") at different rates, which finds its maximum sustained throughput. The sweeps
run first if a trial's load is defined as a fraction of that maximum. During a probe,
each server is held to the run's CPU allowance.

An INVALID trial is repeated as often as the scenario and the time budget allow, and its
samples are kept. A target that cannot be started is recorded as missing, with its
output, and the run continues. Targets run one at a time, so that they do not compete
for the machine.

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
    ExitStack,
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

from chandlery.bench.analysis.run import SWEEP_FINISHED, analyse_target
from chandlery.bench.analysis.sweep import (
    ProbeResult,
    judge_probe,
    knee_of,
    rate_after,
    settled_rates,
)
from chandlery.bench.analysis.trial import TrialResult, analyse_trial
from chandlery.bench.capacity.allowance import CpuLimiter
from chandlery.bench.cluster.launch import Cluster, ClusterLauncher
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.mistakes import WorkloadError, errors_line
from chandlery.bench.load.actors import WorkerLost
from chandlery.bench.progress import Terminal
from chandlery.bench.report.headline import trial_line
from chandlery.bench.report.throughput import sweep_line
from chandlery.bench.results.allowance import SERVER_CORES, allowance_of
from chandlery.bench.results.descriptor import DETECTION
from chandlery.bench.results.folder import (
    ELSEWHERE,
    HEAL_FAILED,
    IN_CLUSTER,
    MANIFEST,
    PROBE,
    TRIAL,
    RunFolder,
    plain,
    read_json,
    write_json,
)
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.machine import package_versions
from chandlery.bench.results.records import parse_timeouts
from chandlery.bench.running.preload import give_past
from chandlery.bench.running.trial import TrialPlan, check_workload, run_trial
from chandlery.bench.targets.launch import Running
from chandlery.bench.targets.remote import Remote, make_launcher, with_declared
from chandlery.bench.targets.spec import (
    TargetSpec,
    components_of,
    parse_target,
    roles_of,
    with_detection,
)
from chandlery.bench.workload.fault_kinds import CGROUP_KINDS
from chandlery.bench.workload.scenario import (
    LOAD_NAME_OF_KNEE,
    Fault,
    Load,
    Scenario,
    faults_for,
    loads_of,
    probe_scenario,
    rate_of,
    trial_scenario,
)
from chandlery.common.processes.meter import is_alive
from chandlery.common.showing import shown_text

if TYPE_CHECKING:
    from chandlery.bench.clients.interface import Setup
    from chandlery.bench.harness.loading import WorkloadFile
    from chandlery.bench.load.workers import WorkerPool

FAILURES_MAX = 2  # Number of failed starts or trials after which a target is abandoned.
SEEDS_A_LOAD = 10_000
KNEE_SEED = 1_000_000
# Initial estimate of the seconds that a trial needs in addition to its load: starting
# the target, creating customers, checking the orders and stopping the target.
OVERHEAD_S = 16.0
# Estimated seconds to prepare one measurement of a load sweep and await its last
# responses.
DRAIN_S = 2.0
# Typical number of rates that a load sweep tries; used for time estimates.
PROBES_EXPECTED = 5
INSTALL_POLL_S = 0.5
INSTALL_WAIT_S = 150.0
Key = tuple[str, int]  # A trial's load name and repetition number.


# Planning the sequence of trials


@dataclass(frozen=True, slots=True)
class Cell:
    """One planned trial: a target, a load, and which repetition."""

    target: str
    load: Load
    repetition: int
    with_fault: bool
    seed: int

    @property
    def key(self) -> Key:
        """The load name and repetition, which identify the trial on its target."""
        return self.load.name, self.repetition

    def scenario(self, whole: Scenario, rate: float | None = None) -> Scenario:
        """Return the scenario of this trial."""
        return trial_scenario(whole, self.target, rate, self.with_fault, self.load.name)


def cells_of(scenario: Scenario, targets: Sequence[str], seed: int) -> list[Cell]:
    """Return all planned trials in the order in which they run.

    Trials of different targets are interleaved, so that drift in the machine's speed
    affects all targets alike. Each repetition starts with a different target. Each
    repetition of a load has its own random seed, which all targets share.
    """
    cells, loads, trials = [], loads_of(scenario), scenario.trials
    counts = [load.trials or trials.count for load in loads]
    are_all_separate = scenario.faults and all(f.trial for f in scenario.faults)
    for repetition in range(1, max(counts) + 1):
        for number, load in enumerate(loads):
            if repetition > counts[number]:
                continue
            with_fault = load.with_fault and repetition <= trials.with_fault
            with_fault = with_fault and not are_all_separate
            cell_seed = seed + number * SEEDS_A_LOAD + repetition - 1
            shift = (repetition - 1) % len(targets)
            for target in [*targets[shift:], *targets[:shift]]:
                cells.append(Cell(target, load, repetition, with_fault, cell_seed))
    return cells


def fault_cells(
    scenario: Scenario, specs: Sequence[TargetSpec], seed: int
) -> list[Cell]:
    """Plan the extra trials for faults whose `trial` field is set.

    A target gets such a trial only if the trial's faults apply to that target.
    """
    cells = []
    for number, name in enumerate(scenario.fault_trials, len(loads_of(scenario))):
        load, cell_seed = Load(name, None, None, True), seed + number * SEEDS_A_LOAD
        for spec in specs:
            faults = faults_for(scenario, spec.name, name)
            roles = set(roles_of([components_of(spec)]))
            is_hit = any(f.site or f.inject or roles & set(f.roles) for f in faults)
            if is_hit and _spec_for(spec, faults) is not None:
                cells += [
                    Cell(spec.name, load, turn + 1, True, cell_seed + turn)
                    for turn in range(max(fault.repeats for fault in faults))
                ]
    return sorted(cells, key=lambda cell: cell.repetition)


def _spec_for(spec: TargetSpec, faults: Sequence[Fault]) -> TargetSpec | None:
    return with_detection(spec, max((f.detection_s for f in faults), default=0))


def both_worlds_first(cells: list[Cell], is_chain: Mapping[str, bool]) -> list[Cell]:
    """Reorder the trials so that the first two cover both a chain and a centralized
    shop. This makes a comparison available early in the run.
    """
    for cell in cells:
        if is_chain[cell.target] != is_chain[cells[0].target]:
            rest = [other for other in cells[1:] if other is not cell]
            return [cells[0], cell, *rest]
    return cells


def probe_seed(seed: int, number: int) -> int:
    """Return the random seed for measurement `number` of a load sweep. Each measurement
    needs its own seed, or it would reuse the order references of earlier ones.
    """
    return seed + KNEE_SEED + number


async def run_probe(whole: TrialPlan, rate: float, number: int) -> ProbeResult:
    """Run one measurement of the load sweep at `rate`, and judge whether the rate was
    sustained. `whole` supplies the run's scenario and seed.
    """
    facts = {"load_name": LOAD_NAME_OF_KNEE, "sessions_per_s": rate}
    if whole.limiter is not None:
        facts[SERVER_CORES] = whole.limiter.cores
    probe = replace(
        whole,
        scenario=probe_scenario(whole.scenario, rate),
        seed=probe_seed(whole.seed, number),
        facts=facts,
        is_probe=True,
    )
    await run_trial(probe)
    return judge_probe(read_trial(whole.folder), whole.scenario, number)


@dataclass
class TimeEstimate:
    """An estimator of run time that learns each target's overhead per trial."""

    overheads_s: dict[str, list[float]] = field(default_factory=dict)

    def took(self, target: str, load_s: float, seconds: float) -> None:
        """Record that a trial with `load_s` seconds of load took `seconds` in total."""
        self.overheads_s.setdefault(target, []).append(max(0.0, seconds - load_s))

    def trial_s(self, target: str, load_s: float) -> float:
        """Return the expected duration of a trial in seconds."""
        known = self.overheads_s.get(target)
        return load_s + (mean(known) if known else OVERHEAD_S)

    def sweep_s(self, scenario: Scenario) -> float:
        """Estimate the seconds of one target's load sweep; 0 if there is no sweep."""
        if (knee := scenario.knee) is None:
            return 0.0
        probe = probe_scenario(scenario, knee.start_sessions_per_s)
        probes = min(PROBES_EXPECTED, knee.probes_max) + knee.repeats // 2
        start_s = 0.0 if knee.after_trial else OVERHEAD_S / 2
        return start_s + probes * (probe.phases.load_s + DRAIN_S)


def expected_minutes(scenario: Scenario, targets: Sequence[str]) -> int:
    """Return the expected duration of a new run in minutes, at least 1."""
    pace, specs = TimeEstimate(), [parse_target(text) for text in targets]
    cells = cells_of(scenario, targets, 0) + fault_cells(scenario, specs, 0)
    seconds = len(targets) * pace.sweep_s(scenario) + sum(
        pace.trial_s(cell.target, cell.scenario(scenario).phases.load_s)
        for cell in cells
    )
    return max(1, round(seconds / 60))


class BackgroundInstall:
    """A package installation that runs in the background during a benchmark.

    The installation is identified by its process group; 0 means that there is none.
    `make compare` starts measuring the centralized shops while the native EVM executor
    is still being compiled. On a machine with few cores, compiling would distort the
    results. The installation is therefore paused during trials, and the benchmark waits
    for it before starting a chain. After INSTALL_WAIT_S the chain starts without the
    native executor. The report names the executor that was used.
    """

    def __init__(self, group: int = 0) -> None:
        if group and (group <= 1 or group == os.getpgrp()):
            raise BenchError("--beside is the process group of an installation")
        self._group = group

    @property
    def runs(self) -> bool:
        """Whether any process of the installation is still alive."""
        if not self._group:
            return False
        for pid in psutil.pids():
            with suppress(ProcessLookupError, PermissionError):
                if os.getpgid(pid) == self._group and is_alive(pid):
                    return True
        return False

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Pause the installation with SIGSTOP while the `with` block runs."""
        self._tell(signal.SIGSTOP)
        try:
            yield
        finally:
            self._tell(signal.SIGCONT)

    async def ended(self, within_s: float = INSTALL_WAIT_S) -> bool:
        """Wait for the installation to end, and return False on timeout."""
        end_s = time.monotonic() + within_s
        while self.runs:
            if time.monotonic() >= end_s:
                return False
            await asyncio.sleep(INSTALL_POLL_S)
        return True

    def _tell(self, number: int) -> None:
        if self._group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._group, number)


# The state of each target


@dataclass
class TargetState:
    """The progress of the run on one target.

    `tries` counts the completed attempts at each trial, valid or not. `done` holds the
    trials that have a valid result.
    """

    spec: TargetSpec
    facts: dict[str, Any]
    probes: list[ProbeResult] = field(default_factory=list)
    tries: dict[Key, int] = field(default_factory=dict)
    done: set[Key] = field(default_factory=set)
    last_trial: int = 0
    last_probe: int = 0

    def note(self, trial: TrialResult) -> None:
        """Count a completed attempt at a trial, and mark the trial done if valid."""
        key = (trial.load_name, trial.repetition)
        self.tries[key] = self.tries.get(key, 0) + 1
        if trial.is_valid:
            self.done.add(key)

    @property
    def given_up(self) -> bool:
        """True if no more trials of this target are attempted in this run."""
        return self.facts.get("missing") is not None


def read_target(folder: RunFolder, spec: TargetSpec, scenario: Scenario) -> TargetState:
    """Read a target's state from the run's folder. Partial trials do not count."""
    path = folder.target(spec.name) / "target.json"
    facts = read_json(path) if path.exists() else {}
    facts = {"name": spec.name, "text": spec.shown, "descriptor": None, **facts}
    # Clear earlier failures, so that a resumed run retries a target that did not start.
    state = TargetState(spec, {**facts, "missing": None, "failures": []})
    _put_aside(folder, spec.name)
    found = analyse_target(folder, spec.name, scenario)
    state.probes = found.probes
    for trial in found.trials:
        if trial.interrupted_s is None:
            state.note(trial)
    state.last_trial, state.last_probe = (
        max((number for number, _ in folder.numbered(spec.name, kind)), default=0)
        for kind in (TRIAL, PROBE)
    )
    return state


def _put_aside(folder: RunFolder, target: str) -> None:
    """Add the prefix "interrupted-" to the folders of measurements that were
    interrupted before they produced usable data.
    """
    readable = {path for _, path in folder.torn(target)}
    for kind in (TRIAL, PROBE):
        readable.update(path for _, path in folder.finished(target, kind))
        for _, path in folder.numbered(target, kind):
            if path not in readable:
                _discard(path)


def _discard(path: Path) -> None:
    aside = path.with_name(f"interrupted-{path.name}")
    shutil.rmtree(aside, ignore_errors=True)
    path.rename(aside)


def save_target(folder: RunFolder, state: TargetState) -> None:
    """Write the target's state to its target.json file."""
    write_json(folder.target(state.spec.name) / "target.json", state.facts)


# Running the trials


def how_to_go_on(run: Path) -> str:
    """Return a hint with the command that resumes a run."""
    manifest = {}
    with suppress(BenchError):  # The hint is still useful without the manifest.
        manifest = read_json(run / MANIFEST)
    generators = manifest.get("generators")
    flags = {ELSEWHERE: " --workers ADDRESS", IN_CLUSTER: " --cluster ADDRESS"}
    flag = flags.get(generators["where"], "") if generators else ""
    if any(f.get("inject") for f in manifest.get("scenario", {}).get("faults", ())):
        flag += " --scenario FILE"
    if manifest.get("service_sha256"):
        flag += " --service COMMAND"
    return f"Resume with: chandlery compare --resume {quote(str(run))}{flag}"


class Campaign:
    """A benchmark run in progress.

    If `pool` is set, its worker processes generate the load. If `cluster` is set, the
    targets run on its hosts. `beside` is a background installation, which is paused
    while a target is measured. `workload` is the user's workload, if there is one.
    """

    def __init__(
        self,
        scenario: Scenario,
        specs: list[TargetSpec],
        folder: RunFolder,
        manifest: dict[str, Any],
        terminal: Terminal,
    ) -> None:
        self.beside = BackgroundInstall()
        self.pool: WorkerPool | None = None
        self.cluster: Cluster | None = None
        self.workload: WorkloadFile | None = None
        self._setups: list[Setup] = []  # The workload's setup on the running target.
        self._checked: set[str] = set()  # The backends on which the workload has run.
        self._started = ""  # The name of the target that was started last.
        self._measuring: Path | None = None  # The folder of the unfinished measurement.
        self._scenario = scenario
        self._folder = folder
        self._manifest = manifest
        self._terminal = terminal
        self._began_s = time.monotonic()
        self._spent_before_s = float(manifest["spent_s"])
        self._pace = TimeEstimate()
        self._allowance = allowance_of(manifest)
        self._swept: set[str] = set()
        self._targets = {s.name: read_target(folder, s, scenario) for s in specs}
        self._cells = cells_of(scenario, list(self._targets), int(manifest["seed"]))
        self._cells += fault_cells(scenario, specs, int(manifest["seed"]))
        if all(self._targets[cell.target].tries.get(cell.key) for cell in self._cells):
            # This run is being resumed, and every trial has been attempted. Only
            # invalid trials are left to repeat, so restart the time budget.
            self._spent_before_s = 0.0

    async def run(self) -> None:
        """Run all trials and load sweeps that have not been completed yet."""
        is_short = len(self._cells) == len(self._targets)
        # Keep the planned order while the native EVM executor is being installed in the
        # background. An early blockchain trial would have to wait for that
        # installation.
        if is_short and not self.beside.runs:
            kinds = {n: s.spec.kind == "validators" for n, s in self._targets.items()}
            self._cells = both_worlds_first(self._cells, kinds)
        actors = self.pool.actors if self.pool is not None else None
        try:
            async with actors.watched() if actors else nullcontext():
                await self._check_workload()
                if any(load.of_knee is not None for load in loads_of(self._scenario)):
                    await self._sweep_all()
                for number, cell in enumerate(self._cells, 1):
                    await self._do(cell, number)
                    self.save()
                await self._sweep_all()
        except WorkerLost as lost:
            self._note_loss(lost)
            raise
        except asyncio.CancelledError:
            self._terminal.prefix = ""
            how = how_to_go_on(self._folder.path)
            self._terminal.say(f"interrupted; the results so far are kept. {how}")
            raise
        finally:
            self._terminal.prefix = ""
            # Ignore a failed save, such as on a full disk. The manifest was already
            # saved after the last trial.
            with suppress(StorageError):
                self.save()

    async def _check_workload(self) -> None:
        """Try a user's workload on each backend, so that a mistake ends the run before
        any load. The first target needs no extra start, as its trial does the same.
        """
        if self.workload is None:
            return
        first, *others = self._targets.values()
        worlds = {first.spec.world}
        for state in others:
            if state.spec.world in worlds or state.done:
                continue
            worlds.add(state.spec.world)
            self._say_pace(f"{state.spec.name}, trying the workload", self._left_s())
            try:
                async with self._up(state, self._scenario) as running:
                    folder = self._folder.target(state.spec.name)
                    await check_workload(self._plan(self._scenario, 0, running, folder))
                self._checked.add(state.spec.world)
            except (BenchError, OSError) as error:
                await self._handle_failure(state, error)

    def _plan(
        self, scenario: Scenario, seed: int, running: Running, folder: Path
    ) -> TrialPlan:
        return TrialPlan(
            *(scenario, seed, running, folder, self._terminal),
            pool=self.pool,
            workload=self.workload,
            setups=self._setups,
        )

    async def _handle_failure(self, state: TargetState, error: Exception) -> None:
        """Record an error as the target's failure, or raise it again if later trials
        would fail in the same way.
        """
        has_worked = state.spec.world in self._checked or state.tries or state.probes
        if isinstance(error, WorkloadError) and not has_worked:
            raise WorkloadError(f"{error} (on {state.spec.name})") from None
        if isinstance(error, StorageError | WorkerLost):
            raise error
        await self._check_workers()
        self._note_failure(state, str(error))

    def save(self) -> None:
        """Update the elapsed time in the run's manifest, and write the manifest."""
        self._manifest["ended_at"] = time.time()
        self._manifest["spent_s"] = self._spent_s()
        write_json(self._folder.path / MANIFEST, self._manifest)

    @asynccontextmanager
    async def _measurement(self, folder: Path) -> AsyncIterator[None]:
        """Accept the samples in `folder` only if all workers answer after the block."""
        self._measuring = folder
        yield
        await self._check_workers()

    async def _check_workers(self) -> None:
        """Raise WorkerLost if a worker is lost. Call this before blaming a target."""
        if self.pool is not None and self.pool.actors is not None:
            await self.pool.actors.check()
        self._measuring = None

    def _note_loss(self, lost: WorkerLost) -> None:
        """Record the loss of a worker, and set the unfinished measurement aside."""
        if (folder := self._measuring) is not None:
            _discard(folder)
        trial = "the next trial" if folder is None else folder.name
        entry = {"target": self._started, "trial": trial, "reason": str(lost)}
        if self._started:
            self._manifest.setdefault("lost_workers", []).append(entry)

    def _spent_s(self) -> float:
        return self._spent_before_s + time.monotonic() - self._began_s

    # The load sweep

    async def _sweep_all(self) -> None:
        for state in self._targets.values() if self._scenario.knee else ():
            if not state.given_up and state.spec.name not in self._swept:
                await self._search_knee(state)
                self._swept.add(state.spec.name)

    async def _search_knee(self, state: TargetState) -> None:
        """Start a target once, and search for its maximum sustained rate."""
        shares = {load.name for load in self._scenario.loads if load.of_knee}
        if any(name in shares for name, _ in state.tries):
            # Do not search again. Earlier trials derived their rates from the maximum
            # throughput, so that value must not change.
            return
        if (rate := rate_after(self._scenario, state.probes)) is None:
            self._finish_sweep(state)
            return
        # Wait for any background package installation to finish. It would otherwise
        # keep running and distort the throughput measurements.
        await self._let_install()
        self._say_pace(f"{state.spec.name}, load sweep", self._left_s())
        try:
            async with self._up(state, probe_scenario(self._scenario, rate)) as running:
                await self._sweep(state, running)
        except (BenchError, OSError) as error:
            await self._handle_failure(state, error)

    async def _sweep(self, state: TargetState, running: Running) -> None:
        state.facts[SWEEP_FINISHED] = False
        save_target(self._folder, state)
        with ExitStack() as stack:
            limiter = None
            if self._allowance.method:
                size = state.spec.size
                limiter = stack.enter_context(CpuLimiter(self._allowance, size))
            while (rate := rate_after(self._scenario, state.probes)) is not None:
                await self._probe(state, running, rate, limiter)
        self._finish_sweep(state)
        self._terminal.say(sweep_line(self._scenario, state.probes))

    def _finish_sweep(self, state: TargetState) -> None:
        state.facts["knee_sessions_per_s"] = knee_of(settled_rates(state.probes))
        state.facts[SWEEP_FINISHED] = True
        save_target(self._folder, state)

    def _sweeps_after(self, cell: Cell, result: TrialResult) -> bool:
        """Return whether to run the load sweep right after this trial, without
        restarting the target. The trial must be valid and pass its checks, which shows
        that every component has recovered and caught up.
        """
        knee = self._scenario.knee
        if knee is None or not knee.after_trial or cell.target in self._swept:
            return False
        is_separate = cell.load.name in self._scenario.fault_trials
        return result.is_valid and result.passes and not is_separate

    async def _probe(
        self,
        state: TargetState,
        running: Running,
        rate: float,
        limiter: CpuLimiter | None,
    ) -> None:
        state.last_probe += 1
        folder = self._folder.probe(state.spec.name, state.last_probe)
        whole = self._plan(self._scenario, int(self._manifest["seed"]), running, folder)
        whole = replace(whole, limiter=limiter)
        async with self._measurement(whole.folder):
            probe = await run_probe(whole, rate, state.last_probe)
        state.probes.append(probe)
        self._terminal.note(probe.verdict)

    # The trials

    async def _do(self, cell: Cell, number: int) -> None:
        """Run one trial, and repeat it while it is invalid and time allows."""
        state, key = self._targets[cell.target], cell.key
        tries_max = 1 + self._scenario.validity.reruns_max
        while key not in state.done and state.tries.get(key, 0) < tries_max:
            if state.given_up or not self._has_time_for(cell, state.tries.get(key, 0)):
                return
            where = f"{number}/{len(self._cells)} {cell.target}"
            if len(self._cells) > len(self._targets):
                where += f" {cell.load.name} {cell.repetition}"
            again_s = self._cell_s(cell) if state.tries.get(key) else 0.0
            self._say_pace(where, self._left_s() + again_s)
            try:
                await self._trial(cell, state)
            except (BenchError, OSError) as error:
                await self._handle_failure(state, error)
                if state.facts["missing"] is None:
                    continue
                return

    async def _trial(self, cell: Cell, state: TargetState) -> None:
        rate = rate_of(cell.load, state.facts.get("knee_sessions_per_s"))
        scenario = cell.scenario(self._scenario, rate)
        if state.spec.kind == "validators" and "pyevm" not in state.spec.options:
            await self._let_install()
        began_s = time.monotonic()
        async with self._up(state, scenario, scenario.faults) as running:
            if scenario.past_orders and not state.spec.is_remote:
                await give_past(running, scenario, self._terminal)
            state.last_trial += 1
            folder = self._folder.trial(cell.target, state.last_trial)
            detection = running.descriptor.software.get(DETECTION)
            facts = {
                "load_name": cell.load.name,
                "repetition": cell.repetition,
                "sessions_per_s": rate,
                "with_fault": cell.with_fault,
                "detection": detection,
                "timeouts": plain(parse_timeouts(detection or "")),
            }
            plan = replace(
                self._plan(scenario, cell.seed, running, folder), facts=facts
            )
            async with self._measurement(folder):
                with self.beside.frozen():
                    await run_trial(plan)
            seconds = time.monotonic() - began_s
            self._pace.took(cell.target, scenario.phases.load_s, seconds)
            raw = read_trial(folder)
            result = analyse_trial(raw, scenario, state.last_trial)
            state.note(result)
            self._checked.add(state.spec.world)
            why = "; ".join(gate.sentence for gate in result.gates if not gate.holds)
            self._terminal.say(f"INVALID: {why}" if why else trial_line(result))
            if self.workload is not None and (line := errors_line(raw.records)):
                self._terminal.say(line)
            if raw.reasons(HEAL_FAILED):
                state.facts["missing"] = "its fault may not be healed"
                save_target(self._folder, state)
            if self._sweeps_after(cell, result):
                self._say_pace(f"{cell.target}, load sweep", self._left_s())
                with self.beside.frozen():
                    await self._sweep(state, running)
                self._swept.add(cell.target)

    async def _let_install(self) -> None:
        """Wait for an installation in the background."""
        if not self.beside.runs:
            return
        self._terminal(
            "waiting for the native executor, without which the chain is several times "
            f"slower (at most {INSTALL_WAIT_S / 60:.1f} minutes)"
        )
        if not await self.beside.ended():
            self._terminal.say(
                "the native executor is still building; continuing with py-evm"
            )
        self._manifest["packages"] = package_versions()

    @asynccontextmanager
    async def _up(
        self, state: TargetState, load: Scenario, faults: Sequence[Fault] = ()
    ) -> AsyncIterator[Running]:
        """Start a target for `load` and for injecting `faults`; stop it on exit."""
        log_folder: Path = self._folder.target(state.spec.name)
        kinds = {fault.kind for fault in faults}
        # Decide from the whole scenario whether network faults are needed. All trials
        # then use the same cgroup setup, even those without network faults.
        cuts_links = any(
            f.kind in CGROUP_KINDS and not f.inject for f in self._scenario.faults
        )
        sites, cores = self._scenario.sites, self._allowance.cores or None
        spec = _spec_for(state.spec, faults) or state.spec
        declared = with_declared(spec, self._scenario.externals)
        launcher = (
            ClusterLauncher(self.cluster, spec, state.spec.name, log_folder, cuts_links)
            if self.cluster is not None and not spec.is_remote
            else make_launcher(declared, log_folder, kinds, cuts_links, sites, cores)
        )
        if isinstance(launcher, Remote):
            launcher.expect(load, self._terminal)
        self._terminal("starting")
        self._setups.clear()
        self._started = state.spec.name
        began_s = time.monotonic()
        try:
            running = await launcher.start()
            start_s = time.monotonic() - began_s
            described = running.descriptor.as_json()
            if spec is not state.spec and state.facts["descriptor"]:
                # This trial overrides the target's failure detection timeouts, which
                # are listed under "software". Save the default timeouts instead of the
                # overrides.
                described["software"] = state.facts["descriptor"]["software"]
            state.facts["descriptor"] = described
            state.facts.setdefault("start_s", start_s)
            save_target(self._folder, state)
            self._terminal.note(f"ready after {start_s:.1f} s")
            yield running
        except asyncio.CancelledError:
            if not spec.is_remote:
                self._terminal.say(
                    "interrupted; the target is being stopped and removed"
                )
            raise
        finally:
            self._terminal("stopping")
            await launcher.stop()

    def _note_failure(self, state: TargetState, error: str) -> None:
        """Record that a target failed to start or to finish a trial.

        A target that has never worked is abandoned immediately. Any other target is
        abandoned after its second failure. Completed trials are kept.
        """
        error = shown_text(error)
        state.facts["failures"].append(error)
        worked = state.tries or state.probes
        if not worked or len(state.facts["failures"]) >= FAILURES_MAX:
            state.facts["missing"] = error
        save_target(self._folder, state)
        self._terminal.say(f"could not be measured: {error}")

    # The time budget

    def _has_time_for(self, cell: Cell, tries: int) -> bool:
        """Return whether a trial may run within the time budget.

        The first trial of each load and target ignores the budget, so that no target is
        skipped. Some trials derive their rate from the target's maximum throughput.
        Those trials cannot run if no maximum was found.
        """
        state = self._targets[cell.target]
        if cell.load.of_knee and not state.facts.get("knee_sessions_per_s"):
            self._leave_out(cell, "the sweep found no sustained rate")
            return False
        if tries == 0 and cell.repetition == 1:
            return True
        needed_s = self._cell_s(cell)
        if tries:
            # Retry a trial only if that leaves time for all trials that have not run
            # yet.
            needed_s += self._left_s()
        if self._spent_s() + needed_s <= self._scenario.time_budget_s:
            return True
        if tries == 0:
            self._leave_out(cell, "the time budget was used up")
        return False

    def _leave_out(self, cell: Cell, reason: str) -> None:
        left_out = {
            "target": cell.target,
            "load": cell.load.name,
            "repetition": cell.repetition,
            "reason": reason,
        }
        self._manifest["left_out"].append(left_out)

    def _left_s(self) -> float:
        """Estimate the seconds needed for the remaining trials and sweeps."""
        left_s = sum(
            self._cell_s(cell)
            for cell in self._cells
            if not self._targets[cell.target].tries.get(cell.key)
            and not self._targets[cell.target].given_up
        )
        unswept = sum(
            name not in self._swept and not state.given_up
            for name, state in self._targets.items()
        )
        return left_s + unswept * self._pace.sweep_s(self._scenario)

    def _cell_s(self, cell: Cell) -> float:
        load_s = cell.scenario(self._scenario).phases.load_s
        return self._pace.trial_s(cell.target, load_s)

    def _say_pace(self, where: str, left_s: float) -> None:
        self._terminal.done_s = time.monotonic() + left_s
        self._terminal.prefix = f"{where}: "
