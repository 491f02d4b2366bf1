"""Tests of reading Solidity source lines from each supported compiler output format.

`build_info.json` was produced by solc 0.8.39 from the sources that it contains.
"""

import json
import re
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.node.primitives.keccak import keccak256
from tests.contract_testing.devchain.asking import dev_chain

BUILD_INFO = Path(__file__).with_name("build_info.json")
BOX = "src/Box.sol"
SHARED_CODE = Path(__file__).with_name("shared_code.json")
NUMBER = re.compile(r"\b1\d{3}\b")
FUNCTIONS = [f"0x{keccak256(f'f{n}(uint256)'.encode())[:4].hex()}" for n in range(4)]
LIMIT = 100
SET = "0x60fe47b1"


@pytest.fixture
def build() -> dict[str, Any]:
    found: dict[str, Any] = json.loads(BUILD_INFO.read_text())
    return found


@pytest.fixture(autouse=True)
def project(
    build: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Path:
    """Write the sources to a directory, for formats that do not embed them."""
    for path, source in build["input"]["sources"].items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_bytes(source["content"].encode())
    monkeypatch.chdir(tmp_path)
    return tmp_path


def combined(build: dict[str, Any]) -> dict[str, Any]:
    """Convert to the output of `solc --combined-json
    abi,bin,srcmap,bin-runtime,srcmap-runtime`.
    """
    contracts = {}
    for path, entries in build["output"]["contracts"].items():
        for name, entry in entries.items():
            made, ran = (entry["evm"][k] for k in ("bytecode", "deployedBytecode"))
            contracts[f"{path}:{name}"] = {
                "abi": json.dumps(entry["abi"]),
                "bin": made["object"],
                "srcmap": made["sourceMap"],
                "bin-runtime": ran["object"],
                "srcmap-runtime": ran["sourceMap"],
            }
    return {"contracts": contracts, "sourceList": list(build["input"]["sources"])}


def artifact(build: dict[str, Any]) -> dict[str, Any]:
    """Convert to the out/Box.sol/Box.json that `forge build` writes."""
    entry = build["output"]["contracts"][BOX]["Box"]
    target = {"settings": {"compilationTarget": {BOX: "Box"}}}
    return {"abi": entry["abi"], **entry["evm"], "metadata": target, "id": 0}


def failing_line(sources, code, trace):
    counters = [step["pc"] for step in reversed(trace["structLogs"])]
    return sources.source_map_for_code(code).describe_failure(counters)


STATEMENTS = {(BOX, line) for line in (19, 20, 22, 23, 27, 31, 35)}
IMPORTED = {("src/Math.sol", 6)}


@pytest.mark.parametrize(
    ("form", "lines"),
    [
        (dict, STATEMENTS | IMPORTED),
        (lambda build: build["output"], STATEMENTS | IMPORTED),
        (combined, STATEMENTS | IMPORTED),
        (artifact, STATEMENTS),
    ],
    ids=["build-info", "standard-json", "combined-json", "artifact"],
)
def test_bytecode_maps_to_source_lines_for_every_compiler_output_format(
    build: dict[str, Any], project: Path, form: Any, lines: set[tuple[str, int]]
) -> None:
    path = project / "compiled.json"
    path.write_text(json.dumps(form(build)))
    box = next(
        found
        for found in ContractRegistry.from_artifact_paths([path]).source_maps
        if found.name == "Box"
    )
    assert set(box.statement_locations_by_pc().values()) == lines
    assert box.creation_source_map is not None
    assert set(box.creation_source_map.statement_locations_by_pc().values()) == {
        (BOX, 15)
    }
    assert len(box.abi) == 8


@pytest.mark.parametrize(
    ("value", "line"),
    [(LIMIT + 1, "src/Box.sol:20 revert TooLarge"), (2**255, "src/Math.sol:6 return")],
)
async def test_failure_in_deployed_contract_maps_to_its_source_line(
    build: dict[str, Any], value: int, line: str
) -> None:
    code = build["output"]["contracts"][BOX]["Box"]["evm"]["bytecode"]["object"]
    limit = LIMIT if value < 2**255 else 2**256 - 1
    sources = ContractRegistry.from_artifact_paths([BUILD_INFO])
    async with dev_chain() as ask:
        made = await ask.send(data=f"0x{code}{limit:064x}")
        sent = await ask.send(
            to=made["contractAddress"], data=f"{SET}{value:064x}", gas="0x20000"
        )
        trace = await ask("debug_traceTransaction", sent["transactionHash"], {})
        deployed = await ask("eth_getCode", made["contractAddress"], "latest")
    found = failing_line(sources, bytes.fromhex(deployed[2:]), trace)
    assert found is not None
    assert found.startswith(line)


async def test_failure_in_code_merged_by_optimizer_never_maps_to_a_wrong_line() -> None:
    """Each input makes one statement fail. solc merges the failure paths of several
    statements when it optimizes for size or compiles via IR.
    """
    build = json.loads(SHARED_CODE.read_text())
    sources, found = ContractRegistry.from_artifact_paths([SHARED_CODE]), []
    async with dev_chain() as ask:
        for path, source in build["input"]["sources"].items():
            [entry] = build["output"]["contracts"][path].values()
            made = await ask.send(data=f"0x{entry['evm']['bytecode']['object']}")
            at = made["contractAddress"]
            deployed = bytes.fromhex((await ask("eth_getCode", at, "latest"))[2:])
            lines = enumerate(source["content"].split("\n"), 1)
            wanted = {n: line for line, text in lines for n in NUMBER.findall(text)}
            for function, number in product(FUNCTIONS, ("0", *wanted)):
                data = f"{function}{int(number):064x}"
                trace = await ask("debug_traceCall", {"to": at, "data": data}, "latest")
                if trace["failed"] and number == "0":
                    break  # there are no more functions
                if trace["failed"]:
                    said = failing_line(sources, deployed, trace)
                    assert said is None or said.startswith(f"{path}:{wanted[number]} ")
                    found.append(said)
    assert len(found) >= 20
    assert any(found)


def test_contract_from_an_abi_only_file_is_named_after_the_file(
    build: dict[str, Any], project: Path
) -> None:
    abi = build["output"]["contracts"][BOX]["Box"]["abi"]
    for at, document in enumerate((abi, {"abi": abi})):
        path = project / f"Box{at}.json"
        path.write_text(json.dumps(document))
        [found] = ContractRegistry.from_artifact_paths([path]).source_maps
        assert (found.name, list(found.abi)) == (f"Box{at}", abi)
        assert not found.matches_code(bytes(1_000))


def test_foundry_build_index_file_is_ignored(project: Path) -> None:
    path = project / "0f3a.json"
    path.write_text('{"id": "0f3a", "source_id_to_path": {"0": "src/Box.sol"}}')
    assert not ContractRegistry.from_artifact_paths([path])


@pytest.mark.parametrize(
    "text",
    [
        '{"contracts": 5}',
        '{"contracts": {"a.sol": {"A": 5}}}',
        '{"abi": [], "deployedBytecode": "0xzz"}',
        '{"output": {}}',
        '{"contracts": {}, "sourceList": 5}',
    ],
)
def test_damaged_compiler_output_error_names_the_file(project: Path, text: str) -> None:
    path = project / "damaged.json"
    path.write_text(text)
    with pytest.raises(SourcesError, match=r"damaged\.json.*solc"):
        ContractRegistry.from_artifact_paths([path])
