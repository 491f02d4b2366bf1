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
    Header,
)
from chandlery.node.consensus.codec import MAX_PROPOSAL_TRANSACTIONS
from chandlery.node.consensus.effects import (
    SendTo,
)
from chandlery.node.consensus.messages import BlockReference, ProposalMessage
from chandlery.node.driver.context import TRANSFER_GAS, Context, Requests, reference_of
from chandlery.node.gossip.gossip import Fetcher, Outgoing
from chandlery.node.gossip.messages import (
    BOUND_RELAY_SINCE,
    BlockByDigest,
    GetBlockByDigest,
    Transactions,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32

ADMISSION_S, ADMITTED_PER_WAIT = 0.005, 16
"""An estimate of the pool's speed: even a busy machine adds ADMITTED_PER_WAIT
transactions in ADMISSION_S seconds.

A proposed block's missing transactions may still be queued for the pool. The node uses
this estimate to wait for that queue before asking peers.
"""
MAX_ADMISSION_WAITS = 20
ROUNDS_BEFORE_WHOLE = 2
"""Number of request timeouts to wait for a block's missing transactions. After that
time, the node also requests the whole block.
"""

MAX_ANSWER_MS = 3_000
"""Maximum time to wait for a whole block before the next peer is asked."""
LATE_ANSWER_MS = 30_000
"""Time for which a requested block is still accepted, in case the link is slow."""
MAX_STASHED = 4
"""Maximum number of fetched blocks that are kept until they are executed."""


@dataclass(frozen=True, slots=True)
class BoundBlock:
    """A block whose body matches its header, and its true transaction hashes."""

    block: Block
    reference: BlockReference

    def excess(self, context: Context) -> str:
        """Return which of the chain's size limits the block exceeds, or ""."""
        raws = self.block.transactions
        if len(raws) > MAX_PROPOSAL_TRANSACTIONS:
            return "it has more transactions than a PROPOSAL can list"
        if _is_overfull(len(raws), context):
            return "it has more transactions than its gas limit allows"
        if sum(map(len, raws)) > context.consensus.max_block_bytes:
            return "its body exceeds max_block_bytes"
        return ""


def _is_overfull(count: int, context: Context) -> bool:
    """Return whether no valid block can have this number of transactions."""
    return count * TRANSFER_GAS > context.consensus.gas_limit


class _Wanted:
    """The missing transactions of one block, as they arrive."""

    def __init__(self, reference: BlockReference, missing: Sequence[Hash32]) -> None:
        self.reference = reference
        self.held: dict[Hash32, bytes] = {}
        self.missing = dict.fromkeys(missing)
        self.size = 0
        self.ended = asyncio.Event()
        """Set when all transactions have arrived, or when they are given up."""


class BodyFetcher:
    """Fetches the transactions of blocks that other validators proposed or prepared.

    A proposal lists its transactions by hash. Missing ones are requested from the
    proposer, then from other peers (`node.gossip.gossip.Fetcher`). After a delay, the
    whole block is requested too: a peer that has restarted may have the block on disk
    but no longer have its transactions in the pool. Requests continue until a block
    at that height is final.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.requests = Requests[BlockByDigest](
            context.ports.network, context.settings.request_timeout_ms
        )
        self._fetcher = Fetcher()
        self._wanted: dict[Hash32, _Wanted] = {}
        self._stashed: dict[Hash32, BoundBlock] = {}
        self._running: dict[Hash32, asyncio.Event] = {}
        self._relaying: dict[tuple[Address, Hash32], ProposalMessage] = {}
        self._firsthand: dict[Address, BlockReference] = {}
        """The block in the latest PROPOSAL that each validator has sent for itself."""
        self._alarm = context.alarm(self._on_due)

    def local(self, digest: Hash32) -> BoundBlock | None:
        """Return a block that this node has executed, fetched or prepared."""
        if body := self._context.bodies.get(digest):
            return BoundBlock(Block(body.reference.header, body.raws), body.reference)
        if stashed := self._stashed.get(digest):
            return stashed
        if prepared := self._context.ports.store.body(digest):
            return _with_hashes(Block.decode(prepared))
        return None

    def stashed(self, digest: Hash32) -> bytes:
        """Return the encoding of a recently fetched block, or b"" if there is none."""
        bound = self._stashed.get(digest)
        return bound.block.encode() if bound else b""

    def find(self, wanted: dict[Hash32, None]) -> dict[Hash32, bytes]:
        """Return the wanted transactions that are in executed or fetched blocks."""
        found = self._context.bodies.find(wanted)
        for bound in self._stashed.values():
            hashes, raws = bound.reference.transaction_hashes, bound.block.transactions
            found |= {h: r for h, r in zip(hashes, raws, strict=True) if h in wanted}
        return found

    def on_head(self) -> None:
        """Forget the blocks of the height that has just been decided."""
        self._stashed.clear()
        self._relaying.clear()
        head = self._context.head
        self._firsthand = {
            peer: reference
            for peer, reference in self._firsthand.items()
            if reference.header.number > head.header.number and peer in head.validators
        }

    def on_proposal(self, peer: Address, message: ProposalMessage) -> None:
        """Note the hashes in a PROPOSAL that came directly from its author.

        The engine acts only on the first copy, which another peer may have altered.
        """
        if peer == message.signed.author and peer in self._context.head.validators:
            self._firsthand[peer] = message.block
            wanted = self._wanted.get(message.block.digest)
            if wanted is not None and self._corrected(wanted.reference) is not None:
                wanted.ended.set()

    def _corrected(self, reference: BlockReference) -> BlockReference | None:
        """Return the list of the block's builder, if it differs from `reference`."""
        built = self._firsthand.get(reference.header.coinbase)
        if built is None or built.digest != reference.digest:
            return None
        is_same = built.transaction_hashes == reference.transaction_hashes
        return None if is_same else built

    async def body(
        self, reference: BlockReference, first: Address, sender: Address | None = None
    ) -> BoundBlock:
        """Return the block that has the header in `reference`.

        The peer `first` is asked first. `sender` is the peer that sent `reference`, and
        is penalized if the transaction hashes in it are wrong.
        """
        fetch = partial(self._by_hashes, reference, first)
        bound = await self._once(reference.digest, fetch)
        is_true = bound.reference.transaction_hashes == reference.transaction_hashes
        if not is_true and sender and self._vouches(sender, reference.header):
            reason = "its PROPOSAL lists transactions other than those of the block"
            self._context.ports.network.report(sender, reason)
        return bound

    async def obtain(self, height: int, digest: Hash32) -> BoundBlock:
        """Return the block with this digest, from this node or from any peer."""
        return await self._once(digest, partial(self._by_digest, height, digest, None))

    def on_send(self, effect: SendTo) -> None:
        """Send a consensus message to one peer. Another validator's PROPOSAL is relayed
        only once its body is here, and then with the true transaction hashes.
        """
        peer, message, ports = effect.peer, effect.message, self._context.ports
        is_relayed = message.signed.author not in (peer, ports.signer.address)
        if not (is_relayed and isinstance(message, ProposalMessage)):
            ports.network.send(peer, message)
        elif message.signed.payload.height > self._context.height:
            key = peer, message.block.digest
            if key not in self._relaying:
                work = self._relay(peer, message)
                self._context.tasks.spawn(work, message.signed.payload.height)
            self._relaying[key] = message

    async def _relay(self, peer: Address, message: ProposalMessage) -> None:
        bound = await self.body(message.block, message.signed.author)
        newest = self._relaying.pop((peer, message.block.digest))
        if not bound.excess(self._context):
            checked = replace(newest, block=bound.reference)
            self._context.ports.network.send(peer, checked)

    def _vouches(self, sender: Address, header: Header) -> bool:
        """Return whether an honest `sender` knows the true hashes of this block."""
        return any(
            sender == header.coinbase or peer.wire_version >= BOUND_RELAY_SINCE
            for peer in self._context.ports.network.peers()
            if peer.address == sender
        )

    async def _once(
        self, digest: Hash32, fetch: Callable[[], Awaitable[BoundBlock]]
    ) -> BoundBlock:
        """Return a block, and call `fetch` unless it is here or already on its way."""
        while digest in self._running:
            await self._running[digest].wait()
        if (bound := self.local(digest)) is not None:
            return bound
        self._running[digest] = asyncio.Event()
        try:
            bound = await fetch()
            self._stash(bound)
            return bound
        finally:
            self._running.pop(digest).set()

    async def _by_digest(
        self, height: int, digest: Hash32, first: Address | None
    ) -> BoundBlock:
        return _with_hashes(await self.whole(height, digest, first))

    async def _by_hashes(self, reference: BlockReference, first: Address) -> BoundBlock:
        """Assemble a block from the listed transactions. If that does not give the body
        of its header, try the list of the block's builder, and then the whole block.
        """
        header = reference.header
        bound = await self._assembled(reference, first)
        corrected = self._corrected(reference) if bound is None else None
        if corrected is not None:
            first = header.coinbase
            bound = await self._assembled(corrected, first)
        if bound is not None:
            return bound
        return await self._by_digest(header.number, header.digest, first)

    async def _assembled(
        self, reference: BlockReference, first: Address
    ) -> BoundBlock | None:
        """Return the block, or None if the listed transactions do not give its body."""
        hashes = reference.transaction_hashes
        # Requests for so many hashes could exceed the rate limits of honest peers.
        if _is_overfull(len(hashes), self._context):
            return None
        found, missing = self._held(hashes)
        arrived = self._context.unadmitted() if missing else 0
        waits = min(math.ceil(arrived / ADMITTED_PER_WAIT), MAX_ADMISSION_WAITS)
        while missing and waits:
            await asyncio.sleep(ADMISSION_S)
            admitted, missing = self._held(missing)
            found |= admitted
            waits -= 1
        if missing and self._corrected(reference) is None:
            fetched = await self._fetch(reference, missing, first)
            if isinstance(fetched, Block):
                return _with_hashes(fetched)
            found |= fetched
        block = Block(reference.header, tuple([found[h] or b"" for h in hashes]))
        listed = BoundBlock(block, reference)
        # The size comes first, because a list may repeat one large transaction.
        if not listed.excess(self._context) and await self._matches(block):
            return listed
        return None

    def _held(
        self, hashes: Sequence[Hash32]
    ) -> tuple[dict[Hash32, bytes | None], list[Hash32]]:
        """Return the locally available transactions and the missing hashes."""
        found = dict(zip(hashes, self._context.pool.get_many(hashes), strict=True))
        missing = [h for h, raw in found.items() if raw is None]
        if missing:
            found |= self.find(dict.fromkeys(missing))
            missing = [h for h, raw in found.items() if raw is None]
        return found, missing

    async def whole(
        self, height: int, digest: Hash32, first: Address | None = None
    ) -> Block:
        """Fetch the block with this digest from any peer, and verify its body."""
        loop = asyncio.get_running_loop()
        found: asyncio.Future[Block] = loop.create_future()
        pause_ms = wait_ms = self._context.settings.request_timeout_ms
        attempt = 0
        while not found.done():
            for peer in self._sources(first, attempt):
                work = self._ask(peer, height, digest, found)
                asking = self._context.tasks.spawn(work, height)
                await _first_of((found, asking), wait_ms)
                if found.done():
                    return found.result()
            await _first_of((found,), pause_ms)
            # Wait longer for each peer, in case the peers have high latency.
            wait_ms, attempt = min(2 * wait_ms, MAX_ANSWER_MS), attempt + 1
        return found.result()

    async def _ask(
        self, peer: Address, height: int, digest: Hash32, found: "asyncio.Future[Block]"
    ) -> None:
        """Request a block from one peer, and set `found` if the peer sends it."""
        answer = await self.requests.ask(
            peer, lambda id_: GetBlockByDigest(id_, height, digest), LATE_ANSWER_MS
        )
        if answer is None or not answer.block or found.done():
            return
        block = await self._checked(answer.block, digest)
        if block is None:
            reason = "it sent a block other than the requested one"
            self._context.ports.network.report(peer, reason)
        elif not found.done():
            found.set_result(block)

    def _sources(self, first: Address | None, attempt: int) -> list[Address]:
        """Return the peers to ask in one attempt: `first`, the validators, and one of
        the followers in turn, so that silent followers cannot add up to a long delay.
        """
        peers, validators = self._others(first), self._context.head.validators
        chosen = [peer for peer in peers if peer == first or peer in validators]
        followers = [peer for peer in peers if peer not in chosen]
        return [*chosen, followers[attempt % len(followers)]] if followers else chosen

    def on_transactions(self, peer: Address, answer: Transactions) -> None:
        """Handle a peer's response to GetTransactions."""
        if not self._fetcher.is_expected(peer, answer.request_id):
            return
        held = {keccak256(raw): raw for raw in answer.transactions}
        self._hold(held)
        now_ms = self._context.now_ms
        done, outgoing = self._fetcher.on_answer(
            peer, answer.request_id, list(held), now_ms, self._peers()
        )
        self._send(outgoing)
        self._finish(done)

    def on_admitted(self, transactions: dict[Hash32, bytes]) -> None:
        """Handle transactions that just entered the pool. Blocks that are being fetched
        may be waiting for them.
        """
        if self._wanted:
            self._hold(transactions)
            self._finish(self._fetcher.on_held(transactions))

    async def _fetch(
        self, reference: BlockReference, missing: list[Hash32], proposer: Address
    ) -> dict[Hash32, bytes] | Block:
        """Return the missing transactions, or the whole block if it arrives first.

        Only one block at a time is fetched by hashes, because repeating many large
        requests would exceed the peers' rate limits. An earlier call then returns the
        transactions that it has so far.
        """
        self._finish(list(self._wanted))
        digest = reference.digest
        wanted = self._wanted[digest] = _Wanted(reference, missing)
        first = next(iter(self._others(proposer)), proposer)
        now_ms = self._context.now_ms
        self._send(self._fetcher.want(digest, missing, first, now_ms))
        singly = asyncio.ensure_future(wanted.ended.wait())
        whole = asyncio.ensure_future(self._later_whole(reference, proposer))
        try:
            await asyncio.wait((singly, whole), return_when=asyncio.FIRST_COMPLETED)
            return wanted.held if singly.done() else whole.result()
        finally:
            singly.cancel()
            whole.cancel()
            self._wanted.pop(digest, None)
            self._fetcher.forget(digest)
            self._alarm.set(self._fetcher.deadline_ms())

    async def _later_whole(self, reference: BlockReference, proposer: Address) -> Block:
        wait_ms = ROUNDS_BEFORE_WHOLE * self._context.settings.request_timeout_ms
        await asyncio.sleep(wait_ms / 1000)
        return await self.whole(reference.header.number, reference.digest, proposer)

    async def _checked(self, raw: bytes, digest: Hash32) -> Block | None:
        try:
            block = Block.decode(raw)
        except rlp.RlpError:
            return None
        is_right = block.digest == digest and await self._matches(block, raw)
        return block if is_right else None

    async def _matches(self, block: Block, encoded: bytes | None = None) -> bool:
        try:
            await self._context.validate_body(block, encoded)
        except BodyMismatch:
            return False
        return True

    def _stash(self, bound: BoundBlock) -> None:
        """Cache a fetched block, to validate it and to serve it to peers."""
        if bound.excess(self._context):
            return
        if len(self._stashed) >= MAX_STASHED:
            del self._stashed[next(iter(self._stashed))]
        self._stashed[bound.block.digest] = bound

    def _hold(self, transactions: dict[Hash32, bytes]) -> None:
        for wanted in self._wanted.values():
            for transaction_hash, raw in transactions.items():
                if transaction_hash in wanted.missing:
                    del wanted.missing[transaction_hash]
                    wanted.held[transaction_hash] = raw
                    wanted.size += len(raw)
            if wanted.size > self._context.consensus.max_block_bytes:
                wanted.ended.set()

    def _finish(self, blocks: Sequence[Hash32]) -> None:
        for digest in blocks:
            if digest in self._wanted:
                self._wanted[digest].ended.set()

    def _on_due(self) -> None:
        self._send(self._fetcher.tick(self._context.now_ms, self._peers()))

    def _send(self, outgoing: Sequence[Outgoing]) -> None:
        network = self._context.ports.network
        for item in outgoing:
            if item.peer is not None:
                network.send(item.peer, item.message)
        self._alarm.set(self._fetcher.deadline_ms())

    def _peers(self) -> list[Address]:
        """Return the connected peers, validators first."""
        validators = self._context.head.validators
        peers = [peer.address for peer in self._context.ports.network.peers()]
        return sorted(peers, key=lambda peer: peer not in validators)

    def _others(self, first: Address | None) -> list[Address]:
        """Return all connected peers, with the peer `first` at the front if it is
        connected.
        """
        peers = self._peers()
        return [p for p in peers if p == first] + [p for p in peers if p != first]


def _with_hashes(block: Block) -> BoundBlock:
    return BoundBlock(block, reference_of(block))


async def _first_of(futures: "Sequence[asyncio.Future[Any]]", wait_ms: int) -> None:
    """Wait until one of the futures is done, but at most `wait_ms`."""
    await asyncio.wait(
        futures, timeout=wait_ms / 1000, return_when=asyncio.FIRST_COMPLETED
    )
