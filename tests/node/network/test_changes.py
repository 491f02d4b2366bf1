"""Tests of changing settings and the hard fork under load, with a follower attached."""

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from web3 import Web3
from web3.eth import Eth
from web3.exceptions import Web3RPCError

from chandlery.common.timing import wait_until
from chandlery.contract_testing.testing.network import Validator
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import RpcConfig
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.networks.layout import read_node_directory
from tests.commands import called
from tools.cluster import Cluster, network_init_arguments, run_chandlery

START_S, CHANGE_S = 60.0, 120.0
GAS_LIMIT, PERIOD_MS = 25_000_000, 1_500


class Buyers:
    """Clients that each send transfers sequentially from their own thread."""

    def __init__(self, cluster: Cluster, count: int) -> None:
        self.sent: list[bytes] = []
        self._cluster = cluster
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(number,))
            for number in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, number: int) -> None:
        account, node = (
            self._cluster.accounts[number],
            self._cluster.web3_clients[number],
        )
        nonce = node.eth.get_transaction_count(account.address)
        while not self._stopping.is_set():
            raw = self._cluster.sign_transfer(account, nonce)
            self.sent.append(bytes(node.eth.send_raw_transaction(raw)))
            node.eth.wait_for_transaction_receipt(self.sent[-1], CHANGE_S, 0.02)
            nonce += 1

    def stop(self) -> list[bytes]:
        """Stop the clients and return the hashes of all accepted transfers."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        return self.sent


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Cluster]:
    options = network_init_arguments(tmp_path / "net", 4, 7_102)
    run_chandlery("init", *options, "--hardfork", "prague")
    made = Cluster(tmp_path / "net", chain_id=7_102)
    yield made
    made.stop_all_nodes()


def run(cluster: Cluster, at: int, *words: str) -> str:
    node = str(cluster.directory / cluster.node_names[at])
    ended = called("changes", *words, "--node", node, "--rpc", cluster.rpc_urls[at])
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.long
@pytest.mark.timeout(600)
def test_node_joining_after_a_settings_change_syncs_to_the_new_settings(
    network: Cluster,
) -> None:
    buyers = Buyers(network, 3)
    wanted = (
        *("--gas-limit", str(GAS_LIMIT), "--empty-block-period-ms", str(PERIOD_MS)),
        *("--hardfork", "osaka"),
    )
    assert "1 of 3 votes" in run(network, 0, "propose", "--at", "+500", *wanted)
    run(network, 1, "vote")
    assert "decided" in run(network, 2, "vote")
    listed = json.loads(called("changes", "list", network.rpc_urls[3], "--json").stdout)
    height = listed["next"]["height"]
    assert listed["next"]["gas_limit"] == GAS_LIMIT
    told = called("doctor", network.rpc_urls[3]).stdout
    assert f"from block {height} on" in told

    network.wait_for_height(height + 5)
    sent = buyers.stop()
    first = network.web3_clients[0].eth
    assert first.get_block(height - 1)["gasLimit"] != GAS_LIMIT
    assert first.get_block(height)["gasLimit"] == GAS_LIMIT
    assert len(sent) > 20
    for digest in sent:
        assert first.get_transaction_receipt(digest)["status"] == 1
    network.assert_agreement()
    assert network.node_qbft_status(1)["head"]["expected_s"] == PERIOD_MS / 1000

    fifth = follower_of(network)
    fifth.start()
    try:
        fifth.wait_until_answering(START_S)
        wait_until(
            lambda: (fifth.height() or 0) > height, "the fifth has all blocks", START_S
        )
        status = fifth.request("qbft_status")
    finally:
        fifth.terminate()
    assert status["settings"]["gas_limit"] == GAS_LIMIT
    assert (
        status["head"]["hash"]
        == first.get_block(status["head"]["height"])["hash"].to_0x_hex()
    )
    assert status["settings"]["fork"] == "osaka"
    for at, zeros in ((height - 1, None), (height, 255), ("latest", 255)):
        assert counted(first, at) == zeros
    assert asyncio.run(told_by_gateway(network, height)) == (GAS_LIMIT, None, 255)


def follower_of(network: Cluster) -> Validator:
    """Add a follower to the network. It retains only a few states."""
    new = network.directory / "node5"
    run_chandlery("join", str(network.directory), "--dir", str(new), "--no-start")
    with (new / "node.toml").open("a") as file:
        file.write("\n[storage]\narchive = false\nstate_window = 16\n")
    place = read_node_directory(new)
    for name in network.node_names:
        called(
            *("peers", "allow", str(network.directory / name)),
            "0x" + place.address.hex(),
        )
    return Validator(place)


async def told_by_gateway(network: Cluster, height: int) -> tuple[Any, ...]:
    """Return what a verifying gateway reports: the gas limit, and call results before
    and after the fork.
    """
    genesis = load_genesis(network.directory)
    gateway = await Gateway.open(genesis, network.rpc_urls, RpcConfig(port=0))
    try:
        node = Web3(
            Web3.HTTPProvider(f"http://127.0.0.1:{gateway.rpc_service.port}")
        ).eth
        calls = [asyncio.to_thread(counted, node, at) for at in (height - 1, height)]
        return gateway.chain.head_header.gas_limit, *await asyncio.gather(*calls)
    finally:
        await gateway.close()


def counted(node: Eth, at: Any) -> int | None:
    """Return the result of Osaka's CLZ opcode for 1, or None before Osaka."""
    program: Any = {"data": "0x60011e5f5260205ff3"}
    try:
        return int.from_bytes(node.call(program, at), "big")
    except Web3RPCError as error:
        if "invalid opcode" not in str(error):
            raise
        return None
