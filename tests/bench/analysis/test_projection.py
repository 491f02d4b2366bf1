"""Tests of the projection and the scaling report, on sweeps of known CPU demand."""

import dataclasses
import json
import shutil

import pytest

from chandlery.bench.analysis.projection import (
    DAILY_VISITS_TO_PEAK_RATE_FACTOR,
    check_projection_accuracy,
    project_architectures,
)
from chandlery.bench.analysis.resources import (
    BaselineResourceUsage,
    ComponentResourceUsage,
)
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.sweep import (
    ServerLoad,
    max_sustained_rate,
    rates_with_majority_verdict,
)
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import publish_report, summary_lines
from chandlery.bench.report.ratios import pairwise_comparisons
from chandlery.bench.report.scaling import capacity_projection_section, scaling_chart
from chandlery.bench.report.summary import describe_run_problems, opening_summary
from chandlery.bench.results.allowance import (
    CPU_ALLOWANCE_KEY,
    CPU_LIMITED_BY_QUOTA,
    CpuAllowance,
)
from chandlery.bench.results.document import as_markdown
from chandlery.bench.results.json_keys import as_json_dict
from chandlery.bench.workload.scenario import SweepSettings
from tests.bench.analysis.test_sweep import made_probe, swept
from tests.bench.made_run import make_series
from tools import republish

CORES, BLOCKS_PER_S = 0.2, 4.0


def central(web):
    """Return a shop whose web tier needs 4 ms per order, and its database 1.5 ms."""

    def use(orders_per_s):
        yield "database", "database", 0.02 + 0.0015 * orders_per_s
        yield "balancer", "balancer", 0.0005 * orders_per_s
        for number in range(web):
            yield f"app{number}", "web", 0.01 + 0.004 * orders_per_s / web

    return use


def chain(validators):
    """Return a chain whose nodes need 1.5 ms per order, and 2 ms per block and node."""

    def use(orders_per_s, blocks_per_s=BLOCKS_PER_S):
        cores = 0.002 * validators * blocks_per_s + 0.0015 * orders_per_s
        return ((f"node{number}", "validator", cores) for number in range(validators))

    return use


SETUPS = {f"horizontal-web-{n}": central(n) for n in (1, 2, 4)}
SETUPS |= {f"validators-{n}": chain(n) for n in (4, 7)}


def measured(target, scenario):
    use = SETUPS[target.name]

    def measure(rate, _):
        servers = [ServerLoad(n, r, min(c, CORES), CORES) for n, r, c in use(rate / 2)]
        is_sustained = all(server.used_cores < CORES for server in servers)
        probe = made_probe(rate, is_sustained, servers=servers)
        return dataclasses.replace(probe, blocks_per_s=BLOCKS_PER_S)

    light = use(10, 10) if "validators" in target.name else use(10)
    parts = tuple(
        ComponentResourceUsage(n, r, 10 * c, 0, 0, None, None) for n, r, c in light
    )
    cost = BaselineResourceUsage(10.0, 100, parts, block_count=100)
    probes = swept(scenario, measure)
    return dataclasses.replace(
        target,
        trials=[
            dataclasses.replace(trial, resource_usage=cost) for trial in target.trials
        ],
        probes=probes,
        max_sustained_sessions_per_s=max_sustained_rate(
            rates_with_majority_verdict(probes)
        ),
    )


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    run = make_series(tmp_path_factory.mktemp("run"), {n: [5.0] for n in SETUPS})
    manifest = json.loads((run.path / "manifest.json").read_text())
    manifest[CPU_ALLOWANCE_KEY] = as_json_dict(
        CpuAllowance(CPU_LIMITED_BY_QUOTA, CORES, 0.6, "")
    )
    (run.path / "manifest.json").write_text(json.dumps(manifest))
    made = analyse_run(run)
    search = SweepSettings(40, resolution=1.02, probes_max=20)
    scenario = dataclasses.replace(made.scenario, knee=search, faults=())
    targets = [measured(target, scenario) for target in made.targets]
    return dataclasses.replace(made, scenario=scenario, targets=targets)


def test_throughput_of_larger_setups_is_projected_from_the_smallest_setup(result):
    found = {one.target: one for one in check_projection_accuracy(result)}
    assert {name: one.fitted_on_target for name, one in found.items()} == {
        "horizontal-web-2": "horizontal-web-1",
        "horizontal-web-4": "horizontal-web-1",
        "validators-7": "validators-4",
    }
    projected = [one.projected_orders_per_s for one in found.values()]
    assert projected == pytest.approx([95, 120, 96], rel=0.01)
    assert all(abs(one.relative_error) < 0.02 for one in found.values())


def test_the_projection_adds_web_servers_until_the_database_is_saturated(result):
    shop, four, seven = project_architectures(result, CORES)
    assert shop.server_count_by_daily_visits == {
        100_000: 3,
        1_000_000: 3,
        10_000_000: 5,
    }
    assert shop.bottleneck_role == "database"
    peak_orders_per_s = shop.max_visits_per_day * DAILY_VISITS_TO_PEAK_RATE_FACTOR / 2
    assert peak_orders_per_s == pytest.approx(120, rel=0.01)
    assert (
        four.server_count_by_daily_visits[10_000_000],
        seven.server_count_by_daily_visits[10_000_000],
    ) == (4, None)


