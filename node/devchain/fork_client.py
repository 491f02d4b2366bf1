"""A batching JSON-RPC client for the upstream node of a fork.

    [balance, code] = client.ask([("eth_getBalance", [at, "0x7"]), ("eth_getCode", ..)])

Timeouts, broken connections and rate limit errors are retried. Any other failure raises
RemoteFailed immediately, with a message that names the cause. The batch size shrinks if
the node rejects a batch. The client runs its own event loop on a background thread; do
not block on it from a thread that runs an event loop.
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
from typing import Any, TypeAlias
from urllib.parse import urlsplit

import aiohttp
import orjson
import psutil

from chandlery.common.endpoints import is_near
from chandlery.common.showing import shown_text, shown_url
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.execution.dev import RemoteFailed

Question: TypeAlias = tuple[str, list[Any]]
"""A JSON-RPC request: the method name and its parameters."""

MAX_BATCH = 100
MAX_ANSWER_BYTES = 250_000_000
COMPUTE_UNITS_PER_REQUEST = 17
"""The average cost of one request in "compute units", the unit in which RPC providers
measure rate limits. anvil assumes the same value.
"""
BUSY = frozenset({429, 502, 503, 504, 520, 522, 524})
REFUSES_BATCHES = frozenset({400, 405, 413, 422})
LIMIT_CODES = frozenset({429, -32005, -32007})
"""The rate limit error codes of Alchemy, Infura and QuickNode."""
LIMIT_WORDS = (
    "rate limit",
    "rate exceeded",
    "too many requests",
    "compute units",
    "request limit",
    "credits limited",
    # geth returns this error if it runs out of time in the middle of a batch.
    "request timed out",
)
SIZE_LIMIT_WORDS = ("results", "range", "more than")
"""Phrases that identify a "log query too large" error. The error code is not enough,
because RPC providers use the same codes for rate limit errors.
"""
HEADER_NOT_FOUND = "header not found"
"""An error message from RPC providers that use a load balancer. It means that the
request reached a node that does not have the block yet.
"""
BATCH_REFUSED = -32600
PROGRESS_S = 2.0
SECRET_CHARACTERS = 8
"""Minimum length of a secret, such as an API key. Error messages mask any part of the
upstream URL or of a header value that is at least this long. Shorter parts, such as
"v3", stay visible.
"""

log = logging.getLogger("chandlery.dev")


@dataclass(frozen=True, slots=True)
class Failure:
    """A JSON-RPC error response to one request."""

    code: int
    message: str
    data: Any = None

    @property
    def is_limit(self) -> bool:
        """Whether this is a rate limit error, so that a retry may succeed."""
        said = self.message.lower()
        if any(word in said for word in SIZE_LIMIT_WORDS):
            return False
        return self.code in LIMIT_CODES or any(word in said for word in LIMIT_WORDS)


class NodeUnreachable(RemoteFailed):
    """The upstream node does not respond."""


class _Retry(Exception):
    """A transient failure, after which the request is retried."""

    def __init__(self, message: str, wait_s: float = 0.0, is_limit: bool = False):
        super().__init__(message)
        self.wait_s = wait_s
        self.is_limit = is_limit


class _BatchTooLarge(Exception):
    """The node does not accept a batch of this size."""


class OriginClient:
    """A client for one upstream node. It connects on the first request."""

    def __init__(self, settings: ForkSettings) -> None:
        """Start the client's thread. Raises ForkRefused for a malformed HTTP header."""
        self.settings = settings
        self._headers = settings.header_fields
        self.shown = shown_url(settings.url)
        self._most = MAX_BATCH
        self._session: aiohttp.ClientSession | None = None
        self._closing = threading.Lock()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="fork", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Close the connection. Callers that are still waiting get RemoteFailed."""
        with self._closing:
            if self._loop.is_closed():
                return
            asyncio.run_coroutine_threadsafe(self._end(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    async def _end(self) -> None:
        waiting = asyncio.all_tasks() - {asyncio.current_task()}
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        if self._session is not None:
            await self._session.close()

    def ask(self, questions: Sequence[Question]) -> list[Any]:
        """Return each request's result or Failure.

        Blocks on network I/O. Raises RemoteFailed.
        """
        try:
            return self.begin(questions).result()
        except CancelledError:
            raise self._closed() from None

    def begin(self, questions: Sequence[Question]) -> "Future[list[Any]]":
        """Start the requests and return a future, which `close` cancels."""
        if self._loop.is_closed():
            raise self._closed()
        return asyncio.run_coroutine_threadsafe(self._ask(questions), self._loop)

    def _closed(self) -> RemoteFailed:
        return RemoteFailed(f"the fork of {self.shown} is closed")

    async def _ask(self, questions: Sequence[Question]) -> list[Any]:
        answers: list[Any] = []
        told_s = time.monotonic()
        while len(answers) < len(questions):
            part = questions[len(answers) : len(answers) + self._most]
            try:
                answers += await self._ask_patiently(part)
            except _BatchTooLarge:
                self._most = max(1, len(part) // 2)
            if time.monotonic() - told_s > PROGRESS_S:
                told_s = time.monotonic()
                count = f"{len(answers)} of {len(questions)}"
                log.info("fork: received %s responses from %s", count, self.shown)
        return answers

    async def _ask_patiently(self, questions: Sequence[Question]) -> list[Any]:
        settings = self.settings
        backoff_s = settings.retry_backoff_ms / 1000
        for attempt in range(settings.retries + 1):
            try:
                return await self._try(questions)
            except _Retry as error:
                if attempt == settings.retries:
                    raise self._given_up(error) from None
                wait_s = max(error.wait_s, backoff_s)
                if error.is_limit and settings.compute_units_per_second:
                    units = COMPUTE_UNITS_PER_REQUEST * len(questions)
                    wait_s += units / settings.compute_units_per_second
                log.info("fork: %s %s; trying again", self.shown, error)
                await asyncio.sleep(wait_s)
        raise AssertionError("the last attempt returns or raises")

    def _given_up(self, error: _Retry) -> RemoteFailed:
        tries = f"after {self.settings.retries + 1} tries"
        if error.is_limit:
            return RemoteFailed(
                f"{self.shown} still applies its rate limit {tries} ({error}): wait, "
                "raise --retries or --fork-retry-backoff, or lower "
                "--compute-units-per-second"
            )
        return NodeUnreachable(
            f"{self.shown} {error} (gave up {tries}): is the node running and healthy?"
        )

    async def _try(self, questions: Sequence[Question]) -> list[Any]:
        requests = [
            {"jsonrpc": "2.0", "id": at, "method": method, "params": params}
            for at, (method, params) in enumerate(questions)
        ]
        is_batch = len(requests) > 1
        status, body, headers = await self._post(requests if is_batch else requests[0])
        if status in BUSY:
            self._slow_down(status)
            message = f"answers {status}"
            raise _Retry(message, _retry_after(headers), is_limit=status == 429)
        try:
            found = orjson.loads(body)
        except ValueError:
            found = None
        if (limit := self._limit_in(found)) is not None:
            self._slow_down(429)
            raise _Retry(limit.message, _retry_after(headers), is_limit=True)
        if is_batch and (status in REFUSES_BATCHES or _is_refused(found)):
            raise _BatchTooLarge
        if status in (401, 403):
            raise RemoteFailed(
                f"{self.shown} answers {status}: check the API key in --fork-url or "
                "--fork-header"
            )
        answers = found if is_batch else [found]
        if not _is_answer(answers, len(requests)):
            raise RemoteFailed(
                f"{self.shown} does not answer as an Ethereum node does (HTTP "
                f"{status}): is it the address of a JSON-RPC server?"
            )
        return self._in_order(answers)

    def _limit_in(self, found: Any) -> Failure | None:
        """Return the error if the whole HTTP request was rate-limited, or else None.

        `found` is the parsed response body. Proxies send a rate limit error either as a
        bare error object or as a JSON-RPC response without the request's id.
        """
        if not isinstance(found, Mapping) or "result" in found:
            return None
        failure = self._failure(found.get("error") or found)
        is_about_size = "batch" in failure.message.lower()
        return failure if failure.is_limit and not is_about_size else None

    def _slow_down(self, status: int) -> None:
        if status == 429:
            self._most = max(1, self._most // 2)

    def _in_order(self, answers: list[dict[str, Any]]) -> list[Any]:
        """Return the results in request order. Raises _Retry on a transient error."""
        found: list[Any] = [None] * len(answers)
        for answer in answers:
            error = answer.get("error")
            if error is None:
                found[answer["id"]] = answer.get("result")
                continue
            failure = self._failure(error)
            if failure.is_limit:
                self._slow_down(429)
                raise _Retry(failure.message, is_limit=True)
            if failure.message == HEADER_NOT_FOUND:
                raise _Retry(f"does not have the block yet ({HEADER_NOT_FOUND})")
            found[answer["id"]] = failure
        return found

    def _failure(self, error: Any) -> Failure:
        table = error if isinstance(error, Mapping) else {"message": str(error)}
        code = table.get("code")
        message = shown_text(str(table.get("message", "no reason given")))
        for secret in self._secrets():
            message = message.replace(secret, "***")
        return Failure(
            code if type(code) is int else -32000, message, table.get("data")
        )

    def _secrets(self) -> list[str]:
        """Return the parts of the URL and headers to mask in error messages."""
        parts = urlsplit(self.settings.url)
        words = re.split(r"[/&=]", f"{parts.path}/{parts.query}")
        words += [parts.username or "", parts.password or "", *self._headers.values()]
        return [word for word in words if len(word) >= SECRET_CHARACTERS]

    async def _post(self, request: Any) -> tuple[int, bytes, Mapping[str, str]]:
        """Send a request and return the response's status, body and headers.

        Raises _Retry or NodeUnreachable.
        """
        if self._session is None:
            self._session = aiohttp.ClientSession(
                headers={"Content-Type": "application/json", **self._headers},
                timeout=aiohttp.ClientTimeout(self.settings.timeout_ms / 1000),
                trust_env=not is_near(self.settings.url),
            )
        sent = self._session.post(self.settings.url, data=orjson.dumps(request))
        try:
            async with sent as response:
                body = await _read(response)
                return response.status, body, dict(response.headers)
        except TimeoutError:
            seconds = f"{self.settings.timeout_ms / 1000:g} s"
            raise _Retry(f"does not answer within {seconds}") from None
        except aiohttp.ClientConnectorCertificateError:
            raise NodeUnreachable(
                f"{self.shown} has a TLS certificate that is not trusted"
            ) from None
        except aiohttp.ClientConnectorError as error:
            number = error.os_error.errno
            reason = os.strerror(number) if number else "no connection"
            raise NodeUnreachable(
                f"no node answers at {self.shown} ({reason}): is it running, and is "
                "this its JSON-RPC address?"
            ) from None
        except (aiohttp.ClientError, OSError):
            raise _Retry("closes the connection") from None


async def _read(response: aiohttp.ClientResponse) -> bytes:
    parts, size = [], 0
    async for part in response.content.iter_any():
        parts.append(part)
        size += len(part)
        if size > MAX_ANSWER_BYTES:
            raise RemoteFailed(f"a response has more than {MAX_ANSWER_BYTES:,} bytes")
    return b"".join(parts)


def _is_refused(found: Any) -> bool:
    """Return whether a response body rejects a whole JSON-RPC batch.

    Most nodes send a single error object. geth and Erigon wrap it in an array.
    """
    if not isinstance(found, list):
        return isinstance(found, dict)
    errors = [answer.get("error") for answer in found if isinstance(answer, dict)]
    codes = {error.get("code") for error in errors if isinstance(error, dict)}
    return len(found) == 1 and codes == {BATCH_REFUSED}


def _is_answer(answers: Any, count: int) -> bool:
    """Return whether `answers` holds one JSON-RPC response per request."""
    if not isinstance(answers, list) or len(answers) != count:
        return False
    if not all(isinstance(answer, dict) for answer in answers):
        return False
    if count == 1 and answers[0].get("id", 0) is None:  # An error may have a null id.
        answers[0]["id"] = 0
    ids = {answer["id"] for answer in answers if type(answer.get("id")) is int}
    return ids == set(range(count)) and all(
        "result" in answer or answer.get("error") for answer in answers
    )


def _retry_after(headers: Mapping[str, str]) -> float:
    for name, value in headers.items():
        if name.lower() == "retry-after":
            with contextlib.suppress(ValueError):
                return min(float(value), 60.0)
    return 0.0


PORTS = {"http": 80, "https": 443}


def has_restarted(url: str, since_s: float) -> bool:
    """Return whether the local server at `url` started after the Unix time `since_s`.

    A restarted dev chain is a new chain on the same port, so responses cached before
    the restart would be wrong. Special cases:

    - A remote server gives False, because it is assumed to always serve the same chain.
    - A port without a listener gives False.
    - Another user's server gives True, because its start time is unknown.
    """
    parts = urlsplit(url)
    if not _is_here(parts.hostname or ""):
        return False
    port = parts.port or PORTS[parts.scheme]
    try:
        listening = [
            connection.pid
            for connection in psutil.net_connections("tcp")
            if connection.status == psutil.CONN_LISTEN and connection.laddr.port == port
        ]
        return any(
            pid is None or psutil.Process(pid).create_time() > since_s
            for pid in listening
        )
    except psutil.Error:
        return True


def _is_here(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
