"""Tests of the schema's constraints, which hold whatever the application does, and of
its migrations.
"""

import asyncio
import hashlib
import os
import re
from collections.abc import AsyncIterator
from dataclasses import replace

import asyncpg
import pytest

from chandlery.central_baseline.db import accounts, migrations, orders
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.catalogue import read_catalogue
from chandlery.central_baseline.db.database import (
    LOCK_TIMEOUT_MS,
    Database,
    DatabaseUnavailable,
)
from chandlery.central_baseline.db.migrations import (
    Migration,
    has_pending_migrations,
    load_migration_files,
    migrate,
    pending_migrations,
)
from chandlery.central_baseline.db.orders import Purchase
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.central_baseline.shop.order_service import validate_purchase
from chandlery.shop_contract.rules import Design, OrderRequest, default_catalogue
from tests.central_baseline.client import Client, no_database
from tests.central_baseline.locks import run_into_deadlock, start_until_blocked
from tests.central_baseline.web_shop import superuser_dsn
from tools.schema import CURRENT_SCHEMA_PATH, dump_schema_sql


@pytest.fixture
async def owner(shop: Client) -> AsyncIterator[asyncpg.Connection]:
    """Yield a connection as the schema's owner."""
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    connection = await asyncpg.connect(dsn)
    yield connection
    await connection.close()


def test_migrations_are_numbered_without_gaps() -> None:
    known = load_migration_files()
    assert [m.version for m in known] == list(range(1, len(known) + 1))


def test_schema_from_a_newer_release_is_rejected() -> None:
    row = {"version": 9999, "name": "9999_later.sql", "sha256": ""}
    with pytest.raises(UnsafeOperationError, match="newer program"):
        pending_migrations(load_migration_files(), [row])


def test_applied_migration_with_changed_checksum_is_rejected() -> None:
    known = [Migration(1, "0001_shop.sql", "SELECT 1")]
    applied = [{"version": 1, "name": "0001_shop.sql", "sha256": "other"}]
    with pytest.raises(UnsafeOperationError, match="differs from"):
        pending_migrations(known, applied)
    same = hashlib.sha256(b"SELECT 1").hexdigest()
    assert pending_migrations(known, [{**applied[0], "sha256": same}]) == []


async def test_checked_in_schema_dump_matches_the_migrated_database(
    shop: Client,
) -> None:
    """If this fails after a new migration, run `python -m tools.schema`."""
    assert CURRENT_SCHEMA_PATH.read_text() == dump_schema_sql(shop.rung.folder)


async def test_second_migration_run_applies_no_migrations(shop: Client) -> None:
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    assert await migrate(dsn) == 0


