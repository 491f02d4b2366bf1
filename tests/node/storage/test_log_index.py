"""Tests that the log index matches a full scan, and is rebuilt when it is unusable."""

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.node.chain.block import Log, Receipt, decode_receipt, encode_receipt
from chandlery.node.rpc.criteria import LogCriteria
from chandlery.node.storage import log_index
from chandlery.node.storage.block_store import SqliteBlockStore, SqliteReader
from chandlery.node.storage.log_index import LOG_INDEX_FILE, LogIndex
from tests.node.storage.samples import BINDING, GENESIS, GENESIS_HASH, final_after

BLOCKS = 300
ADDRESSES = [bytes([number]) * 20 for number in range(4)]
TOPICS = [number.to_bytes(32) for number in range(6)]
SHOP, EVENT = b"\x5e" * 20, b"\xee" * 32


def receipt(chance: random.Random, height: int) -> bytes:
    """Return a receipt with random logs and an order log numbered by the height."""
    logs = [
        Log(
            chance.choice(ADDRESSES),
            tuple(chance.choices(TOPICS, k=chance.randrange(5))),
            chance.randbytes(chance.choice((0, 1, 30, 300))),
        )
        for _ in range(chance.randrange(3))
    ]
    logs.append(Log(SHOP, (EVENT, height.to_bytes(32)), b""))
    kind, gas = chance.choice((0, 2)), chance.choice((1, 21_000, 10**9))
    succeeded = chance.random() < 0.9
    return encode_receipt(Receipt(kind, succeeded, gas, bytes(256), tuple(logs)))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteBlockStore]:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, BINDING.store_id)
    chance, parent, finals = random.Random(1), GENESIS, []
    for height in range(1, BLOCKS + 1):
        receipts = (receipt(chance, height),) if height % 7 else ()
        finals.append(replace(final_after(parent), receipts=receipts))
        parent = finals[-1].header
    with closing(SqliteBlockStore(tmp_path)) as opened:
        opened.append_verified_blocks(finals)
        yield opened


def built(folder: Path, store: SqliteBlockStore) -> closing[LogIndex]:
    index = LogIndex(folder, store)
    while index.index_next_batch():
        pass
    return closing(index)


def order(index: LogIndex, number: int) -> list[int]:
    return list(
        index.candidate_heights([SHOP], [[EVENT], [number.to_bytes(32)]], 0, BLOCKS)
    )


def test_no_block_with_a_matching_log_is_missed(tmp_path, store, monkeypatch):
    monkeypatch.setattr(log_index, "MAX_HEIGHTS_PER_SQL_QUERY", 5)
    logs = {
        height: [
            log for raw in store.receipts(height) for log in decode_receipt(raw).logs
        ]
        for height in range(1, BLOCKS + 1)
    }
    chance = random.Random(2)
    with built(tmp_path, store) as index:
        for _ in range(100):
            addresses = frozenset(chance.sample(ADDRESSES, chance.randrange(3)))
            topics = tuple(
                frozenset(chance.sample(TOPICS, chance.randrange(3)))
                for _ in range(chance.randrange(4))
            )
            first, last = sorted(chance.sample(range(1, BLOCKS + 1), 2))
            is_match = LogCriteria(addresses, topics).matches_log
            wanted = {
                at for at in range(first, last + 1) if any(map(is_match, logs[at]))
            }
            found = list(index.candidate_heights(addresses, topics, first, last))
            assert found == sorted(set(found))
            assert wanted <= set(found) <= set(range(first, last + 1))


def test_rare_topic_query_reads_few_index_rows(tmp_path, store, monkeypatch):
    monkeypatch.setattr(log_index, "MAX_HEIGHTS_PER_SQL_QUERY", 5)
    with built(tmp_path, store) as index:
        rows, read = SqliteReader.fetch_rows, []
        monkeypatch.setattr(
            SqliteReader,
            "fetch_rows",
            lambda *given: read.extend(found := rows(*given)) or found,
        )
        assert order(index, 200) == [200]
        assert len(read) < 20


def test_partly_built_log_index_still_finds_logs_in_unindexed_blocks(
    tmp_path, store, monkeypatch
):
    monkeypatch.setattr(log_index, "MAX_BLOCKS_PER_INDEX_BATCH", 100)
    with closing(LogIndex(tmp_path, store)) as index:
        assert index.index_next_batch()
    with closing(LogIndex(tmp_path, store)) as index:
        assert index.indexed_height == 100
        assert 50 in order(index, 50)
        assert 250 in order(index, 250)
    with built(tmp_path, store) as index:
        assert order(index, 250) == [250]


@pytest.mark.parametrize("damage", ["removed", "cut", "overwritten", "inner pages"])
def test_damaged_or_missing_index_file_is_rebuilt(tmp_path, store, damage):
    built(tmp_path, store).thing.close()
    path = tmp_path / LOG_INDEX_FILE
    content = path.read_bytes()
    path.unlink()
    if damage != "removed":
        kept = {"cut": 20_000, "overwritten": 0, "inner pages": 16_384}[damage]
        rest = b"" if damage == "cut" else b"\xff" * (len(content) - kept)
        path.write_bytes(content[:kept] + rest)
    with closing(LogIndex(tmp_path, store)) as index:
        assert 200 in order(index, 200)
        while index.index_next_batch():
            pass
        assert order(index, 200) == [200]
