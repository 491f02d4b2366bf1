"""Tests the tool's scenario and its table."""

import pytest

from chandlery.bench.workload.reading import parse_scenario
from tools.distance_figures import (
    REGION_NAMES,
    OrderMeasurement,
    baseline_cells,
    fault_cells,
    scenario_toml_for_link_delay,
)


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


@pytest.mark.parametrize(
    ("late_count", "cells"),
    [(0, "90 ms n/a n/a"), (1, "90 ms n/a n/a"), (2, "90 ms 200 ms 5.0")],
)
def test_cost_of_a_missed_turn_needs_a_second_late_order(late_count, cells):
    prompt = [OrderMeasurement(90, 0)]
    late = [OrderMeasurement(290, 1)] * late_count
    assert fault_cells(20, prompt, prompt + late, prompt).split() == cells.split()


def test_run_without_orders_prints_no_latency():
    assert " ".join(baseline_cells(20, []).split()) == "20 ms n/a n/a 0 of 0"
    assert fault_cells(20, [], [], []).split() == ["n/a"] * 3
