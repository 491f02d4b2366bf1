"""Distributes transactions to every validator, with about one copy per peer.

The protocol is designed for a full mesh of validators:

1. Push. Transactions from local clients are batched for a few milliseconds and sent to
   all connected peers. Larger batches would save messages, but an accepted transaction
   would exist on only one machine for longer.
2. No echo. A transaction from a peer is not relayed immediately, because that peer
   pushes it to everyone. It is forwarded at once only to nodes that have no connection
   to that peer (`relay_targets_by_origin`).
3. Repair. Transactions are sent to peers that may have missed them, at a limited rate
   per peer. There are three cases:
   - A transaction from a peer is still pending after `delay_before_relaying_ms`. It is
     relayed to the peers that are not known to have it. Relaying stops while the pool
     exceeds `max_pool_size_for_relay`, because load then explains the delay.
   - A peer has just connected. It gets the oldest pending transactions.
   - A peer is at the same height, but its pool stays much smaller. It gets the recent
     transactions again, because it may have refused them while it was behind.
4. Request. A proposal lists transactions by hash. Missing ones are requested from the
   proposer, then from other peers (`TransactionFetcher`).

A node does not request a transaction that its pool refused or dropped. Instead, the
node that accepted the transaction from a client resends it periodically
(`rebroadcast_transactions`). That node may be a non-validator, which cannot put the
transaction into a block itself.

This module does no I/O. The driver passes in events and the time, and sends the
returned messages.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from chandlery.node.gossip.messages import (
    MAX_BATCH_BYTES,
    MAX_BATCH_TRANSACTIONS,
    MAX_TRANSACTION_BYTES,
    GetTransactions,
    Status,
    TransactionBatch,
    Transactions,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_REQUEST_HASHES = MAX_BATCH_TRANSACTIONS
"""Maximum number of hashes in one GetTransactions request."""

MAX_CONCURRENT_FETCHES = 16
"""Maximum number of blocks whose missing transactions are requested concurrently."""

MAX_TXS_AWAITING_RELAY = 32_768
"""Maximum length of the queue of peers' transactions that are waiting to be relayed.
When the queue is full, the oldest entries are dropped.
"""

MAX_PEER_BACKLOG_TRANSACTIONS = 4_096
"""Maximum number of transactions queued for one peer that may have missed them."""

MAX_UNANSWERED_REQUESTS = 8
"""Maximum number of unanswered transaction requests that are remembered per block. A
late response to a remembered request is still accepted.
"""

TXS_BETWEEN_BATCH_SIZE_CHECKS = 16
"""Number of transactions between two checks of the byte limit
(`max_bytes_per_backlog_batch`) while missed transactions are resent to a peer.
"""


@dataclass(frozen=True, slots=True)
class GossipLimits:
    """The timeouts, rate limits and memory limits of gossip."""

    max_batch_delay_ms: int = 3
    """Maximum time for which a transaction from this node's own clients is held back,
    so that it can be sent to peers in a batch with others.
    """
    txs_per_full_batch: int = 256
    """Batch size for transactions from this node's own clients. A full batch is sent to
    the peers immediately.
    """
    delay_before_relaying_ms: int = 2_000
    """Time after which a transaction received from a peer is relayed to other peers, if
    it is still pending.
    """
    max_pool_size_for_relay: int = 2_048
    """Pool size above which this node stops relaying its peers' transactions.

    Relaying helps when a transaction is stuck because some validator never received it.
    A pool this large means that transactions are waiting because of load instead.
    """
    backlog_send_interval_ms: int = 250
    max_txs_per_backlog_batch: int = 256
    """Maximum number of missed transactions that are sent to one peer per
    `backlog_send_interval_ms`.
    """
    max_bytes_per_backlog_batch: int = 1_000_000
    """Maximum total size of the missed transactions that are sent to one peer per
    `backlog_send_interval_ms`. The limit may be exceeded by up to
    TXS_BETWEEN_BATCH_SIZE_CHECKS transactions.
    """
    delay_before_resending_ms: int = 5_000
    """Delay before recent transactions are resent to a peer that seems to have lost
    them. Throughout the delay, the peer's pool must stay less than half the size of
    this node's pool.
    """
    seen_cache_max_entries: int = 32_768
    seen_cache_max_bytes: int = 16_000_000
    """`seen_cache_max_entries` and `seen_cache_max_bytes` limit the cache of recently
    seen transactions (`SeenTransactionCache`), by count and by total size. The cache
    has two generations, and the limits apply to each.
    """
    request_timeout_ms: int = 300
    """Timeout of a transaction request, after which another peer is asked."""


class SeenTransactionCache:
    """A cache of recent transactions that records which peers have each of them, as a
    bit mask with one bit per peer.

    The keys are the raw transactions rather than their hashes. This detects duplicates
    without computing a Keccak hash, and costs no extra memory while the pool holds the
    same bytes objects. To bound memory, the cache has two generations: when the newer
    one is full, the older one is dropped.
    """

    def __init__(self, count: int, max_bytes: int) -> None:
        self._max_entries_per_generation = count
        self._max_bytes_per_generation = max_bytes
        self._young_generation: dict[bytes, int] = {}
        self._old_generation: dict[bytes, int] = {}
        self._young_generation_bytes = 0

    def __len__(self) -> int:
        return len(self._young_generation) + len(self._old_generation)

    def mask_of_peers_with_tx(self, raw: bytes) -> int:
        """Return the bit mask of the peers that are known to have this transaction, or
        0 if there are none.
        """
        return self._young_generation.get(raw) or self._old_generation.get(raw, 0)

    def mark_seen(self, raws: Iterable[bytes], bits: int) -> None:
        """Record that the peers in the bit mask `bits` have these transactions."""
        for raw in raws:
            if raw in self._young_generation:
                self._young_generation[raw] |= bits
            elif raw in self._old_generation:
                self._old_generation[raw] |= bits
            else:
                self._insert(raw, bits)

    def filter_unseen(self, raws: Iterable[bytes], bits: int) -> list[bytes]:
        """Return the transactions that are not in the cache. For those that are, record
        that the peers in the bit mask `bits` have them.
        """
        unknown = []
        for raw in raws:
            if raw in self._young_generation:
                self._young_generation[raw] |= bits
            elif raw in self._old_generation:
                self._old_generation[raw] |= bits
            else:
                unknown.append(raw)
        return unknown

    def forget(self, raw: bytes) -> None:
        """Forget a transaction, so that it counts as new if it arrives again."""
        self._old_generation.pop(raw, None)
        if self._young_generation.pop(raw, None) is not None:
            self._young_generation_bytes -= len(raw)

    def mark_unseen_by_peers(self, raws: Iterable[bytes], bits: int) -> None:
        """Record that the peers in the bit mask `bits` lack these transactions."""
        for raw in raws:
            generation = (
                self._young_generation
                if raw in self._young_generation
                else self._old_generation
            )
            if generation.get(raw, 0) & bits:
                generation[raw] &= ~bits

    def _insert(self, raw: bytes, bits: int) -> None:
        is_full = len(self._young_generation) >= self._max_entries_per_generation
        if (
            is_full
            or self._young_generation_bytes + len(raw) > self._max_bytes_per_generation
        ):
            self._old_generation = self._young_generation
            self._young_generation = {}
            self._young_generation_bytes = 0
        self._young_generation[raw] = bits
        self._young_generation_bytes += len(raw)


GossipMessage: TypeAlias = TransactionBatch | GetTransactions | Transactions


class PoolView(Protocol):
    """The part of the transaction pool that gossip reads."""

    def __len__(self) -> int: ...

    def get_many(self, hashes: Sequence[Hash32]) -> list[bytes | None]:
        """Return the raw transaction for each hash, or None where it is not pending."""
        ...

    def oldest(self, count: int) -> list[tuple[Hash32, bytes]]:
        """Return up to `count` transactions in the order of their admission."""
        ...

    def recent(self, count: int, at_ms: int) -> list[Hash32]:
        """Return the hashes of up to `count` transactions that recently entered the
        pool, oldest first.
        """
        ...


@dataclass(frozen=True, slots=True)
class OutgoingMessage:
    """A message to send to `peer`, or to all connected peers if `peer` is None."""

    peer: Address | None
    message: GossipMessage


@dataclass(slots=True)
class _PeerGossipState:
    bit_in_peer_mask: int
    backlog: deque[Hash32] = field(
        default_factory=lambda: deque(maxlen=MAX_PEER_BACKLOG_TRANSACTIONS)
    )
    should_resend_backlog: bool = False
    """Whether to send the transactions in `backlog` even if the peer is believed to
    have them already.
    """
    seems_to_lack_txs_since_ms: int | None = None


class TransactionGossip:
    """Decides which pending transactions this node sends to which peers, and when. The
    module's docstring describes the protocol.
    """

    def __init__(self, pool: PoolView, limits: GossipLimits | None = None) -> None:
        self._pool = pool
        self._limits = limits or GossipLimits()
        self._seen_transactions = SeenTransactionCache(
            self._limits.seen_cache_max_entries, self._limits.seen_cache_max_bytes
        )
        self._peers: dict[Address, _PeerGossipState] = {}
        # Transactions from this node's own clients that have not been sent to peers
        # yet. They are all in the pool, so the pool's limits also bound this list.
        self._unsent_local_txs: list[bytes] = []
        self._local_batch_started_at_ms = 0
        self._relay_queue: deque[tuple[int, list[Hash32]]] = deque()
        self.pending_relay_count = 0
        """The number of transactions received from peers that are queued to be relayed
        to other peers.
        """
        self._next_backlog_send_at_ms = 0
        self.relay_targets_by_origin: Mapping[Address, Sequence[Address]] = {}
        """Relay routes for transactions. Each key is a peer, and its value lists the
        peers that depend on this node for that peer's transactions.
        """

    def on_connected(self, peer: Address, at_ms: int) -> None:
        """Register a new peer and queue the oldest pending transactions for it."""
        self.on_disconnected(peer)
        bit = 1
        used_bits = self._all_peers_mask()
        while used_bits & bit:
            bit <<= 1
        entry = _PeerGossipState(bit)
        # The `SeenTransactionCache` cache has one bit per peer to record who has each
        # transaction. The new peer may inherit its bit from a disconnected peer, so
        # clear that bit. Clear it only for pending transactions, because scanning the
        # whole cache would delay block production.
        pending_txs = self._pool.oldest(len(self._pool))
        self._seen_transactions.mark_unseen_by_peers(
            [raw for _, raw in pending_txs], bit
        )
        entry.backlog.extend(h for h, _ in pending_txs[:MAX_PEER_BACKLOG_TRANSACTIONS])
        self._peers[peer] = entry
        self._next_backlog_send_at_ms = min(self._next_backlog_send_at_ms, at_ms)

    def on_disconnected(self, peer: Address) -> None:
        """Forget a disconnected peer. Its bit in the masks of seen transactions can
        then be reused.
        """
        self._peers.pop(peer, None)

    def filter_unseen_transactions(
        self, peer: Address, transactions: Sequence[bytes]
    ) -> list[bytes]:
        """Return those of a peer's transactions that this node has not seen."""
        return self._seen_transactions.filter_unseen(transactions, self._peer_bit(peer))

    def on_transactions_admitted(
        self,
        transactions: Iterable[tuple[Hash32, bytes]],
        origin: Address | None,
        at_ms: int,
    ) -> None:
        """Schedule newly admitted transactions for gossip. `origin` is the peer that
        sent them, or None for a local client.
        """
        admitted = list(transactions)
        if not admitted:
            return
        raw_txs = [raw for _, raw in admitted]
        if origin is None:
            if not self._unsent_local_txs:
                self._local_batch_started_at_ms = at_ms
            self._unsent_local_txs += raw_txs
            return
        self._seen_transactions.mark_seen(raw_txs, self._peer_bit(origin))
        for peer in self.relay_targets_by_origin.get(origin, ()):
            if peer in self._peers:
                self._peers[peer].backlog.extend(tx_hash for tx_hash, _ in admitted)
        due_ms = at_ms + self._limits.delay_before_relaying_ms
        self._relay_queue.append((due_ms, [tx_hash for tx_hash, _ in admitted]))
        self.pending_relay_count += len(admitted)
        while self.pending_relay_count > MAX_TXS_AWAITING_RELAY:
            self.pending_relay_count -= len(self._relay_queue.popleft()[1])

    def on_status(self, peer: Address, theirs: Status, height: int, at_ms: int) -> bool:
        """Handle a peer's status message. Return whether transactions were queued for
        that peer.

        Recent transactions are queued again if the peer seems to have lost them. Two
        conditions must hold for `delay_before_resending_ms`: the peer is within one
        block of this node's `height`, and the peer's pool is less than half the size of
        this node's pool.
        """
        entry = self._peers.get(peer)
        if entry is None:
            return False
        is_near_head = abs(theirs.height - height) <= 1
        if not is_near_head or theirs.pool_size * 2 >= len(self._pool):
            entry.seems_to_lack_txs_since_ms = None
        elif entry.seems_to_lack_txs_since_ms is None:
            entry.seems_to_lack_txs_since_ms = at_ms
        elif (
            at_ms - entry.seems_to_lack_txs_since_ms
            >= self._limits.delay_before_resending_ms
        ):
            entry.seems_to_lack_txs_since_ms = at_ms
            entry.should_resend_backlog = True
            entry.backlog.clear()
            entry.backlog.extend(
                self._pool.recent(MAX_PEER_BACKLOG_TRANSACTIONS, at_ms)
            )
            return True
        return False

    def on_transaction_evicted(self, raw: bytes) -> None:
        """Forget a transaction that the pool has dropped, so that it is not ignored as
        a duplicate if a peer sends it again.
        """
        self._seen_transactions.forget(raw)
        if raw in self._unsent_local_txs:
            self._unsent_local_txs.remove(raw)

    def rebroadcast_transactions(self, hashes: Iterable[Hash32]) -> None:
        """Queue transactions for all peers, including those that received them before.
        Do nothing while the pool exceeds `max_pool_size_for_relay`.
        """
        if len(self._pool) > self._limits.max_pool_size_for_relay or not (
            overdue := list(hashes)
        ):
            return
        for entry in self._peers.values():
            entry.should_resend_backlog = True
            entry.backlog.extend(overdue)

    def flush_local_txs_on_next_tick(self) -> None:
        """Make the next `tick` send the current batch of local clients' transactions,
        even if the batch is not full.

        The node calls this method just before a block is proposed.
        """
        self._local_batch_started_at_ms = -self._limits.max_batch_delay_ms

    def next_tick_at_ms(self) -> int | None:
        """Return when `tick` must be called next, or None if nothing is scheduled."""
        deadlines = []
        if self._unsent_local_txs:
            is_full = len(self._unsent_local_txs) >= self._limits.txs_per_full_batch
            wait_ms = 0 if is_full else self._limits.max_batch_delay_ms
            deadlines.append(self._local_batch_started_at_ms + wait_ms)
        if self._relay_queue and self._peers:
            deadlines.append(
                max(self._relay_queue[0][0], self._next_backlog_send_at_ms)
            )
        if any([entry.backlog for entry in self._peers.values()]):
            deadlines.append(self._next_backlog_send_at_ms)
        return min(deadlines, default=None)

    def tick(self, at_ms: int) -> list[OutgoingMessage]:
        """Return the messages that are due."""
        outgoing = self._flush_local_batch(at_ms)
        if at_ms >= self._next_backlog_send_at_ms and self._peers:
            self._queue_due_txs_for_peers(at_ms)
            outgoing += self._build_backlog_messages(at_ms)
        return outgoing

    def serve_transaction_request(
        self, request: GetTransactions, others: Mapping[Hash32, bytes]
    ) -> Transactions:
        """Answer a peer's request for transactions by hash.

        Each hash is looked up in the pool, and then in `others`, which holds the
        transactions of proposed blocks.
        """
        hashes = request.hashes[:MAX_BATCH_TRANSACTIONS]
        raw_txs: list[bytes] = []
        size = 0
        for tx_hash, raw in zip(hashes, self._pool.get_many(hashes), strict=True):
            raw = raw if raw is not None else others.get(tx_hash)
            # A block may hold a transaction that is too large for this response. The
            # peer would penalize this node for it, so it must fetch the whole block.
            if raw is None or len(raw) > MAX_TRANSACTION_BYTES:
                continue
            size += len(raw)
            if size > MAX_BATCH_BYTES and raw_txs:
                break
            raw_txs.append(raw)
        return Transactions(request.request_id, tuple(raw_txs))

    def _flush_local_batch(self, at_ms: int) -> list[OutgoingMessage]:
        raw_txs = self._unsent_local_txs
        if not raw_txs:
            return []
        is_flush_due = (
            at_ms - self._local_batch_started_at_ms >= self._limits.max_batch_delay_ms
        )
        if not is_flush_due and len(raw_txs) < self._limits.txs_per_full_batch:
            return []
        self._unsent_local_txs = []
        self._seen_transactions.mark_seen(raw_txs, self._all_peers_mask())
        if not self._peers:
            return []
        return [
            OutgoingMessage(None, TransactionBatch(batch))
            for batch in _split_into_batches(raw_txs)
        ]

    def _queue_due_txs_for_peers(self, at_ms: int) -> None:
        """Take the transactions whose relay delay has expired, and queue each one for
        the peers that are not known to have it.
        """
        if len(self._pool) > self._limits.max_pool_size_for_relay:
            self._next_backlog_send_at_ms = (
                at_ms + self._limits.backlog_send_interval_ms
            )
            return
        all_peer_bits = self._all_peers_mask()
        while self._relay_queue:
            due_ms, hashes = self._relay_queue[0]
            raw_txs = self._pool.get_many(hashes)
            # Stop at the first batch that is not due yet. As an exception, discard a
            # batch early if all its transactions have left the pool. That saves a timer
            # wakeup later.
            if due_ms > at_ms and any(raw_txs):
                return
            self._relay_queue.popleft()
            self.pending_relay_count -= len(hashes)
            for tx_hash, raw in zip(hashes, raw_txs, strict=True):
                mask = (
                    all_peer_bits
                    if raw is None
                    else self._seen_transactions.mask_of_peers_with_tx(raw)
                )
                if mask & all_peer_bits == all_peer_bits:
                    continue
                for entry in self._peers.values():
                    if not mask & entry.bit_in_peer_mask:
                        entry.backlog.append(tx_hash)

    def _build_backlog_messages(self, at_ms: int) -> list[OutgoingMessage]:
        outgoing = []
        for peer, entry in self._peers.items():
            raw_txs = self._next_backlog_batch(entry)
            self._seen_transactions.mark_seen(raw_txs, entry.bit_in_peer_mask)
            outgoing += [
                OutgoingMessage(peer, TransactionBatch(batch))
                for batch in _split_into_batches(raw_txs)
            ]
        if outgoing:
            self._next_backlog_send_at_ms = (
                at_ms + self._limits.backlog_send_interval_ms
            )
        return outgoing

    def _next_backlog_batch(self, entry: _PeerGossipState) -> list[bytes]:
        """Take the next transactions to send from a peer's queue, oldest first.

        Transactions that have left the pool are skipped. So are those that the peer
        already has, unless `entry.should_resend_backlog` is set.
        """
        batch: list[bytes] = []
        size = 0
        backlog = entry.backlog
        while backlog and size < self._limits.max_bytes_per_backlog_batch:
            capacity_left = min(
                len(backlog), self._limits.max_txs_per_backlog_batch - len(batch)
            )
            if not capacity_left:
                break
            hashes = [
                backlog.popleft()
                for _ in range(min(capacity_left, TXS_BETWEEN_BATCH_SIZE_CHECKS))
            ]
            for raw in self._pool.get_many(hashes):
                if raw is None:
                    continue
                if (
                    entry.should_resend_backlog
                    or not self._seen_transactions.mask_of_peers_with_tx(raw)
                    & entry.bit_in_peer_mask
                ):
                    batch.append(raw)
                    size += len(raw)
        if not backlog:
            entry.should_resend_backlog = False
        return batch

    def _peer_bit(self, peer: Address) -> int:
        entry = self._peers.get(peer)
        return entry.bit_in_peer_mask if entry is not None else 0

    def _all_peers_mask(self) -> int:
        return sum(entry.bit_in_peer_mask for entry in self._peers.values())


