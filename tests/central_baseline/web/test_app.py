"""Tests of the web server's background tasks, access log, error handler and slow
request bodies.
"""

import asyncio
import io
import json
import signal
import socket
from contextlib import ExitStack

import pytest
from aiohttp.test_utils import TestClient, TestServer

from chandlery.central_baseline.db.database import (
    DatabaseUnavailable,
    OutcomeUnknown,
    Overloaded,
)
from chandlery.central_baseline.web import messages
from chandlery.central_baseline.web import services as module
from chandlery.central_baseline.web.app import _until_told, make_services, public_app
from chandlery.central_baseline.web.listener import Listener
from chandlery.central_baseline.web.messages import (
    CERTAIN_NO,
    REFERENCE_CLOSED,
    closed_refusal,
    outcome_refusal,
    purchase_refusal,
)
from chandlery.central_baseline.web.services import MAX_LINES, AccessLog
from chandlery.central_baseline.web.sessions import not_signed_in
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.ports import LOOPBACK, free_ports
from chandlery.shop_contract.conformance import load_vectors
from chandlery.shop_contract.rules import Reason
from tests.central_baseline.client import no_database
from tests.central_baseline.waiting import until


@pytest.mark.parametrize(
    ("number", "drain_s"), [(signal.SIGTERM, 2.0), (signal.SIGINT, 0.0)]
)
async def test_it_drains_when_it_alone_is_told_to_end(
    number: signal.Signals, drain_s: float
) -> None:
    duties: asyncio.Future[object] = asyncio.Future()
    told = asyncio.ensure_future(_until_told(2.0, duties))
    await asyncio.sleep(0)  # Let it install its signal handlers.
    signal.raise_signal(number)
    assert await told == drain_s


async def test_a_duty_that_fails_ends_it_and_one_that_is_done_does_not() -> None:
    done: asyncio.Future[object] = asyncio.Future()
    lasting = asyncio.ensure_future(_until_told(2.0, done))
    done.set_result(None)
    failed: asyncio.Future[object] = asyncio.Future()
    failed.set_exception(ValueError("a mistake of ours"))
    assert await _until_told(2.0, failed) == 2.0
    assert not lasting.done()
    lasting.cancel()


# Access log lines are batched, written promptly and never lost.


def lines(file: io.BytesIO) -> list[int]:
    return [json.loads(line)["n"] for line in file.getvalue().splitlines()]


async def test_lines_come_soon_and_in_order() -> None:
    file = io.BytesIO()
    log = AccessLog(file)
    for number in range(3):
        log.add({"n": number})
    assert lines(file) == []
    await until(lambda: lines(file) == [0, 1, 2])
    log.add({"n": 3})
    await until(lambda: lines(file) == [0, 1, 2, 3])


async def test_many_lines_do_not_wait_and_the_rest_is_flushed() -> None:
    file = io.BytesIO()
    log = AccessLog(file)
    for number in range(MAX_LINES + 1):
        log.add({"n": number})
    assert lines(file) == list(range(MAX_LINES))
    log.flush()
    assert lines(file) == list(range(MAX_LINES + 1))
    await asyncio.sleep(0)


# An unhandled error gives a response and a traceback that contains no secrets.

SECRET = "correct horse, battery"


async def test_an_unexpected_error_is_logged_without_what_a_client_sent(
    caplog: pytest.LogCaptureFixture,
) -> None:
    services = make_services(WebSettings("app1", "", 0, "", 0, "", no_database()))

    async def fail(password: str) -> str:
        raise ValueError(f"cannot hash {password!r}")

    services.passwords.hash = fail  # type: ignore[method-assign]
    async with TestClient(TestServer(public_app(services))) as client:
        body = {"name": "alice", "password": SECRET}
        async with client.post("/api/accounts", json=body) as reply:
            assert reply.status == 500
            assert SECRET not in await reply.text()
            request_id = reply.headers["X-Request-Id"]
    services.passwords.close()
    [record] = [each for each in caplog.records if each.name == "chandlery.web"]
    told = caplog.handler.format(record)
    assert request_id in told
    assert "accounts.py" in told
    assert "cannot hash" in told
    assert SECRET not in told


