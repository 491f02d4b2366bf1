"""Chooses among the addresses of a shop's load balancers, as a browser does.

A browser keeps to one address of a name. When a connection is refused it tries the next
address immediately, and it avoids an address that has failed for a while.
"""

import math
import time
from collections.abc import Awaitable, Callable, Sequence

from chandlery.bench.clients.http import Reply, RequestFailed

AVOID_S = 10.0
"""Seconds for which an address that failed is tried last."""


class Failover:
    """The addresses that have failed recently, shared by the clients of one site."""

    def __init__(self) -> None:
        self._failed_at: dict[str, float] = {}

    async def request(
        self, urls: Sequence[str], send: Callable[[str], Awaitable[Reply]]
    ) -> Reply:
        """Send to the first healthy one of `urls`. A request moves to the next address
        only if it was certainly not sent; otherwise the caller's retry does."""
        *others, last = self._by_health(urls)
        for url in others:
            try:
                return await self._send(url, send)
            except RequestFailed as failure:
                if failure.sent:
                    raise
        return await self._send(last, send)

    def _by_health(self, urls: Sequence[str]) -> list[str]:
        since = time.monotonic() - AVOID_S
        return sorted(
            urls, key=lambda url: max(since, self._failed_at.get(url, -math.inf))
        )

    async def _send(self, url: str, send: Callable[[str], Awaitable[Reply]]) -> Reply:
        try:
            return await send(url)
        except BaseException:  # including the cancellation at the attempt's timeout
            self._failed_at[url] = time.monotonic()
            raise
