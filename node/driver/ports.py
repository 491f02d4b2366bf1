"""The driver's interfaces to the outside world, as small protocols.

They are implemented by `node.storage` (disk), `node.transport` (peers) and
`node.execution` (state), and separately by the simulator. Methods are called on the
driver's event loop. Blocking methods are marked, and are called through `Offload`.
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
    """A source of time. Timers use the monotonic clock, so wall clock jumps do not
    affect them.
    """

    def monotonic_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        ...

    def wall_s(self) -> int:
        """Return the Unix time in seconds, for block timestamps."""
        ...


class Offload(Protocol):
    """A function that runs blocking work on another thread, one call at a time."""

    def __call__(self, work: Callable[[], T]) -> Awaitable[T]: ...


@dataclass(frozen=True, slots=True)
class Lanes:
    """Worker threads for blocking work, each running one call after another.

    A block that executes for a second must delay neither the fsync before a signature
    nor the admission of transactions, so each has its own lane. Simulations run
    everything inline.
    """

    executor: Offload
    """The thread that builds, executes, commits and discards blocks."""
    disk: Offload
    """The thread that writes the safety log and the block store."""
    admission: Offload
    """The thread that recovers senders and reads accounts, which changes no state."""
    background: Offload
    """The thread for work that is not urgent, such as index writes and checks of
    bodies.
    """
    small_at_once: bool = field(default=False, kw_only=True)
    """Whether to run work on the event loop if it is shorter than a thread switch."""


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
        """Return the 16 bytes that tie this store to the same node's safety log."""
        ...

    @property
    def oldest(self) -> int:
        """The height from which the log is complete; 1 unless it is pruned."""
        ...

    def head(self) -> StoredBlock | None:
        """Return the newest block, or None before the first."""
        ...

    def append(self, final: FinalBlock) -> None:
        """Store the block after the head durably, and delete prepared blocks up to its
        height. Raises StorageFailed and DiskFull.
        """
        ...

    def at(self, height: int) -> StoredBlock | None: ...

    def height_of(self, digest: Hash32) -> int | None:
        """Return the height of the final block with this hash."""
        ...

    def header_at(self, height: int) -> Header | None: ...

    def receipts(self, height: int) -> tuple[bytes, ...] | None:
        """Return the receipts of a final block, one per transaction."""
        ...

    def blocks(self, first: int, count: int, max_bytes: int) -> list[StoredBlock]:
        """Return consecutive blocks from height `first`; at least one if that height
        exists.
        """
        ...

    def validators_of(self, digest: Hash32) -> ValidatorSet | None:
        """Return the validator set with this digest, if a stored block has named it."""
        ...

    def stage(self, final: FinalBlock) -> None:
        """Add a block to the in-memory index without blocking. `flush` writes it."""
        ...

    def flush(self) -> None:
        """Write the staged index. A crash may lose the write; see `indexed_height`."""
        ...

    def staged_blocks(self) -> int:
        """Return the number of blocks that wait for `flush`."""
        ...

    def indexed_height(self) -> int:
        """Return the height up to which the index is on disk. Later blocks must be
        staged again after a restart.
        """
        ...

    def location(self, transaction_hash: Hash32) -> tuple[int, int] | None:
        """Return the (height, position) of a final transaction."""
        ...

    def blooms(self, first: int, last: int) -> list[tuple[int, bytes]]:
        """Return (height, logs bloom) for a range of blocks, in ascending order."""
        ...

    def put_body(self, height: int, digest: Hash32, block: bytes) -> None:
        """Store a prepared block that is not final yet. This call blocks until it is
        durable.
        """
        ...

    def body(self, digest: Hash32) -> bytes | None:
        """Return a prepared block. It is kept until its height is final."""
        ...

    def put_evidence(self, evidence: Evidence) -> None:
        """Store evidence unless it is known. This call blocks until it is durable."""
        ...

    def evidence(self) -> Iterator[Evidence]: ...


class SafetyLog(Protocol):
    """The record of what this validator signed. `append` is durable on return, or the
    node halts."""

    def load(self) -> SafetyState: ...

    def append(self, records: Sequence[SafetyRecord]) -> None: ...

    def forbid(self, height: int) -> None:
        """Durably forbid signing at or below this height, after a restored log was
        detected.
        """
        ...


class PoolJournal(Protocol):
    """A store for the transactions accepted from clients, until they leave the pool.
    Only `write` may block.
    """

    def load(self) -> list[bytes]:
        """Return the transactions that were pending before the restart, in order."""
        ...

    @property
    def is_behind(self) -> bool:
        """Return whether there are changes that `write` has not written yet."""
        ...

    def add(self, accepted: Mapping[Hash32, bytes]) -> None:
        """Record accepted transactions."""
        ...

    def forget(self, hashes: Iterable[Hash32]) -> None:
        """Record that transactions have left the pool. Unknown hashes are ignored."""
        ...

    def write(self) -> None:
        """Write the recorded changes, so that they survive the end of the process."""
        ...


class NoJournal:
    """A `PoolJournal` that keeps nothing."""

    is_behind = False

    def load(self) -> list[bytes]:
        """Return no transactions."""
        return []

    def add(self, accepted: Mapping[Hash32, bytes]) -> None:
        """Do nothing."""

    def forget(self, hashes: Iterable[Hash32]) -> None:
        """Do nothing."""

    def write(self) -> None:
        """Do nothing."""


class RecordKeeper(Protocol):
    """A store that keeps other nodes' address records across restarts."""

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Replace the stored records. This call blocks; failures are only logged."""
        ...


class NoRecordKeeper:
    """A `RecordKeeper` that keeps nothing."""

    def save(self, records: Sequence[NodeRecord]) -> None:
        """Do nothing."""


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """One connected peer, authenticated by its node key."""

    address: Address
    endpoint: str
    inbound: bool
    height: int
    wire_version: int = 0
    """The newest wire version that the peer supports."""
    round_trip_ms: int | None = None
    """The round-trip time to the peer, or None if it is unknown."""


class Network(Protocol):
    """The mesh of authenticated peers.

    Sending never blocks: each peer has a bounded queue, and one that cannot keep up is
    disconnected (and catches up by sync). Messages and changes of peers are reported to
    the `Inbox` that the driver passes to the mesh.
    """

    def send(self, peer: Address, message: WireMessage) -> None:
        """Queue a message for one peer. Do nothing if the peer is not connected."""
        ...

    def broadcast(self, message: WireMessage) -> None:
        """Encode a message once and queue it for every connected peer."""
        ...

    def peers(self) -> list[PeerInfo]: ...

    def report(self, peer: Address, reason: str) -> None:
        """Penalize a peer. At the score limit it is disconnected and banned
        temporarily.
        """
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
    """A write or fsync failed. It is never retried, and the node stops with exit code
    4.
    """

    exit_code = 4


class DiskFull(StorageFailed):
    """The disk is full: the node stops signing, keeps serving reads, and retries
    later."""
