"""Tests of finding and deploying users' contract artifacts."""

import json
import subprocess
import sys

import pytest

from chandlery.node.primitives.keccak import keccak256
from tests.contract_testing.testing.handmade import (
    creation,
    function,
    returning,
    write_artifact,
)

SEVEN = creation(returning("6007"))
ABI = [function("seven", "", "uint256", "pure")]
BOX = """
held: public(uint256)

@deploy
def __init__(held: uint256):
    assert held > 0, "nothing"
    self.held = held
"""
FACTORY = """
@external
def make(blueprint: address, held: uint256) -> address:
    return create_from_blueprint(blueprint, held)
"""
INTERFACE = """
@external
@view
def held() -> uint256:
    ...
"""


@pytest.mark.parametrize(
    "code",
    [
        {"bytecode": SEVEN},
        {"bytecode": f"0x{SEVEN}"},
        {"bytecode": {"object": f"0x{SEVEN}"}},
        {"bin": SEVEN},
        {"evm": {"bytecode": {"object": SEVEN}}},
        {"deploymentBytecode": {"bytecode": f"0x{SEVEN}"}},
    ],
    ids=lambda code: str(code)[:24],
)
def test_artifact_with_only_abi_and_bytecode_can_be_deployed(
    project_chain, tmp_path, code
):
    (tmp_path / "Seven.json").write_text(json.dumps({"abi": ABI, **code}))
    assert project_chain.deploy("Seven").seven() == 7


def test_an_artifact_of_a_dependency_is_deployed_by_its_path(project_chain, tmp_path):
    path = tmp_path / "node_modules" / "@some" / "core" / "Seven.json"
    path.parent.mkdir(parents=True)
    old = {"name": "seven", "constant": True, "outputs": ABI[0]["outputs"]}
    path.write_text(json.dumps({"abi": [old], "bytecode": SEVEN}))
    for name in (path, "node_modules/@some/core/Seven.json"):
        seven = project_chain.deploy(name)
        deployment = project_chain.last_receipt
        assert seven.seven() == 7
        assert project_chain.last_receipt is deployment


def test_linked_library_is_reused_until_chain_is_reverted(project_chain, tmp_path):
    write_artifact(tmp_path, "Math", [], f"73{'00' * 20}00")
    placeholder = f"__${keccak256(b'Math:Math').hex()[:34]}$__"
    abi = [function("library", "", "address", "pure")]
    write_artifact(tmp_path, "User", abi, returning(f"73{placeholder}"))
    with project_chain.isolated():
        first = project_chain.deploy("User").library()
        assert project_chain.deploy("User").library() == first
    write_artifact(tmp_path, "Other", [], "00")
    assert project_chain.deploy("Other") == first  # The address is reused.
    math = project_chain.deploy("Math")
    assert project_chain.deploy("User").library() == math != first


@pytest.mark.slow
def test_vyper_output_deploys_without_its_source(project_chain, tmp_path):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    (tmp_path / "Box.vy").write_text(BOX)
    command = ["-m", "vyper", "-f", "combined_json", "Box.vy", "-o", "Box.json"]
    subprocess.run([sys.executable, *command], cwd=tmp_path, check=True)
    (tmp_path / "Box.vy").unlink()
    assert project_chain.deploy("Box", 7).held() == 7
    with project_chain.reverts("nothing"):
        project_chain.deploy("Box", 0)


@pytest.mark.slow
def test_contract_from_a_vyper_blueprint_is_callable_through_a_vyi_interface(
    project_chain, tmp_path
):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    for name, text in {
        "Box.vy": BOX,
        "Maker.vy": FACTORY,
        "IBox.vyi": INTERFACE,
    }.items():
        (tmp_path / name).write_text(text)
    blueprint = project_chain.deploy_blueprint("Box")
    made = project_chain.deploy("Maker").make(blueprint, 7)
    for name in ("Box", "IBox", "IBox.vyi"):
        assert project_chain.contract(name, made).held() == 7
    with pytest.raises(Exception, match="IBox is an interface"):
        project_chain.deploy("IBox")
