"""The engine's state for the current height: the messages it has heard, where the round
stands, and its outgoing effects.

Messages are kept within limits. `MessageLog` has each validator's PROPOSALs, PREPAREs
and COMMITs of its newest ROUNDS_KEPT rounds, and its latest ROUND_CHANGE. A second,
different payload for the same (kind, round) is evidence and otherwise ignored. Messages
for later heights are stored in a window per authenticated peer, so that a flooding peer
only fills its own.

`Outbox.sign` is the only place where anything is signed: it refuses whatever the safety
log forbids, and requests durability before the signature.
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
    """What the validators of one height said."""

    def __init__(self, validators: ValidatorSet) -> None:
        """Empty, for this set."""
        self._validators = validators
        self._proposals: dict[Address, dict[int, Signed[Proposal]]] = {}
        self._prepares: dict[Address, dict[int, Signed[Prepare]]] = {}
        self._commits: dict[Address, dict[int, Signed[Commit]]] = {}
        self._round_changes: dict[Address, RoundChangeMessage] = {}
        self._accused: dict[tuple[Address, int], None] = {}
        self.reached: dict[Address, int] = {}
        """The latest round each validator was heard in."""
        self.highest = 0
        """The latest round of them all."""
        self._heard_ms: dict[Address, int] = {}

    def hear(self, author: Address, round_: int, at_ms: int) -> None:
        """The validator is there, and in this round or a later one."""
        if round_ >= self.reached.get(author, 0):
            self.reached[author] = round_
        if round_ > self.highest:
            self.highest = round_
        self._heard_ms[author] = at_ms

    def add_proposal(self, signed: Signed[Proposal]) -> AnySigned | None:
        """Keep it; the different one kept before, if any."""
        return _keep(self._proposals.setdefault(signed.author, {}), signed)

    def add_prepare(self, signed: Signed[Prepare]) -> AnySigned | None:
        """Keep it; the different one kept before, if any."""
        return _keep(self._prepares.setdefault(signed.author, {}), signed)

    def add_commit(self, signed: Signed[Commit]) -> AnySigned | None:
        """Keep it; the different one kept before, if any."""
        return _keep(self._commits.setdefault(signed.author, {}), signed)

    def add_round_change(self, message: RoundChangeMessage) -> AnySigned | None:
        """Keep it if it is the author's latest; the different one of the same round."""
        signed = message.signed
        latest = self._round_changes.get(signed.author)
        if latest is None or signed.payload.round > latest.signed.payload.round:
            self._round_changes[signed.author] = message
            return None
        known = latest.signed
        same_round = signed.payload.round == known.payload.round
        return known if same_round and signed.payload != known.payload else None

    def accuse(self, first: AnySigned, second: AnySigned) -> Evidence | None:
        """Evidence, once per validator, kind and height: a liar fills no disk."""
        key = (second.author, second.payload.code)
        if key in self._accused:
            return None
        self._accused[key] = None
        return Evidence(first, second)

    def prepares(self, round_: int, digest: Hash32) -> list[Signed[Prepare]]:
        """PREPAREs of this round for this block, in the validators' order."""
        return _matching(self._prepares, self._validators, round_, digest)

    def commits(self, round_: int, digest: Hash32) -> list[Signed[Commit]]:
        """COMMITs of this round for this block, in the validators' order."""
        return _matching(self._commits, self._validators, round_, digest)

    def round_changes(self, round_: int) -> list[RoundChangeMessage]:
        """The latest ROUND_CHANGEs that are for exactly this round, in order."""
        latest = (self._round_changes.get(who) for who in self._validators.addresses)
        return [m for m in latest if m and m.signed.payload.round == round_]

    def newest_of(self, author: Address) -> list[Message]:
        """The newest message of each kind but PROPOSAL, in the order of a round."""
        found: list[Message] = []
        if author in self._round_changes:
            found.append(self._round_changes[author])
        if prepares := self._prepares.get(author):
            found.append(PrepareMessage(prepares[max(prepares)]))
        if commits := self._commits.get(author):
            found.append(CommitMessage(commits[max(commits)]))
        return found

    def authors_in(self, round_: int) -> tuple[tuple[Address, ...], ...]:
        """Who sent a PROPOSAL, PREPARE, COMMIT, ROUND_CHANGE of this round."""
        kinds = (self._proposals, self._prepares, self._commits)
        order = self._validators.addresses
        authors = [tuple(w for w in order if round_ in k.get(w, {})) for k in kinds]
        changed = tuple(m.signed.author for m in self.round_changes(round_))
        return (*authors, changed)

    def is_heard_since(self, since_ms: int, who: Address) -> bool:
        """Whether the validator said anything since then."""
        heard_ms = self._heard_ms.get(who)
        return heard_ms is not None and heard_ms >= since_ms

    def round_reached_by(self, count: int, apart_from: Address | None) -> int:
        """The `count`-th largest of the other validators' latest rounds; 0 if fewer."""
        others = [r for who, r in self.reached.items() if who != apart_from]
        others.sort(reverse=True)
        return others[count - 1] if len(others) >= count else 0

    def rounds_of_present(self, since_ms: int, apart_from: Address | None) -> list[int]:
        """Latest rounds of the other validators heard since then, ascending."""
        return sorted(
            round_
            for who, round_ in self.reached.items()
            if who != apart_from and self.is_heard_since(since_ms, who)
        )


