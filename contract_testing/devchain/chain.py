"""The dev chain: blocks in memory, mined on demand.

It uses the same executors, pool, headers and receipts as a validator network, but no
consensus. One event loop owns it. Long work (building blocks, running calls) runs on a
worker thread while a lock prevents state changes. On a fork, any state access that may
have to fetch from the upstream node runs on a thread too.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from typing import Any, Protocol, TypeVar, cast

from chandlery.contract_testing.devchain.blobs import (
    has_blobs,
    verify_and_strip_sidecar,
)
from chandlery.contract_testing.devchain.blocks import (
    BlockDraft,
    BlockSettings,
    ChainChange,
    ChainRestorePoint,
    ChainStartingPoint,
    DevChainHeaderRules,
    SealedBlock,
)
from chandlery.contract_testing.devchain.clock import DevClock
from chandlery.contract_testing.devchain.skipped import BLOCKHASH_WINDOW, SkippedBlocks
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.chain.transaction import TxSummary, decode_transaction
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    commit_payload,
)
from chandlery.node.driver.heads import PubSubTopic
from chandlery.node.driver.transactions import build_submit_results
from chandlery.node.execution.dev import DevExecutor, RemoteChainError, is_impersonated
from chandlery.node.execution.executor import (
    CALL_TIME_LIMIT_MS,
    AccountOverride,
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    ExecutionResult,
    StateView,
    TxError,
)
from chandlery.node.execution.validation import recover_senders_for_admission
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.chain import (
    MAX_PENDING_TXS_FOR_GAS_ESTIMATE,
    Chain,
    PendingBlock,
)
from chandlery.node.rpc.criteria import LogCriteria
from chandlery.node.rpc.errors import server_error
from chandlery.node.rpc.params import BlockId
from chandlery.node.txpool.drops import RecentDrops
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import (
    DroppedTransaction,
    DropReason,
    PoolEntry,
    PoolLimits,
    TransactionsForBlock,
)

ResultT = TypeVar("ResultT")

log = logging.getLogger("chandlery.dev")

MAX_BATCH_TRANSACTIONS = 1_000
"""Maximum number of transactions in one mining batch. Transactions that arrive at the
same time are collected into a batch and mined together.
"""

TRANSACTION_DROPPED_MESSAGE = (
    "dropped: another transaction took its nonce, or the chain was reverted"
)

SubmitResult = Hash32 | TxError
"""A submitted transaction's hash, or the reason why it is neither mined nor pending."""
SubmitResultsFuture = asyncio.Future[list[SubmitResult]]
MAX_BLOCKS_PER_MINE_REQUEST = 10**10
"""Maximum number of blocks that one JSON-RPC request may mine."""
MAX_EMPTY_BLOCKS_TO_EXECUTE = 1_000
"""Maximum number of empty blocks that one mining request executes one by one. A longer
series is added to the chain without execution (see `SkippedBlocks`).
"""
MAX_TIMESTAMP = 2**63 - 1
BLOCK_BUILD_TIME_LIMIT_MS = 120_000
"""Maximum execution time of one transaction, in milliseconds. Only a transaction with a
huge gas limit can run this long.
"""
MAX_BUILT_BLOCK_BYTES = 7_000_000
SMALL_BLOCK_MAX_GAS_BY_EXECUTOR = {"pyevm": 300_000, "native": 3_000_000}
SMALL_BLOCK_MAX_TRANSACTIONS = 8
"""SMALL_BLOCK_MAX_GAS_BY_EXECUTOR and SMALL_BLOCK_MAX_TRANSACTIONS are the size limits
of a small block. A small block is built directly on the event loop instead of on a
worker thread. Building one usually takes a few milliseconds, and 0.2 s at worst.
"""
CLIENT_NAMES_BY_COMPAT_MODE = {"hardhat": "HardhatNetwork"}
"""The client name to report in `web3_clientVersion` when imitating another dev chain.
The keys are values of the `compat` setting.
"""
VALIDATOR_KEY = PrivateKey(keccak256(b"chandlery/dev validator"))
"""The private key of the dev chain's only validator. Anyone can derive this key, so its
signatures on blocks prove nothing.
"""


class NonFetchingExecutor(Protocol):
    """The methods of `LazyForkExecutor` that run work without network I/O."""

    def try_without_fetch(
        self, work: Callable[[], ResultT]
    ) -> tuple[ResultT] | None: ...

    def build_without_fetch(
        self, number: int, timestamp: int, build: Callable[[], BuiltBlock]
    ) -> BuiltBlock | None: ...


class _PublishedDrops(RecentDrops):
    """A record of dropped transactions that also publishes each of them."""

    def __init__(self, topic: PubSubTopic[DroppedTransaction]) -> None:
        super().__init__()
        self._topic = topic

    def record(self, drops: Iterable[DroppedTransaction]) -> None:
        for drop in drops:
            super().record([drop])
            self._topic.publish(drop)


