"""Tests of packet-level links, including TCP effects that a relay cannot reproduce."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psutil
import pytest

from chandlery.common import emulated_network as module
from chandlery.common.emulated_network import EmulatedNetwork
from chandlery.common.relay import HEALTHY_LINK, LinkConditions, StreamPair, TcpRelay
from tests.common.test_relay import PATIENCE_S, ask, echo, is_silent

WAY_S = 0.03


@pytest.fixture
async def wires() -> AsyncIterator[EmulatedNetwork]:
    try:
        found = await EmulatedNetwork.open()
    except OSError as error:
        if not any(word in str(error) for word in ("namespace:", "/dev/net", "Linux")):
            raise
        pytest.skip(f"no links of packets on this machine: {error}")
    yield found
    await found.close()


@asynccontextmanager
async def wired(
    wires: EmulatedNetwork,
) -> AsyncIterator[tuple[TcpRelay, StreamPair, list[bytes]]]:
    """Yield a link in front of an echo server, and a working connection through it."""
    async with echo() as (port, heard):
        relay = wires.create_emulated_relay("a>b", "127.0.0.1", port)
        relay.link_to_server.one_way_delay_s = relay.link_to_client.one_way_delay_s = (
            WAY_S
        )
        await relay.start()
        streams = await asyncio.open_connection("127.0.0.1", relay.port)
        try:
            assert await ask(streams, b"first") == b"first"
            yield relay, streams, heard
        finally:
            streams[1].close()
            await relay.stop()


async def round_trips(
    streams: StreamPair, data: bytes, since_s: float | None = None
) -> float:
    """Return the echo's duration in round trips. A busy machine can only
    increase it.
    """
    began_s = time.monotonic() if since_s is None else since_s
    assert await ask(streams, data) == data
    return (time.monotonic() - began_s) / (
        2 * (WAY_S - module.EARLY_DELIVERY_TOLERANCE_S)
    )


async def test_new_connection_is_delayed_by_the_tcp_handshake(
    wires: EmulatedNetwork,
) -> None:
    async with wired(wires) as (relay, streams, _):
        assert await round_trips(streams, b"old") >= 0.95
        dialled_s = time.monotonic()  # The handshake may start before connect returns.
        another = await asyncio.open_connection("127.0.0.1", relay.port)
        assert await round_trips(another, b"new", dialled_s) >= 1.5
        another[1].close()


async def test_large_message_is_delayed_by_tcp_slow_start(
    wires: EmulatedNetwork,
) -> None:
    """TCP sends ten packets at first and at most doubles that each round trip, so 200
    packets take five flights. A relay would pass them in one.
    """
    async with wired(wires) as (_, streams, _):
        assert await round_trips(streams, bytes(200 * 1448)) >= 4


async def test_lost_packets_are_retransmitted_by_tcp(wires: EmulatedNetwork) -> None:
    data = random.Random(1).randbytes(60_000)
    async with wired(wires) as (relay, streams, _):
        lost = iter([False, True, False, True, True])
        relay.link_to_server.should_drop_packet = lambda: next(lost, False)  # type: ignore[method-assign]
        assert await ask(streams, data) == data
        assert next(lost, None) is None


async def test_data_sent_during_a_partition_arrives_after_it_heals(
    wires: EmulatedNetwork,
) -> None:
    async with wired(wires) as (relay, (reader, writer), heard):
        relay.link_to_server.conditions = LinkConditions(is_partitioned=True)
        writer.write(b"second")
        assert await is_silent(reader)
        assert heard == [b"first"]
        relay.link_to_server.conditions = HEALTHY_LINK
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.readexactly(6) == b"second"


async def test_one_way_partition_does_not_affect_other_links(
    wires: EmulatedNetwork,
) -> None:
    async with wired(wires) as (relay, streams, heard), wired(wires) as (_, other, _):
        relay.link_to_client.conditions = LinkConditions(is_partitioned=True)
        streams[1].write(b"second")
        async with asyncio.timeout(PATIENCE_S):
            while len(heard) < 2:
                assert await ask(other, b"there") == b"there"
        assert await is_silent(streams[0])


async def test_data_sent_before_close_arrives_before_end_of_stream(
    wires: EmulatedNetwork,
) -> None:
    data = random.Random(2).randbytes(300_000)

    async def tell(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(data)
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(tell, "127.0.0.1", 0) as server:
        relay = wires.create_emulated_relay("a>b", *server.sockets[0].getsockname())
        relay.link_to_server.one_way_delay_s = relay.link_to_client.one_way_delay_s = (
            0.005
        )
        await relay.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == data
        writer.close()
        await relay.stop()


async def test_emulated_link_closes_the_connection_when_the_server_is_down(
    wires: EmulatedNetwork,
) -> None:
    async with echo() as (port, _):
        relay = wires.create_emulated_relay("a>b", "127.0.0.1", port)
    await relay.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
    async with asyncio.timeout(PATIENCE_S):
        assert await reader.read() == b""
    writer.close()
    await relay.stop()


async def test_many_concurrent_clients_each_get_their_own_connection(
    wires: EmulatedNetwork,
) -> None:
    async def visit(port: int, word: bytes) -> bytes:
        streams = await asyncio.open_connection("127.0.0.1", port)
        try:
            return await ask(streams, word)
        finally:
            streams[1].close()

    words = [
        b"%d" % number for number in range(2 * module.SPARE_SOCKETS_PER_REFILL + 1)
    ]
    async with wired(wires) as (relay, _, _):
        assert await asyncio.gather(*(visit(relay.port, w) for w in words)) == words


@pytest.mark.usefixtures("wires")
async def test_emulated_network_leaves_no_devices_descriptors_or_processes() -> None:
    own = psutil.Process()
    before = own.num_fds(), own.children()
    another = await EmulatedNetwork.open()
    assert module.TUN_DEVICE_NAME.decode() not in psutil.net_if_addrs()
    async with wired(another):
        pass
    await another.close()
    async with asyncio.timeout(PATIENCE_S):
        while own.num_fds() > before[0]:  # noqa: ASYNC110 - the echo server's end
            await asyncio.sleep(0.01)
    assert {*own.children()} <= {*before[1]}
