"""Recognizes the limits of Ethereum nodes in their JSON-RPC errors, and paces calls.

    if limit_of(code, message) in PASSING:
        time.sleep(wait_s)  # and send the request again

Error codes do not identify a limit. For example, -32005 is a rate limit at Infura, a
batch limit in Besu and Nethermind, and a log range limit in several nodes. The message
therefore decides.

Sources: rpc/handler.go in geth, RpcErrorType in Besu, the error codes of jsonrpsee
(which reth uses), and the retry rules of alloy for hosted providers.
"""

import re
import time
from collections import deque
from contextlib import suppress
from email.utils import parsedate_to_datetime

RATE, BATCH, POOL = "rate", "batch", "transaction pool"
PASSING = (RATE, POOL)
"""The limits after which the same request succeeds if the client waits."""
TOO_MANY_REQUESTS, TOO_LARGE, LIMIT_EXCEEDED = 429, 413, -32005
PATIENCE_S = 120.0
"""How long setup and audit wait for a node that keeps refusing a request."""
FIRST_WAIT_S, WAIT_S_MAX = 0.25, 4.0
# Calls are paced over slightly more than a second, because the node sees them with
# varying delays.
WINDOW_S = 1.1
CALLS_PER_S_MAX = 1_000_000

_MESSAGES = {
    RATE: r"rate.?limit|rate exceeded|too many requests|request limit|request count"
    r"|per second|/sec|throttl|overloaded|is busy|indexing is in progress",
    BATCH: r"batch|(request|response) (is )?too (big|large)",
    POOL: r"pool is full|account limit|too distant|too ?far ?in ?future|nonce ?gap"
    r"|nonce too high|missing nonce|in-flight transaction limit",
}
_OTHER_LIMIT = re.compile(r"range|block|result|logs|gas|size|bytes|filter|at most")


def limit_of(code: object, message: str, is_log_range: bool = False) -> str | None:
    """Return the limit that caused an error (RATE, BATCH or POOL), or None.

    `code` is a JSON-RPC error code or an HTTP status. `is_log_range` marks a log query
    over several blocks, for which a bare "limit exceeded" may refer to the range.
    """
    message = message.lower()
    if code == TOO_MANY_REQUESTS:
        return RATE
    if "revert" in message:  # The rest of the message comes from a contract.
        return None
    for limit, pattern in _MESSAGES.items():
        if re.search(pattern, message):
            return limit
    if code == LIMIT_EXCEEDED and not (is_log_range or _OTHER_LIMIT.search(message)):
        return RATE
    return BATCH if code == TOO_LARGE else None


def retry_after_s(header: str) -> float | None:
    """Convert a `Retry-After` header, in seconds or as a date, to seconds from now."""
    if header.isdecimal():
        return float(header)
    with suppress(ValueError):
        return max(0.0, parsedate_to_datetime(header).timestamp() - time.time())
    return None


class Backoff:
    """The exponentially growing waits between the attempts at one request."""

    def __init__(self, patience_s: float) -> None:
        self._left_s = patience_s
        self._end_s = time.monotonic() + patience_s
        self._next_s = FIRST_WAIT_S

    def wait_s(self, at_least_s: float | None = None) -> float | None:
        """Return the seconds to wait, or None if that would exceed the patience."""
        wait_s = max(self._next_s, at_least_s or 0.0)
        self._next_s = min(2 * self._next_s, WAIT_S_MAX)
        # The attempts themselves also use up patience.
        self._left_s = min(self._left_s, self._end_s - time.monotonic()) - wait_s
        return wait_s if self._left_s >= 0 else None


class Pace:
    """A sliding window that keeps a client within a number of calls per second.

    The window starts full, because an earlier client may just have used it up.
    """

    def __init__(self, calls_per_s: int) -> None:
        calls = min(calls_per_s, CALLS_PER_S_MAX)
        self._sent_s = deque([time.monotonic()] * calls, calls)

    def wait_s(self, calls: int = 1) -> float:
        """Return the seconds until this many calls may be sent together."""
        return max(0.0, self._sent_s[calls - 1] + WINDOW_S - time.monotonic())

    def sent(self, calls: int = 1) -> None:
        """Record that calls are being sent now."""
        self._sent_s.extend([time.monotonic()] * calls)
