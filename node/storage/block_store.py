"""The block store: finalized blocks with their certificates and receipts, in SQLite.

The database uses WAL mode with synchronous=FULL, so a block survives a machine crash
once `append` has returned. The file also holds other data that consensus must not lose:
blocks that the validator has voted for but that are not final yet, and evidence of
double signing. It holds the validator sets too, because headers contain only their
hashes. The transaction index is in a second file that can be rebuilt from this one
(`TransactionIndex`).

All blocks from height `oldest` on are stored. A node that prunes or was started from a
snapshot keeps only a few earlier blocks: block 1 and those that changed the validator
set. It also keeps the preimages that earlier blocks logged (`node.storage.preimages`).

A node reads its blocks through `node.storage.checked_store`, which verifies them.
"""

import logging
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import lru_cache
from itertools import accumulate, islice, repeat
from pathlib import Path
from shlex import quote
from threading import Lock, get_ident
from typing import Any

from isal import isal_zlib

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import Evidence
from chandlery.node.damage import SQLITE_READ_FAILURES, DataDamaged
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import DiskFull, StorageFailed, StoredBlock
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.bucket_checksums import EntryLost, HashBuckets, split_hashes
from chandlery.node.storage.index_coverage import (
    INDEX_CHECKSUM_MODULUS,
    INDEX_CHECKSUM_SCHEMA,
    INDEXED_BLOCK_RANGE_SCHEMA,
    IndexedBlockRange,
    add_to_index_checksum,
)
from chandlery.node.storage.preimages import extract_preimages

log = logging.getLogger(__name__)

BUSY_TIMEOUT_S = 5.0
CORRUPTION_ERROR_CODES = (
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    # A correct statement fails with the generic code if the stored schema is damaged.
    sqlite3.SQLITE_ERROR,
)


class StorageFileCorrupt(StorageFailed, DataDamaged):
    """A file's content is corrupt, as opposed to the disk having failed."""


MIN_SQLITE_VERSION = (3, 32)
"""The oldest version that the tests run."""


class SqliteTooOld(Exception):
    """Python's SQLite library is older than MIN_SQLITE_VERSION."""

    exit_code = 2


class IndexOutdated(StorageFailed):
    """An intact index has another format, or belongs to other blocks."""


def connect_sqlite(path: Path, synchronous: str) -> sqlite3.Connection:
    """Open an SQLite database in WAL mode.

    Pass "FULL" as `synchronous` if commits must survive a power loss. Several threads
    may use the connection, but only one may write at a time.

    A write that fails on a full disk is rolled back, so the caller can retry it once
    there is space. After any other write error, it is unknown what reached the disk, so
    the write must not be retried.

    Raises SqliteTooOld.
    """
    if sqlite3.sqlite_version_info < MIN_SQLITE_VERSION:
        needed = ".".join(map(str, MIN_SQLITE_VERSION))
        raise SqliteTooOld(
            f"a node needs SQLite {needed} or newer, but this Python uses "
            f"{sqlite3.sqlite_version}: upgrade the library, or use a Python from uv "
            "or conda-forge"
        )
    with translate_sqlite_errors(path), ExitStack() as exit_stack:
        connection = sqlite3.connect(
            path,
            timeout=BUSY_TIMEOUT_S,
            isolation_level=None,
            check_same_thread=False,
        )
        exit_stack.enter_context(closing(connection))
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(f"PRAGMA synchronous = {synchronous}")
        # Debian's build of SQLite overwrites deleted rows with zeros by default. Chain
        # data is public, so those extra writes are unnecessary.
        connection.execute("PRAGMA secure_delete = OFF")
        exit_stack.pop_all()
        return connection


