"""Tests that crashes, lost messages and lost logs never lose a final block or cause
double signing.
"""

import asyncio
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from chandlery.node.chain.block import Header
from chandlery.node.consensus.messages import CommitMessage
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.driver.ports import DiskFull, StorageFailed, WireMessage
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    ExecutionResult,
)
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.gossip.messages import TransactionBatch
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from tests.node.driver.cluster import (
    CONSENSUS_MESSAGES,
    DEADLINE_S,
    Cluster,
    TestNode,
    key_of,
    news_of,
    transfer,
)

Drop = Callable[[Address, Address, WireMessage], bool]


class Witness:
    """An observer that records what each validator signs."""

    def __init__(self, cluster: Cluster, drop: Drop | None = None) -> None:
        self.signed: dict[object, object] = {}
        self.contradictions: list[object] = []
        self.drop = drop
        cluster.hub.drop = self

    def __call__(self, sender: Address, to: Address, message: WireMessage) -> bool:
        if isinstance(message, CONSENSUS_MESSAGES):
            payload, author = message.signed.payload, message.signed.author
            key = (author, payload.height, payload.round, payload.code)
            if self.signed.setdefault(key, payload) != payload:
                self.contradictions.append(key)
        return self.drop is not None and self.drop(sender, to, message)


async def until(condition: Callable[[], bool], nodes: list[TestNode]) -> None:
    """Wait until the condition holds."""
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            failed = [n.running for n in nodes if n.running.done()]
            assert not failed, failed
            await asyncio.sleep(0.01)


