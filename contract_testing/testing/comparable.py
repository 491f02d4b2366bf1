"""Results that compare equal to every form in which a test may write the same value.

Arguments may be given as hex strings or as amounts such as "1 ether". A plain `bytes`
or `int` result would silently differ from the text that was passed in.
"""

import re
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

UNIT_DECIMALS = {"wei": 0, "gwei": 9, "ether": 18}
ETHER_AMOUNT_PATTERN = re.compile(
    r"\s*([-+]?(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d{1,3})?)\s*(wei|gwei|ether)\s*", re.I
)
HEX_STRING_PATTERN = re.compile(r"(?:0[xX])?((?:[0-9a-fA-F]{2})*)")


def parse_amount(text: str) -> Fraction | None:
    """Return the wei in a text such as "1.5 ether", or None if it is not an amount."""
    match = ETHER_AMOUNT_PATTERN.fullmatch(text.replace("_", ""))
    if match is None:
        return None
    return Fraction(Decimal(match[1])) * Fraction(10) ** UNIT_DECIMALS[match[2].lower()]


def parse_hex_bytes(text: str) -> bytes | None:
    """Return the bytes of a hex string with or without 0x, or None for other text."""
    match = HEX_STRING_PATTERN.fullmatch(text)
    return bytes.fromhex(match[1]) if match else None


def _wrap_comparison_operator(
    method: Callable[[int, Any], Any],
) -> Callable[[int, Any], Any]:
    def compare(self: int, other: Any) -> Any:
        return method(
            self, _parse_int_or_ether_amount(other) if isinstance(other, str) else other
        )

    return compare


def _parse_int_or_ether_amount(text: str) -> int | str:
    """Parse a number or an amount. Other text, such as "latest", is unchanged."""
    if not text.strip().lstrip("+-.")[:1].isdigit():
        return text
    wei = parse_amount(text)
    if wei is not None and wei.denominator == 1:
        return int(wei)
    try:
        return int(text, 0)
    except ValueError:
        raise TypeError(
            f"an integer cannot be compared with {text!r}: use an int, or a whole "
            "amount of wei such as '1.5 ether'"
        ) from None


def _wrap_arithmetic_operator(method: Callable[..., Any]) -> Callable[..., Any]:
    def compute(*operands: Any) -> Any:
        result = method(*operands)
        return result if result is NotImplemented else AmountComparableInt(result)

    return compute


class AmountComparableInt(int):
    """An int that can also be compared with an amount such as "1.5 ether".

    Sums, differences, products, quotients and remainders keep this ability. A
    comparison with a malformed amount raises TypeError.
    """

    __slots__ = ()

    __eq__ = _wrap_comparison_operator(int.__eq__)
    __ne__ = _wrap_comparison_operator(int.__ne__)
    __lt__ = _wrap_comparison_operator(int.__lt__)
    __le__ = _wrap_comparison_operator(int.__le__)
    __gt__ = _wrap_comparison_operator(int.__gt__)
    __ge__ = _wrap_comparison_operator(int.__ge__)
    __hash__ = int.__hash__
    __add__ = _wrap_arithmetic_operator(int.__add__)
    __radd__ = _wrap_arithmetic_operator(int.__radd__)
    __sub__ = _wrap_arithmetic_operator(int.__sub__)
    __rsub__ = _wrap_arithmetic_operator(int.__rsub__)
    __mul__ = _wrap_arithmetic_operator(int.__mul__)
    __rmul__ = _wrap_arithmetic_operator(int.__rmul__)
    __floordiv__ = _wrap_arithmetic_operator(int.__floordiv__)
    __rfloordiv__ = _wrap_arithmetic_operator(int.__rfloordiv__)
    __mod__ = _wrap_arithmetic_operator(int.__mod__)
    __rmod__ = _wrap_arithmetic_operator(int.__rmod__)
    __neg__ = _wrap_arithmetic_operator(int.__neg__)
    __abs__ = _wrap_arithmetic_operator(int.__abs__)


class HexComparableBytes(bytes):
    """Bytes that also equal their hex string, their text and their big-endian number.

    A hex string may have any letter case, and need not begin with 0x. A comparison with
    a malformed hex string raises TypeError. A slice compares in the same way.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if isinstance(other, int) and not isinstance(other, bool):
            return bool(self) and int.from_bytes(self) == other
        if not isinstance(other, str):
            return bytes.__eq__(self, other)
        raw = parse_hex_bytes(other)
        if raw is None and other.startswith("0x"):
            raise TypeError(f"bytes cannot be compared with {other!r}: invalid hex")
        # Solidity pads the text in a bytes32 with zeros.
        text = other.encode(errors="surrogateescape")
        return bytes(self) in (raw, text, text.ljust(len(self) * bool(text), b"\0"))

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = bytes.__hash__

    def __getitem__(self, key: Any) -> Any:
        part = bytes.__getitem__(self, key)
        return HexComparableBytes(part) if isinstance(key, slice) else part


class HexString(str):
    """A hex string, such as a transaction hash, that also equals its bytes."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, str | bytes):
            return NotImplemented
        raw = parse_hex_bytes(other) if isinstance(other, str) else bytes(other)
        return raw is not None and parse_hex_bytes(self) == raw

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__
