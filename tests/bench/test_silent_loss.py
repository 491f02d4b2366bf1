"""Tests that both redundant backends survive the silent loss of any one component.

    pytest -m long -s tests/bench/test_silent_loss.py

No order may be lost. No buyer may be affected later than the component's detection
timeout plus the client's patience. A buyer is affected if a step of the session fails,
is retried or misses the latency SLO.
"""

from pathlib import Path

import pytest

from chandlery.bench.analysis.audit.orders import run_correctness_checks
from chandlery.bench.clients.failover import (
    FAILED_CHECKS_TO_MARK_DOWN,
    HEALTH_CHECK_TIMEOUT_S,
)
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.samples import NS_PER_S, OperationRecord, RequestOutcome
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
    run_event_loop,
)
from chandlery.bench.targets.launch import read_round_timeout_s
from chandlery.central_baseline.composition.detection import DEFAULT_DETECTION_TIMEOUTS

pytestmark = [pytest.mark.long, pytest.mark.system, pytest.mark.timeout(2_400)]

FAULT = "machine-loss"
# The patience, the retries and the SLO are the defaults of every scenario.
SCENARIO = """
name = "silent-loss"
customers = 30
session = [{ name = "buyer", weight = 1, steps = ["browse", "place_order"] }]
"""
OBSERVED_S = 20.0
"""Seconds for which a component stays lost after buyers must have recovered."""
SETTLE_S = 10.0
DETECTION_S = {
    PRIMARY: DEFAULT_DETECTION_TIMEOUTS.leader_lease_duration_s,
    "database": DEFAULT_DETECTION_TIMEOUTS.replication_timeout_s,
    "web": 2
    * DEFAULT_DETECTION_TIMEOUTS.balancer_health_check_timing.response_timeout_ms
    / 1000,
    "balancer": FAILED_CHECKS_TO_MARK_DOWN * HEALTH_CHECK_TIMEOUT_S,
}


def is_affected(record: OperationRecord, slo_ms: float) -> bool:
    is_slow = record.final_ns - record.intended_ns > slo_ms * 1e6
    return is_slow or record.outcome != RequestOutcome.OK or len(record.attempts) > 1


async def recovers_in_time(session: SteadyLoadSession, name: str, role: str) -> bool:
    """Lose one component, restore it, and return whether buyers recovered in time."""
    scenario = session.scenario
    detection_s = DETECTION_S.get(role) or read_round_timeout_s(session.descriptor)
    limit_s = detection_s + scenario.patience_ms / 1000
    lost_s, method = await session.begin_fault(FAULT, name)
    await session.wait(limit_s + OBSERVED_S)
    ended = [(r.final_ns / NS_PER_S - lost_s, r) for r in session.records]
    await session.end_fault()
    assert any(at_s > limit_s and r.operation == "place_order" for at_s, r in ended)
    slo_ms = scenario.objective.order_latency_ms
    last_s = max([0.0, *(at_s for at_s, r in ended if is_affected(r, slo_ms))])
    print(f"{name} ({role}, {method}): affected until {last_s:.1f} s of {limit_s:g} s")
    return last_s <= limit_s


@pytest.mark.parametrize("target", ["redundant", "validators-4"])
def test_no_order_is_lost_when_any_one_component_stops_responding(
    target: str, tmp_path: Path
) -> None:
    async def drill() -> None:
        plan = SteadyLoadPlan(
            target,
            tmp_path,
            2_000,
            2.0,
            [FAULT],
            presigned_session_count=50,
            scenario_text=SCENARIO,
        )
        async with open_steady_load_session(plan, lambda _: None) as session:
            late, primary = [], await session.component_with_role(PRIMARY)
            parts = session.descriptor.components
            for part in sorted(parts, key=lambda part: part.name == primary):
                # The audit waits for all replicas, so that losses never overlap.
                await session.audit()
                await session.wait(SETTLE_S)
                role = PRIMARY if part.name == primary else part.role
                if not await recovers_in_time(session, part.name, role):
                    late.append(part.name)
            await session.stop_arrivals()
            verdict, checks = run_correctness_checks(
                session.records, await session.audit()
            )
            print(target, verdict.counts_by_category)
            assert [check for check in checks if not check.passed] == []
            assert late == []

    run_event_loop(drill())
