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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from chandlery.contract_testing.devchain.blocks import (
    BlockSettings,
    ChainChange,
    ChainRestorePoint,
    ChainStartingPoint,
    SealedBlock,
)
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.clock import ClockState
from chandlery.node.chain.block import Block, Header
from chandlery.node.execution.dev import DevExecutor
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    ExecutorFailed,
    StateView,
    TxError,
)
from chandlery.node.execution.select import open_dev_executor
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.errors import server_error
from chandlery.node.txpool.queues import PoolEntry

MAX_SNAPSHOTS = 10_000
MAX_REPLAYED_BLOCK_GAS = 2**53 - 1
MAX_REPLAYED_BLOCK_BYTES = 2**30
REPLAY_TIME_LIMIT_MS = 600_000
MAX_EMPTY_BLOCKS_TO_FILL_GAP = 1_000
"""Maximum number of empty blocks to mine before a replayed block. The empty blocks fill
the gap, so that the replayed block keeps its original number.
"""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that `evm_revert` restores."""

    state_snapshot_id: int
    height: int
    block_settings: BlockSettings
    clock_state: ClockState
    impersonated_accounts: frozenset[Address]
    pending_transactions: tuple[PoolEntry, ...]


class Snapshots:
    """The snapshots of one chain, and the operations that revert it."""

    def __init__(self, chain: MiningChain) -> None:
        self.chain = chain
        self.snapshots_by_number: dict[int, Snapshot] = {}
        """The snapshots that can still be reverted to, by number."""
        self._next_snapshot_number = 0

    async def snapshot(self) -> int:
        """Store a snapshot and return its number.

        Raises RpcError if MAX_SNAPSHOTS snapshots are already stored.
        """
        if len(self.snapshots_by_number) >= MAX_SNAPSHOTS:
            raise server_error(
                f"the limit of {MAX_SNAPSHOTS} snapshots is reached; revert to one of "
                "them first"
            )
        snapshot = await self.capture_without_storing()
        number = self._next_snapshot_number
        self._next_snapshot_number = self._next_snapshot_number + 1
        self.snapshots_by_number[number] = snapshot
        return number

    async def capture_without_storing(self) -> Snapshot:
        """Return a snapshot of the current state without storing it."""
        chain = self.chain
        async with chain.lock:
            return Snapshot(
                chain.executor.mark(),
                chain.head.number,
                chain.block_settings,
                chain.clock.state,
                chain.impersonated_accounts,
                tuple(chain.pending_transactions),
            )

    async def revert(self, number: int) -> bool:
        """Revert to a snapshot, and delete it and all later snapshots.

        Return False if there is no snapshot with this number.
        """
        async with self.chain.lock:
            snapshot = self.snapshots_by_number.get(number)
            if snapshot is None:
                return False
            self.chain.apply_and_publish_change(
                ("rewind", (snapshot.height, snapshot.state_snapshot_id))
            )
            self.snapshots_by_number = {
                n: snapshot
                for n, snapshot in self.snapshots_by_number.items()
                if n < number
            }
            self.restore_settings_and_pool(snapshot)
            return True

    def restore_settings_and_pool(self, found: Snapshot) -> None:
        """Restore the settings and the transaction pool from a snapshot. Accounts and
        blocks are not restored.
        """
        chain = self.chain
        chain_id = found.block_settings.chain_id
        if chain_id != chain.chain_id:
            chain.apply_and_publish_change(("chain_id", chain_id))
        chain.block_settings = found.block_settings
        chain.clock.state = found.clock_state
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
            if (
                depth <= 0
                or first_removed is None
                or height < chain.mined_blocks.first_height
            ):
                raise server_error(
                    f"cannot roll back {depth} blocks at height {chain.head.number}"
                )
            skipped_range = first_removed.skipped_block_range
            rewind_height = (
                height if skipped_range is None else skipped_range.parent_header.number
            )
            chain.apply_and_publish_change(
                ("rewind", (rewind_height, first_removed.pre_state_snapshot_id))
            )
            if skipped_range is not None and height > rewind_height:
                chain.apply_and_publish_change(
                    ("skip", (height, skipped_range.timestamp_interval_s))
                )
            self.snapshots_by_number = {
                number: snapshot
                for number, snapshot in self.snapshots_by_number.items()
                if snapshot.height <= height
                and snapshot.state_snapshot_id <= first_removed.pre_state_snapshot_id
            }
            new_head = chain.head
            chain.clock.resume_from_timestamp(new_head.timestamp)
            chain.block_settings = replace(
                chain.block_settings, gas_limit=new_head.gas_limit
            )
            if (
                height == chain.initial_restore_point.height
                and chain.block_settings.next_base_fee is None
            ):
                fee = chain.initial_block_settings.next_base_fee
                chain.block_settings = replace(chain.block_settings, next_base_fee=fee)
            chain.rebuild_pool(chain.pending_transactions)

    async def reset(self) -> None:
        """Return the chain to its first block and its initial settings."""
        chain = self.chain
        async with chain.lock:
            first = chain.initial_restore_point
            chain.apply_and_publish_change(
                ("rewind", (first.height, first.state_snapshot_id))
            )
            chain.apply_and_publish_change(("chain_id", first.chain_id))
            self.snapshots_by_number = {}
            chain.reset_settings_clock_and_pool()

    async def reset_chain_to_starting_point(self, base: ChainStartingPoint) -> None:
        """Restart the chain from the genesis or forked block in `base`, and delete all
        snapshots.
        """
        async with self.chain.lock:
            self.chain.replace_blocks_and_state(base)
            self.snapshots_by_number = {}


class CheckpointRestoreError(Exception):
    """A checkpoint cannot be restored. The message suggests a workaround."""


class _HistoryEntry(NamedTuple):
    """One entry in the linked list of changes to the chain.
    `resulting_restore_point` is the chain's height, state snapshot id and chain id
    after the change.
    """

    previous_entry: _HistoryEntry | None
    step: ChainChange
    resulting_restore_point: ChainRestorePoint
    history_length: int


class Checkpoint(NamedTuple):
    """The data that `Checkpoints.restore` needs."""

    current_snapshot: Snapshot
    snapshots_by_number: Mapping[int, Snapshot]
    newest_history_entry: _HistoryEntry | None
    starting_point: ChainStartingPoint


class Checkpoints:
    """Records every change to a chain, so that any checkpoint can be restored."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots = snapshots
        self._chain = snapshots.chain
        self._initial_restore_point = self._chain.current_restore_point
        self._newest_history_entry: _HistoryEntry | None = None
        self._history_before_reset_to_fork: tuple[
            ChainRestorePoint, _HistoryEntry | None
        ] = (
            self._initial_restore_point,
            None,
        )
        """A backup of the change history (`_initial_restore_point` and
        `_newest_history_entry`). It is saved when a reset switches to another fork, and
        restored when the chain switches back.
        """
        self._chain.chain_change_topic.subscribe(self._record_chain_change)

    def _record_chain_change(self, change: ChainChange) -> None:
        kind, content = change
        if kind == "base":
            self._on_starting_point_replaced(*content)
            return
        position = self._chain.current_restore_point
        newest = self._newest_history_entry
        while (
            newest
            and newest.resulting_restore_point.state_snapshot_id
            > position.state_snapshot_id
        ):
            newest = newest.previous_entry
        if kind == "chain_id" and newest and newest.step[0] == kind:
            # Of two consecutive chain id changes, keep only the later one.
            newest = newest.previous_entry
        if kind != "rewind":
            depth = newest.history_length + 1 if newest else 1
            newest = _HistoryEntry(newest, change, position, depth)
        self._newest_history_entry = newest

    def _on_starting_point_replaced(
        self, old: ChainStartingPoint, new: ChainStartingPoint
    ) -> None:
        reset_base = self._chain.starting_point_at_checkpoint
        if reset_base is not None and old.executor is reset_base.executor:
            self._history_before_reset_to_fork = (
                self._initial_restore_point,
                self._newest_history_entry,
            )
        if reset_base is not None and new.executor is reset_base.executor:
            self._initial_restore_point, self._newest_history_entry = (
                self._history_before_reset_to_fork
            )
        else:
            self._initial_restore_point = self._chain.current_restore_point
            self._newest_history_entry = None

    @property
    def chain_changes(self) -> list[ChainChange]:
        """The changes (blocks, edits and so on) that led to the current state."""
        changes = []
        newest = self._newest_history_entry
        while newest:
            changes.append(newest.step)
            newest = newest.previous_entry
        return changes[::-1]

    def retain_latest_state(self, has_gas_cap: bool) -> Callable[[], StateView]:
        """Return a function that gives a view of the current state at any later time.

        If the chain has undone that state by then, the function replays the changes on
        a new executor. So they must have been recorded since the genesis block.
        """
        chain = self._chain
        executor = chain.executor
        genesis = chain.genesis
        chain_id = chain.chain_id
        entry = self._newest_history_entry
        view = chain.view(chain.head.digest)

        def open_view() -> StateView:
            _, undone = _find_where_histories_diverge(self._newest_history_entry, entry)
            if chain.executor is executor and not undone:
                return view
            new_executor = open_dev_executor(executor.name, genesis, has_gas_cap)
            copy = MiningChain(ChainStartingPoint.create(genesis, new_executor))
            _, changes = _find_where_histories_diverge(None, entry)
            for change in [*changes, ("chain_id", chain_id)]:
                copy.apply_chain_change(change)
            return copy.view(copy.head.digest)

        return open_view

    async def capture(self) -> Checkpoint:
        """Return a checkpoint of the current state."""
        snapshot = await self._snapshots.capture_without_storing()
        base = self._chain.starting_point_at_checkpoint = self._chain.starting_point
        return Checkpoint(
            snapshot,
            dict(self._snapshots.snapshots_by_number),
            self._newest_history_entry,
            base,
        )

    async def restore(self, kept: Checkpoint) -> None:
        """Restore a checkpoint, replaying any of its changes that have been undone.

        Raises CheckpointRestoreError if the replay fails.
        """
        chain = self._chain
        async with chain.lock:
            if chain.executor is not kept.starting_point.executor:
                chain.replace_blocks_and_state(kept.starting_point)
            common, undone_changes = _find_where_histories_diverge(
                self._newest_history_entry, kept.newest_history_entry
            )
            position = (
                common.resulting_restore_point
                if common
                else self._initial_restore_point
            )
            try:
                await self._rewind_and_replay(position, undone_changes)
                if chain.executor.mark() != kept.current_snapshot.state_snapshot_id:
                    raise ExecutorFailed("replaying the steps gave a different state")
            except (BlockInvalid, ExecutorFailed) as error:
                raise CheckpointRestoreError(
                    "the earlier blocks cannot be replayed after a reset, rollback or "
                    f"reorg ({error}): give this test a chain of its own, with a mark "
                    "like devchain(chain_id=7)"
                ) from error
            self._snapshots.restore_settings_and_pool(kept.current_snapshot)
            self._snapshots.snapshots_by_number = dict(kept.snapshots_by_number)
        # The chain is back at the checkpoint, so adopt the checkpoint's change history.
        self._newest_history_entry = kept.newest_history_entry

    async def _rewind_and_replay(
        self, position: ChainRestorePoint, changes: Sequence[ChainChange]
    ) -> None:
        """Rewind the chain to `position`, then apply `changes`."""
        chain = self._chain
        chain.apply_and_publish_change(
            ("rewind", (position.height, position.state_snapshot_id))
        )
        if changes:
            chain.apply_and_publish_change(("chain_id", position.chain_id))
        for change in changes:
            await chain.run_on_worker_thread(partial(chain.apply_chain_change, change))
            chain.publish_chain_change(change)


