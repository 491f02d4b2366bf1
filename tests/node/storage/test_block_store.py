"""Tests that the SQLite and in-memory block stores meet the same contract."""

import shutil
import sqlite3
import threading
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.validators import CommitCertificate, ValidatorSet
from chandlery.node.consensus.messages import Evidence, Prepare, Signed
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import BlockStore, DiskFull, StorageFailed
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32, Signature
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    MAX_UNFLUSHED_INDEX_BLOCKS,
    TRANSACTION_INDEX_FILE,
    SqliteBlockStore,
    compress_block,
    decompress_block,
    decompress_header,
)
from chandlery.node.storage.memory import MemoryBlockStore
from tests.node.storage.samples import (
    GENESIS,
    GENESIS_HASH,
    VALIDATORS,
    child_of,
    final_after,
    finals,
)

IDENTITY = b"identity-16bytes"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "blocks"
    SqliteBlockStore.create(folder, GENESIS_HASH, IDENTITY)
    return folder


@pytest.fixture(params=["sqlite", "memory"])
def store(request: pytest.FixtureRequest, folder: Path) -> Iterator[BlockStore]:
    if request.param == "memory":
        yield MemoryBlockStore(IDENTITY)
        return
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as opened:
        yield opened


def test_an_empty_store_has_no_head(store: BlockStore) -> None:
    assert store.head() is None
    assert store.block_at(1) is None
    assert store.identity == IDENTITY
    assert store.indexed_height() == 0


def test_appended_block_is_visible_during_concurrent_reads(store: BlockStore) -> None:
    """In SQLite, all statements on a connection see the snapshot of the oldest active
    one.
    """
    made, is_over = finals(200), threading.Event()
    store.append(made[0])
    store.append(made[1])

    def search() -> None:
        while not is_over.is_set():
            store.blocks(1, len(made), 10**6)
            store.blooms(1, len(made))

    missed = []
    with ThreadPoolExecutor() as threads:
        searches = [threads.submit(search) for _ in range(2)]
        try:
            for final in made[2:]:
                store.append(final)
                if store.height_of(final.header.digest) != final.header.number:
                    missed.append(final.header.number)
        finally:
            is_over.set()
    assert [done.exception() for done in searches] == [None, None]
    assert missed == []


def test_appended_blocks_are_found_by_height_and_hash(store: BlockStore) -> None:
    made = finals(3)
    for final in made:
        store.append(final)
    head = store.head()
    assert head is not None
    assert head.height == 3
    for final in made:
        height, digest = final.header.number, final.header.digest
        found = store.block_at(height)
        assert found is not None
        assert (found.block, found.certificate) == (
            final.encoded_block,
            final.certificate,
        )
        assert store.height_of(digest) == height
        assert store.header_at(height) == final.header
        assert store.receipts(height) == final.receipts
    assert store.height_of(keccak256(b"none")) is None
    assert (store.header_at(4), store.receipts(4)) == (None, None)


def test_a_block_that_does_not_follow_the_head_is_refused(store: BlockStore) -> None:
    first, second, third = finals(3)
    with pytest.raises(ValueError, match="does not follow"):
        store.append(second)
    store.append(first)
    for wrong in (first, third):
        with pytest.raises(ValueError, match="does not follow"):
            store.append(wrong)


def test_block_range_respects_byte_limit_but_returns_at_least_one(
    store: BlockStore,
) -> None:
    made = finals(4)
    for final in made:
        store.append(final)
    assert [b.height for b in store.blocks(2, 10, 1_000_000)] == [2, 3, 4]
    assert [b.height for b in store.blocks(2, 2, 1_000_000)] == [2, 3]
    size = len(made[1].encoded_block) + len(made[1].certificate)
    assert [b.height for b in store.blocks(2, 10, 2 * size)] == [2, 3]
    assert [b.height for b in store.blocks(2, 10, 1)] == [2]
    assert store.blocks(5, 10, 1_000_000) == []


def test_flush_indexes_all_transactions_when_the_index_backlog_is_at_its_limit(
    store: BlockStore,
) -> None:
    made, parent = [], GENESIS
    for height in range(1, MAX_UNFLUSHED_INDEX_BLOCKS + 1):
        raws = tuple(b"\x02%d/%d" % (height, at) for at in range(height * 7 % 131))
        made.append(final_after(parent, raws))
        parent = made[-1].header
        store.append(made[-1])
        store.stage(made[-1])
    store.flush()
    assert store.staged_block_count() == 0
    for final in made:
        places = [
            (final.header.number, at) for at in range(len(final.transaction_hashes))
        ]
        assert list(map(store.transaction_location, final.transaction_hashes)) == places


