"""Tests of autoscaling decisions and of failure detection timeouts."""

import json
from pathlib import Path

import pytest

from chandlery.bench.results.records import parse_detection_timeouts
from chandlery.central_baseline.composition.compose import build_deployment_plan
from chandlery.central_baseline.composition.detection import (
    DEFAULT_DETECTION_TIMEOUTS,
    DetectionTimeouts,
    derive_detection_timeouts,
)
from chandlery.central_baseline.composition.web_tier import (
    ScalingAlgorithm,
    ScalingRule,
    count_servers_and_requests,
)
from chandlery.central_baseline.config import (
    DeploymentSecrets,
    DeploymentSettings,
    DirectoryLayout,
)
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.rungs import RUNGS, DatabaseServerSizing
from chandlery.central_baseline.servers.caches import EdgeServer
from chandlery.central_baseline.servers.patroni import (
    DatabaseNodeConfig,
    PatroniClusterConfig,
    patroni_config,
)
from tests.common.wording import figures_in

RULE = ScalingRule(
    min_servers=1,
    max_servers=8,
    target=4.0,
    averaging_window_s=1.0,
    stabilization_window_s=30.0,
    tolerated_load_deviation=0.1,
)


def test_autoscaler_ignores_load_within_the_tolerance() -> None:
    decider = ScalingAlgorithm(RULE)
    assert [decider.desired_servers(t, 2, 8.5) for t in range(0, 100, 2)] == [2] * 50


def test_surge_scales_out_immediately_by_at_most_doubling() -> None:
    decider = ScalingAlgorithm(RULE)
    assert decider.desired_servers(0, 1, 100) == 2
    assert decider.desired_servers(2, 2, 100) == 4
    assert decider.desired_servers(4, 4, 100) == 8
    assert decider.desired_servers(6, 8, 100) == 8  # capped at the maximum


def test_scale_in_waits_for_the_stabilization_window() -> None:
    decider = ScalingAlgorithm(RULE)
    assert decider.desired_servers(0, 4, 16) == 4
    assert [decider.desired_servers(t, 4, 0) for t in (5, 15, 29)] == [4, 4, 4]
    assert decider.desired_servers(31, 4, 0) == 1


def test_short_load_drop_does_not_scale_in() -> None:
    decider = ScalingAlgorithm(RULE)
    decider.desired_servers(0, 4, 16)
    decider.desired_servers(10, 4, 0)
    assert decider.desired_servers(20, 4, 16) == 4
    assert decider.desired_servers(45, 4, 0) == 4
    assert decider.desired_servers(51, 4, 0) == 1


def test_autoscaler_does_not_scale_out_on_a_single_load_spike() -> None:
    decider = ScalingAlgorithm(ScalingRule(1, 8, target=4.0, averaging_window_s=10.0))
    for second in range(10):
        assert decider.desired_servers(second, 1, 2) == 1
    assert decider.desired_servers(10, 1, 20) == 1


def test_autoscaler_never_goes_below_the_minimum_server_count() -> None:
    decider = ScalingAlgorithm(ScalingRule(2, 8, stabilization_window_s=0.0))
    assert decider.desired_servers(0, 3, 0) == 2


def row(proxy: str, server: str, status: str, scur: str, qcur: str) -> dict[str, str]:
    return {
        "pxname": proxy,
        "svname": server,
        "status": status,
        "scur": scur,
        "qcur": qcur,
    }


def test_autoscaler_load_is_computed_from_haproxy_stats() -> None:
    stats = [
        row("public", "FRONTEND", "OPEN", "9", ""),
        row("app", "app1", "UP", "3", "0"),
        row("app", "app2", "DOWN", "", ""),
        row("app", "BACKEND", "UP", "3", "5"),
        row("reads", "app1", "UP", "10", "0"),
        row("reads", "BACKEND", "UP", "10", "20"),
    ]
    assert count_servers_and_requests(stats) == (1, 38)


# Every health checker must detect an unresponsive component within the configured time.


def test_failure_detection_timeouts_use_defaults_when_none_is_configured() -> None:
    assert (
        derive_detection_timeouts(RUNGS["single"], None) is DEFAULT_DETECTION_TIMEOUTS
    )
    assert DEFAULT_DETECTION_TIMEOUTS.describe(RUNGS["single"]) == ""
    assert figures_in(DEFAULT_DETECTION_TIMEOUTS.describe(RUNGS["cdn"])) == [
        20,
        5,
        2,
        2,
        2,
        1,
    ]


