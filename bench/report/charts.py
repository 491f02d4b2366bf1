"""Builds the charts of a benchmark report, each with a table of its data. Colours stand
for backends, and every line or bar carries its target's name.
"""

import math
from collections.abc import Mapping, Sequence

from chandlery.bench.analysis.latency.findings import Curve, Latency
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import (
    throughput_excludes_reads,
)
from chandlery.bench.analysis.throughput.findings import (
    SweepPoint,
    Throughput,
    latency_limits_ms,
)
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.report.colours import FAULT_COLOUR, target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import (
    GREY,
    Axis,
    Plot,
    linear_axis,
    logarithmic_axis,
)
from chandlery.bench.results.document import (
    Chart,
    ReportRow,
    ReportTable,
    format_number,
    quantile_name,
)

OUTCOME_COLOURS = {"failed": FAULT_COLOUR, "unknown": GREY}
QUANTILE_TICKS = (0.5, 0.9, 0.99, 0.999, 0.9999)
SECONDS_SHOWN_BEFORE_FAULT = 5
"""A failure timeline starts this many seconds before the fault."""
THROUGHPUT_SVG = "throughput.svg"
FAILURE_SVG = "failure.svg"
LATENCY_SVG = "latency.svg"
DAILY_LOAD_SVG = "day.svg"
SCALING_SVG = "scaling.svg"
PUBLISHED_SVGS = (THROUGHPUT_SVG, FAILURE_SVG, LATENCY_SVG, DAILY_LOAD_SVG, SCALING_SVG)


def _chart(
    title: str, caption: str, plots: Sequence[Plot], data: ReportTable, file: str = ""
) -> Chart:
    """Return a chart of stacked plots. With a `file`, it is published as that image."""
    return Chart(title, caption, Drawing(title, [plots]), data, file)


def client_ladder_chart(throughput: Throughput, mix: str) -> Chart | None:
    """Return a chart of throughput against the number of clients, under one mix. Return
    None if the run has no ladder of client counts.
    """
    peaks = {
        target.name: peak
        for target in throughput.targets.values()
        if (peak := target.peaks.get(mix))
        and len(peak.rounds[-1].sessions_per_s_by_clients) > 1
    }
    if not peaks:
        return None
    unit = throughput.run.wording.rate_unit
    ladders = {name: _ladder_points(peak) for name, peak in peaks.items()}
    counts = {
        name: [(counted.clients, counted.orders_per_s) for counted in peak.rounds]
        for name, peak in peaks.items()
    }
    points = [point for name in peaks for point in ladders[name] + counts[name]]
    x = logarithmic_axis("concurrent clients (log)", (clients for clients, _ in points))
    rates = [rate for _, rate in points]
    colours = target_colours(throughput.run)
    plots = []
    for name in peaks:
        plot = Plot(x, linear_axis(f"{name}: {unit}", rates), 90)
        plot.draw_line(ladders[name], colours[name], dots=4)
        plot.draw_dots(counts[name], colours[name], 9, opacity=0.5)
        plots.append(plot)
    rows: list[ReportRow] = [
        [name, str(clients), format_number(rate, 2)]
        for name, ladder in ladders.items()
        for clients, rate in ladder
    ]
    title = "Throughput against clients"
    return _chart(
        title if mix == throughput.run.scenario.mix_names[0] else f"{title}: {mix}",
        "Line: brief readings, which only choose the number of clients. Large dots: "
        "the rounds in which the peak was counted.",
        plots,
        ReportTable(("target", "clients", unit), rows),
    )


def _ladder_points(peak: Peak) -> list[tuple[int, float]]:
    """Return the clients and the orders per second at each level of the ladder."""
    orders_per_session = peak.orders_per_s / peak.sessions_per_s
    levels = peak.rounds[-1].sessions_per_s_by_clients.items()
    return [(clients, rate * orders_per_session) for clients, rate in sorted(levels)]


