"""Files that preserve accepted transactions and peer addresses across restarts."""

import logging
import os
import struct
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.common.durable_files import write_durably
from chandlery.node.chain.validators import SignatureVerifier, SigningDomain
from chandlery.node.damage import DamageLog
from chandlery.node.gossip.records import NodeRecord, decode_record
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32

POOL_JOURNAL_FILE = "pool.journal"
POOL_JOURNAL = "pool journal"
"""The name of the journal in the node's `DamageLog`."""
DAMAGED_JOURNAL_PROBLEM = (
    f"{POOL_JOURNAL_FILE} has damaged records; a client must send their pending "
    "transactions again, unless a peer has them"
)
COMPACTION_THRESHOLD_BYTES = 1_000_000
TX_ACCEPTED_RECORD_TAG = b"+"
TX_REMOVED_RECORD_TAG = b"-"
_RECORD_HEADER = struct.Struct(">II")
_CHECKSUM_SEEDS_BY_RECORD_KIND = {
    kind: zlib.crc32(kind) for kind in (TX_ACCEPTED_RECORD_TAG, TX_REMOVED_RECORD_TAG)
}

log = logging.getLogger(__name__)


class TxPoolJournalFile:
    """A journal file of the pending transactions that this node accepted from clients,
    so that they survive even a restart of all nodes.

    It implements `node.driver.ports.PoolJournal`.

    Each record consists of its length, its CRC-32, a kind and the content. The content
    is a raw transaction, or the hash of one that left the pool. Reading skips a damaged
    record, and a last one that a crash has left half-written. The file is rewritten
    when most of it is obsolete. Its size therefore stays within
    COMPACTION_THRESHOLD_BYTES plus twice the size of the pending transactions.

    Writes are not fsynced, because that would delay the fsyncs that consensus waits
    for. A killed process loses nothing, but a power failure may lose the last seconds.
    """

    def __init__(self, path: Path, damage: DamageLog | None = None) -> None:
        self._path = path
        self._damage = damage or DamageLog()
        self._pending_transactions: dict[Hash32, bytes] = {}
        """Accepted transactions that are still in the pool."""
        self._pending_tx_record_bytes = 0
        self._write_buffer: deque[bytes] = deque()
        # The journal's file descriptor, or None. If it is None, the next write replaces
        # the whole file instead of appending.
        self._file_descriptor: int | None = None
        self._file_size_bytes = 0

    def load(self) -> list[bytes]:
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return []
        except OSError as error:
            log.error(
                "%s cannot be read, so its pending transactions are lost: %s",
                *_error_filename_and_reason(error),
            )
            return []
        records, is_damaged = _decode_records(data)
        for kind, content in records:
            if kind == TX_ACCEPTED_RECORD_TAG:
                self._track_transaction(keccak256(content), content)
            else:
                self._untrack_transaction(Hash32(content))
        if is_damaged:
            self._damage.found(POOL_JOURNAL, DAMAGED_JOURNAL_PROBLEM)
            self.write()
            self._damage.repaired(POOL_JOURNAL, "its intact records were kept")
        return list(self._pending_transactions.values())

    @property
    def has_unwritten_changes(self) -> bool:
        return bool(self._write_buffer)

    def add(self, accepted: Mapping[Hash32, bytes]) -> None:
        for tx_hash, raw in accepted.items():
            if tx_hash not in self._pending_transactions:
                self._track_transaction(tx_hash, raw)
                self._write_buffer.extend(_encode_record(TX_ACCEPTED_RECORD_TAG, raw))

    def remove(self, hashes: Iterable[Hash32]) -> None:
        for tx_hash in hashes:
            # Most of these transactions were never written to the journal. The journal
            # holds only transactions that clients submitted directly to this node.
            if tx_hash in self._pending_transactions:
                self._untrack_transaction(tx_hash)
                self._write_buffer.extend(
                    _encode_record(TX_REMOVED_RECORD_TAG, tx_hash)
                )

    def write(self) -> None:
        """Write the buffered records to the journal file.

        A disk error is logged and not raised, so that clients' transactions are still
        accepted. After an error, the next call rewrites the whole file.
        """
        parts = []
        while self._write_buffer:
            parts.append(self._write_buffer.popleft())
        data = b"".join(parts)
        try:
            if self._file_descriptor is None or self._needs_compaction(len(data)):
                self._rewrite_journal_file()
            else:
                _write_all(self._file_descriptor, data)
                self._file_size_bytes += len(data)
        except OSError as error:
            self._close_file_descriptor()
            log.error(
                "%s: accepted transactions may not survive a restart: %s",
                *_error_filename_and_reason(error),
            )

    def close(self) -> None:
        """Write the remaining records and close the file."""
        if self._write_buffer:
            self.write()
        self._close_file_descriptor()

    def _needs_compaction(self, added_bytes: int) -> bool:
        """Return whether the file should be rewritten instead of appended to."""
        obsolete_bytes = (
            self._file_size_bytes + added_bytes - self._pending_tx_record_bytes
        )
        return (
            self._file_descriptor is None
            or obsolete_bytes
            > COMPACTION_THRESHOLD_BYTES + self._pending_tx_record_bytes
        )

    def _track_transaction(self, tx_hash: Hash32, raw: bytes) -> None:
        self._pending_transactions[tx_hash] = raw
        self._pending_tx_record_bytes += _RECORD_HEADER.size + 1 + len(raw)

    def _untrack_transaction(self, tx_hash: Hash32) -> None:
        raw = self._pending_transactions.pop(tx_hash, None)
        if raw is not None:
            self._pending_tx_record_bytes -= _RECORD_HEADER.size + 1 + len(raw)

    def _rewrite_journal_file(self) -> None:
        """Replace the file atomically with one that holds only the pending
        transactions.
        """
        self._close_file_descriptor()
        pending_txs = list(self._pending_transactions.values())
        data = b"".join(
            part
            for raw in pending_txs
            for part in _encode_record(TX_ACCEPTED_RECORD_TAG, raw)
        )
        temp_path = self._path.with_name(self._path.name + ".new")
        fd = os.open(
            temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600
        )
        try:
            _write_all(fd, data)
            os.replace(temp_path, self._path)
        except OSError:
            os.close(fd)
            raise
        self._file_descriptor, self._file_size_bytes = fd, len(data)

    def _close_file_descriptor(self) -> None:
        if self._file_descriptor is not None:
            os.close(self._file_descriptor)
            self._file_descriptor = None


