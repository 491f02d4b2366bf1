"""Holds the polls for pending transactions, so that each client needs only one."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.params import Params

MAX_POLL_HOLD_S = 1.0
"""Maximum time for which a poll for a pending transaction waits for its block."""
MAX_HELD_POLLS = 10_000
"""Further polls are answered immediately."""


class ReceiptPolls:
    """Holds the poll for an executable transaction until that leaves the pool. Its
    client then needs one poll instead of several, and gets the receipt sooner.
    """

    def __init__(
        self, chain: Chain, find_receipt: Callable[[Hash32], Awaitable[Any]]
    ) -> None:
        self._chain = chain
        self._find_receipt = find_receipt
        self._waiters: dict[Hash32, list[asyncio.Future[None]]] = {}
        self.held_count = 0
        self._unsubscribe = (
            chain.new_heads_topic.subscribe(self._on_head),
            chain.dropped_txs_topic.subscribe(lambda drop: self._release(drop.hash)),
        )

    def stop(self) -> None:
        """End all holds, and stop following the chain."""
        for unsubscribe in self._unsubscribe:
            unsubscribe()
        for tx_hash in list(self._waiters):
            self._release(tx_hash)

    async def get_receipt(self, raw: Any) -> Any:
        """Return a transaction's receipt, or null. For a pending transaction, a node
        first waits up to one second for its block. Params: [hash].
        """
        tx_hash = Params(raw, 1).hash(0)
        if self._chain.holds_receipt_polls and self.held_count < MAX_HELD_POLLS:
            pending = self._chain.pooled_transaction(tx_hash)
            if pending is not None and pending.is_executable:
                await self._hold(tx_hash)
        return await self._find_receipt(tx_hash)

    async def _hold(self, tx_hash: Hash32) -> None:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(MAX_POLL_HOLD_S, _wake, waiter)
        waiters = self._waiters.setdefault(tx_hash, [])
        waiters.append(waiter)
        self.held_count += 1
        try:
            await waiter
        finally:
            timer.cancel()
            self.held_count -= 1
            waiters.remove(waiter)
            if not waiters:
                del self._waiters[tx_hash]

    def _on_head(self, head: BlockAndReceipts) -> None:
        if self._waiters:
            for tx_hash in head.block.transaction_hashes():
                self._release(tx_hash)

    def _release(self, tx_hash: Hash32) -> None:
        for waiter in self._waiters.get(tx_hash, ()):
            _wake(waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
