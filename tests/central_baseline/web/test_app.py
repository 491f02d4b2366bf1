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
    DatabaseOverloaded,
    DatabaseUnavailable,
    WriteOutcomeUnknown,
)
from chandlery.central_baseline.web import messages
from chandlery.central_baseline.web import services as module
from chandlery.central_baseline.web.app import (
    _wait_for_shutdown_signal,
    make_shared_services,
    public_app,
)
from chandlery.central_baseline.web.messages import (
    IDEMPOTENCY_KEY_CLOSED_REASON,
    ORDER_NOT_PLACED_REASONS,
    closed_idempotency_key_error,
    database_failure_error,
    purchase_rejection_error,
)
from chandlery.central_baseline.web.services import MAX_BUFFERED_LOG_LINES, AccessLog
from chandlery.central_baseline.web.sessions import not_signed_in_error
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.listener import TcpListener, bind_all_addresses
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.shop_contract.conformance import load_vectors
from chandlery.shop_contract.rules import RejectionReason
from tests.central_baseline.client import no_database
from tests.central_baseline.waiting import until


@pytest.mark.parametrize(
    ("number", "drain_s"), [(signal.SIGTERM, 2.0), (signal.SIGINT, 0.0)]
)
async def test_server_drains_on_sigterm_but_not_on_sigint(
    number: signal.Signals, drain_s: float
) -> None:
    duties: asyncio.Future[object] = asyncio.Future()
    told = asyncio.ensure_future(_wait_for_shutdown_signal(2.0, duties))
    await asyncio.sleep(0)  # Let it install its signal handlers.
    signal.raise_signal(number)
    assert await told == drain_s


async def test_server_shuts_down_only_if_a_background_task_raises_an_error() -> None:
    done: asyncio.Future[object] = asyncio.Future()
    lasting = asyncio.ensure_future(_wait_for_shutdown_signal(2.0, done))
    done.set_result(None)
    failed: asyncio.Future[object] = asyncio.Future()
    failed.set_exception(ValueError("a mistake of ours"))
    assert await _wait_for_shutdown_signal(2.0, failed) == 2.0
    assert not lasting.done()
    lasting.cancel()


# Access log lines are batched, written promptly and never lost.


def lines(file: io.BytesIO) -> list[int]:
    return [json.loads(line)["n"] for line in file.getvalue().splitlines()]


async def test_access_log_flushes_lines_promptly_and_in_order() -> None:
    file = io.BytesIO()
    log = AccessLog(file)
    for number in range(3):
        log.log_request({"n": number})
    assert lines(file) == []
    await until(lambda: lines(file) == [0, 1, 2])
    log.log_request({"n": 3})
    await until(lambda: lines(file) == [0, 1, 2, 3])


async def test_access_log_flushes_immediately_when_its_buffer_is_full() -> None:
    file = io.BytesIO()
    log = AccessLog(file)
    for number in range(MAX_BUFFERED_LOG_LINES + 1):
        log.log_request({"n": number})
    assert lines(file) == list(range(MAX_BUFFERED_LOG_LINES))
    log.flush()
    assert lines(file) == list(range(MAX_BUFFERED_LOG_LINES + 1))
    await asyncio.sleep(0)


# An unhandled error gives a response and a traceback that contains no secrets.

SECRET = "correct horse, battery"


async def test_unexpected_error_is_logged_without_client_data(
    caplog: pytest.LogCaptureFixture,
) -> None:
    services = make_shared_services(
        WebSettings("app1", "", 0, "", 0, "", no_database())
    )

    async def fail(password: str) -> str:
        raise ValueError(f"cannot hash {password!r}")

    services.password_verifier.hash = fail  # type: ignore[method-assign]
    async with TestClient(TestServer(public_app(services))) as client:
        body = {"name": "alice", "password": SECRET}
        async with client.post("/api/accounts", json=body) as reply:
            assert reply.status == 500
            assert SECRET not in await reply.text()
            request_id = reply.headers["X-Request-Id"]
    services.password_verifier.close()
    [record] = [each for each in caplog.records if each.name == "chandlery.web"]
    told = caplog.handler.format(record)
    assert request_id in told
    assert "accounts.py" in told
    assert "cannot hash" in told
    assert SECRET not in told


# Slow request bodies do not block other clients.


