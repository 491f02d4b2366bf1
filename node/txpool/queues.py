"""Per-sender transaction queues, and the rules for admission, ordering, eviction and
replacement.

As a rule, a full pool refuses new transactions instead of evicting accepted ones. Part
of the pool is reserved, so that a few busy accounts cannot lock out everyone else.
Refusals use geth's wording.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, TypeAlias

from chandlery.node.chain.block import MIN_BASE_FEE_WEI
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.primitives.types import Address, Hash32


class PoolEntry(NamedTuple):
    """A pending transaction, with the sequence number and time of its admission."""

    info: TxSummary
    raw: bytes
    seq: int
    at_ms: int


class RefusalReason(StrEnum):
    """The reason why the pool refused a transaction. Client libraries recognise errors
    by these exact strings.
    """

    ALREADY_KNOWN = "already known"
    NONCE_TOO_LOW = "nonce too low"
    UNDERPRICED = "transaction underpriced"
    REPLACEMENT_UNDERPRICED = "replacement transaction underpriced"
    INSUFFICIENT_FUNDS = "insufficient funds for gas * price + value"
    EXCEEDS_BLOCK_GAS_LIMIT = "exceeds block gas limit"
    OVERSIZED = "oversized data"
    POOL_FULL = "txpool is full"
    OVERLOADED = "the node is overloaded"
    SENDER_LIMIT = "account limit exceeded"
    TOO_MANY_NONCE_GAPPED = "too many transactions behind a missing nonce"
    QUARANTINED = "transaction was refused by the executor"
    # geth has no such refusal, so this is Besu's wording.
    SENDER_NOT_AUTHORIZED = "Sender account not authorized to send transactions"


@dataclass(frozen=True, slots=True)
class AdmissionResult:
    """The result of trying to add one transaction to the pool. The transaction was
    accepted if `refusal` is None.
    """

    refusal: RefusalReason | None = None
    detail: str = ""
    replaced_hash: Hash32 | None = None
    """The hash of the pending transaction that the new one replaced, if any. Both have
    the same sender and nonce.
    """

    @property
    def is_admitted(self) -> bool:
        """Return whether the transaction was added to the pool."""
        return self.refusal is None

    @property
    def message(self) -> str:
        """Return the error for the sender: geth's wording, followed by the details."""
        if self.refusal is None:
            return ""
        return f"{self.refusal}: {self.detail}" if self.detail else str(self.refusal)


ADMITTED_RESULT = AdmissionResult()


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
class DroppedTransaction:
    """A transaction that left the pool without being included."""

    hash: Hash32
    reason: DropReason
    detail: str = ""
    raw_transaction: bytes = field(default=b"", compare=False, repr=False)
    """The raw transaction. It is included because the gossip layer's duplicate cache is
    keyed by raw bytes, not by hash.
    """

    @property
    def message(self) -> str:
        """Return the message that tells the client why its transaction was dropped."""
        return f"{self.reason}: {self.detail}" if self.detail else str(self.reason)

    @classmethod
    def from_entry(
        cls, entry: PoolEntry, reason: DropReason, detail: str = ""
    ) -> DroppedTransaction:
        """Return a `DroppedTransaction` record for a transaction removed from
        the pool.
        """
        return cls(entry.info.hash, reason, detail, entry.raw)

    @classmethod
    def from_evicted_entry(cls, entry: PoolEntry) -> DroppedTransaction:
        """Return a `DroppedTransaction` record for a transaction that was evicted from
        a full pool.
        """
        return cls.from_entry(entry, DropReason.EVICTED)


@dataclass(frozen=True, slots=True)
class AddTransactionsResult:
    """The result of `TxPool.add_transactions`.

    `admission_results` says for each submitted transaction, in order, whether it was
    accepted. `dropped_transactions` lists the transactions that the call removed from
    the pool.
    """

    admission_results: list[AdmissionResult]
    dropped_transactions: list[DroppedTransaction]


@dataclass(frozen=True, slots=True)
class TransactionsForBlock:
    """Transactions for a block in execution order; both lists have the same length."""

    hashes: list[Hash32]
    raw_transactions: list[bytes]


