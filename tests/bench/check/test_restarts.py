"""Tests of which rows count as seeded twice by a simultaneous start."""

import pytest

from chandlery.bench.check import restarts as check_restarts


@pytest.mark.parametrize(
    ("before", "in_turn", "together", "later", "is_reported"),
    [
        pytest.param(0, 1, 2, 2, True, id="seeded twice"),
        pytest.param(3, 4, 5, 5, True, id="seeded twice after prepare"),
        pytest.param(3, 4, 4, 4, False, id="seeded once"),
        pytest.param(3, 3, 3, 3, False, id="not seeded"),
        pytest.param(0, 2, 4, 6, False, id="log of health checks"),
    ],
)
async def test_only_a_table_that_doubled_and_then_rests_is_reported(
    tmp_path, monkeypatch, before, in_turn, together, later, is_reported
):
    counts = iter([together, later])

    async def count_rows(folder):
        return {"roles": next(counts)}

    monkeypatch.setattr(check_restarts, "count_rows", count_rows)
    monkeypatch.setattr(check_restarts, "GROWTH_WATCH_S", 0)
    problems = await check_restarts.find_rows_seeded_twice(
        tmp_path, {"roles": before}, {"roles": in_turn}
    )
    assert len(problems) == is_reported
