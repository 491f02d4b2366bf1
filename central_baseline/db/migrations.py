"""Migrates the database schema to this program's version.

Each numbered file in schema/ runs once, in order. An advisory lock serializes servers
that migrate concurrently. One transaction applies all missing files, records them,
grants the web tier's privileges and inserts a new shop's catalogue. Readers therefore
never see a partial schema. A database is rejected if a newer program migrated it, or if
a recorded migration differs from its file.

The web servers of the previous release may be running meanwhile, and their requests
queue behind any table lock that the transaction holds or waits for. It therefore waits
only briefly for a lock, steps back and tries again, and its statements have a time
limit. Building an index takes longer the larger the shop is. So a migration's `CREATE
INDEX IF NOT EXISTS` statements first run concurrently, outside the transaction, and
must name only columns that every earlier schema has.

Source: PostgreSQL manual, CREATE INDEX, "Building Indexes Concurrently".
"""

import asyncio
import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files

import asyncpg

from chandlery.central_baseline.db.database import (
    DatabaseOverloaded,
    DatabaseReader,
    DatabaseUnavailable,
    admin_connection,
    is_behind_pooler,
)
from chandlery.central_baseline.dsn import (
    DEFAULT_DATABASE_NAMES,
    DatabaseAndRoleNames,
    Dsn,
)
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.shop_contract.rules import Catalogue, default_catalogue

# This lock id is "candle" in ASCII. The lock is held while migrating.
MIGRATION_ADVISORY_LOCK_ID = 0x63616E646C65
MIGRATION_FILE_PATTERN = re.compile(r"(\d{4})_\w+\.sql")
MIGRATION_LOCK_TIMEOUT_MS = 1500
"""Maximum wait for a table lock. Requests wait longer, so they do not fail. It exceeds
the default `deadlock_timeout` of 1 s, after which a waiter cancels an autovacuum.
"""
MIGRATION_STATEMENT_TIMEOUT_S = 60
"""Maximum duration of a statement, or of a pause, while tables may be locked."""
MAX_MIGRATION_ATTEMPTS = 10
MIGRATION_RETRY_DELAY_S = 1.0
MIGRATION_LOCK_POLL_INTERVAL_S = 0.05
INDEX_BUILD_LOCK_TIMEOUT_S = 20
"""Maximum wait of an index build for an older transaction. It blocks no request."""
_INDEX_PATTERN = re.compile(r"^CREATE INDEX IF NOT EXISTS (\w+) ([^;]+);", re.MULTILINE)
_BLOCKED_ADVICE = (
    "the shop's schema was not migrated, because {}; its data is unchanged. End long "
    "transactions in the database (see pg_stat_activity), and repeat the command"
)

_CREATE_VERSIONS_TABLE_SQL = """
CREATE TABLE IF NOT EXISTS schema_versions (
    version    integer PRIMARY KEY,
    name       text NOT NULL,
    sha256     text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now()
)
"""
_IDLE_TIMEOUT_SQL = "SET LOCAL idle_in_transaction_session_timeout = '{}s'"
# Privileges of the shop's two PostgreSQL roles. The web servers' role may read and
# write rows, but may not alter tables. The auditor role may only read. Every object is
# listed by name, because the database may also contain the user's own tables.
_GRANTS_SQL = """
GRANT USAGE ON SCHEMA public TO "{web}", "{auditor}";
GRANT SELECT, INSERT, UPDATE
    ON shop_state, options, skus, accounts, sessions, orders, events, withdrawals
    TO "{web}";
GRANT DELETE ON sessions TO "{web}";
GRANT SELECT, INSERT, UPDATE, DELETE ON login_failures TO "{web}";
GRANT SELECT ON schema_versions TO "{web}";
GRANT USAGE
    ON SEQUENCE accounts_id_seq, orders_id_seq, events_id_seq, withdrawals_id_seq
    TO "{web}";
GRANT SELECT ON shop_state, options, skus, orders, events, withdrawals, schema_versions
    TO "{auditor}";
GRANT SELECT (id, name, roles, delivery, profile_version, owed) ON accounts
    TO "{auditor}";
"""
# A migration file contains this cast from bytea to bigint, which needs PostgreSQL 18.
# On older servers, the cast is replaced at run time by an equivalent expression. The
# migration file itself must not change, because existing databases store the file's
# checksum.
_BYTEA_TO_BIGINT_CAST_SQL = "substr(buyer_reference, 1, 8)::bigint"
_PORTABLE_BIGINT_CAST_SQL = (
    "('x' || encode(substr(buyer_reference, 1, 8), 'hex'))::bit(64)::bigint"
)


