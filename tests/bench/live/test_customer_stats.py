"""Tests that the live client statistics match the trial's records and cover only the
shop.
"""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.failures.outcome import Grade
from chandlery.bench.live.customer_stats import LiveCustomerStats
from chandlery.bench.results.folder import HISTORY_FILE, LIVE_STATE_FILE, write_json
from chandlery.bench.results.history import read_trial
from chandlery.bench.results.samples import (
    INTERRUPTED_ERROR_TEXT,
    LineWriter,
    OperationRecord,
)
from tests.bench.made_run import attempted, record
from tests.common.wording import figures_in, mentions


def written(folder: Path, *records: OperationRecord) -> LiveCustomerStats:
    """Write the records, and return their statistics once the load has ended."""
    writer = LineWriter(folder / HISTORY_FILE)
    for one in records:
        writer.write_operation(one)
    writer.close()
    shoppers = LiveCustomerStats(folder)
    shoppers.read_new_operation_records()
    return shoppers


def bought(
    sent_s: float, ended_s: float, outcome: str = "ok", error: str | None = None
) -> OperationRecord:
    return attempted("place_order", sent_s, ended_s, outcome, error)


def test_outage_lasts_from_the_first_blocked_buyer_to_the_next_completed_order(
    tmp_path: Path,
) -> None:
    early = [bought(at, at + 0.1) for at in range(10)]
    lost = [bought(10 + at, 16 + at, "unknown") for at in range(8)]
    shoppers = written(tmp_path, *early, *lost, bought(20, 25), bought(26, 26.1))
    assert mentions(shoppers.describe_impact(9.5), "could buy", "15 s", "8 gave up")
    assert round(shoppers.downtime_since(9.5), 1) == 14.9
    assert shoppers.session_counts() == {
        "came": 20,
        "served": 12,
        "waiting": 0,
        "left": 8,
    }


@pytest.mark.parametrize(
    ("browsing", "grade"), [("ok", Grade.RECOVERED), ("failed", Grade.NEEDED_OPERATOR)]
)
def test_outage_ends_only_when_every_operation_works_again(
    tmp_path: Path, browsing: str, grade: Grade
) -> None:
    orders = [bought(at, at + 0.1) for at in (*range(10), *range(16, 30))]
    looks = [
        attempted("browse", at, at + 0.2, "ok" if at < 10 else browsing)
        for at in range(30)
    ]
    records = sorted([*orders, bought(10, 15), *looks], key=lambda one: one.final_ns)
    assert written(tmp_path, *records).fault_outcome_since(9.5).grade is grade


def test_minute_without_customers_is_not_an_outage(tmp_path: Path) -> None:
    shoppers = written(tmp_path, bought(1, 1.1), bought(60, 60.2))
    assert mentions(shoppers.describe_impact(0.5), "nobody", "noticed")


@pytest.mark.parametrize("later", [[], [bought(80, 80.1)]], ids=["away", "back"])
def test_downtime_does_not_grow_while_no_buyer_is_in_the_shop(
    tmp_path: Path, later: list[OperationRecord]
) -> None:
    early = [bought(at, at + 0.1) for at in range(10)]
    lost = [bought(10 + at, 16 + at, "unknown") for at in range(5)]
    write_json(tmp_path / LIVE_STATE_FILE, {"began_at": time.time() - 100})
    shoppers = written(tmp_path, *early, *lost, *later)
    assert shoppers.downtime_since(9.5) == pytest.approx(10, abs=0.2)
    assert not mentions(shoppers.describe_impact(), "everybody")


def test_fault_impact_is_unknown_until_a_customer_arrives(
    tmp_path: Path,
) -> None:
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(10)))
    assert mentions(shoppers.describe_impact(8.5), "?")
    assert not shoppers.has_completed_order_since(8.5)
    assert mentions(shoppers.describe_impact(6.5), "nobody", "noticed")
    assert shoppers.has_completed_order_since(6.5)


