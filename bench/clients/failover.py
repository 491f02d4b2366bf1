"""The failover rule that the clients of both backends follow.

In this module, a node is any server that customers connect to: a chain's node, a load
balancer or an edge server.

- A customer uses a preferred node, unless it is down or far away. The customers of such
  a node spread evenly over the others, so that they do not overload one of them.
- Each retry goes to the next node that is up, because the previous node may have caused
  the failure.
- A node that refuses a connection is marked down, and the request moves on immediately.
  A request that may have arrived moves only with its retry.
- A node is checked after HEALTH_CHECK_PERIOD_S seconds of silence, and is marked down
  after FAILED_CHECKS_TO_MARK_DOWN failed checks. Only a successful check marks it up
  again, so no customer's request is used to find out whether a node is back.
- A chain's node also fails its check while it is behind the others (see `heights`).
- A node that seems far away is checked even while it answers requests, because a slow
  check may only mean that it was busy.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.results.descriptor import HEALTH_CHECK_PERIOD_S

HEALTH_CHECK_RETRY_INTERVAL_S = 0.2
HEALTH_CHECK_TIMEOUT_S = 0.5
FAILED_CHECKS_TO_MARK_DOWN = 2
DISTANT_NODE_RTT_MARGIN_S = 0.02
"""A node counts as far away if its round-trip time is more than this many seconds above
the nearest node's.
"""
RTT_SAMPLES_MIN = 3
"""Number of round trips measured before a node can count as far away. Only the
shortest one counts, because the others may include time in a busy node's queue.
"""
RECONNECT_TIMEOUT_S = 2.0
"""Seconds before the check of a node that is down is cancelled. A late response still
fails the check, but leaves a connection open for the next check. A distant node could
never both connect and respond within HEALTH_CHECK_TIMEOUT_S.
"""
ResultT = TypeVar("ResultT")


class FailoverEndpoints(ABC):
    """The interchangeable nodes of one target, and which of them are up."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = list(urls)
        self._is_down_by_node = [False] * len(self.urls)
        self._shortest_rtts_s: list[list[float]] = [[] for _ in self.urls]
        """The shortest round-trip times of each node."""
        self._last_heard_at_s = [float("-inf")] * len(self.urls)
        self._node_groups: Sequence[Sequence[int]] = ()
        """If set, customers use only these groups of nodes, and prefer earlier ones."""

    @abstractmethod
    async def is_healthy(self, node: int) -> bool:
        """Send one health check to a node. May raise RequestFailed."""

    async def send_with_failover(
        self, preferred: int, attempt: int, send: Callable[[int], Awaitable[ResultT]]
    ) -> ResultT:
        """Return `send(node)` for the node that `choose_node` selects. If the
        connection is refused, try the other nodes that are up. Raises RequestFailed.
        """
        tries_left = len(self.urls)
        while True:
            node = self.choose_node(preferred, attempt)
            tries_left = tries_left - 1
            try:
                return await send(node)
            except RequestFailed as failure:
                if failure.may_have_been_sent:
                    raise
                self.mark_down(node)
                if not tries_left or all(self._is_down_by_node):
                    raise

    def choose_node(self, home: int, attempt: int = 1) -> int:
        """Return the index of the node for an attempt, counted from 1, of a customer
        who prefers the node `home`. If all nodes are down, they are tried in turn.
        """
        groups = self._node_groups or [range(len(self.urls))]
        order = [node for group in groups for node in self._order_group(group, home)]
        first = (attempt - 1) % len(order)
        order = order[first:] + order[:first]
        up = [node for node in order if not self._is_down_by_node[node]] or order
        return next(
            (n for n in up if attempt > 1 or not self.extra_rtt_vs_nearest_node_s(n)),
            up[0],
        )

    def _order_group(self, group: Sequence[int], home: int) -> list[int]:
        """Return a group's nodes in the order in which a customer tries them. Those who
        share a preferred node differ in their second choice.
        """
        second_choice, position = divmod(home, len(group))
        others = [*group[position + 1 :], *group[:position]]
        up = [node for node in others if not self._is_down_by_node[node]]
        down = [node for node in others if self._is_down_by_node[node]]
        start = second_choice % len(up) if up else 0
        return [group[position], *up[start:], *up[:start], *down]

    def extra_rtt_vs_nearest_node_s(self, node: int) -> float:
        """Return how many seconds longer the node's round-trip time is than the nearest
        healthy node's. Return 0 if the difference is at most DISTANT_NODE_RTT_MARGIN_S.
        """
        if (
            not self._shortest_rtts_s[node]
            or self._shortest_rtts_s[node][0] <= DISTANT_NODE_RTT_MARGIN_S
        ):
            return 0.0
        rtts_s = [
            t[0] if len(t) == RTT_SAMPLES_MIN else 0.0 for t in self._shortest_rtts_s
        ]
        up_rtts_s = [
            s
            for s, is_down in zip(rtts_s, self._is_down_by_node, strict=True)
            if not is_down
        ]
        extra_s = rtts_s[node] - min(filter(None, up_rtts_s), default=0.0)
        return extra_s if extra_s > DISTANT_NODE_RTT_MARGIN_S else 0.0

    def record_rtt(self, node: int, took_s: float) -> None:
        """Record a round-trip time of a node."""
        self._shortest_rtts_s[node] = sorted([*self._shortest_rtts_s[node], took_s])[
            :RTT_SAMPLES_MIN
        ]

    def mark_down(self, node: int) -> None:
        """Mark a node as down, so that `choose_node` avoids it while another node is
        up.
        """
        self._is_down_by_node[node] = True

    def mark_up(self, node: int) -> None:
        """Mark a node as up."""
        self._is_down_by_node[node] = False

    def record_activity(self, node: int) -> None:
        """Record that a node just sent a message, which postpones its health check."""
        self._last_heard_at_s[node] = time.monotonic()

    def time_to_next_health_check_s(self, node: int) -> float:
        """Return the seconds until a node's next health check. Return 0 while the node
        is down, or more checks are needed to measure its round-trip time. That includes
        a node that seems far away, because it may only have been busy.
        """
        if (
            self._is_down_by_node[node]
            or len(self._shortest_rtts_s[node]) < RTT_SAMPLES_MIN
            or self.extra_rtt_vs_nearest_node_s(node)
        ):
            return 0.0
        return self._last_heard_at_s[node] + HEALTH_CHECK_PERIOD_S - time.monotonic()


