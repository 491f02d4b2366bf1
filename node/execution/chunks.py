"""A state as a sequence of chunks, which either executor can export and import.

    chunk = view.export(START, CHUNK_LEAVES)      # continue at chunk.next until None
    importer.add(chunk.accounts, chunk.codes)
    root = importer.finish(header, digests)

`accounts` lists accounts in the order of their hashed addresses. An account whose
storage does not fit into one chunk is repeated in the next.

    account  hashed address (32) | 0x01 | nonce | balance | code hash (32) | count (4)
    slot     hashed slot (32) | value        `count` times, in the order of the hashes

Nonce, balance and value are a length byte followed by that many big-endian bytes.
`codes` has the code of every account in the chunk.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from chandlery.node.chain.block import Header
from chandlery.node.primitives.types import Hash32

START = bytes(64)
"""The first cursor. A cursor is a hashed address followed by a hashed slot."""
CHUNK_LEAVES = 20_000
"""Number of accounts and slots per chunk, which makes a chunk about a megabyte."""
CODE_BYTES_PER_LEAF = 64
"""Code counts towards the size of a chunk as one leaf per this many bytes."""
ANCESTORS = 257
"""An imported state needs the hashes of its block and the 256 before, for BLOCKHASH."""
EXISTS = b"\x01"


class ChunkInvalid(ValueError):
    """A chunk is malformed."""

    def __init__(self) -> None:
        super().__init__("a chunk of the state is malformed")


class Chunk(NamedTuple):
    """Part of a state; `next` is the cursor of the following chunk, if there is one."""

    accounts: bytes
    codes: Sequence[bytes]
    next: bytes | None


class AccountRecord(NamedTuple):
    """An account, with the (hashed slot, value) pairs that are in the same chunk."""

    key: bytes
    nonce: int
    balance: int
    code_hash: bytes
    slots: list[tuple[bytes, int]]


@runtime_checkable
class Exportable(Protocol):
    """A state view that can be exported in chunks."""

    def export(self, cursor: bytes, leaves: int) -> Chunk:
        """Export about `leaves` accounts and slots, starting at the cursor."""
        ...


class Importer(Protocol):
    """Writes untrusted chunks into a new state folder."""

    def add(self, accounts: bytes, codes: Sequence[bytes]) -> None:
        """Import one chunk. Raises ChunkInvalid and ExecutorFailed."""
        ...

    def finish(self, header: Header, digests: Sequence[Hash32]) -> Hash32:
        """Save the imported state as that of a block, and return its root for checking.

        `digests` are the hashes of the block and its ancestors, newest first.
        """
        ...

    def close(self) -> None:
        """Release the files."""
        ...


def encode_accounts(records: Iterable[AccountRecord]) -> bytes:
    """Encode account records as the `accounts` field of a chunk."""
    parts = []
    for key, nonce, balance, code_hash, slots in records:
        parts += [key, EXISTS, _number(nonce), _number(balance), code_hash]
        parts.append(len(slots).to_bytes(4, "big"))
        parts += [slot + _number(value) for slot, value in slots]
    return b"".join(parts)


def decode_accounts(data: bytes) -> Iterator[AccountRecord]:
    """Decode the `accounts` field of a chunk. Raises ChunkInvalid."""
    at = 0

    def take(size: int) -> bytes:
        nonlocal at
        at += size
        if size > 32 or at > len(data):
            raise ChunkInvalid
        return data[at - size : at]

    def number() -> int:
        return int.from_bytes(take(take(1)[0]), "big")

    while at < len(data):
        key = take(32)
        if take(1) != EXISTS:
            raise ChunkInvalid
        nonce, balance, code_hash = number(), number(), take(32)
        count = int.from_bytes(take(4), "big")
        slots = [(take(32), number()) for _ in range(count)]
        yield AccountRecord(key, nonce, balance, code_hash, slots)


def _number(value: int) -> bytes:
    size = (value.bit_length() + 7) // 8
    return bytes((size,)) + value.to_bytes(size, "big")
