"""Dispatches peers' messages and serves their requests."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from chandlery.common.timing import TokenBucket
from chandlery.node.consensus.events import MessageReceived, PeerConnected
from chandlery.node.consensus.messages import (
    CommitMessage,
    Message,
    PrepareMessage,
    ProposalMessage,
    RoundChangeMessage,
)
from chandlery.node.driver.commits import Commits
from chandlery.node.driver.context import Context
from chandlery.node.driver.fetching import BodyFetcher
from chandlery.node.driver.links import PeerExchange, Routes
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.signatures import (
    UNSEEN_HEIGHTS,
    LostLogs,
    ObservedSignatures,
    OwnSignatures,
    SignatureCollector,
)
from chandlery.node.driver.sync import SyncRunner
from chandlery.node.driver.transactions import GossipRunner, TransactionIntake
from chandlery.node.gossip.gossip import Gossip
from chandlery.node.gossip.messages import (
    MAX_ANSWER_BYTES,
    MAX_BLOCKS_PER_ANSWER,
    BlockByDigest,
    Blocks,
    CollectedSignatures,
    CollectSignatures,
    GetBlockByDigest,
    GetBlocks,
    GetSignatures,
    GetTransactions,
    NodeRecords,
    OldestBlock,
    Signatures,
    Status,
    TransactionBatch,
    Transactions,
    Unlinked,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_SERVING = 2
BYTES_PER_S = 16_000_000
LEAST_BLOCK_BYTES = 16_000
"""Minimum size that is charged to a peer's rate limit for each block sent to that peer.
A small block is cheap to send, but it must still be read from disk.
"""
BURST_BYTES = BYTES_PER_S // 2
"""Burst allowance of the per-peer rate limit on sending blocks. An idle peer can
download this number of bytes without delay.
"""
PART_BLOCKS = 16
PART_BYTES = PART_BLOCKS * LEAST_BLOCK_BYTES
BETWEEN_PARTS_MS = PART_BYTES * 1000 // BYTES_PER_S
"""Pause between the chunks in which a requested range of blocks is read from disk. The
pauses keep a large request from delaying consensus votes on the event loop.
"""

log = logging.getLogger(__name__)


class BlockServer:
    """Serves peers' requests for blocks, transactions and signatures.

    At most MAX_SERVING block requests per peer are served concurrently. Further
    requests are ignored, and the peer then tries another node. Block responses are
    limited to BYTES_PER_S per peer, because sending them delays consensus messages.

    Blocks are read on the event loop, a few at a time. A worker thread would delay the
    event loop more: it would take the GIL twice per block, and the OS could preempt it
    while it holds the GIL.
    """

    def __init__(
        self,
        context: Context,
        gossip: Gossip,
        observed: ObservedSignatures,
        fetching: BodyFetcher | None = None,
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._observed = observed
        self._fetching = fetching or BodyFetcher(context)
        self._reading: dict[Address, int] = {}
        self._budgets: dict[Address, TokenBucket] = {}

    def announce_oldest(self, peer: Address, wanted: int = 1) -> None:
        """Send this node's oldest height to a peer if the block `wanted` is pruned."""
        ports = self._context.ports
        if wanted < ports.store.oldest:
            ports.network.send(peer, OldestBlock(ports.store.oldest))

    def on_disconnected(self, peer: Address) -> None:
        """Forget the rate limit of a disconnected peer."""
        self._budgets.pop(peer, None)

    def on_get_transactions(self, peer: Address, request: GetTransactions) -> None:
        """Send the requested transactions from the pool and from proposed blocks."""
        wanted = dict.fromkeys(request.hashes)
        others = self._fetching.find(wanted)
        self._context.ports.network.send(peer, self._gossip.answer(request, others))

    def on_get_signatures(self, peer: Address, request: GetSignatures) -> None:
        """Send the newest known messages of the requested validator."""
        self._context.ports.network.send(peer, self._observed.answer(request))

    def on_get_blocks(
        self, peer: Address, request: GetBlocks | GetBlockByDigest
    ) -> None:
        """Send a range of final blocks with their certificates, or one block by its
        digest.
        """
        if self._reading.get(peer, 0) < MAX_SERVING:
            self._reading[peer] = self._reading.get(peer, 0) + 1
            self._context.tasks.spawn(self._serve(peer, request))

    async def _serve(
        self, peer: Address, request: GetBlocks | GetBlockByDigest
    ) -> None:
        answer: Blocks | BlockByDigest
        try:
            if isinstance(request, GetBlocks):
                answer = Blocks(request.request_id, await self._range(peer, request))
            else:
                answer = BlockByDigest(request.request_id, self._block(request.digest))
            if wait_s := self._charge(peer, _size(answer)):
                await asyncio.sleep(wait_s)
            self._context.ports.network.send(peer, answer)
        finally:
            self._reading[peer] -= 1
            if not self._reading[peer]:
                del self._reading[peer]

    def _charge(self, peer: Address, size: int) -> float:
        """Count a response of `size` bytes toward the peer's rate limit. Return the
        number of seconds to wait before sending the response.
        """
        budget = self._budgets.get(peer)
        if budget is None:
            budget = TokenBucket(BYTES_PER_S, BURST_BYTES, self._now_s)
            self._budgets[peer] = budget
        wait_s = budget.spend(0)
        budget.spend(size)
        return wait_s

    def _now_s(self) -> float:
        return self._context.now_ms / 1000

    async def _range(
        self, peer: Address, request: GetBlocks
    ) -> tuple[tuple[bytes, bytes], ...]:
        """Read as many of the requested blocks as fit into a response, but at least
        one.
        """
        store, height = self._context.ports.store, request.first
        end = height + min(request.count, MAX_BLOCKS_PER_ANSWER)
        found: list[tuple[bytes, bytes]] = []
        size = 0
        while height < end:
            if found:
                # Pause between disk reads. The pause grows with the peer's number of
                # concurrent requests, so a peer cannot get more reads by sending more
                # requests.
                ranges = self._reading[peer]
                await asyncio.sleep(ranges * BETWEEN_PARTS_MS / 1000)
            part = store.blocks(height, min(PART_BLOCKS, end - height), PART_BYTES)
            for stored in part:
                size += len(stored.block) + len(stored.certificate)
                if found and size > MAX_ANSWER_BYTES:
                    return tuple(found)
                found.append((stored.block, stored.certificate))
            height = height + len(part) if part else end
        return tuple(found)

    def _block(self, digest: Hash32) -> bytes:
        body = self._context.bodies.get(digest)
        if body is not None:
            return body.block
        store = self._context.ports.store
        prepared = store.body(digest)
        if prepared is not None:
            return prepared
        height = store.height_of(digest)
        stored = store.at(height) if height is not None else None
        return stored.block if stored is not None else self._fetching.stashed(digest)