class MiningChain(Chain):
    """The dev chain's blocks, state and transaction pool.

    All methods must be called on the event loop that runs the chain.
    """

    gas_estimate_tolerance = 0.0  # Tests compare estimates with exact values.

    def __init__(
        self,
        base: ChainStartingPoint,
        clock: DevClock | None = None,
        automine: bool = True,
        compat: str = "",
    ) -> None:
        """Create a chain that starts from `base`.

        `compat` names another dev chain to imitate, such as "anvil". That name is
        prepended to the client version, which some tools check.
        """
        super().__init__()
        self.clock = clock or DevClock()
        self.automine = automine
        self.compat_mode = compat
        client_version = f"chandlery/v{version('chandlery')}/dev/{base.executor.name}"
        name = CLIENT_NAMES_BY_COMPAT_MODE.get(compat, compat)
        self.client_version = f"{name}/{client_version}" if compat else client_version
        self.impersonates_all_by_default = False
        self.refused_transaction_topic = PubSubTopic[TxError]()
        self.chain_change_topic = PubSubTopic[ChainChange]()
        self.before_close_callbacks: list[Callable[[], None]] = []
        """Callbacks that `close` runs before it waits for the worker thread."""
        self.after_close_callbacks: list[Callable[[], None]] = []
        self.lock = asyncio.Lock()
        """The lock that must be held while changing the chain's state."""
        self._worker_thread = ThreadPoolExecutor(1, "devchain")
        self.runs_blocking_work_inline = False
        """Whether to skip the worker thread, because the only client waits anyway. A
        fork still uses the thread, as it may wait for the network.
        """
        self._pending_block_cache: tuple[object, PendingBlock] | None = None
        """A cache of the "pending" block, as (inputs it was built from, block). Any
        change to the chain clears the cache.
        """
        self._recently_dropped_transactions = _PublishedDrops(self.dropped_txs_topic)
        """The reasons why transactions were recently dropped. They are stored outside
        the transaction pool so that they survive when the pool is rebuilt.
        """
        self._apply_starting_point(base)
        self.starting_point_at_checkpoint: ChainStartingPoint | None = None
        """The chain's `ChainStartingPoint` (starting block and executor) at the time of
        the latest checkpoint. A reset to another fork does not close this executor,
        because restoring the checkpoint needs it.
        """
        self.transaction_intake = TransactionBatcher(self)

    def _apply_starting_point(self, base: ChainStartingPoint) -> None:
        self.genesis, self._executor, self.forked_block_header, self.mined_blocks = (
            base[:4]
        )
        self.initial_restore_point, self.initial_block_settings = base[4:]
        self.reset_settings_clock_and_pool()

    def reset_settings_clock_and_pool(self) -> None:
        """Reset the settings, clock and pool to their values at the first block."""
        self.block_settings = self.initial_block_settings
        first_block = self.mined_blocks.block_at(self.initial_restore_point.height)
        self.clock.reset((first_block.header if first_block else self.head).timestamp)
        if self.forked_block_header is not None and first_block is not None:
            self.clock.resume_from_timestamp(first_block.block.header.timestamp)
        self.impersonated_accounts: frozenset[Address] = frozenset()
        self.impersonates_all_accounts = self.impersonates_all_by_default
        self.rebuild_pool(())

    def close(self) -> None:
        """Stop mining, stop the worker thread and close the EVM executor."""
        self.transaction_intake.stop()
        for callback in self.before_close_callbacks:
            callback()
        self._worker_thread.shutdown(wait=True, cancel_futures=True)
        self.executor.close()
        if (
            self.starting_point_at_checkpoint is not None
            and self.starting_point_at_checkpoint.executor is not self.executor
        ):
            self.starting_point_at_checkpoint.executor.close()
        for callback in self.after_close_callbacks:
            callback()

    # -- reads

    @property
    def chain_id(self) -> int:
        return self.block_settings.chain_id

    @property
    def executor(self) -> DevExecutor:
        return self._executor

    @property
    def pool(self) -> TxPool:
        return self._pool

    @property
    def supports_blobs(self) -> bool:  # type: ignore[override]
        """Whether blob transactions are allowed, which needs Cancun or later."""
        return self.genesis.consensus.initial_evm_rules.fork >= Hardfork.CANCUN

    @property
    def forks(self) -> Sequence[ForkActivation]:
        """The hard fork schedule, which has a single entry on a dev chain."""
        return self.genesis.consensus.fork_schedule

    @property
    def head(self) -> Header:
        return self.mined_blocks[-1].block.header

    @property
    def block_settings(self) -> BlockSettings:
        """The settings for future blocks. Assigning to it updates the header rules."""
        return self._block_settings

    @block_settings.setter
    def block_settings(self, environment: BlockSettings) -> None:
        self._block_settings = environment
        consensus = self.genesis.consensus
        self._header_rules = DevChainHeaderRules(
            gas_limit=environment.gas_limit,
            zero_base_fee=consensus.zero_base_fee,
            max_clock_drift_s=consensus.max_clock_drift_s,
            next_base_fee=environment.next_base_fee,
            hardfork=consensus.initial_evm_rules.fork,
        )

    @property
    def header_rules(self) -> HeaderRules:
        return self._header_rules

    def block_and_receipts(self, number: int) -> SealedBlock | None:
        return self.mined_blocks.block_at(number)

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        return self.mined_blocks.block_number_by_hash(digest)

    def view(self, digest: Hash32) -> StateView:
        span = self.mined_blocks.skipped_range_containing(digest)
        view = self.executor.view(digest if span is None else span.parent_header.digest)
        number = self.block_number_by_hash(digest)
        sealed_block = None if number is None else self.block_and_receipts(number)
        if sealed_block is not None and sealed_block.skipped_block_range is not None:
            # The executor does not know the hashes of most skipped blocks.
            number = sealed_block.header.number
            blocks = map(
                self.block_and_receipts,
                range(number, number - BLOCKHASH_WINDOW - 1, -1),
            )
            view.set_ancestor_block_hashes(
                number, [b.block.digest for b in blocks if b]
            )
        return view

    def heights_with_transactions(self, heights: range) -> list[int]:
        """Return the numbers of the blocks in `heights` that contain transactions."""
        blocks = self.mined_blocks.blocks_between(heights.start, heights.stop - 1)
        return [sealed.header.number for sealed in blocks if sealed.transaction_hashes]

    def heights_with_logs(
        self, criteria: LogCriteria, first: int, last: int
    ) -> Iterator[int]:
        """Yield the heights in a range that may have a matching log, in order."""
        return iter(self.mined_blocks.log_index.heights(criteria, first, last))

    def matching_logs_at(
        self, height: int, criteria: LogCriteria
    ) -> list[dict[str, Any]]:
        """Return the matching logs of a block that `heights_with_logs` has yielded."""
        return self.mined_blocks.log_index.matching_logs(height, criteria)

    def resolve_height(self, block_id: BlockId) -> int | None:
        if block_id.tag == "earliest" and self.forked_block_header is None:
            # `--number` sets the first block's number.
            return self.mined_blocks.first_height
        return super().resolve_height(block_id)

    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self.mined_blocks.locate_transaction(transaction_hash)

    def commit_certificate_at(self, number: int) -> bytes | None:
        """Return a commit certificate for a block, signed on demand."""
        block = self.block(number)
        if block is None or number == self.mined_blocks.first_height:
            return None
        payload = commit_payload(number, 0, block.digest)
        domain = SigningDomain(self.chain_id, self.genesis.digest)
        seal = VALIDATOR_KEY.sign(domain.hash_to_sign(MessageCode.COMMIT, payload))
        return CommitCertificate(number, 0, block.digest, (seal,)).encode()

    def recover_senders(self, raws: Sequence[bytes]) -> list[Address]:
        return [self._transaction_sender(raw) for raw in raws]

    def _transaction_sender(self, raw: bytes) -> Address:
        location = self.mined_blocks.locate_transaction(keccak256(raw))
        sealed = self.mined_blocks.block_at(location[0]) if location else None
        if location is not None and sealed is not None:
            return sealed.senders[location[1]]
        # The transaction's block was just removed, so recover the sender instead.
        [sender] = super().recover_senders([raw])
        return sender

    def status(self) -> dict[str, Any]:
        head = self.head
        return {
            "chain_id": self.chain_id,
            "executor": self.executor.name,
            "dev": True,
            "head": {
                "height": head.number,
                "hash": "0x" + head.digest.hex(),
                "timestamp": head.timestamp,
            },
            "consensus": None,
            "peers": [],
            "syncing": False,
        }

    @property
    def current_restore_point(self) -> ChainRestorePoint:
        """The current block height, state snapshot id and chain id."""
        return ChainRestorePoint(self.head.number, self.executor.mark(), self.chain_id)

    async def read(self, work: Callable[[], ResultT]) -> ResultT:
        if self.forked_block_header is None:
            return work()
        inline_result = cast("NonFetchingExecutor", self.executor).try_without_fetch(
            work
        )
        return inline_result[0] if inline_result else await asyncio.to_thread(work)

    async def run_blocking(self, work: Callable[[], ResultT]) -> ResultT:
        """Run `work` on the worker thread, holding the state lock."""
        async with self.lock:
            return await self.run_on_worker_thread(work)

    async def run_execution(
        self, work: Callable[[], ResultT], if_light: Callable[[], ResultT | None]
    ) -> ResultT:
        """Run a light call on the event loop, because handing it to the worker thread
        takes longer than the native executor does.
        """
        if (
            self.executor.name == "native"
            and self.forked_block_header is None
            and not (self.runs_blocking_work_inline or self.lock.locked())
            and (result := if_light()) is not None
        ):
            return result
        return await self.run_blocking(work)

    async def run_on_worker_thread(self, work: Callable[[], ResultT]) -> ResultT:
        """Run `work` on the worker thread. The caller must hold the state lock."""
        if self.runs_blocking_work_inline and self.forked_block_header is None:
            return work()
        return await asyncio.get_running_loop().run_in_executor(
            self._worker_thread, work
        )

    # -- transactions

    async def submit_transactions(
        self, raws: Sequence[bytes]
    ) -> list[Hash32 | TxError]:
        if not any(is_impersonated(raw) or has_blobs(raw) for raw in raws):
            return await self.submit_allowing_unsigned(raws)
        stripped_txs = [await _strip_blobs(raw) for raw in raws]
        valid_txs = [tx for tx in stripped_txs if isinstance(tx, bytes)]
        results = iter(await self.submit_allowing_unsigned(valid_txs))
        return [tx if isinstance(tx, TxError) else next(results) for tx in stripped_txs]

    async def submit_allowing_unsigned(
        self, raws: Sequence[bytes]
    ) -> list[Hash32 | TxError]:
        """Submit like `submit_transactions`, but also accept unsigned (impersonated)
        senders.
        """
        # Fetch the senders' accounts from the upstream node now. The pool reads them on
        # the event loop, where a network request would block.
        if self.forked_block_header is not None:
            await self.read(
                lambda: self._sender_accounts(self.executor.recover_senders(raws))
            )
        return await self.transaction_intake.submit(raws)

    async def submit_unbatched(self, raw: bytes) -> Hash32 | TxError:
        """Submit like `submit_allowing_unsigned`, without waiting for other
        transactions. On a fork, the sender's account must have been fetched.
        """
        waiter = self.transaction_intake.add([raw])
        self.transaction_intake.flush()
        [result] = await waiter
        return result

    async def submit_zero_fee_transaction(self, raw: bytes) -> Hash32 | TxError:
        """Submit a transaction that pays no fee.

        The block that includes the transaction gets a base fee of zero. The normal base
        fee is restored for the block after it.
        """
        if self.forked_block_header is not None:
            await self.read(
                lambda: self._sender_accounts(self.executor.recover_senders([raw]))
            )
        # Wait for any block in progress, because finishing a block clears
        # `next_base_fee`.
        async with self.lock:
            self._waive_base_fee()
            waiter = self.transaction_intake.add([raw])
            # Restore the base fee if the transaction was rejected.
            self._update_base_fee_waiver()
        self.transaction_intake.flush()
        [result] = await waiter
        return result

    def _waive_base_fee(self) -> None:
        fee = self.block_settings.waived_base_fee
        if fee is None:
            fee = self.header_rules.base_fee_after(self.head)
        self.block_settings = replace(
            self.block_settings, next_base_fee=0, waived_base_fee=fee
        )

    def _update_base_fee_waiver(self) -> None:
        """Keep the base fee at zero only while a zero-fee transaction is pending."""
        fee = self.block_settings.waived_base_fee
        if fee is None:
            return
        is_needed = any(entry.info.max_fee == 0 for entry in self.pending_transactions)
        self.block_settings = replace(
            self.block_settings,
            next_base_fee=0 if is_needed else fee,
            waived_base_fee=fee if is_needed else None,
        )

    def add_to_pool(self, raws: Sequence[bytes]) -> list[Hash32 | TxError]:
        """Add transactions to the pool, and return a hash or an error for each.

        A transaction that offers less than the next block's base fee is rejected. A
        public chain would keep it until the base fee falls. A dev chain mines only on
        demand, so the transaction could stay pending forever.
        """
        base_fee = self.header_rules.base_fee_after(self.head)
        infos = [
            TxError(
                info.hash,
                ErrorKind.FEE_TOO_LOW,
                f"maxFeePerGas: {info.max_fee}, baseFee: {base_fee}",
            )
            if isinstance(info, TxSummary) and info.max_fee < base_fee
            else info
            for info in recover_senders_for_admission(self.executor, raws)
        ]
        if any(map(has_blobs, raws)):
            pairs = zip(raws, infos, strict=True)
            infos = [self._check_blob_fee(raw, info) for raw, info in pairs]
        results = self._admit_decoded_transactions(raws, infos)
        accepted = tuple(
            result for result in results if not isinstance(result, TxError)
        )
        if accepted:
            self.admitted_txs_topic.publish(accepted)
        return results

    def _check_blob_fee(
        self, raw: bytes, info: TxSummary | TxError
    ) -> TxSummary | TxError:
        if isinstance(info, TxError) or not has_blobs(raw):
            return info
        max_fee = decode_transaction(raw).blob_fee
        price = self.blob_base_fee(self.header_rules.excess_blob_gas_after(self.head))
        if max_fee >= price:
            return info
        reason = f"maxFeePerBlobGas: {max_fee}, blobBaseFee: {price}"
        return TxError(info.hash, ErrorKind.BLOB_FEE_TOO_LOW, reason)

    def _admit_decoded_transactions(
        self, raw_txs: Sequence[bytes], infos: Sequence[TxSummary | TxError]
    ) -> list[Hash32 | TxError]:
        """Add decoded transactions to the pool; return a hash or an error for each."""
        entries = [
            (info, raw)
            for info, raw in zip(infos, raw_txs, strict=True)
            if not isinstance(info, TxError)
        ]
        accounts = self._sender_accounts(infos)
        fee = self.header_rules.base_fee_after(self.head)
        admissions = self.pool.add_transactions(
            entries, accounts, fee, _now_ms()
        ).admission_results
        return build_submit_results(infos, admissions)

    def _sender_accounts(
        self, infos: Sequence[TxSummary | TxError]
    ) -> dict[Address, tuple[int, int]]:
        """Return the (nonce, balance) of each transaction's sender."""
        senders = dict.fromkeys(i.sender for i in infos if not isinstance(i, TxError))
        view = self.view(self.head.digest)
        return dict(zip(senders, view.accounts(list(senders)), strict=True))

    def should_run_pending_txs_first(self, sender: Address) -> bool:
        """Return whether a gas estimate or other simulation of a new transaction should
        execute the pending transactions first.

        The result is True if the pool is small but not empty. `sender` is ignored. With
        manual mining, the new transaction may depend on pending transactions from any
        sender.
        """
        return 0 < len(self.pool) <= MAX_PENDING_TXS_FOR_GAS_ESTIMATE

    def has_minable_transaction(self) -> bool:
        """Return whether the next block would contain a transaction."""
        return self.pool.has_executable_transaction(
            self.header_rules.base_fee_after(self.head)
        )

    @property
    def pending_transactions(self) -> list[PoolEntry]:
        """The transactions in the pool, in the order of their admission."""
        if not len(self.pool):
            return []
        content = self.pool.pending_and_queued_by_sender()
        groups = (*content.pending.values(), *content.queued.values())
        return sorted((e for group in groups for e in group), key=lambda e: e.seq)

    def remove_from_pool(self, transactions: Sequence[Hash32]) -> list[Hash32]:
        """Remove transactions from the pool, and return those that were in it."""
        dropped = [tx_hash for tx_hash in transactions if tx_hash in self.pool]
        if dropped:
            dropped_set = frozenset(dropped)
            self._recently_dropped_transactions.record(
                DroppedTransaction(tx_hash, DropReason.REMOVED) for tx_hash in dropped
            )
            self.rebuild_pool(
                [e for e in self.pending_transactions if e.info.hash not in dropped_set]
            )
        return dropped

    def rebuild_pool(self, entries: Sequence[PoolEntry]) -> None:
        """Rebuild the transaction pool from `entries`, dropping any that are invalid.

        The pool assumes that account nonces only increase. An edit or a revert can
        lower a nonce, so the pool must be rebuilt afterwards.
        """
        self._pool = self._create_empty_pool()
        if entries:
            raw_txs = [entry.raw for entry in entries]
            self._recently_dropped_transactions.record(
                DroppedTransaction(result.hash, DropReason.INVALID, result.message)
                for result in self._admit_decoded_transactions(
                    raw_txs, self.executor.recover_senders(raw_txs)
                )
                if isinstance(result, TxError)
            )

    def _create_empty_pool(self) -> TxPool:
        limits = PoolLimits(max_transaction_gas=self.block_settings.gas_limit)
        pool = TxPool(limits, zero_base_fee=self.genesis.consensus.zero_base_fee)
        pool.recent_drops = self._recently_dropped_transactions
        return pool

    # -- mining blocks

    async def mine(
        self,
        blocks: int = 1,
        before_each: Callable[[int], object] | None = None,
        is_empty: bool = False,
        spacing_s: int | None = None,
    ) -> None:
        """Mine the given number of blocks.

        `before_each` is called with the block's index before each block is executed. A
        long series of empty blocks is added without execution. Their timestamps are
        `spacing_s` seconds apart, by default `clock.timestamp_interval_s`.
        """
        spacing_s = spacing_s or self.clock.timestamp_interval_s
        if blocks > MAX_BLOCKS_PER_MINE_REQUEST:
            raise server_error(
                f"at most {MAX_BLOCKS_PER_MINE_REQUEST} blocks can be mined per request"
            )
        if self.head.timestamp + blocks * spacing_s > MAX_TIMESTAMP:
            raise server_error("the timestamps of these blocks would overflow")
        index = 0
        while index < blocks:
            await asyncio.sleep(0)  # Let other tasks run between blocks.
            async with self.lock:
                # Skip the execution of a long series of empty blocks, but still execute
                # the first and the last block. The first block consumes one-time
                # settings, such as a fixed timestamp. The last block advances the clock
                # and is announced as the new head.
                is_idle = index and (is_empty or not self.has_minable_transaction())
                is_long = blocks - index > MAX_EMPTY_BLOCKS_TO_EXECUTE
                # Skipped blocks would raise a base fee of zero after a full block.
                keeps_fee = self.head.base_fee_per_gas or not self.head.gas_used
                if is_idle and is_long and keeps_fee:
                    self.apply_and_publish_change(
                        ("skip", (self.head.number + blocks - index - 1, spacing_s))
                    )
                    index = blocks - 1
                if before_each:
                    before_each(index)
                await self._mine_one_block(is_empty)
            index += 1

    def try_mine_block_synchronously(self) -> bool:
        """Try to mine one block synchronously, and return whether it was mined.

        Return False if the state is locked or the block would take too long to build.
        """
        if self.lock.locked():
            return False
        draft = self.draft_block()
        if (built := self._try_build_block_synchronously(draft)) is None:
            return False
        self._commit_built_block(draft, built)
        return True

    async def try_mine_transaction(
        self,
        raw: bytes,
        env: BlockEnv,
        is_free: bool,
        accepts: Callable[[ExecutionResult], bool],
    ) -> Hash32 | None:
        """Execute a block of one transaction, and keep it if the function `accepts`
        its result. Return the transaction's hash, or None if nothing has changed.

        The caller must hold the state lock, and the pool must be empty. `env` is the
        next block's, whose base fee `is_free` waives. The time limit is that of a call.
        """
        if is_free:
            env = replace(env, base_fee_per_gas=0)
        [info] = self.executor.recover_senders([raw])
        fee = env.base_fee_per_gas
        if isinstance(info, TxError) or self.pool.limits.refusal_if_unfit_for_any_block(
            info, len(raw), fee
        ):
            return None
        limits = BuildLimits(env.gas_limit, MAX_BUILT_BLOCK_BYTES, CALL_TIME_LIMIT_MS)
        build = partial(self.executor.build, self.head, env, (raw,), limits)
        selection = TransactionsForBlock([info.hash], [raw])
        mark = self.executor.mark()
        built = await self.run_on_worker_thread(build)
        with contextlib.ExitStack() as undo:
            result = built.execution_result
            undo.callback(self.executor.discard, result.digest)
            if not (built.included_transaction_indexes and accepts(result)):
                return None
            undo.pop_all()
        if is_free:
            self._waive_base_fee()
        self.admitted_txs_topic.publish((info.hash,))
        draft = BlockDraft(mark, env.timestamp, selection, (info.sender,), build)
        self._commit_built_block(draft, built)
        return info.hash

    async def seal_block(self) -> None:
        """Mine one block of the executable transactions."""
        async with self.lock:
            await self._mine_one_block()

    async def _mine_one_block(self, is_empty: bool = False) -> None:
        draft = self.draft_block(is_empty)
        built = self._try_build_block_synchronously(draft)
        if built is None:
            built = await self.run_on_worker_thread(draft.build_block)
        self._commit_built_block(draft, built)

    async def mine_pending_transactions(self) -> None:
        """Mine until no executable transaction is pending."""
        while self.has_minable_transaction():
            await self.seal_block()
            if not self.mined_blocks[-1].transaction_hashes:
                break

    @contextlib.contextmanager
    def set_aside_pending_transactions(self) -> Iterator[None]:
        """Take the pending transactions out of the pool while the caller mines.

        Those that are still valid are restored afterwards.
        """
        saved_pending = self.pending_transactions
        automine = self.automine
        self.remove_from_pool([entry.info.hash for entry in saved_pending])
        self.automine = False
        try:
            yield
        finally:
            if saved_pending:
                self.add_to_pool([entry.raw for entry in saved_pending])
            self.automine = automine

    def _try_build_block_synchronously(self, draft: BlockDraft) -> BuiltBlock | None:
        """Build the block directly on the event loop, and return it.

        Return None if the block is too large, or if it needs state from the upstream
        node.
        """
        if self.runs_blocking_work_inline and self.forked_block_header is None:
            return draft.build_block()
        if len(draft.selected_transactions.hashes) > SMALL_BLOCK_MAX_TRANSACTIONS:
            return None
        entries = map(self.pool.get_entry, draft.selected_transactions.hashes)
        gas = sum(entry.info.gas_limit for entry in entries if entry is not None)
        if gas > SMALL_BLOCK_MAX_GAS_BY_EXECUTOR[self.executor.name]:
            return None
        if self.forked_block_header is None:
            return draft.build_block()
        executor = cast("NonFetchingExecutor", self.executor)
        return executor.build_without_fetch(
            self.head.number + 1, draft.timestamp, draft.build_block
        )

    def next_block_env(self) -> BlockEnv:
        timestamp = self.clock.show_next_timestamp(self.head.timestamp)
        coinbase = self.block_settings.coinbase
        randao = self.block_settings.next_prev_randao
        env = BlockEnv.for_next_block(
            self.head, self.header_rules, timestamp=timestamp, coinbase=coinbase
        )
        return replace(env, prev_randao=randao) if randao else env

    def draft_block(self, is_empty: bool = False) -> BlockDraft:
        """Select the next block's transactions, without building the block yet."""
        env = self.next_block_env()
        gas = 0 if is_empty else env.gas_limit
        selection = self.pool.select_for_block(
            gas, MAX_BUILT_BLOCK_BYTES, env.base_fee_per_gas
        )
        limits = BuildLimits(
            env.gas_limit, MAX_BUILT_BLOCK_BYTES, BLOCK_BUILD_TIME_LIMIT_MS
        )
        build = partial(
            self.executor.build,
            self.head,
            env,
            tuple(selection.raw_transactions),
            limits,
        )
        # Look up the senders now, because a transaction may be replaced in the pool
        # while the block is being built.
        entries = map(self.pool.get_entry, selection.hashes)
        senders = tuple(entry.info.sender for entry in entries if entry is not None)
        return BlockDraft(
            self.executor.mark(), env.timestamp, selection, senders, build
        )

    def _commit_built_block(self, draft: BlockDraft, built: BuiltBlock) -> None:
        result = built.execution_result
        selected_hashes = draft.selected_transactions.hashes
        self.executor.commit(result.digest)
        block = draft.assemble_block(built)
        hashes = tuple(
            selected_hashes[position] for position in built.included_transaction_indexes
        )
        senders = tuple(
            draft.senders[position] for position in built.included_transaction_indexes
        )
        sealed = SealedBlock(
            block,
            result.receipts,
            hashes,
            senders,
            draft.pre_state_snapshot_id,
            observed=result.observed,
            last_output=result.last_output,
        )
        self.mined_blocks.add(sealed)
        self.publish_chain_change(("block", block))
        for position, error in built.refused_transactions:
            self.pool.drop(selected_hashes[position], DropReason.INVALID, error.message)
            self.refused_transaction_topic.publish(error)
        self.pool.on_block_finalized(hashes, result.touched, _now_ms())
        if hashes and len(self.pool):
            self._refresh_pool_nonces_and_balances(result.digest)
        self.clock.on_block_sealed(draft.timestamp)
        env = self.block_settings
        if env.next_base_fee is not None or env.next_prev_randao is not None:
            self.block_settings = replace(
                env, next_base_fee=None, next_prev_randao=None
            )
        self._update_base_fee_waiver()
        self.new_heads_topic.publish(sealed)

    def _refresh_pool_nonces_and_balances(self, digest: Hash32) -> None:
        """Update the pool's copy of every sender's nonce and balance.

        With EIP-7702, one sender's transaction can change another sender's account.
        """
        senders = list(self.pool.nonce_and_balance_by_sender())
        sender_states = zip(senders, self.view(digest).accounts(senders), strict=True)
        self.pool.on_block_finalized(
            (), [(sender, *account) for sender, account in sender_states], _now_ms()
        )

    async def pending_block(self) -> PendingBlock:
        async with self.lock:
            draft = self.draft_block()
            key = self.next_block_env(), tuple(draft.selected_transactions.hashes)
            if self._pending_block_cache is None or self._pending_block_cache[0] != key:
                build = partial(
                    self.view(self.head.digest).build, *draft.build_block.args
                )
                self._pending_block_cache = (
                    key,
                    PendingBlock.from_built_block(
                        *await self.run_on_worker_thread(build)
                    ),
                )
            return self._pending_block_cache[1]

    # -- direct state changes for the anvil_* cheat methods

    async def apply_account_overrides(
        self, changes: Mapping[Address, AccountOverride]
    ) -> None:
        """Apply account overrides to the latest state."""
        async with self.lock:
            if self.forked_block_header is None:
                self.executor.edit(changes)
            else:
                await self.run_on_worker_thread(partial(self.executor.edit, changes))
            self._on_state_edited(changes)

    async def merge_dumped_accounts(
        self, accounts: Mapping[Address, AccountOverride]
    ) -> None:
        """Merge the accounts of a state dump into the latest state.

        Nonces are never lowered, so that transaction hashes and contract addresses stay
        unique.
        """

        def edit() -> dict[Address, AccountOverride]:
            account_states = self.view(self.head.digest).accounts(list(accounts))
            changes = {
                address: replace(new, nonce=nonce) if nonce > (new.nonce or 0) else new
                for (address, new), (nonce, _) in zip(
                    accounts.items(), account_states, strict=True
                )
            }
            self.executor.edit(changes)
            return changes

        async with self.lock:
            self._on_state_edited(await self.run_on_worker_thread(edit))

    def _on_state_edited(self, changes: Mapping[Address, AccountOverride]) -> None:
        self.publish_chain_change(("edit", changes))
        self.rebuild_pool(self.pending_transactions)

    async def set_chain_id(self, chain_id: int) -> None:
        """Change the chain id; pending transactions are dropped."""
        async with self.lock:
            self.apply_and_publish_change(("chain_id", chain_id))
            self._recently_dropped_transactions.record(
                DroppedTransaction(
                    entry.info.hash, DropReason.INVALID, "the chain id has changed"
                )
                for entry in self.pending_transactions
            )
            self._pool = self._create_empty_pool()

    async def set_gas_limit(self, gas_limit: int) -> None:
        """Set the gas limit of future blocks."""
        async with self.lock:
            self.block_settings = replace(self.block_settings, gas_limit=gas_limit)
            self.rebuild_pool(self.pending_transactions)

    # -- recording and replaying changes to the chain (see journal.py and history.py)

    def publish_chain_change(self, step: ChainChange) -> None:
        """Notify the `chain_change_topic` subscribers of a change to the chain."""
        self._pending_block_cache = None
        self.chain_change_topic.publish(step)

    def apply_and_publish_change(self, step: ChainChange) -> None:
        """Apply a change to the chain, and notify the `chain_change_topic` subscribers.

        Raises BlockInvalid or ExecutorFailed.
        """
        self.apply_chain_change(step)
        self.publish_chain_change(step)

    def apply_chain_change(self, step: ChainChange) -> None:
        """Apply a change to the chain without notifying the `chain_change_topic`
        subscribers.

        Raises BlockInvalid or ExecutorFailed.
        """
        kind, content = step
        if kind == "block":
            self._import_block(content)
        elif kind == "skip":
            self._append_unexecuted_empty_blocks(*content)
        elif kind == "edit":
            self.executor.edit(content)
        elif kind == "chain_id":
            self.executor.set_chain_id(content)
            self.block_settings = replace(self.block_settings, chain_id=content)
        else:
            self._rewind_to(*content)

    def _import_block(self, block: Block) -> None:
        if block.header.parent_hash != self.head.digest:
            raise BlockInvalid(f"block {block.header.number} does not follow the head")
        snapshot_id = self.executor.mark()
        result = self.executor.execute(block.encode())
        self.executor.commit(result.digest)
        self.mined_blocks.add(
            SealedBlock.from_executed_block(self.executor, block, result, snapshot_id)
        )

    def _append_unexecuted_empty_blocks(self, last_height: int, spacing_s: int) -> None:
        if last_height <= self.head.number:
            raise BlockInvalid(f"block {last_height} does not follow the head")
        # A journal does not store these headers, so their rules must never change.
        rules = replace(
            self._header_rules, next_base_fee=None, keeps_zero_base_fee=False
        )
        block_range = SkippedBlocks(self.head, last_height, spacing_s, rules)
        snapshot_id = self.executor.mark()
        self.executor.skip_to(last_height, block_range.recent_block_hashes())
        self.mined_blocks.add(
            SealedBlock(
                Block(block_range.header(last_height), ()),
                (),
                (),
                (),
                snapshot_id,
                block_range,
            )
        )

    def _rewind_to(self, height: int, snapshot_id: int) -> None:
        """Remove the blocks above `height`, and restore the state snapshot
        `snapshot_id`.
        """
        removed = self.mined_blocks.truncate(height)
        self.executor.rewind(snapshot_id)
        if removed:
            self.removed_blocks_topic.publish(removed)

    @property
    def starting_point(self) -> ChainStartingPoint:
        """The chain's starting block, executor and mined blocks, as a
        `ChainStartingPoint`.
        """
        return ChainStartingPoint(
            self.genesis,
            self.executor,
            self.forked_block_header,
            self.mined_blocks,
            self.initial_restore_point,
            self.initial_block_settings,
        )

    def replace_blocks_and_state(self, base: ChainStartingPoint) -> None:
        """Replace the chain's blocks and state with those of `base`, and empty the
        transaction pool.
        """
        old = self.starting_point
        self._apply_starting_point(base)
        self.executor.set_chain_id(self.chain_id)
        self.publish_chain_change(("base", (old, base)))
        if (
            self.starting_point_at_checkpoint is None
            or old.executor is not self.starting_point_at_checkpoint.executor
        ):
            old.executor.close()


