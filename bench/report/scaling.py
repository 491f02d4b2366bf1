"""Builds the parts of a report that show how throughput and CPU grow: the table and the
chart of the scaling steps, each server's utilization, and the CPU curve.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.throughput.findings import Throughput
from chandlery.bench.analysis.throughput.projection import WORKLOADS_WITH_DAILY_CURVE
from chandlery.bench.analysis.throughput.scaling import (
    BUSIEST_HOUR_TO_MEAN_RATIO,
    ScalingStep,
    steps_with_equal_cores,
)
from chandlery.bench.report.bars import Bar, bar_canvas
from chandlery.bench.report.charts import SCALING_SVG
from chandlery.bench.report.colours import BACKEND_COLOURS, backend_of, target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import SVG_WIDTH_PX, Plot, linear_axis
from chandlery.bench.report.setups import setup_names
from chandlery.bench.report.standings import Finding
from chandlery.bench.report.throughput import (
    bottleneck_cell,
    format_core_count,
    peak_cell,
    servers_note,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    NOT_MEASURED,
    Chart,
    GroupHeading,
    Paragraph,
    ReportRow,
    ReportTable,
    Section,
    format_number,
    join_with_and,
)
from chandlery.bench.results.folder import to_json_data
from chandlery.bench.workload.wording import capitalized

BACKEND_HEADINGS = {"centralized": "Centralized", "chain": "Blockchain"}
VISITS_PER_DAY_NOTE = (
    "Visits per day are extrapolated to a holiday whose busiest hour, at "
    f"{BUSIEST_HOUR_TO_MEAN_RATIO:.1f} times the mean, reaches the peak. The gain "
    "compares visits."
)


def scaling_table(throughput: Throughput) -> ReportTable:
    """Return each step's servers, peak throughput, bottleneck and gain, by mix."""
    has_days = throughput.run.workload in WORKLOADS_WITH_DAILY_CURVE

    def cells(step: ScalingStep, mix: str) -> list[str | None]:
        target = throughput.targets[step.name]
        return [
            str(len(step.servers)) if step.servers else None,
            peak_cell(target, mix) or throughput_cell(target),
            *([_visits_per_day_cell(step)] if has_days else []),
            step.saturated_role or bottleneck_cell(target, mix),
            _gain_cell(step),
        ]

    per_day = ["visits/day"] if has_days else []
    header = (
        "servers",
        throughput.run.wording.rate_unit,
        *per_day,
        "bottleneck",
        "gain",
    )
    return table_of_steps(throughput, header, cells)


def scaling_table_note(run: RunSetup) -> str:
    """Return the sentence that explains a scaling run's visits per day, if any."""
    has_days = run.is_scaling_run and run.workload in WORKLOADS_WITH_DAILY_CURVE
    return VISITS_PER_DAY_NOTE if has_days else ""


def table_of_steps(
    throughput: Throughput,
    header: Sequence[str],
    cells: Callable[[ScalingStep, str], Sequence[str | None]],
) -> ReportTable:
    """Return a table with one row per step, grouped by mix."""
    rows: list[ReportRow] = []
    for mix, steps in throughput.steps_by_mix.items():
        if len(throughput.steps_by_mix) > 1:
            rows.append(GroupHeading(mix))
        for step in steps:
            texts = (NOT_AVAILABLE if c is None else c for c in cells(step, mix))
            rows.append([f"{step.number}. {step.name}", *texts])
    return ReportTable(("step", *header), rows, has_numeric_columns=True)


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
    if step.adds_availability:
        return f"{text}: availability, no clear gain"
    return text if step.is_clear_change else f"{text}: no clear change"


def utilization_section(throughput: Throughput) -> Section:
    """Return the section with the CPU utilization of every server at each peak."""
    title = "Utilization at the peak"
    if not any(step.peak and step.servers for step in throughput.steps):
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
    blocks = (table_of_steps(throughput, header, cells), Paragraph(note, "soft"))
    return Section(title, blocks, appears_in_markdown=throughput.run.is_scaling_run)


def _server_utilization_cell(step: ScalingStep) -> str:
    """Format the servers by role, as in "database 41; web 99, 100"."""
    by_role: dict[str, list[str]] = {}
    for server in step.servers:
        percent = min(server.utilization or 0.0, 1.0) * 100
        by_role.setdefault(server.role, []).append(f"{percent:.0f}")
    return "; ".join(f"{role} {', '.join(texts)}" for role, texts in by_role.items())


def scaling_steps_as_json(throughput: Throughput) -> list[dict[str, Any]]:
    """Return what the scaling table derives from each peak, as JSON data."""
    return [
        {
            "target": step.name,
            "mix": mix,
            "visits_per_day": step.visits_per_day,
            "extends": step.base.name if step.base else None,
            "gain": step.gain,
            "adds_availability": step.adds_availability,
            "database_cpu_ms_per_session": step.database_cpu_ms_per_session,
            "tier_usage": to_json_data(step.tier_usage),
            "utilization": {server.name: server.utilization for server in step.servers},
        }
        for mix, steps in throughput.steps_by_mix.items()
        for step in steps
        if step.peak is not None and step.servers
    ]


