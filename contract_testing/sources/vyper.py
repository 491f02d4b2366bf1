"""Reads the output of `vyper -f combined_json`.

For each contract, the output has the bytecode, and a source line and failure kind for
each program counter. A line may be in an imported module. The output identifies modules
only by number, in the order in which the compiler reads them. Source: vyper
semantics/analysis/imports.py.
"""

import hashlib
import keyword
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.common.documents import (
    UnreadableInputError,
    parse_json,
    read_json,
    read_text,
    user_cache_subfolder,
)
from chandlery.contract_testing.sources.build_details import VyperDetails, VyperSource
from chandlery.contract_testing.sources.compilers import VyperCompiler, select_vyper
from chandlery.contract_testing.sources.files import (
    is_source_newer_than_output,
    write_cache_entry,
)
from chandlery.contract_testing.sources.folders import vyper_search_folders
from chandlery.contract_testing.sources.solidity import disassemble
from chandlery.contract_testing.sources.source_map import (
    BRANCH_KEYWORD_PATTERN,
    JUMPI,
    CompiledContract,
    SourceFile,
    SourceMap,
    SourcesError,
    find_source,
)
from chandlery.contract_testing.sources.vyper_inputs import (
    IMPORT_FILE_SUFFIXES,
    VyperInputs,
    find_inputs,
)

IMPORT_PATTERN = re.compile(
    r"^(?:import[ \t]+(?P<whole>[\w.]+)"
    r"|from[ \t]+(?P<dots>\.*)(?P<module>[\w.]*)[ \t]+import[ \t]+\(?\s*(?P<name>\w+))",
    re.MULTILINE,
)
BUILTIN_MODULE_PREFIXES = ("ethereum.ercs", "math")
"""Name prefixes of Vyper's built-in modules, which get no file number in source maps.
"""
RELEASES_WITHOUT_BUILTIN_MATH = ("0.4.0", "0.4.1")

SourceSpan = tuple[int, int, int]
"""An instruction's source location: (file number, first line, last line). The last line
is 0 unless the instruction maps to a top-level definition.
"""


def contracts_from_vyper_output(
    document: Mapping[str, Any],
    artifact_path: Path,
    texts: Mapping[str, str] | None = None,
) -> list[CompiledContract]:
    """Return the contracts in Vyper output that was read from the file `artifact_path`.

    `texts` has the sources that were not compiled from disk, by their names.
    Raises ValueError, LookupError, TypeError or AttributeError for other documents.
    """
    modules = _SourceIdRegistry(artifact_path, texts, document.get("version"))
    contracts = []
    for name, entry in document.items():
        if name == "version":
            continue
        source_map = _build_contract_source_map(name, entry, modules)
        contract = CompiledContract.from_source_map(source_map)
        creation = entry["bytecode"].removeprefix("0x")
        find_changed = partial(_changed_sources, name, artifact_path)
        contracts.append(
            replace(
                contract,
                creation_code_hex=creation,
                find_changed_sources=find_changed,
                load_build_details=partial(
                    VyperDetails, entry.get("layout"), modules.contract_source(name)
                ),
            )
        )
    return contracts


def _changed_sources(name: str, output: Path) -> list[str]:
    """Return the contract's source files that are newer than the compiler's output."""
    project_files = (
        file
        for file in source_and_import_paths({name: {}}, output)
        if "site-packages" not in file.parts
    )
    return [
        _display_path(path, output.parent)
        for path in project_files
        if is_source_newer_than_output(path, output)
    ]


def source_and_import_paths(
    document: Mapping[str, Any],
    artifact_path: Path,
    texts: Mapping[str, str] | None = None,
) -> list[Path]:
    """Return the paths of the compiled sources and their imports, where found."""
    modules = _SourceIdRegistry(artifact_path, texts, document.get("version"))
    for name in document:
        if name != "version":
            modules.register_contract(name)
    return modules.existing_source_paths


