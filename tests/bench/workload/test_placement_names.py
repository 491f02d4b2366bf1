"""Tests that a scenario cannot place a component that no target has."""

import pytest

from chandlery.bench.commands.compare import target_errors
from chandlery.bench.workload.reading import parse_scenario

SITES = 'site = [{{ name = "tokyo", holds = ["{}"] }}, {{ name = "sydney" }}]'
HOSTS = 'host = [{{ name = "10.0.0.1", holds = ["generator", "{}"] }}]'


def errors(table, name, targets=("horizontal-web-4", "validators-4")):
    text = f'targets = ["horizontal-web-4", "validators-4"]\n{table.format(name)}'
    return target_errors(parse_scenario(text, "mine.toml"), targets, "mine.toml")


@pytest.mark.parametrize("table", [SITES, HOSTS])
@pytest.mark.parametrize("name", ["app5", "node5", "db1", "validater", "primary"])
def test_a_name_that_matches_no_component_is_refused(table, name):
    (error,) = errors(table, name)
    assert "holds" in error
    assert name in error


@pytest.mark.parametrize("table", [SITES, HOSTS])
@pytest.mark.parametrize("name", ["app4", "node4", "validator", "web"])
def test_a_name_of_one_of_the_scenarios_targets_is_accepted(table, name):
    assert errors(table, name) == errors(table, name, ["single"]) == []
