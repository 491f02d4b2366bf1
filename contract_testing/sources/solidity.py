"""Reads the output of solc, and of the tools that wrap it.

| file | written by |
|---|---|
| `{"contracts": .., "sourceList": ..}` | `solc --combined-json` |
| `{"contracts": .., "sources": ..}` | `solc --standard-json` |
| `{"input": .., "output": ..}` | Hardhat 2 and Foundry (build-info) |
| `{"input": ..}`, `{"output": ..}` | Hardhat 3 (build-info in two files) |

Source: "Source Mappings" in the Solidity documentation.
"""

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from chandlery.common.documents import (
    UnreadableInputError,
    parse_json,
    read_bytes,
    read_json,
)
from chandlery.common.ethereum.reverts import PANIC_SELECTOR, revert_reason
from chandlery.contract_testing.sources.build_details import (
    SolidityDetails,
    VyperDetails,
)
from chandlery.contract_testing.sources.files import is_source_newer_than_output
from chandlery.contract_testing.sources.interfaces import AbiDecoder
from chandlery.contract_testing.sources.source_map import (
    BRANCH_KEYWORD_PATTERN,
    JUMPI,
    MAX_PARENT_DIRS_SEARCHED,
    CompiledContract,
    SourceFile,
    SourceMap,
    SourcesError,
    find_source,
)
from chandlery.node.primitives.keccak import keccak256

# Some source positions in Solidity bytecode are misleading. The optimizer merges
# identical basic blocks and keeps the position of only one. The last instructions of a
# `require` may therefore map to a line of another function. Compiler-generated helper
# functions also contain constants that map to the line of one of their callers.
#
# A basic block is treated as shared between statements in three cases:
# - The block always fails, and several places jump to it.
# - Several function calls return to the block.
# - Only shared blocks lead to the block.
#
# Jumps that the source map marks as function calls are not counted. Source: libevmasm,
# BlockDeduplicator.

JUMP = 0x56
JUMPDEST = 0x5B
ISZERO = 0x15
FAILING_OPCODES = frozenset({0xFD, 0xFE})
TERMINATING_OPCODES = frozenset({0x00, JUMP, 0xF3, 0xFF, *FAILING_OPCODES})
"""The opcodes that never fall through to the next instruction."""
PUSH1 = 0x60
PUSH32 = 0x7F
JUMP_INTO_FUNCTION, JUMP_OUT_OF_FUNCTION = "i", "o"
"""The source map's marks for a jump into a function and for a return from one."""


class Instruction(NamedTuple):
    """An EVM instruction, with the size and value of its operand if it is a PUSH."""

    program_counter: int
    opcode: int
    operand_size: int
    operand_value: int


@dataclass(slots=True)
class _BasicBlock:
    """A basic block, with the edges that lead to it."""

    program_counters: list[int] = field(default_factory=list)
    last_opcode: int = 0
    successor_pc: int | None = None
    """The start of the block's only successor, if that is statically known."""
    predecessor_pcs: list[int] = field(default_factory=list)
    """The program counters of the instructions that jump or fall through to this block.
    """
    pcs_of_calls_returning_here: list[int] = field(default_factory=list)
    """The program counters of the calls that return to this block."""


def disassemble(code: bytes) -> Iterator[Instruction]:
    """Disassemble `code`. Data after the real code is decoded as instructions too."""
    pc = 0
    while pc < len(code):
        opcode = code[pc]
        size = opcode - PUSH1 + 1 if PUSH1 <= opcode <= PUSH32 else 0
        operand = int.from_bytes(code[pc + 1 : pc + 1 + size], "big")
        yield Instruction(pc, opcode, size, operand)
        pc += 1 + size