def _find_where_histories_diverge(
    current: _HistoryEntry | None, earlier: _HistoryEntry | None
) -> tuple[_HistoryEntry | None, list[ChainChange]]:
    """Find the point at which the change histories `current` and `earlier` diverge.

    Return their last shared entry, and the later changes that only `earlier` contains.
    """
    undone_changes: list[ChainChange] = []
    while current is not earlier:
        if earlier and (
            not current or earlier.history_length >= current.history_length
        ):
            undone_changes.append(earlier.step)
            earlier = earlier.previous_entry
        elif current:
            current = current.previous_entry
    return current, undone_changes[::-1]


# -- replaying blocks on a different state


class RecordedChainChange(NamedTuple):
    """A change to the chain. If the change is a block, its receipts are included."""

    change: ChainChange
    receipts: tuple[bytes, ...]


def pair_changes_with_receipts(
    chain: MiningChain, steps: Sequence[ChainChange]
) -> list[RecordedChainChange]:
    """Pair each change in `steps` with its block's receipts, if it is a block.

    The blocks must still be on the chain.
    """
    records = []
    for kind, content in steps:
        sealed = (
            chain.mined_blocks.block_at(content.header.number)
            if kind == "block"
            else None
        )
        records.append(
            RecordedChainChange((kind, content), sealed.receipts if sealed else ())
        )
    return records


