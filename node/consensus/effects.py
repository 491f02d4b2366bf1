"""The effects that the consensus engine returns and the driver performs.

The order of effects matters: all writes from one batch of events share one fsync, and
nothing is signed or sent before that fsync. The driver delivers the node's own signed
message back to the engine as MessageReceived(peer=None), before any other event.
"""

from dataclasses import dataclass
from typing import TypeAlias

from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.messages import BlockReference, Draft, Evidence, Message
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.primitives.types import Address, Hash32


@dataclass(frozen=True, slots=True)
class PersistSafetyRecord:
    """Durably append a record to the safety log."""

    record: SafetyRecord


@dataclass(frozen=True, slots=True)
class PersistBody:
    """Durably store the body of a prepared block, which has already been validated."""

    height: int
    digest: Hash32


@dataclass(frozen=True, slots=True)
class SignAndBroadcast:
    """Sign a draft, deliver the message to this node and send it to all validators."""

    draft: Draft


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Retransmit an already signed message to all validators."""

    message: Message


@dataclass(frozen=True, slots=True)
class SendTo:
    """Send an already signed message to one peer."""

    peer: Address
    message: Message


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Set or replace the timer of this kind, so that it fires at `deadline_ms`."""

    kind: TimerKind
    deadline_ms: int
    height: int
    round: int


@dataclass(frozen=True, slots=True)
class CancelTimer:
    """Cancel the timer of this kind if it is set."""

    kind: TimerKind


@dataclass(frozen=True, slots=True)
class BuildBlock:
    """Build a new block on the chain head. The driver replies with BlockBuilt."""

    height: int
    round: int
    halvings: int = 0
    """Number of times to halve the block's gas, size and build time limits. The engine
    asks for smaller blocks in later rounds, and when the proposer's timeout is likely
    to be short.
    """
    patience: int = 0
    """Number of times to double the build time limit, matching the round timeout's
    backoff. An overloaded machine needs more time per block, and many small blocks
    would add to its load.
    """


@dataclass(frozen=True, slots=True)
class ValidateBlock:
    """Fetch a block's body, check its header and execute it.

    The driver replies with BlockValidated. If no peer has the body, there is no reply
    and the round times out.
    """

    height: int
    round: int
    block: BlockReference
    proposer: Address
    """The peer to ask for the body first. The peer that delivered the PROPOSAL is
    likely to have the body soonest.
    """
    certified: bool = False
    """Whether a quorum committed the block. If so, the clock drift check is skipped.
    The reply repeats this flag.
    """
    prepared: bool = False
    """Whether a quorum prepared the block in an earlier round, and so accepted its
    timestamp. If so, the clock drift check is skipped: no other block may be proposed,
    so rejecting this one would stall the height.
    """


@dataclass(frozen=True, slots=True)
class ObtainBlock:
    """Fetch by its digest a block that other validators prepared or committed.

    The driver looks among the stored prepared bodies or asks peers, and replies with
    BlockObtained.
    """

    height: int
    digest: Hash32


@dataclass(frozen=True, slots=True)
class CommitBlock:
    """Store a validated, final block with its commit certificate.

    The driver replies with NewHeight.
    """

    certificate: CommitCertificate


@dataclass(frozen=True, slots=True)
class RecordEvidence:
    """Durably store evidence that a validator signed conflicting messages."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class ForbidSigning:
    """Durably forbid signing up to and including `height` (`SafetyLog.forbid`).

    A peer delivered a signature by this validator that is missing from the safety log,
    so either the key is in use elsewhere or the log is an old copy. The engine has
    already stopped signing.
    """

    height: int
    reason: str


@dataclass(frozen=True, slots=True)
class Halt:
    """Stop the node with exit code 3.

    Either more than f validators are Byzantine, or this node is faulty.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class ReportPeer:
    """Report a protocol violation by a peer, to be logged and scored against it."""

    peer: Address
    reason: str


Effect: TypeAlias = (
    PersistSafetyRecord
    | PersistBody
    | SignAndBroadcast
    | Broadcast
    | SendTo
    | SetTimer
    | CancelTimer
    | BuildBlock
    | ValidateBlock
    | ObtainBlock
    | CommitBlock
    | RecordEvidence
    | ReportPeer
    | ForbidSigning
    | Halt
)
