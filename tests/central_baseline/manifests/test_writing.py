"""Tests that rewriting manifests keeps the passwords, and that invalid options get a
clear error.
"""

import json
import os
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from chandlery.central_baseline.dsn import DatabaseAndRoleNames
from chandlery.central_baseline.errors import UnsafeOperationError, UsageError
from chandlery.central_baseline.manifests.blueprint import (
    ManifestSecrets,
    build_deployment_model,
    build_manifest_options,
    parse_etcd_hosts,
)
from chandlery.central_baseline.manifests.image import CONTAINER_UID, dockerfile
from chandlery.central_baseline.manifests.writing import write_manifests


def texts(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): path.read_text()
        for path in folder.rglob("*")
        if path.is_file()
    }


def test_rewriting_manifests_is_idempotent_and_keeps_secrets(tmp_path: Path) -> None:
    write_manifests(build_manifest_options("cdn"), "compose", tmp_path)
    before = texts(tmp_path)
    write_manifests(build_manifest_options("cdn"), "compose", tmp_path)
    assert texts(tmp_path) == before
    write_manifests(build_manifest_options("cdn", servers=3), "compose", tmp_path)
    assert "app3:8080" in (tmp_path / "config/balancer/haproxy-haproxy.cfg").read_text()
    assert texts(tmp_path)["secrets.json"] == before["secrets.json"]


def test_container_files_are_readable_regardless_of_umask(tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        write_manifests(build_manifest_options("database"), "compose", tmp_path)
    finally:
        os.umask(before)
    files = [*tmp_path.glob("config/*/*"), *tmp_path.glob("secrets/*/*")]
    assert files
    assert {path.stat().st_mode & 0o777 for path in files} == {0o644}
    assert (tmp_path / "secrets").stat().st_mode & 0o777 == 0o700


def test_output_directory_with_unrelated_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("irreplaceable")
    with pytest.raises(UnsafeOperationError, match="choose another --out"):
        write_manifests(build_manifest_options("single"), "compose", tmp_path)


def test_dns_manifests_require_an_address_for_every_region(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="ap, eu, origin, us"):
        write_manifests(build_manifest_options("cdn"), "kubernetes", tmp_path)
    some = replace(
        build_manifest_options("cdn"), public_ip_by_region={"eu": "203.0.113.7"}
    )
    with pytest.raises(UsageError, match="ap, origin, us"):
        write_manifests(some, "compose", tmp_path)


@pytest.mark.parametrize(
    ("rung", "changes", "sentence"),
    [
        ("cloud", {}, "there is no topology"),
        ("database", {"servers": 2}, "must be 1"),
        ("replicated", {"replicas": 1}, "between 2 and 4"),
        (
            "cached",
            {"database_dsn": "postgresql://a@b/c"},
            "one separate database server",
        ),
        ("database", {"database_dsn": "postgresql://a@b:x/c"}, "CREATEDB"),
        ("database", {"replicas": 2}, "must be 0"),
    ],
)
def test_invalid_manifest_options_raise_usage_error(
    rung: str, changes: dict[str, int], sentence: str
) -> None:
    with pytest.raises(UsageError, match=sentence):
        build_manifest_options(rung, **changes)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("rung", "changes", "sentence"),
    [
        ("horizontal", {"etcd_hosts": ("etcd:2379",)}, "--etcd is unused"),
        (
            "cached",
            {"public_ip_by_region": {"eu": "203.0.113.7"}},
            "--address is unused",
        ),
        ("cached", {"domain": "shop.example"}, "--domain is unused"),
    ],
)
def test_options_unused_by_the_topology_are_rejected(
    tmp_path: Path, rung: str, changes: dict[str, object], sentence: str
) -> None:
    options = replace(build_manifest_options(rung), **changes)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=sentence):
        write_manifests(options, "compose", tmp_path / "new")
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    "given", ["etcd", "http://etcd:2379", "etcd:99999", "etcd:\u0662"]
)
def test_etcd_hosts_must_be_host_port_pairs(given: str) -> None:
    assert parse_etcd_hosts(["[::1]:2379", "a:1", "a:1"]) == ("[::1]:2379", "a:1")
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_etcd_hosts([given])


