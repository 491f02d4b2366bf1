"""Tests that data is discarded only on proof, and that damage does not stop pruning."""

import resource
import signal
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import pytest

from chandlery.node.app.main import _open_node_components
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.storage.block_store import (
    SqliteBlockStore,
    StorageFileCorrupt,
    TransactionIndex,
)
from chandlery.node.storage.checked_store import PRUNED_HISTORY, BlockDamaged
from chandlery.node.storage.log_index import LogIndex
from chandlery.node.storage.system import BlockingWorkThread
from tests.node.app.history import CHANGE_HEIGHT, write_history
from tests.node.execution.signing import key_of


@pytest.fixture
def node(tmp_path):
    history = write_history(tmp_path / "node", 40)
    with closing(SqliteBlockStore(history.directory / "blocks")) as store:
        for final in history.blocks.values():
            hashes = tuple(final.block.transaction_hashes())
            store.stage(replace(final, transaction_hashes=hashes))
        store.flush()
    return history.directory


@contextmanager
def no_file_can_grow():
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


@pytest.mark.parametrize("name", ["index.db", "logs.db"])
def test_intact_index_survives_a_full_disk(node, name):
    folder = node / "blocks"
    with closing(SqliteBlockStore(folder)) as store:
        with closing(LogIndex(folder, store)) as index:
            index.index_next_batch()
        store._transaction_index.close()
        before = (folder / name).read_bytes()
        with pytest.raises(StorageFailed), no_file_can_grow():
            LogIndex(folder, store) if "logs" in name else TransactionIndex(
                folder / name
            )
    assert (folder / name).read_bytes() == before


def test_index_opens_whichever_byte_of_its_header_is_damaged(node):
    path = node / "blocks" / "index.db"
    intact = path.read_bytes()
    for offset in range(100):
        damaged = bytearray(intact)
        damaged[offset] ^= 0x14
        path.write_bytes(damaged)
        TransactionIndex(path).close()


@pytest.mark.parametrize(
    ("height", "column", "kept", "has_lost_preimages"),
    [
        (10, "receipts", set(), True),
        (10, "block", set(), False),
        (11, "receipts", set(), False),
        (11, "header", {11, 12}, True),
        (CHANGE_HEIGHT, "block", set(), False),
    ],
)
async def test_pruning_passes_a_damaged_block_that_no_peer_has(
    node, height, column, kept, has_lost_preimages
):
    with closing(sqlite3.connect(node / "blocks" / "blocks.db")) as database, database:
        update = f"UPDATE blocks SET {column} = x'0102' WHERE height = ?"
        database.execute(update, (height,))
    with ExitStack() as stack:
        thread = stack.enter_context(closing(BlockingWorkThread("maintenance")))
        *_, work = _open_node_components(
            stack, load_config(node), load_genesis(node), key_of("v1")
        )
        work.retained_block_count, store = 5, work.store
        with pytest.raises(BlockDamaged):
            await work.prune(thread)
        assert not store.is_row_missing(height)

        store.damage.unavailable_heights = frozenset([height])
        await work.prune(thread)
        assert store.oldest == 36
        stored = {h for h in range(1, 36) if not store.is_row_missing(h)}
        assert stored == {1, CHANGE_HEIGHT, *kept}
        assert store.damage.is_damaged("block", height) == (height in stored)
        # A pruned block is no reason for a snapshot when other damage turns up.
        assert store.damage.unavailable_heights == stored & {height}
        assert store.damage.is_damaged(PRUNED_HISTORY) == has_lost_preimages
        if has_lost_preimages:
            with pytest.raises(StorageFileCorrupt):
                store.preimage(bytes(32))
