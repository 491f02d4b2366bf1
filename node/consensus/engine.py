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
from chandlery.node.chain.validators import CommitCertificate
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
from chandlery.node.consensus.height import SingleHeightConsensus
from chandlery.node.consensus.messages import AnySigned, Commit, Message, Prepare
from chandlery.node.consensus.round_state import (
    ConsensusMessageStore,
    EffectCollector,
    FutureMessageBuffer,
    HeightState,
    RoundPhase,
)
from chandlery.node.consensus.safety import SafetyLogContents, SigningGuard
from chandlery.node.consensus.timers import (
    EngineConfig,
    ProposerTimeouts,
    count_missed_proposer_turns,
)
from chandlery.node.primitives.types import Address, Hash32


@dataclass(frozen=True, slots=True)
class EngineStatus:
    """A snapshot of the consensus engine for `chandlery status` and `chandlery doctor`.

    Times are on the monotonic clock. Validators are listed in ascending order of
    address. A validator is listed in `live_validators` if it sent a message at this
    height within the last two round timeouts. Validators send no messages before round
    0 begins.
    """

    height: int
    round: int
    phase: RoundPhase
    proposer: Address
    validators: tuple[Address, ...]
    quorum: int
    has_accepted_proposal: bool
    """Whether a justified PROPOSAL was accepted in this round."""
    prepare_senders: tuple[Address, ...]
    commit_senders: tuple[Address, ...]
    round_change_senders: tuple[Address, ...]
    """The validators whose latest ROUND_CHANGE is for exactly this round."""
    highest_round_by_validator: tuple[tuple[Address, int], ...]
    """For each validator that sent a message at this height, the highest round in which
    it sent one.
    """
    live_validators: tuple[Address, ...]
    prepared_round: int | None
    next_timer_at_ms: int | None
    """The time at which the current round times out, or at which round 0 is due to
    start. None if neither timer is set.
    """
    may_sign: bool
    signing_refusal_reason: str
    """The reason why this node may not sign at this height; empty if it may."""


