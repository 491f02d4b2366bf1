"""A TCP relay that injects partitions, delay and packet loss without root privileges.

    relay = TcpRelay("a>b", host, port)
    await relay.start()  # The client connects to relay.port instead of to the server.
    relay.link_to_server.conditions = LinkConditions(is_partitioned=True)

The relay differs from a faulty network in two ways. First, the kernel still
acknowledges data sent to the relay, so a sender notices a partition only because
responses stop. Second, a TCP stream cannot lose bytes, so packet loss is simulated by
adding the delay of a retransmission. Benchmark results are therefore labelled "relay",
and are compared with a baseline that also uses the relay.

Each direction can also have a fixed one-way delay (`one_way_delay_s`). The delay
applies to all data, and a new connection waits one round trip before it forwards
anything. The relay does not model TCP slow start or congestion control, but the module
`emulated_network` does.

Source: RFC 6298 (the retransmission timeout has a minimum and doubles with each loss).
"""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from chandlery.common.ports import LOOPBACK_HOST

READ_CHUNK_BYTES = 1 << 14
# Maximum number of data chunks queued per connection and direction. When the queue is
# full, the relay stops reading from the sender.
MAX_QUEUED_CHUNKS = 256
RETRANSMISSION_TIMEOUT_S = 0.2
MAX_RETRANSMISSIONS = 6
CONNECT_TIMEOUT_S = 5.0
LISTEN_BACKLOG = 1024


@dataclass(frozen=True, slots=True, order=True)
class LinkConditions:
    """The faults injected into one direction of a network link.

    The faults are a partition (`is_partitioned`), added delay and packet loss.
    Instances are ordered by severity, so `max` returns the worst conditions.
    """

    is_partitioned: bool = False
    delay_s: float = 0.0
    packet_loss_rate: float = 0.0


HEALTHY_LINK = LinkConditions()
ServerAddressLookup = Callable[[int], "tuple[str, int] | None"]
StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class OneWayLink:
    """The simulated delay and faults in one direction of a network link. They apply to
    all connections over that link.
    """

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self._conditions = HEALTHY_LINK
        self._link_up_event = asyncio.Event()
        self._link_up_event.set()
        self.one_way_delay_s = 0.0
        self.forwarded_byte_count = 0

    @property
    def conditions(self) -> LinkConditions:
        """The faults (partition, delay and packet loss) currently injected in this
        direction of the link.
        """
        return self._conditions

    @conditions.setter
    def conditions(self, weather: LinkConditions) -> None:
        self._conditions = weather
        if weather.is_partitioned:
            self._link_up_event.clear()
        else:
            self._link_up_event.set()

    @property
    def min_delay_s(self) -> float:
        """The one-way delay in seconds of a packet that is not lost."""
        return self.one_way_delay_s + self._conditions.delay_s

    async def wait_until_healed(self) -> None:
        """Wait until this direction of the link is no longer partitioned."""
        await self._link_up_event.wait()

    def should_drop_packet(self) -> bool:
        """Decide at random whether the next packet is lost. During a partition, every
        packet is lost.
        """
        return (
            self._conditions.is_partitioned
            or self._random.random() < self._conditions.packet_loss_rate
        )

    def next_packet_delay_s(self) -> float:
        """Return the delay of the next packet, including any retransmissions."""
        delay_s = self.min_delay_s
        rto_s = RETRANSMISSION_TIMEOUT_S
        for _ in range(MAX_RETRANSMISSIONS):
            if self._random.random() >= self._conditions.packet_loss_rate:
                break
            delay_s += rto_s
            rto_s *= 2
        return delay_s


class TcpServer:
    """A TCP server that runs one task per connection, and closes the connection when
    its task ends.
    """

    def __init__(
        self, connection_handler: Callable[[StreamPair], Awaitable[None]]
    ) -> None:
        self._connection_handler = connection_handler
        self._server: asyncio.Server | None = None
        self._connection_tasks: set[asyncio.Task[None]] = set()

    @property
    def port(self) -> int:
        """The port on which the server listens."""
        assert self._server is not None, "call start() first"
        return int(self._server.sockets[0].getsockname()[1])

    async def start(self, listener: socket.socket | None = None) -> None:
        """Listen on `listener`, or by default on a free loopback port."""
        listen_args: dict[str, Any] = {"host": LOOPBACK_HOST, "port": 0}
        if listener is not None:
            listen_args = {"sock": listener}
        self._server = await asyncio.start_server(
            self._accept_connection, backlog=LISTEN_BACKLOG, **listen_args
        )

    async def stop(self) -> None:
        """Close every connection and stop listening."""
        if self._server is not None:
            self._server.close()
        await asyncio.gather(*self.abort_connections(), return_exceptions=True)
        if self._server is not None:
            await self._server.wait_closed()

    def abort_connections(self) -> list[asyncio.Task[None]]:
        """Abort every connection, discarding data in transit. Return the cancelled
        asyncio tasks that were serving the connections.
        """
        tasks = list(self._connection_tasks)
        for task in tasks:
            task.cancel()
        return tasks

    def _accept_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.get_running_loop().create_task(
            self._serve_connection((reader, writer))
        )
        self._connection_tasks.add(task)
        task.add_done_callback(self._connection_tasks.discard)

    async def _serve_connection(self, client: StreamPair) -> None:
        # An error means that one side has disconnected, which simply ends the
        # connection.
        with suppress(OSError, TimeoutError):
            async with _close_writer_on_exit(client[1]):
                await self._connection_handler(client)


