"""Tests that a node that has lost its blocks never presents an empty chain."""

import shutil
from contextlib import closing

import pytest

from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.repair.lost_blocks import (
    begin_refilling,
    is_refilling,
    replace_lost_store,
)
from chandlery.node.storage.block_store import newest_stored_height
from chandlery.node.storage.keystore import read_node_key_address
from tests.commands import called
from tests.node.app.history import write_history
from tests.node.network.operated import Network, Node, must, run, until

START_ANEW = ("--above", "0", "--discard", "--i-understand")
ALL_DATA = ("blocks", "state", "safety.log", "VERSION", "LOCK", "pool.journal")


def lose(node: Node, names) -> None:
    node.kill()
    for path in (node.directory / name for name in names):
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)


def refusal_of(node: Node) -> str:
    node.start()
    node.process.join(120)
    assert node.process.exitcode == 4
    node.kill()
    return node.output.read_text()


def assert_refuses_clients(node: Node) -> None:
    with pytest.raises(RpcResponseError, match="has lost its blocks"):
        until(lambda: call(node.url, "eth_blockNumber"), "the node answers")


def block_hash(node: Node, height: int) -> str:
    """Return a block's hash, after waiting for the node to refill."""
    return node.call("eth_getBlockByNumber", hex(height), False)["hash"]


def test_sole_validator_refuses_until_its_chain_is_given_up(tmp_path):
    with closing(Network(tmp_path, 1)) as network:
        [node] = network.nodes
        node.start()
        node.reach(2)
        lose(node, ["blocks"])
        assert "has lost its blocks, and it has no peers" in refusal_of(node)
        assert not (node.directory / "blocks").exists()
        must("recover", node.directory, *START_ANEW)
        node.start()
        node.reach(1)


def test_validators_that_all_lost_their_data_refuse_until_it_is_given_up(tmp_path):
    with closing(Network(tmp_path, 2)) as network:
        for node in network.nodes:
            lose(node, ALL_DATA)
        assert "so have all its peers" in refusal_of(network.nodes[0])
        for node in network.nodes:
            assert called("recover", str(node.directory), *START_ANEW).returncode == 0
        network.start()
        network.assert_healthy()


@pytest.mark.long
def test_founder_without_configured_peers_refills_from_those_it_knows(tmp_path):
    """The others dial a founder, so its node.toml need not list them."""
    with closing(Network(tmp_path, 2)) as network:
        founder, other = network.nodes
        port = load_config(other.directory).p2p.port
        other.configure({"p2p.address": f"127.0.0.1:{port}"})
        network.start()
        founder.reach(2)
        expected = block_hash(founder, 2)
        until((founder.directory / "known_nodes").exists, "it has saved its peers")
        lose(founder, ["blocks"])
        founder.configure({"p2p.peers": []})
        founder.start()
        assert block_hash(founder, 2) == expected


def test_validator_with_an_old_copy_of_its_blocks_refuses_until_it_gives_up(tmp_path):
    with closing(Network(tmp_path, 1)) as network:
        [node] = network.nodes
        blocks, copy = node.directory / "blocks", tmp_path / "copy"
        node.start()
        node.reach(1)
        node.kill()
        shutil.copytree(blocks, copy)
        height = newest_stored_height(copy)
        node.start()
        node.reach(height + 3)
        lose(node, ["blocks"])
        copy.rename(blocks)
        node.start()
        assert_refuses_clients(node)
        node.kill()
        must("recover", node.directory, "--above", height, *START_ANEW[2:])
        node.start()
        node.reach(height + 1)


def test_refilling_node_does_not_overwrite_its_backup(tmp_path):
    node, backup = write_history(tmp_path / "node", 3).directory, tmp_path / "backup"
    must("snapshot", node, backup)
    written = backup.stat()
    begin_refilling(node)
    assert run("snapshot", node, backup) == 4
    assert backup.stat().st_ino == written.st_ino


def test_restore_ends_the_wait_for_peers(tmp_path):
    node = write_history(tmp_path / "node", 3).directory
    must("snapshot", node, tmp_path / "backup")
    shutil.rmtree(node / "blocks")
    replace_lost_store(node, load_genesis(node), read_node_key_address(node))
    must("restore", node, tmp_path / "backup", "--dry-run")
    assert is_refilling(node)
    must("restore", node, tmp_path / "backup")
    assert not is_refilling(node)


@pytest.mark.parametrize(
    "names", [("blocks",), pytest.param(ALL_DATA, marks=pytest.mark.long)]
)
def test_validator_answers_errors_until_it_has_refilled_from_its_peers(tmp_path, names):
    with closing(Network(tmp_path, 4)) as network:
        network.start()
        node = network.nodes[3]
        node.reach(2)
        expected = block_hash(node, 2)
        network.close()
        lose(node, names)
        node.start()
        assert_refuses_clients(node)
        status = node.call("qbft_status")
        assert "chandlery restore" in status["damage"]["problems"][0]
        assert status["consensus"]["can_sign"] == ("safety.log" not in names)

        network.start()
        assert block_hash(node, 2) == expected
        assert not is_refilling(node.directory)
        assert node.call("qbft_status")["damage"]["unrepaired"] == 0
        network.assert_healthy()
