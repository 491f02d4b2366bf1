"""Draws the orders around each fault, and over the course of each trial."""

import math
from collections.abc import Sequence

from chandlery.bench.analysis.failures.failover import Outage
from chandlery.bench.analysis.failures.findings import (
    FailureFindings,
    FaultResults,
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
from chandlery.bench.report.failures.cells import (
    downtime_cell,
    fault_experiment_title,
    format_served_share,
    time_to_normal_cell,
)
from chandlery.bench.report.plot import (
    INK,
    Axis,
    Label,
    Plot,
    Shape,
    linear_axis,
    logarithmic_axis,
    rectangle,
)
from chandlery.bench.results.document import (
    Chart,
    ReportRow,
    ReportTable,
    format_number,
)

DOWNTIME_OPACITY = 0.2


def main_fault_chart(failures: FailureFindings) -> Chart | None:
    """Return the chart of the run's first fault, if it has one."""
    return fault_chart(failures.run, failures.faults[0]) if failures.faults else None


def fault_chart(run: RunSetup, fault: FaultResults) -> Chart | None:
    """Return a chart of each target's offered and completed orders around a fault."""
    outages = [
        max(one.judged, key=_unserved_share_under_load)
        if one.judged
        else one.unjudged[0]
        for one in fault.outcomes
        if one.judged or one.unjudged
    ]
    if not outages:
        return None
    end_s = max(o.observation_duration_s for o in outages)
    wording = run.wording
    x = linear_axis("seconds since the fault", [end_s], -SECONDS_SHOWN_BEFORE_FAULT)
    # Scale the y axis to twice the normal order rate. The burst of orders after a
    # recovery is clipped, because it would dwarf the other bars.
    rates = (
        o.buyers_per_s if o.is_under_load else o.offered_orders_per_s for o in outages
    )
    offered_rate = max(1, round(max(rates)))
    has_series = any(o.completed_orders_by_second for o in outages)
    ticks = [(0.0, "0"), (offered_rate, f"{offered_rate:,}")] if has_series else []
    height_px = 90 if fault.is_under_load else 44
    colours = target_colours(run)
    plots = []
    rows: list[ReportRow] = []
    for outage in outages:
        name = outage.target_name
        y = Axis(f"{name}: {_outcome_text(outage)}", 0, 2 * offered_rate, ticks)
        plot = Plot(x, y, height_px if has_series else 16)
        plots.append(plot)
        _shade_downtime(plot, outage, 0.0)
        observed_s = outage.observation_duration_s
        if observed_s < 0.75 * end_s:  # A shorter gap has no space for the label.
            plot.labels.append(Label((observed_s + 0.5, 0), "not observed", rise_px=3))
        completed = _counts_around_fault(outage, outage.completed_orders_by_second)
        offered = _counts_around_fault(outage, outage.fault.offered_orders_by_second)
        _draw_counts_per_second(plot, [*completed.items()], colours[name])
        line = [(at_s + 0.5, min(count, y.high)) for at_s, count in offered.items()]
        plot.shapes.append(Shape([line] if line else [], INK, 1.0))
        rows += [
            [name, f"{at_s:z.0f}", format_number(offered.get(at_s)), str(count)]
            for at_s, count in completed.items()
        ]
    caption = _fault_marks_text(outages)
    if any(outage.fault.offered_orders_by_second for outage in outages):
        caption = f"Line: {wording.plural_noun} offered. {caption}"
    if has_series:
        caption = (
            f"Bars: {wording.plural_noun} completed per second, cut off at "
            f"{2 * offered_rate:,}. {caption}"
        )
    counts = [f"{wording.plural_noun} {verb}" for verb in ("offered", "completed")]
    title = fault_experiment_title(fault)
    table = ReportTable(("target", "seconds since the fault", *counts), rows)
    return Chart(title, caption, Drawing(title, [plots]), table, FAILURE_SVG)


def _unserved_share_under_load(outage: Outage) -> float:
    if not outage.is_under_load:
        return 0.0
    return 1 - (outage.served_share or 0.0) + (not outage.has_recovered)


def _counts_around_fault(
    outage: Outage, counts_by_second: Sequence[tuple[int, int]]
) -> dict[float, int]:
    """Return the counts that a fault's chart shows, by seconds since the fault."""
    fault_s = outage.impact.fault_injected_at_s
    last_s = outage.observation_duration_s - 0.9
    return {
        second - fault_s: count
        for second, count in counts_by_second
        if -SECONDS_SHOWN_BEFORE_FAULT <= second - fault_s <= last_s
    }


def _outcome_text(outage: Outage) -> str:
    if outage.not_judged_reason:
        return outage.not_judged_reason
    if outage.is_under_load and outage.served_share is not None:
        served = f"{format_served_share(outage.served_share)} served"
        if not outage.has_recovered:
            return f"{served}, never normal"
        return f"{served}, normal after {time_to_normal_cell(outage).text}"
    text = downtime_cell(outage).text
    if outage.downtime_s is None or math.isinf(outage.downtime_s):
        return text
    return f"downtime {text}" if outage.downtime_s else "no downtime"


def _fault_marks_text(outages: Sequence[Outage]) -> str:
    """Explain what `_shade_downtime` draws."""
    if not outages:
        return ""
    return "Red line: the fault. Shaded: downtime."


def _shade_downtime(plot: Plot, outage: Outage, at_s: float) -> None:
    """Mark a fault at the time `at_s`, and shade the downtime that followed."""
    end_s = min(at_s + outage.observation_duration_s, plot.x.high)
    boxes = [
        rectangle(at_s + from_s, min(at_s + to_s, end_s), plot.y.low, plot.y.high)
        for from_s, to_s in outage.downtime_periods_s
        if at_s + from_s < end_s
    ]
    plot.shapes.append(Shape(boxes, FAULT_COLOUR, opacity=DOWNTIME_OPACITY))
    plot.draw_vertical_line(at_s, plot.y.low, plot.y.high, FAULT_COLOUR)


def _draw_counts_per_second(
    plot: Plot, counts: Sequence[tuple[float, int]], colour: str
) -> None:
    boxes = [
        rectangle(at_s + 0.08, at_s + 0.92, 0, min(count, plot.y.high))
        for at_s, count in counts
        if count and at_s < plot.x.high
    ]
    plot.shapes.append(Shape(boxes, colour))


def timeline_chart(run: RunSetup, timeline: Timeline) -> Chart:
    """Return a chart of order latency and throughput over time, with faults marked."""
    colour = target_colours(run)[timeline.target]
    wording = run.wording
    counts = [count for _, count in timeline.completed_orders_by_second]
    x = Axis("seconds since the start of the load", 0, timeline.duration_s or 1)
    rate_plot = Plot(x, linear_axis(wording.rate_unit, counts), 70)
    _draw_counts_per_second(rate_plot, timeline.completed_orders_by_second, colour)
    plots = [rate_plot]
    caption = f"Bars: {wording.plural_noun} completed per second."
    if timeline.block_times_s:
        caption += " Marks at their foot: final blocks."
        marks = [
            [(at_s, 0.0), (at_s, rate_plot.y.high * 0.08)]
            for at_s in timeline.block_times_s
            if 0 <= at_s <= x.high
        ]
        rate_plot.shapes.append(Shape(marks, INK, 0.5))
    header = ["second", f"{wording.plural_noun} completed"]
    rows = [[str(s), str(count)] for s, count in timeline.completed_orders_by_second]
    if timeline.latency_samples:  # A published run has none.
        plots.insert(
            0, _latency_samples_plot(timeline, x, wording.singular_noun, colour)
        )
        caption = (
            f"Each point is one {wording.singular_noun} at its intended start; large "
            f"ones failed (red) or have an unknown outcome (grey). {caption}"
        )
        header += [
            f"{wording.plural_noun} started",
            "of these not served",
            "slowest, ms",
        ]
        for row, (second, _) in zip(
            rows, timeline.completed_orders_by_second, strict=True
        ):
            row.extend(_timeline_cells_for_second(timeline, second))
    outages = timeline.outages
    for outage in outages:
        _shade_downtime(plots[0], outage, outage.impact.fault_injected_at_s)
    title = f"{timeline.target}, trial {timeline.trial_number}"
    caption = f"{caption} {_fault_marks_text(outages)}".strip()
    return Chart(title, caption, Drawing(title, [plots]), ReportTable(header, rows))


def _latency_samples_plot(timeline: Timeline, x: Axis, noun: str, colour: str) -> Plot:
    samples = timeline.latency_samples
    y = logarithmic_axis(f"{noun} latency, ms (log)", (ms for _, ms, _ in samples))
    plot = Plot(x, y, 150)
    for outcome, dot_colour in {"ok": colour, **OUTCOME_COLOURS}.items():
        points = [
            (at_s, max(ms, y.low))
            for at_s, ms, status in samples
            if status == outcome and at_s <= x.high
        ]
        plot.draw_dots(points, dot_colour, 3 if outcome == "ok" else 5, 0.7)
    return plot


def _timeline_cells_for_second(timeline: Timeline, second: int) -> list[str]:
    points = [p for p in timeline.latency_samples if second <= p[0] < second + 1]
    slowest = max((ms for _, ms, _ in points), default=None)
    unserved = sum(outcome != "ok" for _, _, outcome in points)
    return [str(len(points)), str(unserved), format_number(slowest)]
