"""Tests that clients fail over between two load balancers as browsers do."""

import asyncio

import pytest

from chandlery.bench.clients import failover
from chandlery.bench.clients.failover import Failover
from chandlery.bench.clients.http import Reply, RequestFailed

URLS = ("first", "second")


class Balancers:
    """Two fake balancer addresses, of which the first fails with `error`."""

    def __init__(self, error: BaseException) -> None:
        self.error: BaseException | None = error
        self.asked: list[str] = []

    async def send(self, url: str) -> Reply:
        self.asked.append(url)
        if url == "first" and self.error is not None:
            raise self.error
        return Reply(200, None, {})


@pytest.fixture(autouse=True)
def long_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "AVOID_S", 3600.0)


async def test_a_refused_connection_moves_the_request_and_is_avoided_for_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client, shop = Failover(), Balancers(RequestFailed(OSError(), sent=False))
    for _ in range(2):
        assert (await client.request(URLS, shop.send)).status == 200
    monkeypatch.setattr(failover, "AVOID_S", 0.0)
    shop.error = None
    await client.request(URLS, shop.send)
    assert shop.asked == ["first", "second", "second", "first"]


@pytest.mark.parametrize(
    "error", [RequestFailed(OSError(), sent=True), asyncio.CancelledError()]
)
async def test_a_request_that_may_have_arrived_moves_only_with_the_retry(
    error: BaseException,
) -> None:
    client, shop = Failover(), Balancers(error)
    with pytest.raises(type(error)):
        await client.request(URLS, shop.send)
    await client.request(URLS, shop.send)
    assert shop.asked == ["first", "second"]
