"""`make programs` ends, and names the cause, when a package manager hangs or fails."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from chandlery.common.timing import wait_until
from tests import installers, programs
from tests.installers import TIMEOUT_VARIABLE, run_installer


@pytest.fixture
def fake_program(tmp_path, monkeypatch):
    """Return a function that puts a shell script on PATH, in place of a program."""

    def write(name, script):
        path = tmp_path / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(programs, "FOLDER", tmp_path / "programs")
    monkeypatch.setattr(installers, "CANCELLED", threading.Event())
    programs.FOLDER.mkdir()
    write("node", f"echo v{programs.NODE_VERSION}.0.0")
    return write


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_installer_that_hangs_once_is_retried_in_an_empty_folder(
    fake_program, monkeypatch, capsys
):
    monkeypatch.setenv(TIMEOUT_VARIABLE, "5")
    fake_program(
        "npm",
        "mkdir programs/biome || exit 1\n"
        "test -e tried || { touch tried; echo waiting for a lock; sleep 600; }",
    )
    assert programs.main(["biome"]) == 0
    assert "waiting for a lock" in capsys.readouterr().out
    assert (programs.FOLDER / "biome.json").exists()


@pytest.mark.slow
def test_installer_that_hangs_twice_is_named_and_killed_with_its_children(
    fake_program, monkeypatch, capsys, tmp_path
):
    monkeypatch.setenv(TIMEOUT_VARIABLE, "5")
    fake_program("npm", "sleep 600 & echo $! >> children; wait")
    assert programs.main(["biome", "typescript"]) == 1
    message = capsys.readouterr().err
    assert "npm install" in message
    assert TIMEOUT_VARIABLE in message
    children = [int(pid) for pid in (tmp_path / "children").read_text().split()]
    assert len(children) == 2  # The second program was not attempted.
    wait_until(lambda: all(map(has_ended, children)), "the children end", 60)


def test_failed_upgrade_is_reported_and_not_recorded(fake_program, capsys, tmp_path):
    record = programs.FOLDER / "biome.json"
    record.write_text('["an older version"]')
    fake_program("npm", "echo try >> tries; echo no such package >&2; exit 1")
    assert programs.main(["biome"]) == 1
    assert "no such package" in capsys.readouterr().err
    assert (tmp_path / "tries").read_text() == "try\n"
    assert not record.exists()


def test_daemon_that_an_installer_leaves_is_not_awaited(fake_program, tmp_path):
    fake_program("npm", "sleep 600 & echo $! > daemon")
    assert programs.main(["biome"]) == 0
    daemon = int((tmp_path / "daemon").read_text())
    assert not has_ended(daemon)
    os.kill(daemon, signal.SIGKILL)


def test_micromamba_processes_do_not_overlap(fake_program):
    fake_program("micromamba", "mkdir lock && sleep 0.2 && rmdir lock")
    with ThreadPoolExecutor() as pool:
        list(pool.map(programs._from_conda, programs.CONDA))
    assert {path.stem for path in programs.FOLDER.glob("*.json")} == set(programs.CONDA)


def test_no_installer_starts_after_ctrl_c(fake_program, tmp_path):
    fake_program("npm", "touch started")
    is_waiting = threading.Event()

    def interrupted_step():
        is_waiting.wait(60)
        raise KeyboardInterrupt

    def waiting_step():
        is_waiting.set()
        installers.CANCELLED.wait(60)
        run_installer("npm")

    with pytest.raises(KeyboardInterrupt):
        installers.run_steps([interrupted_step, waiting_step], workers=2)
    assert not (tmp_path / "started").exists()


def test_incomplete_node_environment_is_removed(fake_program):
    fake_program("node", "echo v20.0.0")
    fake_program("micromamba", "mkdir -p programs/node/bin; exit 1")
    assert programs.main(["hardhat3"]) == 1
    assert not (programs.FOLDER / "node").exists()


def test_incompletely_unpacked_package_is_unpacked_again(fake_program):
    (programs.FOLDER / "nginx").mkdir()
    fake_program("apt-get", "touch nginx_1.deb")
    fake_program("dpkg", "mkdir -p nginx/usr")
    programs._unpack("nginx")
    assert (programs.FOLDER / "nginx/usr").exists()


@pytest.mark.parametrize("text", ["10m", "0", "-1"])
def test_invalid_timeout_is_refused(text, monkeypatch):
    monkeypatch.setenv(TIMEOUT_VARIABLE, text)
    with pytest.raises(SystemExit, match=TIMEOUT_VARIABLE):
        run_installer("true")
