"""Decides when pending transactions start the next block, like a group commit.

A block costs every validator the same messages, signatures and fsyncs, whether it holds
one transaction or a thousand. So a lone transaction starts a block immediately, while a
steady flow is batched. Blocks then start LINGER_MS apart, or up to MAX_HOLD_MS after
the previous block when many transactions are pending. The delay ends early once the
pending transactions would fill TARGET_SHARE of the EIP-1559 gas target.

Each validator decides from its own pool and clock. Its round timer starts only after
the delay, so the delay causes no round change. A proposal that arrives during the delay
is accepted immediately. If the genesis file or a vote sets a block interval, that
interval replaces LINGER_MS (`node.consensus.timers.follows_need`).
"""

import math
from collections import deque
from collections.abc import Callable

from chandlery.node.chain.block import ELASTICITY, Header
from chandlery.node.consensus.events import TransactionsPending
from chandlery.node.consensus.timers import follows_need, missed_turns
from chandlery.node.driver.context import Context

LINGER_MS = 40
"""Time from the start of one block to the start of the next while transactions arrive
steadily.
"""
RATE_WINDOW_MS = 200
"""Time window over which the transaction rate is measured."""
LINGER_FROM = 1.5
LINGER_FULLY_FROM = 2.5
"""Transaction rates that control batching, in transactions per LINGER_MS.

Below LINGER_FROM, blocks are not delayed. The delay then grows with the rate, and
reaches the full LINGER_MS at LINGER_FULLY_FROM. With these values, a single client that
sends transactions back to back waits about 20 ms.
"""
WAITING_PER_MS = 2
"""Under load, the next block is delayed by one millisecond for each WAITING_PER_MS
pending transactions.
"""
MAX_HOLD_MS = 300
"""Maximum delay of the next block while many transactions are pending."""
TARGET_SHARE = 0.75
"""Share of a block's EIP-1559 gas target at which batching ends. The next block starts
as soon as the pending transactions would fill this share. The remaining gas is left for
transactions that arrive in the meantime.
"""


def target_batch_size(header: Header, included: int) -> float:
    """Return the number of pending transactions at which the next block starts without
    further delay.

    The number keeps the next block below its gas target, because a larger block raises
    the base fee (EIP-1559). Gas per transaction is estimated from the previous block,
    whose header is `header` and whose transaction count is `included`.
    """
    if not header.gas_used or not header.base_fee_per_gas:
        return math.inf
    return TARGET_SHARE * header.gas_limit / ELASTICITY * included / header.gas_used


def hold_ms(waiting: int, included: int) -> int:
    """Return the milliseconds by which to delay the next block.

    `waiting` is the number of pending transactions, and `included` is the number of
    transactions in the previous block.
    """
    if waiting >= included:
        return 0
    return min(MAX_HOLD_MS, waiting // WAITING_PER_MS)


def linger_ms(recent: int) -> int:
    """Return the time between block starts, given the number of transactions that
    became final in the last RATE_WINDOW_MS."""
    expected = recent * LINGER_MS / RATE_WINDOW_MS
    share = (expected - LINGER_FROM) / (LINGER_FULLY_FROM - LINGER_FROM)
    return round(LINGER_MS * max(0.0, min(1.0, share)))


class Pacing:
    """Decides when the next block should start, and then notifies the consensus engine
    that transactions are pending. It does so at most once per height.
    """

    def __init__(
        self, context: Context, on_begin: Callable[[], None] = lambda: None
    ) -> None:
        """`on_begin` is called just before the consensus engine is told to start a
        block.
        """
        self._context = context
        self._on_begin = on_begin
        self._alarm = context.alarm(self.on_admitted)
        self._recent: deque[tuple[int, int]] = deque()
        """The commit time and transaction count of each block in the last
        RATE_WINDOW_MS.
        """
        self._proposed_ms: int | None = None
        self._is_signalled = False
        self._included = 0
        self._enough = math.inf
        self._held_until_ms = self._linger_until_ms = 0

    def on_proposed(self, height: int) -> None:
        """Record when the first proposal of the next height arrived."""
        if self._proposed_ms is None and height == self._context.height + 1:
            self._proposed_ms = self._context.now_ms

    def on_head(self, included: int) -> bool:
        """Handle a new final block; `included` is its number of transactions.

        Return True if the next block should start now. Otherwise a TransactionsPending
        event is sent to the consensus engine when the next block is due.
        """
        context, began_ms, self._proposed_ms = self._context, self._proposed_ms, None
        final_ms = context.head_since_ms
        self._recent.append((final_ms, included))
        while self._recent[0][0] <= final_ms - RATE_WINDOW_MS:
            self._recent.popleft()
        self._included = included
        self._enough = target_batch_size(context.head.header, included)
        self._held_until_ms = self._linger_until_ms = 0
        if not self._is_proposer_expected_late():
            wait_ms = hold_ms(self._waiting, included)
            if not self._is_negligible(wait_ms):
                self._held_until_ms = final_ms + wait_ms
            if began_ms is not None and follows_need(context.consensus):
                recent = sum([size for _, size in self._recent])
                self._linger_until_ms = began_ms + linger_ms(recent)
        self._is_signalled = self._is_due()
        return self._is_signalled

    def on_admitted(self) -> None:
        """Tell the consensus engine to start a block if one is due.

        This is called when transactions enter the pool, and when the batching delay
        expires.
        """
        if not self._is_signalled and self._is_due():
            self._is_signalled = True
            self._context.post(TransactionsPending(self._context.now_ms))

    def _is_due(self) -> bool:
        """Return whether a block should start now for the pending transactions. If the
        batching delay has not expired yet, set a timer for its end.
        """
        due_ms = None
        if self._context.has_executable:
            is_full = self._waiting >= self._included
            due_ms = max(self._linger_until_ms, 0 if is_full else self._held_until_ms)
            if self._waiting >= self._enough:
                due_ms = 0
        is_due = due_ms is not None and due_ms <= self._context.now_ms
        self._alarm.set(None if is_due else due_ms)
        if is_due:
            self._on_begin()
        return is_due

    def _is_negligible(self, wait_ms: int) -> bool:
        """Return whether a batching delay of `wait_ms` is too short to matter. It is if
        the chain's minimum block interval already delays the next block at least as
        long.
        """
        consensus = self._context.consensus
        return wait_ms + consensus.gathering_ms <= consensus.min_block_interval_ms

    def _is_proposer_expected_late(self) -> bool:
        """Return whether the next block's proposer missed its last turn to propose. The
        other validators use a shorter timeout for such a proposer.
        """
        validators = self._context.head.validators
        proposer = validators.proposer(self._context.head.header.coinbase, 0)
        coinbases = tuple(self._context.recent_coinbases)
        return missed_turns(coinbases, validators, proposer) > 0

    @property
    def _waiting(self) -> int:
        executable, _ = self._context.pool.counts
        return executable
