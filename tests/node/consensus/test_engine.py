"""Tests of the engine across heights: future messages, followers, crashes, cloned logs
and status.
"""

from dataclasses import replace

from chandlery.node.chain.validators import MessageCode
from chandlery.node.consensus import QbftEngine
from chandlery.node.consensus.effects import (
    CancelTimer,
    ForbidSigning,
    ObtainBlock,
    PersistSafetyRecord,
    RecordEvidence,
    ReportPeer,
    SendTo,
    SignAndBroadcast,
    ValidateBlock,
)
from chandlery.node.consensus.events import (
    MessageReceived,
    NewHeight,
    PeerConnected,
    SigningForbidden,
    TimerKind,
    TransactionsPending,
)
from chandlery.node.consensus.messages import (
    Commit,
    Evidence,
    Prepare,
    Proposal,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.consensus.round_state import RoundPhase
from chandlery.node.consensus.safety import SafetyLogContents, SafetyRecord
from tests.node.consensus.one_engine import (
    CONFIG,
    GENESIS,
    Stage,
    block,
    certificate,
    names,
    peers,
    round_changes,
    validators,
    who,
)

A, B, C, D = peers("ABCD")
BLOCK = block("A", "good")
OTHER = block("A", "other")
DIGEST = BLOCK.digest
HELD = certificate("ABC", 0, DIGEST)


def prepared_stage() -> Stage:
    """Return a stage in which B has prepared BLOCK in round 0 and sent its COMMIT."""
    stage = Stage("B").start()
    return stage.receive(
        A.proposal(0, BLOCK), A.prepare(0, DIGEST), C.prepare(0, DIGEST)
    )


# --- heights ---


def test_engine_is_idle_before_first_height() -> None:
    engine = QbftEngine(replace(CONFIG, own=who("B")), SafetyLogContents())
    assert engine.status() is None
    assert engine.step(TransactionsPending(0)) == []
    assert engine.step(PeerConnected(0, who("A"))) == []
    assert engine.step(MessageReceived(0, who("A"), A.round_change(1))) == []


def test_new_height_cancels_timers_of_previous_height() -> None:
    stage = Stage("B").start().clear().begin(BLOCK.header)
    assert stage.asked(CancelTimer) == [CancelTimer(TimerKind.ROUND)]
    assert stage.height == 2
    assert list(stage.timers) == [TimerKind.FIRST_ROUND_START]


def test_new_height_event_for_past_or_current_height_is_ignored() -> None:
    stage = Stage("B").begin(BLOCK.header).clear()
    assert stage.begin(GENESIS).effects == []
    assert stage.begin(BLOCK.header).effects == []
    assert stage.height == 2


def test_messages_of_past_heights_are_ignored() -> None:
    stage = Stage("B").begin(BLOCK.header).clear()
    stage.receive(A.proposal(0, BLOCK), *(p.commit(0, DIGEST) for p in (A, C, D)))
    stage.receive(C.round_change(9), D.round_change(9))
    assert stage.effects == []


def test_messages_for_next_height_are_buffered_and_replayed() -> None:
    following = block("B", "next", BLOCK.header)
    stage = Stage("C").start()
    stage.receive(
        B.proposal(0, following),
        *(p.prepare(0, following.digest, height=2) for p in (A, B)),
    )
    assert stage.payloads() == []
    stage.begin(BLOCK.header)
    assert stage.payloads() == [
        Prepare(2, 0, following.digest),
        Commit(2, 0, following.digest),
    ]


def test_messages_received_before_first_height_are_buffered() -> None:
    stage = Stage("B").receive(A.proposal(0, BLOCK))
    assert stage.begin().payloads() == [Prepare(1, 0, DIGEST)]


# --- validator sets ---


def test_messages_from_removed_validator_are_ignored_without_penalty() -> None:
    stage = Stage("B").begin(BLOCK.header, set_=validators("ABC")).clear()
    stage.receive(D.round_change(1, height=2), D.prepare(0, DIGEST, height=2))
    assert stage.effects == []


def test_removed_validator_does_not_count_toward_quorum() -> None:
    following = block("B", "next", BLOCK.header)
    stage = Stage("C").begin(BLOCK.header, set_=validators("ABC"))
    stage.receive(B.proposal(0, following))
    stage.receive(*(p.commit(0, following.digest, height=2) for p in (A, D)))
    assert stage.committed == []
    stage.receive(B.commit(0, following.digest, height=2))
    (found,) = stage.committed  # Two of three validators are a quorum.
    assert len(found.seals) == 2


def test_node_signs_only_while_in_the_validator_set() -> None:
    stage = Stage("D", names="ABC").begin()
    stage.receive(A.proposal(0, BLOCK))
    assert stage.payloads() == []
    following = block("B", "next", BLOCK.header)
    stage.begin(BLOCK.header, set_=validators("ABCD"))
    stage.receive(B.proposal(0, following))
    assert stage.payloads() == [Prepare(2, 0, following.digest)]


# --- followers ---


def test_observer_commits_blocks_without_signing_or_setting_timers() -> None:
    stage = Stage(None).begin(pending=True)
    stage.receive(A.proposal(0, BLOCK))
    assert len(stage.asked(ValidateBlock)) == 1
    stage.receive(*(peer.prepare(0, DIGEST) for peer in (A, B, C)))
    stage.receive(*(peer.commit(0, DIGEST) for peer in (A, B, C)))
    assert [found.digest for found in stage.committed] == [DIGEST]
    assert stage.payloads() == []
    assert stage.timers == {}


def test_observer_follows_validators_to_later_rounds() -> None:
    fresh = block("C", "fresh")
    stage = Stage(None).begin().receive(A.round_change(2), B.round_change(2))
    assert stage.round == 2
    stage.receive(C.proposal(2, fresh, round_changes("ABC", 2)))
    assert len(stage.asked(ValidateBlock)) == 1
    assert stage.payloads() == []


def test_validator_without_usable_safety_log_follows_without_signing() -> None:
    stage = Stage("A", safety=SafetyLogContents(can_sign=False)).begin(pending=True)
    assert stage.timers == {}
    stage.receive(*(peer.commit(0, DIGEST) for peer in (B, C, D)))
    stage.obtained(BLOCK)
    assert len(stage.committed) == 1
    status = stage.engine.status()
    assert status is not None
    assert not status.may_sign
    assert "safety log" in status.signing_refusal_reason


# --- crashes ---


def test_safety_record_is_persisted_before_every_signature() -> None:
    stage = prepared_stage().fire(TimerKind.ROUND)
    kinds = [type(e) for e in stage.effects]
    for position, kind in enumerate(kinds):
        if kind is SignAndBroadcast:
            assert kinds[position - 1] is PersistSafetyRecord


def test_round_change_after_restart_carries_prepared_certificate() -> None:
    stage = prepared_stage().restart().begin()
    assert stage.fire(TimerKind.ROUND).sent[-1] == B.round_change(1, HELD)


def test_restarted_validator_resends_votes_without_writing_to_its_safety_log() -> None:
    stage = prepared_stage().restart().begin()
    assert stage.payloads() == [Prepare(1, 0, DIGEST), Commit(1, 0, DIGEST)]
    assert stage.asked(PersistSafetyRecord) == []


def test_restart_resumes_round_from_safety_log() -> None:
    stage = Stage("B").start()
    for _ in range(3):
        stage.fire(TimerKind.ROUND)
    stage.restart().begin(pending=True)
    assert stage.round == 3
    assert stage.payloads() == [RoundChange(1, 3)]
    assert stage.timeout_ms() == 8_000


def test_conflicting_proposal_is_not_prepared_after_restart() -> None:
    stage = Stage("B").start().receive(A.proposal(0, BLOCK))
    stage.restart().begin().clear()
    assert stage.receive(A.proposal(0, OTHER)).payloads() == []
    assert len(stage.asked(ValidateBlock)) == 1


def test_validator_votes_to_commit_a_proposal_it_prepared_before_a_restart() -> None:
    stage = Stage("B").start().receive(A.proposal(0, BLOCK))
    stage.restart().begin().receive(A.proposal(0, BLOCK))
    stage.receive(A.prepare(0, DIGEST), C.prepare(0, DIGEST))
    assert stage.payloads()[-1] == Commit(1, 0, DIGEST)


def test_restarted_proposer_does_not_propose_a_second_block() -> None:
    stage = Stage("A").start().restart().begin(pending=True)
    assert stage.payloads() == [
        Prepare(1, 0, block("A", "built 1.0").digest),
    ]
    assert TimerKind.FIRST_ROUND_START not in stage.timers
    assert stage.fire(TimerKind.ROUND).payloads()[-1] == RoundChange(1, 1)


def test_restarted_proposer_can_propose_after_its_round_change() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND).restart().begin()
    stage.receive(A.round_change(1), C.round_change(1))
    assert isinstance(stage.payloads()[1], Proposal)


