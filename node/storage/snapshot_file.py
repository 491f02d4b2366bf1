"""The file format of snapshots.

    file    MAGIC | file length (8) | SHA-256 of all frames (32) | frame...
    frame   length (4) | zlib(RLP [kind, content])

The first frame is the manifest. Chunks of the account state follow, then batches of
blocks in ascending order, and then the preimages of omitted blocks. The state is the
one after the last block. Format 2 added the preimages, and the node's files in the
manifest.

The length and the checksum detect only accidental damage. To detect forgery,
`node.app.restore` verifies the whole content against the genesis file.
"""

import fcntl
import hashlib
import os
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeAlias

from isal import isal_zlib

from chandlery.common.ethereum import rlp
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.system import OS_FILE_SYSTEM

FORMAT_NAME = b"chandlery snapshot "
MAGIC = FORMAT_NAME + b"2\n"
SUPPORTED_MAGIC_HEADERS = (FORMAT_NAME + b"1\n", MAGIC)
HEADER_BYTES = len(MAGIC) + 8 + 32
MAX_FRAME_BYTES = 1 << 30
"""Maximum size of one frame of a snapshot file, before and after decompression. It is
large because a block is never split across frames.
"""
COMPRESSION_LEVEL = 1
MANIFEST_FRAME, STATE_FRAME, BLOCKS_FRAME = b"manifest", b"state", b"blocks"
PREIMAGES_FRAME = b"preimages"


class SnapshotInvalid(Exception):
    """The snapshot file cannot be used. The message gives the cause."""

    exit_code = 1


@dataclass(frozen=True, slots=True)
class Manifest:
    """The header record of a snapshot. It holds the chain's genesis hash, and the
    height and hash of the block at which the snapshot was taken.
    """

    genesis_hash: Hash32
    height: int
    digest: Hash32
    packed_node_files: bytes = field(default=b"", repr=False, compare=False)
    """The node's own files, as `node.networks.node_files` packs them, if any."""


class StatePart(NamedTuple):
    """One chunk of the account state in a snapshot, in the format of
    `node.execution.chunks`.
    """

    accounts: bytes
    codes: Sequence[bytes]


class BlockRecord(NamedTuple):
    """One encoded block in a snapshot, with its commit certificate and receipts.
    `validators` holds the concatenated addresses of the validators that sign the next
    block.
    """

    block: bytes
    certificate: bytes
    receipts: Sequence[bytes]
    validators: bytes


class PreimagePart(NamedTuple):
    """Logged data that outlives its block (`node.storage.preimages`)."""

    values: Sequence[bytes]


SnapshotPart: TypeAlias = StatePart | PreimagePart | list[BlockRecord]


def write_snapshot(
    path: Path,
    manifest: Manifest,
    parts: Iterable[SnapshotPart],
    is_secret: bool = False,
) -> None:
    """Write a snapshot durably. An existing file is replaced only by a complete one. A
    secret file is readable only by its owner.
    """
    mode = 0o600 if is_secret else 0o666
    partial = path.with_name(f"{path.name}.partial")
    checksum = hashlib.sha256()
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StorageFailed(f"another process is writing {path}") from None
        try:
            file.truncate()  # Discard data that a killed process may have left.
            if is_secret:
                os.fchmod(file.fileno(), mode)
            file.write(bytes(HEADER_BYTES))
            for frame in _encode_frames(manifest, parts):
                checksum.update(frame)
                file.write(frame)
            length = file.tell()
            file.seek(0)
            file.write(MAGIC + length.to_bytes(8, "big") + checksum.digest())
            file.flush()
            OS_FILE_SYSTEM.sync(file.fileno())
        except BaseException:
            partial.unlink()
            raise
        partial.replace(path)
    OS_FILE_SYSTEM.sync_folder(path.parent)


def _encode_frames(
    manifest: Manifest, parts: Iterable[SnapshotPart]
) -> Iterator[bytes]:
    height = rlp.from_int(manifest.height)
    yield _encode_frame(
        MANIFEST_FRAME,
        [manifest.genesis_hash, height, manifest.digest, manifest.packed_node_files],
    )
    for part in parts:
        if isinstance(part, StatePart):
            yield _encode_frame(STATE_FRAME, list(part))
        elif isinstance(part, PreimagePart):
            yield _encode_frame(PREIMAGES_FRAME, list(part.values))
        else:
            yield _encode_frame(BLOCKS_FRAME, [list(record) for record in part])


