"""Tests of how a workload finds and calls its contracts, with eth_abi as reference."""

import json
import pickle
from pathlib import Path
from typing import Any

import pytest
from eth_abi.abi import encode
from eth_utils.crypto import keccak

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.contracts import (
    Contract,
    ContractArtifact,
    decode_event,
    event_topic,
    find_artifact,
    read_abi,
    revert_reason,
)

ADDRESS, FRIEND, KEY = "0x" + "11" * 20, "0x" + "ab" * 20, "0x" + "cd" * 32


def entry(kind: str, name: str, *inputs: str, **more: Any) -> dict[str, Any]:
    parameters = [
        {"type": words[0], "name": words[-1], "indexed": "indexed" in words}
        for words in map(str.split, inputs)
    ]
    return {"type": kind, "name": name, "inputs": parameters, **more}


ABI = [
    entry("constructor", "", "uint256 supply"),
    entry("function", "transfer", "address to", "uint64 amount", "bytes32 key"),
    entry("function", "note", "uint256 key", "string text"),
    entry("function", "name", outputs=[{"type": "string"}]),
    entry("function", "total", outputs=[{"type": "uint256"}]),
    entry("function", "mint", "uint256 amount"),
    entry("function", "mint", "address to", "uint256 amount"),
    entry("event", "Transfer", "address indexed to", "bytes32 key"),
    entry("error", "TooLittle", "uint256 balance"),
]
TOKEN = Contract(ADDRESS, ABI, "Token")


def data_of(signature: str, *values: Any) -> bytes:
    kinds = signature[:-1].partition("(")[2].split(",")
    return keccak(text=signature)[:4] + encode(kinds, values)


def test_calldata_matches_eth_abi_for_positional_and_keyword_arguments() -> None:
    key = bytes.fromhex(KEY[2:])
    expected = data_of("transfer(address,uint64,bytes32)", FRIEND, 0, key)
    assert TOKEN.transfer(FRIEND, 0, KEY).data == expected
    assert TOKEN.transfer(Contract(FRIEND, []), amount=0, key=key).data == expected


def test_hex_string_is_converted_to_an_integer_only_for_numeric_abi_parameters() -> (
    None
):
    expected = data_of("note(uint256,string)", int(KEY, 16), KEY)
    assert TOKEN.note(KEY, KEY).data == TOKEN.note(text=KEY, key=KEY).data == expected


def test_overloads_are_selected_by_arguments_or_signature() -> None:
    assert TOKEN.mint(FRIEND, 2).data == data_of("mint(address,uint256)", FRIEND, 2)
    assert TOKEN["mint(uint256)"](KEY).data == data_of("mint(uint256)", int(KEY, 16))


@pytest.mark.parametrize(
    ("arguments", "named", "cause"),
    [
        ((FRIEND, 2**64, KEY), {}, "out of range"),
        ((FRIEND, True, KEY), {}, "expected an int"),
        (("0xAb" + "ab" * 19, 1, KEY), {}, "checksum"),
        ((FRIEND, 1, "0x12"), {}, "32 bytes"),
        ((FRIEND, 1), {}, "missing argument key"),
        ((FRIEND, 1, KEY), {"value": 1}, "transact"),
    ],
)
def test_invalid_contract_call_arguments_raise_a_descriptive_type_error(
    arguments: tuple[Any, ...], named: dict[str, Any], cause: str
) -> None:
    with pytest.raises(TypeError, match=cause):
        TOKEN.transfer(*arguments, **named)


def test_misspelled_contract_function_or_event_name_gets_a_suggestion() -> None:
    with pytest.raises(AttributeError, match="did you mean 'transfer'"):
        TOKEN.tranfser()
    with pytest.raises(ValueError, match="did you mean 'Transfer'"):
        event_topic(TOKEN, "transfer")


def test_unpickled_contract_still_decodes_return_values() -> None:
    TOKEN.name()
    token = pickle.loads(pickle.dumps(TOKEN))
    assert token.name().decode(encode(["string"], ["Coin"])) == "Coin"
    assert token.total().decode(encode(["uint256"], [7])) == 7
    assert token.mint(1).decode(b"") is None
    with pytest.raises(ValueError, match=f"is the contract at {ADDRESS}"):
        token.total().decode(b"")


def test_events_and_reverts_are_decoded() -> None:
    topic = event_topic(TOKEN, "Transfer")
    assert topic == "0x" + keccak(text="Transfer(address,bytes32)").hex()
    log = {"topics": [topic, "0x" + encode(["address"], [FRIEND]).hex()], "data": KEY}
    assert decode_event(TOKEN, "Transfer", log) == {"to": FRIEND, "key": KEY}
    assert revert_reason(data_of("Error(string)", "no"), ABI) == "no"
    assert (
        revert_reason(data_of("TooLittle(uint256)", 3), ABI) == "TooLittle(balance=3)"
    )
    assert revert_reason(b"", ABI) == ""


def test_abi_is_loaded_from_a_list_json_text_file_path_or_contract_name(
    tmp_path: Path,
) -> None:
    (tmp_path / "bare.json").write_text(json.dumps(ABI), encoding="utf-8-sig")
    (tmp_path / "Token.json").write_text(json.dumps({"abi": ABI, "bytecode": "0x00"}))
    for form in (ABI, json.dumps(ABI), "bare.json", Path("Token.json"), "Token"):
        assert read_abi(form, tmp_path) == ABI
    with pytest.raises(BenchError, match="list of JSON objects"):
        read_abi(["function total()"], tmp_path)


def test_a_contract_is_found_in_the_enclosing_project(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "Token.json").write_text(json.dumps({"abi": ABI, "bytecode": "0x6000"}))
    (folder := tmp_path / "load").mkdir()
    for name in ("Token", "Token.json"):
        data = find_artifact(name, folder).encode_deployment(5)
        assert data == b"\x60\x00" + encode(["uint256"], [5])
    with pytest.raises(BenchError, match="Tokn"):
        find_artifact("Tokn", folder)


@pytest.mark.parametrize(("code", "cause"), [("", "interface"), ("__$a$__", "linked")])
def test_contract_deployment_with_invalid_bytecode_is_rejected(
    code: str, cause: str
) -> None:
    with pytest.raises(BenchError, match=cause):
        ContractArtifact("Token", [], code).encode_deployment()
