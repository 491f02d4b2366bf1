"""Rate-limits inbound handshakes per source IP address.

Each address has a token bucket. A new connection takes one token before anything is
read, and is queued if the bucket is empty. A handshake uses two connections: one for
the hello request and one for the WebSocket. A peer that authenticates gets both tokens
back, so only failed handshakes drain the bucket.

Queued connections are served newest first, which helps when many honest nodes share one
NAT address. A node that is halfway through its handshake can finish before other nodes
start theirs. Its refunded tokens then let the next node proceed.
"""

import asyncio
import socket
import time
from collections import deque
from collections.abc import Callable

from chandlery.common.timing import TokenBucketMap
from chandlery.node.transport import limits, rate_limits

TIMEOUT_CHECK_INTERVAL_S = 0.25
"""Maximum interval between checks for queued connections that have exceeded
HANDSHAKE_QUEUE_TIMEOUT_S.
"""


class HandshakeThrottle:
    """A token bucket per source address, with a queue of waiting connections."""

    def __init__(
        self,
        on_admitted: Callable[[socket.socket, str], None],
        on_expired: Callable[[str], None],
    ) -> None:
        """`on_admitted` is called with each connection that may proceed. `on_expired`
        is called with the source address of each connection that was closed after
        waiting too long.
        """
        self._on_connection_admitted = on_admitted
        self._on_queue_wait_expired = on_expired
        self.token_buckets = TokenBucketMap(
            limits.MAX_TRACKED_ADDRESSES,
            rate_limits.HANDSHAKES_PER_S,
            rate_limits.HANDSHAKE_BUCKET_CAPACITY,
        )
        self._queued_connections_by_ip: dict[
            str, deque[tuple[float, socket.socket]]
        ] = {}
        """The queued connections of each address with their arrival times, oldest
        first.
        """
        self._retry_timers_by_ip: dict[str, asyncio.TimerHandle] = {}

    def admit_or_queue_connection(self, raw: socket.socket, address: str) -> bool:
        """Queue a new connection; return True if it is admitted immediately."""
        self._queued_connections_by_ip.setdefault(address, deque()).append(
            (time.monotonic(), raw)
        )
        if address not in self._retry_timers_by_ip:
            self._admit_or_expire_connections(address)
        return address not in self._queued_connections_by_ip

    def on_authenticated(self, address: str) -> None:
        """Refund two rate limit tokens to the source address of a peer that has
        authenticated, one for each of the two connections that its handshake used.
        """
        self.token_buckets[address].take_with_overdraft(-2)
        if address in self._retry_timers_by_ip:
            self._retry_timers_by_ip[address].cancel()
            self._admit_or_expire_connections(address)

    def close(self) -> None:
        """Close all queued connections."""
        for address, queue in self._queued_connections_by_ip.items():
            self._retry_timers_by_ip.pop(address).cancel()
            for _, sock in queue:
                sock.close()
        self._queued_connections_by_ip.clear()

    def _admit_or_expire_connections(self, address: str) -> None:
        self._retry_timers_by_ip.pop(address, None)
        queue = self._queued_connections_by_ip[address]
        bucket = self.token_buckets[address]
        cutoff_s = time.monotonic() - rate_limits.HANDSHAKE_QUEUE_TIMEOUT_S
        while queue and queue[0][0] <= cutoff_s:
            queue.popleft()[1].close()
            self._on_queue_wait_expired(address)
        while queue:
            if wait_s := bucket.take_with_overdraft(1):
                bucket.take_with_overdraft(-1)
                loop = asyncio.get_running_loop()
                wait_s = min(wait_s, TIMEOUT_CHECK_INTERVAL_S)
                self._retry_timers_by_ip[address] = loop.call_later(
                    wait_s, self._admit_or_expire_connections, address
                )
                return
            self._on_connection_admitted(queue.pop()[1], address)
        del self._queued_connections_by_ip[address]
