"""A compiled contract: its bytecode, its source map and its ABI.

A deployed contract is recognized by its bytecode, which can differ from the compiler's
output in two ways. Vyper appends immutable variables to the bytecode. Solidity writes
immutable variables and library addresses over placeholder zeros.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from chandlery.contract_testing.sources.build_details import (
    SolidityDetails,
    VyperDetails,
)
from chandlery.contract_testing.sources.bytecode import FAILING_OPCODES
from chandlery.contract_testing.sources.files import NPM_PACKAGES_FOLDER

MAX_REVERT_LOOKBACK_STEPS = 16
"""Number of executed instructions before a revert to search for a failed check that
belongs to no statement.

All checks in a contract jump to the same REVERT instruction, so that instruction does
not identify the check.
"""
BRANCH_KEYWORD_PATTERN = re.compile(r"(?:if|elif|for|while|require|assert)\b")
"""Matches the keyword that begins a branching statement."""
GENERIC_REVERT_FAILURE_KIND = "fallback function"
HARDHAT_NPM_PATH_PATTERN = re.compile(r"^npm/(@?[^@]+)@[^/]+")
"""Matches the package and version with which Hardhat 3 begins a dependency's path."""
MAX_PARENT_DIRS_SEARCHED = 5
"""Maximum number of folders above an artifact that are searched for source files."""
MIN_CODE_BYTES_FOR_PREFIX_MATCH = 8
"""Minimum size of compiled bytecode for prefix matching. Deployed code matches if it
starts with the compiled bytecode. Below this size, the two must be identical.
"""
CHECK_KEYWORD_PATTERN = re.compile(r"(?:assert|require|raise|revert)\b")
STRING_PATTERN = r""""(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'"""
VYPER_TOKEN_PATTERN = re.compile(
    rf"(?P<quotes>\"{{3}}|'{{3}}).*?(?P=quotes)|{STRING_PATTERN}|(?P<comment>#[^\n]*)"
    r"|\\\n|[()\[\]\n]",
    re.DOTALL,
)
SOLIDITY_TOKEN_PATTERN = re.compile(
    rf"/\*.*?\*/|{STRING_PATTERN}|(?P<comment>//[^\n]*)|[()\[\]\n]", re.DOTALL
)
"""Both match brackets and line ends, and the text within which those do not count."""


class SourcesError(Exception):
    """A contract or compiler output cannot be found, read or compiled."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A source file's path and lines. `lines` is empty if the file cannot be read."""

    path: str
    lines: tuple[str, ...] = ()

    def line_text(self, line: int) -> str:
        """Return the stripped text of the 1-based `line`."""
        return self.lines[line - 1].strip() if line <= len(self.lines) else ""

    def statement_at(self, line: int) -> tuple[int, str]:
        """Return the line number and the text with which to show a failing `line`.

        A check of several lines is joined into one. Of any other statement, the line
        itself is shown. Either way, the text ends with the statement's `dev:` comment.
        """
        pattern = (
            SOLIDITY_TOKEN_PATTERN
            if self.path.endswith(".sol")
            else VYPER_TOKEN_PATTERN
        )
        comments = _multiline_statements(self.lines, pattern).get(line)
        if comments is None:
            return line, self.line_text(line)
        is_check = CHECK_KEYWORD_PATTERN.match(self.line_text(min(comments)))
        shown = list(comments) if is_check else [line]
        parts = [
            self.line_text(number).removesuffix(comments[number]).rstrip("\\ \t")
            for number in shown
        ]
        dev_comments = [
            text for text in (comments[line], *comments.values()) if "dev:" in text
        ]
        return shown[0], " ".join(filter(None, parts + dev_comments[:1]))


@lru_cache(100)
def _multiline_statements(
    lines: tuple[str, ...], tokens: re.Pattern[str]
) -> dict[int, dict[int, str]]:
    """Map each line of a multi-line statement to the comments of all its lines."""
    statements: dict[int, dict[int, str]] = {}
    comments = {}
    first = line = 1
    depth = 0
    for token in tokens.finditer("\n".join(lines) + "\n"):
        if token["comment"]:
            comments[line] = token["comment"].strip()
        elif token[0] in ("(", "["):
            depth += 1
        elif token[0] in (")", "]"):
            depth -= 1
        elif token[0] == "\n" and depth == 0:
            if line > first:
                statement = {n: comments.get(n, "") for n in range(first, line + 1)}
                statements |= dict.fromkeys(statement, statement)
            first = line + 1
        line += token[0].count("\n")
    return statements


