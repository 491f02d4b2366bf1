"""Tests that follow docs/cluster.md on five network namespaces."""

import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from chandlery.common.timing import wait_until
from tests.bench.cluster.machines import (
    DEADLINE_S,
    GUIDE,
    Machines,
    command_of_guide,
    five_machines,
    no_namespaces,
)

pytestmark = [
    pytest.mark.needs("ip", "openssl"),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.timeout(1500),
]
COMPARE = f"{command_of_guide('chandlery compare --cluster')} --scenario light.toml"
# This load is light enough for a busy machine, and no limit depends on its speed.
LIGHT = """
extends = "quick"
customers = 30
past_orders = 10
time_budget_s = 3000
arrivals = { sessions_per_s = 6 }
objective = { success_share = 0.5, order_latency_ms = 9000, order_quantile = 0.5 }
"""
BRIEF = "knee = false\nfault = []\nphases = { warmup_s = 1, baseline_s = %d }\n"
WITH_SWEEP = """
phases = { warmup_s = 1, baseline_s = 6, guard_s = 1, after_fault_s = 36 }

[knee]
start_sessions_per_s = 10
rounds = 1
steps = [0.8]
sessions_per_s_max = 10
orders = 20
order_quantile = 0.5
"""
# This script prints the status that each URL returns to a request without credentials.
STRANGER = """
import sys, urllib.error, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
for url in sys.argv[1:]:
    try:
        print(opener.open(url, b"{}" if url.endswith("/") else None, 60).status)
    except urllib.error.HTTPError as error:
        print(error.code)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Machines]:
    if (why := no_namespaces()) is not None:
        pytest.skip(why)
    with five_machines() as machines:
        machines.start_dask()
        yield machines


def scenario(cluster: Machines, settings: str) -> None:
    (cluster.folder(1) / "light.toml").write_text(LIGHT + settings)


def latest(cluster: Machines) -> Path:
    return (cluster.folder(1) / "runs/latest").resolve()


def figures(cluster: Machines) -> dict:
    return json.loads((latest(cluster) / "figures.json").read_text())


def under_load(cluster: Machines, target: str, out: str) -> subprocess.Popen:
    """Start a comparison, and return once the target's first trial has begun."""
    command = f"exec {COMPARE} --target {target} --out {out} > {out}.log 2>&1"
    benchmark = cluster.start(1, command)
    samples = cluster.folder(1) / out / f"latest/targets/{target}/trial-1/now.json"
    wait_until(lambda: samples.exists() or benchmark.poll(), "load", DEADLINE_S, 0.2)
    assert benchmark.poll() is None, (cluster.folder(1) / f"{out}.log").read_text()
    return benchmark


def strangers_get(cluster: Machines, *urls: str) -> set[str]:
    (cluster.folder(5) / "stranger.py").write_text(STRANGER)
    return set(cluster.run(5, f"python stranger.py {' '.join(urls)}").stdout.split())


@pytest.mark.long
def test_documented_cluster_command_measures_latency_cost_and_fault_impact(
    cluster: Machines,
) -> None:
    scenario(cluster, WITH_SWEEP)
    ran = cluster.run(1, COMPARE)
    found = figures(cluster)
    placed = found["cluster"]["placements"]
    assert found["cluster"]["generators"] == ["host1"]
    assert sorted(placed["validators-4"].values()) == [f"host{n}" for n in (2, 3, 4, 5)]
    assert "7 components share 4 hosts" in ran.stderr
    assert [target["name"] for target in found["targets"]] == list(placed)
    for target in found["targets"]:
        name, trial = target["name"], target["trials"][-1]
        assert trial["valid"]
        assert target["knee_sessions_per_s"] > 0
        assert trial["operations"]["place_order"]["latency_ms"]["p50"] > 0
        assert trial["cost"]["cpu_ms_per_order"] > 0
        parts = trial["cost"]["components"]
        assert parts.keys() == placed[name].keys()
        assert all(part["sent_bytes_per_order"] > 0 for part in parts.values())
        assert trial["cost"]["written_bytes_per_order"] > 0
        (fault,) = trial["faults"]
        assert fault["not_run"] is None
        hit = fault["component"].split("+")
        host_of = placed[name]
        assert {*hit} == {part for part in host_of if host_of[part] == host_of[hit[0]]}
        assert fault["impact"]["buyers"] > 0
        assert trial["orders"]["lost"] == 0 < trial["orders"]["acknowledged"]
        for component, host in placed[name].items():
            logs = latest(cluster) / "targets" / name / "hosts" / host
            assert (logs / f"{component}.log").stat().st_size
    for name, host in found["cluster"]["hosts"].items():
        assert host["cores"] > 0
        assert abs(host["clock_offset_ms"]) <= host["clock_known_to_ms"] + 1
        assert all(ms > 0 for ms in host["round_trips_ms"].values())
        assert len(host["round_trips_ms"]) == 4
        assert name in (latest(cluster) / "report.html").read_text()
    assert "5 hosts on 1 machine" in ran.stdout
    assert cluster.leftovers() == []
    for number in range(1, 6):
        assert not list(cluster.folder(number).rglob("chandlery-*"))


