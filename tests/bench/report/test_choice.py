"""Tests of the choice, on stored synthetic runs whose right answer is known."""

import json
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import permutations, product
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.audit.orders import CheckResult
from chandlery.bench.analysis.failures.findings import analyse_failures
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.choice import analyse_choice, qualified
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.answer import answer_text
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import markdown_report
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
SLOW = Shop((4000.0,))
SURVIVING_CHAIN = replace(CHAIN, outage_s=0.0)
Chosen = list[list[str]]


def chosen_in(result: RunResult) -> Chosen:
    """Return the names of the chosen targets without faults, and for each fault."""
    choice = findings_of(result).choice
    fits = (qualified(choice.options, needs) for needs in [(), *zip(choice.faults)])
    return [[one.name for one in fit if one.cost == fit[0].cost] for fit in fits]


def shows_candles(line: dict[str, Any]) -> dict[str, Any]:
    """Make catalogue reads succeed, as standbys do even without a primary."""
    if line["operation"] != "browse":
        return line
    attempts = [{**line["attempts"][0], "outcome": "ok", "error": None}]
    return {**line, "outcome": "ok", "attempts": attempts}


RUNS: dict[str, tuple[dict[str, Shop], Chosen]] = {
    "all refuse orders or are too slow": (
        {"single": Shop(spoil=refuses), "v": replace(SLOW, validators=4)},
        [[]],
    ),
    "the fewest servers win against a lower latency": (
        {"single": Shop((40.0,)), "replicated": Shop(), "v": CHAIN},
        [["single"]],
    ),
    "equal costs are a tie": (
        {"replicated": Shop(), "v": replace(CHAIN, clients_verify=False)},
        [["replicated", "v"]],
    ),
    "verifying clients cost more": (
        {"u": CHAIN, "v": replace(CHAIN, clients_verify=False)},
        [["v"]],
    ),
    "reads stall": ({"single": Shop(spoil=stands_still), "v": CHAIN}, [["v"]]),
    "one trial of two misses the SLO": (
        {"single": Shop((10.0, 10.0), spoil=one_in(2, refuses)), "v": CHAIN},
        [["v"]],
    ),
    "the only trial is invalid": (
        {"single": Shop(spoil=comes_late), "v": CHAIN},
        [["v"]],
    ),
    "a target did not start": ({"cdn": Shop(missing="no nginx"), "v": CHAIN}, [["v"]]),
    "the only server stays down": (
        {"single": Shop(outage_s=FOR_GOOD_S), "v": SURVIVING_CHAIN},
        [["single"], ["v"]],
    ),
    "the only server is back because the benchmark restarted it": (
        {"single": Shop(outage_s=6.0), "v": SURVIVING_CHAIN},
        [["single"], ["v"]],
    ),
    "a standby takes over late": (
        {"replicated": Shop(outage_s=15.0), "v": SURVIVING_CHAIN},
        [["replicated"], ["replicated"]],
    ),
    "only reads are served": (
        {
            "replicated": Shop(
                outage_s=FOR_GOOD_S, spoil=rewritten("history.jsonl", shows_candles)
            ),
            "v": replace(CHAIN, outage_s=FOR_GOOD_S),
        },
        [["replicated"], []],
    ),
}


@pytest.mark.parametrize("name", RUNS)
@pytest.mark.slow
def test_cheapest_setup_that_meets_the_need_is_chosen_in_any_order(name, tmp_path):
    shops, chosen = RUNS[name]
    result = make(tmp_path, shops)
    for targets in permutations(result.targets):
        assert chosen_in(replace(result, targets=[*targets])) == chosen


@pytest.mark.slow
def test_one_changed_outcome_in_a_stored_run_changes_the_choice_and_its_reason(
    tmp_path,
):
    shops = {
        "single": Shop(outage_s=FOR_GOOD_S),
        "replicated": Shop((15.0,), outage_s=15.0),
        "v": replace(SURVIVING_CHAIN, validators=7),
    }
    result = make(tmp_path, shops)
    before = answer_text(findings_of(result))
    assert mentions(before, "choose replicated PostgreSQL", "15 s", "shorter")
    loses_an_order(result.folder / "targets/replicated/trial-1")
    findings = findings_of(analyse_run(RunFolder.open(result.folder)))
    assert run_as_json(findings)["answer"]["choices"][1] == {
        "need": "process kill",
        "qualified": ["v"],
        "chosen": ["v"],
        "next_cheaper": "replicated",
    }
    line = answer_text(findings)
    assert mentions(line, "choose the 7-validator blockchain", "higher latency")
    assert "replicated" not in line
    assert line in markdown_report(findings)
    assert line in " ".join(bench("report", str(result.folder)).stdout.split())


