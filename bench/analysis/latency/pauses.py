"""Finds out for how long pauses of a load generator may have delayed an operation.

    GeneratorPauses(raw.generator_lag_samples).longest_delay_ns(record)

A generator wakes a task at fixed intervals, and stores how late each wake-up was, in
one line per second. A pause is therefore known by its length, and by the second in
which it ended.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.workload.schedule import shard_of_customer

PAUSE_US_MIN = 10_000
"""Shorter delays are the ordinary lag of an event loop."""


class GeneratorPauses:
    """The pauses of all load generators of one load."""

    def __init__(self, lag: Sequence[Mapping[str, Any]]) -> None:
        self._generator_count = 1 + max((s.get("generator", 0) for s in lag), default=0)
        self._paused_ns: dict[tuple[int, int], int] = {}
        """The total length of the pauses, by generator and by their last second."""
        for sample in lag:
            # The wake-ups that a pause has missed follow it, each less late.
            paused_us = sum(
                lag_us
                for previous_us, lag_us in pairwise([0, *sample["lags_us"]])
                if lag_us > previous_us and lag_us >= PAUSE_US_MIN
            )
            if paused_us:
                key = sample.get("generator", 0), int(sample["second"])
                self._paused_ns[key] = paused_us * 1000
        self._longest_ns = max(self._paused_ns.values(), default=0)

    def longest_delay_ns(self, record: OperationRecord) -> int:
        """Return the most time that an operation can have spent in pauses."""
        if not self._paused_ns:
            return 0
        generator = shard_of_customer(record.customer, self._generator_count)
        first_second = record.intended_ns // NS_PER_S
        last_second = (record.final_ns + self._longest_ns) // NS_PER_S
        delay_ns = 0
        for second in range(first_second, last_second + 1):
            paused_ns = self._paused_ns.get((generator, second), 0)
            from_ns = max(record.intended_ns, second * NS_PER_S - paused_ns)
            until_ns = min(record.final_ns, (second + 1) * NS_PER_S)
            delay_ns += max(0, min(paused_ns, until_ns - from_ns))
        return min(delay_ns, record.latency_ns)
