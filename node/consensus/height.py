"""Consensus at one height: handles PROPOSAL, PREPARE, COMMIT and ROUND_CHANGE.

Each message is first stored or rejected (`_store_message`). The node then catches up
with validators in later rounds (`RoundManager.skip_to_later_round`) and takes every
step that the stored messages allow (`_advance_protocol`).

Round 0 begins when a transaction arrives or the empty block period ends. A later round
begins on a timeout, when f+1 validators have reached it, or with a justified PROPOSAL.

A PROPOSAL in round 0 needs no justification. In a later round it must include a quorum
of ROUND_CHANGEs for exactly that round. If none of them reports a prepared block, the
proposer may propose any new block with itself as coinbase. Otherwise it must propose
the block of the highest prepared round and include a quorum of PREPAREs for it, because
that block may already be final on another node.

Source: EEA QBFT, `UponProposal`, `UponPrepare`, `UponCommit`, `UponBlockTimeout`,
`UponRoundTimeout`, `UponRoundChange`, `isProposalJustification`, `validRoundChange`,
`isHighestPrepared`.
"""

from collections.abc import Mapping, Sequence

from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import CommitCertificate, ValidatorSet
from chandlery.node.consensus.effects import (
    Broadcast,
    BuildBlock,
    CommitBlock,
    Halt,
    ObtainBlock,
    PersistBody,
    RecordEvidence,
    SendTo,
    SignAndBroadcast,
    ValidateBlock,
)
from chandlery.node.consensus.events import (
    BlockBuilt,
    BlockObtained,
    BlockValidated,
    TimerFired,
    TimerKind,
)
from chandlery.node.consensus.messages import (
    AnySigned,
    BlockReference,
    Commit,
    CommitDraft,
    CommitMessage,
    Message,
    Prepare,
    PreparedCertificate,
    PrepareDraft,
    PrepareMessage,
    Proposal,
    ProposalDraft,
    ProposalMessage,
    RoundChange,
    RoundChangeDraft,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.consensus.round_state import (
    EffectCollector,
    HeightState,
    ProposalJustification,
    RoundPhase,
)
from chandlery.node.consensus.timers import (
    ABANDONED_ROUND_TIMEOUT_DIVISOR,
    FAILED_ROTATIONS_BEFORE_ROUND_SKIP,
    MAX_ROUNDS_SKIPPED_PER_TIMEOUT,
    EngineConfig,
    times_to_halve_block_limits,
)
from chandlery.node.primitives.types import Address, Hash32


def is_quorum(signed: Sequence[AnySigned], validators: ValidatorSet) -> bool:
    """Return whether the authors of the messages in `signed` are distinct validators
    and form a quorum.
    """
    authors = dict.fromkeys(s.author for s in signed)
    if len(authors) != len(signed) or len(authors) < validators.quorum:
        return False
    return all(author in validators for author in authors)


def is_prepare_quorum(
    prepares: Sequence[Signed[Prepare]], expected: Prepare, validators: ValidatorSet
) -> bool:
    """Return whether `prepares` is a quorum of PREPAREs that all equal `expected`."""
    all_match = all(signed.payload == expected for signed in prepares)
    return all_match and is_quorum(prepares, validators)


def get_claimed_prepare_payload(claim: RoundChange) -> Prepare | None:
    """Return the PREPARE payload for the block that the ROUND_CHANGE `claim` reports as
    prepared, or None if it reports no prepared block.
    """
    if claim.prepared_round is None or claim.prepared_digest is None:
        return None
    return Prepare(claim.height, claim.prepared_round, claim.prepared_digest)


def is_justified_round_change(
    message: RoundChangeMessage, validators: ValidatorSet
) -> bool:
    """Return whether a ROUND_CHANGE is valid. It must either report no prepared block,
    or include a quorum of PREPAREs for that block from an earlier round.
    """
    claim = message.signed.payload
    if claim.round == 0:
        return False
    expected = get_claimed_prepare_payload(claim)
    if expected is None:
        return claim.prepared_digest is None and not message.prepares
    if expected.round >= claim.round:
        return False
    return is_prepare_quorum(message.prepares, expected, validators)


def highest_prepared_round_change(
    round_changes: Sequence[Signed[RoundChange]],
) -> Signed[RoundChange] | None:
    """Return the ROUND_CHANGE with the highest prepared round, if any has one."""
    highest: Signed[RoundChange] | None = None
    highest_round = -1
    for signed in round_changes:
        prepared_round = signed.payload.prepared_round
        if prepared_round is not None and prepared_round > highest_round:
            highest = signed
            highest_round = prepared_round
    return highest


def _claimed_prepared_round(change: RoundChangeMessage) -> int:
    """Return the round of the reported prepared block, or -1 if there is none."""
    prepared_round = change.signed.payload.prepared_round
    return -1 if prepared_round is None else prepared_round


def proposal_has_valid_hash_and_parent(
    message: ProposalMessage, parent: Header
) -> bool:
    """Return whether the proposed block's hash equals the hash that the proposer
    signed, and the block is a child of `parent`.
    """
    payload = message.signed.payload
    header = message.block.header
    is_child = header.parent_hash == parent.digest and header.number == payload.height
    return is_child and header.digest == payload.digest


def is_justified_proposal(
    message: ProposalMessage, validators: ValidatorSet, parent: Header
) -> bool:
    """Return whether the block may be proposed in this round.

    This is QBFT's `isProposalJustification`. The caller must check that the author is
    the round's proposer.
    """
    proposal = message.signed.payload
    proposer = validators.proposer(parent.coinbase, proposal.round)
    is_new_block = message.block.header.coinbase == proposer and not message.prepares
    if proposal.round == 0:
        return is_new_block and not message.round_changes
    if not _has_round_change_quorum(message, validators):
        return False
    highest = highest_prepared_round_change(message.round_changes)
    if highest is None:
        return is_new_block
    # A Byzantine validator may lie about which block was prepared, so the ROUND_CHANGEs
    # may name different blocks for the same round. Trust only the block that has a
    # quorum of PREPAREs.
    expected = Prepare(
        proposal.height, highest.payload.prepared_round or 0, proposal.digest
    )
    is_claimed = any(
        get_claimed_prepare_payload(signed.payload) == expected
        for signed in message.round_changes
    )
    return is_claimed and is_prepare_quorum(message.prepares, expected, validators)


def _has_round_change_quorum(
    message: ProposalMessage, validators: ValidatorSet
) -> bool:
    """Return whether the PROPOSAL includes a quorum of valid ROUND_CHANGEs.

    Each ROUND_CHANGE must have the PROPOSAL's height and round. If it reports a
    prepared block, that block must have been prepared in an earlier round.
    """
    proposal = message.signed.payload
    for signed in message.round_changes:
        claim = signed.payload
        if (claim.height, claim.round) != (proposal.height, proposal.round):
            return False
        if claim.prepared_round is not None and claim.prepared_round >= claim.round:
            return False
    return is_quorum(message.round_changes, validators)


class RoundManager:
    """Starts and ends the rounds of one height, and makes this node's proposals."""

    def __init__(
        self, config: EngineConfig, state: HeightState, outbox: EffectCollector
    ) -> None:
        self._config = config
        self._state = state
        self._outbox = outbox

    # --- round 0 ---

    def begin_or_resume_height(self, pending: bool) -> None:
        """Schedule the start of round 0. If this node already signed at this height
        before a restart, resume the round in which it last signed instead.
        """
        state = self._state
        guard = self._outbox.signing_guard
        if not state.may_sign:
            return
        if guard.is_latest_signed_height(state.height):
            state.prepared_certificate = guard.prepared_certificate
            self.enter_round(guard.round)
            for draft in guard.messages_to_resend_after_restart():
                self._outbox.emit(SignAndBroadcast(draft))
            return
        idle_ms = 0 if pending else self._config.empty_block_period_ms
        self._schedule_first_round(max(idle_ms, self._config.min_block_interval_ms))

    def on_transactions_pending(self) -> None:
        """Start round 0 after a short delay in which more transactions can arrive. Do
        nothing if round 0 is already scheduled to start sooner.
        """
        deadline_ms = self._outbox.timer_deadlines_ms.get(TimerKind.FIRST_ROUND_START)
        if deadline_ms is None:
            return
        elapsed_ms = self._outbox.now_ms - self._state.started_at_ms
        interval_ms = self._config.min_block_interval_ms - elapsed_ms
        wait_ms = max(self._config.gathering_ms, interval_ms)
        if self._outbox.now_ms + wait_ms < deadline_ms:
            self._schedule_first_round(wait_ms)

    def _schedule_first_round(self, wait_ms: int) -> None:
        if wait_ms > 0:
            self._outbox.set_timer(TimerKind.FIRST_ROUND_START, wait_ms, self._state)
        else:
            self._outbox.cancel_timer(TimerKind.FIRST_ROUND_START)
            self._start_first_round()

    def _start_first_round(self) -> None:
        """Start round 0, and build a block if this node is the proposer
        (`UponBlockTimeout` in the QBFT specification).
        """
        state = self._state
        state.enter_round(0)
        state.round_zero_started_at_ms = self._outbox.now_ms
        self._outbox.set_timer(TimerKind.ROUND, state.proposal_timeout_ms, state)
        if self._is_proposer():
            self._request_block_build(ProposalJustification(None))

    # --- timers ---

    def on_timer(self, event: TimerFired) -> None:
        """Handle an expired timer. Replaced and cancelled timers are ignored."""
        state = self._state
        kind = event.kind
        deadline_ms = self._outbox.timer_deadlines_ms.get(kind)
        if deadline_ms is None or event.round != state.round:
            return
        # The timer's deadline was postponed after this event was scheduled.
        if event.at_ms < deadline_ms:
            self._outbox.rearm_timer(kind, state)
            return
        del self._outbox.timer_deadlines_ms[kind]
        if kind is TimerKind.FIRST_ROUND_START:
            self._start_first_round()
        elif kind is TimerKind.ROUND:
            if self._is_round_active():
                state.timed_out_active_round_count += 1
            else:
                state.timed_out_active_round_count = 0
            round_ = self._choose_round_after_timeout()
            if round_ > state.round + 1:
                state.round_entered_speculatively = round_
            self._send_round_change(round_)
            self._broadcast_evidence_of_later_round()
        else:
            self._resend_round_messages()

    def _is_round_active(self) -> bool:
        """Return whether more time could have helped the round that has timed out.

        On a slow network, the validators of a quorum may all be live without ever being
        in the same round. Only longer timeouts bring them together.
        """
        state = self._state
        if state.is_quorum_in_current_round or state.accepted_proposal is not None:
            return True
        live_count = 1 + len(self._rounds_of_live_validators())
        return state.round > 0 and live_count >= state.validators.quorum

    def _choose_round_after_timeout(self) -> int:
        """Return the round to enter after a timeout.

        Normally this is the next round. But validators never return to an earlier
        round, so if too many are ahead, the result is the lowest round that can still
        get a quorum. Validators that are two or more rounds behind are ignored: they
        are Byzantine or have crashed.

        If many rounds in a row fail, a Byzantine validator may be joining rounds
        without voting. The result is then the highest round of any live validator.
        """
        state = self._state
        upcoming_rounds = [
            r for r in self._rounds_of_live_validators() if r >= state.round - 1
        ]
        rounds = sorted([state.round, *upcoming_rounds])
        next_round = state.round + 1
        if len(rounds) < state.validators.quorum:
            state.stalled_round_count = 0
            return next_round
        state.stalled_round_count += 1
        if state.round == 0:
            # A validator that is online may send nothing in round 0, so it is too early
            # to conclude that those in later rounds are needed for a quorum.
            return next_round
        is_stuck = state.stalled_round_count >= self._failed_rounds_before_jump
        target_round = rounds[-1 if is_stuck else state.validators.quorum - 1]
        return max(
            next_round, min(target_round, state.round + MAX_ROUNDS_SKIPPED_PER_TIMEOUT)
        )

    def _broadcast_evidence_of_later_round(self) -> None:
        """Broadcast the messages that made this node skip rounds.

        A Byzantine validator may have shown its round to this node alone. The others
        must count it too, or they would not follow under the f+1 rule.
        """
        log = self._state.message_log
        round_ = self._state.round_entered_speculatively
        if round_ is None:
            return
        justification = []
        for validator in self._state.validators.addresses:
            later_messages = [
                m
                for m in log.latest_messages_from_author(validator)
                if m.signed.payload.round >= round_
            ]
            if later_messages and validator != self._config.own:
                justification.append(later_messages[-1])
        for message in justification[: self._state.validators.max_faulty]:
            self._outbox.emit(Broadcast(message))

    @property
    def _failed_rounds_before_jump(self) -> int:
        return FAILED_ROTATIONS_BEFORE_ROUND_SKIP * len(self._state.validators)

    def _resend_round_messages(self) -> None:
        """Retransmit this round's messages, in case they were lost."""
        for message in self._state.own_messages.values():
            if message.signed.payload.round == self._state.round:
                self._outbox.emit(Broadcast(message))
        self._broadcast_evidence_of_later_round()
        self._outbox.relay_router.begin_resend_interval()
        self.relay_latest_messages(self._outbox.relay_router.target_peers_by_author)
        self._outbox.set_timer(
            TimerKind.RESEND, self._config.message_resend_interval_ms, self._state
        )

    def _rounds_of_live_validators(self) -> list[int]:
        return self._state.message_log.rounds_of_online_validators(
            self._liveness_cutoff_ms, self._config.own
        )

    @property
    def _liveness_cutoff_ms(self) -> int:
        return self._outbox.now_ms - self._config.validator_liveness_window_ms

    def relay_latest_messages(
        self, routes: Mapping[Address, Sequence[Address]]
    ) -> None:
        """Relay validators' latest messages again. `routes` maps each validator to the
        peers that should receive its messages.
        """
        proposal = self._state.latest_justified_proposal
        for author, peers in routes.items():
            messages = self._state.message_log.latest_messages_from_author(author)
            if proposal is not None and proposal.signed.author == author:
                messages.insert(0, proposal)
            for message in messages:
                for peer in peers:
                    self._outbox.emit(SendTo(peer, message))

    # --- round changes ---

    def enter_round(self, round_: int) -> None:
        """Enter `round_` and start its timers."""
        self._state.enter_round(round_)
        self._outbox.cancel_timer(TimerKind.FIRST_ROUND_START)
        if self._state.may_sign and round_ > 0:
            self._outbox.set_timer(
                TimerKind.RESEND, self._config.message_resend_interval_ms, self._state
            )
        self._restart_round_timer(round_)

    def on_proposal_accepted(self) -> None:
        """Restart the round timer after accepting a PROPOSAL, so that there is time to
        validate the block and vote on it.
        """
        self._restart_round_timer(self._state.round_timeout_doublings)

    def _restart_round_timer(self, doublings: int) -> None:
        """Restart the round timer, with the timeout doubled `doublings` more times. A
        node that may not sign sets no timers.
        """
        state = self._state
        config = self._config
        state.round_timeout_doublings = doublings
        if not state.may_sign:
            return
        wait_ms = config.round_timeout_with_backoff_ms(
            state.timeout_backoff_exponent + doublings
        )
        self._outbox.set_timer(TimerKind.ROUND, wait_ms, state)
        # Round 0 normally has no retransmission timer. Start one if the round's timeout
        # has been raised above the base timeout.
        is_long = wait_ms > config.round_timeout_ms
        if is_long and TimerKind.RESEND not in self._outbox.timer_deadlines_ms:
            self._outbox.set_timer(TimerKind.RESEND, config.round_timeout_ms, state)

    def skip_to_later_round(self) -> None:
        """Jump to a later round once f+1 other validators have reached it.

        At most f validators are Byzantine, so at least one of the f+1 is honest
        (`UponRoundChange` in the QBFT specification).
        """
        if self._state.message_log.highest_round <= self._state.round:
            return  # No validator is in a later round.
        needed = self._state.validators.max_faulty + 1
        target = self._state.message_log.nth_highest_validator_round(
            needed, self._config.own
        )
        if target > self._state.round:
            self._send_round_change(target)

    def _send_round_change(self, round_: int) -> None:
        """Enter `round_` and broadcast a ROUND_CHANGE. If this node has prepared a
        block, the message includes the PREPAREs that prove it.
        """
        state = self._state
        certificate = self._state.prepared_certificate
        if round_ - state.round >= self._failed_rounds_before_jump:
            # This node is skipping many rounds to catch up with other validators, so
            # reset its count of failed rounds.
            state.stalled_round_count = 0
        self.enter_round(round_)
        if certificate is None:
            self._outbox.request_sign_and_broadcast(
                RoundChangeDraft(RoundChange(state.height, round_)), state
            )
            return
        change = RoundChange(
            state.height, round_, certificate.round, certificate.digest
        )
        self._outbox.request_sign_and_broadcast(
            RoundChangeDraft(change, certificate.prepares), state
        )

    def restart_or_shorten_round_timer(self) -> None:
        """Adjust the round timer after learning which rounds the other validators are
        in.

        The timer restarts, once per round, when a quorum of validators is in this
        node's round. The timer is shortened if so many validators have moved on to
        later rounds that this round cannot get a quorum.
        """
        state = self._state
        quorum = self._state.validators.quorum
        if state.round == 0 or not state.may_sign:
            return
        rounds = [state.round, *self._rounds_of_live_validators()]
        if rounds.count(state.round) >= quorum:
            if not state.is_quorum_in_current_round:
                self._on_quorum_in_current_round()
        elif sum(r >= state.round for r in rounds) >= quorum:
            timeout_ms = self._config.round_timeout_with_backoff_ms(
                state.timeout_backoff_exponent + state.round_timeout_doublings
            )
            if not state.accepted_proposal:
                # Shorten the round, but do not end it immediately. Messages from slow,
                # honest validators may still arrive, and the validator that claims to
                # be in a later round may be lying.
                self._outbox.shorten_timer(
                    TimerKind.ROUND,
                    timeout_ms // ABANDONED_ROUND_TIMEOUT_DIVISOR,
                    state,
                )
            elif timeout_ms == self._config.max_round_timeout_ms:
                # The round timeout is at its maximum, so every validator's rounds are
                # equally long. This node could then never catch up with a validator
                # that is one round ahead, so shorten this round by a quarter. The block
                # can still be executed, because execution may take only half of the
                # maximum timeout.
                self._outbox.shorten_timer(
                    TimerKind.ROUND,
                    timeout_ms - timeout_ms // ABANDONED_ROUND_TIMEOUT_DIVISOR,
                    state,
                )

    def _on_quorum_in_current_round(self) -> None:
        """Restart the round timer now that a quorum of validators has reached this
        round.

        Each preceding round that failed despite having a quorum doubles the timeout.
        These doublings are skipped if this round's proposer appears to be offline.
        """
        state = self._state
        config = self._config
        state.is_quorum_in_current_round = True
        state.round_entered_speculatively = None
        self._restart_round_timer(state.timed_out_active_round_count)
        proposer = state.proposer(state.round)
        since_ms = self._liveness_cutoff_ms
        is_proposer_live = (
            proposer == config.own
            or state.message_log.has_message_since(since_ms, proposer)
        )
        if not is_proposer_live and not state.accepted_proposal:
            self._outbox.shorten_timer(
                TimerKind.ROUND,
                config.round_timeout_with_backoff_ms(state.timeout_backoff_exponent),
                state,
            )

    # --- proposing ---

    def _is_proposer(self) -> bool:
        """Return whether this node is the round's proposer and may still propose."""
        state = self._state
        if not state.may_sign or state.proposer(state.round) != self._config.own:
            return False
        return self._outbox.signing_guard.may_propose(state.height, state.round)

    def propose_if_justified(self) -> None:
        """Propose once the round has a quorum of ROUND_CHANGEs (UponRoundChange)."""
        state = self._state
        if state.round == 0 or state.own_proposal_justification is not None:
            return
        if not self._is_proposer():
            return
        changes = state.message_log.round_changes(state.round)
        if len(changes) < state.validators.quorum:
            return
        usable_changes = self._round_changes_usable_in_proposal(changes)
        if len(usable_changes) < state.validators.quorum:
            self._request_prepared_blocks(changes)
            return
        signed = tuple(message.signed for message in usable_changes)
        highest = max(usable_changes, key=_claimed_prepared_round)
        digest = highest.signed.payload.prepared_digest
        if digest is None:
            self._request_block_build(ProposalJustification(None, signed))
        else:
            state.own_proposal_justification = ProposalJustification(
                digest, signed, highest.prepares
            )
            self._propose(
                state.proposed_blocks_by_hash[digest], state.own_proposal_justification
            )

    def _round_changes_usable_in_proposal(
        self, changes: list[RoundChangeMessage]
    ) -> list[RoundChangeMessage]:
        """Return the ROUND_CHANGEs that do not require a block that this node lacks.

        Any quorum of ROUND_CHANGEs justifies a PROPOSAL. A validator that reports a
        prepared block and withholds it must not keep the others from forming one.
        """
        with_block = [
            m for m in changes if self._missing_prepared_block_hash(m) is None
        ]
        highest = max(map(_claimed_prepared_round, with_block), default=-1)
        return [
            m
            for m in changes
            if m in with_block or _claimed_prepared_round(m) < highest
        ]

    def _missing_prepared_block_hash(self, change: RoundChangeMessage) -> Hash32 | None:
        digest = change.signed.payload.prepared_digest
        return None if digest is None or self._state.has_block_body(digest) else digest

    def _request_prepared_blocks(self, changes: list[RoundChangeMessage]) -> None:
        """Request each missing block that would complete a quorum, once per round."""
        state = self._state
        quorum_round = sorted(map(_claimed_prepared_round, changes))[
            state.validators.quorum - 1
        ]
        useful_changes = [
            change
            for change in changes
            if _claimed_prepared_round(change) >= quorum_round
        ]
        for digest in map(self._missing_prepared_block_hash, useful_changes):
            if digest is not None and digest not in state.requested_block_hashes:
                state.requested_block_hashes[digest] = None
                self._outbox.emit(ObtainBlock(state.height, digest))

    def _request_block_build(self, justification: ProposalJustification) -> None:
        state = self._state
        state.own_proposal_justification = justification
        halvings = times_to_halve_block_limits(
            state.round, state.turns_missed_by_proposer
        )
        effect = BuildBlock(
            state.height, state.round, halvings, state.timeout_backoff_exponent
        )
        self._outbox.emit(effect)

    def on_block_built(self, event: BlockBuilt) -> None:
        """Propose the block that was just built. If building failed, or the round has
        already ended, propose nothing.
        """
        justification = self._justification_for_own_proposal()
        if event.block is None or event.round != self._state.round:
            return
        if justification is not None and justification.reproposed_block_hash is None:
            self._propose(event.block, justification)

    def on_block_obtained(self, block: BlockReference) -> None:
        """Propose a block that was just fetched, if this round requires it. QBFT
        requires a proposer to propose the block that was prepared in an earlier round.
        """
        state = self._state
        if block.digest not in state.requested_block_hashes:
            return
        del state.requested_block_hashes[block.digest]
        state.remember_block(block)
        # Replace the unverified transaction hashes of any earlier PROPOSAL.
        state.proposed_blocks_by_hash[block.digest] = block
        state.fetched_block_hashes[block.digest] = None
        if state.phase is RoundPhase.PROPOSAL:
            self.propose_if_justified()

    def _justification_for_own_proposal(self) -> ProposalJustification | None:
        """Return the ROUND_CHANGEs and PREPAREs to include in this node's upcoming
        PROPOSAL. Return None if this node is not about to propose.
        """
        state = self._state
        return (
            state.own_proposal_justification
            if state.phase is RoundPhase.PROPOSAL
            else None
        )

    def _propose(
        self, block: BlockReference, justification: ProposalJustification
    ) -> None:
        """Sign and send a PROPOSAL. This node then receives and validates its own
        PROPOSAL in the same way as one from a peer.
        """
        state = self._state
        proposal = Proposal(state.height, state.round, block.digest)
        changes = justification.round_changes
        prepares = justification.prepares
        self._outbox.request_sign_and_broadcast(
            ProposalDraft(proposal, block, changes, prepares), state
        )


class SingleHeightConsensus:
    """Consensus on the block of one height."""

    def __init__(
        self, config: EngineConfig, state: HeightState, outbox: EffectCollector
    ) -> None:
        self.state = state
        self.round_manager = RoundManager(config, state, outbox)
        self._own_address = config.own
        self._outbox = outbox

    def on_message(self, peer: Address | None, message: Message) -> None:
        """Process a message for this height."""
        state = self.state
        signed = message.signed
        if signed.author not in state.validators.members:
            # The author is not a validator, so ignore the message. Do not penalize the
            # peer, because the author may have been a validator until recently.
            return
        # A peer's copy of this node's message may have altered attachments.
        if signed.author == self._own_address and peer is None:
            self._remember_own_message(message)
        if state.phase is RoundPhase.FINAL or not self._store_message(peer, message):
            return
        state.message_log.record_validator_activity(
            signed.author, signed.payload.round, self._outbox.now_ms
        )
        if self._outbox.relay_router.target_peers_by_author:
            self._relay_message(peer, message)
        self._advance_protocol()

    def _relay_message(self, source: Address | None, message: Message) -> None:
        """Relay a message to the peers that have no direct connection to its author.

        A PROPOSAL is relayed only if it has passed QBFT's justification check.
        """
        if (
            isinstance(message, ProposalMessage)
            and message is not self.state.latest_justified_proposal
        ):
            return
        for peer in self._outbox.relay_router.relay_targets(source, message):
            self._outbox.emit(SendTo(peer, message))

    def _remember_own_message(self, message: Message) -> None:
        """Keep this node's latest message of each type for retransmission."""
        payload = message.signed.payload
        previous = self.state.own_messages.get(payload.code)
        if previous is None or payload.round >= previous.signed.payload.round:
            self.state.own_messages[payload.code] = message

    def _store_message(self, peer: Address | None, message: Message) -> bool:
        """Store a message, and return False if it is invalid or conflicts with an
        earlier one.

        If a validator sends two conflicting messages, only the first is used, and both
        are recorded as evidence of double signing.
        """
        log = self.state.message_log
        existing: AnySigned | None
        match message:
            case ProposalMessage():
                existing = log.add_proposal(message.signed)
                if existing is None and not self._on_proposal(peer, message):
                    return False
            case PrepareMessage():
                existing = log.add_prepare(message.signed)
            case CommitMessage():
                existing = log.add_commit(message.signed)
                if existing is None:
                    self._on_commit(message.signed.payload)
            case RoundChangeMessage():
                if not is_justified_round_change(message, self.state.validators):
                    self._outbox.report_peer_violation(
                        peer, "its ROUND_CHANGE is not justified"
                    )
                    return False
                existing = log.add_round_change(message)
        if existing is None:
            return True
        evidence = log.equivocation_evidence(existing, message.signed)
        if evidence is not None:
            self._outbox.emit(RecordEvidence(evidence))
            if message.signed.author != self._own_address:
                # A validator signed two conflicting messages, perhaps because its key
                # runs on two hosts. Send the second message back to that validator. If
                # the receiving host did not sign the message, it learns that its key is
                # in use elsewhere.
                self._outbox.emit(SendTo(message.signed.author, message))
        return False

    def _advance_protocol(self) -> None:
        """Advance the protocol as far as the stored messages allow: change round,
        propose a block, or send a COMMIT.
        """
        state = self.state
        if state.phase is RoundPhase.FINAL:
            return
        # Most heights finish in round 0 and can skip these round change checks.
        if state.round or state.message_log.highest_round:
            self.round_manager.skip_to_later_round()
            self.round_manager.restart_or_shorten_round_timer()
        if state.phase is RoundPhase.PROPOSAL:
            self.round_manager.propose_if_justified()
        elif state.phase is RoundPhase.PREPARE and state.may_sign:
            self._commit_if_prepared()

    # --- PROPOSAL ---

    def _on_proposal(self, peer: Address | None, message: ProposalMessage) -> bool:
        """Accept the first justified PROPOSAL of this or a later round (UponProposal).

        Return False if the PROPOSAL violates the protocol.
        """
        state = self.state
        proposal = message.signed.payload
        if message.signed.author != state.proposer(proposal.round):
            self._outbox.report_peer_violation(peer, "it proposed out of its turn")
            return False
        if not proposal_has_valid_hash_and_parent(message, state.parent):
            self._outbox.report_peer_violation(
                peer, "its block does not follow the head"
            )
            return False
        is_first = proposal.round == state.round and state.accepted_proposal is None
        if proposal.round <= state.round and not is_first:
            self._on_late_proposal(message)
            return True
        if not is_justified_proposal(message, state.validators, state.parent):
            self._outbox.report_peer_violation(peer, "its PROPOSAL is not justified")
            return False
        self._accept_proposal(peer, message)
        return True

    def _on_late_proposal(self, message: ProposalMessage) -> None:
        """Keep a PROPOSAL that arrived too late for this node to vote on.

        Other validators may still commit the proposed block. They may also depend on
        this node to relay the PROPOSAL to them.
        """
        state = self.state
        latest = self.state.latest_justified_proposal
        state.remember_block(message.block)
        is_newer = (
            not latest or latest.signed.payload.round < message.signed.payload.round
        )
        if is_newer and is_justified_proposal(message, state.validators, state.parent):
            state.record_justified_proposal(message, self._outbox.now_ms)

    def _accept_proposal(self, peer: Address | None, message: ProposalMessage) -> None:
        """Accept the PROPOSAL for its round and request validation of its block."""
        state = self.state
        round_ = message.signed.payload.round
        if round_ > state.round or state.phase is RoundPhase.NOT_STARTED:
            self.round_manager.enter_round(round_)
        else:
            self.round_manager.on_proposal_accepted()
        state.accepted_proposal = message
        state.record_justified_proposal(message, self._outbox.now_ms)
        state.proposal_accepted_at_ms = self._outbox.now_ms
        state.phase = RoundPhase.VALIDATING
        state.remember_block(message.block)
        source = message.signed.author if peer is None else peer
        is_prepared = bool(message.prepares)
        self._outbox.emit(
            ValidateBlock(
                state.height, round_, message.block, source, prepared=is_prepared
            )
        )

    def on_block_validated(self, event: BlockValidated) -> None:
        """Handle the validation result for a proposed or committed block."""
        state = self.state
        proposal = self.state.accepted_proposal
        if not event.valid:
            self._on_block_invalid(event)
            return
        if event.digest in state.proposed_blocks_by_hash:
            state.valid_block_hashes[event.digest] = None
        if state.commit_certificate is not None:
            if state.commit_certificate.digest == event.digest:
                self._finalize_block(state.commit_certificate)
            return
        if state.phase is not RoundPhase.VALIDATING or proposal is None:
            return
        if proposal.block.digest == event.digest:
            state.phase = RoundPhase.PREPARE
            payload = Prepare(state.height, state.round, event.digest)
            self._outbox.request_sign_and_broadcast(PrepareDraft(payload), state)
            self._advance_protocol()

    def _on_block_invalid(self, event: BlockValidated) -> None:
        """Handle a block that failed validation. Penalize its proposer, or stop the
        node if a quorum of validators has committed the block.
        """
        if event.certified:
            block = f"block {event.height} 0x{event.digest.hex()}"
            reason = f"a quorum committed {block}, invalid here: {event.reason}"
            self._outbox.emit(Halt(reason))
            return
        proposal = self.state.accepted_proposal
        if proposal is None or proposal.block.digest != event.digest:
            return
        may_be_honest = event.depends_on_clock or event.depends_on_executor
        if not may_be_honest and proposal.signed.author != self._own_address:
            reason = f"it proposed an invalid block: {event.reason}"
            self._outbox.report_peer_violation(proposal.signed.author, reason)

    # --- PREPARE ---

    def _commit_if_prepared(self) -> None:
        """Lock the block and send a COMMIT after a quorum of PREPAREs (UponPrepare)."""
        state = self.state
        if state.accepted_proposal is None:
            return
        digest = state.accepted_proposal.block.digest
        prepares = state.message_log.prepares(state.round, digest)
        quorum = state.validators.quorum
        if len(prepares) < quorum:
            return
        state.phase = RoundPhase.COMMIT
        # The certificate is written to disk together with the COMMIT, because this
        # node's ROUND_CHANGEs must include it even after a crash.
        state.prepared_certificate = PreparedCertificate(
            state.height, state.round, digest, tuple(prepares[:quorum])
        )
        self._outbox.emit(PersistBody(state.height, digest))
        self._outbox.request_sign_and_broadcast(
            CommitDraft(Commit(state.height, state.round, digest)), state
        )

    # --- COMMIT ---

    def _on_commit(self, commit: Commit) -> None:
        """Finalize a block that has a quorum of COMMITs in one round (UponCommit).

        This applies whether or not this node voted for the block.
        """
        state = self.state
        commits = state.message_log.commits(commit.round, commit.digest)
        if len(commits) < state.validators.quorum:
            return
        seals = tuple(signed.signature for signed in commits)
        certificate = CommitCertificate(
            state.height, commit.round, commit.digest, seals
        )
        state.commit_certificate = certificate
        state.phase = RoundPhase.FINAL
        self._outbox.cancel_all_timers()
        self._finalize_block(certificate)

    def _finalize_block(self, certificate: CommitCertificate) -> None:
        """Store the committed block, fetching and validating it first if necessary."""
        state = self.state
        digest = certificate.digest
        if state.is_block_commit_requested:
            return
        if digest in state.valid_block_hashes:
            state.is_block_commit_requested = True
            self._outbox.emit(CommitBlock(certificate))
            return
        block = state.proposed_blocks_by_hash.get(digest)
        if block is None:
            self._outbox.emit(ObtainBlock(state.height, digest))
            return
        proposer = state.proposer(certificate.round)
        round_ = certificate.round
        self._outbox.emit(
            ValidateBlock(state.height, round_, block, proposer, certified=True)
        )

    def on_block_obtained(self, event: BlockObtained) -> None:
        """Handle a block that was fetched by its hash. Finalize the block if a quorum
        has committed it; otherwise propose it again if this round requires that.
        """
        certificate = self.state.commit_certificate
        if certificate is None:
            self.round_manager.on_block_obtained(event.block)
        elif certificate.digest == event.block.digest:
            self.state.remember_block(event.block)
            self._finalize_block(certificate)
