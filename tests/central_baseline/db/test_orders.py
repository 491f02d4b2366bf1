"""Tests of committing several customers' purchases in one database transaction."""

import asyncio
import os
from collections.abc import AsyncIterator
from dataclasses import replace

import asyncpg
import pytest

from chandlery.central_baseline.db import accounts, orders
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseOverloaded,
    ProductLockedError,
    StaleReadError,
    UnusableIdempotencyKeyError,
)
from chandlery.central_baseline.db.orders import Purchase
from chandlery.central_baseline.shop import locked_products
from chandlery.central_baseline.shop.order_service import (
    OrderService,
    PurchaseResult,
    validate_purchase,
)
from chandlery.shop_contract.rules import (
    Design,
    OrderRequest,
    Rejection,
    RejectionReason,
)
from tests.central_baseline.client import Client
from tests.central_baseline.web_shop import superuser_dsn

DESIGNS = [Design(1, 1, scent) for scent in (3, 0, 2, 1)]


@pytest.fixture
async def database(shop: Client) -> AsyncIterator[Database]:
    found = Database(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]), 8, "test")
    yield found
    await found.close()


async def buyers_of(shop: Client, count: int) -> list[Account]:
    tokens = await shop.provision(count)
    profiles = [await shop.ask("GET", "/api/profile", token=t) for t in tokens]
    return [
        Account(int(p.body["account"]), p.body["name"], frozenset()) for p in profiles
    ]


async def request_for(shop: Client, design: Design) -> OrderRequest:
    at = {"shape": design.shape, "size": design.size, "scent": design.scent}
    return OrderRequest(design, 1, await shop.price(at), os.urandom(32))


async def purchase_of(
    database: Database, buyer: Account, request: OrderRequest
) -> Purchase:
    seen = await orders.read_data_to_validate_purchase(
        database, buyer.id, request.reference, request.design
    )
    payment = request.maximum_price * request.quantity
    decided = validate_purchase(buyer, request, payment, seen)
    assert isinstance(decided, Purchase)
    return decided


async def test_account_missing_on_a_replica_reads_as_empty_profile_and_zero_balance(
    database: Database,
) -> None:
    lacking = Account(10**12, "not replayed yet", frozenset())
    profile = await accounts.read_profile(database, lacking.id)
    assert profile == accounts.AccountProfile(None, 0)
    assert await accounts.read_withdrawable_balance(database, lacking) == 0


async def test_batch_insert_returns_the_matching_order_for_each_purchase(
    shop: Client, database: Database
) -> None:
    buyers = await buyers_of(shop, len(DESIGNS))
    wanted = [await request_for(shop, design) for design in DESIGNS]
    bought = [
        await purchase_of(database, buyer, request)
        for buyer, request in zip(buyers, wanted, strict=True)
    ]
    placed = await orders.insert_purchases(database, bought)
    found = [(each.order.buyer, each.order.reference) for each in placed if each]
    assert found == [
        (str(p.account_id), p.validated_order.order.reference) for p in bought
    ]
    stored = [await orders.read_order(database, each.id) for each in placed if each]
    assert stored == placed


async def test_batch_insert_skips_purchases_with_duplicate_idempotency_key(
    shop: Client, database: Database
) -> None:
    """This holds even if the retry orders something different."""
    [buyer] = await buyers_of(shop, 1)
    request = await request_for(shop, DESIGNS[0])
    first = await purchase_of(database, buyer, request)
    other = await purchase_of(database, buyer, replace(request, quantity=2))
    placed = await orders.insert_purchases(database, [first, other, first])
    assert placed[0] is not None
    assert placed[0].order.quantity == 1
    assert placed[1:] == [None, None]
    again = await orders.insert_purchase(database, first)
    assert (again.id, again.purchase_retry_count) == (placed[0].id, 1)


