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
from typing import Any, Generic, Protocol, TypeVar

from chandlery.node.chain.binding import validate_body
from chandlery.node.chain.block import Block, HeaderRules
from chandlery.node.chain.changes import ReleaseTooOld, Schedule, read_changes
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.validators import Signer, SigningDomain, Verifier
from chandlery.node.consensus.events import RECENT_COINBASES, Event
from chandlery.node.consensus.messages import BlockReference
from chandlery.node.driver.heads import BlockAndReceipts, FinalBlock, Topic
from chandlery.node.driver.measures import Measures
from chandlery.node.driver.participation import Participation
from chandlery.node.driver.ports import (
    BlockStore,
    Clock,
    DiskFull,
    Lanes,
    Network,
    NoJournal,
    NoRecordKeeper,
    PoolJournal,
    RecordKeeper,
    SafetyLog,
    WireMessage,
)
from chandlery.node.execution.executor import Executed, Executor
from chandlery.node.execution.select import list_root
from chandlery.node.gossip.records import AddressBook
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import Dropped, DropReason


class DriverTasks:
    """The asyncio tasks and timers of the node's main loop. An exception in any task
    stops the node.
    """

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure = on_failure
        # Maps each task to a block height. The task is cancelled when the block at that
        # height becomes final. A height of -1 means never.
        self._tasks: dict[asyncio.Task[None], int] = {}
        self._alarms: list[Alarm] = []

    def spawn(
        self, work: Coroutine[Any, Any, None], height: int = -1
    ) -> "asyncio.Task[None]":
        """Start a task. If `height` is given, the task is cancelled when the block at
        that height becomes final.
        """
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = height
        task.add_done_callback(self._done)
        return task

    def cancel_through(self, height: int) -> None:
        """Cancel the tasks that were started for this block height or a lower one."""
        for task, bound in list(self._tasks.items()):
            if 0 <= bound <= height:
                task.cancel()

    def alarm(self, clock: Clock, on_due: Callable[[], None]) -> "Alarm":
        """Create a timer that is disabled by `close`."""
        self._alarms.append(Alarm(clock, on_due))
        return self._alarms[-1]

    async def close(self) -> None:
        """Disable all timers, cancel all tasks, and wait until the tasks have ended."""
        for alarm in self._alarms:
            alarm.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)


