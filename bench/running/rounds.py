"""Runs the rounds of a run's load sweeps, which alternate between the targets.

`sweep` runs the loads of one round. This module decides when a round runs, and on which
processes. With `knee.keep_running`, an idle target may wait for its next round.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    contextmanager,
    nullcontext,
)
from dataclasses import dataclass

from chandlery.bench.analysis.run import (
    SWEEP_FINISHED_KEY,
    TargetResult,
)
from chandlery.bench.analysis.throughput.findings import target_throughput
from chandlery.bench.analysis.throughput.sweep import knee_sessions_per_s
from chandlery.bench.clients.control import wait_for_standbys
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.report.throughput import sweep_result_lines
from chandlery.bench.results.descriptor import parse_descriptor
from chandlery.bench.running.preload import preload_orders
from chandlery.bench.running.resuming import (
    PEAKS_KEY,
    RunProgress,
    TargetProgress,
    save_target_progress,
)
from chandlery.bench.running.sweep import TargetSweep
from chandlery.bench.running.target_runner import StartedTarget, TargetRunner
from chandlery.bench.targets.spec import (
    TargetSpec,
)
from chandlery.bench.workload.scenario import Scenario

WAITING_TARGETS_CORES_MAX = 0.1
"""Maximum CPU that all waiting targets together may use during another one's trial."""


@dataclass(frozen=True, slots=True)
class _WaitingTarget:
    """A target that keeps running between the rounds of its sweep."""

    target: StartedTarget
    idle_cores: float
    exit_stack: AsyncExitStack
    """Closing it stops the target."""


