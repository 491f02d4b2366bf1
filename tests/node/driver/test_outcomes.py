"""Tests that an accepted transaction is either executed or dropped with a reason."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from eth_account import Account

from chandlery.node.chain.block import Header
from chandlery.node.execution.executor import (
    BUILD_TIMEOUT_MESSAGE,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    TxError,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.txpool.queues import DropReason
from tests.node.driver.cluster import (
    CHAIN_ID,
    CUSTOMERS,
    FAST,
    PAYEE,
    SETTINGS,
    Cluster,
    TestNode,
    key_of,
    transfer,
)
from tests.node.driver.test_faults import until

ETHER = 10**18
PAYER = PrivateKey(bytes([5]) * 32)
SWEEP = bytes.fromhex("5f5f5f5f47335af100")
"""Code that sends the account's whole balance to the caller."""


def signed(key: PrivateKey, nonce: int, **fields: Any) -> bytes:
    request = {"chainId": CHAIN_ID, "nonce": nonce, "to": PAYEE, "gas": 21_000}
    request |= {"maxFeePerGas": 10**11, "maxPriorityFeePerGas": 1} | fields
    return bytes(Account.sign_transaction(request, key.secret).raw_transaction)


def creation(code: bytes) -> bytes:
    return bytes.fromhex(f"60{len(code):02x}8060095f395ff3") + code


def delegation(key: PrivateKey, nonce: int, target: bytes) -> Any:
    fields: Any = {"chainId": CHAIN_ID, "address": f"0x{target.hex()}", "nonce": nonce}
    return Account.sign_authorization(fields, key.secret)


def reason_on(node: TestNode, raw: bytes) -> DropReason | None:
    drop = node.pool.recent_drops.get(keccak256(raw))
    return drop.reason if drop else None


async def test_transactions_with_high_gas_limits_fit_in_one_block(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        raws = [signed(CUSTOMERS[0], n, gas=FAST.gas_limit // 2) for n in range(20)]
        blocks = await cluster.nodes[0].include(raws)
    assert max(len(final.block.transactions) for final in blocks) == len(raws)


async def test_a_dropped_transaction_can_be_sent_again_through_a_follower(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    entry = TestNode(tmp_path / "entry", cluster.genesis, key_of(7), cluster.hub)
    cluster.nodes.append(entry)
    async with cluster:
        validator = cluster.nodes[0]
        await entry.include([signed(CUSTOMERS[0], 0, to=PAYER.address, value=ETHER)])
        payment = signed(PAYER, 1, value=ETHER * 6 // 10)
        await entry.driver.submit_transactions([payment])
        await until(lambda: keccak256(payment) in validator.pool, cluster.nodes)
        await validator.include([signed(PAYER, 0, value=ETHER * 6 // 10)])
        await until(lambda: all(reason_on(n, payment) for n in cluster.nodes), [entry])
        assert reason_on(entry, payment) is DropReason.UNPAYABLE
        await entry.include([signed(CUSTOMERS[0], 1, to=PAYER.address, value=ETHER)])
        await entry.include([payment])


async def test_queued_transaction_is_mined_once_a_delegation_fills_its_nonce_gap(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        [node], waiting = cluster.nodes, transfer(1, 1)
        await node.driver.submit_transactions([waiting])
        permit = delegation(CUSTOMERS[1], 0, PAYEE)
        await node.include(
            [signed(CUSTOMERS[0], 0, gas=100_000, authorizationList=[permit])]
        )
        await until(
            lambda: bool(node.store.transaction_location(keccak256(waiting))), [node]
        )


async def test_pool_drops_transaction_after_delegate_drains_sender_balance(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        [node], waiting, victim = cluster.nodes, transfer(1, 5), CUSTOMERS[1]
        sweeper = keccak256(b"\xd6\x94" + CUSTOMERS[0].address + b"\x80")[12:]
        await node.include(
            [signed(CUSTOMERS[0], 0, to=b"", gas=100_000, data=creation(SWEEP))]
        )
        await node.driver.submit_transactions([waiting])
        fields = {"gas": 200_000, "authorizationList": [delegation(victim, 0, sweeper)]}
        await node.include([signed(CUSTOMERS[0], 1, to=victim.address, **fields)])
        await until(lambda: reason_on(node, waiting) is DropReason.UNPAYABLE, [node])


class Timed(PyEvmExecutor):
    """An executor that reports `needed_ms` for one transaction without reading
    a clock.
    """

    slow = transfer(0, 1)
    needed_ms = 0

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        patient = replace(limits, timeout_ms=FAST.build_time_ms)
        if self.slow not in raws or limits.timeout_ms >= self.needed_ms:
            return super().build(parent, env, raws, patient)
        at = raws.index(self.slow)
        error = TxError(
            keccak256(self.slow), ErrorKind.TIMED_OUT_OR_CRASHED, BUILD_TIMEOUT_MESSAGE
        )
        built = super().build(parent, env, raws[:at], patient)
        return replace(built, refused_transactions=((at, error),))


async def test_slow_transaction_is_dropped_only_if_it_exceeds_the_time_budget(
    tmp_path: Path,
) -> None:
    consensus = replace(FAST, build_time_ms=10)
    budget_ms = consensus.round_timeout_ms * consensus.round_timeout_cap_factor
    cluster = Cluster(tmp_path, 1, consensus)
    [node] = cluster.nodes
    node.executor_of = Timed
    async with cluster:
        assert isinstance(node.executor, Timed)
        node.executor.needed_ms = budget_ms + 1
        await node.driver.submit_transactions([transfer(0, 0), Timed.slow])
        await until(lambda: reason_on(node, Timed.slow) is not None, [node])
        assert reason_on(node, Timed.slow) is DropReason.QUARANTINED
        [slow] = node.driver.status().slow_transactions
        assert (slow.hash, slow.budget_ms) == (keccak256(Timed.slow), budget_ms)
        node.executor.needed_ms = budget_ms
        await node.include([Timed.slow])
        await until(lambda: not node.driver.status().slow_transactions, [node])


async def test_restarted_node_reports_being_in_sync_only_after_peers_confirm_it(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1, settings=SETTINGS)
    follower = TestNode(tmp_path / "follower", cluster.genesis, key_of(7), cluster.hub)
    cluster.nodes.append(follower)
    async with cluster:
        validator = cluster.nodes[0]
        await until(lambda: follower.driver.status().is_at_network_head, cluster.nodes)
        cluster.hub.set_link_delay(validator.address, follower.address)
        assert not follower.driver.status().is_at_network_head
        await follower.kill()
        await validator.include([transfer(0, 0)])
        await follower.start()
        assert not follower.driver.status().is_at_network_head
        assert validator.driver.status().is_at_network_head
        cluster.hub.heal()
        await until(lambda: follower.driver.status().is_at_network_head, cluster.nodes)
        assert follower.store.transaction_location(keccak256(transfer(0, 0)))
