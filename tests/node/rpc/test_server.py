"""Tests of the RPC server's access control and connection limits."""

import asyncio
import contextlib
import gc
import json
import resource
import select
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest
import uvloop

from chandlery.common.listener import TcpListener
from chandlery.contract_testing.devchain.node import (
    DevNode,
    DevSettings,
    MissingAccessTokenError,
)
from chandlery.node.config import RpcConfig
from chandlery.node.rpc import server as server_module
from chandlery.node.rpc.access import BearerTokenTooShort
from chandlery.node.rpc.connection import HttpServer
from chandlery.node.rpc.dispatch import Dispatcher
from chandlery.node.rpc.server import (
    FILE_DESCRIPTOR_LIMIT_DIVISOR,
    MAX_CONNECTIONS,
    RESERVED_TLS_HANDSHAKE_SLOTS,
    RpcPortUnavailableError,
    RpcServer,
    connection_limit,
    listen_with_connection_limit,
)
from chandlery.node.transport.certificates import (
    client_tls_context,
    create_certificate,
    server_tls_context,
)
from tests.node.rpc.test_access import Quiet
from tests.node.transport.loopback import eventually
from tests.node.transport.wire import BINARY, frame

TOKEN = "a-token-that-nobody-guesses"
ASK = {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId"}
BEARER = {"Authorization": f"Bearer {TOKEN}"}


@contextlib.asynccontextmanager
async def serving(**settings: Any) -> AsyncIterator[str]:
    """Run a dev chain on a free port and yield its URL."""
    config = RpcConfig(port=0, **settings)
    node = await DevNode.open(DevSettings(executor="pyevm", rpc=config))
    try:
        yield await node.serve()
    finally:
        await node.close()


async def post(url: str, headers: dict[str, str] | None = None) -> tuple[int, Any, Any]:
    """Post a request and return the status, headers and body of the response."""
    async with (
        aiohttp.ClientSession() as session,
        session.post(url, json=ASK, headers=headers) as answer,
    ):
        return answer.status, answer.headers, await answer.json()


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Authorization": "Bearer a-token-that-somebody-guessed"},
        {"Authorization": TOKEN},
        {"Authorization": f"Basic {TOKEN}"},
        {"Authorization": "Bearer é"},
    ],
)
async def test_request_without_valid_token_gets_401(headers: dict[str, str]) -> None:
    async with serving(token=TOKEN) as url:
        status, _, answer = await post(url, headers)
        assert (status, answer["error"]["code"]) == (401, -40100)
        async with aiohttp.ClientSession() as session:
            with pytest.raises(aiohttp.WSServerHandshakeError) as caught:
                await session.ws_connect(url, headers=headers)
            assert caught.value.status == 401


async def test_valid_bearer_token_allows_http_and_websocket() -> None:
    async with serving(token=TOKEN) as url:
        status, _, answer = await post(url, BEARER)
        assert (status, answer["result"]) == (200, "0x7a69")
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(url, headers=BEARER) as socket,
        ):
            await socket.send_json(ASK)
            assert (await socket.receive_json())["result"] == "0x7a69"


async def test_token_is_accepted_as_basic_auth_password() -> None:
    async with serving(token=TOKEN) as url:
        for login, wanted in ((f"token:{TOKEN}", 200), (f"token:{TOKEN}x", 401)):
            status, _, _ = await post(url.replace("//", f"//{login}@"), {})
            assert status == wanted


async def test_static_pages_need_no_token() -> None:
    async with (
        serving(token=TOKEN) as url,
        aiohttp.ClientSession() as session,
        session.get(url + "/explorer/") as page,
    ):
        assert page.status == 200


async def test_dev_chain_needs_a_token_to_listen_on_all_interfaces() -> None:
    with pytest.raises(MissingAccessTokenError, match="set \\[rpc\\] token"):
        async with serving(host="0.0.0.0"):
            pass
    async with serving(host="0.0.0.0", token=TOKEN) as url:
        assert (await post(url.replace("0.0.0.0", "127.0.0.1")))[0] == 401


async def test_port_in_use_error_names_address_and_suggests_port_0() -> None:
    async with serving() as url:
        port = int(url.rpartition(":")[2])
        config = RpcConfig(port=port)
        node = await DevNode.open(DevSettings(executor="pyevm", rpc=config))
        said = rf"127.0.0.1:{port} \(address already in use\): .* port 0 takes a free"
        try:
            with pytest.raises(RpcPortUnavailableError, match=said):
                await node.serve()
        finally:
            await node.close()


async def test_server_refuses_to_start_with_an_auth_token_under_16_characters() -> None:
    with pytest.raises(BearerTokenTooShort, match="at least 16"):
        async with serving(token="secret"):
            pass


