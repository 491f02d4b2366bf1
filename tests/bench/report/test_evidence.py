"""Tests that no statement of a report is stronger than its evidence."""

import json
from dataclasses import replace

import pytest

from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    compare_pairs,
)
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import measure_machine_load
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.results.history import read_trial
from tests.bench.made_run import SCENARIO, make_run, make_series

DRIFT = [1, 2, 1.4, 3, 1.1, 2.4]
"""The slowness of the machine in each repetition, which all targets share."""


@pytest.mark.parametrize(
    ("ratios", "outcome"),
    [
        ([1.3] * 6, ComparisonOutcome.HIGHER),
        ([0.7] * 6, ComparisonOutcome.LOWER),
        ([1.05] * 6, ComparisonOutcome.EQUIVALENT),
        ([9] * 5 + [0.99], ComparisonOutcome.NOT_SIGNIFICANT),
        ([9] * 5, ComparisonOutcome.TOO_FEW_TRIALS),
    ],
)
def test_interval_of_the_pairs_alone_decides_the_finding(ratios, outcome):
    pairs = [(ratio * slow, slow) for ratio, slow in zip(ratios, DRIFT, strict=False)]
    assert compare_pairs(pairs, 1.1).outcome is outcome


def test_trials_are_paired_by_their_seed_even_if_one_is_missing(tmp_path):
    waits_ms = [10 * slow for slow in (*DRIFT, 5)]
    series = {"single": waits_ms, "redundant": [1.3 * ms for ms in waits_ms]}
    result = analyse_run(make_series(tmp_path, series))
    single, redundant = result.targets
    result = replace(
        result, targets=[replace(single, trials=single.trials[1:]), redundant]
    )
    ratios = findings_of(result).latency.ratios
    [verdict] = [r.verdict for r in ratios if r.metric.name == "order_latency_ms_p50"]
    assert verdict.outcome is ComparisonOutcome.HIGHER
    assert (verdict.interval.low, verdict.interval.high) == pytest.approx(
        (1.3, 1.3), 0.01
    )


def test_gateway_is_the_cost_of_the_clients_and_not_another_program(tmp_path):
    folder = make_run(tmp_path).trial_folder("validators-4", 1)

    def machine_load(gateway_cores):
        lines = (
            json.dumps({"at_ns": s * 10**9, "verifying_cpu_s": gateway_cores * s})
            for s in range(60)
        )
        (folder / "observations.jsonl").write_text("\n".join(lines) + "\n")
        raw = read_trial(folder)
        for sample in raw.component_samples:
            sample["machine"] = {"cores": 2, "cpu_s": 1.2e-9 * sample["at_ns"]}
        return measure_machine_load(raw, [], SCENARIO.phases)

    without, verifying = machine_load(0), machine_load(0.7)
    assert without.has_competing_load
    assert not verifying.has_competing_load
    assert verifying.cores_used_by_gateway == pytest.approx(0.7)
    assert verifying.machine_cpu_fraction == pytest.approx(without.machine_cpu_fraction)
