"""Tests that problems are logged when they begin, at growing intervals, and when they
end.
"""

from pathlib import Path
from typing import Any

import pytest

from chandlery.node.app.diagnosis import StartWatch
from chandlery.node.app.watches import DiskSpace, StallWatch, TroubleWatch
from tests.common.wording import figures_in, mentions
from tests.node.app.statuses import early, follower, standing, well

GONE = {"signs": False, "connected": False}


def test_a_stall_is_told_with_its_reason_and_so_is_its_end() -> None:
    watch = StallWatch()
    assert watch.sentence(standing(4)) is None
    said = watch.sentence(standing(20, rows={"0xcc": GONE, "0xdd": GONE}))
    assert said is not None
    assert mentions(said, "20 s", "no quorum", "2 of 4", "0xcc")
    assert mentions(watch.sentence(standing(1)), "again", "20 s")
    assert watch.sentence(standing(1)) is None


def test_a_long_stall_is_told_ever_more_seldom() -> None:
    watch, status = StallWatch(), standing(20)
    told = []
    for age_s in range(20, 24 * 3_600, 5):
        status["head"]["age_s"] = age_s
        told += [age_s] if watch.sentence(status) else []
    assert told[:4] == [20, 80, 160, 320]
    assert 24 <= len(told) <= 36


def test_a_stall_without_anybody_missing_names_the_round() -> None:
    said = StallWatch().sentence(standing(30, round_=3))
    assert mentions(said, "no block", "30 s", "round 3")


def test_a_fault_that_lasts_is_told_ever_more_seldom_and_so_is_its_end() -> None:
    watch, missing = TroubleWatch(), well(rows={"0xbb": GONE})
    told = [look for look in range(1, 40) if watch.sentences(missing)]
    assert told == [2, 4, 8, 16, 32]
    [ended] = watch.sentences(well())
    assert mentions(ended, "no longer", "0xbb")
    assert watch.sentences(well()) == []


def test_what_lasts_for_one_look_is_not_worth_a_line() -> None:
    watch = TroubleWatch()
    for _ in range(3):
        assert watch.sentences(well(rows={"0xbb": GONE})) == []
        assert watch.sentences(well()) == []


def test_a_removal_is_told_once() -> None:
    watch = TroubleWatch()
    looks = [watch.sentences(follower(role="removed")) for _ in range(9)]
    [sentence] = [sentence for look in looks for sentence in look]
    assert mentions(sentence, "removed")


def test_a_stall_is_left_to_the_other_watch() -> None:
    watch = TroubleWatch()
    assert not any(watch.sentences(standing(rows={"0xbb": GONE})) for _ in range(5))


def test_the_log_counts_down_to_the_genesis_time_ever_more_often() -> None:
    watch, told = StartWatch(), list[str]()
    status = early()
    for left_s in range(40 * 86_400, -20, -5):
        status["starts_in_s"] = max(0, left_s) or None
        told += filter(None, [watch.sentence(status)])
    assert mentions(told[0], "40 days", "2027-01-31 18:00:00 UTC")
    assert mentions(told[-1], "genesis time")
    assert figures_in(told[-1]) == []
    assert 15 <= len(told) <= 25
    assert watch.sentence(well()) is None


def test_nothing_else_is_told_of_founders_that_wait_for_the_genesis_time() -> None:
    watch, stalls = TroubleWatch(), StallWatch()
    for _ in range(5):
        assert watch.sentences(early()) == []
        assert stalls.sentence(early()) is None


GB = 10**9
HOUR_S = 3_600.0


class Disk:
    def __init__(self, total: int, free: int) -> None:
        self.total, self.free = total, free

    def usage(self, _: Path) -> tuple[int, int, int]:
        return self.total, self.total - self.free, self.free


def test_a_disk_that_fills_up_is_told_at_each_half_of_what_was_left() -> None:
    disk = Disk(500 * GB, 6 * GB)
    space = DiskSpace(Path("node1"), disk.usage)
    assert space.sentence() is None
    told = []
    for left in range(6 * GB, 0, -GB // 100):
        disk.free = left
        if sentence := space.sentence():
            told.append(sentence)
    assert mentions(told[0], "5.4 GB", "node1", "make room")
    assert 8 <= len(told) <= 11
    disk.free = 100 * GB
    assert mentions(space.sentence(), "again", "100.0 GB")
    assert space.sentence() is None


def test_a_full_disk_is_told_once() -> None:
    disk = Disk(500 * GB, 0)
    space = DiskSpace(Path("node1"), disk.usage)
    told = [space.sentence() for _ in range(5)]
    assert [bool(sentence) for sentence in told] == [True, False, False, False, False]


def test_a_small_disk_is_low_at_a_tenth() -> None:
    disk = Disk(20 * GB, 3 * GB)
    space = DiskSpace(Path("node1"), disk.usage)
    assert space.status() == {
        "free_bytes": 3 * GB,
        "total_bytes": 20 * GB,
        "is_low": False,
        "days_left": None,
    }
    disk.free = GB
    assert space.sentence() is not None


def test_the_days_left_follow_from_the_last_days_pace() -> None:
    disk, now_s = Disk(500 * GB, 100 * GB), 0.0
    space = DiskSpace(Path("node1"), disk.usage, lambda: now_s)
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


def test_a_system_that_does_not_say_is_no_trouble(tmp_path: Path) -> None:
    space = DiskSpace(tmp_path / "gone")
    assert (space.status(), space.sentence()) == (None, None)


def all_clears(*statuses: dict[str, Any]) -> list[str]:
    """Show each status to a new watch a few times; return its all-clear lines."""
    watch = TroubleWatch()
    lines = [
        s for status in statuses for _ in range(3) for s in watch.sentences(status)
    ]
    return [line for line in lines if line.startswith("no longer")]


def test_each_missing_validator_is_cleared_only_when_it_signs_again() -> None:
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
def test_a_fault_that_gets_worse_or_cannot_be_seen_is_not_cleared(
    fault: dict[str, Any], worse: dict[str, Any]
) -> None:
    assert all_clears(well(**fault), well(**worse)) == []


def test_a_fault_is_cleared_when_it_ends_after_getting_worse() -> None:
    filling, low = well(disk=FILLING), well(disk={**FILLING, "is_low": True})
    assert len(all_clears(filling, low, well())) == 1


def test_old_blocks_from_sync_do_not_end_a_stall() -> None:
    watch = StallWatch()
    assert watch.sentence(standing(20))
    assert watch.sentence(well(ready=False)) is None
    assert mentions(watch.sentence(well(ready=True)), "again")
