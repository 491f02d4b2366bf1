"""Tests of the projection and the scaling report, on peaks of known CPU demand."""

import dataclasses
import json
import re
from dataclasses import asdict
from statistics import mean

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.findings import analyse_verdict
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.setups import run_setup
from chandlery.bench.analysis.throughput.peak import PeakRound
from chandlery.bench.analysis.throughput.projection import (
    check_projection_accuracy,
    project_architectures,
)
from chandlery.bench.analysis.throughput.scaling import DAILY_VISITS_TO_PEAK_RATE_FACTOR
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.projection import capacity_projection_section
from chandlery.bench.report.scaling import (
    scaling_chart,
    scaling_table,
    utilization_section,
)
from chandlery.bench.report.verdict import describe_run_problems
from chandlery.bench.results.allowance import (
    CPU_ALLOWANCE_KEY,
    CPU_LIMITED_BY_QUOTA,
    CpuAllowance,
)
from chandlery.bench.results.document import as_markdown, as_terminal_lines
from chandlery.bench.workload.scenario import (
    HOLIDAY_LOAD_CURVE,
    SessionKind,
    SessionMix,
)
from tests.bench.analysis.test_sweep import made_probe
from tests.bench.made_run import make_series

CORES = 0.2


def central(web, databases=1):
    """Return each server's role and CPU milliseconds per order."""
    return (
        [("database", 1.6)] * databases + [("balancer", 0.5)] + [("web", 4 / web)] * web
    )


SETUPS = {f"horizontal-web-{n}": central(n) for n in (1, 2, 4)}
SETUPS["replicated-web-4"] = central(4, databases=3)
SETUPS["validators-4"] = [("validator", 2.0)] * 4
SETUPS["validators-7"] = [("validator", 2.5)] * 7


def measured(target, speed=1.0, busy=1.0, mix="default", **fields):
    """Give a target three rounds, whose busiest server uses `busy` of its CPU."""
    demands = SETUPS[target.name]
    orders = 1000 * CORES / max(ms for _, ms in demands)
    servers = [
        ServerLoad(f"{role}{n}", role, busy * orders * ms / 1000, CORES)
        for n, (role, ms) in enumerate(demands)
    ]
    rates = [orders * speed * noise for noise in (0.96, 1, 1.04)]
    rounds = [
        PeakRound(n, mix, n, 32, rate, 2 * rate, 5 * rate, servers, 0.6, **fields)
        for n, rate in enumerate(rates, 1)
    ]
    return dataclasses.replace(target, peak_rounds=rounds)


def changed(result, name, **changes):
    targets = [measured(t, **changes) if t.name == name else t for t in result.targets]
    return dataclasses.replace(result, targets=targets)


def projected_targets(result):
    setups = run_as_json(findings_of(result))["projection"]["setups"]
    return [setup["target"] for setup in setups if setup["visits_per_day_max"]]


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    run = make_series(tmp_path_factory.mktemp("run"), {n: [5.0] for n in SETUPS})
    manifest = json.loads((run.path / "manifest.json").read_text())
    manifest[CPU_ALLOWANCE_KEY] = asdict(
        CpuAllowance(CPU_LIMITED_BY_QUOTA, CORES, 0.6, "")
    )
    manifest["scenario_source"] += "\n[knee]\n"
    (run.path / "scenario.toml").write_text(manifest["scenario_source"])
    (run.path / "manifest.json").write_text(json.dumps(manifest))
    made = analyse_run(run)
    targets = [measured(target) for target in made.targets]
    return dataclasses.replace(made, targets=targets)


def test_each_model_is_checked_on_the_other_setups_of_its_architecture(result):
    errors = {
        (check.fitted_on, check.target): check.relative_error
        for check in check_projection_accuracy(result)
    }
    assert errors.pop(("validators-4", "validators-7")) == pytest.approx(0.25)
    assert errors.pop(("validators-7", "validators-4")) == pytest.approx(-0.2)
    assert [*errors.values()] == pytest.approx([0] * 6)


