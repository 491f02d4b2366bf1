"""Tests the refusals of the backup options. No server is started."""

import os

import pytest

from chandlery.central_baseline.backup.archive import Archive
from chandlery.central_baseline.backup.archiver import lock_archive
from chandlery.central_baseline.backup.component import BackupChoice, choose_backup
from chandlery.central_baseline.backup.restore import parse_time
from chandlery.central_baseline.config import DeploymentSettings
from chandlery.central_baseline.errors import CentralError, UsageError


@pytest.mark.parametrize(
    "options",
    [
        {"backup_days": 0},
        {"backup_days": float("nan")},
        {"no_backup": True},
        {"database_dsn": "postgresql://postgres@127.0.0.1/postgres"},
    ],
)
def test_option_that_does_not_fit_a_backup_is_refused(tmp_path, options):
    DeploymentSettings("database", tmp_path, backup="/b").validate()
    with pytest.raises(UsageError, match="--backup"):
        DeploymentSettings("database", tmp_path, backup="/b", **options).validate()


def test_shop_keeps_each_part_of_its_choice_until_an_option_changes_it(tmp_path):
    assert choose_backup(tmp_path, None, None) is None
    with pytest.raises(UsageError, match="needs --backup"):
        choose_backup(tmp_path, None, 3)
    BackupChoice("/b", 30).remember(tmp_path)
    assert choose_backup(tmp_path, "/c", None) == BackupChoice("/c", 30)
    assert choose_backup(tmp_path, None, 3) == BackupChoice("/b", 3)


def test_directory_with_other_files_or_a_running_archiver_is_refused(tmp_path):
    (tmp_path / "2026").mkdir()
    with pytest.raises(CentralError, match="choose another directory"):
        Archive.claim(tmp_path, "single", "")
    folder = Archive.claim(tmp_path / "other", "single", "").folder
    lock = lock_archive(folder)
    with pytest.raises(CentralError, match="a running shop"):
        lock_archive(folder)
    os.close(lock)
    os.close(lock_archive(folder))


def test_time_is_read_with_its_zone():
    assert parse_time("1970-01-01T00:01:00Z") == parse_time("1970-01-01 01:01+01") == 60
    with pytest.raises(UsageError, match="--time"):
        parse_time("yesterday")