async def test_stalled_request_body_returns_408(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(messages, "BODY_READ_TIMEOUT_S", 0.05)
    services = make_shared_services(
        WebSettings("app1", "", 0, "", 0, "", no_database())
    )
    async with TestServer(public_app(services)) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        writer.write(
            b"POST /api/session HTTP/1.1\r\nHost: shop\r\nContent-Length: 9\r\n"
            b"Content-Type: application/json\r\n\r\n{"
        )
        assert b" 408 " in await reader.readline()
        assert services.in_flight_request_count == 0
        writer.close()
    services.password_verifier.close()


# These tests check which errors guarantee that no order was placed.

PURCHASES = {"place", "place_unpaid", "place_batch"}


def test_every_purchase_rejection_states_whether_an_order_was_placed() -> None:
    told = {
        step["expect"].removeprefix("rejected: ")
        for vector in load_vectors()
        for step in vector.steps
        if step["op"] in PURCHASES and "expect" in step
    }
    assert told - {RejectionReason.ALREADY_PLACED} == ORDER_NOT_PLACED_REASONS - {
        IDEMPOTENCY_KEY_CLOSED_REASON
    }
    for reason in told:
        placed = purchase_rejection_error(RejectionReason(reason)).was_order_placed
        assert placed is (reason == RejectionReason.ALREADY_PLACED)
    assert closed_idempotency_key_error().was_order_placed is False


@pytest.mark.parametrize(
    "outcome", [DatabaseUnavailable, WriteOutcomeUnknown, DatabaseOverloaded]
)
def test_database_failure_response_does_not_say_whether_the_order_was_placed(
    outcome: type[DatabaseUnavailable],
) -> None:
    refusal = database_failure_error(outcome("trouble"))
    assert refusal.was_order_placed is None
    assert "placed" not in str(refusal.json_body)


# Load shedding


async def test_overload_sheds_reads_before_orders_and_never_health_checks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_READS_IN_FLIGHT", 2)
    monkeypatch.setattr(module, "MAX_REQUESTS_IN_FLIGHT", 3)
    services = make_shared_services(
        WebSettings("app1", "", 0, "", 0, "", no_database())
    )
    released = asyncio.Event()

    async def account_of(request: object) -> None:
        await released.wait()
        raise not_signed_in_error("the request was admitted")

    services.sessions.authenticate = account_of
    async with TestClient(TestServer(public_app(services))) as client:

        async def ask(method: str, path: str = "/api/orders") -> tuple[int, str | None]:
            async with client.request(method, path) as reply:
                return reply.status, reply.headers.get("Retry-After")

        admitted = [asyncio.create_task(ask("GET")) for _ in range(2)]
        await until(lambda: services.in_flight_request_count == 2)
        assert await ask("GET") == await ask("POST", "/api/quote") == (503, "1")
        admitted.append(asyncio.create_task(ask("POST")))
        await until(lambda: services.in_flight_request_count == 3)
        assert await ask("POST") == (503, "1")
        assert await ask("GET", "/health") == (200, None)
        released.set()
        assert await asyncio.gather(*admitted) == [(401, None)] * 3
        assert await ask("GET") == (401, None)
    services.password_verifier.close()


async def test_failed_reads_are_logged_and_successful_ones_are_not() -> None:
    services = make_shared_services(
        WebSettings("app1", "", 0, "", 0, "", no_database())
    )
    file = io.BytesIO()
    services.access_log = AccessLog(file)
    async with TestClient(TestServer(public_app(services))) as client:
        for path in ("/openapi.json", "/nowhere"):
            await (await client.get(path)).read()
    services.access_log.flush()
    assert [json.loads(line)["status"] for line in file.getvalue().splitlines()] == [
        404
    ]
    services.password_verifier.close()


async def test_tcp_listener_accepts_its_whole_backlog_in_a_few_loop_iterations() -> (
    None
):
    port, iterations, now = find_free_ports(1)[0], [], 0

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            iterations.append(now)
            transport.close()

    listener = TcpListener(Accepted, bind_all_addresses(LOOPBACK_HOST, port, 100), 100)
    with ExitStack() as clients:
        for _ in range(50):
            clients.enter_context(socket.create_connection((LOOPBACK_HOST, port)))
        while len(iterations) < 50:
            now += 1
            await asyncio.sleep(0)
    await listener.close()
    assert max(iterations) - min(iterations) < 10
