"""Tests of the recommendation, on synthetic runs whose best answer is known.

Each case covers the whole pipeline: stored samples, `analyse_run`, the advice and its
headline. The order of the targets must not change the result.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.advice import AdviceKind, RankingCriterion
from chandlery.bench.analysis.judging.recommendation import recommend_targets
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.page import markdown_report
from chandlery.bench.report.summary import opening_summary
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    read_json,
    write_json,
)
from tests.bench.made_run import (
    KILL_S,
    SCENARIO,
    add_target,
    descriptor,
    manifest_of,
)
from tests.bench.test_cli import bench
from tests.common.wording import mentions

ROLES = {
    "single": ["server"],
    "horizontal": ["web", "web", "database"],
    "replicated": ["database", "database", "database", "balancer"],
}
Spoil = Callable[[Path], None]


@dataclass(frozen=True)
class Shop:
    """A target of a synthetic run: its order latency per trial, its outage after a kill
    (None if nothing was killed), and an optional defect in its samples.
    """

    latencies_ms: tuple[float, ...] = (10.0,)
    outage_s: float | None = None
    spoil: Spoil | None = None
    validators: int = 0
    missing: str | None = None
    clients_verify: bool = True


def steady(wait_ms: float) -> tuple[float, ...]:
    """Return the latencies of six nearly identical trials."""
    return tuple(wait_ms * (1 + share / 1000) for share in (0, 5, 2, 4, 1, 3))


def rewritten(name: str, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Spoil:
    """Return a function that applies `change` to every line of a trial's file."""

    def spoil(trial: Path) -> None:
        path = trial / name
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        path.write_text("".join(json.dumps(change(line)) + "\n" for line in lines))

    return spoil


def refused(line: dict[str, Any], reason: str = "paused") -> dict[str, Any]:
    """Turn an order's record into a rejection."""
    if line["operation"] != "place_order":
        return line
    attempts = [{**line["attempts"][0], "outcome": "failed", "error": reason}]
    return {**line, "outcome": "failed", "order": None, "attempts": attempts}


def refuses(trial: Path) -> None:
    """Make the shop reject every order."""
    rewritten("history.jsonl", refused)(trial)
    audit = read_json(trial / "audit.json")
    write_json(
        trial / "audit.json",
        {**audit, "orders": [], "total_funds_held": "0", "sold_item_count": 0},
    )


def loses_an_order(trial: Path) -> None:
    """Remove an acknowledged order from the audit."""
    audit = read_json(trial / "audit.json")
    write_json(trial / "audit.json", {**audit, "orders": audit["orders"][1:]})


def takes_no_more(trial: Path) -> None:
    """Scale the components' CPU time so that together they use as much as
    one server.
    """

    def share(line: dict[str, Any]) -> dict[str, Any]:
        parts = line["components"]
        each = [{**p, "cpu_seconds": p["cpu_seconds"] / len(parts)} for p in parts]
        return {**line, "components": each}

    rewritten("components.jsonl", share)(trial)


def stands_still(trial: Path) -> None:
    """Delay the reads that arrive between 10 s and 16 s until 16 s."""

    def wait(line: dict[str, Any]) -> dict[str, Any]:
        is_met = 10e9 <= line["intended_ns"] < 16e9 and line["operation"] == "browse"
        return {**line, "final_ns": int(16e9)} if is_met else line

    rewritten("history.jsonl", wait)(trial)


comes_late = rewritten("lag.jsonl", lambda line: {**line, "lags_us": [20_000] * 100})


def one_in(count: int, spoil: Spoil) -> Spoil:
    """Return a function that applies the defect only to trial number `count`."""
    return lambda trial: spoil(trial) if trial.name.endswith(f"-{count}") else None


def make(root: Path, shops: dict[str, Shop]) -> RunResult:
    """Store the run's samples and analyse them as the command does."""
    run = RunFolder.create(root, "made")
    trials = max(len(shop.latencies_ms) for shop in shops.values())
    text = SCENARIO.source
    if trials > 1:
        text += f'\n[trials]\ncount = {trials}\n[[load]]\nname = "low"\n'
        text += "sessions_per_s = 9\nwith_fault = true\n"
    (run.path / "scenario.toml").write_text(text)
    for name, shop in shops.items():
        add_shop(run, name, shop, trials > 1)
    write_json(run.path / MANIFEST_FILE, manifest_of(run, [*shops], text))
    return analyse_run(run)


