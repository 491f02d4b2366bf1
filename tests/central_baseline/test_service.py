"""Tests of a user's service as the web tier: `chandlery central up --service`."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import asyncpg
import pytest
from valkey.asyncio import Valkey

from chandlery.bench.clients.service import ServiceClient
from chandlery.bench.clients.web import ClientState, WebRequest
from chandlery.bench.results.descriptor import load_descriptor
from chandlery.bench.running.tier_counters import counter_increases, read_tier_counters
from chandlery.bench.targets.launch import RunningTarget
from chandlery.central_baseline import daemon, operations
from chandlery.central_baseline.composition.service import (
    CustomAppComponent,
    CustomAppProcess,
    hold_startup_lock,
)
from chandlery.central_baseline.composition.service_commands import (
    build_custom_app_environment,
    build_service_command,
    expand_custom_app_command,
)
from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    split_custom_app_command,
)
from chandlery.central_baseline.errors import UsageError
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import ProcessManager, ProcessStartError
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import find_leftover_pids
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.waiting import until

HERE = Path(__file__).parent
PASSWORD = "marked-password"
DSN = f"postgresql://service:{PASSWORD}@127.0.0.1:5432/service"
UP_TIMEOUT_S = 240


@pytest.mark.parametrize(
    ("rung", "options", "reason"),
    [
        ("cached", {"service_prepare": "migrate && seed"}, "--service-prepare has"),
        ("cdn", {"service_worker": ""}, "--service-worker needs"),
        ("single", {"service_env": {"A B": PASSWORD}}, "NAME=VALUE"),
        ("single", {"service_prepare_timeout_s": 0}, "positive"),
        ("single", {"service_sql": "/no/such.sql"}, "not a file"),
        ("single", {"service_sql": __file__, "service_prepare": "x"}, "either"),
        ("single", {"service": None, "service_worker": "x"}, "need --service"),
        ("vertical", {"database_dsn": DSN}, "--database-dsn"),
        ("single", {"service": " "}, "needs a command"),
        ("single", {"service": f"serve '{PASSWORD}"}, "cannot be parsed"),
        ("single", {"service": "migrate && serve"}, "sh -c"),
        ("single", {"service_dir": "/no/such/folder"}, "not a directory"),
        ("single", {"service_health": "health"}, "a path"),
        ("single", {"service_health": "/a\n/b"}, "a path"),
        ("single", {"service": None, "service_dir": "."}, "need --service"),
    ],
)
def test_invalid_settings_for_a_custom_app_server_are_rejected_with_a_reason(
    rung: str, options: dict[str, Any], reason: str
) -> None:
    with pytest.raises(UsageError, match=reason) as raised:
        DeploymentSettings(
            rung, Path("unused"), **{"service": "serve", **options}
        ).validate()
    assert PASSWORD not in str(raised.value)


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("serve --bind {host}:{port}", ["serve", "--bind", "127.0.0.1:80"]),
        ("serve -p $PORT -b ${HOST}", ["serve", "-p", "80", "-b", "127.0.0.1"]),
        ("serve $PORTS {other}", ["serve", "$PORTS", "{other}"]),
        ("serve ${PORT:8080} $2a$10$x", ["serve", "${PORT:8080}", "$2a$10$x"]),
        ("serve $HOME ${port} {}", ["serve", "$HOME", "${port}", "{}"]),
        ("serve --db={database_url}", ["serve", f"--db={DSN}"]),
        ("sh -c 'serve $DATABASE_URL'", ["sh", "-c", "serve $DATABASE_URL"]),
        ("MODE=fast python3 app.py", ["MODE=fast", sys.executable, "app.py"]),
        (".venv/bin/python app.py", [".venv/bin/python", "app.py"]),
    ],
)
def test_host_port_and_database_url_are_substituted_in_the_app_start_command(
    command: str, words: list[str]
) -> None:
    environment = build_custom_app_environment(LOOPBACK_HOST, 80, DSN, 1)
    assert (
        expand_custom_app_command(split_custom_app_command(command), environment)
        == words
    )


def test_declared_variables_expand_in_order_and_in_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("INHERITED", "yes")
    monkeypatch.delenv("REDIS_URL", raising=False)
    declared = {
        "JDBC": "jdbc:postgresql://$PGHOST:${PGPORT}/$PGDATABASE",
        "OPTIONS": '{"port":$PORT} $INHERITED [$REDIS_URL] $2a$10$$unset',
        "PORT": "",
    }
    provided = build_custom_app_environment(LOOPBACK_HOST, 80, DSN, 1)
    argv = ["serve", "$JDBC", "$DATABASE_REPLICA_URL"]
    command = build_service_command(argv, tmp_path, provided, declared, tmp_path)
    assert command.argv[-2:] == ("jdbc:postgresql://127.0.0.1:5432/service", DSN)
    assert command.env["OPTIONS"] == '{"port":80} yes [] $2a$10$$unset'
    assert command.env["PORT"] == ""


async def start_error(folder: Path, command: str, timeout_s: float = 60) -> str:
    """Start a service that must fail, and return the error's text."""
    environment = build_custom_app_environment(
        LOOPBACK_HOST, find_free_ports(1)[0], DSN, 1
    )
    process = CustomAppProcess(
        split_custom_app_command(command), folder, environment, folder / "log"
    )
    process.start_timeout_s = timeout_s
    component = CustomAppComponent("app1", "web", [process], None, PASSWORD)
    meter = ResourceMeter(str(folder))
    with ProcessManager(meter.on_process_exit) as processes:
        component.attach_to_supervisor(processes, meter)
        with pytest.raises(ProcessStartError) as raised:
            await component.start()
    assert find_leftover_pids(folder) == []
    return str(raised.value)


