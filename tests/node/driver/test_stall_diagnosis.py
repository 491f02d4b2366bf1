"""Tests that the diagnosis tells a round change from a halt, in virtual time."""

import asyncio
from pathlib import Path

import pytest

from chandlery.node.app.diagnosis import describe_faults, is_chain_halted
from chandlery.node.app.status import status_json
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.driver.driver import Driver
from chandlery.node.gossip.messages import Status
from tests.node.driver.cluster import CUSTOMERS, Cluster, Hub, TestNode, key_of
from tests.node.driver.test_faults import until
from tests.node.driver.test_outcomes import signed
from tests.node.driver.test_virtual_time import runs

DELAYED = key_of(1).address
LOST = key_of(2).address
DELAY_S = 0.1


def status_of(driver: Driver):
    context = driver.peer_dispatcher.context
    own = context.ports.signer.address
    return status_json(driver.status(), context.genesis, own, context.now_ms)


@pytest.mark.parametrize("round_timeout_ms", [500, 2_000])
def test_delayed_round_change_is_not_a_lost_quorum_but_lasting_silence_is(
    round_timeout_ms: int, tmp_path: Path
) -> None:
    silent = set()

    def delay_messages(hub: Hub) -> None:
        def intercept(sender, receiver, message) -> bool:
            if sender not in silent:
                deliver = hub.meshes[receiver].deliver
                asyncio.get_running_loop().call_later(DELAY_S, deliver, sender, message)
            return True

        hub.drop = intercept

    async def scenario(drivers: list[Driver]) -> None:
        await asyncio.sleep(3)
        silent.add(LOST)
        was_alone_in_a_round = False
        for _ in range(200):
            await asyncio.sleep(DELAY_S / 3)
            for seen in map(status_of, drivers[:2]):
                assert "no quorum" not in " ".join(describe_faults(seen))
                assert not is_chain_halted(seen)
                present = sum(row["present"] for row in seen["validators"])
                was_alone_in_a_round |= seen["consensus"]["round"] > 0 and present == 1
        assert was_alone_in_a_round

        silent.add(DELAYED)
        await asyncio.sleep(20)
        assert is_chain_halted(status_of(drivers[0]))
        assert "no quorum" in describe_faults(status_of(drivers[0]))[0]

    consensus = ConsensusConfig(
        min_block_interval_ms=300,
        empty_block_period_ms=300,
        round_timeout_ms=round_timeout_ms,
    )
    runs(tmp_path, scenario, delay_messages, size=3, consensus=consensus)


@pytest.mark.parametrize(
    ("passes_status", "gas", "is_excused"),
    [(True, 21_000, False), (False, 10**6, False), (True, 10**6, True)],
    ids=["small transaction", "no quorum", "possibly heavy"],
)
def test_only_a_large_transaction_keeps_a_stalled_node_ready_and_only_for_a_while(
    passes_status: bool, gas: int, is_excused: bool, tmp_path: Path
) -> None:
    hubs: list[Hub] = []

    async def scenario(drivers: list[Driver]) -> None:
        await asyncio.sleep(6)
        hubs[0].drop = lambda sender, receiver, message: (
            not (passes_status and isinstance(message, Status))
        )
        await drivers[0].submit_transactions([signed(CUSTOMERS[0], 0, gas=gas)])
        await asyncio.sleep(25)
        status = status_of(drivers[0])
        assert status["ready"] == is_excused
        assert is_chain_halted(status)
        await asyncio.sleep(460)
        assert not status_of(drivers[0])["ready"]

    runs(tmp_path, scenario, hubs.append)


@pytest.mark.slow
async def test_followers_without_a_validator_do_not_keep_each_other_ready(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    validator = cluster.nodes[0]
    followers = [
        TestNode(tmp_path / f"follower{n}", cluster.genesis, key_of(n), cluster.hub)
        for n in (7, 8)
    ]
    cluster.nodes += followers
    async with cluster:
        driver = followers[0].driver
        await until(lambda: driver.status().has_committed_since_start, followers)
        for follower in followers:
            cluster.hub.set_link_delay(validator.address, follower.address)
        await driver.submit_transactions([signed(CUSTOMERS[0], 0, gas=10**6)])
        await until(lambda: status_of(driver)["head"]["overdue"], followers)
        status = status_of(driver)
        assert (len(status["peers"]), status["pool"]["executable"]) == (1, 1)
        assert not status["ready"]
