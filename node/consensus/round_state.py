"""The consensus engine's state at the current height: received messages, the current
round, and the actions to perform.

Message storage is bounded. `ConsensusMessageStore` keeps each validator's PROPOSALs,
PREPAREs and COMMITs from its latest MAX_RETAINED_ROUNDS rounds, and its latest
ROUND_CHANGE. A second, different message of the same type and round is recorded as
evidence of double signing and otherwise ignored. Messages for later heights are
buffered per authenticated peer, so a flooding peer fills only its own buffer.

Every signature is requested through `EffectCollector.request_sign_and_broadcast`. That
method refuses to sign a message that conflicts with an earlier one, and has each
message logged to disk before it is signed.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import CommitCertificate, MessageCode, ValidatorSet
from chandlery.node.consensus.effects import (
    CancelTimer,
    Effect,
    PersistSafetyRecord,
    ReportPeer,
    SetTimer,
    SignAndBroadcast,
)
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.messages import (
    AnySigned,
    BlockReference,
    Commit,
    CommitMessage,
    Evidence,
    Message,
    MessageDraft,
    Prepare,
    PreparedCertificate,
    PrepareMessage,
    Proposal,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.consensus.safety import (
    MESSAGE_SIGNING_ORDER,
    SigningDecision,
    SigningGuard,
)
from chandlery.node.primitives.types import Address, Hash32

MAX_RETAINED_ROUNDS = 8
MAX_FUTURE_MESSAGES_PER_PEER = 64
MAX_FUTURE_PROPOSALS_PER_PEER = 4
MAX_PEERS_WITH_BUFFERED_MESSAGES = 256


class ConsensusMessageStore:
    """The messages received from the validators at one height."""

    def __init__(self, validators: ValidatorSet) -> None:
        self._validators = validators
        self._proposals: dict[Address, dict[int, Signed[Proposal]]] = {}
        self._prepares: dict[Address, dict[int, Signed[Prepare]]] = {}
        self._commits: dict[Address, dict[int, Signed[Commit]]] = {}
        self._round_changes: dict[Address, RoundChangeMessage] = {}
        self._reported_equivocations: dict[tuple[Address, int], None] = {}
        self.highest_round_by_validator: dict[Address, int] = {}
        """The highest round in which each validator has sent a message."""
        self.highest_round = 0
        """The highest round in which any validator has sent a message."""
        self._last_seen_at_ms_by_validator: dict[Address, int] = {}

    def record_validator_activity(
        self, author: Address, round_: int, at_ms: int
    ) -> None:
        """Record that `author` is live and has reached at least `round_`."""
        if round_ >= self.highest_round_by_validator.get(author, 0):
            self.highest_round_by_validator[author] = round_
        if round_ > self.highest_round:
            self.highest_round = round_
        self._last_seen_at_ms_by_validator[author] = at_ms

    def add_proposal(self, signed: Signed[Proposal]) -> AnySigned | None:
        """Store a PROPOSAL and return None. If its author already sent a different
        PROPOSAL in the same round, return that earlier one instead.
        """
        return _store_message_unless_conflicting(
            self._proposals.setdefault(signed.author, {}), signed
        )

    def add_prepare(self, signed: Signed[Prepare]) -> AnySigned | None:
        """Store a PREPARE and return None. If its author already sent a different
        PREPARE in the same round, return that earlier one instead.
        """
        return _store_message_unless_conflicting(
            self._prepares.setdefault(signed.author, {}), signed
        )

    def add_commit(self, signed: Signed[Commit]) -> AnySigned | None:
        """Store a COMMIT and return None. If its author already sent a different COMMIT
        in the same round, return that earlier one instead.
        """
        return _store_message_unless_conflicting(
            self._commits.setdefault(signed.author, {}), signed
        )

    def add_round_change(self, message: RoundChangeMessage) -> AnySigned | None:
        """Store a ROUND_CHANGE and return None. Only the one with the highest round is
        kept for each validator.

        If the author already sent a different ROUND_CHANGE for the same round, return
        that earlier one instead.
        """
        signed = message.signed
        latest = self._round_changes.get(signed.author)
        if latest is None or signed.payload.round > latest.signed.payload.round:
            self._round_changes[signed.author] = message
            return None
        existing = latest.signed
        same_round = signed.payload.round == existing.payload.round
        return existing if same_round and signed.payload != existing.payload else None

    def equivocation_evidence(
        self, first: AnySigned, second: AnySigned
    ) -> Evidence | None:
        """Return evidence of equivocation, or None if it was already reported.

        Evidence is limited to one per validator, message type and height, so that a
        Byzantine validator cannot fill the disk.
        """
        key = (second.author, second.payload.code)
        if key in self._reported_equivocations:
            return None
        self._reported_equivocations[key] = None
        return Evidence(first, second)

    def prepares(self, round_: int, digest: Hash32) -> list[Signed[Prepare]]:
        """Return the PREPAREs for this round and block, in validator order."""
        return _votes_for_round_and_block(
            self._prepares, self._validators, round_, digest
        )

    def commits(self, round_: int, digest: Hash32) -> list[Signed[Commit]]:
        """Return the COMMITs for this round and block, in validator order."""
        return _votes_for_round_and_block(
            self._commits, self._validators, round_, digest
        )

    def round_changes(self, round_: int) -> list[RoundChangeMessage]:
        """Return the stored ROUND_CHANGEs for exactly `round_`, in validator order."""
        latest = (
            self._round_changes.get(address) for address in self._validators.addresses
        )
        return [m for m in latest if m and m.signed.payload.round == round_]

    def latest_messages_from_author(self, author: Address) -> list[Message]:
        """Return the author's latest ROUND_CHANGE, PREPARE and COMMIT, in order."""
        messages: list[Message] = []
        if author in self._round_changes:
            messages.append(self._round_changes[author])
        if prepares := self._prepares.get(author):
            messages.append(PrepareMessage(prepares[max(prepares)]))
        if commits := self._commits.get(author):
            messages.append(CommitMessage(commits[max(commits)]))
        return messages

    def senders_in_round(self, round_: int) -> tuple[tuple[Address, ...], ...]:
        """Return the senders of each message type in `round_`.

        The four tuples are for PROPOSAL, PREPARE, COMMIT and ROUND_CHANGE.
        """
        tables = (self._proposals, self._prepares, self._commits)
        addresses = self._validators.addresses
        authors = [
            tuple(w for w in addresses if round_ in k.get(w, {})) for k in tables
        ]
        change_senders = tuple(m.signed.author for m in self.round_changes(round_))
        return (*authors, change_senders)

    def has_message_since(self, since_ms: int, who: Address) -> bool:
        """Return whether a message from validator `who` arrived since `since_ms`."""
        last_heard_ms = self._last_seen_at_ms_by_validator.get(who)
        return last_heard_ms is not None and last_heard_ms >= since_ms

    def nth_highest_validator_round(
        self, count: int, apart_from: Address | None
    ) -> int:
        """Return the highest round that at least `count` validators have reached, or 0.
        The validator `apart_from` is not counted.
        """
        rounds = [
            r
            for author, r in self.highest_round_by_validator.items()
            if author != apart_from
        ]
        rounds.sort(reverse=True)
        return rounds[count - 1] if len(rounds) >= count else 0

    def rounds_of_online_validators(
        self, since_ms: int, apart_from: Address | None
    ) -> list[int]:
        """Return, sorted, the highest round of each validator that has sent a message
        since `since_ms`. The validator `apart_from` is left out.
        """
        return sorted(
            round_
            for author, round_ in self.highest_round_by_validator.items()
            if author != apart_from and self.has_message_since(since_ms, author)
        )


