"""Reads compiler output, and looks up contracts by their code.

sources = ContractRegistry.from_artifact_paths([Path("out")])  # compiler output
sources.source_map_for_code(code)  # the lines of a deployed contract
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError
from chandlery.common.ethereum.reverts import ERROR_STRING_SELECTOR, PANIC_SELECTOR
from chandlery.common.redaction import format_redacted_error
from chandlery.contract_testing.sources.artifacts import (
    contract_from_artifact,
    is_artifact,
)
from chandlery.contract_testing.sources.files import read_compiler_output
from chandlery.contract_testing.sources.interfaces import SELECTOR_BYTES, AbiDecoder
from chandlery.contract_testing.sources.solidity import (
    contracts_from_solc_output,
    is_solidity_output,
)
from chandlery.contract_testing.sources.source_map import (
    CompiledContract,
    SourceMap,
    SourcesError,
)
from chandlery.contract_testing.sources.vyper import (
    contracts_from_vyper_output,
    make_abi_only_contract,
)

MAX_STEPS_TO_SEARCH_FOR_FAILURE = 1000
"""Maximum number of executed instructions to search for a failure's source line. The
search goes backward from the failure.
"""
SOURCE_MAP_CACHE_SIZE = 1_000
KEYS_IDENTIFYING_INDEX_FILES = frozenset({"source_id_to_path", "buildInfo"})
"""Keys that mark Foundry's and Hardhat's index files, which are not artifacts."""
MAX_ARTIFACTS = 20_000
"""Maximum number of JSON files in a folder of artifacts."""
HOW_TO_CREATE_ARTIFACT_HINT = (
    "create one with `vyper -f combined_json CONTRACT.vy -o FILE` or `solc "
    "--standard-json`, or pass the output folder of Hardhat (artifacts) or Foundry "
    "(out)"
)


class ContractRegistry:
    """The contracts with known sources."""

    def __init__(self, maps: Iterable[SourceMap] = ()) -> None:
        self._contracts: dict[tuple[str, str, str], CompiledContract] = {}
        self._project_roots: dict[tuple[str, str, str], Path] = {}
        self.supplied_contracts: list[CompiledContract] = []
        """The contracts that the user has supplied, as with `devchain_sources`."""
        self._error_decoder: AbiDecoder | None = None
        self._fallback_error_decoder = AbiDecoder(())
        self.load_fallback_error_decoder: Callable[[], AbiDecoder] | None = None
        """An optional function that returns additional custom error definitions, such
        as those of a whole project. It is a fallback for revert data that no known
        contract can decode.
        """
        self.source_map_for_code = lru_cache(SOURCE_MAP_CACHE_SIZE)(
            self._source_map_for_code
        )
        """Returns the source map of the contract with the given code, or None."""
        self.add(map(CompiledContract.from_source_map, maps))

    def __bool__(self) -> bool:
        return bool(self._contracts)

    @classmethod
    def from_artifact_paths(cls, paths: Sequence[Path]) -> ContractRegistry:
        """Read compiler output from files and folders. Raises SourcesError."""
        registry = cls()
        for path in paths:
            registry.add(read_contracts_under_path(path))
        return registry

    def add(self, contracts: Iterable[CompiledContract]) -> None:
        """Add contracts that the user supplies, which can then be deployed by name."""
        contracts = list(contracts)
        self.supplied_contracts += contracts
        self.add_for_tracing(contracts)

    def add_for_tracing(
        self, contracts: Iterable[CompiledContract], root: Path | None = None
    ) -> None:
        """Add contracts without affecting what a name means. If a contract is added
        twice, keep the copy whose source map covers more files.

        `root` is the folder of the project in which they were found.
        """
        for contract in contracts:
            key = _contract_key(contract)
            if root is not None:
                self._project_roots.setdefault(key, root)
            existing = self._contracts.get(key)
            if (
                existing is None
                or existing.source_file_count < contract.source_file_count
            ):
                self._contracts[key] = contract
                self.source_map_for_code.cache_clear()
                self._error_decoder = None

    def project_root_of(self, contract: CompiledContract) -> Path | None:
        """Return the folder of the project in which a contract was found, if any."""
        return self._project_roots.get(_contract_key(contract))

    @property
    def contracts(self) -> Sequence[CompiledContract]:
        """All known contracts, in the order in which they were added."""
        return list(self._contracts.values())

    @property
    def source_maps(self) -> list[SourceMap]:
        """The source maps of all contracts, which are built on first use."""
        return [contract.source_map for contract in self.contracts]

    def statement_locations(self) -> Iterator[tuple[str, int]]:
        """Yield the (path, line) of every executable statement, with repetitions."""
        for runtime_map in self.source_maps:
            for code_map in (runtime_map, runtime_map.creation_source_map):
                yield from (
                    code_map.statement_locations_by_pc().values() if code_map else ()
                )

    def display_name(self, known: SourceMap) -> str:
        """Return a contract's name for reports. If contracts in several files have that
        name, prefix it with the file's path, and with its project if that differs too.
        """
        builds = [build for build in self.contracts if build.name == known.name]
        if len(set(filter(None, map(self.project_root_of, builds)))) > 1:
            for build in builds:
                if build.source_map is known and (root := self.project_root_of(build)):
                    return f"{root.name}/{build.full_name}"
        paths = {build.path for build in builds}
        return f"{known.source_path}:{known.name}" if len(paths) > 1 else known.name

    @property
    def error_decoder(self) -> AbiDecoder:
        """An interface with the custom errors of all known contracts."""
        if self._error_decoder is None:
            entries = [entry for contract in self.contracts for entry in contract.abi]
            self._error_decoder = AbiDecoder(entries)
        return self._error_decoder

    def error_decoder_for(self, output: bytes) -> AbiDecoder:
        """Return the interface to use for decoding the revert data `output`."""
        is_custom = len(output) >= SELECTOR_BYTES and not output.startswith(
            (ERROR_STRING_SELECTOR, PANIC_SELECTOR)
        )
        if not is_custom or self.error_decoder.find_error_definition(output):
            return self.error_decoder
        if (
            self.load_fallback_error_decoder
            and not self._fallback_error_decoder.find_error_definition(output)
        ):
            self._fallback_error_decoder = self.load_fallback_error_decoder()
        return self._fallback_error_decoder

    def creation_source_map(self, code: bytes) -> SourceMap | None:
        """Return the source map for the creation code `code`, or None if it is unknown.

        `code` may end with constructor arguments.
        """
        creation_maps = [
            contract.source_map.creation_source_map
            for contract in self.contracts
            if contract.matches_creation_code(code)
        ]
        return _source_map_with_longest_code(
            [code_map for code_map in creation_maps if code_map]
        )

    def _source_map_for_code(self, code: bytes) -> SourceMap | None:
        return _source_map_with_longest_code(
            [
                contract.source_map
                for contract in self.contracts
                if contract.matches_runtime_code(code)
            ]
        )


def _contract_key(contract: CompiledContract) -> tuple[str, str, str]:
    return contract.path, contract.name, contract.runtime_code_hex


def _source_map_with_longest_code(maps: Sequence[SourceMap]) -> SourceMap | None:
    return max(maps, key=lambda code_map: len(code_map.bytecode), default=None)


def read_contracts_under_path(path: Path) -> Iterator[CompiledContract]:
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


def read_contracts(path: Path) -> list[CompiledContract]:
    """Return the contracts in one file of compiler output. Raises SourcesError."""
    contracts: list[CompiledContract] = []
    contracts += (
        replace(contract, artifact_path=path, contracts_in_same_build=contracts)
        for contract in _parse_compiler_output(path)
    )
    return contracts


def _parse_compiler_output(path: Path) -> list[CompiledContract]:
    try:
        document = read_compiler_output(path)
        if is_solidity_output(document):
            return contracts_from_solc_output(document, path)
        if is_artifact(document):
            return [contract_from_artifact(document, path)]
        if isinstance(document, dict) and not KEYS_IDENTIFYING_INDEX_FILES.isdisjoint(
            document
        ):
            return []
        abi = _extract_abi_entries(document)
        if abi:
            return [make_abi_only_contract(str(path), abi)]
        return contracts_from_vyper_output(document, path)
    except UnreadableInputError as error:
        raise SourcesError(f"{error}; {HOW_TO_CREATE_ARTIFACT_HINT}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        message = f"{path} is not a compiler's output ({format_redacted_error(error)})"
        raise SourcesError(f"{message}: {HOW_TO_CREATE_ARTIFACT_HINT}") from None


def _extract_abi_entries(document: object) -> tuple[Mapping[str, Any], ...]:
    """Return the ABI entries of a document that holds only an ABI."""
    if isinstance(document, dict):
        document = document.get("abi")
    if not isinstance(document, list):
        return ()
    return tuple(
        entry for entry in document if isinstance(entry, dict) and "type" in entry
    )
