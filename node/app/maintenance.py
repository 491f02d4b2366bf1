"""Background work on a running node's history: indexing event logs, and pruning old
blocks.

Pruning works in small steps. A step first saves the preimages that its blocks logged,
and then records the height of the oldest block to keep. Last, it deletes index entries
and then blocks. After a crash at any point, all blocks from the recorded height on are
still complete, and the next start resumes the deletion.

Pruning waits at a damaged block until the peers have been asked for a copy, and then
continues with what is readable of it. If its receipts are not, the node records that it
has lost preimages, and reports an error for each unknown one until a snapshot arrives.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.driver.ports import BlockingWorkRunner, DiskFull, WorkerThreads
from chandlery.node.execution.executor import Executor
from chandlery.node.primitives.types import Hash32
from chandlery.node.storage.checked_store import (
    BLOCK,
    PRUNED_HISTORY,
    BlockDamaged,
    CheckedBlockStore,
)
from chandlery.node.storage.log_index import LogIndex, build_index_entries
from chandlery.node.storage.preimages import extract_preimages
from chandlery.node.storage.system import BlockingWorkThread

log = logging.getLogger("chandlery")

LOG_INDEXING_INTERVAL_S = 5.0
"""Interval between updates of the event log index. Updates are batched because each
write touches pages all over the index.
"""
INDEXING_PROGRESS_INTERVAL_S = 10.0
MAX_BLOCKS_PER_PRUNE_STEP = 256
MAX_TRANSACTIONS_PER_PRUNE_STEP = 2_000
"""Approximate maximum numbers of blocks and transactions that one pruning step deletes.
Steps are kept short, because a new block cannot be written while a step is running.
"""

Job = Callable[[BlockingWorkRunner], Awaitable[None]]


@dataclass(slots=True)
class _BlockParts:
    """What pruning reads of a block. A damaged part has its default value."""

    header: Header | None = None
    transaction_hashes: Sequence[Hash32] = ()
    receipts: Sequence[bytes] | None = None


@dataclass(slots=True)
class _BatchToPrune:
    """The old blocks and index entries that one pruning step deletes. All of them lie
    below the block height `end_height`. The `hash_preimages_to_keep` that the blocks
    logged are kept.
    """

    end_height: int
    heights: list[int] = field(default_factory=list)
    transaction_hashes: list[Hash32] = field(default_factory=list)
    log_index_entries: list[int] = field(default_factory=list)
    hash_preimages_to_keep: list[bytes] = field(default_factory=list)
    has_lost_preimages: bool = False
    last_header: Header | None = None
    """The header of the newest block below `end_height`, unless it is damaged."""


@dataclass(slots=True)
class BlockHistoryMaintenance:
    """The task that indexes logs and prunes blocks. A `retained_block_count` of 0
    disables pruning.
    """

    genesis: Genesis
    store: CheckedBlockStore
    log_index: LogIndex
    executor: Executor
    worker_threads: WorkerThreads
    retained_block_count: int
    _last_pruned_header: Header | None = field(default=None, init=False)

    @contextlib.asynccontextmanager
    async def run_in_background(
        self,
        fail: Callable[[Exception], None],
        **jobs: Job,
    ) -> AsyncIterator[None]:
        """Run indexing, pruning and further `jobs` in the background while the context
        is active. Each job gets a thread of its name for its blocking work.

        `fail` is called with any fatal error, and stops the node. When the context
        exits, no write is in progress any more.
        """
        jobs["maintenance"] = self._prune_and_index_periodically
        threads = [BlockingWorkThread(name) for name in jobs]

        async def run(job: Job, thread: BlockingWorkThread) -> None:
            try:
                await job(thread)
            except Exception as error:
                fail(error)

        tasks = [
            asyncio.create_task(run(job, thread))
            for job, thread in zip(jobs.values(), threads, strict=True)
        ]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            for worker in (
                *threads,
                self.worker_threads.run_on_disk_thread,
                self.worker_threads.run_on_background_thread,
            ):
                await worker(lambda: None)
            for thread in threads:
                thread.close()

    async def _prune_and_index_periodically(self, thread: BlockingWorkRunner) -> None:
        while True:
            for step in (self.prune, self._index_logs):
                try:
                    # The step resumes once the recorded damage is repaired.
                    with contextlib.suppress(BlockDamaged):
                        await step(thread)
                except DiskFull as error:
                    log.warning("indexing and pruning are paused: %s", error)
                    break
            await asyncio.sleep(LOG_INDEXING_INTERVAL_S)

    async def _index_logs(self, thread: BlockingWorkRunner) -> None:
        logged_at_s = time.monotonic()
        while await thread(self.log_index.index_next_batch):
            if time.monotonic() - logged_at_s > INDEXING_PROGRESS_INTERVAL_S:
                logged_at_s = time.monotonic()
                log.info(
                    "the log index has reached block %d", self.log_index.indexed_height
                )

    async def prune(self, thread: BlockingWorkRunner) -> None:
        """Delete old blocks, keeping at least the newest `retained_block_count` blocks.

        The state on disk can lag behind the chain head. Blocks newer than that state
        are always kept, because a restart must execute them again. They do not count
        towards `retained_block_count`.
        """
        store = self.store
        workers = self.worker_threads
        oldest = store.oldest
        if self.retained_block_count:
            durable_height, _ = await thread(lambda: self.executor.head)
            newest = min(durable_height, store.indexed_height())
            oldest = max(oldest, newest - self.retained_block_count + 1)
        while store.blocks_deleted_below_height < oldest:
            batch = await thread(partial(self._next_prune_batch, oldest))
            await workers.run_on_disk_thread(
                partial(store.add_preimages, batch.hash_preimages_to_keep)
            )
            if batch.has_lost_preimages:
                store.pruned_history_error()
                await workers.run_on_disk_thread(store.mark_history_lost)
            if batch.end_height > store.oldest:
                await workers.run_on_disk_thread(
                    partial(store.set_oldest_height, batch.end_height)
                )
            await thread(
                partial(self.log_index.remove_pruned_entries, batch.log_index_entries)
            )
            await workers.run_on_background_thread(
                partial(store.unindex_transactions, batch.transaction_hashes)
            )
            await workers.run_on_disk_thread(
                partial(store.delete_pruned_blocks, batch.heights, batch.end_height)
            )
            self._last_pruned_header = batch.last_header
            for height in store.damage.unavailable_heights.intersection(batch.heights):
                store.damage.repaired(BLOCK, "it has been pruned", height)

    def _next_prune_batch(self, oldest: int) -> _BatchToPrune:
        """Return the next batch of blocks and index entries to delete below `oldest`.

        Block 1 is never deleted, because stored headers are compressed relative to its
        header. Blocks that change the validator set are never deleted, because finality
        proofs need them, and neither are those of which damage leaves that unknown.
        """
        store = self.store
        batch = _BatchToPrune(store.blocks_deleted_below_height)
        pinned_heights = {1, *(record.height for record in self.genesis.chain_restarts)}
        batch.last_header = self._last_pruned_header
        if not (batch.last_header or store.damage.is_damaged(PRUNED_HISTORY)):
            with contextlib.suppress(BlockDamaged):
                batch.last_header = store.newest_header_at_or_below(
                    batch.end_height - 1
                )
        end = min(oldest, batch.end_height + MAX_BLOCKS_PER_PRUNE_STEP)
        while (
            batch.end_height < end
            and len(batch.transaction_hashes) < MAX_TRANSACTIONS_PER_PRUNE_STEP
        ):
            height = batch.end_height
            batch.end_height += 1
            parts = self._read_block(height)
            if parts is None:
                if store.damage.is_damaged(PRUNED_HISTORY):
                    batch.last_header = None  # A validator change may be lost here.
                continue
            header, parent = parts.header, batch.last_header
            batch.transaction_hashes += parts.transaction_hashes
            batch.log_index_entries += build_index_entries(height, parts.receipts or ())
            batch.hash_preimages_to_keep += extract_preimages(parts.receipts or ())
            if parts.receipts is None and (header is None or any(header.logs_bloom)):
                batch.has_lost_preimages = True
            keeps_validators = (
                header and parent and header.extra_data == parent.extra_data
            )
            if keeps_validators and height not in pinned_heights:
                batch.heights.append(height)
            batch.last_header = header
        return batch

    def _read_block(self, height: int) -> _BlockParts | None:
        """Return what is readable of a block, or None if it is not stored. Raises
        BlockDamaged while a peer may still supply a copy.
        """
        store = self.store
        try:
            whole = store.block_and_receipts(height)
        except BlockDamaged:
            if height not in store.damage.unavailable_heights:
                raise
        else:
            if whole is None:
                return None
            block = whole.block
            return _BlockParts(block.header, block.transaction_hashes(), whole.receipts)
        parts = _BlockParts()
        with contextlib.suppress(BlockDamaged):
            parts.header = store.header_at(height)
        with contextlib.suppress(BlockDamaged):
            parts.receipts = store.receipts(height)
        with contextlib.suppress(BlockDamaged):
            if stored := store.block_at(height):
                block = Block.decode(stored.block)
                parts.transaction_hashes = block.transaction_hashes()
        return parts
