"""Tests of accounts, sessions, owner permissions and authenticated routes."""

import os
from typing import Any

import asyncpg
import pytest

from chandlery.central_baseline.db.accounts import token_digest
from chandlery.central_baseline.web.openapi import build_openapi_document
from chandlery.central_baseline.web.orders import BODYLESS_ORDER_ACTIONS_BY_NAME
from tests.central_baseline.client import DESIGN, Client, fresh_reference
from tests.central_baseline.web_shop import superuser_dsn

PASSWORD = "correct horse battery"


def fresh_name() -> str:
    return f"p{os.urandom(6).hex()}"


async def test_customer_can_register_log_in_and_log_out(shop: Client) -> None:
    credentials = {"name": fresh_name(), "password": PASSWORD}
    made = await shop.ask("POST", "/api/accounts", credentials)
    assert made.status == 201
    cookie = made.headers["Set-Cookie"]
    assert "HttpOnly" in cookie
    assert "SameSite=Lax" in cookie
    again = await shop.ask("POST", "/api/accounts", credentials)
    assert (again.status, again.reason) == (409, "name_taken")
    entered = await shop.ask("POST", "/api/session", credentials)
    token = entered.body["token"]
    assert entered.body["account"] == made.body["account"]
    profile = await shop.ask("GET", "/api/profile", token=token)
    assert profile.body["name"] == credentials["name"]
    assert (await shop.ask("DELETE", "/api/session", token=token)).status == 204
    assert (await shop.ask("GET", "/api/profile", token=token)).status == 401


async def test_expired_sessions_are_deleted_when_new_ones_are_created(
    shop: Client,
) -> None:
    credentials = {"name": fresh_name(), "password": PASSWORD}
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    age = "UPDATE sessions SET expires_at = 'epoch' WHERE token_hash = $1"
    left = "SELECT count(*) FROM sessions WHERE expires_at < now()"
    try:
        for path in ("/api/accounts", "/api/session", "/api/session"):
            entered = await shop.ask("POST", path, credentials)
            assert await sql.fetchval(left) == 0
            await sql.execute(age, token_digest(entered.body["token"]))
        assert await sql.fetchval(left) == 1
        await shop.provision()
        assert await sql.fetchval(left) == 0
    finally:
        await sql.close()


async def test_wrong_password_and_unknown_name_get_identical_responses(
    shop: Client,
) -> None:
    credentials = {"name": fresh_name(), "password": PASSWORD}
    await shop.ask("POST", "/api/accounts", credentials)
    wrong = await shop.ask(
        "POST", "/api/session", {**credentials, "password": "wrong horse"}
    )
    nobody = await shop.ask(
        "POST", "/api/session", {**credentials, "name": fresh_name()}
    )
    assert (wrong.status, wrong.body) == (401, nobody.body)


async def test_login_is_rate_limited_after_five_failures(shop: Client) -> None:
    credentials = {"name": fresh_name(), "password": PASSWORD}
    await shop.ask("POST", "/api/accounts", credentials)
    for _ in range(5):
        guess = {**credentials, "password": "wrong horse"}
        assert (await shop.ask("POST", "/api/session", guess)).status == 401
    stopped = await shop.ask("POST", "/api/session", credentials)
    assert (stopped.status, stopped.reason) == (429, "too_many_attempts")


async def test_cookie_authenticated_write_requires_the_csrf_token(shop: Client) -> None:
    credentials = {"name": fresh_name(), "password": PASSWORD}
    made = (await shop.ask("POST", "/api/accounts", credentials)).body
    cookie = {"Cookie": f"session={made['token']}"}
    assert (await shop.ask("GET", "/api/profile", headers=cookie)).status == 200
    body = {"delivery": "0x0104"}
    forged = await shop.ask("PUT", "/api/profile/delivery", body, headers=cookie)
    assert (forged.status, forged.reason) == (403, "csrf_token_missing")
    guessed = {**cookie, "X-CSRF-Token": "0" * 32}
    assert (
        await shop.ask("PUT", "/api/profile/delivery", body, headers=guessed)
    ).status == 403
    ours = {**cookie, "X-CSRF-Token": made["csrf_token"]}
    done = await shop.ask("PUT", "/api/profile/delivery", body, headers=ours)
    assert (done.status, done.body) == (200, {"version": 1})


