"""Tests of starting rounds, round timeouts, and proposals in later rounds."""

from dataclasses import replace

import pytest

from chandlery.node.consensus.effects import (
    Broadcast,
    BuildBlock,
    ObtainBlock,
    ReportPeer,
    SendTo,
    SetTimer,
)
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.messages import (
    Prepare,
    Proposal,
    ProposalMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.consensus.timers import MAX_ROUNDS_SKIPPED_PER_TIMEOUT
from tests.node.consensus.one_engine import (
    CONFIG,
    Stage,
    block,
    certificate,
    peers,
    round_changes,
    who,
)

A, B, C, D = peers("ABCD")
BLOCK = block("A", "good")
DIGEST = BLOCK.digest
HELD = certificate("ABC", 0, DIGEST)


# --- round 0 ---


def test_round_0_waits_for_the_empty_block_period_without_transactions() -> None:
    stage = Stage("B").begin()
    assert stage.timeout_ms(TimerKind.FIRST_ROUND_START) == 5_000


def test_pending_transaction_starts_round_0_after_batching_delay() -> None:
    stage = Stage("B").begin()
    stage.now_ms = 1_000
    assert stage.pending().timeout_ms(TimerKind.FIRST_ROUND_START) == 40


def test_round_0_never_starts_before_minimum_block_interval() -> None:
    stage = Stage("B").begin()
    stage.now_ms = 10
    assert stage.pending().timers[TimerKind.FIRST_ROUND_START].deadline_ms == 100
    assert Stage("B").begin(pending=True).timeout_ms(TimerKind.FIRST_ROUND_START) == 100


def test_round_0_starts_immediately_when_delays_are_zero() -> None:
    at_once = replace(CONFIG, gathering_ms=0, min_block_interval_ms=0)
    assert Stage("A", config=at_once).begin(pending=True).asked(BuildBlock)
    stage = Stage("A", config=at_once).begin()
    assert stage.pending().asked(BuildBlock)
    assert TimerKind.FIRST_ROUND_START not in stage.timers


def test_arriving_transaction_does_not_postpone_the_scheduled_round_start() -> None:
    stage = Stage("B").begin()
    stage.now_ms = 1_000
    stage.pending()
    stage.now_ms = 1_030
    assert stage.pending().timers[TimerKind.FIRST_ROUND_START].deadline_ms == 1_040
    stage = Stage("B").begin()
    stage.now_ms = 4_990
    assert stage.pending().timers[TimerKind.FIRST_ROUND_START].deadline_ms == 5_000


def test_round_0_proposer_builds_and_proposes_a_block() -> None:
    stage = Stage("A").start()
    assert stage.asked(BuildBlock) == [BuildBlock(1, 0, 0)]
    assert isinstance(stage.payloads()[0], Proposal)


def test_non_proposer_waits_for_proposal_without_building() -> None:
    stage = Stage("B").start()
    assert stage.asked(BuildBlock) == []
    assert stage.timeout_ms() == 1_000


def test_failed_block_build_leads_to_round_change() -> None:
    stage = Stage("A", answers=False).start().built(None)
    assert stage.payloads() == []
    stage.fire(TimerKind.ROUND)
    assert stage.payloads() == [RoundChange(1, 1)]


def test_a_block_built_too_late_is_not_proposed() -> None:
    stage = Stage("A", answers=False).start().fire(TimerKind.ROUND).built(BLOCK)
    assert stage.payloads() == [RoundChange(1, 1)]


def test_next_proposer_is_the_validator_after_parent_coinbase() -> None:
    parent = block("B", "parent").header
    for name, proposes in (("C", True), ("D", False)):
        stage = Stage(name, answers=False).begin(parent, pending=True)
        stage.fire(TimerKind.FIRST_ROUND_START)
        assert bool(stage.asked(BuildBlock)) is proposes


def test_next_validator_proposes_when_parent_proposer_was_removed() -> None:
    parent = block("B", "parent").header
    stage = Stage("C", names="ACD", answers=False).begin(parent, pending=True)
    assert len(stage.fire(TimerKind.FIRST_ROUND_START).asked(BuildBlock)) == 1


# --- a proposer that missed its turns ---


def test_proposal_timeout_shrinks_with_each_missed_proposer_turn() -> None:
    # B's turns follow A's, but C proposed those blocks, so B has missed its turns.
    parent = block("A", "parent").header
    waits = []
    for coinbases in ("DA", "ACDA", "ACDACDA", "ACDACDACDA", "ACDACDACDACDA"):
        stage = Stage("C").begin(parent, pending=True, coinbases=coinbases)
        waits.append(stage.fire(TimerKind.FIRST_ROUND_START).timeout_ms())
    assert waits == [1_000, 500, 250, 140, 140]


def test_arriving_proposal_restores_full_round_timeout() -> None:
    parent = block("A", "parent").header
    stage = Stage("C").begin(parent, pending=True, coinbases="ACDACDA")
    stage.fire(TimerKind.FIRST_ROUND_START)
    stage.receive(B.proposal(0, block("B", parent=parent)))
    assert stage.timeout_ms() == 1_000


def test_proposer_regains_full_timeout_after_one_successful_turn() -> None:
    parent = block("A", "parent").header
    stage = Stage("C").begin(parent, pending=True, coinbases="ACDACDABCDA")
    assert stage.fire(TimerKind.FIRST_ROUND_START).timeout_ms() == 1_000


@pytest.mark.parametrize(
    ("signs", "wait_ms"),
    [
        ("nothing", 500),
        ("a vote for a block that nobody proposed", 500),
        ("a vote for the proposed block", 1_000),
        ("a late vote for a final block", 1_000),
        ("a change of rounds", 1_000),
    ],
)
def test_proposer_that_missed_a_turn_regains_full_timeout_by_voting(
    signs: str, wait_ms: int
) -> None:
    stage, chain = Stage("C"), [block("A")]
    for name in "CDA":
        stage.begin(chain[-1].header)
        chain.append(block(name, parent=chain[-1].header))
    signed = {
        "nothing": (),
        "a vote for a block that nobody proposed": (
            B.prepare(0, block("B").digest, height=4),
            B.commit(0, block("B").digest, height=4),
        ),
        "a vote for the proposed block": (B.prepare(0, chain[3].digest, height=4),),
        "a late vote for a final block": (B.commit(0, chain[2].digest, height=3),),
        "a change of rounds": (B.round_change(1, height=4),),
    }
    stage.receive(A.proposal(0, chain[3]), *signed[signs])
    stage.begin(chain[3].header, pending=True, coinbases="ACDA")
    assert stage.fire(TimerKind.FIRST_ROUND_START).timeout_ms() == wait_ms


def test_proposer_with_shortened_timeout_builds_a_smaller_block() -> None:
    parent = block("A", "parent").header
    stage = Stage("B").begin(parent, pending=True, coinbases="ACDACDA")
    stage.fire(TimerKind.FIRST_ROUND_START)
    assert stage.asked(BuildBlock) == [BuildBlock(2, 0, halvings=2)]


# --- timeouts ---


def test_round_timeout_sends_round_change_and_advances_round() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND)
    assert stage.payloads() == [RoundChange(1, 1)]
    assert stage.round == 1


