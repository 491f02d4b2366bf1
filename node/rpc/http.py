"""HTTP/1.1 on the JSON-RPC port: requests and responses, and what limits them.

Names of header fields are in lower case. A field that comes twice is one, joined by a
comma (RFC 9110, section 5.3), so that a second Host is no name that anybody allowed.

Source: RFC 9112.
"""

import asyncio
import gzip
import logging
import time
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Protocol, cast
from urllib.parse import unquote, urlsplit

import httptools

from chandlery.node.rpc.errors import (
    INTERNAL_ERROR,
    INVALID_REQUEST,
    LIMIT_EXCEEDED,
    error_answer,
)
from chandlery.node.rpc.turns import ClientTurns, is_order, is_waiting, start

JSON = "application/json"
BODILESS = (204, 304)
PACKED = "Content-Encoding"
PACKING = 1
LARGE_BYTES = 16 * 1024
BRIEF_S = 1
"""After so many seconds, a client that was refused for lack of time may ask again."""


@dataclass(slots=True)
class Request:
    """A request; its body is added once it is there."""

    method: str
    target: str
    headers: Mapping[str, str]
    remote: str = ""
    body: bytes = b""

    @property
    def host(self) -> str:
        """The Host field."""
        return self.headers.get("host", "")

    @property
    def path(self) -> str:
        """Decoded, without the query."""
        return split_target(self.target)[0]

    @property
    def query(self) -> str:
        """As it came, without the question mark."""
        return split_target(self.target)[1]

    @property
    def wants_websocket(self) -> bool:
        """True for the request that opens one."""
        wish = self.headers.get("upgrade")
        return wish is not None and wish.lower() == "websocket" and self.method == "GET"


@dataclass(slots=True)
class Response:
    """A response. One that `closes` ends the connection."""

    body: bytes = b""
    status: int = 200
    content_type: str = JSON
    headers: dict[str, str] = field(default_factory=dict)
    closes: bool = False


def refusal(status: int, message: str, code: int = INVALID_REQUEST) -> Response:
    """The response to something that is not a valid request."""
    return Response(error_answer(code, message), status)


def come_back(status: int, body: bytes) -> Response:
    """The response to what may be asked again in a moment."""
    return Response(body, status, headers={"Retry-After": str(BRIEF_S)})


@lru_cache(64)
def split_target(target: str) -> tuple[str, str]:
    """Path and query of a request's first line."""
    if not target.startswith("/"):  # as proxies are asked
        parts = urlsplit(target)
        return unquote(parts.path) or "/", parts.query
    path, _, query = target.partition("?")
    return (unquote(path) if "%" in path else path), query


def pack(request: Request, response: Response) -> None:
    """Compress what is large, for browsers alone: these may be far away, while programs
    beside the node would only lose time. Proofs share most of their bytes."""
    if len(response.body) < LARGE_BYTES or PACKED in response.headers:
        return
    asked = request.headers
    if "sec-fetch-mode" in asked and "gzip" in asked.get("accept-encoding", ""):
        response.body = gzip.compress(response.body, PACKING, mtime=0)
        response.headers[PACKED] = "gzip"


def encode(response: Response, connection: str = "", has_body: bool = True) -> bytes:
    """The bytes of a response; `connection` is the field of that name. To HEAD, it has
    no body."""
    status, body = response.status, response.body
    head = _opening(status, response.content_type, int(time.time()))
    if status not in BODILESS:
        head += f"Content-Length: {len(body)}\r\n"
    for name, value in response.headers.items():
        head += f"{name}: {value}\r\n"
    if connection:
        head += f"Connection: {connection}\r\n"
    raw = (head + "\r\n").encode("latin-1", "replace")
    return raw + body if has_body else raw


