"""Rate-limits inbound handshakes per source address.

Each accepted connection takes a token of its address, and nothing is read before. A
peer that authenticates is refunded the tokens of both its connections, so only an
address whose connections prove nothing runs short.

Of the connections that wait, the newest goes first. A peer's second connection follows
its hello at once, so it passes the hellos of others, and its refund lets them in. Many
honest nodes behind one router therefore do not wait as a flood does.
"""

import asyncio
import socket
import time
from collections import deque
from collections.abc import Callable

from chandlery.common.timing import Buckets
from chandlery.node.transport import limits

EXPIRY_INTERVAL_S = 0.25
"""Longest time between two checks for connections that have waited too long."""


class HandshakeThrottle:
    """One token bucket per address, and a queue for each that has no token left."""

    def __init__(
        self,
        on_admitted: Callable[[socket.socket, str], None],
        on_expired: Callable[[str], None],
    ) -> None:
        """`on_expired` gets the address of each connection that waited too long."""
        self._on_admitted = on_admitted
        self._on_expired = on_expired
        self.buckets = Buckets(
            limits.MAX_STRANGERS, limits.HANDSHAKES_PER_S, limits.HANDSHAKES_BURST
        )
        self._queues: dict[str, deque[tuple[float, socket.socket]]] = {}
        """(time of arrival, connection), the oldest first."""
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def add(self, raw: socket.socket, address: str) -> bool:
        """Take charge of a connection; True if it is admitted immediately."""
        self._queues.setdefault(address, deque()).append((time.monotonic(), raw))
        if address not in self._timers:
            self._serve(address)
        return address not in self._queues

    def on_authenticated(self, address: str) -> None:
        """Refund the tokens of a connection and of its hello."""
        self.buckets[address].spend(-2)
        if address in self._timers:
            self._timers[address].cancel()
            self._serve(address)

    def close(self) -> None:
        """Close all connections that wait."""
        for address, queue in self._queues.items():
            self._timers.pop(address).cancel()
            for _, raw in queue:
                raw.close()
        self._queues.clear()

    def _serve(self, address: str) -> None:
        self._timers.pop(address, None)
        queue, bucket = self._queues[address], self.buckets[address]
        earliest_s = time.monotonic() - limits.HANDSHAKE_QUEUE_TIMEOUT_S
        while queue and queue[0][0] <= earliest_s:
            queue.popleft()[1].close()
            self._on_expired(address)
        while queue:
            if wait_s := bucket.spend(1):
                bucket.spend(-1)
                loop, wait_s = (
                    asyncio.get_running_loop(),
                    min(wait_s, EXPIRY_INTERVAL_S),
                )
                self._timers[address] = loop.call_later(wait_s, self._serve, address)
                return
            self._on_admitted(queue.pop()[1], address)
        del self._queues[address]