def test_buyers_who_gave_up_before_the_fault_are_counted_separately(
    tmp_path: Path,
) -> None:
    left = [bought(1, 2, "unknown"), bought(12, 13, "unknown")]
    shoppers = written(tmp_path, left[0], bought(3, 3.1), left[1], bought(13, 13.1))
    drawn = shoppers.customer_counts_for_diagram(10.0)
    assert (drawn["bought"], drawn["left"], drawn["earlier"]) == (2, 2, 1)
    assert mentions(shoppers.describe_impact(10.0), "1 gave up")


def test_fault_impact_summary_says_how_long_served_buyers_waited(
    tmp_path: Path,
) -> None:
    looked = attempted("browse", 2.0, 6.0)
    shoppers = written(tmp_path, bought(1, 1.1), looked, bought(6, 6.2))
    assert mentions(shoppers.describe_impact(0.5), "waited")
    assert figures_in(shoppers.describe_impact(0.5)) == [4]


def test_single_waiting_buyer_is_not_an_outage(tmp_path: Path) -> None:
    alone = bought(2, 4.8)
    shoppers = written(tmp_path, bought(1, 1.1), alone, bought(5, 5.1))
    assert mentions(shoppers.describe_impact(1.5), "waited")
    assert figures_in(shoppers.describe_impact(1.5)) == [3]


def test_customers_delayed_by_the_load_generator_do_not_count_as_giving_up(
    tmp_path: Path,
) -> None:
    late = attempted("place_order", 9.0, 10.0, "unknown", intended_ns=int(4e9))
    stopped = bought(8, 9, "unknown", INTERRUPTED_ERROR_TEXT)
    shoppers = written(tmp_path, bought(1, 1.1), late, stopped)
    assert shoppers.session_counts()["left"] == 0
    assert mentions(shoppers.describe_impact(), "everybody")


def test_outage_duration_grows_while_the_shop_is_stalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(time=lambda: 1040.0)
    monkeypatch.setattr("chandlery.bench.live.customer_stats.time", clock)
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(20)))
    assert shoppers.median_latency_s() == pytest.approx(0.1)
    now = {"began_at": 1000.0, "waiting": 3, "buying_since_ns": int(25e9)}
    write_json(tmp_path / LIVE_STATE_FILE, now)
    shoppers.read_new_operation_records()
    assert shoppers.median_latency_s() is None
    assert shoppers.is_stalled
    assert mentions(shoppers.describe_impact(20.5), "can buy", "15 s")
    assert shoppers.downtime_since(20.5) == 15
    assert shoppers.session_counts() == {
        "came": 23,
        "served": 20,
        "waiting": 3,
        "left": 0,
    }


def test_fault_impact_summary_mentions_customers_who_are_still_waiting(
    tmp_path: Path,
) -> None:
    shoppers = written(tmp_path, *(bought(at, at + 0.1) for at in range(20)))
    now = {"began_at": time.time() - 19.5, "waiting": 1, "buying_since_ns": None}
    write_json(tmp_path / LIVE_STATE_FILE, now)
    shoppers.read_new_operation_records()
    assert shoppers.describe_impact() == shoppers.describe_impact(15.0)
    assert mentions(shoppers.describe_impact(), "waiting")


def test_dashboard_order_counts_and_median_latency_match_the_trial_records(
    tmp_path: Path,
) -> None:
    outcomes = ["ok", "ok", "failed", "ok", "unknown"] * 40
    made = [record(number, 30.0, outcome) for number, outcome in enumerate(outcomes)]
    shoppers = written(tmp_path, *made)
    write_json(tmp_path / "trial.json", {})
    records = read_trial(tmp_path).records
    ok = [one for one in records if one.outcome == "ok"]
    assert shoppers.order_count == sum(shoppers.orders_by_second.values()) == len(ok)
    assert (
        shoppers.abandoned_session_count
        == sum(shoppers.abandoned_sessions_by_second.values())
        == len(records) - len(ok)
    )
    waits_s = [one.latency_ns / 1e9 for one in ok]
    assert shoppers.median_latency_s() == pytest.approx(min(waits_s)) == max(waits_s)
