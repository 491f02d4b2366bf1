"""The benchmark's HTTP client, whose errors say whether a request may have been sent.

A request whose connection was refused had no effect. If the connection broke after the
request was sent, the request may have had an effect. Reads have no effect and can be
repeated.
"""

import asyncio
import base64
import re
import ssl
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from itertools import cycle
from typing import Any, Protocol
from urllib.parse import unquote, urlsplit

import aiohttp
import orjson

from chandlery.bench.clients.interface import AttemptResult
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import RequestOutcome
from chandlery.common.http_connection import (
    MAX_BODY_BYTES,
    Connection,
    ConnectionLost,
    Response,
)
from chandlery.common.redaction import redact_url, redact_urls_in_text
from chandlery.common.rpc_limits import parse_retry_after_s

CONNECTIONS_MAX = 512
"""Maximum requests in flight of the benchmark's own work, such as setup and audit."""
IS_SIMULATED_CLIENT = ContextVar("is_simulated_client", default=False)
"""Whether the current task runs a client's session. Real clients have connections of
their own, so such a task never waits for the requests of others. A queue here would
shield the target from overload, and its timeouts would count against the target.
"""
SWITCH_TO_LIFO_AFTER_S = 0.5
# Maximum length of an error text. TLS errors are long and give their reason at the end.
ERROR_TEXT_LENGTH_MAX = 240
KEEP_ALIVE_S = 30.0
IDEMPOTENT_METHODS = {"GET", "HEAD", "PUT", "DELETE", "OPTIONS"}
INVALID_PATH_CHARACTER_PATTERN = re.compile(r"[^\x21-\x7e]")


@dataclass(frozen=True, slots=True)
class JsonResponse:
    """A complete HTTP response; `body` is None if it was not JSON."""

    status: int
    body: Any
    headers: dict[str, str]

    def header(self, name: str) -> str | None:
        """Return a header's value, or None. Case is ignored, as proxies change it."""
        name = name.lower()
        for candidate, value in self.headers.items():
            if candidate.lower() == name:
                return value
        return None

    @property
    def retry_after_s(self) -> float | None:
        """The `Retry-After` seconds of a 429 or 503 response, or None."""
        if self.status not in (429, 503):
            return None
        return parse_retry_after_s(self.header("Retry-After") or "")

    @property
    def error_reason(self) -> str:
        """The reason that the target gave for a refusal, or its status."""
        error = self.body.get("error") if isinstance(self.body, dict) else None
        reason = error.get("reason") if isinstance(error, dict) else None
        if isinstance(reason, str):
            return reason[:ERROR_TEXT_LENGTH_MAX]
        return f"http_{self.status}"


class RequestFailed(BenchError):
    """A request that got no complete response. `may_have_been_sent` is False if the
    target certainly received nothing.
    """

    def __init__(self, error: BaseException, sent: bool) -> None:
        message = redact_urls_in_text(f"{type(error).__name__}: {error}")
        super().__init__(message[:ERROR_TEXT_LENGTH_MAX])
        self.may_have_been_sent = sent

    def as_attempt_result(self, is_write: bool) -> AttemptResult:
        """Return the outcome of an attempt that failed with this error."""
        is_unknown = self.may_have_been_sent and is_write
        outcome = RequestOutcome.UNKNOWN if is_unknown else RequestOutcome.FAILED
        return AttemptResult(outcome, retryable=True, error=str(self))


class Transport(Protocol):
    """Sends single requests over keep-alive connections."""

    async def exchange(
        self, method: str, url: str, headers: dict[str, str], data: bytes | None
    ) -> Response:
        """Send one request. Raises RequestFailed if no complete response arrives."""

    async def close(self) -> None:
        """Close all connections."""


