"""Tests that both HTTP clients give the same results and errors.

The test server writes raw bytes, so that it can truncate responses, send garbage and
close without warning.
"""

import asyncio
import datetime
import gzip
import ipaddress
import json
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from chandlery.bench.clients import http
from chandlery.bench.clients.http import HttpClient, RequestFailed
from chandlery.bench.results.samples import RequestOutcome
from chandlery.bench.running.session import run_event_loop
from chandlery.common import http_connection
from tests.bench.clients_here import CLIENTS_HERE
from tests.closed_port import CLOSED_PORT

JSON = b'{"candles":[1,2,3]}'
DEADLINE_S = 30


def whole(body: bytes, status: str = "200 OK", *headers: str) -> bytes:
    lines = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *headers]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def chunked(body: bytes) -> bytes:
    pieces = [body[at : at + 2] for at in range(0, len(body), 2)]
    chunks = b"".join(b"%x\r\n%s\r\n" % (len(p), p) for p in pieces)
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head + chunks + b"0\r\n\r\n"


# These are the responses by path. CLOSED lists the paths that then close the
# connection.
ANSWERS = {
    "/json": whole(JSON),
    "/chunked": chunked(JSON),
    "/gzip": whole(gzip.compress(JSON), "200 OK", "Content-Encoding: gzip"),
    "/interim": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + whole(JSON),
    "/until-close": b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + JSON,
    "/none": b"HTTP/1.1 204 No Content\r\n\r\n",
    "/cut": whole(JSON[:-3]),
    "/words": whole(b"<p>candles</p>"),
    "/refused": whole(b'{"error":{"reason":"out_of_stock"}}', "422 Unprocessable"),
    "/large": whole(json.dumps("x" * 5000).encode()),
    "/half": whole(JSON)[:-5],
    "/cut-head": b"HTTP/1.1 200 OK\r\nServer: a\r\nDate: b\r\nContent-Le",
    "/only-interim": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n",
    "/nothing": b"",
    "/nonsense": b"220 smtp.example ESMTP\r\n\r\n",
    "/not-gzip": whole(JSON, "200 OK", "Content-Encoding: gzip"),
    "/many-headers": b"HTTP/1.1 200 OK\r\n" + b"X-A: " + b"b" * 100_000 + b"\r\n",
}
CLOSED = {"/until-close", "/half", "/nothing", "/nonsense", "/many-headers"}
CLOSED |= {"/cut-head", "/only-interim"}


class Server:
    """A raw HTTP server that counts connections, and requests by path."""

    def __init__(self) -> None:
        self.connections = self.open = 0
        self.asked: Counter[str] = Counter()
        self.heads: list[str] = []
        self.never_came = asyncio.Event()
        self.never_left = asyncio.Event()

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connections += 1
        self.open += 1
        try:
            while head := await _head(reader):
                path = head.split()[1]
                self.heads.append(head)
                self.asked[path] += 1
                body = await reader.readexactly(_length(head))
                if path == "/never":
                    self.never_came.set()
                    await reader.read()  # until the client disconnects
                    self.never_left.set()
                    break
                if path == "/endless":
                    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                    while True:  # until the client disconnects
                        writer.write(bytes(65536))
                        await writer.drain()
                if path == "/echo":
                    writer.write(whole(body))
                else:
                    writer.write(ANSWERS[path])
                await writer.drain()
                if path in CLOSED:
                    break
        except ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            self.open -= 1
            writer.close()


async def _head(reader: asyncio.StreamReader) -> str:
    try:
        return (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    except asyncio.IncompleteReadError:
        return ""


def _length(head: str) -> int:
    for line in head.split("\r\n"):
        if line.lower().startswith("content-length:"):
            return int(line.split(":")[1])
    return 0


@asynccontextmanager
async def meeting(
    client: str, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[HttpClient, Server]]:
    """Yield the named client and a server for it."""
    server = Server()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0, ssl=tls)
    port = listening.sockets[0].getsockname()[1]
    http_client = HttpClient([f"http{'s' if tls else ''}://127.0.0.1:{port}"], client)
    await http_client.open()
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield http_client, server
    finally:
        await http_client.close()
        listening.close()
        await listening.wait_closed()