async def test_chain_continues_with_one_validator_down_which_then_catches_up(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        one, *_, last = cluster.nodes
        await one.include([transfer(0, 0)])
        await last.kill()
        for nonce in range(1, 6):
            await one.include([transfer(0, nonce)])
        height = one.driver.head.header.number
        await last.start()
        await last.reach(height)
        assert cluster.agree() >= height
        assert last.store.transaction_location(keccak256(transfer(0, 5))) is not None


async def test_new_node_syncs_from_genesis(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        one = cluster.nodes[0]
        for nonce in range(4):
            await one.include([transfer(0, nonce)])
        observer = TestNode(
            tmp_path / "observer", cluster.genesis, key_of(40), cluster.hub
        )
        await observer.start()
        height = one.driver.head.header.number
        await observer.reach(height)
        assert observer.store.block_at(height) is not None
        assert observer.driver.status().engine_status is not None
        await observer.kill()


@pytest.mark.slow
async def test_chain_halts_without_quorum_and_resumes_when_quorum_returns(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster)
        one, two, three, four = cluster.nodes
        await one.include([transfer(0, 0)])
        await three.kill()
        await four.kill()
        height = one.driver.head.header.number
        await one.driver.submit_transactions([transfer(0, 1)])
        engine = one.driver.status
        await until(
            lambda: (s := engine().engine_status) is not None and s.round > 1, [one]
        )
        status = engine().engine_status
        assert status is not None
        assert three.address not in status.live_validators
        assert one.driver.head.header.number <= height + 1
        await three.start()
        await one.reach(height + 3)
        await two.reach(height + 3)
        assert one.store.transaction_location(keccak256(transfer(0, 1))) is not None
        assert witness.contradictions == []


@pytest.mark.slow
async def test_repeated_crashes_of_all_validators_lose_no_final_block(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster)
        for nonce in range(6):
            one = cluster.nodes[nonce % 4]
            raw = transfer(0, nonce)
            await one.include([raw])
            # A height is now in progress.
            await one.driver.submit_transactions([transfer(1, nonce)])
            await asyncio.gather(*(node.kill() for node in cluster.nodes))
            for node in cluster.nodes:
                await node.start()
            found = [
                node.store.transaction_location(keccak256(raw))
                for node in cluster.nodes
            ]
            assert any(found)
        height = max(node.driver.head.header.number for node in cluster.nodes)
        for node in cluster.nodes:
            await node.reach(height + 1)
        cluster.agree()
        assert witness.contradictions == []


async def test_proposed_transactions_are_fetched_when_gossip_is_lost(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        Witness(cluster, lambda _, __, m: isinstance(m, TransactionBatch))
        await cluster.nodes[1].include([transfer(0, n) for n in range(50)])
        cluster.agree()


async def test_prepared_block_is_reloaded_from_disk_to_commit(tmp_path: Path) -> None:
    """Every node discards its executed blocks when it sends its COMMIT."""
    async with Cluster(tmp_path, 4) as cluster:
        nodes = {node.address: node for node in cluster.nodes}

        def forget(sender: Address, _: Address, message: WireMessage) -> bool:
            if isinstance(message, CommitMessage):
                bodies = nodes[sender].driver.peer_dispatcher.context.body_cache
                bodies.evict_through_height(message.signed.payload.height)
            return False

        Witness(cluster, forget)
        await cluster.nodes[0].include([transfer(0, 0)])
        cluster.agree()


async def test_prepared_block_survives_crash_of_all_validators(tmp_path: Path) -> None:
    """All nodes prepared the block, none saw a COMMIT, and the crash empties
    the pools.
    """
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster, lambda _, __, m: isinstance(m, CommitMessage))
        raw = transfer(0, 0)
        # Submit to every pool before a timer can fire, so the first block is not empty.
        await asyncio.gather(
            *(node.driver.submit_transactions([raw]) for node in cluster.nodes)
        )

        def prepared() -> bool:
            states = [node.safety.load().prepared_certificate for node in cluster.nodes]
            digests = {state.digest for state in states if state is not None}
            bodies = [
                node.store.body(digest) for node in cluster.nodes for digest in digests
            ]
            held = [body for body in bodies if body is not None and raw in body]
            return len(held) == 4

        await until(prepared, cluster.nodes)
        await asyncio.gather(*(node.kill() for node in cluster.nodes))
        witness.drop = None
        for node in cluster.nodes:
            await node.start()
            assert raw not in [entry for _, entry in node.pool.oldest(10)]
        for node in cluster.nodes:
            await node.reach(1)
            assert node.store.transaction_location(keccak256(raw)) is not None
        cluster.agree()
        assert witness.contradictions == []


async def test_single_validator_commits_its_prepared_block_after_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other node has the block's body, and the pool is lost."""
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]

        def full(_: object) -> None:
            raise DiskFull("no room")

        monkeypatch.setattr(node.store, "append", full)
        await node.driver.submit_transactions([transfer(0, 0)])
        await until(lambda: node.driver.status().is_disk_full, [node])
        prepared = node.safety.load().prepared_certificate
        assert prepared is not None
        assert node.store.head() is None
        await node.kill()
        await node.start()
        await node.reach(1)
        stored = node.store.block_at(1)
        assert stored is not None
        assert stored.digest == prepared.digest


async def test_full_disk_pauses_signing_until_space_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        await node.include([transfer(0, 0)])
        signed = len([e for e in node.events if e["type"] == "SignAndBroadcast"])
        real = node.safety.append

        def full(_: object) -> None:
            raise DiskFull("no room")

        monkeypatch.setattr(node.safety, "append", full)
        await node.driver.submit_transactions([transfer(0, 1)])
        await until(lambda: node.driver.status().is_disk_full, [node])
        height = node.driver.head.header.number
        assert node.store.block_at(1) is not None
        assert node.safety.load().height <= height
        monkeypatch.setattr(node.safety, "append", real)
        await node.reach(height + 2)
        assert not node.driver.status().is_disk_full
        assert node.store.transaction_location(keccak256(transfer(0, 1))) is not None
        assert signed > 0


async def test_block_store_append_is_retried_after_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        real = node.store.append

        def full(_: object) -> None:
            raise DiskFull("no room")

        monkeypatch.setattr(node.store, "append", full)
        await node.driver.submit_transactions([transfer(0, 0)])
        await until(lambda: node.driver.status().is_disk_full, [node])
        height = node.driver.head.header.number
        monkeypatch.setattr(node.store, "append", real)
        await node.reach(height + 2)
        assert node.store.transaction_location(keccak256(transfer(0, 0))) is not None


@pytest.mark.parametrize("part", ["safety", "store"])
async def test_failed_disk_write_stops_node_with_exit_code_4(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]

        def fail(_: object) -> None:
            raise StorageFailed("fsync failed")

        monkeypatch.setattr(getattr(node, part), "append", fail)
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(StorageFailed, match="fsync failed") as caught:
                await asyncio.shield(node.running)
        assert caught.value.exit_code == 4


async def test_node_without_its_safety_log_syncs_blocks_but_does_not_sign(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster)
        one, *_, last = cluster.nodes
        await one.include([transfer(0, 0)])
        await last.kill()
        (last.path / "safety.log").unlink()
        witness.signed.clear()
        await last.start()
        await one.include([transfer(0, 1)])
        await last.reach(one.driver.head.header.number)
        assert not last.driver.status().can_sign
        assert last.address not in {key[0] for key in witness.signed}  # type: ignore[index]
        assert not (last.path / "safety.log").exists()


async def test_nodes_exit_with_code_3_when_two_of_four_validators_lose_safety_logs(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        one, two, three, four = cluster.nodes
        for node in (three, four):
            await node.kill()
            (node.path / "safety.log").unlink()
            await node.start()
        for node in (three, four):
            with pytest.raises(ConsensusSafetyHalt, match="2 of 4 validators"):
                await asyncio.wait_for(node.running, DEADLINE_S)
        assert ConsensusSafetyHalt.exit_code == 3
        assert not one.running.done()
        assert not two.running.done()


async def test_validator_restored_with_an_old_safety_log_does_not_sign_twice(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster)
        one, *_, last = cluster.nodes
        fresh = last.path / "safety.log"
        await last.kill()
        copy = fresh.read_bytes()
        blocks = {f: f.read_bytes() for f in (last.path / "blocks").iterdir()}
        await last.start()
        await one.include([transfer(0, 0)])
        await last.reach(one.driver.head.header.number)
        signed_at = last.safety.load().height
        assert signed_at > 0
        # Its latest signed message may not have been sent yet.
        await last.reach(signed_at)
        await last.kill()
        # Restore the node's files to their state before it signed anything.
        fresh.write_bytes(copy)
        for file in (last.path / "blocks").iterdir():
            file.unlink()
        for file, content in blocks.items():
            file.write_bytes(content)
        for file in (last.path / "state").iterdir():
            file.unlink()
        await last.start()
        await until(
            lambda: last.safety.load().signs_only_above_height > signed_at, [last]
        )
        await last.reach(last.safety.load().signs_only_above_height + 2)
        assert witness.contradictions == []


@pytest.mark.slow
@pytest.mark.parametrize("restored", ["folder", "safety.log", "nothing"])
async def test_outdated_safety_log_is_detected_even_after_all_peers_restart(
    tmp_path: Path, restored: str
) -> None:
    """Every folder is also moved, which alone must not stop a validator's signing."""
    async with Cluster(tmp_path, 4) as cluster:
        witness = Witness(cluster)
        *others, last = cluster.nodes
        await last.reach(1)
        await last.kill()
        backup = shutil.copytree(last.path, tmp_path / "backup")
        await last.start()
        since = others[0].driver.head.header.number + 2

        def has_proposed() -> bool:
            header = last.driver.head.header
            return header.number > since and header.coinbase == last.address

        await until(has_proposed, [last])
        # A peer can reveal the block after its restart only if it has stored it.
        proposed_at = last.driver.head.header.number
        for node in others:
            await node.reach(proposed_at)
        for node in cluster.nodes:
            await node.kill()
        signed_at = last.safety.load().height
        for node in cluster.nodes:
            moved = node.path.rename(tmp_path / f"moved-{node.path.name}")
            is_restored = node is last and restored == "folder"
            shutil.copytree(backup if is_restored else moved, node.path)
        if restored == "safety.log":
            shutil.copy(backup / restored, last.path)
        for node in cluster.nodes:
            await node.start()
        await until(lambda: last.safety.load().height > signed_at + 1, [last])
        bans = [node.safety.load().signs_only_above_height for node in cluster.nodes]
        assert bans[:3] == [0, 0, 0]
        assert bans[3] == 0 if restored == "nothing" else bans[3] >= signed_at
        assert witness.contradictions == []


class WrongRoot(PyEvmExecutor):
    """An executor that builds blocks with a wrong state root."""

    def build(self, *arguments: object) -> BuiltBlock:
        parent, env, raws, limits = arguments
        assert isinstance(parent, Header)
        assert isinstance(env, BlockEnv)
        assert isinstance(limits, BuildLimits)
        built = super().build(parent, env, raws, limits)  # type: ignore[arg-type]
        self.discard(built.execution_result.digest)
        root = built.execution_result.state_root
        forged = built.block.replace(root, keccak256(root))
        return BuiltBlock(
            forged,
            built.execution_result,
            built.included_transaction_indexes,
            built.refused_transactions,
        )


@pytest.mark.slow
async def test_chain_progresses_past_proposer_of_invalid_blocks(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4)
    cluster.nodes[2].executor_of = WrongRoot
    async with cluster:
        one, two, bad, four = cluster.nodes
        await one.include([transfer(0, 0)])
        for node in (one, two, four):
            await node.reach(6)
        cluster.agree()
        makers = {
            header.coinbase
            for height in range(1, 7)
            if (header := one.store.header_at(height)) is not None
        }
        assert bad.address not in makers


class Diverging(PyEvmExecutor):
    """An executor that fails on one block that all others execute."""

    poison = transfer(0, 3)

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        """Leave the transaction to another proposer, since own blocks are not
        re-executed.
        """
        before = raws.index(self.poison) if self.poison in raws else len(raws)
        return super().build(parent, env, raws[:before], limits)

    def execute(self, block: bytes, time_ms: int | None = None) -> ExecutionResult:
        if self.poison in block:
            raise RuntimeError("a bug")
        return super().execute(block, time_ms)


async def test_node_halts_when_its_executor_rejects_a_block_that_a_quorum_committed(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4)
    bad = cluster.nodes[2]
    bad.executor_of = Diverging
    async with cluster:
        one = cluster.nodes[0]
        await one.include([transfer(0, n) for n in range(5)])
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(ConsensusSafetyHalt, match="invalid here"):
                await asyncio.shield(bad.running)
        await bad.kill()
        await one.include([transfer(0, 5)])
        cluster.nodes.remove(bad)
        cluster.agree()


class Breaking(PyEvmExecutor):
    """An executor with a simulated bug that makes it fail on one transaction."""

    poison = transfer(0, 3)

    def build(self, *arguments: object) -> BuiltBlock:
        if self.poison in arguments[2]:  # type: ignore[operator]
            raise RuntimeError("a bug")
        return super().build(*arguments)  # type: ignore[arg-type]


async def test_transaction_that_crashes_block_building_is_dropped_from_the_pool(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    cluster.nodes[0].executor_of = Breaking
    async with cluster:
        node = cluster.nodes[0]
        dropped = news_of(node.driver.dropped_transaction_topic)
        raws = [transfer(0, n) for n in range(6)]
        await node.driver.submit_transactions(raws)
        async with asyncio.timeout(DEADLINE_S):
            gone = await dropped.get()
        assert gone.hash == keccak256(Breaking.poison)
        assert "a bug" in gone.detail
        await node.include([transfer(1, 0)])
        assert node.store.transaction_location(keccak256(raws[2])) is not None
        assert node.store.transaction_location(keccak256(Breaking.poison)) is None
