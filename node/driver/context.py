"""The state that the components of the node's main loop share: external dependencies,
the chain head, the transaction pool, tasks and timers.
"""

import asyncio
import logging
import math
import threading
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, TypeVar

from chandlery.node.chain.binding import validate_body
from chandlery.node.chain.block import Block, HeaderRules
from chandlery.node.chain.branches import ForkRecord
from chandlery.node.chain.changes import (
    SettingsSchedule,
    read_settings_changes,
)
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.validators import SignatureVerifier, Signer, SigningDomain
from chandlery.node.consensus.events import MAX_RECENT_PROPOSERS, Event
from chandlery.node.consensus.messages import BlockReference
from chandlery.node.driver.heads import BlockAndReceipts, FinalBlock, PubSubTopic
from chandlery.node.driver.heavy import MAX_SLOWDOWN, HeavyTransactions
from chandlery.node.driver.metrics import DriverMetrics
from chandlery.node.driver.participation import ParticipationTracker
from chandlery.node.driver.ports import (
    AddressRecordStore,
    BlockStore,
    Clock,
    DiskFull,
    Network,
    NullAddressRecordStore,
    NullPoolJournal,
    PoolJournal,
    SafetyLog,
    WireMessage,
    WorkerThreads,
)
from chandlery.node.execution.executor import ExecutionResult, Executor
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.gossip.records import AddressBook
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import DroppedTransaction, DropReason


class DriverTasks:
    """The asyncio tasks and timers of the node's main loop. An exception in any task
    stops the node.
    """

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure = on_failure
        # Maps each task to a block height. The task is cancelled when the block at that
        # height becomes final. A height of -1 means never.
        self._tasks: dict[asyncio.Task[None], int] = {}
        self._timers: list[Timer] = []

    def spawn(
        self, work: Coroutine[Any, Any, None], height: int = -1, is_eager: bool = False
    ) -> asyncio.Task[None]:
        """Start a task. If `height` is given, the task is cancelled when the block at
        that height becomes final.

        An eager task runs within this call until it first has to wait. The steps of a
        block start like that, because each further iteration of the event loop would
        make the block wait for all requests that have arrived meanwhile.
        """
        task = asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=is_eager)
        self._tasks[task] = height
        task.add_done_callback(self._on_task_done)
        return task

    def cancel_through_height(self, height: int) -> None:
        """Cancel the tasks that were started for this block height or a lower one."""
        for task, task_height in list(self._tasks.items()):
            if 0 <= task_height <= height:
                task.cancel()

    def create_timer(self, clock: Clock, on_due: Callable[[], None]) -> Timer:
        """Create a timer that is disabled by `close`."""
        self._timers.append(Timer(clock, on_due))
        return self._timers[-1]

    async def close(self) -> None:
        """Disable all timers, cancel all tasks, and wait until the tasks have ended."""
        for timer in self._timers:
            timer.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)


