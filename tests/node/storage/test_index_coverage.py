"""Tests that both indexes are rebuilt when they do not match the block store."""

import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.node.chain.block import Log, Receipt, encode_receipt
from chandlery.node.storage.block_store import TRANSACTION_INDEX_FILE, SqliteBlockStore
from chandlery.node.storage.log_index import (
    LOG_INDEX_FILE,
    LogIndex,
    build_index_entries,
)
from tests.node.storage.samples import BINDING, GENESIS, GENESIS_HASH, final_after

OURS, THEIRS = b"\x01" * 20, b"\x02" * 20


def write_chain(folder: Path, emitter: bytes, count: int, oldest: int = 1) -> None:
    """Store and index blocks with one log each, and prune those below `oldest`."""
    SqliteBlockStore.create(folder, GENESIS_HASH, BINDING.store_id)
    logs = (Log(emitter, (), b""),)
    receipts = (encode_receipt(Receipt(2, True, 1, bytes(256), logs)),)
    parent, finals = replace(GENESIS, coinbase=emitter), []
    for height in range(1, count + 1):
        hashes = (emitter + height.to_bytes(12),)
        finals.append(
            replace(final_after(parent), receipts=receipts, transaction_hashes=hashes)
        )
        parent = finals[-1].header
    with closing(SqliteBlockStore(folder)) as store:
        store.append_verified_blocks(finals)
        for final in finals:
            store.stage(final)
        store.flush()
        with closing(LogIndex(folder, store)) as index:
            index.index_next_batch()
            store.set_oldest_height(oldest)
            for final in finals[: oldest - 1]:
                store.unindex_transactions(final.transaction_hashes)
                index.remove_pruned_entries(
                    build_index_entries(final.header.number, receipts)
                )


def assert_indexes_resume_at(folder: Path, height: int) -> None:
    with (
        closing(SqliteBlockStore(folder)) as store,
        closing(LogIndex(folder, store)) as index,
    ):
        assert (store.indexed_height(), index.indexed_height) == (height, height)
        assert store.transaction_location(THEIRS + (1).to_bytes(12)) is None
        index.index_next_batch()
        assert list(index.candidate_heights([OURS], [], 0, 20)) == list(range(1, 11))


@pytest.mark.parametrize(
    ("emitter", "count", "oldest", "resumes_at"),
    [
        pytest.param(OURS, 10, 1, 10, id="same blocks"),
        pytest.param(OURS, 6, 1, 6, id="behind"),
        pytest.param(OURS, 15, 1, 0, id="ahead"),
        pytest.param(OURS, 10, 4, 0, id="lacks older blocks"),
        pytest.param(THEIRS, 10, 1, 0, id="other blocks at the same heights"),
        pytest.param(THEIRS, 6, 1, 0, id="other blocks and behind"),
    ],
)
def test_index_copied_from_another_node_is_kept_only_if_it_matches_the_blocks(
    tmp_path: Path, emitter: bytes, count: int, oldest: int, resumes_at: int
) -> None:
    write_chain(tmp_path / "node", OURS, 10)
    write_chain(tmp_path / "other", emitter, count, oldest)
    for name in (TRANSACTION_INDEX_FILE, LOG_INDEX_FILE):
        shutil.copy(tmp_path / "other" / name, tmp_path / "node")
    assert_indexes_resume_at(tmp_path / "node", resumes_at)


def test_index_files_written_by_earlier_releases_are_rebuilt(
    tmp_path: Path,
) -> None:
    write_chain(tmp_path, OURS, 10)
    for name, version in ((TRANSACTION_INDEX_FILE, 1), (LOG_INDEX_FILE, 0)):
        with closing(sqlite3.connect(tmp_path / name)) as index:
            index.executescript(f"DROP TABLE coverage; PRAGMA user_version = {version}")
    assert_indexes_resume_at(tmp_path, 0)
