"""Tests that an idle node's memory does not grow with empty blocks.

The node runs in virtual time with a fake disk, network and EVM. All Python allocations
are counted.
"""

import asyncio
import gc
import sys
import tracemalloc
from typing import Any

import pytest

from chandlery.node.app import chain as chain_module
from chandlery.node.app.chain import BLOCK_OVERHEAD_BYTES, BlockCache, NodeChain
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.config import RpcConfig
from chandlery.node.driver.context import DriverPorts
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import WorkerThreads
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.rpc.service import RpcService
from chandlery.node.simulation.machine.ledger import (
    LedgerExecutor,
    PersistedLedgerStates,
)
from chandlery.node.simulation.machine.virtual_time import NodeClock, VirtualLoop
from chandlery.node.storage.memory import MemoryBlockStore, MemorySafetyLog
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import (
    CHAIN_ID,
    Hub,
    Mesh,
    genesis_of,
    inline,
    key_of,
)

PERIOD_S = 5
WARM_UP_BLOCKS = 80
BLOCKS = 200
MOST_BYTES_A_BLOCK = 250
"""Allowed growth per block. Python's name lookup cache can add up to 0.25 MB."""


class Disk(MemoryBlockStore):
    """A block store that keeps only the newest block, as if the rest were on disk."""

    def append(self, final: FinalBlock) -> None:
        super().append(final)
        for gone in self._final_blocks[-2:-1]:
            del self._heights_by_hash[gone.header.digest]
            self._final_blocks[-2] = None  # type: ignore[call-overload]


async def growth(loop: VirtualLoop) -> float:
    """Return the memory growth in bytes per block, measured after a warm-up."""
    genesis, key = genesis_of(1, ConsensusConfig()), key_of(0)
    log = MemorySafetyLog(SafetyLogOwner(bytes(16), key.address, genesis.digest))
    clock, pool = NodeClock(loop), TxPool()
    work: Any = inline
    ports = DriverPorts(
        clock,
        WorkerThreads(work, work, work, work),
        Disk(),
        log,
        LedgerExecutor(genesis, PersistedLedgerStates()),
        Mesh(key.address, Hub(SigningDomain(CHAIN_ID, genesis.digest))),
        key,
        Secp256k1Verifier(),
    )
    driver = Driver(genesis, ports, pool, TransactionGossip(pool))
    await driver.start()
    chain = NodeChain(genesis, driver, key.address, clock)
    rpc = RpcService(chain, RpcConfig())
    running = asyncio.create_task(driver.run())

    async def held_after(blocks: int) -> int:
        await asyncio.sleep(blocks * PERIOD_S)
        gc.collect()
        return tracemalloc.get_traced_memory()[0] - sys.getsizeof(log.log_bytes)

    tracemalloc.start()
    try:
        before, height = await held_after(WARM_UP_BLOCKS), driver.head.header.number
        after = await held_after(BLOCKS)
    finally:
        tracemalloc.stop()
    made = driver.head.header.number - height
    assert made >= BLOCKS - 1
    driver.stop()
    await running
    await rpc.stop()
    chain.stop()
    return (after - before) / made


@pytest.mark.slow
def test_empty_blocks_do_not_grow_node_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    few = 10 * BLOCK_OVERHEAD_BYTES
    monkeypatch.setattr(chain_module, "BlockCache", lambda *_: BlockCache(few))
    loop = VirtualLoop()
    try:
        assert loop.run_until_complete(growth(loop)) < MOST_BYTES_A_BLOCK
    finally:
        loop.close()
