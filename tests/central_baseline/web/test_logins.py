"""Tests of who can sign in as whom, on a shop with a balancer and two web servers."""

import asyncio
from http.cookies import SimpleCookie

import aiohttp
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings
from chandlery.central_baseline.operations import owner_login_url
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import UP_TIMEOUT_S

pytestmark = pytest.mark.system
PASSWORD = "correct horse battery"


@pytest.fixture(scope="module")
def rung(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins")
    settings = DeploymentSettings(
        "horizontal", folder, trusted_proxies=["127.0.8.0/24"]
    )
    daemon.start_daemon(settings, UP_TIMEOUT_S)
    yield UpRung("horizontal", folder)
    daemon.stop_deployment(folder)


@pytest.fixture
async def shop(rung):
    async with client_of(rung) as client:
        yield client


async def register(shop, name, headers=None):
    login = {"name": name, "password": PASSWORD}
    answer = await shop.ask("POST", "/api/accounts", login, headers=headers)
    assert answer.status == 201
    return answer


async def log_in(shop, name, password, headers=None):
    login = {"name": name, "password": password}
    return (await shop.ask("POST", "/api/session", login, headers=headers)).status


async def profile(shop, token):
    return (await shop.ask("GET", "/api/profile", token=token)).body


async def test_login_link_is_for_the_present_owner_and_promotes_nobody(shop):
    async def follow_link():
        link = await asyncio.to_thread(owner_login_url, shop.rung.folder, shop.url)
        return link.partition("#token=")[2]

    customer = (await register(shop, "owner-0")).body["token"]
    founder = await follow_link()
    assert (await profile(shop, customer))["roles"] == []
    assert "owner" in (await profile(shop, founder))["roles"]
    assert await profile(shop, await follow_link()) == await profile(shop, founder)

    heir = (await register(shop, "heir")).body["token"]
    await shop.ask("PUT", "/api/ownership", {"name": "heir"}, founder)
    assert (await shop.ask("POST", "/api/ownership/accept", {}, heir)).status == 200
    assert (await profile(shop, await follow_link()))["name"] == "heir"
    async with asyncio.timeout(30):
        while "owner" in (await profile(shop, founder))["roles"]:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_provisioning_a_registered_name_is_refused_and_changes_nothing(shop):
    customer = (await register(shop, "staff-1")).body["token"]
    body = {"prefix": "staff-", "count": 2, "roles": ["courier"]}
    refused = await shop.admin("POST", "/admin/provision", body)
    assert (refused.status, refused.body["error"]["reason"]) == (409, "name_taken")
    assert (await profile(shop, customer))["roles"] == []
    await register(shop, "staff-0")


async def test_guesses_are_limited_across_servers_and_lock_only_their_address(shop):
    await register(shop, "anna")
    guesses = [
        log_in(
            shop,
            "anna",
            "wrong",
            {"X-Forwarded-For": f"192.0.2.{number}", "X-Edge-Key": "é"},
        )
        for number in range(12)
    ]
    assert sorted(await asyncio.gather(*guesses)) == [401] * 5 + [429] * 7
    assert await log_in(shop, "anna", PASSWORD) == 429
    connector = aiohttp.TCPConnector(local_addr=("127.0.0.9", 0))
    async with aiohttp.ClientSession(connector=connector) as http:
        logins = [log_in(Client(shop.rung, http), "anna", PASSWORD) for _ in range(8)]
        assert await asyncio.gather(*logins) == [200] * 8


async def assert_guesses_lock_out_only_the_guesser(url, name, guesser, owner):
    """Each visitor is a source address, and a function from a number to headers."""

    async def attempt(visitor, password, number):
        source, headers = visitor
        connector = aiohttp.TCPConnector(local_addr=(source, 0))
        login = {"name": name, "password": password}
        async with (
            aiohttp.ClientSession(connector=connector, headers=headers(number)) as http,
            http.post(f"{url}/api/session", json=login) as response,
        ):
            return response.status

    assert [await attempt(guesser, "wrong", n) for n in range(6)] == [401] * 5 + [429]
    assert await attempt(owner, PASSWORD, 0) == 200


async def test_declared_proxy_passes_on_the_address_that_it_has_seen(shop):
    await register(shop, "berta")
    guesser = "127.0.8.1", lambda n: {"X-Forwarded-For": f"192.0.2.{n}, 203.0.113.1"}
    owner = "127.0.8.1", lambda _: {"X-Forwarded-For": "203.0.113.2"}
    await assert_guesses_lock_out_only_the_guesser(shop.url, "berta", guesser, owner)


@pytest.mark.parametrize(
    ("name", "headers", "is_secure"),
    [
        ("plain", {"Origin": "http://localhost"}, False),
        ("origin", {"Origin": "https://shop.example"}, True),
        ("proto", {"X-Forwarded-Proto": "https"}, True),
        ("forwarded", {"Forwarded": "for=192.0.2.1;proto=https"}, True),
    ],
)
async def test_session_cookie_is_secure_behind_https(shop, name, headers, is_secure):
    cookie = SimpleCookie((await register(shop, name, headers)).headers["Set-Cookie"])
    assert bool(cookie["session"]["secure"]) == is_secure