def test_transactions_are_found_by_hash_before_and_after_the_index_is_flushed(
    store: BlockStore,
) -> None:
    made = finals(3, each=5)
    for final in made:
        store.append(final)
        store.stage(final)
        assert store.transaction_location(final.transaction_hashes[4]) == (
            final.header.number,
            4,
        )
    store.flush()
    store.flush()
    assert store.indexed_height() == 3
    for final in made:
        for position, transaction_hash in enumerate(final.transaction_hashes):
            found = store.transaction_location(transaction_hash)
            assert found == (final.header.number, position)
    assert store.transaction_location(keccak256(b"none")) is None
    wanted = [(f.header.number, f.header.logs_bloom) for f in made]
    assert store.blooms(0, 10) == wanted
    assert store.blooms(2, 2) == wanted[1:2]


def test_validator_set_is_looked_up_by_its_digest(store: BlockStore) -> None:
    assert store.validators_by_hash(VALIDATORS.digest) is None
    store.append(finals(1)[0])
    assert store.validators_by_hash(VALIDATORS.digest) == VALIDATORS


def test_store_remembers_former_validators_across_reopen(tmp_path: Path) -> None:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, bytes(16))
    store = SqliteBlockStore.open(tmp_path, GENESIS_HASH)
    first, second = finals(2)
    store.append(first)
    left, *others = VALIDATORS.addresses
    store.append(replace(second, validators=ValidatorSet.from_addresses(others)))
    assert left in store.known_validator_addresses
    store.close()
    again = SqliteBlockStore.open(tmp_path, GENESIS_HASH)
    assert again.known_validator_addresses == VALIDATORS.members
    again.close()


def test_prepared_block_body_is_deleted_once_its_height_is_finalized(
    store: BlockStore,
) -> None:
    first, second = finals(2)
    store.put_body(1, first.header.digest, first.encoded_block)
    store.put_body(1, first.header.digest, first.encoded_block)
    store.put_body(2, second.header.digest, second.encoded_block)
    assert store.body(first.header.digest) == first.encoded_block
    store.append(first)
    assert store.body(first.header.digest) is None
    assert store.body(second.header.digest) == second.encoded_block


def test_reopened_store_keeps_prepared_bodies_only_for_unfinalized_blocks(
    folder: Path,
) -> None:
    fewer = ValidatorSet.from_addresses(VALIDATORS.addresses[1:])
    *usual, third, fourth, prepared = made = finals(5)
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        for final in made:
            store.put_body(
                final.header.number, final.header.digest, final.encoded_block
            )
        for final in (*usual, *(replace(f, validators=fewer) for f in (third, fourth))):
            store.append(final)
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        assert store.validators_by_hash(fewer.digest) == fewer
        bodies = [store.body(final.header.digest) for final in made]
        assert bodies == [None] * 4 + [prepared.encoded_block]


@pytest.mark.parametrize("count", [0, 1, 3_000])
def test_transaction_index_maps_each_hash_to_block_height_and_position(
    folder: Path, count: int
) -> None:
    hashes = tuple(Hash32(at.to_bytes(32, "big")) for at in range(count))
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        store.stage(replace(finals(1)[0], transaction_hashes=hashes))
        store.flush()
    with closing(sqlite3.connect(folder / TRANSACTION_INDEX_FILE)) as index:
        rows = index.execute("SELECT * FROM transactions ORDER BY hash").fetchall()
    assert rows == [(digest, 1, at) for at, digest in enumerate(hashes)]


def evidence_of(height: int) -> Evidence:
    signed = [
        Signed(
            Prepare(height, 0, keccak256(word)),
            VALIDATORS.addresses[1],
            Signature(word * 65),
        )
        for word in (b"a", b"b")
    ]
    return Evidence(signed[0], signed[1])


def test_equivocation_evidence_is_deduplicated_and_stored_in_order(
    store: BlockStore,
) -> None:
    for height in (7, 8, 7):
        store.put_evidence(evidence_of(height))
    assert list(store.evidence()) == [evidence_of(7), evidence_of(8)]


