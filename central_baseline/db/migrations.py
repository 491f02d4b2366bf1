"""Migrates the database schema to this program's version.

Each numbered file in schema/ runs once, in order. An advisory lock serializes servers
that migrate concurrently. One transaction applies all missing files, records them,
grants the web tier's privileges and inserts a new shop's catalogue. Readers therefore
never see a partial schema. A database is rejected if a newer program migrated it, or if
a recorded migration differs from its file.
"""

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
    retry_on_conflict,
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

_CREATE_VERSIONS_TABLE_SQL = """
CREATE TABLE IF NOT EXISTS schema_versions (
    version    integer PRIMARY KEY,
    name       text NOT NULL,
    sha256     text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now()
)
"""
# Privileges of the shop's two PostgreSQL roles. The app servers' role may read and
# write rows, but may not alter tables. The auditor role may only read. Every object is
# listed by name, because the database may also contain the user's own tables.
_GRANTS_SQL = """
GRANT USAGE ON SCHEMA public TO "{web}", "{auditor}";
GRANT SELECT, INSERT, UPDATE
    ON shop_state, options, skus, accounts, sessions, orders, events, withdrawals
    TO "{web}";
GRANT DELETE ON sessions TO "{web}";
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


@retry_on_conflict
async def migrate(
    dsn: str,
    catalogue: Catalogue | None = None,
    names: DatabaseAndRoleNames = DEFAULT_DATABASE_NAMES,
) -> int:
    """Apply the missing migrations as the schema's owner, and return their number.

    A new shop starts with `catalogue`, or with the default catalogue if that is None.
    """
    async with (
        admin_connection(Dsn.parse(dsn)) as connection,
        connection.transaction(isolation="read_committed"),
    ):
        await connection.execute("SET LOCAL search_path = public")
        await connection.execute(
            "SELECT pg_advisory_xact_lock($1)", MIGRATION_ADVISORY_LOCK_ID
        )
        await connection.execute(_CREATE_VERSIONS_TABLE_SQL)
        applied_rows = await connection.fetch("SELECT * FROM schema_versions")
        missing = pending_migrations(load_migration_files(), applied_rows)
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
    except (asyncpg.UndefinedTableError, asyncpg.UndefinedColumnError):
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
