"""Tests of the rules that decide from raw samples whether a rate is sustained."""

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import pytest

from chandlery.bench.analysis.throughput.sweep import (
    ProbeResult,
    backlog_at_start_and_end,
    judge_probe,
    knee_sessions_per_s,
    rates_with_majority_verdict,
)
from chandlery.bench.results.history import RawTrial
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.bench.workload.scenario import SweepSettings
from tests.bench.made_run import record
from tests.common.wording import mentions

if TYPE_CHECKING:
    from chandlery.bench.results.samples import OperationRecord


STANDARD = dataclasses.replace(
    load_scenario(find_scenario("standard")), knee=SweepSettings()
)
RATE = 80.0  # sessions per second, half of which place an order
ORDERS = 40 * 33


def probe(
    wait_ms: Callable[[float], float],
    outcome: Callable[[int], str] = lambda number: "ok",
    lag_us: int = 100,
    scenario=STANDARD,
    **facts: Any,
) -> ProbeResult:
    """Return a probe whose order latency is a given function of time."""
    records: "list[OperationRecord]" = []
    for number in range(ORDERS):
        at_s = number / 40
        made = record(number, wait_ms(at_s), outcome(number))
        shift_ns = int(at_s * 1e9) - made.intended_ns
        records.append(
            dataclasses.replace(
                made,
                intended_ns=made.intended_ns + shift_ns,
                sent_ns=made.sent_ns + shift_ns,
                final_ns=made.final_ns + shift_ns,
            )
        )
    lag = [
        {"second": second, "lags_us": [lag_us] * 100, "generator_cpu_ms": 100}
        for second in range(34)
    ]
    load = {"sessions": 2 * ORDERS, "dropped": 0}
    all_facts = {"sessions_per_s": RATE, "load": load, "given_up_s": None, **facts}
    raw = RawTrial(records, lag, [], [], [], None, all_facts)
    return judge_probe(raw, scenario, 1)


def test_rate_served_within_the_slo_is_sustained() -> None:
    found = probe(lambda at_s: 200.0)
    assert found.sustained
    assert found.offered_orders_per_s == pytest.approx(40)
    assert found.goodput_orders_per_s == pytest.approx(40)
    assert found.latency_at_slo_quantile_ms == pytest.approx(200, rel=0.001)
    # By Little's law, 40 orders/s at 0.2 s each means eight in flight.
    assert found.backlog_in_first_third == pytest.approx(8, abs=0.5)
    assert found.min_backlog_in_last_third == pytest.approx(8, abs=0.5)


def test_load_step_tolerates_one_unacknowledged_order_in_1200_but_not_two() -> None:
    one = probe(lambda at_s: 200.0, lambda n: "failed" if n == 500 else "ok")
    assert one.sustained
    two = probe(lambda at_s: 200.0, lambda n: "unknown" if n in (500, 600) else "ok")
    (reason,) = two.reasons_not_sustained
    assert mentions(reason, "1198 of 1200", "acknowledged")


def test_load_step_fails_when_p99_latency_exceeds_the_slo() -> None:
    found = probe(lambda at_s: 1200.0 if int(at_s * 40) % 50 == 0 else 200.0)
    assert found.reasons_not_sustained == ["p99 1200 ms, beyond 1000 ms"]


def test_load_step_fails_on_a_growing_backlog_even_if_latency_meets_the_slo() -> None:
    strict = dataclasses.replace(STANDARD.objective, order_latency_ms=6000)
    scenario = dataclasses.replace(STANDARD, objective=strict)
    found = probe(lambda at_s: 10.0 + 170.0 * at_s, scenario=scenario)
    assert found.latency_at_slo_quantile_ms < 6000
    (reason,) = found.reasons_not_sustained
    assert reason.startswith("backlog grew from")


def test_load_step_passes_if_the_backlog_grows_by_only_a_few_requests() -> None:
    found = probe(lambda at_s: 17.0 if at_s < 20 else 170.0)
    assert (
        found.backlog_in_first_third,
        found.min_backlog_in_last_third,
    ) == pytest.approx((0.7, 6.8), 0.1)
    assert found.sustained


def test_orders_still_queued_at_the_end_do_not_count_as_throughput() -> None:
    found = probe(lambda at_s: 10.0 + 25.0 * at_s)
    assert found.goodput_orders_per_s == pytest.approx(40)
    assert found.orders_per_s == pytest.approx(40 / 1.025, rel=0.01)


def test_load_step_fails_with_too_few_orders_to_estimate_the_slo_percentile() -> None:
    raw_few = probe(lambda at_s: 200.0, given_up_s=None)
    assert raw_few.sustained
    strict = dataclasses.replace(STANDARD.objective, order_quantile=0.999)
    scenario = dataclasses.replace(STANDARD, objective=strict)
    records = [record(n, 10.0) for n in range(400)]
    facts = {"sessions_per_s": RATE, "load": {"sessions": 400, "dropped": 0}}
    found = judge_probe(RawTrial(records, [], [], [], [], None, facts), scenario, 1)
    assert any(
        mentions(reason, "too few", "p99.9") for reason in found.reasons_not_sustained
    )


def test_failure_reason_of_an_aborted_load_step_says_when_it_was_aborted() -> None:
    found = probe(lambda at_s: 3000.0, given_up_s=9.0)
    assert found.reasons_not_sustained[0].startswith("given up after 9 s")


def test_failed_load_step_is_invalid_if_the_load_generator_lagged() -> None:
    late = probe(lambda at_s: 1200.0, lag_us=900_000)
    fine = probe(lambda at_s: 200.0, lag_us=900_000)
    assert (late.sustained, late.is_valid) == (False, False)
    assert (fine.sustained, fine.is_valid) == (True, True)
    assert rates_with_majority_verdict([late, late, fine]) == {RATE: True}
    assert rates_with_majority_verdict([late, late]) == {}


def test_request_rate_counts_as_sustained_if_most_of_its_measurements_pass() -> None:
    late, fine = probe(lambda at_s: 1200.0), probe(lambda at_s: 200.0)
    assert rates_with_majority_verdict([late, fine]) == {}
    assert rates_with_majority_verdict([late, late]) == {RATE: False}
    assert rates_with_majority_verdict([fine, fine]) == {RATE: True}
    assert rates_with_majority_verdict([fine, late, late]) == {RATE: False}
    assert rates_with_majority_verdict([late, fine, fine]) == {RATE: True}


def test_a_rate_that_the_generator_did_not_deliver_is_not_sustained() -> None:
    found = probe(lambda at_s: 20.0, load={"sessions": 900, "dropped": 100})
    assert (found.sustained, found.is_valid) == (False, False)


def test_single_stall_does_not_count_as_backlog_growth() -> None:
    def wait_ms(at_s: float) -> float:
        return 1000 * (25.02 - at_s) if 24.05 < at_s < 25 else 5.0

    assert probe(wait_ms).reasons_not_sustained == []


def test_backlog_counts_started_but_unfinished_operations() -> None:
    records = [record(n, 2500.0) for n in range(100)]  # one every 100 ms
    first, last = backlog_at_start_and_end(records, 3.0, 9.0)
    assert (first, last) == pytest.approx((25, 25), abs=1)


def test_max_sustained_rate_ignores_passing_rates_above_a_failed_rate() -> None:
    late, fine = probe(lambda at_s: 1200.0), probe(lambda at_s: 200.0)
    tried = {40: fine, 10: fine, 20: late}
    probes = [dataclasses.replace(one, sessions_per_s=n) for n, one in tried.items()]
    assert knee_sessions_per_s(probes) == 10
