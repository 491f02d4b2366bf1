"""Methods for blocks, transactions, receipts and the fee history."""

from collections.abc import Sequence
from itertools import accumulate
from threading import Lock
from typing import Any, TypeAlias

import orjson

from chandlery.node.chain.block import (
    Block,
    Header,
    count_receipt_logs,
    decode_receipt,
    gas_used_per_transaction,
    receipt_cumulative_gas,
)
from chandlery.node.chain.hardforks import GAS_PER_BLOB, BlobRules, hardfork_at_height
from chandlery.node.chain.transaction import decode_transaction
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.select import encode_receipts_as_json_in_rust
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import invalid_params, server_error
from chandlery.node.rpc.formats import (
    PENDING_TX_POSITION,
    PrecedingTransactionTotals,
    block_json,
    pooled_transaction_json,
    receipt_json,
    receipts_json,
    transaction_json,
    transaction_position,
)
from chandlery.node.rpc.params import BlockId, Params

MAX_FEE_HISTORY_BLOCKS = 1_024
MAX_INLINE_FEE_HISTORY_BLOCKS = 20
"""An eth_feeHistory request counts as short if it covers at most this many of the
newest blocks. Wallets send such requests. The newest blocks are cached, so a short
request needs no worker thread.
"""
MAX_REWARD_PERCENTILES = 100
BlockReceiptsJson: TypeAlias = list[dict[str, Any]] | orjson.Fragment | None
MAX_INLINE_SENDER_RECOVERIES = 2
"""Maximum number of transaction signatures to recover directly on the event loop. For
so few signatures, that is faster than using a worker thread.
"""
MAX_CACHED_BLOCKS = 64


class PerBlockCache[ValueT]:
    """A thread-safe cache of one value per block, for at most MAX_CACHED_BLOCKS
    blocks.
    """

    def __init__(self) -> None:
        self._values: dict[Hash32, ValueT] = {}
        self._lock = Lock()

    def get(self, digest: Hash32) -> ValueT | None:
        """Return the cached value for a block, or None."""
        return self._values.get(digest)

    def put(self, digest: Hash32, value: ValueT) -> None:
        """Cache a value, and evict the oldest one if the cache is full."""
        with self._lock:
            self._values[digest] = value
            if len(self._values) > MAX_CACHED_BLOCKS:
                del self._values[next(iter(self._values))]


