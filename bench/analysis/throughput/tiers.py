"""Computes how much of a load the standbys, the cache and the edge caches took."""

from dataclasses import dataclass

from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.samples import NS_PER_S


@dataclass(frozen=True, slots=True)
class TierUsage:
    """The use of each tier. A figure is None if its tier was absent or not measured."""

    standby_share: float | None = None
    """The fraction of the application's database transactions that ran on standbys."""
    cache_hit_ratio: float | None = None
    """The fraction of the cache's lookups that found a value, or 0 without any."""
    cache_lookups_per_session: float | None = None
    edge_hit_ratio: float | None = None
    """The fraction of all requests to edge caches that did not reach the origin."""


def tier_usage(raw: RawTrial, start_s: float, end_s: float) -> TierUsage:
    """Return the edges' use in a period, and the other tiers' in the whole load."""
    counters = raw.typed_metadata.tier_counters
    standby_share = hit_ratio = lookups_per_session = None
    if (on_standbys := counters.get("standby_transactions")) is not None:
        total = on_standbys + counters["primary_transactions"]
        standby_share = on_standbys / max(total, 1)
    if (hits := counters.get("cache_hits")) is not None:
        lookups = hits + counters["cache_misses"]
        hit_ratio = hits / max(lookups, 1)
        sessions = raw.typed_metadata.load.sessions
        lookups_per_session = lookups / max(sessions, 1)
    edge_ratio = edge_hit_ratio(raw, start_s, end_s)
    return TierUsage(standby_share, hit_ratio, lookups_per_session, edge_ratio)


def edge_hit_ratio(raw: RawTrial, start_s: float, end_s: float) -> float | None:
    """Return the edges' hit ratio in a period, or None if none sent a response."""
    seconds = [
        line
        for line in raw.client_observations
        if "edge_hits" in line and start_s <= line["second_ns"] / NS_PER_S < end_s
    ]
    responses: int = sum(line["edge_responses"] for line in seconds)
    hits: int = sum(line["edge_hits"] for line in seconds)
    return hits / responses if responses else None
