"""Tests that the chain continues or recovers after validator crashes, losing no final
block.
"""

import contextlib
import os
import signal
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from chandlery.common.timing import wait_until
from tools.cluster import Cluster, run_chandlery

TRIED_ROUNDS = 2
RESUME_S = 30.0
SURVIVED = ("already known", "nonce too low")
ACKNOWLEDGED_BEFORE_DEATH = 3


def commit_something(cluster: Cluster, at: int) -> None:
    """Send a transfer through one node and wait until it is final."""
    node = cluster.web3_clients[at]
    sent = node.eth.send_raw_transaction(next_transfer(cluster, at))
    node.eth.wait_for_transaction_receipt(sent, timeout=RESUME_S)


def next_transfer(cluster: Cluster, at: int) -> bytes:
    sender = cluster.accounts[0]
    nonce = cluster.web3_clients[at].eth.get_transaction_count(sender.address)
    return cluster.sign_transfer(sender, nonce)


def test_four_validators_tolerate_one_crash_and_halt_on_two(cluster: Cluster) -> None:
    commit_something(cluster, 0)
    run_chandlery("fault", str(cluster.directory), "kill", "node4")
    for _ in range(4):
        commit_something(cluster, 0)

    cluster.apply_fault_action("kill", "node3")
    wait_until(
        lambda: len(cluster.node_qbft_status(0)["peers"]) == 1,
        "node1 notices that two are gone",
        RESUME_S,
    )
    before = cluster.node_height(0)
    sent = cluster.web3_clients[0].eth.send_raw_transaction(next_transfer(cluster, 0))
    wait_until(
        lambda: cluster.node_qbft_status(0)["consensus"]["round"] >= TRIED_ROUNDS,
        "node1 tries in vain, round after round",
        RESUME_S,
    )
    assert cluster.node_height(0) == before

    doctor = run_chandlery("doctor", cluster.rpc_urls[0], check=False)
    assert doctor.returncode == 1
    assert "no quorum: 2 of 4 validators" in doctor.stdout
    missing = [
        row["address"]
        for row in cluster.node_qbft_status(0)["validators"]
        if not row["connected"]
    ]
    assert len(missing) == 2
    assert all(address in doctor.stdout for address in missing)

    cluster.apply_fault_action("restart", "node3")
    cluster.apply_fault_action("restart", "node4")
    cluster.web3_clients[0].eth.wait_for_transaction_receipt(sent, timeout=RESUME_S)
    cluster.wait_for_height(cluster.web3_clients[0].eth.block_number)
    cluster.assert_agreement()


class Load:
    """A client that sends transfers sequentially until its node is killed."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged: list[bytes] = []
        self._cluster = cluster
        self._sender = cluster.accounts[2]

    def run(self) -> None:
        """Send transfers. One counts as acknowledged once its receipt is returned."""
        node = self._cluster.web3_clients[0]
        nonce = node.eth.get_transaction_count(self._sender.address)
        with contextlib.suppress(OSError):
            while True:
                raw = self._cluster.sign_transfer(self._sender, nonce)
                answer = node.provider.make_request(
                    "eth_sendRawTransactionSync",  # type: ignore[arg-type]
                    ["0x" + raw.hex()],
                )
                if "result" in answer:
                    digest = answer["result"]["transactionHash"]
                    self.acknowledged.append(bytes.fromhex(digest[2:]))
                else:  # It was in flight during the crash, and survived.
                    assert answer["error"]["message"].startswith(SURVIVED), answer
                nonce += 1

    def wait_for(self, count: int, running: Future[None]) -> None:
        """Wait for `count` acknowledgements, re-raising any error from `run`."""
        wait_until(
            lambda: len(self.acknowledged) >= count or running.done(),
            "transfers are acknowledged",
            RESUME_S,
        )
        assert len(self.acknowledged) >= count, running.exception()


def kill_all_under_load(cluster: Cluster, times: int) -> None:
    """Repeatedly kill all four nodes, and check that no acknowledged transfer
    is lost.
    """
    load = Load(cluster)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(times):
            running = pool.submit(load.run)
            enough = len(load.acknowledged) + ACKNOWLEDGED_BEFORE_DEATH
            load.wait_for(enough, running)
            for pid in cluster.pids_by_node_name().values():
                os.kill(pid, signal.SIGKILL)
            running.result()
            wait_until(
                lambda: not cluster.pids_by_node_name(), "all are dead", RESUME_S
            )
            for name in cluster.node_names:
                cluster.apply_fault_action("restart", name)
            cluster.wait_for_height(1)
    for at in range(len(cluster.web3_clients)):
        assert_has_all(cluster, at, load.acknowledged)
    cluster.assert_agreement()


def assert_has_all(cluster: Cluster, at: int, hashes: list[bytes]) -> None:
    node = cluster.web3_clients[at]
    for transaction_hash in hashes:
        receipt = node.eth.wait_for_transaction_receipt(transaction_hash, RESUME_S)
        assert receipt["status"] == 1
    evidence = node.provider.make_request("qbft_getEvidence", [])  # type: ignore[arg-type]
    assert evidence["result"] == [], "a validator signed two payloads"


def test_acknowledged_transactions_survive_killing_all_nodes(cluster: Cluster) -> None:
    kill_all_under_load(cluster, times=1)


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_acknowledged_transactions_survive_killing_all_nodes_20_times(
    cluster: Cluster,
) -> None:
    kill_all_under_load(cluster, times=20)


def test_paused_validator_resumes_and_agrees_with_the_others(
    cluster: Cluster,
) -> None:
    cluster.apply_fault_action("pause", "node3")
    for _ in range(3):
        commit_something(cluster, 0)
    cluster.apply_fault_action("resume", "node3")
    cluster.wait_for_height(cluster.web3_clients[0].eth.block_number)
    cluster.assert_agreement()
    assert_has_all(cluster, 2, [])