async def test_host_header_must_be_in_allowed_hosts() -> None:
    async with serving() as url:
        status, _, answer = await post(url, {"Host": "evil.example"})
        assert status == 403
        assert "allowed_hosts" in answer["error"]["message"]
    async with serving(allowed_hosts=("node.example",)) as url:
        assert (await post(url, {"Host": "node.example:8545"}))[0] == 200
        assert (await post(url))[0] == 403
    async with serving(allowed_hosts=("*",)) as url:
        assert (await post(url, {"Host": "evil.example"}))[0] == 200


async def test_public_listener_accepts_ip_address_in_host_header() -> None:
    """An IP address in Host is safe, because a page cannot forge it by
    DNS rebinding.
    """
    async with serving(host="0.0.0.0", token=TOKEN) as url:
        here = url.replace("0.0.0.0", "127.0.0.1")
        bearer = {"Authorization": f"Bearer {TOKEN}"}
        for host, status in (("192.0.2.7:8545", 200), ("evil.example", 403)):
            assert (await post(here, {"Host": host, **bearer}))[0] == status


async def test_cors_headers_are_sent_only_to_allowed_origins() -> None:
    origin = {"Origin": "https://shop.example"}
    async with serving() as url:
        _, headers, _ = await post(url, origin)
        assert "Access-Control-Allow-Origin" not in headers
        async with aiohttp.ClientSession() as session:
            with pytest.raises(aiohttp.WSServerHandshakeError):
                await session.ws_connect(url, headers=origin)
    async with serving(cors_origins=("https://shop.example",)) as url:
        _, headers, _ = await post(url, origin)
        assert headers["Access-Control-Allow-Origin"] == "https://shop.example"
        _, headers, _ = await post(url, {"Origin": "https://other.example"})
        assert "Access-Control-Allow-Origin" not in headers
        async with (
            aiohttp.ClientSession() as session,
            session.ws_connect(url, headers=origin) as socket,
        ):
            await socket.send_json(ASK)
            assert (await socket.receive_json())["id"] == 1


async def test_cors_allows_authorization_header_for_allowed_origin() -> None:
    origin = {"Origin": "https://shop.example"}
    async with (
        serving(token=TOKEN, cors_origins=("https://shop.example",)) as url,
        aiohttp.ClientSession() as session,
    ):
        async with session.options(url, headers=origin) as preflight:
            assert preflight.status == 204
            allowed = preflight.headers["Access-Control-Allow-Headers"]
            assert "Authorization" in allowed
        _, headers, _ = await post(url, {**origin, **BEARER})
        assert headers["Access-Control-Allow-Origin"] == "https://shop.example"


REQUEST = b"OPTIONS / HTTP/1.1\r\nHost: localhost\r\n\r\n"


def site() -> HttpServer:
    server = RpcServer(cast("Any", Quiet()), Dispatcher({}, 1), RpcConfig(port=0))
    return HttpServer(server._handle_request, server.admission_controller)


async def connect(
    server: TcpListener, tls: ssl.SSLContext | None = None
) -> tuple[bytes, asyncio.StreamWriter]:
    """Open a connection and send a request. Return the status line and
    the connection.
    """
    port = server.sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    writer.write(REQUEST)
    return await reader.readline(), writer


