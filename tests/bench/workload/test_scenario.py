"""Tests of scenario files and of the trials that they produce."""

import dataclasses
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.scenario import (
    ARRIVAL_CURVES_BY_NAME,
    TOP_LEVEL_SCENARIO_KEYS,
    Scenario,
    daily_arrival_curve,
    derive_scenario_for_sweep_step,
    derive_scenario_for_trial,
    faults_for_target,
    session_rate_for_load,
)
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from tests.bench.made_run import QUICK
from tests.common.wording import mentions

# The shipped scenarios load, and every mistake gets a specific error.


@pytest.mark.parametrize(
    "path", sorted(SHIPPED_SCENARIOS_DIR.glob("*.toml")), ids=lambda p: p.stem
)
def test_every_shipped_scenario_loads(path) -> None:  # type: ignore[no-untyped-def]
    scenario = load_scenario(path)
    assert scenario.name == path.stem
    assert parse_scenario(scenario.source, "stored") == scenario


def test_trial_phases_run_in_order_from_warmup_to_post_fault() -> None:
    phases = load_scenario(find_scenario("quick")).phases
    moments = (0, phases.warmup_s, phases.fault_at_s - 0.1, phases.fault_at_s)
    names = [phases.phase_at(at_s) for at_s in moments]
    assert names == ["warmup", "baseline", "guard", "after_fault"]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("seed = ", "sede = ", "'sede'; did you mean 'seed'"),
        ("customers = 240", "customers = 0", "customers: a whole number from 1"),
        ("customers = 240", "customers = true", "customers: a whole number"),
        ('size = "quick"', 'size = "tiny"', "size: .*quick, standard, full"),
        ("sessions_per_s = 32", "sessions_per_s = 0", "sessions_per_s: a number from"),
        ("sessions_per_s = 32", "points = []", "moments must rise"),
        ("mean_ms = 600", "mean_ms = 600\nmode = 1", "unknown field 'mode'"),
        ('"browse", "browse"', '"browse", "steal"', "'steal' is none of"),
        ('"browse", "browse"', '"track"', "put 'place_order' before it"),
        ("at_s = 8", "duration_s = 60", r"raise phases.after_fault_s .* to 240"),
        ("at_s = 8", "at_s = 16", "load of 16 s"),
        ("at_s = 8", "times = 2", "say in 'within_s'"),
        ("jitter = 0.5", "jitter = 2", "jitter: a number from 0 to 1"),
        ('kind = "kill"', 'kind = "shout"', "kind: .*kill, crash, pause"),
        ('"orders_lost"', '"orders_found"', "'orders_found' is none of"),
        ("[phases]", "[phases", "not valid TOML"),
    ],
)
def test_invalid_scenario_error_names_the_mistake(
    old: str, new: str, words: str
) -> None:
    assert old in QUICK
    with pytest.raises(BenchError, match=words):
        parse_scenario(QUICK.replace(old, new, 1), "mine.toml")


LOAD = '[[load]]\nname = "low"\nsessions_per_s = 5\n\n[designs]'
BOTH = '[[load]]\nname = "x"\nsessions_per_s = 5\nof_knee = 0.5\nwith_fault = true\n'
DAY = 'curve = "day"\nrequests_per_day = 1000\nday_s = 600'
TRIPS = (
    '[[site]]\nname = "a"\nround_trips_ms = { b = 10 }\n'
    '[[site]]\nname = "b"\nround_trips_ms = { a = 20 }\n'
)
KNEE = """
[knee]
start_sessions_per_s = 8
sessions_per_s_max = 16
resolution = 2
warmup_s = 1
probes_max = 3
"""


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("[designs]", LOAD, "no .* has with_fault = true"),
        ("[designs]", f"{BOTH}{KNEE}[designs]", "not both"),
        ("[designs]", "[trials]\nwith_fault = 0\n[designs]", "0 with a fault"),
        ("[designs]", f"{TRIPS}[designs]", "two different round trips"),
        ("sessions_per_s = 32", DAY, "the load ends after 77 s"),
        ("sessions_per_s = 32", f"{DAY}\n{BOTH}{KNEE}", "curve has no effect"),
        ('kind = "crash"', 'kind = "crash"\nduration_s = 1', "duration_s: no effect"),
        ('kind = "crash"', 'kind = "crash"\ndetection_s = 20', "separate trial"),
        ("patience_ms = 10000", "patience_ms = 100", "no effect above patience_ms"),
        ("max_ms = 2500", "max_ms = 0", "above max_ms"),
        ("[designs]", "[trials]\ncount = 2\nwith_fault = 3\n[designs]", "3 with a"),
        ('"window shopper"', '"buyer"', "two .* have the same name"),
        ('name = "quick"', 'name = "mine/quick"', "name: .* no slash"),
    ],
)
def test_loading_a_scenario_file_rejects_settings_that_have_no_effect(
    tmp_path: Path, old: str, new: str, words: str
) -> None:
    assert old in QUICK
    path = tmp_path / "mine.toml"
    path.write_text(QUICK.replace(old, new, 1))
    with pytest.raises(BenchError, match=words):
        load_scenario(path)
    # A stored run's scenario stays readable.
    parse_scenario(path.read_text(), "a run's")


