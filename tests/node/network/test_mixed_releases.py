"""Tests that validators of an earlier release and of this one make blocks together.

Two of each run as real processes, so every quorum includes both releases.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from chandlery.contract_testing.testing.network import Validator
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from tests.lint.sources import ROOT
from tests.node.driver.cluster import CHAIN_ID, CUSTOMERS, transfer
from tests.node.network.test_mixed_executors import ask

RELEASE = "70e6cac"
DEADLINE_S = 240.0
DISTURBED_BLOCKS = 6
NODE = f"""
import runpy
from chandlery.node.consensus.messages import CommitMessage, ProposalMessage
from chandlery.node.transport.handshake import USER_AGENT
from chandlery.node.transport.mesh import Mesh

def lossy(mesh, peers, message, enqueue=Mesh._enqueue):
    if isinstance(message, ProposalMessage) and message.prepares:
        if message.signed.author == mesh._signer.address:
            print("proposed again", message.block.digest.hex(), flush=True)
    if isinstance(message, CommitMessage):
        vote = message.signed.payload
        if vote.round == 0 and vote.height <= {DISTURBED_BLOCKS}:
            return
    enqueue(mesh, peers, message)

print(USER_AGENT, flush=True)
Mesh._enqueue = lossy
runpy.run_module("chandlery", run_name="__main__")
"""
"""A node that loses its COMMITs of round 0, so that prepared blocks change rounds."""


@pytest.fixture
def released(tmp_path: Path) -> Path:
    return check_out(RELEASE, tmp_path)


def check_out(release: str, tmp_path: Path) -> Path:
    """Return a checkout of an earlier release."""
    archive = subprocess.run(["git", "archive", release], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip("the earlier release needs the history of the repository")
    (path := tmp_path / "released").mkdir()
    subprocess.run(["tar", "-x"], cwd=path, input=archive.stdout, check=True)
    return path


@pytest.fixture
def places(tmp_path: Path, released: Path) -> Iterator[list[LocalNode]]:
    """Run four validators, the first two on the earlier release."""
    plan = NetworkPlan(
        validators=4,
        chain_id=CHAIN_ID,
        rpc_port=0,
        p2p_port=0,
        account_keys=(CUSTOMERS[0],),
        consensus=ConsensusConfig(
            empty_block_period_ms=60_000, round_timeout_cap_factor=2
        ),
    )
    created = list(create_network(tmp_path / "net", plan))
    with ExitStack() as stack:
        for place, root in zip(created, (released, released, ROOT, ROOT), strict=True):
            output = stack.enter_context((place.directory / "output").open("wb"))
            process = subprocess.Popen(
                [sys.executable, "-c", NODE, "start", place.directory],
                env={**os.environ, "PYTHONPATH": str(root / "src")},
                cwd=tmp_path,
                stdout=output,
                stderr=output,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield created


def include(node: Validator, nonce: int) -> str:
    """Send a transfer, and return the hash of the block that includes it."""
    wait_until(lambda: len(ask(node, "admin_peers")) == 3, "all peers", DEADLINE_S)
    sent = ask(node, "eth_sendRawTransaction", "0x" + transfer(0, nonce).hex())
    receipt = wait_until(
        lambda: ask(node, "eth_getTransactionReceipt", sent), "a receipt", DEADLINE_S
    )
    return str(receipt["blockHash"])


@pytest.mark.long
@pytest.mark.timeout(900)
def test_old_and_new_releases_both_finalize_blocks_proposed_a_second_time(
    places: list[LocalNode],
) -> None:
    nodes = [Validator(place) for place in places]
    finals = [include(nodes[n % 4], n) for n in range(DISTURBED_BLOCKS + 4)]
    wait_until(
        lambda: all(ask(n, "eth_getBlockByHash", finals[-1], False) for n in nodes),
        "the last block on every node",
        DEADLINE_S,
    )
    outputs = [(place.directory / "output").read_text() for place in places]
    assert ["wire/7\n" in output for output in outputs] == [True, True, False, False]
    for output in ("".join(outputs[:2]), "".join(outputs[2:])):
        assert any(f"proposed again {final[2:]}" in output for final in finals)
        assert "connected, 3 peers" in output
        assert "misbehaviour" not in output
