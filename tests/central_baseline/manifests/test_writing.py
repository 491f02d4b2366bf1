"""Tests that rewriting manifests keeps the passwords, and that invalid options get a
clear error.
"""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from chandlery.central_baseline.dsn import ShopNames
from chandlery.central_baseline.errors import RefusedError, UsageError
from chandlery.central_baseline.manifests.blueprint import (
    ManifestSecrets,
    draw,
    etcd_hosts,
    options_for,
)
from chandlery.central_baseline.manifests.image import USER, dockerfile
from chandlery.central_baseline.manifests.writing import write_manifests


def texts(folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(folder)): path.read_text()
        for path in folder.rglob("*")
        if path.is_file()
    }


def test_written_twice_it_is_the_same(tmp_path: Path) -> None:
    write_manifests(options_for("cdn"), "compose", tmp_path)
    before = texts(tmp_path)
    write_manifests(options_for("cdn"), "compose", tmp_path)
    assert texts(tmp_path) == before
    write_manifests(options_for("cdn", servers=3), "compose", tmp_path)
    assert "app3:8080" in (tmp_path / "config/balancer/haproxy-haproxy.cfg").read_text()
    assert texts(tmp_path)["secrets.json"] == before["secrets.json"]


def test_containers_can_read_their_files_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        write_manifests(options_for("database"), "compose", tmp_path)
    finally:
        os.umask(before)
    files = [*tmp_path.glob("config/*/*"), *tmp_path.glob("secrets/*/*")]
    assert files
    assert {path.stat().st_mode & 0o777 for path in files} == {0o644}
    assert (tmp_path / "secrets").stat().st_mode & 0o777 == 0o700


def test_a_folder_with_other_things_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("irreplaceable")
    with pytest.raises(RefusedError, match="choose another --out"):
        write_manifests(options_for("single"), "compose", tmp_path)


def test_name_servers_of_many_machines_need_public_addresses(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="ap, eu, origin, us"):
        write_manifests(options_for("cdn"), "kubernetes", tmp_path)
    some = replace(options_for("cdn"), addresses={"eu": "203.0.113.7"})
    with pytest.raises(UsageError, match="ap, origin, us"):
        write_manifests(some, "compose", tmp_path)


@pytest.mark.parametrize(
    ("rung", "changes", "sentence"),
    [
        ("cloud", {}, "there is no topology"),
        ("database", {"servers": 2}, "between 1 and 1"),
        ("replicated", {"replicas": 1}, "between 2 and 4"),
        (
            "cached",
            {"database_dsn": "postgresql://a@b/c"},
            "one separate database server",
        ),
        ("database", {"database_dsn": "postgresql://a@b:x/c"}, "superuser's URL"),
        ("database", {"replicas": 2}, "has one database"),
    ],
)
def test_impossible_options_are_refused(
    rung: str, changes: dict[str, int], sentence: str
) -> None:
    with pytest.raises(UsageError, match=sentence):
        options_for(rung, **changes)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("rung", "changes", "sentence"),
    [
        ("horizontal", {"etcd_hosts": ("etcd:2379",)}, "--etcd is unused"),
        ("cached", {"addresses": {"eu": "203.0.113.7"}}, "--address is unused"),
        ("cached", {"domain": "shop.example"}, "--domain is unused"),
    ],
)
def test_options_that_would_be_ignored_are_refused(
    tmp_path: Path, rung: str, changes: dict[str, object], sentence: str
) -> None:
    options = replace(options_for(rung), **changes)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=sentence):
        write_manifests(options, "compose", tmp_path / "new")
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    "given", ["etcd", "http://etcd:2379", "etcd:99999", "etcd:\u0662"]
)
def test_an_etcd_is_named_by_host_and_port(given: str) -> None:
    assert etcd_hosts(["[::1]:2379", "a:1", "a:1"]) == ("[::1]:2379", "a:1")
    with pytest.raises(UsageError, match="HOST:PORT"):
        etcd_hosts([given])


def test_a_database_that_exists_is_used_and_not_described(tmp_path: Path) -> None:
    dsn = "postgresql://admin:word@pg.example.org:5433/postgres"
    write_manifests(options_for("horizontal", database_dsn=dsn), "compose", tmp_path)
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


def test_an_etcd_that_exists_takes_the_place_of_raft(tmp_path: Path) -> None:
    options = replace(
        options_for("replicated"), etcd_hosts=etcd_hosts(["etcd.example.org:2379"])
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
    assert 2222 not in ports
    with pytest.raises(UsageError, match="HOST:PORT"):
        etcd_hosts(["etcd"])


def test_an_image_is_built_from_the_packages_and_nothing_that_lies_beside_them() -> (
    None
):
    """A checkout may also hold private keys and gigabytes of virtual environments."""
    root = Path(__file__).parents[3]
    linked = (path for path in (root / "src/chandlery").iterdir() if path.is_symlink())
    packages = {"docs", "src", *(path.resolve().name for path in linked)}
    files = {"LICENSE", "*.md", "pyproject.toml", "requirements.lock", "version.py"}
    files.add("hatch_build.py")
    lines = (root / ".dockerignore").read_text().splitlines()
    assert "*" in lines
    assert {line[1:] for line in lines if line[0] == "!"} == packages | files


def test_who_runs_in_the_image_has_a_name() -> None:
    """initdb refuses to run as a user that has no name."""
    assert f"useradd --uid {USER} " in dockerfile()


def test_app_servers_keep_the_options_and_the_name_of_an_existing_database(
    tmp_path: Path,
) -> None:
    dsn = "postgresql://admin:word@pg1:5433,pg2:5434/postgres?sslmode=require"
    options = options_for("database", database_dsn=dsn)
    write_manifests(replace(options, names=ShopNames("wax")), "compose", tmp_path)
    found = texts(tmp_path)
    web = json.loads(found["secrets/app1/web1-web1.json"])["primary_dsn"]
    assert web.startswith("postgresql://wax:")
    assert web.endswith("@pg1:5433,pg2:5434/wax?sslmode=require")
    assert json.loads(found["secrets/setup/setup-setup.json"])["name"] == "wax"


def test_no_region_holds_a_majority_or_all_of_a_role(tmp_path: Path) -> None:
    addresses = {"eu": "203.0.113.1", "us": "203.0.113.2"}
    options = replace(
        options_for("multi-region"), addresses=addresses, includes_etcd=True
    )
    units = draw(options, ManifestSecrets.fresh(), "0x00").units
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
    assert "raft" not in patroni
    assert "/usr/local/bin/etcd" in found["Dockerfile"]
