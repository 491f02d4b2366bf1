"""Tests that at least 18 of 20 A/A comparisons find no difference.

These are very short real trials of the synthetic target. `analysis/test_statistics.py`
checks the same claim quickly on generated figures.
"""

import dataclasses
import json
from pathlib import Path

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure, compare_medians
from chandlery.bench.analysis.comparing.statistics import ComparisonOutcome
from chandlery.bench.analysis.metrics import METRICS_BY_NAME, metric_values
from chandlery.bench.analysis.trial import TrialResult, analyse_trial
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import Launcher, RunningTarget
from chandlery.bench.targets.synthetic_target import SyntheticSettings
from chandlery.bench.workload.scenario import Scenario
from tests.bench.test_synthetic_target import scenario, vars_of

RUNS = 20
TRIALS = 6
SHORT = {
    "sessions_per_s": "200",
    "warmup_s": "0.1",
    "baseline_s": "0.4",
    "guard_s": "0",
    "after_fault_s": "0",
}


async def trial(
    running: RunningTarget, plan: Scenario, seed: int, folder: Path
) -> TrialResult:
    folder.mkdir(parents=True)
    told = TrialPlan(
        plan, seed, running, folder, lambda text: None, is_sweep_probe=True
    )
    await run_trial(told)
    return analyse_trial(read_trial(folder), plan, 1)


@pytest.mark.long
@pytest.mark.timeout(470)
def test_target_compared_with_itself_rarely_shows_a_significant_difference(
    tmp_path: Path,
) -> None:
    plan = dataclasses.replace(scenario(SHORT, faults=False), patience_ms=2000)
    truth = SyntheticSettings(latency_median_ms=20.0, latency_sigma=0.5)
    metric = METRICS_BY_NAME["order_latency_ms_p50"]
    findings = []

    async def compare_with_itself() -> None:
        launcher = Launcher(
            "synthetic", tmp_path, synthetic_settings=json.dumps(vars_of(truth))
        )
        try:
            running = await launcher.start()
            for run in range(RUNS):
                sides: dict[str, list[TrialResult]] = {"a": [], "b": []}
                for number in range(TRIALS):
                    for shift, side in enumerate(sides):
                        seed = 1000 * run + 10 * number + shift
                        folder = tmp_path / f"{run}-{number}-{side}"
                        found = await trial(running, plan, seed, folder)
                        sides[side].append(found)
                a, b = (metric_values(sides[side], metric) for side in ("a", "b"))
                assert len(a) == len(b) == TRIALS
                findings.append(compare_medians(Figure(a), Figure(b)).outcome)
        finally:
            await launcher.stop()

    run_event_loop(compare_with_itself())
    assert len(findings) == RUNS
    claims = [
        f for f in findings if f in (ComparisonOutcome.HIGHER, ComparisonOutcome.LOWER)
    ]
    assert len(claims) <= RUNS - 18, findings
