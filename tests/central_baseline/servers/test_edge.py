"""Tests of how a real nginx edge caches, also if its origin fails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chandlery.central_baseline.servers import caches
from chandlery.central_baseline.servers.binaries import NGINX
from chandlery.central_baseline.servers.caches import (
    CATALOGUE_RETRY_S,
    EdgeServer,
    EdgeServerSettings,
)
from chandlery.central_baseline.web.app import STATIC_FILE_HEADERS
from chandlery.central_baseline.web.catalogue import (
    EDGE_CATALOGUE_TTL_S,
    catalogue_headers,
)
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER
from tests import programs
from tests.central_baseline.waiting import until

pytestmark = pytest.mark.system
EXPIRY_S = EDGE_CATALOGUE_TTL_S + 1.1


@dataclass
class Shop:
    """An origin that numbers its responses, and the edge in front of it."""

    edge_url: str
    responses: int = 0
    failure: str = ""
    waiting: int = 0
    most_waiting: int = 0
    cache_control: str = catalogue_headers(b"")["Cache-Control"]

    async def respond(self, request: web.Request) -> web.Response:
        if self.failure == "silence":
            self.waiting += 1
            self.most_waiting = max(self.most_waiting, self.waiting)
            try:
                await asyncio.Event().wait()
            finally:
                self.waiting -= 1
        if self.failure == "reset":
            assert request.transport is not None
            request.transport.abort()
        if self.failure:
            return web.Response(status=503)
        self.responses += 1
        headers = {**catalogue_headers(b""), "Cache-Control": self.cache_control}
        return web.Response(body=str(self.responses).encode(), headers=headers)

    async def read(self, headers: dict[str, str] | None = None) -> tuple[str, str]:
        """Return the body, or the status of an error, and the edge's cache status."""
        async with aiohttp.request("GET", self.edge_url, headers=headers) as reply:
            text = await reply.text() if reply.ok else str(reply.status)
            return text, reply.headers["X-Cache-Status"]


@asynccontextmanager
async def edge_in_front_of(
    handler, tmp_path: Path, runs_custom_app: bool = False
) -> AsyncIterator[str]:
    (port,) = find_free_ports(1)
    app = web.Application()
    app.router.add_get("/api/catalogue", handler)
    app.router.add_get("/static/app.js", handler)
    app.router.add_post("/api/orders", handler)
    meter = ResourceMeter(str(tmp_path))
    async with TestServer(app) as origin:
        address = f"{origin.host}:{origin.port}"
        settings = EdgeServerSettings(
            "eu",
            LOOPBACK_HOST,
            port,
            address,
            tmp_path / "edge",
            tmp_path / "log",
            runs_custom_app,
        )
        with ProcessManager(meter.on_process_exit) as processes:
            edge = Component("edge-eu", "edge", [EdgeServer(settings)])
            edge.attach_to_supervisor(processes, meter)
            await edge.start()
            try:
                yield f"http://{LOOPBACK_HOST}:{port}/api/catalogue"
            finally:
                await edge.kill()


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    shop = Shop("")
    async with edge_in_front_of(shop.respond, tmp_path) as shop.edge_url:
        yield shop


async def test_origin_headers_decide_what_is_cached(shop: Shop) -> None:
    shop.cache_control = "private, max-age=600"
    assert [await shop.read() for _ in range(2)] == [("1", "MISS"), ("2", "MISS")]
    shop.cache_control = "public, max-age=0, s-maxage=600"
    assert await shop.read({SHOP_ACCESS_KEY_HEADER: "key"}) == ("3", "MISS")
    assert await shop.read({SHOP_ACCESS_KEY_HEADER: "key"}) == ("3", "HIT")
    assert await shop.read() == ("4", "MISS")


async def test_expired_copy_is_served_only_while_the_origin_fails(shop: Shop) -> None:
    await shop.read()
    await asyncio.sleep(EXPIRY_S)
    for failure in ("status", "silence", "reset"):
        shop.failure = failure
        assert await shop.read() == ("1", "STALE"), failure
    shop.failure = "status"
    assert await shop.read({"X-Written": "1"}) == ("503", "BYPASS")
    shop.failure = ""
    await asyncio.sleep(CATALOGUE_RETRY_S + 1.1)
    assert await shop.read() == ("2", "EXPIRED")


@pytest.mark.long
async def test_hanging_origin_gets_one_refresh_at_a_time(shop: Shop) -> None:
    await shop.read()
    shop.failure = "silence"
    reads = []
    for _ in range(10 * 3 * CATALOGUE_RETRY_S):
        reads.append(asyncio.create_task(shop.read()))
        await asyncio.sleep(0.1)
    assert {body for body, _ in await asyncio.gather(*reads)} == {"1"}
    # The origin may see the end of one refresh only after the start of the next.
    assert shop.most_waiting in (1, 2)


