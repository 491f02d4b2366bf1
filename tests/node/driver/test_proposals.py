"""Tests of building proposals and of fetching and verifying their bodies."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import dropwhile
from pathlib import Path

import pytest

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.consensus.messages import (
    BlockReference,
    Prepare,
    Proposal,
    ProposalMessage,
)
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.proposals import block_gas_budget
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ExecutionResult,
    ExecutionTimeout,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.gossip.messages import (
    BlockByDigest,
    GetBlocks,
    TransactionBatch,
    Transactions,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from tests.node.driver.cluster import (
    DEADLINE_S,
    FAST,
    PATIENT,
    PAYEE,
    SETTINGS,
    Cluster,
    Mesh,
    transfer,
)
from tests.node.driver.test_faults import Witness, until


def without_gossip(_: Address, __: Address, message: WireMessage) -> bool:
    """Drop gossip and block sync, so transactions are sent only on request."""
    return isinstance(message, TransactionBatch | GetBlocks)


async def test_body_is_fetched_from_another_peer_when_proposer_is_silent(
    tmp_path: Path,
) -> None:
    """The proposer ignores requests, so the block is fetched from another peer."""
    async with Cluster(tmp_path, 4) as cluster:
        one = cluster.nodes[0]
        refused = 0

        def drop(sender: Address, to: Address, message: WireMessage) -> bool:
            nonlocal refused
            # The first node serves only the second node's requests.
            lost = isinstance(message, Transactions | BlockByDigest)
            lost = lost and sender == one.address and to != cluster.nodes[1].address
            refused += lost
            return lost or without_gossip(sender, to, message)

        cluster.hub.drop = drop
        await one.include([transfer(0, n) for n in range(10)])
        for node in cluster.nodes:
            await node.reach(one.driver.head.header.number)
            assert (
                node.store.transaction_location(keccak256(transfer(0, 9))) is not None
            )
        cluster.agree()
        assert refused > 0


class Altering(Mesh):
    """A mesh that sends proposals whose transaction lists do not match
    their headers.
    """

    altered = 0

    def send(self, peer: Address, message: WireMessage) -> None:
        if isinstance(message, ProposalMessage) and message.block.transaction_hashes:
            self.altered += 1
            hashes = tuple(reversed(message.block.transaction_hashes))
            block = BlockReference(message.block.header, hashes)
            message = ProposalMessage(
                message.signed, block, message.round_changes, message.prepares
            )
        super().send(peer, message)


async def test_block_is_finalized_even_if_proposer_sends_a_wrong_transaction_list(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4)
    one = cluster.nodes[0]
    one.mesh_of = Altering

    def has_altered_block() -> bool:
        """Return whether a final block by the node has more than one transaction."""
        heights = range(1, one.driver.head.header.number + 1)
        headers = filter(None, map(one.store.header_at, heights))
        return any(h.coinbase == one.address and h.gas_used > 21_000 for h in headers)

    async with cluster:
        await one.include([transfer(0, n) for n in range(3)])
        mesh = one.mesh
        assert isinstance(mesh, Altering)
        for nonce in range(3, 40, 2):
            await one.include([transfer(0, nonce), transfer(0, nonce + 1)])
            if has_altered_block():  # A slow machine may miss a turn.
                break
        assert mesh.altered
        cluster.agree()
        assert has_altered_block()


class Lying(Mesh):
    """A mesh that responds with forged transactions and blocks."""

    lies = 0

    def send(self, peer: Address, message: WireMessage) -> None:
        if isinstance(message, Transactions) and message.transactions:
            self.lies += 1
            message = Transactions(message.request_id, (transfer(3, 99),))
        elif isinstance(message, BlockByDigest) and message.block:
            self.lies += 1
            true = Block.decode(message.block)
            forged = Block(true.header, (transfer(3, 99),)).encode()
            message = BlockByDigest(message.request_id, forged)
        super().send(peer, message)


async def test_proposer_serving_forged_transactions_is_reported_as_misbehaving(
    tmp_path: Path,
) -> None:
    """A Byzantine proposer wastes only its own turns."""
    cluster = Cluster(tmp_path, 4, settings=PATIENT)
    liar = cluster.nodes[3]
    liar.mesh_of = Lying
    async with cluster:
        cluster.hub.drop = without_gossip
        one = cluster.nodes[0]
        await one.include([transfer(0, n) for n in range(5)])
        await liar.driver.submit_transactions([transfer(1, 0)])
        height, honest = one.driver.head.header.number, cluster.nodes[:3]
        await until(lambda: any(node.mesh.reports for node in honest), cluster.nodes)
        for node in honest:
            await node.reach(height + 4)
            assert node.store.transaction_location(keccak256(transfer(3, 99))) is None
        cluster.agree()
        mesh = liar.mesh
        assert isinstance(mesh, Lying)
        assert mesh.lies
        reported = [r for n in honest for r in n.mesh.reports]
        assert {peer for peer, _ in reported} == {liar.address}


async def test_forged_block_body_is_reported_and_fetched_from_another_peer(
    tmp_path: Path,
) -> None:
    """Every peer except the last one asked sends a forged body."""
    cluster = Cluster(tmp_path, 4)
    for liar in cluster.nodes[1:3]:
        liar.mesh_of = Lying
    one, *liars, honest = cluster.nodes
    # Use a long timeout, because late responses are ignored.
    one.settings = replace(SETTINGS, request_timeout_ms=1_000 * DEADLINE_S // 2)
    async with cluster:
        await honest.include([transfer(0, 0)])
        height, _ = honest.store.transaction_location(keccak256(transfer(0, 0))) or (
            0,
            0,
        )
        stored = honest.store.block_at(height)
        assert stored is not None
        await liars[0].reach(height)
        fetching = one.driver.peer_dispatcher.body_fetcher
        async with asyncio.timeout(DEADLINE_S):
            block = await fetching.fetch_full_block(
                height, stored.digest, first=liars[0].address
            )
        assert block.transactions == (transfer(0, 0),)
        assert liars[0].address in {peer for peer, _ in one.mesh.reports}


class Slow(PyEvmExecutor):
    """An executor that exceeds the time limit on other validators' proposals."""

    given_ms: tuple[int, ...] = ()

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        if time_ms is not None:
            self.given_ms += (time_ms,)
            raise ExecutionTimeout("too slow")
        return super().execute(block)


