"""The events that the consensus engine processes.

Every event carries `at_ms`, its time in milliseconds on a monotonic clock.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import TypeAlias

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.consensus.messages import BlockReference, Message
from chandlery.node.consensus.timers import EngineConfig
from chandlery.node.primitives.types import Address, Hash32

MAX_RECENT_PROPOSERS = 64
"""Maximum number of recent blocks whose coinbase (proposer address) is listed in a
NewHeight event.
"""


class TimerKind(StrEnum):
    """The engine's timers. At most one timer of each kind is set at a time."""

    FIRST_ROUND_START = "start"  # Round 0 of a height may begin.
    ROUND = "round"  # The round has timed out.
    RESEND = "resend"  # This round's messages are due for retransmission.


@dataclass(frozen=True, slots=True)
class NewHeight:
    """The chain head is now `parent`, so consensus on the next height can begin.

    The engine receives this event at startup and after every committed block, including
    blocks from block sync. `recent_coinbases` lists the proposer addresses of the
    latest blocks, oldest first, ending with that of `parent`.
    """

    at_ms: int
    parent: Header
    validators: ValidatorSet
    recent_coinbases: tuple[Address, ...]
    pending: bool
    """Whether the transaction pool contains an executable transaction."""
    config: EngineConfig | None = None
    """The timer settings from this height on; None keeps the previous settings."""


@dataclass(frozen=True, slots=True)
class TransactionsPending:
    """The transaction pool had no executable transactions and now has at least one."""

    at_ms: int


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A decoded message arrived from `peer`, or from this node if `peer` is None."""

    at_ms: int
    peer: Address | None
    message: Message


@dataclass(frozen=True, slots=True)
class TimerFired:
    """A timer that was set for the given `height` and `round` has expired."""

    at_ms: int
    kind: TimerKind
    height: int
    round: int


@dataclass(frozen=True, slots=True)
class BlockBuilt:
    """The reply to BuildBlock. On failure, `block` is None and `reason` is set."""

    at_ms: int
    height: int
    round: int
    block: BlockReference | None
    reason: str = ""


@dataclass(frozen=True, slots=True)
class BlockValidated:
    """The reply to ValidateBlock.

    A block is valid if its header follows the rules and matches the result of executing
    its body.
    """

    at_ms: int
    height: int
    digest: Hash32
    valid: bool
    reason: str = ""
    certified: bool = False
    """Whether a quorum had already committed the block when validation was requested.
    The value is copied from the ValidateBlock request.
    """
    depends_on_clock: bool = False
    """Whether the block was rejected only because of a local time check: its timestamp
    disagrees with this node's clock, or executing it took too long. The proposer is not
    penalized in that case.
    """
    depends_on_executor: bool = False
    """Whether the block was rejected because of the result of its transactions. The
    proposer is not penalized, because this node's executor may be the faulty one, and
    validators that banned each other would lose their quorum.
    """


@dataclass(frozen=True, slots=True)
class BlockObtained:
    """The reply to ObtainBlock, sent once the whole block is available."""

    at_ms: int
    height: int
    block: BlockReference


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """A peer connected or reconnected, and may have missed this node's messages."""

    at_ms: int
    peer: Address


@dataclass(frozen=True, slots=True)
class RoutesChanged:
    """The set of peers to which this node relays consensus messages has changed,
    because a connection between other validators failed or recovered.
    """

    at_ms: int
    routes: tuple[tuple[Address, tuple[Address, ...]], ...]
    """Pairs of (validator, the peers that have no connection to that validator). This
    node relays the validator's messages to those peers.
    """


@dataclass(frozen=True, slots=True)
class SigningForbidden:
    """This validator must not sign up to and including `height`, because its log of
    signed messages is incomplete. A peer has returned a message that has this
    validator's signature but is not in the log.
    """

    at_ms: int
    height: int


Event: TypeAlias = (
    NewHeight
    | TransactionsPending
    | MessageReceived
    | TimerFired
    | BlockBuilt
    | BlockValidated
    | BlockObtained
    | PeerConnected
    | RoutesChanged
    | SigningForbidden
)
