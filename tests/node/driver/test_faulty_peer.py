"""Tests that one faulty peer cannot stop, mislead or incriminate an honest validator.

Four drivers run in virtual time. They propose in the order A, B, C, D.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.node.app.diagnosis import describe_faults
from chandlery.node.app.status import status_json
from chandlery.node.chain.block import Block
from chandlery.node.chain.branches import ForkRecord
from chandlery.node.chain.contracts import MAX_VALIDATORS
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    commit_payload,
)
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    CommitMessage,
    PrepareMessage,
    ProposalDraft,
    ProposalMessage,
)
from chandlery.node.driver.body_fetcher import BLOCK_RESPONSE_TIMEOUT_MS
from chandlery.node.driver.context import (
    TRANSFER_GAS,
    DriverSettings,
    block_reference,
)
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.signatures import FORWARDED_REQUEST_BURST_LIMIT
from chandlery.node.execution.executor import ExecutionResult, ExecutionTimeout
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import (
    MAX_TRANSACTION_BYTES,
    BlockByDigest,
    Blocks,
    CollectSignatures,
    GetBlocks,
    GetTransactions,
    OldestBlock,
    Status,
    Transactions,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import Address, hex_data
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import CONSENSUS_MESSAGES, Hub, key_of, transfer
from tests.node.driver.test_virtual_time import runs

ADDRESSES = [key_of(number).address for number in range(4)]
A, B, C, D = sorted(ADDRESSES)
Change = Callable[[Address, Address, WireMessage], WireMessage | None]


class Net:
    """A network whose messages pass through `change`, which drops one with None."""

    hub: Hub
    drivers: dict[Address, Driver]

    def __init__(self, path: Path) -> None:
        self._path = path

    def run(self, change: Change, scenario: Callable[[], Awaitable[None]]) -> None:
        def intercept(sender: Address, to: Address, message: WireMessage) -> bool:
            if (changed := change(sender, to, message)) is not None:
                self.send(sender, to, changed)
            return True

        def prepare(hub: Hub) -> None:
            self.hub, hub.drop = hub, intercept

        async def main(drivers: list[Driver]) -> None:
            self.drivers = dict(zip(ADDRESSES, drivers, strict=True))
            async with asyncio.timeout(120):
                await scenario()

        runs(self._path, main, prepare)

    def send(self, sender: Address, to: Address, message: WireMessage) -> None:
        asyncio.get_running_loop().call_soon(
            self.hub.meshes[to].deliver, sender, message
        )

    async def reach(self, node: Address, height: int) -> None:
        while self.drivers[node].head.header.number < height:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    def penalized(self) -> set[Address]:
        return {peer for mesh in self.hub.meshes.values() for peer, _ in mesh.reports}


@pytest.fixture
def net(tmp_path: Path) -> Net:
    return Net(tmp_path)


def padded(proposal: ProposalMessage, *raws: bytes) -> ProposalMessage:
    hashes = (*proposal.block.transaction_hashes, *map(keccak256, raws))
    return replace(proposal, block=replace(proposal.block, transaction_hashes=hashes))


@pytest.mark.parametrize(
    "extra",
    [[b""], [b"\x02junk"], [b"\x02" * 100_000] * 41],
    ids=["empty", "junk", "oversized"],
)
def test_proposer_listing_transactions_absent_from_its_block_is_penalized(
    net: Net, extra: list[bytes]
) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if (sender, to) == (A, B) and isinstance(sent, ProposalMessage):
            return padded(sent, *extra)
        if sender == A and isinstance(sent, Transactions):
            return replace(sent, transactions=(extra[0],))
        return None if isinstance(sent, GetBlocks) else sent

    net.run(change, lambda: net.reach(B, 1))
    assert net.drivers[B].head.header.coinbase == A
    assert net.penalized() == {A}


def test_forged_transaction_hashes_are_removed_before_a_proposal_is_relayed(
    net: Net,
) -> None:
    relayed = []

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage:
        if isinstance(sent, ProposalMessage):
            if sender == A:
                return padded(sent, b"junk")
            relayed.append((to, sent.block.transaction_hashes))
        return sent

    async def scenario() -> None:
        net.hub.set_link_delay(A, D)
        await net.reach(D, 1)

    net.run(change, scenario)
    assert set(relayed) == {(D, ())}


def test_peer_serving_block_with_empty_transaction_is_penalized(net: Net) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == A and isinstance(sent, Blocks):
            raw, certificate = sent.blocks[0]
            forged = replace(Block.decode(raw), transactions=(b"",))
            return replace(sent, blocks=((forged.encode(), certificate),))
        return None if to == D and isinstance(sent, CONSENSUS_MESSAGES) else sent

    net.run(change, lambda: net.reach(D, 3))
    assert net.penalized() == {A}


def test_slow_validator_commits_prepared_block_after_proposer_fails(
    net: Net, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == A and isinstance(sent, CommitMessage):
            net.hub.detach_host(A)
            net.hub.drop = lambda sender, *_: sender == A
            return None
        return sent

    async def scenario() -> None:
        execute = net.drivers[D].executor.execute

        def slow(block: bytes, time_ms: int | None = None) -> ExecutionResult:
            if time_ms is not None:
                raise ExecutionTimeout("too slow")
            return execute(block)

        monkeypatch.setattr(net.drivers[D].executor, "execute", slow)
        await net.reach(D, 1)

    net.run(change, scenario)
    assert net.drivers[D].head.header.coinbase == A


def test_a_block_that_arrives_after_the_request_timeout_is_accepted(net: Net) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if isinstance(sent, BlockByDigest):
            delay_s = 2 * BLOCK_RESPONSE_TIMEOUT_MS / 1000
            asyncio.get_running_loop().call_later(delay_s, net.send, sender, to, sent)
        is_lost = to == D and isinstance(sent, ProposalMessage | Blocks | BlockByDigest)
        return None if is_lost else sent

    net.run(change, lambda: net.reach(D, 1))
    assert net.penalized() == set()


def test_false_height_from_one_peer_does_not_change_sync_status(net: Net) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == D and isinstance(sent, Status):
            return replace(sent, height=10**12)
        return None if sender == D and isinstance(sent, Blocks) else sent

    async def scenario() -> None:
        for _ in range(20):
            await asyncio.sleep(0.7)
            status = net.drivers[A].status()
            assert (status.is_at_network_head, status.is_syncing) == (True, False)
            assert status.sync_target_height == status.height

    net.run(change, scenario)


@pytest.mark.parametrize("oldest", [2, 1], ids=["announced", "older release"])
def test_node_reports_needing_a_snapshot_when_peers_pruned_the_missing_blocks(
    net: Net, oldest: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if isinstance(sent, Blocks):
            return replace(sent, blocks=())
        return None if to == D and isinstance(sent, CONSENSUS_MESSAGES) else sent

    async def scenario() -> None:
        for node in (A, B, C):
            monkeypatch.setattr(net.drivers[node].store, "oldest", oldest)
        await net.reach(A, 3)
        await asyncio.sleep(DriverSettings().status_interval_ms / 1000)
        for _ in range(10):
            await asyncio.sleep(0.7)
            status = net.drivers[D].status()
            assert (status.needs_snapshot, status.is_syncing) == (True, True)
            assert (status.is_at_network_head, status.sync_target_height >= 3) == (
                False,
                True,
            )
            assert {peer.oldest_block_height for peer in status.peers} == {oldest}

    net.run(change, scenario)
    assert net.penalized() == set()


def test_relaying_of_requests_for_a_validators_past_votes_is_rate_limited(
    net: Net,
) -> None:
    forwarded = []

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage:
        if (sender, to) == (A, B) and isinstance(sent, CollectSignatures):
            forwarded.append(sent)
        return sent

    async def scenario() -> None:
        for number in range(50):
            net.send(D, A, CollectSignatures(number, D, (D,) * MAX_VALIDATORS, 2_000))
            await asyncio.sleep(0.001)

    net.run(change, scenario)
    assert [sorted(sent.asked) for sent in forwarded] == [
        [A, B, C, D]
    ] * FORWARDED_REQUEST_BURST_LIMIT


def test_oversized_transaction_is_omitted_from_transactions_response() -> None:
    raws = transfer(0, 0), b"\x02" * (MAX_TRANSACTION_BYTES + 1)
    proposed = {keccak256(raw): raw for raw in raws}
    answer = TransactionGossip(TxPool()).serve_transaction_request(
        GetTransactions(1, tuple(proposed)), proposed
    )
    assert answer.transactions == raws[:1]


def test_proposal_is_finalized_despite_a_relayed_copy_with_forged_hashes(
    net: Net,
) -> None:
    """D forwards A's PROPOSAL with an unknown hash, and its copy arrives first."""
    arrival_s = []

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        loop = asyncio.get_running_loop()
        if sender == A and isinstance(sent, ProposalMessage):
            net.send(D, to, padded(sent, b"junk"))
            loop.call_later(0.01, net.send, sender, to, sent)
            arrival_s.append(loop.time())
            return None
        if sender == B and isinstance(sent, PrepareMessage):
            arrival_s.append(loop.time())
        return None if sender == D and not isinstance(sent, Status) else sent

    net.run(change, lambda: net.reach(B, 1))
    assert arrival_s[-1] - arrival_s[0] < DriverSettings().request_timeout_ms / 1000
    assert net.drivers[B].head.header.coinbase == A


