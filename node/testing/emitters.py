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
    frames,
    is_creation,
    origin,
    output_of,
    running_code,
    source_lines,
)
from chandlery.node.devchain.sources.interfaces import Abi, Interface, address_of
from chandlery.node.devchain.sources.project import Project, Sources
from chandlery.node.devchain.sources.source_map import (
    MIN_CODE_BYTES,
    Compiled,
    SourceMap,
)
from chandlery.node.devchain.traces import Contracts, tree_lines
from chandlery.node.primitives.types import Address
from chandlery.node.testing.events import Log
from chandlery.node.testing.reverts import DevChainError

TRACE = "debug_traceTransaction"
WITH_LOGS = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
MAX_TREE_LINES = 200
"""A longer call tree is shown without its middle."""
PUSHES = re.compile(
    b"|".join(re.escape(bytes([0x5F + n])) + b".{%d}" % n for n in range(1, 33)), re.S
)
"""Matches the instructions PUSH1 to PUSH32 with their data."""
DELEGATECALL = 0xF4


def is_interface(made: Compiled) -> bool:
    """Return whether a contract has only an ABI, and no code."""
    return not (made.runtime or made.creation)


@lru_cache(1_000)
def may_delegate(code: bytes) -> bool:
    """Return whether code can run another contract's code, as a proxy does."""
    return DELEGATECALL in PUSHES.sub(b"", code)


class KnownContracts:
    """Identifies the contracts on one chain.

    Each entry includes the contract's code, because a revert can free an address for
    another contract.
    """

    def __init__(self, sources: Sources, project: Callable[[], Project]) -> None:
        self._sources, self._project = sources, project
        self._deployed: dict[Address, tuple[bytes, Compiled]] = {}
        self._wrapped: dict[Address, list[tuple[bytes, Compiled]]] = {}
        self._by_code: dict[bytes, list[Compiled]] = {}
        self._searched = 0
        """The number of loaded contracts with which `_by_code` was filled."""

    def add_deployed(self, at: Address, code: bytes, made: Compiled) -> None:
        """Record that the test has deployed `made` at an address."""
        self._deployed[at] = code, made
        self._wrapped.pop(at, None)

    def add_wrapped(self, at: Address, code: bytes, made: Compiled) -> None:
        """Record that the test uses an address through the ABI of `made`."""
        others = (each for each in self._wrapped.get(at, ()) if each[1] is not made)
        self._wrapped[at] = [(code, made), *others]

    def identify(self, at: Address, code: bytes | None) -> list[Compiled]:
        """Return the contracts that the code at an address may have been compiled from.

        `code` is None if it can no longer be read.
        """
        if (known := self._deployed.get(at)) and code in (None, known[0]):
            return [known[1]]
        if not code:
            return []
        loaded = self._sources.contracts
        if self._searched != len(loaded):
            self._by_code, self._searched = {}, len(loaded)
        if code not in self._by_code:
            found = _running(code, loaded) or _running(code, self.all())
            self._by_code[code] = found
        return self._by_code[code]

    def wrappers(self, at: Address, code: bytes | None) -> list[Compiled]:
        """Return the ABIs through which the test uses an address, newest first."""
        wrapped = self._wrapped.get(at, ())
        return [made for then, made in wrapped if code in (None, then)]

    def all(self) -> Iterator[Compiled]:
        """Yield the loaded contracts, and then all others of the project."""
        yield from self._sources.contracts
        yield from self._project().contracts()

    def interfaces(self) -> list[Compiled]:
        """Return the loaded contracts that have no code."""
        return list(filter(is_interface, self._sources.contracts))

    def raisers(self, failed: FailedCall) -> list[Compiled]:
        """Return the contracts that may have produced a failure's revert data."""
        frame = origin(failed.calls)
        if is_creation(frame):
            code = bytes.fromhex(frame["input"][2:])
            return [made for made in self.all() if _creates(made, code)]
        at = called_address(frame)
        code = failed.codes.get(at, b"")
        return self.identify(at, code) or self.wrappers(at, code)[:1]

    def call_tree(self, failed: FailedCall) -> Callable[[], str]:
        """Return a function that formats the call tree of a failure.

        The contracts are identified now, because the chain may be reverted before a
        report needs the tree.
        """
        found = {
            at: self.identify(at, code) or self.wrappers(at, code)
            for at, code in failed.codes.items()
        }

        def format_tree() -> str:
            maps = {at: made[0].map for at, made in found.items() if made}

            def map_of(frame: Frame) -> SourceMap | None:
                if is_creation(frame):
                    return self._sources.creating(bytes.fromhex(frame["input"][2:]))
                known = maps.get(at := called_address(frame))
                return known if known and known.is_of(failed.codes[at]) else None

            contracts = Contracts(self._sources, failed.codes, {}, maps)
            lines = source_lines(failed, map_of)
            tree = tree_lines(failed.calls, contracts, lambda _, text: text, lines)
            return "\n".join(_shortened(list(tree)))

        return format_tree


def _running(code: bytes, contracts: Iterable[Compiled]) -> list[Compiled]:
    """Return the contracts whose deployed code is `code`."""
    candidates, digits = list(contracts), code.hex()
    found = [made for made in candidates if made.runs(code)]
    longest = max((len(made.runtime) for made in found), default=0)
    # An artifact without runtime code still contains it within its creation code.
    return [made for made in found if len(made.runtime) == longest] or [
        made
        for made in candidates
        if not made.runtime and len(code) >= MIN_CODE_BYTES and digits in made.creation
    ]


