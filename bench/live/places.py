"""Shows order latency by region on the live page, and partitions regions on request.

    places_now(trial, shoppers, picture)  # the data for `static/map.js`
    async with breaking_places(trial, injector, show):  # in the benchmark's process
        ...

The benchmark's process controls the network links between the emulated regions (sites),
but the page is served by another process. The page's server therefore writes each
request to a file, and the benchmark's process polls that file.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.live.failures import Failures
from chandlery.bench.live.shoppers import NOTICED_S, Shoppers
from chandlery.bench.results.document import milliseconds
from chandlery.bench.results.folder import BY_HAND, NOW, PLACES, WHOLE, read_json
from chandlery.bench.results.samples import NS_PER_S, read_lines
from chandlery.bench.workload.schedule import shard_of

POLL_S = 0.2
LATELY_S = 20.0
NEWEST = 5  # A region's median latency is computed from this many of its latest orders.
CUT = "partition"
CLICKS = ("cut", "join")


def places_now(
    trial: Path, shoppers: Shoppers, picture: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return each region with its active fault and its order latency.

    This function also modifies `picture`, the data of the deployment's diagram. If a
    region is partitioned, its components are marked there as disconnected.
    """
    places: list[dict[str, Any]] = read_json(trial / PLACES)
    now: dict[str, Any] = {}
    # The file exists only while the load generator is running.
    with suppress(BenchError):
        now = read_json(trial / NOW)
    faults = {place: kind for kind, place in now.get("faults", ())}
    told = _waits(shoppers, now.get("buying", ()), len(places))
    for place, wait in zip(places, told, strict=True):
        place |= {"fault": faults.get(place["name"]), **wait}
    _cut_off(picture, places)
    return places


def _waits(
    shoppers: Shoppers, buying: Sequence[tuple[int, int]], count: int
) -> Iterator[dict[str, Any]]:
    """Yield the order latency to display for each region.

    Normally the value is the median latency of the region's latest orders. A pending
    order may already have waited longer than that median. Its waiting time is then
    shown instead, provided that the wait is at least `NOTICED_S` seconds.
    """
    got_s: list[list[float]] = [[] for _ in range(count)]
    for one in shoppers.orders_since(shoppers.now_s - LATELY_S):
        if one.is_served:
            got_s[shard_of(one.customer, count)].append(one.wait_s)
    waits_s = [0.0] * count
    for customer, since_ns in buying:
        here = shard_of(customer, count)
        waits_s[here] = max(waits_s[here], shoppers.now_s - since_ns / NS_PER_S)
    for newest_s, wait_s in zip(got_s, waits_s, strict=True):
        usual_s = median(newest_s[:NEWEST]) if newest_s else None
        is_late = wait_s >= max(NOTICED_S, usual_s or 0.0)
        shown_ms = 1_000 * round(wait_s) if is_late else usual_s and 1_000 * usual_s
        said = "no order" if shown_ms is None else milliseconds(round(shown_ms))
        yield {"said": said, "late": is_late}


def _cut_off(picture: dict[str, Any], places: Sequence[dict[str, Any]]) -> None:
    """Update the deployment's diagram to show the partitioned regions.

    Each component in a partitioned region is marked as disconnected. So is each link
    between that region and another region.
    """
    at = {part["id"]: place["name"] for place in places for part in place["holds"]}
    dark = {place["name"] for place in places if place["fault"] == CUT}
    for part in picture["parts"]:
        if at.get(part["id"]) in dark and part["state"] in ("up", "behind"):
            part |= {"state": "cut", "leads": False, "can": ()}
    for link in picture["links"]:
        ends = {at.get(link["from"]), at.get(link["to"])}
        link["cut"] |= len(ends) > 1 and not dark.isdisjoint(ends)


def check_click(trial: Path, place: str, action: str) -> None:
    """Raise BenchError if the user cannot partition ("cut") or reconnect ("join") this
    region now.
    """
    if action not in CLICKS:
        raise BenchError(f"{place} is a site: it accepts only {' or '.join(CLICKS)}")
    if (trial / WHOLE).exists():
        raise BenchError(f"{place} has no load at the moment")
    if action == "join" and place not in _cut_by_hand(trial):
        raise BenchError(f"the scenario has broken {place}, and will repair it")


def _cut_by_hand(trial: Path) -> set[str]:
    """Return the components and regions that are currently disconnected because the
    user clicked on them in the live page.
    """
    last = {line["part"]: line["action"] for line in read_lines(trial / BY_HAND)}
    return {part for part, action in last.items() if action == "cut"}


@asynccontextmanager
async def breaking_places(
    trial: Path, injector: Callable[[], FaultInjector], show: Callable[[], None]
) -> AsyncIterator[None]:
    """Apply the user's requests from the live page to partition or reconnect regions.

    The callback `show` is called after each change. All partitions are healed when the
    `with` block ends.
    """
    following = asyncio.create_task(_follow(trial, injector, show))
    Failures(trial).watch(following, "Cutting off a site")
    try:
        yield
    finally:
        following.cancel()
        await asyncio.wait({following})


async def _follow(
    trial: Path, injector: Callable[[], FaultInjector], show: Callable[[], None]
) -> None:
    places = {place["name"] for place in read_json(trial / PLACES)}
    cut: dict[str, FaultInjector] = {}
    shown: set[str] = set()
    try:
        while True:
            wanted = _cut_by_hand(trial) & places
            for place in wanted - cut.keys():
                cut[place] = injector()
                await cut[place].begin(CUT, place)
            for place in cut.keys() - wanted:
                await cut.pop(place).undo()
            if cut.keys() != shown:
                shown = {*cut}
                show()
            await asyncio.sleep(POLL_S)
    finally:
        for one in cut.values():
            await one.undo()
