"""Tests that problems are logged when they begin, at growing intervals, and when they
end.
"""

from pathlib import Path
from typing import Any

import pytest

from chandlery.node.app.diagnosis import GenesisCountdownMonitor
from chandlery.node.app.monitors import (
    DiskSpaceMonitor,
    PersistentFaultMonitor,
    StallMonitor,
)
from tests.common.wording import figures_in, mentions
from tests.node.app.statuses import early, follower, standing, well

GONE = {"signs": False, "connected": False}


def test_chain_stall_is_logged_with_its_cause_and_again_when_it_ends() -> None:
    watch = StallMonitor()
    assert watch.due_log_message(standing(4)) is None
    said = watch.due_log_message(standing(20, rows={"0xcc": GONE, "0xdd": GONE}))
    assert said is not None
    assert mentions(said, "20 s", "no quorum", "2 of 4", "0xcc")
    assert mentions(watch.due_log_message(standing(1)), "again", "20 s")
    assert watch.due_log_message(standing(1)) is None


def test_long_chain_stall_is_logged_at_growing_intervals() -> None:
    watch, status = StallMonitor(), standing(20)
    told = []
    for age_s in range(20, 24 * 3_600, 5):
        status["head"]["age_s"] = age_s
        told += [age_s] if watch.due_log_message(status) else []
    assert told[:4] == [20, 80, 160, 320]
    assert 24 <= len(told) <= 36


def test_chain_stall_warning_names_the_round_if_no_validator_is_missing() -> None:
    said = StallMonitor().due_log_message(standing(30, round_=3))
    assert mentions(said, "no block", "30 s", "round 3")


def test_lasting_fault_is_logged_at_growing_intervals_and_when_it_ends() -> None:
    watch, missing = PersistentFaultMonitor(), well(rows={"0xbb": GONE})
    told = [look for look in range(1, 40) if watch.due_log_messages(missing)]
    assert told == [2, 4, 8, 16, 32]
    [ended] = watch.due_log_messages(well())
    assert mentions(ended, "no longer", "0xbb")
    assert watch.due_log_messages(well()) == []


def test_fault_seen_in_only_one_check_is_not_logged() -> None:
    watch = PersistentFaultMonitor()
    for _ in range(3):
        assert watch.due_log_messages(well(rows={"0xbb": GONE})) == []
        assert watch.due_log_messages(well()) == []


def test_removal_from_validator_set_is_logged_once() -> None:
    watch = PersistentFaultMonitor()
    looks = [watch.due_log_messages(follower(role="removed")) for _ in range(9)]
    [sentence] = [sentence for look in looks for sentence in look]
    assert mentions(sentence, "removed")


def test_missing_validator_is_not_logged_separately_while_the_chain_is_stalled() -> (
    None
):
    watch = PersistentFaultMonitor()
    assert not any(
        watch.due_log_messages(standing(rows={"0xbb": GONE})) for _ in range(5)
    )


def test_countdown_to_genesis_time_is_logged_at_shrinking_intervals() -> None:
    watch, told = GenesisCountdownMonitor(), list[str]()
    status = early()
    for left_s in range(40 * 86_400, -20, -5):
        status["starts_in_s"] = max(0, left_s) or None
        told += filter(None, [watch.due_log_message(status)])
    assert mentions(told[0], "40 days", "2027-01-31 18:00:00 UTC")
    assert mentions(told[-1], "genesis time")
    assert figures_in(told[-1]) == []
    assert 15 <= len(told) <= 25
    assert watch.due_log_message(well()) is None


def test_no_fault_or_stall_is_logged_before_genesis_time() -> None:
    watch, stalls = PersistentFaultMonitor(), StallMonitor()
    for _ in range(5):
        assert watch.due_log_messages(early()) == []
        assert stalls.due_log_message(early()) is None


GB = 10**9
HOUR_S = 3_600.0


class Disk:
    def __init__(self, total: int, free: int) -> None:
        self.total, self.free = total, free

    def usage(self, _: Path) -> tuple[int, int, int]:
        return self.total, self.total - self.free, self.free


