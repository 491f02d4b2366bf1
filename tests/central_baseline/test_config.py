"""Tests that invalid settings are rejected before any directory is created."""

import json
import socket
import subprocess
from pathlib import Path

import pytest

from chandlery.central_baseline.addresses import check_dsn, choose_free_port
from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    read_json_object,
)
from chandlery.central_baseline.errors import (
    StorageError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.common.ports import LOOPBACK_HOST


@pytest.mark.parametrize(
    ("rung", "asked", "told"),
    [
        ("singel", {}, "did you mean 'single'"),
        ("single", {"port": 70000}, "--port .*1 and 65535.* 70000"),
        ("single", {"servers": 3}, r"--servers .*single.* 1\b.* 3"),
        ("horizontal", {"servers": 0}, "between 1 and 8, not 0"),
        ("horizontal", {"replicas": 2}, "--replicas .*horizontal.* 0"),
        ("replicated", {"replicas": 1}, "between 2 and 4, not 1"),
        ("horizontal", {"servers": 3, "autoscale": 2}, "between 3 and 8, not 2"),
        ("database", {"autoscale": 3}, "cannot add web servers"),
        ("horizontal", {"dcs": "etcd3"}, "no database cluster"),
        ("database", {"database_dsn": "pg.example.org"}, "CREATEDB"),
        ("database", {"database_name": "candles"}, "needs --database-dsn"),
        (
            "database",
            {"database_dsn": "postgresql://a@b/c", "database_name": 'x"; DROP'},
            "lower-case letters",
        ),
        ("single", {"balancers": 2}, "--balancers is for"),
        ("cdn", {"balancers": 2}, "--balancers is for"),
        ("replicated", {"balancers": 3}, "must be 1 or 2"),
    ],
)
def test_option_unused_by_the_topology_is_rejected(
    rung: str, asked: dict[str, object], told: str
) -> None:
    settings = DeploymentSettings(rung, Path("nowhere"), **asked)  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=told):
        settings.validate()


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://admin:hunter2@pg.example.org:5433/postgres",
        "postgres://admin:hunter2@pg1:5432,pg2:5432/postgres",
        "postgresql:///postgres?host=/var/run/postgresql",
        "postgresql://postgres@/postgres?host=/var/run/postgresql&port=5433",
        "postgresql://admin:hunter2@/postgres",
        "postgresql://admin:hunter2@/postgres?host=here",
    ],
)
def test_valid_database_url_is_accepted(dsn: str) -> None:
    check_dsn(dsn)


@pytest.mark.parametrize(
    "dsn",
    [
        "postgresql://admin:hunter2/9@pg.example.org/postgres",
        "postgresql://admin:hunter2@pg.example.org:54x/postgres",
        "mysql://admin:hunter2@pg.example.org/postgres",
        "host=pg.example.org password=hunter2",
        "postgresql://admin:9/hunter2@pg.example.org/postgres",
        "postgresql://admin:my@hunter2@pg.example.org/postgres",
        "postgresql://admin@pg.example.org/postgres?hunter2",
    ],
)
def test_invalid_database_url_is_rejected_without_showing_its_password(
    dsn: str,
) -> None:
    with pytest.raises(UsageError) as refused:
        check_dsn(dsn)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("content", ["[" * 100_000, "[]", '{"rung": '])
def test_damaged_topology_file_is_named_in_the_error(
    tmp_path: Path, content: str
) -> None:
    path = tmp_path / "rung.json"
    path.write_text(content)
    with pytest.raises(StorageError, match=r"rung\.json is damaged"):
        read_json_object(path)


def test_deployment_directory_is_ignored_by_git(
    tmp_path: Path,
) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    DirectoryLayout(tmp_path / "central").claim_for_topology("single")
    (tmp_path / "central" / "admin.json").write_text("a token")
    seen = ("git", "-C", tmp_path, "status", "--porcelain", "--untracked-files=all")
    assert subprocess.run(seen, check=True, capture_output=True).stdout == b""


# What an operator specifies must be available and valid, or is rejected with a reason.


def test_port_in_use_is_rejected_with_its_number() -> None:
    with socket.create_server((LOOPBACK_HOST, 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(UnsafeOperationError, match=f"port {port} .* is taken"):
            choose_free_port(port)
    assert choose_free_port(port) == port


def test_out_of_range_port_is_rejected() -> None:
    with pytest.raises(UsageError, match="between 1 and 65535"):
        choose_free_port(70000)


@pytest.mark.parametrize("value", ["", None, 7, "top secret", "top@secret"])
def test_invalid_secret_is_refused_with_its_key_and_kept(tmp_path, value):
    layout = DirectoryLayout(tmp_path)
    text = json.dumps(vars(layout.secrets()) | {"admin_token": value})
    (tmp_path / "secrets.json").write_text(text)
    with pytest.raises(StorageError, match="admin_token") as caught:
        layout.secrets()
    assert "top" not in str(caught.value)
    assert (tmp_path / "secrets.json").read_text() == text


@pytest.mark.parametrize("ports", [5432, [1, 2], ["1", 2, 3], [1, 2, 70000]])
def test_invalid_stored_ports_are_refused_with_their_key(tmp_path, ports):
    (tmp_path / "ports.json").write_text(json.dumps({"db1": ports}))
    with pytest.raises(StorageError, match="db1"):
        DirectoryLayout(tmp_path).load_or_allocate_ports("db1", 3)


def test_local_shop_remembers_that_it_uses_etcd(tmp_path):
    assert DirectoryLayout(tmp_path).stored_dcs() == "own"
    (tmp_path / "db1").mkdir()
    (tmp_path / "db1/patroni.json").write_text('{"etcd3": {}}')
    assert DirectoryLayout(tmp_path).stored_dcs() == "etcd3"
