"""The consensus engine: processes events and keeps the state that outlives a height.

    effects = engine.step(event)

`step` only returns effects. It uses no clock (events carry `at_ms`), disk, network or
randomness, and its result does not depend on hash order. Handlers cite the predicates
of the Enterprise Ethereum Alliance's QBFT specification (its Dafny model). The
package's docstring lists the differences.
"""

from collections import deque
from dataclasses import dataclass

from chandlery.node.chain.block import Header
from chandlery.node.chain.contracts import MAX_VALIDATORS
from chandlery.node.consensus.effects import Effect, ForbidSigning, SendTo
from chandlery.node.consensus.events import (
    BlockBuilt,
    BlockObtained,
    BlockValidated,
    Event,
    MessageReceived,
    NewHeight,
    PeerConnected,
    RoutesChanged,
    SigningForbidden,
    TimerFired,
    TimerKind,
    TransactionsPending,
)
from chandlery.node.consensus.height import Height
from chandlery.node.consensus.messages import AnySigned, Commit, Message, Prepare
from chandlery.node.consensus.round_state import (
    FutureWindow,
    HeightState,
    MessageLog,
    Outbox,
    Phase,
)
from chandlery.node.consensus.safety import SafetyState, SigningGuard
from chandlery.node.consensus.timers import EngineConfig, ProposerTimeouts, missed_turns
from chandlery.node.primitives.types import Address, Hash32


@dataclass(frozen=True, slots=True)
class EngineStatus:
    """A snapshot of the consensus engine for `chandlery status` and `chandlery doctor`.

    Times are on the monotonic clock. Validators are listed in ascending order of
    address. A validator is listed in `present` if it sent a message at this height
    within the last two round timeouts. Validators send no messages before round 0
    begins.
    """

    height: int
    round: int
    phase: Phase
    proposer: Address
    validators: tuple[Address, ...]
    quorum: int
    proposed: bool
    """Whether a justified PROPOSAL was accepted in this round."""
    prepared_by: tuple[Address, ...]
    committed_by: tuple[Address, ...]
    round_changes_by: tuple[Address, ...]
    """The validators whose latest ROUND_CHANGE is for exactly this round."""
    reached: tuple[tuple[Address, int], ...]
    """For each validator that sent a message at this height, the highest round in which
    it sent one.
    """
    present: tuple[Address, ...]
    prepared_round: int | None
    next_timer_ms: int | None
    """The time at which the current round times out, or at which round 0 is due to
    start. None if neither timer is set.
    """
    may_sign: bool
    refusal: str
    """The reason why this node may not sign at this height; empty if it may."""


