"""The block store as a node reads it: every read returns true data or raises.

    store = CheckedBlockStore(directory / "blocks", genesis, damage)

Nothing is stored for the checks, because the chain covers its own data. A header must
have the block's hash, transactions must have the header's root, a certificate must have
the signatures of a quorum, and receipts must pass the checksum of their compressed
form. `check_block` also compares the receipts with their root. A height between
`oldest` and the head must exist, and `node.storage.bucket_checksums` verifies that an
unknown hash was never stored.

A failed check is entered in the `DamageLog` and raises StorageFileCorrupt. Its message
goes to clients, so it names no path. `node.repair.blocks` acts on the log's entries.
"""

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.node.chain.binding import validate_body
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    find_validators_for_block,
    validate_certificate,
    validators_after_chain_restart,
)
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import Evidence
from chandlery.node.damage import MAX_UNREPAIRED_PARTS, DamageLog
from chandlery.node.driver.heads import BlockAndReceipts, FinalBlock
from chandlery.node.driver.ports import StoredBlock
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.block_store import (
    APPEND_BLOCK_SQL,
    PREIMAGE_BATCH_SIZE,
    SET_META_SQL,
    SqliteBlockStore,
    StorageFileCorrupt,
    check_database_structure,
    connect_sqlite,
    decompress_block,
    decompress_header,
    decompress_receipts,
    sqlite_transaction,
    wrong_network_error,
)
from chandlery.node.storage.bucket_checksums import HASH_BYTES, EntryLost, HashBuckets

# These are the kinds of damage that the store enters in the `DamageLog`.
BLOCK = "block"
"""One block with its certificate, its receipts and the validator set that it names."""
DATABASE = "block database"
"""The structure of `blocks.db`, or a part of it that peers cannot supply."""
PRUNED_HISTORY = "data of pruned blocks"
"""The preimages and the few blocks that a node keeps below its oldest block."""
TRANSACTION_INDEX = "transaction index"
PREPARED_BLOCK = "prepared block"

DECODING_ERRORS = (ValueError, TypeError, zlib.error)
"""The errors that checking a damaged row can raise. Its values may have any type."""
LOST_HISTORY_KEY = "lost_history"
"""The row of the table `meta` that exists while data of pruned blocks is lost."""
MAX_FLIPPED_BITS_IN_STORE_ID = 8
"""Two random ids of 128 bits never differ this little."""
MAX_CERTIFICATE_BYTES_PER_READ = 128 * 65
"""Limits the signatures that one read for a peer verifies on the event loop."""
HAS_ALL_ROWS_SQL = """
SELECT count(rowid) = (SELECT count(*) FROM {table} WHERE digest >= x'')
FROM {table} NOT INDEXED
"""
"""Compares a table with its index of hashes, because either may lose a row."""
INDEXED_HEIGHTS_SQL = "FROM blocks WHERE digest >= x'' AND +height BETWEEN ?1 AND ?2"
"""The heights in a range, as the index of block hashes lists them."""
UNINDEXED_HEIGHTS_SQL = f"""
WITH RECURSIVE expected (height) AS (
    SELECT ?1 UNION ALL SELECT height + 1 FROM expected WHERE height < ?2
)
SELECT height FROM expected EXCEPT SELECT height {INDEXED_HEIGHTS_SQL}
LIMIT {MAX_UNREPAIRED_PARTS}
"""


class BlockDamaged(StorageFileCorrupt):
    """The block at `height` is damaged or missing."""

    def __init__(self, message: str, height: int) -> None:
        super().__init__(message)
        self.height = height


class TransactionIndexDamaged(StorageFileCorrupt):
    """The transaction index is damaged, but the blocks may be intact."""