def _store_message_unless_conflicting[
    PayloadT: (Proposal, Prepare, Commit, RoundChange)
](
    rounds: dict[int, Signed[PayloadT]], signed: Signed[PayloadT]
) -> Signed[PayloadT] | None:
    """Store the message `signed` under its round and return None. If a different
    message is already stored for that round, return the stored message instead.

    Only the latest MAX_RETAINED_ROUNDS rounds are kept.
    """
    round_ = signed.payload.round
    existing = rounds.get(round_)
    if existing is not None:
        return existing if existing.payload != signed.payload else None
    rounds[round_] = signed
    if len(rounds) > MAX_RETAINED_ROUNDS:
        del rounds[min(rounds)]
    return None


def _votes_for_round_and_block[VoteT: (Prepare, Commit)](
    by_author: dict[Address, dict[int, Signed[VoteT]]],
    validators: ValidatorSet,
    round_: int,
    digest: Hash32,
) -> list[Signed[VoteT]]:
    return [
        signed
        for author in validators.addresses
        if author in by_author
        and (signed := by_author[author].get(round_)) is not None
        and signed.payload.digest == digest
    ]


class FutureMessageBuffer:
    """A bounded buffer, per peer, of the latest consensus messages for future heights.

    Older messages can be dropped safely. A node that is so far behind that the buffer
    overflows downloads the missing blocks through block sync instead.
    """

    def __init__(self) -> None:
        self._messages: dict[Address, deque[Message]] = {}
        self._proposals: dict[Address, deque[Message]] = {}

    def add(self, peer: Address, message: Message) -> None:
        """Buffer a message, evicting the peer's oldest one if its buffer is full."""
        is_proposal = isinstance(message, ProposalMessage)
        buffer = self._proposals if is_proposal else self._messages
        if peer not in buffer:
            if len(buffer) >= MAX_PEERS_WITH_BUFFERED_MESSAGES:
                return
            limit = (
                MAX_FUTURE_PROPOSALS_PER_PEER
                if is_proposal
                else MAX_FUTURE_MESSAGES_PER_PEER
            )
            buffer[peer] = deque(maxlen=limit)
        buffer[peer].append(message)

    def pop_messages_for_height(self, height: int) -> list[tuple[Address, Message]]:
        """Remove and return the messages for `height`, PROPOSALs first.

        Messages for earlier heights are discarded.
        """
        due_messages: list[tuple[Address, Message]] = []
        for buffer in (self._proposals, self._messages):
            for peer in list(buffer):
                messages = buffer.pop(peer)
                later = [m for m in messages if m.signed.payload.height > height]
                due_messages += [
                    (peer, m) for m in messages if m.signed.payload.height == height
                ]
                if later:
                    buffer[peer] = deque(later, maxlen=messages.maxlen)
        return due_messages

    def __len__(self) -> int:
        buffers = (*self._proposals.values(), *self._messages.values())
        return sum(len(messages) for messages in buffers)


