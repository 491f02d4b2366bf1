"""Decides when pending transactions start the next block, like a group commit.

A block costs every validator the same messages, signatures and fsyncs, whether it holds
one transaction or a thousand. So a lone transaction starts a block immediately, while a
steady flow is batched: blocks start LINGER_MS apart, or up to MAX_HOLD_MS after the
previous one when many transactions are pending. Waiting ends once the pending
transactions would fill TARGET_SHARE of the gas target.

Every validator decides by its own pool and clock. Its round timer starts only when it
stops waiting, so waiting causes no round change, and an earlier proposal is accepted
immediately. A block interval set in the genesis or by a vote replaces the linger
(`node.consensus.timers.follows_need`).
"""

import math
from collections import deque
from collections.abc import Callable

from chandlery.node.chain.block import ELASTICITY, Header
from chandlery.node.consensus.events import TransactionsPending
from chandlery.node.consensus.timers import follows_need, missed_turns
from chandlery.node.driver.context import Context

LINGER_MS = 40
"""Time from the start of one block to the start of the next under a steady flow."""
RATE_WINDOW_MS = 200
"""Time window over which the transaction rate is measured."""
LINGER_FROM = 1.5
LINGER_FULLY_FROM = 2.5
"""Transactions per LINGER_MS at which lingering begins, and at which it reaches its
full length. A single client that sends transactions back to back waits about 20 ms.
"""
WAITING_PER_MS = 2
"""Number of pending transactions per millisecond by which the next block is delayed."""
MAX_HOLD_MS = 300
"""Maximum delay of the next block while many transactions are pending."""
TARGET_SHARE = 0.75
"""Share of the gas target at which waiting ends; the rest is left for late arrivals."""


def target_batch_size(header: Header, included: int) -> float:
    """Return the number of pending transactions at which waiting ends, assuming that
    they use as much gas as this block's. A block above its gas target raises the base
    fee by up to an eighth (EIP-1559).
    """
    if not header.gas_used or not header.base_fee_per_gas:
        return math.inf
    return TARGET_SHARE * header.gas_limit / ELASTICITY * included / header.gas_used


def hold_ms(waiting: int, included: int) -> int:
    """Return how long to delay the next block, given the number of pending transactions
    and the size of the previous block."""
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
    """The component that signals the engine, once per height, that transactions are
    pending.
    """

    def __init__(
        self, context: Context, on_begin: Callable[[], None] = lambda: None
    ) -> None:
        """`on_begin` is called just before the engine is signalled."""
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
        """Handle a new head with `included` transactions. Return True if the next block
        should start now; otherwise TransactionsPending is posted later.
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
        """Signal the engine if a block is due. This is called after admissions and by
        the timer.
        """
        if not self._is_signalled and self._is_due():
            self._is_signalled = True
            self._context.post(TransactionsPending(self._context.now_ms))

    def _is_due(self) -> bool:
        """Return whether pending transactions may start a block now. If they must wait,
        set the timer.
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
        """Return whether a delay is within the minimum block interval anyway."""
        consensus = self._context.consensus
        return wait_ms + consensus.gathering_ms <= consensus.min_block_interval_ms

    def _is_proposer_expected_late(self) -> bool:
        """Return whether the next proposer missed its last turn, so that the other
        validators use a shorter timeout for it.
        """
        validators = self._context.head.validators
        proposer = validators.proposer(self._context.head.header.coinbase, 0)
        coinbases = tuple(self._context.recent_coinbases)
        return missed_turns(coinbases, validators, proposer) > 0

    @property
    def _waiting(self) -> int:
        executable, _ = self._context.pool.counts
        return executable
