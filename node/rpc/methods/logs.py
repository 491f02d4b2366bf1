"""Methods for logs and polling filters: eth_getLogs, eth_newFilter and others.

A query over a block range uses the log index to select the blocks to read. Without an
index, it skips the blocks whose Bloom filter does not match. Polling filters are
limited in number and memory, and they expire when they are not polled.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import orjson

from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32, hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.criteria import (
    REVERSED_RANGE_MESSAGE,
    LogCriteria,
    LogFilter,
    is_block_range_filter,
    matching_logs,
    parse_criteria,
    parse_log_filter,
)
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.formats import pending_tx_notification_json, random_id
from chandlery.node.rpc.methods.ranges import (
    ChainWithLogIndex,
    ChainWithLogsInMemory,
    heights_to_search,
)
from chandlery.node.rpc.params import BlockId, Params, parse_block_id, parse_hash

MAX_FILTERS = 1_000
MAX_PENDING_CHANGES_PER_FILTER = 100_000
MAX_TOTAL_FILTER_MEMORY_BYTES = 64_000_000
"""Approximate memory limit for all filters together. Above it, the least recently
polled filters are removed.
"""
FILTER_LIFETIME_BLOCKS = 3_000
FILTER_LIFETIME_S = 300.0
"""A filter expires when its client stops polling it. Both this many seconds (geth's
timeout) and FILTER_LIFETIME_BLOCKS blocks must have passed since the last poll.
Counting only blocks would not work, because a development chain can mine thousands of
blocks per second.
"""
MAX_LOGS_RESPONSE_BYTES = 100_000_000
"""Approximate memory limit for the logs of one response."""
LOG_SCAN_TIME_LIMIT_S = 10.0
ESTIMATED_HASH_MEMORY_BYTES, ESTIMATED_LOG_OR_TX_MEMORY_BYTES = 128, 2_000
"""Estimated memory of one item buffered in a filter. ESTIMATED_HASH_MEMORY_BYTES is for
a hash. ESTIMATED_LOG_OR_TX_MEMORY_BYTES is for a log or transaction, excluding its
`data` or `input` field.
"""
FILTER_MEMORY_OVERHEAD_FACTOR = 4
"""A filter's memory use is estimated as this multiple of the size of its JSON request,
because its addresses and topics are stored both as text and as bytes.
"""


@dataclass(slots=True)
class _Filter:
    kind: str
    log_filter: LogFilter | None
    raw_filter_params: Mapping[str, Any]
    pending_changes: list[Any] = field(default_factory=list)
    buffered_bytes: int = 0
    last_polled_height: int = 0
    last_polled_at_s: float = 0.0
    has_overflowed: bool = False

    @property
    def criteria_memory_bytes(self) -> int:
        """The estimated memory of the filter without its buffered items."""
        return FILTER_MEMORY_OVERHEAD_FACTOR * len(orjson.dumps(self.raw_filter_params))


class LogMethods:
    """Handlers for eth_getLogs and the polling filters."""

    def __init__(self, chain: Chain, max_blocks: int, max_results: int) -> None:
        self._chain = chain
        self._max_blocks_per_query = max_blocks
        self._max_logs_per_query = max_results
        self._matching_logs_at = (
            chain.matching_logs_at
            if isinstance(chain, ChainWithLogsInMemory)
            else self._read_matching_logs
        )
        self._filters: dict[str, _Filter] = {}
        self._filter_memory_bytes = 0
        self._unsubscribers = (
            chain.new_heads_topic.subscribe(self._on_head),
            chain.removed_blocks_topic.subscribe(self._on_blocks_removed),
            chain.missed_blocks_topic.subscribe(self._remove_all_filters),
            chain.admitted_txs_topic.subscribe(self._on_pending_transactions),
        )

    @property
    def filter_count(self) -> int:
        """The number of installed filters."""
        return len(self._filters)

    def stop(self) -> None:
        """Unsubscribe from the chain's events."""
        for unsubscribe in self._unsubscribers:
            unsubscribe()

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_getLogs": self.get_logs,
            "eth_newFilter": self.new_filter,
            "eth_newBlockFilter": self.new_block_filter,
            "eth_newPendingTransactionFilter": self.new_pending_transaction_filter,
            "eth_getFilterChanges": self.get_filter_changes,
            "eth_getFilterLogs": self.get_filter_logs,
            "eth_uninstallFilter": self.uninstall_filter,
        }

    async def get_logs(self, raw: Any) -> list[dict[str, Any]]:
        return await self._find_logs(Params(raw, 1).object(0))

    async def _find_logs(self, request: Mapping[str, Any]) -> list[dict[str, Any]]:
        criteria = parse_criteria(request)
        if request.get("fromBlock") == "pending" and request.get("toBlock") is None:
            request = {**request, "toBlock": "pending"}
        if request.get("toBlock") != "pending":
            head = self._chain.head.number
            return await self._chain.run_history_scan(
                lambda: self._scan_blocks_for_logs(request, head, criteria)
            )
        pending_block = (await self._chain.pending_block()).block_and_receipts
        head = pending_block.block.header.number - 1
        matched_logs = await self._chain.run_history_scan(
            lambda: self._scan_blocks_for_logs(request, head, criteria)
        )
        return matched_logs + matching_logs(
            pending_block.block, pending_block.receipts, criteria
        )

    def _block_range(self, request: Mapping[str, Any], head: int) -> tuple[int, int]:
        """Return the first and last block of the request's range. Raises RpcError."""
        if not is_block_range_filter(request):
            digest = parse_hash(request["blockHash"], "blockHash")
            number = self._chain.resolve_height_at(BlockId(digest=digest), head)
            if number is None:
                raise server_error("unknown block")
            return number, number
        first = self._resolve_range_bound(request.get("fromBlock"), head)
        last = self._resolve_range_bound(request.get("toBlock"), head)
        self._chain.check_block_not_pruned(last)
        if first > last:
            raise invalid_params(REVERSED_RANGE_MESSAGE)
        if last > head and request.get("toBlock") != "pending":
            raise invalid_params("block range extends beyond current head block")
        return first, min(last, head)

    def _candidate_heights(
        self, criteria: LogCriteria, first: int, last: int
    ) -> Iterable[int]:
        """Return the numbers of the blocks that may contain matching logs.

        Raise RpcError if the block range is too wide. Any width is allowed if the chain
        has a log index and the query names an address or topic. The caller must then
        limit the number of blocks that it reads.
        """
        chain = self._chain
        if isinstance(chain, ChainWithLogIndex) and len(criteria):
            return chain.heights_with_logs(criteria, first, last)
        if last - first + 1 > self._max_blocks_per_query:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"block range is too wide: {last - first + 1} blocks, at most "
                f"{self._max_blocks_per_query}; ask for smaller ranges",
            )
        if isinstance(chain, ChainWithLogIndex):
            return chain.heights_with_logs(criteria, first, last)
        return heights_to_search(chain, first, last)

    def _resolve_range_bound(self, value: Any, head: int) -> int:
        if value is None:
            return head
        block_id: BlockId = parse_block_id(value, "block")
        if block_id.number is not None:
            return block_id.number
        if block_id.tag == "pending":
            return head + 1
        height = self._chain.resolve_height_at(block_id, head)
        if height is None:
            raise server_error("unknown block")
        return height

    def _scan_blocks_for_logs(
        self, request: Mapping[str, Any], head: int, criteria: LogCriteria
    ) -> list[dict[str, Any]]:
        first, last = self._block_range(request, head)
        self._chain.check_block_not_pruned(first)
        logs: list[dict[str, Any]] = []
        size = 0
        deadline_s = time.monotonic() + LOG_SCAN_TIME_LIMIT_S
        for count, number in enumerate(
            self._candidate_heights(criteria, first, last), 1
        ):
            if time.monotonic() > deadline_s:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"query timeout exceeded: {number - first} blocks of "
                    f"{last - first + 1} took {LOG_SCAN_TIME_LIMIT_S:g} s; "
                    "ask for smaller ranges",
                )
            if count > self._max_blocks_per_query:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"block range is too wide: more than {self._max_blocks_per_query} "
                    "blocks may match; ask for smaller ranges",
                )
            matched_logs = self._matching_logs_at(number, criteria)
            logs += matched_logs
            size += sum(map(_estimate_memory_bytes, matched_logs))
            if len(logs) > self._max_logs_per_query or size > MAX_LOGS_RESPONSE_BYTES:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    "query returned more than "
                    f"{min(self._max_logs_per_query, len(logs))} results; "
                    "ask for smaller ranges",
                )
        # Blocks may have been pruned during the scan.
        self._chain.check_block_not_pruned(first)
        return logs

    def _read_matching_logs(
        self, height: int, criteria: LogCriteria
    ) -> list[dict[str, Any]]:
        time.sleep(0)  # Release the GIL, so that the event loop's thread can run.
        block = self._chain.block(height)
        if block is None or not criteria.may_match_bloom(block.header.logs_bloom):
            return []
        stored = self._chain.block_and_receipts(height)
        return matching_logs(block, stored.receipts if stored else (), criteria)

    async def new_filter(self, raw: Any) -> str:
        request = Params(raw, 1).object(0)
        log_filter = parse_log_filter(request, self._chain.head.number)
        return self._add_filter(_Filter("logs", log_filter, request))

    async def new_block_filter(self, raw: Any) -> str:
        Params(raw, 0)
        return self._add_filter(_Filter("blocks", None, {}))

    async def new_pending_transaction_filter(self, raw: Any) -> str:
        wants_full_txs = Params(raw, 1).flag(0)
        return self._add_filter(
            _Filter("whole" if wants_full_txs else "pending", None, {})
        )

    def _add_filter(self, new_filter: _Filter) -> str:
        if len(self._filters) >= MAX_FILTERS:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"{MAX_FILTERS} filters exist already: uninstall some, or subscribe",
            )
        new_filter.last_polled_height, new_filter.last_polled_at_s = (
            self._chain.head.number,
            time.monotonic(),
        )
        filter_id = random_id()
        self._filters[filter_id] = new_filter
        self._filter_memory_bytes += new_filter.criteria_memory_bytes
        self._enforce_filter_memory_limit()
        return filter_id

    def _remove_filter(self, filter_id: str) -> bool:
        """Remove a filter; return whether it existed."""
        removed = self._filters.pop(filter_id, None)
        if removed is None:
            return False
        self._filter_memory_bytes -= (
            removed.criteria_memory_bytes + removed.buffered_bytes
        )
        return True

    def _remove_all_filters(self, _: None) -> None:
        for filter_id in list(self._filters):
            self._remove_filter(filter_id)

    def _enforce_filter_memory_limit(self) -> None:
        while (
            self._filter_memory_bytes > MAX_TOTAL_FILTER_MEMORY_BYTES
            and len(self._filters) > 1
        ):
            self._remove_filter(
                min(self._filters, key=lambda n: self._filters[n].last_polled_height)
            )

    async def get_filter_changes(self, raw: Any) -> list[Any]:
        installed_filter = self._require_filter(Params(raw, 1).required(0))
        if installed_filter.has_overflowed:
            raise RpcError(
                LIMIT_EXCEEDED,
                "the filter overflowed: create a new one and poll it more often",
            )
        installed_filter.last_polled_height, installed_filter.last_polled_at_s = (
            self._chain.head.number,
            time.monotonic(),
        )
        return self._drain_filter_changes(installed_filter)

    async def get_filter_logs(self, raw: Any) -> list[dict[str, Any]]:
        installed_filter = self._require_filter(Params(raw, 1).required(0))
        if installed_filter.log_filter is None:
            raise server_error("filter not found")
        head = self._chain.head.number
        first, last = installed_filter.log_filter.block_range(head)
        if first > last:  # The filter's range contains no existing block.
            return []
        return await self._find_logs(
            {**installed_filter.raw_filter_params, "toBlock": None}
            if last == head
            else installed_filter.raw_filter_params
        )

    async def uninstall_filter(self, raw: Any) -> bool:
        return self._remove_filter(str(Params(raw, 1).required(0)))

    def _require_filter(self, filter_id: Any) -> _Filter:
        installed_filter = (
            self._filters.get(filter_id) if isinstance(filter_id, str) else None
        )
        if installed_filter is None:
            raise server_error("filter not found")
        return installed_filter

    def _on_head(self, head: BlockAndReceipts) -> None:
        if not self._filters:
            return
        number = head.block.header.number
        digest = hex_data(head.block.digest)
        expiry_cutoff = time.monotonic() - FILTER_LIFETIME_S
        for filter_id, installed_filter in list(self._filters.items()):
            is_old = (
                number - installed_filter.last_polled_height > FILTER_LIFETIME_BLOCKS
            )
            if is_old and installed_filter.last_polled_at_s < expiry_cutoff:
                self._remove_filter(filter_id)
            elif installed_filter.kind == "blocks":
                self._buffer_filter_changes(installed_filter, [digest])
            elif installed_filter.log_filter is not None:
                self._buffer_filter_changes(
                    installed_filter,
                    installed_filter.log_filter.matching_logs(
                        head.block, head.receipts
                    ),
                )
        self._enforce_filter_memory_limit()

    def _on_blocks_removed(self, removed_blocks: Sequence[BlockAndReceipts]) -> None:
        """Handle a chain rollback: report the logs of the removed blocks to each log
        filter with `removed: true`. The logs keep their original order, as in geth.
        """
        for installed_filter in self._filters.values():
            if installed_filter.log_filter is None:
                continue
            for head in removed_blocks:
                logs = installed_filter.log_filter.matching_logs(
                    head.block, head.receipts, True
                )
                self._buffer_filter_changes(installed_filter, logs)
        self._enforce_filter_memory_limit()

    def _on_pending_transactions(self, hashes: tuple[Hash32, ...]) -> None:
        for installed_filter in self._filters.values():
            if installed_filter.kind == "pending":
                self._buffer_filter_changes(
                    installed_filter, [hex_data(h) for h in hashes]
                )
            elif installed_filter.kind == "whole":
                tx_objects = (
                    pending_tx_notification_json(self._chain, tx_hash)
                    for tx_hash in hashes
                )
                self._buffer_filter_changes(
                    installed_filter, [item for item in tx_objects if item is not None]
                )
        self._enforce_filter_memory_limit()

    def _buffer_filter_changes(
        self, installed_filter: _Filter, items: list[Any]
    ) -> None:
        if installed_filter.has_overflowed or not items:
            return
        size = sum(map(_estimate_memory_bytes, items))
        is_full = (
            len(installed_filter.pending_changes) + len(items)
            > MAX_PENDING_CHANGES_PER_FILTER
        )
        if (
            is_full
            or installed_filter.buffered_bytes + size > MAX_TOTAL_FILTER_MEMORY_BYTES
        ):
            self._drain_filter_changes(installed_filter)
            installed_filter.has_overflowed = True
            return
        installed_filter.pending_changes += items
        installed_filter.buffered_bytes += size
        self._filter_memory_bytes += size

    def _drain_filter_changes(self, installed_filter: _Filter) -> list[Any]:
        """Return the items that a filter has buffered since its last poll, and clear
        them.
        """
        items = installed_filter.pending_changes
        installed_filter.pending_changes = []
        self._filter_memory_bytes -= installed_filter.buffered_bytes
        installed_filter.buffered_bytes = 0
        return items


def _estimate_memory_bytes(item: Any) -> int:
    """Estimate the memory that a hash, log or transaction takes."""
    if isinstance(item, str):
        return ESTIMATED_HASH_MEMORY_BYTES
    return ESTIMATED_LOG_OR_TX_MEMORY_BYTES + len(
        item.get("data") or item.get("input") or ""
    )
