"""Tests of HTTP request parsing, including fragmented and malformed requests."""

import asyncio
import gzip
import json
import struct
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from socket import SO_LINGER, SOL_SOCKET
from types import SimpleNamespace

import aiohttp
import pytest

from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.config import RpcConfig
from chandlery.node.rpc import connection as connection_module
from chandlery.node.rpc import gate as gate_module
from chandlery.node.rpc.gate import (
    MAX_UNREAD_RESPONSE_BYTES,
    SMALL_RESPONSE_THRESHOLD_BYTES,
    UNMETERED_BYTES_PER_REQUEST,
    ResponseMemoryBudget,
)
from chandlery.node.rpc.overload import OverloadRule
from tests.node.rpc.raw_requests import exchange, fuzz
from tests.node.rpc.test_access import Served, serving
from tests.node.transport.loopback import eventually

END = b"\r\n\r\n"


def body(number: int, method: str = "give") -> bytes:
    request = {"jsonrpc": "2.0", "id": number, "method": method, "params": [number]}
    return json.dumps(request).encode()


def post(content: bytes, *fields: str, length: bool = True) -> bytes:
    lines = ["POST / HTTP/1.1", "Host: localhost", *fields]
    if length:
        lines.append(f"Content-Length: {len(content)}")
    return "\r\n".join((*lines, "", "")).encode() + content


def chunked(content: bytes, size: int) -> bytes:
    """Return a chunked request with chunk extensions and a trailer to be ignored."""
    parts = [content[at : at + size] for at in range(0, len(content), size)]
    raw = b"".join(b"%x;a=b\r\n%b\r\n" % (len(part), part) for part in parts)
    return post(raw + b"0\r\nX: y\r\n\r\n", "Transfer-Encoding: chunked", length=False)


