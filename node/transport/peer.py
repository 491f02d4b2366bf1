"""A connected, authenticated peer: a bounded send queue, and rate-limited receiving.

Sending never blocks: frames are queued, and all of one turn of the event loop leave
together, in one WebSocket message (large answers have the lowest priority). What
arrives is processed in the turn in which it is read. Limits apply to the queue
(exceeded: disconnected as too slow), to received frames and their cost per second
(exceeded: disconnected as flooding), to bytes per second (reading pauses), to message
size, and to time on the event loop. A follower's bursts are read little by little, and
all followers are written to together (`GuestWrites`).

aiohttp makes the connection and serves pings, pongs and the end of it. Messages with
frames pass it by (`Guard`, `Peer._write`): its queues, tasks and timers cost more than
a vote does.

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
from contextlib import suppress
from importlib.metadata import version
from io import BytesIO
from itertools import count
from typing import TYPE_CHECKING, Any, TypeAlias

import aiohttp
from aiohttp import WSMsgType
from aiohttp._websocket.helpers import websocket_mask

from chandlery.common.connections import drop_frames
from chandlery.common.timing import TokenBucket
from chandlery.node.consensus.codec import WIRE_VERSION
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits
from chandlery.node.transport.frames import FrameError, FramePriority

if TYPE_CHECKING:
    from chandlery.node.transport.sockets import InboundSocket, OutboundSocket

Socket: TypeAlias = "InboundSocket | OutboundSocket"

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
        socket: Socket,
        wire_version: int = WIRE_VERSION,
    ) -> None:
        self.address = address
        self.endpoint = endpoint
        self.inbound = inbound
        self.wire_version = wire_version
        """The newest that it understands."""
        self.is_guest = False
        """It dialled this node, and is neither validator nor candidate."""
        self.height = 0
        self.version = ""
        """What release runs there; empty until it had the time to tell."""
        self.round_trip_ms: int | None = None
        """From here to the peer and back; None if unknown."""
        self.told_trips_ms: dict[str, int] = {}
        """The same from there to others, by the beginnings of their addresses."""
        self.trips_to_tell: Callable[[], dict[str, int]] = dict
        """What this node measured to others."""
        self._asked = b"", 0.0
        """The last ping, and when it left."""
        self._trips_ms: deque[int] = deque(maxlen=limits.CLOCKS_COMPARED)
        self._told_ahead_ms: deque[int] = deque(maxlen=limits.CLOCKS_COMPARED)
        self.ended_by = ""
        """Why this side ended the connection; empty while it has not."""
        self.farewell_s = limits.CLOSE_TIMEOUT_S
        """How long the answer to the goodbye may take; all is read until then. None of
        a peer that misbehaved is waited for."""
        self._socket = socket
        self._queue: deque[bytes] = deque()
        self._bulk: deque[bytes] = deque()
        self._queued_bytes = 0
        self._writing: asyncio.Handle | None = None
        """When to write next."""
        self.guests = GuestWrites()
        """Says when, if it is a guest; all of a node share one."""
        self._received: deque[bytes] = deque()
        """Messages that wait, and nothing more is read."""
        self._costs: Iterator[int] = iter(())
        """What the frames of the message that is being processed cost."""
        self._resuming: asyncio.Handle | None = None
        """When to process what waits."""
        self._end = asyncio.Event()
        self._frames = TokenBucket(limits.FRAMES_PER_S, limits.FRAMES_BURST)
        self._peak = TokenBucket(limits.PEAK_PER_S, limits.PEAK_BURST)
        self._bytes = TokenBucket(limits.BYTES_PER_S, limits.BYTES_BURST)
        self._too_fast_since_s: float | None = None
        self._stream: asyncio.Transport | None = None

    @property
    def _transport(self) -> asyncio.Transport:
        """What is below the WebSocket. Raises ConnectionError if it has ended."""
        if self._stream is None:
            self._stream = self._socket.stream
        return self._stream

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
            if self.is_guest and lane is not FramePriority.BULK:  # those have a pace
                self.guests.plan(self, lane is FramePriority.VOTE)
            else:
                self._writing = asyncio.get_running_loop().call_soon(self._write)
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
            asyncio.ensure_future(self._read_controls()),
            asyncio.ensure_future(self._watch()),
            asyncio.ensure_future(self._end.wait()),
        ]
        # Not one of them: reading tells better why a connection ended.
        introducing = asyncio.ensure_future(self._introduce())
        try:
            if self._transport.is_closing():
                return "the other side closed"
            self._socket.deliver_to(self._receive, self._on_read)
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks[:3]:
                if task.done():
                    task.result()
            return self.ended_by or "the other side closed"
        except (ConnectionError, aiohttp.ClientError) as error:
            return self.ended_by or f"connection lost: {error or type(error).__name__}"
        except FrameError:
            self.farewell_s = 0.0
            raise
        finally:
            self._socket.deliver_to(ignore)
            self._received.clear()
            for handle in (self._writing, self._resuming):
                if handle is not None:
                    handle.cancel()
            if self._resuming is not None and self.farewell_s:
                self._read_on(True)  # until the other side's goodbye
            for task in (*tasks, introducing):
                task.cancel()
            await asyncio.gather(*tasks, introducing, return_exceptions=True)
            # Cycles would hold its last megabytes until garbage is collected.
            del self._on_data, self._fault, task, tasks
            self._costs = iter(())

    def _receive(self, data: bytes) -> None:
        """Process a WebSocket message, or keep it until its turn comes."""
        self._received.append(data)
        if self._resuming is None:
            self._process()

    def _on_read(self, size: int) -> None:
        """So many bytes were read."""
        wait_s = self.spread(size / limits.BYTES_PER_COST)
        if wait_s and self._resuming is None:
            loop = asyncio.get_running_loop()
            self._resuming = loop.call_later(wait_s, self._process)
            self._read_on(False)

    def _process(self) -> None:
        """Process what was received; if that takes too long or came too fast, the rest
        after a pause, in which nothing is read."""
        was_paused, self._resuming = self._resuming is not None, None
        try:
            wait_s = self._process_until_pause()
        except Exception as error:  # ends this connection, and no other
            self._socket.deliver_to(ignore)
            self._received.clear()
            self._fault.set_exception(error)
            self._read_on(not isinstance(error, FrameError))  # megabytes may wait
            return
        if wait_s is not None:
            loop = asyncio.get_running_loop()
            self._resuming = loop.call_later(wait_s, self._process)
            if not was_paused:
                self._read_on(False)
        elif was_paused:
            self._read_on(True)

    def _read_on(self, is_on: bool) -> None:
        """Read from the connection, or leave to the system what comes."""
        if self._transport.is_closing():
            return
        if is_on:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def _process_until_pause(self) -> float | None:
        """How long to pause before the rest; None if there is none."""
        spent = 0
        while True:
            for cost in self._costs:
                spent += cost
                wait_s = max(self._pace(cost), self.spread(cost))
                if wait_s or spent >= limits.YIELD_FRAMES:
                    return wait_s
            if not self._received:
                return None
            data = self._received.popleft()
            self._costs = self._on_data(data)
            if wait_s := self._bytes.spend(len(data)):
                return wait_s

    async def _watch(self) -> None:
        """Ping a peer that is silent. Raises ConnectionError if it stays so."""
        is_pinged = False
        while True:
            heard = self._socket.chunks
            await asyncio.sleep(limits.HEARTBEAT_S / 2)
            if self._socket.chunks != heard:
                is_pinged = False
            elif is_pinged:
                raise ConnectionError("no answer to pings")
            else:
                is_pinged = True
                await self._socket.ping()

    async def _read_controls(self) -> None:
        """What comes beside messages with frames, until the end."""
        async for message in self._socket:
            for cost in await self._control(message):
                if wait_s := self._pace(cost):
                    await asyncio.sleep(wait_s)

    def _pace(self, cost: int) -> float:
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

    def spread(self, cost: float) -> float:
        """Count work for a guest's peak; how long reading is to pause."""
        wait_s = self._peak.spend(cost) if self.is_guest else 0.0
        return wait_s if wait_s > limits.PAUSE_S else 0.0

    async def _control(self, message: aiohttp.WSMessage) -> Iterator[int]:
        """Answer a ping; yields its cost. Raises FrameError for messages without
        data."""
        if message.type is WSMsgType.PING:
            await self._socket.pong(message.data)
        elif message.type is WSMsgType.PONG:
            self._on_introduction(bytes(message.data))  # may be a bytearray
        else:
            raise _fault(message)
        return iter((limits.PING_COST,))

    async def _introduce(self) -> None:
        """Tell version and clock and measure the way, again and again: both change."""
        first_s = min(limits.FIRST_LOOKS_S, limits.INTRODUCTION_S)
        for number in count(1):
            await self._socket.pong(f"chandlery/{VERSION} at {_wall_ms()}".encode())
            self._asked = os.urandom(8), time.monotonic()
            await self._socket.ping(self._asked[0])
            is_first = number <= limits.CLOCKS_COMPARED
            await asyncio.sleep(first_s if is_first else limits.INTRODUCTION_S)
            self.version = self.version or ("" if is_first else EARLIER)
            if told := list(self.trips_to_tell().items()):
                at = number * limits.MAX_TOLD_TRIPS % len(told)
                part = (told[at:] + told[:at])[: limits.MAX_TOLD_TRIPS]
                words = " ".join(f"{who}:{ms}" for who, ms in part)
                await self._socket.pong(f"round trips {words}".encode())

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
            self.told_trips_ms |= {who: int(ms) for who, ms in words}
            while len(self.told_trips_ms) > limits.MAX_KEPT_TRIPS:
                del self.told_trips_ms[next(iter(self.told_trips_ms))]

    @property
    def clock_ahead_ms(self) -> int | None:
        """How far the wall clock there is ahead of this one; None if unknown."""
        if not self._told_ahead_ms:
            return None
        return max(self._told_ahead_ms) + (self.round_trip_ms or 0) // 2

    def flush(self) -> None:
        """Write now, unless that is planned."""
        if self._writing is None:
            self._write()

    def _write(self) -> None:
        """Write what is queued, as far as the connection takes it."""
        self._writing = None
        while (self._queue or self._bulk) and not self._transport.is_closing():
            if self._transport.get_write_buffer_size() > limits.COALESCE_BYTES:
                loop = asyncio.get_running_loop()
                self._writing = loop.call_later(limits.FULL_S, self._write)
                return
            self._transport.write(frame_of(self._take(), is_masked=not self.inbound))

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
        """Send a close frame; waits only briefly for the answer."""
        code = aiohttp.WSCloseCode.GOING_AWAY
        message = self.ended_by.encode()[:120]
        try:
            async with asyncio.timeout(self.farewell_s):
                await self._socket.close(code=code, message=message)
        except (TimeoutError, ConnectionError, aiohttp.ClientError):
            return  # the other side has closed already
        finally:
            drop_frames(self._socket.exception())


