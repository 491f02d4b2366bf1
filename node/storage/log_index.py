"""An index of event logs by address and topic, derived from the stored blocks.

    index = LogIndex(directory / "blocks", store)
    while index.index_next_batch(): ...  # on one thread, in the background
    heights = index.candidate_heights(addresses, topics, first, last)  # on any thread

A query returns the blocks that may have a matching log, and the caller reads those
blocks. Each row is one integer: a 31-bit key followed by a 32-bit block height. The key
is a checksum of an address, or of a topic and its position. A checksum collision only
causes an unnecessary block read.

The index file is rebuilt if it is missing, damaged or does not match the stored blocks.
For blocks that are not indexed yet, a query returns every block that has transactions.
"""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Lock
from typing import Any

import orjson

from chandlery.node.chain.log_keys import keys_of_filter, keys_of_receipts
from chandlery.node.damage import DamageLog
from chandlery.node.storage.block_store import (
    IndexOutdated,
    SqliteBlockStore,
    SqliteReader,
    StorageFileCorrupt,
    connect_sqlite,
    discard_index,
    initialize_index_schema,
    sqlite_transaction,
    translate_sqlite_errors,
)
from chandlery.node.storage.bucket_checksums import EntryLost, IntegerBuckets
from chandlery.node.storage.index_coverage import (
    IndexedBlockRange,
    add_to_index_checksum,
)

LOG_INDEX_FILE = "logs.db"
LOG_INDEX = "log index"
"""The name of the index in the node's `DamageLog`."""
SCHEMA = "CREATE TABLE logs (entry INTEGER PRIMARY KEY);"
LISTED_ENTRIES_SQL = "logs WHERE entry IN (SELECT value FROM json_each(?))"
"""The stored rows among those in a JSON array, for use after FROM."""
HEIGHT_BITS = 32
HEIGHT_MASK = (1 << HEIGHT_BITS) - 1
MAX_BLOCKS_PER_INDEX_BATCH = 5_000
MAX_ENTRIES_PER_INDEX_BATCH = 100_000
"""Approximate limits on the number of blocks and of index rows that one call of
`index_next_batch` processes.
"""
MAX_HEIGHTS_PER_SQL_QUERY = 64
"""Number of block heights to read from the index at a time, per address or topic."""


