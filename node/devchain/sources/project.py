"""Finds a project's contracts by name, and compiles them when necessary.

    vault = SmartContractProject(Path()).find_contract("Vault")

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
    did_you_mean_hint,
    read_bytes,
    read_json,
)
from chandlery.node.devchain.sources.build_tools import (
    FOUNDRY_CONFIG_FILE_NAME,
    HARDHAT_CONFIG_FILE_NAMES,
    BuildTool,
    detect_build_tools,
)
from chandlery.node.devchain.sources.files import (
    FileIndex,
    FileRevision,
    enclosing_npm_package_dir,
    file_revision,
    is_source_newer_than_output,
    npm_package_paths,
)
from chandlery.node.devchain.sources.imports import ImportResolver, read_solidity
from chandlery.node.devchain.sources.interfaces import AbiDecoder
from chandlery.node.devchain.sources.registry import (
    MAX_ARTIFACTS,
    ContractRegistry,
    last_program_counters_at_depth,
    read_contracts,
)
from chandlery.node.devchain.sources.solc import compile_solidity, installed_compilers
from chandlery.node.devchain.sources.solidity import MAX_ARTIFACT_FILE_BYTES
from chandlery.node.devchain.sources.source_map import (
    CompiledContract,
    SourcesError,
    find_source,
)
from chandlery.node.devchain.sources.vyper import compile_vyper
from chandlery.node.primitives.keccak import keccak256

__all__ = [
    "ContractRegistry",
    "SmartContractProject",
    "last_program_counters_at_depth",
    "project_root",
]

PROJECT_ROOT_MARKERS = (
    FOUNDRY_CONFIG_FILE_NAME,
    *HARDHAT_CONFIG_FILE_NAMES,
    "pyproject.toml",
    ".git",
)
"""The files and directories that mark the root of a project."""
SOLC_COMMAND = (
    "solc --combined-json abi,bin,bin-runtime,metadata,srcmap,srcmap-runtime {} > {}"
)
QUALIFIED_NAME_PATTERN = re.compile(r"(?P<path>.+\.(?:sol|vyi?))(?::(?P<own>\w+))?")
"""Matches a source path with an optional contract name, as in src/Vault.sol:Vault."""
ARTIFACT_PATH_PATTERN = re.compile(r"(?P<path>.+\.json)(?::(?P<own>\w+))?")
LIBRARY_PLACEHOLDER_PATTERN = re.compile(r"__(.{36})__")
ABI_OR_BYTECODE_KEY_PATTERN = re.compile(
    rb'"(?:abi|inputs|outputs|bin|bytecode|deployedBytecode)"'
)
"""A JSON file without any of these keys is not worth parsing."""


class ContractNotFound(SourcesError):
    """The project has neither a source nor an artifact with the requested name."""


class SmartContractProject:
    """Finds and compiles the contracts in a project's folder."""

    def __init__(self, root: Path, sources: ContractRegistry | None = None) -> None:
        """Search `root`. Contracts that are found are added to `sources`."""
        self.root = root.absolute()
        self.contract_registry = ContractRegistry() if sources is None else sources
        self._file_index = FileIndex(self.root)
        self._file_revisions_at_last_build: object = None
        """The state of the files after the last build. A build tool may leave a source
        out, which must not cause a build for every lookup.
        """

    def find_contract(self, name: str) -> CompiledContract:
        """Return a contract by its name or its artifact's path. Raises SourcesError.

        A name has the form "Vault", "src/Vault.sol:Vault" or "src/Vault.vy". A path may
        begin with the name of an npm package.
        """
        tools = detect_build_tools(self.root)
        with tools[0].hold_build_lock() if tools else contextlib.nullcontext():
            self._file_index.rescan_if_changed()
            if artifact := ARTIFACT_PATH_PATTERN.fullmatch(name):
                contract = self._find_contract_by_artifact_path(
                    artifact["path"], artifact["own"], tools
                )
            else:
                contract = self._find_contract_by_name(name, tools)
        self.contract_registry.add([contract])
        return contract

    def contracts(self) -> Iterator[CompiledContract]:
        """Yield the compiled contracts of the project and of the packages in use."""
        registered = self.contract_registry.contracts
        yield from registered
        for siblings in {
            id(contract.contracts_in_same_build): contract.contracts_in_same_build
            for contract in registered
        }.values():
            yield from siblings
        yield from _read_artifact_files(self._file_index.rescan_if_changed()[".json"])
        packages = {
            enclosing_npm_package_dir(contract.artifact_path)
            for contract in registered
            if contract.artifact_path
        }
        for package in sorted(filter(None, packages)):
            yield from _read_artifact_files(_json_files_in_package(package))

    def error_decoder(self) -> AbiDecoder:
        """Return an interface with the custom errors of all compiled contracts."""
        entries = (entry for contract in self.contracts() for entry in contract.abi)
        return AbiDecoder(
            [
                item
                for item in entries
                if isinstance(item, dict) and item.get("type") == "error"
            ]
        )

    # -- lookup by an artifact's path

    def _find_contract_by_artifact_path(
        self, path: str, contract_name: str | None, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        file = self.root / path
        if not file.is_file():
            same_name_files = [
                json_file
                for json_file in self._file_index[".json"]
                if json_file.name == path
            ]
            file = (
                same_name_files[0]
                if len(same_name_files) == 1
                else next(npm_package_paths(self.root, path), file)
            )
        for tool in tools:
            if (
                tool.executable_path
                and tool.output_dir in file.parents
                and (not file.exists() or self._needs_build(_read_artifact(file), tool))
            ):
                tool.build()
        contracts = _read_artifact(file) or read_contracts(file)
        candidates = [
            build for build in contracts if contract_name in (None, build.name)
        ]
        if len(candidates) != 1:
            names = (
                ", ".join(sorted(build.name for build in contracts)) or "no contract"
            )
            raise SourcesError(f"{file} has {names}: select one as {file.name}:NAME")
        if not enclosing_npm_package_dir(file) and (
            changed := candidates[0].find_changed_sources()
        ):
            raise self._outdated_build_error(candidates[0], changed)
        return candidates[0]

    # -- lookup by name

    def _find_contract_by_name(
        self, name: str, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        file_match = QUALIFIED_NAME_PATTERN.fullmatch(name)
        path = (
            self._path_relative_to_root(self.root / file_match["path"])
            if file_match
            else ""
        )
        contract_name = (file_match and file_match["own"]) or Path(path or name).stem
        candidates = (
            self._find_and_compile_vyper(path, f"{contract_name}.vy")
            or self._find_or_compile_solidity(path, contract_name, tools)
            or self._find_and_compile_vyper(path, f"{contract_name}.vyi")
            or self._find_contract_outside_project(path, contract_name)
        )
        if not candidates:
            raise self._not_found_error(path, contract_name)
        return self._select_current_build(
            _select_contracts_by_name(candidates, path, contract_name) or candidates
        )

    def _find_and_compile_vyper(
        self, path: str, file_name: str
    ) -> list[CompiledContract]:
        modules = self._file_index[".vy"] + self._file_index[".vyi"]
        sources = [
            module
            for module in modules
            if module.name == file_name
            and _is_path_suffix_of(path, self._path_relative_to_root(module))
        ]
        return [
            contract
            for source in sources
            for contract in compile_vyper(source, self.root, modules)
        ]

    def _find_or_compile_solidity(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> list[CompiledContract]:
        """Return a contract's builds, after compiling it if necessary and possible."""
        candidates = self._find_contracts_in_artifacts(path, contract_name, tools)
        tool = tools[0] if tools and tools[0].executable_path else None
        is_unbuilt = self._has_uncompiled_source_file(candidates, path, contract_name)
        if tool and (
            self._needs_build(candidates, tool)
            or (
                is_unbuilt
                and self._file_revisions_at_last_build != self._file_revisions()
            )
        ):
            tool.build()
            self._file_index.rescan_if_changed()
            self._file_revisions_at_last_build = self._file_revisions()
            candidates = self._find_contracts_in_artifacts(path, contract_name, tools)
        if (tool or not is_unbuilt) and not all(map(self._changed_sources, candidates)):
            return candidates
        names = (
            self._source_units_defining_contract(path, contract_name)
            if installed_compilers(self.root)
            else ()
        )
        builds = (
            contract
            for name in names
            for contract in compile_solidity(name, self.root)
            if contract.path == name
        )
        if compiled := _select_contracts_by_name(builds, "", contract_name):
            return compiled
        # An older build of a file that has moved must not stand in for the new file.
        if (
            candidates
            and is_unbuilt
            and not any(map(self._can_check_build_freshness, candidates))
        ):
            raise self._not_found_error(path, contract_name)
        return candidates

    def _can_check_build_freshness(self, contract: CompiledContract) -> bool:
        """Return whether a build can be compared with its source, or is outdated."""
        source = find_source(contract.path, contract.artifact_path or self.root)
        return bool(
            (source and contract.has_source_hashes()) or self._changed_sources(contract)
        )

    def _find_contracts_in_artifacts(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> list[CompiledContract]:
        """Return a contract's builds. The build tool's own hides copies elsewhere."""
        # forge writes Vault.0.8.30.json if it uses several compilers. A user who runs
        # the compiler by hand may choose any file name.
        files = (
            file
            for file in self._file_index[".json"]
            if file.name.startswith(f"{contract_name}.") or not _is_artifact(file)
        )
        candidates = _select_contracts_by_name(
            _read_artifact_files(files), path, contract_name
        )
        tool_builds = [
            build for build in candidates if _is_in_build_tool_output(tools, build)
        ]
        names = {build.full_name for build in tool_builds}
        return tool_builds + [
            build for build in candidates if build.full_name not in names
        ]

    def _needs_build(
        self, candidates: Sequence[CompiledContract], tool: BuildTool
    ) -> bool:
        tool_artifacts = (
            build.artifact_path
            for build in candidates
            if _is_in_build_tool_output([tool], build)
        )
        is_reconfigured = any(
            map(tool.settings_may_have_changed, filter(None, tool_artifacts))
        )
        return is_reconfigured or any(map(self._changed_sources, candidates))

    def _file_revisions(self) -> object:
        return list(map(file_revision, self._file_index[".sol"])), self._file_index[
            ".json"
        ]

    def _has_uncompiled_source_file(
        self, candidates: Sequence[CompiledContract], path: str, contract_name: str
    ) -> bool:
        """Return whether a source defines a contract `contract_name` that no build
        covers.
        """
        if not candidates:
            return bool(self._source_units_defining_contract(path, contract_name))
        builds = [build for build in candidates if build.creation_code_hex]
        return any(
            read_solidity(source).deployability_by_contract[contract_name]
            and not any(_is_path_suffix_of(build.path, source) for build in builds)
            and all(
                is_source_newer_than_output(source, build.artifact_path)
                for build in builds
                if build.artifact_path
            )
            for source in self._project_files_defining_contract(path, contract_name)
        )

    def _project_files_defining_contract(
        self, path: str, contract_name: str
    ) -> list[Path]:
        """Return the project's own Solidity files that define the contract
        `contract_name`.
        """
        lib_prefix = f"{self.root / 'lib'}{os.sep}"
        files = (
            file
            for file in self._file_index[".sol"]
            if not str(file).startswith(lib_prefix)
        )
        return [
            file
            for file in files
            if _is_path_suffix_of(path, file)
            and contract_name in read_solidity(file).deployability_by_contract
        ]

    def _source_units_defining_contract(
        self, path: str, contract_name: str
    ) -> list[str]:
        """Return solc's names of the files that define `contract_name`, even in
        dependencies.
        """
        imports = ImportResolver(self.root)
        if path.endswith(".sol") and (
            file := imports.find_source_file(name := imports.resolve_import_path(path))
        ):
            return (
                [name]
                if contract_name in read_solidity(file).deployability_by_contract
                else []
            )
        if sources := self._project_files_defining_contract(path, contract_name):
            return list(map(self._path_relative_to_root, sources))
        files = imports.transitive_imports(
            map(self._path_relative_to_root, self._file_index[".sol"])
        )
        return [
            source
            for source in files
            if _is_path_suffix_of(path, source)
            and contract_name in files[source].deployability_by_contract
        ]

    def _find_contract_outside_project(
        self, path: str, contract_name: str
    ) -> list[CompiledContract]:
        """Search the contracts that are already loaded, and then the npm packages."""
        loaded = (
            build
            for build in self.contract_registry.contracts
            if not self._is_from_project_file(build)
        )
        if self._project_files_defining_contract(path, contract_name):
            loaded = (
                build
                for build in loaded
                if not (
                    build.artifact_path
                    and enclosing_npm_package_dir(build.artifact_path)
                )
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
        if contract.artifact_path is None or enclosing_npm_package_dir(
            contract.artifact_path
        ):
            return []
        if self._is_orphaned_artifact(contract):
            return [contract.path]
        if (
            changed := contract.find_changed_sources()
        ) or not contract.creation_code_hex:
            return changed
        if contract.has_source_hashes() and contract.path.endswith(".sol"):
            return []
        source_files = self._project_files_defining_contract(
            contract.path if contract.path.endswith(".sol") else "", contract.name
        )
        names = (
            self._path_relative_to_root(file)
            for file in source_files
            if read_solidity(file).deployability_by_contract[contract.name]
        )
        files = [
            name
            for name in ImportResolver(self.root).transitive_imports(names)
            if (self.root / name).exists()
        ]
        return [
            name
            for name in files
            if is_source_newer_than_output(self.root / name, contract.artifact_path)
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
            build for build in candidates if not self._is_orphaned_artifact(build)
        ] or candidates
        contract_name = candidates[0].name
        if len(names := sorted({build.full_name for build in candidates})) > 1:
            if not all(map(QUALIFIED_NAME_PATTERN.fullmatch, names)):
                names = list(map(self._unambiguous_contract_name, candidates))
            raise SourcesError(
                f"there are several contracts called {contract_name}: use "
                f"{' or '.join(names)}"
            )
        current = [build for build in candidates if not self._changed_sources(build)]
        if not current:
            raise self._outdated_build_error(
                candidates[0], self._changed_sources(candidates[0])
            )
        if len({build.creation_code_hex for build in current}) > 1:
            files = " or ".join(map(self._unambiguous_contract_name, current))
            raise SourcesError(
                f"there are different builds of {contract_name}: use {files}"
            )
        return max(current, key=lambda build: build.source_file_count)

    # -- libraries

    def linked_libraries(self, made: CompiledContract) -> dict[str, CompiledContract]:
        """Return the library for each link placeholder. Raises SourcesError."""
        placeholders = sorted(
            set(LIBRARY_PLACEHOLDER_PATTERN.findall(made.creation_code_hex))
        )
        libraries = {
            f"__{placeholder}__": self._find_library(placeholder, made)
            for placeholder in placeholders
        }
        self.contract_registry.add(libraries.values())
        return libraries

    def _find_library(
        self, placeholder: str, dependent: CompiledContract
    ) -> CompiledContract:
        """Find a library in its user's build or package, or else in the project."""
        name = dependent.library_names_by_placeholder.get(
            f"__{placeholder}__"
        ) or self._library_name(placeholder, dependent)
        path, _, contract_name = name.rpartition(":")
        candidates = _select_contracts_by_name(
            dependent.contracts_in_same_build, path, contract_name
        )
        if (
            not candidates
            and dependent.artifact_path
            and (package := enclosing_npm_package_dir(dependent.artifact_path))
        ):
            # Another package's artifact has a shorter path, or none at all.
            for folders in ([package], _installed_npm_dependencies(package)):
                in_packages = _select_contracts_by_name(
                    _find_contracts_in_packages(folders, contract_name),
                    "",
                    contract_name,
                )
                candidates = candidates or [
                    build
                    for build in in_packages
                    if not path
                    or build.path == contract_name
                    or _is_path_suffix_of(build.path, path)
                ]
        if candidates and candidates[0].creation_code_hex:
            return self._select_current_build(candidates)
        for lookup_name in (
            (name, contract_name)
            if QUALIFIED_NAME_PATTERN.fullmatch(name)
            else (contract_name,)
        ):
            with contextlib.suppress(ContractNotFound):
                library = self.find_contract(lookup_name)
                if (
                    lookup_name == name
                    or library.path == contract_name
                    or _is_path_suffix_of(library.path, path)
                ):
                    return library
        raise SourcesError(
            f"{dependent.name} needs the library {name}, which is not in {self.root}: "
            "add its source or its artifact"
        )

    def _library_name(self, placeholder: str, dependent: CompiledContract) -> str:
        """Return the name of the library that a linker placeholder refers to.

        Since Solidity 0.5, a placeholder holds a hash of the library's name. In earlier
        versions it holds the truncated name.
        """
        compiled_names = (
            contract.full_name
            for contract in chain(dependent.contracts_in_same_build, self.contracts())
        )
        defined_names = (
            f"{self._path_relative_to_root(file)}:{name}"
            for file in self._file_index[".sol"]
            for name in read_solidity(file).deployability_by_contract
        )
        for name in chain(compiled_names, defined_names):
            digest = f"${keccak256(name.encode()).hex()[:34]}$"
            if placeholder in (digest, name[:36].ljust(36, "_")):
                return name
        return placeholder.rstrip("_")

    # -- messages

    def _path_relative_to_root(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def _unambiguous_contract_name(self, contract: CompiledContract) -> str:
        """Return the name with which `find_contract` selects exactly this build."""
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
            f"compiled to {self._unambiguous_contract_name(contract)}: "
            f"{self._describe_how_to_compile(source)}"
        )

    def _not_found_error(self, path: str, contract_name: str) -> SourcesError:
        files = chain(*(self._file_index[suffix] for suffix in (".sol", ".vy", ".vyi")))
        sources = list(
            filter(
                _is_project_source,
                (Path(self._path_relative_to_root(file)) for file in files),
            )
        )
        matching_files = [file for file in sources if file.stem == contract_name]
        if uncompiled := self._source_units_defining_contract(path, contract_name):
            compile_hint = self._describe_how_to_compile(uncompiled[0])
            return SourcesError(f"{uncompiled[0]} is not compiled yet: {compile_hint}")
        if matching_files and not any(
            _is_path_suffix_of(path, file) for file in matching_files
        ):
            file_list = ", ".join(map(str, matching_files))
            return ContractNotFound(
                f"the given file has no {contract_name}; there is {file_list}"
            )
        names = {
            file.name.partition(".")[0]
            for file in self._file_index[".json"]
            if _is_artifact(file)
        }
        for source in sources:
            is_solidity = source.suffix == ".sol"
            names.update(
                read_solidity(self.root / source).deployability_by_contract
                if is_solidity
                else [source.stem]
            )
        hint = (
            did_you_mean_hint(contract_name, names)
            if names
            else "it has no contract at all"
        )
        return ContractNotFound(
            f"there is no contract called {contract_name} in {self.root}; {hint}"
        )

    def _describe_how_to_compile(self, path: str) -> str:
        if path.endswith(".vy"):
            return "deploy it by name, which compiles it"
        if tools := detect_build_tools(self.root):
            install_note = (
                "" if tools[0].executable_path else ", which is not installed here"
            )
            return f"run `{tools[0].command_for_display}`{install_note}"
        command = SOLC_COMMAND.format(
            *map(shlex.quote, (path, f"{Path(path).stem}.json"))
        )
        return f"run `{command}`, or `npm install solc` and deploy it by name"


def _select_contracts_by_name(
    contracts: Iterable[CompiledContract], path: str, contract_name: str
) -> list[CompiledContract]:
    """Select contracts by name, preferring the exact path and contracts with code."""
    matches = [
        contract
        for contract in contracts
        if contract.name == contract_name and _is_path_suffix_of(path, contract.path)
    ]
    matches = [build for build in matches if build.path == path] or matches
    return [build for build in matches if build.creation_code_hex] or matches


def _is_in_build_tool_output(
    tools: Sequence[BuildTool], contract: CompiledContract
) -> bool:
    folders = contract.artifact_path.parents if contract.artifact_path else ()
    return any(tool.output_dir in folders for tool in tools)


def _is_path_suffix_of(wanted_path: str, path: str | Path) -> bool:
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
        package
        for name in sorted(names)
        if (package := next(npm_package_paths(folder, name), None))
    ]


_cached_package_file_index = lru_cache(1_000)(FileIndex)


def _json_files_in_package(package: Path) -> list[Path]:
    return _cached_package_file_index(package).rescan_if_changed()[".json"]


def _find_contracts_in_packages(
    packages: Iterable[Path], contract_name: str
) -> Iterator[CompiledContract]:
    files = chain.from_iterable(map(_json_files_in_package, packages))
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
        content = read_bytes(path, MAX_ARTIFACT_FILE_BYTES).replace(b"\0", b"")
        return (
            read_contracts(path) if ABI_OR_BYTECODE_KEY_PATTERN.search(content) else []
        )
    except (UnreadableInputError, SourcesError):  # The file is not compiler output.
        return []


def project_root(start: Path) -> Path:
    """Return the nearest project root at or above `start`, or else `start` itself."""
    for folder in (start, *start.absolute().parents):
        if any((folder / name).exists() for name in PROJECT_ROOT_MARKERS):
            return folder
    return start
