"""Tests of how errors are recognized as limits, and of the waits between calls."""

from email.utils import formatdate
from types import SimpleNamespace

import pytest

from chandlery.common import rpc_limits
from chandlery.common.rpc_limits import (
    BATCH,
    POOL,
    RATE,
    WINDOW_S,
    Backoff,
    Pace,
    limit_of,
    retry_after_s,
)


@pytest.mark.parametrize(
    ("code", "message", "limit"),
    [
        (-32600, "batch too large", BATCH),  # geth
        (-32003, "response too large", BATCH),  # geth
        (-32005, "Number of requests exceeds max batch size", BATCH),  # Besu
        (-32005, "Batch size limit exceeded", BATCH),  # Nethermind
        (-32007, "Request is too big", BATCH),  # reth
        (413, "Payload Too Large", BATCH),
        (-32005, "project ID request rate exceeded", RATE),  # Infura
        (429, "Your app has exceeded its capacity", RATE),  # Alchemy
        (-32007, "100/second request limit reached", RATE),  # QuickNode
        (-32005, "limit exceeded", RATE),  # EIP-1474
        (-32000, "account limit exceeded", POOL),  # geth
        (-32003, "txpool is full", POOL),  # reth
        (-32000, "Transaction nonce is too distant from current sender nonce", POOL),
        (-32010, "NonceTooFarInFuture", POOL),  # Nethermind
        (-32005, "query returned more than 10000 results", None),
        (-32005, "Requested range exceeds maximum RPC range limit", None),  # Besu
        (-32005, "Transaction gas limit exceeds block gas limit", None),  # Besu
        (3, "execution reverted: batch too large", None),
        (-32000, "insufficient funds", None),
    ],
)
def test_the_message_identifies_the_limit(code, message, limit) -> None:
    assert limit_of(code, message) == limit


def test_a_bare_limit_error_of_a_log_query_is_no_rate_limit() -> None:
    assert limit_of(-32005, "limit exceeded", is_log_range=True) is None
    assert limit_of(-32005, "rate limit exceeded", is_log_range=True) == RATE


def test_retry_after_is_read_as_seconds_or_as_a_date(monkeypatch) -> None:
    monkeypatch.setattr(rpc_limits, "time", SimpleNamespace(time=lambda: 1e9))
    headers = ("7", formatdate(1e9 + 9, usegmt=True), "soon", "")
    assert [retry_after_s(header) for header in headers] == [7, 9, None, None]


def test_waits_grow_until_the_patience_is_used_up() -> None:
    backoff = Backoff(5)
    waits = [backoff.wait_s(at_least) for at_least in (None, 3, None, None)]
    assert waits == [0.25, 3, 1, None]


def test_paced_calls_wait_only_when_the_window_is_full(monkeypatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(rpc_limits, "time", clock)
    pace = Pace(5)
    clock.monotonic = lambda: 10.0
    pace.sent(3)
    assert (pace.wait_s(2), pace.wait_s(3)) == (0, pytest.approx(WINDOW_S))
