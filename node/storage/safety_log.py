"""The safety log: a durable record of the consensus messages that a validator signs.

Each record is written before the message is signed, so that the validator never signs a
conflicting message after a restart. A log belongs to one block store, validator and
chain, and a node never silently replaces it. If the log is missing or belongs to
another node, the node follows the chain without signing.

A validator never signs for an older height again, so old records can be dropped. Once
the file is large, it is rewritten at the first record of a new height (new file, fsync,
rename, fsync of the folder).

The file is a header, then checksummed records:

    header  MAGIC | identity (16) | validator (20) | genesis hash (32) | checksum (16)
    record  payload length (4) | length check (4) | payload | checksum (16)

Each BLAKE2b checksum also covers the previous checksum, starting with the header's.
Records therefore cannot be reordered, removed from the middle or copied from another
log.

A crash during an append leaves an incomplete last record. That record is dropped, which
is safe because its message was never signed. Any other invalid record is corruption.
The log is then refused, because the node could contradict a signature that it forgot.

An append, which may hold several records, counts as interrupted in two cases. Either
the file ends before the record does, or the file is all zeros from inside the record to
its end. Those zeros must cover the record's checksum or start at a sector boundary. A
complete record with a wrong checksum counts as corruption. The length has its own
check, because a flipped bit there would make the rest of the log look like an
interrupted append.
"""

import errno
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path

from chandlery.node.chain.validators import MessageCode
from chandlery.node.consensus import codec
from chandlery.node.consensus.safety import SafetyLogContents, SafetyRecord
from chandlery.node.driver.ports import DiskFull, StorageFailed
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.system import OS_FILE_SYSTEM, FileSystem

MAGIC = b"chandlery safety log 1\n"
CHECKSUM_BYTES = 16
RECORD_PREFIX_BYTES = 8
HEADER_BYTES = len(MAGIC) + 16 + 20 + 32 + CHECKSUM_BYTES
MAX_PAYLOAD_BYTES = 1_000_000
SECTOR_BYTES = 512
"""The size of a sector, which a disk writes atomically."""


class SafetyLogCorrupt(Exception):
    """The validator's record of signed messages is corrupt. The node refuses to start,
    because it could sign a conflicting message.
    """

    exit_code = 3


@dataclass(frozen=True, slots=True)
class SafetyLogOwner:
    """Identifies the owner of a safety log: the block store's random id, the
    validator's address and the chain's genesis hash. The log's header holds these
    values.
    """

    store_id: bytes
    validator_address: Address
    genesis_hash: Hash32


@dataclass(frozen=True, slots=True)
class ParsedSafetyLog:
    """The parsed content of a safety log file. `valid_length_bytes` is the size of its
    valid part. Any later bytes are left over from an interrupted append.
    """

    owner: SafetyLogOwner
    record_payloads: tuple[bytes, ...]
    last_checksum: bytes
    valid_length_bytes: int


def encode_header(binding: SafetyLogOwner) -> tuple[bytes, bytes]:
    """Return the encoded file header and its checksum. The first record's checksum is
    computed from that checksum.
    """
    body = MAGIC + binding.store_id + binding.validator_address + binding.genesis_hash
    checksum = _checksum(body)
    return body + checksum, checksum


def encode_records(payloads: Iterable[bytes], checksum: bytes) -> tuple[bytes, bytes]:
    """Encode records for appending to the log. `checksum` is that of the preceding
    record or header. Return the encoded bytes and the checksum of the last new record.
    """
    parts = []
    for payload in payloads:
        size = len(payload).to_bytes(4, "big")
        prefix = size + _length_checksum(size, checksum)
        checksum = _checksum(checksum + prefix + payload)
        parts += [prefix, payload, checksum]
    return b"".join(parts), checksum


