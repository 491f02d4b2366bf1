"""Tests of several engines under random schedules, and of known QBFT pitfalls."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chandlery.node.consensus.effects import BuildBlock
from chandlery.node.consensus.events import TimerKind
from chandlery.node.consensus.messages import Commit, Prepare, Proposal, RoundChange
from chandlery.node.consensus.round_state import (
    MAX_FUTURE_MESSAGES_PER_PEER,
    MAX_FUTURE_PROPOSALS_PER_PEER,
    MAX_PROPOSED_BLOCKS_PER_HEIGHT,
)
from tests.node.consensus.many_engines import Cluster
from tests.node.consensus.one_engine import (
    CONFIG,
    Stage,
    block,
    peers,
    round_changes,
    validators,
)

SEEDS = st.integers(0, 2**32)
BLOCK_MS = 1_000


def bound_ms(cluster: Cluster) -> int:
    """Return the longest allowed recovery time once a quorum is back: f + 1 capped
    timeouts plus one block time.
    """
    cap_ms = CONFIG.round_timeout_with_backoff_ms(64)
    return (cluster.set.max_faulty + 1) * cap_ms + BLOCK_MS


@pytest.mark.parametrize("names", ["ABCD", "ABCDEFG"])
@given(seed=SEEDS)
@settings(max_examples=40)
@pytest.mark.slow
def test_engines_agree_despite_message_loss_reordering_and_crashes(
    names: str, seed: int
) -> None:
    cluster = Cluster(names, seed)
    cluster.chaos(steps=600)
    assert cluster.heal() <= bound_ms(cluster)


@pytest.mark.parametrize(
    ("names", "twins"), [("ABCD", "A"), ("ABCD", "C"), ("ABCDEFG", "BE")]
)
@given(seed=SEEDS)
@settings(max_examples=30)
def test_validators_agree_when_up_to_f_of_them_can_double_sign(
    names: str, twins: str, seed: int
) -> None:
    """A key used on two hosts with separate logs can sign conflicting messages."""
    cluster = Cluster(names, seed, twins)
    cluster.chaos(steps=700)
    assert cluster.heal() <= bound_ms(cluster)


@pytest.mark.parametrize(("names", "dead"), [("ABCD", "B"), ("ABCDEFG", "AF")])
@given(seed=SEEDS)
@settings(max_examples=30)
def test_chain_progresses_with_the_maximum_tolerated_validators_down(
    names: str, dead: str, seed: int
) -> None:
    cluster = Cluster(names, seed)
    cluster.chaos(steps=500)
    assert cluster.heal(dead) <= bound_ms(cluster)


@given(seed=SEEDS, names=st.sampled_from(["A", "AB", "ABC", "ABCDE", "ABCDEF"]))
@settings(max_examples=40)
def test_validator_sets_of_any_size_reach_agreement(names: str, seed: int) -> None:
    cluster = Cluster(names, seed)
    cluster.chaos(steps=400)
    assert cluster.heal() <= bound_ms(cluster)


@given(seed=SEEDS)
@settings(max_examples=20)
def test_consensus_simulations_with_the_same_seed_finalize_the_same_blocks(
    seed: int,
) -> None:
    finals = []
    for _ in range(2):
        cluster = Cluster("ABCD", seed)
        cluster.chaos(steps=300)
        finals.append((cluster.final, list(cluster.signed)))
    assert finals[0] == finals[1]


HASHED = """
import hashlib
from tests.node.consensus.many_engines import Cluster
cluster = Cluster("ABCDE", 11, twins="B")
cluster.chaos(1_500)
text = repr((cluster.final, list(cluster.signed.items()), cluster.flying))
print(len(cluster.final), hashlib.sha256(text.encode()).hexdigest())
"""


@pytest.mark.slow
def test_consensus_simulation_gives_the_same_result_across_python_hash_seeds() -> None:
    outputs = [
        subprocess.run(
            [sys.executable, "-c", HASHED],
            cwd=Path(__file__).parents[3],
            env={"PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]
    assert not outputs[0].startswith("0 ")


# Each test below covers a known pitfall of QBFT implementations.

A, B, C, D = peers("ABCD")
BLOCK = block("A", "good")
DIGEST = BLOCK.digest
CAP_MS = CONFIG.round_timeout_with_backoff_ms(64)


def advance(cluster: Cluster, duration_ms: int) -> None:
    """Run a healing cluster for `duration_ms`."""
    until_ms = cluster.now_ms + duration_ms
    while cluster.now_ms < until_ms:
        cluster.tick()


def outage(alive: str, duration_ms: int) -> Cluster:
    """Return a cluster that ran at height 1 with only `alive`, which is not
    a quorum.
    """
    cluster = Cluster("ABCD", seed=1)
    cluster.begin_healing()
    for name in "ABCD":
        if name not in alive:
            cluster.crash(name)
    cluster.announce()
    advance(cluster, duration_ms)
    assert cluster.final == {}
    return cluster


@pytest.mark.slow
def test_validators_in_different_rounds_converge_within_two_max_timeouts() -> None:
    """Pitfall: validators wait in different rounds, one of them for 4096 s.

    A waits alone for an hour. B and then C return in much lower rounds, so the f+1 rule
    cannot take them to A's round. D never returns.
    """
    cluster = outage("A", 3_600_000)
    assert cluster.round_of("A") > 400
    cluster.start("B")
    advance(cluster, 5_000)
    assert cluster.round_of("B") < 10
    returned_ms = cluster.now_ms
    cluster.start("C")
    cluster.run_to_height(1)
    assert cluster.now_ms - returned_ms <= 2 * CAP_MS + 1_000


@pytest.mark.slow
def test_recovery_time_does_not_grow_with_outage_length() -> None:
    """Recovery takes under 5 s by default, although round timeouts have reached
    16 s.
    """
    for minutes in (1, 10, 60):
        for returning in "CD":
            cluster = outage("AB", minutes * 60_000)
            returned_ms = cluster.now_ms
            cluster.start(returning)
            cluster.run_to_height(1)
            assert cluster.now_ms - returned_ms < 2.5 * CONFIG.round_timeout_ms


def test_round_timeout_does_not_overflow_at_huge_round_numbers() -> None:
    stage = Stage("B").start()
    for _ in range(200):
        stage.fire(TimerKind.ROUND)
    assert stage.timeout_ms() == CAP_MS
    stage.receive(*(peer.round_change(2**62) for peer in (A, C)))
    assert (stage.round, stage.timeout_ms()) == (2**62, CONFIG.round_timeout_ms)


@pytest.mark.slow
def test_an_hour_without_quorum_sends_a_bounded_number_of_messages() -> None:
    cluster = outage("AB", 3_600_000)
    resent = 3_600_000 // replace(CONFIG).message_resend_interval_ms
    assert len(cluster.signed) < 2 * (3_600_000 // CAP_MS + 10)
    assert cluster.sent < 6 * (resent + 3_600_000 // CAP_MS + 10)


@pytest.mark.slow
def test_engine_memory_does_not_grow_with_round_count() -> None:
    """An engine holds no more objects after many round changes than before."""
    stage = Stage("A").start()
    sizes = []
    for round_ in range(1, 600):
        digest = block("B", str(round_)).digest
        for peer in (B, C, D):
            stage.receive(
                peer.round_change(round_),
                peer.prepare(round_, digest),
                peer.commit(round_, block("A", peer.name + str(round_)).digest),
            )
        stage.clear()
        stage.records.clear()
        stage.signed.clear()
        if round_ in (50, 599):
            sizes.append(held_objects(stage))
    assert sizes[1] <= sizes[0] + 20


def held_objects(stage: Stage) -> int:
    """Count the objects reachable through the engine's attributes and containers."""
    seen: dict[int, object] = {}
    waiting: list[object] = [stage.engine]
    while waiting:
        item = waiting.pop()
        if id(item) in seen or isinstance(item, bytes | int | str | type):
            continue
        seen[id(item)] = item
        if isinstance(item, dict):
            waiting += [*item, *item.values()]
        elif isinstance(item, list | tuple | set | frozenset):
            waiting += item
        else:
            slots = getattr(type(item), "__slots__", ())
            waiting += [getattr(item, name, None) for name in slots]
            waiting += vars(item).values() if hasattr(item, "__dict__") else []
    return len(seen)


