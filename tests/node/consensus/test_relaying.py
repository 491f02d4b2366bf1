"""Tests of relaying messages between validators that have no direct link."""

from chandlery.node.consensus.effects import SendTo, ValidateBlock
from chandlery.node.consensus.events import RoutesChanged, TimerKind
from chandlery.node.consensus.messages import Message
from chandlery.node.consensus.round_state import MAX_RELAYED_MESSAGES_PER_AUTHOR
from tests.node.consensus.one_engine import (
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


def route(stage: Stage, **unlinked: str) -> Stage:
    """Declare, for each author, the peers to which it has no link."""
    routes = tuple(
        (who(author), tuple(map(who, names))) for author, names in unlinked.items()
    )
    return stage.step(RoutesChanged(stage.now_ms, routes))


def passed_on(stage: Stage) -> list[tuple[str, Message]]:
    """Return the relayed messages as (recipient, message) pairs."""
    found = [effect for effect in stage.effects if isinstance(effect, SendTo)]
    names = {who(name): name for name in "ABCD"}
    return [(names[effect.peer], effect.message) for effect in found]


def test_message_is_relayed_once_to_validators_not_connected_to_its_signer() -> None:
    stage = route(Stage("B").start(), A="CD").clear()
    messages = A.proposal(0, BLOCK), A.prepare(0, DIGEST), A.commit(0, DIGEST)
    stage.receive(*messages)
    stage.receive(*messages, via="C")
    assert passed_on(stage) == [(name, m) for m in messages for name in "CD"]


def test_no_message_is_relayed_in_a_full_mesh() -> None:
    stage = Stage("B").start().clear()
    stage.receive(A.proposal(0, BLOCK), A.prepare(0, DIGEST), C.round_change(1))
    stage.receive(D.round_change(1)).fire(TimerKind.RESEND)
    assert passed_on(stage) == []


def test_message_is_not_relayed_back_to_its_sender() -> None:
    stage = route(Stage("B").start(), A="CD").clear()
    stage.receive(A.prepare(0, DIGEST), via="C")
    assert passed_on(stage) == [("D", A.prepare(0, DIGEST))]


def test_block_body_is_requested_from_peer_that_relayed_the_proposal() -> None:
    stage = Stage("B").start().clear().receive(A.proposal(0, BLOCK), via="C")
    assert stage.asked(ValidateBlock) == [ValidateBlock(1, 0, BLOCK, who("C"))]


def test_invalid_messages_are_not_relayed() -> None:
    """The receiver would blame the relaying node for an invalid message."""
    stage = route(Stage("C").start(), A="D", B="D").clear()
    stage.receive(
        B.proposal(0, block("B")),  # B is not the proposer.
        A.proposal(0, BLOCK, round_changes("ABC", 0)),  # The justification is invalid.
        A.round_change(1, certificate("A", 0, DIGEST)),  # This is not a quorum.
    )
    assert passed_on(stage) == []


def ahead_alone() -> Stage:
    """Return a stage in which C is in round 2 and is the only validator linked to D."""
    stage = route(Stage("C").start(), A="D", B="D")
    return stage.fire(TimerKind.ROUND).fire(TimerKind.ROUND).clear()


def test_validator_in_higher_round_relays_lower_round_proposals() -> None:
    """The others form a quorum, so they may stay in lower rounds for a long time."""
    first = A.proposal(0, BLOCK)
    second = B.proposal(1, block("B"), round_changes("ABD", 1))
    stage = ahead_alone().receive(first, second, second, first)
    assert passed_on(stage) == [("D", first), ("D", second)]
    assert stage.asked(ValidateBlock) == []
    assert passed_on(stage.clear().fire(TimerKind.RESEND)) == [("D", second)]


def test_unjustified_lower_round_proposal_is_not_relayed() -> None:
    stage = ahead_alone().receive(B.proposal(1, block("B"), round_changes("AB", 1)))
    assert passed_on(stage.fire(TimerKind.RESEND)) == []


def test_proposal_is_relayed_again_after_local_round_change() -> None:
    stage = route(Stage("C").start(), A="D").receive(A.proposal(0, BLOCK))
    stage.fire(TimerKind.ROUND).clear().fire(TimerKind.RESEND)
    assert passed_on(stage) == [("D", A.proposal(0, BLOCK))]


def test_validator_that_loses_a_peer_gets_that_peers_messages_by_relay() -> None:
    stage = Stage("B").start()
    stage.receive(A.proposal(0, BLOCK), A.prepare(0, DIGEST), A.commit(0, DIGEST))
    route(stage.clear(), A="C")
    said = [A.proposal(0, BLOCK), A.prepare(0, DIGEST), A.commit(0, DIGEST)]
    assert passed_on(stage) == [("C", message) for message in said]
    route(stage.clear(), A="CD")
    assert passed_on(stage) == [("D", message) for message in said]


def test_resend_timer_repeats_relayed_messages() -> None:
    """Relayed messages can be lost too, so they are resent like the node's own."""
    stage = route(Stage("B").start(), C="D")
    stage.receive(A.round_change(1), C.round_change(1)).clear()
    assert passed_on(stage.fire(TimerKind.RESEND)) == [("D", C.round_change(1))]


def test_relaying_of_round_change_flood_is_limited_by_quota() -> None:
    stage = route(Stage("B").start(), D="AC").clear()
    stage.receive(*(D.round_change(round_) for round_ in range(1, 200)))
    assert len(passed_on(stage)) == 2 * MAX_RELAYED_MESSAGES_PER_AUTHOR
    stage.receive(A.round_change(1)).fire(TimerKind.RESEND).clear()
    stage.receive(D.round_change(200))
    assert passed_on(stage) == [(name, D.round_change(200)) for name in "AC"]


def test_buffered_messages_are_relayed_when_their_height_begins() -> None:
    following = block("B", "next", BLOCK.header)
    early = B.proposal(0, following), B.prepare(0, following.digest, height=2)
    stage = route(Stage("C").start(), B="D").receive(B.prepare(0, DIGEST))
    assert passed_on(stage.clear().receive(*early)) == []
    assert passed_on(stage.begin(BLOCK.header)) == [("D", m) for m in early]
