"""Tests that the live client statistics match the trial's records and cover only the
shop.
"""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.bench.live.shoppers import Shoppers
from chandlery.bench.results.folder import HISTORY, NOW, write_json
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import INTERRUPTED, LineWriter, Record
from tests.bench.made_run import attempted, record
from tests.common.wording import figures_in, mentions


def written(folder: Path, *records: Record) -> Shoppers:
    """Write the records, and return their statistics once the load has ended."""
    writer = LineWriter(folder / HISTORY)
    for one in records:
        writer.record(one)
    writer.close()
    shoppers = Shoppers(folder)
    shoppers.read()
    return shoppers


def bought(
    sent_s: float, ended_s: float, outcome: str = "ok", error: str | None = None
) -> Record:
    return attempted("place_order", sent_s, ended_s, outcome, error)


def test_an_outage_lasts_from_the_first_who_waits_to_the_next_candle(
    tmp_path: Path,
) -> None:
    early = [bought(at, at + 0.1) for at in range(10)]
    lost = [bought(10 + at, 16 + at, "unknown") for at in range(8)]
    shoppers = written(tmp_path, *early, *lost, bought(20, 25), bought(26, 26.1))
    assert mentions(shoppers.told(9.5), "could buy", "15 s", "8 gave up")
    assert shoppers.counts() == {"came": 20, "served": 12, "waiting": 0, "left": 8}


def test_a_quiet_minute_is_no_outage(tmp_path: Path) -> None:
    shoppers = written(tmp_path, bought(1, 1.1), bought(60, 60.2))
    assert mentions(shoppers.told(0.5), "nobody", "noticed")


def test_nothing_is_said_of_a_death_before_somebody_came_after_it(
    tmp_path: Path,
) -> None:
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(10)))
    assert mentions(shoppers.told(8.5), "?")
    assert not shoppers.sells_since(8.5)
    assert mentions(shoppers.told(6.5), "nobody", "noticed")
    assert shoppers.sells_since(6.5)


def test_the_picture_tells_apart_who_gave_up_earlier(tmp_path: Path) -> None:
    left = [bought(1, 2, "unknown"), bought(12, 13, "unknown")]
    shoppers = written(tmp_path, left[0], bought(3, 3.1), left[1], bought(13, 13.1))
    drawn = shoppers.drawn(10.0)
    assert (drawn["bought"], drawn["left"], drawn["earlier"]) == (2, 2, 1)
    assert mentions(shoppers.told(10.0), "1 gave up")


def test_who_waited_and_was_served_is_told_of(tmp_path: Path) -> None:
    looked = attempted("browse", 2.0, 6.0)
    shoppers = written(tmp_path, bought(1, 1.1), looked, bought(6, 6.2))
    assert mentions(shoppers.told(0.5), "waited")
    assert figures_in(shoppers.told(0.5)) == [4]


def test_one_who_waits_alone_is_no_outage(tmp_path: Path) -> None:
    alone = bought(2, 4.8)
    shoppers = written(tmp_path, bought(1, 1.1), alone, bought(5, 5.1))
    assert mentions(shoppers.told(1.5), "waited")
    assert figures_in(shoppers.told(1.5)) == [3]


def test_nobody_counts_whom_the_load_generator_kept_waiting(tmp_path: Path) -> None:
    late = attempted("place_order", 9.0, 10.0, "unknown", intended_ns=int(4e9))
    stopped = bought(8, 9, "unknown", INTERRUPTED)
    shoppers = written(tmp_path, bought(1, 1.1), late, stopped)
    assert shoppers.counts()["left"] == 0
    assert mentions(shoppers.told(), "everybody")


def test_time_goes_on_while_the_shop_stands_still(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(time=lambda: 1040.0)
    monkeypatch.setattr("chandlery.bench.live.shoppers.time", clock)
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(20)))
    assert shoppers.wait_s() == pytest.approx(0.1)
    now = {"began_at": 1000.0, "waiting": 3, "buying_since_ns": int(25e9)}
    write_json(tmp_path / NOW, now)
    shoppers.read()
    assert shoppers.wait_s() is None
    assert shoppers.is_stuck
    assert mentions(shoppers.told(20.5), "can buy", "15 s")
    assert shoppers.counts() == {"came": 23, "served": 20, "waiting": 3, "left": 0}


def test_nobody_is_called_served_while_somebody_waits(tmp_path: Path) -> None:
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(20)))
    now = {"began_at": time.time() - 19.5, "waiting": 1, "buying_since_ns": None}
    write_json(tmp_path / NOW, now)
    shoppers.read()
    assert shoppers.told() == shoppers.told(15.0)
    assert mentions(shoppers.told(), "waiting")


def test_figures_are_those_of_the_records(tmp_path: Path) -> None:
    outcomes = ["ok", "ok", "failed", "ok", "unknown"] * 40
    made = [record(number, 30.0, outcome) for number, outcome in enumerate(outcomes)]
    shoppers = written(tmp_path, *made)
    write_json(tmp_path / "trial.json", {})
    records = read_trial(tmp_path).records
    ok = [one for one in records if one.outcome == "ok"]
    assert shoppers.sold == sum(shoppers.sold_in.values()) == len(ok)
    assert shoppers.left == sum(shoppers.left_in.values()) == len(records) - len(ok)
    waits_s = [one.latency_ns / 1e9 for one in ok]
    assert shoppers.wait_s() == pytest.approx(min(waits_s)) == max(waits_s)
