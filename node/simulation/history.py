"""The record of everything that happened in a simulation, which the checkers inspect.

Each event is added to a text log when it happens. Events that a checker needs are also
stored as objects. The same seed gives the same log, byte for byte.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b

from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.validators import CommitCertificate, MessageCode
from chandlery.node.consensus.messages import (
    CommitMessage,
    ConsensusPayload,
    Message,
    PrepareMessage,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.queues import DroppedTransaction, DropReason, PoolLimits

CONSENSUS_MESSAGE_TYPES = (
    PrepareMessage,
    CommitMessage,
    ProposalMessage,
    RoundChangeMessage,
)
"""The consensus message types. All other messages belong to gossip and sync."""
MESSAGE_TYPE_NAMES = tuple(code.name for code in MessageCode)
"""Message type names by code. A tuple lookup is faster than the enum's `name`."""


@dataclass(frozen=True, slots=True)
class SentMessageRecord:
    """A record of the first time that a host sent one of its own consensus messages.

    Retransmissions are not recorded, except for the first one after a restart.
    """

    at_ms: int
    host: str
    message: Message
    is_in_safety_log: bool
    """Whether the message was already in the host's on-disk safety log when it was
    sent.
    """
    is_block_body_stored: bool
    """For a COMMIT, whether the block's body was stored when the message was sent."""
    is_prepared_certificate_durable: bool = True
    """Whether a restart at this moment would have restored the host's lock, which is
    the prepared certificate that it held in memory.
    """


@dataclass(frozen=True, slots=True)
class FinalBlockRecord:
    """A record that a host durably stored a final block."""

    at_ms: int
    host: str
    block: FinalBlock
    certificate: CommitCertificate


@dataclass(frozen=True, slots=True)
class NodeExitRecord:
    """A record that a host's node exited without being stopped by the simulation."""

    at_ms: int
    host: str
    error: BaseException | None


@dataclass(frozen=True, slots=True)
class Equivocation:
    """A record that a host received two conflicting consensus messages from one
    validator.
    """

    observing_host: str
    author: Address
    message_code: int
    height: int


@dataclass(frozen=True, slots=True)
class SafetyLogRecoveryRecord:
    """A record that `chandlery recover` was simulated on a host.

    The command replaces the host's log of signed messages. Afterwards the host may sign
    only at heights greater than the field `sign_above_height`.
    """

    at_ms: int
    host: str
    sign_above_height: int


@dataclass(frozen=True, slots=True)
class PeerPenaltyRecord:
    """A record that `penalizing_host` gave penalty points to `penalized_peer`."""

    penalizing_host: str
    penalized_peer: str
    reason: str


@dataclass(frozen=True, slots=True)
class SubmissionRecord:
    """A record of the first time that a client sent a transaction."""

    at_ms: int
    raw: bytes


@dataclass(frozen=True, slots=True)
class DropRecord:
    """A record that a host dropped a transaction, and its circumstances at the time."""

    at_ms: int
    host: str
    transaction: DroppedTransaction
    pool_limits: PoolLimits
    consensus_config: ConsensusConfig
    unconfirmed_count: int
    """Number of submitted transactions that were not in the host's chain."""


@dataclass(slots=True)
class SimulationHistory:
    """Everything that was recorded during a simulation, in order."""

    now_ms: Callable[[], int]
    log_lines: list[str] = field(default_factory=list)
    signed_messages: list[SentMessageRecord] = field(default_factory=list)
    final_blocks: list[FinalBlockRecord] = field(default_factory=list)
    node_exits: list[NodeExitRecord] = field(default_factory=list)
    safety_log_recoveries: list[SafetyLogRecoveryRecord] = field(default_factory=list)
    equivocations: dict[Equivocation, int] = field(default_factory=dict)
    """Maps each observed equivocation to the time of the observation, in ms. The
    observing host must store evidence of the equivocation.
    """
    received_proposals: dict[tuple[str, int, int, Hash32], list[ProposalMessage]] = (
        field(default_factory=dict)
    )
    """The PROPOSALs that each host received, by (host, height, round, digest)."""
    acknowledged_transactions: dict[Hash32, str] = field(default_factory=dict)
    """Maps each transaction acknowledged as final to the host that acknowledged it."""
    silently_dropped_transactions: list[str] = field(default_factory=list)
    """Transactions that left a pool without being included or reported as dropped."""
    dropped_transaction_counts: dict[DropReason, int] = field(default_factory=dict)
    premature_state_commits: list[str] = field(default_factory=list)
    """Violations in which a host committed a block's state before storing the block."""
    incomplete_repairs: list[str] = field(default_factory=list)
    """Violations in which a host served a chain that lacks blocks that it had lost."""
    buffer_overflows: list[str] = field(default_factory=list)
    """Descriptions of the buffers that exceeded their limits."""
    round_progress_violations: list[str] = field(default_factory=list)
    """Descriptions of two kinds of violation. Either a host stayed in its consensus
    round although f+1 other validators were in a later round, or a host failed to
    resend its consensus messages.
    """
    faults_healed_at_ms: int = 0
    finalization_resumed_at_ms: dict[str, int] = field(default_factory=dict)
    """The time at which each host first finalized a new block after the faults ended.
    """
    _sent_message_hasher: blake2b = field(
        default_factory=lambda: blake2b(digest_size=16)
    )
    unfinished_client_requests: list[str] = field(default_factory=list)
    """Descriptions of the client requests that were still pending at the end."""
    peer_penalties: list[PeerPenaltyRecord] = field(default_factory=list)
    hosts_banned_from_signing: dict[str, None] = field(default_factory=dict)
    """The hosts that stopped signing because their safety log seemed outdated."""
    restart_time_ms_by_restored_host: dict[str, int] = field(default_factory=dict)
    """The time at which each restored validator was started again."""
    submissions: dict[Hash32, SubmissionRecord] = field(default_factory=dict)
    drops: list[DropRecord] = field(default_factory=list)
    rejected_blocks: list[Block] = field(default_factory=list)
    """The blocks for which a host computed another result than their proposer."""

    def log_event(self, host: str, what: str) -> None:
        """Add a line to the log."""
        self.log_lines.append(f"{self.now_ms():>7} {host:<2} {what}")

    def mix_message_into_digest(self, raw: bytes) -> None:
        """Mix a message's bytes into the history's hash without adding a log line."""
        self._sent_message_hasher.update(raw)

    @property
    def event_log_digest(self) -> str:
        """A hash of the log and of every message sent."""
        hasher = self._sent_message_hasher.copy()
        for line in self.log_lines:
            hasher.update(line.encode())
        return hasher.hexdigest()


def describe_message(message: object) -> str:
    """Return a short description of a message for the event log."""
    if not isinstance(message, CONSENSUS_MESSAGE_TYPES):
        return type(message).__name__
    payload: ConsensusPayload = message.signed.payload
    kind = MESSAGE_TYPE_NAMES[payload.code]
    if isinstance(payload, RoundChange):
        digest = payload.prepared_digest
        prepared = f" prepared {payload.prepared_round}" if digest else ""
        prepare_count = (
            len(message.prepares) if isinstance(message, RoundChangeMessage) else 0
        )
        return f"{kind} {payload.height}/{payload.round}{prepared} +{prepare_count}"
    return f"{kind} {payload.height}/{payload.round} {payload.digest.hex()[:8]}"
