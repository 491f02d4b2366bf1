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
from chandlery.bench.report.colours import target_colours
from chandlery.bench.report.targets import STALENESS_NOTE, staleness_text
from chandlery.bench.results.descriptor import TargetDescriptor, site_diagram_entries
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    BulletList,
    Chart,
    GroupHeading,
    Paragraph,
    ReportBlock,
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
    is_per_packet = regions.is_delayed_per_packet
    method = LINKS_DELAYED_PER_PACKET if is_per_packet else LINKS_DELAYED_BY_RELAY
    note = REGIONS_NOTE + LINK_DELAY_EXPLANATIONS[method]
    if throughput_excludes_reads(run.workload):
        note += f" {STALENESS_NOTE}"
    blocks: list[ReportBlock] = [
        regions_table(regions),
        Paragraph(note, "soft"),
        _region_maps(regions),
        BulletList(placement_lines(run)),
        _round_trip_table(run),
    ]
    return Section(REGIONS_TITLE, blocks, appears_in_markdown=True)


def placement_lines(run: RunSetup) -> list[str]:
    """Return one line per deployment that explains which regions its components run
    in.
    """
    return [
        f"{target.title}: {plan.explanation}"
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
    header: list[str] = []
    rows: list[ReportRow] = []
    for target in run.measured:
        rows.append(GroupHeading(target.title))
        latencies = regions.latencies[target.name]
        for site, region in zip(run.scenario.sites, latencies, strict=True):
            cells = _cells(run, target, region)
            header = ["region", *cells]
            rows.append([site.name, *cells.values()])
    return ReportTable(header, rows, has_numeric_columns=True)


def _cells(run: RunSetup, target: Deployment, region: RegionLatency) -> dict[str, str]:
    """Return a target's cells for one region, by the headings of their columns."""
    cells = {}
    if PAGE_LOAD_OPERATION in run.scenario.operations:
        cells["page"] = format_milliseconds(region.page_p50_ms)
    if throughput_excludes_reads(run.workload):
        cells["read"] = format_milliseconds(region.read_p50_ms)
        cells["its staleness"] = staleness_text(target)
    cells[run.wording.singular_noun] = format_milliseconds(region.order_p50_ms)
    if run.scenario.faults:
        count, served = region.sessions_after_fault, region.sessions_served_after_fault
        text = f"{served:,} of {count:,}" if count else NOT_AVAILABLE
        cells["sessions served after the fault"] = text
    return cells


@dataclass(frozen=True, slots=True)
class _RegionMaps:
    """One map per setup, which the browser draws with the live page's script."""

    maps: list[tuple[str, str, list[dict[str, Any]]]]
    """Each target's title, colour and sites."""

    def inline_svgs(self) -> list[str]:
        """Return the maps' elements and their script."""
        from chandlery.common.pages import bundle_modules

        script = bundle_modules(files("chandlery.bench.live") / "static", "map.js")
        return [
            render_template("report/region_maps.html", maps=self.maps, script=script)
        ]

    def standalone_svg(self) -> str:
        """Return "", because the maps are not published as an image."""
        return ""


def _region_maps(regions: Regions) -> Chart:
    """Return a map for each deployment that shows its regions and their order
    latency.
    """
    run = regions.run
    maps = []
    for target, descriptor, plan in _target_placements(run):
        sites = site_diagram_entries(
            descriptor.as_json(), run.scenario.sites, plan.site_by_component
        )
        for entry, region in zip(sites, regions.latencies[target.name], strict=True):
            entry["said"] = format_milliseconds(region.order_p50_ms)
        maps.append((target.title, target_colours(run)[target.name], sites))
    return Chart(
        f"{run.wording.latency_label_prefix} latency by region",
        f"Median {run.wording.singular_noun} latency, and the components in each "
        "region.",
        _RegionMaps(maps),
        ReportTable((), []),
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
