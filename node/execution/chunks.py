"""The format in which an executor exports or imports the account state, in chunks.

    chunk = view.export(EXPORT_START_CURSOR, TRIE_LEAVES_PER_CHUNK)
    importer.add(chunk.encoded_accounts, chunk.bytecodes)
    ...  # Continue at chunk.next_cursor.
    root = importer.finish(header, digests)

A chunk's `encoded_accounts` field lists accounts in the order of their hashed
addresses. An account whose storage does not fit into one chunk is repeated in the next
chunk.

    account  hashed address (32) | 0x01 | nonce | balance | code hash (32) | count (4)
    slot     hashed slot (32) | value        `count` times, in the order of the hashes

Nonce, balance and value are a length byte followed by that many big-endian bytes. The
`bytecodes` field has the bytecode of every account in the chunk.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from chandlery.node.chain.block import Header
from chandlery.node.primitives.types import Hash32

EXPORT_START_CURSOR = bytes(64)
"""The cursor at which a state export begins. A cursor is a position in the state: a
hashed address followed by a hashed storage slot.
"""
TRIE_LEAVES_PER_CHUNK = 20_000
"""Number of accounts and slots per chunk, which makes a chunk about a megabyte."""
CODE_BYTES_PER_LEAF = 64
"""The size of a state chunk is measured in accounts and storage slots. This many bytes
of contract code count as one account or slot.
"""
ANCESTOR_HASH_COUNT = 257
"""Number of block hashes that must be imported with a state snapshot. They are the
hashes of the snapshot's block and of the 256 blocks before it. The BLOCKHASH opcode
needs them.
"""
ACCOUNT_EXISTS_MARKER = b"\x01"


class ChunkInvalid(ValueError):
    """A chunk is malformed."""

    def __init__(self) -> None:
        super().__init__("a chunk of the state is malformed")


class StateChunk(NamedTuple):
    """One piece of an exported state. `next_cursor` is the cursor at which the
    following piece starts, or None for the last piece.
    """

    encoded_accounts: bytes
    bytecodes: Sequence[bytes]
    next_cursor: bytes | None


class AccountRecord(NamedTuple):
    """An account in one chunk of an exported state.

    `storage_slots` holds (hashed slot, value) pairs. A large account's storage is split
    across several chunks, so `storage_slots` may be only part of it.
    """

    hashed_address: bytes
    nonce: int
    balance: int
    code_hash: bytes
    storage_slots: list[tuple[bytes, int]]


@runtime_checkable
class ExportableState(Protocol):
    """A state view that can be exported in chunks."""

    def export(self, cursor: bytes, leaves: int) -> StateChunk:
        """Return one chunk of the state, starting at the cursor. `leaves` is the
        approximate number of accounts and storage slots to include.
        """
        ...


class StateImporter(Protocol):
    """Builds a new state directory from exported state chunks, which may
    be untrusted.
    """

    def add(self, accounts: bytes, codes: Sequence[bytes]) -> None:
        """Import one chunk. Raises ChunkInvalid and ExecutorFailed."""
        ...

    def finish(self, header: Header, digests: Sequence[Hash32]) -> Hash32:
        """Complete the import, and return the computed state root.

        `header` is the block that the imported state belongs to. The caller must
        compare the returned root with `header.state_root`. `digests` are the hashes of
        that block and its ancestors, newest first.
        """
        ...

    def close(self) -> None:
        """Release the files."""
        ...


def encode_accounts(records: Iterable[AccountRecord]) -> bytes:
    """Encode account records as the `encoded_accounts` field of a chunk."""
    parts = []
    for key, nonce, balance, code_hash, slots in records:
        parts += [
            key,
            ACCOUNT_EXISTS_MARKER,
            _encode_length_prefixed_int(nonce),
            _encode_length_prefixed_int(balance),
            code_hash,
        ]
        parts.append(len(slots).to_bytes(4, "big"))
        parts += [slot + _encode_length_prefixed_int(value) for slot, value in slots]
    return b"".join(parts)


def decode_accounts(data: bytes) -> Iterator[AccountRecord]:
    """Decode the `encoded_accounts` field of a chunk. Raises ChunkInvalid."""
    offset = 0

    def take(size: int) -> bytes:
        nonlocal offset
        offset += size
        if size > 32 or offset > len(data):
            raise ChunkInvalid
        return data[offset - size : offset]

    def read_int() -> int:
        return int.from_bytes(take(take(1)[0]), "big")

    while offset < len(data):
        key = take(32)
        if take(1) != ACCOUNT_EXISTS_MARKER:
            raise ChunkInvalid
        nonce = read_int()
        balance = read_int()
        code_hash = take(32)
        count = int.from_bytes(take(4), "big")
        slots = [(take(32), read_int()) for _ in range(count)]
        yield AccountRecord(key, nonce, balance, code_hash, slots)


def _encode_length_prefixed_int(value: int) -> bytes:
    size = (value.bit_length() + 7) // 8
    return bytes((size,)) + value.to_bytes(size, "big")
