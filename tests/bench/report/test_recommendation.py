"""Which shop a run advises: made-up runs whose best answer is known.

Each goes the whole way: stored samples, `analyse_run`, the sentence. No order of the
targets may change it.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.answer import answer, death_cell
from chandlery.bench.results.folder import MANIFEST, RunFolder, read_json, write_json
from tests.bench.made_run import (
    KILL_S,
    SCENARIO,
    add_target,
    descriptor,
    manifest_of,
)
from tests.bench.test_cli import bench

ROLES = {
    "single": ["server"],
    "horizontal": ["web", "web", "database"],
    "replicated": ["database", "database", "database", "balancer"],
}
Spoil = Callable[[Path], None]


@dataclass(frozen=True)
class Shop:
    """One target of a made-up run: what every order took in each trial, for how long
    nobody was served after a part was killed (None: nothing was), and what is wrong
    with its samples."""

    waits_ms: tuple[float, ...] = (10.0,)
    outage_s: float | None = None
    spoil: Spoil | None = None
    validators: int = 0
    missing: str | None = None


def steady(wait_ms: float) -> tuple[float, ...]:
    """Six trials that hardly differ."""
    return tuple(wait_ms * (1 + share / 1000) for share in (0, 5, 2, 4, 1, 3))


def rewritten(name: str, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Spoil:
    """Every line of a trial's file, changed."""

    def spoil(trial: Path) -> None:
        path = trial / name
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        path.write_text("".join(json.dumps(change(line)) + "\n" for line in lines))

    return spoil


def refused(line: dict[str, Any], reason: str = "paused") -> dict[str, Any]:
    """An order that the shop did not take."""
    if line["operation"] != "place_order":
        return line
    attempts = [{**line["attempts"][0], "outcome": "failed", "error": reason}]
    return {**line, "outcome": "failed", "order": None, "attempts": attempts}


def refuses(trial: Path) -> None:
    """Not one order is taken."""
    rewritten("history.jsonl", refused)(trial)
    audit = read_json(trial / "audit.json")
    write_json(
        trial / "audit.json", {**audit, "orders": [], "held": "0", "stock_taken": 0}
    )


def loses_an_order(trial: Path) -> None:
    """An acknowledged order is not there."""
    audit = read_json(trial / "audit.json")
    write_json(trial / "audit.json", {**audit, "orders": audit["orders"][1:]})


def takes_no_more(trial: Path) -> None:
    """All of its parts together use as much CPU as one server."""

    def share(line: dict[str, Any]) -> dict[str, Any]:
        parts = line["components"]
        each = [{**p, "cpu_seconds": p["cpu_seconds"] / len(parts)} for p in parts]
        return {**line, "components": each}

    rewritten("components.jsonl", share)(trial)


def stands_still(trial: Path) -> None:
    """Who comes between the 10th and the 16th second waits until that is over."""

    def wait(line: dict[str, Any]) -> dict[str, Any]:
        is_met = 10e9 <= line["intended_ns"] < 16e9 and line["operation"] == "browse"
        return {**line, "final_ns": int(16e9)} if is_met else line

    rewritten("history.jsonl", wait)(trial)


comes_late = rewritten("lag.jsonl", lambda line: {**line, "lags_us": [20_000] * 100})


def one_in(count: int, spoil: Spoil) -> Spoil:
    """Only every so-manieth trial is spoiled."""
    return lambda trial: spoil(trial) if trial.name.endswith(f"-{count}") else None


def make(root: Path, shops: dict[str, Shop]) -> RunResult:
    """Store the run's samples, and read them as the command does."""
    run = RunFolder.create(root, "made")
    trials = max(len(shop.waits_ms) for shop in shops.values())
    text = SCENARIO.source
    if trials > 1:
        text += f'\n[trials]\ncount = {trials}\n[[load]]\nname = "low"\n'
        text += "sessions_per_s = 9\nwith_fault = true\n"
    (run.path / "scenario.toml").write_text(text)
    for name, shop in shops.items():
        add_shop(run, name, shop, trials > 1)
    write_json(run.path / MANIFEST, manifest_of(run, [*shops], text))
    return analyse_run(run)