async def test_requests_for_a_hanging_origin_leave_connections_for_the_catalogue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connections, forwarded = 128, 32
    monkeypatch.setattr(caches, "MAX_EDGE_CONNECTIONS", connections)
    monkeypatch.setattr(caches, "MAX_FORWARDED_REQUESTS", forwarded)
    shop = Shop("", cache_control="public, max-age=600")

    async def buy() -> int:
        url = shop.edge_url.replace("catalogue", "orders")
        async with aiohttp.request("POST", url) as reply:
            return reply.status

    async with edge_in_front_of(shop.respond, tmp_path) as shop.edge_url:
        await shop.read()
        shop.failure = "silence"
        purchases = [asyncio.create_task(buy()) for _ in range(forwarded)]
        await until(lambda: shop.waiting == forwarded)
        assert await buy() == 502
        assert await shop.read() == ("1", "HIT")
        for purchase in purchases:
            assert purchase.cancel(), "the purchase was still waiting"
        await asyncio.wait(purchases)


@pytest.mark.parametrize(
    "is_debian_build", [False, pytest.param(True, marks=pytest.mark.needs("nginx"))]
)
async def test_service_response_is_cached_per_host_and_per_varying_header(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_debian_build: bool
) -> None:
    """Debian 12's nginx honours only the last Vary line."""
    if is_debian_build:
        monkeypatch.setenv(NGINX.path_env_var, str(programs.judge("nginx")))

    async def account_page(request: web.Request) -> web.Response:
        headers = [("Cache-Control", "public, max-age=600")]
        if "X-User" in request.headers:
            headers += [("Vary", "X-User"), ("Vary", "Accept-Language")]
        text = f"{request.host} {request.headers.get('X-User', 'nobody')}"
        return web.Response(text=text, headers=headers)

    async def read(headers: dict[str, str]) -> tuple[str, str]:
        async with aiohttp.request("GET", url, headers=headers) as reply:
            return await reply.text(), reply.headers["X-Cache-Status"]

    async with edge_in_front_of(account_page, tmp_path, runs_custom_app=True) as url:
        for user in ("ann", "bob"):
            assert (await read({"Host": "a", "X-User": user}))[0] == f"a {user}"
        for status in ("MISS", "HIT"):
            for host in "bc":
                assert await read({"Host": host}) == (f"{host} nobody", status)


@pytest.mark.parametrize("runs_custom_app", [False, True])
async def test_response_to_a_request_with_a_cookie_is_shared_only_if_public(
    tmp_path, runs_custom_app
):
    shop = Shop("")
    ann, bob = {"Cookie": "login=ann"}, {"Cookie": "login=bob"}
    async with edge_in_front_of(shop.respond, tmp_path, runs_custom_app) as url:
        for shop.edge_url in (url, url.replace("api/catalogue", "static/app.js")):
            for shop.cache_control in ("max-age=600", "max-age=600, x-public"):
                assert [(await shop.read(c))[1] for c in (ann, bob)] == ["MISS"] * 2
            shop.cache_control = "max-age=600, Public"
            assert [(await shop.read(c))[1] for c in (ann, bob)] == ["MISS", "HIT"]


async def test_customer_with_a_cookie_does_not_get_the_page_for_visitors(tmp_path):
    shop = Shop("", cache_control="max-age=600")
    async with edge_in_front_of(shop.respond, tmp_path, True) as shop.edge_url:
        assert [await shop.read() for _ in range(2)] == [("1", "MISS"), ("1", "HIT")]
        assert await shop.read({"Cookie": "login=ann"}) == ("2", "MISS")


async def test_websocket_of_a_service_passes_the_edge(tmp_path):
    async def echo(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_str(f"{request.path_qs} {await socket.receive_str()}")
        return socket

    async with (
        edge_in_front_of(echo, tmp_path, runs_custom_app=True) as url,
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{url}?room=1") as socket,
    ):
        await socket.send_str("hello")
        assert await socket.receive_str() == "/api/catalogue?room=1 hello"


@pytest.mark.long
async def test_page_is_refreshed_after_a_worker_died_during_its_refresh(shop, tmp_path):
    shop.edge_url = shop.edge_url.replace("api/catalogue", "static/app.js")
    shop.cache_control = STATIC_FILE_HEADERS["Cache-Control"].replace("=60,", "=1,")
    await shop.read()
    await asyncio.sleep(2.1)
    shop.failure = "silence"
    refresh = asyncio.create_task(shop.read())
    await until(lambda: shop.waiting)
    master = psutil.Process(int((tmp_path / "edge/nginx.pid").read_text()))
    for worker in master.children():
        worker.kill()
    await asyncio.gather(refresh, return_exceptions=True)
    shop.failure = ""
    async with asyncio.timeout(30):
        while (await shop.read())[0] == "1":  # noqa: ASYNC110
            await asyncio.sleep(0.2)