@pytest.mark.parametrize(
    ("waits_ms", "is_named"),
    [((10.0, 10.0), True), ((70.0, 70.0), False), ((10.0,), False)],
)
def test_run_without_faults_chooses_nothing_and_names_only_a_clear_winner(
    tmp_path, waits_ms, is_named
):
    chain = Shop((80.0,) * len(waits_ms), validators=1)
    shops = {"v": chain, "replicated": Shop(waits_ms)}
    answer = run_as_json(findings_of(make(tmp_path, shops)))["answer"]
    assert "choose" not in answer["headline"]
    assert answer["choices"][0]["chosen"] == []
    assert ("Replicated PostgreSQL had the lowest" in answer["headline"]) is is_named


def with_faults(trial, **changes):
    return replace(trial, faults=[replace(f, **changes) for f in trial.faults])


def invalid(trial):
    check = trial.validity_checks[0]
    failed = replace(check, measured_value=check.max_allowed_value + 1e6)
    return replace(trial, validity_checks=[failed])


WORSENINGS = (
    invalid,
    lambda trial: replace(trial, order_verdict=None),
    lambda trial: replace(trial, correctness_checks=[CheckResult("lost", False, "")]),
    lambda trial: replace(trial, slo_verdict=replace(trial.slo_verdict, is_met=False)),
    lambda trial: with_faults(trial, overload_before_fault="it fell behind"),
    lambda trial: with_faults(trial, generator_limited_after_fault_s=9.0),
)


@pytest.mark.slow
def test_worse_evidence_never_gives_a_better_choice(tmp_path):
    twice = (10.0, 10.0)
    shops = {
        "single": Shop(twice, outage_s=6.0),
        "horizontal": Shop(twice, outage_s=FOR_GOOD_S),
        "replicated": Shop(twice, outage_s=15.0),
        "v": Shop(twice, outage_s=0.0, validators=7),
    }
    stored = make(tmp_path, shops)
    # One trial recovered, which must not hide the other when that becomes invalid.
    stored.targets[1].trials[1] = stored.targets[2].trials[1]
    generator = random.Random(1)
    throughput = findings_of(stored).throughput
    outcomes = set()

    def fit(result):
        faults = analyse_failures(result, throughput.run).faults
        choice = analyse_choice(result, throughput, faults)
        return {
            (option.name, needs)
            for option in choice.options
            for needs in [(), ("process kill",)]
            if qualified([option], needs)
        }

    steps = [*product(range(len(shops)), range(len(twice)), WORSENINGS)]
    for first in steps:
        targets = [replace(t, trials=[*t.trials]) for t in stored.targets]
        result = replace(stored, targets=targets)
        before = fit(result)
        for target, index, worsen in [first, *generator.sample(steps, 3)]:
            trials = targets[target].trials
            trials[index] = worsen(trials[index])
            after = fit(result)
            assert after <= before
            before = after
        outcomes.add(str(chosen_in(result)[1]))
    assert outcomes == {"['replicated']", "['v']", "[]"}


@pytest.mark.parametrize(
    "worsen",
    [
        invalid,
        lambda trial: replace(trial, order_verdict=None),
        lambda trial: with_faults(trial, impact=None, not_injected_reason="no"),
    ],
)
def test_survival_needs_a_valid_and_audited_trial_with_the_fault(tmp_path, worsen):
    result = make(tmp_path, {"v": SURVIVING_CHAIN})
    assert chosen_in(result)[1] == ["v"]
    trials = result.targets[0].trials
    trials[:] = map(worsen, trials)
    assert chosen_in(result)[1] == []
    assert "It survived" not in answer_text(findings_of(result))
