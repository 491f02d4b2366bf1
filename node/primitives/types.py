"""Typed byte strings (hashes, addresses, signatures) and their hex form in JSON.

The types have no cost at run time. `hash32_from_bytes` and `address_from_bytes` check
the length of untrusted input.
"""

from typing import NewType

Hash32 = NewType("Hash32", bytes)
"""A 32-byte Keccak hash or storage word."""

Address = NewType("Address", bytes)
"""A 20-byte account address."""

Signature = NewType("Signature", bytes)
"""A 65-byte signature: r (32 bytes), low s (32 bytes) and a recovery id of 0 or 1."""

ZERO_HASH = Hash32(bytes(32))
ZERO_ADDRESS = Address(bytes(20))


def hash32_from_bytes(raw: bytes) -> Hash32:
    """Return `raw` as a Hash32. Raises ValueError unless it has 32 bytes."""
    if len(raw) != 32:
        raise ValueError(f"expected 32 bytes, got {len(raw)}")
    return Hash32(raw)


def address_from_bytes(raw: bytes) -> Address:
    """Return `raw` as an Address. Raises ValueError unless it has 20 bytes."""
    if len(raw) != 20:
        raise ValueError(f"expected an address of 20 bytes, got {len(raw)}")
    return Address(raw)


def hex_data(raw: bytes) -> str:
    """Return `raw` as a 0x-prefixed hex string, the DATA format of JSON-RPC."""
    return "0x" + raw.hex()