def _encode_frame(kind: bytes, content: rlp.RlpItem) -> bytes:
    packed = isal_zlib.compress(rlp.encode([kind, content]), COMPRESSION_LEVEL)
    return len(packed).to_bytes(4, "big") + packed


class SnapshotReader:
    """Reads a snapshot file. The constructor verifies the file's length and checksum,
    and raises SnapshotInvalid if either is wrong.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._length = self._verify_checksum()
        kind, content = self._read_frame()
        try:
            if kind != MANIFEST_FRAME:
                raise rlp.RlpError("the manifest is missing")
            count = 3 if len(rlp.to_list(content)) == 3 else 4
            genesis, height, digest, *files = rlp.to_list(content, count)
            self.manifest = Manifest(
                Hash32(rlp.to_bytes(genesis, 32)),
                rlp.to_int(height, 8),
                Hash32(rlp.to_bytes(digest, 32)),
                rlp.to_bytes(files[0]) if files else b"",
            )
        except rlp.RlpError as error:
            raise _malformed_error(error) from error

    @property
    def percent_read(self) -> int:
        """The percentage of the file that has been read."""
        return 100 * self._file.tell() // self._length

    def parts(self) -> Iterator[SnapshotPart]:
        """Yield the snapshot's state chunks and block batches in file order. Raises
        SnapshotInvalid.
        """
        while self._file.tell() < self._length:
            try:
                yield _decode_part(*self._read_frame())
            except rlp.RlpError as error:
                raise _malformed_error(error) from error

    def _verify_checksum(self) -> int:
        header = self._file.read(HEADER_BYTES)
        if not any(
            magic.startswith(header[: len(magic)]) for magic in SUPPORTED_MAGIC_HEADERS
        ):
            if header.startswith(FORMAT_NAME):
                raise SnapshotInvalid("its format is unknown; upgrade chandlery")
            raise SnapshotInvalid("it is not a chandlery snapshot")
        length = int.from_bytes(header[len(MAGIC) : -32], "big")
        size = self._file.seek(0, os.SEEK_END)
        if size < max(length, HEADER_BYTES):
            raise SnapshotInvalid(f"it is truncated after {size:,} bytes")
        self._file.seek(HEADER_BYTES)
        checksum = hashlib.sha256()
        while piece := self._file.read(1 << 20):
            checksum.update(piece)
        if size != length or checksum.digest() != header[-32:]:
            raise SnapshotInvalid("it is altered or damaged: the checksum is wrong")
        self._file.seek(HEADER_BYTES)
        return length

    def _read_frame(self) -> tuple[rlp.DecodedItem, rlp.DecodedItem]:
        size = int.from_bytes(self._file.read(4), "big")
        packed = self._file.read(min(size, MAX_FRAME_BYTES, self._length))
        unpacker = zlib.decompressobj()
        try:
            decompressed = unpacker.decompress(packed, MAX_FRAME_BYTES)
            kind, content = rlp.to_list(rlp.decode(decompressed), 2)
        except (zlib.error, rlp.RlpError) as error:
            raise _malformed_error(error) from error
        return kind, content


def read_manifest(path: Path) -> Manifest:
    """Return the manifest of a snapshot file. Raises SnapshotInvalid."""
    try:
        with path.open("rb") as file:
            return SnapshotReader(file).manifest
    except SnapshotInvalid as error:
        raise SnapshotInvalid(f"the snapshot {path} is refused: {error}") from error


def _decode_part(kind: rlp.DecodedItem, content: rlp.DecodedItem) -> SnapshotPart:
    if kind == STATE_FRAME:
        accounts, codes = rlp.to_list(content, 2)
        return StatePart(rlp.to_bytes(accounts), _decode_byte_strings(codes))
    if kind == PREIMAGES_FRAME:
        return PreimagePart(_decode_byte_strings(content))
    if kind != BLOCKS_FRAME:
        raise rlp.RlpError("a frame is of an unknown kind")
    return [_decode_block_record(item) for item in rlp.to_list(content)]


def _decode_block_record(item: rlp.DecodedItem) -> BlockRecord:
    block, certificate, receipts, validators = rlp.to_list(item, 4)
    return BlockRecord(
        rlp.to_bytes(block),
        rlp.to_bytes(certificate),
        _decode_byte_strings(receipts),
        rlp.to_bytes(validators),
    )


def _decode_byte_strings(items: rlp.DecodedItem) -> list[bytes]:
    return [rlp.to_bytes(item) for item in rlp.to_list(items)]


def _malformed_error(cause: object) -> SnapshotInvalid:
    return SnapshotInvalid(f"it is malformed: {cause}")
