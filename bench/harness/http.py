"""The HTTP requests of a workload: their options, redirects and outcomes.

A status of 400 to 499 means that a request failed without an effect. After a status of
500 or more, or a broken connection, a write may have had an effect. Each step of a
redirect is a request of its own, so a form is not sent again if the next page fails.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from http import HTTPStatus
from types import MappingProxyType
from typing import Any
from urllib.parse import quote, urlencode

from chandlery.bench.clients.interface import AttemptResult, RequestError
from chandlery.bench.clients.web import ClientState, Response, WebRequest, encode_body
from chandlery.bench.results.samples import RequestOutcome
from chandlery.common.rpc_limits import parse_retry_after_s

SAFE_METHODS = ("GET", "HEAD", "OPTIONS")
RETRIED_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
REDIRECTS_AFTER_WRITE = (HTTPStatus.FOUND, HTTPStatus.SEE_OTHER)
REDIRECTS_OF_REQUEST = (HTTPStatus.TEMPORARY_REDIRECT, HTTPStatus.PERMANENT_REDIRECT)
REDIRECTS_MAX = 10
URL_SAFE_CHARACTERS = "%/?&=:@!$'()*+,;[]~"
BODY_TEXT_LENGTH_MAX = 200
HEADER_NAME_PATTERN = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
HEADER_VALUE_PATTERN = re.compile(r"[\t\x20-\x7e]*")
FIXED_SEGMENT_PATTERN = re.compile(r"\D{0,32}|v\d")
TITLE_PATTERN = re.compile(r"<title>([^<]*)", re.IGNORECASE)
EXPECTED_HEADERS_FORMAT = "a dictionary of ASCII strings without line breaks"
Headers = Mapping[str, str] | None
Params = Mapping[str, Any] | None
Expectation = int | Collection[int] | Callable[[Response], object] | None


def are_valid_headers(headers: object) -> bool:
    """Return whether these headers can be sent unchanged."""
    return isinstance(headers, Mapping) and all(
        isinstance(name, str)
        and isinstance(value, str)
        and HEADER_NAME_PATTERN.fullmatch(name)
        and HEADER_VALUE_PATTERN.fullmatch(value)
        for name, value in headers.items()
    )


def describe_route(request: WebRequest) -> str:
    """Return a request's method and path, without its query, ids and tokens."""
    segments = request.path.partition("?")[0].split("/")
    masked = (s if FIXED_SEGMENT_PATTERN.fullmatch(s) else "*" for s in segments)
    return f"{request.method} {'/'.join(masked)}"


@dataclass(frozen=True, slots=True)
class RequestRules:
    """Which responses to a request are a success, and whether it may be repeated."""

    follows_redirects: bool = False
    expect: Expectation = None
    is_idempotent: bool | None = None

    def redirects_to_page(self, request: WebRequest, response: Response) -> bool:
        """Return whether the request is done, and another page is to be fetched."""
        if not self.follows_redirects or "Location" not in response.headers:
            return False
        if response.status == HTTPStatus.MOVED_PERMANENTLY:
            # A write that has moved was not applied, and a GET would drop its body.
            return request.method in SAFE_METHODS
        return response.status in REDIRECTS_AFTER_WRITE

    def accepts(self, request: WebRequest, response: Response) -> bool:
        """Return whether the workload gets this response instead of an error."""
        if self.expect is None:
            return response.status < 300 or self.redirects_to_page(request, response)
        if isinstance(self.expect, int):
            return response.status == self.expect
        if callable(self.expect):
            return response.status < 400 and bool(self.expect(response))
        return response.status in self.expect


class StatusError(RequestError):
    """A request got a response that is not a success."""

    def __init__(
        self,
        request: WebRequest,
        response: Response,
        is_write: bool,
        redact: Callable[[str], str],
    ) -> None:
        status = response.status
        # An unexpected page or redirect may follow a write that was applied.
        is_unknown = is_write and not 400 <= status < 500
        result = AttemptResult(
            RequestOutcome.UNKNOWN if is_unknown else RequestOutcome.FAILED,
            retryable=status >= 500 or status in RETRIED_STATUSES,
            error=f"http_{status}",
        )
        path = request.path.partition("?")[0]
        text = f"{request.method} {path} returned HTTP status {status}"
        if status < 300:
            text += ", which expect= does not accept"
        elif status < 400:
            location = response.headers.get("Location", "").partition("?")[0]
            text += f", a redirect to {location!r} that was not followed"
        if summary := " ".join(redact(_summarize_body(response)).split()):
            text += f": {summary[:BODY_TEXT_LENGTH_MAX]}"
        super().__init__(result, "".join(filter(str.isprintable, text)), status)
        self.response = response
        self.path = path
        self.route = describe_route(request)
        if status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
            wait_text = response.headers.get("Retry-After", "")
            self.retry_after_s = parse_retry_after_s(wait_text)

    @property
    def text_without_ids(self) -> str:
        """The message with the request's route, because its path may hold a token."""
        return str(self).replace(self.path, self.route.partition(" ")[2], 1)


def _summarize_body(response: Response) -> str:
    if response._json_or_none() is not None:
        return response.text
    title = TITLE_PATTERN.search(response.text) if response._body else None
    return title[1] if title else ""


