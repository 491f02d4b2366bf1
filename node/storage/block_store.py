"""The block store: final blocks with certificates and receipts, in SQLite.

One file in WAL mode with synchronous=FULL: a block survives a crash of the machine once
`append` has returned. The file also contains other data that consensus must not lose
(bodies of prepared blocks, evidence), and the validator sets that headers refer to by
hash. The transaction index is in a second file that can be rebuilt from this one
(`TransactionIndex`).

The log is complete from `oldest` on. Below that, a node that prunes or was started from
a snapshot has only block 1 and the blocks that changed the validator set.
"""

import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import lru_cache
from itertools import accumulate, repeat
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
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import DiskFull, StorageFailed, StoredBlock
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32

BUSY_TIMEOUT_S = 5.0


class FileDamaged(StorageFailed):
    """A file's content is corrupt, as opposed to the disk having failed."""


def connect(path: Path, synchronous: str) -> sqlite3.Connection:
    """Open a database in WAL mode. Use `synchronous` FULL if commits must be durable.

    Several threads may use the connection, but only one may write at a time. A full
    disk is distinguished from other failures: the transaction was rolled back, and the
    caller can retry once there is space. After any other write error it is unknown what
    reached the disk, so nothing is retried.
    """
    with translated(path), ExitStack() as opened:
        connection = sqlite3.connect(
            path,
            timeout=BUSY_TIMEOUT_S,
            isolation_level=None,
            check_same_thread=False,
        )
        opened.enter_context(closing(connection))
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(f"PRAGMA synchronous = {synchronous}")
        # Debian's build overwrites deleted rows with zeros, which public data does not
        # need.
        connection.execute("PRAGMA secure_delete = OFF")
        opened.pop_all()
        return connection


