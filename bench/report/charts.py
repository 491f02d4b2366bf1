"""Builds the charts of a benchmark report, each with a table of its data. A deployment
has the same colour in every chart.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import median

from chandlery.bench.analysis.failover import (
    FaultExperiment,
    Outage,
    group_fault_experiments,
    outages_in_trial,
)
from chandlery.bench.analysis.metrics import pooled_latency
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import QUANTILES
from chandlery.bench.analysis.sweep import (
    ProbeResult,
    count_passes_minus_failures,
    probes_by_rate,
)
from chandlery.bench.analysis.terms import (
    throughput_excludes_reads,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.headline import fault_experiment_title, outage_cell
from chandlery.bench.report.plot import (
    GREY,
    Axis,
    Plot,
    legend_html,
    linear_axis,
    logarithmic_axis,
    stacked_plots_html,
    stacked_plots_svg,
)
from chandlery.bench.report.throughput import latency_limits_ms
from chandlery.bench.results.document import (
    NOT_MEASURED,
    Chart,
    ReportRow,
    ReportTable,
    format_milliseconds,
    format_number,
    quantile_name,
)

# These colours are distinguishable for colour-blind readers, on both white and
# near-black backgrounds. They are adapted from the Okabe-Ito palette.
PALETTE = ("#2E86C9", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#D55E00")
FAULT_COLOUR = "#D55E00"
OUTCOME_COLOURS = {"failed": FAULT_COLOUR, "unknown": "#CC79A7"}
QUANTILE_TICKS = (0.5, 0.9, 0.99, 0.999, 0.9999)
SECONDS_SHOWN_BEFORE_FAULT = 5
"""A failure timeline starts this many seconds before the fault."""
THROUGHPUT_SVG = "throughput.svg"
FAILURE_SVG = "failure.svg"
LATENCY_SVG = "latency.svg"
DAILY_LOAD_SVG = "day.svg"
SCALING_SVG = "scaling.svg"
PUBLISHED_SVGS = (THROUGHPUT_SVG, FAILURE_SVG, LATENCY_SVG, DAILY_LOAD_SVG, SCALING_SVG)


def target_colours(result: RunResult) -> dict[str, str]:
    """Return the chart colour of each deployment that has results."""
    return {
        target.name: PALETTE[position % len(PALETTE)]
        for position, target in enumerate(result.targets)
        if target.trials or target.probes
    }


def build_publishable_chart(
    file: str,
    title: str,
    caption: str,
    plots: Sequence[Plot],
    colours: Mapping[str, str],
    data: ReportTable,
) -> Chart:
    """Return a chart of stacked plots that is also published as the image `file`."""
    html = stacked_plots_html(plots, colours)
    svg = stacked_plots_svg(title, plots, colours)
    return Chart(title, caption, html, data, file, svg)


def load_sweep_chart(result: RunResult) -> Chart | None:
    """Return a chart of order latency against throughput, from the sweep over
    increasing request rates. Return None if the run had no such sweep.
    """
    curves = {
        target.name: [
            (
                *_median_throughput_and_latencies(probes),
                count_passes_minus_failures(probes) > 0,
            )
            for _, probes in sorted(
                probes_by_rate(_valid_probes(target.probes)).items()
            )
        ]
        for target in result.targets
        if _valid_probes(target.probes) and not target.no_throughput_reason
    }
    if not curves:
        return None
    points = [point for curve in curves.values() for point in curve]
    limits = latency_limits_ms(result)
    wording = result.wording
    latencies = [ms for point in points for ms in point[1:3] if ms]
    plot = Plot(
        linear_axis(f"throughput, {wording.rate_unit}", (point[0] for point in points)),
        logarithmic_axis(
            f"{wording.singular_noun} latency, ms",
            [*latencies, *(1.5 * ms for ms in limits)],
        ),
        210,
    )
    for limit in limits:
        label = ("SLO " if limit == limits[-1] else "") + format_milliseconds(limit)
        plot.draw_horizontal_line(limit, label)
    colours = {name: target_colours(result)[name] for name in curves}
    for name, curve in curves.items():
        _draw_load_sweep_curve(plot, curve, colours[name])
    tail_name = quantile_name(result.scenario.slo_for_load_sweep.order_quantile)
    rows: list[ReportRow] = [
        [name, *map(format_number, (x, p50, tail)), "yes" if ok else "no"]
        for name, curve in curves.items()
        for x, p50, tail, ok in curve
    ]
    return build_publishable_chart(
        THROUGHPUT_SVG,
        "Latency against throughput",
        f"Solid: {tail_name}. Dashed: p50. A cross marks a rate that was not "
        f"sustained: {slo_operation_names(result, 'or')} missed the SLO, or the "
        "backlog grew.",
        [plot],
        colours,
        ReportTable(
            ("target", wording.rate_unit, "p50, ms", f"{tail_name}, ms", "sustained"),
            rows,
        ),
    )


def slo_operation_names(result: RunResult, conjunction: str) -> str:
    """Name the operations to which the SLO applies, as in "orders and reads"."""
    has_others = throughput_excludes_reads(result.workload)
    return result.wording.plural_noun + (f" {conjunction} reads" if has_others else "")


def _valid_probes(probes: Sequence[ProbeResult]) -> list[ProbeResult]:
    return [probe for probe in probes if probe.is_valid]


def _draw_load_sweep_curve(
    plot: Plot,
    curve: Sequence[tuple[float, float | None, float | None, bool]],
    colour: str,
) -> None:
    """Draw one target's curve. Each point holds the throughput, the p50 latency, the
    tail latency, and whether the rate was sustained.
    """
    plot.draw_line([(x, p50) for x, p50, _, _ in curve if p50], colour, dashed=True)
    plot.draw_line([(x, tail) for x, _, tail, _ in curve if tail], colour)
    plot.draw_dots([(x, tail) for x, _, tail, ok in curve if tail and ok], colour, 8)
    for x, p50, tail, is_sustained in curve:
        if not is_sustained and (ms := tail or p50):
            plot.draw_cross((x, ms), colour)


def _median_throughput_and_latencies(
    probes: Sequence[ProbeResult],
) -> tuple[float, float | None, float | None]:
    """Return the median throughput, p50 latency and tail latency of repeated
    measurements at one request rate.
    """
    p50 = [probe.order_p50_ms for probe in probes if probe.order_p50_ms]
    tail = [
        probe.latency_at_slo_quantile_ms
        for probe in probes
        if probe.latency_at_slo_quantile_ms
    ]
    return (
        median(probe.goodput_orders_per_s for probe in probes),
        median(p50) if p50 else None,
        median(tail) if tail else None,
    )


def latency_chart(result: RunResult) -> Chart | None:
    """Return a chart of the order latency's percentiles at the first load. Return None
    if no target has enough orders for two percentiles.
    """
    curves: dict[str, list[tuple[float, float]]] = {}
    for target in result.measured_targets:
        trials = target.valid_trials_at(result.load_level_names[0])
        orders = [o for trial in trials if (o := trial.throughput_operations_result)]
        for quantile in QUANTILES:
            latencies_ms = [
                ms for o in orders if (ms := o.latency.quantiles_ms[quantile])
            ]
            if latencies_ms and len(latencies_ms) == len(trials):
                curves.setdefault(target.name, []).append(
                    (quantile, median(latencies_ms))
                )
    if all(len(curve) < 2 for curve in curves.values()):
        return None
    colours = {name: target_colours(result)[name] for name in curves}
    plot, data = _percentile_plot(curves, colours, 170)
    latency = f"{result.wording.latency_label_prefix} latency"
    caption = f"{latency} without faults, as the median over the valid trials."
    title = f"{latency} by percentile"
    return build_publishable_chart(LATENCY_SVG, title, caption, [plot], colours, data)


def daily_load_chart(result: RunResult) -> Chart | None:
    """Return a chart of order latency and throughput over time, from each target's
    first valid trial. Return None if the arrival rate was constant.
    """
    periods = {
        target.name: trial.order_statistics_by_period
        for target in result.measured_targets
        for trial in target.valid_trials_at(result.load_level_names[0])[:1]
        if trial.order_statistics_by_period
    }
    if not periods:
        return None
    wording = result.wording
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
    colours = {name: target_colours(result)[name] for name in periods}
    for name, target_periods in periods.items():
        colour = colours[name]
        latency_plot.draw_line(
            [(p.midpoint_s, p.p50_ms) for p in target_periods if p.p50_ms],
            colour,
            dashed=True,
        )
        latency_plot.draw_line(
            [(p.midpoint_s, p.p95_ms) for p in target_periods if p.p95_ms], colour
        )
        rate_plot.draw_line(
            [(p.midpoint_s, p.orders_per_s) for p in target_periods], colour
        )
    rows: list[ReportRow] = [
        [name, *map(format_number, (p.midpoint_s, p.orders_per_s, p.p50_ms, p.p95_ms))]
        for name, p in points
    ]
    return build_publishable_chart(
        DAILY_LOAD_SVG,
        "Latency and throughput over time",
        "Solid: p95. Dashed: p50. A line leaves out the periods with too few "
        f"{wording.plural_noun}. The throughput lines coincide while all targets keep "
        "up with the load.",
        [latency_plot, rate_plot],
        colours,
        ReportTable(
            ("target", "second", wording.rate_unit, "p50, ms", "p95, ms"), rows
        ),
    )


def fault_chart(
    result: RunResult, experiment: FaultExperiment | None = None
) -> Chart | None:
    """Return a chart of each deployment's throughput before and after a fault. By
    default, the chart shows the run's first fault experiment.
    """
    experiment = experiment or next(iter(group_fault_experiments(result)), None)
    if experiment is None:
        return None
    outages = [
        worst
        for name in experiment.outages_by_target
        if (worst := experiment.worst_outage(name))
    ]
    if not outages:
        return None
    end_s = max(o.observation_duration_s for o in outages)
    wording = result.wording
    x = linear_axis("seconds since the fault", [end_s], -SECONDS_SHOWN_BEFORE_FAULT)
    # Scale the y axis to twice the normal order rate. The burst of orders after a
    # recovery is clipped, because it would dwarf the other bars.
    offered_rate = max(1, round(max(o.trial.offered_orders_per_s for o in outages)))
    has_series = any(o.trial.completed_orders_by_second for o in outages)
    ticks = (
        [(0.0, "0"), (offered_rate, f"{offered_rate:,}")]
        if has_series
        else [(0.0, " ")]
    )
    plots = []
    rows = []
    for outage in outages:
        name = outage.target.name
        title = outage_cell(outage).text
        if outage.time_outside_slo_s is not None:
            title = f"outage {title}"
        y = Axis(f"{name}: {title}", 0, 2 * offered_rate, ticks)
        plots.append(plot := Plot(x, y, 44 if has_series else 16))
        _shade_outage(plot, outage, 0.0)
        if (observed_s := outage.observation_duration_s) < end_s - 1:
            plot.draw_text_label((observed_s + 0.5, 0), "not observed", dy=-3)
        for second, count in outage.trial.completed_orders_by_second:
            at_s = second - outage.impact.fault_injected_at_s
            if -SECONDS_SHOWN_BEFORE_FAULT <= at_s <= observed_s - 0.9:
                corners = (at_s + 0.08, 0), (at_s + 0.92, min(count, plot.y_max))
                colour = target_colours(result)[name]
                plot.draw_box(*corners, colour, words=f"{count} {wording.plural_noun}")
                rows.append([name, f"{at_s:.0f}", str(count)])
    bars = (
        f"Bars: {wording.plural_noun} completed per second, cut off at "
        f"{2 * offered_rate:,}. "
    )
    return build_publishable_chart(
        FAILURE_SVG,
        fault_experiment_title(result, experiment),
        f"{bars if has_series else ''}Shaded: the outage, in which "
        f"{wording.client_noun}s "
        "failed or missed the SLO.",
        plots,
        {},
        ReportTable(
            ("target", "seconds since the fault", f"{wording.plural_noun} completed"),
            rows,
        ),
    )


def _shade_outage(plot: Plot, outage: Outage, at_s: float) -> None:
    """Draw a vertical line for a fault at time `at_s`, and shade the outage that
    followed.
    """
    label = f"{outage.fault.kind} {outage.fault.component}"
    for from_s, to_s in outage.periods_outside_slo_s:
        left, right = (
            at_s + min(s, outage.observation_duration_s) for s in (from_s, to_s)
        )
        plot.draw_box((left, plot.y_min), (right, plot.y_max), FAULT_COLOUR, 0.2, label)
    plot.draw_vertical_line(at_s, plot.y_min, plot.y_max, FAULT_COLOUR)


def percentile_chart(result: RunResult, operation: str, load: str, title: str) -> Chart:
    """Return a chart of latency by percentile. The x axis is logarithmic, so that 90 %,
    99 % and 99.9 % are evenly spaced. Each curve ends at the highest percentile for
    which there are enough samples.
    """
    curves = {
        target.name: pooled_latency(
            target.valid_trials_at(load), operation
        ).percentile_curve
        for target in result.measured_targets
    }
    colours = target_colours(result)
    plot, data = _percentile_plot(curves, colours, 330)
    return Chart(
        title,
        "From the intended start to the acknowledgement, over the baselines of all "
        "trials. A line ends where fewer than ten samples lie beyond it.",
        legend_html(colours) + plot.html(),
        data,
    )


def _percentile_plot(
    curves: Mapping[str, Sequence[tuple[float, float]]],
    colours: Mapping[str, str],
    height_px: int,
) -> tuple[Plot, ReportTable]:
    """Plot each target's (quantile, milliseconds) pairs, and list them in a table."""
    points = [(name, q, ms) for name, curve in curves.items() for q, ms in curve]
    max_nines = (
        max((_count_nines_in_quantile(q) for _, q, _ in points), default=1.0) * 1.03
    )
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
            dots=6,
        )
    rows = [[name, f"{q * 100:g} %", format_number(ms)] for name, q, ms in points]
    return plot, ReportTable(("target", "percentile", "latency, ms"), rows)


