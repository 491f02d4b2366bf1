"""Admits transactions from clients and peers to the pool, and gossips them."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from chandlery.node.chain.transaction import TxSummary
from chandlery.node.execution.executor import (
    ErrorKind,
    Executor,
    ExecutorFailed,
    TxError,
    UnknownState,
)
from chandlery.node.execution.validation import recover_senders_for_admission
from chandlery.node.gossip.gossip import TransactionGossip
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

MAX_BLOCK_ANNOUNCE_DELAY_MS = 1_000
"""Maximum delay between committing a block and announcing it to the validators in a
status message. Waiting often lets the status message travel together with this node's
next vote.
"""
MIN_STATUS_MESSAGE_INTERVAL_MS = 250
"""Minimum interval between status messages that are sent together with votes."""
PENDING_TX_RESEND_INTERVAL_MS = 10_000
"""Interval at which still pending transactions from this node's own clients are sent to
the peers again. The peers may have refused or dropped them the first time.
"""


class GossipRunner:
    """Sends pending transactions and this node's status (its chain head) to its peers.

    The status is sent periodically and after each commit. Non-validators get it
    immediately, because that is how they learn of a new block. Validators need it only
    if they have fallen behind, and a separate message would cost each of them a wakeup.
    So validators get the status together with the next vote, or after
    MAX_BLOCK_ANNOUNCE_DELAY_MS.
    """

    def __init__(self, context: "DriverContext", gossip: TransactionGossip) -> None:
        self.gossip = gossip
        self._context = context
        self._gossip_timer = context.create_timer(self._on_gossip_timer)
        self._status_timer = context.create_timer(self.announce_status)
        self._status_due_at_ms = self._next_announce_allowed_at_ms = (
            self._next_tx_resend_at_ms
        ) = 0
        self._has_unannounced_block = False
        """Whether a block was committed since the last status was sent."""
        context.dropped_transaction_topic.subscribe(
            lambda dropped: gossip.on_transaction_evicted(dropped.raw_transaction)
        )

    @property
    def status_message(self) -> Status:
        """Return the status message for peers."""
        context = self._context
        header = self._context.head.header
        has_log = context.ports.safety_log.load().can_sign
        return Status(header.number, header.digest, len(context.pool), has_log)

    def announce_status(self) -> None:
        """Send the status to all peers, and schedule the next periodic status."""
        self._has_unannounced_block = False
        self._context.ports.network.broadcast(self.status_message)
        now_ms = self._context.now_ms
        self._next_announce_allowed_at_ms = now_ms + MIN_STATUS_MESSAGE_INTERVAL_MS
        self._schedule_status_announcement(
            now_ms + self._context.settings.status_interval_ms
        )

    def on_head(self) -> None:
        """Announce a new block: immediately to non-validators, and within
        MAX_BLOCK_ANNOUNCE_DELAY_MS to validators.
        """
        network = self._context.ports.network
        validators = self._context.head.validators
        followers = [p.address for p in network.peers() if p.address not in validators]
        if followers:
            status = self.status_message
            for follower in followers:
                network.send(follower, status)
        self._has_unannounced_block = True
        deadline_ms = self._context.now_ms + MAX_BLOCK_ANNOUNCE_DELAY_MS
        if deadline_ms < self._status_due_at_ms:
            self._schedule_status_announcement(deadline_ms)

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
        self._context.ports.network.send(peer, self.status_message)
        self.gossip.on_connected(peer, self._context.now_ms)
        self._schedule_gossip_timer()

    def on_disconnected(self, peer: Address) -> None:
        """Stop gossiping to a disconnected peer."""
        self.gossip.on_disconnected(peer)

    def on_status(self, peer: Address, theirs: Status) -> None:
        """Handle a peer's status message. Resend pending transactions if the peer's
        pool is much smaller than this node's, or if they have been pending for
        PENDING_TX_RESEND_INTERVAL_MS.
        """
        context = self._context
        now_ms = self._context.now_ms
        if self.gossip.on_status(peer, theirs, context.head_height, now_ms):
            self._schedule_gossip_timer()
        elif now_ms >= self._next_tx_resend_at_ms:
            self._next_tx_resend_at_ms = now_ms + PENDING_TX_RESEND_INTERVAL_MS
            # Normally a node resends only its own clients' transactions. A
            # non-validator with inbound peers resends all overdue transactions, because
            # those peers may have no other path to the validators.
            is_relay = (
                bool(self.gossip.relay_targets_by_origin) and not context.is_validator
            )
            since_ms = now_ms - PENDING_TX_RESEND_INTERVAL_MS
            base_fee = context.next_base_fee
            self.rebroadcast_transactions(
                context.pool.long_pending_tx_hashes(since_ms, base_fee, not is_relay)
            )
            # A validator can neither include nor drop these on its own, so the others
            # must hold them too.
            self.rebroadcast_transactions(context.postponed_transactions)

    def rebroadcast_transactions(self, hashes: Iterable[Hash32]) -> None:
        """Send these pending transactions to all peers again, in case the peers have
        dropped them.
        """
        self.gossip.rebroadcast_transactions(hashes)
        self._schedule_gossip_timer()

    def on_transactions_admitted(
        self, transactions: Sequence[tuple[Hash32, bytes]], origin: Address | None
    ) -> None:
        """Gossip newly admitted transactions. `origin` is the peer that sent them, or
        None for a local client.
        """
        self.gossip.on_transactions_admitted(transactions, origin, self._context.now_ms)
        self._schedule_gossip_timer()

    def flush_new_transactions(self) -> None:
        """Send new transactions now, so that peers have them before the next proposal
        arrives.
        """
        self.gossip.flush_local_txs_on_next_tick()
        self._on_gossip_timer()

    def _on_gossip_timer(self) -> None:
        network = self._context.ports.network
        for outgoing in self.gossip.tick(self._context.now_ms):
            if outgoing.peer is None:
                network.broadcast(outgoing.message)
            else:
                network.send(outgoing.peer, outgoing.message)
        self._schedule_gossip_timer()

    def _schedule_gossip_timer(self) -> None:
        self._gossip_timer.set(self.gossip.next_tick_at_ms())


MAX_QUEUED_TRANSACTIONS = 20_000
MAX_QUEUED_BYTES = 64_000_000
PREFERRED_TXS_PER_BATCH = 2_048
MAX_TXS_TO_ADMIT_ON_EVENT_LOOP, MAX_BYTES_TO_ADMIT_ON_EVENT_LOOP = 2, 4_096
"""A batch up to this count and total size is checked on the event loop, because that is
faster than a thread switch.
"""
MAX_INVALID_TXS_PER_BATCH = 16
"""A peer is penalized if one batch from it contains more than this number of malformed
transactions. A few are tolerated, because the peer may run a different executor
implementation that decodes them differently.
"""
PENALIZED_TX_ERROR_KINDS = (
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
    result_future: asyncio.Future[list[SubmitResult]] | None


class IncomingTransactionQueue:
    """The queue of incoming transactions. It recovers their senders in batches and adds
    them to the pool.

    The transactions that arrive in one iteration of the event loop form a batch. A
    large batch is processed on a thread, while new arrivals form the next batch.
    Clients get a result for each transaction; peers get none. When the queue is full,
    clients get an error. Peers' transactions are dropped then, and the peers resend
    them later.

    Peers that send many malformed transactions are penalized, because honest peers
    never forward those.
    """

    def __init__(
        self,
        context: "DriverContext",
        gossip: GossipRunner,
        fetching: "BodyFetcher",
        block_pacer: "BlockPacer",
    ) -> None:
        self._context = context
        self._block_pacer = block_pacer
        self._gossip = gossip
        self._body_fetcher = fetching
        self._queue: deque[_QueuedSubmission] = deque()
        self._current_batch: list[_QueuedSubmission] = []
        self._queued_transaction_count = self._queued_bytes = 0
        self._is_running = False

    async def submit(self, raws: Sequence[bytes]) -> list[SubmitResult]:
        """Add a client's transactions to the pool. Return a hash or an error for each
        transaction, in order.

        Accepted transactions have been written to the on-disk journal when this
        returns.
        """
        if not self._has_queue_room(raws):
            reason = f"{self._queued_transaction_count} transactions await admission"
            return self._refuse(raws, f"{RefusalReason.POOL_FULL}: {reason}; try again")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[SubmitResult]] = loop.create_future()
        self._enqueue(_QueuedSubmission(list(raws), None, future))
        return await future

    def _has_queue_room(self, raw_txs: Sequence[bytes]) -> bool:
        size = self._queued_bytes + sum(map(len, raw_txs))
        return (
            self._queued_transaction_count + len(raw_txs) <= MAX_QUEUED_TRANSACTIONS
            and size <= MAX_QUEUED_BYTES
        )

    def _refuse(self, raws: Sequence[bytes], message: str) -> list[SubmitResult]:
        """Refuse transactions without checking them. The sender of one that was
        accepted before is told so, or it might pay a second time.
        """
        pool, store = self._context.pool, self._context.ports.store
        known = RefusalReason.ALREADY_KNOWN
        return [
            TxError(tx_hash, known, str(known))
            if tx_hash in pool or store.transaction_location(tx_hash) is not None
            else TxError(tx_hash, RefusalReason.POOL_FULL, message)
            for tx_hash in map(keccak256, raws)
        ]

    async def restore_pending_transactions(self, raws: Sequence[bytes]) -> None:
        """Put the transactions that were pending before a restart back into the pool.
        Any that the pool now refuses are recorded as dropped and removed from the
        on-disk journal.
        """
        restored_count = 0
        for start in range(0, len(raws), PREFERRED_TXS_PER_BATCH):
            results = await self.submit(raws[start : start + PREFERRED_TXS_PER_BATCH])
            hashes = [a.hash if isinstance(a, TxError) else a for a in results]
            missing = [digest for digest in hashes if digest not in self._context.pool]
            self._context.ports.pool_journal.remove(missing)
            self._context.pool.recent_drops.record(
                DroppedTransaction(result.hash, DropReason.INVALID, result.message)
                for result in results
                if isinstance(result, TxError)
            )
            restored_count += len(results) - len(missing)
        if restored_count:
            log.info(
                "restored %d pending transactions from before the restart",
                restored_count,
            )

    def enqueue_from_peer(self, raws: Sequence[bytes], peer: Address) -> None:
        """Queue a peer's new transactions for admission, or drop them if the queue is
        full.
        """
        if not raws or not self._has_queue_room(raws):
            return
        self._enqueue(_QueuedSubmission(list(raws), peer, None))

    def queued_transaction_count(self) -> int:
        """Count the transactions that have arrived and are not in the pool yet."""
        return self._queued_transaction_count

    def close(self) -> None:
        """Answer all waiting clients with an error."""
        for submission in [*self._current_batch, *self._queue]:
            if (
                submission.result_future is not None
                and not submission.result_future.done()
            ):
                submission.result_future.set_result(
                    self._refuse(submission.raw_transactions, "the node is stopping")
                )

    def _enqueue(self, submission: _QueuedSubmission) -> None:
        self._queue.append(submission)
        self._queued_transaction_count += len(submission.raw_transactions)
        self._queued_bytes += sum(map(len, submission.raw_transactions))
        if not self._is_running:
            self._is_running = True
            self._context.tasks.spawn(self._drain_queue())

    async def _drain_queue(self) -> None:
        try:
            while self._queue:
                self._current_batch = self._next_batch()
                await self._admit_batch(self._current_batch)
        finally:
            self._is_running = False

    def _next_batch(self) -> list[_QueuedSubmission]:
        batch: list[_QueuedSubmission] = []
        size = 0
        while self._queue and (not batch or size < PREFERRED_TXS_PER_BATCH):
            batch.append(self._queue.popleft())
            size += len(batch[-1].raw_transactions)
        return batch

    async def _admit_batch(self, batch: list[_QueuedSubmission]) -> None:
        context = self._context
        executor = context.ports.executor
        digest = context.head.header.digest
        # Put the clients' transactions first, so that they can be added to the pool and
        # sent to peers in a single call.
        from_clients = [item for item in batch if item.result_future is not None]
        from_peers = [item for item in batch if item.result_future is None]
        batch = from_clients + from_peers
        raw_txs = [raw for item in batch for raw in item.raw_transactions]

        def recover_and_load_accounts() -> tuple[
            list[TxSummary | TxError], NonceAndBalanceByAddress
        ]:
            recovered = _recover_senders(executor, raw_txs)
            return recovered, _read_sender_accounts(executor, digest, recovered)

        if (
            len(raw_txs) <= MAX_TXS_TO_ADMIT_ON_EVENT_LOOP
            and sum(map(len, raw_txs)) <= MAX_BYTES_TO_ADMIT_ON_EVENT_LOOP
        ):
            infos, accounts = recover_and_load_accounts()
        else:
            infos, accounts = await context.ports.workers.run_on_tx_admission_thread(
                recover_and_load_accounts
            )
        while digest != context.head.header.digest:
            # A block was committed while the senders' accounts were being read, so read
            # them again. With an outdated account nonce, the pool could hold a
            # transaction forever, waiting for a predecessor that is already in a block.
            digest = context.head.header.digest
            accounts = await context.ports.workers.run_on_tx_admission_thread(
                partial(_read_sender_accounts, executor, digest, infos)
            )
        self._queued_transaction_count -= len(raw_txs)
        self._queued_bytes -= sum(map(len, raw_txs))
        offset = sum([len(item.raw_transactions) for item in from_clients])
        results = iter(
            self._add_to_pool(None, raw_txs[:offset], infos[:offset], accounts)
        )
        for submission in from_peers:
            end = offset + len(submission.raw_transactions)
            admissions = self._add_to_pool(
                submission.origin_peer,
                submission.raw_transactions,
                infos[offset:end],
                accounts,
            )
            self._penalize_sending_peer(submission.origin_peer, admissions)
            offset = end
        self._block_pacer.on_transactions_admitted()
        if from_clients and context.ports.pool_journal.has_unwritten_changes:
            await context.ports.workers.run_on_tx_admission_thread(
                context.ports.pool_journal.write
            )
        for submission in from_clients:
            client_results = list(islice(results, len(submission.raw_transactions)))
            future = submission.result_future
            if future is not None and not future.done():
                future.set_result(client_results)

    def _add_to_pool(
        self,
        origin: Address | None,
        raw_txs: Sequence[bytes],
        infos: Sequence[TxSummary | TxError],
        accounts: NonceAndBalanceByAddress,
    ) -> list[SubmitResult]:
        if not raw_txs:
            return []
        context = self._context
        valid_txs = [
            (info, raw)
            for info, raw in zip(infos, raw_txs, strict=True)
            if isinstance(info, TxSummary)
        ]
        fee = context.next_base_fee
        now_ms = context.now_ms
        result = context.pool.add_transactions(
            valid_txs, accounts, fee, now_ms, is_local=origin is None
        )
        outcomes = build_submit_results(infos, result.admission_results)
        new_txs = dict[Hash32, bytes]()
        for outcome, raw in zip(outcomes, raw_txs, strict=True):
            if not isinstance(outcome, TxError):
                new_txs[outcome] = raw
            else:
                context.metrics.refused_transaction_counts[str(outcome.kind)] += 1
                if origin is None and outcome.kind is RefusalReason.ALREADY_KNOWN:
                    self._gossip.rebroadcast_transactions([outcome.hash])
        if new_txs:
            self._gossip.on_transactions_admitted(list(new_txs.items()), origin)
            self._body_fetcher.on_transactions_admitted(new_txs)
            context.admitted_transactions_topic.publish_soon(tuple(new_txs))
            if origin is None:
                context.ports.pool_journal.add(new_txs)
        # Publish the dropped transactions after the accepted ones, because one
        # transaction may have been accepted and then replaced within this call.
        context.record_dropped_transactions(result.dropped_transactions)
        return outcomes

    def _penalize_sending_peer(
        self, origin: Address | None, results: list[SubmitResult]
    ) -> None:
        refusals = [result.kind for result in results if isinstance(result, TxError)]
        if origin is None or not refusals:
            return
        self._context.ports.on_rejected_transactions(origin, len(refusals))
        if (
            sum(kind in PENALIZED_TX_ERROR_KINDS for kind in refusals)
            > MAX_INVALID_TXS_PER_BATCH
        ):
            reason = "it sent many malformed transactions"
            self._context.ports.network.report(origin, reason)


def build_submit_results(
    infos: Sequence[TxSummary | TxError], admissions: Sequence[AdmissionResult]
) -> list[SubmitResult]:
    """Return a hash or an error for each transaction in a batch.

    `infos` has one entry per transaction: the decoded transaction, or an error.
    `admissions` has the pool's decision for each decoded transaction, in the same
    order.
    """
    remaining = iter(admissions)
    results: list[SubmitResult] = []
    for info in infos:
        if isinstance(info, TxError):
            results.append(info)
        elif refusal := (admission := next(remaining)).refusal:
            results.append(TxError(info.hash, refusal, admission.message))
        else:
            results.append(info.hash)
    return results


def _read_sender_accounts(
    executor: Executor, digest: Hash32, infos: Sequence[TxSummary | TxError]
) -> NonceAndBalanceByAddress:
    """Return each sender's (nonce, balance) after the block `digest`. If that block's
    state has been pruned, return an empty dict; the caller then retries with a newer
    block.
    """
    senders = list(dict.fromkeys(i.sender for i in infos if isinstance(i, TxSummary)))
    try:
        account_states = executor.view(digest).accounts(senders)
    except UnknownState:
        return {}
    return dict(zip(senders, account_states, strict=True))


def _recover_senders(
    executor: Executor, raw_txs: Sequence[bytes]
) -> list[TxSummary | TxError]:
    """Recover the senders of all transactions in one executor call. If that call raises
    an exception, retry the transactions one by one, and return an error for each one
    that raises.
    """
    try:
        return recover_senders_for_admission(executor, raw_txs)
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
        return [info for raw in raw_txs for info in _recover_senders(executor, [raw])]
