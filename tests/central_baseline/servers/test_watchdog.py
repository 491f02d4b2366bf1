"""Tests that the watchdog detects a hang or a stalled disk, but not a slow server."""

import socket
from functools import partial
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


def longest_stall_s(samples: list[WalSample | None]) -> float:
    timer, longest_s = watchdog.StallTimer(), 0.0
    for sample in samples:
        timer.record(sample)
        longest_s = max(longest_s, timer.hung_s)
    return longest_s


def test_stall_lasts_from_the_first_sample_of_a_hanging_write() -> None:
    assert longest_stall_s([WalSample("0/1", True)] * 4) == 3


def test_disk_that_completes_a_write_only_now_and_then_is_stalled() -> None:
    assert longest_stall_s([WalSample(f"0/{n // 3}", True) for n in range(99)]) > 20


def test_short_stalls_do_not_add_up() -> None:
    assert (
        longest_stall_s([WalSample(f"0/{n // 6}", n % 6 < 3) for n in range(99)]) == 2
    )


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param([WalSample(f"0/{n}", True) for n in range(99)], id="busy"),
        pytest.param([WalSample("0/1", False)] * 99, id="idle or without a standby"),
        pytest.param([None] * 99, id="stopped"),
    ],
)
def test_server_with_a_working_disk_has_no_stall(samples: list) -> None:
    assert longest_stall_s(samples) == 0


def primary_with_standbys(disk_statuses: dict, is_possible: bool = True):
    """Return Patroni's `Ha` for a primary whose standbys answer a disk probe so."""

    def request(_, url, **__):
        answer = disk_statuses[url.partition("?")[0]]
        if answer in ("silent", "unreachable"):
            raise watchdog.HTTPError
        return SimpleNamespace(json=lambda: {watchdog.DISK_PROBE: answer})

    def status_of(member):
        return SimpleNamespace(
            member=member,
            failover_limitation=lambda: disk_statuses[member.name] == "unreachable",
        )

    members = [SimpleNamespace(name=name, api_url=name) for name in disk_statuses]
    return SimpleNamespace(
        get_failover_candidates=lambda _: members,
        fetch_nodes_statuses=lambda members: map(status_of, members),
        is_failover_possible=lambda: is_possible,
        patroni=SimpleNamespace(request=SimpleNamespace(request=request)),
    )


def test_stalled_primary_is_replaced_early_only_in_failsafe_mode() -> None:
    for is_failsafe in (False, True):
        ha = SimpleNamespace(failsafe_is_active=partial(bool, is_failsafe))
        verdicts = [watchdog.is_stall_too_long(ha, s, 20) for s in (0, 5, 20)]
        assert verdicts == [False, is_failsafe, True]


@pytest.mark.parametrize(
    ("disk_statuses", "is_possible", "expected"),
    [
        ({"db2": True, "db3": True}, True, True),
        ({"db2": True, "db3": False}, True, False),
        ({"db2": True, "db3": "silent"}, True, False),
        ({"db2": True, "db3": True, "db4": "unreachable"}, True, True),
        ({"db2": True, "db3": True}, False, False),
        # The standbys are back when Patroni asks them, but have proved nothing.
        ({"db2": "unreachable", "db3": "unreachable"}, True, False),
    ],
)
def test_primary_is_replaced_only_if_every_electable_standby_can_write(
    disk_statuses: dict, is_possible: bool, expected: bool
) -> None:
    ha = primary_with_standbys(disk_statuses, is_possible)
    assert watchdog.can_standbys_take_over(ha) is expected


def test_disk_probe_fails_on_a_slow_or_missing_disk(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(watchdog, "DISK_CHECK_INTERVAL_S", 3600)
    assert watchdog.flushes_in_time(tmp_path)
    assert not list(tmp_path.iterdir())
    assert not watchdog.flushes_in_time(tmp_path / "missing")
    monkeypatch.setattr(watchdog, "DISK_CHECK_INTERVAL_S", 0)
    assert not watchdog.flushes_in_time(tmp_path)
