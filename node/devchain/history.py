"""Reverts a dev chain: snapshots, rollback, reset, and checkpoints for tests.

There are two ways to return to an earlier state:

- `Snapshots` implements `evm_snapshot` and `evm_revert`. A reset, a rollback, a reorg
  or a revert to an older snapshot can invalidate a snapshot.
- `Checkpoints` saves states that survive all of those operations. It records every
  change to the chain. Restoring a checkpoint replays the changes that were undone.

Blocks can also be replayed on a different state. pytest may set up a shared fixture in
the middle of a test, so the fixture's blocks come after the test's blocks. Undoing the
test removes both sets of blocks. The fixture's blocks are then mined again with the
same transactions, numbers and timestamps.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from chandlery.node.chain.block import Block, Header
from chandlery.node.devchain.blocks import (
    BlockSettings,
    ChainChange,
    ChainPosition,
    ForkBase,
    SealedBlock,
)
from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.clock import ClockState
from chandlery.node.execution.dev import DevExecutor
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    ExecutorFailed,
    TxError,
)
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.errors import server_error
from chandlery.node.txpool.queues import PoolEntry

MAX_SNAPSHOTS = 10_000
REPLAY_MAX_GAS = 2**53 - 1
REPLAY_MAX_BYTES = 2**30
REPLAY_TIME_LIMIT_MS = 600_000
MAX_FILLER_BLOCKS = 1_000
"""Maximum number of empty blocks to mine before a replayed block. The empty blocks fill
the gap, so that the replayed block keeps its original number.
"""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that `evm_revert` restores."""

    state_snapshot_id: int
    height: int
    block_settings: BlockSettings
    clock: ClockState
    impersonated_accounts: frozenset[Address]
    pending_transactions: tuple[PoolEntry, ...]


class Snapshots:
    """The snapshots of one chain, and the operations that revert it."""

    def __init__(self, chain: MiningChain) -> None:
        self.chain = chain
        self.by_number: dict[int, Snapshot] = {}
        """The snapshots that can still be reverted to, by number."""
        self._next_snapshot_number = 0

    async def snapshot(self) -> int:
        """Store a snapshot and return its number.

        Raises RpcError if MAX_SNAPSHOTS snapshots are already stored.
        """
        if len(self.by_number) >= MAX_SNAPSHOTS:
            raise server_error(
                f"the limit of {MAX_SNAPSHOTS} snapshots is reached; revert to one of "
                "them first"
            )
        saved = await self.capture()
        number, self._next_snapshot_number = (
            self._next_snapshot_number,
            self._next_snapshot_number + 1,
        )
        self.by_number[number] = saved
        return number

    async def capture(self) -> Snapshot:
        """Return a snapshot of the current state without storing it."""
        chain = self.chain
        async with chain.lock:
            return Snapshot(
                chain.executor.mark(),
                chain.head.number,
                chain.environment,
                chain.clock.state,
                chain.impersonated_accounts,
                tuple(chain.pending_transactions),
            )

    async def revert(self, number: int) -> bool:
        """Revert to a snapshot, and delete it and all later snapshots.

        Return False if there is no snapshot with this number.
        """
        async with self.chain.lock:
            saved = self.by_number.get(number)
            if saved is None:
                return False
            self.chain.apply_and_publish_change(
                ("rewind", (saved.height, saved.state_snapshot_id))
            )
            self.by_number = {
                n: kept for n, kept in self.by_number.items() if n < number
            }
            self.restore_settings_and_pool(saved)
            return True

    def restore_settings_and_pool(self, found: Snapshot) -> None:
        """Restore the settings and the transaction pool from a snapshot. Accounts and
        blocks are not restored.
        """
        chain, chain_id = self.chain, found.block_settings.chain_id
        if chain_id != chain.chain_id:
            chain.apply_and_publish_change(("chain_id", chain_id))
        chain.environment = found.block_settings
        chain.clock.state = found.clock
        chain.impersonated_accounts = found.impersonated_accounts
        chain.rebuild_pool(found.pending_transactions)

    async def rollback(self, depth: int) -> None:
        """Remove the latest `depth` blocks. Raises RpcError if there are too few.

        As in anvil, the clock and the gas limit continue from the new head.
        """
        chain = self.chain
        async with chain.lock:
            height = chain.head.number - depth
            first_removed = chain.mined_blocks.block_at(height + 1)
            if depth <= 0 or first_removed is None or height < chain.mined_blocks.first:
                raise server_error(
                    f"cannot roll back {depth} blocks at height {chain.head.number}"
                )
            run = first_removed.skipped_range
            below = height if run is None else run.parent.number
            chain.apply_and_publish_change(
                ("rewind", (below, first_removed.pre_state_snapshot_id))
            )
            if run is not None and height > below:
                chain.apply_and_publish_change(
                    ("skip", (height, run.timestamp_interval_s))
                )
            self.by_number = {
                number: kept
                for number, kept in self.by_number.items()
                if kept.height <= height
                and kept.state_snapshot_id <= first_removed.pre_state_snapshot_id
            }
            left = chain.head
            chain.clock.resume_from(left.timestamp)
            chain.environment = replace(chain.environment, gas_limit=left.gas_limit)
            if height == chain.first.height and chain.environment.next_base_fee is None:
                fee = chain.initial_block_settings.next_base_fee
                chain.environment = replace(chain.environment, next_base_fee=fee)
            chain.rebuild_pool(chain.pending_transactions)

    async def reset(self) -> None:
        """Return the chain to its first block and its initial settings."""
        chain = self.chain
        async with chain.lock:
            first = chain.first
            chain.apply_and_publish_change(("rewind", (first.height, first.mark)))
            chain.apply_and_publish_change(("chain_id", first.chain_id))
            self.by_number = {}
            chain.reset_to_first_block()

    async def switch_base(self, base: ForkBase) -> None:
        """Restart the chain from the genesis or forked block in `base`, and delete all
        snapshots.
        """
        async with self.chain.lock:
            self.chain.switch_base(base)
            self.by_number = {}