def test_killed_benchmark_leaves_no_processes_or_secrets_on_cluster_hosts(
    cluster: Machines,
) -> None:
    scenario(cluster, BRIEF % 3000)
    benchmark = under_load(cluster, "cached", "killed")
    (placement,) = cluster.folder(2).glob("dask/*/*/chandlery-*/placement.json")
    secrets = json.loads((placement.parent / "t/secrets.json").read_text())
    admin = json.loads((placement.parent / "t/admin.json").read_text())
    described = json.loads((placement.parent / "t/descriptor.json").read_text())
    urls = [*admin["urls"], described["endpoints"][0]["url"]]
    assert strangers_get(cluster, *(f"{url}/api/catalogue" for url in urls)) == {"401"}
    commands = " ".join(cluster.processes().values())
    # Unlike `Process.name`, this listing tolerates a process that exits meanwhile.
    names = {one: one.info["name"] for one in psutil.process_iter(["name"])}
    (cache,) = (one for one in cluster.processes() if names.get(one) == "valkey-server")
    assert "MALLOC_TRIM_THRESHOLD_" not in cache.parent().environ()
    benchmark.kill()
    cluster.wait_until_clean()
    wait_until(lambda: not placement.exists(), "the data is deleted", DEADLINE_S)
    logs = [*cluster.home.glob("machine*/*.log"), *cluster.home.glob("*/killed/**/*.*")]
    stored = commands + "".join(path.read_text() for path in logs if path.is_file())
    for secret in (*secrets.values(), admin["access_key"]):
        assert secret not in stored


@pytest.mark.long
def test_run_can_be_resumed_after_a_cluster_worker_dies(
    cluster: Machines,
) -> None:
    scenario(cluster, BRIEF % 15)
    benchmark = under_load(cluster, "validators-4", "lost")
    # Hold the benchmark, so that its trial cannot end before the worker is killed.
    benchmark.send_signal(signal.SIGSTOP)
    assert strangers_get(cluster, "http://10.0.0.2:7300/") == {"401"}
    nanny = psutil.Process(cluster.workers[3].pid)
    for process in (nanny, *nanny.children()):
        with suppress(psutil.NoSuchProcess):  # The children exit when the nanny dies.
            process.kill()
    benchmark.send_signal(signal.SIGCONT)
    assert benchmark.wait(DEADLINE_S) == 5
    cluster.wait_until_clean()
    run = cluster.folder(1) / "lost/latest"
    found = json.loads((run / "figures.json").read_text())
    (loss,) = found["lost_workers"]
    assert (loss["target"], loss["trial"]) == ("validators-4", "trial-1")
    assert "host3" in loss["reason"]
    (target,) = found["targets"]
    assert (target["trials"], target["missing"]) == ([], None)
    assert (run / "targets/validators-4/hosts/host2/node1.log").stat().st_size

    resume = command_of_guide("chandlery compare --resume").replace("runs/", "lost/")
    assert "needs them again" in cluster.run(1, resume, code=2).stderr
    cluster.start_worker(3)
    cluster.wait_for_workers()
    cluster.run(1, resume)
    assert json.loads((run / "figures.json").read_text())["valid"]
    assert "host3" in (run / "report.html").read_text().partition("Rejected trials")[2]
    for path in run.resolve().rglob("*.*"):
        assert not re.search(r"token:[0-9a-f]{40}", path.read_text()), path


