"""Fetches the bodies of proposed blocks, and binds them to their signed headers.

The transaction hashes in a PROPOSAL are not signed, so they are only a hint at where to
find the body. Nothing leaves this module before `node.chain.binding` has accepted it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from chandlery.common.ethereum import rlp
from chandlery.node.chain.binding import BodyMismatch
from chandlery.node.chain.block import (
    Block,
)
from chandlery.node.consensus.codec import MAX_PROPOSAL_TRANSACTIONS
from chandlery.node.consensus.effects import (
    SendTo,
)
from chandlery.node.consensus.messages import BlockReference, ProposalMessage
from chandlery.node.driver.context import (
    TRANSFER_GAS,
    DriverContext,
    PendingRequests,
    block_reference,
)
from chandlery.node.gossip.gossip import OutgoingMessage, TransactionFetcher
from chandlery.node.gossip.messages import (
    BlockByDigest,
    GetBlockByDigest,
    Transactions,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32

TX_QUEUE_POLL_INTERVAL_S, EXPECTED_TXS_ADMITTED_PER_POLL = 0.005, 16
"""An estimate of the pool's speed: even a busy machine adds
EXPECTED_TXS_ADMITTED_PER_POLL transactions in TX_QUEUE_POLL_INTERVAL_S seconds.

A proposed block's missing transactions may still be queued for the pool. The node uses
this estimate to wait for that queue before asking peers.
"""
MAX_TX_QUEUE_POLLS = 20
TIMEOUTS_BEFORE_FULL_BLOCK_FETCH = 2
"""Number of request timeouts to wait for a block's missing transactions. After that
time, the node also requests the whole block.
"""

BLOCK_RESPONSE_TIMEOUT_MS = 3_000
"""Maximum time to wait for a whole block before the next peer is asked."""
BLOCK_REQUEST_EXPIRY_MS = 30_000
"""Time for which a requested block is still accepted, in case the link is slow."""
MAX_FETCHED_BLOCKS = 4
"""Maximum number of fetched blocks that are kept until they are executed."""


@dataclass(frozen=True, slots=True)
class VerifiedBlock:
    """A block whose body matches its header, and its true transaction hashes."""

    block: Block
    reference: BlockReference

    def size_limit_violation(self, context: DriverContext) -> str:
        """Return which of the chain's size limits the block exceeds, or ""."""
        raw_txs = self.block.transactions
        if len(raw_txs) > MAX_PROPOSAL_TRANSACTIONS:
            return "it has more transactions than a PROPOSAL can list"
        if _has_too_many_transactions(len(raw_txs), context):
            return "it has more transactions than its gas limit allows"
        if sum(map(len, raw_txs)) > context.consensus_config.max_block_bytes:
            return "its body exceeds max_block_bytes"
        return ""


def _has_too_many_transactions(count: int, context: DriverContext) -> bool:
    """Return whether no valid block can have this number of transactions."""
    return count * TRANSFER_GAS > context.consensus_config.gas_limit


class _PendingBody:
    """The missing transactions of one block, as they arrive."""

    def __init__(self, reference: BlockReference, missing: Sequence[Hash32]) -> None:
        self.block_reference = reference
        self.received_transactions: dict[Hash32, bytes] = {}
        self.missing_transaction_hashes = dict.fromkeys(missing)
        self.received_size_bytes = 0
        self.fetch_ended_event = asyncio.Event()
        """Set when all transactions have arrived, or when they are given up."""


