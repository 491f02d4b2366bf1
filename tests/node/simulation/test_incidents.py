"""Tests permanent faults, slow hosts and bans, and the checks that go with them."""

import math
from collections.abc import Callable
from dataclasses import replace

import pytest

from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.simulation.machine.keys import host_signer_address
from chandlery.node.simulation.plan import (
    RESTORE_FAULTS,
    Fault,
    FaultKind,
    plan_from_seed,
    quorum_size,
)
from chandlery.node.simulation.run import simulate, simulate_with_setup
from chandlery.node.simulation.world import SimulatedCluster
from chandlery.node.transport.rate_limits import (
    BAN_SCORE_THRESHOLD,
    INVALID_MESSAGE_PENALTY,
)
from tests.node.simulation.test_faults import SCRIPT
from tests.node.simulation.test_run import run

SHORT = replace(SCRIPT, faults_end_at_s=3.0)


def findings_after(action: Callable[[Driver], None]) -> tuple[str, SimulatedCluster]:
    """Apply `action` to A's running node, in a network without other faults."""
    worlds = []

    def prepare(world: SimulatedCluster) -> None:
        worlds.append(world)
        world.loop.call_at(2.0, lambda: action(world.hosts["A"].driver))

    return "\n".join(simulate_with_setup(SHORT, prepare).verdict.findings), worlds[0]


def test_random_fault_plans_always_leave_a_quorum_of_healthy_validators() -> None:
    plans = [plan_from_seed(seed) for seed in range(1_000, 1_600)]
    assert {fault.kind for plan in plans for fault in plan.faults} == set(FaultKind)
    for plan in plans:
        lost = plan.hosts_with_fault(
            FaultKind.LOST_SAFETY_LOG, FaultKind.FOREIGN_SAFETY_LOG, *RESTORE_FAULTS
        )
        others = {*plan.possible_equivocators, *plan.permanently_faulty_hosts, *lost}
        assert plan.validator_count - len(others) >= quorum_size(plan.validator_count)


@pytest.mark.parametrize(
    "kind",
    [
        FaultKind.KILL,
        FaultKind.PAUSE,
        FaultKind.DISK_FULL,
        FaultKind.DROP_INBOUND_MESSAGES,
    ],
)
def test_only_nodes_without_a_permanent_fault_resume_finalizing_blocks(
    kind: FaultKind,
) -> None:
    _, world = run(
        Fault(1.0, math.inf, kind, ("A",), trigger_message_type="COMMIT"), plan=SHORT
    )
    assert sorted(world.history.finalization_resumed_at_ms) == ["B", "C", "D"]


def test_losing_the_quorum_permanently_fails_the_liveness_check() -> None:
    faults = tuple(Fault(1.0, math.inf, FaultKind.KILL, (name,)) for name in "AB")
    findings = simulate(replace(SHORT, faults=faults)).verdict.findings
    assert findings[0].startswith("liveness: C")


@pytest.mark.parametrize("kind", [FaultKind.SLOW_DISK, FaultKind.SLOW_EXECUTION])
def test_node_with_slow_disk_or_execution_falls_behind_in_block_height(
    kind: FaultKind,
) -> None:
    _, world = run(Fault(0.0, math.inf, kind, ("A",), 2.0), plan=SHORT)
    assert 0 < world.hosts["A"].height < world.hosts["B"].height


def test_checker_reports_an_honest_node_penalizing_another_honest_node() -> None:
    def penalize(driver: Driver) -> None:
        for _ in range(BAN_SCORE_THRESHOLD // INVALID_MESSAGE_PENALTY):
            driver.peer_dispatcher.context.ports.network.report(
                host_signer_address("B"), "no reason"
            )

    findings, world = findings_after(penalize)
    assert "A penalized honest B" in findings
    world.network.redial_all()
    assert sorted(world.network.ports_by_host["A"].connected_ports_by_host) == [
        "C",
        "D",
    ]


@pytest.mark.parametrize("kind", [ConsensusSafetyHalt, StorageFailed])
def test_checker_reports_a_node_exit_that_no_injected_fault_caused(
    kind: type[Exception],
) -> None:
    findings, _ = findings_after(lambda driver: driver.fail(kind("no reason")))
    assert "A exited unexpectedly" in findings


def test_checker_reports_a_validator_that_stops_signing_without_cause() -> None:
    findings, _ = findings_after(
        lambda driver: driver.peer_dispatcher.own_signature_checker._forbid_signing(
            1_000
        )
    )
    assert "A stopped signing" in findings


def test_checker_detects_prepared_block_missing_from_safety_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "chandlery.node.simulation.observer.decode_safety_state",
        lambda _: SafetyLogContents(),
    )
    assert "a different lock" in simulate(SHORT).verdict.findings[0]
