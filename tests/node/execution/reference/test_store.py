"""Tests of the state store's formats, corruption handling and laziness."""

import sqlite3
from pathlib import Path

import psutil
import pytest

from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.execution.reference import store as store_module
from chandlery.node.execution.reference.store import (
    DATABASE_FILE_NAME,
    DATABASE_FORMAT_VERSION,
    StateStore,
    StoredBlockRecord,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT, apply_changes, get_value
from chandlery.node.primitives.types import Hash32

GENESIS = Hash32(b"\x01" * 32)
KEYS = [keccak256(bytes((n,))) for n in range(100)]


@pytest.fixture
def store(tmp_path):
    store = StateStore(tmp_path, GENESIS)
    yield store
    store.close()


def add(store: StateStore, height: int, value: bytes) -> StoredBlockRecord:
    """Store a block that sets every key to the value."""
    newest = store.newest_head
    root = newest.state_root if newest else EMPTY_TRIE_ROOT
    nodes: dict = {}
    root = apply_changes(store.node, root, dict.fromkeys(KEYS, value), nodes)
    code = b"code of " + value
    digest = keccak256(height.to_bytes(8, "big"))
    head = StoredBlockRecord(height, digest, root, b"extra")
    store.add_block(head, nodes, {keccak256(code): code})
    return head


def test_state_store_keeps_flushed_and_buffered_state_after_close_and_reopen(tmp_path):
    store = StateStore(tmp_path, GENESIS)
    assert store.newest_head is None
    first = add(store, 0, b"a" * 40)
    assert (store.newest_head, store.durable_head) == (first, None)
    store.flush()
    second = add(store, 1, b"b" * 40)
    assert (store.newest_head, store.durable_head) == (second, first)
    store.close()
    again = StateStore(tmp_path, GENESIS)
    for head, value in ((first, b"a" * 40), (second, b"b" * 40)):
        assert again.block_record_by_hash(head.block_hash) == head
        assert again.block_hash_at(head.height) == head.block_hash
        assert get_value(again.node, head.state_root, KEYS[3]) == value
        code = b"code of " + value
        assert again.code(keccak256(code)) == code
    again.close()


def test_looking_up_an_unknown_trie_node_code_or_block_raises_key_error(store):
    for look_up in (store.node, store.code, store.block_record_by_hash):
        with pytest.raises(KeyError):
            look_up(Hash32(b"\x07" * 32))
    with pytest.raises(KeyError):
        store.block_hash_at(5)


def test_state_is_flushed_to_disk_once_enough_blocks_are_buffered(store, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_THRESHOLD_BLOCKS", 3)
    add(store, 0, b"a" * 40)
    add(store, 1, b"b" * 40)
    assert store.durable_head is None
    third = add(store, 2, b"c" * 40)
    assert store.durable_head == third


def test_many_pending_trie_nodes_trigger_an_early_flush(store, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_THRESHOLD_TRIE_NODES", 50)
    head = add(store, 0, b"a" * 40)
    assert store.durable_head == head


def test_corrupted_trie_node_is_detected(tmp_path):
    store = StateStore(tmp_path, GENESIS)
    head = add(store, 0, b"a" * 40)
    store.close()
    with sqlite3.connect(tmp_path / DATABASE_FILE_NAME) as db:
        (node,) = db.execute(
            "SELECT node FROM nodes WHERE hash = ?", (head.state_root,)
        ).fetchone()
        flipped = node[:-1] + bytes((node[-1] ^ 1,))
        db.execute(
            "UPDATE nodes SET node = ? WHERE hash = ?", (flipped, head.state_root)
        )
    db.close()
    again = StateStore(tmp_path, GENESIS)
    with pytest.raises(ExecutorFailed, match="remove it"):
        again.node(head.state_root)
    again.close()


@pytest.mark.parametrize("keep", [10, 100, 5_000])
def test_error_for_a_truncated_state_database_suggests_removing_the_file(
    tmp_path, keep
):
    store = StateStore(tmp_path, GENESIS)
    head = add(store, 0, b"a" * 40)
    store.close()
    path = tmp_path / DATABASE_FILE_NAME
    path.write_bytes(path.read_bytes()[:keep])
    with pytest.raises(ExecutorFailed, match="remove the file"):
        read_all(tmp_path, head)


def read_all(directory: Path, head: StoredBlockRecord) -> None:
    store = StateStore(directory, GENESIS)
    try:
        for key in KEYS:
            get_value(store.node, head.state_root, key)
    finally:
        store.close()


def test_file_that_is_not_a_database_is_rejected(tmp_path):
    (tmp_path / DATABASE_FILE_NAME).write_bytes(b"not a database " * 100)
    with pytest.raises(ExecutorFailed, match="remove the file"):
        StateStore(tmp_path, GENESIS)


def test_state_store_with_a_newer_format_version_is_rejected(tmp_path):
    StateStore(tmp_path, GENESIS).close()
    db = sqlite3.connect(tmp_path / DATABASE_FILE_NAME)
    db.execute(f"PRAGMA user_version = {DATABASE_FORMAT_VERSION + 1}")
    db.close()
    with pytest.raises(ExecutorFailed, match="newer than"):
        StateStore(tmp_path, GENESIS)


def test_state_database_with_a_different_genesis_hash_is_rejected(tmp_path):
    StateStore(tmp_path, GENESIS).close()
    with pytest.raises(ExecutorFailed, match="another network"):
        StateStore(tmp_path, Hash32(b"\x02" * 32))


def test_failed_open_leaves_no_file_handle_open(tmp_path):
    StateStore(tmp_path, GENESIS).close()
    with pytest.raises(ExecutorFailed) as caught:
        StateStore(tmp_path, Hash32(b"\x02" * 32))
    opened = [file.path for file in psutil.Process().open_files()]
    assert str(tmp_path / DATABASE_FILE_NAME) not in opened, caught


def test_state_is_buffered_on_full_disk_and_written_later(store, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_THRESHOLD_BLOCKS", 2)
    add(store, 0, b"a" * 40)
    add(store, 1, b"b" * 40)
    durable = store.durable_head
    (pages,) = store._db.execute("PRAGMA page_count").fetchone()
    store._db.execute(f"PRAGMA max_page_count = {pages}")
    for height in range(2, 8):
        newest = add(store, height, bytes([height]) * 400)
        assert (
            get_value(store.node, newest.state_root, KEYS[3]) == bytes([height]) * 400
        )
    assert store.durable_head == durable
    store._db.execute("PRAGMA max_page_count = 1000000")
    newest = add(store, 8, b"c" * 400)
    assert store.durable_head == newest


def test_buffered_state_on_full_disk_is_bounded(store, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_THRESHOLD_BLOCKS", 1)
    monkeypatch.setattr(store_module, "MAX_UNFLUSHED_TRIE_NODES", 300)
    add(store, 0, b"a" * 40)
    store._db.execute("PRAGMA max_page_count = 1")
    add(store, 1, b"b" * 400)
    add(store, 2, b"c" * 400)
    with pytest.raises(ExecutorFailed, match="no room"):
        add(store, 3, b"d" * 400)
    store._db.execute("PRAGMA max_page_count = 1000000")
