"""Tests the lists of allowed and denied senders, which apply to a node's pool and never
to the validity of blocks.
"""

import asyncio
from pathlib import Path

import pytest

from chandlery.node.app.main import _pool_limits
from chandlery.node.config import ConfigError, load_config
from chandlery.node.execution.executor import TxError
from chandlery.node.gossip.messages import TransactionBatch
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.errors import transaction_rejection_error
from chandlery.node.storage.journals import POOL_JOURNAL_FILE, TxPoolJournalFile
from chandlery.node.txpool.queues import PoolLimits, RefusalReason
from tests.node.driver.cluster import (
    CUSTOMERS,
    DEADLINE_S,
    Cluster,
    genesis_of,
    kind_of,
    transfer,
)

FIRST, SECOND = (to_checksum_address(key.address) for key in CUSTOMERS[:2])
DENY_FIRST = f'denied_senders = ["{FIRST}"]'


def limits_of(directory: Path, settings: str) -> PoolLimits:
    """Return the pool limits of a node with these lines under `[txpool]`."""
    (directory / "node.toml").write_text(f"[txpool]\n{settings}\n")
    return _pool_limits(load_config(directory, environment={}), genesis_of(1))


@pytest.mark.parametrize(
    ("settings", "accepted"),
    [
        ("allowed_senders = []", [True, True, True]),
        (DENY_FIRST, [False, True, True]),
        (f'allowed_senders = [" {FIRST.upper()} "]', [True, False, False]),
        (
            f'allowed_senders = ["{FIRST.lower()}", "{SECOND[2:]}"]\n{DENY_FIRST}',
            [False, True, False],
        ),
    ],
)
async def test_sender_lists_apply_to_clients_and_peers(
    tmp_path: Path, settings: str, accepted: list[bool]
) -> None:
    node = Cluster(tmp_path, 2).nodes[0]  # Without a quorum, everything stays pending.
    node.pool_limits = limits_of(tmp_path, settings)
    await node.start()
    gossiped = tuple(transfer(customer, 0) for customer in range(3))
    node.driver.peer_dispatcher.on_message(
        Address(b"\x77" * 20), TransactionBatch(gossiped)
    )
    results = await node.driver.submit_transactions(
        [transfer(customer, 1) for customer in range(3)]
    )
    await node.kill()
    assert [keccak256(raw) in node.pool for raw in gossiped] == accepted
    assert [kind_of(result) is None for result in results] == accepted
    assert node.mesh.reports == [], "a peer may have other lists"
    for result in results:
        if isinstance(result, TxError):
            error = transaction_rejection_error(result)
            assert error.code == -32007
            assert error.message.startswith("Sender account not authorized to send")


async def test_pending_transaction_of_a_newly_denied_sender_is_dropped_at_restart(
    tmp_path: Path,
) -> None:
    node = Cluster(tmp_path, 2).nodes[0]
    node.keeps_pool = True
    denied, other = transfer(0, 0), transfer(1, 0)
    await node.start()
    await node.driver.submit_transactions([denied, other])
    assert len(node.pool) == 2
    await node.kill()
    node.pool_limits = limits_of(tmp_path, DENY_FIRST)
    await node.start()
    await node.driver.submit_transactions([later := transfer(1, 1)])
    await node.kill()
    assert keccak256(denied) not in node.pool
    assert TxPoolJournalFile(node.path / POOL_JOURNAL_FILE).load() == [other, later]
    drop = node.pool.recent_drops.get(keccak256(denied))
    assert drop is not None
    assert RefusalReason.SENDER_NOT_AUTHORIZED in drop.message


async def test_validators_vote_for_a_block_whose_sender_they_deny(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4)
    lenient, *strict = cluster.nodes
    for node in strict:
        node.pool_limits = limits_of(tmp_path, DENY_FIRST)
    async with cluster, asyncio.timeout(DEADLINE_S):
        [result] = await strict[0].driver.submit_transactions([transfer(0, 0)])
        assert kind_of(result) is RefusalReason.SENDER_NOT_AUTHORIZED
        header = (await lenient.include([transfer(0, 0)]))[-1].block.header
        assert header.coinbase == lenient.address
        for node in strict:
            await node.reach(header.number)
        assert cluster.agree() >= header.number
        assert not any(node.mesh.reports for node in cluster.nodes)


@pytest.mark.parametrize("key", ["allowed_senders", "denied_senders"])
@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        (FIRST[:-1], "not 39"),
        ("0x" + "5e" * 32, "not 64"),
        ("0x" + "aB" * 20, "EIP-55"),
    ],
)
def test_invalid_sender_is_named_by_its_position(
    tmp_path: Path, key: str, entry: str, cause: str
) -> None:
    with pytest.raises(ConfigError, match=f"{key}, entry 2: .*{cause}") as raised:
        limits_of(tmp_path, f'{key} = ["{SECOND}", "{entry}"]')
    assert entry not in str(raised.value), "it may be a private key"
