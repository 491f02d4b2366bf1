"""Describes the result of a load sweep: its range, its servers and its bottleneck."""

import math
from collections.abc import Sequence

from chandlery.bench.analysis.run import RunResult, TargetResult, capacity_of
from chandlery.bench.analysis.sweep import (
    FAST_MS,
    SATURATED_SHARE,
    Capacity,
    ProbeResult,
    ServerLoad,
    by_rate,
    capacity_from,
    undecided_reason,
)
from chandlery.bench.analysis.terms import (
    terms_of,
)
from chandlery.bench.results.allowance import QUOTA, Allowance
from chandlery.bench.results.document import NOT_MEASURED, number, plural
from chandlery.bench.workload.scenario import Scenario

QUOTA_CAVEAT = (
    "A CPU quota does not emulate separate disks or networks, and fixed overheads such "
    "as health checks weigh more on a small allowance."
)


def cores_text(cores: float) -> str:
    """Format a number of cores, as in "0.2 core" or "2 cores"."""
    return f"{number(cores)} core{'s' * (cores > 1)}"


def allowance_sentence(allowance: Allowance) -> str:
    """Say how much CPU each server has in the load sweep, or why it is not limited."""
    if not allowance.method:
        return (
            "Throughput is not ranked, because the servers have no equal CPU "
            f"allowance: {allowance.reason}."
        )
    return (
        f"In the load sweep, each server has {cores_text(allowance.cores)}, by "
        f"{allowance.method}."
    )


def allowance_caveat(allowance: Allowance) -> str:
    """Return what limits the meaning of a run's throughput figures."""
    caveat = f" {QUOTA_CAVEAT}" * (allowance.method == QUOTA)
    return allowance_sentence(allowance) + caveat


def latency_limits(result: RunResult) -> list[float]:
    """Return the latency limits in ms. The results give the maximum throughput within
    each limit. The last limit is the scenario's latency SLO.
    """
    slo_ms = result.scenario.objective.order_latency_ms
    return [FAST_MS, slo_ms] if slo_ms > FAST_MS else [slo_ms]


def range_text(capacity: Capacity, servers: float = 1) -> str:
    """Format a throughput range in orders per second, divided by `servers`."""
    low = number(capacity.orders_per_s / servers)
    if capacity.refused_per_s is None:
        return f"at least {low}"
    return f"{low} to {number(capacity.refused_per_s / servers)}"


def _result_text(
    scenario: Scenario, probes: Sequence[ProbeResult], latency_ms: float
) -> str:
    found = capacity_from(probes, scenario.orders_per_session, latency_ms)
    if found is not None:
        return range_text(found)
    for rate, those in sorted(by_rate(probes).items()):
        if not undecided_reason(those, latency_ms):
            return f"below {number(rate * scenario.orders_per_session)}"
    return NOT_MEASURED


def throughput_cell(
    result: RunResult, target: TargetResult, latency_ms: float = math.inf
) -> str | None:
    """Format the range of a target's maximum throughput within `latency_ms`. Return
    None if the target had no load sweep.
    """
    if not target.probes:
        return None
    if target.is_sweep_aborted:
        return "aborted"
    return _result_text(result.scenario, target.probes, latency_ms)


def sweep_line(scenario: Scenario, probes: Sequence[ProbeResult]) -> str:
    """Return the progress line for a load sweep that has just ended."""
    text = _result_text(scenario, probes, math.inf)
    line = (
        text if text == NOT_MEASURED else f"{text} {terms_of(scenario.workload).rate}"
    )
    limit = _limit_text(scenario, probes)
    return f"{line}; limited by: {limit}" if limit else line


def limit_cell(result: RunResult, target: TargetResult) -> str | None:
    """Name what limited a target's throughput, or return None if that is unknown."""
    if not target.probes or target.is_sweep_aborted:
        return None
    return _limit_text(result.scenario, target.probes) or None


def _limit_text(scenario: Scenario, probes: Sequence[ProbeResult]) -> str:
    found = capacity_from(probes, scenario.orders_per_session)
    if found is None:
        return undecided_reason(min(by_rate(probes).items())[1], math.inf)
    if found.undecided or found.bottleneck is None:
        return found.undecided
    if (share := found.bottleneck.utilization) is not None:
        name = bottleneck_name(found.bottleneck)
        return f"{name}, {min(share, 1) * 100:.0f} % CPU"
    at_limit = by_rate(probes)[found.refused_sessions_per_s or 0.0]
    is_full = any((p.machine_share or 0) >= SATURATED_SHARE for p in at_limit)
    return "shared machine's CPU" if is_full else ""


def bottleneck_name(server: ServerLoad) -> str:
    """Return the role of the busiest server, marked if it was not saturated."""
    is_saturated = (server.utilization or 0.0) >= SATURATED_SHARE
    return server.role if is_saturated else f"latency; busiest: {server.role}"


def servers_of(target: TargetResult) -> Sequence[ServerLoad]:
    """Return a target's servers, if they had an allowance in its load sweep."""
    servers = next((probe.servers for probe in target.probes if probe.servers), ())
    return [server for server in servers if server.allowance]


def standard_servers(result: RunResult, target: TargetResult) -> float:
    """Return the number of a target's servers, counting larger ones by their size."""
    cores = sum(server.allowance or 0.0 for server in servers_of(target))
    return round(cores / (result.allowance.cores or math.inf), 6)


def servers_cell(target: TargetResult) -> str | None:
    """Format the number and size of a target's servers."""
    if not (servers := servers_of(target)):
        return None
    return f"{len(servers)} of {cores_text(servers[0].allowance or 0.0)}"


def per_server_cell(result: RunResult, target: TargetResult) -> str | None:
    """Format a target's throughput per server of the standard size."""
    found, servers = capacity_of(result, target), standard_servers(result, target)
    return range_text(found, servers) if found and servers else None


def ranking_sentence(result: RunResult) -> str:
    """Name the target with the highest throughput. Return "" unless the servers had an
    equal allowance, and that target's range lies above those of all others.
    """
    found = [(capacity_of(result, target), target) for target in result.targets]
    ranges = [(capacity, target) for capacity, target in found if capacity is not None]
    if not result.allowance.method or len(ranges) < max(2, len(found)):
        return ""
    best, target = max(ranges, key=lambda pair: pair[0].orders_per_s)
    others = (c.refused_per_s or math.inf for c, one in ranges if one is not target)
    if max(others) > best.orders_per_s:
        return ""
    rate = f"{range_text(best)} {result.terms.rate}"
    said = f"{target.name} had the highest throughput: {rate}"
    if servers := servers_of(target):
        size = cores_text(servers[0].allowance or 0.0)
        said += f", on {plural(len(servers), 'server')} of {size}"
    return f"In the load sweep, {said}."
