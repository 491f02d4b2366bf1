"""Tests that the pragma chooses the compiler, which is downloaded only on request."""

import sys
from types import SimpleNamespace

import pytest
from packaging.version import Version

from chandlery.contract_testing.sources.compilers import (
    is_in_version_range,
    select_vyper,
)
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.testing import DevChain
from tests import programs
from tests.session import online_environment


@pytest.mark.parametrize(
    ("pragma", "allowed", "refused"),
    [
        ("0.8.20", "0.8.20", "0.8.21"),
        ("^0.7.2", "0.7.6", "0.8.0"),
        ("^0.7", "0.7.0", "0.6.12"),
        ("~0.6.2", "0.6.12", "0.6.1"),
        (">= 0.6.0<0.8.0", "0.7.6", "0.8.0"),
        ("0.7.x", "0.7.6", "0.8.0"),
        ("0.5.0 - 0.6", "0.6.12", "0.7.0"),
        ("=0.5.16 || >0.7", "0.8.1", "0.7.6"),
    ],
)
def test_solidity_pragmas_follow_npm_ranges(pragma, allowed, refused):
    assert is_in_version_range(Version(allowed).release, pragma)
    assert not is_in_version_range(Version(refused).release, pragma)


@pytest.mark.parametrize(
    ("pragma", "version"),
    [
        ("# @version 0.3.7", "0.3.7"),
        ("#pragma version ^0.3.1\r", "0.3.10"),
        ("# @version >=0.3.1 <0.3.9", "0.3.7"),
    ],
)
def test_the_vyper_pragma_selects_among_installed_compilers(
    no_compilers, tmp_path, pragma, version
):
    with pytest.raises(SourcesError, match="--chandlery-install-compilers"):
        select_vyper("Box.vy", pragma, tmp_path, may_install=False)
    (no_compilers / ".vvm").mkdir()
    for installed in ("0.3.7", "0.3.10"):
        (no_compilers / f".vvm/vyper-{installed}").touch()
    compiler = select_vyper("Box.vy", pragma, tmp_path, may_install=False)
    assert compiler.version == Version(version)


@pytest.mark.slow
def test_solc_is_installed_once_and_only_on_request(tmp_path, request, monkeypatch):
    node, packages = programs.javascript("contracts")
    home = request.getfixturevalue("no_compilers")
    (home / "node").symlink_to(node)

    def install_solc(version):
        (home / ".solcx").mkdir()
        (home / f".solcx/solc-v{version}").symlink_to(packages / ".bin/solcjs")

    releases = [Version(text) for text in ("0.9.0", "0.8.40", "0.8.39", "0.8.1")]
    solcx = SimpleNamespace(
        get_installable_solc_versions=lambda: releases, install_solc=install_solc
    )
    monkeypatch.setitem(sys.modules, "solcx", solcx)
    (tmp_path / "Lid.sol").write_text("pragma solidity <0.8.40;")
    (tmp_path / "Box.sol").write_text(
        'pragma solidity ^0.8.0; import "./Lid.sol"; contract Box {}'
    )
    with pytest.raises(SourcesError, match="--chandlery-install-compilers"):
        SmartContractProject(tmp_path).find_contract("Box")
    for may_install in (True, True, False):
        project = SmartContractProject(tmp_path, install_compilers=may_install)
        assert project.find_contract("Box").creation_code_hex
    assert (home / ".solcx/solc-v0.8.39").exists()


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.3.10", "0.4.1"])
def test_vyper_is_installed_from_the_package_index(tmp_path, monkeypatch, version):
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.delenv("SSL_CERT_DIR")
    for name, value in online_environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    source = f"# pragma version {version}\n@external\ndef go(a: uint256):\n"
    (tmp_path / "Box.vy").write_text(source + "    assert a > 1  # dev: small\n")
    (tmp_path / "Lid.vy").write_text(source + "    pass\n")
    with DevChain(tmp_path, install_compilers=True) as chain, chain.reverts("small"):
        chain.deploy("Box").go(1)
    assert SmartContractProject(tmp_path).find_contract("Lid").creation_code_hex