class _SourceIdRegistry:
    """Assigns each Vyper source file the number that the compiler's source maps use."""

    def __init__(
        self, artifact_path: Path, texts: Mapping[str, str] | None, version: str | None
    ) -> None:
        self._builtin_prefixes = tuple(
            prefix
            for prefix in BUILTIN_MODULE_PREFIXES
            if prefix != "math" or version not in RELEASES_WITHOUT_BUILTIN_MATH
        )
        self._given_lines = {
            artifact_path.parent / name: tuple(text.splitlines())
            for name, text in (texts or {}).items()
        }
        self._compiler_output_path = artifact_path
        self._source_ids_by_path: dict[Path, int] = {}
        self._files_by_source_id: dict[int, SourceFile] = {}
        self._sources_by_path: dict[Path, VyperSource] = {}

    def contract_source(self, name: str) -> VyperSource | None:
        """Return a registered contract's source with its imports, if it was found."""
        path = self._find_contract(name)
        return self._sources_by_path.get(path.resolve()) if path else None

    def _find_contract(self, name: str) -> Path | None:
        if (path := self._compiler_output_path.parent / name) in self._given_lines:
            return path
        return find_source(name, self._compiler_output_path)

    def register_contract(self, name: str) -> int:
        """Assign numbers to the contract file `name` and then to the files it imports.

        Return the number of the contract file.
        """
        source_path = self._find_contract(name)
        if source_path is None:
            return self._assign_source_id(Path(name), SourceFile(name))
        return self._register_file_and_imports(source_path, name, source_path.parent)

    @property
    def existing_source_paths(self) -> list[Path]:
        """The paths of all files that were found."""
        return [path for path in self._source_ids_by_path if path.is_file()]

    def get_source_file(self, number: int) -> SourceFile | None:
        """Return the file with this number, or None if it was not found."""
        return self._files_by_source_id.get(number)

    def _assign_source_id(self, path: Path, file: SourceFile) -> int:
        source_id = self._source_ids_by_path.setdefault(
            path, len(self._source_ids_by_path)
        )
        self._files_by_source_id.setdefault(source_id, file)
        return source_id

    def _register_file_and_imports(
        self, path: Path, display_path: str, contract_dir: Path
    ) -> int:
        resolved = path.resolve()
        is_known = resolved in self._source_ids_by_path
        lines = self._given_lines.get(path) or _read_source_lines(path)
        source_id = self._assign_source_id(resolved, SourceFile(display_path, lines))
        if not is_known and path.suffix != ".json":
            text = "\n".join(self._files_by_source_id[source_id].lines)
            source = self._sources_by_path[resolved] = VyperSource(resolved, text, {})
            for module in _parse_imports(text, self._builtin_prefixes):
                if imported := self._follow_import(path.parent, contract_dir, *module):
                    source.imports[module] = imported
        return source_id

    def _follow_import(
        self, folder: Path, contract_dir: Path, dots: int, module: str
    ) -> VyperSource | None:
        module_path = module.replace(".", "/")
        output_dir = self._compiler_output_path.parent
        search_dirs = [
            contract_dir,
            *vyper_search_folders(contract_dir),
            *vyper_search_folders(output_dir),
            output_dir,
            Path(),
            *map(Path, sys.path),
        ]
        if dots:
            search_dirs = [folder / ("../" * (dots - 1))]
        for suffix in IMPORT_FILE_SUFFIXES:
            for search_dir in search_dirs:
                path = search_dir / (module_path + suffix)
                if path.is_file():
                    self._register_file_and_imports(
                        path, _display_path(path, output_dir), contract_dir
                    )
                    return self._sources_by_path.get(path.resolve())
        return None


def _parse_imports(
    text: str, builtin_prefixes: tuple[str, ...]
) -> Iterator[tuple[int, str]]:
    """Yield the number of leading dots and the module of each import, in order."""
    for match in IMPORT_PATTERN.finditer(text):
        if match["whole"]:
            dots = 0
            module = match["whole"]
        else:
            dots = len(match["dots"])
            module = ".".join(part for part in (match["module"], match["name"]) if part)
        if dots or not module.startswith(builtin_prefixes):
            yield dots, module


def _display_path(path: Path, root: Path) -> str:
    """Return `path` relative to `root` or the working directory, if it is in one."""
    resolved = path.resolve()
    for folder in (root.resolve(), Path.cwd()):
        if folder in resolved.parents:
            return str(resolved.relative_to(folder))
    return str(resolved)


def _build_contract_source_map(
    name: str, entry: Mapping[str, Any], modules: _SourceIdRegistry
) -> SourceMap:
    main_module = modules.register_contract(name)
    # Up to Vyper 0.3, there is only a map of the runtime code.
    runtime = entry.get("source_map_runtime") or entry["source_map"]
    creation = entry["source_map"] if "source_map_runtime" in entry else None
    extra_fields: dict[str, Any] = {
        "name": Path(name).stem,
        "abi": tuple(entry.get("abi", ())),
    }
    creation_map = None
    if creation is not None:
        creation_map = _build_bytecode_source_map(
            name, entry["bytecode"], creation, (main_module, modules), extra_fields
        )
    code = entry["bytecode_runtime"]
    if not code.removeprefix("0x"):
        raise ValueError(f"{name} has no runtime code")
    extra_fields["creation_source_map"] = creation_map
    return _build_bytecode_source_map(
        name, code, runtime, (main_module, modules), extra_fields
    )


