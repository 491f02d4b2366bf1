"""Chooses the workload and the load of `chandlery bench spof` and `bench cost`."""

import argparse
import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from chandlery.bench.analysis.audit.answers import wrong_answers_reason
from chandlery.bench.analysis.run import read_manifest_and_scenario
from chandlery.bench.commands.workload_options import (
    ChosenWorkload,
    WorkloadOptions,
    apply_workload_to_targets,
    load_chosen_workload,
    load_stored_workload,
    targets_for_variants,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import compile_contracts
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.progress import Terminal
from chandlery.bench.report.fitting import describe_load_fit
from chandlery.bench.results.folder import HISTORY_FILE, RunFolder, flush_files
from chandlery.bench.results.records import Manifest
from chandlery.bench.results.samples import iterate_records
from chandlery.bench.running.fitting import CAPACITY_FOLDER, measure_capacity
from chandlery.bench.running.preparing import prepare_with_progress
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    UserLoad,
    run_event_loop,
    steady_scenario,
)
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.programs import check_platform
from chandlery.bench.targets.spec import TargetSpec, parse_local_targets
from chandlery.bench.workload.fitting import LoadFit, rate_within_capacity
from chandlery.bench.workload.scenario import Scenario, SessionKind
from chandlery.common.commands import ExitCode


@dataclass(frozen=True, slots=True)
class SteadyTargets:
    """The targets of a command, and what they run."""

    specs: Sequence[TargetSpec]
    workload: ChosenWorkload | None
    """None stands for the built-in shop."""
    run_scenario: Scenario | None
    """The scenario of the run that `--into` names."""
    run_fit: LoadFit | None
    has_equal_weights: bool

    def user_load(self, spec: TargetSpec) -> UserLoad | None:
        """Return the load of the user's workload on a target, if there is one."""
        if self.workload is None:
            return None
        file = self.workload.loaded_file
        sessions = tuple(
            SessionKind(operation.name, operation.weight, (operation.name,))
            for operation in file.workload_profile.operations
        )
        customers = None
        if self.run_scenario is not None:
            sessions = self.run_scenario.sessions
            customers = self.run_scenario.customers
        if self.has_equal_weights:
            sessions = tuple(replace(kind, weight=1.0) for kind in sessions)
        return UserLoad(spec, file, sessions, customers)

    def fit_rate(self, rate: float, folder: Path, terminal: Terminal) -> float:
        """Return a default rate, lowered if it would overload the user's service.
        Raises BenchError if the service gives a wrong answer meanwhile.
        """
        if self.workload is None:
            return rate
        if (fit := self.run_fit) and fit.is_lowered and fit.sessions_per_s:
            rate = min(rate, fit.sessions_per_s)
            # A slow operation that was rare in the run may now overload the service.
            if not self._changes_run_weights():
                return rate
        capacities = {}
        measured_variants = set()
        for spec in self.specs:
            if spec.backend != "central" or spec.variant in measured_variants:
                continue
            terminal.activity_prefix = f"{spec.name}, choosing the rate: "
            plan = SteadyLoadPlan(
                spec.text, folder / spec.name, 0.0, rate, user_load=self.user_load(spec)
            )
            history = plan.folder / CAPACITY_FOLDER / HISTORY_FILE
            history.unlink(missing_ok=True)  # An earlier command may have left one.
            capacity = run_event_loop(_start_and_measure(plan, terminal))
            if reason := wrong_answers_reason(iterate_records(history)):
                raise BenchError(f"{spec.name} gave {reason}", ExitCode.CHECK_FAILED)
            if capacity:
                capacities[spec.name] = capacity
                measured_variants.add(spec.variant)
        terminal.activity_prefix = ""
        if not capacities:
            return rate
        name = min(capacities, key=capacities.__getitem__)
        chosen = rate_within_capacity(rate, capacities[name])
        fit = LoadFit((), chosen, chosen < rate, capacities[name], name)
        if line := describe_load_fit(fit, self.workload.loaded_file.workload_profile):
            terminal.print_line(line)
        return chosen

    def _changes_run_weights(self) -> bool:
        sessions = self.run_scenario.sessions if self.run_scenario else ()
        return self.has_equal_weights and len({kind.weight for kind in sessions}) > 1


def choose_steady_targets(
    arguments: argparse.Namespace, terminal: Terminal, has_equal_weights: bool = False
) -> SteadyTargets:
    """Return the targets with the workload of `--into`, or else that of `--workload`.
    Raises BenchError if the two differ, or if a target cannot run the workload.
    """
    options = WorkloadOptions.from_arguments(arguments)
    specs = parse_local_targets(targets_for_variants(arguments.targets, options))
    check_platform(specs)
    scenario = fit = None
    if arguments.into is None:
        workload = load_chosen_workload(options)
    else:
        run = RunFolder.open(arguments.into).path
        manifest, scenario = read_manifest_and_scenario(run)
        fit = Manifest.from_json(manifest).load_fit
        workload = load_stored_workload(
            scenario.workload, manifest, run, options, terminal.print_line
        )
    specs = apply_workload_to_targets(specs, workload)
    if workload is not None and any(spec.backend == "chain" for spec in specs):
        compile_contracts(workload.loaded_file.source)
    return SteadyTargets(specs, workload, scenario, fit, has_equal_weights)


async def _start_and_measure(plan: SteadyLoadPlan, terminal: Terminal) -> float:
    """Return a target's capacity, or 0 if it could not be measured."""
    assert plan.user_load is not None, "the shop's load is not fitted"
    plan.folder.mkdir(parents=True, exist_ok=True)
    launcher = Launcher(plan.user_load.spec, plan.folder)
    try:
        await prepare_with_progress(launcher.prepare, terminal)
        terminal("starting")
        target = await launcher.start()
        return await measure_capacity(
            target,
            steady_scenario(plan),
            plan.user_load.workload,
            plan.folder,
            terminal,
        )
    except WorkloadError:
        raise  # Every target would fail in the same way.
    except (BenchError, OSError) as error:
        terminal.print_line(f"could not be measured: {error}")
        return 0.0
    finally:
        await launcher.stop()
        await asyncio.to_thread(flush_files, plan.folder)
