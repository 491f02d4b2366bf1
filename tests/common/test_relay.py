"""Tests that a relay forwards, blocks, delays and drops traffic in each direction."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from chandlery.bench.faults.injector import Relays
from chandlery.common.relay import (
    FAIR,
    RETRANSMISSION_S,
    Direction,
    LinkConditions,
    Streams,
    TcpRelay,
)
from tests.central_baseline.waiting import until

PATIENCE_S = 10.0
# Tests wait this many seconds before concluding that nothing arrives.
SILENCE_S = 0.15

Connect = Callable[[], Awaitable[Streams]]


@asynccontextmanager
async def echo() -> AsyncIterator[tuple[int, list[bytes]]]:
    """Yield an echo server's port and the list of data that it received."""
    heard: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1024):
            heard.append(data)
            writer.write(data)
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1], heard
    finally:
        server.close()


@asynccontextmanager
async def relayed() -> AsyncIterator[tuple[TcpRelay, Streams, list[bytes]]]:
    """Yield a relay in front of an echo server, and a working connection through it."""
    async with echo() as (port, heard):
        relay = TcpRelay("a>b", "127.0.0.1", port)
        await relay.start()
        streams = await asyncio.open_connection("127.0.0.1", relay.port)
        try:
            assert await ask(streams, b"first") == b"first"
            yield relay, streams, heard
        finally:
            streams[1].close()
            await relay.stop()


async def ask(streams: Streams, data: bytes) -> bytes:
    streams[1].write(data)
    async with asyncio.timeout(PATIENCE_S):
        return await streams[0].readexactly(len(data))