MAX_PROPOSED_BLOCKS_PER_HEIGHT = 8
"""Maximum number of proposed blocks remembered per height. The oldest are evicted."""
MAX_RELAYED_MESSAGES_PER_AUTHOR = 16
"""Maximum number of messages relayed per validator and retransmission interval.

An honest validator sends at most four messages per round. The limit stops a Byzantine
validator from flooding peers with messages for ever higher rounds.
"""


class RoundPhase(StrEnum):
    """The progress of the current round on this node."""

    NOT_STARTED = "waiting"  # Round 0 has not begun; there is nothing to propose yet.
    PROPOSAL = "proposal"  # The round's PROPOSAL has not arrived yet.
    VALIDATING = "validating"  # The block is being fetched and executed.
    PREPARE = "prepare"  # The node is waiting for a quorum of PREPAREs.
    COMMIT = "commit"  # The node is waiting for a quorum of COMMITs.
    FINAL = "final"  # A quorum committed; the block is not stored yet.


@dataclass(frozen=True, slots=True)
class ProposalJustification:
    """The messages that entitle this node to propose a block in a round.

    The set of messages is fixed when the node starts to build its block. A ROUND_CHANGE
    that arrives later is not added, because it could require proposing a different
    block.
    """

    reproposed_block_hash: Hash32 | None
    """The digest of the block to propose again, or None for a new block."""
    round_changes: tuple[Signed[RoundChange], ...] = ()
    prepares: tuple[Signed[Prepare], ...] = ()


