"""Finds a workload's contracts, and encodes and decodes their calls and events.

    artifact = find_artifact("Token", folder)
    token = Contract(address, artifact.abi, artifact.name)
    call = token.balanceOf(account)
    balance = call.decode(result)

Nothing here talks to a node. Names, arguments and results follow the pytest plugin,
whose compiler lookup and ABI code this module uses.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.common.documents import did_you_mean_hint, parse_json, read_json
from chandlery.common.ethereum import reverts
from chandlery.common.ethereum.keccak import keccak256
from chandlery.contract_testing.sources.folders import project_root
from chandlery.contract_testing.sources.interfaces import (
    AbiDecoder,
    AbiEntry,
    escape_control_characters,
    format_scalar_value,
)
from chandlery.contract_testing.sources.project import (
    ContractNotFound,
    SmartContractProject,
)
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError
from chandlery.contract_testing.testing import abi as codec
from chandlery.contract_testing.testing.calls import bind_arguments
from chandlery.contract_testing.testing.events import decode_declared_event

Abi = list[Mapping[str, Any]]
AbiWordEncoder = Callable[[Any], bytes | None]
"""Encodes an argument as one word, or returns None if the general encoder is needed."""
DEFAULT_CONSTRUCTOR_ABI = {"type": "constructor", "inputs": []}
IDEMPOTENCY_KEY_HEX_LENGTH = 66  # "0x" and 64 hex digits
CACHED_ADDRESSES_MAX = 100_000


@dataclass(frozen=True, slots=True)
class ContractArtifact:
    """A compiled contract. `creation_code` is its creation code in hex."""

    name: str
    abi: Abi = field(repr=False)
    creation_code: str = field(repr=False)

    def encode_deployment(self, *arguments: Any, **keywords: Any) -> bytes:
        """Return the data of the transaction that deploys the contract. Raises
        BenchError if it has no deployable code, and TypeError for wrong arguments.
        """
        if not self.creation_code:
            raise BenchError(
                f"{self.name} is an interface or abstract, so it has no code to deploy"
            )
        if "__" in self.creation_code:
            raise BenchError(
                f"{self.name} needs linked libraries: deploy it with your build tool, "
                "and use chain.contract(address, abi)"
            )
        constructors = [item for item in self.abi if item.get("type") == "constructor"]
        overloads = constructors[:1] or [DEFAULT_CONSTRUCTOR_ABI]
        _, encoded = _bind_arguments(self.name, overloads, arguments, keywords)
        return bytes.fromhex(self.creation_code) + encoded


def find_artifact(name: str, folder: Path) -> ContractArtifact:
    """Return a contract by its name or path, and compile it if necessary. `folder` is
    searched first, and then the project that contains it. Raises BenchError.
    """
    try:
        artifact = _find_contract_in_project(str(name), folder.absolute())
    except SourcesError as error:
        raise BenchError(str(error)) from None
    return ContractArtifact(
        artifact.name, list(artifact.abi), artifact.creation_code_hex
    )


def _find_contract_in_project(name: str, folder: Path) -> CompiledContract:
    root = project_root(folder)
    path = name.partition(":")[0]
    if not (folder / path).is_file() and (root / path).is_file():
        return SmartContractProject(root).find_contract(name)
    try:
        return SmartContractProject(folder).find_contract(name)
    except ContractNotFound:
        if root == folder:
            raise
    return SmartContractProject(root).find_contract(name)


def read_abi(abi: Sequence[Any] | str | Path, folder: Path) -> Abi:
    """Return an ABI that is given as a list, as JSON text, as a JSON file or by a
    contract's name. Raises BenchError.
    """
    document: Any = abi
    if isinstance(abi, str) and abi.lstrip().startswith(("[", "{")):
        with read_errors_as_bench_errors():
            document = parse_json(abi, "the ABI")
    elif isinstance(abi, str | Path):
        document = None
        file = folder / abi
        if file.suffix in (".json", ".abi") and file.is_file():
            with read_errors_as_bench_errors():
                document = read_json(file)
        if not isinstance(document, list) and "abi" not in (document or ()):
            return find_artifact(str(abi), folder).abi
    entries = document.get("abi") if isinstance(document, Mapping) else document
    problem = "an ABI is a list of JSON objects, as solc and Vyper write it"
    if not isinstance(entries, list | tuple):
        raise BenchError(problem)
    try:
        AbiDecoder(entries)
    except AttributeError, LookupError, TypeError:
        raise BenchError(problem) from None
    return list(entries)


@dataclass(slots=True)
class ContractCall:
    """A call of a contract function, ready to be sent."""

    to: bytes
    """The contract's address."""
    data: bytes
    """The calldata: the function's selector and its encoded arguments."""
    name: str
    """The function's name."""
    abi: Abi = field(repr=False)
    """The contract's ABI, which decodes custom errors."""
    entry: AbiEntry = field(repr=False)
    """The function's entry in the ABI."""

    def decode(self, result: bytes) -> Any:
        """Return the function's result: None, one value, or a tuple with named fields.
        Raises ValueError if the data does not fit the ABI.
        """
        outputs = self.entry.outputs
        if (
            len(outputs) == 1
            and outputs[0].canonical_type == "uint256"
            and len(result) == 32
        ):
            return int.from_bytes(result)
        try:
            values = codec.decode(outputs, result)
        except ValueError as error:
            cause = error if result else f"is the contract at 0x{self.to.hex()}?"
            raise ValueError(
                f"{self.name} returned {len(result)} bytes that do not fit its ABI: "
                f"{cause}"
            ) from None
        return values if len(values) > 1 else next(iter(values), None)