def test_low_disk_warning_repeats_each_time_free_space_halves() -> None:
    disk = Disk(500 * GB, 6 * GB)
    space = DiskSpaceMonitor(Path("node1"), disk.usage)
    assert space.due_log_message() is None
    told = []
    for left in range(6 * GB, 0, -GB // 100):
        disk.free = left
        if sentence := space.due_log_message():
            told.append(sentence)
    assert mentions(told[0], "5.4 GB", "node1", "make room")
    assert 8 <= len(told) <= 11
    disk.free = 100 * GB
    assert mentions(space.due_log_message(), "again", "100.0 GB")
    assert space.due_log_message() is None


def test_full_disk_is_logged_once() -> None:
    disk = Disk(500 * GB, 0)
    space = DiskSpaceMonitor(Path("node1"), disk.usage)
    told = [space.due_log_message() for _ in range(5)]
    assert [bool(sentence) for sentence in told] == [True, False, False, False, False]


def test_low_space_warning_on_a_small_disk_starts_below_ten_percent_free() -> None:
    disk = Disk(20 * GB, 3 * GB)
    space = DiskSpaceMonitor(Path("node1"), disk.usage)
    assert space.status() == {
        "free_bytes": 3 * GB,
        "total_bytes": 20 * GB,
        "is_low": False,
        "days_left": None,
    }
    disk.free = GB
    assert space.due_log_message() is not None


def test_days_until_disk_full_are_estimated_from_the_last_day() -> None:
    disk, now_s = Disk(500 * GB, 100 * GB), 0.0
    space = DiskSpaceMonitor(Path("node1"), disk.usage, lambda: now_s)
    told = []
    for _ in range(30):
        found = space.status()
        assert found is not None
        told.append(found["days_left"])
        now_s += HOUR_S
        disk.free -= GB
    assert told[:6] == [None] * 6
    assert told[6] == pytest.approx(94 / 24)
    disk.free = 100 * GB
    for _ in range(26):
        found = space.status()
        now_s += HOUR_S
    assert found is not None
    assert found["days_left"] is None


def test_unavailable_disk_usage_gives_no_status_or_warning(tmp_path: Path) -> None:
    space = DiskSpaceMonitor(tmp_path / "gone")
    assert (space.status(), space.due_log_message()) == (None, None)


def all_clears(*statuses: dict[str, Any]) -> list[str]:
    """Show each status to a new watch a few times; return its all-clear lines."""
    watch = PersistentFaultMonitor()
    lines = [
        s
        for status in statuses
        for _ in range(3)
        for s in watch.due_log_messages(status)
    ]
    return [line for line in lines if line.startswith("no longer")]


def test_missing_validator_warning_clears_only_when_it_signs_again() -> None:
    one, two = well(rows={"0xbb": GONE}), well(rows={"0xbb": GONE, "0xcc": GONE})
    assert all_clears(one, two) == []
    assert all_clears(one, well(rows={"0xbb": {"signed_height": 3}})) == []
    assert all_clears(one, two, one) == ["no longer: missing: 0xcc"]


LATE = {"clock_ahead_s": 9.0}
FILLING = {"days_left": 2.0}
SYNCING = {"currentBlock": "0x9", "highestBlock": "0x99"}


@pytest.mark.parametrize(
    ("fault", "worse"),
    [
        ({"rows": {"0xbb": {"clock_ahead_s": 3.0}}}, {"rows": {"0xbb": LATE}}),
        ({"rows": {"0xbb": LATE}}, {"rows": {"0xbb": {**GONE, "clock_ahead_s": None}}}),
        ({"rows": {"0xbb": {"connected": False}}}, {"rows": {"0xbb": GONE}}),
        ({"disk": FILLING}, {"disk": {**FILLING, "is_low": True}}),
        ({"syncing": SYNCING}, {"ready": False}),
    ],
)
def test_fault_is_not_logged_as_resolved_when_a_worse_fault_replaces_it(
    fault: dict[str, Any], worse: dict[str, Any]
) -> None:
    assert all_clears(well(**fault), well(**worse)) == []


def test_fault_that_worsens_and_then_ends_is_logged_as_resolved_once() -> None:
    filling, low = well(disk=FILLING), well(disk={**FILLING, "is_low": True})
    assert len(all_clears(filling, low, well())) == 1


def test_chain_stall_is_not_logged_as_resolved_until_the_node_is_ready() -> None:
    watch = StallMonitor()
    assert watch.due_log_message(standing(20))
    assert watch.due_log_message(well(ready=False)) is None
    assert mentions(watch.due_log_message(well(ready=True)), "again")