def _creates(made: Compiled, code: bytes) -> bool:
    return bool(made.creation) and (
        code.hex().startswith(made.creation) or made.is_made_by(code)
    )


def _shortened(lines: Sequence[str]) -> Sequence[str]:
    if len(lines) <= MAX_TREE_LINES:
        return lines
    half, hidden = MAX_TREE_LINES // 2, len(lines) - MAX_TREE_LINES
    return [*lines[:half], f"... {hidden:,} more lines ...", *lines[-half:]]


def error_decoder(contracts: Iterable[Compiled], output: bytes) -> Interface | None:
    """Return a decoder for a custom error that `contracts` declare, or else None.

    If they disagree on the names of its parameters, the parameters have no names.
    """
    items = (at for made in contracts for at in made.abi if at.get("type") == "error")
    decoders = ((item, Interface([item])) for item in items)
    found = {entry: item for item, at in decoders if (entry := at.error_entry(output))}
    item = next(iter(found.values()), None)
    if item is not None and len(found) > 1:
        item = {**item, "inputs": [{**at, "name": ""} for at in item["inputs"]]}
    return None if item is None else Interface([item])


def failing_line_of(failed: FailedCall, made: Compiled) -> str | None:
    """Return the source line at which a failure began in the contract `made`."""
    frame = origin(failed.calls)
    known = made.map.creation if is_creation(frame) else made.map
    if known and not is_creation(frame):
        known = known if known.is_of(failed.codes[called_address(frame)]) else None
    lines = source_lines(failed, lambda each: known if each is frame else None)
    return lines.get(id(frame))


def raising_address(failed: FailedCall) -> str | None:
    """Return the address in whose name a failure began: a proxy, not its code."""
    frame = origin(failed.calls)
    return frame.get("from" if frame["type"] == "DELEGATECALL" else "to")


def is_custom_error(failed: FailedCall, builtin: tuple[bytes, ...]) -> bool:
    """Return whether a failure has revert data with a selector not in `builtin`."""
    output = output_of(failed.calls)
    return bool(output) and not output.startswith(builtin)


class LogEmitters:
    """Finds the ABIs for the logs of one contract or one transaction."""

    def __init__(
        self,
        known: KnownContracts,
        request: Callable[..., Any],
        own: tuple[Address, Compiled],
        block: str | Mapping[str, str],
        first_traceable: int,
    ) -> None:
        """`own` is the address and the ABI of the contract that the test has used.

        Code is read at `block`. Blocks below `first_traceable` are not traced.
        """
        self._known, self._request, self._block = known, request, block
        self._address, self._own = own
        self._first_traceable = first_traceable
        self._codes: dict[Address, bytes | None] = {}
        self._traces: dict[str, list[Frame]] = {}

    def candidates(self, log: Log) -> Iterator[Sequence[Abi]]:
        """Yield groups of equally likely ABIs for a log, the most reliable first."""
        at = address_of(log["address"])
        own = [self._own.abi] if at == self._address else []
        # The user has chosen an interface for its names, whatever code is behind it.
        if is_interface(self._own):
            yield own
        code = self._code(at)
        if code and may_delegate(code):
            delegates = (self._identify(each) for each in self._delegates(log) - {at})
            yield [made.abi for made in chain.from_iterable(delegates)]
        yield own
        yield [made.abi for made in self._identify(at)]
        yield from ([made.abi] for made in self._known.wrappers(at, code))

    def interfaces(self) -> Sequence[Abi]:
        """Return the ABIs that describe no particular contract, such as IERC20."""
        return [made.abi for made in self._known.interfaces()]

    def others(self) -> Iterator[Abi]:
        """Yield the ABIs of all known contracts."""
        return (made.abi for made in self._known.all())

    def is_proxy(self) -> bool:
        """Return whether the test's contract may emit the events of other code."""
        return may_delegate(self._code(self._address) or b"")

    def _identify(self, at: Address) -> list[Compiled]:
        return self._known.identify(at, self._code(at))

    def _code(self, at: Address) -> bytes | None:
        def code_of(account: Address) -> bytes:
            code = self._request("eth_getCode", f"0x{account.hex()}", self._block)
            return bytes.fromhex(code[2:])

        if at not in self._codes:
            try:
                self._codes[at] = running_code(at, code_of)
            except DevChainError:  # The block was reverted or pruned.
                self._codes[at] = None
        return self._codes[at]

    def _delegates(self, log: Log) -> set[Address]:
        """Return the addresses of the code that emitted a log."""
        transaction = log["transactionHash"]
        if transaction not in self._traces:
            self._traces[transaction] = []
            if int(log["blockNumber"], 16) >= self._first_traceable:
                with contextlib.suppress(DevChainError):  # The block may be gone.
                    ran = self._request(TRACE, transaction, WITH_LOGS)
                    self._traces[transaction] = list(frames(ran))
        return {
            called_address(frame)
            for frame in self._traces[transaction]
            for emitted in frame.get("logs") or ()
            if all(
                emitted.get(key) == log[key] for key in ("address", "topics", "data")
            )
        }
