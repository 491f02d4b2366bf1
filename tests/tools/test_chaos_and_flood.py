"""`make chaos` and `make flood` have nothing to complain of."""

from dataclasses import replace
from pathlib import Path

import pytest

from tools import chaos, flood
from tools.flooder import FLOODS, Tally

MINUTES = 2.0
SECONDS = 6.0


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_kills_pauses_and_partitions_under_load_lose_nothing(
    tmp_path: Path,
) -> None:
    found = await chaos.run(tmp_path / "net", MINUTES)
    assert found.complaints == [], found.lines()
    assert set(found.recoveries) == {"killed", "paused", "in halves"}


@pytest.mark.long
@pytest.mark.timeout(2_400)
def test_floods_cost_the_honest_little_and_the_flooder_its_connection(
    tmp_path: Path,
) -> None:
    """Not on the tests' loop: in debug mode the stopwatch takes twice the CPU."""
    rows = flood.run_all(tmp_path, SECONDS, list(FLOODS))
    assert flood.complaints(rows) == [], [row.line() for row in rows]


def row_of(kind: str, ratio: float, unanswered: int = 0) -> flood.Row:
    before = flood.Measured(20, 0, {"node1": 100}, 1, 0)
    during = replace(before, p99_ms=20 * ratio, unanswered=unanswered)
    return flood.Row(kind, before, during, Tally(made=1))


@pytest.mark.parametrize(
    ("ratios", "said"),
    [
        ([2.0], []),
        ([9.0, 1.2, 2.0], ["pings: 9.0 times the usual p99"]),
        ([2.1, 1.2, 3.0], [f"pings: {by} times the usual p99" for by in (2.1, 3.0)]),
    ],
)
def test_a_dear_flood_is_measured_again_and_has_failed_anyway(
    tmp_path: Path, monkeypatch, ratios: list[float], said: list[str]
) -> None:
    left = {"pings": iter(ratios), "replays": iter([1.0])}

    async def run(directory: Path, _: float, kinds: list[str]) -> list[flood.Row]:
        directory.mkdir()
        return [row_of(kind, next(left[kind])) for kind in kinds]

    monkeypatch.setattr(flood, "run", run)
    rows = flood.run_all(tmp_path, SECONDS, list(left))
    assert (len(rows), flood.complaints(rows)) == (1 + len(ratios), said)
    assert {len(row.line()) for row in rows} == {len(flood.HEADER)}


def test_no_second_try_makes_up_for_an_unanswered_transfer() -> None:
    rows = [row_of("pings", 1, unanswered=3), row_of("pings", 1), row_of("pings", 1)]
    assert flood.complaints(rows) == ["pings: 3 transfers unanswered"]
