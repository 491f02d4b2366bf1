"""Finds the storage variables of a Solidity contract.

solc's `storageLayout` is used where the build has it. Foundry and Hardhat leave it out
by default. For Foundry, solc then analyzes the recorded sources again. Hardhat keeps
solc's syntax trees, from which the layout follows without a compiler. The trees also
have what `storageLayout` omits: ERC-7201 namespaces and user-defined value types.

Source: "Layout of State Variables in Storage" in the Solidity documentation.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeAlias

from chandlery.contract_testing.sources.build_details import SolidityDetails
from chandlery.contract_testing.sources.interfaces import WORD_BYTES
from chandlery.contract_testing.sources.solc import analyze_solidity
from chandlery.contract_testing.sources.solidity import syntax_trees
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
)
from chandlery.node.primitives.keccak import keccak256

Node: TypeAlias = Mapping[str, Any]
NAMESPACE_PATTERN = re.compile(r"@custom:storage-location\s+erc7201:(\S+)")
TYPES_BY_IDENTIFIER_PREFIX: dict[str, StorageType] = {
    "t_bool": ValueType("bool", 1),
    "t_address": ValueType("address", 20),
    "t_contract": ValueType("address", 20),
    "t_function_internal": ValueType("uint64", 8),
    "t_function_external": ValueType("bytes24", 24),
    "t_string_": BytesType("string"),
    "t_bytes_": BytesType("bytes"),
}


def solidity_storage(name: str, details: SolidityDetails, root: Path) -> StructType:
    """Return the variables of the contract `name`. Raises SourcesError."""
    layout, trees = details.storage_layout, details.syntax_trees
    if not trees:
        try:
            output = analyze_solidity(details.compiler_input(), root)
        except SourcesError as error:
            if layout is None:
                raise SourcesError(
                    f"{name} was built without a storage layout, and {error}; add "
                    '"storageLayout" to the compiler\'s output (`extra_output` in '
                    "foundry.toml, or `outputSelection`)"
                ) from None
        else:
            trees = syntax_trees(output)
            entries = output.get("contracts", {}).get(details.source_name, {})
            layout = entries.get(name, {}).get("storageLayout")
    declarations = _Declarations(trees, details.source_name, name)
    if layout is None:
        variables = declarations.state_variables()
    else:
        variables = {
            declarations.qualified_name(entry): _variable(entry, layout, declarations)
            for entry in layout["storage"]
        }
    variables.update(declarations.namespaces())
    names = _shorten_unique_names(variables)
    # A library's namespace never takes a name away from the contract's own variables.
    used = dict(declarations.library_namespaces())
    for short, variable in _shorten_unique_names(variables | used).items():
        if any(variable is namespace for namespace in used.values()):
            names[short] = variable
    return StructType(lambda: names)


def _shorten_unique_names(variables: Mapping[str, Variable]) -> dict[str, Variable]:
    """Keep the form `Base.name` only where several base contracts declare the name."""
    names = {qualified: qualified.rpartition(".")[2] for qualified in variables}
    counts = Counter(names.values())
    return {
        name if counts[name] == 1 else qualified: variables[qualified]
        for qualified, name in names.items()
    }


def _variable(entry: Node, layout: Node, declarations: _Declarations) -> Variable:
    kind = _layout_type(entry["type"], layout, declarations)
    return Variable(kind, int(entry["slot"]), entry["offset"])


def _layout_type(
    identifier: str, layout: Node, declarations: _Declarations
) -> StorageType:
    entry = layout["types"][identifier]

    def part(key: str) -> StorageType:
        return _layout_type(entry[key], layout, declarations)

    if "key" in entry:
        return MappingType(part("key"), part("value"))
    if "base" in entry:
        return ArrayType(part("base"), _array_length(entry["label"]))
    if "members" in entry:
        return StructType(
            lambda: {
                member["label"]: _variable(member, layout, declarations)
                for member in entry["members"]
            }
        )
    if identifier.startswith("t_enum"):
        return _elementary_type(f"t_uint{8 * int(entry['numberOfBytes'])}")
    if identifier.startswith("t_userDefinedValueType"):
        if node := declarations.nodes_by_id.get(int(identifier.rpartition(")")[2])):
            return declarations.type_of(node)
        return UnknownType(f"the source that defines {entry['label']} is unavailable")
    return _elementary_type(identifier)


def _array_length(type_name: str) -> int | None:
    digits = type_name.rpartition("[")[2].partition("]")[0]
    return int(digits) if digits else None


def _elementary_type(identifier: str) -> StorageType:
    for prefix, kind in TYPES_BY_IDENTIFIER_PREFIX.items():
        if identifier.startswith(prefix):
            return kind
    if match := re.match(r"t_(u?int|u?fixed|bytes)(\d+)", identifier):
        size = int(match[2]) if match[1] == "bytes" else int(match[2]) // 8
        return ValueType(identifier.removeprefix("t_"), size)
    return UnknownType(f"the type {identifier} is not supported")


def _scope_name(path: str, outer: Node) -> str:
    """Return the name of a library, or the file's for a definition outside of one."""
    is_contract = outer["nodeType"] == "ContractDefinition"
    return str(outer["name"]) if is_contract else Path(path).stem


def _namespace_slot(node: Node) -> int | None:
    """Return the first slot of a struct that has an ERC-7201 storage location."""
    if node["nodeType"] != "StructDefinition":
        return None
    comment = (node.get("documentation") or {}).get("text", "")
    if (match := NAMESPACE_PATTERN.search(comment)) is None:
        return None
    seed = int.from_bytes(keccak256(match[1].encode())) - 1
    return int.from_bytes(keccak256(seed.to_bytes(WORD_BYTES))) & ~0xFF


