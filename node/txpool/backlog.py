"""Limits the pool to the work that the chain can finish soon.

What the chain finished in the last MAX_WAIT_MS is what it can be expected to finish in
the next. A client's transaction is refused if more than that is ahead of it, and if the
waiting transactions are already late. A burst that the chain absorbs is not refused.

One sender cannot cause the refusal of others. Senders take turns in a block, so a long
queue puts only one transaction ahead of a newcomer. Transactions that are stuck behind
a nonce gap or a low fee do not count, and a block that mostly served one sender lifts
the limit. The limit also expires without blocks, as a stalled chain is not overloaded.
"""

import math
from collections import Counter, deque
from collections.abc import Sequence
from statistics import median_high, median_low

from chandlery.node.txpool.queues import PoolEntry

LATE_AFTER_MS = 500
"""A transaction is late after waiting this much longer than the chain's block time."""
MAX_WAIT_MS = 2_000
"""The longest expected wait of an accepted transaction, beyond two block times."""
MIN_LIMIT = 128
"""This many transactions may always wait, so that a quiet chain can pick up speed."""
STALLED_AFTER_MS = 10_000
"""The limit expires this long after a block, in addition to two block times."""


class BacklogLimit:
    """The number of transactions that may be ahead of a new one."""

    def __init__(self) -> None:
        self._recent_blocks: deque[tuple[int, int]] = deque()
        """The commit time and transaction count of each block in the window, and of the
        one before them.
        """
        self._limit = math.inf
        self._expires_at_ms = self._late_after_ms = 0
        self._was_block_late = False
        self.typical_tip = 0
        """The median priority fee in the last block. A higher one overtakes."""

    def on_block(
        self,
        included: Sequence[PoolEntry | None],
        gas_used: Sequence[int],
        block_time_ms: int,
        at_ms: int,
    ) -> None:
        """Measure a final block. `included` has the pool's entry for each transaction,
        or None if the pool never held it. `block_time_ms` is the configured minimum.
        """
        window_ms = MAX_WAIT_MS + 2 * block_time_ms
        blocks = self._recent_blocks
        blocks.append((at_ms, len(included)))
        while len(blocks) > 2 and blocks[1][0] < at_ms - window_ms:
            blocks.popleft()
        if not included:
            return
        gas_by_sender: Counter[bytes] = Counter()
        for entry, gas in zip(included, gas_used, strict=True):
            if entry is not None:
                gas_by_sender[entry.info.sender] += gas
        if 2 * max(gas_by_sender.values(), default=1) > gas_by_sender.total():
            self._limit = math.inf
            return
        finished = sum(count for _, count in blocks) - blocks[0][1]
        span_ms = max(window_ms, at_ms - blocks[0][0])
        self._limit = max(MIN_LIMIT, finished * window_ms / span_ms)
        self._late_after_ms = LATE_AFTER_MS + block_time_ms
        entries = [entry for entry in included if entry is not None]
        wait_ms = at_ms - median_high(entry.at_ms for entry in entries)
        self._was_block_late = wait_ms > self._late_after_ms
        self._expires_at_ms = at_ms + STALLED_AFTER_MS + 2 * block_time_ms
        self.typical_tip = median_low(entry.info.priority_fee for entry in entries)

    def is_half_used(self, ahead: int, at_ms: int) -> bool:
        """Return whether a late block has just left half as many transactions waiting
        as the limit allows. A chain that has halted makes no such block.
        """
        return (
            self._was_block_late
            and 2 * ahead > self._limit
            and at_ms < self._recent_blocks[-1][0] + MAX_WAIT_MS
        )

    def is_exceeded(self, ahead: int, waiting_since_ms: int, at_ms: int) -> bool:
        """Return whether a transaction with `ahead` others before it waits too long."""
        is_late = self._was_block_late or at_ms - waiting_since_ms > self._late_after_ms
        return is_late and ahead > self._limit and at_ms < self._expires_at_ms