def test_number_of_remembered_proposals_is_bounded_across_rounds() -> None:
    stage = Stage("D").begin()
    for round_ in range(1, 80):
        proposer = peers("ABCD")[round_ % 4]
        if proposer.name != "D":
            fresh = block(proposer.name, str(round_))
            changes = round_changes("ABC", round_)
            stage.receive(proposer.proposal(round_, fresh, changes))
    height = stage.engine._height_consensus
    assert height is not None
    assert stage.round == 78
    assert len(height.state.proposed_blocks_by_hash) == MAX_PROPOSED_BLOCKS_PER_HEIGHT
    assert len(height.state.valid_block_hashes) <= MAX_PROPOSED_BLOCKS_PER_HEIGHT


def test_buffer_of_future_height_messages_is_bounded_under_flood() -> None:
    stage = Stage("B").begin()
    for height in range(2, 500):
        stage.receive(C.round_change(1, height=height))
        parent = block("A", str(height)).header
        stage.receive(C.proposal(0, block("C", parent=parent)))
    bound = MAX_FUTURE_MESSAGES_PER_PEER + MAX_FUTURE_PROPOSALS_PER_PEER
    assert len(stage.engine._future_messages) == bound
    assert stage.payloads() == []


def test_proposer_does_not_prepare_its_own_invalid_block() -> None:
    """Pitfall: the proposer keeps preparing a block that all others reject."""
    stage = Stage("A", answers=False).start().built(BLOCK)
    assert stage.payloads() == [Proposal(1, 0, DIGEST)]
    stage.validated(DIGEST, valid=False)
    assert stage.payloads() == [Proposal(1, 0, DIGEST)]
    stage.fire(TimerKind.ROUND)
    assert stage.payloads()[-1] == RoundChange(1, 1)