def load_sweep_chart(throughput: Throughput) -> Chart | None:
    """Return a chart of order latency against throughput, from the sweep over
    increasing request rates. Return None if no target was measured at two rates.
    """
    curves = {
        name: t.curve for name, t in throughput.targets.items() if len(t.curve) > 1
    }
    if not curves:
        return None
    points = [point for curve in curves.values() for point in curve]
    limits = latency_limits_ms(throughput.run.scenario)
    wording = throughput.run.wording
    latencies = [ms for point in points for ms in point[1:3] if ms]
    rate_axis = linear_axis(f"throughput, {wording.rate_unit}", (p[0] for p in points))
    latencies += [factor * ms for ms in limits for factor in (1, 1.5)]
    tail_name = quantile_name(throughput.run.scenario.slo_for_load_sweep.order_quantile)
    colours = target_colours(throughput.run)
    plots = []
    # Each target has its own plot, because the curves of one colour would cross.
    for name, curve in curves.items():
        title = f"{name}: {wording.singular_noun} latency, ms"
        plot = Plot(rate_axis, logarithmic_axis(title, latencies), 90)
        for limit in limits:
            plot.draw_horizontal_line(limit, "SLO" if limit == limits[-1] else "")
        _draw_load_sweep_curve(plot, curve, colours[name], tail_name)
        plots.append(plot)
    rows: list[ReportRow] = [
        [name, *map(format_number, (x, p50, tail)), "yes" if ok else "no"]
        for name, curve in curves.items()
        for x, p50, tail, ok in curve
    ]
    return _chart(
        "Latency against throughput",
        "A cross marks a rate that was not sustained: "
        f"{slo_operation_names(throughput.run, 'or')} missed the SLO, or the backlog "
        "grew.",
        plots,
        ReportTable(
            ("target", wording.rate_unit, "p50, ms", f"{tail_name}, ms", "sustained"),
            rows,
        ),
        THROUGHPUT_SVG,
    )


def slo_operation_names(run: RunSetup, conjunction: str) -> str:
    """Name the operations to which the SLO applies, as in "orders and reads"."""
    has_others = throughput_excludes_reads(run.workload)
    return run.wording.plural_noun + (f" {conjunction} reads" if has_others else "")


def _draw_load_sweep_curve(
    plot: Plot,
    curve: Sequence[SweepPoint],
    colour: str,
    tail_name: str,
) -> None:
    medians = [(x, p50) for x, p50, _, _ in curve if p50]
    plot.draw_line(medians, colour, dashed=True, name="p50")
    plot.draw_dots(medians, colour, 4)
    plot.draw_line(
        [(x, tail) for x, _, tail, _ in curve if tail], colour, name=tail_name
    )
    plot.draw_dots([(x, tail) for x, _, tail, ok in curve if tail and ok], colour, 8)
    for x, p50, tail, is_sustained in curve:
        if not is_sustained and (ms := tail or p50):
            plot.draw_cross((x, ms), colour)


def latency_chart(latency: Latency) -> Chart | None:
    """Return a chart of the order latency's percentiles at the first load. Return None
    if no target has enough orders for two percentiles.
    """
    load = next(iter(latency.loads.values()))
    curves = {name: target.order_percentiles for name, target in load.targets.items()}
    if all(len(curve) < 2 for curve in curves.values()):
        return None
    plot, data = _percentile_plot(curves, target_colours(latency.run), 170)
    subject = f"{latency.run.wording.latency_label_prefix} latency"
    caption = f"{subject} without faults, as the median over the valid trials."
    return _chart(f"{subject} by percentile", caption, [plot], data, LATENCY_SVG)