async def test_retried_and_new_purchases_share_one_transaction(
    shop: Client, database: Database
) -> None:
    [buyer] = await buyers_of(shop, 1)
    requests = [await request_for(shop, design) for design in DESIGNS]
    bought = [await purchase_of(database, buyer, request) for request in requests]
    earlier = await orders.insert_purchases(database, bought[:2])
    stock_sql = "SELECT sum(stock) AS stock FROM skus"
    [before] = await database.read(stock_sql)

    placed = await orders.insert_purchases(database, bought)

    assert [each.purchase_retry_count for each in placed] == [1, 1, 0, 0]
    assert [each.id for each in placed[:2]] == [each.id for each in earlier]
    assert (await database.read(stock_sql))[0]["stock"] == before["stock"] - 2
    transactions = await database.read(
        "SELECT DISTINCT xmin::text FROM orders WHERE account_id = $1", buyer.id
    )
    assert len(transactions) == 1


async def test_locked_product_delays_only_its_own_purchases(
    shop: Client, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locked_products, "LOCK_TIMEOUT_MS", 600_000)
    [buyer] = await buyers_of(shop, 1)
    service = OrderService(database)
    locked, *others = [await request_for(shop, design) for design in DESIGNS]
    cart = [replace(each, reference=os.urandom(32)) for each in (*others, locked)]
    total = sum(each.maximum_price for each in cart)
    async with database.transaction() as operator:
        await operator.execute(
            "UPDATE skus SET stock = stock + 1 WHERE (shape, size, scent) = (1, 1, 3)"
        )
        waiting = [
            asyncio.create_task(service.place_order(buyer, locked, None)),
            asyncio.create_task(service.place_order_batch(buyer, cart, total)),
        ]
        placed = await asyncio.gather(
            *(service.place_order(buyer, request, None) for request in others)
        )
        assert [each.order.design for each in placed] == DESIGNS[1:]
        assert not any(task.done() for task in waiting)

        monkeypatch.setattr(locked_products, "LOCK_TIMEOUT_MS", 0)
        for task in waiting:
            with pytest.raises(DatabaseOverloaded):
                await task
        monkeypatch.setattr(locked_products, "LOCK_TIMEOUT_MS", 600_000)
        again = asyncio.create_task(service.place_order(buyer, locked, None))
    assert not (await again).is_idempotent_replay


async def test_batch_sets_a_locked_product_aside_and_commits_the_rest_together(
    shop: Client, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No cart takes part, so only the batch can discover the lock."""
    monkeypatch.setattr(locked_products, "LOCK_TIMEOUT_MS", 0)
    [buyer] = await buyers_of(shop, 1)
    service = OrderService(database)
    requests = [await request_for(shop, design) for design in DESIGNS]
    purchases = [await purchase_of(database, buyer, each) for each in requests]
    async with database.transaction() as operator:
        await operator.execute(
            "UPDATE skus SET stock = stock + 1 WHERE (shape, size, scent) = (1, 1, 3)"
        )
        refused, *placed = await service._insert_purchases(purchases)

        assert isinstance(refused, ProductLockedError)
        assert [each.order.design for each in placed] == DESIGNS[1:]
        # The web server now knows of the lock, and keeps the product out of batches.
        with pytest.raises(DatabaseOverloaded, match="has locked the product"):
            await service._locked_products.wait_until_unlocked(DESIGNS[:1])
        await service._locked_products.wait_until_unlocked(DESIGNS[1:])
    transactions = await database.read(
        "SELECT count(*) FROM orders WHERE account_id = $1 GROUP BY xmin::text",
        buyer.id,
    )
    assert [row["count"] for row in transactions] == [len(placed)]


CANCEL_SQL = """
SELECT FROM orders o, move_order(o.id, o.account_id, 'cancel', o.status, o.deadline_s,
    'cancelled', 0, 0, 0, 0, o.quantity, NULL)
WHERE o.id = $1
"""
BLOCKS_ANOTHER_TRANSACTION_SQL = """
SELECT EXISTS (SELECT FROM pg_locks
    WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid)))
