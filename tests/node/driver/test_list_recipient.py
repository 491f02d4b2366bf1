"""Tests of transactions whose `to` is an empty RLP list, which only py-evm executes."""

import pytest

from chandlery.node.consensus.messages import CommitMessage, PrepareMessage
from chandlery.node.driver.transactions import MAX_INVALID_TXS_PER_BATCH
from chandlery.node.execution.executor import ErrorKind
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.verifying import VerifyingExecutor
from chandlery.node.gossip.messages import GetBlocks, TransactionBatch
from tests.contract_testing.devchain import asking
from tests.node.driver.cluster import (
    CUSTOMERS,
    PAYEE,
    Cluster,
    kind_of,
    transfer,
)
from tests.node.execution import signing
from tests.node.execution.signing import Draft


@pytest.fixture(autouse=True)
def funded_signer(monkeypatch):
    monkeypatch.setattr(signing, "key_of", lambda _: CUSTOMERS[0])


def native(path, genesis):
    pytest.importorskip("chandlery_native")
    from chandlery.node.execution.native import NativeExecutor

    return NativeExecutor(path, genesis)


def verifying(path, genesis):
    second = native(path.with_name("second"), genesis)
    return VerifyingExecutor(PyEvmExecutor(path, genesis), second)


class EarlierRelease(PyEvmExecutor):
    """An executor whose node admits a list as recipient and votes for it, because the
    driver leaves the check to an executor of this name.
    """

    name = "native"


def mixed_cluster(path, monkeypatch, executors):
    monkeypatch.setattr(
        "chandlery.node.execution.pyevm.validate_recipient_encoding", lambda *_: None
    )
    cluster = Cluster(path, len(executors))
    for node, executor_of in zip(cluster.nodes, executors, strict=True):
        node.executor_of = executor_of
    return cluster


@pytest.mark.parametrize("executor_of", [PyEvmExecutor, native, verifying])
async def test_list_recipient_is_refused_at_admission_and_the_peer_is_reported(
    tmp_path, executor_of
):
    raws = [
        Draft(to=[], nonce=n, type=n % 3).sign("alice")
        for n in range(MAX_INVALID_TXS_PER_BATCH + 1)
    ]
    cluster = Cluster(tmp_path, 1)
    [node] = cluster.nodes
    node.executor_of = executor_of
    async with cluster:
        node.driver.peer_dispatcher.on_message(PAYEE, TransactionBatch(tuple(raws)))
        batch = [transfer(1, 0), *raws, Draft().sign("alice")]
        kinds = list(map(kind_of, await node.driver.submit_transactions(batch)))
        assert not node.running.done()
        assert kinds == [None, *[ErrorKind.MALFORMED] * len(raws), None]
        assert node.mesh.wasted == [(PAYEE, len(raws))]
        assert [peer for peer, _ in node.mesh.reports] == [PAYEE]


async def test_dev_chain_refuses_list_recipient_at_admission(monkeypatch):
    monkeypatch.setattr(asking, "EXECUTOR", ["pyevm"])
    async with asking.dev_chain() as ask:
        await ask("evm_setAutomine", False)
        await ask("anvil_setBalance", "0x" + CUSTOMERS[0].address.hex(), hex(10**20))
        raw = Draft(to=[], chain_id=await ask.number("eth_chainId")).sign("alice")
        with pytest.raises(asking.Asked, match="RLP list"):
            await ask("eth_sendRawTransaction", "0x" + raw.hex())


@pytest.mark.parametrize("executor_of", [PyEvmExecutor, native, verifying])
async def test_new_proposal_with_list_recipient_is_refused_and_reported(
    tmp_path, monkeypatch, executor_of
):
    executors = [EarlierRelease, *[executor_of] * 3]
    async with mixed_cluster(tmp_path, monkeypatch, executors) as cluster:
        old, *others = cluster.nodes
        await old.driver.submit_transactions([Draft(to=[]).sign("alice")])
        for node in others:
            await node.reach(5)
            assert not any(node.store.header_at(h).gas_used for h in range(1, 6))
            # The native executor itself refuses the block, which carries no penalty.
            is_reported = any("invalid block" in why for _, why in node.mesh.reports)
            assert is_reported == (executor_of is not native)
        assert len(old.pool) == 1


@pytest.mark.parametrize("certificate", ["prepared", "commit"])
async def test_certified_block_with_list_recipient_is_finalized(
    tmp_path, monkeypatch, certificate
):
    executors = [*[EarlierRelease] * 3, PyEvmExecutor]
    cluster = mixed_cluster(tmp_path, monkeypatch, executors)
    old, *_, new = cluster.nodes
    voted_for = set()

    def drop(sender, _, message):
        if isinstance(message, PrepareMessage) and sender == new.address:
            voted_for.add(message.signed.payload.digest)
        if isinstance(message, CommitMessage) and certificate == "prepared":
            # The block stays prepared until the new node has voted for it.
            return message.signed.payload.digest not in voted_for
        return isinstance(message, GetBlocks)

    cluster.hub.drop = drop
    async with cluster:
        await old.include([Draft(to=[]).sign("alice")])
        await new.reach(old.driver.head.header.number)
        cluster.agree()
