"""Tests of how the load is fitted to a slow application, and of what reports say."""

import asyncio
from argparse import ArgumentParser, Namespace
from dataclasses import replace

import pytest

from chandlery.bench.analysis.comparing.baseline import compare_runs
from chandlery.bench.analysis.costs.demand import (
    COST_FILE,
    CostResult,
    load_prices,
    save_costs,
)
from chandlery.bench.analysis.failures.spof import (
    SPOF_FILE,
    SpofMatrix,
    save_spof_matrices,
)
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.cli import configure_cost
from chandlery.bench.commands import compare, steady_workload
from chandlery.bench.commands.workload_options import (
    WorkloadOptions,
    load_chosen_workload,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.costs import cost_section
from chandlery.bench.report.fitting import describe_load_fit, small_allowance_advice
from chandlery.bench.report.page import summary_lines
from chandlery.bench.report.regression import regression_conditions
from chandlery.bench.report.spof_matrix import spof_blocks
from chandlery.bench.results.allowance import CPU_LIMITED_BY_QUOTA, CpuAllowance
from chandlery.bench.results.folder import (
    CORES_USED_AT_IDLE_KEY,
    MANIFEST_FILE,
    RunFolder,
    to_json_data,
    write_json,
)
from chandlery.bench.results.records import Observation
from chandlery.bench.results.samples import LineWriter
from chandlery.bench.running import database_watch, fitting, preparing
from chandlery.bench.running.fitting import find_capacity
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.fitting import (
    LOAD_FIT_KEY,
    LoadFit,
    apply_load_fit,
    highest_rate,
    plan_load_fit,
    rate_within_capacity,
)
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.schedule import expected_session_count
from chandlery.common.commands import ExitCode
from chandlery.common.install_info import rust_extension_install_hint
from tests.bench.harness.files import saved
from tests.bench.made_run import attempted
from tests.bench.report.test_workloads import TOKENS, stored_run
from tests.bench.reporting import evaluate_gate_conditions
from tests.commands import called

QUICK = load_scenario(find_scenario("quick"), workload=TOKENS)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return analyse_run(stored_run(tmp_path_factory.mktemp("run"), TOKENS))


@pytest.mark.parametrize(
    ("service_s", "workers", "rate"),
    [(0.002, 1, 28), (0.09, 1, 3.5), (0.09, 2, 7), (0.5, 100, 28), (2.0, 1, 0.21875)],
)
async def test_rate_follows_the_capacity_and_not_the_latency(service_s, workers, rate):
    async def read(clients):
        throughput = min(clients, workers) / service_s
        return Observation(clients, throughput, clients / throughput, False)

    assert rate_within_capacity(28, await find_capacity(read, 56)) == rate


@pytest.mark.parametrize(
    ("target", "packages", "options", "is_fitted"),
    [
        ("validators-4", {}, {}, True),
        ("validators-4", {"chandlery-native": "1"}, {}, False),
        ("validators-4-pyevm", {}, {}, False),
        ("validators-4", {}, {"beside": 12345}, False),
        ("redundant", {}, {}, False),
    ],
)
def test_shops_load_is_fitted_only_to_a_chain_that_falls_back_to_pyevm(
    monkeypatch, target, packages, options, is_fitted
):
    monkeypatch.setattr(fitting, "package_versions", lambda: packages)
    arguments = Namespace(scenario="quick", **options)
    fit = compare._requested_load_fit(arguments, QUICK, None, [parse_target(target)])
    assert (fit is not None) == is_fitted


def test_shops_capacity_is_measured_with_a_plan_that_is_quick_to_fund():
    """A day's plan has millions of sessions, and funding walks through all of them."""
    needed = 2 * highest_rate(QUICK)
    loop = fitting.derive_capacity_scenario(QUICK, needed, is_shop=True)
    readings_s = len(fitting.CLIENT_COUNTS) * fitting.READING_S
    assert 10 * readings_s * needed < expected_session_count(loop) < 20_000


@pytest.mark.parametrize("packages", [{}, {"chandlery-native": "1"}])
def test_comparison_on_pyevm_says_how_to_get_the_native_executor(monkeypatch, packages):
    def stop(request):
        raise BenchError("the run would begin")

    monkeypatch.setattr(fitting, "package_versions", lambda: packages)
    monkeypatch.setattr(compare, "create_run_folder", stop)
    result = called("compare", "--scenario", "smoke", "--target", "validators-1")
    assert "the run would begin" in result.stderr
    is_hinted = rust_extension_install_hint() in result.stdout + result.stderr
    assert is_hinted == (not packages)


def test_lowered_rate_is_blamed_on_pyevm_if_it_was_measured_on_a_chain():
    fit = LoadFit((), 7, True, 20.0, "validators-4")
    assert "too high for py-evm" in describe_load_fit(fit, TOKENS)


def test_rate_that_fits_changes_nothing():
    fit = plan_load_fit(QUICK, LoadFit(), highest_rate(QUICK))
    assert apply_load_fit(QUICK, fit) == QUICK


def test_lowered_rate_leaves_time_for_a_median_and_for_a_recovery():
    fitted = apply_load_fit(QUICK, plan_load_fit(QUICK, LoadFit(), 2))
    assert highest_rate(fitted) * fitted.orders_per_session == 1
    assert fitted.phases.baseline_s == 40
    assert fitted.phases.after_fault_s == QUICK.phases.after_fault_s + 10
    assert fitted.knee.steps == ()


def test_durations_that_the_user_set_are_kept():
    fitted = apply_load_fit(QUICK, plan_load_fit(QUICK, LoadFit(("phases", "knee")), 2))
    assert replace(fitted, arrivals=QUICK.arrivals) == QUICK


def test_only_the_loads_above_the_limit_are_lowered():
    standard = load_scenario(find_scenario("standard"), workload=TOKENS)
    fitted = apply_load_fit(standard, plan_load_fit(standard, LoadFit(), 50))
    assert highest_rate(fitted) == 50
    assert (fitted.loads[0], fitted.knee) == (standard.loads[0], standard.knee)


def test_lighter_load_is_reported_and_cannot_open_the_gate(run, tmp_path):
    later = analyse_run(stored_run(tmp_path, TOKENS))
    fit = to_json_data(LoadFit((), 3.5, True, 11.0, "single"))
    write_json(later.folder / MANIFEST_FILE, later.manifest | {LOAD_FIT_KEY: fit})
    later = analyse_run(RunFolder.open(later.folder))
    assert "lowered to 3.5 sessions/s" in " ".join(summary_lines(findings_of(later)))
    assert "lowered to 3.5" in evaluate_gate_conditions(later, None)[-1].detail
    conditions = [
        c
        for c in regression_conditions(compare_runs(run, later))
        if c.name == "equal load"
    ]
    assert gate_exit_code(conditions) is ExitCode.INVALID_MEASUREMENT
    assert f"--max-rate {highest_rate(run.scenario)}" in conditions[0].detail
    assert all(
        c.name != "equal load"
        for c in regression_conditions(compare_runs(later, later))
    )


@pytest.mark.parametrize(("cores", "is_too_small"), [(0.2, True), (0.4, False)])
def test_small_allowance_names_one_that_is_sufficient(run, cores, is_too_small):
    target = run.targets[0]
    [trial] = target.trials
    usage = trial.resource_usage
    requests = usage.order_count / run.scenario.orders_per_session
    server = replace(usage.components[0], cpu_s=0.09 * requests)
    trial = replace(
        trial,
        resource_usage=replace(usage, components=(server,)),
        raw_metadata=trial.raw_metadata | {"provisioning": {CORES_USED_AT_IDLE_KEY: 0}},
    )
    allowance = CpuAllowance(method=CPU_LIMITED_BY_QUOTA, cores=cores)
    limited = replace(
        run,
        manifest=run.manifest | {"allowance": to_json_data(allowance)},
        targets=[replace(target, trials=[trial])],
        scenario=QUICK,
    )
    assert (
        "--server-cores 0.4" in small_allowance_advice(findings_of(limited).cost)
    ) == is_too_small


def test_scaling_does_not_name_a_workload_after_the_shops_mix():
    scaling = load_scenario(find_scenario("scaling"), workload=TOKENS)
    assert scaling.mix_names == ["default"]


@pytest.mark.parametrize("options", [[], ["--rate", "20"]])
def test_cost_may_lower_only_its_default_rate(options):
    parser = ArgumentParser()
    configure_cost(parser)
    arguments = parser.parse_args(["single", *options])
    assert (arguments.rate, arguments.may_lower_rate) == (20, not options)


@pytest.mark.parametrize(("has_equal_weights", "rate"), [(False, 7), (True, 1.75)])
def test_rate_of_a_run_is_measured_again_for_other_weights(
    tmp_path, monkeypatch, has_equal_weights, rate
):
    async def measure(plan, terminal):
        return 4.0

    monkeypatch.setattr(steady_workload, "_start_and_measure", measure)
    workload = load_chosen_workload(WorkloadOptions(saved(tmp_path)))
    profile = workload.loaded_file.workload_profile
    scenario = load_scenario(find_scenario("quick"), workload=profile)
    fit = LoadFit((), 7, True, 20.0, "single")
    targets = steady_workload.SteadyTargets(
        [parse_target("single")], workload, scenario, fit, has_equal_weights
    )
    assert targets.fit_rate(12, tmp_path, Terminal()) == rate


def test_wrong_answer_while_the_rate_is_chosen_fails_only_that_command(
    tmp_path, monkeypatch
):
    errors = iter(["workload.py:7: in note: AssertionError", "http_503"])

    async def measure(plan, terminal):
        (plan.folder / "capacity").mkdir(parents=True, exist_ok=True)
        history = LineWriter(plan.folder / "capacity/history.jsonl")
        history.write_operation(attempted("note", 0, 1, "failed", next(errors)))
        history.close()
        return 100.0

    monkeypatch.setattr(steady_workload, "_start_and_measure", measure)
    workload = load_chosen_workload(WorkloadOptions(saved(tmp_path)))
    targets = steady_workload.SteadyTargets(
        [parse_target("single")], workload, None, None, False
    )
    with pytest.raises(BenchError, match=r"wrong answers.*workload\.py:7") as raised:
        targets.fit_rate(12, tmp_path, Terminal())
    assert raised.value.exit_code is ExitCode.CHECK_FAILED
    assert targets.fit_rate(12, tmp_path, Terminal()) == 12


@pytest.mark.parametrize("workload", [None, TOKENS])
def test_shops_tables_in_a_users_run_are_labelled(run, tmp_path, workload):
    matrix = SpofMatrix("single", "", (), (), workload=workload)
    save_spof_matrices(tmp_path / SPOF_FILE, [matrix])
    costs = [CostResult("single", workload=workload)]
    save_costs(tmp_path / COST_FILE, costs, load_prices(None).toml_text)
    findings = findings_of(replace(run, folder=tmp_path, targets=[]))
    spof = spof_blocks(findings.failures.spof_matrices, run.workload)
    for part in (cost_section(findings.cost), spof):
        assert ("shop, not of this" in repr(part)) == (workload is None)


async def test_database_is_back_although_a_web_server_is_still_lost(monkeypatch):
    working = set()

    async def is_ready(dsn):
        return dsn in working

    monkeypatch.setattr(database_watch, "_is_ready", is_ready)
    events = asyncio.Queue()
    watch = database_watch.watch_database(
        {"web1": "a", "web2": "b"}, lambda: {"web1"}, events.put_nowait
    )
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        task = group.create_task(watch)
        assert await events.get() == "database_down"
        working.add("b")
        assert await events.get() == "database_back"
        task.cancel()


async def test_long_preparation_keeps_reporting_progress(monkeypatch):
    monkeypatch.setattr(preparing, "UPDATE_INTERVAL_S", 0)
    lines = asyncio.Queue()

    async def prepare(progress):
        for _ in range(2):
            assert "preparing" in await asyncio.wait_for(lines.get(), 60)

    await preparing.prepare_with_progress(prepare, lines.put_nowait)
