"""A batching JSON-RPC client for the upstream node of a fork.

    calls = [("eth_getBalance", [at, "0x7"]), ("eth_getCode", ..)]
    [balance, code] = client.request_batch(calls)

Timeouts, broken connections and rate limit errors are retried. Any other failure raises
RemoteChainError immediately, with a message that names the cause. The batch size
shrinks if the node rejects a batch. By default, the client runs its own event loop on a
background thread; do not block on it from a thread that runs an event loop.
"""

import asyncio
import contextlib
import ipaddress
import logging
import os
import re
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeAlias
from urllib.parse import unquote, urlsplit

import aiohttp
import orjson
import psutil

from chandlery.common.endpoints import is_private_host
from chandlery.common.redaction import redact_url, redact_urls_in_text
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.upstream.settings import ForkSettings

RpcRequest: TypeAlias = tuple[str, list[Any]]
"""A JSON-RPC request: the method name and its parameters."""

MAX_REQUESTS_PER_BATCH = 100
MAX_RESPONSE_BYTES = 250_000_000
COMPUTE_UNITS_PER_REQUEST = 17
"""The average cost of one request in "compute units", the unit in which RPC providers
measure rate limits. anvil assumes the same value.
"""
RETRYABLE_STATUSES = frozenset({429, 502, 503, 504, 520, 522, 524})
BATCH_REFUSED_STATUSES = frozenset({400, 405, 413, 422})
RATE_LIMIT_CODES = frozenset({429, -32005, -32007})
"""The rate limit error codes of Alchemy, Infura and QuickNode."""
RATE_LIMIT_PHRASES = (
    "rate limit",
    "rate exceeded",
    "too many requests",
    "compute units",
    "request limit",
    "credits limited",
    # geth returns this error if it runs out of time in the middle of a batch.
    "request timed out",
)
QUERY_TOO_LARGE_ERROR_PHRASES = ("results", "range", "more than")
"""Phrases that identify a "log query too large" error. The error code is not enough,
because RPC providers use the same codes for rate limit errors.
"""
HEADER_NOT_FOUND_MESSAGE = "header not found"
"""An error message from RPC providers that use a load balancer. It means that the
request reached a node that does not have the block yet.
"""
BATCH_REFUSED_ERROR_CODE = -32600
PROGRESS_LOG_INTERVAL_S = 2.0
MAX_ERROR_DATA_DEPTH = 32
"""Anything nested deeper in an upstream error's `data` is masked as a whole."""
MIN_SECRET_LENGTH_TO_MASK = 8
"""Minimum length of a secret, such as an API key. Error messages mask any part of the
upstream URL or of a header value that is at least this long. Shorter parts, such as
"v3", stay visible.
"""

log = logging.getLogger("chandlery.dev")


@dataclass(frozen=True, slots=True)
class RpcFailure:
    """A JSON-RPC error response to one request."""

    code: int
    message: str
    data: Any = None

    @property
    def is_rate_limit(self) -> bool:
        """Whether this is a rate limit error, so that a retry may succeed."""
        message = self.message.lower()
        if any(phrase in message for phrase in QUERY_TOO_LARGE_ERROR_PHRASES):
            return False
        return self.code in RATE_LIMIT_CODES or any(
            phrase in message for phrase in RATE_LIMIT_PHRASES
        )


class NodeUnreachable(RemoteChainError):
    """The upstream node does not respond."""


class BlockNotYetAvailable(NodeUnreachable):
    """The upstream node responds, but does not have the requested block yet."""


class _RetryableError(Exception):
    """A transient failure, after which the request is retried."""

    def __init__(self, message: str, wait_s: float = 0.0, is_limit: bool = False):
        super().__init__(message)
        self.retry_after_s = wait_s
        self.is_rate_limit = is_limit


class _BatchTooLarge(Exception):
    """The node does not accept a batch of this size."""


