"""A dev chain's log index, which has the keys of a validator's but lives in memory."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any

from chandlery.node.chain.block import Log, decode_receipt
from chandlery.node.chain.log_keys import keys_of_filter, keys_of_receipts
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.rpc.criteria import LogCriteria
from chandlery.node.rpc.formats import log_json, transaction_positions


class MemoryLogIndex:
    """The logs of a list of blocks that grows and shrinks at its end.

    A block is indexed by the first query after it was added, and its logs are formatted
    by the first query that may match them. Hold the chain's state lock to use this.
    """

    def __init__(self, blocks: Sequence[BlockAndReceipts]) -> None:
        self._blocks = blocks
        self._indexed_count = 0
        self._heights_by_key: dict[int, list[int]] = {}
        self._blocks_with_logs: dict[int, BlockAndReceipts] = {}
        self._logs_by_height: dict[int, list[tuple[Log, dict[str, Any]]]] = {}

    def truncate(self, count: int) -> None:
        """Forget all but the first `count` blocks, before the list loses them."""
        for removed in self._blocks[count : self._indexed_count]:
            self._blocks_with_logs.pop(removed.header.number, None)
            self._logs_by_height.pop(removed.header.number, None)
            for key in keys_of_receipts(removed.receipts):
                self._heights_by_key[key].pop()
                if not self._heights_by_key[key]:
                    del self._heights_by_key[key]
        self._indexed_count = min(count, self._indexed_count)

    def heights(self, criteria: LogCriteria, first: int, last: int) -> list[int]:
        """Return the heights in a range that may have a matching log, in order."""
        self._index_new_blocks()
        matches: set[int] | None = None
        groups = [
            [self._heights_by_key.get(key, []) for key in keys]
            for keys in keys_of_filter(criteria.addresses, criteria.topics)
        ]
        # The rarest condition comes first, because it narrows the range for the others.
        for lists in sorted(groups, key=lambda lists: sum(map(len, lists))):
            if matches is not None:
                if not matches:
                    break
                first, last = min(matches), max(matches)
            listed = set().union(
                *(
                    heights[bisect_left(heights, first) : bisect_right(heights, last)]
                    for heights in lists
                )
            )
            matches = listed if matches is None else matches & listed
        return sorted(matches or ())

    def matching_logs(self, height: int, criteria: LogCriteria) -> list[dict[str, Any]]:
        """Return the matching logs at one of the `heights`. Do not change them."""
        logs = self._logs_by_height.get(height)
        if logs is None:
            logs = _formatted_logs(self._blocks_with_logs[height])
            self._logs_by_height[height] = logs
        return [formatted for log, formatted in logs if criteria.matches_log(log)]

    def _index_new_blocks(self) -> None:
        for mined in self._blocks[self._indexed_count :]:
            height = mined.header.number
            for key in keys_of_receipts(mined.receipts):
                self._heights_by_key.setdefault(key, []).append(height)
                self._blocks_with_logs[height] = mined
            self._indexed_count += 1


def _formatted_logs(mined: BlockAndReceipts) -> list[tuple[Log, dict[str, Any]]]:
    logs: list[tuple[Log, dict[str, Any]]] = []
    hashes, places = (
        mined.block.transaction_hashes(),
        transaction_positions(mined.block),
    )
    for receipt, tx_hash, place in zip(mined.receipts, hashes, places, strict=True):
        for log in decode_receipt(receipt).logs:
            logs.append((log, log_json(log, tx_hash, place, len(logs))))
    return logs
