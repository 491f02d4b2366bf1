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

from chandlery.common.ethereum.reverts import revert_reason
from chandlery.contract_testing.devchain.frames import (
    called_address,
    frame_that_caused_revert,
)
from chandlery.contract_testing.sources.interfaces import (
    Abi,
    AbiDecoder,
    escape_control_characters,
    format_scalar_value,
    parse_address,
)
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourceMap
from chandlery.node.execution import executor
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import Address, hex_data

# Solidity's `console.log` and Vyper's `print` work by calling the address
# CONSOLE_ADDRESS, which has no code. The values to print are the call's arguments.
# Sources: Hardhat's console.sol (the signatures), vyper builtins/functions.py (Print).

CONSOLE_ADDRESS = hex_data(executor.CONSOLE_ADDRESS)
CONSOLE_LOG_MULTI_ARGUMENT_TYPES = ("uint256", "string", "bool", "address")
CONSOLE_LOG_SINGLE_ARGUMENT_TYPES = (
    "int256",
    "bytes",
    *(f"bytes{size}" for size in range(1, 33)),
)
MAX_CONSOLE_LOG_ARGUMENTS = 4
MAX_CONSOLE_LINE_CHARACTERS = 10_000
"""Maximum length of a line of console output; longer lines are truncated."""
_FORMAT_SPECIFIER_PATTERN = re.compile(r"%(?:[sdixoO%]|(?P<digits>\d{0,2})e)")


def extract_console_log_lines(trace: Mapping[str, Any]) -> Iterator[str]:
    """Yield the console output lines in a callTracer result, in order."""
    for call in trace.get("calls", ()):
        if call.get("to") == CONSOLE_ADDRESS:
            yield format_console_call(bytes.fromhex(call["input"][2:]))[
                :MAX_CONSOLE_LINE_CHARACTERS
            ]
        else:
            yield from extract_console_log_lines(call)


def format_console_call(data: bytes) -> str:
    """Format one console.log call as text, or as hex if its signature is unknown."""
    # Imported late, because eth_abi would take a third of a dev chain's startup time.
    from eth_abi.abi import decode
    from eth_abi.exceptions import DecodingError, ParseError
    from eth_abi.grammar import parse

    types = _console_log_types_by_selector().get(data[:4])
    try:
        if types is None:
            raise DecodingError
        values: Sequence[Any] = decode(types, data[4:])
        if types == ("string", "bytes"):
            tuple_type, encoded = values
            components = getattr(parse(tuple_type), "components", None)
            if components is None:
                raise DecodingError
            values = decode([kind.to_type_str() for kind in components], encoded)
    except DecodingError, ParseError, ValueError, UnicodeDecodeError, OverflowError:
        return "0x" + data.hex()
    return _format_arguments(values)


@cache
def _console_log_types_by_selector() -> dict[bytes, tuple[str, ...]]:
    """Return the argument types of each console.log selector."""
    signatures: list[tuple[str, ...]] = [(), ("string", "bytes"), ("string", "int256")]
    signatures += [(kind,) for kind in CONSOLE_LOG_SINGLE_ARGUMENT_TYPES]
    for count in range(1, MAX_CONSOLE_LOG_ARGUMENTS + 1):
        signatures += product(CONSOLE_LOG_MULTI_ARGUMENT_TYPES, repeat=count)
    names = {"uint256": "uint", "int256": "int"}
    selectors = {}
    for types in signatures:
        for type_names in (types, [names.get(kind, kind) for kind in types]):
            # Older versions of Hardhat's console.sol compute selectors from `uint` and
            # `int` instead of `uint256` and `int256`.
            selectors[keccak256(f"log({','.join(type_names)})".encode())[:4]] = types
    return selectors


def _format_arguments(values: Sequence[Any]) -> str:
    """Join console.log arguments with spaces. If the first argument is a string, its
    placeholders, such as %s, are first filled with the following arguments.
    """
    if len(values) > 1 and isinstance(values[0], str):
        rest = list(values[1:])

        def fill(match: re.Match[str]) -> str:
            if match[0] == "%%":
                return "%"
            return _apply_format_specifier(match, rest.pop(0)) if rest else match[0]

        return " ".join(
            [
                _FORMAT_SPECIFIER_PATTERN.sub(fill, values[0]),
                *map(_format_console_value, rest),
            ]
        )
    return " ".join(map(_format_console_value, values))