def _split_into_batches(raw_txs: Sequence[bytes]) -> list[tuple[bytes, ...]]:
    """Split transactions into messages within MAX_BATCH_TRANSACTIONS and
    MAX_BATCH_BYTES.
    """
    if not raw_txs:
        return []
    if (
        len(raw_txs) <= MAX_BATCH_TRANSACTIONS
        and sum(map(len, raw_txs)) <= MAX_BATCH_BYTES
    ):
        return [tuple(raw_txs)]
    batches: list[list[bytes]] = [[]]
    size = 0
    for raw in raw_txs:
        size += len(raw)
        if batches[-1] and (
            len(batches[-1]) >= MAX_BATCH_TRANSACTIONS or size > MAX_BATCH_BYTES
        ):
            batches.append([])
            size = len(raw)
        batches[-1].append(raw)
    return [tuple(batch) for batch in batches]


@dataclass(slots=True)
class _PendingFetch:
    missing_tx_hashes: dict[Hash32, None]
    asked_peer: Address
    peers_by_request_id: dict[int, Address] = field(default_factory=dict)
    """Maps the id of each unanswered request to the peer that was asked. Timed-out
    requests are kept too, because a distant peer may still answer.
    """
    response_deadline_ms: int = 0
    tried_peers: list[Address] = field(default_factory=list)


