"""Tests of the report's medians, intervals and ratios."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.comparing.comparison import clear_winner
from chandlery.bench.analysis.failures.findings import total_failures
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.metrics import (
    METRICS_BY_NAME,
    metric_values,
    pooled_latency,
)
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import (
    markdown_report,
    write_html_report,
)
from chandlery.bench.workload.scenario import LoadLevel
from tests.bench.made_run import make_run, make_series
from tests.bench.report.test_page import words_of
from tests.bench.reporting import metric_changes
from tests.common.wording import mentions

CENTRAL = [10.0, 10.2, 9.9, 10.1, 10.3, 9.8]
CHAIN = [90.0, 95.0, 92.0, 97.0, 88.0, 91.0]


def result_of(root: Path, single: list[float], chain: list[float]) -> RunResult:
    return analyse_run(make_series(root, {"single": single, "validators-4": chain}))


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> RunResult:
    return result_of(tmp_path_factory.mktemp("series"), CENTRAL, CHAIN)


def test_targets_measured_at_different_loads_are_not_compared_by_ratio(
    result: RunResult,
) -> None:
    assert run_as_json(findings_of(result))["ratios"]
    own = replace(
        result.scenario, loads=(LoadLevel("low", None, 0.5, with_fault=False),)
    )
    unequal = replace(result, scenario=own)
    assert run_as_json(findings_of(unequal))["ratios"] == []


@pytest.mark.slow
def test_invalid_trial_is_listed_with_its_reason_but_excluded_from_results(
    tmp_path: Path,
) -> None:
    run = make_series(tmp_path, {"single": CENTRAL, "validators-4": CHAIN})
    path = run.path / "targets/single/trial-2/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["lags_us"] = [30_000] * 100
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    result = analyse_run(run)
    assert len(result.targets[0].valid_trials_at("low")) == 5
    page = words_of(
        write_html_report(findings_of(result), run.path / "r.html").read_text()
    )
    assert mentions(page, "INVALID: generator lag", "p99 30 ms")
    assert "| Valid trials | 5 | 6 |" in markdown_report(findings_of(result))
    assert "server | 2 | low | generator lag" in markdown_report(findings_of(result))


def test_reported_latency_percentiles_match_a_recomputation_from_raw_samples(
    result: RunResult,
) -> None:
    """The recomputation uses only the raw files and the definition, not
    benchmark code.
    """
    for target in run_as_json(findings_of(result))["targets"]:
        for trial in target["trials"]:
            folder = result.folder / "targets" / target["name"]
            path = folder / f"trial-{trial['trial']}" / "history.jsonl"
            rows = [json.loads(line) for line in path.read_text().splitlines()]
            waits = sorted(
                (row["final_ns"] - row["intended_ns"]) / 1e6
                for row in rows
                if row["operation"] == "place_order"
                and 8e9 <= row["intended_ns"] < 38e9
            )
            told = trial["operations"]["place_order"]["latency_ms"]
            for name, quantile in (("p50", 0.5), ("p90", 0.9), ("p95", 0.95)):
                expected = waits[-(-int(quantile * 1000) * len(waits) // 1000) - 1]
                assert told[name] == pytest.approx(expected, rel=0.001)


def test_latency_pooled_across_trials_includes_every_sample(result: RunResult) -> None:
    trials = result.targets[0].valid_trials_at("low")
    summary = pooled_latency(trials, "place_order")
    counts = [trial.operations["place_order"].count for trial in trials]
    assert summary.count == sum(counts) == 1800
    assert summary.quantiles_ms[0.99] == pytest.approx(10.3, rel=0.001)
    assert metric_values(trials, METRICS_BY_NAME["order_latency_ms_p99"]) == []


def test_failures_in_invalid_trials_are_listed_separately(tmp_path: Path) -> None:
    single = analyse_run(make_run(tmp_path)).targets[0]
    late = replace(
        single.representative_trial,
        validity_checks=[ValidityCheck("generator lag p99", 90.0, 5.0, "ms")],
    )
    both = total_failures(replace(single, trials=[late, single.representative_trial]))
    valid = total_failures(single)
    assert valid
    assert [one for one in both if "INVALID" not in one.reason] == valid
    assert len(both) == 2 * len(valid)


@pytest.mark.parametrize(
    ("chain", "is_ranked"),
    [([5.0, 30.0, 8.0, 25.0, 9.0, 40.0], False), (CHAIN, True)],
)
def test_ranking_ratio_and_diff_agree_on_whether_two_latencies_differ(
    chain: list[float], is_ranked: bool, tmp_path: Path
) -> None:
    result = result_of(tmp_path, CENTRAL[: len(chain)], chain)
    metric = "order_latency_ms_p50"
    winner = clear_winner(findings_of(result).latency.comparable_latencies, 1.1)
    [ratio] = [
        one
        for one in run_as_json(findings_of(result))["ratios"]
        if one["metric"] == metric
    ]
    variants = [replace(result, targets=[target]) for target in result.targets]
    [change] = [d for d in metric_changes(*variants) if d.metric.name == metric]
    assert (winner == "single") is is_ranked
    assert (ratio["finding"] == "higher") is is_ranked
    assert change.ratio.outcome == ratio["finding"]
