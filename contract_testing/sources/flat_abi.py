"""Encodes and decodes lists of ABI values that have no arrays and no structs.

Most calls and events have no others. They then skip eth_abi, whose import takes longer
than many tests, and whose calls take longer than the contract's execution.
"""

from collections.abc import Sequence
from typing import Any

WORD_BYTES = 32
BITS_BY_WORD_TYPE = {"bool": 1, "address": 160} | {
    f"uint{bits}": bits for bits in range(8, 257, 8)
}
"""The types that are encoded as one unsigned word."""
SIZES_BY_BYTES_TYPE = {f"bytes{size}": size for size in range(1, WORD_BYTES + 1)}
FLAT_TYPES = frozenset({*BITS_BY_WORD_TYPE, *SIZES_BY_BYTES_TYPE, "bytes", "string"})


def encode(kinds: Sequence[str], values: Sequence[Any]) -> bytes:
    """Encode valid values of FLAT_TYPES. Addresses and strings are given as bytes."""
    head = tail = b""
    for kind, value in zip(kinds, values, strict=True):
        if kind == "address":
            head += value.rjust(WORD_BYTES, b"\0")
        elif kind in BITS_BY_WORD_TYPE:
            head += value.to_bytes(WORD_BYTES)
        elif kind in SIZES_BY_BYTES_TYPE:
            head += value.ljust(WORD_BYTES, b"\0")
        else:
            head += (WORD_BYTES * len(kinds) + len(tail)).to_bytes(WORD_BYTES)
            padding = bytes(-len(value) % WORD_BYTES)
            tail += len(value).to_bytes(WORD_BYTES) + value + padding
    return head + tail


def decode(kinds: Sequence[str], data: bytes) -> list[Any] | None:
    """Decode values to the forms that `encode` takes.

    Return None unless the types are flat and `data` is exactly what `encode` gives.
    """
    if not FLAT_TYPES.issuperset(kinds):
        return None
    values: list[Any] = []
    for position, kind in enumerate(kinds):
        word = data[WORD_BYTES * position : WORD_BYTES * (position + 1)]
        number = int.from_bytes(word)
        if kind == "address":
            values.append(word[-20:])
        elif kind == "bool":
            values.append(bool(number))
        elif kind in BITS_BY_WORD_TYPE:
            values.append(number % (1 << BITS_BY_WORD_TYPE[kind]))
        elif kind in SIZES_BY_BYTES_TYPE:
            values.append(word[: SIZES_BY_BYTES_TYPE[kind]])
        else:
            start = number + WORD_BYTES
            values.append(data[start : start + int.from_bytes(data[number:start])])
    return values if encode(kinds, values) == data else None
