"""Installs the shop on a PostgreSQL server that may be shared with other applications.

    names = DatabaseAndRoleNames("candles")
    installed = await install_shop_database(Dsn.parse(url), names, passwords)

A shop consists of one database and two login roles. Each of the three gets an SQL
COMMENT saying that chandlery created it. The installer first checks whether the three
names exist, and refuses to touch objects that belong to another application. Earlier
releases wrote no COMMENT. Their database is recognized by its first recorded migration,
and their roles are used unchanged.

A shop is identified by its database name. Installing again under the same name, even
from a new data directory, takes over the existing shop and resets its roles' passwords.
The takeover is refused while the existing shop is running.
"""

import base64
import hashlib
import hmac
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

import asyncpg

from chandlery.central_baseline.db.database import (
    STATEMENT_ERROR_TYPES,
    admin_connection,
    required_session_settings,
)
from chandlery.central_baseline.db.migrations import is_shop_installed, migrate
from chandlery.central_baseline.dsn import DatabaseAndRoleNames, Dsn
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.common.processes.children import ProcessStartError
from chandlery.common.redaction import format_redacted_error

MIN_POSTGRES_VERSION = 14
"""Oldest supported major version of PostgreSQL. The schema uses SQL-standard function
bodies, which version 14 introduced.
"""
DURABILITY_SETTINGS = ("fsync", "full_page_writes", "synchronous_commit")
SCRAM_ITERATIONS = 1024

_NAME_CONFLICT_HINT = "choose another name with --database-name"
_ROLE_COMMENTS_SQL = """
SELECT rolname, shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = $1
"""
_DATABASE_COMMENTS_SQL = """
SELECT datname, shobj_description(oid, 'pg_database') FROM pg_database
WHERE datname = $1
"""
_IS_OWNER_SQL = """
SELECT pg_get_userbyid(datdba) = current_user FROM pg_database WHERE datname = $1
"""
_HAS_NO_RELATIONS_SQL = """
SELECT NOT EXISTS (SELECT FROM pg_class WHERE relnamespace::regnamespace::text
    NOT IN ('pg_catalog', 'pg_toast', 'information_schema'))
"""
_CURRENT_USER_PRIVILEGES_SQL = """
SELECT rolsuper OR rolcreaterole AS "CREATEROLE", rolsuper OR rolcreatedb AS "CREATEDB"
FROM pg_roles WHERE rolname = current_user
"""


@dataclass(frozen=True)
class PostgresServerInfo:
    """A PostgreSQL server's version and settings, as seen through one connection."""

    version: str
    # PostgreSQL settings that affect durability, such as fsync.
    settings: Mapping[str, str]


@dataclass(frozen=True)
class ShopInstallResult:
    """The result of installing the shop: the number of migrations applied, and the
    PostgreSQL server's version and settings.
    """

    applied_migration_count: int
    postgres_server_info: PostgresServerInfo


async def install_shop_database(
    admin: Dsn, names: DatabaseAndRoleNames, passwords: Mapping[str, str]
) -> ShopInstallResult:
    """Create or update the shop's database and roles.

    `passwords` maps each role name to its password. Raises UnsafeOperationError if the
    database or a role belongs to another application, or if the server is unsuitable.
    Raises ProcessStartError if the role that the web servers use cannot log in.
    """
    if "target_session_attrs" not in admin.options:
        admin = admin.with_options(target_session_attrs="read-write")
    async with admin_connection(admin) as connection:
        # Do not check `synchronous_commit` here, because PostgreSQL can override this
        # setting per role and per database. The setting is checked below, after logging
        # in with the web servers' role.
        await inspect_server(connection, required=("fsync", "full_page_writes"))
        await _ShopDatabaseInstaller(
            connection, admin, names, passwords
        ).create_database_and_roles()
    applied_count = await migrate(
        admin.with_options(dbname=names.database).url, names=names
    )
    web_dsn = names.login_dsn(admin, names.web_role, passwords[names.web_role])
    try:
        async with admin_connection(web_dsn) as connection:
            return ShopInstallResult(applied_count, await inspect_server(connection))
    except STATEMENT_ERROR_TYPES as error:
        raise ProcessStartError(
            f"the server refuses the shop's role {names.web_role}: "
            f"{format_redacted_error(error)}. "
            "The server and any connection pooler must admit this role to the "
            f"database {names.database}. Its password is in secrets.json, under the "
            "key 'shop'"
        ) from None


