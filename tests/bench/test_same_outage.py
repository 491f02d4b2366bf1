"""Tests that a report, `spof` and the live page agree on the outage of a real run."""

import asyncio
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.failures.figures import outages_as_json
from chandlery.bench.analysis.failures.spof import SLO_MS, FaultResult
from chandlery.bench.analysis.run import TargetResult
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.commands.spof import add_operation_verdicts
from chandlery.bench.live.server import WatchedTarget
from chandlery.bench.results.folder import RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.workload.reading import parse_scenario

KEYS = ("downtime_s", "outage_s", "last_affected_s", "longest_stall_s")
FIRST_STALL_S, LATER_STALLS_S, BETWEEN_S = 4, (6, 4), 2
ARRIVAL_GAP_S = 0.5
"""No gap between two buyers of this seeded load is longer."""
SCENARIO = f"""
targets = ["synthetic"]
customers = 20
arrivals = {{ sessions_per_s = 20 }}
phases = {{ warmup_s = 0, baseline_s = 1, guard_s = 0, after_fault_s = 24 }}
objective = {{ order_latency_ms = {SLO_MS} }}
retry = {{ attempt_timeout_ms = 10000 }}
session = [{{ name = "buyer", weight = 1, steps = ["place_order"] }}]
fault = [{{ kind = "pause", duration_s = {FIRST_STALL_S} }}]
"""


def test_spof_latency_limit_equals_the_slo_of_the_steady_load_scenario() -> None:
    text = (files("chandlery.bench.running") / "steady.toml").read_text()
    assert parse_scenario(text, "steady.toml").objective.order_latency_ms == SLO_MS


async def stall_again(plan: TrialPlan) -> None:
    """Once the scenario's pause has ended, plant stalls that it knows nothing of."""
    descriptor = plan.running_target.descriptor
    control = SupervisorClient(descriptor.control)
    for wanted in ("paused", "running"):
        while (await control.components(sampled=False))[0].state != wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for stall_s in LATER_STALLS_S:
        await asyncio.sleep(BETWEEN_S)
        await control.pause(descriptor.components[0].name)
        await asyncio.sleep(stall_s)
        await control.resume(descriptor.components[0].name)
    await control.close()


async def run_watched(run: RunFolder, folder: Path) -> dict[str, Any]:
    """Run the trial with the live page open, and return the page's last state."""
    launcher, page = Launcher("synthetic", folder), WatchedTarget(run, "synthetic")
    try:
        scenario = parse_scenario(SCENARIO, "stalls.toml")
        plan = TrialPlan(scenario, 11, await launcher.start(), folder, lambda _: None)
        async with asyncio.TaskGroup() as group:
            trial = group.create_task(run_trial(plan))
            group.create_task(stall_again(plan))
            while not trial.done():
                await page.live_page_state()
                await asyncio.sleep(0.5)
        return await page.live_page_state()
    finally:
        await launcher.stop()


@pytest.mark.long
@pytest.mark.system
def test_report_spof_matrix_and_live_page_show_the_same_outage_duration(
    tmp_path: Path,
) -> None:
    run = RunFolder(tmp_path)
    folder = run.trial_folder("synthetic", 1)
    live = run_event_loop(run_watched(run, folder))["outage"]

    raw = read_trial(folder)
    trial = analyse_trial(raw, parse_scenario(SCENARIO, "stalls.toml"), 1)
    target = TargetResult("synthetic", None, None, None, [trial])
    (outage,) = outages_as_json(target)["outages"]
    report = [outage[key] for key in KEYS]

    cell = FaultResult(
        "server",
        "server",
        "",
        "pause",
        began_at_s=trial.faults[0].impact.fault_injected_at_s,
        ended_at_s=99,
    )
    judged = add_operation_verdicts(
        cell, raw.records, ["place_order"], {"place_order": None}
    )
    spof = judged.verdicts_by_operation["place_order"].as_json()

    print(report)
    assert [spof[key] for key in KEYS] == pytest.approx(report)
    # The live page does not blame the shop for a load generator that falls behind.
    lag_s = max(record.send_lag_ns for record in raw.records) / 1e9
    assert [live[key] for key in KEYS] == pytest.approx(report, abs=0.01 + 3 * lag_s)
    stalls_s = FIRST_STALL_S, *LATER_STALLS_S
    assert outage["outage_s"] >= sum(stall_s - ARRIVAL_GAP_S for stall_s in stalls_s)
    assert outage["last_affected_s"] >= sum(stalls_s) + 2 * BETWEEN_S
    assert (
        max(stalls_s) - ARRIVAL_GAP_S <= outage["longest_stall_s"] < outage["outage_s"]
    )