def remine_block(
    executor: DevExecutor, parent: Header, like: Header, raws: Sequence[bytes]
) -> SealedBlock:
    """Mine the transactions `raws` in a new block on top of `parent`.

    The block copies its number, timestamp, base fee and coinbase from the header
    `like`. This call is blocking. Raises BlockInvalid if a transaction cannot be
    included.
    """
    env = replace(
        BlockEnv.from_header(like),
        gas_limit=min(like.gas_limit, MAX_REPLAYED_BLOCK_GAS),
    )
    snapshot_id = executor.mark()
    limits = BuildLimits(env.gas_limit, MAX_REPLAYED_BLOCK_BYTES, REPLAY_TIME_LIMIT_MS)
    built = executor.build(parent, env, tuple(raws), limits)
    if len(built.included_transaction_indexes) < len(raws):
        executor.discard(built.execution_result.digest)
        reasons = [error.message for _, error in built.refused_transactions]
        raise BlockInvalid(reasons[0] if reasons else "it takes too long")
    executor.commit(built.execution_result.digest)
    block = Block.decode(built.block)
    return SealedBlock.from_executed_block(
        executor, block, built.execution_result, snapshot_id
    )


async def replay_chain_changes(
    chain: MiningChain, made: Sequence[RecordedChainChange]
) -> bool:
    """Replay recorded blocks and edits on the latest state; return True on success.

    If a transaction now gets a different receipt, the whole replay is undone. That can
    happen if the transaction depended on state that no longer exists.
    """
    async with chain.lock:
        start = chain.current_restore_point
        try:
            for record in made:
                await _replay_chain_change(chain, record)
        except BlockInvalid:
            chain.apply_and_publish_change(
                ("rewind", (start.height, start.state_snapshot_id))
            )
            return False
        finally:
            chain.rebuild_pool(chain.pending_transactions)
        return True


