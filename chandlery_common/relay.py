"""A TCP relay that can cut, delay or lose traffic, for fault injection without
privileges.

    relay = TcpRelay("a>b", host, port)
    await relay.start()                     # `a` dials relay.port instead
    relay.forth.weather = LinkConditions(cut=True)

It differs from a faulty network: the relay's kernel still acknowledges data, so a
sender notices a cut only by missing answers; and a TCP stream cannot lose bytes, so a
lost packet is simulated by the delay of its retransmission. Results are therefore
labelled "relay", and compared with a baseline through the relay.

A link may also have a length (`way_s` of each direction), whatever its conditions: each
byte then takes its way, and a new connection a round trip before it carries any. Not
shown are what a network does to a stream of many packets: slow start and the search for
its bandwidth. `wires` shows them.

Source: RFC 6298 (retransmission timer: a minimum, doubled at every further loss).
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from chandlery.common.ports import LOOPBACK

CHUNK_BYTES = 1 << 14
WAITING_CHUNKS_MAX = 256  # per connection and direction; then backpressure
RETRANSMISSION_S = 0.2
RETRANSMISSIONS_MAX = 6
CONNECT_TIMEOUT_S = 5.0
BACKLOG = 1024


@dataclass(frozen=True, slots=True, order=True)
class LinkConditions:
    """How one direction of a link currently treats traffic; the greater, the worse."""

    cut: bool = False
    delay_s: float = 0.0
    loss_share: float = 0.0


FAIR = LinkConditions()
Find = Callable[[int], "tuple[str, int] | None"]
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Direction:
    """One direction of a link, shared by all its connections."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self._weather = FAIR
        self._open = asyncio.Event()
        self._open.set()
        self.way_s = 0.0
        self.bytes = 0

    @property
    def weather(self) -> LinkConditions:
        """What holds at this moment."""
        return self._weather

    @weather.setter
    def weather(self, weather: LinkConditions) -> None:
        self._weather = weather
        if weather.cut:
            self._open.clear()
        else:
            self._open.set()

    @property
    def least_s(self) -> float:
        """What every packet takes, without losses."""
        return self.way_s + self._weather.delay_s

    async def passable(self) -> None:
        """Return at once, or when the link is no longer cut."""
        await self._open.wait()

    def drops(self) -> bool:
        """Whether the next packet is lost."""
        return self._weather.cut or self._random.random() < self._weather.loss_share

    def held_s(self) -> float:
        """The delay of the next packet, including retransmissions."""
        held_s, timer_s = self.least_s, RETRANSMISSION_S
        for _ in range(RETRANSMISSIONS_MAX):
            if self._random.random() >= self._weather.loss_share:
                break
            held_s += timer_s
            timer_s *= 2
        return held_s


class Connections:
    """Serves each connection to a listening socket by a task of its own, and closes it
    when that ends."""

    def __init__(self, serve: Callable[[Streams], Awaitable[None]]) -> None:
        self._serve = serve
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def port(self) -> int:
        """Where it listens."""
        assert self._server is not None, "start() comes first"
        return int(self._server.sockets[0].getsockname()[1])

    async def start(self, listener: socket.socket | None = None) -> None:
        """Listen there, or on a port of loopback that the system chooses."""
        where: dict[str, Any] = {"host": LOOPBACK, "port": 0}
        if listener is not None:
            where = {"sock": listener}
        self._server = await asyncio.start_server(
            self._accept, backlog=BACKLOG, **where
        )

    async def stop(self) -> None:
        """Close every connection and stop listening."""
        if self._server is not None:
            self._server.close()
        await asyncio.gather(*self.drop(), return_exceptions=True)
        if self._server is not None:
            await self._server.wait_closed()

    def drop(self) -> "list[asyncio.Task[None]]":
        """Close every connection at once, with data in transit."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        return tasks

    def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.get_running_loop().create_task(self._attend((reader, writer)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _attend(self, client: Streams) -> None:
        # An error: one side has closed, so the connection ends.
        with suppress(OSError, TimeoutError), _closing(client[1]):
            await self._serve(client)


class TcpRelay(Connections):
    """Listens in place of a server and forwards to it, in both directions."""

    def __init__(
        self, name: str, host: str, port: int, find: Find | None = None
    ) -> None:
        """`host` and `port` are those of the server; `name` seeds the random losses.
        With `find`, each connection has a server of its own, by the port that it comes
        from; None ends it."""
        super().__init__(self._forward)
        self.name = name
        self.forth = Direction(f"{name}/forth")
        self.back = Direction(f"{name}/back")
        self._find: Find = find or (lambda _: (host, port))

    async def _forward(self, client: Streams) -> None:
        peer = client[1].get_extra_info("peername")  # none, if it has hung up already
        if peer and (server := self._find(peer[1])) is not None:
            await self._carry(client, server)

    async def _carry(self, client: Streams, server: tuple[str, int]) -> None:
        """Forward one connection until it ends. New connections cannot pass a cut link
        either."""
        # The handshake's way there and back; what is sent meanwhile waits.
        await asyncio.sleep(self.forth.way_s + self.back.way_s)
        await self.forth.passable()
        await self.back.passable()
        reader, writer = await dial(server)
        with _closing(writer):
            await _first_of(
                _pump(client[0], writer, self.forth),
                _pump(reader, client[1], self.back),
            )


async def dial(server: tuple[str, int]) -> Streams:
    """A connection to a server on this machine."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        return await asyncio.open_connection(*server)


async def join(client: Streams, server: Streams) -> None:
    """Forward at once in both directions until one side ends; closes the server's."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()

    with _closing(server[1]):
        await _first_of(copy(client[0], server[1]), copy(server[0], client[1]))


@contextmanager
def _closing(writer: asyncio.StreamWriter) -> Iterator[None]:
    """What was written still leaves, unless the task is cancelled."""
    try:
        yield
    except asyncio.CancelledError:
        writer.transport.abort()
        raise
    finally:
        writer.close()


async def _pump(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: Direction
) -> None:
    """Read, delay by the link's conditions, write; in order."""
    loop = asyncio.get_running_loop()
    waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(WAITING_CHUNKS_MAX)

    async def read() -> None:
        with suppress(ConnectionError):  # a reset ends the link as a farewell does
            while data := await reader.read(CHUNK_BYTES):
                await waiting.put((loop.time() + way.held_s(), data))
        await waiting.put((loop.time() + way.least_s, b""))

    async def write() -> None:
        while True:
            due, data = await waiting.get()
            await asyncio.sleep(max(0.0, due - loop.time()))
            await way.passable()
            if not data or writer.is_closing():  # uvloop cannot write to a closed one
                return
            writer.write(data)
            await writer.drain()
            way.bytes += len(data)

    reading = loop.create_task(read())
    try:
        await write()
    finally:
        reading.cancel()
        with suppress(asyncio.CancelledError, OSError):
            await reading


async def _first_of(*works: Coroutine[object, object, None]) -> None:
    """Run until one of them ends, then cancel the others; its error is raised."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