@dataclass(frozen=True, slots=True)
class PoolContent:
    """The pool's transactions by sender, in nonce order. `pending` holds the executable
    ones and `queued` those behind a nonce gap.
    """

    pending: dict[Address, list[PoolEntry]]
    queued: dict[Address, list[PoolEntry]]


def effective_tip(info: TxSummary, base_fee: int) -> int:
    """Return the proposer's tip in wei per gas; it is negative if the transaction does
    not cover the base fee.
    """
    return min(info.priority_fee, info.max_fee - base_fee)


MAX_QUARANTINED_TRANSACTIONS = 4_096
"""Maximum number of quarantined transactions; the oldest are forgotten first. A
transaction is quarantined when it fails in the executor, and the pool then refuses it
from peers.
"""

QUARANTINE_DURATION_MS = 600_000
"""Duration of a transaction's quarantine. A transaction is quarantined when it fails in
the executor, and the pool then refuses it from peers.
"""

TX_EXPIRY_CHECK_INTERVAL_MS = 5_000
"""Minimum interval between expiry checks, because each one scans the whole pool."""

MIN_TRANSACTION_GAS = 21_000
"""The least gas that any transaction uses."""


@dataclass(frozen=True, slots=True)
class PoolLimits:
    """The pool's limits, some of which come from the `[txpool]` settings."""

    max_transactions: int = 20_000
    max_total_bytes: int = 64_000_000
    max_transactions_per_sender: int = 2_048
    max_nonce_gapped_per_sender: int = 1_024
    max_nonce_gapped_fraction: float = 0.25
    """Maximum share of the pool's capacity that may be taken by transactions that are
    waiting for a missing earlier nonce.
    """
    transaction_lifetime_ms: int = 3 * 3_600_000
    nonce_gapped_lifetime_ms: int = 600_000
    min_age_to_replace_at_same_fee_ms: int = 3_000
    """On a chain with a zero base fee, a transaction that has been pending for this
    long can be replaced without paying a higher fee.
    """
    price_bump_percent: int = 10
    min_priority_fee: int = 0
    """Minimum priority fee for admission, in wei per gas."""
    allowed_senders: frozenset[Address] = frozenset()
    """The only senders that are admitted. An empty set admits every sender."""
    denied_senders: frozenset[Address] = frozenset()
    """The senders that are refused, even if they are in `allowed_senders`."""
    max_transaction_gas: int = 30_000_000
    """Maximum gas limit of a single transaction. It is normally the block gas limit."""
    max_transaction_bytes: int = 4_000_000
    """Maximum size of a single transaction. It is normally the maximum size of a block
    body.
    """
    fraction_reserved_for_peers: float = 1 / 8
    """Share of the pool's capacity (count and bytes) that is reserved for transactions
    from peers.

    As an exception, a local client's transaction may use half of the reserve if its
    sender has nothing else pending. The exception keeps a few flooding senders from
    locking out new senders.
    """
    fraction_evicted_per_batch: float = 1 / 256
    """Share of a full pool's transactions that is evicted in one batch. The batch is
    smaller if fewer transactions have a lower priority than the incoming transaction.
    """

    def max_count_and_bytes(
        self, is_local: bool, is_first: bool = False
    ) -> tuple[int, int]:
        """Return the (transaction count, bytes) up to which the pool accepts a new
        transaction.

        `is_local` means that the transaction comes from this node's own clients and not
        from a peer. `is_first` means that its sender has no other pending transaction.
        """
        reserved_share = (
            self.fraction_reserved_for_peers / 2
            if is_first
            else self.fraction_reserved_for_peers
        )
        share = 1 - reserved_share if is_local else 1
        return int(self.max_transactions * share), int(self.max_total_bytes * share)

    @property
    def max_nonce_gapped_transactions(self) -> int:
        """Return the maximum number of transactions behind nonce gaps, over all
        senders.
        """
        return int(self.max_transactions * self.max_nonce_gapped_fraction)

    def is_authorized(self, sender: Address) -> bool:
        """Return whether the node's operator admits this sender's transactions."""
        return sender not in self.denied_senders and (
            not self.allowed_senders or sender in self.allowed_senders
        )

    def refusal_if_unfit_for_any_block(
        self, info: TxSummary, size: int, base_fee: int
    ) -> AdmissionResult | None:
        """Return a refusal if no block could ever include the transaction, and
        otherwise None.

        If it stayed in the pool, the transaction would hold up all later transactions
        of its sender.
        """
        if info.gas_limit > self.max_transaction_gas:
            detail = f"gas {info.gas_limit}, limit {self.max_transaction_gas}"
            return AdmissionResult(RefusalReason.EXCEEDS_BLOCK_GAS_LIMIT, detail)
        if size > self.max_transaction_bytes:
            detail = f"{size} bytes, limit {self.max_transaction_bytes}"
            return AdmissionResult(RefusalReason.OVERSIZED, detail)
        if info.priority_fee < self.min_priority_fee:
            detail = (
                f"priority fee {info.priority_fee}, minimum {self.min_priority_fee}"
            )
            return AdmissionResult(RefusalReason.UNDERPRICED, detail)
        min_base_fee = min(MIN_BASE_FEE_WEI, base_fee)
        if info.max_fee < min_base_fee:
            detail = (
                f"max fee {info.max_fee}, the base fee stays at {min_base_fee} or above"
            )
            return AdmissionResult(RefusalReason.UNDERPRICED, detail)
        return None


