"""Tests that lookups stay cheap when the planner's statistics lag behind the data."""

import pytest

from chandlery.central_baseline.db import accounts, orders
from chandlery.central_baseline.db.database import admin_connection
from chandlery.central_baseline.dsn import Dsn
from tests.central_baseline.web_shop import superuser_dsn

# Temporary tables hide the shop's own. At the time of ANALYZE, only the oldest accounts
# have a session or an order.
OUTDATED_TABLES = """
CREATE TEMP TABLE accounts (
    id bigint PRIMARY KEY, name text, roles text[], delivery bytea);
CREATE TEMP TABLE sessions (
    token_hash bytea PRIMARY KEY, account_id bigint, expires_at timestamptz);
CREATE TEMP TABLE orders (id bigint PRIMARY KEY, account_id bigint, delivery bytea);
INSERT INTO accounts SELECT n, 'n' || n, '{}', 'a' FROM generate_series(1, 10000) n;
INSERT INTO sessions SELECT int8send(n), n % 20 + 1, 'infinity'
    FROM generate_series(1, 1000) n;
INSERT INTO orders SELECT n, n % 20 + 1 FROM generate_series(1, 1000) n;
ANALYZE accounts, sessions, orders;
INSERT INTO sessions VALUES ('newest', 10000, 'infinity');
INSERT INTO orders VALUES (1001, 10000);
"""
ACCOUNTS_READ = "SELECT pg_stat_get_xact_tuples_returned('accounts_pkey'::regclass)"


@pytest.mark.parametrize(
    ("query", "key"),
    [
        (accounts._ACCOUNT_BY_SESSION_SQL, b"newest"),
        (orders._DELIVERY_ADDRESS_SQL, 1001),
    ],
    ids=["session", "address"],
)
async def test_lookup_for_a_new_account_reads_only_that_account(
    database_rung, query, key
):
    dsn = superuser_dsn(database_rung.layout, database_rung.admin["dsn"])
    async with admin_connection(Dsn.parse(dsn)) as connection, connection.transaction():
        await connection.execute(OUTDATED_TABLES)
        before = await connection.fetchval(ACCOUNTS_READ)
        assert len(await connection.fetch(query, key)) == 1
        assert 1 <= await connection.fetchval(ACCOUNTS_READ) - before < 10