async def test_migrations_are_pending_for_an_old_or_missing_schema_but_not_an_outage(
    shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New app servers accept no customers until the schema has their version."""
    dsn = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"])
    there, nowhere = (
        Database(dsn, 1, "test"),
        Database(no_database(), 1, ""),
    )
    bare = Database(f"{dsn.rpartition('/')[0]}/postgres", 1, "test")
    none = Database(f"{dsn.rpartition('/')[0]}/no_such_database", 1, "test")
    assert [await has_pending_migrations(d) for d in (there, nowhere)] == [False, False]
    assert [await has_pending_migrations(d) for d in (bare, none)] == [True, True]
    newer = [*load_migration_files(), Migration(9999, "9999_later.sql", "")]
    monkeypatch.setattr(migrations, "load_migration_files", lambda: newer)
    assert await has_pending_migrations(there)
    for database in (there, bare):
        await database.close()


async def test_catalogue_read_during_the_first_migration_is_complete_or_unavailable(
    shop: Client, owner: asyncpg.Connection
) -> None:
    """App servers start before the database is set up, and would exit if they read a
    partially created shop.
    """
    await owner.execute("CREATE DATABASE fresh")
    place = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]).rpartition("/")[0]
    password = shop.rung.layout.secrets().shop
    reader = Database(
        f"postgresql://shop:{password}@{place.rpartition('@')[2]}/fresh", 1, "early"
    )
    making = asyncio.create_task(migrate(f"{place}/fresh"))
    looks = []
    while not making.done() or looks[-1] is None:
        try:
            looks.append(await read_catalogue(reader))
        except DatabaseUnavailable:
            looks.append(None)
    await making
    await reader.close()
    whole = (default_catalogue(), False)
    assert looks[0] is None
    assert looks[-1] == whole
    assert all(look in (None, whole) for look in looks)


@pytest.fixture(params=[3, 5, 6], ids=["37fbdf0", "4c19321", "4d16ab5"])
async def older(
    request: pytest.FixtureRequest,
    shop: Client,
    owner: asyncpg.Connection,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[tuple[str, Database]]:
    """Create a shop as an older release left it, with only the first migrations."""
    name = f"older{os.urandom(4).hex()}"
    await owner.execute(f"CREATE DATABASE {name}")
    place = superuser_dsn(shop.rung.layout, shop.rung.admin["dsn"]).rpartition("/")[0]
    released = load_migration_files()[: request.param]
    with monkeypatch.context() as patch:
        grants = re.sub(".*login_failures.*", "", migrations._GRANTS_SQL)
        patch.setattr(migrations, "_GRANTS_SQL", grants)
        patch.setattr(migrations, "load_migration_files", lambda: released)
        await migrate(f"{place}/{name}")
    database = Database(f"{place}/{name}", 2, "test")
    yield f"{place}/{name}", database
    await database.close()


async def test_migration_keeps_existing_orders_and_allows_new_ones(
    older: tuple[str, Database],
) -> None:
    dsn, database = older
    buyer = await database.write(
        "INSERT INTO accounts (name, delivery) VALUES ('alice', 'address') RETURNING id"
    )
    requests = [
        OrderRequest(Design(0, 0, 0), 1, 10**30, bytes([n] * 32)) for n in (1, 2, 3)
    ]
    bought = []
    for request in requests:
        seen = await orders.read_data_to_validate_purchase(
            database, buyer[0]["id"], request.reference, request.design
        )
        alice = Account(buyer[0]["id"], "alice", frozenset())
        decided = validate_purchase(alice, request, None, seen)
        assert isinstance(decided, Purchase)
        bought.append(decided)
    before = await orders.insert_purchase(database, bought[0])
    assert await migrate(dsn) > 0
    assert await orders.read_order(database, before.id) == before
    assert None not in await orders.insert_purchases(database, bought[1:])
    assert len(await orders.read_account_orders_page(database, alice.id, 0, 9)) == 3


only_before_0006 = pytest.mark.parametrize("older", [3, 5], indirect=True)
only_0006 = pytest.mark.parametrize("older", [6], indirect=True)
VALID_INDEXES_SQL = """
SELECT count(*) FROM pg_index WHERE indisvalid
    AND indexrelid::regclass::text IN ('orders_by_status', 'sessions_of_account')
"""


@pytest.fixture
async def other_client(older):
    """Yield a second connection to the older shop."""
    connection = await asyncpg.connect(older[0])
    yield connection
    await connection.close()


@pytest.fixture
async def built_indexes(other_client):
    """Build the indexes of 0007 and 0009, because a build would wait for the test's own
    transaction.
    """
    await other_client.execute(
        "CREATE INDEX orders_by_status ON orders (status, id); "
        "CREATE INDEX sessions_of_account ON sessions (account_id); "
        "CREATE INDEX accounts_owners ON accounts (id) WHERE 'owner' = ANY(roles)"
    )


@only_before_0006
@pytest.mark.usefixtures("built_indexes")
async def test_migration_survives_a_deadlock_with_an_older_web_server(
    older, other_client
):
    dsn, database = older
    await run_into_deadlock(migrate(dsn), other_client, ("accounts", "shop_state"))
    assert not await has_pending_migrations(database)


@only_0006
async def test_migration_waits_long_enough_to_cancel_an_autovacuum(older, other_client):
    """A waiter cancels a blocking autovacuum only after `deadlock_timeout`."""
    deadlock_timeout_ms = await other_client.fetchval(
        "SELECT setting::int FROM pg_settings WHERE name = 'deadlock_timeout'"
    )
    assert deadlock_timeout_ms < migrations.MIGRATION_LOCK_TIMEOUT_MS < LOCK_TIMEOUT_MS


@only_0006
@pytest.mark.usefixtures("built_indexes")
async def test_migration_gives_up_on_a_locked_table_and_lets_requests_pass(
    older, other_client, monkeypatch
):
    dsn, database = older
    monkeypatch.setattr(migrations, "MAX_MIGRATION_ATTEMPTS", 2)
    monkeypatch.setattr(migrations, "MIGRATION_RETRY_DELAY_S", 0)
    await other_client.execute("BEGIN; SELECT FROM orders")
    migration = await start_until_blocked(migrate(dsn), other_client)
    assert await database.read("SELECT FROM orders") == []
    with pytest.raises(UnsafeOperationError, match="stayed locked"):
        await migration
    assert await has_pending_migrations(database)
    await other_client.execute("ROLLBACK")
    assert await migrate(dsn) > 0


@only_0006
async def test_migration_waits_less_for_a_lock_than_the_requests_behind_it(
    older, monkeypatch
):
    dsn, database = older
    files = load_migration_files()
    record = "CREATE TABLE limits AS SELECT name, setting FROM pg_settings"
    files[-1] = replace(files[-1], sql=f"{files[-1].sql}{record}")
    monkeypatch.setattr(migrations, "load_migration_files", lambda: files)
    await migrate(dsn)
    limits = dict(await database.read("SELECT name, setting FROM limits"))
    assert 0 < int(limits["lock_timeout"]) < LOCK_TIMEOUT_MS
    assert int(limits["statement_timeout"]) > 0
    assert int(limits["idle_in_transaction_session_timeout"]) > 0


@only_0006
async def test_index_build_blocks_no_write_and_is_repeated_after_a_failure(
    older, other_client, monkeypatch
):
    dsn, _ = older
    # This client would give up long before the build does, if the build blocked it.
    other_writer = await asyncpg.connect(dsn, server_settings={"lock_timeout": "500"})
    monkeypatch.setattr(migrations, "INDEX_BUILD_LOCK_TIMEOUT_S", 2)
    await other_client.execute("BEGIN; LOCK orders IN ROW EXCLUSIVE MODE")
    migration = asyncio.create_task(migrate(dsn))
    while not migration.done():
        await other_writer.execute("UPDATE orders SET replays = 0")
        await asyncio.sleep(0.05)
    await other_writer.close()
    with pytest.raises(UnsafeOperationError, match="orders_by_status waited"):
        await migration
    await other_client.execute("COMMIT")
    assert await other_client.fetchval(VALID_INDEXES_SQL) == 0
    monkeypatch.setattr(migrations, "INDEX_BUILD_LOCK_TIMEOUT_S", 60)
    assert min(await asyncio.gather(migrate(dsn), migrate(dsn))) == 0
    assert await other_client.fetchval(VALID_INDEXES_SQL) == 2


@only_before_0006
async def test_migration_keeps_accounts_whose_names_differ_only_in_case(
    older: tuple[str, Database],
) -> None:
    dsn, database = older
    for name in ("Nina", "nina", "Till", "zoe"):
        insert = "INSERT INTO accounts (name, password_hash) VALUES ($1, $1)"
        await database.write(insert, name)
    await migrate(dsn)

    async def hash_of(typed: str) -> str | None:
        found = await accounts.find_account_by_name(database, typed)
        return found[1] if found else None

    for typed, found in {
        "Nina": "Nina",
        "nina": "nina",
        "NINA": "Nina",  # The older account wins.
        "ZOE": "zoe",
        "till": "Till",  # not the shop's own account
        "ninas": None,
    }.items():
        assert await hash_of(typed) == found, typed
    for taken in ("nINA", "Zoe", "TILL", "till"):
        with pytest.raises(accounts.NameTakenError):
            await accounts.register_account(database, taken, "hash")


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE skus SET stock = -1",
        "UPDATE accounts SET owed = -1",
        "UPDATE orders SET status = 'melted'",
        "INSERT INTO withdrawals (account_id, amount, at_s) VALUES (1, 0, 0)",
        "UPDATE accounts SET roles = ARRAY['king']",
    ],
)
async def test_check_constraints_reject_invalid_rows(
    shop: Client, owner: asyncpg.Connection, statement: str
) -> None:
    await shop.buy((await shop.provision())[0])
    with pytest.raises(asyncpg.CheckViolationError):
        await owner.execute(statement)


async def test_auditor_can_read_orders_but_not_secrets_or_delete(shop: Client) -> None:
    await shop.buy((await shop.provision())[0])
    connection = await asyncpg.connect(shop.rung.admin["dsn"])
    try:
        assert await connection.fetchval("SELECT count(*) FROM orders") > 0
        for statement in (
            "SELECT password_hash FROM accounts",
            "SELECT * FROM sessions",
            "DELETE FROM orders",
        ):
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                await connection.execute(statement)
    finally:
        await connection.close()


async def test_postgres_has_durability_enabled_and_requires_passwords(
    shop: Client, owner: asyncpg.Connection
) -> None:
    for name in ("fsync", "synchronous_commit", "full_page_writes", "data_checksums"):
        assert await owner.fetchval(f"SHOW {name}") == "on"
    methods = await owner.fetch("SELECT DISTINCT auth_method FROM pg_hba_file_rules")
    assert [row["auth_method"] for row in methods] == ["scram-sha-256"]
    place = shop.rung.admin["dsn"].rpartition("@")[2]
    with pytest.raises(asyncpg.InvalidPasswordError):
        await asyncpg.connect(f"postgresql://auditor:guess@{place}")