def scan_safety_log(data: bytes, name: str) -> ParsedSafetyLog:
    """Parse and verify the content of a safety log file. Raises SafetyLogCorrupt, whose
    message includes `name` and the byte offset of the damage.
    """
    header = data[:HEADER_BYTES]
    checksum = data[HEADER_BYTES - CHECKSUM_BYTES :]
    body = header[:-CHECKSUM_BYTES]
    checksum = checksum[:CHECKSUM_BYTES]
    if len(header) < HEADER_BYTES or _checksum(body) != checksum:
        raise _corruption_error(name, 0, "its header does not check")
    offset = HEADER_BYTES
    payloads = []
    while offset < len(data):
        size = _payload_size(data, offset, checksum, name)
        end = offset + RECORD_PREFIX_BYTES + size + CHECKSUM_BYTES
        if size < 0 or end > len(data):
            break
        stored_checksum = data[end - CHECKSUM_BYTES : end]
        expected = _checksum(checksum + data[offset : end - CHECKSUM_BYTES])
        if stored_checksum != expected:
            if _is_torn_write(data, end, expected):
                break
            raise _corruption_error(name, offset, "a record does not check")
        payloads.append(data[offset + RECORD_PREFIX_BYTES : end - CHECKSUM_BYTES])
        offset = end
        checksum = stored_checksum
    return ParsedSafetyLog(_decode_log_owner(body), tuple(payloads), checksum, offset)


def _payload_size(data: bytes, offset: int, checksum: bytes, name: str) -> int:
    """Return the payload length of the record at offset `offset`. Return -1 if the
    record's length field was only partly written, as after a crash.
    """
    prefix = data[offset : offset + RECORD_PREFIX_BYTES]
    written = len(data.rstrip(b"\0"))
    if len(prefix) < RECORD_PREFIX_BYTES or written <= offset:
        return -1
    if offset < _next_sector_boundary(written) < offset + RECORD_PREFIX_BYTES:
        return -1
    size = int.from_bytes(prefix[:4], "big")
    if prefix[4:] != _length_checksum(prefix[:4], checksum) or size > MAX_PAYLOAD_BYTES:
        raise _corruption_error(name, offset, "the length of a record does not check")
    return size


def _is_torn_write(data: bytes, end: int, expected: bytes) -> bool:
    """Return whether the record that should end at `end` was only partly written."""
    written = len(data.rstrip(b"\0"))
    start = end - CHECKSUM_BYTES
    if written <= start:
        return True
    boundary = _next_sector_boundary(written)
    return boundary < end and data[start:boundary] == expected[: boundary - start]


