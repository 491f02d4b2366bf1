"""Compiles source text as if it were a file of a project, without writing into it."""

import hashlib
import re
import sys
import tempfile
import textwrap
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.common.documents import (
    UnreadableInputError,
    read_json,
    user_cache_subfolder,
)
from chandlery.contract_testing.sources.compilers import select_vyper
from chandlery.contract_testing.sources.files import write_cache_entry
from chandlery.contract_testing.sources.imports import scan_solidity
from chandlery.contract_testing.sources.solc import compile_solidity
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError
from chandlery.contract_testing.sources.vyper import (
    MAX_COMPILER_OUTPUT_BYTES,
    MAX_JSON_DEPTH,
    contracts_from_vyper_output,
    run_vyper,
    source_and_import_paths,
)

SOLIDITY_START_PATTERN = re.compile(
    r"""\s*(?://|/\*|import\s*["'{*]|(?:interface|struct|enum)\s[^:{]*\{"""
    r"|(?:event|error)\s+\w+\s*\(|\w+\s+constant\s"
    r"|(?:pragma|abstract|contract|library|function|type|using)\s+[\w{])"
)
"""Matches the ways in which a Solidity file can begin. None of them is valid Vyper."""

_vyper_contracts_by_digest: dict[str, CompiledContract] = {}


def compile_source_text(text: str, root: Path, may_install: bool) -> CompiledContract:
    """Return the last deployable contract in Solidity or Vyper source text.

    The text counts as a file in the folder `root`. Raises SourcesError.
    """
    text = textwrap.dedent(text.removeprefix("\N{BYTE ORDER MARK}"))
    if not text.strip():
        raise SourcesError("the source text is empty")
    stem = f"Mock_{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    if not SOLIDITY_START_PATTERN.match(text):
        return compile_vyper_text(f"{stem}.vy", text, root, may_install)
    name = f"{stem}.sol"
    source = scan_solidity(text)
    contracts = {
        contract.name: contract
        for contract in compile_solidity(name, root, may_install, source)
        if contract.path == name and contract.creation_code_hex
    }
    for contract_name in reversed(source.deployability_by_contract):
        if contract_name in contracts:
            return contracts[contract_name]
    raise SourcesError("the source text defines no contract that can be deployed")


def compile_vyper_text(
    name: str, text: str, root: Path, may_install: bool, generated_text: str = ""
) -> CompiledContract:
    """Compile `text` in place of the file `name` below `root`. Raises SourcesError.

    `generated_text` is appended. Its lines appear neither in errors nor in coverage.
    """
    if Path(name).is_absolute() or ".." in Path(name).parts:
        raise SourcesError(f"{name} is not a relative path within the project {root}")
    compiler = select_vyper(name, text, root, may_install)
    near = root / "compiled.json"
    files = source_and_import_paths({name: {}}, near, {name: text})
    contents = [text, generated_text, *(file.read_bytes() for file in files)]
    inputs = compiler.version, root, name, contents
    digest = hashlib.sha256(repr(inputs).encode()).hexdigest()
    if digest in _vyper_contracts_by_digest:
        return _vyper_contracts_by_digest[digest]
    cache_path = user_cache_subfolder("vyper") / f"{digest}.json"
    try:
        document = read_json(cache_path, MAX_COMPILER_OUTPUT_BYTES, MAX_JSON_DEPTH)
    except UnreadableInputError:  # A missing or damaged cache entry is replaced.
        document = None
    if document is None:
        sys.stderr.write(f"compiling {name} with Vyper {compiler.version}\n")
        with tempfile.TemporaryDirectory() as temporary:
            mirror = Path(temporary)
            _link_other_files(root, mirror, Path(name))
            (mirror / name).write_text(f"{text}\n{generated_text}", encoding="utf-8")
            document = run_vyper(compiler, name, mirror, root)
        write_cache_entry(cache_path, document)
    if generated_text:
        for key in ("source_map", "source_map_runtime"):
            _forget_lines_after(text.count("\n") + 1, document[name][key])
    [contract] = contracts_from_vyper_output(document, near, {name: text})
    contract = replace(contract, find_changed_sources=list)
    return _vyper_contracts_by_digest.setdefault(digest, contract)


def _link_other_files(folder: Path, mirror: Path, excluded: Path) -> None:
    """Fill `mirror` with links to everything in `folder` except for one file."""
    for part in excluded.parts:
        mirror.mkdir(exist_ok=True)
        for entry in folder.glob("*"):
            if entry.name != part:
                (mirror / entry.name).symlink_to(entry)
        folder, mirror = folder / part, mirror / part


def _forget_lines_after(last_line: int, source_map: Mapping[str, Any]) -> None:
    """Remove the source positions that lie after `last_line` of the main file."""
    for pc, (source_id, _) in source_map["pc_ast_map"].items():
        if source_id == 0 and source_map["pc_pos_map"][pc][0] > last_line:
            del source_map["pc_pos_map"][pc]
