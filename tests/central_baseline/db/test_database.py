"""Tests of the errors raised when a database fails or times out."""

import asyncio
import socket
from collections.abc import AsyncIterator

import asyncpg
import pytest

from chandlery.central_baseline.db import database as module
from chandlery.central_baseline.db.database import (
    Database,
    DatabaseUnavailable,
    OutcomeUnknown,
    Overloaded,
    PremiseFailed,
    connected,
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


async def test_a_backend_that_dies_under_a_write_leaves_its_outcome_unknown(
    one: Database,
) -> None:
    with pytest.raises(OutcomeUnknown):
        await one.write("SELECT pg_terminate_backend(pg_backend_pid())")
    assert (await one.read("SELECT 1 AS one"))[0]["one"] == 1


async def test_a_read_survives_a_connection_that_was_cut(
    one: Database, shop: Client
) -> None:
    pid = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    other = await asyncpg.connect(dsn)
    await other.execute("SELECT pg_terminate_backend($1)", pid)
    await other.close()
    assert (await one.read("SELECT 1 AS one"))[0]["one"] == 1


async def test_no_connection_in_time_means_nothing_was_done(
    one: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with one.transaction():
        monkeypatch.setattr(module, "ACQUIRE_S", 0.05)
        with pytest.raises(Overloaded):
            await one.write("SELECT 1")


async def test_a_write_given_up_keeps_its_connection_until_the_server_has_ended_it(
    one: Database, shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    holder = await asyncpg.connect(dsn)
    await holder.execute("SELECT pg_advisory_lock(23)")
    with monkeypatch.context() as hurry:
        hurry.setattr(module, "STATEMENT_TIMEOUT_S", 0.05)
        hurry.setattr(module, "ACQUIRE_S", 0.05)
        with pytest.raises(OutcomeUnknown):
            await one.write("SELECT pg_advisory_xact_lock(23)")
        with pytest.raises(Overloaded):  # No further backend is left waiting.
            await one.write("SELECT 1")
    await holder.close()
    assert (await one.write("SELECT pg_backend_pid() AS pid"))[0]["pid"] == pid


async def test_a_warning_about_the_replicas_makes_a_commit_doubtful(
    one: Database,
) -> None:
    warn = (
        "DO $$ BEGIN RAISE WARNING 'canceling wait for synchronous replication "
        "due to user request'; END $$"
    )
    with pytest.raises(OutcomeUnknown, match="synchronous replication"):
        await one.write(warn)
    assert await one.write("SELECT 1") != []


async def test_a_warning_and_then_a_cut_is_unknown_too(one: Database) -> None:
    warn_and_die = (
        "DO $$ BEGIN RAISE WARNING 'canceling the wait for synchronous replication "
        "and terminating connection due to administrator command'; "
        "PERFORM pg_terminate_backend(pg_backend_pid()); END $$"
    )
    with pytest.raises(OutcomeUnknown):
        await one.write(warn_and_die)
    assert await one.write("SELECT 1") != []


async def test_a_cancelled_read_costs_its_connection_and_nothing_else(
    one: Database,
) -> None:
    before = (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"]
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await one.read("SELECT pg_sleep(20)")
    assert (await one.read("SELECT pg_backend_pid() AS pid"))[0]["pid"] != before


async def test_a_failed_premise_is_told_apart(one: Database) -> None:
    with pytest.raises(PremiseFailed):
        await one.write("DO $$ BEGIN RAISE SQLSTATE 'SH001'; END $$")


async def test_an_error_of_ours_is_not_dressed_up(one: Database) -> None:
    with pytest.raises(asyncpg.UndefinedColumnError):
        await one.write("SELECT no_such_column")


async def test_nobody_listening_means_nothing_was_done() -> None:
    nobody = Database(no_database(), 1, "test")
    with pytest.raises(DatabaseUnavailable):
        await nobody.write("SELECT 1")
    with pytest.raises(DatabaseUnavailable):
        await nobody.read("SELECT 1")
    await asyncio.wait_for(nobody.close(), 5)


async def test_a_server_that_only_reads_is_not_taken_for_the_primary(
    shop: Client,
) -> None:
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    standby = f"{dsn}?default_transaction_read_only=on"
    anyone = Database(standby, 1, "test")
    assert (await anyone.read("SELECT 1 AS one"))[0]["one"] == 1
    await anyone.close()
    with pytest.raises(DatabaseUnavailable):
        await Database(standby, 1, "test", is_primary=True).read("SELECT 1")
    primary = Database(dsn, 1, "test", is_primary=True)
    assert (await primary.read("SELECT 1 AS one"))[0]["one"] == 1
    await primary.close()


def behind_silent_host(shop: Client, silent: socket.socket) -> Dsn:
    """Return a DSN whose first host is silent, and whose second is the database."""
    hosts = f"@127.0.0.1:{silent.getsockname()[1]},"
    return Dsn.parse(shop.rung.admin["dsn"].replace("@", hosts)).replacing(
        connect_timeout="2"
    )


@pytest.mark.slow
async def test_prefer_standby_falls_back_to_a_primary_behind_a_silent_host(
    shop: Client,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        dsn = behind_silent_host(shop, silent)
        async with connected(
            dsn.replacing(target_session_attrs="prefer-standby")
        ) as db:
            assert await db.fetchval("SELECT 1") == 1


@pytest.mark.slow
async def test_a_pool_waits_for_a_silent_host_only_once(shop: Client) -> None:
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


async def test_a_scan_may_take_longer_than_the_read_timeout(shop: Client) -> None:
    replica = Database(shop.rung.admin["dsn"], 1, "test", patience_s=0.01)
    assert len(await replica.scan("SELECT pg_sleep(0.2)")) == 1
    await replica.close()