@dataclass(frozen=True)
class Migration:
    """A migration file: its version number, file name and SQL."""

    version: int
    name: str
    sql: str

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.sql.encode()).hexdigest()

    def sql_for_server_version(self, major_version: int) -> str:
        """Return the migration's SQL for a server of this major version."""
        if major_version >= 18:
            return self.sql
        return self.sql.replace(_BYTEA_TO_BIGINT_CAST_SQL, _PORTABLE_BIGINT_CAST_SQL)


def load_migration_files() -> list[Migration]:
    """Return the migrations in schema/, sorted by version."""
    migrations = []
    for entry in files("chandlery.central_baseline.db").joinpath("schema").iterdir():
        match = MIGRATION_FILE_PATTERN.fullmatch(entry.name)
        if match is not None:
            migrations.append(Migration(int(match[1]), entry.name, entry.read_text()))
    return sorted(migrations, key=lambda migration: migration.version)


async def migrate(
    dsn: str,
    catalogue: Catalogue | None = None,
    names: DatabaseAndRoleNames = DEFAULT_DATABASE_NAMES,
) -> int:
    """Apply the missing migrations as the schema's owner, and return their number.

    A new shop starts with `catalogue`, or with the default catalogue if that is None.
    Raises UnsafeOperationError if the migration would block a running shop for long.
    """
    for _ in range(MAX_MIGRATION_ATTEMPTS):
        try:
            return await _try_to_migrate(Dsn.parse(dsn), catalogue, names)
        except asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError:
            await asyncio.sleep(MIGRATION_RETRY_DELAY_S)
        except asyncpg.QueryCanceledError as error:
            raise UnsafeOperationError(_BLOCKED_ADVICE.format(error)) from None
    raise UnsafeOperationError(_BLOCKED_ADVICE.format("a table stayed locked"))


async def _try_to_migrate(
    dsn: Dsn, catalogue: Catalogue | None, names: DatabaseAndRoleNames
) -> int:
    async with (
        admin_connection(dsn) as connection,
        connection.transaction(isolation="read_committed"),
    ):
        await connection.execute(
            "SET LOCAL search_path = public; "
            f"SET LOCAL lock_timeout = {MIGRATION_LOCK_TIMEOUT_MS}; "
            f"SET LOCAL statement_timeout = '{MIGRATION_STATEMENT_TIMEOUT_S}s'"
        )
        await _wait_for_other_migrations(connection)
        await connection.execute(_CREATE_VERSIONS_TABLE_SQL)
        applied_rows = await connection.fetch("SELECT * FROM schema_versions")
        missing = pending_migrations(load_migration_files(), applied_rows)
        if applied_rows and missing:
            # This statement also ends the last query's snapshot, for which the index
            # builds would wait.
            await connection.execute(_IDLE_TIMEOUT_SQL.format(0))
            await _build_indexes_concurrently(dsn, missing)
        await connection.execute(
            _IDLE_TIMEOUT_SQL.format(MIGRATION_STATEMENT_TIMEOUT_S)
        )
        major_version = connection.get_server_version().major
        for migration in missing:
            await connection.execute(migration.sql_for_server_version(major_version))
            await connection.execute(
                "INSERT INTO schema_versions (version, name, sha256) "
                "VALUES ($1, $2, $3)",
                migration.version,
                migration.name,
                migration.sha256,
            )
        await connection.execute(
            _GRANTS_SQL.format(web=names.web_role, auditor=names.auditor_role)
        )
        await _seed_catalogue(connection, catalogue or default_catalogue())
    return len(missing)


async def _wait_for_other_migrations(connection: asyncpg.Connection) -> None:
    """Take the advisory lock by polling. A statement that waited for it would hold a
    snapshot, and the lock's holder would wait for that snapshot to build an index.
    """
    sql = f"SELECT WHERE pg_try_advisory_xact_lock({MIGRATION_ADVISORY_LOCK_ID})"
    while await connection.execute(sql) != "SELECT 1":  # noqa: ASYNC110
        await asyncio.sleep(MIGRATION_LOCK_POLL_INTERVAL_S)