class GuestWrites:
    """Writes to a node's guests in one go, for GUESTS_SHARE of the time; for more
    only where that would let them wait longer than GUESTS_WAIT_S.

    Where they are many, blocks quick and the machine slow, each gets several blocks in
    one message. Otherwise nothing waits but votes.
    """

    def __init__(self) -> None:
        self._waiting: dict[Peer, None] = {}
        self._writing: asyncio.Handle | None = None
        self._lingers = False
        """That is later than need be, since only votes wait."""
        self._time = TokenBucket(limits.GUESTS_SHARE, limits.GUESTS_BURST_S)

    def plan(self, guest: Peer, may_linger: bool) -> None:
        """A frame was queued for it."""
        self._waiting[guest] = None
        if self._writing is not None:
            if may_linger or not self._lingers:
                return
            self._writing.cancel()
        self._lingers = may_linger
        wait_s = max(self._time.spend(0), limits.LINGER_S if may_linger else 0.0)
        self._writing = asyncio.get_running_loop().call_later(wait_s, self._write)

    def _write(self) -> None:
        waiting, self._waiting, self._writing = self._waiting, {}, None
        began_s = time.thread_time()  # not that of others who ran meanwhile
        for guest in waiting:
            with suppress(ConnectionError):  # its reader tells
                guest.flush()
        most_s = limits.GUESTS_SHARE * limits.GUESTS_WAIT_S
        self._time.spend(min(most_s, time.thread_time() - began_s))


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _fault(message: aiohttp.WSMessage) -> Exception:
    """The meaning of a message that contains no frames."""
    if message.type is not WSMsgType.ERROR:
        return FrameError(f"a WebSocket message of type {message.type.name}")
    if isinstance(message.data, aiohttp.WebSocketError):
        return FrameError(f"WebSocket: {message.data}")
    return ConnectionError("no answer to pings")


