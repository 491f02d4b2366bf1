"""Tests of EIP-712 digests, compared with eth_account where it supports the input."""

import json
from typing import Any

import pytest
from eth_account._utils.encode_typed_data.encoding_and_hashing import hash_struct

from chandlery.contract_testing.devchain.typed_data import typed_data_digest
from chandlery.node.primitives.keccak import keccak256

WALLET = "0xCD2a3d9F938E13CD947Ec05AbC7FE734Df8DD826"
TYPES = {
    "EIP712Domain": [
        {"name": "name", "type": "string"},
        {"name": "version", "type": "string"},
        {"name": "chainId", "type": "uint256"},
        {"name": "verifyingContract", "type": "address"},
    ],
    "Person": [
        {"name": "name", "type": "string"},
        {"name": "wallet", "type": "address"},
    ],
    "Mail": [
        {"name": "from", "type": "Person"},
        {"name": "to", "type": "Person"},
        {"name": "contents", "type": "string"},
    ],
}
DOMAIN = {
    "name": "Ether Mail",
    "version": "1",
    "chainId": 1,
    "verifyingContract": "0xCcCCccccCCCCcCCCCCCcCcCccCcCCCcCcccccccC",
}
COW = {"name": "Cow", "wallet": WALLET}
BOB = {"name": "Bob", "wallet": "0xbBbBBBBbbBBBbbbBbbBbbbbBBbBbbbbBbBbbBBbB"}
MAIL = {"from": COW, "to": BOB, "contents": "Hello, Bob!"}
LARGE_TYPES = {
    **TYPES,
    "Only": [{"name": "value", "type": "Person[]"}],
    "x" * 60_000: [],
}


def document(**changes: Any) -> dict[str, Any]:
    """Return the example from EIP-712 with `changes` applied."""
    whole = {"types": TYPES, "primaryType": "Mail", "domain": DOMAIN, "message": MAIL}
    return {**whole, **changes}


def with_type(kind: str, value: Any) -> dict[str, Any]:
    """Return a typed message with a single field."""
    types = {**TYPES, "Only": [{"name": "value", "type": kind}]}
    return document(types=types, primaryType="Only", message={"value": value})


def expected(data: dict[str, Any]) -> bytes:
    """Compute the digest with eth_account's helpers, using the given primary type."""
    types = data["types"]
    parts = [hash_struct("EIP712Domain", types, data["domain"])]
    if data["primaryType"] != "EIP712Domain":
        parts.append(hash_struct(data["primaryType"], types, data["message"]))
    return keccak256(b"\x19\x01" + b"".join(parts))


def test_digest_matches_the_eip_712_example() -> None:
    digest = "be609aee343fb3c4b28e1df9e632fca64fcfaede20f02e86244efddf30957bd2"
    assert typed_data_digest(document()).hex() == digest
    assert typed_data_digest(json.dumps(document())).hex() == digest


@pytest.mark.parametrize(
    "changes",
    [
        {"primaryType": "Person", "message": COW},
        {"primaryType": "EIP712Domain", "message": {}},
        {"message": {**MAIL, "from": None}},
        {"message": {**MAIL, "surplus": 5}},
        {"domain": {**DOMAIN, "surplus": 5}},
        {"types": {**TYPES, "EIP712Domain": TYPES["EIP712Domain"][::-1]}},
        {"types": {**TYPES, "Unused": [{"name": "mails", "type": "Mail[]"}]}},
    ],
)
def test_eip_712_digest_hashes_only_referenced_struct_types(
    changes: dict[str, Any],
) -> None:
    data = document(**changes)
    assert typed_data_digest(data) == expected(data)


def test_eip_712_digest_of_a_recursive_struct_matches_eth_account() -> None:
    types = {**TYPES, "Node": [{"name": "next", "type": "Node"}]}
    data = document(types=types, primaryType="Node", message={"next": {"next": None}})
    assert typed_data_digest(data) == expected(data)


@pytest.mark.parametrize(
    ("kind", "value", "other_form"),
    [
        ("uint256", 255, "255"),
        ("uint256", 255, "0xff"),
        ("int8[2]", [-1, 2], ["-1", "2"]),
        ("bytes", "0x6869", "hi"),
        ("bool", False, "false"),
        ("address", WALLET, WALLET.replace("D", "d", 1)),
    ],
)
def test_forms_of_one_value_have_the_same_digest(kind, value, other_form) -> None:
    assert typed_data_digest(with_type(kind, other_form)) == expected(
        with_type(kind, value)
    )


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (5, "not an object"),
        ("[" * 100_000 + "]" * 100_000, "not valid JSON"),
        ("[" * 100 + "]" * 100, "nested too deeply"),
        ("x" * 1_000_001, "over 1,000,000 characters"),
        (
            document(message=json.loads('{"a":' * 70 + "1" + "}" * 70)),
            "nested too deep",
        ),
        (document(types=None), "not lists of"),
        (document(types={"Mail": [5]}), "not lists of"),
        (document(types={"x" * 70_000: []}), "over 65,536 bytes"),
        (document(primaryType=None), "not one of its types"),
        (document(message=None), "message is not an object"),
        (document(message={"from": COW, "to": BOB}), "Mail.contents has no value"),
        (with_type("uint8", 256), "encoded in 8 bits"),
        (with_type("int8", 128), "encoded in 8 bits"),
        (with_type("uint7", 1), "No definition of type `uint7`"),
        (with_type("uint256", 1.5e30), "large numbers as strings"),
        (with_type("uint256", True), "True.* cannot be encoded"),
        (with_type("bytes2", "0x112233"), "exceeds total byte size"),
        (with_type("bytes", []), "not a string"),
        (with_type("address", "0x11"), "cannot be encoded by AddressEncoder"),
        (with_type("uint8[2]", [1]), "not a list of the type's length"),
        (with_type("Nobody", 1), "No definition of type `Nobody`"),
        (with_type("bytes", -1), "is negative"),
        (with_type("Person", 1), "type Person is not an object"),
        (
            with_type("Person[]", [COW] * 30_000) | {"types": LARGE_TYPES},
            "too many structs",
        ),
        (with_type("bool[]", [True] * 100_001), "more than 100,000 values"),
    ],
)
def test_invalid_typed_data_is_rejected_with_a_reason(data: Any, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        typed_data_digest(data)