async def give_up(http_client: HttpClient, server: Server) -> None:
    """Send a request that gets no response, and cancel it once the server has it."""
    asking = asyncio.create_task(http_client.request("GET", "/never"))
    await server.never_came.wait()
    asking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asking
    await server.never_left.wait()


both = pytest.mark.parametrize("client", CLIENTS_HERE)
fast = pytest.mark.parametrize("client", CLIENTS_HERE[1:])


@both
@pytest.mark.parametrize(
    "path", ["/json", "/chunked", "/gzip", "/interim", "/until-close"]
)
async def test_response_body_is_complete_with_every_framing(
    client: str, path: str
) -> None:
    async with meeting(client) as (http_client, _):
        for _ in range(3):
            reply = await http_client.request("GET", path)
            assert (reply.status, reply.body) == (200, {"candles": [1, 2, 3]})


@both
async def test_success_response_body_is_discarded_if_it_lacks_the_expected_json_key(
    client: str,
) -> None:
    async with meeting(client) as (http_client, _):

        async def get(path: str, key: bytes = b'"candles"') -> http.JsonResponse:
            return await http_client.request("GET", path, expected_key=key)

        assert [(await get(path)).body for path in ("/json", "/gzip")] == [{}, {}]
        for path in ("/cut", "/words", "/none"):
            assert (await get(path)).body is None
        assert (await get("/json", b'"skus"')).body is None
        assert (await get("/refused")).error_reason == "out_of_stock"


@both
async def test_http_client_discards_non_json_bodies_and_extracts_json_error_reasons(
    client: str,
) -> None:
    async with meeting(client) as (http_client, _):
        assert (await http_client.request("GET", "/none")).body is None
        assert (await http_client.request("GET", "/words")).body is None
        refused = await http_client.request("POST", "/refused", {"a": 1})
        assert (refused.status, refused.error_reason) == (422, "out_of_stock")


@both
@pytest.mark.parametrize("path", ["/cut-head", "/only-interim"])
async def test_response_truncated_in_its_headers_fails(client, path) -> None:
    async with meeting(client) as (http_client, _):
        with pytest.raises(RequestFailed):
            await http_client.request("GET", path)


@both
async def test_response_body_over_the_size_limit_is_discarded(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (http, http_connection):
        monkeypatch.setattr(module, "MAX_BODY_BYTES", 1000)
    async with meeting(client) as (http_client, _):
        reply = await http_client.request("GET", "/large")
        assert (reply.status, reply.body) == (200, None)
        assert (await http_client.request("GET", "/json")).body is not None


async def test_endless_response_body_is_abandoned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http, "MAX_BODY_BYTES", 1_000_000)
    async with meeting("aiohttp") as (http_client, _):
        reply = await http_client.request("GET", "/endless")
        assert (reply.status, reply.body) == (200, None)


@both
async def test_a_request_is_sent_with_its_body_and_its_headers(client: str) -> None:
    async with meeting(client) as (http_client, server):
        body = {"design": {"shape": 1}, "quantity": 2}
        reply = await http_client.request("PUT", "/echo", body, {"Authorization": "me"})
        assert reply.body == body
        assert "Authorization: me" in server.heads[0]
        assert "Content-Type: application/json" in server.heads[0]


@both
async def test_sequential_requests_reuse_one_connection(client: str) -> None:
    async with meeting(client) as (http_client, server):
        for _ in range(5):
            await http_client.request("POST", "/echo", {})
        assert server.connections == 1


@both
async def test_concurrent_requests_get_their_own_responses(client: str) -> None:
    async with meeting(client) as (http_client, server):
        calls = [http_client.request("POST", "/echo", {"n": n}) for n in range(40)]
        replies = await asyncio.gather(*calls)
        assert [reply.body["n"] for reply in replies] == list(range(40))
        assert server.connections <= 40


@both
@pytest.mark.parametrize(
    "path", ["/half", "/nothing", "/nonsense", "/not-gzip", "/many-headers"]
)
async def test_incomplete_response_gives_a_write_an_unknown_outcome(
    client: str, path: str
) -> None:
    async with meeting(client) as (http_client, server):
        with pytest.raises(RequestFailed) as caught:
            await http_client.request("POST", path, {})
        assert caught.value.may_have_been_sent
        assert (
            caught.value.as_attempt_result(is_write=True).outcome
            is RequestOutcome.UNKNOWN
        )
        assert (
            caught.value.as_attempt_result(is_write=False).outcome
            is RequestOutcome.FAILED
        )
        assert server.asked[path] == 1, "what may have had an effect is not repeated"
        assert (await http_client.request("POST", "/json", {})).status == 200