class Contract:
    """A deployed contract. `contract.transfer(to, 1)` returns a ContractCall, and
    `contract["transfer(address,uint256)"]` selects one overload.

    The only public attribute is `address`, which leaves other names to functions.
    """

    def __init__(self, address: Any, abi: Sequence[Any], name: str = "") -> None:
        self.address = str(codec.to_address(address))
        self._abi: Abi = list(abi)
        self._name = name or "the contract"
        self._functions: dict[str, _ContractFunction] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Contract, (self.address, self._abi, self._name)

    def __repr__(self) -> str:
        return f"<{self._name} at {self.address}>"

    def __getattr__(self, name: str) -> Callable[..., ContractCall]:
        if name.startswith("__"):
            raise AttributeError(name)
        return self[name]

    def __getitem__(self, name: str) -> Callable[..., ContractCall]:
        if (function := self._functions.get(name)) is None:
            overloads = _find_abi_entries_by_name(
                self, "function", name, AttributeError
            )
            function = self._functions[name] = _ContractFunction(self, overloads)
        return function


def _find_abi_entries_by_name(
    contract: Contract, kind: str, name: str, error: type[Exception]
) -> Abi:
    """Return the ABI entries that have this name or signature, or raise `error`."""
    items = [item for item in contract._abi if item.get("type", "function") == kind]
    entries = [
        e for e in items if name in (e.get("name"), AbiEntry.from_json(e).signature)
    ]
    if not entries:
        names = {str(item.get("name")) for item in items}
        hint = (
            did_you_mean_hint(name, names) if names else f"its ABI declares no {kind}s"
        )
        raise error(f"{contract._name} has no {kind} {name}; {hint}")
    return entries


class _ContractFunction:
    """A contract function with its overloads."""

    def __init__(self, contract: Contract, overloads: Abi) -> None:
        self._contract_address = bytes.fromhex(contract.address[2:])
        self._abi = contract._abi
        self._overloads = overloads
        self._abi_entry = AbiEntry.from_json(overloads[0])
        self._selector = _signature_hash(self._abi_entry)[:4]
        # The general encoder takes longer than signing, so common types bypass it.
        encoders = [
            _fast_encoder_for_abi_type(value.canonical_type)
            for value in self._abi_entry.inputs
        ]
        is_simple = len(overloads) == 1 and all(encoders)
        self._argument_encoders = [*filter(None, encoders)] if is_simple else None

    def __call__(self, *arguments: Any, **keywords: Any) -> ContractCall:
        entry = self._abi_entry
        encoders = self._argument_encoders
        if encoders is not None and len(arguments) == len(encoders) and not keywords:
            words = [
                encode(arg) for encode, arg in zip(encoders, arguments, strict=True)
            ]
            if None not in words:
                data = self._selector + b"".join(filter(None, words))
                return ContractCall(
                    self._contract_address, data, entry.name, self._abi, entry
                )
        entry, encoded = _bind_arguments(
            entry.name, self._overloads, arguments, keywords
        )
        data = _signature_hash(entry)[:4] + encoded
        return ContractCall(self._contract_address, data, entry.name, self._abi, entry)


def _signature_hash(entry: AbiEntry) -> bytes:
    return keccak256(entry.signature.encode())


