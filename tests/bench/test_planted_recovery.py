"""Tests recovery against real servers that return from a restart slow, or collapsed."""

import asyncio
from pathlib import Path

import pytest

from chandlery.bench.analysis.failures.downtime import OUTAGE_S_MIN
from chandlery.bench.analysis.failures.outcome import fault_outcome
from chandlery.bench.analysis.trial import TrialResult
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.reading import parse_scenario
from tests.bench.test_synthetic_target import measure, result_of

pytestmark = [pytest.mark.system, pytest.mark.long]

SCENARIO = """
targets = ["synthetic"]
customers = 20
phases = { warmup_s = 0, baseline_s = 2, guard_s = 0, after_fault_s = 18 }
arrivals = { sessions_per_s = 20 }
session = [{ name = "buyer", weight = 1, steps = ["place_order"] }]
fault = [{ kind = "kill", duration_s = 0.1 }]
"""
PATIENT_CLIENTS = """
patience_ms = 60000
retry = { attempts_max = 1000, attempt_timeout_ms = 60000, backoff_ms = 300 }
"""
PLANTS = {
    "slow": (
        SyntheticSettings(orders_per_s_max=1000, batch_after_restart_s=1.0),
        PATIENT_CLIENTS,
    ),
    "collapsed": (
        SyntheticSettings(accepts_one_in_after_restart=3),
        "retry = { attempts_max = 1 }",
    ),
}


@pytest.fixture(scope="module")
def trials(tmp_path_factory: pytest.TempPathFactory) -> dict[str, TrialResult]:
    async def run_one(name: str, folder: Path) -> TrialResult:
        settings, clients = PLANTS[name]
        scenario = parse_scenario(SCENARIO + clients, f"{name}.toml")
        await measure(scenario, settings, folder)
        return result_of(folder, scenario)

    async def run_all() -> list[TrialResult]:
        runs = (run_one(name, tmp_path_factory.mktemp(name)) for name in PLANTS)
        return await asyncio.gather(*runs)

    return dict(zip(PLANTS, run_event_loop(run_all()), strict=True))


def test_slow_server_that_serves_everybody_has_recovered(trials) -> None:
    slow = fault_outcome(trials["slow"])
    assert (slow.unserved_share, slow.has_recovered) == (0, True)
    periods_s = trials["slow"].faults[0].impact.downtime_periods_s
    assert sum(end_s - start_s < OUTAGE_S_MIN for start_s, end_s in periods_s) <= 1


def test_server_that_keeps_refusing_most_orders_never_recovers(trials) -> None:
    collapsed = fault_outcome(trials["collapsed"])
    assert collapsed.unserved_share > 0.5
    assert not collapsed.has_recovered
    assert collapsed.failing_operations == ("place_order",)
