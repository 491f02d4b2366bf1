"""Answers `GET /api/catalogue` from encoded bytes, without entering aiohttp.

Most requests to a shop read its catalogue, and aiohttp's tasks and request objects cost
several times as much as sending the bytes. A node of the chain serves its cached
responses in the same way.

`Connection` sits between the socket and aiohttp. It answers a request itself only if
the request is plain, arrives in one piece, and no earlier request on the connection is
unanswered. Everything else, including every error, is aiohttp's, so the two paths
differ only in cost.
"""

import asyncio
import re
import time
from collections.abc import Callable
from email.utils import formatdate
from functools import lru_cache
from typing import NamedTuple, cast

import httptools
from aiohttp import web
from aiohttp.abc import AbstractAccessLogger

from chandlery.central_baseline.db.database import STALE_S
from chandlery.central_baseline.web.catalogue import headers_of, reader_for
from chandlery.central_baseline.web.services import (
    REQUEST_ID,
    WRITTEN,
    WRITTEN_COOKIE,
    Services,
    new_request_id,
)

ROUTE = "/api/catalogue"
KEEP_ALIVE_S = 75.0
"""A connection without a request or response in one such period is closed."""
MAX_WAITING = 1024
"""Maximum number of connections that wait here for a new copy of the catalogue."""
MAX_WAIT_S = 0.5
"""Seconds before waiting requests go to aiohttp, which handles outages."""
MAX_HEAD_BYTES = 4096

_REQUEST_LINE = f"GET {ROUTE} HTTP/1.1\r\n".encode()
_FIELDS = re.compile(r"(?:[a-z0-9-]+:[\x20-\x7e]*\r\n)+\r\n")
_WRITTEN = re.compile(rf"(?:{WRITTEN.lower()}: *|\b{WRITTEN_COOKIE}=\"?)([0-9]+)")
_NEEDS_AIOHTTP = {
    *("content-length", "content-encoding", "transfer-encoding", "upgrade", "expect"),
    *("origin", REQUEST_ID.lower()),
}


class PlainRead(NamedTuple):
    """The parts of a plain request that decide its response."""

    etag: str | None
    written_s: float  # the client's last write, in seconds since the epoch


@lru_cache(256)
def plain_read(data: bytes) -> PlainRead | None:
    """Parse a request for the catalogue; None unless `data` is exactly one request that
    needs nothing from aiohttp."""
    original = data[len(_REQUEST_LINE) :].decode("latin-1")
    text = original.lower()
    if not _FIELDS.fullmatch(text):
        return None
    lines = [line.partition(":") for line in text.split("\r\n")[:-2]]
    fields = {name: value.strip() for name, _, value in lines}
    etag = fields.get("if-none-match")
    is_plain = (
        len(fields) == len(lines)
        and "host" in fields
        and fields.keys().isdisjoint(_NEEDS_AIOHTTP)
        and fields.get("connection", "keep-alive") == "keep-alive"
        and (etag is None or (re.fullmatch(r'"\w+"', etag) and etag in original))
    )
    written_ms = max(map(float, _WRITTEN.findall(text)), default=0.0)
    return PlainRead(etag, written_ms / 1000) if is_plain else None


@lru_cache(8)
def _head(document: bytes, status: int, now_s: int) -> bytes:
    """The start of a response, up to the value of its request id."""
    fields = {**headers_of(document), "Date": formatdate(now_s, usegmt=True)}
    if status == 200:
        fields["Content-Length"] = str(len(document))
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    phrase = "OK" if status == 200 else "Not Modified"
    return f"HTTP/1.1 {status} {phrase}\r\n{lines}{REQUEST_ID}: ".encode()


