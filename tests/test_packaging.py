"""A wheel runs outside of any checkout: it holds all files and documents, every command
loads from it without extras, and an extra that is missing is named."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from chandlery.central_baseline.manifests.image import dockerfile, image

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("bench", "central_baseline", "chandlery_common", "node", "shop_contract")
NATIVE = ROOT / "node/execution/rust"  # a distribution of its own
LINK = re.compile(r"\]\(([^)\s]+)\)")
BUILD = "import sys, hatchling.build as b; b.build_wheel(sys.argv[1])"

WITHOUT_EXTRAS = """
import re, sys
from importlib.metadata import entry_points, packages_distributions, requires
from chandlery.node.cli.main import main

extras = re.compile(r"([\\w-]+).*extra == .(?:central|bench|bench-dask).")
optional = {m[1].lower() for line in requires("chandlery") if (m := extras.match(line))}
for module, owners in packages_distributions().items():
    if {owner.lower().replace("_", "-") for owner in owners} & optional:
        sys.modules[module] = None
print("without", len(optional), file=sys.stderr)
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Built as in a container's image: from a copy of what Docker is shown, without
    git, and with the Dockerfile's arguments."""
    source, built = (tmp_path_factory.mktemp(name) for name in ("source", "built"))
    ignored = shutil.ignore_patterns("__pycache__", NATIVE.name)
    shown = re.findall(r"(?m)^!(.+)", (ROOT / ".dockerignore").read_text())
    for path in (path for pattern in shown for path in ROOT.glob(pattern)):
        if path.is_dir():
            shutil.copytree(path, source / path.name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(path, source)
    arguments = dict(re.findall(r"(?m)^ARG (\w+)=(.+)", dockerfile()))
    subprocess.run(
        [sys.executable, "-c", BUILD, str(built)],
        cwd=source,
        env={**os.environ, **arguments, "PYTHONPATH": ""},
        capture_output=True,
        check=True,
    )
    return next(built.glob("*.whl"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder that Python finds the wheel's packages in, and no others of ours."""
    folder = tmp_path_factory.mktemp("installed")
    with ZipFile(wheel) as archive:
        archive.extractall(folder)
    return folder


def shipped() -> set[str]:
    """What a wheel holds of the packages, by its name there."""
    top = ROOT / "src/chandlery"
    links = {path.resolve().name: path.name for path in top.iterdir()}
    below = (name.split("/", 1) for name in files_of(*PACKAGES))
    own = {path.name for path in top.iterdir() if path.is_file()} - {"chandlery.pth"}
    return {"chandlery.pth", *(f"chandlery/{name}" for name in own)} | {
        f"chandlery/{links[folder]}/{name}" for folder, name in below
    }


def files_of(*folders: str) -> set[str]:
    return {
        path.relative_to(ROOT).as_posix()
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.is_file()
        and "__pycache__" not in path.parts
        and not path.is_relative_to(NATIVE)
    }


def test_a_wheel_holds_the_packages_whole_but_for_benchmarks(wheel: Path) -> None:
    names = {name for name in ZipFile(wheel).namelist() if "/share/doc/" not in name}
    assert {name for name in names if ".dist-info/" not in name} == shipped()


def test_what_runs_in_an_image_has_the_number_of_the_image(wheel: Path) -> None:
    """By it `chandlery doctor` tells who has upgraded."""
    assert ":".join(wheel.name.split("-")[:2]) == image()


def test_documents_have_the_names_that_messages_call_them_by(wheel: Path) -> None:
    wanted = {name for name in files_of(*PACKAGES) if name.endswith(".md")}
    wanted |= files_of("docs") | {path.name for path in ROOT.glob("*.md")}
    found = {name.partition("/doc/chandlery/")[2] for name in ZipFile(wheel).namelist()}
    assert wanted <= found


def test_no_link_of_an_installed_document_leads_nowhere(installed: Path) -> None:
    """What they link to is listed in pyproject.toml, as shared-data."""
    (folder,) = installed.glob("*.data/data/share/doc/chandlery")
    pages = list(folder.rglob("*.md"))
    assert len(pages) > 20
    dead = [
        f"{page.relative_to(folder)}: {link}"
        for page in pages
        for link in LINK.findall(page.read_text())
        if "://" not in link and not (page.parent / link.partition("#")[0]).exists()
    ]
    assert dead == []


def run(installed: Path, program: str) -> subprocess.CompletedProcess[str]:
    """From another folder, where nothing of the checkout is found."""
    return subprocess.run(
        [sys.executable, "-c", WITHOUT_EXTRAS + program],
        cwd=installed.parent,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_every_entry_point_loads_without_an_extra(installed: Path) -> None:
    done = run(
        installed,
        """
assert main(["--help"]) == 0
for group in ("chandlery.commands", "chandlery.pages", "chandlery.interfaces"):
    for entry in entry_points(group=group):
        value = entry.load()
        if group == "chandlery.pages":
            assert (value() / "index.html").is_file(), entry
        if group == "chandlery.interfaces":
            assert value()
print(sys.modules["chandlery"].__path__)
""",
    )
    assert done.returncode == 0, done.stderr
    assert str(installed) in done.stdout.splitlines()[-1]


def test_the_extra_that_a_command_lacks_is_named(installed: Path) -> None:
    done = run(
        installed,
        """
for words in ("central up single", "compare", "bench run quick", "lab kill-server"):
    assert main(words.split()) == 2
""",
    )
    assert done.returncode == 0, done.stderr
    *_, central, compare, run_, lab = done.stderr.splitlines()
    assert "pip install 'chandlery[central]'" in central
    for line in (compare, run_, lab):
        assert "pip install 'chandlery[bench,central]'" in line