@dataclass(slots=True)
class HeightState:
    """The consensus state of one height. Each height starts with a new instance."""

    parent: Header
    validators: ValidatorSet
    started_at_ms: int
    may_sign: bool
    """Whether this node may sign consensus messages at this height. If not, it only
    observes the other validators' votes.
    """
    signing_refusal_reason: str
    """The reason why this node may not sign at this height; empty if it may."""
    turns_missed_by_proposer: int
    """Number of consecutive recent turns that the proposer of round 0 has missed. A
    validator misses its turn when it is first in line to propose but another
    validator's block becomes final.
    """
    timeout_backoff_exponent: int
    """Number of times that every timeout is doubled because the last block was slow."""
    message_log: ConsensusMessageStore
    proposal_timeout_ms: int
    """Milliseconds to wait for a PROPOSAL in round 0 before the round times out."""
    round_zero_started_at_ms: int | None = None
    """The time at which round 0 began on this node. None if the round has not begun
    yet, or if this node received the PROPOSAL before it started the round itself.
    """
    height: int = field(init=False)
    round: int = 0
    phase: RoundPhase = RoundPhase.NOT_STARTED
    accepted_proposal: ProposalMessage | None = None
    proposal_accepted_at_ms: int = 0
    own_proposal_justification: ProposalJustification | None = None
    prepared_certificate: PreparedCertificate | None = None
    commit_certificate: CommitCertificate | None = None
    is_block_commit_requested: bool = False
    """Whether the engine has already requested (with CommitBlock) that this height's
    final block be stored.
    """
    proposed_blocks_by_hash: dict[Hash32, BlockReference] = field(default_factory=dict)
    valid_block_hashes: dict[Hash32, None] = field(default_factory=dict)
    fetched_block_hashes: dict[Hash32, None] = field(default_factory=dict)
    """The blocks in `proposed_blocks_by_hash` whose bodies were fetched with
    ObtainBlock.
    """
    requested_block_hashes: dict[Hash32, None] = field(default_factory=dict)
    """The prepared blocks that were requested in this round and have not arrived."""
    own_messages: dict[MessageCode, Message] = field(default_factory=dict)
    """This node's latest message of each type, kept for retransmission."""
    is_quorum_in_current_round: bool = False
    """Whether a quorum of validators has reached the current round (see
    `RoundManager.restart_or_shorten_round_timer`).
    """
    timed_out_active_round_count: int = 0
    """Number of consecutive rounds that timed out despite being active. A round is
    active if its PROPOSAL was accepted or, after round 0, if a quorum is live.
    """
    round_timeout_doublings: int = 0
    """Number of times that the current round's timeout is doubled. These doublings are
    in addition to those in `timeout_backoff_exponent`, which apply to every round of
    the height.
    """
    stalled_round_count: int = 0
    """Number of consecutive rounds that timed out although a quorum of validators was
    online. Validators that are two or more rounds behind this node do not count as
    online.
    """
    round_entered_speculatively: int | None = None
    """The round to which this node skipped on the word of fewer than f+1 validators.
    None once a quorum has joined this node.
    """
    latest_justified_proposal: ProposalMessage | None = None
    """The latest PROPOSAL that passed QBFT's justification check. This node keeps the
    message after its round has ended, because peers may still need to have it relayed.
    """
    proposal_arrivals: dict[int, tuple[Hash32, int]] = field(default_factory=dict)
    """The block hash and arrival time of the latest MAX_RETAINED_ROUNDS justified
    PROPOSALs, by round. On a slow network, a round's COMMITs arrive after its timeout.
    """

    def __post_init__(self) -> None:
        self.height = self.parent.number + 1

    def proposer(self, round_: int) -> Address:
        """Return the proposer of `round_` at this height."""
        return self.validators.proposer(self.parent.coinbase, round_)

    def enter_round(self, round_: int) -> None:
        """Enter `round_` and reset the per-round state."""
        self.round = round_
        self.phase = RoundPhase.PROPOSAL
        self.accepted_proposal = None
        self.own_proposal_justification = None
        self.is_quorum_in_current_round = False
        self.requested_block_hashes.clear()

    def record_justified_proposal(self, message: ProposalMessage, at_ms: int) -> None:
        """Record the PROPOSAL of a later round than any before."""
        self.latest_justified_proposal = message
        payload = message.signed.payload
        self.proposal_arrivals[payload.round] = (payload.digest, at_ms)
        if len(self.proposal_arrivals) > MAX_RETAINED_ROUNDS:
            del self.proposal_arrivals[min(self.proposal_arrivals)]

    def proposed_at_ms(self, digest: Hash32) -> int | None:
        """Return when the PROPOSAL that made this block final arrived, or None. For a
        block from sync, whose round is unknown here, the latest PROPOSAL counts.
        """
        certificate = self.commit_certificate
        for round_ in sorted(self.proposal_arrivals, reverse=True):
            proposed, at_ms = self.proposal_arrivals[round_]
            is_final_round = certificate is None or certificate.round == round_
            if proposed == digest and is_final_round:
                return at_ms
        return None

    def has_block_body(self, digest: Hash32) -> bool:
        """Return whether this node has the whole block, and not only its header."""
        return digest in self.valid_block_hashes or digest in self.fetched_block_hashes

    def remember_block(self, block: BlockReference) -> None:
        """Remember a proposed block. Above MAX_PROPOSED_BLOCKS_PER_HEIGHT, evict the
        oldest block other than the prepared block and the current round's proposal.
        """
        self.proposed_blocks_by_hash.setdefault(block.digest, block)
        if len(self.proposed_blocks_by_hash) <= MAX_PROPOSED_BLOCKS_PER_HEIGHT:
            return
        pinned_hashes = [block.digest]
        if self.prepared_certificate:
            pinned_hashes.append(self.prepared_certificate.digest)
        if self.accepted_proposal:
            pinned_hashes.append(self.accepted_proposal.block.digest)
        oldest = next(
            digest
            for digest in self.proposed_blocks_by_hash
            if digest not in pinned_hashes
        )
        del self.proposed_blocks_by_hash[oldest]
        self.valid_block_hashes.pop(oldest, None)
        self.fetched_block_hashes.pop(oldest, None)