class SenderQueue:
    """The pending transactions of one sender, by nonce.

    `nonce` is the account's next nonce. The transactions from `nonce` up to, but not
    including, `first_missing_nonce` have consecutive nonces and can be executed in
    order. No transaction has the nonce `first_missing_nonce`, so those with higher
    nonces must wait for that gap to be filled.
    """

    __slots__ = (
        "address",
        "balance",
        "first_missing_nonce",
        "nonce",
        "total_cost_wei",
        "txs",
    )

    def __init__(self, address: Address, nonce: int, balance: int) -> None:
        self.address = address
        self.nonce = nonce
        self.balance = balance
        self.first_missing_nonce = nonce
        self.total_cost_wei = 0
        self.txs: dict[int, PoolEntry] = {}

    @property
    def nonce_gapped_count(self) -> int:
        """Return the number of transactions behind a nonce gap."""
        return len(self.txs) - (self.first_missing_nonce - self.nonce)

    def add_entry(self, entry: PoolEntry) -> None:
        """Add a transaction. Its nonce must not be in the queue yet, and must not be
        below the account's next nonce.
        """
        nonce = entry.info.nonce
        self.txs[nonce] = entry
        self.total_cost_wei += entry.info.max_cost
        if nonce == self.first_missing_nonce:
            self._extend_executable_range()

    def replace_entry(self, entry: PoolEntry) -> PoolEntry:
        """Replace the entry that has the same nonce, and return the old entry."""
        old = self.txs[entry.info.nonce]
        self.txs[entry.info.nonce] = entry
        self.total_cost_wei += entry.info.max_cost - old.info.max_cost
        return old

    def remove_entry(self, nonce: int) -> PoolEntry:
        """Remove and return the transaction with this nonce. Any transactions with
        higher nonces are then behind a nonce gap.
        """
        entry = self.txs.pop(nonce)
        self.total_cost_wei -= entry.info.max_cost
        if nonce < self.first_missing_nonce:
            self.first_missing_nonce = nonce
        return entry

    def advance_nonce(self, nonce: int) -> list[PoolEntry]:
        """Set the account's next nonce to the higher value `nonce`. Remove the
        transactions with lower nonces, and return them in nonce order.
        """
        if nonce <= self.nonce:
            return []
        consumed_nonces = range(self.nonce, min(nonce, self.first_missing_nonce))
        stale_entries = [self.txs.pop(tx_nonce) for tx_nonce in consumed_nonces]
        if nonce > self.first_missing_nonce:
            gapped_nonces = sorted(
                tx_nonce for tx_nonce in self.txs if tx_nonce < nonce
            )
            stale_entries += [self.txs.pop(tx_nonce) for tx_nonce in gapped_nonces]
        self.total_cost_wei -= sum(entry.info.max_cost for entry in stale_entries)
        self.nonce = nonce
        if nonce >= self.first_missing_nonce:
            self.first_missing_nonce = nonce
            self._extend_executable_range()
        return stale_entries

    def transactions_displaced_by(
        self, nonce: int, more: int
    ) -> list[PoolEntry] | None:
        """Return the transactions to remove so that the sender can afford a new
        transaction. Return None if no removal would be enough.

        The new transaction has the nonce `nonce`, and raises the sender's total pending
        cost by the amount `more`, in wei. It must be executable now to displace
        anything.

        Only transactions behind a nonce gap are removed, highest nonce first. Such
        transactions could otherwise reserve the sender's whole balance. The sender
        could then never pay for the transaction that fills the gap.
        """
        shortfall = self.total_cost_wei + more - self.balance
        if shortfall <= 0:
            return []
        if nonce > self.first_missing_nonce:
            return None
        displaced: list[PoolEntry] = []
        candidates = [
            entry for entry in self.nonce_gapped_entries() if entry.info.nonce > nonce
        ]
        while shortfall > 0 and candidates:
            displaced.append(candidates.pop())
            shortfall -= displaced[-1].info.max_cost
        return displaced if shortfall <= 0 else None

    def insufficient_funds_refusal(self, more: int) -> AdmissionResult:
        """Return an "insufficient funds" refusal for a new transaction.

        The argument `more` is an amount in wei: how much the new transaction would
        raise the sender's total pending cost.
        """
        shortfall = self.total_cost_wei + more - self.balance
        detail = (
            f"balance {self.balance}, queued cost {self.total_cost_wei}, "
            f"tx cost {more}, overshot {shortfall}"
        )
        return AdmissionResult(RefusalReason.INSUFFICIENT_FUNDS, detail)

    def describe_nonce_gap(self, info: TxSummary) -> str:
        """Describe the nonce gap that blocks a transaction; "" if there is none."""
        if info.nonce < self.first_missing_nonce:
            return ""
        return (
            f"the sender's transaction with nonce {self.first_missing_nonce} is missing"
        )

    def next_block_exclusion_reason(self, info: TxSummary, base_fee: int) -> str:
        """Return why a pending transaction cannot be in the next block, or ""."""
        if gap := self.describe_nonce_gap(info):
            return gap
        for nonce in range(self.nonce, info.nonce + 1):
            if (max_fee := self.txs[nonce].info.max_fee) < base_fee:
                return (
                    f"the sender's transaction with nonce {nonce} offers {max_fee} wei "
                    f"per gas, less than the base fee of {base_fee}"
                )
        return ""

    def unaffordable_nonces(self) -> list[int]:
        """Return the nonces, highest first, of the transactions that each cost more
        than the balance.
        """
        if self.total_cost_wei <= self.balance:
            return []
        unpayable_nonces = [
            nonce
            for nonce, entry in self.txs.items()
            if entry.info.max_cost > self.balance
        ]
        return sorted(unpayable_nonces, reverse=True)

    def last_entry(self) -> PoolEntry:
        """Return the sender's transaction with the highest nonce. Removing that one
        creates no nonce gap.
        """
        if self.nonce_gapped_count:
            return self.txs[max(self.txs)]
        return self.txs[self.first_missing_nonce - 1]

    def executable_entries(self) -> list[PoolEntry]:
        """Return the executable entries in nonce order."""
        return [
            self.txs[nonce] for nonce in range(self.nonce, self.first_missing_nonce)
        ]

    def nonce_gapped_entries(self) -> list[PoolEntry]:
        """Return the entries behind a nonce gap in nonce order."""
        return [
            self.txs[nonce]
            for nonce in sorted(self.txs)
            if nonce >= self.first_missing_nonce
        ]

    def _extend_executable_range(self) -> None:
        end = self.first_missing_nonce
        while end in self.txs:
            end += 1
        self.first_missing_nonce = end


