"""Tests of name and password normalization, password resets and account closure."""

import unicodedata

import asyncpg
import pytest
from argon2 import PasswordHasher

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.operations import request_password_reset_code
from tests.central_baseline.client import Answer, Client
from tests.central_baseline.web.routes.test_accounts import PASSWORD, fresh_name
from tests.central_baseline.web_shop import superuser_dsn

ACCENTS = "Crème brûlée für Zoë"


async def register(shop: Client, name: str, password: str = PASSWORD) -> Answer:
    return await shop.ask("POST", "/api/accounts", {"name": name, "password": password})


async def sign_in(shop: Client, name: str, password: str = PASSWORD) -> Answer:
    return await shop.ask("POST", "/api/session", {"name": name, "password": password})


@pytest.mark.parametrize("registered", ["NFC", "NFD"])
async def test_password_matches_in_every_unicode_normalization_form(
    shop: Client, registered: str
) -> None:
    name = fresh_name()
    made = await register(shop, name, unicodedata.normalize(registered, ACCENTS))
    assert made.status == 201
    for form in ("NFC", "NFD", "NFKC", "NFKD"):
        typed = unicodedata.normalize(form, ACCENTS)
        assert (await sign_in(shop, name, typed)).status == 200, form
    assert (await sign_in(shop, name, ACCENTS.replace("è", "e"))).status == 401


@pytest.mark.parametrize("form", ["NFC", "NFD"])
async def test_legacy_unnormalized_password_hash_still_matches(
    shop: Client, form: str
) -> None:
    """The first releases hashed passwords without normalizing them."""
    name = fresh_name()
    await register(shop, name)
    encoded = PasswordHasher().hash(unicodedata.normalize(form, ACCENTS))
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    change = "UPDATE accounts SET password_hash = $1 WHERE name = $2"
    await sql.execute(change, encoded, name)
    await sql.close()
    assert (await sign_in(shop, name, ACCENTS)).status == 200


async def test_account_names_are_case_insensitive(shop: Client) -> None:
    name = fresh_name()
    made = await register(shop, name)
    for typed in (name.upper(), name.capitalize(), f" {name} "):
        entered = await sign_in(shop, typed)
        assert entered.body["account"] == made.body["account"]
        again = await register(shop, typed, "another password")
        assert (again.status, again.reason) == (409, "name_taken")
    owner = (await shop.provision(roles=["owner"]))[0]
    role = {"name": name.upper(), "role": "moulder", "enabled": True}
    assert (await shop.ask("PUT", "/api/roles", role, owner)).body["name"] == name


async def test_login_failures_are_counted_regardless_of_name_case(shop: Client) -> None:
    name = fresh_name()
    await register(shop, name)
    for typed in (name, name.upper(), name.capitalize(), name, name.upper()):
        assert (await sign_in(shop, typed, "wrong horse")).status == 401
    assert (await sign_in(shop, name.title())).status == 429


@pytest.mark.parametrize(
    ("typed", "kept"),
    [
        ("{}@example.org", "{}@example.org"),
        ("{}.o'hara+shop@example.org ", "{}.o'hara+shop@example.org"),
        ("Zoë{}", "Zoë{}"),
        ("Zoe\u0308{}", "Zoë{}"),
        ("李娜{}", "李娜{}"),
    ],
)
async def test_personal_names_and_email_addresses_are_valid_account_names(
    shop: Client, typed: str, kept: str
) -> None:
    name = fresh_name()
    made = await register(shop, typed.format(name))
    assert (made.status, made.body["name"]) == (201, kept.format(name))
    assert (await sign_in(shop, typed.format(name).upper())).status == 200


@pytest.mark.parametrize(
    "name", ["", "ab", "two words", "a\nb", "<b>bold</b>", "@anna"]
)
async def test_invalid_account_name_is_rejected_with_an_example(
    shop: Client, name: str
) -> None:
    refused = await register(shop, name)
    assert refused.status == 400
    assert "mail address" in refused.body["error"]["message"]


async def test_a_new_password_ends_all_other_sessions(shop: Client) -> None:
    name = fresh_name()
    old = [(await register(shop, name)).body["token"]]
    old.append((await sign_in(shop, name)).body["token"])
    for token in old:  # This caches the sessions in the server.
        assert (await shop.ask("GET", "/api/profile", token=token)).status == 200
    body = {"name": name, "password": PASSWORD, "new_password": ACCENTS}
    wrong = await shop.ask("PUT", "/api/password", {**body, "password": "wrong horse"})
    assert (wrong.status, wrong.reason) == (403, "wrong_password")
    changed = await shop.ask("PUT", "/api/password", body)
    assert changed.status == 200
    for token in old:
        assert (await shop.ask("GET", "/api/profile", token=token)).status == 401
    new = changed.body["token"]
    assert (await shop.ask("GET", "/api/profile", token=new)).body["name"] == name
    assert (await sign_in(shop, name)).status == 401
    assert (await sign_in(shop, name, ACCENTS)).status == 200