def add_shop(run: RunFolder, name: str, shop: Shop, has_loads: bool) -> None:
    if shop.missing is not None:
        facts = {"name": name, "missing": shop.missing, "descriptor": None}
        write_json(run.target_folder(name) / "target.json", facts)
        return
    roles = ["validator"] * shop.validators or ROLES[name]
    data = descriptor("chain" if shop.validators else "central", name, roles)
    for number, wait_ms in enumerate(shop.latencies_ms, 1):
        facts_of_load = {
            "load_name": "low",
            "repetition": number,
            "sessions_per_s": 9.0,
            "with_fault": True,
        }
        add_target(run, data, wait_ms, shop.outage_s or 0.0, number)
        trial = run.trial_folder(name, number)
        if has_loads:
            facts = read_json(trial / "trial.json")
            write_json(trial / "trial.json", {**facts, **facts_of_load})
        if shop.validators and shop.clients_verify:
            facts = read_json(trial / "trial.json")
            write_json(trial / "trial.json", {**facts, "reads": "proof"})
        if shop.outage_s is None:
            (trial / "events.jsonl").unlink()
        if shop.spoil is not None:
            shop.spoil(trial)


FOR_GOOD_S = SCENARIO.phases.load_duration_s - KILL_S
CHAIN = Shop((80.0,), validators=4)
CHEAP = Shop(spoil=takes_no_more)
SLOW = Shop((4000.0,))
Best = tuple[AdviceKind, tuple[str, ...]]
"""The kind of recommendation and its targets: first those for users who trust one
operator, then the chain for those who do not.
"""
CHAIN_FOR_ALL: Best = (AdviceKind.ONE, ("v",))
NONE_HELD: Best = (AdviceKind.NONE_HELD, ())
NONE_FIT: Best = (AdviceKind.NONE_FIT, ())
UNTOLD: Best = (AdviceKind.UNTOLD, ())


def by_trust(*names: str, chain: str = "v") -> Best:
    return AdviceKind.BY_TRUST, (*names, chain)


def no_chain(*names: str) -> Best:
    return AdviceKind.NO_CHAIN, names


def best_of(result: RunResult) -> Best:
    advice = recommend_targets(result)
    names = {
        AdviceKind.BY_TRUST: advice.best_if_operator_trusted.winner_names
        + advice.best_if_operator_untrusted.winner_names,
        AdviceKind.ONE: advice.best_if_operator_untrusted.winner_names,
        AdviceKind.NO_CHAIN: advice.best_if_operator_trusted.winner_names,
    }
    return advice.kind, names.get(advice.kind, ())


