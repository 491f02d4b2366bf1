"""Tests of how errors are recognized as limits, and of the waits between calls."""

from email.utils import formatdate
from types import SimpleNamespace

import pytest

from chandlery.common import rpc_limits
from chandlery.common.rpc_limits import (
    BATCH_LIMIT,
    POOL_LIMIT,
    RATE_LIMIT,
    RATE_WINDOW_S,
    Backoff,
    CallRateLimiter,
    classify_limit_error,
    parse_retry_after_s,
)


@pytest.mark.parametrize(
    ("code", "message", "limit"),
    [
        (-32600, "batch too large", BATCH_LIMIT),  # geth
        (-32003, "response too large", BATCH_LIMIT),  # geth
        (-32005, "Number of requests exceeds max batch size", BATCH_LIMIT),  # Besu
        (-32005, "Batch size limit exceeded", BATCH_LIMIT),  # Nethermind
        (-32007, "Request is too big", BATCH_LIMIT),  # reth
        (413, "Payload Too Large", BATCH_LIMIT),
        (-32005, "project ID request rate exceeded", RATE_LIMIT),  # Infura
        (429, "Your app has exceeded its capacity", RATE_LIMIT),  # Alchemy
        (-32007, "100/second request limit reached", RATE_LIMIT),  # QuickNode
        (-32005, "limit exceeded", RATE_LIMIT),  # EIP-1474
        (-32000, "account limit exceeded", POOL_LIMIT),  # geth
        (-32003, "txpool is full", POOL_LIMIT),  # reth
        (
            -32000,
            "Transaction nonce is too distant from current sender nonce",
            POOL_LIMIT,
        ),
        (-32010, "NonceTooFarInFuture", POOL_LIMIT),  # Nethermind
        (-32005, "query returned more than 10000 results", None),
        (-32005, "Requested range exceeds maximum RPC range limit", None),  # Besu
        (-32005, "Transaction gas limit exceeds block gas limit", None),  # Besu
        (3, "execution reverted: batch too large", None),
        (-32000, "insufficient funds", None),
    ],
)
def test_error_message_identifies_the_kind_of_limit(code, message, limit) -> None:
    assert classify_limit_error(code, message) == limit


def test_generic_limit_error_on_a_log_query_is_not_a_rate_limit() -> None:
    assert classify_limit_error(-32005, "limit exceeded", is_log_range=True) is None
    assert (
        classify_limit_error(-32005, "rate limit exceeded", is_log_range=True)
        == RATE_LIMIT
    )


def test_retry_after_is_read_as_seconds_or_as_a_date(monkeypatch) -> None:
    monkeypatch.setattr(rpc_limits, "time", SimpleNamespace(time=lambda: 1e9))
    headers = ("7", formatdate(1e9 + 9, usegmt=True), "soon", "")
    assert [parse_retry_after_s(header) for header in headers] == [7, 9, None, None]


def test_backoff_delays_grow_until_the_total_timeout_is_reached() -> None:
    backoff = Backoff(5)
    waits = [backoff.next_wait_s(at_least) for at_least in (None, 3, None, None)]
    assert waits == [0.25, 3, 1, None]


def test_rate_limiter_delays_calls_only_when_they_would_exceed_the_limit(
    monkeypatch,
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(rpc_limits, "time", clock)
    pace = CallRateLimiter(5)
    clock.monotonic = lambda: 10.0
    pace.record_sent(3)
    assert (pace.required_wait_s(2), pace.required_wait_s(3)) == (
        0,
        pytest.approx(RATE_WINDOW_S),
    )
