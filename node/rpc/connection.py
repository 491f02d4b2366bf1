"""One client's connection to the JSON-RPC port, with limits on its memory and time.

A connection serves one request at a time. Its handler starts as soon as the head is
parsed, so a request that needs no waiting is answered in the same iteration of the
event loop. The handler may call `read_body`, or pass the connection on with `upgrade`.
"""

import asyncio
import gzip
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import cast

from chandlery.common.connections import clear_exception_tracebacks
from chandlery.node.rpc.errors import (
    INTERNAL_ERROR,
    LIMIT_EXCEEDED,
    encode_error_response,
)
from chandlery.node.rpc.gate import (
    UNMETERED_BYTES_PER_REQUEST,
    AdmissionController,
)
from chandlery.node.rpc.http import (
    BODY_CHUNK_BYTES,
    ChunkedBodyParser,
    HttpRequest,
    HttpResponse,
    RequestRejectedError,
    decode_body,
    error_response,
    rejection,
    retry_later_response,
    take_head,
)

logger = logging.getLogger(__name__)

KEEPALIVE_TIMEOUT_S = 75.0
"""Time allowed for an idle connection to send request headers (nginx's default)."""
BODY_TIMEOUT_S = 30.0
"""Time allowed for a request's body to arrive (geth's read timeout)."""
LINGER_TIMEOUT_S = 5.0
"""After refusing a request, the server discards the rest of its body for this many
seconds. This lets a client that is still sending receive the error response.
"""
SLOW_READER_TIMEOUT_S = 30.0
"""While a response is being sent, the client must read at least BODY_CHUNK_BYTES in
this many seconds. A slower client is disconnected.
"""
HALF_CLOSED_TIMEOUT_S = 2.0
"""A client that stops sending has usually gone, but may still wait for its response. A
node or gateway works on its request for this long, and not at all while overloaded.
"""
MAX_BUFFERED_BYTES = 65_536
"""The socket is not read while more than this waits, such as pipelined requests."""
COMPRESSION_THRESHOLD_BYTES = 16_384

type HttpRequestHandler = Callable[
    [HttpConnection, HttpRequest], Awaitable[HttpResponse | None]
]
"""Returns the response, or None after `HttpConnection.upgrade`."""


class HttpServer:
    """Creates an `HttpConnection` per client, and tracks them."""

    def __init__(self, handler: HttpRequestHandler, gate: AdmissionController) -> None:
        self.handler = handler
        self.gate = gate
        self.open_connections: set[HttpConnection] = set()
        self.running_requests: set[asyncio.Task[None]] = set()
        self.is_closing = False
        self.max_connections = 0

    @property
    def free_connection_count(self) -> int:
        """The number of further clients that can be served."""
        return self.max_connections - len(self.open_connections)

    def __call__(self) -> HttpConnection:
        return HttpConnection(self)

    async def close(self, timeout_s: float) -> None:
        """Complete the running requests, then end every connection."""
        self.is_closing = True
        if self.running_requests:
            await asyncio.wait(self.running_requests, timeout=timeout_s)
        for connection in list(self.open_connections):
            connection.abort()
        for task in self.running_requests:
            task.cancel()
        await asyncio.gather(*self.running_requests, return_exceptions=True)