def _count_nines_in_quantile(quantile: float) -> float:
    return -math.log10(1 - quantile)


def cost_chart(result: RunResult) -> Chart:
    """Return a chart of the CPU milliseconds per order, by component."""
    load = result.load_level_names[0]
    wording = result.wording
    costs = {
        t.name: (t.valid_trials_at(load) or [t.representative_trial])[0].resource_usage
        for t in result.measured_targets
    }
    unmetered = {
        t.name: t.unmetered_components_text
        for t in result.measured_targets
        if t.unmetered_components_text
    }
    components = {
        name: cost.components if cost else ()
        for name, cost in costs.items()
        if cost or name in unmetered
    }
    sums = [
        sum(p.cpu_ms_per_order or 0.0 for p in usages) for usages in components.values()
    ]
    plot = Plot(
        linear_axis(f"CPU ms per {wording.singular_noun}", sums),
        Axis("", 0, max(1, len(components)), ()),
        56 * max(1, len(components)),
    )
    roles: dict[str, str] = {}
    rows = []
    for index, (name, usages) in enumerate(components.items()):
        top = len(components) - index
        total_ms = 0.0
        for usage in usages:
            colour = roles.setdefault(usage.role, PALETTE[len(roles) % len(PALETTE)])
            value = usage.cpu_ms_per_order or 0.0
            corners = (total_ms, top - 0.45), (total_ms + value, top - 0.95)
            plot.draw_box(
                *corners, colour, words=f"{usage.name}: {format_number(value)} ms"
            )
            total_ms += value
            values = usage.cpu_s, usage.cpu_ms_per_order, usage.written_bytes_per_order
            texts = [*map(format_number, values), format_number(usage.rss_bytes / 1e6)]
            rows.append([name, usage.name, usage.role, *texts])
        label = name
        if name in unmetered:
            rows.append([name, unmetered[name], "", *[NOT_MEASURED] * 4])
            label += f" ({NOT_MEASURED}: {unmetered[name]})"
        plot.draw_text_label((0, top - 0.45), label, dy=-5)
    return Chart(
        f"CPU per {wording.singular_noun}, by component",
        "CPU time in the baseline of the first trial, including idle CPU"
        f"{' and reads' if throughput_excludes_reads(result.workload) else ''}, "
        f"divided by the {wording.plural_noun} completed in it.",
        legend_html(roles) + plot.html(),
        ReportTable(_cost_column_names(wording.singular_noun), rows),
    )


