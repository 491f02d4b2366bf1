"""Tests that the soak analysis finds leaks despite noise and restarts, with no false
alarms.
"""

import random
from dataclasses import replace

import pytest

from tools import soak
from tools.soak import (
    MILLION,
    ResourceSample,
    describe_memory_leaks,
    describe_undersampled_nodes,
    fit_growth_slopes_by_node,
    fit_resource_growth_slope,
    memory_growth_mb_by_node,
    memory_growth_violations,
)

KILOBYTE_A_BLOCK = 1_000.0
"""A leak of 1 KB per block, in megabytes per million blocks."""


def samples(
    mb_a_million: float, series: int = 3, each: int = 60
) -> list[ResourceSample]:
    """Return samples of a node that restarts twice and whose caches fill at
    each start.
    """
    chance, found, height = random.Random(1), [], 0
    for life in range(series):
        born = height
        for at in range(each):
            height += 300
            grown = mb_a_million * (height - born) / MILLION
            memory = 70 + grown + min(at, 5) + chance.gauss(0, 0.5)
            disk = 5 + 400 * height / MILLION
            found.append(
                ResourceSample("node1", life, height, (memory, disk, 0.1, 40.0))
            )
    return found


def test_memory_leak_of_one_kilobyte_per_block_is_detected() -> None:
    slopes = fit_growth_slopes_by_node(samples(KILOBYTE_A_BLOCK))
    found = slopes["node1"]["memory"]
    assert found.per_million_blocks == pytest.approx(
        KILOBYTE_A_BLOCK, abs=3 * found.standard_error
    )
    (sentence,) = describe_memory_leaks(slopes)
    assert sentence.startswith("node1: a million blocks add ")


def test_soak_analysis_reports_no_leak_if_disk_use_grows_but_memory_is_steady() -> None:
    slopes = fit_growth_slopes_by_node(samples(0.0))
    assert describe_memory_leaks(slopes) == describe_undersampled_nodes(slopes) == []
    assert slopes["node1"]["disk"].per_million_blocks == pytest.approx(400)
    assert slopes["node1"]["logs"].per_million_blocks == pytest.approx(0)
    assert slopes["node1"]["files"].per_million_blocks == pytest.approx(0)


def test_short_soak_run_is_reported_as_inconclusive() -> None:
    (sentence,) = describe_undersampled_nodes(
        fit_growth_slopes_by_node(samples(KILOBYTE_A_BLOCK, each=30))
    )
    assert "give it more HOURS" in sentence


def test_no_memory_leak_is_reported_from_a_single_sample_per_process() -> None:
    (first, *_) = samples(KILOBYTE_A_BLOCK)
    assert fit_resource_growth_slope([[(1, 2)]]).standard_error == float("inf")
    assert (
        describe_memory_leaks(
            fit_growth_slopes_by_node([first, replace(first, pid=9, height=900)])
        )
        == []
    )


def test_memory_growth_ignores_the_first_tenth_of_the_run() -> None:
    filling = [
        ResourceSample("node1", 1, height, (70 + min(height, 1_000) / 20, 0, 0, 0))
        for height in range(0, 10_001, 100)
    ]
    assert memory_growth_mb_by_node(filling, 10_000) == {"node1": 0}
    growing = [
        ResourceSample("node2", 2, height, (70 + height / 500, 0, 0, 0))
        for height in range(0, 10_001, 100)
    ]
    (sentence,) = memory_growth_violations(
        memory_growth_mb_by_node([*filling, *growing], 10_000)
    )
    assert sentence.startswith("node2 gained 17.")


@pytest.mark.parametrize("heights", [(60, 120), (0,)])
def test_soak_run_with_too_few_blocks_fails_as_inconclusive(
    heights, monkeypatch, tmp_path, capsys
) -> None:
    async def run(*_: object) -> list[ResourceSample]:
        return [ResourceSample("node1", 1, height, (70, 0, 0, 0)) for height in heights]

    monkeypatch.setattr(soak, "run_soak_test_until_height", run)
    assert soak.main(1, tmp_path, blocks=100) == 1
    assert "node1: too few samples" in capsys.readouterr().out