def test_the_projection_adds_web_servers_until_the_database_is_saturated(result):
    shop, _, seven = project_architectures(result)
    assert [*shop.servers.values()] == [3, 3, 5]
    assert shop.bottleneck == "database"
    peak_orders_per_s = shop.visits_per_day_max * DAILY_VISITS_TO_PEAK_RATE_FACTOR / 2
    assert peak_orders_per_s == pytest.approx(125)
    assert [*seven.servers.values()] == [7, 7, None]


def test_server_size_that_was_not_measured_is_not_projected(result):
    assert {one.cores for one in project_architectures(result)} == {CORES}


@pytest.mark.parametrize(
    "changes",
    [
        {"speed": 0.75},
        {"speed": 1.35},
        {"speed": 0.5, "busy": 0.5},
        {"speed": 2, "lower_bound_reason": "generator at its limit"},
    ],
)
def test_architecture_that_one_setup_refutes_has_only_null_values(result, changes):
    refuted = changed(result, "horizontal-web-4", **changes)
    assert projected_targets(refuted) == ["validators-4", "validators-7"]
    setups = {
        s["target"]: s
        for s in run_as_json(findings_of(refuted))["projection"]["setups"]
    }
    assert setups["horizontal-web-4"].keys() == setups["validators-4"].keys()
    assert set(setups["horizontal-web-4"]["servers"].values()) == {None}
    assert "horizontal-web" not in as_markdown(
        [capacity_projection_section(findings_of(refuted).throughput)]
    )


def test_lower_bound_confirms_no_projection_and_is_marked_in_the_table(result):
    limited = changed(result, "validators-7", lower_bound_reason="machine out of CPU")
    assert projected_targets(limited) == ["horizontal-web-4"]
    *_, peak, visits, bottleneck, gain = scaling_table(
        findings_of(limited).throughput
    ).rows[-1]
    assert all(cell.startswith("at least") for cell in (peak, visits, gain))
    assert bottleneck == "machine out of CPU"


def test_chart_marks_a_peak_that_is_only_a_lower_bound(result):
    limited = changed(result, "validators-7", lower_bound_reason="machine out of CPU")
    assert "at least 160" in scaling_chart(findings_of(limited).throughput).svg
    assert "at least" not in scaling_chart(findings_of(result).throughput).svg


@pytest.mark.parametrize("name", ["validators-7-pyevm", "validators-4-detect-20s"])
def test_run_without_two_sizes_of_one_architecture_has_no_projection(result, name):
    four, seven = result.targets[-2:]
    other = dataclasses.replace(seven if "7" in name else four, name=name)
    mixed = dataclasses.replace(result, targets=[result.targets[0], four, other])
    assert not projected_targets(mixed)
    assert not capacity_projection_section(findings_of(mixed).throughput).blocks


def test_scaling_table_shows_servers_bottleneck_and_gain_of_each_step(result):
    rows = scaling_table(findings_of(result).throughput).rows
    no_gain = "availability, no clear gain"
    assert [(row[1], row[-2].split(",")[0], row[-1]) for row in rows] == [
        ("3", "web server", ""),
        ("4", "web server", "2.0 x step 1"),
        ("6", "database", "1.2 x step 2: no clear change"),
        ("8", "database", f"1.0 x step 3: {no_gain}"),
        ("4", "validator", ""),
        ("7", "validator", f"0.8 x step 5: {no_gain}"),
    ]


def test_each_step_has_its_visits_per_day_and_every_servers_utilization(result):
    step = run_as_json(findings_of(result))["scaling"][1]
    busiest_hour = max(HOLIDAY_LOAD_CURVE) / mean(HOLIDAY_LOAD_CURVE)
    assert step["visits_per_day"] == pytest.approx(200 * 86_400 / busiest_hour)
    assert [*step["utilization"].values()] == pytest.approx([0.8, 0.25, 1, 1])
    text = as_markdown([utilization_section(findings_of(result).throughput)])
    assert "database 80; balancer 25; web 100, 100" in text