def _apply_format_specifier(match: re.Match[str], value: Any) -> str:
    """Format a value as Foundry does: %x is hex, %e scientific, %18e fixed-point."""
    if type(value) is not int:
        return _format_console_value(value)
    if match[0] == "%x":
        return hex(value)
    digits = match["digits"]
    if digits is None:
        return str(value)
    exponent = int(digits) if digits else len(str(abs(value))) - 1
    integer_part, fraction = divmod(abs(value), 10**exponent)
    decimal_text = (
        f"{integer_part}.{fraction:0{exponent}}".rstrip("0").rstrip(".")
        if fraction
        else str(integer_part)
    )
    return f"{'-' if value < 0 else ''}{decimal_text}{'' if digits else f'e{exponent}'}"


def _format_console_value(value: Any) -> str:
    if isinstance(value, bytes):
        return "0x" + value.hex()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return "(" + ", ".join(map(_format_console_value, value)) + ")"
    return str(value)


WEI_PER_ETHER = 10**18
MIN_WEI_SHOWN_AS_ETHER = 10**12
CALL_TYPE_LABELS = {
    "STATICCALL": " static",
    "DELEGATECALL": " delegate",
    "CALLCODE": " callcode",
}
PRECOMPILE_NAMES = (
    "",
    "ecrecover",
    "sha256",
    "ripemd160",
    "identity",
    "modexp",
    "ecadd",
    "ecmul",
    "ecpairing",
    "blake2f",
    "point_evaluation",
    "bls12_g1add",
    "bls12_g1msm",
    "bls12_g2add",
    "bls12_g2msm",
    "bls12_pairing",
    "bls12_map_fp_to_g1",
    "bls12_map_fp2_to_g2",
)
"""The precompiles' names, indexed by address."""

Colorizer = Callable[[str, str], str]
"""A function that colours text. It takes a style name, such as "error", and the text.
"""


class _TreeLine(NamedTuple):
    """A line of the call tree: an event, or a call with its trace."""

    text: str
    call_frame: Mapping[str, Any] | None = None


class ContractsInTrace:
    """Names and interfaces of the contracts in a trace, found by their code."""

    def __init__(
        self,
        sources: ContractRegistry,
        codes: Mapping[Address, bytes],
        published: Mapping[str, Abi],
        identified: Mapping[Address, SourceMap] | None = None,
    ) -> None:
        """Identify contracts by looking up their bytecode in `sources`.

        `codes` maps addresses to bytecode. `published` maps contract names to fallback
        ABIs. The ABIs in `sources` take precedence over them. `identified` has the
        contracts that the caller already knows.
        """
        self._contract_registry = sources
        self.names_by_address: dict[Address, str] = {}
        maps = {
            account: source_map
            for account, code in codes.items()
            if (source_map := sources.source_map_for_code(code))
        }
        maps |= identified or {}
        for address, source_map in maps.items():
            used_names = set(self.names_by_address.values())
            numbered = (f"{source_map.name}#{n}" for n in range(2, len(maps) + 2))
            names = chain([source_map.name], numbered)
            self.names_by_address[address] = next(
                name for name in names if name not in used_names
            )
        self._decoders_by_address = {
            account: AbiDecoder(code_map.abi, self.display_name)
            for account, code_map in maps.items()
        }
        abis = (code_map.abi for code_map in sources.source_maps)
        merged = [item for abi in (*abis, *published.values()) for item in abi]
        self._all_contracts_decoder = AbiDecoder(merged, self.display_name)

    def display_name(self, at: Address) -> str:
        """Return the contract's name, or its checksummed address if it is unknown."""
        return self.names_by_address.get(at) or to_checksum_address(at)

    def abi_decoders_for(self, at: Address | None) -> Iterator[AbiDecoder]:
        """Yield the ABI decoders to try for the contract at the address `at`.

        The contract's own decoder comes first. It is followed by a decoder for the
        merged ABIs of all contracts.
        """
        if at in self._decoders_by_address:
            yield self._decoders_by_address[at]
        yield self._all_contracts_decoder

    def creation_source_map(self, code: bytes) -> SourceMap | None:
        """Return the source map for the creation code `code`, or None if it is unknown.

        `code` may end with constructor arguments.
        """
        return self._contract_registry.creation_source_map(code)