RUNS: dict[str, tuple[dict[str, Shop], Best]] = {
    # The targets are all equal, or all unusable.
    "all refuse every order": (
        {"single": Shop(spoil=refuses), "v": Shop(spoil=refuses, validators=4)},
        NONE_HELD,
    ),
    "all are too slow": (
        {"single": SLOW, "v": Shop((5000.0,), validators=4)},
        NONE_HELD,
    ),
    "all lose orders": (
        {
            "single": Shop(spoil=loses_an_order),
            "v": Shop(spoil=loses_an_order, validators=4),
        },
        NONE_FIT,
    ),
    "one loses orders, the other refuses them": (
        {"single": Shop(spoil=loses_an_order), "v": Shop(spoil=refuses, validators=4)},
        NONE_FIT,
    ),
    "all are equal": (
        {
            "single": Shop(),
            "replicated": CHEAP,
            "v": Shop(spoil=takes_no_more, validators=4),
        },
        CHAIN_FOR_ALL,
    ),
    "two of one kind are equal": (
        {"single": Shop(), "replicated": CHEAP},
        no_chain("replicated", "single"),
    ),
    "equal ones beside a slower chain": (
        {"single": Shop(), "replicated": CHEAP, "v": CHAIN},
        by_trust("replicated", "single"),
    ),
    # The SLO decides.
    "a shop that refuses is never advised for being quick": (
        {"single": Shop((1.0,), spoil=refuses), "v": CHAIN},
        CHAIN_FOR_ALL,
    ),
    "nor a chain that refuses": (
        {"single": Shop(), "v": Shop((1.0,), spoil=refuses, validators=4)},
        no_chain("single"),
    ),
    "nor one that stood still while people looked": (
        {"single": Shop(spoil=stands_still), "v": CHAIN},
        CHAIN_FOR_ALL,
    ),
    "nor one that missed it in one trial of six": (
        {
            "single": Shop(steady(10), spoil=one_in(3, refuses)),
            "replicated": Shop(steady(20)),
            "v": Shop(steady(80), validators=4),
        },
        by_trust("replicated"),
    ),
    "a slow chain": (
        {"single": Shop(), "v": Shop((4000.0,), validators=4)},
        no_chain("single"),
    ),
    "a slow database": (
        {"single": Shop(), "replicated": SLOW, "v": CHAIN},
        by_trust("single"),
    ),
    "a slow server": (
        {"single": SLOW, "replicated": Shop(), "v": CHAIN},
        by_trust("replicated"),
    ),
    # Lost orders decide.
    "a server that loses an order": (
        {"single": Shop(spoil=loses_an_order), "replicated": Shop((30.0,)), "v": CHAIN},
        by_trust("replicated"),
    ),
    "a chain that loses an order": (
        {"single": Shop(), "v": Shop(spoil=loses_an_order, validators=4)},
        no_chain("single"),
    ),
    "one order lost in one trial of six": (
        {
            "single": Shop(steady(10), spoil=one_in(6, loses_an_order)),
            "v": Shop(steady(80), validators=4),
        },
        CHAIN_FOR_ALL,
    ),
    # A component fails.
    "one is dead for good": (
        {
            "single": Shop(outage_s=FOR_GOOD_S),
            "replicated": Shop((15.0,), outage_s=0.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        by_trust("replicated"),
    ),
    "its only part came back because somebody started it": (
        {
            "single": Shop((1.0,), outage_s=6.0),
            "replicated": Shop((15.0,), outage_s=0.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        by_trust("replicated"),
    ),
    "the only centralized one is dead for good": (
        {
            "single": Shop((1.0,), outage_s=FOR_GOOD_S),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        CHAIN_FOR_ALL,
    ),
    "a chain that is dead for good": (
        {
            "replicated": Shop(outage_s=0.0),
            "v": Shop((1.0,), outage_s=FOR_GOOD_S, validators=4),
        },
        by_trust("replicated"),
    ),
    "one turns people away, the other nobody": (
        {
            "horizontal": Shop((10.0,), outage_s=6.0),
            "replicated": Shop((15.0,), outage_s=0.0),
        },
        no_chain("replicated"),
    ),
    "a standby that takes over late is no reason for a chain": (
        {
            "single": Shop(outage_s=FOR_GOOD_S),
            "replicated": Shop((15.0,), outage_s=15.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        by_trust("replicated"),
    ),
    # Latency and cost decide.
    "one is plainly slower": (
        {"single": Shop((10.0,)), "replicated": Shop((40.0,)), "v": CHAIN},
        by_trust("single"),
    ),
    "the other is": (
        {"single": Shop((40.0,)), "replicated": Shop((10.0,)), "v": CHAIN},
        by_trust("replicated"),
    ),
    "a little slower in six trials": (
        {
            "horizontal": Shop(steady(10)),
            "replicated": Shop(steady(13)),
            "v": Shop(steady(80), validators=4),
        },
        by_trust("horizontal"),
    ),
    "a little slower in one trial, and dearer": (
        {"single": Shop((12.0,)), "replicated": Shop((10.0,)), "v": CHAIN},
        by_trust("single"),
    ),
    "a chain that looks slower in one trial": (
        {
            "single": Shop((40.0,)),
            "v": Shop((70.0,), spoil=takes_no_more, validators=4),
        },
        by_trust("single"),
    ),
    "a chain that is quicker": (
        {"single": Shop(steady(80)), "v": Shop(steady(10), validators=4)},
        CHAIN_FOR_ALL,
    ),
    # Trust assumptions decide.
    "a chain of one validator": (
        {"single": Shop(), "v": Shop((50.0,), validators=1)},
        no_chain("single"),
    ),
    "of two": (
        {"single": Shop(), "v": Shop((50.0,), validators=2)},
        no_chain("single"),
    ),
    "of three": (
        {"single": Shop(), "v": Shop((50.0,), validators=3)},
        no_chain("single"),
    ),
    "of one, quicker than the server": (
        {"single": Shop((50.0,)), "v": Shop((5.0,), validators=1)},
        no_chain("v"),
    ),
    "of one and of four": (
        {"single": Shop(), "u": Shop((50.0,), validators=1), "v": CHAIN},
        by_trust("single"),
    ),
    "of four and of seven": (
        {"single": Shop(), "u": Shop((200.0,), validators=7), "v": CHAIN},
        by_trust("single"),
    ),
    "a slow one of four, a good one of seven": (
        {
            "single": Shop(),
            "u": Shop((200.0,), validators=7),
            "v": Shop((4000.0,), validators=4),
        },
        by_trust("single", chain="u"),
    ),
    # Measurements are missing or invalid.
    "the server's load came late": (
        {"single": Shop(spoil=comes_late), "v": CHAIN},
        UNTOLD,
    ),
    "the chain's load came late": (
        {"single": Shop(), "v": Shop((80.0,), spoil=comes_late, validators=4)},
        UNTOLD,
    ),
    "every load came late": (
        {"single": Shop(spoil=comes_late), "replicated": Shop(spoil=comes_late)},
        UNTOLD,
    ),
    "one of three came late": (
        {"single": Shop(spoil=comes_late), "replicated": Shop(), "v": CHAIN},
        by_trust("replicated"),
    ),
    "one trial of six came late": (
        {
            "single": Shop(steady(10), spoil=one_in(2, comes_late)),
            "v": Shop(steady(80), validators=4),
        },
        by_trust("single"),
    ),
    "a chain that did not start": (
        {"single": Shop(), "validators-4": Shop(missing="no port is free")},
        UNTOLD,
    ),
    "a rung that did not start": (
        {"single": Shop(), "cdn": Shop(missing="no nginx"), "v": CHAIN},
        by_trust("single"),
    ),
    "nothing beside it": ({"single": Shop()}, no_chain("single")),
    "no chain": (
        {"single": Shop((10.0,)), "replicated": Shop((40.0,))},
        no_chain("single"),
    ),
    "no centralized shop": (
        {"u": Shop(validators=7), "v": CHAIN},
        (AdviceKind.ONE, ("u",)),
    ),
}


def shows_candles(line: dict[str, Any]) -> dict[str, Any]:
    """Make catalogue reads succeed, as standbys do even without a primary."""
    if line["operation"] != "browse":
        return line
    attempts = [{**line["attempts"][0], "outcome": "ok", "error": None}]
    return {**line, "outcome": "ok", "attempts": attempts}


def test_shop_that_serves_reads_but_no_orders_counts_as_down(tmp_path: Path) -> None:
    looks = rewritten("history.jsonl", shows_candles)
    shops = {
        "replicated": Shop(outage_s=FOR_GOOD_S, spoil=looks),
        "v": replace(CHAIN, outage_s=0.0),
    }
    result = make(tmp_path, shops)
    assert best_of(result) == CHAIN_FOR_ALL
    assert mentions(
        opening_summary(findings_of(result))[0], "PostgreSQL", "did not recover"
    )


@pytest.mark.parametrize(
    ("outage_s", "words"),
    [
        (0.0, ("downtime of 0 s",)),
        (10.0, ("downtime of 10 s",)),
        (FOR_GOOD_S - 2, ("downtime of 34 s",)),
    ],
)
def test_summary_describes_how_the_shop_survived_a_component_failure(
    outage_s: float, words: tuple[str, ...], tmp_path: Path
) -> None:
    shops = {
        "single": Shop(outage_s=FOR_GOOD_S),
        "replicated": Shop(outage_s=outage_s),
    }
    result = make(tmp_path, shops)
    assert best_of(result) == no_chain("replicated")
    assert mentions(
        opening_summary(findings_of(result))[0],
        f"replicated PostgreSQL had a {words[0]}",
    )


def test_report_command_prints_the_recommendation_and_exits_1_on_slo_miss(
    tmp_path: Path,
) -> None:
    shops = {"single": Shop(spoil=refuses), "v": CHAIN}
    result = make(tmp_path, shops)
    ran = bench("report", str(result.folder))
    assert ran.returncode == 1
    assert best_of(result) == CHAIN_FOR_ALL
    output = " ".join(ran.stdout.split())
    assert opening_summary(findings_of(result))[0] in output
    assert mentions(output, "0 of 300 orders", "0 of 300 sessions", "(paused)")


HEADLINE_WORDS = {
    AdviceKind.BY_TRUST: ("operator",),
    AdviceKind.NONE_HELD: ("no target", "SLO"),
    AdviceKind.NONE_FIT: ("no target", "recommended"),
    AdviceKind.UNTOLD: ("no recommendation",),
}


def named_in(headline: str, result: RunResult) -> tuple[str, ...]:
    """Return the targets that a headline names, in order."""
    at = {t.name: headline.find(f"({t.name})") for t in result.targets}
    return tuple(sorted((name for name in at if at[name] >= 0), key=at.__getitem__))


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.slow
def test_summary_recommends_the_same_targets_in_any_target_order(
    name: str, tmp_path: Path
) -> None:
    shops, best = RUNS[name]
    result = make(tmp_path, shops)
    assert best_of(result) == best
    # A recommendation needs repeated trials, so duplicate the single ones.
    for target in result.targets:
        if len(target.trials) == 1:
            target.trials.append(replace(target.trials[0], repetition=2))
    told, (case, names) = opening_summary(findings_of(result)), best
    assert mentions(told[0], *HEADLINE_WORDS.get(case, ()))
    assert named_in(told[0], result) == names
    for turned in permutations(result.targets):
        assert opening_summary(findings_of(replace(result, targets=[*turned]))) == told


@pytest.mark.slow
def test_recommendation_records_latency_as_the_reason_to_reject_a_slower_chain(
    tmp_path: Path,
) -> None:
    shops = {
        "validators-1": Shop(steady(10.0), validators=1),
        "validators-4": Shop(steady(40.0), validators=4),
        "validators-4-plain": Shop(steady(40.0), validators=4),
        "validators-7": Shop(steady(90.0), validators=7),
    }
    result = make(tmp_path, shops)
    tied = ("validators-4", "validators-4-plain")
    assert best_of(result) == (AdviceKind.BY_TRUST, ("validators-1", *tied))
    assert recommend_targets(
        result
    ).best_if_operator_untrusted.eliminated_by_criterion == (
        (RankingCriterion.LATENCY, ("validators-7",)),
    )
    assert named_in(opening_summary(findings_of(result))[0], result) == (
        "validators-1",
        *tied,
    )


@pytest.mark.parametrize("clients_verify", [False, True])
def test_trust_is_claimed_only_for_verifying_clients_and_with_their_latency(
    tmp_path: Path, clients_verify: bool
) -> None:
    chain = Shop((80.0, 80.0), validators=4, clients_verify=clients_verify)
    result = make(tmp_path, {"single": Shop((10.0, 10.0)), "v": chain})
    headline = opening_summary(findings_of(result))[0]
    report = markdown_report(findings_of(result))
    if clients_verify:
        assert mentions(headline, "without one", "(v)", "80.1 ms")
        assert "any 3 of 4 operators, at a median latency of 80.1 ms" in report
    else:
        assert named_in(headline, result) == ("single",)
        assert "the node that you ask" in report
        assert "3 of 4 operators" not in report
        assert "no single operator |" not in report
