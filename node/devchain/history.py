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
    ChainPosition,
    Environment,
    ForkBase,
    Sealed,
    Step,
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
from chandlery.node.txpool.queues import Entry

MAX_SNAPSHOTS = 10_000
MAX_GAS = 2**53 - 1
MAX_BYTES = 2**30
MAX_MS = 600_000
MAX_EMPTY = 1_000
"""Maximum number of empty blocks to mine before a replayed block. The empty blocks fill
the gap, so that the replayed block keeps its original number.
"""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that `evm_revert` restores."""

    mark: int
    height: int
    environment: Environment
    clock: ClockState
    impersonated: frozenset[Address]
    waiting: tuple[Entry, ...]


class Snapshots:
    """The snapshots of one chain, and the operations that revert it."""

    def __init__(self, chain: MiningChain) -> None:
        self.chain = chain
        self.kept: dict[int, Snapshot] = {}
        """The snapshots that can still be reverted to, by number."""
        self._next = 0

    async def snapshot(self) -> int:
        """Store a snapshot and return its number.

        Raises RpcError if MAX_SNAPSHOTS snapshots are already stored.
        """
        if len(self.kept) >= MAX_SNAPSHOTS:
            raise server_error(
                f"the limit of {MAX_SNAPSHOTS} snapshots is reached; revert to one of "
                "them first"
            )
        made = await self.now()
        number, self._next = self._next, self._next + 1
        self.kept[number] = made
        return number

    async def now(self) -> Snapshot:
        """Return a snapshot of the current state without storing it."""
        chain = self.chain
        async with chain.lock:
            return Snapshot(
                chain.executor.mark(),
                chain.head.number,
                chain.environment,
                chain.clock.state,
                chain.impersonated,
                tuple(chain.waiting),
            )

    async def revert(self, number: int) -> bool:
        """Revert to a snapshot, and delete it and all later snapshots.

        Return False if there is no snapshot with this number.
        """
        async with self.chain.lock:
            found = self.kept.get(number)
            if found is None:
                return False
            self.chain.do(("rewind", (found.height, found.mark)))
            self.kept = {n: kept for n, kept in self.kept.items() if n < number}
            self.set_as(found)
            return True

    def set_as(self, found: Snapshot) -> None:
        """Restore the settings and the transaction pool from a snapshot. Accounts and
        blocks are not restored.
        """
        chain, chain_id = self.chain, found.environment.chain_id
        if chain_id != chain.chain_id:
            chain.do(("chain_id", chain_id))
        chain.environment = found.environment
        chain.clock.state = found.clock
        chain.impersonated = found.impersonated
        chain.fill_pool(found.waiting)

    async def rollback(self, depth: int) -> None:
        """Remove the latest `depth` blocks. Raises RpcError if there are too few.

        As in anvil, the clock and the gas limit continue from the new head.
        """
        chain = self.chain
        async with chain.lock:
            height = chain.head.number - depth
            gone = chain.sealed.at(height + 1)
            if depth <= 0 or gone is None or height < chain.sealed.first:
                raise server_error(
                    f"cannot roll back {depth} blocks at height {chain.head.number}"
                )
            run = gone.skipped
            below = height if run is None else run.parent.number
            chain.do(("rewind", (below, gone.mark)))
            if run is not None and height > below:
                chain.do(("skip", (height, run.spacing_s)))
            self.kept = {
                number: kept
                for number, kept in self.kept.items()
                if kept.height <= height and kept.mark <= gone.mark
            }
            left = chain.head
            chain.clock.go_on_from(left.timestamp)
            chain.environment = replace(chain.environment, gas_limit=left.gas_limit)
            if height == chain.first.height and chain.environment.next_base_fee is None:
                fee = chain.first_environment.next_base_fee
                chain.environment = replace(chain.environment, next_base_fee=fee)
            chain.fill_pool(chain.waiting)

    async def reset(self) -> None:
        """Return the chain to its first block and its initial settings."""
        chain = self.chain
        async with chain.lock:
            first = chain.first
            chain.do(("rewind", (first.height, first.mark)))
            chain.do(("chain_id", first.chain_id))
            self.kept = {}
            chain.begin_anew()

    async def move_to(self, base: ForkBase) -> None:
        """Restart the chain from the genesis or forked block in `base`, and delete all
        snapshots.
        """
        async with self.chain.lock:
            self.chain.move_to(base)
            self.kept = {}


class CannotBringBack(Exception):
    """A checkpoint cannot be restored. The message suggests a workaround."""


class _Made(NamedTuple):
    """One entry in the linked list of changes to the chain. `place` is the chain's
    height, state snapshot id and chain id after the change.
    """

    before: "_Made | None"
    step: Step
    place: ChainPosition
    depth: int


class Checkpoint(NamedTuple):
    """The data that `Checkpoints.restore` needs."""

    now: Snapshot
    numbered: Mapping[int, Snapshot]
    newest: _Made | None
    base: ForkBase


class Checkpoints:
    """Records every change to a chain, so that any checkpoint can be restored."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots, self._chain = snapshots, snapshots.chain
        self._first = self._chain.place
        self._newest: _Made | None = None
        self._left: tuple[ChainPosition, _Made | None] = self._first, None
        """A backup of the change history (`_first` and `_newest`). It is saved when a
        reset switches to another fork, and restored when the chain switches back.
        """
        self._chain.on_step.subscribe(self._remember)

    def _remember(self, step: Step) -> None:
        kind, content = step
        if kind == "base":
            self._on_moved(*content)
            return
        place, newest = self._chain.place, self._newest
        while newest and newest.place.mark > place.mark:
            newest = newest.before
        if kind == "chain_id" and newest and newest.step[0] == kind:
            # Of two consecutive chain id changes, keep only the later one.
            newest = newest.before
        if kind != "rewind":
            depth = newest.depth + 1 if newest else 1
            newest = _Made(newest, step, place, depth)
        self._newest = newest

    def _on_moved(self, old: ForkBase, new: ForkBase) -> None:
        home = self._chain.home
        if home is not None and old.executor is home.executor:
            self._left = self._first, self._newest
        if home is not None and new.executor is home.executor:
            self._first, self._newest = self._left
        else:
            self._first, self._newest = self._chain.place, None

    @property
    def steps(self) -> list[Step]:
        """The changes (blocks, edits and so on) that led to the current state."""
        found, newest = [], self._newest
        while newest:
            found.append(newest.step)
            newest = newest.before
        return found[::-1]

    async def keep(self) -> Checkpoint:
        """Return a checkpoint of the current state."""
        now = await self._snapshots.now()
        base = self._chain.home = self._chain.base
        return Checkpoint(now, dict(self._snapshots.kept), self._newest, base)

    async def restore(self, kept: Checkpoint) -> None:
        """Restore a checkpoint, replaying any of its changes that have been undone.

        Raises CannotBringBack if the replay fails.
        """
        chain = self._chain
        async with chain.lock:
            if chain.executor is not kept.base.executor:
                chain.move_to(kept.base)
            common, lost = _parted(self._newest, kept.newest)
            place = common.place if common else self._first
            try:
                await self._replay(place, lost)
                if chain.executor.mark() != kept.now.mark:
                    raise ExecutorFailed("replaying the steps gave a different state")
            except (BlockInvalid, ExecutorFailed) as error:
                raise CannotBringBack(
                    "the earlier blocks cannot be replayed after a reset, rollback or "
                    f"reorg ({error}): give this test a chain of its own, with a mark "
                    "like devchain(chain_id=7)"
                ) from error
            self._snapshots.set_as(kept.now)
            self._snapshots.kept = dict(kept.numbered)
        # The chain is back at the checkpoint, so adopt the checkpoint's change history.
        self._newest = kept.newest

    async def _replay(self, place: ChainPosition, steps: Sequence[Step]) -> None:
        """Rewind the chain to the position `place`, then apply `steps`."""
        chain = self._chain
        chain.do(("rewind", (place.height, place.mark)))
        if steps:
            chain.do(("chain_id", place.chain_id))
        for step in steps:
            await chain.on_thread(partial(chain.redo, step))
            chain.tell(step)