"""


async def until_blocked(task: asyncio.Task, blocker: asyncpg.Connection) -> None:
    while not await blocker.fetchval(BLOCKS_ANOTHER_TRANSACTION_SQL):
        assert not task.done(), task.result()
        await asyncio.sleep(0.01)


async def test_purchase_waits_for_a_cancellation_instead_of_being_refused(
    shop: Client, database: Database
) -> None:
    [buyer] = await buyers_of(shop, 1)
    request = await request_for(shop, DESIGNS[0])
    unpaid = await OrderService(database).place_order(buyer, request, None)
    purchase = await purchase_of(database, buyer, await request_for(shop, DESIGNS[0]))
    async with database.transaction() as cancellation:
        await cancellation.execute(CANCEL_SQL, unpaid.stored_order.id)
        batch = asyncio.create_task(orders.insert_purchases(database, [purchase]))
        await until_blocked(batch, cancellation)
    assert await batch != [None]


async def test_cancellation_that_waits_for_a_locked_product_holds_up_no_batch(
    shop: Client, database: Database
) -> None:
    [buyer] = await buyers_of(shop, 1)
    request = await request_for(shop, DESIGNS[0])
    unpaid = await OrderService(database).place_order(buyer, request, None)
    async with database.transaction() as operator:
        await operator.execute("SELECT FROM skus FOR UPDATE")
        cancellation = asyncio.create_task(
            database.write(CANCEL_SQL, unpaid.stored_order.id)
        )
        await until_blocked(cancellation, operator)
        assert await orders.find_locked_products(database, DESIGNS) == set(DESIGNS)
    await cancellation


async def test_revoked_idempotency_key_rolls_back_the_whole_batch_insert(
    shop: Client, database: Database
) -> None:
    buyers = await buyers_of(shop, 2)
    request = await request_for(shop, DESIGNS[0])
    both = [await purchase_of(database, buyer, request) for buyer in buyers]
    assert (
        await orders.close_idempotency_key(database, buyers[1].id, request.reference)
        == []
    )
    with pytest.raises(StaleReadError):
        await orders.insert_purchases(database, both)
    for buyer in buyers:
        assert (
            await orders.read_orders_by_idempotency_keys(
                database, buyer.id, [request.reference]
            )
            == []
        )
    with pytest.raises(UnusableIdempotencyKeyError):
        await orders.insert_purchase(database, both[1])


async def test_batch_insert_skips_a_purchase_whose_idempotency_key_is_locked(
    shop: Client, database: Database
) -> None:
    buyers = await buyers_of(shop, 2)
    request = await request_for(shop, DESIGNS[0])
    first, second = [await purchase_of(database, buyer, request) for buyer in buyers]
    other = await asyncpg.connect(
        superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    )
    async with other.transaction():
        await other.execute(
            "SELECT take_turns($1, $2)", first.account_id, [request.reference]
        )
        placed = await orders.insert_purchases(database, [first, second])
    await other.close()
    assert placed[0] is None
    assert placed[1] is not None


async def test_rejected_purchase_does_not_fail_concurrent_purchases(
    shop: Client, database: Database
) -> None:
    buyers = await buyers_of(shop, len(DESIGNS))
    prefix = f"homeless{os.urandom(4).hex()}-"
    made = await shop.admin("POST", "/admin/provision", {"prefix": prefix, "count": 1})
    homeless = Account(int(made.body["accounts"][0]["account"]), prefix, frozenset())
    wanted = [await request_for(shop, design) for design in DESIGNS]
    seller = OrderService(database)

    async def sell(buyer: Account, request: OrderRequest) -> PurchaseResult | Rejection:
        new = replace(request, reference=os.urandom(32))
        return await seller.place_order(buyer, new, request.maximum_price)

    for _ in range(2):  # In the second pass, all prices are cached.
        sold = await asyncio.gather(
            *map(sell, buyers, wanted), sell(homeless, wanted[0])
        )
        assert sold.pop() == Rejection(RejectionReason.MISSING_DELIVERY)
        assert all(
            isinstance(each, PurchaseResult) and not each.is_idempotent_replay
            for each in sold
        )