async def test_each_delivery_address_change_increments_the_profile_version(
    shop: Client,
) -> None:
    token = (await shop.provision())[0]
    for version, delivery in enumerate(("0x01", "0x02"), start=1):
        reply = await shop.ask(
            "PUT", "/api/profile/delivery", {"delivery": delivery}, token
        )
        assert reply.body == {"version": version}
        seen = (await shop.ask("GET", "/api/profile", token=token)).body
        assert (seen["delivery"], seen["version"]) == (delivery, version)


async def test_malformed_authorization_header_returns_401(shop: Client) -> None:
    for header in ("Bearer", "Bearer ", "Basic abc", "Bearer " + "x" * 65, "x"):
        reply = await shop.ask("GET", "/api/profile", headers={"Authorization": header})
        assert (reply.status, reply.reason) == (401, "not_signed_in")


async def test_invalid_name_or_password_length_returns_400(shop: Client) -> None:
    for credentials in (
        {"name": "ab", "password": PASSWORD},
        {"name": "a b c", "password": PASSWORD},
        {"name": fresh_name(), "password": "short"},
        {"name": fresh_name(), "password": "x" * 129},
    ):
        assert (await shop.ask("POST", "/api/accounts", credentials)).status == 400


# Ownership of the shop is transferred over HTTP in two steps.


async def name_of(shop: Client, token: str) -> str:
    return str((await shop.ask("GET", "/api/profile", token=token)).body["name"])


async def owed(shop: Client, token: str) -> int:
    return int((await shop.ask("GET", "/api/owed", token=token)).body["amount"])


async def test_ownership_transfer_leaves_earlier_proceeds_with_the_old_owner(
    shop: Client,
) -> None:
    old = (await shop.provision(roles=["owner"]))[0]
    new, buyer = await shop.provision(2)
    staff = (await shop.provision(roles=["moulder", "courier"]))[0]
    order = f"/api/orders/{(await shop.buy(buyer)).body['id']}"
    for step in ("mould", "ship", "deliver"):
        done = await shop.ask("POST", f"{order}/{step}", token=staff)
        assert done.status == 200
    in_till = await owed(shop, old)
    assert in_till >= int(done.body["total"])

    offer = {"name": await name_of(shop, new)}
    assert (await shop.ask("PUT", "/api/ownership", offer, new)).status == 403
    offered = await shop.ask("PUT", "/api/ownership", offer, old)
    assert (offered.status, offered.body) == (200, {"offered_to": offer["name"]})
    for other in (buyer, old):
        refused = await shop.ask("POST", "/api/ownership/accept", token=other)
        assert (refused.status, refused.reason) == (403, "not_authorized")
    taken = await shop.ask("POST", "/api/ownership/accept", token=new)
    assert (taken.status, taken.body["roles"]) == (200, ["owner"])

    change = {"changes": [{"design": DESIGN, "change": 1}]}
    assert (await shop.ask("POST", "/api/stock", change, old)).status == 403
    assert (await shop.ask("POST", "/api/stock", change, new)).status == 200
    assert (await owed(shop, old), await owed(shop, new)) == (in_till, 0)
    assert (await shop.ask("POST", "/api/withdraw", token=old)).status == 200
    assert (await shop.admin("GET", "/admin/ledger")).body["conserved"] is True
    again = await shop.ask("POST", "/api/ownership/accept", token=new)
    assert again.status == 403


async def test_shop_ownership_transfer_can_be_cancelled_and_needs_a_valid_recipient(
    shop: Client,
) -> None:
    owner = (await shop.provision(roles=["owner"]))[0]
    heir = (await shop.provision())[0]
    offer = {"name": await name_of(shop, heir)}
    assert (await shop.ask("PUT", "/api/ownership", offer, owner)).status == 200
    withdrawn = await shop.ask("PUT", "/api/ownership", {"name": None}, owner)
    assert (withdrawn.status, withdrawn.body) == (200, {"offered_to": None})
    refused = await shop.ask("POST", "/api/ownership/accept", token=heir)
    assert refused.reason == "not_authorized"
    for nobody in ("nobody-at-all", "till"):
        unknown = await shop.ask("PUT", "/api/ownership", {"name": nobody}, owner)
        assert (unknown.status, unknown.reason) == (422, "invalid_account")


async def test_ownership_offer_is_void_once_the_offering_account_loses_ownership(
    shop: Client,
) -> None:
    first = (await shop.provision(roles=["owner"], prefix="offering-"))[0]
    heir = (await shop.provision())[0]
    offer = {"name": await name_of(shop, heir)}
    assert (await shop.ask("PUT", "/api/ownership", offer, first)).status == 200
    await shop.provision(roles=[], prefix="offering-")
    refused = await shop.ask("POST", "/api/ownership/accept", token=heir)
    assert refused.reason == "not_authorized"


