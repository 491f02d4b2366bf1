"""Builds the source map of a Solidity contract from solc's compressed one.

Source: "Source Mappings" in the Solidity documentation.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from chandlery.common.documents import UnreadableInputError, read_bytes
from chandlery.contract_testing.sources.bytecode import (
    JUMP,
    JUMP_INTO_FUNCTION,
    JUMP_OUT_OF_FUNCTION,
    JUMPDEST,
    JUMPI,
    PUSH0,
    PUSH20,
    PUSH32,
    disassemble,
    pcs_with_unreliable_source_range,
)
from chandlery.contract_testing.sources.files import is_source_newer_than_output
from chandlery.contract_testing.sources.source_map import (
    BRANCH_KEYWORD_PATTERN,
    CompiledContract,
    SourceFile,
    SourceMap,
    SourcesError,
    find_source,
)
from chandlery.node.primitives.keccak import keccak256

LIBRARY_PLACEHOLDER_PATTERN = re.compile(r"__.{36}__")
"""Matches the placeholder for the address of an unlinked library."""
FUNCTION_BOUNDARY_TOKEN_PATTERN = re.compile(
    rb"//[^\n]*|/\*.*?\*/"  # Braces in comments and strings do not count.
    rb"|\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'"
    rb"|\b(?:function|modifier|constructor|receive|fallback)\b|[{};]",
    re.DOTALL,
)
CONTRACT_PATTERN = re.compile(rb"(?:abstract\s+)?(?:contract|library)\b")
COMMENT_OR_STRING_PREFIXES = (b"/", b'"', b"'")


class BytecodeWithSourceMap(NamedTuple):
    """Bytecode in hex, with its compressed source map."""

    bytecode_hex: str
    source_map: str
    library_placeholders: tuple[tuple[str, str], ...] = ()
    """Each link placeholder, with the full name of its library."""


class _SoliditySourceFile:
    """A source file, in which positions are byte offsets."""

    def __init__(self, path: str, content: bytes) -> None:
        text = content.decode(errors="replace")
        self.decoded_source_file = SourceFile(path, tuple(text.split("\n")))
        self.content = content
        self._line_starts = [
            0,
            *(match.end() for match in re.finditer(rb"\n", content)),
        ]
        self._function_body_ranges = list(_find_function_body_ranges(content))

    def line_number_at(self, position: int) -> int:
        """Return the 1-based line number of the byte offset `position`."""
        return bisect_right(self._line_starts, position)

    def column_number_at(self, position: int) -> int:
        """Return the column of a position, in bytes."""
        return position - self._line_starts[self.line_number_at(position) - 1]

    def snippet_at(self, position: int) -> str:
        """Return the first ten bytes at a position, as text."""
        return self.content[position : position + 10].decode(errors="replace")

    def is_contract_definition_at(self, start: int) -> bool:
        """Return whether a contract or library definition begins at `start`."""
        return CONTRACT_PATTERN.match(self.content, start) is not None

    def is_in_function_body(self, start: int, length: int) -> bool:
        """Return whether a byte range is inside a function body."""
        index = bisect_right(self._function_body_ranges, (start, 0)) - 1
        return index >= 0 and start + length < self._function_body_ranges[index][1]


class SourceFiles:
    """The source files of one compilation by source id, each read on first use."""

    def __init__(
        self,
        paths: Mapping[int, str],
        artifact_path: Path,
        given: Mapping[str, Any] | None = None,
        hashes: Mapping[str, Any] | None = None,
    ) -> None:
        """Prepare to read the source files in `paths`, which maps source ids to paths.

        `artifact_path` is the compiler's output file; sources are searched for in its
        parent folders. `given` holds the source texts embedded in that output, and
        `hashes` holds the sources' hashes, both by path. A file that changed after
        compilation yields no source lines.
        """
        self._paths = paths
        self._artifact_path = artifact_path
        self._inline_sources = given or {}
        self._source_hashes = hashes or {}
        self._loaded_files: dict[int, _SoliditySourceFile | None] = {}

    def __len__(self) -> int:
        return len(self._paths)

    def get_by_source_id(self, number: int) -> _SoliditySourceFile | None:
        """Return the file with source id `number`, or None if it cannot be read."""
        if number not in self._loaded_files:
            path = self._paths.get(number)
            content = None if path is None else self._read_source_content(path)
            source = (
                None
                if path is None or content is None
                else _SoliditySourceFile(path, content)
            )
            self._loaded_files[number] = source
        return self._loaded_files[number]

    def has_source_hashes(self) -> bool:
        """Return whether the compiler's output records the content of its sources."""
        return bool(self._inline_sources or self._source_hashes)

    def changed_paths(self, paths: Iterable[str] = ()) -> list[str]:
        """Return those of `paths` (by default, all) that changed after compilation."""
        paths = paths or {*self._paths.values(), *self._source_hashes}
        return sorted(filter(self._has_changed_since_compilation, paths))

    def compiler_input(self, metadata: Mapping[str, Any]) -> dict[str, Any]:
        """Return the sources and settings that were compiled. Raises SourcesError."""
        sources = {}
        for path in metadata.get("sources") or self._paths.values():
            content = self._read_source_content(path)
            if content is None or self._has_changed_since_compilation(path):
                raise SourcesError(f"its source {path} is missing or has changed")
            sources[path] = {"content": content.decode(errors="replace")}
        if not sources:
            raise SourcesError("its artifact does not list its sources")
        return {"sources": sources, "settings": metadata.get("settings", {})}

    def _has_changed_since_compilation(self, path: str) -> bool:
        source = find_source(path, self._artifact_path)
        if source is None:
            return False
        if path in self._source_hashes or "content" in self._inline_sources.get(
            path, {}
        ):
            return self._read_unchanged_file(path) is None
        return is_source_newer_than_output(source, self._artifact_path)

    def _read_source_content(self, path: str) -> bytes | None:
        inline_content = self._inline_sources.get(path, {}).get("content")
        return (
            inline_content.encode()
            if isinstance(inline_content, str)
            else self._read_unchanged_file(path)
        )

    def _read_unchanged_file(self, path: str) -> bytes | None:
        """Read a source file. Return None if it is missing or changed since
        compilation.
        """
        source_path = find_source(path, self._artifact_path)
        if source_path is None:
            return None
        try:
            raw = read_bytes(source_path)
        except UnreadableInputError:
            return None
        expected_hash = self._source_hashes.get(path, {}).get("keccak256")
        inline_content = self._inline_sources.get(path, {}).get("content")
        if isinstance(inline_content, str):
            expected_hash = f"0x{keccak256(inline_content.encode()).hex()}"
        # Foundry converts CRLF to LF before it compiles.
        for content in (raw, raw.replace(b"\r\n", b"\n")):
            if (
                expected_hash is None
                or f"0x{keccak256(content).hex()}" == expected_hash
            ):
                return content
        return None


