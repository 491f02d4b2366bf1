"""Records which blocks an index was built from and a checksum of its entries, so that
it can be checked at startup.

An index is a separate file. After a restore or a partial copy it may be ahead of the
block store, describe other blocks at the same heights, or lack older blocks.
"""

from collections.abc import Callable
from sqlite3 import Connection, OperationalError
from typing import NamedTuple

from chandlery.node.primitives.types import ZERO_HASH, Hash32

INDEXED_BLOCK_RANGE_SCHEMA = """
CREATE TABLE coverage (first INTEGER NOT NULL, last INTEGER NOT NULL, digest BLOB);
INSERT INTO coverage VALUES (1, 0, zeroblob(32));
"""
INDEX_CHECKSUM_SCHEMA = """
CREATE TABLE checksum (value INTEGER NOT NULL);
INSERT INTO checksum VALUES ({});
"""
INDEX_CHECKSUM_MODULUS = (2**64 - 1) // 3
"""An index's checksum is the sum of its entries, so it can be updated without reading
them. This modulus fits SQLite's integers and divides 2**256 - 1. Concatenated hashes
therefore have the same remainder as their sum, in any order.
"""


def add_to_index_checksum(connection: Connection, amount: int) -> None:
    """Update the checksum, in the transaction that changes the index's entries."""
    (checksum,) = connection.execute("SELECT value FROM checksum").fetchone()
    checksum = (checksum + amount) % INDEX_CHECKSUM_MODULUS
    connection.execute("UPDATE checksum SET value = ?", (checksum,))


class IndexedBlockRange(NamedTuple):
    """The first and last height that an index covers, and the last block's hash."""

    first_height: int = 1
    last_height: int = 0
    last_block_hash: Hash32 = ZERO_HASH

    @classmethod
    def load(cls, connection: Connection) -> IndexedBlockRange:
        """Read an index's coverage. Raises sqlite3.Error."""
        query = "SELECT first, last, digest FROM coverage"
        match connection.execute(query).fetchall():
            case [(int(first), int(last), bytes(digest))]:
                return cls(first, last, Hash32(digest))
        raise OperationalError("the range of indexed blocks is damaged")

    def save(self, connection: Connection) -> None:
        """Write the coverage, in the transaction that changes the index's entries."""
        connection.execute("UPDATE coverage SET first = ?, last = ?, digest = ?", self)

    def explain_mismatch_with_store(
        self, oldest: int, height_of: Callable[[Hash32], int | None]
    ) -> str:
        """Return why the index does not match a block store, or "" if it does.

        One hash is enough, because it commits to all earlier blocks.
        """
        if self.last_height and height_of(self.last_block_hash) != self.last_height:
            return f"its block {self.last_height} is not in the block store"
        if self.first_height > oldest:
            return f"it lacks the blocks before {self.first_height}"
        return ""
