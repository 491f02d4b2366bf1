"""Tests of batch orders over HTTP, and of references as idempotency keys."""

import asyncio
from typing import Any

import asyncpg

from tests.central_baseline.client import DESIGN, Answer, Client, fresh_reference
from tests.central_baseline.web_shop import superuser_dsn

OTHER = {"shape": 1, "size": 1, "scent": 1}


async def wanted(shop: Client, *designs: dict[str, int]) -> list[dict[str, Any]]:
    """Return requests for one candle of each design, each with a new reference."""
    return [
        {
            "reference": fresh_reference(),
            "design": design,
            "quantity": 1,
            "maximum_price": str(await shop.price(design)),
        }
        for design in designs
    ]


async def buy(shop: Client, token: str, orders: list[dict[str, Any]]) -> Answer:
    payment = str(sum(int(order["maximum_price"]) for order in orders))
    body = {"orders": orders, "payment": payment}
    return await shop.ask("POST", "/api/batches", body, token)


async def stock_of(shop: Client, design: dict[str, int]) -> int:
    shelf = (await shop.ask("GET", "/api/catalogue")).body["skus"]
    return next(int(sku["stock"]) for sku in shelf if sku["design"] == design)


async def test_retried_batch_returns_the_original_response(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    orders = await wanted(shop, DESIGN, OTHER, DESIGN)
    first = await buy(shop, token, orders)
    assert first.status == 201, first
    bought = first.body["orders"]
    assert [o["reference"] for o in bought] == [o["reference"] for o in orders]
    assert [o["id"] for o in bought] == sorted(o["id"] for o in bought)
    cancel = f"/api/orders/{bought[1]['id']}/cancel"
    assert (await shop.ask("POST", cancel, token=token)).status == 200
    again = await buy(shop, token, orders)
    assert (again.status, again.body) == (200, first.body)
    assert again.headers["Idempotency-Replayed"] == "true"


async def test_concurrent_batch_retries_create_each_order_once(shop: Client) -> None:
    token = (await shop.provision())[0]
    orders = await wanted(shop, OTHER, DESIGN)
    before = await stock_of(shop, OTHER)
    answers = await asyncio.gather(*(buy(shop, token, orders) for _ in range(10)))
    assert sorted(answer.status for answer in answers) == [200] * 9 + [201]
    assert len({str(answer.body) for answer in answers}) == 1
    assert await stock_of(shop, OTHER) == before - 1
    references = {order["reference"] for order in orders}
    audited = [o for o in await shop.all_orders() if o["reference"] in references]
    assert [order["replays"] for order in audited] == [9, 9]


async def test_batch_mixing_used_and_new_idempotency_keys_is_rejected(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    orders = await wanted(shop, DESIGN, OTHER)
    assert (await buy(shop, token, orders[:1])).status == 201
    before = await stock_of(shop, OTHER)
    refused = await buy(shop, token, orders)
    assert (refused.status, refused.reason) == (409, "already_placed")
    assert await stock_of(shop, OTHER) == before
    audited = [
        o for o in await shop.all_orders() if o["reference"] == orders[0]["reference"]
    ]
    assert [order["replays"] for order in audited] == [0]


async def test_batch_reusing_keys_with_different_orders_is_rejected(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    orders = await wanted(shop, DESIGN, OTHER)
    assert (await buy(shop, token, orders)).status == 201
    other = [{**orders[0], "quantity": 2}, orders[1]]
    refused = await buy(shop, token, other)
    assert (refused.status, refused.reason) == (409, "already_placed")


async def test_concurrent_batches_in_opposite_order_do_not_deadlock(
    shop: Client,
) -> None:
    """Each batch locks its rows in key order, so batches cannot deadlock."""
    tokens = await shop.provision(8)
    there = await wanted(shop, DESIGN, OTHER)
    batches = [
        [{**order, "reference": fresh_reference()} for order in orders]
        for orders in (there, there[::-1]) * 4
    ]
    pairs = zip(tokens, batches, strict=True)
    answers = await asyncio.gather(*(buy(shop, *pair) for pair in pairs))
    assert [answer.status for answer in answers] == [201] * 8


async def test_largest_batch_is_accepted_and_larger_bodies_return_413(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    sealed = "0x" + "5e" * 512
    orders = [
        {**order, "delivery": sealed} for order in await wanted(shop, *[DESIGN] * 16)
    ]
    assert (await buy(shop, token, orders)).status == 201
    more = [{**order, "reference": fresh_reference()} for order in orders * 4]
    assert (await buy(shop, token, more[:17])).reason == "batch_too_large"
    assert (await buy(shop, token, more[:33])).reason == "malformed_request"
    long = await buy(shop, token, more)
    assert (long.status, long.reason) == (413, "body_too_large")
    one = {**orders[0], "payment": "1", "delivery": "0x" + "5e" * 9_000}
    too_long = await shop.ask("POST", "/api/orders", one, token)
    assert (too_long.status, too_long.reason) == (413, "body_too_large")


async def test_malformed_batch_error_names_the_invalid_field(shop: Client) -> None:
    token = (await shop.provision())[0]
    [order] = await wanted(shop, DESIGN)
    for change, told in (
        ({"quantity": "many"}, "quantity"),
        ({"payment": "1"}, "payment"),
    ):
        refused = await buy(shop, token, [{**order, **change}])
        assert (refused.status, refused.reason) == (400, "malformed_request")
        assert f"'{told}'" in refused.body["error"]["message"]


# A reference permanently identifies one order, one change, or nothing.

RARE = {"shape": 4, "size": 1, "scent": 4}  # used by one test only
CLOSED = (409, "reference_closed", False)


async def close(shop: Client, token: str, reference: str) -> list[str]:
    """Close the reference and return the ids of its orders."""
    body = {"reference": reference}
    answer = await shop.ask("POST", "/api/references/close", body, token)
    assert answer.status == 200, answer
    return [order["id"] for order in answer.body["orders"]]


async def test_order_is_rejected_if_the_buyer_has_revoked_its_idempotency_key(
    shop: Client,
) -> None:
    alice, bob = await shop.provision(2)
    reference, price = fresh_reference(), await shop.price()
    assert await close(shop, alice, reference) == []
    assert await close(shop, alice, reference) == []
    late = await shop.buy(alice, reference, price=price)
    assert (late.status, late.reason, late.body["error"]["placed"]) == CLOSED
    order = {"design": DESIGN, "quantity": 1, "maximum_price": str(price)}
    batch = {
        "orders": [{**order, "reference": r} for r in (fresh_reference(), reference)],
        "payment": str(2 * price),
    }
    late = await shop.ask("POST", "/api/batches", batch, alice)
    assert (late.status, late.reason, late.body["error"]["placed"]) == CLOSED
    assert (await shop.ask("GET", "/api/orders", token=alice)).body["orders"] == []
    assert (await shop.buy(bob, reference, price=price)).status == 201


async def test_revoking_a_used_idempotency_key_returns_the_id_of_its_order(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    first = await shop.buy(token)
    reference = first.body["reference"]
    assert await close(shop, token, reference) == [first.body["id"]]
    assert (await shop.buy(token, reference)).body == first.body


async def test_only_the_newest_32_revoked_idempotency_keys_are_remembered(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    references = [fresh_reference() for _ in range(33)]
    for reference in references:
        await close(shop, token, reference)
    assert (await shop.buy(token, references[0])).status == 201
    assert (await shop.buy(token, references[1])).status == 409


async def test_revoking_a_malformed_idempotency_key_returns_400(shop: Client) -> None:
    token = (await shop.provision())[0]
    for reference in ("0x12", "12", "0x" + "00" * 33):
        body = {"reference": reference}
        answer = await shop.ask("POST", "/api/references/close", body, token)
        assert (answer.status, answer.reason) == (400, "malformed_request")


async def test_catalogue_change_with_idempotency_key_is_applied_once(
    shop: Client,
) -> None:
    owner = (await shop.provision(roles=["owner"]))[0]

    async def change(by: int, reference: str) -> tuple[int, int]:
        body = {"changes": [{"design": RARE, "change": by}], "reference": reference}
        answer = await shop.ask("POST", "/api/stock", body, owner)
        return answer.status, answer.status == 200 and answer.body["skus"][0]["stock"]

    reference = fresh_reference()
    # A rejection does not use it up.
    assert (await change(-(2**32), reference))[0] == 409
    _, stock = await change(5, reference)
    assert await change(5, reference) == (200, stock)
    assert await change(5, fresh_reference()) == (200, stock + 5)
    option = {"kind": "scent", "name": "rain", "reference": fresh_reference()}
    added = [await shop.ask("POST", "/api/options", option, owner) for _ in range(2)]
    assert [answer.body for answer in added] == [added[0].body] * 2
    assert added[0].status == 200
    scents = (await shop.ask("GET", "/api/catalogue")).body["scents"]
    assert scents.count("rain") == 1
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    await sql.execute("DELETE FROM options WHERE name = 'rain'")
    await sql.close()
