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
from chandlery.node.txpool.queues import Admission, Dropped, DropReason, Refusal

# These imports are for type checking only. The single-node development chain imports
# this module, and does not need the consensus code.
if TYPE_CHECKING:
    from chandlery.node.driver.context import Context
    from chandlery.node.driver.fetching import BodyFetcher
    from chandlery.node.driver.pacing import Pacing

AFTER_COMMIT_MS = 1_000
"""Maximum delay between committing a block and announcing it to the validators in a
status message. Waiting often lets the status message travel together with this node's
next vote.
"""
STATUS_MIN_INTERVAL_MS = 250
"""Minimum interval between status messages that are sent together with votes."""
OVERDUE_MS = 10_000
"""Interval at which still pending transactions from this node's own clients are sent to
the peers again. The peers may have refused or dropped them the first time.
"""


class GossipRunner:
    """Sends pending transactions and this node's status (its chain head) to its peers.

    The status is sent periodically and after each commit. Non-validators get it
    immediately, because that is how they learn of a new block. Validators need it only
    if they have fallen behind, and a separate message would cost each of them a wakeup.
    So validators get the status together with the next vote, or after AFTER_COMMIT_MS.
    """

    def __init__(self, context: "Context", gossip: Gossip) -> None:
        self.gossip = gossip
        self._context = context
        self._alarm = context.alarm(self._on_due)
        self._status_alarm = context.alarm(self.announce)
        self._status_due_ms = self._news_from_ms = self._overdue_at_ms = 0
        self._has_news = False
        """Whether a block was committed since the last status was sent."""
        context.dropped.subscribe(lambda dropped: gossip.on_evicted(dropped.raw))

    @property
    def status(self) -> Status:
        """Return the status message for peers."""
        context, header = self._context, self._context.head.header
        has_log = context.ports.safety.load().can_sign
        return Status(header.number, header.digest, len(context.pool), has_log)

    def announce(self) -> None:
        """Send the status to all peers, and schedule the next periodic status."""
        self._has_news = False
        self._context.ports.network.broadcast(self.status)
        now_ms = self._context.now_ms
        self._news_from_ms = now_ms + STATUS_MIN_INTERVAL_MS
        self._announce_at(now_ms + self._context.settings.status_interval_ms)

    def on_head(self) -> None:
        """Announce a new block: immediately to non-validators, and within
        AFTER_COMMIT_MS to validators.
        """
        network, validators = self._context.ports.network, self._context.head.validators
        followers = [p.address for p in network.peers() if p.address not in validators]
        if followers:
            status = self.status
            for follower in followers:
                network.send(follower, status)
        self._has_news = True
        soon_ms = self._context.now_ms + AFTER_COMMIT_MS
        if soon_ms < self._status_due_ms:
            self._announce_at(soon_ms)

    def on_vote(self) -> None:
        """Announce a newly committed block together with an outgoing vote.

        Do nothing if the block was already announced, or if the last status message was
        sent too recently.
        """
        if self._has_news and self._context.now_ms >= self._news_from_ms:
            self.announce()

    def _announce_at(self, due_ms: int) -> None:
        self._status_due_ms = due_ms
        self._status_alarm.set(due_ms)

    def on_connected(self, peer: Address) -> None:
        """Send this node's status to a newly connected peer, and queue the pool's
        pending transactions for sending to that peer.
        """
        self._context.ports.network.send(peer, self.status)
        self.gossip.on_connected(peer, self._context.now_ms)
        self._set_alarm()

    def on_disconnected(self, peer: Address) -> None:
        """Stop gossiping to a disconnected peer."""
        self.gossip.on_disconnected(peer)

    def on_status(self, peer: Address, theirs: Status) -> None:
        """Handle a peer's status message. Resend pending transactions if the peer's
        pool is much smaller than this node's, or if they have been pending for
        OVERDUE_MS.
        """
        context, now_ms = self._context, self._context.now_ms
        if self.gossip.on_status(peer, theirs, context.height, now_ms):
            self._set_alarm()
        elif now_ms >= self._overdue_at_ms:
            self._overdue_at_ms = now_ms + OVERDUE_MS
            # Normally a node resends only its own clients' transactions. A
            # non-validator with inbound peers resends all overdue transactions, because
            # those peers may have no other path to the validators.
            is_relay = bool(self.gossip.routes) and not context.is_validator
            since_ms, base_fee = now_ms - OVERDUE_MS, context.next_base_fee
            self.send_again(context.pool.overdue(since_ms, base_fee, not is_relay))

    def send_again(self, hashes: Iterable[Hash32]) -> None:
        """Send these pending transactions to all peers again, in case the peers have
        dropped them.
        """
        self.gossip.send_again(hashes)
        self._set_alarm()

    def on_admitted(
        self, transactions: Sequence[tuple[Hash32, bytes]], origin: Address | None
    ) -> None:
        """Gossip newly admitted transactions. `origin` is the peer that sent them, or
        None for a local client.
        """
        self.gossip.on_admitted(transactions, origin, self._context.now_ms)
        self._set_alarm()

    def hurry(self) -> None:
        """Send new transactions now, so that peers have them before the next proposal
        arrives.
        """
        self.gossip.hurry()
        self._on_due()

    def _on_due(self) -> None:
        network = self._context.ports.network
        for outgoing in self.gossip.tick(self._context.now_ms):
            if outgoing.peer is None:
                network.broadcast(outgoing.message)
            else:
                network.send(outgoing.peer, outgoing.message)
        self._set_alarm()

    def _set_alarm(self) -> None:
        self._alarm.set(self.gossip.deadline_ms())


