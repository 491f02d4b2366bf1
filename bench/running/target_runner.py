"""Starts, limits and stops the targets of a run, for trials and for the load sweep.

    async with runner.start(state, scenario) as target:
        with runner.measuring(target, is_limited=True) as plan:
            await runner.run_load(replace(plan, scenario=scenario, folder=folder))

A target that cannot be started is recorded as missing, with its output, and the run
continues. The loss of a Dask worker ends the run. The measurement in progress is then
set aside as invalid, so that it never counts against the target.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from chandlery.bench.capacity.allowance import CpuLimiter
from chandlery.bench.clients.interface import SetupResult
from chandlery.bench.cluster.launch import Cluster, ClusterLauncher
from chandlery.bench.errors import StorageError
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.load.actors import WorkerLost
from chandlery.bench.load.generator import raise_open_file_limit
from chandlery.bench.progress import Terminal
from chandlery.bench.results.allowance import (
    CPU_LIMITED_BY_QUOTA,
    cpu_allowance_from_manifest,
)
from chandlery.bench.results.machine import package_versions
from chandlery.bench.running.background_install import (
    PACKAGE_INSTALL_TIMEOUT_S,
    BackgroundPackageInstall,
)
from chandlery.bench.running.planning import adapt_target_to_faults
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.running.resuming import (
    RunProgress,
    TargetProgress,
    rename_folder_as_interrupted,
    save_target_progress,
)
from chandlery.bench.running.time_estimate import RunTimeEstimator
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.remote import (
    RemoteTarget,
    apply_external_chain_settings,
    make_launcher,
)
from chandlery.bench.targets.spec import (
    TargetSpec,
    server_sizes,
)
from chandlery.bench.workload.fault_kinds import FAULT_KINDS_USING_CGROUPS
from chandlery.bench.workload.scenario import (
    Fault,
    Scenario,
)
from chandlery.common.redaction import redact_urls_in_text

if TYPE_CHECKING:
    from pathlib import Path

    from chandlery.bench.harness.loading import WorkloadFile
    from chandlery.bench.load.workers import WorkerPool

TARGET_FAILURES_MAX = 2
"""Number of failed starts or trials after which a target is abandoned."""


@dataclass(frozen=True, slots=True)
class StartedTarget:
    """A running target, with the result of the workload's setup once that has run."""

    state: TargetProgress
    running: RunningTarget
    setup_results: list[SetupResult]


