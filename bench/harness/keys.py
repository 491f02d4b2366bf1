"""Finds idempotency keys in requests, and normalizes a read-back's keys and ids.

A key is 64 hex digits. An operation with several writes tells them apart by a suffix,
as in `KEY-part2`.
"""

import re
from collections.abc import Iterable, Mapping
from uuid import UUID

from chandlery.bench.errors import BenchError

IDEMPOTENCY_KEY_HEX_DIGITS = 64
REQUEST_NUMBER_SEPARATOR = "-part"
"""Precedes the number of a write's second or later request in its idempotency key."""
REQUEST_NUMBER_PATTERN = re.compile(REQUEST_NUMBER_SEPARATOR + r"\d+")
KEY_PATTERN = re.compile(r"(0x)?[0-9a-f]{64}", re.IGNORECASE)
SUFFIX_PATTERN = re.compile(rb"[-\w.:/#+@|~]{0,80}")
NUMBERED_WORD_PATTERN = re.compile(r"[0-9a-f]*\d[0-9a-f]*")
INTEGER_ID_BITS_MAX = 128
"""A longer integer is a key that a contract has stored as `uint256`."""


def find_key_suffixes(key: str, content: bytes) -> list[str]:
    """Return the distinct texts that follow a key in a request."""
    _, *rests = content.split(key.encode())
    matches = filter(None, map(SUFFIX_PATTERN.match, rests))
    return sorted({match[0].decode().lower() for match in matches})


def mask_numbers(suffix: str) -> str:
    """Return what suffixes such as `-part2` and `-part3` have in common."""
    return NUMBERED_WORD_PATTERN.sub("*", suffix)


def normalize_idempotency_keys(keys: object) -> list[str]:
    """Return a read-back's keys and ids in the form in which they are compared."""
    if isinstance(keys, set | frozenset | Mapping | str | bytes) or not isinstance(
        keys, Iterable
    ):
        raise BenchError(
            "return a list of keys or ids, in which a write that was applied twice "
            f"appears twice; this is a {type(keys).__name__}"
        )
    return [normalize_reference(key) for key in keys]


def normalize_reference(value: object) -> str:
    """Return a key as lower-case hex without `0x`, and a server's id as text."""
    if isinstance(value, str):
        return value.lower().removeprefix("0x") if KEY_PATTERN.match(value) else value
    if isinstance(value, bytes | bytearray | memoryview):
        return value.hex()
    if isinstance(value, int) and value.bit_length() > INTEGER_ID_BITS_MAX:
        return f"{value:0{IDEMPOTENCY_KEY_HEX_DIGITS}x}"
    if isinstance(value, int | UUID):
        return str(value)
    raise BenchError(
        f"a key or id is a str, bytes or int, not a {type(value).__name__}"
    )