MAX_WAITING = 20_000
MAX_WAITING_BYTES = 64_000_000
MAX_BATCH = 2_048
INLINE_TRANSACTIONS, INLINE_BYTES = 2, 4_096
"""A batch up to this count and total size is checked on the event loop, because that is
faster than a thread switch.
"""
MAX_CHECKED_WHEN_FULL = 256
MAX_JUNK = 16
"""A peer is penalized if one batch from it contains more than this number of malformed
transactions. A few are tolerated, because the peer may run a different executor
implementation that decodes them differently.
"""
JUNK = (ErrorKind.MALFORMED, ErrorKind.BAD_SIGNATURE, ErrorKind.WRONG_CHAIN)

log = logging.getLogger(__name__)

Accounts = dict[Address, tuple[int, int]]


Answer = Hash32 | TxError
"""The result of submitting a transaction: its hash if the pool accepted it, or else the
error.
"""


@dataclass(slots=True)
class _Waiting:
    raws: list[bytes]
    origin: Address | None
    answer: "asyncio.Future[list[Answer]] | None"
    gas_cap: int | None = None


class TransactionIntake:
    """The queue of incoming transactions. It recovers their senders in batches and adds
    them to the pool.

    The transactions that arrive in one iteration of the event loop form a batch. A
    large batch is processed on a thread, while new arrivals form the next batch.
    Clients get a result for each transaction; peers get none. When the queue is full,
    clients get an error. Peers' transactions are dropped then, and the peers resend
    them later.

    While the pool is full, only MAX_CHECKED_WHEN_FULL client transactions are processed
    per block. This lets transactions with a higher tip enter, without spending CPU time
    on thousands that would be refused. Peers that send many malformed transactions are
    penalized, because honest peers never forward those.
    """

    def __init__(
        self,
        context: "Context",
        spreading: GossipRunner,
        fetching: "BodyFetcher",
        pacing: "Pacing",
    ) -> None:
        self._context = context
        self._pacing = pacing
        self._spreading = spreading
        self._fetching = fetching
        self._waiting: deque[_Waiting] = deque()
        self._admitting: list[_Waiting] = []
        self._count = self._bytes = 0
        # Counts the client transactions that were submitted to a full pool since the
        # last block, as (block height, count).
        self._looked_at = (-1, 0)
        self._is_running = False

    async def submit(
        self, raws: Sequence[bytes], gas_cap: int | None = None
    ) -> list[Answer]:
        """Add a client's transactions to the pool. Return a hash or an error for each
        transaction, in order.

        Accepted transactions have been written to the on-disk journal when this
        returns. A transaction whose gas limit exceeds `gas_cap` is refused with
        `Refusal.GAS_CAP`. The caller may then measure how much gas it really uses, and
        submit it again without a cap.
        """
        if not self._has_room(raws) or self._is_overrun(len(raws)):
            waiting = self._count + len(self._context.pool)
            busy = f"{Refusal.POOL_FULL}: {waiting} transactions are pending; try again"
            return _refuse_all(raws, busy)
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[list[Answer]] = loop.create_future()
        self._enqueue(_Waiting(list(raws), None, answer, gas_cap))
        return await answer

    def _has_room(self, raws: Sequence[bytes]) -> bool:
        size = self._bytes + sum(map(len, raws))
        return self._count + len(raws) <= MAX_WAITING and size <= MAX_WAITING_BYTES

    def _is_overrun(self, count: int) -> bool:
        context, pool = self._context, self._context.pool
        transactions, size = pool.limits.room(is_local=True)
        if len(pool) < transactions and pool.size_bytes < size:
            return False
        height, looked_at = self._looked_at
        if height != context.height:
            looked_at = 0
        self._looked_at = (context.height, looked_at + count)
        return looked_at >= MAX_CHECKED_WHEN_FULL

    async def restore(self, raws: Sequence[bytes]) -> None:
        """Put the transactions that were pending before a restart back into the pool.
        Any that the pool now refuses are recorded as dropped and removed from the
        on-disk journal.
        """
        restored = 0
        for first in range(0, len(raws), MAX_BATCH):
            answers = await self.submit(raws[first : first + MAX_BATCH])
            hashes = [a.hash if isinstance(a, TxError) else a for a in answers]
            gone = [digest for digest in hashes if digest not in self._context.pool]
            self._context.ports.journal.forget(gone)
            self._context.pool.drops.record(
                Dropped(answer.hash, DropReason.INVALID, answer.message)
                for answer in answers
                if isinstance(answer, TxError)
            )
            restored += len(answers) - len(gone)
        if restored:
            log.info(
                "restored %d pending transactions from before the restart", restored
            )

    def offer(self, raws: Sequence[bytes], peer: Address) -> None:
        """Queue a peer's new transactions for admission, or drop them if the queue is
        full.
        """
        if not raws or not self._has_room(raws):
            return
        self._enqueue(_Waiting(list(raws), peer, None))

    def unadmitted(self) -> int:
        """Count the transactions that have arrived and are not in the pool yet."""
        return self._count

    def close(self) -> None:
        """Answer all waiting clients with an error."""
        for waiting in [*self._admitting, *self._waiting]:
            if waiting.answer is not None and not waiting.answer.done():
                waiting.answer.set_result(
                    _refuse_all(waiting.raws, "the node is stopping")
                )

    def _enqueue(self, waiting: _Waiting) -> None:
        self._waiting.append(waiting)
        self._count += len(waiting.raws)
        self._bytes += sum(map(len, waiting.raws))
        if not self._is_running:
            self._is_running = True
            self._context.tasks.spawn(self._run())

    async def _run(self) -> None:
        try:
            while self._waiting:
                self._admitting = self._next_batch()
                await self._admit(self._admitting)
        finally:
            self._is_running = False

    def _next_batch(self) -> list[_Waiting]:
        batch: list[_Waiting] = []
        size = 0
        while self._waiting and (not batch or size < MAX_BATCH):
            batch.append(self._waiting.popleft())
            size += len(batch[-1].raws)
        return batch

    async def _admit(self, batch: list[_Waiting]) -> None:
        context = self._context
        executor, digest = context.ports.executor, context.head.header.digest
        # Put the clients' transactions first, so that they can be added to the pool and
        # sent to peers in a single call.
        clients = [waiting for waiting in batch if waiting.answer is not None]
        peers = [waiting for waiting in batch if waiting.answer is None]
        batch = clients + peers
        raws = [raw for waiting in batch for raw in waiting.raws]

        def work() -> tuple[list[TxInfo | TxError], Accounts]:
            found = _recover(executor, raws)
            return found, _accounts_at(executor, digest, found)

        if len(raws) <= INLINE_TRANSACTIONS and sum(map(len, raws)) <= INLINE_BYTES:
            infos, accounts = work()
        else:
            infos, accounts = await context.ports.lanes.admission(work)
        while digest != context.head.header.digest:
            # A block was committed while the senders' accounts were being read, so read
            # them again. With an outdated account nonce, the pool could hold a
            # transaction forever, waiting for a predecessor that is already in a block.
            digest = context.head.header.digest
            accounts = await context.ports.lanes.admission(
                partial(_accounts_at, executor, digest, infos)
            )
        self._count -= len(raws)
        self._bytes -= sum(map(len, raws))
        caps = [waiting.gas_cap for waiting in clients for _ in waiting.raws]
        at = len(caps)
        capped = list(map(self._capped, infos[:at], caps))
        answers = iter(self._add(None, raws[:at], capped, accounts))
        for waiting in peers:
            end = at + len(waiting.raws)
            said = self._add(waiting.origin, waiting.raws, infos[at:end], accounts)
            self._blame(waiting.origin, said)
            at = end
        self._pacing.on_admitted()
        if clients and context.ports.journal.is_behind:
            await context.ports.lanes.admission(context.ports.journal.write)
        for waiting in clients:
            own = list(islice(answers, len(waiting.raws)))
            if waiting.answer is not None and not waiting.answer.done():
                waiting.answer.set_result(own)

    def _capped(self, info: TxInfo | TxError, cap: int | None) -> TxInfo | TxError:
        """Return a GAS_CAP error if the transaction's gas limit exceeds `cap`.
        Otherwise return `info` unchanged.

        There are two exceptions: a duplicate, and a transaction above the pool's own
        gas limit. Both are returned unchanged, so that the client gets the pool's more
        specific error.
        """
        if cap is None or isinstance(info, TxError) or info.gas_limit <= cap:
            return info
        pool = self._context.pool
        if info.gas_limit > pool.limits.transaction_gas or info.hash in pool:
            return info
        why = f"{Refusal.GAS_CAP}: it uses more than {cap} gas; split up its work"
        return TxError(info.hash, Refusal.GAS_CAP, why)

    def _add(
        self,
        origin: Address | None,
        raws: Sequence[bytes],
        infos: Sequence[TxInfo | TxError],
        accounts: Accounts,
    ) -> list[Answer]:
        if not raws:
            return []
        context = self._context
        good = [
            (info, raw)
            for info, raw in zip(infos, raws, strict=True)
            if isinstance(info, TxInfo)
        ]
        fee, now_ms = context.next_base_fee, context.now_ms
        result = context.pool.add(good, accounts, fee, now_ms, is_local=origin is None)
        answers, new = answers_of(infos, result.admissions), dict[Hash32, bytes]()
        for answer, raw in zip(answers, raws, strict=True):
            if not isinstance(answer, TxError):
                new[answer] = raw
            # GAS_CAP errors are not counted as refusals, because the caller may submit
            # the transaction again without a cap.
            elif answer.kind is not Refusal.GAS_CAP:
                context.measures.pool_refused[str(answer.kind)] += 1
                if origin is None and answer.kind is Refusal.ALREADY_KNOWN:
                    self._spreading.send_again([answer.hash])
        if new:
            self._spreading.on_admitted(list(new.items()), origin)
            self._fetching.on_admitted(new)
            context.admitted.publish_soon(tuple(new))
            if origin is None:
                context.ports.journal.add(new)
        # Publish the dropped transactions after the accepted ones, because one
        # transaction may have been accepted and then replaced within this call.
        context.note_dropped(result.dropped)
        return answers

    def _blame(self, origin: Address | None, answers: list[Answer]) -> None:
        refused = [answer.kind for answer in answers if isinstance(answer, TxError)]
        if origin is None or not refused:
            return
        self._context.ports.on_wasted(origin, len(refused))
        if sum(kind in JUNK for kind in refused) > MAX_JUNK:
            reason = "it sent many malformed transactions"
            self._context.ports.network.report(origin, reason)


