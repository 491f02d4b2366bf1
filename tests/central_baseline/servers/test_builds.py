"""Tests of installing locked builds, with py-rattler and a channel on loopback."""

import hashlib
import io
import json
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import certifi
import psutil
import pytest

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.servers import binaries, builds
from chandlery.central_baseline.servers.binaries import (
    SERVER_PROGRAMS,
    ServerProgram,
    find_executable,
    read_executable_version,
)
from chandlery.central_baseline.servers.builds import Build, Package

pytest.importorskip("rattler")
pytestmark = pytest.mark.slow

WICK = ServerProgram("wick", "WICK_BIN", (1,), conda_specs=("wick 2.*", "wick 1.*"))


def publish(folder, version):
    """Write a conda package whose program prints its version."""
    index = {"name": "wick", "version": version, "build": "0", "build_number": 0}
    files = {
        "bin/wick": f"#!/bin/sh\necho {version}\n# /placeholder\n",
        "info/has_prefix": "/placeholder text bin/wick\n",
        "info/index.json": json.dumps(index),
        "info/files": "bin/wick\n",
    }
    path = folder / f"wick-{version}-0.tar.bz2"
    with tarfile.open(path, "w:bz2") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            member.mode = 0o755
            archive.addfile(member, io.BytesIO(text.encode()))
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    return Package(
        "wick", version, "0", "noarch", "tar.bz2", path.stat().st_size, digest
    )


@pytest.fixture
def channel(tmp_path, monkeypatch):
    folder = tmp_path / "channel/noarch"
    folder.mkdir(parents=True)
    lock = {f"wick {major}.*": (publish(folder, f"{major}.5"),) for major in (1, 2)}
    state = SimpleNamespace(folder=folder, lock=lock, requests=[], intercept=None)

    class Handler(SimpleHTTPRequestHandler):
        def do_GET(self):
            state.requests.append(self.path)
            (state.intercept or super().do_GET)()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(Handler, directory=folder.parent)
    ) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        url = f"http://user:hunter2@127.0.0.1:{server.server_port}"
        monkeypatch.setenv("SSL_CERT_FILE", certifi.where())  # rattler needs some.
        monkeypatch.setenv(builds.MIRROR_ENV_VAR, url)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "Ann's cache"))
        monkeypatch.setattr(
            binaries, "locked_build", lambda spec: Build(spec, lock[spec])
        )
        yield state
        server.shutdown()


def test_concurrent_installs_download_only_the_needed_build_once(channel, capsys):
    with ThreadPoolExecutor() as pool:
        [path] = set(pool.map(find_executable, [WICK] * 3))
    assert read_executable_version(path) == "2.5"
    assert "installing wick 2" in capsys.readouterr().err
    assert find_executable(WICK) == path
    assert capsys.readouterr().err == ""
    assert channel.requests == ["/noarch/wick-2.5-0.tar.bz2"]


def test_stored_data_gets_the_build_of_its_major_version(channel, tmp_path):
    find_executable(WICK)
    (tmp_path / "PG_VERSION").write_text("1\n")
    assert read_executable_version(find_executable(WICK, [tmp_path])) == "1.5"


def test_moved_cache_is_installed_again_without_a_download(
    channel, tmp_path, monkeypatch
):
    find_executable(WICK)
    moved = (tmp_path / "Ann's cache").rename(tmp_path / "moved")
    monkeypatch.setenv("XDG_CACHE_HOME", str(moved))
    assert str(moved) in find_executable(WICK).read_text()
    assert len(channel.requests) == 1


def test_package_with_another_sha256_is_never_installed(channel, tmp_path):
    channel.lock["wick 2.*"] = (replace(channel.lock["wick 2.*"][0], sha256="0" * 64),)
    for _ in range(2):
        with pytest.raises(UsageError, match="mismatch"):
            find_executable(WICK)


def test_failed_download_names_the_remedies_but_not_the_password(channel):
    (channel.folder / "wick-2.5-0.tar.bz2").unlink()
    with pytest.raises(UsageError, match=r"404.*CONDA_MIRROR.*WICK_BIN") as caught:
        find_executable(WICK)
    assert "hunter2" not in str(caught.value)


def test_killed_install_is_completed_by_the_next(channel):
    def kill_installer():
        for child in psutil.Process().children():
            if child.status() != psutil.STATUS_ZOMBIE and str(cache) in child.cmdline():
                child.kill()

    cache = binaries.build_cache()
    channel.intercept = kill_installer
    with pytest.raises(UsageError, match="signal 9"):
        find_executable(WICK)
    torn = binaries.locked_build("wick 2.*").prefix(cache) / "bin/wick"
    torn.parent.mkdir(parents=True, exist_ok=True)
    torn.write_text("#!/bin")
    channel.intercept = None
    assert read_executable_version(find_executable(WICK)) == "2.5"


def test_platform_without_a_lock_gets_the_channels_build(channel, capsys):
    rows = {
        package.file_name: asdict(package) | {"build_number": 0}
        for [package] in channel.lock.values()
    }
    (channel.folder / "repodata.json").write_text(json.dumps({"packages": rows}))
    channel.lock["wick 2.*"] = ()
    assert read_executable_version(find_executable(WICK)) == "2.5"
    assert "no build is locked" in capsys.readouterr().err


def test_lock_file_has_every_build_and_no_urls(monkeypatch):
    monkeypatch.setattr(builds, "conda_platform", lambda: "linux-64")
    assert "://" not in builds.LOCK_FILE.read_text()
    for program in SERVER_PROGRAMS:
        for spec in program.conda_specs:
            packages = builds.locked_build(spec).packages
            assert spec in {f"{p.name} {p.version.split('.')[0]}.*" for p in packages}
