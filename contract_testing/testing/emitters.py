"""Finds the contract that emitted a log or raised an error, so that its ABI decodes it.

A selector or topic does not cover the parameters' names. Two contracts can therefore
declare the same event or error with different or even swapped names.
"""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from chandlery.contract_testing.devchain.frames import (
    CallFrame,
    FailedCall,
    called_address,
    frame_output,
    frame_that_caused_revert,
    is_creation,
    resolve_delegated_code,
    source_lines_by_frame_id,
    walk_frames,
)
from chandlery.contract_testing.devchain.traces import ContractsInTrace, call_tree_lines
from chandlery.contract_testing.sources.interfaces import Abi, AbiDecoder, parse_address
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import (
    MIN_CODE_BYTES_FOR_PREFIX_MATCH,
    CompiledContract,
    SourceMap,
)
from chandlery.contract_testing.testing.events import Log
from chandlery.contract_testing.testing.reverts import DevChainError
from chandlery.node.primitives.types import Address

TRACE_METHOD = "debug_traceTransaction"
CALL_TRACER_WITH_LOGS = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
MAX_CALL_TREE_LINES = 200
"""A longer call tree is shown without its middle."""
PUSH_INSTRUCTION_PATTERN = re.compile(
    b"|".join(re.escape(bytes([0x5F + n])) + b".{%d}" % n for n in range(1, 33)), re.S
)
"""Matches the instructions PUSH1 to PUSH32 with their data."""
DELEGATECALL = 0xF4


def is_interface(contract: CompiledContract) -> bool:
    """Return whether a contract has only an ABI, and no code."""
    return not (contract.runtime_code_hex or contract.creation_code_hex)


@lru_cache(1_000)
def may_delegatecall(code: bytes) -> bool:
    """Return whether code can run another contract's code, as a proxy does."""
    return DELEGATECALL in PUSH_INSTRUCTION_PATTERN.sub(b"", code)


class KnownContracts:
    """Identifies the contracts on one chain.

    Each entry includes the contract's code, because a revert can free an address for
    another contract.
    """

    def __init__(
        self, sources: ContractRegistry, project: Callable[[], SmartContractProject]
    ) -> None:
        self._contract_registry = sources
        self._get_project = project
        self._deployments_by_address: dict[Address, tuple[bytes, CompiledContract]] = {}
        self._attached_abis_by_address: dict[
            Address, list[tuple[bytes, CompiledContract]]
        ] = {}
        self._contracts_by_code: dict[bytes, list[CompiledContract]] = {}
        self._indexed_contract_count = 0
        """The number of loaded contracts with which `_contracts_by_code` was filled."""

    def record_deployment(
        self, address: Address, code: bytes, contract: CompiledContract
    ) -> None:
        """Record that the test has deployed `contract` at an address."""
        self._deployments_by_address[address] = code, contract
        self._attached_abis_by_address.pop(address, None)

    def record_abi_for_address(
        self, address: Address, code: bytes, contract: CompiledContract
    ) -> None:
        """Record that the test uses an address through the ABI of `contract`."""
        others = (
            entry
            for entry in self._attached_abis_by_address.get(address, ())
            if entry[1] is not contract
        )
        self._attached_abis_by_address[address] = [(code, contract), *others]

    def identify_by_code(
        self, address: Address, code: bytes | None
    ) -> list[CompiledContract]:
        """Return the contracts that the code at an address may have been compiled from.

        `code` is None if it can no longer be read.
        """
        if (deployed := self._deployments_by_address.get(address)) and code in (
            None,
            deployed[0],
        ):
            return [deployed[1]]
        if not code:
            return []
        loaded = self._contract_registry.contracts
        if self._indexed_contract_count != len(loaded):
            self._contracts_by_code, self._indexed_contract_count = {}, len(loaded)
        if code not in self._contracts_by_code:
            identified = _contracts_with_runtime_code(
                code, loaded
            ) or _contracts_with_runtime_code(code, self.iter_contracts())
            self._contracts_by_code[code] = identified
        return self._contracts_by_code[code]

    def abis_attached_to_address(
        self, address: Address, code: bytes | None
    ) -> list[CompiledContract]:
        """Return the ABIs through which the test uses an address, newest first."""
        entries = self._attached_abis_by_address.get(address, ())
        return [contract for old_code, contract in entries if code in (None, old_code)]

    def iter_contracts(self) -> Iterator[CompiledContract]:
        """Yield the loaded contracts, and then all others of the project."""
        yield from self._contract_registry.contracts
        yield from self._get_project().contracts()

    def abi_only_contracts(self) -> list[CompiledContract]:
        """Return the loaded contracts that have no code."""
        return list(filter(is_interface, self._contract_registry.contracts))

    def possible_reverting_contracts(
        self, failure: FailedCall
    ) -> list[CompiledContract]:
        """Return the contracts that may have produced a failure's revert data."""
        frame = frame_that_caused_revert(failure.call_tree)
        if is_creation(frame):
            code = bytes.fromhex(frame["input"][2:])
            return [c for c in self.iter_contracts() if _matches_creation_code(c, code)]
        address = called_address(frame)
        code = failure.code_by_address.get(address, b"")
        return (
            self.identify_by_code(address, code)
            or self.abis_attached_to_address(address, code)[:1]
        )

    def make_call_tree_formatter(self, failed: FailedCall) -> Callable[[], str]:
        """Return a function that formats the call tree of a failure.

        The contracts are identified now, because the chain may be reverted before a
        report needs the tree.
        """
        by_address = {
            addr: self.identify_by_code(addr, code)
            or self.abis_attached_to_address(addr, code)
            for addr, code in failed.code_by_address.items()
        }

        def format_tree() -> str:
            maps = {
                addr: matches[0].source_map
                for addr, matches in by_address.items()
                if matches
            }

            def source_map_for(frame: CallFrame) -> SourceMap | None:
                if is_creation(frame):
                    return self._contract_registry.creation_source_map(
                        bytes.fromhex(frame["input"][2:])
                    )
                source_map = maps.get(address := called_address(frame))
                return (
                    source_map
                    if source_map
                    and source_map.matches_code(failed.code_by_address[address])
                    else None
                )

            contracts = ContractsInTrace(
                self._contract_registry, failed.code_by_address, {}, maps
            )
            lines = source_lines_by_frame_id(failed, source_map_for)
            tree = call_tree_lines(
                failed.call_tree, contracts, lambda _, text: text, lines
            )
            return "\n".join(_elide_middle_lines(list(tree)))

        return format_tree


