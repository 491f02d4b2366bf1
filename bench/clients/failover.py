"""The failover rule that the clients of both backends follow.

In this module, a node is any server that customers connect to: a chain's node, a load
balancer or an edge server.

- A customer uses a preferred node, unless it is down or far away.
- Each retry goes to the next node that is up, because the previous node may have caused
  the failure.
- A node that refuses a connection is marked down, and the request moves on immediately.
  A request that may have arrived moves only with its retry.
- A node is checked after CHECKED_EVERY_S seconds of silence, and is marked down after
  MISSES failed checks. Only a successful check marks it up again, so no customer's
  request is used to find out whether a node is back.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.results.descriptor import CHECKED_EVERY_S

AGAIN_S = 0.2
ANSWER_TIMEOUT_S = 0.5
MISSES = 2
FAR_RTT_MARGIN_S = 0.02
"""A node counts as far away if its round-trip time is more than this many seconds above
the nearest node's.
"""
TRIPS = 3
"""Number of round trips measured before a node can count as far away. A single
measurement could be slow by chance.
"""
RECONNECT_TIMEOUT_S = 2.0
"""Seconds before the check of a node that is down is cancelled. A late response still
fails the check, but leaves a connection open for the next check. A distant node could
never both connect and respond within ANSWER_TIMEOUT_S.
"""
T = TypeVar("T")


class Endpoints(ABC):
    """The interchangeable nodes of one target, and which of them are up."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = list(urls)
        self._out = [False] * len(self.urls)
        self._trips_s: list[list[float]] = [[] for _ in self.urls]
        """The shortest round-trip times of each node."""
        self._heard_s = [float("-inf")] * len(self.urls)

    @abstractmethod
    async def is_healthy(self, node: int) -> bool:
        """Send one health check to a node. May raise RequestFailed."""

    async def attempt(
        self, home: int, attempt: int, send: Callable[[int], Awaitable[T]]
    ) -> T:
        """Return `send(node)` for the node that `choose` selects. If the connection is
        refused, try the other nodes that are up. Raises RequestFailed.
        """
        untried = len(self.urls)
        while True:
            node, untried = self.choose(home, attempt), untried - 1
            try:
                return await send(node)
            except RequestFailed as failure:
                if failure.sent:
                    raise
                self.leave_out(node)
                if not untried or all(self._out):
                    raise

    def choose(self, home: int, attempt: int = 1) -> int:
        """Return the index of the node for an attempt, counted from 1, of a customer
        who prefers the node `home`. If all nodes are down, they are tried in turn.
        """
        count, first = len(self.urls), home + attempt - 1
        for offset in range(count):
            node = (first + offset) % count
            if not self._out[node] and (attempt > 1 or not self.farther_s(node)):
                return node
        return first % count

    def farther_s(self, node: int) -> float:
        """Return how many seconds longer the node's round-trip time is than the nearest
        healthy node's. Return 0 if the difference is at most FAR_RTT_MARGIN_S.
        """
        if not self._trips_s[node] or self._trips_s[node][-1] <= FAR_RTT_MARGIN_S:
            return 0.0
        known_s = [t[-1] if len(t) == TRIPS else 0.0 for t in self._trips_s]
        up_s = [s for s, is_out in zip(known_s, self._out, strict=True) if not is_out]
        more_s = known_s[node] - min(filter(None, up_s), default=0.0)
        return more_s if more_s > FAR_RTT_MARGIN_S else 0.0

    def note_trip(self, node: int, took_s: float) -> None:
        """Record a round-trip time of a node."""
        self._trips_s[node] = sorted([*self._trips_s[node], took_s])[:TRIPS]

    def leave_out(self, node: int) -> None:
        """Mark a node as down, so that `choose` avoids it while another node is up."""
        self._out[node] = True

    def put_back(self, node: int) -> None:
        """Mark a node as up."""
        self._out[node] = False

    def heard(self, node: int) -> None:
        """Record that a node just sent a message, which postpones its health check."""
        self._heard_s[node] = time.monotonic()

    def asked_in_s(self, node: int) -> float:
        """Return the seconds until a node's next health check. Return 0 while the node
        is down, or more checks are needed to measure its round-trip time.
        """
        if self._out[node] or len(self._trips_s[node]) < TRIPS:
            return 0.0
        return self._heard_s[node] + CHECKED_EVERY_S - time.monotonic()


class Health:
    """A background health checker that marks nodes as up or down in `Endpoints`."""

    def __init__(self, nodes: Endpoints) -> None:
        self._nodes = nodes
        self._tasks: list[asyncio.Task[None]] = []

    def open(self) -> None:
        """Start the health checks, unless there is only one node to choose from."""
        count = len(self._nodes.urls)
        if count > 1:
            self._tasks = [asyncio.create_task(self._watch(n)) for n in range(count)]

    async def close(self) -> None:
        """Stop checking."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _watch(self, node: int) -> None:
        misses = 0
        while True:
            if misses == 0 and (wait_s := self._nodes.asked_in_s(node)) > 0:
                await asyncio.sleep(wait_s)
                continue
            timeout_s = ANSWER_TIMEOUT_S if misses < MISSES else RECONNECT_TIMEOUT_S
            misses = 0 if await self._passes(node, timeout_s) else misses + 1
            if misses == 0:
                self._nodes.put_back(node)
            elif misses >= MISSES:
                self._nodes.leave_out(node)
            await asyncio.sleep(AGAIN_S if misses else CHECKED_EVERY_S)

    async def _passes(self, node: int, timeout_s: float) -> bool:
        """Return whether the node proves healthy within ANSWER_TIMEOUT_S."""
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(timeout_s):
                is_healthy = await self._nodes.is_healthy(node)
        except (RequestFailed, TimeoutError):
            return False
        took_s = time.monotonic() - began_s
        if not is_healthy or took_s > ANSWER_TIMEOUT_S:
            return False
        self._nodes.note_trip(node, took_s)
        return True
