"""Fills the database of a user's service once, before the service first starts.

The database's comment records the success, so that the other web servers and later
starts skip this step, also on other hosts.
"""

import asyncio
import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import asyncpg

from chandlery.central_baseline.composition.service_commands import (
    build_service_command,
)
from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    split_custom_app_command,
)
from chandlery.central_baseline.servers.binaries import (
    POSTGRES,
    find_companion_tool,
    postgres_data_folders,
)
from chandlery.central_baseline.servers.postgres import CUSTOM_APP_DATABASE_NAME
from chandlery.common.log_files import LogTail
from chandlery.common.processes.children import (
    Command,
    ProcessManager,
    ProcessStartError,
    describe_exit,
)
from chandlery.common.processes.component import LOG_TAIL_CHARS

PREPARED_COMMENT = "prepared by chandlery"
COMMENT_QUERY = """
SELECT shobj_description(oid, 'pg_database') FROM pg_database
WHERE datname = current_database()
"""
PSQL_OPTIONS = ("--no-psqlrc", "--quiet", "--single-transaction", "-vON_ERROR_STOP=1")


@dataclass(frozen=True, repr=False)
class Preparation:
    """The command that fills the database at `dsn`."""

    command: Command
    dsn: str
    timeout_s: float

    async def run_once(self, processes: ProcessManager) -> None:
        """Run the command unless it has succeeded before. Raises ProcessStartError."""
        if await self._query(COMMENT_QUERY) == PREPARED_COMMENT:
            return
        log = LogTail(self.command.log_path)
        if problem := await self.run(processes):
            raise ProcessStartError(
                f"preparing the database {problem}; log {log.path}:\n"
                + log.text()[-LOG_TAIL_CHARS:].strip()
            )
        await self._query(
            f"COMMENT ON DATABASE {CUSTOM_APP_DATABASE_NAME} IS '{PREPARED_COMMENT}'"
        )

    async def run(self, processes: ProcessManager) -> str:
        """Run the command, and return how it failed, or ""."""
        child = processes.start_child(self.command)
        try:
            async with asyncio.timeout(self.timeout_s):
                code = await asyncio.shield(child.exit_code_future)
        except TimeoutError:
            return (
                f"took over {self.timeout_s:g} s (raise prepare_timeout_s, or "
                "--service-prepare-timeout-s for `central up`)"
            )
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
        return f"ended with {describe_exit(code)}" if code else ""

    async def _query(self, statement: str) -> object:
        connection = await asyncpg.connect(self.dsn, ssl=False)
        try:
            return await connection.fetchval(statement)
        finally:
            await connection.close()


def build_preparation(
    settings: DeploymentSettings, environment: Mapping[str, str]
) -> Preparation | None:
    """Return what fills the database of a web server's `environment`, if anything."""
    log = DirectoryLayout(settings.folder).log_file("prepare")
    if settings.service_sql is not None:
        data = postgres_data_folders(settings.folder)
        psql = find_companion_tool(POSTGRES, "psql", data)
        options = (f"--file={settings.service_sql}", f"--output={os.devnull}")
        argv = (str(psql), *PSQL_OPTIONS, *options)
        command = Command(argv, environment, log_path=log)
    elif settings.service_prepare is not None:
        command = build_service_command(
            split_custom_app_command(settings.service_prepare),
            Path(settings.service_dir or "").absolute(),
            environment,
            settings.service_env,
            log,
        )
    else:
        return None
    dsn = environment["DATABASE_URL"]
    return Preparation(command, dsn, settings.service_prepare_timeout_s)