def test_the_preflight_lists_all_problems_before_anything_starts(
    cluster: Machines,
) -> None:
    scenario(cluster, '[[host]]\nname = "host9"\nholds = ["db1"]\n')
    server = "exec python -um http.server 7300 --bind 10.0.0.2"
    with cluster.start(2, server, stdout=subprocess.PIPE) as taken:
        try:
            assert taken.stdout.readline()
            cluster.run(4, "ip route add blackhole 10.0.0.5")
            targets = "--target redundant --target own:chain=http://10.0.0.3:8545"
            ran = cluster.run(1, f"{COMPARE} {targets} --generators 2 --out none", 2)
        finally:
            taken.kill()
            cluster.run(4, "ip route delete blackhole 10.0.0.5")
    for cause in (
        "'host9' has no worker",
        "--nworkers",
        "host2: port 7300: address already in use",
        "host4 cannot reach 10.0.0.5",
        "host1: it cannot reach own at 10.0.0.3:8545",
    ):
        assert cause in ran.stderr
    assert not (cluster.folder(1) / "none").exists()
    assert cluster.leftovers() == []


@pytest.mark.long
def test_shop_on_a_public_address_can_be_benchmarked_from_another_machine(
    cluster: Machines,
) -> None:
    up = "chandlery central up horizontal --balancers 2 --host 0.0.0.0 --port 8000"
    try:
        assert "http://10.0.0.2:8001" in cluster.run(2, f"{up} --dir shop").stdout
        for name in ("descriptor.json", "admin.json"):
            shutil.copy(cluster.folder(2) / "shop" / name, cluster.folder(1))
        admin = json.loads((cluster.folder(1) / "admin.json").read_text())
        urls = [f"{admin['urls'][0]}/{path}" for path in ("admin/ledger", "metrics")]
        assert strangers_get(cluster, *urls) == {"401"}
        scenario(cluster, BRIEF % 4)
        cluster.run(
            1, "chandlery bench run light.toml --target central=descriptor.json"
        )
    finally:
        cluster.run(2, "chandlery central down --dir shop")
    trial = figures(cluster)["targets"][0]["trials"][-1]
    assert trial["orders"]["lost"] == 0 < trial["orders"]["acknowledged"]
    assert trial["cost"] is None


@pytest.mark.long
@pytest.mark.parametrize("kind", ["kill", "pause", "partition", "crash"])
def test_faults_are_injected_on_the_hosts_named_in_the_scenario(
    cluster: Machines, kind: str
) -> None:
    example = re.search(r"```toml\n.*?\n(.*?)```", GUIDE, re.DOTALL)[1]
    example = example.replace('"kill"', f'"{kind}"')
    if kind == "crash":
        example = example.replace("whole_host = true", "")
    phases = "phases = { warmup_s = 1, baseline_s = 4, after_fault_s = 45 }"
    scenario(cluster, f"knee = false\n{phases}\n{example}")
    cluster.run(1, f"{COMPARE} --target redundant --target validators-4")
    found = figures(cluster)
    assert found["cluster"]["generators"] == ["host5"]
    for target in found["targets"]:
        placed = found["cluster"]["placements"][target["name"]]
        (fault,) = target["trials"][-1]["faults"]
        hit = fault["component"].split("+")
        assert fault["not_run"] is None
        # A few orders that were already under way succeed even if the shop stays down.
        assert fault["impact"]["buyers"] - fault["impact"]["left"] > 10
        assert target["trials"][-1]["orders"]["lost"] == 0
        if kind != "crash":
            assert {*hit} == {name for name in placed if placed[name] == placed[hit[0]]}
    placed = found["cluster"]["placements"]["redundant"]
    assert placed["db1"] == placed["app1"] == "host2"
    assert placed["balancer"] != placed["balancer2"]


