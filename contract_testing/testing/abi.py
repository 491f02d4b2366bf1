"""Converts Python values to and from the contract ABI.

Conversion depends only on the ABI type, never on what a value looks like: only an
`address` parameter accepts an account, and a `string` stays text whatever it contains.
Decoded values are ordinary Python values, or subclasses with more convenient
comparisons.
"""

import re
from collections import namedtuple
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from operator import itemgetter
from typing import Any, Self, TypeAlias, TypeGuard

from chandlery.contract_testing.sources import flat_abi
from chandlery.contract_testing.sources.flat_abi import BITS_BY_WORD_TYPE, WORD_BYTES
from chandlery.contract_testing.sources.interfaces import AbiParameter
from chandlery.contract_testing.testing.comparable import (
    AmountComparableInt,
    HexComparableBytes,
    parse_amount,
)
from chandlery.node.primitives import keccak, types

ADDRESS_PATTERN = re.compile(r"(?:0[xX])?([0-9a-fA-F]{40})")
HEX_PATTERN = re.compile(r"0[xX]((?:[0-9a-fA-F]{2})*)")
INT_OR_BYTES_TYPE_PATTERN = re.compile(r"(uint|int|bytes)(\d*)")
ABI_TYPES_ENCODED_AS_BYTES = {"string": "bytes", "function": "bytes24"}
"""Maps an ABI type to the bytes type with which it is encoded and decoded. Strings are
handled as bytes because a Solidity string need not be valid UTF-8.
"""
MAX_REPR_CHARACTERS = 100
MAX_CACHED_ADDRESSES = 10_000

Account: TypeAlias = Any
"""An address as a hex string or 20 bytes, or an account or contract with `.address`."""
Amount: TypeAlias = int | str
"""An amount of ether: an int in wei, or a string such as "1.5 ether" or "20 gwei"."""


class ArgumentError(TypeError, ValueError):
    """An argument is missing, is unknown or does not match its parameter's type."""