class Alarm:
    """A timer on the monotonic clock. Setting it again replaces the deadline.

    Most deadlines are postponed or cleared before they expire, several times per block.
    To make that cheap, the underlying asyncio timer is not rescheduled. When it fires,
    it checks whether the current deadline has really passed.
    """

    def __init__(self, clock: Clock, on_due: Callable[[], None]) -> None:
        self._clock = clock
        self._on_due = on_due
        self._handle: asyncio.TimerHandle | None = None
        self._armed_ms = 0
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
        if self._handle is None or deadline_ms < self._armed_ms:
            self._disarm()
            self._arm(deadline_ms)

    def _arm(self, deadline_ms: int) -> None:
        wait_ms = max(0, deadline_ms - self._clock.monotonic_ms())
        loop = asyncio.get_running_loop()
        self._handle = loop.call_later(wait_ms / 1000, self._ring)
        self._armed_ms = deadline_ms

    def _disarm(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _ring(self) -> None:
        self._handle, deadline_ms = None, self._deadline_ms
        if deadline_ms is None:
            return
        # The asyncio timer fired before the deadline: either the deadline was
        # postponed, or asyncio's clock runs ahead of `_clock`.
        if self._clock.monotonic_ms() < deadline_ms:
            self._arm(deadline_ms)
            return
        self._deadline_ms = None
        self._on_due()


T = TypeVar("T")


TRANSFER_GAS = 21_000
"""The gas of a plain transfer, which is the least that a transaction uses."""
SMALL_GAS = 500_000
"""A block that uses less gas than this always executes within a few milliseconds."""
INLINE_BODY_ITEMS, INLINE_BODY_BYTES = 128, 128_000
"""A body up to this size is checked against its header on the event loop."""


class ExecutorLane:
    """A lock that lets one caller at a time change the block executor's state.

    There are two ways to use an instance `lock`:

        # Wait for the lock, and run a function on the executor's thread.
        result = await lock(function)

        # Take the lock only if it is free, and stay on the current thread.
        with lock.taken() as is_free:
            if is_free:
                function()

    The second way avoids two thread switches, which cost more than executing a small
    block.
    """

    def __init__(self, lanes: Lanes) -> None:
        self._lanes = lanes
        self._lock = threading.Lock()

    async def __call__(self, work: Callable[[], T], gas: float = math.inf) -> T:
        """Call `work` while holding the lock, normally on the executor's thread.

        If `gas` is below SMALL_GAS and the lock is free, `work` may run directly on the
        event loop instead.
        """
        if gas < SMALL_GAS and self._lanes.small_at_once:
            with self.taken() as is_free:
                if is_free:
                    return work()

        def alone() -> T:
            with self._lock:
                return work()

        return await self._lanes.executor(alone)

    @contextmanager
    def taken(self) -> Iterator[bool]:
        """Try to take the lock without waiting, and yield whether that succeeded."""
        is_free = self._lock.acquire(blocking=False)
        try:
            yield is_free
        finally:
            if is_free:
                self._lock.release()


MAX_OPEN = 256
MAX_OPEN_PER_PEER = 8
"""Beyond this number, a peer's oldest request is given up. A silent peer therefore
cannot use up MAX_OPEN.
"""


class Answer(Protocol):
    """A response, which carries the id of its request."""

    @property
    def request_id(self) -> int: ...


A = TypeVar("A", bound=Answer)


class Requests(Generic[A]):
    """Up to MAX_OPEN open requests to peers, matched with responses by peer and id.

    Unexpected responses are ignored. A request returns None if it times out or its peer
    disconnects, and the caller then tries another peer.
    """

    def __init__(self, network: Network, timeout_ms: int) -> None:
        self._network = network
        self._timeout_s = timeout_ms / 1000
        self._next_id = 1
        self._open: dict[tuple[Address, int], asyncio.Future[A | None]] = {}

    async def ask(
        self,
        peer: Address,
        question_of: Callable[[int], WireMessage],
        timeout_ms: int | None = None,
    ) -> A | None:
        """Send a request to `peer` and return its response, or None if there is none.

        `question_of` builds the request message from a new request id.
        """
        earlier = [f for (p, _), f in self._open.items() if p == peer and not f.done()]
        if len(earlier) >= MAX_OPEN_PER_PEER:
            _give_up(earlier[0])
        if len(self._open) >= MAX_OPEN:
            return None
        number = self._next_id
        self._next_id += 1
        loop = asyncio.get_running_loop()
        future: asyncio.Future[A | None] = loop.create_future()
        timeout_s = self._timeout_s if timeout_ms is None else timeout_ms / 1000
        timer = loop.call_later(timeout_s, _give_up, future)
        self._open[peer, number] = future
        try:
            self._network.send(peer, question_of(number))
            return await future
        finally:
            timer.cancel()
            del self._open[peer, number]

    def on_answer(self, peer: Address, answer: A) -> None:
        """Deliver a response to the request that waits for it."""
        future = self._open.get((peer, answer.request_id))
        if future is not None and not future.done():
            future.set_result(answer)

    def on_disconnected(self, peer: Address) -> None:
        """Fail the peer's pending requests."""
        for (asked, _), future in list(self._open.items()):
            if asked == peer:
                _give_up(future)


def _give_up(future: "asyncio.Future[A | None]") -> None:
    if not future.done():
        future.set_result(None)


MAX_BODIES = 12
"""Maximum number of executed blocks that are kept in memory until one becomes final.

The block executor can hold MAX_PENDING_BLOCKS such blocks. This limit is lower, to
leave room for blocks that are downloaded by block sync.
"""


@dataclass(frozen=True, slots=True)
class Body:
    """A block and the result of executing it."""

    reference: BlockReference
    block: bytes
    raws: tuple[bytes, ...]
    executed: Executed

    @property
    def height(self) -> int:
        """Return the block's number."""
        return self.reference.header.number


def reference_of(block: Block) -> BlockReference:
    """Return a block's header together with the hashes of its transactions."""
    return BlockReference(block.header, tuple(block.transaction_hashes()))


class Bodies:
    """A cache of the executed blocks of the current height, keyed by block hash.

    Every consensus round may add a block, so the oldest block is evicted at the limit.
    Eviction is safe: a block that this node has prepared is also on disk and can be
    executed again.
    """

    def __init__(self) -> None:
        self._bodies: dict[Hash32, Body] = {}

    def get(self, digest: Hash32) -> Body | None:
        """Return an executed block, or None."""
        return self._bodies.get(digest)

    def renew(self, digest: Hash32) -> None:
        """Make a cached block the last one to be evicted."""
        if digest in self._bodies:
            self._bodies[digest] = self._bodies.pop(digest)

    def add(self, body: Body) -> list[Hash32]:
        """Add a block, and return the digests of the blocks that it evicted."""
        self._bodies[body.reference.digest] = body
        gone = list(self._bodies)[:-MAX_BODIES]
        for digest in gone:
            del self._bodies[digest]
        return gone

    def find(self, wanted: dict[Hash32, None]) -> dict[Hash32, bytes]:
        """Search the cached blocks for the transaction hashes in `wanted`. Return a
        mapping from hash to raw transaction for those that are found.
        """
        found = {}
        for body in self._bodies.values():
            hashes = body.reference.transaction_hashes
            for transaction_hash, raw in zip(hashes, body.raws, strict=True):
                if transaction_hash in wanted:
                    found[transaction_hash] = raw
        return found

    def forget_through(self, height: int) -> None:
        """Remove all blocks up to this height."""
        self._bodies = {d: b for d, b in self._bodies.items() if b.height > height}


log = logging.getLogger(__name__)


def _nowhere(_: str) -> str:
    """Return an empty endpoint. This is the default for a node that accepts no incoming
    connections.
    """
    return ""


@dataclass(frozen=True, slots=True)
class DriverSettings:
    """The timeouts and addresses of one node, which may differ between nodes."""

    request_timeout_ms: int = 400
    """Timeout of a request to a peer, after which another peer is asked."""
    link_grace_ms: int = 250
    """Grace period after losing the connection to a validator. When it ends, this node
    asks the other validators to relay the disconnected validator's messages.
    """
    sync_grace_ms: int = 300
    """Delay between learning that a peer has newer blocks and requesting those blocks.
    """
    sync_timeout_ms: int = 3_000
    """Timeout of a request for blocks."""
    status_interval_ms: int = 2_000
    """Maximum interval between the status messages that report this node's chain head
    to its peers. A status message is also sent after a block is committed.
    """
    signature_check_ms: int = 5_000
    """Interval between checks that no other host signs with this node's key. Each check
    asks the peers for the latest messages signed with that key.
    """
    disk_retry_ms: int = 1_000
    """Interval between attempts to write to a full disk."""
    endpoint: str = ""
    """The HOST:PORT at which other nodes can dial this node, or ""."""
    endpoint_at: Callable[[str], str] = _nowhere
    """A function that is used when `endpoint` is empty. It takes this node's IP address
    as peers see it, and returns the HOST:PORT to announce, or "" to announce none.
    """
    public_url: str = ""
    """The URL of this node's public JSON-RPC port. If set, it is announced to peers."""
    standby_ms: int = 0
    """A retired setting, which is accepted and ignored."""


def _unheard(*_: object) -> None:
    """Do nothing. This is the default for optional callbacks."""


def _none_wait() -> int:
    return 0


@dataclass(frozen=True, slots=True)
class DriverPorts:
    """The external dependencies of the node's main loop.

    `signer` is the node's key; a node whose address is not a validator's does not vote.
    If `on_event` is set, it is called with a JSON-serializable dict for each input and
    output of the consensus engine, in order, for the event log.
    """

    clock: Clock
    lanes: Lanes
    store: BlockStore
    safety: SafetyLog
    executor: Executor
    network: Network
    signer: Signer
    verifier: Verifier
    on_event: Callable[[dict[str, object]], None] | None = None
    journal: PoolJournal = field(default_factory=NoJournal)
    book: AddressBook = field(default_factory=AddressBook)
    """The addresses of other nodes, which the transport reads to dial them."""
    records: RecordKeeper = field(default_factory=NoRecordKeeper)
    on_settings: Callable[[ConsensusConfig], None] = _unheard
    """Called with the new consensus settings when a change that the validators voted
    for takes effect.
    """
    on_wasted: Callable[[Address, int], None] = _unheard
    """Called after transactions from a peer were refused. The arguments are the peer's
    address and the number of refused transactions.
    """


@dataclass(slots=True)
class Context:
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
    post: Callable[[Event], None] = _unheard
    """Sends an event to the consensus engine. The default does nothing, and is replaced
    once the engine has been created.
    """
    bodies: Bodies = field(default_factory=Bodies)
    recent_coinbases: deque[Address] = field(
        default_factory=lambda: deque(maxlen=RECENT_COINBASES)
    )
    heads: Topic[BlockAndReceipts] = field(default_factory=Topic)
    """Publishes every block that becomes final."""
    admitted: Topic[tuple[Hash32, ...]] = field(default_factory=Topic)
    """Publishes the hashes of transactions that enter the pool."""
    dropped: Topic[Dropped] = field(default_factory=Topic)
    """Publishes transactions that leave the pool without being included."""
    dropped_counts: Counter[DropReason] = field(default_factory=Counter)
    measures: Measures = field(default_factory=Measures)
    head_since_ms: int = 0
    has_new_block: bool = False
    """Whether a block became final since this node started."""
    disk_full: bool = False
    unadmitted: Callable[[], int] = _none_wait
    """Returns the number of transactions that have arrived but are not in the pool yet.
    The default is replaced once the `TransactionIntake` queue has been created.
    """
    foreign_signature_ms: int | None = None
    """The last time that this node saw a signature by its own key that is not in its
    log of signed messages. Such a signature means that another host uses the key, or
    that the log is outdated.
    """
    executor_lane: ExecutorLane = field(init=False)
    participation: Participation = field(init=False)
    domain: SigningDomain = field(init=False)
    """The chain id and genesis hash to which signatures are bound."""
    schedule: Schedule = field(init=False)
    """The changes to the consensus settings that the validators have voted for, as
    recorded in the state of the newest block.
    """
    consensus: ConsensusConfig = field(init=False)
    """The consensus settings that apply to the next block."""
    rules: HeaderRules = field(init=False)
    """The rules for validating the next block's header."""

    def __post_init__(self) -> None:
        self.executor_lane = ExecutorLane(self.ports.lanes)
        self.participation = Participation(self.ports.clock.monotonic_ms)
        self.domain = SigningDomain(self.genesis.chain_id, self.genesis.digest)
        self.schedule = Schedule(self.genesis.consensus)
        self.consensus = self.genesis.consensus
        self.rules = self.consensus.header_rules

    def alarm(self, on_due: Callable[[], None]) -> Alarm:
        """Create a timer that is disabled when the driver stops."""
        return self.tasks.alarm(self.ports.clock, on_due)

    def read_schedule(self) -> None:
        """Read the scheduled changes to the consensus settings from the state of the
        newest block.
        """
        view = self.ports.executor.view(self.head.header.digest)
        self.schedule = Schedule(self.genesis.consensus, read_changes(view))

    def apply_schedule(self) -> None:
        """Switch to the consensus settings that are scheduled for the next block.

        Raises ReleaseTooOld if this release cannot run with those settings.
        """
        consensus = self.schedule.at(self.height + 1)
        if consensus == self.consensus:
            return
        executor = self.ports.executor
        if consensus.rules.fork > executor.newest_fork:
            what = f"this node's {executor.name} executor"
            raise ReleaseTooOld.to_run(consensus.fork_schedule[0], what)
        log.info("settings from block %d on: %s", self.height + 1, consensus)
        self.consensus, self.rules = consensus, consensus.header_rules
        self.ports.on_settings(consensus)
        most = min(consensus.gas_limit, consensus.rules.max_gas)
        self.note_dropped(self.pool.set_gas_limit(most))

    @property
    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        return self.ports.clock.monotonic_ms()

    @property
    def height(self) -> int:
        """Return the height of the head."""
        return self.head.header.number

    @property
    def head_age_ms(self) -> int:
        """Return the milliseconds since this node committed its newest block, or since
        the node started if that is more recent.

        On a chain with no blocks yet, time before the genesis time is not counted.
        """
        age_ms = self.now_ms - self.head_since_ms
        if self.height:
            return age_ms
        since_s = self.ports.clock.wall_s() - self.genesis.timestamp
        return max(0, min(age_ms, since_s * 1000))

    @property
    def starts_in_s(self) -> int:
        """Return the seconds until the genesis time, or 0 once it has passed."""
        if self.height:
            return 0
        return max(0, self.genesis.timestamp - self.ports.clock.wall_s())

    @property
    def is_validator(self) -> bool:
        """Return whether this node is a validator of the next height."""
        return self.ports.signer.address in self.head.validators

    @property
    def next_base_fee(self) -> int:
        """Return the base fee of the block after the head."""
        return self.rules.base_fee_after(self.head.header)

    def gas_of(self, transactions: Sequence[Hash32]) -> float:
        """Return the sum of the gas limits of the transactions with these hashes.

        Callers use the sum to recognize small blocks. Return infinity if a transaction
        is not in the pool. Also return infinity if the transaction count alone implies
        at least SMALL_GAS.
        """
        if len(transactions) * TRANSFER_GAS >= SMALL_GAS:
            return math.inf
        entries = map(self.pool.get, transactions)
        return sum(entry.info.gas_limit if entry else math.inf for entry in entries)

    async def validate_body(self, block: Block, encoded: bytes | None = None) -> None:
        """Raise BodyMismatch unless a peer's block has the body of its header. A large
        block is checked on the executor's thread.
        """
        work = partial(validate_body, block, encoded, root_of=list_root)
        raws = block.transactions
        if len(raws) <= INLINE_BODY_ITEMS and sum(map(len, raws)) <= INLINE_BODY_BYTES:
            work()
        else:
            await self.ports.lanes.executor(work)

    @property
    def has_executable(self) -> bool:
        """Return whether the pool has a transaction for the next block."""
        return self.pool.has_executable(self.next_base_fee)

    def note_dropped(self, dropped: Sequence[Dropped]) -> None:
        """Count, log and publish the transactions that the pool has dropped, and remove
        them from the on-disk journal of pending transactions.
        """
        self.ports.journal.forget([item.hash for item in dropped])
        for item in dropped:
            self.dropped_counts[item.reason] += 1
            level = logging.DEBUG
            if item.reason is DropReason.QUARANTINED:
                level = logging.WARNING
            digest, reason, detail = item.hash.hex(), item.reason, item.detail
            log.log(level, "0x%s left the pool: %s; %s", digest, reason, detail)
            self.dropped.publish_soon(item)

    async def write(self, work: Callable[[], None]) -> None:
        """Run `work`, a durable write, on the disk thread. If the disk is full, wait
        and retry.

        Any other storage error raises StorageFailed, and the write must not be retried.
        """
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            try:
                await self.ports.lanes.disk(work)
            except DiskFull as error:
                if not self.disk_full:
                    log.error(
                        "%s: this node signs nothing until disk space is freed", error
                    )
                self.disk_full = True
                await asyncio.sleep(self.settings.disk_retry_ms / 1000)
            else:
                self.measures.write_s.observe(loop.time() - began_s)
                self.disk_full = False
                return
