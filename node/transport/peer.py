"""A connected, authenticated peer: a bounded send queue, and rate-limited receiving.

Sending never blocks. Frames are queued, and those of one iteration of the event loop
leave as one WebSocket message; large responses have the lowest priority. Frames for an
inbound follower are flushed every FOLLOWER_FLUSH_S, like CometBFT's flush throttle.

What arrives is processed as it is read. A peer is disconnected when its send queue is
full or when it exceeds its rate of frames for long. Reading pauses when it exceeds its
rate of bytes, and a follower's bursts are read little by little.

Connected nodes tell each other what they run, what their clock shows and how far others
are, in pongs that answer no ping (RFC 6455, 5.5.3): releases that know nothing of this
ignore them. Every release answers pings, which measure the round trip.
"""

import asyncio
import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterator
from importlib.metadata import version
from itertools import count
from typing import Any

from websockets.frames import Opcode

from chandlery.common.timing import TokenBucket
from chandlery.node.consensus.codec import WIRE_VERSION
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits
from chandlery.node.transport.frames import FrameError, FramePriority
from chandlery.node.transport.link import Link

INTRODUCTION = re.compile(rb"chandlery/([\w.+-]{1,32}) at ([0-9]{1,15})")
"""Version, and milliseconds since 1970."""
TRIPS = re.compile(rb"round trips( [0-9a-f]{8}:[0-9]{1,6}){1,8}")
"""Milliseconds to other nodes, by the beginnings of their addresses."""
VERSION = version("chandlery")
EARLIER = "earlier"
"""The version of a node that tells none."""


