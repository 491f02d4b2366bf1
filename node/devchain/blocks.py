"""The blocks of a dev chain, the settings for the next ones, and what it starts
from."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import GAS_PER_BLOB, BlobRules, Hardfork
from chandlery.node.devchain.skipped import SkippedBlocks
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.dev import DevExecutor
from chandlery.node.execution.executor import BuiltBlock, TxError
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import Selection

BLOB_BASE_COST = 2**13
"""The least execution gas that a blob costs the equivalent of (EIP-7918)."""

Step = tuple[str, Any]
"""One change of the chain. block: Block; skip: (last height, seconds between blocks);
edit: changes; chain_id: number; rewind: (height, mark); base: (old, new)."""


@dataclass(frozen=True, slots=True)
class Sealed(BlockAndReceipts):
    """A mined block and data derived from it; `mark` is the state just before it."""

    hashes: tuple[Hash32, ...]
    senders: tuple[Address, ...]
    mark: int
    skipped: SkippedBlocks | None = None
    """The run of empty blocks that this one belongs to, if it was not executed."""

    @classmethod
    def of(
        cls,
        executor: DevExecutor,
        block: Block,
        receipts: tuple[bytes, ...],
        mark: int,
    ) -> "Sealed":
        """A block whose transactions were executed after `mark`."""
        infos = executor.recover(block.transactions)
        hashes = tuple(info.hash for info in infos)
        senders = tuple(at.sender for at in infos if not isinstance(at, TxError))
        return cls(block, receipts, hashes, senders, mark)


class MinedBlocks(list[Sealed]):
    """All blocks from the first to the newest, by height, hash and transaction.

    The first is the genesis, or the block of another chain that was forked. Change the
    list only by `add` and `cut`. Of a run of skipped blocks, only the last is an item
    of the list; `at` and `number_of` find the others too.
    """

    def __init__(self, first: Iterable[Sealed]) -> None:
        super().__init__()
        self.first = 0
        """The height of the first block."""
        self._numbers: dict[Hash32, int] = {}
        self._places: dict[Hash32, tuple[int, int]] = {}
        self._runs: list[SkippedBlocks] = []
        for sealed in first:
            self.first = self.first if self else sealed.block.header.number
            self.add(sealed)

    def number_of(self, digest: Hash32) -> int | None:
        """The height of a block hash."""
        number = self._numbers.get(digest)
        run = self.run_of(digest) if number is None else None
        return number if run is None else run.number_of(digest)

    def run_of(self, digest: Hash32) -> SkippedBlocks | None:
        """The run that contains this block, unless it is the run's last one."""
        runs = (run for run in self._runs if run.number_of(digest) is not None)
        return next(runs, None)

    def at(self, height: int) -> Sealed | None:
        """The block at a height."""
        position = height - self.first
        if self._runs and position > 0:
            position = bisect_left(self, height, key=_height)
        if not 0 <= position < len(self):
            return None
        found = self[position]
        if found.skipped is None or found.header.number == height:
            return found
        return replace(found, block=Block(found.skipped.header(height), ()))

    def above(self, height: int) -> list[Sealed]:
        """The items above a height."""
        return self[bisect_right(self, height, key=_height) :]

    def between(self, first: int, last: int) -> list[Sealed]:
        """The items from one height to another, both included."""
        start = bisect_left(self, first, key=_height)
        return self[start : bisect_right(self, last, key=_height)]

    def locate(self, transaction: Hash32) -> tuple[int, int] | None:
        """(height, position) of a transaction."""
        return self._places.get(transaction)

    def add(self, sealed: Sealed) -> None:
        """Append the next block."""
        number = sealed.header.number
        self.append(sealed)
        if sealed.skipped is not None:
            self._runs.append(sealed.skipped)
        self._numbers[sealed.block.digest] = number
        for position, transaction in enumerate(sealed.hashes):
            self._places[transaction] = number, position

    def cut(self, height: int) -> list[Sealed]:
        """Remove the blocks above a height; returns them."""
        gone = self.above(height)
        del self[len(self) - len(gone) :]
        for sealed in gone:
            if sealed.skipped is not None:
                self._runs.pop()
            del self._numbers[sealed.block.digest]
            for transaction in sealed.hashes:
                self._places.pop(transaction, None)
        return gone


