"""Tests of targets that a scenario measures only at its first load."""

from argparse import Namespace
from dataclasses import replace

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.slo import (
    Disqualification,
    disqualification_of,
)
from chandlery.bench.commands.compare import _scenario_and_targets
from chandlery.bench.errors import BenchError
from chandlery.bench.report.first_screen import first_table
from chandlery.bench.report.page import html_report, markdown_report
from chandlery.bench.running.planning import plan_run
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.released_runs import released_run

STANDARD = load_scenario(find_scenario("standard"))
PROVEN = "validators-4-proven"


def planned(targets):
    trials = plan_run(STANDARD, parse_targets(targets), 0)
    return sorted((t.target, *t.key, t.has_fault, t.seed) for t in trials)


def test_standard_measures_verifying_clients_at_its_first_load_and_nothing_else():
    trials = planned(STANDARD.targets)
    own = [trial[1:4] for trial in trials if trial[0] == PROVEN]
    assert own == [("mixed", number, False) for number in range(1, 7)]
    assert STANDARD.with_mixes_for(PROVEN, STANDARD.targets).knee is None
    others = [trial for trial in trials if trial[0] != PROVEN]
    assert others == planned(STANDARD.main_targets)


def test_chosen_target_gets_every_measurement():
    targets = ["validators-4", PROVEN]
    loads = {trial[1] for trial in planned(targets) if trial[0] == PROVEN}
    assert {"busy", "process crash"} <= loads
    assert STANDARD.with_mixes_for(PROVEN, targets).knee is not None


def test_file_that_extends_standard_keeps_its_targets(tmp_path):
    path = tmp_path / "own.toml"
    path.write_text('extends = "standard"')
    targets = "single", "redundant", "replicated-web-6", "validators-4"
    assert load_scenario(path).targets == targets
    path.write_text('extends = "standard"\nfirst_load_only = ["cdn"]')
    with pytest.raises(BenchError, match="first_load_only"):
        load_scenario(path)


def test_one_target_must_get_every_load(tmp_path):
    path = tmp_path / "own.toml"
    path.write_text('extends = "brief"\ntargets = ["cdn"]\nfirst_load_only = ["cdn"]')
    with pytest.raises(BenchError, match="must get every load"):
        load_scenario(path)


@pytest.mark.parametrize("option", [None, "cluster", "workers"])
def test_target_is_left_out_on_several_machines(option):
    arguments = Namespace(scenario="standard", target=None, **{option or "out": "x"})
    _, targets = _scenario_and_targets(arguments, None)
    assert (PROVEN in targets) == (option is None)


def with_limited_chain(name):
    """Return a run as if its chain had only been measured at the first load."""
    run = released_run(name)
    *others, chain = run.targets
    trials = chain.valid_trials_at(run.load_level_names[0])
    trials = [replace(trial, faults=[]) for trial in trials]
    chain = replace(chain, trials=trials, probes=[], peak_rounds=[], sweep_audits=[])
    scenario = replace(run.scenario, first_load_only=(chain.name,))
    return replace(run, scenario=scenario, targets=[*others, chain]), chain


@pytest.mark.slow
def test_run_is_complete_without_the_skipped_measurements():
    run, chain = with_limited_chain("standard")
    assert run.is_fully_measured(chain)
    assert disqualification_of(run, chain) is None
    assert run.is_complete
    for text in (html_report(findings_of(run)), markdown_report(findings_of(run))):
        assert chain.name in text
        assert "sweep was not run" not in text
    unlimited = replace(run, scenario=replace(run.scenario, first_load_only=()))
    assert not unlimited.is_fully_measured(chain)
    assert disqualification_of(unlimited, chain) is Disqualification.INVALID_MEASUREMENT


@pytest.mark.slow
def test_faults_under_load_are_reported_beside_a_target_that_skips_them():
    run, chain = with_limited_chain("recovery")
    findings = findings_of(run)
    assert findings.faults
    table = first_table(findings)
    assert table.header[-1] == findings.run.title(chain.name)
    for row in table.rows[-len(findings.faults) :]:
        assert row[1] != row[-1] == "n/a"
