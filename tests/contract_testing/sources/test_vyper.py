"""Tests that a failure is shown with the Vyper source line where it originated."""

import asyncio
import json
import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourcesError
from tests.contract_testing.devchain.asking import dev_chain

SOURCE = """# pragma version 0.4.3

LIMIT: immutable(uint256)

@deploy
def __init__(limit: uint256):
    LIMIT = limit

@external
def use(amount: uint256) -> uint256:
    assert amount <= LIMIT, "too_much"
    return LIMIT - amount - 1
"""
ASSERTED, SUBTRACTED = 11, 12


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the source and return the path of the output."""
    pytest.importorskip("vyper", reason="the compiler is not installed")
    folder = tmp_path_factory.mktemp("sources")
    (folder / "limit.vy").write_text(SOURCE)
    ended = subprocess.run(
        [sys.executable, "-m", "vyper", "-f", "combined_json", "limit.vy"],
        capture_output=True,
        text=True,
        check=True,
        cwd=folder,
    )
    path = folder / "limit.json"
    path.write_text(ended.stdout)
    return path


def bytecode_of(compiled: Path) -> str:
    found: dict[str, Any] = json.loads(compiled.read_text())
    code: str = found["limit.vy"]["bytecode"]
    return code


@pytest.mark.parametrize(
    ("amount", "line", "words"),
    [(8, ASSERTED, "user revert with reason"), (7, SUBTRACTED, "safesub")],
)
async def test_failure_is_logged_with_its_vyper_source_line(
    compiled: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    amount: int,
    line: int,
    words: str,
) -> None:
    monkeypatch.chdir(compiled.parent)
    caplog.set_level(logging.INFO, "chandlery.dev")
    code = bytecode_of(compiled) + f"{7:064x}"
    async with dev_chain(
        sources=ContractRegistry.from_artifact_paths([compiled])
    ) as ask:
        at = (await ask.send(data=code))["contractAddress"]
        selector = (await ask("web3_sha3", "0x" + b"use(uint256)".hex()))[:10]
        data = selector + f"{amount:064x}"
        await ask.send(to=at, data=data, gas="0x20000")
        async with asyncio.timeout(10):
            while f"limit.vy:{line}" not in caplog.text:
                await ask.node.chain.run_blocking(lambda: None)
    text = SOURCE.splitlines()[line - 1].strip()
    assert f"limit.vy:{line} ({words}) {text}" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}x",
        '{"a.vy": {}}',
        '{"a.vy": 5}',
        '{"a":' * 99_999 + "1" + "}" * 99_999,
    ],
)
def test_error_for_invalid_vyper_output_suggests_the_combined_json_format(
    tmp_path: Path, text: str
) -> None:
    path = tmp_path / "x.json"
    path.write_text(text)
    with pytest.raises(SourcesError, match="combined_json"):
        ContractRegistry.from_artifact_paths([path])
    with pytest.raises(SourcesError, match="combined_json"):
        ContractRegistry.from_artifact_paths([tmp_path / "none.json"])


def test_failure_in_imported_module_names_its_file_and_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("vyper", reason="the compiler is not installed")
    (tmp_path / "parts").mkdir()
    (tmp_path / "parts" / "sums.vy").write_text(
        "@internal\ndef add(a: uint256) -> uint256:\n    return a + 1\n"
    )
    (tmp_path / "main.vy").write_text(
        "from ethereum.ercs import IERC20\nfrom parts import sums\n"
        "total: uint256\n\n@deploy\ndef __init__():\n    self.total = sums.add(1)\n\n"
        "@external\ndef raise_it():\n    self.total = sums.add(self.total)\n"
        "@external\n@view\ndef get() -> uint256:\n    return self.total\n"
    )
    monkeypatch.chdir(tmp_path)
    words = ["-f", "combined_json", "main.vy", "-o", "main.json"]
    subprocess.run([sys.executable, "-m", "vyper", *words], check=True)
    [found] = ContractRegistry.from_artifact_paths([Path("main.json")]).source_maps
    assert found.creation_source_map is not None
    lines = {("main.vy", 11), ("main.vy", 15), ("parts/sums.vy", 3)}
    assert set(found.statement_locations_by_pc().values()) == lines
    assert ("main.vy", 7) in set(
        found.creation_source_map.statement_locations_by_pc().values()
    )
    marked = [
        at for at, words in found.failure_kinds_by_pc.items() if words == "safeadd"
    ]
    ran = [found.bytecode.index(b"\xfd"), *range(max(marked), -1, -1)]
    assert found.describe_failure(ran) == "parts/sums.vy:3 (safeadd) return a + 1"


def test_compiler_timeout_raises_sources_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("vyper", reason="the compiler is not installed")
    monkeypatch.setattr(
        "chandlery.contract_testing.sources.build_tools.BUILD_TIMEOUT_S", 0
    )
    source = tmp_path / "Slow.vy"
    source.write_text("count: public(uint256)\n")
    with pytest.raises(SourcesError, match="timed out"):
        SmartContractProject(tmp_path).find_contract("Slow")