def test_proposer_builds_a_smaller_block_after_a_round_times_out_mid_build() -> None:
    """Pitfall: selecting transactions may take longer than the block period."""
    stage = Stage("A", answers=False).start()
    stage.fire(TimerKind.ROUND).built(BLOCK)
    assert stage.payloads() == [RoundChange(1, 1)]
    stage.receive(*(peer.round_change(4) for peer in (B, C, D)))
    (_, later) = stage.asked(BuildBlock)
    assert isinstance(later, BuildBlock)
    assert (later.round, later.halvings) == (4, 3)


def test_steady_stream_of_transactions_does_not_postpone_the_round_start() -> None:
    stage = Stage("A").begin()
    for now_ms in range(0, 5_000, 20):
        stage.now_ms = now_ms
        if stage.timers[TimerKind.FIRST_ROUND_START].deadline_ms <= now_ms:
            break
        stage.pending()
    assert now_ms == 100
    idle = Stage("A").begin()
    assert idle.fire(TimerKind.FIRST_ROUND_START).now_ms == 5_000
    assert isinstance(idle.payloads()[0], Proposal)


def test_repeated_round_changes_do_not_extend_round_timeout() -> None:
    """Pitfall: each ROUND_CHANGE restarts the timer, and a faulty peer repeats them."""
    stage = Stage("B").start().fire(TimerKind.ROUND)
    stage.receive(A.round_change(1), C.round_change(1))
    deadline_ms = stage.timers[TimerKind.ROUND].deadline_ms
    while stage.now_ms + 50 < deadline_ms:
        stage.now_ms += 50
        stage.receive(A.round_change(1), C.round_change(1), D.round_change(1))
        stage.receive(D.round_change(100 + stage.now_ms))
    assert stage.timers[TimerKind.ROUND].deadline_ms == deadline_ms


def test_no_deadlock_when_quorum_needs_a_lagging_validator() -> None:
    """Pitfall: the quorum needs a validator that is a height behind and waiting."""
    cluster = Cluster("ABCD", seed=3)
    cluster.begin_healing()
    cluster.announce()
    cluster.run_to_height(1)
    cluster.crash("D")
    cluster.announce()
    cluster.run_to_height(3)
    cluster.crash("A")
    cluster.announce()
    advance(cluster, 60_000)
    assert max(cluster.final) <= 4
    height, returned_ms = max(cluster.final), cluster.now_ms
    cluster.start("D")
    cluster.announce()
    cluster.run_to_height(height + 1)
    assert cluster.now_ms - returned_ms <= 2 * CAP_MS + 1_000


