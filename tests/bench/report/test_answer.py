"""What a run shows: whom one has to trust, and what many trials allow to say."""

import json
from dataclasses import replace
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
from chandlery.bench.analysis.trial import Gate
from chandlery.bench.report.answer import (
    against_each,
    answer,
    answer_table,
    comparisons,
    death_cell,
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
from chandlery.bench.report.sections import unserved_of
from chandlery.bench.results.descriptor import parse_descriptor
from chandlery.bench.workload.scenario import Load
from chandlery.node.chain.validators import quorum as quorum_of_nodes
from tests.bench.made_run import descriptor, make_run, make_series
from tests.bench.report.test_page import Loads, words_of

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
    assert "acknowledged within 91.5 ms [88" in words
    assert "(low load, medians of 6 trials)." in words


def test_a_ratio_is_claimed_with_its_interval(result: RunResult) -> None:
    first, _, cpu = comparisons(result)
    assert "the median wait for an order was 9.1" in first
    assert "(medians of 6 and 6 trials; ratio in [8.55, 9.89])" in first
    assert "the CPU for an order was 4 times as much on validators-4" in cpu


@pytest.mark.parametrize(
    ("chain", "words"),
    [
        (
            [5.0, 30.0, 8.0, 25.0, 9.0, 40.0],
            "not distinguished; ratio in [",
        ),
        (
            [10.1, 10.0, 10.2, 9.9, 10.0, 10.1],
            "is equivalent on validators-4 and",
        ),
        (CHAIN[:5], "of 5 trials: not a claim"),
    ],
)
def test_nothing_is_claimed_that_an_interval_does_not_carry(
    chain: list[float], words: str, tmp_path: Path
) -> None:
    result = result_of(tmp_path, CENTRAL, chain)
    assert words in comparisons(result)[0]
    first_screen = against_each(result)[1]
    is_slower = chain == CHAIN[:5]  # nine times as long, but no interval
    assert ("an order waits" in first_screen) is is_slower
    assert "[" not in first_screen.partition("an order takes")[0]


def test_the_first_screen_tells_what_speaks_against_each(result: RunResult) -> None:
    single, chain = against_each(result)
    assert chain.startswith("Against validators-4: any 2 of its 4 validators")
    assert "an order waits 9.1 [8.55, 9.89] times as long as on single" in chain
    assert single.startswith("Against single: its operator can rewrite")
    page = words_of(write_page(result, result.folder / "r.html").read_text())
    assert page.index(chain[:40]) < page.index("What was found")
    assert page.index(single[:40]) < page.index("What was found")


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
    assert any("single, trial 2 is INVALID" in line for line in limits_of(result))
    page = words_of(write_page(result, run.path / "r.html").read_text())
    assert "INVALID: generator lag p99 30 ms" in page
    assert "not a claim" in comparisons(result)[0]
    told = summary_lines(result)
    assert any(line.startswith("  INVALID, low load, trial 2: gen") for line in told)
    assert told[-1] == WHAT_IS_INVALID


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
    assert "was 19" in after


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
    assert "The median wait for an order, by load" in page
    assert "CPU for an order, by load" in page
    assert page.count("The figures of this chart") == page.count("<figure>") > 4
    assert "standard size" in page
    assert summary_lines(result)


def crash(*roles: str) -> str:
    return trust_of(parse_descriptor(descriptor("central", "r", list(roles)))).crash


def test_a_part_that_is_there_once_stops_everything() -> None:
    assert crash("server") == "none (the only server stops it)"
    assert (
        crash("web", "database") == "none (the only web and the only database stop it)"
    )


def test_of_several_any_one_may_die_and_a_cache_may() -> None:
    told = crash("database", "database", "balancer", "cache")
    assert told == (
        "any one of 2 of role database; the only cache (the only balancer stops it)"
    )


def test_a_chain_bears_a_third_of_crashes_or_liars() -> None:
    for count, survived in ((1, "none"), (3, "none"), (4, "any 1 of 4 validators")):
        chain = parse_descriptor(descriptor("chain", "v", ["validator"] * count))
        assert trust_of(chain).crash == survived


def harm(count: int, is_verified: bool = True) -> str:
    chain = parse_descriptor(descriptor("chain", "v", ["validator"] * count))
    return weakness(chain, is_verified)


def test_what_colluding_validators_could_do_follows_from_the_quorum() -> None:
    assert [quorum(n) for n in range(1, 30)] == [
        quorum_of_nodes(n) for n in range(1, 30)
    ]
    assert "as the operator of a database can" in harm(1)
    assert harm(2) == (
        "any one of its 2 validators can stop it or keep an order out, and both of its "
        "validators together can make two histories final"
    )
    assert "any one of its 3 validators can make two histories final" in harm(3)
    assert harm(4) == (
        "any 2 of its 4 validators together can stop it or keep an order out, and make "
        "two histories final"
    )
    assert harm(7).startswith("any 3 of its 7 validators together")


def test_shoppers_who_believe_one_node_are_told_what_they_give_away() -> None:
    assert "believed the one node they asked" in harm(4, is_verified=False)
    assert "believed" not in harm(4)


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
    [(158.0, "160 orders a second"), (80.0, "160 orders a second (the chain at 80)")],
)
def test_the_price_of_a_chain_is_told_at_each_load(
    chain_rate: float, rates: str, tmp_path: Path
) -> None:
    _, reason = answer(with_a_second_load(tmp_path, chain_rate))
    first, _, second = reason.partition(", beside one server at 10 orders a second. ")
    assert first.endswith("not 10.1 ms, and took 4 times the computing")
    assert second == (
        f"At {rates} an order waited 276 ms there, not 10.1 ms, and took 4 times the "
        "computing (of 3 trials: not a claim)."
    )


