"""Tests of the report's first sentence, its ratios and the trust assumptions."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.metrics import BY_NAME, interval_of, pooled, values_of
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.statistics import Finding
from chandlery.bench.analysis.validity import Gate
from chandlery.bench.report.answer import answer
from chandlery.bench.report.failures import unserved_of
from chandlery.bench.report.figures import figures_of
from chandlery.bench.report.page import page_of, summary_lines, write_page
from chandlery.bench.report.ratios import pair_of
from chandlery.bench.report.trust import colluders_needed, quorum, trust_of, weakness
from chandlery.bench.results.descriptor import parse_descriptor
from chandlery.bench.workload.scenario import Load
from chandlery.node.chain.validators import quorum as quorum_of_nodes
from tests.bench.made_run import descriptor, make_run, make_series
from tests.bench.report.test_page import Loads, charts_with_tables, words_of
from tests.common.wording import figures_in, mentions

CENTRAL = [10.0, 10.2, 9.9, 10.1, 10.3, 9.8]
CHAIN = [90.0, 95.0, 92.0, 97.0, 88.0, 91.0]


def result_of(root: Path, single: list[float], chain: list[float]) -> RunResult:
    return analyse_run(make_series(root, {"single": single, "validators-4": chain}))


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> RunResult:
    return result_of(tmp_path_factory.mktemp("series"), CENTRAL, CHAIN)


def test_a_median_goes_with_its_interval_from_rank_to_rank(result: RunResult) -> None:
    trials = result.targets[1].at("low")
    found = interval_of(trials, BY_NAME["order_latency_ms_p50"])
    assert found is not None
    assert found.median == pytest.approx(91.5, rel=0.001)
    assert found.low == pytest.approx(88.0, rel=0.001)
    assert found.high == pytest.approx(97.0, rel=0.001)
    assert found.confidence == pytest.approx(0.969, abs=0.001)


def test_the_summary_gives_significant_ratios_with_their_intervals(result) -> None:
    headline, reason = answer(result)
    assert headline.index("(single)") < headline.index("(validators-4)")
    assert mentions(reason, "10 orders/s", "9.1 times", "[8.55, 9.89]", "4 times")


def test_a_run_of_one_trial_recommends_nothing(tmp_path: Path) -> None:
    result = analyse_run(make_run(tmp_path))
    assert summary_lines(result)[0] == "Smoke run: one trial per target"
    headline, reason = answer(result)
    assert mentions(headline, "single had an outage of 5.91 s", "validators-4 kept")
    assert not re.search(r"\buse\b|times", headline + reason)


@pytest.mark.parametrize(
    ("chain", "finding"),
    [
        ([5.0, 30.0, 8.0, 25.0, 9.0, 40.0], Finding.UNDISTINGUISHED),
        ([10.1, 10.0, 10.2, 9.9, 10.0, 10.1], Finding.EQUIVALENT),
        (CHAIN[:5], Finding.TOO_FEW_TRIALS),
    ],
)
@pytest.mark.slow
def test_a_ratio_that_is_not_significant_stays_out_of_the_summary(
    chain: list[float], finding: Finding, tmp_path: Path
) -> None:
    result = result_of(tmp_path, CENTRAL, chain)
    metric, sides = BY_NAME["order_latency_ms_p50"], ("validators-4", "single")
    assert pair_of(result, "low", metric, sides).verdict.finding is finding
    assert "latency" not in answer(result)[1]


def test_no_ratio_is_formed_between_unequal_loads(result: RunResult) -> None:
    assert figures_of(result)["ratios"]
    own = replace(result.scenario, loads=(Load("low", None, 0.5, with_fault=False),))
    unequal = replace(result, scenario=own)
    assert figures_of(unequal)["ratios"] == []
    assert "times" not in answer(unequal)[1]


@pytest.mark.slow
def test_a_rejected_trial_is_published_with_its_reason_and_not_counted(
    tmp_path: Path,
) -> None:
    run = make_series(tmp_path, {"single": CENTRAL, "validators-4": CHAIN})
    path = run.path / "targets/single/trial-2/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["lags_us"] = [30_000] * 100
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    result = analyse_run(run)
    assert len(result.targets[0].at("low")) == 5
    page = words_of(write_page(result, run.path / "r.html").read_text())
    assert mentions(page, "INVALID: generator lag", "p99 30 ms")
    assert "times" not in answer(result)[1]
    assert "| Valid trials | 5 | 6 |" in page_of(result)
    assert "| single | 2 | low | generator lag" in page_of(result)


@pytest.mark.slow
def test_changed_samples_change_medians_and_ratios(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": CENTRAL, "validators-4": CHAIN})
    before = answer(analyse_run(run))[1]
    for number in range(1, 7):
        path = run.path / f"targets/validators-4/trial-{number}/history.jsonl"
        data = [json.loads(line) for line in path.read_text().splitlines()]
        for item in data:
            item["final_ns"] += 100_000_000
        path.write_text("".join(json.dumps(item) + "\n" for item in data))
    after = answer(analyse_run(run))[1]
    assert "9.1" in before
    assert mentions(after, "19.1 times")


def test_the_figures_agree_with_a_recomputation_from_the_raw_lines(
    result: RunResult,
) -> None:
    """The recomputation uses only the raw files and the definition, not
    benchmark code.
    """
    for target in figures_of(result)["targets"]:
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


def test_pooled_latencies_hold_every_sample(result: RunResult) -> None:
    trials = result.targets[0].at("low")
    summary = pooled(trials, "place_order")
    counts = [trial.operations["place_order"].count for trial in trials]
    assert summary.count == sum(counts) == 1800
    assert summary.quantiles_ms[0.99] == pytest.approx(10.3, rel=0.001)
    assert values_of(trials, BY_NAME["order_latency_ms_p99"]) == []


def test_the_page_is_whole_and_each_chart_has_its_data(result: RunResult) -> None:
    page = write_page(result, result.folder / "r.html").read_text()
    parser = Loads()
    parser.feed(page)
    assert parser.fetched == []
    assert parser.open == []
    assert charts_with_tables(page) > 4


def crash(*roles: str) -> tuple[str, str]:
    """Return the crashes that the shop survives, and those that stop it."""
    trust = trust_of(parse_descriptor(descriptor("central", "r", list(roles))))
    survived, _, fatal = trust.crash.partition(" (")
    return survived, fatal


def test_a_part_that_is_there_once_stops_everything() -> None:
    for roles in (("server",), ("web", "database")):
        survived, fatal = crash(*roles)
        assert survived == "none"
        assert mentions(fatal, *roles)


def test_of_several_any_one_may_die_and_a_cache_may() -> None:
    survived, fatal = crash("database", "database", "balancer", "cache")
    assert mentions(survived, "one database", "one cache")
    assert [role in fatal for role in ("balancer", "database", "cache")] == [
        True,
        False,
        False,
    ]


def test_a_chain_bears_a_third_of_crashes_or_liars() -> None:
    for count, survived in ((1, []), (3, []), (4, [1, 4])):
        chain = parse_descriptor(descriptor("chain", "v", ["validator"] * count))
        assert figures_in(trust_of(chain).crash) == survived


def harm(count: int, is_verified: bool = True) -> str:
    chain = parse_descriptor(descriptor("chain", "v", ["validator"] * count))
    return weakness(chain, is_verified)


def test_what_colluding_validators_could_do_follows_from_the_quorum() -> None:
    assert [quorum(n) for n in range(1, 30)] == [
        quorum_of_nodes(n) for n in range(1, 30)
    ]
    needed = {count: colluders_needed(count) for count in (2, 3, 4, 7)}
    assert needed == {2: (1, 2), 3: (2, 1), 4: (2, 2), 7: (3, 3)}
    assert mentions(harm(1), "operator", "rewrite")
    assert [figures_in(harm(n)) for n in (2, 3, 4)] == [[1, 2, 2], [2, 3, 1], [2, 4]]


def test_shoppers_who_believe_one_node_are_told_what_they_give_away() -> None:
    assert mentions(harm(4, is_verified=False), "did not verify")
    assert not mentions(harm(4), "did not verify")


def test_who_was_not_served_in_an_invalid_trial_is_told_apart(tmp_path: Path) -> None:
    single = analyse_run(make_run(tmp_path)).targets[0]
    late = replace(single.shown, gates=[Gate("generator lag p99", 90.0, 5.0, "ms")])
    both = unserved_of(replace(single, trials=[late, single.shown]))
    valid = unserved_of(single)
    assert valid
    assert [one for one in both if "INVALID" not in one.reason] == valid
    assert len(both) == 2 * len(valid)
