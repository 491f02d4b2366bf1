"""The interface through which JSON-RPC reads a chain: blocks, state, pool and events.

    balance = await chain.read_state(block_id, lambda view: view.balance(account))
    header, view = await chain.state_at(block_id)
    result = await chain.run_blocking(lambda: view.call(call, env, {}))

Each kind of chain, such as a network node or a development chain, implements the
abstract methods. Reading blocks or state may involve network I/O, so do it in a
function passed to `read` or `run_blocking`. Missing blocks and states are reported with
geth's error messages.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS, read_validators
from chandlery.node.chain.hardforks import BlobRules, ForkActivation, hardfork_at_height
from chandlery.node.chain.transaction import TxSummary
from chandlery.node.driver.heads import BlockAndReceipts, PubSubTopic
from chandlery.node.execution.executor import (
    BlockEnv,
    BuiltBlock,
    Call,
    Executor,
    StateTooOldToRebuild,
    StateView,
    TxError,
    UnknownState,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE, RpcError, server_error
from chandlery.node.rpc.params import BlockId
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DroppedTransaction, PoolEntry

MAX_PENDING_TXS_FOR_GAS_ESTIMATE = 50
"""Before a gas estimate, the node may execute the pending transactions in its pool. It
does so only if the pool holds at most this many. Without the limit, a burst of
thousands of estimates would take quadratic time.
"""

ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class PendingBlock:
    """A preview of the next block, built from the transaction pool, and its resulting
    state.
    """

    block_and_receipts: BlockAndReceipts
    state_view: StateView

    @classmethod
    def from_built_block(cls, built: BuiltBlock, view: StateView) -> PendingBlock:
        """Create the pending block from the result of `StateView.build`."""
        decoded = Block.decode(built.block)
        return cls(BlockAndReceipts(decoded, built.execution_result.receipts), view)


@dataclass(frozen=True, slots=True)
class PooledTransaction:
    """A transaction in the pool. `is_executable` is False if there is a nonce gap: the
    node has not received an earlier transaction from the same sender.
    """

    summary: TxSummary
    raw: bytes
    is_executable: bool


class Chain(ABC):
    """The blocks, states and pool of one chain. A height is a block number, and a
    digest is a block hash.
    """

    client_version: str
    supports_blobs = False
    """Whether transactions may have blobs (EIP-4844)."""
    holds_receipt_polls = False
    """Whether a request for a pending transaction's receipt waits for its block."""
    gas_estimate_tolerance = 0.015
    """The fraction by which a gas estimate may exceed the lowest sufficient limit. The
    value is geth's `estimateGasErrorRatio`.
    """

    def __init__(self) -> None:
        self.new_heads_topic = PubSubTopic[BlockAndReceipts]()
        """Publishes each new block on the event loop."""
        self.removed_blocks_topic = PubSubTopic[Sequence[BlockAndReceipts]]()
        """Publishes the blocks that a development chain removes when it is rolled back,
        oldest first. Other chains never remove blocks.
        """
        self.missed_blocks_topic = PubSubTopic[None]()
        """Publishes that `new_heads_topic` skips blocks, which only a gateway does if
        its nodes have pruned them. Filters and subscriptions must then end.
        """
        self.admitted_txs_topic = PubSubTopic[tuple[Hash32, ...]]()
        """Publishes the hashes of transactions admitted to the pool, in batches."""
        self.dropped_txs_topic = PubSubTopic[DroppedTransaction]()
        """Publishes each transaction that leaves the pool without being included."""

    # -- Abstract methods that each kind of chain implements

    @property
    @abstractmethod
    def chain_id(self) -> int: ...

    @property
    @abstractmethod
    def header_rules(self) -> HeaderRules:
        """The rules, such as for the base fee, that the next block's header must
        follow.
        """

    @property
    @abstractmethod
    def forks(self) -> Sequence[ForkActivation]:
        """The past and scheduled hard forks with their activation heights."""

    @property
    @abstractmethod
    def executor(self) -> Executor:
        """The EVM executor, which gives access to state and recovers transaction
        senders.
        """

    @property
    @abstractmethod
    def pool(self) -> TxPool: ...

    @property
    @abstractmethod
    def head(self) -> Header:
        """The header of the latest finalized block."""

    @abstractmethod
    def next_block_env(self) -> BlockEnv:
        """Return the environment of the next block if it were built now."""

    @abstractmethod
    def block_and_receipts(self, number: int) -> BlockAndReceipts | None:
        """Return the block and receipts at a height, or None if absent or pruned."""

    @abstractmethod
    def block_number_by_hash(self, digest: Hash32) -> int | None:
        """Return the height of the final block with this hash, or None."""

    @abstractmethod
    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return the block height and index of an included transaction, or None."""

    @abstractmethod
    def commit_certificate_at(self, number: int) -> bytes | None:
        """Return a block's encoded commit certificate (the validator signatures that
        finalized it), or None for the genesis block.
        """

    @abstractmethod
    def run_blocking(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Run slow work off the event loop."""

    @abstractmethod
    def submit_transactions(
        self, raws: Sequence[bytes]
    ) -> Awaitable[list[Hash32 | TxError]]:
        """Submit transactions to the pool; return a hash or an error for each, in
        order.
        """

    @abstractmethod
    def pending_block(self) -> Awaitable[PendingBlock]:
        """Return a preview of the next block, made by executing the pool's transactions
        on the latest state.
        """

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """Return the node's consensus, peer and sync status for the `qbft_status`
        method.
        """

    def equivocation_evidence(self) -> list[dict[str, Any]]:
        """Return the recorded evidence of equivocation (double signing)."""
        return []

    def public_nodes(self) -> list[dict[str, Any]]:
        """Return the nodes that have announced a public JSON-RPC URL, in the format of
        the `chandlery_publicNodes` method.
        """
        return []

    def preimage_of_hash(self, digest: Hash32) -> bytes | None:
        """Return the value with this hash if a pruned block logged it, or None."""
        return None

    # -- Reading blocks and state

    async def read(self, work: Callable[[], ResultT]) -> ResultT:
        """Call `work`, a function that briefly reads chain data, and return its result.
        It runs on the event loop if the data is local, and on a thread if the data must
        be fetched over the network.
        """
        return work()

    async def read_state(
        self, block_id: BlockId, work: Callable[[StateView], ResultT]
    ) -> ResultT:
        """Call `work` with the state after the given block, and return its result.
        `work` must be quick. Raises RpcError.
        """
        _, view = await self.state_at(block_id)
        return await self.read(lambda: work(view))

    def prefetch_call_state(
        self, calls: Iterable[tuple[StateView, Call, BlockEnv]]
    ) -> None:
        """Prepare the state for calls that are about to run, so that a chain with
        remote state can fetch it for all of them together. This may block.
        """
        return None

    def run_execution(
        self, work: Callable[[], ResultT], if_light: Callable[[], ResultT | None]
    ) -> Awaitable[ResultT]:
        """Run `work`, which executes a client's code, off the event loop.

        While heavy work occupies the threads for that, a network node calls `if_light`
        elsewhere. It does the same work if that is light, and otherwise returns None.
        """
        return self.run_blocking(work)

    def run_computation(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Run `work`, which needs only CPU time, off the event loop."""
        return self.run_blocking(work)

    def run_history_read(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Call `work`, a function that reads many blocks, and return its result. A
        network node overrides this method to use a worker thread.
        """
        return self.read(work)

    def run_history_scan(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        """Run an expensive query, such as a log scan or a trace, off the event loop. A
        network node limits these queries separately, so that they cannot starve
        eth_call requests.
        """
        return self.run_blocking(work)

    @property
    def oldest_block_number(self) -> int:
        """The height of the oldest block that has not been pruned."""
        return 0

    def check_block_not_pruned(self, number: int) -> None:
        """Raise RpcError with geth's code and message if the block is pruned. The
        shop's clients read the oldest block's number from the message.
        """
        if number < self.oldest_block_number:
            raise RpcError(
                PRUNED_HISTORY_ERROR_CODE,
                "pruned history unavailable: the oldest block here is "
                f"{self.oldest_block_number}",
            )

    def view(self, digest: Hash32) -> StateView:
        """Return the state after a block. Raises UnknownState."""
        return self.executor.view(digest)

    def block(self, number: int) -> Block | None:
        """Return the block at a height without its receipts, or None."""
        stored_block = self.block_and_receipts(number)
        return None if stored_block is None else stored_block.block

    def stored_header(self, number: int) -> Header | None:
        """Return the header at a height, without loading the block where possible."""
        block = self.block(number)
        return None if block is None else block.header

    def recover_senders(self, raws: Sequence[bytes]) -> list[Address]:
        """Recover the senders of raw transactions from their signatures. This is a
        blocking, CPU-bound call.
        """
        recovered = self.executor.recover_senders(raws)
        if any(isinstance(info, TxError) for info in recovered):
            raise ValueError("a final block holds a transaction that has no sender")
        return [info.sender for info in recovered if not isinstance(info, TxError)]

    def validators(self, number: int) -> tuple[Address, ...]:
        """Return the validators that sign the block after block `number`."""
        block = self.block(number)
        if block is None:
            return ()
        view = self.view(block.digest)
        return (
            read_validators(lambda slot: view.slot(VALIDATOR_CONTRACT_ADDRESS, slot))
            or ()
        )

    def blob_base_fee(self, excess_gas: int, number: int | None = None) -> int:
        """Return a block's blob base fee in wei. The default is the next block."""
        # Without excess blob gas, the fee is 1 wei under every hard fork. Returning
        # early avoids looking up the hard fork, which may need network I/O.
        if not excess_gas:
            return 1
        height = self.head.number + 1 if number is None else number
        return BlobRules.for_fork(
            hardfork_at_height(self.forks, height)
        ).base_fee_per_blob_gas(excess_gas)

    # -- Finding blocks by tag, number or hash

    def resolve_height(self, block_id: BlockId) -> int | None:
        """Return a block's height, or None if it is pending or does not exist.

        The tags latest, safe and finalized are equivalent, because there are no reorgs.
        """
        if block_id.digest is not None:
            return self.block_number_by_hash(block_id.digest)
        if block_id.tag == "earliest":
            return 0
        if block_id.tag == "pending":
            return None
        head = self.head.number
        if block_id.number is None:
            return head
        return block_id.number if block_id.number <= head else None

    def resolve_height_at(self, block_id: BlockId, head: int) -> int | None:
        """Like `resolve_height`, but ignore the blocks after `head`. A request that
        names several blocks reads the head once, because blocks arrive while it runs.
        """
        if block_id.tag in ("latest", "safe", "finalized"):
            return head
        height = self.resolve_height(block_id)
        return height if height is not None and height <= head else None

    def require_block(self, block_id: BlockId) -> Block:
        """Return the block, or raise RpcError if it does not exist."""
        number = self.resolve_height(block_id)
        block = None if number is None else self.block(number)
        if block is None:
            if number is not None:
                self.check_block_not_pruned(number)
            raise _header_not_found_error(block_id)
        return block

    def state_after(self, header: Header) -> StateView:
        """Return the state after an existing block. Raise RpcError if that state is
        pruned or would take too long to reconstruct.
        """
        try:
            return self.view(header.digest)
        except StateTooOldToRebuild as error:
            raise server_error(str(error.args[0])) from None
        except UnknownState:
            raise server_error(
                f"missing trie node: the state of block {header.number} is pruned; "
                "this node keeps recent states only ([storage] archive = true keeps "
                "all)",
            ) from None

    async def find_block(self, block_id: BlockId) -> BlockAndReceipts | None:
        """Return a block with its receipts, or None if it does not exist. The pending
        tag is supported. Raises RpcError.
        """
        if block_id.tag == "pending":
            return (await self.pending_block()).block_and_receipts
        return await self.read(lambda: self._lookup_block(block_id))

    def _lookup_block(self, block_id: BlockId) -> BlockAndReceipts | None:
        number = self.resolve_height(block_id)
        return None if number is None else self.block_and_receipts(number)

    async def block_containing(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        """Return the block that contains a transaction and its index there, or None."""
        return await self.read(lambda: self._lookup_containing_block(transaction_hash))

    def _lookup_containing_block(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        location = self.locate_transaction(transaction_hash)
        stored_block = self.block_and_receipts(location[0]) if location else None
        return (
            None
            if location is None or stored_block is None
            else (stored_block, location[1])
        )

    async def require_block_and_receipts(self, block_id: BlockId) -> BlockAndReceipts:
        """Return a block with its receipts, or raise RpcError if it does not exist."""
        stored_block = await self.find_block(block_id)
        if stored_block is None:
            raise _header_not_found_error(block_id)
        return stored_block

    async def state_at(self, block_id: BlockId) -> tuple[Header, StateView]:
        """Return a block's header and the state after that block. The `pending` tag is
        supported. Raises RpcError.
        """
        if block_id.tag == "pending":
            pending = await self.pending_block()
            return pending.block_and_receipts.block.header, pending.state_view
        return await self.read(lambda: self.require_state(block_id))

    def require_state(self, block_id: BlockId) -> tuple[Header, StateView]:
        """Return the header and state of a final block. Raises RpcError."""
        header = self.require_block(block_id).header
        return header, self.state_after(header)

    async def state_for_next_transaction(
        self, sender: Address
    ) -> tuple[BlockEnv, StateView]:
        """Return the block environment and the state for the sender's next transaction.

        The state may include the effects of the pool's pending transactions. They are
        included if the sender has a pending transaction and the pool holds at most
        MAX_PENDING_TXS_FOR_GAS_ESTIMATE transactions. A network node leaves out the
        large transactions of other senders.
        """
        if self.should_run_pending_txs_first(sender):
            pending = await self.pending_block_for_sender(sender)
            header = pending.block_and_receipts.block.header
            return BlockEnv.from_header(header), pending.state_view
        return self.next_block_env(), self.state_after(self.head)

    async def state_for_call(
        self, sender: Address, block_id: BlockId | None
    ) -> tuple[BlockEnv, StateView]:
        """Return the block environment and the state for a call on a block, or for the
        sender's next transaction if `block_id` is None. Raises RpcError.

        The pending block may leave out a transaction of the sender, such as a slow
        deployment. A gas estimate without it could be too low, so the call then runs
        as the sender's next transaction.
        """
        if block_id is None:
            return await self.state_for_next_transaction(sender)
        header, view = await self.state_at(block_id)
        if block_id.tag == "pending" and self.should_run_pending_txs_first(sender):
            next_nonce = self.pool.next_nonce(sender)
            if next_nonce and await self.read(lambda: view.nonce(sender)) < next_nonce:
                return await self.state_for_next_transaction(sender)
        return BlockEnv.from_header(header), view

    def pending_block_for_sender(self, sender: Address) -> Awaitable[PendingBlock]:
        """Return the pending block on which the sender's next transaction runs."""
        return self.pending_block()

    # -- The transaction pool

    def are_blocks_late(self) -> bool:
        """Return whether the chain is falling behind its pending transactions."""
        return False

    def is_backlogged(self) -> bool:
        """Return whether the pool refuses new transactions for overload."""
        return False

    def pooled_transaction(self, transaction_hash: Hash32) -> PooledTransaction | None:
        """Return the transaction from the pool, or None if it is not there."""
        entry = self.pool.get_entry(transaction_hash)
        if entry is None:
            return None
        next_nonce = self.pool.next_nonce(entry.info.sender)
        is_executable = next_nonce is not None and entry.info.nonce < next_nonce
        return PooledTransaction(entry.info, entry.raw, is_executable)

    def may_have_accepted(self, transaction_hash: Hash32) -> bool:
        """Return False only if a transaction is neither pending nor final. This is
        called on the event loop.
        """
        return transaction_hash in self.pool or bool(
            self.locate_transaction(transaction_hash)
        )

    def find_dropped_transaction(
        self, transaction_hash: Hash32
    ) -> DroppedTransaction | None:
        """Return why a transaction recently left the pool without being included."""
        return self.pool.recent_drops.get(transaction_hash)

    def pool_content(self) -> list[PooledTransaction]:
        """Return all transactions in the pool, executable ones first."""
        content = self.pool.pending_and_queued_by_sender()
        return _pooled_transactions(content.pending, True) + _pooled_transactions(
            content.queued, False
        )

    def should_run_pending_txs_first(self, sender: Address) -> bool:
        """Return whether to execute the pool's transactions before estimating gas for
        this sender.

        The result is True if the sender has a pending transaction and the pool holds at
        most MAX_PENDING_TXS_FOR_GAS_ESTIMATE transactions.
        """
        has_pending_tx = self.pool.next_nonce(sender) is not None
        return has_pending_tx and len(self.pool) <= MAX_PENDING_TXS_FOR_GAS_ESTIMATE

    def next_nonce(self, sender: Address) -> int:
        """Return the sender's next nonce, counting its executable pending transactions.
        Raises RpcError.
        """
        state_nonce = self.state_after(self.head).nonce(sender)
        return max(state_nonce, self.pool.next_nonce(sender) or 0)


def sync_progress(current: int, highest: int) -> dict[str, str]:
    """Return the result of `eth_syncing` for a chain that is behind."""
    return {
        "startingBlock": "0x0",
        "currentBlock": hex(current),
        "highestBlock": hex(highest),
    }


def _pooled_transactions(
    groups: dict[Address, list[PoolEntry]], executable: bool
) -> list[PooledTransaction]:
    return [
        PooledTransaction(entry.info, entry.raw, executable)
        for group in groups.values()
        for entry in group
    ]


def _header_not_found_error(block_id: BlockId) -> RpcError:
    is_hash = block_id.digest is not None
    return server_error(f"header {'for hash ' if is_hash else ''}not found")
