"""Builds a report's section on latency by region, with its maps."""

import json
from collections.abc import Iterator
from html import escape
from importlib.resources import files
from statistics import median
from typing import TYPE_CHECKING

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import (
    has_other_reads,
)
from chandlery.bench.report.answer import plain_name
from chandlery.bench.results.descriptor import Descriptor, drawn_places
from chandlery.bench.results.document import (
    NOT_AVAILABLE,
    Block,
    Bullets,
    Cell,
    Chart,
    Row,
    Section,
    Table,
    Text,
    milliseconds,
)
from chandlery.bench.results.folder import PACKETS, RELAY

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Placement


PLACES = "Latency by region"
PLACES_MEANING = "Median latency in the baseline, by the region of the client. "
LINKS = {
    PACKETS: "Every link between two regions, including those within a target, carried "
    "real packets through a network namespace, each delayed by half the round-trip "
    "time. Bandwidth limits, application keepalives and DNS latency are not modelled.",
    RELAY: "Every link between two regions, including those within a target, went "
    "through a relay that delays bytes by half the round-trip time. Slow start, loss "
    "recovery, bandwidth limits and DNS latency are not modelled.",
}
DRAW_MAPS = """
for (const place of document.querySelectorAll("[data-map]"))
  modules["map.js"].drawMap(place).show(JSON.parse(place.dataset.map), []);
"""


def places_section(result: RunResult) -> Section:
    """Return the section on latency by region. It is empty if the scenario defines no
    regions.
    """
    if not result.scenario.sites:
        return Section(PLACES, [])
    table = places_table(result)
    trials = (trial for target in result.measured for trial in target.trials)
    is_real = all(trial.record.links == PACKETS for trial in trials)
    meaning = PLACES_MEANING + LINKS[PACKETS if is_real else RELAY]
    blocks: list[Block] = [table, Text(meaning, "soft"), _map(result, table)]
    blocks += [Bullets(standing_lines(result)), _distances(result)]
    return Section(PLACES, blocks, published=True)


def standing_lines(result: RunResult) -> list[str]:
    """Return one line per deployment that explains which regions its components run
    in.
    """
    return [f"{target.name}: {plan.why}" for target, _, plan in _placed(result)]


def _placed(
    result: RunResult,
) -> Iterator[tuple[TargetResult, Descriptor, "Placement"]]:
    from chandlery.bench.workload.sites import placement

    for target in result.measured:
        if target.descriptor is not None and target.descriptor.components:
            roles = {part.name: part.role for part in target.descriptor.components}
            plan = placement(result.scenario.sites, roles)
            yield target, target.descriptor, plan


def places_table(result: RunResult) -> Table:
    """Return a table of each target's latencies in each region."""
    header, has_reads = ["region"], has_other_reads(result.workload)
    for target in result.measured:
        first, *others = ["read"] * has_reads + [result.terms.one]
        header += [f"{target.name}: {first}", *others]
        header += ["sessions served after the fault"] * _has_faults(target)
    rows: list[Row] = []
    for at, site in enumerate(result.scenario.sites):
        row: list[Cell | str] = [site.name]
        for target in result.measured:
            for wait in ["look_ms"] * has_reads + ["order_ms"]:
                ms = _wait_ms(result, target, at, wait)
                row.append(Cell(milliseconds(ms), ms))
            if _has_faults(target):
                row.append(_served(target, at))
        rows.append(row)
    return Table(header, rows)


def place_lines(result: RunResult) -> list[str]:
    """Return one terminal line per region with each target's median order latency."""
    lines = []
    for at, site in enumerate(result.scenario.sites):
        waits = (
            f"{target.name} {milliseconds(_wait_ms(result, target, at))}"
            for target in result.measured
        )
        latency = f"{result.terms.subject} latency"
        lines.append(f"{latency} p50 from {site.name}: {', '.join(waits)}")
    return lines


def _wait_ms(
    result: RunResult, target: TargetResult, site: int, wait: str = "order_ms"
) -> float | None:
    """Return the median latency of clients in one region, over the valid trials at the
    first load level.
    """
    trials = target.at(result.load_names[0]) or [target.shown]
    waits = [getattr(trial.places[site], wait) for trial in trials if trial.places]
    known = [ms for ms in waits if ms is not None]
    return median(known) if known else None


def _has_faults(target: TargetResult) -> bool:
    return any(trial.places and trial.faults for trial in target.trials)


def _served(target: TargetResult, site: int) -> Cell:
    places = [trial.places[site] for trial in target.with_faults if trial.places]
    came = sum(place.after_fault for place in places)
    served = sum(place.served_after for place in places)
    return Cell(f"{served:,} of {came:,}" if came else NOT_AVAILABLE, served)


def _map(result: RunResult, table: Table) -> Chart:
    """Return a map for each deployment that shows its regions and their order
    latency.
    """
    from chandlery.common.pages import one_script

    script = one_script(files("chandlery.bench.live") / "static", "map.js")
    maps = ""
    for target, descriptor, plan in _placed(result):
        places = drawn_places(descriptor.as_json(), result.scenario.sites, plan.site_of)
        for site, place in enumerate(places):
            place["said"] = milliseconds(_wait_ms(result, target, site))
        drawn = escape(json.dumps(places))
        name = escape(plain_name(target))
        maps += f'<div><h4>{name}</h4><div data-map="{drawn}"></div></div>'
    return Chart(
        f"{result.terms.subject} latency by region",
        f"Median {result.terms.one} latency, and the components in each region.",
        f'<div class="pictures">{maps}</div>'
        f'<script type="module">{script}{DRAW_MAPS}</script>',
        table,
    )


def _distances(result: RunResult) -> Table:
    sites = result.scenario.sites
    rows: list[Row] = [
        [site.name, *(f"{ms:g} ms" if ms else "" for ms in site.round_trips_ms)]
        for site in sites
    ]
    return Table(["round trips", *(site.name for site in sites)], rows, sortable=False)
