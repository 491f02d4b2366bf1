"""Validators that a block does not need sign nothing for it, and step in when it does.

Links, disks and processors take no time here: an order waits for nothing else."""

import asyncio
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

import pytest

from chandlery.node.app.main import _settings
from chandlery.node.config import load_config
from chandlery.node.consensus.messages import CommitMessage, PrepareMessage
from chandlery.node.driver.context import DriverSettings
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import WireMessage
from chandlery.node.driver.standby import NEAR_MS
from chandlery.node.primitives.types import Address
from tests.node.driver.cluster import Hub, key_of, news_of, transfer
from tests.node.driver.test_virtual_time import runs

USUAL_MS = DriverSettings().standby_ms
LAST = key_of(3).address


class Shop:
    """Orders that come one by one, each in a block of its own."""

    def __init__(self, size: int = 4, standby_ms: int = USUAL_MS) -> None:
        self.trips_ms = {key_of(number).address: NEAR_MS for number in range(size)}
        self.cut: list[Address] = []
        """Two that have no link."""
        self.is_mute = lambda height: False
        """Whether the votes of LAST are lost."""
        self.voters: defaultdict[int, set[Address]] = defaultdict(set)
        self.late_ms: dict[int, int] = {}
        """What orders waited, by height, if they did."""
        self._size, self._settings = size, DriverSettings(standby_ms=standby_ms)

    def sell(self, count: int, path: Path) -> "Shop":
        async def scenario(drivers: list[Driver]) -> None:
            now_s, heads = asyncio.get_running_loop().time, news_of(drivers[0].heads)
            for nonce in range(count):
                await asyncio.sleep(0.5)
                began_s = now_s()
                await drivers[0].submit([transfer(0, nonce)])
                height = (await heads.get()).header.number
                if waited_ms := round(1000 * (now_s() - began_s)):
                    self.late_ms[height] = waited_ms
            await asyncio.sleep(0.1)
            self.measures = [driver.measures for driver in drivers]

        runs(path, scenario, self._prepare, self._size, self._settings)
        assert all(each.commit_rounds == {"0": count} for each in self.measures)
        return self

    def _prepare(self, hub: Hub) -> None:
        hub.round_trips_ms, hub.drop = self.trips_ms, self._is_lost
        if self.cut:
            hub.part(*self.cut)

    def _is_lost(self, sender: Address, _: Address, message: WireMessage) -> bool:
        if not isinstance(message, PrepareMessage | CommitMessage):
            return False
        height = message.signed.payload.height
        self.voters[height].add(message.signed.author)
        return sender == LAST and self.is_mute(height)


@pytest.mark.parametrize(("size", "spare"), [(3, 0), (4, 1), (5, 1), (6, 1), (7, 2)])
def test_as_many_as_may_fail_take_turns_to_sign_nothing(
    size: int, spare: int, tmp_path: Path
) -> None:
    shop = Shop(size).sell(size, tmp_path)
    assert [len(voters) for voters in shop.voters.values()] == [size - spare] * size
    assert all(len(a | b) == size for a, b in pairwise(shop.voters.values()))
    assert [each.standby["spared"] for each in shop.measures] == [spare] * size
    assert not shop.late_ms


@pytest.mark.parametrize("why", ["far", "unmeasured", "unlinked", "told"])
def test_who_cannot_count_on_all_others_votes_at_once(why: str, tmp_path: Path) -> None:
    shop, first = Shop(standby_ms=0 if why == "told" else USUAL_MS), key_of(0).address
    if why == "far":
        shop.trips_ms[LAST] += 1
    elif why == "unmeasured":
        del shop.trips_ms[LAST]
    elif why == "unlinked":
        shop.cut = [first, LAST]
    shop.sell(4, tmp_path)
    assert not shop.measures[0].standby
    assert [first in voters for voters in shop.voters.values()] == [True] * 4


@pytest.mark.parametrize(("told_ms", "wait_ms"), [(USUAL_MS, 25), (5_000, 200)])
def test_a_missing_vote_costs_the_wait_and_no_round(
    told_ms: int, wait_ms: int, tmp_path: Path
) -> None:
    shop = Shop(standby_ms=told_ms)
    shop.is_mute = lambda _: True
    shop.sell(4, tmp_path)
    assert list(shop.late_ms.values()) == pytest.approx([wait_ms] * 3, abs=1)
    assert [each.standby["stepped_in"] for each in shop.measures] == [1, 1, 1, 0]


def test_an_operator_turns_it_off_in_the_settings(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text("[p2p]\nstandby_ms = 0\n")
    assert _settings(load_config(tmp_path, environment={})).standby_ms == 0


def turns_of(heights: dict[int, int]) -> list[int]:
    return sorted({(height - 1) // 4 for height in heights})


def test_a_validator_that_stays_mute_costs_ever_fewer_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.node.driver.standby.MAX_SKIPPED", 7)
    shop = Shop()
    shop.is_mute = lambda _: True
    turns = turns_of(shop.sell(4 * 23, tmp_path).late_ms)
    skipped = [later - earlier - 1 for earlier, later in pairwise(turns)]
    assert skipped == [1, 3, 7, 7]


def test_good_turns_make_up_for_bad_ones(tmp_path: Path) -> None:
    shop = Shop()
    shop.is_mute = lambda height: not 4 * 3 < height <= 4 * 8
    assert turns_of(shop.sell(4 * 11, tmp_path).late_ms) == [0, 2, 8, 10]
