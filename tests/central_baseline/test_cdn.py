"""Tests of the `cdn` topology, which has every component: cache, edges and name
servers.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.shop.catalogue_view import CATALOGUE_TTL_S
from chandlery.central_baseline.web.catalogue import EDGE_CATALOGUE_TTL_S
from chandlery.common.dns import resolve_ipv4_addresses
from chandlery.common.processes.control import send_blocking_request
from tests.browser import (
    AWAY,
    Chromium,
    Guest,
    assert_clean,
)
from tests.central_baseline.client import DESIGN, Answer, Client, UpRung, client_of
from tests.central_baseline.web.test_logins import (
    assert_guesses_lock_out_only_the_guesser,
    register,
)
from tests.common.wording import mentions
from tests.secrets.marked import found_in, parts_of, told_by
from tests.shop_contract.storefront.conftest import notice, order_number, until_kept

REGIONS = {"eu": "127.1.0.1", "us": "127.2.0.1", "ap": "127.3.0.1"}
DNS_TIMEOUT_S = 10.0  # Only a busy server needs this. A dead one refuses.


@pytest.fixture
def rung(whole_rung: UpRung) -> UpRung:
    return whole_rung


@pytest.fixture
async def client(rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(rung) as found:
        yield found


def test_secrets_appear_only_in_their_designated_files(rung: UpRung) -> None:
    secrets = json.loads((rung.layout.folder / "secrets.json").read_text()).values()
    parts = parts_of(secrets, step=1_000)
    # Skip PostgreSQL's data files, which are large and hold only password verifiers.
    folders = [
        rung.layout.runtime_dir,
        rung.layout.log_dir,
        *rung.layout.folder.glob("db?/[!d]*"),
    ]
    told = [path for folder in folders for path in told_by(folder, parts)]
    lines = [p.info["cmdline"] or [] for p in psutil.process_iter(["cmdline"])]
    assert not told
    assert not found_in(str(lines).encode(), parts)
    assert found_in((rung.layout.folder / "admin.json").read_bytes(), parts)


def name_servers(rung: UpRung) -> list[tuple[str, int]]:
    places = [entry.split(":") for entry in rung.admin["dns"]["name_servers"]]
    return [(host, int(port)) for host, port in places]


async def host_for(rung: UpRung, region: str) -> str:
    """Resolve the shop's name as a client in this region would."""
    found = await resolve_ipv4_addresses(
        rung.admin["dns"]["name"], name_servers(rung), REGIONS[region], DNS_TIMEOUT_S
    )
    assert found is not None
    return found[0].address


async def until_host(rung: UpRung, region: str, host: str) -> None:
    async with asyncio.timeout(20):
        found = await host_for(rung, region)
        while found != host:
            await asyncio.sleep(0.1)
            found = await host_for(rung, region)


async def from_edge(client: Client, region: str, path: str) -> Answer:
    host = await host_for(client.rung, region)
    port = client.url.rpartition(":")[2]
    return await client.ask("GET", f"http://{host}:{port}{path}")


def edge_url(client: Client, region: str, path: str = "/api/catalogue") -> str:
    host = f"127.0.1.{list(REGIONS).index(region) + 1}"
    return f"http://{host}:{urlsplit(client.url).port}{path}"


def field_of_design(catalogue: Answer, field: str) -> int:
    (sku,) = (sku for sku in catalogue.body["skus"] if sku["design"] == DESIGN)
    return int(sku[field])


async def test_dns_resolves_each_region_to_its_own_edge(rung: UpRung) -> None:
    for number, region in enumerate(REGIONS, start=1):
        await until_host(rung, region, f"127.0.1.{number}")


async def test_edge_caches_only_public_data_and_hides_admin_routes(
    client: Client,
) -> None:
    first = await from_edge(client, "eu", "/static/shop.css")
    again = await from_edge(client, "eu", "/static/shop.css")
    assert (first.status, again.status) == (200, 200)
    assert again.headers["X-Cache-Status"] == "HIT"
    assert (again.headers["X-Edge"], again.body) == ("eu", first.body)
    accounts = set()
    for token in await client.provision(2):
        url = edge_url(client, "eu", "/api/profile")
        profile = await client.ask("GET", url, token=token)
        assert "X-Cache-Status" not in profile.headers
        accounts.add(profile.body["account"])
    assert len(accounts) == 2
    assert (await from_edge(client, "eu", "/admin/ledger")).status == 404
    assert (await from_edge(client, "eu", "/metrics")).status == 404


