"""Words a run's throughput: the finding, the key figures and what limited them."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from decimal import ROUND_CEILING, ROUND_FLOOR, Context
from itertools import chain, groupby

from chandlery.bench.analysis.headline import figure_of_peak
from chandlery.bench.analysis.terms import (
    workload_wording,
)
from chandlery.bench.analysis.throughput.findings import (
    TargetThroughput,
    Throughput,
    TopRate,
    latency_limits_ms,
)
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.analysis.throughput.sweep import (
    SATURATED_CPU_FRACTION,
    SHARED_CPU_LIMIT,
    MaxSustainedThroughput,
    ServerLoad,
)
from chandlery.bench.report.bars import Bar
from chandlery.bench.report.cells import figure_row, rows_under_heading
from chandlery.bench.report.setups import NOUN_BY_ROLE, Setup, describe_main_setups
from chandlery.bench.report.standings import (
    Entry,
    Finding,
    Standings,
    entry_with_figure,
    entry_without_figure,
)
from chandlery.bench.results.allowance import CPU_LIMITED_BY_QUOTA, CpuAllowance
from chandlery.bench.results.document import (
    NOT_MEASURED,
    ReportRow,
    format_count,
    format_milliseconds,
    format_number,
    quantile_name,
)
from chandlery.bench.workload.scenario import Scenario, SweepSettings
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.bench.workload.wording import capitalized

CPU_QUOTA_CAVEAT = (
    "A CPU quota does not emulate separate disks or networks, and fixed overheads such "
    "as health checks weigh more on a small allowance."
)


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


def cpu_allowance_caveat(allowance: CpuAllowance) -> str:
    """Return what limits the meaning of a run's throughput figures."""
    if allowance.method == CPU_LIMITED_BY_QUOTA:
        return CPU_QUOTA_CAVEAT
    if allowance.method:
        return "Servers that are pinned to cores still share one disk and one network."
    return f"The servers had no CPU allowance: {allowance.reason}."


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


def peak_limit_phrase(peak: Peak) -> str:
    """Return a phrase such as "limited by its web servers"."""
    busiest = peak.bottleneck
    if busiest is None or busiest.utilization is None or peak.lower_bound_reason:
        return f"limit: {peak_limit_text(peak) or 'unknown'}"
    noun = NOUN_BY_ROLE.get(busiest.role, busiest.role)
    if not busiest.is_saturated:
        percent = busiest.utilization * 100
        return f"no clear limit, busiest {noun} at {percent:.0f} % CPU"
    if len(peak.server_loads) == 1:
        return "limited by its CPU"
    # Standbys do not share the writes of the primary database.
    count = sum(server.role == busiest.role for server in peak.server_loads)
    is_shared = count > 1 and busiest.role != "database"
    return f"limited by its {noun}{'s' if is_shared else ''}"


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
        return throughput_range_text(capacity)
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


def bottleneck_cell(target: TargetThroughput, mix: str) -> str | None:
    """Name what limited a target's throughput, or return None if that is unknown."""
    if target.rounds:
        peak = target.peaks.get(mix)
        return None if peak is None else peak_limit_text(peak) or None
    if isinstance(limit := target.sweep_limit, str):
        return limit or None
    text = f"{limit.role}, {min(limit.utilization or 0, 1) * 100:.0f} % CPU"
    return text if limit.is_saturated else f"latency; busiest: {text}"


def throughput_rows(throughput: Throughput) -> list[ReportRow]:
    """Return the rows on throughput in the table of key figures."""
    if not throughput.has_sweep:
        return []
    run = throughput.run
    scenario = run.scenario
    targets = throughput.targets.values()
    cores = run.allowance.cores
    main_mix, *other_mixes = throughput.mixes

    def peak_row(mix: str) -> list[ReportRow]:
        is_named = scenario.mixes and mix != SweepSettings().mix
        label = f"Peak, {mix}" if is_named else "Peak (range)"
        return figure_row(label, (peak_cell(t, mix) for t in targets))

    peak_rows = [peak_row(mix) for mix in scenario.mix_names]
    subject = "Throughput" if any(peak_rows) else "Maximum sustained throughput"
    title = f"{subject}, {run.wording.rate_unit}"
    if run.allowance.method:
        title += f", {format_core_count(cores)} per server"
    limits = latency_limits_ms(scenario)
    if throughput.ranking_obstacle:
        title += ", not ranked"
    elif run.allowance.method and cores < 1:
        limits = limits[-1:]  # A fraction of a core lengthens every latency.
    rows = [*chain(*peak_rows[:1])]
    quantile = quantile_name(scenario.slo_for_load_sweep.order_quantile)
    for ms in limits:
        label = f"{quantile} within {format_milliseconds(ms)}"
        rows += figure_row(label, (throughput_cell(t, ms) for t in targets))
    rows += figure_row("Servers", (_servers_cell(t, cores) for t in targets))
    rows += figure_row("Per server", (_per_server_cell(t, cores) for t in targets))
    rows += figure_row("Limited by", (bottleneck_cell(t, main_mix) for t in targets))
    noun = run.wording.singular_noun
    for label, values_ms in {
        f"CPU per {noun}": (t.peak_cpu_ms_per_order for t in targets),
        f"Clients' gateway, CPU per {noun}": (
            t.peak and t.peak.gateway_cpu_ms_per_order for t in targets
        ),
    }.items():
        texts = (format_milliseconds(ms) if ms else None for ms in values_ms)
        rows += figure_row(f"{label} at the peak", texts)
    rows += chain(*peak_rows[1:])
    for mix in other_mixes:
        cells = (bottleneck_cell(target, mix) for target in targets)
        rows += figure_row(f"Limited by, {mix}", cells)
    return rows_under_heading(title, rows)


