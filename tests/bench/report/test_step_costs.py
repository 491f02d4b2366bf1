"""Tests of what the report says that each scaling step bought and cost."""

from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.setups import (
    CACHE_STALENESS_S,
    EDGE_STALENESS_S,
    STANDBY_STALENESS_S,
    WEB_SERVER_STALENESS_S,
    run_setup,
)
from chandlery.bench.analysis.throughput.peak import PeakRound
from chandlery.bench.analysis.throughput.scaling import scaling_steps
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.analysis.throughput.tiers import TierUsage
from chandlery.bench.errors import BenchError
from chandlery.bench.report.setups import NODE_LAG, staleness_text
from chandlery.bench.report.step_costs import explain_steps, step_costs_table
from chandlery.bench.targets.spec import (
    parse_target,
    server_sizes,
    target_roles_by_component,
)
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.central_baseline.db.database import MAX_REPLICA_STALENESS_S
from chandlery.central_baseline.shop.catalogue_view import (
    CATALOGUE_TTL_S,
    COALESCED_READ_TTL_S,
)
from chandlery.central_baseline.web.catalogue import (
    EDGE_CATALOGUE_TTL_S,
    EDGE_REFRESH_S_MAX,
)
from tests.bench.released_runs import released_run
from tests.common.wording import mentions

SCALING = load_scenario(find_scenario("scaling"))
CORES = 0.15


def measured(name: str, rate: float, limit: str, **usage: float) -> TargetResult:
    """Return a target whose role `limit` is saturated, while the others are at 80 %."""
    spec = parse_target(name)
    roles = target_roles_by_component(spec)
    servers = []
    for server, size in server_sizes(spec).items():
        used = CORES * size * (1 if roles[server] == limit else 0.8)
        servers.append(ServerLoad(server, roles[server], used, CORES * size))
    counted = PeakRound(1, "checkout rush", 1, 8, rate / 2, rate, 3 * rate, servers)
    rounds = [replace(counted, tier_usage=TierUsage(**usage))] * 3
    return TargetResult(name, None, None, None, [], peak_rounds=rounds)


def run_of(*targets: TargetResult) -> RunResult:
    stored = released_run("scaling")
    manifest = stored.manifest
    allowance = {**manifest["allowance"], "cores": CORES}
    return replace(
        stored,
        manifest={**manifest, "allowance": allowance},
        scenario=replace(SCALING, mixes=()),
        targets=[*targets],
    )


def test_steps_say_which_tier_an_application_does_not_use() -> None:
    idle_cache = {"cache_hit_ratio": 0.0, "cache_lookups_per_session": 0.0}
    result = run_of(
        measured("horizontal", 100, "web"),
        measured("replicated", 100, "web", standby_share=0.001),
        measured("cached", 100, "web", standby_share=0.001, **idle_cache),
        measured("cdn", 100, "web", edge_hit_ratio=0.0, **idle_cache),
    )
    standbys, cache, edges = explain_steps(findings_of(result).throughput)
    assert mentions(
        standbys, "Step 2", "web servers", "does not read from the standbys"
    )
    assert mentions(cache, "Step 3", "does not read from the cache")
    assert mentions(edges, "Step 4", "Cache-Control")
    assert "standbys" not in cache + edges


def test_step_with_a_gain_has_its_costs_and_needs_no_excuse() -> None:
    result = run_of(
        measured("cached", 100, "web", standby_share=0.5, cache_hit_ratio=0.9),
        measured("cdn", 300, "edge", edge_hit_ratio=0.8),
    )
    cached, cdn = step_costs_table(findings_of(result).throughput).rows
    assert cached[1:3] == ["1.05", "3.6 ms"]
    assert (cached[-3:], cdn[-1]) == (["50 %", "90 %", ""], "80 %")
    assert not [*explain_steps(findings_of(result).throughput)]


def test_larger_database_is_a_step_and_not_the_limit_merely_for_its_size() -> None:
    larger = measured("cached-dbsize-2", 200, "web")
    result = run_of(
        measured("cached", 100, "database"), larger, measured("cdn", 90, "web")
    )
    _, database, cdn = scaling_steps(result)
    assert (database.base.number, cdn.base.number) == (1, 1)
    assert database.saturated_role == "web"
    with pytest.raises(BenchError, match="no database server"):
        parse_target("validators-4-dbsize-2")


def test_best_peaks_stand_side_by_side_only_if_both_bottlenecks_were_enlarged() -> None:
    targets = [
        measured("horizontal", 100, "database"),
        measured("validators-4", 100, "validator"),
        measured("validators-4-size-2", 444, "validator"),
    ]
    assert findings_of(run_of(*targets)).throughput.growths == []
    larger = measured("horizontal-dbsize-2", 666, "database")
    growths = findings_of(run_of(*targets, larger)).throughput.growths
    assert [growth.factor for growth in growths] == pytest.approx([6.66, 4.44])


def test_mix_measures_only_its_targets_unless_the_run_has_others(
    tmp_path: Path,
) -> None:
    def mixes(target: str, run_targets: tuple[str, ...]) -> list[str]:
        return SCALING.with_mixes_for(target, run_targets).mix_names

    assert mixes("cdn-web-4", SCALING.targets) == ["checkout rush", "mostly browsing"]
    assert mixes("single", ("single",)) == SCALING.mix_names
    result = replace(run_of(measured("single", 1, "server")), scenario=SCALING)
    assert scaling_steps(result, "mostly browsing") == []
    path = tmp_path / "own.toml"
    path.write_text(
        find_scenario("scaling").read_text().replace('"validators-7"]', '"x"]')
    )
    with pytest.raises(BenchError, match=r"mix\[1\].targets"):
        load_scenario(path)


def test_stated_staleness_is_that_of_the_backend() -> None:
    assert WEB_SERVER_STALENESS_S == COALESCED_READ_TTL_S
    assert STANDBY_STALENESS_S == MAX_REPLICA_STALENESS_S + COALESCED_READ_TTL_S
    assert CACHE_STALENESS_S == CATALOGUE_TTL_S
    assert (
        EDGE_STALENESS_S
        == CATALOGUE_TTL_S + EDGE_CATALOGUE_TTL_S + EDGE_REFRESH_S_MAX + 1
    )


def test_staleness_of_a_cdn_depends_on_whether_its_edges_cached_reads() -> None:
    result = released_run("world")

    def texts(edge_hit_ratio: float | None) -> list[str]:
        single, regions, cdn, chain = result.targets
        trials = [replace(t, edge_hit_ratio=edge_hit_ratio) for t in cdn.trials]
        targets = (single, regions, replace(cdn, trials=trials), chain)
        return [
            staleness_text(one)
            for one in run_setup(replace(result, targets=targets)).deployments
        ]

    assert texts(0.5) == ["0.1 s", "3.1 s", "7 s", NODE_LAG]
    assert texts(None)[2] == "2 s"
