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
from chandlery.bench.report.scaling import step_costs_section
from chandlery.bench.report.targets import staleness_text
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


def test_step_with_a_gain_has_its_costs() -> None:
    result = run_of(
        measured("cached", 100, "web", standby_share=0.5, cache_hit_ratio=0.9),
        measured("cdn", 300, "edge", edge_hit_ratio=0.8),
    )
    cached, cdn = step_costs_section(findings_of(result).throughput).blocks[0].rows
    assert cached[1:3] == ["1.05", "3.6 ms"]
    assert (cached[-3:], cdn[-1]) == (["50 %", "90 %", ""], "80 %")


def test_larger_database_is_a_step_and_not_the_limit_merely_for_its_size() -> None:
    larger = measured("cached-dbsize-2", 200, "web")
    result = run_of(
        measured("cached", 100, "database"), larger, measured("cdn", 90, "web")
    )
    _, database, cdn = scaling_steps(result)
    assert (database.base.number, cdn.base.number) == (1, 1)
    assert database.peak.bottleneck.role == "web"
    with pytest.raises(BenchError, match="no database server"):
        parse_target("validators-4-dbsize-2")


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

    assert texts(0.5) == ["0.1 s", "3.1 s", "7 s", "node lag"]
    assert texts(None)[2] == "2 s"
