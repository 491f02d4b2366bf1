"""Tests of the admin port's Host header check, which prevents DNS rebinding."""

from typing import Any

import aiohttp
import pytest

from chandlery.node.app.admin import AdminServer
from chandlery.node.config import MetricsConfig
from tests.node.app.statuses import standing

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
async def test_admin_port_accepts_ip_addresses_and_allowed_host_names(
    host: str,
) -> None:
    assert await status_of(host) == 200


async def test_admin_port_rejects_unknown_host_name() -> None:
    assert await status_of("evil.example:9100") == 403


async def test_admin_port_on_all_interfaces_accepts_any_host_name() -> None:
    assert await status_of("node1:9100", listening="0.0.0.0") == 200


async def test_ready_lists_the_findings_of_a_halted_chain() -> None:
    collector: Any = None
    status = standing(ready=False)
    server = AdminServer(MetricsConfig(host="127.0.0.1"), lambda: status, collector)
    await server.start()
    try:
        url = f"http://127.0.0.1:{server.port}/ready"
        async with aiohttp.ClientSession() as session, session.get(url) as answer:
            assert answer.status == 503
            assert "no block" in (await answer.json())["findings"][0]
    finally:
        await server.stop()