def written(tmp_path: Path, text: str) -> Scenario:
    (path := tmp_path / "evening.toml").write_text(text)
    return load_scenario(path)


def test_minimal_scenario_file_is_completed_with_defaults(tmp_path: Path) -> None:
    scenario = written(
        tmp_path, 'arrivals.sessions_per_s = 9\nfault = [{kind = "kill"}]'
    )
    assert (scenario.name, scenario.client) == ("evening", "httptools")
    assert scenario.faults[0].roles[0] == "primary"
    assert scenario.phases.after_fault_s > 0
    assert written(tmp_path, "").phases.after_fault_s == 0
    assert written(tmp_path, f"[arrivals]\n{DAY}").phases.load_duration_s == 600


def test_scenario_inherits_the_settings_of_the_shipped_scenario_it_extends(
    tmp_path,
) -> None:
    scenario = written(
        tmp_path, 'extends = "quick"\nphases.baseline_s = 7\nknee = false'
    )
    quick = load_scenario(find_scenario("quick"))
    assert scenario.phases == dataclasses.replace(quick.phases, baseline_s=7)
    assert (scenario.name, scenario.faults, scenario.knee) == (
        "evening",
        quick.faults,
        None,
    )
    assert "extends" not in scenario.source
    assert parse_scenario(scenario.source, "stored").source == scenario.source
    with pytest.raises(BenchError, match="did you mean 'quick'"):
        written(tmp_path, 'extends = "quik"')


def test_otherwise_complete_scenario_file_gets_the_same_defaults(
    tmp_path: Path,
) -> None:
    text = QUICK.replace('client = "httptools"', "").replace("jitter = 0.5", "")
    scenario = written(tmp_path, text)
    assert (scenario.client, scenario.retry.jitter) == ("httptools", 0.5)


def test_knee_keys_without_effect_are_dropped(tmp_path: Path) -> None:
    keys = "resolution", "probes_max", "factor", "repeats", "sessions_per_s_min"
    scenario = extend(tmp_path, "quick", "".join(f"knee.{k} = 2\n" for k in keys))
    assert scenario.source == extend(tmp_path, "quick", "").source


def test_all_errors_in_a_scenario_file_are_reported_together(tmp_path: Path) -> None:
    text = (
        'sede = 1\ncustomers = 0\nthink = 3\nprimary = ["speed"]\n'
        "phases = { warmup_s = -1, baseline = 3 }\n"
        'session = [{ name = "a", weight = 1, steps = ["steal"] }]\n'
    )
    with pytest.raises(BenchError, match="7 errors") as raised:
        written(tmp_path, text)
    words = ("sede", "customers", "think", "speed", "warmup_s", "'baseline'", "steal")
    assert mentions(str(raised.value), *words)


@pytest.mark.parametrize(
    "value", ["true", "false", "3", '"x"', "[]", "[1]", "{}", "[{}]"]
)
def test_scenario_value_of_the_wrong_type_does_not_crash_the_parser(
    tmp_path, value
) -> None:
    for name in (*TOP_LEVEL_SCENARIO_KEYS, "extends"):
        with suppress(BenchError):
            scenario = written(tmp_path, f"{name} = {value}")
            assert parse_scenario(scenario.source, "stored") == scenario


def test_scenario_can_declare_no_faults() -> None:
    calm = QUICK[: QUICK.index("[[fault]]")].replace(
        "[designs]", "[trials]\ncount = 1\nwith_fault = 0\n\n[designs]"
    )
    objective = QUICK[QUICK.index("[objective]") :]
    assert parse_scenario(calm + objective, "calm.toml").faults == ()


def test_unknown_scenario_error_lists_the_shipped_scenarios() -> None:
    with pytest.raises(BenchError, match=r"shipped are .*quick"):
        find_scenario("sprint")


# These tests cover the resulting trials, and the story's days as arrival rates.

LOADS = """
[trials]
equivalence_ratio = 1.1
[[load]]
name = "low"
sessions_per_s = 24
[[load]]
name = "half"
of_knee = 0.5
with_fault = true
[[load]]
name = "high"
of_knee = 0.8
"""
SWEEP = "[knee]\nstart_sessions_per_s = 160\n"
TEXT = QUICK + LOADS + SWEEP
STANDARD = parse_scenario(TEXT, "mine.toml")


