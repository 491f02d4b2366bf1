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

from chandlery.node.devchain.frames import (
    FailedCall,
    Frame,
    called_address,
    frame_output,
    is_creation,
    resolve_executed_code,
    revert_origin,
    source_lines,
    walk_frames,
)
from chandlery.node.devchain.sources.interfaces import Abi, AbiDecoder, parse_address
from chandlery.node.devchain.sources.project import Project, Sources
from chandlery.node.devchain.sources.source_map import (
    MIN_CODE_BYTES,
    CompiledContract,
    SourceMap,
)
from chandlery.node.devchain.traces import TraceContracts, call_tree_lines
from chandlery.node.primitives.types import Address
from chandlery.node.testing.events import Log
from chandlery.node.testing.reverts import DevChainError

TRACE_METHOD = "debug_traceTransaction"
CALL_TRACER_WITH_LOGS = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
MAX_CALL_TREE_LINES = 200
"""A longer call tree is shown without its middle."""
PUSH_PATTERN = re.compile(
    b"|".join(re.escape(bytes([0x5F + n])) + b".{%d}" % n for n in range(1, 33)), re.S
)
"""Matches the instructions PUSH1 to PUSH32 with their data."""
DELEGATECALL = 0xF4


def is_interface(made: CompiledContract) -> bool:
    """Return whether a contract has only an ABI, and no code."""
    return not (made.runtime_code_hex or made.creation_code_hex)


@lru_cache(1_000)
def may_delegatecall(code: bytes) -> bool:
    """Return whether code can run another contract's code, as a proxy does."""
    return DELEGATECALL in PUSH_PATTERN.sub(b"", code)


class KnownContracts:
    """Identifies the contracts on one chain.

    Each entry includes the contract's code, because a revert can free an address for
    another contract.
    """

    def __init__(self, sources: Sources, project: Callable[[], Project]) -> None:
        self._sources, self._project = sources, project
        self._deployed_by_address: dict[Address, tuple[bytes, CompiledContract]] = {}
        self._used_abis_by_address: dict[
            Address, list[tuple[bytes, CompiledContract]]
        ] = {}
        self._contracts_by_code: dict[bytes, list[CompiledContract]] = {}
        self._indexed_contract_count = 0
        """The number of loaded contracts with which `_contracts_by_code` was filled."""

    def record_deployment(
        self, at: Address, code: bytes, made: CompiledContract
    ) -> None:
        """Record that the test has deployed `made` at an address."""
        self._deployed_by_address[at] = code, made
        self._used_abis_by_address.pop(at, None)

    def record_abi_for_address(
        self, at: Address, code: bytes, made: CompiledContract
    ) -> None:
        """Record that the test uses an address through the ABI of `made`."""
        others = (
            each
            for each in self._used_abis_by_address.get(at, ())
            if each[1] is not made
        )
        self._used_abis_by_address[at] = [(code, made), *others]

    def identify(self, at: Address, code: bytes | None) -> list[CompiledContract]:
        """Return the contracts that the code at an address may have been compiled from.

        `code` is None if it can no longer be read.
        """
        if (deployed := self._deployed_by_address.get(at)) and code in (
            None,
            deployed[0],
        ):
            return [deployed[1]]
        if not code:
            return []
        loaded = self._sources.contracts
        if self._indexed_contract_count != len(loaded):
            self._contracts_by_code, self._indexed_contract_count = {}, len(loaded)
        if code not in self._contracts_by_code:
            identified = _matching_contracts(code, loaded) or _matching_contracts(
                code, self.all()
            )
            self._contracts_by_code[code] = identified
        return self._contracts_by_code[code]

    def abis_used_for_address(
        self, at: Address, code: bytes | None
    ) -> list[CompiledContract]:
        """Return the ABIs through which the test uses an address, newest first."""
        wrapped = self._used_abis_by_address.get(at, ())
        return [made for then, made in wrapped if code in (None, then)]

    def all(self) -> Iterator[CompiledContract]:
        """Yield the loaded contracts, and then all others of the project."""
        yield from self._sources.contracts
        yield from self._project().contracts()

    def interfaces(self) -> list[CompiledContract]:
        """Return the loaded contracts that have no code."""
        return list(filter(is_interface, self._sources.contracts))

    def possible_error_sources(self, failed: FailedCall) -> list[CompiledContract]:
        """Return the contracts that may have produced a failure's revert data."""
        frame = revert_origin(failed.calls)
        if is_creation(frame):
            code = bytes.fromhex(frame["input"][2:])
            return [made for made in self.all() if _matches_creation_code(made, code)]
        address = called_address(frame)
        code = failed.codes.get(address, b"")
        return (
            self.identify(address, code)
            or self.abis_used_for_address(address, code)[:1]
        )

    def call_tree(self, failed: FailedCall) -> Callable[[], str]:
        """Return a function that formats the call tree of a failure.

        The contracts are identified now, because the chain may be reverted before a
        report needs the tree.
        """
        by_address = {
            at: self.identify(at, code) or self.abis_used_for_address(at, code)
            for at, code in failed.codes.items()
        }

        def format_tree() -> str:
            maps = {at: made[0].source_map for at, made in by_address.items() if made}

            def map_of(frame: Frame) -> SourceMap | None:
                if is_creation(frame):
                    return self._sources.creation_source_map(
                        bytes.fromhex(frame["input"][2:])
                    )
                source_map = maps.get(address := called_address(frame))
                return (
                    source_map
                    if source_map and source_map.matches_code(failed.codes[address])
                    else None
                )

            contracts = TraceContracts(self._sources, failed.codes, {}, maps)
            lines = source_lines(failed, map_of)
            tree = call_tree_lines(failed.calls, contracts, lambda _, text: text, lines)
            return "\n".join(_elide_middle_lines(list(tree)))

        return format_tree


