"""Retries the single requests of an operation in a user's workload.

The workload's method runs only once, so a request that was acknowledged is never sent
again. The load generator gives each operation a `RequestJournal`, and stores its
contents however the operation ends.
"""

from dataclasses import dataclass, field
from random import Random

from chandlery.bench.results.samples import RequestAttempt, WriteRecord
from chandlery.bench.workload.scenario import ClientRetryPolicy


@dataclass(slots=True)
class RequestJournal:
    """The retry rule of one operation, and what has happened to its requests. Times are
    nanoseconds since the monotonic time `origin_ns`.
    """

    policy: ClientRetryPolicy
    origin_ns: int
    deadline_ns: int
    attempt_began_ns: int = 0
    """The start of the operation, or of its latest retry."""
    retried_attempts: list[RequestAttempt] = field(default_factory=list)
    writes: list[WriteRecord] = field(default_factory=list)


def backoff_ms(rule: ClientRetryPolicy, key: str, attempt: int) -> float:
    """Return the delay after a failed attempt. Its jitter is seeded by the operation's
    key, so every target gets the same delays.
    """
    if not rule.jitter:
        return rule.backoff_ms
    return rule.backoff_ms * (1 - rule.jitter * Random(f"{key}/{attempt}").random())