def test_the_first_screen_says_who_had_fewer_trials_than_planned(
    tmp_path: Path,
) -> None:
    first = page_of(with_a_second_load(tmp_path)).partition("## What was found")[0]
    assert "Fewer valid trials were had" in first
    assert "at the low and half load: single 6 and 6; validators-4 6 and 3." in first
    assert "(but for loads that follow each one's highest rate)" in first
    whole = page_of(result_of(tmp_path / "whole", CENTRAL, CHAIN))
    assert "Fewer valid trials" not in whole
    assert "but for loads" not in whole


def test_the_first_table_says_what_its_figures_hold_for(tmp_path: Path) -> None:
    quiet = conditions_of_table(result_of(tmp_path / "quiet", CENTRAL, CHAIN))
    assert quiet == (
        "Waiting and computing are medians at 10 orders a second, with no distance "
        "between machines."
    )
    with_deaths = conditions_of_table(analyse_run(make_run(tmp_path / "deaths")))
    assert "the worst is told" in with_deaths
    assert "Detection timers are as shipped" in with_deaths


def test_among_several_loads_a_death_is_told_with_its_own(tmp_path: Path) -> None:
    result = analyse_run(make_run(tmp_path))
    single = result.targets[0]
    assert death_cell(result, single).text.endswith("60 left")
    loads = tuple(Load(name, 9.0, None, with_fault=True) for name in ("low", "high"))
    result = replace(result, scenario=replace(result.scenario, loads=loads))
    single = replace(single, trials=[replace(single.shown, load_name="high")])
    told = death_cell(result, single).text
    assert told.endswith("60 left (kill -9 of server1, at the high load)")


def test_who_was_not_served_in_an_invalid_trial_is_told_apart(tmp_path: Path) -> None:
    single = analyse_run(make_run(tmp_path)).targets[0]
    late = replace(single.shown, gates=[Gate("generator lag p99", 90.0, 5.0, "ms")])
    both = unserved_of(replace(single, trials=[late, single.shown]))
    valid = unserved_of(single)
    assert valid
    assert [one for one in both if "INVALID" not in one.reason] == valid
    assert len(both) == 2 * len(valid)


def test_no_percentile_is_told_that_only_the_better_trials_carry(
    tmp_path: Path,
) -> None:
    result = result_of(tmp_path, CENTRAL, CHAIN)
    chain = result.targets[1]
    assert "95 % within" in target_line(result, chain)
    chain.trials[0].operations["place_order"].latency.quantiles_ms[0.95] = None
    assert "95 % within" not in target_line(result, chain)


def test_what_a_shop_carried_is_not_told_by_its_best_trial(tmp_path: Path) -> None:
    result = result_of(tmp_path, CENTRAL, CHAIN)
    best, *others = result.targets[1].trials
    result.targets[1].trials[1:] = [replace(t, goodput_orders_per_s=4) for t in others]
    assert best.goodput_orders_per_s == 10
    assert answer_table(result).rows[1][5] == "4/s of 10/s offered"