def test_safety_records_of_older_height_do_not_restrict_signing() -> None:
    stage = prepared_stage().restart().begin(BLOCK.header, pending=True)
    assert list(stage.timers) == [TimerKind.FIRST_ROUND_START]
    assert stage.fire(TimerKind.FIRST_ROUND_START).fire(TimerKind.ROUND).payloads()[
        -1
    ] == (RoundChange(2, 1))


def test_node_does_not_sign_while_chain_is_behind_safety_log() -> None:
    """The safety log is ahead of a block store that was restored or truncated."""
    ahead = SafetyRecord(5, 0, MessageCode.PREPARE, DIGEST, None)
    stage = Stage("B", safety=SafetyLogContents((ahead,))).begin(pending=True)
    stage.receive(A.proposal(0, BLOCK))
    assert stage.payloads() == []
    status = stage.engine.status()
    assert status is not None
    assert "height 5" in status.signing_refusal_reason


# --- restored and cloned logs ---


def test_node_signs_only_above_the_signing_ban_height() -> None:
    stage = Stage("B", safety=SafetyLogContents(signs_only_above_height=1)).begin(
        pending=True
    )
    stage.receive(A.proposal(0, BLOCK))
    assert stage.payloads() == []
    following = block("B", "next", BLOCK.header)
    stage.begin(BLOCK.header)
    stage.fire(TimerKind.FIRST_ROUND_START)
    assert isinstance(stage.payloads()[0], Proposal)
    assert following.header.coinbase == who("B")