@dataclass(frozen=True, slots=True)
class SourceMap:
    """One contract's code with its source lines."""

    source_path: str
    bytecode: bytes
    line_numbers_by_pc: Mapping[int, int]
    """Maps each program counter to its 1-based source line."""
    failure_kinds_by_pc: Mapping[int, str]
    """Maps the program counter of each runtime check to the compiler's name for the
    kind of failure.
    """
    source_lines: tuple[str, ...]
    """The lines of the source file; empty if it cannot be read."""
    name: str = ""
    abi: tuple[Mapping[str, Any], ...] = ()
    files_by_pc: Mapping[int, SourceFile] = field(default_factory=dict)
    """Maps a program counter to its source file. Unlisted counters are in
    `source_path`.
    """
    pcs_outside_function_bodies: frozenset[int] = frozenset()
    """The program counters that map to a whole definition, such as a function, instead
    of to a single statement.
    """
    placeholder_byte_ranges: tuple[tuple[int, int], ...] = ()
    """The (start, end) byte ranges that deployment or linking fills in."""
    branches_by_pc: Mapping[int, tuple[int, int]] = field(default_factory=dict)
    """Maps the program counter of each conditional jump to (source column, jump
    destination). The column is that of the `if`, loop or check that contains the jump.
    """
    find_failing_pc: Callable[[Sequence[int]], int | None] | None = None
    """Solidity's rule for the instruction that has a failure's line. It gets the last
    program counters, newest first.
    """
    creation_source_map: SourceMap | None = None
    """The source map of the contract's creation code, if it is known."""

    def matches_code(self, code: bytes) -> bool:
        """Return whether `code` starts with this contract's bytecode, ignoring the
        bytes that deployment or linking fills in.
        """
        size = len(self.bytecode)
        if size < MIN_CODE_BYTES_FOR_PREFIX_MATCH:
            return bool(size) and code == self.bytecode
        if len(code) < size:
            return False
        if not self.placeholder_byte_ranges:
            return code.startswith(self.bytecode)
        masked_code = bytearray(code[:size])
        for start, end in self.placeholder_byte_ranges:
            masked_code[start:end] = bytes(end - start)
        return bytes(masked_code) == self.bytecode

    def source_file_at_pc(self, counter: int) -> SourceFile:
        """Return the source file that a program counter maps to."""
        return self.files_by_pc.get(counter) or SourceFile(
            self.source_path, self.source_lines
        )

    def statement_locations_by_pc(self) -> dict[int, tuple[str, int]]:
        """Map each program counter that belongs to a statement to its (path, line)."""
        return {
            pc: (self.source_file_at_pc(pc).path, line)
            for pc, line in self.line_numbers_by_pc.items()
            if pc not in self.pcs_outside_function_bodies
        }

    def describe_failure(self, counters: Sequence[int]) -> str | None:
        """Return a failure's path, line number and source text, or None if the map does
        not give them. `counters` are the last program counters, newest first.
        """
        pc = (self.find_failing_pc or self._failure_program_counter)(counters)
        if pc is None:
            return None
        mapped_pc = pc if pc in self.line_numbers_by_pc else self._nearest_mapped_pc(pc)
        if mapped_pc is None or mapped_pc not in counters:
            # The nearest instruction with a source line was not executed, so its line
            # would mislead.
            return None
        kind = self.failure_kinds_by_pc.get(pc, "")
        return _format_location(
            self.source_file_at_pc(mapped_pc), self.line_numbers_by_pc[mapped_pc], kind
        )

    def describe_last_statement(self, pcs: Sequence[int]) -> str | None:
        """Describe the last statement that ran; `pcs` are newest first."""
        body_pcs = (
            pc
            for pc in pcs
            if pc in self.line_numbers_by_pc
            and pc not in self.pcs_outside_function_bodies
        )
        last_pc = next(body_pcs, self._last_pc_in_function_header(pcs))
        if last_pc is None or last_pc not in self.line_numbers_by_pc:
            return None
        return _format_location(
            self.source_file_at_pc(last_pc), self.line_numbers_by_pc[last_pc]
        )

    def _failure_program_counter(self, pcs: Sequence[int]) -> int | None:
        """Return the program counter that best explains a failure, or None.

        That is the last executed instruction that belongs to a statement or, after a
        REVERT or INVALID, to a check. A check on the same line is preferred, because it
        names the kind of failure.
        """
        lines = self.line_numbers_by_pc
        is_revert = bool(pcs) and self.bytecode[pcs[0]] in FAILING_OPCODES
        statement_pc = None
        for step, pc in enumerate(pcs):
            kind = self.failure_kinds_by_pc.get(pc)
            if kind == GENERIC_REVERT_FAILURE_KIND:
                continue
            if pc in lines and pc not in self.pcs_outside_function_bodies:
                if statement_pc is None:
                    statement_pc = pc
                if lines[pc] != lines[statement_pc]:
                    break
            elif step >= MAX_REVERT_LOOKBACK_STEPS:
                continue
            if kind and is_revert:
                return pc
        # A call that matches no function has merely passed the functions' headers.
        is_unmatched = (
            is_revert
            and self.failure_kinds_by_pc.get(pcs[0]) == GENERIC_REVERT_FAILURE_KIND
        )
        if statement_pc is None and not is_unmatched:
            return self._last_pc_in_function_header(pcs)
        return statement_pc

    def _last_pc_in_function_header(self, pcs: Sequence[int]) -> int | None:
        """Return the last executed program counter that maps to a function's header.

        A call fails in the header if its arguments are invalid, or if it sends ether to
        a non-payable function.
        """
        return next((pc for pc in pcs if pc in self.pcs_outside_function_bodies), None)

    def _nearest_mapped_pc(self, max_pc: int) -> int | None:
        """Return the nearest program counter at or before `max_pc` that maps to a
        source line.
        """
        return max((pc for pc in self.line_numbers_by_pc if pc <= max_pc), default=None)


