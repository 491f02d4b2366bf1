"""Methods for logs and polling filters: eth_getLogs, eth_newFilter and others.

A query over a block range uses the log index to select the blocks to read. Without an
index, it skips the blocks whose Bloom filter does not match. Polling filters are
limited in number and memory, and they expire when they are not polled.
"""

import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import orjson

from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.criteria import (
    REVERSED_RANGE,
    Criteria,
    Watched,
    check_range_or_hash,
    logs_of,
    parse_criteria,
    parse_watched,
)
from chandlery.node.rpc.dispatch import Methods
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.formats import admitted_json, hex_data
from chandlery.node.rpc.methods.ranges import IndexesLogs, heights_to_search
from chandlery.node.rpc.params import BlockId, Params, parse_block_id, parse_hash

MAX_FILTERS = 1_000
MAX_FILTER_ITEMS = 100_000
MAX_FILTERS_BYTES = 64_000_000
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
MAX_ANSWER_BYTES = 100_000_000
"""Approximate memory limit for the logs of one response."""
SCAN_TIME_S = 10.0
HASH_BYTES, ITEM_BYTES = 128, 2_000
"""Estimated memory of one item buffered in a filter. HASH_BYTES is for a hash.
ITEM_BYTES is for a log or transaction, excluding its `data` or `input` field.
"""
CRITERIA_FACTOR = 4
"""A filter's memory use is estimated as this multiple of the size of its JSON request,
because its addresses and topics are stored both as text and as bytes.
"""


@dataclass(slots=True)
class _Filter:
    kind: str
    watched: Watched | None
    request: Mapping[str, Any]
    items: list[Any] = field(default_factory=list)
    items_bytes: int = 0
    polled_at: int = 0
    polled_s: float = 0.0
    overflowed: bool = False

    @property
    def own_bytes(self) -> int:
        """The estimated memory of the filter without its buffered items."""
        return CRITERIA_FACTOR * len(orjson.dumps(self.request))


