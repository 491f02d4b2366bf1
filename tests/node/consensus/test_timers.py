"""Tests of round timeouts, including how they adapt to a busy machine."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.chain.genesis import NEW_NETWORK, ConsensusConfig
from chandlery.node.consensus.effects import Broadcast, BuildBlock
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.timers import (
    MAX_HALVINGS,
    MAX_MISSED_TURNS,
    PROMPT_MARGIN_MS,
    EngineConfig,
    ProposerTimeouts,
    block_halvings,
    missed_turns,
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
def test_a_round_timer_is_between_the_base_and_the_cap(
    round_: int, base_ms: int, factor: int
) -> None:
    """A timeout that overflowed to zero would cause a storm of round changes."""
    config = replace(CONFIG, round_timeout_ms=base_ms, round_timeout_cap_factor=factor)
    assert base_ms <= config.timeout_ms(round_) <= base_ms * factor
    assert config.timeout_ms(round_ + 1) >= config.timeout_ms(round_)


def test_a_cap_that_is_no_power_of_two_is_kept() -> None:
    config = replace(CONFIG, round_timeout_cap_factor=6)
    assert [config.timeout_ms(r) for r in range(5)] == [1000, 2000, 4000, 6000, 6000]


def test_the_timers_come_from_the_genesis_file() -> None:
    consensus = ConsensusConfig(round_timeout_ms=700, gathering_ms=3)
    config = EngineConfig.of(who("A"), consensus)
    assert (config.round_timeout_ms, config.gathering_ms) == (700, 3)
    assert config.min_block_interval_ms == consensus.min_block_interval_ms
    assert config.empty_block_period_ms == consensus.empty_block_period_ms
    assert config.round_timeout_cap_factor == consensus.round_timeout_cap_factor


def test_missed_turns_are_counted_from_the_newest_on() -> None:
    def missed(coinbases: str) -> int:
        return missed_turns([who(n) for n in coinbases], validators(), who("B"))

    assert missed("") == missed("A") == missed("AB") == missed("ABCDA") == 0
    assert missed("AC") == 1
    assert missed("ABCDAC") == 1
    assert missed("ACDACDA") == 2
    assert missed("ACDABCDA") == 0
    assert missed("AC" * 40) == MAX_MISSED_TURNS


def test_a_proposer_is_always_given_time_to_gather() -> None:
    assert CONFIG.proposal_timeout_ms(0) == 1_000
    assert CONFIG.proposal_timeout_ms(MAX_MISSED_TURNS) == 140
    quick = replace(CONFIG, round_timeout_ms=50)
    assert quick.proposal_timeout_ms(3) == 50


def turns_of_b(*, signed: int, passed: tuple[int, ...]) -> ProposerTimeouts:
    """Return timeouts after A's PROPOSAL took 100 ms, and B missed its turns at heights
    `passed` but signed messages up to height `signed`.
    """
    turns = ProposerTimeouts()
    turns.on_taken(who("A"), 100)
    for height in passed:
        turns.on_signed(who("B"), min(height, signed))
        turns.on_passed(who("B"), height)
    turns.on_signed(who("B"), signed)
    return turns


def test_a_dead_proposer_is_waited_for_little_longer_than_the_others() -> None:
    dead = turns_of_b(signed=4, passed=(6,))
    assert dead.wait_ms(CONFIG, who("B"), 1, 0) == 150 + PROMPT_MARGIN_MS
    assert dead.wait_ms(CONFIG, who("A"), 0, 0) == CONFIG.round_timeout_ms


def test_a_proposer_that_signs_again_has_its_full_time() -> None:
    back = turns_of_b(signed=4, passed=(6, 10, 14))
    assert back.wait_ms(CONFIG, who("B"), 3, 0) < CONFIG.round_timeout_ms
    back.on_signed(who("B"), 16)
    assert back.wait_ms(CONFIG, who("B"), 3, 0) == CONFIG.round_timeout_ms


def test_a_proposer_that_is_there_and_silent_in_its_turns_is_waited_for_less() -> None:
    def wait_ms(*passed: int) -> int:
        turns = turns_of_b(signed=passed[-1] + 1, passed=passed)
        return turns.wait_ms(CONFIG, who("B"), len(passed), 0)

    assert [wait_ms(6), wait_ms(6, 10), wait_ms(6, 10, 14)] == [500, 250, 175]


def test_blocks_shrink_to_a_sixteenth_and_no_further() -> None:
    assert [block_halvings(r, 0) for r in range(7)] == [0, 0, 1, 2, 3, 4, 4]
    assert block_halvings(10**12, 0) == MAX_HALVINGS
    assert block_halvings(0, 2) == 2


def test_where_nobody_chose_the_time_between_blocks_the_driver_decides() -> None:
    config = EngineConfig.following_need(who("A"), ConsensusConfig())
    assert (config.gathering_ms, config.min_block_interval_ms) == (0, 0)
    assert config.proposal_timeout_ms(MAX_MISSED_TURNS) == 250
    short = replace(config, round_timeout_ms=300)
    assert short.proposal_timeout_ms(MAX_MISSED_TURNS) == 140, "time to gather"


@pytest.mark.parametrize("interval_ms", [1, 99, 100, 250])
def test_no_block_interval_is_special_on_a_new_network(interval_ms: int) -> None:
    consensus = replace(NEW_NETWORK, min_block_interval_ms=interval_ms)
    config = EngineConfig.following_need(who("A"), consensus)
    assert (config.gathering_ms, config.min_block_interval_ms) == (0, interval_ms)
    assert config.proposal_floor_ms == 140


def test_a_time_between_blocks_that_somebody_chose_holds() -> None:
    chosen = ConsensusConfig(min_block_interval_ms=250)
    own = who("A")
    assert EngineConfig.following_need(own, chosen) == EngineConfig.of(own, chosen)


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
        stage.fire(TimerKind.START).receive(proposer.proposal(0, agreed))
        stage.now_ms += ms
        stage.receive(*(p.commit(0, agreed.digest, height=height) for p in (A, B, C)))
        stage.begin(agreed.header, pending=True)
        parent = agreed.header
    assert len(stage.committed) == len(needed_ms)
    return stage.fire(TimerKind.START)


def test_a_proposal_gives_the_round_its_full_time_again() -> None:
    stage = Stage("B", answers=False).start()
    stage.now_ms += 900
    assert stage.timeout_ms() == 100
    assert stage.receive(A.proposal(0, BLOCK)).timeout_ms() == 1_000


def test_a_round_that_failed_with_its_proposal_doubles_the_next() -> None:
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.fire(TimerKind.ROUND).receive(A.round_change(1), C.round_change(1))
    assert stage.timeout_ms() == 2_000
    missing = Stage("B").start()
    missing.fire(TimerKind.ROUND).receive(A.round_change(1), C.round_change(1))
    assert missing.timeout_ms() == 1_000


def test_heights_wait_twice_as_long_as_the_last_block_needed() -> None:
    assert final_after(500, 500, 500).timeout_ms() == 1_000
    assert final_after(501, 501, 501).timeout_ms() == 2_000
    assert final_after(1_600, 1_600, 1_600).timeout_ms() == 4_000
    assert final_after(60_000, 60_000, 60_000).timeout_ms() == 8_000


def test_one_late_block_doubles_the_timers_once() -> None:
    """The block may have waited for offline validators, and the next proposer may be
    one.
    """
    assert final_after(60_000).timeout_ms() == 2_000
    assert final_after(60_000, 60_000).timeout_ms() == 4_000


def test_a_busy_machine_has_longer_to_build() -> None:
    """Otherwise blocks would shrink, and many small blocks cost more than a few large
    ones.
    """
    assert final_after(500, 500, 500).asked(BuildBlock) == [BuildBlock(4, 0)]
    busy = final_after(60_000, 60_000, 60_000)
    assert busy.asked(BuildBlock) == [BuildBlock(4, 0, patience=3)]


def test_one_quick_block_ends_it() -> None:
    assert final_after(60_000, 60_000, 10).timeout_ms() == 1_000


def test_a_block_that_came_by_sync_tells_nothing_of_the_time_it_needs() -> None:
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.now_ms += 900
    other = block("A", "another")
    assert (
        stage.begin(other.header, pending=True).fire(TimerKind.START).timeout_ms()
        == 1_000
    )


def test_a_round_0_that_waits_longer_than_the_base_sends_again() -> None:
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


def test_a_round_that_needs_those_above_ends_soon() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND)
    assert stage.receive(C.round_change(1)).timeout_ms() == 2_000
    assert stage.receive(A.round_change(3)).timeout_ms() == 500
    stage.now_ms += 200
    assert stage.receive(C.round_change(1)).timeout_ms() == 300
    assert stage.fire(TimerKind.ROUND).round == 3


def test_one_above_that_is_not_needed_hurries_nobody() -> None:
    stage = Stage("B").start().fire(TimerKind.ROUND)
    stage.receive(C.round_change(1), D.round_change(1), A.round_change(3))
    assert stage.timeout_ms() == 1_000


def test_a_proposer_that_is_away_gets_no_longer_for_earlier_failures() -> None:
    changes = [peer.round_change(1) for peer in (A, D)]
    away = in_round_1("C").receive(*changes)
    assert away.timeout_ms() == 1_000
    here = in_round_1("C").receive(B.round_change(1), *changes)
    assert here.timeout_ms() == 2_000
    justification = tuple(change.signed for change in (B.round_change(1), *changes))
    late = away.receive(B.proposal(1, block("B", "late"), justification))
    assert late.timeout_ms() == 2_000
