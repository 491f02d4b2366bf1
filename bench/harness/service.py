"""Workloads for an HTTP service.

A status of 400 to 499 means that a request failed without an effect. After a status of
500 or more, or a broken connection, a write may have had an effect; the operation is
then retried with the same idempotency key.
"""

import asyncio
import random
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Any, ClassVar
from urllib.parse import quote, urlencode

import orjson

from chandlery.bench.clients.http import IDEMPOTENT_METHODS, JsonResponse, RequestFailed
from chandlery.bench.clients.interface import (
    AttemptResult,
    ProgressCallback,
    RequestError,
)
from chandlery.bench.clients.service import HEALTH_PATH, ServiceClient
from chandlery.bench.harness.adapter import (
    NO_USER_CODE,
    SETUP_TIMEOUT_S,
    User,
    WorkloadAdapter,
)
from chandlery.bench.harness.definition import Workload
from chandlery.bench.harness.keys import REQUEST_NUMBER_SEPARATOR
from chandlery.bench.harness.mistakes import UserCode
from chandlery.bench.results.samples import RequestOutcome

IDEMPOTENCY_HEADER = "Idempotency-Key"
SAFE_METHODS = ("GET", "OPTIONS")
RETRIED_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
URL_SAFE_CHARACTERS = "%/?&=:@!$'()*+,;[]~"
BODY_TEXT_LENGTH_MAX = 200
HEADER_NAME_PATTERN = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
HEADER_VALUE_PATTERN = re.compile(r"[\t\x20-\x7e]*")
SECRET_HEADER_PATTERN = re.compile(
    "auth|key|token|secret|cookie|password", re.IGNORECASE
)
SECRET_LENGTH_TO_REDACT_MIN = 8
EXPECTED_HEADERS_FORMAT = "a dictionary of ASCII strings without line breaks"
Headers = Mapping[str, str] | None
Params = Mapping[str, Any] | None


def are_valid_headers(headers: object) -> bool:
    """Return whether both HTTP transports can send these headers unchanged."""
    return isinstance(headers, Mapping) and all(
        isinstance(name, str)
        and isinstance(value, str)
        and HEADER_NAME_PATTERN.fullmatch(name)
        and HEADER_VALUE_PATTERN.fullmatch(value)
        for name, value in headers.items()
    )


class Requests(ABC):
    """HTTP requests to the service. `path` starts with a slash, `json` is the body, and
    `params` is the query string.

    Each method returns the response's JSON, or None if the body is not JSON. It raises
    RequestError unless the status is 2xx. Redirects are not followed, and cookies are
    not kept.
    """

    @abstractmethod
    async def _send_request(
        self, method: str, path: str, json: object, headers: Headers
    ) -> Any:
        """Send one request whose path is already encoded."""

    async def request(
        self,
        method: str,
        path: str,
        json: object = None,
        *,
        headers: Headers = None,
        params: Params = None,
    ) -> Any:
        """Send a request with any method except HEAD."""
        if not path.startswith("/"):
            raise ValueError("a path starts with a slash; --target names the server")
        if method.upper() == "HEAD":
            raise ValueError("HEAD is not supported; use GET")
        if headers and not are_valid_headers(headers):
            raise ValueError(f"headers must be {EXPECTED_HEADERS_FORMAT}")
        path = quote(path, URL_SAFE_CHARACTERS)
        if params:
            path += ("&" if "?" in path else "?") + urlencode(params, doseq=True)
        return await self._send_request(method.upper(), path, json, headers)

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


class Service(Requests):
    """The service, as `setup` and `read_back` see it. Its requests are not measured."""

    def __init__(self, adapter: "ServiceWorkloadAdapter") -> None:
        self._adapter = adapter

    @property
    def keys(self) -> Sequence[str]:
        """The keys of all planned writes, for a read-back that looks each one up."""
        return self._adapter.keys

    async def _send_request(
        self, method: str, path: str, json: object, headers: Headers
    ) -> Any:
        client = self._adapter.client
        try:
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                reply = await client.request(0, 1, method, path, json, headers)
        except RequestFailed as failure:
            raise RequestError(
                failure.as_attempt_result(method not in SAFE_METHODS)
            ) from None
        code = self._adapter.code
        return _response_body_or_raise(
            reply, method, path, method not in SAFE_METHODS, code
        )


