"""Tests that regenerated manifests keep their lease store and the user's edits."""

import json
from dataclasses import replace

import pytest
import yaml

from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.central_baseline.generated import RECORD_FILE
from chandlery.central_baseline.manifests.blueprint import build_manifest_options
from chandlery.central_baseline.manifests.writing import write_manifests
from tests.central_baseline.manifests.test_writing import texts

REDUNDANT = build_manifest_options("redundant")
LARGER = build_manifest_options("redundant", servers=3)
FORMS = ["compose", "kubernetes"]


@pytest.mark.parametrize("form", FORMS)
def test_new_database_cluster_uses_etcd_and_keeps_its_volumes(tmp_path, form):
    write_manifests(REDUNDANT, form, tmp_path)
    assert "etcd3-etcd" in texts(tmp_path)[f"{form}.yaml"]
    with pytest.raises(UnsafeOperationError, match="would not find"):
        write_manifests(build_manifest_options("horizontal"), form, tmp_path)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "store",
    [
        {"includes_etcd": True},
        {"etcd_hosts": ("etcd.example:2379",)},
        {"etcd_hosts": ("etcd1:2379", "etcd2:2379", "etcd3:2379")},
    ],
)
def test_existing_deployment_keeps_its_store(tmp_path, form, store):
    write_manifests(replace(REDUNDANT, **store), form, tmp_path)
    before = texts(tmp_path)
    (tmp_path / RECORD_FILE).unlink()
    write_manifests(REDUNDANT, form, tmp_path)
    assert texts(tmp_path) == before


def test_deployment_on_patronis_raft_store_gets_etcd_and_keeps_its_volumes(tmp_path):
    write_manifests(REDUNDANT, "compose", tmp_path)
    before = texts(tmp_path)
    (tmp_path / RECORD_FILE).unlink()
    config = {"scope": "shop", "raft": {"self_addr": "db1:2222"}}
    (tmp_path / "secrets/db1/patroni-patroni.json").write_text(json.dumps(config))
    write_manifests(REDUNDANT, "compose", tmp_path)
    assert before.items() <= texts(tmp_path).items()


@pytest.mark.parametrize(
    ("options", "address"),
    [
        ({}, "127.0.0.1"),
        ({"benchmark_target_hosts": ("localhost",)}, "127.0.0.1"),
        ({"benchmark_target_hosts": ("shop.example",)}, None),
        ({"public_ip_by_region": {"eu": "203.0.113.1", "us": "203.0.113.2"}}, None),
    ],
)
def test_compose_publishes_beyond_loopback_only_on_request(tmp_path, options, address):
    regions = build_manifest_options("multi-region")
    write_manifests(replace(regions, **options), "compose", tmp_path)
    services = yaml.safe_load(texts(tmp_path)["compose.yaml"])["services"].values()
    ports = [port for service in services for port in service.get("ports", ())]
    assert {port.get("host_ip") for port in ports} == {address}


def test_unknown_store_must_be_named(tmp_path):
    write_manifests(REDUNDANT, "kubernetes", tmp_path)
    (tmp_path / "secrets.yaml").unlink()
    with pytest.raises(UnsafeOperationError, match="--dcs"):
        write_manifests(REDUNDANT, "kubernetes", tmp_path)


@pytest.mark.parametrize("form", FORMS)
def test_no_edited_file_is_replaced(tmp_path, form):
    write_manifests(REDUNDANT, form, tmp_path)
    for name, text in texts(tmp_path).items():
        (tmp_path / name).write_text(text + "\n\n")
    edited = texts(tmp_path)
    write_manifests(REDUNDANT, form, tmp_path)
    with pytest.raises(UnsafeOperationError, match=f"{form}.yaml"):
        write_manifests(LARGER, form, tmp_path)
    assert texts(tmp_path) == edited


def test_file_without_a_record_is_backed_up_privately(tmp_path, caplog):
    write_manifests(REDUNDANT, "compose", tmp_path)
    (tmp_path / RECORD_FILE).unlink()
    (tmp_path / "Dockerfile").write_text("FROM mine\n")
    write_manifests(REDUNDANT, "compose", tmp_path)
    assert texts(tmp_path / "replaced/1") == {"Dockerfile": "FROM mine\n"}
    assert (tmp_path / "replaced").stat().st_mode & 0o077 == 0
    assert "replaced/1" in caplog.text


def test_empty_password_is_refused_with_its_key(tmp_path):
    write_manifests(REDUNDANT, "compose", tmp_path)
    path = tmp_path / "secrets.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"cache": ""}))
    with pytest.raises(StorageError, match="json: cache:"):
        write_manifests(REDUNDANT, "compose", tmp_path)
