"""Transactions that wait, by sender: which are admitted, next, give way, or replace
another.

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
    """One pending transaction; `seq` numbers admissions, `at_ms` is the time."""

    info: TxInfo
    raw: bytes
    seq: int
    at_ms: int


class Refusal(StrEnum):
    """Why a transaction was not admitted; client libraries match these texts."""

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
    """The result for one transaction: admitted (`refusal` is None), or why not."""

    refusal: Refusal | None = None
    detail: str = ""
    replaced: Hash32 | None = None
    """The transaction of the same sender and nonce that this one took the place of."""

    @property
    def ok(self) -> bool:
        """True if this call added the transaction to the pool."""
        return self.refusal is None

    @property
    def message(self) -> str:
        """The error for the sender: geth's wording, then the numbers."""
        if self.refusal is None:
            return ""
        return f"{self.refusal}: {self.detail}" if self.detail else str(self.refusal)


ADMITTED = Admission()


class DropReason(StrEnum):
    """Why an admitted transaction was removed without being included."""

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
        """The reason and its details, for the sender."""
        return f"{self.reason}: {self.detail}" if self.detail else str(self.reason)

    @classmethod
    def of(cls, entry: Entry, reason: DropReason, detail: str = "") -> "Dropped":
        """Describe the removal of a pool entry."""
        return cls(entry.info.hash, reason, detail, entry.raw)

    @classmethod
    def evicted(cls, entry: Entry) -> "Dropped":
        """One for which there is no room now."""
        return cls.of(entry, DropReason.EVICTED)


@dataclass(frozen=True, slots=True)
class AddResult:
    """One admission per entry, in order, and the transactions that were removed for
    them."""

    admissions: list[Admission]
    dropped: list[Dropped]


@dataclass(frozen=True, slots=True)
class Selection:
    """Transactions for a block in execution order; both lists have the same length."""

    hashes: list[Hash32]
    raws: list[bytes]


@dataclass(frozen=True, slots=True)
class Content:
    """The pool by sender, in nonce order: executable, and behind a nonce gap."""

    pending: dict[Address, list[Entry]]
    queued: dict[Address, list[Entry]]


def effective_tip(info: TxInfo, base_fee: int) -> int:
    """Wei per gas for the proposer; negative if the base fee is not covered."""
    return min(info.priority_fee, info.max_fee - base_fee)


MAX_QUARANTINED = 4_096
"""Maximum number of quarantined transactions; the oldest are released first."""

QUARANTINE_MS = 600_000
"""Time for which peers cannot offer a transaction that the executor failed on."""

EXPIRE_INTERVAL_MS = 5_000
"""Minimum interval between checks of lifetimes, which scan the whole pool."""

MINIMUM_GAS = 21_000
"""The minimum gas of a transaction: a selection with less room left is complete."""


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """Settings of `[txpool]`; the pool reports the consequence of reaching one."""

    transactions: int = 20_000
    bytes: int = 64_000_000
    per_sender: int = 2_048
    gapped_per_sender: int = 1_024
    gapped_share: float = 0.25
    """Part of `transactions` that may wait behind a missing nonce."""
    lifetime_ms: int = 3 * 3_600_000
    gapped_lifetime_ms: int = 600_000
    stuck_ms: int = 3_000
    """Zero base fee only: after waiting this long, an equal price replaces."""
    price_bump_percent: int = 10
    min_priority_fee: int = 0
    """Wei per gas below which nothing is admitted."""
    transaction_gas: int = 30_000_000
    """The block gas limit: more can never be included."""
    transaction_bytes: int = 4_000_000
    """The limit of a block's body: more can never be included."""
    reserved_share: float = 1 / 8
    """Part of `transactions` and `bytes` that this node's own clients cannot use: it is
    for what other validators have admitted. Half of it is open to a client who has
    nothing waiting, so that a flood of a few senders keeps no newcomer out."""
    evict_share: float = 1 / 256
    """Part of a full pool that one search for worse transactions frees at most."""

    def room(self, is_local: bool, is_first: bool = False) -> tuple[int, int]:
        """(transactions, bytes) available to local clients, or to peers. `is_first`:
        nothing else of the sender waits."""
        reserved = self.reserved_share / 2 if is_first else self.reserved_share
        share = 1 - reserved if is_local else 1
        return int(self.transactions * share), int(self.bytes * share)

    @property
    def gapped(self) -> int:
        """Transactions allowed behind nonce gaps, for all senders together."""
        return int(self.transactions * self.gapped_share)

    def never_included(
        self, info: TxInfo, size: int, base_fee: int
    ) -> Admission | None:
        """The refusal of a transaction that no block will ever take; it would keep the
        sender's next ones waiting."""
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
        """The number of transactions behind a nonce gap."""
        return len(self.txs) - (self.ready_end - self.nonce)

    def put(self, entry: Entry) -> None:
        """Add an entry; its nonce must be free and not below the account's."""
        nonce = entry.info.nonce
        self.txs[nonce] = entry
        self.cost += entry.info.max_cost
        if nonce == self.ready_end:
            self._extend()

    def replace(self, entry: Entry) -> Entry:
        """Replace the entry with the same nonce; returns the old one."""
        old = self.txs[entry.info.nonce]
        self.txs[entry.info.nonce] = entry
        self.cost += entry.info.max_cost - old.info.max_cost
        return old

    def remove(self, nonce: int) -> Entry:
        """Remove an entry; those above it now wait for its nonce."""
        entry = self.txs.pop(nonce)
        self.cost -= entry.info.max_cost
        if nonce < self.ready_end:
            self.ready_end = nonce
        return entry

    def advance(self, nonce: int) -> list[Entry]:
        """The account's nonce is now `nonce`: remove all entries below, in order."""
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
        """The entries to remove so that `more` wei for this nonce are payable, the last
        first; None if that is impossible.

        Only entries behind the gap give way, and only to an executable one: it would
        wait for as long as they do, and they for it.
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
        """The refusal of what costs `more` wei than the sender has left."""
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
        """Nonces of transactions that cost more than the whole balance, highest
        first."""
        if self.cost <= self.balance:
            return []
        found = [
            at for at, entry in self.txs.items() if entry.info.max_cost > self.balance
        ]
        return sorted(found, reverse=True)

    def tail(self) -> Entry:
        """The entry with the highest nonce, on which no other depends."""
        if self.gapped:
            return self.txs[max(self.txs)]
        return self.txs[self.ready_end - 1]

    def ready(self) -> list[Entry]:
        """Executable entries in order."""
        return [self.txs[at] for at in range(self.nonce, self.ready_end)]

    def waiting(self) -> list[Entry]:
        """Entries behind a nonce gap, in order."""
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

    They are ordered by effective tip (min of priority fee and max fee - base fee), each
    sender's nonces in order. At equal tips, the n-th transaction of every sender comes
    before anyone's (n+1)-th, then the earlier arrival. So with free gas, a flood from
    one sender cannot delay another's first transaction.
    """
    chosen = Selection([], [])
    # (-tip, index within the sender, arrival, nonce, queue, entry); arrivals are
    # unique.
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
    """True if the sender's next transaction is here and covers the base fee."""
    if queue.ready_end == queue.nonce:
        return False
    return queue.txs[queue.nonce].info.max_fee >= base_fee