class TransactionBatcher:
    """Accepts submitted transactions. Transactions that arrive together are mined in
    one block.

    A transaction enters the pool immediately, so that it counts toward its sender's
    next nonce. With automine, the sender gets a response only after the block is mined.
    The exception is a transaction that cannot be executed yet. It stays pending, and
    the sender gets the transaction hash anyway.
    """

    def __init__(self, chain: MiningChain) -> None:
        self._chain = chain
        self._incoming_batch = _SubmissionBatch()
        self._batches_being_mined: list[_SubmissionBatch] = []
        """The batches of submitted transactions that are currently being mined."""
        self._tasks: set[asyncio.Task[None]] = set()
        chain.refused_transaction_topic.subscribe(self._on_transaction_refused)

    def submit(self, raws: Sequence[bytes]) -> SubmitResultsFuture:
        """Add transactions to the pool, and return a future with a hash or an error for
        each of them.
        """
        waiter = self.add(raws)
        if len(self._incoming_batch.results) >= MAX_BATCH_TRANSACTIONS:
            self.flush()
        elif len(self._incoming_batch.waiters) == 1:
            asyncio.get_running_loop().call_soon(self.flush)
        return waiter

    def add(self, raws: Sequence[bytes]) -> SubmitResultsFuture:
        """Like `submit`, but the caller must call `flush` before it awaits anything."""
        waiter: SubmitResultsFuture = asyncio.get_running_loop().create_future()
        self._incoming_batch.add(self._chain.add_to_pool(raws), waiter)
        return waiter

    def stop(self) -> None:
        """Stop mining."""
        for task in self._tasks:
            task.cancel()

    def flush(self) -> None:
        """Close the current batch, and mine it if automine is on."""
        batch = self._incoming_batch
        self._incoming_batch = _SubmissionBatch()
        if not batch.waiters:
            return
        self._batches_being_mined.append(batch)
        try:
            if self._chain.automine and not self._try_mine_batch_synchronously(batch):
                task = asyncio.get_running_loop().create_task(self._mine_batch(batch))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            else:
                self._finish_batch(batch)
        except Exception as error:  # Pass the error to the batch's senders.
            self._finish_batch(batch, error)

    def _try_mine_batch_synchronously(self, batch: _SubmissionBatch) -> bool:
        """Mine the batch synchronously; return False if it needs the worker thread."""
        while self._can_mine_batch(batch):
            if not self._chain.try_mine_block_synchronously():
                return False
            if not self._chain.mined_blocks[-1].transaction_hashes:
                break
        return True

    async def _mine_batch(self, batch: _SubmissionBatch) -> None:
        try:
            while self._can_mine_batch(batch):
                await self._chain.seal_block()
                if not self._chain.mined_blocks[-1].transaction_hashes:
                    break
            self._finish_batch(batch)
        except Exception as error:  # Pass the error to the batch's senders.
            self._finish_batch(batch, error)

    def _can_mine_batch(self, batch: _SubmissionBatch) -> bool:
        # Mine only if one of this batch's transactions is still in the pool, and the
        # pool has an executable transaction. A nonce gap or a low fee can prevent that.
        pool = self._chain.pool
        is_pending = any(
            not isinstance(r, TxError) and r in pool for r in batch.results
        )
        return is_pending and self._chain.has_minable_transaction()

    def _on_transaction_refused(self, error: TxError) -> None:
        # Look for the rejected transaction in every batch of submitted transactions. A
        # block can contain transactions from several batches.
        for batch in self._batches_being_mined:
            batch.results = [error if r == error.hash else r for r in batch.results]

    def _finish_batch(
        self, batch: _SubmissionBatch, error: Exception | None = None
    ) -> None:
        self._batches_being_mined.remove(batch)
        batch.results = list(map(self._transaction_hash_or_error, batch.results))
        batch.resolve_waiters(error)

    def _transaction_hash_or_error(self, result: SubmitResult) -> SubmitResult:
        """Return the hash of a mined or pending transaction, and otherwise an error."""
        if isinstance(result, TxError) or result in self._chain.pool:
            return result
        if self._chain.mined_blocks.locate_transaction(result):
            return result
        return TxError(result, DropReason.NONCE_USED, TRANSACTION_DROPPED_MESSAGE)


