"""Tests, using the app servers' counters, that the cache saves catalogue reads."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.test_replicated import until_healthy


@pytest.fixture
async def client(whole_rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(whole_rung) as found:
        await until_healthy(found)
        yield found


async def hits(client: Client) -> list[float]:
    """Return each app server's number of cache hits."""
    found = []
    for base in client.rung.admin["urls"]:
        text = (await client.ask("GET", base + "/metrics")).body.decode()
        start = 'shop_cache_total{result="hit"} '
        counts = [line for line in text.splitlines() if line.startswith(start)]
        found.append(float(counts[0].split()[1]) if counts else 0.0)
    return found


async def test_every_app_server_gets_catalogue_cache_hits(
    client: Client,
) -> None:
    """Each hit replaces one query. shop/test_cache.py counts them exactly."""
    before = now = await hits(client)
    async with asyncio.timeout(60):
        while not all(b > a for a, b in zip(before, now, strict=True)):
            for _ in range(10):
                assert (await client.ask("GET", "/api/catalogue")).status == 200
            now = await hits(client)