async def _replay_chain_change(chain: MiningChain, record: RecordedChainChange) -> None:
    kind, content = record.change
    if kind != "block":
        await chain.run_on_worker_thread(
            partial(chain.apply_chain_change, record.change)
        )
        chain.publish_chain_change(record.change)
        return
    template = content.header
    raw_txs = content.transactions
    if not 0 < template.number - chain.head.number <= MAX_EMPTY_BLOCKS_TO_FILL_GAP:
        raise BlockInvalid("the block would get a different number")
    while chain.head.number + 1 < template.number:
        number = chain.head.number + 1
        time_s = chain.head.timestamp + 1
        filler_header = replace(
            template, number=number, timestamp=min(time_s, template.timestamp)
        )
        await _remine_and_append_block(chain, filler_header, ())
    nonces = await chain.run_on_worker_thread(
        partial(_nonce_overrides_for_replay, chain, raw_txs)
    )
    if nonces:
        await chain.run_on_worker_thread(partial(chain.executor.edit, nonces))
        chain.publish_chain_change(("edit", nonces))
    if await _remine_and_append_block(chain, template, raw_txs) != record.receipts:
        raise BlockInvalid("the block has different receipts")


async def _remine_and_append_block(
    chain: MiningChain, template: Header, raw_txs: Sequence[bytes]
) -> tuple[bytes, ...]:
    work = partial(remine_block, chain.executor, chain.head, template, raw_txs)
    sealed = await chain.run_on_worker_thread(work)
    chain.mined_blocks.add(sealed)
    chain.publish_chain_change(("block", sealed.block))
    return sealed.receipts


def _nonce_overrides_for_replay(
    chain: MiningChain, raw_txs: Sequence[bytes]
) -> dict[Address, AccountOverride]:
    """Return the nonce overrides that are needed to replay the transactions `raw_txs`.

    A sender's nonce is too low if its earlier transactions were undone. The override
    raises the nonce to match the sender's first transaction in `raw_txs`.
    """
    first_nonces: dict[Address, int] = {}
    for info in chain.executor.recover_senders(raw_txs):
        if not isinstance(info, TxError):
            first_nonces.setdefault(info.sender, info.nonce)
    account_states = chain.view(chain.head.digest).accounts(list(first_nonces))
    return {
        sender: AccountOverride(nonce=nonce)
        for (sender, nonce), (current, _) in zip(
            first_nonces.items(), account_states, strict=True
        )
        if current < nonce
    }
