"""Keccak-256, and addresses with an EIP-55 checksum."""

import re
from typing import TYPE_CHECKING, cast

from chandlery.common.ethereum.keccak import keccak256 as _keccak
from chandlery.node.primitives.types import Address, Hash32

if TYPE_CHECKING:
    from collections.abc import Callable

keccak256 = cast("Callable[[bytes], Hash32]", _keccak)
"""Return the Keccak-256 hash of a byte string."""

_ADDRESS_PATTERN = re.compile(r"\s*(?:0[xX])?([0-9a-fA-F]*)\s*")


def to_checksum_address(address: Address) -> str:
    """Return the address as a hex string with its EIP-55 mixed-case checksum."""
    digits = address.hex()
    digest = keccak256(digits.encode()).hex()
    return "0x" + "".join(
        digit.upper() if marker >= "8" else digit
        for digit, marker in zip(digits, digest, strict=False)
    )


def parse_address(text: str) -> Address:
    """Parse a hex address, with or without 0x and surrounding whitespace.

    Raises ValueError for a wrong length or checksum.
    """
    match = _ADDRESS_PATTERN.fullmatch(text)
    if match is None or len(match[1]) != 40:
        length_note = "" if match is None else f", not {len(match[1])}"
        raise ValueError(f"an address has 20 bytes: 0x and 40 hex digits{length_note}")
    digits = match[1]
    address = Address(bytes.fromhex(match[1]))
    has_checksum = digits not in (digits.lower(), digits.upper())
    if has_checksum and digits != to_checksum_address(address)[2:]:
        raise ValueError(
            "a digit is mistyped: the address's EIP-55 checksum does not match"
        )
    return address