class QbftEngine:
    """The QBFT state machine of one validator or observer.

    It is idle until the first NewHeight event.
    """

    def __init__(self, config: EngineConfig, safety: SafetyLogContents) -> None:
        """Create the engine. `safety` is the durable record of what this validator
        signed before the restart.
        """
        self._config = config
        self._signing_guard = SigningGuard(safety)
        self._outbox = EffectCollector(self._signing_guard)
        self._future_messages = FutureMessageBuffer()
        self._proposer_timeout_tracker = ProposerTimeouts()
        self._recent_finalized_block_hashes: deque[Hash32] = deque(
            maxlen=MAX_VALIDATORS
        )
        """Hashes of the latest final blocks, newest first. Enough are kept to cover one
        block from every validator.
        """
        self._height_consensus: SingleHeightConsensus | None = None
        self._block_duration_ms = 0
        """The latest measured time from a block's PROPOSAL to its finality."""
        self._backoff_exponent = 0

    def step(self, event: Event) -> list[Effect]:
        """Process one event and return the effects to perform, in order."""
        self._outbox.now_ms = event.at_ms
        match event:
            case MessageReceived():
                self._on_message(event.peer, event.message)
            case NewHeight():
                self._on_new_height(event)
            case RoutesChanged():
                self._on_relay_routes_changed(dict(event.routes))
            case SigningForbidden():
                self._signing_guard.forbid_signing(event.height)
                self._stop_signing_if_forbidden()
            case _:
                if self._height_consensus is not None:
                    self._on_height_event(event, self._height_consensus)
        return self._outbox.drain()

    def _on_height_event(self, event: Event, consensus: SingleHeightConsensus) -> None:
        match event:
            case TransactionsPending():
                consensus.round_manager.on_transactions_pending()
            case PeerConnected():
                for message in consensus.state.own_messages.values():
                    self._outbox.emit(SendTo(event.peer, message))
            case TimerFired() | BlockBuilt() | BlockValidated() | BlockObtained() if (
                event.height != consensus.state.height
            ):
                pass  # The event belongs to an earlier height.
            case TimerFired():
                consensus.round_manager.on_timer(event)
            case BlockBuilt():
                consensus.round_manager.on_block_built(event)
            case BlockValidated():
                consensus.on_block_validated(event)
            case BlockObtained():
                consensus.on_block_obtained(event)

    def _on_new_height(self, event: NewHeight) -> None:
        """Start the height after the new chain head (QBFT's UponNewBlock)."""
        number = event.parent.number + 1
        if (
            self._height_consensus is not None
            and number <= self._height_consensus.state.height
        ):
            return
        self._config = event.config or self._config
        self._outbox.cancel_all_timers()
        self._outbox.relay_router.begin_height()
        validators = event.validators
        proposer = validators.proposer(event.parent.coinbase, 0)
        refusal = self._signing_refusal_reason(number, event)
        missed_turns = count_missed_proposer_turns(
            event.recent_coinbases, validators, proposer
        )
        self._adapt_timeouts(event)
        self._recent_finalized_block_hashes.appendleft(event.parent.digest)
        self._record_whether_proposer_missed_turn(event.parent)
        self._proposer_timeout_tracker.forget_former_validators(validators)
        wait_ms = self._proposer_timeout_tracker.proposal_wait_ms(
            self._config,
            proposer,
            missed_turns,
            self._backoff_exponent,
            self._block_duration_ms,
        )
        state = HeightState(
            parent=event.parent,
            validators=validators,
            started_at_ms=event.at_ms,
            may_sign=not refusal,
            signing_refusal_reason=refusal,
            turns_missed_by_proposer=missed_turns,
            timeout_backoff_exponent=self._backoff_exponent,
            message_log=ConsensusMessageStore(validators),
            proposal_timeout_ms=wait_ms,
        )
        self._height_consensus = SingleHeightConsensus(
            self._config, state, self._outbox
        )
        self._height_consensus.round_manager.begin_or_resume_height(event.pending)
        for peer, message in self._future_messages.pop_messages_for_height(number):
            self._height_consensus.on_message(peer, message)

    def _adapt_timeouts(self, event: NewHeight) -> None:
        """Decide how many times to double the round timeouts at the new height.

        Timeouts grow after a slow block, because otherwise every round would time out
        on an overloaded machine or a slow network. They double at most once per block.
        A single block may be slow only because validators were offline, and that should
        not raise the timeouts to their maximum. A block whose PROPOSAL this node has
        not seen leaves them unchanged.
        """
        if self._height_consensus is None:
            return
        proposed_at_ms = self._height_consensus.state.proposed_at_ms(
            event.parent.digest
        )
        if proposed_at_ms is None:
            return
        self._block_duration_ms = event.at_ms - proposed_at_ms
        needed = self._config.timeout_doublings_needed(self._block_duration_ms)
        self._backoff_exponent = min(needed, self._backoff_exponent + 1)

    def _record_whether_proposer_missed_turn(self, parent: Header) -> None:
        """Record whether the new final block `parent` came from the validator that was
        first in line to propose it. If not, that validator missed its turn.
        """
        previous = (
            self._height_consensus.state if self._height_consensus is not None else None
        )
        if previous is None or previous.height != parent.number:
            return
        proposer = previous.proposer(0)
        proposal = previous.accepted_proposal
        if parent.coinbase != proposer:
            self._proposer_timeout_tracker.on_proposer_turn_missed(
                proposer, previous.height
            )
        elif proposal is not None and proposal.signed.payload.round == 0:
            started_ms = previous.round_zero_started_at_ms
            delay_ms = (
                None
                if started_ms is None
                else previous.proposal_accepted_at_ms - started_ms
            )
            self._proposer_timeout_tracker.on_proposer_turn_completed(
                proposer, delay_ms
            )

    def _on_relay_routes_changed(
        self, routes: dict[Address, tuple[Address, ...]]
    ) -> None:
        """Update the table of which validator's messages are relayed to which peers.

        If a peer has just lost its connection to a validator, send the peer that
        validator's latest messages.
        """
        old_routes = self._outbox.relay_router.target_peers_by_author
        self._outbox.relay_router.target_peers_by_author = routes
        new_routes = {
            author: [peer for peer in peers if peer not in old_routes.get(author, ())]
            for author, peers in routes.items()
        }
        if self._height_consensus is not None:
            self._height_consensus.round_manager.relay_latest_messages(new_routes)

    def _signing_refusal_reason(self, number: int, event: NewHeight) -> str:
        """Return why this node may not sign at height `number`, or "" if it may."""
        if self._config.own is None:
            return "an observer has no validator key"
        if self._config.own not in event.validators:
            return "not one of the validators of this height"
        return self._signing_guard.signing_refusal_reason(number)

    def _on_message(self, peer: Address | None, message: Message) -> None:
        signed = message.signed
        if peer is not None and signed.author == self._config.own:
            self._stop_signing_if_not_in_safety_log(signed)
        current_height = (
            self._height_consensus.state.height
            if self._height_consensus is not None
            else 0
        )
        if self._height_consensus and self._is_proof_of_validator_activity(
            signed, self._height_consensus.state
        ):
            self._proposer_timeout_tracker.on_validator_signed(
                signed.author, min(signed.payload.height, current_height)
            )
        if (
            self._height_consensus is not None
            and signed.payload.height == current_height
        ):
            self._height_consensus.on_message(peer, message)
        elif peer is not None and signed.payload.height > current_height:
            self._future_messages.add(peer, message)

    def _is_proof_of_validator_activity(
        self, signed: AnySigned, state: HeightState
    ) -> bool:
        """Return whether the message `signed` shows that its author is an active
        validator.

        A vote counts only if this node knows the block that was voted for.
        """
        payload = signed.payload
        return signed.author in state.validators.members and (
            not isinstance(payload, Prepare | Commit)
            or payload.digest in state.proposed_blocks_by_hash
            or payload.digest in self._recent_finalized_block_hashes
        )

    def _stop_signing_if_not_in_safety_log(self, signed: AnySigned) -> None:
        """Check a message that came from a peer but has this node's own signature.

        Stop signing if the message is missing from the local log of signed messages. In
        that case, either another node uses the same key or the log is outdated.
        """
        until_height = signed.payload.height + 1
        if self._signing_guard.is_missing_from_safety_log(
            signed.payload
        ) and self._signing_guard.forbid_signing(until_height):
            reason = "a peer delivered a signature of this validator that its log lacks"
            self._outbox.emit(ForbidSigning(until_height, reason))
            self._stop_signing_if_forbidden()

    def _stop_signing_if_forbidden(self) -> None:
        """Stop voting and cancel all timers if this node may no longer sign at the
        current height.
        """
        if self._height_consensus is None or not self._height_consensus.state.may_sign:
            return
        state = self._height_consensus.state
        state.signing_refusal_reason = self._signing_guard.signing_refusal_reason(
            state.height
        )
        if state.signing_refusal_reason:
            state.may_sign = False
            self._outbox.cancel_all_timers()

    @property
    def commit_certificate(self) -> CommitCertificate | None:
        """The certificate of the current height, once a quorum has committed."""
        consensus = self._height_consensus
        return consensus.state.commit_certificate if consensus else None

    def status(self) -> EngineStatus | None:
        """Return a snapshot of the engine, or None before the first NewHeight."""
        if self._height_consensus is None:
            return None
        state = self._height_consensus.state
        deadlines = self._outbox.timer_deadlines_ms
        addresses = state.validators.addresses
        log = state.message_log
        _, prepares, commits, round_changes = log.senders_in_round(state.round)
        since_ms = self._outbox.now_ms - self._config.validator_liveness_window_ms
        starts_ms = deadlines.get(TimerKind.FIRST_ROUND_START)
        return EngineStatus(
            height=state.height,
            round=state.round,
            phase=state.phase,
            proposer=state.proposer(state.round),
            validators=addresses,
            quorum=state.validators.quorum,
            has_accepted_proposal=state.accepted_proposal is not None,
            prepare_senders=prepares,
            commit_senders=commits,
            round_change_senders=round_changes,
            highest_round_by_validator=tuple(
                (w, log.highest_round_by_validator[w])
                for w in addresses
                if w in log.highest_round_by_validator
            ),
            live_validators=tuple(
                w for w in addresses if log.has_message_since(since_ms, w)
            ),
            prepared_round=state.prepared_certificate.round
            if state.prepared_certificate
            else None,
            next_timer_at_ms=deadlines.get(TimerKind.ROUND, starts_ms),
            may_sign=state.may_sign,
            signing_refusal_reason=state.signing_refusal_reason,
        )
