"""The blocking client through which a fork reads its upstream node.

    [balance, code] = client.request_batch(calls)

It knows the limits of RPC providers, and retries timeouts, broken connections and rate
limit errors as the fork's settings say. The client runs its own event loop on a
background thread; do not block on it from a thread that runs an event loop.
"""

import asyncio
import logging
import re
import threading
import time
from collections.abc import Sequence
from concurrent.futures import CancelledError
from itertools import count
from typing import Any

from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.upstream.client import (
    AccessDenied,
    NodeUnreachable,
    NoResponse,
    RpcFailure,
    RpcRequest,
    UpstreamClient,
)

COMPUTE_UNITS_PER_REQUEST = 17
"""The average cost of one request in "compute units", the unit in which RPC providers
measure rate limits. anvil assumes the same value.
"""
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
PROGRESS_LOG_INTERVAL_S = 2.0
DEFAULT_PORTS = {"http": 80, "https": 443}

log = logging.getLogger("chandlery.dev")


class ForkClient(UpstreamClient):
    """The client for a fork's upstream node."""

    def __init__(self, settings: ForkSettings) -> None:
        """Start the client's thread. Raises InvalidForkSettings for a malformed HTTP
        header.
        """
        headers = settings.parsed_http_headers
        # Masking these words would hide which kind of error a message reports.
        error_words = " ".join([*RATE_LIMIT_PHRASES, *QUERY_TOO_LARGE_ERROR_PHRASES])
        words = re.split(r'[\s,;="]', " ".join(headers.values()))
        secrets = [
            *headers.values(),
            *(w for w in words if w.lower() not in error_words),
        ]
        super().__init__(settings.url, settings.timeout_ms / 1000, headers, secrets)
        self.settings = settings
        self._logged_at_s = 0.0
        self._response_count = 0
        self._close_lock = threading.Lock()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="fork", daemon=True
        )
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

    def request_batch(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Return each request's result or RpcFailure.

        Blocks on network I/O. Raises RemoteChainError.
        """
        closed = RemoteChainError(f"the fork of {self.masked_url} is closed")
        if self._loop.is_closed():
            raise closed
        self._logged_at_s = time.monotonic()
        future = asyncio.run_coroutine_threadsafe(self.request(requests), self._loop)
        try:
            return future.result()
        except CancelledError:
            raise closed from None

    def _is_transient(self, failure: RpcFailure) -> bool:
        message = failure.message.lower()
        if any(phrase in message for phrase in QUERY_TOO_LARGE_ERROR_PHRASES):
            return False
        return failure.code in RATE_LIMIT_CODES or any(
            phrase in message for phrase in RATE_LIMIT_PHRASES
        )

    async def _send_batch(self, requests: Sequence[RpcRequest]) -> list[Any]:
        settings = self.settings
        for attempt in count(1):
            wait_s = settings.retry_backoff_ms / 1000
            try:
                results = await super()._send_batch(requests)
                failures = [item for item in results if isinstance(item, RpcFailure)]
                if any(item.message == HEADER_NOT_FOUND_MESSAGE for item in failures):
                    raise NoResponse(
                        f"{self.masked_url} does not have the block yet "
                        f"({HEADER_NOT_FOUND_MESSAGE})"
                    )
            except AccessDenied as error:
                raise RemoteChainError(
                    f"{error}: check the API key in --fork-url or --fork-header"
                ) from None
            except NoResponse as error:
                if attempt > settings.retries:
                    raise NodeUnreachable(
                        f"{error} (gave up after {attempt} tries): is the node running "
                        "and healthy?"
                    ) from None
                log.info("fork: %s; trying again", error)
            else:
                limit = next((f for f in failures if f.retry_after_s is not None), None)
                if limit is None:
                    self._log_progress(len(results))
                    return results
                self._batch_size = max(1, self._batch_size // 2)
                if attempt > settings.retries:
                    raise RemoteChainError(
                        f"{self.masked_url} still applies its rate limit after "
                        f"{attempt} tries ({limit.message}): wait, raise --retries or "
                        "--fork-retry-backoff, or lower --compute-units-per-second"
                    )
                wait_s = max(wait_s, limit.retry_after_s or 0.0)
                if settings.compute_units_per_second:
                    units = COMPUTE_UNITS_PER_REQUEST * len(requests)
                    wait_s += units / settings.compute_units_per_second
                log.info("fork: %s: %s; trying again", self.masked_url, limit.message)
            await asyncio.sleep(wait_s)
        raise AssertionError("the loop has no end")

    def _log_progress(self, response_count: int) -> None:
        self._response_count += response_count
        if time.monotonic() - self._logged_at_s > PROGRESS_LOG_INTERVAL_S:
            self._logged_at_s = time.monotonic()
            total = self._response_count
            log.info("fork: received %d responses from %s", total, self.masked_url)
