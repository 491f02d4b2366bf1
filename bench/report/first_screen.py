"""Builds the first screen of a report: what each setup costs, what each fault did to
it, and which setup to choose for which need.

    blocks = first_screen(findings)  # for the terminal, Markdown and the README

`analysis.judging.choice` makes the choice, and this module only words it.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.headline import median_latency_label
from chandlery.bench.analysis.judging.choice import Choice, Option
from chandlery.bench.analysis.latency.findings import LoadResults
from chandlery.bench.analysis.throughput.findings import TargetThroughput, Throughput
from chandlery.bench.report.cells import figure_row, rows_under_heading
from chandlery.bench.report.disasters import effect_cell, effect_phrases
from chandlery.bench.report.setups import setup_names
from chandlery.bench.report.throughput import format_core_count
from chandlery.bench.results.document import (
    BulletList,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    quantile_name,
)
from chandlery.bench.workload.wording import capitalized

CHOICE_INTRO = "Each choice has the fewest servers that suffice."
SURVIVAL_INTRO = "Survivors keep all data and resume unaided."


def first_screen(findings: RunFindings) -> list[ReportBlock]:
    """Return the table and the choice."""
    return [comparison_table(findings), *choice_blocks(findings)]


def comparison_table(findings: RunFindings) -> ReportTable:
    """Return the price and the fault trials of each setup. A row without any value is
    left out, so that the table also fits a run that is still going on.
    """
    allowance = findings.run.allowance
    price = "Price"
    if allowance.method and findings.throughput.has_sweep:
        price += f" (peaks at {format_core_count(allowance.cores)} per server)"
    rows = rows_under_heading(price, _price_rows(findings))
    rows += rows_under_heading("After a fault", _fault_rows(findings))
    header = ["", *setup_names(findings.run).values()]
    return ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)


def _fault_rows(findings: RunFindings) -> list[ReportRow]:
    run = findings.run
    return [
        [
            capitalized(fault.name),
            *(
                effect_cell(fault.effect_by_target.get(target.name), run.wording)
                for target in run.deployments
            ),
        ]
        for fault in findings.disasters.faults
    ]


def _price_rows(findings: RunFindings) -> list[ReportRow]:
    run = findings.run
    unit = run.wording.rate_unit
    names = [target.name for target in run.deployments]
    counts = (option.server_count for option in findings.choice.options)
    rows = figure_row("Servers", (str(n) if n else None for n in counts))
    if findings.latency.main is not None:
        load_name, main = findings.latency.main
        load = findings.latency.loads[load_name]
        metrics = findings.latency.metrics.values() if run.workload.file else ()
        for metric in [main, *(m for m in metrics if m.operation_name and m != main)]:
            subject = capitalized(median_latency_label(run.wording, metric))
            cells = (_latency(load, name, metric.name) for name in names)
            rows += figure_row(f"{subject} {_load_text(load)}", cells)
    rows += _half_peak_row(findings.throughput)
    throughput = findings.throughput
    label = f"{'Peak' if throughput.has_peaks else 'Sustained'} {unit}"
    per_core_label = f"{label} per core{'' if run.allowance.method else ' used'}"
    label += ", not ranked" if throughput.ranking_obstacle else ""
    targets = throughput.targets.values()
    peaks = (_peak(throughput, t.name) or t.no_figure_reason or None for t in targets)
    rows += figure_row(label, peaks)
    rows += figure_row(per_core_label, map(_peak_per_core, targets))
    for load in findings.latency.loads.values():
        if (load.level.of_peak or 0) > 1:
            label = f"{capitalized(unit)} served {_load_text(load)}"
            rows += figure_row(label, (_goodput(load, name) for name in names))
    gateway_ms = (t.peak and t.peak.gateway_cpu_ms_per_order for t in targets)
    costs = [format_milliseconds(ms) if ms else "" for ms in gateway_ms]
    if any(costs):
        label = f"Clients' CPU to verify, per {run.wording.singular_noun} at the peak"
        rows.append([label, *(cost or "none" for cost in costs)])
    return rows


def _half_peak_row(throughput: Throughput) -> list[ReportRow]:
    """Return the median tail latency of the load sweep's steps at half the peak."""
    slo = throughput.run.scenario.slo_for_load_sweep

    def cell(target: TargetThroughput) -> str | None:
        steps = [step for step in target.probes if step.peak_fraction == 0.5]
        if not steps or target.no_figure_reason:
            return None
        # A step is stopped as soon as it has missed the SLO, and then has no tail.
        steps.sort(key=lambda step: step.tail_ms or math.inf)
        step = steps[len(steps) // 2]
        text = format_milliseconds(step.tail_ms) if step.tail_ms else "missed the SLO"
        return f"{text} ({step.disturbance})" if step.disturbance else text

    label = f"Latency {quantile_name(slo.order_quantile)} at half the peak"
    return figure_row(label, map(cell, throughput.targets.values()))


def _load_text(load: LoadResults) -> str:
    if load.level.of_peak is not None:
        return f"at {format_percent(load.level.of_peak)} of the peak"
    if load.level.of_knee is not None:
        return f"at {format_percent(load.level.of_knee)} of the sustained rate"
    rate = load.offered_orders_per_s
    text = f"at {format_number(rate, 2)}/s" if rate else "without faults"
    return f"{text}, machine busy" if load.is_machine_busy else text


def _median_latency(findings: RunFindings, target: str) -> str | None:
    if findings.latency.main is None:
        return None
    load, metric = findings.latency.main
    return _latency(findings.latency.loads[load], target, metric.name)


def _latency(load: LoadResults, target: str, metric_name: str) -> str | None:
    measured = load.targets[target].medians[metric_name]
    return format_milliseconds(measured.value) if measured.is_complete else None


def _goodput(load: LoadResults, target: str) -> str | None:
    measured = load.targets[target].medians["goodput_orders_per_s"]
    return format_number(measured.value) if measured.is_complete else None


def _peak(throughput: Throughput, target: str) -> str | None:
    top = throughput.targets[target].top_rates.get(throughput.mixes[0])
    if top is None:
        return None
    text = format_number(top.figure.value)
    return f"at least {text}" if top.figure.is_lower_bound else text


def _peak_per_core(target: TargetThroughput) -> str | None:
    """Divide the peak by the servers' CPU allowances, or else by the cores in use."""
    if target.peak is None:
        return None
    if cores := sum(server.allowance or 0.0 for server in target.servers):
        text = format_number(target.peak.orders_per_s / cores)
        return f"at least {text}" if target.peak.lower_bound_reason else text
    cpu_ms = target.peak_cpu_ms_per_order
    return format_number(1000 / cpu_ms) if cpu_ms else None


def choice_blocks(findings: RunFindings) -> list[ReportBlock]:
    """Return the choice for each need, or nothing if no target was measured."""
    if not findings.run.measured:
        return []
    intro = [
        CHOICE_INTRO if len(findings.run.deployments) > 1 else "",
        SURVIVAL_INTRO if findings.choice.needs else "",
    ]
    return [Paragraph(" ".join(intro).strip()), BulletList(choice_lines(findings))]


def choice_lines(findings: RunFindings) -> list[str]:
    """Return one line for each choice. Needs with the same choice share a line."""
    without_faults, *choices = findings.choice.choices
    groups: dict[tuple[str, ...], list[Choice]] = {}
    for choice in sorted(choices, key=lambda choice: not choice.chosen):
        named = filter(None, [*choice.chosen, choice.faster])
        groups.setdefault(tuple(option.name for option in named), []).append(choice)
    return [_choice_line(findings, one) for one in [[without_faults], *groups.values()]]


def _choice_line(findings: RunFindings, choices: Sequence[Choice]) -> str:
    needs = [need for choice in choices for need in choice.needs]
    subject = capitalized("; ".join(needs)) or "No fault"
    choice = choices[0]
    if not choice.chosen:
        return f"{subject}: no target qualifies."
    titles = setup_names(findings.run)
    first = choice.chosen[0]
    line = f"{subject}: {' or '.join(titles[option.name] for option in choice.chosen)}"
    if not needs:
        line += " meets the SLO"
    elif len(choice.chosen) == 1:
        line += f" survives ({_figures(findings, first, needs)})"
    else:
        line += " survives"
    if cheaper := choice.next_cheaper:
        line += (
            f", unlike {titles[cheaper.name]} ({_figures(findings, cheaper, needs)})"
        )
        line += _price_difference(findings, first, cheaper)
    if faster := choice.faster:
        line += f". Lower latency: {titles[faster.name]}"
    return f"{line}."


def _figures(findings: RunFindings, option: Option, needs: Sequence[str]) -> str:
    """Return the figure that decides each need for one setup."""
    if option.disqualification is not None:
        return option.disqualification
    effects = map(option.effect_by_need.get, needs)
    figures = [effect_phrases(effect, findings.run.wording)[0] for effect in effects]
    return "; ".join(figures if len({*figures}) > 1 else figures[:1])


def _price_difference(findings: RunFindings, chosen: Option, cheaper: Option) -> str:
    parts = []
    ours, theirs = chosen.server_count, cheaper.server_count
    if ours and theirs and ours != theirs:
        parts.append(f"{format_count(ours, 'server')} against {theirs}")
    latencies = [_median_latency(findings, one.name) for one in (chosen, cheaper)]
    if all(latencies) and chosen.latency:
        parts.append("{} against {}".format(*latencies))
    throughput, unit = findings.throughput, findings.run.wording.rate_unit
    peaks = [_peak(throughput, one.name) for one in (chosen, cheaper)]
    if throughput.ranking_obstacle:
        peaks = [_peak_per_core(throughput.targets[o.name]) for o in (chosen, cheaper)]
        unit += " per core"
    if all(peaks):
        parts.append(f"{peaks[0]} {unit} against {peaks[1]}")
    return f". Price: {', '.join(parts)}" if parts else ""


@dataclass(frozen=True, slots=True)
class Column:
    """What the HTML page needs to rule a setup out, without judging any figure."""

    rank: int
    """Number of cheaper setups."""
    shortfall: str
    """Why the setup meets no need at all, or ""."""
    shortfall_by_row: dict[str, str]
    """For the label of each need's row, why the setup does not meet it, or ""."""
    load_max: float
    load_shortfall: str


def choice_columns(findings: RunFindings) -> list[Column]:
    """Return each setup's standing, in the order of the table's columns."""
    options = findings.choice.options
    unit = findings.run.wording.rate_unit
    return [
        Column(
            rank=sum(other.cost < option.cost for other in options),
            shortfall=option.disqualification or "",
            shortfall_by_row={
                capitalized(need): ""
                if option.meets(need)
                else f"{need}: {_figures(findings, option, [need])}"
                for need in findings.choice.needs
            },
            load_max=int(option.orders_per_s_max),
            load_shortfall=f"shown only up to {int(option.orders_per_s_max):,} {unit}",
        )
        for option in options
    ]
