"""Tests that a run harms nothing that it did not start, and says what it leaves out."""

import json
import subprocess
import sys
import time
from urllib.request import ProxyHandler, build_opener

import pytest

from chandlery.bench.commands.notices import (
    describe_external_targets,
    find_unmet_requests,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.targets.spec import parse_targets
from chandlery.bench.workload.reading import (
    find_scenario,
    load_scenario,
    without_unrequested_sweep,
)
from chandlery.node.cli.main import main
from tests.bench.harness.files import saved

CHANDLERY = [sys.executable, "-m", "chandlery"]
EXTERNAL = parse_targets(("mine:chain=http://127.0.0.1:1",))


@pytest.mark.system
@pytest.mark.timeout(600)
def test_running_shop_serves_throughout_a_default_comparison(tmp_path):
    shop = tmp_path / "shop"
    up = ["central", "up", "single", f"--dir={shop}", "--port=0"]
    subprocess.run([*CHANDLERY, *up], check=True)
    try:
        url = json.loads((shop / "descriptor.json").read_text())["endpoints"][0]["url"]
        compare = ["compare", f"--target=central={shop / 'descriptor.json'}"]
        with subprocess.Popen([*CHANDLERY, *compare], cwd=tmp_path) as run:
            while run.poll() is None:
                opener = build_opener(ProxyHandler({}))
                opener.open(f"{url}/api/catalogue", timeout=20).close()
                time.sleep(0.2)
    finally:
        subprocess.run([*CHANDLERY, "central", "down", f"--dir={shop}"], check=True)
    figures = json.loads((tmp_path / "runs/latest/figures.json").read_text())
    [target] = figures["targets"]
    trial = target["trials"][-1]
    assert trial["orders"]["acknowledged"] > 0
    assert ["external" in fault["not_run"] for fault in trial["faults"]] == [True]
    assert any("load sweep" in text for text in figures["not_run"])


def test_requested_harm_is_confirmed_with_the_name_of_its_target(tmp_path):
    faults = 'fault = [{ kind = "pause" }, { kind = "kill", targets = ["mine"] }]'
    scenario = load_scenario(saved(tmp_path, f"knee = {{}}\n{faults}", "own.toml"))
    [line] = describe_external_targets(scenario, EXTERNAL)
    assert all(word in line for word in ("mine", "kill", "saturated"))
    assert "pause" not in line


def test_shipped_scenario_that_needs_the_peak_refuses_external_targets():
    path = find_scenario("recovery")
    with pytest.raises(BenchError, match="saturate"):
        without_unrequested_sweep(load_scenario(path), path)


def test_external_target_cannot_take_the_name_that_a_shipped_fault_hits(capsys):
    target = "--target=single-nobackup:chain=http://127.0.0.1:1"
    assert main(["compare", "--scenario=disasters", target]) == 2
    assert "another name" in capsys.readouterr().err


def test_faults_that_a_workload_cannot_have_are_reported_as_not_run(tmp_path):
    path, specs = find_scenario("disasters"), parse_targets(("single",))
    profile = load_workload(saved(tmp_path)).workload_profile
    unmet = find_unmet_requests(
        load_scenario(path, workload=profile), path, specs, False
    )
    assert any("corruption" in text for text in unmet)


def test_contract_that_cannot_be_compiled_is_reported_before_the_run(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    saved(tmp_path, "#pragma version ==0.3.1\n", "Old.vy")
    saved(
        tmp_path,
        "from chandlery.workload import ChainWorkload, read\n"
        "class Old(ChainWorkload):\n"
        "    async def setup(self, chain): await chain.deploy('Old.vy')\n"
        "    @read\n"
        "    async def look(self, user): pass\n",
    )
    assert main(["compare", "--workload=workload.py", "--scenario=smoke"]) == 2
    assert "0.3.1" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()
