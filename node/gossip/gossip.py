"""Distributes transactions to every validator, with about one copy per peer. Pure.

The scheme, made for a full mesh of validators:

1. Push. A transaction admitted from a client goes to all connected peers in one batch,
   a few milliseconds after the first of the batch or when the batch is full.
2. No echo. What came from a peer is not relayed at once: its origin pushes to everyone.
   Only peers that have no link with it (`routes`) are sent it from here.
3. Repair, slow and bounded. What came from a peer and still waits in the pool after
   `relay_after_ms` (the mesh is not full, the origin is not connected to all, or the
   network stands still) is sent to those peers that neither sent it nor got it from
   here. A peer that connects is sent the oldest of the pool in the same way. A peer
   whose Status has long shown a much smaller pool at our height is sent it once more:
   it may have refused them while it was behind. At most `repair_count` transactions and
   about `repair_bytes` per peer and `repair_interval_ms`; and while more than
   `busy_count` wait here, what others sent is not relayed at all: it waits because of
   the load, not because it was lost, and an overloaded network must not load itself.
4. Request. A proposal names transactions by hash; what is missing is asked of the
   proposer, then of others (`Fetcher`).

A transaction that a pool refused or evicted is not requested again. The node that
accepted it keeps it, and offers it once more if it waits for long (`send_again`): a
follower cannot propose it. The driver calls this module with events and `at_ms`, and
sends the messages that it returns.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from chandlery.node.gossip.messages import (
    MAX_BATCH_BYTES,
    MAX_BATCH_TRANSACTIONS,
    GetTransactions,
    Status,
    TransactionBatch,
    Transactions,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_REQUEST_HASHES = MAX_BATCH_TRANSACTIONS
"""Hashes in one GetTransactions."""

MAX_WANTS = 16
"""Blocks whose missing transactions are asked for at a time."""

MAX_RELAY_PENDING = 32_768
"""Transactions of others that wait to be relayed; the oldest are given up first."""

MAX_BACKLOG = 4_096
"""Transactions that wait to be sent to one peer by repair."""

MAX_LATE = 8
"""Requests of a block whose answers still count after another peer was asked."""

REPAIR_STEP = 16
"""Transactions that repair takes from the backlog between two looks at its limits."""


@dataclass(frozen=True, slots=True)
class GossipLimits:
    """Timing and memory of gossip."""

    flush_ms: int = 3
    """A local transaction waits at most this long for others in its batch."""
    flush_count: int = 256
    """A batch of this size is sent at once."""
    relay_after_ms: int = 2_000
    """What came from a peer and still waits is offered to others after this time."""
    busy_count: int = 2_048
    """While more wait in the pool, nothing of others is relayed."""
    repair_interval_ms: int = 250
    repair_count: int = 256
    """Transactions sent to one peer per interval by repair."""
    repair_bytes: int = 1_000_000
    """And no more than this, give or take REPAIR_STEP transactions."""
    refill_after_ms: int = 5_000
    """A peer whose pool has been much smaller for this long is sent ours again."""
    seen_count: int = 32_768
    seen_bytes: int = 16_000_000
    """Size of one of the two generations of remembered transactions."""
    request_timeout_ms: int = 300
    """After this time, another peer is asked."""


class Seen:
    """Which peers have which of the remembered transactions.

    Keys are the raw bytes: the pool holds the same objects, a lookup takes a tenth
    of a microsecond, and duplicates are detected without hashing. Memory is bounded
    by two generations: when the newer one is full, the older one is dropped.
    """

    def __init__(self, count: int, max_bytes: int) -> None:
        self._count = count
        self._max_bytes = max_bytes
        self._young: dict[bytes, int] = {}
        self._old: dict[bytes, int] = {}
        self._young_bytes = 0

    def __len__(self) -> int:
        return len(self._young) + len(self._old)

    def mask(self, raw: bytes) -> int:
        """The peers known to have it; 0 if there are none or it is not remembered."""
        return self._young.get(raw) or self._old.get(raw, 0)

    def mark(self, raws: Iterable[bytes], bits: int) -> None:
        """Record that these peers have the transactions."""
        for raw in raws:
            if raw in self._young:
                self._young[raw] |= bits
            elif raw in self._old:
                self._old[raw] |= bits
            else:
                self._insert(raw, bits)

    def screen(self, raws: Iterable[bytes], bits: int) -> list[bytes]:
        """Return the transactions that are not remembered; for the others, record these
        peers."""
        unknown = []
        for raw in raws:
            if raw in self._young:
                self._young[raw] |= bits
            elif raw in self._old:
                self._old[raw] |= bits
            else:
                unknown.append(raw)
        return unknown

    def forget(self, raw: bytes) -> None:
        """The transaction is new if it comes again."""
        self._old.pop(raw, None)
        if self._young.pop(raw, None) is not None:
            self._young_bytes -= len(raw)

    def clear(self, raws: Iterable[bytes], bits: int) -> None:
        """These peers do not have the transactions."""
        for raw in raws:
            generation = self._young if raw in self._young else self._old
            if generation.get(raw, 0) & bits:
                generation[raw] &= ~bits

    def _insert(self, raw: bytes, bits: int) -> None:
        full = len(self._young) >= self._count
        if full or self._young_bytes + len(raw) > self._max_bytes:
            self._old = self._young
            self._young = {}
            self._young_bytes = 0
        self._young[raw] = bits
        self._young_bytes += len(raw)


GossipMessage: TypeAlias = TransactionBatch | GetTransactions | Transactions


class PoolView(Protocol):
    """The part of the transaction pool that gossip reads."""

    def __len__(self) -> int: ...

    def get_many(self, hashes: Sequence[Hash32]) -> list[bytes | None]:
        """Raw bytes by hash, None where the pool has none; in order."""
        ...

    def oldest(self, count: int) -> list[tuple[Hash32, bytes]]:
        """Up to `count` transactions in the order of their admission."""
        ...

    def recent(self, count: int, at_ms: int) -> list[Hash32]:
        """Return up to `count` recently admitted transactions, oldest first."""
        ...


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A message to send; `peer` is None for every connected peer."""

    peer: Address | None
    message: GossipMessage


