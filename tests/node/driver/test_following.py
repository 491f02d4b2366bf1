"""Tests that a follower receives blocks without delay and gets its clients'
transactions included.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.node.primitives.keccak import keccak256
from chandlery.node.txpool.queues import PoolLimits
from tests.node.driver.cluster import (
    DEADLINE_S,
    SETTINGS,
    Cluster,
    TestNode,
    key_of,
    news_of,
    transfer,
)

NEVER_MS = 3_600_000


async def test_followers_that_receive_no_votes_sync_blocks_without_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The grace periods that favour consensus must not apply to a follower that cannot
    hear the votes and learns of blocks after the validators.
    """
    runner = "chandlery.node.driver.transactions.MAX_BLOCK_ANNOUNCE_DELAY_MS"
    monkeypatch.setattr(runner, NEVER_MS)
    patient = replace(
        SETTINGS, sync_start_delay_ms=NEVER_MS, status_interval_ms=NEVER_MS
    )
    cluster = Cluster(tmp_path, 4)
    for node in cluster.nodes:
        node.settings = patient
    async with cluster:
        hub, source = cluster.hub, cluster.nodes[0]
        followers = [
            TestNode(tmp_path / f"f{n}", cluster.genesis, key_of(n), hub, patient)
            for n in (40, 41)
        ]
        first, second = followers
        for node in cluster.nodes:
            if node is not source:
                hub.set_link_delay(first.address, node.address)
            hub.set_link_delay(second.address, node.address)
        for follower in followers:
            await follower.start()
        await second.reach(source.driver.head.header.number + 3)
        for follower in followers:
            await follower.kill()


@pytest.mark.parametrize(
    ("missing", "grace_ms"), [(0, SETTINGS.sync_start_delay_ms), (1, 0)]
)
async def test_follower_delays_block_sync_only_if_connected_to_every_validator(
    tmp_path: Path, missing: int, grace_ms: int
) -> None:
    """If the follower is linked to three of four validators, the fourth may propose."""
    async with Cluster(tmp_path, 4) as cluster:
        follower = TestNode(tmp_path / "f", cluster.genesis, key_of(40), cluster.hub)
        for node in cluster.nodes[:missing]:
            cluster.hub.set_link_delay(follower.address, node.address)
        await follower.start()
        await follower.reach(cluster.nodes[0].driver.head.header.number + 3)
        limits = follower.driver.peer_dispatcher.sync_runner.state_machine.limits
        await follower.kill()
    assert limits.sync_start_delay_ms == grace_ms


async def test_follower_resends_transactions_evicted_by_validators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The validators' pools are about as large as the follower's, so a size difference
    cannot be what triggers the new offer.
    """
    monkeypatch.setattr(
        "chandlery.node.driver.transactions.PENDING_TX_RESEND_INTERVAL_MS", 100
    )
    async with Cluster(tmp_path, 1) as cluster, asyncio.timeout(DEADLINE_S):
        (validator,) = cluster.nodes
        follower = TestNode(tmp_path / "f", cluster.genesis, key_of(40), cluster.hub)
        await follower.start()
        await follower.reach(1)
        validator.pool.limits = PoolLimits(
            3, max_nonce_gapped_fraction=1, fraction_reserved_for_peers=0
        )
        await validator.driver.submit_transactions([transfer(2, 8), transfer(2, 9)])
        admitted, order = (
            news_of(validator.driver.admitted_transactions_topic),
            transfer(0, 1),
        )
        dropped = news_of(validator.driver.dropped_transaction_topic)
        await follower.driver.submit_transactions([order])
        while keccak256(order) not in validator.pool:
            await admitted.get()
        await validator.include([transfer(1, 0)])
        assert (await dropped.get()).hash == keccak256(order)
        validator.pool.limits = PoolLimits()
        await follower.include([transfer(0, 0), transfer(0, 2)])
        await follower.kill()