def _matching_contracts(
    code: bytes, contracts: Iterable[CompiledContract]
) -> list[CompiledContract]:
    """Return the contracts whose deployed code is `code`."""
    candidates, digits = list(contracts), code.hex()
    matching = [made for made in candidates if made.matches_runtime_code(code)]
    longest = max((len(made.runtime_code_hex) for made in matching), default=0)
    # An artifact without runtime code still contains it within its creation code.
    return [made for made in matching if len(made.runtime_code_hex) == longest] or [
        made
        for made in candidates
        if not made.runtime_code_hex
        and len(code) >= MIN_CODE_BYTES
        and digits in made.creation_code_hex
    ]


def _matches_creation_code(compiled: CompiledContract, code: bytes) -> bool:
    return bool(compiled.creation_code_hex) and (
        code.hex().startswith(compiled.creation_code_hex)
        or compiled.matches_creation_code(code)
    )


def _elide_middle_lines(lines: Sequence[str]) -> Sequence[str]:
    if len(lines) <= MAX_CALL_TREE_LINES:
        return lines
    half, hidden = MAX_CALL_TREE_LINES // 2, len(lines) - MAX_CALL_TREE_LINES
    return [*lines[:half], f"... {hidden:,} more lines ...", *lines[-half:]]


def error_decoder(
    contracts: Iterable[CompiledContract], output: bytes
) -> AbiDecoder | None:
    """Return a decoder for a custom error that `contracts` declare, or else None.

    If they disagree on the names of its parameters, the parameters have no names.
    """
    items = (at for made in contracts for at in made.abi if at.get("type") == "error")
    decoders = ((item, AbiDecoder([item])) for item in items)
    by_entry = {
        entry: item for item, at in decoders if (entry := at.error_entry(output))
    }
    item = next(iter(by_entry.values()), None)
    if item is not None and len(by_entry) > 1:
        item = {**item, "inputs": [{**at, "name": ""} for at in item["inputs"]]}
    return None if item is None else AbiDecoder([item])


def failing_source_line(failed: FailedCall, made: CompiledContract) -> str | None:
    """Return the source line at which a failure began in the contract `made`."""
    frame = revert_origin(failed.calls)
    source_map = (
        made.source_map.creation_source_map if is_creation(frame) else made.source_map
    )
    if source_map and not is_creation(frame):
        source_map = (
            source_map
            if source_map.matches_code(failed.codes[called_address(frame)])
            else None
        )
    lines = source_lines(failed, lambda each: source_map if each is frame else None)
    return lines.get(id(frame))


