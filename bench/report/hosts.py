"""The report's section on the hosts of a run that used `--cluster`."""

from collections.abc import Iterator, Mapping
from typing import Any

from chandlery.bench.analysis.method import Method
from chandlery.bench.analysis.setups import RunSetup
from chandlery.bench.analysis.throughput.hosts import have_equal_hardware
from chandlery.bench.results.document import (
    NOT_MEASURED,
    BulletList,
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_milliseconds,
    format_number,
)

HOSTS_SECTION_TITLE = "Hosts"
GIB = 2**30
HostInfoByName = Mapping[str, Mapping[str, Any]]


def hardware_summary(cluster: Mapping[str, Any]) -> str:
    """Describe a cluster in a few words."""
    hosts = cluster["hosts"].values()
    machines = {host["machine_number"]: host["cores"] for host in hosts}
    text = format_count(len(hosts), "host")
    if len(machines) < len(hosts):
        text += f" on {format_count(len(machines), 'machine')}"
    return f"{text} with {format_count(sum(machines.values()), 'core')} in all"


def cluster_caveats(run: RunSetup) -> Iterator[str]:
    """Yield the ways in which a cluster's placement affects the comparison."""
    if (cluster := run.manifest.cluster) is None:
        return
    placements = cluster["placements"]
    for name, host_of in placements.items():
        if len({*host_of.values()}) < len(host_of):
            yield f"{run.title(name)}: its components shared hosts."
    used_hosts = {host for host_of in placements.values() for host in host_of.values()}
    if used_hosts.intersection(cluster["generators"]):
        yield "The load generator shared a host with the targets."
    if not have_equal_hardware(cluster):
        yield "The hosts' hardware differs, so the placement affects the comparison."


def hosts_section(method: Method) -> Section:
    """Return the section on placement, hardware, round trips and resource use."""
    if (cluster := method.run.manifest.cluster) is None:
        return Section(HOSTS_SECTION_TITLE, [])
    blocks: list[ReportBlock] = [
        BulletList(cluster["why"]),
        _hardware_table(cluster["hosts"]),
        _round_trip_table(cluster["hosts"]),
        Paragraph(
            "Round trips are median TCP handshakes before any load. Clock offsets are "
            "relative to the machine that ran the benchmark, and do not affect "
            "latencies, which each load generator measures on its own clock.",
            "soft",
        ),
        _component_resource_use_table(method, cluster["placements"]),
        Paragraph(
            f"Per-{method.run.wording.singular_noun} figures are medians over the "
            "valid trials at the first load. Network traffic is the TCP payload that a "
            "component sent to other hosts.",
            "soft",
        ),
    ]
    return Section(HOSTS_SECTION_TITLE, blocks, appears_in_markdown=True)


def _hardware_table(hosts: HostInfoByName) -> ReportTable:
    rows: list[ReportRow] = [
        [
            name,
            host["cpu"],
            str(host["cores"]),
            f"{format_number(host['memory_bytes'] / GIB)} GiB",
            host["kernel"],
            f"{format_milliseconds(host['fsync_ms']['median'])} ({host['filesystem']})",
            f"{host['clock_offset_ms']:+.1f} ± {host['clock_known_to_ms']:.1f} ms",
        ]
        for name, host in hosts.items()
    ]
    header = ("host", "CPU", "cores", "memory", "kernel", "fsync", "clock offset")
    return ReportTable(header, rows, is_sortable=False)


def _round_trip_table(hosts: HostInfoByName) -> ReportTable:
    rows: list[ReportRow] = [
        [
            source,
            *(
                ""
                if name == source
                else format_milliseconds(host["round_trips_ms"][source])
                for name, host in hosts.items()
            ),
        ]
        for source in hosts
    ]
    return ReportTable(
        ["round trip", *hosts], rows if len(hosts) > 1 else [], is_sortable=False
    )


def _component_resource_use_table(
    method: Method, placements: Mapping[str, Mapping[str, str]]
) -> ReportTable:
    rows: list[ReportRow] = []
    for target in method.run.measured:
        if target.name in placements:
            rows.append(GroupHeading(target.title))
            rows += [
                [name, host, *map(_use_cell, method.use_per_order[target.name, name])]
                for name, host in placements[target.name].items()
            ]
    per = f"per {method.run.wording.singular_noun}"
    header = (
        "component",
        "host",
        f"CPU {per}, ms",
        f"disk {per}, kB",
        f"network {per}, kB",
    )
    return ReportTable(header, rows, is_sortable=False)


def _use_cell(value: float | None) -> str:
    return NOT_MEASURED if value is None else format_number(round(value, 2))
