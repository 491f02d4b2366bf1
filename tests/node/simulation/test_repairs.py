"""Tests the real `restore` and `recover` code in simulated networks."""

from dataclasses import replace
from itertools import combinations_with_replacement

import pytest

from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.repair import policy
from chandlery.node.simulation import host
from chandlery.node.simulation.plan import RESTORE_FAULTS, Fault, FaultKind
from chandlery.node.simulation.run import simulate
from tests.node.simulation.test_partial_meshes import calm
from tests.node.simulation.test_run import run, signed_by


@pytest.mark.parametrize("kind", RESTORE_FAULTS, ids=lambda kind: kind.name)
def test_validator_resumes_signing_automatically_after_its_storage_is_repaired(
    kind: FaultKind,
) -> None:
    _, world = run(Fault(2.0, 2.5, kind, ("A",), 0.5))
    assert signed_by(world, "A", 2_500)
    has_waited = any(
        "restarts to sign above" in line for line in world.history.log_lines
    )
    assert has_waited == (kind is not FaultKind.LOST_BLOCKS)


def test_all_validators_resume_signing_after_backup_restore_in_commit_phase() -> None:
    _, world = run(Fault(2.0, 2.5, FaultKind.RESTORE_ALL_HOSTS, (), 0.5, "COMMIT"))
    assert sum("restored at" in line for line in world.history.log_lines) == 4
    assert all(signed_by(world, name, 5_000) for name in "ABCD")


LOSSES = {
    "intact": (),
    "behind": ((1.0, 3.5, FaultKind.KILL, 0.0),),
    "off": ((3.0, 6.0, FaultKind.KILL, 0.0),),
    "no blocks": ((3.1, 3.5, FaultKind.LOST_BLOCKS, 0.0),),
    "old blocks": ((3.1, 3.5, FaultKind.LOST_BLOCKS, 0.5),),
    "no disk": ((3.1, 3.5, FaultKind.LOST_DISK, 0.0),),
    "old snapshot": (
        (3.1, 3.2, FaultKind.LOST_BLOCKS, 0.0),
        (3.3, 3.5, FaultKind.RESTORE_SNAPSHOT, 0.3),
    ),
}
ALL_LOSSES = list(combinations_with_replacement(LOSSES, 4))
STALE_MAJORITY = ("behind", "off", "no blocks", "no blocks")


def simulate_losses(losses):
    faults = tuple(
        Fault(at_s, until_s, kind, (name,), share)
        for name, loss in zip("ABCD", losses, strict=True)
        for at_s, until_s, kind, share in LOSSES[loss]
    )
    return simulate(replace(calm(4), faults=faults, faults_end_at_s=6.5))


def false_repairs(result):
    return [text for text in result.verdict.findings if text.startswith("repair")]


@pytest.mark.parametrize(
    "losses",
    [
        pytest.param(losses, marks=() if index % 30 == 7 else pytest.mark.long)
        for index, losses in enumerate(ALL_LOSSES)
    ],
    ids=", ".join,
)
@pytest.mark.slow
def test_no_node_serves_a_chain_that_ends_before_its_votes(losses):
    assert false_repairs(simulate_losses(losses)) == []


def test_nodes_without_blocks_wait_for_the_only_whole_copy():
    result = simulate_losses(STALE_MAJORITY)
    assert result.verdict.findings == ()
    refilled_at_ms = [int(x.split()[0]) for x in result.log_lines if "refilled" in x]
    assert len(refilled_at_ms) == 2
    assert min(refilled_at_ms) > 6_000


def test_checker_catches_nodes_that_ignore_their_votes(monkeypatch):
    has_blocks = policy._has_every_lost_block
    monkeypatch.setattr(
        policy,
        "_has_every_lost_block",
        lambda chain: has_blocks(replace(chain, safety_log=SafetyLogContents())),
    )
    assert false_repairs(simulate_losses(STALE_MAJORITY))


def test_checker_catches_a_node_that_overlooks_an_old_store(monkeypatch):
    monkeypatch.setattr(host, "has_lost_blocks", lambda *_: False)
    assert false_repairs(simulate_losses(("off", "off", "off", "old blocks")))
