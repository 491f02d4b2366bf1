"""The file format of snapshots.

    file    MAGIC | file length (8) | SHA-256 of all frames (32) | frame...
    frame   length (4) | zlib(RLP [kind, content])

The first frame is the manifest. Chunks of the account state follow, then batches of
blocks in ascending order, and then the preimages of omitted blocks. The state is the
one after the last block. Format 2 added the preimages, and the node's files in the
manifest.

The length and the checksum detect only accidental damage. To detect forgery,
`node.repair.restore` verifies the whole content against the genesis file.
"""

import hashlib
import os
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeAlias

from isal import isal_zlib

from chandlery.common.durable_files import PRIVATE_MODE, open_durably
from chandlery.common.ethereum import rlp
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.primitives.types import Hash32

FORMAT_NAME = b"chandlery snapshot "
MAGIC = FORMAT_NAME + b"2\n"
SUPPORTED_MAGIC_HEADERS = (FORMAT_NAME + b"1\n", MAGIC)
HEADER_BYTES = len(MAGIC) + 8 + 32
MAX_FRAME_BYTES = 1 << 30
"""Maximum size of one frame of a snapshot file, before and after decompression. It is
large because a block is never split across frames.
"""
COMPRESSION_LEVEL = 1
MANIFEST_FRAME = b"manifest"
ACCOUNT_STATE_FRAME = b"state"
BLOCKS_FRAME = b"blocks"
PREIMAGES_FRAME = b"preimages"


class SnapshotInvalid(Exception):
    """The snapshot file cannot be used. The message gives the cause."""

    exit_code = 1


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    """The header record of a snapshot. It holds the chain's genesis hash, and the
    height and hash of the block at which the snapshot was taken.
    """

    genesis_hash: Hash32
    height: int
    block_hash: Hash32
    packed_node_files: bytes = field(default=b"", repr=False, compare=False)
    """The node's own files, as `node.networks.node_files` packs them, if any."""


class AccountStateChunk(NamedTuple):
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


class PreimageChunk(NamedTuple):
    """Logged data that outlives its block (`node.storage.preimages`)."""

    preimages: Sequence[bytes]


SnapshotChunk: TypeAlias = AccountStateChunk | PreimageChunk | list[BlockRecord]


def write_snapshot(
    path: Path,
    manifest: SnapshotManifest,
    parts: Iterable[SnapshotChunk],
    is_secret: bool = False,
) -> None:
    """Write a snapshot durably. An existing file is replaced only by a complete one. A
    secret file is readable only by its owner.
    """
    checksum = hashlib.sha256()
    with open_durably(path, PRIVATE_MODE if is_secret else None) as file:
        if not file.seekable():
            raise StorageFailed(f"{path} is a pipe or a terminal: name a file")
        file.write(bytes(HEADER_BYTES))
        for frame in encode_snapshot_frames(manifest, parts):
            checksum.update(frame)
            file.write(frame)
        length = file.tell()
        file.seek(0)
        file.write(MAGIC + length.to_bytes(8, "big") + checksum.digest())


@contextmanager
def receive_snapshot_frames(path: Path) -> Iterator[Callable[[bytes], None]]:
    """Yield a function that appends pieces of encoded frames to a temporary file. The
    file is a snapshot once the context exits, but is not flushed to disk.
    """
    checksum = hashlib.sha256()
    with path.open("wb") as file:

        def append(data: bytes) -> None:
            checksum.update(data)
            file.write(data)

        file.write(bytes(HEADER_BYTES))
        yield append
        length = file.tell()
        file.seek(0)
        file.write(MAGIC + length.to_bytes(8, "big") + checksum.digest())


def encode_snapshot_frames(
    manifest: SnapshotManifest, chunks: Iterable[SnapshotChunk]
) -> Iterator[bytes]:
    """Yield the frames that follow the header of a snapshot file."""
    height = rlp.from_int(manifest.height)
    yield _encode_frame(
        MANIFEST_FRAME,
        [
            manifest.genesis_hash,
            height,
            manifest.block_hash,
            manifest.packed_node_files,
        ],
    )
    for chunk in chunks:
        if isinstance(chunk, AccountStateChunk):
            yield _encode_frame(ACCOUNT_STATE_FRAME, list(chunk))
        elif isinstance(chunk, PreimageChunk):
            yield _encode_frame(PREIMAGES_FRAME, list(chunk.preimages))
        else:
            yield _encode_frame(BLOCKS_FRAME, [list(record) for record in chunk])