class Peer:
    """A peer from registration until the end of `run`."""

    __deletable__ = ("_on_data", "_fault")  # also when it is compiled
    _on_data: Callable[[bytes], Iterator[int]]
    _fault: asyncio.Future[None]

    def __init__(
        self,
        address: Address,
        endpoint: str,
        inbound: bool,
        link: Link,
        wire_version: int = WIRE_VERSION,
    ) -> None:
        self.address = address
        self.endpoint = endpoint
        self.inbound = inbound
        self.wire_version = wire_version
        """The newest that it understands."""
        self.is_inbound_follower = False
        """It dialled this node, and is neither validator nor candidate."""
        self.height = 0
        self.version = ""
        """What release runs there; empty until it had the time to tell."""
        self.round_trip_ms: int | None = None
        """From here to the peer and back; None if unknown."""
        self.reported_rtts_ms: dict[str, int] = {}
        """The same from there to others, by the beginnings of their addresses."""
        self.trips_to_tell: Callable[[], dict[str, int]] = dict
        """What this node measured to others."""
        self._asked = b"", 0.0
        """The last ping, and when it left."""
        self._trips_ms: deque[int] = deque(maxlen=limits.CLOCKS_COMPARED)
        self._told_ahead_ms: deque[int] = deque(maxlen=limits.CLOCKS_COMPARED)
        self.ended_by = ""
        """Why this side ended the connection; empty while it has not."""
        self.close_timeout_s = limits.CLOSE_TIMEOUT_S
        """Time for an orderly close; 0 for a peer that misbehaved."""
        self._link = link
        self._queue: deque[bytes] = deque()
        self._bulk: deque[bytes] = deque()
        self._queued_bytes = 0
        self._writing: asyncio.Handle | None = None
        """When to write next."""
        self._is_reading = True
        self._costs: Iterator[int] = iter(())
        """What the frames of the message that is being processed cost."""
        self._resuming: asyncio.Handle | None = None
        """When to process what waits."""
        self._end = asyncio.Event()
        self._frames = TokenBucket(limits.FRAMES_PER_S, limits.FRAMES_BURST)
        self._peak = TokenBucket(limits.PEAK_PER_S, limits.PEAK_BURST)
        self._bytes = TokenBucket(limits.BYTES_PER_S, limits.BYTES_BURST)
        self._too_fast_since_s: float | None = None

    def enqueue(self, frame: bytes, lane: FramePriority) -> bool:
        """Queue a frame; a peer that cannot keep up is disconnected. False: not
        queued."""
        if self.ended_by:
            return False
        if lane is FramePriority.DROPPABLE and self._queued_bytes > limits.DROP_BYTES:
            return False
        gives_way = lane is FramePriority.BULK or (
            lane is FramePriority.DROPPABLE
            and self._queued_bytes > limits.COALESCE_BYTES
        )
        self._queued_bytes += len(frame)
        (self._bulk if gives_way else self._queue).append(frame)
        waiting = len(self._queue) + len(self._bulk)
        if (
            self._queued_bytes > limits.MAX_QUEUE_BYTES
            or waiting > limits.MAX_QUEUE_FRAMES
        ):
            self.end("too slow: its queue is full")
        elif self._writing is None:
            loop = asyncio.get_running_loop()
            if self.is_inbound_follower and lane is not FramePriority.BULK:
                self._writing = loop.call_later(limits.FOLLOWER_FLUSH_S, self._write)
            else:
                self._writing = loop.call_soon(self._write)
        return True

    def end(self, reason: str) -> None:
        """Close the connection; queued frames are dropped."""
        if not self.ended_by:
            self.ended_by = reason
            self._queue.clear()
            self._bulk.clear()
            self._queued_bytes = 0
            self._end.set()

    async def run(self, on_data: Callable[[bytes], Iterator[int]]) -> str:
        """Read and write until either side closes; returns the reason. Then call
        `close`.

        `on_data` takes one WebSocket message and yields the cost of each frame; its
        FrameError ends the connection and is raised.
        """
        self._on_data = on_data
        self._fault = asyncio.get_running_loop().create_future()
        tasks: list[asyncio.Future[Any]] = [
            self._fault,
            asyncio.ensure_future(self._watch()),
            asyncio.ensure_future(self._introduce()),
            asyncio.ensure_future(self._link.lost.wait()),
            asyncio.ensure_future(self._end.wait()),
        ]
        try:
            self._link.on_read = self._on_read
            self._on_read(0)  # frames may have come with the handshake
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    task.result()
            return self.ended_by or "the other side closed"
        except ConnectionError as error:
            return self.ended_by or f"connection lost: {error}"
        except FrameError:
            self.close_timeout_s = 0.0
            raise
        finally:
            self._is_reading = False
            for handle in (self._writing, self._resuming):
                if handle is not None:
                    handle.cancel()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            # Cycles would hold its last megabytes until garbage is collected.
            del self._on_data, self._fault, task, tasks
            self._costs = iter(())

    def _on_read(self, size: int) -> None:
        """`size` bytes have arrived."""
        wait_s = self.charge_burst(size / limits.BYTES_PER_COST)
        if self._resuming is not None or not self._is_reading:
            return
        if wait_s:
            self._pause(wait_s)
        else:
            self._process()

    def _pause(self, wait_s: float) -> None:
        self._resuming = asyncio.get_running_loop().call_later(wait_s, self._process)
        self._link.set_reading(False)

    def _process(self) -> None:
        """Process what was received. If that takes too long or came too fast, the rest
        follows after a pause, in which nothing is read."""
        was_paused, self._resuming = self._resuming is not None, None
        try:
            wait_s = self._process_until_pause()
        except Exception as error:  # ends this connection, and no other
            self._is_reading = False
            self._fault.set_exception(error)
            self._link.set_reading(False)  # megabytes may be waiting
            return
        if wait_s is not None:
            self._pause(wait_s)
        elif was_paused:
            self._link.set_reading(True)

    def _process_until_pause(self) -> float | None:
        """Return how long to pause before the rest, or None if nothing is left."""
        spent = 0
        while True:
            for cost in self._costs:
                spent += cost
                wait_s = max(self._charge_rate(cost), self.charge_burst(cost))
                if wait_s or spent >= limits.YIELD_FRAMES:
                    return wait_s
            frame = self._link.next_frame()
            if frame is None:
                return None
            opcode, data = frame
            if opcode is not Opcode.BINARY:
                return self._on_control(opcode, data)
            self._costs = self._on_data(data)
            if wait_s := self._bytes.spend(len(data)):
                return wait_s

    def _on_control(self, opcode: Opcode, data: bytes) -> float | None:
        """Return how long to pause after a frame that holds no messages."""
        if opcode is Opcode.CLOSE:
            self._is_reading = False
            self._fault.set_result(None)
            return None
        if opcode is Opcode.PONG:
            self._on_introduction(data)
        elif opcode is not Opcode.PING:
            raise FrameError(f"a WebSocket message of type {opcode.name}")
        return self._charge_rate(limits.PING_COST)

    async def _watch(self) -> None:
        """Ping a peer that is silent. Raises ConnectionError if it stays so."""
        is_pinged = False
        while True:
            heard = self._link.reads
            await asyncio.sleep(limits.HEARTBEAT_S / 2)
            if self._link.reads != heard:
                is_pinged = False
            elif is_pinged:
                raise ConnectionError("no answer to pings")
            else:
                is_pinged = True
                self._link.ping()

    def _charge_rate(self, cost: int) -> float:
        """How long to pause if the peer sends too fast. Raises FrameError if it
        continues."""
        wait_s = self._frames.spend(cost)
        if not wait_s:
            # Time beyond the required pause does not count as rest.
            if self._too_fast_since_s is not None and self._frames.is_rested:
                self._too_fast_since_s = None
            return 0.0
        now_s = time.monotonic()
        if self._too_fast_since_s is None:
            self._too_fast_since_s = now_s
        elif now_s - self._too_fast_since_s > limits.FLOOD_S:
            raise FrameError(f"more than {limits.FRAMES_PER_S} frames a second")
        return wait_s if wait_s > limits.PAUSE_S else 0.0

    def charge_burst(self, cost: float) -> float:
        """Charge an inbound follower's burst limit; return how long to pause."""
        wait_s = self._peak.spend(cost) if self.is_inbound_follower else 0.0
        return wait_s if wait_s > limits.PAUSE_S else 0.0

    async def _introduce(self) -> None:
        """Tell version and clock and measure the way, again and again: both change."""
        first_s = min(limits.INITIAL_PING_INTERVAL_S, limits.INTRODUCTION_S)
        for number in count(1):
            self._link.pong(f"chandlery/{VERSION} at {_wall_ms()}".encode())
            self._asked = os.urandom(8), time.monotonic()
            self._link.ping(self._asked[0])
            is_first = number <= limits.CLOCKS_COMPARED
            await asyncio.sleep(first_s if is_first else limits.INTRODUCTION_S)
            self.version = self.version or ("" if is_first else EARLIER)
            if told := list(self.trips_to_tell().items()):
                at = number * limits.MAX_TOLD_TRIPS % len(told)
                part = (told[at:] + told[:at])[: limits.MAX_TOLD_TRIPS]
                words = " ".join(f"{who}:{ms}" for who, ms in part)
                self._link.pong(f"round trips {words}".encode())

    def _on_introduction(self, data: bytes) -> None:
        """What a pong says: the answer to a ping, or something that was told."""
        token, asked_s = self._asked
        if token and data == token:
            self._asked = b"", 0.0
            self._trips_ms.append(round((time.monotonic() - asked_s) * 1000))
            self.round_trip_ms = min(self._trips_ms)
        elif told := INTRODUCTION.fullmatch(data):
            self.version = told[1].decode()
            # What was long on its way makes a clock look slow, never fast.
            self._told_ahead_ms.append(int(told[2]) - _wall_ms())
        elif TRIPS.fullmatch(data):
            words = [word.split(":") for word in data.decode().split()[2:]]
            self.reported_rtts_ms |= {who: int(ms) for who, ms in words}
            while len(self.reported_rtts_ms) > limits.MAX_KEPT_TRIPS:
                del self.reported_rtts_ms[next(iter(self.reported_rtts_ms))]

    @property
    def clock_ahead_ms(self) -> int | None:
        """How far the wall clock there is ahead of this one; None if unknown."""
        if not self._told_ahead_ms:
            return None
        return max(self._told_ahead_ms) + (self.round_trip_ms or 0) // 2

    def _write(self) -> None:
        """Write what is queued, as far as the connection takes it."""
        self._writing = None
        while (self._queue or self._bulk) and self._link.is_open:
            if self._link.unsent_bytes > limits.COALESCE_BYTES:
                loop = asyncio.get_running_loop()
                self._writing = loop.call_later(limits.WRITE_RETRY_S, self._write)
                return
            self._link.send(self._take())

    def _take(self) -> bytes:
        """The next WebSocket message: queued frames, up to COALESCE_BYTES."""
        if not self._queue:
            frame = self._bulk.popleft()
            self._queued_bytes -= len(frame)
            return frame
        first = self._queue.popleft()
        size = len(first)
        parts = [first]
        while self._queue and len(parts) < limits.MAX_FRAMES_PER_MESSAGE:
            size += len(self._queue[0])
            if size > limits.COALESCE_BYTES:
                break
            parts.append(self._queue.popleft())
        self._queued_bytes -= sum(map(len, parts))
        return first if len(parts) == 1 else b"".join(parts)

    async def close(self) -> None:
        """Send a close frame and end the connection."""
        await self._link.close(self.ended_by, self.close_timeout_s)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
