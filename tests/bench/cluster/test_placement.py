"""Tests of the placement rule, and of the settings that need a cluster."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from chandlery.bench.cluster.placement import (
    explain_placement,
    generator_hosts,
    host_assignment_errors,
    place_components,
    server_hosts,
)
from chandlery.bench.cluster.preflight import _group_workers_by_host
from chandlery.bench.errors import BenchError
from chandlery.bench.load.workers import worker_settings, worker_settings_for_resume
from chandlery.bench.targets.spec import parse_target, target_roles_by_component
from chandlery.bench.workload.scenario import HostAssignment
from chandlery.node.cli.main import main

HOSTS = [f"h{number}" for number in range(1, 10)]


def roles(target):
    return target_roles_by_component(parse_target(target))


@pytest.mark.parametrize("count", range(1, 10))
@pytest.mark.parametrize("target", ["single", "cached", "redundant", "validators-7"])
def test_hosts_are_shared_evenly_and_replicas_are_kept_apart(target, count):
    generators = generator_hosts(HOSTS[:count], {}, None)
    servers = server_hosts(HOSTS[:count], generators)
    placed = place_components(roles(target), servers, {})
    assert generators == ["h1"]
    assert ("h1" in placed.values()) == (count == 1)
    assert placed.keys() == roles(target).keys() - {"primary"}
    for role in (None, *roles(target).values()):
        on = Counter(at for n, at in placed.items() if role in (None, roles(target)[n]))
        assert max(on[at] for at in servers) - min(on[at] for at in servers) <= 1
    said = " ".join(explain_placement({target: placed}, generators, {}))
    assert ("components share" in said) == (len(placed) > len(servers))
    assert ("shared with the targets" in said) == (count == 1)


def test_load_generator_runs_on_the_benchmark_host_if_that_host_is_free():
    assert generator_hosts(HOSTS, {}, "h3") == ["h3"]
    assert generator_hosts(HOSTS, {"h3": ["db1"]}, "h3") == ["h1"]
    assert generator_hosts(HOSTS, {"h5": ["generator"]}, "h3") == ["h5"]


def test_placement_by_component_name_overrides_placement_by_role():
    wishes = {"h7": ["database", "balancer"], "h8": ["database", "balancer"]}
    placed = place_components(roles("redundant"), HOSTS[1:], wishes | {"h1": ["db3"]})
    assert [placed[name] for name in ("db1", "db2", "db3")] == ["h7", "h8", "h1"]
    assert {placed["balancer"], placed["balancer2"]} == {"h7", "h8"}
    assert (placed["app1"], placed["app2"]) == ("h2", "h3")


def test_placement_rejects_unknown_names_and_components_placed_twice():
    choices = [
        HostAssignment("a", ("db1", "validatr", "web")),
        HostAssignment("b", ("db1", "web")),
    ]
    unknown, repeated = host_assignment_errors(choices, "own.toml")
    assert "'validatr'" in unknown
    assert "'validator'" in unknown
    assert "db1 is placed twice" in repeated


@pytest.mark.parametrize(
    ("settings", "words", "cause"),
    [
        ('[[host]]\nname = "a"\nholds = ["db1"]', "", "need --cluster"),
        ('[[fault]]\nkind = "kill"\nwhole_host = true', "", "need --cluster"),
        ('[[fault]]\nkind = "crash"\nwhole_host = true', "", "whole_host: use"),
        ("", "--cluster tls://a:1 --workers tcp://a:1", "leave out --workers"),
        ("", "--cluster tls://a:1 --target cdn", "cdn depends on the loopback"),
        ("", "--cluster tls://a:1 --sites london,tokyo", "emulated sites"),
    ],
)
def test_invalid_cluster_options_are_rejected_before_connecting(
    settings, words, cause, tmp_path: Path, capsys
):
    (tmp_path / "own.toml").write_text(f'extends = "quick"\n{settings}')
    given = ["--scenario", str(tmp_path / "own.toml"), "--out", str(tmp_path / "runs")]
    assert main(["compare", *given, *words.replace("a:1", "127.0.0.1:1").split()]) == 2
    assert cause in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


def test_resume_rejects_a_cluster_option_that_differs_from_the_original_run():
    cluster, workers = (
        worker_settings(None, "", "tls://a"),
        worker_settings(2, "tls://a"),
    )
    assert worker_settings_for_resume(cluster.as_manifest_entry(2), cluster).is_cluster
    for recorded, given in ((cluster, workers), (cluster, None), (workers, cluster)):
        with pytest.raises(BenchError, match="--cluster"):
            worker_settings_for_resume(recorded.as_manifest_entry(2), given)


@pytest.mark.slow
def test_dask_is_not_imported_without_a_cluster():
    code = (
        "import sys, chandlery.bench.commands.compare;"
        "sys.exit(bool({'dask', 'distributed'} & sys.modules.keys()))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_host_name_is_derived_from_the_names_of_its_dask_workers():
    names = {2: ["db"], 10: ["load-0", "load-1"], 3: ["a", "b"], 4: ["../up"], 5: [0]}
    workers = {
        f"tls://10.0.0.{number}:{port}": {"host": f"10.0.0.{number}", "name": name}
        for number, own in names.items()
        for port, name in enumerate(own)
    }
    hosts = _group_workers_by_host(workers)
    assert list(hosts) == ["db", "10.0.0.3", "10.0.0.4", "10.0.0.5", "load"]
    assert len(hosts["load"].workers) == 2