def pcs_with_unreliable_source_range(
    instructions: Sequence[Instruction], jumps: Sequence[str], helpers: Set[int]
) -> frozenset[int]:
    """Return the program counters whose source positions are unreliable.

    A position is unreliable inside a compiler-generated helper function, and inside a
    basic block that several statements share.

    `jumps` holds each instruction's jump type from the source map. `helpers` holds the
    program counters of generated code, which the source map attributes to a whole
    contract.
    """
    blocks, entries = _basic_blocks(instructions, jumps)
    unreliable = set()
    is_helper = False
    for pc, *_ in instructions:
        is_helper = pc in helpers if pc in entries else is_helper
        if is_helper:
            unreliable.add(pc)
    for block in blocks.values():
        if (
            block.last_opcode in FAILING_OPCODES
            and block.program_counters[-1] in helpers
        ):
            unreliable.update(block.program_counters)
    shared = {
        start
        for start, block in blocks.items()
        if len(block.pcs_of_calls_returning_here) > 1
        or (
            len(block.predecessor_pcs + block.pcs_of_calls_returning_here) > 1
            and _basic_block_always_reverts(start, blocks)
        )
    }
    while shared:
        unreliable.update(
            block_pc for start in shared for block_pc in blocks[start].program_counters
        )
        shared = {
            start
            for start, block in blocks.items()
            if (block.predecessor_pcs or block.pcs_of_calls_returning_here)
            and start not in unreliable
            and unreliable.issuperset(
                (*block.predecessor_pcs, *block.pcs_of_calls_returning_here)
            )
        }
    return frozenset(unreliable)


def _basic_block_always_reverts(
    start: int | None, blocks: dict[int, _BasicBlock]
) -> bool:
    """Return whether the block at `start` leads unconditionally to a failure."""
    seen = set()
    while start in blocks and start not in seen:
        seen.add(start)
        if blocks[start].last_opcode in FAILING_OPCODES:
            return True
        start = blocks[start].successor_pc
    return False


def _basic_blocks(
    instructions: Sequence[Instruction], jumps: Sequence[str]
) -> tuple[dict[int, _BasicBlock], set[int]]:
    """Return the basic blocks by start offset, and the functions' entry points."""
    starts = {op.program_counter for op in instructions if op.opcode == JUMPDEST}
    blocks: dict[int, _BasicBlock] = defaultdict(_BasicBlock)
    entries = set()
    start = 0
    for index, (pc, opcode, _, _) in enumerate(instructions):
        previous = instructions[index - 1] if index else None
        if previous and (
            opcode == JUMPDEST or previous.opcode in {JUMPI, *TERMINATING_OPCODES}
        ):
            if previous.opcode not in TERMINATING_OPCODES:
                blocks[pc].predecessor_pcs.append(previous.program_counter)
                blocks[start].successor_pc = None if previous.opcode == JUMPI else pc
            start = pc
        blocks[start].program_counters.append(pc)
        blocks[start].last_opcode = opcode
        if (
            previous is None
            or not previous.operand_size
            or previous.operand_value not in starts
        ):
            continue
        if opcode not in (JUMP, JUMPI):
            blocks[previous.operand_value].pcs_of_calls_returning_here.append(
                previous.program_counter
            )
        elif index < len(jumps) and jumps[index] == JUMP_INTO_FUNCTION:
            entries.add(previous.operand_value)
        else:
            blocks[previous.operand_value].predecessor_pcs.append(
                previous.program_counter
            )
            blocks[start].successor_pc = (
                previous.operand_value if opcode == JUMP else None
            )
    return blocks, entries


