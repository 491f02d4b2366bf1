"""Computes the EIP-712 digest of untrusted typed data, with eth-account.

Importing eth-account takes a third of a second, so import this module where it is used.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any

import orjson
from eth_abi.exceptions import EncodingError

# The public `encode_typed_data` ignores the declared EIP712Domain, and refuses
# documents with unused types.
from eth_account._utils.encode_typed_data.encoding_and_hashing import hash_struct

from chandlery.common.documents import (
    MAX_NESTING_DEPTH,
    exceeds_nesting_depth,
    parse_json,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32

MAX_TYPED_DATA_CHARACTERS = 1_000_000
MAX_TYPED_DATA_VALUES = 100_000
MAX_TYPE_DEFINITION_BYTES = 65_536
MAX_HASHED_DEFINITION_BYTES = 20_000_000
"""eth-account hashes the type definitions again for each struct value."""
DOMAIN_TYPE = "EIP712Domain"
DOMAIN_FIELD_TYPES = {
    "name": "string",
    "version": "string",
    "chainId": "uint256",
    "verifyingContract": "address",
    "salt": "bytes32",
}
"""The standard EIP712Domain fields, used when a request does not define the type."""
_ARRAY_TYPE_PATTERN = re.compile(r"(.+)\[(\d*)\]", re.DOTALL)

Types = dict[str, list[dict[str, str]]]


def typed_data_digest(document: object) -> Hash32:
    """Return the digest of typed data, given as an object or as JSON text.

    Values are accepted in the forms that wallets use: numbers also as strings, and
    bytes also as text or a number. Raises ValueError.
    """
    if isinstance(document, str):
        if len(document) > MAX_TYPED_DATA_CHARACTERS:
            raise ValueError(
                f"its text has over {MAX_TYPED_DATA_CHARACTERS:,} characters"
            )
        document = parse_json(document, "its text")
    if not isinstance(document, dict):
        raise ValueError(
            "it is not an object with types, primaryType, domain and message"
        )
    if exceeds_nesting_depth(document, MAX_NESTING_DEPTH):
        raise ValueError(
            f"it is nested too deeply: at most {MAX_NESTING_DEPTH} levels are read"
        )
    domain = document.get("domain") or {}
    types = _parse_types(document.get("types"), domain)
    primary_type = document.get("primaryType")
    if not isinstance(primary_type, str) or primary_type not in types:
        raise ValueError("its primaryType is not one of its types")
    structs = {DOMAIN_TYPE: domain}
    if primary_type != DOMAIN_TYPE:
        if not isinstance(document.get("message"), dict):
            raise ValueError("its message is not an object")
        structs[primary_type] = document["message"]
    _validate_structs(types, structs)
    try:
        hashes = [hash_struct(name, types, value) for name, value in structs.items()]
    except (EncodingError, ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"{error!s:.200}") from None
    return keccak256(b"\x19\x01" + b"".join(hashes))


def _parse_types(declared: Any, domain: object) -> Types:
    try:
        if len(orjson.dumps(declared)) > MAX_TYPE_DEFINITION_BYTES:
            raise ValueError(f"its types have over {MAX_TYPE_DEFINITION_BYTES:,} bytes")
        types = {
            name: [{"name": str(f["name"]), "type": str(f["type"])} for f in fields]
            for name, fields in declared.items()
        }
    except AttributeError, KeyError, TypeError:
        raise ValueError("its types are not lists of {name, type}") from None
    if DOMAIN_TYPE not in types:
        types[DOMAIN_TYPE] = [
            {"name": name, "type": kind}
            for name, kind in DOMAIN_FIELD_TYPES.items()
            if isinstance(domain, dict) and name in domain
        ]
    return types


def _validate_structs(types: Types, structs: Mapping[str, Any]) -> None:
    """Check the values, and limit the work of hashing them. Types may be recursive."""
    definition_bytes = len(orjson.dumps(types))
    hashed_bytes = 0
    kinds = (_walk(types, name, value, name) for name, value in structs.items())
    for count, kind in enumerate(chain.from_iterable(kinds)):
        hashed_bytes += definition_bytes if kind in types else 0
        if count > MAX_TYPED_DATA_VALUES:
            raise ValueError(f"it has more than {MAX_TYPED_DATA_VALUES:,} values")
        if hashed_bytes > MAX_HASHED_DEFINITION_BYTES:
            raise ValueError("it has too many structs for the size of its types")


def _walk(types: Types, kind: str, value: Any, path: str) -> Iterator[str]:
    """Yield the type of a value and of everything in it. Raises ValueError for values
    that eth-account would sign although they do not match their type.
    """
    yield kind
    if kind in types:
        if value is None:
            return
        if not isinstance(value, dict):
            raise ValueError(f"a value of the type {kind:.40} is not an object")
        for field in types[kind]:
            name = field["name"]
            inner_path = f"{kind:.40}.{name:.40}"
            yield from _walk(types, field["type"], value.get(name), inner_path)
    elif array := _ARRAY_TYPE_PATTERN.fullmatch(kind):
        if not isinstance(value, list) or int(array[2] or len(value)) != len(value):
            raise ValueError(f"{path} is not a list of the type's length")
        for item in value:
            yield from _walk(types, array[1], item, path)
    elif value is None:
        raise ValueError(f"{path} has no value")
    elif not isinstance(value, str | int):
        # JSON may have rounded a floating-point number to another amount.
        raise ValueError(
            f"{path} is not a string or a whole number; pass large numbers as strings"
        )
    elif kind.startswith("bytes") and isinstance(value, int) and value < 0:
        raise ValueError(f"{path} is negative")