def _build_bytecode_source_map(
    name: str,
    code: str,
    positions: Mapping[str, Any],
    modules: tuple[int, _SourceIdRegistry],
    extra_fields: Mapping[str, Any],
) -> SourceMap:
    main_module, module_table = modules
    source_ranges = {
        int(key): span for key, span in positions["pc_pos_map"].items() if span
    }
    nodes = positions.get("pc_ast_map") or {}
    source_ids = {int(key): node[0] for key, node in nodes.items()}
    lines = {}
    files = {}
    spans: dict[int, SourceSpan] = {}
    for counter, (line, column, last_line, end) in source_ranges.items():
        number = source_ids.get(counter, main_module)
        file = module_table.get_source_file(number)
        if file is None or (
            line == last_line and _is_bare_variable_name(file.lines, line, column, end)
        ):
            continue
        # Releases without an error map attribute the search for the called function
        # to each definition that it passes.
        if "error_map" not in positions and _is_top_level_line(file.lines, line):
            continue
        lines[counter] = int(line)
        if number != main_module:
            files[counter] = file
        spans[counter] = (number, int(line), int(last_line) if column == 0 else 0)
    bytecode = bytes.fromhex(code.removeprefix("0x"))
    branches = {}
    last_operand = 0
    for pc, opcode, _, number in disassemble(bytecode):
        if opcode == JUMPI and pc in lines:
            line, column, *_ = source_ranges[pc]
            text = (
                files.get(pc)
                or module_table.get_source_file(main_module)
                or SourceFile(name)
            ).lines
            if line <= len(text) and BRANCH_KEYWORD_PATTERN.match(
                text[line - 1][column:]
            ):
                branches[pc] = column, last_operand
        last_operand = number
    return SourceMap(
        source_path=name,
        bytecode=bytecode,
        branches_by_pc=branches,
        line_numbers_by_pc=lines,
        failure_kinds_by_pc={
            int(key): str(kind) for key, kind in positions.get("error_map", {}).items()
        },
        source_lines=(
            module_table.get_source_file(main_module) or SourceFile(name)
        ).lines,
        files_by_pc=files,
        pcs_outside_function_bodies=_pcs_outside_function_bodies(spans),
        **extra_fields,
    )


def _is_top_level_line(text: Sequence[str], line: int) -> bool:
    return line <= len(text) and not text[line - 1][:1].isspace()


def _is_bare_variable_name(
    text: Sequence[str], line: int, column: int, end: int
) -> bool:
    """Return whether a source range consists of just a variable name.

    Such ranges are unreliable. If a variable is read on several lines, Vyper's source
    map may point to the wrong one of those lines.
    """
    word = text[line - 1][column:end] if line <= len(text) else ""
    return word.isidentifier() and not keyword.iskeyword(word)


def _pcs_outside_function_bodies(spans: Mapping[int, SourceSpan]) -> frozenset[int]:
    """Return the program counters that map to a whole definition, not to a statement.

    A definition is a module, a function, or the getter of a public variable. For a very
    short function, such as `return self.x`, the source map may point only to the whole
    function. Such a function counts as a statement, so it is left out of the result.
    """
    definitions = {
        (file, line, last) for file, line, last in spans.values() if last > line > 1
    }
    header_lines = {(file, line) for file, line, _ in definitions}
    inner_lines = {
        (file, line) for file, line, last in spans.values() if not last
    } - header_lines
    with_statements = {
        (file, line)
        for file, line, last in definitions
        if any(
            (file, body_line) in inner_lines for body_line in range(line + 1, last + 1)
        )
    }
    return frozenset(
        pc
        for pc, (file, line, last) in spans.items()
        if (last and not last > line > 1) or (file, line) in with_statements
    )


def _read_source_lines(path: Path) -> tuple[str, ...]:
    try:
        return tuple(read_text(path).splitlines())
    except UnreadableInputError:
        return ()


# The compiler takes most of a second to start, so its output is cached. The cache entry
# is invalid once the compiler or one of the source's `VyperInputs` changes.

COMPILE_TIMEOUT_S = 600
MAX_JSON_DEPTH = 500
MAX_COMPILER_OUTPUT_BYTES = 64 * 1024 * 1024


