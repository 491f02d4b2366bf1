"""Finds the storage variables and the immutables of a Vyper contract.

Positions come from `vyper -f layout`, and types from the declarations in the source.
Immutables follow the runtime code, where they are arranged in words as in storage.
"""

import ast
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from chandlery.contract_testing.sources.interfaces import WORD_BYTES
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
    allocate,
    slot_count,
)
from chandlery.contract_testing.sources.vyper_declarations import (
    BUILTIN_TYPE_PATTERN,
    VyperModule,
)


def vyper_storage(layout: Mapping[str, Any], module: VyperModule) -> StructType:
    """Return the storage variables. Those of an initialized module form a struct."""
    # Early releases of Vyper 0.3 list the variables without any sections.
    is_flat = any(map(_is_variable, layout.values()))
    entries = layout if is_flat else layout.get("storage_layout", {})
    return StructType(partial(_variables, entries, module))


def vyper_immutables(layout: Mapping[str, Any], module: VyperModule) -> StructType:
    """Return the immutables, whose slots count words from the first immutable."""
    return StructType(partial(_variables, layout.get("code_layout", {}), module))


def immutables_in(code: bytes, layout: Mapping[str, Any]) -> bytes:
    """Return the part of a contract's deployed code that holds its immutables."""
    entries = _all_entries(layout.get("code_layout", {}))
    size = max((entry["offset"] + entry["length"] for entry in entries), default=0)
    return code[len(code) - size :]


def storage_slots(layout: Mapping[str, Any]) -> list[int]:
    """Return the slot of each variable, by which two builds can be compared."""
    entries = _all_entries(layout.get("storage_layout", {}))
    return [entry["slot"] for entry in entries]


def _is_variable(entry: Mapping[str, Any]) -> bool:
    return isinstance(entry.get("type"), str)


def _all_entries(entries: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    for entry in entries.values():
        yield from [entry] if _is_variable(entry) else _all_entries(entry)


def _variables(entries: Mapping[str, Any], module: VyperModule) -> dict[str, Variable]:
    variables = {}
    for name, entry in entries.items():
        if entry.get("type") == "nonreentrant lock":
            continue
        try:
            variables[name] = _variable(name, entry, module)
        except SourcesError as error:
            variables[name] = Variable(UnknownType(str(error)), 0)
    return variables


def _variable(name: str, entry: Mapping[str, Any], module: VyperModule) -> Variable:
    if not _is_variable(entry):
        load_members = partial(_variables, entry, module.imported_module(name))
        return Variable(StructType(load_members), 0)
    if name in module.variables:
        kind = _type_of(module.variables[name], module)
        if "offset" in entry:
            return Variable(kind, entry["offset"] // WORD_BYTES)
        if entry.get("n_slots") in (None, slot_count(kind)):
            return Variable(kind, entry["slot"])
    raise SourcesError(f"{module.source.path} does not match the compiler's layout")


def _type_of(annotation: ast.expr, module: VyperModule) -> StorageType:
    match annotation:
        case ast.Subscript(ast.Name("HashMap"), ast.Tuple([key, value])):
            key_type = _type_of(key, module)
            return MappingType(key_type, _type_of(value, module), is_vyper=True)
        case ast.Subscript(ast.Name("DynArray"), ast.Tuple([item, length])):
            max_length = module.evaluate_length(length)
            return ArrayType(_type_of(item, module), max_length=max_length)
        case ast.Subscript(ast.Name("String" | "Bytes" as name), length):
            return BytesType(name.lower(), module.evaluate_length(length))
        case ast.Subscript(item, length):
            return ArrayType(_type_of(item, module), module.evaluate_length(length))
        case ast.Name(name) if BUILTIN_TYPE_PATTERN.fullmatch(name):
            return ValueType("int168" if name == "decimal" else name)
        case ast.Name() | ast.Attribute():
            return _declared_type(*module.resolve(annotation))
    raise SourcesError(f"the type {ast.unparse(annotation)} is not supported")


def _declared_type(module: VyperModule, name: str) -> StorageType:
    keyword = module.keywords_by_type.get(name)
    if keyword == "struct":
        members = module.structs[name].items()
        types = {member: _type_of(kind, module) for member, kind in members}
        return StructType(partial(allocate, types))
    if keyword in ("flag", "enum"):
        return ValueType("uint256")
    if keyword == "interface" or name == "__interface__" or name in module.imports:
        return ValueType("address")
    raise SourcesError(f"{module.source.path} does not declare the type {name}")
