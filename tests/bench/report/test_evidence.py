"""Tests that no statement of a report is stronger than its evidence."""

import json
from dataclasses import replace

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.comparing.statistics import (
    ComparisonOutcome,
    compare_pairs,
)
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import measure_machine_load
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.failures.finding import failure_finding
from chandlery.bench.report.first_screen import comparison_table
from chandlery.bench.report.latency import latency_rows, operations_section
from chandlery.bench.report.scaling import scaling_finding
from chandlery.bench.report.setups import Setup
from chandlery.bench.report.standings import Standings, entry_with_figure
from chandlery.bench.report.throughput import throughput_finding, throughput_rows
from chandlery.bench.results.history import read_trial
from tests.bench.made_run import SCENARIO, make_run, make_series
from tests.bench.released_runs import released_run
from tests.common.wording import mentions

DRIFT = [1, 2, 1.4, 3, 1.1, 2.4]
"""The slowness of the machine in each repetition, which all targets share."""


@pytest.fixture(scope="module")
def standard():
    return released_run("standard")


@pytest.mark.parametrize(
    ("ratios", "outcome"),
    [
        ([1.3] * 6, ComparisonOutcome.HIGHER),
        ([0.7] * 6, ComparisonOutcome.LOWER),
        ([1.05] * 6, ComparisonOutcome.EQUIVALENT),
        ([9] * 5 + [0.99], ComparisonOutcome.NOT_SIGNIFICANT),
        ([9] * 5, ComparisonOutcome.TOO_FEW_TRIALS),
    ],
)
def test_interval_of_the_pairs_alone_decides_the_finding(ratios, outcome):
    pairs = [(ratio * slow, slow) for ratio, slow in zip(ratios, DRIFT, strict=False)]
    assert compare_pairs(pairs, 1.1).outcome is outcome


def test_trials_are_paired_by_their_seed_even_if_one_is_missing(tmp_path):
    waits_ms = [10 * slow for slow in (*DRIFT, 5)]
    series = {"single": waits_ms, "redundant": [1.3 * ms for ms in waits_ms]}
    result = analyse_run(make_series(tmp_path, series))
    single, redundant = result.targets
    result = replace(
        result, targets=[replace(single, trials=single.trials[1:]), redundant]
    )
    ratios = findings_of(result).latency.ratios
    [verdict] = [r.verdict for r in ratios if r.metric.name == "order_latency_ms_p50"]
    assert verdict.outcome is ComparisonOutcome.HIGHER
    assert (verdict.interval.low, verdict.interval.high) == pytest.approx(
        (1.3, 1.3), 0.01
    )


@pytest.mark.parametrize(("trials", "is_ranked"), [(1, False), (2, True)])
def test_setups_are_ranked_only_if_each_was_measured_again(trials, is_ranked):
    entries = [
        entry_with_figure(Setup(name, name, "", "", None, ""), Figure(values), "")
        for name, values in {"a": [1] * 6, "b": [100] * trials}.items()
    ]
    standings = Standings(entries, "latency", 1.1)
    assert ("lowest" in standings.sentence()) is is_ranked
    assert standings.bars()[0].label.startswith("1st") is is_ranked
    assert bool(standings.winners()) is is_ranked


def test_finding_on_throughput_names_the_servers_and_the_limiting_tier(standard):
    note = throughput_finding(findings_of(standard).throughput).note
    [clause] = [part for part in note.split(";") if "redundant had" in part]
    assert mentions(clause, "7 servers", "per core", "Python web servers")


def test_finding_on_scaling_names_the_cores_and_compares_equal_ones():
    throughput = findings_of(released_run("scaling")).throughput
    note = scaling_finding(throughput).note
    assert mentions(note, "0.1 to 1.4", "equal 0.8 core", "on replicated-web-4")
    assert "on validators-4-size-2" in note


def test_latency_and_peak_name_their_different_cpu_limits(standard):
    findings = findings_of(standard)
    assert "no CPU limit" in latency_rows(findings.latency)[0][0]
    assert "0.15 core per server" in throughput_rows(findings.throughput)[0][0]
    assert "redundant trial 1 (mixed)" in str(operations_section(findings.latency))


@pytest.mark.parametrize(("timeout_s", "is_named"), [(1, True), (60, False)])
def test_wait_beyond_the_clients_timeout_is_named_with_it(
    standard, timeout_s, is_named
):
    failures = replace(findings_of(standard).failures, client_timeout_s=timeout_s)
    caveat = failure_finding(failures).caveat
    assert (f"own timeout of {timeout_s} s" in caveat) is is_named


def test_gateway_is_the_cost_of_the_clients_and_not_another_program(tmp_path):
    folder = make_run(tmp_path).trial_folder("validators-4", 1)

    def machine_load(gateway_cores):
        lines = (
            json.dumps({"at_ns": s * 10**9, "verifying_cpu_s": gateway_cores * s})
            for s in range(60)
        )
        (folder / "observations.jsonl").write_text("\n".join(lines) + "\n")
        raw = read_trial(folder)
        for sample in raw.component_samples:
            sample["machine"] = {"cores": 2, "cpu_s": 1.2e-9 * sample["at_ns"]}
        return measure_machine_load(raw, [], SCENARIO.phases)

    without, verifying = machine_load(0), machine_load(0.7)
    assert without.has_competing_load
    assert not verifying.has_competing_load
    assert verifying.cores_used_by_gateway == pytest.approx(0.7)
    assert verifying.machine_cpu_fraction == pytest.approx(without.machine_cpu_fraction)


def test_tables_show_the_gateways_cpu_time_at_the_peak(standard):
    target = standard.targets[0]
    cores = target.peak().orders_per_s * 0.005
    rounds = [replace(one, gateway_cores=cores) for one in target.peak_rounds]
    result = replace(standard, targets=[replace(target, peak_rounds=rounds)])
    rows = throughput_rows(findings_of(result).throughput)
    assert ["Clients' gateway, CPU per order at the peak", "5 ms"] in rows
    rows = comparison_table(findings_of(result)).rows
    assert ["Clients' CPU to verify, per order at the peak", "5 ms"] in rows


@pytest.mark.parametrize(
    ("tails_ms", "text"),
    [
        ([80], "80 ms"),
        ([None], "missed the SLO"),
        ([None, 70, 80], "80 ms"),
        ([70, None, None], "missed the SLO"),
    ],
)
def test_first_table_has_the_median_tail_at_half_the_peak(standard, tails_ms, text):
    target = standard.targets[0]
    [half] = [step for step in target.probes if step.peak_fraction == 0.5]
    half = replace(half, validity_checks=[])
    steps = [replace(half, latency_at_slo_quantile_ms=ms) for ms in tails_ms]
    result = replace(
        standard, targets=[replace(target, probes=[target.probes[0], *steps])]
    )
    rows = comparison_table(findings_of(result)).rows
    assert ["Latency p99 at half the peak", text] in rows