def test_store_contents_survive_reopening(folder: Path) -> None:
    made = finals(2)
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        for final in made:
            store.append(final)
            store.stage(final)
        store.put_body(3, Hash32(bytes(32)), b"body")
        store.put_evidence(evidence_of(1))
        store.flush()
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        head = store.head()
        assert head is not None
        assert head.digest == made[1].header.digest
        assert store.transaction_location(made[0].transaction_hashes[1]) == (1, 1)
        assert store.body(Hash32(bytes(32))) == b"body"
        assert list(store.evidence()) == [evidence_of(1)]


@pytest.mark.parametrize("damage", ["lost", "damaged", "of another version"])
def test_lost_or_damaged_transaction_index_can_be_rebuilt(
    folder: Path, damage: str
) -> None:
    final = finals(1)[0]
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        store.append(final)
        store.stage(final)
        store.flush()
    index = folder / TRANSACTION_INDEX_FILE
    if damage == "lost":
        index.unlink()
    elif damage == "damaged":
        index.write_bytes(b"not a database" * 500)
    else:
        with closing(sqlite3.connect(index)) as connection:
            connection.execute("PRAGMA user_version = 99")
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        assert store.indexed_height() == 0
        store.stage(final)
        store.flush()
        assert store.transaction_location(final.transaction_hashes[1]) == (1, 1)


def test_opening_a_block_store_with_a_different_genesis_hash_fails(
    folder: Path,
) -> None:
    with pytest.raises(StorageFailed, match="another network"):
        SqliteBlockStore.open(folder, keccak256(b"other"))


def test_opening_a_missing_store_fails_without_creating_it(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="chandlery init"):
        SqliteBlockStore.open(tmp_path, GENESIS_HASH)
    assert not (tmp_path / BLOCKS_FILE).exists()


def test_create_does_not_overwrite_an_existing_store(folder: Path) -> None:
    with pytest.raises(StorageFailed, match="not overwritten"):
        SqliteBlockStore.create(folder, GENESIS_HASH, IDENTITY)


def test_corrupt_block_store_error_suggests_rejoining_the_network(folder: Path) -> None:
    (folder / BLOCKS_FILE).write_bytes(b"not a database" * 500)
    with pytest.raises(StorageFailed, match="join again"):
        SqliteBlockStore.open(folder, GENESIS_HASH)


def test_failed_open_leaves_no_file_handle_open(folder: Path) -> None:
    (folder / BLOCKS_FILE).write_bytes(b"not a database" * 500)
    with pytest.raises(StorageFailed) as caught:
        SqliteBlockStore.open(folder, GENESIS_HASH)
    opened = [file.path for file in psutil.Process().open_files()]
    assert str(folder / BLOCKS_FILE) not in opened, caught


def test_torn_write_ahead_log_loses_only_the_unacknowledged_block(
    folder: Path, tmp_path: Path
) -> None:
    made = finals(2)
    store = SqliteBlockStore.open(folder, GENESIS_HASH)
    store.append(made[0])
    log = folder / f"{BLOCKS_FILE}-wal"
    promised = log.stat().st_size
    store.append(made[1])
    whole = log.stat().st_size
    for size in range(promised, whole, 512):
        copy = tmp_path / f"torn at {size}"
        shutil.copytree(folder, copy)
        with (copy / log.name).open("r+b") as file:
            file.truncate(size)
        with closing(SqliteBlockStore.open(copy, GENESIS_HASH)) as again:
            head = again.head()
            assert head is not None
            assert head.digest == made[0].header.digest
            again.append(made[1])
    store.close()


def test_append_on_full_disk_rolls_back_and_can_be_retried(folder: Path) -> None:
    first, second = finals(2)
    large = replace(second, encoded_block=bytes(range(256)) * 4_000)
    with closing(SqliteBlockStore.open(folder, GENESIS_HASH)) as store:
        store.append(first)
        store._writer.execute("PRAGMA max_page_count = 20")
        with pytest.raises(DiskFull, match="no room"):
            store.append(large)
        head = store.head()
        assert head is not None
        assert head.height == 1
        store._writer.execute("PRAGMA max_page_count = 1000000")
        store.append(large)
        assert store.receipts(2) == large.receipts


# Empty blocks use little disk space, and data from earlier releases stays readable.

BYTES_PER_EMPTY_BLOCK = 520


