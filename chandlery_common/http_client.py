"""The blocking HTTP client of the commands and the supervisors.

    response = fetch(parse_endpoint_url(text), body, timeout_s=10)

`user:password@` in a URL becomes an Authorization header (Basic, RFC 7617). Neither it
nor a token is forwarded on redirects.

A proxy from `http_proxy` or `https_proxy` cannot reach this machine's loopback
interface, and usually cannot reach private addresses. Such hosts are therefore
contacted directly, regardless of `no_proxy`.
"""

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPException, InvalidURL
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import ProxyHandler, Request, build_opener

from chandlery.common.endpoints import is_private_host

MAX_RESPONSE_BYTES = 16 * 1024 * 1024


class ResponseTooLargeError(OSError):
    """The body of a response exceeds the caller's limit."""


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    reason: str
    headers: Message
    body: bytes

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300


def fetch(
    url: str,
    body: bytes | None = None,
    *,
    timeout_s: float,
    max_bytes: int = MAX_RESPONSE_BYTES,
    method: str | None = None,
    headers: Mapping[str, str] | None = None,
    token: str | None = None,
    allow_proxy: bool = True,
) -> Response:
    """POST a JSON body, or GET if there is none, and return the response of any status.

    `token` is a bearer token. Raises OSError if no response of at most `max_bytes`
    arrives. Its message contains neither the URL nor a secret.
    """
    proxies = ProxyHandler(None if allow_proxy and not is_private_host(url) else {})
    try:
        request = _build_request(url, body, method, headers or {}, token)
        try:
            reply = build_opener(proxies).open(request, timeout=timeout_s)
        except HTTPError as error:
            reply = error
        with reply:
            data = reply.read(max_bytes + 1)
    except OSError as error:
        raise ConnectionError(str(getattr(error, "reason", None) or error)) from None
    except ValueError, InvalidURL:
        # These errors quote the URL's path or the header.
        raise ConnectionError("the URL or the token has an invalid character") from None
    except HTTPException as error:
        raise ConnectionError(f"invalid response: {type(error).__name__}") from None
    if len(data) > max_bytes:
        raise ResponseTooLargeError(f"the answer is larger than {max_bytes:,} bytes")
    return Response(reply.status, reply.reason, reply.headers, data)


def _build_request(
    url: str,
    body: bytes | None,
    method: str | None,
    headers: Mapping[str, str],
    token: str | None,
) -> Request:
    parts = urlsplit(url)
    request = Request(
        parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl(),
        body,
        {"Content-Type": "application/json", **headers},
        method=method,
    )
    if token:
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    elif parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        value = f"Basic {base64.b64encode(login.encode()).decode()}"
        request.add_unredirected_header("Authorization", value)
    return request
