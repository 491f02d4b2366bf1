"""Collects the CPU that a run's targets used, and the costs stored with the run."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.costs.demand import CostResult, Prices, load_run_costs
from chandlery.bench.analysis.costs.resources import ComponentResourceUsage
from chandlery.bench.analysis.metrics import metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup


@dataclass(frozen=True, slots=True)
class TargetUsage:
    """One target's resource use at the first load. Cores and the block interval are
    medians over the trials, and None if they are unknown.
    """

    name: str
    components: Sequence[ComponentResourceUsage] | None
    """The use of each component in the first trial."""
    target_cores: float | None
    generator_cores: float | None
    other_cores: float | None
    block_interval_s: float | None


@dataclass(frozen=True, slots=True)
class CostFindings:
    """The part of a run's findings on resources and prices."""

    run: RunSetup
    targets: Sequence[TargetUsage]
    central_cpu_ms_per_request: float | None
    """The CPU time that one more request costs the centralized targets."""
    priced: Sequence[CostResult]
    """The results that `bench cost` stored in the run's folder."""
    prices: Prices | None


def analyse_cost(result: RunResult, run: RunSetup) -> CostFindings:
    """Compute a run's findings on resources and prices."""
    return CostFindings(
        run,
        [_usage(t, result.load_level_names[0]) for t in result.measured_targets],
        _central_cpu_ms_per_request(result),
        *load_run_costs(result.folder),
    )


def _usage(target: TargetResult, load: str) -> TargetUsage:
    trials = target.valid_trials_at(load) or [target.representative_trial]
    usage = trials[0].resource_usage
    loads = [trial.machine_load for trial in trials]
    blocks = filter(None, (trial.block_statistics for trial in trials))
    return TargetUsage(
        name=target.name,
        components=usage.components if usage else None,
        target_cores=known_median(one.cores_used_by_target for one in loads),
        generator_cores=known_median(one.cores_used_by_load_generator for one in loads),
        other_cores=known_median(one.cores_used_by_other_programs for one in loads),
        block_interval_s=known_median(one.median_interval_s for one in blocks),
    )


def _central_cpu_ms_per_request(result: RunResult) -> float | None:
    trials = [
        trial
        for target in result.targets
        if target.descriptor and target.descriptor.world == "central"
        for trial in target.valid_trials_at(result.load_level_names[0])
    ]
    values_ms = metric_values(trials, result.metrics["cpu_ms_per_additional_order"])
    if not values_ms:
        return None
    scenario = result.scenario
    return (
        median(values_ms) * scenario.orders_per_session / scenario.requests_per_session
    )
