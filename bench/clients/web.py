"""The HTTP client of a user's workload, with cookies, forms and uploads.

All users share one pool of aiohttp connections, and each has a `ClientState` of its
own. Redirects and retries are left to the caller, which must know whether a write or
only the page after it has failed.
"""

import base64
import json
import mimetypes
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import aiohttp
import orjson
from yarl import URL

from chandlery.bench.clients.edges import CACHE_STATUS_HEADER, EdgeHitCounter
from chandlery.bench.clients.http import (
    KEEP_ALIVE_S,
    InFlightRequestLimiter,
    RequestFailed,
    _read_limited_body,
)
from chandlery.bench.errors import BenchError
from chandlery.common.http_connection import MAX_BODY_BYTES

FORM_CONTENT_TYPE = "application/x-www-form-urlencoded"
COOKIE_HOST = "service.test"
"""The name under which cookies are kept, because all entrances are one website."""


@dataclass(frozen=True, slots=True)
class Response:
    """A complete HTTP response."""

    status: int
    """The status code."""
    headers: Mapping[str, str] = field(repr=False)
    """The headers, whose names are case-insensitive."""
    path: str = field(repr=False)
    """The path and query that gave this response, after any redirects."""
    _body: bytes | None = field(repr=False)
    _charset: str = field(default="utf-8", repr=False)

    @property
    def content(self) -> bytes:
        """The body, of at most 64 MiB."""
        if self._body is None:
            raise BenchError(
                f"the response exceeds {MAX_BODY_BYTES >> 20} MiB; request it in pages"
            )
        return self._body

    @property
    def text(self) -> str:
        """The body as text."""
        try:
            return self.content.decode(self._charset, "replace")
        except LookupError:  # The server named an unknown character set.
            return self.content.decode(errors="replace")

    def json(self) -> Any:
        """Return the decoded body, with exact integers. Raises ValueError."""
        return json.loads(self.content)

    def _json_or_none(self) -> Any:
        try:
            return self.json() if self._body else None
        except ValueError:
            return None


@dataclass(frozen=True, slots=True)
class WebRequest:
    """An encoded request, which is the same whenever it is sent. `path` is relative to
    the service's URL, unless it comes from a redirect.
    """

    method: str
    path: str
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    body: bytes | None = field(default=None, repr=False)
    content_type: str = ""
    is_redirected: bool = False


class ClientState:
    """The headers and cookies of one user. It can be pickled."""

    def __init__(
        self, headers: Mapping[str, str] | None = None, cookies: Sequence[str] = ()
    ) -> None:
        self.headers = dict(headers or {})
        self._initial_cookies = cookies
        self._jar: aiohttp.CookieJar | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return ClientState, (self.headers, [c.OutputString() for c in self.jar])

    @property
    def jar(self) -> aiohttp.CookieJar:
        """The cookies, which are kept under COOKIE_HOST."""
        if self._jar is None:
            self._jar = aiohttp.CookieJar(quote_cookie=False)
            self._jar.update_cookies_from_headers(
                self._initial_cookies, _cookie_url("/")
            )
        return self._jar


def _cookie_url(path: str) -> URL:
    # Secure cookies are sent too, as if a proxy in front of the service had ended TLS.
    return URL.build(scheme="https", host=COOKIE_HOST, path=path, encoded=True)