class _SubmissionBatch:
    """A batch of submitted transactions: their results and the waiting callers."""

    def __init__(self) -> None:
        self.results: list[SubmitResult] = []
        self.waiters: list[tuple[SubmitResultsFuture, int]] = []
        """Each caller's future, with the index of its first result in `results`."""

    def add(self, answers: list[SubmitResult], waiter: SubmitResultsFuture) -> None:
        """Add a waiting caller."""
        self.waiters.append((waiter, len(self.results)))
        self.results += answers

    def resolve_waiters(self, error: Exception | None) -> None:
        """Resolve each caller's future with its results, or with `error`."""
        ends = [start for _, start in self.waiters[1:]] + [len(self.results)]
        for (waiter, start), end in zip(self.waiters, ends, strict=True):
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(self.results[start:end])
            else:
                waiter.set_exception(error)


class IntervalMiner:
    """Mines a block at a fixed interval; `set_interval(0)` disables it."""

    def __init__(self, chain: MiningChain) -> None:
        self._chain = chain
        self._task: asyncio.Task[None] | None = None
        self.interval_s = 0.0

    def set_interval(self, interval_s: float) -> None:
        """Set the seconds between blocks."""
        self.stop()
        self.interval_s = interval_s
        if interval_s > 0:
            self._task = asyncio.get_running_loop().create_task(self._run(interval_s))

    def stop(self) -> None:
        """Stop interval mining."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _run(self, interval_s: float) -> None:
        def advance_clock(_: int) -> None:
            self._chain.clock.advance_by_mining_interval(
                int(interval_s), self._chain.head.timestamp
            )

        while True:
            await asyncio.sleep(interval_s)
            try:
                await self._chain.mine(1, advance_clock)
            except RemoteChainError as error:
                # Keep going: the upstream node may recover.
                log.warning("no block was mined: %s", error)


async def _strip_blobs(raw: bytes) -> bytes | TxError:
    """Verify and remove a transaction's blobs, if it has any.

    Return an error if the blobs are invalid, or if the transaction carries the fake
    signature that is reserved for impersonated senders.
    """
    stripped_tx = (
        await asyncio.to_thread(verify_and_strip_sidecar, raw)
        if has_blobs(raw)
        else raw
    )
    if isinstance(stripped_tx, TxError) or not is_impersonated(stripped_tx):
        return stripped_tx
    kind = ErrorKind.BAD_SIGNATURE
    reason = "invalid sender: the signature is an impersonation mark"
    return TxError(keccak256(stripped_tx), kind, reason)


def _now_ms() -> int:
    """Return the event loop's time in milliseconds, which is the pool's clock."""
    return int(asyncio.get_running_loop().time() * 1000)