class TcpRelay(TcpServer):
    """A TCP proxy that forwards connections to a server, and can inject partitions,
    delay and simulated packet loss.
    """

    def __init__(
        self, name: str, host: str, port: int, find: ServerAddressLookup | None = None
    ) -> None:
        """Create a relay to the server at host:port.

        `name` identifies the relay, and also seeds the random packet loss.

        The optional callback `find` can choose a different server for each connection.
        It takes the client's source port and returns a (host, port) pair. If it returns
        None, the relay closes the connection.
        """
        super().__init__(self._route_client_to_server)
        self.name = name
        self.link_to_server = OneWayLink(f"{name}/forth")
        self.link_to_client = OneWayLink(f"{name}/back")
        self._find_server_address: ServerAddressLookup = find or (
            lambda _: (host, port)
        )

    async def _route_client_to_server(self, client: StreamPair) -> None:
        # The peer name is None if the client has already disconnected.
        peer = client[1].get_extra_info("peername")
        if peer and (server := self._find_server_address(peer[1])) is not None:
            await self._relay_connection(client, server)

    async def _relay_connection(
        self, client: StreamPair, server: tuple[str, int]
    ) -> None:
        """Forward one client connection to the server until either side closes it.

        If the link is partitioned, wait for the partition to end before connecting to
        the server.
        """
        # Simulate the round trip of the TCP handshake. Data sent meanwhile is buffered.
        await asyncio.sleep(
            self.link_to_server.one_way_delay_s + self.link_to_client.one_way_delay_s
        )
        await self.link_to_server.wait_until_healed()
        await self.link_to_client.wait_until_healed()
        reader, writer = await dial(server)
        async with _close_writer_on_exit(writer):
            await _run_until_first_done(
                _copy_stream_with_delay(client[0], writer, self.link_to_server),
                _copy_stream_with_delay(reader, client[1], self.link_to_client),
            )


async def dial(server: tuple[str, int]) -> StreamPair:
    """Open a connection to a server on this machine."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        return await asyncio.open_connection(*server)


async def pipe_both_ways(client: StreamPair, server: StreamPair) -> None:
    """Copy data both ways until one side closes, then close the server connection."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while (data := await reader.read(READ_CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()

    async with _close_writer_on_exit(server[1]):
        await _run_until_first_done(
            copy(client[0], server[1]), copy(server[0], client[1])
        )


@asynccontextmanager
async def _close_writer_on_exit(writer: asyncio.StreamWriter) -> AsyncIterator[None]:
    """Close `writer` on exit. Buffered data is sent unless the task is cancelled."""
    try:
        yield
    except asyncio.CancelledError:
        writer.transport.abort()
        raise
    finally:
        # asyncio may log the error of a lost connection unless it is retrieved.
        if writer.is_closing():
            with suppress(OSError):
                await writer.wait_closed()
        writer.close()


async def _copy_stream_with_delay(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: OneWayLink
) -> None:
    """Copy data in order from `reader` to `writer`, applying the link's delay."""
    loop = asyncio.get_running_loop()
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_QUEUED_CHUNKS)

    async def read() -> None:
        with suppress(ConnectionError):  # A reset is treated like a normal close.
            while data := await reader.read(READ_CHUNK_BYTES):
                await queue.put((loop.time() + direction.next_packet_delay_s(), data))
        await queue.put((loop.time() + direction.min_delay_s, b""))

    async def write() -> None:
        while True:
            due_s, data = await queue.get()
            await asyncio.sleep(max(0.0, due_s - loop.time()))
            await direction.wait_until_healed()
            # uvloop raises an error on a write to a closed transport.
            if not data or writer.is_closing():
                return
            writer.write(data)
            await writer.drain()
            direction.forwarded_byte_count += len(data)

    read_task = loop.create_task(read())
    try:
        await write()
    finally:
        read_task.cancel()
        with suppress(asyncio.CancelledError, OSError):
            await read_task


async def _run_until_first_done(*coroutines: Coroutine[object, object, None]) -> None:
    """Run coroutines until one ends, cancel the rest, and re-raise its error if any."""
    tasks = [asyncio.ensure_future(coro) for coro in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
