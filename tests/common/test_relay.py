"""Tests that a relay forwards, blocks, delays and drops traffic in each direction."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from chandlery.bench.faults.equipment import LinkRelays
from chandlery.common.relay import (
    HEALTHY_LINK,
    RETRANSMISSION_TIMEOUT_S,
    LinkConditions,
    OneWayLink,
    StreamPair,
    TcpRelay,
    TcpServer,
)
from tests.central_baseline.waiting import until

PATIENCE_S = 10.0
# Tests wait this many seconds before concluding that nothing arrives.
SILENCE_S = 0.15

Connect = Callable[[], Awaitable[StreamPair]]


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
async def relayed() -> AsyncIterator[tuple[TcpRelay, StreamPair, list[bytes]]]:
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


async def ask(streams: StreamPair, data: bytes) -> bytes:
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


async def test_partition_holds_bytes_back_until_it_heals() -> None:
    async with relayed() as (relay, (reader, writer), heard):
        relay.link_to_server.conditions = relay.link_to_client.conditions = (
            LinkConditions(is_partitioned=True)
        )
        writer.write(b"second")
        assert await is_silent(reader)
        assert heard == [b"first"]
        relay.link_to_server.conditions = relay.link_to_client.conditions = (
            LinkConditions()
        )
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.readexactly(6) == b"second"
        assert (
            relay.link_to_server.forwarded_byte_count
            == relay.link_to_client.forwarded_byte_count
            == 11
        )


async def test_one_way_partition_passes_requests_but_blocks_responses() -> None:
    async with relayed() as (relay, (reader, writer), heard):
        relay.link_to_client.conditions = LinkConditions(is_partitioned=True)
        writer.write(b"second")
        await until(lambda: b"".join(heard) == b"firstsecond")
        assert await is_silent(reader)


async def test_partition_blocks_data_on_new_connections() -> None:
    async with relayed() as (relay, _, heard):
        relay.link_to_server.conditions = LinkConditions(is_partitioned=True)
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        writer.write(b"late")
        assert await is_silent(reader)
        assert heard == [b"first"]
        writer.close()


async def test_link_delay_sets_a_minimum_round_trip_time() -> None:
    async with relayed() as (relay, streams, _):
        relay.link_to_server.conditions = relay.link_to_client.conditions = (
            LinkConditions(delay_s=0.05)
        )
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        assert await ask(streams, b"slow") == b"slow"
        assert loop.time() - began_s >= 0.1


async def test_tcp_relay_delays_a_new_connection_by_one_extra_round_trip() -> None:
    async with relayed() as (relay, streams, _):
        relay.link_to_server.one_way_delay_s = relay.link_to_client.one_way_delay_s = (
            0.05
        )
        relay.link_to_server.conditions = HEALTHY_LINK  # Healing keeps the base delay.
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


async def test_relay_can_choose_the_server_per_connection() -> None:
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


async def test_relay_forwards_end_of_stream() -> None:
    async with relayed() as (_, (reader, writer), _):
        writer.write_eof()
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b""


async def test_relay_closes_the_connection_when_the_server_is_down() -> None:
    async with echo() as (port, _):
        relay = TcpRelay("a>b", "127.0.0.1", port)
    await relay.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
    async with asyncio.timeout(PATIENCE_S):
        assert await reader.read() == b""
    writer.close()
    await relay.stop()


def test_retransmission_delay_doubles_for_each_lost_packet() -> None:
    direction = OneWayLink("seed")
    direction.conditions = LinkConditions(delay_s=1.0, packet_loss_rate=1.0)
    waits = [RETRANSMISSION_TIMEOUT_S * 2**n for n in range(6)]
    assert direction.next_packet_delay_s() == pytest.approx(1.0 + sum(waits))


def test_packet_loss_matches_its_rate_and_is_deterministic_per_seed() -> None:
    def losses(seed: str) -> list[bool]:
        direction = OneWayLink(seed)
        direction.conditions = LinkConditions(packet_loss_rate=0.3)
        return [direction.next_packet_delay_s() > 0 for _ in range(2000)]

    assert losses("a") == losses("a") != losses("b")
    assert 0.25 < sum(losses("a")) / 2000 < 0.35


async def mesh(names: str) -> LinkRelays:
    relays = LinkRelays()
    for source in names:
        for target in names:
            if source != target:
                await relays.add_relay(source, target, "127.0.0.1", 9)
    return relays


def cut_pairs(relays: LinkRelays, names: str) -> set[tuple[str, str]]:
    """Return the blocked (from, to) directions, regardless of which side dialled."""
    found = set()
    for one in names:
        for other in names:
            for relay in relays.relays_between(one, other) if one != other else []:
                source, target = relay.name.split(">")
                if relay.link_to_server.conditions.is_partitioned:
                    found.add((source, target))
                if relay.link_to_client.conditions.is_partitioned:
                    found.add((target, source))
    return found


async def test_network_partition_cuts_only_the_links_between_its_two_sides() -> None:
    relays = await mesh("abcd")
    assert relays.partition_components({"c", "d"}) == 8
    across = {(x, y) for x in "ab" for y in "cd"} | {(y, x) for x in "ab" for y in "cd"}
    assert cut_pairs(relays, "abcd") == across
    relays.heal()
    assert cut_pairs(relays, "abcd") == set()
    await relays.stop()


async def test_healing_one_partition_keeps_other_partitions_in_place() -> None:
    relays, one, other = await mesh("abc"), object(), object()
    relays.partition_components({"a"}, one)
    relays.partition_components({"b"}, other)
    relays.heal(one)
    assert cut_pairs(relays, "abc") == {("a", "b"), ("b", "a"), ("b", "c"), ("c", "b")}
    relays.heal(other)
    assert cut_pairs(relays, "abc") == set()
    await relays.stop()


async def test_dropping_outgoing_traffic_of_a_node_leaves_its_incoming_links_open() -> (
    None
):
    relays = await mesh("abc")
    assert relays.drop_outgoing_traffic("b") == 4
    assert cut_pairs(relays, "abc") == {("b", "a"), ("b", "c")}
    await relays.stop()


def test_reset_connection_ends_its_relay_task_without_an_error() -> None:
    """The benchmark runs on uvloop, where writing to a closed connection raises."""
    uvloop = pytest.importorskip("uvloop")

    async def leave_with_an_answer_under_way() -> list[object]:
        async with relayed() as (relay, (_, writer), heard):
            relay.link_to_server.conditions = LinkConditions(delay_s=0.1)
            relay.link_to_client.conditions = LinkConditions(delay_s=0.02)
            writer.write(b"second")
            async with asyncio.timeout(PATIENCE_S):
                while len(heard) < 2:  # noqa: ASYNC110
                    await asyncio.sleep(0)
                # Reset it, as if the process was killed.
                reset = struct.pack("ii", 1, 0)
                line = writer.get_extra_info("socket")
                line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset)
                writer.transport.abort()
                return await asyncio.gather(
                    *relay._connection_tasks, return_exceptions=True
                )

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(leave_with_an_answer_under_way()) == [None]


async def test_error_of_a_reset_connection_is_retrieved() -> None:
    """Otherwise the garbage collector's order decides whether asyncio logs it."""
    accepted = asyncio.Queue()

    async def read_until_reset(client: StreamPair) -> None:
        accepted.put_nowait((client[1]._protocol._closed, asyncio.current_task()))
        await client[0].read()

    server = TcpServer(read_until_reset)
    await server.start()
    with socket.create_connection(("127.0.0.1", server.port)) as line:
        line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        closed, task = await accepted.get()
    await task
    await server.stop()
    assert not closed._log_traceback
    assert isinstance(closed.exception(), ConnectionResetError)
