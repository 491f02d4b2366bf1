"""Tests of the failover rule, each with the endpoints of both backends."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chandlery.bench.clients.failover import FailoverEndpoints, HealthChecker
from chandlery.bench.clients.heights import MAX_NODE_LAG_S, NodeHeights
from chandlery.bench.clients.http import HttpClient, RequestFailed
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.service import ServiceEndpoints
from tests.central_baseline.waiting import until


class Server:
    """A server that responds with `status`, or stays silent if that is None."""

    def __init__(self) -> None:
        self.status: int | None = 200
        self.requests = 0
        self.height = 1

    async def handle(self, _: web.BaseRequest) -> web.Response:
        self.requests += 1
        await until(lambda: self.status is not None)
        body = {"id": 0, "result": hex(self.height)} if self.status == 200 else {}
        return web.json_response(body, status=self.status)


@pytest.fixture
def servers() -> list[Server]:
    return [Server(), Server()]


@pytest.fixture(params=["central", "chain"])
async def endpoints(
    request: pytest.FixtureRequest, servers: list[Server]
) -> AsyncIterator[FailoverEndpoints]:
    async with AsyncExitStack() as stack:
        running = [
            await stack.enter_async_context(RawTestServer(s.handle)) for s in servers
        ]
        urls = [f"http://127.0.0.1:{one.port}" for one in running]
        client = NodeClient(urls) if request.param == "chain" else HttpClient(urls)
        await client.open()
        stack.push_async_callback(client.close)
        listed = [SimpleNamespace(url=url, component=url) for url in urls]
        descriptor = SimpleNamespace(endpoints=listed, components=[])
        yield (
            client
            if isinstance(client, NodeClient)
            else ServiceEndpoints(descriptor, client)
        )


@pytest.mark.slow
@pytest.mark.parametrize("status", [None, 503])
async def test_failed_server_gets_no_requests_until_its_health_check_passes(
    endpoints: FailoverEndpoints, servers: list[Server], status: int | None
) -> None:
    servers[0].status = status
    health = HealthChecker(endpoints)
    health.open()
    try:
        await until(lambda: servers[0].requests >= 3)
        assert {endpoints.choose_node(0, attempt) for attempt in (1, 2, 3)} == {1}
        servers[0].status = 200
        await until(lambda: endpoints.choose_node(1, attempt=2) == 0)
    finally:
        await health.close()


def test_node_is_behind_only_if_it_lacks_a_block_for_longer_than_the_limit() -> None:
    now_s = 0.0
    heights = NodeHeights(2, lambda: now_s)
    for height in range(1, 10):
        heights.record(0, height)
        heights.record(1, height - 1)
        now_s += 0.9 * MAX_NODE_LAG_S
        assert not heights.is_behind(1)
    now_s += MAX_NODE_LAG_S
    assert [heights.is_behind(node) for node in (0, 1)] == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize("endpoints", ["chain"], indirect=True)
async def test_node_that_answers_from_an_old_block_is_avoided_until_it_catches_up(
    endpoints: NodeClient, servers: list[Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.bench.clients.heights.MAX_NODE_LAG_S", 0.1)
    for _ in range(3):
        endpoints.record_rtt(0, 0.001)
    endpoints.heights.record(1, 2)
    servers[1].height = 2

    def node_of_active_customer() -> int:
        endpoints.record_activity(0)
        return endpoints.choose_node(0)

    assert node_of_active_customer() == 0
    health = HealthChecker(endpoints)
    health.open()
    try:
        await until(lambda: node_of_active_customer() == 1)
        servers[0].height = 2
        await until(lambda: node_of_active_customer() == 0)
    finally:
        await health.close()


async def tried(
    endpoints: FailoverEndpoints, attempt: int, error: BaseException
) -> list[int]:
    """Return the servers that one attempt tries if each fails with `error`."""
    asked = []

    async def send(server: int) -> None:
        asked.append(server)
        raise error

    with pytest.raises(type(error)):
        await endpoints.send_with_failover(0, attempt, send)
    return asked


async def test_request_fails_over_immediately_when_the_connection_is_refused(
    endpoints: FailoverEndpoints,
) -> None:
    assert await tried(endpoints, 1, RequestFailed(OSError(), sent=False)) == [0, 1]


@pytest.mark.parametrize(
    "error", [RequestFailed(OSError(), sent=True), asyncio.CancelledError()]
)
async def test_possibly_delivered_request_goes_to_another_server_only_on_retry(
    endpoints: FailoverEndpoints, error: BaseException
) -> None:
    assert [await tried(endpoints, attempt, error) for attempt in (1, 2)] == [[0], [1]]


async def test_high_latency_server_is_used_only_for_retries(
    endpoints: FailoverEndpoints,
) -> None:
    for server, took_s in [(0, 0.002), (1, 0.2)] * 3:
        endpoints.record_rtt(server, took_s)
    assert (endpoints.choose_node(1), endpoints.choose_node(0, attempt=2)) == (0, 1)


@pytest.mark.parametrize("rtts_s", [(0.2, 0.002, 0.002), (0.002, 0.2, 0.2)])
async def test_server_that_was_briefly_busy_keeps_its_customers(endpoints, rtts_s):
    for rtt_s in rtts_s:
        endpoints.record_rtt(0, 0.002)
        endpoints.record_rtt(1, rtt_s)
    assert [endpoints.choose_node(home) for home in (0, 1)] == [0, 1]


async def test_server_that_seems_distant_is_checked_although_it_is_active(endpoints):
    for server, rtt_s in [(0, 0.002), (1, 0.2)] * 3:
        endpoints.record_rtt(server, rtt_s)
    endpoints.record_activity(1)
    assert endpoints.time_to_next_health_check_s(1) == 0
    endpoints.record_rtt(1, 0.002)
    assert endpoints.choose_node(1) == 1


def test_customers_of_a_dead_node_spread_evenly_over_the_others() -> None:
    nodes = NodeClient([f"http://127.0.0.1:{port}" for port in range(1, 5)])
    nodes.mark_down(1)
    chosen = [nodes.choose_node(customer) for customer in range(120)]
    assert [chosen.count(node) for node in range(4)] == [40, 0, 40, 40]
    assert all(chosen[customer] == customer % 4 for customer in range(0, 120, 2))