class TransactionFetcher:
    """A state machine that fetches the missing transactions of proposed blocks.

    The proposer is asked first, then the other peers in turn, with one request at a
    time per block. After a response with the first missing transaction, the same peer
    is asked for the rest. Each peer that does not answer delays the fetch by one
    timeout. Unexpected responses are ignored.

    The caller computes the hashes of received transactions. It also calls
    `on_transactions_available` when transactions arrive in any other way.
    """

    def __init__(self, limits: GossipLimits | None = None) -> None:
        self._limits = limits or GossipLimits()
        self._fetches_by_block_hash: dict[Hash32, _PendingFetch] = {}
        self._last_request_id = 0

    def __len__(self) -> int:
        return len(self._fetches_by_block_hash)

    def start_fetch(
        self, block: Hash32, missing: Iterable[Hash32], proposer: Address, at_ms: int
    ) -> list[OutgoingMessage]:
        """Request a block's missing transactions. If MAX_CONCURRENT_FETCHES blocks are
        being fetched already, the oldest is abandoned.
        """
        if block in self._fetches_by_block_hash:
            return []
        if len(self._fetches_by_block_hash) >= MAX_CONCURRENT_FETCHES:
            del self._fetches_by_block_hash[next(iter(self._fetches_by_block_hash))]
        fetch = _PendingFetch(dict.fromkeys(missing), proposer)
        if not fetch.missing_tx_hashes:
            return []
        self._fetches_by_block_hash[block] = fetch
        return [self._send_request(fetch, proposer, at_ms)]

    def is_response_expected(self, peer: Address, request_id: int) -> bool:
        """Return whether a request with this id to this peer is unanswered."""
        return self._find_fetch_by_request(peer, request_id) is not None

    def on_response(
        self,
        peer: Address,
        request_id: int,
        held: Sequence[Hash32],
        at_ms: int,
        peers: Sequence[Address],
    ) -> tuple[list[Hash32], list[OutgoingMessage]]:
        """Handle a peer's response; `held` lists the hashes of the transactions in it.

        Return the hashes of the blocks that now have all their transactions, and any
        further requests to send.
        """
        fetch = self._find_fetch_by_request(peer, request_id)
        if fetch is None:
            return [], []
        # A response that was cut at its size limit holds the first missing transaction.
        # Without this condition, a Byzantine proposer could list hashes so that this
        # node repeats a large request until it exceeds an honest peer's rate limit.
        made_progress = next(iter(fetch.missing_tx_hashes), None) in held
        del fetch.peers_by_request_id[request_id]
        ready_blocks = self.on_transactions_available(held)
        if not fetch.missing_tx_hashes:
            return ready_blocks, []
        if made_progress:
            return ready_blocks, [self._send_request(fetch, peer, at_ms)]
        if all(other in fetch.tried_peers for other in peers):
            # Every peer has been asked, and none has the transactions. Retry only after
            # the timeout, so that empty responses cannot cause a busy loop.
            fetch.response_deadline_ms = at_ms + self._limits.request_timeout_ms
            return ready_blocks, []
        return ready_blocks, [
            self._send_request(fetch, self._next_peer_to_ask(fetch, peers), at_ms)
        ]

    def on_transactions_available(self, hashes: Iterable[Hash32]) -> list[Hash32]:
        """Record that the transactions with these hashes are now available locally.
        Return the hashes of the blocks that no longer miss any transaction.
        """
        for tx_hash in hashes:
            for fetch in self._fetches_by_block_hash.values():
                fetch.missing_tx_hashes.pop(tx_hash, None)
        ready_blocks = [
            block
            for block, fetch in self._fetches_by_block_hash.items()
            if not fetch.missing_tx_hashes
        ]
        for block in ready_blocks:
            del self._fetches_by_block_hash[block]
        return ready_blocks

    def cancel_fetch(self, block: Hash32) -> None:
        """Stop fetching a block's transactions."""
        self._fetches_by_block_hash.pop(block, None)

    def cancel_all_fetches(self) -> None:
        """Stop fetching transactions for all blocks, because consensus has moved to a
        new height.
        """
        self._fetches_by_block_hash.clear()

    def next_tick_at_ms(self) -> int | None:
        """Return when the earliest request times out, or None."""
        return min(
            (
                fetch.response_deadline_ms
                for fetch in self._fetches_by_block_hash.values()
            ),
            default=None,
        )

    def tick(self, at_ms: int, peers: Sequence[Address]) -> list[OutgoingMessage]:
        """Ask the next peer for each request that has timed out."""
        outgoing = []
        for fetch in self._fetches_by_block_hash.values():
            if at_ms >= fetch.response_deadline_ms:
                outgoing.append(
                    self._send_request(
                        fetch, self._next_peer_to_ask(fetch, peers), at_ms
                    )
                )
        return outgoing

    def _send_request(
        self, fetch: _PendingFetch, peer: Address, at_ms: int
    ) -> OutgoingMessage:
        self._last_request_id += 1
        fetch.peers_by_request_id[self._last_request_id] = fetch.asked_peer = peer
        if len(fetch.peers_by_request_id) > MAX_UNANSWERED_REQUESTS:
            del fetch.peers_by_request_id[next(iter(fetch.peers_by_request_id))]
        fetch.response_deadline_ms = at_ms + self._limits.request_timeout_ms
        if peer not in fetch.tried_peers:
            fetch.tried_peers.append(peer)
        hashes = tuple(fetch.missing_tx_hashes)[:MAX_REQUEST_HASHES]
        return OutgoingMessage(peer, GetTransactions(self._last_request_id, hashes))

    def _next_peer_to_ask(
        self, fetch: _PendingFetch, peers: Sequence[Address]
    ) -> Address:
        """Return the first connected peer that has not been asked for this block's
        transactions yet. If all have been asked, start again from the beginning.
        """
        untried_peers = [peer for peer in peers if peer not in fetch.tried_peers]
        if untried_peers:
            return untried_peers[0]
        fetch.tried_peers.clear()
        others = [peer for peer in peers if peer != fetch.asked_peer]
        return others[0] if others else fetch.asked_peer

    def _find_fetch_by_request(
        self, peer: Address, request_id: int
    ) -> _PendingFetch | None:
        for fetch in self._fetches_by_block_hash.values():
            if fetch.peers_by_request_id.get(request_id) == peer:
                return fetch
        return None
