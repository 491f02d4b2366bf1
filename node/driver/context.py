"""What the components of a driver share: ports, head, pool, tasks and timers."""

import asyncio
import logging
import math
import threading
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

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
from chandlery.node.gossip.records import AddressBook
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import Dropped, DropReason


class DriverTasks:
    """The tasks and alarms of one driver. The first exception of any task stops the
    node."""

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure = on_failure
        self._tasks: dict[asyncio.Task[None], int] = {}  # task -> height, or -1
        self._alarms: list[Alarm] = []

    def spawn(self, work: Coroutine[Any, Any, None], height: int = -1) -> None:
        """Run a task; one that is bound to a height is cancelled when that is final."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = height
        task.add_done_callback(self._done)

    def cancel_through(self, height: int) -> None:
        """Cancel the tasks bound to this height or a lower one."""
        for task, bound in list(self._tasks.items()):
            if 0 <= bound <= height:
                task.cancel()

    def alarm(self, clock: Clock, on_due: Callable[[], None]) -> "Alarm":
        """One that rings until `close`."""
        self._alarms.append(Alarm(clock, on_due))
        return self._alarms[-1]

    async def close(self) -> None:
        """Disable all alarms, cancel all tasks, and wait until these have ended."""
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
    """A timer on the monotonic clock; setting it again replaces the deadline.

    Most deadlines are put off or dropped before they come, several times a block. The
    loop's timer stays as it is then, and looks what is wanted when it fires.
    """

    def __init__(self, clock: Clock, on_due: Callable[[], None]) -> None:
        self._clock = clock
        self._on_due = on_due
        self._handle: asyncio.TimerHandle | None = None
        self._armed_ms = 0
        """When the loop's timer fires, if there is one."""
        self._deadline_ms: int | None = None
        self._is_closed = False

    def close(self) -> None:
        """Ring no more, whatever is set."""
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
        # It was put off, or the loop's clock is ahead.
        if self._clock.monotonic_ms() < deadline_ms:
            self._arm(deadline_ms)
            return
        self._deadline_ms = None
        self._on_due()


T = TypeVar("T")


TRANSFER_GAS = 21_000
"""No transaction uses less."""
SMALL_GAS = 500_000
"""A block with less is executed within a few milliseconds, whatever it holds."""


class ExecutorLane:
    """Lets one caller at a time change the executor's state, on whatever thread it
    is.

        executed = await lane(partial(executor.execute, block))  # on its thread
        with lane.taken() as is_free:                            # or here and now
            if is_free:
                executor.commit(digest)

    Handing work to a thread and hearing of its end costs more than a small block
    does.
    """

    def __init__(self, lanes: Lanes) -> None:
        self._lanes = lanes
        self._lock = threading.Lock()

    async def __call__(self, work: Callable[[], T], gas: float = math.inf) -> T:
        """Run the work on the executor's thread; at once if it needs little gas."""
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
        """Whether nobody uses the executor; if so, nobody else does meanwhile."""
        is_free = self._lock.acquire(blocking=False)
        try:
            yield is_free
        finally:
            if is_free:
                self._lock.release()


MAX_OPEN = 256


class Answer(Protocol):
    """What these requests are answered with."""

    @property
    def request_id(self) -> int: ...


A = TypeVar("A", bound=Answer)


class Requests(Generic[A]):
    """Requests to peers, at most MAX_OPEN, matched with their answers by peer and
    number.

    Unexpected answers are ignored. A request that is not answered in time, or whose
    peer disconnects, returns None, and the caller tries another peer.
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
        """Send `question_of(number)` and wait for the answer; None if there is none."""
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
        """Pass an answer to its request."""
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
"""Below the executor's MAX_PENDING_BLOCKS, with room for blocks that sync applies."""


@dataclass(frozen=True, slots=True)
class Body:
    """One executed block."""

    reference: BlockReference
    block: bytes
    raws: tuple[bytes, ...]
    executed: Executed

    @property
    def height(self) -> int:
        """The block's number."""
        return self.reference.header.number


def reference_of(block: Block) -> BlockReference:
    """A block by its header and the hashes of its transactions."""
    return BlockReference(block.header, tuple(block.transaction_hashes()))


