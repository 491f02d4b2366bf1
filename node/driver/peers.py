"""Dispatches peers' messages and serves their requests."""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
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
from chandlery.node.damage import DataDamaged
from chandlery.node.driver.body_fetcher import BodyFetcher
from chandlery.node.driver.commits import BlockCommitter
from chandlery.node.driver.context import DriverContext
from chandlery.node.driver.discovery import PeerExchange, RelayRoutePlanner
from chandlery.node.driver.drops import DropCoordinator
from chandlery.node.driver.forks import ForkDetector
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.signatures import (
    MAX_SIGNED_HEIGHT_ABOVE_HEAD,
    LostSafetyLogMonitor,
    ObservedSignatures,
    SafetyLogAuditor,
    SignatureCollector,
)
from chandlery.node.driver.sync import SyncRunner
from chandlery.node.driver.transactions import GossipRunner, IncomingTransactionQueue
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.messages import (
    MAX_BLOCKS_PER_RESPONSE,
    MAX_BLOCKS_RESPONSE_BYTES,
    BlockByDigest,
    BlockCopy,
    Blocks,
    CollectedSignatures,
    CollectSignatures,
    DropNotices,
    GetBlockByDigest,
    GetBlockCopy,
    GetBlocks,
    GetDropNotices,
    GetSignatures,
    GetSnapshotPart,
    GetTransactions,
    NodeRecords,
    OldestBlock,
    Signatures,
    SnapshotPart,
    Status,
    TransactionBatch,
    Transactions,
    Unlinked,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_CONCURRENT_BLOCK_REQUESTS = 2
PEER_UPLOAD_LIMIT_BYTES_PER_S = 16_000_000
MIN_BYTES_CHARGED_PER_BLOCK = 16_000
"""Minimum size that is charged to a peer's rate limit for each block sent to that peer.
A small block is cheap to send, but it must still be read from disk.
"""
PEER_UPLOAD_BURST_BYTES = PEER_UPLOAD_LIMIT_BYTES_PER_S // 2
"""Burst allowance of the per-peer rate limit on sending blocks. An idle peer can
download this number of bytes without delay.
"""
MAX_BLOCKS_PER_DISK_READ = 16
MAX_BYTES_PER_DISK_READ = MAX_BLOCKS_PER_DISK_READ * MIN_BYTES_CHARGED_PER_BLOCK
PAUSE_BETWEEN_DISK_READS_MS = (
    MAX_BYTES_PER_DISK_READ * 1000 // PEER_UPLOAD_LIMIT_BYTES_PER_S
)
"""Pause between the chunks in which a requested range of blocks is read from disk. The
pauses keep a large request from delaying consensus votes on the event loop.
"""


class BlockServer:
    """Serves peers' requests for blocks, transactions and signatures.

    At most MAX_CONCURRENT_BLOCK_REQUESTS block requests per peer are served
    concurrently. Further requests are ignored, and the peer then tries another node.
    Block responses are limited to PEER_UPLOAD_LIMIT_BYTES_PER_S per peer, because
    sending them delays consensus messages.

    Blocks are read on the event loop, a few at a time. A worker thread would delay the
    event loop more: it would take the GIL twice per block, and the OS could preempt it
    while it holds the GIL.
    """

    def __init__(
        self,
        context: DriverContext,
        gossip: TransactionGossip,
        observed: ObservedSignatures,
        fetching: BodyFetcher | None = None,
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._observed_signatures = observed
        self._body_fetcher = fetching or BodyFetcher(context)
        self._active_read_counts_by_peer: dict[Address, int] = {}
        self._rate_limiters: dict[Address, TokenBucket] = {}

    def announce_oldest_stored_height(self, peer: Address, height: int = 1) -> None:
        """Send this node's oldest height to a peer if the block `height` is pruned."""
        ports = self._context.ports
        if height < ports.store.oldest:
            ports.network.send(peer, OldestBlock(ports.store.oldest))

    def on_disconnected(self, peer: Address) -> None:
        """Forget the rate limit of a disconnected peer."""
        self._rate_limiters.pop(peer, None)

    def on_get_transactions(self, peer: Address, request: GetTransactions) -> None:
        """Send the requested transactions from the pool and from proposed blocks."""
        unique_hashes = dict.fromkeys(request.hashes)
        block_txs = self._body_fetcher.find_transactions(unique_hashes)
        self._context.ports.network.send(
            peer, self._gossip.serve_transaction_request(request, block_txs)
        )

    def on_get_signatures(self, peer: Address, request: GetSignatures) -> None:
        """Send the newest known messages of the requested validator."""
        self._context.ports.network.send(
            peer, self._observed_signatures.build_signatures_response(request)
        )

    def on_get_blocks(
        self, peer: Address, request: GetBlocks | GetBlockByDigest
    ) -> None:
        """Send a range of final blocks with their certificates, or one block by its
        digest.
        """
        if (
            self._active_read_counts_by_peer.get(peer, 0)
            < MAX_CONCURRENT_BLOCK_REQUESTS
        ):
            self._active_read_counts_by_peer[peer] = (
                self._active_read_counts_by_peer.get(peer, 0) + 1
            )
            self._context.tasks.spawn(self._serve_block_request(peer, request))

    async def _serve_block_request(
        self, peer: Address, request: GetBlocks | GetBlockByDigest
    ) -> None:
        response: Blocks | BlockByDigest
        try:
            if isinstance(request, GetBlocks):
                response = Blocks(
                    request.request_id, await self._read_block_range(peer, request)
                )
            else:
                response = BlockByDigest(
                    request.request_id, self._find_block(request.digest)
                )
            if wait_s := self._charge_peer_rate_limit(
                peer, _bytes_to_charge_for_response(response)
            ):
                await asyncio.sleep(wait_s)
            self._context.ports.network.send(peer, response)
        finally:
            self._active_read_counts_by_peer[peer] -= 1
            if not self._active_read_counts_by_peer[peer]:
                del self._active_read_counts_by_peer[peer]

    def _charge_peer_rate_limit(self, peer: Address, size: int) -> float:
        """Count a response of `size` bytes toward the peer's rate limit. Return the
        number of seconds to wait before sending the response.
        """
        limiter = self._rate_limiters.get(peer)
        if limiter is None:
            limiter = TokenBucket(
                PEER_UPLOAD_LIMIT_BYTES_PER_S, PEER_UPLOAD_BURST_BYTES, self._now_s
            )
            self._rate_limiters[peer] = limiter
        wait_s = limiter.take_with_overdraft(0)
        limiter.take_with_overdraft(size)
        return wait_s

    def _now_s(self) -> float:
        return self._context.now_ms / 1000

    async def _read_block_range(
        self, peer: Address, request: GetBlocks
    ) -> tuple[tuple[bytes, bytes], ...]:
        """Read as many of the requested blocks as fit into a response, but at least
        one.
        """
        store = self._context.ports.store
        height = request.first
        end = height + min(request.count, MAX_BLOCKS_PER_RESPONSE)
        blocks: list[tuple[bytes, bytes]] = []
        size = 0
        while height < end:
            if blocks:
                # Pause between disk reads. The pause grows with the peer's number of
                # concurrent requests, so a peer cannot get more reads by sending more
                # requests.
                active_reads = self._active_read_counts_by_peer[peer]
                await asyncio.sleep(active_reads * PAUSE_BETWEEN_DISK_READS_MS / 1000)
            chunk = store.blocks(
                height,
                min(MAX_BLOCKS_PER_DISK_READ, end - height),
                MAX_BYTES_PER_DISK_READ,
            )
            for stored in chunk:
                size += len(stored.block) + len(stored.certificate)
                if blocks and size > MAX_BLOCKS_RESPONSE_BYTES:
                    return tuple(blocks)
                blocks.append((stored.block, stored.certificate))
            height = height + len(chunk) if chunk else end
        return tuple(blocks)

    def _find_block(self, digest: Hash32) -> bytes:
        body = self._context.body_cache.get(digest)
        if body is not None:
            return body.encoded_block
        store = self._context.ports.store
        # The store records damage, and the peer then asks another node.
        with suppress(DataDamaged):
            raw_block = store.body(digest)
            if raw_block is not None:
                return raw_block
            height = store.height_of(digest)
            stored = store.block_at(height) if height is not None else None
            if stored is not None:
                return stored.block
        return self._body_fetcher.encode_fetched_block(digest)


def _bytes_to_charge_for_response(response: Blocks | BlockByDigest) -> int:
    if isinstance(response, BlockByDigest):
        return len(response.block)
    sizes = (len(block) + len(certificate) for block, certificate in response.blocks)
    return sum(max(size, MIN_BYTES_CHARGED_PER_BLOCK) for size in sizes)


def _ignore_message(peer: Address, message: WireMessage) -> None:
    """Handle a message for a component that this node does not run."""


class PeerDispatcher:
    """Receives messages and connection changes from the network layer and dispatches
    them (`node.driver.ports.PeerEventHandler`). Its methods never block.
    """

    def __init__(
        self,
        context: DriverContext,
        gossip: GossipRunner,
        transaction_intake: IncomingTransactionQueue,
        fetching: BodyFetcher,
        commits: BlockCommitter,
        on_confirmed: Callable[[], None],
        refuse: Callable[[Exception], None],
        drops: DropCoordinator | None = None,
    ) -> None:
        """`on_confirmed` is called once enough peers have answered the startup check of
        this validator's log of signed messages. `refuse` is a callback that stops the
        node with an error.
        """
        self.context = context
        self.gossip = gossip
        self.transaction_intake = transaction_intake
        self.body_fetcher = fetching
        self.drops = drops or DropCoordinator(context)
        self.observed_signatures = ObservedSignatures()
        self.signature_collector = SignatureCollector(context, self.observed_signatures)
        self.own_signature_checker = SafetyLogAuditor(
            context, on_confirmed, self.signature_collector.collect_own_signatures
        )
        self.lost_safety_log_monitor = LostSafetyLogMonitor(context, refuse)
        self.block_server = BlockServer(
            context, gossip.gossip, self.observed_signatures, fetching
        )
        self.forks = ForkDetector(context, refuse)
        self.sync_runner = SyncRunner(context, commits, self.forks)
        self.relay_routes = RelayRoutePlanner(context, gossip.gossip)
        self.peer_exchange = PeerExchange(context)
        self._handlers_by_message_type: dict[type, Callable[[Address, Any], None]] = {
            PrepareMessage: self._on_consensus_message,
            CommitMessage: self._on_consensus_message,
            ProposalMessage: self._on_proposal,
            RoundChangeMessage: self._on_consensus_message,
            TransactionBatch: self._on_transaction_batch,
            GetTransactions: self.block_server.on_get_transactions,
            Transactions: fetching.on_transactions,
            Status: self._on_peer_status,
            GetBlocks: self._on_get_blocks,
            Blocks: self.sync_runner.on_blocks,
            GetBlockByDigest: self.block_server.on_get_blocks,
            BlockByDigest: fetching.pending_block_requests.on_response,
            GetSignatures: self.block_server.on_get_signatures,
            Signatures: self.own_signature_checker.on_signatures_response,
            Unlinked: self.relay_routes.on_unreachable_validators_report,
            CollectSignatures: self.signature_collector.on_collect_signatures_request,
            CollectedSignatures: (
                self.signature_collector.pending_signature_requests.on_response
            ),
            NodeRecords: self.peer_exchange.on_address_records,
            OldestBlock: self.sync_runner.on_oldest_block_announced,
            GetDropNotices: self.drops.on_request,
            DropNotices: self.drops.on_notices,
            GetBlockCopy: _ignore_message,
            BlockCopy: _ignore_message,
            GetSnapshotPart: _ignore_message,
            SnapshotPart: _ignore_message,
        }

    def set_handlers(
        self, handlers: Mapping[type, Callable[[Address, Any], None]]
    ) -> None:
        """Deliver these types of messages to a component outside the driver."""
        self._handlers_by_message_type.update(handlers)

    def start(self) -> None:
        """Announce this node to its peers. Also start checking this node's log of
        signed messages against the signatures that the peers have seen.
        """
        self.own_signature_checker.start()
        self.lost_safety_log_monitor.start()
        self.gossip.announce_status()
        self.peer_exchange.start()

    def on_message(self, peer: Address, message: WireMessage) -> None:
        self._handlers_by_message_type[type(message)](peer, message)

    def on_connected(self, peer: Address) -> None:
        self.block_server.announce_oldest_stored_height(peer)
        self.gossip.on_connected(peer)
        self.own_signature_checker.on_connected(peer)
        self.context.participation_tracker.on_connected(peer)
        self.context.post_event(PeerConnected(self.context.now_ms, peer))
        self.relay_routes.on_connected(peer)
        self.peer_exchange.on_connected(peer)

    def on_disconnected(self, peer: Address) -> None:
        self.gossip.on_disconnected(peer)
        self.body_fetcher.pending_block_requests.on_disconnected(peer)
        self.signature_collector.pending_signature_requests.on_disconnected(peer)
        self.forks.requests.on_disconnected(peer)
        self.block_server.on_disconnected(peer)
        self.own_signature_checker.on_disconnected(peer)
        if self.context.is_validator:
            self.context.participation_tracker.on_disconnected(peer, self.context.head)
        self.sync_runner.on_disconnected(peer)
        self.relay_routes.on_disconnected(peer)

    def _on_proposal(self, peer: Address, message: ProposalMessage) -> None:
        self.body_fetcher.on_proposal(peer, message)
        self._on_consensus_message(peer, message)

    def _on_consensus_message(self, peer: Address, message: Message) -> None:
        context = self.context
        payload = message.signed.payload
        head = context.head
        if payload.height <= head.header.number:
            context.metrics.late_message_counts[payload.code.name.lower()] += 1
        if message.signed.author in head.validators.members:
            self.observed_signatures.record_message(message)
            # A false height must not make its author look active for ever.
            height = min(
                payload.height, head.header.number + MAX_SIGNED_HEIGHT_ABOVE_HEAD
            )
            context.participation_tracker.record_signers_at_height(
                (message.signed.author,), height
            )
        context.post_event(MessageReceived(context.now_ms, peer, message))

    def _on_get_blocks(self, peer: Address, request: GetBlocks) -> None:
        self.block_server.announce_oldest_stored_height(peer, request.first)
        self.block_server.on_get_blocks(peer, request)

    def _on_transaction_batch(self, peer: Address, batch: TransactionBatch) -> None:
        unseen_txs = self.gossip.gossip.filter_unseen_transactions(
            peer, batch.transactions
        )
        self.transaction_intake.enqueue_from_peer(unseen_txs, peer)

    def _on_peer_status(self, peer: Address, status: Status) -> None:
        self.forks.on_peer_status(peer, status)
        self.own_signature_checker.on_peer_status(peer, status)
        self.lost_safety_log_monitor.on_peer_status(peer, status)
        self.gossip.on_status(peer, status)
        self.drops.poll_peers_if_due()
        if not self.context.ports.fork_record.open_fork:
            self.sync_runner.on_peer_status(peer, status)