class _Declarations:
    """What solc's syntax trees, if there are any, declare for one contract."""

    def __init__(self, trees: Mapping[str, Node], source_name: str, name: str) -> None:
        self.nodes_by_id: dict[int, Node] = {
            node["id"]: node
            for tree in trees.values()
            for outer in tree["nodes"]
            for node in (outer, *outer.get("nodes", ()))
        }
        self._name = name
        self._trees = trees
        self._contracts = [
            self.nodes_by_id[base]
            for node in trees.get(source_name, {}).get("nodes", ())
            if node["nodeType"] == "ContractDefinition" and node["name"] == name
            for base in reversed(node["linearizedBaseContracts"])
        ]

    def _members(self, node_type: str) -> Iterator[tuple[str, Node]]:
        for contract in self._contracts:
            for node in contract["nodes"]:
                if node["nodeType"] == node_type:
                    yield f"{contract['name']}.{node['name']}", node

    def qualified_name(self, entry: Node) -> str:
        """Return `Base.name` for an entry of `storageLayout`."""
        for name, node in self._members("VariableDeclaration"):
            if node["id"] == entry["astId"]:
                return name
        return f"slot{entry['slot']}+{entry['offset']}.{entry['label']}"

    def state_variables(self) -> dict[str, Variable]:
        """Return the variables that `storageLayout` would list."""
        if not self._contracts:
            raise SourcesError(f"the build has no syntax tree of {self._name}")
        types = {
            name: self.type_of(node["typeName"])
            for name, node in self._members("VariableDeclaration")
            if not node["constant"]
            and node.get("mutability") != "immutable"
            and node["storageLocation"] != "transient"
        }
        return allocate(types, self._first_slot())

    def _first_slot(self) -> int:
        if not (specifier := self._contracts[-1].get("storageLayout")):
            return 0
        kind = specifier["baseSlotExpression"]["typeDescriptions"]["typeIdentifier"]
        if (match := re.fullmatch(r"t_rational_(\d+)_by_1", kind)) is None:
            raise SourcesError(
                f"{self._name} computes its `layout at` position: add "
                '"storageLayout" to the compiler\'s `outputSelection`'
            )
        return int(match[1])

    def namespaces(self) -> Iterator[tuple[str, Variable]]:
        """Yield the contract's structs that have an ERC-7201 storage location."""
        for name, node in self._members("StructDefinition"):
            if (slot := _namespace_slot(node)) is not None:
                yield name, Variable(self.type_of(node), slot)

    def library_namespaces(self) -> Iterator[tuple[str, Variable]]:
        """Yield the ERC-7201 namespaces that the contract uses but does not inherit."""
        used = self._used_declarations()
        inherited = {contract["id"] for contract in self._contracts}
        found = [
            (path, f"{_scope_name(path, outer)}.{node['name']}", node, slot)
            for path, tree in self._trees.items()
            for outer in tree["nodes"]
            if outer["id"] not in inherited
            for node in outer.get("nodes", [outer])
            if node["id"] in used and (slot := _namespace_slot(node)) is not None
        ]
        counts = Counter(name for _, name, _, _ in found)
        for path, name, node, slot in found:
            unique_name = name if counts[name] == 1 else f"{path}:{name}"
            yield unique_name, Variable(self.type_of(node), slot)

    def _used_declarations(self) -> set[int]:
        """Return the ids of what the contract refers to, also through libraries.

        The functions of other contracts are not followed, because they run on their
        own storage. A library counts as a whole.
        """
        owners = {
            node["id"]: outer
            for tree in self._trees.values()
            for outer in tree["nodes"]
            for node in (outer, *outer.get("nodes", ()))
        }
        used: set[int] = set()
        followed: set[int] = set()
        pending: list[Any] = list(self._contracts)
        while pending:
            node = pending.pop()
            if isinstance(node, list):
                pending += node
            elif isinstance(node, dict):
                pending += node.values()
                # Inline assembly names what it refers to as `declaration`.
                target = node.get("referencedDeclaration", node.get("declaration"))
                if target is None or target not in owners:
                    continue
                used.add(target)
                owner = owners[target]
                is_shared_code = owner.get("contractKind") in (None, "library")
                if is_shared_code and owner["id"] not in followed:
                    followed.add(owner["id"])
                    used.update(member["id"] for member in owner.get("nodes", ()))
                    pending.append(owner)
        return used

    def type_of(self, node: Node) -> StorageType:
        """Return the type that a node names or defines."""
        match node["nodeType"]:
            case "Mapping":
                key = self.type_of(node["keyType"])
                return MappingType(key, self.type_of(node["valueType"]))
            case "ArrayTypeName":
                length = _array_length(node["typeDescriptions"]["typeString"])
                return ArrayType(self.type_of(node["baseType"]), length)
            case "UserDefinedTypeName":
                return self.type_of(self.nodes_by_id[node["referencedDeclaration"]])
            case "UserDefinedValueTypeDefinition":
                return self.type_of(node["underlyingType"])
            case "ContractDefinition":
                return _elementary_type("t_address")
            case "EnumDefinition":
                is_small = len(node["members"]) <= 256
                return _elementary_type("t_uint8" if is_small else "t_uint16")
            case "StructDefinition":
                return StructType(lambda: self._struct_members(node))
        return _elementary_type(node["typeDescriptions"]["typeIdentifier"])

    def _struct_members(self, struct: Node) -> dict[str, Variable]:
        return allocate(
            {node["name"]: self.type_of(node["typeName"]) for node in struct["members"]}
        )