@pytest.mark.parametrize("seconds", [20.0, 31.0])
def test_lease_and_health_check_timeouts_fit_within_the_failure_detection_time(
    seconds: float,
) -> None:
    found = derive_detection_timeouts(RUNGS["cdn"], seconds)
    assert found.leader_lease_duration_s <= seconds
    assert found.replication_timeout_s <= seconds
    for checks in (found.balancer_health_check_timing, found.proxy_health_check_timing):
        # The worst case is an interval, a timeout, a retry interval and another
        # timeout.
        longest_ms = (
            checks.interval_ms
            + checks.retry_interval_ms
            + 2 * checks.response_timeout_ms
        )
        assert longest_ms <= seconds * 1000
    assert (
        2 * (found.dns_health_check_interval_s + found.dns_health_check_timeout_s)
        <= seconds
    )


@pytest.mark.parametrize(
    ("rung", "seconds", "sentence"),
    [
        ("single", 20.0, "has no failure detection"),
        ("vertical", 20.0, "has no failure detection"),
        ("replicated", 2.9, "at least 3 s"),
        ("horizontal", 0.5, "between 1 and 600"),
        ("cdn", 601.0, "between 1 and 600"),
    ],
)
def test_invalid_failure_detection_time_raises_usage_error(
    rung: str, seconds: float, sentence: str
) -> None:
    with pytest.raises(UsageError, match=sentence):
        derive_detection_timeouts(RUNGS[rung], seconds)


@pytest.mark.parametrize("seconds", [3, 19])
def test_short_lease_is_labelled_and_keeps_the_default_health_checks(seconds) -> None:
    found = derive_detection_timeouts(RUNGS["cdn"], seconds)
    assert found == DetectionTimeouts(seconds, seconds)
    lease, *others = parse_detection_timeouts(found.describe(RUNGS["cdn"]))
    assert (lease.name, lease.seconds) == ("lease", seconds)
    assert "experimental" in lease.text
    assert not any("experimental" in timeout.text for timeout in others)


@pytest.mark.parametrize(("rung", "seconds"), [("cdn", 20), ("horizontal", 3)])
def test_supported_timeout_is_not_an_experiment(rung: str, seconds: int) -> None:
    found = derive_detection_timeouts(RUNGS[rung], seconds)
    assert not found.has_experimental_lease(RUNGS[rung])


def test_failure_detection_time_sets_the_patroni_ttl_and_replication_timeouts(
    tmp_path: Path,
) -> None:
    found = derive_detection_timeouts(RUNGS["replicated"], 25.5)
    node = DatabaseNodeConfig("db1", tmp_path, tmp_path / "log", "127.0.0.1", 1, 2)
    cluster = PatroniClusterConfig(
        [node],
        DeploymentSecrets(*"abcdef"),
        DatabaseServerSizing(),
        leader_lease_s=found.leader_lease_duration_s,
        replication_timeout_s=found.replication_timeout_s,
    )
    config = patroni_config(node, cluster)
    kept = config["bootstrap"]["dcs"]
    assert kept["ttl"] == 25
    assert kept["loop_wait"] + 2 * kept["retry_timeout"] <= kept["ttl"]
    for side in ("wal_sender_timeout", "wal_receiver_timeout"):
        assert config["postgresql"]["parameters"][side] == "25500ms"
    folder = tmp_path / "rung"
    layout = DirectoryLayout(folder)
    layout.claim_for_topology("replicated")
    plan = build_deployment_plan(
        DeploymentSettings("replicated", folder, detection_s=25.5), layout
    )
    assert figures_in(plan.software_versions["failure detection"]) == [
        25,
        25.5,
        2,
        6.375,
    ]
    assert plan.admin_config["leader_lease_s"] == 25
    assert plan.admin_config["dcs"] == "own"


def test_settings_file_from_an_older_release_still_loads(tmp_path: Path) -> None:
    path = tmp_path / "settings.json"
    DeploymentSettings("single", tmp_path).save(path)
    known = json.loads(path.read_text())
    del known["detection_s"]
    path.write_text(json.dumps(known))
    assert DeploymentSettings.load(path).detection_s is None


def test_environment_variable_overrides_the_origin_address_of_one_cdn_edge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CHANDLERY_EDGE_UPSTREAMS", "edge-eu=127.0.0.1:7")
    layout = DirectoryLayout(tmp_path / "cdn")
    layout.claim_for_topology("cdn")
    plan = build_deployment_plan(DeploymentSettings("cdn", layout.folder), layout)
    edges = {
        c.name: c.server_processes[0] for stage in plan.startup_stages for c in stage
    }
    ways = {}
    for name in ("edge-eu", "edge-us"):
        edge = edges[name]
        assert isinstance(edge, EdgeServer)
        edge.state_dir.mkdir(exist_ok=True, parents=True)
        ways[name] = "server 127.0.0.1:7 " in edge.config_files()["nginx.conf"]
    assert ways == {"edge-eu": True, "edge-us": False}
