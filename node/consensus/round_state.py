"""The engine's state at the current height: received messages, round and effects.

Message storage is bounded. `MessageLog` keeps each validator's PROPOSALs, PREPAREs and
COMMITs from its latest ROUNDS_KEPT rounds, and its latest ROUND_CHANGE. A second,
different payload of the same type and round is recorded as evidence and otherwise
ignored. Messages for later heights are buffered per authenticated peer, so a flooding
peer fills only its own buffer.

Every signature is requested through `Outbox.sign`. It refuses whatever the safety log
forbids, and has the safety record made durable before the message is signed.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeVar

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
    Draft,
    Evidence,
    Message,
    P,
    Prepare,
    PreparedCertificate,
    PrepareMessage,
    Proposal,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.consensus.safety import ORDER, Permit, SigningGuard
from chandlery.node.primitives.types import Address, Hash32

ROUNDS_KEPT = 8
FUTURE_MESSAGES_PER_PEER = 64
FUTURE_PROPOSALS_PER_PEER = 4
FUTURE_PEERS = 256

B = TypeVar("B", Prepare, Commit)


class MessageLog:
    """The messages received from the validators at one height."""

    def __init__(self, validators: ValidatorSet) -> None:
        self._validators = validators
        self._proposals: dict[Address, dict[int, Signed[Proposal]]] = {}
        self._prepares: dict[Address, dict[int, Signed[Prepare]]] = {}
        self._commits: dict[Address, dict[int, Signed[Commit]]] = {}
        self._round_changes: dict[Address, RoundChangeMessage] = {}
        self._accused: dict[tuple[Address, int], None] = {}
        self.reached: dict[Address, int] = {}
        """The highest round in which each validator has sent a message."""
        self.highest = 0
        """The highest round in which any validator has sent a message."""
        self._heard_ms: dict[Address, int] = {}

    def hear(self, author: Address, round_: int, at_ms: int) -> None:
        """Record that `author` is live and has reached at least `round_`."""
        if round_ >= self.reached.get(author, 0):
            self.reached[author] = round_
        if round_ > self.highest:
            self.highest = round_
        self._heard_ms[author] = at_ms

    def add_proposal(self, signed: Signed[Proposal]) -> AnySigned | None:
        """Store a PROPOSAL, or return the stored one that conflicts with it."""
        return _keep(self._proposals.setdefault(signed.author, {}), signed)

    def add_prepare(self, signed: Signed[Prepare]) -> AnySigned | None:
        """Store a PREPARE, or return the stored one that conflicts with it."""
        return _keep(self._prepares.setdefault(signed.author, {}), signed)

    def add_commit(self, signed: Signed[Commit]) -> AnySigned | None:
        """Store a COMMIT, or return the stored one that conflicts with it."""
        return _keep(self._commits.setdefault(signed.author, {}), signed)

    def add_round_change(self, message: RoundChangeMessage) -> AnySigned | None:
        """Store a ROUND_CHANGE if it is the author's latest.

        Return the stored one instead if it is for the same round and conflicts.
        """
        signed = message.signed
        latest = self._round_changes.get(signed.author)
        if latest is None or signed.payload.round > latest.signed.payload.round:
            self._round_changes[signed.author] = message
            return None
        known = latest.signed
        same_round = signed.payload.round == known.payload.round
        return known if same_round and signed.payload != known.payload else None

    def accuse(self, first: AnySigned, second: AnySigned) -> Evidence | None:
        """Return evidence of equivocation, or None if it was already reported.

        Evidence is limited to one per validator, message type and height, so that a
        Byzantine validator cannot fill the disk.
        """
        key = (second.author, second.payload.code)
        if key in self._accused:
            return None
        self._accused[key] = None
        return Evidence(first, second)

    def prepares(self, round_: int, digest: Hash32) -> list[Signed[Prepare]]:
        """Return the PREPAREs for this round and block, in validator order."""
        return _matching(self._prepares, self._validators, round_, digest)

    def commits(self, round_: int, digest: Hash32) -> list[Signed[Commit]]:
        """Return the COMMITs for this round and block, in validator order."""
        return _matching(self._commits, self._validators, round_, digest)

    def round_changes(self, round_: int) -> list[RoundChangeMessage]:
        """Return the stored ROUND_CHANGEs for exactly `round_`, in validator order."""
        latest = (self._round_changes.get(who) for who in self._validators.addresses)
        return [m for m in latest if m and m.signed.payload.round == round_]

    def newest_of(self, author: Address) -> list[Message]:
        """Return the author's latest ROUND_CHANGE, PREPARE and COMMIT, in order."""
        found: list[Message] = []
        if author in self._round_changes:
            found.append(self._round_changes[author])
        if prepares := self._prepares.get(author):
            found.append(PrepareMessage(prepares[max(prepares)]))
        if commits := self._commits.get(author):
            found.append(CommitMessage(commits[max(commits)]))
        return found

    def authors_in(self, round_: int) -> tuple[tuple[Address, ...], ...]:
        """Return the senders of each message type in `round_`.

        The four tuples are for PROPOSAL, PREPARE, COMMIT and ROUND_CHANGE.
        """
        kinds = (self._proposals, self._prepares, self._commits)
        order = self._validators.addresses
        authors = [tuple(w for w in order if round_ in k.get(w, {})) for k in kinds]
        changed = tuple(m.signed.author for m in self.round_changes(round_))
        return (*authors, changed)

    def is_heard_since(self, since_ms: int, who: Address) -> bool:
        """Return whether a message from validator `who` arrived since `since_ms`."""
        heard_ms = self._heard_ms.get(who)
        return heard_ms is not None and heard_ms >= since_ms

    def round_reached_by(self, count: int, apart_from: Address | None) -> int:
        """Return the highest round that `count` other validators have reached, or 0."""
        others = [r for who, r in self.reached.items() if who != apart_from]
        others.sort(reverse=True)
        return others[count - 1] if len(others) >= count else 0

    def rounds_of_present(self, since_ms: int, apart_from: Address | None) -> list[int]:
        """Return the sorted rounds of the other validators active since `since_ms`."""
        return sorted(
            round_
            for who, round_ in self.reached.items()
            if who != apart_from and self.is_heard_since(since_ms, who)
        )


