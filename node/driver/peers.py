"""Dispatches peers' messages, serves their requests, and runs block sync."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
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
from chandlery.node.driver.commits import BodyForged, Commits
from chandlery.node.driver.context import Context
from chandlery.node.driver.links import PeerExchange, Routes
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.proposals import BodyFetcher
from chandlery.node.driver.signatures import (
    LostLogs,
    ObservedSignatures,
    OwnSignatures,
    SignatureCollector,
)
from chandlery.node.driver.transactions import GossipRunner, TransactionIntake
from chandlery.node.gossip.catch_up import (
    Apply,
    Ask,
    CatchUp,
    CertifiedBlock,
    Checks,
    SyncEffect,
    SyncLimits,
)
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
        self, context: Context, gossip: Gossip, observed: ObservedSignatures
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._observed = observed
        self._reading: dict[Address, int] = {}
        self._budgets: dict[Address, TokenBucket] = {}

    def on_disconnected(self, peer: Address) -> None:
        """Forget the rate limit of a disconnected peer."""
        self._budgets.pop(peer, None)

    def on_get_transactions(self, peer: Address, request: GetTransactions) -> None:
        """Send the requested transactions from the pool and from proposed blocks."""
        wanted = dict.fromkeys(request.hashes)
        others = self._context.bodies.find(wanted)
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
        return stored.block if stored is not None else b""


def _size(answer: Blocks | BlockByDigest) -> int:
    if isinstance(answer, BlockByDigest):
        return len(answer.block)
    sizes = (len(block) + len(certificate) for block, certificate in answer.blocks)
    return sum(max(size, LEAST_BLOCK_BYTES) for size in sizes)


STATUS_INTERVALS = 5
"""Maximum age of a peer's status message, in status intervals. Older messages are
ignored when this node checks whether it has the network's newest block.
"""
OVERDUE_PERIODS = 3
"""If this node's newest block is older than this number of empty block periods, the
network is assumed to have a newer block.
"""


class SyncRunner:
    """Runs the block sync state machine (`node.gossip.catch_up`): sends its block
    requests to peers and commits the downloaded blocks.
    """

    def __init__(self, context: Context, commits: Commits) -> None:
        self._context = context
        self._commits = commits
        settings = context.settings
        self.machine = CatchUp(
            context.head.header,
            context.head.validators,
            Checks(context.domain, context.ports.verifier, context.rules),
            SyncLimits(settings.sync_grace_ms, settings.sync_timeout_ms),
        )
        self._alarm = context.alarm(self._on_due)
        self._reported: dict[Address, tuple[int, int]] = {}
        """For each connected peer, the block height in its last status message and the
        time at which that message arrived.
        """

    def is_at_head(self) -> bool:
        """Return whether this node has evidence that it holds the network's newest
        block.

        It is enough if a quorum of validators reports no newer block. Without such a
        quorum, three conditions must all hold:

        - This node's newest block has a recent timestamp.
        - At least one peer reports no newer block.
        - This node has received a block since it started, so its peers are not stale. A
          non-validator is exempt from this condition if a validator reports no newer
          block.
        """
        context, validators = self._context, self._context.head.validators
        # Allow peers to be one block ahead while the chain is growing, because some
        # peer always commits each block a moment before this node does.
        highest = context.height + int(context.has_new_block)
        if self.machine.is_active or self.machine.target > highest:
            return False
        max_age_ms = STATUS_INTERVALS * context.settings.status_interval_ms
        peers = [
            peer
            for peer, (height, at_ms) in self._reported.items()
            if height <= highest and context.now_ms - at_ms <= max_age_ms
        ]
        confirming = sum(peer in validators for peer in peers)
        if confirming + int(context.is_validator) >= validators.quorum:
            return True
        follows_validator = confirming > 0 and not context.is_validator
        is_fed = bool(peers) and (context.has_new_block or follows_validator)
        return is_fed and self._is_head_recent()

    def _is_head_recent(self) -> bool:
        """Return whether this node's newest block is recent.

        The block's timestamp is used rather than its arrival time, because block sync
        may have just delivered an old block.
        """
        context, consensus = self._context, self._context.consensus
        age_s = context.ports.clock.wall_s() - context.head.header.timestamp
        periods_s = OVERDUE_PERIODS * consensus.empty_block_period_ms / 1000
        return age_s <= periods_s + consensus.max_clock_drift_s

    def resume(self) -> None:
        """Continue block sync from the current chain head, using the validation rules
        that apply to the next block.
        """
        head, now_ms = self._context.head, self._context.now_ms
        if self.machine.checks.rules is not (rules := self._context.rules):
            self.machine.checks = replace(self.machine.checks, rules=rules)
        self.machine.limits = self._limits()
        self._perform(self.machine.on_head(head.header, head.validators, now_ms))

    def _limits(self) -> SyncLimits:
        """Return the timeouts for block sync.

        A node that receives the validators' votes normally commits each block by
        itself, a moment after its peers. It therefore waits for a grace period before
        requesting a block. Any other node requests new blocks immediately.
        """
        settings = self._context.settings
        hears_quorum = self._context.is_validator or self._follows_quorum()
        grace_ms = settings.sync_grace_ms if hears_quorum else 0
        return SyncLimits(grace_ms, settings.sync_timeout_ms)

    def _follows_quorum(self) -> bool:
        """Return whether this non-validator is connected to every validator.

        Only then does it receive every PROPOSAL, because the validators take turns to
        propose.
        """
        validators = self._context.head.validators
        peers = self._context.ports.network.peers()
        return sum(p.address in validators for p in peers) == len(validators)

    def on_status(self, peer: Address, status: Status) -> None:
        """Handle the height that a peer reports."""
        now_ms = self._context.now_ms
        self._reported[peer] = status.height, now_ms
        if self.machine.concerns(peer, status.height):
            self._perform(self.machine.on_status(peer, status.height, now_ms))

    def on_blocks(self, peer: Address, answer: Blocks) -> None:
        """Handle a peer's response to a block request."""
        self._perform(self.machine.on_blocks(peer, answer, self._context.now_ms))

    def on_disconnected(self, peer: Address) -> None:
        """Forget a disconnected peer, and send its unanswered block request to another
        peer.
        """
        self._reported.pop(peer, None)
        self._perform(self.machine.on_disconnected(peer, self._context.now_ms))

    def _on_due(self) -> None:
        self._perform(self.machine.on_tick(self._context.now_ms))

    def _perform(self, effects: list[SyncEffect]) -> None:
        network = self._context.ports.network
        for effect in effects:
            if isinstance(effect, Ask):
                network.send(effect.peer, effect.request)
            elif isinstance(effect, Apply):
                self._context.tasks.spawn(self._apply(effect.certified))
            else:
                log.warning("peer 0x%s: %s", effect.peer.hex(), effect.reason)
                network.report(effect.peer, effect.reason)
        self._alarm.set(self.machine.deadline_ms())

    async def _apply(self, certified: CertifiedBlock) -> None:
        try:
            await self._commits.commit_synced(certified)
        except BodyForged as error:
            now_ms = self._context.now_ms
            self._perform(self.machine.on_apply_failed(str(error), now_ms))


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
        self.serving = BlockServer(context, spreading.gossip, self.observed)
        self.catching_up = SyncRunner(context, commits)
        self.routes = Routes(context, spreading.gossip)
        self.exchange = PeerExchange(context)
        self._handlers: Mapping[type, Callable[[Address, Any], None]] = {
            PrepareMessage: self._on_consensus,
            CommitMessage: self._on_consensus,
            ProposalMessage: self._on_consensus,
            RoundChangeMessage: self._on_consensus,
            TransactionBatch: self._on_batch,
            GetTransactions: self.serving.on_get_transactions,
            Transactions: fetching.on_transactions,
            Status: self._on_status,
            GetBlocks: self.serving.on_get_blocks,
            Blocks: self.catching_up.on_blocks,
            GetBlockByDigest: self.serving.on_get_blocks,
            BlockByDigest: fetching.requests.on_answer,
            GetSignatures: self.serving.on_get_signatures,
            Signatures: self.own.on_signatures,
            Unlinked: self.routes.on_unlinked,
            CollectSignatures: self.collecting.on_question,
            CollectedSignatures: self.collecting.requests.on_answer,
            NodeRecords: self.exchange.on_records,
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

    def _on_consensus(self, peer: Address, message: Message) -> None:
        context, payload = self.context, message.signed.payload
        head = context.head
        if payload.height <= head.header.number:
            context.measures.late_messages[payload.code.name.lower()] += 1
        if message.signed.author in head.validators.members:
            self.observed.note(message)
            context.participation.note((message.signed.author,), payload.height)
        context.post(MessageReceived(context.now_ms, peer, message))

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