def _contracts_with_runtime_code(
    code: bytes, contracts: Iterable[CompiledContract]
) -> list[CompiledContract]:
    """Return the contracts whose deployed code is `code`."""
    candidates = list(contracts)
    digits = code.hex()
    matching = [c for c in candidates if c.matches_runtime_code(code)]
    longest = max((len(c.runtime_code_hex) for c in matching), default=0)
    # An artifact without runtime code still contains it within its creation code.
    return [c for c in matching if len(c.runtime_code_hex) == longest] or [
        c
        for c in candidates
        if not c.runtime_code_hex
        and len(code) >= MIN_CODE_BYTES_FOR_PREFIX_MATCH
        and digits in c.creation_code_hex
    ]


def _matches_creation_code(compiled: CompiledContract, code: bytes) -> bool:
    return bool(compiled.creation_code_hex) and (
        code.hex().startswith(compiled.creation_code_hex)
        or compiled.matches_creation_code(code)
    )


def _elide_middle_lines(lines: Sequence[str]) -> Sequence[str]:
    if len(lines) <= MAX_CALL_TREE_LINES:
        return lines
    half = MAX_CALL_TREE_LINES // 2
    hidden = len(lines) - MAX_CALL_TREE_LINES
    return [*lines[:half], f"... {hidden:,} more lines ...", *lines[-half:]]


def find_custom_error_decoder(
    contracts: Iterable[CompiledContract], output: bytes
) -> AbiDecoder | None:
    """Return a decoder for a custom error that `contracts` declare, or else None.

    If they disagree on the names of its parameters, the parameters have no names.
    """
    items = (e for c in contracts for e in c.abi if e.get("type") == "error")
    decoders = ((item, AbiDecoder([item])) for item in items)
    by_entry = {
        entry: item
        for item, decoder in decoders
        if (entry := decoder.find_error_definition(output))
    }
    item = next(iter(by_entry.values()), None)
    if item is not None and len(by_entry) > 1:
        item = {**item, "inputs": [{**arg, "name": ""} for arg in item["inputs"]]}
    return None if item is None else AbiDecoder([item])


def failing_source_line(failure: FailedCall, contract: CompiledContract) -> str | None:
    """Return the source line at which a failure began in the contract `contract`."""
    frame = frame_that_caused_revert(failure.call_tree)
    source_map = (
        contract.source_map.creation_source_map
        if is_creation(frame)
        else contract.source_map
    )
    if source_map and not is_creation(frame):
        source_map = (
            source_map
            if source_map.matches_code(failure.code_by_address[called_address(frame)])
            else None
        )
    lines = source_lines_by_frame_id(
        failure, lambda f: source_map if f is frame else None
    )
    return lines.get(id(frame))


