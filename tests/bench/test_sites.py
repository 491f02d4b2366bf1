"""Tests of sites, their distances and the placement of a target's components."""

import argparse
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from chandlery.bench.cli import configure_compare
from chandlery.bench.errors import BenchError
from chandlery.bench.targets.spec import (
    parse_target,
    target_roles_by_component,
    upgrade_targets_to_multi_region,
)
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    parse_scenario,
)
from chandlery.bench.workload.scenario import Scenario, faults_for_target
from chandlery.bench.workload.schedule import generate_session_list, shard_of_customer
from chandlery.bench.workload.sites import (
    Site,
    assign_components_to_sites,
    load_known_cities,
    parse_sites_option,
    site_toml_for_cities,
    sites_by_distance,
)
from tests.bench.made_run import QUICK

WORLD = "frankfurt,virginia,tokyo,sydney"


def scenario_with(tables: str, name: str = "quick") -> Scenario:
    text = QUICK if name == "quick" else find_scenario(name).read_text()
    return parse_scenario(f"{text}\n{tables}", name)


def stands(target: str, sites: tuple[Site, ...]) -> dict[str, str]:
    """Return the name of each component's site."""
    found = assign_components_to_sites(
        sites, target_roles_by_component(parse_target(target))
    ).site_by_component
    return {component: sites[site].name for component, site in found.items()}


def test_round_trip_times_between_shipped_cities_are_symmetric() -> None:
    sites = parse_sites_option(",".join(load_known_cities()))
    for here, one in enumerate(sites):
        assert one.round_trips_ms[here] == 0
        for there, other in enumerate(sites):
            assert one.round_trips_ms[there] == other.round_trips_ms[here]
            assert here == there or one.round_trips_ms[there] > 0


def test_primary_is_placed_centrally_and_standbys_at_other_sites() -> None:
    found = stands("replicated", parse_sites_option(WORLD))
    assert found["db1"] == found["app1"] == found["balancer"] == "virginia"
    assert {found["db2"], found["db3"]} == {"frankfurt", "tokyo"}


def test_with_two_sites_no_standby_shares_the_primarys_site() -> None:
    found = stands("replicated", parse_sites_option("london,sydney"))
    assert found["db1"] not in (found["db2"], found["db3"])


def test_validators_and_edge_servers_are_spread_over_sites() -> None:
    sites = parse_sites_option(WORLD)
    assert len({*stands("validators-4", sites).values()}) == 4
    found = stands("cdn", sites)
    edges = {found[name] for name in ("edge-eu", "edge-us", "edge-ap")}
    assert edges | {found["balancer"]} == {site.name for site in sites}


def test_scenario_can_define_custom_sites_and_place_components() -> None:
    tables = """
    [[site]]
    name = "cellar"
    holds = ["database"]
    [[site]]
    name = "attic"
    holds = ["db2"]
    share = 3
    round_trips_ms = { cellar = 7 }
    """
    sites = scenario_with(tables).sites
    assert sites[0].round_trips_ms == (0, 7)
    assert [sites_by_distance(sites, site)[0] for site in (0, 1)] == [0, 1]
    found = stands("replicated", sites)
    assert (found["db1"], found["db2"], found["db3"]) == ("cellar", "attic", "cellar")
    assert found["app1"] == "attic"  # where most customers are
    told = assign_components_to_sites(
        sites, target_roles_by_component(parse_target("replicated"))
    ).explanation
    assert "db2 in attic" in told


@pytest.mark.parametrize(
    ("tables", "told"),
    [
        ('[[site]]\nname = "tokyo"', "2 to 12 sites"),
        ('[[site]]\nname = "tokyo"\n[[site]]\nname = "moon"', "time between 'tokyo'"),
        (
            '[[site]]\nname = "tokyo"\nround_trips_ms = {mars = 1}\n'
            '[[site]]\nname = "sydney"',
            "'mars' is not a site",
        ),
        ('[[site]]\nname = "tokyo"\ncolour = "red"', "unknown field 'colour'"),
        (
            f"{site_toml_for_cities('tokyo,sydney')}\n"
            '[[fault]]\nkind = "kill"\nsite = "tokio"',
            "did you mean 'tokyo'",
        ),
    ],
)
def test_invalid_site_definition_is_rejected(tables: str, told: str) -> None:
    with pytest.raises(BenchError, match=told):
        scenario_with(tables)


