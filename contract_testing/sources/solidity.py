"""Reads the output of solc, and of the tools that wrap it.

| file | written by |
|---|---|
| `{"contracts": .., "sourceList": ..}` | `solc --combined-json` |
| `{"contracts": .., "sources": ..}` | `solc --standard-json` |
| `{"input": .., "output": ..}` | Hardhat 2 and Foundry (build-info) |
| `{"input": ..}`, `{"output": ..}` | Hardhat 3 (build-info in two files) |
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.common.documents import parse_json
from chandlery.contract_testing.sources.build_details import SolidityDetails
from chandlery.contract_testing.sources.files import (
    parse_compiler_output,
    read_compiler_output,
)
from chandlery.contract_testing.sources.solidity_source_map import (
    BytecodeWithSourceMap,
    SourceFiles,
    make_compiled_contract,
)
from chandlery.contract_testing.sources.source_map import CompiledContract

HARDHAT_PROJECT_PATH_PREFIX = "project/"
"""The path prefix under which Hardhat 3 compiles a project's own files."""


def is_solidity_output(document: object) -> bool:
    """Return whether `document` has one of the formats in this module's docstring."""
    names = ({"contracts"}, {"output"}, {"input"})
    return isinstance(document, dict) and any(n <= document.keys() for n in names)


def contracts_from_solc_output(
    document: Mapping[str, Any], artifact_path: Path
) -> list[CompiledContract]:
    """Return the contracts in solc output that was read from the file `artifact_path`.

    Raises ValueError, LookupError, TypeError or AttributeError for other documents.
    """
    if "output" in document or "input" in document:
        return _contracts_from_build_info(document, artifact_path)
    entries = document["contracts"]
    if "sourceList" not in document and not any(".sol:" in name for name in entries):
        return _contracts_from_standard_json(document, {}, artifact_path)
    # Output without source maps has no list of its sources.
    paths = document.get("sourceList") or {key.rpartition(":")[0] for key in entries}
    files = SourceFiles(
        dict(enumerate(paths)), artifact_path, hashes=source_hashes(entries.values())
    )
    contracts = []
    for full_name, entry in entries.items():
        path, _, name = full_name.rpartition(":")
        creation = BytecodeWithSourceMap(entry.get("bin", ""), entry.get("srcmap", ""))
        runtime = BytecodeWithSourceMap(
            entry.get("bin-runtime", ""), entry.get("srcmap-runtime", "")
        )
        abi = abi_from_contract_json(entry)
        contract = make_compiled_contract(
            path,
            name,
            abi,
            files,
            creation,
            runtime,
            _contract_metadata(entry).get("settings"),
        )
        contracts.append(with_build_details(contract, entry, files))
    return contracts


def with_build_details(
    contract: CompiledContract, entry: Mapping[str, Any], files: SourceFiles
) -> CompiledContract:
    """Attach the layout in a contract's entry, and the means to compile it again."""
    # The rest of the entry is large, and need not stay in memory.
    stored_layout = entry.get("storageLayout") or entry.get("storage-layout")
    stored_metadata = {"metadata": entry.get("metadata")}

    def load_details() -> SolidityDetails:
        layout = stored_layout
        if isinstance(layout, str):  # --combined-json did this up to Solidity 0.7.
            layout = parse_json(layout, "a storage layout")
        load_input = partial(files.compiler_input, _contract_metadata(stored_metadata))
        return SolidityDetails(contract.path, layout, {}, load_input)

    return replace(contract, load_build_details=load_details)


def syntax_trees(output: Mapping[str, Any]) -> dict[str, Any]:
    """Return the syntax trees in standard JSON output by file, if it has them all."""
    trees = {
        path: entry.get("ast") for path, entry in output.get("sources", {}).items()
    }
    return trees if all(trees.values()) else {}


