"""The keys under which a log index lists blocks.

A key stands for a log's address, or for a topic at its position. Keys are short hashes,
so a block that is listed may still have no matching log.
"""

from collections.abc import Collection, Iterable, Sequence
from zlib import crc32

from chandlery.node.chain.block import BLOOM_BYTES

INDEX_KEY_MASK = (1 << 31) - 1
KEY_FOR_BLOCKS_WITH_LOGS = 0
"""A special index key that lists every block with at least one log. It is used for
queries that name no address or topic.
"""


def keys_of_filter(
    addresses: Collection[bytes], topics: Sequence[Collection[bytes]]
) -> list[set[int]]:
    """Return a group of keys for each condition of a log filter. A block can match only
    if it is listed under a key from every group.
    """
    groups = [
        {crc32(item, position) & INDEX_KEY_MASK for item in group}
        for position, group in enumerate((addresses, *topics))
        if group
    ]
    return groups or [{KEY_FOR_BLOCKS_WITH_LOGS}]


def keys_of_receipts(receipts: Iterable[bytes]) -> set[int]:
    """Return the keys of a block's encoded receipts.

    The RLP is scanned without validation, which is several times faster than decoding
    it. This is safe because the node's own executor produced the receipts.
    """
    keys = set()
    for raw in receipts:
        # Skip the receipt's type byte and status.
        offset = _rlp_payload_span(raw, int(raw[0] < 0xC0))[0] + 1
        # Skip the cumulative gas and the Bloom filter.
        offset = _rlp_payload_span(raw, offset)[1] + 3 + BLOOM_BYTES
        offset, end = _rlp_payload_span(raw, offset)
        while offset < end:
            start, offset = _rlp_payload_span(raw, offset)
            keys.add(KEY_FOR_BLOCKS_WITH_LOGS)
            keys.add(crc32(raw[start + 1 : start + 21]) & INDEX_KEY_MASK)
            first, last = _rlp_payload_span(raw, start + 21)
            for position, topic in enumerate(range(first + 1, last, 33), 1):
                keys.add(crc32(raw[topic : topic + 32], position) & INDEX_KEY_MASK)
    return keys


def _rlp_payload_span(raw: bytes, offset: int) -> tuple[int, int]:
    """Return the start and end of the payload of the RLP item at an offset."""
    prefix = raw[offset]
    if prefix < 0x80:
        return offset, offset + 1
    size = prefix & 0x3F
    if size < 56:
        return offset + 1, offset + 1 + size
    start = offset + size - 54
    return start, start + int.from_bytes(raw[offset + 1 : start], "big")
