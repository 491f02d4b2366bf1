"""Runs all trials of a benchmark run, in order and within the run's time budget.

Each trial uses a freshly started target (see `target_runner`), and the trials of
different targets are interleaved (see `planning`). The load sweep (see `rounds`)
follows. It runs first if a trial's load is a share of the throughput that it finds.
Such a trial runs under the sweep's CPU allowance.

An INVALID trial is repeated as often as the scenario and the time budget allow, and its
samples are kept. Targets run one at a time, so that they do not compete for the
machine. The exceptions to both rules are described in `side_by_side`.

Once every target has a trial, an early report is written before the next measurement.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import (
    AsyncExitStack,
    suppress,
)
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from chandlery.bench.analysis.judging.validity import SIDE_BY_SIDE_KEY
from chandlery.bench.analysis.trial import TrialResult, analyse_trial
from chandlery.bench.clients.control import wait_for_standbys
from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.harness.mistakes import format_error_summary
from chandlery.bench.load.actors import WorkerLost
from chandlery.bench.load.generator import (
    keep_gc_pauses_short,
    use_low_latency_scheduling,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.report.early import (
    rows_not_in,
    write_early_report,
    write_early_table,
)
from chandlery.bench.results.allowance import (
    cpu_allowance_from_manifest,
)
from chandlery.bench.results.descriptor import DETECTION_TIMEOUTS_KEY
from chandlery.bench.results.document import ReportRow, as_terminal_lines
from chandlery.bench.results.folder import (
    CORES_USED_AT_IDLE_KEY,
    FIGURES_FILE,
    HEAL_FAILED_EVENT,
    RunFolder,
    to_json_data,
)
from chandlery.bench.results.history import RawTrial, read_trial
from chandlery.bench.results.records import parse_detection_timeouts
from chandlery.bench.running.background_install import (
    BackgroundPackageInstall,
)
from chandlery.bench.running.planning import (
    PlannedTrial,
    plan_run,
)
from chandlery.bench.running.preload import preload_orders
from chandlery.bench.running.resuming import (
    PEAKS_KEY,
    RunProgress,
    TargetProgress,
    resume_hint,
    save_target_progress,
)
from chandlery.bench.running.rounds import SweepRounds
from chandlery.bench.running.side_by_side import (
    Rendezvous,
    group_trials,
    may_reuse_target,
)
from chandlery.bench.running.target_runner import (
    StartedTarget,
    TargetRunner,
)
from chandlery.bench.running.trial_progress import trial_progress_line
from chandlery.bench.running.workload_setup import WorkloadSetup
from chandlery.bench.targets.sinks import open_sinks
from chandlery.bench.targets.spec import (
    TargetSpec,
)
from chandlery.bench.workload.scenario import (
    Scenario,
    mix_of_load,
    session_rate_for_load,
)
from chandlery.common.redaction import format_redacted_error

if TYPE_CHECKING:
    from chandlery.bench.cluster.launch import Cluster
    from chandlery.bench.harness.loading import WorkloadFile
    from chandlery.bench.load.workers import WorkerPool


class Campaign:
    """A benchmark run in progress.

    If `worker_pool` is set, its worker processes generate the load. If `cluster` is
    set, the targets run on its hosts. `background_install` is a background
    installation, which is paused while a target is measured. `workload` is the user's
    workload, if there is one. `is_early_report_wanted` asks for one report while the
    run is still going on.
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
        self.worker_pool: "WorkerPool | None" = None
        self.cluster: "Cluster | None" = None
        self.workload: "WorkloadFile | None" = None
        self.is_early_report_wanted = False
        self._run = RunProgress(scenario, specs, folder, manifest)
        self._terminal = terminal
        self._shown_rows: list[ReportRow] = []
        self._planned_trials = plan_run(self._run.scenario, specs, self._run.seed)
        self._kept_targets: dict[str, tuple[StartedTarget, AsyncExitStack]] = {}
        """The targets that await their next trial, with what stops them."""
        # `run` creates these, because the attributes above are set until then.
        self._runner: TargetRunner
        self._rounds: SweepRounds
        if all(map(self._attempt_count, self._planned_trials)):
            # This run is being resumed, and every trial has been attempted. Only
            # invalid trials are left to repeat, so restart the time budget.
            self._run.exclude_from_budget(self._run.elapsed_s)

    def save_manifest(self) -> None:
        """Update the elapsed time in the run's manifest, and write the manifest."""
        self._run.save_manifest()

    async def run(self) -> None:
        """Run all trials and load sweeps that have not been completed yet."""
        self._runner = TargetRunner(
            self._run,
            self._terminal,
            self.background_install,
            self.worker_pool,
            self.cluster,
            self.workload,
        )
        self._rounds = SweepRounds(
            self._run, self._runner, self._terminal, self._show_activity
        )
        actors = self.worker_pool.actors if self.worker_pool is not None else None
        self._run.manifest["is_finished"] = False
        try:
            self._run.save_manifest()
            # This file marks a run that has stopped, and resuming outdates it.
            (self._run.folder.path / FIGURES_FILE).unlink(missing_ok=True)
            async with AsyncExitStack() as stack:
                stack.enter_context(self._runner.exit_stack)
                stack.push_async_callback(self._rounds.stop_waiting_targets)
                stack.push_async_callback(self._stop_kept_targets)
                if actors is not None:
                    await stack.enter_async_context(actors.cancel_on_worker_loss())
                await stack.enter_async_context(open_sinks(self._declared_env_values()))
                await self._set_up_workload()
                await self._run_measurements()
                self._run.manifest["is_finished"] = True
        except WorkerLost as error:
            self._runner.record_worker_loss(error)
            raise
        except asyncio.CancelledError:
            self._terminal.activity_prefix = ""
            hint = resume_hint(self._run.folder.path)
            self._terminal.print_line(
                f"interrupted; the results so far are kept. {hint}"
            )
            raise
        finally:
            self._terminal.activity_prefix = ""
            # Ignore a failed save, such as on a full disk. The manifest was already
            # saved after the last trial.
            with suppress(StorageError):
                self._run.save_manifest()

    def _declared_env_values(self) -> list[str]:
        applications = (state.spec.application for state in self._run.targets.values())
        return [value for one in applications if one for value in one.env.values()]

    async def _set_up_workload(self) -> None:
        setup = WorkloadSetup(
            self.workload, self._run, self._runner, self._terminal, self._show_activity
        )
        if self.workload is not None:
            await setup.try_on_each_backend()
        requested = self._run.scenario
        await setup.fit_load()
        if self._run.scenario is not requested:
            specs = [state.spec for state in self._run.targets.values()]
            self._planned_trials = plan_run(self._run.scenario, specs, self._run.seed)
            self._rounds.plan()

    async def _run_measurements(self) -> None:
        if self._run.scenario.has_relative_load:
            self._report_missing_allowance()
            await self._rounds.run_all()
        last_by_key = {trial.key: trial for trial in self._planned_trials}
        for trials in self._trial_groups():
            await self._repeat_trials_until_valid(trials)
            self._run.save_manifest()
            is_row_complete = trials[-1] is last_by_key[trials[-1].key]
            # Other runs have too many samples to analyse them again for each row.
            if is_row_complete and self._run.scenario.trials.side_by_side:
                await self._show_new_rows()
        await self._stop_kept_targets()
        if self._rounds.has_pending_rounds:
            await self._write_early_report_if_due()
        await self._rounds.run_all()

    async def _stop_kept_targets(self) -> None:
        async with AsyncExitStack() as stack:
            while self._kept_targets:
                stack.push_async_exit(self._kept_targets.popitem()[1][1])

    async def _write_early_report_if_due(self) -> None:
        """Write the early report if every target has a trial or has been abandoned.
        Call this only before a measurement, which must not start until it returns.
        """
        targets = self._run.targets.values()
        if not self.is_early_report_wanted or not all(
            state.trials or state.is_abandoned for state in targets
        ):
            return
        self.is_early_report_wanted = False
        self._run.save_manifest()
        self._terminal.activity_prefix = ""
        try:
            page = await asyncio.to_thread(write_early_report, self._run.folder)
            line = f"early report: {page.resolve()}"
        except Exception as error:  # No page is worth the remaining measurements.
            line = f"no early report: {format_redacted_error(error)}"
        self._terminal.print_line(f"{line} (the run continues)")

    async def _show_new_rows(self) -> None:
        """Print the rows that the report's first table has gained."""
        try:
            table = await asyncio.to_thread(write_early_table, self._run.folder)
            rows = rows_not_in(self._shown_rows, table.rows)
            self._shown_rows += rows
            lines = as_terminal_lines([replace(table, rows=rows)])
        except Exception as error:  # No table is worth the remaining measurements.
            lines = [f"no early table: {format_redacted_error(error)}"]
        self._terminal.activity_prefix = ""
        if lines:
            self._terminal.print_line("\n".join(["measured:", *lines]))

    def _report_missing_allowance(self) -> None:
        allowance = cpu_allowance_from_manifest(self._run.manifest)
        if not allowance.method:
            self._terminal.activity_prefix = ""
            self._terminal.print_line(
                f"No server's CPU is limited: {allowance.reason}. Trials "
                "run at a share of what each target reaches without a limit, and the "
                "survivors of a fault may use the CPU that the failed server frees."
            )

    # The trials

    def _attempt_count(self, trial: PlannedTrial) -> int:
        state = self._run.targets[trial.target]
        return state.attempt_count_by_trial.get(trial.key, 0)

    def _trial_groups(self) -> list[list[PlannedTrial]]:
        if self.cluster is not None:
            return [[trial] for trial in self._planned_trials]
        specs = [state.spec for state in self._run.targets.values()]
        return group_trials(self._run.scenario, specs, self._planned_trials)

    def _is_due(self, trial: PlannedTrial) -> bool:
        state = self._run.targets[trial.target]
        return (
            trial.key not in state.valid_trial_keys
            and self._attempt_count(trial) <= self._run.scenario.validity.reruns_max
            and not state.is_abandoned
            and self._has_rate_for_trial(trial)
            and self._has_time_for_trial(trial)
        )

    async def _repeat_trials_until_valid(self, trials: Sequence[PlannedTrial]) -> None:
        """Run a group of trials, and repeat the invalid ones while time allows."""
        while trials := [*filter(self._is_due, trials)]:
            await self._write_early_report_if_due()
            retries = filter(self._attempt_count, trials)
            retry_s = max(map(self._expected_trial_duration_s, retries), default=0.0)
            self._show_trials(trials, retry_s)
            for trial in trials:
                spec = self._run.targets[trial.target].spec
                await self._runner.wait_for_package_install(spec)
            await self._run_together(trials)

    async def _run_together(self, trials: Sequence[PlannedTrial]) -> None:
        start, end = (Rendezvous(trial.target for trial in trials) for _ in range(2))

        async def run(trial: PlannedTrial) -> None:
            try:
                await self._run_trial(trial, start, end, is_shared=len(trials) > 1)
            except (BenchError, OSError) as error:
                self._show_trials([trial])
                state = self._run.targets[trial.target]
                await self._runner.handle_failure(state, error)
                self._show_trials(trials)
            finally:
                start.leave(trial.target)
                end.leave(trial.target)

        if len(trials) == 1:
            return await run(trials[0])
        # Each load restores the settings that it found, and they may end in any order.
        with keep_gc_pauses_short(), use_low_latency_scheduling():
            try:
                async with asyncio.TaskGroup() as group:
                    for trial in trials:
                        group.create_task(run(trial))
            except BaseExceptionGroup as errors:
                raise errors.exceptions[0] from None

    def _show_trials(self, trials: Sequence[PlannedTrial], extra_s: float = 0) -> None:
        first, planned = trials[0], self._planned_trials
        targets = f"{len(trials)} targets:" if trials[1:] else first.target
        label = f"{planned.index(first) + 1}/{len(planned)} {targets}"
        if len(planned) > len(self._run.targets):
            label += f" {first.label}"
        self._show_activity(label, extra_s)

    def _peak_sessions_per_s(self, trial: PlannedTrial) -> float | None:
        """Return the peak that the target's sweep found for the trial's sessions."""
        metadata = self._run.targets[trial.target].metadata
        peaks: dict[str | None, float] = metadata.get(PEAKS_KEY, {})
        return peaks.get(mix_of_load(self._run.scenario, trial.load_level))

    def _raise_peak_to_goodput(
        self, trial: PlannedTrial, scenario: Scenario, result: TrialResult
    ) -> None:
        """Base later overloads on the best goodput that the target has shown."""
        load, orders_per_session = trial.load_level, scenario.orders_per_session
        is_overload = (load.of_peak or 0) >= 1 and not load.trace
        if orders_per_session and is_overload and result.is_valid:
            state = self._run.targets[trial.target]
            peaks = state.metadata[PEAKS_KEY]
            mix = mix_of_load(self._run.scenario, load)
            served_per_s = result.goodput_orders_per_s / orders_per_session
            peaks[mix] = max(peaks[mix], served_per_s)
            save_target_progress(self._run.folder, state)

    def _has_rate_for_trial(self, trial: PlannedTrial) -> bool:
        """Skip a trial whose rate needs a result that the sweep did not find."""
        state = self._run.targets[trial.target]
        if trial.load_level.of_knee and not state.metadata.get("knee_sessions_per_s"):
            self._skip_trial(trial, "the sweep found no sustained rate")
            return False
        if trial.load_level.of_peak and not self._peak_sessions_per_s(trial):
            self._skip_trial(trial, "the sweep found no peak")
            return False
        return True

    async def _run_trial(
        self, trial: PlannedTrial, start: Rendezvous, end: Rendezvous, is_shared: bool
    ) -> None:
        state = self._run.targets[trial.target]
        load = trial.load_level
        knee = state.metadata.get("knee_sessions_per_s")
        rate = session_rate_for_load(load, knee, self._peak_sessions_per_s(trial))
        scenario = trial.scenario(self._run.scenario, rate)
        began_s = time.monotonic()
        async with AsyncExitStack() as stack:
            if trial.target in self._kept_targets:
                target, stopping = self._kept_targets.pop(trial.target)
                stack.push_async_exit(stopping)
            else:
                target = await stack.enter_async_context(
                    self._runner.start(state, scenario, scenario.faults)
                )
                if scenario.past_orders and not state.spec.is_remote:
                    await preload_orders(target.running, scenario, self._terminal)
            state.last_trial_number += 1
            folder = self._run.folder.trial_folder(
                trial.target, state.last_trial_number
            )
            metadata = self._trial_metadata(trial, target, rate)
            with self._runner.measuring(target, is_limited=load.is_relative) as plan:
                plan = replace(plan, scenario=scenario, seed=trial.seed, folder=folder)
                plan = replace(plan, before_load=partial(start.wait, trial.target))
                if is_shared:  # A pool of generators runs only one load at a time.
                    plan = replace(plan, worker_pool=None)
                    metadata[SIDE_BY_SIDE_KEY] = True
                await self._runner.run_load(replace(plan, metadata=metadata))
                await end.wait(trial.target)
            self._runner.time_estimator.record_trial(
                trial.target,
                scenario.phases.expected_duration_s,
                time.monotonic() - began_s,
            )
            raw = read_trial(folder)
            self._show_trials([trial])
            result = self._record_trial(state, raw, scenario)
            self._raise_peak_to_goodput(trial, scenario, result)
            is_separate = load.name in self._run.scenario.fault_trial_names
            is_sound = result.is_valid and result.passes_all_checks
            if (
                is_sound
                and is_shared
                and result.order_verdict is not None
                and not raw.list_reasons_for_event("not_recovered")
                and may_reuse_target(self._run.scenario, self._trial_groups(), trial)
                and await wait_for_standbys(target.running.folder, self._terminal)
            ):
                self._kept_targets[trial.target] = target, stack.pop_all()
            elif (
                is_sound
                and not is_separate
                and await self._rounds.can_follow_trial(target)
            ):
                idle_cores = raw.typed_metadata.provisioning.get(CORES_USED_AT_IDLE_KEY)
                if idle_cores is not None and self._may_keep_running(trial, idle_cores):
                    # Its first round needs no new start, so the other trials go first.
                    self._rounds.keep_running(target, idle_cores, stack.pop_all())
                else:
                    await self._write_early_report_if_due()
                    await self._rounds.run_first_round(target)

    def _trial_metadata(
        self, trial: PlannedTrial, target: StartedTarget, rate: float | None
    ) -> dict[str, Any]:
        detection = target.running.descriptor.software.get(DETECTION_TIMEOUTS_KEY)
        metadata = {
            "load_name": trial.load_level.name,
            "repetition": trial.repetition,
            "sessions_per_s": rate,
            "with_fault": trial.has_fault,
            "timeouts": to_json_data(parse_detection_timeouts(detection or "")),
        }
        if trial.load_level.of_peak is not None:
            metadata["of_peak"] = trial.load_level.of_peak
            metadata["peak_sessions_per_s"] = self._peak_sessions_per_s(trial)
        return metadata

    def _record_trial(
        self, state: TargetProgress, raw: RawTrial, scenario: Scenario
    ) -> TrialResult:
        """Analyse a finished trial, count the attempt, and print its result."""
        result = analyse_trial(raw, scenario, state.last_trial_number)
        state.record_attempt(result)
        self._runner.backends_that_ran_workload.add(state.spec.backend)
        reasons = "; ".join(
            check.result_sentence
            for check in result.validity_checks
            if not check.passes
        )
        self._terminal.print_line(
            f"INVALID: {reasons}" if reasons else trial_progress_line(result)
        )
        if self.workload is not None and (line := format_error_summary(raw.records)):
            self._terminal.print_line(line)
        if raw.list_reasons_for_event(HEAL_FAILED_EVENT):
            state.metadata["missing"] = "its fault may not be healed"
            save_target_progress(self._run.folder, state)
        return result

    def _may_keep_running(self, trial: PlannedTrial, idle_cores: float) -> bool:
        later = self._planned_trials[self._planned_trials.index(trial) + 1 :]
        if any(other.target == trial.target for other in later):
            return False
        spec = self._run.targets[trial.target].spec
        return self._rounds.may_keep_running(spec, idle_cores, bool(later))

    # The time budget

    def _has_time_for_trial(self, trial: PlannedTrial) -> bool:
        """Return whether a trial may run within the time budget. The first trial of
        each load and target ignores the budget, so that no target is skipped.
        """
        attempts = self._attempt_count(trial)
        if attempts == 0 and trial.repetition == 1:
            return True
        needed_s = self._expected_trial_duration_s(trial)
        if attempts:
            # Retry a trial only if that leaves time for all trials that have not run
            # yet.
            needed_s += self._estimate_remaining_run_s()
        if self._run.elapsed_s + needed_s <= self._run.scenario.time_budget_s:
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
        self._run.manifest["left_out"].append(entry)
        self._terminal.activity_prefix = f"{trial.target} {trial.label}: "
        self._terminal.print_line(f"skipped, because {reason}")

    def _estimate_remaining_run_s(self) -> float:
        """Estimate the seconds needed for the remaining trials and sweeps."""
        return self._rounds.estimate_remaining_s() + sum(
            max(
                0.0
                if self._attempt_count(trial)
                or self._run.targets[trial.target].is_abandoned
                else self._expected_trial_duration_s(trial)
                for trial in trials
            )
            for trials in self._trial_groups()
        )

    def _expected_trial_duration_s(self, trial: PlannedTrial) -> float:
        load_s = trial.scenario(self._run.scenario).phases.expected_duration_s
        return self._runner.time_estimator.expected_trial_duration_s(
            trial.target, load_s
        )

    def _show_activity(self, label: str, extra_s: float = 0.0) -> None:
        remaining_s = self._estimate_remaining_run_s() + extra_s
        self._terminal.expected_end_at_s = time.monotonic() + remaining_s
        self._terminal.activity_prefix = f"{label}: "
