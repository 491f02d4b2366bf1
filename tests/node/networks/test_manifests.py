"""Tests that the generated service manifests are valid and really start a node."""

import configparser
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import compose_spec
import kubernetes_validate
import pytest
import yaml

from chandlery.common.containers import INIT_COMMAND
from chandlery.common.ports import find_free_ports
from chandlery.node.cli.main import main
from chandlery.node.networks.layout import NetworkPlan, create_network
from tests.kubernetes_api import api_server
from tests.programs import judged

START_S = 60


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a node whose path has a space, a quote, a dollar sign and a
    percent sign.
    """
    ports = find_free_ports(2)
    plan = NetworkPlan(validators=1, rpc_port=ports[0], p2p_port=ports[1], accounts=1)
    made = create_network(tmp_path_factory.mktemp("net") / "n", plan)[0].directory
    return made.rename(made.parent / "Anna's 100% $HOME node")


def printed(node: Path, form: str, capsys: pytest.CaptureFixture[str]) -> str:
    assert main(["node", "manifests", str(node), "--format", form]) == 0
    return capsys.readouterr().out


def test_compose_file_conforms_to_compose_specification(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = printed(node, "compose", capsys)
    compose_spec.PyCompose.from_yaml(text)
    service = yaml.safe_load(text)["services"]["node"]
    assert service["volumes"][0]["source"].replace("$$", "$") == str(node)
    assert all(port.startswith("127.0.0.1:") for port in service["ports"][1:])
    # `on-failure` leaves a node down after a reboot: SIGTERM ends it with code 0.
    assert service["restart"] == "unless-stopped"
    assert service["logging"] == {"driver": "local"}


def test_docker_compose_accepts_the_generated_file(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "compose.yaml").write_text(printed(node, "compose", capsys))
    read = judged("docker-compose", "config", "--format", "json", folder=tmp_path)
    [volume] = json.loads(read)["services"]["node"]["volumes"]
    assert volume["source"].replace("$$", "$") == str(node)


def test_kubernetes_manifests_are_valid(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    documents: list[dict[str, Any]] = list(
        yaml.safe_load_all(printed(node, "kubernetes", capsys))
    )
    assert [document["kind"] for document in documents] == ["Service", "StatefulSet"]
    for document in documents:
        kubernetes_validate.validate(document, "1.30", strict=True)
    service, node_set = (document["spec"] for document in documents)
    # No node is ready while the chain is stalled, but peers must still find each other.
    assert service["publishNotReadyAddresses"] is True
    pod = node_set["template"]["spec"]
    there = {volume["name"] for volume in pod["volumes"]}
    there |= {claim["metadata"]["name"] for claim in node_set["volumeClaimTemplates"]}
    for container in (*pod["containers"], *pod["initContainers"]):
        assert {mount["name"] for mount in container["volumeMounts"]} <= there
    [container] = pod["containers"]
    named = {port["name"] for port in container["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container[probe]["httpGet"]["port"] in named


@pytest.mark.long
def test_kubernetes_api_server_accepts_the_manifests(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    documents = list(yaml.safe_load_all(printed(node, "kubernetes", capsys)))
    with api_server(tmp_path) as api:
        assert api.complaints(documents) == []


def test_pod_waits_for_complete_data_copy_before_starting_node(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """`kubectl cp` copies file by file, and aborts when the waiting container exits."""
    text = printed(node, "kubernetes", capsys)
    copy, move = re.findall(r"^#   kubectl (.+)$", text, re.MULTILINE)
    source, target = shlex.split(copy)[1:3]
    assert (source, target.rpartition(":")[2]) == (str(node), "/node")
    pod = list(yaml.safe_load_all(text))[1]["spec"]["template"]["spec"]
    waits = pod["initContainers"][0]["command"][len(INIT_COMMAND) :]
    inside = [word.replace("/node", str(tmp_path)) for word in waits]
    with subprocess.Popen(inside) as waiting:
        # Like kubectl, copy into a subdirectory because the target already exists.
        shutil.copytree(node, tmp_path / node.name)
        assert waiting.poll() is None
        words = shlex.split(move.partition(" -- ")[2])
        moved = [word.replace("/node", str(tmp_path), 1) for word in words]
        subprocess.run(moved, check=True)
        assert waiting.wait(timeout=START_S) == 0
    assert (tmp_path / "data" / "key.json").exists()


def test_manifests_expose_public_port_and_mount_its_certificate(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Let's Encrypt provides a symlink, and changes its target on renewal."""
    public = tmp_path / "node"
    shutil.copytree(node, public)
    for folder in ("live", "archive"):
        (tmp_path / folder).mkdir()
    (tmp_path / "archive" / "key1.pem").touch()
    (tmp_path / "live" / "key.pem").symlink_to("../archive/key1.pem")
    with (public / "node.toml").open("a") as file:
        file.write(f'[public]\nport = 443\ncertificate = "{tmp_path}/live/key.pem"\n')
    service = yaml.safe_load(printed(public, "compose", capsys))["services"]["node"]
    assert "443:443" in service["ports"]
    mounted = {volume["target"]: volume["source"] for volume in service["volumes"]}
    for folder in ("live", "archive"):
        assert mounted[str(tmp_path / folder)] == str(tmp_path / folder)
    assert "AmbientCapabilities" in printed(public, "systemd", capsys)
    main(["node", "manifests", str(public), "--format", "kubernetes"])
    assert "certificate and key" in capsys.readouterr().err


