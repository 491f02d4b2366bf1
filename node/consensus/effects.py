"""Effects: the actions that the consensus engine asks the node's main loop (the driver)
to perform.

The order of effects matters. All writes from one batch of events share one fsync, and
nothing is signed or sent before that fsync. The driver delivers the node's own signed
message back to the engine as MessageReceived(peer=None), before any other event.
"""

from dataclasses import dataclass
from typing import TypeAlias

from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.messages import (
    BlockReference,
    Evidence,
    Message,
    MessageDraft,
)
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.primitives.types import Address, Hash32


@dataclass(frozen=True, slots=True)
class PersistSafetyRecord:
    """Durably append a record to the safety log, the file that lists what this
    validator has signed.
    """

    record: SafetyRecord


@dataclass(frozen=True, slots=True)
class PersistBody:
    """Durably store the body of a prepared block, which has already been validated."""

    height: int
    digest: Hash32


@dataclass(frozen=True, slots=True)
class SignAndBroadcast:
    """Sign an unsigned consensus message (`draft`), deliver it to this node's own
    engine, and send it to all validators.
    """

    draft: MessageDraft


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
    is_extendable: bool = False
    """Whether the round can still succeed, so that the driver may give it more time."""


@dataclass(frozen=True, slots=True)
class CancelTimer:
    """Cancel the timer of this kind if it is set."""

    kind: TimerKind


@dataclass(frozen=True, slots=True)
class BuildBlock:
    """Build a new block on the chain head. The engine receives the result as a
    BlockBuilt event.
    """

    height: int
    round: int
    halvings: int = 0
    """Number of times to halve the block's gas, size and build time limits. The engine
    asks for smaller blocks in later rounds, and when the proposer's timeout is likely
    to be short.
    """
    patience: int = 0
    """Number of times to double the time limit for building the block.

    The limit grows together with the round timeout when the machine is overloaded. With
    a fixed limit, an overloaded node would build many small blocks, and each block adds
    to the load.
    """


@dataclass(frozen=True, slots=True)
class ValidateBlock:
    """Fetch a block's body, check its header and execute it.

    The engine receives the result as a BlockValidated event. If no peer has the body,
    no event follows and the round times out.
    """

    height: int
    round: int
    block: BlockReference
    proposer: Address
    """The peer to ask first for the block's body. This is usually the peer that
    delivered the PROPOSAL, because that peer is likely to have the body soonest.
    """
    certified: bool = False
    """Whether a quorum of validators has already committed the block. If so, the
    block's timestamp is not checked against the local clock.
    """
    prepared: bool = False
    """Whether a quorum of validators sent PREPAREs for the block in an earlier round.

    If so, neither the local clock nor the execution time limit applies. QBFT requires
    the proposer to propose this same block again, so rejecting the block would stall
    the chain.
    """


@dataclass(frozen=True, slots=True)
class ObtainBlock:
    """Fetch a block that other validators prepared or committed, given its hash.

    The node looks in its block store first, and then asks peers. The engine receives
    the block as a BlockObtained event.
    """

    height: int
    digest: Hash32


@dataclass(frozen=True, slots=True)
class CommitBlock:
    """Store a validated, final block with its commit certificate.

    Afterwards, the engine receives a NewHeight event.
    """

    certificate: CommitCertificate


@dataclass(frozen=True, slots=True)
class RecordEvidence:
    """Durably store evidence that a validator signed conflicting messages."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class ForbidSigning:
    """Record on disk that this validator must not sign up to and including `height`.

    The engine requests this action when a peer delivers a message that has this
    validator's signature but is missing from the local log of signed messages. Either
    another host uses the same key, or the log is an old copy. The engine has already
    stopped signing.
    """

    height: int
    reason: str


@dataclass(frozen=True, slots=True)
class Halt:
    """Stop the node with exit code 3.

    Either more validators are Byzantine than QBFT tolerates, or this node is faulty.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class ReportPeer:
    """Report that a peer violated the protocol. The violation is logged and adds to the
    peer's penalty score.
    """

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