def test_signing_ban_applies_immediately_and_cancels_timers() -> None:
    stage = Stage("B").start().step(SigningForbidden(0, 1))
    assert stage.timers == {}
    assert stage.receive(A.proposal(0, BLOCK)).payloads() == []
    early = Stage("B").step(SigningForbidden(0, 1)).begin(pending=True)
    assert early.timers == {}


def test_own_signature_missing_from_safety_log_stops_signing() -> None:
    stage = Stage("B").start().receive(B.prepare(0, DIGEST), via="C")
    (ban,) = stage.asked(ForbidSigning)
    assert isinstance(ban, ForbidSigning)
    assert ban.height == 2
    assert stage.receive(A.proposal(0, BLOCK)).payloads() == []


def test_node_stops_signing_on_seeing_its_key_used_at_a_future_height() -> None:
    stage = Stage("B").start().receive(B.round_change(1, height=7), via="C")
    (ban,) = stage.asked(ForbidSigning)
    assert isinstance(ban, ForbidSigning)
    assert ban.height == 8
    assert stage.receive(B.round_change(1, height=7), via="D").asked(ForbidSigning) == [
        ban
    ]


def test_conflicting_vote_under_own_key_is_recorded_as_evidence() -> None:
    stage = prepared_stage().receive(B.prepare(0, OTHER.digest), via="C")
    assert len(stage.asked(ForbidSigning)) == 1
    first, second = B.prepare(0, DIGEST).signed, B.prepare(0, OTHER.digest).signed
    assert stage.asked(RecordEvidence) == [RecordEvidence(Evidence(first, second))]


def test_own_earlier_votes_echoed_by_peers_do_not_stop_signing() -> None:
    stage = prepared_stage().fire(TimerKind.ROUND)
    stage.receive(B.prepare(0, DIGEST), B.commit(0, DIGEST), via="C")
    stage.receive(B.round_change(1, HELD), via="C")
    assert stage.asked(ForbidSigning) == []


# --- evidence ---


def test_equivocation_in_any_message_type_is_recorded_as_evidence() -> None:
    held = certificate("ABC", 0, DIGEST)
    pairs = [
        (A.proposal(0, BLOCK), A.proposal(0, OTHER)),
        (C.prepare(0, DIGEST), C.prepare(0, OTHER.digest)),
        (C.commit(3, DIGEST), C.commit(3, OTHER.digest)),
        (C.round_change(2), C.round_change(2, held)),
    ]
    for first, second in pairs:
        stage = Stage("B").start().receive(first, second)
        expected = Evidence(first.signed, second.signed)
        assert stage.asked(RecordEvidence) == [RecordEvidence(expected)]


