"""Builds a report's section on latency by region, with its maps."""

import json
from collections.abc import Iterator
from html import escape
from importlib.resources import files
from statistics import median
from typing import TYPE_CHECKING

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    has_uncounted_reads,
)
from chandlery.bench.report.summary import plain_description
from chandlery.bench.results.descriptor import Descriptor, site_diagram_entries
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Block,
    BulletList,
    Cell,
    Chart,
    Paragraph,
    Row,
    Section,
    Table,
    format_milliseconds,
)
from chandlery.bench.results.folder import PACKET_DELAY_METHOD, RELAY_DELAY_METHOD

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Placement


REGIONS_TITLE = "Latency by region"
REGIONS_NOTE = "Median latency in the baseline, by the region of the client. "
LINK_METHOD_NOTES = {
    PACKET_DELAY_METHOD: (
        "Every link between two regions, including those within a target, carried "
        "real packets through a network namespace, each delayed by half the "
        "round-trip time. Bandwidth limits, application keepalives and DNS latency "
        "are not modelled."
    ),
    RELAY_DELAY_METHOD: (
        "Every link between two regions, including those within a target, went "
        "through a relay that delays bytes by half the round-trip time. Slow start, "
        "loss recovery, bandwidth limits and DNS latency are not modelled."
    ),
}
DRAW_MAPS_SCRIPT = """
for (const place of document.querySelectorAll("[data-map]"))
  modules["map.js"].drawMap(place).show(JSON.parse(place.dataset.map), []);
"""


def regions_section(result: RunResult) -> Section:
    """Return the section on latency by region. It is empty if the scenario defines no
    regions.
    """
    if not result.scenario.sites:
        return Section(REGIONS_TITLE, [])
    table = regions_table(result)
    trials = (trial for target in result.measured_targets for trial in target.trials)
    is_real = all(trial.typed_metadata.links == PACKET_DELAY_METHOD for trial in trials)
    meaning = (
        REGIONS_NOTE
        + LINK_METHOD_NOTES[PACKET_DELAY_METHOD if is_real else RELAY_DELAY_METHOD]
    )
    blocks: list[Block] = [
        table,
        Paragraph(meaning, "soft"),
        _region_maps(result, table),
    ]
    blocks += [BulletList(placement_lines(result)), _round_trip_table(result)]
    return Section(REGIONS_TITLE, blocks, is_published=True)


def placement_lines(result: RunResult) -> list[str]:
    """Return one line per deployment that explains which regions its components run
    in.
    """
    return [
        f"{target.name}: {plan.explanation}"
        for target, _, plan in _target_placements(result)
    ]


def _target_placements(
    result: RunResult,
) -> Iterator[tuple[TargetResult, Descriptor, "Placement"]]:
    from chandlery.bench.workload.sites import assign_components_to_sites

    for target in result.measured_targets:
        if target.descriptor is not None and target.descriptor.components:
            roles = {part.name: part.role for part in target.descriptor.components}
            plan = assign_components_to_sites(result.scenario.sites, roles)
            yield target, target.descriptor, plan


def regions_table(result: RunResult) -> Table:
    """Return a table of each target's latencies in each region."""
    header, has_reads = ["region"], has_uncounted_reads(result.workload)
    for target in result.measured_targets:
        first, *others = ["read"] * has_reads + [result.wording.singular_noun]
        header += [f"{target.name}: {first}", *others]
        header += ["sessions served after the fault"] * _has_faults(target)
    rows: list[Row] = []
    for at, site in enumerate(result.scenario.sites):
        row: list[Cell | str] = [site.name]
        for target in result.measured_targets:
            for wait in ["look_ms"] * has_reads + ["order_ms"]:
                ms = _median_latency_ms(result, target, at, wait)
                row.append(Cell(format_milliseconds(ms), ms))
            if _has_faults(target):
                row.append(_served_sessions_cell(target, at))
        rows.append(row)
    return Table(header, rows)


def region_lines(result: RunResult) -> list[str]:
    """Return one terminal line per region with each target's median order latency."""
    lines = []
    for at, site in enumerate(result.scenario.sites):
        waits = (
            f"{target.name} "
            f"{format_milliseconds(_median_latency_ms(result, target, at))}"
            for target in result.measured_targets
        )
        latency = f"{result.wording.latency_label_prefix} latency"
        lines.append(f"{latency} p50 from {site.name}: {', '.join(waits)}")
    return lines


def _median_latency_ms(
    result: RunResult, target: TargetResult, site: int, wait: str = "order_ms"
) -> float | None:
    """Return the median latency of clients in one region, over the valid trials at the
    first load level.
    """
    trials = target.valid_trials_at(result.load_names[0]) or [
        target.representative_trial
    ]
    waits = [getattr(trial.places[site], wait) for trial in trials if trial.places]
    latencies_ms = [ms for ms in waits if ms is not None]
    return median(latencies_ms) if latencies_ms else None


def _has_faults(target: TargetResult) -> bool:
    return any(trial.places and trial.faults for trial in target.trials)


def _served_sessions_cell(target: TargetResult, site: int) -> Cell:
    site_results = [trial.places[site] for trial in target.fault_trials if trial.places]
    session_count = sum(place.after_fault for place in site_results)
    served = sum(place.served_after for place in site_results)
    return Cell(
        f"{served:,} of {session_count:,}" if session_count else NOT_AVAILABLE, served
    )


def _region_maps(result: RunResult, table: Table) -> Chart:
    """Return a map for each deployment that shows its regions and their order
    latency.
    """
    from chandlery.common.pages import bundle_modules

    script = bundle_modules(files("chandlery.bench.live") / "static", "map.js")
    maps = ""
    for target, descriptor, plan in _target_placements(result):
        sites = site_diagram_entries(
            descriptor.as_json(), result.scenario.sites, plan.site_by_component
        )
        for site, site_entry in enumerate(sites):
            site_entry["said"] = format_milliseconds(
                _median_latency_ms(result, target, site)
            )
        drawn = escape(json.dumps(sites))
        name = escape(plain_description(target))
        maps += f'<div><h4>{name}</h4><div data-map="{drawn}"></div></div>'
    return Chart(
        f"{result.wording.latency_label_prefix} latency by region",
        f"Median {result.wording.singular_noun} latency, and the components in each "
        "region.",
        f'<div class="pictures">{maps}</div>'
        f'<script type="module">{script}{DRAW_MAPS_SCRIPT}</script>',
        table,
    )


def _round_trip_table(result: RunResult) -> Table:
    sites = result.scenario.sites
    rows: list[Row] = [
        [site.name, *(f"{ms:g} ms" if ms else "" for ms in site.round_trips_ms)]
        for site in sites
    ]
    return Table(
        ["round trips", *(site.name for site in sites)], rows, is_sortable=False
    )
