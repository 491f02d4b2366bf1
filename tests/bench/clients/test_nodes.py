"""Tests of how the chain client handles busy, dead and slow nodes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web

from chandlery.bench.clients import nodes as rpc
from chandlery.bench.clients.failover import Health
from chandlery.bench.clients.http import Reply
from chandlery.bench.clients.nodes import (
    RETURNS_MAX,
    Nodes,
    RpcRefusal,
)

BUSY = {"jsonrpc": "2.0", "id": None, "error": {"code": -32005, "message": "busy"}}
OK = {"jsonrpc": "2.0", "id": 0, "result": "0x1"}


class Busy:
    """A fake node that rejects the first `refusals` requests and records the client's
    waits.
    """

    def __init__(self, refusals: int, name: str = "Retry-After") -> None:
        self.refusals, self.name = refusals, name
        self.waits: list[float] = []

    async def request(self, *_: object) -> Reply:
        if self.refusals:
            self.refusals -= 1
            return Reply(503, BUSY, {self.name: "3"})
        return Reply(200, OK, {})

    async def sleep(self, seconds: float) -> None:
        self.waits.append(seconds)


def client_of(node: Busy, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    nodes = Nodes(["http://there"])
    http: Any = node
    nodes._http = http
    monkeypatch.setattr(rpc, "asyncio", node)
    return nodes


@pytest.mark.parametrize("name", ["Retry-After", "retry-after"])
def test_the_client_comes_back_when_it_may(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Busy(2, name)
    nodes = client_of(node, monkeypatch)
    assert asyncio.run(nodes.call(0, "eth_chainId")) == "0x1"
    assert len(node.waits) == 2
    assert all(3 <= wait <= 6 for wait in node.waits)


def test_it_gives_up_on_a_node_that_never_has_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Busy(10**9)
    nodes = client_of(node, monkeypatch)
    with pytest.raises(RpcRefusal, match="busy"):
        asyncio.run(nodes.call(0, "eth_chainId"))
    assert len(node.waits) == RETURNS_MAX


def test_a_refusal_that_names_no_time_is_an_answer() -> None:
    assert Reply(503, BUSY, {}).retry_after_s is None
    assert Reply(503, BUSY, {"Retry-After": "Wed, 21 Oct"}).retry_after_s is None
    assert Reply(200, OK, {"Retry-After": "1"}).retry_after_s is None


# A dead or frozen node is skipped until it responds again. No health checks run if
# there is no alternative node.

DEADLINE_S = 30


class Watched(Nodes):
    """A node set that signals when a node is removed or restored."""

    def __init__(self, urls: list[str]) -> None:
        super().__init__(urls)
        self.changed = asyncio.Condition()
        self.out: set[int] = set()
        self.asked = 0

    def leave_out(self, node: int) -> None:
        super().leave_out(node)
        self.out.add(node)
        self._tell()

    def put_back(self, node: int) -> None:
        super().put_back(node)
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
    health = Health(nodes)
    health.open()
    try:
        await nodes.until(set())
        yield nodes, servers
    finally:
        await health.close()
        await nodes.close()
        for server in servers:
            await server.stop()


async def test_a_dead_node_is_left_out_until_it_is_there_again() -> None:
    async with two_nodes() as (nodes, servers):
        assert [nodes.choose(home) for home in range(4)] == [0, 1, 0, 1]
        await servers[0].stop()
        await nodes.until({0})
        assert [nodes.choose(home) for home in range(4)] == [1, 1, 1, 1]
        await servers[0].start()
        await nodes.until(set())
        assert nodes.choose(0) == 0


async def test_a_frozen_node_is_left_out_until_it_answers_again() -> None:
    async with two_nodes() as (nodes, servers):
        servers[1].thawed.clear()
        await nodes.until({1})
        assert nodes.choose(1) == 0
        servers[1].thawed.set()
        await nodes.until(set())
        assert nodes.choose(1) == 1


async def test_with_all_left_out_each_is_tried_at_home() -> None:
    nodes = Nodes(["http://127.0.0.1:1", "http://127.0.0.1:2"])
    nodes.leave_out(0)
    nodes.leave_out(1)
    assert [nodes.choose(home) for home in range(3)] == [0, 1, 0]


def test_customers_go_to_the_near_nodes_while_one_of_them_is_up() -> None:
    nodes = Nodes([f"http://node{number}" for number in range(4)])
    for node, took_s in [(0, 0.3), (1, 0.004), (2, 0.002)] * 3:
        nodes.note_trip(node, took_s)
    assert [nodes.choose(home) for home in range(4)] == [1, 1, 2, 3]
    for node in (1, 2, 3):
        nodes.leave_out(node)
    assert [nodes.choose(home) for home in range(4)] == [0, 0, 0, 0]


async def test_nobody_asks_where_there_is_no_choice() -> None:
    health = Health(Nodes(["http://127.0.0.1:1"]))
    health.open()
    assert health._tasks == []


@pytest.mark.parametrize("client", ["aiohttp", "httptools"])
async def test_who_asks_apart_waits_for_no_connection_of_a_crowd(
    client: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.bench.clients.http.CONNECTIONS_MAX", 1)
    async with two_nodes() as (known, servers):
        crowd = Nodes(known.urls, client)
        apart = crowd.apart()
        await asyncio.gather(crowd.open(), apart.open())
        servers[0].thawed.clear()
        waiting = asyncio.create_task(crowd.call(0, "eth_blockNumber"))
        await asyncio.sleep(0)
        async with asyncio.timeout(DEADLINE_S):
            assert await apart.call(1, "eth_blockNumber") == "0x7"
        apart.leave_out(0)
        assert crowd.choose(0) == 1
        servers[0].thawed.set()
        await waiting
        await asyncio.gather(crowd.close(), apart.close())
