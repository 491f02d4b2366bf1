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

from chandlery.common.documents import (
    UnreadableInputError,
    did_you_mean,
    read_bytes,
    read_json,
)
from chandlery.node.devchain.sources.build_tools import (
    FOUNDRY_CONFIG,
    HARDHAT_CONFIGS,
    BuildTool,
    detect_build_tools,
)
from chandlery.node.devchain.sources.files import (
    FileIndex,
    FileRevision,
    containing_package,
    file_revision,
    is_source_newer_than_output,
    npm_package_paths,
)
from chandlery.node.devchain.sources.imports import ImportResolver, read_solidity
from chandlery.node.devchain.sources.interfaces import AbiDecoder
from chandlery.node.devchain.sources.registry import (
    MAX_ARTIFACTS,
    Sources,
    last_program_counters,
    read_contracts,
)
from chandlery.node.devchain.sources.solc import compile_solidity, installed_compilers
from chandlery.node.devchain.sources.solidity import MAX_FILE_BYTES
from chandlery.node.devchain.sources.source_map import (
    CompiledContract,
    SourcesError,
    find_source,
)
from chandlery.node.devchain.sources.vyper import compile_vyper
from chandlery.node.primitives.keccak import keccak256

__all__ = ["Project", "Sources", "last_program_counters", "project_root"]

PROJECT_ROOT_MARKERS = (FOUNDRY_CONFIG, *HARDHAT_CONFIGS, "pyproject.toml", ".git")
"""The files and directories that mark the root of a project."""
SOLC_COMMAND = (
    "solc --combined-json abi,bin,bin-runtime,metadata,srcmap,srcmap-runtime {} > {}"
)
QUALIFIED_NAME_PATTERN = re.compile(r"(?P<path>.+\.(?:sol|vyi?))(?::(?P<own>\w+))?")
"""Matches a source path with an optional contract name, as in src/Vault.sol:Vault."""
ARTIFACT_PATTERN = re.compile(r"(?P<path>.+\.json)(?::(?P<own>\w+))?")
LIBRARY_PLACEHOLDER_PATTERN = re.compile(r"__(.{36})__")
CONTRACT_JSON_KEYS_PATTERN = re.compile(
    rb'"(?:abi|inputs|outputs|bin|bytecode|deployedBytecode)"'
)
"""A JSON file without any of these keys is not worth parsing."""


class ContractNotFound(SourcesError):
    """The project has neither a source nor an artifact with the requested name."""