def add_shop(run: RunFolder, name: str, shop: Shop, has_loads: bool) -> None:
    if shop.missing is not None:
        facts = {"name": name, "missing": shop.missing, "descriptor": None}
        write_json(run.target(name) / "target.json", facts)
        return
    roles = ["validator"] * shop.validators or ROLES[name]
    data = descriptor("chain" if shop.validators else "central", name, roles)
    for number, wait_ms in enumerate(shop.waits_ms, 1):
        facts_of_load = {
            "load_name": "low",
            "repetition": number,
            "sessions_per_s": 9.0,
            "with_fault": True,
        }
        add_target(run, data, wait_ms, shop.outage_s or 0.0, number)
        trial = run.trial(name, number)
        if has_loads:
            facts = read_json(trial / "trial.json")
            write_json(trial / "trial.json", {**facts, **facts_of_load})
        if shop.outage_s is None:
            (trial / "events.jsonl").unlink()
        if shop.spoil is not None:
            shop.spoil(trial)


FOR_GOOD_S = SCENARIO.phases.load_s - KILL_S
CHAIN = Shop((80.0,), validators=4)
CHEAP = Shop(spoil=takes_no_more)
SLOW = Shop((4000.0,))
TRUST = " if one operator may keep the books, else a chain of 4 validators."
NO_CHAIN = "nothing here speaks for a chain"
UNTOLD = "cannot be told from this run"