def with_junk(proposal: ProposalMessage, hub: Hub) -> tuple[ProposalMessage, Block]:
    """Return A's PROPOSAL of a block with more items than its gas can pay for."""
    header = proposal.block.header
    raws = tuple(b"\x02%d" % n for n in range(header.gas_limit // TRANSFER_GAS + 1))
    block = Block(replace(header, transactions_root=ordered_trie_root(raws)), raws)
    payload = replace(proposal.signed.payload, digest=block.digest)
    draft = ProposalDraft(payload, block_reference(block))
    signed = sign_draft_message(draft, hub.domain, key_of(ADDRESSES.index(A)))
    assert isinstance(signed, ProposalMessage)
    return signed, block


def test_transactions_of_an_oversized_proposal_are_not_requested_or_relayed(
    net: Net,
) -> None:
    """Either would make honest validators exceed each other's rate limits."""
    forged: list[tuple[ProposalMessage, Block]] = []
    costs = []

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage:
        if sender == A and isinstance(sent, ProposalMessage):
            forged.append(forged[0] if forged else with_junk(sent, net.hub))
            return forged[0][0]
        if sender == A and isinstance(sent, BlockByDigest):
            return replace(sent, block=forged[0][1].encode())
        if sender != A and isinstance(sent, ProposalMessage):
            costs.append(len(sent.block.transaction_hashes))
        if sender != A and isinstance(sent, GetTransactions):
            costs.append(len(sent.hashes))
        return sent

    async def scenario() -> None:
        net.hub.set_link_delay(A, D)
        await net.reach(D, 1)

    net.run(change, scenario)
    assert set(costs) == {0}
    assert net.penalized() == {A}


def test_committed_block_is_accepted_despite_local_size_limit(net: Net) -> None:
    """Earlier releases vote for oversized blocks. Here D alone has a lower limit."""

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        return None if isinstance(sent, GetBlocks) else sent

    async def scenario() -> None:
        context = net.drivers[D].peer_dispatcher.context
        context.consensus_config = replace(context.consensus_config, max_block_bytes=1)
        await net.drivers[A].submit_transactions([transfer(0, 0)])
        await net.reach(D, 1)

    net.run(change, scenario)
    assert net.drivers[D].head.block.transactions == (transfer(0, 0),)


@pytest.mark.parametrize("oldest", [1, 10**9], ids=["false height", "false pruning"])
def test_node_stays_in_sync_when_one_of_its_few_peers_claims_a_false_height(
    net: Net, oldest: int
) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == D and isinstance(sent, Status):
            net.send(D, to, OldestBlock(oldest))
            return replace(sent, height=10**12)
        return None if sender == D and isinstance(sent, Blocks) else sent

    async def scenario() -> None:
        await net.reach(A, 1)
        net.hub.set_link_delay(A, C)
        for _ in range(20):
            await asyncio.sleep(0.7)
            status = net.drivers[A].status()
            assert (status.is_at_network_head, status.needs_snapshot) == (True, False)
            assert status.sync_target_height == status.height

    net.run(change, scenario)


@pytest.mark.parametrize("lost", [(C,), (B, C)], ids=["contradicted", "only peer"])
def test_one_peers_claim_does_not_hide_the_lost_quorum(net: Net, lost) -> None:
    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == D and isinstance(sent, Status):
            net.send(D, to, OldestBlock(10**9))
            return replace(sent, height=10**12)
        is_withheld = sender == D and not isinstance(sent, OldestBlock)
        return None if is_withheld else sent

    def status():
        context = net.drivers[A].peer_dispatcher.context
        return status_json(net.drivers[A].status(), context.genesis, A, context.now_ms)

    async def scenario() -> None:
        await net.reach(A, 1)
        for node in lost:
            for other in {A, B, C, D} - {node}:
                net.hub.set_link_delay(node, other)
        await asyncio.sleep(60)
        assert not status()["needs_snapshot"]
        assert not status()["ready"]
        assert "no quorum" in describe_faults(status())[0]

    net.run(change, scenario)


@pytest.mark.parametrize("seals", ["own", "repeated", "of the true block", "junk"])
def test_block_without_a_quorum_is_no_evidence_of_a_fork(net: Net, seals: str) -> None:
    key = key_of(ADDRESSES.index(A))
    asked = []

    def false_block(height: int) -> tuple[bytes, bytes]:
        stored = net.drivers[A].store.block_at(height)
        assert stored is not None
        header = replace(Block.decode(stored.block).header, gas_used=1)
        payload = commit_payload(height, 0, header.digest)
        own = key.sign(net.hub.domain.hash_to_sign(MessageCode.COMMIT, payload))
        true = CommitCertificate.decode(stored.certificate)
        forged = {"own": (own,), "repeated": (own,) * 3}.get(seals, true.seals)
        certificate = CommitCertificate(height, 0, header.digest, forged).encode()
        return Block(header, ()).encode(), b"junk" if seals == "junk" else certificate

    def change(sender: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if sender == A and isinstance(sent, Status):
            return replace(sent, digest=keccak256(b"false"))
        if to == A and isinstance(sent, GetBlocks):
            asked.append(sent)
            net.send(A, sender, Blocks(sent.request_id, (false_block(sent.first),)))
            return None
        return sent

    net.run(change, lambda: net.reach(B, 6))
    assert asked


def test_votes_of_a_quorum_do_not_bring_back_an_abandoned_block(net: Net) -> None:
    def change(_: Address, to: Address, sent: WireMessage) -> WireMessage | None:
        if isinstance(sent, ProposalMessage) and sent.block.header.number == 2:
            context = net.drivers[D]._context
            decision = ForkRecord(abandoned=hex_data(sent.block.digest))
            context.ports = replace(context.ports, fork_record=decision)
        return None if to == D and isinstance(sent, Blocks) else sent

    net.run(change, lambda: net.reach(A, 3))
    assert net.drivers[D].head.header.number == 1
