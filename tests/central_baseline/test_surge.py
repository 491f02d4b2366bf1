"""Tests that autoscaling adds and removes servers during a surge, with no rejected
requests.
"""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings
from tests.central_baseline.client import UpRung, client_of
from tests.central_baseline.conftest import UP_TIMEOUT_S
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.web_shop import superuser_dsn


@pytest.fixture
def rung(tmp_path: Path) -> Iterator[UpRung]:
    folder = tmp_path / "surge"
    settings = DeploymentSettings("horizontal", folder, servers=1, autoscale=3)
    daemon.start_daemon(settings, UP_TIMEOUT_S)
    yield UpRung("horizontal", folder)
    daemon.stop_deployment(folder)


async def make_commits_slow(rung: UpRung) -> None:
    """Simulate a slow disk, so that requests stay in flight even on a fast machine."""
    sql = await asyncpg.connect(superuser_dsn(rung.layout, rung.admin["dsn"]))
    try:
        await sql.execute("ALTER SYSTEM SET commit_siblings = 0")
        await sql.execute("ALTER SYSTEM SET commit_delay = 20000")  # microseconds
        await sql.execute("SELECT pg_reload_conf()")
    finally:
        await sql.close()


async def until_servers(rung: UpRung, count: int) -> None:
    async with asyncio.timeout(120):
        seen = -1
        while seen != count:
            await asyncio.sleep(0.5)
            listing = await rung.control("list")
            seen = sum(
                c["role"] == "web" and c["state"] == "running"
                for c in listing["components"]
            )


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_autoscaler_scales_out_and_in_with_load_and_logs_total_server_uptime(
    rung: UpRung,
) -> None:
    async with client_of(rung) as client:
        tokens = await client.provision(24)
        await make_commits_slow(rung)
        async with Shoppers(client, tokens, reading=True) as shoppers:
            await until_servers(rung, 3)
            await shoppers.until_acknowledged(200)
        async with Shoppers(client, tokens[:1], reading=True) as quiet:
            await until_servers(rung, 1)
        await assert_books_match(client, shoppers.history)
    for history in (shoppers.history, quiet.history):
        assert set(history.statuses) == {"201"}
        assert history.failed_gets == []
    lines = rung.layout.log_file("server-hours").read_text().splitlines()
    bill = [json.loads(line) for line in lines]
    assert bill[0]["wanted"] > bill[0]["servers"]
    assert bill[-1]["wanted"] < bill[-1]["servers"]
    paid = [line["server_seconds"] for line in bill]
    assert paid == sorted(paid)