def test_connection_over_the_limit_gets_an_error_response() -> None:
    """This uses the nodes' event loop, whose transports are
    not `asyncio.Transport`s.
    """

    async def scenario() -> None:
        served = site()
        server = listen_with_connection_limit(served, "127.0.0.1", 0, 2)
        try:
            kept = [await connect(server) for _ in range(2)]
            assert [line for line, _ in kept] == [b"HTTP/1.1 204 No Content\r\n"] * 2
            port = server.sockets[0].getsockname()[1]
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            async with asyncio.timeout(10):
                told = await reader.read()
            head, body = told.split(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 503 ")
            error = json.loads(body)["error"]
            assert error == {"code": -32005, "message": "2 connections already"}
            for each in (writer, *(w for _, w in kept)):
                each.close()
                await each.wait_closed()
        finally:
            await server.close()
            await served.close(1)

    uvloop.run(scenario())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("is_full", [False, True], ids=["room", "full"])
def test_idle_connections_before_tls_handshake_are_evicted_at_limit(
    tmp_path: Path, run: Callable[[Any], None], is_full: bool
) -> None:
    """Otherwise idle connections could hold all file descriptors for a minute each."""
    create_certificate(tmp_path)
    most = 1 if is_full else RESERVED_TLS_HANDSHAKE_SLOTS + 5
    room = max(most - 1, RESERVED_TLS_HANDSHAKE_SLOTS)

    async def scenario() -> None:
        served = site()
        server = listen_with_connection_limit(
            served, "127.0.0.1", 0, most, server_tls_context(tmp_path)
        )
        port = server.sockets[0].getsockname()[1]
        line, kept = await connect(server, client_tls_context())
        assert line.startswith(b"HTTP/1.1 204 ")
        silent = [
            await asyncio.open_connection("127.0.0.1", port) for _ in range(room + 9)
        ]
        try:
            line, last = await connect(server, client_tls_context())
            last.transport.abort()
            assert line.startswith(b"HTTP/1.1 503 " if is_full else b"HTTP/1.1 204 ")
            await eventually(lambda: all(r.at_eof() for r, _ in silent[:10]))
            assert not any(reader.at_eof() for reader, _ in silent[10:])
            assert not kept.is_closing()
        finally:
            for writer in (kept, *(w for _, w in silent)):
                writer.transport.abort()
            await asyncio.sleep(0.05)
            await server.close()
            await served.close(1)

    run(scenario())


LARGE = 300_000
POST = (
    b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n" % LARGE
)
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n"
    b"Connection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
MESSAGE = frame(BINARY, b"x" * LARGE)
SAID = {
    "a request": [REQUEST],
    "junk": [bytes(LARGE)],
    "no JSON": [POST, b"x" * LARGE],
    "half a body": [POST, b"x" * (LARGE - 1)],
    "a message": [UPGRADE, MESSAGE],
    "half a message": [UPGRADE, MESSAGE[:-1]],
    "a first fragment": [UPGRADE, b"\x02" + MESSAGE[1:]],
    "reserved bits": [UPGRADE, b"\xf2" + MESSAGE[1:]],
}


@pytest.mark.parametrize("said", SAID)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_closed_connection_is_freed_without_garbage_collection(
    tmp_path: Path, has_tls: bool, said: str
) -> None:
    """Thousands of clients could connect before the next garbage collection."""
    create_certificate(tmp_path)
    ours, theirs = server_tls_context(tmp_path), client_tls_context()

    async def visit(served: HttpServer, port: int) -> None:
        tls = theirs if has_tls else None
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
        for part in SAID[said]:
            writer.write(part)
            await asyncio.sleep(0.05)
        writer.transport.abort()
        await eventually(lambda: not served.open_connections)

    async def scenario() -> None:
        served = site()
        server = listen_with_connection_limit(
            served, "127.0.0.1", 0, 9, ours if has_tls else None
        )
        port = server.sockets[0].getsockname()[1]
        await visit(served, port)  # Warm up lazy imports.
        gc.disable()
        tracemalloc.start()
        try:
            await visit(served, port)
            await eventually(lambda: tracemalloc.get_traced_memory()[0] < LARGE // 3)
        finally:
            tracemalloc.stop()
            gc.enable()
            await server.close()
            await served.close(1)

    uvloop.run(scenario())


async def test_connection_slot_is_freed_when_a_client_disconnects() -> None:
    served = site()
    server = listen_with_connection_limit(served, "127.0.0.1", 0, 1)
    try:
        _, writer = await connect(server)
        line, other = await connect(server)
        assert line.startswith(b"HTTP/1.1 503 ")
        other.close()
        writer.close()
        await writer.wait_closed()
        # The server notices the close later.
        while not line.startswith(b"HTTP/1.1 204 "):
            line, writer = await connect(server)
            writer.close()
    finally:
        await server.close()
        await served.close(1)


@pytest.mark.parametrize(
    ("descriptors", "connections"),
    [
        (1_024, 1_024 // FILE_DESCRIPTOR_LIMIT_DIVISOR),
        (1_000_000, MAX_CONNECTIONS),
        (resource.RLIM_INFINITY, MAX_CONNECTIONS),
    ],
)
def test_connection_limit_leaves_half_the_file_descriptors_free(
    descriptors: int, connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = descriptors, descriptors
    monkeypatch.setattr(server_module.resource, "getrlimit", lambda _: limits)
    assert connection_limit() == connections


def test_wildcard_listener_also_accepts_ipv6() -> None:
    async def scenario() -> None:
        served = site()
        server = listen_with_connection_limit(served, "0.0.0.0", 0, 2)
        port = server.sockets[0].getsockname()[1]
        try:
            for host in ("127.0.0.1", "::1")[: 1 + socket.has_dualstack_ipv6()]:
                reader, writer = await asyncio.open_connection(host, port)
                writer.write(REQUEST)
                assert await reader.readline() == b"HTTP/1.1 204 No Content\r\n"
                writer.close()
        finally:
            await server.close()
            await served.close(1)

    uvloop.run(scenario())


def test_burst_of_connections_is_accepted_quickly_but_only_up_to_the_limit() -> None:
    most, burst = 80, 100

    async def scenario() -> None:
        served = site()
        server = listen_with_connection_limit(served, "127.0.0.1", 0, most)
        address = server.sockets[0].getsockname()
        with ExitStack() as stack:
            clients = [
                stack.enter_context(socket.create_connection(address))
                for _ in range(burst)
            ]
            iterations = 0
            while not select.select(clients[-1:], [], [], 0)[0]:
                iterations += 1
                await asyncio.sleep(0)
            assert clients[-1].recv(12) == b"HTTP/1.1 503"
            assert len(served.open_connections) == most
            assert iterations < burst / 2
        await server.close()
        await served.close(1)

    uvloop.run(scenario())
