"""Tests that the tool generates a valid scenario with the stated distances."""

import pytest

from chandlery.bench.workload.reading import parse_scenario
from tools.distance_figures import PLACES, scenario_of


@pytest.mark.parametrize("way_ms", [5, 150])
def test_all_places_are_equally_far_from_each_other(way_ms: float) -> None:
    sites = parse_scenario(scenario_of(way_ms, 30), "it").sites
    assert tuple(site.name for site in sites) == PLACES
    for at, site in enumerate(sites):
        expected = [2 * way_ms] * len(PLACES)
        expected[at] = 0
        assert list(site.round_trips_ms) == expected


def test_without_distance_there_are_no_places() -> None:
    assert not parse_scenario(scenario_of(0, 30), "it").sites
