"""Tests of where targets keep their data, and of its removal."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from chandlery.bench.commands.machine_plan import (
    check_same_filesystem,
    describe_data_root,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.machine.cleanup import (
    OWNER_LOCK_FILE,
    remove_abandoned_folders,
    remove_folder_if_killed,
)
from chandlery.common.disks import find_data_root
from chandlery.common.processes.meter import is_process_alive
from tests.bench.capacity.test_allowance import wait_until

DISK = "/dev/sda1 / ext4"
LAUNCH = """
import pathlib, sys
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.targets.launch import Launcher
async def main():
    launcher = Launcher("synthetic", pathlib.Path(sys.argv[1]), has_cgroups=True)
    target = await launcher.start()
    del launcher
    cgroups = target.fault_tools.cgroups
    print(target.folder.parent, cgroups.folder if cgroups else "", flush=True)
    input()
run_event_loop(main())
"""


def mount(monkeypatch, lines):
    mounts = [
        SimpleNamespace(device=device, mountpoint=path, fstype=kind)
        for device, path, kind in map(str.split, lines)
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    monkeypatch.setattr("tempfile.tempdir", "/tmp")


@pytest.mark.parametrize(
    ("mounts", "root", "is_warned"),
    [
        ([DISK], "/tmp", False),
        ([DISK, "tmpfs /tmp tmpfs"], "/var/tmp", False),
        ([DISK, "/dev/zram1 /tmp ext4"], "/var/tmp", False),
        ([DISK, "tmpfs /tmp tmpfs", "/dev/sdb /tmp xfs"], "/tmp", False),
        ([DISK, "tmpfs /tmp tmpfs", "none /var ramfs"], "/tmp", True),
        ([], "/tmp", False),
    ],
)
def test_data_goes_to_a_disk_if_there_is_one(monkeypatch, mounts, root, is_warned):
    mount(monkeypatch, mounts)
    assert find_data_root() == Path(root)
    assert ("fsync costs nothing" in describe_data_root()) == is_warned


def test_a_run_on_a_disk_is_not_resumed_in_memory(monkeypatch):
    mount(monkeypatch, ["tmpfs / tmpfs"])
    check_same_filesystem({})
    with pytest.raises(BenchError, match="TMPDIR"):
        check_same_filesystem({"filesystem": "ext4"})


def test_only_marked_folders_that_nobody_uses_are_removed(tmp_path):
    for name in ("chandlery-live", "chandlery-dead", "chandlery-unmarked", "other"):
        (tmp_path / name).mkdir()
    for name in ("chandlery-dead", "other"):
        (tmp_path / name / OWNER_LOCK_FILE).touch()
    (tmp_path / "chandlery-link").symlink_to("other")
    before = set(tmp_path.iterdir())
    with remove_folder_if_killed(tmp_path / "chandlery-live"):
        remove_abandoned_folders(tmp_path)
    assert before - set(tmp_path.iterdir()) == {tmp_path / "chandlery-dead"}
    assert (tmp_path / "other" / OWNER_LOCK_FILE).exists()


@pytest.mark.slow
def test_a_killed_benchmark_leaves_no_process_data_or_cgroup(tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", LAUNCH, tmp_path], **pipes) as run:
        folders = [Path(word) for word in run.stdout.readline().split()]
        assert (folders[0] / OWNER_LOCK_FILE).exists()
        processes = psutil.Process(run.pid).children(recursive=True)
        run.kill()
    wait_until(lambda: not any(folder.exists() for folder in folders))
    wait_until(lambda: not any(is_process_alive(child.pid) for child in processes))
