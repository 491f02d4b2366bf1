"""Tests that empty blocks do not grow the native executor's caches."""

import psutil
import pytest

from tools.engine_figures import temporary_chain

MIB = 1 << 20
WARM_UP_BLOCKS = 16_384
"""Enough blocks to fill the system contracts, which keep 8,191 hashes each."""
BLOCKS = 24_576
MOST_MIB = 8
"""Allowed memory growth. A leak of 0.5 KiB per block would add 12 MiB."""


@pytest.mark.long
def test_empty_blocks_do_not_grow_memory() -> None:
    pytest.importorskip("chandlery_native")
    process = psutil.Process()
    with temporary_chain("native", memory_mib=1_024) as (chain, _):
        for _ in range(WARM_UP_BLOCKS):
            chain.append_block([])
        before = process.memory_info().rss
        for _ in range(BLOCKS):
            chain.append_block([])
        assert (process.memory_info().rss - before) / MIB < MOST_MIB
