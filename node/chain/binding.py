"""Checks that a block's unsigned data belongs to its signed header.

Validators sign only the hash of a header, so whoever passes a block on can alter the
rest. Proposals, block sync and snapshots call `validate_body` before they execute,
store or forward a block. A mismatch is a fault of the data's sender, and says nothing
about the block.
"""

from collections.abc import Callable, Sequence

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import EMPTY_RLP_LIST, Block
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import Hash32


class BodyMismatch(ValueError):
    """The data that came with a header is not the data that the header commits to."""


def validate_body(
    block: Block,
    encoded: bytes | None = None,
    receipts: Sequence[bytes] | None = None,
    root_of: Callable[[Sequence[bytes]], Hash32] = ordered_trie_root,
) -> None:
    """Raise BodyMismatch unless the header determines every byte of the given data.

    Pass `encoded` if `block` was decoded from those bytes, and `receipts` if they came
    with the block. `root_of` may be a faster implementation of `ordered_trie_root`.
    """
    # A trie omits empty values, so an appended empty item does not change its root.
    if not all(block.transactions) or not all(receipts or ()):
        raise BodyMismatch("a transaction or receipt is empty")
    if root_of(block.transactions) != block.header.transactions_root:
        raise BodyMismatch("the transactions are not those of its header")
    if receipts is not None and root_of(receipts) != block.header.receipts_root:
        raise BodyMismatch("the receipts are not those of its header")
    if not _has_canonical_encoding(block, encoded):
        raise BodyMismatch("the transactions are not encoded canonically")


def _has_canonical_encoding(block: Block, encoded: bytes | None) -> bool:
    """Return whether the block and its encoding determine each other.

    Legacy transactions are embedded in a block unchanged. One that is wrapped in a byte
    string decodes to the same block, and one that is not exactly one RLP item encodes
    to a different block.
    """
    if encoded is not None:
        return block.encode() == encoded
    legacy = [raw for raw in block.transactions if raw >= EMPTY_RLP_LIST]
    try:
        return rlp.split_list(rlp.encode_list(legacy), len(legacy)) == legacy
    except rlp.RlpError:
        return False