class TargetRunner:
    """Provides the targets and the load generators for the measurements of one run."""

    def __init__(
        self,
        run: RunProgress,
        terminal: Terminal,
        install: BackgroundPackageInstall,
        worker_pool: "WorkerPool | None",
        cluster: Cluster | None,
        workload: "WorkloadFile | None",
    ) -> None:
        self.time_estimator = RunTimeEstimator()
        self.exit_stack = ExitStack()
        """The caller closes it when the run ends."""
        self.remote_setups: dict[str, list[SetupResult]] = {}
        """The setups on the user's running services, for their next start to reuse."""
        self.backends_that_ran_workload: set[str] = set()
        self._run = run
        self._terminal = terminal
        self._install = install
        self._worker_pool = worker_pool
        self._cluster = cluster
        self._workload = workload
        self._cpu_allowance = cpu_allowance_from_manifest(run.manifest)
        self._last_started_target = ""
        raise_open_file_limit()  # Do it now, so that all targets inherit the same.
        self._unfinished_measurement_folder: "Path | None" = None

    @property
    def has_quota(self) -> bool:
        """Whether CPU quotas enforce the run's allowance."""
        return self._cpu_allowance.method == CPU_LIMITED_BY_QUOTA

    @property
    def has_cluster(self) -> bool:
        """Whether the targets run on the hosts of a cluster."""
        return self._cluster is not None

    @asynccontextmanager
    async def start(
        self, state: TargetProgress, scenario: Scenario, faults: Sequence[Fault] = ()
    ) -> AsyncIterator[StartedTarget]:
        """Start a target for `scenario` and for injecting `faults`; stop it on exit."""
        log_folder: "Path" = self._run.folder.target_folder(state.spec.name)
        kinds = {fault.kind for fault in faults}
        # Decide from the whole scenario whether network faults are needed. All trials
        # then use the same cgroup setup, even those without network faults.
        has_cgroups = any(
            f.kind in FAULT_KINDS_USING_CGROUPS and not f.inject
            for f in self._run.scenario.faults
        )
        sites = self._run.scenario.sites
        cores = self._cpu_allowance.cores or None
        spec = adapt_target_to_faults(state.spec, faults) or state.spec
        full_spec = apply_external_chain_settings(spec, self._run.scenario.externals)
        if full_spec.has_backup is None:
            full_spec = replace(full_spec, has_backup=self._run.scenario.backups)
        launcher = (
            ClusterLauncher(
                self._cluster, spec, state.spec.name, log_folder, has_cgroups
            )
            if self._cluster is not None and not spec.is_remote
            else make_launcher(full_spec, log_folder, kinds, has_cgroups, sites, cores)
        )
        if isinstance(launcher, RemoteTarget):
            launcher.configure_funds_check(scenario, self._terminal)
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
            save_target_progress(self._run.folder, state)
            self.time_estimator.startup_durations_s[state.spec.name] = startup_s
            self._terminal.show_status(f"ready after {startup_s:.1f} s")
            yield StartedTarget(
                state, target, self.remote_setups.pop(state.spec.name, [])
            )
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
                save_target_progress(self._run.folder, state)

    def trial_plan(self, target: StartedTarget) -> TrialPlan:
        """Return the plan of a load on a target, with the run's scenario and seed."""
        return TrialPlan(
            self._run.scenario,
            self._run.seed,
            target.running,
            self._run.folder.target_folder(target.state.spec.name),
            self._terminal,
            worker_pool=self._worker_pool,
            workload=self._workload,
            setup_results=target.setup_results,
        )

    @contextmanager
    def measuring(self, target: StartedTarget, is_limited: bool) -> Iterator[TrialPlan]:
        """Pause the background installation, and yield `trial_plan`. With `is_limited`,
        its loads run under the run's CPU allowance, if there is one.
        """
        self._last_started_target = target.state.spec.name
        with self._install.pause_temporarily(), ExitStack() as stack:
            limiter = None
            if is_limited and self._cpu_allowance.method:
                cgroups = target.running.fault_tools.cgroups
                limiter = CpuLimiter(
                    self._cpu_allowance,
                    target.state.spec.size,
                    cgroups.folder if cgroups else None,
                    server_sizes(target.state.spec),
                )
                stack.enter_context(limiter)
            yield replace(self.trial_plan(target), cpu_limiter=limiter)

    async def run_load(self, plan: TrialPlan) -> None:
        """Run a load. Its samples are accepted only if all workers answer after it."""
        self._unfinished_measurement_folder = plan.folder
        await run_trial(plan)
        await self._check_workers_alive()

    async def wait_for_package_install(self, spec: TargetSpec) -> None:
        """Wait for the native executor if this target needs it, but only once."""
        needs_executor = spec.kind == "validators" and "pyevm" not in spec.options
        if not (needs_executor and self._install.is_running):
            return
        self._terminal.show_status(
            "waiting for the native executor, without which the chain is much "
            f"slower (at most {PACKAGE_INSTALL_TIMEOUT_S / 60:.0f} minutes)"
        )
        waiting_since_s = time.monotonic()
        is_built = await self._install.wait_for_exit()
        waited_s = time.monotonic() - waiting_since_s
        # The wait must not use up the time budget for repeating invalid trials.
        self._run.exclude_from_budget(waited_s)
        if self._terminal.expected_end_at_s is not None:
            self._terminal.expected_end_at_s += waited_s
        if not is_built:
            self._terminal.print_line(
                "the native executor is still building; continuing with py-evm"
            )
            # If the build ended now, later rounds would measure another executor.
            self.exit_stack.enter_context(self._install.pause_temporarily())
            self._install = BackgroundPackageInstall()
        self._run.manifest["packages"] = package_versions()

    async def handle_failure(self, state: TargetProgress, error: Exception) -> None:
        """Record an error as the target's failure, or raise it again if later trials
        would fail in the same way.
        """
        has_worked = (
            state.has_worked or state.spec.backend in self.backends_that_ran_workload
        )
        if isinstance(error, WorkloadError) and not has_worked:
            raise WorkloadError(f"{error} (on {state.spec.name})") from None
        if isinstance(error, StorageError | WorkerLost):
            raise error
        await self._check_workers_alive()
        self._record_target_failure(state, str(error))

    def _record_target_failure(self, state: TargetProgress, error: str) -> None:
        """Record that a target failed to start or to finish a trial.

        A target that has never worked is abandoned immediately. Any other target is
        abandoned after its second failure. Completed trials are kept.
        """
        error = redact_urls_in_text(error)
        state.metadata["failures"].append(error)
        if (
            not state.has_worked
            or len(state.metadata["failures"]) >= TARGET_FAILURES_MAX
        ):
            state.metadata["missing"] = error
        save_target_progress(self._run.folder, state)
        self._terminal.print_line(f"could not be measured: {error}")

    async def _check_workers_alive(self) -> None:
        """Raise WorkerLost if a worker is lost. Call this before blaming a target."""
        if self._worker_pool is not None and self._worker_pool.actors is not None:
            await self._worker_pool.actors.check_workers_alive()
        self._unfinished_measurement_folder = None

    def record_worker_loss(self, error: WorkerLost) -> None:
        """Record the loss of a worker, and set the unfinished measurement aside."""
        if (folder := self._unfinished_measurement_folder) is not None:
            rename_folder_as_interrupted(folder)
        trial = "the next trial" if folder is None else folder.name
        entry = {
            "target": self._last_started_target,
            "trial": trial,
            "reason": str(error),
        }
        if self._last_started_target:
            self._run.manifest.setdefault("lost_workers", []).append(entry)
