"""Tests of counts in target names, and of servers sized to a CPU allowance."""

import argparse
import os
from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.results import descriptor
from chandlery.bench.targets.launch import up_command
from chandlery.bench.targets.spec import (
    parse_target,
    spec_with_detection_timeout,
    target_roles_by_component,
    upgrade_targets_to_multi_region,
)
from chandlery.bench.workload.sites import (
    assign_components_to_sites,
    parse_sites_option,
)
from chandlery.central_baseline import cli, rungs
from chandlery.central_baseline.composition.compose import build_deployment_plan
from chandlery.central_baseline.composition.web_tier import WebServer
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import RUNGS
from chandlery.common.processes.component import Component


def composed(name: str, folder: Path, cores: float | None = None) -> list[Component]:
    """Return the components that the target's `central up` command would start."""
    parser = argparse.ArgumentParser()
    cli.configure(parser)
    given = parser.parse_args(up_command(parse_target(name), folder / "t", cores)[2:])
    layout = DirectoryLayout(given.dir)
    layout.claim_for_topology(given.rung)
    counts = {key: getattr(given, key) for key in ("servers", "replicas", "cores")}
    plan = build_deployment_plan(
        DeploymentSettings(given.rung, given.dir, **counts), layout
    )
    return [
        part
        for group in plan.parallel_startup_groups
        for step in group
        for part in step
    ]


def workers_of(parts: list[Component]) -> list[WebServer]:
    servers = [server for part in parts for server in part.server_processes]
    return [server for server in servers if isinstance(server, WebServer)]


@pytest.mark.parametrize(
    "name",
    [
        "horizontal-web-1",
        "horizontal-web-8",
        "replicated-web-4-replicas-2",
        "redundant-replicas-4-web-3-detect-30s",
        "cached-web-4",
        "single-size-2",
    ],
)
def test_server_counts_in_a_target_name_match_the_deployment_plan(
    name: str, tmp_path: Path
) -> None:
    expected = dict(target_roles_by_component(parse_target(name)))
    expected.pop(descriptor.PRIMARY, None)
    assert {part.name: part.role for part in composed(name, tmp_path)} == expected


def test_benchmark_and_deployment_have_the_same_maximum_server_counts() -> None:
    assert descriptor.WEB_SERVERS_MAX == rungs.MAX_APP_SERVERS
    assert descriptor.STANDBYS_MAX == rungs.MAX_DATABASE_REPLICAS


def test_block_time_in_a_target_name_is_passed_to_the_network_up_command() -> None:
    spec = parse_target("validators-4-blocks-250ms-followers-2-detect-5s")
    assert (spec.block_time_ms, spec.followers, spec.detection_timeout_s) == (250, 2, 5)
    assert "--block-time 0.250" in " ".join(up_command(spec, Path("t")))


def test_follower_count_in_a_target_name_adds_follower_nodes() -> None:
    spec = parse_target("validators-2-followers-2-plain-size-3-detect-5s")
    assert [*target_roles_by_component(spec).values()] == ["validator"] * 2 + [
        "follower"
    ] * 2
    assert (spec.options, spec.size, spec.detection_timeout_s) == (("plain",), 3, 5)
    assert "--followers 2" in " ".join(up_command(spec, Path("t")))


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("single-web-2", "no load balancer"),
        ("validators-4-web-2", "no load balancer"),
        ("horizontal-replicas-2", "no standby"),
        ("replicated-followers-1", "only a chain"),
        ("single-blocks-250ms", "only a chain"),
        ("validators-4-blocks-250ms-blocks-300ms", "only once"),
        ("validators-4-blocks-199ms", "between 200 and"),
        ("horizontal-web-0", "between 1 and 8"),
        ("horizontal-web-9", "between 1 and 8"),
        ("replicated-replicas-1", "between 2 and 4"),
        ("single-size-0", "between 1 and"),
        ("validators-63-followers-2", "between 1 and 1"),
        ("validators-4-proven-followers-1", "gateway"),
        ("horizontal-web-2-web-3", "twice"),
        ("horizontal-detect-5s-web-2", "must come last"),
        ("single-size-2-detect-5s", "no detection timer"),
        ("replicated-web-4-detect-2s", "from 3"),
        ("horizontal-servers-4", "-web-N"),
    ],
)
def test_invalid_target_name_is_rejected_with_the_reason(name: str, cause: str) -> None:
    with pytest.raises(BenchError, match=cause):
        parse_target(name)


def test_server_counts_in_a_target_name_are_kept_when_other_options_change() -> None:
    timed = spec_with_detection_timeout(parse_target("cached-web-4-detect-20s"), 30)
    assert timed is not None
    assert (timed.name, timed.topology) == ("cached-web-4-detect-30s", "cached")
    assert upgrade_targets_to_multi_region(["redundant-web-4"]) == (
        "multi-region-web-4",
    )


def test_followers_are_placed_at_sites_without_a_validator() -> None:
    roles = target_roles_by_component(parse_target("validators-1-followers-1"))
    site_of = assign_components_to_sites(
        parse_sites_option("frankfurt,tokyo"), roles
    ).site_by_component
    assert site_of["node1"] != site_of["node2"]


@pytest.mark.parametrize(
    ("name", "cores", "workers"),
    [("single", 0.2, 1), ("database", 2.5, 3), ("redundant-web-3", 2, 6)],
)
def test_cpu_limit_sets_the_web_worker_count_without_pinning_workers_to_cores(
    name: str, cores: float, workers: int, tmp_path: Path
) -> None:
    found = workers_of(composed(name, tmp_path, cores))
    assert [worker.cores for worker in found] == [None] * workers


@pytest.mark.parametrize("name", ["single", "horizontal-web-4", "redundant", "cdn"])
def test_deployment_on_a_16_core_machine_plans_16_web_workers(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)))
    assert len(workers_of(composed(name, tmp_path))) == 16


@pytest.mark.parametrize(
    ("cores", "sizes"), [(0.1, (4, 4)), (0.5, (8, 4)), (2, (16, 8)), (None, (16, 8))]
)
def test_connection_pools_shrink_when_the_cpu_limit_is_below_one_core(
    cores: float | None, sizes: tuple[int, int], tmp_path: Path
) -> None:
    settings = workers_of(composed("single", tmp_path, cores))[0].settings
    assert (settings.connections, settings.reading_connections) == sizes


@pytest.mark.parametrize(("servers", "size"), [(3, 4), (5, 3), (8, 2)])
def test_many_web_servers_share_the_connections_of_three(
    servers: int, size: int, tmp_path: Path
) -> None:
    for worker in workers_of(composed(f"horizontal-web-{servers}", tmp_path, 0.1)):
        assert worker.settings.connections == size
        assert worker.settings.reading_connections == size


@pytest.mark.parametrize("name", RUNGS)
@pytest.mark.parametrize("cores", [0.1, 1, 8])
def test_database_connection_limit_exceeds_the_total_size_of_all_pools(
    name: str, cores: float
) -> None:
    rung = RUNGS[name].sized_for_cpu_quota(cores)
    each = rung.web_sizing.db_pool_size + rung.web_sizing.pool_size_for_reads_on_primary
    assert (
        rung.database_sizing.max_connections
        > rung.app_server_count * rung.web_sizing.worker_count * each
    )


@pytest.mark.parametrize("cores", [0, -1, float("nan"), float("inf")])
def test_non_positive_or_non_finite_cpu_limit_is_rejected(
    cores: float, tmp_path: Path
) -> None:
    with pytest.raises(UsageError, match="--cores"):
        DeploymentSettings("single", tmp_path, cores=cores).validate()
