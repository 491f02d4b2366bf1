"""Describes a load sweep: its peak, its range, its servers and its bottleneck."""

import math
from collections import Counter
from collections.abc import Sequence
from decimal import ROUND_CEILING, ROUND_FLOOR, Context
from statistics import median

from chandlery.bench.analysis.headline import figure_of_peak
from chandlery.bench.analysis.peak import Peak
from chandlery.bench.analysis.run import RunResult, TargetResult, target_capacity
from chandlery.bench.analysis.scaling import is_mix_skipped
from chandlery.bench.analysis.sweep import (
    SATURATED_CPU_FRACTION,
    STRICT_LATENCY_LIMIT_MS,
    MaxSustainedThroughput,
    ProbeResult,
    ServerLoad,
    capacity_from_probes,
    probes_by_rate,
    why_rate_is_inconclusive,
)
from chandlery.bench.analysis.terms import (
    workload_wording,
)
from chandlery.bench.results.allowance import CPU_LIMITED_BY_QUOTA, CpuAllowance
from chandlery.bench.results.document import NOT_MEASURED, format_number
from chandlery.bench.workload.scenario import Scenario

CPU_QUOTA_CAVEAT = (
    "A CPU quota does not emulate separate disks or networks, and fixed overheads such "
    "as health checks weigh more on a small allowance."
)


def format_core_count(cores: float) -> str:
    """Format a number of cores, as in "0.2 core" or "2 cores"."""
    return f"{format_number(cores)} core{'s' if cores > 1 else ''}"


def describe_cpu_allowance(allowance: CpuAllowance) -> str:
    """Say how much CPU each server has in the load sweep, or why it is not limited."""
    if not allowance.limit_method:
        return (
            "Throughput is not ranked, because the servers have no equal CPU "
            f"allowance: {allowance.reason_not_limited}."
        )
    return (
        "In the load sweep, each server has "
        f"{format_core_count(allowance.cores_per_server)}, by {allowance.limit_method}."
    )


def cpu_allowance_caveat(allowance: CpuAllowance) -> str:
    """Return what limits the meaning of a run's throughput figures."""
    if allowance.limit_method == CPU_LIMITED_BY_QUOTA:
        return CPU_QUOTA_CAVEAT
    if allowance.limit_method:
        return "Servers that are pinned to cores still share one disk and one network."
    return describe_cpu_allowance(allowance)


def latency_limits_ms(result: RunResult) -> list[float]:
    """Return the latency limits in ms. The results give the maximum throughput within
    each limit. The last limit is the scenario's latency SLO.
    """
    slo_ms = result.scenario.objective.order_latency_ms
    return (
        [STRICT_LATENCY_LIMIT_MS, slo_ms]
        if slo_ms > STRICT_LATENCY_LIMIT_MS
        else [slo_ms]
    )


def throughput_range_text(capacity: MaxSustainedThroughput, servers: float = 1) -> str:
    """Format a throughput range in orders per second, divided by `servers`."""
    low = format_number(capacity.orders_per_s / servers)
    if capacity.unsustained_orders_per_s is None:
        return f"at least {low}"
    return f"{low} to {format_number(capacity.unsustained_orders_per_s / servers)}"


def peak_text(peak: Peak) -> str:
    """Format a peak's median, followed by its range."""
    text = _median_peak_text(peak)
    if len(peak.rounds) == 1:
        return text
    return f"{text} ({peak_range_text(peak)})"


def peak_range_text(peak: Peak) -> str:
    """Format a peak's uncertainty range, rounded outwards to two significant digits."""
    lowest, highest = figure_of_peak(peak).uncertainty_range
    low = Context(prec=2, rounding=ROUND_FLOOR).create_decimal(str(lowest))
    high = Context(prec=2, rounding=ROUND_CEILING).create_decimal(str(highest))
    return f"{format_number(float(low))} to {format_number(float(high))}"


def _median_peak_text(peak: Peak, servers: float = 1) -> str:
    text = format_number(peak.orders_per_s / servers)
    return f"at least {text}" if peak.lower_bound_reason else text


def peak_cell(
    result: RunResult, target: TargetResult, mix: str | None = None
) -> str | None:
    """Format a target's peak under a mix, or say why it has none. Return None if no
    round was run.
    """
    if not (target.peak_rounds or target.sweep_audits):
        return None
    if (peak := target.peak(mix)) is None:
        return target.no_throughput_reason or NOT_MEASURED
    return peak_text(peak)


def peak_limit_text(peak: Peak) -> str:
    """Name what limited a peak, or return "" if that is unknown."""
    if peak.lower_bound_reason:
        return peak.lower_bound_reason
    server = peak.bottleneck
    if server is not None and server.utilization is not None:
        text = f"{server.role}, {min(server.utilization, 1) * 100:.0f} % CPU"
        is_saturated = server.utilization >= SATURATED_CPU_FRACTION
        return text if is_saturated else f"busiest: {text}"
    if (peak.machine_cpu_fraction or 0) >= SATURATED_CPU_FRACTION:
        return "shared machine's CPU"
    return ""


