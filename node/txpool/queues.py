"""Per-sender transaction queues, and the rules for admission, ordering, eviction and
replacement.

Refusals use geth's wording.
"""

import heapq
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, TypeAlias

from chandlery.node.chain.block import LOWEST_BASE_FEE
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.primitives.types import Address, Hash32


class Entry(NamedTuple):
    """A pending transaction, with the sequence number and time of its admission."""

    info: TxInfo
    raw: bytes
    seq: int
    at_ms: int


class Refusal(StrEnum):
    """The reason why a transaction was not admitted. Client libraries match these
    texts.
    """

    ALREADY_KNOWN = "already known"
    NONCE_TOO_LOW = "nonce too low"
    UNDERPRICED = "transaction underpriced"
    REPLACEMENT_UNDERPRICED = "replacement transaction underpriced"
    INSUFFICIENT_FUNDS = "insufficient funds for gas * price + value"
    GAS_LIMIT = "exceeds block gas limit"
    GAS_CAP = "exceeds the gas that one transaction may use"
    OVERSIZED = "oversized data"
    POOL_FULL = "txpool is full"
    SENDER_LIMIT = "account limit exceeded"
    GAP_LIMIT = "too many transactions behind a missing nonce"
    QUARANTINED = "transaction was refused by the executor"


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of offering one transaction. It was admitted if `refusal` is None."""

    refusal: Refusal | None = None
    detail: str = ""
    replaced: Hash32 | None = None
    """The hash of the transaction with the same sender and nonce that was replaced."""

    @property
    def ok(self) -> bool:
        """Return whether the transaction was added to the pool."""
        return self.refusal is None

    @property
    def message(self) -> str:
        """Return the error for the sender: geth's wording, followed by the details."""
        if self.refusal is None:
            return ""
        return f"{self.refusal}: {self.detail}" if self.detail else str(self.refusal)


ADMITTED = Admission()


class DropReason(StrEnum):
    """The reason why an admitted transaction was removed without being included."""

    REPLACED = "replaced by another transaction with its nonce"
    NONCE_USED = "another transaction used its nonce"
    UNPAYABLE = "its sender can no longer pay for it"
    EVICTED = "evicted from a full pool"
    EXPIRED = "expired in the pool"
    QUARANTINED = "refused by the executor"
    INVALID = "it is no longer valid"
    REMOVED = "removed by a request to the development chain"


@dataclass(frozen=True, slots=True)
class Dropped:
    """A transaction that left the pool without being included."""

    hash: Hash32
    reason: DropReason
    detail: str = ""
    raw: bytes = field(default=b"", compare=False, repr=False)
    """The raw transaction, by which gossip recognises it."""

    @property
    def message(self) -> str:
        """Return the reason and its details, for the sender."""
        return f"{self.reason}: {self.detail}" if self.detail else str(self.reason)

    @classmethod
    def of(cls, entry: Entry, reason: DropReason, detail: str = "") -> "Dropped":
        """Describe the removal of a pool entry."""
        return cls(entry.info.hash, reason, detail, entry.raw)

    @classmethod
    def evicted(cls, entry: Entry) -> "Dropped":
        """Describe the eviction of an entry from a full pool."""
        return cls.of(entry, DropReason.EVICTED)


@dataclass(frozen=True, slots=True)
class AddResult:
    """The result of `TxPool.add`: one admission per entry, in order, and the
    transactions that were dropped.
    """

    admissions: list[Admission]
    dropped: list[Dropped]


@dataclass(frozen=True, slots=True)
class Selection:
    """Transactions for a block in execution order; both lists have the same length."""

    hashes: list[Hash32]
    raws: list[bytes]


@dataclass(frozen=True, slots=True)
class Content:
    """The pool's transactions by sender, in nonce order. `pending` holds the executable
    ones and `queued` those behind a nonce gap.
    """

    pending: dict[Address, list[Entry]]
    queued: dict[Address, list[Entry]]