def call_tree_lines(
    trace: Mapping[str, Any],
    contracts: ContractsInTrace,
    paint: Colorizer,
    source_lines: Mapping[int, str] | None = None,
) -> Iterator[str]:
    """Yield the lines of a transaction's call tree.

    `source_lines` maps the `id` of a call in `trace` to the source line to show for it.
    """
    printer = _CallTreePrinter(contracts, paint, source_lines or {})
    yield printer.format_call(trace)
    yield from printer.format_subtree_lines(trace, "")


class _CallTreePrinter:
    def __init__(
        self,
        contracts: ContractsInTrace,
        colorize: Colorizer,
        source_lines: Mapping[int, str],
    ) -> None:
        self._source_lines_by_frame_id = source_lines
        self._contract_resolver = contracts
        self._colorize = colorize

    def format_subtree_lines(
        self, call: Mapping[str, Any], indent: str
    ) -> Iterator[str]:
        """Yield the lines for a call's events and subcalls, recursively."""
        branches = list(self._events_and_subcalls(call))
        for index, branch in enumerate(branches, 1):
            is_last = index == len(branches)
            connector, child_indent = ("└─ ", "   ") if is_last else ("├─ ", "│  ")
            yield self._colorize("tree", indent + connector) + branch.text
            if branch.call_frame is not None:
                yield from self.format_subtree_lines(
                    branch.call_frame, indent + child_indent
                )

    def _events_and_subcalls(self, call: Mapping[str, Any]) -> Iterator[_TreeLine]:
        """Yield a call's events and subcalls in execution order."""
        calls: Sequence[Mapping[str, Any]] = call.get("calls") or ()
        logs = [
            (_subcalls_before_event(log, len(calls)), log)
            for log in call.get("logs") or ()
        ]
        for index in range(len(calls) + 1):
            for position, log in logs:
                if position == index:
                    yield _TreeLine(self._format_event(log, called_address(call)))
            if index < len(calls):
                yield _TreeLine(self.format_call(calls[index]), calls[index])
        if line := self._source_lines_by_frame_id.get(id(call)):
            yield _TreeLine(f"at {escape_control_characters(line)}")

    def format_call(self, call: Mapping[str, Any]) -> str:
        """Format one call on a line: gas, function, value and result."""
        data = _hex_to_bytes(call.get("input"))
        output = _hex_to_bytes(call.get("output"))
        if call.get("to") == CONSOLE_ADDRESS:
            return self._colorize(
                "event",
                f"console.log {escape_control_characters(format_console_call(data))}",
            )
        gas = self._colorize("gas", f"[{_parse_quantity(call.get('gasUsed')):,}]")
        wei = _parse_quantity(call.get("value"))
        value = (
            f" {{{format_wei_amount(wei)}}}"
            if wei and call["type"] != "DELEGATECALL"
            else ""
        )
        if call["type"].startswith("CREATE"):
            description = self._format_creation(call, data)
            result = f"{len(output):,} bytes of code"
        else:
            address = parse_address(call["to"])
            description = self._format_function(call, address, data)
            result = self._format_output(_implementation_address(call), data, output)
        line = f"{gas} {description}{CALL_TYPE_LABELS.get(call['type'], '')}{value}"
        if call.get("error"):
            return f"{line} {self._colorize('error', self.format_failure(call))}"
        return f"{line} → {result}" if result else line

    def format_failure(self, call: Mapping[str, Any]) -> str:
        """Format the reason why a call failed."""
        output = _hex_to_bytes(call.get("output"))
        address = called_address(frame_that_caused_revert(call))
        reason = revert_reason(output) or self._try_abi_decoders(
            address, "error", output
        )
        text = escape_control_characters(str(call["error"]))
        if reason or output:
            text += (
                f": {escape_control_characters(reason or format_scalar_value(output))}"
            )
        return f"✗ {text}"

    def _try_abi_decoders(
        self, address: Address | None, method: str, *data: Any
    ) -> str | None:
        """Try each ABI decoder for the address `address`; return the first decoded
        text.

        `method` names the decoder method to call with `data`. Return None if no decoder
        succeeds.
        """
        for decoder in self._contract_resolver.abi_decoders_for(address):
            decoded: str | None = getattr(decoder, method)(*data)
            if decoded is not None:
                return decoded
        return None

    def _format_creation(self, call: Mapping[str, Any], data: bytes) -> str:
        creation_map = self._contract_resolver.creation_source_map(data)
        address = parse_address(call["to"]) if call.get("to") else None
        name = "contract"
        values = None
        if address in self._contract_resolver.names_by_address:
            # The deployed code matches a known contract.
            name = self._contract_resolver.names_by_address[address]
        if creation_map is not None:
            decoder = AbiDecoder(creation_map.abi, self._contract_resolver.display_name)
            encoded_args = data[len(creation_map.bytecode) :]
            name = creation_map.name
            values = decoder.format_values(decoder.constructor_parameters, encoded_args)
        address_note = (
            f" at {to_checksum_address(address)}"
            if address and not call.get("error")
            else ""
        )
        return (
            f"new {self._colorize('call', f'{name}({values or str()})')}{address_note}"
        )

    def _format_function(
        self, call: Mapping[str, Any], address: Address, data: bytes
    ) -> str:
        if call["type"] == "SELFDESTRUCT":
            beneficiary = self._contract_resolver.display_name(address)
            return f"selfdestruct, balance to {beneficiary}"
        number = int.from_bytes(address, "big")
        if 0 < number < len(PRECOMPILE_NAMES):
            return f"{PRECOMPILE_NAMES[number]}({format_scalar_value(data)})"
        function = self._try_abi_decoders(
            _implementation_address(call), "call", data
        ) or _format_undecoded_calldata(data)
        name = self._contract_resolver.display_name(address)
        return self._colorize("call", f"{name}.{function}" if function else name)

    def _format_output(self, address: Address, data: bytes, output: bytes) -> str:
        decoded = self._try_abi_decoders(address, "answer", data, output)
        if decoded is None:
            return format_scalar_value(output) if output else ""
        return decoded

    def _format_event(self, log: Mapping[str, Any], code_address: Address) -> str:
        topics = [_hex_to_bytes(topic) for topic in log["topics"]]
        data = _hex_to_bytes(log.get("data"))
        decoded = self._try_abi_decoders(code_address, "event", topics, data)
        if decoded is None:
            decoded = f"({', '.join(map(format_scalar_value, [*topics, data]))})"
        return self._colorize("event", f"emit {decoded}")


