"""Draws the orders around each fault, and over the course of each trial."""

from dataclasses import replace

from chandlery.bench.analysis.failures.findings import (
    FailureFindings,
    FaultTrial,
    Timeline,
)
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.report.charts import (
    FAILURE_SVG,
    OUTCOME_COLOURS,
    SECONDS_SHOWN_BEFORE_FAULT,
)
from chandlery.bench.report.colours import FAULT_COLOUR, target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import (
    INK,
    Axis,
    Plot,
    Shape,
    linear_axis,
    logarithmic_axis,
    rectangle,
)
from chandlery.bench.results.document import Chart, ReportRow, ReportTable
from chandlery.bench.workload.wording import capitalized

DOWNTIME_OPACITY = 0.2
MARKS_CAPTION = "Red line: a fault. Black line: its repair begins. Shaded: downtime."


def main_fault_chart(failures: FailureFindings) -> Chart | None:
    """Return the chart of the run's first fault, if it has one."""
    chart = fault_chart(failures.run, failures.faults[0]) if failures.faults else None
    return chart and replace(chart, svg_file_name=FAILURE_SVG)


def fault_chart(run: RunSetup, fault: FaultTrial) -> Chart | None:
    """Return a chart of the orders around a fault, in each target's worst trial."""
    shown = [
        (timeline, min(faults_s))
        for timeline in map(fault.worst_timeline, fault.targets)
        if (
            faults_s := [
                f.impact.fault_injected_at_s for f in timeline.faults if f.impact
            ]
        )
    ]
    if not shown:
        return None
    lengths_s = [timeline.duration_s - fault_s for timeline, fault_s in shown]
    x = linear_axis("seconds since the fault", lengths_s, -SECONDS_SHOWN_BEFORE_FAULT)
    # The burst of orders after a recovery is cut off, or it would dwarf the other bars.
    rate = max(1, round(max(timeline.offered_orders_per_s for timeline, _ in shown)))
    ticks = [(0.0, "0"), (rate, f"{rate:,}")]
    plots = []
    rows: list[ReportRow] = []
    for timeline, fault_s in shown:
        title = run.title(timeline.target)
        plots.append(Plot(x, Axis(title, 0, 2 * rate, ticks), 60))
        counts = _draw_course(run, plots[-1], timeline, fault_s)
        rows += [[title, f"{at_s:z.0f}", str(count)] for at_s, count in counts]
    orders = run.wording.plural_noun
    caption = f"Bars: {orders} completed per second, cut off at {2 * rate:,}."
    table = ReportTable(("target", x.title, f"{orders} completed"), rows)
    title = capitalized(fault.name)
    return Chart(title, f"{caption} {MARKS_CAPTION}", Drawing(title, [plots]), table)


def timeline_chart(run: RunSetup, timeline: Timeline) -> Chart:
    """Return a chart of order latency and throughput over the whole of one trial."""
    wording = run.wording
    x = Axis("seconds since the start of the load", 0, timeline.duration_s or 1)
    rates = [count for _, count in timeline.completed_orders_by_second]
    plots = [Plot(x, linear_axis(wording.rate_unit, rates), 70)]
    counts = _draw_course(run, plots[0], timeline, 0.0)
    captions = [f"Bars: {wording.plural_noun} completed per second."]
    if timeline.latency_samples:  # A published run has none.
        plots.append(_latency_plot(run, timeline, x))
        captions.append(
            f"Each point is one {wording.singular_noun} at its intended start; large "
            "ones failed (red) or have an unknown outcome (grey)."
        )
    if timeline.faults:
        captions.append(MARKS_CAPTION)
    rows = [[f"{at_s:.0f}", str(count)] for at_s, count in counts]
    table = ReportTable(("second", f"{wording.plural_noun} completed"), rows)
    title = f"{run.title(timeline.target)}, trial {timeline.trial_number}"
    return Chart(title, " ".join(captions), Drawing(title, [plots]), table)


def _draw_course(
    run: RunSetup, plot: Plot, timeline: Timeline, origin_s: float
) -> list[tuple[float, int]]:
    """Draw a trial's orders per second, its faults and their downtime, with times that
    count from `origin_s`. Return the orders that are drawn.
    """
    low, high = plot.y.low, plot.y.high
    impacts = dict.fromkeys(fault.impact for fault in timeline.faults if fault.impact)
    downtime = [
        rectangle(from_s - origin_s, to_s - origin_s, low, high)
        for impact in impacts
        for from_s, to_s in impact.downtime_periods_s or ()
    ]
    counts = [
        (second - origin_s, count)
        for second, count in timeline.completed_orders_by_second
        if plot.x.low <= second - origin_s and second + 0.9 < timeline.duration_s
    ]
    bars = [rectangle(s + 0.08, s + 0.92, 0, min(n, high)) for s, n in counts if n]
    plot.shapes.append(Shape(downtime, FAULT_COLOUR, opacity=DOWNTIME_OPACITY))
    plot.shapes.append(Shape(bars, target_colours(run)[timeline.target]))
    marks = [(impact.fault_injected_at_s, FAULT_COLOUR) for impact in impacts]
    marks += [
        (f.repair_began_at_s, INK) for f in timeline.faults if f.repair_began_at_s
    ]
    for at_s, colour in marks:
        plot.draw_vertical_line(min(at_s - origin_s, plot.x.high), low, high, colour)
    return counts


def _latency_plot(run: RunSetup, timeline: Timeline, x: Axis) -> Plot:
    samples = timeline.latency_samples
    title = f"{run.wording.singular_noun} latency, ms (log)"
    plot = Plot(x, logarithmic_axis(title, (ms for _, ms, _ in samples)), 150)
    colours = {"ok": target_colours(run)[timeline.target], **OUTCOME_COLOURS}
    for outcome, colour in colours.items():
        points = [
            (at_s, max(ms, plot.y.low))
            for at_s, ms, status in samples
            if status == outcome and at_s <= x.high
        ]
        plot.draw_dots(points, colour, 3 if outcome == "ok" else 5, 0.7)
    return plot
