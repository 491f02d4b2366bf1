"""Builds the parts of a report that show how throughput and CPU grow: the table and the
chart of the scaling steps, each server's utilization, and the CPU curve.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.run import RunResult, TargetResult, target_capacity
from chandlery.bench.analysis.scaling import (
    BUSIEST_HOUR_TO_MEAN_RATIO,
    CLEAR_CHANGE_RATIO_MIN,
    ScalingStep,
    scaling_steps,
)
from chandlery.bench.analysis.sweep import probes_by_rate
from chandlery.bench.report.charts import (
    PALETTE,
    SCALING_SVG,
    build_publishable_chart,
    target_colours,
)
from chandlery.bench.report.plot import Axis, Plot, Point, legend_html, linear_axis
from chandlery.bench.report.projection import (
    capacity_projection_as_json as capacity_projection_as_json,
)
from chandlery.bench.report.projection import (
    capacity_projection_section as capacity_projection_section,
)
from chandlery.bench.report.throughput import (
    bottleneck_cell,
    peak_cell,
    server_count_and_size_cell,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Chart,
    GroupHeading,
    Paragraph,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_number,
)
from chandlery.bench.workload.scenario import get_load_levels

SIDE_BY_SIDE_TARGETS_MAX = 4
"""A report with more targets than this opens with the scaling chart."""
BACKEND_COLOURS = {"centralized": PALETTE[0], "chain": PALETTE[1]}
BAR_ROW_HEIGHT_PX = 32
VISITS_PER_DAY_NOTE = (
    "Visits per day are those of a holiday whose busiest hour, at "
    f"{BUSIEST_HOUR_TO_MEAN_RATIO:.1f} times the day's mean, just reaches the peak."
)


def is_scaling_run(result: RunResult) -> bool:
    """Return whether a run is about the throughput of many setups on equal servers."""
    is_ranked = bool(result.cpu_allowance.limit_method) and not result.scenario.faults
    return is_ranked and len(result.targets) > SIDE_BY_SIDE_TARGETS_MAX


def scaling_table(result: RunResult) -> ReportTable:
    """Return each step's servers, peak throughput, bottleneck and gain, by mix."""

    def cells(step: ScalingStep, mix: str) -> list[str | None]:
        target = step.target
        return [
            server_count_and_size_cell(target),
            peak_cell(result, target, mix) or throughput_cell(result, target),
            _visits_per_day_cell(step),
            bottleneck_cell(result, target, mix),
            _gain_cell(step),
        ]

    header = ("servers", result.wording.rate_unit, "visits/day", "bottleneck", "gain")
    return _table_of_steps(result, header, cells)


def _table_of_steps(
    result: RunResult,
    header: Sequence[str],
    cells: Callable[[ScalingStep, str], Sequence[str | None]],
) -> ReportTable:
    rows: list[ReportRow] = []
    mixes = result.scenario.mix_names
    for mix in mixes:
        if len(mixes) > 1:
            rows.append(GroupHeading(mix))
        for step in scaling_steps(result, mix):
            texts = (NOT_AVAILABLE if c is None else c for c in cells(step, mix))
            rows.append([f"{step.number}. {step.target.name}", *texts])
    return ReportTable(
        ("step", *header), rows, is_sortable=False, has_numeric_columns=True
    )


def _visits_per_day_cell(step: ScalingStep) -> str | None:
    if step.peak is None or step.visits_per_day is None:
        return None
    text = f"{format_number(step.visits_per_day / 1e6, 2)} million"
    return f"at least {text}" if step.peak.lower_bound_reason else text


def _gain_cell(step: ScalingStep) -> str | None:
    if step.base is None:
        return ""
    if step.peak is None or step.gain is None:
        return None
    text = f"{step.gain:.1f} x step {step.base.number}"
    if step.peak.lower_bound_reason:
        return f"at least {text}"
    if step.is_clear_change and step.gain > 1:
        return text
    if step.adds_availability and step.gain < CLEAR_CHANGE_RATIO_MIN:
        return f"{text}: availability only"
    if step.adds_availability:
        return f"{text}: availability, no clear gain"
    return text if step.is_clear_change else f"{text}: no clear change"