class ServiceUser(User, Requests):
    """A simulated user of the service. The requests of a write carry `key` in the
    header `Idempotency-Key`, with `-part2`, `-part3` and so on after the first one.
    """

    _adapter: "ServiceWorkloadAdapter"

    async def send(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Headers = None,
        expected_key: bytes = b"",
    ) -> JsonResponse:
        """Send a request as it is, and return the response whatever its status."""
        operation, adapter = self.operation, self._adapter
        self.requests += 1
        endpoint = await adapter.preferred_endpoint(operation.session.customer)
        try:
            return await adapter.client.request(
                *(endpoint, operation.attempt_number, method, path, body, headers),
                is_write=self._is_write_operation,
                expected_key=expected_key,
            )
        except RequestFailed as failure:
            raise RequestError(
                failure.as_attempt_result(self._is_write_operation)
            ) from None

    async def _send_request(
        self, method: str, path: str, json: object, headers: Headers
    ) -> Any:
        if not self._is_write_operation or method in SAFE_METHODS:
            return await self._fetch_response_body(
                method, path, json, headers, is_change=False
            )
        if IDEMPOTENCY_HEADER.lower() not in map(str.lower, headers or ()):
            prior_writes = self.writes + self._writes_in_flight
            key = (
                f"{self.key}{REQUEST_NUMBER_SEPARATOR}{prior_writes + 1}"
                if prior_writes
                else self.key
            )
            headers = {IDEMPOTENCY_HEADER: key, **(headers or {})}
        with self._track_write_outcome():
            body = await self._fetch_response_body(
                method, path, json, headers, is_change=True
            )
        self.writes += 1
        return body

    async def _fetch_response_body(
        self, method: str, path: str, json: object, headers: Headers, is_change: bool
    ) -> Any:
        try:
            reply = await self.send(method, path, json, headers)
        except RequestError as error:
            if is_change and method in IDEMPOTENT_METHODS:
                # The HTTP library resends such a request if a kept connection breaks,
                # so a refused connection does not prove that nothing was sent.
                error.answer = replace(error.answer, outcome=RequestOutcome.UNKNOWN)
            raise
        if wait_s := reply.retry_after_s:
            # The jitter keeps users from retrying at the same moment.
            await asyncio.sleep(wait_s * random.uniform(1, 2))
        return _response_body_or_raise(
            reply, method, path, self._is_write_operation, self._adapter.code
        )


def _response_body_or_raise(
    reply: JsonResponse, method: str, path: str, is_write: bool, code: UserCode
) -> Any:
    status = reply.status
    if status < 300:
        return reply.body
    # A redirect may follow a write that was applied, as after a submitted form.
    is_refused = 400 <= status < 500
    result = AttemptResult(
        RequestOutcome.UNKNOWN
        if is_write and not is_refused
        else RequestOutcome.FAILED,
        retryable=status >= 500 or status in RETRIED_STATUSES,
        error=f"http_{status}",
    )
    text = f"{method} {path.partition('?')[0]} returned HTTP status {status}"
    if reply.body is not None:
        text += (
            f": {code.redact(orjson.dumps(reply.body).decode())[:BODY_TEXT_LENGTH_MAX]}"
        )
    raise RequestError(result, text, status)


class ServiceWorkload(Workload[Service, ServiceUser]):
    """An application's operations on an HTTP service."""

    command = ""
    """The command that starts one server of the service, in the workload's folder. It
    gets `HOST`, `PORT` and `DATABASE_URL` in its environment. A service that is given
    by URL needs no command.
    """
    health_path = HEALTH_PATH
    """The path of the health checks. Any status below 500 counts as healthy."""
    headers: ClassVar[Mapping[str, str]] = {}
    """Headers to send with every request."""


class ServiceWorkloadAdapter(WorkloadAdapter):
    """Runs a `ServiceWorkload` against one service."""

    reads = "server"
    user_type = ServiceUser

    def __init__(
        self,
        workload: ServiceWorkload,
        client: ServiceClient,
        code: UserCode = NO_USER_CODE,
    ) -> None:
        credentials = [
            word
            for name, value in workload.headers.items()
            if SECRET_HEADER_PATTERN.search(name)
            for word in value.split()
            if len(word) >= SECRET_LENGTH_TO_REDACT_MIN
        ]
        super().__init__(workload, replace(code, secrets=credentials))
        self.client = client

    async def open(self) -> None:
        """Connect to the service."""
        await self.client.open()

    async def close(self) -> None:
        """Close all connections."""
        await self.client.close()

    def target(self) -> Service:
        """Return the argument of the workload's `setup` and `read_back`."""
        return Service(self)

    async def create_users(self, count: int, progress: ProgressCallback) -> list[str]:
        """Return names that a service which outlives the trial has not seen before."""
        run_id = secrets.token_hex(4)
        return [f"user-{run_id}-{number}" for number in range(count)]

    async def preferred_endpoint(self, customer: int) -> int:
        """Return the index of the entrance that a user prefers."""
        return self.client.preferred_endpoint(customer)
