"""The driver's interfaces to the outside world, as small protocols.

Implementations: `node.storage` (disk), `node.transport` (peers), `node.execution`
(state); the simulator has its own. Methods are called on the driver's event loop; those
that block say so and are called through `Offload`.
"""

from collections.abc import (
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias, TypeVar

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.consensus.messages import Evidence, Message
from chandlery.node.consensus.safety import SafetyRecord, SafetyState
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.gossip.messages import (
    BlockByDigest,
    Blocks,
    CollectedSignatures,
    CollectSignatures,
    GetBlockByDigest,
    GetBlocks,
    GetSignatures,
    GetTransactions,
    NodeRecords,
    Signatures,
    Status,
    TransactionBatch,
    Transactions,
    Unlinked,
)
from chandlery.node.gossip.records import NodeRecord
from chandlery.node.primitives.types import Address, Hash32

T = TypeVar("T")

WireMessage: TypeAlias = (
    Message
    | TransactionBatch
    | GetTransactions
    | Transactions
    | Status
    | GetBlocks
    | Blocks
    | GetBlockByDigest
    | BlockByDigest
    | GetSignatures
    | Signatures
    | Unlinked
    | CollectSignatures
    | CollectedSignatures
    | NodeRecords
)


class Clock(Protocol):
    """Time. Timers use the monotonic clock and ignore jumps of the wall clock."""

    def monotonic_ms(self) -> int:
        """Milliseconds, never decreasing."""
        ...

    def wall_s(self) -> int:
        """Seconds since 1970, for block timestamps."""
        ...


class Offload(Protocol):
    """Runs blocking work on another thread, one call at a time."""

    def __call__(self, work: Callable[[], T]) -> Awaitable[T]: ...


@dataclass(frozen=True, slots=True)
class Lanes:
    """Worker threads for blocking work, each running one call after another.

    A block that executes for a second must delay neither the fsync before a signature
    nor the admission of transactions, so each has its own lane. Simulations run
    everything inline.
    """

    executor: Offload
    """build, execute, commit, discard."""
    disk: Offload
    """Safety log and block store."""
    admission: Offload
    """Executor.recover and view, which change no state."""
    background: Offload
    """Writing look-ups, checking what peers sent: what may take its time."""
    small_at_once: bool = field(default=False, kw_only=True)
    """Work that is shorter than the way to a thread and back is done on the loop."""


@dataclass(frozen=True, slots=True)
class StoredBlock:
    """A final block as stored; all bytes are canonical encodings."""

    height: int
    digest: Hash32
    block: bytes
    certificate: bytes


class BlockStore(Protocol):
    """Final blocks with their certificates, from which everything else can be rebuilt.

    Reads are fast and allowed from any thread; writes block and must not be concurrent.
    """

    @property
    def identity(self) -> bytes:
        """16 bytes that also appear in the safety log of the same node."""
        ...

    @property
    def oldest(self) -> int:
        """The height from which the log is complete; 1 unless it is pruned."""
        ...

    def head(self) -> StoredBlock | None:
        """The newest block, None before the first."""
        ...

    def append(self, final: FinalBlock) -> None:
        """Store the block after the head. Durable on return. Bodies of its height and
        below are dropped. Raises StorageFailed, DiskFull."""
        ...

    def at(self, height: int) -> StoredBlock | None: ...

    def height_of(self, digest: Hash32) -> int | None:
        """The height of the final block with this hash."""
        ...

    def header_at(self, height: int) -> Header | None: ...

    def receipts(self, height: int) -> tuple[bytes, ...] | None:
        """The receipts of a final block, one per transaction."""
        ...

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        """Consecutive blocks from `first` on, at least one when it exists."""
        ...

    def validators_of(self, digest: Hash32) -> ValidatorSet | None:
        """A validator set by its digest, if some stored block named it as the next."""
        ...

    def stage(self, final: FinalBlock) -> None:
        """Add transactions to the index in memory; `flush` writes them. Never
        blocks."""
        ...

    def flush(self) -> None:
        """Write the staged index. May be lost in a crash: see `indexed_height`."""
        ...

    def staged_blocks(self) -> int:
        """The number of blocks waiting for `flush`."""
        ...

    def indexed_height(self) -> int:
        """The height up to which the index is written; blocks above are staged
        again."""
        ...

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """(height, position) of a final transaction."""
        ...

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        """(height, logs bloom) of final blocks, ascending; for scanning logs."""
        ...

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        """Store a prepared block that is not final yet. Durable on return; blocks."""
        ...

    def body(self, digest: Hash32) -> bytes | None:
        """A prepared block, until its height is final."""
        ...

    def put_evidence(self, evidence: Evidence) -> None:
        """Store evidence once. Durable on return; blocks."""
        ...

    def evidence(self) -> Iterator[Evidence]: ...


class SafetyLog(Protocol):
    """The record of what this validator signed. `append` is durable on return, or the
    node halts."""

    def load(self) -> SafetyState: ...

    def append(self, records: Sequence[SafetyRecord]) -> None: ...

    def forbid(self, height: int) -> None:
        """Durably forbid signing for this height or below (a restored log was
        detected)."""
        ...


class PoolJournal(Protocol):
    """Keeps the transactions that clients were told are accepted, until they leave the
    pool. Only `write` may take long."""

    def load(self) -> list[bytes]:
        """Those that a restart interrupted, in order."""
        ...

    @property
    def is_behind(self) -> bool:
        """True if `write` has something to do."""
        ...

    def add(self, accepted: Mapping[Hash32, bytes]) -> None:
        """Note accepted transactions."""
        ...

    def forget(self, hashes: Iterable[Hash32]) -> None:
        """Note that these left the pool; unknown ones are ignored."""
        ...

    def write(self) -> None:
        """Write what was noted: afterwards it survives the end of the process."""
        ...


class NoJournal:
    """A `PoolJournal` that keeps nothing."""

    is_behind = False

    def load(self) -> list[bytes]:
        """Nothing."""
        return []

    def add(self, accepted: Mapping[Hash32, bytes]) -> None:
        """Keeps nothing."""

    def forget(self, hashes: Iterable[Hash32]) -> None:
        """Keeps nothing."""

    def write(self) -> None:
        """Keeps nothing."""


class RecordKeeper(Protocol):
    """Keeps what is known of other nodes' places over a restart."""

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Replace what was kept; blocks. A failure is logged and harms nothing."""
        ...


class NoRecordKeeper:
    """A `RecordKeeper` that keeps nothing."""

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Keeps nothing."""


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """One connected peer, authenticated by its node key."""

    address: Address
    endpoint: str
    inbound: bool
    height: int
    wire_version: int = 0
    """The newest that it understands."""
    round_trip_ms: int | None = None
    """To it and back; None if unknown."""


class Network(Protocol):
    """The mesh of authenticated peers.

    Sending never blocks: each peer has a bounded queue, and one that cannot keep up is
    disconnected (and catches up by sync). Messages and changes of peers are reported to
    the `Inbox` that the driver passes to the mesh.
    """

    def send(self, peer: Address, message: WireMessage) -> None:
        """Queue for one peer; a peer that is not connected is ignored."""
        ...

    def broadcast(self, message: WireMessage) -> None:
        """Queue for every connected peer; encoded once."""
        ...

    def peers(self) -> list[PeerInfo]: ...

    def report(self, peer: Address, reason: str) -> None:
        """Lower its score; at the limit it is disconnected and banned temporarily."""
        ...

    def admit(self, validators: Sequence[Address]) -> None:
        """Set the current validators and candidates, who may connect."""
        ...


class Inbox(Protocol):
    """The driver's callbacks for the mesh, called on the driver's loop; they never
    block."""

    def on_message(self, peer: Address, message: WireMessage) -> None: ...

    def on_connected(self, peer: Address) -> None: ...

    def on_disconnected(self, peer: Address) -> None: ...


class StorageFailed(Exception):
    """An fsync or a write failed: never retried, the node stops (exit code 4)."""

    exit_code = 4


class DiskFull(StorageFailed):
    """The disk is full: the node stops signing, keeps serving reads, and retries
    later."""
