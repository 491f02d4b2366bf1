"""Commits final blocks in order, whether they come from consensus or from sync.

First the block, certificate and receipts are written and synced. Then the executor
commits its state. Finally the pool, the transaction index and the head are updated in
one step on the event loop, so that readers never see a partial update. The index is
served from memory and written in the background. A crash in between loses nothing,
because the executor catches up with the block log at startup.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from chandlery.node.chain.block import (
    Block,
    compute_bloom_mask,
)
from chandlery.node.chain.changes import SETTINGS_CONTRACT_ADDRESS
from chandlery.node.chain.validators import (
    CommitCertificate,
    ValidatorSet,
    validators_after_chain_restart,
)
from chandlery.node.consensus.effects import CommitBlock
from chandlery.node.consensus.events import NewHeight
from chandlery.node.consensus.timers import EngineConfig
from chandlery.node.driver.context import DriverContext, ExecutedBlock, block_reference
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.driver.pacing import BlockPacer
from chandlery.node.driver.ports import (
    DiskFull,
)
from chandlery.node.execution.executor import BlockInvalid, Executor, UnknownState
from chandlery.node.gossip.block_sync import CertifiedBlock
from chandlery.node.primitives.types import Hash32, hex_data

log = logging.getLogger(__name__)

GENESIS_TIME_POLL_INTERVAL_S = 0.25
"""Interval at which the wall clock is checked while waiting for the genesis time. A
single long sleep would miss adjustments to the clock.
"""
MAX_UNINDEXED_BLOCKS = 64
"""Maximum number of blocks whose transaction index entries are not yet on disk. At this
limit, the next commit waits until the entries are written.
"""
TX_INDEX_FLUSH_DELAY_S = 10.0
BLOCKS_PER_TX_INDEX_FLUSH = MAX_UNINDEXED_BLOCKS // 2
"""Number of blocks whose transaction index entries are written to disk in one batch. A
smaller batch is written after TX_INDEX_FLUSH_DELAY_S. Batching helps because each write
touches pages all over the index.
"""
BLOOM_MASK_FOR_SETTINGS_VOTES = compute_bloom_mask(SETTINGS_CONTRACT_ADDRESS)
"""The bits that are set in a block's logs bloom when the block contains a validator's
vote to change the chain's settings.
"""


class BlockCommitter:
    """The only component that writes final blocks."""

    def __init__(
        self,
        context: DriverContext,
        block_pacer: BlockPacer,
        on_head: Callable[[bool], None],
    ) -> None:
        """`on_head` is called for each new chain head, before the consensus engine is
        notified. Its argument says whether the validator set has changed.
        """
        self._context = context
        self._block_pacer = block_pacer
        self._on_head = on_head
        self._lock = asyncio.Lock()
        self._tx_index_flush_timer = context.create_timer(self._begin_tx_index_flush)
        self._is_tx_index_flush_scheduled = self._is_flushing_tx_index = False
        self._is_waiting_for_genesis_time = False
        self.has_started_consensus = False

    def start_consensus(self) -> None:
        """Start consensus by notifying the engine of the current chain head.

        If the genesis time is still in the future, the notification waits until then.
        """
        if self._context.time_until_genesis_s:
            if not self._is_waiting_for_genesis_time:
                self._is_waiting_for_genesis_time = True
                self._context.tasks.spawn(self._start_at_genesis_time())
        elif not self.has_started_consensus:
            self.has_started_consensus = True
            self._context.post_event(self._new_height_event(0))

    async def _start_at_genesis_time(self) -> None:
        while self._context.time_until_genesis_s:  # noqa: ASYNC110
            await asyncio.sleep(GENESIS_TIME_POLL_INTERVAL_S)
        self.start_consensus()

    def on_commit(self, effect: CommitBlock) -> None:
        """Commit a block that consensus has decided on, and then send a NewHeight event
        to the consensus engine.
        """
        work = self._commit_decided_block(effect.certificate)
        self._context.tasks.spawn(work, is_eager=True)

    async def _commit_decided_block(self, certificate: CommitCertificate) -> None:
        context = self._context
        digest = certificate.digest
        body = context.body_cache.get(digest)
        if body is not None:
            await self._finalize_block(body, certificate)
            return
        raw_block = context.ports.store.body(digest)
        if raw_block is None:
            # This node no longer has the block's body. Either block sync has already
            # committed the block, or the body was evicted from memory. An evicted block
            # is later downloaded from a peer by block sync.
            log.warning("block %d is committed without a body", certificate.height)
            return
        block = Block.decode(raw_block)
        await self.commit_synced_block(CertifiedBlock(block, certificate, raw_block))

    async def commit_synced_block(self, certified: CertifiedBlock) -> None:
        """Execute and commit a block that was downloaded and verified by block sync.

        Do nothing if consensus has meanwhile committed a block at that height. Raises
        BodyMismatch if the transactions do not match the header.
        """
        digest = certified.block.digest
        body = self._context.body_cache.get(digest)
        if body is None:
            number = certified.block.header.number
            if number != self._context.head_height + 1:
                return
            try:
                body = await self._execute_block(certified)
            except UnknownState:
                # The block cannot be executed, because its parent's state has been
                # pruned. This is harmless if consensus has meanwhile committed a block
                # at this height.
                if number <= self._context.head_height:
                    return
                raise
        self._context.participation_tracker.record_final_block_signers(
            certified.signers, body.height
        )
        await self._finalize_block(body, certified.certificate)

    async def _execute_block(self, certified: CertifiedBlock) -> ExecutedBlock:
        executor = self._context.ports.executor
        block = certified.block
        await self._context.validate_body(block, certified.raw_block)
        try:
            result = await self._context.executor_lock(
                lambda: executor.execute(certified.raw_block)
            )
        except BlockInvalid as error:
            raise ConsensusSafetyHalt(
                f"a quorum committed block {block.header.number} "
                f"0x{block.digest.hex()}, which is invalid here: {error}; either this "
                "node's executor or state is wrong, or more than f validators are "
                "Byzantine"
            ) from error
        return ExecutedBlock(
            block_reference(block), certified.raw_block, block.transactions, result
        )

    async def _finalize_block(
        self, body: ExecutedBlock, certificate: CommitCertificate
    ) -> None:
        async with self._lock:
            context = self._context
            executor = self._context.ports.executor
            if body.height != context.head_height + 1:
                return
            digest = body.reference.digest
            if hex_data(digest) == context.ports.fork_record.abandoned:
                # Anybody can replay its votes. Block sync brings the chosen block.
                log.warning("block %d is refused: its branch was given up", body.height)
                return
            final_block = FinalBlock(
                block=Block(body.reference.header, body.raw_transactions),
                receipts=body.execution_result.receipts,
                validators=self._next_validators(body),
                transaction_hashes=body.reference.transaction_hashes,
                encoded_block=body.encoded_block,
                certificate=certificate.encode(),
            )
            store = context.ports.store
            executor_lock = context.executor_lock
            commit = partial(_commit_block_state, executor, digest, body.encoded_block)
            is_committed = False

            def store_and_commit() -> None:
                nonlocal is_committed
                store.append(final_block)
                with executor_lock.try_acquire() as is_free:
                    # If the block executor is idle, commit the block's state right
                    # here. That avoids a switch to the executor's thread.
                    if is_free:
                        commit()
                        is_committed = True

            await context.write_durably(store_and_commit)
            if not is_committed:
                await executor_lock(commit)
            context.metrics.record_commit(certificate.round)
            context.metrics.record_round_end(context.now_ms)
            self._advance_head(final_block, body)
            while store.staged_block_count() >= MAX_UNINDEXED_BLOCKS:
                await self._flush_transaction_index()

    def _next_validators(self, body: ExecutedBlock) -> ValidatorSet:
        """Return the validator set that applies after this block. If the validator
        contract's storage is malformed, the set stays unchanged.
        """
        continuations = self._context.genesis.chain_restarts
        digest = body.reference.digest
        if successor_set := validators_after_chain_restart(
            continuations, body.height, digest
        ):
            return successor_set
        members = body.execution_result.validators
        current = self._context.head.validators
        if members is None or members == current.addresses:
            return current
        return ValidatorSet(members)

    def _advance_head(self, final: FinalBlock, body: ExecutedBlock) -> None:
        """Update the chain head, the transaction pool and all other in-memory state for
        a new final block, without yielding to other tasks.
        """
        context = self._context
        header = final.header
        validators_changed = final.validators != context.head.validators
        context.metrics.record_proposer(
            context.head.validators, context.head.header.coinbase, header.coinbase
        )
        context.head = final
        context.has_committed_since_start = True
        if (
            int.from_bytes(header.logs_bloom, "big") & BLOOM_MASK_FOR_SETTINGS_VOTES
            == BLOOM_MASK_FOR_SETTINGS_VOTES
        ):
            context.read_settings_schedule()
        context.head_updated_at_ms = context.now_ms
        context.recent_coinbases.append(header.coinbase)
        context.participation_tracker.record_final_block_signers(
            (header.coinbase,), header.number
        )
        if validators_changed:
            context.participation_tracker.on_head(context.head)
        context.body_cache.evict_through_height(header.number)
        context.tasks.cancel_through_height(header.number)
        context.ports.store.stage(final)
        context.ports.pool_journal.remove(final.transaction_hashes)
        self._update_pool(final, body)
        context.apply_scheduled_settings()
        self._on_head(validators_changed)
        if self.has_started_consensus:
            context.post_event(self._new_height_event(len(final.transaction_hashes)))
        context.new_head_topic.publish_soon(final)
        self._schedule_tx_index_flush()

    def _update_pool(self, final: FinalBlock, body: ExecutedBlock) -> None:
        context = self._context
        pool, config = context.pool, context.consensus_config
        included = [pool.get_entry(tx_hash) for tx_hash in final.transaction_hashes]
        context.record_dropped_transactions(
            pool.on_block_finalized(
                final.transaction_hashes, body.execution_result.touched, context.now_ms
            )
        )
        pool.measure_backlog(
            included,
            body.execution_result.gas_used,
            context.next_base_fee,
            max(config.min_block_interval_ms, config.gathering_ms),
            context.now_ms,
        )

    def _schedule_tx_index_flush(self) -> None:
        staged_count = self._context.ports.store.staged_block_count()
        if self._is_flushing_tx_index or not staged_count:
            return
        if staged_count >= BLOCKS_PER_TX_INDEX_FLUSH:
            self._begin_tx_index_flush()
        elif not self._is_tx_index_flush_scheduled:
            self._is_tx_index_flush_scheduled = True
            self._tx_index_flush_timer.set(
                self._context.now_ms + int(TX_INDEX_FLUSH_DELAY_S * 1000)
            )

    def _begin_tx_index_flush(self) -> None:
        self._tx_index_flush_timer.set(None)
        self._is_tx_index_flush_scheduled = False
        self._is_flushing_tx_index = True
        self._context.tasks.spawn(self._flush_tx_index_and_reschedule())

    async def _flush_tx_index_and_reschedule(self) -> None:
        await self._flush_transaction_index()
        self._is_flushing_tx_index = False
        self._schedule_tx_index_flush()

    async def _flush_transaction_index(self) -> None:
        """Write the transaction index to disk. If the disk is full, pause and return,
        so that the caller can retry.
        """
        context = self._context
        store = self._context.ports.store
        try:
            await context.ports.workers.run_on_background_thread(store.flush)
        except DiskFull:
            await asyncio.sleep(context.settings.disk_full_retry_interval_ms / 1000)

    def _new_height_event(self, tx_count: int) -> NewHeight:
        context = self._context
        return NewHeight(
            at_ms=context.now_ms,
            parent=context.head.header,
            validators=context.head.validators,
            recent_coinbases=tuple(context.recent_coinbases),
            pending=self._block_pacer.on_head(tx_count),
            config=EngineConfig.for_on_demand_blocks(
                context.ports.signer.address, context.consensus_config
            ),
        )


def _commit_block_state(executor: Executor, digest: Hash32, block: bytes) -> None:
    """Commit a block's state. If the executor has discarded the result of executing the
    block, execute the block again first.
    """
    try:
        executor.commit(digest)
    except UnknownState:
        executor.execute(block)
        executor.commit(digest)