@both
async def test_write_whose_connection_is_refused_counts_as_unsent_and_failed(
    client: str,
) -> None:
    async with meeting(client) as (http_client, _):
        free = await asyncio.start_server(lambda r, w: None, "127.0.0.1", 0)
        port = free.sockets[0].getsockname()[1]
        free.close()
        await free.wait_closed()
        for url in (f"http://127.0.0.1:{port}/", f"https://127.0.0.1:{port}/"):
            with pytest.raises(RequestFailed) as caught:
                await http_client.request("POST", url, {})
            assert not caught.value.may_have_been_sent
            assert (
                caught.value.as_attempt_result(is_write=True).outcome
                is RequestOutcome.FAILED
            )


@both
async def test_request_succeeds_after_server_closed_the_idle_connection(
    client: str,
) -> None:
    # The server announces keep-alive but closes the connection.
    async with meeting(client) as (http_client, server):
        ANSWERS["/liar"] = whole(JSON)
        CLOSED.add("/liar")
        try:
            for _ in range(5):
                assert (await http_client.request("GET", "/liar")).status == 200
        finally:
            CLOSED.discard("/liar")
        assert server.connections >= 5


@both
async def test_cancelled_request_does_not_leak_its_response_to_the_next(
    client: str,
) -> None:
    async with meeting(client) as (http_client, server):
        await http_client.request("GET", "/json")
        await give_up(http_client, server)
        assert (await http_client.request("POST", "/echo", {"n": 7})).body == {"n": 7}


@both
@pytest.mark.parametrize("run", [asyncio.run, run_event_loop])
@pytest.mark.parametrize("ends_by", ["cancel", "close"])
def test_request_cancelled_at_any_moment_leaks_no_connection(
    client: str, run: Callable[[Coroutine[Any, Any, None]], None], ends_by: str
) -> None:
    """This includes while connecting, and after the response but before the task
    resumes.
    """

    async def end_after(turns: int) -> bool:
        async with meeting(client) as (http_client, server):
            asking = asyncio.create_task(http_client.request("GET", "/json"))
            for _ in range(turns):
                await asyncio.sleep(0)
            was_answered = asking.done()
            if ends_by == "close":
                await http_client.close()
            else:
                asking.cancel()
            with suppress(asyncio.CancelledError, RequestFailed):
                await asking
            await http_client.close()
            await asyncio.sleep(0.01)  # Let the server accept pending connections.
            while server.open:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        return was_answered

    async def at_every_moment() -> None:
        turns = 1
        while not await end_after(turns):
            turns += 1

    run(at_every_moment())


@both
def test_http_client_returns_bodies_and_errors_on_the_generator_event_loop(
    client: str, tmp_path: Path
) -> None:
    async def shop() -> None:
        async with meeting(client) as (http_client, server):
            for path in ("/json", "/chunked", "/gzip", "/until-close"):
                reply = await http_client.request("GET", path)
                assert reply.body == {"candles": [1, 2, 3]}
            for path in ("/half", "/nothing", "/nonsense"):
                with pytest.raises(RequestFailed) as caught:
                    await http_client.request("POST", path, {})
                assert caught.value.may_have_been_sent
            await give_up(http_client, server)
            echo = await http_client.request("POST", "/echo", {"n": 7})
            assert echo.body == {"n": 7}
        context, _ = certificate(tmp_path)
        async with meeting(client, context) as (http_client, server):
            with pytest.raises(RequestFailed) as caught:
                await http_client.request("POST", "/echo", {})
            assert not caught.value.may_have_been_sent

    run_event_loop(shop())


@both
async def test_untrusted_certificate_is_rejected_before_sending_the_request(
    client: str, tmp_path: Path
) -> None:
    context, _ = certificate(tmp_path)
    async with meeting(client, context) as (http_client, server):
        with pytest.raises(RequestFailed) as caught:
            await http_client.request("POST", "/echo", {})
        assert not caught.value.may_have_been_sent
        assert server.heads == []