def daily_load_chart(latency: Latency) -> Chart | None:
    """Return a chart of order latency and throughput over time, from each target's
    first valid trial. Return None if the arrival rate was constant.
    """
    if not (periods := latency.periods):
        return None
    wording = latency.run.wording
    points = [(name, p) for name, series in periods.items() for p in series]
    x = linear_axis(
        "seconds since the start of the load", (p.midpoint_s for _, p in points)
    )
    latencies = (ms for _, p in points for ms in (p.p50_ms, p.p95_ms) if ms)
    latency_plot = Plot(
        x, logarithmic_axis(f"{wording.singular_noun} latency, ms", latencies), 170
    )
    rate_plot = Plot(
        x, linear_axis(wording.rate_unit, (p.orders_per_s for _, p in points)), 80
    )
    colours = target_colours(latency.run)
    for name, target_periods in periods.items():
        colour = colours[name]
        medians = [(p.midpoint_s, p.p50_ms) for p in target_periods if p.p50_ms]
        tails = [(p.midpoint_s, p.p95_ms) for p in target_periods if p.p95_ms]
        latency_plot.draw_line(medians, colour, dashed=True, name=f"{name} p50")
        latency_plot.draw_line(tails, colour, name=f"{name} p95")
        rate_plot.draw_line(
            [(p.midpoint_s, p.orders_per_s) for p in target_periods], colour, name=name
        )
    rows: list[ReportRow] = [
        [name, *map(format_number, (p.midpoint_s, p.orders_per_s, p.p50_ms, p.p95_ms))]
        for name, p in points
    ]
    return _chart(
        "Latency and throughput over time",
        "Solid: p95. Dashed: p50. A line leaves out the periods with too few "
        f"{wording.plural_noun}. The throughput lines coincide while all targets keep "
        "up with the load.",
        [latency_plot, rate_plot],
        ReportTable(
            ("target", "second", wording.rate_unit, "p50, ms", "p95, ms"), rows
        ),
        DAILY_LOAD_SVG,
    )


def percentile_chart(
    latency: Latency, operation: str, load: str, title: str
) -> Chart | None:
    """Return a chart of latency by percentile. The x axis is logarithmic, so that 90 %,
    99 % and 99.9 % are evenly spaced. Each curve ends at the highest percentile for
    which there are enough samples. Return None if no curve has two points.
    """
    distribution = latency.loads[load].distributions[operation]
    if all(len(curve) < 2 for curve in distribution.curves.values()):
        return None
    source = "as the median over the trials"
    if distribution.is_pooled:
        source = "over the baselines of all trials"
    plot, data = _percentile_plot(distribution.curves, target_colours(latency.run), 200)
    return _chart(
        title,
        f"From the intended start to the acknowledgement, {source}. A line ends where "
        "fewer than ten samples lie beyond it.",
        [plot],
        data,
    )


def _percentile_plot(
    curves: Mapping[str, Curve],
    colours: Mapping[str, str],
    height_px: int,
) -> tuple[Plot, ReportTable]:
    """Plot each target's (quantile, milliseconds) pairs, and list them in a table."""
    points = [(name, q, ms) for name, curve in curves.items() for q, ms in curve]
    highest_quantile = max([0.9, *(q for _, q, _ in points)])
    max_nines = _count_nines_in_quantile(highest_quantile) * 1.03
    # The label of p95 has room only on an axis that ends before p99.
    labelled = (
        QUANTILE_TICKS
        if max_nines >= _count_nines_in_quantile(0.99)
        else (0.5, 0.9, 0.95)
    )
    ticks = [
        (_count_nines_in_quantile(q), f"{q * 100:g} %")
        for q in labelled
        if _count_nines_in_quantile(q) <= max_nines
    ]
    plot = Plot(
        Axis("percentile", 0, max_nines, ticks),
        logarithmic_axis("latency, ms (log)", (ms for *_, ms in points)),
        height_px,
    )
    for name, curve in curves.items():
        plot.draw_line(
            [(_count_nines_in_quantile(q), ms) for q, ms in curve],
            colours[name],
            dots=5,
            name=name,
        )
    rows = [[name, f"{q * 100:g} %", format_number(ms)] for name, q, ms in points]
    return plot, ReportTable(("target", "percentile", "latency, ms"), rows)


def _count_nines_in_quantile(quantile: float) -> float:
    return -math.log10(1 - quantile)