def test_evidence_is_recorded_once_per_validator_and_message_type() -> None:
    stage = Stage("B").start()
    for tag in ("x", "y", "z"):
        stage.receive(C.prepare(0, block("A", tag).digest))
    stage.receive(C.prepare(1, DIGEST), C.prepare(1, OTHER.digest))
    assert len(stage.asked(RecordEvidence)) == 1


def test_only_first_of_two_conflicting_prepares_counts() -> None:
    stage = Stage("B").start().receive(A.proposal(0, BLOCK))
    stage.receive(C.prepare(0, OTHER.digest), C.prepare(0, DIGEST))
    stage.receive(A.prepare(0, DIGEST))
    assert Commit(1, 0, DIGEST) not in stage.payloads()


def test_duplicate_message_is_not_equivocation_evidence() -> None:
    stage = Stage("B").start().receive(*[C.prepare(0, DIGEST)] * 2)
    stage.receive(*[C.round_change(1)] * 2, *[A.proposal(0, BLOCK)] * 2)
    assert stage.asked(RecordEvidence) == []
    assert stage.asked(ReportPeer) == []


# --- peers and introspection ---


def test_reconnected_peer_is_sent_latest_own_messages() -> None:
    stage = Stage("A").start().clear().connect("C")
    built = block("A", "built 1.0")
    assert stage.asked(SendTo) == [
        SendTo(who("C"), A.proposal(0, built)),
        SendTo(who("C"), A.prepare(0, built.digest)),
    ]


def test_status_lists_validators_that_voted_in_current_round() -> None:
    stage = prepared_stage().receive(A.commit(0, DIGEST))
    status = stage.engine.status()
    assert status is not None
    assert (status.height, status.round, status.phase) == (1, 0, RoundPhase.COMMIT)
    assert status.proposer == who("A")
    assert status.has_accepted_proposal
    assert names(status.prepare_senders) == "ABC"
    assert names(status.commit_senders) == "AB"
    assert names(status.live_validators) == "ABC"
    assert status.prepared_round == 0
    assert (status.quorum, status.may_sign, status.signing_refusal_reason) == (
        3,
        True,
        "",
    )
    assert status.next_timer_at_ms == stage.timers[TimerKind.ROUND].deadline_ms


def test_engine_status_lists_live_validators_when_a_round_lacks_a_quorum() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND).receive(C.round_change(1))
    status = stage.engine.status()
    assert status is not None
    assert (status.phase, status.round) == (RoundPhase.PROPOSAL, 1)
    assert names(status.round_change_senders) == "BC"
    assert names(status.live_validators) == "BC"
    assert status.highest_round_by_validator == ((who("B"), 1), (who("C"), 1))


def test_idle_engine_status_shows_waiting_phase() -> None:
    status = Stage("B").begin().engine.status()
    assert status is not None
    assert (status.phase, status.live_validators) == (RoundPhase.NOT_STARTED, ())
    assert status.next_timer_at_ms == 5_000


def test_restarted_proposer_fetches_and_reproposes_prepared_block() -> None:
    stage = prepared_stage().fire(TimerKind.ROUND).restart().begin()
    stage.receive(A.round_change(1), C.round_change(1))
    assert stage.asked(ObtainBlock) == [ObtainBlock(1, DIGEST)]
    stage.obtained(BLOCK)
    assert Proposal(1, 1, DIGEST) in stage.payloads()


def test_restarted_validator_resends_round_change_with_its_prepare_votes() -> None:
    stage = prepared_stage().fire(TimerKind.ROUND).restart().begin()
    (effect,) = stage.asked(SignAndBroadcast)
    assert isinstance(effect, SignAndBroadcast)
    assert effect.draft == RoundChangeDraft(RoundChange(1, 1, 0, DIGEST), HELD.prepares)


def test_round_uses_the_base_timeout_if_no_earlier_proposers_are_known() -> None:
    stage = Stage("B")
    stage.step(NewHeight(0, GENESIS, validators(), (), True))
    assert stage.fire(TimerKind.FIRST_ROUND_START).timeout_ms() == 1_000