def ignore(_: object) -> None:
    """The connection is ending."""


FIN = 0x80
MASKED = 0x80
OPCODE = 0x0F
CONTROL = 0x08
"""Set in the opcodes of PING, PONG and CLOSE."""
BINARY = 0x82
"""The first byte of a whole message with frames."""
LENGTH = 0x7F
EXTENDED = {126: 2, 127: 8}
"""Bytes of a length that the header's second byte does not hold."""
MASK_BYTES = 4
NO_MASK = bytes(MASK_BYTES)
MAX_HEADER_BYTES = 14


def frame_of(payload: bytes, is_masked: bool) -> bytes:
    """A whole binary message (RFC 6455, 5.2).

    Who dialled must mask. It does so with zeros: masks protect proxies from what
    browsers send, and this is within TLS between two nodes.
    """
    mark, size = (MASKED, len(payload)) if is_masked else (0, len(payload))
    if size < 126:
        head = bytes((BINARY, mark | size))
    elif size < 1 << 16:
        head = bytes((BINARY, mark | 126)) + size.to_bytes(2, "big")
    else:
        head = bytes((BINARY, mark | 127)) + size.to_bytes(8, "big")
    return head + NO_MASK + payload if is_masked else head + payload


def unmasked(payload: bytes, mask: bytes) -> bytes:
    """The payload of who masks with other bytes than zeros. It may have megabytes and
    the event loop waits, hence aiohttp's compiled function, although it is private."""
    plain = bytearray(payload)
    websocket_mask(mask, plain)
    return bytes(plain)


