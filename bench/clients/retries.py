"""The retry rule of the shop and of users' workloads, on both backends.

After a failed attempt, a client waits for the scenario's backoff. If the response has a
`Retry-After` header, it waits between one and two times that long instead, unless the
backoff is longer. The reason for the refusal makes no difference.

The shop retries a whole operation. The method of a user's workload runs only once, and
its single requests are retried, so that an acknowledged request is never sent again.
The load generator gives each such operation a `RequestJournal`, and stores its contents
however the operation ends.
"""

from dataclasses import dataclass, field
from random import Random

from chandlery.bench.results.samples import NS_PER_MS, RequestAttempt, WriteRecord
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


def retry_delay_ns(
    rule: ClientRetryPolicy, key: str, attempt: int, retry_after_s: float | None
) -> int | None:
    """Return the delay after a failed attempt, or None if it was the last one allowed.
    `key` identifies the operation, and attempts are counted from 1.
    """
    if attempt >= rule.attempts_max:
        return None
    delay_ms = backoff_ms(rule, key, attempt)
    if retry_after_s:
        requested_s = jittered_retry_after_s(retry_after_s, f"{key}/{attempt}")
        delay_ms = max(delay_ms, 1000 * requested_s)
    return int(delay_ms * NS_PER_MS)


def jittered_retry_after_s(retry_after_s: float, seed: str | None = None) -> float:
    """Return the wait after a `Retry-After` header. The jitter keeps clients from
    retrying at the same moment.
    """
    return retry_after_s * Random(seed).uniform(1, 2)


def backoff_ms(rule: ClientRetryPolicy, key: str, attempt: int) -> float:
    """Return the delay after a failed attempt. Its jitter is seeded by the operation's
    key, so every target gets the same delays.
    """
    if not rule.jitter:
        return rule.backoff_ms
    return rule.backoff_ms * (1 - rule.jitter * Random(f"{key}/{attempt}").random())
