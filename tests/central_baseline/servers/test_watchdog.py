"""Tests that the watchdog detects a hang or a stalled disk, but not a slow server."""

import socket
from types import SimpleNamespace

import pytest

from chandlery.central_baseline.servers import watchdog
from chandlery.central_baseline.servers.disk_stall import WalSample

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


def stall_count(samples: list[WalSample | None]) -> int:
    return len(list(watchdog.detect_stalls(samples, 3)))


def test_write_that_hangs_for_the_whole_timeout_is_a_stall() -> None:
    hanging = WalSample("0/1", True)
    assert [stall_count([hanging] * count) for count in (3, 4)] == [0, 1]


def test_disk_that_completes_a_write_only_now_and_then_is_stalled() -> None:
    assert stall_count([WalSample(f"0/{second // 3}", True) for second in range(9)])


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param([WalSample(f"0/{n}", True) for n in range(99)], id="busy"),
        pytest.param([WalSample("0/1", False)] * 99, id="idle or without a standby"),
        pytest.param([None] * 99, id="stopped"),
        pytest.param(
            [WalSample(f"0/{n // 6}", n % 6 < 3) for n in range(99)], id="short stalls"
        ),
    ],
)
def test_server_with_a_working_disk_has_no_stall(samples: list) -> None:
    assert stall_count(samples) == 0


def test_lease_is_released_while_killed_processes_have_not_exited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    steps: list[str] = []
    ha = SimpleNamespace(
        is_leader=lambda: "release" not in steps,
        watchdog=SimpleNamespace(disable=lambda: None),
        release_leader_key_voluntarily=lambda: steps.append("release"),
    )
    unkillable = SimpleNamespace(
        signal_kill=lambda: [watchdog.run_cycle(ha) for _ in range(2)]
    )
    monkeypatch.setattr(watchdog, "_ORIGINAL_RUN_CYCLE", lambda _: steps.append("run"))
    monkeypatch.setattr(
        watchdog.PostmasterProcess, "from_pidfile", lambda _: unkillable
    )
    watchdog.kill_postgres("data", "the disk has stalled")
    watchdog.run_cycle(ha)
    assert steps == ["release", "run"]