def test_round_change_carries_prepared_certificate() -> None:
    stage = Stage("B").start()
    stage.receive(A.proposal(0, BLOCK), A.prepare(0, DIGEST), C.prepare(0, DIGEST))
    stage.clear().fire(TimerKind.ROUND)
    assert stage.payloads() == [RoundChange(1, 1, 0, DIGEST)]
    message = stage.sent[0]
    assert message == B.round_change(1, HELD)


def test_round_timers_double_up_to_the_cap() -> None:
    stage = Stage("B").start()
    waits = []
    for _ in range(6):
        stage.fire(TimerKind.ROUND)
        waits.append(stage.timeout_ms())
    assert waits == [2_000, 4_000, 8_000, 8_000, 8_000, 8_000]


def test_resend_timer_rebroadcasts_round_change() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND).clear()
    stage.fire(TimerKind.RESEND).fire(TimerKind.RESEND)
    assert stage.asked(Broadcast) == [Broadcast(B.round_change(1))] * 2


def test_timer_from_previous_round_is_ignored() -> None:
    stage = Stage("B").start()
    timer = stage.timers[TimerKind.ROUND]
    stage.receive(A.round_change(1), C.round_change(1)).clear()
    stage.timers[TimerKind.ROUND] = timer
    assert stage.fire(TimerKind.ROUND).effects == []
    assert stage.round == 1


