"""Tests of the load generator's HTTP client with fragmented responses."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from chandlery.central_baseline import benchmark
from chandlery.central_baseline.benchmark import HttpClient, build_request_head
from chandlery.central_baseline.errors import CentralError

HEAD = build_request_head("/api/orders", "shop.test", "secret")


@asynccontextmanager
async def answering(*pieces: bytes) -> AsyncIterator[tuple[HttpClient, list[bytes]]]:
    """Yield a client whose server answers each request with just these fragments."""
    asked: list[bytes] = []
    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionResetError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                asked.append(head + await reader.readexactly(2))
                if not pieces:
                    break
                for piece in pieces:
                    writer.write(piece)
                    await writer.drain()
        writer.close()
        with suppress(ConnectionResetError):
            await writer.wait_closed()
        ended.set()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    shopper = await HttpClient.connect(*server.sockets[0].getsockname()[:2])
    try:
        yield shopper, asked
    finally:
        shopper.close()
        await ended.wait()
        server.close()


async def test_client_reassembles_consecutive_fragmented_responses() -> None:
    pieces = (b"HTTP/1.1 201 Cre", b"ated\r\ncontent-length: 5\r\n\r", b"\nwa", b"xed")
    async with answering(*pieces) as (shopper, asked):
        assert await shopper.post(HEAD, b"{}") == (201, b"waxed")
        assert await shopper.post(HEAD, b"{}") == (201, b"waxed")
    assert asked[0] == (
        b"POST /api/orders HTTP/1.1\r\nHost: shop.test\r\n"
        b"Authorization: Bearer secret\r\nContent-Type: application/json\r\n"
        b"Content-Length: 2\r\n\r\n{}"
    )


async def test_an_unfinished_response_times_out_and_closes_the_connection(
    monkeypatch,
) -> None:
    monkeypatch.setattr(benchmark, "RESPONSE_TIMEOUT_S", 0.01)
    piece = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with answering(piece) as (shopper, _):
        with pytest.raises(CentralError, match="timed out"):
            await shopper.post(HEAD, b"{}")
        with pytest.raises(CentralError, match="closed the connection"):
            await shopper.post(HEAD, b"{}")


async def test_client_raises_when_server_closes_the_connection() -> None:
    async with answering() as (shopper, _):
        with pytest.raises(CentralError, match="closed the connection"):
            await shopper.post(HEAD, b"{}")
