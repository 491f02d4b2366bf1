"""Tests of lookups in the recent-block cache and of its size limit."""

import tracemalloc
from dataclasses import replace

import pytest

from chandlery.node.app.chain import (
    BLOCK_OVERHEAD_BYTES,
    MAX_RECENT_BLOCKS,
    TX_OR_RECEIPT_OVERHEAD_BYTES,
    BlockCache,
)
from chandlery.node.chain.block import Block
from chandlery.node.driver.heads import BlockAndReceipts
from tests.node.execution.local_chain import genesis_for

SMALL = 10
ROOM_FOR_TWO = 2 * (BLOCK_OVERHEAD_BYTES + 2 * (TX_OR_RECEIPT_OVERHEAD_BYTES + SMALL))


def head(number: int, size: int) -> BlockAndReceipts:
    header = replace(genesis_for().header, number=number)
    return BlockAndReceipts(Block(header, (bytes(size),)), (bytes(size),))


def test_cache_returns_stored_blocks_and_none_for_others() -> None:
    recent = BlockCache()
    first = head(1, SMALL)
    recent.put(first)
    assert recent.get(1) == first
    assert recent.get(2) is None


def test_oldest_block_is_evicted_at_the_byte_limit() -> None:
    recent = BlockCache(ROOM_FOR_TWO)
    for number in range(1, 4):
        recent.put(head(number, SMALL))
    assert [recent.get(number) is not None for number in range(1, 4)] == [
        False,
        True,
        True,
    ]


def test_block_larger_than_the_cache_limit_evicts_all_other_blocks() -> None:
    recent = BlockCache(ROOM_FOR_TWO)
    recent.put(head(1, SMALL))
    recent.put(head(2, ROOM_FOR_TWO))
    assert recent.get(1) is None
    assert recent.get(2) is not None
    recent.put(head(3, SMALL))
    assert recent.get(2) is None


def test_cache_keeps_a_bounded_number_of_empty_blocks() -> None:
    recent, empty = BlockCache(), head(1, SMALL).block.header
    for number in range(2 * MAX_RECENT_BLOCKS):
        recent.put(BlockAndReceipts(Block(replace(empty, number=number), ()), ()))
    kept = [number for number in range(2 * MAX_RECENT_BLOCKS) if recent.get(number)]
    assert kept == list(range(MAX_RECENT_BLOCKS, 2 * MAX_RECENT_BLOCKS))


def test_block_cached_repeatedly_counts_once_toward_the_byte_limit() -> None:
    recent = BlockCache(ROOM_FOR_TWO)
    for _ in range(5):
        recent.put(head(1, SMALL))
    recent.put(head(2, SMALL))
    assert recent.get(1) is not None


@pytest.mark.parametrize("transactions", [0, 20])
def test_cache_size_estimate_matches_measured_memory(transactions: int) -> None:
    blocks, size = 200, 100
    header = genesis_for().header
    raws = tuple(bytes([1, n]) + bytes(size) for n in range(transactions))
    encoded = [
        Block(replace(header, number=1_000 + n), raws).encode() for n in range(blocks)
    ]
    counted = (
        BLOCK_OVERHEAD_BYTES
        + 2 * transactions * (TX_OR_RECEIPT_OVERHEAD_BYTES + size + 2)
    ) * blocks
    recent = BlockCache(counted)
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    for data in encoded:
        block = Block.decode(data)
        recent.put(
            BlockAndReceipts(block, tuple(bytes(bytearray(raw)) for raw in raws))
        )
    taken = tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    assert recent.get(1_000) is not None  # No block was evicted.
    assert 0.9 * counted < taken <= 1.02 * counted