MAX_ARTIFACT_FILE_BYTES = 256 * 1024 * 1024
MAX_JSON_DEPTH = 500
"""Maximum JSON nesting depth. It is high because build files contain syntax trees."""
HARDHAT_PROJECT_PATH_PREFIX = "project/"
"""The path prefix under which Hardhat 3 compiles a project's own files."""
PUSH20 = 0x73
"""The PUSH20 opcode. The compiler emits a PUSH20 of zeros as a placeholder for a
library address, and a PUSH32 of zeros for an immutable variable.
"""
LIBRARY_PLACEHOLDER_PATTERN = re.compile(r"__.{36}__")
"""Matches the placeholder for the address of an unlinked library."""
FUNCTION_BOUNDARY_TOKEN_PATTERN = re.compile(
    rb"//[^\n]*|/\*.*?\*/"  # Braces in comments and strings do not count.
    rb"|\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'"
    rb"|\b(?:function|modifier|constructor|receive|fallback)\b|[{};]",
    re.DOTALL,
)
STATEMENT_END_PATTERN = re.compile(
    rb"//[^\n]*|/\*.*?\*/|\"(?:[^\"\\\n]|\\.)*\"|'(?:[^'\\\n]|\\.)*'|[(){};]", re.DOTALL
)
"""Matches the tokens needed to find where a Solidity statement ends: braces, semicolons
and parentheses. It also matches comments and strings, so that their contents are
skipped.
"""
WHITESPACE_OR_COMMENT_PATTERN = re.compile(rb"(?:\s|//[^\n]*|/\*.*?\*/)*", re.DOTALL)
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

    @cached_property
    def _statement_ends(self) -> list[int]:
        ends = [0]
        depth = 0
        for token in STATEMENT_END_PATTERN.finditer(self.content):
            depth += (token[0] == b"(") - (token[0] == b")")
            if not depth and token[0] in (b"{", b"}", b";"):
                ends.append(token.end())
        return [*ends, len(self.content)]

    def statement_at(self, position: int) -> tuple[int, int]:
        """Return the start and end of the statement at the byte offset `position`."""
        index = min(
            bisect_right(self._statement_ends, position), len(self._statement_ends) - 1
        )
        leading_blank = WHITESPACE_OR_COMMENT_PATTERN.match(
            self.content, self._statement_ends[index - 1]
        )
        return leading_blank.end() if leading_blank else position, self._statement_ends[
            index
        ]

    def are_offsets_in_same_function(self, first: int, second: int) -> bool:
        """Return whether two byte offsets are in the same function."""
        first_index, second_index = (
            bisect_right(self._function_body_ranges, (offset, 0))
            for offset in (first, second)
        )
        return first_index == second_index

    def statements(self) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each statement in a function body."""
        for end in self._statement_ends[1:]:
            start, end = self.statement_at(end - 1)
            if self.is_in_function_body(start, 0):
                yield start, end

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


PUSH0 = 0x5F
CONDITION_KEYWORD_PATTERN = re.compile(rb"\b(?:require|assert|if|while)\s*\(")
BOOL_DECLARATION_PATTERN = re.compile(rb"\(?\s*bool\s+(\w+)\s*[=,]")
SOURCE_PATTERN_BY_PANIC_CODE = {
    0x01: re.compile(rb"\bassert\b"),
    0x11: re.compile(rb"[-+*]"),
    0x12: re.compile(rb"[/%]|mod\b"),
    0x32: re.compile(rb"\["),
}
"""Maps a Solidity panic code to a pattern that matches the source text of statements
that can cause that panic.
"""
FUNCTION_PATTERN = re.compile(rb"(?:function|modifier)\s+(\w+)")


class SourceRange(NamedTuple):
    """The byte range in a source file that an instruction maps to."""

    start: int
    length: int
    file_index: int

    def contains(self, other: SourceRange) -> bool:
        """Return whether this range contains `other`."""
        rest = self.start + self.length - other.start - other.length
        return (
            self.file_index == other.file_index
            and self.start <= other.start
            and rest >= 0
        )


class MappedInstruction(NamedTuple):
    """An instruction with its source range and its jump type from the source map."""

    instruction: Instruction
    source_range: SourceRange
    jump_type: str

    @property
    def is_push(self) -> bool:
        """Whether the instruction is a PUSH."""
        return PUSH0 <= self.instruction.opcode <= PUSH32


def is_reached_by_fallthrough(
    earlier: Sequence[MappedInstruction], label: MappedInstruction
) -> bool:
    """Return whether execution fell through to `label` instead of jumping to it."""
    if not earlier:
        return False
    last = earlier[0].instruction
    is_jump = last.opcode in (JUMP, JUMPI)
    return (
        not is_jump
        and last.program_counter + 1 + last.operand_size
        == label.instruction.program_counter
    )


class _AmbiguousFailureLocation(Exception):
    """The failure could belong to more than one statement."""


class _FailureLocator:
    """Finds the statement that failed, from a call's revert data and last instructions.

    If the result is ambiguous, no statement is reported. Every instruction has a source
    range, but the range is not always in the statement that was executing:

    - A constant maps to its definition, whichever statement uses it.
    - A compiler-generated helper function maps to the whole contract. The call to the
      helper has a usable range. If the helper was inlined, its comparison instruction
      has a usable range.
    - The optimizer merges identical code at the ends of statements and keeps only one
      range. Each jump to the merged code still maps to its own statement.
    """

    def __init__(
        self,
        code: Iterable[MappedInstruction],
        files: SourceFiles,
        abi: Sequence[Mapping[str, Any]],
    ) -> None:
        self._instructions_by_pc = {op.instruction.program_counter: op for op in code}
        self._files = files
        self._abi = abi
        self._statements_by_pattern: dict[re.Pattern[bytes], list[SourceRange]] = {}

    def find_failing_line(
        self, counters: Sequence[int], output: bytes
    ) -> tuple[SourceFile, int] | None:
        """Return the source file and line at which a call failed, or None if unknown.

        `counters` are the last executed program counters, newest first.
        """
        if not self._instructions_by_pc.keys() >= set(counters):
            return None
        candidates = self._statements_matching_revert_data(output)
        failure_range: SourceRange | None
        try:
            failure_range = self._last_user_written_source_range(counters)
        except _AmbiguousFailureLocation:
            failure_range = candidates[0] if len(candidates) == 1 else None
        if (
            failure_range
            and self._enclosing_statement(failure_range) not in candidates
            and self._find_require_for_assignment(failure_range) in candidates
        ):
            failure_range = self._find_require_for_assignment(failure_range)
        source = (
            self._files.get_by_source_id(failure_range.file_index)
            if failure_range
            else None
        )
        if failure_range is None or source is None:
            return None
        statement = self._enclosing_statement(failure_range)
        if candidates and (
            statement not in candidates
            or self._may_have_failed_elsewhere(counters, statement, candidates)
        ):
            return None
        return source.decoded_source_file, source.line_number_at(failure_range.start)

    def _may_have_failed_elsewhere(
        self,
        pcs: Sequence[int],
        failure_range: SourceRange,
        candidates: Sequence[SourceRange],
    ) -> bool:
        """Return whether a statement other than `failure_range` may have caused the
        failure.

        `candidates` lists all statements that could produce the revert data. The
        result is True if the last conditional jump is in one of those statements, but
        not in `failure_range`.
        """
        steps = [self._instructions_by_pc[pc] for pc in pcs]
        jumpi_indexes = (
            i for i, step in enumerate(steps) if step.instruction.opcode == JUMPI
        )
        condition = self._jump_condition_source_range(
            steps, next(jumpi_indexes, len(steps))
        )
        other_statement = condition and self._enclosing_statement(condition)
        return other_statement != failure_range and other_statement in candidates

    # -- helpers for byte ranges in source files

    def _source_text(self, source_range: SourceRange) -> bytes:
        source = self._files.get_by_source_id(source_range.file_index)
        end = source_range.start + source_range.length
        return source.content[source_range.start : end] if source else b""

    def _is_usable_source_range(self, source_range: SourceRange) -> bool:
        """Return whether a range is in a readable file and is not a whole contract."""
        source = self._files.get_by_source_id(source_range.file_index)
        return source is not None and not source.is_contract_definition_at(
            source_range.start
        )

    def _is_in_function_body(self, source_range: SourceRange) -> bool:
        """Return whether a range is inside a function body."""
        source = self._files.get_by_source_id(source_range.file_index)
        return source is not None and source.is_in_function_body(
            source_range.start, source_range.length
        )

    def _are_in_different_functions(
        self, step: MappedInstruction, other: SourceRange | None
    ) -> bool:
        """Return whether the instruction `step` and the source range `other` are in
        different functions.
        """
        if other is None or step.source_range.file_index != other.file_index:
            return other is not None
        source = self._files.get_by_source_id(other.file_index)
        return source is None or not source.are_offsets_in_same_function(
            step.source_range.start, other.start
        )

    def _enclosing_statement(self, source_range: SourceRange) -> SourceRange:
        """Return the range of the whole statement that contains `source_range`."""
        source = self._files.get_by_source_id(source_range.file_index)
        if source is None:
            return source_range
        start, end = source.statement_at(source_range.start)
        return SourceRange(start, end - start, source_range.file_index)

    # -- finding the failed statement from the revert data

    def _statements_matching_revert_data(self, output: bytes) -> list[SourceRange]:
        """Return the statements that could have produced this revert data."""
        pattern = self._source_pattern_for_revert_data(output)
        if pattern is None:
            return []
        if pattern not in self._statements_by_pattern:
            statements = self._all_statement_ranges
            self._statements_by_pattern[pattern] = [
                statement
                for statement in statements
                if pattern.search(self._source_text(statement))
            ]
        return self._statements_by_pattern[pattern]

    @cached_property
    def _all_statement_ranges(self) -> Sequence[SourceRange]:
        """All statements in the contract's source files, even those optimized away."""
        return [
            SourceRange(start, end - start, source_id)
            for source_id in {
                op.source_range.file_index for op in self._instructions_by_pc.values()
            }
            if (source := self._files.get_by_source_id(source_id))
            for start, end in source.statements()
        ]

    def _source_pattern_for_revert_data(
        self, output: bytes
    ) -> re.Pattern[bytes] | None:
        """Return a regex that finds the source of the revert data `output`.

        The regex matches the revert reason, the custom error's name, or code that can
        cause the panic. Return None if the revert data gives no clue.
        """
        if output.startswith(PANIC_SELECTOR):
            return SOURCE_PATTERN_BY_PANIC_CODE.get(
                int.from_bytes(output[len(PANIC_SELECTOR) :], "big")
            )
        reason = revert_reason(output)
        error = None if reason else self._error_decoder.decode_error(output)
        if not reason and not error:
            return None
        pattern = rf"\b{error[0]}\s*[({{]" if error else re.escape(f'"{reason}"')
        return re.compile(pattern.encode())

    @cached_property
    def _error_decoder(self) -> AbiDecoder:
        return AbiDecoder(self._abi)

    # -- finding the failed statement from the executed instructions

    def _last_user_written_source_range(self, pcs: Sequence[int]) -> SourceRange:
        """Return the source range of the last user-written code before the failure.

        Compiler-generated helper functions are skipped. Raises
        _AmbiguousFailureLocation.
        """
        for steps, call in self._internal_call_stack(pcs):
            entry = steps[-1].source_range
            if call is None:
                return self._last_executed_source_range(steps)
            if self._is_usable_source_range(entry):
                if not self._may_call_function(call.source_range, entry):
                    # The optimizer merged identical functions.
                    raise _AmbiguousFailureLocation
                return self._last_executed_source_range(steps)
        raise _AmbiguousFailureLocation

    def _may_call_function(self, call: SourceRange, function: SourceRange) -> bool:
        """Return whether the source code at `call` could be calling `function`.

        The calling statement must contain the function's name, or be the `_;` of a
        modifier. If the check is not possible, the result is True.
        """
        name = FUNCTION_PATTERN.match(self._source_text(function))
        call_text = self._source_text(self._enclosing_statement(call))
        mentions_callee = name is None or name[1] in call_text or call_text == b"_;"
        return mentions_callee or not self._is_in_function_body(call)

    def _internal_call_stack(
        self, pcs: Sequence[int]
    ) -> Iterator[tuple[list[MappedInstruction], MappedInstruction | None]]:
        """Yield the stack of internal functions at the failure, innermost first.

        Each item is a pair. The first element lists the function's executed
        instructions, newest first. The second is the jump instruction that called the
        function.
        """
        steps: list[MappedInstruction] = []
        skip_depth = 0
        for pc in pcs:
            step = self._instructions_by_pc[pc]
            if step.jump_type == JUMP_OUT_OF_FUNCTION:
                skip_depth += 1
            elif skip_depth:
                skip_depth -= step.jump_type == JUMP_INTO_FUNCTION
            else:
                if step.jump_type == JUMP_INTO_FUNCTION and steps:
                    yield steps, step
                    steps = []
                steps.append(step)
        yield steps, None

    def _last_executed_source_range(
        self, steps: Sequence[MappedInstruction]
    ) -> SourceRange:
        """Return the source range that a function executed last. Raises
        _AmbiguousFailureLocation.
        """
        last_range = None
        in_revert_block = steps[0].instruction.opcode in FAILING_OPCODES
        for index, step in enumerate(steps):
            in_revert_block = in_revert_block and step.instruction.opcode not in (
                JUMPDEST,
                JUMPI,
            )
            last_range = last_range or self._reliable_source_range(steps, index)
            if (
                in_revert_block
                and self._has_reliable_source_range(step)
                and self._are_in_different_functions(step, last_range)
            ):
                # The optimizer merged identical reverts.
                raise _AmbiguousFailureLocation
            if last_range and step.instruction.opcode == JUMPDEST:
                last_range = self._locate_failure_in_merged_code(
                    steps, index, last_range
                )
        if last_range is None:
            raise _AmbiguousFailureLocation
        return last_range

    def _has_reliable_source_range(self, step: MappedInstruction) -> bool:
        """Return whether an instruction's source range can be trusted to identify the
        running statement.

        The instruction must be inside a function body and must not push a constant.
        """
        return self._is_in_function_body(step.source_range) and not step.is_push

    def _reliable_source_range(
        self, steps: Sequence[MappedInstruction], index: int
    ) -> SourceRange | None:
        """Return the source range of the instruction `steps[index]`, or None if the
        range is unreliable.

        Raises _AmbiguousFailureLocation if the instruction is a conditional jump from
        an unknown statement.
        """
        step = steps[index]
        if self._has_reliable_source_range(step):
            return step.source_range
        if step.jump_type == JUMP_INTO_FUNCTION and self._is_usable_source_range(
            step.source_range
        ):
            return step.source_range
        if step.instruction.opcode != JUMPI:
            return None
        if condition := self._jump_condition_source_range(steps, index):
            return condition
        raise _AmbiguousFailureLocation

    def _jump_condition_source_range(
        self, steps: Sequence[MappedInstruction], index: int
    ) -> SourceRange | None:
        """Return the source range of the condition of the JUMPI at `steps[index]`.

        Return None if the condition is not part of a check such as `require`.
        """
        # Skip the JUMPI and the PUSH of its target.
        for instruction in steps[index + 2 :]:
            if instruction.instruction.opcode != ISZERO or self._is_in_function_body(
                instruction.source_range
            ):
                if self._is_in_guard_condition(instruction):
                    return instruction.source_range
                return (
                    self._find_require_for_assignment(instruction.source_range)
                    if self._has_reliable_source_range(instruction)
                    else None
                )
        return None

    def _find_require_for_assignment(
        self, source_range: SourceRange
    ) -> SourceRange | None:
        """Find the `require(ok)` that belongs to a statement like `bool ok = ...`.

        `source_range` is a source range in the assignment. Return the source range of
        the `require`. Return None if there is no such `require`, or if the variable has
        other uses.
        """
        statement = self._enclosing_statement(source_range)
        source = self._files.get_by_source_id(source_range.file_index)
        name = BOOL_DECLARATION_PATTERN.match(self._source_text(statement))
        if name is None or source is None:
            return None
        identifier = re.escape(name[1])
        uses = [
            other
            for other in self._all_statement_ranges
            if other.file_index == statement.file_index
            and other != statement
            and source.are_offsets_in_same_function(other.start, statement.start)
            and re.search(rb"\b%b\b" % identifier, self._source_text(other))
        ]
        require_pattern = re.compile(
            rb"(?:require|assert)\s*\(\s*!?%b\s*[,)]" % identifier
        )
        return (
            uses[0]
            if len(uses) == 1 and require_pattern.match(self._source_text(uses[0]))
            else None
        )

    def _is_in_guard_condition(self, step: MappedInstruction) -> bool:
        """Return whether an instruction belongs to a check that can reject a call.

        Such a check is the condition of a `require`, `assert`, `if` or `while`, or a
        check that the compiler inserts before a function's body.
        """
        if step.is_push or not self._is_usable_source_range(step.source_range):
            return False
        statement = self._enclosing_statement(step.source_range)
        before = self._source_text(statement)[
            : step.source_range.start - statement.start
        ]
        is_inside = self._is_in_function_body(step.source_range)
        return not is_inside or CONDITION_KEYWORD_PATTERN.search(before) is not None

    def _locate_failure_in_merged_code(
        self, steps: Sequence[MappedInstruction], index: int, failure_range: SourceRange
    ) -> SourceRange | None:
        """Check whether the failure really belongs to the source range `failure_range`.

        The optimizer may have merged code from several statements at the JUMPDEST
        `steps[index]`. So this method examines the jump that led there:

        - If the jump is consistent with `failure_range`, return `failure_range`.
        - If the jump is in another statement, return that statement's range.
        - If the jump has no usable source range, return None.
        - If several statements are possible, raise _AmbiguousFailureLocation.
        """
        label, *earlier = steps[index:]
        if self._has_single_predecessor(label):
            return failure_range
        pushes = (op for op in earlier if op.instruction.operand_size)
        label_pushes = (
            op
            for op in pushes
            if op.instruction.operand_value == label.instruction.program_counter
        )
        jump_site = (
            label
            if is_reached_by_fallthrough(earlier, label)
            else next(label_pushes, label)
        )
        if not self._is_usable_source_range(label.source_range):
            jump_sites = self._instructions_by_pushed_value[
                label.instruction.program_counter
            ]
            if len(jump_sites) > 1 and all(
                e.instruction.opcode != JUMPI for e in steps[:index]
            ):
                return None  # Several statements jump to this revert.
            if self._is_jump_origin_ambiguous(jump_site, jump_sites, failure_range):
                raise _AmbiguousFailureLocation
            return failure_range
        statement = self._enclosing_statement(label.source_range)
        is_loop = self._source_text(statement).startswith(b"for")
        same_statement = is_loop or statement == self._enclosing_statement(
            jump_site.source_range
        )
        encloses_label = self._is_usable_source_range(
            jump_site.source_range
        ) and jump_site.source_range.contains(label.source_range)
        if (
            same_statement
            or encloses_label
            or label.source_range.contains(jump_site.source_range)
        ):
            return failure_range
        if statement != self._enclosing_statement(failure_range):
            raise _AmbiguousFailureLocation
        return (
            jump_site.source_range
            if self._is_usable_source_range(jump_site.source_range)
            else None
        )

    def _is_jump_origin_ambiguous(
        self,
        jump_site: MappedInstruction,
        jump_sites: Sequence[MappedInstruction],
        failure_range: SourceRange,
    ) -> bool:
        """Return whether the executed `jump_site` is in a different function than
        `failure_range`, or the label's `jump_sites` are in several statements. Only
        sites in a function body count.
        """
        body_sites = [
            site for site in jump_sites if self._is_in_function_body(site.source_range)
        ]
        if jump_site in body_sites and self._are_in_different_functions(
            jump_site, failure_range
        ):
            return True
        statements = {
            self._enclosing_statement(site.source_range) for site in body_sites
        }
        return len(statements) > 1

    def _has_single_predecessor(self, label: MappedInstruction) -> bool:
        """Return whether only one jump leads to the JUMPDEST `label`. If so, the
        optimizer did not merge code from several statements there.
        """
        previous = self._instructions_by_pc.get(label.instruction.program_counter - 1)
        no_fallthrough = (
            previous is not None and previous.instruction.opcode in TERMINATING_OPCODES
        )
        return (
            no_fallthrough
            and len(
                self._instructions_by_pushed_value[label.instruction.program_counter]
            )
            == 1
        )

    @cached_property
    def _instructions_by_pushed_value(
        self,
    ) -> Mapping[int, Sequence[MappedInstruction]]:
        """The contract's PUSH instructions, grouped by the value that they push.

        Looking up a JUMPDEST's offset gives the places that may jump to it.
        """
        pushes = defaultdict(list)
        for instruction in self._instructions_by_pc.values():
            if instruction.instruction.operand_size:
                pushes[instruction.instruction.operand_value].append(instruction)
        return pushes


