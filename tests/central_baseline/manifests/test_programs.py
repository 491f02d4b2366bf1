"""Tests that the real programs accept the configurations in the manifests."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import pytest

from chandlery.central_baseline.composition.databases import (
    install_shop_when_primary_ready,
)
from chandlery.central_baseline.config import DatabasePasswords
from chandlery.central_baseline.manifests.blueprint import (
    CONTAINER_HELPER_COMMAND,
    ETCD_MEMBER_NAMES,
    HealthProbe,
)
from chandlery.central_baseline.manifests.image import symlink_executables
from chandlery.central_baseline.servers.binaries import (
    ETCD,
    HAPROXY,
    NGINX,
    POSTGRES,
    SERVER_PROGRAMS,
    find_companion_tool,
    find_executable,
    find_non_root_account,
)
from chandlery.central_baseline.servers.etcd import Member
from chandlery.central_baseline.servers.etcd_identity import derive_identity_files
from chandlery.common.ports import find_free_ports
from chandlery.common.processes.children import ProcessStartError
from tests.central_baseline.manifests.conftest import write
from tests.central_baseline.users_server import run_health_check
from tests.central_baseline.waiting import until

PASSWORDS = DatabasePasswords("a-superuser", "a-shop", "an-auditor")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write("cdn", "compose", tmp_path_factory.mktemp("cdn"))


def run(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(word) for word in words],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize("rung", ["single", "multi-region"])
def test_writing_manifests_needs_no_server_program(rung, tmp_path, monkeypatch):
    for program in SERVER_PROGRAMS:
        monkeypatch.setenv(program.path_env_var, str(tmp_path / "missing"))
    assert (write(rung, "compose", tmp_path) / "compose.yaml").is_file()


@pytest.mark.parametrize("unit", ["balancer/haproxy", "app1/proxy"])
def test_haproxy_accepts_its_generated_configuration(folder: Path, unit: str) -> None:
    config = folder / "config" / f"{unit}-haproxy.cfg"
    seen = run(find_executable(HAPROXY), "-c", "-f", config)
    assert seen.returncode == 0, seen.stdout + seen.stderr


def test_nginx_accepts_its_generated_configuration(
    folder: Path, tmp_path: Path
) -> None:
    # The origin's host name does not resolve outside a container.
    text = (folder / "config/edge-eu/nginx-nginx.conf").read_text()
    (tmp_path / "nginx.conf").write_text(text.replace("balancer:", "127.0.0.1:"))
    static = (folder / "config/edge-eu/nginx-static.conf").read_text()
    (tmp_path / "static.conf").write_text(static)
    shutil.copy(folder / "secrets/edge-eu/nginx-key.conf", tmp_path / "key.conf")
    (tmp_path / "temp").mkdir()
    account = find_non_root_account(find_executable(NGINX))
    seen = run(
        *account.switch_user_argv,
        *(find_executable(NGINX), "-t", "-p", tmp_path, "-c", tmp_path / "nginx.conf"),
        *("-e", "stderr"),
    )
    assert seen.returncode == 0, seen.stderr


def test_patroni_accepts_its_generated_configuration(
    folder: Path, tmp_path: Path
) -> None:
    path = folder / "secrets/db2/patroni-patroni.json"
    settings = json.loads(path.read_text())
    symlink_executables(tmp_path, tmp_path / "opt")
    assert settings["postgresql"]["bin_dir"] == "/opt/chandlery/postgres"
    settings["postgresql"]["bin_dir"] = str(tmp_path / "opt" / "postgres")
    settings["postgresql"]["data_dir"] = str(tmp_path / "data")
    # Other machines' names do not resolve here, so use unused loopback addresses.
    text = json.dumps(settings)
    for number in (1, 2, 3):
        text = text.replace(f"db{number}:", f"127.0.0.{number + 1}:")
        text = text.replace(f'"etcd{number}:', f'"127.0.0.{number + 4}:')
    (tmp_path / "patroni.json").write_text(text)
    seen = run(
        *(sys.executable, "-m", "patroni"),
        *("--validate-config", "--ignore-listen-port", tmp_path / "patroni.json"),
    )
    said = (seen.stdout + seen.stderr).splitlines()
    wrong = [line for line in said if "validation" in line]
    assert [line for line in wrong if "is not reachable" not in line] == []


@pytest.fixture
def database(tmp_path: Path) -> Iterator[int]:
    """Run the database container's program locally and yield its port."""
    port = find_free_ports(1)[0]
    settings = {
        "folder": str(tmp_path / "state"),
        "listen": "127.0.0.1",
        "port": port,
        "size": {"shared_buffers_mb": 16, "max_connections": 20},
        "passwords": {
            "superuser": PASSWORDS.superuser,
            "shop": PASSWORDS.shop,
            "auditor": PASSWORDS.auditor,
        },
    }
    path = tmp_path / "place.json"
    path.write_text(json.dumps(settings))
    words = [
        sys.executable,
        "-m",
        "chandlery.central_baseline.manifests.container",
        str(path),
    ]
    with (tmp_path / "log").open("wb") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log)
        yield port
        process.terminate()
        process.wait(timeout=30)


