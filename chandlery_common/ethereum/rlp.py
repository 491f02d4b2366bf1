"""Canonical RLP encoding and decoding (Ethereum yellow paper, appendix B).

`decode` accepts only what `encode` can produce, so that every value has exactly one
encoding and one hash. It rejects non-canonical encodings, trailing bytes and nesting
deeper than MAX_NESTING_DEPTH. Integers are big-endian without leading zeros (see
`to_int` and `from_int`).

This module is used instead of pyrlp, which is slower (13 us per block header) and has
no recursion limit.
"""

from collections.abc import Iterable, Sequence
from typing import TypeAlias

MAX_NESTING_DEPTH = 16
_ONE_BYTE_STRINGS = tuple(bytes((number,)) for number in range(256))
_SMALL_INT_ENCODINGS = (b"\x80", *_ONE_BYTE_STRINGS[1:0x80])
"""Precomputed encodings of the integers 0 to 127."""
_STRING_PREFIXES, _LIST_PREFIXES = (
    tuple(
        bytes((offset + n,)) if n < 56 else bytes((offset + 56, n)) for n in range(256)
    )
    for offset in (0x80, 0xC0)
)
"""Precomputed prefixes of strings and lists, indexed by payload length (0 to 255)."""

RlpItem: TypeAlias = "bytes | Sequence[RlpItem]"
DecodedItem: TypeAlias = "bytes | list[DecodedItem]"


class RlpError(ValueError):
    """The bytes are not canonical RLP, or not of the expected shape."""


def encode(item: RlpItem) -> bytes:
    """Encode bytes, or nested sequences of bytes, as RLP."""
    if isinstance(item, (bytes, bytearray)):
        size = len(item)
        if size == 1 and item[0] < 0x80:
            return bytes(item)
        return (
            _STRING_PREFIXES[size] if size < 256 else _long_length_prefix(size, 0x80)
        ) + item
    return encode_list([encode(child) for child in item])


def encode_int(number: int) -> bytes:
    """Encode a non-negative integer below 2**440 as RLP."""
    if number < 0x80:
        return _SMALL_INT_ENCODINGS[number]
    raw = from_int(number)
    return _ONE_BYTE_STRINGS[0x80 + len(raw)] + raw


def encode_list(encoded_items: Iterable[bytes]) -> bytes:
    """Encode a list whose items are already RLP-encoded."""
    payload = b"".join(encoded_items)
    size = len(payload)
    return (
        _LIST_PREFIXES[size] if size < 256 else _long_length_prefix(size, 0xC0)
    ) + payload


def decode(data: bytes) -> DecodedItem:
    """Decode RLP into bytes or nested lists of bytes. Raises RlpError."""
    item, end = _decode_item_at(data, 0, len(data), 0)
    if end != len(data):
        raise RlpError(f"{len(data) - end} trailing bytes")
    return item


def payload_of_list(data: bytes) -> bytes:
    """Return an encoded list without its length prefix. Raises RlpError."""
    start = _list_payload_start(data)
    return data[start:]


def split_list(data: bytes, max_items: int | None = None) -> list[bytes]:
    """Split an RLP-encoded list into its items, leaving each item encoded.

    Raises RlpError if the list is malformed or has more than `max_items` items.
    """
    start = _list_payload_start(data)
    end = len(data)
    items: list[bytes] = []
    while start < end:
        if len(items) == max_items:
            raise RlpError(f"more than {max_items} items")
        size = data[start] - 0x80
        stop = start + 1 + size
        if size < 0:  # The item is a single byte.
            stop = start + 1
        # The RLP item is a list, a long string, a one-byte string, or is truncated.
        # `_item_bounds` handles and validates these cases.
        elif size > 55 or size == 1 or stop > end:
            _, _, stop = _item_bounds(data, start, end)
        items.append(data[start:stop])
        start = stop
    return items


def from_int(number: int) -> bytes:
    """Convert a non-negative integer to minimal big-endian bytes (empty for 0)."""
    return number.to_bytes((number.bit_length() + 7) // 8, "big")


def to_int(raw: DecodedItem, max_bytes: int = 32) -> int:
    """Convert minimal big-endian bytes to an integer. Raises RlpError."""
    data = raw if type(raw) is bytes else require_bytes(raw)
    if len(data) > max_bytes or data[:1] == b"\0":
        raise RlpError("not a minimal integer of the expected size")
    return int.from_bytes(data, "big")


def require_bytes(raw: DecodedItem, length: int | None = None) -> bytes:
    """Return a decoded item if it is bytes of the given length, or raise RlpError."""
    if isinstance(raw, list):
        raise RlpError("expected bytes, got a list")
    if length is not None and len(raw) != length:
        raise RlpError(f"expected {length} bytes, got {len(raw)}")
    return raw


def require_list(raw: DecodedItem, length: int | None = None) -> list[DecodedItem]:
    """Return a decoded item if it is a list of the given length, or raise RlpError."""
    if not isinstance(raw, list):
        raise RlpError("expected a list, got bytes")
    if length is not None and len(raw) != length:
        raise RlpError(f"expected {length} items, got {len(raw)}")
    return raw


def _long_length_prefix(length: int, offset: int) -> bytes:
    """Return the length prefix for a payload of 256 bytes or more."""
    # Fast path for lengths that fit in two bytes, as for typical transactions and
    # receipts.
    if length < 0x10000:
        return ((offset + 57) << 16 | length).to_bytes(3, "big")
    length_bytes = from_int(length)
    return _ONE_BYTE_STRINGS[offset + 55 + len(length_bytes)] + length_bytes


def _list_payload_start(data: bytes) -> int:
    is_list, start, end = _item_bounds(data, 0, len(data))
    if not is_list or end != len(data):
        raise RlpError("expected one list and nothing after it")
    return start


def _decode_item_at(
    data: bytes, offset: int, limit: int, depth: int
) -> tuple[DecodedItem, int]:
    if depth > MAX_NESTING_DEPTH:
        raise RlpError(f"nested deeper than {MAX_NESTING_DEPTH}")
    is_list, start, end = _item_bounds(data, offset, limit)
    if not is_list:
        return data[start:end], end
    items: list[DecodedItem] = []
    while start < end:
        size = data[start] - 0x80
        stop = start + 1 + size
        if size < 0 and depth < MAX_NESTING_DEPTH:  # The item is a single byte.
            items.append(data[start : start + 1])
            start += 1
        elif -1 < size < 56 and size != 1 and stop <= end and depth < MAX_NESTING_DEPTH:
            items.append(data[start + 1 : stop])  # The item is a short string.
            start = stop
        else:
            item, start = _decode_item_at(data, start, end, depth + 1)
            items.append(item)
    return items, end


def _item_bounds(data: bytes, offset: int, limit: int) -> tuple[bool, int, int]:
    """Return (is_list, payload start, payload end) for the item at offset `offset`."""
    if offset >= limit:
        raise RlpError("ends too early")
    prefix = data[offset]
    if prefix < 0x80:
        return False, offset, offset + 1
    is_list = prefix >= 0xC0
    size = prefix - (0xC0 if is_list else 0x80)
    start = offset + 1
    if size > 55:
        width = size - 55
        start += width
        if start > limit or data[offset + 1] == 0:
            raise RlpError("invalid length prefix")
        size = int.from_bytes(data[offset + 1 : start], "big")
        if size < 56:
            raise RlpError("long form of a short item")
    end = start + size
    if end > limit:
        raise RlpError("ends too early")
    if not is_list and size == 1 and start == offset + 1 and data[start] < 0x80:
        raise RlpError("prefix before a single small byte")
    return is_list, start, end
