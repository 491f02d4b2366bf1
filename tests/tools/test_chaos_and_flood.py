"""Tests that `make chaos` and `make flood` report no problems."""

from dataclasses import replace
from pathlib import Path

import pytest

from tools import chaos, flood
from tools.flood_client import ConnectionStats
from tools.flooder import FLOODS

MINUTES = 2.0
SECONDS = 6.0


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_chaos_run_with_kills_pauses_and_partitions_reports_no_problems(
    tmp_path: Path,
) -> None:
    found = await chaos.run(tmp_path / "net", MINUTES)
    assert found.violations == []
    assert set(found.recovery_durations_s) == {"killed", "paused", "in halves"}


@pytest.mark.long
@pytest.mark.timeout(2_400)
def test_nodes_answer_transfers_with_bounded_memory_under_every_flood_attack(
    tmp_path: Path,
) -> None:
    """This avoids the tests' event loop, whose debug mode doubles the
    timing overhead.
    """
    rows = flood.run_floods(tmp_path, SECONDS, list(FLOODS))
    assert flood.collect_limit_violations(rows) == [], [
        row.format_row() for row in rows
    ]


def row_of(kind: str, ratio: float, unanswered: int = 0) -> flood.FloodResult:
    before = flood.MeasurementsUnderLoad(20, 0, {"node1": 100}, 1, 0)
    during = replace(
        before, p99_latency_ms=20 * ratio, unanswered_transfer_count=unanswered
    )
    return flood.FloodResult(kind, before, during, ConnectionStats(made=1))


def test_high_latency_is_printed_but_does_not_fail_the_flood_test() -> None:
    row = row_of("pings", 9)
    assert flood.collect_limit_violations([row]) == []
    assert "9.00" in row.format_row()
    assert len(row.format_row()) == len(flood.RESULTS_TABLE_HEADER)


def test_unanswered_transfers_and_memory_growth_fail_the_flood_test() -> None:
    row = row_of("pings", 1, unanswered=3)
    grown = replace(
        row,
        result_during_flood=replace(
            row.result_during_flood, peak_memory_mib_by_node={"node1": 1_000}
        ),
    )
    lost, memory = flood.collect_limit_violations([grown])
    assert "3 transfers unanswered" in lost
    assert "grew by 900 MiB" in memory