class AiohttpTransport:
    """The default HTTP transport, based on aiohttp. With `is_plain`, it follows no
    redirects and keeps no cookies, like the other transport.
    """

    def __init__(self, is_plain: bool = False) -> None:
        self._follows_redirects = not is_plain
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=30),
            timeout=aiohttp.ClientTimeout(total=None),
            auto_decompress=True,
            cookie_jar=aiohttp.DummyCookieJar() if is_plain else None,
        )

    async def exchange(
        self, method: str, url: str, headers: dict[str, str], data: bytes | None
    ) -> Response:
        """Send one request and return its response."""
        try:
            async with self._session.request(
                method,
                url,
                data=data,
                headers=headers,
                allow_redirects=self._follows_redirects,
            ) as response:
                raw = await _read_limited_body(response)
        except aiohttp.ClientConnectorError as error:
            raise RequestFailed(error, sent=False) from None
        except (aiohttp.ClientError, OSError) as error:
            raise RequestFailed(error, sent=True) from None
        return Response(response.status, dict(response.headers), raw)

    async def close(self) -> None:
        """Close all connections."""
        await self._session.close()


async def _read_limited_body(response: aiohttp.ClientResponse) -> bytes | None:
    """Read a response body. Stop and return None if it exceeds the size limit."""
    length = response.content_length
    if length is not None and length <= MAX_BODY_BYTES and not _is_compressed(response):
        return await response.read()
    chunks = []
    size = 0
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        size += len(chunk)
        if size > MAX_BODY_BYTES:
            response.close()
            return None
    return b"".join(chunks)


def _is_compressed(response: aiohttp.ClientResponse) -> bool:
    return "Content-Encoding" in response.headers


class NotConnected(ConnectionError):
    """No connection could be made, so the request was not sent."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A server, and the header lines common to all requests to it."""

    host: str
    port: int
    uses_tls: bool
    common_header_lines: str


class HttptoolsTransport:
    """An HTTP transport with keep-alive connections, based on httptools (llhttp). It
    behaves like aiohttp, but uses half the CPU time.

    An idempotent request (RFC 9110) is repeated once if a reused connection turns out
    to be closed before any of the response arrived. Redirects are not followed, because
    no benchmark target sends any.
    """

    def __init__(self) -> None:
        self._idle_connections: dict[Origin, list[Connection]] = {}
        self._busy_connections: set[Connection] = set()
        self._is_closed = False
        self._tls_context = ssl.create_default_context()

    async def exchange(
        self, method: str, url: str, headers: dict[str, str], data: bytes | None
    ) -> Response:
        """Send one request and return its response."""
        try:
            origin, target = split_url(url)
            request = encode_request(method, target, origin, headers, data)
            return await self._send_encoded_request(method, origin, request)
        except NotConnected as error:
            raise RequestFailed(error, sent=False) from None
        except OSError as error:
            raise RequestFailed(error, sent=True) from None

    async def _send_encoded_request(
        self, method: str, origin: Origin, request: bytes
    ) -> Response:
        idle_connection = self._take_idle_connection(origin)
        if idle_connection is not None:
            try:
                return await self._send_on_connection(idle_connection, origin, request)
            except ConnectionLost as error:
                if error.has_response_started or method not in IDEMPOTENT_METHODS:
                    raise
        return await self._send_on_connection(
            await self._connect(origin), origin, request
        )

    async def close(self) -> None:
        """Close every connection; requests in progress fail with ConnectionLost."""
        self._is_closed = True
        for connections in self._idle_connections.values():
            for connection in connections:
                connection.close()
        self._idle_connections.clear()
        for connection in list(self._busy_connections):
            connection.close()
        await asyncio.sleep(0)  # lets the loop close the sockets

    async def _send_on_connection(
        self, connection: Connection, origin: Origin, request: bytes
    ) -> Response:
        self._busy_connections.add(connection)
        try:
            response = await connection.exchange(request)
        finally:
            self._busy_connections.discard(connection)
        if connection.is_reusable:
            connection.idle_since_s = time.monotonic()
            self._idle_connections.setdefault(origin, []).append(connection)
        return response

    def _take_idle_connection(self, origin: Origin) -> Connection | None:
        """Take the most recently used open connection from the pool, if any."""
        connections = self._idle_connections.get(origin, [])
        while connections:
            connection = connections.pop()
            idle_s = time.monotonic() - connection.idle_since_s
            if connection.is_reusable and idle_s < KEEP_ALIVE_S:
                return connection
            connection.close()
        return None

    async def _connect(self, origin: Origin) -> Connection:
        loop = asyncio.get_running_loop()
        try:
            _, connection = await loop.create_connection(
                Connection,
                origin.host,
                origin.port,
                ssl=self._tls_context if origin.uses_tls else None,
            )
        except OSError as error:
            raise NotConnected(str(error)) from None
        if self._is_closed:
            connection.close()
            raise NotConnected("the client was closed")
        return connection