def _contract_metadata(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a contract's metadata, which solc itself writes as a JSON string."""
    metadata = entry.get("metadata")
    if isinstance(metadata, str) and metadata.startswith("{"):
        metadata = parse_compiler_output(metadata, "a contract's metadata")
    return metadata if isinstance(metadata, dict) else {}


def source_hashes(entries: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the hashes that the contracts' metadata records, by source path."""
    sources = (_contract_metadata(entry).get("sources", {}) for entry in entries)
    return {path: digest for hashes in sources for path, digest in hashes.items()}


def _transitive_import_paths(path: str, sources: Mapping[str, Any]) -> set[str]:
    """Return a file and all that it imports, or all files without syntax trees."""
    imported = set()
    stack = [path]
    while stack:
        if (name := stack.pop()) in imported:
            continue
        imported.add(name)
        if not (nodes := sources.get(name, {}).get("ast", {}).get("nodes")):
            return set(sources)
        stack += (node["absolutePath"] for node in nodes if "absolutePath" in node)
    return imported


def _contracts_from_build_info(
    document: Mapping[str, Any], artifact_path: Path
) -> list[CompiledContract]:
    """Return the contracts of a build-info, which Hardhat 3 splits into two files."""
    name = artifact_path.name.removesuffix(".json").removesuffix(".output")
    input_document = (
        document
        if "input" in document
        else _read_json_next_to_artifact(artifact_path, f"{name}.json")
    )
    output_document = (
        document
        if "output" in document
        else _read_json_next_to_artifact(artifact_path, f"{name}.output.json")
    )
    if "output" not in output_document:
        return []
    compiler_input = input_document.get("input", {})
    names = {
        solc_name: name
        for name, solc_name in input_document.get("userSourceNameMap", {}).items()
    }
    return _contracts_from_standard_json(
        output_document["output"], compiler_input, artifact_path, names
    )


def _read_json_next_to_artifact(artifact_path: Path, name: str) -> Mapping[str, Any]:
    path = artifact_path.with_name(name)
    document = read_compiler_output(path) if path.exists() else {}
    return document if isinstance(document, dict) else {}


def _contracts_from_standard_json(
    output: Mapping[str, Any],
    compiler_input: Mapping[str, Any],
    artifact_path: Path,
    names: Mapping[str, str] | None = None,
) -> list[CompiledContract]:
    """Return the contracts in standard JSON output.

    `names` maps the compiler's source names to the user's, where they differ.
    """

    def display_path(path: str) -> str:
        return (names or {}).get(path, path.removeprefix(HARDHAT_PROJECT_PATH_PREFIX))

    input_sources = compiler_input.get("sources", {})
    trees = syntax_trees(output)
    sources = output.get("sources", {})
    paths = {entry["id"]: display_path(path) for path, entry in sources.items()}
    texts = {display_path(path): entry for path, entry in input_sources.items()}
    all_entries = (
        item for entries in output["contracts"].values() for item in entries.values()
    )
    files = SourceFiles(
        paths,
        artifact_path,
        texts,
        None if input_sources else source_hashes(all_entries),
    )
    contracts = []
    for path, entries in output["contracts"].items():
        # An incremental build keeps an artifact whose own sources are unchanged.
        find_changed = partial(
            files.changed_paths,
            [*map(display_path, _transitive_import_paths(path, sources))],
        )
        for name, entry in entries.items():
            evm = entry.get("evm", {})
            creation, runtime = (
                read_bytecode_with_source_map(evm.get(kind))
                for kind in ("bytecode", "deployedBytecode")
            )
            settings = (compiler_input or _contract_metadata(entry)).get("settings")
            contract = make_compiled_contract(
                display_path(path),
                name,
                abi_from_contract_json(entry),
                files,
                creation,
                runtime,
                settings,
            )
            if trees or input_sources:
                load_details = partial(
                    SolidityDetails,
                    path,
                    entry.get("storageLayout"),
                    trees,
                    lambda: compiler_input,
                )
                contract = replace(contract, load_build_details=load_details)
            else:
                contract = with_build_details(contract, entry, files)
            contracts.append(replace(contract, find_changed_sources=find_changed))
    return contracts


def abi_from_contract_json(entry: Mapping[str, Any]) -> tuple[Mapping[str, Any], ...]:
    """Return the ABI in a contract's entry."""
    abi = entry.get("abi", ())
    # Up to Solidity 0.7, --combined-json stores the ABI as a JSON string.
    if isinstance(abi, str):
        abi = parse_json(abi, "an interface")
    return tuple(abi)


def read_bytecode_with_source_map(entry: object) -> BytecodeWithSourceMap:
    """Return the bytecode in an artifact's field, with its source map if it has one."""
    if isinstance(entry, str):
        return BytecodeWithSourceMap(entry, "")
    if not isinstance(entry, dict):
        return BytecodeWithSourceMap("", "")
    source_map = entry.get("sourceMap")
    code = entry.get("object") or entry.get("bytecode") or ""
    # Ignore Vyper's source map, which is an object instead of a string.
    positions = source_map if isinstance(source_map, str) else ""
    return BytecodeWithSourceMap(
        code, positions, tuple(find_library_placeholders(code, entry))
    )


def find_library_placeholders(
    code: str, entry: Mapping[str, Any]
) -> Iterator[tuple[str, str]]:
    """Yield each placeholder that `linkReferences` lists, with its library's name."""
    references = entry.get("linkReferences")
    for path, names in references.items() if isinstance(references, dict) else ():
        for name, link_refs in names.items():
            for link_ref in link_refs[:1]:
                placeholder = code.removeprefix("0x")[2 * link_ref["start"] :][:40]
                yield (
                    placeholder,
                    f"{path.removeprefix(HARDHAT_PROJECT_PATH_PREFIX)}:{name}",
                )
