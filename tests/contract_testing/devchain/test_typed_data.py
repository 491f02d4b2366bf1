"""Tests of EIP-712 digests, compared with eth_account where it supports the input."""

import json
from random import Random
from typing import Any

import pytest
from eth_account._utils.encode_typed_data.encoding_and_hashing import hash_struct

from chandlery.contract_testing.devchain.wallet import typed_data_digest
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


@pytest.mark.parametrize("seed", range(40))
def test_eip_712_digest_of_random_field_values_matches_eth_account(seed: int) -> None:
    random = Random(seed)
    bits = 8 * random.randint(1, 32)
    size = random.randint(1, 32)
    number = random.getrandbits(bits)
    raw = "0x" + random.randbytes(size).hex()
    kind, value = random.choice(
        [
            (f"uint{bits}", number),
            (f"uint{bits}", str(number)),
            (f"uint{bits}", hex(number)),
            (f"int{bits}", -(number >> 1)),
            (f"int{bits}", str(-(number >> 1))),
            (f"bytes{size}", raw),
            (f"bytes{size}", "a" * random.randint(1, size)),
            ("bytes", raw),
            ("bytes", "text"),
            ("bool", random.choice([True, False, "False", "0", 1, 0])),
            ("string", random.choice(["", "Grüße", "0x12"])),
            ("address", WALLET),
        ]
    )
    for _ in range(random.randint(0, 2)):
        kind, value = kind + random.choice(["[]", "[2]"]), [value, value]
    data = with_type(kind, value)
    assert typed_data_digest(data) == expected(data)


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
        (document(message=None), "type Mail is not an object"),
        (document(message={"from": COW, "to": BOB}), "Mail.contents has no value"),
        (with_type("uint8", 256), "Only.value does not fit into uint8"),
        (with_type("int8", 128), "does not fit into int8"),
        (with_type("uint7", 1), "does not fit into uint7"),
        (with_type("uint256", 1.5e30), "large numbers as strings"),
        (with_type("uint256", True), "not a whole number"),
        (with_type("bytes2", "0x112233"), "does not fit into bytes2"),
        (with_type("bytes", []), "not a string"),
        (with_type("address", "0x11"), "not an address"),
        (with_type("uint8[2]", [1]), "not a list of the type's length"),
        (with_type("Nobody", 1), "which is not defined"),
        (with_type("bool[]", [True] * 100_001), "more than 100,000 values"),
    ],
)
def test_invalid_typed_data_is_rejected_with_a_reason(data: Any, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        typed_data_digest(data)