def test_a_timer_that_fires_before_its_deadline_is_set_again() -> None:
    stage = Stage("B").start()
    timer = stage.timers[TimerKind.ROUND]
    stage.timers[TimerKind.ROUND] = SetTimer(TimerKind.ROUND, stage.now_ms, 1, 0)
    stage.clear().fire(TimerKind.ROUND)
    assert stage.effects == [timer]


# --- the f+1 jump ---


def test_single_validator_in_higher_round_does_not_cause_round_jump() -> None:
    stage = Stage("B").start().receive(C.round_change(5))
    assert stage.payloads() == []
    assert stage.round == 0


def test_f_plus_one_validators_in_higher_round_cause_round_jump() -> None:
    stage = Stage("B").start().receive(C.round_change(6), D.round_change(6))
    assert stage.payloads() == [RoundChange(1, 6)]


def test_node_jumps_to_highest_round_reached_by_two_of_four_validators() -> None:
    """Using the smallest higher round would let one faulty peer lower the target."""
    stage = Stage("A", names="ABCD").begin()
    stage.receive(B.round_change(1), C.round_change(4))
    assert stage.round == 1
    stage.receive(D.round_change(7))
    assert stage.round == 4


def test_one_faulty_validator_cannot_make_a_node_jump_to_a_huge_round() -> None:
    stage = Stage("A").begin().receive(B.round_change(10**9), C.round_change(2))
    assert stage.round == 2


def test_several_round_changes_from_one_validator_do_not_advance_the_round() -> None:
    stage = Stage("B").start().receive(C.round_change(5), C.round_change(6))
    assert stage.round == 0


def test_prepares_and_commits_in_higher_round_count_toward_round_jump() -> None:
    stage = Stage("B").start().receive(C.prepare(3, DIGEST), D.commit(3, DIGEST))
    assert stage.payloads() == [RoundChange(1, 3)]


def test_node_jumps_to_a_later_round_once_three_of_seven_validators_are_ahead() -> None:
    stage = Stage("A", names="ABCDEFG").begin()
    stage.receive(B.round_change(2), C.round_change(2))
    assert stage.round == 0
    assert stage.receive(D.round_change(3)).round == 2


# --- ROUND_CHANGE is checked ---


@pytest.mark.parametrize(
    "message",
    [
        B.round_change(1, certificate("AB", 0, DIGEST)),
        B.round_change(1, certificate("ABB", 0, DIGEST)),
        B.round_change(1, certificate("ABE", 0, DIGEST)),
        B.round_change(1, certificate("ABC", 1, DIGEST)),
        B.round_change(0),
    ],
    ids=["no quorum", "one twice", "a stranger", "its own round", "round 0"],
)
def test_unjustified_round_change_is_reported_and_not_counted(message: object) -> None:
    assert isinstance(message, type(B.round_change(1)))
    stage = Stage("A").begin().receive(message)
    assert len(stage.asked(ReportPeer)) == 1
    stage.receive(C.round_change(1))
    assert stage.round == 0


def test_round_change_with_prepares_for_another_block_is_reported() -> None:
    other = certificate("ABC", 0, block("A", "other").digest)
    honest = B.round_change(1, HELD)
    forged = type(honest)(honest.signed, other.prepares)
    stage = Stage("A").begin().receive(forged)
    assert len(stage.asked(ReportPeer)) == 1


# --- the proposer of a later round ---