def utilization_section(result: RunResult) -> Section:
    """Return the section with the CPU utilization of every server at each peak."""
    title = "Utilization at the peak"
    if not any(step.peak and step.servers for step in scaling_steps(result)):
        return Section(title, [])

    def cells(step: ScalingStep, _mix: str) -> list[str | None]:
        if step.peak is None:
            return [None, None, None]
        machine = step.peak.machine_cpu_fraction
        return [
            format_number(step.peak.requests_per_s),
            _server_utilization_cell(step),
            None if machine is None else f"{machine * 100:.0f} %",
        ]

    header = ("requests/s", "CPU of each server, % of its allowance", "whole machine")
    note = (
        "The servers' figures are those of the median round. The machine's include the "
        "load generator."
    )
    blocks = (_table_of_steps(result, header, cells), Paragraph(note, "soft"))
    return Section(title, blocks, appears_in_markdown=is_scaling_run(result))


def _server_utilization_cell(step: ScalingStep) -> str:
    """Format the servers by role, as in "database 41; web 99, 100"."""
    by_role: dict[str, list[str]] = {}
    for server in step.servers:
        percent = min(server.utilization or 0.0, 1.0) * 100
        by_role.setdefault(server.role, []).append(f"{percent:.0f}")
    return "; ".join(f"{role} {', '.join(texts)}" for role, texts in by_role.items())


def scaling_steps_as_json(result: RunResult) -> list[dict[str, Any]]:
    """Return what the scaling table derives from each peak, as JSON data."""
    return [
        {
            "target": step.target.name,
            "mix": mix,
            "visits_per_day": step.visits_per_day,
            "extends": step.base.target.name if step.base else None,
            "gain": step.gain,
            "adds_availability": step.adds_availability,
            "utilization": {server.name: server.utilization for server in step.servers},
        }
        for mix in result.scenario.mix_names
        for step in scaling_steps(result, mix)
        if step.peak is not None and step.servers
    ]


@dataclass(frozen=True, slots=True)
class _Bar:
    """One step in the scaling chart. Its figures are in sessions per second."""

    label: str
    backend: str
    length: float
    spread: tuple[float, float]


def scaling_chart(result: RunResult) -> Chart | None:
    """Return a chart with one named bar per step and mix, grouped by backend. Return
    None unless several targets had an equal allowance.
    """
    bars_by_mix = {
        mix: [bar for step in scaling_steps(result, mix) if (bar := _bar(result, step))]
        for mix in result.scenario.mix_names
    }
    if all(len(bars) < 2 for bars in bars_by_mix.values()):
        return None
    all_bars = [bar for bars in bars_by_mix.values() for bar in bars]
    axis = linear_axis("visits per second", (bar.spread[1] for bar in all_bars))
    plots = [
        _plot_bars(mix if len(bars_by_mix) > 1 else "", axis, bars)
        for mix, bars in bars_by_mix.items()
        if bars
    ]
    if any(target.peak_rounds for target in result.targets):
        caption = (
            "Bars: the median peak, labelled with the servers and the bottleneck. "
            f"Lines span the rounds. {VISITS_PER_DAY_NOTE}"
        )
    else:
        caption = "Bars: the highest sustained rate. Lines reach the first missed rate."
    return build_publishable_chart(
        SCALING_SVG,
        "Throughput of each setup",
        caption,
        plots,
        {bar.backend: BACKEND_COLOURS[bar.backend] for bar in all_bars},
        scaling_table(result),
    )


