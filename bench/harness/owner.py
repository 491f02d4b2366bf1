"""Sends the transactions of a workload's setup; concurrent ones share a block."""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from chandlery.bench.clients.chain import ChainClient
from chandlery.bench.clients.funds import non_urgent_fees
from chandlery.bench.clients.nodes import RpcRefusal
from chandlery.bench.clients.transactions import (
    SETUP_TRANSACTION_BATCH_SIZE,
    estimate_gas,
    read_fees,
    read_next_nonces,
    send_transactions,
)
from chandlery.bench.clients.wallets import (
    Account,
    SignedTransaction,
    UnsignedTransaction,
)
from chandlery.bench.clients.watcher import FinalizedTransaction
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.reverts import explain_revert, refusal_error

GAS_LIMIT_MARGIN_FACTOR = 1.5
GAS_LIMIT_FIXED_MARGIN = 60_000


def gas_limit_with_margin(estimate: int) -> int:
    """Return the gas limit of a call that runs on another state than its estimate. It
    can cost more there, such as when it writes a storage slot for the first time. The
    margin never takes a call beyond Osaka's cap (EIP-7825).
    """
    limit = int(GAS_LIMIT_MARGIN_FACTOR * estimate) + GAS_LIMIT_FIXED_MARGIN
    return min(limit, 2**24) if estimate <= 2**24 else limit


@dataclass(slots=True, eq=False)
class _Queued:
    call: UnsignedTransaction
    name: str
    abi: Sequence[Any]
    result: tuple[SignedTransaction, FinalizedTransaction] | BenchError | None = None


class OwnerTransactions:
    """The queue of one account's transactions, which keep their order."""

    def __init__(self, client: ChainClient, owner: Account) -> None:
        self._client = client
        self._owner = owner
        self._queue: deque[_Queued] = deque()
        self.lock = asyncio.Lock()
        """Is held while a batch is sent."""

    async def send(
        self, call: UnsignedTransaction, name: str, abi: Sequence[Any]
    ) -> tuple[SignedTransaction, FinalizedTransaction]:
        """Send a transaction, and wait until every node has it. Raises BenchError."""
        queued = _Queued(call, name, abi)
        self._queue.append(queued)
        try:
            await asyncio.sleep(0)  # Concurrent calls join the queue.
            async with self.lock:
                while queued in self._queue:
                    if batch := await self._take_batch():
                        await self._send_batch(batch)
        finally:
            if queued in self._queue:
                self._queue.remove(queued)
        if not isinstance(queued.result, tuple):
            raise queued.result or BenchError(f"{name}: its batch was not completed")
        return queued.result

    async def _take_batch(self) -> list[_Queued]:
        """Take transactions from the queue, and give them gas limits. One whose
        estimate fails may depend on those before it, so it begins the next batch.
        """
        batch: list[_Queued] = []
        while self._queue and len(batch) < SETUP_TRANSACTION_BATCH_SIZE:
            queued = self._queue.popleft()
            if not queued.call.gas:
                try:
                    estimate = await estimate_gas(
                        self._client.direct_node_client, self._owner, queued.call
                    )
                except RpcRefusal as refusal:
                    if batch:
                        self._queue.appendleft(queued)
                    else:
                        queued.result = refusal_error(refusal, queued.name, queued.abi)
                    break
                gas = estimate + estimate // 10
                if batch and queued.call.to:
                    gas = gas_limit_with_margin(estimate)
                queued.call = replace(queued.call, gas=gas)
            batch.append(queued)
        return batch

    async def _send_batch(self, batch: Sequence[_Queued]) -> None:
        client = self._client
        nodes = client.direct_node_client
        [first_nonce] = await read_next_nonces(nodes, [self._owner])
        # The check of the user's funds assumes this fee limit for the setup.
        fees = non_urgent_fees(await read_fees(nodes))
        signed = [
            self._owner.sign(fees, nonce, queued.call)
            for nonce, queued in enumerate(batch, first_nonce)
        ]
        failure = None
        try:
            await send_transactions(
                nodes, client.watcher, signed, "setting up", lambda text: None
            )
        except BenchError as error:
            failure = error
        for queued, transaction in zip(batch, signed, strict=True):
            receipt = client.watcher.expect_receipt(transaction.tx_hash)
            if not receipt.done() or receipt.cancelled():
                queued.result = BenchError(f"{queued.name}: {failure}")
            elif (final := receipt.result()).succeeded:
                queued.result = (transaction, final)
            else:
                queued.result = await explain_revert(
                    client,
                    self._owner,
                    queued.call,
                    transaction.tx_hash,
                    final,
                    queued.name,
                    queued.abi,
                )
