"""Decodes calls, return values, events and errors with the ABI of a contract.

    interface = AbiDecoder(abi)
    interface.call(data)  # "buy(candle=3, amount=2)"

Decoded strings are untrusted, so terminal control characters in them are escaped.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from chandlery.contract_testing.sources import flat_abi
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import Address

SELECTOR_BYTES = 4
WORD_BYTES = flat_abi.WORD_BYTES
MAX_BYTES_SHOWN_PER_VALUE = 64
MAX_STRING_CHARACTERS_SHOWN = 200

Abi = Sequence[Mapping[str, Any]]
AddressNameLookup = Callable[[Address], str]
"""A function that returns the display name of an address."""


class AbiParameter(NamedTuple):
    """An ABI parameter: its canonical type, its name and any tuple components."""

    canonical_type: str
    name: str
    components: tuple[AbiParameter, ...]
    is_indexed: bool = False


class AbiEntry(NamedTuple):
    """A function, event or error."""

    name: str
    inputs: tuple[AbiParameter, ...]
    outputs: tuple[AbiParameter, ...]

    @classmethod
    def from_json(cls, item: Mapping[str, Any]) -> AbiEntry:
        """Parse one item of a JSON ABI."""
        inputs, outputs = (
            _parse_parameters(item.get(key) or ()) for key in ("inputs", "outputs")
        )
        return cls(str(item.get("name", "")), inputs, outputs)

    @property
    def signature(self) -> str:
        """The canonical signature, whose hash gives the selector or the event topic."""
        return f"{self.name}({','.join(param.canonical_type for param in self.inputs)})"


class AbiDecoder:
    """A decoder for one or more merged ABIs. If several ABI entries have the same
    selector, the first entry is used.
    """

    def __init__(self, abi: Abi, name: AddressNameLookup = to_checksum_address) -> None:
        self._look_up_address_name = name
        self.constructor_parameters: tuple[AbiParameter, ...] = ()
        self.functions: dict[bytes, AbiEntry] = {}
        self._errors: dict[bytes, AbiEntry] = {}
        self._events: dict[tuple[bytes, int], AbiEntry] = {}
        for item in abi:
            self._add_abi_entry(item)

    def _add_abi_entry(self, item: Mapping[str, Any]) -> None:
        kind = item.get("type", "function")
        inputs = _parse_parameters(item.get("inputs", ()))
        if kind == "constructor":
            self.constructor_parameters = inputs
            return
        if kind not in ("function", "event", "error"):
            return
        entry = AbiEntry.from_json(item)
        digest = keccak256(entry.signature.encode())
        if kind == "event":
            topic_count = sum(param.is_indexed for param in inputs)
            self._events.setdefault((digest, topic_count), entry)
        else:
            table = self.functions if kind == "function" else self._errors
            table.setdefault(digest[:SELECTOR_BYTES], entry)

    def call(self, data: bytes) -> str | None:
        """Format call data as a function with its arguments; None if it is unknown."""
        entry = self.functions.get(data[:SELECTOR_BYTES])
        return self._format_name_and_arguments(entry, data[SELECTOR_BYTES:])

    def answer(self, data: bytes, output: bytes) -> str | None:
        """Format `output`, the return data of the call whose call data is `data`.

        Return None if the called function is unknown.
        """
        entry = self.functions.get(data[:SELECTOR_BYTES])
        return None if entry is None else self.format_values(entry.outputs, output)

    def error(self, output: bytes) -> str | None:
        """Format a custom error with its arguments; None if it is unknown."""
        entry = self._errors.get(output[:SELECTOR_BYTES])
        return self._format_name_and_arguments(entry, output[SELECTOR_BYTES:])

    def find_error_definition(self, output: bytes) -> AbiEntry | None:
        """Return the custom error whose selector `output` starts with, if any."""
        return self._errors.get(output[:SELECTOR_BYTES])

    def decode_error(self, output: bytes) -> tuple[str, Sequence[Any]] | None:
        """Return a custom error's name and arguments, or None if it is unknown."""
        entry = self._errors.get(output[:SELECTOR_BYTES])
        decoded = (
            _try_decode_abi_values(entry.inputs, output[SELECTOR_BYTES:])
            if entry
            else None
        )
        return None if entry is None or decoded is None else (entry.name, decoded)

    def event(self, topics: Sequence[bytes], data: bytes) -> str | None:
        """Format an event with its arguments; None if it is unknown."""
        entry = self._events.get((topics[0], len(topics) - 1)) if topics else None
        if entry is None:
            return None
        unindexed = [param for param in entry.inputs if not param.is_indexed]
        decoded = _try_decode_abi_values(unindexed, data)
        indexed_topics = iter(topics[1:])
        if decoded is None:
            return None
        data_values = iter(decoded)
        arguments = [
            self._format_indexed_argument(param, next(indexed_topics))
            if param.is_indexed
            else self._format_decoded_value(param, next(data_values))
            for param in entry.inputs
        ]
        return f"{entry.name}({_join_named_values(entry.inputs, arguments)})"

    def format_values(self, kinds: Sequence[AbiParameter], data: bytes) -> str | None:
        """Format ABI-encoded values with their names; None if they do not decode."""
        decoded = _try_decode_abi_values(kinds, data)
        if decoded is None:
            return None
        texts = [
            self._format_decoded_value(param, item)
            for param, item in zip(kinds, decoded, strict=True)
        ]
        return _join_named_values(kinds, texts)

    def _format_name_and_arguments(
        self, entry: AbiEntry | None, data: bytes
    ) -> str | None:
        values = None if entry is None else self.format_values(entry.inputs, data)
        return None if entry is None or values is None else f"{entry.name}({values})"

    def _format_indexed_argument(self, param: AbiParameter, word: bytes) -> str:
        """Format an indexed event argument. Strings, bytes, arrays and structs appear
        as a hash, because the log stores only their hash.
        """
        is_hashed = (
            param.canonical_type in ("string", "bytes")
            or param.canonical_type[-1] in ")]"
        )
        decoded = None if is_hashed else _try_decode_abi_values([param], word)
        return (
            f"0x{word.hex()}"
            if decoded is None
            else self._format_decoded_value(param, decoded[0])
        )

    def _format_decoded_value(self, param: AbiParameter, item: Any) -> str:
        if param.canonical_type.endswith("]"):
            inner = param._replace(
                canonical_type=param.canonical_type[: param.canonical_type.rindex("[")]
            )
            elements = (self._format_decoded_value(inner, element) for element in item)
            return f"[{', '.join(elements)}]"
        if param.components:
            pairs = zip(param.components, item, strict=True)
            members = [self._format_decoded_value(*pair) for pair in pairs]
            return f"({_join_named_values(param.components, members)})"
        if param.canonical_type == "address":
            return self._look_up_address_name(parse_address(item))
        return format_scalar_value(item)


