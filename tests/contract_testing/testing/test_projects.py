"""Tests of the project in which a test finds its contracts, and of their coverage."""

import json

import pytest

from chandlery.contract_testing.sources.folders import library_folders
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.testing import DevChain, SourcesError
from tests.contract_testing.sources.test_builds import write
from tests.contract_testing.sources.test_solidity import BUILD_INFO
from tests.contract_testing.testing.test_gas_and_coverage import SUITE

pytest_plugins = ("pytester",)

LOOKUP_TEST = """
def test_lookup(devchain):
    assert devchain.project.find_contract("Shop").creation_code_hex == "%s"
"""


def artifact(code):
    return {"abi": [], "bytecode": f"0x{code}"}


def run(pytester, *arguments):
    return pytester.runpytest_inprocess("-pno:asyncio", *arguments)


@pytest.mark.parametrize(
    ("folder", "arguments", "count"),
    [
        ("repo", [], 2),
        ("repo", ["sdk/tests"], 1),
        ("repo/sdk/tests", [], 1),
        ("repo/lib/own", ["../../sdk", "."], 2),
        (".", ["repo"], 2),
    ],
)
def test_the_project_does_not_depend_on_how_pytest_is_started(
    pytester, monkeypatch, folder, arguments, count
):
    files = {
        ".git/HEAD": "",
        "Shop.json": artifact("6001"),
        "sdk/pyproject.toml": "",
        "sdk/tests/test_sdk.py": LOOKUP_TEST % "6001",
        "lib/own/pyproject.toml": "",
        "lib/own/Shop.json": artifact("6002"),
        "lib/own/test_own.py": LOOKUP_TEST % "6002",
    }
    write(pytester.path / "repo", files)
    monkeypatch.chdir(folder)
    run(pytester, *arguments).assert_outcomes(passed=count)


def test_the_ini_key_names_the_project_relative_to_the_ini_file(pytester):
    files = {
        "chain/Shop.json": artifact("6001"),
        "sdk/Shop.json": artifact("6002"),
        "sdk/pytest.ini": "[pytest]\ndevchain_project = ../chain",
        "sdk/test_sdk.py": LOOKUP_TEST % "6001",
    }
    write(pytester.path, files)
    run(pytester, "sdk").assert_outcomes(passed=1)
    result = run(pytester, "sdk", "-o", "devchain_project=missing")
    result.stdout.fnmatch_lines(["*devchain_project: *missing is not a directory"])


@pytest.mark.slow
def test_a_package_uses_the_sources_of_the_enclosing_project(tmp_path):
    pytest.importorskip("vyper")
    files = {
        "contracts/Shop.vy": "rate: public(uint256)\n",
        "sdk/Shop.json": [{"type": "fallback"}],
        "sdk/Mock.vy": "from contracts import Shop\nrate: public(uint256)\n",
    }
    write(tmp_path, files)
    project = SmartContractProject(tmp_path / "sdk", fallback_roots=[tmp_path])
    assert project.find_contract("Shop").path == "contracts/Shop.vy"
    assert project.find_contract("Mock").path == "sdk/Mock.vy"


@pytest.mark.parametrize(
    ("file", "text", "expected"),
    [
        ("pyproject.toml", "# moccasin", ["lib", "dependencies"]),
        ("pyproject.toml", '[tool.moccasin.project]\nlib = "deps"', ["deps"]),
        ("moccasin.toml", "", ["lib"]),
        ("foundry.toml", '[profile.default]\nlibs = ["x"]', ["x", "dependencies"]),
        ("hardhat.config.js", "", []),
    ],
)
def test_library_folders_come_from_the_settings(tmp_path, file, text, expected):
    write(tmp_path, {file: text})
    assert [folder.name for folder in library_folders(tmp_path)] == expected


@pytest.mark.slow
def test_a_moccasin_project_imports_its_libraries(tmp_path):
    pytest.importorskip("vyper")
    files = {
        "moccasin.toml": '[project]\nlib = "deps"',
        "deps/pypi/kit/Shop.vy": 'def check(a: bool):\n    assert not a, "no"\n',
        "src/Shop.vy": (
            "from kit import Shop\n@external\ndef buy():\n    Shop.check(True)\n"
        ),
    }
    write(tmp_path, files)
    with DevChain(tmp_path) as chain, chain.reverts("no") as caught:
        chain.deploy("Shop").buy()
    assert caught.value.line.startswith("deps/pypi/kit/Shop.vy:2 ")


def test_coverage_has_own_unnamed_contracts_in_any_order_of_tests(pytester):
    build = json.loads(BUILD_INFO.read_text().replace("src/Math.sol", "kit/Math.sol"))
    naming_test = "def test_name(devchain): devchain.project.find_contract('Box')"
    files = {
        "out/build.json": build,
        "test_run.py": SUITE,
        "test_name.py": naming_test,
    }
    write(pytester.path, files)
    package = pytester.path / "node_modules/kit"
    package.mkdir(parents=True)
    source = build["input"]["sources"]["kit/Math.sol"]
    (package / "Math.sol").write_text(source["content"])
    reports = set()
    for names in (["run"], ["run", "name"], ["name", "run"]):
        tests = [f"test_{name}.py" for name in names]
        assert run(pytester, "--chandlery-coverage", *tests).ret == 0
        reports.add((pytester.path / "lcov.info").read_text())
    [report] = reports
    assert {"SF:src/Box.sol", "DA:22,4"} <= set(report.split())
    assert "Math.sol" not in report


def test_reports_distinguish_contracts_of_the_same_path_in_two_projects(tmp_path):
    sources = ContractRegistry()
    for name in ("aa", "bb"):
        build = artifact("00") | {"sourceName": "Shop.sol", "deployedBytecode": name}
        write(tmp_path / name, {"Shop.json": build})
        SmartContractProject(tmp_path / name, sources).find_contract("Shop")
    names = list(map(sources.display_name, sources.source_maps))
    assert names == ["aa/Shop.sol:Shop", "bb/Shop.sol:Shop"]


SESSION_FIXTURE = """
import pytest

@pytest.fixture(scope="session")
def root(devchain_session):
    return devchain_session.project.root
"""


def test_a_shared_fixture_has_the_project_that_contains_all_its_tests(pytester):
    files = {".git/HEAD": "", "conftest.py": SESSION_FIXTURE}
    for name in ("aa", "bb"):
        files[f"{name}/foundry.toml"] = ""
        files[f"{name}/test_{name}.py"] = (
            "def test_it(devchain, root): assert devchain.project.root.parent == root"
        )
    write(pytester.path, files)
    run(pytester).assert_outcomes(passed=2)


@pytest.mark.parametrize("file", ["pyproject.toml", "template/foundry.toml"])
def test_unreadable_settings_of_another_tool_or_project_do_not_matter(tmp_path, file):
    write(tmp_path, {file: "{{ name }}", "Shop.json": artifact("6001")})
    assert SmartContractProject(tmp_path).find_contract("Shop").creation_code_hex


def test_a_contract_without_sources_has_no_attributes_for_internals(tmp_path):
    write(tmp_path, {"Shop.json": artifact("60015ff3")})
    with DevChain(tmp_path) as chain:
        shop = chain.deploy("Shop")
        for name in ("storage", "immutables", "internal"):
            assert not hasattr(shop, name)
            with pytest.raises(SourcesError):
                getattr(shop, name)
