"""Tests of how the chain client handles busy, dead and slow nodes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from chandlery.bench.clients.failover import HealthChecker
from chandlery.bench.clients.http import JsonResponse
from chandlery.bench.clients.nodes import (
    NodeClient,
)

BUSY = {"jsonrpc": "2.0", "id": None, "error": {"code": -32005, "message": "busy"}}


def test_refusal_without_retry_after_seconds_is_not_retried() -> None:
    assert JsonResponse(503, BUSY, {}).retry_after_s is None
    assert JsonResponse(503, BUSY, {"Retry-After": "Wed, 21 Oct"}).retry_after_s is None
    assert JsonResponse(200, BUSY, {"Retry-After": "1"}).retry_after_s is None


# A dead or frozen node is skipped until it responds again. No health checks run if
# there is no alternative node.

DEADLINE_S = 30


class Watched(NodeClient):
    """A node set that signals when a node is removed or restored."""

    def __init__(self, urls: list[str]) -> None:
        super().__init__(urls)
        self.changed = asyncio.Condition()
        self.out: set[int] = set()
        self.asked = 0

    def mark_down(self, node: int) -> None:
        super().mark_down(node)
        self.out.add(node)
        self._tell()

    def mark_up(self, node: int) -> None:
        super().mark_up(node)
        self.out.discard(node)
        self.asked += 1
        self._tell()

    def _tell(self) -> None:
        async def notify() -> None:
            async with self.changed:
                self.changed.notify_all()

        self._notifying = asyncio.ensure_future(notify())

    async def until(self, out: set[int]) -> None:
        async with asyncio.timeout(DEADLINE_S), self.changed:
            await self.changed.wait_for(lambda: self.out == out and self.asked >= 2)


class Server:
    """A fake node on a fixed port that reports its height unless it is frozen."""

    def __init__(self) -> None:
        self.port = 0
        self.thawed = asyncio.Event()
        self.thawed.set()

    async def start(self) -> None:
        app = web.Application()
        app.router.add_post("/", self._answer)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", self.port, reuse_address=True)
        await site.start()
        self.port = self._runner.addresses[0][1]

    async def stop(self) -> None:
        await self._runner.cleanup()

    async def _answer(self, request: web.Request) -> web.Response:
        body = await request.json()
        await self.thawed.wait()
        return web.json_response({"jsonrpc": "2.0", "id": body["id"], "result": "0x7"})


@asynccontextmanager
async def two_nodes() -> AsyncIterator[tuple[Watched, list[Server]]]:
    servers = [Server(), Server()]
    for server in servers:
        await server.start()
    nodes = Watched([f"http://127.0.0.1:{server.port}" for server in servers])
    await nodes.open()
    health = HealthChecker(nodes)
    health.open()
    try:
        await nodes.until(set())
        yield nodes, servers
    finally:
        await health.close()
        await nodes.close()
        for server in servers:
            await server.stop()


async def test_dead_node_is_skipped_until_it_recovers() -> None:
    async with two_nodes() as (nodes, servers):
        assert [nodes.choose_node(home) for home in range(4)] == [0, 1, 0, 1]
        await servers[0].stop()
        await nodes.until({0})
        assert [nodes.choose_node(home) for home in range(4)] == [1, 1, 1, 1]
        await servers[0].start()
        await nodes.until(set())
        assert nodes.choose_node(0) == 0


async def test_frozen_node_is_skipped_until_it_responds_again() -> None:
    async with two_nodes() as (nodes, servers):
        servers[1].thawed.clear()
        await nodes.until({1})
        assert nodes.choose_node(1) == 0
        servers[1].thawed.set()
        await nodes.until(set())
        assert nodes.choose_node(1) == 1


async def test_customers_use_their_preferred_node_when_all_nodes_are_down() -> None:
    nodes = NodeClient(["http://127.0.0.1:1", "http://127.0.0.1:2"])
    nodes.mark_down(0)
    nodes.mark_down(1)
    assert [nodes.choose_node(home) for home in range(3)] == [0, 1, 0]


def test_client_uses_a_high_latency_node_only_when_all_others_are_down() -> None:
    nodes = NodeClient([f"http://node{number}" for number in range(4)])
    for node, took_s in [(0, 0.3), (1, 0.004), (2, 0.002)] * 3:
        nodes.record_rtt(node, took_s)
    assert [nodes.choose_node(home) for home in range(4)] == [1, 1, 2, 3]
    for node in (1, 2, 3):
        nodes.mark_down(node)
    assert [nodes.choose_node(home) for home in range(4)] == [0, 0, 0, 0]


async def test_single_node_gets_no_health_checks() -> None:
    health = HealthChecker(NodeClient(["http://127.0.0.1:1"]))
    health.open()
    assert health._monitor_tasks == []


@pytest.mark.parametrize("client", ["aiohttp", "httptools"])
async def test_rpc_client_with_its_own_connection_pool_is_not_blocked_by_a_full_one(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.bench.clients.http.CONNECTIONS_MAX", 1)
    async with two_nodes() as (known, servers):
        crowd = NodeClient(known.urls, client)
        apart = crowd.with_separate_connection_pool()
        await asyncio.gather(crowd.open(), apart.open())
        servers[0].thawed.clear()
        waiting = asyncio.create_task(crowd.call(0, "eth_blockNumber"))
        await asyncio.sleep(0)
        async with asyncio.timeout(DEADLINE_S):
            assert await apart.call(1, "eth_blockNumber") == "0x7"
        apart.mark_down(0)
        assert crowd.choose_node(0) == 1
        servers[0].thawed.set()
        await waiting
        await asyncio.gather(crowd.close(), apart.close())