def format_scalar_value(item: object) -> str:
    """Format a number, boolean, string or bytes value on one short line."""
    if isinstance(item, bytes):
        if len(item) <= MAX_BYTES_SHOWN_PER_VALUE:
            return f"0x{item.hex()}"
        return f"0x{item[:MAX_BYTES_SHOWN_PER_VALUE].hex()}... ({len(item):,} bytes)"
    if isinstance(item, bool):
        return str(item).lower()
    if isinstance(item, str):
        ellipsis = "..." if len(item) > MAX_STRING_CHARACTERS_SHOWN else ""
        shown = escape_control_characters(item[:MAX_STRING_CHARACTERS_SHOWN])
        return f'"{shown}{ellipsis}"'
    return str(item)


def escape_control_characters(text: str) -> str:
    """Escape the terminal control and text direction characters in untrusted text."""
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode()
        for char in text
    )


def parse_address(text: str) -> Address:
    """Parse a hex address from a node's response."""
    return Address(bytes.fromhex(text.removeprefix("0x")))


def _parse_parameters(items: Iterable[Mapping[str, Any]]) -> tuple[AbiParameter, ...]:
    return tuple(map(_parse_parameter, items))


def _parse_parameter(item: Mapping[str, Any]) -> AbiParameter:
    kind = str(item["type"])
    components = _parse_parameters(item.get("components", ()))
    if kind.startswith("tuple"):
        member_types = ",".join(member.canonical_type for member in components)
        kind = f"({member_types}){kind[len('tuple') :]}"
    return AbiParameter(
        kind, str(item.get("name", "")), components, bool(item.get("indexed"))
    )


def _try_decode_abi_values(
    params: Sequence[AbiParameter], data: bytes
) -> Sequence[Any] | None:
    kinds = [param.canonical_type for param in params]
    if "string" not in kinds and (values := flat_abi.decode(kinds, data)) is not None:
        pairs = zip(kinds, values, strict=True)
        return [f"0x{v.hex()}" if kind == "address" else v for kind, v in pairs]
    from eth_abi.abi import decode  # eth_abi is slow to import.
    from eth_abi.exceptions import DecodingError, ParseError

    try:
        return decode(kinds, data)
    except DecodingError, ParseError, ValueError, OverflowError:
        return None


def _join_named_values(params: Sequence[AbiParameter], texts: Sequence[str]) -> str:
    pairs = zip(params, texts, strict=True)
    return ", ".join(
        f"{param.name}={text}" if param.name else text for param, text in pairs
    )
