"""Shows the rounds in which each target's peak throughput was counted."""

from collections.abc import Iterator
from statistics import median
from typing import Any

from chandlery.bench.analysis.peak import Peak, PeakRound
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.validity import COMPETING_LOAD_CPU_SHARE_MIN
from chandlery.bench.report.cells import percent_cell
from chandlery.bench.report.throughput import peak_limit_text
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    GroupHeading,
    Paragraph,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    join_with_and,
    number_cell,
)
from chandlery.bench.results.folder import to_json_data


def machine_drift(result: RunResult) -> float | None:
    """Return the fraction by which the machine's highest speed exceeded its lowest."""
    speeds = result.machine_speeds
    return max(speeds) / min(speeds) - 1 if len(speeds) > 1 else None


def disturbed_round_caveats(result: RunResult) -> Iterator[str]:
    """Yield a warning if other programs competed with a target for the machine while
    its peak was counted.
    """
    disturbed = []
    for target in result.targets:
        rounds = [one for one in target.peak_rounds if not one.invalid_reason]
        count = sum(
            (_competing_cpu_fraction(target, one) or 0) >= COMPETING_LOAD_CPU_SHARE_MIN
            for one in rounds
        )
        if count and not target.no_throughput_reason:
            total = format_count(len(rounds), "round")
            disturbed.append(f"{count} of {total} on {target.name}")
    if disturbed:
        yield (
            "Other programs or a hypervisor took at least "
            f"{COMPETING_LOAD_CPU_SHARE_MIN * 100:.0f} % of a machine's CPU in "
            f"{join_with_and(disturbed)}, which may have lowered the peak throughput."
        )


def _competing_cpu_fraction(target: TargetResult, counted: PeakRound) -> float | None:
    # An unmetered database on this machine would look like another program.
    if target.descriptor is not None and target.descriptor.has_external_database:
        return None
    return counted.competing_cpu_fraction


def peak_section(result: RunResult) -> Section:
    """Return the report's section with one row per round."""
    rows: list[ReportRow] = []
    for mix in result.scenario.mix_names:
        mix_rows = [
            _round_row(result, target, counted)
            for target in result.targets
            for counted in target.peak_rounds
            if counted.mix == mix and not target.no_throughput_reason
        ]
        if mix_rows and result.scenario.mixes:
            rows.append(GroupHeading(mix))
        rows += mix_rows
    if not rows:
        return Section("Peak throughput", [])
    header = (
        "target",
        "round",
        "clients",
        result.wording.rate_unit,
        "requests/s",
        "failed/s",
        "other programs",
        "machine speed",
        "limited by",
    )
    explanation = (
        "Each round warms the target up, saturates it with a closed loop of clients, "
        "and counts what succeeds. Rounds alternate between the targets. The other "
        "programs' share of the CPU is an estimate, and can include waiting targets "
        "and time stolen by a hypervisor. The machine speed is a brief sample before "
        "the round, relative to the run's median. It may differ during the count, and "
        "no figure is rescaled by it."
    )
    table = ReportTable(header, rows)
    return Section(
        "Peak throughput",
        [table, Paragraph(explanation, "soft")],
        appears_in_markdown=True,
    )


def _round_row(
    result: RunResult, target: TargetResult, counted: PeakRound
) -> ReportRow:
    speed = None
    if counted.machine_speed:
        speed = round(counted.machine_speed / median(result.machine_speeds), 2)
    competing = _competing_cpu_fraction(target, counted)
    limit = ReportCell(peak_limit_text(Peak([counted])) or NOT_AVAILABLE)
    if counted.invalid_reason:
        limit = ReportCell(f"invalid: {counted.invalid_reason}", None, "note")
    return [
        target.name,
        number_cell(counted.round_number),
        number_cell(counted.clients),
        number_cell(counted.orders_per_s),
        number_cell(counted.requests_per_s),
        number_cell(counted.failed_requests_per_s),
        percent_cell(None if competing is None else round(competing, 2)),
        percent_cell(speed),
        limit,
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


def machine_speed_as_json(result: RunResult) -> dict[str, Any] | None:
    """Return the machine's speed at the reference task, or None without a peak."""
    if not (speeds := result.machine_speeds):
        return None
    return {"tasks_per_cpu_s": median(speeds), "drift": machine_drift(result)}