def _keep(rounds: dict[int, Signed[P]], signed: Signed[P]) -> Signed[P] | None:
    """Store `signed`, or return the stored payload of its round that conflicts.

    Only the latest ROUNDS_KEPT rounds are kept.
    """
    round_ = signed.payload.round
    known = rounds.get(round_)
    if known is not None:
        return known if known.payload != signed.payload else None
    rounds[round_] = signed
    if len(rounds) > ROUNDS_KEPT:
        del rounds[min(rounds)]
    return None


def _matching(
    kept: dict[Address, dict[int, Signed[B]]],
    validators: ValidatorSet,
    round_: int,
    digest: Hash32,
) -> list[Signed[B]]:
    return [
        signed
        for who in validators.addresses
        if who in kept
        and (signed := kept[who].get(round_)) is not None
        and signed.payload.digest == digest
    ]


class FutureWindow:
    """A bounded buffer, per peer, of the latest messages for future heights.

    A node that is far enough behind to overflow the buffer catches up by sync, and then
    needs only the latest messages.
    """

    def __init__(self) -> None:
        self._messages: dict[Address, deque[Message]] = {}
        self._proposals: dict[Address, deque[Message]] = {}

    def add(self, peer: Address, message: Message) -> None:
        """Buffer a message, evicting the peer's oldest one if its buffer is full."""
        is_proposal = isinstance(message, ProposalMessage)
        kept = self._proposals if is_proposal else self._messages
        if peer not in kept:
            if len(kept) >= FUTURE_PEERS:
                return
            limit = (
                FUTURE_PROPOSALS_PER_PEER if is_proposal else FUTURE_MESSAGES_PER_PEER
            )
            kept[peer] = deque(maxlen=limit)
        kept[peer].append(message)

    def take(self, height: int) -> list[tuple[Address, Message]]:
        """Remove and return the messages for `height`, PROPOSALs first.

        Messages for earlier heights are discarded.
        """
        taken: list[tuple[Address, Message]] = []
        for kept in (self._proposals, self._messages):
            for peer in list(kept):
                messages = kept.pop(peer)
                later = [m for m in messages if m.signed.payload.height > height]
                taken += [
                    (peer, m) for m in messages if m.signed.payload.height == height
                ]
                if later:
                    kept[peer] = deque(later, maxlen=messages.maxlen)
        return taken

    def __len__(self) -> int:
        kept = (*self._proposals.values(), *self._messages.values())
        return sum(len(messages) for messages in kept)


