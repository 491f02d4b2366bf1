"""Keeps the pool up to date with account changes that other senders caused.

A block reports only the accounts of its own senders. Under EIP-7702, any transaction
can also raise another account's nonce or spend its balance. So after blocks with
transactions, the accounts of all pending senders are read again on a worker thread.
"""

from collections.abc import Callable, Mapping
from functools import partial

from chandlery.node.driver.context import Context
from chandlery.node.execution.executor import Executor, UnknownState
from chandlery.node.primitives.types import Address, Hash32

REFRESH_INTERVAL_MS = 500
"""Minimum interval between two refreshes, because each one reads every sender."""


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
        """Schedule a refresh if the new block may have changed a sender's account."""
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
            # The head may have moved meanwhile, so these few accounts are read again.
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
    """Return the senders whose (nonce, balance) after a block differs from `known`."""
    senders = list(known)
    try:
        found = executor.view(digest).accounts(senders)
    except UnknownState:  # The head has moved so far that this state was pruned.
        return senders
    return [at for at, now in zip(senders, found, strict=True) if now != known[at]]