@lru_cache(64)
def _opening(status: int, content_type: str, now_s: int) -> str:
    """How responses begin for a second."""
    kind = "" if status in BODILESS else f"Content-Type: {content_type}\r\n"
    date = formatdate(now_s, usegmt=True)
    phrase = HTTPStatus(status).phrase
    return f"HTTP/1.1 {status} {phrase}\r\nDate: {date}\r\nVary: Origin\r\n{kind}"


SMALL_REQUEST_BYTES = 16_384
MAX_REQUESTS_BYTES = 64_000_000


class PendingRequests:
    """Limits the memory of requests that are being received or answered; `held_bytes`
    is the current total.

    Many connections could each send a large request slowly, or request something slow,
    and together use gigabytes. So the part of each request above SMALL_REQUEST_BYTES is
    counted until it is answered, and beyond MAX_REQUESTS_BYTES further ones are
    refused. Small requests are always allowed, and so is a single large one.
    """

    def __init__(self) -> None:
        self.held_bytes = 0

    def fits(self, size: int, counted: int = 0) -> bool:
        """True if there is room for a request of this size, of which `counted` bytes
        have begun already."""
        more = _counted(size) - _counted(counted)
        others = self.held_bytes - _counted(counted)
        return not (more and others) or self.held_bytes + more <= MAX_REQUESTS_BYTES

    def begin(self, size: int) -> None:
        """So many bytes are being received or answered; they are counted until
        `end`."""
        if size > SMALL_REQUEST_BYTES:
            self.held_bytes += size - SMALL_REQUEST_BYTES

    def end(self, size: int) -> None:
        """The request is answered or abandoned."""
        if size > SMALL_REQUEST_BYTES:
            self.held_bytes -= size - SMALL_REQUEST_BYTES


def _counted(size: int) -> int:
    return max(0, size - SMALL_REQUEST_BYTES)


SMALL_RESPONSE_BYTES = 65_536
MAX_UNREAD_BYTES = 128_000_000
PIECE_BYTES = 262_144
PIECE_TIME_S = 30.0
"""For a reader to take a piece."""
UNREAD = error_answer(LIMIT_EXCEEDED, "too many large answers are not read yet")


class UnreadResponses:
    """Limits the memory of responses that clients have not read yet; `held_bytes` is
    the current total of all connections.

    A client that requests much and reads slowly makes the node buffer it. So large
    responses are counted until they are read, and beyond MAX_UNREAD_BYTES clients are
    told to read first. A single response of any size is always allowed. HTTP clients
    must also keep reading.
    """

    def __init__(self) -> None:
        self.held_bytes = 0

    def fits(self, answer: bytes) -> bool:
        """True if there is room for the response."""
        is_small = len(answer) <= SMALL_RESPONSE_BYTES
        all_bytes = self.held_bytes + len(answer)
        return is_small or not self.held_bytes or all_bytes <= MAX_UNREAD_BYTES

    @contextmanager
    def _holding(self, count: int) -> Iterator[None]:
        self.held_bytes += count
        try:
            yield
        finally:
            self.held_bytes -= count

    async def send(self, answer: bytes, flow: "Flow") -> None:
        """Write a response piece by piece, as the client reads it. Raises
        ConnectionError if it does not."""
        with self._holding(len(answer)):
            for at in range(0, len(answer), PIECE_BYTES):
                flow.write(answer[at : at + PIECE_BYTES])
                await flow.drained(PIECE_TIME_S)


