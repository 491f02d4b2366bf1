"""A WebSocket connection between two nodes, built on the sans-I/O `websockets` core.

    link = WebSocketLink.accept(request, server_name)  # from aiohttp's upgrade request
    link, response = await WebSocketLink.dial(target, context, fingerprint, headers)
    link.on_read = ...                                 # called when bytes have arrived
    while (frame := link.next_frame()) is not None: ...

Received bytes are parsed only when `next_frame` is called, so a rate-limited peer costs
no CPU time while it is paused. aiohttp's WebSocket would parse them on arrival.

Two kinds of input raise FrameError. The first is a fragmented message. Nodes never send
fragments, and one-byte fragments would cost the receiver a hundred times the sender's
CPU time. The second is a message that arrives too slowly, because it could occupy its
buffer indefinitely.

Source: RFC 6455.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import deque
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import cast

from aiohttp import web
from websockets.client import ClientProtocol
from websockets.datastructures import Headers
from websockets.exceptions import InvalidHeader
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Protocol, State
from websockets.server import ServerProtocol
from websockets.uri import parse_uri

from chandlery.common.connections import clear_exception_tracebacks
from chandlery.node.transport import limits
from chandlery.node.transport.frames import FrameError
from chandlery.node.transport.handshake import HandshakeRefused
from chandlery.node.transport.settings import DialTarget

PARSE_CHUNK_BYTES = 4_096
"""Maximum number of received bytes that are parsed in one step. The limit keeps a step
to a few milliseconds, even if the bytes consist of many tiny WebSocket frames.
"""
UPGRADE_HEADERS = "Connection", "Upgrade", "Sec-WebSocket-Key", "Sec-WebSocket-Version"

_websockets_logger = logging.getLogger(f"{__name__}.websockets")
_websockets_logger.setLevel(logging.ERROR)


class CertificateMismatch(ConnectionError):
    """The server's TLS certificate does not have the fingerprint that the server signed
    with its node key during the handshake.
    """


def _noop_on_read(_: int) -> None:
    """Do nothing. This is the default for the `WebSocketLink.on_read` callback."""


class WebSocketLink(asyncio.Protocol):
    """One connection to a peer."""

    def __init__(
        self,
        websocket_protocol: Protocol,
        pre_upgrade_protocol: asyncio.Protocol | None = None,
    ) -> None:
        """`pre_upgrade_protocol` is the asyncio protocol (aiohttp's) that handled the
        connection before the WebSocket upgrade. It is notified when the connection is
        lost.
        """
        self._websocket_protocol = websocket_protocol
        self._pre_upgrade_protocol = pre_upgrade_protocol
        self._transport: asyncio.Transport
        self._unparsed_chunks: deque[memoryview] = deque()
        self._parsed_websocket_events: deque[Request | Response | Frame] = deque()
        self._partial_frame_bytes = 0
        """The number of bytes parsed since the last complete WebSocket frame."""
        self._transfer_rate_timer: asyncio.TimerHandle | None = None
        self._is_below_min_transfer_rate = False
        self.socket_read_count = 0
        """The number of times that data was received."""
        self.on_read: Callable[[int], None] = _noop_on_read
        """A callback that receives the number of newly arrived bytes. It is called with
        0 when an error is waiting to be raised by `next_frame`.
        """
        self.disconnected_event = asyncio.Event()

    @staticmethod
    def accept(request: web.BaseRequest, server_name: str) -> WebSocketLink:
        """Answer an upgrade request and take its connection over from aiohttp. Raises
        HandshakeRefused."""
        request_headers = request.headers
        try:
            headers = Headers(
                [(name, request_headers.get(name, "")) for name in UPGRADE_HEADERS]
            )
        except InvalidHeader, ValueError:
            headers = Headers()
        response = ServerProtocol(logger=_websockets_logger).accept(
            Request("/peer", headers)
        )
        if response.status_code != 101 or request.transport is None:
            raise HandshakeRefused("expected a WebSocket upgrade")
        response.headers["Server"] = server_name
        max_bytes = limits.MAX_FRAME_BYTES
        protocol = ServerProtocol(
            state=State.OPEN, max_size=max_bytes, logger=_websockets_logger
        )
        link = WebSocketLink(protocol, request.protocol)
        link.connection_made(request.transport)
        request.transport.set_protocol(link)
        request.transport.write(response.serialize())
        return link

    @staticmethod
    async def dial(
        target: DialTarget,
        context: ssl.SSLContext | None,
        fingerprint: bytes,
        headers: Mapping[str, str],
    ) -> tuple[WebSocketLink, Response]:
        """Connect and request the WebSocket upgrade. The link is open if the response
        has status 101, and closed otherwise. Raises OSError.
        """
        uri = parse_uri(f"{'wss' if context else 'ws'}://{target.endpoint}/peer")
        protocol = ClientProtocol(
            uri, max_size=limits.MAX_FRAME_BYTES, logger=_websockets_logger
        )
        link = WebSocketLink(protocol)
        await link._open_tcp_connection(target, context)
        try:
            tls = link._transport.get_extra_info("ssl_object")
            if context and sha256(tls.getpeercert(True)).digest() != fingerprint:
                raise CertificateMismatch
            request = protocol.connect()
            request.headers.update(headers)
            protocol.send_request(request)
            link._flush()
            return link, await link._read_upgrade_response()
        finally:
            if protocol.state is not State.OPEN:
                link._transport.abort()

    async def _open_tcp_connection(
        self, target: DialTarget, context: ssl.SSLContext | None
    ) -> None:
        """Try each IP address of the host, splitting the timeout evenly among them."""
        loop = asyncio.get_running_loop()
        addrinfos = await loop.getaddrinfo(
            target.host, target.port, type=socket.SOCK_STREAM
        )
        for number, (*_, address) in enumerate(addrinfos, 1):
            try:
                async with asyncio.timeout(limits.HANDSHAKE_TIMEOUT_S / len(addrinfos)):
                    await loop.create_connection(
                        lambda: self,
                        str(address[0]),
                        target.port,
                        ssl=context,
                        server_hostname=target.host if context else None,
                    )
                return
            except OSError:
                if number == len(addrinfos):
                    raise

    async def _read_upgrade_response(self) -> Response:
        data_ready = asyncio.Event()
        self.on_read = lambda _: data_ready.set()
        while not self._parsed_websocket_events:
            if self._unparsed_chunks:
                self._parse_received_data()
            elif (
                self.disconnected_event.is_set()
                or self._websocket_protocol.handshake_exc is not None
            ):
                raise ConnectionError("no valid response to the upgrade")
            else:
                await data_ready.wait()
                data_ready.clear()
        self.on_read = _noop_on_read
        response = cast("Response", self._parsed_websocket_events.popleft())
        if (
            response.status_code == 101
            and self._websocket_protocol.handshake_exc is not None
        ):
            raise ConnectionError("no valid response to the upgrade")
        return response

    # Callbacks of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if (
            self._websocket_protocol.state is State.OPEN
            or self._websocket_protocol.state is State.CONNECTING
        ):
            self.socket_read_count += 1
            self._unparsed_chunks.append(memoryview(data))
            self.on_read(len(data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.disconnected_event.set()
        if self._websocket_protocol.state is State.CONNECTING:
            self.on_read(0)
        if self._pre_upgrade_protocol is not None:
            self._pre_upgrade_protocol.connection_lost(exc)
            self._pre_upgrade_protocol = None

    # Receiving

    def next_frame(self) -> tuple[Opcode, bytes] | None:
        """Return the next received WebSocket frame, or None if there is none yet.
        Raises FrameError.

        The caller need not answer a ping frame, because the pong is sent automatically.
        """
        while not self._parsed_websocket_events:
            if self._is_below_min_transfer_rate:
                raise FrameError("WebSocket: a message that comes too slowly")
            if self._websocket_protocol.parser_exc is not None:
                raise FrameError(f"WebSocket: {self._websocket_protocol.parser_exc}")
            if not self._unparsed_chunks:
                return None
            self._parse_received_data()
        frame = cast("Frame", self._parsed_websocket_events.popleft())
        if not frame.fin:
            raise FrameError("WebSocket: fragmented messages are not allowed")
        return frame.opcode, bytes(frame.data)

    def _parse_received_data(self) -> None:
        data = self._unparsed_chunks.popleft()
        if len(data) > PARSE_CHUNK_BYTES:
            self._unparsed_chunks.appendleft(data[PARSE_CHUNK_BYTES:])
        chunk = bytes(data[:PARSE_CHUNK_BYTES])
        self._websocket_protocol.receive_data(chunk)
        self._flush()
        self._parsed_websocket_events.extend(self._websocket_protocol.events_received())
        self._partial_frame_bytes = (
            0
            if self._parsed_websocket_events
            else self._partial_frame_bytes + len(chunk)
        )
        if self._parsed_websocket_events and self._transfer_rate_timer is not None:
            self._transfer_rate_timer.cancel()
            self._transfer_rate_timer = None
        elif not self._parsed_websocket_events and self._transfer_rate_timer is None:
            self._schedule_transfer_rate_check()

    def _schedule_transfer_rate_check(self) -> None:
        min_bytes = (
            self._partial_frame_bytes
            + limits.MIN_TRANSFER_BYTES_PER_S * limits.TRANSFER_RATE_WINDOW_S
        )
        call_later = asyncio.get_running_loop().call_later
        self._transfer_rate_timer = call_later(
            limits.TRANSFER_RATE_WINDOW_S, self._check_transfer_rate, min_bytes
        )

    def _check_transfer_rate(self, min_bytes: float) -> None:
        if self._partial_frame_bytes + sum(map(len, self._unparsed_chunks)) < min_bytes:
            self._is_below_min_transfer_rate = True
            self.on_read(0)
        elif not self._transport.is_closing():
            self._schedule_transfer_rate_check()

    def set_reading_enabled(self, is_on: bool) -> None:
        """Resume or pause reading. While paused, data stays in the kernel's buffers."""
        if self._transport.is_closing():
            return
        if is_on:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    # --- Sending. These methods do nothing once the connection is closing. ---

    @property
    def is_open(self) -> bool:
        """Whether frames can be sent."""
        return (
            self._websocket_protocol.state is State.OPEN
            and not self._transport.is_closing()
        )

    @property
    def unsent_bytes(self) -> int:
        """The number of buffered bytes that have not been passed to the kernel yet."""
        return self._transport.get_write_buffer_size()

    def send_binary(self, data: bytes) -> None:
        """Send a binary message."""
        self._send_frame_if_open(self._websocket_protocol.send_binary, data)

    def ping(self, data: bytes = b"") -> None:
        """Send a ping."""
        self._send_frame_if_open(self._websocket_protocol.send_ping, data)

    def pong(self, data: bytes) -> None:
        """Send an unsolicited pong."""
        self._send_frame_if_open(self._websocket_protocol.send_pong, data)

    def _send_frame_if_open(
        self, send_frame: Callable[[bytes], None], data: bytes
    ) -> None:
        if self.is_open:
            send_frame(data)
            self._flush()

    def _flush(self) -> None:
        data = b"".join(self._websocket_protocol.data_to_send())
        if data and not self._transport.is_closing():
            self._transport.write(data)

    async def close(self, reason: str, timeout_s: float) -> None:
        """Send a close frame and end the connection within the timeout."""
        self.on_read = _noop_on_read
        try:
            if self.is_open:
                short_reason = reason.encode()[:120].decode(errors="ignore")
                self._websocket_protocol.send_close(CloseCode.GOING_AWAY, short_reason)
                self._flush()
            if timeout_s and not self._transport.is_closing():
                # Resume reading, because a TLS shutdown waits for the peer's
                # close_notify.
                self.set_reading_enabled(True)
                self._transport.close()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self.disconnected_event.wait()
        finally:
            if not self.disconnected_event.is_set():
                self._transport.abort()
            self._release_buffers()

    def _release_buffers(self) -> None:
        """Free the connection's buffers explicitly. Reference cycles would otherwise
        keep them until the next garbage collection, which a node runs rarely.
        """
        if self._transfer_rate_timer is not None:
            self._transfer_rate_timer.cancel()
        self._unparsed_chunks.clear()
        self._parsed_websocket_events.clear()
        self._websocket_protocol.receive_eof()
        clear_exception_tracebacks(self._websocket_protocol.parser_exc)
