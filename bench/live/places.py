"""A run's places on its live page: what people wait there, and clicks that cut one off.

    places_now(trial, shoppers, picture)  # what `static/map.js` draws: for the page

    async with breaking_places(trial, injector, show):  # in the process that measures
        ...

Only the process that measures holds the links between places, so it follows what the
page writes down as done by hand.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any

from chandlery.bench.document import milliseconds
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.live.failures import Failures
from chandlery.bench.live.shoppers import NOTICED_S, Shoppers
from chandlery.bench.results.folder import (
    BY_HAND,
    NOW,
    NS_PER_S,
    PLACES,
    WHOLE,
    read_json,
    read_lines,
)
from chandlery.bench.workload.scenario import shard_of

POLL_S = 0.2
LATELY_S = 20.0
NEWEST = 5  # orders of a place, of which the median is told
CUT = "partition"
CLICKS = ("cut", "join")


def places_now(
    trial: Path, shoppers: Shoppers, picture: dict[str, Any]
) -> list[dict[str, Any]]:
    """Each place with what is broken there, and what its customers wait for an order.
    In the picture, whoever stands where the links are cut is cut off."""
    places: list[dict[str, Any]] = read_json(trial / PLACES)
    now: dict[str, Any] = {}
    with suppress(BenchError):  # there is none before the load, nor after it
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
    """For each of so many places: the median of its newest orders, or how long somebody
    waits there who has none yet, if that is longer."""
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
    """Nothing goes to or from a place whose links are cut; within it all goes on."""
    at = {part["id"]: place["name"] for place in places for part in place["holds"]}
    dark = {place["name"] for place in places if place["fault"] == CUT}
    for part in picture["parts"]:
        if at.get(part["id"]) in dark and part["state"] in ("up", "behind"):
            part |= {"state": "cut", "leads": False, "can": ()}
    for link in picture["links"]:
        ends = {at.get(link["from"]), at.get(link["to"])}
        link["cut"] |= len(ends) > 1 and not dark.isdisjoint(ends)


def check_click(trial: Path, place: str, action: str) -> None:
    """BenchError for what a click on a place cannot do."""
    if action not in CLICKS:
        raise BenchError(f"{place} is a place: it can be told to {' or '.join(CLICKS)}")
    if (trial / WHOLE).exists():
        raise BenchError(f"nobody is in {place} yet")
    if action == "join" and place not in _cut_by_hand(trial):
        raise BenchError(f"the scenario has broken {place}, and will repair it")


def _cut_by_hand(trial: Path) -> set[str]:
    """Whose newest click has cut them off."""
    last = {line["part"]: line["action"] for line in read_lines(trial / BY_HAND)}
    return {part for part, action in last.items() if action == "cut"}


@asynccontextmanager
async def breaking_places(
    trial: Path, injector: Callable[[], FaultInjector], show: Callable[[], None]
) -> AsyncIterator[None]:
    """Cut places off, and bring them back, as the live page asks, and `show` it; at the
    end all are back."""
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
