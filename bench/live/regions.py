"""Shows order latency by region on the live page, and partitions regions on request.

    region_states(trial, shoppers, picture)  # the data for `static/map.js`
    async with handle_partition_requests(trial, injector, show):  # in the benchmark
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
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.live.customer_stats import NOTICEABLE_LATENCY_S, LiveCustomerStats
from chandlery.bench.results.document import format_milliseconds
from chandlery.bench.results.folder import (
    LIVE_STATE_FILE,
    MANUAL_ACTIONS_FILE,
    SITES_FILE,
    TRIAL_FILE,
    read_json,
)
from chandlery.bench.results.samples import NS_PER_S, read_json_lines
from chandlery.bench.workload.schedule import shard_of_customer

REGION_ACTION_POLL_INTERVAL_S = 0.2
LATENCY_WINDOW_S = 20.0
LATENCY_SAMPLE_SIZE = (
    5  # A region's median latency is computed from this many of its latest orders.
)
PARTITION_FAULT_KIND = "partition"
REGION_ACTIONS = ("cut", "join")


def region_states(
    trial: Path, shoppers: LiveCustomerStats, picture: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return each region with its active fault and its order latency.

    This function also modifies `picture`, the data of the deployment's diagram. If a
    region is partitioned, its components are marked there as disconnected.
    """
    regions: list[dict[str, Any]] = read_json(trial / SITES_FILE)
    live_state: dict[str, Any] = {}
    # The file exists only while the load generator is running.
    with suppress(BenchError):
        live_state = read_json(trial / LIVE_STATE_FILE)
    faults = {region: kind for kind, region in live_state.get("faults", ())}
    latencies = _region_latencies(shoppers, live_state.get("buying", ()), len(regions))
    for region, latency in zip(regions, latencies, strict=True):
        region |= {"fault": faults.get(region["name"]), **latency}
    _mark_partitions_in_diagram(picture, regions)
    return regions


def _region_latencies(
    stats: LiveCustomerStats, pending_orders: Sequence[tuple[int, int]], count: int
) -> Iterator[dict[str, Any]]:
    """Yield the order latency to display for each region.

    Normally the value is the median latency of the region's latest orders. A pending
    order may already have waited longer than that median. Its waiting time is then
    shown instead, provided that the wait is at least `NOTICEABLE_LATENCY_S` seconds.
    """
    latencies_s: list[list[float]] = [[] for _ in range(count)]
    for order in stats.order_outcomes_since(stats.now_s - LATENCY_WINDOW_S):
        if order.is_served:
            latencies_s[shard_of_customer(order.customer, count)].append(
                order.latency_s
            )
    waits_s = [0.0] * count
    for customer, since_ns in pending_orders:
        site = shard_of_customer(customer, count)
        waits_s[site] = max(waits_s[site], stats.now_s - since_ns / NS_PER_S)
    for recent_s, wait_s in zip(latencies_s, waits_s, strict=True):
        median_s = median(recent_s[:LATENCY_SAMPLE_SIZE]) if recent_s else None
        is_late = wait_s >= max(NOTICEABLE_LATENCY_S, median_s or 0.0)
        latency_ms = 1_000 * round(wait_s) if is_late else median_s and 1_000 * median_s
        label = (
            "no order" if latency_ms is None else format_milliseconds(round(latency_ms))
        )
        yield {"said": label, "late": is_late}


def _mark_partitions_in_diagram(
    diagram: dict[str, Any], regions: Sequence[dict[str, Any]]
) -> None:
    """Update the deployment's diagram to show the partitioned regions.

    Each component in a partitioned region is marked as disconnected. So is each link
    between that region and another region.
    """
    region_of = {c["id"]: region["name"] for region in regions for c in region["holds"]}
    partitioned = {
        region["name"] for region in regions if region["fault"] == PARTITION_FAULT_KIND
    }
    for component in diagram["parts"]:
        if region_of.get(component["id"]) in partitioned and component["state"] in (
            "up",
            "behind",
        ):
            component |= {"state": "cut", "leads": False, "can": ()}
    for link in diagram["links"]:
        ends = {region_of.get(link["from"]), region_of.get(link["to"])}
        link["cut"] |= len(ends) > 1 and not partitioned.isdisjoint(ends)


def check_region_action(trial: Path, place: str, action: str) -> None:
    """Raise BenchError if the user cannot partition ("cut") or reconnect ("join") this
    region now.
    """
    if action not in REGION_ACTIONS:
        raise BenchError(
            f"{place} is a site: it accepts only {' or '.join(REGION_ACTIONS)}"
        )
    if (trial / TRIAL_FILE).exists():
        raise BenchError(f"{place} has no load at the moment")
    is_cut = place in _manually_disconnected_parts(trial)
    if action == "cut" and is_cut:
        raise BenchError(f"{place} is already cut off")
    if action == "join" and not is_cut:
        raise BenchError(
            f"{place} is connected, or the scenario has broken it and will repair it"
        )


def _manually_disconnected_parts(trial: Path) -> set[str]:
    """Return the components and regions that are currently disconnected because the
    user clicked on them in the live page.
    """
    last_action = {
        line["part"]: line["action"]
        for line in read_json_lines(trial / MANUAL_ACTIONS_FILE)
    }
    return {name for name, action in last_action.items() if action == "cut"}


@asynccontextmanager
async def handle_partition_requests(
    trial: Path, injector: Callable[[], FaultInjector], show: Callable[[], None]
) -> AsyncIterator[None]:
    """Apply the user's requests from the live page to partition or reconnect regions.

    The callback `show` is called after each change. All partitions are healed when the
    `with` block ends.
    """
    poll_task = asyncio.create_task(_poll_region_actions(trial, injector, show))
    BackgroundErrors(trial).watch_task(poll_task, "Cutting off a site")
    try:
        yield
    finally:
        poll_task.cancel()
        await asyncio.wait({poll_task})


async def _poll_region_actions(
    trial: Path,
    make_injector: Callable[[], FaultInjector],
    on_change: Callable[[], None],
) -> None:
    regions = {region["name"] for region in read_json(trial / SITES_FILE)}
    partitions: dict[str, FaultInjector] = {}
    shown_regions: set[str] = set()
    try:
        while True:
            requested = _manually_disconnected_parts(trial) & regions
            for region in requested - partitions.keys():
                partitions[region] = make_injector()
                await partitions[region].begin(PARTITION_FAULT_KIND, region)
            for region in partitions.keys() - requested:
                await partitions.pop(region).undo()
            if partitions.keys() != shown_regions:
                shown_regions = {*partitions}
                on_change()
            await asyncio.sleep(REGION_ACTION_POLL_INTERVAL_S)
    finally:
        for partition in partitions.values():
            await partition.undo()
