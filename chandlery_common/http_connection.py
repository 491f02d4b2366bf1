"""A keep-alive HTTP/1.1 client connection for load generators, based on httptools.

_, connection = await loop.create_connection(Connection, host, port)
response = await connection.exchange(request_bytes)
"""

import asyncio
import zlib
from functools import lru_cache
from typing import Any, NamedTuple, cast

import httptools

MAX_BODY_BYTES = 64 << 20
MAX_HEADER_BYTES = 64 << 10
# The `wbits` value that makes zlib accept both gzip and zlib headers.
GZIP_OR_ZLIB_WBITS = 47


class Response(NamedTuple):
    """A complete, decompressed response. `raw` is None if it exceeded the size
    limit."""

    status: int
    headers: dict[str, str]
    raw: bytes | None


class ConnectionLost(ConnectionError):
    """A connection closed before the response was complete. `has_response_started` is
    True if part of the response had arrived.
    """

    def __init__(self, message: str, has_response_started: bool) -> None:
        super().__init__(message)
        self.has_response_started = has_response_started


class Connection(asyncio.Protocol):
    """An HTTP connection to one server. `is_reusable` says whether it can be reused.

    A request either gets a complete response or fails with `ConnectionLost`. After an
    error or a cancelled request, the connection is closed and never reused. There is
    one request at a time, without pipelining. Source: RFC 9112.
    """

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport | None = None
        self._response_future: asyncio.Future[Response] | None = None
        self._has_response_started = False
        self._body_ends_at_close = False
        self._headers: dict[str, str] = {}
        self._header_byte_count = 0
        self._body_chunks: list[bytes] = []
        self._body_byte_count = 0
        self.is_reusable = False
        self.idle_since_s = 0.0

    @property
    def is_closed(self) -> bool:
        """Whether either side has closed the connection."""
        return self._transport is None or self._transport.is_closing()

    async def exchange(self, request: bytes) -> Response:
        """Send one request and return its response, or raise ConnectionLost. Cancelling
        the call closes the connection.
        """
        assert self._transport is not None, "a connection is made before it is used"
        waiter: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._response_future = waiter
        self._has_response_started = self.is_reusable = False
        self._transport.write(request)
        try:
            return await waiter
        # Never reuse the connection after a cancellation, even if the response has
        # arrived.
        except BaseException:
            self.is_reusable = False
            raise
        finally:
            self._response_future = None
            if not self.is_reusable:
                self.close()

    def close(self) -> None:
        """Close the connection."""
        self.is_reusable = False
        if self._transport is not None:
            self._transport.abort()

    # Callbacks of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use `cast` rather than `isinstance`, because uvloop's transports do not
        # subclass asyncio's.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._response_future is None:
            self.close()  # The server sent data although no request is pending.
            return
        self.is_reusable = False
        self._has_response_started = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail_pending_request(f"not HTTP: {error}")

    def eof_received(self) -> bool:
        return False  # False makes the event loop close the transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_reusable = False
        self._transport = None
        if self._has_response_started and self._body_ends_at_close:
            # A body without a length ends with the connection.
            self._complete_response()
        else:
            self._fail_pending_request(
                "the server closed the connection" if exc is None else str(exc)
            )

    # Callbacks of the parser

    def on_message_begin(self) -> None:
        self._headers = {}
        self._header_byte_count = 0
        self._body_ends_at_close = False
        self._body_chunks = []
        self._body_byte_count = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        self._header_byte_count += len(name) + len(value)
        if self._header_byte_count > MAX_HEADER_BYTES:
            self._fail_pending_request(f"more than {MAX_HEADER_BYTES} bytes of headers")
            return
        self._headers[_normalize_header_name(name)] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        headers = self._headers
        has_framing = "content-length" in headers or "transfer-encoding" in headers
        self._body_ends_at_close = (
            not has_framing and self._parser.get_status_code() >= 200
        )

    def on_body(self, body: bytes) -> None:
        self._body_byte_count += len(body)
        if self._body_byte_count <= MAX_BODY_BYTES:
            self._body_chunks.append(body)
        else:
            self._body_chunks.clear()

    def on_message_complete(self) -> None:
        # Ignore a 1xx response; the final response follows it.
        if self._parser.get_status_code() >= 200:
            self.is_reusable = bool(self._parser.should_keep_alive())
            self._complete_response()

    def _complete_response(self) -> None:
        waiter = self._response_future
        if waiter is None or waiter.done():
            return
        try:
            raw = self._decompressed_body()
        except zlib.error as error:
            self._fail_pending_request(
                f"not {self._headers.get('content-encoding')}: {error}"
            )
            return
        waiter.set_result(Response(self._parser.get_status_code(), self._headers, raw))

    def _decompressed_body(self) -> bytes | None:
        if self._body_byte_count > MAX_BODY_BYTES:
            return None
        raw = b"".join(self._body_chunks)
        if self._headers.get("content-encoding") not in ("gzip", "deflate") or not raw:
            return raw
        decompressor: Any = zlib.decompressobj(GZIP_OR_ZLIB_WBITS)
        body: bytes = decompressor.decompress(raw, MAX_BODY_BYTES + 1)
        return None if len(body) > MAX_BODY_BYTES else body

    def _fail_pending_request(self, message: str) -> None:
        self.is_reusable = False
        if self._response_future is not None and not self._response_future.done():
            self._response_future.set_exception(
                ConnectionLost(message, self._has_response_started)
            )


@lru_cache(maxsize=64)
def _normalize_header_name(name: bytes) -> str:
    return name.decode("latin-1").lower()