async def _build_indexes_concurrently(dsn: Dsn, missing: Sequence[Migration]) -> None:
    """Build the new indexes of these migrations, without blocking reads or writes."""
    indexes = _INDEX_PATTERN.findall("\n".join(migration.sql for migration in missing))
    async with admin_connection(dsn) as connection:
        # A pooler would pass these settings on to other clients.
        if not await is_behind_pooler(connection):
            await connection.execute(
                "SET search_path = public; SET statement_timeout = 0; "
                f"SET lock_timeout = '{INDEX_BUILD_LOCK_TIMEOUT_S}s'"
            )
        for name, definition in indexes:
            is_valid = await connection.fetchval(
                "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($1)",
                name,
            )
            if is_valid:
                continue
            try:
                # An interrupted build leaves an invalid index behind.
                await connection.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {name}")
                await connection.execute(
                    f"CREATE INDEX CONCURRENTLY {name} {definition}"
                )
            except asyncpg.LockNotAvailableError:
                reason = f"the index {name} waited too long for a transaction"
                raise UnsafeOperationError(_BLOCKED_ADVICE.format(reason)) from None


async def is_shop_installed(
    connection: asyncpg.Connection, names: DatabaseAndRoleNames
) -> bool:
    """Return True if any release of chandlery has installed a shop in this database.

    Return False if one of the shop's PostgreSQL roles exists but lacks permission to
    read the `schema_versions` table.
    """
    try:
        return bool(
            await connection.fetchval(
                "SELECT EXISTS (SELECT FROM public.schema_versions WHERE sha256 = $1) "
                "AND NOT EXISTS (SELECT FROM pg_roles WHERE rolname IN ($2, $3) "
                "AND NOT has_table_privilege(oid, 'public.schema_versions', 'SELECT'))",
                load_migration_files()[0].sha256,
                *names.roles,
            )
        )
    except asyncpg.UndefinedTableError, asyncpg.UndefinedColumnError:
        return False


# These errors mean that the shop has not been installed yet.
_SCHEMA_MISSING_ERRORS = (asyncpg.UndefinedTableError, asyncpg.InvalidCatalogNameError)


async def has_pending_migrations(database: DatabaseReader) -> bool:
    """Return True if the database lacks migrations that this program needs.

    Return False if the database is unreachable.
    """
    try:
        [row] = await database.read(
            "SELECT max(version) AS newest FROM schema_versions"
        )
    except (DatabaseUnavailable, DatabaseOverloaded) as error:
        return isinstance(error.__cause__, _SCHEMA_MISSING_ERRORS)
    return (row["newest"] or 0) < load_migration_files()[-1].version


def pending_migrations(
    known: Sequence[Migration], applied: Sequence[asyncpg.Record]
) -> list[Migration]:
    """Return the migrations that have not been applied yet.

    Raises UnsafeOperationError if an applied migration is unknown or differs from its
    file.
    """
    files_by_version = {migration.version: migration for migration in known}
    for row in applied:
        migration = files_by_version.pop(row["version"], None)
        if migration is None:
            raise UnsafeOperationError(
                f"the database has migration {row['name']}, which this program does "
                "not know: start it with the newer program that made it"
            )
        if migration.sha256 != row["sha256"]:
            raise UnsafeOperationError(
                f"migration {migration.name} differs from the version that was "
                "applied: restore the file, and put changes into a new migration"
            )
    return list(files_by_version.values())


async def _seed_catalogue(connection: asyncpg.Connection, catalogue: Catalogue) -> None:
    """Insert the initial catalogue, unless the shop already has one."""
    insert_status = await connection.execute(
        "INSERT INTO shop_state (catalogue_version) VALUES ($1) ON CONFLICT DO NOTHING",
        catalogue.version,
    )
    if not insert_status.endswith("1"):
        return
    names = {
        "shape": catalogue.shapes,
        "size": catalogue.sizes,
        "scent": catalogue.scents,
    }
    await connection.executemany(
        "INSERT INTO options (kind, id, name) VALUES ($1, $2, $3)",
        [
            (kind, position, name)
            for kind, option_names in names.items()
            for position, name in enumerate(option_names)
        ],
    )
    await connection.executemany(
        "INSERT INTO skus (shape, size, scent, price, stock) "
        "VALUES ($1, $2, $3, $4, $5)",
        [
            (d.shape, d.size, d.scent, sku.price, sku.stock)
            for d, sku in catalogue.skus.items()
        ],
    )
