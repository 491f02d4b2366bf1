"""Tests of `bench gate --against` and `bench diff` on generated and stored runs."""

import json
import shutil
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random

import pytest

from chandlery.bench.analysis.comparing.baseline import compare_runs
from chandlery.bench.analysis.comparing.setting_changes import (
    manifest_differences,
    service_differences,
)
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.throughput.peak import PeakRound
from chandlery.bench.commands.runs import read_run_result
from chandlery.bench.errors import BenchError
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.regression import skipped_comparisons
from chandlery.bench.running.planning import plan_fault_trials, plan_trials
from chandlery.bench.targets.service_record import record_service
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import PRIMARY_METRICS, ArrivalRatePoint
from chandlery.common.commands import ExitCode
from tests.bench.made_run import make_run, make_series
from tests.bench.released_runs import released_run
from tests.bench.report.test_workloads import main
from tests.bench.reporting import evaluate_gate_conditions

PUBLISHED = Path(__file__).parents[3] / "docs/results"
QUICK = load_scenario(find_scenario("quick"))
TARGET = "redundant"

# Standard deviations of logarithms, as measured on a shared machine with two cores.
# The ratio of two targets varied by 21 to 31 % per round, and this is the upper end.
ROUND_NOISE = 0.22
TRIAL_NOISE = 0.13
RUN_DRIFT = 0.1
DOWNTIME_RANGE_S = (1.0, 2.0)
"""Downtime depends on the phase of a health check that runs once per second."""


@dataclass
class RunGenerator:
    """Generates the trials and rounds that a scenario plans for one target."""

    template: RunResult
    random: Random

    def noise(self, deviation):
        return self.random.lognormvariate(0, deviation)

    def run(self, scenario, throughput=1.0, latency=1.0, downtime=1.0, cpu=1.0):
        drift = self.noise(RUN_DRIFT)
        plan = plan_trials(scenario, [TARGET], 0)
        plan += plan_fault_trials(scenario, [parse_target(TARGET)], 0)
        trials = [
            self.trial(scenario, planned, latency * drift, downtime, cpu * drift)
            for planned in plan
        ]
        rounds = []
        for mix in scenario.mix_names if scenario.knee else ():
            for number in range(1, scenario.knee.rounds + 1):
                rate = 100 * throughput * self.noise(ROUND_NOISE) / drift
                rounds.append(PeakRound(number, mix, number, 16, rate, rate, rate))
        target = replace(
            self.template.targets[0], name=TARGET, trials=trials, peak_rounds=rounds
        )
        manifest = self.template.manifest | {"run": str(self.random.random())}
        return RunResult(self.template.folder, manifest, scenario, [target])

    def trial(self, scenario, planned, latency, downtime, cpu):
        [trial] = self.template.targets[0].trials
        operations = {}
        for name in planned.scenario(scenario).operations:
            if operation := trial.operations.get(name):
                median_ms = 10 * latency * self.noise(TRIAL_NOISE)
                quantiles_ms = operation.latency.quantiles_ms | {0.5: median_ms}
                summary = replace(operation.latency, quantiles_ms=quantiles_ms)
                operations[name] = replace(operation, latency=summary)
        [server] = trial.resource_usage.components
        server = replace(server, cpu_s=cpu * self.noise(TRIAL_NOISE))
        [fault] = trial.faults
        start_s = fault.impact.fault_injected_at_s
        end_s = start_s + downtime * self.random.uniform(*DOWNTIME_RANGE_S)
        impact = replace(fault.impact, downtime_periods_s=((start_s, end_s),))
        return replace(
            trial,
            load_name=planned.load_level.name,
            repetition=planned.repetition,
            operations=operations,
            resource_usage=replace(trial.resource_usage, components=(server,)),
            faults=[replace(fault, impact=impact)] if planned.has_fault else [],
        )


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    return analyse_run(make_run(tmp_path_factory.mktemp("template")))


@pytest.fixture
def generate(template):
    return RunGenerator(template, Random(1)).run


def code(after, before):
    return gate_exit_code(evaluate_gate_conditions(after, before))


def with_trials(run, **fields):
    [target] = run.targets
    trials = [replace(trial, **fields) for trial in target.trials]
    return replace(run, targets=[replace(target, trials=trials)])


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["quick", pytest.param("standard", marks=pytest.mark.long)]
)
@pytest.mark.parametrize(
    "change", [{}, {"throughput": 1 / 3}, {"latency": 3}, {"downtime": 10}], ids=str
)
def test_gate_is_right_95_times_in_100(generate, name, change):
    scenario = load_scenario(find_scenario(name))
    codes = [code(generate(scenario, **change), generate(scenario)) for _ in range(100)]
    assert codes.count(ExitCode.CHECK_FAILED if change else ExitCode.OK) >= 95


