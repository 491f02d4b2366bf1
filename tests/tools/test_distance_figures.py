"""Tests that the tool generates a valid scenario with the stated distances."""

import pytest

from chandlery.bench.workload.reading import parse_scenario
from tools.distance_figures import REGION_NAMES, scenario_toml_for_link_delay


@pytest.mark.parametrize("delay_ms", [5, 150])
def test_round_trip_between_any_two_emulated_sites_is_twice_the_one_way_delay(
    delay_ms: float,
) -> None:
    sites = parse_scenario(scenario_toml_for_link_delay(delay_ms, 30), "it").sites
    assert tuple(site.name for site in sites) == REGION_NAMES
    for at, site in enumerate(sites):
        expected = [2 * delay_ms] * len(REGION_NAMES)
        expected[at] = 0
        assert list(site.round_trips_ms) == expected


def test_scenario_with_zero_network_delay_defines_no_geographic_sites() -> None:
    assert not parse_scenario(scenario_toml_for_link_delay(0, 30), "it").sites
