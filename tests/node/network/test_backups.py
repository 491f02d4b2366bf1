"""One test for each row of the recovery table in docs/operating.md, on real nodes."""

import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from chandlery.node.app.diagnosis import NEEDS_SNAPSHOT_FINDING_ID, local_node_faults
from tests.node.network.operated import (
    Network,
    Node,
    procedures,
    shorten_history,
    until,
)
from tests.node.network.walk import Customer


def lose(node: Node, folder: str = "") -> Node:
    node.kill()
    shutil.rmtree(node.directory / folder)
    return node


def lost_disk(network: Network, row: str) -> None:
    network.follow(row, [lose(network.nodes[3])])


def behind_pruned_peers(network: Network, row: str) -> None:
    *peers, late = network.nodes
    network.close()
    for peer in peers:
        peer.restart_pruning()
    height = network.newest().height() + 2
    Customer(network).make_blocks_until_pruned(height, peers)
    late.start()
    until(late.needs_snapshot, "the node notices that its peers have pruned")
    assert late.call("eth_syncing")
    status = late.call("qbft_status")
    assert not status["ready"]
    assert [finding.stable_id for finding in local_node_faults(status)][:1] == [
        NEEDS_SNAPSHOT_FINDING_ID
    ]
    # A peer that has just connected has not announced its oldest block yet.
    until(
        lambda: all(
            (p["oldest"] or 0) > height for p in late.call("qbft_status")["peers"]
        ),
        "every peer announces its oldest block",
    )
    late.kill()
    network.follow(row, [late], NEWEST=peers[0].directory)


def lost_blocks(network: Network, row: str) -> None:
    network.follow(row, [lose(network.nodes[3], "blocks")])


def damaged_safety_log(network: Network, row: str) -> None:
    node = network.nodes[3]
    node.kill()
    (node.directory / "safety.log").write_text("damaged")
    network.follow(row, [node])


def only_the_key_is_left(network: Network, row: str) -> None:
    """The node is a founder of a network that has grown from three validators."""
    fourth, node = network.join(), network.nodes[2]
    fourth.start()
    network.vote_in(fourth)
    node.kill()
    kept = node.directory.rename(network.directory.with_name("kept"))
    network.follow(row, [node], KEY_FILE=kept / "key.json")
    network.nodes[2] = Node(node.directory)  # It has a new JSON-RPC port.


def lost_key(network: Network, row: str) -> None:
    old = lose(network.nodes.pop())
    network.follow(row, [old])
    network.nodes.append(new := Node(old.directory))
    network.invite(new)
    new.start()
    network.vote_in(new)
    network.vote_out(old.address)
    assert network.validators() == network.nodes


def lost_quorum(network: Network, row: str) -> None:
    half = len(network.nodes) // 2
    network.close()
    lost = [lose(node) for node in network.nodes[half:]]
    newest = max(network.nodes[:half], key=lambda node: max(node.stored_heights()))
    network.follow(row, lost, NEWEST=newest.directory)


def lost_newest_blocks(network: Network, row: str) -> None:
    shutil.copy(network.nodes[0].backup, network.snapshot)
    network.follow(row, [lose(node, "blocks") for node in network.nodes])


def lost_keys_of_a_quorum(network: Network, row: str) -> None:
    lost = lose(network.nodes.pop())
    network.close()
    network.follow(row, network.nodes, ADDRESS=lost.address)
    network.start()
    network.join()  # The network's own genesis.json lacks the continuation record.


LOSSES: dict[str, tuple[Callable[[Network, str], None], list[int]]] = {
    "Any files, or the whole disk": (lost_disk, [4]),
    "Blocks that all peers have pruned": (behind_pruned_peers, [4]),
    "Blocks, without a backup": (lost_blocks, [4]),
    "The safety log, or its latest votes": (damaged_safety_log, [4]),
    "Everything but the key": (only_the_key_is_left, [3]),
    "The key": (lost_key, [4]),
    "Any files, but one node has the newest block": (lost_quorum, [2, 4]),
    "The newest blocks, on every node": (lost_newest_blocks, [1, 4]),
    "The keys of a quorum": (lost_keys_of_a_quorum, [2]),
}
"""For each row, a function that causes and repairs the loss, and network sizes."""
IN_CI = {
    (lost_key, 4),
    (lost_quorum, 2),
    (lost_newest_blocks, 1),
    (lost_keys_of_a_quorum, 2),
}


@pytest.mark.parametrize(
    ("row", "validators"),
    [
        pytest.param(
            row, size, marks=() if (LOSSES[row][0], size) in IN_CI else pytest.mark.long
        )
        for row in procedures()
        for size in LOSSES[row][1]
    ],
)
def test_documented_recovery_procedure_restores_block_production(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row: str, validators: int
) -> None:
    shorten_history(monkeypatch)
    with closing(Network(tmp_path, validators)) as network:
        network.start()
        for node in network.nodes:
            node.back_up()
        network.assert_healthy()
        LOSSES[row][0](network, row)
        network.start()
        # Validators that lose their votes together may repeat a vote differently.
        network.assert_healthy(may_sign_twice=LOSSES[row][0] is lost_quorum)


def test_every_tested_failure_has_a_documented_recovery_procedure() -> None:
    assert list(procedures()) == list(LOSSES)
