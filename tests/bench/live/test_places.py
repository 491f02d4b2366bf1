"""Tests of the map of a multi-site run: latencies by site, and partitioning a site by
click.
"""

import asyncio
import time
from pathlib import Path
from typing import Any, cast

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.devices import no_clocks
from chandlery.bench.faults.injector import Equipment, FaultInjector, Places, Relays
from chandlery.bench.live.places import breaking_places, check_click, places_now
from chandlery.bench.live.shoppers import Shoppers
from chandlery.bench.results.descriptor import drawn_places
from chandlery.bench.results.folder import BY_HAND, HISTORY, NOW, PLACES, write_json
from chandlery.bench.results.samples import LineWriter
from chandlery.bench.workload.sites import sites_of
from tests.bench.live.test_picture import arena  # noqa: F401 - a fixture
from tests.bench.made_run import attempted, descriptor
from tests.browser import PHONE, Chromium, Guest, set_size

CITIES = "london,tokyo"


@pytest.fixture
def trial(tmp_path: Path) -> Path:
    """Return the folder of a trial whose only server is in London."""
    server = descriptor("central", "single", ["server"])
    places = drawn_places(server, sites_of(CITIES), {"server1": 0})
    write_json(tmp_path / PLACES, places)
    return tmp_path


def click(trial: Path, place: str, action: str) -> None:
    """Record a click as the page's server would."""
    check_click(trial, place, action)
    writer = LineWriter(trial / BY_HAND)
    writer.line({"part": place, "action": action})
    writer.close()


def test_each_place_tells_what_its_own_customers_wait(trial: Path) -> None:
    history = LineWriter(trial / HISTORY)
    for number, customer in enumerate([0, 1, 2, 3] * 5):
        ended_s = 10.1 + 0.2 * (customer % 2)  # Odd customers are in Tokyo.
        order = attempted(
            "place_order", 10.0, ended_s, customer=customer, session=number
        )
        history.record(order)
    history.close()
    now = {"began_at": time.time() - 12, "faults": [], "buying": []}
    write_json(trial / NOW, now)
    shoppers = Shoppers(trial)
    shoppers.read()
    people: dict[str, Any] = {"from": "people", "to": "server1", "cut": False}
    server = {"id": "server1", "state": "up", "leads": False, "can": ("kill",)}
    picture = {"parts": [server], "links": [people]}

    london, tokyo = places_now(trial, shoppers, picture)
    assert (london["said"], tokyo["said"]) == ("100 ms", "300 ms")
    assert [part["id"] for part in london["holds"]] == ["server1"]
    assert (server["state"], people["cut"]) == ("up", False)

    late = {"faults": [["partition", "london"]], "buying": [[3, 5_000_000_000]]}
    write_json(trial / NOW, now | late)
    london, tokyo = places_now(trial, shoppers, picture)
    assert (london["fault"], tokyo["fault"]) == ("partition", None)
    assert (london["late"], tokyo["late"]) == (False, True)
    assert (server["state"], people["cut"]) == ("cut", True)


async def test_clicks_cut_places_off_and_all_are_back_at_the_end(trial: Path) -> None:
    relays = Relays()
    places = Places(relays, {"london": ["server1"], "tokyo": []})
    await relays.insert("tokyo", "london", "127.0.0.1", 9)
    (link,) = relays.between("london", "tokyo")
    shown: list[int] = []

    def injector() -> FaultInjector:
        nobody = cast("Any", None)
        return FaultInjector(nobody, nobody, Equipment(places=places))

    async def until(*cut: str) -> None:
        async with asyncio.timeout(30):
            while {place for _, place in places.faults} != {*cut}:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert link.forth.weather.cut == link.back.weather.cut == bool(cut)

    async with breaking_places(trial, injector, lambda: shown.append(1)):
        click(trial, "london", "cut")
        await until("london")
        click(trial, "tokyo", "cut")
        await until("london", "tokyo")
        click(trial, "london", "join")
        await until("tokyo")
        assert shown
    await until()
    await relays.stop()


def test_what_the_scenario_has_broken_is_not_for_a_click(trial: Path) -> None:
    with pytest.raises(BenchError, match="scenario has broken tokyo"):
        click(trial, "tokyo", "join")
    with pytest.raises(BenchError, match="cut or join"):
        click(trial, "tokyo", "kill")


@pytest.mark.skipif(no_clocks() is not None, reason=str(no_clocks()))
@pytest.mark.parametrize("arena", [("--sites", CITIES)], indirect=True)
@pytest.mark.needs("chromium")
def test_a_region_is_clicked_away_and_brought_back_by_keyboard(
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
