"""Counts the requests that a CDN's edge caches answered without their origin."""

import time
from collections import Counter
from collections.abc import Collection
from typing import Any

from chandlery.bench.results.samples import NS_PER_S

CACHE_STATUS_HEADER = "X-Cache-Status"
HIT_STATUSES = frozenset({"HIT", "STALE", "UPDATING"})


class EdgeHitCounter:
    """The responses of edge caches, and their hits, in each second. `entrances` are the
    indices of the edge caches among a target's endpoints.
    """

    def __init__(self, entrances: Collection[int] = ()) -> None:
        self.entrances = entrances
        self._responses = Counter[int]()
        self._hits = Counter[int]()

    def record(self, cache_status: str | None) -> None:
        """Count one response of an edge cache."""
        second = time.monotonic_ns() // NS_PER_S
        self._responses[second] += 1
        self._hits[second] += cache_status in HIT_STATUSES

    def observations(self) -> list[dict[str, Any]]:
        """Return one record per second, timed at the middle of that second."""
        return [
            {
                "second_ns": second * NS_PER_S + NS_PER_S // 2,
                "edge_responses": count,
                "edge_hits": self._hits[second],
            }
            for second, count in self._responses.items()
        ]
