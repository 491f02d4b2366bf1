"""Reads and writes a contract's variables by name, given their layout.

    vault.storage.positions[owner].amount = 5

Values are converted as the arguments and results of functions are.
"""

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from chandlery.common.documents import did_you_mean_hint
from chandlery.contract_testing.sources.interfaces import WORD_BYTES, AbiParameter
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.contract_testing.sources.storage_types import (
    ArrayType,
    BytesType,
    MappingType,
    StorageType,
    StructType,
    UnknownType,
    ValueType,
    Variable,
    array_item,
    words_for,
)
from chandlery.contract_testing.testing import abi
from chandlery.contract_testing.testing.abi import ArgumentError
from chandlery.node.primitives.keccak import keccak256

MAX_ITEMS_AT_ONCE = 100_000
"""Maximum number of array items, or words of a string, to read or write as a whole."""
SLOT_COUNT = 2**256
_ZERO: Any = object()
"""Stands for the zero value of any type."""


@dataclass(frozen=True)
class Location:
    """A variable or a part of one. `path` is its name in messages."""

    read_slot: Callable[[int], int]
    write_slots: Callable[[Mapping[int, int]], None]
    path: str
    type: StorageType
    slot: int = 0
    offset: int = 0

    def part(self, suffix: str, variable: Variable, base_slot: int) -> Location:
        """Return the location of a member or an item. Raises SourcesError."""
        path = self.path + suffix
        if isinstance(variable.type, UnknownType):
            raise SourcesError(f"{path} has an unknown type: {variable.type.reason}")
        slot = (base_slot + variable.slot) % SLOT_COUNT
        return replace(
            self, path=path, type=variable.type, slot=slot, offset=variable.offset
        )

    def get(self) -> Any:
        """Return a view of a struct, an array or a mapping, or else the value."""
        match self.type:
            case StructType():
                return StorageStruct(self, self.type)
            case ArrayType():
                return StorageArray(self, self.type)
            case MappingType():
                return StorageMapping(self, self.type)
        return _read(self)

    def set(self, value: Any) -> None:
        """Write a value. Raises ArgumentError before anything is written."""
        changes: dict[int, int] = {}
        _write(self, value, changes)
        self.write_slots(changes)


class StorageStruct:
    """A live view of the variables of a contract, a Vyper module or a struct.

    Read and assign them as attributes or by key. An unknown name raises AttributeError.
    The view compares like a Struct, and `copy.copy` returns its current value. Both
    leave out mappings.
    """

    # These names are mangled, so that they cannot hide a variable such as `_type`.
    __slots__ = ("__location", "__type")

    def __init__(self, location: Location, kind: StructType) -> None:
        self.__location = location
        self.__type = kind

    def __member(self, name: str) -> Location:
        location, members = self.__location, self.__type.members
        if name in members:
            return location.part(f".{name}", members[name], location.slot)
        if keys := [f'["{key}"]' for key in members if key.endswith(f".{name}")]:
            raise AttributeError(
                f"{location.path} has several variables called {name}: use "
                f"{' or '.join(keys)}"
            )
        hint = did_you_mean_hint(str(name), members) if members else "it has none"
        raise AttributeError(f"{location.path} has no variable {name}; {hint}")

    def __getitem__(self, name: str) -> Any:
        return self.__member(name).get()

    def __setitem__(self, name: str, value: Any) -> None:
        self.__member(name).set(value)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_StorageStruct__"):
            raise AttributeError(name)
        return self[name]

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_StorageStruct__"):
            super().__setattr__(name, value)
        else:
            self[name] = value

    def __dir__(self) -> list[str]:
        return list(self.__type.members)

    def __iter__(self) -> Iterator[Any]:
        members: Iterable[Any] = self.__copy__()
        return iter(members)

    def __copy__(self, _memo: object = None) -> Any:
        return _read(self.__location)

    __deepcopy__ = __copy__

    def __eq__(self, other: object) -> bool:
        return bool(self.__copy__() == other)

    def __repr__(self) -> str:
        return _describe(self.__location)


class StorageArray(Sequence[Any]):
    """A live view of an array, whose items can be read and assigned.

    An index beyond its length raises IndexError. The view compares like a list, and
    `copy.copy` returns its current value.
    """

    def __init__(self, location: Location, kind: ArrayType) -> None:
        self._location = location
        self._type = kind

    def __len__(self) -> int:
        return _array_length(self._location, self._type)

    def _item(self, index: int) -> Location:
        length = _array_length(self._location, self._type)
        if not -length <= operator.index(index) < length:
            raise IndexError(
                f"{self._location.path} has {length} items, and no index {index}"
            )
        return _item(self._location, self._type, index % length)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            positions = range(_array_length(self._location, self._type))[index]
            _require_manageable(self._location, positions)
            return abi.DecodedArray(_read(self._item(each)) for each in positions)
        return self._item(index).get()

    def __setitem__(self, index: int, value: Any) -> None:
        self._item(index).set(value)

    def append(self, value: Any) -> None:
        """Add an item to a dynamic array. Raises ArgumentError if it is full."""
        length = len(self)
        self._resize(length + 1, _item(self._location, self._type, length), value)

    def pop(self) -> Any:
        """Remove the last item of a dynamic array, and return it."""
        last = self._item(-1)
        value = _read(last)
        self._resize(len(self) - 1, last, _ZERO)
        return value

    def _resize(self, length: int, changed_item: Location, value: Any) -> None:
        _validate_array_length(self._location, self._type, length)
        changes = {self._location.slot: length}
        _write(changed_item, value, changes)
        self._location.write_slots(changes)

    def __copy__(self, _memo: object = None) -> Any:
        return _read(self._location)

    __deepcopy__ = __copy__

    def __eq__(self, other: object) -> bool:
        return bool(self.__copy__() == other)

    def __repr__(self) -> str:
        return _describe(self._location)