class FastPath:
    """A protocol factory for a listener, around that of an aiohttp runner.

    The runner needs `access_log_class=ResponseCounter`, and must leave closing idle
    connections to this class, because it does not see every request.
    """

    def __init__(
        self, services: Services, aiohttp: Callable[[], asyncio.Protocol]
    ) -> None:
        self._services = services
        self._aiohttp = aiohttp
        self._waiting: list[Connection] = []
        self._refresh: asyncio.Task[None] | None = None

    def __call__(self) -> "Connection":
        return Connection(self, self._aiohttp())

    def accept(self, connection: "Connection", read: PlainRead) -> bool:
        """Answer now or after a refresh; False if aiohttp has to answer."""
        services = self._services
        has_written = time.time() - read.written_s < STALE_S
        if has_written or services.draining or services.settings.log_reads:
            return False
        document = services.catalogue.current(reader_for(services))
        if document is not None:
            connection.respond(self._response(document, read, 0.0))
            return True
        if len(self._waiting) >= MAX_WAITING:
            return False
        self._waiting.append(connection)
        if self._refresh is None:
            self._refresh = asyncio.create_task(self._answer_waiting())
        return True

    async def _answer_waiting(self) -> None:
        services, document = self._services, None
        began = time.perf_counter()
        try:
            document = await services.catalogue.refreshed(
                reader_for(services), MAX_WAIT_S
            )
        finally:
            waiting, self._waiting, self._refresh = self._waiting, [], None
            seconds = time.perf_counter() - began
            for connection in waiting:
                if document is None:
                    connection.hand_over()
                elif (read := connection.waiting_read) is not None:
                    connection.respond(self._response(document, read, seconds))

    def _response(self, document: bytes, read: PlainRead, seconds: float) -> bytes:
        is_known = read.etag is not None and read.etag == headers_of(document)["ETag"]
        status, body = (304, b"") if is_known else (200, document)
        self._services.metrics.count("GET", ROUTE, status, seconds)
        head = _head(document, status, int(time.time()))
        return b"".join((head, new_request_id().encode(), b"\r\n\r\n", body))


class Connection(asyncio.Protocol):
    """One client's connection. It follows the framing of what it passes to aiohttp, so
    that it never takes a part of another request for a request of its own."""

    def __init__(self, fast_path: FastPath, aiohttp: asyncio.Protocol) -> None:
        self._fast_path = fast_path
        self._aiohttp = aiohttp
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(
            self
        )
        self._is_amid_request = False
        self._unanswered = 0  # requests that aiohttp has
        self._is_full = False  # the client does not read its responses
        self._held = b""  # a request that waits for the catalogue
        self._was_active = False  # since the last idle check
        self._transport: asyncio.Transport
        self._idle_check: asyncio.TimerHandle

    @property
    def waiting_read(self) -> PlainRead | None:
        """The request that waits for the catalogue, if it is still this class's."""
        return plain_read(self._held) if self._held else None

    def respond(self, response: bytes) -> None:
        """Answer the held request."""
        self._held, self._was_active = b"", True
        if not self._transport.is_closing():
            self._transport.write(response)

    def hand_over(self) -> None:
        """Pass the held request, if there is one, to aiohttp."""
        held, self._held = self._held, b""
        if held:
            self._forward(held)

    def on_response(self) -> None:
        """aiohttp has written a complete response."""
        self._unanswered -= 1
        self._was_active = True

    def _forward(self, data: bytes) -> None:
        if self._parser is not None:
            try:
                self._parser.feed_data(data)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade):
                self._parser = None  # the framing is unknown from here on
        self._aiohttp.data_received(data)

    def _close_if_idle(self) -> None:
        is_working = self._held or self._unanswered > int(self._is_amid_request)
        if not (self._was_active or is_working):
            self._transport.close()
            return
        self._was_active = False
        loop = asyncio.get_running_loop()
        self._idle_check = loop.call_later(KEEP_ALIVE_S, self._close_if_idle)

    # Callbacks of the parser

    def on_message_begin(self) -> None:
        self._is_amid_request = True
        self._unanswered += 1

    def on_headers_complete(self) -> None:
        self._was_active = True

    def on_message_complete(self) -> None:
        self._is_amid_request = False

    # Callbacks of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        loop = asyncio.get_running_loop()
        self._idle_check = loop.call_later(KEEP_ALIVE_S, self._close_if_idle)
        self._aiohttp.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self.hand_over()  # responses keep the order of pipelined requests
        is_busy = self._unanswered or self._is_amid_request or self._is_full
        if (
            not is_busy
            and self._parser is not None
            and data.startswith(_REQUEST_LINE)
            and len(data) <= MAX_HEAD_BYTES
            and (read := plain_read(data)) is not None
        ):
            self._held = data
            if not self._fast_path.accept(self, read):
                self.hand_over()
        else:
            self._forward(data)

    def eof_received(self) -> bool | None:
        return self._aiohttp.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._held, self._parser = b"", None
        self._idle_check.cancel()
        self._aiohttp.connection_lost(error)

    def pause_writing(self) -> None:
        self._is_full = True
        self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        self._is_full = False
        self._aiohttp.resume_writing()


class ResponseCounter(AbstractAccessLogger):
    """Uses aiohttp's hook for access logs to learn that a response is complete."""

    def log(
        self, request: web.BaseRequest, response: web.StreamResponse, time: float
    ) -> None:
        transport = request.transport
        connection = transport.get_protocol() if transport is not None else None
        if isinstance(connection, Connection):
            connection.on_response()