def test_unknown_city_error_suggests_the_closest_name() -> None:
    with pytest.raises(BenchError, match="did you mean 'frankfurt'"):
        load_scenario(find_scenario("quick"), "frankfort,tokyo")


def test_customers_arrive_in_proportion_to_their_sites_share() -> None:
    scenario = scenario_with(
        f"{site_toml_for_cities('london')}share = 3{site_toml_for_cities('tokyo')}"
    )
    plan = generate_session_list(scenario, 1, 36)
    came = Counter(shard_of_customer(visit.customer, 2) for visit in plan)
    assert 2.5 < came[0] / came[1] < 3.5


@pytest.mark.slow
def test_daily_arrival_curve_follows_each_sites_time_zone() -> None:
    """Noon UTC is night in Sydney and lunchtime in London."""
    scenario = load_scenario(find_scenario("busy-day"), "london,sydney")
    day_s = scenario.arrivals[-1].at_s
    plan = generate_session_list(scenario, 1, 36)
    evening = [v for v in plan if 0.78 < v.start_s / day_s < 0.85]  # about 20:00 UTC
    came = Counter(shard_of_customer(visit.customer, 2) for visit in evening)
    assert came[0] > 3 * came[1]
    without = generate_session_list(load_scenario(find_scenario("busy-day")), 1, 36)
    assert len(plan) == pytest.approx(len(without), rel=0.05)


@pytest.mark.slow
def test_single_site_run_does_not_import_the_sites_module() -> None:
    code = (
        "import sys\n"
        "from chandlery.bench.commands import compare\n"
        "from chandlery.bench.running import campaign, session, trial\n"
        "from chandlery.bench.teaching import arena\n"
        "from chandlery.bench.report import page\n"
        "from chandlery.bench.workload.reading import find_scenario, load_scenario\n"
        "load_scenario(find_scenario('quick'))\n"
        "known = {'chandlery.bench.workload.sites',\n"
        "    'chandlery.bench.faults.distances',\n"
        "         'chandlery.bench.live.regions'}\n"
        "sys.exit(str(known & {*sys.modules}) if known & {*sys.modules} else 0)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--target", "chain=http://127.0.0.1:OWN"], "runs elsewhere"),
        (["--target", "validators-4-proven"], "one gateway"),
        (["--generators", "3"], "a multiple of 2"),
        (["--workers", "tcp://127.0.0.1:OWN"], "--workers cannot be used"),
    ],
)
def test_target_that_cannot_span_sites_is_rejected_before_the_run(
    words: list[str], told: str, tmp_path: Path
) -> None:
    parser = argparse.ArgumentParser()
    configure_compare(parser)
    with socket.create_server(("127.0.0.1", 0)) as own:
        port = str(own.getsockname()[1])
        words = [word.replace("OWN", port) for word in words]
        asked = ["--sites", "tokyo,sydney", "--out", str(tmp_path), *words]
        arguments = parser.parse_args(asked)
        with pytest.raises(BenchError, match=told):
            arguments.run(arguments)
    assert not list(tmp_path.iterdir())


def test_multi_site_scenario_schedules_the_second_primary_failure_later() -> None:
    """Otherwise the second failure would hit during an election, with two databases
    down.
    """
    near, far = (
        faults_for_target(
            load_scenario(Path(__file__).with_name("complete.toml"), sites),
            "replicated",
        )[-1]
        for sites in ("", "frankfurt,tokyo")
    )
    assert far.at_s > near.at_s
    assert far.hold_s - far.at_s == near.hold_s - near.at_s


def test_multi_region_shop_spreads_the_servers_of_each_role_over_sites() -> None:
    found = stands("multi-region", parse_sites_option(WORLD))
    for region in ("balancer app1 dns1 db1", "balancer2 app2 dns2 db2"):
        assert len({found[name] for name in region.split()}) == 1
    assert len({found[name] for name in ("db1", "db2", "db3")}) == 3


def test_placement_warns_that_two_sites_cannot_keep_a_quorum() -> None:
    roles = target_roles_by_component(parse_target("multi-region"))
    assert (
        "needs a third"
        in assign_components_to_sites(
            parse_sites_option("london,sydney"), roles
        ).explanation
    )


def test_multi_site_run_replaces_the_redundant_topology_with_multi_region() -> None:
    named = ("single", "redundant", "redundant-detect-20s", "multi-region")
    assert upgrade_targets_to_multi_region(named) == (
        "single",
        "multi-region",
        "multi-region-detect-20s",
    )
