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

RECENT_COINBASES = 64
"""Maximum number of recent block coinbases that a NewHeight event carries."""


class TimerKind(StrEnum):
    """The engine's timers. At most one timer of each kind is set at a time."""

    START = "start"  # Round 0 of a height may begin.
    ROUND = "round"  # The round has timed out.
    RESEND = "resend"  # This round's messages are due for retransmission.


@dataclass(frozen=True, slots=True)
class NewHeight:
    """The chain head is now `parent`, so consensus on the next height can begin.

    The driver sends this event at startup and after every block that consensus or sync
    commits. `recent_coinbases` lists the coinbases of the latest blocks, oldest first
    and ending with the parent's.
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
    """The `certified` flag of the ValidateBlock request."""
    depends_on_clock: bool = False
    """Whether the block failed only the local clock check, for which the proposer is
    not blamed.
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
    """The relay routes changed because links between peers failed or recovered."""

    at_ms: int
    routes: tuple[tuple[Address, tuple[Address, ...]], ...]
    """Pairs of an author and the peers that have no link to it. This node relays the
    author's messages to those peers.
    """


@dataclass(frozen=True, slots=True)
class SigningForbidden:
    """Signing is forbidden up to and including `height`, because peers hold signatures
    by this validator that its safety log lacks.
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
