"""Runs the manual's workloads and service declarations on a real topology."""

import json
import sys
from pathlib import Path
from textwrap import indent

import pytest

from chandlery.bench.harness.loading import load_workload
from chandlery.bench.workload.reading import load_scenario
from tests.bench.harness.files import SCENARIO, saved
from tests.manual.reader import Promise, Reader, block_of

pytestmark = pytest.mark.timeout(600)
RAILS = block_of("docs/workloads.md", "bin/rails")
IMPORTS = RAILS.partition("class ")[0]
OPERATIONS = RAILS[RAILS.index("    read_back") :]
SERVICES = "docs/services.md"
JAVA = IMPORTS + block_of(SERVICES, "class Orders") + OPERATIONS
SETTINGS = "".join(
    indent(block_of(SERVICES, words), "    ")
    for words in ("envsubst", "MAIL_SINK_PORT", "shared_folders")
)


@pytest.mark.long
@pytest.mark.needs("envsubst")
@pytest.mark.parametrize(
    "workload", [RAILS, JAVA, JAVA + SETTINGS], ids=["rails", "java", "settings"]
)
def test_declared_service_stores_every_write(workload, tmp_path, monkeypatch):
    folder = saved(tmp_path / "app", workload.replace("~/", f"{tmp_path}/")).parent
    application = Path(__file__).with_name("application.py").read_text()
    for name in ("rails", "java", "app"):
        program = saved(folder / "bin", f"#!{sys.executable}\n{application}", name)
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=":")
    saved(folder, "port=$PORT", "app.ini.in")
    saved(folder, "arrivals = { sessions_per_s = 24 }\n" + SCENARIO, "light.toml")
    command = "chandlery compare --workload workload.py --scenario light.toml"
    Reader(folder).types(f"{command} --target horizontal", Promise("", within_s=500))

    run = folder / "runs/latest"
    [target] = json.loads((run / "figures.json").read_text())["targets"]
    audit = target["trials"][-1]["orders"]
    assert audit["lost"] == audit["duplicated"] == 0 < audit["acknowledged"]
    if "worker" in workload:
        assert "working" in (run / "targets/horizontal/app1-worker.log").read_text()


def test_sessions_and_thresholds_fit_the_website_workload(tmp_path):
    page = "docs/workloads.md"
    blog = load_workload(saved(tmp_path, IMPORTS + block_of(page, "class Blog")))
    path = saved(tmp_path, block_of(page, "[[threshold]]"), "author.toml")
    scenario = load_scenario(path, workload=blog.workload_profile)
    assert [kind.steps for kind in scenario.sessions] == [("home", "publish", "home")]
    assert [limit.latency_ms for limit in scenario.thresholds] == [300]
