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

REFRESH_INTERVAL_MS = 500
"""Minimum interval between two refreshes of the pool's cached nonces and balances. A
refresh is costly, because it reads the account of every sender in the pool.
"""


class AccountRefresher:
    """Reads the nonces and balances of the pool's senders after new blocks."""

    def __init__(self, context: DriverContext, on_changed: Callable[[], None]) -> None:
        """`on_changed` is called when transactions may have become executable."""
        self._context = context
        self._on_changed = on_changed
        self._timer = context.create_timer(self._on_timer)
        self._is_stale = self._is_reading = False
        self._next_refresh_allowed_at_ms = 0

    def on_head(self) -> None:
        """Schedule a refresh of the pool's cached nonces and balances if the new block
        may have changed any of them.
        """
        if self._context.head.transaction_hashes and len(self._context.pool):
            self._is_stale = True
            self._schedule_refresh()

    def _schedule_refresh(self) -> None:
        if self._is_stale and not self._is_reading:
            self._timer.set(self._next_refresh_allowed_at_ms)

    def _on_timer(self) -> None:
        self._is_stale, self._is_reading = False, True
        self._context.tasks.spawn(self._refresh())

    async def _refresh(self) -> None:
        context = self._context
        executor, digest = context.ports.executor, context.head.header.digest
        read = partial(_changed_senders, executor, digest, context.pool.accounts())
        if changed := await context.ports.workers.admission(read):
            # A new block may have been committed during the read on the worker thread,
            # so read the changed accounts again at the current chain head.
            account_states = executor.view(context.head.header.digest).accounts(changed)
            touched = [
                (at, n, wei)
                for at, (n, wei) in zip(changed, account_states, strict=True)
            ]
            context.record_dropped_transactions(
                context.pool.on_block((), touched, context.now_ms)
            )
            self._on_changed()
        self._is_reading = False
        self._next_refresh_allowed_at_ms = context.now_ms + REFRESH_INTERVAL_MS
        self._schedule_refresh()


def _changed_senders(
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
        at
        for at, now in zip(senders, account_states, strict=True)
        if now != cached_states[at]
    ]
