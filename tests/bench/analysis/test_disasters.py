"""Tests of what disasters do to a run's findings and verdict, on synthetic runs."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.failures.disasters import disaster_facts
from chandlery.bench.analysis.failures.figures import fault_trials_as_json
from chandlery.bench.analysis.failures.outcome import fault_outcome
from chandlery.bench.analysis.judging.verdict import judge_run
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.workload.fault_kinds import NOT_HELD_BACK_REASON
from chandlery.common.commands import ExitCode
from tests.bench.made_run import (
    KILL_S,
    SCENARIO,
    add_target,
    descriptor,
    manifest_of,
)

SETUPS = {
    "single": ("central", ["server"]),
    "redundant": ("central", ["database", "database", "database", "web"]),
    "validators-4": ("chain", ["validator"] * 4),
    "validators-4-proven": ("chain", ["validator"] * 4),
}
DURATION_S = 5


def at_ns(after_fault_s):
    return int((KILL_S + after_fault_s) * 1e9)


def fault_events(kind, component, after_s=0, **done):
    stages = [
        (0, "asked", {}),
        (0.1, "done", {"evidence": "it took effect"}),
        (DURATION_S, "evidence", done),
        (DURATION_S, "running", {}),
    ]
    common = {"fault": kind, "component": component}
    return [
        {"at_ns": at_ns(after_s + offset_s), "event": event, **common, **details}
        for offset_s, event, details in stages
    ]


def disaster_run(root, target, events, lost=(), health=()):
    """Return a run whose one trial has these events, and lacks the orders `lost`."""
    run = RunFolder.create(root, "made")
    text = SCENARIO.source.replace('kind = "kill"', f'kind = "{events[0]["fault"]}"')
    (run.path / "scenario.toml").write_text(text)
    world, roles = SETUPS[target]
    add_target(run, descriptor(world, target, roles), 10.0, 0.0)
    write_json(run.path / MANIFEST_FILE, manifest_of(run, [target], text))
    trial = run.trial_folder(target, 1)
    (trial / "events.jsonl").write_text("".join(json.dumps(e) + "\n" for e in events))
    audit = read_json(trial / "audit.json")
    audit["orders"] = [o for o in audit["orders"] if int(o["order_id"]) not in lost]
    write_json(trial / "audit.json", audit)
    metadata = read_json(trial / "trial.json")
    metadata["reads"] = "proof" if target.endswith("proven") else "node"
    metadata["health"] = [
        {"at_ns": at_ns(after_s), "is_degraded": is_degraded, "alarms": alarms}
        for after_s, is_degraded, *alarms in health
    ]
    write_json(trial / "trial.json", metadata)
    return analyse_run(run)


def effect_of(result):
    (entry,) = fault_trials_as_json(result)["disasters"]
    return SimpleNamespace(**entry)


@pytest.mark.parametrize(
    ("target", "kind", "component", "is_promised"),
    [
        ("single", "power-loss", "server1", True),
        ("single", "disk-loss", "server1", False),
        ("single", "corruption", "server1", False),
        ("redundant", "disk-loss", "database1", True),
        ("redundant", "disk-loss", "database1+web4", True),
        ("redundant", "disk-loss", "database1+database2", False),
        ("redundant", "compromise", "database1", False),
        ("validators-4", "corruption", "validator1", True),
        ("validators-4", "power-loss", "validator1+validator2+validator3", True),
        ("validators-4", "compromise", "validator1", False),
        ("validators-4-proven", "compromise", "validator1", True),
        ("validators-4-proven", "compromise", "validator1+validator2", False),
        ("single", "disk-loss", "by command", True),
        ("redundant", "mistaken-write", "database1", False),
        ("validators-4-proven", "stolen-credentials", "validator1", False),
    ],
)
def test_loss_fails_the_run_only_within_the_promise_of_the_setup(
    tmp_path, target, kind, component, is_promised
):
    result = disaster_run(tmp_path, target, fault_events(kind, component), lost={3, 4})
    effect = effect_of(result)
    assert (effect.lost_count, effect.is_survived) == (2, False)
    assert effect.is_within_promise is is_promised
    expected = ExitCode.CHECK_FAILED if is_promised else ExitCode.OK
    assert judge_run(result).exit_code is expected


@pytest.mark.parametrize(("second_after_s", "is_promised"), [(2, False), (10, True)])
def test_two_lost_disks_exceed_the_promise_only_if_their_faults_overlap(
    tmp_path, second_after_s, is_promised
):
    events = fault_events("disk-loss", "database1")
    events += fault_events("disk-loss", "database2", second_after_s)
    result = disaster_run(tmp_path, "redundant", events, lost={3})
    assert effect_of(result).is_within_promise is is_promised


@pytest.mark.parametrize("lost", [(), (3,)])
def test_disk_loss_without_replication_lag_can_show_only_harm(tmp_path, lost):
    events = fault_events("disk-loss", "database1")
    events[1]["evidence"] = f"{NOT_HELD_BACK_REASON}: timeout; it lost its files"
    effect = effect_of(disaster_run(tmp_path, "redundant", events, lost))
    assert (effect.is_survived, effect.lost_count) == (False, len(lost))
    assert effect.doubt == ("" if lost else NOT_HELD_BACK_REASON)


def test_fault_without_evidence_is_not_measured_and_excuses_no_loss(tmp_path):
    asked, *_ = fault_events("disk-loss", "server1")
    events = [asked, {**asked, "event": "not_run", "reason": "needs root"}]
    result = disaster_run(tmp_path, "single", events, lost={3})
    effect = effect_of(result)
    assert (effect.not_measured_reason, effect.is_survived) == ("needs root", False)
    assert judge_run(result).exit_code is ExitCode.CHECK_FAILED


RESTART = [(-5, False), (1, True), (3, False)]


@pytest.mark.parametrize(
    ("kind", "health", "expected_s"),
    [
        ("disk-loss", RESTART, (1, 3)),
        ("disk-loss", [(-5, False), (1, True)], (1, None)),
        ("disk-loss", [(-5, True), (-4, False)], (None, None)),
        # The restart that injects the damage does not show that it was found.
        ("corruption", RESTART, (None, None)),
        ("corruption", [*RESTART, (6, True, "one"), (8, False, "one")], (6, 8)),
        ("corruption", [*RESTART, (6, False, "one"), (9, False, "two")], (6, 9)),
        ("corruption", [(-5, False, "old"), (1, True, "old")], (None, None)),
    ],
)
def test_times_until_noticed_and_redundant_follow_the_health_reports(
    tmp_path, kind, health, expected_s
):
    events = fault_events(kind, "validator1")
    effect = effect_of(disaster_run(tmp_path, "validators-4", events, health=health))
    assert (effect.noticed_after_s, effect.redundant_after_s) == expected_s
    assert effect.is_survived


def test_a_disaster_that_took_effect_does_not_vouch_for_one_that_did_not(tmp_path):
    asked, *_ = fault_events("power-loss", "validator2", 10)
    events = fault_events("disk-loss", "validator1")
    events += [asked, {**asked, "event": "not_run", "reason": "needs root"}]
    effect = effect_of(disaster_run(tmp_path / "a", "validators-4", events))
    assert (effect.doubt, effect.is_survived) == ("needs root", False)
    effect = effect_of(disaster_run(tmp_path / "b", "validators-4", events, lost={3}))
    assert (effect.grade, effect.lost_count) == ("harmed", 1)


def test_a_fault_beyond_the_promise_excuses_no_order_sent_after_it(tmp_path):
    events = fault_events("disk-loss", "server1")
    events += fault_events("power-loss", "server1", 10)
    later_order = int((KILL_S + 8) * 10)
    result = disaster_run(tmp_path, "single", events, lost={3, later_order})
    assert effect_of(result).lost_count == 2
    assert judge_run(result).exit_code is ExitCode.CHECK_FAILED


@pytest.mark.parametrize(
    ("target", "component", "expected"),
    [
        ("validators-4", "validator1", ExitCode.CHECK_FAILED),
        ("single", "server1", ExitCode.OK),
    ],
)
def test_a_damaged_order_that_is_served_fails_the_run_within_the_promise(
    tmp_path, target, component, expected
):
    events = fault_events("corruption", component, altered_reads=2)
    events[1]["altered_reads"] = 2
    result = disaster_run(tmp_path, target, events)
    assert effect_of(result).false_answer_count == 2
    assert judge_run(result).exit_code is expected


@pytest.mark.parametrize("count", [0, 2])
def test_a_server_that_answers_falsely_has_not_stopped(tmp_path, count):
    result = disaster_run(tmp_path, "single", fault_events("corruption", "server1"))
    [target] = result.targets
    [fault] = target.trials[0].faults
    impact = replace(fault.impact, failing_operations=("track",), downtime_periods_s=())
    fault = replace(fault, impact=impact, false_answer_count=count)
    target = replace(target, trials=[replace(target.trials[0], faults=[fault])])
    assert effect_of(replace(result, targets=[target])).has_stopped is (count == 0)


@pytest.mark.parametrize(
    ("periods_s", "expected"),
    [
        ([(1, 2), (3, 4)], (2, 2)),
        ([(1, 5.1), (3, 5.1)], (2, 0)),  # They were held back until the end.
        ([(1, 2), (3, 5.1)], (2, 1)),
        ([(1, 2), (4.5, 5.5)], (1, 1)),  # The second had too little time to tell.
        ([(0.01, 0.05), (1, 5.1)], (1, 0)),  # The first came before the fault began.
    ],
)
def test_a_censored_order_arrives_only_if_it_is_acknowledged_during_the_fault(
    periods_s, expected
):
    events = fault_events("compromise", "validator1", censored_customer=0)
    records = [
        SimpleNamespace(
            operation="place_order",
            customer=0,
            outcome="ok",
            amount=None,
            reference=str(sent_s),
            sent_ns=at_ns(sent_s),
            final_ns=at_ns(final_s),
        )
        for sent_s, final_s in periods_s
    ]
    raw = SimpleNamespace(records=records, typed_metadata=SimpleNamespace(health=()))
    facts = disaster_facts(raw, SCENARIO.workload, events, math.inf, ())
    assert (facts["censored_order_count"], facts["censored_arrived_count"]) == expected


def test_acknowledged_order_of_a_censored_customer_arrives_only_if_it_is_stored(
    tmp_path,
):
    events = fault_events("compromise", "validator1", censored_customer=0)
    first = int(KILL_S * 10)
    own = [n for n in range(first, first + 10 * DURATION_S) if n % 7 == 0]
    effect = effect_of(disaster_run(tmp_path, "validators-4", events, lost=own[:2]))
    assert effect.censored_order_count == len(own)
    assert effect.censored_arrived_count == len(own) - 2


@pytest.mark.parametrize(
    ("refused", "is_censored"), [({0}, True), (set(range(7)), False)]
)
def test_target_that_refuses_everybody_censors_nobody(tmp_path, refused, is_censored):
    events = fault_events("compromise", "validator1", censored_customer=0)[:3]
    events[-1]["at_ns"] = at_ns(50)  # The operator is dishonest until the load ends.
    disaster_run(tmp_path, "validators-4", events)
    [path] = tmp_path.glob("*-made*/targets/*/trial-1/history.jsonl")
    records = [json.loads(line) for line in path.read_text().splitlines()]
    for record in records:
        is_refused = record["customer"] in refused and record["sent_ns"] > at_ns(3)
        if is_refused and record["operation"] == "place_order":
            end_ns = record["sent_ns"] + 10 * 10**9
            record.update(outcome="unknown", order=None, amount=None, final_ns=end_ns)
            record["attempts"][0].update(outcome="unknown", ended_ns=end_ns)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    (trial,) = analyse_run(RunFolder.open(path.parents[3])).targets[0].trials
    assert bool(fault_outcome(trial).harm.censored_order_count) is is_censored
    assert not fault_outcome(trial).is_survived


@pytest.mark.slow
def test_published_run_keeps_the_outcomes_of_its_disasters(tmp_path):
    events = fault_events("disk-loss", "server1")
    result = disaster_run(tmp_path, "single", events, lost={3}, health=RESTART)
    publish_report(result, tmp_path / "page")
    published = read_run(RunFolder.open(tmp_path / "page"))
    assert effect_of(published) == effect_of(result)
    assert judge_run(published).exit_code is ExitCode.OK
