"""Formats transaction traces as text: the call tree and contracts' console output.

    [64,310] Shop.buy(candle=3, amount=2) {1.5 ether} -> 7
    |- [2,300] Oracle.price() static -> 5
    '- emit Bought(buyer=0xf39F..., number=7)

Both come from the result of geth's callTracer. Calls are decoded with the contracts'
ABIs; without an ABI, data appears as hex.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain, product
from typing import Any, NamedTuple

from chandlery.node.devchain.frames import called_address, origin
from chandlery.node.devchain.sources.interfaces import (
    Abi,
    Interface,
    address_of,
    printable,
    shown,
)
from chandlery.node.devchain.sources.project import Sources
from chandlery.node.devchain.sources.source_map import SourceMap
from chandlery.node.execution.calls import revert_reason
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import Address

# Solidity's `console.log` and Vyper's `print` work by calling the address CONSOLE,
# which has no code. The values to print are the call's arguments. Sources: Hardhat's
# console.sol (the signatures), vyper builtins/functions.py (Print).

CONSOLE = "0x000000000000000000636f6e736f6c652e6c6f67"
NAME = b"console.log"
"""The console.log address is this ASCII text, padded with zeros. The bytecode of any
contract that prints therefore contains these bytes.
"""
PRINTABLE = ("uint256", "string", "bool", "address")
SINGLE = ("int256", "bytes", *(f"bytes{size}" for size in range(1, 33)))
MAX_LOG_ARGUMENTS = 4
MAX_CHARACTERS = 10_000
"""Maximum length of a line of console output; longer lines are truncated."""
_PLACE = re.compile(r"%(?:[sdixoO%]|(?P<digits>\d{0,2})e)")


def printed(trace: Mapping[str, Any]) -> Iterator[str]:
    """Yield the console output lines in a callTracer result, in order."""
    for call in trace.get("calls", ()):
        if call.get("to") == CONSOLE:
            yield line_of(bytes.fromhex(call["input"][2:]))[:MAX_CHARACTERS]
        else:
            yield from printed(call)


def line_of(data: bytes) -> str:
    """Format one console.log call as text, or as hex if its signature is unknown."""
    # Imported late, because eth_abi would take a third of a dev chain's startup time.
    from eth_abi.abi import decode
    from eth_abi.exceptions import DecodingError, ParseError
    from eth_abi.grammar import parse

    types = _signatures().get(data[:4])
    try:
        if types is None:
            raise DecodingError
        values: Sequence[Any] = decode(types, data[4:])
        if types == ("string", "bytes"):
            kinds, encoded = values
            inner = parse(kinds).components
            values = decode([kind.to_type_str() for kind in inner], encoded)
    except (DecodingError, ParseError, ValueError, UnicodeDecodeError, OverflowError):
        return "0x" + data.hex()
    return _formatted(values)


@cache
def _signatures() -> dict[bytes, tuple[str, ...]]:
    """Return the argument types of each console.log selector."""
    known: list[tuple[str, ...]] = [(), ("string", "bytes"), ("string", "int256")]
    known += [(kind,) for kind in SINGLE]
    for count in range(1, MAX_LOG_ARGUMENTS + 1):
        known += product(PRINTABLE, repeat=count)
    names = {"uint256": "uint", "int256": "int"}
    selectors = {}
    for types in known:
        for spelt in (types, [names.get(kind, kind) for kind in types]):
            # Older versions of Hardhat's console.sol compute selectors from `uint` and
            # `int` instead of `uint256` and `int256`.
            selectors[keccak256(f"log({','.join(spelt)})".encode())[:4]] = types
    return selectors


def _formatted(values: Sequence[Any]) -> str:
    """Join console.log arguments with spaces. If the first argument is a string, its
    placeholders, such as %s, are first filled with the following arguments.
    """
    if len(values) > 1 and isinstance(values[0], str):
        rest = list(values[1:])

        def fill(place: re.Match[str]) -> str:
            if place[0] == "%%":
                return "%"
            return _filled(place, rest.pop(0)) if rest else place[0]

        return " ".join([_PLACE.sub(fill, values[0]), *map(_text, rest)])
    return " ".join(map(_text, values))


def _filled(place: re.Match[str], value: Any) -> str:
    """Format a value as Foundry does: %x is hex, %e scientific, %18e fixed-point."""
    if type(value) is not int:
        return _text(value)
    if place[0] == "%x":
        return hex(value)
    digits = place["digits"]
    if digits is None:
        return str(value)
    size = int(digits) if digits else len(str(abs(value))) - 1
    whole, part = divmod(abs(value), 10**size)
    shown = f"{whole}.{part:0{size}}".rstrip("0").rstrip(".") if part else str(whole)
    return f"{'-' * (value < 0)}{shown}{'' if digits else f'e{size}'}"


def _text(value: Any) -> str:
    if isinstance(value, bytes):
        return "0x" + value.hex()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return "(" + ", ".join(map(_text, value)) + ")"
    return str(value)


ETHER = 10**18
SMALLEST_SHOWN_AS_ETHER = 10**12
KINDS = {"STATICCALL": " static", "DELEGATECALL": " delegate", "CALLCODE": " callcode"}
PRECOMPILES = (
    *("", "ecrecover", "sha256", "ripemd160", "identity", "modexp", "ecadd", "ecmul"),
    *("ecpairing", "blake2f", "point_evaluation", "bls12_g1add", "bls12_g1msm"),
    *("bls12_g2add", "bls12_g2msm", "bls12_pairing", "bls12_map_fp_to_g1"),
    "bls12_map_fp2_to_g2",
)
"""The precompiles' names, indexed by address."""