class Client:
    """A raw HTTP client for one connection."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.reader, self.writer = reader, writer

    async def head(self) -> bytes:
        async with asyncio.timeout(20):
            return await self.reader.readuntil(END)

    async def answer(self) -> tuple[int, dict[str, object]]:
        """Return the status and body of the next response."""
        head = await self.head()
        length = int(head.lower().partition(b"content-length: ")[2].split()[0])
        async with asyncio.timeout(20):
            return int(head.split()[1]), json.loads(
                await self.reader.readexactly(length)
            )


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    async with serving() as found:
        yield found


@pytest.fixture
async def client(served: Served) -> AsyncIterator[Client]:
    reader, writer = await asyncio.open_connection("127.0.0.1", served.server.port)
    yield Client(reader, writer)
    writer.close()


async def test_pipelined_requests_are_answered_in_order(
    client: Client,
) -> None:
    random = Random(7)
    raw = b""
    for number in range(60):
        content = body(number)
        raw += random.choice(
            [
                post(content),
                post(content, "X-Padding: " + "a" * random.randrange(99)),
                post(gzip.compress(content), "Content-Encoding: gzip"),
                post(zlib.compress(content), "Content-Encoding: deflate"),
                post(zlib.compress(content)[2:-4], "Content-Encoding: deflate"),
                chunked(content, random.randint(1, 99)),
            ]
        )
    while raw:
        size = random.choice([1, 7, 100, 1_000])
        client.writer.write(raw[:size])
        raw = raw[size:]
        if random.random() < 0.3:
            await asyncio.sleep(0)
    for number in range(60):
        status, answer = await client.answer()
        assert (status, answer["id"]) == (200, number)
        assert answer["result"] == "x" * number


@pytest.mark.parametrize("is_split", [False, True])
async def test_http_2_upgrade_header_is_ignored(client: Client, is_split: bool) -> None:
    for number in (1, 2):
        whole = post(
            body(number), "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c"
        )
        head = len(whole) - len(body(number)) if is_split else 0
        client.writer.write(whole[:head])
        await asyncio.sleep(0.01)
        client.writer.write(whole[head:])
        assert (await client.answer())[1]["id"] == number


async def test_expect_100_continue_header_is_answered_before_the_body_is_sent(
    client: Client, served: Served
) -> None:
    content = body(5)
    whole = post(content, "Expect: 100-continue")
    client.writer.write(whole[: -len(content)])
    assert (await client.head()).startswith(b"HTTP/1.1 100 ")
    client.writer.write(content)
    assert (await client.answer())[1]["id"] == 5
    refused = b"POST / HTTP/1.1\r\nHost: evil.example\r\nExpect: 100-continue\r\n"
    client.writer.write(refused + b"Content-Length: 9\r\n\r\n")
    assert (await client.answer())[0] == 403


async def test_oversized_body_gets_a_readable_413_response(
    client: Client, served: Served
) -> None:
    most = RpcConfig().max_body_bytes
    client.writer.write(post(b" " * (2 * most)))
    status, answer = await client.answer()
    assert status == 413
    assert f"larger than {most} bytes" in str(answer["error"])


@pytest.fixture
def short_body_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "BODY_TIMEOUT_S", 0.01)
    monkeypatch.setattr(connection_module, "LINGER_TIMEOUT_S", 0.01)


async def test_incomplete_body_times_out_with_408(
    short_body_timeouts: None, client: Client
) -> None:
    client.writer.write(post(body(5))[:-5])
    assert (await client.answer())[0] == 408
    assert await client.reader.read() == b""


async def test_http_1_0_keep_alive_is_used_only_when_requested(client: Client) -> None:
    old = post(body(3)).replace(b"HTTP/1.1", b"HTTP/1.0")
    kept = old.replace(b"Host", b"Connection: Keep-Alive\r\nHost", 1)
    client.writer.write(kept)
    assert b"connection: keep-alive" in (await client.head()).lower()
    await client.reader.readuntil(b"}")
    client.writer.write(old)
    assert b"keep-alive" not in (await client.head()).lower()
    assert (await client.reader.read()).endswith(b"}")


MOST = 4 * UNMETERED_BYTES_PER_REQUEST
HEAD = f"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: {MOST}\r\n\r\n".encode()


async def test_total_memory_of_partial_request_bodies_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        gate_module, "MAX_IN_FLIGHT_REQUEST_BYTES", 3 * UNMETERED_BYTES_PER_REQUEST
    )
    async with serving(max_body_bytes=MOST) as served:
        bodies = served.server.admission_controller.request_memory_budget

        async def until_held(count: int) -> None:
            async with asyncio.timeout(10):
                while bodies.held_bytes != count:  # noqa: ASYNC110 - no event tells
                    await asyncio.sleep(0.01)

        async def post(size: int) -> int:
            body = b'{"jsonrpc":"2.0","id":1,"method":"reset"}'.ljust(size)
            return (await served.post({}, "application/json", body)).status

        _, slow = await asyncio.open_connection("127.0.0.1", served.server.port)
        slow.write(HEAD + bytes(3 * UNMETERED_BYTES_PER_REQUEST))
        await until_held(2 * UNMETERED_BYTES_PER_REQUEST)
        assert await post(MOST) == 429
        assert await post(UNMETERED_BYTES_PER_REQUEST) == 200
        slow.close()
        await until_held(0)
        assert await post(MOST) == 200
        assert await post(MOST + 1) == 413
        assert bodies.held_bytes == 0


async def test_large_request_counts_toward_memory_limit_until_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        gate_module, "MAX_IN_FLIGHT_REQUEST_BYTES", UNMETERED_BYTES_PER_REQUEST
    )
    size = 2 * UNMETERED_BYTES_PER_REQUEST
    body = b'{"jsonrpc":"2.0","id":1,"method":"wait","params":["%b"]}' % (b"a" * size)
    async with serving() as served:
        first = asyncio.create_task(served.post({}, "application/json", body))
        await served.waits.wait()
        assert (await served.post({}, "application/json", body)).status == 429
        assert (await served.post({}, "application/json")).status == 200
        async with served.session.ws_connect(served.url) as socket:
            await socket.send_bytes(body)
            refused = await socket.receive_json()
            assert "too many large requests" in refused["error"]["message"]
            served.may_respond.set()
            assert (await first).status == 200
            for _ in range(2):
                await socket.send_bytes(body)
                assert (await socket.receive_json())["result"] == size


LARGE = 20_000_000
"""A response size that exceeds the socket and transport buffers."""
ROOM = 1_000
"""Allowance in bytes for the envelope around a result."""


@pytest.fixture
async def held() -> AsyncIterator[tuple[ResponseMemoryBudget, str]]:
    """Yield the unread-response tracker and URL of a server that returns any size."""
    async with serving() as served:
        yield served.server.admission_controller.response_memory_budget, served.url


def asking(size: int) -> bytes:
    return b'{"jsonrpc":"2.0","id":1,"method":"give","params":[%d]}' % size


async def ask(url: str, size: int) -> asyncio.StreamWriter:
    """Request a response of this size without reading it."""
    port = int(url.split(":")[2][:-1])
    _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
    body = asking(size)
    head = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    writer.write(head % len(body) + body)
    return writer


async def until_held(counted: ResponseMemoryBudget, count: int) -> None:
    async with asyncio.timeout(20):
        while not count <= counted.held_bytes <= count + ROOM:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_large_response_gets_429_while_too_much_response_data_is_unread(
    held: tuple[ResponseMemoryBudget, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        gate_module,
        "MAX_UNREAD_RESPONSE_BYTES",
        LARGE + SMALL_RESPONSE_THRESHOLD_BYTES,
    )
    counted, url = held
    idle = await ask(url, LARGE)
    await until_held(counted, LARGE)
    async with aiohttp.ClientSession() as http:
        for size, status in (
            (SMALL_RESPONSE_THRESHOLD_BYTES - ROOM, 200),
            (SMALL_RESPONSE_THRESHOLD_BYTES, 429),
        ):
            async with http.post(url, data=asking(size)) as response:
                assert response.status == status
                await response.read()
        idle.transport.abort()
        await until_held(counted, 0)
        async with http.post(url, data=asking(MAX_UNREAD_RESPONSE_BYTES)) as response:
            assert len(await response.read()) > MAX_UNREAD_RESPONSE_BYTES


async def test_client_that_stops_reading_is_disconnected(
    held: tuple[ResponseMemoryBudget, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "SLOW_READER_TIMEOUT_S", 0.1)
    counted, url = held
    idle = await ask(url, LARGE)
    await until_held(counted, LARGE)
    await until_held(counted, 0)
    idle.close()


# Any bytes on a socket get a JSON-RPC response, and later clients are still served.

ASK = b'{"jsonrpc":"2.0","id":1,"method":"eth_chainId"}'
POST = b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n"
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\n"
    b"Upgrade: websocket\r\n"
)
SOUND = POST + b"Content-Length: %d\r\n\r\n" % len(ASK) + ASK
HTTP_CONNECTIONS_LARGE = zlib.compress(bytes(50_000_000), 1)
NO_REQUESTS = {
    "no HTTP": b"GARBAGE\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\r\n" * 9,
    "another protocol": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "no host": b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}",
    "two hosts": POST + b"Host: localhost\r\n\r\n",
    "a long line": b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n",
    "a long field": POST + b"X: " + b"a" * 20_000 + b"\r\n\r\n",
    "many fields": POST + b"X: y\r\n" * 5_000 + b"\r\n",
    "a word as length": POST + b"Content-Length: many\r\n\r\n{}",
    "a negative length": POST + b"Content-Length: -2\r\n\r\n{}",
    "two lengths": POST + b"Content-Length: 2\r\nContent-Length: 3\r\n\r\n{}",
    "length and chunks": POST
    + b"Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "a chunk of no size": POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n{}\r\n",
    "a broken packing": POST
    + b"Content-Encoding: deflate\r\nContent-Length: 9\r\n\r\nabcdefghi",
    "a large packing": POST
    + b"Content-Encoding: deflate\r\nContent-Length: %d\r\n\r\n"
    % len(HTTP_CONNECTIONS_LARGE)
    + HTTP_CONNECTIONS_LARGE,
    "an expectation": POST + b"Expect: miracles\r\nContent-Length: 2\r\n\r\n{}",
    "another path": b"POST /a HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
    "a tunnel": b"CONNECT localhost:1 HTTP/1.1\r\nHost: localhost:1\r\n\r\n",
    "no URL": b"GET http://[::1/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "no port": b"GET http://a:99999999/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "no name": b"GET http://xn--/a HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "a host that is no text": b"POST / HTTP/1.1\r\nHost: \xff\xfe\r\n\r\n",
    "a head without end": POST + (b"X: " + b"a" * 8_000 + b"\r\n") * 3,
    "another method": b"BREW / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
    "a WebSocket without key": UPGRADE + b"Sec-WebSocket-Version: 13\r\n\r\n",
    "an old WebSocket": UPGRADE + b"Sec-WebSocket-Version: 1\r\n\r\n",
}


@pytest.fixture
async def port() -> AsyncIterator[int]:
    settings = DevSettings(executor="pyevm", rpc=RpcConfig(port=0))
    node = await DevNode.open(settings)
    try:
        yield int((await node.serve()).rpartition(":")[2])
    finally:
        await node.close()


async def told(port: int, request: bytes) -> tuple[int, bytes]:
    """Send the request and return the status and body of the first response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    async with asyncio.timeout(20):
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        _, _, length = head.partition(b"content-length: ")
        body = await reader.readexactly(int(length.split()[0]))
    writer.close()
    return int(head.split()[1]), body