class Bodies:
    """Executed blocks of the current height by digest, oldest first.

    The number is bounded, since every round may bring a block; the oldest is
    evicted. Nothing is lost by that: prepared blocks are in the block store and are
    executed again if needed.
    """

    def __init__(self) -> None:
        self._bodies: dict[Hash32, Body] = {}

    def get(self, digest: Hash32) -> Body | None:
        """An executed block."""
        return self._bodies.get(digest)

    def add(self, body: Body) -> list[Hash32]:
        """Add a block; returns the digests that were evicted for it."""
        self._bodies[body.reference.digest] = body
        gone = list(self._bodies)[:-MAX_BODIES]
        for digest in gone:
            del self._bodies[digest]
        return gone

    def find(self, wanted: dict[Hash32, None]) -> dict[Hash32, bytes]:
        """Transactions of these blocks by hash, as far as they are known."""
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
    """Others cannot dial this node."""
    return ""


@dataclass(frozen=True, slots=True)
class DriverSettings:
    """Limits and timeouts of this node; they may differ between nodes."""

    request_timeout_ms: int = 400
    """How long a peer may take to answer before another is asked."""
    link_grace_ms: int = 250
    """How long a link may be missing before others are asked to stand in."""
    sync_grace_ms: int = 300
    """How long a peer may be ahead before its blocks are asked for."""
    sync_timeout_ms: int = 3_000
    """How long a peer may take to send blocks."""
    status_interval_ms: int = 2_000
    """Status is sent after commits, and at least this often."""
    signature_check_ms: int = 5_000
    """How often peers are asked which signatures of ours they hold."""
    disk_retry_ms: int = 1_000
    """How long to wait for room on a full disk."""
    endpoint: str = ""
    """HOST:PORT under which other nodes reach this one; empty if they cannot."""
    endpoint_at: Callable[[str], str] = _nowhere
    """Without an endpoint: HOST:PORT at an IP address that peers see, or empty."""
    public_url: str = ""
    """Where everybody may ask its JSON-RPC port; published if it is set."""
    standby_ms: int = 0
    """Retired: accepted and ignored."""


def _unheard(*_: object) -> None:
    """Nobody listens."""


def _none_wait() -> int:
    return 0