async def is_silent(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(SILENCE_S):
            await reader.read(1)
    except TimeoutError:
        return True
    return False


async def test_a_cut_holds_bytes_back_and_healing_delivers_them() -> None:
    async with relayed() as (relay, (reader, writer), heard):
        relay.forth.weather = relay.back.weather = LinkConditions(cut=True)
        writer.write(b"second")
        assert await is_silent(reader)
        assert heard == [b"first"]
        relay.forth.weather = relay.back.weather = LinkConditions()
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.readexactly(6) == b"second"
        assert relay.forth.bytes == relay.back.bytes == 11


async def test_a_one_way_cut_lets_the_question_through_and_not_the_answer() -> None:
    async with relayed() as (relay, (reader, writer), heard):
        relay.back.weather = LinkConditions(cut=True)
        writer.write(b"second")
        await until(lambda: b"".join(heard) == b"firstsecond")
        assert await is_silent(reader)


async def test_no_new_connection_gets_through_a_cut() -> None:
    async with relayed() as (relay, _, heard):
        relay.forth.weather = LinkConditions(cut=True)
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        writer.write(b"late")
        assert await is_silent(reader)
        assert heard == [b"first"]
        writer.close()


async def test_a_delay_holds_every_answer_at_least_so_long() -> None:
    async with relayed() as (relay, streams, _):
        relay.forth.weather = relay.back.weather = LinkConditions(delay_s=0.05)
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        assert await ask(streams, b"slow") == b"slow"
        assert loop.time() - began_s >= 0.1


async def test_a_long_way_costs_a_new_connection_a_round_trip_more() -> None:
    async with relayed() as (relay, streams, _):
        relay.forth.way_s = relay.back.way_s = 0.05
        relay.forth.weather = FAIR  # Healing keeps the base delay.
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        assert await ask(streams, b"old") == b"old"
        old_s = loop.time() - began_s
        began_s = loop.time()  # The handshake may start before connect returns.
        another = await asyncio.open_connection("127.0.0.1", relay.port)
        assert await ask(another, b"new") == b"new"
        another[1].close()
        assert old_s >= 0.1
        assert loop.time() - began_s >= 0.2


async def test_a_connection_may_have_a_server_of_its_own() -> None:
    async with echo() as (port, heard):
        meant: dict[int, tuple[str, int]] = {}
        relay = TcpRelay("a>b", "", 0, meant.get)
        await relay.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b""  # The relay has no target.
        writer.close()
        with socket.socket() as own:
            own.bind(("127.0.0.1", 0))
            meant[own.getsockname()[1]] = ("127.0.0.1", port)
            own.setblocking(False)
            loop = asyncio.get_running_loop()
            await loop.sock_connect(own, ("127.0.0.1", relay.port))
            await loop.sock_sendall(own, b"hello")
            async with asyncio.timeout(PATIENCE_S):
                assert await loop.sock_recv(own, 5) == b"hello"
        assert heard == [b"hello"]
        await relay.stop()


async def test_an_end_is_passed_on() -> None:
    async with relayed() as (_, (reader, writer), _):
        writer.write_eof()
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b""


async def test_a_server_that_is_gone_ends_the_connection() -> None:
    async with echo() as (port, _):
        relay = TcpRelay("a>b", "127.0.0.1", port)
    await relay.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
    async with asyncio.timeout(PATIENCE_S):
        assert await reader.read() == b""
    writer.close()
    await relay.stop()


def test_a_lost_packet_waits_for_its_retransmission_doubled_each_time() -> None:
    direction = Direction("seed")
    direction.weather = LinkConditions(delay_s=1.0, loss_share=1.0)
    waits = [RETRANSMISSION_S * 2**n for n in range(6)]
    assert direction.held_s() == pytest.approx(1.0 + sum(waits))


def test_losses_come_as_often_as_asked_and_the_same_for_a_seed() -> None:
    def losses(seed: str) -> list[bool]:
        direction = Direction(seed)
        direction.weather = LinkConditions(loss_share=0.3)
        return [direction.held_s() > 0 for _ in range(2000)]

    assert losses("a") == losses("a") != losses("b")
    assert 0.25 < sum(losses("a")) / 2000 < 0.35


async def mesh(names: str) -> Relays:
    relays = Relays()
    for source in names:
        for target in names:
            if source != target:
                await relays.insert(source, target, "127.0.0.1", 9)
    return relays


def cut_pairs(relays: Relays, names: str) -> set[tuple[str, str]]:
    """Return the blocked (from, to) directions, regardless of which side dialled."""
    found = set()
    for one in names:
        for other in names:
            for relay in relays.between(one, other) if one != other else []:
                source, target = relay.name.split(">")
                if relay.forth.weather.cut:
                    found.add((source, target))
                if relay.back.weather.cut:
                    found.add((target, source))
    return found


async def test_a_split_cuts_the_sides_from_each_other_and_nobody_else() -> None:
    relays = await mesh("abcd")
    assert relays.split({"c", "d"}) == 8
    across = {(x, y) for x in "ab" for y in "cd"} | {(y, x) for x in "ab" for y in "cd"}
    assert cut_pairs(relays, "abcd") == across
    relays.heal()
    assert cut_pairs(relays, "abcd") == set()
    await relays.stop()


async def test_whoever_mends_a_link_leaves_what_others_have_done_to_it() -> None:
    relays, one, other = await mesh("abc"), object(), object()
    relays.split({"a"}, one)
    relays.split({"b"}, other)
    relays.heal(one)
    assert cut_pairs(relays, "abc") == {("a", "b"), ("b", "a"), ("b", "c"), ("c", "b")}
    relays.heal(other)
    assert cut_pairs(relays, "abc") == set()
    await relays.stop()


async def test_who_is_silenced_still_hears() -> None:
    relays = await mesh("abc")
    assert relays.silence("b") == 4
    assert cut_pairs(relays, "abc") == {("b", "a"), ("b", "c")}
    await relays.stop()


def test_a_link_that_is_reset_ends_without_an_error() -> None:
    """The benchmark runs on uvloop, where writing to a closed connection raises."""
    uvloop = pytest.importorskip("uvloop")

    async def leave_with_an_answer_under_way() -> list[object]:
        async with relayed() as (relay, (_, writer), heard):
            relay.forth.weather = LinkConditions(delay_s=0.1)
            relay.back.weather = LinkConditions(delay_s=0.02)
            writer.write(b"second")
            async with asyncio.timeout(PATIENCE_S):
                while len(heard) < 2:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                # Reset it, as if the process was killed.
                reset = struct.pack("ii", 1, 0)
                line = writer.get_extra_info("socket")
                line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset)
                writer.transport.abort()
                return await asyncio.gather(*relay._tasks, return_exceptions=True)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(leave_with_an_answer_under_way()) == [None]
