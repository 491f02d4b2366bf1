"""Polling with a deadline, and token buckets for rate limiting.

Examples:

    receipt = wait_until(lambda: find(transaction), "the receipt", within_s=60)
    requests = TokenBucket(per_s=200)
    if not requests.try_take(): ...             # Reject the request.
    await asyncio.sleep(sent.take_with_overdraft(size))   # Or delay it.
"""

import time
from collections.abc import Callable

POLL_INTERVAL_S = 0.05


def wait_until[ResultT](
    probe: Callable[[], ResultT | None],
    what: str,
    within_s: float,
    poll_s: float = POLL_INTERVAL_S,
) -> ResultT:
    """Call `probe` repeatedly and return its first truthy result.

    Raises TimeoutError after `within_s` seconds. The parameter `what` describes the
    awaited condition in the error message.
    """
    deadline = time.monotonic() + within_s
    while True:
        result = probe()
        if result:
            return result
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {within_s:g} s waiting for: {what}")
        # Sleep and poll again. The condition depends on other processes, which send no
        # notification when it changes.
        time.sleep(poll_s)


class TokenBucket:
    """A token bucket that starts full and refills at `per_s` tokens per second.

    The bucket's `capacity` defaults to one second's worth of tokens. `clock` returns
    the time in seconds, and defaults to `time.monotonic`.
    """

    __slots__ = (
        "_available_tokens",
        "_capacity",
        "_clock",
        "_refill_rate_per_s",
        "_refilled_at_s",
    )

    def __init__(
        self,
        per_s: float,
        capacity: float | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._clock = clock
        self._refill_rate_per_s = per_s
        self._capacity = float(per_s if capacity is None else capacity)
        self._available_tokens = self._capacity
        self._refilled_at_s = time.monotonic() if clock is None else clock()

    def try_take(self, amount: float = 1) -> bool:
        """Take `amount` tokens and return True, or return False if too few are left."""
        self.take_with_overdraft(0)
        if self._available_tokens < amount:
            return False
        self._available_tokens -= amount
        return True

    def take_with_overdraft(self, amount: float) -> float:
        """Take `amount` tokens even if that overdraws the bucket. Return the seconds
        until the balance is back at zero, or 0 if the bucket is not overdrawn.
        """
        now_s = time.monotonic() if self._clock is None else self._clock()
        refill = (now_s - self._refilled_at_s) * self._refill_rate_per_s
        self._refilled_at_s = now_s
        self._available_tokens = balance = (
            min(self._capacity, self._available_tokens + refill) - amount
        )
        return 0.0 if balance >= 0 else -balance / self._refill_rate_per_s

    @property
    def is_at_least_half_full(self) -> bool:
        """True if the token bucket is at least half full."""
        self.take_with_overdraft(0)
        return self._available_tokens >= self._capacity / 2


class TokenBucketMap(dict[str, TokenBucket]):
    """A dict that creates a token bucket for each key on first use.

    Beyond `max_buckets`, the oldest bucket is evicted.
    """

    def __init__(
        self, max_buckets: int, per_s: float, capacity: float | None = None
    ) -> None:
        self._max_buckets = max_buckets
        self._refill_rate_per_s = per_s
        self._bucket_capacity = capacity

    def __missing__(self, name: str) -> TokenBucket:
        if len(self) >= self._max_buckets:
            del self[next(iter(self))]
        return self.setdefault(
            name, TokenBucket(self._refill_rate_per_s, self._bucket_capacity)
        )