def _servers_cell(target: TargetThroughput, standard_cores: float) -> str | None:
    """Format the number of a target's servers, and their size unless it is standard."""
    sizes = Counter(server.allowance or 0.0 for server in target.servers)
    if sizes.keys() == {standard_cores}:
        return str(len(target.servers))
    texts = (f"{n} of {format_core_count(cores)}" for cores, n in sizes.items())
    return ", ".join(texts) or None


def _per_server_cell(target: TargetThroughput, standard_cores: float) -> str | None:
    """Format a target's throughput per server of the standard size."""
    cores = sum(server.allowance or 0.0 for server in target.servers)
    if not (servers := round(cores / (standard_cores or math.inf), 6)):
        return None
    if target.peak:
        return _median_peak_text(target.peak, servers)
    capacity = target.capacities[math.inf]
    return throughput_range_text(capacity, servers) if capacity else None


def throughput_finding(throughput: Throughput) -> Finding | None:
    """Compare the peaks, or the sustained rates of a stored sweep that has no peak."""
    if not throughput.has_sweep:
        return None
    main_mix, *other_mixes = throughput.mixes
    standings = _standings(throughput, main_mix)
    bars = standings.bars()
    condition, note = _allowance_texts(throughput)
    for mix in other_mixes:
        bars = _with_secondary_bars(bars, _standings(throughput, mix), mix)
    if other_mixes and main_mix != SweepSettings().mix:
        note += f' The main mix of sessions was "{main_mix}".'
    note += f" {_means_note(throughput)}"
    lines = "Lines reach the first rate that was missed."
    if throughput.has_peaks:
        lines = "Lines show the uncertainty, and cover all rounds."
    return Finding(
        key="throughput",
        title="Throughput",
        sentence=standings.sentence(condition),
        measure=f"{capitalized(standings.quantity)}; higher is better",
        bars=bars,
        note=note.strip(),
        spread_note=standings.spread_note(lines),
    )


def _means_note(throughput: Throughput) -> str:
    """Name the servers behind each peak, and the tier that limited it."""
    clauses = []
    for target in throughput.targets.values():
        if (peak := target.peak) is None or not target.servers:
            continue
        cores = sum(server.allowance or 0.0 for server in target.servers)
        limit = peak_limit_phrase(peak)
        if throughput.run.workload == SHOP_WORKLOAD:
            limit = limit.replace("its web", "its Python web")
        clauses.append(
            f"{target.name} had {format_count(len(target.servers), 'server')} "
            f"({_median_peak_text(peak, cores)} per core), {limit}"
        )
    return f"At the peak, {'; '.join(clauses)}." if clauses else ""


def _standings(throughput: Throughput, mix: str) -> Standings:
    run = throughput.run
    return Standings(
        [_entry(throughput, setup, mix) for setup in describe_main_setups(run)],
        "peak throughput" if throughput.has_peaks else "sustained throughput",
        run.margin,
        throughput.ranking_obstacle,
    )


def _entry(throughput: Throughput, setup: Setup, mix: str) -> Entry:
    target = throughput.targets[setup.name]
    top = target.top_rates.get(mix)
    if top is None or (throughput.has_peaks and top.peak is None):
        reason = "" if throughput.has_peaks else throughput_cell(target)
        reason = reason or target.no_figure_reason or NOT_MEASURED
        return entry_without_figure(setup, reason)
    text = f"{format_number(top.figure.value)} {throughput.run.wording.rate_unit}"
    entry = entry_with_figure(setup, top.figure, text)
    note = servers_note(top, target.servers)
    return replace(entry, bar=replace(entry.bar, spread=top.spread, note=note))


def servers_note(top: TopRate, servers: Sequence[ServerLoad]) -> str:
    """Return the remark on a bar of throughput, as in "6 servers · limit: database"."""
    parts = [format_count(len(servers), "server")] if servers else []
    if top.peak and top.peak.lower_bound_reason:
        parts.append(f"limit: {top.peak.lower_bound_reason}")
    elif (busiest := top.bottleneck) and len(servers) > 1:
        noun = NOUN_BY_ROLE.get(busiest.role, busiest.role)
        parts.append(f"{'limit' if busiest.is_saturated else 'busiest'}: {noun}")
    elif busiest and busiest.is_saturated:
        parts.append("limit: its CPU")
    return " · ".join(parts)


def _allowance_texts(throughput: Throughput) -> tuple[str, str]:
    """Return the CPU limit as a sentence's opening if all servers had the same one, and
    otherwise as a note.
    """
    allowance = throughput.run.allowance
    if not allowance.method:
        return "" if throughput.ranking_obstacle else "on equal hosts, ", ""
    cores = format_core_count(allowance.cores)
    sizes = {s.allowance for t in throughput.targets.values() for s in t.servers}
    if sizes == {allowance.cores}:
        return f"with {cores} per server, ", ""
    return "", f"A server of the standard size was limited to {cores}."


def _with_secondary_bars(bars: Sequence[Bar], other: Standings, mix: str) -> list[Bar]:
    """Put each setup's peak under another mix below its main bar."""
    by_target = {entry.bar.target: entry.bar for entry in other.entries}
    paired = []
    for target, own_bars in groupby(bars, key=lambda bar: bar.target):
        bar = by_target[target]
        text = bar.text
        if bar.value is not None:
            text = (
                f"{'at least ' if bar.is_lower_bound else ''}{format_number(bar.value)}"
            )
        paired += [*own_bars, replace(bar, text=f"{text} ({mix})", is_secondary=True)]
    return paired
