"""A dev chain's mined blocks, its settings for future blocks and its starting point."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from chandlery.common.ethereum import rlp
from chandlery.contract_testing.devchain.logs import MemoryLogIndex
from chandlery.contract_testing.devchain.skipped import SkippedBlocks
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import GAS_PER_BLOB, BlobRules, Hardfork
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.dev import DevExecutor
from chandlery.node.execution.executor import BuiltBlock, ExecutionResult, TxError
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import TransactionsForBlock

BLOB_BASE_COST = 2**13
"""The reserve price of one blob, in units of execution gas (EIP-7918)."""

ChainChange = tuple[str, Any]
"""One recorded change to a dev chain, as a (kind, content) pair:

    "block"      the mined Block
    "skip"       (last height, seconds between blocks) of a series of empty blocks
    "edit"       the account overrides by address
    "chain_id"   the new chain id
    "rewind"     (height, state snapshot id) to go back to
    "base"       the (old, new) ChainStartingPoint, when the starting block changes
"""


@dataclass(frozen=True, slots=True)
class SealedBlock(BlockAndReceipts):
    """A mined block with its transaction hashes and senders.

    `pre_state_snapshot_id` is the id of the executor's state snapshot from just before
    the block.
    """

    transaction_hashes: tuple[Hash32, ...]
    senders: tuple[Address, ...]
    pre_state_snapshot_id: int
    skipped_block_range: SkippedBlocks | None = None
    """The series of skipped blocks to which this block belongs, or None. Skipped blocks
    are empty blocks that the chain added without executing them.
    """
    observed: int = 0
    """The `Observed` bits of the block's transactions."""
    last_output: bytes = b""
    """The return or revert data of the last transaction."""

    @classmethod
    def from_executed_block(
        cls,
        executor: DevExecutor,
        block: Block,
        result: ExecutionResult,
        mark: int,
    ) -> SealedBlock:
        """Create the record of an executed block.

        `mark` is the id of the executor's state snapshot from just before the block.
        """
        infos = executor.recover_senders(block.transactions)
        hashes = tuple(info.hash for info in infos)
        senders = tuple(tx.sender for tx in infos if not isinstance(tx, TxError))
        return cls(
            block,
            result.receipts,
            hashes,
            senders,
            mark,
            None,
            result.observed,
            result.last_output,
        )