class HttpConnection(asyncio.Protocol):
    """Reads requests from one client, and writes the handler's responses."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._is_body_read = self._has_read_from_body = False
        self._idle_since_s: float | None = time.monotonic()
        """None while a request is in progress."""
        self._request_task: asyncio.Task[None] | None = None
        self._has_news = asyncio.Event()
        """Wakes the request's task when it can read or write again."""
        self._has_input_ended = False
        self._half_closed_timer: asyncio.TimerHandle | None = None
        self._slow_reader_timer: asyncio.TimerHandle | None = None
        """Set while the client has not read enough of what was written."""
        self._upgraded: asyncio.Protocol | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self.is_refused = False
        """Whether the connection exceeded the server's limit."""

    # --- Events of the transport ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._transport = cast("asyncio.Transport", transport)
        self.remote_address: str = (transport.get_extra_info("peername") or ("",))[0]
        self._abort_if_idle()
        self.is_refused = self._server.free_connection_count <= 0
        if self.is_refused:
            message = f"{self._server.max_connections} connections already"
            self._close_with(error_response(503, message, LIMIT_EXCEEDED))
        else:
            self._server.open_connections.add(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.open_connections.discard(self)
        self._has_input_ended = True
        self._buffer.clear()
        for timer in self._idle_timer, self._half_closed_timer, self._slow_reader_timer:
            if timer is not None:
                timer.cancel()
        self._has_news.set()
        if self._upgraded is not None:
            self._upgraded.connection_lost(cast("Exception | None", exc))
            self._upgraded = None
        # A dev chain never cancels, as its methods change its state in several steps.
        elif self._request_task is not None and self._server.gate.overload_rule:
            self._request_task.cancel()
        self._request_task = None

    def data_received(self, data: bytes) -> None:
        if self._upgraded is not None:
            self._upgraded.data_received(data)
            return
        self._buffer += data
        self._has_news.set()
        self._start_next_request()
        if len(self._buffer) > MAX_BUFFERED_BYTES:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Keep a connection without TLS open until its responses are sent."""
        self._has_input_ended = True
        gate = self._server.gate
        has_tls = self._transport.get_extra_info("sslcontext") is not None
        if has_tls or self._upgraded is not None or gate.is_overloaded:
            return False
        if gate.overload_rule is not None:
            self._half_closed_timer = self._loop.call_later(
                HALF_CLOSED_TIMEOUT_S, self._close_unless_sending
            )
        self._has_news.set()
        self._start_next_request()
        return True

    def pause_writing(self) -> None:
        self._abort_if_slow_reader(math.inf)
        if self._upgraded is not None:
            self._upgraded.pause_writing()

    def resume_writing(self) -> None:
        if self._slow_reader_timer is not None:
            self._slow_reader_timer.cancel()
        self._slow_reader_timer = None
        self._has_news.set()
        if self._upgraded is not None:
            self._upgraded.resume_writing()

    # --- Time limits ---

    def abort(self) -> None:
        """End the connection without sending what is buffered."""
        self._transport.abort()

    def _abort_if_idle(self) -> None:
        now_s = time.monotonic()
        left_s = (self._idle_since_s or now_s) + KEEPALIVE_TIMEOUT_S - now_s
        if left_s <= 0:
            self.abort()
        else:
            self._idle_timer = self._loop.call_later(left_s, self._abort_if_idle)

    def _abort_if_slow_reader(self, unread_before: float) -> None:
        unread = self._transport.get_write_buffer_size()
        if unread_before - unread < BODY_CHUNK_BYTES:
            self.abort()
        else:
            self._slow_reader_timer = self._loop.call_later(
                SLOW_READER_TIMEOUT_S, self._abort_if_slow_reader, unread
            )

    def _close_unless_sending(self) -> None:
        if self._slow_reader_timer is None:
            self._transport.close()

    # --- Requests ---

    def _start_next_request(self) -> None:
        is_closing = self._server.is_closing or self._transport.is_closing()
        if self._idle_since_s is None or is_closing:
            return
        try:
            request = take_head(self._buffer)
        except RequestRejectedError as error:
            self._close_with(error.response)
            return
        if request is None:
            if self._has_input_ended:
                self._transport.close()
            else:
                self._transport.resume_reading()
            return
        self._idle_since_s = None
        task = asyncio.Task(self._serve(request), loop=self._loop, eager_start=True)
        if not task.done():
            self._request_task = task
            self._server.running_requests.add(task)
            task.add_done_callback(self._server.running_requests.discard)

    async def _serve(self, request: HttpRequest) -> None:
        self._is_body_read = request.content_length == 0
        self._has_read_from_body = False
        is_kept = False
        try:
            if response := await self._server.handler(self, request):
                is_kept = await self._respond(request, response)
        except ConnectionError as error:
            clear_exception_tracebacks(error)
        except Exception:
            logger.exception("a %s request failed", request.method)
            message = "internal error; see the node's log"
            self._close_with(error_response(500, message, INTERNAL_ERROR))
        finally:
            self._idle_since_s = time.monotonic()
            if not is_kept:
                self._transport.close()
            elif self._buffer or self._has_input_ended:
                self._loop.call_soon(self._start_next_request)
            else:
                self._transport.resume_reading()

    async def read_body(self, request: HttpRequest, max_bytes: int) -> bytes:
        """Read and decompress the body. Raise RequestRejectedError if it is invalid or
        larger than `max_bytes` bytes.

        The body's size is added to `gate.request_memory_budget` as it arrives. The
        caller must subtract that size again when the request is answered.
        """
        length = request.content_length
        _check_body_size(length or 0, max_bytes)
        if (expected := request.headers.get("expect")) is not None:
            if expected.lower() != "100-continue":
                raise rejection(417, "only 100-continue can be expected")
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._has_read_from_body = True
        if (
            length is not None
            and length <= min(len(self._buffer), UNMETERED_BYTES_PER_REQUEST)
            and "content-encoding" not in request.headers
        ):
            self._is_body_read = True
            return self._take(length)
        gate = self._server.gate
        budget = gate.request_memory_budget
        body = bytearray()
        try:
            async for chunk in decode_body(
                request, self._read_chunks(length, max_bytes)
            ):
                _check_body_size(len(body) + len(chunk), max_bytes)
                if not budget.resize_reservation(len(body), len(body) + len(chunk)):
                    error = gate.count_refusal("request_memory")
                    encoded = encode_error_response(error.code, error.message)
                    raise RequestRejectedError(retry_later_response(encoded))
                body += chunk
        except BaseException:
            budget.resize_reservation(len(body), 0)
            # Free the body now, because the traceback keeps local variables alive.
            body.clear()
            raise
        return bytes(body)

    async def _read_chunks(
        self, length: int | None, max_bytes: int
    ) -> AsyncIterator[bytes]:
        """Yield the body as it arrives, without the framing of its chunks."""
        deadline_s = self._loop.time() + BODY_TIMEOUT_S
        size = 0
        if length is not None:
            while size < length:
                await self._wait_for_body(deadline_s)
                size += len(chunk := self._take(length - size))
                yield chunk
        else:
            parser = ChunkedBodyParser()
            while not parser.fields.is_complete:
                await self._wait_for_body(deadline_s)
                size += len(chunk := parser.take_content(self._buffer))
                _check_body_size(size, max_bytes)
                yield chunk
                if self._buffer:
                    await asyncio.sleep(0)
        self._is_body_read = True

    async def _wait_for_body(self, deadline_s: float) -> None:
        try:
            async with asyncio.timeout_at(deadline_s):
                while not self._buffer:
                    await self._wait_for_input()
        except TimeoutError:
            message = f"the body did not come within {BODY_TIMEOUT_S:g} s"
            raise rejection(408, message) from None

    async def _wait_for_input(self) -> None:
        if self._has_input_ended:
            raise ConnectionError("the client has stopped sending")
        self._transport.resume_reading()
        await self._wait()

    def _take(self, size: int) -> bytes:
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def _wait(self) -> None:
        self._has_news.clear()
        await self._has_news.wait()

    async def upgrade(self, protocol: asyncio.Protocol, head: bytes) -> None:
        """Pass the connection to another protocol, which first receives `head`, and
        wait until it is closed. The limits on connections and slow readers still apply.
        """
        self._upgraded = protocol
        self._transport.resume_reading()
        protocol.connection_made(self._transport)
        protocol.data_received(head + self._take(len(self._buffer)))
        while self._upgraded is not None:
            await self._wait()

    # --- Responses ---

    def _close_with(self, error: HttpResponse) -> None:
        error.headers["Connection"] = "close"
        self._transport.write(error.encode_head() + error.body)
        self._transport.close()

    async def _respond(self, request: HttpRequest, response: HttpResponse) -> bool:
        """Send a response, and return whether another request may follow."""
        length = request.content_length
        if length and not self._has_read_from_body and length <= len(self._buffer):
            self._take(length)
            self._is_body_read = True
        is_kept = request.keep_alive and self._is_body_read
        if not is_kept or request.is_http_1_0:
            response.headers["Connection"] = "keep-alive" if is_kept else "close"
        if request.method == "HEAD":
            await self._write(response.encode_head())
        elif len(response.body) < COMPRESSION_THRESHOLD_BYTES:
            await self._write(response.encode_head() + response.body)
        else:
            await self._write_large_response(response, _wants_gzip(request))
        if not self._is_body_read:
            with suppress(TimeoutError):
                async with asyncio.timeout(LINGER_TIMEOUT_S):
                    while True:  # This ends with ConnectionError if the client closes.
                        self._buffer.clear()
                        await self._wait_for_input()
        return is_kept

    async def _write_large_response(
        self, response: HttpResponse, wants_gzip: bool
    ) -> None:
        """Write in chunks. Meanwhile, the body counts as a response that is unread."""
        budget, size = self._server.gate.response_memory_budget, len(response.body)
        budget.held_bytes += size
        try:
            if wants_gzip and "Content-Encoding" not in response.headers:
                response.body = await asyncio.to_thread(
                    gzip.compress, response.body, 1, mtime=0
                )
                response.headers["Content-Encoding"] = "gzip"
            body = response.body
            await self._write(response.encode_head() + body[:BODY_CHUNK_BYTES])
            for offset in range(BODY_CHUNK_BYTES, len(body), BODY_CHUNK_BYTES):
                await asyncio.sleep(0)
                await self._write(body[offset : offset + BODY_CHUNK_BYTES])
        finally:
            budget.held_bytes -= size

    async def _write(self, data: bytes) -> None:
        """Write, and wait until the client has read enough for the next write."""
        if not self._transport.is_closing():
            self._transport.write(data)
        while self._slow_reader_timer and not self._transport.is_closing():
            await self._wait()
        if self._transport.is_closing():
            raise ConnectionError("the connection is closed")


def _check_body_size(size: int, max_bytes: int) -> None:
    if size > max_bytes:
        raise rejection(413, f"the body is larger than {max_bytes} bytes")


def _wants_gzip(request: HttpRequest) -> bool:
    """Return whether to compress the response with gzip. Only browsers get compressed
    responses, because they may be on slow links. Other clients are usually close to the
    node, where compression only adds latency.
    """
    headers = request.headers
    return "sec-fetch-mode" in headers and "gzip" in headers.get("accept-encoding", "")