class LogMethods:
    """Handlers for eth_getLogs and the polling filters."""

    def __init__(self, chain: Chain, max_blocks: int, max_results: int) -> None:
        self._chain = chain
        self._max_blocks = max_blocks
        self._max_results = max_results
        self._filters: dict[str, _Filter] = {}
        self._held_bytes = 0
        self._stops = (
            chain.heads.subscribe(self._on_head),
            chain.removed.subscribe(self._on_removed),
            chain.admitted.subscribe(self._on_pending),
        )

    def stop(self) -> None:
        """Unsubscribe from the chain's events."""
        for stop in self._stops:
            stop()

    def table(self) -> Methods:
        """Return the handlers by method name."""
        return {
            "eth_getLogs": self.get_logs,
            "eth_newFilter": self.new_filter,
            "eth_newBlockFilter": self.new_block_filter,
            "eth_newPendingTransactionFilter": self.new_pending_filter,
            "eth_getFilterChanges": self.get_changes,
            "eth_getFilterLogs": self.get_filter_logs,
            "eth_uninstallFilter": self.uninstall,
        }

    async def get_logs(self, raw: Any) -> list[dict[str, Any]]:
        return await self._find(Params(raw, 1).object(0))

    async def _find(self, request: Mapping[str, Any]) -> list[dict[str, Any]]:
        criteria = parse_criteria(request)
        if request.get("fromBlock") == "pending" and request.get("toBlock") is None:
            request = {**request, "toBlock": "pending"}
        if request.get("toBlock") != "pending":
            head = self._chain.head.number
            return await self._chain.scan(lambda: self._scan(request, head, criteria))
        to_come = (await self._chain.pending()).head
        head = to_come.block.header.number - 1
        found = await self._chain.scan(lambda: self._scan(request, head, criteria))
        return found + logs_of(to_come.block, to_come.receipts, criteria)

    def _range(self, request: Mapping[str, Any], head: int) -> tuple[int, int]:
        """Return the first and last block of the request's range. Raises RpcError."""
        if not check_range_or_hash(request):
            digest = parse_hash(request["blockHash"], "blockHash")
            number = self._chain.number_of(digest)
            if number is None:
                raise server_error("unknown block")
            return number, number
        first = self._bound(request.get("fromBlock"), head)
        last = self._bound(request.get("toBlock"), head)
        self._chain.check_not_pruned(last)
        if first > last:
            raise invalid_params(REVERSED_RANGE)
        if last > head and request.get("toBlock") != "pending":
            raise invalid_params("block range extends beyond current head block")
        return first, min(last, head)

    def _heights(self, criteria: Criteria, first: int, last: int) -> Iterable[int]:
        """Return the numbers of the blocks that may contain matching logs.

        Raise RpcError if the block range is too wide. Any width is allowed if the chain
        has a log index and the query names an address or topic. The caller must then
        limit the number of blocks that it reads.
        """
        chain = self._chain
        if isinstance(chain, IndexesLogs) and len(criteria):
            return chain.heights_with_logs(criteria, first, last)
        if last - first + 1 > self._max_blocks:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"block range is too wide: {last - first + 1} blocks, at most "
                f"{self._max_blocks}; ask for smaller ranges",
            )
        if isinstance(chain, IndexesLogs):
            return chain.heights_with_logs(criteria, first, last)
        return heights_to_search(chain, first, last)

    def _bound(self, value: Any, head: int) -> int:
        if value is None:
            return head
        block_id: BlockId = parse_block_id(value, "block")
        if block_id.number is not None:
            return block_id.number
        if block_id.tag == "pending":
            return head + 1
        found = self._chain.height_of(block_id)
        if found is None:
            raise server_error("unknown block")
        return max(found, self._chain.oldest) if block_id.tag == "earliest" else found

    def _scan(
        self, request: Mapping[str, Any], head: int, criteria: Criteria
    ) -> list[dict[str, Any]]:
        first, last = self._range(request, head)
        self._chain.check_not_pruned(first)
        answer: list[dict[str, Any]] = []
        size, until = 0, time.monotonic() + SCAN_TIME_S
        for count, number in enumerate(self._heights(criteria, first, last), 1):
            time.sleep(0)  # Release the GIL, so that the event loop's thread can run.
            if time.monotonic() > until:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"query timeout exceeded: {number - first} blocks of "
                    f"{last - first + 1} took {SCAN_TIME_S:g} s; ask for smaller "
                    "ranges",
                )
            if count > self._max_blocks:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"block range is too wide: more than {self._max_blocks} blocks may "
                    "match; ask for smaller ranges",
                )
            block = self._chain.block(number)
            if block is None or not criteria.is_possible(block.header.logs_bloom):
                continue
            made = self._chain.made(number)
            found = logs_of(block, made.receipts if made else (), criteria)
            answer += found
            size += sum(map(_size, found))
            if len(answer) > self._max_results or size > MAX_ANSWER_BYTES:
                raise RpcError(
                    LIMIT_EXCEEDED,
                    f"query returned more than {min(self._max_results, len(answer))} "
                    "results; ask for smaller ranges",
                )
        # Blocks may have been pruned during the scan.
        if request.get("fromBlock") == "earliest" and first < self._chain.oldest:
            first = self._chain.oldest
            answer = [log for log in answer if int(log["blockNumber"], 16) >= first]
        self._chain.check_not_pruned(first)
        return answer

    async def new_filter(self, raw: Any) -> str:
        request = Params(raw, 1).object(0)
        watched = parse_watched(request, self._chain.head.number)
        return self._add(_Filter("logs", watched, request))

    async def new_block_filter(self, raw: Any) -> str:
        Params(raw, 0)
        return self._add(_Filter("blocks", None, {}))

    async def new_pending_filter(self, raw: Any) -> str:
        is_whole = Params(raw, 1).flag(0)
        return self._add(_Filter("whole" if is_whole else "pending", None, {}))

    def _add(self, new: _Filter) -> str:
        if len(self._filters) >= MAX_FILTERS:
            raise RpcError(
                LIMIT_EXCEEDED,
                f"{MAX_FILTERS} filters exist already: uninstall some, or subscribe",
            )
        new.polled_at, new.polled_s = self._chain.head.number, time.monotonic()
        name = "0x" + secrets.token_hex(16)
        self._filters[name] = new
        self._held_bytes += new.own_bytes
        self._make_room()
        return name

    def _forget(self, name: str) -> bool:
        """Remove a filter; return whether it existed."""
        gone = self._filters.pop(name, None)
        if gone is None:
            return False
        self._held_bytes -= gone.own_bytes + gone.items_bytes
        return True

    def _make_room(self) -> None:
        while self._held_bytes > MAX_FILTERS_BYTES and len(self._filters) > 1:
            self._forget(min(self._filters, key=lambda n: self._filters[n].polled_at))

    async def get_changes(self, raw: Any) -> list[Any]:
        found = self._named(Params(raw, 1).required(0))
        if found.overflowed:
            raise RpcError(
                LIMIT_EXCEEDED,
                "the filter overflowed: create a new one and poll it more often",
            )
        found.polled_at, found.polled_s = self._chain.head.number, time.monotonic()
        return self._take(found)

    async def get_filter_logs(self, raw: Any) -> list[dict[str, Any]]:
        found = self._named(Params(raw, 1).required(0))
        if found.watched is None:
            raise server_error("filter not found")
        head = self._chain.head.number
        first, last = found.watched.within(head)
        if first > last:  # The filter's range contains no existing block.
            return []
        return await self._find(
            {**found.request, "toBlock": None} if last == head else found.request
        )

    async def uninstall(self, raw: Any) -> bool:
        return self._forget(str(Params(raw, 1).required(0)))

    def _named(self, name: Any) -> _Filter:
        found = self._filters.get(name) if isinstance(name, str) else None
        if found is None:
            raise server_error("filter not found")
        return found

    def _on_head(self, head: BlockAndReceipts) -> None:
        if not self._filters:
            return
        number, digest = head.block.header.number, hex_data(head.block.digest)
        long_ago = time.monotonic() - FILTER_LIFETIME_S
        for name, known in list(self._filters.items()):
            is_old = number - known.polled_at > FILTER_LIFETIME_BLOCKS
            if is_old and known.polled_s < long_ago:
                self._forget(name)
            elif known.kind == "blocks":
                self._keep(known, [digest])
            elif known.watched is not None:
                self._keep(known, known.watched.logs_of(head.block, head.receipts))
        self._make_room()

    def _on_removed(self, gone: Sequence[BlockAndReceipts]) -> None:
        """Handle a chain rollback: report the logs of the removed blocks to each log
        filter with `removed: true`. The logs keep their original order, as in geth.
        """
        for known in self._filters.values():
            if known.watched is None:
                continue
            for head in gone:
                logs = known.watched.logs_of(head.block, head.receipts, True)
                self._keep(known, logs)
        self._make_room()

    def _on_pending(self, hashes: tuple[Hash32, ...]) -> None:
        for known in self._filters.values():
            if known.kind == "pending":
                self._keep(known, [hex_data(h) for h in hashes])
            elif known.kind == "whole":
                found = (admitted_json(self._chain, at) for at in hashes)
                self._keep(known, [item for item in found if item is not None])
        self._make_room()

    def _keep(self, known: _Filter, items: list[Any]) -> None:
        if known.overflowed or not items:
            return
        size = sum(map(_size, items))
        is_full = len(known.items) + len(items) > MAX_FILTER_ITEMS
        if is_full or known.items_bytes + size > MAX_FILTERS_BYTES:
            self._take(known)
            known.overflowed = True
            return
        known.items += items
        known.items_bytes += size
        self._held_bytes += size

    def _take(self, known: _Filter) -> list[Any]:
        """Return the items that a filter has buffered since its last poll, and clear
        them.
        """
        items, known.items = known.items, []
        self._held_bytes -= known.items_bytes
        known.items_bytes = 0
        return items


def _size(item: Any) -> int:
    """Estimate the memory that a hash, log or transaction takes."""
    if isinstance(item, str):
        return HASH_BYTES
    return ITEM_BYTES + len(item.get("data") or item.get("input") or "")