class Reader:
    """Runs queries from any thread, one statement at a time per connection.

    Overlapping statements on a connection share the oldest one's snapshot and would
    miss a block stored meanwhile (sqlite.org/isolation.html). The thread that opens the
    reader runs the event loop and has its own connection, so it never waits for another
    thread's long read.
    """

    def __init__(self, path: Path, synchronous: str) -> None:
        """Open the file. `synchronous` must match the writer's setting, because the
        last connection to close checkpoints the WAL.
        """
        self._path = path
        self._owner = get_ident()
        with ExitStack() as opened:
            self._own, self._shared = (
                (opened.enter_context(closing(connect(path, synchronous))), Lock())
                for _ in range(2)
            )
            opened.pop_all()

    def rows(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        """Return all rows of a query. Raises StorageFailed."""
        connection, lock = self._own if get_ident() == self._owner else self._shared
        with translated(self._path), lock:
            return connection.execute(query, arguments).fetchall()

    def close(self) -> None:
        """Close the connections once their current statements have finished."""
        for connection, lock in (self._own, self._shared):
            with lock:
                connection.close()


def check_length(connection: sqlite3.Connection, path: Path) -> None:
    """Raise StorageFailed if the file is truncated. SQLite would only notice that when
    it reads a missing page.
    """
    with translated(path):
        is_busy, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    if not is_busy and path.stat().st_size < pages * page_bytes:
        raise damaged(path, "its end is missing")


@contextmanager
def transaction(connection: sqlite3.Connection, path: Path) -> Iterator[None]:
    """Run a transaction, rolling back on any error. Raises StorageFailed, DiskFull."""
    with translated(path):
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            connection.execute("COMMIT")
        except BaseException:
            with suppress(sqlite3.Error):
                connection.execute("ROLLBACK")
            raise


@contextmanager
def translated(path: Path) -> Iterator[None]:
    """Convert SQLite's errors into storage errors that name the file and the next
    step."""
    try:
        yield
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_FULL:
            raise DiskFull(f"no room on the disk for {path}") from error
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise damaged(path, error) from error
        raise StorageFailed(
            f"{path}: {error}; check the disk and the file's permissions, then start "
            "the node again"
        ) from error


def damaged(path: Path, error: object) -> StorageFailed:
    """Return the error for a corrupt file in `blocks/`."""
    return FileDamaged(f"{path} is damaged ({error}); {remedy(path)}")


def remedy(path: Path) -> str:
    """Return advice on how to recover from the loss of a file in `blocks/`."""
    node = quote(str(path.parent.parent))
    return (
        f"`chandlery recover {node} --blocks` lets the node join again with an empty "
        "block log: it fetches the chain from its peers"
    )


SCHEMA_VERSION = 1
MAX_STAGED_BLOCKS = 256
MAX_DELETED_ROWS = 2_000
"""Maximum number of old `blooms` rows deleted per flush. Earlier releases stored one
row per block.
"""
INDEX_SCHEMA = """
-- Only its newest height is of use: how far the index reaches.
CREATE TABLE blooms (height INTEGER PRIMARY KEY, bloom BLOB NOT NULL);
CREATE TABLE transactions (
    hash BLOB PRIMARY KEY, height INTEGER NOT NULL, position INTEGER NOT NULL
) WITHOUT ROWID;
"""
INDEX_BLOCKS = """
WITH RECURSIVE blocks (height, before, count) AS (VALUES {}),
places (height, before, count, at) AS (
    SELECT *, 0 FROM blocks UNION ALL
    SELECT height, before, count, at + 1 FROM places WHERE at + 1 < count
)
INSERT OR IGNORE INTO transactions
SELECT substr(?, 32 * (before + at) + 1, 32), height, at FROM places ORDER BY 1, 2, 3
"""
"""Indexes the concatenated transaction hashes of several blocks. It is one statement
because each statement has to reacquire the GIL, and it sorts the rows so that no page
is written twice.
"""


class TransactionIndex:
    """An index of transactions, which can be rebuilt from the block log.

    It is a second SQLite file with synchronous=NORMAL: a crash of the machine may lose
    its newest commits, and the node then indexes those blocks again on start. Staged
    blocks can be looked up in memory immediately, so a block can be announced before
    its index entries are written in a background batch.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file. A damaged one, or one of another version, is
        replaced; nothing is lost, since the block log contains everything."""
        self.height: int = 0
        self._path = path
        self._lock = Lock()
        self._staged: dict[int, tuple[Hash32, ...]] = {}
        self._locations: dict[Hash32, tuple[int, int]] = {}
        try:
            self._open()
        except (StorageFailed, sqlite3.Error):
            for suffix in ("", "-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            self._open()

    def stage(self, header: Header, hashes: tuple[Hash32, ...]) -> None:
        """Index a block's transactions in memory until the next `flush`."""
        height = header.number
        with self._lock:
            if len(self._staged) >= MAX_STAGED_BLOCKS:
                raise StorageFailed(
                    f"{MAX_STAGED_BLOCKS} blocks wait for {self._path}: the disk does "
                    "not keep up"
                )
            self._staged[height] = hashes
            places = zip(repeat(height), range(len(hashes)))
            self._locations.update(zip(hashes, places, strict=True))

    def flush(self) -> None:
        """Write the staged blocks to disk. Raises StorageFailed, DiskFull."""
        with self._lock:
            staged = sorted(self._staged.items())
        if not staged:
            return
        height = max(self.height, staged[-1][0])
        with transaction(self._writer, self._path):
            self._writer.execute(
                "INSERT OR REPLACE INTO blooms VALUES (?, '')", (height,)
            )
            self._writer.execute(
                "DELETE FROM blooms WHERE height IN "
                "(SELECT height FROM blooms WHERE height < ? LIMIT ?)",
                (height, MAX_DELETED_ROWS),
            )
            self._insert([(at, hashes) for at, hashes in staged if hashes])
        self.height = height
        with self._lock:
            for height, hashes in staged:
                del self._staged[height]
                for transaction_hash in hashes:
                    self._locations.pop(transaction_hash, None)

    @property
    def staged_blocks(self) -> int:
        """The number of blocks waiting for `flush`."""
        return len(self._staged)

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return the block height and index of a finalized transaction, if known."""
        with self._lock:
            found = self._locations.get(transaction_hash)
        if found is not None:
            return found
        query = "SELECT height, position FROM transactions WHERE hash = ?"
        rows = self._reader.rows(query, transaction_hash)
        return rows[0] if rows else None

    def remove(self, hashes: Sequence[Hash32]) -> None:
        """Delete the transactions of pruned blocks. Raises StorageFailed."""
        with transaction(self._writer, self._path):
            delete = "DELETE FROM transactions WHERE hash = ?"
            self._writer.executemany(delete, zip(sorted(hashes)))

    def close(self) -> None:
        """Close the file."""
        self._opened.close()

    def _insert(self, blocks: list[tuple[int, tuple[Hash32, ...]]]) -> None:
        if not blocks:
            return
        values: list[int | bytes] = []
        joined: list[Hash32] = []
        for height, hashes in blocks:
            values += height, len(joined), len(hashes)
            joined += hashes
        statement = INDEX_BLOCKS.format(", ".join(["(?, ?, ?)"] * len(blocks)))
        self._writer.execute(statement, (*values, b"".join(joined)))

    def _open(self) -> None:
        with translated(self._path), ExitStack() as opened:
            self._writer = opened.enter_context(closing(connect(self._path, "NORMAL")))
            check_length(self._writer, self._path)
            self._writer.execute("PRAGMA temp_store = MEMORY")  # sort in memory
            if self._writer.execute("PRAGMA user_version").fetchone()[0] == 0:
                self._writer.executescript(INDEX_SCHEMA)
                self._writer.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
            version = self._writer.execute("PRAGMA user_version").fetchone()[0]
            if version != SCHEMA_VERSION:
                raise StorageFailed(f"{self._path} has version {version}")
            row = self._writer.execute("SELECT max(height) FROM blooms").fetchone()
            self._reader = opened.enter_context(closing(Reader(self._path, "NORMAL")))
            self._opened = opened.pop_all()
        self.height = row[0] or 0


PACKED = b"\x01"
"""The prefix of a compressed header. An uncompressed header starts with 0xf9."""
LEVEL = 9
WINDOW_BITS = -11
"""A 2 KiB window, which fits two headers. The negative sign omits zlib's checksum."""
MEMORY_LEVEL = 4


def pack(header: bytes, block: bytes, first: bytes) -> tuple[bytes, bytes]:
    """Return the stored form of a header and its block.

        stored = pack(header, block, first)     # two columns of a row
        header, block = unpack(*stored, first)  # the encodings, byte for byte

    `first` is the header of block 1, or empty if that is not stored yet. It serves as
    the compression dictionary, which shrinks an empty block's 640 bytes to 142, mostly
    hashes. The block is stored without its header. Block 1 itself and all rows of
    layout 1 are stored unchanged.
    """
    rest = block.partition(header)[2]
    if not first or rlp.encode_list((header, rest)) != block:
        return header, block
    packer = zlib.compressobj(
        LEVEL, zlib.DEFLATED, WINDOW_BITS, MEMORY_LEVEL, zdict=first
    )
    return PACKED + packer.compress(header) + packer.flush(), rest


def unpack_header(stored: bytes, first: bytes) -> bytes:
    """Return a header's RLP from its stored form. Raises zlib.error."""
    if stored[:1] != PACKED:
        return stored
    return zlib.decompressobj(WINDOW_BITS, first).decompress(stored[1:])


def unpack(header: bytes, block: bytes, first: bytes) -> tuple[bytes, bytes]:
    """Return the RLP of a header and its block from storage. Raises zlib.error."""
    if header[:1] != PACKED:
        return header, block
    whole = unpack_header(header, first)
    return whole, rlp.encode_list((whole, block))


def unpack_receipts(stored: bytes) -> tuple[bytes, ...]:
    """Decode a block's stored receipts. Raises zlib.error and RlpError."""
    items = rlp.to_list(rlp.decode(zlib.decompress(stored))) if stored else ()
    return tuple(rlp.to_bytes(item) for item in items)


BLOCKS_FILE = "blocks.db"
LOOKUPS_FILE = "index.db"
IDENTITY_BYTES = 16
MAX_EVIDENCE = 1_000
CACHED_RECEIPTS = 16
"""Number of blocks whose decoded receipts are cached."""
# Receipts are mostly zero bytes (blooms): a fast level shrinks them about tenfold.
# ISA-L writes zlib's format, in a fifth of zlib's time.
RECEIPTS_COMPRESSION = 1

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
CREATE TABLE bodies (digest BLOB PRIMARY KEY, height INTEGER, block BLOB NOT NULL);
CREATE TABLE validator_sets (digest BLOB PRIMARY KEY, addresses BLOB NOT NULL);
CREATE TABLE evidence (digest BLOB PRIMARY KEY, content BLOB NOT NULL);
"""
APPEND = "INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?)"
SET_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
ADD_VALIDATORS = "INSERT OR IGNORE INTO validator_sets VALUES (?, ?)"
DROP_BODIES = """
CREATE TEMP TRIGGER drop_bodies AFTER INSERT ON main.blocks
BEGIN DELETE FROM bodies WHERE height <= new.height; END
"""
"""A temporary trigger on the writer's connection that deletes obsolete prepared blocks,
so that appending a block usually takes a single statement.
"""
HEADER_UP_TO = (
    "SELECT header FROM blocks WHERE height <= ? ORDER BY height DESC LIMIT 1"
)
STORED = "SELECT height, digest, header, block, certificate FROM blocks"


class SqliteBlockStore:
    """`node.driver.ports.BlockStore` in the folder `blocks/` of a node."""

    def __init__(self, folder: Path) -> None:
        """Open an existing store without checks; use `open`, which checks its chain."""
        self._path = folder / BLOCKS_FILE
        if not self._path.is_file() or not self._path.stat().st_size:
            raise StorageFailed(
                f"{self._path} is missing or empty; {remedy(self._path)}. A new "
                "network is made with `chandlery init`"
            )
        with ExitStack() as opened:
            self._writer = opened.enter_context(closing(connect(self._path, "FULL")))
            check_length(self._writer, self._path)
            self._reader = opened.enter_context(closing(Reader(self._path, "FULL")))
            self._identity = self._meta("identity")
            self.genesis_hash = Hash32(self._meta("genesis"))
            self.oldest = self._height_in_meta("oldest")
            self.deleted_below = self._height_in_meta("deleted_below")
            """Blocks from this height up to `oldest` are pruned but not yet deleted."""
            lookups = TransactionIndex(folder / LOOKUPS_FILE)
            self._lookups = opened.enter_context(closing(lookups))
            # Clients request the receipts of a block one by one.
            self._receipts = lru_cache(CACHED_RECEIPTS)(self._read_receipts)
            first = self._row("SELECT header FROM blocks WHERE height = 1")
            self._first: bytes = first[0] if first else b""
            self._head = self._one(f"{STORED} ORDER BY height DESC LIMIT 1")
            held = self._reader.rows("SELECT digest, height FROM bodies")
            self._bodies: dict[bytes, int] = dict(held)
            """The height of each stored prepared block, keyed by block hash."""
            self.signers = self._read_signers()
            """Every address that has been a validator after some block."""
            self._named: ValidatorSet | None = None
            """The validator set that was stored most recently."""
            with translated(self._path):
                self._writer.execute(DROP_BODIES)
            self._opened = opened.pop_all()

    @classmethod
    def create(cls, folder: Path, genesis_hash: Hash32, identity: bytes) -> None:
        """Create an empty store. Raises StorageFailed if there is one already."""
        path = folder / BLOCKS_FILE
        if path.exists():
            raise StorageFailed(f"{path} exists already and is not overwritten")
        folder.mkdir(parents=True, exist_ok=True)
        with closing(connect(path, "FULL")) as connection:
            with translated(path):
                connection.executescript(SCHEMA)
            with transaction(connection, path):
                rows = [("identity", identity), ("genesis", genesis_hash)]
                connection.executemany("INSERT INTO meta VALUES (?, ?)", rows)

    @classmethod
    def open(cls, folder: Path, genesis_hash: Hash32) -> "SqliteBlockStore":
        """Open the store of this chain. Raises StorageFailed."""
        store = cls(folder)
        if store.genesis_hash != genesis_hash:
            found = store.genesis_hash.hex()
            store.close()
            raise StorageFailed(
                f"{folder} holds blocks of another network (genesis 0x{found}), this "
                f"genesis file is 0x{genesis_hash.hex()}; start the node with the "
                "genesis file it was made for"
            )
        return store

    @property
    def identity(self) -> bytes:
        return self._identity

    def head(self) -> StoredBlock | None:
        return self._head

    def append(self, final: FinalBlock) -> None:
        height = final.header.number
        expected = self._head.height + 1 if self._head else 1
        if height != expected:
            raise ValueError(f"block {height} does not follow {expected - 1}")
        digest, row = final.header.digest, self._row_of(final)
        if final.validators is self._named:
            with translated(self._path):
                self._writer.execute(APPEND, row)
        else:
            self._append_with(final.validators, row)
        self._bodies = {d: at for d, at in self._bodies.items() if at > height}
        self._first = self._first or final.header.encoded
        self._head = StoredBlock(height, digest, final.encoded, final.certificate)

    def append_verified(self, finals: Iterable[FinalBlock]) -> None:
        """Store the ascending blocks of a snapshot in one transaction. They start with
        block 1 and may have gaps. Raises StorageFailed."""
        with transaction(self._writer, self._path):
            for final in finals:
                height, signers = final.header.number, final.validators
                self._writer.execute(APPEND, self._row_of(final))
                if signers != self._named:
                    self._named = signers
                    named = signers.digest, b"".join(signers.addresses)
                    self._writer.execute(ADD_VALIDATORS, named)
                if self._head and height != self._head.height + 1:
                    self.oldest = self.deleted_below = height
                    for key in ("oldest", "deleted_below"):
                        self._writer.execute(SET_META, (key, height))
                self._first = self._first or final.header.encoded
                digest = final.header.digest
                self._head = StoredBlock(
                    height, digest, final.encoded, final.certificate
                )

    def set_identity(self, identity: bytes) -> None:
        """Bind the store to another safety log. Raises StorageFailed."""
        with translated(self._path):
            self._writer.execute(SET_META, ("identity", identity))
        self._identity = identity

    def set_oldest(self, height: int) -> None:
        """Mark the blocks below a height as pruned. Raises StorageFailed."""
        with translated(self._path):
            self._writer.execute(SET_META, ("oldest", height))
        self.oldest = height

    def unindex(self, hashes: Sequence[Hash32]) -> None:
        """Remove transactions from the index. This must not overlap with `flush`."""
        if hashes:
            self._lookups.remove(hashes)

    def delete(self, heights: Sequence[int], deleted_below: int) -> None:
        """Delete pruned blocks and record the progress. Raises StorageFailed."""
        listed = ", ".join(map(str, heights))
        with transaction(self._writer, self._path):
            self._writer.execute(f"DELETE FROM blocks WHERE height IN ({listed})")
            self._writer.execute(SET_META, ("deleted_below", deleted_below))
        self.deleted_below = deleted_below

    def _row_of(self, final: FinalBlock) -> tuple[object, ...]:
        receipts = b""
        if final.receipts:
            plain = rlp.encode(final.receipts)
            receipts = isal_zlib.compress(plain, RECEIPTS_COMPRESSION)
        header, block = pack(final.header.encoded, final.encoded, self._first)
        height, digest = final.header.number, final.header.digest
        return height, digest, header, final.certificate, receipts, block

    def _append_with(self, validators: ValidatorSet, row: tuple[object, ...]) -> None:
        named = (validators.digest, b"".join(validators.addresses))
        with transaction(self._writer, self._path):
            run = self._writer.execute
            run(APPEND, row)
            run(ADD_VALIDATORS, named)
        self._named = validators
        self.signers |= validators.members

    def at(self, height: int) -> StoredBlock | None:
        if self._head and self._head.height == height:
            return self._head
        return self._one(f"{STORED} WHERE height = ?", height)

    def height_of(self, digest: Hash32) -> int | None:
        row = self._row("SELECT height FROM blocks WHERE digest = ?", digest)
        return row[0] if row else None

    def header_at(self, height: int) -> Header | None:
        if self._head is None or height > self._head.height:
            return None  # Consensus checks this for every vote, so avoid a query.
        row = self._row("SELECT header FROM blocks WHERE height = ?", height)
        return self._header(row[0]) if row else None

    def header_up_to(self, height: int) -> Header | None:
        """Return the newest stored header at or below a height."""
        row = self._row(HEADER_UP_TO, height)
        return self._header(row[0]) if row else None

    def heights_with_transactions(self, first: int, last: int) -> list[int]:
        """Return the heights of the nonempty blocks in a range, in ascending order."""
        query = "SELECT height FROM blocks WHERE height BETWEEN ? AND ? AND "
        rows = self._reader.rows(f"{query} length(receipts) ORDER BY 1", first, last)
        return [height for (height,) in rows]

    def receipts(self, height: int) -> tuple[bytes, ...] | None:
        if self._head is None or not 1 <= height <= self._head.height:
            return None
        return self._receipts(height)

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        if self._head is None or not self.oldest <= first <= self._head.height:
            return []
        among = "WHERE height >= ? ORDER BY height LIMIT ?"
        query = f"SELECT length(block) FROM blocks {among}"
        sizes = accumulate(size for (size,) in self._reader.rows(query, first, count))
        # an upper bound
        count = min(count, 1 + sum(size <= max_bytes for size in sizes))
        found: list[StoredBlock] = []
        size = 0
        for row in self._reader.rows(f"{STORED} {among}", first, count):
            stored = self._stored(row)
            if stored.height != first + len(found):  # pruned during this call
                break
            size += len(stored.block) + len(stored.certificate)
            if found and size > max_bytes:
                break
            found.append(stored)
        return found

    def validators_of(self, digest: Hash32) -> ValidatorSet | None:
        row = self._row("SELECT addresses FROM validator_sets WHERE digest = ?", digest)
        if row is None:
            return None
        joined = row[0]
        at = range(0, len(joined), 20)
        return ValidatorSet(tuple(Address(joined[i : i + 20]) for i in at))

    def stage(self, final: FinalBlock) -> None:
        self._lookups.stage(final.header, final.hashes)

    def flush(self) -> None:
        """Write the staged index. Raises StorageFailed, DiskFull."""
        self._lookups.flush()

    def staged_blocks(self) -> int:
        return self._lookups.staged_blocks

    def indexed_height(self) -> int:
        return self._lookups.height

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._lookups.location(transaction_hash)

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        query = "SELECT height, header FROM blocks WHERE height BETWEEN ? AND ?"
        rows = self._reader.rows(query, first, last)
        return [(height, self._header(header).logs_bloom) for height, header in rows]

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        """Store a prepared block that is not final yet. Raises StorageFailed."""
        with translated(self._path):  # a single statement is its own transaction
            self._writer.execute(
                "INSERT OR IGNORE INTO bodies VALUES (?, ?, ?)", (digest, height, block)
            )
        self._bodies[digest] = height

    def body(self, digest: Hash32) -> bytes | None:
        if digest not in self._bodies:
            return None
        row = self._row("SELECT block FROM bodies WHERE digest = ?", digest)
        return row[0] if row else None

    def put_evidence(self, evidence: Evidence) -> None:
        """Store new evidence, up to MAX_EVIDENCE entries. Raises StorageFailed."""
        content = codec.encode_evidence(evidence)
        with transaction(self._writer, self._path):
            self._writer.execute(
                "INSERT OR IGNORE INTO evidence SELECT ?, ? "
                "WHERE (SELECT count(*) FROM evidence) < ?",
                (keccak256(content), content, MAX_EVIDENCE),
            )

    def evidence(self) -> Iterator[Evidence]:
        rows = self._reader.rows("SELECT content FROM evidence ORDER BY rowid")
        for (content,) in rows:
            yield codec.decode_evidence(content)

    def close(self) -> None:
        """Close the files."""
        self._opened.close()

    def _read_signers(self) -> frozenset[Address]:
        rows = self._reader.rows("SELECT addresses FROM validator_sets")
        joined = b"".join(addresses for (addresses,) in rows)
        return frozenset(Address(joined[i : i + 20]) for i in range(0, len(joined), 20))

    def _read_receipts(self, height: int) -> tuple[bytes, ...] | None:
        row = self._row("SELECT receipts FROM blocks WHERE height = ?", height)
        if row is None:
            return None
        with self._damage():
            return unpack_receipts(row[0])

    def _height_in_meta(self, key: str) -> int:
        row = self._row("SELECT value FROM meta WHERE key = ?", key)
        return int(row[0]) if row else 1

    def _meta(self, key: str) -> bytes:
        row = self._row("SELECT value FROM meta WHERE key = ?", key)
        if row is None:
            raise StorageFailed(f"{self._path} was not made completely: no {key}")
        return bytes(row[0])

    def _row(self, query: str, *arguments: object) -> tuple[Any, ...] | None:
        rows = self._reader.rows(query, *arguments)
        return rows[0] if rows else None

    def _one(self, query: str, *arguments: object) -> StoredBlock | None:
        row = self._row(query, *arguments)
        return None if row is None else self._stored(row)

    def _stored(self, row: tuple[Any, ...]) -> StoredBlock:
        height, digest, header, block, certificate = row
        with self._damage():
            _, block = unpack(header, block, self._first)
        return StoredBlock(height, digest, block, certificate)

    def _header(self, stored: bytes) -> Header:
        with self._damage():
            return Header.decode(unpack_header(stored, self._first))

    @contextmanager
    def _damage(self) -> Iterator[None]:
        """Report decoding errors as corruption of the file."""
        try:
            yield
        except (zlib.error, rlp.RlpError) as error:
            raise damaged(self._path, error) from error
