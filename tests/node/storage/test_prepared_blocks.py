"""Tests of how the SQLite block store keeps prepared blocks, and what that costs."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.block_export import open_block_export
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    SqliteBlockStore,
    StorageFileCorrupt,
)
from tests.node.storage.samples import GENESIS_HASH, VALIDATORS, finals

RELEASED_TABLE = """
DROP TABLE bodies;
CREATE TABLE bodies (digest BLOB PRIMARY KEY, height INTEGER, block BLOB NOT NULL);
"""
WAL = f"{BLOCKS_FILE}-wal"
FRAME_BYTES = 24 + 4096
"""A page in SQLite's write-ahead log, with its header (sqlite.org/fileformat.html)."""


@pytest.fixture(params=["", RELEASED_TABLE], ids=["new", "released"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    folder = tmp_path / "blocks"
    SqliteBlockStore.create(folder, GENESIS_HASH, bytes(16))
    with closing(sqlite3.connect(folder / BLOCKS_FILE)) as connection:
        connection.executescript(request.param)
    return folder


def opened(folder: Path) -> closing[SqliteBlockStore]:
    return closing(SqliteBlockStore.open(folder, GENESIS_HASH))


def prepare(store: SqliteBlockStore, final: FinalBlock) -> None:
    store.put_body(final.header.number, final.header.digest, final.encoded_block)


def stored_heights(folder: Path) -> list[int]:
    with closing(sqlite3.connect(folder / BLOCKS_FILE)) as connection:
        return [height for (height,) in connection.execute("SELECT height FROM bodies")]


def test_prepared_block_is_no_longer_loaded_or_exported_once_finalized(
    folder: Path,
) -> None:
    (first,) = finals(1)
    with opened(folder) as store:
        prepare(store, first)
        store.append(first)
    genesis: Any = SimpleNamespace(validators=VALIDATORS)
    with opened(folder) as store, open_block_export(folder, genesis) as export:
        assert store.body(first.header.digest) is None
        assert export.prepared_bodies() == []


def test_a_prepared_block_is_exported_although_the_newest_block_is_damaged(
    folder: Path,
) -> None:
    *finalized, prepared = finals(60)
    with opened(folder) as store:
        for final in finalized:
            store.append(final)
        prepare(store, prepared)
    data = bytearray((folder / BLOCKS_FILE).read_bytes())
    newest = finalized[-1].header.digest
    table_leaf = 0x0D
    for start in range(0, len(data), 4096):
        page = data[start : start + 4096]
        if (
            page[0] == table_leaf
            and newest in page
            and prepared.encoded_block not in page
        ):
            data[start : start + 4096] = bytes(4096)
    (folder / BLOCKS_FILE).write_bytes(data)
    genesis: Any = SimpleNamespace(validators=VALIDATORS)
    with open_block_export(folder, genesis) as export:
        with pytest.raises(StorageFileCorrupt):
            export.newest_height()
        assert export.prepared_bodies() == [
            (60, prepared.header.digest, prepared.encoded_block)
        ]


def test_storing_a_prepared_block_keeps_other_blocks_of_the_same_height(
    folder: Path,
) -> None:
    *finalized, prepared = finals(4)
    rival = Hash32(b"r" * 32)
    with opened(folder) as store:
        for final in finalized:
            prepare(store, final)
            store.append(final)
        prepare(store, prepared)
        store.put_body(4, rival, b"of a later round")
    with opened(folder) as store:
        prepare(store, prepared)
        assert store.body(prepared.header.digest) == prepared.encoded_block
        assert store.body(rival) == b"of a later round"
    assert stored_heights(folder) == [4, 4]


def test_a_torn_write_keeps_the_earlier_prepared_block(
    folder: Path, tmp_path: Path
) -> None:
    first, second = finals(2)
    large = Hash32(b"l" * 32)
    with opened(folder) as store:
        prepare(store, first)
        store.append(first)
        prepare(store, second)
        durable = (folder / WAL).stat().st_size
        store.put_body(2, large, bytes(10_000))
        whole = (folder / WAL).stat().st_size
        for length in (*range(durable, whole, FRAME_BYTES // 2), whole):
            crashed = shutil.copytree(folder, tmp_path / str(length))
            (crashed / WAL).write_bytes((folder / WAL).read_bytes()[:length])
            with opened(crashed) as recovered:
                assert recovered.body(second.header.digest) == second.encoded_block
                assert (recovered.body(large) is not None) == (length == whole)


def test_storing_a_small_block_writes_only_a_few_database_pages(
    tmp_path: Path,
) -> None:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, bytes(16))
    prepared = appended = 0
    with opened(tmp_path) as store:
        for final in finals(40):
            before = (tmp_path / WAL).stat().st_size
            prepare(store, final)
            between = (tmp_path / WAL).stat().st_size
            store.append(final)
            prepared += (between - before) // FRAME_BYTES
            appended += ((tmp_path / WAL).stat().st_size - between) // FRAME_BYTES
    assert prepared == 40
    assert appended < 40 * 2.5
