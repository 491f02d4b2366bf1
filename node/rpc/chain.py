"""A chain as JSON-RPC reads it: its blocks, their states, the pool, and what is new.

    balance = await chain.read_state(block_id, lambda view: view.balance(account))
    header, view = await chain.state_at(block_id)
    result = await chain.blocking(lambda: view.call(call, env, {}))

A node, a dev chain and a gateway are such chains. Each says where blocks and states
are; what follows from these is here. Whoever needs a block or a state of a chain that
may be far away asks within `read` or `blocking`. Missing blocks and states are told in
geth's words.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT, read_validators
from chandlery.node.chain.hardforks import BlobRules, ForkAt, fork_at
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.driver.heads import BlockAndReceipts, Topic
from chandlery.node.execution.executor import (
    BlockEnv,
    BuiltBlock,
    Executor,
    StateTooDistant,
    StateView,
    TxError,
    UnknownState,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.errors import RpcError, server_error
from chandlery.node.rpc.params import PENDING, BlockId
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import Dropped, Entry

MAX_RUN_FIRST = 50
"""Waiting transactions that are run to estimate the gas of another one. Whoever sends
thousands before a block is made does not pay for each with all before it."""

PRUNED_HISTORY = 4444

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Pending:
    """The block to come, as it would be now, and the state after it."""

    head: BlockAndReceipts
    view: StateView

    @classmethod
    def of(cls, built: BuiltBlock, view: StateView) -> "Pending":
        """What `StateView.build` gives."""
        made = Block.decode(built.block)
        return cls(BlockAndReceipts(made, built.executed.receipts), view)


@dataclass(frozen=True, slots=True)
class PooledTransaction:
    """One waiting transaction; `executable` is False behind a nonce gap."""

    info: TxInfo
    raw: bytes
    executable: bool


class Chain(ABC):
    """Blocks, states and pool of one chain. Heights are block numbers, digests
    hashes."""

    client_version: str
    has_blobs = False
    """Whether transactions may have blobs (EIP-4844)."""

    def __init__(self) -> None:
        self.heads = Topic[BlockAndReceipts]()
        """Told of every new block, on the loop."""
        self.removed = Topic[Sequence[BlockAndReceipts]]()
        """Told of the blocks that a dev chain takes off, the oldest first; elsewhere
        blocks are final."""
        self.admitted = Topic[tuple[Hash32, ...]]()
        """Told of the hashes that the pool admits, in batches."""

    # -- what each kind of chain has

    @property
    @abstractmethod
    def chain_id(self) -> int: ...

    @property
    @abstractmethod
    def rules(self) -> HeaderRules:
        """The header rules of the block after the head."""

    @property
    @abstractmethod
    def forks(self) -> Sequence[ForkAt]:
        """The hard forks so far and to come, each from its first block on."""

    @property
    @abstractmethod
    def executor(self) -> Executor:
        """It recovers senders; what else it is for is the chain's own affair."""

    @property
    @abstractmethod
    def pool(self) -> TxPool: ...

    @property
    @abstractmethod
    def head(self) -> Header:
        """The newest final header."""

    @abstractmethod
    def next_env(self) -> BlockEnv:
        """What the block after the head would be made with if that were now."""

    @abstractmethod
    def made(self, number: int) -> BlockAndReceipts | None:
        """The block at a height; None if there is none yet, or no longer."""

    @abstractmethod
    def number_of(self, digest: Hash32) -> int | None:
        """The height of a final block."""

    @abstractmethod
    def locate(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """(height, position) of a transaction in a final block."""

    @abstractmethod
    def certificate(self, number: int) -> bytes | None:
        """The encoded commit certificate; None for genesis."""

    @abstractmethod
    def blocking(self, work: Callable[[], T]) -> Awaitable[T]:
        """Run what takes a while beside the loop."""

    @abstractmethod
    def submit(self, raws: Sequence[bytes]) -> Awaitable[list[Hash32 | TxError]]:
        """Give transactions to the pool; one answer each, in order."""

    @abstractmethod
    def pending(self) -> Awaitable[Pending]:
        """What waits, executed on the newest state."""

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """Round state, peers, sync: what `qbft_status` answers."""

    def evidence(self) -> list[dict[str, Any]]:
        """Double signatures on record."""
        return []

    def public_nodes(self) -> list[dict[str, Any]]:
        """Nodes that publish a URL: {address, url, at, signature, role}."""
        return []

    # -- reads

    async def read(self, work: Callable[[], T]) -> T:
        """The result of a short read: at once where blocks and states are here, else on
        a thread, which may wait for them."""
        return work()

    async def read_state(self, block_id: BlockId, work: Callable[[StateView], T]) -> T:
        """What a short read finds in the state after a block. Raises RpcError."""
        _, view = await self.state_at(block_id)
        return await self.read(lambda: work(view))

    def read_history(self, work: Callable[[], T]) -> Awaitable[T]:
        """Like `read`, for work over many blocks; a node runs it on a thread."""
        return self.read(work)

    def scan(self, work: Callable[[], T]) -> Awaitable[T]:
        """Like `blocking`, for log scans, traces and old proofs; a node limits these
        separately, so that they cannot starve calls."""
        return self.blocking(work)

    @property
    def oldest(self) -> int:
        """The height from which no block is pruned."""
        return 0

    def check_not_pruned(self, number: int) -> None:
        """Raise RpcError, with geth's code and words, for a pruned block."""
        if number < self.oldest:
            raise RpcError(
                PRUNED_HISTORY,
                f"pruned history unavailable: the oldest block here is {self.oldest}",
            )

    def view(self, digest: Hash32) -> StateView:
        """State after a block. Raises UnknownState."""
        return self.executor.view(digest)

    def block(self, number: int) -> Block | None:
        """The block at a height alone."""
        found = self.made(number)
        return None if found is None else found.block

    def stored_header(self, number: int) -> Header | None:
        """Return the header at a height, without loading the block where possible."""
        block = self.block(number)
        return None if block is None else block.header

    def senders(self, raws: Sequence[bytes]) -> list[Address]:
        """Recover senders in bulk; blocks."""
        found = self.executor.recover(raws)
        if any(isinstance(info, TxError) for info in found):
            raise ValueError("a final block holds a transaction that has no sender")
        return [info.sender for info in found if not isinstance(info, TxError)]

    def validators(self, number: int) -> tuple[Address, ...]:
        """The set that signs block `number` + 1, read from the state after it."""
        block = self.block(number)
        if block is None:
            return ()
        view = self.view(block.digest)
        return read_validators(lambda slot: view.slot(VALIDATOR_CONTRACT, slot)) or ()

    def blob_base_fee(self, excess_gas: int, number: int | None = None) -> int:
        """What a unit of blob gas costs in a block, in wei; by itself the next one."""
        if not excess_gas:  # by all rules: no state is read, which may be far away
            return 1
        height = self.head.number + 1 if number is None else number
        return BlobRules.of(fork_at(self.forks, height)).base_fee(excess_gas)

    # -- blocks by their ids

    def height_of(self, block_id: BlockId) -> int | None:
        """The height of a block that is made; None when there is no such one, as the
        pending one is not.

        latest, safe and finalized are one: there are no reorganisations.
        """
        if block_id.digest is not None:
            return self.number_of(block_id.digest)
        if block_id.tag == "earliest":
            return 0
        if block_id.tag == "pending":
            return None
        head = self.head.number
        if block_id.number is None:
            return head
        return block_id.number if block_id.number <= head else None

    def require_block(self, block_id: BlockId) -> Block:
        """An existing block. Raises RpcError if there is none, as above the head."""
        number = self.height_of(block_id)
        block = None if number is None else self.block(number)
        if block is None:
            if number is not None:
                self.check_not_pruned(number)
            raise _not_found(block_id)
        return block

    def state_after(self, header: Header) -> StateView:
        """The state after an existing block. Raises RpcError if it is pruned, or too
        slow to reconstruct."""
        try:
            return self.view(header.digest)
        except StateTooDistant as error:
            raise server_error(str(error.args[0])) from None
        except UnknownState:
            raise server_error(
                f"missing trie node: the state of block {header.number} is pruned; "
                "this node keeps recent states only ([storage] archive = true keeps "
                "all)",
            ) from None

    async def head_at(self, block_id: BlockId) -> BlockAndReceipts | None:
        """The block with its receipts, including the pending one; None if there is
        none. Raises RpcError."""
        if block_id.tag == "pending":
            return (await self.pending()).head
        return await self.read(lambda: self._find(block_id))

    def _find(self, block_id: BlockId) -> BlockAndReceipts | None:
        number = self.height_of(block_id)
        return None if number is None else self.made(number)

    async def block_with(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        """The final block that holds a transaction, and its position there."""
        return await self.read(lambda: self._with(transaction_hash))

    def _with(self, transaction_hash: Hash32) -> tuple[BlockAndReceipts, int] | None:
        place = self.locate(transaction_hash)
        found = self.made(place[0]) if place else None
        return None if place is None or found is None else (found, place[1])

    async def require_head(self, block_id: BlockId) -> BlockAndReceipts:
        """As `head_at`. Raises RpcError if there is none."""
        found = await self.head_at(block_id)
        if found is None:
            raise _not_found(block_id)
        return found

    async def state_at(self, block_id: BlockId) -> tuple[Header, StateView]:
        """Header and state of a block, including the pending one. Raises RpcError."""
        if block_id.tag == "pending":
            pending = await self.pending()
            return pending.head.block.header, pending.view
        return await self.read(lambda: self.require_state(block_id))

    def require_state(self, block_id: BlockId) -> tuple[Header, StateView]:
        """Header and state of a block that is made. Raises RpcError."""
        header = self.require_block(block_id).header
        return header, self.state_after(header)

    async def state_to_come(self, sender: Address) -> tuple[BlockEnv, StateView]:
        """The environment and state for a transaction that the sender signs now: the
        next block, including pending transactions it may depend on."""
        if self.may_wait_for(sender):
            header, view = await self.state_at(PENDING)
            return BlockEnv.of(header), view
        return self.next_env(), self.state_after(self.head)

    # -- the pool

    def pooled(self, transaction_hash: Hash32) -> PooledTransaction | None:
        """A transaction that waits."""
        entry = self.pool.get(transaction_hash)
        if entry is None:
            return None
        ready_end = self.pool.next_nonce(entry.info.sender)
        is_executable = ready_end is not None and entry.info.nonce < ready_end
        return PooledTransaction(entry.info, entry.raw, is_executable)

    def dropped(self, transaction_hash: Hash32) -> Dropped | None:
        """Return why a transaction recently left the pool without being included."""
        return self.pool.drops.get(transaction_hash)

    def pool_content(self) -> list[PooledTransaction]:
        """All that wait, executable ones first."""
        content = self.pool.content()
        return _rows(content.pending, True) + _rows(content.queued, False)

    def may_wait_for(self, sender: Address) -> bool:
        """Whether the sender's next transaction may need one that waits, and there are
        at most MAX_RUN_FIRST."""
        is_waiting = self.pool.next_nonce(sender) is not None
        return is_waiting and len(self.pool) <= MAX_RUN_FIRST

    def next_nonce(self, sender: Address) -> int:
        """The nonce after the sender's transactions, executable ones that wait
        included. Raises RpcError."""
        known = self.state_after(self.head).nonce(sender)
        return max(known, self.pool.next_nonce(sender) or 0)


def _rows(
    groups: dict[Address, list[Entry]], executable: bool
) -> list[PooledTransaction]:
    return [
        PooledTransaction(entry.info, entry.raw, executable)
        for group in groups.values()
        for entry in group
    ]


def _not_found(block_id: BlockId) -> RpcError:
    is_hash = block_id.digest is not None
    return server_error(f"header {'for hash ' if is_hash else ''}not found")