async def everything(port: int, request: bytes) -> bytes:
    """Send the request, half-close the connection and return all that comes back."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(request)
    writer.write_eof()
    try:
        async with asyncio.timeout(20):
            return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def http_connections_ask(port: int) -> None:
    """Assert that the node still responds."""
    status, body = await told(port, SOUND)
    assert (status, json.loads(body)["result"]) == (200, "0x7a69")


@pytest.mark.parametrize("name", NO_REQUESTS)
async def test_malformed_http_gets_a_json_error_and_is_not_logged(
    port: int, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    status, body = await told(port, NO_REQUESTS[name])
    assert status >= 400
    answer = json.loads(body)
    assert (answer["jsonrpc"], answer["id"]) == ("2.0", None)
    assert answer["error"]["code"] in (-32700, -32600)
    assert answer["error"]["message"]
    await http_connections_ask(port)
    assert caplog.text == ""


@pytest.mark.parametrize("name", NO_REQUESTS)
async def test_server_frees_connection_and_memory_after_a_malformed_request(
    served: Served, name: str
) -> None:
    await told(served.server.port, NO_REQUESTS[name])
    await eventually(lambda: not served.server.http.open_connections)
    assert served.server.admission_controller.request_memory_budget.held_bytes == 0


async def test_internal_exception_is_logged_and_returns_status_500(
    served: Served, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        served.server.admission_controller, "handle_message", lambda *_: 1 // 0
    )
    status, answer = await told(served.server.port, post(body(1)))
    assert (status, json.loads(answer)["error"]["code"]) == (500, -32603)
    assert "ZeroDivisionError" in caplog.text
    await eventually(lambda: not served.server.http.open_connections)


async def test_half_closed_connection_still_gets_its_responses(served: Served) -> None:
    found = await everything(served.server.port, post(body(1)) + post(body(2)))
    assert found.count(b"HTTP/1.1 200 ") == 2


@pytest.mark.parametrize("is_reset", [True, False], ids=["reset", "closed"])
async def test_node_stops_working_for_a_client_that_has_gone(
    served: Served, client: Client, monkeypatch: pytest.MonkeyPatch, is_reset: bool
) -> None:
    monkeypatch.setattr(connection_module, "HALF_CLOSED_TIMEOUT_S", 0.01)
    chain = SimpleNamespace(are_blocks_late=lambda: False)
    gate = served.server.admission_controller
    gate.overload_rule = OverloadRule(chain, lambda _: None)
    client.writer.write(post(body(1, "wait").ljust(MOST)))
    await served.waits.wait()
    assert gate.request_memory_budget.held_bytes
    if is_reset:
        linger = SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0)
        client.writer.get_extra_info("socket").setsockopt(*linger)
    client.writer.close()
    await eventually(lambda: not gate.request_memory_budget.held_bytes)


async def test_connection_that_never_completes_a_head_is_closed(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "KEEPALIVE_TIMEOUT_S", 0.01)
    assert await exchange(served.server.port, [POST], None, 3_600) == []


async def test_gzip_body_counts_toward_memory_limit_at_its_decompressed_size(
    served: Served, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate_module, "MAX_IN_FLIGHT_REQUEST_BYTES", 1_000_000)
    waiting = b'{"jsonrpc":"2.0","id":1,"method":"wait","params":["a"]}'.ljust(900_000)
    packed = post(gzip.compress(waiting), "Content-Encoding: gzip")
    client.writer.write(packed)
    await served.waits.wait()
    assert (await told(served.server.port, packed))[0] == 429
    served.may_respond.set()
    assert (await client.answer())[0] == 200
    assert served.server.admission_controller.request_memory_budget.held_bytes == 0


@pytest.mark.slow
async def test_server_survives_fuzzed_http_requests(tmp_path: Path) -> None:
    statuses = await fuzz(tmp_path, seed=1, count=200)
    assert {200, 400} <= statuses
    assert 500 not in statuses


async def test_undecodable_or_truncated_request_body_is_not_logged(
    port: int, caplog: pytest.LogCaptureFixture
) -> None:
    await told(port, NO_REQUESTS["a broken packing"])
    await everything(port, POST + b"Content-Length: 9\r\n\r\n{")
    await http_connections_ask(port)
    assert caplog.text == ""
