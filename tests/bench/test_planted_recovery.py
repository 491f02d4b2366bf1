"""Tests recovery against real servers that return from a restart slow, or collapsed."""

import asyncio
import math
from pathlib import Path

import pytest

from chandlery.bench.analysis.failures.downtime import OUTAGE_S_MIN
from chandlery.bench.analysis.failures.failover import Outage, outages_in_trial
from chandlery.bench.analysis.run import TargetResult
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.reading import parse_scenario
from tests.bench.test_synthetic_target import measure, result_of

pytestmark = pytest.mark.system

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
def outages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outage]:
    async def run_one(name: str, folder: Path) -> Outage:
        settings, clients = PLANTS[name]
        scenario = parse_scenario(SCENARIO + clients, f"{name}.toml")
        await measure(scenario, settings, folder)
        trial = result_of(folder, scenario)
        target = TargetResult("synthetic", None, None, None, [trial])
        return outages_in_trial(target, trial)[0]

    async def run_all() -> list[Outage]:
        runs = (run_one(name, tmp_path_factory.mktemp(name)) for name in PLANTS)
        return await asyncio.gather(*runs)

    return dict(zip(PLANTS, run_event_loop(run_all()), strict=True))


def test_slow_server_that_serves_everybody_has_recovered(outages) -> None:
    slow = outages["slow"]
    assert (slow.served_share, slow.has_recovered) == (1, True)
    lengths_s = [end_s - start_s for start_s, end_s in slow.downtime_periods_s]
    assert sum(length_s < OUTAGE_S_MIN for length_s in lengths_s) <= 1


def test_server_that_keeps_refusing_most_orders_never_recovers(outages) -> None:
    collapsed = outages["collapsed"]
    assert collapsed.served_share < 0.5
    assert collapsed.time_to_normal_s == math.inf
    assert collapsed.impact.failing_operations == ("place_order",)
