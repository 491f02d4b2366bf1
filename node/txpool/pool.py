"""The transaction pool: pending transactions, by hash and by sender.

Operations take batches, stay within fixed limits, and are deterministic. A transaction
leaves the pool either because a block includes it, or with a reason that is returned to
the caller (`DroppedTransaction`). The pool does not decode transactions, check
signatures or read state; the caller passes in decoded transactions, nonces and
balances. The rules for selection, replacement and eviction are in `queues.py`.
"""

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice

from chandlery.node.chain.transaction import TxSummary
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.backlog import BacklogLimit
from chandlery.node.txpool.drops import RecentDrops
from chandlery.node.txpool.queues import (
    ADMITTED_RESULT,
    MAX_QUARANTINED_TRANSACTIONS,
    QUARANTINE_DURATION_MS,
    TX_EXPIRY_CHECK_INTERVAL_MS,
    AddTransactionsResult,
    AdmissionResult,
    DroppedTransaction,
    DropReason,
    EvictionRank,
    PoolContent,
    PoolEntry,
    PoolLimits,
    RefusalReason,
    ReplacementRule,
    SenderQueue,
    TransactionsForBlock,
    can_evict_for_new_transaction,
    eviction_candidates,
    eviction_rank,
    lowest_eviction_rank,
    mark_just_evicted_txs_as_refused,
    next_tx_covers_base_fee,
    select_best_transactions,
)

_ALREADY_KNOWN_RESULT = AdmissionResult(RefusalReason.ALREADY_KNOWN)
_EMPTY_ACCOUNT_STATE = (0, 0)

RECENT_SENDER_COUNT = 64
"""The number of clients' transactions among which one sender can be dominant."""
MAX_TX_AGE_FOR_RESEND_MS = 60_000
"""Maximum age of a transaction that is resent to a peer to refill that peer's pool.

Without an age limit, old transactions would never expire. Each node that dropped one
would get it back from another node.
"""


class _TxAdmissionContext:
    """The state that is shared by all transactions of one `TxPool.add_transactions`
    call.
    """

    __slots__ = (
        "base_fee",
        "dropped_transactions",
        "is_local",
        "pool_capacity",
        "submitted_at_ms",
    )

    def __init__(
        self, base_fee: int, now_ms: int, is_local: bool, limits: PoolLimits
    ) -> None:
        self.base_fee = base_fee
        self.submitted_at_ms = now_ms
        self.is_local = is_local
        self.pool_capacity = limits.max_count_and_bytes(is_local)
        self.dropped_transactions: list[DroppedTransaction] = []


