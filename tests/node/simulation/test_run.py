"""Tests of simulation determinism, shrinking, and recovery of lost safety logs."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from chandlery.node.consensus.messages import Commit
from chandlery.node.simulation.history import SentMessageRecord
from chandlery.node.simulation.plan import (
    Fault,
    FaultKind,
    SimulationPlan,
    plan_from_seed,
)
from chandlery.node.simulation.run import (
    SimulationResult,
    find_minimal_failing_faults,
    simulate,
    simulate_with_setup,
)
from chandlery.node.simulation.world import SimulatedCluster
from tests.common.wording import mentions
from tests.node.simulation.test_faults import SCRIPT
from tests.node.simulation.test_seeds import complaint

FIRST_SEED, SEEDS = 31, 4


def digests_of(hash_seed: str) -> list[str]:
    """Return the event log digests of several seeds, computed in a subprocess."""
    words = ["simulate", "--seed", str(FIRST_SEED), "--count", str(SEEDS), "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "chandlery", *words],
        check=True,
        capture_output=True,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
    )
    assert done.stderr == b"", "the nodes' logs are full of planned failures"
    return [outcome["log_digest"] for outcome in json.loads(done.stdout)]


@pytest.mark.long
@pytest.mark.slow
def test_event_logs_do_not_depend_on_python_hash_seed() -> None:
    first, second = digests_of("3"), digests_of("4")
    assert len(first) == SEEDS
    assert first == second


@pytest.mark.slow
def test_same_seed_gives_identical_runs_in_one_process() -> None:
    first, second = simulate(plan_from_seed(5)), simulate(plan_from_seed(5))
    assert first.event_log_digest == second.event_log_digest
    assert first.log_lines == second.log_lines
    assert simulate(plan_from_seed(6)).event_log_digest != first.event_log_digest


# Shrinking keeps only the faults that a failure needs, and reports their positions.


def test_shrinking_keeps_only_faults_needed_for_the_failure() -> None:
    plan = next(
        plan for seed in range(99) if len((plan := plan_from_seed(seed)).faults) > 6
    )
    needed = (plan.faults[1], plan.faults[4])

    def is_failing(candidate: SimulationPlan) -> bool:
        return all(fault in candidate.faults for fault in needed)

    kept = find_minimal_failing_faults(plan, is_failing)
    assert plan.with_faults(kept).faults == needed
    assert plan.with_faults(kept).misbehaviours_by_host == ()


def test_random_plans_have_at_most_f_faulty_validators() -> None:
    for seed in range(300):
        plan = plan_from_seed(seed)
        assert len(plan.possible_equivocators) <= (plan.validator_count - 1) // 3
        assert plan_from_seed(seed) == plan


# These tests cover `recover` with lost, foreign, outdated and copied safety logs.

CALM = replace(SCRIPT, faults_end_at_s=10.0)


def run(
    *faults: Fault, plan: SimulationPlan = CALM
) -> tuple[SimulationResult, SimulatedCluster]:
    """Run the plan with these faults and assert that no checker fails."""
    held: list[SimulatedCluster] = []
    outcome = simulate_with_setup(replace(plan, faults=faults), held.append)
    assert not complaint(outcome)
    return outcome, held[0]


def signed_by(
    world: SimulatedCluster, name: str, from_ms: int
) -> list[SentMessageRecord]:
    return [
        s
        for s in world.history.signed_messages
        if s.host == name and s.at_ms >= from_ms
    ]


def ends(world: SimulatedCluster) -> list[tuple[str, object]]:
    """Return the name and exit code of each host that exited on its own."""
    codes = [
        getattr(ended.error, "exit_code", None) for ended in world.history.node_exits
    ]
    names = [ended.host for ended in world.history.node_exits]
    return list(zip(names, codes, strict=True))


@pytest.mark.parametrize(
    "kind", [FaultKind.LOST_SAFETY_LOG, FaultKind.FOREIGN_SAFETY_LOG]
)
def test_validator_without_its_own_safety_log_keeps_running_but_stops_signing(
    kind: FaultKind,
) -> None:
    _, world = run(Fault(2.0, 2.5, kind, ("A", "B")))
    assert signed_by(world, "A", 0)
    assert not signed_by(world, "A", 2_500)
    assert ends(world) == []


@pytest.mark.parametrize(
    "kind", [FaultKind.LOST_SAFETY_LOG, FaultKind.FOREIGN_SAFETY_LOG]
)
def test_validator_signs_only_at_new_heights_after_safety_log_recovery(
    kind: FaultKind,
) -> None:
    lost, recover = (
        Fault(2.0, 2.5, kind, ("A", "B")),
        Fault(4.0, 4.3, FaultKind.RECOVER_SAFETY_LOG, "A"),
    )
    _, world = run(lost, replace(recover, hosts=("A",)))
    [by] = world.history.safety_log_recoveries
    later = signed_by(world, "A", by.at_ms)
    assert later
    earlier = [
        s for s in world.history.signed_messages if s.host == "A" and s.at_ms < by.at_ms
    ]
    heights = [s.message.signed.payload.height for s in earlier]
    assert min(s.message.signed.payload.height for s in later) > by.sign_above_height
    assert by.sign_above_height >= max(heights)


def wipe(*names: str) -> Fault:
    return Fault(2.0, 2.5, FaultKind.WIPE_SAFETY_LOGS, names)


def test_chain_stalls_when_two_of_four_validators_lose_their_safety_logs() -> None:
    _, world = run(wipe("A", "C"))
    assert sorted(ends(world)) == [("A", 3), ("C", 3)]
    recovered_ms = world.history.safety_log_recoveries[0].at_ms
    finals = [f for f in world.history.final_blocks if 2_600 < f.at_ms < recovered_ms]
    assert finals == []


def test_chain_resumes_after_all_validators_recover_from_wiped_disks() -> None:
    names = CALM.validators
    outcome, world = run(wipe(*names))
    assert sorted(ends(world)) == [(name, 3) for name in names]
    assert {by.host for by in world.history.safety_log_recoveries} == set(names)
    newest = max(by.sign_above_height for by in world.history.safety_log_recoveries)
    assert outcome.height > newest
    commits = [
        s
        for s in world.history.signed_messages
        if isinstance(s.message.signed.payload, Commit)
    ]
    assert max(s.message.signed.payload.height for s in commits) == outcome.height


def test_sole_validator_that_lost_its_safety_log_exits_with_code_3() -> None:
    single = replace(CALM, validator_count=1)
    _, world = run(wipe("A"), plan=single)
    assert ends(world) == [("A", 3)]
    assert 8_000 < world.history.node_exits[0].at_ms < 10_000


def test_cloned_validator_stops_signing_and_chain_continues() -> None:
    """Both hosts stop signing once they sign different payloads, here blocks with
    different timestamps. Until then they are indistinguishable and harmless.
    """
    ahead = Fault(4.3, CALM.faults_end_at_s, FaultKind.CLOCK_JUMP, ("B",), 5.0)
    outcome, world = run(Fault(4.1, 4.2, FaultKind.CLONE_HOST, ("B",)), ahead)
    assert "B2" in world.hosts
    assert outcome.recovery_duration_s < 10
    logs = [world.hosts[name].driver for name in ("B", "B2")]
    bans = [
        d._context.ports.safety_log.load().signs_only_above_height
        for d in logs
        if d is not None
    ]
    assert max(bans) > 0


# A simulated host that crashes during startup can be restarted immediately.


def test_host_can_restart_after_crashing_during_startup() -> None:
    def prepare(world: SimulatedCluster) -> None:
        host = world.hosts["A"]

        def begin() -> None:
            host.crash(False, "killed")
            host._persisted_states.states.clear()  # This forces a slow replay.
            world._restart_host(host)

        def interrupt() -> None:
            host.crash(True, "power cut while it starts")
            world._restart_host(host)

        world.loop.call_at(4.0, begin)
        world.loop.call_at(4.001, interrupt)

    outcome = simulate_with_setup(replace(SCRIPT, faults=()), prepare)
    assert not complaint(outcome)
    assert [
        line for line in outcome.log_lines if line.startswith("   4001 A  start")
    ] == ["   4001 A  start 3"]
    assert any(
        mentions(line, "4001 A", "down", "power cut") for line in outcome.log_lines
    )
    assert any(
        "A  validators" in line for line in between(outcome.log_lines, 4_001, 5_000)
    )


def between(lines: tuple[str, ...], from_ms: int, to_ms: int) -> list[str]:
    """Return the log lines whose timestamps lie in this interval."""
    return [line for line in lines if from_ms <= int(line.split()[0]) < to_ms]