@dataclass(slots=True)
class _Peer:
    bit: int
    backlog: deque[Hash32] = field(default_factory=lambda: deque(maxlen=MAX_BACKLOG))
    resend: bool = False
    """Send the backlog even where the peer is believed to have it."""
    lacking_since_ms: int | None = None


class Gossip:
    """The gossip state of one node; see the module's docstring."""

    def __init__(self, pool: PoolView, limits: GossipLimits | None = None) -> None:
        self._pool = pool
        self._limits = limits or GossipLimits()
        self._seen = Seen(self._limits.seen_count, self._limits.seen_bytes)
        self._peers: dict[Address, _Peer] = {}
        # From clients; bounded by the pool's limits, since only admitted ones are
        # added.
        self._fresh: list[bytes] = []
        self._fresh_since_ms = 0
        self._relay: deque[tuple[int, list[Hash32]]] = deque()
        self.relay_count = 0
        """Transactions of others that wait to be relayed."""
        self._repair_at_ms = 0
        self.routes: Mapping[Address, Sequence[Address]] = {}
        """Peers by the validator that they have no link with."""

    def on_connected(self, peer: Address, at_ms: int) -> None:
        """A new peer, which may lack pending transactions."""
        self.on_disconnected(peer)
        bit = 1
        used = self._all_bits()
        while used & bit:
            bit <<= 1
        entry = _Peer(bit)
        # What the bit's last owner had matters only while it waits. To go through all
        # that is remembered would hold up a block for each follower that comes.
        waiting = self._pool.oldest(len(self._pool))
        self._seen.clear([raw for _, raw in waiting], bit)
        entry.backlog.extend(h for h, _ in waiting[:MAX_BACKLOG])
        self._peers[peer] = entry
        self._repair_at_ms = min(self._repair_at_ms, at_ms)

    def on_disconnected(self, peer: Address) -> None:
        """A peer disconnected; another may get its bit."""
        self._peers.pop(peer, None)

    def screen(self, peer: Address, transactions: Sequence[bytes]) -> list[bytes]:
        """Filter a peer's transactions: returns those that are new here."""
        return self._seen.screen(transactions, self._bit_of(peer))

    def on_admitted(
        self,
        transactions: Iterable[tuple[Hash32, bytes]],
        origin: Address | None,
        at_ms: int,
    ) -> None:
        """The pool admitted transactions from a peer, or from a client here (None)."""
        admitted = list(transactions)
        if not admitted:
            return
        raws = [raw for _, raw in admitted]
        if origin is None:
            if not self._fresh:
                self._fresh_since_ms = at_ms
            self._fresh += raws
            return
        self._seen.mark(raws, self._bit_of(origin))
        for peer in self.routes.get(origin, ()):
            if peer in self._peers:
                self._peers[peer].backlog.extend(tx_hash for tx_hash, _ in admitted)
        due_ms = at_ms + self._limits.relay_after_ms
        self._relay.append((due_ms, [tx_hash for tx_hash, _ in admitted]))
        self.relay_count += len(admitted)
        while self.relay_count > MAX_RELAY_PENDING:
            self.relay_count -= len(self._relay.popleft()[1])

    def on_status(self, peer: Address, theirs: Status, height: int, at_ms: int) -> bool:
        """Compare pools: a peer at our height whose pool stays much smaller gets ours
        again.

        Returns whether there is more to send than before.
        """
        entry = self._peers.get(peer)
        if entry is None:
            return False
        near = abs(theirs.height - height) <= 1
        if not near or theirs.pool_size * 2 >= len(self._pool):
            entry.lacking_since_ms = None
        elif entry.lacking_since_ms is None:
            entry.lacking_since_ms = at_ms
        elif at_ms - entry.lacking_since_ms >= self._limits.refill_after_ms:
            entry.lacking_since_ms = at_ms
            entry.resend = True
            entry.backlog.clear()
            entry.backlog.extend(self._pool.recent(MAX_BACKLOG, at_ms))
            return True
        return False

    def on_evicted(self, raw: bytes) -> None:
        """Forget a transaction that the pool dropped, so that it can arrive again."""
        self._seen.forget(raw)
        if raw in self._fresh:
            self._fresh.remove(raw)

    def send_again(self, hashes: Iterable[Hash32]) -> None:
        """Repair these also for peers that were sent them, unless they wait because
        of the load."""
        if len(self._pool) > self._limits.busy_count or not (overdue := list(hashes)):
            return
        for entry in self._peers.values():
            entry.resend = True
            entry.backlog.extend(overdue)

    def hurry(self) -> None:
        """A block that names them is about to be proposed: send new transactions at the
        next `tick`."""
        self._fresh_since_ms = -self._limits.flush_ms

    def deadline_ms(self) -> int | None:
        """When `tick` must be called next; None: not before another event."""
        deadlines = []
        if self._fresh:
            full = len(self._fresh) >= self._limits.flush_count
            wait_ms = 0 if full else self._limits.flush_ms
            deadlines.append(self._fresh_since_ms + wait_ms)
        if self._relay and self._peers:
            deadlines.append(max(self._relay[0][0], self._repair_at_ms))
        if any([entry.backlog for entry in self._peers.values()]):
            deadlines.append(self._repair_at_ms)
        return min(deadlines, default=None)

    def tick(self, at_ms: int) -> list[Outgoing]:
        """The messages to send now."""
        outgoing = self._flush(at_ms)
        if at_ms >= self._repair_at_ms and self._peers:
            self._relay_due(at_ms)
            outgoing += self._repair(at_ms)
        return outgoing

    def answer(
        self, request: GetTransactions, others: Mapping[Hash32, bytes]
    ) -> Transactions:
        """The requested transactions that are in the pool or in `others` (bodies of
        proposed blocks)."""
        hashes = request.hashes[:MAX_BATCH_TRANSACTIONS]
        found: list[bytes] = []
        size = 0
        for tx_hash, raw in zip(hashes, self._pool.get_many(hashes), strict=True):
            raw = raw if raw is not None else others.get(tx_hash)
            if raw is None:
                continue
            size += len(raw)
            if size > MAX_BATCH_BYTES and found:
                break
            found.append(raw)
        return Transactions(request.request_id, tuple(found))

    def _flush(self, at_ms: int) -> list[Outgoing]:
        fresh = self._fresh
        if not fresh:
            return []
        ripe = at_ms - self._fresh_since_ms >= self._limits.flush_ms
        if not ripe and len(fresh) < self._limits.flush_count:
            return []
        self._fresh = []
        self._seen.mark(fresh, self._all_bits())
        if not self._peers:
            return []
        return [Outgoing(None, TransactionBatch(part)) for part in _batches(fresh)]

    def _relay_due(self, at_ms: int) -> None:
        """Queue peers' older transactions for those peers that lack them."""
        if len(self._pool) > self._limits.busy_count:
            self._repair_at_ms = at_ms + self._limits.repair_interval_ms
            return
        everyone = self._all_bits()
        while self._relay:
            due_ms, hashes = self._relay[0]
            raws = self._pool.get_many(hashes)
            # What has left the pool goes early: nobody need be woken for it.
            if due_ms > at_ms and any(raws):
                return
            self._relay.popleft()
            self.relay_count -= len(hashes)
            for tx_hash, raw in zip(hashes, raws, strict=True):
                mask = everyone if raw is None else self._seen.mask(raw)
                if mask & everyone == everyone:
                    continue
                for entry in self._peers.values():
                    if not mask & entry.bit:
                        entry.backlog.append(tx_hash)

    def _repair(self, at_ms: int) -> list[Outgoing]:
        outgoing = []
        for peer, entry in self._peers.items():
            raws = self._next_repairs(entry)
            self._seen.mark(raws, entry.bit)
            outgoing += [
                Outgoing(peer, TransactionBatch(part)) for part in _batches(raws)
            ]
        if outgoing:
            self._repair_at_ms = at_ms + self._limits.repair_interval_ms
        return outgoing

    def _next_repairs(self, entry: _Peer) -> list[bytes]:
        """The oldest queued transactions that are still pending and that the peer
        lacks."""
        chosen: list[bytes] = []
        size = 0
        backlog = entry.backlog
        while backlog and size < self._limits.repair_bytes:
            room = min(len(backlog), self._limits.repair_count - len(chosen))
            if not room:
                break
            hashes = [backlog.popleft() for _ in range(min(room, REPAIR_STEP))]
            for raw in self._pool.get_many(hashes):
                if raw is None:
                    continue
                if entry.resend or not self._seen.mask(raw) & entry.bit:
                    chosen.append(raw)
                    size += len(raw)
        if not backlog:
            entry.resend = False
        return chosen

    def _bit_of(self, peer: Address) -> int:
        entry = self._peers.get(peer)
        return entry.bit if entry is not None else 0

    def _all_bits(self) -> int:
        return sum(entry.bit for entry in self._peers.values())