class LogIndex:
    """An index from log addresses and topics to block heights, stored in `logs.db` next
    to the block database.
    """

    def __init__(
        self, folder: Path, store: SqliteBlockStore, damage: DamageLog | None = None
    ) -> None:
        self._path = folder / LOG_INDEX_FILE
        self._block_store = store
        self._damage = damage or DamageLog()
        self._file_lock = Lock()
        """Keeps the file from being replaced while the scrub checks it."""
        self._is_file_damaged = False
        self.indexed_height = 0
        """The number of the last indexed block."""
        self._saved_coverage = IndexedBlockRange()
        """The coverage recorded on disk, which may end below `indexed_height`."""
        is_missing = not self._path.exists() or not self._path.stat().st_size
        if is_missing and store.indexed_height():
            self._damage.found(LOG_INDEX, "the log index is missing")
        try:
            self._open()
        except (StorageFileCorrupt, IndexOutdated) as error:
            if isinstance(error, StorageFileCorrupt):
                self._mark_damaged()
            self._recreate(error)

    def index_next_batch(self) -> bool:
        """Index the next batch of blocks, and return whether more blocks remain to be
        indexed. Raises StorageFailed.
        """
        if self._is_file_damaged:
            with self._file_lock:
                self.close()
                self._recreate("a read or write found it damaged")
        if self._index_batch() or self._is_file_damaged:
            return True
        self._damage.repaired(LOG_INDEX, "it was rebuilt from the blocks")
        return False

    def _index_batch(self) -> bool:
        head = self._block_store.head()
        first = max(self.indexed_height + 1, self._block_store.oldest)
        if head is None or first > head.height:
            return False
        last = min(head.height, first + MAX_BLOCKS_PER_INDEX_BATCH - 1)
        entries: list[int] = []
        for height in self._block_store.heights_with_transactions(first, last):
            entries += build_index_entries(
                height, self._block_store.receipts(height) or ()
            )
            if len(entries) >= MAX_ENTRIES_PER_INDEX_BATCH:
                last = height
                break
        # If the blocks had no logs, save the indexed height only once every
        # MAX_BLOCKS_PER_INDEX_BATCH blocks, so that an idle chain seldom writes to
        # disk. A pruned block cannot be checked at startup, so the saved height must
        # also stay ahead of pruning.
        is_due = last - self._saved_coverage.last_height >= MAX_BLOCKS_PER_INDEX_BATCH
        is_pruned = 0 < self._saved_coverage.last_height < self._block_store.oldest
        if (entries or is_due or is_pruned) and (
            header := self._block_store.header_at(last)
        ):
            self._write_index_rows(
                entries,
                IndexedBlockRange(last_height=last, last_block_hash=header.digest),
            )
        self.indexed_height = last
        return last < head.height

    def check_block(self, height: int, receipts: Sequence[bytes]) -> None:
        """Have the index rebuilt if it covers a block but lacks one of its entries."""
        entries = build_index_entries(height, receipts)
        with self._file_lock:
            if not entries or height > self.indexed_height:
                return
            query = f"SELECT count(*) FROM {LISTED_ENTRIES_SQL}"
            try:
                rows = self._reader.fetch_rows(query, _to_json_array(entries))
            except StorageFileCorrupt:
                rows = []
            # Pruning raises `oldest` before it removes entries.
            if rows != [(len(entries),)] and height >= self._block_store.oldest:
                self._mark_damaged()

    def remove_pruned_entries(self, entries: list[int]) -> None:
        """Delete the index rows of pruned blocks. `entries` are the rows as
        `build_index_entries` computes them. Raises StorageFailed.
        """
        if entries:
            self._write_index_rows(entries, self._saved_coverage, deletes=True)

    def candidate_heights(
        self,
        addresses: Collection[bytes],
        topics: Sequence[Collection[bytes]],
        first: int,
        last: int,
    ) -> Iterator[int]:
        """Yield the heights of the blocks from `first` to `last` that may have a
        matching log, in ascending order.

        A log matches if it comes from one of `addresses` and each of its topics is in
        the corresponding element of `topics`. An empty collection matches anything.
        """
        groups = keys_of_filter(addresses, topics)
        while (
            first <= (indexed := min(last, self.indexed_height))
            and not self._is_file_damaged
        ):
            try:
                matched_heights, searched_to = self._next_page_of_heights(
                    groups, first, indexed
                )
            except StorageFileCorrupt, EntryLost:
                self._mark_damaged()
                break
            if (
                self.indexed_height < searched_to
            ):  # The index was reset during this query.
                break
            yield from matched_heights
            first = searched_to + 1
        for start in range(first, last + 1, MAX_BLOCKS_PER_INDEX_BATCH):
            end = min(last, start + MAX_BLOCKS_PER_INDEX_BATCH - 1)
            yield from self._block_store.heights_with_transactions(start, end)

    def close(self) -> None:
        """Close the file."""
        self._exit_stack.close()

    def _next_page_of_heights(
        self, groups: list[set[int]], first: int, last: int
    ) -> tuple[list[int], int]:
        """Return the next batch of matching block heights, and the last height that was
        searched.

        Each element of `groups` holds the index keys for one condition of the log
        filter. A block matches if it is listed under a key from every group. The search
        starts with the group that has the fewest matches, and looks up only those
        blocks in the other groups. A very common address or topic therefore does not
        cost one row read per block.
        """
        pages = [self._heights_for_keys(keys, first, last) for keys in groups]
        heights, searched_to = max(pages, key=lambda page: (page[1], -len(page[0])))
        for keys, (listed, _) in zip(groups, pages, strict=True):
            if not heights <= listed:
                heights = {h for key in keys for h in self._listed_among(key, heights)}
        return sorted(heights), searched_to

    def _listed_among(self, key: int, heights: set[int]) -> Iterator[int]:
        entries: list[int] = []
        bucket_end = -1
        for height in sorted(heights):
            entry = key << HEIGHT_BITS | height
            if entry > bucket_end:
                entries, bucket_end = self._buckets.read_bucket(entry)
            if entry in entries:
                yield height

    def _heights_for_keys(
        self, keys: set[int], first: int, last: int
    ) -> tuple[set[int], int]:
        """Return the lowest block heights that the index lists under any of `keys`, and
        the last height that was searched. At most MAX_HEIGHTS_PER_SQL_QUERY heights are
        returned.
        """
        heights: set[int] = set()
        for key in keys:
            base = key << HEIGHT_BITS
            start = base | first
            while start <= base | last:
                entries, bucket_end = self._buckets.read_bucket(start)
                in_range = entries[
                    bisect_left(entries, start) : bisect_right(entries, base | last)
                ]
                heights.update([entry & HEIGHT_MASK for entry in in_range])
                if len(heights) >= MAX_HEIGHTS_PER_SQL_QUERY:
                    ordered = sorted(heights)[:MAX_HEIGHTS_PER_SQL_QUERY]
                    heights = set(ordered)
                    last = ordered[-1]
                start = bucket_end + 1
        return heights, last

    def _write_index_rows(
        self, entries: list[int], coverage: IndexedBlockRange, deletes: bool = False
    ) -> None:
        """Insert or delete index rows, and save the checksum and the coverage.

        All rows go into one SQL statement, because Python must reacquire the GIL after
        each statement. The rows are sorted so that no database page is written twice.
        """
        entries = sorted(entries)
        listed = _to_json_array(entries)
        try:
            with ExitStack() as commit, sqlite_transaction(self._writer, self._path):
                statement = "INSERT OR IGNORE INTO logs SELECT value FROM json_each(?)"
                if deletes:
                    statement = f"DELETE FROM {LISTED_ENTRIES_SQL}"
                    # Blocks may be pruned before they have been indexed.
                    query = f"SELECT json_group_array(entry) FROM {LISTED_ENTRIES_SQL}"
                    [(stored,)] = self._fetch_written_rows(query, listed)
                    entries = sorted(orjson.loads(stored))
                self._writer.execute(statement, (listed,))
                add_to_index_checksum(
                    self._writer, sum(entries) * (-1 if deletes else 1)
                )
                coverage._replace(first_height=self._block_store.oldest).save(
                    self._writer
                )
                commit.enter_context(
                    self._buckets.writing(self._fetch_written_rows, entries, deletes)
                )
        except StorageFileCorrupt:
            self._mark_damaged()
        self._saved_coverage = coverage

    def _fetch_written_rows(self, query: str, *arguments: object) -> list[Any]:
        return self._writer.execute(query, arguments).fetchall()

    def _mark_damaged(self) -> None:
        self._is_file_damaged = True
        self._damage.found(LOG_INDEX, "the log index is damaged; the node rebuilds it")

    def _open(self) -> None:
        with translate_sqlite_errors(self._path), ExitStack() as exit_stack:
            self._writer = exit_stack.enter_context(
                closing(connect_sqlite(self._path, "NORMAL"))
            )
            coverage = initialize_index_schema(
                self._writer, self._path, SCHEMA, _sum_entries
            )
            if reason := coverage.explain_mismatch_with_store(
                self._block_store.oldest, self._block_store.indexed_height_of
            ):
                raise IndexOutdated(reason)
            self._reader = exit_stack.enter_context(
                closing(SqliteReader(self._path, "NORMAL"))
            )
            self._buckets = IntegerBuckets(self._reader.fetch_rows, "logs", "entry")
            self._exit_stack = exit_stack.pop_all()
        self.indexed_height = coverage.last_height
        self._saved_coverage = coverage

    def _recreate(self, cause: object) -> None:
        self.indexed_height = 0
        discard_index(self._path, cause)
        self._open()
        self._is_file_damaged = False


def build_index_entries(height: int, receipts: Iterable[bytes]) -> list[int]:
    """Return the index rows for a block's encoded receipts."""
    return [key << HEIGHT_BITS | height for key in keys_of_receipts(receipts)]


def _sum_entries(connection: sqlite3.Connection) -> int:
    """Return the sum of index rows. Their halves are added separately, because SQLite's
    integers would overflow.
    """
    query = f"SELECT sum(entry >> {HEIGHT_BITS}), sum(entry & {HEIGHT_MASK}) FROM logs"
    keys, heights = connection.execute(query).fetchone()
    return int(((keys or 0) << HEIGHT_BITS) + (heights or 0))


def _to_json_array(numbers: list[int]) -> str:
    return orjson.dumps(numbers).decode()
