"""What a run shows: whom one has to trust, and what many trials allow to say."""

import json
import re
from dataclasses import replace
from html import unescape
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import (
    BY_NAME,
    RunResult,
    analyse_run,
    interval_of,
    pooled,
    values_of,
)
from chandlery.bench.analysis.statistics import Finding
from chandlery.bench.analysis.trial import Gate
from chandlery.bench.document import Chart
from chandlery.bench.report.answer import (
    against_each,
    answer,
    answer_table,
    colluders_needed,
    comparisons,
    death_cell,
    pair_of,
    quorum,
    target_line,
    trust_of,
    weakness,
)
from chandlery.bench.report.limits import conditions_of_table, limits_of
from chandlery.bench.report.page import (
    WHAT_IS_INVALID,
    figures_of,
    page_of,
    summary_lines,
    write_page,
)
from chandlery.bench.report.sections import sections_of, unserved_of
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
    words = target_line(result, result.targets[1])
    assert mentions(words, "91.5 ms [88.1, 97]", "low load", "6 trials")


def test_a_ratio_is_claimed_with_its_interval(result: RunResult) -> None:
    first, _, cpu = comparisons(result)
    assert mentions(first, BY_NAME["order_latency_ms_p50"].words, "9.1", "[8.55, 9.89]")
    assert mentions(first, "6 and 6 trials")
    assert mentions(cpu, "CPU", "4 times")
    assert cpu.index("validators-4") < cpu.index("single")


@pytest.mark.parametrize(
    ("chain", "finding", "words"),
    [
        (
            [5.0, 30.0, 8.0, 25.0, 9.0, 40.0],
            Finding.UNDISTINGUISHED,
            ("not distinguished", "["),
        ),
        ([10.1, 10.0, 10.2, 9.9, 10.0, 10.1], Finding.EQUIVALENT, ("equivalent", "[")),
        (CHAIN[:5], Finding.TOO_FEW_TRIALS, ("5 trials", "not a claim")),
    ],
)
@pytest.mark.slow
def test_nothing_is_claimed_that_an_interval_does_not_carry(
    chain: list[float], finding: Finding, words: tuple[str, ...], tmp_path: Path
) -> None:
    result = result_of(tmp_path, CENTRAL, chain)
    metric, sides = BY_NAME["order_latency_ms_p50"], ("validators-4", "single")
    assert pair_of(result, "low", metric, sides).verdict.finding is finding
    assert mentions(comparisons(result)[0], *words)
    ratios = re.findall(r"([\d.]+) (\[.*?\] )?times", against_each(result)[1])
    *waits, (cpu, _) = ratios
    assert cpu == "4"
    is_slower = chain == CHAIN[:5]  # nine times as long, but no interval
    assert [interval for _, interval in waits] == [""] * is_slower


def test_the_first_screen_tells_what_speaks_against_each(result: RunResult) -> None:
    single, chain = against_each(result)
    server, validators = result.targets
    assert weakness(validators.descriptor, is_verified=False) in chain
    assert mentions(chain, "validators-4", "9.1 [8.55, 9.89] times", "single")
    assert weakness(server.descriptor, is_verified=False) in single
    page = unescape(words_of(write_page(result, result.folder / "r.html").read_text()))
    assert page.index(chain) < page.index(target_line(result, server))
    assert page.index(single) < page.index(target_line(result, server))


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
    assert any(mentions(x, "single", "trial 2", "INVALID") for x in limits_of(result))
    page = words_of(write_page(result, run.path / "r.html").read_text())
    assert mentions(page, "INVALID: generator lag", "p99 30 ms")
    assert "not a claim" in comparisons(result)[0]
    told = summary_lines(result)
    assert any(mentions(x, "INVALID", "low load", "trial 2", "lag") for x in told)
    assert told[-1] == WHAT_IS_INVALID


