"""Finds a project's contracts by name, and compiles them when necessary.

    vault = Project(Path()).find("Vault")

A contract whose build is missing or outdated is compiled with Vyper, with the project's
build tool or else with solc. Without a compiler the lookup fails, so that outdated code
never runs. It also fails if a name could mean two different builds.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from pathlib import Path

from chandlery.common.documents import Unreadable, did_you_mean, read_bytes, read_json
from chandlery.node.devchain.sources.build_tools import (
    FOUNDRY_CONFIG,
    HARDHAT_CONFIGS,
    BuildTool,
    build_tools,
)
from chandlery.node.devchain.sources.files import (
    FileIndex,
    Revision,
    installed,
    is_newer,
    package_of,
    revision_of,
)
from chandlery.node.devchain.sources.imports import Imports, read_solidity
from chandlery.node.devchain.sources.interfaces import Interface
from chandlery.node.devchain.sources.registry import (
    MAX_ARTIFACTS,
    Sources,
    last_counters,
    read_contracts,
)
from chandlery.node.devchain.sources.solc import compile_solidity, compilers
from chandlery.node.devchain.sources.solidity import MAX_FILE_BYTES
from chandlery.node.devchain.sources.source_map import (
    Compiled,
    SourcesError,
    find_source,
)
from chandlery.node.devchain.sources.vyper import compile_vyper
from chandlery.node.primitives.keccak import keccak256

__all__ = ["Project", "Sources", "last_counters", "project_root"]

ROOTS = (FOUNDRY_CONFIG, *HARDHAT_CONFIGS, "pyproject.toml", ".git")
"""The files and directories that mark the root of a project."""
SOLC_COMMAND = (
    "solc --combined-json abi,bin,bin-runtime,metadata,srcmap,srcmap-runtime {} > {}"
)
WITH_FILE = re.compile(r"(?P<path>.+\.(?:sol|vyi?))(?::(?P<own>\w+))?")
"""Matches a source path with an optional contract name, as in src/Vault.sol:Vault."""
ARTIFACT = re.compile(r"(?P<path>.+\.json)(?::(?P<own>\w+))?")
LIBRARY = re.compile(r"__(.{36})__")
CONTRACT_KEYS = re.compile(rb'"(?:abi|inputs|outputs|bin|bytecode|deployedBytecode)"')
"""A JSON file without any of these keys is not worth parsing."""


class ContractNotFound(SourcesError):
    """The project has neither a source nor an artifact with the requested name."""


class Project:
    """Finds and compiles the contracts in a project's folder."""

    def __init__(self, root: Path, sources: Sources | None = None) -> None:
        """Search `root`. Contracts that are found are added to `sources`."""
        self.root = root.absolute()
        self.sources = Sources() if sources is None else sources
        self._files = FileIndex(self.root)
        self._built: object = None
        """The state of the files after the last build. A build tool may leave a source
        out, which must not cause a build for every lookup.
        """

    def find(self, name: str) -> Compiled:
        """Return a contract by its name or its artifact's path. Raises SourcesError.

        A name has the form "Vault", "src/Vault.sol:Vault" or "src/Vault.vy". A path may
        begin with the name of an npm package.
        """
        tools = build_tools(self.root)
        with tools[0].locked() if tools else contextlib.nullcontext():
            self._files.refresh()
            if artifact := ARTIFACT.fullmatch(name):
                made = self._by_artifact(artifact["path"], artifact["own"], tools)
            else:
                made = self._by_name(name, tools)
        self.sources.add([made])
        return made

    def contracts(self) -> Iterator[Compiled]:
        """Yield the compiled contracts of the project and of the packages in use."""
        known = self.sources.contracts
        yield from known
        for siblings in {id(at.siblings): at.siblings for at in known}.values():
            yield from siblings
        yield from _read_all(self._files.refresh()[".json"])
        packages = {package_of(made.artifact) for made in known if made.artifact}
        for package in sorted(filter(None, packages)):
            yield from _read_all(_package_files(package))

    def errors(self) -> Interface:
        """Return an interface with the custom errors of all compiled contracts."""
        entries = (entry for made in self.contracts() for entry in made.abi)
        return Interface(
            [at for at in entries if isinstance(at, dict) and at.get("type") == "error"]
        )

    # -- lookup by an artifact's path

    def _by_artifact(
        self, path: str, own: str | None, tools: Sequence[BuildTool]
    ) -> Compiled:
        file = self.root / path
        if not file.is_file():
            same = [at for at in self._files[".json"] if at.name == path]
            file = same[0] if len(same) == 1 else next(installed(self.root, path), file)
        for tool in tools:
            if (
                tool.program
                and tool.output in file.parents
                and (not file.exists() or self._needs_build(_read(file), tool))
            ):
                tool.build()
        contracts = _read(file) or read_contracts(file)
        found = [made for made in contracts if own in (None, made.name)]
        if len(found) != 1:
            names = ", ".join(sorted(at.name for at in contracts)) or "no contract"
            raise SourcesError(f"{file} has {names}: select one as {file.name}:NAME")
        if not package_of(file) and (changed := found[0].changed()):
            raise self._outdated(found[0], changed)
        return found[0]

    # -- lookup by name

    def _by_name(self, name: str, tools: Sequence[BuildTool]) -> Compiled:
        named = WITH_FILE.fullmatch(name)
        path = self._relative(self.root / named["path"]) if named else ""
        own = (named and named["own"]) or Path(path or name).stem
        found = (
            self._vyper(path, f"{own}.vy")
            or self._solidity(path, own, tools)
            or self._vyper(path, f"{own}.vyi")
            or self._external(path, own)
        )
        if not found:
            raise self._missing(path, own)
        return self._the_one(_matching(found, path, own) or found)

    def _vyper(self, path: str, file_name: str) -> list[Compiled]:
        modules = self._files[".vy"] + self._files[".vyi"]
        sources = [
            at
            for at in modules
            if at.name == file_name and _is_at(path, self._relative(at))
        ]
        return [
            made for at in sources for made in compile_vyper(at, self.root, modules)
        ]

    def _solidity(
        self, path: str, own: str, tools: Sequence[BuildTool]
    ) -> list[Compiled]:
        """Return a contract's builds, after compiling it if necessary and possible."""
        found = self._artifacts(path, own, tools)
        tool = tools[0] if tools and tools[0].program else None
        is_unbuilt = self._is_unbuilt(found, path, own)
        if tool and (
            self._needs_build(found, tool)
            or (is_unbuilt and self._built != self._revisions())
        ):
            tool.build()
            self._files.refresh()
            self._built = self._revisions()
            found = self._artifacts(path, own, tools)
        if (tool or not is_unbuilt) and not all(map(self._changed, found)):
            return found
        names = self._sources_of(path, own) if compilers(self.root) else ()
        built = (
            made
            for at in names
            for made in compile_solidity(at, self.root)
            if made.path == at
        )
        if compiled := _matching(built, "", own):
            return compiled
        # An older build of a file that has moved must not stand in for the new file.
        if found and is_unbuilt and not any(map(self._is_checked, found)):
            raise self._missing(path, own)
        return found

    def _is_checked(self, made: Compiled) -> bool:
        """Return whether a build can be compared with its source, or is outdated."""
        source = find_source(made.path, made.artifact or self.root)
        return bool((source and made.has_hashes()) or self._changed(made))

    def _artifacts(
        self, path: str, own: str, tools: Sequence[BuildTool]
    ) -> list[Compiled]:
        """Return a contract's builds. The build tool's own hides copies elsewhere."""
        # forge writes Vault.0.8.30.json if it uses several compilers. A user who runs
        # the compiler by hand may choose any file name.
        files = (
            at
            for at in self._files[".json"]
            if at.name.startswith(f"{own}.") or not _is_artifact(at)
        )
        found = _matching(_read_all(files), path, own)
        official = [made for made in found if _is_built_by(tools, made)]
        names = {made.full_name for made in official}
        return official + [made for made in found if made.full_name not in names]

    def _needs_build(self, found: Sequence[Compiled], tool: BuildTool) -> bool:
        own = (made.artifact for made in found if _is_built_by([tool], made))
        is_reconfigured = any(map(tool.is_reconfigured, filter(None, own)))
        return is_reconfigured or any(map(self._changed, found))

    def _revisions(self) -> object:
        return list(map(revision_of, self._files[".sol"])), self._files[".json"]

    def _is_unbuilt(self, found: Sequence[Compiled], path: str, own: str) -> bool:
        """Return whether a source defines a contract `own` that no build covers."""
        if not found:
            return bool(self._sources_of(path, own))
        builds = [made for made in found if made.creation]
        return any(
            read_solidity(source).definitions[own]
            and not any(_is_at(made.path, source) for made in builds)
            and all(is_newer(source, at.artifact) for at in builds if at.artifact)
            for source in self._own_sources(path, own)
        )

    def _own_sources(self, path: str, own: str) -> list[Path]:
        """Return the project's own Solidity files that define the contract `own`."""
        dependencies = f"{self.root / 'lib'}{os.sep}"
        files = (
            at for at in self._files[".sol"] if not str(at).startswith(dependencies)
        )
        return [
            at
            for at in files
            if _is_at(path, at) and own in read_solidity(at).definitions
        ]

    def _sources_of(self, path: str, own: str) -> list[str]:
        """Return solc's names of the files that define `own`, even in dependencies."""
        imports = Imports(self.root)
        if path.endswith(".sol") and (
            file := imports.locate(name := imports.resolve(path))
        ):
            return [name] if own in read_solidity(file).definitions else []
        if sources := self._own_sources(path, own):
            return list(map(self._relative, sources))
        files = imports.closure(map(self._relative, self._files[".sol"]))
        return [at for at in files if _is_at(path, at) and own in files[at].definitions]

    def _external(self, path: str, own: str) -> list[Compiled]:
        """Search the contracts that are already loaded, and then the npm packages."""
        loaded = (at for at in self.sources.contracts if not self._is_local(at))
        if self._own_sources(path, own):
            loaded = (
                at for at in loaded if not (at.artifact and package_of(at.artifact))
            )
            return _matching(loaded, path, own)
        return _matching(loaded, path, own) or _matching(
            _in_packages(_dependencies(self.root), own), path, own
        )

    def _is_local(self, made: Compiled) -> bool:
        """Return whether a loaded contract came from a file that lookups read anew."""
        if made.artifact is None:
            return bool(made.siblings)
        return not made.artifact.exists() or made.artifact in self._files[".json"]

    def _changed(self, made: Compiled) -> list[str]:
        """Return the sources that were edited or removed after a contract's build."""
        if made.artifact is None or package_of(made.artifact):
            return []
        if self._is_orphan(made):
            return [made.path]
        if (changed := made.changed()) or not made.creation:
            return changed
        if made.has_hashes() and made.path.endswith(".sol"):
            return []
        own = self._own_sources(
            made.path if made.path.endswith(".sol") else "", made.name
        )
        names = (
            self._relative(at) for at in own if read_solidity(at).definitions[made.name]
        )
        files = [
            at for at in Imports(self.root).closure(names) if (self.root / at).exists()
        ]
        return [at for at in files if is_newer(self.root / at, made.artifact)]

    def _is_orphan(self, made: Compiled) -> bool:
        """Return whether a build tool left the artifact of a removed source behind."""
        folder = self.root / made.path.partition("/")[0]
        is_gone = folder.is_dir() and not (self.root / made.path).exists()
        return is_gone and _is_built_by(build_tools(self.root), made)

    def _the_one(self, found: Sequence[Compiled]) -> Compiled:
        """Return the only current build in `found`. Raises SourcesError."""
        found = [made for made in found if not self._is_orphan(made)] or found
        own = found[0].name
        if len(names := sorted({made.full_name for made in found})) > 1:
            if not all(map(WITH_FILE.fullmatch, names)):
                names = list(map(self._selector, found))
            raise SourcesError(
                f"there are several contracts called {own}: use {' or '.join(names)}"
            )
        current = [made for made in found if not self._changed(made)]
        if not current:
            raise self._outdated(found[0], self._changed(found[0]))
        if len({made.creation for made in current}) > 1:
            files = " or ".join(map(self._selector, current))
            raise SourcesError(f"there are different builds of {own}: use {files}")
        return max(current, key=lambda made: made.files)

    # -- libraries

    def libraries_of(self, made: Compiled) -> dict[str, Compiled]:
        """Return the library for each link placeholder. Raises SourcesError."""
        places = sorted(set(LIBRARY.findall(made.creation)))
        found = {f"__{place}__": self._library(place, made) for place in places}
        self.sources.add(found.values())
        return found

    def _library(self, place: str, user: Compiled) -> Compiled:
        """Find a library in its user's build or package, or else in the project."""
        name = user.libraries.get(f"__{place}__") or self._library_name(place, user)
        path, _, own = name.rpartition(":")
        found = _matching(user.siblings, path, own)
        if not found and user.artifact and (package := package_of(user.artifact)):
            # Another package's artifact has a shorter path, or none at all.
            for folders in ([package], _dependencies(package)):
                named = _matching(_in_packages(folders, own), "", own)
                found = found or [
                    at
                    for at in named
                    if not path or at.path == own or _is_at(at.path, path)
                ]
        if found and found[0].creation:
            return self._the_one(found)
        for wanted in (name, own) if WITH_FILE.fullmatch(name) else (own,):
            with contextlib.suppress(ContractNotFound):
                made = self.find(wanted)
                if wanted == name or made.path == own or _is_at(made.path, path):
                    return made
        raise SourcesError(
            f"{user.name} needs the library {name}, which is not in {self.root}: "
            "add its source or its artifact"
        )

    def _library_name(self, place: str, user: Compiled) -> str:
        """Return the name of the library that a linker placeholder refers to.

        Since Solidity 0.5, a placeholder holds a hash of the library's name. In earlier
        versions it holds the truncated name.
        """
        compiled = (made.full_name for made in chain(user.siblings, self.contracts()))
        defined = (
            f"{self._relative(file)}:{name}"
            for file in self._files[".sol"]
            for name in read_solidity(file).definitions
        )
        for name in chain(compiled, defined):
            digest = f"${keccak256(name.encode()).hex()[:34]}$"
            if place in (digest, name[:36].ljust(36, "_")):
                return name
        return place.rstrip("_")

    # -- messages

    def _relative(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def _selector(self, made: Compiled) -> str:
        """Return the name with which `find` selects exactly this build."""
        if made.artifact is None:
            return made.full_name
        file = self._relative(made.artifact)
        return f"{file}:{made.name}" if len(made.siblings) > 1 else file

    def _outdated(self, made: Compiled, changed: Sequence[str]) -> SourcesError:
        how = "removed" if self._is_orphan(made) else "changed"
        source = made.path if WITH_FILE.fullmatch(made.path) else changed[0]
        return SourcesError(
            f"{', '.join(changed)} was {how} since {made.name} was compiled to "
            f"{self._selector(made)}: {self._how_to_compile(source)}"
        )

    def _missing(self, path: str, own: str) -> SourcesError:
        files = chain(*(self._files[kind] for kind in (".sol", ".vy", ".vyi")))
        sources = list(filter(_is_own, (Path(self._relative(at)) for at in files)))
        known = [at for at in sources if at.stem == own]
        if waiting := self._sources_of(path, own):
            how = self._how_to_compile(waiting[0])
            return SourcesError(f"{waiting[0]} is not compiled yet: {how}")
        if known and not any(_is_at(path, at) for at in known):
            there = ", ".join(map(str, known))
            return ContractNotFound(f"the given file has no {own}; there is {there}")
        names = {
            at.name.partition(".")[0] for at in self._files[".json"] if _is_artifact(at)
        }
        for source in sources:
            is_solidity = source.suffix == ".sol"
            names.update(
                read_solidity(self.root / source).definitions
                if is_solidity
                else [source.stem]
            )
        hint = did_you_mean(own, names) if names else "it has no contract at all"
        return ContractNotFound(
            f"there is no contract called {own} in {self.root}; {hint}"
        )

    def _how_to_compile(self, path: str) -> str:
        if path.endswith(".vy"):
            return "deploy it by name, which compiles it"
        if tools := build_tools(self.root):
            missing = "" if tools[0].program else ", which is not installed here"
            return f"run `{tools[0].title}`{missing}"
        command = SOLC_COMMAND.format(
            *map(shlex.quote, (path, f"{Path(path).stem}.json"))
        )
        return f"run `{command}`, or `npm install solc` and deploy it by name"


def _matching(contracts: Iterable[Compiled], path: str, own: str) -> list[Compiled]:
    """Select contracts by name, preferring the exact path and contracts with code."""
    named = [at for at in contracts if at.name == own and _is_at(path, at.path)]
    named = [made for made in named if made.path == path] or named
    return [made for made in named if made.creation] or named


def _is_built_by(tools: Sequence[BuildTool], made: Compiled) -> bool:
    folders = made.artifact.parents if made.artifact else ()
    return any(tool.output in folders for tool in tools)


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


def _dependencies(folder: Path) -> list[Path]:
    """Return the installed packages that the package.json in `folder` lists."""
    if not (file := folder / "package.json").is_file():
        return []
    try:
        listed = read_json(file)
        names = {*listed.get("dependencies", ()), *listed.get("devDependencies", ())}
    except (Unreadable, AttributeError, TypeError) as error:
        raise SourcesError(f"{file} cannot be read: {error}") from None
    return [at for name in sorted(names) if (at := next(installed(folder, name), None))]


_package_index = lru_cache(1_000)(FileIndex)


def _package_files(package: Path) -> list[Path]:
    return _package_index(package).refresh()[".json"]


def _in_packages(packages: Iterable[Path], own: str) -> Iterator[Compiled]:
    files = chain.from_iterable(map(_package_files, packages))
    return _read_all(file for file in files if file.stem == own)


def _read_all(files: Iterable[Path]) -> Iterator[Compiled]:
    for file in files:
        if file.parent.name not in ("build-info", "cache"):
            yield from _read(file)


def _read(path: Path) -> list[Compiled]:
    return _read_revision(path, revision_of(path))


@lru_cache(MAX_ARTIFACTS)
def _read_revision(path: Path, _revision: Revision) -> list[Compiled]:
    try:
        # Without its zero bytes, the keys of a UTF-16 file match too.
        content = read_bytes(path, MAX_FILE_BYTES).replace(b"\0", b"")
        return read_contracts(path) if CONTRACT_KEYS.search(content) else []
    except (Unreadable, SourcesError):  # The file is not compiler output.
        return []


def project_root(start: Path) -> Path:
    """Return the nearest project root at or above `start`, or else `start` itself."""
    for folder in (start, *start.absolute().parents):
        if any((folder / name).exists() for name in ROOTS):
            return folder
    return start
