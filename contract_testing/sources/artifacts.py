"""Reads the artifacts that Hardhat, Foundry and Ape write for each contract.

They contain no source text, and Hardhat's have no source maps either. The missing data
is read on demand from nearby files: Hardhat's build-info, and Foundry's index from
source ids to paths.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.contract_testing.sources.build_details import (
    SolidityDetails,
    VyperDetails,
)
from chandlery.contract_testing.sources.files import read_compiler_output
from chandlery.contract_testing.sources.solidity import (
    abi_from_contract_json,
    contracts_from_solc_output,
    find_library_placeholders,
    read_bytecode_with_source_map,
    source_hashes,
    with_build_details,
)
from chandlery.contract_testing.sources.solidity_source_map import (
    BytecodeWithSourceMap,
    SourceFiles,
    make_compiled_contract,
)
from chandlery.contract_testing.sources.source_map import (
    MAX_PARENT_DIRS_SEARCHED,
    CompiledContract,
)

CREATION_CODE_JSON_KEYS = ("bytecode", "bin", "deploymentBytecode")
RUNTIME_CODE_JSON_KEYS = ("deployedBytecode", "bin-runtime", "runtimeBytecode")
"""The JSON keys under which an artifact stores its bytecode. Foundry and Hardhat use
the first key, `solc --combined-json` uses the second, and Ape uses the third.
"""
BUILD_INFO_FOLDER = "build-info"
BUILD_CACHE_SIZE = 4


def contract_from_artifact(
    document: Mapping[str, Any], artifact_path: Path
) -> CompiledContract:
    """Return the contract in an artifact that was read from the file `artifact_path`.

    Raises ValueError, LookupError, TypeError or AttributeError for other documents.
    """
    metadata = document.get("metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    target = metadata.get("settings", {}).get("compilationTarget", {})
    path = document.get("sourceName") or next(iter(target), artifact_path.stem)
    name = document.get("contractName") or target.get(path, artifact_path.stem)
    creation, runtime = [
        _bytecode_from_artifact(document, names)
        for names in (CREATION_CODE_JSON_KEYS, RUNTIME_CODE_JSON_KEYS)
    ]
    abi = abi_from_contract_json(document)
    if str(document.get("_format", "")).startswith("hh"):
        files = SourceFiles({}, artifact_path)
        contract = make_compiled_contract(path, name, abi, files, creation, runtime)
        contract = with_build_details(contract, document, files)
        return _attach_hardhat_source_map(document, artifact_path, contract)
    hashes = source_hashes([document])
    paths_by_id = _source_paths_by_id(
        document.get("id", 0), path, hashes, artifact_path
    )
    files = SourceFiles(paths_by_id, artifact_path, hashes=hashes)
    contract = make_compiled_contract(
        path, name, abi, files, creation, runtime, metadata.get("settings")
    )
    return with_build_details(contract, document, files)


def _bytecode_from_artifact(
    document: Mapping[str, Any], keys: Sequence[str]
) -> BytecodeWithSourceMap:
    """Return the bytecode stored under the first of `keys` that the artifact has,
    either at its top level or in its `evm` object.
    """
    for table in (document, document.get("evm") or {}):
        for key in keys:
            if (code := read_bytecode_with_source_map(table.get(key))).bytecode_hex:
                link_refs = code.library_placeholders or tuple(
                    find_library_placeholders(code.bytecode_hex, document)
                )
                return code._replace(library_placeholders=link_refs)
    return BytecodeWithSourceMap("", "")


def is_artifact(document: object) -> bool:
    """Return whether `document` describes one contract with its code."""
    if not isinstance(document, dict):
        return False
    has_code = not {*CREATION_CODE_JSON_KEYS, "evm"}.isdisjoint(document)
    return "deployedBytecode" in document or ("abi" in document and has_code)


def _attach_hardhat_source_map(
    document: Mapping[str, Any], artifact_path: Path, contract: CompiledContract
) -> CompiledContract:
    """Return a copy of the contract `contract` with a lazily loaded source map.

    The source map comes from Hardhat's build-info file.
    """

    def load_contract() -> CompiledContract:
        for path in _candidate_build_info_paths(document, artifact_path):
            if path.is_file():
                for candidate in _load_build_info(path, path.stat().st_mtime_ns):
                    if candidate.full_name == contract.full_name:
                        return candidate
        return contract

    def load_details() -> SolidityDetails | VyperDetails | None:
        # A later build of an edited source may have replaced the build-info file.
        built = load_contract()
        is_same = built.creation_code_hex == contract.creation_code_hex
        return (built if is_same else contract).load_build_details()

    return replace(
        contract,
        build_source_map=lambda: load_contract().source_map,
        source_file_count=0,
        find_changed_sources=lambda: load_contract().find_changed_sources(),
        has_source_hashes=lambda: load_contract().has_source_hashes(),
        load_build_details=load_details,
    )


def _candidate_build_info_paths(
    document: Mapping[str, Any], artifact_path: Path
) -> Iterator[Path]:
    """Yield the possible paths of the build-info file that belongs to an artifact.

    Hardhat 3 stores the build's id in the artifact. Hardhat 2 stores the path in an
    adjacent .dbg.json file.
    """
    if "buildInfoId" in document:
        for folder in artifact_path.absolute().parents:
            yield folder / BUILD_INFO_FOLDER / f"{document['buildInfoId']}.output.json"
    debug_file = artifact_path.with_name(f"{artifact_path.stem}.dbg.json")
    if debug_file.exists():
        # Resolve the path, because sources are searched in its parent folders.
        yield (
            artifact_path.parent / str(read_json(debug_file).get("buildInfo", ""))
        ).resolve()


@lru_cache(BUILD_CACHE_SIZE)
def _load_build_info(path: Path, _mtime_ns: int) -> list[CompiledContract]:
    return contracts_from_solc_output(read_compiler_output(path), path)


def _source_paths_by_id(
    source_id: int, path: str, hashes: Mapping[str, Any], artifact_path: Path
) -> Mapping[int, str]:
    """Return a mapping from source id to path for an artifact's source files.

    The mapping is read from Foundry's build-info index. If the index is missing or
    ambiguous, the mapping holds only the contract's own file.
    """
    candidates = []
    for folder in artifact_path.absolute().parents[:MAX_PARENT_DIRS_SEARCHED]:
        for index in (folder / BUILD_INFO_FOLDER).glob("*.json"):
            paths = _read_foundry_source_paths(index, index.stat().st_mtime_ns)
            if paths.get(source_id) == path and hashes.keys() <= set(paths.values()):
                candidates.append(
                    {n: file for n, file in paths.items() if file in hashes}
                )
    return (
        candidates[0]
        if candidates and all(other == candidates[0] for other in candidates)
        else {source_id: path}
    )


@lru_cache(BUILD_CACHE_SIZE)
def _read_foundry_source_paths(path: Path, _mtime_ns: int) -> Mapping[int, str]:
    try:
        document = read_compiler_output(path)
        return {int(n): file for n, file in document["source_id_to_path"].items()}
    except UnreadableInputError, LookupError, TypeError, AttributeError, ValueError:
        return {}