class HttpSession:
    """The requests of `user.http` and `service.http`, which follow redirects and return
    a `Response`. They raise RequestError unless the request succeeds.
    """

    def __init__(
        self, send: Callable[[WebRequest, RequestRules], Awaitable[Response]]
    ) -> None:
        self._send = send

    async def request(
        self,
        method: str,
        path: str,
        *,
        json: object = None,
        data: Any = None,
        files: Mapping[str, Any] | None = None,
        headers: Headers = None,
        params: Params = None,
        allow_redirects: bool = True,
        expect: Expectation = None,
        idempotent: bool | None = None,
    ) -> Response:
        """Send a request. `data` is a form, text or bytes, and `files` maps fields to
        `(name, content, type)`. `expect` says which first response is a success: a
        status, several, or a function of the response. `idempotent` overrides that of
        `@write`.
        """
        if not path.startswith("/"):
            raise ValueError("a path starts with a slash; --target names the server")
        if headers and not are_valid_headers(headers):
            raise ValueError(f"headers must be {EXPECTED_HEADERS_FORMAT}")
        path = quote(path, URL_SAFE_CHARACTERS)
        if params:
            path += ("&" if "?" in path else "?") + urlencode(params, doseq=True)
        body, kind = await encode_body(json, data, files)
        request = WebRequest(method.upper(), path, dict(headers or {}), body, kind)
        rules = RequestRules(allow_redirects, expect, idempotent)
        return await self._send(request, rules)

    async def get(self, path: str, **options: Any) -> Response:
        """Send a GET request."""
        return await self.request("GET", path, **options)

    async def post(self, path: str, **options: Any) -> Response:
        """Send a POST request."""
        return await self.request("POST", path, **options)

    async def put(self, path: str, **options: Any) -> Response:
        """Send a PUT request."""
        return await self.request("PUT", path, **options)

    async def patch(self, path: str, **options: Any) -> Response:
        """Send a PATCH request."""
        return await self.request("PATCH", path, **options)

    async def delete(self, path: str, **options: Any) -> Response:
        """Send a DELETE request."""
        return await self.request("DELETE", path, **options)


class Requests(ABC):
    """HTTP requests to a JSON API. `path` starts with a slash, and the options are
    those of `HttpSession.request`.

    Each method returns the response's JSON, or None if the body is not JSON. Redirects
    are followed only after a form.
    """

    @property
    @abstractmethod
    def _client_state(self) -> ClientState:
        """The headers and cookies of this client."""

    @abstractmethod
    async def _send_request(self, request: WebRequest, rules: RequestRules) -> Response:
        """Send one request with its retries, or raise RequestError."""

    @abstractmethod
    def _redirect_path(self, request: WebRequest, response: Response) -> str:
        """Return the path that a redirect names, or raise RequestError."""

    @property
    def http(self) -> HttpSession:
        """The same client for a website. Its requests return a `Response`."""
        return HttpSession(self._send_and_follow_redirects)

    @property
    def headers(self) -> dict[str, str]:
        """Headers for all later requests of this client, such as `Authorization`."""
        return self._client_state.headers

    @headers.setter
    def headers(self, headers: dict[str, str]) -> None:
        """Headers for all later requests of this client, such as `Authorization`."""
        self._client_state.headers = dict(headers)

    @property
    def cookies(self) -> Mapping[str, str]:
        """The values of the cookies that the service has given this client, by name."""
        return MappingProxyType({c.key: c.value for c in self._client_state.jar})

    async def _send_and_follow_redirects(
        self, request: WebRequest, rules: RequestRules
    ) -> Response:
        if not are_valid_headers(self.headers):
            raise ValueError(f"headers must be {EXPECTED_HEADERS_FORMAT}")
        for _ in range(REDIRECTS_MAX):
            response = await self._send_request(request, rules)
            if not rules.redirects_to_page(request, response):
                return response
            headers = {
                name: value
                for name, value in request.headers.items()
                if not name.lower().startswith("content-")
            }
            method = "HEAD" if request.method == "HEAD" else "GET"
            path = self._redirect_path(request, response)
            request = WebRequest(method, path, headers, is_redirected=True)
            rules = replace(rules, expect=None)
        raise redirect_error(request, f"redirects {REDIRECTS_MAX} times or more")

    async def request(
        self,
        method: str,
        path: str,
        json: object = None,
        *,
        headers: Headers = None,
        params: Params = None,
        **options: Any,
    ) -> Any:
        """Send a request, and return its decoded JSON or None. The options are those of
        `HttpSession.request`, but redirects are followed only after a form.
        """
        options.setdefault("allow_redirects", "data" in options or "files" in options)
        response = await self.http.request(
            method, path, json=json, headers=headers, params=params, **options
        )
        return response._json_or_none()

    async def get(self, path: str, **options: Any) -> Any:
        """Send a GET request."""
        return await self.request("GET", path, **options)

    async def post(self, path: str, json: object = None, **options: Any) -> Any:
        """Send a POST request."""
        return await self.request("POST", path, json, **options)

    async def put(self, path: str, json: object = None, **options: Any) -> Any:
        """Send a PUT request."""
        return await self.request("PUT", path, json, **options)

    async def patch(self, path: str, json: object = None, **options: Any) -> Any:
        """Send a PATCH request."""
        return await self.request("PATCH", path, json, **options)

    async def delete(self, path: str, json: object = None, **options: Any) -> Any:
        """Send a DELETE request."""
        return await self.request("DELETE", path, json, **options)


def redirect_error(request: WebRequest, problem: str) -> RequestError:
    """Return the error for a redirect that cannot be followed."""
    text = f"{describe_route(request)} {problem}"
    return RequestError(AttemptResult(RequestOutcome.FAILED, error=text))
