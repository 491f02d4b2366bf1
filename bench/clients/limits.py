"""Tracks the limits of a chain's nodes: those that the user declared, those that the
client ran into, and how often the measured load hit them.
"""

import asyncio
from typing import Any

from chandlery.bench.workload.declared import Limits
from chandlery.common.rpc_limits import Pace

MESSAGE_MAX = 100


class NodeLimits:
    """The batch size and the call rate that one node accepts."""

    def __init__(self, declared: Limits) -> None:
        rate = declared.calls_per_s
        sizes = [size for size in (declared.batch_calls, rate) if size]
        self._accepted = min(sizes, default=1)
        self._refused = self._accepted + 1 if sizes else None
        self.pace = Pace(rate) if rate else None
        self._turn = asyncio.Lock()

    @property
    def batch_calls(self) -> int | None:
        """The size of the next batch, or None if no limit is known. The size bisects
        the accepted and the refused sizes, so it settles on the node's exact limit.
        """
        return self._refused and (self._accepted + self._refused) // 2

    def accepted(self, calls: int) -> None:
        """Record that the node answered a batch of this size."""
        if self._refused is None or calls < self._refused:
            self._accepted = max(self._accepted, calls)

    def refused(self, calls: int) -> None:
        """Record that a batch of this size, at least 2, was too large."""
        self._refused = min(calls, self._refused or calls)
        # A limit in bytes can refuse a number of calls that it accepted before.
        if self._accepted >= self._refused:
            self._accepted = 1

    async def wait_for_turn(self, calls: int) -> bool:
        """Wait until the declared rate allows the calls. Return True if it did not
        allow them at once.
        """
        assert self.pace is not None, "a rate was declared"
        is_queued = self._turn.locked()
        async with self._turn:
            if wait_s := self.pace.wait_s(calls):
                await asyncio.sleep(wait_s)
            self.pace.sent(calls)
        return is_queued or wait_s > 0


class Hits:
    """Counts the requests that a limit refused, delayed or split, by kind of limit."""

    def __init__(self) -> None:
        self._lines: dict[str, dict[str, Any]] = {}

    def add(self, limit: str, message: str) -> None:
        """Count one request. The first message of each kind of limit is kept."""
        first = {"limit": limit, "requests": 0, "message": message[:MESSAGE_MAX]}
        self._lines.setdefault(limit, first)["requests"] += 1

    def take(self) -> list[dict[str, Any]]:
        """Return the counts as a trial's observations, and start again from zero."""
        lines, self._lines = self._lines, {}
        return list(lines.values())
