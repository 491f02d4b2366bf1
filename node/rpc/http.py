"""The HTTP layer of the JSON-RPC port: aiohttp's low-level server plus
resource limits.

`HttpConnection` limits the memory and time that one client can use. `read_body` limits
the size of a request body. `send_response` writes a large response in chunks. HTTP
errors are returned with a JSON-RPC error as their body.
"""

import asyncio
import gc
import gzip
import logging
import math
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from typing import Any, cast

from aiohttp import web

from chandlery.common.connections import clear_exception_tracebacks
from chandlery.node.rpc.errors import (
    INTERNAL_ERROR,
    INVALID_REQUEST,
    LIMIT_EXCEEDED,
    encode_error_response,
)
from chandlery.node.rpc.gate import (
    REFUSAL_MESSAGES,
    SMALL_RESPONSE_THRESHOLD_BYTES,
    UNMETERED_BYTES_PER_REQUEST,
    AdmissionController,
)
from chandlery.node.rpc.params import truncate_for_error

logger = logging.getLogger(__name__)

JSON_CONTENT_TYPE = "application/json"
KEEPALIVE_TIMEOUT_S = 75.0
"""Time allowed for an idle connection to send request headers (nginx's default)."""
BODY_TIMEOUT_S = 30.0
"""Time allowed for a request's body to arrive (geth's read timeout)."""
LINGER_TIMEOUT_S = 5.0
"""After refusing a request, the server reads and discards the rest of its body for this
many seconds. This lets a client that is still sending receive the error response.
"""
MAX_REQUEST_HEAD_BYTES = 16_384
"""Maximum total size of the request line and the headers."""
MAX_PIPELINED_BYTES = 2_000_000
"""Maximum number of bytes that a client may pipeline while a request is in progress."""
BODY_CHUNK_BYTES = 262_144
"""Chunk size for decompressing and writing bodies. Other work runs between chunks."""
SLOW_READER_TIMEOUT_S = 30.0
"""While a response is being sent, the client must read at least BODY_CHUNK_BYTES in
this many seconds. A slower client is disconnected.
"""
HALF_CLOSED_POLL_INTERVAL_S = 0.05
"""Seconds between checks of a half-closed connection, on which the client has stopped
sending. The server closes the connection once all responses are sent.
"""
COMPRESSION_THRESHOLD_BYTES = 16_384
GZIP_OR_ZLIB_WBITS, RAW_DEFLATE_WBITS = 47, -15
"""Values of zlib's `wbits` argument: detect a gzip or zlib header automatically, or
expect deflate data without a header.
"""
NO_ACCESS_LOG: Any = None
"""Disables aiohttp's access log. It is typed Any because aiohttp's annotation rejects
None.
"""

HttpRequestHandler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def json_response(body: bytes, status: int = 200) -> web.Response:
    """Return a response with an encoded JSON body."""
    return web.Response(
        body=body, status=status, headers={"Content-Type": JSON_CONTENT_TYPE}
    )


def error_response(
    status: int, message: str, code: int = INVALID_REQUEST
) -> web.Response:
    """Return an HTTP error response whose body is a JSON-RPC error with a
    null id.
    """
    return json_response(encode_error_response(code, message), status)


def retry_later_response(body: bytes, after_s: int = 1) -> web.Response:
    """Return an HTTP 429 response that asks the client to retry after `after_s`
    seconds. The ethers library retries on no other status.
    """
    response = json_response(body, 429)
    response.headers["Retry-After"] = _format_retry_after(after_s)
    return response


def _format_retry_after(after_s: int) -> str:
    # The leading zero is for the ethers library (utils/fetch.ts). It misreads a plain
    # number as milliseconds and would use up its retries immediately. With a leading
    # zero, it ignores the value and backs off exponentially.
    return f"0{after_s}"


def raw_error_response(status: int, message: str, code: int = INVALID_REQUEST) -> bytes:
    """Return a raw HTTP error response, for use when no request could be parsed."""
    body = encode_error_response(code, message)
    head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: "
        f"{JSON_CONTENT_TYPE}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body


class HttpServer(web.Server):
    """A server that creates an `HttpConnection` per client, and tracks them in
    `open_connections`.
    """

    def __init__(self, handler: HttpRequestHandler, gate: AdmissionController) -> None:
        super().__init__(handler, request_factory=_new_request)
        self.gate = gate
        self.loop = asyncio.get_running_loop()
        self.open_connections: set[HttpConnection] = set()

    def __call__(self) -> HttpConnection:
        return HttpConnection(self)

    async def close(self, timeout_s: float) -> None:
        """Complete the running requests, then end every connection."""
        self.pre_shutdown()
        # Halve the timeout, because aiohttp may wait for it twice.
        await self.shutdown(timeout_s / 2)
        for connection in list(self.open_connections):
            connection.abort()


