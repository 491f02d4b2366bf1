"""Computes a run's findings on its regions, from the results of each trial's sites."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.results.folder import LINKS_DELAYED_PER_PACKET


@dataclass(frozen=True, slots=True)
class RegionLatency:
    """One target's median latencies at the first load for the clients of one region,
    and their sessions after the faults of all trials.
    """

    page_p50_ms: float | None
    read_p50_ms: float | None
    order_p50_ms: float | None
    sessions_after_fault: int | None
    """It is None if the target had no fault."""
    sessions_served_after_fault: int


@dataclass(frozen=True, slots=True)
class Regions:
    """A run's findings on its regions."""

    run: RunSetup
    latencies: Mapping[str, Sequence[RegionLatency]]
    """Each measured target's results, in the order of the scenario's sites."""
    is_delayed_per_packet: bool
    """Whether the delay applied to real packets in every trial, and not in a relay."""


def analyse_regions(result: RunResult, run: RunSetup) -> Regions:
    """Compute a run's findings on its regions."""
    sites = range(len(result.scenario.sites))
    load = result.load_level_names[0]
    targets = result.measured_targets
    return Regions(
        run,
        {t.name: [_region_latency(t, load, site) for site in sites] for t in targets},
        all(
            trial.typed_metadata.links == LINKS_DELAYED_PER_PACKET
            for target in targets
            for trial in target.trials
        ),
    )


def _region_latency(target: TargetResult, load: str, site: int) -> RegionLatency:
    trials = target.valid_trials_at(load) or [target.representative_trial]
    quiet = [trial.site_results[site] for trial in trials if trial.site_results]
    faulted = [t.site_results[site] for t in target.fault_trials if t.site_results]
    return RegionLatency(
        known_median(one.page_p50_ms for one in quiet),
        known_median(one.read_p50_ms for one in quiet),
        known_median(one.order_p50_ms for one in quiet),
        sum(one.sessions_after_fault for one in faulted) if faulted else None,
        sum(one.sessions_served_after_fault for one in faulted),
    )
