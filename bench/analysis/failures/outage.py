"""Measures the time outside the SLO after a fault. Reports, `spof`, the lab and the
live pages all take it from `measure_outage`. For downtime, see `downtime.py`.

    waits = [RequestTiming(9.0, 9.1, True), ...]
    outage = measure_outage(waits, fault_s=10.0, limit_s=1.0)
    outage.outside_slo_s, outage.last_affected_s, outage.longest_stall_s

A wait is affected if it fails or takes longer than the latency limit. Times are in
seconds on any one clock.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.shop import SHOP_WORKLOAD

(ORDER_OPERATION,) = SHOP_WORKLOAD.counted
OUTAGE_MERGE_GAP_S = 5.0
"""An outage continues through a gap between two affected waits if the gap is shorter
than this and nothing succeeds in it. A shop that refuses every order immediately would
otherwise have no outage.
"""
TimeInterval = tuple[float, float]


class RequestTiming(NamedTuple):
    """The time from the scheduled start of a request until its outcome was known."""

    start_s: float
    end_s: float
    succeeded: bool


class SlowStep(RequestTiming):
    """A buyer's wait for a step before the order, which was answered late. `succeeded`
    is False because no order completed, but the buyer continues.
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class OutageFigures:
    """The figures of one outage. Durations exclude any time before the fault."""

    periods_outside_slo_s: tuple[TimeInterval, ...] = ()
    """The periods outside the SLO, in chronological order."""
    last_affected_s: float = 0.0
    """Seconds from the fault until the last affected wait ended."""
    longest_stall_s: float = 0.0
    """The longest time in which clients waited and nothing succeeded. It can be
    positive although every wait met the SLO.
    """
    ongoing_stall_s: float = 0.0
    """The length of a stall in which a client is still waiting at `until_s`."""

    @property
    def outside_slo_s(self) -> float:
        """The total time outside the SLO."""
        return math.fsum(
            end_s - start_s for start_s, end_s in self.periods_outside_slo_s
        )


def measure_outage(
    waits: Iterable[RequestTiming],
    fault_s: float,
    limit_s: float,
    until_s: float = math.inf,
) -> OutageFigures:
    """Return the outage that followed a fault at `fault_s`.

    `limit_s` is the SLO's latency limit. A wait that ends after `until_s` counts as
    pending at that time, so it is affected only if it has already exceeded the limit.
    """
    observed: list[tuple[RequestTiming, bool]] = []
    is_pending = False
    for start_s, end_s, succeeded in sorted(waits, key=lambda wait: wait.end_s):
        if end_s < fault_s or start_s >= until_s:
            continue
        is_pending = end_s > until_s
        end_s = min(end_s, until_s)
        is_affected = end_s - start_s > limit_s or not (succeeded or is_pending)
        wait = RequestTiming(max(start_s, fault_s), end_s, succeeded and not is_pending)
        observed.append((wait, is_affected))
    periods = _merge_into_periods(observed)
    stalls_s = _stall_durations_s(observed)
    return OutageFigures(
        periods,
        last_affected_s=periods[-1][1] - fault_s if periods else 0.0,
        longest_stall_s=max(stalls_s, default=0.0),
        ongoing_stall_s=stalls_s[-1] if is_pending else 0.0,
    )


def _merge_into_periods(
    observed: Sequence[tuple[RequestTiming, bool]],
) -> tuple[TimeInterval, ...]:
    """Merge the affected waits into periods. `observed` is sorted by end time."""
    served_s = [w.end_s for w, affected in observed if w.succeeded and not affected]
    periods: list[TimeInterval] = []
    for start_s, end_s, _ in sorted(w for w, affected in observed if affected):
        if periods:
            from_s, to_s = periods[-1]
            is_unserved = bisect_right(served_s, start_s) <= bisect_right(
                served_s, to_s
            )
            if start_s - to_s < OUTAGE_MERGE_GAP_S and is_unserved:
                periods[-1] = from_s, max(to_s, end_s)
                continue
        periods.append((start_s, end_s))
    return tuple(periods)


def _stall_durations_s(observed: Sequence[tuple[RequestTiming, bool]]) -> list[float]:
    """Return for each wait how long nothing had succeeded when it ended. Time in which
    nobody waited is no stall. `observed` is sorted by end time.
    """
    # For each wait, the earliest start among it and the waits that end later.
    earliest_s = [*accumulate((w.start_s for w, _ in reversed(observed)), min)][::-1]
    stalls_s = []
    previous = RequestTiming(-math.inf, -math.inf, True)
    began_s = -math.inf
    for (wait, is_affected), first_s in zip(observed, earliest_s, strict=True):
        idle_s = first_s - previous.end_s
        if previous.succeeded:
            began_s = max(first_s, previous.end_s)
        elif idle_s > 0 and not (is_affected and idle_s < OUTAGE_MERGE_GAP_S):
            began_s = first_s
        stalls_s.append(wait.end_s - began_s)
        previous = wait
    return stalls_s


def request_timing_from_record(record: OperationRecord) -> RequestTiming:
    """Return the wait of one operation, including its retries."""
    start_s = record.intended_ns / NS_PER_S
    end_s = record.final_ns / NS_PER_S
    return RequestTiming(start_s, end_s, record.outcome == "ok")


def buyer_request_timing(
    wait: RequestTiming,
    operation: str,
    steps_left: Sequence[str],
    limit_s: float,
    counted: Sequence[str] = SHOP_WORKLOAD.counted,
) -> RequestTiming | None:
    """Return the wait that an operation adds to the outage of buyers, if any.

    Every operation in `counted` counts. An earlier step of the same session counts if
    it missed the SLO, because the clients of a stalled target get stuck before they can
    write.
    `steps_left` holds the operations that remain in the session.
    """
    if operation in counted:
        return wait
    is_met = wait.succeeded and wait.end_s - wait.start_s <= limit_s
    if is_met or not any(step in counted for step in steps_left):
        return None
    return SlowStep(wait.start_s, wait.end_s, False) if wait.succeeded else wait
