"""Tests of copying a shop, with its orders and customers, to another topology."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import pytest
from aiohttp.test_utils import make_mocked_request

from chandlery.central_baseline import daemon, operations
from chandlery.central_baseline.config import DirectoryLayout
from chandlery.central_baseline.db.database import Database, ReadRouter
from chandlery.central_baseline.errors import (
    CentralError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.operations import copy_orders_between_deployments
from chandlery.central_baseline.web import sessions
from chandlery.central_baseline.web.messages import ApiError
from chandlery.common.documents import write_json
from tests.central_baseline.client import Client, UpRung, client_of
from tests.central_baseline.conftest import up
from tests.central_baseline.locks import run_into_deadlock, start_until_blocked
from tests.central_baseline.web_shop import superuser_dsn

NINA = {"name": "nina", "password": "a long enough password"}


@pytest.fixture
def bigger(tmp_path: Path) -> Iterator[UpRung]:
    yield up(tmp_path / "next", "horizontal")
    daemon.stop_deployment(tmp_path / "next")


@pytest.fixture
async def request_in_progress(bigger):
    """Yield a connection to the destination, on which a test plays a web server."""
    dsn = superuser_dsn(bigger.layout, bigger.admin["dsn"])
    connection = await asyncpg.connect(dsn)
    yield connection
    await connection.close()


async def copy(source, destination):
    folders = source.folder, destination.folder
    return await asyncio.to_thread(copy_orders_between_deployments, *folders)


async def test_orders_and_accounts_are_copied_only_into_a_shop_without_orders(
    shop: Client, bigger: UpRung
) -> None:
    assert (await shop.ask("POST", "/api/accounts", NINA)).status < 300
    [token] = await shop.provision()
    for _ in range(3):
        assert (await shop.buy(token)).status == 201
    before = await shop.all_orders()
    assert await copy(shop.rung, bigger) == len(before)
    async with client_of(bigger) as client:
        assert await client.all_orders() == before
        assert (await client.ask("POST", "/api/session", NINA)).status == 200
        bought = await client.buy(token)
        assert int(bought.body["id"]) > max(int(order["id"]) for order in before)
        with pytest.raises(UnsafeOperationError, match="orders of its own"):
            await copy(shop.rung, bigger)
        assert len(await client.all_orders()) == len(before) + 1


async def test_copy_survives_a_deadlock_with_a_request(
    shop, bigger, request_in_progress
):
    [token] = await shop.provision()
    assert (await shop.buy(token)).status == 201
    count = await run_into_deadlock(
        copy(shop.rung, bigger), request_in_progress, ("accounts", "withdrawals")
    )
    assert count == len(await shop.all_orders())


async def test_order_that_commits_while_the_copy_waits_is_kept(
    shop, bigger, request_in_progress
):
    async with client_of(bigger) as client:
        await client.provision()
        async with request_in_progress.transaction():
            await request_in_progress.execute(
                "SELECT place_order((SELECT max(id) FROM accounts), $1, shape, size, "
                "scent, 1, price, catalogue_version, NULL, true, 3600) "
                "FROM skus, shop_state WHERE (shape, size, scent) = (0, 0, 0)",
                b"r" * 32,
            )
            copying = await start_until_blocked(
                copy(shop.rung, bigger), request_in_progress
            )
        with pytest.raises(UnsafeOperationError, match="orders of its own"):
            await copying
        [order] = await client.all_orders()
        assert order["reference"] == "0x" + (b"r" * 32).hex()


async def test_copy_gives_up_if_a_transaction_keeps_a_table_locked(
    shop, bigger, request_in_progress, monkeypatch
):
    monkeypatch.setattr(operations, "COPY_LOCK_TIMEOUT_S", 1)
    async with client_of(bigger) as client:
        [token] = await client.provision()
        async with request_in_progress.transaction():
            await request_in_progress.execute("SELECT FROM accounts")
            with pytest.raises(CentralError, match=r"left as it is: .*lock timeout"):
                await asyncio.wait_for(copy(shop.rung, bigger), 60)
        assert (await client.buy(token)).status == 201


async def test_first_poll_after_a_copy_evicts_the_sessions_of_replaced_accounts(
    shop, bigger, monkeypatch
):
    await shop.provision()
    monkeypatch.setattr(sessions, "SESSION_CACHE_TTL_S", 3600)
    database = Database(superuser_dsn(bigger.layout, bigger.admin["dsn"]), 1, "test")
    store = sessions.SessionStore(database, ReadRouter(database))
    async with client_of(bigger) as client:
        [token] = await client.provision()
    request = make_mocked_request("GET", "/", {"Authorization": f"Bearer {token}"})
    try:
        await store.authenticate(request)
        await copy(shop.rung, bigger)
        await store.evict_changed_accounts()
        with pytest.raises(ApiError, match="session has ended"):
            await store.authenticate(request)
    finally:
        await database.close()


def test_copying_orders_fails_if_the_destination_shop_is_not_running(
    database_rung: UpRung, tmp_path: Path
) -> None:
    with pytest.raises(CentralError, match="nothing is running"):
        copy_orders_between_deployments(database_rung.folder, tmp_path)


def test_copying_orders_from_an_external_database_fails_with_a_dsn_hint(
    tmp_path: Path,
) -> None:
    layout = DirectoryLayout(tmp_path / "rung")
    layout.claim_for_topology("database")
    with layout.lock():
        write_json(layout.admin_config_file, {})
        write_json(layout.settings_file, {"database_dsn": "postgresql://owner@db/shop"})
        with pytest.raises(UsageError, match="same --database-dsn"):
            copy_orders_between_deployments(layout.folder, tmp_path)