def test_one_byzantine_validator_cannot_force_round_changes() -> None:
    """Pitfall: honest validators are in different rounds while a Byzantine one keeps
    announcing new rounds.
    """
    stage = Stage("A").begin().receive(B.round_change(1))
    for round_ in range(2, 100):
        stage.receive(D.round_change(round_))
    assert stage.round == 1
    stage.receive(C.round_change(2))
    assert stage.round == 2
    for round_ in range(100, 200):
        stage.receive(D.round_change(round_))
    assert stage.round == 2


def test_validator_with_wrong_clock_does_not_vote_but_follows_chain() -> None:
    """A validator with a wrong clock prepares nothing and reports no peer, but still
    follows the chain.
    """
    stage = Stage("B", answers=False).start().receive(A.proposal(0, BLOCK))
    stage.validated(DIGEST, valid=False, depends_on_clock=True)
    stage.receive(*(peer.prepare(0, DIGEST) for peer in (A, C, D)))
    stage.receive(*(peer.commit(0, DIGEST) for peer in (A, C, D)))
    stage.validated(DIGEST, certified=True)
    assert stage.payloads() == []
    assert [found.digest for found in stage.committed] == [DIGEST]


def test_engine_still_votes_when_event_time_goes_backwards() -> None:
    stage = Stage("B").start()
    stage.now_ms -= 80
    stage.receive(A.proposal(0, BLOCK), A.prepare(0, DIGEST), C.prepare(0, DIGEST))
    assert stage.payloads() == [Prepare(1, 0, DIGEST), Commit(1, 0, DIGEST)]


def test_buffered_messages_from_removed_validator_are_ignored() -> None:
    """D leaves the set after height 1, but still sends ROUND_CHANGEs for height 2."""
    stage = Stage("C").start()
    stage.receive(D.round_change(1, height=2), A.round_change(1, height=2))
    stage.begin(BLOCK.header, set_=validators("ABC")).clear()
    assert stage.round == 1  # With three validators f = 0, so one message suffices.
    stage = Stage("C").start().receive(D.round_change(7, height=2))
    stage.begin(BLOCK.header, set_=validators("ABC"))
    assert stage.round == 0
    status = stage.engine.status()
    assert status is not None
    assert status.live_validators == ()


def test_one_validator_timing_out_does_not_change_round_of_others() -> None:
    """One validator has a transaction that nobody else has, and times out alone."""
    cluster = Cluster("ABCD", seed=5)
    cluster.begin_healing()
    cluster.announce("C")
    advance(cluster, 4_000)
    assert [cluster.round_of(name) for name in "ABD"] == [0, 0, 0]
    assert cluster.round_of("C") > 0
    cluster.announce()
    cluster.run_to_height(1)
    assert cluster.now_ms < 4_000 + CONFIG.round_timeout_ms


def test_transaction_known_to_two_of_four_validators_triggers_a_block() -> None:
    cluster = Cluster("ABCD", seed=5)
    cluster.begin_healing()
    cluster.announce("C")
    cluster.announce("D")
    cluster.run_to_height(1)
    assert cluster.now_ms < 2 * CONFIG.round_timeout_ms


@pytest.mark.slow
def test_block_rate_stays_above_60_percent_with_one_validator_down() -> None:
    """The block rate stays above 60 % of normal, because D's turns stop costing a full
    timeout.
    """

    def blocks(dead: str) -> int:
        cluster = Cluster("ABCD", seed=7)
        cluster.begin_healing()
        for name in dead:
            cluster.crash(name)
        cluster.always_pending = True
        cluster.announce()
        cluster.run_to_height(20)  # Let the others detect the failure first.
        first, start_ms = max(cluster.final), cluster.now_ms
        advance(cluster, 60_000)
        assert cluster.now_ms >= start_ms + 60_000
        return max(cluster.final) - first

    assert blocks("B") >= 0.6 * blocks("")


def test_timer_deadlines_are_never_in_the_past() -> None:
    """A timer with a deadline in the past would fire in a loop."""
    stage = Stage("B").start()
    for _ in range(30):
        earliest = min(stage.timers.values(), key=lambda timer: timer.deadline_ms)
        stage.fire(earliest.kind)
        assert stage.timers
        assert all(t.deadline_ms > stage.now_ms for t in stage.timers.values())
