"""Tests that each common installation method gives a complete, working package."""

import json
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.bench.test_campaign import tiny
from tests.session import online_environment
from tests.test_packaging import ROOT, build, copy_sources, shipped

UV = (sys.executable, "-m", "uv")
INSTALLERS = {
    "pip": (sys.executable, "-m", "pip", "install", "--no-compile", "--no-cache-dir"),
    "uv": (*UV, "pip", "install", "--no-cache", "--python", sys.executable),
}
TYPED_PROGRAM = """\
from chandlery import DevChain
from chandlery.node.chain.block import Block
from chandlery.testing import Contract

def use(chain: DevChain, contract: Contract, block: Block) -> str:
    return block.header.number
"""


def run(*words, folder=None, codes=(0,)):
    """Run a command that may download packages; return the finished process."""
    environment = online_environment()
    environment.pop("PYTHONPATH", None)
    done = subprocess.run(
        [str(word) for word in words],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode in codes, done.stdout[-3000:] + done.stderr[-3000:]
    return done


def git(folder, *words):
    settings = ("user.name=test", "user.email=test@example.org", "commit.gpgsign=false")
    options = [word for setting in settings for word in ("-c", setting)]
    return run("git", *options, *words, folder=folder).stdout


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """Provide the working tree in each form that users install from, keyed by name."""
    top = tmp_path_factory.mktemp("sources")
    repository = copy_sources(top / "repository")
    shutil.copy(ROOT / ".gitattributes", repository)
    git(repository, "init")
    git(repository, "add", ".")
    git(repository, "commit", "--message", "A copy")
    git(repository, "archive", "--prefix=main/", "--output", top / "main.zip", "HEAD")
    git(top, "clone", "--config", "core.symlinks=false", repository, "plain")
    assert (top / "plain/src/chandlery/node").is_file()
    return {
        "wheel": build("wheel", repository, top / "wheel"),
        "sdist": build("sdist", repository, top / "sdist"),
        "git URL": f"git+{repository.as_uri()}",
        "zip": top / "main.zip",
        "clone without symlinks": top / "plain",
    }


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    "installer", ["uv", pytest.param("pip", marks=pytest.mark.long)]
)
@pytest.mark.parametrize(
    "form", ["wheel", "sdist", "git URL", "zip", "clone without symlinks"]
)
def test_every_install_method_gives_all_files_and_the_same_version(
    sources, form, installer, tmp_path
):
    options = ("--no-deps", "--no-index", "--no-build-isolation", "--target", tmp_path)
    run(*INSTALLERS[installer], *options, sources[form])
    files = {str(p.relative_to(tmp_path)) for p in tmp_path.rglob("*") if p.is_file()}
    assert {name for name in files if re.match(r"chandlery[/.]", name)} == shipped()
    release = sources["wheel"].name.split("-")[1]
    assert release.count(".") == 3, "the version has the commit's day and minute"
    assert (tmp_path / f"chandlery-{release}.dist-info").is_dir()


@pytest.mark.needs("git")
@pytest.mark.parametrize("form", ["sdist", "clone without symlinks"])
def test_editable_build_makes_every_shipped_file_available_under_src(
    sources, form, tmp_path
):
    if form == "sdist":
        shutil.unpack_archive(sources[form], tmp_path)
    else:
        shutil.copytree(sources[form], tmp_path / "clone")
    (folder,) = tmp_path.iterdir()
    build("editable", folder, tmp_path / "built")
    assert all((folder / "src" / name).is_file() for name in shipped() if "/" in name)


def new_environment(folder: Path) -> tuple[Path, tuple]:
    """Return the folder of an empty environment's programs, and its install command."""
    run(*UV, "venv", "--python", sys.executable, folder / "env")
    programs = folder / "env/bin"
    return programs, (*UV, "pip", "install", "--python", programs / "python")


def compare(programs: Path, folder: Path, *targets: str) -> None:
    """Run a short comparison, in which every target must sell and lose no order."""
    scenario = tiny(baseline_s="2", sessions_per_s="4", time_budget_s="900")
    (folder / "short.toml").write_text(scenario.source)
    words = ["compare", "--scenario", "short.toml"]
    words += [word for target in targets for word in ("--target", target)]
    # Exit code 5 means that the machine was too busy for valid figures.
    run(programs / "chandlery", *words, folder=folder, codes=(0, 5))
    assert (folder / "runs/latest/report.html").is_file()
    words = ["bench", "report", "runs/latest", "--json"]
    report = run(programs / "chandlery", *words, folder=folder, codes=(0, 5))
    orders = {
        target["name"]: target["trials"][-1]["orders"]
        for target in json.loads(report.stdout)["targets"]
    }
    assert set(orders) == set(targets)
    assert all(o["acknowledged"] > 0 and o["lost"] == 0 for o in orders.values())


@pytest.mark.long
@pytest.mark.timeout(900)
def test_sdist_installed_in_a_clean_venv_can_run_the_compare_command(tmp_path):
    """The extras are installed with the command that the error message names."""
    sdist = build("sdist", ROOT, tmp_path / "dist")
    programs, install = new_environment(tmp_path)
    locked = tmp_path / "constraints.txt"
    lock = (ROOT / "requirements.lock").read_text()
    locked.write_text("\n".join(re.findall(r"(?m)^\w[^\\\n]+", lock)))
    run(*install, "--constraints", locked, sdist)

    refusal = run(programs / "chandlery", "compare", folder=tmp_path, codes=(2,))
    uv, *hint = shlex.split(re.search(r"run `(.+)`", refusal.stderr)[1])
    assert uv == "uv"
    run(*UV, *hint, "--constraints", locked)
    compare(programs, tmp_path, "single", "validators-1")

    (tmp_path / "program.py").write_text(TYPED_PROGRAM)
    python = ("--python-executable", programs / "python")
    mypy = (sys.executable, "-m", "mypy", "--strict", "--output", "json", *python)
    checked = run(*mypy, "program.py", folder=tmp_path, codes=(1,))
    errors = [json.loads(line) for line in checked.stdout.splitlines()]
    assert [error["code"] for error in errors] == ["return-value"]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_network_and_shop_run_with_the_oldest_allowed_dependency_versions(tmp_path):
    """The topology `cdn` starts every server program."""
    programs, install = new_environment(tmp_path)
    extras = ("central", "bench", "bench-dask", "browser")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [
        line for name in extras for line in project["optional-dependencies"][name]
    ]
    lowest = ("--resolution", "lowest-direct", *project["dependencies"], *wanted)
    run(*install, *lowest)
    run(*install, "--no-deps", build("wheel", ROOT, tmp_path / "dist"))
    listed = run(*UV, "pip", "list", "--format", "json", *install[-2:]).stdout
    installed = {package["name"]: package["version"] for package in json.loads(listed)}
    assert installed["web3"] != version("web3"), "these are the locked versions"
    compare(programs, tmp_path, "cdn", "validators-4")
