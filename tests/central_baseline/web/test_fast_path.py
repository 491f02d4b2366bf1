"""The fast path for the catalogue answers as aiohttp does, and never out of turn."""

import asyncio
import io
import socket
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import pytest

from chandlery.central_baseline.db.database import ReadRouter
from chandlery.central_baseline.shop import catalogue_view
from chandlery.central_baseline.shop.catalogue_view import CatalogueView
from chandlery.central_baseline.web import catalogue, fast_path
from chandlery.central_baseline.web.app import make_services, public_listener
from chandlery.central_baseline.web.listener import Listener
from chandlery.central_baseline.web.messages import draw_catalogue
from chandlery.central_baseline.web.services import AccessLog, Services
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.ports import LOOPBACK, free_ports
from tests.central_baseline.client import no_database
from tests.central_baseline.db.nodes import Node
from tests.central_baseline.waiting import until


def get(*fields: str, path: str = "/api/catalogue") -> bytes:
    return "\r\n".join((f"GET {path} HTTP/1.1", "Host: shop", *fields, "", "")).encode()


@dataclass
class Shop:
    """A web server on a fake database, and one connection to it."""

    services: Services
    database: Node
    log: io.BytesIO
    slow_reads: list[object]
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def response(self) -> tuple[int, dict[str, str], bytes]:
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
        first, *lines = head.strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        body = await self.reader.readexactly(int(headers.get("Content-Length", 0)))
        return int(first.split()[1]), headers, body

    async def ask(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        self.writer.write(request)
        return await self.response()


@pytest.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(catalogue_view, "MOMENT_S", 3600.0)
    monkeypatch.setattr(fast_path, "MAX_WAIT_S", 3600.0)
    monkeypatch.setattr(fast_path, "STALE_S", 3600.0)
    slow_reads, shown = [], catalogue._shown
    monkeypatch.setattr(catalogue, "_shown", lambda r: slow_reads.append(r) or shown(r))
    port, database, log = free_ports(1)[0], Node(1, standby=False), io.BytesIO()
    services = make_services(
        WebSettings("app1", LOOPBACK, port, "", 0, "", no_database())
    )
    services.reads, services.access_log = ReadRouter(database), AccessLog(log)
    services.catalogue = CatalogueView(services.reads, services.cache, draw_catalogue)
    async with public_listener(services):
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        yield Shop(services, database, log, slow_reads, reader, writer)
        writer.close()
    services.passwords.close()


async def test_both_paths_give_the_same_response_and_log_no_read(shop: Shop) -> None:
    status, slow, body = await shop.ask(get("X-Request-Id: slow"))
    again, fast, same = await shop.ask(get())
    assert (status, again, same) == (200, 200, body)
    assert fast.keys() == slow.keys() - {"Server"}
    for name in fast.keys() - {"Date", "X-Request-Id"}:
        assert fast[name] == slow[name]
    assert (await shop.ask(get(f"If-None-Match: {fast['ETag']}")))[::2] == (304, b"")
    assert (await shop.ask(get('If-None-Match: "older"')))[::2] == (200, body)
    assert (len(shop.slow_reads), shop.database.asked) == (1, 1)
    assert b'catalogue",status="200"} 3.0' in shop.services.metrics.text()[0]
    shop.services.access_log.flush()
    assert shop.log.getvalue() == b""


@pytest.mark.parametrize("field", ["X-Written: {}", "Cookie: session=x; written={}"])
async def test_a_client_that_has_just_written_gets_a_new_read(
    shop: Shop, field: str
) -> None:
    await shop.ask(get())
    await shop.ask(get(field.format(1)))
    assert shop.database.asked == 1
    await shop.ask(get(field.format(int(time.time() * 1000))))
    assert shop.database.asked == 2


async def test_a_body_that_looks_like_a_request_stays_a_body(shop: Shop) -> None:
    await shop.ask(get())
    # The 404 is sent before the body arrives, so no request is unanswered by then.
    head = get(f"Content-Length: {len(get())}", path="/nowhere")
    assert (await shop.ask(head))[0] == 404
    shop.writer.write(get())
    await asyncio.sleep(0.05)  # lets the body arrive in a piece of its own
    assert (await shop.ask(get(path="/live")))[2] == b'{"live":true}'


async def test_pipelined_requests_are_answered_in_order(shop: Shop) -> None:
    released, read = asyncio.Event(), shop.database.read

    async def held_back(sql: str) -> list[object]:
        rows = await read(sql)
        await released.wait()
        return rows

    shop.database.read = held_back
    shop.writer.write(get())
    await until(lambda: shop.database.asked == 1)
    shop.writer.write(get(path="/nowhere"))
    await until(lambda: bool(shop.slow_reads))
    shop.writer.write(get())
    released.set()
    assert [(await shop.response())[0] for _ in range(3)] == [200, 404, 200]


async def test_an_outage_is_reported_by_aiohttp_and_logged(shop: Shop) -> None:
    shop.database.position = None
    status, headers, _ = await shop.ask(get())
    assert (status, headers["Retry-After"]) == (503, "1")
    await until(lambda: b'"status":503' in shop.log.getvalue())


async def test_a_draining_server_closes_the_connection(shop: Shop) -> None:
    await shop.ask(get())
    shop.services.draining = True
    assert (await shop.ask(get()))[1]["Connection"] == "close"


async def test_a_connection_with_half_a_request_is_closed_when_idle(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_path, "KEEP_ALIVE_S", 0.2)
    reader, writer = await asyncio.open_connection(
        LOOPBACK, shop.services.settings.port
    )
    writer.write(get()[:20])
    with suppress(ConnectionResetError):
        assert await reader.read() == b""
    writer.close()


async def test_all_waiting_connections_are_accepted_together() -> None:
    port, iterations = free_ports(1)[0], []
    now = 0

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            iterations.append(now)
            transport.close()

    listener = Listener(Accepted, LOOPBACK, port, share_port=False)
    with ExitStack() as clients:
        for _ in range(50):
            clients.enter_context(socket.create_connection((LOOPBACK, port)))
        while len(iterations) < 50:
            now += 1
            await asyncio.sleep(0)
    await listener.close()
    assert max(iterations) - min(iterations) < 10
