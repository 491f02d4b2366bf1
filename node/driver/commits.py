"""Commits final blocks in order, from consensus as well as from sync, and decides when
the next one begins.

Order: block, certificate and receipts (with fsync), then the executor's state, then
pool, transaction index and head, in one step on the loop, so that readers never see a
partial update. The index is available from memory at once and written in the
background. A crash in between loses nothing: on start, the executor catches up with the
block log.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median_low

from chandlery.node.chain.block import ELASTICITY, Block, Header, bits_of
from chandlery.node.chain.changes import CHANGES_CONTRACT
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import CommitCertificate, ValidatorSet, successors
from chandlery.node.consensus.effects import CommitBlock
from chandlery.node.consensus.events import NewHeight, TransactionsPending
from chandlery.node.consensus.timers import EngineConfig, follows_need, missed_turns
from chandlery.node.driver.context import Body, Context, reference_of
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.loop import RefusedForSafety
from chandlery.node.driver.ports import (
    BlockStore,
    DiskFull,
    Lanes,
    StorageFailed,
    StoredBlock,
)
from chandlery.node.execution.executor import BlockInvalid, Executor, UnknownState
from chandlery.node.gossip.catch_up import CertifiedBlock, body_matches
from chandlery.node.primitives.types import ZERO_ADDRESS, Address, Hash32

MAX_HOLD_MS = 300
"""Waiting transactions are named at most so long after the block before."""
WAITING_PER_MS = 2
"""So many that wait when a block becomes final hold the next back by a millisecond."""
SPACING_MS = 40
"""From the beginning of a block to the next where blocks find company."""
CREDIT_MS = 80
"""So much of their spacing blocks may lack that follow a quiet time."""
SLOWNESS = 3
"""What blocks take longer than the quickest counts so often."""
LATELY_MS = 1_000
"""The median of the blocks of this time tells that: one that was held up says nothing
about the next, whose customers would wait for it three times more."""
BUSY_MS = 100
TRANSACTION_MS = 4
"""Blocks are spaced by more than BUSY_MS only with this for each transaction of the
last RATE_MS: where few come, the machine is busy with something else, which would take
what longer waits save."""
DECIDING_MS = 100
DECIDING_EACH_MS = 20
MAX_DECIDING_MS = 1_500
"""A block that takes longer, with so much for each transaction, waits for something
else than this machine."""
COMPARED = 128
"""Blocks of a proposer whose quickest tells what one takes while nothing is busy: its
way to the others is in all of them."""
RATE_MS = 200
"""What became final within so long tells how many transactions come in SPACING_MS."""
COMPANY = 1.5, 2.5
"""So many of them are not worth waiting for, and so many the whole time. One customer
who orders again and again, as soon as the last order is final, waits 20 ms."""
TARGET_SHARE = 0.75
"""Of a block's gas target; the rest is for what is admitted at the last moment."""


def worth_waiting_for(header: Header, included: int) -> float:
    """How many transactions like this block's the next may gather. Above its gas target
    each block raises the base fee (EIP-1559), by up to an eighth."""
    if not header.gas_used or not header.base_fee_per_gas:
        return math.inf
    return TARGET_SHARE * header.gas_limit / ELASTICITY * included / header.gas_used