def select_best_transactions(
    queues: Iterable[SenderQueue],
    gas: int,
    max_bytes: int,
    base_fee: int,
    is_eligible: Callable[[Hash32], bool] | None = None,
) -> TransactionsForBlock:
    """Return the best executable transactions that could fit into a block.

    Only execution shows how much gas a transaction uses, so each one is counted with
    MIN_TRANSACTION_GAS here, and the executor takes as many as really fit. A sender is
    skipped if its next transaction cannot fit, does not cover the base fee, or has a
    hash that `is_eligible` rejects.

    Transactions are ordered by effective tip, keeping each sender's nonces in order. At
    equal tips, every sender's n-th transaction precedes any sender's (n+1)-th, and then
    the earlier arrival wins. So even with free gas, a flood from one sender cannot
    delay another sender's first transaction.
    """
    selection = TransactionsForBlock([], [])
    # Heap items are (-tip, position among the sender's transactions, arrival number,
    # nonce, queue, entry). Arrival numbers are unique, so the fields after them are
    # never compared.
    heap: list[tuple[int, int, int, int, SenderQueue, PoolEntry]] = []
    for queue in queues:
        if next_tx_covers_base_fee(queue, base_fee):
            entry = queue.txs[queue.nonce]
            tip = effective_tip(entry.info, base_fee)
            heap.append((-tip, 0, entry.seq, queue.nonce, queue, entry))
    heapq.heapify(heap)
    while heap and gas >= MIN_TRANSACTION_GAS:
        _, queue_position, _, nonce, queue, (info, raw, _, _) = heap[0]
        is_excluded = is_eligible is not None and not is_eligible(info.hash)
        if is_excluded or info.gas_limit > gas or len(raw) > max_bytes:
            heapq.heappop(heap)
            continue
        gas -= MIN_TRANSACTION_GAS
        max_bytes -= len(raw)
        selection.hashes.append(info.hash)
        selection.raw_transactions.append(raw)
        nonce += 1
        if nonce < queue.first_missing_nonce:
            entry = queue.txs[nonce]
            tip = effective_tip(entry.info, base_fee)
            if tip >= 0:
                next_item = (-tip, queue_position + 1, entry.seq, nonce, queue, entry)
                heapq.heapreplace(heap, next_item)
                continue
        heapq.heappop(heap)
    return selection