Paint = Callable[[str, str], str]
"""A function that colours text. It takes a style name, such as "error", and the text.
"""


class _Branch(NamedTuple):
    """A line of the call tree: an event, or a call with its trace."""

    line: str
    calls: Mapping[str, Any] | None = None


class Contracts:
    """Names and interfaces of the contracts in a trace, found by their code."""

    def __init__(
        self,
        sources: Sources,
        codes: Mapping[Address, bytes],
        published: Mapping[str, Abi],
        identified: Mapping[Address, SourceMap] | None = None,
    ) -> None:
        """Identify contracts by looking up their bytecode in `sources`.

        `codes` maps addresses to bytecode. `published` maps contract names to fallback
        ABIs. The ABIs in `sources` take precedence over them. `identified` has the
        contracts that the caller already knows.
        """
        self._sources = sources
        self.names: dict[Address, str] = {}
        maps = {at: found for at, code in codes.items() if (found := sources.of(code))}
        maps |= identified or {}
        for at, found in maps.items():
            taken = set(self.names.values())
            numbered = (f"{found.name}#{n}" for n in range(2, len(maps) + 2))
            names = chain([found.name], numbered)
            self.names[at] = next(name for name in names if name not in taken)
        self._own = {at: Interface(found.abi, self.name) for at, found in maps.items()}
        known = (found.abi for found in sources.maps)
        merged = [item for abi in (*known, *published.values()) for item in abi]
        self._all = Interface(merged, self.name)

    def name(self, at: Address) -> str:
        """Return the contract's name, or its checksummed address if it is unknown."""
        return self.names.get(at) or to_checksum_address(at)

    def interfaces(self, at: Address | None) -> Iterator[Interface]:
        """Yield the ABI decoders to try for the contract at the address `at`.

        The contract's own decoder comes first. It is followed by a decoder for the
        merged ABIs of all contracts.
        """
        if at in self._own:
            yield self._own[at]
        yield self._all

    def creating(self, code: bytes) -> SourceMap | None:
        """Return the source map for the creation code `code`, or None if it is unknown.

        `code` may end with constructor arguments.
        """
        return self._sources.creating(code)


def tree_lines(
    trace: Mapping[str, Any],
    contracts: Contracts,
    paint: Paint,
    source_lines: Mapping[int, str] | None = None,
) -> Iterator[str]:
    """Yield the lines of a transaction's call tree.

    `source_lines` maps the `id` of a call in `trace` to the source line to show for it.
    """
    printer = _Printer(contracts, paint, source_lines or {})
    yield printer.call(trace)
    yield from printer.below(trace, "")