CREATION_CODE_JSON_KEYS = ("bytecode", "bin", "deploymentBytecode")
RUNTIME_CODE_JSON_KEYS = ("deployedBytecode", "bin-runtime", "runtimeBytecode")
"""The JSON keys under which an artifact stores its bytecode. Foundry and Hardhat use
the first key, `solc --combined-json` uses the second, and Ape uses the third.
"""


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
        dict(enumerate(paths)), artifact_path, hashes=_source_hashes(entries.values())
    )
    contracts = []
    for full_name, entry in entries.items():
        path, _, name = full_name.rpartition(":")
        creation = BytecodeWithSourceMap(entry.get("bin", ""), entry.get("srcmap", ""))
        runtime = BytecodeWithSourceMap(
            entry.get("bin-runtime", ""), entry.get("srcmap-runtime", "")
        )
        abi = abi_from_contract_json(entry)
        contract = make_compiled_contract(path, name, abi, files, creation, runtime)
        contracts.append(_with_build_details(contract, entry, files))
    return contracts


def _with_build_details(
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
        metadata = parse_json(metadata, "a contract's metadata", MAX_JSON_DEPTH)
    return metadata if isinstance(metadata, dict) else {}


def _source_hashes(entries: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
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
    document = (
        read_json(path, MAX_ARTIFACT_FILE_BYTES, MAX_JSON_DEPTH)
        if path.exists()
        else {}
    )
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
        None if input_sources else _source_hashes(all_entries),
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
            codes = (
                read_bytecode_with_source_map(evm.get(kind))
                for kind in ("bytecode", "deployedBytecode")
            )
            contract = make_compiled_contract(
                display_path(path), name, abi_from_contract_json(entry), files, *codes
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
                contract = _with_build_details(contract, entry, files)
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
        code, positions, tuple(_find_library_placeholders(code, entry))
    )


def _find_library_placeholders(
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


def make_compiled_contract(
    path: str,
    name: str,
    abi: tuple[Mapping[str, Any], ...],
    files: SourceFiles,
    creation: BytecodeWithSourceMap,
    runtime: BytecodeWithSourceMap,
) -> CompiledContract:
    """Return a `CompiledContract` contract whose source map is built on first use.

    Raises ValueError if the bytecode is not valid hex.
    """
    for code in (creation, runtime):
        bytes.fromhex(_zero_out_library_placeholders(code.bytecode_hex))

    def build_source_map() -> SourceMap:
        base_map = SourceMap(path, b"", {}, {}, (), name=name, abi=abi)
        creation_map = _build_source_map(base_map, creation, files)
        return replace(
            _build_source_map(base_map, runtime, files),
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
    base_map: SourceMap, code: BytecodeWithSourceMap, files: SourceFiles
) -> SourceMap:
    bytecode = bytes.fromhex(_zero_out_library_placeholders(code.bytecode_hex))
    instructions = list(disassemble(bytecode))
    # The data that follows the code has no source positions.
    positions = zip(instructions, _parse_source_map(code.source_map), strict=False)
    mapped_ops = [MappedInstruction(op, span, jump) for op, (span, jump) in positions]
    lines = {}
    files_by_pc = {}
    header_pcs = set()
    helpers = set()
    branches = {}
    last_operand = 0
    for (pc, opcode, _, operand), (start, length, source_id), _ in mapped_ops:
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
    jumps = [jump for *_, jump in mapped_ops]
    for pc in pcs_with_unreliable_source_range(instructions, jumps, helpers) | helpers:
        lines.pop(pc, None)
        branches.pop(pc, None)
        header_pcs.discard(pc)
    return replace(
        base_map,
        bytecode=bytecode,
        line_numbers_by_pc=lines,
        files_by_pc=files_by_pc,
        pcs_outside_function_bodies=frozenset(header_pcs),
        find_failing_line=_FailureLocator(
            mapped_ops, files, base_map.abi
        ).find_failing_line,
        branches_by_pc={
            jump_pc: branch
            for jump_pc, branch in branches.items()
            if jump_pc not in header_pcs
        },
        placeholder_byte_ranges=tuple(
            (op.program_counter + 1, op.program_counter + 1 + op.operand_size)
            for op in instructions
            if op.opcode in (PUSH20, PUSH32) and not op.operand_value
        ),
    )


def _parse_source_map(text: str) -> Iterator[tuple[SourceRange, str]]:
    """Parse a compressed source map, yielding each instruction's source range and jump
    type. An empty field has the same value as in the previous entry.
    """
    fields = ["0", "0", "-1", "-"]
    for entry in text.split(";") if text else ():
        for index, value in enumerate(entry.split(":")[:4]):
            if value:
                fields[index] = value
        yield SourceRange(int(fields[0]), int(fields[1]), int(fields[2])), fields[3]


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


# Hardhat and Foundry write one artifact per contract. These artifacts contain no source
# text, and Hardhat's have no source maps either. The missing data is read on demand
# from nearby files: Hardhat's build-info, and Foundry's index from source ids to paths.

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
    codes = [
        _bytecode_from_artifact(document, names)
        for names in (CREATION_CODE_JSON_KEYS, RUNTIME_CODE_JSON_KEYS)
    ]
    abi = abi_from_contract_json(document)
    if str(document.get("_format", "")).startswith("hh"):
        files = SourceFiles({}, artifact_path)
        contract = make_compiled_contract(path, name, abi, files, *codes)
        contract = _with_build_details(contract, document, files)
        return _attach_hardhat_source_map(document, artifact_path, contract)
    hashes = _source_hashes([document])
    paths_by_id = _source_paths_by_id(
        document.get("id", 0), path, hashes, artifact_path
    )
    files = SourceFiles(paths_by_id, artifact_path, hashes=hashes)
    contract = make_compiled_contract(path, name, abi, files, *codes)
    return _with_build_details(contract, document, files)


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
                    _find_library_placeholders(code.bytecode_hex, document)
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
    return contracts_from_solc_output(
        read_json(path, MAX_ARTIFACT_FILE_BYTES, MAX_JSON_DEPTH), path
    )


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
        document = read_json(path, MAX_ARTIFACT_FILE_BYTES, MAX_JSON_DEPTH)
        return {int(n): file for n, file in document["source_id_to_path"].items()}
    except UnreadableInputError, LookupError, TypeError, AttributeError, ValueError:
        return {}