class TxPool:
    """Pending transactions by hash and by sender. Not thread-safe."""

    def __init__(
        self, limits: PoolLimits | None = None, *, zero_base_fee: bool = False
    ) -> None:
        self.limits = limits or PoolLimits()
        self._replacement_rule = ReplacementRule(
            zero_base_fee,
            self.limits.price_bump_percent,
            self.limits.min_age_to_replace_at_same_fee_ms,
        )
        self._entries: dict[Hash32, PoolEntry] = {}
        self._sender_queues: dict[Address, SenderQueue] = {}
        self._local_entries: dict[Hash32, PoolEntry] = {}
        """The transactions that this node's own clients submitted, oldest first."""
        self._quarantined_transactions: dict[Hash32, tuple[str, int]] = {}
        """Transactions that failed in the executor. The pool temporarily refuses them
        from peers. Maps each hash to the reason and the time at which the refusal ends.
        """
        self.recent_drops = RecentDrops()
        """The reasons why recent transactions left this pool without being included."""
        self._backlog_limit = BacklogLimit()
        self._recent_local_senders: deque[Address] = deque(maxlen=RECENT_SENDER_COUNT)
        self._stuck_sender_count = 0
        """The senders that had no executable transaction after the last block."""
        self._contended_since_ms: int | None = None
        """Since when at least two senders have had a transaction waiting."""
        self._size_bytes = 0
        self._nonce_gapped_count = 0
        self._last_arrival_number = 0
        self._last_expiry_check_at_ms = 0
        # The lowest eviction priority in the pool, cached after a search found nothing
        # to evict. The cached value lets the full pool refuse further transactions
        # without searching again. It is reset at the next block.
        self._lowest_eviction_rank: EvictionRank | None = None

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, tx_hash: Hash32) -> bool:
        return tx_hash in self._entries

    @property
    def size_bytes(self) -> int:
        """Return the total size of the raw transactions."""
        return self._size_bytes

    @property
    def pending_and_queued_counts(self) -> tuple[int, int]:
        """Return the numbers of executable transactions and of those behind a nonce
        gap.
        """
        return len(self._entries) - self._nonce_gapped_count, self._nonce_gapped_count

    # --- Adding transactions ---

    def add_transactions(
        self,
        entries: Sequence[tuple[TxSummary, bytes]],
        accounts: Mapping[Address, tuple[int, int]],
        base_fee: int,
        at_ms: int,
        is_local: bool = False,
    ) -> AddTransactionsResult:
        """Add transactions to the pool, and return whether each one was accepted, in
        order.

        `accounts` gives each sender's (nonce, balance) at the newest block. A missing
        sender counts as an empty account.

        `is_local` marks transactions from this node's own clients. Local transactions
        cannot use all of the pool's capacity, because a part is reserved for peers
        (`PoolLimits.max_count_and_bytes`). Once in the pool, local transactions are
        harder to evict (`eviction_candidates`).
        """
        batch = _TxAdmissionContext(base_fee, at_ms, is_local, self.limits)
        batch.dropped_transactions += self._drop_expired(at_ms)
        if is_local:
            self._recent_local_senders.extend(info.sender for info, _ in entries)
        admissions = []
        for info, raw in entries:
            tx_hash = info.hash
            if tx_hash in self._entries:
                admissions.append(_ALREADY_KNOWN_RESULT)
                continue
            account = accounts.get(info.sender, _EMPTY_ACCOUNT_STATE)
            queue = self._sender_queues.get(info.sender)
            if queue is None:
                queue = SenderQueue(info.sender, *account)
            elif account != (queue.nonce, queue.balance):
                batch.dropped_transactions += self._update_sender_nonce_and_balance(
                    queue, account[0], account[1]
                )
            admission = self._admit_transaction(info, raw, queue, batch)
            admissions.append(admission)
            if queue.txs:
                self._sender_queues[info.sender] = queue
            else:
                self._sender_queues.pop(info.sender, None)
        if self._contended_since_ms is None and self._waiting_sender_count > 1:
            self._contended_since_ms = at_ms
        dropped = mark_just_evicted_txs_as_refused(
            entries, admissions, batch.dropped_transactions
        )
        return AddTransactionsResult(admissions, self._record_drops(dropped))

    def _admit_transaction(
        self,
        info: TxSummary,
        raw: bytes,
        queue: SenderQueue,
        batch: _TxAdmissionContext,
    ) -> AdmissionResult:
        nonce = info.nonce
        if nonce < queue.nonce:
            detail = f"next nonce {queue.nonce}, tx nonce {nonce}"
            return AdmissionResult(RefusalReason.NONCE_TOO_LOW, detail)
        if not self.limits.is_authorized(info.sender):
            detail = f"this node's operator does not allow 0x{info.sender.hex()}"
            return AdmissionResult(RefusalReason.SENDER_NOT_AUTHORIZED, detail)
        if refusal := self.limits.refusal_if_unfit_for_any_block(
            info, len(raw), batch.base_fee
        ):
            return refusal
        if not batch.is_local and info.hash in self._quarantined_transactions:
            reason, until_ms = self._quarantined_transactions[info.hash]
            if batch.submitted_at_ms < until_ms:
                return AdmissionResult(RefusalReason.QUARANTINED, reason)
        old = queue.txs.get(nonce)
        if old is not None:
            return self._try_replace_transaction(old, info, raw, queue, batch)
        can_afford = queue.total_cost_wei + info.max_cost <= queue.balance
        if not (
            can_afford
            or self._drop_later_txs_to_free_funds(queue, nonce, info.max_cost, batch)
        ):
            return queue.insufficient_funds_refusal(info.max_cost)
        if len(queue.txs) >= self.limits.max_transactions_per_sender:
            detail = f"the sender has {len(queue.txs)} pending transactions"
            return AdmissionResult(RefusalReason.SENDER_LIMIT, detail)
        if nonce != queue.first_missing_nonce and self._is_queued_tx_limit_reached(
            queue
        ):
            detail = f"nonce {queue.first_missing_nonce} is missing, tx nonce {nonce}"
            return AdmissionResult(RefusalReason.TOO_MANY_NONCE_GAPPED, detail)
        if batch.is_local and self._would_wait_too_long(
            info, queue, batch.submitted_at_ms
        ):
            detail = "too many transactions wait for a block; send this one again later"
            return AdmissionResult(RefusalReason.OVERLOADED, detail)
        is_full = self._is_full(raw, batch.pool_capacity)
        if is_full and not self._evict_to_make_room(info, raw, queue, batch):
            return AdmissionResult(
                RefusalReason.POOL_FULL, f"{len(self._entries)} transactions"
            )
        old_gap_nonce = queue.first_missing_nonce
        queue.add_entry(self._create_and_index_entry(info, raw, batch))
        self._nonce_gapped_count += 1 - (queue.first_missing_nonce - old_gap_nonce)
        return ADMITTED_RESULT

    def _would_wait_too_long(
        self, info: TxSummary, queue: SenderQueue, at_ms: int
    ) -> bool:
        # Senders take turns in a block, so a sender's n-th transaction waits for at
        # most n transactions of each other sender, however many those have sent.
        turns = info.nonce - queue.nonce + 1
        other_senders = self._waiting_sender_count - bool(queue.txs)
        of_others = self.pending_and_queued_counts[0] - (
            queue.first_missing_nonce - queue.nonce
        )
        ahead = min(turns * other_senders, of_others)
        return self._is_backlog_exceeded(ahead, at_ms) and not self.outbids_backlog(
            info.priority_fee
        )

    def are_blocks_late(self, at_ms: int) -> bool:
        """Return whether the chain is falling behind. That precedes `is_backlogged`."""
        return self._backlog_limit.is_half_used(self._waiting_sender_count, at_ms)

    def is_backlogged(self, at_ms: int) -> bool:
        """Return whether the pool would refuse even a new sender for overload."""
        ahead = min(self._waiting_sender_count, self.pending_and_queued_counts[0])
        return self._is_backlog_exceeded(ahead, at_ms)

    def has_dominant_sender(self) -> bool:
        """Return whether one sender has submitted most of the latest transactions of
        this node's clients, whether they were accepted or not.
        """
        counts = Counter(self._recent_local_senders).values()
        return 2 * max(counts, default=0) > RECENT_SENDER_COUNT

    def outbids_backlog(self, priority_fee: int) -> bool:
        """Return whether a transaction would overtake most of the waiting ones."""
        return priority_fee > self._backlog_limit.typical_tip

    @property
    def _waiting_sender_count(self) -> int:
        return len(self._sender_queues) - self._stuck_sender_count

    def _is_backlog_exceeded(self, ahead: int, at_ms: int) -> bool:
        since_ms = self._contended_since_ms
        return since_ms is not None and self._backlog_limit.is_exceeded(
            ahead, since_ms, at_ms
        )

    def _create_and_index_entry(
        self, info: TxSummary, raw: bytes, batch: _TxAdmissionContext
    ) -> PoolEntry:
        self._last_arrival_number += 1
        entry = self._entries[info.hash] = PoolEntry(
            info, raw, self._last_arrival_number, batch.submitted_at_ms
        )
        self._size_bytes += len(raw)
        if batch.is_local:
            self._local_entries[info.hash] = entry
        return entry

    def _try_replace_transaction(
        self,
        old: PoolEntry,
        info: TxSummary,
        raw: bytes,
        queue: SenderQueue,
        batch: _TxAdmissionContext,
    ) -> AdmissionResult:
        if not self._replacement_rule.outbids(info, old, batch.submitted_at_ms):
            detail = f"tx nonce {info.nonce} is taken by 0x{old.info.hash.hex()}"
            return AdmissionResult(RefusalReason.REPLACEMENT_UNDERPRICED, detail)
        extra_cost = info.max_cost - old.info.max_cost
        if not self._drop_later_txs_to_free_funds(queue, info.nonce, extra_cost, batch):
            return queue.insufficient_funds_refusal(extra_cost)
        if self._size_bytes + len(raw) - len(old.raw) > self.limits.max_total_bytes:
            return AdmissionResult(RefusalReason.POOL_FULL, f"{self._size_bytes} bytes")
        self._remove_from_indexes(
            [queue.replace_entry(self._create_and_index_entry(info, raw, batch))]
        )
        batch.dropped_transactions.append(
            DroppedTransaction.from_entry(
                old, DropReason.REPLACED, f"0x{info.hash.hex()}"
            )
        )
        return AdmissionResult(replaced_hash=old.info.hash)

    def _drop_later_txs_to_free_funds(
        self,
        queue: SenderQueue,
        nonce: int,
        extra_cost: int,
        batch: _TxAdmissionContext,
    ) -> bool:
        """Try to free enough of the sender's balance for a new transaction, and return
        whether that succeeded.

        The new transaction has the nonce `nonce`, and raises the sender's total pending
        cost by the amount `extra_cost`, in wei. Funds are freed by dropping the
        sender's later transactions that are waiting for a missing nonce.
        """
        displaced = queue.transactions_displaced_by(nonce, extra_cost)
        for entry in displaced or ():
            self._remove_entry(queue, entry)
            detail = f"the transaction with nonce {nonce} needs the funds"
            batch.dropped_transactions.append(
                DroppedTransaction.from_entry(entry, DropReason.UNPAYABLE, detail)
            )
        return displaced is not None

    def _is_queued_tx_limit_reached(self, queue: SenderQueue) -> bool:
        return (
            queue.nonce_gapped_count >= self.limits.max_nonce_gapped_per_sender
            or self._nonce_gapped_count >= self.limits.max_nonce_gapped_transactions
        )

    def _is_full(self, raw: bytes, capacity: tuple[int, int]) -> bool:
        max_count, max_bytes = capacity
        return (
            len(self._entries) >= max_count or self._size_bytes + len(raw) > max_bytes
        )

    def _evict_to_make_room(
        self,
        info: TxSummary,
        raw: bytes,
        queue: SenderQueue,
        batch: _TxAdmissionContext,
    ) -> bool:
        """Evict lower-priority transactions from the full pool, and return whether the
        new transaction now fits.

        Finding transactions to evict requires a scan of all senders, so scans are kept
        rare. One scan evicts several transactions (`fraction_evicted_per_batch`). If a
        scan finds nothing to evict, that result is cached until the next block.
        """
        is_first = not queue.txs and info.nonce == queue.nonce
        max_count, max_bytes = capacity = self.limits.max_count_and_bytes(
            batch.is_local, is_first
        )
        if not self._is_full(raw, capacity):
            return True
        # The pool may already be above the size limit for local clients, because peers
        # have a higher limit. In that case, use the current size as the limit. Only the
        # space for this one transaction then has to be freed.
        capacity = (
            max(max_count, len(self._entries)),
            max(max_bytes, self._size_bytes),
        )
        new_rank = eviction_rank(info, queue, len(queue.txs) + 1, batch.base_fee)
        if self._lowest_eviction_rank is not None and not can_evict_for_new_transaction(
            self._lowest_eviction_rank, new_rank
        ):
            return False
        others = (other for other in self._sender_queues.values() if other is not queue)
        min_evictions = int(len(self._entries) * self.limits.fraction_evicted_per_batch)
        evicted_count = 0
        for victim_queue, victim in eviction_candidates(
            new_rank, others, batch.base_fee, self._local_entries
        ):
            batch.dropped_transactions.append(
                DroppedTransaction.from_evicted_entry(
                    self._remove_entry(victim_queue, victim)
                )
            )
            evicted_count += 1
            if evicted_count >= min_evictions and not self._is_full(raw, capacity):
                break
        self._remove_empty_queues()
        queues = self._sender_queues.values()
        self._lowest_eviction_rank = (
            None
            if evicted_count
            else lowest_eviction_rank(queues, batch.base_fee, self._local_entries)
        )
        return not self._is_full(raw, capacity)

    # Selection and queries

    def select_for_block(
        self,
        gas: int,
        max_bytes: int,
        base_fee: int,
        is_eligible: Callable[[Hash32], bool] | None = None,
    ) -> TransactionsForBlock:
        """Return the best transactions for the next block, in execution order (see
        `queues.select_best_transactions`). They stay in the pool until
        `on_block_finalized` reports them as included.
        """
        return select_best_transactions(
            self._sender_queues.values(), gas, max_bytes, base_fee, is_eligible
        )

    def has_executable_transaction(
        self, base_fee: int, ignored: Container[Hash32] = ()
    ) -> bool:
        """Return whether any sender's next transaction covers the base fee and is not
        in `ignored`.
        """
        if len(self._entries) == self._nonce_gapped_count:
            return False
        return any(
            next_tx_covers_base_fee(queue, base_fee)
            and queue.txs[queue.nonce].info.hash not in ignored
            for queue in self._sender_queues.values()
        )

    def get_entry(self, tx_hash: Hash32) -> PoolEntry | None:
        """Return a pending transaction, or None."""
        return self._entries.get(tx_hash)

    def get_many(self, hashes: Sequence[Hash32]) -> list[bytes | None]:
        """Return the raw transaction for each hash, or None where it is not pending."""
        entries = self._entries
        matches = [entries.get(tx_hash) for tx_hash in hashes]
        return [entry.raw if entry is not None else None for entry in matches]

    def oldest(self, count: int) -> list[tuple[Hash32, bytes]]:
        """Return up to `count` transactions in the order of their admission."""
        return [(h, entry.raw) for h, entry in islice(self._entries.items(), count)]

    def recent(self, count: int, at_ms: int) -> list[Hash32]:
        """Return the hashes of up to `count` transactions that entered the pool within
        the last MAX_TX_AGE_FOR_RESEND_MS, oldest first.
        """
        since_ms = at_ms - min(
            MAX_TX_AGE_FOR_RESEND_MS, self.limits.transaction_lifetime_ms // 2
        )
        recent_hashes = (
            h for h, entry in self._entries.items() if entry.at_ms >= since_ms
        )
        return list(islice(recent_hashes, count))

    def long_pending_tx_hashes(
        self, since_ms: int, base_fee: int = 0, local_only: bool = True
    ) -> Iterator[Hash32]:
        """Yield the hashes of the transactions that have been pending since `since_ms`
        or earlier, oldest first.

        Transactions that are behind a nonce gap or do not cover the base fee are
        skipped.
        """
        entries = self._local_entries if local_only else self._entries
        for info, _, _, at_ms in entries.values():
            if at_ms > since_ms:
                return
            is_executable = (
                info.nonce < self._sender_queues[info.sender].first_missing_nonce
            )
            if is_executable and info.max_fee >= base_fee:
                yield info.hash

    def next_block_exclusion_reason(self, tx_hash: Hash32, base_fee: int) -> str:
        """Return why a pending transaction cannot be in the next block, or ""."""
        entry = self._entries.get(tx_hash)
        if entry is None:
            return ""
        return self._sender_queues[entry.info.sender].next_block_exclusion_reason(
            entry.info, base_fee
        )

    def nonce_and_balance_by_sender(self) -> dict[Address, tuple[int, int]]:
        """Return the (nonce, balance) that the pool assumes for each sender."""
        return {
            sender: (queue.nonce, queue.balance)
            for sender, queue in self._sender_queues.items()
        }

    def next_nonce(self, sender: Address) -> int | None:
        """Return the nonce that follows the sender's executable transactions, or None
        if the sender has nothing in the pool.
        """
        queue = self._sender_queues.get(sender)
        return queue.first_missing_nonce if queue is not None else None

    def pending_and_queued_by_sender(self) -> PoolContent:
        """Return all transactions by sender, for txpool_content."""
        return _build_pool_content(self._sender_queues.values())

    def pending_and_queued_for_sender(self, sender: Address) -> PoolContent:
        """Return one sender's transactions, for txpool_contentFrom."""
        queue = self._sender_queues.get(sender)
        return _build_pool_content([queue] if queue is not None else [])

    def measure_backlog(
        self,
        included: Sequence[PoolEntry | None],
        gas_used: Sequence[int],
        base_fee: int,
        block_time_ms: int,
        at_ms: int,
    ) -> None:
        """Learn from a final block how much work the pool may accept (`BacklogLimit`).
        Call this after `on_block_finalized`. Without it, there is no such limit.
        """
        self._backlog_limit.on_block(included, gas_used, block_time_ms, at_ms)
        arrivals_ms = sorted(
            queue.txs[queue.nonce].at_ms
            for queue in self._sender_queues.values()
            if next_tx_covers_base_fee(queue, base_fee)
        )
        self._stuck_sender_count = len(self._sender_queues) - len(arrivals_ms)
        self._contended_since_ms = arrivals_ms[1] if len(arrivals_ms) > 1 else None

    # Removal

    def on_block_finalized(
        self,
        included: Iterable[Hash32],
        touched: Iterable[tuple[Address, int, int]],
        at_ms: int,
    ) -> list[DroppedTransaction]:
        """Remove the transactions that a final block included. Return any other
        transactions that were dropped because they became invalid or expired.

        `touched` holds (sender, nonce, balance) after the block. To report changed
        accounts without a block, pass an empty `included`.
        """
        included_hashes = frozenset(included)
        self._lowest_eviction_rank = None
        dropped = self._drop_expired(at_ms)
        for sender, nonce, balance in touched:
            queue = self._sender_queues.get(sender)
            if queue is not None:
                dropped += self._update_sender_nonce_and_balance(
                    queue, nonce, balance, included_hashes
                )
                if not queue.txs:
                    del self._sender_queues[sender]
        return self._record_drops(dropped)

    def _update_sender_nonce_and_balance(
        self,
        queue: SenderQueue,
        nonce: int,
        balance: int,
        included: frozenset[Hash32] = frozenset(),
    ) -> list[DroppedTransaction]:
        """Update a sender's account nonce and balance, and return the transactions that
        are dropped as a result.

        The update is ignored as outdated if the pool already knows a higher nonce.
        """
        if nonce < queue.nonce:
            return []
        queue.balance = balance
        dropped = [
            DroppedTransaction.from_entry(
                entry, DropReason.NONCE_USED, f"the next nonce is {nonce}"
            )
            for entry in self._advance_sender_nonce(queue, nonce)
            if entry.info.hash not in included
        ]
        for unpayable_nonce in queue.unaffordable_nonces():
            entry = self._remove_entry(queue, queue.txs[unpayable_nonce])
            detail = f"balance {balance}, tx cost {entry.info.max_cost}"
            dropped.append(
                DroppedTransaction.from_entry(entry, DropReason.UNPAYABLE, detail)
            )
        return dropped + self._evict_excess_txs_after_nonce_gap(queue)

    def drop(
        self, tx_hash: Hash32, reason: DropReason, detail: str = ""
    ) -> list[DroppedTransaction]:
        """Remove a transaction from the pool. The sender's transactions with higher
        nonces cannot be executed until another transaction fills the gap.
        """
        entry = self._entries.get(tx_hash)
        if entry is None:
            return []
        queue = self._sender_queues[entry.info.sender]
        self._remove_entry(queue, entry)
        dropped = [
            DroppedTransaction.from_entry(entry, reason, detail),
            *self._evict_excess_txs_after_nonce_gap(queue),
        ]
        if not queue.txs:
            del self._sender_queues[queue.address]
        return self._record_drops(dropped)

    def quarantine(self, tx_hash: Hash32, reason: str) -> list[DroppedTransaction]:
        """Remove a transaction whose execution failed unexpectedly, and refuse it from
        peers for QUARANTINE_DURATION_MS.

        Without the refusal, peers that still hold the transaction would send it back.
        This node's own clients may submit it again.
        """
        if len(self._quarantined_transactions) >= MAX_QUARANTINED_TRANSACTIONS:
            del self._quarantined_transactions[
                next(iter(self._quarantined_transactions))
            ]
        # This method does not know the current time, so it approximates it with the
        # time of the pool's last expiry check.
        self._quarantined_transactions[tx_hash] = (
            reason,
            self._last_expiry_check_at_ms + QUARANTINE_DURATION_MS,
        )
        return self.drop(tx_hash, DropReason.QUARANTINED, reason)

    def set_max_transaction_gas(self, gas: int) -> list[DroppedTransaction]:
        """Set the maximum gas limit of a transaction, and drop the pending transactions
        that exceed it.
        """
        self.limits = replace(self.limits, max_transaction_gas=gas)
        dropped = []
        for entry in [e for e in self._entries.values() if e.info.gas_limit > gas]:
            detail = (
                f"{RefusalReason.EXCEEDS_BLOCK_GAS_LIMIT}: "
                f"gas {entry.info.gas_limit}, limit {gas}"
            )
            dropped += self.drop(entry.info.hash, DropReason.INVALID, detail)
        return dropped

    def expire_transactions(self, at_ms: int) -> list[DroppedTransaction]:
        """Drop expired transactions, checking at most once per
        TX_EXPIRY_CHECK_INTERVAL_MS.
        """
        return self._record_drops(self._drop_expired(at_ms))

    def _record_drops(
        self, dropped: list[DroppedTransaction]
    ) -> list[DroppedTransaction]:
        if dropped:
            self.recent_drops.record(dropped)
        return dropped

    def _drop_expired(self, now_ms: int) -> list[DroppedTransaction]:
        if now_ms - self._last_expiry_check_at_ms < TX_EXPIRY_CHECK_INTERVAL_MS:
            return []
        self._last_expiry_check_at_ms = now_ms
        cutoff_ms = now_ms - self.limits.transaction_lifetime_ms
        gapped_cutoff_ms = now_ms - self.limits.nonce_gapped_lifetime_ms
        expired = []
        for entry in self._entries.values():
            if entry.at_ms > max(cutoff_ms, gapped_cutoff_ms):
                break
            queue = self._sender_queues[entry.info.sender]
            is_gapped = entry.info.nonce >= queue.first_missing_nonce
            if entry.at_ms <= (gapped_cutoff_ms if is_gapped else cutoff_ms):
                expired.append((queue, entry))
        dropped = [
            DroppedTransaction.from_entry(
                entry, DropReason.EXPIRED, queue.describe_nonce_gap(entry.info)
            )
            for queue, entry in expired
        ]
        for queue, entry in expired:
            self._remove_entry(queue, entry)
        for queue, _ in expired:
            dropped += self._evict_excess_txs_after_nonce_gap(queue)
        if expired:
            self._remove_empty_queues()
        return dropped

    def _advance_sender_nonce(self, queue: SenderQueue, nonce: int) -> list[PoolEntry]:
        old_count = queue.nonce_gapped_count
        stale_entries = queue.advance_nonce(nonce)
        self._nonce_gapped_count += queue.nonce_gapped_count - old_count
        self._remove_from_indexes(stale_entries)
        return stale_entries

    def _remove_entry(self, queue: SenderQueue, entry: PoolEntry) -> PoolEntry:
        old_count = queue.nonce_gapped_count
        queue.remove_entry(entry.info.nonce)
        self._nonce_gapped_count += queue.nonce_gapped_count - old_count
        self._remove_from_indexes([entry])
        return entry

    def _remove_from_indexes(self, entries: Iterable[PoolEntry]) -> None:
        for info, raw, _, _ in entries:
            del self._entries[info.hash]
            self._local_entries.pop(info.hash, None)
            self._size_bytes -= len(raw)

    def _evict_excess_txs_after_nonce_gap(
        self, queue: SenderQueue
    ) -> list[DroppedTransaction]:
        """Evict a sender's transactions, highest nonce first, until the number of
        transactions behind nonce gaps is within the limits again.
        """
        dropped = []
        while queue.nonce_gapped_count and (
            queue.nonce_gapped_count > self.limits.max_nonce_gapped_per_sender
            or self._nonce_gapped_count > self.limits.max_nonce_gapped_transactions
        ):
            entry = self._remove_entry(queue, queue.last_entry())
            detail = str(RefusalReason.TOO_MANY_NONCE_GAPPED)
            dropped.append(
                DroppedTransaction.from_entry(entry, DropReason.EVICTED, detail)
            )
        return dropped

    def _remove_empty_queues(self) -> None:
        self._sender_queues = {
            sender: queue for sender, queue in self._sender_queues.items() if queue.txs
        }


def _build_pool_content(queues: Iterable[SenderQueue]) -> PoolContent:
    pending = {}
    queued = {}
    for queue in queues:
        if queue.first_missing_nonce > queue.nonce:
            pending[queue.address] = queue.executable_entries()
        if queue.nonce_gapped_count:
            queued[queue.address] = queue.nonce_gapped_entries()
    return PoolContent(pending, queued)