def hold_ms(waiting: int, included: int) -> int:
    """How long to delay the next block, given the number of pending transactions and
    the size of the previous block."""
    if waiting >= included:
        return 0
    return min(MAX_HOLD_MS, waiting // WAITING_PER_MS)


def _keep(known: deque[tuple[int, int]], now_ms: int, value: int, for_ms: int) -> None:
    known.append((now_ms, value))
    while known[0][0] <= now_ms - for_ms:
        known.popleft()


class Spacing:
    """The least time between the beginnings of blocks, by what they took and held
    lately."""

    def __init__(self) -> None:
        self.next_ms = 0
        """When the next block may begin."""
        self._took_ms: dict[Address, deque[int]] = {}
        self._included: deque[tuple[int, int]] = deque()
        """(when final, transactions) of the blocks of the last RATE_MS."""
        self._longer_ms: deque[tuple[int, int]] = deque()
        """(when final, time above the quickest) of those of the last LATELY_MS."""

    def add(
        self,
        began_ms: int,
        final_ms: int,
        included: int = MAX_HOLD_MS,
        proposer: Address = ZERO_ADDRESS,
    ) -> None:
        """A block with so many transactions was proposed and became final here."""
        took_ms = final_ms - began_ms
        known_ms = self._took_ms.setdefault(proposer, deque(maxlen=COMPARED))
        known_ms.append(took_ms)
        _keep(self._included, final_ms, included, RATE_MS)
        _keep(self._longer_ms, final_ms, took_ms - min(known_ms), LATELY_MS)
        slowed_ms = SLOWNESS * median_low(ms for _, ms in self._longer_ms)
        gathering_ms = self._gathering_ms
        # Where transactions come alone, a short wait saves no block: it only adds up.
        busy_ms = max(0, slowed_ms - (SPACING_MS - gathering_ms))
        most_ms = min(MAX_HOLD_MS, max(BUSY_MS, TRANSACTION_MS * self._lately))
        spacing_ms = min(most_ms, gathering_ms + busy_ms)
        credit_ms = max(0, CREDIT_MS - slowed_ms)
        # If another validator began this block early, the next is not later for it.
        due_ms = min(self.next_ms, began_ms)
        self.next_ms = max(due_ms, began_ms - credit_ms) + spacing_ms

    @property
    def _lately(self) -> int:
        return sum(included for _, included in self._included)

    @property
    def _gathering_ms(self) -> int:
        """Nothing where transactions come alone: no other would join them."""
        count = self._lately * SPACING_MS / RATE_MS
        few, enough = COMPANY
        return round(SPACING_MS * max(0.0, min(1.0, (count - few) / (enough - few))))


class Pacing:
    """Decides when waiting transactions begin the next block, and tells the engine once
    per height.

    A block costs every validator the same messages, signatures and fsyncs, whether it
    contains one transaction or a thousand. So one that comes alone begins a block at
    once. What keeps coming is given time between blocks: more where they lately took
    longer than the quickest, since then processors or disks are busy. With many pending
    transactions the next block waits to fill, but no longer than until as many are
    pending as the previous block contained. No block waits so long that it raises the
    base fee.

    Every validator decides by its own pool and clock, and its round timer starts with
    its engine, so that waiting causes no round changes; an earlier proposal is accepted
    at once. Nothing waits if the next proposer missed its last turn, since others then
    wait less for it. Where founders or voters chose the time between blocks, that holds
    instead (`node.consensus.timers.follows_need`).
    """

    def __init__(
        self, context: Context, on_begin: Callable[[], None] = lambda: None
    ) -> None:
        """`on_begin` is called before the engine hears of transactions."""
        self._context = context
        self._on_begin = on_begin
        self._alarm = context.alarm(self.on_admitted)
        self._spacing = Spacing()
        self._proposed_ms: int | None = None
        self._is_told = False
        self._included = 0
        self._enough = math.inf
        self._filled_ms = self._spaced_ms = 0
        self._deciding_until_ms = 0

    @property
    def is_deciding(self) -> bool:
        """Whether a block has just begun, here or at its proposer, and is not final."""
        return self._context.now_ms < self._deciding_until_ms

    def on_proposed(self, height: int, transactions: int = 0) -> None:
        """A block of this height is to be checked."""
        if self._proposed_ms is None and height == self._context.height + 1:
            self._proposed_ms = self._context.now_ms
            self._decide(transactions)

    def on_head(self, included: int) -> bool:
        """A block with `included` transactions is the head. True if the next one should
        begin now; otherwise TransactionsPending follows later."""
        context = self._context
        if self._proposed_ms is not None:
            final_ms, coinbase = context.head_since_ms, context.head.header.coinbase
            self._spacing.add(self._proposed_ms, final_ms, included, coinbase)
            self._proposed_ms = None
        self._included = included
        self._enough = worth_waiting_for(context.head.header, included)
        self._filled_ms = self._spaced_ms = self._deciding_until_ms = 0
        if not self._is_proposer_expected_late():
            wait_ms = hold_ms(self._waiting, included)
            if not self._is_little(wait_ms):
                self._filled_ms = context.head_since_ms + wait_ms
            if follows_need(context.consensus):
                self._spaced_ms = self._spacing.next_ms
        self._is_told = self._is_due()
        return self._is_told

    def on_admitted(self) -> None:
        """The pool has admitted transactions, or their time has come."""
        if not self._is_told and self._is_due():
            self._is_told = True
            self._context.post(TransactionsPending(self._context.now_ms))

    def _is_due(self) -> bool:
        """Whether transactions wait that may begin a block; if not yet, the alarm is
        set."""
        due_ms = None
        if self._context.has_executable:
            is_full = self._waiting >= self._included
            due_ms = max(self._spaced_ms, 0 if is_full else self._filled_ms)
            if self._waiting >= self._enough:
                due_ms = 0
        is_due = due_ms is not None and due_ms <= self._context.now_ms
        self._alarm.set(None if is_due else due_ms)
        if is_due:
            self._decide(self._waiting)
            self._on_begin()
        return is_due

    def _decide(self, transactions: int) -> None:
        most_ms = min(MAX_DECIDING_MS, DECIDING_MS + DECIDING_EACH_MS * transactions)
        self._deciding_until_ms = self._context.now_ms + most_ms

    def _is_little(self, wait_ms: int) -> bool:
        """True if what waits is not worth holding a block back."""
        consensus = self._context.consensus
        return wait_ms + consensus.gathering_ms <= consensus.min_block_interval_ms

    def _is_proposer_expected_late(self) -> bool:
        """True if the other validators use a shorter timeout for the next proposer."""
        validators = self._context.head.validators
        proposer = validators.proposer(self._context.head.header.coinbase, 0)
        coinbases = tuple(self._context.recent_coinbases)
        return missed_turns(coinbases, validators, proposer) > 0

    @property
    def _waiting(self) -> int:
        executable, _ = self._context.pool.counts
        return executable


log = logging.getLogger(__name__)

START_POLL_S = 0.25
"""How often the clock is read before the genesis time: it may be corrected."""
MAX_UNWRITTEN = 64
"""Blocks whose look-ups wait to be written; then commits wait for the disk."""
WRITE_AFTER_S = 10.0
WRITTEN_TOGETHER = MAX_UNWRITTEN // 2
"""Look-ups of a block are written with those that follow within this time, or as soon
as so many blocks wait: each write touches pages all over the index."""
CHANGES_BITS = bits_of(CHANGES_CONTRACT)
"""Set in the bloom filter of every block that votes about settings."""


class BodyForged(Exception):
    """The body of a certified block does not match its header."""


class Commits:
    """The only component that writes final blocks."""

    def __init__(
        self, context: Context, pacing: Pacing, on_head: Callable[[bool], None]
    ) -> None:
        """`on_head` is called before the engine hears of a new head, with whether the
        validators have changed."""
        self._context = context
        self._pacing = pacing
        self._on_head = on_head
        self._lock = asyncio.Lock()
        self._flush_alarm = context.alarm(self._begin_flush)
        self._is_flush_planned = self._is_flushing = False
        self._is_waiting = False
        self.begun = False

    def begin(self) -> None:
        """Start notifying the engine of heads, beginning with the current one; of the
        genesis block when its time has come."""
        if self._context.starts_in_s:
            if not self._is_waiting:
                self._is_waiting = True
                self._context.tasks.spawn(self._begin_in_time())
        elif not self.begun:
            self.begun = True
            self._context.post(self._new_height(0))

    async def _begin_in_time(self) -> None:
        while self._context.starts_in_s:  # noqa: ASYNC110
            await asyncio.sleep(START_POLL_S)
        self.begin()

    def on_commit(self, effect: CommitBlock) -> None:
        """-> NewHeight"""
        self._context.tasks.spawn(self._commit_decided(effect.certificate))

    async def _commit_decided(self, certificate: CommitCertificate) -> None:
        context, digest = self._context, certificate.digest
        body = context.bodies.get(digest)
        if body is not None:
            await self._finalise(body, certificate)
            return
        prepared = context.ports.store.body(digest)
        if prepared is None:
            # Already committed by sync; or evicted during a long height and not
            # prepared here, in which case sync fetches it, because a quorum has it.
            log.warning("block %d is committed without a body", certificate.height)
            return
        block = Block.decode(prepared)
        await self.commit_synced(CertifiedBlock(block, certificate, prepared))

    async def commit_synced(self, certified: CertifiedBlock) -> None:
        """Execute and commit a block that sync has verified. Raises BodyForged.

        Returns at once if consensus has committed that height meanwhile.
        """
        digest = certified.block.digest
        body = self._context.bodies.get(digest)
        if body is None:
            number = certified.block.header.number
            if number != self._context.height + 1:
                return
            try:
                body = await self._execute(certified)
            except UnknownState:
                # While it waited for the executor's thread, consensus went on so far
                # that the parent's state is kept no more.
                if number <= self._context.height:
                    return
                raise
        await self._finalise(body, certified.certificate)
        height = certified.block.header.number
        self._context.participation.note(certified.signers, height)

    async def _execute(self, certified: CertifiedBlock) -> Body:
        executor, lanes = self._context.ports.executor, self._context.ports.lanes
        block = certified.block
        try:
            executed = await self._context.executor_lane(
                lambda: executor.execute(certified.raw_block)
            )
        except BlockInvalid as error:
            if not await lanes.background(lambda: body_matches(block)):
                raise BodyForged(str(error)) from error
            raise RefusedForSafety(
                f"a quorum committed block {block.header.number} "
                f"0x{block.digest.hex()}, which is invalid here: {error}; this node's "
                "executor or state is wrong, or more than f validators lie"
            ) from error
        return Body(
            reference_of(block), certified.raw_block, block.transactions, executed
        )

    async def _finalise(self, body: Body, certificate: CommitCertificate) -> None:
        async with self._lock:
            context, executor = self._context, self._context.ports.executor
            if body.height != context.height + 1:
                return
            digest = body.reference.digest
            final = FinalBlock(
                block=Block(body.reference.header, body.raws),
                receipts=body.executed.receipts,
                validators=self._next_validators(body),
                hashes=body.reference.transaction_hashes,
                encoded=body.block,
                certificate=certificate.encode(),
            )
            store, lane = context.ports.store, context.executor_lane
            commit = partial(_commit, executor, digest, body.block)
            is_committed = False

            def work() -> None:
                nonlocal is_committed
                store.append(final)
                with lane.taken() as is_free:
                    if is_free:  # which spares a way to another thread
                        commit()
                        is_committed = True

            await context.write(work)
            if not is_committed:
                await lane(commit)
            context.measures.committed(certificate.round)
            context.measures.left(context.now_ms)
            self._advance(final, body)
            while store.staged_blocks() >= MAX_UNWRITTEN:
                await self._flush()

    def _next_validators(self, body: Body) -> ValidatorSet:
        """The validator set in the resulting state; a malformed state leaves it
        unchanged."""
        continued, digest = self._context.genesis.continued, body.reference.digest
        if found := successors(continued, body.height, digest):
            return found
        members = body.executed.validators
        current = self._context.head.validators
        if members is None or members == current.addresses:
            return current
        return ValidatorSet(members)

    def _advance(self, final: FinalBlock, body: Body) -> None:
        """Update everything that is in memory, in one step."""
        context, header = self._context, final.header
        changed = final.validators != context.head.validators
        context.head = final
        if int.from_bytes(header.logs_bloom, "big") & CHANGES_BITS == CHANGES_BITS:
            context.read_schedule()
        context.apply_schedule()
        context.head_since_ms = context.now_ms
        context.recent_coinbases.append(header.coinbase)
        context.participation.note((header.coinbase,), header.number)
        if changed:
            context.participation.on_head(context.head)
        context.bodies.forget_through(header.number)
        context.tasks.cancel_through(header.number)
        context.ports.store.stage(final)
        context.ports.journal.forget(final.hashes)
        context.note_dropped(
            context.pool.on_block(final.hashes, body.executed.touched, context.now_ms)
        )
        self._on_head(changed)
        if self.begun:
            context.post(self._new_height(len(final.hashes)))
        context.heads.publish_soon(final)
        self._plan_flush()

    def _plan_flush(self) -> None:
        staged = self._context.ports.store.staged_blocks()
        if self._is_flushing or not staged:
            return
        if staged >= WRITTEN_TOGETHER:
            self._begin_flush()
        elif not self._is_flush_planned:
            self._is_flush_planned = True
            self._flush_alarm.set(self._context.now_ms + int(WRITE_AFTER_S * 1000))

    def _begin_flush(self) -> None:
        self._flush_alarm.set(None)
        self._is_flush_planned, self._is_flushing = False, True
        self._context.tasks.spawn(self._flush_and_plan())

    async def _flush_and_plan(self) -> None:
        await self._flush()
        self._is_flushing = False
        self._plan_flush()

    async def _flush(self) -> None:
        """Write the transaction index; if the disk is full, retry later."""
        context, store = self._context, self._context.ports.store
        try:
            await context.ports.lanes.background(store.flush)
        except DiskFull:
            await asyncio.sleep(context.settings.disk_retry_ms / 1000)

    def _new_height(self, included: int) -> NewHeight:
        context = self._context
        return NewHeight(
            at_ms=context.now_ms,
            parent=context.head.header,
            validators=context.head.validators,
            recent_coinbases=tuple(context.recent_coinbases),
            pending=self._pacing.on_head(included),
            config=EngineConfig.following_need(
                context.ports.signer.address, context.consensus
            ),
        )


def _commit(executor: Executor, digest: Hash32, block: bytes) -> None:
    """Commit; a block whose execution the executor let go is executed again."""
    try:
        executor.commit(digest)
    except UnknownState:
        executor.execute(block)
        executor.commit(digest)


FLUSH_EVERY = 64
REPORT_EVERY = 1_000


async def recover(
    genesis: Genesis, store: BlockStore, executor: Executor, lanes: Lanes
) -> FinalBlock:
    """Make the executor's state match the block log, and return the head to
    continue from. Raises StorageFailed.

    The block log is authoritative. If the executor is behind (a crash lost its last
    commits), the missing blocks are executed again. If it is ahead, or on another
    block, one of the two was replaced or restored, and the node refuses to start.
    Lost parts of the transaction index are rebuilt.
    """
    head = _head(genesis, store)
    height, digest = executor.head
    newest = head.header.number
    if height > newest or digest != _digest_at(genesis, store, height):
        raise StorageFailed(
            f"the state (block {height}, 0x{digest.hex()}) does not belong to the "
            f"block log (up to block {newest}): one of the two was replaced or "
            "restored; remove the folder `state`, it is rebuilt from the block log"
        )
    for stored in _from(store, height + 1):
        await lanes.executor(partial(_replay, executor, stored))
        if stored.height % REPORT_EVERY == 0:
            log.info("executed block %d of %d again", stored.height, newest)
    for stored in _from(store, store.indexed_height() + 1):
        store.stage(_final(stored, head.validators))
        if stored.height % FLUSH_EVERY == 0 or stored.height == newest:
            await lanes.background(store.flush)
    return head


def _head(genesis: Genesis, store: BlockStore) -> FinalBlock:
    stored = store.head()
    if stored is None:
        return FinalBlock.of_genesis(genesis)
    header = Block.decode(stored.block).header
    validators = successors(genesis.continued, header.number, header.digest)
    validators = validators or store.validators_of(Hash32(header.extra_data))
    if validators is None:
        raise StorageFailed(
            f"the block log does not hold the validators after block {header.number}: "
            "it is damaged; move the directory aside and join again with an empty one"
        )
    return _final(stored, validators, store.receipts(header.number) or ())


def _digest_at(genesis: Genesis, store: BlockStore, height: int) -> Hash32 | None:
    if height == 0:
        return genesis.digest
    stored = store.at(height)
    return stored.digest if stored else None


def _from(store: BlockStore, height: int) -> Iterator[StoredBlock]:
    while (stored := store.at(height)) is not None:
        yield stored
        height += 1


def _replay(executor: Executor, stored: StoredBlock) -> None:
    try:
        executor.execute(stored.block)
    except BlockInvalid as error:
        raise StorageFailed(
            f"block {stored.height} of the block log does not execute: {error}; the "
            "log, the state or the executor is wrong: remove the folder `state`, and "
            "if that does not help, join again with an empty directory"
        ) from error
    executor.commit(stored.digest)


def _final(
    stored: StoredBlock, validators: ValidatorSet, receipts: tuple[bytes, ...] = ()
) -> FinalBlock:
    block = Block.decode(stored.block)
    return FinalBlock(
        block=block,
        receipts=receipts,
        validators=validators,
        hashes=tuple(block.transaction_hashes()),
        encoded=stored.block,
        certificate=stored.certificate,
    )
