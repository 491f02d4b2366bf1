"""Reads the output of `vyper -f combined_json`.

For each contract, the output has the bytecode, and a source line and failure kind for
each program counter. A line may be in an imported module. The output identifies modules
only by number, in the order in which the compiler reads them. Source: vyper
semantics/analysis/imports.py.
"""

import keyword
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.contract_testing.sources.build_details import VyperDetails, VyperSource
from chandlery.contract_testing.sources.bytecode import JUMPI, disassemble
from chandlery.contract_testing.sources.files import is_source_newer_than_output
from chandlery.contract_testing.sources.source_map import (
    BRANCH_KEYWORD_PATTERN,
    CompiledContract,
    SourceFile,
    SourceMap,
    find_source,
)
from chandlery.contract_testing.sources.vyper_imports import (
    IMPORT_FILE_SUFFIXES,
    find_inputs,
    imported_modules,
    vyper_import_path,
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
    import_path: tuple[str, ...] = (),
    settings: Mapping[str, str | bool] | None = None,
) -> list[CompiledContract]:
    """Return the contracts in Vyper output that was read from the file `artifact_path`.

    `texts` has the sources that were not compiled from disk, by their names. The import
    path and the settings are those of the compilation, if they are known.
    Raises ValueError, LookupError, TypeError or AttributeError for other documents.
    """
    modules = _SourceIdRegistry(
        artifact_path, texts, document.get("version"), import_path
    )
    contracts = []
    for name, entry in document.items():
        if name == "version":
            continue
        creation, runtime = (
            bytes.fromhex(entry[key].removeprefix("0x")).hex()
            for key in ("bytecode", "bytecode_runtime")
        )
        if not runtime or "pc_pos_map" not in entry["source_map"]:
            raise ValueError(f"{name} has no runtime code with a source map")
        main_module = modules.register_contract(name)
        details = entry.get("layout"), modules.contract_source(name), settings or {}
        contracts.append(
            CompiledContract(
                name,
                Path(name).stem,
                tuple(entry.get("abi", ())),
                creation,
                runtime,
                partial(_build_contract_source_map, name, entry, main_module, modules),
                find_changed_sources=partial(_changed_sources, name, artifact_path),
                load_build_details=partial(VyperDetails, *details),
            )
        )
    return contracts


def _changed_sources(name: str, output: Path) -> list[str]:
    """Return the contract's source files that are newer than the compiler's output."""
    if (source := find_source(name, output)) is None:
        return []
    inputs = find_inputs(source, vyper_import_path(source.parent, output.parent))
    return [
        _display_path(Path(path), output.parent)
        for path, _ in inputs.hashes
        if "site-packages" not in Path(path).parts
        and is_source_newer_than_output(Path(path), output)
    ]


class _SourceIdRegistry:
    """Assigns each Vyper source file the number that the compiler's source maps use."""

    def __init__(
        self,
        artifact_path: Path,
        texts: Mapping[str, str] | None,
        version: str | None,
        import_path: tuple[str, ...],
    ) -> None:
        self._import_path = import_path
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
            for dots, module in imported_modules(text):
                if not dots and module.startswith(self._builtin_prefixes):
                    continue
                if found := self._follow_import(
                    resolved.parent, contract_dir, dots, module
                ):
                    source.imports[dots, module] = found
        return source_id

    def _follow_import(
        self, folder: Path, contract_dir: Path, dots: int, module: str
    ) -> VyperSource | None:
        module_path = module.replace(".", "/")
        output_dir = self._compiler_output_path.parent
        import_path = self._import_path or (
            *vyper_import_path(contract_dir, output_dir),
            ".",
        )
        search_dirs = [contract_dir, *map(Path, import_path)]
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


def _display_path(path: Path, root: Path) -> str:
    """Return `path` relative to `root` or the working directory, if it is in one."""
    resolved = path.resolve()
    for folder in (root.resolve(), Path.cwd()):
        if folder in resolved.parents:
            return str(resolved.relative_to(folder))
    return str(resolved)


def _build_contract_source_map(
    name: str, entry: Mapping[str, Any], main_module: int, modules: _SourceIdRegistry
) -> SourceMap:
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
        if file.lines and line > len(file.lines):  # This is generated code.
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


def make_abi_only_contract(
    path: str, abi: tuple[Mapping[str, Any], ...]
) -> CompiledContract:
    """Return a contract that has an ABI but no code."""
    return CompiledContract.from_source_map(
        SourceMap(path, b"", {}, {}, (), name=Path(path).stem, abi=abi)
    )
