"""Tests of WebSocket clients that do not read their messages."""

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest

from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.config import RpcConfig
from chandlery.node.rpc import websocket as websocket_module
from chandlery.node.rpc.websocket import (
    BACKPRESSURE_THRESHOLD_BYTES,
    MAX_QUEUED_BYTES,
    SendQueue,
)
from tests.contract_testing.devchain.asking import Asker
from tests.node.rpc.test_access import serving
from tests.node.transport.loopback import eventually

AT = "0x" + "77" * 20
RETURNS = 60_000
# PUSH2 60000 PUSH0 RETURN
CODE = "0x61ea605ff3"
HANDSHAKE = (
    "GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
IN_FLIGHT = 8


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    """Yield a dev chain that listens on a free port."""
    settings = DevSettings(executor="pyevm", rpc=RpcConfig(port=0))
    node = await DevNode.open(settings)
    try:
        await node.serve()
        yield Asker(node)
    finally:
        await node.close()


class Client:
    """A WebSocket client that reads only on demand."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, number: int, method: str, *params: object) -> None:
        request = {"jsonrpc": "2.0", "id": number, "method": method, "params": params}
        payload = json.dumps(request).encode()
        head = b"\x81\xfe" + len(payload).to_bytes(2, "big")
        self.writer.write(head + bytes(4) + payload)  # masked with zeros

    async def receive(self) -> bytes:
        """Return the payload of the next frame."""
        _, size = await self.reader.readexactly(2)
        if size >= 126:
            length = await self.reader.readexactly(2 if size == 126 else 8)
            size = int.from_bytes(length, "big")
        return await self.reader.readexactly(size)

    async def receive_all(self) -> int:
        """Read until the connection is closed, and return the number of frames."""
        count = 0
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionResetError):
            while True:
                await self.receive()
                count += 1
        return count


@contextlib.asynccontextmanager
async def connected(ask: Asker) -> AsyncIterator[Client]:
    """Yield a client with small socket buffers."""
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    sock.setblocking(False)
    address = "127.0.0.1", ask.node.rpc_service.port
    await asyncio.get_running_loop().sock_connect(sock, address)
    reader, writer = await asyncio.open_connection(sock=sock, limit=4_096)
    try:
        writer.write(HANDSHAKE.encode())
        await reader.readuntil(b"\r\n\r\n")
        yield Client(reader, writer)
    finally:
        writer.transport.abort()


@pytest.mark.slow
async def test_subscriber_that_does_not_read_is_disconnected(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket_module, "MAX_QUEUED_MESSAGES", 100)
    monkeypatch.setattr(websocket_module, "CLOSE_TIMEOUT_S", 0.01)
    subscriptions, blocks = 32, 500
    async with connected(ask) as client:
        for number in range(subscriptions):
            client.send(number, "eth_subscribe", "newHeads")
            await client.receive()
        await ask("anvil_mine", blocks)
        told = await client.receive_all()
    assert 0 < told < subscriptions * blocks
    assert await ask.height() == blocks


class Watched(SendQueue):
    """A send queue that records its peak size."""

    most = 0
    was_full: asyncio.Event

    def put(self, message: bytes) -> None:
        super().put(message)
        Watched.most = max(Watched.most, self.queued_bytes)
        if self.is_full:
            Watched.was_full.set()


async def test_slow_reader_gets_all_responses_with_bounded_buffering(
    ask: Asker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket_module, "SendQueue", Watched)
    monkeypatch.setattr(websocket_module, "MAX_REQUESTS_IN_FLIGHT", IN_FLIGHT)
    Watched.was_full = asyncio.Event()
    await ask("anvil_setCode", AT, CODE)
    requests = 80  # Ten megabytes exceed the socket buffers.
    async with connected(ask) as client:
        for number in range(requests):
            client.send(number, "eth_call", {"to": AT}, "latest")
        await Watched.was_full.wait()
        for _ in range(30):  # Other clients are served meanwhile.
            await ask("eth_call", {"to": AT}, "latest")
        answers = [json.loads(await client.receive()) for _ in range(requests)]
    assert sorted(answer["id"] for answer in answers) == list(range(requests))
    assert all(len(a["result"]) == 2 + 2 * RETURNS for a in answers)
    assert Watched.most < BACKPRESSURE_THRESHOLD_BYTES + (IN_FLIGHT + 1) * 2 * (
        RETURNS + 100
    )


async def test_send_queue_is_first_in_first_out() -> None:
    outbox = SendQueue()
    outbox.put(b"first")
    assert outbox.try_put_notification(b"second")
    for expected in (b"first", b"second"):
        assert await outbox.peek_next_message() == expected
        outbox.mark_sent()
    assert outbox.queued_bytes == 0


async def test_waiting_on_empty_send_queue_returns_the_next_message() -> None:
    outbox = SendQueue()
    waiting = asyncio.ensure_future(outbox.peek_next_message())
    await asyncio.sleep(0)
    assert not waiting.done()
    outbox.put(b"late")
    assert await waiting == b"late"


async def test_full_send_queue_has_room_again_after_sending() -> None:
    outbox = SendQueue()
    outbox.put(bytes(BACKPRESSURE_THRESHOLD_BYTES - 1))
    assert not outbox.is_full
    outbox.put(b"x")
    assert outbox.is_full
    waiting = asyncio.ensure_future(outbox.wait_for_space())
    await asyncio.sleep(0)
    assert not waiting.done()
    outbox.mark_sent()
    await waiting
    assert not outbox.is_full


async def test_send_queue_byte_limit_applies_only_to_notifications() -> None:
    outbox = SendQueue()
    assert outbox.try_put_notification(bytes(MAX_QUEUED_BYTES - 1))
    assert not outbox.try_put_notification(b"xx")
    assert outbox.try_put_notification(b"x")
    outbox.put(b"an answer")
    assert outbox.queued_bytes == MAX_QUEUED_BYTES + 9


async def test_send_queue_rejects_notifications_over_its_message_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(websocket_module, "MAX_QUEUED_MESSAGES", 2)
    outbox = SendQueue()
    assert [outbox.try_put_notification(b"x") for _ in range(3)] == [True, True, False]
    await outbox.peek_next_message()
    outbox.mark_sent()
    assert outbox.try_put_notification(b"x")


async def test_client_that_does_not_answer_a_ping_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(websocket_module, "HEARTBEAT_INTERVAL_S", 0.02)
    async with (
        serving() as served,
        served.session.ws_connect(served.url, autoping=False) as client,
    ):
        assert (await client.receive()).type is aiohttp.WSMsgType.PING
        await eventually(lambda: not served.server.websockets.clients)
