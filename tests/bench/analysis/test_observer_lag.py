"""Tests of trials and probes in which a chain's block observer fell behind."""

import pytest

from chandlery.bench.analysis.judging.validity import OBSERVER_LAG_CHECK_NAME
from chandlery.bench.analysis.throughput.sweep import capacity_from_probes, judge_probe
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.results.history import RawTrial
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.made_run import ORDERS_PER_S, SCENARIO, record

FACTS = {"seed": 1, "sessions_per_s": 20.0, "load": {"sessions": 600, "dropped": 0}}


def samples(latency_ms: float, *histograms: list[list[float]]) -> RawTrial:
    records = [record(number, latency_ms) for number in range(60 * ORDERS_PER_S)]
    observations = [{"observer_lags_ms": histogram} for histogram in histograms]
    return RawTrial(records, [], [], [], observations, None, FACTS)


@pytest.mark.parametrize(
    ("histograms", "is_valid"),
    [
        ([], True),
        ([[]], True),
        ([[[5, 95], [9000, 5]]], True),
        ([[[5, 80], [9000, 20]]], False),
        ([[[9000, 20]], [[5, 80]]], False),
    ],
)
def test_a_trial_is_invalid_if_over_a_tenth_of_its_receipts_were_read_late(
    histograms: list[list[list[float]]], is_valid: bool
) -> None:
    trial = analyse_trial(samples(10, *histograms), SCENARIO, 1)
    assert trial.is_valid is is_valid
    for gate in (gate for gate in trial.validity_checks if not gate.passes):
        assert gate.name == OBSERVER_LAG_CHECK_NAME
        assert "blocks too slowly" in gate.result_sentence


def test_load_step_is_invalid_if_the_benchmark_lagged_in_reading_receipts() -> None:
    scenario = load_scenario(find_scenario("standard"))
    slow = judge_probe(samples(9000, [[5, 100]]), scenario, 1)
    assert slow.is_valid
    assert not slow.sustained
    behind = judge_probe(samples(9000, [[8000, 100]]), scenario, 1)
    assert not behind.is_valid
    assert "blocks too slowly" in behind.outcome_text
    assert capacity_from_probes([behind], 1.0) is None
