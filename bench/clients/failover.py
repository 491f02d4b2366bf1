"""Chooses among the addresses of a shop's load balancers, as a browser does.

A browser keeps using one of the addresses of a host name. When a connection is refused,
it tries the next address immediately. It then avoids the failed address for a while.
"""

import math
import time
from collections.abc import Awaitable, Callable, Sequence

from chandlery.bench.clients.http import Reply, RequestFailed

AVOID_S = 10.0
"""After an address fails, it is tried last for this many seconds."""


class Failover:
    """Sends requests to addresses that have not failed recently. All customers at one
    site share one instance.
    """

    def __init__(self) -> None:
        self._failed_at: dict[str, float] = {}

    async def request(
        self, urls: Sequence[str], send: Callable[[str], Awaitable[Reply]]
    ) -> Reply:
        """Send a request to the first of `urls` that has not failed recently.

        The next address is tried only if the request was certainly not sent. Other
        failures are raised, and the caller decides whether to retry.
        """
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
        # A timeout arrives as a cancellation, and must count as a failure too.
        except BaseException:
            self._failed_at[url] = time.monotonic()
            raise