class Flow:
    """Writes to a connection, and tells when its client has read enough for more.

    The protocol of the connection passes `pause` and `resume` on to it.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self._room: asyncio.Event | None = None
        self.is_lost = False

    @property
    def is_full(self) -> bool:
        """True while the client has much to read."""
        return self._room is not None

    def write(self, data: bytes) -> None:
        """Send as soon as possible; nothing once the connection is gone."""
        if not self.is_lost:
            self.transport.write(data)

    async def drained(self, patience_s: float | None = None) -> None:
        """Wait until there is room. Raises ConnectionError if the connection ends, as
        it does when nothing is read for so long."""
        if self._room is not None:
            try:
                async with asyncio.timeout(patience_s):
                    await self._room.wait()
            except TimeoutError:
                self.transport.abort()
                raise ConnectionResetError("the client does not read") from None
        if self.is_lost:
            raise ConnectionResetError("the connection is gone")

    def pause(self) -> None:
        """The client has to read first."""
        self._room = asyncio.Event()

    def resume(self) -> None:
        """There is room again."""
        if self._room is not None:
            self._room.set()
            self._room = None

    def lose(self) -> None:
        """The connection has ended."""
        self.is_lost = True
        self.resume()


BODY_TIMEOUT_S = 30.0
MAX_HEAD_BYTES = 16_384
SHORT_BYTES = 65_536
"""The rest of a refused body is read, if it is no longer than this, so that the
connection can be kept."""
END = b"\r\n\r\n"
MAX_KNOWN = 512
MAX_KNOWN_BYTES = 2_048
UNUSUAL = ("connection", "content-encoding", "expect", "transfer-encoding", "upgrade")
"""Fields that change how a request is read."""
GZIP_OR_ZLIB, RAW = 47, -15
"""What zlib is to expect."""
NO_ROOM = error_answer(LIMIT_EXCEEDED, "too many large requests at a time")


class HeadTooLarge(Exception):
    """More than MAX_HEAD_BYTES."""

    def __init__(self) -> None:
        super().__init__(f"more than {MAX_HEAD_BYTES} bytes before the body")


@dataclass(frozen=True, slots=True)
class RequestHead:
    """What comes before a body, and how long that is."""

    method: str
    target: str
    fields: Mapping[str, str]
    length: int


class KnownHeads(dict[bytes, RequestHead]):
    """Heads of ordinary small requests, as they were sent, at most MAX_KNOWN."""

    def learn(self, sent: bytes, request: Request) -> None:
        """Remember a head that came in one piece with its body and nothing else."""
        fields = request.headers
        end = sent.find(END) + len(END)
        length = int(fields.get("content-length", "0"))
        is_small = (
            length <= SMALL_REQUEST_BYTES
        )  # others have to be counted as they come
        is_ordinary = is_small and fields.keys().isdisjoint(UNUSUAL)
        if is_ordinary and end + length == len(sent) and end <= MAX_KNOWN_BYTES:
            if len(self) >= MAX_KNOWN:
                self.clear()
            head = RequestHead(request.method, request.target, fields, length)
            self[sent[:end]] = head


class Limits(Protocol):
    """What a site sets for requests that arrive."""

    heads: KnownHeads
    bodies: PendingRequests
    max_body_bytes: int

    def refuse(self, request: Request) -> Response | None:
        """Whether its head alone is reason to refuse it."""
        ...


class Receiver(Protocol):
    """Who is told of requests."""

    def on_request(
        self, request: Request, refused: Response | None, keeps: bool
    ) -> None:
        """A whole one, counted in `bodies` from now on. `keeps`: others may follow."""
        ...

    def on_broken(self, request: Request, refused: Response) -> None:
        """One that is not read to its end; nothing can follow."""
        ...

    def on_expected(self) -> None:
        """The client waits for leave to send the body."""
        ...

    def on_websocket(self, rest: bytes) -> None:
        """The last request wants to open one; what follows belongs to it."""
        ...


class RequestReader:
    """Reads the requests of one connection, parsed by httptools (llhttp).

        reader = RequestReader(site, remote, connection)
        reader.feed(data)  # calls connection.on_request for each whole request

    Requests may come in pieces, chunked, compressed or after `Expect: 100-continue`.
    What is not HTTP, too large or too slow is refused as soon as that is known
    (`on_broken`). Clients repeat themselves: a head that was read before, on whichever
    connection, is not parsed again (`KnownHeads`).

    Source: RFC 9112.
    """

    def __init__(self, limits: Limits, remote: str, receiver: Receiver) -> None:
        self._limits = limits
        self._remote = remote
        self._receiver = receiver
        self._parser = httptools.HttpRequestParser(self)
        self._timer: asyncio.TimerHandle | None = None
        self._target = b""
        self._fields: dict[str, str] = {}
        self._head_bytes = 0
        self._request: Request | None = None
        self._refusal: Response | None = None
        self._pieces: list[bytes] = []
        self._size = 0
        self._alone = b""
        """What came in one piece, from the beginning of a request on."""

    @property
    def is_amid_body(self) -> bool:
        """True if the head of a request is there, and more is to come."""
        return self._request is not None

    def feed(self, data: bytes) -> None:
        """Bytes that have arrived."""
        if self._request is None and not self._head_bytes:
            end = data.find(END) + len(END)
            head = self._limits.heads.get(data[:end])
            if head is not None and len(data) == end + head.length:
                self._on_known(head, data[end:])
                return
            self._alone = data
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            self._on_upgrade(data[upgrade.args[0] :])
        except httptools.HttpParserCallbackError as error:
            if not isinstance(error.__context__, HeadTooLarge):
                raise
            self._break_off(refusal(431, str(error.__context__)))
        except httptools.HttpParserError as error:
            self._break_off(refusal(400, f"this is not HTTP: {error}"))
        else:
            if self._request is not None:
                self._on_part(self._request)
            elif self._head_bytes:
                self._on_part_of_head(len(data))
        finally:
            self._alone = b""

    def _on_known(self, head: RequestHead, body: bytes) -> None:
        request = Request(head.method, head.target, head.fields, self._remote, body)
        refused = self._limits.refuse(request)
        self._limits.bodies.begin(len(body))
        self._receiver.on_request(request, refused, keeps=True)

    def forget(self) -> None:
        """Drop what has arrived of a request."""
        if self._size:
            self._limits.bodies.end(self._size)
        self._request, self._pieces, self._size = None, [], 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def close(self) -> None:
        """Nothing more is fed. The parser holds this reader in a cycle, which must not
        hold the connection."""
        self.forget()
        del self._receiver

    def _break_off(self, refused: Response) -> None:
        request = self._request or Request("", "/", {})
        self.forget()
        self._receiver.on_broken(request, refused)

    def _on_part_of_head(self, size: int) -> None:
        """The parser tells of whole fields only."""
        self._head_bytes += size
        if self._head_bytes > 2 * MAX_HEAD_BYTES:
            self._break_off(refusal(431, str(HeadTooLarge())))

    def _on_part(self, request: Request) -> None:
        """More of the body is to come."""
        if self._refusal is not None:
            length = request.headers.get("content-length", "")
            is_short = length.isdecimal() and int(length[:9]) <= SHORT_BYTES
            if not is_short or "expect" in request.headers:
                self._break_off(self._refusal)
                return
        if self._timer is None:
            late = refusal(408, f"the body did not come within {BODY_TIMEOUT_S:g} s")
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(BODY_TIMEOUT_S, self._break_off, late)

    # Callbacks of the parser

    def on_message_begin(self) -> None:
        self._target, self._fields, self._head_bytes = b"", {}, 1

    def on_url(self, part: bytes) -> None:
        self._target += part
        self._head_bytes += len(part)
        if self._head_bytes > MAX_HEAD_BYTES:
            raise HeadTooLarge

    def on_header(self, name: bytes, value: bytes) -> None:
        self._head_bytes += len(name) + len(value) + 4
        if self._head_bytes > MAX_HEAD_BYTES:
            raise HeadTooLarge
        fields = self._fields
        key, text = name.decode("latin-1").lower(), value.decode("latin-1")
        fields[key] = f"{fields[key]}, {text}" if key in fields else text

    def on_headers_complete(self) -> None:
        method, fields = self._parser.get_method().decode(), self._fields
        target = self._target.decode("latin-1")
        self._request = request = Request(method, target, fields, self._remote)
        self._head_bytes = 0
        self._refusal = self._limits.refuse(request)
        if "expect" in fields and self._refusal is None:
            if fields["expect"].lower() == "100-continue":
                self._receiver.on_expected()
            else:
                self._refusal = refusal(417, "only 100-continue can be expected")

    def on_body(self, piece: bytes) -> None:
        if self._refusal is not None:
            return
        before, size = self._size, self._size + len(piece)
        bodies, most = self._limits.bodies, self._limits.max_body_bytes
        if size > most:
            self._refusal = _too_large(most)
        elif not bodies.fits(size, before):
            self._refusal = come_back(503, NO_ROOM)
        else:
            self._pieces.append(piece)
            self._size = size
            bodies.begin(size)
            bodies.end(before)

    def on_message_complete(self) -> None:
        request, refused = self._request, self._refusal
        assert request is not None
        if self._parser.should_upgrade() and not request.wants_websocket:
            return  # see _on_upgrade
        if refused is None:
            request.body = b"".join(self._pieces)
            if "content-encoding" in request.headers:
                refused = self._unpack(request)
        self.forget()
        self._limits.bodies.begin(len(request.body))
        keeps = self._parser.should_keep_alive()
        if keeps and refused is None and self._alone:
            self._limits.heads.learn(self._alone, request)
        self._receiver.on_request(request, refused, keeps)

    def _unpack(self, request: Request) -> Response | None:
        most = self._limits.max_body_bytes
        try:
            plain = _unpacked(request.body, request.headers["content-encoding"], most)
        except (zlib.error, ValueError) as error:
            return refusal(400, f"the body is not what its head says: {error}")
        if len(plain) > most:
            return _too_large(most)
        request.body = plain
        return None

    def _on_upgrade(self, rest: bytes) -> None:
        request = self._request
        if request is None:
            self._receiver.on_websocket(rest)
            return
        # Another protocol is not spoken here, which the client learns from an answer to
        # the request itself (RFC 9110, section 7.8): it is read again without the wish.
        self.forget()
        self._parser = httptools.HttpRequestParser(self)
        lines = [f"{request.method} {request.target} HTTP/1.1"]
        for name, value in request.headers.items():
            if name not in ("upgrade", "connection"):
                lines.append(f"{name}: {value}")
        self.feed("\r\n".join((*lines, "", "")).encode("latin-1") + rest)


def _too_large(most: int) -> Response:
    return refusal(413, f"the body is larger than {most} bytes")


def _unpacked(body: bytes, encoding: str, most: int) -> bytes:
    """No more than a byte above `most`. Raises ValueError and zlib.error."""
    if encoding.lower() == "identity":
        return body
    if encoding.lower() not in ("gzip", "x-gzip", "deflate"):
        raise ValueError(f"'{encoding[:20]}' is not understood here, but gzip is")
    # Some send deflate without the frame of zlib that belongs to it.
    is_raw = encoding.lower() == "deflate" and body[:1] and body[0] & 15 != 8
    unpacker = zlib.decompressobj(RAW if is_raw else GZIP_OR_ZLIB)
    plain = unpacker.decompress(body, most + 1)
    if not unpacker.eof and len(plain) <= most:
        raise ValueError("it ends too early")
    return plain


logger = logging.getLogger(__name__)

KEEPALIVE_S = 75.0
"""Also for the head of a request."""
LINGER_S = 5.0
MAX_PIPELINED = 64
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
BUSY = error_answer(LIMIT_EXCEEDED, "the node is busy: ask again in a second")


class Upgraded(Protocol):
    """What speaks on a connection after its upgrade."""

    def data_received(self, data: bytes) -> None: ...

    def connection_lost(self) -> None: ...


class Site(Limits, Protocol):
    """What is served on a port."""

    turns: ClientTurns
    answers: UnreadResponses
    connections: set["HttpConnection"]

    def at_once(self, request: Request) -> Response | None:
        """The response, if it is known already."""
        ...

    async def answer(self, request: Request) -> Response: ...

    def upgrade(self, request: Request, flow: Flow) -> Response | Upgraded:
        """Open a WebSocket, or refuse to."""
        ...

    def dress(self, request: Request, response: Response) -> None:
        """Add the fields that every response has."""
        ...


class HttpConnection(asyncio.Protocol):
    """One HTTP/1.1 connection of the JSON-RPC port.

    Requests are answered one at a time and in order, however they arrive, and in turns
    with those of all other connections (`turns`). Who is refused while it still sends
    has time to read why before the connection ends.

    Source: RFC 9112.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self._flow: Flow
        self._reader: RequestReader
        self._loop: asyncio.AbstractEventLoop
        """Asking for the running one is a system call before Python 3.12."""
        self._idle_since_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        # Whole requests, each with whether the connection is kept after it.
        self._waiting: deque[tuple[Request, Response | None, bool]] = deque()
        self._is_answering = False
        self._owes_continue = False
        self._is_deaf = False
        self._has_ended = False
        self._early: list[bytes] | None = None
        """What a client sends before its WebSocket is open."""
        self._upgraded: Upgraded | None = None
        self._sending: asyncio.Task[None] | None = None

    # Callbacks of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A TCP transport; uvloop's do not subclass asyncio's.
        self._flow = Flow(cast("asyncio.Transport", transport))
        peer = transport.get_extra_info("peername")
        remote = str(peer[0]) if isinstance(peer, tuple) else ""
        self._reader = RequestReader(self._site, remote, self)
        self._site.connections.add(self)
        self._loop = loop = asyncio.get_running_loop()
        self._idle_since_s = loop.time()
        self._timer = loop.call_later(KEEPALIVE_S, self._end_if_idle)

    def data_received(self, data: bytes) -> None:
        if self._upgraded is not None:
            self._upgraded.data_received(data)
        elif self._early is not None:
            self._early.append(data)
        elif not self._is_deaf:
            self._reader.feed(data)

    def eof_received(self) -> bool:
        """A client may send no more and still read, but not over TLS or WebSocket."""
        self._has_ended = True
        is_plain = self._flow.transport.get_extra_info("ssl_object") is None
        return is_plain and self._is_answering and self._upgraded is None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._site.connections.discard(self)
        self._flow.lose()
        self._reader.close()
        for request, _, _ in self._waiting:
            self._site.bodies.end(len(request.body))
        self._waiting.clear()
        if self._upgraded is not None:
            self._upgraded.connection_lost()

    def pause_writing(self) -> None:
        self._flow.pause()

    def resume_writing(self) -> None:
        self._flow.resume()

    # What the reader tells

    def on_request(
        self, request: Request, refused: Response | None, keeps: bool
    ) -> None:
        self._owes_continue = False
        self._waiting.append((request, refused, keeps))
        if not self._is_answering:
            self._await_turn()
        elif len(self._waiting) == MAX_PIPELINED:
            self._flow.transport.pause_reading()

    def on_broken(self, request: Request, refused: Response) -> None:
        self._is_deaf = True
        self.on_request(request, refused, keeps=False)

    def on_expected(self) -> None:
        if self._is_answering:
            self._owes_continue = True
        else:
            self._flow.write(CONTINUE)

    def on_websocket(self, rest: bytes) -> None:
        self._early = [rest]
        self._flow.transport.pause_reading()

    # Answering

    def _await_turn(self) -> None:
        self._is_answering = True
        request, refused, keeps = self._waiting[0]
        turns = self._site.turns
        orders, waits = is_order(request.body), is_waiting(request.body)
        if refused is None and not turns.has_room(orders, waits):
            self._waiting[0] = request, come_back(503, BUSY), keeps
        turns.add(self._take_turn, orders, waits)

    def _take_turn(self) -> None:
        if not self._waiting:  # the client has left
            return
        request, refused, keeps = self._waiting.popleft()
        if refused is None and request.wants_websocket:
            self._open_websocket(request)
            return
        found: Response | asyncio.Task[Response] | None
        try:
            found = refused or self._site.at_once(request)
            if found is None:
                found = start(self._site.answer(request))
        except Exception as error:
            found = _failed(request, error)
        if isinstance(found, Response):
            self._reply(request, found, keeps)
        else:
            found.add_done_callback(lambda done: self._on_answer(request, done, keeps))

    def _on_answer(
        self, request: Request, done: "asyncio.Task[Response]", keeps: bool
    ) -> None:
        if done.cancelled():  # the server stops
            self._site.bodies.end(len(request.body))
            self._flow.transport.abort()
            return
        error = done.exception()
        response = done.result() if error is None else _failed(request, error)
        self._reply(request, response, keeps)

    def _reply(self, request: Request, response: Response, keeps: bool) -> None:
        flow, site = self._flow, self._site
        site.bodies.end(len(request.body))
        if not site.answers.fits(response.body):
            response = come_back(503, UNREAD)
        site.dress(request, response)
        pack(request, response)
        keeps = keeps and not response.closes
        field = "" if keeps else "close"
        if keeps and request.headers.get("connection", "").lower() == "keep-alive":
            field = "keep-alive"  # HTTP/1.0 wants to hear it
        data = encode(response, field, request.method != "HEAD")
        if len(data) > SMALL_RESPONSE_BYTES or flow.is_full:
            self._sending = asyncio.create_task(self._send(data, keeps))
            return
        flow.write(data)
        self._go_on(keeps)

    async def _send(self, data: bytes, keeps: bool) -> None:
        try:
            await self._site.answers.send(data, self._flow)
        except ConnectionError:
            return
        self._go_on(keeps)

    def _go_on(self, keeps: bool) -> None:
        """An answer is sent: what comes next?"""
        if self._flow.is_lost:
            return
        if not keeps:
            self._end()
        elif self._waiting:
            if len(self._waiting) == MAX_PIPELINED - 1:
                self._flow.transport.resume_reading()
            self._await_turn()
        elif self._has_ended:
            self._flow.transport.close()
        else:
            self._is_answering = False
            self._idle_since_s = self._loop.time()
            if self._owes_continue:
                self._owes_continue = False
                self._flow.write(CONTINUE)

    def _end(self) -> None:
        """Who still sends may read the answer first: at once, closing would lose it."""
        transport = self._flow.transport
        if self._is_deaf and not self._has_ended and transport.can_write_eof():
            transport.write_eof()
            self._is_answering = False
            self._loop.call_later(LINGER_S, transport.abort)
        else:
            self._is_deaf = True
            transport.close()

    def _open_websocket(self, request: Request) -> None:
        found = self._site.upgrade(request, self._flow)
        early, self._early = self._early, None
        if early is not None:
            self._flow.transport.resume_reading()
        if isinstance(found, Response):
            self._is_deaf = True
            self._reply(request, found, keeps=False)
            return
        self._upgraded = found
        for data in early or ():
            found.data_received(data)

    def _end_if_idle(self) -> None:
        """Looks rarely, instead of setting a timer for each request."""
        if self._upgraded is not None:
            return
        loop, left_s = self._loop, KEEPALIVE_S
        if not (self._is_answering or self._reader.is_amid_body):
            left_s += self._idle_since_s - loop.time()
        if left_s <= 0:
            self._flow.transport.close()
        else:
            self._timer = loop.call_later(left_s, self._end_if_idle)

    def stop(self, at_once: bool) -> None:
        """The server stops: end the connection, if not at once then when it is idle."""
        if at_once:
            self._flow.transport.abort()
        elif not self._is_answering:
            self._flow.transport.close()


def _failed(request: Request, error: BaseException) -> Response:
    """A bug, which must not stop the node."""
    logger.error("%s %s failed", request.method, request.path, exc_info=error)
    words = "internal error; see the node's log"
    response = refusal(500, words, INTERNAL_ERROR)
    response.closes = True
    return response
