"""Decides when pending transactions start the next block, like a group commit.

A block costs every validator the same messages, signatures and fsyncs, whether it holds
one transaction or a thousand. The rule is therefore: above BATCHING_THRESHOLD_TX_PER_S
transactions per second, blocks start BATCHING_DELAY_MS apart, and otherwise a
transaction starts a block immediately. The delay ends early once the pending
transactions would fill FRACTION_OF_GAS_TARGET_TO_FILL of the EIP-1559 gas target.

Each validator decides from its own pool and clock. Its round timer starts only after
the delay, so the delay causes no round change. A proposal that arrives during the delay
is accepted immediately. A chain with a fixed `gathering_ms` uses that delay instead
(`node.consensus.timers.produces_blocks_on_demand`).
"""

import math
from collections import deque
from collections.abc import Callable

from chandlery.node.chain.block import ELASTICITY_MULTIPLIER, Header
from chandlery.node.consensus.events import TransactionsPending
from chandlery.node.consensus.timers import (
    count_missed_proposer_turns,
    produces_blocks_on_demand,
)
from chandlery.node.driver.context import DriverContext

BATCHING_DELAY_MS = 40
"""Time from the start of one block to the start of the next on a busy chain."""
BATCHING_THRESHOLD_TX_PER_S = 50
"""Transaction rate above which blocks are delayed: two transactions per
BATCHING_DELAY_MS.
"""
TRANSACTION_RATE_WINDOW_MS = 200
"""Time window over which the transaction rate is measured."""
FRACTION_OF_GAS_TARGET_TO_FILL = 0.75
"""Share of a block's EIP-1559 gas target at which batching ends. The next block starts
as soon as the pending transactions would fill this share. The remaining gas is left for
transactions that arrive in the meantime.
"""


def target_transactions_per_block(header: Header, included: int) -> float:
    """Return the number of pending transactions at which the next block starts without
    further delay.

    The number keeps the next block below its gas target, because a larger block raises
    the base fee (EIP-1559). Gas per transaction is estimated from the previous block,
    whose header is `header` and whose transaction count is `included`.
    """
    if not header.gas_used or not header.base_fee_per_gas:
        return math.inf
    return (
        FRACTION_OF_GAS_TARGET_TO_FILL
        * header.gas_limit
        / ELASTICITY_MULTIPLIER
        * included
        / header.gas_used
    )


class BlockPacer:
    """Decides when the next block should start, and then notifies the consensus engine
    that transactions are pending. It does so at most once per height.
    """

    def __init__(
        self,
        context: DriverContext,
        before_next_block_callback: Callable[[], None] = lambda: None,
    ) -> None:
        """`before_next_block_callback` is called just before the consensus engine is
        told to start a block.
        """
        self._context = context
        self._before_next_block_callback = before_next_block_callback
        self._timer = context.create_timer(self.on_transactions_admitted)
        self._recent_blocks: deque[tuple[int, int]] = deque()
        """The commit time and transaction count of each block in the last
        TRANSACTION_RATE_WINDOW_MS.
        """
        self._next_block_proposed_at_ms: int | None = None
        self._has_requested_next_block = False
        self._target_transactions_per_block = math.inf
        self._next_block_due_at_ms = 0

    def on_block_proposed(self, height: int) -> None:
        """Record when the first proposal of the next height arrived."""
        if (
            self._next_block_proposed_at_ms is None
            and height == self._context.head_height + 1
        ):
            self._next_block_proposed_at_ms = self._context.now_ms

    def on_head(self, included: int) -> bool:
        """Handle a new final block; `included` is its number of transactions.

        Return True if the next block should start now. Otherwise a TransactionsPending
        event is sent to the consensus engine when the next block is due.
        """
        context = self._context
        proposed_at_ms = self._next_block_proposed_at_ms
        self._next_block_proposed_at_ms = None
        commit_ms = context.head_updated_at_ms
        self._recent_blocks.append((commit_ms, included))
        while self._recent_blocks[0][0] <= commit_ms - TRANSACTION_RATE_WINDOW_MS:
            self._recent_blocks.popleft()
        tx_rate = (
            sum([size for _, size in self._recent_blocks])
            * 1000
            / TRANSACTION_RATE_WINDOW_MS
        )
        self._next_block_due_at_ms = 0
        if (
            proposed_at_ms is not None
            and tx_rate > BATCHING_THRESHOLD_TX_PER_S
            and self._is_batching_delay_allowed()
        ):
            self._next_block_due_at_ms = proposed_at_ms + BATCHING_DELAY_MS
            self._target_transactions_per_block = target_transactions_per_block(
                context.head.header, included
            )
        self._has_requested_next_block = self._is_block_due()
        return self._has_requested_next_block

    def on_transactions_admitted(self) -> None:
        """Tell the consensus engine to start a block if one is due.

        This is called when transactions enter the pool, and when the batching delay
        expires.
        """
        if not self._has_requested_next_block and self._is_block_due():
            self._has_requested_next_block = True
            self._context.post_event(TransactionsPending(self._context.now_ms))

    def _is_block_due(self) -> bool:
        """Return whether a block should start now for the pending transactions. If the
        batching delay has not expired yet, set a timer for its end.
        """
        due_ms = None
        if self._context.has_executable_transaction:
            executable, _ = self._context.pool.pending_and_queued_counts
            due_ms = (
                0
                if executable >= self._target_transactions_per_block
                else self._next_block_due_at_ms
            )
        is_due = due_ms is not None and due_ms <= self._context.now_ms
        self._timer.set(None if is_due else due_ms)
        if is_due:
            self._before_next_block_callback()
        return is_due

    def _is_batching_delay_allowed(self) -> bool:
        """Return whether the next block may be delayed. It may not if its proposer
        missed its last turn, because the others then use a shorter timeout.
        """
        context = self._context
        validators = self._context.head.validators
        proposer = validators.proposer(context.head.header.coinbase, 0)
        missed_turns = count_missed_proposer_turns(
            tuple(context.recent_coinbases), validators, proposer
        )
        return produces_blocks_on_demand(context.consensus_config) and not missed_turns
