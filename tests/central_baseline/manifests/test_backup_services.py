"""Tests the Compose services `backup` and `restore`, without a Docker engine."""

import json
import time
from dataclasses import replace

import compose_spec
import pytest
import yaml

from chandlery.central_baseline import cli
from chandlery.central_baseline.backup import container
from chandlery.central_baseline.backup.archive import Archive, Generation
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.manifests.blueprint import build_manifest_options
from chandlery.central_baseline.manifests.writing import write_manifests


def write(folder, topology="single", form="compose", **options):
    write_manifests(replace(build_manifest_options(topology), **options), form, folder)
    text = (folder / "compose.yaml").read_text()
    compose_spec.PyCompose.from_yaml(text)
    return yaml.safe_load(text)["services"]


@pytest.mark.parametrize(
    ("topology", "volumes"),
    [
        ("single", ["server"]),
        ("horizontal", ["database"]),
        ("redundant", ["db1", "db2", "db3", "etcd1", "etcd2", "etcd3"]),
    ],
)
def test_restore_mounts_the_backup_and_all_volumes_and_runs_only_on_request(
    tmp_path, topology, volumes
):
    services = write(tmp_path, topology, backup="/mnt/a b")
    bind = {"type": "bind", "source": "/mnt/a b", "target": "/backup"}
    assert services["backup"]["volumes"] == [bind]
    restore = services["restore"]
    assert (restore["profiles"], restore["restart"]) == (["restore"], "no")
    assert restore["volumes"][0] == bind
    mounts = restore["volumes"][1:]
    assert [one["source"] for one in mounts] == [f"{name}-state" for name in volumes]
    assert restore["entrypoint"][5:] == [one["target"] for one in mounts]
    assert "data" in services[volumes[0]]["networks"].keys() & restore["networks"]


def test_manifests_keep_their_backup_until_it_is_ended(tmp_path):
    write(tmp_path, backup="/mnt/backup")
    assert "backup" in write(tmp_path)
    with pytest.raises(UsageError, match="--no-backup"):
        write(tmp_path, form="kubernetes")
    assert "backup" not in write(tmp_path, no_backup=True)
    assert "backup" not in write(tmp_path)


def test_lost_manifests_are_written_again_with_the_keys_of_the_backup(
    tmp_path, monkeypatch
):
    old, new, backup, mounted = (tmp_path / name for name in ("old", "new", "b", "etc"))
    services = write(old, backup=str(backup))
    sources = yaml.safe_load((old / "compose.yaml").read_text())["secrets"]
    mounted.mkdir()
    for secret in services["backup"]["secrets"]:
        name = secret["target"].rpartition("/")[2]
        (mounted / name).symlink_to(old / sources[secret["source"]]["file"])
    archive = Archive.claim(backup, "single", "")
    archive.store_keys(mounted)
    archive.save()
    monkeypatch.setattr("sys.argv", ["central", "restore", str(backup), f"--dir={new}"])
    assert cli.main() == 0
    assert write(new, backup=str(backup)) == services
    assert (new / "delivery.pem").read_text() == (old / "delivery.pem").read_text()


@pytest.mark.parametrize(("age_s", "exit_code"), [(-3600, 0), (3600, 1)])
def test_health_check_fails_for_an_outdated_backup(tmp_path, age_s, exit_code):
    write(tmp_path / "out", backup="/mnt/backup")
    archive = Archive.claim(tmp_path / "b", "single", "")
    archive.generations.append(Generation(1, "", until_s=time.time() - age_s))
    archive.save()
    file = tmp_path / "out/secrets/backup/archiver-archiver.json"
    places = {"folder": str(archive.folder), "state_folder": str(tmp_path)}
    file.write_text(json.dumps(json.loads(file.read_text()) | places))
    assert container.main(["check", str(file)]) == exit_code