async def test_startup_crash_error_shows_the_log_with_the_database_password_masked(
    tmp_path: Path,
) -> None:
    text = await start_error(tmp_path, "sh -c 'echo cannot use $DATABASE_URL; exit 7'")
    assert "code 7" in text
    assert "cannot use postgresql://service:***@" in text


async def test_service_start_error_names_the_missing_program(tmp_path: Path) -> None:
    text = await start_error(tmp_path, "no-such-server --fast")
    assert "no-such-server" in text
    assert "code 127" in text


async def test_start_error_of_a_service_that_never_listens_names_host_and_port(
    tmp_path: Path,
) -> None:
    text = await start_error(tmp_path, "sleep 600", timeout_s=0.3)
    assert "was not ready" in text
    assert "$HOST:$PORT" in text


@pytest.mark.system
class TestReplicatedService:
    @pytest.fixture(scope="class")
    @staticmethod
    def rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
        folder = tmp_path_factory.mktemp("service")
        command = "python probe_service.py {port}"
        settings = DeploymentSettings(
            "cdn",
            folder,
            service=command,
            service_dir=str(HERE),
            service_env={"FOLDER": str(folder)},
            service_prepare="sh -c 'echo prepared $PGDATABASE'",
            service_worker="sh -c 'echo $$ >> $FOLDER/workers; exec sleep 600'",
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PGAPPNAME", "another application")
            daemon.start_daemon(settings, UP_TIMEOUT_S)
        yield UpRung("cdn", folder)
        daemon.stop_deployment(folder)
        assert find_leftover_pids(folder) == []

    @pytest.fixture
    async def client(self, rung: UpRung) -> AsyncIterator[Client]:
        async with client_of(rung) as found:
            yield found

    async def test_both_instances_of_a_custom_app_server_start_without_a_restart(
        self, client: Client
    ) -> None:
        for name in ("app1", "app2"):
            entry = await client.rung.component(name)
            assert (entry["state"], entry["restarts"]) == ("running", 0)

    def test_only_one_app_server_prepares_the_database(self, rung: UpRung) -> None:
        assert (rung.folder / "logs/prepare.log").read_text() == "prepared service\n"

    async def test_killed_worker_restarts_without_its_web_server(
        self, rung: UpRung
    ) -> None:
        pids = rung.folder / "workers"
        first, _ = pids.read_text().split()
        os.kill(int(first), signal.SIGKILL)
        await until(lambda: len(pids.read_text().split()) == 3)
        assert (await rung.component("app1"))["restarts"] == 0
        assert "code 137" in (rung.folder / "logs/app1-worker.log").read_text()

    async def test_replica_url_leads_to_a_standby(self, client: Client) -> None:
        url = (await client.ask("GET", "/environment")).body["DATABASE_REPLICA_URL"]
        for _ in range(3):
            connection = await asyncpg.connect(url)
            assert await connection.fetchval("SELECT pg_is_in_recovery()")
            await connection.close()

    async def test_cache_accepts_only_the_login_in_its_url(
        self, client: Client
    ) -> None:
        url = urlsplit((await client.ask("GET", "/environment")).body["REDIS_URL"])
        reader, writer = await asyncio.open_connection(url.hostname, url.port)
        writer.write(f"PING\r\nAUTH {url.username} {url.password}\r\n".encode())
        assert (await reader.readline()).startswith(b"-NOAUTH")
        assert await reader.readline() == b"+OK\r\n"
        writer.close()

    async def test_edge_forwards_uploads_and_caches_only_what_the_service_allows(
        self, rung: UpRung
    ) -> None:
        edge = f"http://127.0.1.1:{urlsplit(rung.url).port}"
        async with aiohttp.ClientSession(edge, raise_for_status=True) as http:

            async def cache_status(path: str, **headers: str) -> str:
                async with http.get(path, headers=headers) as response:
                    await response.read()
                    return response.headers["X-Cache-Status"]

            (await http.post("/record/upload", data=bytes(100_000))).close()
            assert [await cache_status("/count/a") for _ in range(2)] == ["MISS"] * 2
            assert [await cache_status("/asset") for _ in range(2)] == ["MISS", "HIT"]
            assert await cache_status("/asset", Authorization="a") == "BYPASS"
            for header in (
                "Cache-Control=max-age=600,private",
                "Set-Cookie=a=b",
                "Vary=Cookie",
            ):
                for cookie in ("user=1", "user=2"):
                    status = await cache_status(f"/asset?{header}", Cookie=cookie)
                    assert status == "MISS"

    async def test_benchmark_sees_the_use_of_standbys_cache_and_edges(
        self, rung: UpRung, client: Client
    ) -> None:
        descriptor = load_descriptor(rung.layout.deployment_descriptor_file)
        target = RunningTarget("cdn", descriptor, rung.folder)
        environment = (await client.ask("GET", "/environment")).body
        before = await read_tier_counters(target, pytest.fail)
        async with Valkey.from_url(environment["REDIS_URL"]) as cache:
            await cache.set("present", 1)
            await cache.mget("present", "present", "absent")
        standby = await asyncpg.connect(environment["DATABASE_REPLICA_URL"])
        assert await standby.fetchval("SELECT pg_is_in_recovery()")
        for _ in range(50):
            await standby.execute("SELECT count(*) FROM pg_class")
        await standby.close()
        used: dict[str, int] = {}
        async with asyncio.timeout(UP_TIMEOUT_S):
            while used.get("standby_transactions", 0) < 50:  # Statistics arrive late.
                after = await read_tier_counters(target, pytest.fail)
                used = counter_increases(before, after)
        assert (used["cache_hits"], used["cache_misses"]) == (2, 1)

        service = ServiceClient(descriptor, "aiohttp", {})
        entrance = service.preferred_endpoint(0)
        for path in ("/asset?counted", "/asset?counted", "/count/b"):
            request = WebRequest("GET", path)
            await service.web_client.send(request, ClientState(), False, entrance)
        await service.web_client.close()
        seconds = service.edge_hits.observations()
        assert sum(second["edge_responses"] for second in seconds) == 3
        assert sum(second["edge_hits"] for second in seconds) == 1

    async def test_startup_lock_admits_one_service_instance_at_a_time(
        self, rung: UpRung
    ) -> None:
        events = []

        async def start() -> None:
            async with hold_startup_lock(rung.admin["dsn"]):
                events.append("begin")
                await asyncio.sleep(0.3)
                events.append("end")

        await asyncio.gather(start(), start())
        assert events == ["begin", "end"] * 2

    async def test_custom_app_gets_its_working_directory_and_a_single_host_database_url(
        self, client: Client
    ) -> None:
        found = (await client.ask("GET", "/environment")).body
        assert found["cwd"] == str(HERE)
        assert found["argv"] == ["probe_service.py", found["PORT"]]
        assert not {",", "?"} & {*found["DATABASE_URL"]}
        assert "PGAPPNAME" not in found

    def test_load_balancer_does_not_retry_a_get_that_a_custom_app_server_drops(
        self, rung: UpRung
    ) -> None:
        # HTTP libraries may retry a GET themselves, so this test uses a socket.
        def get(path: str) -> bytes:
            port = int(rung.url.rpartition(":")[2])
            with socket.create_connection((LOOPBACK_HOST, port)) as connection:
                connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                with connection.makefile("rb") as response:
                    return response.read()

        assert b" 502 " in get("/record/drop")
        assert get("/count/drop").endswith(b"\r\n\r\n1")

    async def test_reported_cpu_time_of_an_app_server_includes_its_child_processes(
        self, client: Client
    ) -> None:
        async def used_s() -> float:
            entries = [await client.rung.component(name) for name in ("app1", "app2")]
            return sum(entry["cpu_seconds"] for entry in entries)

        before_s = await used_s()
        await client.ask("POST", "/burn")
        assert await used_s() - before_s > 0.9

    def test_password_reset_command_is_rejected_if_a_custom_app_replaces_the_shop(
        self, rung: UpRung
    ) -> None:
        with pytest.raises(UsageError, match="needs the shop"):
            operations.request_password_reset_code(rung.folder, "anybody")

    async def test_custom_app_server_can_write_again_after_a_database_switchover(
        self, client: Client
    ) -> None:
        assert (await client.ask("POST", "/record/before")).status == 200
        folder = client.rung.folder
        before, after = await asyncio.to_thread(operations.switchover, folder, None)
        assert before != after
        async with asyncio.timeout(60):
            while True:
                if (await client.ask("POST", "/record/after")).status == 200:
                    break
                await asyncio.sleep(0.2)
        assert (await client.ask("GET", "/count/before")).body == 1


@pytest.mark.system
def test_service_crash_during_startup_stops_all_other_servers(
    tmp_path: Path,
) -> None:
    command = "sh -c 'echo cannot use $DATABASE_URL; exit 1'"
    with pytest.raises(ProcessStartError, match="cannot use postgresql") as raised:
        daemon.start_daemon(
            DeploymentSettings("horizontal", tmp_path, service=command), UP_TIMEOUT_S
        )
    layout = DirectoryLayout(tmp_path)
    output = str(raised.value) + layout.log_file("supervisor").read_text()
    assert layout.secrets().shop not in output
    assert find_leftover_pids(tmp_path) == []