def _keep(rounds: dict[int, Signed[P]], signed: Signed[P]) -> Signed[P] | None:
    """Keep the newest rounds; the different one of the same round, if any."""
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
    """Messages of heights to come, a bounded number of each peer, the newest ones.

    A node so far behind that the window overflows catches up by sync, and then the
    newest are the ones it needs.
    """

    def __init__(self) -> None:
        """Empty."""
        self._messages: dict[Address, deque[Message]] = {}
        self._proposals: dict[Address, deque[Message]] = {}

    def add(self, peer: Address, message: Message) -> None:
        """Keep it; the peer's oldest makes room."""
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
        """The messages of this height, PROPOSALs first; older ones are forgotten."""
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
"""Proposed blocks of one height, by reference; the oldest make room."""
MAX_PASSED_ON = 16
"""New messages of one validator that are passed on between two resends: an honest one
sends four a round, a liar could go through rounds without end."""


class Phase(StrEnum):
    """Where the round stands, seen from this node."""

    WAITING = "waiting"  # round 0 has not begun: nothing to propose yet
    PROPOSAL = "proposal"  # waiting for the round's PROPOSAL
    VALIDATING = "validating"  # its block is being fetched and executed
    PREPARE = "prepare"  # waiting for a quorum of PREPAREs
    COMMIT = "commit"  # waiting for a quorum of COMMITs
    FINAL = "final"  # a quorum committed: fetching, executing or storing the block


@dataclass(frozen=True, slots=True)
class Justification:
    """Why this node may propose in a round, frozen when it began to.

    What arrives later may not change it half-way: a late prepared ROUND_CHANGE would
    forbid the fresh block that is being built.
    """

    digest: Hash32 | None
    """The block to propose again; None for a fresh one."""
    round_changes: tuple[Signed[RoundChange], ...] = ()
    prepares: tuple[Signed[Prepare], ...] = ()


