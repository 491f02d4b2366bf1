"""Tracks the limits of a chain's nodes: those that the user declared, those that the
client ran into, and how often the measured load hit them.
"""

import asyncio
from typing import Any

from chandlery.bench.workload.chain_settings import DeclaredNodeLimits
from chandlery.common.rpc_limits import CallRateLimiter

LIMIT_MESSAGE_LENGTH_MAX = 100


class NodeLimits:
    """The batch size and the call rate that one node accepts."""

    def __init__(self, declared: DeclaredNodeLimits) -> None:
        rate = declared.calls_per_s
        sizes = [size for size in (declared.batch_calls, rate) if size]
        self._largest_accepted_batch = min(sizes, default=1)
        self._smallest_refused_batch = (
            self._largest_accepted_batch + 1 if sizes else None
        )
        self.rate_limiter = CallRateLimiter(rate) if rate else None
        self._rate_lock = asyncio.Lock()

    @property
    def next_batch_size(self) -> int | None:
        """The size of the next batch, or None if no limit is known. The size bisects
        the accepted and the refused sizes, so it settles on the node's exact limit.
        """
        return (
            self._smallest_refused_batch
            and (self._largest_accepted_batch + self._smallest_refused_batch) // 2
        )

    def record_accepted_batch(self, calls: int) -> None:
        """Record that the node answered a batch of this size."""
        if self._smallest_refused_batch is None or calls < self._smallest_refused_batch:
            self._largest_accepted_batch = max(self._largest_accepted_batch, calls)

    def record_refused_batch(self, calls: int) -> None:
        """Record that a batch of this size, at least 2, was too large."""
        self._smallest_refused_batch = min(calls, self._smallest_refused_batch or calls)
        # A limit in bytes can refuse a number of calls that it accepted before.
        if self._largest_accepted_batch >= self._smallest_refused_batch:
            self._largest_accepted_batch = 1

    async def wait_for_rate_limit(self, calls: int) -> bool:
        """Wait until the declared rate allows the calls. Return True if it did not
        allow them at once.
        """
        assert self.rate_limiter is not None, "a rate was declared"
        is_queued = self._rate_lock.locked()
        async with self._rate_lock:
            if wait_s := self.rate_limiter.required_wait_s(calls):
                await asyncio.sleep(wait_s)
            self.rate_limiter.record_sent_calls(calls)
        return is_queued or wait_s > 0


class LimitHitCounter:
    """Counts the requests that a limit refused, delayed or split, by kind of limit."""

    def __init__(self) -> None:
        self._hits_by_limit: dict[str, dict[str, Any]] = {}

    def add(self, limit: str, message: str) -> None:
        """Count one request. The first message of each kind of limit is kept."""
        new_entry = {
            "limit": limit,
            "requests": 0,
            "message": message[:LIMIT_MESSAGE_LENGTH_MAX],
        }
        self._hits_by_limit.setdefault(limit, new_entry)["requests"] += 1

    def drain_counts(self) -> list[dict[str, Any]]:
        """Return the counts as a trial's observations, and start again from zero."""
        hits = self._hits_by_limit
        self._hits_by_limit = {}
        return list(hits.values())
