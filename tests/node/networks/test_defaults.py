"""Tests that a new network's rules, chain id and executor are safe by default."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from chandlery.node.app.main import open_node
from chandlery.node.chain.genesis import Genesis, load_genesis
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.cli import validators
from chandlery.node.cli.main import main
from chandlery.node.config import load_config
from chandlery.node.execution.select import ExecutorUnavailable
from chandlery.node.networks.founding import create_node
from chandlery.node.networks.planning import check_settings_match_network
from chandlery.node.networks.settings import read_network_settings
from chandlery.node.storage.keystore import load_node_key

ON_PY_EVM = {"executor.kind": "pyevm", "rpc.port": 0, "p2p.port": 0, "metrics.port": 0}


def run(*words: object) -> None:
    assert main(list(map(str, words))) == 0


def init(directory: Path, *options: object) -> Genesis:
    ports = ("--rpc-port", 0, "--p2p-port", 0)
    run("init", directory, "--validators", 1, *ports, *options)
    return load_genesis(directory)


def found(directory: Path, start: int = 1_700_000_000) -> Genesis:
    line = create_node(directory, "127.0.0.1:30301").peer_line
    run("genesis", "agree", line, "--time", start, "--node", directory)
    return load_genesis(directory)


def follower_of(founder: Path) -> Path:
    follower = founder.with_name("follower")
    line = f"0x{load_node_key(founder).address.hex()}@127.0.0.1:1"
    run(
        "join",
        founder / "genesis.json",
        "--peer",
        line,
        "--dir",
        follower,
        "--no-start",
    )
    return follower


async def executor_of(directory: Path, **overrides: Any) -> str:
    config = load_config(directory, ON_PY_EVM | overrides)
    key = load_node_key(directory)
    async with open_node(config, load_genesis(directory), key) as node:
        return node.chain.executor.name


def test_new_networks_use_osaka(tmp_path: Path) -> None:
    for genesis in init(tmp_path / "local"), found(tmp_path / "agreed"):
        assert genesis.consensus.initial_evm_rules.fork == Hardfork.OSAKA


def test_prague_network_stays_on_prague_when_its_network_file_names_no_fork(
    tmp_path: Path,
) -> None:
    (file := tmp_path / "network.toml").write_text("validators = 1\n")
    init(tmp_path / "net", "--hardfork", "prague")
    check_settings_match_network(tmp_path / "net", read_network_settings(file, {}))
    rules = load_genesis(tmp_path / "net/node1").consensus.initial_evm_rules
    assert rules.fork == Hardfork.PRAGUE


def test_networks_of_other_founders_get_other_chain_ids(tmp_path: Path) -> None:
    start = int(time.time())
    ids = {found(tmp_path / name, start).chain_id for name in "ab"}
    assert len(ids - {7101}) == 2


@pytest.mark.parametrize(
    ("settings", "is_local"),
    [
        ("", True),
        ('host = "127.0.0.2"', True),
        ('nodes.all.public = {port = 8600, host = "127.0.0.1"}', True),
        ('host = "0.0.0.0"\nchain_id = 7101', True),
        ('host = "0.0.0.0"', False),
        ('nodes.node1.p2p.host = "0.0.0.0"', False),
        ('nodes.all.rpc.host = "0.0.0.0"', False),
        ("nodes.all.public.port = 8600", False),
    ],
)
def test_network_for_other_hosts_gets_its_own_chain_id(
    tmp_path: Path, settings: str, is_local: bool
) -> None:
    (file := tmp_path / "network.toml").write_text(settings)
    ids = {init(tmp_path / name, "--config", file).chain_id for name in "ab"}
    assert ids == {7101} if is_local else len(ids - {7101}) == 2
    descriptor = json.loads((tmp_path / "a/descriptor.json").read_text())
    assert descriptor["chain"]["chain_id"] in ids


async def test_only_a_validator_of_an_agreed_network_is_refused_py_evm(
    tmp_path: Path,
) -> None:
    found(tmp_path / "founder")
    with pytest.raises(ExecutorUnavailable, match="needs the native executor"):
        await executor_of(tmp_path / "founder")
    assert await executor_of(follower_of(tmp_path / "founder")) == "pyevm"
    init(tmp_path / "local")
    assert await executor_of(tmp_path / "local/node1") == "pyevm"


def test_candidate_on_py_evm_cannot_accept_a_seat_in_an_agreed_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found(tmp_path / "founder")
    candidate = follower_of(tmp_path / "founder")
    monkeypatch.setattr(validators, "call", lambda *_, **__: {"executor": "pyevm"})
    assert main(["validators", "accept", "--node", str(candidate)]) == 2
    assert "needs the native executor" in capsys.readouterr().err