def test_open_gate_says_which_regression_it_could_have_missed(generate):
    conditions = evaluate_gate_conditions(generate(QUICK), generate(QUICK))
    assert gate_exit_code(conditions) is ExitCode.OK
    bounded = [c.name for c in conditions if "missed a regression to" in c.detail]
    for figure in ("peak", "order_latency", "browse_latency", "downtime", "cpu"):
        assert any(figure in name for name in bounded)


def with_errors(run, share, trial_count=1):
    """Give the first trials operations that succeeded only after a retry."""
    [target] = run.targets
    trials = list(target.trials)
    for index, trial in enumerate(trials[:trial_count]):
        operations = {
            name: replace(operation, error_count=round(share * operation.count))
            for name, operation in trial.operations.items()
        }
        trials[index] = replace(trial, operations=operations)
    return replace(run, targets=[replace(target, trials=trials)])


@pytest.mark.parametrize("name", ["quick", "standard"])
def test_errors_that_retries_hide_shut_the_gate_even_in_one_trial(generate, name):
    run = generate(load_scenario(find_scenario(name)))
    conditions = evaluate_gate_conditions(with_errors(run, 0.25), run)
    [failed] = [condition for condition in conditions if not condition.holds]
    assert failed.holds is False
    assert "error rate" in failed.name
    assert code(with_errors(run, 0.005), run) is ExitCode.OK
    assert code(with_errors(run, 0.26), with_errors(run, 0.25)) is ExitCode.OK


def test_round_without_any_success_counts_against_the_peak(generate):
    before, after = generate(QUICK), generate(QUICK, throughput=0.3)
    rounds = after.targets[0].peak_rounds
    rounds[0] = replace(rounds[0], orders_per_s=0.0, sessions_per_s=0.0)
    assert after.targets[0].peak().spread()[0] == 0
    assert code(after, before) is ExitCode.CHECK_FAILED


def test_cpu_time_is_checked_if_it_is_declared(generate):
    assert code(generate(QUICK, cpu=5), generate(QUICK)) is ExitCode.CHECK_FAILED
    undeclared = replace(QUICK, primary=("orders_lost",))
    assert code(generate(undeclared, cpu=5), generate(undeclared)) is ExitCode.OK


@pytest.mark.parametrize("metric", sorted({*PRIMARY_METRICS} - {"orders_lost"}))
def test_declared_metric_that_was_not_measured_shuts_the_gate(generate, metric):
    run = generate(replace(QUICK, primary=(metric,)))
    assert code(run, run) is ExitCode.OK
    run = with_trials(
        run, faults=[], operations={}, resource_usage=None, goodput_orders_per_s=None
    )
    [condition] = [c for c in evaluate_gate_conditions(run, run) if not c.holds]
    assert metric in condition.name


def test_default_scenario_gates_a_service_by_url_and_lists_what_it_cannot(generate):
    run = with_trials(generate(QUICK), faults=[], resource_usage=None)
    run.manifest.update(targets=[TARGET], target_texts=["service=http://127.0.0.1:1"])
    assert code(run, run) is ExitCode.OK
    assert len(skipped_comparisons(compare_runs(run, run))) == 2
    own = replace(run, scenario=replace(QUICK, name="own"))
    assert code(own, own) is ExitCode.INVALID_MEASUREMENT


def test_downtime_is_required_only_of_targets_that_get_a_fault(generate):
    run = generate(QUICK)
    run.targets.append(replace(with_trials(run, faults=[]).targets[0], name="spared"))
    assert code(run, run) is ExitCode.OK
    [line] = skipped_comparisons(compare_runs(run, run))
    assert line.startswith("spared, availability_rto_s")


@pytest.mark.parametrize(
    ("throughput", "expected"), [(1, ExitCode.OK), (0.1, ExitCode.INVALID_MEASUREMENT)]
)
def test_peak_that_fell_to_a_lower_bound_is_undecided(generate, throughput, expected):
    run = generate(QUICK, throughput=throughput)
    rounds = run.targets[0].peak_rounds
    rounds[:] = [replace(one, lower_bound_reason="machine") for one in rounds]
    assert code(run, generate(QUICK)) is expected


def test_downtime_that_the_same_scenario_no_longer_yields_is_undecided(generate):
    before = generate(replace(QUICK, primary=("orders_lost",)))
    after = with_trials(before, faults=[])
    assert code(after, before) is ExitCode.INVALID_MEASUREMENT
    assert code(before, after) is ExitCode.OK


