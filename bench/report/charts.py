"""Builds the charts of a benchmark report, each with a table of its data. Colours stand
for backends, and every line or bar carries its target's name.
"""

import math
from collections.abc import Sequence

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.latency.findings import Latency
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.terms import (
    operation_label,
    throughput_excludes_reads,
)
from chandlery.bench.analysis.throughput.findings import (
    SweepPoint,
    Throughput,
    latency_limits_ms,
)
from chandlery.bench.analysis.throughput.peak import Peak
from chandlery.bench.report.bars import Bar, checked_bars_canvas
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
    format_milliseconds,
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
GOODPUT_SVG = "goodput.svg"
TRADE_OFF_SVG = "trade-off.svg"
PUBLISHED_SVGS = (
    THROUGHPUT_SVG,
    FAILURE_SVG,
    LATENCY_SVG,
    DAILY_LOAD_SVG,
    SCALING_SVG,
    GOODPUT_SVG,
    TRADE_OFF_SVG,
)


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
        plot = Plot(x, linear_axis(f"{throughput.run.title(name)}: {unit}", rates), 90)
        plot.draw_line(ladders[name], colours[name], dots=4)
        plot.draw_dots(counts[name], colours[name], 9, opacity=0.5)
        plots.append(plot)
    rows: list[ReportRow] = [
        [throughput.run.title(name), str(clients), format_number(rate, 2)]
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
        title = f"{throughput.run.title(name)}: {wording.singular_noun} latency, ms"
        plot = Plot(rate_axis, logarithmic_axis(title, latencies), 90)
        for limit in limits:
            plot.draw_horizontal_line(limit, "SLO" if limit == limits[-1] else "")
        _draw_load_sweep_curve(plot, curve, colours[name], tail_name)
        plots.append(plot)
    rows: list[ReportRow] = [
        [
            throughput.run.title(name),
            *map(format_number, (x, p50, tail)),
            "yes" if ok else "no",
        ]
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


def daily_load_chart(latency: Latency) -> Chart | None:
    """Return a chart of order latency and throughput over time, from each target's
    first valid trial. Return None if the arrival rate was constant.
    """
    if not (periods := latency.periods):
        return None
    wording = latency.run.wording
    points = [
        (latency.run.title(name), p) for name, series in periods.items() for p in series
    ]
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
        colour, title = colours[name], latency.run.title(name)
        medians = [(p.midpoint_s, p.p50_ms) for p in target_periods if p.p50_ms]
        tails = [(p.midpoint_s, p.p95_ms) for p in target_periods if p.p95_ms]
        latency_plot.draw_line(medians, colour, dashed=True)
        latency_plot.draw_line(tails, colour, name=title)
        rate_plot.draw_line(
            [(p.midpoint_s, p.orders_per_s) for p in target_periods], colour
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


def latency_chart(latency: Latency) -> Chart | None:
    """Return a chart of latency by percentile at the main load, with one panel for each
    operation. Return None if no curve has two points.
    """
    if latency.main is None:
        return None
    run = latency.run
    colours = target_colours(run)
    shown = {
        *run.workload.counted,
        *(m.operation_name for m in latency.metrics.values()),
    }
    panels = []
    rows: list[ReportRow] = []
    for operation, curves in latency.loads[latency.main[0]].distributions.items():
        if operation not in shown or all(len(curve) < 2 for curve in curves.values()):
            continue
        label = operation_label(run.workload, operation)
        points = [(name, q, ms) for name, curve in curves.items() for q, ms in curve]
        plot = Plot(
            _percentile_axis(max(quantile for _, quantile, _ in points)),
            logarithmic_axis(f"{label}, ms (log)", (ms for *_, ms in points)),
        )
        for name, curve in curves.items():
            line = [(_nines(quantile), ms) for quantile, ms in curve]
            plot.draw_line(line, colours[name], dots=5, name=run.title(name))
        panels.append([plot])
        rows += [
            [run.title(name), label, quantile_name(q), format_number(ms)]
            for name, q, ms in points
        ]
    if not panels:
        return None
    title = "Latency by percentile"
    caption = "A line ends where fewer than ten samples lie beyond it."
    data = ReportTable(("target", "operation", "percentile", "latency, ms"), rows)
    return Chart(title, caption, Drawing(title, panels), data)


def _percentile_axis(highest: float) -> Axis:
    """Return an axis on which p90, p99 and p99.9 are evenly spaced."""
    end = _nines(max(highest, 0.9)) * 1.03
    ticks = [(_nines(q), quantile_name(q)) for q in QUANTILE_TICKS if _nines(q) <= end]
    return Axis("percentile", 0, end, ticks)


def _nines(quantile: float) -> float:
    return -math.log10(1 - quantile)


def goodput_chart(latency: Latency) -> Chart | None:
    """Return a chart of goodput against offered load, if a load exceeded the peak."""
    run, loads = latency.run, latency.loads.values()
    if not any(load.level.is_overload and not load.level.trace for load in loads):
        return None
    curves = {
        target: sorted(
            (offered, at_load.medians["goodput_orders_per_s"].value or 0.0)
            for at_load in (load.targets[target] for load in loads)
            if (offered := at_load.scheduled_orders_per_s)
        )
        for target in (one.name for one in run.measured)
    }
    points = [(name, *point) for name, curve in curves.items() for point in curve]
    unit = run.wording.rate_unit
    plot = Plot(
        linear_axis(f"offered {unit}", (offered for _, offered, _ in points)),
        linear_axis(f"completed {unit}", (goodput for *_, goodput in points)),
    )
    for name, curve in curves.items():
        plot.draw_line(curve, target_colours(run)[name], dots=6, name=run.title(name))
    rows = [[run.title(name), *map(format_number, rates)] for name, *rates in points]
    return _chart(
        "Goodput against offered load",
        "A falling line is a collapse. A line can rise above the peak, which has a "
        "latency limit: longer queues make larger batches, and refused reads free CPU.",
        [plot],
        ReportTable(("target", f"offered {unit}", f"completed {unit}"), rows),
        GOODPUT_SVG,
    )


def trade_off_chart(findings: RunFindings) -> Chart | None:
    """Return a chart of the faults that each target survived, and of its latency. If
    the latencies are not comparable, the cost is the number of servers instead.
    """
    run, faults = findings.run, findings.choice.faults
    latencies = findings.latency.comparable_latencies
    amounts: dict[str, float | None] = {n: one.value for n, one in latencies.items()}
    cost, heading, format_amount = "latency", "Median latency", format_milliseconds
    if not latencies:
        amounts = {one.name: one.server_count for one in findings.choice.options}
        cost, heading, format_amount = "servers", "Servers", format_number
    colours = target_colours(run)
    rows = [
        (
            [fault in option.survived for fault in faults],
            Bar(run.title(name), amount, format_amount(amount), colours[name]),
        )
        for option in findings.choice.options
        if (amount := amounts.get(name := option.name))
    ]
    if len(faults) < 2 or len(rows) < 2:
        return None
    canvas = checked_bars_canvas(("Faults survived", heading), rows)
    title = f"Fault tolerance and its cost in {cost}"
    return Chart(
        title,
        "Each square is a fault of the first table. A filled one was survived: the "
        "target kept its data, and recovered by itself.",
        Drawing(title, [[canvas]]),
        ReportTable((), []),
        TRADE_OFF_SVG,
    )
