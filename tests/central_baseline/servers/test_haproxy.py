"""Tests of the generated HAProxy configuration and of polling HAProxy's state."""

import asyncio
import re
import resource
import socket
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, closing, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer

from chandlery.central_baseline.addresses import EDGE_HEALTH_PATH, fetch_http_status
from chandlery.central_baseline.rungs import MAX_BALANCERS, REDUNDANT_TOPOLOGY
from chandlery.central_baseline.servers import haproxy
from chandlery.central_baseline.servers.binaries import HAPROXY, find_executable
from chandlery.central_baseline.servers.haproxy import (
    PRIMARY_HEALTH_CHECK_TIMING,
    BalancerSettings,
    HaproxyRuntimeClient,
    HealthCheckTiming,
    balancer_config,
    database_proxy_config,
)
from chandlery.central_baseline.servers.patroni import DatabaseNodeConfig
from chandlery.central_baseline.web.services import MAX_READS_IN_FLIGHT
from chandlery.common.ports import SERVER_HEADER, find_free_ports
from chandlery.common.processes.children import ProcessStartError
from tests.central_baseline.waiting import DEADLINE_S, until


@pytest.mark.parametrize("name", ["plain", "my own shop", 'Ann\'s "#1" $shop'])
def test_haproxy_config_is_valid_for_unusual_directory_names(
    tmp_path: Path, name: str
) -> None:
    (folder := tmp_path / name).mkdir()
    place = BalancerSettings("127.0.0.1", 8080, folder, folder / "log")
    check(balancer_config(place, {"app1": "127.0.0.1:9001"}), folder)


def test_balancer_config_is_valid_and_retries_only_reads(
    tmp_path: Path,
) -> None:
    place = BalancerSettings("127.0.0.1", 8080, tmp_path, tmp_path / "log")
    text = balancer_config(place, {"app1": "127.0.0.1:9001", "app2": "127.0.0.1:9002"})
    check(text, tmp_path)
    assert "server app2 127.0.0.1:9002" in text
    assert "disable-l7-retry if ! METH_GET ! METH_HEAD" in text


@pytest.mark.parametrize(
    "checks",
    [
        PRIMARY_HEALTH_CHECK_TIMING,
        HealthCheckTiming.from_failure_detection_time(20.0, 4),
    ],
)
def test_database_proxy_config_is_valid_for_any_check_timing(
    tmp_path: Path, checks: HealthCheckTiming
) -> None:
    node = DatabaseNodeConfig(
        "db1", tmp_path, tmp_path / "log", "127.0.0.1", 9001, 9002
    )
    text = database_proxy_config((8081, 8082), [node], checks)
    check(text, tmp_path)
    assert "server db1 127.0.0.1:9001 port 9002" in text
    assert f"default-server check inter {checks.interval_ms}ms" in text
    assert f"timeout check {checks.response_timeout_ms}ms" in text


@pytest.mark.parametrize("open_files", [1024, 4096])
@pytest.mark.parametrize("role", ["balancer", "proxy"])
async def test_haproxy_serves_under_a_low_open_file_limit(
    tmp_path: Path, role: str, open_files: int
) -> None:
    port, other = find_free_ports(2)
    place = BalancerSettings("127.0.0.1", port, tmp_path, tmp_path / "log")
    texts = {
        "balancer": balancer_config(place, {}),
        "proxy": database_proxy_config((other, port), []),
    }
    (file := tmp_path / "haproxy.cfg").write_text(texts[role])
    limited = ("sh", "-c", f'ulimit -n {open_files} && exec "$@"', "sh")
    process = await asyncio.create_subprocess_exec(
        *limited, find_executable(HAPROXY), "-db", "-f", file
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            while await fetch_http_status("127.0.0.1", port, EDGE_HEALTH_PATH) is None:
                assert process.returncode is None
                await asyncio.sleep(0.05)
        # As root, HAProxy could have started by raising the limit.
        assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE)[1] <= open_files
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def check(text: str, folder: Path) -> None:
    """Assert that HAProxy accepts the configuration."""
    file = folder / "haproxy.cfg"
    file.write_text(text)
    checked = subprocess.run(
        [find_executable(HAPROXY), "-c", "-f", file],
        capture_output=True,
        text=True,
        check=False,
    )
    assert checked.returncode == 0, checked.stderr


