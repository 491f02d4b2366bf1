"""Tests that commands work or refuse immediately on imitations of macOS and WSL2."""

import os
import platform
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from tests.commands import called

MACOS = """
import builtins, fcntl, os, socket, sys, time, types

del os.sched_getaffinity, os.sched_setaffinity, os.fdatasync
vars(os).pop("pidfd_open", None)  # Some builds for Linux lack it too.
del socket.TCP_KEEPIDLE, socket.AF_NETLINK, time.CLOCK_BOOTTIME
fcntl.F_FULLFSYNC = fcntl.F_GETFD

# Only chandlery sees the other name, because its dependencies are built for Linux.
darwin = types.ModuleType("sys")
darwin.platform = "darwin"
darwin.__getattr__ = lambda name: getattr(sys, name)
real_import = builtins.__import__

def import_module(name, globals=None, *arguments, **options):
    if name == "sys" and (globals or {}).get("__name__", "").startswith("chandlery"):
        return darwin
    return real_import(name, globals, *arguments, **options)

builtins.__import__ = import_module
"""


@pytest.fixture
def on_macos(tmp_path_factory):
    """Return a function that runs a command in an empty directory."""
    folder = tmp_path_factory.mktemp("macos")
    (folder / "sitecustomize.py").write_text(MACOS)

    def run(command):
        return subprocess.run(
            [sys.executable, "-m", "chandlery", *command.split()],
            cwd=folder,
            # A node that was compiled on Linux has no branches for other platforms.
            env={**os.environ, "PYTHONPATH": str(folder), "CHANDLERY_INTERPRETED": "1"},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "central up single",
        "central bench single",
        "compare",
        "bench spof single",
        "bench cost single",
        "arena",
        "story",
    ],
)
def test_macos_refuses_to_start_the_centralized_shop(on_macos, command):
    result = on_macos(command)
    assert result.returncode == 2, result.stderr
    assert "Linux only" in result.stderr


@pytest.mark.long
@pytest.mark.system
def test_alternatives_that_the_refusal_names_work_on_macos(on_macos):
    results = [
        on_macos("central manifests cdn"),
        on_macos("shop demo --validators 1 --leave-up --dir net"),
        on_macos("network down net"),
    ]
    assert [result.stderr for result in results if result.returncode] == []


@pytest.mark.parametrize(
    "command", ["central up single --dir", "init", "node new --address 127.0.0.1"]
)
def test_wsl_refuses_a_windows_drive_before_writing(tmp_path, monkeypatch, command):
    drive = SimpleNamespace(device="C:\\", mountpoint=str(tmp_path), fstype="9p")
    monkeypatch.setattr(platform, "release", lambda: "6.6.87-microsoft-standard-WSL2")
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: [drive])
    result = called(*command.split(), str(tmp_path / "new"))
    assert result.returncode == 2
    assert "Windows drive" in result.stderr
    assert list(tmp_path.iterdir()) == []