class _Printer:
    def __init__(
        self, contracts: Contracts, paint: Paint, source_lines: Mapping[int, str]
    ) -> None:
        self._source_lines = source_lines
        self._contracts = contracts
        self._paint = paint

    def below(self, call: Mapping[str, Any], indent: str) -> Iterator[str]:
        """Yield the lines for a call's events and subcalls, recursively."""
        branches = list(self._branches(call))
        for at, branch in enumerate(branches, 1):
            is_last = at == len(branches)
            lead, rest = ("└─ ", "   ") if is_last else ("├─ ", "│  ")
            yield self._paint("tree", indent + lead) + branch.line
            if branch.calls is not None:
                yield from self.below(branch.calls, indent + rest)

    def _branches(self, call: Mapping[str, Any]) -> Iterator[_Branch]:
        """Yield a call's events and subcalls in execution order."""
        calls: Sequence[Mapping[str, Any]] = call.get("calls") or ()
        logs = [(_position(log, len(calls)), log) for log in call.get("logs") or ()]
        for at in range(len(calls) + 1):
            for position, log in logs:
                if position == at:
                    yield _Branch(self._event(log, called_address(call)))
            if at < len(calls):
                yield _Branch(self.call(calls[at]), calls[at])
        if line := self._source_lines.get(id(call)):
            yield _Branch(f"at {printable(line)}")

    def call(self, call: Mapping[str, Any]) -> str:
        """Format one call on a line: gas, function, value and result."""
        data, output = _bytes(call.get("input")), _bytes(call.get("output"))
        if call.get("to") == CONSOLE:
            return self._paint("event", f"console.log {printable(line_of(data))}")
        gas = self._paint("gas", f"[{_number(call.get('gasUsed')):,}]")
        wei = _number(call.get("value"))
        value = f" {{{amount(wei)}}}" if wei and call["type"] != "DELEGATECALL" else ""
        if call["type"].startswith("CREATE"):
            what, result = self._creation(call, data), f"{len(output):,} bytes of code"
        else:
            at = address_of(call["to"])
            what, result = (
                self._function(call, at, data),
                self._answer(_implementation(call), data, output),
            )
        line = f"{gas} {what}{KINDS.get(call['type'], '')}{value}"
        if call.get("error"):
            return f"{line} {self._paint('error', self.failure(call))}"
        return f"{line} → {result}" if result else line

    def failure(self, call: Mapping[str, Any]) -> str:
        """Format the reason why a call failed."""
        output = _bytes(call.get("output"))
        at = called_address(origin(call))
        reason = revert_reason(output) or self._first(at, "error", output)
        text = printable(str(call["error"]))
        if reason or output:
            text += f": {printable(reason or shown(output))}"
        return f"✗ {text}"

    def _first(self, at: Address | None, method: str, *data: Any) -> str | None:
        """Try each ABI decoder for the address `at`; return the first decoded text.

        `method` names the decoder method to call with `data`. Return None if no decoder
        succeeds.
        """
        for interface in self._contracts.interfaces(at):
            found: str | None = getattr(interface, method)(*data)
            if found is not None:
                return found
        return None

    def _creation(self, call: Mapping[str, Any], data: bytes) -> str:
        known = self._contracts.creating(data)
        at = address_of(call["to"]) if call.get("to") else None
        name, values = "contract", None
        if at in self._contracts.names:  # The deployed code matches a known contract.
            name = self._contracts.names[at]
        if known is not None:
            interface = Interface(known.abi, self._contracts.name)
            rest = data[len(known.runtime) :]
            name, values = known.name, interface.values(interface.constructor, rest)
        place = f" at {to_checksum_address(at)}" if at and not call.get("error") else ""
        return f"new {self._paint('call', f'{name}({values or str()})')}{place}"

    def _function(self, call: Mapping[str, Any], at: Address, data: bytes) -> str:
        if call["type"] == "SELFDESTRUCT":
            return f"selfdestruct, balance to {self._contracts.name(at)}"
        number = int.from_bytes(at, "big")
        if 0 < number < len(PRECOMPILES):
            return f"{PRECOMPILES[number]}({shown(data)})"
        function = self._first(_implementation(call), "call", data) or _undecoded(data)
        name = self._contracts.name(at)
        return self._paint("call", f"{name}.{function}" if function else name)

    def _answer(self, at: Address, data: bytes, output: bytes) -> str:
        found = self._first(at, "answer", data, output)
        if found is None:
            return shown(output) if output else ""
        return found

    def _event(self, log: Mapping[str, Any], code_at: Address) -> str:
        topics = [_bytes(topic) for topic in log["topics"]]
        data = _bytes(log.get("data"))
        found = self._first(code_at, "event", topics, data)
        if found is None:
            found = f"({', '.join(map(shown, [*topics, data]))})"
        return self._paint("event", f"emit {found}")


def _implementation(call: Mapping[str, Any]) -> Address:
    """Return the address of the code that handles a call, behind any proxies."""
    for inner in call.get("calls") or ():
        if inner["type"] == "DELEGATECALL" and inner.get("input") == call.get("input"):
            return _implementation(inner)
    return called_address(call)


def amount(wei: int) -> str:
    """Format an amount in ether, or in wei if it is very small."""
    if wei < SMALLEST_SHOWN_AS_ETHER:
        return f"{wei:,} wei"
    whole, rest = divmod(wei, ETHER)
    return f"{whole:,}.{rest:018}".rstrip("0").rstrip(".") + " ether"


def _undecoded(data: bytes) -> str:
    if not data:
        return ""
    return f"0x{data[:4].hex()}({shown(data[4:]) if data[4:] else ''})"


def _position(log: Mapping[str, Any], default: int) -> int:
    """Return how many subcalls preceded an event, or `default` if not reported."""
    found = log.get("position")
    return default if found is None else _number(found)


def _number(value: object) -> int:
    return int(value, 16) if isinstance(value, str) else int(str(value or 0))


def _bytes(text: str | None) -> bytes:
    return bytes.fromhex((text or "0x")[2:])
