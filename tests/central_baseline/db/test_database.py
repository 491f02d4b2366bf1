"""Tests of the errors raised when a database fails or times out."""

import asyncio
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace

import asyncpg
import pytest

from chandlery.central_baseline.db import database as module
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseOverloaded,
    DatabaseUnavailable,
    StaleReadError,
    WriteOutcomeUnknown,
    admin_connection,
)
from chandlery.central_baseline.dsn import Dsn
from tests.central_baseline.client import Client, no_database
from tests.central_baseline.web_shop import superuser_dsn


@pytest.fixture
async def one(shop: Client) -> AsyncIterator[Database]:
    """Yield a single-connection database, logged in as the schema's owner."""
    found = Database(superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]), 1, "test")
    yield found
    await found.close()


async def test_backend_termination_during_write_raises_outcome_unknown(
    one: Database,
) -> None:
    with pytest.raises(WriteOutcomeUnknown):
        await one.write("SELECT pg_terminate_backend(pg_backend_pid())")
    assert (await one.read("SELECT 1 AS one"))[0]["one"] == 1


async def test_read_is_retried_after_its_connection_was_terminated(
    one: Database, shop: Client
) -> None:
    pid = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    other = await asyncpg.connect(dsn)
    await other.execute("SELECT pg_terminate_backend($1)", pid)
    await other.close()
    assert (await one.read("SELECT 1 AS one"))[0]["one"] == 1