class CheckpointRestoreError(Exception):
    """A checkpoint cannot be restored. The message suggests a workaround."""


class _HistoryEntry(NamedTuple):
    """One entry in the linked list of changes to the chain. `place` is the chain's
    height, state snapshot id and chain id after the change.
    """

    before: "_HistoryEntry | None"
    step: ChainChange
    place: ChainPosition
    depth: int


class Checkpoint(NamedTuple):
    """The data that `Checkpoints.restore` needs."""

    now: Snapshot
    numbered: Mapping[int, Snapshot]
    newest: _HistoryEntry | None
    base: ForkBase


class Checkpoints:
    """Records every change to a chain, so that any checkpoint can be restored."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots, self._chain = snapshots, snapshots.chain
        self._initial_position = self._chain.position
        self._newest_history_entry: _HistoryEntry | None = None
        self._previous_history: tuple[ChainPosition, _HistoryEntry | None] = (
            self._initial_position,
            None,
        )
        """A backup of the change history (`_initial_position` and
        `_newest_history_entry`). It is saved when a reset switches to another fork, and
        restored when the chain switches back.
        """
        self._chain.on_chain_change.subscribe(self._record_chain_change)

    def _record_chain_change(self, step: ChainChange) -> None:
        kind, content = step
        if kind == "base":
            self._on_base_switched(*content)
            return
        position, newest = self._chain.position, self._newest_history_entry
        while newest and newest.place.mark > position.mark:
            newest = newest.before
        if kind == "chain_id" and newest and newest.step[0] == kind:
            # Of two consecutive chain id changes, keep only the later one.
            newest = newest.before
        if kind != "rewind":
            depth = newest.depth + 1 if newest else 1
            newest = _HistoryEntry(newest, step, position, depth)
        self._newest_history_entry = newest

    def _on_base_switched(self, old: ForkBase, new: ForkBase) -> None:
        base_position = self._chain.reset_base
        if base_position is not None and old.executor is base_position.executor:
            self._previous_history = self._initial_position, self._newest_history_entry
        if base_position is not None and new.executor is base_position.executor:
            self._initial_position, self._newest_history_entry = self._previous_history
        else:
            self._initial_position, self._newest_history_entry = (
                self._chain.position,
                None,
            )

    @property
    def chain_changes(self) -> list[ChainChange]:
        """The changes (blocks, edits and so on) that led to the current state."""
        steps, newest = [], self._newest_history_entry
        while newest:
            steps.append(newest.step)
            newest = newest.before
        return steps[::-1]

    async def capture(self) -> Checkpoint:
        """Return a checkpoint of the current state."""
        now = await self._snapshots.capture()
        base = self._chain.reset_base = self._chain.fork_base
        return Checkpoint(
            now, dict(self._snapshots.by_number), self._newest_history_entry, base
        )

    async def restore(self, kept: Checkpoint) -> None:
        """Restore a checkpoint, replaying any of its changes that have been undone.

        Raises CheckpointRestoreError if the replay fails.
        """
        chain = self._chain
        async with chain.lock:
            if chain.executor is not kept.base.executor:
                chain.switch_base(kept.base)
            common, lost = _divergence_point(self._newest_history_entry, kept.newest)
            position = common.place if common else self._initial_position
            try:
                await self._rewind_and_replay(position, lost)
                if chain.executor.mark() != kept.now.state_snapshot_id:
                    raise ExecutorFailed("replaying the steps gave a different state")
            except (BlockInvalid, ExecutorFailed) as error:
                raise CheckpointRestoreError(
                    "the earlier blocks cannot be replayed after a reset, rollback or "
                    f"reorg ({error}): give this test a chain of its own, with a mark "
                    "like devchain(chain_id=7)"
                ) from error
            self._snapshots.restore_settings_and_pool(kept.now)
            self._snapshots.by_number = dict(kept.numbered)
        # The chain is back at the checkpoint, so adopt the checkpoint's change history.
        self._newest_history_entry = kept.newest

    async def _rewind_and_replay(
        self, position: ChainPosition, steps: Sequence[ChainChange]
    ) -> None:
        """Rewind the chain to the position `position`, then apply `steps`."""
        chain = self._chain
        chain.apply_and_publish_change(("rewind", (position.height, position.mark)))
        if steps:
            chain.apply_and_publish_change(("chain_id", position.chain_id))
        for step in steps:
            await chain.run_on_worker(partial(chain.apply_chain_change, step))
            chain.publish_chain_change(step)


def _divergence_point(
    now: _HistoryEntry | None, earlier: _HistoryEntry | None
) -> tuple[_HistoryEntry | None, list[ChainChange]]:
    """Find the point at which the change histories `now` and `earlier` diverge.

    Return their last shared entry, and the later changes that only `earlier` contains.
    """
    lost: list[ChainChange] = []
    while now is not earlier:
        if earlier and (not now or earlier.depth >= now.depth):
            lost.append(earlier.step)
            earlier = earlier.before
        elif now:
            now = now.before
    return now, lost[::-1]


# -- replaying blocks on a different state


class RecordedChainChange(NamedTuple):
    """A change to the chain. If the change is a block, its receipts are included."""

    step: ChainChange
    receipts: tuple[bytes, ...]


def attach_receipts(
    chain: MiningChain, steps: Sequence[ChainChange]
) -> list[RecordedChainChange]:
    """Pair each change in `steps` with its block's receipts, if it is a block.

    The blocks must still be on the chain.
    """
    contents = []
    for kind, content in steps:
        sealed = (
            chain.mined_blocks.block_at(content.header.number)
            if kind == "block"
            else None
        )
        contents.append(
            RecordedChainChange((kind, content), sealed.receipts if sealed else ())
        )
    return contents


def remine_block(
    executor: DevExecutor, parent: Header, like: Header, raws: Sequence[bytes]
) -> SealedBlock:
    """Mine the transactions `raws` in a new block on top of `parent`.

    The block copies its number, timestamp, base fee and coinbase from the header
    `like`. This call is blocking. Raises BlockInvalid if a transaction cannot be
    included.
    """
    env = replace(
        BlockEnv.from_header(like), gas_limit=min(like.gas_limit, REPLAY_MAX_GAS)
    )
    mark, limits = (
        executor.mark(),
        BuildLimits(env.gas_limit, REPLAY_MAX_BYTES, REPLAY_TIME_LIMIT_MS),
    )
    built = executor.build(parent, env, tuple(raws), limits)
    if len(built.included_transaction_indexes) < len(raws):
        executor.discard(built.execution_result.digest)
        reasons = [error.message for _, error in built.refused_transactions]
        raise BlockInvalid(reasons[0] if reasons else "it takes too long")
    executor.commit(built.execution_result.digest)
    block = Block.decode(built.block)
    return SealedBlock.from_executed(
        executor, block, built.execution_result.receipts, mark
    )


async def replay_chain_changes(
    chain: MiningChain, made: Sequence[RecordedChainChange]
) -> bool:
    """Replay recorded blocks and edits on the latest state; return True on success.

    If a transaction now gets a different receipt, the whole replay is undone. That can
    happen if the transaction depended on state that no longer exists.
    """
    async with chain.lock:
        start = chain.position
        try:
            for sealed_block in made:
                await _replay_chain_change(chain, sealed_block)
        except BlockInvalid:
            chain.apply_and_publish_change(("rewind", (start.height, start.mark)))
            return False
        finally:
            chain.rebuild_pool(chain.pending_transactions)
        return True


async def _replay_chain_change(
    chain: MiningChain, sealed_block: RecordedChainChange
) -> None:
    kind, content = sealed_block.step
    if kind != "block":
        await chain.run_on_worker(partial(chain.apply_chain_change, sealed_block.step))
        chain.publish_chain_change(sealed_block.step)
        return
    template, raw_txs = content.header, content.transactions
    if not 0 < template.number - chain.head.number <= MAX_FILLER_BLOCKS:
        raise BlockInvalid("the block would get a different number")
    while chain.head.number + 1 < template.number:
        number, time_s = chain.head.number + 1, chain.head.timestamp + 1
        filler_header = replace(
            template, number=number, timestamp=min(time_s, template.timestamp)
        )
        await _remine_and_append_block(chain, filler_header, ())
    nonces = await chain.run_on_worker(partial(_nonce_overrides, chain, raw_txs))
    if nonces:
        await chain.run_on_worker(partial(chain.executor.edit, nonces))
        chain.publish_chain_change(("edit", nonces))
    if (
        await _remine_and_append_block(chain, template, raw_txs)
        != sealed_block.receipts
    ):
        raise BlockInvalid("the block has different receipts")


async def _remine_and_append_block(
    chain: MiningChain, template: Header, raw_txs: Sequence[bytes]
) -> tuple[bytes, ...]:
    work = partial(remine_block, chain.executor, chain.head, template, raw_txs)
    sealed = await chain.run_on_worker(work)
    chain.mined_blocks.add(sealed)
    chain.publish_chain_change(("block", sealed.block))
    return sealed.receipts


def _nonce_overrides(
    chain: MiningChain, raw_txs: Sequence[bytes]
) -> dict[Address, AccountOverride]:
    """Return the nonce overrides that are needed to replay the transactions `raw_txs`.

    A sender's nonce is too low if its earlier transactions were undone. The override
    raises the nonce to match the sender's first transaction in `raw_txs`.
    """
    first: dict[Address, int] = {}
    for info in chain.executor.recover_senders(raw_txs):
        if not isinstance(info, TxError):
            first.setdefault(info.sender, info.nonce)
    account_states = chain.view(chain.head.digest).accounts(list(first))
    return {
        at: AccountOverride(nonce=nonce)
        for (at, nonce), (now, _) in zip(first.items(), account_states, strict=True)
        if now < nonce
    }