@pytest.mark.slow
def test_changed_samples_change_medians_and_ratios(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": CENTRAL, "validators-4": CHAIN})
    before = comparisons(analyse_run(run))[0]
    for number in range(1, 7):
        path = run.path / f"targets/validators-4/trial-{number}/history.jsonl"
        data = [json.loads(line) for line in path.read_text().splitlines()]
        for item in data:
            item["final_ns"] += 100_000_000
        path.write_text("".join(json.dumps(item) + "\n" for item in data))
    after = comparisons(analyse_run(run))[0]
    assert "9.1" in before
    assert mentions(after, "19.1 times")


def test_the_figures_agree_with_a_recomputation_from_the_raw_lines(
    result: RunResult,
) -> None:
    """Nothing of the bench is used but the files and the definition."""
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
    blocks = [block for section in sections_of(result) for block in section.blocks]
    titles = [block.title for block in blocks if isinstance(block, Chart)]
    for metric in ("order_latency_ms_p50", "cpu_ms_per_order"):
        words = BY_NAME[metric].words.removeprefix("the ")
        assert any(mentions(title, words, "load") and title in page for title in titles)
    assert charts_with_tables(page) > 4
    assert re.search(r'data-badge="size">[^<]*standard', page)
    assert summary_lines(result)


def crash(*roles: str) -> tuple[str, str]:
    """The crashes that the shop survives, and those that stop it."""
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
    assert mentions(survived, "one of 2", "database", "cache")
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
    assert mentions(harm(1), "only validator", "rewrite")
    assert re.search(r"\bone\b.* stop.* both\b.* two histories", harm(2))
    assert re.search(r"\b2\b.* stop.* one\b.* two histories", harm(3))
    assert mentions(harm(4), "stop", "two histories")
    assert figures_in(harm(4)) == [2, 4]
    assert figures_in(harm(7)) == [3, 7]


def test_shoppers_who_believe_one_node_are_told_what_they_give_away() -> None:
    assert mentions(harm(4, is_verified=False), "one node")
    assert not mentions(harm(4), "one node")


def with_a_second_load(root: Path, chain_rate: float = 160.0) -> RunResult:
    """Six trials at 10 orders a second; at a higher load six of the server, which is
    offered 160, and three of the chain, which waits three times as long there."""
    low = result_of(root / "low", CENTRAL, CHAIN)
    high = result_of(root / "high", CENTRAL, [276.0] * 3)
    targets = []
    for target, more, rate in zip(
        low.targets, high.targets, (160.0, chain_rate), strict=True
    ):
        trials = [
            replace(trial, load_name="half", offered_orders_per_s=rate)
            for trial in more.trials
        ]
        targets.append(replace(target, trials=[*target.trials, *trials]))
    loads = (*low.scenario.loads, Load("half", None, 0.5, with_fault=False))
    return replace(low, targets=targets, scenario=replace(low.scenario, loads=loads))


@pytest.mark.parametrize(
    ("chain_rate", "rates"),
    [(158.0, [160]), (80.0, [160, 80])],
)
@pytest.mark.slow
def test_the_price_of_a_chain_is_told_at_each_load(
    chain_rate: float, rates: list[float], tmp_path: Path
) -> None:
    _, reason = answer(with_a_second_load(tmp_path, chain_rate))
    *_, first, second = reason.split(". ")
    assert mentions(first, "one server")
    assert figures_in(first) == [91.5, 10.1, 4, 10]
    assert figures_in(second) == [*rates, 276, 10.1, 4, 3]
    assert mentions(second, "3 trials", "not a claim")


@pytest.mark.slow
def test_the_first_screen_says_who_had_fewer_trials_than_planned(
    tmp_path: Path,
) -> None:
    first = page_of(with_a_second_load(tmp_path)).partition("\n## ")[0]
    assert mentions(first, "fewer valid trials", "highest rate")
    assert mentions(first, "low and half", "single 6 and 6", "validators-4 6 and 3")
    whole = page_of(result_of(tmp_path / "whole", CENTRAL, CHAIN)).partition("\n## ")[0]
    assert not mentions(whole, "fewer valid trials")
    assert not mentions(whole, "highest rate")


@pytest.mark.slow
def test_the_first_table_says_what_its_figures_hold_for(tmp_path: Path) -> None:
    quiet = conditions_of_table(result_of(tmp_path / "quiet", CENTRAL, CHAIN))
    assert mentions(quiet, "medians", "10 orders", "no distance")
    assert not mentions(quiet, "worst")
    assert not mentions(quiet, "detection")
    with_deaths = conditions_of_table(analyse_run(make_run(tmp_path / "deaths")))
    assert mentions(with_deaths, "worst", "detection", "as shipped")


def test_among_several_loads_a_death_is_told_with_its_own(tmp_path: Path) -> None:
    result = analyse_run(make_run(tmp_path))
    single = result.targets[0]
    assert mentions(death_cell(result, single).text, "60 left")
    assert "server1" not in death_cell(result, single).text
    loads = tuple(Load(name, 9.0, None, with_fault=True) for name in ("low", "high"))
    result = replace(result, scenario=replace(result.scenario, loads=loads))
    single = replace(single, trials=[replace(single.shown, load_name="high")])
    told = death_cell(result, single).text
    assert mentions(told, "60 left", "kill -9", "server1", "high load")


def test_who_was_not_served_in_an_invalid_trial_is_told_apart(tmp_path: Path) -> None:
    single = analyse_run(make_run(tmp_path)).targets[0]
    late = replace(single.shown, gates=[Gate("generator lag p99", 90.0, 5.0, "ms")])
    both = unserved_of(replace(single, trials=[late, single.shown]))
    valid = unserved_of(single)
    assert valid
    assert [one for one in both if "INVALID" not in one.reason] == valid
    assert len(both) == 2 * len(valid)


@pytest.mark.slow
def test_no_percentile_is_told_that_only_the_better_trials_carry(
    tmp_path: Path,
) -> None:
    result = result_of(tmp_path, CENTRAL, CHAIN)
    chain = result.targets[1]
    assert mentions(target_line(result, chain), "95 %")
    chain.trials[0].operations["place_order"].latency.quantiles_ms[0.95] = None
    assert not mentions(target_line(result, chain), "95 %")


@pytest.mark.slow
def test_what_a_shop_carried_is_not_told_by_its_best_trial(tmp_path: Path) -> None:
    result = result_of(tmp_path, CENTRAL, CHAIN)
    best, *others = result.targets[1].trials
    result.targets[1].trials[1:] = [replace(t, goodput_orders_per_s=4) for t in others]
    assert best.goodput_orders_per_s == 10
    assert figures_in(answer_table(result).rows[1][5]) == [4, 10]