async def test_pool_timeout_on_write_raises_overloaded(
    one: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one.transaction():
        monkeypatch.setattr(module, "CONNECTION_ACQUIRE_TIMEOUT_S", 0.05)
        with pytest.raises(DatabaseOverloaded):
            await one.write("SELECT 1")


async def test_timed_out_write_holds_its_connection_until_the_server_finishes(
    one: Database, shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    holder = await asyncpg.connect(dsn)
    await holder.execute("SELECT pg_advisory_lock(23)")
    with monkeypatch.context() as hurry:
        hurry.setattr(module, "STATEMENT_TIMEOUT_S", 0.05)
        hurry.setattr(module, "CONNECTION_ACQUIRE_TIMEOUT_S", 0.05)
        with pytest.raises(WriteOutcomeUnknown):
            await one.write("SELECT pg_advisory_xact_lock(23)")
        with pytest.raises(DatabaseOverloaded):  # No further backend is left waiting.
            await one.write("SELECT 1")
    await holder.close()
    assert (await one.write("SELECT pg_backend_pid() AS pid"))[0]["pid"] == pid


async def test_replication_warning_on_commit_raises_outcome_unknown(
    one: Database,
) -> None:
    warn = (
        "DO $$ BEGIN RAISE WARNING 'canceling wait for synchronous replication "
        "due to user request'; END $$"
    )
    with pytest.raises(WriteOutcomeUnknown, match="synchronous replication"):
        await one.write(warn)
    assert await one.write("SELECT 1") != []


async def test_replication_warning_then_disconnect_raises_outcome_unknown(
    one: Database,
) -> None:
    warn_and_die = (
        "DO $$ BEGIN RAISE WARNING 'canceling the wait for synchronous replication "
        "and terminating connection due to administrator command'; "
        "PERFORM pg_terminate_backend(pg_backend_pid()); END $$"
    )
    with pytest.raises(WriteOutcomeUnknown):
        await one.write(warn_and_die)
    assert await one.write("SELECT 1") != []


async def test_cancelled_read_discards_its_connection_and_pool_recovers(
    one: Database,
) -> None:
    before = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await one.read("SELECT pg_sleep(20)")
    assert (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"] != before


async def test_write_failing_with_the_stale_read_sqlstate_raises_stale_read_error(
    one: Database,
) -> None:
    with pytest.raises(StaleReadError):
        await one.write("DO $$ BEGIN RAISE SQLSTATE 'SH001'; END $$")


async def test_sql_programming_error_propagates_unchanged(one: Database) -> None:
    with pytest.raises(asyncpg.UndefinedColumnError):
        await one.write("SELECT no_such_column")


async def test_unreachable_server_raises_database_unavailable() -> None:
    nobody = Database(no_database(), 1, "test")
    with pytest.raises(DatabaseUnavailable):
        await nobody.write("SELECT 1")
    with pytest.raises(DatabaseUnavailable):
        await nobody.read("SELECT 1")
    await asyncio.wait_for(nobody.close(), 5)


async def test_read_only_server_is_not_accepted_as_primary(
    shop: Client,
) -> None:
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    standby = f"{dsn}?options=-cdefault_transaction_read_only%3Don"
    anyone = Database(standby, 1, "test")
    assert (await anyone.read("SELECT 1 AS one"))[0]["one"] == 1
    await anyone.close()
    with pytest.raises(DatabaseUnavailable):
        await Database(standby, 1, "test", is_primary=True).read("SELECT 1")
    primary = Database(dsn, 1, "test", is_primary=True)
    assert (await primary.read("SELECT 1 AS one"))[0]["one"] == 1
    await primary.close()


async def test_pool_rate_limits_its_logins_until_the_server_accepts_writes(
    shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr("chandlery.central_baseline.db.database.time", clock)
    settings = {"default_transaction_read_only": "on"}
    logins = []
    connect = asyncpg.connect

    async def count_login(**arguments):
        logins.append(now_s)
        return await connect(**{**arguments, "server_settings": settings})

    async def successful_reads() -> int:
        reads = [database.read("SELECT pg_sleep(0.01)") for _ in range(20)]
        outcomes = await asyncio.gather(*reads, return_exceptions=True)
        assert all(isinstance(o, list | DatabaseUnavailable) for o in outcomes)
        return sum(isinstance(outcome, list) for outcome in outcomes)

    monkeypatch.setattr(asyncpg, "connect", count_login)
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    database = Database(dsn, 4, "test", is_primary=True)
    now_s = 100
    assert await successful_reads() == 0
    now_s = 101
    assert await successful_reads() == 0
    assert logins == [100] * 4 + [101]

    settings.clear()
    now_s = 102
    assert await successful_reads() >= 1
    assert await successful_reads() == 20
    await database.close()


@pytest.mark.parametrize("is_standby_first", [True, False])
async def test_read_only_host_is_reported_although_another_host_is_down(
    shop: Client, is_standby_first: bool
) -> None:
    url = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    standby = "{}:{}".format(*Dsn.parse(url).host_port_pairs[0])
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = f"127.0.0.1:{closed.getsockname()[1]}"
        hosts = f"{standby},{down}" if is_standby_first else f"{down},{standby}"
        dsn = Dsn.parse(url.replace(standby, hosts)).with_options(
            default_transaction_read_only="on", target_session_attrs="read-write"
        )
        with pytest.raises(asyncpg.TargetServerAttributeNotMatched):
            async with admin_connection(dsn):
                pass


def behind_silent_host(shop: Client, silent: socket.socket) -> Dsn:
    """Return a DSN whose first host is silent, and whose second is the database."""
    hosts = f"@127.0.0.1:{silent.getsockname()[1]},"
    return Dsn.parse(shop.rung.admin["dsn"].replace("@", hosts)).with_options(
        connect_timeout="2"
    )


@pytest.mark.slow
async def test_prefer_standby_falls_back_to_primary_after_unresponsive_host(
    shop: Client,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        dsn = behind_silent_host(shop, silent)
        async with admin_connection(
            dsn.with_options(target_session_attrs="prefer-standby")
        ) as db:
            assert await db.fetchval("SELECT 1") == 1


@pytest.mark.slow
async def test_pool_tries_an_unresponsive_host_only_once(shop: Client) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        pool = Database(behind_silent_host(shop, silent).url, 2, "test")
        await pool.read("SELECT 1")
        async with pool.transaction():
            await pool.read("SELECT 1")
        await pool.close()
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


async def test_query_marked_as_slow_is_exempt_from_the_normal_read_timeout(
    shop: Client,
) -> None:
    replica = Database(shop.rung.admin["dsn"], 1, "test", patience_s=0.01)
    assert len(await replica.read_with_long_timeout("SELECT pg_sleep(0.2)")) == 1
    await replica.close()