async def test_validator_with_slow_executor_votes_only_for_its_own_blocks(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4, settings=PATIENT)
    slow = cluster.nodes[2]
    slow.executor_of = Slow
    async with cluster:
        witness = Witness(cluster)
        for nonce in range(6):
            await cluster.nodes[0].include([transfer(0, nonce)])
        cluster.agree()
        assert isinstance(slow.executor, Slow)
        half_of_a_round_ms = FAST.round_timeout_ms * FAST.round_timeout_cap_factor // 2
        assert set(slow.executor.given_ms) == {half_of_a_round_ms}
        assert slow.mesh.reports == []
        signed = [
            payload
            for payload in witness.signed.values()
            if isinstance(payload, Proposal | Prepare)
            and (slow.address, payload.height, payload.round, payload.code)
            in witness.signed
        ]
        # It signs only its own blocks, including those re-proposed in a later round.
        own = {payload.digest for payload in signed if isinstance(payload, Proposal)}
        assert {payload.digest for payload in signed} == own


class Busy(PyEvmExecutor):
    """An executor that delays the finalization of blocks."""

    given_ms: tuple[int, ...] = ()

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        self.given_ms += (limits.timeout_ms,)
        return super().build(parent, env, raws, limits)

    def commit(self, digest: Hash32) -> None:
        time.sleep(0.6 * FAST.round_timeout_ms / 1000)
        super().commit(digest)


async def test_time_limit_for_building_a_block_grows_on_a_slow_machine(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].executor_of = Busy
    async with cluster:
        for nonce in range(3):
            await cluster.nodes[0].include([transfer(0, nonce)])
        executor = cluster.nodes[0].executor
        assert isinstance(executor, Busy)
        assert executor.given_ms[0] == FAST.build_time_ms
        assert executor.given_ms[-1] >= 2 * FAST.build_time_ms


async def test_block_that_waits_for_no_thread_or_peer_is_final_within_one_iteration(
    tmp_path: Path,
) -> None:
    cluster, is_final = Cluster(tmp_path, 1), list[bool]()
    (node,) = cluster.nodes

    class Watched(PyEvmExecutor):
        def build(
            self,
            parent: Header,
            env: BlockEnv,
            raws: Sequence[bytes],
            limits: BuildLimits,
        ) -> BuiltBlock:
            asyncio.get_running_loop().call_soon(
                lambda: is_final.append(node.driver.head.header != parent)
            )
            return super().build(parent, env, raws, limits)

    node.executor_of = Watched
    async with cluster:
        await node.include([transfer(0, 0)])
    assert set(is_final) == {True}


@pytest.mark.parametrize(
    ("base_fee", "offers", "most"),
    [
        (800, [], 1_000),
        (800, [(100, 900)] * 2, 1_000),
        (800, [(100, 899)] * 20, 500),
        (800, [(100, 900)] * 7 + [(100, 899)] * 13, 700),
        (800, [(600, 800), (100, 800)], 850),
        (800, [(900, 800), (100, 800)], 1_000),
        (7, [(100, 7)] * 20, 500),
        (0, [(100, 0)] * 20, 1_000),
    ],
)
def test_block_exceeds_gas_target_only_if_senders_can_pay_higher_fee(
    base_fee: int, offers: list[tuple[int, int]], most: int
) -> None:
    """Each offer is a (gas, maximum fee) pair."""
    waiting = [TxSummary(ZERO_HASH, PAYEE, 0, gas, fee, 0, 0) for gas, fee in offers]
    assert block_gas_budget(waiting, base_fee, 1_000) == most


async def test_burst_of_transactions_does_not_raise_the_base_fee_above_their_max_fee(
    tmp_path: Path,
) -> None:
    """No block is empty during the burst, which lowering the fee would require."""
    small = replace(FAST, gas_limit=1_000_000)
    in_a_block = small.gas_limit // 21_000
    async with Cluster(tmp_path, 1, small) as cluster:
        (node,) = cluster.nodes
        offer = node.driver.head.header.base_fee_per_gas
        crowd = [transfer(n % 2, n // 2, max_fee=offer) for n in range(5 * in_a_block)]
        blocks = await node.include(crowd)
    sizes = [len(final.block.transactions) for final in blocks]
    assert all(dropwhile(lambda size: not size, sizes)), sizes
    assert max(final.header.base_fee_per_gas for final in blocks) <= offer