RUNS: dict[str, tuple[dict[str, Shop], str]] = {
    # All alike, or all useless.
    "all refuse every order": (
        {"single": Shop(spoil=refuses), "v": Shop(spoil=refuses, validators=4)},
        "None of these held the objective.",
    ),
    "all are too slow": (
        {"single": SLOW, "v": Shop((5000.0,), validators=4)},
        "None of these held the objective.",
    ),
    "all lose orders": (
        {
            "single": Shop(spoil=loses_an_order),
            "v": Shop(spoil=loses_an_order, validators=4),
        },
        "None of these can be advised.",
    ),
    "one loses orders, the other refuses them": (
        {"single": Shop(spoil=loses_an_order), "v": Shop(spoil=refuses, validators=4)},
        "None of these can be advised.",
    ),
    "all are equal": (
        {
            "single": Shop(),
            "replicated": CHEAP,
            "v": Shop(spoil=takes_no_more, validators=4),
        },
        "Take a chain of 4 validators.",
    ),
    "two of one kind are equal": (
        {"single": Shop(), "replicated": CHEAP},
        "Take a replicated database or one server.",
    ),
    "equal ones beside a slower chain": (
        {"single": Shop(), "replicated": CHEAP, "v": CHAIN},
        f"Take a replicated database or one server{TRUST}",
    ),
    # The objective.
    "a shop that refuses is never advised for being quick": (
        {"single": Shop((1.0,), spoil=refuses), "v": CHAIN},
        "Take a chain of 4 validators.",
    ),
    "nor a chain that refuses": (
        {"single": Shop(), "v": Shop((1.0,), spoil=refuses, validators=4)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "nor one that stood still while people looked": (
        {"single": Shop(spoil=stands_still), "v": CHAIN},
        "Take a chain of 4 validators.",
    ),
    "nor one that missed it in one trial of six": (
        {
            "single": Shop(steady(10), spoil=one_in(3, refuses)),
            "replicated": Shop(steady(20)),
            "v": Shop(steady(80), validators=4),
        },
        f"Take a replicated database{TRUST}",
    ),
    "a slow chain": (
        {"single": Shop(), "v": Shop((4000.0,), validators=4)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "a slow database": (
        {"single": Shop(), "replicated": SLOW, "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "a slow server": (
        {"single": SLOW, "replicated": Shop(), "v": CHAIN},
        f"Take a replicated database{TRUST}",
    ),
    # What is lost.
    "a server that loses an order": (
        {"single": Shop(spoil=loses_an_order), "replicated": Shop((30.0,)), "v": CHAIN},
        f"Take a replicated database{TRUST}",
    ),
    "a chain that loses an order": (
        {"single": Shop(), "v": Shop(spoil=loses_an_order, validators=4)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "one order lost in one trial of six": (
        {
            "single": Shop(steady(10), spoil=one_in(6, loses_an_order)),
            "v": Shop(steady(80), validators=4),
        },
        "Take a chain of 4 validators.",
    ),
    # A part dies.
    "one is dead for good": (
        {
            "single": Shop(outage_s=FOR_GOOD_S),
            "replicated": Shop((15.0,), outage_s=0.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        f"Take a replicated database{TRUST}",
    ),
    "its only part came back because somebody started it": (
        {
            "single": Shop((1.0,), outage_s=6.0),
            "replicated": Shop((15.0,), outage_s=0.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        f"Take a replicated database{TRUST}",
    ),
    "the only centralized one is dead for good": (
        {
            "single": Shop((1.0,), outage_s=FOR_GOOD_S),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        "Take a chain of 4 validators.",
    ),
    "a chain that is dead for good": (
        {
            "replicated": Shop(outage_s=0.0),
            "v": Shop((1.0,), outage_s=FOR_GOOD_S, validators=4),
        },
        f"Take a replicated database{TRUST}",
    ),
    "one turns people away, the other nobody": (
        {
            "horizontal": Shop((10.0,), outage_s=6.0),
            "replicated": Shop((15.0,), outage_s=0.0),
        },
        "Take a replicated database.",
    ),
    "a standby that takes over late is no reason for a chain": (
        {
            "single": Shop(outage_s=FOR_GOOD_S),
            "replicated": Shop((15.0,), outage_s=15.0),
            "v": Shop((80.0,), outage_s=0.0, validators=4),
        },
        f"Take a replicated database{TRUST}",
    ),
    # Waiting and cost.
    "one is plainly slower": (
        {"single": Shop((10.0,)), "replicated": Shop((40.0,)), "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "the other is": (
        {"single": Shop((40.0,)), "replicated": Shop((10.0,)), "v": CHAIN},
        f"Take a replicated database{TRUST}",
    ),
    "a little slower in six trials": (
        {
            "horizontal": Shop(steady(10)),
            "replicated": Shop(steady(13)),
            "v": Shop(steady(80), validators=4),
        },
        f"Take several web servers on one database{TRUST}",
    ),
    "a little slower in one trial, and dearer": (
        {"single": Shop((13.0,)), "replicated": Shop((10.0,)), "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "a chain that looks slower in one trial": (
        {
            "single": Shop((40.0,)),
            "v": Shop((70.0,), spoil=takes_no_more, validators=4),
        },
        f"Take one server{TRUST}",
    ),
    "a chain that is quicker": (
        {"single": Shop(steady(80)), "v": Shop(steady(10), validators=4)},
        "Take a chain of 4 validators.",
    ),
    # Whom one has to trust.
    "a chain of one validator": (
        {"single": Shop(), "v": Shop((50.0,), validators=1)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "of two": (
        {"single": Shop(), "v": Shop((50.0,), validators=2)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "of three": (
        {"single": Shop(), "v": Shop((50.0,), validators=3)},
        f"Take one server: {NO_CHAIN}.",
    ),
    "of one, quicker than the server": (
        {"single": Shop((50.0,)), "v": Shop((5.0,), validators=1)},
        "Nothing here speaks for a chain.",
    ),
    "of one and of four": (
        {"single": Shop(), "u": Shop((50.0,), validators=1), "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "of four and of seven": (
        {"single": Shop(), "u": Shop((200.0,), validators=7), "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "a slow one of four, a good one of seven": (
        {
            "single": Shop(),
            "u": Shop((200.0,), validators=7),
            "v": Shop((4000.0,), validators=4),
        },
        "Take one server if one operator may keep the books, else a chain of 7 "
        "validators.",
    ),
    # What was not measured.
    "the server's load came late": (
        {"single": Shop(spoil=comes_late), "v": CHAIN},
        f"Which to take {UNTOLD}.",
    ),
    "the chain's load came late": (
        {"single": Shop(), "v": Shop((80.0,), spoil=comes_late, validators=4)},
        f"Which to take {UNTOLD}.",
    ),
    "every load came late": (
        {"single": Shop(spoil=comes_late), "replicated": Shop(spoil=comes_late)},
        f"Which to take {UNTOLD}.",
    ),
    "one of three came late": (
        {"single": Shop(spoil=comes_late), "replicated": Shop(), "v": CHAIN},
        f"Take a replicated database{TRUST}",
    ),
    "one trial of six came late": (
        {
            "single": Shop(steady(10), spoil=one_in(2, comes_late)),
            "v": Shop(steady(80), validators=4),
        },
        f"Take one server{TRUST}",
    ),
    "a chain that did not start": (
        {"single": Shop(), "validators-4": Shop(missing="no port is free")},
        f"Which to take {UNTOLD}.",
    ),
    "a rung that did not start": (
        {"single": Shop(), "cdn": Shop(missing="no nginx"), "v": CHAIN},
        f"Take one server{TRUST}",
    ),
    "nothing beside it": ({"single": Shop()}, "One server held the objective."),
    "no chain": (
        {"single": Shop((10.0,)), "replicated": Shop((40.0,))},
        "Take one server.",
    ),
    "no centralized shop": (
        {"u": Shop(validators=7), "v": CHAIN},
        "Take a chain of 7 validators.",
    ),
}


def shows_candles(line: dict[str, Any]) -> dict[str, Any]:
    """Standbys answer looks at the shelf, also without a primary."""
    if line["operation"] != "browse":
        return line
    attempts = [{**line["attempts"][0], "outcome": "ok", "error": None}]
    return {**line, "outcome": "ok", "attempts": attempts}


def test_a_shop_that_only_shows_its_candles_is_closed(tmp_path: Path) -> None:
    looks = rewritten("history.jsonl", shows_candles)
    shops = {
        "replicated": Shop(outage_s=FOR_GOOD_S, spoil=looks),
        "v": replace(CHAIN, outage_s=0.0),
    }
    headline, reason = answer(make(tmp_path, shops))
    assert headline == "Take a chain of 4 validators."
    assert "nobody can buy for as long as" in reason
    assert "serve again" not in reason


@pytest.mark.parametrize(
    ("outage_s", "told"),
    [
        (0.0, "; a replicated database serves on."),
        (10.0, "; a replicated database serves again after 10 s."),
        (FOR_GOOD_S - 2, "; a replicated database had only begun to serve again when"),
    ],
)
def test_how_a_shop_outlived_a_part_is_told_as_it_was(
    outage_s: float, told: str, tmp_path: Path
) -> None:
    shops = {
        "single": Shop(outage_s=FOR_GOOD_S),
        "replicated": Shop(outage_s=outage_s),
    }
    headline, reason = answer(make(tmp_path, shops))
    assert headline == "Take a replicated database."
    assert told in reason


def test_two_of_one_kind_are_told_apart_by_name(tmp_path: Path) -> None:
    shops = {"single": Shop((10.0,)), "horizontal": Shop((50.0,))}
    result = make(tmp_path, shops)
    other = result.targets[1]
    assert other.descriptor is not None
    twin = replace(other, descriptor=replace(other.descriptor, rung="single"))
    headline, reason = answer(replace(result, targets=[result.targets[0], twin]))
    assert headline == "Take one server (single)."
    assert "not 50 ms as on one server (horizontal)" in reason


def test_the_command_says_it_first_and_its_exit_code_tells_of_a_miss(
    tmp_path: Path,
) -> None:
    shops = {"single": Shop(spoil=refuses), "v": CHAIN}
    ran = bench("report", str(make(tmp_path, shops).folder))
    assert ran.returncode == 1
    assert ran.stdout.split("\n")[1] == "Take a chain of 4 validators."
    assert "0 of 300 orders served and 0 of 300 visits served (paused)" in ran.stdout
    told = "warm-up included, unserved: 760 times place order, paused"
    assert told in ran.stdout


@pytest.mark.parametrize("name", RUNS)
def test_a_made_up_run_gives_its_best_answer_in_any_order(
    name: str, tmp_path: Path
) -> None:
    shops, best = RUNS[name]
    result = make(tmp_path, shops)
    told = answer(result)
    assert told[0] == best, told[1]
    for turned in permutations(result.targets):
        assert answer(replace(result, targets=[*turned])) == told


def test_the_price_of_a_chain_is_told_beside_the_quickest_that_it_beat(
    tmp_path: Path,
) -> None:
    shops = {
        "horizontal": Shop((30.0,), outage_s=FOR_GOOD_S),
        "single": Shop((10.0,), outage_s=FOR_GOOD_S),
        "v": replace(CHAIN, outage_s=0.0),
    }
    _, reason = answer(make(tmp_path, shops))
    assert reason.partition("there, not ")[2].startswith("10"), reason


def test_among_chains_alone_each_choice_has_its_reason(tmp_path: Path) -> None:
    shops = {
        "validators-1": Shop(steady(10.0), validators=1),
        "validators-4": Shop(steady(40.0), validators=4),
        "validators-4-plain": Shop(steady(40.0), validators=4),
        "validators-7": Shop(steady(90.0), validators=7),
    }
    headline, reason = answer(make(tmp_path, shops))
    assert headline.startswith("Take a chain of 1 validator if one operator may keep")
    assert "on a chain of 4 validators, not 90.3 ms as on a chain of 7" in reason
    assert "without TLS is better cannot be told from this run" in reason
    assert "Only on a chain of four or more validators can nobody alone" in reason
    assert reason.count("can stop it") == 1
    assert "4 times the computing, beside a chain of 1 validator" in reason


def test_a_shop_that_stays_closed_has_no_time_after_which_it_is_back(
    tmp_path: Path,
) -> None:
    def stays_dead(trial: Path) -> None:
        events = trial / "events.jsonl"
        events.write_text("".join(events.read_text().splitlines(keepends=True)[:-1]))

    result = make(tmp_path, {"single": Shop(outage_s=FOR_GOOD_S, spoil=stays_dead)})
    assert "until the load ended" in death_cell(result, result.targets[0]).text
