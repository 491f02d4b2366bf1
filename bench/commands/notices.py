"""Says before a run what it will do to external targets, and what it leaves out."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from chandlery.bench.results.document import join_with_and
from chandlery.bench.running.planning import plan_fault_trials
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.reading import user_setting_names
from chandlery.bench.workload.scenario import Fault, Scenario, faults_for_target
from chandlery.bench.workload.settings import fill_in_scenario_defaults
from chandlery.common.documents import parse_toml, read_text


def describe_external_targets(
    scenario: Scenario, specs: Sequence[TargetSpec]
) -> Iterator[str]:
    """Yield a line for each target that the user runs, with the harm that it faces."""
    for name in (spec.name for spec in specs if spec.is_remote):
        faults = [fault for fault in _faults_of(scenario, name) if fault.targets]
        harm = [*dict.fromkeys(f"the fault {fault.kind}" for fault in faults)]
        if scenario.knee is not None:
            harm.append("load until it is saturated")
        if harm:
            yield f"{name} is external; as requested, it gets {join_with_and(harm)}"
        else:
            yield f"{name} is external, so it is neither broken nor saturated"


def find_unmet_requests(
    scenario: Scenario, path: Path, specs: Sequence[TargetSpec], is_cluster: bool
) -> Iterator[str]:
    """Yield what the file at `path` asks for, but a run of `scenario` will not do."""
    asked = fill_in_scenario_defaults(parse_toml(read_text(path), path.name), path.name)
    if "knee" in asked and scenario.knee is None:
        yield "the load sweep, which saturates external targets only with your [knee]"
    kinds = {fault["kind"] for fault in asked.get("fault", ())}
    if dropped := sorted(kinds - {fault.kind for fault in scenario.faults}):
        yield f"{join_with_and(dropped)}, which cannot be injected with this workload"
    if len(asked.get("load", ())) > len(scenario.loads):
        yield "a [[load]] of operations of a kind that the workload lacks"
    if scenario.backups and is_cluster:
        yield "backups, which targets on a cluster lack"
    planned = {
        (t.target, t.load_level.name) for t in plan_fault_trials(scenario, specs, 0)
    }
    # A shipped scenario gives each of its own targets the trials that suit it.
    is_as_shipped = not (user_setting_names(path) or any(s.application for s in specs))
    if is_as_shipped and scenario.has_own_targets(spec.name for spec in specs):
        return
    for spec in specs:
        faults = _faults_of(scenario, spec.name)
        trials = dict.fromkeys(
            f"'{fault.trial}'"
            for fault in faults
            if fault.trial and (spec.name, fault.trial) not in planned
        )
        if trials:
            yield f"the fault trials {join_with_and([*trials])} on {spec.name}"
        if not spec.is_remote:
            continue
        if any(not fault.targets for fault in faults):
            yield f"faults on {spec.name}, unless their `targets` name it"
        for setting in ("past_orders", "backups"):
            if getattr(scenario, setting):
                yield f"`{setting}` on {spec.name}, which is external"


def _faults_of(scenario: Scenario, target: str) -> list[Fault]:
    trials = ("", *scenario.fault_trial_names)
    return [f for trial in trials for f in faults_for_target(scenario, target, trial)]