class Timer:
    """A timer on the monotonic clock. Setting it again replaces the deadline.

    Most deadlines are postponed or cleared before they expire, several times per block.
    To make that cheap, the underlying asyncio timer is not rescheduled. When it fires,
    it checks whether the current deadline has really passed.
    """

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._clock = clock
        self._callback = callback
        self._handle: asyncio.TimerHandle | None = None
        self._fires_at_ms = 0
        """The time at which the event loop's timer fires, if one is scheduled."""
        self._deadline_ms: int | None = None
        self._is_closed = False

    def close(self) -> None:
        """Disable the timer permanently."""
        self._is_closed = True
        self._disarm()

    def set(self, deadline_ms: int | None) -> None:
        """Set the deadline; None disables the timer."""
        self._deadline_ms = deadline_ms
        if deadline_ms is None or self._is_closed:
            return
        if self._handle is None or deadline_ms < self._fires_at_ms:
            self._disarm()
            self._arm(deadline_ms)

    def _arm(self, deadline_ms: int) -> None:
        wait_ms = max(0, deadline_ms - self._clock.monotonic_ms())
        loop = asyncio.get_running_loop()
        self._handle = loop.call_later(wait_ms / 1000, self._fire)
        self._fires_at_ms = deadline_ms

    def _disarm(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        self._handle, deadline_ms = None, self._deadline_ms
        if deadline_ms is None:
            return
        # The asyncio timer fired before the deadline: either the deadline was
        # postponed, or asyncio's clock runs ahead of `_clock`.
        if self._clock.monotonic_ms() < deadline_ms:
            self._arm(deadline_ms)
            return
        self._deadline_ms = None
        self._callback()


ResultT = TypeVar("ResultT")


TRANSFER_GAS = 21_000
"""The gas of a plain transfer, which is the least that a transaction uses."""
SMALL_BLOCK_GAS_THRESHOLD = 500_000
"""A block that uses less gas than this always executes within a few milliseconds."""
GAS_PER_BUDGET_MS = 30_000
"""The time budget is at least a millisecond for this much of the block gas limit.

The native executor reports a timeout instead of starting a precompile that may cost
more per millisecond (`budget.rs`). With this minimum, no call can be given that much
gas, so a transaction is never called too slow without having used its budget.
"""
MAX_TXS_TO_CHECK_ON_EVENT_LOOP, MAX_BYTES_TO_CHECK_ON_EVENT_LOOP = 128, 128_000
"""A body up to this size is checked against its header on the event loop."""


class ExecutorLock:
    """A lock that lets one caller at a time change the block executor's state.

    There are two ways to use an instance `lock`:

        # Wait for the lock, and run a function on the executor's thread.
        result = await lock(function)

        # Take the lock only if it is free, and stay on the current thread.
        with lock.try_acquire() as is_free:
            if is_free:
                function()

    The second way avoids two thread switches, which cost more than executing a small
    block.
    """

    def __init__(self, workers: WorkerThreads) -> None:
        self._workers = workers
        self._lock = threading.Lock()

    async def __call__(
        self, work: Callable[[], ResultT], gas: float = math.inf
    ) -> ResultT:
        """Call `work` while holding the lock, normally on the executor's thread.

        If `gas` is below SMALL_BLOCK_GAS_THRESHOLD and the lock is free, `work` may run
        directly on the event loop instead.
        """
        if gas < SMALL_BLOCK_GAS_THRESHOLD and self._workers.runs_small_work_inline:
            with self.try_acquire() as is_free:
                if is_free:
                    return work()

        def run_locked() -> ResultT:
            with self._lock:
                return work()

        return await self._workers.run_on_executor_thread(run_locked)

    @contextmanager
    def try_acquire(self) -> Iterator[bool]:
        """Try to take the lock without waiting, and yield whether that succeeded."""
        is_free = self._lock.acquire(blocking=False)
        try:
            yield is_free
        finally:
            if is_free:
                self._lock.release()


MAX_PENDING_REQUESTS = 256
MAX_PENDING_REQUESTS_PER_PEER = 8
"""Beyond this number, a peer's oldest request is given up. A silent peer therefore
cannot use up MAX_PENDING_REQUESTS.
"""


class PeerResponse(Protocol):
    """A response, which carries the id of its request."""

    @property
    def request_id(self) -> int: ...


ResponseT = TypeVar("ResponseT", bound=PeerResponse)


class PendingRequests[ResponseT: PeerResponse]:
    """Up to MAX_PENDING_REQUESTS open requests to peers, matched with responses by peer
    and id.

    Unexpected responses are ignored. A request returns None if it times out or its peer
    disconnects, and the caller then tries another peer.
    """

    def __init__(self, network: Network, timeout_ms: int, first_id: int = 1) -> None:
        self._network = network
        self._timeout_s = timeout_ms / 1000
        self._next_id = first_id
        self._response_futures: dict[
            tuple[Address, int], asyncio.Future[ResponseT | None]
        ] = {}

    async def request(
        self,
        peer: Address,
        question_of: Callable[[int], WireMessage],
        timeout_ms: int | None = None,
    ) -> ResponseT | None:
        """Send a request to `peer` and return its response, or None if there is none.

        `question_of` builds the request message from a new request id.
        """
        peer_futures = [
            f
            for (p, _), f in self._response_futures.items()
            if p == peer and not f.done()
        ]
        if len(peer_futures) >= MAX_PENDING_REQUESTS_PER_PEER:
            _abandon_request(peer_futures[0])
        if len(self._response_futures) >= MAX_PENDING_REQUESTS:
            return None
        request_id = self._next_id
        self._next_id += 1
        loop = asyncio.get_running_loop()
        future: asyncio.Future[ResponseT | None] = loop.create_future()
        timeout_s = self._timeout_s if timeout_ms is None else timeout_ms / 1000
        timer = loop.call_later(timeout_s, _abandon_request, future)
        self._response_futures[peer, request_id] = future
        try:
            self._network.send(peer, question_of(request_id))
            return await future
        finally:
            timer.cancel()
            del self._response_futures[peer, request_id]

    def on_response(self, peer: Address, answer: ResponseT) -> None:
        """Deliver a response to the request that waits for it."""
        future = self._response_futures.get((peer, answer.request_id))
        if future is not None and not future.done():
            future.set_result(answer)

    def on_disconnected(self, peer: Address) -> None:
        """Fail the peer's pending requests."""
        for (asked_peer, _), future in list(self._response_futures.items()):
            if asked_peer == peer:
                _abandon_request(future)


def _abandon_request[ResponseT](future: asyncio.Future[ResponseT | None]) -> None:
    if not future.done():
        future.set_result(None)


MAX_CACHED_BODIES = 12
"""Maximum number of executed blocks that are kept in memory until one becomes final.

The block executor can hold MAX_UNCOMMITTED_BLOCKS such blocks. This limit is lower, to
leave room for blocks that are downloaded by block sync.
"""


@dataclass(frozen=True, slots=True)
class ExecutedBlock:
    """A block and the result of executing it."""

    reference: BlockReference
    encoded_block: bytes
    raw_transactions: tuple[bytes, ...]
    execution_result: ExecutionResult

    @property
    def height(self) -> int:
        """Return the block's number."""
        return self.reference.header.number


def block_reference(block: Block) -> BlockReference:
    """Return a block's header together with the hashes of its transactions."""
    return BlockReference(block.header, tuple(block.transaction_hashes()))


class BodyCache:
    """A cache of the executed blocks of the current height, keyed by block hash.

    Every consensus round may add a block, so the oldest block is evicted at the limit.
    Eviction is safe: a block that this node has prepared is also on disk and can be
    executed again.
    """

    def __init__(self) -> None:
        self._bodies: dict[Hash32, ExecutedBlock] = {}

    def get(self, digest: Hash32) -> ExecutedBlock | None:
        """Return an executed block, or None."""
        return self._bodies.get(digest)

    def mark_recently_used(self, digest: Hash32) -> None:
        """Make a cached block the last one to be evicted."""
        if digest in self._bodies:
            self._bodies[digest] = self._bodies.pop(digest)

    def add(self, body: ExecutedBlock) -> list[Hash32]:
        """Add a block, and return the digests of the blocks that it evicted."""
        self._bodies[body.reference.digest] = body
        evicted = list(self._bodies)[:-MAX_CACHED_BODIES]
        for digest in evicted:
            del self._bodies[digest]
        return evicted

    def find_transactions(self, wanted: dict[Hash32, None]) -> dict[Hash32, bytes]:
        """Search the cached blocks for the transaction hashes in `wanted`. Return a
        mapping from hash to raw transaction for those that are found.
        """
        txs_by_hash = {}
        for body in self._bodies.values():
            hashes = body.reference.transaction_hashes
            for transaction_hash, raw in zip(
                hashes, body.raw_transactions, strict=True
            ):
                if transaction_hash in wanted:
                    txs_by_hash[transaction_hash] = raw
        return txs_by_hash

    def evict_through_height(self, height: int) -> None:
        """Remove all blocks up to this height."""
        self._bodies = {d: b for d, b in self._bodies.items() if b.height > height}


log = logging.getLogger(__name__)


def _no_endpoint_to_advertise(_: str) -> str:
    """Return an empty endpoint. This is the default for a node that accepts no incoming
    connections.
    """
    return ""


@dataclass(frozen=True, slots=True)
class DriverSettings:
    """The timeouts and addresses of one node, which may differ between nodes."""

    request_timeout_ms: int = 400
    """Timeout of a request to a peer, after which another peer is asked."""
    disconnect_grace_period_ms: int = 250
    """Grace period after losing the connection to a validator. When it ends, this node
    asks the other validators to relay the disconnected validator's messages.
    """
    sync_start_delay_ms: int = 300
    """Delay between learning that a peer has newer blocks and requesting those blocks.
    """
    sync_timeout_ms: int = 3_000
    """Timeout of a request for blocks."""
    status_interval_ms: int = 2_000
    """Maximum interval between the status messages that report this node's chain head
    to its peers. A status message is also sent after a block is committed.
    """
    signature_check_interval_ms: int = 5_000
    """Interval between checks that no other host signs with this node's key. Each check
    asks the peers for the latest messages signed with that key.
    """
    disk_full_retry_interval_ms: int = 1_000
    """Interval between attempts to write to a full disk."""
    advertised_endpoint: str = ""
    """The HOST:PORT at which other nodes can dial this node, or ""."""
    endpoint_for_observed_ip: Callable[[str], str] = _no_endpoint_to_advertise
    """A function that is used when `advertised_endpoint` is empty. It takes this node's
    IP address as peers see it, and returns the HOST:PORT to announce, or "" to announce
    none.
    """
    public_url: str = ""
    """The URL of this node's public JSON-RPC port. If set, it is announced to peers."""
    time_budget_ms: int = 0
    """Raises the CPU time budget of a transaction above the chain's default."""


def _noop(*_: object) -> None:
    """Do nothing. This is the default for optional callbacks."""


def _default_queued_transaction_count() -> int:
    return 0


@dataclass(frozen=True, slots=True)
class DriverPorts:
    """The external dependencies of the node's main loop.

    `signer` is the node's key; a node whose address is not a validator's does not vote.
    If `on_event_log_entry` is set, it is called with a JSON-serializable dict for each
    input and output of the consensus engine, in order, for the event log.
    """

    clock: Clock
    workers: WorkerThreads
    store: BlockStore
    safety_log: SafetyLog
    executor: Executor
    network: Network
    signer: Signer
    signature_verifier: SignatureVerifier
    on_event_log_entry: Callable[[dict[str, object]], None] | None = None
    pool_journal: PoolJournal = field(default_factory=NullPoolJournal)
    address_book: AddressBook = field(default_factory=AddressBook)
    """The addresses of other nodes, which the transport reads to dial them."""
    address_record_store: AddressRecordStore = field(
        default_factory=NullAddressRecordStore
    )
    on_consensus_settings_changed: Callable[[ConsensusConfig], None] = _noop
    """Called with the new consensus settings when a change that the validators voted
    for takes effect.
    """
    on_rejected_transactions: Callable[[Address, int], None] = _noop
    """Called after transactions from a peer were refused. The arguments are the peer's
    address and the number of refused transactions.
    """
    fork_record: ForkRecord = field(default_factory=ForkRecord)
    """While this has an open fork, the node neither signs nor accepts blocks."""
    is_copy: bool = False
    """Whether the node's files are a copy, whose safety log may lack later votes."""


@dataclass(slots=True)
class DriverContext:
    """The state that the components of the node's main loop share. It may be used only
    on the event loop's thread.
    """

    genesis: Genesis
    ports: DriverPorts
    settings: DriverSettings
    pool: TxPool
    tasks: DriverTasks
    head: FinalBlock
    """The newest final block."""
    post_event: Callable[[Event], None] = _noop
    """Sends an event to the consensus engine. The default does nothing, and is replaced
    once the engine has been created.
    """
    body_cache: BodyCache = field(default_factory=BodyCache)
    recent_coinbases: deque[Address] = field(
        default_factory=lambda: deque(maxlen=MAX_RECENT_PROPOSERS)
    )
    new_head_topic: PubSubTopic[BlockAndReceipts] = field(default_factory=PubSubTopic)
    """Publishes every block that becomes final."""
    admitted_transactions_topic: PubSubTopic[tuple[Hash32, ...]] = field(
        default_factory=PubSubTopic
    )
    """Publishes the hashes of transactions that enter the pool."""
    dropped_transaction_topic: PubSubTopic[DroppedTransaction] = field(
        default_factory=PubSubTopic
    )
    """Publishes transactions that leave the pool without being included."""
    dropped_transaction_counts: Counter[DropReason] = field(default_factory=Counter)
    metrics: DriverMetrics = field(default_factory=DriverMetrics)
    postponed_transactions: dict[Hash32, int] = field(default_factory=dict)
    """The time before which this node does not propose a transaction again, after it
    has failed alone (see `disputes`). Such a transaction does not start a block.
    """
    head_updated_at_ms: int = 0
    has_committed_since_start: bool = False
    """Whether a block became final since this node started."""
    is_disk_full: bool = False
    queued_transaction_count: Callable[[], int] = _default_queued_transaction_count
    """Returns the number of transactions that have arrived but are not in the pool yet.
    The default is replaced once the `IncomingTransactionQueue` has been created.
    """
    unlogged_signature_seen_at_ms: int | None = None
    """The last time that this node saw a signature by its own key that is not in its
    log of signed messages. Such a signature means that another host uses the key, or
    that the log is outdated.
    """
    heavy_transactions: HeavyTransactions = field(init=False)
    executor_lock: ExecutorLock = field(init=False)
    participation_tracker: ParticipationTracker = field(init=False)
    signing_domain: SigningDomain = field(init=False)
    """The chain id and genesis hash to which signatures are bound."""
    settings_schedule: SettingsSchedule = field(init=False)
    """The changes to the consensus settings that the validators have voted for, as
    recorded in the state of the newest block.
    """
    consensus_config: ConsensusConfig = field(init=False)
    """The consensus settings that apply to the next block."""
    header_rules: HeaderRules = field(init=False)
    """The rules for validating the next block's header."""

    def __post_init__(self) -> None:
        self.heavy_transactions = HeavyTransactions(self.pool)
        self.executor_lock = ExecutorLock(self.ports.workers)
        self.participation_tracker = ParticipationTracker(self.ports.clock.monotonic_ms)
        self.signing_domain = SigningDomain(self.genesis.chain_id, self.genesis.digest)
        self.settings_schedule = SettingsSchedule(self.genesis.consensus)
        self.consensus_config = self.genesis.consensus
        self.header_rules = self.consensus_config.header_rules

    def create_timer(self, on_due: Callable[[], None]) -> Timer:
        """Create a timer that is disabled when the driver stops."""
        return self.tasks.create_timer(self.ports.clock, on_due)

    def read_settings_schedule(self) -> None:
        """Read the scheduled changes to the consensus settings from the state of the
        newest block.
        """
        view = self.ports.executor.view(self.head.header.digest)
        self.settings_schedule = SettingsSchedule(
            self.genesis.consensus, read_settings_changes(view)
        )

    def apply_scheduled_settings(self) -> None:
        """Switch to the consensus settings that are scheduled for the next block.

        Raises ReleaseTooOld if this release cannot run with those settings.
        """
        consensus = self.settings_schedule.settings_at(self.head_height + 1)
        if consensus == self.consensus_config:
            return
        log.info("settings from block %d on: %s", self.head_height + 1, consensus)
        self.consensus_config, self.header_rules = consensus, consensus.header_rules
        self.ports.on_consensus_settings_changed(consensus)
        max_tx_gas = min(
            consensus.gas_limit, consensus.initial_evm_rules.max_transaction_gas
        )
        self.record_dropped_transactions(self.pool.set_max_transaction_gas(max_tx_gas))

    @property
    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        return self.ports.clock.monotonic_ms()

    @property
    def head_height(self) -> int:
        """Return the height of the head."""
        return self.head.header.number

    @property
    def head_age_ms(self) -> int:
        """Return the milliseconds since this node committed its newest block, or since
        the node started if that is more recent.

        On a chain with no blocks yet, time before the genesis time is not counted.
        """
        age_ms = self.now_ms - self.head_updated_at_ms
        if self.head_height:
            return age_ms
        chain_age_s = self.ports.clock.wall_s() - self.genesis.timestamp
        return max(0, min(age_ms, chain_age_s * 1000))

    @property
    def time_until_genesis_s(self) -> int:
        """Return the seconds until the genesis time, or 0 once it has passed."""
        if self.head_height:
            return 0
        return max(0, self.genesis.timestamp - self.ports.clock.wall_s())

    @property
    def is_validator(self) -> bool:
        """Return whether this node is a validator of the next height."""
        return self.ports.signer.address in self.head.validators

    @property
    def next_base_fee(self) -> int:
        """Return the base fee of the block after the head."""
        return self.header_rules.base_fee_after(self.head.header)

    @property
    def time_budget_ms(self) -> int:
        """Return the most CPU time that one transaction may use."""
        consensus = self.consensus_config
        return max(
            consensus.round_timeout_ms * consensus.round_timeout_cap_factor,
            math.ceil(consensus.gas_limit / GAS_PER_BUDGET_MS),
            self.settings.time_budget_ms,
        )

    def lone_heavy_transaction(self, hashes: Sequence[Hash32]) -> Hash32 | None:
        """Return a block's only transaction if it is heavy, or else None. Such a block
        gets the whole time budget.
        """
        if len(hashes) == 1 and hashes[0] in self.heavy_transactions:
            return hashes[0]
        return None

    @contextmanager
    def timing_heavy_transaction(self, tx_hash: Hash32) -> Iterator[None]:
        """Measure an execution of a heavy transaction, and keep the round open."""
        started_ms = self.now_ms
        self.heavy_transactions.set_duration(
            tx_hash, MAX_SLOWDOWN * self.time_budget_ms
        )
        try:
            yield
        finally:
            duration_ms = min(
                self.now_ms - started_ms, MAX_SLOWDOWN * self.time_budget_ms
            )
            self.heavy_transactions.set_duration(tx_hash, duration_ms)

    def sum_transaction_gas_limits(self, transactions: Sequence[Hash32]) -> float:
        """Return the sum of the gas limits of the transactions with these hashes.

        Callers use the sum to recognize small blocks. Return infinity if a transaction
        is not in the pool. Also return infinity if the transaction count alone implies
        at least SMALL_BLOCK_GAS_THRESHOLD.
        """
        if len(transactions) * TRANSFER_GAS >= SMALL_BLOCK_GAS_THRESHOLD:
            return math.inf
        entries = map(self.pool.get_entry, transactions)
        return sum(entry.info.gas_limit if entry else math.inf for entry in entries)

    async def validate_body(self, block: Block, encoded: bytes | None = None) -> None:
        """Raise BodyMismatch unless a peer's block has the body of its header. A large
        block is checked on the executor's thread.
        """
        work = partial(validate_body, block, encoded, root_of=ordered_trie_root)
        raw_txs = block.transactions
        if (
            len(raw_txs) <= MAX_TXS_TO_CHECK_ON_EVENT_LOOP
            and sum(map(len, raw_txs)) <= MAX_BYTES_TO_CHECK_ON_EVENT_LOOP
        ):
            work()
        else:
            await self.ports.workers.run_on_executor_thread(work)

    @property
    def has_executable_transaction(self) -> bool:
        """Return whether the pool has a transaction that should start a block."""
        return self.pool.has_executable_transaction(
            self.next_base_fee, self.postponed_transactions
        )

    def record_dropped_transactions(
        self, dropped: Sequence[DroppedTransaction]
    ) -> None:
        """Count, log and publish the transactions that the pool has dropped, and remove
        them from the on-disk journal of pending transactions.
        """
        self.ports.pool_journal.remove([item.hash for item in dropped])
        for item in dropped:
            self.dropped_transaction_counts[item.reason] += 1
            level = logging.DEBUG
            if item.reason is DropReason.QUARANTINED:
                level = logging.WARNING
            digest = item.hash.hex()
            reason = item.reason
            detail = item.detail
            log.log(level, "0x%s left the pool: %s; %s", digest, reason, detail)
            self.dropped_transaction_topic.publish_soon(item)

    async def write_durably(self, work: Callable[[], None]) -> None:
        """Run `work`, a durable write, on the disk thread. If the disk is full, wait
        and retry.

        Any other storage error raises StorageFailed, and the write must not be retried.
        """
        loop = asyncio.get_running_loop()
        while True:
            start_s = loop.time()
            try:
                await self.ports.workers.run_on_disk_thread(work)
            except DiskFull as error:
                if not self.is_disk_full:
                    log.error(
                        "%s: this node signs nothing until disk space is freed", error
                    )
                self.is_disk_full = True
                await asyncio.sleep(self.settings.disk_full_retry_interval_ms / 1000)
            else:
                self.metrics.disk_write_duration_s.observe(loop.time() - start_s)
                self.is_disk_full = False
                return
