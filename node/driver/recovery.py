"""Brings the executor's state and the transaction index up to date with the block log
at startup.
"""

import logging
from collections.abc import Iterator
from functools import partial

from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import ValidatorSet, validators_after_chain_restart
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import (
    BlockStore,
    StorageFailed,
    StoredBlock,
    WorkerThreads,
)
from chandlery.node.execution.executor import BlockInvalid, Executor
from chandlery.node.primitives.types import Hash32

log = logging.getLogger(__name__)

BLOCKS_PER_TX_INDEX_FLUSH = 64
PROGRESS_LOG_INTERVAL_BLOCKS = 1_000
BLOCKS_PER_BLOOM_QUERY = 10_000


class SnapshotNeeded(StorageFailed):
    """The node cannot start, because it lacks data that only a snapshot can replace."""


async def recover_state_from_block_log(
    genesis: Genesis, store: BlockStore, executor: Executor, lanes: WorkerThreads
) -> FinalBlock:
    """Bring the executor's state up to date with the stored blocks, and return the
    newest block. Raises StorageFailed.

    The stored blocks are authoritative. If the state is behind them (a crash lost its
    last commits), the missing blocks are executed again. If the state is ahead of them
    or belongs to a different block, then the state or the block store was replaced, and
    the node refuses to start. Lost parts of the transaction index are rebuilt.
    """
    head = _load_head(genesis, store)
    height, digest = executor.head
    head_height = head.header.number
    check_state_can_be_rebuilt(store, height)
    if height > head_height or digest != _block_hash_at(genesis, store, height):
        raise StorageFailed(
            f"the state (block {height}, 0x{digest.hex()}) does not belong to the "
            f"block log (up to block {head_height}): one of the two was replaced or "
            "restored; remove the folder `state`, it is rebuilt from the block log"
        )
    for stored in _stored_blocks_from_height(store, height + 1):
        await lanes.run_on_executor_thread(partial(_replay_block, executor, stored))
        if stored.height % PROGRESS_LOG_INTERVAL_BLOCKS == 0:
            log.info("executed block %d of %d again", stored.height, head_height)
    for count, stored in enumerate(_blocks_missing_from_tx_index(store), 1):
        store.stage(_to_final_block(stored, head.validators))
        if count % BLOCKS_PER_TX_INDEX_FLUSH == 0 or stored.height == head_height:
            await lanes.run_on_background_thread(store.flush)
        if count % PROGRESS_LOG_INTERVAL_BLOCKS == 0:
            log.info("indexed block %d of %d again", stored.height, head_height)
    return head


def check_state_can_be_rebuilt(store: BlockStore, height: int) -> None:
    """Raise SnapshotNeeded if a state at `height` cannot be brought up to date, because
    the blocks that follow that height have been pruned.
    """
    if height + 1 < store.oldest:
        raise SnapshotNeeded(
            f"the state is at block {height} and cannot be rebuilt, because the blocks "
            f"before {store.oldest} are pruned: run `chandlery restore` with a snapshot"
        )


def _load_head(genesis: Genesis, store: BlockStore) -> FinalBlock:
    stored = store.head()
    if stored is None:
        return FinalBlock.from_genesis(genesis)
    header = Block.decode(stored.block).header
    validators = validators_after_chain_restart(
        genesis.chain_restarts, header.number, header.digest
    )
    validators = validators or store.validators_by_hash(Hash32(header.extra_data))
    if validators is None:
        raise StorageFailed(
            f"the block log does not hold the validators after block {header.number}: "
            "it is damaged; move the directory aside and join again with an empty one"
        )
    return _to_final_block(stored, validators, store.receipts(header.number) or ())


def _block_hash_at(genesis: Genesis, store: BlockStore, height: int) -> Hash32 | None:
    if height == 0:
        return genesis.digest
    stored = store.block_at(height)
    return stored.digest if stored else None


def _stored_blocks_from_height(store: BlockStore, height: int) -> Iterator[StoredBlock]:
    while (stored := store.block_at(height)) is not None:
        yield stored
        height += 1


def _blocks_missing_from_tx_index(store: BlockStore) -> Iterator[StoredBlock]:
    """Yield the blocks that the transaction index lacks, in ascending order. That
    includes the blocks that pruning or a restore has kept below `store.oldest`.
    """
    first = store.indexed_height() + 1
    for start in range(first, store.oldest, BLOCKS_PER_BLOOM_QUERY):
        last = min(start + BLOCKS_PER_BLOOM_QUERY, store.oldest) - 1
        heights = sorted(height for height, _ in store.blooms(start, last))
        yield from filter(None, map(store.block_at, heights))
    yield from _stored_blocks_from_height(store, max(first, store.oldest))


def _replay_block(executor: Executor, stored: StoredBlock) -> None:
    try:
        executor.execute(stored.block)
    except BlockInvalid as error:
        raise StorageFailed(
            f"block {stored.height} of the block log does not execute: {error}; the "
            "log, the state or the executor is wrong: remove the folder `state`, and "
            "if that does not help, join again with an empty directory"
        ) from error
    executor.commit(stored.digest)


def _to_final_block(
    stored: StoredBlock, validators: ValidatorSet, receipts: tuple[bytes, ...] = ()
) -> FinalBlock:
    block = Block.decode(stored.block)
    return FinalBlock(
        block=block,
        receipts=receipts,
        validators=validators,
        transaction_hashes=tuple(block.transaction_hashes()),
        encoded_block=stored.block,
        certificate=stored.certificate,
    )
