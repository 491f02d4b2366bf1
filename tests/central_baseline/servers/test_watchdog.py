"""Tests that the watchdog detects a hung PostgreSQL, but not a slow or stopped one."""

import socket

import pytest

from chandlery.central_baseline.servers import watchdog

CHECK_S = 0.125


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "HANG_CHECK_INTERVAL_S", CHECK_S)


def test_watchdog_distinguishes_a_hung_server_from_a_stopped_one() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as hung:
        address = hung.getsockname()
        assert watchdog.is_unresponsive(address, was_silent=False)
        assert all(watchdog.is_unresponsive(address, was_silent=True) for _ in range(3))
    assert not watchdog.is_unresponsive(address, was_silent=True)


def test_one_response_resets_the_watchdog_timeout() -> None:
    results = [True, True, False, True, True, True, False]
    watchdog.wait_until_postgres_hangs(lambda _: results.pop(0), 3 * CHECK_S)
    assert results == [False]
