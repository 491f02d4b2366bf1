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
    outages_of,
)
from chandlery.bench.analysis.metrics import pooled_latency
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.statistics import QUANTILES
from chandlery.bench.analysis.sweep import (
    ProbeResult,
    passes_minus_failures,
    probes_by_rate,
)
from chandlery.bench.analysis.terms import (
    has_uncounted_reads,
)
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.report.headline import experiment_name, outage_cell
from chandlery.bench.report.plot import (
    GREY,
    Axis,
    Plot,
    legend,
    linear_axis,
    logarithmic_axis,
    stacked_html,
    stacked_svg,
)
from chandlery.bench.report.throughput import latency_limits
from chandlery.bench.results.document import (
    NOT_MEASURED,
    Chart,
    Row,
    Table,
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
TIMELINE_BEFORE_FAULT_S = 5
"""A failure timeline starts this many seconds before the fault."""
THROUGHPUT_SVG, FAILURE_SVG = "throughput.svg", "failure.svg"
LATENCY_SVG, DAILY_LOAD_SVG = "latency.svg", "day.svg"
SCALING_SVG = "scaling.svg"
PUBLISHED_SVGS = (THROUGHPUT_SVG, FAILURE_SVG, LATENCY_SVG, DAILY_LOAD_SVG, SCALING_SVG)


def target_colours(result: RunResult) -> dict[str, str]:
    """Return the chart colour of each deployment that has results."""
    return {
        target.name: PALETTE[position % len(PALETTE)]
        for position, target in enumerate(result.targets)
        if target.trials or target.probes
    }


def published_chart(
    file: str,
    title: str,
    caption: str,
    plots: Sequence[Plot],
    colours: Mapping[str, str],
    data: Table,
) -> Chart:
    """Return a chart of stacked plots that is also published as the image `file`."""
    html, svg = stacked_html(plots, colours), stacked_svg(title, plots, colours)
    return Chart(title, caption, html, data, file, svg)


def load_sweep_chart(result: RunResult) -> Chart | None:
    """Return a chart of order latency against throughput, from the sweep over
    increasing request rates. Return None if the run had no such sweep.
    """
    curves = {
        target.name: [
            (*_probe_medians(probes), passes_minus_failures(probes) > 0)
            for _, probes in sorted(
                probes_by_rate(_valid_probes(target.probes)).items()
            )
        ]
        for target in result.targets
        if _valid_probes(target.probes)
    }
    if not curves:
        return None
    points = [point for curve in curves.values() for point in curve]
    limits, terms = latency_limits(result), result.wording
    latencies = [ms for point in points for ms in point[1:3] if ms]
    plot = Plot(
        linear_axis(f"throughput, {terms.rate_unit}", (point[0] for point in points)),
        logarithmic_axis(
            f"{terms.singular_noun} latency, ms",
            [*latencies, *(1.5 * ms for ms in limits)],
        ),
        210,
    )
    for limit in limits:
        label = "SLO " * (limit == limits[-1]) + format_milliseconds(limit)
        plot.draw_horizontal_line(limit, label)
    colours = {name: target_colours(result)[name] for name in curves}
    for name, curve in curves.items():
        colour = colours[name]
        plot.draw_line([(x, p50) for x, p50, _, _ in curve if p50], colour, dashed=True)
        plot.draw_line([(x, tail) for x, _, tail, _ in curve if tail], colour)
        plot.draw_dots(
            [(x, tail) for x, _, tail, held in curve if tail and held], colour, 8
        )
        for x, p50, tail, is_sustained in curve:
            if not is_sustained and (ms := tail or p50):
                plot.draw_cross((x, ms), colour)
    tail_name = quantile_name(result.scenario.sweep_objective.order_quantile)
    rows: list[Row] = [
        [name, *map(format_number, (x, p50, tail)), "yes" if held else "no"]
        for name, curve in curves.items()
        for x, p50, tail, held in curve
    ]
    return published_chart(
        THROUGHPUT_SVG,
        "Latency against throughput",
        f"Solid: {tail_name}. Dashed: p50. A cross marks a rate that was not "
        f"sustained: {slo_operation_names(result, 'or')} missed the SLO, or the "
        "backlog grew.",
        [plot],
        colours,
        Table(
            ("target", terms.rate_unit, "p50, ms", f"{tail_name}, ms", "sustained"),
            rows,
        ),
    )


def slo_operation_names(result: RunResult, conjunction: str) -> str:
    """Name the operations to which the SLO applies, as in "orders and reads"."""
    has_others = has_uncounted_reads(result.workload)
    return result.wording.plural_noun + f" {conjunction} reads" * has_others


def _valid_probes(probes: Sequence[ProbeResult]) -> list[ProbeResult]:
    return [probe for probe in probes if probe.is_valid]


def _probe_medians(
    probes: Sequence[ProbeResult],
) -> tuple[float, float | None, float | None]:
    """Return the median throughput, p50 latency and tail latency of repeated
    measurements at one request rate.
    """
    p50 = [probe.order_p50_ms for probe in probes if probe.order_p50_ms]
    tail = [probe.order_quantile_ms for probe in probes if probe.order_quantile_ms]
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
        trials = target.valid_trials_at(result.load_names[0])
        orders = [o for trial in trials if (o := trial.counted_operations_result)]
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
    return published_chart(LATENCY_SVG, title, caption, [plot], colours, data)


def daily_load_chart(result: RunResult) -> Chart | None:
    """Return a chart of order latency and throughput over time, from each target's
    first valid trial. Return None if the arrival rate was constant.
    """
    periods = {
        target.name: trial.periods
        for target in result.measured_targets
        for trial in target.valid_trials_at(result.load_names[0])[:1]
        if trial.periods
    }
    if not periods:
        return None
    terms = result.wording
    every = [(name, one) for name, some in periods.items() for one in some]
    x = linear_axis("seconds since the start of the load", (p.at_s for _, p in every))
    latencies = (ms for _, p in every for ms in (p.p50_ms, p.p95_ms) if ms)
    above = Plot(
        x, logarithmic_axis(f"{terms.singular_noun} latency, ms", latencies), 170
    )
    below = Plot(
        x, linear_axis(terms.rate_unit, (p.orders_per_s for _, p in every)), 80
    )
    colours = {name: target_colours(result)[name] for name in periods}
    for name, target_periods in periods.items():
        colour = colours[name]
        above.draw_line(
            [(p.at_s, p.p50_ms) for p in target_periods if p.p50_ms],
            colour,
            dashed=True,
        )
        above.draw_line(
            [(p.at_s, p.p95_ms) for p in target_periods if p.p95_ms], colour
        )
        below.draw_line([(p.at_s, p.orders_per_s) for p in target_periods], colour)
    rows: list[Row] = [
        [name, *map(format_number, (p.at_s, p.orders_per_s, p.p50_ms, p.p95_ms))]
        for name, p in every
    ]
    return published_chart(
        DAILY_LOAD_SVG,
        "Latency and throughput over time",
        "Solid: p95. Dashed: p50. A line leaves out the periods with too few "
        f"{terms.plural_noun}. The throughput lines coincide while all targets keep "
        "up with the load.",
        [above, below],
        colours,
        Table(("target", "second", terms.rate_unit, "p50, ms", "p95, ms"), rows),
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
        one
        for name in experiment.outages_by_target
        if (one := experiment.worst_outage(name))
    ]
    if not outages:
        return None
    end_s, terms = max(one.observed_s for one in outages), result.wording
    x = linear_axis("seconds since the fault", [end_s], -TIMELINE_BEFORE_FAULT_S)
    # Scale the y axis to twice the normal order rate. The burst of orders after a
    # recovery is clipped, because it would dwarf the other bars.
    offered_rate = max(1, round(max(one.trial.offered_orders_per_s for one in outages)))
    has_series = any(one.trial.goodput_per_second for one in outages)
    ticks = (
        [(0.0, "0"), (offered_rate, f"{offered_rate:,}")]
        if has_series
        else [(0.0, " ")]
    )
    plots, rows = [], []
    for outage in outages:
        name, title = outage.target.name, outage_cell(outage).text
        if outage.seconds is not None:
            title = f"outage {title}"
        y = Axis(f"{name}: {title}", 0, 2 * offered_rate, ticks)
        plots.append(plot := Plot(x, y, 44 if has_series else 16))
        _shade_outage(plot, outage, 0.0)
        if outage.observed_s < end_s - 1:
            plot.draw_text_label((outage.observed_s + 0.5, 0), "not observed", dy=-3)
        for second, count in outage.trial.goodput_per_second:
            at_s = second - outage.impact.at_s
            if -TIMELINE_BEFORE_FAULT_S <= at_s <= outage.observed_s - 0.9:
                ends = (at_s + 0.08, 0), (at_s + 0.92, min(count, plot.y_max))
                colour = target_colours(result)[name]
                plot.draw_box(*ends, colour, words=f"{count} {terms.plural_noun}")
                rows.append([name, f"{at_s:.0f}", str(count)])
    bars = (
        f"Bars: {terms.plural_noun} completed per second, cut off at "
        f"{2 * offered_rate:,}. "
    )
    return published_chart(
        FAILURE_SVG,
        experiment_name(result, experiment),
        f"{bars * has_series}Shaded: the outage, in which {terms.client}s failed or "
        "missed the SLO.",
        plots,
        {},
        Table(
            ("target", "seconds since the fault", f"{terms.plural_noun} completed"),
            rows,
        ),
    )


def _shade_outage(plot: Plot, outage: Outage, at_s: float) -> None:
    """Draw a vertical line for a fault at time `at_s`, and shade the outage that
    followed.
    """
    label = f"{outage.fault.kind} {outage.fault.component}"
    for from_s, to_s in outage.periods_s:
        left, right = (at_s + min(s, outage.observed_s) for s in (from_s, to_s))
        plot.draw_box((left, plot.y_min), (right, plot.y_max), FAULT_COLOUR, 0.2, label)
    plot.draw_vertical_line(at_s, plot.y_min, plot.y_max, FAULT_COLOUR)


def percentile_chart(result: RunResult, operation: str, load: str, title: str) -> Chart:
    """Return a chart of latency by percentile. The x axis is logarithmic, so that 90 %,
    99 % and 99.9 % are evenly spaced. Each curve ends at the highest percentile for
    which there are enough samples.
    """
    curves = {
        target.name: pooled_latency(target.valid_trials_at(load), operation).curve
        for target in result.measured_targets
    }
    colours = target_colours(result)
    plot, data = _percentile_plot(curves, colours, 330)
    return Chart(
        title,
        "From the intended start to the acknowledgement, over the baselines of all "
        "trials. A line ends where fewer than ten samples lie beyond it.",
        legend(colours) + plot.html(),
        data,
    )


def _percentile_plot(
    curves: Mapping[str, Sequence[tuple[float, float]]],
    colours: Mapping[str, str],
    height_px: int,
) -> tuple[Plot, Table]:
    """Plot each target's (quantile, milliseconds) pairs, and list them in a table."""
    points = [(name, q, ms) for name, curve in curves.items() for q, ms in curve]
    max_nines = max((_count_nines(q) for _, q, _ in points), default=1.0) * 1.03
    # The label of p95 has room only on an axis that ends before p99.
    labelled = QUANTILE_TICKS if max_nines >= _count_nines(0.99) else (0.5, 0.9, 0.95)
    ticks = [
        (_count_nines(q), f"{q * 100:g} %")
        for q in labelled
        if _count_nines(q) <= max_nines
    ]
    plot = Plot(
        Axis("percentile", 0, max_nines, ticks),
        logarithmic_axis("latency, ms (log)", (ms for *_, ms in points)),
        height_px,
    )
    for name, curve in curves.items():
        plot.draw_line(
            [(_count_nines(q), ms) for q, ms in curve], colours[name], dots=6
        )
    rows = [[name, f"{q * 100:g} %", format_number(ms)] for name, q, ms in points]
    return plot, Table(("target", "percentile", "latency, ms"), rows)


def _count_nines(quantile: float) -> float:
    return -math.log10(1 - quantile)


def cost_chart(result: RunResult) -> Chart:
    """Return a chart of the CPU milliseconds per order, by component."""
    first, terms = result.load_names[0], result.wording
    costs = {
        t.name: (t.valid_trials_at(first) or [t.representative_trial])[0].cost
        for t in result.measured_targets
    }
    unmetered = {
        t.name: t.unmetered_scope for t in result.measured_targets if t.unmetered_scope
    }
    components = {
        name: cost.components if cost else ()
        for name, cost in costs.items()
        if cost or name in unmetered
    }
    sums = [
        sum(p.cpu_ms_per_order or 0.0 for p in parts) for parts in components.values()
    ]
    plot = Plot(
        linear_axis(f"CPU ms per {terms.singular_noun}", sums),
        Axis("", 0, max(1, len(components)), ()),
        56 * max(1, len(components)),
    )
    roles: dict[str, str] = {}
    rows = []
    for index, (name, parts) in enumerate(components.items()):
        top, reached = len(components) - index, 0.0
        for part in parts:
            colour = roles.setdefault(part.role, PALETTE[len(roles) % len(PALETTE)])
            value = part.cpu_ms_per_order or 0.0
            ends = (reached, top - 0.45), (reached + value, top - 0.95)
            plot.draw_box(
                *ends, colour, words=f"{part.name}: {format_number(value)} ms"
            )
            reached += value
            figures = part.cpu_s, part.cpu_ms_per_order, part.written_bytes_per_order
            texts = [*map(format_number, figures), format_number(part.rss_bytes / 1e6)]
            rows.append([name, part.name, part.role, *texts])
        label = name
        if name in unmetered:
            rows.append([name, unmetered[name], "", *[NOT_MEASURED] * 4])
            label += f" ({NOT_MEASURED}: {unmetered[name]})"
        plot.draw_text_label((0, top - 0.45), label, dy=-5)
    return Chart(
        f"CPU per {terms.singular_noun}, by component",
        "CPU time in the baseline of the first trial, including idle CPU"
        f"{' and reads' * has_uncounted_reads(result.workload)}, divided by the "
        f"{terms.plural_noun} completed in it.",
        legend(roles) + plot.html(),
        Table(_cost_column_names(terms.singular_noun), rows),
    )


def _cost_column_names(noun: str) -> tuple[str, ...]:
    per_operation = f"CPU ms/{noun}", f"bytes written/{noun}"
    return "target", "component", "role", "CPU s", *per_operation, "memory, MB"


def timeline_chart(
    result: RunResult, target: TargetResult, trial: TrialResult
) -> Chart:
    """Return a chart of order latency and throughput over time, with faults marked."""
    colour, terms = target_colours(result)[target.name], result.wording
    ends = Axis("", 0, trial.load_s, ())
    counts = [count for _, count in trial.goodput_per_second]
    x = linear_axis("seconds since the start of the load", [trial.load_s / 1.05])
    above = Plot(
        ends,
        logarithmic_axis(
            f"{terms.singular_noun} latency, ms (log)",
            (ms for _, ms, _ in trial.order_points),
        ),
        150,
    )
    below = Plot(x, linear_axis(terms.rate_unit, counts), 70)
    for outage in outages_of(target, trial):
        _shade_outage(above, outage, outage.impact.at_s)
    fault_keys = {}
    for outcome, its_colour in {"ok": colour, **OUTCOME_COLOURS}.items():
        points = [(at, ms) for at, ms, how in trial.order_points if how == outcome]
        if points:
            fault_keys["acknowledged" if outcome == "ok" else outcome] = its_colour
            size = 4 if outcome == "ok" else 7
            above.draw_dots(points, its_colour, size, 0.7)
    for second, count in trial.goodput_per_second:
        below.draw_box((second + 0.05, 0), (second + 0.95, count), colour, 0.55)
    if trial.blocks is not None:
        fault_keys["final blocks"] = GREY
        high = max(counts, default=1) * 0.08
        for at_s in trial.blocks.final_s:
            below.draw_vertical_line(at_s, 0, high, GREY)
    return Chart(
        f"{target.name}, trial {trial.number}",
        f"Each point is one {terms.singular_noun} at its intended start. Bars: "
        f"{terms.plural_noun} completed per second. Shaded: the outage.",
        legend(fault_keys) + above.html(has_x=False) + below.html(),
        Table(
            (
                *(
                    "second",
                    f"{terms.plural_noun} completed",
                    f"{terms.plural_noun} started",
                ),
                *("of these not served", "slowest, ms"),
            ),
            [
                [str(s), str(n), *_timeline_second_cells(trial, s)]
                for s, n in trial.goodput_per_second
            ],
        ),
    )


def _timeline_second_cells(trial: TrialResult, second: int) -> list[str]:
    points = [p for p in trial.order_points if second <= p[0] < second + 1]
    slowest = max((ms for _, ms, _ in points), default=None)
    unserved = sum(outcome != "ok" for _, _, outcome in points)
    return [str(len(points)), str(unserved), format_number(slowest)]