class SweepRounds:
    """The load sweeps of all targets. `show_activity` labels the terminal's status.
    Call `stop_waiting_targets` when the run ends.
    """

    def __init__(
        self,
        run: RunProgress,
        runner: TargetRunner,
        terminal: Terminal,
        show_activity: Callable[[str], None],
    ) -> None:
        self._run = run
        self._runner = runner
        self._terminal = terminal
        self._show_activity = show_activity
        self._waiting_targets: dict[str, _WaitingTarget] = {}
        self._open_sweeps: dict[str, TargetSweep] = {}
        self.plan()

    def plan(self) -> None:
        """Find the sweeps that are not finished. Call this if the scenario changes."""
        self._open_sweeps = {
            name: TargetSweep(
                self._scenario_of(name),
                self._run.folder,
                name,
                self._terminal.show_status,
                self._runner.run_load,
            )
            for name, state in self._run.targets.items()
            if self._scenario_of(name).knee
            and not state.metadata.get(SWEEP_FINISHED_KEY)
        }

    def _scenario_of(self, target: str) -> Scenario:
        return self._run.scenario.with_mixes_for(target, self._run.targets)

    def estimate_remaining_s(self) -> float:
        """Estimate the seconds that the missing rounds need."""
        return sum(
            self._runner.time_estimator.remaining_sweep_duration_s(
                self._scenario_of(name), name, sweep.pending_rounds
            )
            for name, sweep in self._open_sweeps.items()
            if not self._run.targets[name].is_abandoned
        )

    @property
    def has_pending_rounds(self) -> bool:
        """Whether `run_all` would measure anything."""
        return any(
            sweep.pending_rounds and not self._run.targets[name].is_abandoned
            for name, sweep in self._open_sweeps.items()
        )

    async def run_all(self) -> None:
        """Run the missing rounds. Each target's rounds are spread over the whole sweep,
        so that drift in the machine's speed affects all targets alike.
        """
        rounds = self._run.scenario.knee.rounds if self._run.scenario.knee else 0
        for round_number in range(1, rounds + 1):
            for name, sweep in list(self._open_sweeps.items()):
                state = self._run.targets[name]
                if not sweep.pending_rounds:
                    self._finish_sweep(state)
                elif round_number in sweep.pending_rounds and not state.is_abandoned:
                    await self._start_target_and_run_round(state, round_number)
                    self._run.save_manifest()
        await self.stop_waiting_targets()

    async def can_follow_trial(self, target: StartedTarget) -> bool:
        """Return whether the first round may run on the processes of a sound trial.
        Every component must have recovered and caught up.
        """
        settings = self._run.scenario.knee
        spec = target.state.spec
        sweep = self._open_sweeps.get(spec.name)
        if settings is None or not settings.after_trial:
            return False
        if sweep is None or 1 not in sweep.pending_rounds:
            return False
        # The audit of a user's service reads only the primary.
        folder = target.running.folder
        return spec.is_remote or await wait_for_standbys(folder, self._terminal)

    async def run_first_round(self, target: StartedTarget) -> None:
        """Run the first round on the processes of a trial."""
        self._show_round(target.state, 1)
        with self._abort_sweep_on_failure(target.state.spec.name):
            await self._run_round(target, 1)

    def may_keep_running(
        self, spec: TargetSpec, idle_cores: float, has_later_trials: bool
    ) -> bool:
        """Return whether a trial's target may wait for its next round. Only nearly
        idle targets may run beside a later load that has no CPU quota, because they
        would compete with it for the same cores.
        """
        if not self._awaits_round(spec):
            return False
        idle_cores += sum(other.idle_cores for other in self._waiting_targets.values())
        if has_later_trials or not self._runner.has_quota:
            return idle_cores <= WAITING_TARGETS_CORES_MAX
        return True

    def keep_running(
        self, target: StartedTarget, idle_cores: float, exit_stack: AsyncExitStack
    ) -> None:
        """Keep a target for its next round. Closing `exit_stack` must stop it."""
        waiting = _WaitingTarget(target, idle_cores, exit_stack)
        self._waiting_targets[target.state.spec.name] = waiting

    async def stop_waiting_targets(self) -> None:
        """Stop the targets that have been kept running."""
        waiting, self._waiting_targets = self._waiting_targets, {}
        stopping = asyncio.gather(
            *(target.exit_stack.aclose() for target in waiting.values()),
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

    async def _start_target_and_run_round(
        self, state: TargetProgress, round_number: int
    ) -> None:
        await self._runner.wait_for_package_install(state.spec)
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
                        if is_empty and self._run.scenario.past_orders:
                            await preload_orders(
                                target.running, self._run.scenario, self._terminal
                            )
                        await self._run_round(target, round_number)
                    # Only rounds run now, and their quotas make idle CPU harmless.
                    may_wait = self._runner.has_quota and self._awaits_round(state.spec)
                    if is_new and may_wait:
                        self.keep_running(target, 0.0, stack.pop_all())
            except (BenchError, OSError) as error:
                await self._runner.handle_failure(state, error)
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
        except BenchError, OSError:
            self._open_sweeps.pop(target, None)
            raise

    def _target_for_round(
        self, state: TargetProgress
    ) -> AbstractAsyncContextManager[StartedTarget]:
        name = state.spec.name
        if (waiting := self._waiting_targets.get(name)) is not None:
            return nullcontext(waiting.target)
        self._runner.time_estimator.restarted.add(name)
        first_load = self._open_sweeps[name].closed_loop_scenario(
            self._run.scenario.mix_names[0]
        )
        return self._runner.start(state, first_load)

    def _awaits_round(self, spec: TargetSpec) -> bool:
        """Return whether a target has a further round that may reuse its processes."""
        settings = self._run.scenario.knee
        if settings is None or not settings.keep_running:
            return False
        if spec.is_remote or self._runner.has_cluster or self._run.scenario.sites:
            return False
        return spec.name in self._open_sweeps

    def _show_round(self, state: TargetProgress, round_number: int) -> None:
        self._show_activity(f"{state.spec.name}, load sweep round {round_number}")

    async def _run_round(self, target: StartedTarget, round_number: int) -> None:
        state = target.state
        sweep = self._open_sweeps[state.spec.name]
        state.metadata[SWEEP_FINISHED_KEY] = False
        save_target_progress(self._run.folder, state)
        with self._runner.measuring(target, is_limited=True) as plan:
            await sweep.run_round(plan, round_number)
        state.has_sweep_results = True
        if not sweep.pending_rounds:
            self._finish_sweep(state)

    def _finish_sweep(self, state: TargetProgress) -> None:
        name = state.spec.name
        loads = self._open_sweeps.pop(name).loads
        result = TargetResult(
            name,
            # It tells which losses in earlier trials were beyond the target's promise.
            descriptor=parse_descriptor(state.metadata["descriptor"], name),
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
        state.metadata[PEAKS_KEY] = {
            mix: peak.sessions_per_s
            for mix in self._run.scenario.mix_names
            if (peak := result.peak(mix))
        }
        state.metadata[SWEEP_FINISHED_KEY] = True
        save_target_progress(self._run.folder, state)
        self._terminal.activity_prefix = f"{name}, load sweep: "
        scenario = self._run.scenario
        for line in sweep_result_lines(scenario, target_throughput(scenario, result)):
            self._terminal.print_line(line)