def reverting_address(failure: FailedCall) -> str | None:
    """Return the address in whose name a failure began: a proxy, not its code."""
    frame = frame_that_caused_revert(failure.call_tree)
    return frame.get("from" if frame["type"] == "DELEGATECALL" else "to")


def is_custom_error(failure: FailedCall, builtin: tuple[bytes, ...]) -> bool:
    """Return whether a failure has revert data with a selector not in `builtin`."""
    output = frame_output(failure.call_tree)
    return bool(output) and not output.startswith(builtin)


class LogAbiResolver:
    """Finds the ABIs for the logs of one contract or one transaction."""

    def __init__(
        self,
        contracts: KnownContracts,
        request: Callable[..., Any],
        own: tuple[Address, CompiledContract],
        block: str | Mapping[str, str],
        first_traceable: int,
    ) -> None:
        """`own` is the address and the ABI of the contract that the test has used.

        Code is read at `block`. Blocks below `first_traceable` are not traced.
        """
        self._known_contracts = contracts
        self._rpc_request = request
        self._code_lookup_block = block
        self._contract_under_test_address, self._contract_under_test = own
        self._first_traceable_block = first_traceable
        self._code_by_address: dict[Address, bytes | None] = {}
        self._call_frames_by_transaction: dict[str, list[CallFrame]] = {}

    def abi_candidates_by_likelihood(self, log: Log) -> Iterator[Sequence[Abi]]:
        """Yield groups of equally likely ABIs for a log, the most reliable first."""
        address = parse_address(log["address"])
        target_abis = (
            [self._contract_under_test.abi]
            if address == self._contract_under_test_address
            else []
        )
        # The user has chosen an interface for its names, whatever code is behind it.
        if is_interface(self._contract_under_test):
            yield target_abis
        code = self._code_at_address(address)
        if code and may_delegatecall(code):
            delegates = (
                self._identify_contracts_at_address(delegate)
                for delegate in self._find_addresses_of_emitting_code(log) - {address}
            )
            yield [contract.abi for contract in chain.from_iterable(delegates)]
        yield target_abis
        yield [
            contract.abi for contract in self._identify_contracts_at_address(address)
        ]
        yield from (
            [contract.abi]
            for contract in self._known_contracts.abis_attached_to_address(
                address, code
            )
        )

    def interface_abis(self) -> Sequence[Abi]:
        """Return the ABIs that describe no particular contract, such as IERC20."""
        return [contract.abi for contract in self._known_contracts.abi_only_contracts()]

    def iter_known_abis(self) -> Iterator[Abi]:
        """Yield the ABIs of all known contracts."""
        return (contract.abi for contract in self._known_contracts.iter_contracts())

    def is_proxy(self) -> bool:
        """Return whether the test's contract may emit the events of other code."""
        return may_delegatecall(
            self._code_at_address(self._contract_under_test_address) or b""
        )

    def _identify_contracts_at_address(
        self, address: Address
    ) -> list[CompiledContract]:
        return self._known_contracts.identify_by_code(
            address, self._code_at_address(address)
        )

    def _code_at_address(self, address: Address) -> bytes | None:
        def code_of(account: Address) -> bytes:
            code = self._rpc_request(
                "eth_getCode", f"0x{account.hex()}", self._code_lookup_block
            )
            return bytes.fromhex(code[2:])

        if address not in self._code_by_address:
            try:
                self._code_by_address[address] = resolve_delegated_code(
                    address, code_of
                )
            except DevChainError:  # The block was reverted or pruned.
                self._code_by_address[address] = None
        return self._code_by_address[address]

    def _find_addresses_of_emitting_code(self, log: Log) -> set[Address]:
        """Return the addresses of the code that emitted a log."""
        transaction = log["transactionHash"]
        if transaction not in self._call_frames_by_transaction:
            self._call_frames_by_transaction[transaction] = []
            if int(log["blockNumber"], 16) >= self._first_traceable_block:
                with contextlib.suppress(DevChainError):  # The block may be gone.
                    call_trace = self._rpc_request(
                        TRACE_METHOD, transaction, CALL_TRACER_WITH_LOGS
                    )
                    self._call_frames_by_transaction[transaction] = list(
                        walk_frames(call_trace)
                    )
        return {
            called_address(frame)
            for frame in self._call_frames_by_transaction[transaction]
            for emitted in frame.get("logs") or ()
            if all(
                emitted.get(key) == log[key] for key in ("address", "topics", "data")
            )
        }
