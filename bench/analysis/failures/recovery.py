"""Decides whether service is normal again after a fault, and since when.

    calls = calls_by_operation(records)
    usual = failure_shares(calls, warmup_s, fault_s)
    recovery = measure_recovery(calls, usual, fault_s, end_s)
    recovery.failing_operations, recovery.last_failure_s

A target has recovered when every operation that worked before the fault works again.
An operation works if under 1 % of its recent calls fail after their retries. Latency
plays no part, so a slow target that serves everybody has recovered. Reports, the gate,
`spof`, the lab and the live pages all use this rule. Times are seconds on one clock.
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from chandlery.bench.analysis.failures.outage import (
    RequestTiming,
    request_timing_from_record,
)
from chandlery.bench.analysis.latency.objective import is_generator_failure
from chandlery.bench.results.samples import OperationRecord

FAILURE_SHARE_LIMIT = 0.01
FAILURE_COUNT_MIN = 2
"""A single failure does not show that an operation is broken."""
WINDOW_S = 10.0
WINDOW_CALLS_MIN = 10
"""The recent calls are those of the last WINDOW_S, but at least this many."""
STABLE_S = 5.0
"""Time without a failure that shows a recovery, as opposed to a lull. In a short
observation, a quarter of its length is enough.
"""
LASTING_S_MIN = 1.0
"""Failures that only began this close to the end do not show a lasting failure."""
USUAL_FAILURES_SIGMAS = 3.0
"""An operation that sometimes failed before the fault may keep failing at that rate,
plus this many standard deviations.
"""

CallsByOperation = Mapping[str, Sequence[RequestTiming]]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The state of a target's operations at the end of an observation."""

    last_failure_s: float
    """When the last call began that failed while its operation was not working. It is
    the time of the fault if all operations kept working.
    """
    failing_operations: tuple[str, ...]
    """The operations that worked before the fault, and do not work again."""


def was_up_to_target(record: OperationRecord) -> bool:
    """Return whether the target, and not the benchmark, decided an operation's end."""
    return not (record.is_interrupted or is_generator_failure(record))


def calls_by_operation(records: Iterable[OperationRecord]) -> CallsByOperation:
    """Group the operations whose outcome was up to the target."""
    calls = defaultdict[str, list[RequestTiming]](list)
    for record in records:
        if was_up_to_target(record):
            calls[record.operation].append(request_timing_from_record(record))
    return dict(calls)


def calls_ended_before(calls: CallsByOperation, at_s: float) -> CallsByOperation:
    """Return the calls that an event at `at_s` cannot have affected."""
    return {
        name: [call for call in timings if call.end_s < at_s]
        for name, timings in calls.items()
    }


def failure_shares(
    calls: CallsByOperation, from_s: float, to_s: float
) -> dict[str, float]:
    """Return the share of each operation's calls that failed within a period."""
    shares = {}
    for name, timings in calls_ended_before(calls, to_s).items():
        if within := [call for call in timings if call.start_s >= from_s]:
            shares[name] = sum(not call.succeeded for call in within) / len(within)
    return shares


def measure_recovery(
    calls: CallsByOperation,
    usual_failure_shares: Mapping[str, float],
    fault_s: float,
    end_s: float,
    outage_end_s: float = -math.inf,
) -> Recovery:
    """Judge the calls that were in progress between `fault_s` and `end_s`.

    `outage_end_s` is when a total outage ended. A rare operation that has not failed
    since then may simply not have been called, so it does not count as failing.
    """
    stable_s = min(STABLE_S, (end_s - fault_s) / 4)
    last_failure_s = fault_s
    failing = []
    for name, timings in sorted(calls.items()):
        observed = sorted(
            c for c in timings if c.end_s >= fault_s and c.start_s < end_s
        )
        window = _RecentFailures(observed, usual_failure_shares.get(name, 0.0))
        if (last := window.last_failure_in_excess()) is None:
            continue
        failed_s = observed[last].start_s
        last_failure_s = max(last_failure_s, failed_s)
        has_succeeded_since = any(call.succeeded for call in observed[last + 1 :])
        is_stable = has_succeeded_since and end_s - failed_s >= stable_s
        if not is_stable and failed_s >= outage_end_s and window.is_failing_at(end_s):
            failing.append(name)
    return Recovery(last_failure_s, tuple(failing))


class _RecentFailures:
    """Counts the failures in a window that slides over one operation's calls, which are
    sorted by their start.
    """

    def __init__(self, calls: Sequence[RequestTiming], usual_share: float) -> None:
        self._calls = calls
        self._usual_share = usual_share
        self._starts_s = [call.start_s for call in calls]
        self._failures_before = [0, *accumulate(not call.succeeded for call in calls)]

    def last_failure_in_excess(self) -> int | None:
        """Return the index of the last failure with too many others shortly before. A
        failure after a hundred successes is a stray one, even soon after an outage.
        """
        failed = [index for index, call in enumerate(self._calls) if not call.succeeded]
        for previous, index in reversed([*pairwise(failed)]):
            is_stray = (index - previous) * FAILURE_SHARE_LIMIT > 1
            if not is_stray and self._is_in_excess(index):
                return index
        return None

    def is_failing_at(self, end_s: float) -> bool:
        """Return whether too many of the latest calls failed, and not only just now."""
        last = len(self._calls) - 1
        recent = self._calls[self._first_in_window(last) :]
        is_lasting = any(
            not call.succeeded and end_s - call.start_s >= LASTING_S_MIN
            for call in recent
        )
        return is_lasting and self._is_in_excess(last)

    def _first_in_window(self, last: int) -> int:
        first = bisect_left(self._starts_s, self._starts_s[last] - WINDOW_S)
        return max(0, min(first, last + 1 - WINDOW_CALLS_MIN))

    def _is_in_excess(self, last: int) -> bool:
        first = self._first_in_window(last)
        count = last + 1 - first
        failures = self._failures_before[last + 1] - self._failures_before[first]
        expected = count * self._usual_share
        deviation = math.sqrt(expected * (1 - self._usual_share))
        excess = failures - expected - USUAL_FAILURES_SIGMAS * deviation
        return excess >= max(FAILURE_COUNT_MIN, FAILURE_SHARE_LIMIT * count)
