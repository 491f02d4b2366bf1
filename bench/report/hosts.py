"""The report's section on the hosts of a run that used `--cluster`."""

from collections.abc import Iterator, Mapping
from statistics import median
from typing import Any

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.results.document import (
    Block,
    Bullets,
    Group,
    Row,
    Section,
    Table,
    Text,
    listed,
    milliseconds,
    number,
    plural,
)

TITLE = "Hosts"
NOT_MEASURED = "not measured"
GIB = 2**30
Hosts = Mapping[str, Mapping[str, Any]]


def cluster_of(result: RunResult) -> dict[str, Any] | None:
    """Return the manifest's description of the cluster, or None if there was none."""
    return result.record.cluster


def hardware(cluster: Mapping[str, Any]) -> str:
    """Describe a cluster in a few words."""
    hosts = cluster["hosts"].values()
    machines = {host["machine_number"]: host["cores"] for host in hosts}
    text = plural(len(hosts), "host")
    if len(machines) < len(hosts):
        text += f" on {plural(len(machines), 'machine')}"
    return f"{text} with {plural(sum(machines.values()), 'core')} in all"


def cluster_caveats(result: RunResult, cluster: Mapping[str, Any]) -> Iterator[str]:
    """Yield what a reader must know about the cluster to interpret the results."""
    placements = cluster["placements"]
    parts = [f"The run used {hardware(cluster)}"]
    if shared := [n for n, at in placements.items() if len({*at.values()}) < len(at)]:
        parts.append(f"components of {listed(shared)} shared hosts")
    used = {host for at in placements.values() for host in at.values()}
    if used.intersection(cluster["generators"]):
        parts.append("the load generator shared a host with the targets")
    if elsewhere := [t.name for t in result.targets if t.name not in placements]:
        parts.append(f"{listed(elsewhere)} ran on unknown hardware")
    yield f"{'; '.join(parts)}."
    hosts = [cluster["hosts"][name] for name in used]
    if len({(host["cpu"], host["cores"]) for host in hosts}) > 1:
        yield "The hosts' hardware differs, so the placement affects the comparison."
    if any(host["filesystem"] in ("tmpfs", "ramfs") for host in hosts):
        yield "Some hosts kept their data in memory, where fsync costs nothing."


def hosts_section(result: RunResult) -> Section:
    """Return the section on placement, hardware, round trips and resource use."""
    if (cluster := cluster_of(result)) is None:
        return Section(TITLE, [])
    blocks: list[Block] = [
        Bullets(cluster["why"]),
        _hardware(cluster["hosts"]),
        _round_trips(cluster["hosts"]),
        Text(
            "Round trips are median TCP handshakes before any load. Clock offsets are "
            "relative to the machine that ran the benchmark, and do not affect "
            "latencies, which each load generator measures on its own clock.",
            "soft",
        ),
        _components(result, cluster["placements"]),
        Text(
            f"Per-{result.terms.one} figures are medians over the valid trials at the "
            "first load. Network traffic is the TCP payload that a component sent to "
            "other hosts.",
            "soft",
        ),
    ]
    return Section(TITLE, blocks, published=True)


def _hardware(hosts: Hosts) -> Table:
    rows: list[Row] = [
        [
            *(name, host["cpu"], str(host["cores"])),
            f"{number(host['memory_bytes'] / GIB)} GiB",
            host["kernel"],
            f"{milliseconds(host['fsync_ms']['median'])} ({host['filesystem']})",
            f"{host['clock_offset_ms']:+.1f} ± {host['clock_known_to_ms']:.1f} ms",
        ]
        for name, host in hosts.items()
    ]
    header = ("host", "CPU", "cores", "memory", "kernel", "fsync", "clock offset")
    return Table(header, rows, sortable=False)


def _round_trips(hosts: Hosts) -> Table:
    rows: list[Row] = [
        [
            source,
            *(
                "" if name == source else milliseconds(host["round_trips_ms"][source])
                for name, host in hosts.items()
            ),
        ]
        for source in hosts
    ]
    return Table(["round trip", *hosts], rows if len(hosts) > 1 else [], sortable=False)


def _components(
    result: RunResult, placements: Mapping[str, Mapping[str, str]]
) -> Table:
    rows: list[Row] = []
    for target in result.measured:
        if target.name in placements:
            rows.append(Group(target.name))
            rows += [
                [name, host, *_per_order(result, target, name)]
                for name, host in placements[target.name].items()
            ]
    per = f"per {result.terms.one}"
    header = (
        *("component", "host", f"CPU {per}, ms"),
        *(f"disk {per}, kB", f"network {per}, kB"),
    )
    return Table(header, rows, sortable=False)


def _per_order(result: RunResult, target: TargetResult, name: str) -> Iterator[str]:
    costs = [trial.cost for trial in target.at(result.load_names[0]) if trial.cost]
    parts = [part for cost in costs for part in cost.components if part.name == name]
    for values, unit in (
        ([part.cpu_ms_per_order for part in parts], 1),
        ([part.written_bytes_per_order for part in parts], 1000),
        ([part.sent_bytes_per_order for part in parts], 1000),
    ):
        known = [value / unit for value in values if value is not None]
        yield number(round(median(known), 2)) if known else NOT_MEASURED