class RelayPeerSelector:
    """Chooses the peers to which a consensus message is relayed: those with no direct
    connection to the message's author.

    Each message is relayed only once, to prevent loops. A validator signs its messages
    in a fixed order of round and type. So a message is new if it comes later in that
    order than the last message relayed for the same validator.
    """

    def __init__(self) -> None:
        self.target_peers_by_author: dict[Address, tuple[Address, ...]] = {}
        """Maps each validator to the peers that have no direct connection to that
        validator.
        """
        self._last_round_and_phase_by_author: dict[Address, tuple[int, int]] = {}
        self._relay_count_by_author: dict[Address, int] = {}

    def begin_height(self) -> None:
        """Forget which messages were relayed at the previous height."""
        self._last_round_and_phase_by_author.clear()
        self._relay_count_by_author.clear()

    def begin_resend_interval(self) -> None:
        """Start a new retransmission interval, in which up to
        MAX_RELAYED_MESSAGES_PER_AUTHOR messages of each validator may be relayed.
        """
        self._relay_count_by_author.clear()

    def relay_targets(self, source: Address | None, message: Message) -> list[Address]:
        """Return the peers to which `message` should be relayed. The message came from
        the peer `source`, which is left out.

        The list is empty if the message was relayed before. It is also empty once the
        message's author has used up its MAX_RELAYED_MESSAGES_PER_AUTHOR for this
        retransmission interval.
        """
        author = message.signed.author
        payload = message.signed.payload
        peers = self.target_peers_by_author.get(author)
        if not peers:
            return []
        progress = payload.round, MESSAGE_SIGNING_ORDER.index(payload.code)
        count = self._relay_count_by_author.get(author, 0)
        if (
            progress <= self._last_round_and_phase_by_author.get(author, (-1, 0))
            or count >= MAX_RELAYED_MESSAGES_PER_AUTHOR
        ):
            return []
        self._last_round_and_phase_by_author[author] = progress
        self._relay_count_by_author[author] = count + 1
        return [peer for peer in peers if peer != source]


