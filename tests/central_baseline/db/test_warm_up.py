"""Tests that a burst finds the shop's connections and prices ready."""

import asyncio
import secrets

import asyncpg
import pytest

from chandlery.central_baseline.db import orders
from chandlery.central_baseline.db.database import Database, ReadRouter
from chandlery.central_baseline.db.warm_up import WARM_CONNECTIONS_PER_POOL, warm_pools
from chandlery.central_baseline.shop.order_service import OrderService, PurchaseResult
from tests.central_baseline.client import no_database
from tests.central_baseline.db.test_orders import DESIGNS, buyers_of, request_for
from tests.central_baseline.waiting import until
from tests.central_baseline.web_shop import superuser_dsn

BACKENDS = "SELECT pid FROM pg_stat_activity WHERE application_name = $1"


@pytest.fixture
async def make_pool(shop):
    pools = []

    def make(name, size=8, **options):
        dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
        pools.append(Database(dsn, size, name, **options))
        return pools[-1]

    yield make
    for pool in pools:
        await pool.close()


async def test_pool_is_warmed_without_a_change_and_again_after_a_disconnect(make_pool):
    name = secrets.token_hex(4)
    admin = make_pool("admin", 1)
    writes = make_pool(name)
    state = "SELECT last_value, (SELECT sum(stock) FROM skus) FROM orders_id_seq"
    before = await admin.read(state)
    for _ in range(2):
        await warm_pools(writes, ReadRouter(admin))
        warm = await admin.read(BACKENDS, name)
        assert len(warm) == WARM_CONNECTIONS_PER_POOL
        burst = [writes.write("SELECT pg_backend_pid() AS pid") for _ in warm]
        assert {rows[0] for rows in await asyncio.gather(*burst)} == set(warm)
        for row in warm:
            await admin.read("SELECT pg_terminate_backend($1, 9000)", row["pid"])
        await until(lambda: writes.missing_connections(1))
    assert await admin.read(state) == before


async def test_pool_for_lookups_plans_once_and_uses_the_index_of_a_small_table(
    make_pool,
):
    pool = make_pool("lookups", 1, has_only_lookups=True)
    await pool.write("CREATE TEMP TABLE small (id int PRIMARY KEY)")
    await pool.write("ANALYZE small")
    [step, *_] = await pool.read("EXPLAIN SELECT * FROM small WHERE id = 1")
    assert step[0].startswith("Index")
    await pool.read("SELECT * FROM small WHERE id = $1", 1)
    [row] = await pool.read("SELECT sum(custom_plans) FROM pg_prepared_statements")
    assert row[0] == 0


async def test_idle_web_server_warms_its_read_pool_and_its_write_pool(make_pool):
    admin = make_pool("admin")
    async with asyncio.timeout(60):
        while True:
            if len(await admin.read(BACKENDS, "app1")) >= 2 * WARM_CONNECTIONS_PER_POOL:
                break
            await asyncio.sleep(0.1)


async def test_warm_up_leaves_scarce_connections_to_others(make_pool):
    name = secrets.token_hex(4)
    admin = make_pool("admin", 1)
    # The server does not enforce this limit on a superuser.
    await admin.write("ALTER ROLE SESSION_USER CONNECTION LIMIT 4")
    try:
        await warm_pools(make_pool(name), ReadRouter(admin))
    finally:
        await admin.write("ALTER ROLE SESSION_USER CONNECTION LIMIT -1")
    assert not await admin.read(BACKENDS, name)


async def test_warm_up_survives_a_database_that_is_down():
    down = Database(no_database(), 2, "test")
    await warm_pools(down, ReadRouter(down))
    assert down.missing_connections(WARM_CONNECTIONS_PER_POOL) == 2


async def test_first_purchases_share_one_price_query_and_look_up_no_types(
    shop, make_pool, monkeypatch
):
    monkeypatch.delattr(asyncpg.Connection, "_introspect_types")
    monkeypatch.delattr(orders, "read_data_to_validate_purchase")
    database = make_pool("test")
    service = OrderService(database)
    [buyer] = await buyers_of(shop, 1)
    requests = [await request_for(shop, design) for design in DESIGNS]
    results = await asyncio.gather(
        *(service.place_order(buyer, r, r.maximum_price) for r in requests[:2])
    )
    payment = sum(request.maximum_price for request in requests[2:])
    for _ in ("first attempt", "retry"):
        results += await service.place_order_batch(buyer, requests[2:], payment)
    assert all(isinstance(result, PurchaseResult) for result in results)
    references = [request.reference for request in requests]
    stored = await orders.read_orders_by_idempotency_keys(
        database, buyer.id, references
    )
    assert len(stored) == len(requests)