def _parted(now: _Made | None, then: _Made | None) -> tuple[_Made | None, list[Step]]:
    """Find the point at which the change histories `now` and `then` diverge.

    Return their last shared entry, and the later changes that only `then` contains.
    """
    lost: list[Step] = []
    while now is not then:
        if then and (not now or then.depth >= now.depth):
            lost.append(then.step)
            then = then.before
        elif now:
            now = now.before
    return now, lost[::-1]


# -- replaying blocks on a different state


class Made(NamedTuple):
    """A change to the chain. If the change is a block, its receipts are included."""

    step: Step
    receipts: tuple[bytes, ...]


def made_by(chain: MiningChain, steps: Sequence[Step]) -> list[Made]:
    """Pair each change in `steps` with its block's receipts, if it is a block.

    The blocks must still be on the chain.
    """
    found = []
    for kind, content in steps:
        sealed = chain.sealed.at(content.header.number) if kind == "block" else None
        found.append(Made((kind, content), sealed.receipts if sealed else ()))
    return found


def remade(
    executor: DevExecutor, parent: Header, like: Header, raws: Sequence[bytes]
) -> Sealed:
    """Mine the transactions `raws` in a new block on top of `parent`.

    The block copies its number, timestamp, base fee and coinbase from the header
    `like`. This call is blocking. Raises BlockInvalid if a transaction cannot be
    included.
    """
    env = replace(BlockEnv.of(like), gas_limit=min(like.gas_limit, MAX_GAS))
    mark, limits = executor.mark(), BuildLimits(env.gas_limit, MAX_BYTES, MAX_MS)
    built = executor.build(parent, env, tuple(raws), limits)
    if len(built.included) < len(raws):
        executor.discard(built.executed.digest)
        why = [error.message for _, error in built.refused]
        raise BlockInvalid(why[0] if why else "it takes too long")
    executor.commit(built.executed.digest)
    block = Block.decode(built.block)
    return Sealed.of(executor, block, built.executed.receipts, mark)