def _sweep_result_text(
    scenario: Scenario, probes: Sequence[ProbeResult], latency_ms: float
) -> str:
    capacity = capacity_from_probes(probes, scenario.orders_per_session, latency_ms)
    if capacity is not None:
        return throughput_range_text(capacity)
    for rate, rate_probes in sorted(probes_by_rate(probes).items()):
        if not why_rate_is_inconclusive(rate_probes, latency_ms):
            return f"below {format_number(rate * scenario.orders_per_session)}"
    return NOT_MEASURED


def throughput_cell(
    result: RunResult, target: TargetResult, latency_ms: float = math.inf
) -> str | None:
    """Format the range of a target's maximum throughput within `latency_ms`. Return
    None if the target had no open-loop steps.
    """
    if not target.probes:
        return None
    if target.no_throughput_reason:
        return target.no_throughput_reason
    return _sweep_result_text(result.scenario, target.probes, latency_ms)


def sweep_result_lines(scenario: Scenario, target: TargetResult) -> list[str]:
    """Return one progress line per mix for a load sweep that has just ended."""
    if target.no_throughput_reason:
        return [f"no throughput figure: the target {target.no_throughput_reason}"]
    unit = workload_wording(scenario.workload).rate_unit
    lines = []
    for mix in scenario.mix_names:
        if is_mix_skipped(scenario, target, mix):
            continue
        peak = target.peak(mix)
        line = f"peak {peak_text(peak)} {unit}" if peak else "no valid round"
        if target.probes and mix == scenario.mix_names[0]:
            within_slo = _sweep_result_text(scenario, target.probes, math.inf)
            line += f"; within the SLO: {within_slo}"
        lines.append(f"{mix}: {line}" if scenario.mixes else line)
    return lines


def bottleneck_cell(
    result: RunResult, target: TargetResult, mix: str | None = None
) -> str | None:
    """Name what limited a target's throughput, or return None if that is unknown."""
    if target.peak_rounds:
        peak = target.peak(mix)
        return None if peak is None else peak_limit_text(peak) or None
    if not target.probes or target.is_sweep_aborted:
        return None
    return _bottleneck_text(result.scenario, target.probes) or None


def _bottleneck_text(scenario: Scenario, probes: Sequence[ProbeResult]) -> str:
    capacity = capacity_from_probes(probes, scenario.orders_per_session)
    if capacity is None:
        return why_rate_is_inconclusive(
            min(probes_by_rate(probes).items())[1], math.inf
        )
    if capacity.inconclusive_reason or capacity.bottleneck is None:
        return capacity.inconclusive_reason
    if (utilization := capacity.bottleneck.utilization) is not None:
        name = bottleneck_name(capacity.bottleneck)
        return f"{name}, {min(utilization, 1) * 100:.0f} % CPU"
    limit_probes = probes_by_rate(probes)[capacity.unsustained_sessions_per_s or 0.0]
    is_saturated = any(
        (p.machine_cpu_fraction or 0) >= SATURATED_CPU_FRACTION for p in limit_probes
    )
    return "shared machine's CPU" if is_saturated else ""


def bottleneck_name(server: ServerLoad) -> str:
    """Return the role of the busiest server, marked if it was not saturated."""
    is_saturated = (server.utilization or 0.0) >= SATURATED_CPU_FRACTION
    return server.role if is_saturated else f"latency; busiest: {server.role}"


def cpu_limited_servers(target: TargetResult) -> Sequence[ServerLoad]:
    """Return a target's servers, if they had an allowance in its load sweep."""
    loads = [counted.server_loads for counted in target.peak_rounds]
    loads += [probe.server_loads for probe in target.probes]
    servers = next(filter(None, loads), ())
    return [server for server in servers if server.allowed_cores]


def count_servers_weighted_by_size(result: RunResult, target: TargetResult) -> float:
    """Return the number of a target's servers, counting larger ones by their size."""
    cores = sum(server.allowed_cores or 0.0 for server in cpu_limited_servers(target))
    return round(cores / (result.cpu_allowance.cores_per_server or math.inf), 6)


def server_count_and_size_cell(target: TargetResult) -> str | None:
    """Format the number and size of a target's servers."""
    if not (servers := cpu_limited_servers(target)):
        return None
    sizes = Counter(server.allowed_cores or 0.0 for server in servers)
    return ", ".join(f"{n} of {format_core_count(cores)}" for cores, n in sizes.items())


def server_count_cell(result: RunResult, target: TargetResult) -> str | None:
    """Format the number of a target's servers, and their size unless it is standard."""
    servers = cpu_limited_servers(target)
    if {s.allowed_cores for s in servers} == {result.cpu_allowance.cores_per_server}:
        return str(len(servers))
    return server_count_and_size_cell(target)


def per_server_throughput_cell(result: RunResult, target: TargetResult) -> str | None:
    """Format a target's throughput per server of the standard size."""
    servers = count_servers_weighted_by_size(result, target)
    if servers and (peak := target.peak()):
        return _median_peak_text(peak, servers)
    capacity = target_capacity(result, target)
    return throughput_range_text(capacity, servers) if capacity and servers else None


def peak_cpu_ms_per_order(target: TargetResult) -> float | None:
    """Return the CPU time of all servers per order at the peak throughput."""
    peak = target.peak()
    if peak is None or not peak.server_loads or target.unmetered_components_text:
        return None
    cores = [sum(s.used_cores for s in counted.server_loads) for counted in peak.rounds]
    return 1000 * median(cores) / peak.orders_per_s
