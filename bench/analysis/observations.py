"""Summarizes the blocks and the target's limits that a trial's clients observed."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import median
from typing import Any

from chandlery.bench.results.folder import from_json_data
from chandlery.bench.results.history import RawTrial


@dataclass(frozen=True, slots=True)
class BlockStatistics:
    """The blocks that the client observed during the load. A block's time is when the
    client had both the block and its receipts, in seconds since the start of the load.
    """

    block_arrival_times_s: list[float]
    median_interval_s: float | None
    longest_gap_s: float | None
    longest_gap_start_s: float | None
    max_transactions_per_block: int
    transaction_count: int
    re_signed_transaction_count: int
    response_verification_cpu_s: float | None = None
    """CPU seconds used by the client-side proxy that verifies node responses, if any.
    """


def summarize_blocks(
    observations: list[dict[str, Any]], load_s: float
) -> BlockStatistics | None:
    """Summarize the blocks that became final during the load, if there are any."""
    final_blocks = sorted(
        (line["final_ns"] / 1e9, line["transactions"])
        for line in observations
        if "final_ns" in line and 0 <= line["final_ns"] / 1e9 <= load_s
    )
    if not final_blocks:
        return None
    times_s = [time_s for time_s, _ in final_blocks]
    gaps = [(after - before, before) for before, after in pairwise(times_s)]
    longest = max(gaps, default=None)
    return BlockStatistics(
        times_s,
        median(gap for gap, _ in gaps) if gaps else None,
        None if longest is None else longest[0],
        None if longest is None else longest[1],
        max(count for _, count in final_blocks),
        sum(count for _, count in final_blocks),
        sum(line.get("signed_anew", 0) for line in observations),
        _response_verification_cpu_s(observations, load_s),
    )


def gateway_cores_between(raw: RawTrial, start_ns: float, end_ns: float) -> float:
    """Return the cores that the clients' gateway used in a period, or 0 without one."""
    samples = sorted(
        (line["at_ns"], line["verifying_cpu_s"])
        for line in raw.client_observations
        if "verifying_cpu_s" in line and start_ns <= line["at_ns"] <= end_ns
    )
    if not samples or samples[0][0] == samples[-1][0]:
        return 0.0
    (first_ns, first_cpu_s), (last_ns, last_cpu_s) = samples[0], samples[-1]
    return float((last_cpu_s - first_cpu_s) * 1e9 / (last_ns - first_ns))


def _response_verification_cpu_s(
    observations: list[dict[str, Any]], load_s: float
) -> float | None:
    samples = [
        line["verifying_cpu_s"]
        for line in observations
        if "verifying_cpu_s" in line and 0 <= line["at_ns"] / 1e9 <= load_s
    ]
    return max(samples) - min(samples) if samples else None


@dataclass(frozen=True, slots=True)
class LimitHitCount:
    """The number of requests of a load that one limit of the target refused, delayed or
    split, and the first of its messages.
    """

    limit: str
    requests: int
    message: str


def merge_limit_hits(hits: Iterable[LimitHitCount]) -> list[LimitHitCount]:
    """Add up the requests that hit the same limit."""
    by_limit: dict[str, LimitHitCount] = {}
    for hit in hits:
        first = by_limit.get(hit.limit, replace(hit, requests=0))
        by_limit[hit.limit] = replace(
            first,
            requests=first.requests + hit.requests,
        )
    return list(by_limit.values())


def limits_hit_in_trial(raw: RawTrial) -> list[LimitHitCount]:
    """Return the limits that a trial's load hit, over all load generators."""
    return merge_limit_hits(
        from_json_data(LimitHitCount, line)
        for line in raw.client_observations
        if "limit" in line
    )
