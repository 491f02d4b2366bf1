"""Tests of trials and probes in which a workload's own code failed."""

from dataclasses import replace

from chandlery.bench.analysis.throughput.sweep import capacity_from_probes, judge_probe
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.results.history import RawTrial
from chandlery.bench.results.samples import RequestAttempt
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.made_run import ORDERS_PER_S, SCENARIO, record

FACTS = {"seed": 1, "sessions_per_s": 20.0, "load": {"sessions": 600, "dropped": 0}}
ERROR = "workload.py:42: in add_note: KeyError: 'payload'"


def samples(error: str) -> RawTrial:
    """Return a trial in which every tenth operation ended with the error."""
    records = [record(number, 10) for number in range(60 * ORDERS_PER_S)]
    attempts = (RequestAttempt(0, 1, "failed", error),)
    records[::10] = [
        replace(one, outcome="failed", attempts=attempts) for one in records[::10]
    ]
    return RawTrial(records, [], [], [], [], None, FACTS)


def test_bug_in_the_workload_script_makes_the_trial_invalid() -> None:
    trial = analyse_trial(samples(f"workload: {ERROR}"), SCENARIO, 1)
    [failed] = [gate for gate in trial.validity_checks if not gate.passes]
    assert ERROR in failed.result_sentence
    assert trial.slo_verdict.is_met is not False


def test_failed_workload_assertion_counts_as_a_failure_of_the_target() -> None:
    trial = analyse_trial(samples(ERROR), SCENARIO, 1)
    assert trial.is_valid
    assert trial.slo_verdict.is_met is False
    assert [failure.reason for failure in trial.failure_counts] == [ERROR]


def test_bug_in_the_workload_script_makes_the_load_sweep_step_invalid() -> None:
    scenario = load_scenario(find_scenario("standard"))
    probe = judge_probe(samples(f"workload: {ERROR}"), scenario, 1)
    assert not probe.is_valid
    assert probe.disturbance_reason == "errors in the workload"
    assert capacity_from_probes([probe], 1.0) is None