class UpstreamRpcClient:
    """A client for one upstream node. It connects on the first request."""

    def __init__(
        self, settings: ForkSettings, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        """Start the client's thread, unless `loop` is given. The caller then awaits
        `request` and `disconnect` on that loop. Raises InvalidForkSettings for a
        malformed HTTP header.
        """
        self.settings = settings
        self._headers = settings.parsed_http_headers
        self.masked_url = redact_url(settings.url)
        self._batch_size = MAX_REQUESTS_PER_BATCH
        self._session: aiohttp.ClientSession | None = None
        self._close_lock = threading.Lock()
        self._loop = loop or asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="fork", daemon=True
        )
        if loop is None:
            self._thread.start()

    def close(self) -> None:
        """Close the connection. Callers that are still waiting get RemoteChainError."""
        with self._close_lock:
            if self._loop.is_closed():
                return
            asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _shut_down(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.disconnect()

    async def disconnect(self) -> None:
        """Close the HTTP connections."""
        if self._session is not None:
            await self._session.close()

    def request_batch(self, questions: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure.

        Blocks on network I/O. Raises RemoteChainError.
        """
        try:
            return self.start_batch(questions).result()
        except CancelledError:
            raise self._closed_error() from None

    def start_batch(self, questions: Sequence[RpcRequest]) -> "Future[list[Any]]":
        """Start the requests and return a future, which `close` cancels."""
        if self._loop.is_closed():
            raise self._closed_error()
        return asyncio.run_coroutine_threadsafe(self.request(questions), self._loop)

    def _closed_error(self) -> RemoteChainError:
        return RemoteChainError(f"the fork of {self.masked_url} is closed")

    async def request(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure. Raises RemoteChainError."""
        results: list[Any] = []
        logged_at_s = time.monotonic()
        while len(results) < len(requests):
            batch = requests[len(results) : len(results) + self._batch_size]
            try:
                results += await self._request_with_retries(batch)
            except _BatchTooLarge:
                self._batch_size = max(1, len(batch) // 2)
            if time.monotonic() - logged_at_s > PROGRESS_LOG_INTERVAL_S:
                logged_at_s = time.monotonic()
                count = f"{len(results)} of {len(requests)}"
                log.info("fork: received %s responses from %s", count, self.masked_url)
        return results

    async def _request_with_retries(self, requests: Sequence[RpcRequest]) -> list[Any]:
        settings = self.settings
        backoff_s = settings.retry_backoff_ms / 1000
        for attempt in range(settings.retries + 1):
            try:
                return await self._send_batch(requests)
            except _RetryableError as error:
                if attempt == settings.retries:
                    raise self._retries_exhausted_error(error) from None
                wait_s = max(error.retry_after_s, backoff_s)
                if error.is_rate_limit and settings.compute_units_per_second:
                    units = COMPUTE_UNITS_PER_REQUEST * len(requests)
                    wait_s += units / settings.compute_units_per_second
                log.info("fork: %s %s; trying again", self.masked_url, error)
                await asyncio.sleep(wait_s)
        raise AssertionError("the last attempt returns or raises")

    def _retries_exhausted_error(self, error: _RetryableError) -> RemoteChainError:
        tries = f"after {self.settings.retries + 1} tries"
        if error.is_rate_limit:
            return RemoteChainError(
                f"{self.masked_url} still applies its rate limit {tries} ({error}): "
                "wait, raise --retries or --fork-retry-backoff, or lower "
                "--compute-units-per-second"
            )
        is_behind = HEADER_NOT_FOUND_MESSAGE in str(error)
        error_class = BlockNotYetAvailable if is_behind else NodeUnreachable
        return error_class(
            f"{self.masked_url} {error} (gave up {tries}): is the node running and "
            "healthy?"
        )

    async def _send_batch(self, rpc_requests: Sequence[RpcRequest]) -> list[Any]:
        requests = [
            {"jsonrpc": "2.0", "id": index, "method": method, "params": params}
            for index, (method, params) in enumerate(rpc_requests)
        ]
        is_batch = len(requests) > 1
        status, response, headers = await self._exchange(
            requests if is_batch else requests[0]
        )
        if status in RETRYABLE_STATUSES:
            self._reduce_batch_size(status)
            message = f"answers {status}"
            raise _RetryableError(
                message, _parse_retry_after_s(headers), is_limit=status == 429
            )
        if (failure := self._rate_limit_error(response)) is not None:
            self._reduce_batch_size(429)
            raise _RetryableError(
                failure.message, _parse_retry_after_s(headers), is_limit=True
            )
        if is_batch and (
            status in BATCH_REFUSED_STATUSES or _is_batch_refused(response)
        ):
            raise _BatchTooLarge
        if status in (401, 403):
            raise RemoteChainError(
                f"{self.masked_url} answers {status}: check the API key in --fork-url "
                "or --fork-header"
            )
        responses = response if is_batch else [response]
        if not _is_complete_response(responses, len(requests)):
            raise RemoteChainError(
                f"{self.masked_url} does not answer as an Ethereum node does (HTTP "
                f"{status}): is it the address of a JSON-RPC server?"
            )
        return self._results_in_request_order(responses)

    def _rate_limit_error(self, response: Any) -> RpcFailure | None:
        """Return the error if the whole HTTP request was rate-limited, or else None.

        `response` is the parsed response body. Proxies send a rate limit error either
        as a bare error object or as a JSON-RPC response without the request's id.
        """
        if not isinstance(response, Mapping) or "result" in response:
            return None
        failure = self._parse_failure(response.get("error") or response)
        is_batch_limit = "batch" in failure.message.lower()
        return failure if failure.is_rate_limit and not is_batch_limit else None

    def _reduce_batch_size(self, status: int) -> None:
        if status == 429:
            self._batch_size = max(1, self._batch_size // 2)

    def _results_in_request_order(self, responses: list[dict[str, Any]]) -> list[Any]:
        """Return the results in request order. Raises _RetryableError on a transient
        error.
        """
        results: list[Any] = [None] * len(responses)
        for response in responses:
            error = response.get("error")
            if error is None:
                results[response["id"]] = response.get("result")
                continue
            failure = self._parse_failure(error)
            if failure.is_rate_limit:
                self._reduce_batch_size(429)
                raise _RetryableError(failure.message, is_limit=True)
            if failure.message == HEADER_NOT_FOUND_MESSAGE:
                raise _RetryableError(
                    f"does not have the block yet ({HEADER_NOT_FOUND_MESSAGE})"
                )
            results[response["id"]] = failure
        return results

    def _parse_failure(self, error: Any) -> RpcFailure:
        table = error if isinstance(error, Mapping) else {"message": str(error)}
        code = table.get("code")
        secrets = self._secrets_to_mask
        message = _mask_secrets(str(table.get("message", "no reason given")), secrets)
        data = _mask_secrets(table.get("data"), secrets)
        return RpcFailure(code if type(code) is int else -32000, message, data)

    @cached_property
    def _secrets_to_mask(self) -> list[str]:
        """The parts of the URL and headers to mask in error messages."""
        parts = urlsplit(self.settings.url)
        url_parts = re.split(r"[/&=]", f"{parts.path}/{parts.query}")
        secrets = [*url_parts, parts.username or "", parts.password or ""]
        secrets += [unquote(part) for part in secrets]
        # Masking these words would hide which kind of error a message reports.
        error_words = " ".join([*RATE_LIMIT_PHRASES, *QUERY_TOO_LARGE_ERROR_PHRASES])
        for value in self._headers.values():
            words = re.split(r'[\s,;="]', value)
            secrets += [value, *(w for w in words if w.lower() not in error_words)]
        # Mask the longest first, because one secret may contain another.
        secrets.sort(key=len, reverse=True)
        return [part for part in secrets if len(part) >= MIN_SECRET_LENGTH_TO_MASK]

    async def _exchange(self, request: Any) -> tuple[int, Any, Mapping[str, str]]:
        """Send a request or batch, and return the HTTP status, the parsed body or None,
        and the headers. A subclass may use another transport.
        """
        status, body, headers = await self._post(request)
        try:
            return status, orjson.loads(body), headers
        except ValueError:
            return status, None, headers

    async def _post(self, request: Any) -> tuple[int, bytes, Mapping[str, str]]:
        """Send a request and return the response's status, body and headers.

        Raises _RetryableError or NodeUnreachable.
        """
        if self._session is None:
            self._session = aiohttp.ClientSession(
                headers={"Content-Type": "application/json", **self._headers},
                timeout=aiohttp.ClientTimeout(self.settings.timeout_ms / 1000),
                trust_env=not is_private_host(self.settings.url),
            )
        post = self._session.post(self.settings.url, data=orjson.dumps(request))
        try:
            async with post as response:
                body = await _read_response_body(response)
                return response.status, body, dict(response.headers)
        except TimeoutError:
            seconds = f"{self.settings.timeout_ms / 1000:g} s"
            raise _RetryableError(f"does not answer within {seconds}") from None
        except aiohttp.ClientConnectorCertificateError:
            raise NodeUnreachable(
                f"{self.masked_url} has a TLS certificate that is not trusted"
            ) from None
        except aiohttp.ClientConnectorError as error:
            error_code = error.os_error.errno
            reason = os.strerror(error_code) if error_code else "no connection"
            raise NodeUnreachable(
                f"no node answers at {self.masked_url} ({reason}): is it running, and "
                "is this its JSON-RPC address?"
            ) from None
        except (aiohttp.ClientError, OSError):
            raise _RetryableError("closes the connection") from None


def _mask_secrets(value: Any, secrets: Sequence[str], depth: int = 0) -> Any:
    """Return a JSON value with URLs and `secrets` masked in all of its strings."""
    if depth > MAX_ERROR_DATA_DEPTH:
        return "***"
    if isinstance(value, list):
        return [_mask_secrets(item, secrets, depth + 1) for item in value]
    if isinstance(value, dict):
        return {
            _mask_secrets(key, secrets): _mask_secrets(item, secrets, depth + 1)
            for key, item in value.items()
        }
    if isinstance(value, str):
        if re.fullmatch("0x[0-9a-fA-F]*", value):
            # Revert data may contain a secret's digits by chance, and must stay valid.
            return "***" if value in secrets or value[2:] in secrets else value
        value = redact_urls_in_text(value)
        for secret in secrets:
            value = value.replace(secret, "***")
    return value


async def _read_response_body(response: aiohttp.ClientResponse) -> bytes:
    chunks = []
    size = 0
    async for chunk in response.content.iter_any():
        chunks.append(chunk)
        size += len(chunk)
        if size > MAX_RESPONSE_BYTES:
            raise RemoteChainError(
                f"a response has more than {MAX_RESPONSE_BYTES:,} bytes"
            )
    return b"".join(chunks)


def _is_batch_refused(response: Any) -> bool:
    """Return whether a response body rejects a whole JSON-RPC batch.

    Most nodes send a single error object. geth and Erigon wrap it in an array.
    """
    if not isinstance(response, list):
        return isinstance(response, dict)
    errors = [item.get("error") for item in response if isinstance(item, dict)]
    codes = {error.get("code") for error in errors if isinstance(error, dict)}
    return len(response) == 1 and codes == {BATCH_REFUSED_ERROR_CODE}


def _is_complete_response(responses: Any, count: int) -> bool:
    """Return whether `responses` holds one JSON-RPC response per request."""
    if not isinstance(responses, list) or len(responses) != count:
        return False
    if not all(isinstance(item, dict) for item in responses):
        return False
    if count == 1 and responses[0].get("id", 0) is None:  # An error may have a null id.
        responses[0]["id"] = 0
    ids = {item["id"] for item in responses if type(item.get("id")) is int}
    return ids == set(range(count)) and all(
        "result" in item or item.get("error") for item in responses
    )


def _parse_retry_after_s(headers: Mapping[str, str]) -> float:
    for name, value in headers.items():
        if name.lower() == "retry-after":
            with contextlib.suppress(ValueError):
                return min(float(value), 60.0)
    return 0.0


DEFAULT_PORTS = {"http": 80, "https": 443}


def has_local_server_restarted(url: str, since_s: float) -> bool:
    """Return whether the local server at `url` started after the Unix time `since_s`.

    A restarted dev chain is a new chain on the same port, so responses cached before
    the restart would be wrong. Special cases:

    - A remote server gives False, because it is assumed to always serve the same chain.
    - A port without a listener gives False.
    - Another user's server gives True, because its start time is unknown.
    """
    parts = urlsplit(url)
    if not _is_loopback(parts.hostname or ""):
        return False
    port = parts.port or DEFAULT_PORTS[parts.scheme]
    try:
        listener_pids = [
            connection.pid
            for connection in psutil.net_connections("tcp")
            if connection.status == psutil.CONN_LISTEN and connection.laddr.port == port
        ]
        return any(
            pid is None or psutil.Process(pid).create_time() > since_s
            for pid in listener_pids
        )
    except psutil.Error:
        return True


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