class WebClient:
    """The connections to a service's entrances. `headers` go with every request."""

    def __init__(
        self,
        urls: Sequence[str],
        headers: Mapping[str, str],
        edge_hits: EdgeHitCounter | None = None,
    ) -> None:
        self._edge_hits = edge_hits or EdgeHitCounter()
        self._urls = [URL(url) for url in urls]
        self._headers = headers
        self.added_headers: Mapping[str, str] = {}
        """Further headers for every request, which replace those of the same name."""
        self._session: aiohttp.ClientSession | None = None
        self._limiter = InFlightRequestLimiter()

    async def close(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    async def send(
        self, request: WebRequest, state: ClientState, is_write: bool, entrance: int
    ) -> Response:
        """Send a request once. Raises RequestFailed if no complete response arrives."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_S),
                timeout=aiohttp.ClientTimeout(total=None),
                cookie_jar=aiohttp.DummyCookieJar(),
                headers={"User-Agent": "chandlery-bench"},
            )
        base = self._urls[entrance]
        prefix = "" if request.is_redirected else base.raw_path.rstrip("/")
        url = URL(f"{base.origin()}{prefix}{request.path}", encoded=True)
        await self._limiter.acquire(is_write)
        try:
            async with self._session.request(
                request.method,
                url,
                data=request.body,
                headers=self._merge_headers(request, state, base, url.raw_path),
                skip_auto_headers=() if request.body else ("Content-Type",),
                allow_redirects=False,
                middlewares=(_prevent_resend,) if is_write else (),
            ) as reply:
                body = await _read_limited_body(reply)
        except (aiohttp.ClientError, OSError) as error:
            raise _request_failed(error) from None
        finally:
            self._limiter.release()
        if entrance in self._edge_hits.entrances:
            self._edge_hits.record(reply.headers.get(CACHE_STATUS_HEADER))
        for name, received in reply.cookies.items():
            cookie = copy(received)
            cookie["domain"] = ""
            state.jar.update_cookies({name: cookie}, _cookie_url(url.raw_path))
        charset = reply.charset or "utf-8"
        return Response(reply.status, reply.headers, url.raw_path_qs, body, charset)

    def _merge_headers(
        self, request: WebRequest, state: ClientState, base: URL, path: str
    ) -> dict[str, str]:
        """Return each header once. The workload's own replace the automatic ones."""
        automatic = {}
        if request.content_type:
            automatic["Content-Type"] = request.content_type
        if base.user is not None:
            login = f"{base.user}:{base.password or ''}".encode()
            automatic["Authorization"] = "Basic " + base64.b64encode(login).decode()
        if len(state.jar) and (cookies := state.jar.filter_cookies(_cookie_url(path))):
            pairs = (f"{name}={cookie.coded_value}" for name, cookie in cookies.items())
            automatic["Cookie"] = "; ".join(pairs)
        layers = [
            automatic,
            self._headers,
            self.added_headers,
            state.headers,
            request.headers,
        ]
        by_name = {item[0].lower(): item for layer in layers for item in layer.items()}
        if request.content_type.startswith("multipart/"):
            # Only this value names the boundary between the parts.
            by_name["content-type"] = ("Content-Type", request.content_type)
        return dict(by_name.values())

    def redirect_path(self, response: Response, host: str = "") -> str | None:
        """Return the path that a redirect names, or None if it leaves the service.
        `host` is the workload's own `Host` header.
        """
        try:
            current = URL(f"{self._urls[0].origin()}{response.path}", encoded=True)
            target = current.join(URL(response.headers["Location"]))
            origins = [(url.scheme, url.host, url.port) for url in self._urls]
            is_own = (target.scheme, target.host, target.port) in origins
        except KeyError, ValueError:
            return None
        if is_own or (host and target.raw_authority == host):
            return target.raw_path_qs
        return None


async def _prevent_resend(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Hide a broken connection from aiohttp, which would resend a PUT or DELETE."""
    try:
        return await handler(request)
    except (aiohttp.ClientError, OSError) as error:
        raise _request_failed(error) from None


def _request_failed(error: Exception) -> RequestFailed:
    return RequestFailed(error, not isinstance(error, aiohttp.ClientConnectorError))


async def encode_body(
    document: object, data: Any, files: Mapping[str, Any] | None
) -> tuple[bytes | None, str]:
    """Return a request's body and its content type."""
    if document is not None:
        if data is not None or files:
            raise ValueError("a request has either json=, or data= and files=")
        return _encode_json(document), "application/json"
    if files:
        return await _encode_multipart(data or {}, files)
    if data is None:
        return None, ""
    if isinstance(data, str):
        return data.encode(), "text/plain; charset=utf-8"
    if isinstance(data, bytes | bytearray):
        return bytes(data), "application/octet-stream"
    return urlencode(_form_fields(data)).encode(), FORM_CONTENT_TYPE


def _encode_json(document: object) -> bytes:
    try:
        return orjson.dumps(document)
    except TypeError:
        # Only the standard library encodes integers beyond 64 bits, and only orjson
        # encodes dates, UUIDs and dataclasses.
        text = json.dumps(document, default=lambda v: orjson.loads(orjson.dumps(v)))
        return text.encode()


def _form_fields(data: Any) -> list[tuple[str, Any]]:
    """Return a form's fields. A list repeats its field, and None omits it."""
    return [
        (name, item)
        for name, value in (data.items() if isinstance(data, Mapping) else data)
        for item in (value if isinstance(value, list | tuple) else [value])
        if item is not None
    ]


async def _encode_multipart(data: Any, files: Mapping[str, Any]) -> tuple[bytes, str]:
    form = aiohttp.FormData(quote_fields=False)
    for name, value in _form_fields(data):
        form.add_field(name, str(value))
    for name, file in files.items():
        if not isinstance(file, tuple):
            file = (Path(getattr(file, "name", name)).name, file)
        filename, content, *declared = file
        if hasattr(content, "read"):
            content = content.read()
        if not isinstance(content, str | bytes):
            raise TypeError("a file is bytes, an open file or (name, content, type)")
        kind = declared[0] if declared else mimetypes.guess_type(filename)[0]
        form.add_field(name, content, filename=filename, content_type=kind)
    payload = form()
    return await payload.as_bytes(), payload.content_type