def effective_tip(info: TxInfo, base_fee: int) -> int:
    """Return the proposer's tip in wei per gas; it is negative if the transaction does
    not cover the base fee.
    """
    return min(info.priority_fee, info.max_fee - base_fee)


MAX_QUARANTINED = 4_096
"""Maximum number of quarantined transactions; the oldest are released first."""

QUARANTINE_MS = 600_000
"""Time for which peers cannot offer a transaction that the executor failed on."""

EXPIRE_INTERVAL_MS = 5_000
"""Minimum interval between expiry checks, because each one scans the whole pool."""

MINIMUM_GAS = 21_000
"""The least gas that any transaction uses."""


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """The pool's limits, some of which come from the `[txpool]` settings."""

    transactions: int = 20_000
    bytes: int = 64_000_000
    per_sender: int = 2_048
    gapped_per_sender: int = 1_024
    gapped_share: float = 0.25
    """Maximum share of `transactions` that may be behind nonce gaps."""
    lifetime_ms: int = 3 * 3_600_000
    gapped_lifetime_ms: int = 600_000
    stuck_ms: int = 3_000
    """With a zero base fee, the age after which a transaction can be replaced at the
    same price.
    """
    price_bump_percent: int = 10
    min_priority_fee: int = 0
    """Minimum priority fee for admission, in wei per gas."""
    transaction_gas: int = 30_000_000
    """Maximum gas that a transaction may declare, normally the block gas limit."""
    transaction_bytes: int = 4_000_000
    """Maximum size of a transaction, normally that of a block body."""
    reserved_share: float = 1 / 8
    """Share of `transactions` and `bytes` that is reserved for transactions from peers.
    Half of it is also open to local senders with nothing pending, so that a flood from
    a few senders cannot keep new senders out.
    """
    evict_share: float = 1 / 256
    """Share of a full pool that one eviction search tries to free."""

    def room(self, is_local: bool, is_first: bool = False) -> tuple[int, int]:
        """Return the (transactions, bytes) available to local clients or to peers.
        `is_first` means that the sender has no other pending transaction.
        """
        reserved = self.reserved_share / 2 if is_first else self.reserved_share
        share = 1 - reserved if is_local else 1
        return int(self.transactions * share), int(self.bytes * share)

    @property
    def gapped(self) -> int:
        """Return the maximum number of transactions behind nonce gaps, over all
        senders.
        """
        return int(self.transactions * self.gapped_share)

    def never_included(
        self, info: TxInfo, size: int, base_fee: int
    ) -> Admission | None:
        """Return a refusal if no block could ever include the transaction, since it
        would block the sender's later ones.
        """
        if info.gas_limit > self.transaction_gas:
            detail = f"gas {info.gas_limit}, limit {self.transaction_gas}"
            return Admission(Refusal.GAS_LIMIT, detail)
        if size > self.transaction_bytes:
            detail = f"{size} bytes, limit {self.transaction_bytes}"
            return Admission(Refusal.OVERSIZED, detail)
        if info.priority_fee < self.min_priority_fee:
            detail = (
                f"priority fee {info.priority_fee}, minimum {self.min_priority_fee}"
            )
            return Admission(Refusal.UNDERPRICED, detail)
        lowest = min(LOWEST_BASE_FEE, base_fee)
        if info.max_fee < lowest:
            detail = f"max fee {info.max_fee}, the base fee stays at {lowest} or above"
            return Admission(Refusal.UNDERPRICED, detail)
        return None