class BlockMethods:
    """Handlers for blocks, transactions, receipts and the fee history."""

    def __init__(self, chain: Chain) -> None:
        self._chain = chain
        self._sender_cache: PerBlockCache[list[Address]] = PerBlockCache()
        self._first_log_indices_cache: PerBlockCache[list[int]] = PerBlockCache()
        self._tip_cache: PerBlockCache[list[tuple[int, int]]] = PerBlockCache()

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_blockNumber": self.block_number,
            "eth_getBlockByNumber": self.get_block_by_number,
            "eth_getBlockByHash": self.get_block_by_hash,
            "eth_getBlockTransactionCountByNumber": self.transaction_count_by_number,
            "eth_getBlockTransactionCountByHash": self.transaction_count_by_hash,
            "eth_getUncleCountByBlockNumber": self.uncle_count_by_number,
            "eth_getUncleCountByBlockHash": self.uncle_count_by_hash,
            "eth_getUncleByBlockNumberAndIndex": self.get_uncle,
            "eth_getUncleByBlockHashAndIndex": self.get_uncle,
            "eth_getTransactionByHash": self.get_transaction,
            "eth_getTransactionByBlockNumberAndIndex": (
                self.tx_by_block_number_and_index
            ),
            "eth_getTransactionByBlockHashAndIndex": self.tx_by_block_hash_and_index,
            "eth_getRawTransactionByHash": self.get_raw_transaction,
            "eth_getRawTransactionByBlockNumberAndIndex": (
                self.raw_tx_by_block_number_and_index
            ),
            "eth_getRawTransactionByBlockHashAndIndex": (
                self.raw_tx_by_block_hash_and_index
            ),
            "eth_getBlockReceipts": self.get_block_receipts,
            "eth_feeHistory": self.fee_history,
            "debug_getRawBlock": self.raw_block,
            "debug_getRawHeader": self.raw_header,
            "debug_getRawReceipts": self.raw_receipts,
            "debug_getRawTransaction": self.get_raw_transaction,
        }

    async def block_number(self, raw: Any) -> str:
        Params(raw, 0)
        return hex(self._chain.head.number)

    async def get_block_by_number(self, raw: Any) -> dict[str, Any] | None:
        params = Params(raw, 2)
        return await self._block_json(params.block_id(0, default=None), params.flag(1))

    async def get_block_by_hash(self, raw: Any) -> dict[str, Any] | None:
        params = Params(raw, 2)
        return await self._block_json(BlockId(digest=params.hash(0)), params.flag(1))

    async def _block_json(
        self, block_id: BlockId, full_txs: bool
    ) -> dict[str, Any] | None:
        full_block = await self._chain.find_block(block_id)
        if full_block is None:
            return None
        block = full_block.block
        senders = await self._recover_senders(block.transactions) if full_txs else None
        if block_id.tag != "pending":
            return block_json(block, senders)
        result = block_json(block, None)
        if senders is not None:
            result["transactions"] = [
                transaction_json(
                    decode_transaction(raw), sender, PENDING_TX_POSITION, None
                )
                for raw, sender in zip(block.transactions, senders, strict=True)
            ]
        return {**result, "hash": None, "nonce": None, "miner": None}

    async def _recover_senders(self, raw_txs: Sequence[bytes]) -> list[Address]:
        chain = self._chain
        if len(raw_txs) <= MAX_INLINE_SENDER_RECOVERIES:
            return chain.recover_senders(raw_txs)
        return await chain.run_computation(lambda: chain.recover_senders(raw_txs))

    async def transaction_count_by_number(self, raw: Any) -> str | None:
        return await self._transaction_count(Params(raw, 1).block_id(0, default=None))

    async def transaction_count_by_hash(self, raw: Any) -> str | None:
        return await self._transaction_count(BlockId(digest=Params(raw, 1).hash(0)))

    async def _transaction_count(self, block_id: BlockId) -> str | None:
        full_block = await self._chain.find_block(block_id)
        return None if full_block is None else hex(len(full_block.block.transactions))

    async def uncle_count_by_number(self, raw: Any) -> str | None:
        full_block = await self._chain.find_block(
            Params(raw, 1).block_id(0, default=None)
        )
        return None if full_block is None else "0x0"

    async def uncle_count_by_hash(self, raw: Any) -> str | None:
        full_block = await self._chain.find_block(
            BlockId(digest=Params(raw, 1).hash(0))
        )
        return None if full_block is None else "0x0"

    async def get_uncle(self, raw: Any) -> None:
        """Return null, because this chain has no uncles."""
        Params(raw, 2)

    async def get_transaction(self, raw: Any) -> dict[str, Any] | None:
        tx_hash = Params(raw, 1).hash(0)
        if location := await self._chain.block_containing(tx_hash):
            block, index = location
            number = block.header.number
            # A block is stored just before it becomes the head and leaves the pool.
            if number <= self._chain.head.number:
                return await self._transaction_by_index(BlockId(number=number), index)
        pooled_tx = await self._chain.read(
            lambda: self._chain.pooled_transaction(tx_hash)
        )
        return None if pooled_tx is None else pooled_transaction_json(pooled_tx)

    async def tx_by_block_number_and_index(self, raw: Any) -> dict[str, Any] | None:
        params = Params(raw, 2)
        return await self._transaction_by_index(
            params.block_id(0, default=None), params.quantity(1)
        )

    async def tx_by_block_hash_and_index(self, raw: Any) -> dict[str, Any] | None:
        params = Params(raw, 2)
        return await self._transaction_by_index(
            BlockId(digest=params.hash(0)), params.quantity(1)
        )

    async def _transaction_by_index(
        self, block_id: BlockId, index: int
    ) -> dict[str, Any] | None:
        full_block = await self._chain.find_block(block_id)
        if full_block is None or index >= len(full_block.block.transactions):
            return None
        block = full_block.block
        raw = full_block.block.transactions[index]
        [sender] = await self._recover_senders([raw])
        tx = decode_transaction(raw)
        if block_id.tag == "pending":
            return transaction_json(tx, sender, PENDING_TX_POSITION, None)
        return transaction_json(
            tx, sender, transaction_position(block.header, index), block.header
        )

    async def raw_tx_by_block_number_and_index(self, raw: Any) -> str | None:
        """Return an encoded transaction, or null. Params: [block, index]."""
        params = Params(raw, 2)
        return await self._raw_transaction_by_index(
            params.block_id(0, default=None), params.quantity(1)
        )

    async def raw_tx_by_block_hash_and_index(self, raw: Any) -> str | None:
        """Return an encoded transaction, or null. Params: [block hash, index]."""
        params = Params(raw, 2)
        return await self._raw_transaction_by_index(
            BlockId(digest=params.hash(0)), params.quantity(1)
        )

    async def _raw_transaction_by_index(
        self, block_id: BlockId, index: int
    ) -> str | None:
        full_block = await self._chain.find_block(block_id)
        if full_block is None or index >= len(full_block.block.transactions):
            return None
        return hex_data(full_block.block.transactions[index])

    async def get_raw_transaction(self, raw: Any) -> str | None:
        """Return an encoded transaction, or null if it is unknown. Params: [hash]."""
        tx_hash = Params(raw, 1).hash(0)
        location = await self._chain.block_containing(tx_hash)
        if location is not None:
            return hex_data(location[0].block.transactions[location[1]])
        pooled_tx = await self._chain.read(
            lambda: self._chain.pooled_transaction(tx_hash)
        )
        return hex_data(pooled_tx.raw) if pooled_tx else None

    async def find_receipt(self, transaction_hash: Hash32) -> dict[str, Any] | None:
        """Return a transaction's receipt, or None if it is not in a block."""
        location = await self._chain.block_containing(transaction_hash)
        if location is None:
            return None
        stored_block, position = location
        block = stored_block.block
        receipts = stored_block.receipts
        [sender] = await self._recover_senders([block.transactions[position]])
        preceding = self._preceding_gas_and_log_totals(block, receipts, position)
        receipt = decode_receipt(receipts[position])
        return receipt_json(
            block, position, receipt, sender, preceding, self._blob_base_fee(block)
        )

    def _preceding_gas_and_log_totals(
        self, block: Block, receipts: Sequence[bytes], position: int
    ) -> PrecedingTransactionTotals:
        log_offsets = self._first_log_indices_cache.get(block.digest)
        if log_offsets is None:
            log_offsets = [0, *accumulate(map(count_receipt_logs, receipts))]
            self._first_log_indices_cache.put(block.digest, log_offsets)
        gas = receipt_cumulative_gas(receipts[position - 1]) if position else 0
        return PrecedingTransactionTotals(gas, log_offsets[position])

    async def get_block_receipts(self, raw: Any) -> BlockReceiptsJson:
        block_id = Params(raw, 1).block_id(0, default=None)
        full_block = await self._chain.find_block(block_id)
        if full_block is None:
            return None
        block = full_block.block
        receipts = full_block.receipts
        senders = self._sender_cache.get(block.digest)
        if senders is None:
            senders = await self._recover_senders(block.transactions)
            self._sender_cache.put(block.digest, senders)
        encoded = encode_receipts_as_json_in_rust(block, receipts, senders)
        if encoded is not None:
            return orjson.Fragment(encoded)
        return receipts_json(block, receipts, senders, self._blob_base_fee(block))

    def _blob_base_fee(self, block: Block) -> int:
        header = block.header
        return self._chain.blob_base_fee(header.excess_blob_gas, header.number)

    async def raw_block(self, raw: Any) -> str:
        """Return an RLP-encoded block. Params: [block]."""
        params = Params(raw, 1)
        full_block = await self._chain.require_block_and_receipts(params.block_id(0))
        return hex_data(full_block.block.encode())

    async def raw_header(self, raw: Any) -> str:
        """Return an RLP-encoded block header. Params: [block]."""
        params = Params(raw, 1)
        full_block = await self._chain.require_block_and_receipts(params.block_id(0))
        return hex_data(full_block.block.header.encoded)

    async def raw_receipts(self, raw: Any) -> list[str]:
        """Return the list of a block's encoded receipts. Params: [block]."""
        params = Params(raw, 1)
        full_block = await self._chain.require_block_and_receipts(params.block_id(0))
        return [hex_data(receipt) for receipt in full_block.receipts]

    async def fee_history(self, raw: Any) -> dict[str, Any]:
        params = Params(raw, 3)
        count = min(params.quantity(0), MAX_FEE_HISTORY_BLOCKS)
        newest = await self._resolve_fee_history_end_block(
            params.block_id(1, default=None)
        )
        percentiles = _parse_percentiles(params.raw_value(2))
        last = newest.block.header.number
        first = max(0, last - count + 1) if count else last + 1
        first = max(first, min(self._chain.oldest_block_number, last))
        is_short = (
            count <= MAX_INLINE_FEE_HISTORY_BLOCKS and last >= self._chain.head.number
        )
        read = self._chain.read if is_short else self._chain.run_history_read
        earlier_blocks = await read(
            lambda: [self._chain.block(number) for number in range(first, last)]
        )
        blocks = [block for block in earlier_blocks if block is not None]
        if count:
            blocks.append(newest.block)
        fees = [block.header.base_fee_per_gas for block in blocks]
        history: dict[str, Any] = {
            "oldestBlock": hex(blocks[0].header.number if blocks else 0),
            "gasUsedRatio": [
                # A dev chain may have a gas limit of 0.
                b.header.gas_used / max(b.header.gas_limit, 1)
                for b in blocks
            ],
            "baseFeePerBlobGas": [hex(self._blob_base_fee(block)) for block in blocks],
            "blobGasUsedRatio": [
                self._blob_gas_used_ratio(block.header) for block in blocks
            ],
        }
        if blocks:
            excess = self._chain.header_rules.excess_blob_gas_after(blocks[-1].header)
            price = self._chain.blob_base_fee(excess, blocks[-1].header.number + 1)
            history["baseFeePerBlobGas"].append(hex(price))
            fees.append(self._chain.header_rules.base_fee_after(blocks[-1].header))
            history["baseFeePerGas"] = [hex(fee) for fee in fees]
        if percentiles is not None and blocks:
            tips = await self._chain.run_history_read(
                lambda: [
                    self._tip_percentiles(block, newest, percentiles)
                    for block in blocks
                ]
            )
            history["reward"] = [[hex(tip) for tip in row] for row in tips]
        return history

    def _blob_gas_used_ratio(self, header: Header) -> float:
        """Return the fraction of the block's blob gas limit that was used."""
        if not header.blob_gas_used:
            return 0.0
        rules = BlobRules.for_fork(hardfork_at_height(self._chain.forks, header.number))
        return header.blob_gas_used / (rules.max_blobs_per_block * GAS_PER_BLOB)

    async def _resolve_fee_history_end_block(
        self, block_id: BlockId
    ) -> BlockAndReceipts:
        head = self._chain.head.number
        if block_id.number is not None and block_id.number > head:
            raise server_error(
                f"request beyond head block: requested {block_id.number}, head {head}"
            )
        return await self._chain.require_block_and_receipts(block_id)

    def _tip_percentiles(
        self, block: Block, newest: BlockAndReceipts, percentiles: list[float]
    ) -> list[int]:
        """Return the priority fee that the block's transactions paid at each
        percentile. As in geth, transactions are weighted by the gas that they used.
        """
        pairs = self._tips_paid(block, newest)
        if not pairs:
            return [0] * len(percentiles)
        tips = []
        index = 0
        gas_sum = pairs[0][1]
        for percentile in percentiles:
            threshold = block.header.gas_used * percentile / 100
            while gas_sum < threshold and index < len(pairs) - 1:
                index += 1
                gas_sum += pairs[index][1]
            tips.append(pairs[index][0])
        return tips

    def _tips_paid(
        self, block: Block, newest: BlockAndReceipts
    ) -> list[tuple[int, int]]:
        """Return (tip, gas used) for each transaction, sorted by tip."""
        pairs = self._tip_cache.get(block.digest)
        if pairs is None:
            # `newest` is the last block of the requested range, with its receipts. Use
            # those receipts directly, because `newest` may be the pending block, which
            # cannot be looked up by number.
            raw_receipts: Sequence[bytes] = newest.receipts
            if block is not newest.block:
                stored_block = self._chain.block_and_receipts(block.header.number)
                raw_receipts = stored_block.receipts if stored_block else ()
            gas_used = gas_used_per_transaction(
                [decode_receipt(raw) for raw in raw_receipts]
            )
            base_fee = block.header.base_fee_per_gas
            pairs = sorted(
                (decode_transaction(raw).effective_gas_price(base_fee) - base_fee, gas)
                for raw, gas in zip(block.transactions, gas_used, strict=True)
            )
            self._tip_cache.put(block.digest, pairs)
        return pairs


def _parse_percentiles(raw: Any) -> list[float] | None:
    if raw is None:
        return None
    is_numeric = isinstance(raw, list) and all(
        isinstance(p, int | float) and not isinstance(p, bool) for p in raw
    )
    if not is_numeric or len(raw) > MAX_REWARD_PERCENTILES:
        raise invalid_params(
            f"invalid argument 2: at most {MAX_REWARD_PERCENTILES} numbers"
        )
    if any(not 0 <= p <= 100 for p in raw) or raw != sorted(raw):
        raise invalid_params("invalid reward percentile: 0 to 100, ascending")
    return [float(p) for p in raw]