def next_tx_covers_base_fee(queue: SenderQueue, base_fee: int) -> bool:
    """Return whether the queue holds a transaction with the account's next nonce, and
    that transaction's max fee covers the base fee.
    """
    if queue.first_missing_nonce == queue.nonce:
        return False
    return queue.txs[queue.nonce].info.max_fee >= base_fee


QUEUE_LENGTH_RATIO_TO_EVICT = 2
"""Threshold for evicting a transaction from a full pool when tips are equal.

If the incoming transaction's sender has N pending transactions, only senders with more
than QUEUE_LENGTH_RATIO_TO_EVICT * N lose one.
"""

MAX_EVICTION_EXEMPT_TX_BYTES = 3_000
"""Size up to which a local client's transaction is protected from eviction even while
it waits for a missing nonce.

The pool limits the number of such waiting transactions, so small ones cannot fill the
pool.
"""

EvictionRank: TypeAlias = tuple[int, int, int]
"""A transaction's priority for staying in a full pool; the lowest is evicted first.

The tuple is (1 if executable else 0, effective tip, minus the number of the sender's
pending transactions).
"""


def eviction_rank(
    info: TxSummary, queue: SenderQueue, count: int, base_fee: int
) -> EvictionRank:
    """Return the eviction priority (`EvictionRank`) of a sender's highest-nonce
    transaction.

    `count` is the number of that sender's transactions, including this one.
    """
    executable = int(info.nonce <= queue.first_missing_nonce)
    return executable, effective_tip(info, base_fee), -count


def eviction_candidates(
    newcomer: EvictionRank,
    queues: Iterable[SenderQueue],
    base_fee: int,
    local: Container[Hash32] = (),
) -> Iterator[tuple[SenderQueue, PoolEntry]]:
    """Yield the transactions that may be evicted to make room for a new one, lowest
    priority first. The caller must remove each one before requesting the next.

    Only a sender's highest nonce is evicted, so that its other transactions stay
    executable. Transactions behind a nonce gap go first, then those with a lower tip,
    then those of the sender with the most transactions.

    At equal tips, a sender loses a transaction only if it has more than twice as many
    as the new transaction's sender. So a sender that floods the pool is evicted, but
    ordinary senders on an overloaded network do not evict each other.

    A transaction from this node's own clients may exist on no other node. It is evicted
    only for a higher tip, unless it is large and behind a nonce gap.
    """
    heap: list[tuple[EvictionRank, int, SenderQueue]] = []
    for queue in queues:
        if queue.txs:
            heap.append(_eviction_heap_item(queue, base_fee, local))
    heapq.heapify(heap)
    while heap:
        lowest_rank, _, queue = heap[0]
        if not can_evict_for_new_transaction(lowest_rank, newcomer):
            return
        yield queue, queue.last_entry()
        if queue.txs:
            heapq.heapreplace(heap, _eviction_heap_item(queue, base_fee, local))
        else:
            heapq.heappop(heap)


