"""Tests the backup's options and index, and a shop's record. No server is started."""

import json
import os
import shutil

import pytest

from chandlery.central_baseline.backup.archive import Archive, Generation, format_time
from chandlery.central_baseline.backup.archiver import lock_archive
from chandlery.central_baseline.backup.component import (
    BackupChoice,
    build_backup_components,
    choose_backup,
)
from chandlery.central_baseline.backup.restore import parse_time
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.errors import CentralError, StorageError, UsageError
from chandlery.central_baseline.record import complete_settings, record_settings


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


def plan_start(folder, **options):
    layout = DirectoryLayout(folder)
    layout.claim_for_topology("single")
    build_backup_components(DeploymentSettings("single", folder, **options), layout, [])


def test_only_the_writer_or_an_explicit_successor_gets_the_backup(tmp_path):
    shop, copy, backup = tmp_path / "shop", tmp_path / "copy", tmp_path / "backup"

    def start(folder, **options):
        plan_start(folder, **options)
        count = BackupChoice.load(folder).start_count
        Archive(
            backup, "single", str(folder), count, generations=[Generation(1, "")]
        ).save()

    start(shop, backup=str(backup))
    shutil.copytree(shop, copy)
    start(shop)
    for options in ({}, {"backup": str(backup)}):
        with pytest.raises(CentralError, match="writes the backup"):
            start(copy, **options)
    shutil.rmtree(shop)
    with pytest.raises(CentralError, match="moved or outdated"):
        start(copy)
    copy.rename(shop)
    with pytest.raises(CentralError, match="moved or outdated"):
        start(shop)
    start(shop, backup=str(backup))
    start(shop)


def test_index_of_format_1_promises_no_moment_after_its_last_heartbeat(tmp_path):
    entry = dict(number=1, lineage="", from_s=1, until_s=2, timeline=1, lsn=9)
    index = dict(format=1, topology="single", shop="", system_id="", keep_days=7)
    index |= {"keys": {}, "generations": [entry]}
    (tmp_path / "backup.json").write_text(json.dumps(index))
    [generation] = Archive.load(tmp_path).generations
    assert (generation.until_s, generation.idle_until_s) == (2, 0)


@pytest.mark.parametrize(
    "change", [{"lsn": "1"}, {"from_s": None}, {"number": 3}, {"lineage": []}]
)
def test_damaged_index_is_replaced_by_its_copy(tmp_path, change):
    archive = Archive(tmp_path, "single", "", generations=[Generation(1, "")])
    (tmp_path / "1").mkdir()
    archive.save()
    index = json.loads((tmp_path / "backup.json").read_text())
    index["generations"][0] |= change
    (tmp_path / "backup.json").write_text(json.dumps(index))
    assert Archive.load(tmp_path) == archive


@pytest.mark.parametrize(
    "options",
    [
        {"database_dsn": "postgresql://me@db/postgres", "database_name": "candles"},
        {"service": "serve", "service_env": {"A": "b"}, "service_dir": "/"},
    ],
)
def test_shop_remembers_its_options_and_never_changes_its_kind(tmp_path, options):
    plain = DeploymentSettings("database", tmp_path)
    given = DeploymentSettings("database", tmp_path, **options)
    record_settings(given)
    assert complete_settings(plain) == given
    record_settings(plain)
    with pytest.raises(CentralError, match="set up without"):
        complete_settings(given)


def test_time_is_read_with_its_zone():
    assert parse_time("1970-01-01T00:01:00Z") == parse_time("1970-01-01 01:01+01") == 60
    with pytest.raises(UsageError, match="--time"):
        parse_time("yesterday")


def test_time_before_the_backup_is_refused_with_its_earliest_moment(tmp_path):
    generations = [Generation(1, "", from_s=100.0), Generation(2, "", from_s=200.0)]
    archive = Archive(tmp_path, "single", "", generations=generations)
    assert archive.history_of(150.0) == generations[:1]
    with pytest.raises(StorageError) as refusal:
        archive.history_of(99.0)
    assert format_time(100.0) in str(refusal.value)
