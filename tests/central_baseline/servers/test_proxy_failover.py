"""Tests that a real HAProxy ends every connection to a server that it marks down."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from chandlery.central_baseline.servers import haproxy
from chandlery.central_baseline.servers.binaries import HAPROXY, find_executable
from chandlery.central_baseline.servers.haproxy import (
    BalancerSettings,
    HealthCheckTiming,
    balancer_config,
    database_proxy_config,
)
from chandlery.central_baseline.servers.patroni import DatabaseNodeConfig
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from tests.central_baseline.waiting import DEADLINE_S, until

pytestmark = pytest.mark.system
CHECKS = HealthCheckTiming(50, 50, response_timeout_ms=60_000, connect_timeout_ms=1500)
BODY_BYTES = {"connecting": 8, "waiting": 8, "sending": 32 * 2**20}


class HealthEndpoint:
    """Answers health checks with `status`, and counts them."""

    def __init__(self) -> None:
        self.status = 200
        self.checks = 0

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 %d X\r\nContent-Length: 0\r\n\r\n" % self.status)
            self.checks += 1

    async def until_checked(self, times: int) -> None:
        goal = self.checks + times
        await until(lambda: self.checks >= goal)


def silent_port(sockets: ExitStack, completes_handshakes: bool) -> int:
    """Return a port whose server reads nothing. A full listen queue drops SYNs."""
    listener = sockets.enter_context(socket.create_server((LOOPBACK_HOST, 0)))
    if not completes_handshakes:
        listener.listen(0)
        sockets.enter_context(socket.create_connection(listener.getsockname()))
    return listener.getsockname()[1]


@asynccontextmanager
async def proxy(
    role: str, folder: Path, behind: int, health: HealthEndpoint
) -> AsyncIterator[int]:
    port, own_health, checked = find_free_ports(3)
    if role == "database":
        node = DatabaseNodeConfig("db1", folder, folder, LOOPBACK_HOST, behind, checked)
        text = database_proxy_config((port, own_health), [node], CHECKS)
    else:
        settings = BalancerSettings(LOOPBACK_HOST, port, folder, folder, CHECKS)
        members = {"app1": f"{LOOPBACK_HOST}:{behind} port {checked}"}
        text = balancer_config(settings, members)
    (file := folder / "haproxy.cfg").write_text(text)
    async with await asyncio.start_server(health.serve, LOOPBACK_HOST, checked):
        process = await asyncio.create_subprocess_exec(
            find_executable(HAPROXY), "-db", "-f", file
        )
        try:
            await health.until_checked(2)
            yield port
        finally:
            process.kill()
            await process.wait()


@pytest.mark.parametrize("state", BODY_BYTES)
@pytest.mark.parametrize("role", ["database", "balancer"])
async def test_connection_to_a_silent_server_ends_when_it_is_marked_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, state: str
) -> None:
    if state == "sending":
        monkeypatch.setattr(haproxy, "BLOCKED_SEND_TIMEOUT_MS", 1500)
    health = HealthEndpoint()
    size = BODY_BYTES[state]
    head = b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: %d\r\n\r\n" % size
    with ExitStack() as sockets:
        behind = silent_port(sockets, completes_handshakes=state != "connecting")
        async with proxy(role, tmp_path, behind, health) as port:
            reader, writer = await asyncio.open_connection(LOOPBACK_HOST, port)
            sockets.callback(writer.transport.abort)
            writer.write(head + bytes(size))
            await health.until_checked(4)
            health.status = 503
            # Like a blocking driver, the client reads only after it has sent all.
            with suppress(ConnectionError):
                async with asyncio.timeout(DEADLINE_S):
                    await writer.drain()
                    assert await reader.read(10) in (b"", b"HTTP/1.1 5")


class DatabaseNode(HealthEndpoint):
    """Passes only the health check of its role, and tells clients that role."""

    def __init__(self, role: bytes) -> None:
        super().__init__()
        self.role = role

    async def serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            status = 200 if self.role in await reader.readuntil(b"\r\n\r\n") else 503
            writer.write(b"HTTP/1.0 %d %s\r\n\r\n" % (status, self.role))
            self.checks += 1


async def test_standby_port_avoids_starting_nodes_and_falls_back_to_the_primary(
    tmp_path: Path,
) -> None:
    nodes = [DatabaseNode(role) for role in (b"primary", b"replica", b"starting")]
    port, health_port, standby_port, *node_ports = find_free_ports(6)
    configs = [
        DatabaseNodeConfig(f"db{n}", tmp_path, tmp_path, LOOPBACK_HOST, n, n)
        for n in node_ports
    ]
    text = database_proxy_config(
        (port, health_port), configs, CHECKS, standby_port=standby_port
    )
    (file := tmp_path / "haproxy.cfg").write_text(text)

    async def roles_reached() -> set[bytes]:
        await asyncio.gather(*(node.until_checked(16) for node in nodes))
        roles = set()
        for _ in range(6):
            reader, writer = await asyncio.open_connection(LOOPBACK_HOST, standby_port)
            with closing(writer):
                writer.write(b"\r\n\r\n")
                roles.add((await reader.read()).split()[-1])
        return roles

    async with AsyncExitStack() as stack:
        for node, node_port in zip(nodes, node_ports, strict=True):
            server = await asyncio.start_server(node.serve, LOOPBACK_HOST, node_port)
            await stack.enter_async_context(server)
        process = await asyncio.create_subprocess_exec(
            find_executable(HAPROXY), "-db", "-f", file
        )
        stack.push_async_callback(process.wait)
        stack.callback(process.kill)
        assert await roles_reached() == {b"replica"}
        nodes[1].role = b"starting"
        assert await roles_reached() == {b"primary"}