def make_compiled_contract(
    path: str,
    name: str,
    abi: tuple[Mapping[str, Any], ...],
    files: SourceFiles,
    creation: BytecodeWithSourceMap,
    runtime: BytecodeWithSourceMap,
    settings: Mapping[str, Any] | None = None,
) -> CompiledContract:
    """Return a contract whose source map is built on first use.

    `settings` are solc's, if known. Raises ValueError if the bytecode is not valid hex.
    """
    for code in (creation, runtime):
        bytes.fromhex(_zero_out_library_placeholders(code.bytecode_hex))

    def build_source_map() -> SourceMap:
        base_map = SourceMap(path, b"", {}, {}, (), name=name, abi=abi)
        creation_map = _build_source_map(base_map, creation, files, settings)
        return replace(
            _build_source_map(base_map, runtime, files, settings),
            creation_source_map=creation_map,
        )

    creation_hex, runtime_hex = (
        code.bytecode_hex.removeprefix("0x") for code in (creation, runtime)
    )
    return CompiledContract(
        path,
        name,
        abi,
        creation_hex,
        runtime_hex,
        build_source_map,
        len(files),
        files.changed_paths,
        files.has_source_hashes,
        library_names_by_placeholder=dict(creation.library_placeholders),
    )


def _zero_out_library_placeholders(code: str) -> str:
    return LIBRARY_PLACEHOLDER_PATTERN.sub("0" * 40, code.removeprefix("0x"))


