"""Tests of adding and removing validators through the contract, with real processes."""

import asyncio
import json
import shutil
import threading
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.nodes import UpstreamNodes
from tests.commands import called
from tests.common.wording import mentions
from tests.node.network.liar import Liar
from tools.cluster import Cluster, run_chandlery

JOIN_S = 60.0


def validators(cluster: Cluster) -> list[str]:
    found: list[str] = cluster.call_node_rpc(
        0, "qbft_getValidatorsByBlockNumber", "latest"
    )
    return found


def vote(cluster: Cluster, at: int, action: str, *words: str) -> None:
    node = str(cluster.directory / cluster.node_names[at])
    ended = called(
        *("validators", action, *words), *("--node", node, "--rpc", cluster.rpc_urls[0])
    )
    assert ended.returncode == 0, ended.stderr


def proven_signers(cluster: Cluster) -> ValidatorSet:
    """Return the newest block's validators as verified from the genesis file alone,
    while the preferred node lies about when the set changed.
    """
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    liar = Liar(cluster.rpc_urls[0])
    asyncio.run_coroutine_threadsafe(liar.start(), loop).result(10)
    newest = cluster.web3_clients[1].eth.block_number
    liar.lies = {
        "eth_getBlockByNumber": lambda asked, true: (
            {**true, "extraData": "0x" + "07" * 32}
            if int(asked[0], 16) < newest
            else true
        )
    }

    async def verify_head() -> VerifiedChain:
        nodes = UpstreamNodes([liar.url, cluster.rpc_urls[1]])
        chain = VerifiedChain(load_genesis(cluster.directory), nodes)
        try:
            await chain.header(newest)
        finally:
            await nodes.close()
        return chain

    chain = asyncio.run_coroutine_threadsafe(verify_head(), loop).result(60)
    asyncio.run_coroutine_threadsafe(liar.stop(), loop).result(10)
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
    return chain.validator_set_for_block(chain.head_header.number)


@pytest.mark.long
def test_validator_is_voted_out_and_voted_back_in(cluster: Cluster) -> None:
    members = validators(cluster)
    listed = run_chandlery("validators", "list", cluster.rpc_urls[0], "--json").stdout
    assert [row["address"] for row in json.loads(listed)["validators"]] == members
    leaving = cluster.node_qbft_status(3)["node"]
    for at in range(2):
        vote(cluster, at, "remove", leaving)
    listed = json.loads(
        run_chandlery("validators", "list", cluster.rpc_urls[0], "--json").stdout
    )
    votes = {row["address"]: row["removal"] for row in listed["validators"]}
    voters = sorted(cluster.node_qbft_status(at)["node"] for at in range(2))
    assert votes == {one: voters if one == leaving else [] for one in members}
    vote(cluster, 3, "leave")
    wait_until(lambda: len(validators(cluster)) == 3, "three are left", JOIN_S)
    assert leaving not in validators(cluster)

    newest = cluster.node_qbft_status(0)["head"]["height"] + 1
    wait_until(
        lambda: cluster.node_qbft_status(3)["head"]["height"] >= newest,
        "it follows on",
        JOIN_S,
    )
    assert cluster.node_qbft_status(3)["role"] == "removed"
    told = run_chandlery("doctor", cluster.rpc_urls[3]).stdout
    assert mentions(told, "was removed")
    vote(cluster, 0, "propose", leaving)
    assert len(proven_signers(cluster)) == 3
    listed = json.loads(
        run_chandlery("validators", "list", cluster.rpc_urls[0], "--json").stdout
    )
    (candidate,) = listed["candidates"]
    assert candidate["voted"] == [cluster.node_qbft_status(0)["node"]]
    assert len(candidate["missing"]) == 2
    vote(cluster, 1, "vote", leaving)
    assert leaving not in validators(cluster), "votes alone make nobody a validator"
    vote(cluster, 3, "accept")
    wait_until(lambda: validators(cluster) == members, "it is back", JOIN_S)
    before = cluster.web3_clients[0].eth.block_number
    cluster.wait_for_height(before + 1)
    cluster.assert_agreement()


def test_non_validator_cannot_vote_to_remove_a_validator(
    cluster: Cluster, tmp_path: Path
) -> None:
    other = tmp_path / "other"
    called("init", str(other), "--validators", "1", "--rpc-port", "0")
    words = (
        *("validators", "remove", validators(cluster)[0]),
        *("--node", str(other / "node1"), "--rpc", cluster.rpc_urls[0]),
    )
    assert called(*words).returncode == 3  # Its genesis is that of another chain.
    shutil.copy(cluster.directory / "genesis.json", other / "node1")
    answer = called(*words)
    assert answer.returncode == 1
    assert "execution reverted" in answer.stderr