async def inspect_server(
    connection: asyncpg.Connection, required: tuple[str, ...] = DURABILITY_SETTINGS
) -> PostgresServerInfo:
    """Return the server's version and durability settings.

    Raises UnsafeOperationError if the server is too old or a `required` setting is off.
    """
    version_num = int(await connection.fetchval("SHOW server_version_num"))
    version = f"{version_num // 10000}.{version_num % 10000}"
    if version_num // 10000 < MIN_POSTGRES_VERSION:
        raise UnsafeOperationError(
            f"the server runs PostgreSQL version {version}; the shop needs "
            f"SQL-standard function bodies, which version {MIN_POSTGRES_VERSION} "
            "introduced"
        )
    settings = {
        name: await connection.fetchval(f"SHOW {name}")
        for name in (*DURABILITY_SETTINGS, "synchronous_standby_names")
    }
    if unsafe := [name for name in required if settings[name] == "off"]:
        raise UnsafeOperationError(
            f"the shop's connections have {' and '.join(unsafe)} off, so a crash could "
            "lose acknowledged orders; switch it on"
        )
    return PostgresServerInfo(version, settings)


class _ShopDatabaseInstaller:
    """Creates the database and the roles of one shop, unless the names are taken."""

    def __init__(
        self,
        connection: asyncpg.Connection,
        admin_dsn: Dsn,
        names: DatabaseAndRoleNames,
        passwords: Mapping[str, str],
    ) -> None:
        self._connection = connection
        self._admin_dsn = admin_dsn
        self._database_names = names
        self._passwords = passwords
        self._ownership_comment = f"Created by chandlery for the shop {names.database}"

    async def create_database_and_roles(self) -> None:
        names = self._database_names
        database = await self._read_comments_on_objects(
            _DATABASE_COMMENTS_SQL, names.database
        )
        roles = await self._read_comments_on_objects(_ROLE_COMMENTS_SQL, *names.roles)
        is_unfinished = await self._is_unfinished(database, roles)
        if not is_unfinished:
            await self._reject_name_conflicts(database, roles)
        missing_roles = [role for role in names.roles if role not in roles]
        await self._require_privileges(
            {"CREATEROLE": bool(missing_roles), "CREATEDB": not database}
        )
        owned_roles = [role for role in roles if roles[role] == self._ownership_comment]
        if names.web_role in roles and not (database and await self._can_log_in()):
            await self._renew_passwords(owned_roles)
        async with self._connection.transaction():
            for role in missing_roles:
                await self._set_role_password("CREATE", role)
                await self._mark_as_created_by_chandlery("ROLE", role)
        if not database:
            # Use template0, because template1 may contain the user's own objects or
            # have another encoding.
            await self._connection.execute(
                f'CREATE DATABASE "{names.database}" TEMPLATE template0 '
                "ENCODING 'UTF8' LC_COLLATE 'C' LC_CTYPE 'C'"
            )
        is_new = is_unfinished or not database
        if is_new:
            await self._mark_as_created_by_chandlery("DATABASE", names.database)
        if names.web_role in missing_roles or (
            names.web_role in owned_roles and is_new
        ):
            await self._set_session_defaults_for_web_role()

    async def _is_unfinished(
        self, database: Mapping[str, str | None], roles: Mapping[str, str | None]
    ) -> bool:
        """Return True if an installation was interrupted after CREATE DATABASE, which
        cannot share a transaction with its COMMENT. Both roles are then marked as the
        shop's, and the database is empty and belongs to the current user.
        """
        names = self._database_names
        mark = self._ownership_comment
        if not database or database[names.database] not in (None, mark):
            return False
        if any(roles.get(role) != mark for role in names.roles):
            return False
        if not await self._connection.fetchval(_IS_OWNER_SQL, names.database):
            return False
        dsn = self._admin_dsn.with_options(dbname=names.database)
        async with admin_connection(dsn) as connection:
            return bool(await connection.fetchval(_HAS_NO_RELATIONS_SQL))

    async def _read_comments_on_objects(
        self, query: str, *names: str
    ) -> dict[str, str | None]:
        """Return the COMMENT of each named object that exists."""
        rows = [await self._connection.fetchrow(query, name) for name in names]
        return {row[0]: row[1] for row in rows if row is not None}

    async def _reject_name_conflicts(
        self, database: Mapping[str, str | None], roles: Mapping[str, str | None]
    ) -> None:
        foreign = [
            f"a {kind} named {name}"
            for kind, comments in (("database", database), ("role", roles))
            for name, comment in comments.items()
            if comment != self._ownership_comment
        ]
        # chandlery marks its database and roles with an SQL COMMENT. An unmarked
        # database or role may still belong to the shop: earlier releases wrote no
        # COMMENT, and restoring a dump can lose it. So look for the shop's tables
        # before refusing to install.
        if foreign and not (database and await self._has_shop_tables()):
            raise UnsafeOperationError(
                f"the server already has {' and '.join(foreign)}, which the shop did "
                f"not create; nothing was changed: {_NAME_CONFLICT_HINT}"
            )

    async def _has_shop_tables(self) -> bool:
        """Return True if the shop's tables exist and its roles can use them."""
        try:
            async with admin_connection(
                self._admin_dsn.with_options(dbname=self._database_names.database)
            ) as connection:
                return await is_shop_installed(connection, self._database_names)
        except asyncpg.InsufficientPrivilegeError:
            return False

    async def _require_privileges(self, needed: Mapping[str, bool]) -> None:
        privileges = await self._connection.fetchrow(_CURRENT_USER_PRIVILEGES_SQL)
        if missing := [
            name for name in needed if needed[name] and not privileges[name]
        ]:
            raise UnsafeOperationError(
                f"the user of --database-dsn lacks {' and '.join(missing)}, which is "
                "needed to create the shop's own database and roles"
            )

    async def _can_log_in(self) -> bool:
        role = self._database_names.web_role
        try:
            async with admin_connection(
                self._database_names.login_dsn(
                    self._admin_dsn, role, self._passwords[role]
                )
            ):
                return True
        except STATEMENT_ERROR_TYPES:
            # The login failed, so the caller will try to reset the role's password. If
            # the login fails again after the reset, the function
            # `install_shop_database` reports the error.
            return False

    async def _renew_passwords(self, owned_roles: list[str]) -> None:
        """Set new passwords for the roles of an existing shop that is not running.

        `owned_roles` lists the roles whose SQL COMMENT shows that chandlery created
        them. Other roles keep their passwords.
        """
        names = self._database_names
        if await self._connection.fetchval(
            "SELECT count(*) FROM pg_stat_activity WHERE usename = $1", names.web_role
        ):
            raise UnsafeOperationError(
                f"the shop {names.database} on this server is in use with other "
                "passwords; nothing was changed. To continue it here, stop it first. "
                f"For a second shop, {_NAME_CONFLICT_HINT}"
            )
        for role in owned_roles:
            await self._set_role_password("ALTER", role)

    async def _set_role_password(self, verb: str, role: str) -> None:
        verifier = scram_verifier(self._passwords[role])
        await self._connection.execute(
            f"{verb} ROLE \"{role}\" LOGIN PASSWORD '{verifier}'"
        )

    async def _mark_as_created_by_chandlery(self, kind: str, name: str) -> None:
        await self._connection.execute(
            f"COMMENT ON {kind} \"{name}\" IS '{self._ownership_comment}'"
        )

    async def _set_session_defaults_for_web_role(self) -> None:
        """Store the shop's session settings as defaults of the web servers' PostgreSQL
        role.

        SET commands alone are not enough, because a connection pooler in transaction
        mode does not preserve them.
        """
        names = self._database_names
        for name, value in required_session_settings().items():
            await self._connection.execute(
                f'ALTER ROLE "{names.web_role}" IN DATABASE "{names.database}" '
                f"SET {name} = '{value}'"
            )


def scram_verifier(password: str) -> str:
    """Return the SCRAM verifier of a password (RFC 5803).

    The verifier is sent instead of the password, because statements can appear in
    server logs.
    """
    salt = secrets.token_bytes(16)
    rounds = SCRAM_ITERATIONS
    salted_password = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, rounds)
    client_key, server_key = (
        hmac.digest(salted_password, name, "sha256")
        for name in (b"Client Key", b"Server Key")
    )
    stored_key = hashlib.sha256(client_key).digest()
    parts = [base64.b64encode(part).decode() for part in (salt, stored_key, server_key)]
    return f"SCRAM-SHA-256${rounds}:{parts[0]}${parts[1]}:{parts[2]}"