@dataclass(slots=True)
class HeightState:
    """The state of one height; replaced as a whole by the next one's."""

    parent: Header
    validators: ValidatorSet
    started_ms: int
    active: bool
    """This node is one of the validators and may sign here; else it follows."""
    refusal: str
    """Why it may not sign here; empty when it may."""
    missed: int
    """Turns that the proposer of round 0 let pass lately."""
    patience: int
    """How often every timer is doubled, because the block before needed that time."""
    log: MessageLog
    proposal_wait_ms: int
    """How long round 0 waits for its PROPOSAL."""
    begun_ms: int | None = None
    """When round 0 began here, if it did before its PROPOSAL came."""
    height: int = field(init=False)
    round: int = 0
    phase: Phase = Phase.WAITING
    accepted: ProposalMessage | None = None
    accepted_ms: int = 0
    justification: Justification | None = None
    prepared: PreparedCertificate | None = None
    certificate: CommitCertificate | None = None
    is_stored: bool = False
    """CommitBlock was asked for."""
    blocks: dict[Hash32, BlockReference] = field(default_factory=dict)
    valid: dict[Hash32, None] = field(default_factory=dict)
    own: dict[MessageCode, Message] = field(default_factory=dict)
    """This node's latest message of each kind, to be sent again."""
    is_live: bool = False
    """A quorum was present in this round (`Rounds.on_presence`)."""
    failed_live: int = 0
    """Rounds in a row that failed although a quorum was present, or the PROPOSAL."""
    doublings: int = 0
    """How often this round's timeout is doubled, besides `patience`."""
    in_vain: int = 0
    """Timeouts in a row with enough validators in this round or near it, or ahead."""
    justified: ProposalMessage | None = None
    """The latest PROPOSAL that may be passed on, also when its round was left here."""

    def __post_init__(self) -> None:
        self.height = self.parent.number + 1

    def proposer(self, round_: int) -> Address:
        """Who proposes in a round of this height."""
        return self.validators.proposer(self.parent.coinbase, round_)

    def enter(self, round_: int) -> None:
        """Forget what belonged to the round before."""
        self.round = round_
        self.phase = Phase.PROPOSAL
        self.accepted = None
        self.justification = None
        self.is_live = False

    def remember(self, block: BlockReference) -> None:
        """Keep a proposed block by reference."""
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
    """Finds the peers that hear a validator only through this node.

    Each message is passed on once, so that it does not go round in circles: a
    validator's messages only move forward (`SigningGuard`), and its newest tells which
    are new.
    """

    def __init__(self) -> None:
        """Every peer has a link with every validator."""
        self.routes: dict[Address, tuple[Address, ...]] = {}
        """Peers by the author that they have no link with."""
        self._newest: dict[Address, tuple[int, int]] = {}
        self._counts: dict[Address, int] = {}

    def begin_height(self) -> None:
        """Nothing of the new height was passed on."""
        self._newest.clear()
        self._counts.clear()

    def begin_interval(self) -> None:
        """Everybody may send MAX_PASSED_ON messages again."""
        self._counts.clear()

    def peers_for(self, source: Address | None, message: Message) -> list[Address]:
        """Who needs this message, which `source` delivered; nobody if it is old."""
        author, payload = message.signed.author, message.signed.payload
        peers = self.routes.get(author)
        if not peers:
            return []
        place = payload.round, ORDER.index(payload.code)
        count = self._counts.get(author, 0)
        if place <= self._newest.get(author, (-1, 0)) or count >= MAX_PASSED_ON:
            return []
        self._newest[author] = place
        self._counts[author] = count + 1
        return [peer for peer in peers if peer != source]


class Outbox:
    """Collects the effects of one step; remembers deadlines across steps."""

    def __init__(self, guard: SigningGuard) -> None:
        """Nothing asked for, no timer set."""
        self.guard = guard
        self.relay = Relay()
        self.now_ms = 0
        self.deadlines: dict[TimerKind, int] = {}
        """When each timer that is set expires, in monotonic milliseconds."""
        self._effects: list[Effect] = []

    def take(self) -> list[Effect]:
        """The effects so far, in order; the next ones begin a new list."""
        effects, self._effects = self._effects, []
        return effects

    def emit(self, effect: Effect) -> None:
        """Ask for an effect, after those before it."""
        self._effects.append(effect)

    def sign(self, draft: Draft, state: HeightState) -> None:
        """Persist, then sign and send; nothing that contradicts an older signature."""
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
        """(Re)place the timer of this kind, for the current round."""
        self.deadlines[kind] = self.now_ms + wait_ms
        self.rearm(kind, state)

    def rearm(self, kind: TimerKind, state: HeightState) -> None:
        """Ask once more for a timer that is set."""
        deadline_ms = self.deadlines[kind]
        self.emit(SetTimer(kind, deadline_ms, state.height, state.round))

    def hasten(self, kind: TimerKind, wait_ms: int, state: HeightState) -> None:
        """Have the timer of this kind fire within so long; it never moves back."""
        if self.deadlines.get(kind, 0) > self.now_ms + wait_ms:
            self.set_timer(kind, wait_ms, state)

    def cancel(self, kind: TimerKind) -> None:
        """Drop the timer of this kind, if set."""
        if self.deadlines.pop(kind, None) is not None:
            self.emit(CancelTimer(kind))

    def cancel_all(self) -> None:
        """Drop every timer."""
        for kind in TimerKind:
            self.cancel(kind)

    def report(self, peer: Address | None, reason: str) -> None:
        """A peer sent what no honest node sends; our own messages are nobody's."""
        if peer is not None:
            self.emit(ReportPeer(peer, reason))
