"""Tests that the message log's buffers stay bounded, whatever validators send."""

from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.consensus.messages import Evidence
from chandlery.node.consensus.round_state import (
    MAX_FUTURE_MESSAGES_PER_PEER,
    MAX_FUTURE_PROPOSALS_PER_PEER,
    MAX_PEERS_WITH_BUFFERED_MESSAGES,
    MAX_RETAINED_ROUNDS,
    ConsensusMessageStore,
    FutureMessageBuffer,
)
from chandlery.node.primitives.types import Address
from tests.node.consensus.one_engine import block, certificate, peers, validators, who

A, B, C, D = peers("ABCD")
X, Y = block("A", "x"), block("A", "y")


def log() -> ConsensusMessageStore:
    return ConsensusMessageStore(validators())


def test_message_log_keeps_only_the_latest_rounds_of_each_validators_votes() -> None:
    kept = log()
    for round_ in range(50):
        kept.add_prepare(B.prepare(round_, X.digest).signed)
        kept.add_commit(B.commit(round_, X.digest).signed)
    found = [r for r in range(50) if kept.prepares(r, X.digest)]
    assert found == list(range(50 - MAX_RETAINED_ROUNDS, 50))
    assert kept.commits(49, X.digest) == [B.commit(49, X.digest).signed]
    assert kept.commits(0, X.digest) == []


def test_message_log_keeps_only_the_highest_round_change_per_validator() -> None:
    kept = log()
    kept.add_round_change(B.round_change(10**9))
    kept.add_round_change(B.round_change(3))
    assert kept.round_changes(3) == []
    assert kept.round_changes(10**9) == [B.round_change(10**9)]


def test_stale_round_change_is_not_equivocation_evidence() -> None:
    kept = log()
    held = certificate("ABC", 0, X.digest)
    assert kept.add_round_change(B.round_change(5)) is None
    assert kept.add_round_change(B.round_change(3, held)) is None


def test_votes_are_returned_in_validator_order() -> None:
    kept = log()
    for peer in (D, B, A):
        kept.add_commit(peer.commit(0, X.digest).signed)
        kept.add_round_change(peer.round_change(1))
    assert [s.author for s in kept.commits(0, X.digest)] == [who(n) for n in "ABD"]
    assert [m.signed.author for m in kept.round_changes(1)] == [who(n) for n in "ABD"]


def test_equivocation_yields_evidence_once_per_message_type() -> None:
    kept = log()
    first, second = B.prepare(0, X.digest).signed, B.prepare(0, Y.digest).signed
    assert kept.add_prepare(first) is None
    assert kept.add_prepare(second) == first
    assert kept.equivocation_evidence(first, second) == Evidence(first, second)
    assert kept.equivocation_evidence(first, second) is None
    commits = B.commit(0, X.digest).signed, B.commit(0, Y.digest).signed
    assert kept.equivocation_evidence(*commits) == Evidence(*commits)


def test_highest_round_seen_per_validator_never_decreases() -> None:
    kept = log()
    kept.record_validator_activity(who("B"), 5, 100)
    kept.record_validator_activity(who("B"), 3, 200)
    assert kept.highest_round_by_validator == {who("B"): 5}
    assert kept.has_message_since(200, who("B"))
    assert not kept.has_message_since(201, who("B"))
    assert not kept.has_message_since(0, who("C"))


@given(st.lists(st.tuples(st.sampled_from("ABCD"), st.integers(0, 30))))
def test_message_log_returns_the_highest_round_reached_by_at_least_two_peers(
    heard: list[tuple[str, int]],
) -> None:
    kept = log()
    latest = {name: 0 for name, _ in heard}
    for name, round_ in heard:
        kept.record_validator_activity(who(name), round_, 0)
        latest[name] = max(latest[name], round_)
    others = sorted((r for n, r in latest.items() if n != "A"), reverse=True)
    expected = others[1] if len(others) > 1 else 0
    assert kept.nth_highest_validator_round(2, who("A")) == expected


def test_future_message_buffer_keeps_newest_messages_per_peer() -> None:
    window = FutureMessageBuffer()
    for height in range(2, 200):
        window.add(who("B"), B.prepare(0, X.digest, height))
        window.add(who("B"), B.proposal(0, block("A", str(height))))
    assert len(window) == MAX_FUTURE_MESSAGES_PER_PEER + MAX_FUTURE_PROPOSALS_PER_PEER
    assert window.pop_messages_for_height(100) == []
    assert window.pop_messages_for_height(199) == [
        (who("B"), B.prepare(0, X.digest, 199))
    ]


def test_flooding_peer_does_not_evict_future_messages_of_other_peers() -> None:
    window = FutureMessageBuffer()
    wanted = C.prepare(0, X.digest, 2)
    window.add(who("C"), wanted)
    for round_ in range(1_000):
        window.add(who("B"), B.prepare(round_, X.digest, 2))
    assert (who("C"), wanted) in window.pop_messages_for_height(2)


def test_future_message_buffer_tracks_a_bounded_number_of_peers() -> None:
    window = FutureMessageBuffer()
    for number in range(MAX_PEERS_WITH_BUFFERED_MESSAGES + 50):
        peer = Address(number.to_bytes(20, "big"))
        window.add(peer, B.prepare(0, X.digest, 2))
    assert len(window) == MAX_PEERS_WITH_BUFFERED_MESSAGES
    window.pop_messages_for_height(3)
    assert len(window) == 0


def test_popping_a_height_from_the_message_buffer_discards_older_heights() -> None:
    window = FutureMessageBuffer()
    for height in (2, 3, 4):
        window.add(who("B"), B.prepare(0, X.digest, height))
    assert window.pop_messages_for_height(3) == [(who("B"), B.prepare(0, X.digest, 3))]
    assert len(window) == 1
    assert window.pop_messages_for_height(4) == [(who("B"), B.prepare(0, X.digest, 4))]
