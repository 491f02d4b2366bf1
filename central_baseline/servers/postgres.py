"""A PostgreSQL server: initialisation, configuration, start command, health check.

Acknowledged writes are on disk (fsync, synchronous_commit and data checksums are on).
The configuration is outside the data directory, so that copies of the data do not
contain it. All logins need a password (SCRAM), also on loopback.
"""

import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import asyncpg

from chandlery.central_baseline.config import DatabasePasswords, DirectoryLayout
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.db.installation import SCRAM_ITERATIONS, scram_verifier
from chandlery.central_baseline.db.migrations import migrate
from chandlery.central_baseline.rungs import DatabaseServerSizing
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    ThirdPartyServer,
    find_companion_tool,
)
from chandlery.central_baseline.servers.lost_data import (
    mark_if_shop_has_run,
    record_that_data_exists,
    refuse_if_all_data_is_lost,
)
from chandlery.common.durable_files import rename_durably
from chandlery.common.processes.children import Command, ProcessStartError
from chandlery.common.processes.component import CommandRunner

SUPERUSER = "chandlery"
SHOP_DATABASE_NAME = "shop"
# The database and the role of a user's service have this name.
CUSTOM_APP_DATABASE_NAME = "service"
SHOP_DATABASE_ROLES = ("shop", "auditor")
READINESS_PROBE_TIMEOUT_S = 2.0
# How PostgreSQL flushes a whole data directory after initdb, a base backup or a crash.
# One syncfs call is faster than one fsync per file. Linux has reported syncfs errors
# since version 5.8.
INITDB_SYNC_METHOD = "syncfs"
INITDB_DRAFT_PREFIX = "initdb-unfinished-"
WAL_KEEP_SIZE = "128MB"
"""The WAL that a server keeps for a backup or a standby that has fallen behind."""
COMMAND_LINE_SETTINGS = ("listen_addresses", "port", "hba_file")
"""These differ between starts, so postgresql.conf omits them and can keep a user's
edits. A path on the command line also needs no quoting.
"""


@dataclass(frozen=True)
class PostgresInstanceConfig:
    """The folder, log and address of a server."""

    state_dir: Path
    log_path: Path
    host: str
    port: int
    # IP address to listen on. If it is empty, the server listens on the field `host`,
    # which is the address that clients connect to.
    listen_host: str = ""
    # Clients may connect from these addresses.
    allowed_client_cidr: str = "127.0.0.0/8"

    def dsn(self, role: str, password: str, database: str = SHOP_DATABASE_NAME) -> str:
        """Return a connection URL. The password must already be URL-safe."""
        return f"postgresql://{role}:{password}@{self.host}:{self.port}/{database}"