def _bar(result: RunResult, step: ScalingStep) -> _Bar | None:
    if not step.servers:
        return None
    target = step.target
    if step.peak is not None:
        length = step.peak.sessions_per_s
        spread = step.peak.spread("sessions_per_s")
        limit = bottleneck_cell(result, target, step.peak.mix)
        if step.peak.lower_bound_reason:
            limit = "only a lower bound"  # The chart is also shown without its table.
    elif not target.peak_rounds and (capacity := target_capacity(result, target)):
        length = capacity.sessions_per_s
        spread = (length, capacity.unsustained_sessions_per_s or length)
        limit = bottleneck_cell(result, target)
    else:
        return None
    parts = (target.name, format_count(len(step.servers), "server"), limit)
    backend = "chain" if step.is_chain else "centralized"
    return _Bar(" · ".join(filter(None, parts)), backend, length, spread)


def _plot_bars(title: str, axis: Axis, bars: Sequence[_Bar]) -> Plot:
    """Draw horizontal bars, each below its label, so that they fit a narrow page."""
    plot = Plot(axis, Axis(title, 0, len(bars), []), BAR_ROW_HEIGHT_PX * len(bars))
    for row, bar in enumerate(sorted(bars, key=lambda bar: bar.backend)):
        middle = len(bars) - row - 0.68
        plot.draw_text_label((0, middle), bar.label, dy=-10)
        plot.draw_box(
            (0, middle - 0.18),
            (bar.length, middle + 0.18),
            BACKEND_COLOURS[bar.backend],
            words=f"{format_number(bar.length)} {axis.title}",
        )
        plot.draw_line([(end, middle) for end in bar.spread], "currentColor")
    return plot


def cpu_versus_load_chart(result: RunResult) -> Chart | None:
    """Return a chart of each target's CPU use against its load."""
    curves = {
        target.name: (
            sorted(_cpu_chart_points_from_trials(result, target)),
            [*_cpu_chart_points_from_sweep(target)],
        )
        for target in result.measured_targets
        if not target.unmetered_components_text
    }
    rows = [
        (name, source, point)
        for name, series in curves.items()
        for source, points in zip(("trial", "load sweep"), series, strict=True)
        for point in points
    ]
    if not rows:
        return None
    plot = Plot(
        linear_axis(result.wording.rate_unit, (point[0] for *_, point in rows)),
        linear_axis("CPU of all servers, cores", (point[1] for *_, point in rows)),
        210,
    )
    colours = {name: target_colours(result)[name] for name in curves}
    for name, (trials, probes) in curves.items():
        plot.draw_line(trials, colours[name], dots=7)
        plot.draw_line(probes, colours[name], dots=5, dashed=True)
    return Chart(
        "CPU against load",
        "Solid: idle, and the trials. Dashed: the sustained rates of the load sweep. A "
        "chain that is short of CPU makes fewer blocks, and so needs less per "
        f"{result.wording.singular_noun}.",
        legend_html(colours) + plot.html(),
        ReportTable(
            ("target", "measured in", result.wording.rate_unit, "cores"),
            [
                [name, source, *map(format_number, point)]
                for name, source, point in rows
            ],
        ),
    )


def _cpu_chart_points_from_trials(
    result: RunResult, target: TargetResult
) -> Iterator[Point]:
    if idle := metric_values(target.trials, METRICS_BY_NAME["idle_cores"]):
        yield 0.0, median(idle)
    for load in (load for load in get_load_levels(result.scenario) if not load.steps):
        trials = target.valid_trials_at(load.name)
        if cores := [
            t.machine_load.cores_used_by_target
            for t in trials
            if t.machine_load.cores_used_by_target
        ]:
            yield median(t.goodput_orders_per_s for t in trials), median(cores)


def _cpu_chart_points_from_sweep(target: TargetResult) -> Iterator[Point]:
    sustained = [
        probe for probe in target.probes if probe.sustained and probe.server_loads
    ]
    for _, probes in sorted(probes_by_rate(sustained).items()):
        cores = (
            sum(server.used_cores for server in probe.server_loads) for probe in probes
        )
        yield median(probe.orders_per_s for probe in probes), median(cores)
