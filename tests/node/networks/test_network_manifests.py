"""Tests that the nodes of a local network find each other in containers."""

import json
import re
import shlex
from pathlib import Path

import compose_spec
import pytest
import yaml

from chandlery.common.node_urls import rpc_url_from_node_config
from chandlery.node.config import load_config
from chandlery.node.networks.layout import (
    LocalNode,
    NetworkPlan,
    create_network,
    update_node_toml,
)
from chandlery.node.networks.manifests import render_manifest
from chandlery.node.transport.settings import parse_dial_target
from tests.commands import called
from tests.programs import judged


@pytest.fixture
def nodes(tmp_path: Path) -> list[LocalNode]:
    plan = NetworkPlan(2, rpc_port=9545, accounts=1, followers=1)
    return create_network(tmp_path / "net", plan)


def dialled(node: LocalNode, environment: dict[str, str]) -> set[tuple[bytes, str]]:
    peers = load_config(node.directory, environment=environment).p2p.peers
    return {(peer.address, peer.endpoint) for peer in map(parse_dial_target, peers)}


def others(
    node: LocalNode, nodes: list[LocalNode], prefix: str
) -> set[tuple[bytes, str]]:
    return {
        (other.address, other.p2p_address.replace("127.0.0.1", prefix + other.name))
        for other in nodes
        if other != node
    }


def test_network_gets_one_compose_file_that_publishes_only_on_loopback(
    nodes: list[LocalNode], tmp_path: Path
) -> None:
    out = tmp_path / "out"
    words = ("node", "manifests", str(tmp_path / "net"), "--format", "compose")
    assert called(*words, "--out", str(out)).returncode == 0
    text = (out / "compose.yaml").read_text()
    assert called(*words).stdout == text
    compose_spec.PyCompose.from_yaml(text)
    services = yaml.safe_load(text)["services"]
    assert list(services) == ["node1", "node2", "node3"]
    for node in nodes:
        service = services[node.name]
        assert dialled(node, service["environment"]) == others(node, nodes, "")
        config = load_config(node.directory, environment=service["environment"])
        assert config.p2p.address == f"{node.name}:{config.p2p.port}"
        assert config.metrics.port != config.rpc.port
        assert service["healthcheck"]["test"][-2:] == [
            str(config.metrics.port),
            "/ready",
        ]
        assert service["init"] is True
        assert service["volumes"][0]["source"] == str(node.directory)
        ports = (config.p2p.port, config.rpc.port)
        assert service["ports"] == [f"127.0.0.1:{port}:{port}" for port in ports]
    endpoints = json.loads((out / "descriptor.json").read_text())["endpoints"]
    assert [row["url"] for row in endpoints] == [
        rpc_url_from_node_config(node.directory) for node in nodes
    ]
    assert (out / "accounts.json").is_file()


def test_separate_compose_files_share_a_network_and_name_themselves(
    nodes: list[LocalNode], tmp_path: Path
) -> None:
    out = tmp_path / "out"
    networks = set()
    for node in nodes:
        words = ("manifests", str(node.directory), "--format", "compose")
        path = Path(called("node", *words, "--out", str(out)).stdout.splitlines()[0])
        [options] = re.findall(r"docker compose (.*)up ", path.read_text())
        arguments = (*shlex.split(options), "config", "--format", "json")
        project = json.loads(judged("docker-compose", *arguments, folder=out))
        service = project["services"]["node"]
        assert service["networks"]["default"]["aliases"] == [f"chandlery-{node.name}"]
        assert dialled(node, service["environment"]) == others(
            node, nodes, "chandlery-"
        )
        networks.add(project["networks"]["default"]["name"])
    assert len(networks) == 1


def test_pods_dial_each_others_services(nodes: list[LocalNode]) -> None:
    for node in nodes:
        service, pods = yaml.safe_load_all(
            render_manifest(node.directory, "kubernetes")
        )
        [container] = pods["spec"]["template"]["spec"]["containers"]
        environment = {row["name"]: row["value"] for row in container["env"]}
        assert service["metadata"]["name"] == f"chandlery-{node.name}"
        assert dialled(node, environment) == others(node, nodes, "chandlery-")
        assert environment["CHANDLERY_P2P_ADDRESS"].startswith(f"chandlery-{node.name}")


@pytest.mark.parametrize("host", ["anna.example", "127.0.0.1"])
def test_peer_outside_the_network_keeps_its_address_and_loopback_gets_a_warning(
    nodes: list[LocalNode], host: str, caplog: pytest.LogCaptureFixture
) -> None:
    directory = nodes[0].directory
    peers = [f"0x{'ab' * 20}@{host}:30301"]
    update_node_toml(directory / "node.toml", {"p2p.peers": peers})
    assert "CHANDLERY_P2P_PEERS" not in render_manifest(directory, "compose")
    assert ("cannot reach" in caplog.text) == (host == "127.0.0.1")


@pytest.mark.usefixtures("nodes")
def test_network_has_no_systemd_unit(tmp_path: Path) -> None:
    done = called("node", "manifests", str(tmp_path / "net"))
    assert (done.returncode, "--format compose" in done.stderr) == (2, True)
