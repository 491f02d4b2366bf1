"""Tests of round timeouts, including how they adapt to a busy machine."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG, ConsensusConfig
from chandlery.node.consensus.effects import Broadcast, BuildBlock
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.timers import (
    MAX_BLOCK_SIZE_HALVINGS,
    MAX_MISSED_PROPOSER_TURNS,
    OFFLINE_PROPOSER_GRACE_MS,
    EngineConfig,
    ProposerTimeouts,
    count_missed_proposer_turns,
    times_to_halve_block_limits,
)
from tests.node.consensus.one_engine import (
    CONFIG,
    GENESIS,
    Stage,
    block,
    name_of,
    peers,
    validators,
    who,
)


@given(st.integers(0, 2**64), st.integers(1, 60_000), st.integers(1, 100))
def test_round_timeout_stays_between_base_and_maximum(
    round_: int, base_ms: int, factor: int
) -> None:
    """A timeout that overflowed to zero would cause a storm of round changes."""
    config = replace(CONFIG, round_timeout_ms=base_ms, round_timeout_cap_factor=factor)
    assert base_ms <= config.round_timeout_with_backoff_ms(round_) <= base_ms * factor
    assert config.round_timeout_with_backoff_ms(
        round_ + 1
    ) >= config.round_timeout_with_backoff_ms(round_)


def test_round_timeout_stops_doubling_at_a_cap_of_six_times_the_base() -> None:
    config = replace(CONFIG, round_timeout_cap_factor=6)
    assert [config.round_timeout_with_backoff_ms(r) for r in range(5)] == [
        1000,
        2000,
        4000,
        6000,
        6000,
    ]


def test_engine_timeouts_are_taken_from_consensus_config() -> None:
    consensus = ConsensusConfig(round_timeout_ms=700, gathering_ms=3)
    config = EngineConfig.from_consensus_config(who("A"), consensus)
    assert (config.round_timeout_ms, config.gathering_ms) == (700, 3)
    assert config.min_block_interval_ms == consensus.min_block_interval_ms
    assert config.empty_block_period_ms == consensus.empty_block_period_ms
    assert config.round_timeout_cap_factor == consensus.round_timeout_cap_factor


def test_missed_proposer_turns_are_counted_since_last_proposed_block() -> None:
    def missed(coinbases: str) -> int:
        return count_missed_proposer_turns(
            [who(n) for n in coinbases], validators(), who("B")
        )

    assert missed("") == missed("A") == missed("AB") == missed("ABCDA") == 0
    assert missed("AC") == 1
    assert missed("ABCDAC") == 1
    assert missed("ACDACDA") == 2
    assert missed("ACDABCDA") == 0
    assert missed("AC" * 40) == MAX_MISSED_PROPOSER_TURNS


def test_proposal_timeout_keeps_a_minimum_after_many_missed_proposer_turns() -> None:
    assert CONFIG.proposal_timeout_ms(0) == 1_000
    assert CONFIG.proposal_timeout_ms(MAX_MISSED_PROPOSER_TURNS) == 140
    quick = replace(CONFIG, round_timeout_ms=50)
    assert quick.proposal_timeout_ms(3) == 50


def turns_of_b(*, signed: int, passed: tuple[int, ...]) -> ProposerTimeouts:
    """Return timeouts after A's PROPOSAL took 100 ms, and B missed its turns at heights
    `passed` but signed messages up to height `signed`.
    """
    turns = ProposerTimeouts()
    turns.on_proposer_turn_completed(who("A"), 100)
    for height in passed:
        turns.on_validator_signed(who("B"), min(height, signed))
        turns.on_proposer_turn_missed(who("B"), height)
    turns.on_validator_signed(who("B"), signed)
    return turns


def test_offline_proposer_timeout_is_derived_from_observed_proposal_latency() -> None:
    dead = turns_of_b(signed=4, passed=(6,))
    assert (
        dead.proposal_wait_ms(CONFIG, who("B"), 1, 0) == 150 + OFFLINE_PROPOSER_GRACE_MS
    )
    assert dead.proposal_wait_ms(CONFIG, who("A"), 0, 0) == CONFIG.round_timeout_ms


def test_offline_proposer_regains_the_full_timeout_once_it_signs_a_message() -> None:
    back = turns_of_b(signed=4, passed=(6, 10, 14))
    assert back.proposal_wait_ms(CONFIG, who("B"), 3, 0) < CONFIG.round_timeout_ms
    back.on_validator_signed(who("B"), 16)
    assert back.proposal_wait_ms(CONFIG, who("B"), 3, 0) == CONFIG.round_timeout_ms


def test_proposal_timeout_shrinks_for_an_online_validator_that_never_proposes() -> None:
    def wait_ms(*passed: int) -> int:
        turns = turns_of_b(signed=passed[-1] + 1, passed=passed)
        return turns.proposal_wait_ms(CONFIG, who("B"), len(passed), 0)

    assert [wait_ms(6), wait_ms(6, 10), wait_ms(6, 10, 14)] == [500, 250, 175]


def test_block_size_halves_per_round_down_to_one_sixteenth() -> None:
    assert [times_to_halve_block_limits(r, 0) for r in range(7)] == [
        0,
        0,
        1,
        2,
        3,
        4,
        4,
    ]
    assert times_to_halve_block_limits(10**12, 0) == MAX_BLOCK_SIZE_HALVINGS
    assert times_to_halve_block_limits(0, 2) == 2


def test_default_block_interval_adds_no_delay_in_the_consensus_engine() -> None:
    config = EngineConfig.for_on_demand_blocks(who("A"), ConsensusConfig())
    assert (config.gathering_ms, config.min_block_interval_ms) == (0, 0)
    assert config.proposal_timeout_ms(MAX_MISSED_PROPOSER_TURNS) == 250
    short = replace(config, round_timeout_ms=300)
    assert short.proposal_timeout_ms(MAX_MISSED_PROPOSER_TURNS) == 140, "time to gather"


@pytest.mark.parametrize("interval_ms", [1, 99, 100, 250])
def test_new_network_uses_any_configured_block_interval_unchanged(
    interval_ms: int,
) -> None:
    consensus = replace(NEW_NETWORK_CONSENSUS_CONFIG, min_block_interval_ms=interval_ms)
    config = EngineConfig.for_on_demand_blocks(who("A"), consensus)
    assert (config.gathering_ms, config.min_block_interval_ms) == (0, interval_ms)
    assert config.proposal_floor_ms == 140


def test_explicit_block_interval_is_kept_when_blocks_are_made_on_demand() -> None:
    chosen = ConsensusConfig(min_block_interval_ms=250)
    own = who("A")
    assert EngineConfig.for_on_demand_blocks(
        own, chosen
    ) == EngineConfig.from_consensus_config(own, chosen)


# Timeouts grow when a busy machine finalizes blocks too slowly for them.

A, B, C, D = peers("ABCD")
BLOCK = block("A", "good")


def final_after(*needed_ms: int) -> Stage:
    """Return D's stage in round 0 of a new height, after earlier blocks took
    `needed_ms` each from PROPOSAL to finality.
    """
    stage, parent = Stage("D").begin(pending=True), GENESIS
    for height, (proposer, ms) in enumerate(zip((A, B, C), needed_ms, strict=False), 1):
        agreed = block(name_of(proposer.address), "agreed", parent)
        stage.fire(TimerKind.FIRST_ROUND_START).receive(proposer.proposal(0, agreed))
        stage.now_ms += ms
        stage.receive(*(p.commit(0, agreed.digest, height=height) for p in (A, B, C)))
        stage.begin(agreed.header, pending=True)
        parent = agreed.header
    assert len(stage.committed) == len(needed_ms)
    return stage.fire(TimerKind.FIRST_ROUND_START)


def test_proposal_restarts_round_timer() -> None:
    stage = Stage("B", answers=False).start()
    stage.now_ms += 900
    assert stage.timeout_ms() == 100
    assert stage.receive(A.proposal(0, BLOCK)).timeout_ms() == 1_000


def test_timeout_doubles_only_if_failed_round_had_a_proposal() -> None:
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.fire(TimerKind.ROUND).receive(A.round_change(1), C.round_change(1))
    assert stage.timeout_ms() == 2_000
    missing = Stage("B").start()
    missing.fire(TimerKind.ROUND).receive(A.round_change(1), C.round_change(1))
    assert missing.timeout_ms() == 1_000


def test_round_timeout_adapts_to_twice_the_recent_block_time() -> None:
    assert final_after(500, 500, 500).timeout_ms() == 1_000
    assert final_after(501, 501, 501).timeout_ms() == 2_000
    assert final_after(1_600, 1_600, 1_600).timeout_ms() == 4_000
    assert final_after(60_000, 60_000, 60_000).timeout_ms() == 8_000


def test_each_slow_block_at_most_doubles_the_timeout() -> None:
    """The block may have waited for offline validators, and the next proposer may be
    one.
    """
    assert final_after(60_000).timeout_ms() == 2_000
    assert final_after(60_000, 60_000).timeout_ms() == 4_000


def test_slow_blocks_extend_the_block_build_time_limit() -> None:
    """Otherwise blocks would shrink, and many small blocks cost more than a few large
    ones.
    """
    assert final_after(500, 500, 500).asked(BuildBlock) == [BuildBlock(4, 0)]
    busy = final_after(60_000, 60_000, 60_000)
    assert busy.asked(BuildBlock) == [BuildBlock(4, 0, patience=3)]


def test_one_quickly_finalized_block_resets_the_round_timeout_to_its_base() -> None:
    assert final_after(60_000, 60_000, 10).timeout_ms() == 1_000


def test_synced_block_does_not_affect_adaptive_timeout() -> None:
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.now_ms += 900
    other = block("A", "another")
    assert (
        stage.begin(other.header, pending=True)
        .fire(TimerKind.FIRST_ROUND_START)
        .timeout_ms()
        == 1_000
    )


def test_votes_are_resent_during_the_first_round_if_its_timeout_was_extended() -> None:
    """Otherwise a lost COMMIT would cost the whole extended timeout."""
    following = block("B", "next", parent=block("A", "agreed").header)
    stage = final_after(900).clear().receive(B.proposal(0, following))
    assert stage.timeout_ms(TimerKind.RESEND) == 1_000
    sent = stage.sent[-1]
    assert stage.clear().fire(TimerKind.RESEND).asked(Broadcast) == [Broadcast(sent)]
    quick = final_after(10).receive(B.proposal(0, following))
    assert TimerKind.RESEND not in quick.timers


def in_round_1(of: str) -> Stage:
    """Return a stage whose round 0 timed out after its PROPOSAL arrived."""
    stage = Stage(of, answers=False).start().receive(A.proposal(0, BLOCK))
    return stage.fire(TimerKind.ROUND)


def test_round_times_out_sooner_if_a_validator_needed_for_quorum_is_ahead() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND)
    assert stage.receive(C.round_change(1)).timeout_ms() == 2_000
    assert stage.receive(A.round_change(3)).timeout_ms() == 500
    stage.now_ms += 200
    assert stage.receive(C.round_change(1)).timeout_ms() == 300
    assert stage.fire(TimerKind.ROUND).round == 3


def test_validator_in_a_later_round_does_not_shorten_a_round_with_a_quorum() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND)
    stage.receive(C.round_change(1), D.round_change(1), A.round_change(3))
    assert stage.timeout_ms() == 1_000


def test_round_timeout_is_not_doubled_when_the_proposer_is_absent() -> None:
    changes = [peer.round_change(1) for peer in (A, D)]
    away = in_round_1("C").receive(*changes)
    assert away.timeout_ms() == 1_000
    here = in_round_1("C").receive(B.round_change(1), *changes)
    assert here.timeout_ms() == 2_000
    justification = tuple(change.signed for change in (B.round_change(1), *changes))
    late = away.receive(B.proposal(1, block("B", "late"), justification))
    assert late.timeout_ms() == 2_000
