"""Keeps the transaction pool's cached nonces and balances up to date.

Executing a block reports changes only for the accounts that sent its transactions.
Under EIP-7702, a transaction can also raise another account's nonce or spend that
account's balance. So after a block with transactions, a worker thread reads the
accounts of all senders in the pool again.
"""

from collections.abc import Callable, Mapping
from functools import partial

from chandlery.node.driver.context import Context
from chandlery.node.execution.executor import Executor, UnknownState
from chandlery.node.primitives.types import Address, Hash32

REFRESH_INTERVAL_MS = 500
"""Minimum interval between two refreshes of the pool's cached nonces and balances. A
refresh is costly, because it reads the account of every sender in the pool.
"""


class AccountRefresher:
    """Reads the nonces and balances of the pool's senders after new blocks."""

    def __init__(self, context: Context, on_changed: Callable[[], None]) -> None:
        """`on_changed` is called when transactions may have become executable."""
        self._context = context
        self._on_changed = on_changed
        self._alarm = context.alarm(self._on_due)
        self._is_stale = self._is_reading = False
        self._earliest_ms = 0

    def on_head(self) -> None:
        """Schedule a refresh of the pool's cached nonces and balances if the new block
        may have changed any of them.
        """
        if self._context.head.hashes and len(self._context.pool):
            self._is_stale = True
            self._schedule()

    def _schedule(self) -> None:
        if self._is_stale and not self._is_reading:
            self._alarm.set(self._earliest_ms)

    def _on_due(self) -> None:
        self._is_stale, self._is_reading = False, True
        self._context.tasks.spawn(self._refresh())

    async def _refresh(self) -> None:
        context = self._context
        executor, digest = context.ports.executor, context.head.header.digest
        read = partial(_changed_senders, executor, digest, context.pool.accounts())
        if changed := await context.ports.lanes.admission(read):
            # A new block may have been committed during the read on the worker thread,
            # so read the changed accounts again at the current chain head.
            found = executor.view(context.head.header.digest).accounts(changed)
            touched = [
                (at, n, wei) for at, (n, wei) in zip(changed, found, strict=True)
            ]
            context.note_dropped(context.pool.on_block((), touched, context.now_ms))
            self._on_changed()
        self._is_reading = False
        self._earliest_ms = context.now_ms + REFRESH_INTERVAL_MS
        self._schedule()


def _changed_senders(
    executor: Executor, digest: Hash32, known: Mapping[Address, tuple[int, int]]
) -> list[Address]:
    """Return the senders whose nonce or balance has changed.

    The values in `known` are compared with the state after the block with hash
    `digest`.
    """
    senders = list(known)
    try:
        found = executor.view(digest).accounts(senders)
    # So many blocks were committed meanwhile that this block's state was pruned.
    except UnknownState:
        return senders
    return [at for at, now in zip(senders, found, strict=True) if now != known[at]]