def _cost_column_names(noun: str) -> tuple[str, ...]:
    per_operation = f"CPU ms/{noun}", f"bytes written/{noun}"
    return "target", "component", "role", "CPU s", *per_operation, "memory, MB"


def timeline_chart(
    result: RunResult, target: TargetResult, trial: TrialResult
) -> Chart:
    """Return a chart of order latency and throughput over time, with faults marked."""
    colour = target_colours(result)[target.name]
    wording = result.wording
    time_axis = Axis("", 0, trial.load_duration_s, ())
    counts = [count for _, count in trial.completed_orders_by_second]
    x = linear_axis(
        "seconds since the start of the load", [trial.load_duration_s / 1.05]
    )
    latency_plot = Plot(
        time_axis,
        logarithmic_axis(
            f"{wording.singular_noun} latency, ms (log)",
            (ms for _, ms, _ in trial.order_latency_samples),
        ),
        150,
    )
    rate_plot = Plot(x, linear_axis(wording.rate_unit, counts), 70)
    for outage in outages_in_trial(target, trial):
        _shade_outage(latency_plot, outage, outage.impact.fault_injected_at_s)
    legend_colours = {}
    for outcome, dot_colour in {"ok": colour, **OUTCOME_COLOURS}.items():
        points = [
            (t, ms)
            for t, ms, status in trial.order_latency_samples
            if status == outcome
        ]
        if points:
            legend_colours["acknowledged" if outcome == "ok" else outcome] = dot_colour
            size = 4 if outcome == "ok" else 7
            latency_plot.draw_dots(points, dot_colour, size, 0.7)
    for second, count in trial.completed_orders_by_second:
        rate_plot.draw_box((second + 0.05, 0), (second + 0.95, count), colour, 0.55)
    if trial.block_statistics is not None:
        legend_colours["final blocks"] = GREY
        high = max(counts, default=1) * 0.08
        for at_s in trial.block_statistics.block_arrival_times_s:
            rate_plot.draw_vertical_line(at_s, 0, high, GREY)
    return Chart(
        f"{target.name}, trial {trial.number}",
        f"Each point is one {wording.singular_noun} at its intended start. Bars: "
        f"{wording.plural_noun} completed per second. Shaded: the outage.",
        legend_html(legend_colours) + latency_plot.html(has_x=False) + rate_plot.html(),
        ReportTable(
            (
                "second",
                f"{wording.plural_noun} completed",
                f"{wording.plural_noun} started",
                "of these not served",
                "slowest, ms",
            ),
            [
                [str(s), str(n), *_timeline_cells_for_second(trial, s)]
                for s, n in trial.completed_orders_by_second
            ],
        ),
    )


def _timeline_cells_for_second(trial: TrialResult, second: int) -> list[str]:
    points = [p for p in trial.order_latency_samples if second <= p[0] < second + 1]
    slowest = max((ms for _, ms, _ in points), default=None)
    unserved = sum(outcome != "ok" for _, _, outcome in points)
    return [str(len(points)), str(unserved), format_number(slowest)]