class HealthChecker:
    """A background health checker that marks nodes as up or down in
    `FailoverEndpoints`.
    """

    def __init__(self, nodes: FailoverEndpoints) -> None:
        self._nodes = nodes
        self._monitor_tasks: list[asyncio.Task[None]] = []

    def open(self) -> None:
        """Start the health checks, unless there is only one node to choose from."""
        count = len(self._nodes.urls)
        if count > 1:
            self._monitor_tasks = [
                asyncio.create_task(self._monitor_node_health(n)) for n in range(count)
            ]

    async def close(self) -> None:
        """Stop checking."""
        for task in self._monitor_tasks:
            task.cancel()
        await asyncio.gather(*self._monitor_tasks, return_exceptions=True)

    async def _monitor_node_health(self, node: int) -> None:
        failures = 0
        while True:
            if (
                failures == 0
                and (wait_s := self._nodes.time_to_next_health_check_s(node)) > 0
            ):
                await asyncio.sleep(wait_s)
                continue
            timeout_s = (
                HEALTH_CHECK_TIMEOUT_S
                if failures < FAILED_CHECKS_TO_MARK_DOWN
                else RECONNECT_TIMEOUT_S
            )
            failures = (
                0 if await self._passes_health_check(node, timeout_s) else failures + 1
            )
            if failures == 0:
                self._nodes.mark_up(node)
            elif failures >= FAILED_CHECKS_TO_MARK_DOWN:
                self._nodes.mark_down(node)
            await asyncio.sleep(
                HEALTH_CHECK_RETRY_INTERVAL_S if failures else HEALTH_CHECK_PERIOD_S
            )

    async def _passes_health_check(self, node: int, timeout_s: float) -> bool:
        """Return whether the node proves healthy within HEALTH_CHECK_TIMEOUT_S."""
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(timeout_s):
                is_healthy = await self._nodes.is_healthy(node)
        except RequestFailed, TimeoutError:
            return False
        rtt_s = time.monotonic() - began_s
        if not is_healthy or rtt_s > HEALTH_CHECK_TIMEOUT_S:
            return False
        self._nodes.record_rtt(node, rtt_s)
        return True
