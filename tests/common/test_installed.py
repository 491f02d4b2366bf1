"""Tests that installation details and hints follow from pip's metadata."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from chandlery.common import installed
from chandlery.common.installed import (
    documents,
    how_to_get,
    how_to_get_extras,
    how_to_get_native,
)
from chandlery.common.showing import shown_text

COMMIT = "4f6c" * 10


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a site-packages directory outside any checkout."""
    (tmp_path / "site" / "chandlery-0.1.0.dist-info").mkdir(parents=True)
    monkeypatch.setattr(installed, "ROOT", tmp_path / "site")
    monkeypatch.syspath_prepend(tmp_path / "site")
    return tmp_path / "site"


def record(site: Path, origin: object) -> None:
    folder = site / "chandlery-0.1.0.dist-info"
    (folder / "METADATA").write_text("Name: chandlery\nVersion: 0.1.0\n")
    (folder / "direct_url.json").write_text(json.dumps(origin))


def test_from_a_git_url_the_executor_has_its_own_which_errors_show(site: Path) -> None:
    vcs = {"vcs": "git", "requested_revision": "main", "commit_id": COMMIT}
    record(site, {"url": "https://git.example/shop.git", "vcs_info": vcs})
    address = f"git+https://git.example/shop.git@{COMMIT}"
    command = f"pip install '{address}#subdirectory=node/execution/rust'"
    assert command in how_to_get_native()
    assert command in shown_text(how_to_get_native())


@pytest.mark.parametrize("user", ["hunter2@", "ada:hunter2@", "git:hunter2@"])
def test_a_password_that_an_installer_recorded_is_not_shown(
    site: Path, user: str
) -> None:
    vcs = {"vcs": "git", "commit_id": COMMIT}
    record(site, {"url": f"https://{user}git.example/shop.git", "vcs_info": vcs})
    assert "git+https://git.example/shop.git@" in how_to_get_native()


def test_the_user_that_ssh_needs_stays(site: Path) -> None:
    vcs = {"vcs": "git", "commit_id": COMMIT}
    record(site, {"url": "ssh://git@git.example/shop.git", "vcs_info": vcs})
    assert "git+ssh://git@git.example/shop.git@" in shown_text(how_to_get_native())


def test_from_a_folder_it_lies_in_that_folder(site: Path, tmp_path: Path) -> None:
    source = tmp_path / "my shop" / "node/execution/rust"
    source.mkdir(parents=True)
    url = (tmp_path / "my shop").as_uri()
    record(site, {"url": url, "dir_info": {}})
    assert f"pip install '{source}'" in how_to_get_native()


def test_from_a_wheel_it_comes_from_the_same_folder(site: Path, tmp_path: Path) -> None:
    wheels = tmp_path / "my wheels"
    wheels.mkdir()
    url = (wheels / "chandlery-0.1.0-py3-none-any.whl").as_uri()
    record(site, {"url": url, "archive_info": {}})
    assert "--no-index --find-links PLACE chandlery-native`" in how_to_get_native()
    (wheels / "chandlery_native-0.1.0-cp311-abi3-linux_x86_64.whl").touch()
    command = f"install --upgrade --no-index --find-links '{wheels}' chandlery-native`"
    assert how_to_get_native().endswith(command)


@pytest.mark.parametrize(
    "origin", [{}, {"url": "https://git.example/shop.whl", "archive_info": {}}]
)
def test_from_elsewhere_it_comes_from_there(site: Path, origin: object) -> None:
    record(site, origin)
    assert "--no-index --find-links PLACE" in how_to_get_native()


@pytest.mark.parametrize("name", ["chandlery-0.2.tar.gz", "main.zip"])
def test_from_an_archive_it_is_built_from_that_archive(site, tmp_path, name):
    archive = tmp_path / name
    archive.touch()
    record(site, {"url": archive.as_uri(), "archive_info": {}})
    source = f"chandlery-native @ {archive.as_uri()}#subdirectory=node/execution/rust"
    assert f"install '{source}'`" in shown_text(how_to_get_native())


def test_an_extra_is_installed_by_its_packages_and_not_by_our_name(site):
    (site / "chandlery-0.1.0.dist-info/METADATA").write_text(
        "Name: chandlery\nVersion: 0.1.0\n"
        "Requires-Dist: always>=1; sys_platform != 'win32'\n"
        "Requires-Dist: shared>=2; extra == 'bench'\n"
        "Requires-Dist: unwanted; extra == 'bench-dask'\n"
        "Requires-Dist: shared>=2; extra == 'central'\n"
        "Requires-Dist: some[more]<4; (os_name == 'posix') and extra == 'central'\n"
    )
    words = shlex.split(how_to_get_extras("bench", "central").split("`")[1])
    assert words[-3:] == ["install", "shared>=2", 'some[more]<4; (os_name == "posix")']


def test_an_environment_without_pip_gets_the_command_of_uv(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)
    uv = f"`uv pip install --python {shlex.quote(sys.executable)} "
    assert f"{uv}vyper`" in how_to_get("vyper")
    assert uv in how_to_get_native()


def test_documents_are_where_pip_put_them(site: Path, tmp_path: Path) -> None:
    folder = tmp_path / "share/doc/chandlery"
    folder.mkdir(parents=True)
    (folder / "ARCHITECTURE.md").touch()
    record(site, {})
    listed = "../share/doc/chandlery/ARCHITECTURE.md,,\n"
    (site / "chandlery-0.1.0.dist-info" / "RECORD").write_text(listed)
    assert documents() == folder


def test_in_a_checkout_both_are_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    root = Path(__file__).parents[2]
    assert documents() == root
    monkeypatch.setattr(sys, "prefix", str(root / ".venv"))
    monkeypatch.chdir(root)
    assert how_to_get_native() == "run `make native`"
    monkeypatch.chdir(root.parent)
    assert how_to_get_native() == f"run `make -C {shlex.quote(str(root))} native`"
    monkeypatch.setattr(sys, "prefix", "/usr")  # `make` would install it elsewhere
    assert "node/execution/rust`" in how_to_get_native()


def test_pip_is_that_of_this_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "prefix", "/usr")
    monkeypatch.setenv("PATH", "")
    assert f"{sys.executable} -m pip install" in how_to_get_native()
