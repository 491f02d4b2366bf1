"""The backup and restore procedure of docs/operating.md, on running networks."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from tools.cluster import DEADLINE_S, Cluster

GUIDE = Path(__file__).parents[3] / "docs/operating.md"


def follow(heading: str, folder: Path, height: int = 0) -> None:
    """Run the commands of one section of the guide."""
    section = GUIDE.read_text().split(f"\n### {heading}\n")[1].split("\n#")[0]
    commands = [
        line.strip() for line in section.splitlines() if line.startswith("    ")
    ]
    assert commands
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = "\n".join(commands).replace("HEIGHT", str(height))
    environment = {**os.environ, "PATH": path}
    subprocess.run(["sh", "-ec", script], cwd=folder, env=environment, check=True)


@pytest.fixture
def network(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    made = Cluster(tmp_path / "net", validators=request.param)
    yield made
    made.down()


def pay(network: Cluster) -> dict:
    """Send a transfer through the first node and return its receipt."""
    sender, node = network.accounts[0], network.nodes[0].eth
    raw = network.transfer(sender, node.get_transaction_count(sender.address))
    return node.wait_for_transaction_receipt(node.send_raw_transaction(raw), DEADLINE_S)


def assert_last_node_signs_again(network: Cluster, receipt: dict) -> None:
    def signs() -> bool:
        pay(network)
        return bool(network.height(3)) and network.status(3)["consensus"]["can_sign"]

    def signs_unless_restarting() -> bool:
        try:
            return signs()
        except OSError:
            return False

    wait_until(signs_unless_restarting, "the restored validator signs", 3 * DEADLINE_S)
    found = network.nodes[3].eth.get_transaction_receipt(receipt["transactionHash"])
    assert found == receipt
    network.assert_agreement()
    assert [network.ask(at, "qbft_getEvidence") for at in range(4)] == [[]] * 4


@pytest.mark.timeout(600)
@pytest.mark.parametrize("network", [4], indirect=True)
def test_a_validator_is_restored_and_then_replaced_from_a_backup(network, tmp_path):
    receipt, node = pay(network), network.directory / "node4"
    network.wait_for_height(receipt["blockNumber"])
    follow("Back up", tmp_path)
    pay(network)

    network.fault("kill", "node4")
    wait_until(lambda: "node4" not in network.processes(), "the kill", DEADLINE_S)
    shutil.rmtree(node / "blocks")
    follow("Restore a node", tmp_path)
    assert not (node / "safety.log").exists()
    network.fault("restart", "node4")
    assert_last_node_signs_again(network, receipt)

    network.fault("kill", "node4")
    wait_until(lambda: "node4" not in network.processes(), "the kill", DEADLINE_S)
    shutil.rmtree(node)
    follow("Join from a snapshot", tmp_path)
    assert (node / "blocks.replaced").exists()
    assert_last_node_signs_again(network, receipt)


@pytest.mark.parametrize("network", [1], indirect=True)
def test_a_chain_of_one_validator_is_restored(network, tmp_path):
    receipt, node = pay(network), network.directory / "node1"
    network.fault("kill", "node1")
    wait_until(lambda: not network.processes(), "the kill", DEADLINE_S)
    (tmp_path / "backup").mkdir()
    command = [sys.executable, "-m", "chandlery", "snapshot", "--json", str(node)]
    command.append(str(tmp_path / "backup/chain.snapshot"))
    height = json.loads(subprocess.check_output(command))["height"]
    shutil.rmtree(node / "blocks")
    shutil.rmtree(node / "state")
    follow("Restore without a quorum", tmp_path, height)
    network.fault("restart", "node1")
    network.wait_for_height(height)
    assert pay(network)["blockNumber"] > height >= receipt["blockNumber"]
