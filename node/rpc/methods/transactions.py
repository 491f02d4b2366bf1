"""Methods to send transactions, wait for receipts and inspect the pool."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from chandlery.node.chain.transaction import TxSummary, decode_transaction
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.executor import ErrorKind, TxError
from chandlery.node.execution.validation import recover_senders_for_admission
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.chain import Chain, PooledTransaction
from chandlery.node.rpc.dispatch import BulkHandler, HandlersByMethod
from chandlery.node.rpc.errors import (
    NONCE_GAP_ERROR_CODE,
    RECEIPT_TIMEOUT_ERROR_CODE,
    RpcError,
    server_error,
    transaction_rejection_error,
    unsupported_type_message,
)
from chandlery.node.rpc.formats import pooled_transaction_json
from chandlery.node.rpc.params import Params

DEFAULT_RECEIPT_TIMEOUT_MS = 30_000
MAX_RECEIPT_TIMEOUT_MS = 300_000
MAX_RECEIPT_WAITERS = 10_000
MAX_POLL_HOLD_S = 1.0
"""Maximum time for which a poll for a pending transaction waits for its block. Its
client then needs one poll instead of several, and gets the receipt sooner.
"""

ReceiptGetter = Callable[[Hash32], Awaitable[dict[str, Any] | None]]
type WaitKey = Hash32 | tuple[Address, int]
"""What a request waits for: a transaction's outcome, or a sender's next nonce."""


class TransactionMethods:
    """Handlers for sending transactions and inspecting the pool."""

    def __init__(self, chain: Chain, receipt: ReceiptGetter) -> None:
        self._chain = chain
        self._get_receipt = receipt
        self._waiters: dict[WaitKey, list[asyncio.Event]] = defaultdict(list)
        self.unsubscribe_from_heads = chain.new_heads_topic.subscribe(self._on_head)
        self.unsubscribe_from_drops = chain.dropped_txs_topic.subscribe(
            lambda dropped: self._wake_waiters(dropped.hash)
        )
        self.waiter_count = 0
        """The number of requests that are waiting for a receipt."""

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_sendRawTransaction": self.send_raw_transaction,
            "eth_sendRawTransactionSync": self.send_raw_transaction_sync,
            "eth_getTransactionReceipt": self.get_receipt,
            "chandlery_getTransactionStatus": self.transaction_status,
            "txpool_status": self.txpool_status,
            "txpool_content": self.txpool_content,
            "txpool_contentFrom": self.txpool_content_from,
            "txpool_inspect": self.txpool_inspect,
            # Block explorers use these Besu and Nethermind method names.
            "txpool_besuPendingTransactions": self.pending_transactions,
            "parity_pendingTransactions": self.pending_transactions,
        }

    def bulk_handlers(self) -> Mapping[str, BulkHandler]:
        """Return the handlers that serve many requests of a batch together, by method
        name.
        """
        return {"eth_sendRawTransaction": self.send_raw_transactions}

    async def send_raw_transaction(self, raw: Any) -> str:
        return hex_data(await self._submit_transaction(Params(raw, 1).hex_bytes(0)))

    async def send_raw_transactions(self, raws: list[Any]) -> list[Any]:
        errors: list[Any] = []
        transactions: list[bytes] = []
        for raw in raws:
            try:
                transactions.append(Params(raw, 1).hex_bytes(0))
                errors.append(None)
            except RpcError as error:
                errors.append(error)
        results = iter(await self._submit_transactions(transactions))
        return [
            _format_submit_result(next(results)) if failure is None else failure
            for failure in errors
        ]

    async def _submit_transactions(
        self, raw_txs: list[bytes]
    ) -> list[Hash32 | TxError]:
        """Submit transactions and return a hash or an error for each. Unsupported types
        are rejected without reaching the pool.
        """
        type_errors = [
            unsupported_type_message(raw, self._chain.supports_blobs) for raw in raw_txs
        ]
        supported_txs = [
            raw for raw, error in zip(raw_txs, type_errors, strict=True) if not error
        ]
        results = iter(
            await self._chain.submit_transactions(supported_txs)
            if supported_txs
            else ()
        )
        return [
            TxError(keccak256(raw), ErrorKind.UNSUPPORTED_TYPE, error)
            if error
            else next(results)
            for raw, error in zip(raw_txs, type_errors, strict=True)
        ]

    async def send_raw_transaction_sync(self, raw: Any) -> dict[str, Any]:
        """Send a signed transaction, and return its receipt once it is final
        (EIP-7966). Params: [transaction, timeout in milliseconds]. A timeout gives
        error 4. So does a drop from the pool, at once; a gateway names the drop only at
        the timeout. A nonce gap that lasts for a second is refused with error 6.
        """
        params = Params(raw, 2)
        timeout_ms = parse_receipt_timeout_ms(params)
        if self.waiter_count >= MAX_RECEIPT_WAITERS:
            raise server_error(f"more than {MAX_RECEIPT_WAITERS} clients wait already")
        transaction = params.hex_bytes(0)
        executor = self._chain.executor
        [tx] = await self._chain.read(
            lambda: recover_senders_for_admission(executor, [transaction])
        )
        if isinstance(tx, TxError):  # The submission reports the error.
            tx_hash = await self._submit_transaction(transaction)
        else:
            await self._require_no_nonce_gap(tx)
            tx_hash = await self._submit_transaction(transaction)
            self._wake_waiters((tx.sender, tx.nonce + 1))
        return await self.wait_for_receipt(tx_hash, timeout_ms)

    async def _require_no_nonce_gap(self, tx: TxSummary) -> None:
        """Raise error 6 if a gap lasts for MAX_POLL_HOLD_S. The preceding transaction
        may still be on its way, in a concurrent request or from another node.
        """
        with self._watching((tx.sender, tx.nonce)) as is_next, suppress(TimeoutError):
            if await self._missing_nonce(tx) is not None:
                await asyncio.wait_for(is_next.wait(), MAX_POLL_HOLD_S)
            return
        if (expected := await self._missing_nonce(tx)) is not None:
            message = f"nonce too high: the sender's next nonce is {expected}"
            raise RpcError(NONCE_GAP_ERROR_CODE, message, hex(expected))

    async def _missing_nonce(self, tx: TxSummary) -> int | None:
        """Return the nonce for which a new transaction would have to wait, if any."""
        chain = self._chain
        with suppress(RpcError):  # A gateway can send without knowing the next nonce.
            expected = await chain.read(lambda: chain.next_nonce(tx.sender))
            # To refuse a transaction that is queued would invite a second payment.
            if tx.nonce > expected and not await chain.read(
                lambda: chain.pooled_transaction(tx.hash)
            ):
                return expected
        return None

    async def get_receipt(self, raw: Any) -> dict[str, Any] | None:
        """Return a transaction's receipt, or null. For a pending transaction, a node
        first waits up to one second for its block. Params: [hash].
        """
        tx_hash = Params(raw, 1).hash(0)
        # Polls leave half of the places to those who must wait.
        may_wait = 2 * self.waiter_count < MAX_RECEIPT_WAITERS
        if may_wait and self._chain.holds_receipt_polls:
            pending = self._chain.pooled_transaction(tx_hash)
            if pending is not None and pending.is_executable:
                with self._watching(tx_hash) as has_news, suppress(TimeoutError):
                    await asyncio.wait_for(has_news.wait(), MAX_POLL_HOLD_S)
        return await self._get_receipt(tx_hash)

    async def wait_for_receipt(
        self, tx_hash: Hash32, timeout_ms: int
    ) -> dict[str, Any]:
        """Return an accepted transaction's receipt once it is final. Raises RpcError
        with code 4 as soon as the transaction is dropped, or after the timeout.
        """
        deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        try:
            with self._watching(tx_hash) as has_news:
                # Look before waiting, because the outcome may be known already.
                while (receipt := await self._get_receipt(tx_hash)) is None:
                    await self._raise_if_dropped(tx_hash)
                    async with asyncio.timeout_at(deadline_s):
                        await has_news.wait()
                    has_news.clear()
        except TimeoutError:
            status = await self._lookup_transaction_status(tx_hash)
            raise receipt_timeout_error(hex_data(tx_hash), timeout_ms, status) from None
        return receipt

    async def _raise_if_dropped(self, tx_hash: Hash32) -> None:
        # Only a drop from this chain's own pool ends the wait. A gateway has no such
        # drops, and must not give up on the word of one node.
        if self._chain.pool.recent_drops.get(tx_hash) is None:
            return
        # The record may be that of an earlier submission of the same transaction.
        status = await self._lookup_transaction_status(tx_hash)
        if status["status"] == "dropped":
            raise _dropped_error(tx_hash, status["message"])

    async def _submit_transaction(self, transaction: bytes) -> Hash32:
        [result] = await self._submit_transactions([transaction])
        if isinstance(result, TxError):
            raise transaction_rejection_error(result)
        return result

    def _on_head(self, head: BlockAndReceipts) -> None:
        if not self._waiters:
            return
        for transaction_hash in head.block.transaction_hashes():
            self._wake_waiters(transaction_hash)

    def _wake_waiters(self, key: WaitKey) -> None:
        for waiter in self._waiters.get(key, ()):
            waiter.set()

    @contextmanager
    def _watching(self, key: WaitKey) -> Iterator[asyncio.Event]:
        """Yield an event that is set when there is news about `key`."""
        waiters = self._waiters[key]
        waiters.append(has_news := asyncio.Event())
        self.waiter_count += 1
        try:
            yield has_news
        finally:
            self.waiter_count -= 1
            waiters.remove(has_news)
            if not waiters:
                del self._waiters[key]

    async def transaction_status(self, raw: Any) -> dict[str, Any]:
        """Return what this node knows about a transaction. Params: [hash].

        - `status`: `included`, `pending`, `queued` (not executable yet), `dropped` or
          `unknown`.
        - `blockNumber`: the block that includes the transaction, or null.
        - `reason`: a short code for why it was dropped, or null.
        - `message`: a sentence that explains why it is not included, or null.
        """
        tx_hash = Params(raw, 1).hash(0)
        status = await self._lookup_transaction_status(tx_hash)
        if status["status"] == "included":
            await self._chain.block_containing(tx_hash)  # This verifies the index.
        return status

    async def _lookup_transaction_status(self, tx_hash: Hash32) -> dict[str, Any]:
        chain = self._chain

        def find() -> dict[str, Any]:
            if location := chain.locate_transaction(tx_hash):
                return {"status": "included", "blockNumber": hex(location[0])}
            if entry := chain.pooled_transaction(tx_hash):
                return {"status": "pending" if entry.is_executable else "queued"}
            if drop := chain.find_dropped_transaction(tx_hash):
                code = drop.reason.name.lower()
                return {"status": "dropped", "reason": code, "message": drop.message}
            return {"status": "unknown"}

        lookup = await chain.read(find)
        blocker = chain.pool.next_block_exclusion_reason(
            tx_hash, chain.header_rules.base_fee_after(chain.head)
        )
        return {
            "reason": None,
            "message": blocker or None,
            "blockNumber": None,
        } | lookup

    async def txpool_status(self, raw: Any) -> dict[str, str]:
        """Return the number of transactions in the pool as {pending, queued}. Pending
        transactions are executable, and queued ones wait for an earlier nonce.
        """
        Params(raw, 0)
        content = self._chain.pool_content()
        executable = sum(1 for entry in content if entry.is_executable)
        return {"pending": hex(executable), "queued": hex(len(content) - executable)}

    async def txpool_content(self, raw: Any) -> dict[str, Any]:
        """Return the pool's transactions as {pending, queued}. Each group is keyed by
        sender and then by nonce.
        """
        Params(raw, 0)
        return self._group_transactions_by_sender(
            self._chain.pool_content(), pooled_transaction_json
        )

    async def pending_transactions(self, raw: Any) -> list[dict[str, Any]]:
        """Return the list of executable transactions in the pool."""
        Params(raw, 0)
        return [
            pooled_transaction_json(e)
            for e in self._chain.pool_content()
            if e.is_executable
        ]

    async def txpool_inspect(self, raw: Any) -> dict[str, Any]:
        """Return the pool's transactions in the structure of `txpool_content`, but with
        each transaction shortened to a one-line summary.
        """
        Params(raw, 0)
        return self._group_transactions_by_sender(
            self._chain.pool_content(), _txpool_inspect_summary
        )

    async def txpool_content_from(self, raw: Any) -> dict[str, Any]:
        """Return one sender's transactions in the pool as {pending, queued}. Each group
        is keyed by nonce. Params: [address].
        """
        sender = Params(raw, 1).address(0)
        entries = [e for e in self._chain.pool_content() if e.summary.sender == sender]
        grouped = self._group_transactions_by_sender(entries, pooled_transaction_json)
        return {kind: rows.get(hex_data(sender), {}) for kind, rows in grouped.items()}

    def _group_transactions_by_sender(
        self,
        entries: list[PooledTransaction],
        format_tx: Callable[[PooledTransaction], Any],
    ) -> dict[str, Any]:
        groups: dict[str, dict[str, dict[str, Any]]] = {"pending": {}, "queued": {}}
        for entry in entries:
            rows = groups["pending" if entry.is_executable else "queued"]
            by_nonce = rows.setdefault(hex_data(entry.summary.sender), {})
            by_nonce[str(entry.summary.nonce)] = format_tx(entry)
        return groups


def parse_receipt_timeout_ms(params: Params) -> int:
    """Return the timeout of eth_sendRawTransactionSync. As in EIP-7966 and geth, a
    value that is not positive selects the default, and large values are capped.
    """
    timeout_param = params.raw_value(1)
    if timeout_param is None or (type(timeout_param) is int and timeout_param < 0):
        return DEFAULT_RECEIPT_TIMEOUT_MS
    return min(params.quantity(1), MAX_RECEIPT_TIMEOUT_MS) or DEFAULT_RECEIPT_TIMEOUT_MS


def receipt_timeout_error(
    digest: str, timeout_ms: int, status: Mapping[str, Any] | None = None
) -> RpcError:
    """Return the timeout error of eth_sendRawTransactionSync (code 4, EIP-7966). It
    includes the transaction hash and, if known, why the transaction is not in a block.
    """
    message = f"the transaction was accepted but is not final after {timeout_ms} ms"
    if status and status["message"]:
        message += f" ({status['status']}: {status['message']})"
    return RpcError(RECEIPT_TIMEOUT_ERROR_CODE, message, digest)


def _dropped_error(tx_hash: Hash32, reason: str) -> RpcError:
    # The code is not that of a refusal, because another node may still include the
    # transaction. A client that sent the payment anew could then pay twice.
    message = f"the transaction was accepted but then dropped: {reason}"
    return RpcError(RECEIPT_TIMEOUT_ERROR_CODE, message, hex_data(tx_hash))


def _format_submit_result(result: Hash32 | TxError) -> str | RpcError:
    if isinstance(result, TxError):
        return transaction_rejection_error(result)
    return hex_data(result)


def _txpool_inspect_summary(entry: PooledTransaction) -> str:
    transaction = decode_transaction(entry.raw)
    to: Address | None = transaction.to
    recipient = hex_data(to) if to else "contract creation"
    return (
        f"{recipient}: {transaction.value} wei + {transaction.gas_limit} gas "
        f"× {transaction.max_fee} wei"  # noqa: RUF001  (geth's own sign)
    )