def _implementation_address(call: Mapping[str, Any]) -> Address:
    """Return the address of the code that handles a call, behind any proxies."""
    for subcall in call.get("calls") or ():
        if subcall["type"] == "DELEGATECALL" and subcall.get("input") == call.get(
            "input"
        ):
            return _implementation_address(subcall)
    return called_address(call)


def format_wei_amount(wei: int) -> str:
    """Format an amount in ether, or in wei if it is very small."""
    if wei < MIN_WEI_SHOWN_AS_ETHER:
        return f"{wei:,} wei"
    whole_ether, rest = divmod(wei, WEI_PER_ETHER)
    return f"{whole_ether:,}.{rest:018}".rstrip("0").rstrip(".") + " ether"


def _format_undecoded_calldata(data: bytes) -> str:
    if not data:
        return ""
    return f"0x{data[:4].hex()}({format_scalar_value(data[4:]) if data[4:] else ''})"


def _subcalls_before_event(log: Mapping[str, Any], default: int) -> int:
    """Return how many subcalls preceded an event, or `default` if not reported."""
    position = log.get("position")
    return default if position is None else _parse_quantity(position)


def _parse_quantity(value: object) -> int:
    return int(value, 16) if isinstance(value, str) else int(str(value or 0))


def _hex_to_bytes(text: str | None) -> bytes:
    return bytes.fromhex((text or "0x")[2:])