@lru_cache(maxsize=64)
def split_url(url: str) -> tuple[Origin, str]:
    """Split a URL into origin and request target, or raise NotConnected."""
    slash = url.find("/", len("https://"))
    base, target = (url, "/") if slash < 0 else (url[:slash], url[slash:])
    if INVALID_PATH_CHARACTER_PATTERN.search(target):
        raise NotConnected(f"{redact_url(base)}: a path must be percent-encoded")
    return _parse_origin(base), target


@lru_cache(maxsize=1024)
def _parse_origin(base: str) -> Origin:
    parts = urlsplit(base)
    secure = parts.scheme == "https"
    if parts.hostname is None or parts.scheme not in ("http", "https"):
        raise NotConnected(f"{redact_url(base)} is not an http:// or https:// URL")
    host_port = parts.netloc.rpartition("@")[2]
    head = (
        f"Host: {host_port}\r\nAccept: */*\r\nAccept-Encoding: gzip, deflate\r\n"
        "User-Agent: chandlery-bench\r\n"
    )
    if parts.username is not None:
        credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        encoded = base64.b64encode(credentials.encode()).decode()
        head += f"Authorization: Basic {encoded}\r\n"
    return Origin(parts.hostname, parts.port or (443 if secure else 80), secure, head)


def encode_request(
    method: str,
    target: str,
    origin: Origin,
    headers: dict[str, str],
    data: bytes | None,
) -> bytes:
    """Serialize one HTTP request."""
    lines = [f"{method} {target} HTTP/1.1\r\n{origin.common_header_lines}"]
    for name, value in headers.items():
        if "\r" in value or "\n" in value:
            raise NotConnected(f"the header {name} holds a line break")
        lines.append(f"{name}: {value}\r\n")
    if data is not None or method in ("POST", "PUT"):
        lines.append(f"Content-Length: {len(data or b'')}\r\n")
    lines.append("\r\n")
    return "".join(lines).encode("latin-1") + (data or b"")


TRANSPORTS: dict[str, Callable[[], Transport]] = {
    "aiohttp": AiohttpTransport,
    "httptools": HttptoolsTransport,
}