# Every authenticated route in the OpenAPI document must check the session, the CSRF
# token, and who owns the order or the shop.

GUARDED = [
    (method.upper(), path)
    for path, methods in build_openapi_document()["paths"].items()
    for method, described in methods.items()
    if "security" in described
]
CHANGING = [(method, path) for method, path in GUARDED if method != "GET"]
OF_AN_ORDER = [(method, path) for method, path in GUARDED if "{id}" in path]
# These are the owner-only routes, each with a valid body.
OWNERS: list[tuple[str, str, dict[str, Any]]] = [
    ("POST", "/api/stock", {"changes": [{"design": DESIGN, "change": 1}]}),
    ("PUT", "/api/prices", {"prices": [{"design": DESIGN, "price": "7"}]}),
    ("POST", "/api/options", {"kind": "scent", "name": "smoke"}),
    ("PUT", "/api/roles", {"name": "till", "role": "moulder", "enabled": True}),
    ("PUT", "/api/ownership", {"name": "till"}),
    ("PUT", "/api/paused", {"paused": True}),
]
# These bodies are valid for the buyer, but the tests send them as another customer.
STRANGERS: dict[str, dict[str, Any]] = {
    "/api/orders/{id}/pay": {"amount": "1"},
    "/api/orders/{id}/redirect": {"delivery": "0x01"},
}


def at(path: str, order: int, action: str = "cancel") -> str:
    return path.replace("{id}", str(order)).replace("{action}", action)


async def test_protected_routes_return_401_without_a_session(shop: Client) -> None:
    assert len(GUARDED) > 15
    for method, path in GUARDED:
        reply = await shop.ask(method, at(path, 1), {})
        assert (reply.status, reply.reason) == (401, "not_signed_in"), (method, path)
        assert (await shop.ask(method, at(path, 1), {}, "0" * 43)).status == 401, path


async def test_all_write_routes_reject_a_cookie_without_csrf_token(
    shop: Client,
) -> None:
    token = (await shop.provision(roles=["owner"]))[0]
    cookie = {"Cookie": f"session={token}"}
    assert len(CHANGING) > 10
    for method, path in CHANGING:
        reply = await shop.ask(method, at(path, 1), {}, headers=cookie)
        assert (reply.status, reply.reason) == (403, "csrf_token_missing"), path
    assert (await shop.ask("GET", "/api/profile", headers=cookie)).status == 200


async def test_no_route_lets_a_customer_access_another_customers_order(
    shop: Client,
) -> None:
    alice, eve = await shop.provision(2)
    price = await shop.price()
    order = await shop.buy(alice, price=price)
    unpaid = {
        "reference": fresh_reference(),
        "design": DESIGN,
        "quantity": 1,
        "maximum_price": str(price),
    }
    waiting = await shop.ask("POST", "/api/orders", unpaid, alice)
    for before in (order.body, waiting.body):
        for method, path in OF_AN_ORDER:
            actions = (
                sorted(BODYLESS_ORDER_ACTIONS_BY_NAME) if "{action}" in path else [""]
            )
            for action in actions:
                target = at(path, before["id"], action)
                body = STRANGERS.get(path)
                reply = await shop.ask(method, target, body, eve)
                assert reply.status == 403, (method, target, reply)
                assert reply.reason in {"not_your_order", "not_authorized"}, target
        after = await shop.ask("GET", f"/api/orders/{before['id']}", token=alice)
        assert after.body == before
    found = await shop.ask("GET", "/api/orders", token=eve)
    assert found.body["orders"] == []


@pytest.mark.parametrize(("method", "path", "body"), OWNERS)
async def test_owner_routes_return_403_for_customers_and_staff(
    shop: Client, method: str, path: str, body: dict[str, Any]
) -> None:
    shopper, moulder = (
        (await shop.provision())[0],
        (await shop.provision(roles=["moulder", "courier"]))[0],
    )
    before = (await shop.ask("GET", "/api/catalogue")).body
    for token in (shopper, moulder):
        reply = await shop.ask(method, path, body, token)
        assert (reply.status, reply.reason) == (403, "not_authorized")
    after = (await shop.ask("GET", "/api/catalogue")).body
    assert {**after, "skus": before["skus"]} == before
