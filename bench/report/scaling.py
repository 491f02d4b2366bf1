"""Builds the tables and the chart of the scaling steps: what each step bought, what it
cost, and how busy each server was.
"""

from collections.abc import Callable, Sequence
from typing import Any

from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.throughput.findings import Throughput
from chandlery.bench.analysis.throughput.projection import WORKLOADS_WITH_DAILY_CURVE
from chandlery.bench.analysis.throughput.scaling import (
    BUSIEST_HOUR_TO_MEAN_RATIO,
    ScalingStep,
)
from chandlery.bench.report.bars import Bar, bar_canvas
from chandlery.bench.report.charts import SCALING_SVG
from chandlery.bench.report.colours import target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.targets import staleness_text
from chandlery.bench.report.throughput import (
    bottleneck_text,
    peak_cell,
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
    format_milliseconds,
    format_number,
)
from chandlery.bench.results.folder import to_json_data
from chandlery.bench.workload.wording import capitalized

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
            (step.peak and step.peak.lower_bound_reason)
            or bottleneck_text(target.top_rates.get(mix))
            or None,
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
            rows.append([f"{step.number}. {throughput.run.title(step.name)}", *texts])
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
    steps = (step for group in throughput.steps_by_mix.values() for step in group)
    if not any(step.peak and step.servers for step in steps):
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
    return Section(title, blocks)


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


def scaling_chart(throughput: Throughput) -> Chart | None:
    """Return a scaling run's chart, with one bar for each step and mix."""
    if not throughput.run.is_scaling_run:
        return None
    bars_by_mix = {
        mix: [_bar(throughput, step, mix) for step in steps]
        for mix, steps in throughput.steps_by_mix.items()
    }
    all_bars = [bar for bars in bars_by_mix.values() for bar in bars]
    if len({bar.label for bar in all_bars if bar.value is not None}) < 2:
        return None
    unit = f"{capitalized(throughput.run.wording.session_plural)} per second"
    panels = []
    for mix, bars in bars_by_mix.items():
        heading = f"{unit}: {mix}" if len(bars_by_mix) > 1 else unit
        panels.append([bar_canvas(bars, heading, scaled_with=all_bars)])
    title = "Throughput of each target"
    return Chart(
        title,
        "Bars show the median, and lines its uncertainty.",
        Drawing(title, panels),
        ReportTable((), []),
        SCALING_SVG,
    )


def _bar(throughput: Throughput, step: ScalingStep, mix: str) -> Bar:
    """Return a step's bar in sessions per second, which are comparable across mixes."""
    target = throughput.targets[step.name]
    title = throughput.run.title(step.name)
    colour = target_colours(throughput.run)[step.name]
    if not step.servers or (top := target.top_rates[mix]) is None:
        return Bar(title, None, target.no_figure_reason or NOT_MEASURED, colour)
    text = format_number(top.sessions_per_s)
    text = f"at least {text}" if top.figure.is_lower_bound else text
    return Bar(title, top.sessions_per_s, text, colour, top.session_spread)


def step_costs_section(throughput: Throughput) -> Section:
    """Return each step's size, database load, read latency and hit ratios. The section
    is empty unless the run has scaling steps, or a target with a cache.
    """
    title = "What each step cost"
    usages = [r.tier_usage for t in throughput.targets.values() for r in t.rounds]
    has_cache = any(usage.cache_hit_ratio is not None for usage in usages)
    if not (usages and (throughput.run.is_scaling_run or has_cache)):
        return Section(title, [])

    def cells(step: ScalingStep, _mix: str) -> list[str | None]:
        usage = step.tier_usage
        shares = usage.standby_share, usage.cache_hit_ratio, usage.edge_hit_ratio
        return [
            format_number(step.total_cores) if step.servers else None,
            format_milliseconds(step.database_cpu_ms_per_session),
            format_milliseconds(step.read_latency_ms),
            staleness_text(throughput.run.deployment(step.name)),
            *("" if share is None else f"{share * 100:.0f} %" for share in shares),
        ]

    header = ("cores", "DB CPU", "read", "staleness", "standbys", "cache", "edges")
    note = (
        "DB CPU is per session at the peak, and the read latency is the median at a "
        "light load. Standbys show their share of the transactions, and the cache and "
        "the edges their hit ratios. A tier at 0 % is not used by the application."
    )
    blocks = table_of_steps(throughput, header, cells), Paragraph(note, "soft")
    return Section(title, blocks, appears_in_markdown=throughput.run.is_scaling_run)
