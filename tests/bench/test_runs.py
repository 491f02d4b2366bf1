"""Tests of the `diff`, `gate` and `reproduce` commands and their exit codes."""

import dataclasses
import json
import re
from pathlib import Path

import pytest

from chandlery.bench.analysis.comparing.setting_changes import manifest_differences
from chandlery.bench.analysis.costs.demand import (
    COST_FILE,
    CostResult,
    load_prices,
    save_costs,
)
from chandlery.bench.analysis.failures.spof import SpofMatrix
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from chandlery.common.commands import ExitCode
from tests.bench.analysis.test_cost import demand
from tests.bench.made_run import make_series
from tests.bench.report.test_workloads import main
from tests.bench.reporting import evaluate_gate_conditions
from tests.bench.test_cli import bench
from tests.common.wording import mentions

STEADY = [10.0, 10.2, 9.9, 10.1, 10.3, 9.8]


def series(root: Path, **waits_ms: list[float]) -> RunResult:
    named = {name.replace("_", "-"): waits for name, waits in waits_ms.items()}
    return analyse_run(make_series(root, named))


def test_run_diff_lists_changed_seed_package_version_and_core_count(
    tmp_path: Path,
) -> None:
    a = series(tmp_path, single=STEADY).manifest
    b = json.loads(json.dumps(a))
    b["packages"]["chandlery"] = "9.9"
    b["machine"]["cores"] = 64
    b["machine"]["fsync_ms"] = {"median": 9.0, "worst": 9.0}
    b["seed"] = 2
    assert manifest_differences(a, b) == [
        "seed: 1 and 2",
        "package chandlery: 0.1.0 and 9.9",
        "machine cores: 2 and 64",
    ]


def code(result: RunResult, earlier: RunResult | None = None) -> ExitCode:
    return gate_exit_code(evaluate_gate_conditions(result, earlier))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waits_ms", "outcome", "exit_code"),
    [
        (STEADY, "not distinguished", 0),
        ([1.3 * wait for wait in STEADY], "worse", 1),
        ([5.0, 30.0, 8.0, 25.0, 9.0, 40.0], "undecided", 5),
    ],
)
def test_diff_and_gate_show_the_same_verdict(
    tmp_path, capsys, waits_ms, outcome, exit_code
) -> None:
    a = str(make_series(tmp_path / "a", {"single": STEADY}).path)
    b = str(make_series(tmp_path / "b", {"single": waits_ms}).path)
    main(["diff", a, b])
    assert re.search(f"median order latency .* {outcome}\n", capsys.readouterr().out)
    assert main(["gate", b, "--against", a, "--json"]) == exit_code
    assert json.loads(capsys.readouterr().out)["headline"][0]["outcome"] == outcome


def undecided(result: RunResult, earlier: RunResult) -> dict[str, str]:
    found = evaluate_gate_conditions(result, earlier)
    return {c.name: c.detail for c in found if c.holds is None}


@pytest.mark.slow
def test_inconclusive_gate_condition_estimates_the_trials_needed(
    tmp_path: Path,
) -> None:
    one = series(tmp_path / "one", single=[10.0])
    steady = series(tmp_path / "steady", single=STEADY)
    told = undecided(steady, one)
    name = "single no worse: order_latency_ms_p50, low load"
    assert mentions(told[name], "1 trial", "6")
    assert code(steady, one) is ExitCode.INVALID_MEASUREMENT
    wild = series(tmp_path / "wild", single=[5.0, 30.0, 8.0, 25.0, 9.0, 40.0])
    needed = re.search(r"about (\d+)", undecided(wild, steady)[name])
    assert needed is not None
    assert int(needed[1]) > 6
    assert undecided(steady, steady) == {}


def test_regression_gate_is_inconclusive_if_the_baseline_has_no_valid_trials(
    tmp_path: Path,
) -> None:
    run = series(tmp_path, single=STEADY)
    (target,) = run.targets
    nothing = dataclasses.replace(
        run, targets=[dataclasses.replace(target, trials=[], failure_reason="gone")]
    )
    assert "no valid trial" in undecided(run, nothing)["single no worse"]
    assert code(run, nothing) is ExitCode.INVALID_MEASUREMENT


@pytest.mark.slow
def test_reproduce_repeats_a_run_and_compares_it_with_the_original(
    tmp_path: Path,
) -> None:
    from tests.bench.test_cli import short_scenario

    path = short_scenario(tmp_path, load_s=1)
    words = ("--target", "synthetic", "--out", str(tmp_path / "first"))
    assert bench("run", str(path), *words).returncode in (0, 5)
    first = RunFolder.open((tmp_path / "first/latest").resolve()).path
    manifest = tmp_path / "manifest.json"
    write_json(manifest, read_json(first / "manifest.json"))

    ran = bench("reproduce", str(first), "--out", str(tmp_path / "again"))
    assert ran.returncode in (0, 5), ran.stderr  # 5 means the machine was busy.
    assert "differs" in ran.stderr
    assert "relative to the original" in ran.stdout
    again = analyse_run(RunFolder.open((tmp_path / "again/latest").resolve()))
    before = analyse_run(RunFolder.open(first))
    assert again.scenario.source == before.scenario.source
    new, old = (run.targets[0].trials[0] for run in (again, before))
    assert new.seed == old.seed
    sessions = [trial.raw_metadata["load"]["sessions"] for trial in (new, old)]
    assert sessions[0] == sessions[1] > 0


def test_published_results_name_the_hardware_and_the_software_version(
    tmp_path: Path,
) -> None:
    waits = {"single": STEADY, "validators-4": [9 * wait for wait in STEADY]}
    run = make_series(tmp_path / "runs", waits)
    costs = [CostResult("single", resource_demand=demand()), CostResult("none")]
    save_costs(run.path / COST_FILE, costs, load_prices(None).toml_text)
    ran = bench("publish", str(run.path), "--to", str(tmp_path / "docs"))
    assert ran.returncode == 0, ran.stderr
    page = (tmp_path / "docs/README.md").read_text()
    assert "Billed by use" in page
    assert mentions(page, "2 cores", "abacus", "Linux 6", "chandlery 0.1.0")
    assert page.index("| Median latency") < page.index("| Order latency p50")
    assert "Load sweep" not in page
    data = ("manifest.json", "scenario.toml", "figures.json", "results.json")
    for name in (*data, COST_FILE):
        assert f"({name})" in page
        assert (tmp_path / "docs" / name).is_file()
    assert str(tmp_path) not in page


@pytest.mark.slow
@pytest.mark.parametrize("command", ["cost", "spof"])
def test_into_rebuilds_the_report(tmp_path: Path, monkeypatch, command: str) -> None:
    async def cost(target, *_):
        return CostResult(target, failure_reason="a planted reason")

    async def matrix(plan, _):
        return SpofMatrix(plan.target, "", (), (), "a planted reason")

    monkeypatch.setattr("chandlery.bench.commands.cost.measure_target_cost", cost)
    monkeypatch.setattr("chandlery.bench.commands.spof.run_fault_matrix", matrix)
    run = make_series(tmp_path, {"single": [10.0]}).path
    main([command, "single", "--into", str(run)])
    assert "a planted reason" in (run / "report.html").read_text()


def test_reproduce_rejects_a_manifest_without_the_scenario_source(
    tmp_path: Path,
) -> None:
    path = tmp_path / "manifest.json"
    write_json(path, {"seed": 1})
    ran = bench("reproduce", str(path))
    assert ran.returncode == 2
    assert "does not hold 'scenario_source'" in ran.stderr
