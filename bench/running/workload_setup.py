"""Prepares a run: tries a user's workload, and chooses the arrival rate."""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.report.fitting import describe_load_fit
from chandlery.bench.running.fitting import falls_back_to_pyevm, measure_capacity
from chandlery.bench.running.resuming import RunProgress
from chandlery.bench.running.target_runner import TargetRunner
from chandlery.bench.running.trial import check_workload
from chandlery.bench.workload.fitting import (
    highest_rate,
    plan_load_fit,
    rate_within_capacity,
)

if TYPE_CHECKING:
    from chandlery.bench.harness.loading import WorkloadFile


class WorkloadSetup:
    """The steps before the first measurement. `show_activity` labels the terminal's
    status.
    """

    def __init__(
        self,
        workload: "WorkloadFile | None",
        run: RunProgress,
        runner: TargetRunner,
        terminal: Terminal,
        show_activity: Callable[[str], None],
    ) -> None:
        self._workload = workload
        self._run = run
        self._runner = runner
        self._terminal = terminal
        self._show_activity = show_activity

    async def try_on_each_backend(self) -> None:
        """Try a user's workload on each backend, so that a mistake ends the run before
        any load. The first target needs no extra start, as its trial does the same.
        """
        first, *others = self._run.targets.values()
        backends = {first.spec.backend}
        for state in others:
            if state.spec.backend in backends or state.valid_trial_keys:
                continue
            backends.add(state.spec.backend)
            self._show_activity(f"{state.spec.name}, trying the workload")
            try:
                async with self._runner.start(state, self._run.scenario) as target:
                    await check_workload(self._runner.trial_plan(target))
                self._runner.backends_that_ran_workload.add(state.spec.backend)
            except (BenchError, OSError) as error:
                await self._runner.handle_failure(state, error)

    async def fit_load(self) -> None:
        """Choose the arrival rate for all targets, if the run has yet to do so."""
        fit = self._run.load_fit
        if fit is None or fit.sessions_per_s is not None:
            return
        rate = highest_rate(self._run.scenario)
        capacities = await self._measure_capacities()
        if all(state.is_abandoned for state in self._run.targets.values()):
            return  # No trial will run, so a resumed run can still choose.
        if capacities:
            name = min(capacities, key=capacities.__getitem__)
            rate = rate_within_capacity(rate, capacities[name])
            fit = replace(
                fit, capacity_sessions_per_s=capacities[name], measured_on=name
            )
        fit = plan_load_fit(self._run.scenario, fit, rate)
        self._run.save_load_fit(fit)
        if line := describe_load_fit(fit, self._run.scenario.workload):
            self._terminal.activity_prefix = ""
            self._terminal.print_line(line)

    async def _measure_capacities(self) -> dict[str, float]:
        """Measure each version of the user's service on its first target, and each
        chain that falls back to py-evm. A target is started only for this, so that its
        trial begins like those of the others.
        """
        capacities = {}
        measured_versions = set()
        for name, state in self._run.targets.items():
            spec = state.spec
            is_service = self._workload is not None and spec.backend == "central"
            is_slow_chain = not self._runner.has_cluster and falls_back_to_pyevm(spec)
            version = name if spec.is_remote or is_slow_chain else spec.variant
            if not (is_service or is_slow_chain) or version in measured_versions:
                continue
            # A running service is saturated only by a scenario that does so anyway.
            if state.is_abandoned or (
                spec.is_remote and self._run.scenario.knee is None
            ):
                continue
            self._show_activity(f"{name}, choosing the rate")
            try:
                async with self._runner.start(state, self._run.scenario) as target:
                    with self._runner.measuring(target, is_limited=False) as plan:
                        capacity = await measure_capacity(
                            target.running,
                            self._run.scenario,
                            self._workload,
                            plan.folder,
                            self._terminal,
                            target.setup_results if spec.is_remote else None,
                        )
            except (BenchError, OSError) as error:
                await self._runner.handle_failure(state, error)
                continue
            self._runner.remote_setups[name] = target.setup_results
            measured_versions.add(version)
            if capacity:  # If nothing succeeded, the trial reports the errors.
                capacities[name] = capacity
        return capacities
