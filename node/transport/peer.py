"""A connected, authenticated peer: a bounded send queue, and rate-limited receiving.

Sending never blocks. Frames queued in one iteration of the event loop are sent as one
WebSocket message; large responses have the lowest priority. Frames for an inbound
follower are flushed every FOLLOWER_FLUSH_INTERVAL_S, like CometBFT's flush throttle.
Received data is processed as it is read. A peer is disconnected when its send queue is
full or when it keeps exceeding its frame rate. Reading pauses when a peer exceeds its
byte rate, and a follower's bursts are paced.

Peers exchange their version, clock and round-trip times in unsolicited pongs (RFC 6455,
5.5.3). Pings measure the round-trip time.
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
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits, rate_limits
from chandlery.node.transport.frames import FrameError, FramePriority
from chandlery.node.transport.handshake import LATEST_WIRE_VERSION
from chandlery.node.transport.link import WebSocketLink

VERSION_ANNOUNCEMENT_PATTERN = re.compile(
    rb"chandlery/([\w.+-]{1,32}) at ([0-9]{1,15})"
)
"""The format of the WebSocket pong payload in which a peer announces its software
version and its current Unix time in milliseconds.
"""
RTT_REPORT_PATTERN = re.compile(rb"round trips( [0-9a-f]{8}:[0-9]{1,6}){1,8}")
"""The format of the WebSocket pong payload in which a peer reports its round-trip times
to other nodes. Each entry is a node's address prefix and a time in milliseconds.
"""
SOFTWARE_VERSION = version("chandlery")


class Peer:
    """An authenticated connection to a peer, from registration until `run` returns."""

    # mypyc needs this to allow `del` on these attributes.
    __deletable__ = ("_on_data", "_fault")
    _on_data: Callable[[bytes], Iterator[int]]
    _fault: asyncio.Future[None]

    def __init__(
        self,
        address: Address,
        endpoint: str,
        inbound: bool,
        link: WebSocketLink,
        wire_version: int = LATEST_WIRE_VERSION,
    ) -> None:
        self.address = address
        self.endpoint = endpoint
        self.inbound = inbound
        self.wire_version = wire_version
        """The newest version of the peer protocol that this peer understands."""
        self.is_inbound_follower = False
        """Whether the peer dialled this node and is neither validator nor candidate."""
        self.height = 0
        self.software_version = ""
        """The peer's release version, or empty until it has been announced."""
        self.round_trip_ms: int | None = None
        """The round-trip time to the peer, or None if it is unknown."""
        self.reported_rtts_ms: dict[str, int] = {}
        """The round-trip times from the peer to other nodes, as the peer reported them.
        The keys are the first 8 hex digits of those nodes' addresses.
        """
        self.rtts_to_report: Callable[[], dict[str, int]] = dict
        """Returns this node's round-trip times, which it reports to the peer."""
        self._last_ping_payload_and_time = b"", 0.0
        """The payload and send time of the last ping."""
        samples = limits.CLOCK_OFFSET_SAMPLE_COUNT
        self._rtt_samples_ms: deque[int] = deque(maxlen=samples)
        self._clock_offsets_ms: deque[int] = deque(maxlen=samples)
        self.close_reason = ""
        """The reason why this node closed the connection, or empty if it has not."""
        self.close_timeout_s = limits.CLOSE_TIMEOUT_S
        """Seconds to wait for a graceful close; 0 if the peer misbehaves."""
        self._link = link
        self._send_queue: deque[bytes] = deque()
        self._bulk_send_queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._scheduled_flush: asyncio.Handle | None = None
        """The scheduled call that flushes the send queue."""
        self._is_reading = True
        self._frame_delivery_iterator: Iterator[int] = iter(())
        """A generator for the WebSocket message that is being processed. Each step
        delivers one frame and yields that frame's cost in rate limit tokens.
        """
        self._resume_reading_timer: asyncio.Handle | None = None
        """The scheduled call that resumes reading after a rate limit pause."""
        self._closed_event = asyncio.Event()
        self._frame_limiter = TokenBucket(
            rate_limits.MAX_PEER_FRAMES_PER_S, rate_limits.FRAME_BUCKET_CAPACITY
        )
        self._follower_burst_limiter = TokenBucket(
            rate_limits.NON_VALIDATOR_TOKENS_PER_S,
            rate_limits.NON_VALIDATOR_BUCKET_CAPACITY,
        )
        self._byte_limiter = TokenBucket(
            rate_limits.MAX_PEER_BYTES_PER_S, rate_limits.BYTE_BUCKET_CAPACITY
        )
        self._over_rate_limit_since_s: float | None = None

    def enqueue_frame(self, frame: bytes, lane: FramePriority) -> bool:
        """Queue a frame for sending, and return False if the frame is dropped instead.
        If the send queue overflows, the peer is disconnected.
        """
        if self.close_reason:
            return False
        if (
            lane is FramePriority.DROPPABLE
            and self._queued_bytes > limits.GOSSIP_DROP_THRESHOLD_BYTES
        ):
            return False
        is_bulk = lane is FramePriority.BULK or (
            lane is FramePriority.DROPPABLE
            and self._queued_bytes > limits.MAX_COALESCED_WRITE_BYTES
        )
        self._queued_bytes += len(frame)
        (self._bulk_send_queue if is_bulk else self._send_queue).append(frame)
        frame_count = len(self._send_queue) + len(self._bulk_send_queue)
        if (
            self._queued_bytes > limits.MAX_SEND_QUEUE_BYTES
            or frame_count > limits.MAX_SEND_QUEUE_FRAMES
        ):
            self.disconnect("too slow: its queue is full")
        elif self._scheduled_flush is None:
            loop = asyncio.get_running_loop()
            if self.is_inbound_follower and lane is not FramePriority.BULK:
                self._scheduled_flush = loop.call_later(
                    limits.FOLLOWER_FLUSH_INTERVAL_S, self._write_queued_frames
                )
            else:
                self._scheduled_flush = loop.call_soon(self._write_queued_frames)
        return True

    def disconnect(self, reason: str) -> None:
        """Close the connection; queued frames are dropped."""
        if not self.close_reason:
            self.close_reason = reason
            self._send_queue.clear()
            self._bulk_send_queue.clear()
            self._queued_bytes = 0
            self._closed_event.set()

    async def run(self, on_data: Callable[[bytes], Iterator[int]]) -> str:
        """Serve the connection until either side closes it, and return the reason. The
        caller must call `close` afterwards.

        `on_data` processes one WebSocket message and yields each frame's cost in rate
        limit tokens. If it raises FrameError, the connection ends and the error
        propagates.
        """
        self._on_data = on_data
        self._fault = asyncio.get_running_loop().create_future()
        tasks: list[asyncio.Future[Any]] = [
            self._fault,
            asyncio.ensure_future(self._run_heartbeat()),
            asyncio.ensure_future(self._announce_version()),
            asyncio.ensure_future(self._link.disconnected_event.wait()),
            asyncio.ensure_future(self._closed_event.wait()),
        ]
        try:
            self._link.on_read = self._on_read
            # Process any frames that arrived together with the handshake.
            self._on_read(0)
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    task.result()
            return self.close_reason or "the other side closed"
        except ConnectionError as error:
            return self.close_reason or f"connection lost: {error}"
        except FrameError:
            self.close_timeout_s = 0.0
            raise
        finally:
            self._is_reading = False
            for handle in (self._scheduled_flush, self._resume_reading_timer):
                if handle is not None:
                    handle.cancel()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            # Break the reference cycles, which would otherwise keep megabytes of
            # buffers in memory until the next garbage collection.
            del self._on_data, self._fault, task, tasks
            self._frame_delivery_iterator = iter(())

    def _on_read(self, size: int) -> None:
        """Handle the arrival of `size` bytes."""
        wait_s = self.apply_burst_limit_if_follower(
            size / rate_limits.BYTES_PER_BURST_LIMIT_TOKEN
        )
        if self._resume_reading_timer is not None or not self._is_reading:
            return
        if wait_s:
            self._pause_reading(wait_s)
        else:
            self._process_received_data()

    def _pause_reading(self, wait_s: float) -> None:
        self._resume_reading_timer = asyncio.get_running_loop().call_later(
            wait_s, self._process_received_data
        )
        self._link.set_reading_enabled(False)

    def _process_received_data(self) -> None:
        """Process the data received from the peer. After a bounded amount of work, or
        if the peer exceeds a rate limit, stop reading and schedule a call to continue
        later.
        """
        was_paused = self._resume_reading_timer is not None
        self._resume_reading_timer = None
        try:
            wait_s = self._process_frames_until_pause()
        # Pass the error to `run`, so that it ends only this connection.
        except Exception as error:
            self._is_reading = False
            self._fault.set_exception(error)
            # Stop reading, so that further input from this peer is not buffered.
            self._link.set_reading_enabled(False)
            return
        if wait_s is not None:
            self._pause_reading(wait_s)
        elif was_paused:
            self._link.set_reading_enabled(True)

    def _process_frames_until_pause(self) -> float | None:
        """Process received frames until a pause is needed. Return the length of the
        pause in seconds, or None if all input has been processed.
        """
        total_cost = 0
        while True:
            for cost in self._frame_delivery_iterator:
                total_cost += cost
                wait_s = max(
                    self._charge_frame_rate_limit(cost),
                    self.apply_burst_limit_if_follower(cost),
                )
                if wait_s or total_cost >= rate_limits.MAX_FRAME_COST_BEFORE_YIELDING:
                    return wait_s
            frame = self._link.next_frame()
            if frame is None:
                return None
            opcode, data = frame
            if opcode is not Opcode.BINARY:
                return self._on_control_frame(opcode, data)
            self._frame_delivery_iterator = self._on_data(data)
            if wait_s := self._byte_limiter.take_with_overdraft(len(data)):
                return wait_s

    def _on_control_frame(self, opcode: Opcode, data: bytes) -> float | None:
        """Handle a WebSocket ping, pong or close frame. Return the seconds for which to
        pause reading, or None if the peer has closed the connection.
        """
        if opcode is Opcode.CLOSE:
            self._is_reading = False
            self._fault.set_result(None)
            return None
        if opcode is Opcode.PONG:
            self._on_pong(data)
        elif opcode is not Opcode.PING:
            raise FrameError(f"a WebSocket message of type {opcode.name}")
        return self._charge_frame_rate_limit(rate_limits.PING_TOKEN_COST)

    async def _run_heartbeat(self) -> None:
        """Ping the peer whenever it has been silent for a while. Raise ConnectionError
        if the peer does not respond.
        """
        is_pinged = False
        while True:
            reads_seen = self._link.socket_read_count
            await asyncio.sleep(limits.HEARTBEAT_TIMEOUT_S / 2)
            if self._link.socket_read_count != reads_seen:
                is_pinged = False
            elif is_pinged:
                raise ConnectionError("no answer to pings")
            else:
                is_pinged = True
                self._link.ping()

    def _charge_frame_rate_limit(self, cost: int) -> float:
        """Take `cost` tokens from the peer's frame rate limit, and return the seconds
        for which to pause reading.

        Raises FrameError if the peer has exceeded the limit for longer than
        MAX_TIME_OVER_RATE_LIMIT_S.
        """
        wait_s = self._frame_limiter.take_with_overdraft(cost)
        if not wait_s:
            # Reset the flood timer only once the peer's token bucket is half full
            # again. Otherwise a flooding peer could avoid disconnection by pausing
            # briefly.
            if (
                self._over_rate_limit_since_s is not None
                and self._frame_limiter.is_at_least_half_full
            ):
                self._over_rate_limit_since_s = None
            return 0.0
        now_s = time.monotonic()
        if self._over_rate_limit_since_s is None:
            self._over_rate_limit_since_s = now_s
        elif (
            now_s - self._over_rate_limit_since_s
            > rate_limits.MAX_TIME_OVER_RATE_LIMIT_S
        ):
            raise FrameError(
                f"more than {rate_limits.MAX_PEER_FRAMES_PER_S} frames a second"
            )
        return wait_s if wait_s > rate_limits.MIN_READ_PAUSE_S else 0.0

    def apply_burst_limit_if_follower(self, cost: float) -> float:
        """Take `cost` tokens from the peer's burst rate limit, and return the seconds
        for which to pause reading.

        The limit applies only to non-validators that connected to this node.
        """
        wait_s = (
            self._follower_burst_limiter.take_with_overdraft(cost)
            if self.is_inbound_follower
            else 0.0
        )
        return wait_s if wait_s > rate_limits.MIN_READ_PAUSE_S else 0.0

    async def _announce_version(self) -> None:
        """Periodically send the peer this node's software version and current time, and
        ping it to measure the round-trip time.
        """
        initial_s = min(
            limits.INITIAL_PING_INTERVAL_S, limits.VERSION_ANNOUNCE_INTERVAL_S
        )
        for number in count(1):
            self._link.pong(
                f"chandlery/{SOFTWARE_VERSION} at {_wall_clock_now_ms()}".encode()
            )
            self._last_ping_payload_and_time = os.urandom(8), time.monotonic()
            self._link.ping(self._last_ping_payload_and_time[0])
            is_initial = number <= limits.CLOCK_OFFSET_SAMPLE_COUNT
            await asyncio.sleep(
                initial_s if is_initial else limits.VERSION_ANNOUNCE_INTERVAL_S
            )
            if rtts_ms := list(self.rtts_to_report().items()):
                offset = number * limits.MAX_RTTS_PER_PONG % len(rtts_ms)
                batch = (rtts_ms[offset:] + rtts_ms[:offset])[
                    : limits.MAX_RTTS_PER_PONG
                ]
                rtt_text = " ".join(f"{prefix}:{ms}" for prefix, ms in batch)
                self._link.pong(f"round trips {rtt_text}".encode())

    def _on_pong(self, data: bytes) -> None:
        """Handle a WebSocket pong. It either answers this node's ping, or carries the
        peer's version and time, or reports the peer's round-trip times.
        """
        token, ping_sent_s = self._last_ping_payload_and_time
        if token and data == token:
            self._last_ping_payload_and_time = b"", 0.0
            self._rtt_samples_ms.append(round((time.monotonic() - ping_sent_s) * 1000))
            self.round_trip_ms = min(self._rtt_samples_ms)
        elif match := VERSION_ANNOUNCEMENT_PATTERN.fullmatch(data):
            self.software_version = match[1].decode()
            # Network delay makes the peer's clock appear further behind than it is, so
            # `clock_ahead_ms` uses the largest of these samples.
            self._clock_offsets_ms.append(int(match[2]) - _wall_clock_now_ms())
        elif RTT_REPORT_PATTERN.fullmatch(data):
            rtt_pairs = [entry.split(":") for entry in data.decode().split()[2:]]
            self.reported_rtts_ms |= {prefix: int(ms) for prefix, ms in rtt_pairs}
            while len(self.reported_rtts_ms) > limits.MAX_STORED_RTTS:
                del self.reported_rtts_ms[next(iter(self.reported_rtts_ms))]

    @property
    def clock_ahead_ms(self) -> int | None:
        """How far the peer's wall clock is ahead of this node's, or None if unknown."""
        if not self._clock_offsets_ms:
            return None
        return max(self._clock_offsets_ms) + (self.round_trip_ms or 0) // 2

    def _write_queued_frames(self) -> None:
        """Write queued frames until the connection's buffer is full."""
        self._scheduled_flush = None
        while (self._send_queue or self._bulk_send_queue) and self._link.is_open:
            if self._link.unsent_bytes > limits.MAX_COALESCED_WRITE_BYTES:
                loop = asyncio.get_running_loop()
                self._scheduled_flush = loop.call_later(
                    limits.WRITE_RETRY_DELAY_S, self._write_queued_frames
                )
                return
            self._link.send_binary(self._dequeue_message())

    def _dequeue_message(self) -> bytes:
        """Dequeue up to MAX_COALESCED_WRITE_BYTES of frames as the next WebSocket
        message.
        """
        if not self._send_queue:
            frame = self._bulk_send_queue.popleft()
            self._queued_bytes -= len(frame)
            return frame
        first = self._send_queue.popleft()
        size = len(first)
        frames = [first]
        while self._send_queue and len(frames) < limits.MAX_FRAMES_PER_MESSAGE:
            size += len(self._send_queue[0])
            if size > limits.MAX_COALESCED_WRITE_BYTES:
                break
            frames.append(self._send_queue.popleft())
        self._queued_bytes -= sum(map(len, frames))
        return first if len(frames) == 1 else b"".join(frames)

    async def close(self) -> None:
        """Send a close frame and end the connection."""
        await self._link.close(self.close_reason, self.close_timeout_s)


def _wall_clock_now_ms() -> int:
    return time.time_ns() // 1_000_000