class Payload:
    """That of a binary message, as it arrives.

    Each byte is unmasked and stored when it comes, and not copied again: with megabytes
    the event loop would wait for the fresh memory of every copy.
    """

    __slots__ = ("_mask", "missing", "stored")

    def __init__(self, length: int, mask: bytes) -> None:
        self.missing = length
        self.stored = BytesIO()
        self._mask = mask

    def take(self, data: bytes) -> bytes:
        """Store what belongs to it; returns the rest."""
        part, rest = data[: self.missing], data[self.missing :]
        if self._mask != NO_MASK:
            turn = self.stored.tell() % MASK_BYTES
            part = unmasked(part, self._mask[turn:] + self._mask[:turn])
        self.missing -= self.stored.write(part)
        return rest


class FrameHeaders:
    """Finds whole messages in a byte stream, however it is split into chunks."""

    __slots__ = ("_begun", "_payload", "controls", "messages", "needed", "others")

    def __init__(self) -> None:
        self.controls = 0
        """Control frames that came; whoever counts them sets it back."""
        self.messages: list[bytes] = []
        """Payloads of binary messages; whoever takes them empties it."""
        self.others = b""
        """All other frames as they came; whoever takes them empties it."""
        self.needed = 0
        """Size of the frame that has begun, as far as its header tells."""
        self._begun = bytearray()
        """The first bytes of a header, or of another frame than a binary message."""
        self._payload: Payload | None = None

    @property
    def is_within(self) -> bool:
        """True if a frame has begun and not ended."""
        return bool(self._begun) or self._payload is not None

    def has_piece(self, data: bytes) -> bool:
        """True if a fragment begins here, instead of a complete message.

        Data after CONTROLS_BURST control frames are not checked.
        """
        if self._payload is not None:
            data = self._payload.take(data)
            if self._payload.missing:
                return False
            self.messages.append(self._payload.stored.getvalue())
            self._payload = None
        elif self._begun:
            self._begun += data
            if len(self._begun) < self.needed:
                return False
            data = bytes(self._begun)
            self._begun.clear()
        return self._has_piece_from_start(data)

    def _has_piece_from_start(self, data: bytes) -> bool:
        """The same for data that begin with a frame."""
        at, size = 0, len(data)
        while at < size:
            self.needed = 2
            if size - at < 2:
                break
            first, second = data[at], data[at + 1]
            if not first & FIN or not first & OPCODE:
                return True
            length = second & LENGTH
            start = at + 2
            if more := EXTENDED.get(length, 0):
                start += more
                self.needed = start - at
                if start > size:
                    break
                length = int.from_bytes(data[at + 2 : start], "big")
            mask = NO_MASK
            if second & MASKED:
                mask = data[start : start + MASK_BYTES]
                start += MASK_BYTES
                self.needed = start - at
                if start > size:
                    break
            end = start + length
            self.needed = end - at
            if end > size:
                if first != BINARY:
                    break
                self._payload = Payload(length, mask)
                self._payload.take(data[start:])
                return False
            if first == BINARY:
                payload = data[start:end]
                whole = payload if mask == NO_MASK else unmasked(payload, mask)
                self.messages.append(whole)
            else:
                self.others += data[at:end]
                if first & CONTROL:
                    self.controls += 1
                    if self.controls > limits.CONTROLS_BURST:
                        return False
            at = end
        self._begun += data[at:]
        return False


