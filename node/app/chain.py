"""Gives the JSON-RPC server access to a running node's blocks, state and transaction
pool.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from importlib.metadata import version
from threading import Lock
from typing import Any, TypeVar

from chandlery.common.install_info import is_python_optimized
from chandlery.node.app.monitors import DiskSpaceMonitor
from chandlery.node.app.pending import PendingBlockBuilder
from chandlery.node.app.status import Role, status_json
from chandlery.node.chain.block import Block, Header, HeaderRules
from chandlery.node.chain.changes import SettingsSchedule, read_settings_changes
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.chain.validators import validators_after_chain_restart
from chandlery.node.compiled.loading import is_running_compiled_modules
from chandlery.node.consensus.codec import encode_evidence
from chandlery.node.damage import DamageLog
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.driver.ports import BlockStore, Clock
from chandlery.node.execution.executor import (
    BlockEnv,
    Executor,
    StateTooOldToRebuild,
    StateView,
    TxError,
)
from chandlery.node.execution.select import native_cpu_seconds
from chandlery.node.gossip.records import RecordKind
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.chain import Chain, PendingBlock
from chandlery.node.rpc.criteria import LogCriteria
from chandlery.node.rpc.errors import LIMIT_EXCEEDED, RpcError, server_error
from chandlery.node.rpc.params import BlockId
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.checked_store import CheckedBlockStore
from chandlery.node.storage.log_index import LogIndex
from chandlery.node.storage.system import set_os_thread_name
from chandlery.node.transport.mesh import PeerDetails
from chandlery.node.txpool.pool import TxPool

MAX_RECENT_BLOCK_CACHE_BYTES = 64 << 20
MAX_OLD_BLOCK_CACHE_BYTES = 16 << 20
"""Size limit of the cache of old blocks that were read from disk. That cache is
separate from the cache of new blocks, so that scanning history does not evict the new
blocks.
"""
MAX_RECENT_BLOCKS = 1_024
BLOCK_OVERHEAD_BYTES = 2_400
"""Estimated memory use of a cached block with no transactions. Most of it is the Python
objects of the header's fields.
"""
TX_OR_RECEIPT_OVERHEAD_BYTES = 48
"""Memory overhead of each transaction or receipt, in addition to its bytes."""


class BlockCache:
    """A thread-safe cache of recently committed or read blocks, with their receipts.

    The cache is limited by total size, because blocks vary widely in size. It is also
    limited by count, so that it does not fill with empty blocks, which are cheap to
    read again.
    """

    def __init__(self, max_bytes: int = MAX_RECENT_BLOCK_CACHE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._total_size_bytes = 0
        self._lock = Lock()
        self._blocks: dict[int, tuple[BlockAndReceipts, int]] = {}

    def get(self, number: int) -> BlockAndReceipts | None:
        """Return a cached block with its receipts, or None."""
        entry = self._blocks.get(number)
        return entry[0] if entry else None

    def put(self, head: BlockAndReceipts) -> None:
        """Add a block to the cache. A block that alone exceeds the size limit is still
        cached, and evicts all others.
        """
        number = head.block.header.number
        size = _estimate_block_memory_bytes(head)
        with self._lock:
            if number in self._blocks:
                return
            # `head` may be a `FinalBlock`, which has additional fields. Leave those
            # fields out of the cache, because they can be read from the block store.
            self._blocks[number] = BlockAndReceipts(head.block, head.receipts), size
            self._total_size_bytes += size
            while len(self._blocks) > 1 and (
                self._total_size_bytes > self._max_bytes
                or len(self._blocks) > MAX_RECENT_BLOCKS
            ):
                _, evicted_size = self._blocks.pop(next(iter(self._blocks)))
                self._total_size_bytes -= evicted_size


def _estimate_block_memory_bytes(entry: BlockAndReceipts) -> int:
    """Estimate the memory that a block and its receipts take."""
    raw_txs = entry.block.transactions
    receipts = entry.receipts
    overhead = TX_OR_RECEIPT_OVERHEAD_BYTES * (len(raw_txs) + len(receipts))
    return (
        BLOCK_OVERHEAD_BYTES
        + overhead
        + sum(map(len, raw_txs))
        + sum(map(len, receipts))
    )


ResultT = TypeVar("ResultT")

log = logging.getLogger(__name__)

MAX_LISTED_PUBLIC_RPC_NODES = 256

RPC_READ_THREADS = 4
"""Number of threads for brief blocking JSON-RPC work, such as reading an old block."""
RPC_EXECUTION_THREADS = 4
"""Number of threads for calls, gas estimates and simulations, which can be slow."""
MAX_WAIT_OF_LIGHT_EXECUTION_S = 0.05
"""After waiting this long for an execution thread, light work runs on a second pool of
the same size. It never takes a read thread, because work may only seem light: a call
can do more when it gets more gas.
"""
HISTORY_SCAN_THREADS = 2
"""Number of threads for long-running JSON-RPC work: log searches, traces, and proofs of
old states.
"""
MAX_WAIT_FOR_SCAN_THREAD_S = 20.0
"""Maximum time for which a long-running request, such as a log search or trace, may
wait for a free thread. After that, the request is refused.
"""


class NodeChain(Chain):
    """The `Chain` interface that JSON-RPC uses, implemented for a running node."""

    holds_receipt_polls = True

    def __init__(
        self,
        genesis: Genesis,
        driver: Driver,
        local_node_address: Address,
        clock: Clock,
        disk: DiskSpaceMonitor | None = None,
        peer_details: Callable[[], Mapping[Address, PeerDetails]] = dict,
        log_index: LogIndex | None = None,
    ) -> None:
        super().__init__()
        self.client_version = (
            f"chandlery/v{version('chandlery')}/{driver.executor.name}"
        )
        self._genesis = genesis
        self._genesis_block = BlockAndReceipts(Block(genesis.header, ()), ())
        self._consensus_driver = driver
        self._local_node_address = local_node_address
        self._clock = clock
        self._disk_monitor = disk
        self._get_peer_details = peer_details
        self.get_tls_certificate_days_left: Callable[[], float | None] = lambda: None
        self.damage = DamageLog()
        self.not_signing_reason = ""
        """An explanation of why this validator is not signing, or "". A non-empty value
        overrides the consensus engine's explanation in the node's status.
        """
        self.public_port_error = ""
        """The reason why the configured public JSON-RPC port could not be opened, or ""
        if there is no such problem.
        """
        self._is_python_pgo_build = is_python_optimized()
        self._store: BlockStore = driver.store
        self._rpc_read_pool = ThreadPoolExecutor(
            RPC_READ_THREADS, "reader", set_os_thread_name, ("reader",)
        )
        self._execution_pool = ThreadPoolExecutor(
            RPC_EXECUTION_THREADS, "call", set_os_thread_name, ("call",)
        )
        self._light_execution_pool = ThreadPoolExecutor(
            RPC_EXECUTION_THREADS, "light-call", set_os_thread_name, ("light-call",)
        )
        self._history_scan_pool = ThreadPoolExecutor(
            HISTORY_SCAN_THREADS, "scan", set_os_thread_name, ("scan",)
        )
        self._log_index = log_index
        self._recent_block_cache = BlockCache()
        self._old_block_cache = BlockCache(MAX_OLD_BLOCK_CACHE_BYTES)
        driver.new_head_topic.subscribe(self._recent_block_cache.put)
        self.new_heads_topic = driver.new_head_topic
        self.admitted_txs_topic = driver.admitted_transactions_topic
        self.dropped_txs_topic = driver.dropped_transaction_topic
        self._pending_blocks = PendingBlockBuilder(
            self, lambda: driver.consensus_config.build_time_ms
        )

    def stop(self) -> None:
        """Cancel queued reads, and wait for the running ones."""
        for pool in (
            self._rpc_read_pool,
            self._execution_pool,
            self._light_execution_pool,
            self._history_scan_pool,
        ):
            pool.shutdown(wait=True, cancel_futures=True)

    @property
    def chain_id(self) -> int:
        return self._genesis.chain_id

    @property
    def executor(self) -> Executor:
        return self._consensus_driver.executor

    @property
    def pool(self) -> TxPool:
        return self._consensus_driver.pool

    @property
    def header_rules(self) -> HeaderRules:
        return self._consensus_driver.header_rules

    @property
    def forks(self) -> tuple[ForkActivation, ...]:
        """Return the hard forks that the validators have scheduled."""
        changes = read_settings_changes(self.view(self.head.digest))
        return SettingsSchedule(self._genesis.consensus, changes).hardfork_activations

    @property
    def head(self) -> Header:
        return self._consensus_driver.head.header

    def next_block_env(self) -> BlockEnv:
        """Return the execution environment of the next block (timestamp, base fee,
        coinbase and so on), as if this node were its proposer.
        """
        head = self.head
        timestamp = max(head.timestamp, self._clock.wall_s())
        return BlockEnv.for_next_block(
            head,
            self.header_rules,
            timestamp=timestamp,
            coinbase=self._local_node_address,
        )

    @property
    def oldest_block_number(self) -> int:
        return self._store.oldest if self._store.oldest > 1 else 0

    def block_and_receipts(self, number: int) -> BlockAndReceipts | None:
        if number > self.head.number:
            return None
        cached = self._cached_block(number)
        if cached is None:
            cached = self._read_block(number)
            if cached is not None:
                self._old_block_cache.put(cached)
        return cached

    def _read_block(self, number: int) -> BlockAndReceipts | None:
        if isinstance(self._store, CheckedBlockStore):
            return self._store.block_and_receipts(number)
        stored = self._store.block_at(number)
        receipts = self._store.receipts(number)
        if stored is None or receipts is None:
            return None
        return BlockAndReceipts(Block.decode(stored.block), receipts)

    def _cached_block(self, number: int) -> BlockAndReceipts | None:
        if number == 0:
            return self._genesis_block
        head = self._consensus_driver.head
        if number == head.header.number:
            return head
        if number < self._store.oldest:
            return None  # The caches may still hold blocks that have been pruned.
        return self._recent_block_cache.get(number) or self._old_block_cache.get(number)

    async def _load_block(self, number: int) -> BlockAndReceipts | None:
        """Return a block from the cache, or read it from disk on a thread."""
        return self._cached_block(number) or await self.run_blocking(
            lambda: self.block_and_receipts(number)
        )

    async def find_block(self, block_id: BlockId) -> BlockAndReceipts | None:
        number = self.resolve_height(block_id)
        if number is None:
            return await super().find_block(block_id)
        # Light clients need the few blocks that pruning keeps below
        # `oldest_block_number`.
        block = await self._load_block(number)
        if block is None:
            self.check_block_not_pruned(number)
        return block

    async def block_containing(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int] | None:
        location = self.locate_transaction(transaction_hash)
        if location is None:
            return None
        height, position = location
        block = await self._load_block(height)
        if block is None and self.locate_transaction(transaction_hash) is None:
            return None  # It was pruned meanwhile. Pruning deletes index entries first.
        raw_txs = block.block.transactions[position : position + 1] if block else ()
        if block and raw_txs and keccak256(raw_txs[0]) == transaction_hash:
            return block, position
        if isinstance(self._store, CheckedBlockStore):
            raise self._store.transaction_index_error()
        return None

    def _is_historical_block(self, block_id: BlockId) -> bool:
        return self.resolve_height(block_id) not in (None, self.head.number)

    async def state_at(self, block_id: BlockId) -> tuple[Header, StateView]:
        if self._is_historical_block(block_id):
            return await self.run_blocking(lambda: self.require_state(block_id))
        return await super().state_at(block_id)

    async def read_state(
        self, block_id: BlockId, work: Callable[[StateView], ResultT]
    ) -> ResultT:
        if self._is_historical_block(block_id):
            return await self.run_blocking(
                lambda: work(self.require_state(block_id)[1])
            )
        return await super().read_state(block_id, work)

    def require_state(self, block_id: BlockId) -> tuple[Header, StateView]:
        """Return a block's header and state, without loading its body."""
        number = self.resolve_height(block_id)
        header = None if number is None else self.stored_header(number)
        if header is None:
            return super().require_state(block_id)
        return header, self.state_after(header)

    def stored_header(self, number: int) -> Header | None:
        cached = self._cached_block(number)
        return cached.header if cached else self._store.header_at(number)

    def heights_with_logs(
        self, criteria: LogCriteria, first: int, last: int
    ) -> Iterator[int]:
        """Yield the heights in a range that may have a matching log, in order."""
        if self._log_index is None:
            return iter(range(first, last + 1))
        return self._log_index.candidate_heights(
            criteria.addresses, criteria.topics, first, last
        )

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        return 0 if digest == self._genesis.digest else self._store.height_of(digest)

    def locate_transaction(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        return self._store.transaction_location(transaction_hash)

    def commit_certificate_at(self, number: int) -> bytes | None:
        stored = self._store.block_at(number)
        return None if stored is None else stored.certificate

    def preimage_of_hash(self, digest: Hash32) -> bytes | None:
        store = self._store
        return store.preimage(digest) if isinstance(store, SqliteBlockStore) else None

    def run_blocking(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        return asyncio.get_running_loop().run_in_executor(
            self._rpc_read_pool, _run_translating_state_errors, work
        )

    async def run_execution(
        self, work: Callable[[], ResultT], if_light: Callable[[], ResultT | None]
    ) -> ResultT:
        def submit() -> Future[ResultT]:
            return self._execution_pool.submit(_run_translating_state_errors, work)

        queued = submit()
        response = asyncio.wrap_future(queued)
        try:
            await asyncio.wait([response], timeout=MAX_WAIT_OF_LIGHT_EXECUTION_S)
            if not queued.cancel():  # The work has started.
                return await response
        finally:
            response.cancel()
        result = await asyncio.get_running_loop().run_in_executor(
            self._light_execution_pool, _run_translating_state_errors, if_light
        )
        return await asyncio.wrap_future(submit()) if result is None else result

    def run_history_read(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        return self.run_blocking(work)

    def run_history_scan(self, work: Callable[[], ResultT]) -> Awaitable[ResultT]:
        deadline = time.monotonic() + MAX_WAIT_FOR_SCAN_THREAD_S

        def run() -> ResultT:
            if time.monotonic() > deadline:
                raise RpcError(LIMIT_EXCEEDED, "too many scans are queued; retry later")
            return _run_translating_state_errors(work)

        return asyncio.get_running_loop().run_in_executor(self._history_scan_pool, run)

    async def submit_transactions(
        self, raws: Sequence[bytes]
    ) -> list[Hash32 | TxError]:
        return await self._consensus_driver.submit_transactions(raws)

    def are_blocks_late(self) -> bool:
        return self.pool.are_blocks_late(self._clock.monotonic_ms())

    def is_backlogged(self) -> bool:
        return self.pool.is_backlogged(self._clock.monotonic_ms())

    async def pending_block(self) -> PendingBlock:
        return await self._pending_blocks.next_block()

    async def pending_block_for_sender(self, sender: Address) -> PendingBlock:
        return await self._pending_blocks.block_of_sender(sender)

    def status(self) -> dict[str, Any]:
        clock = self._clock
        status = status_json(
            self._consensus_driver.status(),
            self._genesis,
            self._local_node_address,
            clock.monotonic_ms(),
            clock.wall_s(),
            self._get_peer_details(),
        )
        disk = self._disk_monitor.status() if self._disk_monitor else None
        if self.not_signing_reason:
            status["consensus"] |= {
                "signing": self.not_signing_reason,
                "can_sign": False,
            }
        local_record = self._consensus_driver.address_book.get_record(
            self._local_node_address, RecordKind.PEER_ENDPOINTS
        )
        node_fields = {
            "endpoint": local_record.location if local_record else "",
            "certificate_days_left": self.get_tls_certificate_days_left(),
            "why_not_public": self.public_port_error,
            "compiled": is_running_compiled_modules(),
            "python_optimized": self._is_python_pgo_build,
        }
        return {
            **status,
            **node_fields,
            "executor_cpu_s": native_cpu_seconds(),
            "disk": disk,
            "damage": self.damage.status(),
        }

    def equivocation_evidence(self) -> list[dict[str, Any]]:
        return [
            {
                "validator": "0x" + evidence.first.author.hex(),
                "height": evidence.first.payload.height,
                "round": evidence.first.payload.round,
                "kind": evidence.first.payload.code.name.lower(),
                "raw": "0x" + encode_evidence(evidence).hex(),
            }
            for evidence in self._store.evidence()
        ]

    def public_nodes(self) -> list[dict[str, Any]]:
        validators = self._consensus_driver.head.validators
        records = self._consensus_driver.address_book.all_records(
            self._clock.wall_s() * 1000
        )
        return [
            {
                "address": f"0x{record.address.hex()}",
                "url": record.location,
                "at": record.at_ms,
                "signature": f"0x{record.signature.hex()}",
                "role": Role.VALIDATOR
                if record.address in validators
                else Role.FOLLOWER,
            }
            for record in records
            if record.kind is RecordKind.PUBLIC_RPC_URL and record.location
        ][:MAX_LISTED_PUBLIC_RPC_NODES]

    def validators(self, number: int) -> tuple[Address, ...]:
        if number > self.head.number:
            return ()
        header = self.stored_header(number)
        if header is None and isinstance(self._store, SqliteBlockStore):
            # The requested block was pruned, so use the nearest earlier block that is
            # still stored. Both blocks have the same validator set, because pruning
            # keeps every block that changes the set.
            header = self._store.newest_header_at_or_below(number)
        if header is None:
            return ()
        if successor_set := validators_after_chain_restart(
            self._genesis.chain_restarts, header.number, header.digest
        ):
            return successor_set.addresses
        if header.extra_data == self._genesis.validators.digest:
            return self._genesis.validators.addresses
        stored_set = self._store.validators_by_hash(Hash32(header.extra_data))
        if stored_set is not None:
            return stored_set.addresses
        return super().validators(number)


def _run_translating_state_errors[ResultT](work: Callable[[], ResultT]) -> ResultT:
    try:
        return work()
    except StateTooOldToRebuild as error:
        raise server_error(str(error.args[0])) from None
