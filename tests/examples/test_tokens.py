"""Tests that follow docs/workloads.md with a wheel, outside the checkout."""

import ast
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

from chandlery.node.cli.main import main
from tests.test_packaging import ROOT, build, copy_sources

EXAMPLE = ROOT / "examples/tokens"
GUIDE = (ROOT / "docs/workloads.md").read_text().partition("## The workload")[2]
COPY, COMPARE, *_ = (
    line.strip() for line in GUIDE.splitlines() if line.startswith("    chandlery ")
)
# This load is light enough for a busy machine, and no limit depends on its speed.
LIGHT = """
extends = "quick"
customers = 20
time_budget_s = 3000
arrivals = { sessions_per_s = 24 }
objective = { success_share = 0.5, order_latency_ms = 9000, order_quantile = 0.5 }
validity = { dropped_share = 0.5 }
knee = false
fault = []
phases = { warmup_s = 1, baseline_s = 4, guard_s = 0, after_fault_s = 0 }
"""


@dataclass(frozen=True)
class User:
    """A user in `folder`, whose chandlery is the wheel that is unpacked in `site`."""

    folder: Path
    site: Path

    def run(self, command: str, code: int = 0) -> str:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-c", f"exec {command}"],
            cwd=self.folder,
            env={**os.environ, "PATH": path, "PYTHONPATH": str(self.site)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    def targets(self) -> list[Any]:
        figures = json.loads((self.folder / "runs/latest/figures.json").read_text())
        return figures["targets"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    top = tmp_path_factory.mktemp("wheel")
    with ZipFile(build("wheel", copy_sources(top / "source"), top / "dist")) as wheel:
        wheel.extractall(top / "site")
    return top / "site"


@pytest.fixture
def user(site: Path, tmp_path: Path) -> User:
    found = User(tmp_path, site)
    imported = found.run("python -c 'import chandlery; print(chandlery.__file__)'")
    assert imported.startswith(str(site))
    found.run(COPY)
    return found


def assert_has_every_figure(target: dict[str, Any]) -> None:
    trial = target["trials"][-1]
    assert trial["valid"]
    assert target["knee_sessions_per_s"] > 0
    for name in ("transfer", "balance"):
        assert trial["operations"][name]["latency_ms"]["p50"] > 0
    assert trial["cost"]["cpu_ms_per_order"] > 0
    (fault,) = trial["faults"]
    assert fault["not_run"] is None
    assert fault["impact"]["buyers"] > 0
    audit = trial["orders"]
    assert audit["lost"] == audit["duplicated"] == 0 < audit["acknowledged"]


@pytest.mark.system
def test_token_example_applies_retried_writes_only_once(user: User) -> None:
    faulty = Path(__file__).with_name("faulty_service.py")
    shutil.copy(faulty, user.folder / "tokens")
    (user.folder / "light.toml").write_text(LIGHT)
    service = f"--service 'python {faulty.name}'"
    user.run(f"{COMPARE} --scenario light.toml --target single {service}")
    (target,) = user.targets()
    audit = target["trials"][-1]["orders"]
    assert audit["lost"] == audit["duplicated"] == 0
    assert audit["acknowledged"] >= 5  # Every fifth transfer is retried.


@pytest.mark.system
def test_service_that_ignores_its_database_is_refused(user: User) -> None:
    (user.folder / "tokens/workload.py").write_text(
        "from chandlery.workload import ServiceWorkload, write\n"
        "class Files(ServiceWorkload):\n"
        "    command = 'python -m http.server --bind $HOST $PORT'\n"
        "    @write\n"
        "    async def touch(self, user): await user.get('/')\n"
    )
    output = user.run(f"{COMPARE} --scenario smoke --target single", code=2)
    assert "DATABASE_URL" in output


@pytest.mark.long
@pytest.mark.timeout(1500)
def test_commands_in_the_workload_guide_produce_all_metrics(user: User) -> None:
    user.run(COMPARE)
    targets = user.targets()
    assert [t["name"] for t in targets] == ["single", "redundant", "validators-4"]
    for target in targets:
        assert_has_every_figure(target)


def test_example_command_does_not_overwrite_an_edited_workload_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "workload.py").write_text("mine")
    assert main(["bench", "example", str(tmp_path)]) == 2
    assert "already exists" in capsys.readouterr().err
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


@pytest.mark.slow
def test_token_artifact_matches_a_fresh_compilation_of_its_source() -> None:
    """To update it, copy the output of `vyper -f abi,bytecode Token.vy`."""
    compiler = pytest.importorskip("vyper.compiler")
    source = (EXAMPLE / "Token.vy").read_text()
    built = compiler.compile_code(source, output_formats=["abi", "bytecode"])
    artifact = json.loads((EXAMPLE / "Token.json").read_text())
    assert artifact == {"contractName": "Token", **built}


@pytest.mark.lint
def test_code_in_the_workload_guide_matches_the_example_workload() -> None:
    def methods(source: str) -> list[str]:
        return [
            ast.unparse([*node.decorator_list, *node.body])
            for node in ast.walk(ast.parse(source))
            if isinstance(node, ast.AsyncFunctionDef)
        ]

    workload = (EXAMPLE / "workload.py").read_text()
    shown = GUIDE.split("```python\n")[1].split("```")[0]
    assert methods(shown) == methods(workload)
    assert len(workload.splitlines()) <= 60