class SenderQueue:
    """The pending transactions of one sender, by nonce.

    Nonces from `nonce` (the account's) up to `ready_end` have no gap and are executable
    in order. Transactions above wait for the missing nonce.
    """

    __slots__ = ("address", "balance", "cost", "nonce", "ready_end", "txs")

    def __init__(self, address: Address, nonce: int, balance: int) -> None:
        self.address = address
        self.nonce = nonce
        self.balance = balance
        self.ready_end = nonce
        self.cost = 0
        self.txs: dict[int, Entry] = {}

    @property
    def gapped(self) -> int:
        """Return the number of transactions behind a nonce gap."""
        return len(self.txs) - (self.ready_end - self.nonce)

    def put(self, entry: Entry) -> None:
        """Add an entry; its nonce must be free and not below the account's."""
        nonce = entry.info.nonce
        self.txs[nonce] = entry
        self.cost += entry.info.max_cost
        if nonce == self.ready_end:
            self._extend()

    def replace(self, entry: Entry) -> Entry:
        """Replace the entry that has the same nonce, and return the old entry."""
        old = self.txs[entry.info.nonce]
        self.txs[entry.info.nonce] = entry
        self.cost += entry.info.max_cost - old.info.max_cost
        return old

    def remove(self, nonce: int) -> Entry:
        """Remove and return an entry, which leaves a gap before any higher nonces."""
        entry = self.txs.pop(nonce)
        self.cost -= entry.info.max_cost
        if nonce < self.ready_end:
            self.ready_end = nonce
        return entry

    def advance(self, nonce: int) -> list[Entry]:
        """Raise the account's nonce, and remove and return the entries below it, in
        order.
        """
        if nonce <= self.nonce:
            return []
        gone = range(self.nonce, min(nonce, self.ready_end))
        used = [self.txs.pop(at) for at in gone]
        if nonce > self.ready_end:
            late = sorted(at for at in self.txs if at < nonce)
            used += [self.txs.pop(at) for at in late]
        self.cost -= sum(entry.info.max_cost for entry in used)
        self.nonce = nonce
        if nonce >= self.ready_end:
            self.ready_end = nonce
            self._extend()
        return used

    def displaced_by(self, nonce: int, more: int) -> list[Entry] | None:
        """Return the entries to remove, highest nonce first, so that the sender can pay
        `more` wei for this nonce. Return None if that is impossible.

        Only entries behind a nonce gap are removed, and only for an executable
        transaction. Otherwise they would hold the funds of the transaction that they
        are waiting for.
        """
        over = self.cost + more - self.balance
        if over <= 0:
            return []
        if nonce > self.ready_end:
            return None
        gone: list[Entry] = []
        behind = [entry for entry in self.waiting() if entry.info.nonce > nonce]
        while over > 0 and behind:
            gone.append(behind.pop())
            over -= gone[-1].info.max_cost
        return gone if over <= 0 else None

    def insufficient(self, more: int) -> Admission:
        """Return the refusal for a sender who cannot pay `more` wei in addition to the
        pending transactions.
        """
        overshot = self.cost + more - self.balance
        detail = (
            f"balance {self.balance}, queued cost {self.cost}, tx cost {more}, "
            f"overshot {overshot}"
        )
        return Admission(Refusal.INSUFFICIENT_FUNDS, detail)

    def gap_before(self, info: TxInfo) -> str:
        """Describe the nonce gap that blocks a transaction; "" if there is none."""
        if info.nonce < self.ready_end:
            return ""
        return f"the sender's transaction with nonce {self.ready_end} is missing"

    def obstacle(self, info: TxInfo, base_fee: int) -> str:
        """Return why a pending transaction cannot be in the next block, or ""."""
        if gap := self.gap_before(info):
            return gap
        for nonce in range(self.nonce, info.nonce + 1):
            if (max_fee := self.txs[nonce].info.max_fee) < base_fee:
                return (
                    f"the sender's transaction with nonce {nonce} offers {max_fee} wei "
                    f"per gas, less than the base fee of {base_fee}"
                )
        return ""

    def unpayable(self) -> list[int]:
        """Return the nonces, highest first, of the transactions that each cost more
        than the balance.
        """
        if self.cost <= self.balance:
            return []
        found = [
            at for at, entry in self.txs.items() if entry.info.max_cost > self.balance
        ]
        return sorted(found, reverse=True)

    def tail(self) -> Entry:
        """Return the entry with the highest nonce, on which no other entry depends."""
        if self.gapped:
            return self.txs[max(self.txs)]
        return self.txs[self.ready_end - 1]

    def ready(self) -> list[Entry]:
        """Return the executable entries in nonce order."""
        return [self.txs[at] for at in range(self.nonce, self.ready_end)]

    def waiting(self) -> list[Entry]:
        """Return the entries behind a nonce gap in nonce order."""
        return [self.txs[at] for at in sorted(self.txs) if at >= self.ready_end]

    def _extend(self) -> None:
        end = self.ready_end
        while end in self.txs:
            end += 1
        self.ready_end = end


