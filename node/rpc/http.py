"""HTTP for the JSON-RPC port: aiohttp's low-level server with the limits that it lacks.

`Connection` bounds what one client can hold, `read_body` bounds a request's body, and
`send` writes a large response piece by piece. Every error is a JSON-RPC response.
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

from chandlery.common.connections import drop_frames
from chandlery.node.rpc.errors import (
    INTERNAL_ERROR,
    INVALID_REQUEST,
    LIMIT_EXCEEDED,
    error_answer,
)
from chandlery.node.rpc.gate import REFUSALS, SMALL_RESPONSE_BYTES, RequestGate
from chandlery.node.rpc.params import shown
from chandlery.node.rpc.scheduler import Priority, Ticket

logger = logging.getLogger(__name__)

JSON = "application/json"
KEEPALIVE_S = 75.0
"""Time allowed for an idle connection to send request headers (nginx's default)."""
BODY_TIMEOUT_S = 30.0
"""Time allowed for a request's body to arrive (geth's read timeout)."""
LINGER_S = 5.0
"""The rest of a refused body is discarded for this long, so that a client that is still
sending can read the refusal."""
MAX_HEAD_BYTES = 16_384
"""Maximum total size of the request line and the headers."""
MAX_PIPELINED_BYTES = 2_000_000
"""Maximum number of bytes that a client may pipeline while a request is in progress."""
PIECE_BYTES = 262_144
"""Chunk size for decompressing and writing bodies. Other work runs between chunks."""
PIECE_TIME_S = 30.0
"""A client that reads less than PIECE_BYTES in this time is disconnected."""
HALF_CLOSED_POLL_S = 0.05
"""Interval at which a half-closed connection is checked, and closed if it is idle."""
MIN_COMPRESSED_BYTES = 16_384
GZIP_OR_ZLIB, RAW_DEFLATE = 47, -15
"""Values of zlib's `wbits`."""
NO_LOG: Any = None
"""Disables aiohttp's access log. It is typed Any because aiohttp's annotation rejects
None.
"""

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


def json_response(body: bytes, status: int = 200) -> web.Response:
    """Return a response with an encoded JSON body."""
    return web.Response(body=body, status=status, headers={"Content-Type": JSON})


def refusal(status: int, message: str, code: int = INVALID_REQUEST) -> web.Response:
    """Return the response to something that is not a valid request."""
    return json_response(error_answer(code, message), status)


def retry_later(body: bytes, after_s: int = 1) -> web.Response:
    """Return a refusal that clients retry. ethers retries status 429 only."""
    response = json_response(body, 429)
    # ethers reads a number without a leading zero as milliseconds, and would exhaust
    # its retries immediately. With the zero it backs off exponentially
    # (utils/fetch.ts).
    response.headers["Retry-After"] = f"0{after_s}"
    return response


def last_words(status: int, message: str, code: int = INVALID_REQUEST) -> bytes:
    """Return a raw HTTP error response, for use when no request could be parsed."""
    body = error_answer(code, message)
    head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: {JSON}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body


class HttpServer(web.Server):
    """A server that creates a `Connection` per client, and tracks them in `open`."""

    def __init__(self, handler: Handler) -> None:
        super().__init__(handler, request_factory=_new_request)
        self.loop = asyncio.get_running_loop()
        self.open: set[Connection] = set()

    def __call__(self) -> "Connection":
        return Connection(self)

    async def close(self, timeout_s: float) -> None:
        """Complete the running requests, then end every connection."""
        self.pre_shutdown()
        await self.shutdown(timeout_s / 2)  # aiohttp applies the timeout twice.
        for connection in list(self.open):
            connection.abort()


def _new_request(
    message: Any, payload: Any, protocol: web.RequestHandler, writer: Any, task: Any
) -> web.BaseRequest:
    cast("Connection", protocol).expect(math.inf)
    return web.BaseRequest(message, payload, protocol, writer, task, task.get_loop())


class Connection(web.RequestHandler):
    """One client's connection.

    aiohttp limits each header but not their sum, waits for ever for a client that does
    not read, and logs a traceback for every malformed request. This class closes these
    gaps, and still answers a client that has shut down its sending side.
    """

    def __init__(self, server: HttpServer) -> None:
        super().__init__(
            server,
            loop=server.loop,
            access_log=NO_LOG,
            auto_decompress=False,  # `read_body` decompresses within the size limits.
            keepalive_timeout=KEEPALIVE_S,
            lingering_time=LINGER_S,
            max_line_size=MAX_HEAD_BYTES,
            max_field_size=MAX_HEAD_BYTES,
            read_bufsize=MAX_HEAD_BYTES,
        )
        self._server = server
        self._is_serving = True
        self._is_malformed = False
        self._socket: asyncio.Transport | None = None
        self._is_idle = True
        self._allowed_bytes: float = MAX_HEAD_BYTES
        self._unread_timer: asyncio.TimerHandle | None = None

    def expect(self, size: float, is_idle: bool = False) -> None:
        """Set how many further bytes the client may send in the present state."""
        self._allowed_bytes, self._is_idle = size, is_idle

    def abort(self) -> None:
        """End the connection without sending what is buffered."""
        if self._socket is not None:
            self._socket.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio.Transport.
        self._socket = cast("asyncio.Transport", transport)
        self._server.open.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._server.open.discard(self)
        self._socket = None
        if self._unread_timer is not None:
            self._unread_timer.cancel()
        super().connection_lost(exc)
        self._release()

    def _release(self) -> None:
        """Reset aiohttp's state once the connection and its task have both ended.

        Queued parse errors and a WebSocket's heartbeat refer back to this object. As
        cycles they would hold megabytes until garbage is collected, which is rare.
        """
        if self._socket is None and not self._is_serving:
            super().__init__(self._server, loop=self._server.loop, access_log=NO_LOG)
            super().connection_lost(None)
            if self._is_malformed or not self._is_idle:
                # Each parse error leaves a reference cycle that holds its bytes.
                # Collect it later, because the task's frames refer to it until this
                # call returns.
                self._server.loop.call_soon(gc.collect, 1)

    def data_received(self, data: bytes) -> None:
        try:
            super().data_received(data)
        except ValueError as error:
            self._end(400, f"the request's target is not a URL: {shown(str(error))}")
        self._allowed_bytes -= len(data)
        if self._allowed_bytes < 0:
            # Defer the check, so that a request whose headers just completed starts
            # first.
            asyncio.get_running_loop().call_soon(self._check_allowance)

    def _check_allowance(self) -> None:
        if self._allowed_bytes < 0 and self._is_idle:
            self._end(431, f"more than {MAX_HEAD_BYTES} bytes before the body")
        elif self._allowed_bytes < 0:
            self.abort()

    def _end(self, status: int, message: str, code: int = INVALID_REQUEST) -> None:
        """Close the connection, with a refusal unless a response is under way."""
        if self.transport is not None and self._is_idle:
            self.transport.write(last_words(status, message, code))
        self.force_close()

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep a plain connection open for the responses that are still due."""
        has_nothing = self._is_idle and self._allowed_bytes == MAX_HEAD_BYTES
        if has_nothing or self.ssl_context is not None:
            return False
        asyncio.get_running_loop().call_later(HALF_CLOSED_POLL_S, self._close_if_done)
        return True

    def _close_if_done(self) -> None:
        # The client will send no more data.
        if self._is_idle or self._allowed_bytes == math.inf:
            self.force_close()
        elif self.transport is not None:
            self.eof_received()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._check_reading(math.inf)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._unread_timer is not None:
            self._unread_timer.cancel()

    def _check_reading(self, unread_before: float) -> None:
        unread = self._socket.get_write_buffer_size() if self._socket else 0
        if unread_before - unread < PIECE_BYTES:
            self.abort()
        else:
            later = asyncio.get_running_loop().call_later
            self._unread_timer = later(PIECE_TIME_S, self._check_reading, unread)

    async def start(self) -> None:
        try:
            await super().start()
        except ValueError as error:  # aiohttp's request constructor raises this.
            self._is_idle = True
            self._end(400, f"the request's target is not a URL: {shown(str(error))}")
        finally:
            self._is_serving = False
            self._release()

    async def finish_response(
        self,
        request: web.BaseRequest,
        resp: web.StreamResponse,
        start_time: float | None,
    ) -> tuple[web.StreamResponse, bool]:
        has_ended = request.content.is_eof()
        if not has_ended:
            resp.force_close()  # the rest of the body is discarded for LINGER_S
        self.expect(MAX_PIPELINED_BYTES if has_ended else math.inf)
        finished = await super().finish_response(request, resp, start_time)
        if has_ended:
            self.expect(MAX_HEAD_BYTES, is_idle=True)
        return finished

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Reject a malformed request without logging; log only internal errors."""
        if status < 500:
            self._is_malformed = self._is_idle = True
            reason = shown((message or "").partition("\n")[0])
            self._end(status, f"this is not valid HTTP: {reason}")
        elif not isinstance(exc, ConnectionError):
            logger.error("a %s request failed", request.method, exc_info=exc)
            self._is_idle = not request.writer.output_size
            self._end(500, "internal error; see the node's log", INTERNAL_ERROR)
        drop_frames(exc)
        # This stops aiohttp from sending a response of its own.
        raise ConnectionError("the connection is closed")


class BodyRefused(Exception):
    """A request's body is not accepted; `response` says why."""

    def __init__(self, response: web.Response) -> None:
        super().__init__(response.status)
        self.response = response


async def read_body(request: web.BaseRequest, gate: RequestGate, most: int) -> bytes:
    """Return the decompressed body, of at most `most` bytes. Raises BodyRefused.

    The body is counted in `gate.requests` as it grows. The caller releases it.
    """
    too_large = f"the body is larger than {most} bytes"
    if (request.content_length or 0) > most:
        raise BodyRefused(refusal(413, too_large))
    _answer_expectation(request)
    pieces: list[bytes] = []
    size = 0
    try:
        async for piece in _decoded(request, gate, most):
            if size + len(piece) > most:
                raise BodyRefused(refusal(413, too_large))
            if not gate.requests.resize(size, size + len(piece)):
                gate.refusals["request_memory"] += 1
                words = REFUSALS["request_memory"]
                raise BodyRefused(retry_later(error_answer(LIMIT_EXCEEDED, words)))
            pieces.append(piece)
            size += len(piece)
    except BaseException:
        gate.requests.resize(size, 0)
        pieces.clear()  # The traceback keeps this frame alive.
        raise
    cast("Connection", request.protocol).expect(MAX_PIPELINED_BYTES)
    return b"".join(pieces)


def _answer_expectation(request: web.BaseRequest) -> None:
    expected = request.headers.get("Expect")
    if expected is None or request.transport is None:
        return
    if expected.lower() != "100-continue":
        raise BodyRefused(refusal(417, "only 100-continue can be expected"))
    request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


async def _received(request: web.BaseRequest, most: int) -> AsyncIterator[bytes]:
    """Yield the body as it arrives."""
    content, loop = request.content, asyncio.get_running_loop()
    deadline_s = loop.time() + BODY_TIMEOUT_S
    try:
        while not content.is_eof():  # Most bodies arrive together with their headers.
            async with asyncio.timeout_at(deadline_s):
                piece = await content.readany()
            if content.total_bytes > most:
                raise BodyRefused(refusal(413, f"the body is larger than {most} bytes"))
            yield piece
        yield content.read_nowait()
    except TimeoutError:
        late = f"the body did not come within {BODY_TIMEOUT_S:g} s"
        raise BodyRefused(refusal(408, late)) from None
    except web.RequestPayloadError:
        raise BodyRefused(refusal(400, "the body is malformed")) from None


def _decoded(
    request: web.BaseRequest, gate: RequestGate, most: int
) -> AsyncIterator[bytes]:
    encoding = request.headers.get("Content-Encoding", "identity").lower()
    if encoding == "identity":
        return _received(request, most)
    if encoding not in ("gzip", "x-gzip", "deflate"):
        words = f"the encoding {shown(encoding)!r} is not supported; use gzip"
        raise BodyRefused(refusal(415, words))
    return _decompressed(_received(request, most), encoding == "deflate", gate)


async def _decompressed(
    pieces: AsyncIterator[bytes], is_deflate: bool, gate: RequestGate
) -> AsyncIterator[bytes]:
    stream, ticket = None, Ticket(Priority.POLL)
    try:
        async for piece in pieces:
            if stream is None and piece:
                # Some clients send deflate without its zlib header.
                is_raw = is_deflate and piece[0] & 15 != 8
                stream = zlib.decompressobj(RAW_DEFLATE if is_raw else GZIP_OR_ZLIB)
            rest = piece
            while stream is not None and not stream.eof:
                await gate.scheduler.proceed(ticket)
                if not (plain := stream.decompress(rest, PIECE_BYTES)):
                    break
                rest = stream.unconsumed_tail
                yield plain
    except zlib.error as error:
        raise BodyRefused(refusal(400, f"cannot decompress: {error}")) from None
    if stream is None or not stream.eof:
        raise BodyRefused(refusal(400, "the compressed body ends too early"))


async def send(
    request: web.BaseRequest, response: web.Response, gate: RequestGate
) -> web.StreamResponse:
    """Return the response that the handler hands to aiohttp. A large one is written
    here, and counted in `gate.responses` until the client has read it."""
    body = response.body
    if not isinstance(body, bytes) or len(body) < MIN_COMPRESSED_BYTES:
        return response
    held = len(body)
    gate.responses.held_bytes += held
    try:
        if _wants_gzip(request) and "Content-Encoding" not in response.headers:
            body = await asyncio.to_thread(gzip.compress, body, 1, mtime=0)
            response.body = body
            response.headers["Content-Encoding"] = "gzip"
        if len(body) <= SMALL_RESPONSE_BYTES or request.method == "HEAD":
            return response
        stream = web.StreamResponse(status=response.status, headers=response.headers)
        stream.content_length = len(body)
        await stream.prepare(request)
        for at in range(0, len(body), PIECE_BYTES):
            await stream.write(body[at : at + PIECE_BYTES])
            await asyncio.sleep(0)
        return stream
    finally:
        gate.responses.held_bytes -= held


def _wants_gzip(request: web.BaseRequest) -> bool:
    """Return whether to compress the response. Only browsers get gzip, because they may
    be on slow links, whereas it would only delay programs close to the node.
    """
    headers = request.headers
    return "Sec-Fetch-Mode" in headers and "gzip" in headers.get("Accept-Encoding", "")