FLOOD_FACTOR = 2
"""How many times as much a sender must hold to give way at one price."""

SMALL_BYTES = 3_000
"""Transactions behind gaps that are no larger cannot fill a pool: their number is
limited."""

Rank: TypeAlias = tuple[int, int, int]
"""(executable, effective tip, minus the sender's count): the smallest leaves first."""


def rank(info: TxInfo, queue: SenderQueue, count: int, base_fee: int) -> Rank:
    """The rank of a transaction that is, or would be, the sender's highest nonce."""
    executable = int(info.nonce <= queue.ready_end)
    return executable, effective_tip(info, base_fee), -count


def worse_than(
    newcomer: Rank,
    queues: Iterable[SenderQueue],
    base_fee: int,
    local: Container[Hash32] = (),
) -> Iterator[tuple[SenderQueue, Entry]]:
    """Candidates for eviction from a full pool in favour of the newcomer, worst first.
    The caller removes each one before requesting the next.

    Only a sender's highest nonce can be evicted, so that the others stay executable.
    The order is: transactions behind a nonce gap before executable ones, lower
    effective tip before higher, and at equal price those of the sender with the most
    transactions. At equal price, a sender's transaction is evicted only for a sender
    with less than half as many. So a flood makes room for others, while the senders of
    an overloaded network, who all have about as many, do not evict each other's
    transactions, which would create nonce gaps.

    What this node accepted from its own clients (`local`) gives way only to a higher
    tip, unless it is large and behind a gap: no other node need have it.
    """
    heap: list[tuple[Rank, int, SenderQueue]] = []
    for queue in queues:
        if queue.txs:
            heap.append(_ranked(queue, base_fee, local))
    heapq.heapify(heap)
    while heap:
        worst, _, queue = heap[0]
        if not gives_way(worst, newcomer):
            return
        yield queue, queue.tail()
        if queue.txs:
            heapq.heapreplace(heap, _ranked(queue, base_fee, local))
        else:
            heapq.heappop(heap)


def worst_rank(
    queues: Iterable[SenderQueue], base_fee: int, local: Container[Hash32] = ()
) -> Rank | None:
    """The rank of the first candidate; if it is not evicted, none is."""
    ranks = (_ranked(queue, base_fee, local)[0] for queue in queues if queue.txs)
    return min(ranks, default=None)


def gives_way(worst: Rank, newcomer: Rank) -> bool:
    """True if the first would be evicted for the second."""
    if worst[:2] != newcomer[:2]:
        return worst < newcomer
    return -worst[2] > FLOOD_FACTOR * -newcomer[2]


def _ranked(
    queue: SenderQueue, base_fee: int, local: Container[Hash32]
) -> tuple[Rank, int, SenderQueue]:
    """Ties are broken by the newest arrival first; `seq` is unique."""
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
    """Correct the results of transactions that were evicted by later ones of the same
    call.

    They were never admitted. Returns all other dropped transactions.
    """
    evicted = {item.hash: item for item in dropped if item.reason is DropReason.EVICTED}
    for position, (info, _) in enumerate(entries if evicted else ()):
        if admissions[position].ok and info.hash in evicted:
            del evicted[info.hash]
            detail = "others of the same batch pay more, or hold less"
            admissions[position] = Admission(Refusal.POOL_FULL, detail)
    return [
        item
        for item in dropped
        if item.reason is not DropReason.EVICTED or item.hash in evicted
    ]


@dataclass(frozen=True, slots=True)
class ReplacementRule:
    """Decides when a transaction replaces another with the same sender and nonce.

    As in geth, both fees must rise by a percentage. With a zero base fee a percentage
    has no effect: there, neither fee may fall, and one must rise by at least a wei.
    Since senders of free transactions may have no ether, an equal price also replaces a
    transaction that has been pending for `stuck_ms`, which allows one replacement per
    nonce per waiting period.
    """

    zero_base_fee: bool
    price_bump_percent: int
    stuck_ms: int

    def outbids(self, info: TxInfo, old: Entry, at_ms: int) -> bool:
        """True if `info` may replace `old` now."""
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