class Engine:
    """The QBFT state machine of one validator or observer.

    It is idle until the first NewHeight event.
    """

    def __init__(self, config: EngineConfig, safety: SafetyState) -> None:
        """Create the engine. `safety` is the durable record of what this validator
        signed before the restart.
        """
        self._config = config
        self._guard = SigningGuard(safety)
        self._out = Outbox(self._guard)
        self._future = FutureWindow()
        self._turns = ProposerTimeouts()
        self._finals: deque[Hash32] = deque(maxlen=MAX_VALIDATORS)
        """Hashes of the latest final blocks, newest first. Enough are kept to cover one
        block from every validator.
        """
        self._height: Height | None = None

    def step(self, event: Event) -> list[Effect]:
        """Process one event and return the effects to perform, in order."""
        self._out.now_ms = event.at_ms
        match event:
            case MessageReceived():
                self._on_message(event.peer, event.message)
            case NewHeight():
                self._on_new_height(event)
            case RoutesChanged():
                self._on_routes(dict(event.routes))
            case SigningForbidden():
                self._guard.forbid(event.height)
                self._stop_signing()
            case _:
                if self._height is not None:
                    self._on_event_of_height(event, self._height)
        return self._out.take()

    def _on_event_of_height(self, event: Event, height: Height) -> None:
        match event:
            case TransactionsPending():
                height.rounds.on_transactions_pending()
            case PeerConnected():
                for message in height.state.own.values():
                    self._out.emit(SendTo(event.peer, message))
            case TimerFired() | BlockBuilt() | BlockValidated() | BlockObtained() if (
                event.height != height.state.height
            ):
                pass  # The event belongs to an earlier height.
            case TimerFired():
                height.rounds.on_timer(event)
            case BlockBuilt():
                height.rounds.on_block_built(event)
            case BlockValidated():
                height.on_block_validated(event)
            case BlockObtained():
                height.on_block_obtained(event)

    def _on_new_height(self, event: NewHeight) -> None:
        """Start the height after the new chain head (QBFT's UponNewBlock)."""
        number = event.parent.number + 1
        if self._height is not None and number <= self._height.state.height:
            return
        self._config = event.config or self._config
        self._out.cancel_all()
        self._out.relay.begin_height()
        validators = event.validators
        proposer = validators.proposer(event.parent.coinbase, 0)
        refusal = self._refusal(number, event)
        missed = missed_turns(event.recent_coinbases, validators, proposer)
        patience = self._patience(event)
        self._finals.appendleft(event.parent.digest)
        self._note_turn(event.parent)
        self._turns.keep(validators)
        wait_ms = self._turns.wait_ms(self._config, proposer, missed, patience)
        state = HeightState(
            parent=event.parent,
            validators=validators,
            started_ms=event.at_ms,
            active=not refusal,
            refusal=refusal,
            missed=missed,
            patience=patience,
            log=MessageLog(validators),
            proposal_wait_ms=wait_ms,
        )
        self._height = Height(self._config, state, self._out)
        self._height.rounds.begin(event.pending)
        for peer, message in self._future.take(number):
            self._height.on_message(peer, message)

    def _patience(self, event: NewHeight) -> int:
        """Return how many times to double the round timeouts at the new height.

        Timeouts grow after a slow block, because otherwise every round would time out
        on an overloaded machine. The result grows by at most one per block. A single
        block may be slow only because validators were offline, and that should not
        raise the timeouts to their maximum.
        """
        last = self._height.state if self._height is not None else None
        if last is None or last.accepted is None:
            return 0
        if last.accepted.block.digest != event.parent.digest:
            return 0
        needed = self._config.patience_after(event.at_ms - last.accepted_ms)
        return min(needed, last.patience + 1)

    def _note_turn(self, parent: Header) -> None:
        """Record whether the new final block `parent` came from the validator that was
        first in line to propose it. If not, that validator missed its turn.
        """
        last = self._height.state if self._height is not None else None
        if last is None or last.height != parent.number:
            return
        proposer, accepted = last.proposer(0), last.accepted
        if parent.coinbase != proposer:
            self._turns.on_passed(proposer, last.height)
        elif accepted is not None and accepted.signed.payload.round == 0:
            begun_ms = last.begun_ms
            took_ms = None if begun_ms is None else last.accepted_ms - begun_ms
            self._turns.on_taken(proposer, took_ms)

    def _on_routes(self, routes: dict[Address, tuple[Address, ...]]) -> None:
        """Update the table of which validator's messages are relayed to which peers.

        If a peer has just lost its connection to a validator, send the peer that
        validator's latest messages.
        """
        known, self._out.relay.routes = self._out.relay.routes, routes
        news = {
            author: [peer for peer in peers if peer not in known.get(author, ())]
            for author, peers in routes.items()
        }
        if self._height is not None:
            self._height.rounds.pass_on_again(news)

    def _refusal(self, number: int, event: NewHeight) -> str:
        """Return why this node may not sign at height `number`, or "" if it may."""
        if self._config.own is None:
            return "an observer has no validator key"
        if self._config.own not in event.validators:
            return "not one of the validators of this height"
        return self._guard.refusal(number)

    def _on_message(self, peer: Address | None, message: Message) -> None:
        signed = message.signed
        if peer is not None and signed.author == self._config.own:
            self._on_own_from_peer(signed)
        current = self._height.state.height if self._height is not None else 0
        if self._height and self._takes_part(signed, self._height.state):
            self._turns.on_signed(signed.author, min(signed.payload.height, current))
        if self._height is not None and signed.payload.height == current:
            self._height.on_message(peer, message)
        elif peer is not None and signed.payload.height > current:
            self._future.add(peer, message)

    def _takes_part(self, signed: AnySigned, state: HeightState) -> bool:
        """Return whether the message `signed` shows that its author is an active
        validator.

        A vote counts only if this node knows the block that was voted for.
        """
        payload = signed.payload
        return signed.author in state.validators.members and (
            not isinstance(payload, Prepare | Commit)
            or payload.digest in state.blocks
            or payload.digest in self._finals
        )

    def _on_own_from_peer(self, signed: AnySigned) -> None:
        """Check a message that came from a peer but has this node's own signature.

        Stop signing if the message is missing from the local log of signed messages. In
        that case, either another node uses the same key or the log is outdated.
        """
        forbidden = signed.payload.height + 1
        if self._guard.lacks(signed.payload) and self._guard.forbid(forbidden):
            reason = "a peer delivered a signature of this validator that its log lacks"
            self._out.emit(ForbidSigning(forbidden, reason))
            self._stop_signing()

    def _stop_signing(self) -> None:
        """Stop voting and cancel all timers if this node may no longer sign at the
        current height.
        """
        if self._height is None or not self._height.state.active:
            return
        state = self._height.state
        state.refusal = self._guard.refusal(state.height)
        if state.refusal:
            state.active = False
            self._out.cancel_all()

    def status(self) -> EngineStatus | None:
        """Return a snapshot of the engine, or None before the first NewHeight."""
        if self._height is None:
            return None
        state, deadlines = self._height.state, self._out.deadlines
        order, log = state.validators.addresses, state.log
        _, prepares, commits, round_changes = log.authors_in(state.round)
        since_ms = self._out.now_ms - self._config.alive_ms
        starts_ms = deadlines.get(TimerKind.START)
        return EngineStatus(
            height=state.height,
            round=state.round,
            phase=state.phase,
            proposer=state.proposer(state.round),
            validators=order,
            quorum=state.validators.quorum,
            proposed=state.accepted is not None,
            prepared_by=prepares,
            committed_by=commits,
            round_changes_by=round_changes,
            reached=tuple((w, log.reached[w]) for w in order if w in log.reached),
            present=tuple(w for w in order if log.is_heard_since(since_ms, w)),
            prepared_round=state.prepared.round if state.prepared else None,
            next_timer_ms=deadlines.get(TimerKind.ROUND, starts_ms),
            may_sign=state.active,
            refusal=state.refusal,
        )