@pytest.mark.parametrize(
    ("observed_s", "expected"),
    [(30, ExitCode.CHECK_FAILED), (0.5, ExitCode.INVALID_MEASUREMENT)],
)
def test_target_that_no_longer_recovers_never_passes(generate, observed_s, expected):
    before = generate(QUICK)
    [fault] = before.targets[0].trials[0].faults
    start_s = fault.impact.fault_injected_at_s
    end_s = start_s + observed_s
    impact = replace(fault.impact, downtime_periods_s=((start_s, end_s),))
    impact = replace(impact, observed_until_s=end_s)
    unrepaired = replace(fault, impact=impact, running_again_at_s=None)
    after = with_trials(before, faults=[unrepaired], load_duration_s=end_s)
    assert code(after, before) is expected
    assert code(after, after) is ExitCode.OK


def test_changed_rate_is_named_and_leaves_the_peak_comparable(generate):
    before = generate(replace(QUICK, arrivals=(ArrivalRatePoint(0, 3.0),)))
    slower = generate(QUICK, latency=10)
    assert code(slower, before) is ExitCode.OK
    first = skipped_comparisons(compare_runs(before, slower))[0]
    assert "latency: arrivals.sessions_per_s changed from 3 to" in first
    assert code(generate(QUICK, throughput=0.1), before) is ExitCode.CHECK_FAILED


def test_gate_that_compared_nothing_does_not_pass(generate):
    run = generate(QUICK)
    other_load = generate(replace(QUICK, customers=7))
    other_target = replace(generate(QUICK), targets=[replace(run.targets[0], name="x")])
    for baseline in (other_load, other_target):
        assert code(run, baseline) is ExitCode.INVALID_MEASUREMENT


def test_published_run_passes_against_itself():
    run = read_run_result(PUBLISHED / "disasters")
    assert code(run, run) is ExitCode.OK


def test_published_run_of_six_trials_can_lack_only_more_trials_against_itself():
    """With six trials, a wide confidence interval leaves a primary metric undecided."""
    run = read_run_result(PUBLISHED / "choose")
    conditions = evaluate_gate_conditions(run, run)
    assert any(one.holds for one in conditions)
    assert all(one.needs_more_trials for one in conditions if not one.holds)
    assert code(run, run) is not ExitCode.CHECK_FAILED


def test_results_of_an_earlier_release_serve_as_a_baseline(tmp_path):
    shutil.unpack_archive(Path(__file__).with_name("released_results.zip"), tmp_path)
    runs = released_run("standard"), read_run_result(tmp_path)
    conditions = {c.name: c.holds for c in evaluate_gate_conditions(*runs)}
    assert "single no worse: order_latency_ms_p50, mixed load" in conditions
    assert None not in conditions.values()
    assert any(
        "peak" in line for line in skipped_comparisons(compare_runs(*reversed(runs)))
    )


@pytest.mark.parametrize("names", [("single@old", "single@new"), ("old", "new")])
def test_one_variant_is_gated_and_diffed_against_another(tmp_path, capsys, names):
    run = make_series(tmp_path, {names[0]: [10.0], names[1]: [30.0]}).path
    old, new = f"{run}@old", f"{run}@new"
    main(["diff", old, new, "--json"])
    latency, *_ = json.loads(capsys.readouterr().out)["headline"]
    assert (latency["outcome"], round(latency["ratio"])) == ("worse", 3)
    assert main(["gate", new, "--against", old]) == ExitCode.CHECK_FAILED
    assert main(["gate", old, "--against", new]) == ExitCode.OK
    with pytest.raises(BenchError, match="old, new"):
        main(["gate", f"{run}@newer"])


def test_diff_names_a_changed_service_without_its_secret(generate, tmp_path):
    def run_of(source, *arguments):
        (tmp_path / "app.py").write_text(source)
        service = UserApplication(tmp_path, ("python", "app.py", *arguments))
        run = generate(QUICK)
        run.manifest["services"] = {TARGET: asdict(record_service(service))}
        return run

    before = run_of("", "--pool=20", "hunter2")
    for after, expected in (
        (run_of("", "--pool=5", "hunter2"), "--pool=20 *** and python app.py --pool=5"),
        (run_of("", "--pool=20", "hunter3"), "a hidden part"),
        (run_of("pass", "--pool=20", "hunter2"), "file app.py"),
    ):
        [line] = service_differences(before, after)
        assert expected in line
        assert "hunter" not in str(after.manifest)


def test_diff_names_a_changed_setting_by_its_key():
    text = '[[load]]\nname = "low"\nsessions_per_s = {}'
    manifests = ({"scenario_source": text.format(rate)} for rate in (8, 16))
    assert manifest_differences(*manifests) == [
        "scenario load[low].sessions_per_s: 8 and 16"
    ]
