"""Tests the grade of a fault against histories whose truth is known."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chandlery.bench.analysis.failures.outcome import (
    INTERRUPTED,
    INVALID_TRIAL,
    TOO_FEW_CLIENTS,
    FaultHarm,
    FaultOutcome,
    Grade,
    fault_outcome,
    worst_outcome,
)
from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.failures.outcomes import harm_texts, outcome_text
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import AuditSnapshot, ReplicaState, StoredOrder
from chandlery.bench.workload.shop import SHOP_WORDING
from tests.bench.made_run import KILL_S, SCENARIO, make_run, record
from tests.bench.reporting import evaluate_gate_conditions

END_S = SCENARIO.phases.after_fault_s
NEVER = 99


def event(name, after_s, **details):
    return {"event": name, "at_ns": int((KILL_S + after_s) * 1e9), **details}


def observed(after_s, reason="duration", limit_s=30):
    return event("observed", after_s, reason=reason, limit_s=limit_s)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("run"))


@pytest.fixture(scope="module")
def trial_of(run):
    """Return a function that analyses a trial whose orders fail in some periods."""
    raw = read_trial(run.trial_folder("single", 1))

    def analyse(periods_s, *events, kind="kill", every=1, audit=lambda audit: audit):
        records = []
        for number in range(0, int(10 * (KILL_S + END_S)), every):
            is_down = any(a <= number / 10 - KILL_S < b for a, b in periods_s)
            records.append(record(number, 10, "failed" if is_down else "ok"))
        orders = tuple(
            StoredOrder(r.order, r.reference, r.customer, "paid", 100, 1)
            for r in records
            if r.order
        )
        stored = audit(AuditSnapshot(orders, None, None, None, ()))
        fault = {"fault": kind, "component": "server1"}
        events = [event("asked", 0), event("done", 0, evidence="seen"), *events]
        changed = replace(raw, records=records, events=[e | fault for e in events])
        return analyse_trial(replace(changed, audit=stored), SCENARIO, 1)

    return analyse


def text_of(trial):
    return outcome_text(fault_outcome(trial), SHOP_WORDING)


@pytest.mark.parametrize(
    ("periods_s", "events", "grade", "text"),
    [
        ([], [observed(5)], Grade.NO_EFFECT, "no effect"),
        ([(0, 4)], [observed(5)], Grade.RECOVERED, "outage 4 s"),
        ([(0, 22)], [observed(END_S, "load_end")], Grade.RECOVERED, "outage 22 s"),
        ([(0, 6)], [observed(5)], Grade.NEEDED_OPERATOR, "down until repaired"),
        ([(1, 2.5)], [observed(2)], Grade.NEEDED_OPERATOR, "down until repaired"),
        ([(0, NEVER)], [], Grade.NEEDED_OPERATOR, "down until repaired"),
        ([(0, 22)], [observed(20, "limit")], Grade.NEEDED_OPERATOR, "down until"),
        # What the repair of a spare disturbs is no longer the fault's outcome.
        ([(0, 4), (16, 25)], [observed(15, "served")], Grade.RECOVERED, "outage 4 s"),
        (
            [],
            [observed(10, "served"), event("operator", 12, steps="started it again")],
            Grade.NO_EFFECT,
            "no effect",
        ),
        (
            [],
            [observed(10, "served"), event("operator", 12, restored_data=True)],
            Grade.NEEDED_OPERATOR,
            "restored by an operator",
        ),
    ],
)
def test_recovery_is_unaided_only_if_it_precedes_the_repair(
    trial_of, periods_s, events, grade, text
):
    trial = trial_of(periods_s, *events)
    assert fault_outcome(trial).grade is grade
    assert text_of(trial).startswith(text)


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.integers(1, 25), st.integers(1, 8), st.sampled_from(["duration", "limit"]))
def test_target_that_is_down_when_the_repair_begins_needed_an_operator(
    trial_of, repair_s, longer_s, reason
):
    trial = trial_of([(0, repair_s + longer_s)], observed(repair_s, reason))
    assert fault_outcome(trial).grade is Grade.NEEDED_OPERATOR


def test_share_not_served_is_of_the_same_window_if_the_observation_ends_early(trial_of):
    early = trial_of([(0, 6)], observed(16, "served", limit_s=30))
    dead = trial_of([(0, 32)], observed(30, "limit", limit_s=30))
    shares = [fault_outcome(trial).unserved_share for trial in (early, dead)]
    assert shares == pytest.approx([6 / 30, 1], abs=0.01)


def test_repair_before_any_buyer_could_notice_shows_no_survival(trial_of):
    outcome = fault_outcome(trial_of([(0.5, 1.5)], observed(1), every=20))
    assert (outcome.doubt, outcome.is_survived) == (TOO_FEW_CLIENTS, False)


def replicas(*blocks):
    states = tuple(ReplicaState("node", 9, f"block {n}", hash_) for n, hash_ in blocks)
    return lambda audit: replace(audit, replica_states=states)


def refunds(audit):
    refunded = [replace(order, status="refunded") for order in audit.orders[:150]]
    return replace(audit, orders=(*refunded, *audit.orders[150:]))


@pytest.mark.parametrize(
    ("kind", "audit", "text"),
    [
        ("kill", lambda a: replace(a, orders=a.orders[15:]), "2 % of orders lost"),
        ("mistaken-write", refunds, "20 % of orders refunded"),
        ("compromise", replicas((9, "0xa"), (9, "0xb")), "the chain forked"),
        ("compromise", replicas((8, "0xa"), (9, "0xb")), "failed a check"),
        ("kill", lambda _: None, "no effect, not read back"),
    ],
)
def test_audit_decides_the_harm(trial_of, kind, audit, text):
    trial = trial_of([], kind=kind, audit=audit)
    assert text_of(trial) == text
    assert not fault_outcome(trial).is_survived


@pytest.mark.parametrize(
    ("is_taken_over", "fate"), [(0, "shop regained"), (1, "shop lost for good")]
)
def test_outcome_of_a_theft_says_who_has_the_shop(trial_of, is_taken_over, fate):
    theft = event("evidence", 9, money_stolen="49000", is_shop_taken_over=is_taken_over)
    outcome = fault_outcome(
        trial_of([], observed(9, "served"), theft, kind="stolen-credentials")
    )
    assert {*harm_texts(outcome, SHOP_WORDING)} == {"100 % of money stolen", fate}


@pytest.mark.parametrize(
    ("kind", "events", "code"),
    [
        ("crash", [], 1),
        ("kill", [observed(5), event("running", 6)], 1),
        ("kill", [observed(30), event("running", 31)], 5),
        ("kill", [observed(END_S, "load_end")], 0),
        ("kill", [observed(9, "limit"), event("running", 10)], 1),
        ("kill", [observed(9, "limit"), event("running", 10), event("served", 20)], 0),
    ],
)
def test_gate_fails_a_target_that_stays_down_although_its_servers_are_back(
    run, trial_of, kind, events, code
):
    result = analyse_run(run)
    trial = trial_of([(0, NEVER)], *events, kind=kind)
    result = replace(result, targets=[replace(result.targets[0], trials=[trial])])
    assert gate_exit_code(evaluate_gate_conditions(result, None)) == code


RECOVERED = FaultOutcome(Grade.RECOVERED, 3.0)
DOWN = FaultOutcome(Grade.NEEDED_OPERATOR, 30.0, has_recovered=False)
LOSSY = FaultOutcome(Grade.HARMED, harm=FaultHarm(lost_count=1), doubt=INVALID_TRIAL)


@pytest.mark.parametrize(
    ("outcomes", "worst"),
    [
        ([RECOVERED, replace(RECOVERED, downtime_s=1.0)], RECOVERED),
        ([RECOVERED, DOWN], DOWN),
        ([DOWN, LOSSY], LOSSY),
        ([replace(RECOVERED, doubt=INVALID_TRIAL)], None),
        ([RECOVERED, replace(DOWN, doubt=INVALID_TRIAL)], None),
        ([DOWN, replace(DOWN, doubt=INVALID_TRIAL)], DOWN),
        ([RECOVERED, replace(DOWN, doubt=INTERRUPTED)], RECOVERED),
    ],
)
def test_doubtful_trial_can_only_make_the_worst_outcome_worse(outcomes, worst):
    assert worst_outcome(outcomes) == worst