class StorageMapping:
    """A live view of a mapping, whose entries can be read, assigned and deleted.

    The EVM does not store the keys, so iterating or comparing raises TypeError.
    """

    def __init__(self, location: Location, kind: MappingType) -> None:
        self._location = location
        self._type = kind

    def _entry(self, key: Any) -> Location:
        location, kind = self._location, self._type
        encoded = _encode(location.part("'s key", Variable(kind.key, 0), 0), key)
        slot = location.slot.to_bytes(WORD_BYTES)
        if not kind.is_vyper:
            digest = keccak256(encoded + slot)
        elif isinstance(kind.key, BytesType):
            digest = keccak256(slot + keccak256(encoded))
        else:
            digest = keccak256(slot + encoded)
        suffix = f"[{abi.short_repr(key)}]"
        return location.part(suffix, Variable(kind.value, 0), int.from_bytes(digest))

    def __getitem__(self, key: Any) -> Any:
        return self._entry(key).get()

    def __setitem__(self, key: Any, value: Any) -> None:
        self._entry(key).set(value)

    def __delitem__(self, key: Any) -> None:
        self._entry(key).set(_ZERO)

    def _refuse(self, *_: object) -> NoReturn:
        raise _whole_mapping_error(self._location)

    __iter__ = __contains__ = __eq__ = __bool__ = __copy__ = __deepcopy__ = _refuse

    def __repr__(self) -> str:
        return f"<mapping {self._location.path}>"


def _whole_mapping_error(location: Location) -> ArgumentError:
    return ArgumentError(f"{location.path} is a mapping: select an entry by its key")


def _describe(location: Location) -> str:
    try:
        return repr(_read(location))
    except (ArgumentError, SourcesError) as error:
        return f"<{error}>"


def _require_manageable(location: Location, positions: range) -> range:
    if positions[MAX_ITEMS_AT_ONCE:]:
        raise ArgumentError(
            f"{location.path} has over {MAX_ITEMS_AT_ONCE:,} items or words, which is "
            "too long to read or write as a whole"
        )
    return positions


def _array_length(location: Location, kind: ArrayType) -> int:
    return location.read_slot(location.slot) if kind.length is None else kind.length


def _data_slot(location: Location, kind: ArrayType | BytesType) -> int:
    """Return the slot at which the content of a dynamic array or string begins."""
    if kind.max_length is not None:
        return location.slot + 1
    return int.from_bytes(keccak256(location.slot.to_bytes(WORD_BYTES)))


def _item(location: Location, kind: ArrayType, index: int) -> Location:
    base_slot = _data_slot(location, kind) if kind.length is None else location.slot
    return location.part(f"[{index}]", array_item(kind.item, index), base_slot)


def _members_without_mappings(
    location: Location, kind: StructType
) -> dict[str, Location]:
    return {
        name: location.part(f".{name}", member, location.slot)
        for name, member in kind.members.items()
        if not isinstance(member.type, MappingType)
    }


# -- reading


def _read(location: Location) -> Any:
    match kind := location.type:
        case ValueType():
            return _read_value(location, kind)
        case BytesType():
            parameter = AbiParameter(kind.abi_type, "", ())
            return abi.to_python_value(parameter, _read_bytes(location, kind))
        case ArrayType():
            return StorageArray(location, kind)[:]
        case StructType():
            members = _members_without_mappings(location, kind)
            return abi.make_struct(tuple(members), list(map(_read, members.values())))
    raise _whole_mapping_error(location)


def _read_value(location: Location, kind: ValueType) -> Any:
    end = WORD_BYTES - location.offset
    word = location.read_slot(location.slot).to_bytes(WORD_BYTES)
    raw = word[end - kind.size_bytes : end]
    if kind.abi_type.startswith("bytes"):
        encoded = raw.ljust(WORD_BYTES, b"\0")
    else:
        is_negative = kind.abi_type.startswith(("int", "fixed")) and raw[0] >= 0x80
        encoded = raw.rjust(WORD_BYTES, b"\xff" if is_negative else b"\0")
    try:
        return abi.decode([AbiParameter(kind.abi_type, "", ())], encoded)[0]
    except ValueError:
        raise SourcesError(
            f"{location.path} holds 0x{raw.hex()}, which is not a valid "
            f"{kind.abi_type}: is this the right contract for the address?"
        ) from None


