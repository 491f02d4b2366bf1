"""Looks up contracts by their code, and a project's contracts by name.

    sources = Sources.read([Path("out")])     # compiler output
    sources.line_of(code, counters)           # where a contract failed
    vault = Project(Path()).find("Vault")     # from any supported compiler

Vyper sources are compiled on demand. Solidity contracts need artifacts, such as those
of Foundry and Hardhat. If a source changed after it was compiled, the lookup fails, so
that an outdated contract never runs.
"""

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Any

from chandlery.common.documents import Unreadable, did_you_mean, read_json
from chandlery.common.showing import shown_error
from chandlery.node.devchain.sources.interfaces import SELECTOR_BYTES, Interface
from chandlery.node.devchain.sources.solidity import (
    MAX_DEPTH,
    MAX_FILE_BYTES,
    artifact_contract,
    is_artifact,
    is_solidity,
    solidity_contracts,
)
from chandlery.node.devchain.sources.source_map import (
    Compiled,
    SourceMap,
    SourcesError,
)
from chandlery.node.devchain.sources.vyper import (
    compile_vyper,
    interface_only,
    vyper_contracts,
)
from chandlery.node.execution.calls import ERROR, PANIC
from chandlery.node.primitives.keccak import keccak256

LAST_STEPS = 1000
"""Maximum number of executed instructions to search for a failure's source line. The
search goes backward from the failure.
"""
KNOWN_CODES = 1_000
INDEX_FILE_KEYS = frozenset({"source_id_to_path", "buildInfo"})
"""Keys that mark Foundry's and Hardhat's index files, which are not artifacts."""
MAX_ARTIFACTS = 20_000
"""Maximum number of JSON files in a folder of artifacts."""
HOW = (
    "create one with `vyper -f combined_json CONTRACT.vy -o FILE` or `solc "
    "--standard-json`, or pass the output folder of Hardhat (artifacts) or Foundry "
    "(out)"
)


class Sources:
    """The contracts with known sources."""

    def __init__(self, maps: Iterable[SourceMap] = ()) -> None:
        self._contracts: dict[tuple[str, str, str], Compiled] = {}
        self._errors: Interface | None = None
        self._more = Interface(())
        self.more_errors: Callable[[], Interface] | None = None
        """An optional function that returns additional custom error definitions, such
        as those of a whole project. It is a fallback for revert data that no known
        contract can decode.
        """
        self.of = lru_cache(KNOWN_CODES)(self._of)
        """Returns the source map of the contract with the given code, or None."""
        self.add(map(Compiled.of, maps))

    def __bool__(self) -> bool:
        return bool(self._contracts)

    @classmethod
    def read(cls, paths: Sequence[Path]) -> "Sources":
        """Read compiler output from files and folders. Raises SourcesError."""
        found = cls()
        for path in paths:
            found.add(contracts_in(path))
        return found

    def add(self, contracts: Iterable[Compiled]) -> None:
        """Add compiled contracts. If a contract is added twice, keep the copy whose
        source map covers more files.
        """
        for made in contracts:
            key = made.path, made.name, made.runtime
            known = self._contracts.get(key)
            if known is None or known.files < made.files:
                self._contracts[key] = made
        self.of.cache_clear()
        self._errors = None

    @property
    def contracts(self) -> Sequence[Compiled]:
        """All known contracts, in the order in which they were added."""
        return list(self._contracts.values())

    @property
    def maps(self) -> list[SourceMap]:
        """The source maps of all contracts, which are built on first use."""
        return [made.map for made in self.contracts]

    def statements(self) -> Iterator[tuple[str, int]]:
        """Yield the (path, line) of every executable statement, with repetitions."""
        for known in self.maps:
            for made in (known, known.creation):
                yield from made.statements().values() if made else ()

    def title_of(self, known: SourceMap) -> str:
        """Return a contract's name for reports. If contracts in several files have that
        name, prefix it with the file's path.
        """
        paths = {made.path for made in self.contracts if made.name == known.name}
        return f"{known.path}:{known.name}" if len(paths) > 1 else known.name

    @property
    def errors(self) -> Interface:
        """An interface with the custom errors of all known contracts."""
        if self._errors is None:
            entries = [entry for made in self.contracts for entry in made.abi]
            self._errors = Interface(entries)
        return self._errors

    def errors_for(self, output: bytes) -> Interface:
        """Return the interface to use for decoding the revert data `output`."""
        is_custom = len(output) >= SELECTOR_BYTES and not output.startswith(
            (ERROR, PANIC)
        )
        if not is_custom or self.errors.error_entry(output):
            return self.errors
        if self.more_errors and not self._more.error_entry(output):
            self._more = self.more_errors()
        return self._more

    def creating(self, code: bytes) -> SourceMap | None:
        """Return the source map for the creation code `code`, or None if it is unknown.

        `code` may end with constructor arguments.
        """
        made = [at.map.creation for at in self.contracts if at.is_made_by(code)]
        return _longest([known for known in made if known])

    def line_of(
        self, code: bytes, counters: Sequence[int], output: bytes = b""
    ) -> str | None:
        """Describe the source line at which a call failed, or return None.

        `code` is the contract's bytecode, and `output` is the call's revert data.
        `counters` are the last executed program counters, newest first.
        """
        known = self.of(code)
        return known.describe(counters, output) if known else None

    def _of(self, code: bytes) -> SourceMap | None:
        return _longest([made.map for made in self.contracts if made.runs(code)])


