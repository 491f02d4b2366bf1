"""Computes a run's findings on throughput: peaks, sustained rates and scaling.

    throughput = findings_of(result).throughput
    for target in throughput.targets.values():
        print(target.name, target.peak and target.peak.orders_per_s)

If no peak was counted, the highest sustained rate takes its place.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.statistics import known_median
from chandlery.bench.analysis.headline import (
    figure_of_peak,
    throughput_ranking_obstacle,
)
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.throughput.peak import Peak, PeakRound
from chandlery.bench.analysis.throughput.projection import (
    CapacityProjection,
    ProjectionAccuracy,
    check_projection_accuracy,
    largest_projection_errors,
    project_architectures,
)
from chandlery.bench.analysis.throughput.scaling import (
    ScalingStep,
    is_mix_skipped,
    scaling_steps,
    session_rate_figure,
)
from chandlery.bench.analysis.throughput.sweep import (
    STRICT_LATENCY_LIMIT_MS,
    MaxSustainedThroughput,
    ProbeResult,
    ServerLoad,
    busiest_server,
    capacity_from_probes,
    count_passes_minus_failures,
    probes_by_rate,
    why_rate_is_inconclusive,
)
from chandlery.bench.workload.scenario import Scenario


@dataclass(frozen=True, slots=True)
class TopRate:
    """A target's peak under one mix, or else its highest sustained rate.

    The spread is the uncertainty of a peak, or else reaches the first missed rate.
    """

    figure: Figure
    sessions_per_s: float
    session_spread: tuple[float, float]
    bottleneck: ServerLoad | None


class SweepStep(NamedTuple):
    """One open-loop step. A missed one is invalid if it has a `disturbance`."""

    sessions_per_s: float
    orders_per_s: float
    p50_ms: float | None
    tail_ms: float | None
    generator_cpu_share: float | None
    busiest_server: ServerLoad | None
    reasons_not_sustained: Sequence[str]
    disturbance: str


class SweepPoint(NamedTuple):
    """The medians of the valid probes at one rate."""

    orders_per_s: float
    p50_ms: float | None
    tail_ms: float | None
    is_sustained: bool


@dataclass(frozen=True, slots=True)
class TargetThroughput:
    """What the load sweep showed about one target."""

    name: str
    no_figure_reason: str
    is_counted: bool
    """Whether the sweep began to count peaks."""
    rounds: Sequence[PeakRound]
    probes: Sequence[SweepStep]
    peak: Peak | None
    """The peak under the main mix."""
    peaks: Mapping[str, Peak | None]
    """The peak under each mix that the target did not skip."""
    top_rates: Mapping[str, TopRate | None]
    capacities: Mapping[float, MaxSustainedThroughput | None]
    """The throughput within each latency limit. Infinity stands for the SLO alone."""
    first_missed_orders_per_s: Mapping[float, float | None]
    curve: Sequence[SweepPoint]
    servers: Sequence[ServerLoad]
    """The servers that had a CPU allowance."""
    peak_cpu_ms_per_order: float | None
    """The CPU time of all servers, and of the clients' gateway."""

    @property
    def top_rate(self) -> TopRate | None:
        """The top rate under the main mix."""
        return next(iter(self.top_rates.values()), None)

    @property
    def has_sweep(self) -> bool:
        """Whether any load of a sweep was completed."""
        return self.is_counted or bool(self.probes)


@dataclass(frozen=True, slots=True)
class Throughput:
    """A run's findings on throughput."""

    run: RunSetup
    targets: Mapping[str, TargetThroughput]
    ranking_obstacle: str
    """Why the targets are not ranked, as a clause that can follow "because", or ""."""
    machine_speed: float | None
    """The median of the machine's speed at the reference task."""
    machine_drift: float | None
    """The fraction by which the machine's highest speed exceeded its lowest."""
    steps_by_mix: Mapping[str, Sequence[ScalingStep]]
    projections: Sequence[CapacityProjection]
    projection_checks: Sequence[ProjectionAccuracy]
    projection_errors: Mapping[str, float]
    """The largest error of each architecture that could be checked."""

    @property
    def has_sweep(self) -> bool:
        """Whether any target completed a load of its sweep."""
        return any(target.has_sweep for target in self.targets.values())

    @property
    def comparable_peaks(self) -> dict[str, Figure]:
        """The top rate of each target that has one, if the servers had equal means."""
        tops = {name: target.top_rate for name, target in self.targets.items()}
        if self.ranking_obstacle:
            return {}
        return {name: top.figure for name, top in tops.items() if top}

    @property
    def has_peaks(self) -> bool:
        """Whether the run counted peaks."""
        return any(target.is_counted for target in self.targets.values())


