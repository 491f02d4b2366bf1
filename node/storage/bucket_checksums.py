"""Verifies that what an index does not list was never stored.

A row that is found can be checked against its hash, but a row that a damaged page has
lost leaves nothing to check. The keys of an index are therefore divided into buckets of
neighbouring keys, and each bucket's checksum is kept in memory. A reader concludes that
a key is absent only from a whole bucket that has its checksum.

The checksums are computed when the file is opened, and then follow its one writer.
Readers never wait: during a write, they accept the checksums from before and after it.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import orjson

from chandlery.node.damage import DataDamaged
from chandlery.node.storage.index_coverage import INDEX_CHECKSUM_MODULUS

FetchRows = Callable[..., list[tuple[Any, ...]]]
"""Returns the rows of an SQL query, given the query and its arguments."""
FoundT = TypeVar("FoundT")

HASH_BYTES = 32
HASH_BUCKET_COUNT = 1 << 16
"""A hash belongs to the bucket of its first two bytes."""
MAX_INTEGER = 2**63 - 1
INTEGERS_PER_BUCKET = 64
"""A bucket is split when it has grown to twice this size."""
BUCKETS_PER_PAGE = 256
"""A page is split when it has grown to twice this size."""
INTEGERS_PER_READ = 256 * INTEGERS_PER_BUCKET


class EntryLost(DataDamaged):
    """A bucket does not have its checksum, or a search misses one of its keys."""


class HashBuckets:
    """The checksums of an indexed column of hashes."""

    def __init__(self, fetch_rows: FetchRows, table: str, column: str) -> None:
        self._fetch_rows = fetch_rows
        # Before version 3.37, group_concat cuts off a blob at its first zero byte.
        self._query = (
            f"SELECT group_concat(hex({column}), '') FROM {table} "
            f"WHERE {column} BETWEEN ? AND ?"
        )
        self._checksums = array("Q", bytes(8 * HASH_BUCKET_COUNT))
        self._checksums_after_write: dict[int, int] = {}
        """This is replaced by a new object when a write begins and when it ends."""
        for first_byte in map(int.to_bytes, range(256)):
            self._add_sorted(self._read(first_byte))

    def find(self, key: bytes, search: Callable[[], FoundT | None]) -> FoundT | None:
        """Return the result of a search for `key`, which is None only if the key is
        truly absent. Raises EntryLost.
        """
        found = search()
        if found is None and self._has(key):
            found = search()  # The key may have been added since the first search.
            if found is None and self._has(key):
                raise EntryLost
        return found

    @contextmanager
    def writing(
        self, added: Iterable[bytes] = (), removed: Iterable[bytes] = ()
    ) -> Iterator[None]:
        """Enclose the commit that adds and removes exactly these keys."""
        checksums, changed = self._checksums, dict[int, int]()
        for sign, keys in ((1, added), (-1, removed)):
            for key in keys:
                bucket = key[0] << 8 | key[1]
                before = changed.get(bucket, checksums[bucket])
                after = before + sign * (int.from_bytes(key) + 1)
                changed[bucket] = after % INDEX_CHECKSUM_MODULUS
        self._checksums_after_write = changed
        try:
            yield
            for bucket, checksum in changed.items():
                checksums[bucket] = checksum
        finally:
            self._checksums_after_write = {}

    def _has(self, key: bytes) -> bool:
        bucket = int.from_bytes(key[:2])
        while True:
            after_write = self._checksums_after_write
            expected = self._checksums[bucket], after_write.get(bucket)
            joined = self._read(key[:2])
            if _hashes_checksum(joined) in expected:
                return key in joined and key in split_hashes(joined)
            if after_write is self._checksums_after_write:
                raise EntryLost

    def _read(self, prefix: bytes) -> bytes:
        last = prefix.ljust(HASH_BYTES, b"\xff")
        [(joined,)] = self._fetch_rows(self._query, prefix, last)
        return bytes.fromhex(joined or "")

    def _add_sorted(self, joined: bytes) -> None:
        def bucket_at(offset: int) -> int:
            return int.from_bytes(joined[offset : offset + 2])

        offsets = range(0, len(joined), HASH_BYTES)
        while offsets:
            bucket = bucket_at(offsets[0])
            count = bisect_right(offsets, bucket, 1, key=bucket_at)
            hashes = joined[offsets[0] : offsets[0] + count * HASH_BYTES]
            self._checksums[bucket] = _hashes_checksum(hashes)
            offsets = offsets[count:]


def split_hashes(joined: bytes) -> list[bytes]:
    """Return the hashes in their concatenation."""
    return [joined[at : at + HASH_BYTES] for at in range(0, len(joined), HASH_BYTES)]


def _hashes_checksum(joined: bytes) -> int:
    return (int.from_bytes(joined) + len(joined) // HASH_BYTES) % INDEX_CHECKSUM_MODULUS


class _Bucket(NamedTuple):
    """The keys from `first` up to the next bucket's."""

    first: int
    checksum: int
    size: int


class _Position(NamedTuple):
    page: int
    offset: int


