"""Tests that responses given while commits wait for a standby remain true afterwards.

The web server runs in this process, on the shared topology's database. Its commit
timeout is short only during an outage, so other commits may be slow and still succeed.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import asyncpg
import pytest
from aiohttp.test_utils import TestServer

from chandlery.central_baseline.db import database
from chandlery.central_baseline.db.database import WriteOutcomeUnknown
from chandlery.central_baseline.web.app import make_shared_services, public_app
from chandlery.central_baseline.web.settings import WebSettings
from tests.central_baseline.client import DESIGN, Answer, Client, fresh_reference
from tests.central_baseline.waiting import DEADLINE_S, POLL_S
from tests.central_baseline.web_shop import superuser_dsn

LOCK_TIMEOUT_MS = 100
PATIENCE_S = 0.4
COMMIT = "SELECT pg_logical_emit_message(true, 'test', '')"
Connect = Callable[[], Awaitable[asyncpg.Connection]]
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


class Outage:
    """A simulated outage of the synchronous standby."""

    def __init__(self, sql: asyncpg.Connection, probe: asyncpg.Connection) -> None:
        self._sql = sql
        self._probe = probe
        self._waiting: asyncio.Task[str] | None = None
        self._patched = pytest.MonkeyPatch()

    async def begin(self, patience_s: float = DEADLINE_S) -> None:
        """Make commits block. This process then times them out after `patience_s`."""
        self._patched.setattr(database, "STATEMENT_TIMEOUT_S", patience_s)
        await self._set("SET synchronous_standby_names = 'away'")
        async with asyncio.timeout(DEADLINE_S):
            while not await self._sql.fetchval(WAITING):
                if self._waiting is None or self._waiting.done():
                    self._waiting = asyncio.create_task(self._probe.execute(COMMIT))
                await asyncio.sleep(POLL_S)

    async def end(self) -> None:
        """End the outage and wait until no commit is blocked."""
        self._patched.undo()
        await self._set("RESET synchronous_standby_names")
        async with asyncio.timeout(DEADLINE_S):
            if self._waiting is not None:
                await self._waiting
            while True:
                if not await self._sql.fetchval(WAITING):
                    return
                await asyncio.sleep(POLL_S)

    async def _set(self, words: str) -> None:
        await self._sql.execute(f"ALTER SYSTEM {words}")
        await self._sql.execute("SELECT pg_reload_conf()")


@pytest.fixture
async def sql(shop: Client) -> AsyncIterator[Connect]:
    """Yield a function that opens superuser connections."""
    rung, opened = shop.rung, []
    dsn = superuser_dsn(rung.layout, rung.admin["dsn"])

    async def connect() -> asyncpg.Connection:
        opened.append(await asyncpg.connect(dsn))
        return opened[-1]

    yield connect
    for connection in opened:
        await connection.close()


@pytest.fixture
async def hasty(shop: Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    """Yield a client of a newly started web server with a short lock timeout."""
    monkeypatch.setattr(database, "LOCK_TIMEOUT_MS", LOCK_TIMEOUT_MS)
    place = shop.rung.admin["dsn"].rpartition("@")[2]
    dsn = f"postgresql://shop:{shop.rung.layout.secrets().shop}@{place}"
    services = make_shared_services(WebSettings("test", "", 0, "", 0, "", dsn))
    server = TestServer(public_app(services))
    await server.start_server()
    client = Client(shop.rung, shop.http)
    client.url = str(server.make_url("")).rstrip("/")
    yield client
    await server.close()
    await services.read_router.close()
    await services.primary_database.close()
    services.password_verifier.close()


@pytest.fixture
async def outage(sql: Connect) -> AsyncIterator[Outage]:
    """Yield an Outage, and end it after the test."""
    found = Outage(await sql(), await sql())
    yield found
    await found.end()


def told(answer: Answer) -> tuple[int, str]:
    return answer.status, answer.reason


UNKNOWN = (503, "outcome_unknown")


async def orders_of(client: Client, token: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = (
        await client.ask("GET", "/api/orders", token=token)
    ).body["orders"]
    return found


async def test_purchase_retried_during_a_replication_outage_creates_one_order(
    hasty: Client, outage: Outage
) -> None:
    token = (await hasty.provision())[0]
    reference, price = fresh_reference(), await hasty.price()
    assert (await hasty.buy(token, price=price)).status == 201  # This caches the price.
    await outage.begin(PATIENCE_S)
    for _ in range(3):  # The first waits for the standby, and retries wait for it.
        assert told(await hasty.buy(token, reference, price=price)) == UNKNOWN
    await outage.end()
    answer = await hasty.buy(token, reference, price=price)
    assert (answer.status, answer.headers["Idempotency-Replayed"]) == (200, "true")
    references = [order["reference"] for order in await orders_of(hasty, token)]
    assert references.count(reference) == 1


async def test_purchase_retry_reports_unknown_outcome_while_replication_is_blocked(
    hasty: Client, outage: Outage
) -> None:
    """The blocked order is not yet visible to the query that checks the price."""
    token = (await hasty.provision())[0]
    reference, price = fresh_reference(), await hasty.price()
    query = f"/api/orders?reference={reference}"
    await outage.begin(PATIENCE_S)
    assert told(await hasty.buy(token, reference, price=price)) == UNKNOWN
    refused = {"price": price, "maximum_price": "1"}
    assert told(await hasty.buy(token, reference, **refused)) == UNKNOWN
    assert told(await hasty.ask("GET", query, token=token)) == UNKNOWN
    await outage.end()
    [order] = (await hasty.ask("GET", query, token=token)).body["orders"]
    assert order["reference"] == reference
    again = await hasty.buy(token, reference, **refused)
    assert (again.status, again.body["id"]) == (200, order["id"])


async def test_batch_retry_reports_unknown_outcome_while_replication_is_blocked(
    hasty: Client, outage: Outage
) -> None:
    token = (await hasty.provision())[0]
    price = await hasty.price()
    order = {"design": DESIGN, "quantity": 1, "maximum_price": str(price)}
    orders = [{**order, "reference": fresh_reference()} for _ in range(2)]
    body = {"orders": orders, "payment": str(2 * price)}
    await outage.begin(PATIENCE_S)
    for payment in (2 * price, 2 * price, 1):
        asked = {**body, "payment": str(payment)}
        assert told(await hasty.ask("POST", "/api/batches", asked, token)) == UNKNOWN
    await outage.end()
    assert (await hasty.ask("POST", "/api/batches", body, token)).status == 200
    assert len(await orders_of(hasty, token)) == 2


async def test_cancel_and_withdraw_report_unknown_outcome_while_replication_is_down(
    hasty: Client, outage: Outage
) -> None:
    token = (await hasty.provision())[0]
    first, second = (await hasty.buy(token)).body, (await hasty.buy(token)).body
    cancel_first = f"/api/orders/{first['id']}/cancel"
    assert (await hasty.ask("POST", cancel_first, token=token)).status == 200
    await outage.begin(PATIENCE_S)
    steps = (f"/api/orders/{second['id']}/cancel", "/api/withdraw")
    for path in (*steps, *steps):
        assert told(await hasty.ask("POST", path, token=token)) == UNKNOWN
    await outage.end()
    assert told(await hasty.ask("POST", steps[0], token=token)) == (409, "wrong_status")


async def test_registration_reports_unknown_outcome_while_replication_is_blocked(
    hasty: Client, outage: Outage
) -> None:
    credentials = {"name": f"w{os.urandom(6).hex()}", "password": "correct horse"}
    await outage.begin(PATIENCE_S)
    for _ in range(2):
        assert told(await hasty.ask("POST", "/api/accounts", credentials)) == UNKNOWN
    await outage.end()
    assert (await hasty.ask("POST", "/api/session", credentials)).status == 200


async def test_purchase_that_times_out_on_a_lock_places_no_order(
    hasty: Client, sql: Connect
) -> None:
    token = (await hasty.provision())[0]
    price = await hasty.price()
    other = await sql()
    async with other.transaction():
        await other.execute("SELECT FROM skus FOR UPDATE")
        answer = await hasty.buy(token, price=price)
    assert told(answer) == (503, "overloaded")
    assert await orders_of(hasty, token) == []


async def test_payment_reports_unknown_outcome_while_the_order_row_is_locked(
    hasty: Client, sql: Connect
) -> None:
    """The step in flight may be the same one, submitted before the deadline."""
    token = (await hasty.provision())[0]
    order = (await hasty.buy(token, payment=None)).body
    path, body = f"/api/orders/{order['id']}/pay", {"amount": order["total"]}
    other, clock = await sql(), await sql()
    try:
        async with other.transaction():
            await other.execute(
                "UPDATE orders SET replays = 1 WHERE id = $1", order["id"]
            )
            await clock.execute(
                "UPDATE shop_state SET frozen_at_s = $1", order["deadline_s"] + 1
            )
            assert told(await hasty.ask("POST", path, body, token)) == UNKNOWN
        late = await hasty.ask("POST", path, body, token)
        assert told(late) == (409, "deadline_passed")
    finally:
        await clock.execute("UPDATE shop_state SET frozen_at_s = NULL")


async def test_cancelled_replication_wait_is_detected_with_a_non_english_locale(
    outage: Outage, sql: Connect, shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL reports the cancellation as a warning, which is in German here."""
    hear = database.Database._on_notice

    def translated(self: Any, connection: Any, notice: Any) -> None:
        said = "storniere Warten auf synchrone Replikation wegen Anfrage"
        hear(self, connection, SimpleNamespace(**{**vars(notice), "message": said}))

    monkeypatch.setattr(database.Database, "_on_notice", translated)
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    one, other = database.Database(dsn, 1, "test"), await sql()
    pid = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    waits = "SELECT wait_event = 'SyncRep' FROM pg_stat_activity WHERE pid = $1"
    await outage.begin()
    commit = asyncio.create_task(one.write(COMMIT))
    async with asyncio.timeout(DEADLINE_S):
        while not await other.fetchval(waits, pid):  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(POLL_S)
    await other.execute("SELECT pg_cancel_backend($1)", pid)
    with pytest.raises(WriteOutcomeUnknown, match="synchrone Replikation"):
        await commit
    await one.close()
