"""Tests that a wheel built from the sdist is complete, that every command loads without
extras, and that a missing extra gives an install hint.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from chandlery.central_baseline.manifests.image import dockerfile, image_tag

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = (
    "bench",
    "central_baseline",
    "chandlery_common",
    "contract_testing",
    "examples",
    "node",
    "shop_contract",
)
NATIVE = ROOT / "node/execution/rust"  # a separate distribution
LINK = re.compile(r"\]\(([^)\s]+)\)")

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


def copy_sources(folder: Path) -> Path:
    """Copy the part of the working tree in Docker's build context, without git data."""
    folder.mkdir()
    ignored = shutil.ignore_patterns("__pycache__", NATIVE.name)
    shown = re.findall(r"(?m)^!(.+)", (ROOT / ".dockerignore").read_text())
    for path in (path for pattern in shown for path in ROOT.glob(pattern)):
        if path.is_dir():
            shutil.copytree(path, folder / path.name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(path, folder)
    return folder


def build(kind: str, source: Path, folder: Path, **variables: str) -> Path:
    """Build a "wheel", "sdist" or "editable" into a new folder; return the file."""
    program = f"import sys, hatchling.build as b; b.build_{kind}(sys.argv[1])"
    subprocess.run(
        [sys.executable, "-c", program, folder],
        cwd=source,
        env={**os.environ, **variables, "PYTHONPATH": ""},
        check=True,
    )
    (built,) = folder.iterdir()
    return built


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a wheel from the sdist, with the version set as in the container image."""
    top = tmp_path_factory.mktemp("packaging")
    arguments = dict(re.findall(r"(?m)^ARG (\w+)=(.+)", dockerfile()))
    sdist = build("sdist", copy_sources(top / "source"), top / "sdist", **arguments)
    subprocess.run(["tar", "xf", sdist, "--strip-components=1"], cwd=top, check=True)
    return build("wheel", top, top / "wheel")


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Unpack the wheel into a folder that holds no other chandlery packages."""
    folder = tmp_path_factory.mktemp("installed")
    with ZipFile(wheel) as archive:
        archive.extractall(folder)
    return folder


def shipped() -> set[str]:
    """Return the paths of the package files that a wheel must contain."""
    packages = {folder: folder.removeprefix("chandlery_") for folder in PACKAGES}
    below = (name.split("/", 1) for name in files_of(*PACKAGES))
    own = [path.name for path in (ROOT / "src/chandlery").glob("*.py")]
    return {
        "chandlery/py.typed",  # Without it, type checkers refuse the package.
        *(f"chandlery/{name}" for name in own),
        *(f"chandlery/{packages[folder]}/{name}" for folder, name in below),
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


def test_wheel_contains_exactly_the_shipped_package_files(wheel: Path) -> None:
    names = {name for name in ZipFile(wheel).namelist() if "/share/doc/" not in name}
    assert {name for name in names if ".dist-info/" not in name} == shipped()


def test_wheel_version_matches_the_container_image_tag(wheel: Path) -> None:
    """`chandlery doctor` uses the version to report which nodes have upgraded."""
    assert ":".join(wheel.name.split("-")[:2]) == image_tag()


def test_wheel_installs_all_documents_under_their_source_paths(wheel: Path) -> None:
    wanted = {name for name in files_of(*PACKAGES) if name.endswith(".md")}
    wanted |= files_of("docs") | {path.name for path in ROOT.glob("*.md")}
    found = {name.partition("/doc/chandlery/")[2] for name in ZipFile(wheel).namelist()}
    assert wanted <= found


def test_installed_documents_have_no_broken_links(installed: Path) -> None:
    """Pages must name source files in code spans, not in links."""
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
    """Run a program from a folder in which the checkout cannot be imported."""
    return subprocess.run(
        [sys.executable, "-c", WITHOUT_EXTRAS + program],
        cwd=installed.parent,
        env={**os.environ, "PYTHONPATH": str(installed)},
        capture_output=True,
        text=True,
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


def test_command_with_a_missing_extra_prints_an_install_hint(installed: Path) -> None:
    done = run(
        installed,
        """
for words in ("central up single", "compare", "bench run quick", "lab kill-server"):
    assert main(words.split()) == 2
""",
    )
    assert done.returncode == 0, done.stderr
    hints = [shlex.split(hint) for hint in re.findall(r"run `(.+)`", done.stderr)]
    assert len(hints) == 4, done.stderr
    for words in hints:
        assert any(word.startswith("asyncpg") for word in words)
        assert not any(word.startswith("chandlery") for word in words)