class Project:
    """Finds and compiles the contracts in a project's folder."""

    def __init__(self, root: Path, sources: Sources | None = None) -> None:
        """Search `root`. Contracts that are found are added to `sources`."""
        self.root = root.absolute()
        self.sources = Sources() if sources is None else sources
        self._file_index = FileIndex(self.root)
        self._revisions_at_last_build: object = None
        """The state of the files after the last build. A build tool may leave a source
        out, which must not cause a build for every lookup.
        """

    def find(self, name: str) -> CompiledContract:
        """Return a contract by its name or its artifact's path. Raises SourcesError.

        A name has the form "Vault", "src/Vault.sol:Vault" or "src/Vault.vy". A path may
        begin with the name of an npm package.
        """
        tools = detect_build_tools(self.root)
        with tools[0].hold_build_lock() if tools else contextlib.nullcontext():
            self._file_index.refresh()
            if artifact := ARTIFACT_PATTERN.fullmatch(name):
                contract = self._find_by_artifact(
                    artifact["path"], artifact["own"], tools
                )
            else:
                contract = self._find_by_name(name, tools)
        self.sources.add([contract])
        return contract

    def contracts(self) -> Iterator[CompiledContract]:
        """Yield the compiled contracts of the project and of the packages in use."""
        registered = self.sources.contracts
        yield from registered
        for siblings in {
            id(at.contracts_in_same_build): at.contracts_in_same_build
            for at in registered
        }.values():
            yield from siblings
        yield from _read_artifact_files(self._file_index.refresh()[".json"])
        packages = {
            containing_package(made.artifact_path)
            for made in registered
            if made.artifact_path
        }
        for package in sorted(filter(None, packages)):
            yield from _read_artifact_files(_package_json_files(package))

    def error_decoder(self) -> AbiDecoder:
        """Return an interface with the custom errors of all compiled contracts."""
        entries = (entry for made in self.contracts() for entry in made.abi)
        return AbiDecoder(
            [at for at in entries if isinstance(at, dict) and at.get("type") == "error"]
        )

    # -- lookup by an artifact's path

    def _find_by_artifact(
        self, path: str, contract_name: str | None, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        file = self.root / path
        if not file.is_file():
            same_name_files = [
                at for at in self._file_index[".json"] if at.name == path
            ]
            file = (
                same_name_files[0]
                if len(same_name_files) == 1
                else next(npm_package_paths(self.root, path), file)
            )
        for tool in tools:
            if (
                tool.executable_path
                and tool.output in file.parents
                and (not file.exists() or self._needs_build(_read_artifact(file), tool))
            ):
                tool.build()
        contracts = _read_artifact(file) or read_contracts(file)
        candidates = [made for made in contracts if contract_name in (None, made.name)]
        if len(candidates) != 1:
            names = ", ".join(sorted(at.name for at in contracts)) or "no contract"
            raise SourcesError(f"{file} has {names}: select one as {file.name}:NAME")
        if not containing_package(file) and (
            changed := candidates[0].find_changed_sources()
        ):
            raise self._outdated_build_error(candidates[0], changed)
        return candidates[0]

    # -- lookup by name

    def _find_by_name(self, name: str, tools: Sequence[BuildTool]) -> CompiledContract:
        file_match = QUALIFIED_NAME_PATTERN.fullmatch(name)
        path = (
            self._path_relative_to_root(self.root / file_match["path"])
            if file_match
            else ""
        )
        contract_name = (file_match and file_match["own"]) or Path(path or name).stem
        candidates = (
            self._find_vyper_contracts(path, f"{contract_name}.vy")
            or self._find_solidity_builds(path, contract_name, tools)
            or self._find_vyper_contracts(path, f"{contract_name}.vyi")
            or self._find_external_contract(path, contract_name)
        )
        if not candidates:
            raise self._not_found_error(path, contract_name)
        return self._select_current_build(
            _select_contracts_by_name(candidates, path, contract_name) or candidates
        )

    def _find_vyper_contracts(
        self, path: str, file_name: str
    ) -> list[CompiledContract]:
        modules = self._file_index[".vy"] + self._file_index[".vyi"]
        sources = [
            at
            for at in modules
            if at.name == file_name
            and _path_matches(path, self._path_relative_to_root(at))
        ]
        return [
            made for at in sources for made in compile_vyper(at, self.root, modules)
        ]

    def _find_solidity_builds(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> list[CompiledContract]:
        """Return a contract's builds, after compiling it if necessary and possible."""
        candidates = self._find_artifacts(path, contract_name, tools)
        tool = tools[0] if tools and tools[0].executable_path else None
        is_unbuilt = self._has_unbuilt_source(candidates, path, contract_name)
        if tool and (
            self._needs_build(candidates, tool)
            or (is_unbuilt and self._revisions_at_last_build != self._file_revisions())
        ):
            tool.build()
            self._file_index.refresh()
            self._revisions_at_last_build = self._file_revisions()
            candidates = self._find_artifacts(path, contract_name, tools)
        if (tool or not is_unbuilt) and not all(map(self._changed_sources, candidates)):
            return candidates
        names = (
            self._source_names_defining(path, contract_name)
            if installed_compilers(self.root)
            else ()
        )
        built = (
            made
            for at in names
            for made in compile_solidity(at, self.root)
            if made.path == at
        )
        if compiled := _select_contracts_by_name(built, "", contract_name):
            return compiled
        # An older build of a file that has moved must not stand in for the new file.
        if (
            candidates
            and is_unbuilt
            and not any(map(self._is_verifiable_build, candidates))
        ):
            raise self._not_found_error(path, contract_name)
        return candidates

    def _is_verifiable_build(self, contract: CompiledContract) -> bool:
        """Return whether a build can be compared with its source, or is outdated."""
        source = find_source(contract.path, contract.artifact_path or self.root)
        return bool(
            (source and contract.has_source_hashes()) or self._changed_sources(contract)
        )

    def _find_artifacts(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> list[CompiledContract]:
        """Return a contract's builds. The build tool's own hides copies elsewhere."""
        # forge writes Vault.0.8.30.json if it uses several compilers. A user who runs
        # the compiler by hand may choose any file name.
        files = (
            at
            for at in self._file_index[".json"]
            if at.name.startswith(f"{contract_name}.") or not _is_artifact(at)
        )
        candidates = _select_contracts_by_name(
            _read_artifact_files(files), path, contract_name
        )
        official = [
            made for made in candidates if _is_in_build_tool_output(tools, made)
        ]
        names = {made.full_name for made in official}
        return official + [made for made in candidates if made.full_name not in names]

    def _needs_build(
        self, candidates: Sequence[CompiledContract], tool: BuildTool
    ) -> bool:
        own_artifacts = (
            made.artifact_path
            for made in candidates
            if _is_in_build_tool_output([tool], made)
        )
        is_reconfigured = any(
            map(tool.may_have_changed_settings, filter(None, own_artifacts))
        )
        return is_reconfigured or any(map(self._changed_sources, candidates))

    def _file_revisions(self) -> object:
        return list(map(file_revision, self._file_index[".sol"])), self._file_index[
            ".json"
        ]

    def _has_unbuilt_source(
        self, candidates: Sequence[CompiledContract], path: str, contract_name: str
    ) -> bool:
        """Return whether a source defines a contract `contract_name` that no build
        covers.
        """
        if not candidates:
            return bool(self._source_names_defining(path, contract_name))
        builds = [made for made in candidates if made.creation_code_hex]
        return any(
            read_solidity(source).definitions[contract_name]
            and not any(_path_matches(made.path, source) for made in builds)
            and all(
                is_source_newer_than_output(source, at.artifact_path)
                for at in builds
                if at.artifact_path
            )
            for source in self._project_files_defining(path, contract_name)
        )

    def _project_files_defining(self, path: str, contract_name: str) -> list[Path]:
        """Return the project's own Solidity files that define the contract
        `contract_name`.
        """
        dependencies = f"{self.root / 'lib'}{os.sep}"
        files = (
            at
            for at in self._file_index[".sol"]
            if not str(at).startswith(dependencies)
        )
        return [
            at
            for at in files
            if _path_matches(path, at)
            and contract_name in read_solidity(at).definitions
        ]

    def _source_names_defining(self, path: str, contract_name: str) -> list[str]:
        """Return solc's names of the files that define `contract_name`, even in
        dependencies.
        """
        imports = ImportResolver(self.root)
        if path.endswith(".sol") and (
            file := imports.locate(name := imports.resolve(path))
        ):
            return [name] if contract_name in read_solidity(file).definitions else []
        if sources := self._project_files_defining(path, contract_name):
            return list(map(self._path_relative_to_root, sources))
        files = imports.transitive_imports(
            map(self._path_relative_to_root, self._file_index[".sol"])
        )
        return [
            at
            for at in files
            if _path_matches(path, at) and contract_name in files[at].definitions
        ]

    def _find_external_contract(
        self, path: str, contract_name: str
    ) -> list[CompiledContract]:
        """Search the contracts that are already loaded, and then the npm packages."""
        loaded = (
            at for at in self.sources.contracts if not self._is_from_project_file(at)
        )
        if self._project_files_defining(path, contract_name):
            loaded = (
                at
                for at in loaded
                if not (at.artifact_path and containing_package(at.artifact_path))
            )
            return _select_contracts_by_name(loaded, path, contract_name)
        return _select_contracts_by_name(
            loaded, path, contract_name
        ) or _select_contracts_by_name(
            _find_contracts_in_packages(
                _installed_npm_dependencies(self.root), contract_name
            ),
            path,
            contract_name,
        )

    def _is_from_project_file(self, contract: CompiledContract) -> bool:
        """Return whether a loaded contract came from a file that lookups read anew."""
        if contract.artifact_path is None:
            return bool(contract.contracts_in_same_build)
        return (
            not contract.artifact_path.exists()
            or contract.artifact_path in self._file_index[".json"]
        )

    def _changed_sources(self, contract: CompiledContract) -> list[str]:
        """Return the sources that were edited or removed after a contract's build."""
        if contract.artifact_path is None or containing_package(contract.artifact_path):
            return []
        if self._is_orphaned_artifact(contract):
            return [contract.path]
        if (
            changed := contract.find_changed_sources()
        ) or not contract.creation_code_hex:
            return changed
        if contract.has_source_hashes() and contract.path.endswith(".sol"):
            return []
        source_files = self._project_files_defining(
            contract.path if contract.path.endswith(".sol") else "", contract.name
        )
        names = (
            self._path_relative_to_root(at)
            for at in source_files
            if read_solidity(at).definitions[contract.name]
        )
        files = [
            at
            for at in ImportResolver(self.root).transitive_imports(names)
            if (self.root / at).exists()
        ]
        return [
            at
            for at in files
            if is_source_newer_than_output(self.root / at, contract.artifact_path)
        ]

    def _is_orphaned_artifact(self, contract: CompiledContract) -> bool:
        """Return whether a build tool left the artifact of a removed source behind."""
        folder = self.root / contract.path.partition("/")[0]
        is_gone = folder.is_dir() and not (self.root / contract.path).exists()
        return is_gone and _is_in_build_tool_output(
            detect_build_tools(self.root), contract
        )

    def _select_current_build(
        self, candidates: Sequence[CompiledContract]
    ) -> CompiledContract:
        """Return the only current build in `candidates`. Raises SourcesError."""
        candidates = [
            made for made in candidates if not self._is_orphaned_artifact(made)
        ] or candidates
        contract_name = candidates[0].name
        if len(names := sorted({made.full_name for made in candidates})) > 1:
            if not all(map(QUALIFIED_NAME_PATTERN.fullmatch, names)):
                names = list(map(self._unique_name, candidates))
            raise SourcesError(
                f"there are several contracts called {contract_name}: use "
                f"{' or '.join(names)}"
            )
        current = [made for made in candidates if not self._changed_sources(made)]
        if not current:
            raise self._outdated_build_error(
                candidates[0], self._changed_sources(candidates[0])
            )
        if len({made.creation_code_hex for made in current}) > 1:
            files = " or ".join(map(self._unique_name, current))
            raise SourcesError(
                f"there are different builds of {contract_name}: use {files}"
            )
        return max(current, key=lambda made: made.source_file_count)

    # -- libraries

    def linked_libraries(self, made: CompiledContract) -> dict[str, CompiledContract]:
        """Return the library for each link placeholder. Raises SourcesError."""
        placeholders = sorted(
            set(LIBRARY_PLACEHOLDER_PATTERN.findall(made.creation_code_hex))
        )
        addresses = {
            f"__{place}__": self._find_library(place, made) for place in placeholders
        }
        self.sources.add(addresses.values())
        return addresses

    def _find_library(
        self, placeholder: str, user: CompiledContract
    ) -> CompiledContract:
        """Find a library in its user's build or package, or else in the project."""
        name = user.library_names_by_placeholder.get(
            f"__{placeholder}__"
        ) or self._library_name(placeholder, user)
        path, _, contract_name = name.rpartition(":")
        candidates = _select_contracts_by_name(
            user.contracts_in_same_build, path, contract_name
        )
        if (
            not candidates
            and user.artifact_path
            and (package := containing_package(user.artifact_path))
        ):
            # Another package's artifact has a shorter path, or none at all.
            for folders in ([package], _installed_npm_dependencies(package)):
                in_packages = _select_contracts_by_name(
                    _find_contracts_in_packages(folders, contract_name),
                    "",
                    contract_name,
                )
                candidates = candidates or [
                    at
                    for at in in_packages
                    if not path
                    or at.path == contract_name
                    or _path_matches(at.path, path)
                ]
        if candidates and candidates[0].creation_code_hex:
            return self._select_current_build(candidates)
        for lookup_name in (
            (name, contract_name)
            if QUALIFIED_NAME_PATTERN.fullmatch(name)
            else (contract_name,)
        ):
            with contextlib.suppress(ContractNotFound):
                library = self.find(lookup_name)
                if (
                    lookup_name == name
                    or library.path == contract_name
                    or _path_matches(library.path, path)
                ):
                    return library
        raise SourcesError(
            f"{user.name} needs the library {name}, which is not in {self.root}: "
            "add its source or its artifact"
        )

    def _library_name(self, placeholder: str, user: CompiledContract) -> str:
        """Return the name of the library that a linker placeholder refers to.

        Since Solidity 0.5, a placeholder holds a hash of the library's name. In earlier
        versions it holds the truncated name.
        """
        compiled = (
            made.full_name
            for made in chain(user.contracts_in_same_build, self.contracts())
        )
        defined = (
            f"{self._path_relative_to_root(file)}:{name}"
            for file in self._file_index[".sol"]
            for name in read_solidity(file).definitions
        )
        for name in chain(compiled, defined):
            digest = f"${keccak256(name.encode()).hex()[:34]}$"
            if placeholder in (digest, name[:36].ljust(36, "_")):
                return name
        return placeholder.rstrip("_")

    # -- messages

    def _path_relative_to_root(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def _unique_name(self, contract: CompiledContract) -> str:
        """Return the name with which `find` selects exactly this build."""
        if contract.artifact_path is None:
            return contract.full_name
        file = self._path_relative_to_root(contract.artifact_path)
        return (
            f"{file}:{contract.name}"
            if len(contract.contracts_in_same_build) > 1
            else file
        )

    def _outdated_build_error(
        self, contract: CompiledContract, changed: Sequence[str]
    ) -> SourcesError:
        change_kind = "removed" if self._is_orphaned_artifact(contract) else "changed"
        source = (
            contract.path
            if QUALIFIED_NAME_PATTERN.fullmatch(contract.path)
            else changed[0]
        )
        return SourcesError(
            f"{', '.join(changed)} was {change_kind} since {contract.name} was "
            f"compiled to {self._unique_name(contract)}: {self._compile_hint(source)}"
        )

    def _not_found_error(self, path: str, contract_name: str) -> SourcesError:
        files = chain(*(self._file_index[kind] for kind in (".sol", ".vy", ".vyi")))
        sources = list(
            filter(
                _is_project_source,
                (Path(self._path_relative_to_root(at)) for at in files),
            )
        )
        matching_files = [at for at in sources if at.stem == contract_name]
        if waiting := self._source_names_defining(path, contract_name):
            compile_hint = self._compile_hint(waiting[0])
            return SourcesError(f"{waiting[0]} is not compiled yet: {compile_hint}")
        if matching_files and not any(_path_matches(path, at) for at in matching_files):
            file_list = ", ".join(map(str, matching_files))
            return ContractNotFound(
                f"the given file has no {contract_name}; there is {file_list}"
            )
        names = {
            at.name.partition(".")[0]
            for at in self._file_index[".json"]
            if _is_artifact(at)
        }
        for source in sources:
            is_solidity = source.suffix == ".sol"
            names.update(
                read_solidity(self.root / source).definitions
                if is_solidity
                else [source.stem]
            )
        hint = (
            did_you_mean(contract_name, names) if names else "it has no contract at all"
        )
        return ContractNotFound(
            f"there is no contract called {contract_name} in {self.root}; {hint}"
        )

    def _compile_hint(self, path: str) -> str:
        if path.endswith(".vy"):
            return "deploy it by name, which compiles it"
        if tools := detect_build_tools(self.root):
            missing = (
                "" if tools[0].executable_path else ", which is not installed here"
            )
            return f"run `{tools[0].display_command}`{missing}"
        command = SOLC_COMMAND.format(
            *map(shlex.quote, (path, f"{Path(path).stem}.json"))
        )
        return f"run `{command}`, or `npm install solc` and deploy it by name"


def _select_contracts_by_name(
    contracts: Iterable[CompiledContract], path: str, contract_name: str
) -> list[CompiledContract]:
    """Select contracts by name, preferring the exact path and contracts with code."""
    matches = [
        at
        for at in contracts
        if at.name == contract_name and _path_matches(path, at.path)
    ]
    matches = [made for made in matches if made.path == path] or matches
    return [made for made in matches if made.creation_code_hex] or matches


def _is_in_build_tool_output(
    tools: Sequence[BuildTool], contract: CompiledContract
) -> bool:
    folders = contract.artifact_path.parents if contract.artifact_path else ()
    return any(tool.output in folders for tool in tools)


def _path_matches(wanted_path: str, path: str | Path) -> bool:
    """Return whether `path` ends with `wanted_path`; an empty `wanted_path` matches any
    path.
    """
    parts = Path(wanted_path).parts
    return not parts or Path(path).parts[-len(parts) :] == parts


def _is_project_source(path: Path) -> bool:
    """Return whether `path` is a source file of the project, not of a dependency."""
    return path.suffix in (".vy", ".vyi", ".sol") and "lib" not in path.parts


def _is_artifact(path: Path) -> bool:
    """Return whether `path` is a Foundry or Hardhat artifact, in a *.sol folder."""
    return path.suffix == ".json" and path.parent.suffix == ".sol"


def _installed_npm_dependencies(folder: Path) -> list[Path]:
    """Return the installed packages that the package.json in `folder` lists."""
    if not (file := folder / "package.json").is_file():
        return []
    try:
        package_json = read_json(file)
        names = {
            *package_json.get("dependencies", ()),
            *package_json.get("devDependencies", ()),
        }
    except (UnreadableInputError, AttributeError, TypeError) as error:
        raise SourcesError(f"{file} cannot be read: {error}") from None
    return [
        at
        for name in sorted(names)
        if (at := next(npm_package_paths(folder, name), None))
    ]


_package_index = lru_cache(1_000)(FileIndex)


def _package_json_files(package: Path) -> list[Path]:
    return _package_index(package).refresh()[".json"]


def _find_contracts_in_packages(
    packages: Iterable[Path], contract_name: str
) -> Iterator[CompiledContract]:
    files = chain.from_iterable(map(_package_json_files, packages))
    return _read_artifact_files(file for file in files if file.stem == contract_name)


def _read_artifact_files(files: Iterable[Path]) -> Iterator[CompiledContract]:
    for file in files:
        if file.parent.name not in ("build-info", "cache"):
            yield from _read_artifact(file)


def _read_artifact(path: Path) -> list[CompiledContract]:
    return _read_artifact_at_revision(path, file_revision(path))


@lru_cache(MAX_ARTIFACTS)
def _read_artifact_at_revision(
    path: Path, _revision: FileRevision
) -> list[CompiledContract]:
    try:
        # Without its zero bytes, the keys of a UTF-16 file match too.
        content = read_bytes(path, MAX_FILE_BYTES).replace(b"\0", b"")
        return (
            read_contracts(path) if CONTRACT_JSON_KEYS_PATTERN.search(content) else []
        )
    except (UnreadableInputError, SourcesError):  # The file is not compiler output.
        return []


def project_root(start: Path) -> Path:
    """Return the nearest project root at or above `start`, or else `start` itself."""
    for folder in (start, *start.absolute().parents):
        if any((folder / name).exists() for name in PROJECT_ROOT_MARKERS):
            return folder
    return start
