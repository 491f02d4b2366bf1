"""Tests that Solidity is compiled on demand, and that no outdated build is deployed."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from chandlery.contract_testing.sources.imports import ImportResolver, read_solidity
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.testing import DevChain
from tests import programs
from tests.clients.test_foundry import configure_forge

HEADER = "// SPDX-License-Identifier: MIT\npragma solidity ^0.8.0;\n"
VAULT = """import {Rates} from "%s";
contract Vault { function rate() external pure returns (uint) { return Rates.get(); } }
"""
RATES = "library Rates { function get() external pure returns (uint) { return %s; } }"
HARDHAT_2 = """const {subtask} = require("hardhat/config");
subtask("compile:solidity:solc:get-build", async () => (
  {compilerPath: "%s", isSolcJs: true, version: "0.8.39", longVersion: "0.8.39"}));
module.exports = {solidity: "0.8.39"};
"""
HARDHAT_3 = 'export default {solidity: {version: "0.8.39", path: "%s"}};'
CODE = {"abi": [], "bin": "6001", "bin-runtime": "00"}
OUTPUTS = {
    "combined": {"contracts": {"Vault.sol:Vault": CODE}, "sourceList": ["Vault.sol"]},
    "no maps": {"contracts": {"Vault.sol:Vault": CODE}},
    "standard": {
        "contracts": {
            "Vault.sol": {"Vault": {"evm": {"bytecode": {"object": "6001"}}}}
        },
        "sources": {"Vault.sol": {"id": 0}},
    },
    "plain": CODE,
    "hardhat": {"_format": "hh-sol-artifact-1", "sourceName": "Vault.sol", **CODE},
}


def write(root, files):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        text = content if isinstance(content, str) else json.dumps(content)
        (root / name).write_text(HEADER * name.endswith(".sol") + text)


def make_newer(file):
    later = file.stat().st_mtime + 60
    os.utime(file, (later, later))


def install(tool, root, request):
    """Set a project up for one tool, and hide all others."""
    folder = {"hardhat2": "javascript", "hardhat3": "hardhat3"}.get(tool, "contracts")
    node, packages = programs.javascript(folder)
    soljson = programs.javascript("contracts")[1] / "solc/soljson.js"
    links = {"node": node}
    if tool == "forge":
        configure_forge(root)
        links["forge"] = programs.foundry("forge")
    else:
        (root / "node_modules").symlink_to(packages)
    if tool == "hardhat2":
        write(root, {"hardhat.config.js": HARDHAT_2 % soljson, "package.json": {}})
    if tool == "hardhat3":
        package = {"name": "vault", "version": "1.0.0", "type": "module"}
        write(root, {"hardhat.config.js": HARDHAT_3 % soljson, "package.json": package})
    for name, target in links.items():
        (request.getfixturevalue("no_compilers") / name).symlink_to(target)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tool",
    [
        "forge",
        *(
            pytest.param(tool, marks=pytest.mark.long)
            for tool in ("solc", "hardhat2", "hardhat3")
        ),
    ],
)
def test_a_contract_is_compiled_again_only_after_an_import_changes(
    tool, tmp_path, request, capsys
):
    install(tool, tmp_path, request)
    files = {"Main.sol": VAULT % "./Rates.sol", "Other.sol": "contract Other {}"}
    write(source := tmp_path / "contracts", files)
    with DevChain(tmp_path) as chain:
        for rate in (1, 2):
            write(source, {"Rates.sol": RATES % rate})
            assert chain.deploy("Vault").rate() == rate
            assert tool.rstrip("23") in capsys.readouterr().err
        assert chain.deploy("Vault").rate() == 2
        assert tool == "solc" or chain.deploy("Other")
        assert not capsys.readouterr().err
        write(source, {"Rates.sol": RATES % "undefined"})
        with pytest.raises(SourcesError, match="Undeclared identifier"):
            chain.deploy("Vault")


@pytest.mark.long
@pytest.mark.parametrize("tool", ["solc", "forge"])
def test_changed_remappings_cause_a_new_build(tool, tmp_path, request):
    install(tool, tmp_path, request)
    write(tmp_path, {f"lib/v{n}/Rates.sol": RATES % n for n in (1, 2)})
    write(tmp_path, {"src/Vault.sol": VAULT % "@rates/Rates.sol"})
    with DevChain(tmp_path) as chain:
        for rate in (1, 2):
            write(tmp_path, {"remappings.txt": f"@rates/=lib/v{rate}\r\n"})
            assert chain.deploy("Vault").rate() == rate


MIXED_VYPER = '''import pkg.rates as rates

@external
@view
def rate() -> uint256:
    """Return the rate."""
    return rates.RATE
'''


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tool", "libraries"),
    [
        ("forge", "lib"),
        pytest.param("forge", "../shared", marks=pytest.mark.long),
        pytest.param("hardhat2", "../node_modules", marks=pytest.mark.long),
        pytest.param("hardhat3", "../node_modules", marks=pytest.mark.long),
    ],
)
def test_solidity_and_vyper_build_together_and_import_from_libraries(
    tool, libraries, tmp_path, request
):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    (root := tmp_path / "project").mkdir()
    (tmp_path / "node_modules").mkdir()
    install(tool, root, request)
    if tool == "forge":
        with (root / "foundry.toml").open("a") as settings:
            settings.write(f'libs = ["{libraries}"]\n')
    package = root / libraries / "pkg"
    write(package, {"package.json": {"name": "pkg", "version": "1.0.0"}})
    rates = RATES.replace("external", "internal") % 1
    write(package, {"Rates.sol": rates, "Packaged.vy": MIXED_VYPER})
    sources = {"Vault.sol": VAULT % "pkg/Rates.sol", "Pool.vy": MIXED_VYPER}
    write(root / "contracts", sources)
    with DevChain(root) as chain:
        for rate in (2, 3):
            write(package, {"rates.vy": f"RATE: constant(uint256) = {rate}"})
            assert chain.deploy("Pool").rate() == rate
        assert chain.deploy("Vault").rate() == 1
        assert chain.deploy("pkg/Packaged.vy").rate() == 3
        assert chain.deploy_source(MIXED_VYPER).rate() == 3


@pytest.mark.usefixtures("no_compilers")
class TestWithoutACompiler:
    @pytest.mark.parametrize("kind", OUTPUTS)
    @pytest.mark.parametrize("edited", ["Vault.sol", "Rates.sol"])
    def test_build_output_older_than_its_source_is_rejected(
        self, tmp_path, kind, edited
    ):
        sources = {"Vault.sol": VAULT % "./Rates.sol", "Rates.sol": RATES % 1}
        write(tmp_path, sources | {"Vault.json": OUTPUTS[kind]})
        project = SmartContractProject(tmp_path)
        assert project.find_contract("Vault").creation_code_hex == "6001"
        make_newer(tmp_path / edited)
        with pytest.raises(SourcesError, match=f"{edited} was changed"):
            project.find_contract("Vault")

    def test_stale_build_output_is_rejected_when_given_by_path(self, tmp_path):
        write(tmp_path, {"Vault.sol": "contract Vault {}"})
        write(tmp_path, {"Vault.json": OUTPUTS["combined"]})
        make_newer(tmp_path / "Vault.sol")
        with pytest.raises(SourcesError, match="was changed"):
            SmartContractProject(tmp_path).find_contract("Vault.json")

    def test_the_old_build_of_a_moved_source_is_refused(self, tmp_path):
        old = OUTPUTS["hardhat"] | {"sourceName": "contracts/Vault.sol"}
        write(tmp_path, {"old/Vault.json": old, "src/Vault.sol": "contract Vault {}"})
        make_newer(tmp_path / "src/Vault.sol")
        with pytest.raises(SourcesError, match=r"src/Vault\.sol is not compiled"):
            SmartContractProject(tmp_path).find_contract("Vault")

    @pytest.mark.needs("git")
    def test_checkout_file_timestamps_do_not_mark_build_output_as_stale(self, tmp_path):
        write(tmp_path, {"Vault.sol": "contract Vault {}", "Vault.json": CODE})
        git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
        for words in ("init", "add .", "commit -m first"):
            subprocess.run([*git, *words.split()], cwd=tmp_path, check=True)
        make_newer(tmp_path / "Vault.sol")
        assert (
            SmartContractProject(tmp_path).find_contract("Vault").creation_code_hex
            == "6001"
        )
        write(tmp_path, {"Vault.sol": "contract Vault { uint a; }"})
        make_newer(tmp_path / "Vault.sol")
        with pytest.raises(SourcesError, match="was changed"):
            SmartContractProject(tmp_path).find_contract("Vault")

    def test_conflicting_artifacts_are_rejected_unless_one_is_build_tool_output(
        self, tmp_path
    ):
        old, project = OUTPUTS["hardhat"], SmartContractProject(tmp_path)
        write(tmp_path, {"a/Vault.json": old, "b/Vault.json": old})
        assert project.find_contract("Vault").creation_code_hex == "6001"
        write(tmp_path, {"artifacts/Vault.sol/Vault.json": old | {"bin": "6002"}})
        with pytest.raises(SourcesError, match=r"a/Vault.json or artifacts/"):
            project.find_contract("Vault")
        assert project.find_contract("a/Vault.json").creation_code_hex == "6001"
        (tmp_path / "hardhat.config.js").touch()
        assert project.find_contract("Vault").creation_code_hex == "6002"

    def test_the_artifact_of_a_removed_source_is_refused(self, tmp_path):
        artifact = {"sourceName": "src/Vault.sol", **CODE}
        write(
            tmp_path,
            {
                "foundry.toml": "",
                "src/Other.sol": "",
                "out/Vault.sol/Vault.json": artifact,
            },
        )
        with pytest.raises(SourcesError, match=r"Vault\.sol was removed"):
            SmartContractProject(tmp_path).find_contract("Vault")

    @pytest.mark.parametrize("name", ["Vault", "Vault.json"])
    def test_an_artifact_is_refused_after_its_import_was_removed(self, tmp_path, name):
        write(
            tmp_path,
            {"Vault.sol": VAULT % "./Rates.sol", "Vault.json": OUTPUTS["combined"]},
        )
        with pytest.raises(SourcesError, match=r"Rates\.sol was removed"):
            SmartContractProject(tmp_path).find_contract(name)

    def test_an_own_contract_hides_dependencies_of_the_same_name(self, tmp_path):
        files = {
            "Vault.sol": "contract Vault {}",
            "Vault.json": OUTPUTS["combined"],
            "lib/a/Vault.vy": "",
            "lib/b/Vault.sol": "contract Vault {}",
            "lib/b/Vault.json": CODE | {"bin": "6002"},
        }
        write(tmp_path, files)
        project = SmartContractProject(tmp_path)
        assert project.find_contract("Vault").creation_code_hex == "6001"
        write(tmp_path, {"Vault.vy": ""})
        with pytest.raises(SourcesError, match=r"Vault.vy:Vault or Vault.sol:Vault"):
            project.find_contract("Vault")

    def test_an_earlier_lookup_does_not_resolve_an_ambiguous_name(self, tmp_path):
        files = {
            "package.json": {"dependencies": {"a": "*", "b": "*"}},
            "node_modules/a/Vault.json": CODE,
            "node_modules/b/Vault.json": CODE | {"bin": "6002"},
        }
        write(tmp_path, files)
        project = SmartContractProject(tmp_path)
        assert project.find_contract("b/Vault.json").creation_code_hex == "6002"
        with pytest.raises(SourcesError, match=r"a/Vault.json or .*b/Vault.json"):
            project.find_contract("Vault")

    def test_missing_library_error_names_the_library(self, tmp_path):
        links = {"src/Rates.sol": {"Rates": [{"start": 1, "length": 20}]}}
        code = {"abi": [], "bytecode": f"0x73__${'1' * 34}$__", "linkReferences": links}
        write(tmp_path, {"node_modules/vault/Vault.json": code})
        project = SmartContractProject(tmp_path)
        with pytest.raises(SourcesError, match=r"library src/Rates\.sol:Rates"):
            project.linked_libraries(project.find_contract("vault/Vault.json"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_imports_and_contracts_in_comments_and_strings_are_ignored(
    tmp_path: Path, encoding
):
    text = """// import "a.sol"; contract A\r
    import {B, /* it's */ C}\r from './b.sol';
    abstract contract D { string s = "//contract E"; } library F {}"""
    (tmp_path / "x.sol").write_text(text, encoding)
    found = read_solidity(tmp_path / "x.sol")
    assert (found.import_paths, found.deployability_by_contract) == (
        ["./b.sol"],
        {"D": False, "F": True},
    )


def test_the_remapping_with_the_longest_context_and_prefix_applies(tmp_path):
    write(
        tmp_path, {"remappings.txt": "a/b/=y/\na/=x/\nold:a/=z/", "lib/c/src/C.sol": ""}
    )
    resolve = ImportResolver(tmp_path).resolve_import_path
    assert resolve("a/b/A.sol", "src/M.sol") == "y/A.sol"
    assert resolve("a/b/A.sol", "old/M.sol") == "z/b/A.sol"
    assert (
        resolve("c/C.sol")
        == resolve("../C.sol", "lib/c/src/d/D.sol")
        == "lib/c/src/C.sol"
    )