@dataclass(frozen=True, slots=True)
class DriverPorts:
    """The driver's external dependencies.

    `signer` is the node's key; a node whose address is no validator only follows.
    `on_event` receives one JSON-able dict per event and effect, in order, for the event
    log; None disables it.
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
    """Where other nodes are found; the network reads it to dial them."""
    records: RecordKeeper = field(default_factory=NoRecordKeeper)
    on_settings: Callable[[ConsensusConfig], None] = _unheard
    """Hears the settings of the next height whenever validators have changed them."""
    on_wasted: Callable[[Address, int], None] = _unheard
    """Hears how many transactions of a peer were checked and refused."""


@dataclass(slots=True)
class Context:
    """The shared state of one driver, used only on its event loop."""

    genesis: Genesis
    ports: DriverPorts
    settings: DriverSettings
    pool: TxPool
    tasks: DriverTasks
    head: FinalBlock
    """The newest final block."""
    post: Callable[[Event], None] = _unheard
    """Posts an event to the engine; set once there is one."""
    bodies: Bodies = field(default_factory=Bodies)
    recent_coinbases: deque[Address] = field(
        default_factory=lambda: deque(maxlen=RECENT_COINBASES)
    )
    heads: Topic[BlockAndReceipts] = field(default_factory=Topic)
    """Every block that becomes final."""
    admitted: Topic[tuple[Hash32, ...]] = field(default_factory=Topic)
    """Transactions that entered the pool."""
    dropped: Topic[Dropped] = field(default_factory=Topic)
    """Transactions that left the pool without being included, and why."""
    dropped_counts: Counter[DropReason] = field(default_factory=Counter)
    measures: Measures = field(default_factory=Measures)
    head_since_ms: int = 0
    has_new_block: bool = False
    """Whether a block became final since this node started."""
    disk_full: bool = False
    unadmitted: Callable[[], int] = _none_wait
    """Counts the transactions that have arrived and are not in the pool yet; set once
    there is an intake."""
    foreign_signature_ms: int | None = None
    """When peers last held a signature of this validator that its log lacks."""
    executor_lane: ExecutorLane = field(init=False)
    participation: Participation = field(init=False)
    domain: SigningDomain = field(init=False)
    """What signatures of this chain are bound to."""
    schedule: Schedule = field(init=False)
    """The settings that validators decided on, as of the head."""
    consensus: ConsensusConfig = field(init=False)
    """The settings of the height after the head."""
    rules: HeaderRules = field(init=False)
    """What the header after the head is checked against."""

    def __post_init__(self) -> None:
        self.executor_lane = ExecutorLane(self.ports.lanes)
        self.participation = Participation(self.ports.clock.monotonic_ms)
        self.domain = SigningDomain(self.genesis.chain_id, self.genesis.digest)
        self.schedule = Schedule(self.genesis.consensus)
        self.consensus = self.genesis.consensus
        self.rules = self.consensus.header_rules

    def alarm(self, on_due: Callable[[], None]) -> Alarm:
        """A timer that ends with the driver."""
        return self.tasks.alarm(self.ports.clock, on_due)

    def read_schedule(self) -> None:
        """Take the schedule from the head's state."""
        view = self.ports.executor.view(self.head.header.digest)
        self.schedule = Schedule(self.genesis.consensus, read_changes(view))

    def apply_schedule(self) -> None:
        """Use the settings of the height after the head. Raises ReleaseTooOld."""
        consensus = self.schedule.at(self.height + 1)
        if consensus == self.consensus:
            return
        executor = self.ports.executor
        if consensus.rules.fork > executor.newest_fork:
            what = f"the executor {executor.name} here"
            raise ReleaseTooOld.to_run(consensus.fork_schedule[0], what)
        log.info("settings from block %d on: %s", self.height + 1, consensus)
        self.consensus, self.rules = consensus, consensus.header_rules
        self.ports.on_settings(consensus)
        most = min(consensus.gas_limit, consensus.rules.max_gas)
        self.note_dropped(self.pool.set_gas_limit(most))

    @property
    def now_ms(self) -> int:
        """Monotonic milliseconds."""
        return self.ports.clock.monotonic_ms()

    @property
    def height(self) -> int:
        """The height of the head."""
        return self.head.header.number

    @property
    def head_age_ms(self) -> int:
        """Since the head became final here; before the first block, since the chain
        could have one."""
        age_ms = self.now_ms - self.head_since_ms
        if self.height:
            return age_ms
        since_s = self.ports.clock.wall_s() - self.genesis.timestamp
        return max(0, min(age_ms, since_s * 1000))

    @property
    def starts_in_s(self) -> int:
        """Seconds until the genesis time, before which no block is made; else 0."""
        if self.height:
            return 0
        return max(0, self.genesis.timestamp - self.ports.clock.wall_s())

    @property
    def is_validator(self) -> bool:
        """True if this node's key is one of those that sign the next height."""
        return self.ports.signer.address in self.head.validators

    @property
    def next_base_fee(self) -> int:
        """The base fee of the block after the head."""
        return self.rules.base_fee_after(self.head.header)

    def gas_of(self, transactions: Sequence[Hash32]) -> float:
        """What they may use together; infinite if the pool lacks one, or for many."""
        if len(transactions) * TRANSFER_GAS >= SMALL_GAS:
            return math.inf
        entries = map(self.pool.get, transactions)
        return sum(entry.info.gas_limit if entry else math.inf for entry in entries)

    @property
    def has_executable(self) -> bool:
        """True if the pool has a transaction for the next block."""
        return self.pool.has_executable(self.next_base_fee)

    def note_dropped(self, dropped: Sequence[Dropped]) -> None:
        """Log transactions that the pool dropped, and keep them no longer."""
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
        """Run a durable write; if the disk is full, wait and retry.

        Raises StorageFailed, after which nothing may be retried.
        """
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            try:
                await self.ports.lanes.disk(work)
            except DiskFull as error:
                if not self.disk_full:
                    log.error("%s: nothing is signed until there is room", error)
                self.disk_full = True
                await asyncio.sleep(self.settings.disk_retry_ms / 1000)
            else:
                self.measures.write_s.observe(loop.time() - began_s)
                self.disk_full = False
                return
