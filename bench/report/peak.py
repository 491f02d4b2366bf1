"""Lists a sweep's loads: the rounds that counted a peak, and the open-loop steps."""

from typing import Any

from chandlery.bench.analysis.throughput.findings import (
    SweepStep,
    Throughput,
    latency_limits_ms,
)
from chandlery.bench.analysis.throughput.peak import Peak, PeakRound
from chandlery.bench.report.cells import figure_row, milliseconds_cell, percent_cell
from chandlery.bench.report.charts import slo_operation_names
from chandlery.bench.report.throughput import (
    peak_cell,
    peak_limit_text,
    throughput_cell,
)
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    GroupHeading,
    Paragraph,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_milliseconds,
    format_number,
    number_cell,
    quantile_name,
)
from chandlery.bench.results.folder import to_json_data


def peak_section(throughput: Throughput) -> Section:
    """Return the range of each peak, and the throughput within each latency limit."""
    run = throughput.run
    if run.is_scaling_run:
        return Section("Throughput", [])  # Its first table has these figures.
    targets = throughput.targets.values()
    rows: list[ReportRow] = []
    for mix in run.scenario.mix_names:
        label = f"Peak, {mix}" if run.scenario.mixes else "Peak"
        rows += figure_row(f"{label} (range)", (peak_cell(t, mix) for t in targets))
    quantile = quantile_name(run.scenario.slo_for_load_sweep.order_quantile)
    for ms in latency_limits_ms(run.scenario):
        label = f"Sustained with {quantile} within {format_milliseconds(ms)}"
        rows += figure_row(label, (throughput_cell(t, ms) for t in targets))
    header = [run.wording.rate_unit, *(target.title for target in run.deployments)]
    table = ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)
    return Section("Throughput", [table], appears_in_markdown=True)


def rounds_section(throughput: Throughput) -> Section:
    """Return the report's section with one row per round."""
    rows: list[ReportRow] = []
    for mix in throughput.run.scenario.mix_names:
        mix_rows = [
            _round_row(
                throughput.run.title(target.name), counted, throughput.machine_speed
            )
            for target in throughput.targets.values()
            for counted in target.rounds
            if counted.mix == mix and not target.no_figure_reason
        ]
        if mix_rows and throughput.run.scenario.mixes:
            rows.append(GroupHeading(mix))
        rows += mix_rows
    header = (
        "target",
        "round",
        "clients",
        throughput.run.wording.rate_unit,
        "requests/s",
        "failed/s",
        "other programs",
        "machine speed",
        "limited by",
    )
    explanation = (
        "Each round saturates the target with a closed loop of clients, and counts "
        "what succeeds. Requests that the saturated target refuses count as failed. "
        "The other programs' share of the CPU is an estimate. The machine speed is "
        "sampled before the round, relative to the run's median."
    )
    blocks = ReportTable(header, rows), Paragraph(explanation, "soft")
    return Section("Rounds", blocks if rows else [])


def _round_row(name: str, counted: PeakRound, median_speed: float | None) -> ReportRow:
    speed = None
    if counted.machine_speed and median_speed:
        speed = round(counted.machine_speed / median_speed, 2)
    competing = counted.competing_cpu_fraction
    limit = ReportCell(peak_limit_text(Peak([counted])) or NOT_AVAILABLE)
    if counted.invalid_reason:
        limit = ReportCell(f"invalid: {counted.invalid_reason}", None, "note")
    return [
        name,
        number_cell(counted.round_number),
        number_cell(counted.clients),
        number_cell(counted.orders_per_s),
        number_cell(counted.requests_per_s),
        number_cell(counted.failed_requests_per_s),
        percent_cell(None if competing is None else round(competing, 2)),
        percent_cell(speed),
        limit,
    ]


def sweep_section(throughput: Throughput) -> Section:
    """Return the report's section with one row per open-loop step."""
    run = throughput.run
    wording = run.wording
    rows = [
        _probe_row(run.title(target.name), probe)
        for target in throughput.targets.values()
        if not (target.is_counted and target.no_figure_reason)
        for probe in target.probes
    ]
    percentile = quantile_name(run.scenario.slo_for_load_sweep.order_quantile)
    header = (
        "target",
        "sessions/s",
        wording.rate_unit,
        f"{wording.singular_noun} p50",
        f"{wording.singular_noun} {percentile}",
        "generator CPU",
        "busiest server",
        "result",
    )
    explanation = (
        f"An open-loop step is sustained if 99.9 % of its {wording.plural_noun} are "
        f"acknowledged, {slo_operation_names(run, 'and')} meet the latency SLO, and "
        "the backlog does not grow."
    )
    blocks = ReportTable(header, rows), Paragraph(explanation, "soft")
    return Section("Load sweep", blocks if rows else [])


def _probe_row(name: str, probe: SweepStep) -> ReportRow:
    reasons = "; ".join(probe.reasons_not_sustained)
    if not reasons:
        outcome = ReportCell("sustained", None, "good")
    elif not probe.disturbance:
        outcome = ReportCell(reasons, None, "bad")
    else:
        text = f"invalid: {probe.disturbance}; {reasons}"
        outcome = ReportCell(text, None, "note")
    busiest = NOT_AVAILABLE
    if server := probe.busiest_server:
        busiest = f"{server.name}, {format_number(server.cores, 2)} cores"
    cpu_share = probe.generator_cpu_share
    return [
        name,
        number_cell(probe.sessions_per_s),
        number_cell(probe.orders_per_s),
        milliseconds_cell(probe.p50_ms),
        milliseconds_cell(probe.tail_ms),
        percent_cell(cpu_share and round(cpu_share, 2)),
        busiest,
        outcome,
    ]


def peak_as_json(peak: Peak | None) -> dict[str, Any] | None:
    """Return a peak's medians, spread and rounds as JSON data."""
    if peak is None:
        return None
    lowest, highest = peak.spread()
    return {
        "orders_per_s": peak.orders_per_s,
        "orders_per_s_min": lowest,
        "orders_per_s_max": highest,
        "sessions_per_s": peak.sessions_per_s,
        "requests_per_s": peak.requests_per_s,
        "is_lower_bound": bool(peak.lower_bound_reason),
        "bottleneck": to_json_data(peak.bottleneck),
        "rounds": to_json_data(peak.rounds),
    }


def machine_speed_as_json(throughput: Throughput) -> dict[str, Any] | None:
    """Return the machine's speed at the reference task, or None without a peak."""
    if (speed := throughput.machine_speed) is None:
        return None
    return {"tasks_per_cpu_s": speed, "drift": throughput.machine_drift}