def _longest(maps: Sequence[SourceMap]) -> SourceMap | None:
    return max(maps, key=lambda known: len(known.runtime), default=None)


def contracts_in(path: Path) -> Iterator[Compiled]:
    """Yield the contracts in a compiler's output file or in a folder of artifacts.

    Other files in a folder are ignored. Raises SourcesError.
    """
    if not path.is_dir():
        yield from read_contracts(path)
        return
    files = sorted(path.rglob("*.json"))
    if len(files) > MAX_ARTIFACTS:
        raise SourcesError(
            f"{path} has {len(files):,} JSON files: pass only the folder of the "
            "artifacts"
        )
    for file in files:
        try:
            yield from read_contracts(file)
        except SourcesError:
            continue


def read_contracts(path: Path) -> list[Compiled]:
    """Return the contracts in one file of compiler output. Raises SourcesError."""
    try:
        document = read_json(path, MAX_FILE_BYTES, MAX_DEPTH)
        if is_solidity(document):
            return solidity_contracts(document, path)
        if is_artifact(document):
            return [artifact_contract(document, path)]
        if isinstance(document, dict) and not INDEX_FILE_KEYS.isdisjoint(document):
            return []
        interface = _interface(document)
        if interface:
            return [interface_only(str(path), interface)]
        return vyper_contracts(document, path)
    except Unreadable as error:
        raise SourcesError(f"{error}; {HOW}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        what = f"{path} is not a compiler's output ({shown_error(error)})"
        raise SourcesError(f"{what}: {HOW}") from None


def _interface(document: object) -> tuple[Mapping[str, Any], ...]:
    """Return the ABI entries of a document that holds only an ABI."""
    if isinstance(document, dict):
        document = document.get("abi")
    if not isinstance(document, list):
        return ()
    return tuple(
        entry for entry in document if isinstance(entry, dict) and "type" in entry
    )


def last_counters(steps: Sequence[Mapping[str, Any]], depth: int) -> list[int]:
    """Return the last program counters executed at call depth `depth`, newest first.

    `steps` is an opcode-level trace. The top-level call has depth 0.
    """
    found: list[int] = []
    for step in reversed(steps):
        if step["depth"] == depth + 1:
            found.append(int(step["pc"]))
        elif found and step["depth"] <= depth:
            break  # Earlier steps belong to the caller.
        if len(found) == LAST_STEPS:
            break
    return found


IGNORED_FOLDERS = frozenset({"node_modules", "site-packages", "__pycache__", "venv"})
"""Directories that are not searched for contracts, in addition to hidden ones."""
MAX_FILES = 100_000
KINDS = (".vy", ".vyi", ".sol", ".json")
ROOTS = (
    "foundry.toml",
    "hardhat.config.ts",
    "hardhat.config.js",
    "hardhat.config.cjs",
    "hardhat.config.mjs",
    "pyproject.toml",
    ".git",
)
"""The files and directories that mark the root of a project."""
HOW_TO_COMPILE = {
    "foundry.toml": "forge build",
    "hardhat.config.": "npx hardhat compile",
    "": "solc --combined-json abi,bin,bin-runtime,srcmap,srcmap-runtime {} > {}",
}
WITH_FILE = re.compile(r"(?P<path>.+\.(?:sol|vyi?))(?::(?P<own>\w+))?")
"""Matches a source path with an optional contract name, as in src/Vault.sol:Vault."""
ARTIFACT = re.compile(r"(?P<path>.+\.json)(?::(?P<own>\w+))?")
LIBRARY = re.compile(r"__(.{36})__")


class Project:
    """Finds and, for Vyper, compiles the contracts in a project's folder."""

    def __init__(self, root: Path, sources: Sources | None = None) -> None:
        """Search `root`. Contracts that are found are added to `sources`."""
        self.root = root
        self.sources = Sources() if sources is None else sources
        self._files: dict[str, list[Path]] = {}

    def errors(self) -> Interface:
        """Return an interface with the custom errors of all compiled contracts."""
        files = chain.from_iterable(self._index(again=True).values())
        outputs = [
            path
            for path in files
            if path.suffix == ".json" and path.parent.name != "build-info"
        ]
        return Interface([entry for path in outputs for entry in _errors_in(path)])

    def find(self, name: str) -> Compiled:
        """Return a contract by its name or its artifact's path. Raises SourcesError.

        A name has the form "Vault", "src/Vault.sol:Vault" or "src/Vault.vy".
        """
        if artifact := ARTIFACT.fullmatch(name):
            return self._from_artifact(self.root / artifact["path"], artifact["own"])
        named = WITH_FILE.fullmatch(name)
        path = named["path"] if named else ""
        own = (named and named["own"]) or Path(path or name).stem
        found = {made.full_name: made for made in self._candidates(path, own)}
        exact = f"{os.path.normpath(path)}:{own}"
        found = {exact: found[exact]} if exact in found else found
        return self._the_one(found, path, own)

    def _from_artifact(self, file: Path, own: str | None) -> Compiled:
        """Load a contract from an artifact at any path, even in a dependency."""
        if (
            not file.is_file()
            and len(same := self._index(True).get(file.name, [])) == 1
        ):
            file = same[0] if file.parent == self.root else file
        contracts = read_contracts(file)
        found = {at.full_name: at for at in contracts if own in (None, at.name)}
        if len(found) != 1:
            names = ", ".join(sorted(at.name for at in contracts)) or "no contract"
            raise SourcesError(f"{file} has {names}: select one as {file.name}:NAME")
        return self._the_one(found, str(file), own or file.stem)

    def _the_one(self, found: Mapping[str, Compiled], path: str, own: str) -> Compiled:
        if not found:
            raise SourcesError(self._missing(path, own))
        if len(found) > 1:
            names = " or ".join(sorted(found))
            raise SourcesError(f"there are several contracts called {own}: use {names}")
        [made] = found.values()
        changed = made.changed()
        if changed:
            raise SourcesError(
                f"{', '.join(changed)} was changed since {own} was compiled: "
                f"{self._how_to_compile(made.path)}"
            )
        self.sources.add([made])
        return made

    def libraries_of(self, made: Compiled) -> dict[str, Compiled]:
        """Return the library for each link placeholder in a contract's code."""
        found = {}
        for place in set(LIBRARY.findall(made.creation)):
            found[f"__{place}__"] = self._library(place, made)
        return found

    def _library(self, place: str, user: Compiled) -> Compiled:
        """Return the library that a linker placeholder refers to. Raises SourcesError.

        Since Solidity 0.5, a placeholder holds a hash of the library's name. In earlier
        versions it holds the truncated name.
        """
        for known in self._all_compiled():
            digest = f"${keccak256(known.full_name.encode()).hex()[:34]}$"
            if place in (digest, known.full_name[:36].ljust(36, "_")):
                has_file = WITH_FILE.fullmatch(known.full_name)
                return self.find(known.full_name) if has_file else known
        raise SourcesError(f"{user.name} needs a library that is not in {self.root}")

    def _all_compiled(self) -> Iterator[Compiled]:
        yield from self.sources.contracts
        for paths in self._index().values():
            for path in paths:
                if path.suffix == ".json":
                    yield from _read(path)

    def _candidates(self, path: str, own: str) -> Iterator[Compiled]:
        """Yield the contracts whose name is `own`.

        Vyper sources are preferred, then compiler output, then Vyper interface files.
        """
        for again in (False, True):
            files = self._index(again)
            sources = [at for at in files.get(f"{own}.vy", ()) if _is_at(path, at)]
            if sources:
                yield from self._compiled_vyper(sources)
                return
            outputs = list(files.get(f"{own}.json", ()))
            # On the second search, also read JSON files that are not named after the
            # contract. A user who runs the compiler by hand may choose any output file
            # name.
            if again:
                outputs += filter(_is_output, chain.from_iterable(files.values()))
            known = [*self.sources.contracts, *chain.from_iterable(map(_read, outputs))]
            named = [at for at in known if at.name == own and _is_at(path, at.path)]
            fitting = [made for made in named if made.creation] or named
            if fitting:
                yield from fitting
                return
        interfaces = self._index().get(f"{own}.vyi", ())
        yield from self._compiled_vyper([at for at in interfaces if _is_at(path, at)])

    def _compiled_vyper(self, sources: Sequence[Path]) -> Iterator[Compiled]:
        files = chain.from_iterable(self._index().values())
        modules = [at for at in files if at.suffix in (".vy", ".vyi")]
        for source in sources:
            yield from compile_vyper(source, self.root, modules)

    def _index(self, again: bool = False) -> dict[str, list[Path]]:
        """Return the project's source and JSON files, grouped by file name."""
        if self._files and not again:
            return self._files
        self._files, count = {}, 0
        for folder, folders, names in os.walk(self.root):
            folders[:] = [
                at for at in folders if at[0] != "." and at not in IGNORED_FOLDERS
            ]
            count += len(names)
            if count > MAX_FILES:
                break
            for name in names:
                if name.endswith(KINDS):
                    self._files.setdefault(name, []).append(Path(folder, name))
        return self._files

    def _missing(self, path: str, own: str) -> str:
        found = chain.from_iterable(self._index().values())
        files = [Path(os.path.relpath(at, self.root)) for at in found]
        sources = [at for at in files if _is_own(at)]
        known = [at for at in sources if at.stem == own]
        fitting = [at for at in known if _is_at(path, at)]
        if known and not fitting:
            there = ", ".join(map(str, known))
            return f"the given file has no {own}; there is {there}"
        made = {at.stem for at in files if _is_artifact(at)}
        waiting = fitting or [at for at in sources if at.suffix == ".sol" and not made]
        if waiting:
            how = self._how_to_compile(str(waiting[0]))
            return f"{waiting[0]} is not compiled yet: {how}"
        names = made | {at.stem for at in sources}
        hint = did_you_mean(own, names) if names else "it has no contract at all"
        return f"there is no contract called {own} in {self.root.absolute()}; {hint}"

    def _how_to_compile(self, path: str) -> str:
        names = " ".join(os.listdir(self.root))
        files = map(shlex.quote, (path, f"{Path(path).stem}.json"))
        return next(
            f"run `{how.format(*files)}`"
            for sign, how in HOW_TO_COMPILE.items()
            if sign in names
        )


def _is_at(wanted: str, path: str | Path) -> bool:
    """Return whether `path` ends with `wanted`; an empty `wanted` matches any path."""
    parts = Path(wanted).parts
    return not parts or Path(path).parts[-len(parts) :] == parts


def _is_own(path: Path) -> bool:
    """Return whether `path` is a source file of the project, not of a dependency."""
    return path.suffix in (".vy", ".vyi", ".sol") and "lib" not in path.parts


def _is_artifact(path: Path) -> bool:
    """Return whether `path` is a Foundry or Hardhat artifact, in a *.sol folder."""
    return path.suffix == ".json" and path.parent.suffix == ".sol"


def _is_output(path: Path) -> bool:
    """Return whether `path` may be the output of a manual compiler run."""
    is_tools = path.parent.name in ("build-info", "cache") or _is_artifact(path)
    return path.suffix == ".json" and not is_tools


def _read(path: Path) -> list[Compiled]:
    try:
        return read_contracts(path)
    except SourcesError:  # The file is not compiler output.
        return []


def _errors_in(path: Path) -> tuple[Mapping[str, Any], ...]:
    try:
        return _errors_as_of(path, path.stat().st_mtime_ns)
    except OSError:  # A broken symlink, or a build has just removed the file.
        return ()


@lru_cache(MAX_ARTIFACTS)
def _errors_as_of(path: Path, _changed_ns: int) -> tuple[Mapping[str, Any], ...]:
    entries = (entry for made in _read(path) for entry in made.abi)
    return tuple(
        entry
        for entry in entries
        if isinstance(entry, dict) and entry.get("type") == "error"
    )


def project_root(start: Path) -> Path:
    """Return the nearest project root at or above `start`, or else `start` itself."""
    for folder in (start, *start.absolute().parents):
        if any((folder / name).exists() for name in ROOTS):
            return folder
    return start