def scaling_finding(throughput: Throughput) -> Finding | None:
    """Say how each backend's peak grew in a scaling run. Return None for another run,
    or if no backend has two peaks.
    """
    growths = throughput.growths
    if not (throughput.run.is_scaling_run and growths):
        return None
    clauses = []
    means = []
    for growth in growths:
        bound = "at least " if growth.is_lower_bound else ""
        change = "showed no clear gain"
        if growth.factor is not None:
            change = f"grew {bound}{growth.factor:.1f}-fold"
        backend = "blockchain" if growth.is_chain else "centralized backend"
        clauses.append(f"{change} on the {backend}")
        first, best = map(format_number, growth.total_cores)
        means.append(f"{first} to {best} on the {backend}")
    notes = [f"The cores of all servers went from {', and from '.join(means)}."]
    if equal := steps_with_equal_cores(throughput.steps):
        cells = (
            peak_cell(throughput.targets[s.name], throughput.mixes[0]) for s in equal
        )
        peaks = [f"{cell} on {s.name}" for s, cell in zip(equal, cells, strict=True)]
        notes.append(
            f"With an equal {format_core_count(equal[0].total_cores)}, the peak in "
            f"{throughput.run.wording.rate_unit} was {join_with_and(peaks)}."
        )
    if len(throughput.mixes) > 1:
        notes.append(f'This is in the mix "{throughput.mixes[0]}".')
    if any(growth.omits_larger_servers for growth in growths):
        notes.append("Only one backend got larger servers, so that step is left out.")
    text = f"From the first target to the best, the peak {', and '.join(clauses)}."
    return Finding("throughput", "Throughput", text, note=" ".join(notes))


def scaling_chart(throughput: Throughput) -> Chart | None:
    """Return a chart with one named bar per step and mix, grouped by backend. Return
    None unless several targets had an equal allowance.
    """
    names = setup_names(throughput.run)
    bars_by_mix = {}
    for mix in throughput.run.scenario.mix_names:
        steps = sorted(
            throughput.steps_by_mix[mix],
            key=lambda s: backend_of(throughput.run.deployment(s.name)),
        )
        bars_by_mix[mix] = [_bar(throughput, s, mix, names[s.name]) for s in steps]
    all_bars = [bar for bars in bars_by_mix.values() for bar in bars]
    if len({bar.label for bar in all_bars if bar.value is not None}) < 2:
        return None
    unit = f"{capitalized(throughput.run.wording.session_plural)} per second"
    panels = []
    for mix, bars in bars_by_mix.items():
        heading = f"{unit}: {mix}" if len(bars_by_mix) > 1 else unit
        panels.append([bar_canvas(bars, heading, SVG_WIDTH_PX, scaled_with=all_bars)])
    if throughput.has_peaks:
        caption = "Bars: the median peak. Lines: its uncertainty, covering all rounds."
    else:
        caption = "Bars: the highest sustained rate. Lines reach the first missed rate."
    size = format_core_count(throughput.run.allowance.cores)
    title = "Throughput of each target"
    return Chart(
        title,
        f"{caption} A standard server has {size}. The limit is the server that ran out "
        "of CPU.",
        Drawing(title, panels),
        scaling_table(throughput),
        SCALING_SVG,
    )


def _bar(throughput: Throughput, step: ScalingStep, mix: str, label: str) -> Bar:
    """Return a step's bar in sessions per second, which are comparable across mixes."""
    target = throughput.targets[step.name]
    backend = backend_of(throughput.run.deployment(step.name))
    reason = target.no_figure_reason or NOT_MEASURED
    colour = BACKEND_COLOURS[backend]
    empty = Bar(label, None, reason, colour, group=BACKEND_HEADINGS[backend])
    if not step.servers or (top := target.top_rates[mix]) is None:
        return empty
    orders = f"{format_number(top.figure.value)} {throughput.run.wording.rate_unit}"
    text = f"{format_number(top.sessions_per_s)} ({orders})"
    return replace(
        empty,
        value=top.sessions_per_s,
        text=f"at least {text}" if top.figure.is_lower_bound else text,
        spread=top.session_spread,
        is_lower_bound=top.figure.is_lower_bound,
        note=servers_note(top, step.servers),
    )


def cpu_versus_load_chart(throughput: Throughput) -> Chart | None:
    """Return a chart of each target's CPU use against its load."""
    curves = throughput.cpu_curves
    wording = throughput.run.wording
    rows = [
        (name, source, point)
        for name, series in curves.items()
        for source, points in zip(("trial", "load sweep"), series, strict=True)
        for point in points
    ]
    if all(len(trials) + len(probes) < 2 for trials, probes in curves.values()):
        return None
    plot = Plot(
        linear_axis(wording.rate_unit, (point[0] for *_, point in rows)),
        linear_axis("CPU of all servers, cores", (point[1] for *_, point in rows)),
        210,
    )
    colours = target_colours(throughput.run)
    for name, (trials, probes) in curves.items():
        colour = colours[name]
        plot.draw_line(trials, colour, dots=7, name=name)
        plot.draw_line(probes, colour, dots=5, dashed=True, name=name)
    title = "CPU against load"
    return Chart(
        title,
        "Solid: idle, and the trials. Dashed: the sustained rates of the load sweep. A "
        "chain that is short of CPU makes fewer blocks, and so needs less per "
        f"{wording.singular_noun}.",
        Drawing(title, [[plot]]),
        ReportTable(
            ("target", "measured in", wording.rate_unit, "cores"),
            [
                [name, source, *map(format_number, point)]
                for name, source, point in rows
            ],
        ),
    )