def _encode_frame(kind: bytes, content: rlp.RlpItem) -> bytes:
    compressed = isal_zlib.compress(rlp.encode([kind, content]), COMPRESSION_LEVEL)
    return len(compressed).to_bytes(4, "big") + compressed


class SnapshotReader:
    """Reads a snapshot file. The constructor verifies the file's length and checksum,
    and raises SnapshotInvalid if either is wrong.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._file_size_bytes = self._verify_checksum()
        kind, content = self._read_frame()
        try:
            if kind != MANIFEST_FRAME:
                raise rlp.RlpError("the manifest is missing")
            count = 3 if len(rlp.require_list(content)) == 3 else 4
            genesis, height, digest, *files = rlp.require_list(content, count)
            self.manifest = SnapshotManifest(
                Hash32(rlp.require_bytes(genesis, 32)),
                rlp.to_int(height, 8),
                Hash32(rlp.require_bytes(digest, 32)),
                rlp.require_bytes(files[0]) if files else b"",
            )
        except rlp.RlpError as error:
            raise _malformed_snapshot_error(error) from error

    @property
    def percent_read(self) -> int:
        """The percentage of the file that has been read."""
        return 100 * self._file.tell() // self._file_size_bytes

    def read_chunks(self) -> Iterator[SnapshotChunk]:
        """Yield the snapshot's state chunks, block batches and preimages in file order.
        Raises SnapshotInvalid.
        """
        while self._file.tell() < self._file_size_bytes:
            try:
                yield _decode_chunk(*self._read_frame())
            except rlp.RlpError as error:
                raise _malformed_snapshot_error(error) from error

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
        while data := self._file.read(1 << 20):
            checksum.update(data)
        if size != length or checksum.digest() != header[-32:]:
            raise SnapshotInvalid("it is altered or damaged: the checksum is wrong")
        self._file.seek(HEADER_BYTES)
        return length

    def _read_frame(self) -> tuple[rlp.DecodedItem, rlp.DecodedItem]:
        size = int.from_bytes(self._file.read(4), "big")
        compressed = self._file.read(min(size, MAX_FRAME_BYTES, self._file_size_bytes))
        decompressor = zlib.decompressobj()
        try:
            decompressed = decompressor.decompress(compressed, MAX_FRAME_BYTES)
            kind, content = rlp.require_list(rlp.decode(decompressed), 2)
        except (zlib.error, rlp.RlpError) as error:
            raise _malformed_snapshot_error(error) from error
        return kind, content


def read_manifest(path: Path) -> SnapshotManifest:
    """Return the manifest of a snapshot file. Raises SnapshotInvalid."""
    try:
        with path.open("rb") as file:
            return SnapshotReader(file).manifest
    except SnapshotInvalid as error:
        raise SnapshotInvalid(f"the snapshot {path} is refused: {error}") from error


def _decode_chunk(kind: rlp.DecodedItem, content: rlp.DecodedItem) -> SnapshotChunk:
    if kind == ACCOUNT_STATE_FRAME:
        accounts, codes = rlp.require_list(content, 2)
        return AccountStateChunk(
            rlp.require_bytes(accounts), _decode_byte_strings(codes)
        )
    if kind == PREIMAGES_FRAME:
        return PreimageChunk(_decode_byte_strings(content))
    if kind != BLOCKS_FRAME:
        raise rlp.RlpError("a frame is of an unknown kind")
    return [_decode_block_record(item) for item in rlp.require_list(content)]


def _decode_block_record(item: rlp.DecodedItem) -> BlockRecord:
    block, certificate, receipts, validators = rlp.require_list(item, 4)
    return BlockRecord(
        rlp.require_bytes(block),
        rlp.require_bytes(certificate),
        _decode_byte_strings(receipts),
        rlp.require_bytes(validators),
    )


def _decode_byte_strings(items: rlp.DecodedItem) -> list[bytes]:
    return [rlp.require_bytes(item) for item in rlp.require_list(items)]


def _malformed_snapshot_error(cause: object) -> SnapshotInvalid:
    return SnapshotInvalid(f"it is malformed: {cause}")
