"""Tests of when a cluster's throughput is ranked, and when it is a lower bound."""

import pytest

from chandlery.bench.analysis.throughput.hosts import (
    HOST_CPU_KEY,
    cluster_ranking_obstacle,
    shared_host_limit,
)
from chandlery.bench.results.samples import NS_PER_S

HOST = {"cpu": "Xeon", "cores": 4}


def cluster(**hosts: dict) -> dict:
    return {
        "hosts": {"generator": HOST, "a": HOST, "b": HOST} | hosts,
        "placements": {"single": {"server": "a"}, "chain": {"node1": "b"}},
        HOST_CPU_KEY: True,
    }


def test_equal_hosts_are_ranked_whatever_the_generator_runs_on() -> None:
    entry = cluster(generator=HOST | {"cores": 64})
    assert cluster_ranking_obstacle(entry, ["single", "chain"]) == ""


@pytest.mark.parametrize(
    ("entry", "target", "cause"),
    [
        (cluster(b=HOST | {"cores": 8}), "chain", "different CPUs"),
        (cluster(b=HOST | {"cpu": "EPYC"}), "chain", "different CPUs"),
        (cluster(), "besu", "besu ran on unknown hardware"),
        (cluster() | {HOST_CPU_KEY: None}, "chain", "did not record"),
    ],
)
def test_unequal_or_unknown_hosts_are_not_ranked(entry, target, cause) -> None:
    assert cause in cluster_ranking_obstacle(entry, ["single", target])


def sample(at_s: int, busy_cores: float, server_cores: dict[str, float]) -> dict:
    """Describe a host with four cores and these servers, and an idle second host."""
    host_of = dict.fromkeys(server_cores, "host2")
    machines = [
        {"cores": 4, "cpu_s": busy_cores * at_s, "host_of": host_of},
        {"cores": 4, "cpu_s": 0, "host_of": {"db3": "host3"}},
    ]
    return {
        "at_ns": at_s * NS_PER_S,
        "label": "",
        "machine": {"machines": machines},
        "components": [
            {"name": name, "role": "web", "cpu_seconds": cores * at_s}
            for name, cores in server_cores.items()
        ],
    }


@pytest.mark.parametrize(
    ("busy_cores", "server_cores", "is_limit"),
    [
        pytest.param(4.0, {"app1": 2.2, "db1": 1.7}, True, id="two busy servers"),
        pytest.param(4.0, {"app1": 2.0}, True, id="another program"),
        pytest.param(4.0, {"app1": 3.7, "db1": 0.2}, False, id="one busy server"),
        pytest.param(2.5, {"app1": 1.0, "db1": 1.0}, False, id="spare CPU"),
        pytest.param(4.0, {}, False, id="no server"),
    ],
)
def test_only_a_saturated_and_shared_host_makes_a_lower_bound(
    busy_cores: float, server_cores: dict[str, float], is_limit: bool
) -> None:
    samples = [sample(at_s, busy_cores, server_cores) for at_s in range(9)]
    reason = shared_host_limit(samples, 2 * NS_PER_S, 6 * NS_PER_S)
    assert reason == ("shared CPU of host2" if is_limit else "")