def _height(sealed: Sealed) -> int:
    return sealed.header.number


@dataclass(frozen=True, slots=True)
class Draft:
    """A block to be built: the mark of its parent state, and the selected
    transactions."""

    mark: int
    timestamp: int
    chosen: Selection
    senders: tuple[Address, ...]
    build: partial[BuiltBlock]
    """Calls the executor's `build`."""

    def block(self, built: BuiltBlock) -> Block:
        """The built block; its transactions need not be decoded again."""
        header, *_ = rlp.split_list(built.block)
        raws = tuple(self.chosen.raws[position] for position in built.included)
        return Block(Header.decode(header), raws)


@dataclass(frozen=True, slots=True)
class Environment:
    """Settings of cheat methods for future blocks; `next_*` apply to the next one
    only."""

    coinbase: Address
    gas_limit: int
    next_base_fee: int | None = None
    next_prev_randao: Hash32 | None = None
    chain_id: int = 0
    waived_base_fee: int | None = None
    """The base fee to return to once no free transaction is pending."""


@dataclass(frozen=True, slots=True)
class DevRules(HeaderRules):
    """The usual header rules, and blobs; `next_base_fee`, if set, applies to the next
    block."""

    next_base_fee: int | None = None
    fork: Hardfork = Hardfork.PRAGUE

    def base_fee_after(self, parent: Header) -> int:
        """The fee that was set, else by the usual rule."""
        if self.next_base_fee is not None:
            return self.next_base_fee
        # Not super(): dataclasses with slots are made anew, and super() loses them.
        return HeaderRules.base_fee_after(self, parent)

    def excess_blob_gas_after(self, parent: Header) -> int:
        """EIP-4844, and from osaka on EIP-7918: where gas is dear, blobs do not become
        cheaper."""
        blobs = BlobRules.of(self.fork)
        used, target = parent.blob_gas_used, blobs.target * GAS_PER_BLOB
        excess = parent.excess_blob_gas + used - target
        if excess < 0:
            return 0
        price = blobs.base_fee(parent.excess_blob_gas)
        reserve = parent.base_fee_per_gas * BLOB_BASE_COST
        if self.fork >= Hardfork.OSAKA and reserve > GAS_PER_BLOB * price:
            spared = used * (blobs.most - blobs.target) // blobs.most
            return parent.excess_blob_gas + spared
        return excess


class ChainPosition(NamedTuple):
    """A position in the chain: its height, the mark of its state, and the chain id."""

    height: int
    mark: int
    chain_id: int


class ForkBase(NamedTuple):
    """What a dev chain goes on from: its first block, and the states and blocks since.
    A reset may lead to another one, and back."""

    genesis: Genesis
    executor: DevExecutor
    forked: Header | None
    """Stands in for the block of another chain that this one goes on from."""
    sealed: MinedBlocks
    first: ChainPosition
    first_environment: Environment

    @classmethod
    def of(
        cls,
        genesis: Genesis,
        executor: DevExecutor,
        forked: Header | None = None,
        replayed: Sealed | None = None,
    ) -> "ForkBase":
        """`replayed` follows the forked block, where the chain begins at a transaction
        of the other one."""
        block = Block(forked or genesis.header, ())
        sealed = MinedBlocks([Sealed(block, (), (), (), executor.mark())])
        if replayed is not None:
            sealed.add(replayed)
        environment = Environment(
            coinbase=genesis.validators.addresses[0],
            gas_limit=genesis.consensus.gas_limit,
            chain_id=genesis.chain_id,
        )
        height = sealed[-1].block.header.number
        first = ChainPosition(height, executor.mark(), genesis.chain_id)
        return cls(genesis, executor, forked, sealed, first, environment)


def numbered(genesis: Genesis, number: int) -> Genesis:
    """A genesis whose block has another number; elsewhere every chain begins at 0."""
    changed = replace(genesis)
    header = replace(genesis.header, number=number)
    object.__setattr__(changed, "header", header)
    return changed
