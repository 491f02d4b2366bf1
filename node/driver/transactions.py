"""Admits transactions from clients and peers to the pool, and gossips them."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from chandlery.node.chain.transaction import TxInfo
from chandlery.node.execution.executor import (
    ErrorKind,
    Executor,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.gossip.gossip import Gossip
from chandlery.node.gossip.messages import Status
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import (
    AdmissionResult,
    DroppedTransaction,
    DropReason,
    RefusalReason,
)

# These imports are for type checking only. The single-node development chain imports
# this module, and does not need the consensus code.
if TYPE_CHECKING:
    from chandlery.node.driver.body_fetcher import BodyFetcher
    from chandlery.node.driver.context import DriverContext
    from chandlery.node.driver.pacing import BlockPacer

MAX_ANNOUNCE_DELAY_MS = 1_000
"""Maximum delay between committing a block and announcing it to the validators in a
status message. Waiting often lets the status message travel together with this node's
next vote.
"""
STATUS_MIN_INTERVAL_MS = 250
"""Minimum interval between status messages that are sent together with votes."""
RESEND_PENDING_INTERVAL_MS = 10_000
"""Interval at which still pending transactions from this node's own clients are sent to
the peers again. The peers may have refused or dropped them the first time.
"""


class GossipRunner:
    """Sends pending transactions and this node's status (its chain head) to its peers.

    The status is sent periodically and after each commit. Non-validators get it
    immediately, because that is how they learn of a new block. Validators need it only
    if they have fallen behind, and a separate message would cost each of them a wakeup.
    So validators get the status together with the next vote, or after
    MAX_ANNOUNCE_DELAY_MS.
    """

    def __init__(self, context: "DriverContext", gossip: Gossip) -> None:
        self.gossip = gossip
        self._context = context
        self._timer = context.create_timer(self._on_timer)
        self._status_timer = context.create_timer(self.announce_status)
        self._status_due_at_ms = self._next_announce_allowed_at_ms = (
            self._resend_at_ms
        ) = 0
        self._has_unannounced_block = False
        """Whether a block was committed since the last status was sent."""
        context.on_transaction_dropped.subscribe(
            lambda dropped: gossip.on_transaction_evicted(dropped.raw_transaction)
        )

    @property
    def status(self) -> Status:
        """Return the status message for peers."""
        context, header = self._context, self._context.head.header
        has_log = context.ports.safety.load().can_sign
        return Status(header.number, header.digest, len(context.pool), has_log)

    def announce_status(self) -> None:
        """Send the status to all peers, and schedule the next periodic status."""
        self._has_unannounced_block = False
        self._context.ports.network.broadcast(self.status)
        now_ms = self._context.now_ms
        self._next_announce_allowed_at_ms = now_ms + STATUS_MIN_INTERVAL_MS
        self._schedule_status_announcement(
            now_ms + self._context.settings.status_interval_ms
        )

    def on_head(self) -> None:
        """Announce a new block: immediately to non-validators, and within
        MAX_ANNOUNCE_DELAY_MS to validators.
        """
        network, validators = self._context.ports.network, self._context.head.validators
        followers = [p.address for p in network.peers() if p.address not in validators]
        if followers:
            status = self.status
            for follower in followers:
                network.send(follower, status)
        self._has_unannounced_block = True
        soon_ms = self._context.now_ms + MAX_ANNOUNCE_DELAY_MS
        if soon_ms < self._status_due_at_ms:
            self._schedule_status_announcement(soon_ms)

    def on_outgoing_vote(self) -> None:
        """Announce a newly committed block together with an outgoing vote.

        Do nothing if the block was already announced, or if the last status message was
        sent too recently.
        """
        if (
            self._has_unannounced_block
            and self._context.now_ms >= self._next_announce_allowed_at_ms
        ):
            self.announce_status()

    def _schedule_status_announcement(self, due_ms: int) -> None:
        self._status_due_at_ms = due_ms
        self._status_timer.set(due_ms)

    def on_connected(self, peer: Address) -> None:
        """Send this node's status to a newly connected peer, and queue the pool's
        pending transactions for sending to that peer.
        """
        self._context.ports.network.send(peer, self.status)
        self.gossip.on_connected(peer, self._context.now_ms)
        self._schedule_timer()

    def on_disconnected(self, peer: Address) -> None:
        """Stop gossiping to a disconnected peer."""
        self.gossip.on_disconnected(peer)

    def on_status(self, peer: Address, theirs: Status) -> None:
        """Handle a peer's status message. Resend pending transactions if the peer's
        pool is much smaller than this node's, or if they have been pending for
        RESEND_PENDING_INTERVAL_MS.
        """
        context, now_ms = self._context, self._context.now_ms
        if self.gossip.on_status(peer, theirs, context.height, now_ms):
            self._schedule_timer()
        elif now_ms >= self._resend_at_ms:
            self._resend_at_ms = now_ms + RESEND_PENDING_INTERVAL_MS
            # Normally a node resends only its own clients' transactions. A
            # non-validator with inbound peers resends all overdue transactions, because
            # those peers may have no other path to the validators.
            is_relay = bool(self.gossip.relay_routes) and not context.is_validator
            since_ms, base_fee = (
                now_ms - RESEND_PENDING_INTERVAL_MS,
                context.next_base_fee,
            )
            self.rebroadcast(
                context.pool.overdue_hashes(since_ms, base_fee, not is_relay)
            )

    def rebroadcast(self, hashes: Iterable[Hash32]) -> None:
        """Send these pending transactions to all peers again, in case the peers have
        dropped them.
        """
        self.gossip.rebroadcast(hashes)
        self._schedule_timer()

    def on_transactions_admitted(
        self, transactions: Sequence[tuple[Hash32, bytes]], origin: Address | None
    ) -> None:
        """Gossip newly admitted transactions. `origin` is the peer that sent them, or
        None for a local client.
        """
        self.gossip.on_transactions_admitted(transactions, origin, self._context.now_ms)
        self._schedule_timer()

    def flush_now(self) -> None:
        """Send new transactions now, so that peers have them before the next proposal
        arrives.
        """
        self.gossip.flush_now()
        self._on_timer()

    def _on_timer(self) -> None:
        network = self._context.ports.network
        for outgoing in self.gossip.tick(self._context.now_ms):
            if outgoing.peer is None:
                network.broadcast(outgoing.message)
            else:
                network.send(outgoing.peer, outgoing.message)
        self._schedule_timer()

    def _schedule_timer(self) -> None:
        self._timer.set(self.gossip.deadline_ms())


MAX_QUEUED_TRANSACTIONS = 20_000
MAX_QUEUED_BYTES = 64_000_000
MAX_BATCH_SIZE = 2_048
MAX_INLINE_TRANSACTIONS, MAX_INLINE_BYTES = 2, 4_096
"""A batch up to this count and total size is checked on the event loop, because that is
faster than a thread switch.
"""
MAX_FULL_POOL_CHECKS_PER_BLOCK = 256
MAX_INVALID_PER_BATCH = 16
"""A peer is penalized if one batch from it contains more than this number of malformed
transactions. A few are tolerated, because the peer may run a different executor
implementation that decodes them differently.
"""
INVALID_ERROR_KINDS = (
    ErrorKind.MALFORMED,
    ErrorKind.BAD_SIGNATURE,
    ErrorKind.WRONG_CHAIN,
)

log = logging.getLogger(__name__)

NonceAndBalanceByAddress = dict[Address, tuple[int, int]]


SubmitResult = Hash32 | TxError
"""The result of submitting a transaction: its hash if the pool accepted it, or else the
error.
"""


@dataclass(slots=True)
class _QueuedSubmission:
    raw_transactions: list[bytes]
    origin_peer: Address | None
    result_future: "asyncio.Future[list[SubmitResult]] | None"
    gas_cap: int | None = None


class TransactionIntake:
    """The queue of incoming transactions. It recovers their senders in batches and adds
    them to the pool.

    The transactions that arrive in one iteration of the event loop form a batch. A
    large batch is processed on a thread, while new arrivals form the next batch.
    Clients get a result for each transaction; peers get none. When the queue is full,
    clients get an error. Peers' transactions are dropped then, and the peers resend
    them later.

    While the pool is full, only MAX_FULL_POOL_CHECKS_PER_BLOCK client transactions are
    processed per block. This lets transactions with a higher tip enter, without
    spending CPU time on thousands that would be refused. Peers that send many malformed
    transactions are penalized, because honest peers never forward those.
    """

    def __init__(
        self,
        context: "DriverContext",
        spreading: GossipRunner,
        fetching: "BodyFetcher",
        pacing: "BlockPacer",
    ) -> None:
        self._context = context
        self._block_pacer = pacing
        self._gossip = spreading
        self._body_fetcher = fetching
        self._queue: deque[_QueuedSubmission] = deque()
        self._current_batch: list[_QueuedSubmission] = []
        self._queued_transaction_count = self._queued_bytes = 0
        # Counts the client transactions that were submitted to a full pool since the
        # last block, as (block height, count).
        self._height_and_full_pool_checks = (-1, 0)
        self._is_running = False

    async def submit(
        self, raws: Sequence[bytes], gas_cap: int | None = None
    ) -> list[SubmitResult]:
        """Add a client's transactions to the pool. Return a hash or an error for each
        transaction, in order.

        Accepted transactions have been written to the on-disk journal when this
        returns. A transaction whose gas limit exceeds `gas_cap` is refused with
        `RefusalReason.GAS_CAP`. The caller may then measure how much gas it really
        uses, and submit it again without a cap.
        """
        if not self._has_queue_room(raws) or self._exceeds_full_pool_check_limit(
            len(raws)
        ):
            waiting = self._queued_transaction_count + len(self._context.pool)
            busy = (
                f"{RefusalReason.POOL_FULL}: {waiting} transactions are pending; "
                "try again"
            )
            return _refuse_all(raws, busy)
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[list[SubmitResult]] = loop.create_future()
        self._enqueue(_QueuedSubmission(list(raws), None, answer, gas_cap))
        return await answer

    def _has_queue_room(self, raw_txs: Sequence[bytes]) -> bool:
        size = self._queued_bytes + sum(map(len, raw_txs))
        return (
            self._queued_transaction_count + len(raw_txs) <= MAX_QUEUED_TRANSACTIONS
            and size <= MAX_QUEUED_BYTES
        )

    def _exceeds_full_pool_check_limit(self, count: int) -> bool:
        context, pool = self._context, self._context.pool
        transactions, size = pool.limits.capacity(is_local=True)
        if len(pool) < transactions and pool.size_bytes < size:
            return False
        height, checked_at = self._height_and_full_pool_checks
        if height != context.height:
            checked_at = 0
        self._height_and_full_pool_checks = (context.height, checked_at + count)
        return checked_at >= MAX_FULL_POOL_CHECKS_PER_BLOCK

    async def restore(self, raws: Sequence[bytes]) -> None:
        """Put the transactions that were pending before a restart back into the pool.
        Any that the pool now refuses are recorded as dropped and removed from the
        on-disk journal.
        """
        restored = 0
        for first in range(0, len(raws), MAX_BATCH_SIZE):
            answers = await self.submit(raws[first : first + MAX_BATCH_SIZE])
            hashes = [a.hash if isinstance(a, TxError) else a for a in answers]
            missing = [digest for digest in hashes if digest not in self._context.pool]
            self._context.ports.pool_journal.remove(missing)
            self._context.pool.recent_drops.record(
                DroppedTransaction(answer.hash, DropReason.INVALID, answer.message)
                for answer in answers
                if isinstance(answer, TxError)
            )
            restored += len(answers) - len(missing)
        if restored:
            log.info(
                "restored %d pending transactions from before the restart", restored
            )

    def enqueue_from_peer(self, raws: Sequence[bytes], peer: Address) -> None:
        """Queue a peer's new transactions for admission, or drop them if the queue is
        full.
        """
        if not raws or not self._has_queue_room(raws):
            return
        self._enqueue(_QueuedSubmission(list(raws), peer, None))

    def queued_count(self) -> int:
        """Count the transactions that have arrived and are not in the pool yet."""
        return self._queued_transaction_count

    def close(self) -> None:
        """Answer all waiting clients with an error."""
        for waiting in [*self._current_batch, *self._queue]:
            if waiting.result_future is not None and not waiting.result_future.done():
                waiting.result_future.set_result(
                    _refuse_all(waiting.raw_transactions, "the node is stopping")
                )

    def _enqueue(self, waiting: _QueuedSubmission) -> None:
        self._queue.append(waiting)
        self._queued_transaction_count += len(waiting.raw_transactions)
        self._queued_bytes += sum(map(len, waiting.raw_transactions))
        if not self._is_running:
            self._is_running = True
            self._context.tasks.spawn(self._run())

    async def _run(self) -> None:
        try:
            while self._queue:
                self._current_batch = self._next_batch()
                await self._admit_batch(self._current_batch)
        finally:
            self._is_running = False

    def _next_batch(self) -> list[_QueuedSubmission]:
        batch: list[_QueuedSubmission] = []
        size = 0
        while self._queue and (not batch or size < MAX_BATCH_SIZE):
            batch.append(self._queue.popleft())
            size += len(batch[-1].raw_transactions)
        return batch

    async def _admit_batch(self, batch: list[_QueuedSubmission]) -> None:
        context = self._context
        executor, digest = context.ports.executor, context.head.header.digest
        # Put the clients' transactions first, so that they can be added to the pool and
        # sent to peers in a single call.
        clients = [waiting for waiting in batch if waiting.result_future is not None]
        peers = [waiting for waiting in batch if waiting.result_future is None]
        batch = clients + peers
        raw_txs = [raw for waiting in batch for raw in waiting.raw_transactions]

        def recover_and_load_accounts() -> tuple[
            list[TxInfo | TxError], NonceAndBalanceByAddress
        ]:
            recovered = _recover_senders(executor, raw_txs)
            return recovered, _account_states_at(executor, digest, recovered)

        if (
            len(raw_txs) <= MAX_INLINE_TRANSACTIONS
            and sum(map(len, raw_txs)) <= MAX_INLINE_BYTES
        ):
            infos, accounts = recover_and_load_accounts()
        else:
            infos, accounts = await context.ports.workers.admission(
                recover_and_load_accounts
            )
        while digest != context.head.header.digest:
            # A block was committed while the senders' accounts were being read, so read
            # them again. With an outdated account nonce, the pool could hold a
            # transaction forever, waiting for a predecessor that is already in a block.
            digest = context.head.header.digest
            accounts = await context.ports.workers.admission(
                partial(_account_states_at, executor, digest, infos)
            )
        self._queued_transaction_count -= len(raw_txs)
        self._queued_bytes -= sum(map(len, raw_txs))
        caps = [
            waiting.gas_cap for waiting in clients for _ in waiting.raw_transactions
        ]
        offset = len(caps)
        capped = list(map(self._apply_gas_cap, infos[:offset], caps))
        answers = iter(self._add_to_pool(None, raw_txs[:offset], capped, accounts))
        for waiting in peers:
            end = offset + len(waiting.raw_transactions)
            admissions = self._add_to_pool(
                waiting.origin_peer,
                waiting.raw_transactions,
                infos[offset:end],
                accounts,
            )
            self._penalize_sending_peer(waiting.origin_peer, admissions)
            offset = end
        self._block_pacer.on_transactions_admitted()
        if clients and context.ports.pool_journal.has_unwritten_changes:
            await context.ports.workers.admission(context.ports.pool_journal.write)
        for waiting in clients:
            batch_answers = list(islice(answers, len(waiting.raw_transactions)))
            if waiting.result_future is not None and not waiting.result_future.done():
                waiting.result_future.set_result(batch_answers)

    def _apply_gas_cap(
        self, info: TxInfo | TxError, cap: int | None
    ) -> TxInfo | TxError:
        """Return a GAS_CAP error if the transaction's gas limit exceeds `cap`.
        Otherwise return `info` unchanged.

        There are two exceptions: a duplicate, and a transaction above the pool's own
        gas limit. Both are returned unchanged, so that the client gets the pool's more
        specific error.
        """
        if cap is None or isinstance(info, TxError) or info.gas_limit <= cap:
            return info
        pool = self._context.pool
        if info.gas_limit > pool.limits.max_transaction_gas or info.hash in pool:
            return info
        reason = (
            f"{RefusalReason.GAS_CAP}: it uses more than {cap} gas; split up its work"
        )
        return TxError(info.hash, RefusalReason.GAS_CAP, reason)

    def _add_to_pool(
        self,
        origin: Address | None,
        raw_txs: Sequence[bytes],
        infos: Sequence[TxInfo | TxError],
        accounts: NonceAndBalanceByAddress,
    ) -> list[SubmitResult]:
        if not raw_txs:
            return []
        context = self._context
        valid_txs = [
            (info, raw)
            for info, raw in zip(infos, raw_txs, strict=True)
            if isinstance(info, TxInfo)
        ]
        fee, now_ms = context.next_base_fee, context.now_ms
        result = context.pool.add(
            valid_txs, accounts, fee, now_ms, is_local=origin is None
        )
        answers, new = (
            build_submit_results(infos, result.admissions),
            dict[Hash32, bytes](),
        )
        for answer, raw in zip(answers, raw_txs, strict=True):
            if not isinstance(answer, TxError):
                new[answer] = raw
            # GAS_CAP errors are not counted as refusals, because the caller may submit
            # the transaction again without a cap.
            elif answer.kind is not RefusalReason.GAS_CAP:
                context.metrics.refused_transaction_counts[str(answer.kind)] += 1
                if origin is None and answer.kind is RefusalReason.ALREADY_KNOWN:
                    self._gossip.rebroadcast([answer.hash])
        if new:
            self._gossip.on_transactions_admitted(list(new.items()), origin)
            self._body_fetcher.on_transactions_admitted(new)
            context.on_transactions_admitted.publish_soon(tuple(new))
            if origin is None:
                context.ports.pool_journal.add(new)
        # Publish the dropped transactions after the accepted ones, because one
        # transaction may have been accepted and then replaced within this call.
        context.record_dropped_transactions(result.dropped_transactions)
        return answers

    def _penalize_sending_peer(
        self, origin: Address | None, answers: list[SubmitResult]
    ) -> None:
        refused = [answer.kind for answer in answers if isinstance(answer, TxError)]
        if origin is None or not refused:
            return
        self._context.ports.on_rejected_transactions(origin, len(refused))
        if sum(kind in INVALID_ERROR_KINDS for kind in refused) > MAX_INVALID_PER_BATCH:
            reason = "it sent many malformed transactions"
            self._context.ports.network.report(origin, reason)


def build_submit_results(
    infos: Sequence[TxInfo | TxError], admissions: Sequence[AdmissionResult]
) -> list[SubmitResult]:
    """Return a hash or an error for each transaction in a batch.

    `infos` has one entry per transaction: the decoded transaction, or an error.
    `admissions` has the pool's decision for each decoded transaction, in the same
    order.
    """
    remaining = iter(admissions)
    answers: list[SubmitResult] = []
    for info in infos:
        if isinstance(info, TxError):
            answers.append(info)
        elif refusal := (admission := next(remaining)).refusal:
            answers.append(TxError(info.hash, refusal, admission.message))
        else:
            answers.append(info.hash)
    return answers


def _refuse_all(raw_txs: Sequence[bytes], message: str) -> list[SubmitResult]:
    return [
        TxError(keccak256(raw), RefusalReason.POOL_FULL, message) for raw in raw_txs
    ]


def _account_states_at(
    executor: Executor, digest: Hash32, infos: Sequence[TxInfo | TxError]
) -> NonceAndBalanceByAddress:
    """Return each sender's (nonce, balance) after the block `digest`. If that block's
    state has been pruned, return an empty dict; the caller then retries with a newer
    block.
    """
    senders = list(dict.fromkeys(i.sender for i in infos if isinstance(i, TxInfo)))
    try:
        account_states = executor.view(digest).accounts(senders)
    except UnknownState:
        return {}
    return dict(zip(senders, account_states, strict=True))


def _recover_senders(
    executor: Executor, raw_txs: Sequence[bytes]
) -> list[TxInfo | TxError]:
    """Recover the senders of all transactions in one executor call. If that call raises
    an exception, retry the transactions one by one, and return an error for each one
    that raises.
    """
    try:
        return executor.recover_senders(raw_txs)
    except ExecutorFailed:
        raise
    # A hostile transaction may raise any exception, which must not stop the node.
    except Exception as error:
        if len(raw_txs) == 1:
            log.error(
                "the executor crashed while decoding a transaction", exc_info=error
            )
            reason = f"decoding failed: {error!r}"
            return [TxError(keccak256(raw_txs[0]), ErrorKind.MALFORMED, reason)]
        return [found for raw in raw_txs for found in _recover_senders(executor, [raw])]