class MinedBlocks(list[SealedBlock]):
    """All blocks of a dev chain, indexed by height, block hash and transaction hash.

    The first block is the genesis or the forked block. Change the list only through
    `add` and `truncate`. For a long series of empty blocks (`SkippedBlocks`), the list
    stores only the last block. The methods `block_at` and `block_number_by_hash` still
    find every block of such a series.
    """

    def __init__(self, first: Iterable[SealedBlock]) -> None:
        super().__init__()
        self.first_height = 0
        """The height of the first block."""
        self._heights_by_hash: dict[Hash32, int] = {}
        self._transaction_locations: dict[Hash32, list[tuple[int, int]]] = {}
        """A transaction is mined again if its sender's nonce was lowered."""
        self.log_index = MemoryLogIndex(self)
        self._skipped_ranges: list[SkippedBlocks] = []
        for sealed in first:
            self.first_height = (
                self.first_height if self else sealed.block.header.number
            )
            self.add(sealed)

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        """Return the height of the block with this hash, or None."""
        number = self._heights_by_hash.get(digest)
        block_range = self.skipped_range_containing(digest) if number is None else None
        return (
            number if block_range is None else block_range.block_number_by_hash(digest)
        )

    def skipped_range_containing(self, digest: Hash32) -> SkippedBlocks | None:
        """Find the series of skipped empty blocks that contains the block `digest`.

        Return None if no series contains the block. Also return None for the last block
        of a series.
        """
        ranges = (
            block_range
            for block_range in self._skipped_ranges
            if block_range.block_number_by_hash(digest) is not None
        )
        return next(ranges, None)

    def block_at(self, height: int) -> SealedBlock | None:
        """Return the block at `height`, or None if there is none."""
        position = height - self.first_height
        if self._skipped_ranges and position > 0:
            position = bisect_left(self, height, key=_block_height)
        if not 0 <= position < len(self):
            return None
        block = self[position]
        if block.skipped_block_range is None or block.header.number == height:
            return block
        return replace(block, block=Block(block.skipped_block_range.header(height), ()))

    def blocks_above(self, height: int) -> list[SealedBlock]:
        """Return the stored blocks above `height`."""
        return self[bisect_right(self, height, key=_block_height) :]

    def blocks_between(self, first: int, last: int) -> list[SealedBlock]:
        """Return the stored blocks from `first` to `last`, inclusive."""
        start = bisect_left(self, first, key=_block_height)
        return self[start : bisect_right(self, last, key=_block_height)]

    def locate_transaction(self, transaction: Hash32) -> tuple[int, int] | None:
        """Return a transaction's latest block number and index, or None."""
        locations = self._transaction_locations.get(transaction)
        return locations[-1] if locations else None

    def add(self, sealed: SealedBlock) -> None:
        """Append the next block."""
        number = sealed.header.number
        self.append(sealed)
        if sealed.skipped_block_range is not None:
            self._skipped_ranges.append(sealed.skipped_block_range)
        self._heights_by_hash[sealed.block.digest] = number
        for position, tx_hash in enumerate(sealed.transaction_hashes):
            locations = self._transaction_locations.setdefault(tx_hash, [])
            locations.append((number, position))

    def truncate(self, height: int) -> list[SealedBlock]:
        """Remove and return the blocks above `height`."""
        removed = self.blocks_above(height)
        self.log_index.truncate(len(self) - len(removed))
        del self[len(self) - len(removed) :]
        for sealed in removed:
            if sealed.skipped_block_range is not None:
                self._skipped_ranges.pop()
            del self._heights_by_hash[sealed.block.digest]
            for tx_hash in sealed.transaction_hashes:
                locations = self._transaction_locations[tx_hash]
                locations.pop()
                if not locations:
                    del self._transaction_locations[tx_hash]
        return removed


def is_failed_receipt(receipt: bytes) -> bool:
    """Return whether an encoded receipt belongs to a failed transaction."""
    start = int(receipt[0] < 0xC0)  # A typed receipt begins with its type.
    # The status is the first item of a list that the Bloom filter makes a long one.
    return receipt[start + 1 + receipt[start] - 0xF7] != 1


def _block_height(sealed: SealedBlock) -> int:
    return sealed.header.number


@dataclass(frozen=True, slots=True)
class BlockDraft:
    """The inputs for building the next block, including the selected transactions.

    `pre_state_snapshot_id` is the id of the state snapshot on which the block will be
    built.
    """

    pre_state_snapshot_id: int
    timestamp: int
    selected_transactions: TransactionsForBlock
    senders: tuple[Address, ...]
    build_block: partial[BuiltBlock]
    """A function that executes the selected transactions and returns the new block."""

    def assemble_block(self, built: BuiltBlock) -> Block:
        """Return the built block, without decoding its transactions again."""
        header, *_ = rlp.split_list(built.block)
        raw_txs = tuple(
            self.selected_transactions.raw_transactions[position]
            for position in built.included_transaction_indexes
        )
        return Block(Header.decode(header), raw_txs)


@dataclass(frozen=True, slots=True)
class BlockSettings:
    """The settings for future blocks, which cheat methods can change.

    The `next_*` fields apply only to the next block.
    """

    coinbase: Address
    gas_limit: int
    next_base_fee: int | None = None
    next_prev_randao: Hash32 | None = None
    chain_id: int = 0
    waived_base_fee: int | None = None
    """The base fee to restore after a zero-fee transaction. While such a transaction is
    pending, the chain sets its base fee to zero and saves the normal value here.
    """


