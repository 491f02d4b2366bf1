"""Tests that each checker detects a violation injected into a correct history."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from chandlery.node.chain.validators import MessageCode
from chandlery.node.consensus.messages import (
    Commit,
    CommitMessage,
    PrepareMessage,
    RoundChange,
    RoundChangeMessage,
)
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.simulation.checkers.verdict import CheckerVerdict, run_checkers
from chandlery.node.simulation.history import (
    Equivocation,
    NodeExitRecord,
    SentMessageRecord,
    SimulationHistory,
)
from chandlery.node.simulation.machine.keys import host_signer_address
from chandlery.node.simulation.plan import plan_with_independent_faults
from chandlery.node.simulation.run import simulate_with_setup
from chandlery.node.simulation.world import SimulatedCluster
from tests.common.wording import mentions
from tests.node.simulation.test_faults import SCRIPT

OTHER = keccak256(b"another block")


@pytest.fixture(scope="module")
def world() -> SimulatedCluster:
    """Return a correct run. Each test modifies a copy of its history."""
    held: list[SimulatedCluster] = []
    outcome = simulate_with_setup(SCRIPT, held.append)
    assert outcome.verdict.is_clean
    return held[0]


def judged(
    world: SimulatedCluster, change: Callable[[SimulationHistory], None]
) -> CheckerVerdict:
    """Return the verdict on a modified copy of the history."""
    original = world.history
    world.history = replace(
        original,
        signed_messages=list(original.signed_messages),
        final_blocks=list(original.final_blocks),
        node_exits=[],
        premature_state_commits=[],
        acknowledged_transactions=dict(original.acknowledged_transactions),
        finalization_resumed_at_ms=dict(original.finalization_resumed_at_ms),
        equivocations=dict(original.equivocations),
    )
    change(world.history)
    try:
        return run_checkers(world)
    finally:
        world.history = original


def expect(verdict: CheckerVerdict, start: str, *words: str) -> None:
    found = [finding for finding in verdict.findings if finding.startswith(start)]
    assert any(mentions(finding, *words) for finding in found), verdict


def test_checker_finds_no_violation_in_a_correct_simulation_history(
    world: SimulatedCluster,
) -> None:
    assert judged(world, lambda _: None).is_clean


def test_checker_detects_two_blocks_at_one_height(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        final = history.final_blocks[-1]
        header = replace(final.block.header, timestamp=1)
        block = replace(final.block, block=replace(final.block.block, header=header))
        history.final_blocks[-1] = replace(final, block=block)

    expect(judged(world, change), "agreement")


def test_checker_detects_certificate_without_quorum(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        for at, final in enumerate(history.final_blocks):
            thin = replace(final.certificate, seals=final.certificate.seals[:2])
            block = replace(final.block, certificate=thin.encode())
            history.final_blocks[at] = replace(final, certificate=thin, block=block)

    expect(judged(world, change), "validity")


def test_checker_detects_lost_acknowledged_transaction(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        history.acknowledged_transactions[OTHER] = "A"

    expect(judged(world, change), "exactly once")


def find(history: SimulationHistory, kind: type) -> tuple[int, SentMessageRecord]:
    """Return the index and record of the last signed message of this kind."""
    found = [
        (at, fact)
        for at, fact in enumerate(history.signed_messages)
        if isinstance(fact.message, kind)
    ]
    return found[-1]


def test_checker_detects_conflicting_signatures(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        _, fact = find(history, CommitMessage)
        payload = fact.message.signed.payload
        assert isinstance(payload, Commit)
        signed = replace(fact.message.signed, payload=replace(payload, digest=OTHER))
        message = CommitMessage(signed)  # type: ignore[arg-type]
        history.signed_messages.append(replace(fact, message=message))

    expect(judged(world, change), "contradiction")


def test_checker_detects_round_change_that_omits_the_prepared_block(
    world: SimulatedCluster,
) -> None:
    def change(history: SimulationHistory) -> None:
        _, fact = find(history, CommitMessage)
        payload = RoundChange(fact.message.signed.payload.height, 1)
        signed = replace(fact.message.signed, payload=payload)  # type: ignore[arg-type]
        message = RoundChangeMessage(signed)  # type: ignore[arg-type]
        history.signed_messages.append(replace(fact, message=message))

    expect(judged(world, change), "lock")


def test_checker_detects_prepare_without_proposal(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        _, fact = find(history, PrepareMessage)
        payload = replace(fact.message.signed.payload, round=3)
        signed = replace(fact.message.signed, payload=payload)  # type: ignore[arg-type]
        message = PrepareMessage(signed)  # type: ignore[arg-type]
        history.signed_messages.append(replace(fact, message=message))

    expect(judged(world, change), "justification")


@pytest.mark.parametrize("missing", ["is_in_safety_log", "is_block_body_stored"])
def test_checker_detects_message_sent_before_it_was_persisted(
    world: SimulatedCluster, missing: str
) -> None:
    def change(history: SimulationHistory) -> None:
        at, fact = find(history, CommitMessage)
        history.signed_messages[at] = replace(fact, **{missing: False})

    expect(judged(world, change), "durability")


def test_checker_detects_state_committed_before_its_block_was_stored(
    world: SimulatedCluster,
) -> None:
    expect(
        judged(world, lambda history: history.premature_state_commits.append("1 at A")),
        "durability",
    )


def test_checker_detects_a_node_that_finalizes_no_block_after_faults_end(
    world: SimulatedCluster,
) -> None:
    expect(
        judged(world, lambda history: history.finalization_resumed_at_ms.pop("B")),
        "liveness",
    )


def test_checker_detects_unexpected_node_exit(world: SimulatedCluster) -> None:
    def change(history: SimulationHistory) -> None:
        history.node_exits.append(NodeExitRecord(1, "C", ValueError("a bug")))

    expect(judged(world, change), "ending")


def test_checker_detects_unrecorded_equivocation_evidence(
    world: SimulatedCluster,
) -> None:
    def change(history: SimulationHistory) -> None:
        seen = Equivocation("A", host_signer_address("B"), int(MessageCode.COMMIT), 3)
        history.equivocations[seen] = history.faults_healed_at_ms

    expect(judged(world, change), "evidence: A", "kind 2", "height 3")


def test_checker_ignores_exit_of_byzantine_validator() -> None:
    plan = plan_with_independent_faults(14)
    assert plan.misbehaviours_by_host
    name = plan.misbehaviours_by_host[0][0]

    def contradict(world: SimulatedCluster) -> None:
        world.history.node_exits.append(
            NodeExitRecord(1, name, ConsensusSafetyHalt("a lie"))
        )

    outcome = simulate_with_setup(plan, contradict)
    assert not [f for f in outcome.verdict.findings if f.startswith("ending")]