def _build_source_map(
    base_map: SourceMap,
    code: BytecodeWithSourceMap,
    files: SourceFiles,
    settings: Mapping[str, Any] | None,
) -> SourceMap:
    bytecode = bytes.fromhex(_zero_out_library_placeholders(code.bytecode_hex))
    instructions = list(disassemble(bytecode))
    # The data that follows the code has no source positions.
    positions = list(_parse_source_map(code.source_map))
    lines = {}
    files_by_pc = {}
    header_pcs = set()
    helpers = set()
    branches = {}
    last_operand = 0
    for (pc, opcode, _, operand), (start, length, source_id, _) in zip(
        instructions, positions, strict=False
    ):
        target = last_operand
        last_operand = operand
        source = files.get_by_source_id(source_id)
        if source is None:
            continue
        lines[pc] = source.line_number_at(start)
        files_by_pc[pc] = source.decoded_source_file
        if opcode == JUMPI and BRANCH_KEYWORD_PATTERN.match(source.snippet_at(start)):
            branches[pc] = source.column_number_at(start), target
        if not source.is_in_function_body(start, length):
            header_pcs.add(pc)
            if source.is_contract_definition_at(start):
                helpers.add(pc)
    jumps = [jump for *_, jump in positions]
    is_via_ir = settings is not None and bool(settings.get("viaIR"))
    optimizer = {"enabled": True} if settings is None else settings.get("optimizer", {})
    is_optimized = bool(optimizer.get("enabled") or optimizer.get("details"))
    if is_via_ir or is_optimized:
        helpers |= pcs_with_unreliable_source_range(instructions, jumps, helpers)
    for pc in helpers:
        lines.pop(pc, None)
        branches.pop(pc, None)
        header_pcs.discard(pc)
    # The IR pipeline moves code between statements, and gives it the positions of
    # others. Its lines serve for coverage, but cannot be trusted for a failure.
    jump_types = {op[0]: jump for op, jump in zip(instructions, jumps, strict=False)}
    rule = _FailureRule(bytecode, jump_types, {} if is_via_ir else lines, is_optimized)
    return replace(
        base_map,
        bytecode=bytecode,
        line_numbers_by_pc=lines,
        files_by_pc=files_by_pc,
        pcs_outside_function_bodies=frozenset(header_pcs),
        find_failing_pc=rule.find_failing_pc,
        branches_by_pc={
            jump_pc: branch
            for jump_pc, branch in branches.items()
            if jump_pc not in header_pcs
        },
        # A PUSH20 of zeros stands for a library, and a PUSH32 for an immutable.
        placeholder_byte_ranges=tuple(
            (op.program_counter + 1, op.program_counter + 1 + op.operand_size)
            for op in instructions
            if op.opcode in (PUSH20, PUSH32) and not op.operand_value
        ),
    )


class _FailureRule(NamedTuple):
    """Decides which executed instruction has a failure's line, if any does."""

    code: bytes
    jump_types: Mapping[int, str]
    lines: Mapping[int, int]
    is_optimized: bool

    def find_failing_pc(self, pcs: Sequence[int]) -> int | None:
        """Return the last instruction that has a line, if it decided the failure: it
        fails or jumps, and its function took no branch afterwards. `pcs` are newest
        first.
        """
        steps = self._steps_of_running_functions(pcs)
        has_branched = False
        for pc in steps:
            is_call = self.jump_types.get(pc) == JUMP_INTO_FUNCTION
            if pc in self.lines:
                decides = pc == pcs[0] or self.code[pc] in (JUMP, JUMPI)
                is_last = is_call or not has_branched
                is_merged = self.is_optimized and self._was_jumped_into(pc, steps)
                return pc if decides and is_last and not is_merged else None
            if is_call or self.code[pc] == JUMPI:
                has_branched = not is_call
        return None

    def _steps_of_running_functions(self, pcs: Sequence[int]) -> Iterator[int]:
        """Skip functions that have returned, and constants, which map elsewhere."""
        depth = 0
        for pc in pcs:
            depth += self.jump_types.get(pc) == JUMP_OUT_OF_FUNCTION
            if depth:
                depth -= self.jump_types.get(pc) == JUMP_INTO_FUNCTION
            elif not PUSH0 <= self.code[pc] <= PUSH32:
                yield pc

    def _was_jumped_into(self, pc: int, earlier: Iterator[int]) -> bool:
        """Return whether another line jumped into the line of `pc`, as it does if the
        optimizer has merged the ends of two statements.
        """
        for step in filter(self.lines.__contains__, earlier):
            if self.lines[step] != self.lines[pc]:
                is_call = self.jump_types.get(step) == JUMP_INTO_FUNCTION
                return self.code[pc] == JUMPDEST and not is_call
            pc = step
        return False


def _parse_source_map(text: str) -> Iterator[tuple[int, int, int, str]]:
    """Parse a compressed source map, yielding each instruction's start, length, file
    and jump type. An empty field has the same value as in the previous entry.
    """
    fields = ["0", "0", "-1", "-"]
    for entry in text.split(";") if text else ():
        for index, value in enumerate(entry.split(":")[:4]):
            if value:
                fields[index] = value
        yield int(fields[0]), int(fields[1]), int(fields[2]), fields[3]


def _find_function_body_ranges(content: bytes) -> Iterator[tuple[int, int]]:
    """Yield the (start, end) byte offsets of each function body, in order.

    The source text is scanned, because optimized source maps lack these ranges.
    """
    start = depth = 0
    in_header = False
    for token in FUNCTION_BOUNDARY_TOKEN_PATTERN.finditer(content):
        text = token[0]
        if text.startswith(COMMENT_OR_STRING_PREFIXES):
            continue
        if depth:
            depth += (text == b"{") - (text == b"}")
            if not depth:
                yield start, token.end()
        elif text == b"{" and in_header:
            start = token.start()
            depth = 1
            in_header = False
        else:
            in_header = text not in (b"{", b"}", b";")
