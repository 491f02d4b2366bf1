"""Finds the logged values that a node keeps after it has pruned their blocks.

A contract can save gas by storing only the hash of a value and logging the value
itself. The shop does that with delivery addresses. Such a value is part of the
contract's state in all but name, so it must outlive its block.

A log holds a preimage if its data is the ABI encoding of `(bytes32 hash, bytes value)`
and `hash` is the Keccak-256 hash of `value`. Preimages are stored and requested by
hash, so a client can verify one without the block that logged it.
"""

from collections.abc import Iterable

from chandlery.node.chain.block import decode_receipt
from chandlery.node.primitives.keccak import keccak256

MAX_PREIMAGE_BYTES = 1_024
"""Longer values are pruned with their blocks."""
ABI_ENCODED_PREIMAGE_OFFSET = (64).to_bytes(32)
"""The second word of the log's data: the position of the value's length."""


def extract_preimages(receipts: Iterable[bytes]) -> list[bytes]:
    """Return the preimages that encoded receipts log. Raises RlpError."""
    return [
        value
        for raw in receipts
        if ABI_ENCODED_PREIMAGE_OFFSET
        in raw  # This test is much faster than decoding the receipt.
        for log in decode_receipt(raw).logs
        if (value := _preimage_from_log_data(log.data))
    ]


def _preimage_from_log_data(data: bytes) -> bytes | None:
    length = int.from_bytes(data[64:96])
    if data[32:64] != ABI_ENCODED_PREIMAGE_OFFSET or length > MAX_PREIMAGE_BYTES:
        return None
    value = data[96 : 96 + length]
    return value if keccak256(value) == data[:32] else None
