"""Decides which of a read-back's keys belong to a trial, and to which of its writes.

A read-back may also return the keys of the setup, of earlier trials and of other
clients. Ignoring every unplanned key would, however, hide a retry that was stored again
under another key. The read-back before the load therefore shows which keys are normal.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from chandlery.bench.errors import BenchError

IDEMPOTENCY_KEY_HEX_DIGITS = 64
REQUEST_NUMBER_SEPARATOR = "-part"
"""Precedes the number of a write's second or later request in its idempotency key."""
REQUEST_NUMBER_PATTERN = re.compile(REQUEST_NUMBER_SEPARATOR + r"\d+")


@dataclass(frozen=True, slots=True)
class IdempotencyKeysBeforeLoad:
    """What the read-back returned before the load."""

    preexisting_keys: frozenset[str] = frozenset()
    known_key_suffixes: frozenset[str] = frozenset()
    """The texts that were appended to the keys of writes that ran without a retry."""
    are_all_new_keys_from_load: bool = False
    """Whether every later key must come from the load."""

    @classmethod
    def from_stored_and_issued_keys(
        cls, stored: Collection[str], issued: Collection[str], may_be_exclusive: bool
    ) -> "IdempotencyKeysBeforeLoad":
        """Compare the stored keys with those that the setup gave to writes."""
        setup_keys = [
            key for key in stored if key[:IDEMPOTENCY_KEY_HEX_DIGITS] in issued
        ]
        suffixes = frozenset(key[IDEMPOTENCY_KEY_HEX_DIGITS:] for key in setup_keys)
        is_exclusive = may_be_exclusive and len(setup_keys) == len(stored)
        return cls(frozenset({*stored, *issued}), suffixes, is_exclusive)

    def keys_written_in_trial(
        self, stored: Iterable[str], planned: Collection[str]
    ) -> list[str]:
        """Return a planned key for each application of its write, and the keys that
        nobody can have requested.
        """
        keys, part_counts = [], Counter[str]()
        for key in stored:
            base, suffix = (
                key[:IDEMPOTENCY_KEY_HEX_DIGITS],
                key[IDEMPOTENCY_KEY_HEX_DIGITS:],
            )
            if base not in planned:
                keys += [key] * (
                    self.are_all_new_keys_from_load and key not in self.preexisting_keys
                )
            elif suffix and (
                suffix in self.known_key_suffixes
                or REQUEST_NUMBER_PATTERN.fullmatch(suffix)
            ):
                # This is another part of the write, so only its repetitions count.
                part_counts[key] += 1
                keys += [base] * (part_counts[key] > 1)
            else:
                keys.append(base)
        return keys


def normalize_idempotency_keys(keys: object) -> list[str]:
    """Return a read-back's keys as lower-case hex without `0x`."""
    if isinstance(keys, set | frozenset | Mapping | str | bytes) or not isinstance(
        keys, Iterable
    ):
        raise BenchError(
            "return a list of keys, in which a write that was applied twice appears "
            f"twice; this is a {type(keys).__name__}"
        )
    return [_key_to_hex(key) for key in keys]


def _key_to_hex(key: object) -> str:
    if isinstance(key, str):
        return key.lower().removeprefix("0x")
    if isinstance(key, bytes | bytearray | memoryview):
        return key.hex()
    if isinstance(key, int):
        return f"{key:0{IDEMPOTENCY_KEY_HEX_DIGITS}x}"
    raise BenchError(f"a key is a str, bytes or int, not a {type(key).__name__}")