MAX_KNOWN_BLOCKS = 8
"""Maximum number of proposed blocks remembered per height. The oldest are evicted."""
RELAY_QUOTA = 16
"""Maximum number of new messages relayed per validator and retransmission interval. An
honest validator sends four per round; a Byzantine one could run through rounds without
limit.
"""


class Phase(StrEnum):
    """The progress of the current round on this node."""

    WAITING = "waiting"  # Round 0 has not begun; there is nothing to propose yet.
    PROPOSAL = "proposal"  # The round's PROPOSAL has not arrived yet.
    VALIDATING = "validating"  # The block is being fetched and executed.
    PREPARE = "prepare"  # The node is waiting for a quorum of PREPAREs.
    COMMIT = "commit"  # The node is waiting for a quorum of COMMITs.
    FINAL = "final"  # A quorum committed; the block is not stored yet.


@dataclass(frozen=True, slots=True)
class Justification:
    """The messages that entitle this node to propose in a round.

    They are fixed when the node starts its proposal. Otherwise a late ROUND_CHANGE with
    a prepared block would invalidate the new block that is being built.
    """

    digest: Hash32 | None
    """The digest of the block to propose again, or None for a new block."""
    round_changes: tuple[Signed[RoundChange], ...] = ()
    prepares: tuple[Signed[Prepare], ...] = ()


@dataclass(slots=True)
class HeightState:
    """The consensus state of one height. Each height starts with a new instance."""

    parent: Header
    validators: ValidatorSet
    started_ms: int
    active: bool
    """Whether this node may sign as a validator at this height, or only follows."""
    refusal: str
    """The reason why this node may not sign at this height; empty if it may."""
    missed: int
    """Number of consecutive recent turns that the round 0 proposer missed."""
    patience: int
    """Number of times that every timeout is doubled because the last block was slow."""
    log: MessageLog
    proposal_wait_ms: int
    """The time that round 0 waits for its PROPOSAL."""
    begun_ms: int | None = None
    """When round 0 began on this node; None if the PROPOSAL arrived first."""
    height: int = field(init=False)
    round: int = 0
    phase: Phase = Phase.WAITING
    accepted: ProposalMessage | None = None
    accepted_ms: int = 0
    justification: Justification | None = None
    prepared: PreparedCertificate | None = None
    certificate: CommitCertificate | None = None
    is_stored: bool = False
    """Whether the CommitBlock effect has been emitted."""
    blocks: dict[Hash32, BlockReference] = field(default_factory=dict)
    valid: dict[Hash32, None] = field(default_factory=dict)
    own: dict[MessageCode, Message] = field(default_factory=dict)
    """This node's latest message of each type, kept for retransmission."""
    is_live: bool = False
    """Whether a quorum has been present in this round (`Rounds.on_presence`)."""
    failed_live: int = 0
    """Number of consecutive rounds that failed despite a quorum or a PROPOSAL."""
    doublings: int = 0
    """Number of times that this round's timeout is doubled, on top of `patience`."""
    in_vain: int = 0
    """Number of consecutive timeouts at which a quorum of live validators was in the
    previous round or a later one.
    """
    justified: ProposalMessage | None = None
    """The latest justified PROPOSAL, which is relayed even after its round ends."""

    def __post_init__(self) -> None:
        self.height = self.parent.number + 1

    def proposer(self, round_: int) -> Address:
        """Return the proposer of `round_` at this height."""
        return self.validators.proposer(self.parent.coinbase, round_)

    def enter(self, round_: int) -> None:
        """Enter `round_` and reset the per-round state."""
        self.round = round_
        self.phase = Phase.PROPOSAL
        self.accepted = None
        self.justification = None
        self.is_live = False

    def remember(self, block: BlockReference) -> None:
        """Remember a proposed block, evicting the oldest unneeded one at the limit."""
        self.blocks.setdefault(block.digest, block)
        if len(self.blocks) <= MAX_KNOWN_BLOCKS:
            return
        needed = [block.digest]
        if self.prepared:
            needed.append(self.prepared.digest)
        if self.accepted:
            needed.append(self.accepted.block.digest)
        oldest = next(digest for digest in self.blocks if digest not in needed)
        del self.blocks[oldest]
        self.valid.pop(oldest, None)


