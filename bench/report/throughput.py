"""Words a target's throughput, and what limited it."""

import math
from decimal import ROUND_CEILING, ROUND_FLOOR, Context

from chandlery.bench.analysis.headline import figure_of_peak
from chandlery.bench.analysis.terms import (
    workload_wording,
)
from chandlery.bench.analysis.throughput.findings import (
    TargetThroughput,
    TopRate,
)
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.sweep import (
    SATURATED_CPU_FRACTION,
    SHARED_CPU_LIMIT,
)
from chandlery.bench.report.targets import NOUN_BY_ROLE
from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.document import (
    NOT_MEASURED,
    format_number,
)
from chandlery.bench.workload.scenario import Scenario


def format_core_count(cores: float) -> str:
    """Format a number of cores, as in "0.2 core" or "2 cores"."""
    return f"{format_number(cores)} core{'s' if cores > 1 else ''}"


def describe_cpu_allowance(allowance: CpuAllowance) -> str:
    """Say how much CPU each server has in the load sweep, or why it is not limited."""
    if not allowance.method:
        return (
            "Throughput is not ranked, because the servers have no equal CPU "
            f"allowance: {allowance.reason}."
        )
    return (
        "In the load sweep, each server has "
        f"{format_core_count(allowance.cores)}, by {allowance.method}."
    )


def peak_text(peak: Peak) -> str:
    """Format a peak's median, and its uncertainty range rounded outwards."""
    text = format_number(peak.orders_per_s)
    text = f"at least {text}" if peak.lower_bound_reason else text
    if len(peak.rounds) == 1:
        return text
    lowest, highest = figure_of_peak(peak).uncertainty_range
    low = Context(prec=2, rounding=ROUND_FLOOR).create_decimal(str(lowest))
    high = Context(prec=2, rounding=ROUND_CEILING).create_decimal(str(highest))
    return f"{text} ({format_number(float(low))} to {format_number(float(high))})"


def bottleneck_text(top: TopRate | None) -> str:
    """Name the server that ran out of CPU, or the benchmark if that was the limit.
    Return "" if the limit is unknown.
    """
    if top is None:
        return ""
    if top.figure.is_lower_bound:
        return "the benchmark"
    if top.bottleneck is None or not top.bottleneck.is_saturated:
        return ""
    return NOUN_BY_ROLE.get(top.bottleneck.role, top.bottleneck.role)


def peak_cell(target: TargetThroughput, mix: str) -> str | None:
    """Format a target's peak under a mix, or say why it has none. Return None if no
    round was run.
    """
    if peak := target.peaks.get(mix):
        return peak_text(peak)
    return (target.no_figure_reason or NOT_MEASURED) if target.is_counted else None


def peak_limit_text(peak: Peak) -> str:
    """Name what limited a peak, or return "" if that is unknown."""
    if peak.lower_bound_reason:
        return peak.lower_bound_reason
    server = peak.bottleneck
    if server is not None and server.utilization is not None:
        text = f"{server.role}, {min(server.utilization, 1) * 100:.0f} % CPU"
        return text if server.is_saturated else f"busiest: {text}"
    if (peak.machine_cpu_fraction or 0) >= SATURATED_CPU_FRACTION:
        return SHARED_CPU_LIMIT
    return ""


def throughput_cell(
    target: TargetThroughput, latency_ms: float = math.inf
) -> str | None:
    """Format the range of a target's maximum throughput within `latency_ms`. Return
    None if the target had no open-loop steps.
    """
    if not target.probes:
        return None
    if target.no_figure_reason:
        return target.no_figure_reason
    if capacity := target.capacities[latency_ms]:
        low, high = capacity.orders_per_s, capacity.unsustained_orders_per_s
        if high is None:
            return f"at least {format_number(low)}"
        return f"{format_number(low)} to {format_number(high)}"
    missed = target.first_missed_orders_per_s[latency_ms]
    return NOT_MEASURED if missed is None else f"below {format_number(missed)}"


def sweep_result_lines(scenario: Scenario, target: TargetThroughput) -> list[str]:
    """Return one progress line per mix for a load sweep that has just ended."""
    if target.no_figure_reason:
        return [f"no throughput figure: the target {target.no_figure_reason}"]
    unit = workload_wording(scenario.workload).rate_unit
    lines = []
    for mix, peak in target.peaks.items():
        line = f"peak {peak_text(peak)} {unit}" if peak else "no valid round"
        if target.probes and mix == scenario.mix_names[0]:
            line += f"; within the SLO: {throughput_cell(target)}"
        lines.append(f"{mix}: {line}" if scenario.mixes else line)
    return lines