# Slow request bodies do not block other clients.


async def test_a_body_that_does_not_come_is_not_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(messages, "BODY_TIMEOUT_S", 0.05)
    services = make_services(WebSettings("app1", "", 0, "", 0, "", no_database()))
    async with TestServer(public_app(services)) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(
            b"POST /api/session HTTP/1.1\r\nHost: shop\r\nContent-Length: 9\r\n"
            b"Content-Type: application/json\r\n\r\n{"
        )
        assert b" 408 " in await reader.readline()
        assert services.in_flight == 0
        writer.close()
    services.passwords.close()


# These tests check which errors guarantee that no order was placed.

PURCHASES = {"place", "place_unpaid", "place_batch"}


def test_every_no_of_the_shop_to_a_purchase_is_certain() -> None:
    told = {
        step["expect"].removeprefix("rejected: ")
        for vector in load_vectors()
        for step in vector.steps
        if step["op"] in PURCHASES and "expect" in step
    }
    assert told - {Reason.ALREADY_PLACED} == CERTAIN_NO - {REFERENCE_CLOSED}
    for reason in told:
        placed = purchase_refusal(Reason(reason)).placed
        assert placed is (reason == Reason.ALREADY_PLACED)
    assert closed_refusal().placed is False


@pytest.mark.parametrize("outcome", [DatabaseUnavailable, OutcomeUnknown, Overloaded])
def test_no_trouble_with_a_database_says_what_was_placed(
    outcome: type[DatabaseUnavailable],
) -> None:
    refusal = outcome_refusal(outcome("trouble"))
    assert refusal.placed is None
    assert "placed" not in str(refusal.document)


# Load shedding


async def test_reads_are_shed_before_orders_and_probes_never(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_READS_IN_FLIGHT", 2)
    monkeypatch.setattr(module, "MAX_IN_FLIGHT", 3)
    services = make_services(WebSettings("app1", "", 0, "", 0, "", no_database()))
    released = asyncio.Event()

    async def account_of(request: object) -> None:
        await released.wait()
        raise not_signed_in("the request was admitted")

    services.sessions.account_of = account_of
    async with TestClient(TestServer(public_app(services))) as client:

        async def ask(method: str, path: str = "/api/orders") -> tuple[int, str | None]:
            async with client.request(method, path) as reply:
                return reply.status, reply.headers.get("Retry-After")

        admitted = [asyncio.create_task(ask("GET")) for _ in range(2)]
        await until(lambda: services.in_flight == 2)
        assert await ask("GET") == await ask("POST", "/api/quote") == (503, "1")
        admitted.append(asyncio.create_task(ask("POST")))
        await until(lambda: services.in_flight == 3)
        assert await ask("POST") == (503, "1")
        assert await ask("GET", "/health") == (200, None)
        released.set()
        assert await asyncio.gather(*admitted) == [(401, None)] * 3
        assert await ask("GET") == (401, None)
    services.passwords.close()


async def test_failed_reads_are_logged_and_successful_ones_are_not() -> None:
    services = make_services(WebSettings("app1", "", 0, "", 0, "", no_database()))
    file = io.BytesIO()
    services.access_log = AccessLog(file)
    async with TestClient(TestServer(public_app(services))) as client:
        for path in ("/openapi.json", "/nowhere"):
            await (await client.get(path)).read()
    services.access_log.flush()
    assert [json.loads(line)["status"] for line in file.getvalue().splitlines()] == [
        404
    ]
    services.passwords.close()


async def test_all_waiting_connections_are_accepted_together() -> None:
    port, iterations, now = free_ports(1)[0], [], 0

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            iterations.append(now)
            transport.close()

    listener = Listener(Accepted, LOOPBACK, port, share_port=False, backlog=100)
    with ExitStack() as clients:
        for _ in range(50):
            clients.enter_context(socket.create_connection((LOOPBACK, port)))
        while len(iterations) < 50:
            now += 1
            await asyncio.sleep(0)
    await listener.close()
    assert max(iterations) - min(iterations) < 10
