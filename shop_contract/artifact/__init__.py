"""Loads the compiled shop contract, so that it can be used without a Vyper compiler.

`python -m chandlery.shop_contract.build` writes Shop.json, and a test checks that the
file matches the contract's source.

This module also uses the contract's ABI to encode calls and to decode results, errors
and events. Structs are passed as tuples and returned as dictionaries.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any

from eth_abi.abi import decode as abi_decode
from eth_abi.abi import encode as abi_encode
from eth_abi.exceptions import DecodingError
from eth_utils.abi import (
    collapse_if_tuple,
    event_abi_to_log_topic,
    function_abi_to_4byte_selector,
)

from chandlery.shop_contract.rules.orders import OrderStatus


@dataclass(frozen=True)
class ContractArtifact:
    """A compiled contract.

    `abi` is the standard JSON ABI. `bytecode` is the creation code; its constructor
    takes no arguments. `deployed_bytecode` is the runtime code. `older_bytecode` is the
    creation code for EVMs that predate the Shanghai hard fork, such as GoQuorum's.
    `storage_layout` maps each state variable to its first storage slot.
    """

    abi: list[dict[str, Any]]
    bytecode: bytes
    deployed_bytecode: bytes
    older_bytecode: bytes
    storage_layout: dict[str, int]
    compiler: str
    evm_version: str
    source_sha256: str


@cache
def load_artifact() -> ContractArtifact:
    """Load the compiled contract that ships with this package. The result is cached and
    shared, so callers must not modify it.
    """
    text = (files("chandlery.shop_contract") / "artifact" / "Shop.json").read_text()
    document = json.loads(text)
    return ContractArtifact(
        abi=document["abi"],
        bytecode=bytes.fromhex(document["bytecode"].removeprefix("0x")),
        deployed_bytecode=bytes.fromhex(
            document["deployed_bytecode"].removeprefix("0x")
        ),
        older_bytecode=bytes.fromhex(document["older_bytecode"].removeprefix("0x")),
        storage_layout=document["storage_layout"],
        compiler=document["compiler"],
        evm_version=document["evm_version"],
        source_sha256=document["source_sha256"],
    )


def interface() -> list[dict[str, Any]]:
    """Return the contract's ABI. Tools such as `chandlery trace` find this function
    through the entry point group `chandlery.interfaces`.
    """
    return load_artifact().abi


# Maps the contract's numeric order status to a `OrderStatus`. 0 means that the order
# does not exist.
ORDER_STATUS_BY_INDEX: tuple[OrderStatus | None, ...] = (None, *OrderStatus)

_ERROR_STRING_SELECTOR = bytes.fromhex("08c379a0")  # The selector of Error(string).


def encode_call(function: str, *arguments: object) -> bytes:
    """Return the ABI-encoded call data for a contract function. Raises KeyError if no
    function has this name and number of arguments.
    """
    selector, types = _selector_and_argument_types(function, len(arguments))
    return selector + abi_encode(types, arguments)


def decode_return_value(function: str, data: bytes) -> Any:
    """Decode a contract function's return value, or return None if the function has
    none. Structs are decoded as dictionaries.
    """
    entry = next(e for (name, _), e in _function_abis().items() if name == function)
    if not entry["outputs"]:
        return None
    values = abi_decode(_abi_type_strings(entry["outputs"]), data)
    (value,) = _convert_structs_to_dicts(entry["outputs"], values)
    return value


def revert_reason(data: bytes) -> str | None:
    """Return the message in a failed call's revert data. Return None if there is no
    message, as after malformed call data or running out of gas.
    """
    if data[:4] != _ERROR_STRING_SELECTOR:
        return None
    try:
        (reason,) = abi_decode(["string"], data[4:])
    except DecodingError:
        return None
    return str(reason)


def decode_event(
    topics: Sequence[bytes], data: bytes
) -> tuple[str, dict[str, Any]] | None:
    """Decode a log entry into its event name and fields. Return None if it is not one
    of this contract's events.
    """
    entry = _event_abis_by_topic().get(topics[0]) if topics else None
    if entry is None:
        return None
    indexed = [item for item in entry["inputs"] if item["indexed"]]
    unindexed = [item for item in entry["inputs"] if not item["indexed"]]
    fields = {
        item["name"]: abi_decode([item["type"]], topic)[0]
        for item, topic in zip(indexed, topics[1:], strict=True)
    }
    values = abi_decode(_abi_type_strings(unindexed), data)
    fields.update({i["name"]: v for i, v in zip(unindexed, values, strict=True)})
    return entry["name"], fields


def event_topic(event: str) -> bytes:
    """Return the first log topic (the signature hash) of an event, for use in log
    filters.
    """
    return next(
        t for t, entry in _event_abis_by_topic().items() if entry["name"] == event
    )


def _abi_type_strings(items: Sequence[Any]) -> list[str]:
    return [collapse_if_tuple(item) for item in items]


def _convert_structs_to_dicts(
    items: Sequence[Mapping[str, Any]], values: Sequence[Any]
) -> list[Any]:
    named_values: list[Any] = []
    for item, value in zip(items, values, strict=True):
        if not item["type"].startswith("tuple"):
            named_values.append(list(value) if isinstance(value, tuple) else value)
        elif item["type"] == "tuple":
            named_values.append(_struct_to_dict(item["components"], value))
        else:
            named_values.append(
                [_struct_to_dict(item["components"], element) for element in value]
            )
    return named_values


def _struct_to_dict(components: Sequence[Any], value: Sequence[Any]) -> dict[str, Any]:
    names = [item["name"] for item in components]
    return dict(zip(names, _convert_structs_to_dicts(components, value), strict=True))


@cache
def _function_abis() -> dict[tuple[str, int], Any]:
    return {
        (entry["name"], len(entry["inputs"])): entry
        for entry in load_artifact().abi
        if entry["type"] == "function"
    }


@cache
def _selector_and_argument_types(function: str, arity: int) -> tuple[bytes, list[str]]:
    """Return a function's selector and argument types. The result is cached, because
    hashing the signature is the slowest part of encoding a call.
    """
    entry = _function_abis()[function, arity]
    return function_abi_to_4byte_selector(entry), _abi_type_strings(entry["inputs"])


@cache
def _event_abis_by_topic() -> dict[bytes, Any]:
    entries: list[Any] = [e for e in load_artifact().abi if e["type"] == "event"]
    return {event_abi_to_log_topic(entry): entry for entry in entries}