def _bind_arguments(
    title: str,
    overloads: Sequence[Mapping[str, Any]],
    arguments: Sequence[Any],
    keywords: Mapping[str, Any],
) -> tuple[AbiEntry, bytes]:
    """Return the overload that fits the arguments, and the encoded arguments."""
    arguments = list(arguments)
    keywords = dict(keywords)
    kinds: dict[int | str, set[str]] = {}
    for item in overloads:
        for position, value in enumerate(AbiEntry.from_json(item).inputs):
            kinds.setdefault(position, set()).add(value.canonical_type)
            kinds.setdefault(value.name, set()).add(value.canonical_type)
    # An idempotency key is hex text, and also fits a parameter of type uint256.
    positional: list[tuple[Any, Any]] = [(arguments, i) for i in range(len(arguments))]
    for values, slot in [*positional, *((keywords, name) for name in keywords)]:
        if kinds.get(slot) == {"uint256"} and (
            key := _encode_hex_as_bytes32(values[slot])
        ):
            values[slot] = int.from_bytes(key)
    bound = bind_arguments(title, overloads, arguments, keywords)
    if option := next(iter(bound.options), None):
        raise TypeError(
            f"{title} has no parameter {option}; value= and gas= belong to transact(), "
            "and the sender is the user or chain whose transact() you call"
        )
    return AbiEntry.from_json(bound.item), bound.arguments


def _fast_encoder_for_abi_type(kind: str) -> AbiWordEncoder | None:
    if kind == "address":
        return _abi_encode_address
    if kind == "bytes32":
        return _encode_hex_as_bytes32
    if not (kind.startswith("uint") and kind[4:].isdecimal()):
        return None
    limit = 1 << int(kind[4:])

    def encode(value: Any) -> bytes | None:
        if type(value) is int and 0 <= value < limit:
            return value.to_bytes(32)
        return (
            _encode_hex_as_bytes32(value)
            if kind == "uint256" and type(value) is str
            else None
        )

    return encode


def _encode_hex_as_bytes32(value: Any) -> bytes | None:
    if (
        type(value) is str
        and len(value) == IDEMPOTENCY_KEY_HEX_LENGTH
        and codec.HEX_PATTERN.fullmatch(value)
    ):
        return bytes.fromhex(value[2:])
    return None


_encoded_address_cache: dict[str, bytes] = {}


def _abi_encode_address(value: Any) -> bytes | None:
    if type(value) is not str:
        return None
    if (word := _encoded_address_cache.get(value)) is None:
        try:
            word = codec.encode(_ABI_INPUTS_FOR_ONE_ADDRESS, [value])
        except codec.ArgumentError:
            return None
        if len(_encoded_address_cache) < CACHED_ADDRESSES_MAX:
            _encoded_address_cache[value] = word
    return word


_ABI_INPUTS_FOR_ONE_ADDRESS = AbiEntry.from_json(
    {"inputs": [{"type": "address"}]}
).inputs


def _find_event(contract: Contract, name: str) -> Mapping[str, Any]:
    first, *others = _find_abi_entries_by_name(contract, "event", name, ValueError)
    signatures = sorted(
        {AbiEntry.from_json(item).signature for item in (first, *others)}
    )
    if len(signatures) > 1:
        raise ValueError(f"{name} is overloaded: name {' or '.join(signatures)}")
    if first.get("anonymous"):
        raise ValueError(f"the event {name} is anonymous, so it cannot be searched for")
    return first


def event_topic(contract: Contract, name: str) -> str:
    """Return the first log topic of an event, in hex. Raises ValueError."""
    return "0x" + _signature_hash(AbiEntry.from_json(_find_event(contract, name))).hex()


def decode_event(
    contract: Contract, name: str, log: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields of an event from its JSON-RPC log. Raises ValueError."""
    event = decode_declared_event(contract._abi, name, log)
    if event is None:
        raise ValueError(f"a log does not fit the event {name} of {contract._name}")
    return dict(vars(event))


def revert_reason(data: bytes, abi: Sequence[Any]) -> str:
    """Return the message, panic or custom error in revert data, or else ""."""
    if reason := reverts.revert_reason(data):
        return escape_control_characters(reason)
    if not data or data.startswith(reverts.ERROR_STRING_SELECTOR):
        return ""
    return AbiDecoder(abi).error(data) or f"unknown error {format_scalar_value(data)}"