async def test_password_reset_code_works_only_once(shop: Client) -> None:
    name = fresh_name()
    await register(shop, name)
    first = request_password_reset_code(shop.rung.folder, name)
    code = request_password_reset_code(shop.rung.folder, name.upper())
    assert code["name"] == name
    body = {"name": name, "password": first["code"], "new_password": ACCENTS}
    assert (await shop.ask("PUT", "/api/password", body)).status == 403
    assert (await sign_in(shop, name, code["code"])).status == 401
    typed = code["code"].replace("-", " ").upper()
    changed = await shop.ask("PUT", "/api/password", {**body, "password": typed})
    assert changed.status == 200
    assert (await sign_in(shop, name, ACCENTS)).status == 200
    again = await shop.ask("PUT", "/api/password", {**body, "password": typed})
    assert (again.status, again.reason) == (403, "wrong_password")
    with pytest.raises(UsageError, match="no open account"):
        request_password_reset_code(shop.rung.folder, fresh_name())


async def test_expired_password_reset_code_is_rejected(shop: Client) -> None:
    name = fresh_name()
    await register(shop, name)
    code = request_password_reset_code(shop.rung.folder, name)["code"]
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    left = "SELECT code_expires_at - now() FROM accounts WHERE name = $1"
    assert 23 < (await sql.fetchval(left, name)).total_seconds() / 3600 <= 24
    late = "UPDATE accounts SET code_expires_at = now() WHERE name = $1"
    await sql.execute(late, name)
    await sql.close()
    body = {"name": name, "password": code, "new_password": ACCENTS}
    assert (await shop.ask("PUT", "/api/password", body)).status == 403


async def test_reusing_a_closed_account_name_gives_no_access_to_its_orders(
    shop: Client,
) -> None:
    name = fresh_name()
    made = (await register(shop, name)).body
    token = made["token"]
    body = {"delivery": "0x0104"}
    assert (await shop.ask("PUT", "/api/profile/delivery", body, token)).status == 200
    order = (await shop.buy(token)).body
    password = {"password": PASSWORD}

    async def close(**changes: str) -> Answer:
        wanted = {**password, **changes}
        return await shop.ask("POST", "/api/profile/close", wanted, token)

    for first in ("cancel", "withdraw"):
        refused = await close()
        assert (refused.status, refused.reason) == (409, "account_in_use"), first
        assert first in refused.body["error"]["message"]
        path = f"orders/{order['id']}/cancel" if first == "cancel" else "withdraw"
        assert (await shop.ask("POST", f"/api/{path}", token=token)).status == 200
    assert (await close(password="wrong horse")).reason == "wrong_password"
    assert (await close()).status == 204

    assert (await shop.ask("GET", "/api/profile", token=token)).status == 401
    assert (await sign_in(shop, name)).status == 401
    with pytest.raises(UsageError, match="no open account"):
        request_password_reset_code(shop.rung.folder, name)
    kept = [each for each in await shop.all_orders() if each["id"] == order["id"]]
    assert [each["buyer"] for each in kept] == [made["account"]]
    assert (await shop.admin("GET", "/admin/ledger")).body["conserved"] is True

    heir = (await register(shop, name)).body
    assert heir["account"] != made["account"]
    seen = await shop.ask("GET", "/api/orders", token=heir["token"])
    assert seen.body["orders"] == []
    path = f"/api/orders/{order['id']}"
    assert (await shop.ask("GET", path, token=heir["token"])).status == 403


async def test_closed_account_cannot_buy_through_a_cached_session(
    shop: Client,
) -> None:
    """Another app server may keep the session cached for a few seconds."""
    name = fresh_name()
    made = (await register(shop, name)).body
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    assert (await shop.ask("GET", "/api/profile", token=made["token"])).status == 200
    close = "UPDATE accounts SET closed_at_s = 1 WHERE name = $1"
    await sql.execute(close, name)
    await sql.close()
    bought = await shop.buy(made["token"], delivery="0x0104")
    assert (bought.status, bought.body["error"]["placed"]) == (409, False)
    body = {"delivery": "0x0104"}
    moved = await shop.ask("PUT", "/api/profile/delivery", body, made["token"])
    assert moved.status == 401


async def test_owner_must_transfer_ownership_before_closing_the_account(
    shop: Client,
) -> None:
    name = fresh_name()
    made = (await register(shop, name)).body
    sql = await asyncpg.connect(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]))
    crown = "UPDATE accounts SET roles = ARRAY['owner'] WHERE name = $1"
    await sql.execute(crown, name)
    await sql.close()
    body = {"password": PASSWORD}
    refused = await shop.ask("POST", "/api/profile/close", body, made["token"])
    assert "transfer the ownership" in refused.body["error"]["message"]