def test_chart_has_one_named_bar_per_step_and_mix(result):
    mix = SessionMix("buying", (SessionKind("buyer", 1, ("place_order",)),))
    targets = [
        dataclasses.replace(
            t, peak_rounds=t.peak_rounds + measured(t, 3, mix=mix.name).peak_rounds
        )
        for t in result.targets
    ]
    scenario = dataclasses.replace(result.scenario, mixes=(mix,))
    chart = scaling_chart(
        findings_of(
            dataclasses.replace(result, scenario=scenario, targets=targets)
        ).throughput
    )
    first, second = [panel[0] for panel in chart.drawing.panels]
    for canvas in (first, second):
        titles = {target.title for target in run_setup(result).deployments}
        assert {label.text for label in canvas.labels} >= titles
    visits = [100, 200, 250, 250, 200, 160]
    visits += [3 * rate for rate in visits]
    assert [int(n) for n in re.findall(r">(\d+)<", chart.svg)] == visits
    lengths = [
        max(x for x, _ in shape.outlines[0])
        for shape in first.shapes + second.shapes
        if not shape.line_width
    ]
    assert [100 * length / lengths[0] for length in lengths] == pytest.approx(visits)


def test_one_slow_round_does_not_hide_the_highest_peak(result):
    one, two, four = result.targets[:3]
    rounds = measured(four, speed=0.7).peak_rounds[:1] + four.peak_rounds[1:]
    four = dataclasses.replace(four, peak_rounds=rounds)
    noisy = dataclasses.replace(result, targets=[one, two, four])
    assert (
        scaling_table(findings_of(noisy).throughput).rows[-1][-1]
        == "1.2 x step 2: no clear change"
    )
    equal = changed(noisy, four.name, speed=0.8)
    assert (
        scaling_table(findings_of(equal).throughput).rows[-1][-1]
        == "1.0 x step 2: no clear change"
    )


def test_scaling_table_fits_a_terminal_in_one_piece(result):
    lines = as_terminal_lines([scaling_table(findings_of(result).throughput)])
    assert max(map(len, lines)) <= 100
    assert lines[0].endswith("gain")


def test_stored_sweep_without_a_peak_has_a_chart_but_no_projection(result):
    def swept(target):
        servers = target.peak().server_loads
        probes = [made_probe(rate, rate < 120, servers=servers) for rate in (100, 120)]
        return dataclasses.replace(target, peak_rounds=[], probes=probes)

    stored = dataclasses.replace(result, targets=[*map(swept, result.targets)])
    assert scaling_chart(findings_of(stored).throughput)
    assert scaling_table(findings_of(stored).throughput).rows[0][2] == "50 to 60"
    assert not projected_targets(stored)


def test_report_marks_projected_throughput_as_such_and_gives_prediction_errors(
    result, tmp_path
):
    text = as_markdown([capacity_projection_section(findings_of(result).throughput)])
    assert "is a projection" in text
    assert "25 %" in text
    assert len(run_as_json(findings_of(result))["projection"]["errors"]) == 8
    publish_report(result, tmp_path)
    assert (
        run_setup(result).title("validators-7")
        in (tmp_path / "scaling.svg").read_text()
    )


def test_aborted_load_sweep_makes_the_run_invalid(result):
    first = dataclasses.replace(result.targets[0], is_sweep_aborted=True)
    aborted = dataclasses.replace(result, targets=[first, *result.targets[1:]])
    assert (result.is_valid, aborted.is_valid) == (True, False)
    assert (
        run_as_json(findings_of(aborted))["targets"][0]["throughput"][-1][
            "orders_per_s"
        ]
        is None
    )
    assert any(
        "was aborted" in line
        for line in describe_run_problems(analyse_verdict(aborted))
    )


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
    loaded = dataclasses.replace(result, targets=[first, *result.targets[1:]])
    metrics = {pair.metric.name for pair in findings_of(loaded).latency.ratios}
    assert ("order_latency_ms_p50" in metrics) == is_compared
    assert "cpu_ms_per_order" in metrics