def _content_slots(location: Location, kind: BytesType, length: int) -> range:
    first = _data_slot(location, kind)
    return _require_manageable(location, range(first, first + words_for(length)))


def _read_bytes(location: Location, kind: BytesType) -> bytes:
    length = header = location.read_slot(location.slot)
    if kind.max_length is None:
        # Solidity stores twice the length, plus one if the content is in other slots.
        if header % 2 == 0:
            return header.to_bytes(WORD_BYTES)[: header % 256 // 2]
        length = header // 2
    words = map(location.read_slot, _content_slots(location, kind, length))
    return b"".join(word.to_bytes(WORD_BYTES) for word in words)[:length]


# -- writing


def _encode(location: Location, value: Any) -> bytes:
    """Return a value's ABI word, or the unpadded content of a string."""
    kind = location.type
    assert isinstance(kind, ValueType | BytesType)
    parameter = AbiParameter(kind.abi_type, location.path, ())
    if isinstance(kind, ValueType):
        return bytes(WORD_BYTES) if value is _ZERO else abi.encode([parameter], [value])
    if value is _ZERO:
        return b""
    content = bytes(abi.validate_argument(parameter, value, location.path))
    if kind.max_length is not None and len(content) > kind.max_length:
        raise ArgumentError(
            f"{location.path} holds at most {kind.max_length} bytes, not {len(content)}"
        )
    return content


def _write(location: Location, value: Any, changes: dict[int, int]) -> None:
    """Add the words that store `value` to `changes`, by slot."""
    if isinstance(value, StorageStruct | StorageArray):
        value = value.__copy__()
    match kind := location.type:
        case ValueType():
            _write_value(location, kind, _encode(location, value), changes)
        case BytesType():
            _write_bytes(location, kind, _encode(location, value), changes)
        case ArrayType():
            _write_array(location, kind, value, changes)
        case StructType():
            _write_struct(location, kind, value, changes)
        case _:
            raise _whole_mapping_error(location)


def _write_value(
    location: Location, kind: ValueType, encoded: bytes, changes: dict[int, int]
) -> None:
    size, slot = kind.size_bytes, location.slot
    raw = encoded[:size] if kind.abi_type.startswith("bytes") else encoded[-size:]
    previous = changes[slot] if slot in changes else location.read_slot(slot)
    word = bytearray(previous.to_bytes(WORD_BYTES))
    end = WORD_BYTES - location.offset
    word[end - size : end] = raw
    changes[slot] = int.from_bytes(word)


def _write_bytes(
    location: Location, kind: BytesType, content: bytes, changes: dict[int, int]
) -> None:
    header = length = len(content)
    if kind.max_length is None:
        # Solidity assumes that the slots after the end of the content are zero.
        old_length = len(_read_bytes(location, kind))
        changes.update(dict.fromkeys(_content_slots(location, kind, old_length), 0))
        if length < WORD_BYTES:
            changes[location.slot] = _first_word(content) + 2 * length
            return
        header = 2 * length + 1
    changes[location.slot] = header
    for index, slot in enumerate(_content_slots(location, kind, length)):
        changes[slot] = _first_word(content, index * WORD_BYTES)


def _first_word(content: bytes, start: int = 0) -> int:
    return int.from_bytes(content[start : start + WORD_BYTES].ljust(WORD_BYTES, b"\0"))


def _validate_array_length(location: Location, kind: ArrayType, length: int) -> None:
    if kind.length not in (None, length):
        raise ArgumentError(
            f"{location.path} holds exactly {kind.length} items, not {length}"
        )
    if kind.max_length is not None and length > kind.max_length:
        raise ArgumentError(
            f"{location.path} holds at most {kind.max_length} items, not {length}"
        )


def _write_array(
    location: Location, kind: ArrayType, value: Any, changes: dict[int, int]
) -> None:
    items: Sequence[Any] = []
    if value is not _ZERO:
        try:
            items = abi.validate_list_argument(value, None)
        except ValueError as error:
            raise ArgumentError(f"{location.path} is an array: {error}") from None
        _validate_array_length(location, kind, len(items))
    if kind.length is None:
        changes[location.slot] = len(items)
    # Removed items are cleared, because Solidity's `push()` assumes that they are zero.
    count = max(len(items), _array_length(location, kind))
    for index in _require_manageable(location, range(count)):
        item = items[index] if index < len(items) else _ZERO
        _write(_item(location, kind, index), item, changes)


def _write_struct(
    location: Location, kind: StructType, value: Any, changes: dict[int, int]
) -> None:
    members = _members_without_mappings(location, kind)
    if value is _ZERO:
        value = [_ZERO] * len(members)
    try:
        fields = abi.validate_struct_fields(list(members), value)
    except ValueError as error:
        raise ArgumentError(f"{location.path} is a struct: {error}") from None
    for member, field in zip(members.values(), fields, strict=True):
        _write(member, field, changes)
