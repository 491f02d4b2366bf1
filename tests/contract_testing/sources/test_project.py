"""Tests of reading contracts, ABIs and source lines from Foundry and Hardhat output."""

import json
from pathlib import Path
from typing import Any

import pytest
from eth_abi import encode

from chandlery.contract_testing.sources.bytecode import (
    disassemble,
    pcs_with_unreliable_source_range,
)
from chandlery.contract_testing.sources.interfaces import (
    AbiDecoder,
    AbiParameter,
    format_scalar_value,
)
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.node.primitives.keccak import keccak256
from tests.contract_testing.sources.test_solidity import (
    BOX,
    BUILD_INFO,
    IMPORTED,
    STATEMENTS,
)
from tests.node.execution.assembler import code

BUILD: dict[str, Any] = json.loads(BUILD_INFO.read_text())
SOURCES: dict[str, Any] = BUILD["input"]["sources"]
ENTRY = BUILD["output"]["contracts"][BOX]["Box"]
CODES = {name: ENTRY["evm"][name] for name in ("bytecode", "deployedBytecode")}


pytestmark = pytest.mark.usefixtures("no_compilers")


def write(path: Path, content: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


def foundry(root: Path) -> None:
    """Write the output of `forge build`, whose index maps source ids to files."""
    ids = BUILD["output"]["sources"]
    paths = {str(entry["id"]): path for path, entry in ids.items()}
    digests = {
        path: {"keccak256": f"0x{keccak256(source['content'].encode()).hex()}"}
        for path, source in SOURCES.items()
    }
    metadata = {"settings": {"compilationTarget": {BOX: "Box"}}, "sources": digests}
    own = {"abi": ENTRY["abi"], **CODES, "id": ids[BOX]["id"], "metadata": metadata}
    write(root / "out/Box.sol/Box.json", own)
    write(root / "out/build-info/0f3a.json", {"id": "0f3a", "source_id_to_path": paths})
    (root / "foundry.toml").touch()


def hardhat(root: Path, **more: str) -> None:
    """Write a Hardhat artifact for one contract. Its source map is in
    the build-info.
    """
    codes = {name: f"0x{code['object']}" for name, code in CODES.items()}
    own = {"contractName": "Box", "sourceName": BOX, "abi": ENTRY["abi"], **codes}
    write(root / "artifacts/src/Box.sol/Box.json", {**own, **more})
    (root / "hardhat.config.js").touch()


def hardhat_2(root: Path) -> None:
    hardhat(root, _format="hh-sol-artifact-1")
    beside = {"_format": "hh-sol-dbg-1", "buildInfo": "../../build-info/1.json"}
    write(root / "artifacts/src/Box.sol/Box.dbg.json", beside)
    write(root / "artifacts/build-info/1.json", BUILD)


def hardhat_3(root: Path) -> None:
    """Write Hardhat 3 output, which splits the build-info in two and
    renames sources.
    """
    hardhat(root, _format="hh3-artifact-1", buildInfoId="solc-1")
    names = {path: f"project/{path}" for path in SOURCES}
    given = {names[path]: source for path, source in SOURCES.items()}
    asked = {"userSourceNameMap": names, "input": {"sources": given}}
    told = {
        part: {names[path]: entry for path, entry in BUILD["output"][part].items()}
        for part in ("sources", "contracts")
    }
    write(root / "artifacts/build-info/solc-1.json", asked)
    write(root / "artifacts/build-info/solc-1.output.json", {"output": told})


@pytest.fixture(params=[foundry, hardhat_2, hardhat_3])
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    for path, source in SOURCES.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_bytes(source["content"].encode())
    request.param(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", ["Box", f"{BOX}:Box", "Box.sol:Box", "Box.sol"])
def test_contract_lookup_returns_bytecode_and_a_source_map_covering_imports(
    project: Path, name: str
) -> None:
    found = SmartContractProject(project).find_contract(name)
    assert (found.path, found.name) == (BOX, "Box")
    assert found.creation_code_hex == CODES["bytecode"]["object"]
    assert (
        set(found.source_map.statement_locations_by_pc().values())
        == STATEMENTS | IMPORTED
    )


def test_artifact_directory_is_read_ignoring_unrelated_files(project: Path) -> None:
    [folder] = [at for at in (project / "out", project / "artifacts") if at.exists()]
    write(folder / "notes.json", {"by": "somebody else"})
    boxes = [
        made
        for made in ContractRegistry.from_artifact_paths([folder]).contracts
        if made.name == "Box"
    ]
    assert [
        set(box.source_map.statement_locations_by_pc().values()) for box in boxes
    ] == [STATEMENTS | IMPORTED]


def test_an_artifact_older_than_its_source_is_refused(project: Path) -> None:
    source = project / BOX
    source.write_text(source.read_text() + "// changed\n")
    with pytest.raises(SourcesError, match=r"Box\.sol was changed.*run `(forge|npx)"):
        SmartContractProject(project).find_contract("Box")


def test_uncompiled_source_error_suggests_the_build_command(project: Path) -> None:
    (project / "src/Lid.sol").write_text("contract Lid {}")
    with pytest.raises(SourcesError, match=r"Lid\.sol is not compiled yet: run `"):
        SmartContractProject(project).find_contract("Lid")


def test_duplicate_contract_name_is_resolved_by_qualified_path(
    project: Path,
) -> None:
    [artifact] = project.glob("*/**/Box.sol/Box.json")
    content = json.loads(artifact.read_text())
    other = {"contractName": "Box", "sourceName": "old/Box.sol", "abi": content["abi"]}
    codes = {"bytecode": "0x60", "deployedBytecode": "0x60"}
    write(artifact.parents[2] / "old/Box.sol/Box.json", {**other, **codes})
    assert SmartContractProject(project).find_contract("Box").path == BOX
    (project / BOX).unlink()
    (project / "src").rename(project / "elsewhere")
    with pytest.raises(SourcesError, match=r"use old/Box.sol:Box or src/Box.sol:Box"):
        SmartContractProject(project).find_contract("Box")
    assert (
        SmartContractProject(project).find_contract("old/Box.sol:Box").creation_code_hex
        == "60"
    )


def test_project_finds_contracts_in_json_files_with_arbitrary_names(
    tmp_path: Path,
) -> None:
    (tmp_path / "my project").mkdir()
    write(tmp_path / "my project" / "build.json", BUILD)
    write(tmp_path / "IBox.json", ENTRY["abi"])
    found = SmartContractProject(tmp_path)
    assert found.find_contract("Box").creation_code_hex == CODES["bytecode"]["object"]
    assert (
        found.find_contract("IBox").creation_code_hex,
        len(found.find_contract("IBox").abi),
    ) == (
        "",
        8,
    )


def test_error_for_uncompiled_source_without_a_build_tool_suggests_solc(
    tmp_path: Path,
) -> None:
    (tmp_path / "my shop").mkdir()
    (tmp_path / "my shop" / "Lid.sol").write_text("contract Lid {}")
    with pytest.raises(SourcesError, match=r"srcmap-runtime 'my shop/Lid.sol' > Lid.j"):
        SmartContractProject(tmp_path).find_contract("Lid")


# ABIs decode the inputs and outputs of contracts.

ALICE = "0x" + "a1" * 20


def parameter(kind: str, name: str = "", **more: object) -> dict[str, object]:
    return {"type": kind, "name": name, **more}


ORDER = parameter(
    "tuple[]",
    "orders",
    components=[parameter("address", "buyer"), parameter("uint8[2]", "counts")],
)
TRANSFER = [parameter("address", "from", indexed=True)]
ABI = [
    {"type": "function", "name": "buy", "inputs": [ORDER, parameter("bytes")]},
    {"type": "event", "name": "Moved", "inputs": [parameter("uint256", "id")]},
    {
        "type": "event",
        "name": "Moved",
        "inputs": [parameter("uint256", "number", indexed=True)],
    },
    {"type": "event", "name": "Said", "inputs": [parameter("string", indexed=True)]},
    {"type": "error", "name": "No", "inputs": [parameter("bool", "really")]},
    {"type": "fallback"},
]
INTERFACE = AbiDecoder(ABI, lambda at: f"<{at.hex()[:2]}>")


def selector(signature: str) -> bytes:
    return keccak256(signature.encode())[:4]


def test_decoded_call_shows_argument_names_inside_tuples_and_arrays() -> None:
    data = encode(["(address,uint8[2])[]", "bytes"], [[(ALICE, [1, 2])], b"\7"])
    call = INTERFACE.call(selector("buy((address,uint8[2])[],bytes)") + data)
    assert call == "buy(orders=[(buyer=<a1>, counts=[1, 2])], 0x07)"


def test_events_with_same_signature_are_distinguished_by_topic_count() -> None:
    topic, word = keccak256(b"Moved(uint256)"), bytes(31) + b"\7"
    assert INTERFACE.event([topic], word) == "Moved(id=7)"
    assert INTERFACE.event([topic, word], b"") == "Moved(number=7)"
    assert INTERFACE.event([], word) is None


def test_indexed_string_is_shown_as_its_hash() -> None:
    topic, digest = keccak256(b"Said(string)"), keccak256(b"hello")
    assert INTERFACE.event([topic, digest], b"") == f"Said(0x{digest.hex()})"


@pytest.mark.parametrize("data", [b"", b"\1\2", selector("No(bool)"), bytes(36)])
def test_abi_decoder_returns_none_for_unrecognized_call_error_or_return_data(
    data: bytes,
) -> None:
    assert INTERFACE.error(data) is None
    assert INTERFACE.call(data) is None
    assert INTERFACE.answer(data, data) is None


def test_a_custom_error_is_decoded() -> None:
    found = INTERFACE.error(selector("No(bool)") + bytes(31) + b"\1")
    assert found == "No(really=true)"


def test_abi_formatter_escapes_control_characters_and_truncates_long_values() -> None:
    kinds = [AbiParameter("string", "", ())]
    text = "\x1b[2J\x9b1m\u202e\n"
    found = AbiDecoder([]).format_values(kinds, encode(["string"], [text]))
    assert found == '"\\x1b[2J\\x9b1m\\u202e\\n"'
    assert len(format_scalar_value("x" * 9_999)) < 300
    assert format_scalar_value(bytes(9_999)).endswith("(9,999 bytes)")


# These tests check which optimized instructions have an unambiguous source position.


def unclear(raw: bytes, marks: str = "", helpers: frozenset[int] = frozenset()) -> str:
    """Return the ambiguous program counters. `marks` come from the source map."""
    found = pcs_with_unreliable_source_range(list(disassemble(raw)), marks, helpers)
    return " ".join(map(str, sorted(found)))


def test_revert_reached_by_two_jumps_has_no_source_position() -> None:
    first = (1, 14, "JUMPI", "STOP")  # program counters 0 2 4 5
    second = ("JUMPDEST", 2, 14, "JUMP", "STOP", "STOP")  # counters 6 7 9 11 12 13
    failure = ("JUMPDEST", 0, 0, "REVERT")  # counters 14 15 16 17
    assert unclear(code(*first, *second, *failure)) == "14 15 16 17"
    alone = ("JUMPDEST", 2, 6, "JUMP", "STOP", "STOP")
    assert unclear(code(*first, *alone, *failure)) == ""


def test_function_that_only_reverts_maps_to_source_despite_several_callers() -> None:
    calls = (14, "JUMP", 14, "JUMP", 14, "JUMP", "STOP", "STOP", "STOP", "STOP", "STOP")
    failure = ("JUMPDEST", 0, 0, "REVERT")
    raw = code(*calls, *failure)
    assert unclear(raw, "-i-i-i") == ""
    assert unclear(raw, "------") == "14 15 16 17"
    assert unclear(raw, "-i-i-i", frozenset({14})) == "14 15 16 17"


def test_return_point_shared_by_several_calls_has_no_source_position() -> None:
    call = (12, 11, "JUMP")  # returns to 12
    raw = code(*call, *call, "STOP", "JUMPDEST", "JUMPDEST", "STOP")
    assert unclear(raw, "--i--i") == "12 13"