class SqliteReader:
    """Runs read queries on an SQLite database from any thread.

    Each connection runs one statement at a time. Overlapping statements would share the
    oldest one's snapshot and could miss a newly stored block
    (sqlite.org/isolation.html). The thread that creates the reader gets a connection of
    its own. That thread runs the event loop and must not wait for another thread's long
    query.
    """

    def __init__(self, path: Path, synchronous: str) -> None:
        """Open the database for reading.

        `synchronous` is SQLite's durability setting, and must be the same as for the
        writing connection. Even a reader can write: the last connection to close copies
        the write-ahead log into the database file.
        """
        self._path = path
        self._owner_thread_id = get_ident()
        with ExitStack() as exit_stack:
            self._owner_thread_connection, self._shared_connection = (
                (
                    exit_stack.enter_context(
                        closing(connect_sqlite(path, synchronous))
                    ),
                    Lock(),
                )
                for _ in range(2)
            )
            exit_stack.pop_all()

    def fetch_rows(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        """Return all rows of a query. Raises StorageFailed."""
        connection, lock = (
            self._owner_thread_connection
            if get_ident() == self._owner_thread_id
            else self._shared_connection
        )
        with translate_sqlite_errors(self._path), lock:
            return connection.execute(query, arguments).fetchall()

    def close(self) -> None:
        """Close the connections once their current statements have finished."""
        for connection, lock in (
            self._owner_thread_connection,
            self._shared_connection,
        ):
            with lock:
                connection.close()


def check_database_not_truncated(connection: sqlite3.Connection, path: Path) -> None:
    """Raise StorageFailed if the file is truncated. SQLite would only notice that when
    it reads a missing page.
    """
    with translate_sqlite_errors(path):
        is_busy, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    if not is_busy and path.stat().st_size < pages * page_bytes:
        raise file_damaged_error(path, "its end is missing")


def check_database_structure(
    connection: sqlite3.Connection, path: Path, pragma: str = "integrity_check"
) -> None:
    """Read the whole file, and raise StorageFileCorrupt if a B-tree is inconsistent.
    The pragma "quick_check" does not compare the tables with their indexes.
    """
    with translate_sqlite_errors(path):
        (result,) = connection.execute(f"PRAGMA {pragma}(1)").fetchone()
    if result != "ok":
        raise file_damaged_error(path, result.splitlines()[-1])


@contextmanager
def sqlite_transaction(connection: sqlite3.Connection, path: Path) -> Iterator[None]:
    """Run a transaction, rolling back on any error. Raises StorageFailed, DiskFull."""
    with translate_sqlite_errors(path):
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            connection.execute("COMMIT")
        except BaseException:
            with suppress(sqlite3.Error):
                connection.execute("ROLLBACK")
            raise


@contextmanager
def translate_sqlite_errors(path: Path) -> Iterator[None]:
    """Convert SQLite errors into storage errors whose messages name the file and tell
    the operator what to do.
    """
    try:
        yield
    except EntryLost as error:
        raise file_damaged_error(path, "it has lost an entry") from error
    except UnicodeDecodeError as error:  # SQLite's message quotes a damaged schema.
        raise file_damaged_error(path, "its schema is unreadable") from error
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_FULL:
            raise DiskFull(f"no room on the disk for {path}") from error
        is_unreadable = getattr(error, "sqlite_errorname", "") in SQLITE_READ_FAILURES
        if code in CORRUPTION_ERROR_CODES or is_unreadable:
            raise file_damaged_error(path, error) from error
        if not code and isinstance(error, sqlite3.OperationalError):
            raise file_damaged_error(path, "a value has the wrong type") from error
        raise StorageFailed(
            f"{path}: {error}; check the disk and the file's permissions, then start "
            "the node again"
        ) from error


def file_damaged_error(path: Path, error: object) -> StorageFailed:
    """Return the error for a corrupt file in `blocks/`."""
    return StorageFileCorrupt(
        f"{path} is damaged ({error}); {block_store_recovery_advice(path)}"
    )


def block_store_recovery_advice(path: Path) -> str:
    """Return advice on how to recover from the loss of a file in `blocks/`."""
    node = quote(str(path.parent.parent))
    return (
        f"`chandlery recover {node} --blocks` lets the node join again with an empty "
        "block log: it fetches the chain from its peers"
    )


def initialize_index_schema(
    connection: sqlite3.Connection,
    path: Path,
    schema: str,
    compute_checksum: Callable[[sqlite3.Connection], int],
) -> IndexedBlockRange:
    """Create an index's tables if its file is new, and return the blocks that it
    covers. Raises StorageFailed if the file is damaged or has another format.

    All entries are compared with their stored checksum here. From then on,
    `node.storage.bucket_checksums` notices if one is lost.
    """
    check_database_not_truncated(connection, path)
    set_version = f"PRAGMA user_version = {INDEX_SCHEMA_VERSION};"
    if not connection.execute("SELECT 1 FROM sqlite_master").fetchall():
        tables = schema + INDEXED_BLOCK_RANGE_SCHEMA + INDEX_CHECKSUM_SCHEMA.format(0)
        connection.executescript(f"BEGIN; {tables} {set_version} COMMIT")
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version not in (INDEX_VERSION_WITHOUT_CHECKSUM, INDEX_SCHEMA_VERSION):
        raise IndexOutdated("it has the format of another release")
    check_database_structure(connection, path, "quick_check")
    checksum = compute_checksum(connection) % INDEX_CHECKSUM_MODULUS
    if version == INDEX_VERSION_WITHOUT_CHECKSUM:
        table = INDEX_CHECKSUM_SCHEMA.format(checksum)
        connection.executescript(f"BEGIN; {table} {set_version} COMMIT")
    if connection.execute("SELECT value FROM checksum").fetchall() != [(checksum,)]:
        raise StorageFileCorrupt("its entries do not match their checksum")
    return IndexedBlockRange.load(connection)


def discard_index(path: Path, cause: object) -> None:
    """Delete the files of a closed index, and log why it must be rebuilt."""
    reason = getattr(cause, "__cause__", None) or cause
    log.warning("rebuilding the index %s: %s", path, reason)
    for suffix in ("-wal", "-shm", ""):
        path.with_name(path.name + suffix).unlink(missing_ok=True)


INDEX_SCHEMA_VERSION = 3
"""The format version of both indexes."""
INDEX_VERSION_WITHOUT_CHECKSUM = 2
MAX_UNFLUSHED_INDEX_BLOCKS = 256
TRANSACTION_INDEX_SCHEMA = """
CREATE TABLE transactions (
    hash BLOB PRIMARY KEY, height INTEGER NOT NULL, position INTEGER NOT NULL
) WITHOUT ROWID;
"""
INSERT_TRANSACTION_LOCATIONS_SQL = """
WITH RECURSIVE blocks (height, before, count) AS (VALUES {}),
places (height, before, count, at) AS (
    SELECT *, 0 FROM blocks UNION ALL
    SELECT height, before, count, at + 1 FROM places WHERE at + 1 < count
)
INSERT OR IGNORE INTO transactions
SELECT substr(?, 32 * (before + at) + 1, 32), height, at FROM places ORDER BY 1, 2, 3
"""
"""The SQL statement that adds the transactions of several blocks to the index. It takes
the transaction hashes as one concatenated byte string.

One statement is faster than many, because Python must reacquire the GIL after each
statement. The rows are sorted so that no database page is written twice.
"""
MAX_SQL_PARAMETERS = 999
POSITION_BITS = 20
SUM_TRANSACTION_LOCATIONS_SQL = """
SELECT group_concat(hex(hash), ''), sum(height), sum(position),
    sum(typeof(hash) = 'blob')
FROM transactions WHERE
"""
COUNT_INDEXED_TRANSACTIONS_SQL = """
WITH RECURSIVE places (at) AS (
    SELECT 0 UNION ALL SELECT at + 1 FROM places WHERE at + 1 < length(?1) / 32
)
SELECT count(*) FROM places CROSS JOIN transactions
WHERE hash = substr(?1, 32 * at + 1, 32) AND height = ?2 AND position = at
"""


def _sum_of_locations(hashes: bytes, heights: int, positions: int, count: int) -> int:
    """Return the checksum of index entries, given their concatenated hashes and the
    sums of their heights and positions.
    """
    total = int.from_bytes(hashes) + (heights << POSITION_BITS) + positions + count
    return total % INDEX_CHECKSUM_MODULUS


def _stored_locations(
    connection: sqlite3.Connection, condition: str, *arguments: bytes
) -> tuple[bytes, int]:
    """Return the concatenated hashes of some index entries, and their checksum."""
    query = SUM_TRANSACTION_LOCATIONS_SQL + condition
    hashes, *sums = connection.execute(query, arguments).fetchone()
    hashes = bytes.fromhex(hashes or "")
    return hashes, _sum_of_locations(hashes, *(int(value or 0) for value in sums))


def _transaction_index_checksum(connection: sqlite3.Connection) -> int:
    """Sum all entries, one first byte of the hash at a time to limit memory use."""
    return sum(
        _stored_locations(
            connection, "hash BETWEEN ? AND ?", first_byte, first_byte + b"\xff" * 31
        )[1]
        for first_byte in map(int.to_bytes, range(256))
    )


class TransactionIndex:
    """An index from transaction hash to block height and position.

    It is a separate SQLite file with synchronous=NORMAL. A machine crash may lose its
    newest entries, and the node then re-creates them from the stored blocks at startup.
    New entries are first kept in memory (`stage_block_transactions`) and written later
    in a batch (`flush`). Lookups see them immediately, so a block can be announced
    before its entries are on disk.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the index file. A file that is damaged or has another schema
        version is replaced by an empty one, because the index can be rebuilt from the
        stored blocks.
        """
        self.flushed_coverage = self._staged_coverage = IndexedBlockRange()
        self._path = path
        self._lock = Lock()
        self._staged_hashes_by_height: dict[int, tuple[Hash32, ...]] = {}
        self._staged_locations_by_hash: dict[Hash32, tuple[int, int]] = {}
        self.was_lost = not path.exists() or not path.stat().st_size
        """Whether the file was missing or damaged when it was opened."""
        try:
            self._open()
        except (StorageFileCorrupt, IndexOutdated) as error:
            self.was_lost = isinstance(error, StorageFileCorrupt)
            discard_index(path, error)
            self._open()

    @property
    def flushed_height(self) -> int:
        """The height of the last block whose entries are on disk."""
        return self.flushed_coverage.last_height

    def reset(self, reason: str) -> None:
        """Replace the index with an empty one."""
        self.close()
        discard_index(self._path, reason)
        self._open()

    def stage_block_transactions(
        self, header: Header, hashes: tuple[Hash32, ...]
    ) -> None:
        """Add a block's transactions to the index in memory. The next `flush` writes
        them to disk.
        """
        height = header.number
        with self._lock:
            if len(self._staged_hashes_by_height) >= MAX_UNFLUSHED_INDEX_BLOCKS:
                raise StorageFailed(
                    f"{MAX_UNFLUSHED_INDEX_BLOCKS} blocks wait for {self._path}: the "
                    "disk does not keep up"
                )
            self._staged_hashes_by_height[height] = hashes
            if height > self._staged_coverage.last_height:
                self._staged_coverage = IndexedBlockRange(
                    last_height=height, last_block_hash=header.digest
                )
            locations = zip(repeat(height), range(len(hashes)))
            self._staged_locations_by_hash.update(zip(hashes, locations, strict=True))

    def flush(self, oldest: int = 1) -> None:
        """Write the index entries that are only in memory to disk. `oldest` is the
        height of the oldest unpruned block. Raises StorageFailed or DiskFull.
        """
        with self._lock:
            staged = sorted(self._staged_hashes_by_height.items())
            coverage = self._staged_coverage._replace(first_height=oldest)
        if not staged:
            return
        with ExitStack() as commit, sqlite_transaction(self._writer, self._path):
            added = self._insert_transaction_locations(
                [(h, hashes) for h, hashes in staged if hashes]
            )
            coverage.save(self._writer)
            commit.enter_context(self._buckets.writing(added))
        self.flushed_coverage = coverage
        with self._lock:
            for height, hashes in staged:
                del self._staged_hashes_by_height[height]
                for transaction_hash in hashes:
                    self._staged_locations_by_hash.pop(transaction_hash, None)

    @property
    def unflushed_block_count(self) -> int:
        """The number of blocks whose index entries are not on disk yet."""
        return len(self._staged_hashes_by_height)

    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return the block height and index of a finalized transaction, if there is
        one. Raises StorageFailed.
        """
        with self._lock:
            cached = self._staged_locations_by_hash.get(transaction_hash)
        if cached is not None:
            return cached

        def search() -> tuple[int, int] | None:
            query = "SELECT height, position FROM transactions WHERE hash = ?"
            rows = self._reader.fetch_rows(query, transaction_hash)
            return rows[0] if rows else None

        with translate_sqlite_errors(self._path):
            return self._buckets.find(transaction_hash, search)

    def has_entries(self, height: int, hashes: Sequence[Hash32]) -> bool:
        """Return whether the file lists all transactions of a block correctly."""
        return not hashes or self._reader.fetch_rows(
            COUNT_INDEXED_TRANSACTIONS_SQL, b"".join(hashes), height
        ) == [(len(hashes),)]

    def remove_pruned_transactions(
        self, hashes: Sequence[Hash32], oldest: int = 1
    ) -> None:
        """Remove the transactions of pruned blocks, which are below the height
        `oldest`, from the index. Raises StorageFailed.

        The removal survives a power loss, because an entry that outlived its block
        would count as damage.
        """
        removed: list[bytes] = []
        with (
            self._durable_commits(),
            ExitStack() as commit,
            sqlite_transaction(self._writer, self._path),
        ):
            self.flushed_coverage._replace(first_height=oldest).save(self._writer)
            for start in range(0, len(hashes), MAX_SQL_PARAMETERS):
                batch = hashes[start : start + MAX_SQL_PARAMETERS]
                condition = f"hash IN ({', '.join('?' * len(batch))})"
                joined, checksum = _stored_locations(self._writer, condition, *batch)
                removed += split_hashes(joined)
                add_to_index_checksum(self._writer, -checksum)
                delete = f"DELETE FROM transactions WHERE {condition}"
                self._writer.execute(delete, batch)
            commit.enter_context(self._buckets.writing(removed=removed))

    def close(self) -> None:
        """Close the file."""
        self._exit_stack.close()

    @contextmanager
    def _durable_commits(self) -> Iterator[None]:
        with translate_sqlite_errors(self._path):
            self._writer.execute("PRAGMA synchronous = FULL")
            try:
                yield
            finally:
                self._writer.execute("PRAGMA synchronous = NORMAL")

    def _insert_transaction_locations(
        self, blocks: list[tuple[int, tuple[Hash32, ...]]]
    ) -> list[Hash32]:
        """Insert entries as a transaction's first change, and return the new hashes."""
        if not blocks:
            return []
        values: list[int | bytes] = []
        joined: list[Hash32] = []
        for height, hashes in blocks:
            values += height, len(joined), len(hashes)
            joined += hashes
        statement = INSERT_TRANSACTION_LOCATIONS_SQL.format(
            ", ".join(["(?, ?, ?)"] * len(blocks))
        )
        concatenated = b"".join(joined)
        changes_before = self._writer.total_changes
        self._writer.execute(statement, (*values, concatenated))
        if self._writer.total_changes - changes_before == len(joined):
            heights = sum(height * len(hashes) for height, hashes in blocks)
            positions = sum(len(h) * (len(h) - 1) // 2 for _, h in blocks)
            added = _sum_of_locations(concatenated, heights, positions, len(joined))
            add_to_index_checksum(self._writer, added)
            return joined
        # Some entries existed already. Only single inserts tell which ones.
        self._writer.execute("ROLLBACK")
        self._writer.execute("BEGIN IMMEDIATE")
        insert = "INSERT OR IGNORE INTO transactions VALUES (?, ?, ?)"
        new_hashes = []
        for height, hashes in blocks:
            for position, digest in enumerate(hashes):
                if self._writer.execute(insert, (digest, height, position)).rowcount:
                    added = _sum_of_locations(digest, height, position, 1)
                    add_to_index_checksum(self._writer, added)
                    new_hashes.append(digest)
        return new_hashes

    def _open(self) -> None:
        with translate_sqlite_errors(self._path), ExitStack() as exit_stack:
            self._writer = exit_stack.enter_context(
                closing(connect_sqlite(self._path, "NORMAL"))
            )
            coverage = initialize_index_schema(
                self._writer,
                self._path,
                TRANSACTION_INDEX_SCHEMA,
                _transaction_index_checksum,
            )
            # Let SQLite sort in memory instead of in temporary files.
            self._writer.execute("PRAGMA temp_store = MEMORY")
            self._reader = exit_stack.enter_context(
                closing(SqliteReader(self._path, "NORMAL"))
            )
            self._buckets = HashBuckets(self._reader.fetch_rows, "transactions", "hash")
            self._exit_stack = exit_stack.pop_all()
        self.flushed_coverage = self._staged_coverage = coverage


COMPRESSED_HEADER_PREFIX = b"\x01"
"""The first byte of a header that is stored compressed. An uncompressed header always
starts with 0xf9.
"""
COMPRESSION_LEVEL = 9
ZLIB_WINDOW_BITS = -11
"""zlib's `wbits` argument for compressing headers. It selects a 2 KiB window, enough
for two headers. The negative sign omits zlib's own header and checksum.
"""
ZLIB_MEMORY_LEVEL = 4


def compress_block(header: bytes, block: bytes, first: bytes) -> tuple[bytes, bytes]:
    """Compress a header and its block for storage.

        stored = compress_block(header, block, first)     # two columns of a row
        header, block = decompress_block(*stored, first)  # the encodings, byte for byte

    `first` is the header of block 1, or empty if that is not stored yet. It serves as
    the compression dictionary, which shrinks an empty block from 640 bytes to 142. The
    block is stored without its header. Block 1 itself is stored uncompressed, as are
    all rows that were written under version 1 of the directory format.
    """
    body = block.partition(header)[2]
    if not first or rlp.encode_list((header, body)) != block:
        return header, block
    compressor = zlib.compressobj(
        COMPRESSION_LEVEL,
        zlib.DEFLATED,
        ZLIB_WINDOW_BITS,
        ZLIB_MEMORY_LEVEL,
        zdict=first,
    )
    return COMPRESSED_HEADER_PREFIX + compressor.compress(
        header
    ) + compressor.flush(), body


def decompress_header(stored: bytes, first: bytes) -> bytes:
    """Return a header's RLP from its stored form. Raises zlib.error."""
    if stored[:1] != COMPRESSED_HEADER_PREFIX:
        return stored
    return zlib.decompressobj(ZLIB_WINDOW_BITS, first).decompress(stored[1:])


def decompress_block(header: bytes, block: bytes, first: bytes) -> tuple[bytes, bytes]:
    """Return the RLP encodings of a header and its block, given the stored form that
    `compress_block` produced. Raises zlib.error.
    """
    if header[:1] != COMPRESSED_HEADER_PREFIX:
        return header, block
    full_header = decompress_header(header, first)
    return full_header, rlp.encode_list((full_header, block))


def decompress_receipts(stored: bytes) -> tuple[bytes, ...]:
    """Decode a block's stored receipts. Raises zlib.error and RlpError."""
    items = rlp.require_list(rlp.decode(zlib.decompress(stored))) if stored else ()
    return tuple(rlp.require_bytes(item) for item in items)


def decode_validator_set(joined: bytes) -> ValidatorSet:
    """Return the set whose addresses are concatenated. Raises ValueError."""
    offsets = range(0, len(joined), 20)
    return ValidatorSet(tuple(Address(joined[i : i + 20]) for i in offsets))


BLOCKS_FILE = "blocks.db"
TRANSACTION_INDEX_FILE = "index.db"
STORE_ID_BYTES = 16
MAX_EVIDENCE_RECORDS = 1_000
MAX_BLOCKS_IN_RECEIPT_CACHE = 16
"""Number of blocks whose decoded receipts are cached."""
# Receipts are mostly zero bytes because of their Bloom filters, so even the fastest
# compression level shrinks them about tenfold. The ISA-L library produces zlib's format
# in a fifth of zlib's time.
RECEIPTS_COMPRESSION_LEVEL = 1

SCHEMA = """
CREATE TABLE meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE blocks (
    height INTEGER PRIMARY KEY,
    digest BLOB NOT NULL UNIQUE,
    header BLOB NOT NULL,
    certificate BLOB NOT NULL,
    receipts BLOB NOT NULL,
    block BLOB NOT NULL
);
CREATE TABLE bodies (digest BLOB NOT NULL, height INTEGER, block BLOB NOT NULL);
CREATE TABLE validator_sets (digest BLOB PRIMARY KEY, addresses BLOB NOT NULL);
CREATE TABLE evidence (digest BLOB PRIMARY KEY, content BLOB NOT NULL);
"""
"""The tables of a new store. `bodies` holds only a few rows, so it has no index, which
would add a page to every write. Stores of earlier releases have one, and work the same.
"""
PREIMAGES_SCHEMA = (
    "CREATE TABLE IF NOT EXISTS preimages (digest BLOB PRIMARY KEY, value BLOB)"
)
PREIMAGE_BATCH_SIZE = 1_000
APPEND_BLOCK_SQL = "INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?)"
SET_META_SQL = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
INSERT_VALIDATOR_SET_SQL = "INSERT OR IGNORE INTO validator_sets VALUES (?, ?)"
DELETE_OBSOLETE_BODIES_TRIGGER = """
CREATE TEMP TRIGGER drop_bodies BEFORE INSERT ON main.bodies
BEGIN DELETE FROM bodies WHERE height <= (SELECT max(height) FROM blocks); END
"""
"""An SQLite trigger that deletes obsolete prepared blocks when the next one is stored.
The new block reuses their pages, so the deletion needs no write of its own.
"""
UNFINALIZED_BODIES_SQL = (
    "bodies WHERE height > (SELECT coalesce(max(height), 0) FROM blocks)"
)
"""The prepared blocks that are not obsolete, for use after FROM."""
NEWEST_HEADER_AT_OR_BELOW_SQL = (
    "SELECT header FROM blocks WHERE height <= ? ORDER BY height DESC LIMIT 1"
)
OLDEST_CONTIGUOUS_HEIGHT_SQL = """
SELECT height FROM blocks AS this
WHERE NOT EXISTS (SELECT 1 FROM blocks WHERE height = this.height - 1)
ORDER BY height DESC LIMIT 1
"""
SELECT_BLOCK_SQL = "SELECT height, digest, header, block, certificate FROM blocks"


def export_preimages(
    connection: sqlite3.Connection, below_height: int
) -> Iterator[list[bytes]]:
    """Yield, in batches, the preimages that a block store needs if its oldest block is
    at the height `below_height`. Raises sqlite3.Error, zlib.error and RlpError.
    """
    values = _preimages_below_height(connection, below_height)
    while batch := list(islice(values, PREIMAGE_BATCH_SIZE)):
        yield batch


def _preimages_below_height(
    connection: sqlite3.Connection, height: int
) -> Iterator[bytes]:
    # A store that only earlier releases have opened lacks the table.
    if connection.execute("PRAGMA table_info(preimages)").fetchall():
        yield from (row[0] for row in connection.execute("SELECT value FROM preimages"))
    query = "SELECT receipts FROM blocks WHERE height < ? AND length(receipts)"
    for (receipts,) in connection.execute(query, (height,)):
        yield from extract_preimages(decompress_receipts(receipts))


def newest_stored_height(folder: Path) -> int:
    """Return the height of a store's newest block, without opening its index. A missing
    or empty store has the height 0. Raises StorageFailed.
    """
    path = folder / BLOCKS_FILE
    if not path.is_file() or not path.stat().st_size:
        return 0
    with (
        closing(connect_sqlite(path, "FULL")) as connection,
        translate_sqlite_errors(path),
    ):
        (height,) = connection.execute("SELECT max(height) FROM blocks").fetchone()
    return int(height or 0)


def wrong_network_error(folder: Path, stored: Hash32, given: Hash32) -> StorageFailed:
    """Return the error for a store whose genesis hash is not the given one."""
    return StorageFailed(
        f"{folder} holds blocks of another network (genesis 0x{stored.hex()}), this "
        f"genesis file is 0x{given.hex()}; start the node with the genesis file it was "
        "made for"
    )


class SqliteBlockStore:
    """The SQLite implementation of the `BlockStore` interface. Its files are in the
    `blocks/` folder of a node.
    """

    def __init__(self, folder: Path) -> None:
        """Open an existing store without checking which chain it belongs to. Prefer the
        class method `open`, which checks that.
        """
        self._path = folder / BLOCKS_FILE
        self._require_database_file()
        with ExitStack() as exit_stack:
            self._writer = exit_stack.enter_context(
                closing(connect_sqlite(self._path, "FULL"))
            )
            check_database_not_truncated(self._writer, self._path)
            self._reader = exit_stack.enter_context(
                closing(SqliteReader(self._path, "FULL"))
            )
            self._store_id = self._read_metadata("identity")
            self.genesis_hash = Hash32(self._read_metadata("genesis"))
            self.oldest = self._read_height_from_metadata("oldest")
            self.blocks_deleted_below_height = self._read_height_from_metadata(
                "deleted_below"
            )
            """Pruned blocks below this height are already deleted from the database.
            Pruned blocks between this height and `oldest` are still waiting to be
            deleted.
            """
            index = TransactionIndex(folder / TRANSACTION_INDEX_FILE)
            self._transaction_index = exit_stack.enter_context(closing(index))
            # Cache each block's decoded receipts, because clients request them one
            # transaction at a time.
            self._read_receipts_cached = lru_cache(MAX_BLOCKS_IN_RECEIPT_CACHE)(
                self._read_receipts
            )
            first_row = self._fetch_row("SELECT header FROM blocks WHERE height = 1")
            self._block_one_header: bytes = first_row[0] if first_row else b""
            self._head = self._load_head()
            if reason := index.flushed_coverage.explain_mismatch_with_store(
                self.oldest, self.indexed_height_of
            ):
                index.reset(reason)
            body_rows = self._fetch_rows(
                f"SELECT digest, height FROM {UNFINALIZED_BODIES_SQL}"
            )
            self._prepared_block_heights_by_hash: dict[bytes, int] = dict(body_rows)
            """The heights of the stored candidate blocks, keyed by block hash. These
            are blocks that this validator has voted for but that are not final yet.
            """
            self.known_validator_addresses = self._read_validator_addresses()
            """All addresses that belong to any stored validator set, past or present.
            """
            self._last_stored_validators: ValidatorSet | None = None
            """The validator set that was stored most recently."""
            with translate_sqlite_errors(self._path):
                self._writer.execute(PREIMAGES_SCHEMA)
                self._writer.execute(DELETE_OBSOLETE_BODIES_TRIGGER)
            self._exit_stack = exit_stack.pop_all()

    def _require_database_file(self) -> None:
        """Raise StorageFailed if the database file is missing or empty."""
        if not self._path.is_file() or not self._path.stat().st_size:
            raise StorageFailed(
                f"{self._path} is missing or empty; "
                f"{block_store_recovery_advice(self._path)}. "
                "A new network is made with `chandlery init`"
            )

    @classmethod
    def create(cls, folder: Path, genesis_hash: Hash32, identity: bytes) -> None:
        """Create an empty store. Raises StorageFailed if there is one already."""
        path = folder / BLOCKS_FILE
        if path.exists():
            raise StorageFailed(f"{path} exists already and is not overwritten")
        folder.mkdir(parents=True, exist_ok=True)
        with closing(connect_sqlite(path, "FULL")) as connection:
            with translate_sqlite_errors(path):
                connection.executescript(SCHEMA + PREIMAGES_SCHEMA)
            with sqlite_transaction(connection, path):
                rows = [("identity", identity), ("genesis", genesis_hash)]
                connection.executemany("INSERT INTO meta VALUES (?, ?)", rows)

    @classmethod
    def open(cls, folder: Path, genesis_hash: Hash32) -> SqliteBlockStore:
        """Open the store of this chain. Raises StorageFailed."""
        store = cls(folder)
        if store.genesis_hash != genesis_hash:
            store.close()
            raise wrong_network_error(folder, store.genesis_hash, genesis_hash)
        return store

    @property
    def identity(self) -> bytes:
        return self._store_id

    def head(self) -> StoredBlock | None:
        return self._head

    def append(self, final: FinalBlock) -> None:
        height = final.header.number
        expected = self._head.height + 1 if self._head else 1
        if height != expected:
            raise ValueError(f"block {height} does not follow {expected - 1}")
        digest = final.header.digest
        row = self._block_row(final)
        if final.validators is self._last_stored_validators:
            with translate_sqlite_errors(self._path):
                self._writer.execute(APPEND_BLOCK_SQL, row)
        else:
            self._append_block_and_validator_set(final.validators, row)
        self._prepared_block_heights_by_hash = {
            d: h for d, h in self._prepared_block_heights_by_hash.items() if h > height
        }
        self._block_one_header = self._block_one_header or final.header.encoded
        self._head = StoredBlock(height, digest, final.encoded_block, final.certificate)

    def append_verified_blocks(self, finals: Iterable[FinalBlock]) -> None:
        """Store verified blocks from a snapshot in one database transaction. The blocks
        must be in ascending order, start with block 1 and may have gaps. Raises
        StorageFailed.
        """
        with sqlite_transaction(self._writer, self._path):
            for final in finals:
                height, validators = final.header.number, final.validators
                self._writer.execute(APPEND_BLOCK_SQL, self._block_row(final))
                if validators != self._last_stored_validators:
                    self._last_stored_validators = validators
                    validator_row = validators.digest, b"".join(validators.addresses)
                    self._writer.execute(INSERT_VALIDATOR_SET_SQL, validator_row)
                if self._head and height != self._head.height + 1:
                    self.oldest = self.blocks_deleted_below_height = height
                    for key in ("oldest", "deleted_below"):
                        self._writer.execute(SET_META_SQL, (key, height))
                self._block_one_header = self._block_one_header or final.header.encoded
                digest = final.header.digest
                self._head = StoredBlock(
                    height, digest, final.encoded_block, final.certificate
                )

    def insert_verified_blocks(self, finals: Iterable[FinalBlock]) -> None:
        """Store verified blocks at any heights that are still free, and recompute
        `oldest`. Block 1 must be stored already. Raises StorageFailed.
        """
        execute = self._writer.execute
        with sqlite_transaction(self._writer, self._path):
            for final in finals:
                validators = final.validators
                execute(APPEND_BLOCK_SQL, self._block_row(final))
                execute(
                    INSERT_VALIDATOR_SET_SQL,
                    (validators.digest, b"".join(validators.addresses)),
                )
            (oldest,) = execute(OLDEST_CONTIGUOUS_HEIGHT_SQL).fetchone()
            for key in ("oldest", "deleted_below"):
                execute(SET_META_SQL, (key, oldest))
        self.oldest = self.blocks_deleted_below_height = oldest
        self._head = self._load_head()

    def set_store_id(self, identity: bytes) -> None:
        """Replace the block store's random id. Raises StorageFailed.

        The safety log, which records the messages that the validator has signed, holds
        the same id. Matching ids show that the log and the store belong together.
        """
        with translate_sqlite_errors(self._path):
            self._writer.execute(SET_META_SQL, ("identity", identity))
        self._store_id = identity

    def set_oldest_height(self, height: int) -> None:
        """Mark the blocks below a height as pruned. Raises StorageFailed."""
        with translate_sqlite_errors(self._path):
            self._writer.execute(SET_META_SQL, ("oldest", height))
        self.oldest = height

    def add_preimages(self, values: Iterable[bytes]) -> None:
        """Store values under their Keccak-256 hashes. Raises StorageFailed."""
        if rows := sorted((keccak256(value), value) for value in values):
            with sqlite_transaction(self._writer, self._path):
                insert = "INSERT OR IGNORE INTO preimages VALUES (?, ?)"
                self._writer.executemany(insert, rows)

    def preimage(self, digest: Hash32) -> bytes | None:
        """Return the value with this hash if a pruned block logged it, or None."""
        row = self._fetch_row("SELECT value FROM preimages WHERE digest = ?", digest)
        return row[0] if row else None

    def unindex_transactions(self, hashes: Sequence[Hash32]) -> None:
        """Remove transactions from the index. This must not overlap with `flush`."""
        if hashes:
            self._transaction_index.remove_pruned_transactions(hashes, self.oldest)

    def delete_pruned_blocks(self, heights: Sequence[int], deleted_below: int) -> None:
        """Delete the pruned blocks at `heights`, and record that deletion is complete
        below the height `deleted_below`. Raises StorageFailed.
        """
        height_list = ", ".join(map(str, heights))
        with sqlite_transaction(self._writer, self._path):
            self._writer.execute(f"DELETE FROM blocks WHERE height IN ({height_list})")
            self._writer.execute(SET_META_SQL, ("deleted_below", deleted_below))
        self.blocks_deleted_below_height = deleted_below

    def _block_row(self, final: FinalBlock) -> tuple[object, ...]:
        receipts = b""
        if final.receipts:
            encoded_receipts = rlp.encode(final.receipts)
            receipts = isal_zlib.compress(encoded_receipts, RECEIPTS_COMPRESSION_LEVEL)
        height = final.header.number
        first = self._block_one_header if height > 1 else b""
        header, block = compress_block(final.header.encoded, final.encoded_block, first)
        digest = final.header.digest
        return height, digest, header, final.certificate, receipts, block

    def _append_block_and_validator_set(
        self, validators: ValidatorSet, row: tuple[object, ...]
    ) -> None:
        validator_row = (validators.digest, b"".join(validators.addresses))
        with sqlite_transaction(self._writer, self._path):
            execute = self._writer.execute
            execute(APPEND_BLOCK_SQL, row)
            execute(INSERT_VALIDATOR_SET_SQL, validator_row)
        self._last_stored_validators = validators
        self.known_validator_addresses |= validators.members

    def block_at(self, height: int) -> StoredBlock | None:
        if self._head and self._head.height == height:
            return self._head
        return self._fetch_block(f"{SELECT_BLOCK_SQL} WHERE height = ?", height)

    def height_of(self, digest: Hash32) -> int | None:
        return self.indexed_height_of(digest)

    def indexed_height_of(self, digest: Hash32) -> int | None:
        """Return the height that SQLite's index lists for a hash, without a check."""
        row = self._fetch_row("SELECT height FROM blocks WHERE digest = ?", digest)
        return row[0] if row else None

    def header_at(self, height: int) -> Header | None:
        if self._head is None or height > self._head.height:
            # The block does not exist yet, so skip the database query. This case is
            # frequent: it occurs for every consensus vote.
            return None
        row = self._fetch_row("SELECT header FROM blocks WHERE height = ?", height)
        return self._decode_header(row[0]) if row else None

    def newest_header_at_or_below(self, height: int) -> Header | None:
        """Return the newest stored header at or below a height."""
        row = self._fetch_row(NEWEST_HEADER_AT_OR_BELOW_SQL, height)
        return self._decode_header(row[0]) if row else None

    def heights_with_transactions(self, first: int, last: int) -> list[int]:
        """Return the heights of the nonempty blocks in a range, in ascending order."""
        query = "SELECT height FROM blocks WHERE height BETWEEN ? AND ? AND "
        # Reading the last column makes SQLite check that the columns' lengths add up.
        is_nonempty = "(length(receipts) OR typeof(block) != 'blob')"
        rows = self._fetch_rows(f"{query} {is_nonempty} ORDER BY 1", first, last)
        return [height for (height,) in rows]

    def receipts(self, height: int) -> tuple[bytes, ...] | None:
        if self._head is None or not 1 <= height <= self._head.height:
            return None
        return self._read_receipts_cached(height)

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        if self._head is None or not self.oldest <= first <= self._head.height:
            return []
        range_clause = "WHERE height >= ? ORDER BY height LIMIT ?"
        query = f"SELECT length(block) FROM blocks {range_clause}"
        sizes = accumulate(size for (size,) in self._fetch_rows(query, first, count))
        # Read only about as many rows as fit into `max_bytes`. This estimate ignores
        # the size of headers and certificates, so the loop below may stop earlier.
        count = min(count, 1 + sum(size <= max_bytes for size in sizes))
        stored_blocks: list[StoredBlock] = []
        size = 0
        for row in self._fetch_rows(f"{SELECT_BLOCK_SQL} {range_clause}", first, count):
            stored = self._to_stored_block(row)
            # A block was pruned during this call.
            if stored.height != first + len(stored_blocks):
                break
            size += len(stored.block) + len(stored.certificate)
            if stored_blocks and size > max_bytes:
                break
            stored_blocks.append(stored)
        return stored_blocks

    def validators_by_hash(self, digest: Hash32) -> ValidatorSet | None:
        row = self._fetch_row(
            "SELECT addresses FROM validator_sets WHERE digest = ?", digest
        )
        if row is None:
            return None
        return decode_validator_set(row[0])

    def stage(self, final: FinalBlock) -> None:
        self._transaction_index.stage_block_transactions(
            final.header, final.transaction_hashes
        )

    def flush(self) -> None:
        """Write the transaction index entries that are only in memory to disk. Raises
        StorageFailed or DiskFull.
        """
        self._transaction_index.flush(self.oldest)

    def staged_block_count(self) -> int:
        return self._transaction_index.unflushed_block_count

    def indexed_height(self) -> int:
        return self._transaction_index.flushed_height

    def transaction_location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._transaction_index.locate_transaction(transaction_hash)

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        query = "SELECT height, header FROM blocks WHERE height BETWEEN ? AND ?"
        rows = self._fetch_rows(query, first, last)
        return [
            (height, self._decode_header(header).logs_bloom) for height, header in rows
        ]

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        """Store a block that this validator has voted for but that is not final yet, so
        that it survives a restart. Raises StorageFailed.
        """
        if digest in self._prepared_block_heights_by_hash:
            return
        # A single statement needs no explicit transaction.
        with translate_sqlite_errors(self._path):
            self._writer.execute(
                "INSERT OR REPLACE INTO bodies VALUES (?, ?, ?)",
                (digest, height, block),
            )
        self._prepared_block_heights_by_hash[digest] = height

    def body(self, digest: Hash32) -> bytes | None:
        if digest not in self._prepared_block_heights_by_hash:
            return None
        row = self._fetch_row("SELECT block FROM bodies WHERE digest = ?", digest)
        return row[0] if row else None

    def put_evidence(self, evidence: Evidence) -> None:
        """Store evidence that a validator signed conflicting messages. Duplicates, and
        entries beyond MAX_EVIDENCE_RECORDS, are ignored. Raises StorageFailed.
        """
        content = codec.encode_evidence(evidence)
        with sqlite_transaction(self._writer, self._path):
            self._writer.execute(
                "INSERT OR IGNORE INTO evidence SELECT ?, ? "
                "WHERE (SELECT count(*) FROM evidence) < ?",
                (keccak256(content), content, MAX_EVIDENCE_RECORDS),
            )

    def evidence(self) -> Iterator[Evidence]:
        rows = self._fetch_rows("SELECT content FROM evidence ORDER BY rowid")
        for (content,) in rows:
            yield codec.decode_evidence(content)

    def close(self) -> None:
        """Close the files."""
        self._exit_stack.close()

    def _load_head(self) -> StoredBlock | None:
        return self._fetch_block(f"{SELECT_BLOCK_SQL} ORDER BY height DESC LIMIT 1")

    def _read_validator_addresses(self) -> frozenset[Address]:
        rows = self._fetch_rows("SELECT addresses FROM validator_sets")
        joined = b"".join(row[0] for row in rows if isinstance(row[0], bytes))
        return frozenset(Address(joined[i : i + 20]) for i in range(0, len(joined), 20))

    def _read_receipts(self, height: int) -> tuple[bytes, ...] | None:
        row = self._fetch_row("SELECT receipts FROM blocks WHERE height = ?", height)
        if row is None:
            return None
        with self._translate_decoding_errors():
            return decompress_receipts(row[0])

    def _read_height_from_metadata(self, key: str) -> int:
        row = self._fetch_row("SELECT value FROM meta WHERE key = ?", key)
        if row and not isinstance(row[0], int):
            raise file_damaged_error(self._path, f"its {key} is not a number")
        return int(row[0]) if row else 1

    def _read_metadata(self, key: str) -> bytes:
        row = self._fetch_row("SELECT value FROM meta WHERE key = ?", key)
        if row is None or not isinstance(row[0], bytes):
            raise file_damaged_error(self._path, f"it has no {key}")
        return row[0]

    def _fetch_rows(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        return self._reader.fetch_rows(query, *arguments)

    def _fetch_row(self, query: str, *arguments: object) -> tuple[Any, ...] | None:
        rows = self._fetch_rows(query, *arguments)
        return rows[0] if rows else None

    def _fetch_block(self, query: str, *arguments: object) -> StoredBlock | None:
        row = self._fetch_row(query, *arguments)
        return None if row is None else self._to_stored_block(row)

    def _to_stored_block(self, row: tuple[Any, ...]) -> StoredBlock:
        height, digest, header, block, certificate = row
        with self._translate_decoding_errors():
            _, block = decompress_block(header, block, self._block_one_header)
        return StoredBlock(height, digest, block, certificate)

    def _decode_header(self, stored: bytes) -> Header:
        with self._translate_decoding_errors():
            return Header.decode(decompress_header(stored, self._block_one_header))

    @contextmanager
    def _translate_decoding_errors(self) -> Iterator[None]:
        """Report decoding errors as corruption of the file."""
        try:
            yield
        except (zlib.error, rlp.RlpError) as error:
            raise file_damaged_error(self._path, error) from error
