"""The compiled contract, ready to deploy and call without a compiler.

Shop.json is written by `python -m chandlery.shop_contract.build`; a test recompiles the
source and compares. By its ABI, calls are encoded, and results, errors and events
decoded, for clients that send raw transactions: structs are passed as tuples and
returned as dictionaries.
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

from chandlery.shop_contract.rules.orders import Status


@dataclass(frozen=True)
class Artifact:
    """A compiled contract.

    `abi` is the usual JSON interface; `bytecode` creates the contract (the constructor
    takes no arguments); `deployed_bytecode` is what then stands at its address.
    `storage_layout` is the slot where each variable begins there.
    `older_bytecode` creates it on an EVM from before Shanghai: GoQuorum's.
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
def load_artifact() -> Artifact:
    """The artifact that belongs to this version of the package. Do not change it."""
    text = (files("chandlery.shop_contract") / "artifact" / "Shop.json").read_text()
    document = json.loads(text)
    return Artifact(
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
    """The ABI, for tools that find it as `chandlery.interfaces` and decode with it."""
    return load_artifact().abi


# An order's status by the contract's number; 0 means that there is no such order.
STATUSES: tuple[Status | None, ...] = (None, *Status)

_ERROR_SELECTOR = bytes.fromhex("08c379a0")  # Error(string)


def encode_call(function: str, *arguments: object) -> bytes:
    """Call data of one function. Raises KeyError: no such function and arity."""
    selector, types = _signature(function, len(arguments))
    return selector + abi_encode(types, arguments)


def decode_result(function: str, data: bytes) -> Any:
    """What a function returned: one value, or None. Structs become dictionaries."""
    entry = next(e for (name, _), e in _functions().items() if name == function)
    if not entry["outputs"]:
        return None
    values = abi_decode(_types(entry["outputs"]), data)
    (value,) = _named(entry["outputs"], values)
    return value


def revert_reason(data: bytes) -> str | None:
    """The reason for a revert; None for malformed call data or out of gas."""
    if data[:4] != _ERROR_SELECTOR:
        return None
    try:
        (reason,) = abi_decode(["string"], data[4:])
    except DecodingError:
        return None
    return str(reason)


def decode_event(
    topics: Sequence[bytes], data: bytes
) -> tuple[str, dict[str, Any]] | None:
    """Name and fields of a log entry; None if it is not an event of this contract."""
    entry = _events().get(topics[0]) if topics else None
    if entry is None:
        return None
    indexed = [item for item in entry["inputs"] if item["indexed"]]
    plain = [item for item in entry["inputs"] if not item["indexed"]]
    fields = {
        item["name"]: abi_decode([item["type"]], topic)[0]
        for item, topic in zip(indexed, topics[1:], strict=True)
    }
    values = abi_decode(_types(plain), data)
    fields.update({i["name"]: v for i, v in zip(plain, values, strict=True)})
    return entry["name"], fields


def event_topic(event: str) -> bytes:
    """The first topic of an event's logs, for filters."""
    return next(t for t, entry in _events().items() if entry["name"] == event)


def _types(items: Sequence[Any]) -> list[str]:
    return [collapse_if_tuple(item) for item in items]


def _named(items: Sequence[Mapping[str, Any]], values: Sequence[Any]) -> list[Any]:
    named: list[Any] = []
    for item, value in zip(items, values, strict=True):
        if not item["type"].startswith("tuple"):
            named.append(list(value) if isinstance(value, tuple) else value)
        elif item["type"] == "tuple":
            named.append(_struct(item["components"], value))
        else:
            named.append([_struct(item["components"], each) for each in value])
    return named


def _struct(components: Sequence[Any], value: Sequence[Any]) -> dict[str, Any]:
    names = [item["name"] for item in components]
    return dict(zip(names, _named(components, value), strict=True))


@cache
def _functions() -> dict[tuple[str, int], Any]:
    return {
        (entry["name"], len(entry["inputs"])): entry
        for entry in load_artifact().abi
        if entry["type"] == "function"
    }


@cache
def _signature(function: str, arity: int) -> tuple[bytes, list[str]]:
    """The selector, whose hash takes longer than all else in a call, and the types."""
    entry = _functions()[function, arity]
    return function_abi_to_4byte_selector(entry), _types(entry["inputs"])


@cache
def _events() -> dict[bytes, Any]:
    entries: list[Any] = [e for e in load_artifact().abi if e["type"] == "event"]
    return {event_abi_to_log_topic(entry): entry for entry in entries}