def _size(answer: Blocks | BlockByDigest) -> int:
    if isinstance(answer, BlockByDigest):
        return len(answer.block)
    sizes = (len(block) + len(certificate) for block, certificate in answer.blocks)
    return sum(max(size, LEAST_BLOCK_BYTES) for size in sizes)


class Peers:
    """Receives messages and connection changes from the network layer and dispatches
    them (`node.driver.ports.Inbox`). Its methods never block.
    """

    def __init__(
        self,
        context: Context,
        spreading: GossipRunner,
        admission: TransactionIntake,
        fetching: BodyFetcher,
        commits: Commits,
        on_confirmed: Callable[[], None],
        refuse: Callable[[Exception], None],
    ) -> None:
        """`on_confirmed` is called once enough peers have answered the startup check of
        this validator's log of signed messages. `refuse` is a callback that stops the
        node with an error.
        """
        self.context = context
        self.spreading = spreading
        self.admission = admission
        self.fetching = fetching
        self.observed = ObservedSignatures()
        self.collecting = SignatureCollector(context, self.observed)
        self.own = OwnSignatures(context, on_confirmed, self.collecting.own)
        self.lost_logs = LostLogs(context, refuse)
        self.serving = BlockServer(context, spreading.gossip, self.observed, fetching)
        self.catching_up = SyncRunner(context, commits)
        self.routes = Routes(context, spreading.gossip)
        self.exchange = PeerExchange(context)
        self._handlers: Mapping[type, Callable[[Address, Any], None]] = {
            PrepareMessage: self._on_consensus,
            CommitMessage: self._on_consensus,
            ProposalMessage: self._on_proposal,
            RoundChangeMessage: self._on_consensus,
            TransactionBatch: self._on_batch,
            GetTransactions: self.serving.on_get_transactions,
            Transactions: fetching.on_transactions,
            Status: self._on_status,
            GetBlocks: self._on_get_blocks,
            Blocks: self.catching_up.on_blocks,
            GetBlockByDigest: self.serving.on_get_blocks,
            BlockByDigest: fetching.requests.on_answer,
            GetSignatures: self.serving.on_get_signatures,
            Signatures: self.own.on_signatures,
            Unlinked: self.routes.on_unlinked,
            CollectSignatures: self.collecting.on_question,
            CollectedSignatures: self.collecting.requests.on_answer,
            NodeRecords: self.exchange.on_records,
            OldestBlock: self.catching_up.on_oldest,
        }

    def start(self) -> None:
        """Announce this node to its peers. Also start checking this node's log of
        signed messages against the signatures that the peers have seen.
        """
        self.own.start()
        self.lost_logs.start()
        self.spreading.announce()
        self.exchange.start()

    def on_message(self, peer: Address, message: WireMessage) -> None:
        self._handlers[type(message)](peer, message)

    def on_connected(self, peer: Address) -> None:
        self.serving.announce_oldest(peer)
        self.spreading.on_connected(peer)
        self.own.on_connected(peer)
        self.context.participation.on_connected(peer)
        self.context.post(PeerConnected(self.context.now_ms, peer))
        self.routes.on_connected(peer)
        self.exchange.on_connected(peer)

    def on_disconnected(self, peer: Address) -> None:
        self.spreading.on_disconnected(peer)
        self.fetching.requests.on_disconnected(peer)
        self.collecting.requests.on_disconnected(peer)
        self.serving.on_disconnected(peer)
        self.own.on_disconnected(peer)
        if self.context.is_validator:
            self.context.participation.on_disconnected(peer, self.context.head)
        self.catching_up.on_disconnected(peer)
        self.routes.on_disconnected(peer)

    def _on_proposal(self, peer: Address, message: ProposalMessage) -> None:
        self.fetching.on_proposal(peer, message)
        self._on_consensus(peer, message)

    def _on_consensus(self, peer: Address, message: Message) -> None:
        context, payload = self.context, message.signed.payload
        head = context.head
        if payload.height <= head.header.number:
            context.measures.late_messages[payload.code.name.lower()] += 1
        if message.signed.author in head.validators.members:
            self.observed.note(message)
            # A false height must not make its author look active for ever.
            height = min(payload.height, head.header.number + UNSEEN_HEIGHTS)
            context.participation.note((message.signed.author,), height)
        context.post(MessageReceived(context.now_ms, peer, message))

    def _on_get_blocks(self, peer: Address, request: GetBlocks) -> None:
        self.serving.announce_oldest(peer, request.first)
        self.serving.on_get_blocks(peer, request)

    def _on_batch(self, peer: Address, batch: TransactionBatch) -> None:
        fresh = self.spreading.gossip.screen(peer, batch.transactions)
        self.admission.offer(fresh, peer)

    def _on_status(self, peer: Address, status: Status) -> None:
        head = self.context.head.header
        if status.height == head.number and status.digest != head.digest:
            log.error(
                "peer 0x%s reports another block at height %d: 0x%s here, 0x%s there",
                peer.hex(),
                head.number,
                head.digest.hex(),
                status.digest.hex(),
            )
        self.own.on_status(peer, status)
        self.lost_logs.on_status(peer, status)
        self.spreading.on_status(peer, status)
        self.catching_up.on_status(peer, status)
