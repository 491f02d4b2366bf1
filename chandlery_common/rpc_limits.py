"""Recognizes the limits of Ethereum nodes in their JSON-RPC errors, and paces calls.

    if classify_limit_error(code, message) in TRANSIENT_LIMIT_KINDS:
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

LIMIT_KIND_RATE = "rate"
LIMIT_KIND_BATCH = "batch"
LIMIT_KIND_TXPOOL = "transaction pool"
TRANSIENT_LIMIT_KINDS = (LIMIT_KIND_RATE, LIMIT_KIND_TXPOOL)
"""The limits after which the same request succeeds if the client waits."""
HTTP_TOO_MANY_REQUESTS = 429
HTTP_CONTENT_TOO_LARGE = 413
LIMIT_EXCEEDED_CODE = -32005
TOTAL_RETRY_TIMEOUT_S = 120.0
"""How long setup and audit wait for a node that keeps refusing a request."""
INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 4.0
# Calls are paced over slightly more than a second, because the node sees them with
# varying delays.
RATE_WINDOW_S = 1.1
MAX_CALLS_PER_S = 1_000_000

_LIMIT_MESSAGE_PATTERNS = {
    LIMIT_KIND_RATE: r"rate.?limit|rate exceeded|too many requests|request limit"
    r"|request count"
    r"|per second|/sec|throttl|overloaded|is busy|indexing is in progress",
    LIMIT_KIND_BATCH: r"batch|(request|response) (is )?too (big|large)",
    LIMIT_KIND_TXPOOL: r"pool is full|account limit|too distant|too ?far ?in ?future"
    r"|nonce ?gap"
    r"|nonce too high|missing nonce|in-flight transaction limit",
}
_SIZE_OR_RANGE_LIMIT_PATTERN = re.compile(
    r"range|block|result|logs|gas|size|bytes|filter|at most"
)


def classify_limit_error(
    code: object, message: str, is_log_range: bool = False
) -> str | None:
    """Return the limit that caused an error (LIMIT_KIND_RATE, LIMIT_KIND_BATCH or
    LIMIT_KIND_TXPOOL), or None.

    `code` is a JSON-RPC error code or an HTTP status. `is_log_range` marks a log query
    over several blocks, for which a bare "limit exceeded" may refer to the range.
    """
    message = message.lower()
    if code == HTTP_TOO_MANY_REQUESTS:
        return LIMIT_KIND_RATE
    if "revert" in message:  # The rest of the message comes from a contract.
        return None
    for limit, pattern in _LIMIT_MESSAGE_PATTERNS.items():
        if re.search(pattern, message):
            return limit
    if code == LIMIT_EXCEEDED_CODE and not (
        is_log_range or _SIZE_OR_RANGE_LIMIT_PATTERN.search(message)
    ):
        return LIMIT_KIND_RATE
    return LIMIT_KIND_BATCH if code == HTTP_CONTENT_TOO_LARGE else None


def parse_retry_after_s(header: str) -> float | None:
    """Convert a `Retry-After` header, in seconds or as a date, to seconds from now."""
    if header.isdecimal():
        return float(header)
    with suppress(ValueError):
        return max(0.0, parsedate_to_datetime(header).timestamp() - time.time())
    return None


class Backoff:
    """The exponentially growing waits between the attempts at one request."""

    def __init__(self, patience_s: float) -> None:
        self._remaining_wait_budget_s = patience_s
        self._deadline_s = time.monotonic() + patience_s
        self._next_delay_s = INITIAL_BACKOFF_S

    def next_wait_s(self, at_least_s: float | None = None) -> float | None:
        """Return the seconds to wait, or None if that would exceed the patience."""
        wait_s = max(self._next_delay_s, at_least_s or 0.0)
        self._next_delay_s = min(2 * self._next_delay_s, MAX_BACKOFF_S)
        # The attempts themselves also use up patience.
        self._remaining_wait_budget_s = (
            min(self._remaining_wait_budget_s, self._deadline_s - time.monotonic())
            - wait_s
        )
        return wait_s if self._remaining_wait_budget_s >= 0 else None


class CallRateLimiter:
    """A sliding window that keeps a client within a number of calls per second.

    The window starts full, because an earlier client may just have used it up.
    """

    def __init__(self, calls_per_s: int) -> None:
        calls = min(calls_per_s, MAX_CALLS_PER_S)
        self._send_times_s = deque([time.monotonic()] * calls, calls)

    def required_wait_s(self, calls: int = 1) -> float:
        """Return the seconds until this many calls may be sent together."""
        return max(
            0.0, self._send_times_s[calls - 1] + RATE_WINDOW_S - time.monotonic()
        )

    def record_sent_calls(self, calls: int = 1) -> None:
        """Record that calls are being sent now."""
        self._send_times_s.extend([time.monotonic()] * calls)