class HasAddress:
    """A mixin that makes an object compare equal to its Ethereum address.

    The other operand may be a hex string in any letter case, 20 bytes, an int, or an
    object with an `address` attribute. The hash is that of the checksummed address.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        digits = f"{other:040x}" if _is_integer(other) else _address_hex_digits(other)
        return NotImplemented if digits is None else digits == _address_hex_digits(self)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return str.__hash__(self.address)  # type: ignore[attr-defined]


class Address(HasAddress, str):
    """A checksummed address string that compares equal in any letter case."""

    __slots__ = ()

    @property
    def address(self) -> Self:
        """The address itself, so that it can be used like an account."""
        return self


def _address_hex_digits(value: object) -> str | None:
    """Return the lower-case hex digits of an address or account, or else None."""
    if isinstance(value, HasAddress) or not isinstance(value, str | tuple | Mapping):
        value = getattr(value, "address", value)
    if isinstance(value, bytes) and len(value) == 20:
        return bytes(value).hex()
    match = ADDRESS_PATTERN.fullmatch(value) if isinstance(value, str) else None
    return match[1].lower() if match else None


def to_address(account: Account) -> Address:
    """Return the checksummed address of an address, account or contract.

    Raises ArgumentError for any other value.
    """
    if isinstance(account, Address):
        return account
    digits = _address_hex_digits(account)
    if digits is None:
        raise ArgumentError(
            f"{short_repr(account)} is not an address, an account or a contract"
        )
    return _to_checksummed_address(digits)


@lru_cache(MAX_CACHED_ADDRESSES)
def _to_checksummed_address(digits: str) -> Address:
    return Address(keccak.to_checksum_address(types.Address(bytes.fromhex(digits))))


def to_wei(amount: Amount) -> int:
    """Convert an int in wei, or a string such as "1.5 ether", to wei.

    The units are wei, gwei and ether. Raises ArgumentError for any other value, and for
    an amount that is negative or not a whole number of wei.
    """
    wei = parse_amount(amount) if isinstance(amount, str) else amount
    if wei is None or not (isinstance(amount, str) or _is_integer(amount)):
        expected = "an int in wei, or text such as '1.5 ether'"
        raise ArgumentError(f"{short_repr(amount)} is not an amount: use {expected}")
    if wei < 0:
        raise ArgumentError(f"{short_repr(amount)} is negative")
    if wei.denominator != 1:
        raise ArgumentError(f"{short_repr(amount)} is not a whole number of wei")
    return int(wei)


def to_web3_argument(value: Any) -> Any:
    """Replace the accounts and contracts in `value` by addresses, for web3.py."""
    if isinstance(value, Mapping):
        return {name: to_web3_argument(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(to_web3_argument, value))
    return getattr(value, "address", value)


def short_repr(value: object) -> str:
    """Return the repr of a value, truncated for an error message."""
    text = repr(value)
    limit = MAX_REPR_CHARACTERS
    return text if len(text) <= limit else f"{text[:limit]}..."


class DecodedArray(list[Any]):
    """A decoded array: a list that also equals a tuple of the same items."""

    def __eq__(self, other: object) -> bool:
        return list.__eq__(self, list(other) if isinstance(other, tuple) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other


class Struct(tuple[Any, ...]):
    """A decoded struct, or the results of a function that returns several values.

    It is a named tuple whose fields can also be read by key, as in `struct["from"]`. It
    equals a tuple, a list or a dict of the same values.
    """

    __slots__ = ()
    _keys: tuple[str, ...] = ()

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, str):
            if key not in self._keys:
                raise KeyError(f"{key}; the fields are {', '.join(self._keys)}")
            key = self._keys.index(key)
        return tuple.__getitem__(self, key)

    def __getattr__(self, name: str) -> Any:
        # dict(struct) calls `keys()`. A struct field named "keys" takes precedence.
        if name == "keys":
            return lambda: self._keys
        raise AttributeError(f"no field {name}; the fields are {', '.join(self._keys)}")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Mapping):
            return dict(zip(self._keys, self, strict=True)) == other
        return tuple.__eq__(self, tuple(other) if isinstance(other, list) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = tuple.__hash__

    def __contains__(self, value: object) -> bool:
        # Text such as "3 candles" is no malformed amount if a field may hold it.
        if isinstance(value, str) and any(type(field) is str for field in self):
            for field in self:
                with suppress(TypeError):
                    if field == value:
                        return True
            return False
        return tuple.__contains__(self, value)

    def __repr__(self) -> str:
        pairs = zip(self._keys, self, strict=True)
        return f"Struct({', '.join(f'{key}={value!r}' for key, value in pairs)})"

    def __reduce__(self) -> tuple[Any, ...]:
        return make_struct, (self._keys, tuple(self))


def parameter_names(parameters: Sequence[AbiParameter]) -> tuple[str, ...]:
    """Return the parameters' names. A parameter that has no name, or repeats an earlier
    name, is called `_N`, where N is its position.
    """
    keys: list[str] = []
    for position, parameter in enumerate(parameters):
        is_usable = parameter.name and parameter.name not in keys
        keys.append(parameter.name if is_usable else f"_{position}")
    return tuple(keys)


def make_struct(keys: tuple[str, ...], values: Sequence[Any]) -> Struct:
    """Return a Struct with the field names `keys` and these values."""
    return tuple.__new__(_make_struct_class(keys), values)


@cache
def _make_struct_class(keys: tuple[str, ...]) -> type[Struct]:
    # namedtuple renames fields that are Python keywords or start with an underscore, so
    # properties with the original names are added below.
    base = namedtuple("base", keys, rename=True)  # type: ignore[misc]
    fields = {
        key: property(itemgetter(position))
        for position, key in enumerate(keys)
        if not key.startswith("__")
    }
    return type("Struct", (Struct, base), {**fields, "__slots__": (), "_keys": keys})


def encode(parameters: Sequence[AbiParameter], values: Sequence[Any]) -> bytes:
    """ABI-encode one value for each parameter. Raises ArgumentError."""
    keyed_values = zip(parameters, values, parameter_names(parameters), strict=True)
    valid_values = [validate_argument(*args) for args in keyed_values]
    kinds = [parameter.canonical_type for parameter in parameters]
    if flat_abi.FLAT_TYPES.issuperset(kinds):
        return flat_abi.encode(kinds, valid_values)
    from eth_abi.abi import encode  # eth_abi is slow to import.

    return encode(_eth_abi_type_names(parameters), valid_values)


def contains_amount_string(parameter: AbiParameter, value: Any) -> bool:
    """Return whether a valid argument gives any integer as text, like "1 ether"."""
    if parameter.canonical_type.endswith("]"):
        return any(
            contains_amount_string(_array_item_type(parameter)[0], item)
            for item in value
        )
    if parameter.components:
        fields = validate_struct_fields(parameter_names(parameter.components), value)
        return any(map(contains_amount_string, parameter.components, fields))
    return "int" in parameter.canonical_type and isinstance(value, str)


def hash_indexed_argument(parameter: AbiParameter, value: Any) -> bytes:
    """Return the hash that a log stores for an indexed string, bytes, array or struct.

    Raises ArgumentError. Source: "Encoding of Indexed Event Parameters" in the Solidity
    documentation.
    """
    valid_value = validate_argument(parameter, value, parameter.name)
    is_raw = parameter.canonical_type in ("string", "bytes")
    return keccak.keccak256(
        valid_value if is_raw else _encode_for_topic_hash(parameter, valid_value)
    )


def _encode_for_topic_hash(parameter: AbiParameter, value: Any) -> bytes:
    from eth_abi.abi import encode

    if parameter.canonical_type.endswith("]"):
        return b"".join(
            _encode_for_topic_hash(_array_item_type(parameter)[0], item)
            for item in value
        )
    if parameter.components:
        return b"".join(map(_encode_for_topic_hash, parameter.components, value))
    if parameter.canonical_type in ("string", "bytes"):
        return bytes(value) + bytes(-len(value) % 32)
    return encode(_eth_abi_type_names([parameter]), [value])


def decode_word(kind: str, data: bytes) -> Any:
    """Decode one valid value of a type in BITS_BY_WORD_TYPE, or else return None."""
    bits = BITS_BY_WORD_TYPE.get(kind)
    if (
        bits is None
        or len(data) != WORD_BYTES
        or (word := int.from_bytes(data)) >> bits
    ):
        return None
    if kind == "address":
        return _to_checksummed_address(f"{word:040x}")
    return bool(word) if kind == "bool" else AmountComparableInt(word)


def decode(parameters: Sequence[AbiParameter], data: bytes) -> Struct:
    """Decode ABI data into a Struct. Raises ValueError if the data does not match."""
    kinds = [parameter.canonical_type for parameter in parameters]
    decoded: Sequence[Any] | None = flat_abi.decode(kinds, data)
    if decoded is None:
        from eth_abi.abi import decode
        from eth_abi.exceptions import DecodingError

        try:
            decoded = decode(_eth_abi_type_names(parameters), data)
        except (DecodingError, OverflowError) as error:
            raise ValueError(str(error)) from None
    return make_struct(
        parameter_names(parameters), list(map(to_python_value, parameters, decoded))
    )


def _eth_abi_type_names(parameters: Sequence[AbiParameter]) -> list[str]:
    return [
        re.sub(
            "string|function",
            lambda match: ABI_TYPES_ENCODED_AS_BYTES[match[0]],
            parameter.canonical_type,
        )
        for parameter in parameters
    ]


def _array_item_type(array: AbiParameter) -> tuple[AbiParameter, str]:
    """Return an array type's item type and its length as a string. The length is "" for
    a dynamic array.
    """
    kind, _, length = array.canonical_type[:-1].rpartition("[")
    return array._replace(canonical_type=kind), length


def to_python_value(parameter: AbiParameter, value: Any) -> Any:
    """Convert a value that eth_abi has decoded to the form that tests see."""
    if parameter.canonical_type.endswith("]"):
        item, _ = _array_item_type(parameter)
        return DecodedArray(to_python_value(item, element) for element in value)
    if parameter.components:
        values = list(map(to_python_value, parameter.components, value))
        return make_struct(parameter_names(parameter.components), values)
    if parameter.canonical_type == "string":
        return value.decode(errors="surrogateescape")
    if parameter.canonical_type == "address":
        return to_address(value)
    if isinstance(value, bytes):
        return HexComparableBytes(value)
    return AmountComparableInt(value) if _is_integer(value) else value


def validate_argument(parameter: AbiParameter, value: Any, path: str) -> Any:
    """Validate an argument and convert it to the form that eth_abi expects.

    `path` is the argument's name in error messages.
    """
    try:
        if parameter.canonical_type.endswith("]"):
            item, length = _array_item_type(parameter)
            items = validate_list_argument(value, int(length) if length else None)
            return [
                validate_argument(item, v, f"{path}[{i}]") for i, v in enumerate(items)
            ]
        if parameter.components:
            keys = parameter_names(parameter.components)
            fields = zip(
                parameter.components,
                validate_struct_fields(keys, value),
                keys,
                strict=True,
            )
            return [
                validate_argument(part, v, f"{path}.{key}") for part, v, key in fields
            ]
        return _validate_scalar_argument(parameter.canonical_type, value)
    except ArgumentError:
        raise
    except ValueError as error:
        raise ArgumentError(
            f"argument {path} of type {parameter.canonical_type} cannot be "
            f"{short_repr(value)}: {error}"
        ) from None


def validate_list_argument(value: Any, length: int | None) -> Sequence[Any]:
    """Return the items of an array. Raises ValueError."""
    if not isinstance(value, Sequence) or isinstance(value, str | bytes | bytearray):
        raise ValueError("expected a list or a tuple")
    if length not in (None, len(value)):
        raise ValueError(f"expected {length} items, got {len(value)}")
    return value


def validate_struct_fields(keys: Sequence[str], value: Any) -> Sequence[Any]:
    """Return the fields of a struct in the order of `keys`. Raises ValueError."""
    if not isinstance(value, Mapping):
        return validate_list_argument(value, len(keys))
    if set(value) != set(keys):
        raise ValueError(f"expected exactly the fields {', '.join(keys)}")
    return [value[key] for key in keys]


def _validate_scalar_argument(kind: str, value: Any) -> Any:
    if kind == "address":
        return _validate_address(value)
    if kind == "bool":
        if not isinstance(value, bool):
            raise ValueError("expected a bool")
        return value
    if kind == "string":
        if not isinstance(value, str):
            raise ValueError("expected a str")
        return value.encode(errors="surrogateescape")
    match = INT_OR_BYTES_TYPE_PATTERN.fullmatch(
        ABI_TYPES_ENCODED_AS_BYTES.get(kind, kind)
    )
    if match and match[1] == "bytes":
        return _validate_bytes(value, int(match[2] or 0))
    if match:
        return _validate_integer(value, int(match[2] or 256), match[1] == "int")
    from eth_abi.abi import is_encodable

    if not is_encodable(kind, value):
        raise ValueError("expected a Decimal")
    return value


def _validate_address(value: Any) -> bytes:
    digits = _address_hex_digits(value)
    if digits is None:
        raise ValueError("expected an address, an account or a contract")
    raw_digits = value[-len(digits) :] if isinstance(value, str) else digits
    if (
        raw_digits not in (digits, digits.upper())
        and raw_digits != to_address(digits)[2:]
    ):
        raise ValueError("its checksum is wrong")
    return bytes.fromhex(digits)


def _validate_bytes(value: Any, size: int) -> bytes:
    if isinstance(value, str) and (digits := HEX_PATTERN.fullmatch(value)):
        value = bytes.fromhex(digits[1])
    if not isinstance(value, bytes | bytearray | memoryview):
        raise ValueError("expected bytes, or hex digits after 0x")
    if size and len(value) != size:
        raise ValueError(f"expected {size} bytes, got {len(value)}")
    return bytes(value)


def _validate_integer(value: Any, bits: int, is_signed: bool) -> int:
    if isinstance(value, str) and (wei := parse_amount(value)) is not None:
        if wei.denominator != 1:
            raise ValueError("it is not a whole number of wei")
        value = int(wei)
    if not _is_integer(value):
        raise ValueError("expected an int, or an amount such as '1.5 ether'")
    minimum, end = (-(2 ** (bits - 1)), 2 ** (bits - 1)) if is_signed else (0, 2**bits)
    if not minimum <= value < end:
        raise ValueError("it is out of range")
    return int(value)


def _is_integer(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool)