class PostgresServer(ThirdPartyServer):
    """A standalone PostgreSQL server, for topologies without a cluster."""

    name = "postgres"
    program = POSTGRES
    # SIGINT is PostgreSQL's "fast" shutdown, which ends sessions and writes a
    # checkpoint.
    stop_signal = signal.SIGINT
    start_timeout_s = 120.0  # Crash recovery can take a long time.
    has_config_per_start = False

    def __init__(
        self,
        instance_config: PostgresInstanceConfig,
        passwords: DatabasePasswords,
        size: DatabaseServerSizing,
        cores: frozenset[int] | None = None,
        database: str = SHOP_DATABASE_NAME,
        layout: DirectoryLayout | None = None,
    ) -> None:
        """`layout` is the shop's directory, which a container does not have."""
        self._layout = layout
        self._database_name = database
        self._data_dir = instance_config.state_dir / "data"
        address = f"{instance_config.host}:{instance_config.port}"
        super().__init__(
            instance_config.state_dir,
            instance_config.log_path,
            address,
            [self._data_dir],
        )
        self._instance_config = instance_config
        self._passwords = passwords
        self._database_sizing = size
        self._cpu_affinity = cores

    async def prepare(self, run: CommandRunner) -> None:
        """Write the configuration, and initialise the data directory if it is new.
        Raises StorageError if the server has lost its data.
        """
        await super().prepare(run)
        if self._layout is not None:
            mark_if_shop_has_run(self.state_dir, self._layout)
        refuse_if_all_data_is_lost([self.state_dir])
        if not os.path.lexists(self._data_dir):
            await self._create_data_directory(run)
        elif not (self._data_dir / "PG_VERSION").exists():
            # This may be the user's link or mount point. initdb accepts it if empty.
            await self._run_initdb(run, self._data_dir)
        record_that_data_exists(self.state_dir)

    def config_files(self) -> dict[str, str]:
        return {
            "postgresql.conf": postgresql_conf_text(
                self._instance_config, self._database_sizing
            ),
            "pg_hba.conf": pg_hba_config(self._instance_config),
        }

    def command(self) -> Command:
        config = f"--config-file={self.state_dir / 'postgresql.conf'}"
        settings = standalone_postgres_settings(
            self._instance_config, self._database_sizing
        )
        options = [f"--{name}={settings[name]}" for name in COMMAND_LINE_SETTINGS]
        options.append(f"--wal_keep_size={WAL_KEEP_SIZE}")
        command = self.build_command(
            "-D", str(self._data_dir), config, *options, cores=self._cpu_affinity
        )
        return replace(command, cwd=self.state_dir, env={"HOME": str(self.state_dir)})

    async def is_ready(self) -> bool:
        """Return True once recovery has ended and the server accepts connections."""
        try:
            connection = await asyncpg.connect(
                self._superuser_dsn("postgres"), timeout=READINESS_PROBE_TIMEOUT_S
            )
            await connection.close()
        except asyncpg.InvalidAuthorizationSpecificationError as error:
            raise login_refused_error(error) from None
        except STATEMENT_ERROR_TYPES:
            return False
        return True

    async def after_ready(self) -> None:
        """Create or update roles, database and schema."""
        await set_up_application_database(
            self._superuser_dsn, self._passwords, self._database_name
        )

    def _superuser_dsn(self, database: str) -> str:
        return self._instance_config.dsn(SUPERUSER, self._passwords.superuser, database)

    async def _create_data_directory(self, run: CommandRunner) -> None:
        """Run initdb in a temporary directory, and rename that once it is complete."""
        # A child of a killed initdb may still be writing. Each attempt therefore has a
        # new name, and does not depend on the removal of the earlier ones.
        for earlier in self.state_dir.glob(f"{INITDB_DRAFT_PREFIX}*"):
            shutil.rmtree(earlier, ignore_errors=True)
        draft = Path(tempfile.mkdtemp(prefix=INITDB_DRAFT_PREFIX, dir=self.state_dir))
        self.os_account.make_owner_of_path(draft)
        await self._run_initdb(run, draft)
        # The new name must be on disk before any order is, because drafts are deleted.
        rename_durably(draft, self._data_dir)

    async def _run_initdb(self, run: CommandRunner, data_dir: Path) -> None:
        password_file = self.write_config_file(
            "initdb-password", self._passwords.superuser
        )
        argv = (
            str(find_companion_tool(POSTGRES, "initdb")),
            f"--pgdata={data_dir}",
            f"--username={SUPERUSER}",
            f"--pwfile={password_file}",
            "--auth=scram-sha-256",
            "--encoding=UTF8",
            "--no-locale",
            "--data-checksums",
            f"--sync-method={INITDB_SYNC_METHOD}",
        )
        try:
            await run(replace(self.build_command(), argv=argv, cwd=self.state_dir))
        finally:
            password_file.unlink()


def login_refused_error(error: Exception) -> ProcessStartError:
    return ProcessStartError(
        f"PostgreSQL refused the login: {error}; check that secrets.json belongs to "
        "this data, and any changes to pg_hba.conf"
    )


def pg_hba_config(place: PostgresInstanceConfig) -> str:
    """Return a pg_hba.conf that admits only the allowed addresses, with a password."""
    return f"""\
# TYPE DATABASE USER ADDRESS METHOD
host all all {place.allowed_client_cidr} scram-sha-256
host replication all {place.allowed_client_cidr} scram-sha-256
"""