def test_new_block_is_proposed_if_no_round_change_carries_a_prepared_block() -> None:
    stage = Stage("B", answers=False).start()
    stage.receive(A.round_change(1), C.round_change(1))
    assert stage.asked(BuildBlock) == [BuildBlock(1, 1, 0)]
    fresh = block("B", "fresh")
    stage.clear().built(fresh, 1)
    (message,) = stage.sent
    assert message == B.proposal(1, fresh, round_changes("ABC", 1))


def test_block_built_for_an_earlier_round_is_not_proposed() -> None:
    stage = Stage("B", answers=False).start()
    stage.receive(A.round_change(1), C.round_change(1))
    stage.receive(A.round_change(5), C.round_change(5))
    assert stage.asked(BuildBlock)[-1].round == 5
    stage.clear().built(block("B", "of round 1"), 1)
    assert stage.sent == []
    stage.built(block("B", "of round 5"), 5)
    assert stage.payloads()[0] == Proposal(1, 5, block("B", "of round 5").digest)


def test_proposer_does_not_build_without_round_change_quorum() -> None:
    stage = Stage("B", names="ABCDE", answers=False).start()  # f = 1, quorum 4
    stage.receive(A.round_change(1), C.round_change(1))
    assert stage.round == 1
    assert stage.asked(BuildBlock) == []


def test_non_proposer_does_not_propose_after_round_change_quorum() -> None:
    stage = Stage("C").start().receive(A.round_change(1), D.round_change(1))
    assert stage.payloads() == [RoundChange(1, 1)]


def test_the_block_of_the_highest_prepared_round_is_proposed_again() -> None:
    newer = block("A", "newer")
    held = certificate("ABD", 4, newer.digest)
    stage = Stage("B").begin()  # B proposes in rounds 1, 5, 9
    stage.receive(A.round_change(5, HELD), C.round_change(5, held))
    assert stage.asked(ObtainBlock) == [ObtainBlock(1, newer.digest)]
    stage.clear().obtained(newer)
    proposal = stage.sent[0]
    assert isinstance(proposal, ProposalMessage)
    assert proposal.signed.payload == Proposal(1, 5, newer.digest)
    assert proposal.prepares == held.prepares
    assert len(proposal.round_changes) == 3


def test_proposer_builds_new_block_if_a_quorum_reports_no_prepared_block() -> None:
    stage = Stage("B").begin()
    stage.receive(D.round_change(1, HELD), A.round_change(1))
    assert stage.asked(ObtainBlock) == [ObtainBlock(1, HELD.digest)]
    proposal = stage.clear().receive(C.round_change(1)).sent[0]
    assert isinstance(proposal, ProposalMessage)
    assert proposal.block.digest != HELD.digest
    assert [s.payload for s in proposal.round_changes] == [RoundChange(1, 1)] * 3


def test_proposer_uses_older_prepared_block_if_the_newer_one_is_unavailable() -> None:
    lower, higher = block("A"), block("D", "withheld")
    stage = Stage("B").begin()
    stage.receive(D.round_change(5, certificate("ACD", 3, higher.digest)))
    stage.receive(A.prepare(5, lower.digest), D.proposal(3, higher))
    stage.receive(A.round_change(5, certificate("ACD", 0, lower.digest)))
    stage.receive(C.round_change(5)).clear().obtained(lower)
    assert stage.payloads()[0] == Proposal(1, 5, lower.digest)


def test_node_resends_its_original_message_after_receiving_a_tampered_copy() -> None:
    stage = Stage("C").start().fire(TimerKind.ROUND)
    own = stage.sent[-1]
    assert isinstance(own, RoundChangeMessage)
    stage.receive(RoundChangeMessage(own.signed, HELD.prepares), via="D")
    assert stage.clear().fire(TimerKind.RESEND).asked(Broadcast) == [Broadcast(own)]


def test_known_prepared_block_is_reproposed_without_fetching() -> None:
    stage = Stage("B").start().receive(A.proposal(0, BLOCK)).clear()
    stage.receive(A.round_change(1, HELD), D.round_change(1))
    assert stage.asked(ObtainBlock) == []
    assert stage.payloads()[:2] == [RoundChange(1, 1), Proposal(1, 1, DIGEST)]


