"""The HTTP messages of the JSON-RPC port. `connection.py` reads and writes them.

httptools parses the head of a request, and the framing of a chunked body. An HTTP error
has a JSON-RPC error as its body.
"""

import asyncio
import time
import zlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import unquote

import httptools

from chandlery.node.rpc.errors import INVALID_REQUEST, encode_error_response
from chandlery.node.rpc.params import truncate_for_error

JSON_CONTENT_TYPE = "application/json"
HEADER_ENCODING = "latin-1"
"""Headers are bytes. This encoding maps each byte to one character."""
SINGLE_HEADERS = frozenset({"authorization", "content-type", "host", "origin"})
"""The access checks read these headers. A request must not repeat them, because a proxy
might then read another value than the node.
"""
END_OF_HEAD = b"\r\n\r\n"
MAX_HEAD_BYTES = 16_384
"""Maximum total size of the request line and the headers."""
SMALL_HEAD_BYTES, HEAD_CACHE_SIZE = 1_024, 256
"""Small heads are cached, because a client's requests mostly repeat a few of them."""
BODY_CHUNK_BYTES = 262_144
"""Chunk size for decompressing and writing bodies. Other work runs between chunks."""
MAX_LINES_PARSED_AT_ONCE = 256
"""Other work also runs after this many lines of a chunked body."""
GZIP_OR_ZLIB_WBITS, RAW_DEFLATE_WBITS = 47, -15
"""Values of zlib's `wbits` argument: detect a gzip or zlib header automatically, or
expect deflate data without a header.
"""
STATUS_LINES = {s.value: f"HTTP/1.1 {s.value} {s.phrase}\r\n" for s in HTTPStatus}
STATUSES_WITHOUT_BODY = (204, 304)


@dataclass(slots=True)
class HttpResponse:
    """A response without the headers that depend on its connection."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)

    def encode_head(self) -> bytes:
        """Return the status line and the headers."""
        head = f"{STATUS_LINES[self.status]}Date: {_format_date(int(time.time()))}\r\n"
        for name, value in self.headers.items():
            head += f"{name}: {value}\r\n"
        if self.status not in STATUSES_WITHOUT_BODY:
            head += f"Content-Length: {len(self.body)}\r\n"
        return f"{head}\r\n".encode()


@lru_cache(1)
def _format_date(unix_s: int) -> str:
    return formatdate(unix_s, usegmt=True)


def json_response(body: bytes, status: int = 200) -> HttpResponse:
    """Return a response with an encoded JSON body."""
    return HttpResponse(status, body, {"Content-Type": JSON_CONTENT_TYPE})


def text_response(text: str, status: int = 200) -> HttpResponse:
    """Return a response with one line of plain text."""
    headers = {"Content-Type": "text/plain; charset=utf-8"}
    return HttpResponse(status, f"{text}\n".encode(), headers)


def error_response(
    status: int, message: str, code: int = INVALID_REQUEST
) -> HttpResponse:
    """Return an HTTP error whose body is a JSON-RPC error with a null id."""
    return json_response(encode_error_response(code, message), status)


def retry_later_response(body: bytes, after_s: int = 1) -> HttpResponse:
    """Return an HTTP 429 response that asks the client to retry after `after_s`
    seconds. The ethers library retries on no other status.
    """
    response = json_response(body, 429)
    # The leading zero is for the ethers library (utils/fetch.ts). It misreads a plain
    # number as milliseconds and would use up its retries immediately. With a leading
    # zero, it ignores the value and backs off exponentially.
    response.headers["Retry-After"] = f"0{after_s}"
    return response


class RequestRejectedError(Exception):
    """A request is malformed or exceeds a limit. `response` is the error to send."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(response.status)
        self.response = response


def rejection(status: int, message: str) -> RequestRejectedError:
    """Return the exception that answers a request with an HTTP error."""
    return RequestRejectedError(error_response(status, message))


def _malformed(reason: object) -> RequestRejectedError:
    return rejection(400, f"this is not valid HTTP: {truncate_for_error(str(reason))}")


