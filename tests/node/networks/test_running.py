"""Tests of adding and removing nodes, and of link faults, on real local networks."""

import json
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.node_urls import rpc_url_from_node_config
from chandlery.common.timing import wait_until
from chandlery.node.config import load_config
from chandlery.node.networks.layout import read_node_directory
from chandlery.node.networks.membership import node_status
from chandlery.node.networks.supervisor import (
    is_supervisor_running,
    stop_background_network,
)
from chandlery.node.networks.voting import ValidatorContractReader

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]
DEADLINE_S = 120.0
TOKEN = "a-token-of-the-network"


class Network:
    """A local network in a short path, operated through the command line."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def command(self, line: str) -> list[str]:
        words = line.replace("NET", str(self.directory)).split()
        return [*PYTHON_MODULE_COMMAND, "chandlery", *words]

    def run(self, line: str, code: int = 0) -> str:
        done = subprocess.run(
            self.command(line), capture_output=True, text=True, check=False
        )
        said = done.stdout + done.stderr
        assert done.returncode == code, said
        assert TOKEN not in said
        assert "warning" not in done.stderr
        return done.stdout if "--json" in line else said

    def up(self, settings: str) -> None:
        file = self.directory.with_name("network.toml")
        file.write_text(f"rpc_port = 0\np2p_port = 0\n{settings}")
        self.run(f"network up NET --config {file}")

    def interrupt(self, line: str, at: str) -> None:
        """Kill a command as soon as it reports the step `at`."""
        with subprocess.Popen(
            self.command(line), stderr=subprocess.PIPE, text=True
        ) as process:
            assert process.stderr is not None
            assert any(at in said for said in process.stderr)
            process.kill()

    def url(self, name: str) -> str:
        return rpc_url_from_node_config(self.directory / name)

    def status(self, name: str) -> Any:
        return call(self.url(name), "qbft_status")

    def wait_for_blocks(self, *names: str) -> None:
        def lowest() -> int:
            return min(int(self.status(name)["head"]["height"]) for name in names)

        height = max(self.status(name)["head"]["height"] for name in names) + 2
        wait_until(lambda: lowest() >= height, "new blocks", DEADLINE_S)

    def roles(self) -> dict[str, str]:
        table = json.loads((self.directory / "descriptor.json").read_text())
        return {row["name"]: row["role"] for row in table["components"]}


@pytest.fixture
def net() -> Iterator[Network]:
    with tempfile.TemporaryDirectory(prefix="net-") as folder:
        network = Network(Path(folder, "net"))
        yield network
        if is_supervisor_running(network.directory):
            stop_background_network(network.directory)


def test_injected_faults_can_overlap_while_network_membership_changes(
    net: Network,
) -> None:
    net.up("validators = 3\nblock_time = 0.3")
    assert not (net.directory / "routes").exists()
    direct = load_config(net.directory / "node1").p2p.peers

    assert "no node 'node9'" in net.run("fault NET delay 1 node9", code=2)
    net.run("fault NET delay 100ms node1")
    net.run("fault NET partition node3")
    faults = json.loads(net.run("network status NET --json"))["faults"]
    assert faults["partition"] == [["node3"], ["node1", "node2"]]
    assert faults["node_delays_ms"] == {"node1": 100}
    assert net.status("node3")["peers"] == []
    net.wait_for_blocks("node1", "node2")

    def trips_ms() -> list[int]:
        rows = net.status("node2")["validators"]
        return [row["round_trip_ms"] for row in rows if row.get("round_trip_ms")]

    assert min(wait_until(trips_ms, "a round trip", DEADLINE_S)) >= 195
    assert "would halt" in net.run("network remove NET node1", code=3)

    net.run("fault NET delay 0")
    assert net.status("node3")["peers"] == []
    net.run("network add NET")
    assert [len(net.status(f"node{n}")["peers"]) for n in (1, 3, 4)] == [2, 0, 2]

    net.run("fault NET partition node1,node2")
    assert "halted" in net.run("network status NET", code=1)
    assert "3 are needed" in net.run("network add NET", code=3)
    assert not (net.directory / "node5").exists()

    net.run("fault NET heal")
    assert not (net.directory / "routes").exists()
    net.wait_for_blocks("node1", "node2", "node3", "node4")
    assert load_config(net.directory / "node1").p2p.peers[:2] == direct

    net.run("fault NET kill node1")
    net.run("network remove NET node1")
    assert net.roles() == dict.fromkeys(("node2", "node3", "node4"), "validator")
    net.wait_for_blocks("node2", "node3", "node4")


@pytest.mark.long
def test_interrupted_node_addition_or_removal_can_be_completed_or_undone(
    net: Network,
) -> None:
    settings = (
        f'validators = 1\nblock_time = 0.5\n[nodes.all.rpc]\ntoken = "{TOKEN}"\n'
        "[nodes.all.storage]\narchive = false\nkeep_blocks = 512"
    )
    net.up(settings)
    net.wait_for_blocks("node1")
    assert "at least 1 validator" in net.run("network remove NET node1", code=3)

    net.interrupt("network add NET", at="sends node2 ether")
    assert "interrupted" in net.run("network add NET --follower", code=2)
    net.run("fault NET delay 20")
    net.run("network down NET")
    net.up(settings)
    assert "delay" not in net.run("network status NET")
    assert json.loads(net.run("network add NET --json"))["name"] == "node2"
    assert json.loads(net.run("network add NET node2 --json"))["validators"] == 2
    assert load_config(net.directory / "node2").storage.keep_blocks == 512

    net.interrupt("network add NET", at="sends node3 ether")
    net.run("network remove NET node3")
    assert ValidatorContractReader(net.url("node1"), "latest").candidates() == []

    net.interrupt("network remove NET node1", at="votes to remove")
    net.run("network remove NET node1")
    net.run("network remove NET node1")
    assert (net.directory / "removed/node1/key.json").exists()
    net.run("network add NET --follower")
    assert net.roles() == {"node2": "validator", "node4": "follower"}
    net.wait_for_blocks("node2", "node4")

    net.run("network down NET")
    net.up(settings)
    net.wait_for_blocks("node2", "node4")
    with subprocess.Popen(
        net.command("network logs NET --json -n 1"), stdout=subprocess.PIPE, text=True
    ) as logs:
        assert logs.stdout is not None
        logs.stdout.readline()
        net.run("fault NET partition node4")
        seen: set[str] = set()
        while seen != {"node2", "node4"}:
            entry = json.loads(logs.stdout.readline())
            if entry["message"].startswith("disconnected"):
                seen.add(entry["node"])
        logs.send_signal(signal.SIGINT)
        logs.communicate()
    assert logs.returncode == 0


def test_followers_do_not_count_towards_the_quorum_at_startup(net: Network) -> None:
    net.run("init NET --validators 1 --followers 1 --rpc-port 0 --p2p-port 0")
    (net.directory / "node2/key.json").write_text("damaged")
    said = net.run("network up NET", code=1)
    assert "followers: node2" in said
    assert "quorum" not in said
    assert net.status("node1")["role"] == "validator"


@pytest.mark.long
def test_follower_running_outside_the_supervisor_cannot_be_removed(
    net: Network,
) -> None:
    net.run("init NET --validators 1 --followers 1 --rpc-port 0 --p2p-port 0")
    (net.directory / "node2/safety.log").unlink()
    net.run("network up NET")
    assert "cannot sign" in net.run("network add NET node2", code=3)
    assert ValidatorContractReader(net.url("node1"), "latest").candidates() == []

    net.run("fault NET kill node2")
    with subprocess.Popen(net.command("start NET/node2")) as node:
        try:
            place = read_node_directory(net.directory / "node2")
            wait_until(lambda: node_status(place), "node2", DEADLINE_S)
            assert "stop it first" in net.run("network remove NET node2", code=3)
        finally:
            node.terminate()
    assert net.roles() == {"node1": "validator", "node2": "follower"}


@pytest.mark.long
def test_node_joins_from_a_snapshot_with_the_rpc_token_in_the_environment(
    net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHANDLERY_RPC_TOKEN", TOKEN)
    net.up(
        "validators = 1\nblock_time = 0.5\n"
        "[nodes.all.storage]\narchive = false\nkeep_blocks = 512"
    )
    net.wait_for_blocks("node1")
    assert "copying the state" in net.run("network add NET")
    net.wait_for_blocks("node1", "node2")

    # A network that is down must not show the node that listens on its port.
    other = net.directory.with_name("net-other")
    port = load_config(net.directory / "node1").rpc.port
    net.run(f"init {other} --validators 1 --rpc-port {port} --p2p-port 0")
    assert not json.loads(net.run(f"network status {other} --json", code=1))["healthy"]


@pytest.mark.long
def test_a_node_joins_a_network_that_has_pruned_its_first_blocks(net: Network) -> None:
    net.up(
        "validators = 1\nblock_time = 0.2\n"
        "[nodes.all.storage]\narchive = false\nkeep_blocks = 512"
    )

    def is_pruned() -> bool:
        try:
            call(net.url("node1"), "eth_getLogs", {"fromBlock": "0x1"})
        except RpcResponseError as error:
            return "pruned" in str(error)
        return False

    wait_until(is_pruned, "pruning", 480, poll_s=2)
    net.run("network add NET")
    net.run("fault NET delay 1s")
    net.wait_for_blocks("node1", "node2")


def test_cli_signs_no_transaction_if_the_rpc_endpoint_serves_another_chain(
    net: Network,
) -> None:
    net.up(f'validators = 1\n[nodes.all.rpc]\ntoken = "{TOKEN}"')
    net.run("init NET-other --validators 1 --rpc-port 0 --p2p-port 0")
    for line in (
        "shop deploy --network NET-other --rpc NET",
        f"validators propose 0x{'12' * 20} --node NET-other/node1 --rpc NET/node1",
    ):
        assert "nothing was signed" in net.run(line, code=3)
    net.run("shop deploy --network NET")
    assert (net.directory / "node1/shop.json").exists()
