"""Tests of a failure's impact on customers, using synthetic sessions."""

import dataclasses

import pytest

from chandlery.bench.analysis.failures.faults import CustomerImpact, customer_impacts
from chandlery.bench.results.samples import (
    INTERRUPTED_ERROR_TEXT,
    OperationRecord,
    RequestAttempt,
)
from chandlery.bench.workload.reading import parse_scenario
from tests.bench import made_run

QUICK = parse_scenario(made_run.QUICK, "complete.toml")  # an order may take 3 s
S = 1_000_000_000
DEATH_S = 10.0


def step(
    at_s: float,
    wait_s: float,
    outcome: str = "ok",
    operation: str = "place_order",
    visit: str = "buyer",
) -> OperationRecord:
    """Return the record of a session with a single operation."""
    intended_ns, final_ns = int(at_s * S), int((at_s + wait_s) * S)
    return OperationRecord(
        session=int(at_s * 1000),
        step=QUICK.sessions[0].steps.index(operation),
        customer=0,
        operation=operation,
        reference="ab",
        quantity=1,
        intended_ns=intended_ns,
        sent_ns=intended_ns,
        accepted_ns=None,
        final_ns=final_ns,
        outcome=outcome,
        order=None,
        amount=None,
        attempts=(RequestAttempt(intended_ns, final_ns, outcome, None),),
        visit=visit,
    )


def after_one(*records: OperationRecord) -> CustomerImpact:
    (found,) = customer_impacts(records, QUICK, [DEATH_S])
    return found


def test_outage_spans_the_time_in_which_at_least_one_buyer_is_blocked() -> None:
    # The shop is down from 10 s to 18 s, and all waiting orders complete at 18 s.
    found = after_one(step(5, 0.1), *(step(10 + n, 8 - n) for n in range(8)))
    assert (
        found.buyer_count,
        found.unserved_buyer_count,
        found.served_buyer_count,
    ) == (8, 0, 8)
    assert found.failed_or_late_buyer_count == 5, (
        "who came in its last 3 s waited no longer than allowed"
    )
    assert (found.time_outside_slo_s, found.last_affected_at_s) == (8, 18)
    assert (found.median_order_latency_ms, found.max_order_latency_ms) == (4500, 8000)
    assert found.median_time_to_give_up_ms is None


def test_buyer_whose_catalogue_read_fails_counts_as_having_given_up() -> None:
    found = after_one(
        step(11, 10, "failed", "browse"),
        step(12, 10, "unknown"),
        step(13, 0.1, "ok", "browse"),
        step(14, 10, "failed", "browse", visit="window shopper"),
        step(15, 10, "failed", "track"),
    )
    assert (
        found.buyer_count,
        found.failed_or_late_buyer_count,
        found.unserved_buyer_count,
        found.served_buyer_count,
    ) == (
        2,
        2,
        2,
        0,
    )
    assert (found.time_outside_slo_s, found.last_affected_at_s) == (11, 22)
    assert found.median_order_latency_ms is None
    assert found.median_time_to_give_up_ms == 10_000


def test_fault_without_slow_orders_blocks_no_buyer() -> None:
    found = after_one(step(9.9, 0.2), step(11, 0.1))
    assert (
        found.buyer_count,
        found.failed_or_late_buyer_count,
        found.time_outside_slo_s,
    ) == (2, 0, 0)
    assert found.last_affected_at_s is None
    assert found.max_order_latency_ms == pytest.approx(200)


def test_blocked_time_of_a_buyer_excludes_waiting_before_the_fault() -> None:
    assert after_one(step(8, 7)).time_outside_slo_s == 5


def test_blocked_buyers_are_counted_separately_for_each_fault() -> None:
    records = [step(10, 4), step(11, 3.5), step(30, 10, "failed"), step(50, 0.1)]
    first, second, third = customer_impacts(records, QUICK, [30.0, 10.0, 45.0])
    assert [d.fault_injected_at_s for d in (first, second, third)] == [10, 30, 45]
    assert [d.failed_or_late_buyer_count for d in (first, second, third)] == [2, 1, 0]
    assert [d.unserved_buyer_count for d in (first, second, third)] == [0, 1, 0]


def test_buyers_blocked_by_one_fault_are_not_counted_again_for_the_next() -> None:
    # Both arrived before the second failure, but only one had waited too long by then.
    records = [step(11, 10, "failed"), step(14, 10, "failed")]
    first, second = customer_impacts(records, QUICK, [10.0, 16.0])
    assert (first.unserved_buyer_count, second.unserved_buyer_count) == (1, 1)
    assert (first.time_outside_slo_s, second.time_outside_slo_s) == (10, 8)


def test_fault_impact_excludes_a_buyer_interrupted_by_the_end_of_the_run() -> None:
    record = step(11, 5, "unknown")
    attempts = (RequestAttempt(11 * S, 16 * S, "unknown", INTERRUPTED_ERROR_TEXT),)
    assert after_one(dataclasses.replace(record, attempts=attempts)).buyer_count == 0


def test_session_without_a_user_profile_is_a_buyer_only_if_it_tries_to_order() -> None:
    found = after_one(
        step(11, 10, "failed", "browse", visit=""), step(12, 10, "failed", visit="")
    )
    assert (found.buyer_count, found.unserved_buyer_count) == (1, 1)


def test_buyer_with_a_slow_catalogue_read_counts_as_one_blocked_buyer() -> None:
    browse, order = step(11, 6, "ok", "browse"), step(18, 0.1)
    found = after_one(browse, dataclasses.replace(order, session=browse.session))
    assert (
        found.buyer_count,
        found.failed_or_late_buyer_count,
        found.unserved_buyer_count,
    ) == (1, 1, 0)
    assert found.last_affected_at_s == 17
