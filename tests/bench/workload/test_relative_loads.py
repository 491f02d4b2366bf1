"""Tests of loads at a share of the peak, and of their traces."""

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.running.planning import plan_run
from chandlery.bench.running.time_estimate import expected_run_minutes
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import (
    derive_scenario_for_trial,
    mix_of_load,
    session_rate_for_load,
)
from chandlery.bench.workload.schedule import make_schedule

KNEE = "knee = { steps = [] }\n"
SURGE = """
phases = { warmup_s = 10, baseline_s = 80 }
[[load]]
name = "surge"
of_peak = 0.5
trace = [
  { at_s = 20, factor = 1 },
  { at_s = 20.1, factor = 4 },
  { at_s = 50, factor = 4 },
  { at_s = 50.1, factor = 1 },
]
"""
FAULT = "[[fault]]\nkind = 'kill'\n"


@pytest.fixture
def load(tmp_path):
    def load_text(text):
        (tmp_path / "own.toml").write_text(text)
        return load_scenario(tmp_path / "own.toml")

    return load_text


def test_trace_sends_twice_the_peak_and_then_half_of_it(load):
    scenario = load(KNEE + SURGE)
    rate = session_rate_for_load(scenario.loads[0], None, 100.0)
    trial = derive_scenario_for_trial(scenario, "single", rate, False, "surge")
    starts_s = [session.start_s for session in make_schedule(trial, 1, 10)]
    for begin_s, end_s, expected in [(0, 20, 50), (20, 50, 200), (50, 90, 50)]:
        count = sum(begin_s <= start_s < end_s for start_s in starts_s)
        assert count / (end_s - begin_s) == pytest.approx(expected, rel=0.1)


def test_load_with_its_own_steps_is_a_share_of_the_peak_of_their_mix(load):
    scenario = load(
        'extends = "standard"\n'
        'load = [{ name = "a", of_peak = 0.5, steps = ["place_order"] },'
        '{ name = "b", of_peak = 0.5 }]'
    )
    mixes = [mix_of_load(scenario, level) for level in scenario.loads]
    assert mixes == ["orders only", "default"]


def test_recovery_gives_both_backends_the_same_faults_within_half_an_hour():
    scenario = load_scenario(find_scenario("recovery"))
    trials = plan_run(scenario, parse_targets(scenario.targets), 0)
    for target in ("redundant", "validators-4"):
        own = [t.scenario(scenario, 100.0) for t in trials if t.target == target]
        assert [(f.kind, f.of_peak, f.detection_s) for s in own for f in s.faults] == [
            ("machine-loss", 0.5, 3),
            ("machine-loss", 0.7, 3),
            ("disk-stall", 0.5, 3),
        ]
        for busy in own[1:]:
            assert busy.phases == scenario.phases
            first, last = busy.arrivals
            assert (first.sessions_per_s, last.sessions_per_s) == (0, 100)
            assert last.at_s < scenario.phases.warmup_s
    busy_minutes = 6 * scenario.phases.load_duration_s / 60
    assert busy_minutes < expected_run_minutes(scenario, scenario.targets) < 30


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (SURGE, r"add \[knee\]"),
        (FAULT + "trial = 'a'\nof_peak = 0.5", r"add \[knee\]"),
        (KNEE + SURGE + "sessions_per_s = 5", "not both"),
        (KNEE + SURGE + "steps = ['browse']", r"add a \[\[mix\]\]"),
        (KNEE + SURGE.replace("20.1", "19"), "times must rise"),
        (KNEE + SURGE.replace("80", "20"), "the load ends after 30 s"),
        (KNEE + SURGE.replace("r = 1", "r = 0").replace("r = 4", "r = 0"), "above 0"),
        (KNEE + SURGE.replace("factor = 4", "factor = -4"), "factor"),
        (KNEE + FAULT + "of_peak = 0.5", "set 'trial'"),
        (
            f"{KNEE}{FAULT}trial = 'a'\nof_peak = 0.5\n{FAULT}trial = 'a'\nof_peak = 1",
            "the same load",
        ),
    ],
)
def test_invalid_share_of_the_peak_is_refused_with_its_cause(load, text, words):
    with pytest.raises(BenchError, match=words):
        load(text)
