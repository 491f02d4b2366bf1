"""Tests of how errors are recognized as limits, and of the waits between calls."""

from email.utils import formatdate
from types import SimpleNamespace

import pytest

from chandlery.common import rpc_limits
from chandlery.common.rpc_limits import (
    LIMIT_KIND_BATCH,
    LIMIT_KIND_RATE,
    LIMIT_KIND_TXPOOL,
    RATE_WINDOW_S,
    Backoff,
    CallRateLimiter,
    classify_limit_error,
    parse_retry_after_s,
)


@pytest.mark.parametrize(
    ("code", "message", "limit"),
    [
        (-32600, "batch too large", LIMIT_KIND_BATCH),  # geth
        (-32003, "response too large", LIMIT_KIND_BATCH),  # geth
        (-32005, "Number of requests exceeds max batch size", LIMIT_KIND_BATCH),  # Besu
        (-32005, "Batch size limit exceeded", LIMIT_KIND_BATCH),  # Nethermind
        (-32007, "Request is too big", LIMIT_KIND_BATCH),  # reth
        (413, "Payload Too Large", LIMIT_KIND_BATCH),
        (-32005, "project ID request rate exceeded", LIMIT_KIND_RATE),  # Infura
        (429, "Your app has exceeded its capacity", LIMIT_KIND_RATE),  # Alchemy
        (-32007, "100/second request limit reached", LIMIT_KIND_RATE),  # QuickNode
        (-32005, "limit exceeded", LIMIT_KIND_RATE),  # EIP-1474
        (-32000, "account limit exceeded", LIMIT_KIND_TXPOOL),  # geth
        (-32003, "txpool is full", LIMIT_KIND_TXPOOL),  # reth
        (
            -32000,
            "Transaction nonce is too distant from current sender nonce",
            LIMIT_KIND_TXPOOL,
        ),
        (-32010, "NonceTooFarInFuture", LIMIT_KIND_TXPOOL),  # Nethermind
        (-32005, "query returned more than 10000 results", None),
        (-32005, "Requested range exceeds maximum RPC range limit", None),  # Besu
        (-32005, "Transaction gas limit exceeds block gas limit", None),  # Besu
        (3, "execution reverted: batch too large", None),
        (-32000, "insufficient funds", None),
    ],
)
def test_rpc_limit_error_is_classified_by_its_code_and_message(
    code, message, limit
) -> None:
    assert classify_limit_error(code, message) == limit


def test_generic_limit_error_on_a_log_query_is_not_a_rate_limit() -> None:
    assert classify_limit_error(-32005, "limit exceeded", is_log_range=True) is None
    assert (
        classify_limit_error(-32005, "rate limit exceeded", is_log_range=True)
        == LIMIT_KIND_RATE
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
    pace.record_sent_calls(3)
    assert (pace.required_wait_s(2), pace.required_wait_s(3)) == (
        0,
        pytest.approx(RATE_WINDOW_S),
    )