@fast
async def test_httptools_client_supports_tls_with_keep_alive(
    client: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, trusted = certificate(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
    async with meeting(client, context) as (http_client, server):
        for _ in range(3):
            assert (await http_client.request("POST", "/echo", {"n": 1})).status == 200
        assert server.connections == 1


@fast
async def test_request_to_an_invalid_url_is_not_sent(client: str) -> None:
    # aiohttp percent-encodes the paths that the fast client rejects.
    async with meeting(client) as (http_client, server):
        for path in ("/a b", "/a\r\nX-Evil: 1", "/ä"):
            with pytest.raises(RequestFailed) as caught:
                await http_client.request("GET", path)
            assert not caught.value.may_have_been_sent
        with pytest.raises(RequestFailed, match="line break"):
            await http_client.request("GET", "/json", None, {"A": "b\r\nC: d"})
        assert server.connections == 0


def certificate(folder: Path) -> tuple[ssl.SSLContext, Path]:
    """Return a server context with a self-signed certificate for 127.0.0.1, and its
    file.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "candles")])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([address]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = folder / "certificate.pem"
    pem.write_bytes(made.public_bytes(serialization.Encoding.PEM))
    (folder / "key.pem").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem, folder / "key.pem")
    return context, pem


@pytest.mark.parametrize("client", CLIENTS_HERE)
async def test_request_error_omits_the_secrets_of_its_url(client: str) -> None:
    # Error messages are stored with a run's samples.
    adapter = HttpClient([f"http://me:hunter2@{CLOSED_PORT}/hunter2/\u00e9"], client)
    await adapter.open()
    try:
        with pytest.raises(RequestFailed) as caught:
            await adapter.request("POST", "", {})
    finally:
        await adapter.close()
    assert "hunter2" not in str(caught.value)


# These tests have more clients than connections.


async def in_line(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> tuple[http.InFlightRequestLimiter, list[asyncio.Task[None]], SimpleNamespace]:
    """Queue requests for a single connection, starting at time 0 of a fake clock."""
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(http, "time", clock)
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 1)
    limit = http.InFlightRequestLimiter()
    await limit.acquire()
    waiting = [asyncio.create_task(limit.acquire()) for _ in range(count)]
    await asyncio.sleep(0)
    return limit, waiting, clock


@pytest.mark.parametrize(("now_s", "order"), [(0.4, [0, 1, 2]), (0.6, [2, 1, 0])])
async def test_connection_queue_switches_from_fifo_to_lifo_after_a_long_wait(
    now_s: float, order: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    limit, waiting, clock = await in_line(3, monkeypatch)
    clock.monotonic = lambda: now_s
    for count in (1, 2, 3):
        limit.release()
        await asyncio.sleep(0)
        assert {n for n, one in enumerate(waiting) if one.done()} == set(order[:count])


async def test_queued_write_gets_a_connection_before_queued_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limit, (read,), _ = await in_line(1, monkeypatch)
    write = asyncio.create_task(limit.acquire(is_write=True))
    await asyncio.sleep(0)
    for done in ([True, False], [True, True]):
        limit.release()
        await asyncio.sleep(0)
        assert [write.done(), read.done()] == done


async def test_cancelled_waiter_does_not_consume_a_connection_slot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limit, waiting, _ = await in_line(4, monkeypatch)
    early, just_before, just_after, stays = waiting
    early.cancel()
    await asyncio.sleep(0)
    assert len(limit._waiting_reads) == 3
    just_before.cancel()
    limit.release()
    just_after.cancel()
    await asyncio.wait_for(stays, DEADLINE_S)
    limit.release()
    assert limit._free_slots == 1


@both
async def test_request_still_queued_for_a_connection_counts_as_unsent(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 1)
    async with meeting(client) as (http_client, server):
        await asyncio.gather(*(http_client.request("GET", "/json") for _ in range(5)))
        assert server.connections == 1
        asked = (http_client.request("POST", "/never") for _ in range(2))
        ended = asyncio.gather(*asked, return_exceptions=True)
        await server.never_came.wait()
        await http_client.close()
        assert [broken.may_have_been_sent for broken in await ended] == [True, False]
        await server.never_left.wait()