def test_fault_restricted_to_one_target_is_not_applied_to_other_targets() -> None:
    both = [(f.kind, f.roles) for f in faults_for_target(STANDARD, "replicated")]
    assert both == [("crash", ("primary",)), ("kill", ("primary",))]
    assert faults_for_target(STANDARD, "single") == faults_for_target(
        STANDARD, "validators-4"
    )
    assert faults_for_target(STANDARD, "single")[0].targets == ()


def test_trial_is_extended_for_a_target_with_a_longer_fault() -> None:
    single = derive_scenario_for_trial(STANDARD, "single", 10.0, True)
    replicated = derive_scenario_for_trial(STANDARD, "replicated", 10.0, True)
    assert single.phases.after_fault_s == STANDARD.phases.after_fault_s
    assert replicated.phases.after_fault_s == 42


def test_trial_without_a_fault_ends_after_the_baseline_phase() -> None:
    trial = derive_scenario_for_trial(STANDARD, "single", 10.0, False)
    assert trial.faults == ()
    assert (
        trial.phases.load_duration_s == trial.phases.warmup_s + trial.phases.baseline_s
    )
    assert {point.sessions_per_s for point in trial.arrivals} == {10.0}


@pytest.mark.parametrize("rate", [5.0, 40.0, 1000.0])
def test_load_sweep_step_runs_long_enough_to_estimate_the_slo_percentile(
    rate: float,
) -> None:
    probe = derive_scenario_for_sweep_step(STANDARD, rate)
    orders = rate * STANDARD.orders_per_session * probe.phases.baseline_s
    assert orders >= 10 / (1 - STANDARD.objective.order_quantile)
    assert probe.phases.baseline_s >= 30


def test_load_is_a_fixed_rate_or_a_share_of_max_throughput() -> None:
    low, half, high = STANDARD.loads
    assert session_rate_for_load(low, 200.0) == 24
    assert session_rate_for_load(half, 200.0) == 100
    assert session_rate_for_load(high, 200.0) == 160


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("of_knee = 0.5", "of_knee = 1.5", "of_knee: a number from 0.01 to 1"),
        ('name = "half"', 'name = "low"', "two .*load.* have the same name"),
        ("start_sessions_per_s = 160", "steps = []", "needs at least one step"),
        ("with_fault = true", 'with_fault = "yes"', "with_fault: true or false"),
        ("hold_s = 42", "hold_s = 5", "or the fault's hold_s"),
        ("equivalence_ratio = 1.1", "equivalence_ratio = 9", "from 1 to 2"),
    ],
)
def test_invalid_load_or_curve_error_names_the_mistake(
    old: str, new: str, words: str
) -> None:
    assert old in TEXT
    with pytest.raises(BenchError, match=words):
        parse_scenario(TEXT.replace(old, new, 1), "mine.toml")


def test_relative_load_without_a_load_sweep_is_rejected() -> None:
    with pytest.raises(BenchError, match="how to search it"):
        parse_scenario(QUICK + LOADS, "mine.toml")


@pytest.mark.parametrize("curve", sorted(ARRIVAL_CURVES_BY_NAME))
def test_daily_arrival_curve_integrates_to_the_configured_request_count(
    curve: str,
) -> None:
    points = daily_arrival_curve(curve, 100_000, 900.0, 2.6)
    sessions = sum(
        (b.at_s - a.at_s) * (a.sessions_per_s + b.sessions_per_s) / 2
        for a, b in pairwise(points)
    )
    assert sessions * 2.6 == pytest.approx(100_000)
    assert (points[0].at_s, points[-1].at_s) == (0.0, 900.0)
    assert points[0].sessions_per_s == points[-1].sessions_per_s


def extend(folder: Path, name: str, settings: str):
    (path := folder / "own.toml").write_text(f'extends = "{name}"\n{settings}')
    return load_scenario(path)


def test_inherited_settings_do_not_defeat_those_of_the_file(tmp_path: Path) -> None:
    sweep = extend(tmp_path, "scaling", 'load = [{name = "a", of_knee = 0.5}]').knee
    assert sweep.steps
    assert sweep.server_cores == 0.1
    settings = 'knee = false\ntargets = ["single"]'
    scenario = extend(tmp_path, "standard", settings)
    assert not any(fault.skip_targets for fault in scenario.faults)
    assert not scenario.mixes


def test_own_mix_replaces_an_inherited_one_of_its_name(tmp_path):
    scenario = extend(tmp_path, "standard", 'knee.mix = "orders only"')
    assert [*scenario.mix_names] == ["orders only"]
