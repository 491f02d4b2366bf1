"""`make chaos` and `make flood` have nothing to complain of."""

import asyncio
from pathlib import Path

import pytest

from tools import chaos, flood
from tools.flooder import FLOODS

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
@pytest.mark.timeout(1_200)
def test_floods_cost_the_honest_little_and_the_flooder_its_connection(
    tmp_path: Path,
) -> None:
    """Not on the tests' loop: in debug mode the stopwatch takes twice the CPU."""
    rows = asyncio.run(flood.run(tmp_path / "net", SECONDS, list(FLOODS)))
    complaints = [complaint for row in rows for complaint in row.complaints()]
    assert complaints == [], [row.line() for row in rows]
