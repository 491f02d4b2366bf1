"""Tests that a node brings its state in line with the block log at startup, or reports
the mismatch.
"""

import shutil
from pathlib import Path

import pytest

from chandlery.node.driver.ports import StorageFailed, WorkerThreads
from chandlery.node.driver.recovery import recover_state_from_block_log
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.storage.block_store import SqliteBlockStore
from tests.node.driver.cluster import Cluster, TestNode, genesis_of, inline, transfer

LANES = WorkerThreads(inline, inline, inline, inline)  # type: ignore[arg-type]


async def grown(path: Path, transactions: int) -> TestNode:
    """Return a stopped single validator that has produced some blocks."""
    async with Cluster(path, 1) as cluster:
        node = cluster.nodes[0]
        for nonce in range(transactions):
            await node.include([transfer(0, nonce)])
    return node


async def test_lost_state_is_rebuilt_by_reexecuting_blocks(tmp_path: Path) -> None:
    node = await grown(tmp_path, 3)
    shutil.rmtree(node.path / "state")
    await node.start()
    assert node.driver.head.header.number >= 3
    view = node.executor.view(node.driver.head.header.digest)
    assert view.nonce(node.key.address) == 0
    await node.include([transfer(0, 3)])
    await node.kill()


async def test_lost_transaction_index_is_rebuilt_at_startup(tmp_path: Path) -> None:
    node = await grown(tmp_path, 3)
    for file in (node.path / "blocks").glob("index.db*"):
        file.unlink()
    await node.start()
    for nonce in range(3):
        assert (
            node.store.transaction_location(keccak256(transfer(0, nonce))) is not None
        )
    assert node.store.indexed_height() == node.driver.head.header.number
    await node.kill()


async def test_startup_fails_when_state_is_ahead_of_block_log(tmp_path: Path) -> None:
    node = await grown(tmp_path, 20)
    genesis = node.genesis
    identity = b"identity-16bytes"
    SqliteBlockStore.create(tmp_path / "fresh", genesis.digest, identity)
    store = SqliteBlockStore.open(tmp_path / "fresh", genesis.digest)
    executor = PyEvmExecutor(node.path / "state", genesis)
    assert executor.head[0] > 0
    with pytest.raises(StorageFailed, match="remove the folder `state`"):
        await recover_state_from_block_log(genesis, store, executor, LANES)
    executor.close()
    store.close()


async def test_a_fresh_node_begins_at_the_genesis(tmp_path: Path) -> None:
    genesis = genesis_of(4)
    SqliteBlockStore.create(tmp_path / "blocks", genesis.digest, bytes(16))
    store = SqliteBlockStore.open(tmp_path / "blocks", genesis.digest)
    executor = PyEvmExecutor(tmp_path / "state", genesis)
    head = await recover_state_from_block_log(genesis, store, executor, LANES)
    assert head.header == genesis.header
    assert head.validators == genesis.validators
    executor.close()
    store.close()
