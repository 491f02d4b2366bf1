"""Keeps the transaction pool's cached nonces and balances up to date.

Executing a block reports changes only for the accounts that sent its transactions.
Under EIP-7702, a transaction can also raise another account's nonce or spend that
account's balance. So after a block with transactions, a worker thread reads the
accounts of all senders in the pool again.
"""

from collections.abc import Callable, Mapping
from functools import partial

from chandlery.node.driver.context import DriverContext
from chandlery.node.execution.executor import Executor, UnknownState
from chandlery.node.primitives.types import Address, Hash32

MIN_ACCOUNT_REFRESH_INTERVAL_MS = 500
"""Minimum interval between two refreshes of the pool's cached nonces and balances. A
refresh is costly, because it reads the account of every sender in the pool.
"""


class NonceAndBalanceRefresher:
    """Reads the nonces and balances of the pool's senders after new blocks."""

    def __init__(self, context: DriverContext, on_changed: Callable[[], None]) -> None:
        """`on_changed` is called when transactions may have become executable."""
        self._context = context
        self._on_accounts_changed = on_changed
        self._timer = context.create_timer(self._on_timer)
        self._are_cached_accounts_stale = self._is_refreshing = False
        self._next_refresh_allowed_at_ms = 0

    def on_head(self) -> None:
        """Schedule a refresh of the pool's cached nonces and balances if the new block
        may have changed any of them.
        """
        if self._context.head.transaction_hashes and len(self._context.pool):
            self._are_cached_accounts_stale = True
            self._schedule_refresh()

    def _schedule_refresh(self) -> None:
        if self._are_cached_accounts_stale and not self._is_refreshing:
            self._timer.set(self._next_refresh_allowed_at_ms)

    def _on_timer(self) -> None:
        self._are_cached_accounts_stale = False
        self._is_refreshing = True
        self._context.tasks.spawn(self._refresh_nonces_and_balances())

    async def _refresh_nonces_and_balances(self) -> None:
        context = self._context
        executor = context.ports.executor
        digest = context.head.header.digest
        read = partial(
            _senders_with_changed_accounts,
            executor,
            digest,
            context.pool.nonce_and_balance_by_sender(),
        )
        if senders := await context.ports.workers.run_on_tx_admission_thread(read):
            # A new block may have been committed during the read on the worker thread,
            # so read the changed accounts again at the current chain head.
            account_states = executor.view(context.head.header.digest).accounts(senders)
            updates = [
                (sender, n, wei)
                for sender, (n, wei) in zip(senders, account_states, strict=True)
            ]
            context.record_dropped_transactions(
                context.pool.on_block_finalized((), updates, context.now_ms)
            )
            self._on_accounts_changed()
        self._is_refreshing = False
        self._next_refresh_allowed_at_ms = (
            context.now_ms + MIN_ACCOUNT_REFRESH_INTERVAL_MS
        )
        self._schedule_refresh()


def _senders_with_changed_accounts(
    executor: Executor, digest: Hash32, cached_states: Mapping[Address, tuple[int, int]]
) -> list[Address]:
    """Return the senders whose nonce or balance has changed.

    The values in `cached_states` are compared with the state after the block with hash
    `digest`.
    """
    senders = list(cached_states)
    try:
        account_states = executor.view(digest).accounts(senders)
    # So many blocks were committed meanwhile that this block's state was pruned.
    except UnknownState:
        return senders
    return [
        sender
        for sender, state in zip(senders, account_states, strict=True)
        if state != cached_states[sender]
    ]
