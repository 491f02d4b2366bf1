"""Tests of the admin port's Host header check, which prevents DNS rebinding."""

from typing import Any

import aiohttp
import pytest

from chandlery.node.app.admin import AdminServer
from chandlery.node.config import MetricsConfig

STATUS = {"ready": True, "head": {"height": 5}}


async def status_of(host: str, listening: str = "127.0.0.1") -> int:
    """Return the HTTP status of a request with the given Host header."""
    collector: Any = None
    config = MetricsConfig(host=listening)
    server = AdminServer(config, lambda: STATUS, collector, ["node.example"])
    await server.start()
    url = f"http://127.0.0.1:{server.port}/ready"
    try:
        async with (
            aiohttp.ClientSession() as session,
            session.get(url, headers={"Host": host}) as answer,
        ):
            return answer.status
    finally:
        await server.stop()


@pytest.mark.parametrize(
    "host", ["localhost:9100", "127.0.0.1", "192.168.1.7:9100", "[::1]", "node.example"]
)
async def test_scrapers_reach_it_by_address_and_by_the_names_allowed(host: str) -> None:
    assert await status_of(host) == 200


async def test_a_name_that_was_made_to_lead_here_is_refused() -> None:
    assert await status_of("evil.example:9100") == 403


async def test_where_others_may_reach_it_they_call_it_what_they_like() -> None:
    assert await status_of("node1:9100", listening="0.0.0.0") == 200
