"""The types and positions of a contract's variables, in one form for both languages.

Solidity packs small values into one slot, and stores dynamic data at hashed slots.
Vyper gives each value a whole slot, and reserves the maximum length of dynamic data.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, TypeAlias

from chandlery.contract_testing.sources.interfaces import WORD_BYTES
from chandlery.contract_testing.sources.source_map import SourcesError


@dataclass(frozen=True)
class ValueType:
    """A type that fits into one slot, of which it occupies `size_bytes`."""

    abi_type: str
    size_bytes: int = WORD_BYTES


@dataclass(frozen=True)
class BytesType:
    """A `string` or `bytes`. Only Vyper's have a `max_length`."""

    abi_type: str
    max_length: int | None = None


@dataclass(frozen=True)
class ArrayType:
    """An array with a fixed `length`, or a dynamic one. Vyper's has a `max_length`."""

    item: StorageType
    length: int | None = None
    max_length: int | None = None


@dataclass(frozen=True)
class MappingType:
    """A mapping. The two languages hash a key and a slot in opposite order."""

    key: StorageType
    value: StorageType
    is_vyper: bool = False


@dataclass(frozen=True)
class StructType:
    """Named variables: those of a struct, a Vyper module or a whole contract."""

    load_members: Callable[[], Mapping[str, Variable]]

    @cached_property
    def members(self) -> Mapping[str, Variable]:
        """The members, which are loaded late because a struct may refer to itself."""
        return self.load_members()


@dataclass(frozen=True)
class UnknownType:
    """A type that could not be determined. Other variables remain usable."""

    reason: str


StorageType: TypeAlias = (
    ValueType | BytesType | ArrayType | MappingType | StructType | UnknownType
)


class Variable(NamedTuple):
    """A type at a slot. `offset` counts bytes from the slot's least significant end."""

    type: StorageType
    slot: int
    offset: int = 0


def words_for(size_bytes: int) -> int:
    """Return the number of words that hold `size_bytes`."""
    return -(-size_bytes // WORD_BYTES)


def slot_count(kind: StorageType) -> int:
    """Return the number of consecutive slots of a type. Raises SourcesError."""
    match kind:
        case BytesType(max_length=int(max_length)):
            return 1 + words_for(max_length)
        case ArrayType(length=int(length)):
            return _end_slot(array_item(kind.item, length - 1))
        case ArrayType(max_length=int(max_length)):
            return 1 + max_length * slot_count(kind.item)
        case StructType():
            return max(map(_end_slot, kind.members.values()), default=0)
        case UnknownType():
            raise SourcesError(kind.reason)
    return 1


def _end_slot(variable: Variable) -> int:
    return variable.slot + slot_count(variable.type)


def array_item(item: StorageType, index: int) -> Variable:
    """Return the position of an array's item, relative to the first item."""
    if isinstance(item, ValueType):
        slot, position = divmod(index, WORD_BYTES // item.size_bytes)
        return Variable(item, slot, position * item.size_bytes)
    return Variable(item, index * slot_count(item))


def allocate(
    types: Mapping[str, StorageType], first_slot: int = 0
) -> dict[str, Variable]:
    """Place variables one after another, and pack values that fit into one slot."""
    variables = {}
    position = first_slot * WORD_BYTES
    for name, kind in types.items():
        if isinstance(kind, ValueType):
            size = kind.size_bytes
        else:
            size = slot_count(kind) * WORD_BYTES
        if position % WORD_BYTES + size > WORD_BYTES:
            position = words_for(position) * WORD_BYTES
        variables[name] = Variable(kind, *divmod(position, WORD_BYTES))
        position += size
    return variables
