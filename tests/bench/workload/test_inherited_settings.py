"""Tests that what a scenario file states itself is honoured or refused."""

import pytest

from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    without_unrequested_sweep,
)
from chandlery.bench.workload.settings import SHIPPED_SCENARIOS_DIR
from tests.commands import called


def saved(tmp_path, parent, settings):
    (path := tmp_path / "own.toml").write_text(f'extends = "{parent}"\n{settings}\n')
    return path


@pytest.mark.slow
def test_allowance_that_does_not_fit_the_inherited_targets_is_refused(tmp_path):
    path = saved(tmp_path, "scaling", "knee.server_cores = 1000")
    result = called("bench", "run", str(path), "--out", str(tmp_path / "runs"))
    assert result.returncode == 2
    assert "own.toml.knee.server_cores: at most" in result.stderr
    assert not (tmp_path / "runs").exists()


def test_own_quantile_replaces_the_inherited_one_of_the_sweep(tmp_path):
    assert load_scenario(saved(tmp_path, "quick", "")).knee.order_quantile
    own = load_scenario(saved(tmp_path, "quick", "objective.order_quantile = 0.5"))
    assert own.knee.order_quantile is None


def test_no_inherited_load_gets_more_trials_than_the_file_asks_for(tmp_path):
    own = load_scenario(saved(tmp_path, "standard", "trials.count = 1"))
    assert {load.trials or own.trials.count for load in own.loads} == {1}


@pytest.mark.parametrize(
    "parent", sorted(path.stem for path in SHIPPED_SCENARIOS_DIR.glob("*.toml"))
)
@pytest.mark.parametrize(
    "settings",
    [
        "arrivals.sessions_per_s = 7\nfault = []",
        "arrivals.points = [{at_s=0, sessions_per_s=7}, {at_s=1, sessions_per_s=9}]",
        'arrivals.sessions_per_s = 7\nfault = [{kind = "kill"}]',
    ],
)
def test_own_rate_and_fault_apply_whatever_the_file_extends(tmp_path, parent, settings):
    own = load_scenario(saved(tmp_path, parent, settings))
    assert not own.loads
    assert own.arrivals[0].sessions_per_s == 7


@pytest.mark.parametrize(
    "settings",
    ["arrivals.sessions_per_s = 7", 'fault = [{kind = "kill", trial = "mine"}]'],
)
def test_inherited_loads_stay_if_fault_trials_use_the_own_settings(tmp_path, settings):
    inherited = load_scenario(find_scenario("standard")).loads
    assert load_scenario(saved(tmp_path, "standard", settings)).loads == inherited


@pytest.mark.parametrize(
    ("parent", "settings", "has_sweep"),
    [
        ("quick", None, False),
        ("standard", None, False),
        ("standard", "customers = 20", False),
        ("quick", "knee.rounds = 2", True),
        ("overload", None, True),
        ("recovery", "knee = {}", True),
    ],
)
def test_running_target_is_swept_only_on_request(tmp_path, parent, settings, has_sweep):
    path = saved(tmp_path, parent, settings) if settings else find_scenario(parent)
    scenario = without_unrequested_sweep(load_scenario(path), path)
    assert (scenario.knee is not None) == has_sweep