class BodyFetcher:
    """Fetches the transactions of blocks that other validators proposed or prepared.

    A proposal lists its transactions by hash. Missing ones are requested from the
    proposer, then from other peers (`node.gossip.gossip.TransactionFetcher`). After a
    delay, the whole block is requested too: a peer that has restarted may have the
    block on disk but no longer have its transactions in the pool. Requests continue
    until a block at that height is final.
    """

    def __init__(self, context: DriverContext) -> None:
        self._context = context
        self.pending_block_requests = PendingRequests[BlockByDigest](
            context.ports.network, context.settings.request_timeout_ms
        )
        self._transaction_fetcher = TransactionFetcher()
        self._pending_bodies: dict[Hash32, _PendingBody] = {}
        self._fetched_blocks: dict[Hash32, VerifiedBlock] = {}
        self._active_fetches: dict[Hash32, asyncio.Event] = {}
        self._proposals_to_relay: dict[tuple[Address, Hash32], ProposalMessage] = {}
        self._proposed_blocks_by_author: dict[Address, BlockReference] = {}
        """The block in the latest PROPOSAL that each validator has sent for itself."""
        self._timer = context.create_timer(self._on_timer)

    def find_block_locally(self, digest: Hash32) -> VerifiedBlock | None:
        """Return a block that this node has executed, fetched or prepared."""
        if body := self._context.body_cache.get(digest):
            return VerifiedBlock(
                Block(body.reference.header, body.raw_transactions), body.reference
            )
        if cached_block := self._fetched_blocks.get(digest):
            return cached_block
        if raw_block := self._context.ports.store.body(digest):
            return _to_verified_block(Block.decode(raw_block))
        return None

    def encode_fetched_block(self, digest: Hash32) -> bytes:
        """Return the encoding of a recently fetched block, or b"" if there is none."""
        verified = self._fetched_blocks.get(digest)
        return verified.block.encode() if verified else b""

    def find_transactions(self, wanted: dict[Hash32, None]) -> dict[Hash32, bytes]:
        """Return the wanted transactions that are in executed or fetched blocks."""
        txs_by_hash = self._context.body_cache.find_transactions(wanted)
        for verified in self._fetched_blocks.values():
            hashes = verified.reference.transaction_hashes
            raw_txs = verified.block.transactions
            txs_by_hash |= {
                h: r for h, r in zip(hashes, raw_txs, strict=True) if h in wanted
            }
        return txs_by_hash

    def on_head(self) -> None:
        """Forget the blocks of the height that has just been decided."""
        self._fetched_blocks.clear()
        self._proposals_to_relay.clear()
        head = self._context.head
        self._proposed_blocks_by_author = {
            peer: reference
            for peer, reference in self._proposed_blocks_by_author.items()
            if reference.header.number > head.header.number and peer in head.validators
        }

    def on_proposal(self, peer: Address, message: ProposalMessage) -> None:
        """Note the hashes in a PROPOSAL that came directly from its author.

        The engine acts only on the first copy, which another peer may have altered.
        """
        if peer == message.signed.author and peer in self._context.head.validators:
            self._proposed_blocks_by_author[peer] = message.block
            pending_body = self._pending_bodies.get(message.block.digest)
            if (
                pending_body is not None
                and self._find_conflicting_tx_list(pending_body.block_reference)
                is not None
            ):
                pending_body.fetch_ended_event.set()

    def _find_conflicting_tx_list(
        self, reference: BlockReference
    ) -> BlockReference | None:
        """Return the list of the block's builder, if it differs from `reference`."""
        builder_ref = self._proposed_blocks_by_author.get(reference.header.coinbase)
        if builder_ref is None or builder_ref.digest != reference.digest:
            return None
        is_same = builder_ref.transaction_hashes == reference.transaction_hashes
        return None if is_same else builder_ref

    async def fetch_body(
        self, reference: BlockReference, first: Address, sender: Address | None = None
    ) -> VerifiedBlock:
        """Return the block that has the header in `reference`.

        The peer `first` is asked first. `sender` is the peer that sent `reference`, and
        is penalized if the transaction hashes in it are wrong.
        """
        fetch = partial(self._fetch_block_by_tx_hashes, reference, first)
        verified = await self._get_or_fetch_block(reference.digest, fetch)
        hashes_match = (
            verified.reference.transaction_hashes == reference.transaction_hashes
        )
        if not hashes_match and sender:
            reason = "its PROPOSAL lists transactions other than those of the block"
            self._context.ports.network.report(sender, reason)
        return verified

    async def obtain_block(self, height: int, digest: Hash32) -> VerifiedBlock:
        """Return the block with this digest, from this node or from any peer."""
        return await self._get_or_fetch_block(
            digest, partial(self._fetch_block_by_hash, height, digest, None)
        )

    def on_send_consensus_message(self, effect: SendTo) -> None:
        """Send a consensus message to one peer. Another validator's PROPOSAL is relayed
        only once its body is here, and then with the true transaction hashes.
        """
        peer = effect.peer
        message = effect.message
        ports = self._context.ports
        is_relayed = message.signed.author not in (peer, ports.signer.address)
        if not (is_relayed and isinstance(message, ProposalMessage)):
            ports.network.send(peer, message)
        elif message.signed.payload.height > self._context.head_height:
            key = peer, message.block.digest
            if key not in self._proposals_to_relay:
                work = self._relay_proposal(peer, message)
                self._context.tasks.spawn(work, message.signed.payload.height)
            self._proposals_to_relay[key] = message

    async def _relay_proposal(self, peer: Address, message: ProposalMessage) -> None:
        verified = await self.fetch_body(message.block, message.signed.author)
        newest = self._proposals_to_relay.pop((peer, message.block.digest))
        if not verified.size_limit_violation(self._context):
            proposal = replace(newest, block=verified.reference)
            self._context.ports.network.send(peer, proposal)

    async def _get_or_fetch_block(
        self, digest: Hash32, fetch: Callable[[], Awaitable[VerifiedBlock]]
    ) -> VerifiedBlock:
        """Return a block, and call `fetch` unless it is here or already on its way."""
        while digest in self._active_fetches:
            await self._active_fetches[digest].wait()
        if (verified := self.find_block_locally(digest)) is not None:
            return verified
        self._active_fetches[digest] = asyncio.Event()
        try:
            verified = await fetch()
            self._cache_fetched_block(verified)
            return verified
        finally:
            self._active_fetches.pop(digest).set()

    async def _fetch_block_by_hash(
        self, height: int, digest: Hash32, first_peer: Address | None
    ) -> VerifiedBlock:
        return _to_verified_block(
            await self.fetch_full_block(height, digest, first_peer)
        )

    async def _fetch_block_by_tx_hashes(
        self, reference: BlockReference, first_peer: Address
    ) -> VerifiedBlock:
        """Assemble a block from the listed transactions. If that does not give the body
        of its header, try the list of the block's builder, and then the whole block.
        """
        header = reference.header
        verified = await self._assemble_block(reference, first_peer)
        corrected = (
            self._find_conflicting_tx_list(reference) if verified is None else None
        )
        if corrected is not None:
            first_peer = header.coinbase
            verified = await self._assemble_block(corrected, first_peer)
        if verified is not None:
            return verified
        return await self._fetch_block_by_hash(header.number, header.digest, first_peer)

    async def _assemble_block(
        self, reference: BlockReference, first_peer: Address
    ) -> VerifiedBlock | None:
        """Return the block, or None if the listed transactions do not give its body."""
        hashes = reference.transaction_hashes
        # Requests for so many hashes could exceed the rate limits of honest peers.
        if _has_too_many_transactions(len(hashes), self._context):
            return None
        txs_by_hash, missing = self._find_transactions_locally(hashes)
        queued_count = self._context.queued_transaction_count() if missing else 0
        polls_left = min(
            math.ceil(queued_count / EXPECTED_TXS_ADMITTED_PER_POLL),
            MAX_TX_QUEUE_POLLS,
        )
        while missing and polls_left:
            await asyncio.sleep(TX_QUEUE_POLL_INTERVAL_S)
            admitted, missing = self._find_transactions_locally(missing)
            txs_by_hash |= admitted
            polls_left -= 1
        if missing and self._find_conflicting_tx_list(reference) is None:
            fetched = await self._fetch_missing_transactions(
                reference, missing, first_peer
            )
            if isinstance(fetched, Block):
                return _to_verified_block(fetched)
            txs_by_hash |= fetched
        block = Block(reference.header, tuple([txs_by_hash[h] or b"" for h in hashes]))
        candidate = VerifiedBlock(block, reference)
        # The size comes first, because a list may repeat one large transaction.
        if not candidate.size_limit_violation(
            self._context
        ) and await self._body_matches_header(block):
            return candidate
        return None

    def _find_transactions_locally(
        self, hashes: Sequence[Hash32]
    ) -> tuple[dict[Hash32, bytes | None], list[Hash32]]:
        """Return the locally available transactions and the missing hashes."""
        txs_by_hash = dict(
            zip(hashes, self._context.pool.get_many(hashes), strict=True)
        )
        missing = [h for h, raw in txs_by_hash.items() if raw is None]
        if missing:
            txs_by_hash |= self.find_transactions(dict.fromkeys(missing))
            missing = [h for h, raw in txs_by_hash.items() if raw is None]
        return txs_by_hash, missing

    async def fetch_full_block(
        self, height: int, digest: Hash32, first: Address | None = None
    ) -> Block:
        """Fetch the block with this digest from any peer, and verify its body."""
        loop = asyncio.get_running_loop()
        block_future: asyncio.Future[Block] = loop.create_future()
        pause_ms = wait_ms = self._context.settings.request_timeout_ms
        attempt = 0
        while not block_future.done():
            for peer in self._peers_to_ask_for_block(first, attempt):
                work = self._request_block(peer, height, digest, block_future)
                request_task = self._context.tasks.spawn(work, height)
                await _wait_for_any_future((block_future, request_task), wait_ms)
                if block_future.done():
                    return block_future.result()
            await _wait_for_any_future((block_future,), pause_ms)
            # Wait longer for each peer, in case the peers have high latency.
            wait_ms = min(2 * wait_ms, BLOCK_RESPONSE_TIMEOUT_MS)
            attempt = attempt + 1
        return block_future.result()

    async def _request_block(
        self,
        peer: Address,
        height: int,
        digest: Hash32,
        block_future: asyncio.Future[Block],
    ) -> None:
        """Request a block from one peer, and set `block_future` if the peer
        sends it.
        """
        response = await self.pending_block_requests.request(
            peer,
            lambda id_: GetBlockByDigest(id_, height, digest),
            BLOCK_REQUEST_EXPIRY_MS,
        )
        if response is None or not response.block or block_future.done():
            return
        block = await self._decode_and_verify_block(response.block, digest)
        if block is None:
            reason = "it sent a block other than the requested one"
            self._context.ports.network.report(peer, reason)
        elif not block_future.done():
            block_future.set_result(block)

    def _peers_to_ask_for_block(
        self, first_peer: Address | None, attempt: int
    ) -> list[Address]:
        """Return the peers to ask in one attempt: `first_peer`, the validators, and one
        of the followers in turn, so that silent followers cannot add up to a long
        delay.
        """
        peers = self._list_peers_starting_with(first_peer)
        validators = self._context.head.validators
        preferred = [peer for peer in peers if peer == first_peer or peer in validators]
        followers = [peer for peer in peers if peer not in preferred]
        return (
            [*preferred, followers[attempt % len(followers)]]
            if followers
            else preferred
        )

    def on_transactions(self, peer: Address, answer: Transactions) -> None:
        """Handle a peer's response to GetTransactions."""
        if not self._transaction_fetcher.is_response_expected(peer, answer.request_id):
            return
        txs_by_hash = {keccak256(raw): raw for raw in answer.transactions}
        self._add_received_transactions(txs_by_hash)
        now_ms = self._context.now_ms
        completed_digests, outgoing = self._transaction_fetcher.on_response(
            peer,
            answer.request_id,
            list(txs_by_hash),
            now_ms,
            self._peers_with_validators_first(),
        )
        self._send_transaction_requests(outgoing)
        self._stop_waiting_for_transactions(completed_digests)

    def on_transactions_admitted(self, transactions: dict[Hash32, bytes]) -> None:
        """Handle transactions that just entered the pool. Blocks that are being fetched
        may be waiting for them.
        """
        if self._pending_bodies:
            self._add_received_transactions(transactions)
            self._stop_waiting_for_transactions(
                self._transaction_fetcher.on_transactions_available(transactions)
            )

    async def _fetch_missing_transactions(
        self, reference: BlockReference, missing: list[Hash32], proposer: Address
    ) -> dict[Hash32, bytes] | Block:
        """Return the missing transactions, or the whole block if it arrives first.

        Only one block at a time is fetched by hashes, because repeating many large
        requests would exceed the peers' rate limits. An earlier call then returns the
        transactions that it has so far.
        """
        self._stop_waiting_for_transactions(list(self._pending_bodies))
        digest = reference.digest
        pending_body = self._pending_bodies[digest] = _PendingBody(reference, missing)
        first_peer = next(iter(self._list_peers_starting_with(proposer)), proposer)
        now_ms = self._context.now_ms
        self._send_transaction_requests(
            self._transaction_fetcher.start_fetch(digest, missing, first_peer, now_ms)
        )
        by_hash_task = asyncio.ensure_future(pending_body.fetch_ended_event.wait())
        full_block_task = asyncio.ensure_future(
            self._fetch_full_block_later(reference, proposer)
        )
        try:
            await asyncio.wait(
                (by_hash_task, full_block_task), return_when=asyncio.FIRST_COMPLETED
            )
            return (
                pending_body.received_transactions
                if by_hash_task.done()
                else full_block_task.result()
            )
        finally:
            by_hash_task.cancel()
            full_block_task.cancel()
            self._pending_bodies.pop(digest, None)
            self._transaction_fetcher.cancel_fetch(digest)
            self._timer.set(self._transaction_fetcher.next_tick_at_ms())

    async def _fetch_full_block_later(
        self, reference: BlockReference, proposer: Address
    ) -> Block:
        wait_ms = (
            TIMEOUTS_BEFORE_FULL_BLOCK_FETCH * self._context.settings.request_timeout_ms
        )
        await asyncio.sleep(wait_ms / 1000)
        return await self.fetch_full_block(
            reference.header.number, reference.digest, proposer
        )

    async def _decode_and_verify_block(
        self, raw: bytes, digest: Hash32
    ) -> Block | None:
        try:
            block = Block.decode(raw)
        except rlp.RlpError:
            return None
        is_valid = block.digest == digest and await self._body_matches_header(
            block, raw
        )
        return block if is_valid else None

    async def _body_matches_header(
        self, block: Block, encoded: bytes | None = None
    ) -> bool:
        try:
            await self._context.validate_body(block, encoded)
        except BodyMismatch:
            return False
        return True

    def _cache_fetched_block(self, verified: VerifiedBlock) -> None:
        """Cache a fetched block, to validate it and to serve it to peers."""
        if verified.size_limit_violation(self._context):
            return
        if len(self._fetched_blocks) >= MAX_FETCHED_BLOCKS:
            del self._fetched_blocks[next(iter(self._fetched_blocks))]
        self._fetched_blocks[verified.block.digest] = verified

    def _add_received_transactions(self, transactions: dict[Hash32, bytes]) -> None:
        for pending_body in self._pending_bodies.values():
            for transaction_hash, raw in transactions.items():
                if transaction_hash in pending_body.missing_transaction_hashes:
                    del pending_body.missing_transaction_hashes[transaction_hash]
                    pending_body.received_transactions[transaction_hash] = raw
                    pending_body.received_size_bytes += len(raw)
            if (
                pending_body.received_size_bytes
                > self._context.consensus_config.max_block_bytes
            ):
                pending_body.fetch_ended_event.set()

    def _stop_waiting_for_transactions(self, digests: Sequence[Hash32]) -> None:
        for digest in digests:
            if digest in self._pending_bodies:
                self._pending_bodies[digest].fetch_ended_event.set()

    def _on_timer(self) -> None:
        self._send_transaction_requests(
            self._transaction_fetcher.tick(
                self._context.now_ms, self._peers_with_validators_first()
            )
        )

    def _send_transaction_requests(self, outgoing: Sequence[OutgoingMessage]) -> None:
        network = self._context.ports.network
        for item in outgoing:
            if item.peer is not None:
                network.send(item.peer, item.message)
        self._timer.set(self._transaction_fetcher.next_tick_at_ms())

    def _peers_with_validators_first(self) -> list[Address]:
        """Return the connected peers, validators first."""
        validators = self._context.head.validators
        peers = [peer.address for peer in self._context.ports.network.peers()]
        return sorted(peers, key=lambda peer: peer not in validators)

    def _list_peers_starting_with(self, first: Address | None) -> list[Address]:
        """Return all connected peers, with the peer `first` at the front if it is
        connected.
        """
        peers = self._peers_with_validators_first()
        return [p for p in peers if p == first] + [p for p in peers if p != first]


def _to_verified_block(block: Block) -> VerifiedBlock:
    return VerifiedBlock(block, block_reference(block))


async def _wait_for_any_future(
    futures: Sequence[asyncio.Future[Any]], timeout_ms: int
) -> None:
    """Wait until one of the futures is done, but at most `timeout_ms`."""
    await asyncio.wait(
        futures, timeout=timeout_ms / 1000, return_when=asyncio.FIRST_COMPLETED
    )