@pytest.mark.long
def test_cluster_preflight_reports_version_mismatches_and_missing_programs(
    cluster: Machines,
) -> None:
    for number, name in ((3, "orjson"), (4, "chandlery")):
        metadata = cluster.folder(number) / f"other/{name}-0.0.1.dist-info/METADATA"
        metadata.parent.mkdir(parents=True)
        metadata.write_text(f"Name: {name}\nVersion: 0.0.1\n")
        cluster.start_worker(number, "PYTHONPATH=$HOME/other")
    cluster.start_worker(5, "CHANDLERY_HAPROXY_BIN=$HOME/nowhere")
    cluster.wait_for_workers()
    scenario(cluster, "")
    said = cluster.run(1, COMPARE, code=2).stderr
    for number in (3, 4, 5):
        cluster.start_worker(number)
    cluster.wait_for_workers()
    assert "0.0.1 on host3" in said
    assert "host4: it has chandlery 0.0.1" in said
    assert re.search("host5: .*no program haproxy", said)


@pytest.mark.long
def test_temporary_network_loss_of_a_host_invalidates_only_the_current_trial(
    cluster: Machines,
) -> None:
    scenario(cluster, BRIEF % 25)
    benchmark = under_load(cluster, "database", "silent")
    cluster.run(2, "ip link set eth0 down; sleep 9; ip link set eth0 up")
    assert benchmark.wait(2 * DEADLINE_S) == 0
    found = json.loads((cluster.folder(1) / "silent/latest/figures.json").read_text())
    disturbed, repeated = found["targets"][0]["trials"]
    assert (disturbed["valid"], repeated["valid"]) == (False, True)
    assert disturbed["gates"]["silence of a host"]["found"] > 5


@pytest.mark.long
def test_custom_workload_runs_on_a_cluster_without_losing_writes(
    cluster: Machines,
) -> None:
    # A workload fills the target in its own setup, so it takes no past orders.
    light = LIGHT.replace("past_orders = 10\n", "")
    (cluster.folder(1) / "light.toml").write_text(light + BRIEF % 8)
    cluster.run(1, "chandlery bench example tokens")
    compare = f"{COMPARE} --workload tokens/workload.py --target redundant"
    cluster.run(1, f"{compare} --target validators-4")
    for target in figures(cluster)["targets"]:
        trial = target["trials"][-1]
        assert trial["orders"]["lost"] == 0 < trial["orders"]["acknowledged"]
        assert trial["cost"]["cpu_ms_per_order"] > 0
    assert cluster.leftovers() == []

    workload = cluster.folder(1) / "tokens/workload.py"
    workload.write_text(workload.read_text().replace("python ", "no-such-runtime "))
    assert "the service needs no-such-runtime" in cluster.run(1, compare, 2).stderr


DECLARED_SERVICE = """
from chandlery.workload import ServiceWorkload, read
class Site(ServiceWorkload):
    command = "python -m http.server --bind $HOST $PORT"
    env = {"API_KEY": "marked-secret"}
    prepare = "sh -c 'echo built $API_KEY | tee asset.txt'"
    worker = "sh -c 'echo working $API_KEY; exec sleep 600'"
    @read
    async def asset(self, user):
        assert "built marked" in (await user.http.get("/asset.txt")).text
"""


@pytest.mark.long
def test_prepared_files_variables_and_workers_reach_every_web_host(
    cluster: Machines,
) -> None:
    light = LIGHT.replace("past_orders = 10\n", "")
    (cluster.folder(1) / "light.toml").write_text(light + BRIEF % 4)
    (cluster.folder(1) / "site").mkdir()
    (cluster.folder(1) / "site/workload.py").write_text(DECLARED_SERVICE)
    cluster.run(1, f"{COMPARE} --workload site/workload.py --target horizontal")
    logs = latest(cluster) / "targets/horizontal"
    assert (logs / "prepare.log").read_text() == "built ***\n"
    for name in ("app1", "app2"):
        (log,) = logs.glob(f"hosts/*/{name}.log")
        assert '/asset.txt HTTP/1.1" 200' in log.read_text()
        assert "working ***" in log.with_stem(f"{name}-worker").read_text()
    assert cluster.leftovers() == []