def empty_final(parent: Header) -> FinalBlock:
    """Return an idle four-validator network's block: a new state root and
    three seals.
    """
    root = keccak256(b"root" + parent.digest)
    block = Block(child_of(parent, state_root=root, timestamp=parent.timestamp + 5), ())
    seals = [keccak256(block.digest + bytes([n])) for n in range(6)]
    joined = b"".join(seals)
    signatures = tuple(Signature(joined[n * 64 :][:64] + b"\1") for n in range(3))
    certificate = CommitCertificate(block.header.number, 0, block.digest, signatures)
    return FinalBlock(
        block,
        (),
        VALIDATORS,
        encoded_block=block.encode(),
        certificate=certificate.encode(),
    )


def test_block_compression_round_trips() -> None:
    first, *others = finals(4)
    known = first.header.encoded
    for final in (first, *others):
        header, block = compress_block(final.header.encoded, final.encoded_block, known)
        assert len(header) < 200
        assert decompress_header(header, known) == final.header.encoded
        assert decompress_block(header, block, known) == (
            final.header.encoded,
            final.encoded_block,
        )


def test_block_compression_round_trips_malformed_input() -> None:
    first, second = finals(2)
    known, header = first.header.encoded, second.header.encoded
    for block in (
        b"",
        b"\xc0",
        header,
        b"\0" + second.encoded_block,
        second.encoded_block + b"\0",
    ):
        assert decompress_block(*compress_block(header, block, known), known) == (
            header,
            block,
        )


def test_empty_blocks_stay_within_disk_size_budget(tmp_path: Path) -> None:
    """At one block per five seconds, a year is six million blocks, or about 3 GB."""
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, bytes(16))
    count, parent = 400, GENESIS
    with closing(SqliteBlockStore.open(tmp_path, GENESIS_HASH)) as store:
        before = 0
        for number in range(1, count + 1):
            final = empty_final(parent)
            store.append(final)
            store.stage(final)
            parent = final.header
            if number == count // 2:
                store.flush()
                before = used_bytes(tmp_path)
        store.flush()
        grown = used_bytes(tmp_path) - before
        assert grown / (count // 2) < BYTES_PER_EMPTY_BLOCK
        found = store.block_at(count)
        assert found is not None
        assert Block.decode(found.block).header == parent
        assert store.receipts(count) == ()


def used_bytes(folder: Path) -> int:
    """Return the size of both databases, including pages in their write-ahead logs."""
    total = 0
    for path in folder.glob("*.db"):
        with closing(sqlite3.connect(path)) as connection:
            (pages,) = connection.execute("PRAGMA page_count").fetchone()
            (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
            total += pages * page_bytes
    return total


def write_as_layout_1(folder: Path, written: list[FinalBlock]) -> None:
    """Write rows in the first release's layout, with the full header and block."""
    with closing(sqlite3.connect(folder / BLOCKS_FILE)) as connection, connection:
        for final in written:
            header = final.header
            receipts = zlib.compress(rlp.encode(final.receipts), 1)
            row = (header.number, header.digest, header.encoded, final.certificate)
            connection.execute(
                "INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?)",
                (*row, receipts, final.encoded_block),
            )


def test_block_store_in_format_version_1_is_readable_and_accepts_new_blocks(
    tmp_path: Path,
) -> None:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, bytes(16))
    made = finals(5)
    write_as_layout_1(tmp_path, made[:3])
    with closing(SqliteBlockStore.open(tmp_path, GENESIS_HASH)) as store:
        for final in made[3:]:
            store.append(final)
    with closing(SqliteBlockStore.open(tmp_path, GENESIS_HASH)) as store:
        for height, final in enumerate(made, start=1):
            found = store.block_at(height)
            assert found is not None
            assert found.block == final.encoded_block
            assert store.header_at(height) == final.header
            assert store.receipts(height) == final.receipts
        assert store.blooms(1, 9) == [
            (final.header.number, final.header.logs_bloom) for final in made
        ]


def test_reading_a_block_with_a_corrupted_header_raises_a_storage_error(
    tmp_path: Path,
) -> None:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, bytes(16))
    with closing(SqliteBlockStore.open(tmp_path, GENESIS_HASH)) as store:
        for final in finals(3):
            store.append(final)
        with closing(sqlite3.connect(tmp_path / BLOCKS_FILE)) as other, other:
            other.execute("UPDATE blocks SET header = x'01ffff' WHERE height = 2")
        with pytest.raises(StorageFailed, match="damaged"):
            store.block_at(2)
        with pytest.raises(StorageFailed, match="damaged"):
            store.header_at(2)