def _format_location(file: SourceFile, line: int, kind: str = "") -> str:
    line, text = file.statement_at(line)
    parts = [f"{file.path}:{line}", f"({kind})" if kind else "", text]
    return " ".join(part for part in parts if part)


def find_source(name: str, artifact_path: Path) -> Path | None:
    """Find the source file with the relative path `name`, or return None.

    The search covers the parent folders of `artifact_path`, which is the compiler's
    output file, the working directory, and their npm packages. The sources of a
    package's output are searched only among the packages.
    """
    name = HARDHAT_NPM_PATH_PATTERN.sub(r"\1", name)
    folders = [*artifact_path.absolute().parents[:MAX_PARENT_DIRS_SEARCHED], Path()]
    for folder in (*folders, *(parent / NPM_PACKAGES_FOLDER for parent in folders)):
        is_eligible = (
            NPM_PACKAGES_FOLDER in folder.parts
            or NPM_PACKAGES_FOLDER not in artifact_path.parts
        )
        if is_eligible and (folder / name).is_file():
            return folder / name
    return None


ZERO_ADDRESS_PLACEHOLDER = bytes(20)
"""Twenty zero bytes, the size of an address. In compiled bytecode, twenty or more zeros
may be a placeholder for a library address or an immutable variable.
"""


@dataclass(frozen=True)
class CompiledContract:
    """A compiled contract: its ABI, its code and a lazily built source map.

    Building the map visits every instruction. Deferring it until a line is needed keeps
    loading fast for a project with hundreds of contracts.
    """

    path: str
    name: str
    abi: tuple[Mapping[str, Any], ...]
    creation_code_hex: str
    """The creation code in hex, with a placeholder for each unlinked library."""
    runtime_code_hex: str
    build_source_map: Callable[[], SourceMap] = field(repr=False, compare=False)
    source_file_count: int = 1
    """Number of source files that the source map covers. If a contract is loaded twice,
    the version that covers more files is preferred.
    """

    find_changed_sources: Callable[[], list[str]] = field(
        default=list, repr=False, compare=False
    )
    """Returns the source files that changed after they were compiled."""
    has_source_hashes: Callable[[], bool] = field(
        default=bool, repr=False, compare=False
    )
    """Returns whether `find_changed_sources` compares the sources' content, not just
    their age.
    """
    artifact_path: Path | None = field(default=None, compare=False)
    """The file that the contract was read from; None if it was compiled on demand."""
    contracts_in_same_build: Sequence[CompiledContract] = field(
        default=(), repr=False, compare=False
    )
    """All contracts in the same compiler output."""
    library_names_by_placeholder: Mapping[str, str] = field(
        default_factory=dict, compare=False
    )
    """Maps link placeholders to the libraries' full names, if the output has them."""
    load_build_details: Callable[[], SolidityDetails | VyperDetails | None] = field(
        default=lambda: None, repr=False, compare=False
    )
    """Returns what the build records about the contract's variables."""

    @classmethod
    def from_source_map(cls, known: SourceMap) -> CompiledContract:
        """Return the contract for an already built source map."""
        creation = (
            known.creation_source_map.bytecode.hex()
            if known.creation_source_map
            else ""
        )
        code = creation, known.bytecode.hex()
        return cls(known.source_path, known.name, known.abi, *code, lambda: known)

    @property
    def full_name(self) -> str:
        """The name in the form path:Name, as Hardhat and Foundry write it."""
        return f"{self.path}:{self.name}"

    @cached_property
    def source_map(self) -> SourceMap:
        """The source map of the runtime code. Its `creation_source_map` field holds the
        source map of the creation code.
        """
        return self.build_source_map()

    @cached_property
    def _constant_bytecode_prefixes(self) -> tuple[bytes, bytes]:
        return _constant_bytecode_prefix(
            self.runtime_code_hex
        ), _constant_bytecode_prefix(self.creation_code_hex)

    def matches_runtime_code(self, code: bytes) -> bool:
        """Return whether `code` is the deployed code of this contract."""
        has_prefix = bool(self.runtime_code_hex) and code.startswith(
            self._constant_bytecode_prefixes[0]
        )
        return has_prefix and self.source_map.matches_code(code)

    def matches_creation_code(self, code: bytes) -> bool:
        """Return whether `code` is this contract's creation code plus any arguments."""
        creation_map = (
            code.startswith(self._constant_bytecode_prefixes[1])
            and self.source_map.creation_source_map
        )
        return bool(creation_map and creation_map.matches_code(code))


def _constant_bytecode_prefix(code: str) -> bytes:
    """Return the part of the bytecode before the first placeholder for a library or an
    immutable. That part is the same in every deployment.
    """
    unlinked_hex = code.removeprefix("0x").partition("_")[0]
    raw = bytes.fromhex(unlinked_hex[: len(unlinked_hex) // 2 * 2])
    return raw.partition(ZERO_ADDRESS_PLACEHOLDER)[0]