def test_late_round_change_message_is_not_added_to_the_proposal_being_built() -> None:
    stage = Stage("B", answers=False).start()
    stage.receive(A.round_change(1), C.round_change(1))
    stage.receive(D.round_change(1, HELD)).clear()
    stage.built(block("B", "fresh"), 1)
    proposal = stage.sent[0]
    assert isinstance(proposal, ProposalMessage)
    assert proposal.round_changes == round_changes("ABC", 1)
    judge = Stage("D").start().receive(proposal)
    assert judge.payloads() == [Prepare(1, 1, proposal.block.digest)]


def test_proposer_builds_smaller_blocks_in_later_rounds() -> None:
    halvings = []
    for round_ in (1, 5, 9):
        stage = Stage("B", answers=False).begin()
        stage.receive(A.round_change(round_), C.round_change(round_))
        (build,) = stage.asked(BuildBlock)
        assert isinstance(build, BuildBlock)
        halvings.append(build.halvings)
    assert halvings == [0, 4, 4]


# --- a proposal of a later round ---


def test_justified_proposal_for_later_round_moves_node_to_that_round() -> None:
    fresh = block("C", "fresh")
    stage = Stage("B").start().receive(C.proposal(2, fresh, round_changes("ACD", 2)))
    assert stage.round == 2
    assert stage.payloads() == [Prepare(1, 2, fresh.digest)]
    assert stage.timeout_ms() == 4_000


def test_a_proposal_of_an_earlier_round_is_not_prepared() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND).clear()
    assert stage.receive(A.proposal(0, BLOCK)).payloads() == []


def test_prepare_votes_for_an_earlier_round_do_not_trigger_a_commit_vote() -> None:
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.fire(TimerKind.ROUND).validated(DIGEST).clear()
    stage.receive(*(peer.prepare(0, DIGEST) for peer in (A, C, D)))
    assert stage.payloads() == []
    assert stage.fire(TimerKind.ROUND).payloads() == [RoundChange(1, 2)]


# --- presence: waiting for one proposer after waiting for a quorum ---


def lonely(rounds: int) -> Stage:
    """Return B's stage after `rounds` rounds without any peer messages."""
    stage = Stage("B").start()
    for _ in range(rounds):
        stage.fire(TimerKind.ROUND)
    return stage


def test_round_timer_resets_to_base_timeout_when_quorum_returns() -> None:
    stage = lonely(7)
    assert stage.timeout_ms() == 8_000
    stage.receive(A.round_change(7), C.round_change(7))
    assert stage.timeout_ms() == 1_000


def test_repeated_round_changes_reset_round_timer_only_once() -> None:
    stage = lonely(7).receive(A.round_change(7), C.round_change(7))
    stage.now_ms += 900
    stage.receive(A.round_change(7), C.round_change(7), D.round_change(7))
    assert stage.timeout_ms() == 100


def test_timeout_backs_off_when_rounds_fail_with_quorum_present() -> None:
    stage, waits = lonely(7), []
    for round_ in range(7, 13):
        stage.receive(A.round_change(round_), C.round_change(round_))
        waits.append(stage.timeout_ms())
        stage.fire(TimerKind.ROUND)
    # D, which is offline, is the proposer of rounds 7 and 11.
    assert waits == [1_000, 2_000, 4_000, 8_000, 1_000, 8_000]


def test_long_silent_validator_does_not_count_toward_a_round_timer_reset() -> None:
    stage = lonely(7).receive(A.round_change(9))
    stage.now_ms += 3_000
    assert stage.receive(C.round_change(7)).timeout_ms() == 5_000


def test_node_joins_a_higher_round_on_timeout_if_its_round_lacks_a_quorum() -> None:
    """D is down and A reached round 40 alone. B and C must join A to form a quorum."""
    stage = lonely(5).receive(A.round_change(40), C.round_change(5))
    assert stage.round == 5
    stage.fire(TimerKind.ROUND)
    assert stage.round == 40


