"""Builds a report's section on latency by region, with its maps."""

from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import files
from typing import TYPE_CHECKING, Any

from chandlery.bench.analysis.latency.region_latency import RegionLatency, Regions
from chandlery.bench.analysis.setups import Deployment, RunSetup
from chandlery.bench.analysis.terms import (
    throughput_excludes_reads,
)
from chandlery.bench.report.setups import (
    STALENESS_NOTE,
    Setup,
    describe_setups,
    staleness_text,
)
from chandlery.bench.results.descriptor import TargetDescriptor, site_diagram_entries
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    BulletList,
    Chart,
    Paragraph,
    ReportBlock,
    ReportCell,
    ReportRow,
    ReportTable,
    Section,
    format_milliseconds,
    render_template,
)
from chandlery.bench.results.folder import (
    LINKS_DELAYED_BY_RELAY,
    LINKS_DELAYED_PER_PACKET,
)
from chandlery.bench.workload.shop import PAGE_LOAD_OPERATION

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import ComponentToSiteAssignment


REGIONS_TITLE = "Latency by region"
REGIONS_NOTE = "Median latency in the baseline, by the region of the client. "
LINK_DELAY_EXPLANATIONS = {
    LINKS_DELAYED_PER_PACKET: (
        "Every link between two regions, including those within a target, carried "
        "real packets through a network namespace, each delayed by half the "
        "round-trip time. Bandwidth limits, application keepalives and DNS latency "
        "are not modelled."
    ),
    LINKS_DELAYED_BY_RELAY: (
        "Every link between two regions, including those within a target, went "
        "through a relay that delays bytes by half the round-trip time. Slow start, "
        "loss recovery, bandwidth limits and DNS latency are not modelled."
    ),
}


def regions_section(regions: Regions) -> Section:
    """Return the section on latency by region. It is empty if the scenario defines no
    regions.
    """
    run = regions.run
    if not run.scenario.sites:
        return Section(REGIONS_TITLE, [])
    table = regions_table(regions)
    is_per_packet = regions.is_delayed_per_packet
    method = LINKS_DELAYED_PER_PACKET if is_per_packet else LINKS_DELAYED_BY_RELAY
    note = REGIONS_NOTE + LINK_DELAY_EXPLANATIONS[method]
    if throughput_excludes_reads(run.workload):
        note += f" {STALENESS_NOTE}"
    blocks: list[ReportBlock] = [
        table,
        Paragraph(note, "soft"),
        _region_maps(regions, table),
        BulletList(placement_lines(run)),
        _round_trip_table(run),
    ]
    return Section(REGIONS_TITLE, blocks, appears_in_markdown=True)


def placement_lines(run: RunSetup) -> list[str]:
    """Return one line per deployment that explains which regions its components run
    in.
    """
    return [
        f"{target.name}: {plan.explanation}"
        for target, _, plan in _target_placements(run)
    ]


def _target_placements(
    run: RunSetup,
) -> "Iterator[tuple[Deployment, TargetDescriptor, ComponentToSiteAssignment]]":
    from chandlery.bench.workload.sites import assign_components_to_sites

    for target in run.measured:
        if target.descriptor is not None and target.descriptor.components:
            roles = {c.name: c.role for c in target.descriptor.components}
            plan = assign_components_to_sites(run.scenario.sites, roles)
            yield target, target.descriptor, plan


def regions_table(regions: Regions) -> ReportTable:
    """Return a table of each target's latencies in each region."""
    run = regions.run
    header = ["region"]
    rows: list[list[ReportCell | str]] = [[site.name] for site in run.scenario.sites]
    for target in run.measured:
        cells = [_cells(run, target, one) for one in regions.latencies[target.name]]
        first, *others = (heading for heading, _ in cells[0])
        header += [f"{target.name}: {first}", *others]
        for row, own in zip(rows, cells, strict=True):
            row += [cell for _, cell in own]
    return ReportTable(header, rows)


def _cells(
    run: RunSetup, target: Deployment, region: RegionLatency
) -> list[tuple[str, ReportCell]]:
    """Return a target's cells for one region, each with its column's heading."""
    columns = []
    if PAGE_LOAD_OPERATION in run.scenario.operations:
        columns.append(("page", region.page_p50_ms))
    if throughput_excludes_reads(run.workload):
        heading = f"read (staleness: {staleness_text(target)})"
        columns.append((heading, region.read_p50_ms))
    columns.append((run.wording.singular_noun, region.order_p50_ms))
    cells = [(name, ReportCell(format_milliseconds(ms), ms)) for name, ms in columns]
    if (count := region.sessions_after_fault) is not None:
        served = region.sessions_served_after_fault
        text = f"{served:,} of {count:,}" if count else NOT_AVAILABLE
        cells.append(("sessions served after the fault", ReportCell(text, served)))
    return cells


def region_lines(regions: Regions) -> list[str]:
    """Return one terminal line per region with each target's median order latency."""
    subject = f"{regions.run.wording.latency_label_prefix} latency p50"
    lines = []
    for index, site in enumerate(regions.run.scenario.sites):
        latencies = (
            f"{name} {format_milliseconds(by_site[index].order_p50_ms)}"
            for name, by_site in regions.latencies.items()
        )
        lines.append(f"{subject} from {site.name}: {', '.join(latencies)}")
    return lines


@dataclass(frozen=True, slots=True)
class _RegionMaps:
    """One map per setup, which the browser draws with the live page's script."""

    setups_with_sites: list[tuple[Setup, list[dict[str, Any]]]]

    def inline_svgs(self) -> list[str]:
        """Return the maps' elements and their script."""
        from chandlery.common.pages import bundle_modules

        script = bundle_modules(files("chandlery.bench.live") / "static", "map.js")
        maps = self.setups_with_sites
        return [render_template("report/region_maps.html", maps=maps, script=script)]

    def standalone_svg(self) -> str:
        """Return "", because the maps are not published as an image."""
        return ""


def _region_maps(regions: Regions, table: ReportTable) -> Chart:
    """Return a map for each deployment that shows its regions and their order
    latency.
    """
    run = regions.run
    setups = {setup.name: setup for setup in describe_setups(run)}
    maps = []
    for target, descriptor, plan in _target_placements(run):
        sites = site_diagram_entries(
            descriptor.as_json(), run.scenario.sites, plan.site_by_component
        )
        for entry, region in zip(sites, regions.latencies[target.name], strict=True):
            entry["said"] = format_milliseconds(region.order_p50_ms)
        maps.append((setups[target.name], sites))
    return Chart(
        f"{run.wording.latency_label_prefix} latency by region",
        f"Median {run.wording.singular_noun} latency, and the components in each "
        "region.",
        _RegionMaps(maps),
        table,
    )


def _round_trip_table(run: RunSetup) -> ReportTable:
    sites = run.scenario.sites
    rows: list[ReportRow] = [
        [site.name, *(f"{ms:g} ms" if ms else "" for ms in site.round_trips_ms)]
        for site in sites
    ]
    return ReportTable(
        ["round trips", *(site.name for site in sites)], rows, is_sortable=False
    )
