"""Finds a project's contracts by name, and compiles them when necessary.

    vault = SmartContractProject(Path()).find_contract("Vault")

A name is looked up in the project's own sources, then in its prebuilt artifacts, and
then in its dependencies. The lookup fails if the first of these that has the name has
it twice. Earlier lookups never affect the result.

Sources are compiled with Vyper, with the project's build tool or else with solc. Where
the build tool is absent, a prebuilt artifact is used unless it is known to be stale.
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
from chandlery.contract_testing.sources.artifacts import BUILD_INFO_FOLDER
from chandlery.contract_testing.sources.build_tools import (
    FOUNDRY_CONFIG_FILE_NAME,
    BuildOutput,
    BuildTool,
    detect_build_tools,
)
from chandlery.contract_testing.sources.builds import build_once
from chandlery.contract_testing.sources.compilers import INSTALL_COMPILER_HINT
from chandlery.contract_testing.sources.files import (
    MAX_ARTIFACT_FILE_BYTES,
    FileIndex,
    FileRevision,
    enclosing_npm_package_dir,
    file_revision,
    is_source_newer_than_output,
    npm_package_paths,
)
from chandlery.contract_testing.sources.folders import (
    DEPENDENCY_FOLDERS,
    MOCCASIN_CONFIG_FILE_NAME,
    library_folders,
)
from chandlery.contract_testing.sources.imports import ImportResolver, read_solidity
from chandlery.contract_testing.sources.interfaces import AbiDecoder
from chandlery.contract_testing.sources.registry import (
    HOW_TO_CREATE_ARTIFACT_HINT,
    MAX_ARTIFACTS,
    ContractRegistry,
    read_contracts,
)
from chandlery.contract_testing.sources.solc import (
    compile_solidity,
    installed_compilers,
)
from chandlery.contract_testing.sources.source_map import (
    CompiledContract,
    SourcesError,
    find_source,
)
from chandlery.contract_testing.sources.vyper_compilation import (
    compile_vyper,
    describe_compilation,
)
from chandlery.node.primitives.keccak import keccak256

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

    def __init__(
        self,
        root: Path,
        sources: ContractRegistry | None = None,
        install_compilers: bool = False,
        fallback_roots: Sequence[Path] = (),
        vyper_settings: dict[str, str | bool] | None = None,
    ) -> None:
        """Search `root`. Contracts that are found are added to `sources`.

        `install_compilers` allows downloading the compiler that a pragma asks for.
        `fallback_roots` are the projects to search, in order, for a contract that this
        one lacks. `vyper_settings` take precedence over those of foundry.toml.
        """
        self.root = root.absolute()
        self.contract_registry = ContractRegistry() if sources is None else sources
        self._file_index = FileIndex(self.root)
        self.may_install_compilers = install_compilers
        self._dependency_prefixes: tuple[str, ...] = ()
        self.vyper_settings = {} if vyper_settings is None else vyper_settings
        self._fallback_projects = list(map(self._related_project, fallback_roots))

    def _related_project(self, root: Path) -> SmartContractProject:
        return SmartContractProject(
            root,
            self.contract_registry,
            self.may_install_compilers,
            vyper_settings=self.vyper_settings,
        )

    def find_contract(self, name: str) -> CompiledContract:
        """Return a contract by its name or its artifact's path. Raises SourcesError.

        A name has the form "Vault", "src/Vault.sol:Vault" or "src/Vault.vy". A path may
        begin with the name of an npm package.
        """
        try:
            contract = self._find_in_this_project(name)
        except ContractNotFound:
            for project in self._fallback_projects:
                with contextlib.suppress(ContractNotFound):
                    return project.find_contract(name)
            raise
        except SourcesError:
            # A source's imports may resolve only in an enclosing project.
            sources = self._deployable_sources(name)
            if len(sources) == 1 and not detect_build_tools(self.root):
                for project in self._fallback_projects:
                    with contextlib.suppress(SourcesError):
                        return project.find_contract(sources[0])
            raise
        if not contract.creation_code_hex:
            # A client package often has only the ABI of its repository's contract.
            for project in self._fallback_projects:
                if len(project._deployable_sources(name)) == 1:
                    return project.find_contract(name)
        return contract

    def _deployable_sources(self, name: str) -> list[str]:
        """Return "absolute path:name" for each own contract of this name with code."""
        self._rescan()
        path, contract_name = self._split_name(name)
        return [
            f"{file}:{contract_name}"
            for file in self._own_sources(path, contract_name)
            if _has_code(file, contract_name)
            and not ARTIFACT_PATH_PATTERN.fullmatch(name)
        ]

    def _rescan(self) -> None:
        self._file_index.rescan_if_changed()
        self._dependency_prefixes = tuple(
            _dependency_prefixes(self.root, self._file_index)
        )

    def _find_in_this_project(self, name: str) -> CompiledContract:
        tools = detect_build_tools(self.root)
        with tools[0].hold_build_lock() if tools else contextlib.nullcontext():
            self._rescan()
            if artifact := ARTIFACT_PATH_PATTERN.fullmatch(name):
                contract = self._find_contract_by_artifact_path(
                    artifact["path"], artifact["own"], tools
                )
            else:
                contract = self._find_contract_by_name(name, tools)
        self.contract_registry.add_for_tracing([contract], self.root)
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
        yield from self.prebuilt_contracts()
        roots = set(map(self.contract_registry.project_root_of, registered))
        for root in sorted(filter(None, roots)):
            if not root.is_relative_to(self.root):
                yield from _read_artifact_files(_json_files_in_package(root))
        packages = {
            enclosing_npm_package_dir(contract.artifact_path)
            for contract in registered
            if contract.artifact_path
        }
        for package in sorted(filter(None, packages)):
            yield from _read_artifact_files(_json_files_in_package(package))

    def prebuilt_contracts(self) -> Iterator[CompiledContract]:
        """Yield the contracts of all compiler output in the project's folder."""
        return _read_artifact_files(self._file_index.rescan_if_changed()[".json"])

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
        is_in_package = enclosing_npm_package_dir(file) or any(
            npm_package_paths(self.root, path)
        )
        output = None
        if not is_in_package and (_is_artifact(file) or not file.is_file()):
            output = self._run_build_tool(tools)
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
        if (
            output
            and output.folder in file.parents
            and str(file) not in output.artifacts
        ):
            raise SourcesError(
                f"{path} is not part of the current build of "
                f"`{tools[0].command_for_display}`"
            )
        if not file.exists():
            raise ContractNotFound(
                f"{file} does not exist; {HOW_TO_CREATE_ARTIFACT_HINT}"
            )
        contracts = _read_artifact(file) or read_contracts(file)
        candidates = [
            build for build in contracts if contract_name in (None, build.name)
        ]
        if len(candidates) != 1:
            names = (
                ", ".join(sorted(build.name for build in contracts)) or "no contract"
            )
            raise SourcesError(f"{file} has {names}: select one as {file.name}:NAME")
        if enclosing_npm_package_dir(file) or (
            output and output.folder in file.parents
        ):
            return candidates[0]
        if changed := candidates[0].find_changed_sources() or self._removed_imports(
            candidates[0]
        ):
            raise self._outdated_build_error(candidates[0], changed)
        return candidates[0]

    # -- lookup by name

    def _split_name(self, name: str) -> tuple[str, str]:
        """Return the source's path, which may be empty, and the contract's name."""
        file_match = QUALIFIED_NAME_PATTERN.fullmatch(name)
        path = (
            self._path_relative_to_root(self.root / file_match["path"])
            if file_match
            else ""
        )
        contract_name = (file_match and file_match["own"]) or Path(path or name).stem
        return path, contract_name

    def _find_contract_by_name(
        self, name: str, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        path, contract_name = self._split_name(name)
        sources = self._own_sources(path, contract_name)
        if deployable := [file for file in sources if _has_code(file, contract_name)]:
            return self._compile_own_source(deployable, contract_name, tools)
        return self._find_without_own_code(path, contract_name, sources, tools)

    def _find_without_own_code(
        self,
        path: str,
        contract_name: str,
        interfaces: Sequence[Path],
        tools: Sequence[BuildTool],
    ) -> CompiledContract:
        """Return a prebuilt contract, one of the project's own `interfaces`, or else a
        dependency's contract.
        """
        built = self._find_in_build(tools, path, contract_name)
        built_names = {build.full_name for build in built}
        prebuilt = [
            build
            for build in self._find_prebuilt(path, contract_name, tools)
            if build.full_name not in built_names
        ]
        # A project often declares an interface for an artifact of the same name.
        if any(
            build.creation_code_hex and not self._changed_sources(build)
            for build in prebuilt
        ):
            return self._select_current_build(prebuilt)
        if interfaces:
            return self._compile_own_source(interfaces, contract_name, tools)
        candidates = self._find_in_dependencies(path, contract_name, built)
        # Only a new build of the same source replaces a stale artifact.
        stale_names = {build.full_name for build in prebuilt if build.creation_code_hex}
        if stale_names:
            candidates = [
                build for build in candidates if build.full_name in stale_names
            ]
        if prebuilt and not any(build.creation_code_hex for build in candidates):
            return self._select_current_build(prebuilt)
        if not candidates:
            raise self._not_found_error(path, contract_name)
        return self._select_only_build(candidates)

    def _run_build_tool(self, tools: Sequence[BuildTool]) -> BuildOutput | None:
        """Return the build tool's current output, or None if no tool is installed."""
        if not tools or tools[0].executable_path is None:
            return None
        output = build_once(
            tools[0], self._file_index[".sol"] + self._file_index[".vy"]
        )
        self._file_index.rescan_if_changed()
        return output

    def _find_in_build(
        self, tools: Sequence[BuildTool], path: str, contract_name: str
    ) -> list[CompiledContract]:
        """Return the contracts of this name that an installed build tool compiles."""
        if (output := self._run_build_tool(tools)) is None:
            return []
        # forge writes Vault.0.8.30.json if it uses several compilers.
        files = [
            Path(file)
            for file in output.artifacts
            if os.path.basename(file).startswith(f"{contract_name}.")
        ]
        return _select_contracts_by_name(
            _read_artifact_files(files), path, contract_name
        )

    def _compile_own_source(
        self, sources: Sequence[Path], contract_name: str, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        """Return the contract that the project defines in one of `sources`."""
        paths = list(map(self._path_relative_to_root, sources))
        if len(paths) == 1 and not paths[0].endswith(".sol"):
            return self._compile_vyper(sources[0])
        if len(paths) == 1 and (nested := self._nested_project(sources[0])):
            return nested.find_contract(f"{sources[0]}:{contract_name}")
        built = {
            path: self._find_in_build(tools, path, contract_name) for path in paths
        }
        built_paths = [
            path for path in paths if any(build.path == path for build in built[path])
        ]
        if built_paths:
            # A file that the tool leaves out, such as a flattened copy, does not count.
            paths = [
                path
                for path in paths
                if path in built_paths or not path.endswith(".sol")
            ]
        if len(paths) > 1:
            raise _ambiguous_name_error(
                contract_name, [f"{path}:{contract_name}" for path in paths]
            )
        if built_paths:
            return self._select_only_build(built[paths[0]])
        return self._compile_without_build_tool(paths[0], contract_name, tools)

    def _nested_project(self, source: Path) -> SmartContractProject | None:
        """Return the Foundry or Hardhat project in a subfolder that has `source`."""
        for folder in source.parents[: source.parents.index(self.root)]:
            if detect_build_tools(folder):
                return self._related_project(folder)
        return None

    def _compile_without_build_tool(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> CompiledContract:
        """Return a Solidity source's current artifact, or else compile it with solc."""
        source = self.root / path
        candidates = [
            build
            for build in self._find_prebuilt("", contract_name, tools)
            if bool(build.creation_code_hex) == _has_code(source, contract_name)
        ]
        prebuilt = [
            build for build in candidates if _is_path_suffix_of(build.path, source)
        ]
        prebuilt = prebuilt or [
            build for build in candidates if self._may_be_build_of(build, source)
        ]
        is_current = not all(map(self._changed_sources, prebuilt))
        if not is_current and (
            compiled := self._compile_with_solc(path, contract_name)
        ):
            return compiled[0]
        if not prebuilt:
            raise self._not_found_error(path, contract_name)
        return self._select_current_build(prebuilt)

    def _may_be_build_of(self, build: CompiledContract, source: Path) -> bool:
        """Return whether an artifact that does not name `source` may come from it."""
        if not build.path.endswith(".sol") or build.artifact_path is None:
            return True
        # The artifact may have been compiled in another folder layout.
        return not (
            build.path.startswith(("@", "npm/"))
            or self._is_in_dependency(self.root / build.path)
            or find_source(build.path, build.artifact_path)
            or is_source_newer_than_output(source, build.artifact_path)
        )

    def _compile_with_solc(
        self, path: str, contract_name: str
    ) -> list[CompiledContract]:
        """Return the contract in a list, which is empty if there is no compiler."""
        try:
            contracts = compile_solidity(path, self.root, self.may_install_compilers)
        except SourcesError:
            if self.may_install_compilers or any(installed_compilers(self.root)):
                raise
            return []
        return _select_contracts_by_name(contracts, path, contract_name)

    def _compile_vyper(self, source: Path) -> CompiledContract:
        return self.compile_vyper(self._path_relative_to_root(source))

    def compile_vyper(self, name: str, text: str | None = None) -> CompiledContract:
        """Compile a Vyper file, or `text` in its place. Raises SourcesError."""
        options = self.may_install_compilers, self.vyper_settings
        return compile_vyper(describe_compilation(name, self.root, *options, text))

    def _find_prebuilt(
        self, path: str, contract_name: str, tools: Sequence[BuildTool]
    ) -> list[CompiledContract]:
        """Search the project's artifacts, and then those that the user has supplied."""
        files = [
            file
            for file in self._artifact_files(contract_name)
            if not self._is_in_dependency(file)
        ]
        if output := self._run_build_tool(tools):
            # Other profiles and earlier settings leave outdated output folders behind.
            files = [
                file
                for file in files
                if output.folder not in file.parents
                and not self._is_in_output_folder(file)
            ]
        candidates = _select_contracts_by_name(
            _read_artifact_files(files), path, contract_name
        )
        # The output of a tool that is not installed still hides copies elsewhere.
        tool_builds = [
            build for build in candidates if _is_in_build_tool_output(tools, build)
        ]
        names = {build.full_name for build in tool_builds}
        others = [build for build in candidates if build.full_name not in names]
        supplied = _select_contracts_by_name(
            self.contract_registry.supplied_contracts, path, contract_name
        )
        return tool_builds + others or [
            build for build in supplied if not self._is_from_project_file(build)
        ]

    def _artifact_files(self, contract_name: str) -> list[Path]:
        """Return the JSON files that may contain a contract of this name."""
        # A user who runs the compiler by hand may choose any file name.
        return [
            file
            for file in self._file_index[".json"]
            if file.name.startswith(f"{contract_name}.") or not _is_artifact(file)
        ]

    def _is_in_output_folder(self, file: Path) -> bool:
        """Return whether a build tool wrote a file into a folder of the root."""
        folder = self.root / file.relative_to(self.root).parts[0]
        return _is_artifact(file) and (folder / BUILD_INFO_FOLDER).is_dir()

    def _is_in_dependency(self, file: Path) -> bool:
        return str(file).startswith(self._dependency_prefixes)

    def _own_sources(self, path: str, contract_name: str) -> list[Path]:
        """Return the project's own source files that define a contract."""
        vyper_files = self._vyper_sources(path, contract_name)
        files = [file for file in vyper_files if not self._is_in_dependency(file)]
        files += self._project_files_defining_contract(path, contract_name)
        return [file for file in files if file == self.root / path] or files

    def _vyper_sources(self, path: str, contract_name: str) -> list[Path]:
        return [
            file
            for file in self._file_index[".vy"] + self._file_index[".vyi"]
            if file.stem == contract_name and _is_path_suffix_of(path, file)
        ]

    def _project_files_defining_contract(
        self, path: str, contract_name: str
    ) -> list[Path]:
        """Return the project's own Solidity files that define a contract."""
        return [
            file
            for file in self._file_index[".sol"]
            if not self._is_in_dependency(file)
            and _is_path_suffix_of(path, file)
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
        # A library's file has two names if it is imported without the library folder.
        names_by_file = {
            imports.find_source_file(source): source
            for source in files
            if _is_path_suffix_of(path, source)
            and contract_name in files[source].deployability_by_contract
        }
        return list(names_by_file.values()) or [
            self._path_relative_to_root(file)
            for file in self._files_of_outside_libraries(".sol")
            if _is_path_suffix_of(path, file)
            and contract_name in read_solidity(file).deployability_by_contract
        ]

    def _files_of_outside_libraries(self, suffix: str) -> list[Path]:
        """Return the files of the library folders that lie outside the project."""
        folders = (Path(os.path.normpath(path)) for path in library_folders(self.root))
        return [
            file
            for folder in folders
            if not folder.is_relative_to(self.root)
            for file in _cached_package_file_index(folder).rescan_if_changed()[suffix]
        ]

    def _unindexed_vyper_sources(self, path: str, contract_name: str) -> list[Path]:
        """Return the Vyper contracts in npm packages and in outside libraries."""
        if path.endswith((".vy", ".vyi")) and (
            file := ImportResolver(self.root).find_source_file(path)
        ):
            return [file] if file.stem == contract_name else []
        files = self._files_of_outside_libraries(".vy")
        for package in _installed_npm_dependencies(self.root):
            files += _cached_package_file_index(package).rescan_if_changed()[".vy"]
        return [
            file
            for file in files
            if file.stem == contract_name and _is_path_suffix_of(path, file)
        ]

    def _find_in_dependencies(
        self, path: str, contract_name: str, built: Sequence[CompiledContract]
    ) -> list[CompiledContract]:
        """Return the dependencies' contracts of this name, given the build tool's."""
        compiled = list(built) or [
            contract
            for name in self._source_units_defining_contract(path, contract_name)
            for contract in self._compile_with_solc(name, contract_name)
        ]
        compiled += map(self._compile_vyper, self._vyper_sources(path, contract_name))
        if not compiled:
            files = filter(self._is_in_dependency, self._artifact_files(contract_name))
            prebuilt = _select_contracts_by_name(
                _read_artifact_files(files), path, contract_name
            )
            compiled = [build for build in prebuilt if not build.find_changed_sources()]
        # A package's artifact is the same contract as the source in that package.
        sources = [
            find_source(build.path, self.root / "package.json") for build in compiled
        ]
        compiled_packages = set(map(enclosing_npm_package_dir, filter(None, sources)))
        packages = [
            package
            for package in _installed_npm_dependencies(self.root)
            if package not in compiled_packages
        ]
        published = [
            build
            for build in _find_contracts_in_packages(packages, contract_name)
            if build.creation_code_hex or not compiled
        ]
        published = _select_contracts_by_name(published, path, contract_name)
        if not compiled and not published:
            vyper_files = self._unindexed_vyper_sources(path, contract_name)
            compiled = list(map(self._compile_vyper, vyper_files))
        return _select_contracts_by_name(compiled + published, "", contract_name)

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
            or self._removed_imports(contract)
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

    def _removed_imports(self, contract: CompiledContract) -> list[str]:
        """Return the missing files that a contract imports from its own top folder.

        Other missing files prove nothing, because dependencies need not be installed.
        """
        if not contract.path.endswith(".sol"):
            return []
        imports = ImportResolver(self.root)
        names = {
            imports.resolve_import_path(path, importer)
            for importer, file in imports.transitive_imports([contract.path]).items()
            for path in file.import_paths
        }
        return sorted(
            name
            for name in names
            if Path(name).parent.parts[:1] == Path(contract.path).parent.parts[:1]
            and imports.find_source_file(name) is None
        )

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
        self._require_one_source(candidates)
        current = [build for build in candidates if not self._changed_sources(build)]
        if not current:
            raise self._outdated_build_error(
                candidates[0], self._changed_sources(candidates[0])
            )
        return self._select_only_build(current)

    def _select_only_build(
        self, candidates: Sequence[CompiledContract]
    ) -> CompiledContract:
        """Return one of `candidates` if all are the same build. Raises SourcesError."""
        self._require_one_source(candidates)
        if len({build.creation_code_hex for build in candidates}) > 1:
            files = " or ".join(map(self._unambiguous_contract_name, candidates))
            raise SourcesError(
                f"there are different builds of {candidates[0].name}: use {files}"
            )
        return max(candidates, key=lambda build: build.source_file_count)

    def _require_one_source(self, candidates: Sequence[CompiledContract]) -> None:
        if len(names := sorted({build.full_name for build in candidates})) > 1:
            if not all(map(QUALIFIED_NAME_PATTERN.fullmatch, names)):
                names = list(map(self._unambiguous_contract_name, candidates))
            raise _ambiguous_name_error(candidates[0].name, names)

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
        root = self.contract_registry.project_root_of(made)
        self.contract_registry.add_for_tracing(libraries.values(), root)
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
        is_removed = self._is_orphaned_artifact(
            contract
        ) or changed == self._removed_imports(contract)
        change_kind = "removed" if is_removed else "changed"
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
        sources = [
            Path(self._path_relative_to_root(file))
            for file in files
            if not self._is_in_dependency(file)
        ]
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
            command = tools[0].command_for_display
            if tools[0].executable_path:
                return f"import it from a source that `{command}` compiles"
            return f"run `{command}`, which is not installed here"
        command = SOLC_COMMAND.format(
            *map(shlex.quote, (path, f"{Path(path).stem}.json"))
        )
        return f"{INSTALL_COMPILER_HINT}, or run `npm install solc` or `{command}`"


def _ambiguous_name_error(contract_name: str, choices: Sequence[str]) -> SourcesError:
    return SourcesError(
        f"there are several contracts called {contract_name}: "
        f"use {' or '.join(choices)}"
    )


def _has_code(source: Path, contract_name: str) -> bool:
    """Return whether a source's contract is neither an interface nor abstract."""
    if source.suffix == ".sol":
        return read_solidity(source).deployability_by_contract[contract_name]
    return source.suffix == ".vy"


def _dependency_prefixes(root: Path, index: FileIndex) -> Iterator[str]:
    """Yield the path prefixes of dependencies, also of nested projects."""
    projects = [root] + [
        file.parent
        for file in index[".toml"]
        if file.name in (FOUNDRY_CONFIG_FILE_NAME, MOCCASIN_CONFIG_FILE_NAME)
    ]
    libraries: list[Path] = []
    for project in dict.fromkeys(projects):
        if any(map(project.is_relative_to, libraries)):
            continue
        try:
            libraries += library_folders(project)
        except SourcesError:
            if project == root:
                raise
            # A nested project, which may be a template, fails only when it is built.
            libraries += [project / name for name in DEPENDENCY_FOLDERS]
    for folder in libraries:
        yield f"{folder}{os.sep}"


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
    except UnreadableInputError, SourcesError:  # The file is not compiler output.
        return []