def best(
    queues: Iterable[SenderQueue], gas: int, max_bytes: int, base_fee: int
) -> Selection:
    """Return the best executable transactions that could fit into a block.

    Only execution shows how much gas a transaction uses, so each one is counted with
    MINIMUM_GAS here, and the executor takes as many as really fit. A sender is skipped
    if its next transaction cannot fit or does not cover the base fee.

    Transactions are ordered by effective tip, keeping each sender's nonces in order. At
    equal tips, every sender's n-th transaction precedes any sender's (n+1)-th, and then
    the earlier arrival wins. So even with free gas, a flood from one sender cannot
    delay another sender's first transaction.
    """
    chosen = Selection([], [])
    # Heap items are (-tip, index within the sender, arrival, nonce, queue, entry).
    # Arrival numbers are unique, so later fields are never compared.
    heap: list[tuple[int, int, int, int, SenderQueue, Entry]] = []
    for queue in queues:
        if is_payable(queue, base_fee):
            entry = queue.txs[queue.nonce]
            tip = effective_tip(entry.info, base_fee)
            heap.append((-tip, 0, entry.seq, queue.nonce, queue, entry))
    heapq.heapify(heap)
    while heap and gas >= MINIMUM_GAS:
        _, place, _, nonce, queue, (info, raw, _, _) = heap[0]
        if info.gas_limit > gas or len(raw) > max_bytes:
            heapq.heappop(heap)
            continue
        gas -= MINIMUM_GAS
        max_bytes -= len(raw)
        chosen.hashes.append(info.hash)
        chosen.raws.append(raw)
        nonce += 1
        if nonce < queue.ready_end:
            entry = queue.txs[nonce]
            tip = effective_tip(entry.info, base_fee)
            if tip >= 0:
                following = (-tip, place + 1, entry.seq, nonce, queue, entry)
                heapq.heapreplace(heap, following)
                continue
        heapq.heappop(heap)
    return chosen


def is_payable(queue: SenderQueue, base_fee: int) -> bool:
    """Return whether the sender's next nonce is pending and covers the base fee."""
    if queue.ready_end == queue.nonce:
        return False
    return queue.txs[queue.nonce].info.max_fee >= base_fee


FLOOD_FACTOR = 2
"""At equal tips, a sender is evicted only if it has more than this many times the
pending transactions of the new transaction's sender.
"""

SMALL_BYTES = 3_000
"""Size up to which a local transaction behind a nonce gap is protected from eviction.
Their number is limited, so transactions of this size cannot fill the pool.
"""

Rank: TypeAlias = tuple[int, int, int]
"""An eviction rank: (is executable, effective tip, negated number of the sender's
transactions). The lowest rank is evicted first.
"""


def rank(info: TxInfo, queue: SenderQueue, count: int, base_fee: int) -> Rank:
    """Return the rank of a transaction that has, or would have, its sender's highest
    nonce.
    """
    executable = int(info.nonce <= queue.ready_end)
    return executable, effective_tip(info, base_fee), -count