def lowest_eviction_rank(
    queues: Iterable[SenderQueue], base_fee: int, local: Container[Hash32] = ()
) -> EvictionRank | None:
    """Return the eviction priority of the transaction that would be evicted first, or
    None if the pool is empty.
    """
    ranks = (
        _eviction_heap_item(queue, base_fee, local)[0] for queue in queues if queue.txs
    )
    return min(ranks, default=None)


def can_evict_for_new_transaction(worst: EvictionRank, newcomer: EvictionRank) -> bool:
    """Return whether a pending transaction may be evicted to make room for a new one.

    `worst` is the eviction priority of the pending transaction, and `newcomer` is that
    of the new transaction.
    """
    if worst[:2] != newcomer[:2]:
        return worst < newcomer
    return -worst[2] > QUEUE_LENGTH_RATIO_TO_EVICT * -newcomer[2]


def _eviction_heap_item(
    queue: SenderQueue, base_fee: int, local_hashes: Container[Hash32]
) -> tuple[EvictionRank, int, SenderQueue]:
    """Return the eviction heap item for a sender's highest-nonce transaction. Among
    equal priorities, the transaction that arrived last is evicted first.
    """
    entry = queue.last_entry()
    executable, tip, count = eviction_rank(entry.info, queue, len(queue.txs), base_fee)
    if entry.info.hash in local_hashes and (
        executable or len(entry.raw) <= MAX_EVICTION_EXEMPT_TX_BYTES
    ):
        executable = 1
        count = 0
    return (executable, tip, count), -entry.seq, queue


def mark_just_evicted_txs_as_refused(
    entries: Sequence[tuple[TxSummary, bytes]],
    admissions: list[AdmissionResult],
    dropped: Sequence[DroppedTransaction],
) -> list[DroppedTransaction]:
    """Report transactions as refused if they were accepted and then evicted within the
    same batch.

    Their entries in `admissions` are changed to "pool is full" refusals. Return the
    list `dropped` with those transactions removed.
    """
    evicted = {item.hash: item for item in dropped if item.reason is DropReason.EVICTED}
    for position, (info, _) in enumerate(entries if evicted else ()):
        if admissions[position].is_admitted and info.hash in evicted:
            del evicted[info.hash]
            detail = "a later transaction of the same batch evicted it"
            admissions[position] = AdmissionResult(RefusalReason.POOL_FULL, detail)
    return [
        item
        for item in dropped
        if item.reason is not DropReason.EVICTED or item.hash in evicted
    ]


@dataclass(frozen=True, slots=True)
class ReplacementRule:
    """The rule by which a transaction replaces another with the same sender and nonce.

    As in geth, both the max fee and the priority fee must normally rise by
    `price_bump_percent`. On a chain with a zero base fee, fees may be zero, so a
    percentage cannot apply. There, neither fee may fall and one must rise by at least
    one wei. Senders on such a chain may have no ether at all, so equal fees are also
    accepted once the old transaction has been pending for
    `min_age_to_replace_at_same_fee_ms`.
    """

    has_zero_base_fee: bool
    price_bump_percent: int
    min_age_to_replace_at_same_fee_ms: int

    def outbids(self, info: TxSummary, old: PoolEntry, at_ms: int) -> bool:
        """Return whether the new transaction `info` may replace the pending transaction
        `old` at time `at_ms`.
        """
        max_fee = old.info.max_fee
        priority_fee = old.info.priority_fee
        if info.max_fee < max_fee or info.priority_fee < priority_fee:
            return False
        fee_increases = info.max_fee > max_fee, info.priority_fee > priority_fee
        if self.has_zero_base_fee:
            return (
                any(fee_increases)
                or at_ms - old.at_ms >= self.min_age_to_replace_at_same_fee_ms
            )
        factor = 100 + self.price_bump_percent
        return (
            all(fee_increases)
            and info.max_fee * 100 >= max_fee * factor
            and info.priority_fee * 100 >= priority_fee * factor
        )