def _next_sector_boundary(offset: int) -> int:
    """Return the first sector boundary at or after a position."""
    return -(-offset // SECTOR_BYTES) * SECTOR_BYTES


def _decode_log_owner(body: bytes) -> SafetyLogOwner:
    offset = len(MAGIC)
    return SafetyLogOwner(
        body[offset : offset + 16],
        Address(body[offset + 16 : offset + 36]),
        Hash32(body[offset + 36 : offset + 68]),
    )


def _checksum(data: bytes) -> bytes:
    return blake2b(data, digest_size=CHECKSUM_BYTES).digest()


def _length_checksum(size: bytes, checksum: bytes) -> bytes:
    return blake2b(size + checksum, digest_size=4).digest()


def _corruption_error(name: str, offset: int, problem: str) -> SafetyLogCorrupt:
    return SafetyLogCorrupt(
        f"{name} is damaged at byte {offset}: {problem}. The node does not start, "
        "because it "
        "could contradict what it signed; check the disk, then let it sign again from "
        "a safe height with `chandlery recover`"
    )


COMPACTION_THRESHOLD_BYTES = 256_000
SIGNED_MESSAGE_RECORD_TAG = b"\x01"
SIGNING_BAN_RECORD_TAG = b"\x02"


class FileSafetyLog:
    """A validator's record of signed consensus messages, kept in one append-only file.
    It implements the `SafetyLog` interface.
    """

    def __init__(
        self,
        path: Path,
        owner: SafetyLogOwner,
        files: FileSystem = OS_FILE_SYSTEM,
        compact_bytes: int = COMPACTION_THRESHOLD_BYTES,
    ) -> None:
        """Open the log at `path`, and remove any incomplete record that a crash left at
        its end.

        If the file is missing or belongs to another node, nothing is changed, and
        `load` reports that the validator cannot sign. Once the file exceeds
        `compact_bytes`, a later append drops the records of older heights. Raises
        SafetyLogCorrupt.
        """
        self._path = path
        self._compaction_threshold_bytes = compact_bytes
        self._owner = owner
        self._file_system = files
        self._file_descriptor: int | None = None
        self._safety_state = SafetyLogContents(can_sign=False)
        parsed_log = self._read_and_parse_file()
        self.signing_refusal_reason = self._signing_refusal_reason(parsed_log)
        if parsed_log is None or self.signing_refusal_reason:
            return
        with _OsErrorTranslator(path):
            self._file_descriptor = files.open(path, os.O_RDWR)
            files.truncate(self._file_descriptor, parsed_log.valid_length_bytes)
            files.sync(self._file_descriptor)
        self._file_size_bytes = parsed_log.valid_length_bytes
        self._last_checksum = parsed_log.last_checksum
        self._safety_state = decode_safety_state(parsed_log.record_payloads)

    @classmethod
    def create(
        cls, path: Path, binding: SafetyLogOwner, files: FileSystem = OS_FILE_SYSTEM
    ) -> None:
        """Create an empty log, durably; an existing one is never replaced."""
        header, _ = encode_header(binding)
        try:
            file = files.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        except FileExistsError:
            raise StorageFailed(f"{path} exists already and is not replaced") from None
        with _OsErrorTranslator(path):
            _write_all_at_offset(files, file, header, 0)
            files.sync(file)
            files.close(file)
            files.sync_folder(path.parent)

    def load(self) -> SafetyLogContents:
        """Return what the validator has signed. The result's `can_sign` is False if the
        log is missing or belongs to another node.
        """
        return self._safety_state

    def append(self, records: Sequence[SafetyRecord]) -> None:
        """Durably append records. Raises StorageFailed, or DiskFull if nothing was
        appended and the call can be retried.
        """
        if not records:
            return
        payloads = [
            SIGNED_MESSAGE_RECORD_TAG + codec.encode_safety_record(record)
            for record in records
        ]
        newest_records = [
            r for r in self._safety_state.records if r.height == records[-1].height
        ]
        new_records = [r for r in records if r.height == records[-1].height]
        if (
            self._file_descriptor is not None
            and self._file_size_bytes > self._compaction_threshold_bytes
            and not newest_records
        ):
            self._rewrite(
                [
                    encode_signing_ban(self._safety_state.signs_only_above_height),
                    *payloads,
                ]
            )
        else:
            self._append_payloads(payloads)
        self._safety_state = SafetyLogContents(
            (*newest_records, *new_records), self._safety_state.signs_only_above_height
        )

    def forbid_signing(self, height: int) -> None:
        """Durably forbid signing for this height or below."""
        if height > self._safety_state.signs_only_above_height:
            self._append_payloads([encode_signing_ban(height)])
            self._safety_state = SafetyLogContents(self._safety_state.records, height)

    def clear_prepared_block(self, height: int) -> None:
        """Let the validator vote for a different block at `height`, by forgetting the
        block that it had prepared (voted to commit).

        Call this when the chain is restarted after too many validator keys were lost.
        The prepared block can then no longer be finalized. The records of signed
        messages are kept, so the validator still cannot contradict those messages.
        """
        signed = [r for r in self._safety_state.records if r.height == height]
        if not signed:
            return
        stripped_records = [replace(record, prepared=None) for record in signed]
        code = MessageCode.ROUND_CHANGE
        round_ = max(r.round for r in signed) + 1
        stripped_records.append(SafetyRecord(height, round_, code, None, None))
        records = [
            SIGNED_MESSAGE_RECORD_TAG + codec.encode_safety_record(record)
            for record in stripped_records
        ]
        self._rewrite(
            [encode_signing_ban(self._safety_state.signs_only_above_height), *records]
        )
        self._safety_state = SafetyLogContents(
            tuple(stripped_records), self._safety_state.signs_only_above_height
        )

    def close(self) -> None:
        """Release the file."""
        if self._file_descriptor is not None:
            self._file_system.close(self._file_descriptor)
            self._file_descriptor = None

    def _read_and_parse_file(self) -> ParsedSafetyLog | None:
        try:
            data = self._file_system.read(self._path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StorageFailed(f"{self._path}: {error}") from error
        return scan_safety_log(data, str(self._path))

    def _signing_refusal_reason(self, parsed_log: ParsedSafetyLog | None) -> str:
        """Return why the node must not sign with this log, or "" if it may."""
        if parsed_log is None:
            return f"{self._path} is missing"
        if parsed_log.owner != self._owner:
            return f"{self._path} belongs to another node, validator or network"
        return ""

    def _append_payloads(self, payloads: Sequence[bytes]) -> None:
        if self._file_descriptor is None:
            raise StorageFailed(
                f"{self.signing_refusal_reason or 'the safety log is closed'}"
            )
        data, checksum = encode_records(payloads, self._last_checksum)
        with _OsErrorTranslator(self._path):
            try:
                _write_all_at_offset(
                    self._file_system,
                    self._file_descriptor,
                    data,
                    self._file_size_bytes,
                )
            except OSError:
                # Remove the partly written data, so that the append can be retried once
                # the disk has space.
                self._file_system.truncate(self._file_descriptor, self._file_size_bytes)
                raise
        with _OsErrorTranslator(self._path, may_be_full=False):
            try:
                self._file_system.sync(self._file_descriptor)
            except OSError:
                self.signing_refusal_reason = f"an fsync of {self._path} failed before"
                self.close()
                raise
        self._file_size_bytes += len(data)
        self._last_checksum = checksum

    def _rewrite(self, payloads: Sequence[bytes]) -> None:
        header, checksum = encode_header(self._owner)
        data, checksum = encode_records(payloads, checksum)
        temp_path = self._path.with_name(self._path.name + ".new")
        files = self._file_system
        with _OsErrorTranslator(temp_path):
            file = files.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
            try:
                _write_all_at_offset(files, file, header + data, 0)
            except OSError:
                files.close(file)
                files.remove(temp_path)
                raise
        with _OsErrorTranslator(temp_path, may_be_full=False):
            files.sync(file)
            files.replace(temp_path, self._path)
            files.sync_folder(self._path.parent)
        if self._file_descriptor is not None:
            files.close(self._file_descriptor)
        self._file_descriptor = file
        self._last_checksum = checksum
        self._file_size_bytes = len(header) + len(data)


def decode_safety_state(payloads: Sequence[bytes]) -> SafetyLogContents:
    """Decode the record payloads of a safety log.

    The result holds two things: the messages that the validator signed at the newest
    height, and a height limit. The validator must not sign at or below that limit.
    """
    sign_above = 0
    records = list[SafetyRecord]()
    for payload in payloads:
        kind = payload[:1]
        content = payload[1:]
        if kind == SIGNING_BAN_RECORD_TAG:
            sign_above = max(sign_above, int.from_bytes(content, "big"))
        else:
            records.append(codec.decode_safety_record(content))
    newest = max((record.height for record in records), default=0)
    records = [record for record in records if record.height == newest]
    return SafetyLogContents(tuple(records), sign_above)


def encode_signing_ban(height: int) -> bytes:
    """Return the payload of a log record that forbids signing at `height` and below."""
    return SIGNING_BAN_RECORD_TAG + height.to_bytes(8, "big")


def _write_all_at_offset(
    files: FileSystem, file: int, data: bytes, offset: int
) -> None:
    view = memoryview(data)
    while view:
        written = files.pwrite(file, view, offset)
        view = view[written:]
        offset = offset + written


class _OsErrorTranslator:
    """A context manager that converts OSError into a storage error: DiskFull if the
    disk is full and the write can be retried, otherwise StorageFailed.
    """

    def __init__(self, path: Path, may_be_full: bool = True) -> None:
        self._path = path
        self._is_disk_full_retryable = may_be_full

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        if not isinstance(error, OSError):
            return
        if self._is_disk_full_retryable and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"no room on the disk for {self._path}") from error
        raise StorageFailed(
            f"{self._path}: {error}; what reached the disk is unknown, so the node "
            "stops: check the disk, then start it again"
        ) from error