class InFlightRequestLimiter:
    """A semaphore that limits the requests in flight to CONNECTIONS_MAX. It does not
    apply to simulated clients (see IS_SIMULATED_CLIENT).

    Waiting requests are served oldest first. Once the oldest has waited
    SWITCH_TO_LIFO_AFTER_S, they are served newest first (adaptive LIFO).
    Otherwise, in a long queue, every request would be sent just before its timeout and
    would fail even on a fast target. Unlike in asyncio's Semaphore, cancelling a wait
    takes constant time. Writes are served before reads.
    """

    def __init__(self) -> None:
        self._free_slots = CONNECTIONS_MAX
        self._waiting_writes: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        self._waiting_reads: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        """The waiting requests, each with the time at which it was queued."""

    async def acquire(self, is_write: bool = False) -> None:
        """Wait until a request may be sent; `release` must follow."""
        if IS_SIMULATED_CLIENT.get():
            return
        if self._free_slots:
            self._free_slots -= 1
            return
        waiter = asyncio.get_running_loop().create_future()
        queue = self._waiting_writes if is_write else self._waiting_reads
        queue[waiter] = time.monotonic()
        try:
            await waiter
        except asyncio.CancelledError:
            queue.pop(waiter, None)
            # This request may have been granted a connection slot just before it was
            # cancelled. If so, release the slot.
            if not waiter.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Give a finished request's connection slot to the next waiting request, or
        free the slot if no request is waiting.
        """
        if IS_SIMULATED_CLIENT.get():
            return
        while queue := self._waiting_writes or self._waiting_reads:
            waited_s = time.monotonic() - next(iter(queue.values()))
            waiter, _ = queue.popitem(last=waited_s > SWITCH_TO_LIFO_AFTER_S)
            if not waiter.cancelled():
                waiter.set_result(None)
                return
        self._free_slots += 1


class HttpClient:
    """An HTTP client that uses the endpoints of one target in rotation.
    `transport_name` selects the HTTP library: "aiohttp" or "httptools". `headers` are
    sent with every request. With `ignores_redirects_and_cookies`, neither library
    follows redirects or keeps cookies.
    """

    def __init__(
        self,
        urls: list[str],
        transport_name: str = "aiohttp",
        headers: Mapping[str, str] | None = None,
        ignores_redirects_and_cookies: bool = False,
    ) -> None:
        self._ignores_redirects_and_cookies = ignores_redirects_and_cookies
        self._urls = cycle(urls)
        self._default_headers = dict(headers or {})
        self._transport_name = transport_name
        self._transport: Transport | None = None
        self._connection_limit = InFlightRequestLimiter()

    async def open(self) -> None:
        """Make the connection pool."""
        if self._ignores_redirects_and_cookies and self._transport_name == "aiohttp":
            self._transport = AiohttpTransport(is_plain=True)
        else:
            self._transport = TRANSPORTS[self._transport_name]()

    async def close(self) -> None:
        """Close the connection pool."""
        transport = self._transport
        self._transport = None
        if transport is not None:
            await transport.close()

    async def request(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        is_write: bool = False,
        expected_key: bytes = b"",
    ) -> JsonResponse:
        """Send one request. Raises RequestFailed if no complete response arrives.

        `expected_key` is a quoted JSON key, for callers that need only know that a
        large document arrived. A successful response that has the braces of an object
        and contains this key is not decoded, and its `body` is {}. The `body` of a
        successful response without them is None.
        """
        transport = self._transport
        assert transport is not None, "open() comes first"
        url = path if path.startswith("http") else next(self._urls) + path
        data = None if body is None else orjson.dumps(body)
        all_headers = (
            {**self._default_headers, **headers}
            if headers
            else self._default_headers.copy()
        )
        if data is not None:
            all_headers["Content-Type"] = "application/json"
        await self._connection_limit.acquire(is_write)
        try:
            if transport is not self._transport:
                raise RequestFailed(NotConnected("the client was closed"), sent=False)
            status, response_headers, raw = await transport.exchange(
                method, url, all_headers, data
            )
        finally:
            self._connection_limit.release()
        if expected_key and status < 300:
            return JsonResponse(
                status,
                {} if _is_json_object_with_key(raw, expected_key) else None,
                response_headers,
            )
        return JsonResponse(status, _parse_json(raw), response_headers)


def _is_json_object_with_key(raw: bytes | None, key: bytes) -> bool:
    text = (raw or b"").strip()
    return text[:1] == b"{" and text[-1:] == b"}" and key in text


def _parse_json(raw: bytes | None) -> Any:
    if not raw:
        return None
    try:
        return orjson.loads(raw)
    except orjson.JSONDecodeError:
        return None
