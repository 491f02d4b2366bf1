"""Tests that a lookup gives the code of a clean build, and how often the tool runs."""

import random
import shutil
import subprocess
import sys

import pytest

from chandlery.contract_testing.sources.build_tools import detect_build_tools
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import read_contracts
from chandlery.contract_testing.sources.source_map import SourcesError
from tests import programs
from tests.contract_testing.sources.test_builds import install, write

pytestmark = pytest.mark.slow

DEPENDENCY = "contract Fee { uint public fee = %d; }"


class EditedProject:
    """A project in which each method whose name begins with `change` makes one edit."""

    def __init__(self, root, tool):
        self.root = root
        self.tool = tool
        self.config = root / (
            "foundry.toml" if tool == "forge" else "hardhat.config.js"
        )
        self.original_config = self.config.read_text() if tool != "solc" else ""
        self.shop_path = "contracts/Shop.sol"
        self.package = "fees"
        self.number = 1
        for name in ("fees", "other-fees"):
            package = {"name": name, "version": "1.0.0"}
            write(root, {f"node_modules/{name}/package.json": package})
        self.repair()
        self.change_remapping()

    def repair(self):
        rate = "../" * (self.shop_path.count("/") - 1) or "./"
        shop = f'import "{rate}Rate.sol"; import "fees/Fee.sol";'
        write(self.root, {self.shop_path: shop + "contract Shop is Rate, Fee {}"})
        if not (self.root / "contracts/Rate.sol").exists():
            self.change_import()
        if not (self.root / f"node_modules/{self.package}/Fee.sol").exists():
            self.change_dependency()

    def change_import(self):
        rate = f"contract Rate {{ uint public rate = {self.number}; }}"
        write(self.root, {"contracts/Rate.sol": rate})

    def change_dependency(self):
        for name in ("fees", "other-fees"):
            source = DEPENDENCY % (self.number + len(name))
            write(self.root, {f"node_modules/{name}/Fee.sol": source})

    def change_location(self):
        (self.root / self.shop_path).unlink()
        self.shop_path = f"contracts/v{self.number}/Shop.sol"
        self.repair()

    def change_name(self):
        write(self.root, {self.shop_path: "contract Renamed {}"})

    def change_by_removing_the_source(self):
        (self.root / self.shop_path).unlink()

    def change_by_removing_an_import(self):
        (self.root / "contracts/Rate.sol").unlink()

    def change_by_removing_a_dependency(self):
        (self.root / f"node_modules/{self.package}/Fee.sol").unlink()

    def change_remapping(self):
        if self.tool in ("forge", "solc"):
            self.package = "other-fees" if self.package == "fees" else "fees"
            write(self.root, {"remappings.txt": f"fees/=node_modules/{self.package}/"})

    def change_unused_remapping(self):
        if self.tool in ("forge", "solc"):
            with (self.root / "remappings.txt").open("a") as file:
                file.write(f"\nunused{self.number}/=contracts/")

    def change_settings(self):
        text = self.original_config
        folder = f"out{self.number}"
        if self.tool == "forge":
            text += f'optimizer_runs = {self.number}\nout = "{folder}"\n'
        else:
            optimizer = f"{{optimizer: {{enabled: true, runs: {self.number}}}}}"
            text = text.replace('solidity: "0.8.39"', 'solidity: {version: "0.8.39"}')
            text = text.replace(
                "solidity: {",
                f'paths: {{artifacts: "{folder}"}}, '
                f"solidity: {{settings: {optimizer}, ",
            )
        if self.tool != "solc":
            self.config.write_text(text)

    def change_by_building_with_other_settings(self):
        if self.tool == "forge":
            options = ["--optimize", "--optimizer-runs", "7777"]
            subprocess.run(["forge", "build", *options], cwd=self.root, check=True)


def looked_up_code(project):
    try:
        return project.find_contract("Shop").creation_code_hex
    except SourcesError:
        return None


def clean_build_code(root, copy, monkeypatch):
    """Build a copy without any cache or output. Return None if there is no Shop."""
    outputs = shutil.ignore_patterns("out*", "artifacts", "cache")
    shutil.copytree(root, copy, symlinks=True, ignore=outputs)
    with monkeypatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(copy / ".cache"))
        if not (tools := detect_build_tools(copy)):
            return looked_up_code(SmartContractProject(copy))
    subprocess.run([tools[0].executable_path, "compile"], cwd=copy, capture_output=True)
    artifact = next(copy.glob("[ao]*/**/Shop.sol/Shop.json"), None)
    return artifact and read_contracts(artifact)[0].creation_code_hex


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("tool", ["forge", "solc", "hardhat2", "hardhat3"])
def test_code_equals_a_clean_build_after_each_random_change(
    tool, tmp_path, request, monkeypatch
):
    root = tmp_path / "project"
    root.mkdir()
    install(tool, root, request)
    if (packages := root / "node_modules").is_symlink():
        # The test edits packages, so it needs a folder of its own.
        shared = packages.resolve()
        packages.unlink()
        packages.mkdir()
        for name in (".bin", "hardhat", "solc"):
            (packages / name).symlink_to(shared / name)
    edited = EditedProject(root, tool)
    project = SmartContractProject(root)
    assert looked_up_code(project)
    changes = [name for name in dir(edited) if name.startswith("change")]
    random.Random(2).shuffle(changes)
    for change in changes:
        edited.number += 1
        getattr(edited, change)()
        expected = clean_build_code(root, tmp_path / change, monkeypatch)
        assert (expected is None) == ("removing" in change or "name" in change), change
        assert looked_up_code(project) == expected, change
        if expected is None:
            edited.repair()
            assert looked_up_code(project), change


DEPLOYING_TESTS = """
import pytest

@pytest.mark.parametrize("attempt", range(4))
def test_deploy(devchain, attempt):
    devchain.deploy("Shop")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "outcome"),
    [("contract Shop {}", "4 passed"), ("contract Shop {", "4 failed")],
)
def test_xdist_workers_started_outside_the_project_share_one_build(
    source, outcome, tmp_path, request
):
    root = tmp_path / "project"
    root.mkdir()
    install("forge", root, request)
    log = tmp_path / "commands"
    wrapper = f'#!/bin/sh\necho "$1" >> {log}\nexec {programs.foundry("forge")} "$@"\n'
    files = {
        "node_modules/.bin/forge": wrapper,
        "src/Shop.sol": source,
        "tests/test_shop.py": DEPLOYING_TESTS,
        "../sibling/Shop.sol": "contract Shop {}",
    }
    write(root, files)
    (root / "node_modules/.bin/forge").chmod(0o755)
    command = [sys.executable, "-m", "pytest", "-n", "2", "project/tests"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert outcome in result.stdout
    assert log.read_text().split().count("build") == 1