class EffectCollector:
    """Collects the actions (effects) that the consensus engine requests while it
    handles one event. It also tracks the deadlines of the engine's timers.
    """

    def __init__(self, guard: SigningGuard) -> None:
        self.signing_guard = guard
        self.relay_router = RelayPeerSelector()
        self.now_ms = 0
        self.timer_deadlines_ms: dict[TimerKind, int] = {}
        """When each timer that is set expires, in monotonic milliseconds."""
        self._effects: list[Effect] = []

    def drain(self) -> list[Effect]:
        """Return the collected effects in order, and clear the list."""
        effects = self._effects
        self._effects = []
        return effects

    def emit(self, effect: Effect) -> None:
        """Add an action to the list that the current `QbftEngine.step` call will
        return.
        """
        self._effects.append(effect)

    def request_sign_and_broadcast(
        self, draft: MessageDraft, state: HeightState
    ) -> None:
        """Request three steps for the unsigned message `draft`: log it to disk, sign it
        and broadcast it.

        Do nothing if the message conflicts with one that this validator signed earlier.
        """
        if not state.may_sign:
            return
        decision = self.signing_guard.decide_whether_to_sign(draft.payload)
        if decision is SigningDecision.REFUSE:
            return
        if decision is SigningDecision.LOG_THEN_SIGN:
            record = self.signing_guard.record_payload_to_sign(
                draft.payload, state.prepared_certificate
            )
            self.emit(PersistSafetyRecord(record))
        self.emit(SignAndBroadcast(draft))

    def set_timer(self, kind: TimerKind, wait_ms: int, state: HeightState) -> None:
        """Set or replace the timer of this kind for the current round."""
        self.timer_deadlines_ms[kind] = self.now_ms + wait_ms
        self.rearm_timer(kind, state)

    def rearm_timer(self, kind: TimerKind, state: HeightState) -> None:
        """Emit SetTimer again for a timer that is already set."""
        deadline_ms = self.timer_deadlines_ms[kind]
        is_extendable = kind is TimerKind.ROUND and (
            state.round == 0
            or state.is_quorum_in_current_round
            or state.accepted_proposal is not None
        )
        self.emit(SetTimer(kind, deadline_ms, state.height, state.round, is_extendable))

    def shorten_timer(self, kind: TimerKind, wait_ms: int, state: HeightState) -> None:
        """Shorten a running timer so that it fires within `wait_ms`."""
        deadline_ms = self.now_ms + wait_ms
        if self.timer_deadlines_ms.get(kind, 0) > deadline_ms:
            self.timer_deadlines_ms[kind] = deadline_ms
            self.emit(SetTimer(kind, deadline_ms, state.height, state.round))

    def cancel_timer(self, kind: TimerKind) -> None:
        """Cancel the timer of this kind if it is set."""
        if self.timer_deadlines_ms.pop(kind, None) is not None:
            self.emit(CancelTimer(kind))

    def cancel_all_timers(self) -> None:
        """Cancel all timers."""
        for kind in TimerKind:
            self.cancel_timer(kind)

    def report_peer_violation(self, peer: Address | None, reason: str) -> None:
        """Report a protocol violation by `peer`. Do nothing if `peer` is None, which
        stands for this node itself.
        """
        if peer is not None:
            self.emit(ReportPeer(peer, reason))
