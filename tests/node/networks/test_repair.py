"""Tests that a node's lost files are recreated, and that its damage does not keep other
nodes from starting.
"""

import json
import shutil
import socket
import tomllib
from pathlib import Path

import pytest

from chandlery.node.cli.network import _quorum_status_lines
from chandlery.node.config import load_config
from chandlery.node.networks.layout import (
    LocalNode,
    NetworkError,
    NetworkPlan,
    create_network,
    nodes_from_descriptor,
    read_network,
    rewrite_descriptor_if_moved,
    update_node_toml,
)
from chandlery.node.networks.repair import (
    addresses_for_new_node,
    explain_how_to_recover_lost_nodes,
    reassign_busy_ports,
    repair_network,
)
from chandlery.node.networks.supervisor import (
    start_background_network,
    stop_background_network,
)
from chandlery.node.storage.directory import has_lost_safety_log_marker
from chandlery.node.storage.keystore import create_node_key
from tests.commands import called
from tests.common.wording import mentions


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("networks") / "made"
    create_network(directory, NetworkPlan(rpc_port=0, p2p_port=0, accounts=1))
    return directory


@pytest.fixture
def network(made: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(made, tmp_path / "net"))


def damaged(path: Path, how: str) -> None:
    """Truncate the file to half its size, empty it, or remove it."""
    if how == "gone":
        path.unlink()
    else:
        content = path.read_bytes()
        path.write_bytes(content[: len(content) // 2] if how == "cut" else b"")


HOW = pytest.mark.parametrize("how", ["cut", "empty", "gone"])


@HOW
def test_damaged_genesis_file_is_copied_from_another_node(
    network: Path, how: str
) -> None:
    text = (network / "node1" / "genesis.json").read_text()
    for folder in (network, network / "node3"):
        damaged(folder / "genesis.json", how)
        (sentence,) = repair_network(network)
        assert sentence.startswith(f"{folder / 'genesis.json'} was damaged")
        assert (folder / "genesis.json").read_text() == text
    assert repair_network(network) == []


@pytest.mark.parametrize("how", ["empty", "gone"])
def test_lost_config_is_rebuilt_from_another_node(network: Path, how: str) -> None:
    before = read_network(network)
    peers = (network / "node2" / "node.toml").read_text().count("@")
    damaged(network / "node2" / "node.toml", how)
    (sentence,) = repair_network(network)
    assert "node2/node.toml was missing" in sentence
    assert read_network(network) == before
    assert (network / "node2" / "node.toml").read_text().count("@") == peers


@HOW
def test_all_nodes_are_still_listed_when_one_node_key_is_unreadable(
    network: Path, how: str
) -> None:
    before = read_network(network)
    damaged(network / "node4" / "key.json", how)
    damaged(network / "node4" / "password", how)
    *others, last = read_network(network)
    assert others == before[:3]
    assert "key.json" in last.fault
    assert (last.address, last.rpc_url) == (before[3].address, before[3].rpc_url)


def test_message_about_a_lost_node_directory_gives_the_command_to_rejoin(
    network: Path,
) -> None:
    lost: LocalNode = read_network(network)[3]
    shutil.rmtree(lost.directory)
    (sentence,) = explain_how_to_recover_lost_nodes(network)
    assert f"chandlery join {network} --dir {network}/node4 --key" in sentence
    place = addresses_for_new_node(network, lost.directory)
    assert place is not None
    assert place.p2p_endpoint == lost.p2p_address
    assert len(place.peer_lines) == 3


@pytest.mark.parametrize("has_copy", [True, False])
def test_join_command_recreates_a_deleted_node_directory_with_the_same_ports(
    network: Path, tmp_path: Path, has_copy: bool
) -> None:
    lost, backup = read_network(network)[3], tmp_path / "backup"
    backup.mkdir()
    for name in ("key.json", "password"):
        shutil.copy2(lost.directory / name, backup)
    shutil.rmtree(lost.directory)
    key = ("--key", str(backup / "key.json")) if has_copy else ()
    ended = called(
        *("join", str(network), "--dir", str(lost.directory), *key, "--no-start")
    )
    assert ended.returncode == 0, ended.stderr
    found = read_network(network)[3]
    assert (found.rpc_url, found.p2p_address) == (lost.rpc_url, lost.p2p_address)
    # A restored key waits until it cannot contradict its earlier signatures.
    assert has_lost_safety_log_marker(lost.directory) == has_copy
    assert (found.address == lost.address) == has_copy


def test_node_with_replaced_key_is_listed_with_its_new_address(network: Path) -> None:
    (network / "node4" / "key.json").unlink()
    (network / "node4" / "password").unlink()
    key = create_node_key(network / "node4")
    assert read_network(network)[3].address == key.address


def test_malformed_network_description_file_is_read_as_having_no_nodes(
    network: Path,
) -> None:
    for text in ("", "[]", "{}", json.dumps({"endpoints": [], "links": 3})):
        (network / "descriptor.json").write_text(text)
        assert nodes_from_descriptor(network) == {}


@pytest.mark.parametrize(
    "written",
    [
        "[p2p] # mine\nport = 1 # as agreed\n",
        '[p2p]\npeers = [] # none yet\nobservers = ["0x12"]\nport = 1 # as agreed\n',
        '[rpc]\nport = 2\n\n[p2p]\npeers = ["a", # anna\n"b"]\nport = 1 # as agreed\n',
    ],
)
def test_changing_a_setting_preserves_other_settings_and_comments(
    tmp_path: Path, written: str
) -> None:
    path = tmp_path / "node.toml"
    path.write_text(written)
    before = tomllib.loads(written)
    update_node_toml(path, {"p2p.peers": ["0xab@h:1"]})
    after = tomllib.loads(path.read_text())
    assert after.pop("p2p") == {**before.pop("p2p"), "peers": ["0xab@h:1"]}
    assert after == before
    assert "port = 1 # as agreed" in path.read_text()


@pytest.mark.parametrize("section", ["rpc", "p2p"])
def test_only_ports_in_use_are_reassigned_and_peers_are_updated(
    tmp_path: Path, section: str
) -> None:
    net = tmp_path / "my net"
    plan = NetworkPlan(validators=2, rpc_port=0, p2p_port=0, accounts=1)
    first, second = create_network(net, plan)
    path = first.directory / "node.toml"
    path.write_text(path.read_text() + "\n# my own remark\n")

    def port_of(directory: Path) -> int:
        settings = getattr(load_config(directory, environment={}), section)
        return int(settings.port)

    taken, kept = port_of(first.directory), port_of(second.directory)
    with socket.create_server(("127.0.0.1", taken)):
        reassign_busy_ports(net, section)
    moved = port_of(first.directory)
    assert moved != taken
    assert port_of(second.directory) == kept
    assert path.read_text().endswith("# my own remark\n")
    assert [place.name for place in read_network(net)] == ["node1", "node2"]
    descriptor = json.loads((net / "descriptor.json").read_text())
    told = json.dumps([descriptor["endpoints"], descriptor["links"]])
    assert f":{moved}" in told
    assert f":{taken}" not in told
    (peer,) = load_config(second.directory, environment={}).p2p.peers
    assert (f":{moved}" in peer) is (section == "p2p")

    before = path.read_text()
    reassign_busy_ports(net, section)
    assert path.read_text() == before, "its ports are free now, and stay"


def test_network_does_not_start_when_its_port_is_in_use(tmp_path: Path) -> None:
    plan = NetworkPlan(validators=1, rpc_port=0, p2p_port=0, accounts=1)
    places = create_network(tmp_path / "net", plan)
    address = ("127.0.0.1", int(places[0].rpc_url.rpartition(":")[2]))
    with (
        socket.create_server(address),
        pytest.raises(NetworkError, match=r"--rpc-port 0 --p2p-port 0"),
    ):
        start_background_network(tmp_path / "net", places, keep_alive=False)
    assert not (tmp_path / "net" / "supervisor.log").exists()


# The other nodes start despite a damaged one, and a moved network still works.


def damage(node: Path) -> None:
    """Replace the node's state directory with a file."""
    shutil.rmtree(node / "state", ignore_errors=True)
    (node / "state").write_text("torn")


@pytest.mark.long
def test_network_starts_with_a_damaged_node_if_a_quorum_remains(tmp_path: Path) -> None:
    net = tmp_path / "net"
    plan = NetworkPlan(validators=4, rpc_port=0, p2p_port=0, accounts=1)
    places = create_network(net, plan)
    damage(places[3].directory)
    (sentence,) = start_background_network(net, places, keep_alive=False)
    try:
        assert sentence.startswith("node4: ")
        assert "state" in sentence
    finally:
        assert stop_background_network(net) == ["node1", "node2", "node3"]
    damage(places[2].directory)
    with pytest.raises(NetworkError, match=r"(?s)node3: .*node4: |node4: .*node3: "):
        start_background_network(net, places, keep_alive=False)


def test_running_nodes_that_cannot_sign_do_not_count_toward_quorum(
    tmp_path: Path,
) -> None:
    rows = [
        {
            "name": f"node{n}",
            "height": 7,
            "silent": "its log is lost" if n < 3 else None,
        }
        for n in range(1, 5)
    ]
    said = list(_quorum_status_lines(tmp_path, rows))
    assert mentions(said[0], "node1", "does not sign", "its log is lost")
    assert mentions(said[-1], "no quorum", "2 of 4", "3")
    assert f"`chandlery doctor {tmp_path}`" in said[-1]
    rows[0]["silent"] = None
    assert mentions(list(_quorum_status_lines(tmp_path, rows))[-1], "form a quorum")
    assert not list(
        _quorum_status_lines(tmp_path, [{**row, "silent": None} for row in rows])
    )


def test_paths_in_network_description_are_updated_after_its_directory_moves(
    tmp_path: Path,
) -> None:
    plan = NetworkPlan(validators=1, rpc_port=0, p2p_port=0, accounts=1)
    create_network(tmp_path / "net", plan)
    before = json.loads((tmp_path / "net/descriptor.json").read_text())
    moved = (tmp_path / "net").rename(tmp_path / "moved")
    rewrite_descriptor_if_moved(moved, read_network(moved))
    after = json.loads((moved / "descriptor.json").read_text())
    assert after["control"] == str(moved.resolve() / "control.sock")
    assert after["chain"]["genesis"] == str(moved.resolve() / "genesis.json")
    assert after["endpoints"] == before["endpoints"]