class Guard:
    """Delivers binary messages, and rejects fragmented, too long or very slow ones and
    floods of control frames, before aiohttp's parser of one connection.

    A WebSocket message may be split into many frames. Nodes never do this, while a
    message split into single bytes costs its receiver a hundred times the sender's
    time. So the first fragment ends the connection. So do messages that arrive too
    slowly, which would hold memory forever while every byte counts as a sign of life,
    and hundreds of pings or pongs, each of which would be parsed and queued before it
    could be counted.

    The guard is inserted before aiohttp's parser through the private attribute
    `_parser`; tests with hostile peers detect if that changes.

    Source: RFC 6455, 5.2 and 5.4.
    """

    def __init__(self, parser: Any, queue: Any) -> None:
        self._parser = parser
        self._queue = queue
        self._headers = FrameHeaders()
        self._controls = TokenBucket(limits.CONTROLS_PER_S, limits.CONTROLS_BURST)
        self._received = 0
        """Bytes since the last look."""
        self.chunks = 0
        """How often anything was received."""
        self._look: asyncio.TimerHandle | None = None
        self._early: list[bytes] = []
        """Messages from before `deliver_to`."""
        self._deliver: Callable[[bytes], None] = self._early.append
        self._on_read: Callable[[int], None] = ignore

    def deliver_to(
        self, deliver: Callable[[bytes], None], on_read: Callable[[int], None] = ignore
    ) -> None:
        """Call the first with each binary message, as soon as it is read; the second
        with the size of each chunk."""
        self._deliver, self._on_read = deliver, on_read
        early, self._early = self._early, []
        for message in early:
            deliver(message)

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """As the parser's method; (True, b"") ends the connection."""
        self.chunks += 1
        if self._headers.has_piece(data):
            self._refuse("a message in pieces")
            return True, b""
        if self._headers.controls:
            overdrawn_s = self._controls.spend(self._headers.controls)
            self._headers.controls = 0
            if overdrawn_s:
                self._refuse("too many pings")
                return True, b""
        self._received += len(data)
        if self._headers.is_within:
            if self._headers.needed > limits.MAX_FRAME_BYTES + MAX_HEADER_BYTES:
                self._refuse(f"a message of more than {limits.MAX_FRAME_BYTES} bytes")
                return True, b""
            if self._look is None:
                self._look_later()
        messages, self._headers.messages = self._headers.messages, []
        for message in messages:
            self._deliver(message)
        self._on_read(len(data))
        if not self._headers.others:
            return False, b""
        others, self._headers.others = self._headers.others, b""
        found: tuple[bool, bytes] = self._parser.feed_data(others)
        return found

    def feed_eof(self) -> None:
        """As the parser's method."""
        self.close()
        self._parser.feed_eof()

    def close(self) -> None:
        """Stop checking."""
        if self._look is not None:
            self._look.cancel()
            self._look = None

    def _look_later(self) -> None:
        self._received = 0
        loop = asyncio.get_running_loop()
        self._look = loop.call_later(limits.SLOW_S, self._on_look)

    def _on_look(self) -> None:
        """Check that a message that had begun at the last check has made progress."""
        self._look = None
        if not self._headers.is_within:
            return
        if self._received < limits.SLOW_BYTES_PER_S * limits.SLOW_S:
            self._refuse("a message that comes too slowly")
        else:
            self._look_later()

    def _refuse(self, reason: str) -> None:
        code = aiohttp.WSCloseCode.PROTOCOL_ERROR
        self._queue.set_exception(aiohttp.WebSocketError(code, reason))
