"""Plans the trials of a run: which there are, in which order, and with which seeds."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.targets.spec import (
    TargetSpec,
    distinct_component_roles,
    spec_with_detection_timeout,
    target_roles_by_component,
)
from chandlery.bench.workload.fault_kinds import MISTAKEN_WRITE_FAULT
from chandlery.bench.workload.scenario import (
    DEFAULT_LOAD_LEVEL,
    Fault,
    LoadLevel,
    Scenario,
    derive_scenario_for_trial,
    faults_for_target,
    get_load_levels,
    load_level_named,
)

SEED_GAP_BETWEEN_LOAD_LEVELS = 10_000
TrialKey = tuple[str, int]  # A trial's load name and repetition number.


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

    @property
    def label(self) -> str:
        """The load and repetition, as progress lines show them."""
        level = self.load_level
        name = "trial" if level == DEFAULT_LOAD_LEVEL else level.name
        return f"{name} {self.repetition}"

    def scenario(self, whole: Scenario, rate: float | None = None) -> Scenario:
        """Return the scenario of this trial."""
        return derive_scenario_for_trial(
            whole, self.target, rate, self.has_fault, self.load_level.name
        )


def plan_run(
    scenario: Scenario, specs: Sequence[TargetSpec], seed: int
) -> list[PlannedTrial]:
    """Return the trials of a run's loads and faults, in the order in which they run."""
    trials = plan_trials(scenario, [spec.name for spec in specs], seed)
    trials += plan_fault_trials(scenario, specs, seed)
    if len(trials) > len(specs):
        return trials
    is_chain = {spec.name: spec.kind == "validators" for spec in specs}
    return reorder_for_early_comparison(trials, is_chain)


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
                is_limited = scenario.is_first_load_only(target, targets)
                if is_limited and number:
                    continue
                has_fault = with_fault and not is_limited
                plan.append(
                    PlannedTrial(target, load, repetition, has_fault, trial_seed)
                )
    return plan


def plan_fault_trials(
    scenario: Scenario, specs: Sequence[TargetSpec], seed: int
) -> list[PlannedTrial]:
    """Plan the extra trials for faults whose `trial` field is set.

    A target gets such a trial only if the trial's faults apply to that target.
    """
    trials = []
    texts = tuple(spec.text for spec in specs)
    has_own_targets = texts in (scenario.targets, scenario.main_targets)
    specs = [s for s in specs if not scenario.is_first_load_only(s.name, texts)]
    for number, name in enumerate(
        scenario.fault_trial_names, len(get_load_levels(scenario))
    ):
        load = load_level_named(scenario, name)
        trial_seed = seed + number * SEED_GAP_BETWEEN_LOAD_LEVELS
        for spec in specs:
            faults = faults_for_target(scenario, spec.name, name)
            if has_own_targets and all(spec.name in f.skip_targets for f in faults):
                continue
            # Only the shop's contract has a known mistake for its owner to make.
            is_own_contract = spec.backend == "chain" and spec.application is not None
            if is_own_contract and any(f.kind == MISTAKEN_WRITE_FAULT for f in faults):
                continue
            roles = set(distinct_component_roles([target_roles_by_component(spec)]))
            is_affected = any(
                f.site or f.inject or f.matches_any_role(roles) for f in faults
            )
            if is_affected and adapt_target_to_faults(spec, faults) is not None:
                trials += [
                    PlannedTrial(spec.name, load, index + 1, True, trial_seed + index)
                    for index in range(max(fault.repeats for fault in faults))
                ]
    return sorted(trials, key=lambda trial: trial.repetition)


def adapt_target_to_faults(
    spec: TargetSpec, faults: Sequence[Fault]
) -> TargetSpec | None:
    """Return the target with the faults' detection timeout, or None if it has none."""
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