def _new_request(
    message: Any, payload: Any, protocol: web.RequestHandler, writer: Any, task: Any
) -> web.BaseRequest:
    cast("HttpConnection", protocol).limit_further_incoming_bytes(math.inf)
    return web.BaseRequest(message, payload, protocol, writer, task, task.get_loop())


class HttpConnection(web.RequestHandler):
    """One client's HTTP connection, with protections that aiohttp lacks.

    This class limits the total size of the headers, disconnects a client that stops
    reading, and does not log a traceback for each malformed request. It also still
    responds to a client that has shut down its sending side.
    """

    def __init__(self, server: HttpServer) -> None:
        super().__init__(
            server,
            loop=server.loop,
            access_log=NO_ACCESS_LOG,
            # `read_body` decompresses bodies itself, so that it can limit their size.
            auto_decompress=False,
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
            lingering_time=LINGER_TIMEOUT_S,
            max_line_size=MAX_REQUEST_HEAD_BYTES,
            max_field_size=MAX_REQUEST_HEAD_BYTES,
            read_bufsize=MAX_REQUEST_HEAD_BYTES,
        )
        self._server = server
        self._is_handler_running = True
        self._has_malformed_request = False
        self._socket: asyncio.Transport | None = None
        self._is_idle = True
        self._read_allowance_bytes: float = MAX_REQUEST_HEAD_BYTES
        self._slow_reader_timer: asyncio.TimerHandle | None = None

    def limit_further_incoming_bytes(self, size: float, is_idle: bool = False) -> None:
        """Allow the client to send `size` more bytes before it is disconnected.
        `is_idle` means that no request is in progress.
        """
        self._read_allowance_bytes = size
        self._is_idle = is_idle

    def abort(self) -> None:
        """End the connection without sending what is buffered."""
        if self._socket is not None:
            self._socket.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._socket = cast("asyncio.Transport", transport)
        self._server.open_connections.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.open_connections.discard(self)
        self._socket = None
        if self._slow_reader_timer is not None:
            self._slow_reader_timer.cancel()
        super().connection_lost(exc)
        self._break_reference_cycles()

    def _break_reference_cycles(self) -> None:
        """Free aiohttp's internal state, once the socket is closed and the handler task
        has ended.

        aiohttp's queued parse errors and its WebSocket heartbeat refer back to this
        object. These reference cycles would keep megabytes in memory until the next
        garbage collection, which runs rarely.
        """
        if self._socket is None and not self._is_handler_running:
            super().__init__(
                self._server, loop=self._server.loop, access_log=NO_ACCESS_LOG
            )
            super().connection_lost(None)
            if self._has_malformed_request or not self._is_idle:
                # An HTTP parse error leaves a reference cycle that holds the received
                # bytes. Run the garbage collector after this call returns, because the
                # current stack frames still refer to the cycle.
                self._server.loop.call_soon(gc.collect, 1)

    def data_received(self, data: bytes) -> None:
        try:
            super().data_received(data)
        except ValueError as error:
            self._close_with_error(
                400,
                f"the request's target is not a URL: {truncate_for_error(str(error))}",
            )
        self._read_allowance_bytes -= len(data)
        if self._read_allowance_bytes < 0:
            # The client has sent more bytes than it is currently allowed to. The extra
            # bytes may be the body of a valid request, and aiohttp has yet to start
            # that request. Starting a request raises the byte limit, so check the limit
            # in the next event loop iteration.
            asyncio.get_running_loop().call_soon(self._close_if_read_limit_exceeded)

    def _close_if_read_limit_exceeded(self) -> None:
        if self._read_allowance_bytes < 0 and self._is_idle:
            self._close_with_error(
                431, f"more than {MAX_REQUEST_HEAD_BYTES} bytes before the body"
            )
        elif self._read_allowance_bytes < 0:
            self.abort()

    def _close_with_error(
        self, status: int, message: str, code: int = INVALID_REQUEST
    ) -> None:
        """Close the connection. Send an HTTP error first, unless a request is in
        progress.
        """
        if self.transport is not None and self._is_idle:
            self.transport.write(raw_error_response(status, message, code))
        self.force_close()

    def eof_received(self) -> bool:  # type: ignore[override]
        """Handle a client that has shut down its sending side. Keep a connection
        without TLS open until the outstanding responses are sent.
        """
        is_unused = (
            self._is_idle and self._read_allowance_bytes == MAX_REQUEST_HEAD_BYTES
        )
        if is_unused or self.ssl_context is not None:
            return False
        asyncio.get_running_loop().call_later(
            HALF_CLOSED_POLL_INTERVAL_S, self._close_unless_response_pending
        )
        return True

    def _close_unless_response_pending(self) -> None:
        # The client will send nothing more. Close the connection if no request is in
        # progress, or if the current request is incomplete.
        if self._is_idle or self._read_allowance_bytes == math.inf:
            self.force_close()
        elif self.transport is not None:
            self.eof_received()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._abort_if_slow_reader(math.inf)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._slow_reader_timer is not None:
            self._slow_reader_timer.cancel()

    def _abort_if_slow_reader(self, unread_before: float) -> None:
        unread = self._socket.get_write_buffer_size() if self._socket else 0
        if unread_before - unread < BODY_CHUNK_BYTES:
            self.abort()
        else:
            call_later = asyncio.get_running_loop().call_later
            self._slow_reader_timer = call_later(
                SLOW_READER_TIMEOUT_S, self._abort_if_slow_reader, unread
            )

    async def start(self) -> None:
        try:
            await super().start()
        except ValueError as error:  # aiohttp could not parse the request's URL.
            self._is_idle = True
            self._close_with_error(
                400,
                f"the request's target is not a URL: {truncate_for_error(str(error))}",
            )
        finally:
            self._is_handler_running = False
            self._break_reference_cycles()

    async def finish_response(
        self,
        request: web.BaseRequest,
        resp: web.StreamResponse,
        start_time: float | None,
    ) -> tuple[web.StreamResponse, bool]:
        has_ended = request.content.is_eof()
        if not has_ended:
            # The request body was not read completely, so the connection must close
            # after the response. Before closing, the server discards the rest of the
            # body for up to LINGER_TIMEOUT_S seconds.
            resp.force_close()
        self.limit_further_incoming_bytes(
            MAX_PIPELINED_BYTES if has_ended else math.inf
        )
        result = await super().finish_response(request, resp, start_time)
        if has_ended:
            self.limit_further_incoming_bytes(MAX_REQUEST_HEAD_BYTES, is_idle=True)
        return result

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Reject a malformed request without logging; log only internal errors."""
        if status < 500:
            self._has_malformed_request = self._is_idle = True
            reason = truncate_for_error((message or "").partition("\n")[0])
            self._close_with_error(status, f"this is not valid HTTP: {reason}")
        elif not isinstance(exc, ConnectionError):
            logger.error("a %s request failed", request.method, exc_info=exc)
            self._is_idle = not request.writer.output_size
            self._close_with_error(
                500, "internal error; see the node's log", INTERNAL_ERROR
            )
        clear_exception_tracebacks(exc)
        # Raising here stops aiohttp from sending its own error response.
        raise ConnectionError("the connection is closed")


class RequestBodyRejectedError(Exception):
    """Raised when a request body is refused. `response` is the HTTP error to send."""

    def __init__(self, response: web.Response) -> None:
        super().__init__(response.status)
        self.response = response


async def read_body(
    request: web.BaseRequest, gate: AdmissionController, max_bytes: int
) -> bytes:
    """Read and decompress a request body. Raise RequestBodyRejectedError if it is
    invalid or larger than `max_bytes` bytes.

    The body's size is added to the memory counter `gate.request_memory_budget` as it
    arrives. The caller must subtract that size again when the request is answered.
    """
    too_large = f"the body is larger than {max_bytes} bytes"
    if (request.content_length or 0) > max_bytes:
        raise RequestBodyRejectedError(error_response(413, too_large))
    _handle_expect_header(request)
    connection = cast("HttpConnection", request.protocol)
    if _has_small_plain_body(request, max_bytes):
        connection.limit_further_incoming_bytes(MAX_PIPELINED_BYTES)
        return request.content.read_nowait()
    chunks: list[bytes] = []
    size = 0
    try:
        async for chunk in _decoded_body_chunks(request, gate, max_bytes):
            if size + len(chunk) > max_bytes:
                raise RequestBodyRejectedError(error_response(413, too_large))
            if not gate.request_memory_budget.resize_reservation(
                size, size + len(chunk)
            ):
                gate.refusal_counts["request_memory"] += 1
                message = REFUSAL_MESSAGES["request_memory"]
                raise RequestBodyRejectedError(
                    retry_later_response(encode_error_response(LIMIT_EXCEEDED, message))
                )
            chunks.append(chunk)
            size += len(chunk)
    except BaseException:
        gate.request_memory_budget.resize_reservation(size, 0)
        # Free the body now, because the traceback keeps local variables alive.
        chunks.clear()
        raise
    connection.limit_further_incoming_bytes(MAX_PIPELINED_BYTES)
    return b"".join(chunks)


def _has_small_plain_body(request: web.BaseRequest, max_bytes: int) -> bool:
    """Return whether the whole body has arrived, and needs no decoding or metering."""
    content = request.content
    return (
        content.is_eof()
        and content.total_bytes <= min(max_bytes, UNMETERED_BYTES_PER_REQUEST)
        and content.exception() is None
        and "Content-Encoding" not in request.headers
    )


def _handle_expect_header(request: web.BaseRequest) -> None:
    expected = request.headers.get("Expect")
    if expected is None or request.transport is None:
        return
    if expected.lower() != "100-continue":
        raise RequestBodyRejectedError(
            error_response(417, "only 100-continue can be expected")
        )
    request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


async def _body_chunks(
    request: web.BaseRequest, max_bytes: int
) -> AsyncIterator[bytes]:
    """Yield the body as it arrives."""
    content = request.content
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + BODY_TIMEOUT_S
    try:
        while not content.is_eof():
            async with asyncio.timeout_at(deadline_s):
                chunk = await content.readany()
            if content.total_bytes > max_bytes:
                raise RequestBodyRejectedError(
                    error_response(413, f"the body is larger than {max_bytes} bytes")
                )
            yield chunk
        yield content.read_nowait()
    except TimeoutError:
        message = f"the body did not come within {BODY_TIMEOUT_S:g} s"
        raise RequestBodyRejectedError(error_response(408, message)) from None
    except web.RequestPayloadError:
        raise RequestBodyRejectedError(
            error_response(400, "the body is malformed")
        ) from None


def _decoded_body_chunks(
    request: web.BaseRequest, admission: AdmissionController, max_bytes: int
) -> AsyncIterator[bytes]:
    encoding = request.headers.get("Content-Encoding", "identity").lower()
    if encoding == "identity":
        return _body_chunks(request, max_bytes)
    if encoding not in ("gzip", "x-gzip", "deflate"):
        message = (
            f"the encoding {truncate_for_error(encoding)!r} is not supported; use gzip"
        )
        raise RequestBodyRejectedError(error_response(415, message))
    return _decompressed_chunks(
        _body_chunks(request, max_bytes), encoding == "deflate", admission
    )


async def _decompressed_chunks(
    chunks: AsyncIterator[bytes], is_deflate: bool, admission: AdmissionController
) -> AsyncIterator[bytes]:
    stream = None
    try:
        async for compressed in chunks:
            if stream is None and compressed:
                # Some clients send deflate without its zlib header.
                is_raw = is_deflate and compressed[0] & 15 != 8
                stream = zlib.decompressobj(
                    RAW_DEFLATE_WBITS if is_raw else GZIP_OR_ZLIB_WBITS
                )
            rest = compressed
            while stream is not None and not stream.eof:
                await asyncio.sleep(0)
                if not (chunk := stream.decompress(rest, BODY_CHUNK_BYTES)):
                    break
                rest = stream.unconsumed_tail
                yield chunk
    except zlib.error as error:
        raise RequestBodyRejectedError(
            error_response(400, f"cannot decompress: {error}")
        ) from None
    if stream is None or not stream.eof:
        raise RequestBodyRejectedError(
            error_response(400, "the compressed body ends too early")
        )


async def send_response(
    request: web.BaseRequest, response: web.Response, gate: AdmissionController
) -> web.StreamResponse:
    """Send a large response in chunks, compressed if the client is a browser. Return
    the response object for aiohttp, which sends a small response itself.

    A large body counts towards the memory limit `gate.response_memory_budget` while it
    is being sent.
    """
    body = response.body
    if not isinstance(body, bytes) or len(body) < COMPRESSION_THRESHOLD_BYTES:
        return response
    body_bytes = len(body)
    gate.response_memory_budget.held_bytes += body_bytes
    try:
        if _wants_gzip(request) and "Content-Encoding" not in response.headers:
            body = await asyncio.to_thread(gzip.compress, body, 1, mtime=0)
            response.body = body
            response.headers["Content-Encoding"] = "gzip"
        if len(body) <= SMALL_RESPONSE_THRESHOLD_BYTES or request.method == "HEAD":
            return response
        stream = web.StreamResponse(status=response.status, headers=response.headers)
        stream.content_length = len(body)
        await stream.prepare(request)
        for offset in range(0, len(body), BODY_CHUNK_BYTES):
            await stream.write(body[offset : offset + BODY_CHUNK_BYTES])
            await asyncio.sleep(0)
        return stream
    finally:
        gate.response_memory_budget.held_bytes -= body_bytes


def _wants_gzip(request: web.BaseRequest) -> bool:
    """Return whether to compress the response with gzip. Only browsers get compressed
    responses, because they may be on slow links. Other clients are usually close to the
    node, where compression only adds latency.
    """
    headers = request.headers
    return "Sec-Fetch-Mode" in headers and "gzip" in headers.get("Accept-Encoding", "")