def analyse_throughput(result: RunResult, run: RunSetup) -> Throughput:
    """Compute a run's findings on throughput."""
    scenario = result.scenario
    speeds = result.machine_speeds
    return Throughput(
        run=run,
        targets={t.name: target_throughput(scenario, t) for t in result.targets},
        ranking_obstacle=throughput_ranking_obstacle(result),
        machine_speed=known_median(speeds),
        machine_drift=max(speeds) / min(speeds) - 1 if len(speeds) > 1 else None,
        steps_by_mix={mix: scaling_steps(result, mix) for mix in scenario.mix_names},
        projections=[*project_architectures(result)],
        projection_checks=[*check_projection_accuracy(result)],
        projection_errors=largest_projection_errors(result),
    )


def latency_limits_ms(scenario: Scenario) -> list[float]:
    """Return the latency limits for which a throughput is given. The SLO's is last."""
    slo_ms = scenario.objective.order_latency_ms
    return sorted({min(STRICT_LATENCY_LIMIT_MS, slo_ms), slo_ms})


def target_throughput(scenario: Scenario, target: TargetResult) -> TargetThroughput:
    """Compute one target's findings on throughput."""
    probes = target.probes
    per_session = scenario.orders_per_session
    limits = [*latency_limits_ms(scenario), math.inf]
    reason = target.no_throughput_reason
    capacities = {
        ms: None if reason else capacity_from_probes(probes, per_session, ms)
        for ms in limits
    }
    peaks = {
        mix: target.peak(mix)
        for mix in scenario.mix_names or [""]
        if not is_mix_skipped(scenario, target, mix)
    }
    stand_in = None if target.peak_rounds else capacities[math.inf]
    rounds = target.peak_rounds
    if target.descriptor is not None and target.descriptor.has_external_database:
        # An unmetered database on this machine would look like another program.
        rounds = [replace(one, competing_cpu_fraction=None) for one in rounds]
    return TargetThroughput(
        name=target.name,
        no_figure_reason=reason,
        is_counted=bool(target.peak_rounds or target.sweep_audits),
        rounds=rounds,
        probes=[*map(_sweep_step, probes)],
        peak=target.peak(),
        peaks=peaks,
        top_rates={mix: _top_rate(peak, stand_in) for mix, peak in peaks.items()},
        capacities=capacities,
        first_missed_orders_per_s={
            ms: _first_missed_orders_per_s(probes, per_session, ms) for ms in limits
        },
        curve=[] if reason else _sweep_curve(probes),
        servers=cpu_limited_servers(target),
        peak_cpu_ms_per_order=_peak_cpu_ms_per_order(target),
    )


def _top_rate(
    peak: Peak | None, capacity: MaxSustainedThroughput | None
) -> TopRate | None:
    if peak is not None:
        return TopRate(
            figure_of_peak(peak),
            peak.sessions_per_s,
            session_rate_figure(peak).uncertainty_range,
            peak.bottleneck,
        )
    if capacity is None:
        return None
    orders = capacity.orders_per_s
    sessions = capacity.sessions_per_s
    missed = capacity.unsustained_orders_per_s
    return TopRate(
        Figure([orders], more_is_better=True, is_lower_bound=missed is None),
        sessions,
        (sessions, capacity.unsustained_sessions_per_s or sessions),
        capacity.bottleneck,
    )


def _first_missed_orders_per_s(
    probes: Sequence[ProbeResult], orders_per_session: float, latency_ms: float
) -> float | None:
    missed = (
        rate * orders_per_session
        for rate, group in probes_by_rate(probes).items()
        if not why_rate_is_inconclusive(group, latency_ms)
    )
    return min(missed, default=None)


def _sweep_step(probe: ProbeResult) -> SweepStep:
    return SweepStep(
        probe.sessions_per_s,
        probe.goodput_orders_per_s,
        probe.order_p50_ms,
        probe.latency_at_slo_quantile_ms,
        probe.generator_cpu_share,
        busiest_server(probe.server_loads),
        probe.reasons_not_sustained,
        probe.disturbance_reason,
    )


def _sweep_curve(probes: Sequence[ProbeResult]) -> list[SweepPoint]:
    valid = [probe for probe in probes if probe.is_valid]
    return [
        SweepPoint(
            median(probe.goodput_orders_per_s for probe in group),
            known_median(probe.order_p50_ms for probe in group),
            known_median(probe.latency_at_slo_quantile_ms for probe in group),
            count_passes_minus_failures(group) > 0,
        )
        for _, group in sorted(probes_by_rate(valid).items())
    ]


def cpu_limited_servers(target: TargetResult) -> Sequence[ServerLoad]:
    """Return a target's servers, if they had an allowance in its load sweep."""
    loads = [counted.server_loads for counted in target.peak_rounds]
    loads += [probe.server_loads for probe in target.probes]
    servers = next(filter(None, loads), ())
    return [server for server in servers if server.allowance]


def _peak_cpu_ms_per_order(target: TargetResult) -> float | None:
    peak = target.peak()
    if peak is None or not peak.server_loads or target.unmetered_components_text:
        return None
    cores = [sum(s.cores for s in counted.server_loads) for counted in peak.rounds]
    servers_ms = 1000 * median(cores) / peak.orders_per_s
    return servers_ms + (peak.gateway_cpu_ms_per_order or 0.0)
