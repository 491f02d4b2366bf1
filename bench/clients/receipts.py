"""Reads a block's receipts from any node, with work that is linear in the block's size.

One call of `eth_getBlockReceipts` is tried first. If the node lacks that method (geth
before 1.13, GoQuorum) or refuses the block as too large, the receipts are fetched by
hash. Only the transactions that the client awaits are fetched that way, so other users
of the chain and other load generators cost no requests.

Old geth decodes the whole block for each receipt (`rawdb.ReadTransaction` in 1.12), so
its own work would be quadratic. For a large block, one call of `eth_getLogs` therefore
comes first. A failed transaction emits no logs, so a transaction with logs has
succeeded, and only the others are fetched by hash.

Every result is kept as soon as it arrives. After a timeout or an error, the next read,
from the same or another node, asks only for what is still missing.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from chandlery.bench.clients.nodes import BATCH_CALLS_MAX, NodeClient, RpcRefusal
from chandlery.common.rpc_limits import TRANSIENT_LIMIT_KINDS

METHOD_NOT_FOUND = -32601
BLOCK_READ_TIMEOUT_S = 2.0
"""Seconds without a result after which another node is tried. The limit doubles after
every timeout, and stays at twice the longest wait that the last block needed.
"""
BLOCK_READ_TIMEOUT_S_MAX = 32.0
CONCURRENT_REQUESTS_MAX = 4
SYSTEM_CONTRACT_ADDRESS_MAX = 0xFFFF
"""Some chains log fees from a system contract, even for a failed transaction."""
Receipt = dict[str, Any]


@dataclass(slots=True)
class _PartialBlock:
    """The parts of a block that have been read. `transaction_hashes` lists its
    transactions.
    """

    height: int
    header: dict[str, Any] | None
    transaction_hashes: list[str] | None = None
    receipts: dict[str, Receipt] = field(default_factory=dict)
    reads_receipts_by_hash: bool = False
    has_asked_for_logs: bool = False


class BlockReader:
    """Reads one block at a time. `is_awaited` tells whether the client needs the
    receipt for a transaction hash.
    """

    def __init__(self, nodes: NodeClient, is_awaited: Callable[[str], bool]) -> None:
        self._nodes = nodes
        self._is_receipt_awaited = is_awaited
        self._nodes_without_block_receipts: set[int] = set()
        self._block_being_read = _PartialBlock(-1, None)
        self._timeout_context = asyncio.Timeout(None)
        self._last_progress_at_s = self._longest_response_wait_s = 0.0
        self.stall_timeout_s = BLOCK_READ_TIMEOUT_S

    async def read(
        self, node: int, height: int, header: dict[str, Any] | None = None
    ) -> tuple[dict[str, Any], list[Receipt], int]:
        """Return a block's header, at least its awaited receipts, and its number of
        transactions. Raises RequestFailed or RpcRefusal, and TimeoutError if the node
        stops answering and is not the only one.
        """
        if self._block_being_read.height != height:
            self._block_being_read = _PartialBlock(height, header)
            self._longest_response_wait_s = 0.0
        block = self._block_being_read
        self._last_progress_at_s = time.monotonic()
        try:
            async with asyncio.timeout(None) as self._timeout_context:
                self._record_progress()
                header = block.header or await self._read_header(node)
                receipts = await self._read_block_receipts(node)
                if receipts is None:
                    receipts = await self._read_receipts_by_hash(node)
        except TimeoutError:
            self.stall_timeout_s = min(
                2 * self.stall_timeout_s, BLOCK_READ_TIMEOUT_S_MAX
            )
            raise
        needed_s = min(2 * self._longest_response_wait_s, BLOCK_READ_TIMEOUT_S_MAX)
        self.stall_timeout_s = max(BLOCK_READ_TIMEOUT_S, needed_s)
        return header, receipts, len(block.transaction_hashes or receipts)

    def _record_progress(self) -> None:
        now_s = time.monotonic()
        self._longest_response_wait_s = max(
            self._longest_response_wait_s, now_s - self._last_progress_at_s
        )
        self._last_progress_at_s = now_s
        if len(self._nodes.urls) > 1 and not self._timeout_context.expired():
            self._timeout_context.reschedule(
                asyncio.get_running_loop().time() + self.stall_timeout_s
            )

    async def _read_header(self, node: int) -> dict[str, Any]:
        block = self._block_being_read
        method = "eth_getBlockByNumber"
        header = await self._nodes.call(node, method, hex(block.height), False)
        if header is None:
            raise RpcRefusal({"message": f"block {block.height} is missing"})
        self._record_progress()
        block.header, block.transaction_hashes = (
            dict(header),
            list(header["transactions"]),
        )
        return block.header

    async def _read_block_receipts(self, node: int) -> list[Receipt] | None:
        """Return all receipts from one call, or None if they must be read by hash."""
        block = self._block_being_read
        if block.reads_receipts_by_hash or node in self._nodes_without_block_receipts:
            return None
        try:
            method = "eth_getBlockReceipts"
            receipts = await self._nodes.call(node, method, hex(block.height))
        except RpcRefusal as refusal:
            if refusal.exceeded_limit in TRANSIENT_LIMIT_KINDS:
                raise
            # Proxies refuse an unknown method with many other codes. Such a node costs
            # one refused call per block, like one whose blocks exceed its size limit.
            if refusal.code == METHOD_NOT_FOUND:
                self._nodes_without_block_receipts.add(node)
            return None
        self._record_progress()
        # A node behind a load balancer may not have the block yet, and answers null.
        return receipts if isinstance(receipts, list) else None

    async def _read_receipts_by_hash(self, node: int) -> list[Receipt]:
        block = self._block_being_read
        if block.transaction_hashes is None:
            await self._read_header(node)
        block.reads_receipts_by_hash = True
        awaited = [*filter(self._is_receipt_awaited, block.transaction_hashes or ())]
        if len(awaited) > BATCH_CALLS_MAX and not block.has_asked_for_logs:
            await self._read_receipts_from_logs(node)
        missing = [digest for digest in awaited if digest not in block.receipts]
        starts = iter(range(0, len(missing), BATCH_CALLS_MAX))

        async def fetch() -> None:
            for start in starts:
                batch = missing[start : start + BATCH_CALLS_MAX]
                calls = [("eth_getTransactionReceipt", (digest,)) for digest in batch]
                await self._nodes.stream_batch_results(node, calls, self._store_receipt)

        # One failed request does not cancel the others, whose results are still useful.
        fetches = (fetch() for _ in range(CONCURRENT_REQUESTS_MAX))
        for outcome in await asyncio.gather(*fetches, return_exceptions=True):
            if outcome is not None:
                raise outcome
        with suppress(KeyError):
            return [block.receipts[digest] for digest in awaited]
        raise RpcRefusal({"message": f"a receipt of block {block.height} is missing"})

    async def _read_receipts_from_logs(self, node: int) -> None:
        """Store a receipt for each transaction whose logs prove its success. This is
        tried once per block, as the receipts can also be fetched by hash.
        """
        block = self._block_being_read
        number = hex(self._block_being_read.height)
        block.has_asked_for_logs = True
        try:
            block_range = {"fromBlock": number, "toBlock": number}
            logs = await self._nodes.call(node, "eth_getLogs", block_range)
        except RpcRefusal:
            return
        self._record_progress()
        by_hash: dict[str, list[dict[str, Any]]] = {}
        for log in logs or ():
            by_hash.setdefault(log["transactionHash"], []).append(log)
        for digest, tx_logs in by_hash.items():
            if any(
                int(log["address"], 16) > SYSTEM_CONTRACT_ADDRESS_MAX for log in tx_logs
            ):
                block.receipts[digest] = {
                    "transactionHash": digest,
                    "blockNumber": number,
                    "status": "0x1",
                    "logs": tx_logs,
                }

    def _store_receipt(self, receipt: Receipt | None) -> None:
        if receipt is not None:
            self._block_being_read.receipts[receipt["transactionHash"]] = receipt
            self._record_progress()
