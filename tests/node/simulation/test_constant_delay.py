"""Tests that blocks return to round 0 after a sudden, constant delay."""

import math
from dataclasses import replace

import pytest

from chandlery.node.consensus.engine import QbftEngine
from chandlery.node.simulation.plan import (
    MAX_CONSTANT_DELAY_MS,
    Fault,
    FaultKind,
    SimulationPlan,
    plan_from_seed,
)
from chandlery.node.simulation.run import simulate
from tests.node.simulation.test_seeds import complaint


def delayed(hosts: str, delay_ms: int, seed: int = 1, size: int = 4) -> SimulationPlan:
    fault = Fault(1, math.inf, FaultKind.CONSTANT_DELAY, tuple(hosts), delay_ms)
    return SimulationPlan(seed, size, "", (), (), (1.0,) * size, 40, 1, (fault,), 1)


@pytest.mark.parametrize(
    "delay_ms",
    [
        1_200,
        *(
            pytest.param(ms, marks=pytest.mark.long)
            for ms in (400, 700, MAX_CONSTANT_DELAY_MS)
        ),
    ],
)
@pytest.mark.parametrize("hosts", ["ABCD", "AB", "A"])
def test_blocks_return_to_round_0_after_a_sudden_delay(hosts, delay_ms):
    for seed in (1, 2, 3):
        assert not complaint(simulate(delayed(hosts, delay_ms, seed)))


def test_proposer_that_is_due_again_after_a_missed_turn_is_not_presumed_offline():
    assert not complaint(simulate(delayed("AB", 1_525, seed=43, size=2)))


def test_delayed_validator_that_the_quorum_needs_meets_the_others_in_one_round():
    plan = delayed("A", 1_773, seed=120)
    kill = Fault(0.5, math.inf, FaultKind.KILL, ("B",))
    assert not complaint(simulate(replace(plan, faults=(*plan.faults, kill))))


def test_checker_reports_timeouts_that_do_not_adapt(monkeypatch):
    monkeypatch.setattr(QbftEngine, "_adapt_timeouts", lambda *_: None)
    assert "under a constant delay" in complaint(simulate(delayed("ABCD", 1_200)))


def test_seeds_include_constant_delays():
    plans = map(plan_from_seed, range(1, 31))
    assert any(plan.hosts_with_fault(FaultKind.CONSTANT_DELAY) for plan in plans)
