"""Tests of the `database` topology, in which app and database fail independently."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import asyncpg
import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.rungs import WebServerSizing
from chandlery.common.processes.component import SharedMemorySegments
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import up
from tests.central_baseline.load import Shoppers, assert_books_match
from tests.central_baseline.web.routes.test_outages import Outage
from tests.central_baseline.web_shop import superuser_dsn


@pytest.fixture(scope="module")
def rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    folder = tmp_path_factory.mktemp("database-kills")
    yield up(folder, "database")
    daemon.stop_deployment(folder)


@pytest.fixture
async def client(rung: UpRung) -> AsyncIterator[Client]:
    async with client_of(rung) as found:
        yield found


@pytest.mark.parametrize("component", ["app1", "database"])
async def test_killing_app_or_database_loses_no_acknowledged_order(
    client: Client, component: str
) -> None:
    tokens = await client.provision(8)
    before = await client.rung.component(component)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(40)
        await client.rung.control("kill", component=component)
        await client.rung.until(component, "running", before["restarts"] + 1)
        await shoppers.until_acknowledged(40)
    await assert_books_match(client, shoppers.history)


async def test_app_server_reports_and_survives_a_database_outage(
    client: Client,
) -> None:
    token = (await client.provision())[0]
    price = await client.price()
    app_before = await client.rung.component("app1")
    memory = SharedMemorySegments()
    memory.record_mapped_segments([(await client.rung.component("database"))["pid"]])
    assert memory.posix_files
    assert all(file.exists() for file in memory.posix_files)
    await client.rung.control("kill", component="database", restart_after_s=-1)
    assert not [file for file in memory.posix_files if file.exists()]
    assert memory.sysv_ids.isdisjoint(system_v_ids())
    refused = await client.buy(token, price=price)
    assert (refused.status, refused.reason) in {
        (503, "database_unavailable"),
        (503, "outcome_unknown"),
    }
    assert (await client.ask("GET", "/ready")).status == 503
    assert (await client.ask("GET", "/live")).status == 200
    await client.rung.control("restart", component="database")
    assert (await client.buy(token, price=price)).status == 201
    assert (await client.rung.component("app1"))["pid"] == app_before["pid"]


def system_v_ids() -> set[int]:
    """Return the ids of this machine's System V shared memory segments."""
    lines = Path("/proc/sysvipc/shm").read_text().splitlines()[1:]
    return {int(line.split()[1]) for line in lines}


async def test_writes_waiting_for_synchronous_replication_do_not_block_reads(
    client: Client,
) -> None:
    """Without a standby, each write blocks while holding a connection."""
    most = WebServerSizing().db_pool_size
    tokens = await client.provision(most + 4)
    change = {"delivery": "0x0b"}
    dsn = superuser_dsn(client.rung.layout, client.rung.admin["dsn"])
    sql, probe = await asyncpg.connect(dsn), await asyncpg.connect(dsn)
    outage = Outage(sql, probe)
    try:
        await outage.begin()
        writes = [
            asyncio.create_task(
                client.ask("PUT", "/api/profile/delivery", change, token)
            )
            for token in tokens
        ]
        await _until_waiting(sql, most + 1)  # The probe's commit waits too.
        assert (await client.ask("GET", "/api/catalogue")).status == 200
        assert (await client.ask("GET", "/ready")).status == 200
    finally:
        await outage.end()
        await probe.close()
        await sql.close()
    answers = await asyncio.gather(*writes)
    assert {answer.status for answer in answers} <= {200, 503}


async def _until_waiting(sql: asyncpg.Connection, count: int) -> None:
    """Wait until `count` commits are waiting for a standby."""
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    async with asyncio.timeout(60):
        while True:
            if await sql.fetchval(waiting) >= count:
                return
            await asyncio.sleep(0.05)


async def test_paused_database_stalls_orders_without_losing_any(client: Client) -> None:
    tokens = await client.provision(4)
    async with Shoppers(client, tokens) as shoppers:
        await shoppers.until_acknowledged(10)
        await client.rung.control("pause", component="database")
        assert (await client.rung.component("database"))["state"] == "paused"
        stalled = len(shoppers.history.acknowledged)
        await asyncio.gather(
            *(client.ask("GET", "/live") for _ in range(20))  # the app still answers
        )
        assert len(shoppers.history.acknowledged) <= stalled + len(tokens)
        await client.rung.control("resume", component="database")
        await shoppers.until_acknowledged(10)
    await assert_books_match(client, shoppers.history)
