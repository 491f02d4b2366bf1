"""Measures downtime: the time in which buyers wait, or are refused, and no order
completes.

    threshold_s = stall_threshold_s(waits, fault_s)
    periods = downtime_periods(waits, threshold_s)
    total_s(clip_periods(periods, fault_s, end_s))

A stall begins when the next order is due, that is, when it would have completed had it
been as fast as the order before it. The stall ends when any order completes. Downtime
is the sum of the stalls that last longer than the target's normal pauses and hold up
several buyers.

A buyer who has been overtaken by a later one holds no stall open, because the target is
evidently serving. Downtime therefore does not follow the timeout after which that buyer
retries. The SLO plays no part. Buyers are the only probes, so both ends of a stall are
accurate to about one gap between arrivals.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

from chandlery.bench.analysis.outage import RequestTiming, TimeInterval

STALL_THRESHOLD_S_MIN = 0.25
"""A shorter stall is never downtime. A disk flush or the scheduler can cause one."""
STALLED_BUYERS_MIN = 3
"""Minimum number of consecutive buyers that a stall holds up. Fewer are only slow or
failed buyers, and at a low rate the silence after them says nothing about the target.
"""
NORMAL_GAP_FACTOR = 1.5
"""Separates a chain's normal block interval from a missed block."""
NORMAL_LATENCY_FACTOR = 2.0
NORMAL_LATENCY_QUANTILE = 0.9


def stall_threshold_s(waits: Iterable[RequestTiming], fault_s: float) -> float:
    """Return the length up to which a stall is normal, such as the wait for a block.

    The orders before the first fault, at `fault_s`, give two upper bounds: the longest
    gap between completions, and the latency. The first is too high at a low rate, and
    the second if orders queue, so the lower one applies.
    """
    served = [wait for wait in waits if wait.succeeded and wait.end_s < fault_s]
    if not served:
        return STALL_THRESHOLD_S_MIN
    first_arrival_s = min(wait.start_s for wait in served)
    times_s = [first_arrival_s, *sorted(wait.end_s for wait in served), fault_s]
    gap_s = max(later - earlier for earlier, later in pairwise(times_s))
    latencies_s = sorted(map(_latency_s, served))
    latency_s = latencies_s[int(NORMAL_LATENCY_QUANTILE * len(served))]
    normal_s = min(NORMAL_GAP_FACTOR * gap_s, NORMAL_LATENCY_FACTOR * latency_s)
    return max(STALL_THRESHOLD_S_MIN, normal_s)


def downtime_periods(
    waits: Sequence[RequestTiming], threshold_s: float
) -> list[TimeInterval]:
    """Return the stalls that are downtime, in chronological order. The last one ends at
    infinity if no order completed after it. `waits` includes those before the fault.
    """
    arrivals_s = sorted(wait.start_s for wait in waits)
    completed = sorted(
        (wait for wait in waits if wait.succeeded),
        key=lambda wait: (wait.end_s, wait.start_s),
    )
    periods = []
    previous_end_s = -math.inf
    # These describe the newest arrival that has been served: the index of the arrival
    # after it, and its latency.
    first_waiting = 0
    expected_latency_s = 0.0
    for order in completed:
        due_count = bisect_right(arrivals_s, order.end_s - expected_latency_s)
        held_up_count = due_count - first_waiting
        next_arrival = bisect_right(arrivals_s, order.start_s)
        is_prompt = _latency_s(order) <= expected_latency_s + threshold_s
        if is_prompt and first_waiting < next_arrival <= due_count:
            held_up_count -= 1  # This buyer arrived when the stall was over.
        if held_up_count >= STALLED_BUYERS_MIN:
            due_s = arrivals_s[first_waiting] + expected_latency_s
            start_s = max(due_s, previous_end_s)
            if order.end_s - start_s > threshold_s:
                periods.append((start_s, order.end_s))
        previous_end_s = order.end_s
        if next_arrival > first_waiting:
            first_waiting = next_arrival
            expected_latency_s = _latency_s(order)
    if len(arrivals_s) - first_waiting >= STALLED_BUYERS_MIN:
        start_s = max(arrivals_s[first_waiting] + expected_latency_s, previous_end_s)
        if max(wait.end_s for wait in waits) - start_s > threshold_s:
            periods.append((start_s, math.inf))
    return periods


def _latency_s(wait: RequestTiming) -> float:
    return wait.end_s - wait.start_s


def clip_periods(
    periods: Iterable[TimeInterval], from_s: float, to_s: float
) -> tuple[TimeInterval, ...]:
    """Return the parts of the periods that lie between two times."""
    clipped = ((max(start_s, from_s), min(end_s, to_s)) for start_s, end_s in periods)
    return tuple((start_s, end_s) for start_s, end_s in clipped if start_s < end_s)


def total_s(periods: Iterable[TimeInterval]) -> float:
    """Return the total length of the periods."""
    return math.fsum(end_s - start_s for start_s, end_s in periods)