def _encode_record(kind: bytes, content: bytes) -> tuple[bytes, bytes]:
    """Return a journal record's header and content as two byte strings. They are not
    concatenated here, to avoid copying the content.
    """
    checksum = zlib.crc32(content, _CHECKSUM_SEEDS_BY_RECORD_KIND[kind])
    return _RECORD_HEADER.pack(len(content) + 1, checksum) + kind, content


def _decode_records(data: bytes) -> tuple[list[tuple[bytes, bytes]], bool]:
    """Return the (kind, content) of each intact record, and whether anything but an
    unfinished last record was skipped.
    """
    records = []
    offset = intact_end = 0
    is_damaged = False
    while (start := offset + _RECORD_HEADER.size) < len(data):
        length, checksum = _RECORD_HEADER.unpack_from(data, offset)
        is_complete = 0 < length <= len(data) - start
        if (
            is_complete
            and data[start : start + 1] in _CHECKSUM_SEEDS_BY_RECORD_KIND
            and zlib.crc32(body := data[start : start + length]) == checksum
        ):
            records.append((body[:1], body[1:]))
            is_damaged |= offset > intact_end
            offset = intact_end = start + length
        else:
            is_damaged |= is_complete and offset == intact_end
            offset += 1
    return records, is_damaged


def check_journal(path: Path, damage: DamageLog) -> None:
    """Enter a journal with damaged records in `damage`."""
    if path.exists() and _decode_records(path.read_bytes())[1]:
        damage.found(POOL_JOURNAL, DAMAGED_JOURNAL_PROBLEM)


def _write_all(fd: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def _error_filename_and_reason(error: OSError) -> tuple[object, object]:
    return error.filename or POOL_JOURNAL_FILE, error.strerror or error


KNOWN_NODES_FILE = "known_nodes"
MAX_KNOWN_NODES_FILE_BYTES = 4 * 1024 * 1024


class KnownNodesFile:
    """A file that stores the network addresses of other nodes. After a restart, the
    node uses the file to find peers whose address has changed.

    This class implements `node.driver.ports.AddressRecordStore`. Each line holds one
    address record in hex, followed by a readable comment. Damaged lines are skipped,
    because peers send the records again.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / KNOWN_NODES_FILE

    def load(
        self, domain: SigningDomain, verifier: SignatureVerifier
    ) -> list[NodeRecord]:
        """Return the saved records that are validly signed for this chain."""
        if not self._path.exists():
            return []
        try:
            lines = read_text(self._path, MAX_KNOWN_NODES_FILE_BYTES).splitlines()
        except UnreadableInputError as error:
            log.warning("%s; the file will be rewritten", error)
            return []
        records = []
        for line in lines:
            try:
                record = decode_record(bytes.fromhex(line.partition("#")[0]))
            except ValueError:
                continue
            if record.has_valid_signature(domain, verifier):
                records.append(record)
        return records

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Replace the file durably, which waits for the disk."""
        lines = (
            f"{r.encode().hex()} # 0x{r.address.hex()} {r.location}" for r in records
        )
        try:
            write_durably(self._path, "".join(f"{line}\n" for line in lines))
        except OSError as error:
            log.warning("%s cannot be written: %s", self._path, error.strerror)
