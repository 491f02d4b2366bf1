"""Tests of the outage figures, on histories whose stalls are known exactly."""

import math
from random import Random

import pytest

from chandlery.bench.analysis.failures.outage import (
    RequestTiming,
    buyer_request_timing,
    measure_outage,
)

LIMIT_S = 1.0


def figures(waits: list[RequestTiming], fault_s: float, until_s: float = math.inf):
    found = measure_outage(waits, fault_s, LIMIT_S, until_s)
    return pytest.approx(
        (found.outside_slo_s, found.last_affected_s, found.longest_stall_s)
    )


def stalled(*stalls: tuple[float, float]) -> list[RequestTiming]:
    """Return ten instant orders per second, of which those in a stall wait it out."""
    return [
        RequestTiming(at_s, next((b for a, b in stalls if a <= at_s < b), at_s), True)
        for at_s in (tenth / 10 for tenth in range(600))
    ]


def test_outage_duration_is_the_total_of_all_service_stalls_after_a_fault() -> None:
    assert figures(stalled((10, 14), (22, 28), (40, 43)), 10) == (13, 33, 6)


def test_stall_within_the_slo_is_reported_but_not_an_outage() -> None:
    assert figures(stalled((10, 10.8)), 10) == (0, 0, 0.8)


def test_outage_duration_excludes_stall_time_before_the_fault() -> None:
    assert figures(stalled((2, 5), (8, 14)), 10) == (4, 4, 4)


def test_period_in_which_all_requests_fail_instantly_counts_as_an_outage() -> None:
    waits = [RequestTiming(at_s, at_s, not 10 <= at_s <= 30) for at_s in range(60)]
    assert figures(waits, 10) == (20, 20, 20)


def test_outage_excludes_idle_time_between_failed_requests() -> None:
    waits = [
        RequestTiming(10, 11, False),
        RequestTiming(40, 42, False),
        RequestTiming(44, 44, True),
    ]
    assert figures(waits, 10) == (3, 32, 2)


def test_one_hung_request_counts_as_outage_time_but_not_as_a_service_stall() -> None:
    assert figures([*stalled(), RequestTiming(10, 20, False)], 10) == (10, 10, 0.1)


@pytest.mark.parametrize(("until_s", "outside_s"), [(10.5, 0), (13, 3)])
def test_pending_order_counts_as_outage_only_after_the_latency_limit(
    until_s: float, outside_s: float
) -> None:
    found = measure_outage(stalled((10, 20)), 10, LIMIT_S, until_s)
    assert found.outside_slo_s == pytest.approx(outside_s)
    assert found.ongoing_stall_s == pytest.approx(until_s - 10)


@pytest.mark.parametrize("seed", range(20))
def test_outage_periods_cover_every_failed_or_slow_request(seed: int) -> None:
    draw = Random(seed)
    starts = [draw.uniform(0, 100) for _ in range(80)]
    waits = [
        RequestTiming(s, s + draw.expovariate(1), draw.random() < 0.8) for s in starts
    ]
    found = measure_outage(waits, 0, LIMIT_S)
    assert found == measure_outage(reversed(waits), 0, LIMIT_S)
    assert found.outside_slo_s <= found.last_affected_s
    for start_s, end_s, succeeded in waits:
        if not succeeded or end_s - start_s > LIMIT_S:
            assert any(
                a <= start_s and end_s <= b for a, b in found.periods_outside_slo_s
            )


@pytest.mark.parametrize(
    ("steps_left", "ended_s", "expected"),
    [
        (["browse", "place_order"], 5.0, RequestTiming(1.0, 5.0, False)),
        (["browse", "place_order"], 1.5, None),
        (["browse", "track"], 5.0, None),
    ],
)
def test_slow_read_counts_as_a_failed_purchase_only_if_an_order_was_to_follow(
    steps_left: list[str], ended_s: float, expected: RequestTiming | None
) -> None:
    read = RequestTiming(1.0, ended_s, True)
    assert buyer_request_timing(read, "browse", steps_left, LIMIT_S) == expected
