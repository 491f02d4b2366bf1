"""What a compiler says of one contract: its code with source lines, and its interface.

Contracts are recognised by their code: a deployment appends Vyper's immutables to it,
and writes Solidity's, and the addresses of libraries, into gaps of zeros.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

LOOKED_AT_STEPS = 16
"""Before the end: what failed jumps to code that all failures share."""
CHOICE = re.compile(r"(?:if|elif|for|while|require|assert)\b")
"""What begins a statement with branches."""
SHARED = "fallback function"
REFUSALS = frozenset({0xFD, 0xFE})
"""REVERT and INVALID. Whatever else ends a call, such as gas that runs out, no line
meant."""
MAX_PARENTS = 5
"""From an artifact up to the project that it is of."""
MIN_CODE_BYTES = 8
"""The beginning of longer code is told by so many."""


JUMPI = 0x57


class SourcesError(Exception):
    """The file is not compiler output; the text says how to create it."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file with its lines; they are empty where it cannot be read."""

    path: str
    text: tuple[str, ...] = ()

    def shown(self, line: int) -> str:
        """The text of a line, from 1 on."""
        return self.text[line - 1].strip() if line <= len(self.text) else ""


FindFailure = Callable[[Sequence[int], bytes], tuple[SourceFile, int] | None]
"""From the last program counters, newest first, and what the call answered."""


@dataclass(frozen=True, slots=True)
class SourceMap:
    """One contract's code with its source lines."""

    path: str
    runtime: bytes
    lines: Mapping[int, int]
    """Program counter -> line, from 1 on."""
    failures: Mapping[int, str]
    """Program counter -> the compiler's words for what fails there."""
    text: tuple[str, ...]
    """The source's lines; empty where the file cannot be read."""
    name: str = ""
    abi: tuple[Mapping[str, Any], ...] = ()
    files: Mapping[int, SourceFile] = field(default_factory=dict)
    """Program counter -> the file, where the line is not in `path`."""
    headers: frozenset[int] = frozenset()
    """Program counters that stand for a definition as a whole, not for a statement."""
    gaps: tuple[tuple[int, int], ...] = ()
    """(start, end) of what a deployment writes into the code."""
    branches: Mapping[int, tuple[int, int]] = field(default_factory=dict)
    """Program counter of a choice -> (column of its statement, where it may jump)."""
    find_failure: "FindFailure | None" = None
    """Finds the line where the program counters alone do not tell it."""
    creation: "SourceMap | None" = None
    """The code that creates the contract with its lines, where it is known."""

    def is_of(self, code: bytes) -> bool:
        """Whether this is the contract's code, or begins with it."""
        size = len(self.runtime)
        if size < MIN_CODE_BYTES:
            return bool(size) and code == self.runtime
        if len(code) < size:
            return False
        if not self.gaps:
            return code.startswith(self.runtime)
        blank = bytearray(code[:size])
        for start, end in self.gaps:
            blank[start:end] = bytes(end - start)
        return bytes(blank) == self.runtime

    def file_at(self, counter: int) -> SourceFile:
        """The file that the line of a program counter is in."""
        return self.files.get(counter) or SourceFile(self.path, self.text)

    def statements(self) -> dict[int, tuple[str, int]]:
        """Program counter -> (path, line) of the statement that it belongs to."""
        return {
            counter: (self.file_at(counter).path, line)
            for counter, line in self.lines.items()
            if counter not in self.headers
        }

    def describe(self, counters: Sequence[int], output: bytes = b"") -> str | None:
        """Path, line and text of the failure, from the last instructions, newest
        first, and from what the call answered. None if it may be another line."""
        if self.find_failure is not None:
            found = self.find_failure(counters, output)
            return _shown(*found) if found else None
        counter = self._origin(counters)
        if counter is None:
            return None
        mapped = counter if counter in self.lines else self._before(counter)
        if mapped is None or mapped not in counters:
            return None  # it is in another function
        kind = self.failures.get(counter, "")
        return _shown(self.file_at(mapped), self.lines[mapped], kind)

    def _origin(self, counters: Sequence[int]) -> int | None:
        """The most recent instruction that the compiler marked as able to fail; without
        marks the most recent one of a statement."""
        is_refusal = bool(counters) and self.runtime[counters[0]] in REFUSALS
        if self.failures and is_refusal:
            last = counters[:LOOKED_AT_STEPS]
            marked = (at for at in last if self.failures.get(at, SHARED) != SHARED)
        else:
            known = self.lines.keys() - self.headers
            marked = (at for at in counters if at in known)
        return next(marked, self._whole(counters))

    def _whole(self, counters: Sequence[int]) -> int | None:
        """The function, where no statement of it has begun: it takes no ether, or other
        arguments."""
        return next((at for at in counters if at in self.headers), None)

    def _before(self, counter: int) -> int | None:
        """The nearest mapped instruction before one that has no line."""
        return max((at for at in self.lines if at <= counter), default=None)


def _shown(file: SourceFile, line: int, kind: str = "") -> str:
    parts = [f"{file.path}:{line}", f"({kind})" if kind else "", file.shown(line)]
    return " ".join(part for part in parts if part)


def find_source(name: str, near: Path) -> Path | None:
    """The file that a compiler called so: below the working directory, or below one
    that the compiler's output is in."""
    for folder in (Path(), *near.absolute().parents[:MAX_PARENTS]):
        if (folder / name).is_file():
            return folder / name
    return None


LONGEST_GAP = bytes(20)
"""What a deployment or a linker writes into code is so many zeros at least."""


@dataclass(frozen=True)
class Compiled:
    """One contract as a compiler wrote it: what deploys it, and the way to its lines.

    Its map takes a look at every instruction, so it is drawn when somebody asks for a
    line: a project of hundreds of contracts can be read at once.
    """

    path: str
    name: str
    abi: tuple[Mapping[str, Any], ...]
    creation: str
    """Hex, with a placeholder for each library that is not linked."""
    runtime: str
    draw: Callable[[], SourceMap] = field(repr=False, compare=False)
    files: int = 1
    """How many source files its lines may be in: of two records of the same contract
    the one with more is the better one."""

    changed: Callable[[], list[str]] = field(default=list, repr=False, compare=False)
    """Tells source files that are others now than when they were compiled."""

    @classmethod
    def of(cls, known: SourceMap) -> "Compiled":
        """The contract of a map that is drawn already."""
        creation = known.creation.runtime.hex() if known.creation else ""
        code = creation, known.runtime.hex()
        return cls(known.path, known.name, known.abi, *code, lambda: known)

    @property
    def full_name(self) -> str:
        """With its file, as Hardhat and Foundry write it."""
        return f"{self.path}:{self.name}"

    @cached_property
    def map(self) -> SourceMap:
        """The lines of its code, and those of its creation."""
        return self.draw()

    @cached_property
    def _beginnings(self) -> tuple[bytes, bytes]:
        return _beginning(self.runtime), _beginning(self.creation)

    def runs(self, code: bytes) -> bool:
        """Whether a deployed contract with this code is one of these."""
        return code.startswith(self._beginnings[0]) and self.map.is_of(code)

    def is_made_by(self, code: bytes) -> bool:
        """Whether a creation's code, which arguments may follow, makes one of these."""
        made = code.startswith(self._beginnings[1]) and self.map.creation
        return bool(made and made.is_of(code))


def _beginning(code: str) -> bytes:
    """What is the same in every deployment: up to the first gap or placeholder."""
    whole = code.removeprefix("0x").partition("_")[0]
    raw = bytes.fromhex(whole[: len(whole) // 2 * 2])
    return raw.partition(LONGEST_GAP)[0]
