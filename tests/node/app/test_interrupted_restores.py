"""Tests of restores that are killed, or that run without the rights that they need."""

import os
import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.repair import salvage
from chandlery.node.storage.directory import has_lost_safety_log_marker
from tests.node.app.history import LOGGER, opened, write_history
from tests.node.app.test_snapshots import head_and_signing, heights, run

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]

HEIGHT = 12
KILLED = 9
NOBODY = 65_534
OPERATIONS = ("rename", "replace", "rmdir", "symlink")


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("backup")
    node = write_history(folder / "node", HEIGHT).directory
    assert run("snapshot", node, folder / "backup", "--keys") == 0
    assert run("restore", node, folder / "backup") == 0  # This imports all modules.
    return folder / "backup"


def restore_in_child(directory: Path, backup: Path, prepare: Callable[[], None]) -> int:
    """Call `prepare` and restore in a new process, and return its exit code."""
    if not (child := os.fork()):
        code = 1
        try:
            prepare()
            code = run("restore", directory, backup)
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def die_after(operations: int) -> Callable[[], None]:
    done = count()

    def dying(original: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *args, **kwargs: (
            original(*args, **kwargs) if next(done) < operations else os._exit(KILLED)
        )

    def prepare() -> None:
        for name in OPERATIONS:
            setattr(os, name, dying(getattr(os, name)))

    return prepare


@pytest.mark.parametrize("is_disk_lost", [False, True], ids=["linked", "lost"])
async def test_a_restore_can_be_repeated_after_a_kill_at_any_step(
    tmp_path: Path, backup: Path, is_disk_lost: bool
) -> None:
    old = write_history(tmp_path / "old/node", 5).directory
    for name in ("blocks", "state"):
        (old / name).rename(old.with_name(name))
        (old / name).symlink_to(f"../{name}")
    for operations in count():
        directory = tmp_path / f"{operations}/node"
        if not is_disk_lost:
            shutil.copytree(old.parent, directory.parent, symlinks=True)
        code = restore_in_child(directory, backup, die_after(operations))
        if code != KILLED:
            break
        if is_disk_lost and (directory / "key.json").exists():
            assert has_lost_safety_log_marker(directory)
            assert (directory / "tls/key.pem").exists()
        if not is_disk_lost:
            assert head_and_signing(directory) in [(5, True), (HEIGHT, False)]
        assert run("restore", directory, backup) == 0
        assert head_and_signing(directory) == (HEIGHT, False)
        assert (directory / "blocks").is_symlink() != is_disk_lost
    assert (code, operations > 10) == (0, True)
    async with opened(directory) as node:
        assert node.chain.view(node.chain.head.digest).slot(LOGGER, 0) == 10


@pytest.mark.skipif(os.geteuid() != 0, reason="changing the user needs root")
def test_restore_fails_without_replacing_state_files_owned_by_another_user(
    backup: Path,
) -> None:
    with TemporaryDirectory() as name:
        folder = Path(name)
        directory = write_history(folder / "node", 20).directory
        copy = Path(shutil.copy(backup, folder))
        for path in (folder, *folder.rglob("*")):
            os.chown(path, 0 if "state" in path.parts[:-1] else NOBODY, NOBODY)
        assert restore_in_child(directory, copy, lambda: os.setuid(NOBODY)) == 4
        for path in folder.rglob("*"):
            os.chown(path, NOBODY, NOBODY)
        assert restore_in_child(directory, copy, lambda: os.setuid(NOBODY)) == 0
        assert max(heights(directory)) == 20
        assert not (directory / "state.replaced").exists()


def test_restore_on_full_disk_keeps_the_existing_state(
    tmp_path: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise ExecutorFailed("I/O error: No space left on device (os error 28)")

    directory = write_history(tmp_path / "node", 20).directory
    monkeypatch.setattr(salvage, "open_snapshot_importer", full)
    assert run("restore", directory, backup) == 4
    assert head_and_signing(directory) == (20, True)