@dataclass(frozen=True, slots=True)
class DevChainHeaderRules(HeaderRules):
    """The rules for a dev chain's block headers. Unlike the standard rules, they
    support blobs and let the user set the next block's base fee.
    """

    next_base_fee: int | None = None
    hardfork: Hardfork = Hardfork.PRAGUE
    keeps_zero_base_fee: bool = True

    def base_fee_after(self, parent: Header) -> int:
        """Return `next_base_fee` if it is set, and the EIP-1559 fee otherwise.

        As in anvil, a base fee of zero stays zero even after a full block.
        """
        if self.next_base_fee is not None:
            return self.next_base_fee
        if self.keeps_zero_base_fee and not parent.base_fee_per_gas:
            return 0
        # `slots=True` recreates the class, which breaks super() without arguments.
        return HeaderRules.base_fee_after(self, parent)

    def excess_blob_gas_after(self, parent: Header) -> int:
        """Return the next block's excess blob gas (EIP-4844).

        From the Osaka hard fork on, the excess does not decrease while the blob fee is
        below the reserve price of EIP-7918.
        """
        rules = BlobRules.for_fork(self.hardfork)
        used = parent.blob_gas_used
        target = rules.target_blobs_per_block * GAS_PER_BLOB
        excess = parent.excess_blob_gas + used - target
        if excess < 0:
            return 0
        price = rules.base_fee_per_blob_gas(parent.excess_blob_gas)
        reserve = parent.base_fee_per_gas * BLOB_BASE_COST
        if self.hardfork >= Hardfork.OSAKA and reserve > GAS_PER_BLOB * price:
            increase = (
                used
                * (rules.max_blobs_per_block - rules.target_blobs_per_block)
                // rules.max_blobs_per_block
            )
            return parent.excess_blob_gas + increase
        return excess


class ChainRestorePoint(NamedTuple):
    """A point in the chain's history: block height, state snapshot id and chain id."""

    height: int
    state_snapshot_id: int
    chain_id: int


class ChainStartingPoint(NamedTuple):
    """A dev chain's starting block, with the executor and the blocks built on it.

    The starting block is a genesis block or a block forked from another chain.
    `anvil_reset` can replace the chain's ChainStartingPoint with a new one.
    """

    genesis: Genesis
    executor: DevExecutor
    forked_block_header: Header | None
    """The header of the block at which another chain was forked; None if this chain
    starts from its own genesis.
    """
    mined_blocks: MinedBlocks
    initial_restore_point: ChainRestorePoint
    initial_block_settings: BlockSettings

    @classmethod
    def create(
        cls,
        genesis: Genesis,
        executor: DevExecutor,
        forked: Header | None = None,
        replayed: SealedBlock | None = None,
    ) -> ChainStartingPoint:
        """Create a ChainStartingPoint that starts at the `forked` block, or else at the
        genesis.

        If the fork starts in the middle of a block, `replayed` holds that block's
        transactions up to the fork point.
        """
        block = Block(forked or genesis.header, ())
        blocks = MinedBlocks([SealedBlock(block, (), (), (), executor.mark())])
        if replayed is not None:
            blocks.add(replayed)
        settings = BlockSettings(
            coinbase=genesis.validators.addresses[0],
            gas_limit=genesis.consensus.gas_limit,
            chain_id=genesis.chain_id,
        )
        height = blocks[-1].block.header.number
        start = ChainRestorePoint(height, executor.mark(), genesis.chain_id)
        return cls(genesis, executor, forked, blocks, start, settings)


def genesis_with_block_number(genesis: Genesis, number: int) -> Genesis:
    """Return a copy of `genesis` whose block has `number` instead of 0."""
    new_genesis = replace(genesis)
    header = replace(genesis.header, number=number)
    object.__setattr__(new_genesis, "header", header)
    return new_genesis