def reverting_address(failed: FailedCall) -> str | None:
    """Return the address in whose name a failure began: a proxy, not its code."""
    frame = revert_origin(failed.calls)
    return frame.get("from" if frame["type"] == "DELEGATECALL" else "to")


def is_custom_error(failed: FailedCall, builtin: tuple[bytes, ...]) -> bool:
    """Return whether a failure has revert data with a selector not in `builtin`."""
    output = frame_output(failed.calls)
    return bool(output) and not output.startswith(builtin)


class LogAbiResolver:
    """Finds the ABIs for the logs of one contract or one transaction."""

    def __init__(
        self,
        known: KnownContracts,
        request: Callable[..., Any],
        own: tuple[Address, CompiledContract],
        block: str | Mapping[str, str],
        first_traceable: int,
    ) -> None:
        """`own` is the address and the ABI of the contract that the test has used.

        Code is read at `block`. Blocks below `first_traceable` are not traced.
        """
        self._known_contracts, self._rpc_request, self._block = known, request, block
        self._address, self._own_contract = own
        self._first_traceable_block = first_traceable
        self._code_by_address: dict[Address, bytes | None] = {}
        self._traces: dict[str, list[Frame]] = {}

    def candidates(self, log: Log) -> Iterator[Sequence[Abi]]:
        """Yield groups of equally likely ABIs for a log, the most reliable first."""
        address = parse_address(log["address"])
        own_abis = [self._own_contract.abi] if address == self._address else []
        # The user has chosen an interface for its names, whatever code is behind it.
        if is_interface(self._own_contract):
            yield own_abis
        code = self._code_at(address)
        if code and may_delegatecall(code):
            delegates = (
                self._identify_contracts_at(each)
                for each in self._emitting_code_addresses(log) - {address}
            )
            yield [made.abi for made in chain.from_iterable(delegates)]
        yield own_abis
        yield [made.abi for made in self._identify_contracts_at(address)]
        yield from (
            [made.abi]
            for made in self._known_contracts.abis_used_for_address(address, code)
        )

    def interfaces(self) -> Sequence[Abi]:
        """Return the ABIs that describe no particular contract, such as IERC20."""
        return [made.abi for made in self._known_contracts.interfaces()]

    def others(self) -> Iterator[Abi]:
        """Yield the ABIs of all known contracts."""
        return (made.abi for made in self._known_contracts.all())

    def is_proxy(self) -> bool:
        """Return whether the test's contract may emit the events of other code."""
        return may_delegatecall(self._code_at(self._address) or b"")

    def _identify_contracts_at(self, address: Address) -> list[CompiledContract]:
        return self._known_contracts.identify(address, self._code_at(address))

    def _code_at(self, address: Address) -> bytes | None:
        def code_of(account: Address) -> bytes:
            code = self._rpc_request("eth_getCode", f"0x{account.hex()}", self._block)
            return bytes.fromhex(code[2:])

        if address not in self._code_by_address:
            try:
                self._code_by_address[address] = resolve_executed_code(address, code_of)
            except DevChainError:  # The block was reverted or pruned.
                self._code_by_address[address] = None
        return self._code_by_address[address]

    def _emitting_code_addresses(self, log: Log) -> set[Address]:
        """Return the addresses of the code that emitted a log."""
        transaction = log["transactionHash"]
        if transaction not in self._traces:
            self._traces[transaction] = []
            if int(log["blockNumber"], 16) >= self._first_traceable_block:
                with contextlib.suppress(DevChainError):  # The block may be gone.
                    call_trace = self._rpc_request(
                        TRACE_METHOD, transaction, CALL_TRACER_WITH_LOGS
                    )
                    self._traces[transaction] = list(walk_frames(call_trace))
        return {
            called_address(frame)
            for frame in self._traces[transaction]
            for emitted in frame.get("logs") or ()
            if all(
                emitted.get(key) == log[key] for key in ("address", "topics", "data")
            )
        }