class HttpRequest(NamedTuple):
    """The head of a request. The names in `headers` are in lower case, and the values
    of a repeated header are joined by commas.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    is_http_1_0: bool
    keep_alive: bool
    content_length: int | None
    """The size of the body, or None if it is chunked."""


class _HeadFields:
    """Collects what httptools finds in a head. The parser refers to this object, which
    must not refer back, because a node rarely collects reference cycles.
    """

    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[str, str] = {}
        self.repeated_name = ""
        self.is_complete = False

    def on_url(self, part: bytes) -> None:
        self.target += part

    def on_header(self, raw_name: bytes, raw_value: bytes) -> None:
        name = raw_name.lower().decode(HEADER_ENCODING)
        value = raw_value.rstrip(b" \t").decode(HEADER_ENCODING)
        if name in self.headers:
            value = f"{self.headers[name]}, {value}"
            if name in SINGLE_HEADERS:
                self.repeated_name = name
        self.headers[name] = value

    def on_headers_complete(self) -> None:
        self.is_complete = True


def _feed_head(fields: _HeadFields, data: bytes) -> httptools.HttpRequestParser:
    parser = httptools.HttpRequestParser(fields)
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:
        pass  # Only a WebSocket is accepted, and the server decides that.
    except httptools.HttpParserError as error:
        raise _malformed(error) from None
    return parser


def take_head(buffer: bytearray) -> HttpRequest | None:
    """Remove the next head from a buffer, or return None if it is incomplete. Raises
    RequestRejectedError.
    """
    if buffer.startswith((b"\r", b"\n")):  # Some clients end a body with a line break.
        buffer[:] = buffer.lstrip(b"\r\n")
    if (found := buffer.find(END_OF_HEAD, 0, MAX_HEAD_BYTES)) >= 0:
        head = bytes(buffer[: found + len(END_OF_HEAD)])
        del buffer[: len(head)]
        is_small = len(head) <= SMALL_HEAD_BYTES
        return _parse_small_head(head) if is_small else _parse_head(head)
    # Reject another protocol at once, because its client waits for an answer.
    _feed_head(_HeadFields(), bytes(buffer[:SMALL_HEAD_BYTES]))
    if len(buffer) >= MAX_HEAD_BYTES:
        raise rejection(431, f"more than {MAX_HEAD_BYTES} bytes before the body")
    return None


def _parse_head(head: bytes) -> HttpRequest:
    fields = _HeadFields()
    parser = _feed_head(fields, head)
    headers, version = fields.headers, parser.get_http_version()
    if not fields.is_complete or version not in ("1.1", "1.0"):
        raise _malformed("use HTTP/1.1")
    if fields.repeated_name:
        raise _malformed(f"the header {fields.repeated_name} is repeated")
    if version == "1.1" and "host" not in headers:
        raise _malformed("the header host is missing")
    # The parser has checked the length, and that the two headers do not conflict.
    length: int | None = int(headers.get("content-length", "").lstrip("0") or 0)
    if "transfer-encoding" in headers:
        if headers["transfer-encoding"].lower() != "chunked" or version == "1.0":
            raise _malformed("the only transfer encoding is HTTP/1.1's chunked")
        length = None
    options = headers.get("connection", "").lower()
    return HttpRequest(
        parser.get_method().decode(),
        *_split_target(fields.target),
        headers,
        is_http_1_0=version == "1.0",
        keep_alive="close" not in options
        and (version == "1.1" or "keep-alive" in options),
        content_length=length,
    )


_parse_small_head = lru_cache(HEAD_CACHE_SIZE)(_parse_head)


def _split_target(target: bytes) -> tuple[str, str]:
    """Return the decoded path and the raw query of a request's target."""
    if target == b"/":
        return "/", ""
    try:
        url = httptools.parse_url(target)
    except httptools.HttpParserInvalidURLError:
        raise _malformed("the request's target is not a URL") from None
    path, query = url.path or b"/", url.query or b""
    return unquote(path.decode(HEADER_ENCODING)), query.decode(HEADER_ENCODING)


class _ChunkFields:
    """Collects what httptools finds in a chunked body. Trailers are ignored."""

    def __init__(self) -> None:
        self.content = bytearray()
        self.is_complete = False

    def on_body(self, part: bytes) -> None:
        self.content += part

    def on_message_complete(self) -> None:
        self.is_complete = True


class ChunkedBodyParser:
    """Removes the framing of one chunked body."""

    def __init__(self) -> None:
        self.fields = _ChunkFields()
        self._parser = httptools.HttpRequestParser(self.fields)
        # The request's own head would not do: httptools skips the body of a request
        # with an Upgrade header, such as Java's client sends.
        self._parser.feed_data(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n")

    def take_content(self, buffer: bytearray) -> bytes:
        """Remove some of the body's bytes from `buffer`, and return their content.
        Raises RequestRejectedError.
        """
        # httptools cannot stop at the end of a request, but that is the end of a line.
        for _ in range(MAX_LINES_PARSED_AT_ONCE):
            end = buffer.find(b"\n") + 1 or len(buffer)
            try:
                self._parser.feed_data(buffer[:end])
            except httptools.HttpParserError as error:
                raise _malformed(error) from None
            del buffer[:end]
            if not buffer or self.fields.is_complete:
                break
        content, self.fields.content = self.fields.content, bytearray()
        return bytes(content)


def decode_body(
    request: HttpRequest, chunks: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Undo the request's Content-Encoding. Raises RequestRejectedError."""
    encoding = request.headers.get("content-encoding", "identity").lower()
    if encoding == "identity":
        return chunks
    if encoding not in ("gzip", "x-gzip", "deflate"):
        name = truncate_for_error(encoding)
        raise rejection(415, f"the encoding {name!r} is not supported; use gzip")
    return _decompress(chunks, encoding == "deflate")


async def _decompress(
    chunks: AsyncIterator[bytes], is_deflate: bool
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
        raise rejection(400, f"cannot decompress: {error}") from None
    if stream is None or not stream.eof:
        raise rejection(400, "the compressed body ends too early")
