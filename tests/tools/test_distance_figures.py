"""Tests that the tool generates a valid scenario with the stated distances."""

import pytest

from chandlery.bench.workload.reading import parse_scenario
from tools.distance_figures import SITES, scenario_text


@pytest.mark.parametrize("delay_ms", [5, 150])
def test_all_sites_have_the_same_round_trip_time_to_each_other(delay_ms: float) -> None:
    sites = parse_scenario(scenario_text(delay_ms, 30), "it").sites
    assert tuple(site.name for site in sites) == SITES
    for at, site in enumerate(sites):
        expected = [2 * delay_ms] * len(SITES)
        expected[at] = 0
        assert list(site.round_trips_ms) == expected


def test_scenario_with_zero_network_delay_defines_no_geographic_sites() -> None:
    assert not parse_scenario(scenario_text(0, 30), "it").sites
