"""The reference executor's state database: trie nodes, code and state roots in SQLite.

Trie nodes are stored by hash and never deleted, so every committed state stays
readable. Committed blocks accumulate in memory and are written in one SQLite
transaction once there are FLUSH_THRESHOLD_BLOCKS blocks or FLUSH_THRESHOLD_TRIE_NODES
trie nodes. After a crash, the node re-executes the blocks that were not written.
SQLite's write-ahead log with synchronous=NORMAL keeps the file consistent after kill -9
and power loss.

The hash of every trie node is verified when it is read from disk. Other threads may
read during writes.
"""

import sqlite3
import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from lru import LRU

from chandlery.node.chain.changes import (
    SETTINGS_CONTRACT_ADDRESS,
    SETTINGS_CONTRACT_CODE_HASH,
    ReleaseTooOld,
    active_hardfork_from_storage,
)
from chandlery.node.chain.hardforks import EvmRules
from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.execution.reference.world import (
    EMPTY_CODE_HASH,
    Account,
    StateTrieUpdate,
    WorldState,
    load_account,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import (
    TrieNode,
    encode_trie_node,
    split_encoded_node,
)
from chandlery.node.primitives.types import Address, Hash32

DATABASE_FORMAT_VERSION = 1
FLUSH_THRESHOLD_BLOCKS = 64
FLUSH_THRESHOLD_TRIE_NODES = 50_000
MAX_UNFLUSHED_TRIE_NODES = 20 * FLUSH_THRESHOLD_TRIE_NODES
"""Maximum number of unwritten trie nodes to keep in memory while the disk is full.
Above this number, the executor fails.
"""
TRIE_NODE_CACHE_SIZE = 50_000
"""Maximum number of trie nodes in the read cache. The cache must be bounded, because
even an idle chain creates a few nodes per block, of up to a kilobyte each.
"""
CODE_CACHE_SIZE = 256
PLACEHOLDER_STATE_ROOT = Hash32(b"")
"""The placeholder state root of the blocks that precede an imported snapshot. The store
knows the hashes of these blocks, but not their states.
"""
DATABASE_FILE_NAME = "state.sqlite"

SCHEMA = """
CREATE TABLE nodes (hash BLOB PRIMARY KEY, node BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE codes (hash BLOB PRIMARY KEY, code BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE heads (
  height INTEGER PRIMARY KEY, digest BLOB NOT NULL UNIQUE,
  root BLOB NOT NULL, extra BLOB NOT NULL
);
CREATE TABLE chain (genesis BLOB NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class StoredBlockRecord:
    """The store's record of a committed block: its number, hash, state root and the
    extra data of its header.
    """

    height: int
    block_hash: Hash32
    state_root: Hash32
    extra_data: bytes


class StateDiskFull(ExecutorFailed):
    """The state could not be written because the disk is full. The unwritten changes
    remain in memory.
    """


class StateStore:
    """The SQLite database of trie nodes, contract code and each block's state root.
    Failures raise ExecutorFailed.
    """

    rules = EvmRules()
    """The EVM rules of the chain's first block."""
    block_number_offset = 0
    """The offset that the NUMBER opcode adds to the block height.

    On some rollups, NUMBER returns the layer 1 block number. A development chain that
    forks such a rollup uses this offset to do the same.
    """

    def __init__(self, directory: Path, genesis: Hash32) -> None:
        """Open or create the state database in `directory`. `genesis` is the hash of
        the chain's genesis block, which an existing database must match.
        """
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / DATABASE_FILE_NAME
        self._lock = threading.RLock()
        self._trie_node_cache: LRU[bytes, TrieNode] = LRU(TRIE_NODE_CACHE_SIZE)
        self._bytecode_cache: LRU[bytes, bytes] = LRU(CODE_CACHE_SIZE)
        self._unflushed_trie_nodes: dict[bytes, TrieNode] = {}
        self._unflushed_bytecodes: dict[bytes, bytes] = {}
        self._unflushed_block_records: dict[int, StoredBlockRecord] = {}
        self._block_record_cache: LRU[bytes, StoredBlockRecord] = LRU(CODE_CACHE_SIZE)
        with ExitStack() as exit_stack:
            try:
                self._db = sqlite3.connect(self._path, check_same_thread=False)
                exit_stack.enter_context(closing(self._db))
                self._create_or_check_database(genesis)
                self._last_flushed_block_record = self._read_latest_block_record()
            except sqlite3.Error as error:
                raise self._to_executor_error(error) from error
            exit_stack.pop_all()

    @property
    def durable_head(self) -> StoredBlockRecord | None:
        """The record of the latest block whose state is on disk, or None if the
        database is still empty.
        """
        return self._last_flushed_block_record

    @property
    def newest_head(self) -> StoredBlockRecord | None:
        """The record of the latest committed block, whether or not its state is on disk
        yet.
        """
        with self._lock:
            if self._unflushed_block_records:
                return self._unflushed_block_records[max(self._unflushed_block_records)]
            return self._last_flushed_block_record

    def node(self, digest: bytes) -> TrieNode:
        """Return a trie node by its hash. Raises KeyError if it was never stored."""
        node = self._trie_node_cache.get(digest)
        if node is None:
            node = self._unflushed_trie_nodes.get(digest)
            if node is None:
                node = self._read_trie_node(digest)
            self._trie_node_cache[digest] = node
        return node

    def code(self, digest: bytes) -> bytes:
        """Return bytecode by its hash. Raises KeyError."""
        if digest == EMPTY_CODE_HASH:
            return b""
        code = self._bytecode_cache.get(digest)
        if code is None:
            code = self._unflushed_bytecodes.get(digest)
            if code is None:
                code = self._fetch_blob("SELECT code FROM codes WHERE hash = ?", digest)
                self._verify_content_hash(digest, code)
            self._bytecode_cache[digest] = code
        return code

    def world_state_at(self, root: Hash32) -> WorldState:
        """Return a mutable, in-memory state that starts from the state with
        this root.
        """
        return WorldState(self, root)

    def account(self, root: Hash32, at: Address) -> Account | None:
        """Look up an account in the state with the given root."""
        return load_account(self, root, at)

    def rules_at(self, root: Hash32, height: int) -> EvmRules:
        """Return the EVM rules for the block at `height`. The hard fork schedule is
        read from a contract in the state with the given root. Raises ExecutorFailed for
        a hard fork that this release does not support.
        """
        account = self.account(root, SETTINGS_CONTRACT_ADDRESS)
        if account is None or account.code_hash != SETTINGS_CONTRACT_CODE_HASH:
            return self.rules
        world = self.world_state_at(root)
        try:
            fork = active_hardfork_from_storage(
                lambda slot: world.slot(SETTINGS_CONTRACT_ADDRESS, slot), height
            )
        except ReleaseTooOld as error:
            raise ExecutorFailed(str(error)) from error
        return self.rules if fork is None else replace(self.rules, fork=fork)

    def block_record_by_hash(self, digest: Hash32) -> StoredBlockRecord:
        """Return the record of a committed block by hash. Raises KeyError."""
        record = self._block_record_cache.get(digest)
        if record is None:
            with self._lock:
                for record in self._unflushed_block_records.values():
                    if record.block_hash == digest:
                        return record
            row = self._fetch_row("SELECT * FROM heads WHERE digest = ?", digest)
            record = self._block_record_cache[digest] = _to_block_record(row)
        return record

    def block_hash_at(self, height: int) -> Hash32:
        """Return the block hash at a height. Raises KeyError."""
        with self._lock:
            record = self._unflushed_block_records.get(height)
        if record is not None:
            return record.block_hash
        return Hash32(
            self._fetch_blob("SELECT digest FROM heads WHERE height = ?", height)
        )

    def add_block(
        self,
        head: StoredBlockRecord,
        nodes: dict[bytes, TrieNode],
        codes: dict[bytes, bytes],
    ) -> None:
        """Commit a block's new trie nodes and code. They reach the disk at the next
        `flush`.
        """
        with self._lock:
            self._unflushed_trie_nodes.update(nodes)
            self._unflushed_bytecodes.update(codes)
            self._unflushed_block_records[head.height] = head
        for digest, node in nodes.items():
            self._trie_node_cache[digest] = node
        if (
            len(self._unflushed_block_records) >= FLUSH_THRESHOLD_BLOCKS
            or len(self._unflushed_trie_nodes) >= FLUSH_THRESHOLD_TRIE_NODES
        ):
            try:
                self.flush()
            except StateDiskFull:  # The next commit retries the write.
                if len(self._unflushed_trie_nodes) > MAX_UNFLUSHED_TRIE_NODES:
                    raise

    def write_trie_nodes_and_code(
        self, nodes: dict[bytes, TrieNode], codes: dict[bytes, bytes]
    ) -> None:
        """Write trie nodes and code to disk immediately, without recording a block.
        Snapshot imports use this.
        """
        try:
            with self._lock, self._db:
                self._insert_trie_nodes_and_code(nodes, codes)
        except sqlite3.Error as error:
            raise self._to_executor_error(error) from error

    def with_block(self, head: StoredBlockRecord, sealed: StateTrieUpdate) -> Self:
        """Return a readable copy of this store with one uncommitted block added."""
        clone = copy(self)
        clone._unflushed_trie_nodes = sealed.nodes | self._unflushed_trie_nodes
        clone._unflushed_bytecodes = {
            **self._unflushed_bytecodes,
            **sealed.bytecodes_by_hash,
        }
        clone._unflushed_block_records = {
            **self._unflushed_block_records,
            head.height: head,
        }
        return clone

    def flush(self) -> None:
        """Write the state of all blocks that are only in memory to disk, in one SQLite
        transaction.
        """
        with self._lock:
            if not self._unflushed_block_records:
                return
            try:
                with self._db:
                    self._write_unflushed_state()
            except sqlite3.Error as error:
                raise self._to_executor_error(error) from error
            self._last_flushed_block_record = self._unflushed_block_records[
                max(self._unflushed_block_records)
            ]
            self._unflushed_trie_nodes = {}
            self._unflushed_bytecodes = {}
            self._unflushed_block_records = {}

    def close(self) -> None:
        """Flush and release the file."""
        with self._lock, closing(self._db):
            self.flush()

    def _insert_trie_nodes_and_code(
        self, nodes: dict[bytes, TrieNode], codes: dict[bytes, bytes]
    ) -> None:
        self._db.executemany(
            "INSERT OR IGNORE INTO nodes VALUES (?, ?)",
            sorted((digest, encode_trie_node(node)) for digest, node in nodes.items()),
        )
        self._db.executemany("INSERT OR IGNORE INTO codes VALUES (?, ?)", codes.items())

    def _write_unflushed_state(self) -> None:
        self._insert_trie_nodes_and_code(
            self._unflushed_trie_nodes, self._unflushed_bytecodes
        )
        self._db.executemany(
            "INSERT INTO heads VALUES (?, ?, ?, ?)",
            [
                (h.height, h.block_hash, h.state_root, h.extra_data)
                for h in self._unflushed_block_records.values()
            ],
        )

    def _create_or_check_database(self, genesis: Hash32) -> None:
        """Create the tables in a new database. For an existing database, check that its
        format is supported and that it belongs to this chain.
        """
        db = self._db
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")
        version = db.execute("PRAGMA user_version").fetchone()[0]
        if version > DATABASE_FORMAT_VERSION:
            raise ExecutorFailed(
                f"{self._path} has format {version}, "
                f"newer than {DATABASE_FORMAT_VERSION}: "
                "start the version that wrote it, or remove the file to rebuild it"
            )
        if version == 0:
            with db:
                db.executescript(
                    f"BEGIN; {SCHEMA} PRAGMA user_version = {DATABASE_FORMAT_VERSION};"
                )
                db.execute("INSERT INTO chain VALUES (?)", (genesis,))
        genesis_row = db.execute("SELECT genesis FROM chain").fetchone()
        if genesis_row is None or genesis_row[0] != genesis:
            raise ExecutorFailed(
                f"{self._path} belongs to another network: name another directory, "
                "or remove the file to rebuild the state"
            )

    def _read_latest_block_record(self) -> StoredBlockRecord | None:
        row = self._db.execute(
            "SELECT * FROM heads ORDER BY height DESC LIMIT 1"
        ).fetchone()
        return None if row is None else _to_block_record(row)

    def _read_trie_node(self, digest: bytes) -> TrieNode:
        encoded = self._fetch_blob("SELECT node FROM nodes WHERE hash = ?", digest)
        self._verify_content_hash(digest, encoded)
        return split_encoded_node(encoded)

    def _verify_content_hash(self, digest: bytes, content: bytes) -> None:
        if keccak256(content) != digest:
            raise ExecutorFailed(
                f"{self._path} is damaged (an entry does not match its hash): "
                "remove it, and the node rebuilds the state from its blocks"
            )

    def _fetch_blob(self, query: str, key: bytes | int) -> bytes:
        return bytes(self._fetch_row(query, key)[0])

    def _fetch_row(self, query: str, key: bytes | int) -> Sequence[Any]:
        try:
            with self._lock:
                row = self._db.execute(query, (key,)).fetchone()
        except sqlite3.Error as error:
            raise self._to_executor_error(error) from error
        if row is None:
            raise KeyError(key)
        return row  # type: ignore[no-any-return]

    def _to_executor_error(self, error: sqlite3.Error) -> ExecutorFailed:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_FULL:
            return StateDiskFull(f"no room on the disk for {self._path}")
        return ExecutorFailed(
            f"{self._path}: {error}; the state can be rebuilt: repair the disk, or "
            "remove the file, and start again"
        )


def _to_block_record(row: Sequence[Any]) -> StoredBlockRecord:
    height, digest, root, extra = row
    return StoredBlockRecord(height, Hash32(digest), Hash32(root), extra)