async def repeat(chain: MiningChain, made: Sequence[Made]) -> bool:
    """Replay recorded blocks and edits on the latest state; return True on success.

    If a transaction now gets a different receipt, the whole replay is undone. That can
    happen if the transaction depended on state that no longer exists.
    """
    async with chain.lock:
        start = chain.place
        try:
            for each in made:
                await _repeat_one(chain, each)
        except BlockInvalid:
            chain.do(("rewind", (start.height, start.mark)))
            return False
        finally:
            chain.fill_pool(chain.waiting)
        return True


async def _repeat_one(chain: MiningChain, made: Made) -> None:
    kind, content = made.step
    if kind != "block":
        await chain.on_thread(partial(chain.redo, made.step))
        chain.tell(made.step)
        return
    like, raws = content.header, content.transactions
    if not 0 < like.number - chain.head.number <= MAX_EMPTY:
        raise BlockInvalid("the block would get a different number")
    while chain.head.number + 1 < like.number:
        number, time_s = chain.head.number + 1, chain.head.timestamp + 1
        between = replace(like, number=number, timestamp=min(time_s, like.timestamp))
        await _add(chain, between, ())
    nonces = await chain.on_thread(partial(_nonces_before, chain, raws))
    if nonces:
        await chain.on_thread(partial(chain.executor.edit, nonces))
        chain.tell(("edit", nonces))
    if await _add(chain, like, raws) != made.receipts:
        raise BlockInvalid("the block has different receipts")


async def _add(
    chain: MiningChain, like: Header, raws: Sequence[bytes]
) -> tuple[bytes, ...]:
    work = partial(remade, chain.executor, chain.head, like, raws)
    sealed = await chain.on_thread(work)
    chain.sealed.add(sealed)
    chain.tell(("block", sealed.block))
    return sealed.receipts


def _nonces_before(
    chain: MiningChain, raws: Sequence[bytes]
) -> dict[Address, AccountOverride]:
    """Return the nonce overrides that are needed to replay the transactions `raws`.

    A sender's nonce is too low if its earlier transactions were undone. The override
    raises the nonce to match the sender's first transaction in `raws`.
    """
    first: dict[Address, int] = {}
    for info in chain.executor.recover(raws):
        if not isinstance(info, TxError):
            first.setdefault(info.sender, info.nonce)
    known = chain.view(chain.head.digest).accounts(list(first))
    return {
        at: AccountOverride(nonce=nonce)
        for (at, nonce), (now, _) in zip(first.items(), known, strict=True)
        if now < nonce
    }