async def test_edge_passes_on_the_address_of_its_visitor(client: Client) -> None:
    await register(client, "carla")
    guesser = "127.0.9.1", lambda number: {"X-Forwarded-For": f"192.0.2.{number}"}
    owner = "127.0.9.2", lambda _: {}
    url = edge_url(client, "eu", "")
    await assert_guesses_lock_out_only_the_guesser(url, "carla", guesser, owner)


async def test_dns_fails_over_from_a_dead_edge_to_the_next_nearest(
    client: Client,
) -> None:
    await client.rung.control("kill", component="edge-ap", restart_after_s=-1)
    await until_host(client.rung, "ap", "127.0.1.2")
    assert (await from_edge(client, "ap", "/")).status == 200
    await client.rung.control("restart", component="edge-ap")
    await until_host(client.rung, "ap", "127.0.1.3")


async def test_dns_resolves_with_one_of_two_name_servers_down(client: Client) -> None:
    await client.rung.control("kill", component="dns1", restart_after_s=-1)
    killed = name_servers(client.rung)[:1]
    assert (
        await resolve_ipv4_addresses(client.rung.admin["dns"]["name"], killed) is None
    )
    assert await host_for(client.rung, "us") == "127.0.1.2"
    await client.rung.control("restart", component="dns1")


async def test_edge_serves_cached_files_while_the_origin_is_down(
    client: Client,
) -> None:
    while (await asyncio.to_thread(deployment_status, client.rung.folder))["meaning"]:
        pass  # The standbys are reported a while after the shop opens.
    kept = await from_edge(client, "us", "/static/candle.svg")
    catalogue = await from_edge(client, "us", "/api/catalogue")
    await client.rung.control("kill", component="balancer", restart_after_s=-1)
    shown = await from_edge(client, "us", "/static/candle.svg")
    assert (shown.status, shown.body) == (200, kept.body)
    old = await from_edge(client, "us", "/api/catalogue")
    assert (old.status, old.body) == (200, catalogue.body)
    said = await asyncio.to_thread(deployment_status, client.rung.folder)
    (meaning,) = said["meaning"]
    assert mentions(meaning, "static files", "balancer")
    assert {said["primary"], *said["copies"]} == {"db1", "db2", "db3"}
    await client.rung.control("restart", component="balancer")
    assert (await from_edge(client, "us", "/api/catalogue")).status == 200


async def test_reads_and_purchases_succeed_while_the_cache_is_down(
    client: Client,
) -> None:
    await client.rung.control("kill", component="cache", restart_after_s=-1)
    for _ in range(10):
        assert (await client.ask("GET", "/api/catalogue")).status == 200
    token = (await client.provision())[0]
    assert (await client.buy(token)).status == 201
    await client.rung.control("restart", component="cache")


async def test_new_price_reaches_every_edge_in_time_and_the_old_one_buys_nothing(
    client: Client,
) -> None:
    (owner,), (buyer,) = (
        await client.provision(roles=["owner"]),
        await client.provision(),
    )
    urls = [edge_url(client, region) for region in REGIONS]
    old, *_ = [field_of_design(await client.ask("GET", url), "price") for url in urls]
    change = {"prices": [{"design": DESIGN, "price": str(old + 5)}]}
    assert (await client.ask("PUT", "/api/prices", change, owner)).status == 200
    order_count = len(await client.all_orders())
    client.url = edge_url(client, "eu", "")
    assert (await client.buy(buyer, price=old)).reason == "price_above_maximum"
    assert len(await client.all_orders()) == order_count
    await asyncio.sleep(CATALOGUE_TTL_S + EDGE_CATALOGUE_TTL_S + 1)
    for url in urls:  # The first read after the idle period already has the new price.
        assert field_of_design(await client.ask("GET", url), "price") == old + 5