class AppServer:
    """A fake app server that delays responses while `is_open` is clear. Health checks
    still pass, unless `holds_checks` is set.
    """

    def __init__(self) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.holds_checks = False
        self.checks = 0
        self.methods: list[str] = []

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            method, path, _ = (await reader.readuntil(b"\r\n\r\n")).split(b" ", 2)
            if path == b"/health":
                self.checks += 1
            else:
                self.methods.append(method.decode())
            if path != b"/health" or self.holds_checks:
                await self.is_open.wait()
            writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")


async def row_of(runtime: HaproxyRuntimeClient, name: str, column: str) -> str:
    """Return a column of the server "backend/name", or of "name" in every backend."""
    backend, _, server = name.rpartition("/")
    values = {
        row[column]
        for row in await runtime.stats()
        if row["svname"] == server and backend in ("", row["pxname"])
    }
    return " or ".join(sorted(values))


async def until_answering(runtime: HaproxyRuntimeClient) -> None:
    """Wait for the admin socket, whose file exists before HAProxy listens on it."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with suppress(haproxy.BalancerDown):
                await runtime.stats()
                return
            await asyncio.sleep(0.02)


async def until_row(
    runtime: HaproxyRuntimeClient, name: str, column: str, value: str
) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while await row_of(runtime, name, column) != value:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@asynccontextmanager
async def balancer(
    folder: Path,
    app: AppServer,
    check_timeout_ms: int,
    health_path: str | None = None,
    other_servers: Mapping[str, str] | None = None,
) -> AsyncIterator[tuple[str, HaproxyRuntimeClient]]:
    """Run a real HAProxy in front of `app`, with a queue that never times out."""
    port, behind = find_free_ports(2)
    checks = HealthCheckTiming(response_timeout_ms=check_timeout_ms)
    place = BalancerSettings("127.0.0.1", port, folder, folder / "log", checks)
    place = replace(place, custom_app_health_path=health_path)
    text = balancer_config(
        place, {"app1": f"127.0.0.1:{behind}", **(other_servers or {})}
    )
    file = folder / "haproxy.cfg"
    file.write_text(re.sub(r"timeout (queue|server) \w+", r"timeout \1 1h", text))
    async with await asyncio.start_server(app.serve, "127.0.0.1", behind):
        process = await asyncio.create_subprocess_exec(
            find_executable(HAPROXY), "-db", "-f", file
        )
        try:
            runtime = HaproxyRuntimeClient(place.admin_socket_path)
            await until_answering(runtime)
            await until_row(runtime, "app1", "status", "UP")
            yield f"http://127.0.0.1:{port}", runtime
        finally:
            app.is_open.set()
            process.kill()
            await process.wait()


@pytest.fixture
def patient_admin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(haproxy, "ADMIN_SOCKET_TIMEOUT_S", DEADLINE_S)


@pytest.mark.usefixtures("patient_admin")
async def test_local_client_chooses_the_server_of_a_service_while_that_is_up(
    tmp_path: Path,
) -> None:
    async def echo_header_names(request: web.BaseRequest) -> web.Response:
        return web.Response(text=" ".join(request.headers).lower())

    async with RawTestServer(echo_header_names) as second, ClientSession() as client:
        others = {"app2": f"127.0.0.1:{second.port}"}
        async with balancer(tmp_path, AppServer(), 3_600_000, "/health", others) as up:

            async def ask(server: str) -> tuple[str | None, bool]:
                headers = {SERVER_HEADER: server} if server else {}
                async with client.get(up[0], headers=headers) as response:
                    names = await response.text()
                assert SERVER_HEADER.lower() not in names
                return response.headers.get(SERVER_HEADER), bool(names)

            for server in ("app2", "app2", "app1", "app1", "app2"):
                assert await ask(server) == (server, server == "app2")
            assert {(await ask("any"))[0] for _ in range(6)} == {"app1", "app2"}
            assert (await ask(""))[0] is None
            await second.close()
            assert await ask("app2") == ("app1", False)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_admin")
async def test_server_slower_than_the_check_interval_stays_in_rotation(
    tmp_path: Path,
) -> None:
    app = AppServer()
    async with balancer(tmp_path, app, 3_600_000) as (_, runtime):
        app.holds_checks = True
        for _ in range(3):
            app.is_open.clear()
            await until(lambda before=app.checks: app.checks > before)
            await asyncio.sleep(0.8)  # Delay the response by at least this long.
            app.is_open.set()
            await asyncio.sleep(0)
        assert await row_of(runtime, "app1", "chkdown") == "0"


@pytest.mark.slow
@pytest.mark.usefixtures("patient_admin")
async def test_unresponsive_server_is_removed_and_clients_get_retry_after(
    tmp_path: Path,
) -> None:
    app = AppServer()
    async with balancer(tmp_path, app, 500) as (url, runtime), ClientSession() as http:
        app.holds_checks = True
        app.is_open.clear()
        await until_row(runtime, "app1", "status", "DOWN")
        async with http.get(f"{url}/api/catalogue") as reply:
            assert (reply.status, reply.headers["Retry-After"]) == (503, "1")
            assert (await reply.json())["error"]["reason"] == "unavailable"
        async with http.get(url + EDGE_HEALTH_PATH) as reply:
            assert reply.status == 503


@pytest.mark.slow
@pytest.mark.usefixtures("patient_admin")
async def test_overloaded_haproxy_prioritizes_writes_of_a_service_over_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "MAX_REQUESTS_PER_SERVER", 1)
    monkeypatch.setattr(haproxy, "MAX_QUEUED_READS", 1)
    monkeypatch.setattr(haproxy, "MAX_QUEUED_REQUESTS", 2)
    app = AppServer()
    async with (
        balancer(tmp_path, app, 3_600_000, "/health") as (url, runtime),
        ClientSession() as http,
    ):

        async def ask(method: str) -> tuple[int, str | None]:
            async with http.request(method, f"{url}/api/orders") as reply:
                return reply.status, reply.headers.get("Retry-After")

        app.is_open.clear()
        admitted = [asyncio.create_task(ask("PUT"))]
        await until(lambda: app.methods == ["PUT"])
        for queued, method in enumerate(("GET", "POST"), start=1):
            admitted.append(asyncio.create_task(ask(method)))
            await until_row(runtime, "BACKEND", "qcur", str(queued))
            assert await ask(method) == (503, "1")
        app.is_open.set()
        assert await asyncio.gather(*admitted) == [(200, None)] * 3
    assert app.methods == ["PUT", "POST", "GET"]


@pytest.mark.slow
@pytest.mark.usefixtures("patient_admin")
async def test_reads_of_the_shop_are_forwarded_while_writes_fill_their_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "MAX_REQUESTS_PER_SERVER", 1)
    monkeypatch.setattr(haproxy, "MAX_QUEUED_READS", 1)
    monkeypatch.setattr(haproxy, "MAX_QUEUED_REQUESTS", 1)
    app = AppServer()
    async with (
        balancer(tmp_path, app, 3_600_000) as (url, runtime),
        ClientSession() as http,
    ):

        async def ask(method: str) -> int:
            async with http.request(method, f"{url}/api/orders") as reply:
                return reply.status

        app.is_open.clear()
        admitted = []
        for method, backend in (("POST", "app"), ("GET", "reads")):
            admitted += [asyncio.create_task(ask(method)) for _ in range(2)]
            await until_row(runtime, f"{backend}/BACKEND", "qcur", "1")
            assert await ask(method) == 503
        await until(lambda: app.methods == ["POST", "GET"])
        app.is_open.set()
        assert await asyncio.gather(*admitted) == [200] * 4


@pytest.mark.slow
@pytest.mark.usefixtures("patient_admin")
async def test_queued_request_is_dropped_when_its_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(haproxy, "MAX_REQUESTS_PER_SERVER", 1)
    app = AppServer()
    async with (
        balancer(tmp_path, app, 3_600_000) as (url, runtime),
        ClientSession() as http,
    ):

        async def ask(method: str) -> int:
            async with http.request(method, f"{url}/api/orders") as reply:
                return reply.status

        app.is_open.clear()
        running = asyncio.create_task(ask("PUT"))
        await until(lambda: app.methods == ["PUT"])
        abandoned = asyncio.create_task(ask("POST"))
        await until_row(runtime, "app/BACKEND", "qcur", "1")
        abandoned.cancel()
        await until_row(runtime, "app/BACKEND", "qcur", "0")
        app.is_open.set()
        assert [await running, await ask("GET")] == [200, 200]
    assert app.methods == ["PUT", "GET"]


@pytest.mark.parametrize("cores", [0.1, 0.5, 1, 4])
def test_balancers_together_forward_no_more_reads_than_a_web_server_accepts(
    cores: float,
) -> None:
    topology = REDUNDANT_TOPOLOGY.sized_for_cpu_quota(cores)
    size = topology.web_sizing.scaled_to_cores(cores)
    limit = replace(topology, web_sizing=size).requests_per_app_server
    assert MAX_BALANCERS * limit <= MAX_READS_IN_FLIGHT * size.worker_count
    place = BalancerSettings("", 1, Path(), Path(), requests_per_server=limit)
    assert f"maxconn {limit}\n" in balancer_config(place, {})


@pytest.mark.usefixtures("patient_admin")
async def test_connect_timeout_lasts_as_long_as_the_health_check_timeout(
    tmp_path: Path,
) -> None:
    """Connection attempts get no reply, which a full listen queue simulates."""
    checks = HealthCheckTiming.from_failure_detection_time(4.8, 4)
    port, file = find_free_ports(1)[0], tmp_path / "haproxy.cfg"
    place = BalancerSettings("127.0.0.1", port, tmp_path, tmp_path / "log", checks)
    runtime = HaproxyRuntimeClient(place.admin_socket_path)
    with socket.socket() as listener, ExitStack() as callers:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        behind = listener.getsockname()
        for _ in range(3):
            caller = callers.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(behind)
        file.write_text(balancer_config(place, {"app1": f"127.0.0.1:{behind[1]}"}))
        process = await asyncio.create_subprocess_exec(
            find_executable(HAPROXY), "-db", "-f", file
        )
        try:
            await until_answering(runtime)
            async with asyncio.timeout(30):
                status = ""
                while status != "L4TOUT":
                    await asyncio.sleep(0.1)
                    rows = await runtime.stats()
                    row = next(row for row in rows if row["svname"] == "app1")
                    status = row["check_status"]
        finally:
            process.kill()
            await process.wait()
    # HAProxy truncates both its timer and the reported duration to milliseconds.
    assert int(row["check_duration"]) >= checks.response_timeout_ms - 2


class Told:
    """A fake admin socket that reports the next of these states for app1 on
    each query.
    """

    def __init__(self, path: Path, states: list[str]) -> None:
        self.states = states
        self.runtime = HaproxyRuntimeClient(path)

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readline()
        state = self.states.pop(0)
        if state:
            lines = "# pxname,svname,status\n", f"app,app1,{state}\n"
            writer.write("".join(lines).encode())
        writer.close()
        await writer.wait_closed()


@pytest.fixture
async def told(tmp_path: Path) -> AsyncIterator[Told]:
    found = Told(tmp_path / "ha.sock", [])
    async with await asyncio.start_unix_server(found.serve, tmp_path / "ha.sock"):
        yield found


async def test_waiting_for_a_backend_server_polls_haproxy_until_it_is_reported_up(
    told: Told,
) -> None:
    told.states = ["NOLB", "DOWN", "DOWN 1/2", "UP", "UP"]
    await told.runtime.wait_until_in_rotation("app1")
    assert told.states == ["UP"]


async def test_waiting_for_an_unknown_server_or_unreachable_haproxy_does_not_hang(
    told: Told, tmp_path: Path
) -> None:
    told.states = ["DOWN", ""]
    await told.runtime.wait_until_in_rotation("app2")
    # The socket closes without a response.
    await told.runtime.wait_until_in_rotation("app1")
    assert told.states == []
    await HaproxyRuntimeClient(tmp_path / "nowhere").wait_until_in_rotation("app1")


BUSY = "Server still has connections attached to it, cannot remove it."


@pytest.mark.parametrize(
    ("answers", "kept"),
    [
        ([BUSY, BUSY, "Server deleted."], None),
        ([BUSY, "No such server."], "No such server"),
        ([BUSY] * 4, "still has connections"),
    ],
)
async def test_server_is_removed_from_haproxy_once_its_connections_have_drained(
    tmp_path: Path, monkeypatch, answers: list[str], kept: str | None
) -> None:
    monkeypatch.setattr(
        haproxy, "DRAIN_TIMEOUT_S", 4.5 * haproxy.SERVER_STATE_POLL_INTERVAL_S
    )
    runtime, left = HaproxyRuntimeClient(tmp_path), list(answers)

    async def ask(command: str) -> str:
        if command == "del server app/app1":
            return left.pop(0)
        return "# pxname,svname,scur\napp,app1,0\n" if command == "show stat" else ""

    monkeypatch.setattr(runtime, "send_command", ask)
    with pytest.raises(ProcessStartError, match=kept) if kept else nullcontext():
        await runtime.remove_server("app1")
    assert left == []
