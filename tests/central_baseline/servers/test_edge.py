"""Tests of how a real nginx edge caches the catalogue of an origin that fails."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from chandlery.central_baseline.servers.caches import EdgeServer, EdgeServerSettings
from chandlery.central_baseline.web.catalogue import (
    EDGE_CATALOGUE_TTL_S,
    catalogue_headers,
)
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.component import Component
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER

pytestmark = pytest.mark.system
EXPIRY_S = EDGE_CATALOGUE_TTL_S + 1.1


@dataclass
class Shop:
    """An origin that numbers its responses, and the edge in front of it."""

    edge_url: str
    responses: int = 0
    failure: str = ""
    cache_control: str = catalogue_headers(b"")["Cache-Control"]

    async def respond(self, request: web.Request) -> web.Response:
        if self.failure == "silence":
            await asyncio.Event().wait()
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


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[Shop]:
    (port,) = find_free_ports(1)
    shop = Shop(f"http://{LOOPBACK_HOST}:{port}/api/catalogue")
    app = web.Application()
    app.router.add_get("/api/catalogue", shop.respond)
    meter = ResourceMeter(str(tmp_path))
    async with TestServer(app) as origin:
        address = f"{origin.host}:{origin.port}"
        settings = EdgeServerSettings(
            "eu", LOOPBACK_HOST, port, address, tmp_path / "edge", tmp_path / "log"
        )
        with ProcessManager(meter.on_process_exit) as processes:
            edge = Component("edge-eu", "edge", [EdgeServer(settings)])
            edge.attach_to_supervisor(processes, meter)
            await edge.start()
            yield shop
            await edge.kill()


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
    for failure in ("status", "reset", "silence"):
        shop.failure = failure
        assert await shop.read() == ("1", "STALE"), failure
    shop.failure = "status"
    assert await shop.read({"X-Written": "1"}) == ("503", "BYPASS")
    shop.failure = ""
    assert await shop.read() == ("2", "EXPIRED")
