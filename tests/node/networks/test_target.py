"""Tests of the descriptor that `chandlery node manifests --out` writes."""

import json
from pathlib import Path

import pytest

from chandlery.node.networks.layout import NetworkPlan, create_network, update_node_toml
from tests.commands import called


@pytest.fixture
def net(tmp_path: Path) -> Path:
    create_network(tmp_path / "net", NetworkPlan(2, rpc_port=0, p2p_port=0, accounts=2))
    return tmp_path / "net"


def add(node: Path, out: Path, *words: str):
    return called("node", "manifests", str(node), "--out", str(out), *words)


def test_exported_network_description_lists_each_node_once_with_its_latest_url(
    net, tmp_path
) -> None:
    out = tmp_path / "out"
    for name, host in (("node1", "old"), ("node2", "two"), ("node1", "one")):
        update_node_toml(net / name / "node.toml", {"public.port": 8080})
        assert (
            add(net / name, out, "--host", host, "--format", "compose").returncode == 0
        )
    described = json.loads((out / "descriptor.json").read_text())
    urls = [endpoint["url"] for endpoint in described["endpoints"]]
    assert urls == ["http://one:8080", "http://two:8080"]
    assert [part["role"] for part in described["components"]] == ["validator"] * 2
    assert (out / "chandlery-node2.compose.yaml").is_file()
    assert (out / "accounts.json").stat().st_mode & 0o777 == 0o600


def test_manifests_command_rejects_a_host_that_the_node_does_not_listen_on(
    net, tmp_path
) -> None:
    done = add(net / "node1", tmp_path / "out", "--host", "203.0.113.7")
    assert (done.returncode, "[public]" in done.stderr) == (2, True)
    assert not (tmp_path / "out").exists()


def test_exporting_a_network_description_into_the_network_directory_is_refused(
    net,
) -> None:
    before = sorted(net.iterdir())
    assert "choose another --out" in add(net / "node1", net).stderr
    assert sorted(net.iterdir()) == before
