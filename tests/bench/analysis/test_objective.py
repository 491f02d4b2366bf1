"""Tests of SLO evaluation, including delays caused by the load generator."""

from dataclasses import replace
from typing import Any

import pytest

from chandlery.bench.analysis.latency.objective import (
    FailureCount,
    count_failures,
    evaluate_slo,
    failure_reason,
    is_generator_failure,
)
from chandlery.bench.clients.http import NotConnected, RequestFailed
from chandlery.bench.results.samples import OperationRecord, RequestAttempt
from chandlery.bench.workload.scenario import ServiceLevelObjective
from tests.bench.made_run import attempted, record
from tests.common.wording import mentions

ASKED = ServiceLevelObjective(
    success_share=0.99, order_latency_ms=3000, order_quantile=0.95
)
QUIET = [{"second": second, "lags_us": [200]} for second in range(60)]
FULL = "ClientConnectorError: Cannot connect to host h:1 [Too many open files]"


def orders(count: int = 100, wait_ms: float = 10.0) -> list[OperationRecord]:
    return [record(number, wait_ms) for number in range(count)]


def failed(one: OperationRecord, error: str) -> OperationRecord:
    attempt = RequestAttempt(one.sent_ns, one.final_ns, "failed", error)
    return replace(one, outcome="failed", attempts=(attempt,))


def test_slo_is_met_when_all_orders_succeed_in_time() -> None:
    found = evaluate_slo(ASKED, orders(), QUIET)
    assert found.is_met
    assert found.reasons_not_met == ()
    assert found.order_stats.latency_at_slo_quantile_ms == pytest.approx(10)


def test_refused_orders_miss_the_slo_and_have_no_latency() -> None:
    found = evaluate_slo(ASKED, [failed(one, "paused") for one in orders()], QUIET)
    assert found.is_met is False
    assert found.order_stats.latency_at_slo_quantile_ms is None
    assert found.reasons_not_met[0] == "0 of 100 orders served"


def test_slo_allows_2_percent_late_orders_but_not_10_percent() -> None:
    late = {ms: orders(90) + orders(100, ms)[90:] for ms in (2900.0, 3100.0)}
    assert evaluate_slo(ASKED, late[2900.0], QUIET).is_met
    assert evaluate_slo(ASKED, late[3100.0], QUIET).is_met is False
    assert evaluate_slo(ASKED, orders(98) + orders(100, 3100.0)[98:], QUIET).is_met


def test_slow_catalogue_read_misses_the_slo_despite_fast_orders() -> None:
    looks = [
        replace(one, operation="browse", reference=f"look {one.session}")
        for one in orders(90) + orders(100, 4000.0)[90:]
    ]
    found = evaluate_slo(ASKED, orders() + looks, QUIET)
    assert found.order_stats.latency_at_slo_quantile_ms == pytest.approx(10)
    (miss,) = found.reasons_not_met
    assert mentions(miss, "p95", "4,000 ms", "step")


def test_slo_is_missed_if_catalogue_reads_fail_and_no_order_is_attempted() -> None:
    looks = [replace(failed(one, "http_500"), operation="browse") for one in orders()]
    assert evaluate_slo(ASKED, looks, QUIET).is_met is False


def test_requests_the_generator_could_not_send_leave_the_slo_undecided() -> None:
    mixed = orders(80) + [failed(one, FULL) for one in orders(100)[80:]]
    assert evaluate_slo(ASKED, mixed, QUIET).is_met is None
    mixed[:5] = [failed(one, "http_500") for one in mixed[:5]]
    assert evaluate_slo(ASKED, mixed, QUIET).is_met is False


def paused(second: int, length_s: float, **fields: int) -> list[dict[str, Any]]:
    lags_us = [*range(int(length_s * 1e6), 0, -10_000)]
    return [*QUIET, {"second": second, "lags_us": lags_us, **fields}]


def test_requests_that_a_pause_kept_from_being_sent_do_not_miss_the_slo() -> None:
    """The generator pauses from 3 s to 7 s of a 12 s baseline."""
    end_ns = 7 * 10**9
    late = [
        replace(one, sent_ns=end_ns, final_ns=end_ns + 10**7)
        if 3e9 <= one.intended_ns < end_ns
        else one
        for one in orders(120)
    ]
    assert evaluate_slo(ASKED, late, QUIET).is_met is False
    assert evaluate_slo(ASKED, late, paused(7, 4)).is_met


@pytest.mark.parametrize(
    ("wait_s", "error", "pause_s", "is_met"),
    [
        (10, "timeout", 0.2, False),
        (10, "timeout", 9, None),
        (3.3, None, 0.2, False),
        (3.1, None, 0.2, None),
        (0.5, "http_500", 9, False),
    ],
)
def test_pause_excuses_at_most_its_length_and_never_proves_the_slo(
    wait_s: float, error: str | None, pause_s: float, is_met: bool | None
) -> None:
    outcome = "unknown" if error else "ok"
    hit = [attempted("place_order", 1, 1 + wait_s, outcome, error)] * 10
    lag = paused(int(1 + wait_s), pause_s)
    assert evaluate_slo(ASKED, orders() + hit, lag).is_met is is_met


def test_pause_of_another_generator_excuses_nothing() -> None:
    hit = [attempted("place_order", 1, 4.1, customer=0)] * 10
    lag = paused(4, 0.2, generator=1)
    assert evaluate_slo(ASKED, orders() + hit, lag).is_met is False


def test_refusing_a_slow_order_does_not_meet_the_slo() -> None:
    records = orders(94) + orders(100, 3100.0)[94:]
    records[-1] = failed(records[-1], "http_503")
    records += [record(number, 10.0) for number in range(100, 102)]
    found = evaluate_slo(ASKED, records, QUIET)
    assert found.reasons_not_met[0] == "96 of 102 orders served in time"


def test_slo_verdict_is_inconclusive_without_sessions() -> None:
    assert evaluate_slo(ASKED, [], QUIET).is_met is None


def unserved(
    number: int, error: str | None, outcome: str = "failed"
) -> OperationRecord:
    one = record(number, 10.0, outcome)
    attempt = RequestAttempt(one.sent_ns, one.final_ns, outcome, error)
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
def test_failed_request_is_assigned_a_failure_category_from_its_error_message(
    error: str | None, reason: str, own: bool
) -> None:
    assert failure_reason(unserved(1, error)) == reason
    assert is_generator_failure(unserved(1, error)) is own


def test_failures_are_counted_separately_before_and_after_the_fault() -> None:
    served = [record(number, 10.0) for number in range(5)]
    paused = [unserved(number, "paused") for number in (10, 11, 99)]
    late = [unserved(98, "timeout", "unknown")]
    assert count_failures([*served, *late, *paused], 5.0) == [
        FailureCount("place_order", "paused", 2, 1),
        FailureCount("place_order", "timed out", 0, 1),
    ]
    assert count_failures(paused, None) == [FailureCount("place_order", "paused", 3, 0)]


def test_client_error_before_connecting_is_reported_as_connection_refused():
    error = RequestFailed(NotConnected("No route to host"), sent=False)
    attempt = RequestAttempt(0, 1, "failed", str(error))
    failed = replace(record(0, 1.0, "failed"), attempts=(attempt,))
    assert failure_reason(failed) == "connection refused"
