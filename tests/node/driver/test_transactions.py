"""Tests that every submitted transaction, valid or not, gets a response."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from chandlery.node.chain.transaction import TxSummary
from chandlery.node.driver import transactions as admission
from chandlery.node.execution.executor import (
    ErrorKind,
    StateView,
    TxError,
    UnknownState,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.gossip.messages import TransactionBatch
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.journals import POOL_JOURNAL_FILE, TxPoolJournalFile
from chandlery.node.txpool.queues import PoolLimits, RefusalReason
from tests.node.driver.cluster import (
    CUSTOMERS,
    DEADLINE_S,
    Cluster,
    inline,
    kind_of,
    news_of,
    transfer,
)


def message_of(answer: Hash32 | TxError) -> str:
    assert isinstance(answer, TxError)
    return answer.message


async def test_submit_returns_one_result_per_transaction_in_order(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        await node.include([transfer(0, 0)])
        raws = [transfer(0, 1), b"\xc1\x80", transfer(0, 0), transfer(0, 1), b""]
        answers = await node.driver.submit_transactions(raws)
        assert list(map(kind_of, answers)) == [
            None,
            ErrorKind.MALFORMED,
            RefusalReason.NONCE_TOO_LOW,
            RefusalReason.ALREADY_KNOWN,
            ErrorKind.MALFORMED,
        ]
        hashes = [a.hash if isinstance(a, TxError) else a for a in answers]
        assert hashes == [keccak256(raw) for raw in raws]
        assert message_of(answers[2]).startswith("nonce too low")


async def test_concurrent_submissions_share_signature_recovery_batches(
    tmp_path: Path,
) -> None:
    calls: list[int] = []

    class Counting(PyEvmExecutor):
        def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
            calls.append(len(raws))
            return super().recover_senders(raws)

    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].executor_of = Counting
    async with cluster:
        node = cluster.nodes[0]
        each = [[transfer(0, n)] for n in range(30)]
        answers = await asyncio.gather(
            *(node.driver.submit_transactions(raws) for raws in each)
        )
        assert not any(kind_of(answer) for [answer] in answers)
        assert sum(calls) == 30
        assert len(calls) < 5


async def test_transactions_submitted_while_a_block_commits_stay_executable(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        [first] = await node.driver.submit_transactions([transfer(0, 0)])
        assert kind_of(first) is None

        async def late(work: Callable[[], object]) -> object:
            found = work()
            object.__setattr__(lanes, "run_on_tx_admission_thread", inline)
            await node.reach(1)  # Block 1 includes the first transaction.
            return found

        lanes = node.driver._context.ports.workers
        object.__setattr__(lanes, "run_on_tx_admission_thread", late)
        later = [
            transfer(0, nonce)
            for nonce in range(1, admission.MAX_TXS_TO_ADMIT_ON_EVENT_LOOP + 2)
        ]
        answers = await node.driver.submit_transactions(later)
        assert set(map(kind_of, answers)) == {None}
        assert node.pool.pending_and_queued_counts == (len(later), 0)


async def test_decoder_exception_rejects_only_the_offending_transaction(
    tmp_path: Path,
) -> None:
    class Breaking(PyEvmExecutor):
        def recover_senders(self, raws: Sequence[bytes]) -> list[TxSummary | TxError]:
            if b"poison" in raws:
                raise RuntimeError("a bug")
            return super().recover_senders(raws)

    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].executor_of = Breaking
    async with cluster:
        node = cluster.nodes[0]
        raws = [transfer(0, 0), b"poison", transfer(0, 1)]
        good, bad, better = await node.driver.submit_transactions(raws)
        assert [good, better] == [keccak256(raws[0]), keccak256(raws[2])]
        assert message_of(bad) == "decoding failed: RuntimeError('a bug')"


async def test_peer_sending_many_malformed_transactions_is_reported(
    tmp_path: Path,
) -> None:
    peer = Address(b"\x77" * 20)
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        few = [bytes([n]) for n in range(admission.MAX_INVALID_TXS_PER_BATCH)]
        many = [
            b"\xff" + bytes([n]) for n in range(admission.MAX_INVALID_TXS_PER_BATCH + 1)
        ]
        for junk in (few, many):
            node.driver.peer_dispatcher.on_message(peer, TransactionBatch(tuple(junk)))
            await node.driver.submit_transactions(
                [b""]
            )  # Batches are processed in order.
        assert node.mesh.reports == [(peer, "it sent many malformed transactions")]


async def test_rejected_peer_transactions_are_counted_against_the_peer(
    tmp_path: Path,
) -> None:
    peer = Address(b"\x77" * 20)
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        unpaid = [transfer(1, nonce, wei=2**200) for nonce in range(2)]
        for raws in ([transfer(0, 0)], [transfer(0, 1), *unpaid, b"junk"]):
            node.driver.peer_dispatcher.on_message(peer, TransactionBatch(tuple(raws)))
            await node.driver.submit_transactions(
                [b""]
            )  # Batches are processed in order.
        assert node.mesh.wasted == [(peer, 3)]
        assert node.mesh.reports == []


@pytest.mark.parametrize(
    "limit", [("MAX_QUEUED_TRANSACTIONS", 3), ("MAX_QUEUED_BYTES", 300)]
)
async def test_transactions_overflowing_the_intake_queue_are_rejected_as_pool_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: tuple[str, int]
) -> None:
    monkeypatch.setattr(admission, *limit)
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        batches = [[transfer(0, 0), transfer(0, 1)], [transfer(1, 0), transfer(1, 1)]]
        first, second = await asyncio.gather(
            *(map(node.driver.submit_transactions, batches))
        )
        assert list(map(kind_of, first)) == [None, None]
        assert list(map(kind_of, second)) == [RefusalReason.POOL_FULL] * 2
        assert "try again" in message_of(second[0])


@pytest.mark.parametrize("full", ["pool", "admission queue"])
async def test_resent_transaction_is_recognized_while_new_ones_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: str
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        final, pending, new = transfer(0, 0), transfer(0, 5), transfer(1, 0)
        await node.include([final])
        await node.driver.submit_transactions([pending])
        if full == "pool":
            node.pool.limits = PoolLimits(max_transactions=1)
        else:
            monkeypatch.setattr(admission, "MAX_QUEUED_TRANSACTIONS", 0)
        for raws in ([new] * 300, [final, pending, new]):
            answers = await node.driver.submit_transactions(raws)
        of_final, of_pending, of_new = map(kind_of, answers)
        assert of_final in (RefusalReason.NONCE_TOO_LOW, RefusalReason.ALREADY_KNOWN)
        assert of_pending is RefusalReason.ALREADY_KNOWN
        assert of_new is RefusalReason.POOL_FULL


async def test_pending_submissions_are_rejected_when_node_stops(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        release = asyncio.Event()

        async def stuck(_: object) -> None:
            await release.wait()

        lanes = node.driver._context.ports.workers
        object.__setattr__(lanes, "run_on_tx_admission_thread", stuck)
        raws = [
            transfer(0, nonce)
            for nonce in range(admission.MAX_TXS_TO_ADMIT_ON_EVENT_LOOP + 1)
        ]
        waiting = asyncio.ensure_future(node.driver.submit_transactions(raws))
        await asyncio.sleep(0)
        node.driver.stop()
        release.set()
        async with asyncio.timeout(DEADLINE_S):
            await node.running
            answers = await waiting
        stopping = RefusalReason.POOL_FULL, "the node is stopping"
        assert answers == [TxError(keccak256(raw), *stopping) for raw in raws]


async def test_stopping_node_does_not_refuse_what_it_has_admitted(tmp_path):
    async with Cluster(tmp_path, 2) as cluster:
        node, is_writing_journal = cluster.nodes[0], asyncio.Event()
        await cluster.nodes[1].kill()

        async def stuck_once(_: object) -> None:
            if not is_writing_journal.is_set():
                is_writing_journal.set()
                await asyncio.Event().wait()

        ports = node.driver._context.ports
        ports.pool_journal.has_unwritten_changes = True
        object.__setattr__(ports.workers, "run_on_tx_admission_thread", stuck_once)
        waiting = asyncio.create_task(node.driver.submit_transactions([transfer(0, 0)]))
        async with asyncio.timeout(DEADLINE_S):
            await is_writing_journal.wait()
            node.driver.stop()
            await node.running
            assert list(map(kind_of, await waiting)) == [RefusalReason.ALREADY_KNOWN]


async def test_small_transaction_batch_is_validated_without_a_worker_thread(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node, woken = cluster.nodes[0], list[object]()
        lanes = node.driver._context.ports.workers
        admit = lanes.run_on_tx_admission_thread

        async def counted(work: Callable[[], object]) -> object:
            woken.append(work)
            return await admit(work)

        object.__setattr__(lanes, "run_on_tx_admission_thread", counted)
        few = [
            transfer(0, nonce)
            for nonce in range(admission.MAX_TXS_TO_ADMIT_ON_EVENT_LOOP)
        ]
        assert set(map(kind_of, await node.driver.submit_transactions(few))) == {None}
        journal = len(woken)
        more = [
            transfer(1, nonce)
            for nonce in range(admission.MAX_TXS_TO_ADMIT_ON_EVENT_LOOP + 1)
        ]
        assert set(map(kind_of, await node.driver.submit_transactions(more))) == {None}
        assert len(woken) == 2 * journal + 1


async def test_accepted_transactions_survive_restart_of_all_nodes(
    tmp_path: Path,
) -> None:
    one, other = Cluster(tmp_path, 2).nodes
    one.keeps_pool = other.keeps_pool = True
    raws = [transfer(0, 0), transfer(0, 1), transfer(1, 0)]
    await one.start()  # Without a quorum, no block becomes final.
    assert await one.driver.submit_transactions(raws) == list(map(keccak256, raws))
    await one.kill()
    await one.start()
    # The next nonce counts pending transactions as soon as the node has started.
    assert one.pool.next_nonce(CUSTOMERS[0].address) == 2
    heads = news_of(one.driver.new_head_topic)
    await other.start()
    wanted = {keccak256(raw) for raw in raws}
    while wanted:
        wanted -= set((await heads.get()).block.transaction_hashes())
    await one.include([transfer(0, 2)])
    await other.kill()
    last = transfer(0, 3)
    assert await one.driver.submit_transactions([last]) == [keccak256(last)]
    assert TxPoolJournalFile(one.path / POOL_JOURNAL_FILE).load() == [last], (
        "it stays small"
    )
    await one.kill()
    await one.start()
    assert [tx_hash for tx_hash, _ in one.pool.oldest(9)] == [keccak256(last)]
    await one.kill()


async def test_only_replacement_transaction_is_restored_after_restart(
    tmp_path: Path,
) -> None:
    node = Cluster(tmp_path, 2).nodes[0]
    node.keeps_pool = True
    await node.start()
    cheap, dear = transfer(0, 0), transfer(0, 0, tip=2, max_fee=2 * 10**12)
    assert await node.driver.submit_transactions([cheap]) == [keccak256(cheap)]
    assert await node.driver.submit_transactions([dear]) == [keccak256(dear)]
    [refused] = await node.driver.submit_transactions([cheap])
    assert kind_of(refused) is RefusalReason.REPLACEMENT_UNDERPRICED
    await node.kill()
    await node.start()
    assert [tx_hash for tx_hash, _ in node.pool.oldest(9)] == [keccak256(dear)]
    await node.kill()


async def test_transactions_are_accepted_even_if_state_is_pruned_during_their_check(
    tmp_path: Path,
) -> None:
    gone: set[Hash32] = set()

    class Forgetful(PyEvmExecutor):
        def view(self, digest: Hash32) -> StateView:
            if digest in gone:
                raise UnknownState(digest.hex())
            return super().view(digest)

    cluster = Cluster(tmp_path, 1)
    node = cluster.nodes[0]
    node.executor_of = Forgetful
    async with cluster:

        async def overtaken(work: Callable[[], object]) -> object:
            old = node.driver.head.header
            async with asyncio.timeout(DEADLINE_S):
                while not gone and node.driver.head.header == old:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            if not gone:
                gone.add(old.digest)
            return work()

        object.__setattr__(
            node.driver._context.ports.workers, "run_on_tx_admission_thread", overtaken
        )
        raws = [
            transfer(0, nonce)
            for nonce in range(admission.MAX_TXS_TO_ADMIT_ON_EVENT_LOOP + 1)
        ]
        assert {*map(kind_of, await node.driver.submit_transactions(raws))} == {None}
        assert gone
