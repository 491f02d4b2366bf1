"""Tests of the map of a multi-site run: latencies by site, and partitioning a site by
click.
"""

import asyncio
import os
import time
from pathlib import Path
from typing import Any, cast

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import why_no_preload_library
from chandlery.bench.faults.distances import SiteNetwork, relayed_destination_lookup
from chandlery.bench.faults.equipment import FaultTools, LinkRelays, SiteFaultTools
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.live.customer_stats import LiveCustomerStats
from chandlery.bench.live.regions import (
    check_region_action,
    handle_partition_requests,
    region_states,
)
from chandlery.bench.live.traffic import TrafficMeter
from chandlery.bench.results.descriptor import site_diagram_entries
from chandlery.bench.results.folder import (
    HISTORY_FILE,
    LIVE_STATE_FILE,
    MANUAL_ACTIONS_FILE,
    SITES_FILE,
    write_json,
)
from chandlery.bench.results.samples import LineWriter
from chandlery.bench.workload.sites import parse_sites_option
from chandlery.common.relay import StreamPair, TcpServer
from tests.bench.live.test_observer import arena  # noqa: F401 - a fixture
from tests.bench.made_run import attempted, descriptor
from tests.browser import PHONE, Chromium, Guest, set_size

CITIES = "london,tokyo"


@pytest.fixture
def trial(tmp_path: Path) -> Path:
    """Return the folder of a trial whose only server is in London."""
    server = descriptor("central", "single", ["server"])
    places = site_diagram_entries(server, parse_sites_option(CITIES), {"server1": 0})
    write_json(tmp_path / SITES_FILE, places)
    return tmp_path


def click(trial: Path, place: str, action: str) -> None:
    """Record a click as the page's server would."""
    check_region_action(trial, place, action)
    writer = LineWriter(trial / MANUAL_ACTIONS_FILE)
    writer.write_line({"part": place, "action": action})
    writer.close()


def test_each_region_shows_the_latency_of_its_own_customers(trial: Path) -> None:
    history = LineWriter(trial / HISTORY_FILE)
    for number, customer in enumerate([0, 1, 2, 3] * 5):
        ended_s = 10.1 + 0.2 * (customer % 2)  # Odd customers are in Tokyo.
        order = attempted(
            "place_order", 10.0, ended_s, customer=customer, session=number
        )
        history.write_operation(order)
    history.close()
    now = {"began_at": time.time() - 12, "faults": [], "buying": []}
    write_json(trial / LIVE_STATE_FILE, now)
    shoppers = LiveCustomerStats(trial)
    shoppers.read_new_operation_records()
    people: dict[str, Any] = {"from": "people", "to": "server1", "cut": False}
    server = {"id": "server1", "state": "up", "leads": False, "can": ("kill",)}
    picture = {"parts": [server], "links": [people]}

    london, tokyo = region_states(trial, shoppers, picture)
    assert (london["said"], tokyo["said"]) == ("100 ms", "300 ms")
    assert [part["id"] for part in london["holds"]] == ["server1"]
    assert (server["state"], people["cut"]) == ("up", False)

    late = {"faults": [["partition", "london"]], "buying": [[3, 5_000_000_000]]}
    write_json(trial / LIVE_STATE_FILE, now | late)
    london, tokyo = region_states(trial, shoppers, picture)
    assert (london["fault"], tokyo["fault"]) == ("partition", None)
    assert (london["late"], tokyo["late"]) == (False, True)
    assert (server["state"], people["cut"]) == ("cut", True)


async def test_regions_partitioned_from_the_dashboard_reconnect_when_the_trial_ends(
    trial: Path,
) -> None:
    relays = LinkRelays()
    places = SiteFaultTools(relays, {"london": ["server1"], "tokyo": []})
    await relays.add_relay("tokyo", "london", "127.0.0.1", 9)
    (link,) = relays.relays_between("london", "tokyo")
    shown: list[int] = []

    def injector() -> FaultInjector:
        nobody = cast("Any", None)
        return FaultInjector(nobody, nobody, FaultTools(sites=places))

    async def until(*cut: str) -> None:
        async with asyncio.timeout(30):
            while {place for _, place in places.active_faults} != {*cut}:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert (
            link.link_to_server.conditions.is_partitioned
            == link.link_to_client.conditions.is_partitioned
            == bool(cut)
        )

    async with handle_partition_requests(trial, injector, lambda: shown.append(1)):
        click(trial, "london", "cut")
        await until("london")
        click(trial, "tokyo", "cut")
        await until("london", "tokyo")
        click(trial, "london", "join")
        await until("tokyo")
        assert shown
    await until()
    await relays.stop()


def test_dashboard_cannot_reconnect_a_region_during_a_scheduled_fault(
    trial: Path,
) -> None:
    with pytest.raises(BenchError, match="scenario has broken it"):
        click(trial, "tokyo", "join")
    with pytest.raises(BenchError, match="cut or join"):
        click(trial, "tokyo", "kill")
    click(trial, "tokyo", "cut")
    with pytest.raises(BenchError, match="already"):
        click(trial, "tokyo", "cut")


@pytest.mark.skipif(
    why_no_preload_library() is not None, reason=str(why_no_preload_library())
)
async def test_traffic_through_the_relay_between_two_sites_counts_for_its_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.bench.live.traffic.COUNTER_READ_INTERVAL_S_MIN", 0.0)

    async def greet(client: StreamPair) -> None:
        await client[0].read(1)
        client[1].write(b"!")
        await client[0].read()

    sites = parse_sites_option(CITIES)
    network = await SiteNetwork.open(tmp_path, sites, {"near": 0, "far": 1})
    server = TcpServer(greet)
    await server.start()
    try:
        reader, writer = await network._dial(1, "near", server.port)
        writer.write(b"?")
        await reader.read(1)
        final_port = relayed_destination_lookup(tmp_path)
        meter = TrafficMeter({("127.0.0.1", server.port): "far"}, "", (), final_port)
        # This process also holds the relay, so only the client's socket has an owner.
        inode = os.fstat(writer.get_extra_info("socket").fileno()).st_ino
        owners = "chandlery.bench.live.traffic.socket_owners"
        monkeypatch.setattr(owners, lambda _: {inode: "near"})
        meter.measure_message_rates({})
        writer.write(b"?")
        rates = meter.measure_message_rates({})
        assert rates is not None
        assert rates.keys() == {("near", "far"), ("far", "near")}
        assert rates["near", "far"] > 0
        writer.close()
    finally:
        await server.stop()
        await network.stop()


@pytest.mark.long
@pytest.mark.skipif(
    why_no_preload_library() is not None, reason=str(why_no_preload_library())
)
@pytest.mark.parametrize("arena", [("--sites", CITIES)], indirect=True)
@pytest.mark.needs("chromium")
def test_region_is_partitioned_by_click_and_reconnected_by_keyboard(
    arena: str,  # noqa: F811
    tmp_path: Path,
) -> None:
    chromium = Chromium(tmp_path)
    try:
        page = Guest(chromium, arena)
        set_size(page.driver, PHONE)
        page.driver.get(arena)
        page.until(lambda: " ms" in page.text(".map"), "what an order waits")
        assert "london" in page.text(".map .place").lower()
        page.click(".map .place")
        page.wait_for(".map .place.broken")
        page.wait_for("button.part.cut")
        page.wait_for(".said.alarm")
        page.press("\ue007")  # Enter
        page.wait_for("button.part.up")
        assert page.find(".map .place.broken") is None
        assert page.width_overflow() <= 0
        page.assert_clean()
    finally:
        chromium.driver.quit()