def answers_of(
    infos: Sequence[TxInfo | TxError], admissions: Sequence[Admission]
) -> list[Answer]:
    """Return a hash or an error for each transaction in a batch.

    `infos` has one entry per transaction: the decoded transaction, or an error.
    `admissions` has the pool's decision for each decoded transaction, in the same
    order.
    """
    said = iter(admissions)
    answers: list[Answer] = []
    for info in infos:
        if isinstance(info, TxError):
            answers.append(info)
        elif refusal := (admission := next(said)).refusal:
            answers.append(TxError(info.hash, refusal, admission.message))
        else:
            answers.append(info.hash)
    return answers


def _refuse_all(raws: Sequence[bytes], message: str) -> list[Answer]:
    return [TxError(keccak256(raw), Refusal.POOL_FULL, message) for raw in raws]


def _accounts_at(
    executor: Executor, digest: Hash32, infos: Sequence[TxInfo | TxError]
) -> Accounts:
    """Return each sender's (nonce, balance) after the block `digest`. If that block's
    state has been pruned, return an empty dict; the caller then retries with a newer
    block.
    """
    senders = list(dict.fromkeys(i.sender for i in infos if isinstance(i, TxInfo)))
    try:
        found = executor.view(digest).accounts(senders)
    except UnknownState:
        return {}
    return dict(zip(senders, found, strict=True))


def _recover(executor: Executor, raws: Sequence[bytes]) -> list[TxInfo | TxError]:
    """Recover the senders of all transactions in one executor call. If that call raises
    an exception, retry the transactions one by one, and return an error for each one
    that raises.
    """
    try:
        return executor.recover(raws)
    except ExecutorFailed:
        raise
    # A hostile transaction may raise any exception, which must not stop the node.
    except Exception as error:
        if len(raws) == 1:
            log.error(
                "the executor crashed while decoding a transaction", exc_info=error
            )
            reason = f"decoding failed: {error!r}"
            return [TxError(keccak256(raws[0]), ErrorKind.MALFORMED, reason)]
        return [found for raw in raws for found in _recover(executor, [raw])]
