"""Tests that a scenario cannot place a component that no target has."""

import pytest

from chandlery.bench.commands.compare import target_and_fault_errors
from chandlery.bench.workload.reading import parse_scenario

SITES = 'site = [{{ name = "tokyo", holds = ["{}"] }}, {{ name = "sydney" }}]'
HOSTS = 'host = [{{ name = "10.0.0.1", holds = ["generator", "{}"] }}]'


def errors(table, name, targets=("horizontal-web-4", "validators-4")):
    text = f'targets = ["horizontal-web-4", "validators-4"]\n{table.format(name)}'
    return target_and_fault_errors(
        parse_scenario(text, "mine.toml"), targets, "mine.toml"
    )


@pytest.mark.parametrize("table", [SITES, HOSTS])
@pytest.mark.parametrize("name", ["app5", "node5", "db1", "validater", "primary"])
def test_placement_of_an_unknown_component_name_is_rejected(table, name):
    (error,) = errors(table, name)
    assert "holds" in error
    assert name in error


@pytest.mark.parametrize("table", [SITES, HOSTS])
@pytest.mark.parametrize("name", ["app4", "node4", "validator", "web"])
def test_placement_of_a_component_of_any_scenario_target_is_accepted(table, name):
    assert errors(table, name) == errors(table, name, ["single"]) == []