def postgresql_conf_text(
    place: PostgresInstanceConfig, size: DatabaseServerSizing
) -> str:
    """Return the content of postgresql.conf."""
    return "".join(
        f"{name} = '{value}'\n"
        for name, value in standalone_postgres_settings(place, size).items()
        if name not in COMMAND_LINE_SETTINGS
    )


def standalone_postgres_settings(
    place: PostgresInstanceConfig, size: DatabaseServerSizing
) -> dict[str, str]:
    """Return all settings that the shop sets explicitly on a standalone server."""
    return {
        "listen_addresses": place.listen_host or place.host,
        "port": str(place.port),
        "unix_socket_directories": "",
        "hba_file": str(place.state_dir / "pg_hba.conf"),
        "max_connections": str(size.max_connections),
        **base_postgres_settings(size),
    }


def base_postgres_settings(size: DatabaseServerSizing) -> dict[str, str]:
    """Return the PostgreSQL settings that every topology uses, whether it runs as local
    processes or in containers.
    """
    return {
        "fsync": "on",
        "synchronous_commit": "on",
        "full_page_writes": "on",
        "recovery_init_sync_method": INITDB_SYNC_METHOD,
        "shared_buffers": f"{size.shared_buffers_mb}MB",
        "work_mem": f"{size.work_mem_mb}MB",
        "wal_buffers": f"{size.wal_buffers_mb}MB",
        "min_wal_size": "128MB",
        "max_wal_size": "1GB",
        "checkpoint_timeout": "5min",
        "log_min_messages": "warning",
        "log_line_prefix": "%m [%p] %q%u@%d ",
        # Keep PostgreSQL's messages in English, because the shop recognises synchronous
        # replication warnings by their text.
        "lc_messages": "C",
        "timezone": "UTC",
        "password_encryption": "scram-sha-256",
        # Use fewer SCRAM iterations than PostgreSQL's default. With the default, each
        # database login would cost as much CPU time as several orders.
        "scram_iterations": str(SCRAM_ITERATIONS),
        "tcp_keepalives_idle": "10",
        "tcp_keepalives_interval": "3",
        "tcp_keepalives_count": "3",
    }


async def set_up_application_database(
    superuser_dsn: Callable[[str], str], passwords: DatabasePasswords, database: str
) -> None:
    """Create the shop's database and schema, or the empty database of a user's service.
    `superuser_dsn` returns the superuser's URL for a database name.
    """
    if database == CUSTOM_APP_DATABASE_NAME:
        roles = {CUSTOM_APP_DATABASE_NAME: passwords.shop}
        await _create_roles_and_database(
            superuser_dsn("postgres"),
            roles,
            CUSTOM_APP_DATABASE_NAME,
            owner=CUSTOM_APP_DATABASE_NAME,
        )
    else:
        await create_shop_database_and_roles(superuser_dsn("postgres"), passwords)
        await migrate(superuser_dsn(SHOP_DATABASE_NAME))


async def create_shop_database_and_roles(
    dsn: str, passwords: DatabasePasswords
) -> None:
    """Create the shop's database and roles on a PostgreSQL server that chandlery
    started.

    If the roles already exist, their passwords are reset. For a server that the user
    provides, use the module `db.installation` instead.
    """
    await _create_roles_and_database(
        dsn,
        {role: passwords.for_role(role) for role in SHOP_DATABASE_ROLES},
        SHOP_DATABASE_NAME,
    )


async def _create_roles_and_database(
    dsn: str, passwords: Mapping[str, str], database: str, owner: str = "DEFAULT"
) -> None:
    connection = await asyncpg.connect(dsn)
    try:
        for role, password in passwords.items():
            role_exists = await connection.fetchval(
                "SELECT 1 FROM pg_roles WHERE rolname = $1", role
            )
            verb = "ALTER" if role_exists else "CREATE"
            verifier = scram_verifier(password)
            await connection.execute(f"{verb} ROLE {role} LOGIN PASSWORD '{verifier}'")
        exists = await connection.fetchval(
            "SELECT 1 FROM pg_database WHERE datname = $1", database
        )
        if not exists:
            await connection.execute(f"CREATE DATABASE {database} OWNER {owner}")
    finally:
        await connection.close()