class _BucketTable:
    """A list of buckets in ascending order, stored compactly.

    The list is divided into pages that never change, so copies of it share them. A
    write therefore copies only the pages that it touches, however long the chain is.
    """

    def __init__(self, other: _BucketTable | None = None) -> None:
        self._pages: list[list[array[int]]] = (
            other._pages.copy() if other else [[array("q", [0])] * 3]
        )
        """Each page has one column for each field of `_Bucket`."""
        self._page_firsts: list[int] = other._page_firsts.copy() if other else [0]

    def __getitem__(self, position: _Position) -> _Bucket:
        page, offset = position
        firsts, checksums, sizes = self._pages[page]
        return _Bucket(firsts[offset], checksums[offset], sizes[offset])

    def locate(self, key: int) -> tuple[_Position, int]:
        """Return where a key's bucket is, and the last key that belongs there."""
        page = bisect_right(self._page_firsts, key, 1) - 1
        firsts = self._pages[page][0]
        end = bisect_right(firsts, key, 1)
        following = firsts[end : end + 1] or self._page_firsts[page + 1 : page + 2]
        return _Position(page, end - 1), following[0] - 1 if following else MAX_INTEGER

    def replace(self, position: _Position, buckets: Sequence[_Bucket]) -> None:
        """Put any number of buckets in the place of one."""
        page, offset = position
        columns = [column[:] for column in self._pages[page]]
        for at, column in enumerate(columns):
            column[offset : offset + 1] = array("q", [bucket[at] for bucket in buckets])
        count = len(columns[0])
        pages = [columns] if count else []
        if count >= 2 * BUCKETS_PER_PAGE:
            pages = [
                [column[start : start + BUCKETS_PER_PAGE] for column in columns]
                for start in range(0, count, BUCKETS_PER_PAGE)
            ]
        self._pages[page : page + 1] = pages
        self._page_firsts[page : page + 1] = [firsts[0] for firsts, _, _ in pages]


class IntegerBuckets:
    """The checksums of a table whose rows are non-negative integers. These cluster, so
    the buckets' bounds follow the data.
    """

    def __init__(self, fetch_rows: FetchRows, table: str, column: str) -> None:
        self._fetch_rows = fetch_rows
        self._query = (
            f"SELECT json_group_array({column}) FROM (SELECT {column} FROM {table} "
            f"WHERE {column} BETWEEN ? AND ? ORDER BY 1 LIMIT ?)"
        )
        buckets, first = _BucketTable(), 0
        while keys := self._read(fetch_rows, first, MAX_INTEGER, INTEGERS_PER_READ):
            position, _ = buckets.locate(MAX_INTEGER)
            last_bucket = [buckets[position]] if first else []
            buckets.replace(position, last_bucket + _split(first, keys))
            if not first <= keys[-1] < MAX_INTEGER:
                break
            first = keys[-1] + 1
        self._versions: tuple[_BucketTable, ...] = (buckets,)

    def read_bucket(self, key: int) -> tuple[list[int], int]:
        """Return the stored keys of the bucket to which `key` belongs, and the last key
        that would belong there. Raises EntryLost.
        """
        while True:
            versions = self._versions
            for buckets in versions:
                position, last = buckets.locate(key)
                keys = self._read(self._fetch_rows, buckets[position].first, last)
                if _has_checksum(keys, buckets[position]):
                    return keys, last
            if versions is self._versions:
                raise EntryLost

    @contextmanager
    def writing(
        self, fetch_written_rows: FetchRows, keys: list[int], are_removed: bool
    ) -> Iterator[None]:
        """Enclose the commit that adds or removes exactly these sorted keys.
        `fetch_written_rows` already sees that change. Raises EntryLost.
        """
        [before] = self._versions
        after, sign, start = _BucketTable(before), -1 if are_removed else 1, 0
        while start < len(keys):
            position, last = after.locate(keys[start])
            end = bisect_right(keys, last, start)
            first, checksum, size = after[position]
            checksum = (checksum + sign * sum(keys[start:end])) % INDEX_CHECKSUM_MODULUS
            bucket = _Bucket(first, checksum, size + sign * (end - start))
            replacements = [bucket] if bucket.size or not first else []
            if bucket.size >= 2 * INTEGERS_PER_BUCKET:
                stored = self._read(fetch_written_rows, first, last)
                if not _has_checksum(stored, bucket):
                    raise EntryLost
                replacements = _split(first, stored)
            after.replace(position, replacements)
            start = end
        self._versions = before, after
        try:
            yield
        except BaseException:
            self._versions = (before,)
            raise
        self._versions = (after,)

    def _read(
        self, fetch_rows: FetchRows, first: int, last: int, limit: int = MAX_INTEGER
    ) -> list[int]:
        [(listed,)] = fetch_rows(self._query, first, last, limit)
        keys: list[int] = orjson.loads(listed)
        return keys


def _has_checksum(keys: list[int], bucket: _Bucket) -> bool:
    checksum = sum(keys) % INDEX_CHECKSUM_MODULUS
    return (checksum, len(keys)) == (bucket.checksum, bucket.size)


def _split(first: int, keys: list[int]) -> list[_Bucket]:
    """Divide sorted keys into buckets, of which the first begins at `first`."""
    buckets = []
    for start in range(0, len(keys), INTEGERS_PER_BUCKET):
        part = keys[start : start + INTEGERS_PER_BUCKET]
        checksum = sum(part) % INDEX_CHECKSUM_MODULUS
        buckets.append(_Bucket(part[0] if start else first, checksum, len(part)))
    return buckets