def test_a_pod_without_privileges_may_open_port_443(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "sysctls" not in printed(node, "kubernetes", capsys)
    public = shutil.copytree(node, tmp_path / "node")
    with (public / "node.toml").open("a") as file:
        file.write("[public]\nport = 443\n")
    documents = list(yaml.safe_load_all(printed(public, "kubernetes", capsys)))
    [workload] = [one for one in documents if one["kind"] == "StatefulSet"]
    rights = workload["spec"]["template"]["spec"]["securityContext"]
    lowest = {"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}
    assert rights["sysctls"] == [lowest]
    with api_server(tmp_path) as api:
        assert api.complaints(documents) == []


def test_systemd_analyze_accepts_the_generated_unit(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unit = tmp_path / "node.service"
    unit.write_text(printed(node, "systemd", capsys))
    said = judged("systemd-analyze", "verify", "--man=no", unit)
    assert str(unit) not in said


def test_systemd_unit_command_starts_the_node(
    node: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = printed(node, "systemd", capsys)
    unit = tmp_path / "node.service"
    unit.write_text(text)
    parser = configparser.RawConfigParser(strict=False)
    parser.read_string(text)
    # systemd treats SIGHUP as a clean exit, so `on-failure` would not restart the node.
    assert parser["Service"]["Restart"] == "always"
    assert "ExecReload" not in parser["Service"]
    line = parser["Service"]["ExecStart"].replace("%%", "%").replace("$$", "$")
    started = subprocess.Popen(
        shlex.split(line), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert started.stdout is not None
    try:
        assert any("ready" in line for line in iter(started.stdout.readline, ""))
    finally:
        started.terminate()
        started.communicate(timeout=START_S)
    assert started.returncode == 0


def test_systemd_unit_uses_numeric_ids_if_owner_has_no_user_name(
    node: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    lines, owner = printed(node, "systemd", capsys).splitlines(), node.stat()
    assert {f"User={owner.st_uid}", f"Group={owner.st_gid}"} <= set(lines)


def test_peers_remove_command_deletes_the_peer_from_the_allowlist(
    node: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    guest = "0x" + "ab" * 20
    for action, invited in (("allow", [guest]), ("remove", []), ("allow", [guest])):
        assert main(["peers", action, str(node), f"{guest}@anna.example:30301"]) == 0
        capsys.readouterr()
        assert main(["peers", "list", str(node), "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["invited"] == invited
