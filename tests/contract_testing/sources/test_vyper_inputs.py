"""Tests that a Vyper contract is compiled again exactly when its inputs change."""

import time

import pytest

from chandlery.contract_testing.sources import vyper
from chandlery.contract_testing.sources.files import MTIME_RESOLUTION_NS
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.vyper_inputs import find_inputs


def write(folder, name, text=""):
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text)


@pytest.mark.parametrize(
    ("statement", "files"),
    [
        ("import one", ["src/one.vy", "one.vyi", "one.json"]),
        ("import lib.one as uno  # import two", ["lib/one.vy"]),
        ("from lib import one, two as dos", ["lib/one.vy", "lib/two.vy"]),
        ("from lib import (  # (both)\n one,\n two,\n)", ["lib/one.vy", "lib/two.vy"]),
        ("from lib \\\n import one; import two", ["lib/one.vy", "two.vy"]),
        ("from . import one\r\nfrom ..lib import two", ["src/one.vy", "lib/two.vy"]),
        ("from .import one", ["src/one.vy"]),
        ("important: uint256", []),
    ],
)
def test_inputs_are_the_files_that_an_import_could_mean(tmp_path, statement, files):
    for name in {*files, "two.vy", "ant.vy", "lib/other.vy"}:
        write(tmp_path, name)
    write(tmp_path, "src/Main.vy", statement)
    found = find_inputs(tmp_path / "src/Main.vy", [tmp_path]).hashes
    assert found.keys() == {str(tmp_path / name) for name in ("src/Main.vy", *files)}


def test_edit_beside_the_target_of_a_link_reaches_the_contract(tmp_path, monkeypatch):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    getter = "@external\ndef fee() -> uint256:\n    return rates.FEE\n"
    write(tmp_path, "shared/Pool.vy", f"from . import rates\n{getter}")
    (root := tmp_path / "project").mkdir()
    (root / "Pool.vy").symlink_to(tmp_path / "shared/Pool.vy")
    codes = set()
    for fee in (1, 2):
        write(tmp_path, "shared/rates.vy", f"FEE: constant(uint256) = {fee}\n")
        [contract] = vyper.compile_vyper(root / "Pool.vy", root)
        codes.add(contract.creation_code_hex)
    assert len(codes) == 2


@pytest.mark.parametrize("is_new_process", [False, True])
def test_only_a_change_of_its_inputs_recompiles_a_contract(
    tmp_path, monkeypatch, is_new_process
):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    compiled = []

    def run_vyper(compiler, name, root):
        compiled.append(name)
        lines = {"pc_pos_map": {}}
        return {name: {"bytecode": "00", "bytecode_runtime": "00", "source_map": lines}}

    monkeypatch.setattr(vyper, "run_vyper", run_vyper)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    # Files count as old at once, so that their revisions are relied on.
    monkeypatch.setattr(
        "chandlery.contract_testing.sources.files.MTIME_RESOLUTION_NS", 0
    )
    project = SmartContractProject(tmp_path)

    def compiled_after(name, text):
        time.sleep(MTIME_RESOLUTION_NS / 1e9)
        write(tmp_path, name, text)
        compiled.clear()
        if is_new_process:
            vyper._LOADED_CONTRACTS.clear()
        project.find_contract("Pool"), project.find_contract("Mock")
        return compiled.copy()

    write(tmp_path, "src/Pool.vy", "import fees")
    write(tmp_path, "fees.vy", "import rates")
    write(tmp_path, "rates.vy", "import fees")
    assert compiled_after("Mock.vy", "") == ["src/Pool.vy", "Mock.vy"]
    assert compiled_after("Mock.vy", "") == compiled_after("Other.vy", "") == []
    assert compiled_after("Mock.vy", "# edited") == ["Mock.vy"]
    assert compiled_after("rates.vy", "# edited") == ["src/Pool.vy"]
    assert compiled_after("src/fees.vy", "# hides the other") == ["src/Pool.vy"]
