"""Parses and applies the log filters of eth_getLogs, eth_newFilter and eth_subscribe.

Source: go-ethereum eth/filters (api.go, filter.go).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from chandlery.node.chain.block import (
    BLOOM_BYTES,
    Block,
    Log,
    compute_bloom_mask,
    count_receipt_logs,
    decode_receipt,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.formats import log_json, transaction_positions
from chandlery.node.rpc.params import parse_address, parse_block_id, parse_hash

MAX_ADDRESSES_PER_FILTER = 1_000
MAX_TOPICS_PER_POSITION = 1_000
MAX_TOPIC_POSITIONS = 4
EMPTY_BLOOM = bytes(BLOOM_BYTES)
CRITERIA_CACHE_SIZE = 64
MAX_TERMS_TO_SEARCH_IN_RAW_RECEIPTS = 8
"""Before receipts are decoded, their raw bytes are searched for a log filter's
addresses and topics. This shortcut is used only for a list of at most this many
addresses or topics.
"""
REVERSED_RANGE_MESSAGE = "invalid block range params"


@dataclass(frozen=True, slots=True)
class LogCriteria:
    """A log filter: the accepted addresses, and the accepted topics per position."""

    addresses: frozenset[Address]
    topics: tuple[frozenset[Hash32], ...]

    def __len__(self) -> int:
        """Return the total number of addresses and topics in the filter."""
        return len(self.addresses) + sum(map(len, self.topics))

    def matches_log(self, log: Log) -> bool:
        """Return whether the log matches the filter."""
        if self.addresses and log.address not in self.addresses:
            return False
        if len(self.topics) > len(log.topics):
            return False
        return all(
            not accepted or topic in accepted
            for accepted, topic in zip(self.topics, log.topics, strict=False)
        )

    def may_match_bloom(self, bloom: bytes) -> bool:
        """Return whether a block with this logs bloom may contain a matching log."""
        if bloom == EMPTY_BLOOM:
            return False
        bits = int.from_bytes(bloom, "big")
        return all(
            any(bits & mask == mask for mask in group) for group in _bloom_masks(self)
        )


@lru_cache(CRITERIA_CACHE_SIZE)
def _bloom_masks(criteria: LogCriteria) -> list[list[int]]:
    """Return the filter's Bloom bit masks: one list for its addresses and one for each
    topic position. A block can match only if its Bloom filter contains a mask from
    every list.
    """
    groups = (criteria.addresses, *criteria.topics)
    return [[compute_bloom_mask(item) for item in group] for group in groups if group]


@dataclass(frozen=True, slots=True)
class LogFilter:
    """The criteria and optional block range of a log filter or subscription."""

    criteria: LogCriteria
    from_block: int | None = None
    to_block: int | None = None

    def __len__(self) -> int:
        return len(self.criteria)

    def block_range(self, head: int) -> tuple[int, int]:
        """Return the first and last block number of the filter's range.

        `head` is the latest block number. It is the default for both numbers, and the
        upper limit for the last one.
        """
        first = head if self.from_block is None else self.from_block
        return first, head if self.to_block is None else min(self.to_block, head)

    def matching_logs(
        self, block: Block, receipts: Iterable[bytes], are_removed: bool = False
    ) -> list[dict[str, Any]]:
        """Return the matching logs of a block that was added or reverted."""
        number = block.header.number
        is_early = self.from_block is not None and number < self.from_block
        if is_early or (self.to_block is not None and number > self.to_block):
            return []
        matched_logs = matching_logs(block, receipts, self.criteria)
        return (
            [{**log, "removed": True} for log in matched_logs]
            if are_removed
            else matched_logs
        )


def parse_criteria(request: Mapping[str, Any]) -> LogCriteria:
    """Parse the addresses and topics of a filter object. Raises RpcError."""
    raw = request.get("address")
    items = raw if isinstance(raw, list) else [] if raw is None else [raw]
    if len(items) > MAX_ADDRESSES_PER_FILTER:
        raise invalid_params(f"at most {MAX_ADDRESSES_PER_FILTER} addresses")
    topics = request.get("topics") or []
    if not isinstance(topics, list) or len(topics) > MAX_TOPIC_POSITIONS:
        raise invalid_params(f"invalid topics: at most {MAX_TOPIC_POSITIONS} positions")
    return LogCriteria(
        frozenset(parse_address(item, "address") for item in items),
        tuple(_parse_topics_at_position(choice) for choice in topics),
    )


def _parse_topics_at_position(raw: Any) -> frozenset[Hash32]:
    """Parse the topics that a log filter accepts at one topic position. The empty set
    stands for the wildcard null, which matches any topic.
    """
    items = raw if isinstance(raw, list) else [raw]
    if len(items) > MAX_TOPICS_PER_POSITION:
        raise invalid_params(f"at most {MAX_TOPICS_PER_POSITION} topics per position")
    topics = [parse_hash(item, "topic") for item in items if item is not None]
    return frozenset(topics if len(topics) == len(items) else ())


def parse_log_filter(request: Mapping[str, Any], head: int) -> LogFilter:
    """Parse the filter object of eth_subscribe or eth_newFilter. Raises RpcError."""
    is_ranged = is_block_range_filter(request)
    first = _parse_range_bound(request, "fromBlock") if is_ranged else None
    last = _parse_range_bound(request, "toBlock") if is_ranged else None
    if last is not None and last < (head if first is None else first):
        raise invalid_params(REVERSED_RANGE_MESSAGE)
    return LogFilter(parse_criteria(request), first, last)


def is_block_range_filter(request: Mapping[str, Any]) -> bool:
    """Return True for a filter by block range, and False for one by block hash. Raises
    RpcError if it specifies both.
    """
    if request.get("blockHash") is None:
        return True
    if request.get("fromBlock") is None and request.get("toBlock") is None:
        return False
    raise invalid_params(
        "invalid argument 0: cannot specify both BlockHash and FromBlock/ToBlock, "
        "choose one or the other"
    )


def _parse_range_bound(request: Mapping[str, Any], name: str) -> int | None:
    """Return one end of a filter's block range, or None for the latest block."""
    value = request.get(name)
    if value is None:
        return None
    block_id = parse_block_id(value, name)
    if block_id.digest is not None:
        raise invalid_params(f"invalid {name}: expected a height or a tag")
    return 0 if block_id.tag == "earliest" else block_id.number


def matching_logs(
    block: Block, receipts: Iterable[bytes], criteria: LogCriteria
) -> list[dict[str, Any]]:
    """Return the matching logs of a block in order."""
    if not criteria.may_match_bloom(block.header.logs_bloom):
        return []
    receipts = list(receipts)
    positions: Sequence[int] = range(len(receipts))
    # First discard the receipts whose raw bytes lack the wanted addresses or topics. A
    # substring search is much faster than decoding every receipt.
    for group in reversed((criteria.addresses, *criteria.topics)):
        if 0 < len(group) <= MAX_TERMS_TO_SEARCH_IN_RAW_RECEIPTS:
            candidates = {i for item in group for i in positions if item in receipts[i]}
            positions = sorted(candidates)
    if not positions:
        return []
    logs = []
    hashes = block.transaction_hashes()
    tx_positions = transaction_positions(block)
    log_index = next_position = 0
    for position in positions:
        log_index += sum(map(count_receipt_logs, receipts[next_position:position]))
        next_position = position + 1
        for log in decode_receipt(receipts[position]).logs:
            if criteria.matches_log(log):
                logs.append(
                    log_json(log, hashes[position], tx_positions[position], log_index)
                )
            log_index += 1
    return logs
