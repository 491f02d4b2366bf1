"""The ways back of a dev chain: snapshots, rollback, reset, and checkpoints of tests.

    number = await snapshots.snapshot()
    await snapshots.revert(number)

    kept = await checkpoints.keep()
    ...  # anything, also anvil_reset
    await checkpoints.restore(kept)

A snapshot refers to a state that must still exist, but a reset, a rollback, a reorg and
a return to an older snapshot remove blocks and edits. So checkpoints record all steps,
and replay those that are missing.

Blocks are also made again on another state than they were made on: a fixture that
several tests share may be made while the first of them runs. Its blocks lie above those
of the test, which are undone: they are made again without these, with the same
transactions, numbers and times.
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
"""Blocks without transactions that are made so that the others keep their numbers."""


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
        """Snapshots that can be reverted to, by number."""
        self._next = 0

    async def snapshot(self) -> int:
        """Store a snapshot; returns its number. Raises RpcError."""
        if len(self.kept) >= MAX_SNAPSHOTS:
            raise server_error(
                f"{MAX_SNAPSHOTS} snapshots are kept; revert to one of them first"
            )
        made = await self.now()
        number, self._next = self._next, self._next + 1
        self.kept[number] = made
        return number

    async def now(self) -> Snapshot:
        """A snapshot that is not stored."""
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
        """Revert to a snapshot; deletes it and later ones."""
        async with self.chain.lock:
            found = self.kept.get(number)
            if found is None:
                return False
            self.chain.do(("rewind", (found.height, found.mark)))
            self.kept = {n: kept for n, kept in self.kept.items() if n < number}
            self.set_as(found)
            return True

    def set_as(self, found: Snapshot) -> None:
        """Restore a snapshot's settings, without the state."""
        chain, chain_id = self.chain, found.environment.chain_id
        if chain_id != chain.chain_id:
            chain.do(("chain_id", chain_id))
        chain.environment = found.environment
        chain.clock.state = found.clock
        chain.impersonated = found.impersonated
        chain.fill_pool(found.waiting)

    async def rollback(self, depth: int) -> None:
        """Remove the newest blocks; time and gas limit continue from the remaining
        block, as in anvil. Raises RpcError."""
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
            chain.fill_pool(chain.waiting)

    async def reset(self) -> None:
        """Back to the first block, with the initial settings."""
        chain = self.chain
        async with chain.lock:
            first = chain.first
            chain.do(("rewind", (first.height, first.mark)))
            chain.do(("chain_id", first.chain_id))
            self.kept = {}
            chain.begin_anew()

    async def move_to(self, base: ForkBase) -> None:
        """Go on from another chain's block, or back from there."""
        async with self.chain.lock:
            self.chain.move_to(base)
            self.kept = {}


class CannotBringBack(Exception):
    """The state cannot be restored; the text says what to do."""


class _Made(NamedTuple):
    """One step, its predecessors, and the position it led to."""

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
    """Records the steps of a chain from its creation on."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots, self._chain = snapshots, snapshots.chain
        self._first = self._chain.place
        self._newest: _Made | None = None
        self._left: tuple[ChainPosition, _Made | None] = self._first, None
        """Where the chain was when it left its home for another base."""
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
            newest = newest.before  # only the last one matters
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
        """What led from the first block to the present state."""
        found, newest = [], self._newest
        while newest:
            found.append(newest.step)
            newest = newest.before
        return found[::-1]

    async def keep(self) -> Checkpoint:
        """Record the current state."""
        now = await self._snapshots.now()
        base = self._chain.home = self._chain.base
        return Checkpoint(now, dict(self._snapshots.kept), self._newest, base)

    async def restore(self, kept: Checkpoint) -> None:
        """Go back to a recorded state. Raises CannotBringBack."""
        chain = self._chain
        async with chain.lock:
            if chain.executor is not kept.base.executor:
                chain.move_to(kept.base)
            common, lost = _parted(self._newest, kept.newest)
            place = common.place if common else self._first
            try:
                await self._replay(place, lost)
                if chain.executor.mark() != kept.now.mark:
                    raise ExecutorFailed("the same steps led elsewhere")
            except (BlockInvalid, ExecutorFailed) as error:
                raise CannotBringBack(
                    "the blocks that were there before cannot be made again after a "
                    f"reset, rollback or reorg ({error}): give such a test a chain of "
                    "its own, with a mark like devchain(chain_id=7)"
                ) from error
            self._snapshots.set_as(kept.now)
            self._snapshots.kept = dict(kept.numbered)
        self._newest = kept.newest  # those made again are the same

    async def _replay(self, place: ChainPosition, steps: Sequence[Step]) -> None:
        """Go back to a position, and do these steps from there."""
        chain = self._chain
        chain.do(("rewind", (place.height, place.mark)))
        if steps:
            chain.do(("chain_id", place.chain_id))
        for step in steps:
            await chain.on_thread(partial(chain.redo, step))
            chain.tell(step)


def _parted(now: _Made | None, then: _Made | None) -> tuple[_Made | None, list[Step]]:
    """The last common step, and the steps from there to `then`."""
    lost: list[Step] = []
    while now is not then:
        if then and (not now or then.depth >= now.depth):
            lost.append(then.step)
            then = then.before
        elif now:
            now = now.before
    return now, lost[::-1]


# -- blocks made again on another state


class Made(NamedTuple):
    """A step, and the receipts of its block."""

    step: Step
    receipts: tuple[bytes, ...]


def made_by(chain: MiningChain, steps: Sequence[Step]) -> list[Made]:
    """The chain's newest steps with what came of them."""
    found = []
    for kind, content in steps:
        sealed = chain.sealed.at(content.header.number) if kind == "block" else None
        found.append(Made((kind, content), sealed.receipts if sealed else ()))
    return found


def remade(
    executor: DevExecutor, parent: Header, like: Header, raws: Sequence[bytes]
) -> Sealed:
    """Make a block of these transactions after the newest one, with the number, time,
    price and coinbase of another. Blocks. Raises BlockInvalid if one cannot run."""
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
    """Do steps again on the newest state. False, with nothing changed, if a transaction
    has another receipt now, as one that needs what was undone."""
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
        raise BlockInvalid("it would have another number")
    while chain.head.number + 1 < like.number:
        number, time_s = chain.head.number + 1, chain.head.timestamp + 1
        between = replace(like, number=number, timestamp=min(time_s, like.timestamp))
        await _add(chain, between, ())
    nonces = await chain.on_thread(partial(_nonces_before, chain, raws))
    if nonces:
        await chain.on_thread(partial(chain.executor.edit, nonces))
        chain.tell(("edit", nonces))
    if await _add(chain, like, raws) != made.receipts:
        raise BlockInvalid("it came out otherwise")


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
    """What senders lack whose earlier transactions were undone."""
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
