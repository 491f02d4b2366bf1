"""Tests of the copy of its folder that each start of a service gets."""

import os
import shutil

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.harness.service_files import ServiceFiles
from chandlery.bench.targets import working_copy
from chandlery.bench.targets.working_copy import (
    keep_new_logs,
    make_working_copy,
    standing_in,
)
from chandlery.bench.workload.profile import UserApplication


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


def test_changes_in_a_copy_reach_neither_the_folder_nor_the_next_copy(tmp_path):
    folder = tmp_path / "project/app"
    write(folder, "app.py", "data/1.log", "seed.json", "../shared.txt")
    (folder / "link.json").symlink_to("seed.json")
    (folder / "data/absolute").symlink_to(folder / "seed.json")
    first = make_working_copy(folder, tmp_path / "first")
    (first / "link.json").write_text("changed")
    assert (first / "data/absolute").read_text() == "changed"
    (first / "data/1.log").write_text("changed")
    (first / "app.py").unlink()
    write(first, "uploads/1", "server.log")
    write(folder, "notes.txt")
    keep_new_logs(first, folder)
    shutil.rmtree(tmp_path / "first")
    for place in (folder, make_working_copy(folder, tmp_path / "second")):
        names = "app.py", "data/1.log", "seed.json", "notes.txt", "server.log"
        for name in (*names, "../shared.txt"):
            assert (place / name).read_text() == name
        assert not (place / "uploads").exists()


def test_stand_in_gets_the_files_and_logs_that_the_folder_would(tmp_path):
    folder, run = tmp_path / "app", tmp_path / "run"
    write(folder, "app.log", "log/old.log", "logs/models.py")
    run.mkdir()
    with standing_in(UserApplication(folder), run) as application:
        write(application.source_folder, "built")
        copy = make_working_copy(application.source_folder, tmp_path / "root")
        write(copy, "log/new")
        (copy / "app.log").write_text("new")
        keep_new_logs(copy, application.source_folder)
        assert (copy / "built").exists()
        assert (copy / "logs/models.py").exists()
    both = {"app.log", "log", "logs", "models.py"}
    assert {path.name for path in folder.rglob("*")} == {*both, "old.log"}
    assert (folder / "app.log").read_text() == "app.log"
    assert {path.name for path in run.rglob("*")} == {*both, "new"}


def test_new_log_does_not_replace_a_file_that_the_user_has_made_meanwhile(tmp_path):
    folder = tmp_path / "app"
    folder.mkdir()
    copy = make_working_copy(folder, tmp_path / "root")
    (copy / "my.log").write_text("the service's")
    write(folder, "my.log")
    keep_new_logs(copy, folder)
    assert (folder / "my.log").read_text() == "my.log"


def test_packages_and_own_folders_do_not_count_towards_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(working_copy, "COPIED_MB_MAX", 1)
    large = b"0" * 1_000_001
    write(tmp_path, "env/pyvenv.cfg", "node_modules/a", "own/a")
    for name in ("env", "node_modules", "own"):
        (tmp_path / name / "large").write_bytes(large)
    own = tmp_path / "own"
    assert (make_working_copy(tmp_path, own / "first", [own]) / "env/large").is_file()
    (tmp_path / "large").write_bytes(large)
    with pytest.raises(BenchError, match="must not exceed 1 MB"):
        make_working_copy(tmp_path, own / "second", [own])


async def test_workload_sees_the_new_files_of_its_service_only_while_it_looks(tmp_path):
    folder = tmp_path / "app"
    write(folder, "app.py", "var/seed.json")
    before = sorted(folder.rglob("*"))
    copy = make_working_copy(folder, tmp_path / "root")
    ServiceFiles(folder, copy).record_in(tmp_path)
    write(copy, "token", "var/key", "outbox/1")
    async with ServiceFiles.recorded_in(tmp_path).shown_in_folder():
        write(copy, "outbox/2")
        for name in ("token", "var/key", "outbox/1", "outbox/2"):
            assert (folder / name).read_text() == name
    assert sorted(folder.rglob("*")) == before


async def test_users_file_is_kept_and_named_if_the_service_changes_its_copy(tmp_path):
    folder = tmp_path / "app"
    write(folder, "app.py", "token")
    os.utime(folder / "token", (0, 0))
    copy = make_working_copy(folder, tmp_path / "root")
    (copy / "token").write_text("new")
    with pytest.raises(BenchError, match=r"(?s)status 403.*has changed token in its"):
        async with ServiceFiles(folder, copy).shown_in_folder():
            raise BenchError("status 403")
    assert (folder / "token").read_text() == "token"
