"""Waits for others with a deadline, and limits how much others may ask in a time.

receipt = wait_until(lambda: find(transaction), "the receipt", within_s=60)

requests = TokenBucket(per_s=200)
if not requests.take(): ...             # refuse it
await asyncio.sleep(sent.spend(size))   # or let it wait
"""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

POLL_S = 0.05


def wait_until(
    probe: Callable[[], T | None], what: str, within_s: float, poll_s: float = POLL_S
) -> T:
    """The first true result of the probe. Raises TimeoutError, which says `what`."""
    deadline = time.monotonic() + within_s
    while True:
        answer = probe()
        if answer:
            return answer
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {within_s:g} s: {what}")
        time.sleep(poll_s)  # the other process sends no notification


class TokenBucket:
    """Refills at `per_s` tokens per second up to `most`, by default those of a second;
    full at first. `clock` gives seconds, by default those of `time.monotonic`."""

    __slots__ = ("_at_s", "_clock", "_left", "_most", "_per_s")

    def __init__(
        self,
        per_s: float,
        most: float | None = None,
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._clock = clock
        self._per_s = per_s
        self._most = float(per_s if most is None else most)
        self._left = self._most
        self._at_s = time.monotonic() if clock is None else clock()

    def take(self, amount: float = 1) -> bool:
        """Take tokens if there are as many; False takes none."""
        self.spend(0)
        if self._left < amount:
            return False
        self._left -= amount
        return True

    def spend(self, amount: float) -> float:
        """Take tokens in any case; returns for how many seconds the bucket is overdrawn
        now, 0 if it is not."""
        now_s = time.monotonic() if self._clock is None else self._clock()
        gained = (now_s - self._at_s) * self._per_s
        self._at_s = now_s
        self._left = left = min(self._most, self._left + gained) - amount
        return 0.0 if left >= 0 else -left / self._per_s

    @property
    def is_rested(self) -> bool:
        """True if it is at least half full, so it was not exhausted for a while."""
        return self._left >= self._most / 2


class Buckets(dict[str, TokenBucket]):
    """One for each name that is asked for; beyond `kept`, the oldest is forgotten."""

    def __init__(self, kept: int, per_s: float, most: float | None = None) -> None:
        self._kept, self._per_s, self._most = kept, per_s, most

    def __missing__(self, name: str) -> TokenBucket:
        if len(self) >= self._kept:
            del self[next(iter(self))]
        return self.setdefault(name, TokenBucket(self._per_s, self._most))
