"""Measures downtime: the time in which buyers wait, or are refused, and no order
completes.

    threshold_s = stall_threshold_s(waits, fault_s)
    stalls = find_stalls(waits, threshold_s)
    total_s(downtime_periods(stalls, fault_s, end_s))

A stall begins when the next order is due, that is, when it would have completed had it
been as fast as the order before it. The stall ends when any order completes. It counts
if it lasts longer than the target's normal pauses and holds up several buyers.

A stall is an outage if it is long, or if most of the buyers in it are never served. Any
other stall is only a delay, like the pause between two slow blocks. Downtime is the sum
of the outages and of the longest delay, so a slow target's pauses do not add up.

A buyer who has been overtaken by a later one holds no stall open, because the target is
evidently serving. Downtime therefore does not follow the timeout after which that buyer
retries. The SLO plays no part. Buyers are the only probes, so both ends of a stall are
accurate to about one gap between arrivals. A late acknowledgement can split a stall of
a few seconds in two, which shortens the downtime.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from chandlery.bench.analysis.failures.outage import (
    RequestTiming,
    SlowStep,
    TimeInterval,
)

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
OUTAGE_S_MIN = 3.0
"""From this length up, a stall is an outage even if all of its buyers are served."""


class Stall(NamedTuple):
    """A period in which buyers waited and no order completed."""

    start_s: float
    end_s: float
    is_outage: bool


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


def find_stalls(waits: Sequence[RequestTiming], threshold_s: float) -> list[Stall]:
    """Return the stalls that count, in chronological order. The last one ends at
    infinity if no order completed after it. `waits` includes those before the fault.
    """
    by_arrival = sorted(wait for wait in waits if not isinstance(wait, SlowStep))
    arrivals_s = [wait.start_s for wait in by_arrival]
    stalls = []
    for start_s, end_s in _stall_periods(waits, threshold_s):
        first, last = (bisect_left(arrivals_s, at_s) for at_s in (start_s, end_s))
        failed_count = sum(not wait.succeeded for wait in by_arrival[first:last])
        is_outage = end_s - start_s >= OUTAGE_S_MIN or 2 * failed_count > last - first
        stalls.append(Stall(start_s, end_s, is_outage))
    return stalls


def _stall_periods(
    waits: Sequence[RequestTiming], threshold_s: float
) -> list[TimeInterval]:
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


def downtime_periods(
    stalls: Iterable[Stall], from_s: float, to_s: float
) -> tuple[TimeInterval, ...]:
    """Return the periods of downtime between two times, in chronological order."""
    outages: list[TimeInterval] = []
    delays: list[TimeInterval] = []
    for stall in stalls:
        start_s, end_s = max(stall.start_s, from_s), min(stall.end_s, to_s)
        if start_s < end_s:
            (outages if stall.is_outage else delays).append((start_s, end_s))
    longest_delay = sorted(delays, key=lambda period: period[1] - period[0])[-1:]
    return tuple(sorted(outages + longest_delay))


def total_s(periods: Iterable[TimeInterval]) -> float:
    """Return the total length of the periods."""
    return math.fsum(end_s - start_s for start_s, end_s in periods)
