"""Tests of forks and copied directories, with real nodes and commands."""

import shutil
from contextlib import closing

import pytest

from chandlery.common.jsonrpc import RpcResponseError
from chandlery.node.storage.directory import IDENTITY_FILE
from tests.commands import called
from tests.node.network.operated import Network, Node, must, run, until


def copy_back(node: Node, copy) -> None:
    shutil.rmtree(node.directory)
    shutil.copytree(copy, node.directory)


def first_fork_block(node: Node):
    fork = node.call("qbft_status")["fork"]
    return fork if fork and fork["is_first"] else None


def test_both_branches_stop_until_their_operators_choose_one(tmp_path):
    with closing(Network(tmp_path, 4)) as network:
        *guilty, abandoned, surviving = network.nodes
        for node in guilty:
            shutil.copytree(node.directory, tmp_path / node.address)
        for honest, height in ((abandoned, 2), (surviving, 4)):
            network.close()
            for node in guilty:
                copy_back(node, tmp_path / node.address)
            for node in (*guilty, honest):
                node.start()
            honest.reach(height)
        abandoned.start()
        for node in network.nodes:
            fork = until(lambda node=node: first_fork_block(node), "it has evidence")
            assert fork["signers"] == sorted(node.address for node in guilty)
            with pytest.raises(RpcResponseError, match="the chain forked"):
                node.height()
        network.close()
        assert "the chain forked" in called("doctor", str(surviving.directory)).stdout
        assert run("recover", surviving.directory, "--branch", "0x" + "12" * 32) == 3
        # A peer that still serves the branch that a node gave up cannot lead it back.
        emptied, backup = guilty[0], tmp_path / "undecided"
        shutil.copytree(emptied.directory, backup)
        must("snapshot", emptied.directory, network.snapshot)
        must("recover", emptied.directory, "--branch", fork["other"])
        assert run("restore", emptied.directory, network.snapshot, "--discard") == 3
        for node in (emptied, surviving):
            node.start()
        until(
            lambda: emptied.head() or "given up" in emptied.output.read_text(),
            "it is offered that branch",
        )
        assert emptied.head() < fork["height"]
        network.close()
        copy_back(emptied, backup)
        (emptied.directory / IDENTITY_FILE).unlink()  # The copy has all its votes.
        abandoned.configure({"p2p.peers": []})  # The others dial it, as a founder.
        for node in network.nodes:
            must("recover", node.directory, "--branch", fork["own"])
        network.start()
        network.assert_healthy(may_sign_twice=True)
        chosen = abandoned.call("eth_getBlockByNumber", hex(fork["height"]), False)
        assert chosen["hash"] == fork["own"]
        said = called("doctor", str(surviving.directory)).stdout
        assert "signed both branches" in said


def test_copy_signs_only_once_it_cannot_contradict_its_votes(tmp_path):
    with closing(Network(tmp_path, 4)) as network:
        copied, *others, absent = network.nodes
        network.start()
        copied.reach(1)
        until((copied.directory / IDENTITY_FILE).exists, "it knows its identity")
        network.close()
        shutil.copytree(copied.directory, tmp_path / "backup")
        copy_back(copied, tmp_path / "backup")
        # These three are a quorum, but one absent validator may hold a forgotten vote.
        for node in (copied, *others):
            node.start()
        until(
            lambda: all(n.call("qbft_status")["consensus"]["round"] for n in others),
            "a round has failed without the copy",
        )
        assert "a copy" in copied.call("qbft_status")["consensus"]["signing"]
        absent.start()
        network.assert_healthy()

        network.close()
        for node in network.nodes:  # The whole network moves to another disk.
            copy_back(node, shutil.copytree(node.directory, tmp_path / node.address))
        network.start()
        network.assert_healthy()