def test_manifests_connect_app_servers_to_an_existing_database(tmp_path: Path) -> None:
    dsn = "postgresql://admin:word@pg.example.org:5433/postgres"
    write_manifests(
        build_manifest_options("horizontal", database_dsn=dsn), "compose", tmp_path
    )
    found = texts(tmp_path)
    assert "\n  database:" not in found["compose.yaml"]
    assert dsn in found["secrets/setup/setup-setup.json"]
    assert "@pg.example.org:5433/shop" in found["secrets/app1/web1-web1.json"]
    services = yaml.safe_load(found["compose.yaml"])["services"]
    assert {n for n, s in services.items() if "outside" in s["networks"]} == {
        "app1",
        "app2",
        "setup",
    }


def test_with_external_etcd_database_egress_allows_etcd(
    tmp_path: Path,
) -> None:
    options = replace(
        build_manifest_options("replicated"),
        etcd_hosts=parse_etcd_hosts(["etcd.example.org:2379"]),
    )
    write_manifests(options, "kubernetes", tmp_path)
    found = list(yaml.safe_load_all((tmp_path / "kubernetes.yaml").read_text()))
    policy = next(
        d
        for d in found
        if d["kind"] == "NetworkPolicy" and d["metadata"]["name"] == "db1"
    )
    ports = [p["port"] for rule in policy["spec"]["egress"] for p in rule["ports"]]
    assert 2379 in ports
    with pytest.raises(UsageError, match="HOST:PORT"):
        parse_etcd_hosts(["etcd"])


def test_dockerignore_admits_only_packages_and_build_files() -> None:
    """A checkout may also hold private keys and gigabytes of virtual environments."""
    root = Path(__file__).parents[3]
    linked = (path for path in (root / "src/chandlery").iterdir() if path.is_symlink())
    packages = {"docs", "src", *(path.resolve().name for path in linked)}
    files = {"LICENSE", "*.md", "pyproject.toml", "requirements.lock", "version.py"}
    files.add("hatch_build.py")
    lines = (root / ".dockerignore").read_text().splitlines()
    assert "*" in lines
    assert {line[1:] for line in lines if line[0] == "!"} == packages | files


def test_image_builds_the_native_executor_with_the_rust_release_that_it_needs() -> None:
    root = Path(__file__).parents[3]
    sources = "node/execution/rust"
    cargo = tomllib.loads((root / sources / "Cargo.toml").read_text())
    assert f"FROM rust:{cargo['package']['rust-version']}-" in dockerfile()
    assert f"COPY {sources} " in dockerfile()
    assert sources not in (root / ".dockerignore").read_text().splitlines()


def test_dockerfile_creates_a_named_user() -> None:
    """initdb refuses to run as a user that has no name."""
    assert f"useradd --uid {CONTAINER_UID} " in dockerfile()


def test_app_server_dsn_keeps_the_hosts_and_options_of_an_existing_database(
    tmp_path: Path,
) -> None:
    dsn = "postgresql://admin:word@pg1:5433,pg2:5434/postgres?sslmode=require"
    options = build_manifest_options("database", database_dsn=dsn)
    write_manifests(
        replace(options, database_names=DatabaseAndRoleNames("wax")),
        "compose",
        tmp_path,
    )
    found = texts(tmp_path)
    web = json.loads(found["secrets/app1/web1-web1.json"])["primary_dsn"]
    assert web.startswith("postgresql://wax:")
    assert web.endswith("@pg1:5433,pg2:5434/wax?sslmode=require")
    assert json.loads(found["secrets/setup/setup-setup.json"])["name"] == "wax"


def test_no_region_holds_a_cluster_majority_or_all_servers_of_a_role(
    tmp_path: Path,
) -> None:
    addresses = {"eu": "203.0.113.1", "us": "203.0.113.2"}
    options = replace(
        build_manifest_options("multi-region"),
        public_ip_by_region=addresses,
        includes_etcd=True,
    )
    units = build_deployment_model(options, ManifestSecrets.generate(), "0x00").units
    for role in ("balancer", "web", "dns", "database", "etcd"):
        regions = [unit.region for unit in units if unit.role == role]
        assert len(set(regions)) == len(regions) > 1, role
    write_manifests(options, "compose", tmp_path)
    found = texts(tmp_path)
    assert (
        "server app2 app2:8080 backup" in found["config/balancer/haproxy-haproxy.cfg"]
    )
    assert "app1:8080 backup" in found["config/balancer2/haproxy-haproxy.cfg"]
    patroni = json.loads(found["secrets/db1/patroni-patroni.json"])
    assert patroni["etcd3"]["hosts"] == ["etcd1:2379", "etcd2:2379", "etcd3:2379"]
    assert "/usr/local/bin/etcd" in found["Dockerfile"]
