"""Tests of the settings that a new or repaired node of a local network gets."""

from pathlib import Path
from typing import Any

from chandlery.node.config import load_config
from chandlery.node.networks import roster
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from chandlery.node.networks.repair import repair_network

TOKEN = "a-token-of-the-network"


def created(directory: Path, validators: int, **plan: Any) -> list[LocalNode]:
    return create_network(
        directory, NetworkPlan(validators, rpc_port=0, p2p_port=0, accounts=0, **plan)
    )


def test_repair_rebuilds_a_lost_config_without_copying_pruning_settings(
    tmp_path: Path,
) -> None:
    pruning = {"storage.archive": False, "storage.keep_blocks": 512}
    settings = {"rpc.token": TOKEN, "rpc.max_batch": 7}
    created(tmp_path, 2, settings=settings, node_settings={"node1": pruning})
    (tmp_path / "node2/node.toml").unlink()
    assert len(repair_network(tmp_path)) == 1
    config = load_config(tmp_path / "node2", environment={})
    assert (config.rpc.token, config.rpc.max_batch) == (TOKEN, 7)
    assert config.storage.archive
    assert not (tmp_path / "node2/node.toml").stat().st_mode & 0o077


def test_added_node_gets_a_new_rpc_token_when_tokens_are_per_node(
    tmp_path: Path,
) -> None:
    own = {name: {"rpc.token": TOKEN + name} for name in ("node1", "node2")}
    places = created(tmp_path, 2, node_settings=own)
    settings = roster.settings_shared_by_most_nodes(
        [load_config(p.directory) for p in places]
    )
    assert len(settings["rpc.token"]) >= 16
    assert TOKEN not in settings["rpc.token"]


def test_repair_does_not_rewrite_config_after_an_interrupted_node_removal(
    tmp_path: Path,
) -> None:
    _, second = created(tmp_path, 2, settings={"rpc.token": TOKEN})
    roster.retire_node(tmp_path, second)
    (tmp_path / "removed/node2").rename(second.directory)
    path = tmp_path / "node1/node.toml"
    before = path.read_text()
    assert repair_network(tmp_path) == []
    assert path.read_text() == before
    assert not path.stat().st_mode & 0o077