def worse_than(
    newcomer: Rank,
    queues: Iterable[SenderQueue],
    base_fee: int,
    local: Container[Hash32] = (),
) -> Iterator[tuple[SenderQueue, Entry]]:
    """Yield the transactions that may be evicted for a new one, lowest rank first. The
    caller must remove each one before requesting the next.

    Only a sender's highest nonce is evicted, so that its other transactions stay
    executable. Transactions behind a nonce gap go first, then those with a lower tip,
    then those of the sender with the most transactions. At equal tips, eviction favours
    only a sender with less than half as many. So a flooding sender is evicted for
    others, but the senders on an overloaded network do not evict each other, which
    would create nonce gaps.

    A transaction from a local client may exist on no other node. It is evicted only for
    a higher tip, unless it is large and behind a nonce gap.
    """
    heap: list[tuple[Rank, int, SenderQueue]] = []
    for queue in queues:
        if queue.txs:
            heap.append(_ranked(queue, base_fee, local))
    heapq.heapify(heap)
    while heap:
        worst, _, queue = heap[0]
        if not is_evicted_for(worst, newcomer):
            return
        yield queue, queue.tail()
        if queue.txs:
            heapq.heapreplace(heap, _ranked(queue, base_fee, local))
        else:
            heapq.heappop(heap)


def worst_rank(
    queues: Iterable[SenderQueue], base_fee: int, local: Container[Hash32] = ()
) -> Rank | None:
    """Return the lowest rank in the pool, or None if the pool is empty."""
    ranks = (_ranked(queue, base_fee, local)[0] for queue in queues if queue.txs)
    return min(ranks, default=None)


def is_evicted_for(worst: Rank, newcomer: Rank) -> bool:
    """Return whether a transaction of rank `worst` is evicted for one of rank
    `newcomer`.
    """
    if worst[:2] != newcomer[:2]:
        return worst < newcomer
    return -worst[2] > FLOOD_FACTOR * -newcomer[2]


def _ranked(
    queue: SenderQueue, base_fee: int, local: Container[Hash32]
) -> tuple[Rank, int, SenderQueue]:
    """Return a queue's heap item. Among equal ranks, the newest arrival goes first."""
    entry = queue.tail()
    executable, tip, count = rank(entry.info, queue, len(queue.txs), base_fee)
    if entry.info.hash in local and (executable or len(entry.raw) <= SMALL_BYTES):
        executable, count = 1, 0
    return (executable, tip, count), -entry.seq, queue


def refuse_evicted(
    entries: Sequence[tuple[TxInfo, bytes]],
    admissions: list[Admission],
    dropped: Sequence[Dropped],
) -> list[Dropped]:
    """Turn admissions into refusals for transactions that a later one of the same batch
    evicted. Return the remaining drops.
    """
    evicted = {item.hash: item for item in dropped if item.reason is DropReason.EVICTED}
    for position, (info, _) in enumerate(entries if evicted else ()):
        if admissions[position].ok and info.hash in evicted:
            del evicted[info.hash]
            detail = "a later transaction of the same batch evicted it"
            admissions[position] = Admission(Refusal.POOL_FULL, detail)
    return [
        item
        for item in dropped
        if item.reason is not DropReason.EVICTED or item.hash in evicted
    ]


@dataclass(frozen=True, slots=True)
class ReplacementRule:
    """The rule by which a transaction replaces another with the same sender and nonce.

    As in geth, both fees must rise by a percentage. With a zero base fee, a percentage
    of zero is meaningless, so neither fee may fall and one must rise by at least one
    wei. Senders of free transactions may have no ether, so an equal price also replaces
    a transaction that has been pending for `stuck_ms`.
    """

    zero_base_fee: bool
    price_bump_percent: int
    stuck_ms: int

    def outbids(self, info: TxInfo, old: Entry, at_ms: int) -> bool:
        """Return whether `info` may replace `old` now."""
        max_fee, priority_fee = old.info.max_fee, old.info.priority_fee
        if info.max_fee < max_fee or info.priority_fee < priority_fee:
            return False
        raised = info.max_fee > max_fee, info.priority_fee > priority_fee
        if self.zero_base_fee:
            return any(raised) or at_ms - old.at_ms >= self.stuck_ms
        factor = 100 + self.price_bump_percent
        return (
            all(raised)
            and info.max_fee * 100 >= max_fee * factor
            and info.priority_fee * 100 >= priority_fee * factor
        )
