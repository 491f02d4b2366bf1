"""Tests that the private JSON-RPC port has a secret wherever other hosts can reach it,
and that manifests publish only what node.toml opens.
"""

import stat
from pathlib import Path
from typing import Any

import pytest
import yaml

from chandlery.node.app import main as app
from chandlery.node.cli.main import main
from chandlery.node.config import NodeConfig, load_config
from chandlery.node.networks.layout import NetworkPlan, create_network, update_node_toml
from chandlery.node.networks.manifests import render_manifest

EVERYWHERE = "0.0.0.0"


@pytest.fixture(autouse=True)
def no_token_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHANDLERY_RPC_TOKEN", raising=False)


def run(*words: object) -> int:
    return main(list(map(str, words)))


def token_of(node: Path) -> str:
    token = load_config(node, environment={}).rpc.token
    assert not token or stat.S_IMODE((node / "node.toml").stat().st_mode) == 0o600
    return token


def network(directory: Path, **options: Any) -> list[Path]:
    plan = NetworkPlan(validators=2, rpc_port=0, p2p_port=0, accounts=0, **options)
    return [node.directory for node in create_network(directory / "net", plan)]


def test_network_gets_one_token_only_beyond_loopback(tmp_path: Path) -> None:
    assert set(map(token_of, network(tmp_path / "local"))) == {""}
    [token] = set(map(token_of, network(tmp_path / "open", host=EVERYWHERE)))
    assert len(token) >= 16


def test_token_in_the_environment_is_the_one_that_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHANDLERY_RPC_TOKEN", "t" * 16)
    assert set(map(token_of, network(tmp_path, host=EVERYWHERE))) == {"t" * 16}


@pytest.mark.parametrize("has_settings", [False, True])
@pytest.mark.parametrize("command", ["new", "join"])
def test_new_node_beyond_loopback_gets_a_token_that_is_not_printed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str, has_settings: bool
) -> None:
    node = tmp_path / "me"
    if has_settings:
        node.mkdir()
        (node / "node.toml").write_text("[log]\nlevel = 'debug'\n")
    words: tuple[object, ...] = ("node", "new", node, "--address", "127.0.0.1:30301")
    if command == "join":
        words = ("join", network(tmp_path)[0].parent, "--dir", node, "--no-start")
    assert run(*words, "--rpc-host", EVERYWHERE) == 0
    output = "".join(capsys.readouterr())
    assert "[rpc] token" in output
    assert token_of(node) not in output


@pytest.mark.parametrize("source", ["flag", "variable"])
def test_start_refuses_an_address_beyond_loopback_without_a_token(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    source: str,
) -> None:
    node, _ = network(tmp_path)
    monkeypatch.setattr(app, "configure_logging", lambda _: None)
    monkeypatch.setattr(app, "reopen_logs_on_sighup", lambda: None)
    monkeypatch.setattr(app, "load_node_key", lambda _: pytest.fail("it starts"))
    flags = ["--rpc-host", EVERYWHERE] if source == "flag" else []
    if source == "variable":
        monkeypatch.setenv("CHANDLERY_RPC_HOST", EVERYWHERE)
    assert run("start", node, *flags) == 2
    assert "set CHANDLERY_RPC_TOKEN" in caplog.text
    assert not token_of(node)


def test_stored_node_that_listens_beyond_loopback_starts_with_a_new_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, _ = network(tmp_path)
    update_node_toml(node / "node.toml", {"rpc.host": EVERYWHERE})
    started: list[NodeConfig] = []
    monkeypatch.setattr(app, "run_node", lambda config, _: started.append(config) or 0)
    assert run("start", node) == run("start", node) == 0
    assert token_of(node)
    assert [config.rpc.token for config in started] == [token_of(node)] * 2


def test_compose_file_gives_each_node_a_token_but_does_not_hold_it(
    tmp_path: Path,
) -> None:
    nodes = network(tmp_path)
    text = render_manifest(tmp_path / "net", "compose")
    [token] = set(map(token_of, nodes))
    assert token not in text
    assert render_manifest(tmp_path / "net", "compose") == text
    assert set(map(token_of, nodes)) == {token}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, set()),
        ({"public.port": 8600, "public.host": "127.0.0.1"}, set()),
        ({"public.port": 8600}, {"public"}),
        ({"p2p.host": EVERYWHERE}, {"p2p"}),
        ({"p2p.address": "anna.example:30301", "public.port": 8600}, {"p2p", "public"}),
        ({"rpc.host": EVERYWHERE}, set()),
    ],
)
def test_manifests_publish_only_the_ports_that_the_settings_open(
    tmp_path: Path, settings: dict[str, Any], expected: set[str]
) -> None:
    node, _ = network(tmp_path, node_settings={"node1": settings})
    config = load_config(node)
    ports = {getattr(config, section).port for section in expected}
    service = yaml.safe_load(render_manifest(node, "compose"))["services"]["node"]
    assert ports == {
        int(mapping.rpartition(":")[2])
        for mapping in service["ports"]
        if not mapping.startswith("127.0.0.1:")
    }
    assert token_of(node)
    assert ports == {
        port["port"]
        for document in yaml.safe_load_all(render_manifest(node, "kubernetes"))
        if document["kind"] == "Service" and document["spec"]["type"] != "ClusterIP"
        for port in document["spec"]["ports"]
    }