class Relay:
    """Chooses the peers to relay a message to: those with no link to its author.

    Each message is relayed only once, to prevent loops. A validator signs in a fixed
    order (`SigningGuard`), so a message is new if it comes after the last one relayed
    for that validator.
    """

    def __init__(self) -> None:
        self.routes: dict[Address, tuple[Address, ...]] = {}
        """Maps each author to the peers that have no link to it."""
        self._newest: dict[Address, tuple[int, int]] = {}
        self._counts: dict[Address, int] = {}

    def begin_height(self) -> None:
        """Forget which messages were relayed at the previous height."""
        self._newest.clear()
        self._counts.clear()

    def begin_interval(self) -> None:
        """Let each author have RELAY_QUOTA more messages relayed."""
        self._counts.clear()

    def peers_for(self, source: Address | None, message: Message) -> list[Address]:
        """Return the peers to relay `message` to, excluding its `source`.

        The list is empty if the message is not new or its author's quota is used up.
        """
        author, payload = message.signed.author, message.signed.payload
        peers = self.routes.get(author)
        if not peers:
            return []
        place = payload.round, ORDER.index(payload.code)
        count = self._counts.get(author, 0)
        if place <= self._newest.get(author, (-1, 0)) or count >= RELAY_QUOTA:
            return []
        self._newest[author] = place
        self._counts[author] = count + 1
        return [peer for peer in peers if peer != source]


class Outbox:
    """Collects the effects of one engine step, and tracks timers across steps."""

    def __init__(self, guard: SigningGuard) -> None:
        self.guard = guard
        self.relay = Relay()
        self.now_ms = 0
        self.deadlines: dict[TimerKind, int] = {}
        """When each timer that is set expires, in monotonic milliseconds."""
        self._effects: list[Effect] = []

    def take(self) -> list[Effect]:
        """Return the collected effects in order, and clear the list."""
        effects, self._effects = self._effects, []
        return effects

    def emit(self, effect: Effect) -> None:
        """Append an effect to the current step's list."""
        self._effects.append(effect)

    def sign(self, draft: Draft, state: HeightState) -> None:
        """Emit the effects that log, sign and broadcast `draft`.

        Nothing is emitted if the draft conflicts with an earlier signature.
        """
        if not state.active:
            return
        permit = self.guard.permit(draft.payload)
        if permit is Permit.NEVER:
            return
        if permit is Permit.NEW:
            record = self.guard.note(draft.payload, state.prepared)
            self.emit(PersistSafetyRecord(record))
        self.emit(SignAndBroadcast(draft))

    def set_timer(self, kind: TimerKind, wait_ms: int, state: HeightState) -> None:
        """Set or replace the timer of this kind for the current round."""
        self.deadlines[kind] = self.now_ms + wait_ms
        self.rearm(kind, state)

    def rearm(self, kind: TimerKind, state: HeightState) -> None:
        """Emit SetTimer again for a timer that is already set."""
        deadline_ms = self.deadlines[kind]
        self.emit(SetTimer(kind, deadline_ms, state.height, state.round))

    def hasten(self, kind: TimerKind, wait_ms: int, state: HeightState) -> None:
        """Shorten a running timer so that it fires within `wait_ms`."""
        if self.deadlines.get(kind, 0) > self.now_ms + wait_ms:
            self.set_timer(kind, wait_ms, state)

    def cancel(self, kind: TimerKind) -> None:
        """Cancel the timer of this kind if it is set."""
        if self.deadlines.pop(kind, None) is not None:
            self.emit(CancelTimer(kind))

    def cancel_all(self) -> None:
        """Cancel all timers."""
        for kind in TimerKind:
            self.cancel(kind)

    def report(self, peer: Address | None, reason: str) -> None:
        """Report a protocol violation by `peer`; None (this node) is not reported."""
        if peer is not None:
            self.emit(ReportPeer(peer, reason))
