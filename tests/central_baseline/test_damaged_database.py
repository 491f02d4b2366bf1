"""Tests that damaged and outdated databases are reported and replaced."""

import asyncio
import shutil
import time
from typing import Any

import asyncpg
import pytest

from chandlery.central_baseline.database_status import DAMAGED_DATA, NOT_REPLICATING
from chandlery.central_baseline.operations import deployment_status
from chandlery.central_baseline.servers.patroni import LEADER_LEASE_S
from tests.central_baseline.client import client_of
from tests.central_baseline.test_backup import Shop, flip_bit, new_shop, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

INDEX = "orders_account_id_reference_key"
NODES = ("db1", "db2", "db3")


async def sql_on(shop: Shop, node: str, *statements: str) -> Any:
    addresses = shop.rung.admin["dsn"].rpartition("@")[2].partition("/")[0].split(",")
    address = addresses[NODES.index(node) if node in NODES else 0]
    password = shop.rung.layout.secrets().superuser
    connection = await asyncpg.connect(
        f"postgresql://chandlery:{password}@{address}/shop"
    )
    try:
        return [await connection.fetchval(one) for one in statements][-1]
    finally:
        connection.terminate()


async def damage_index(shop: Shop, *nodes: str) -> None:
    """Flip one bit in a page that every order needs, and that is not in the cache."""
    await shop.sql("CREATE EXTENSION pg_buffercache", "CHECKPOINT")
    position = await shop.sql("SELECT pg_current_wal_lsn()::text")
    for node in nodes:
        is_behind = (
            f"SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() < '{position}'"
        )
        while await sql_on(shop, node, is_behind):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        name = await sql_on(
            shop,
            node,
            "SELECT count(pg_buffercache_evict(bufferid)) FROM pg_buffercache "
            f"WHERE relfilenode = pg_relation_filenode('{INDEX}')",
            f"SELECT pg_relation_filepath('{INDEX}')",
        )
        flip_bit(shop.folder / node / "data" / name, 2 * 8192 - 40)


async def read_damaged_page(shop: Shop, node: str) -> None:
    query = "SELECT reference FROM orders ORDER BY account_id, reference"
    with pytest.raises(asyncpg.DataCorruptedError):
        await sql_on(shop, node, "SET enable_sort = off", query)


async def healthy_cluster(shop: Shop) -> str:
    """Wait for a primary with two synchronous standbys, and return its name."""
    status: dict[str, Any] = {}

    def is_healthy() -> bool:
        status.clear()
        status.update(deployment_status(shop.folder))
        return len(status.get("copies", ())) == 2 and "database_problems" not in status

    await until(is_healthy)
    return str(status["primary"])


@pytest.mark.long
async def test_orders_succeed_within_two_leases_of_a_flipped_bit_on_the_primary(
    tmp_path_factory,
):
    shop = new_shop("replicated", tmp_path_factory)
    async with shop.running():
        orders = await shop.buy(5)
        primary = await healthy_cluster(shop)
        async with client_of(shop.rung) as client:
            [token] = await client.provision()
            price = await client.price()
            await damage_index(shop, primary)
            assert (await client.buy(token, price=price)).status >= 500
            deadline_s = time.monotonic() + 2 * LEADER_LEASE_S
            while (await client.buy(token, price=price)).status != 201:
                assert time.monotonic() < deadline_s
                await asyncio.sleep(0.5)
        await until((shop.folder / primary / "damaged-data/PG_VERSION").exists)
        assert await healthy_cluster(shop) != primary
        assert await shop.orders() > orders


@pytest.mark.long
async def test_cluster_without_an_intact_node_is_rebuilt_from_a_repaired_primary(
    tmp_path_factory,
):
    shop = new_shop("replicated", tmp_path_factory)
    async with shop.running():
        orders = await shop.buy(5)
        primary = await healthy_cluster(shop)
        await damage_index(shop, *NODES)
        for node in NODES:
            (shop.folder / node / "damaged").touch()
        await read_damaged_page(shop, primary)
        code, status = await shop.status()
        assert code == 1
        assert status["database_problems"] == dict.fromkeys(NODES, DAMAGED_DATA)
        await shop.sql(f"REINDEX INDEX {INDEX}")
        assert await healthy_cluster(shop) == primary
        assert len(list(shop.folder.glob("db*/damaged-data"))) == 2
        orders |= await shop.buy(1)

        # With the primary and one standby damaged, only the third node may lead.
        intact, standby = (node for node in NODES if node != primary)
        for node in (primary, standby):
            (shop.folder / node / "damaged").touch()
        await until(lambda: not list(shop.folder.glob("db*/damaged")))
        assert await healthy_cluster(shop) == intact
        assert await shop.orders() == orders


@pytest.mark.long
async def test_standby_without_the_needed_wal_fails_status_until_it_is_cloned(
    tmp_path_factory,
):
    shop = new_shop("replicated", tmp_path_factory)
    async with shop.running():
        primary = await healthy_cluster(shop)
        standby, other = (node for node in NODES if node != primary)
        await shop.rung.control("kill", component=standby, restart_after_s=-1)
        for _ in range(3):
            await shop.buy(1)
            needed = await shop.sql("SELECT pg_walfile_name(pg_switch_wal())")
        await shop.buy(1)
        await shop.sql("CHECKPOINT")
        for path in (shop.folder / primary / "data/pg_wal").glob("?" * 24):
            if path.name < needed:
                path.unlink()
        await shop.rung.control("restart", component=standby)
        log = shop.rung.layout.log_file(standby)
        await until(lambda: "has already been removed" in log.read_text())
        code, status = await shop.status()
        assert (code, status["database_problems"]) == (1, {standby: NOT_REPLICATING})
        assert status["copies"] == [other]
    shutil.rmtree(shop.folder / standby / "data")
    async with shop.running():
        await healthy_cluster(shop)


@pytest.mark.long
async def test_damaged_sole_database_is_restored_with_all_orders(tmp_path_factory):
    shop = new_shop("single", tmp_path_factory)
    async with shop.running("--backup", shop.backup):
        orders = await shop.buy(5)
        await damage_index(shop, "database")
        await read_damaged_page(shop, "database")
        code, status = await shop.status()
        assert code == 1
        assert "central restore" in status["meaning"][0]
    await shop.restored()
    async with shop.running():
        assert await shop.orders() == orders
        await shop.buy(1)
        assert (await shop.status())[0] == 0