_LOADED_CONTRACTS: dict[
    tuple[Path, str, tuple[Path, ...]], tuple[VyperInputs, list[CompiledContract]]
] = {}
"""The inputs and the contracts of each source that this process used."""


def compile_vyper(
    source: Path, root: Path, may_install: bool = False
) -> list[CompiledContract]:
    """Compile the file `source` in the project `root`, or load its cached output.

    `may_install` allows a download of the compiler that the pragma asks for. Raises
    SourcesError with the compiler's message.
    """
    name = os.path.relpath(source, root)
    artifact_path = root.absolute() / "compiled.json"
    search_folders = tuple(_search_folders(root, name))
    key = artifact_path, name, search_folders
    earlier, contracts = _LOADED_CONTRACTS.get(key, (None, []))
    if earlier is not None and earlier.are_untouched:
        return contracts
    inputs = find_inputs(source, (root, *search_folders))
    if earlier is not None and earlier.hashes == inputs.hashes:
        _LOADED_CONTRACTS[key] = inputs, contracts
        return contracts
    compiler = select_vyper(
        name, "\n".join(_read_source_lines(source)), root, may_install
    )
    version = str(compiler.version)
    cache_path = _cache_file_path(root, name, search_folders)
    cached = _read_cached_compiler_output(cache_path, inputs.hashes, version)
    document = cached or run_vyper(compiler, name, root)
    if cached is None:
        entry = {"compiler": version, "files": inputs.hashes, "told": document}
        write_cache_entry(cache_path, entry)
    if source.suffix == ".vyi":
        contracts = [make_abi_only_contract(name, tuple(document[name]["abi"]))]
    else:
        contracts = [
            replace(contract, find_changed_sources=list)
            for contract in contracts_from_vyper_output(document, artifact_path)
        ]
    _LOADED_CONTRACTS[key] = inputs, contracts
    return contracts


def make_abi_only_contract(
    path: str, abi: tuple[Mapping[str, Any], ...]
) -> CompiledContract:
    """Return a contract that has an ABI but no code."""
    return CompiledContract.from_source_map(
        SourceMap(path, b"", {}, {}, (), name=Path(path).stem, abi=abi)
    )


def run_vyper(
    compiler: VyperCompiler, name: str, root: Path, original_root: Path | None = None
) -> dict[str, Any]:
    """Compile a file. If `root` mirrors a project, `original_root` is that project."""
    is_interface = name.endswith(".vyi")
    command = [
        *compiler.command,
        "-f",
        "abi" if is_interface else "combined_json",
        name,
    ]
    # The last path has the highest precedence. Vyper 0.3 has no search path.
    if compiler.version.release >= (0, 4):
        folders = _search_folders(root, name)
        if original_root is not None:  # Libraries may lie outside of the project.
            folders += _search_folders(original_root, name)
        for folder in reversed(folders):
            command += ["-p", str(folder)]
    try:
        completed = subprocess.run(
            command,
            cwd=root,
            capture_output=True,
            text=True,
            timeout=COMPILE_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise SourcesError(f"{name} cannot be compiled: {error}") from None
    if completed.returncode:
        raise SourcesError(f"{name} cannot be compiled:\n{completed.stderr.strip()}")
    output = parse_json(completed.stdout, f"Vyper's output for {name}", MAX_JSON_DEPTH)
    return {name: {"abi": output}} if is_interface else dict(output)


def _search_folders(root: Path, name: str) -> list[Path]:
    """Return the search path of a source, which may be a library's outside `root`."""
    folders = vyper_search_folders((root / name).parent) + vyper_search_folders(root)
    return list(dict.fromkeys(folders))


def _cache_file_path(root: Path, name: str, search_folders: Sequence[Path]) -> Path:
    # The environment matters, because modules are also imported from its packages.
    key = repr((sys.prefix, root.absolute(), name, search_folders))
    digest = hashlib.sha256(key.encode()).hexdigest()[:32]
    return user_cache_subfolder("vyper") / f"{digest}.json"


def _read_cached_compiler_output(
    path: Path, hashes: Mapping[str, str], version: str
) -> dict[str, Any] | None:
    """Return the cached compiler output if all of its inputs are unchanged."""
    try:
        cached = read_json(path, MAX_COMPILER_OUTPUT_BYTES, MAX_JSON_DEPTH)
        if cached["compiler"] == version and cached["files"] == hashes:
            return dict(cached["told"])
    except UnreadableInputError, LookupError, TypeError, AttributeError:
        pass
    return None