def _batches(raws: Sequence[bytes]) -> list[tuple[bytes, ...]]:
    """Split into messages within MAX_BATCH_TRANSACTIONS and MAX_BATCH_BYTES."""
    if not raws:
        return []
    if len(raws) <= MAX_BATCH_TRANSACTIONS and sum(map(len, raws)) <= MAX_BATCH_BYTES:
        return [tuple(raws)]
    parts: list[list[bytes]] = [[]]
    size = 0
    for raw in raws:
        size += len(raw)
        if parts[-1] and (
            len(parts[-1]) >= MAX_BATCH_TRANSACTIONS or size > MAX_BATCH_BYTES
        ):
            parts.append([])
            size = len(raw)
        parts[-1].append(raw)
    return [tuple(part) for part in parts]


@dataclass(slots=True)
class _Want:
    missing: dict[Hash32, None]
    asked: Address
    requests: dict[int, Address] = field(default_factory=dict)
    """Those without an answer, by number: one may come late, from far away."""
    deadline_ms: int = 0
    tried: list[Address] = field(default_factory=list)


class Fetcher:
    """Fetches the transactions of proposed blocks that are missing here. Pure.

    The proposer is asked first, then the other peers in turn, one request at a time per
    block; after a partial answer, the same peer is asked for the rest at once. If any
    connected peer has the transactions, they are found; a silent peer costs one
    timeout. Unexpected answers are ignored. The caller verifies hashes and reports
    transactions from any source.
    """

    def __init__(self, limits: GossipLimits | None = None) -> None:
        self._limits = limits or GossipLimits()
        self._wants: dict[Hash32, _Want] = {}
        self._request_id = 0

    def __len__(self) -> int:
        return len(self._wants)

    def want(
        self, block: Hash32, missing: Iterable[Hash32], proposer: Address, at_ms: int
    ) -> list[Outgoing]:
        """Request missing transactions of a block. With MAX_WANTS pending, the oldest
        is abandoned."""
        if block in self._wants:
            return []
        if len(self._wants) >= MAX_WANTS:
            del self._wants[next(iter(self._wants))]
        want = _Want(dict.fromkeys(missing), proposer)
        if not want.missing:
            return []
        self._wants[block] = want
        return [self._ask(want, proposer, at_ms)]

    def is_expected(self, peer: Address, request_id: int) -> bool:
        """True if this peer has a pending request with this number."""
        return self._find(peer, request_id) is not None

    def on_answer(
        self,
        peer: Address,
        request_id: int,
        held: Sequence[Hash32],
        at_ms: int,
        peers: Sequence[Address],
    ) -> tuple[list[Hash32], list[Outgoing]]:
        """An answer with these (verified) hashes arrived: (complete blocks,
        requests)."""
        want = self._find(peer, request_id)
        if want is None:
            return [], []
        progress = any(tx_hash in want.missing for tx_hash in held)
        del want.requests[request_id]
        complete = self.on_held(held)
        if not want.missing:
            return complete, []
        if progress:
            return complete, [self._ask(want, peer, at_ms)]
        if all(other in want.tried for other in peers):
            # No peer has it: `tick` starts again, so that empty answers cannot cause a
            # loop.
            want.deadline_ms = at_ms + self._limits.request_timeout_ms
            return complete, []
        return complete, [self._ask(want, self._next_peer(want, peers), at_ms)]

    def on_held(self, hashes: Iterable[Hash32]) -> list[Hash32]:
        """Transactions are now available, perhaps by gossip; returns blocks that are
        complete."""
        for tx_hash in hashes:
            for want in self._wants.values():
                want.missing.pop(tx_hash, None)
        complete = [block for block, want in self._wants.items() if not want.missing]
        for block in complete:
            del self._wants[block]
        return complete

    def forget(self, block: Hash32) -> None:
        """The block is no longer needed."""
        self._wants.pop(block, None)

    def clear(self) -> None:
        """No block is needed any more: a new height began."""
        self._wants.clear()

    def deadline_ms(self) -> int | None:
        """When `tick` will ask another peer."""
        return min((want.deadline_ms for want in self._wants.values()), default=None)

    def tick(self, at_ms: int, peers: Sequence[Address]) -> list[Outgoing]:
        """Ask the next peer where one did not answer."""
        outgoing = []
        for want in self._wants.values():
            if at_ms >= want.deadline_ms:
                outgoing.append(self._ask(want, self._next_peer(want, peers), at_ms))
        return outgoing

    def _ask(self, want: _Want, peer: Address, at_ms: int) -> Outgoing:
        self._request_id += 1
        want.requests[self._request_id] = want.asked = peer
        if len(want.requests) > MAX_LATE:
            del want.requests[next(iter(want.requests))]
        want.deadline_ms = at_ms + self._limits.request_timeout_ms
        if peer not in want.tried:
            want.tried.append(peer)
        hashes = tuple(want.missing)[:MAX_REQUEST_HASHES]
        return Outgoing(peer, GetTransactions(self._request_id, hashes))

    def _next_peer(self, want: _Want, peers: Sequence[Address]) -> Address:
        """The first connected peer not tried yet; if all were, start again."""
        fresh = [peer for peer in peers if peer not in want.tried]
        if fresh:
            return fresh[0]
        want.tried.clear()
        others = [peer for peer in peers if peer != want.asked]
        return others[0] if others else want.asked

    def _find(self, peer: Address, request_id: int) -> _Want | None:
        for want in self._wants.values():
            if want.requests.get(request_id) == peer:
                return want
        return None