@pytest.mark.parametrize("name", ["validators-7-pyevm", "validators-4-plain"])
def test_throughput_is_not_projected_between_chains_with_different_software(
    result, name
):
    four, seven = result.targets[-2:]
    other = dataclasses.replace(seven if "7" in name else four, name=name)
    mixed = dataclasses.replace(result, targets=[four, other])
    assert not [*check_projection_accuracy(mixed)]
    assert [one.target for one in project_architectures(mixed, CORES)] == [
        four.name,
        name,
    ]


def test_throughput_is_not_projected_if_cpu_use_falls_as_the_load_rises(result):
    def falling(probe):
        cores = CORES - (probe.sessions_per_s / 1000) ** 2
        servers = [ServerLoad("server", "server", cores, CORES)]
        return dataclasses.replace(probe, server_loads=servers)

    first = result.targets[0]
    first = dataclasses.replace(first, trials=[], probes=[*map(falling, first.probes)])
    assert not [
        *project_architectures(dataclasses.replace(result, targets=[first]), CORES)
    ]


def test_scaling_chart_shows_server_count_and_bottleneck_of_each_setup(result):
    rows = scaling_chart(result).data_table.rows
    assert [(row[1], row[-1].split(",")[0]) for row in rows] == [
        ("3 of 0.2 core", "web"),
        ("4 of 0.2 core", "web"),
        ("6 of 0.2 core", "database"),
        ("4 of 0.2 core", "validator"),
        ("7 of 0.2 core", "validator"),
    ]


def test_the_readme_shows_the_chart_of_a_stored_scaling_run(
    result, tmp_path, monkeypatch
):
    shutil.copytree(republish.RESULTS_DIR / "standard", tmp_path / "standard")
    monkeypatch.setattr(republish, "RESULTS_DIR", tmp_path)
    readme = republish.REPOSITORY_ROOT / "README.md"
    assert (
        "scaling.svg" not in republish.render_pages(republish.published_runs())[readme]
    )
    publish_report(result, tmp_path / "scaling")
    pages = republish.render_pages(republish.published_runs())
    assert "](docs/results/scaling/scaling.svg)" in pages[readme]
    assert f"2 `{result.targets[1].name}`" in pages[readme]
    assert "[scaling](scaling/README.md)" in pages[tmp_path / "README.md"]


def test_report_marks_projected_throughput_as_such_and_gives_prediction_errors(
    result, tmp_path
):
    text = as_markdown([capacity_projection_section(result)])
    assert "is a projection" in text
    assert "For 3 setups that it was not fitted on" in text
    assert len(run_as_json(result)["projection"]["errors"]) == 3
    publish_report(result, tmp_path)
    assert "Throughput against servers" in (tmp_path / "scaling.svg").read_text()


def test_targets_are_ranked_by_throughput_only_under_equal_cpu_limits(result):
    assert "horizontal-web-4 had the highest throughput" in opening_summary(result)[1]
    assert "on 6 servers of 0.2 core" in opening_summary(result)[1]
    manifest = result.manifest | {
        CPU_ALLOWANCE_KEY: as_json_dict(CpuAllowance(reason_not_limited="no root"))
    }
    shared = dataclasses.replace(result, manifest=manifest)
    assert "highest throughput" not in opening_summary(shared)[1]
    assert any("not ranked" in line for line in summary_lines(shared))


def test_aborted_load_sweep_makes_the_run_invalid(result):
    first = dataclasses.replace(result.targets[0], is_sweep_aborted=True)
    aborted = dataclasses.replace(result, targets=[first, *result.targets[1:]])
    assert (result.is_valid, aborted.is_valid) == (True, False)
    assert run_as_json(aborted)["targets"][0]["throughput"][-1]["orders_per_s"] is None
    assert any("was aborted" in line for line in describe_run_problems(aborted))


@pytest.mark.parametrize(("cores_used", "is_compared"), [(0.9, True), (1.2, False)])
def test_latency_is_not_compared_if_over_half_of_the_host_cpu_was_busy(
    result, cores_used, is_compared
):
    (trial,) = result.targets[0].trials
    busy = dataclasses.replace(
        trial.machine_load,
        total_cores=2,
        cores_used_by_target=cores_used,
        cores_used_by_other_programs=0,
        cores_used_by_load_generator=0,
    )
    first = dataclasses.replace(
        result.targets[0], trials=[dataclasses.replace(trial, machine_load=busy)]
    )
    changed = dataclasses.replace(result, targets=[first, *result.targets[1:]])
    metrics = {pair.metric.name for pair in pairwise_comparisons(changed)}
    assert ("order_latency_ms_p50" in metrics) == is_compared
    assert "cpu_ms_per_order" in metrics