@pytest.mark.parametrize("header", ["X-Written: {}", "Cookie: written={}"])
async def test_buyer_sees_their_purchase_through_the_edge_and_the_cache(
    client: Client, header: str
) -> None:
    (buyer,) = await client.provision()
    url = edge_url(client, "eu")
    stocks = []
    for _ in range(3):
        await client.ask("GET", url)
        written = (await client.buy(buyer)).headers["X-Written"]
        name, value = header.format(written).split(": ")
        catalogue = await client.ask("GET", url, headers={name: value})
        stocks.append(field_of_design(catalogue, "stock"))
    assert stocks == [stocks[0], stocks[0] - 1, stocks[0] - 2]


async def test_cached_catalogue_has_each_visitors_cors_headers_and_no_request_id(
    client: Client,
) -> None:
    for origin in (edge_url(client, "us", ""), edge_url(client, "ap", "")):
        headers = {"Origin": origin, "X-Request-Id": "mine"}
        reply = await client.ask("GET", edge_url(client, "eu"), headers=headers)
        assert reply.headers["Access-Control-Allow-Origin"] == origin
        assert reply.headers["X-Request-Id"] != "mine"


async def test_cors_allows_only_the_origins_of_the_edges(
    client: Client,
) -> None:
    edge = client.url.replace("127.0.0.1", "127.0.1.1")
    for origin, allowed in ((edge, edge), ("http://shop.example", None)):
        for method in ("OPTIONS", "GET"):
            reply = await client.ask(
                method, "/api/catalogue", headers={"Origin": origin}
            )
            assert reply.headers.get("Access-Control-Allow-Origin") == allowed
            assert "Access-Control-Allow-Credentials" not in reply.headers


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Chromium]:
    opened = Chromium(tmp_path)
    yield opened
    opened.driver.quit()


@pytest.mark.long
@pytest.mark.needs("chromium")
def test_browser_can_buy_and_reload_while_its_edge_is_unresponsive(
    rung: UpRung, browser: Chromium
) -> None:
    control = Path(rung.descriptor["control"])
    shopper = Guest(browser, rung.url.replace("127.0.0.1", "127.0.1.1") + "/")
    shopper.open("#account")
    shopper.type("#name", "edith.wick")
    shopper.type("#password", "a long enough password")
    shopper.click("#register")
    notice(shopper, "signed-in")
    shopper.go("design")
    shopper.type("#address", "12 Tallow Lane")
    until_kept(shopper)
    send_blocking_request(control, "pause", component="edge-eu")
    try:
        shopper.click("#buy")
        number = order_number(shopper)
        shopper.driver.refresh()
        assert order_number(shopper) == number
    finally:
        send_blocking_request(control, "resume", component="edge-eu")
    shopper.go("orders")
    cards = "return [...document.querySelectorAll('[data-order]')].length"
    assert shopper.driver.execute_script(cards) == 1
    homes = {urlsplit(e["url"]).netloc for e in rung.descriptor["endpoints"]}
    assert_clean(shopper.driver, homes, {AWAY})


@pytest.mark.long
@pytest.mark.needs("chromium")
def test_browser_shows_the_old_catalogue_with_a_notice_during_an_outage(
    rung: UpRung, browser: Chromium
) -> None:
    control = Path(rung.descriptor["control"])
    visitor = Guest(browser, rung.url.replace("127.0.0.1", "127.0.1.1") + "/")
    visitor.open("#design")
    price = visitor.wait_for("#price").text
    visitor.wait_for("#outdated:empty")
    send_blocking_request(control, "kill", component="balancer", restart_after_s=-1)
    try:
        visitor.wait_for("#outdated:not(:empty)")
        visitor.driver.refresh()
        assert visitor.wait_for("#price").text == price
        assert visitor.wait_for("#outdated:not(:empty)").is_displayed()
    finally:
        send_blocking_request(control, "restart", component="balancer")
    visitor.wait_for("#outdated:empty")