async def test_setup_migrates_a_fresh_database_container_exactly_once(
    database: int,
) -> None:
    await until(lambda: run_health_check("tcp", "127.0.0.1", database))
    dsn = f"postgresql://chandlery:a-superuser@127.0.0.1:{database}/postgres"
    assert await install_shop_when_primary_ready(dsn, PASSWORDS, patience_s=30) > 0
    assert await install_shop_when_primary_ready(dsn, PASSWORDS, patience_s=30) == 0


async def test_the_readiness_probe_passes_only_if_postgres_responds(
    database: int,
) -> None:
    def passes(port: int) -> bool:
        program, *options = HealthProbe("postgres", port).command
        return (
            run(find_companion_tool(POSTGRES, Path(program).name), *options).returncode
            == 0
        )

    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert not passes(silent.getsockname()[1])
    await until(
        lambda: run_health_check("tcp", "127.0.0.1", database) and passes(database)
    )


def test_databases_in_regions_with_app_servers_get_a_higher_failover_priority(
    tmp_path: Path,
) -> None:
    files = sorted(
        write("multi-region", "compose", tmp_path).glob("secrets/db?/*.json")
    )
    tags = [json.loads(file.read_text())["tags"] for file in files]
    assert [one["failover_priority"] for one in tags] == [2, 2, 1]


async def test_setup_fails_when_no_database_accepts_writes() -> None:
    dsn = f"postgresql://a:b@127.0.0.1:{find_free_ports(1)[0]}/postgres"
    with pytest.raises(ProcessStartError, match="no database accepted writes"):
        await install_shop_when_primary_ready(dsn, PASSWORDS, patience_s=0)


def test_health_probes_fail_on_a_closed_port() -> None:
    port = find_free_ports(1)[0]
    for kind, subject in (("http", "/health"), ("tcp", ""), ("dns", "shop.test")):
        assert not run_health_check(kind, "127.0.0.1", port, subject)


async def test_etcd_containers_found_a_store_and_report_its_health(tmp_path) -> None:
    folder = write("replicated", "compose", tmp_path / "manifests")
    identity = derive_identity_files("secret", ["127.0.0.1"])
    ports = {name: find_free_ports(3) for name in ETCD_MEMBER_NAMES}
    members = [
        asdict(Member(name, "127.0.0.1", *numbers[:2]))
        for name, numbers in ports.items()
    ]
    environment = os.environ | {"PATH": str(find_executable(ETCD).parent)}
    with ExitStack() as stack:
        for name, (*_, health) in ports.items():
            config = json.loads((folder / f"config/{name}/etcd-etcd.json").read_text())
            config |= {"members": members, "listen": "127.0.0.1", "health_port": health}
            (volume := tmp_path / name).mkdir()
            config["folder"] = str(volume)
            for file, text in {**identity, "etcd.json": json.dumps(config)}.items():
                (volume / file).write_text(text)
            argv = [sys.executable, *CONTAINER_HELPER_COMMAND[1:], volume / "etcd.json"]
            process = subprocess.Popen(argv, env=environment)  # noqa: ASYNC220
            stack.callback(process.wait)
            stack.callback(process.kill)
        await until(
            lambda: all(
                run_health_check("http", "127.0.0.1", health, "/health")
                for *_, health in ports.values()
            )
        )
