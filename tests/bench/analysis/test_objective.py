"""Tests of SLO evaluation, including delays caused by the load generator."""

from dataclasses import replace

import pytest

from chandlery.bench.analysis.objective import (
    Failure,
    failures_of,
    is_own,
    judge,
    pauses_of,
    reason_of,
)
from chandlery.bench.results.samples import Attempt, Record
from chandlery.bench.workload.scenario import Objective
from tests.bench.made_run import record
from tests.common.wording import mentions

ASKED = Objective(success_share=0.99, order_latency_ms=3000, order_quantile=0.95)
QUIET = [{"second": second, "lags_us": [200]} for second in range(60)]
FULL = "ClientConnectorError: Cannot connect to host h:1 [Too many open files]"


def orders(count: int = 100, wait_ms: float = 10.0) -> list[Record]:
    return [record(number, wait_ms) for number in range(count)]


def failed(one: Record, error: str) -> Record:
    attempt = Attempt(one.sent_ns, one.final_ns, "failed", error)
    return replace(one, outcome="failed", attempts=(attempt,))


def test_who_is_served_in_time_holds_it() -> None:
    found = judge(ASKED, orders(), QUIET)
    assert found.held
    assert found.misses == ()
    assert found.orders.quantile_ms == pytest.approx(10)


def test_refusals_miss_it_and_have_no_waiting_time() -> None:
    found = judge(ASKED, [failed(one, "paused") for one in orders()], QUIET)
    assert found.held is False
    assert found.orders.quantile_ms is None
    assert found.misses[0] == "0 of 100 orders served"


def test_one_order_in_ten_too_late_misses_it_and_one_in_fifty_does_not() -> None:
    late = {ms: orders(90) + orders(100, ms)[90:] for ms in (2900.0, 3100.0)}
    assert judge(ASKED, late[2900.0], QUIET).held
    assert judge(ASKED, late[3100.0], QUIET).held is False
    assert judge(ASKED, orders(98) + orders(100, 3100.0)[98:], QUIET).held


def test_a_wait_in_the_catalogue_counts_though_every_order_was_quick() -> None:
    looks = [
        replace(one, operation="browse", reference=f"look {one.session}")
        for one in orders(90) + orders(100, 4000.0)[90:]
    ]
    found = judge(ASKED, orders() + looks, QUIET)
    assert found.orders.quantile_ms == pytest.approx(10)
    (miss,) = found.misses
    assert mentions(miss, "p95", "4,000 ms", "step")


def test_a_shop_whose_catalogue_is_shut_sold_nothing_and_misses_it() -> None:
    looks = [replace(failed(one, "http_500"), operation="browse") for one in orders()]
    assert judge(ASKED, looks, QUIET).held is False


def test_what_the_generator_could_not_send_is_not_the_shops() -> None:
    mixed = orders(80) + [failed(one, FULL) for one in orders(100)[80:]]
    found = judge(ASKED, mixed, QUIET)
    assert found.held
    assert found.orders.count == 80


def test_what_was_under_way_while_the_generator_stood_still_is_not_either() -> None:
    """The generator stalls for 4 s of a 12 s baseline, which inflates the latencies."""
    late = [
        replace(one, final_ns=max(one.final_ns, int(7e9)))
        if one.intended_ns >= 3e9
        else one
        for one in orders(70)
    ] + orders(120)[70:]
    assert judge(ASKED, late, QUIET).held is False
    stalled = [{**QUIET[7], "lags_us": [4_000_000, 3_990_000, 200]}]
    assert judge(ASKED, late, [*QUIET[:7], *stalled]).held
    found = judge(ASKED, late[:80], [*QUIET[:7], *stalled])
    assert found.held is None, "too little is left to judge by"


def test_pauses_that_touch_are_one() -> None:
    stood = [
        {"second": second, "lags_us": [late_us]}
        for second, late_us in (
            (9, 500_000),
            (3, 400_000),
            (4, 2_000_000),
            (20, 99_000),
        )
    ]
    assert pauses_of(stood, 100.0) == [(2 * 10**9, 5 * 10**9), (85 * 10**8, 10**10)]


def test_nobody_came_is_no_verdict() -> None:
    assert judge(ASKED, [], QUIET).held is None


def unserved(number: int, error: str | None, outcome: str = "failed") -> Record:
    one = record(number, 10.0, outcome)
    attempt = Attempt(one.sent_ns, one.final_ns, outcome, error)
    return replace(one, attempts=(one.attempts[0], attempt))


@pytest.mark.parametrize(
    ("error", "reason", "own"),
    [
        ("paused", "paused", False),
        ("not_signed_in", "not signed in", False),
        ("timeout", "timed out", False),
        ("http_502", "HTTP status 502", False),
        (
            "ClientConnectorError: Cannot connect to host h:1 [Connection refused]",
            "connection refused",
            False,
        ),
        (
            "ServerDisconnectedError: Server disconnected",
            "connection broken off",
            False,
        ),
        ("OSError: [Errno 24] Too many open files", "too many open files", True),
        (
            "ClientConnectorError: Cannot connect to host h:1 ssl:default "
            "[Cannot assign requested address]",
            "cannot assign requested address",
            True,
        ),
        ("nonce 4711 of 0xabcdef is used", "nonce … of … is used", False),
        (None, "no reason given", False),
    ],
)
def test_a_reason_is_told_in_words(error: str | None, reason: str, own: bool) -> None:
    assert reason_of(unserved(1, error)) == reason
    assert is_own(unserved(1, error)) is own


def test_failures_are_added_up_before_and_after_a_part_was_broken() -> None:
    served = [record(number, 10.0) for number in range(5)]
    paused = [unserved(number, "paused") for number in (10, 11, 99)]
    late = [unserved(98, "timeout", "unknown")]
    assert failures_of([*served, *late, *paused], 5.0) == [
        Failure("place_order", "paused", 2, 1),
        Failure("place_order", "timed out", 0, 1),
    ]
    assert failures_of(paused, None) == [Failure("place_order", "paused", 3, 0)]