class CheckedBlockStore(SqliteBlockStore):
    """A block store that verifies what it reads. It opens even if its newest block is
    damaged, so that the block can be replaced.
    """

    def __init__(
        self,
        folder: Path,
        genesis: Genesis,
        damage: DamageLog | None = None,
        logged_id: bytes | None = None,
    ) -> None:
        """Open the store of this chain. `logged_id` is its id according to the safety
        log. Raises StorageFailed.
        """
        self.genesis = genesis
        self.damage = damage or DamageLog()
        self._signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._signature_verifier = Secp256k1Verifier()
        self._known_validator_sets = {genesis.validators.digest: genesis.validators}
        """The validator sets that passed their check. There is one per change."""
        super().__init__(folder)
        with ExitStack() as on_error:
            on_error.callback(self.close)
            self._check_metadata(logged_id)
            self._check_all_blocks_indexed()
            self._block_hashes = HashBuckets(self._fetch_rows, "blocks", "digest")
            self._preimage_hashes = HashBuckets(self._fetch_rows, "preimages", "digest")
            has_all_preimages = self._has_all_rows("preimages")
            on_error.pop_all()
        if self._transaction_index.was_lost and self._head:
            self.transaction_index_error()
        if not has_all_preimages or self._fetch_row(
            "SELECT 1 FROM meta WHERE key = ?", LOST_HISTORY_KEY
        ):
            self.pruned_history_error()
        else:
            self.damage.repaired(PRUNED_HISTORY, "it came with a peer's snapshot")

    def mark_history_lost(self) -> None:
        """Remember across restarts that data of pruned blocks is damaged. A restore
        builds a new store, which lacks the mark. Raises StorageFailed.
        """
        with sqlite_transaction(self._writer, self._path):
            self._writer.execute(SET_META_SQL, (LOST_HISTORY_KEY, 1))

    def _check_metadata(self, logged_id: bytes | None) -> None:
        difference = int.from_bytes(self.identity) ^ int.from_bytes(
            logged_id or self.identity
        )
        if 0 < difference.bit_count() <= MAX_FLIPPED_BITS_IN_STORE_ID:
            raise self._database_error("its id is not the one in the safety log")
        if self.genesis_hash != self.genesis.digest:
            if self._block_one_header.find(self.genesis.digest) < 0:
                raise wrong_network_error(
                    self._path.parent, self.genesis_hash, self.genesis.digest
                )
            raise self._database_error("its genesis hash is not block 1's parent")
        newest = self._head.height if self._head else 1
        if not 1 <= self.blocks_deleted_below_height <= self.oldest <= newest:
            raise self._database_error("the height of its oldest block is impossible")

    def _check_all_blocks_indexed(self) -> None:
        bounds = self.oldest, self.newest_height
        count = self._fetch_rows(f"SELECT count(*) {INDEXED_HEIGHTS_SQL}", *bounds)
        if count != [(self.newest_height - self.oldest + 1,)]:
            for (height,) in self._fetch_rows(UNINDEXED_HEIGHTS_SQL, *bounds):
                if not self.is_row_missing(height):
                    raise self._database_error("its index of block hashes is wrong")
                self._record(BLOCK, f"block {height} is missing", height)

    def _has_all_rows(self, table: str) -> bool:
        return self._fetch_rows(HAS_ALL_ROWS_SQL.format(table=table)) == [(1,)]

    def append(self, final: FinalBlock) -> None:
        with self._block_hashes.writing([final.header.digest]):
            super().append(final)

    def delete_pruned_blocks(self, heights: Sequence[int], deleted_below: int) -> None:
        with self._block_hashes.writing(removed=self._stored_hashes(heights)):
            super().delete_pruned_blocks(heights, deleted_below)

    def add_preimages(self, values: Iterable[bytes]) -> None:
        by_hash = {keccak256(value): value for value in values}
        is_stored = super().preimage
        added = [digest for digest in by_hash if is_stored(digest) is None]
        with self._preimage_hashes.writing(added):
            super().add_preimages(by_hash[digest] for digest in added)

    def _stored_hashes(self, heights: Sequence[int]) -> list[bytes]:
        listed = ", ".join(map(str, heights))
        rows = self._fetch_rows(f"SELECT digest FROM blocks WHERE height IN ({listed})")
        return [h for (h,) in rows if isinstance(h, bytes) and len(h) == HASH_BYTES]

    def _load_head(self) -> StoredBlock | None:
        row = self._fetch_row(
            "SELECT height, digest, certificate FROM blocks "
            "ORDER BY height DESC LIMIT 1"
        )
        if row is None:
            return None
        height, digest, certificate = row
        with suppress(*DECODING_ERRORS):
            if CommitCertificate.decode(certificate).height != height:
                raise self._database_error("its newest block has a false height")
        # An empty `block` marks a head that is read and checked on first use.
        return StoredBlock(height, digest, b"", b"")

    def head(self) -> StoredBlock | None:
        head = self._head
        return self.block_at(head.height) if head and not head.block else head

    @property
    def newest_height(self) -> int:
        """The height of the newest block, even if that block is damaged."""
        return self._head.height if self._head else 0

    def block_at(self, height: int) -> StoredBlock | None:
        head = self._head
        if head and head.height == height and head.block:
            return head
        final = self._read_final_block(height)
        if final is None:
            return None
        digest = final.header.digest
        return StoredBlock(height, digest, final.encoded_block, final.certificate)

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        """Return consecutive blocks for a peer. The list ends before a damaged one, and
        is shorter with many validators.
        """
        stored_blocks: list[StoredBlock] = []
        size = certificate_bytes = 0
        with suppress(StorageFileCorrupt):
            for height in range(first, first + count):
                if height < self.oldest or size > max_bytes:
                    break
                if (stored := self.block_at(height)) is None:
                    break
                size += len(stored.block) + len(stored.certificate)
                stored_blocks.append(stored)
                certificate_bytes += len(stored.certificate)
                if certificate_bytes >= MAX_CERTIFICATE_BYTES_PER_READ:
                    break
        return stored_blocks

    def header_at(self, height: int) -> Header | None:
        row = self._fetch_block_row(height, "digest, header")
        if row is None:
            return None
        try:
            header = Header.decode(decompress_header(row[1], self._block_one_header))
            _validate_header(header, height, row[0])
        except DECODING_ERRORS as error:
            raise self._block_error(height, error) from error
        return header

    def newest_header_at_or_below(self, height: int) -> Header | None:
        if height >= self.oldest:
            return self.header_at(min(height, self.newest_height))
        if self.damage.is_damaged(PRUNED_HISTORY):
            raise self.pruned_history_error()
        query = "SELECT max(height) FROM blocks WHERE height <= ?"
        [(stored_height,)] = self._fetch_rows(query, height)
        return self.header_at(stored_height or min(height, 1))

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        query = "SELECT height FROM blocks WHERE height BETWEEN ? AND ?"
        headers = (self.header_at(h) for (h,) in self._fetch_rows(query, first, last))
        return [(header.number, header.logs_bloom) for header in headers if header]

    def block_and_receipts(self, height: int) -> BlockAndReceipts | None:
        """Return a decoded block with its receipts, or None if it is not stored. This
        skips the certificate, whose check costs more than that of a small block.
        """
        row = self._fetch_block_row(height, "digest, header, block, receipts")
        if row is None:
            return None
        try:
            block, _ = self._decode_block(height, *row[:3])
            validate_body(block, root_of=ordered_trie_root)
            return BlockAndReceipts(block, self._decode_receipts(block.header, row[3]))
        except DECODING_ERRORS as error:
            raise self._block_error(height, error) from error

    def _read_receipts(self, height: int) -> tuple[bytes, ...] | None:
        header = self.header_at(height)
        row = self._fetch_block_row(height, "receipts")
        if header is None or row is None:
            return None
        try:
            return self._decode_receipts(header, row[0])
        except DECODING_ERRORS as error:
            raise self._block_error(height, error) from error

    def heights_with_transactions(self, first: int, last: int) -> list[int]:
        expected = range(max(first, self.oldest), min(last, self.newest_height) + 1)
        query = (
            "SELECT count(*), total(height) FROM blocks WHERE height BETWEEN ? AND ?"
        )
        if self._fetch_rows(query, expected.start, expected.stop - 1) != [
            (len(expected), sum(expected))
        ]:
            for height in expected:
                self.header_at(height)  # This raises at the missing block.
        return super().heights_with_transactions(first, last)

    def height_of(self, digest: Hash32) -> int | None:
        try:
            search = partial(self.indexed_height_of, digest)
            height = self._block_hashes.find(digest, search)
        except EntryLost as error:
            raise self._database_error("its index of block hashes is wrong") from error
        query = "SELECT height, digest FROM blocks WHERE digest"
        for row in self._rows_at_or_next_to(query, digest):
            stored = self._fetch_row(
                "SELECT digest FROM blocks WHERE height = ?", row[0]
            )
            is_pruned = stored is None and row[0] in range(2, self.oldest)
            if stored != row[1:] and not is_pruned:
                raise self._database_error("its index of block hashes is wrong")
        # An unknown hash may be that of a block whose row is lost.
        if height is None and (damaged := self.damage.damaged_heights(BLOCK)):
            raise self._block_error(damaged[0], "it awaits repair")
        return height

    def validators_by_hash(self, digest: Hash32) -> ValidatorSet | None:
        """Return the validator set with this hash, unless it is unknown or damaged."""
        if known := self._known_validator_sets.get(digest):
            return known
        with suppress(*DECODING_ERRORS):
            validators = super().validators_by_hash(digest)
            if validators is not None and validators.digest == digest:
                self._known_validator_sets[digest] = validators
                return validators
        return None

    def validators_after(self, header: Header) -> ValidatorSet | None:
        """Return the validators that sign the next block, if their set is stored."""
        return validators_after_chain_restart(
            self.genesis.chain_restarts, header.number, header.digest
        ) or self.validators_by_hash(Hash32(header.extra_data))

    def preimage(self, digest: Hash32) -> bytes | None:
        try:
            self._preimage_hashes.find(digest, partial(super().preimage, digest))
        except EntryLost as error:
            raise self.pruned_history_error() from error
        query = "SELECT digest, value FROM preimages WHERE digest"
        values = dict(self._rows_at_or_next_to(query, digest))
        if not all(map(is_hash_of, values, values.values())) or (
            digest not in values and self.damage.is_damaged(PRUNED_HISTORY)
        ):
            raise self.pruned_history_error()
        return values.get(digest)

    def body(self, digest: Hash32) -> bytes | None:
        """Return a prepared block. A damaged one counts as missing, so that the node
        fetches it from a peer before it votes for it again.
        """
        height = self._prepared_block_heights_by_hash.get(digest)
        if height is None:
            return None
        query = "SELECT block FROM bodies WHERE digest = ?"
        rows = self._fetch_rows(query, digest)
        for (encoded,) in rows:
            with suppress(*DECODING_ERRORS):
                block = Block.decode(encoded)
                _validate_header(block.header, height, digest)
                validate_body(block, encoded, root_of=ordered_trie_root)
                return bytes(encoded)
        if rows:
            self._prepared_block_heights_by_hash.pop(digest, None)
            self.damage.found(
                PREPARED_BLOCK, f"prepared block {height} is damaged", height
            )
            self.damage.repaired(
                PREPARED_BLOCK,
                "it was dropped, and comes from a peer if it is needed",
                height,
            )
        return None

    def evidence(self) -> Iterator[Evidence]:
        rows = self._fetch_rows("SELECT digest, content FROM evidence ORDER BY rowid")
        if not all(is_hash_of(*row) for row in rows):
            raise self._database_error("evidence of double signing fails its check")
        return (codec.decode_evidence(content) for _, content in rows)

    def transaction_location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return where the index places a transaction. A caller that finds another
        transaction there raises `transaction_index_error`.
        """
        try:
            location = super().transaction_location(transaction_hash)
        except StorageFileCorrupt as error:
            raise self.transaction_index_error() from error
        if location is None and self.damage.is_damaged(TRANSACTION_INDEX):
            raise self.transaction_index_error()
        # A damaged record header changes the types of its values.
        if location and not all(type(n) is int and n >= 0 for n in location):
            raise self.transaction_index_error()
        return location

    def flush(self) -> None:
        try:
            super().flush()
        except StorageFileCorrupt as error:
            raise self.transaction_index_error() from error

    def unindex_transactions(self, hashes: Sequence[Hash32]) -> None:
        try:
            super().unindex_transactions(hashes)
        except StorageFileCorrupt as error:
            raise self.transaction_index_error() from error

    def transaction_index_error(self) -> StorageFileCorrupt:
        """Record that the transaction index is damaged, and return the error."""
        problem = "the transaction index is damaged"
        return TransactionIndexDamaged(self._record(TRANSACTION_INDEX, problem))

    # The scrub and the repair use the following methods.

    def check_block(self, height: int) -> FinalBlock | None:
        """Read and verify all that is stored about a block, bypassing the caches.
        Return None if the block is pruned.
        """
        final = self._read_final_block(height, with_receipts=True)
        if (
            final is not None
            and self.height_of(final.header.digest) != height
            and height >= self.oldest
        ):
            raise self._database_error("its index of block hashes lacks a block")
        return final

    def check_transactions_indexed(self, block: Block) -> None:
        """Raise if the transaction index covers a block but lacks an entry of it."""
        height = block.header.number
        try:
            is_intact = height > self.indexed_height() or (
                self._transaction_index.has_entries(height, block.transaction_hashes())
            )
        except StorageFileCorrupt:
            is_intact = False
        if not is_intact and height >= self.oldest:
            raise self.transaction_index_error()

    def stored_height_below(self, height: int) -> int:
        """Return the next lower height that must be stored, or 0 after block 1."""
        if height > self.oldest or height <= 2:
            return height - 1
        query = "SELECT max(height) FROM blocks WHERE height < ?"
        [(lower,)] = self._fetch_rows(query, height)
        return max(1, min(lower or 1, height - 1))

    def check_other_tables(self) -> Iterator[None]:
        """Verify all that is not a final block, and yield after each bounded step."""
        self.evidence()
        if not self._has_all_rows("evidence"):
            raise self._database_error("its index of evidence is wrong")
        for digest in list(self._prepared_block_heights_by_hash):
            self.body(Hash32(digest))
            yield
        # A set whose row is damaged is then found missing by the blocks that name it.
        self._known_validator_sets = {
            self.genesis.validators.digest: self.genesis.validators
        }
        query = (
            "SELECT digest, value FROM preimages WHERE digest > ? ORDER BY 1 LIMIT ?"
        )
        after = b""
        while rows := self._fetch_rows(query, after, PREIMAGE_BATCH_SIZE):
            if not all(is_hash_of(*row) for row in rows):
                raise self.pruned_history_error()
            after = rows[-1][0]
            yield

    def check_structure(self) -> None:
        """Run SQLite's own check, which reads the whole file."""
        with closing(connect_sqlite(self._path, "FULL")) as connection:
            try:
                check_database_structure(connection, self._path)
            except StorageFileCorrupt as error:
                raise self._database_error(
                    "it fails SQLite's integrity check"
                ) from error

    def is_row_missing(self, height: int) -> bool:
        """Return whether the database has no row for a block."""
        return not self._fetch_rows("SELECT 1 FROM blocks WHERE height = ?", height)

    def salvage_receipts(self, header: Header) -> tuple[bytes, ...] | None:
        """Return the stored receipts of a damaged block if they have its root."""
        query = "SELECT receipts FROM blocks WHERE height = ?"
        for (stored,) in self._fetch_rows(query, header.number):
            with suppress(*DECODING_ERRORS):
                receipts = decompress_receipts(stored)
                if ordered_trie_root(receipts) == header.receipts_root:
                    return receipts
        return None

    def validate_finality(
        self, header: Header, certificate: bytes, next_validators: ValidatorSet
    ) -> None:
        """Raise ValueError unless the validators after the preceding stored block have
        certified this header. Raises StorageFileCorrupt if that block is damaged.

        `next_validators` is the set that the header names. It stands in for a set that
        the store has lost, if the preceding block names it too.
        """
        query = "SELECT max(height) FROM blocks WHERE height < ?"
        [(lower,)] = self._fetch_rows(query, header.number)
        if header.number > self.oldest:
            lower = header.number - 1
        parent = self.header_at(lower or 0) or self.genesis.header
        validators = self.validators_after(parent)
        if validators is None and next_validators.digest == parent.extra_data:
            validators = next_validators
        if validators is None:
            raise self._block_error(parent.number, "its validator set is missing")
        if parent.number == header.number - 1 and parent.digest != header.parent_hash:
            raise ValueError("it does not follow its parent")
        signers = find_validators_for_block(
            self.genesis.chain_restarts, parent.number, header.number, validators
        )
        self._validate_certificate(header, certificate, signers)

    def replace_block(self, final: FinalBlock) -> None:
        """Write a verified block over a damaged or missing one. Like `append`, this
        must not overlap with another write. Raises StorageFailed.
        """
        height, validators = final.header.number, final.validators
        if self.blocks_deleted_below_height > height > 1 and self.is_row_missing(
            height
        ):
            return  # It has been pruned meanwhile.
        removed = self._stored_hashes([height])
        try:
            with (
                self._block_hashes.writing([final.header.digest], removed),
                sqlite_transaction(self._writer, self._path),
            ):
                self._writer.execute("DELETE FROM blocks WHERE height = ?", (height,))
                self._writer.execute(APPEND_BLOCK_SQL, self._block_row(final))
                self._writer.execute(
                    "INSERT OR REPLACE INTO validator_sets VALUES (?, ?)",
                    (validators.digest, b"".join(validators.addresses)),
                )
        except StorageFileCorrupt as error:
            raise self._database_error(error.__cause__) from error
        if height == 1:
            self._block_one_header = final.header.encoded
        self._read_receipts_cached.cache_clear()

    def _read_final_block(
        self, height: int, with_receipts: bool = False
    ) -> FinalBlock | None:
        columns = "digest, header, block, certificate"
        row = self._fetch_block_row(
            height, f"{columns}, receipts" if with_receipts else columns
        )
        if row is None:
            return None
        try:
            block, encoded = self._decode_block(height, *row[:3])
            validate_body(block, encoded, root_of=ordered_trie_root)
            header = block.header
            receipts = (
                self._decode_receipts(header, row[4], with_root=True)
                if with_receipts
                else ()
            )
            if (
                with_receipts
                and decompress_header(row[1], self._block_one_header) != header.encoded
            ):
                raise ValueError("the two copies of its header differ")
            validators = self.validators_after(header)
            if validators is None:
                raise ValueError("its validator set is missing")
            try:
                # Most blocks keep the validator set, which saves reading the parent.
                self._validate_certificate(header, row[3], validators)
            except CertificateError:
                self.validate_finality(header, row[3], validators)
        except DECODING_ERRORS as error:
            raise self._block_error(height, error) from error
        return FinalBlock(block, receipts, validators, (), encoded, row[3])

    def _decode_block(
        self, height: int, digest: bytes, header: bytes, body: bytes
    ) -> tuple[Block, bytes]:
        _, encoded = decompress_block(header, body, self._block_one_header)
        block = Block.decode(encoded)
        _validate_header(block.header, height, digest)
        return block, encoded

    def _decode_receipts(
        self, header: Header, stored: bytes, with_root: bool = False
    ) -> tuple[bytes, ...]:
        receipts = decompress_receipts(stored)
        if bool(receipts) == (header.receipts_root == EMPTY_TRIE_ROOT):
            raise ValueError("its receipts are missing")
        with_root = with_root or self.damage.is_damaged(BLOCK, header.number)
        if with_root and ordered_trie_root(receipts) != header.receipts_root:
            raise ValueError("the receipts are not those of its header")
        return receipts

    def _validate_certificate(
        self, header: Header, encoded: bytes, signers: ValidatorSet
    ) -> None:
        certificate = CommitCertificate.decode(encoded)
        if (certificate.height, certificate.digest) != (header.number, header.digest):
            raise ValueError("the certificate is of another block")
        validate_certificate(
            certificate, signers, self._signing_domain, self._signature_verifier
        )

    def _fetch_block_row(self, height: int, columns: str) -> tuple[Any, ...] | None:
        if not 1 <= height <= self.newest_height:
            return None
        row = self._fetch_row(f"SELECT {columns} FROM blocks WHERE height = ?", height)
        if row is None and (height >= self.oldest or height == 1):
            raise self._block_error(height, "it is missing")
        return row

    def _rows_at_or_next_to(self, query: str, digest: Hash32) -> list[tuple[Any, ...]]:
        """Return the row with a digest, or else its two neighbours in the index.
        `query` ends with "WHERE digest".

        A damaged key leads a B-tree search astray, but the search then ends next to
        that key. The neighbours therefore reveal it, even if it was already damaged
        when the buckets' checksums were computed.
        """
        return self._fetch_rows(f"{query} = ?", digest) or [
            *self._fetch_rows(f"{query} < ? ORDER BY digest DESC LIMIT 1", digest),
            *self._fetch_rows(f"{query} > ? ORDER BY digest LIMIT 1", digest),
        ]

    def _fetch_rows(self, query: str, *arguments: object) -> list[tuple[Any, ...]]:
        try:
            return super()._fetch_rows(query, *arguments)
        except StorageFileCorrupt as error:
            raise self._database_error(error.__cause__) from error

    def _block_error(self, height: int, reason: object) -> StorageFileCorrupt:
        if height > 1:
            # Every header is compressed relative to block 1's, which may be the cause.
            self.header_at(1)
        problem = f"block {height} is damaged ({reason})"
        return BlockDamaged(self._record(BLOCK, problem, height), height)

    def _database_error(self, reason: object) -> StorageFileCorrupt:
        problem = f"the block database is damaged ({reason})"
        return StorageFileCorrupt(self._record(DATABASE, problem))

    def pruned_history_error(self) -> StorageFileCorrupt:
        """Record that data of pruned blocks is damaged, and return the error."""
        problem = "the data that is kept of pruned blocks is damaged"
        return StorageFileCorrupt(self._record(PRUNED_HISTORY, problem))

    def _record(self, kind: str, problem: str, height: int | None = None) -> str:
        """Enter damage in the log, and return the message for a client."""
        if not self.damage.is_damaged(kind, height):
            self.damage.found(kind, problem, height)
        return f"{problem}; ask another node, or retry once this one has repaired it"


def _validate_header(header: Header, height: int, digest: bytes) -> None:
    if (header.number, header.digest) != (height, digest):
        raise ValueError("its header does not have its hash")


def is_hash_of(digest: object, value: object) -> bool:
    """Return whether a stored value has its stored hash."""
    return isinstance(value, bytes) and keccak256(value) == digest