def test_node_ignores_one_validator_far_ahead_if_its_own_round_has_a_quorum() -> None:
    stage = lonely(5)
    stage.receive(A.round_change(40), C.round_change(5), D.round_change(5))
    assert stage.fire(TimerKind.ROUND).round == 6


def test_node_joins_a_higher_round_despite_a_validator_stuck_in_an_old_one() -> None:
    """D is down, but other validators still relay its last message."""
    stage = lonely(5)
    stage.receive(A.round_change(40), C.round_change(5), D.round_change(3))
    assert stage.fire(TimerKind.ROUND).round == 40


def test_validator_one_round_behind_still_counts_as_present_for_the_quorum() -> None:
    stage = lonely(5)
    stage.receive(A.round_change(40), C.round_change(5), D.round_change(4))
    assert stage.fire(TimerKind.ROUND).round == 6


def rounds_beside(ahead: int, behind: int, timeouts: int) -> list[int]:
    """Return B's rounds while A is ahead and D keeps up, or nearly, but never votes."""
    stage, rounds = lonely(5), []
    for _ in range(timeouts):
        now = stage.round
        said = A.round_change(ahead), C.round_change(now), D.round_change(now - behind)
        stage.receive(*said)
        stage.now_ms += stage.timeout_ms() - 1
        stage.receive(*said)
        rounds.append(stage.fire(TimerKind.ROUND).round)
    return rounds


@pytest.mark.parametrize("behind", [0, 1])
def test_node_eventually_joins_a_higher_round_if_an_online_peer_never_votes(
    behind: int,
) -> None:
    assert rounds_beside(900, behind, 8) == [*range(6, 13), 900]


def test_two_proposer_rotations_pass_between_jumps_toward_a_far_higher_round() -> None:
    """Otherwise a Byzantine validator far ahead could choose the proposer."""
    first = 12 + MAX_ROUNDS_SKIPPED_PER_TIMEOUT
    expected = [*range(first, first + 8), first + 7 + MAX_ROUNDS_SKIPPED_PER_TIMEOUT]
    assert rounds_beside(2**63, 0, 16)[7:] == expected


def test_node_skips_a_limited_number_of_rounds_toward_a_validator_far_ahead() -> None:
    stage = lonely(5).receive(A.round_change(2**63), C.round_change(5))
    assert stage.fire(TimerKind.ROUND).round == 5 + MAX_ROUNDS_SKIPPED_PER_TIMEOUT


def test_node_resends_its_votes_and_round_change_to_a_reconnected_peer() -> None:
    stage = Stage("B").start()
    stage.receive(A.proposal(0, BLOCK), A.prepare(0, DIGEST), C.prepare(0, DIGEST))
    stage.fire(TimerKind.ROUND).clear().connect("D")
    assert stage.effects == [
        SendTo(who("D"), B.prepare(0, DIGEST)),
        SendTo(who("D"), B.commit(0, DIGEST)),
        SendTo(who("D"), B.round_change(1, HELD)),
    ]


def test_one_validator_far_ahead_causes_no_jump_from_round_zero() -> None:
    stage = Stage("B").start().receive(A.prepare(0, HELD.digest), D.round_change(900))
    assert stage.fire(TimerKind.ROUND).round == 1


def test_node_rebroadcasts_the_vote_that_made_it_jump_to_a_higher_round() -> None:
    lure = D.commit(900, HELD.digest)
    stage = Stage("B").start().fire(TimerKind.ROUND).receive(A.round_change(1), lure)
    assert stage.fire(TimerKind.ROUND).round == 900
    assert Broadcast(lure) in stage.effects
    assert Stage("C").start().receive(stage.sent[-1], lure, via="B").round == 900
    assert Broadcast(lure) in stage.clear().fire(TimerKind.RESEND).effects
    stage.receive(A.round_change(900), C.round_change(900))
    assert Broadcast(lure) not in stage.clear().fire(TimerKind.RESEND).effects
