"""Prepares a service's database on a PostgreSQL of its own, and saves it as SQL.

    python -m chandlery.central_baseline.composition.prepared_dump SETTINGS.json OUT.sql

The benchmark runs this once, and gives the result to every target as `--service-sql`.
The service's role is not a superuser and cannot create roles. Whatever it has created,
including trusted extensions, it can therefore create again and own.
"""

import asyncio
import signal
import sys
from pathlib import Path

import asyncpg

from chandlery.central_baseline.composition.databases import build_single_database
from chandlery.central_baseline.composition.preparation import build_preparation
from chandlery.central_baseline.composition.programs import provide_programs
from chandlery.central_baseline.composition.service_commands import (
    build_custom_app_environment,
)
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.rungs import find_topology
from chandlery.central_baseline.servers.binaries import POSTGRES, find_companion_tool
from chandlery.central_baseline.servers.environment import using_own_database
from chandlery.central_baseline.servers.postgres import SUPERUSER
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import Command, ProcessManager
from chandlery.common.processes.meter import ResourceMeter

# pg_dump omits the results of ALTER DATABASE ... SET and ALTER ROLE ... SET. With FROM
# CURRENT, a list such as search_path needs no parsing.
SETTINGS_QUERY = """
SELECT format(
    'SELECT pg_catalog.set_config(%1$L, %2$L, false); ALTER %3$s SET %1$I FROM CURRENT;'
    ' RESET %1$I;',
    split_part(setting, '=', 1),
    substr(setting, strpos(setting, '=') + 1),
    CASE
        WHEN setrole = 0 THEN format('DATABASE %I', current_database())
        WHEN setdatabase = 0 THEN 'ROLE CURRENT_USER'
        ELSE format('ROLE CURRENT_USER IN DATABASE %I', current_database())
    END
)
FROM pg_db_role_setting, unnest(setconfig) AS setting
"""
# pg_dump also omits the planner's statistics, and autovacuum would collect them only
# during the trial. Statistics of a nearly empty table would soon mislead the planner.
ANALYZE_QUERY = """
SELECT format('ANALYZE %I.%I;', schemaname, relname) FROM pg_stat_user_tables
WHERE pg_relation_size(relid) > current_setting('block_size')::int
"""


async def dump_prepared_database(settings: DeploymentSettings, output: Path) -> None:
    """Run `settings.service_prepare`, and write SQL that recreates its result."""
    layout = DirectoryLayout(settings.folder)
    layout.claim_for_topology(settings.rung)
    provide_programs(settings)
    pg_dump = find_companion_tool(POSTGRES, "pg_dump")
    secrets = layout.secrets()
    topology = find_topology(settings.rung).sized_for_custom_app(1)
    database = build_single_database(topology, layout, secrets, None)
    (server,) = database.components
    dsn = database.connection_setup_for_app_server("server").primary_dsn
    (port,) = find_free_ports(1)
    environment = build_custom_app_environment(LOOPBACK_HOST, port, dsn, 1)
    preparation = build_preparation(settings, environment)
    assert preparation is not None, "the settings have a command that prepares"
    # Row-level security can hide rows even from their owner.
    superuser = environment | {"PGUSER": SUPERUSER, "PGPASSWORD": secrets.superuser}
    dump = Command((str(pg_dump), "--no-sync", f"--file={output}"), superuser)
    meter = ResourceMeter(str(layout.folder))
    with ProcessManager(meter.on_process_exit) as processes:
        server.attach_to_supervisor(processes, meter)
        try:
            await server.start()
            await preparation.run_once(processes)
            await processes.run_to_completion(dump, preparation.timeout_s)
            statements = await _statements_omitted_by_dump(dsn)
        finally:
            await server.stop()
    with output.open("a", encoding="utf-8") as file:
        file.writelines(f"{statement}\n" for statement in statements)


async def _statements_omitted_by_dump(dsn: str) -> list[str]:
    connection = await asyncpg.connect(dsn)
    try:
        rows = await connection.fetch(f"{SETTINGS_QUERY} UNION ALL {ANALYZE_QUERY}")
        return [row[0] for row in rows]
    finally:
        await connection.close()


async def main(settings_file: Path, output: Path) -> str | None:
    """Write the dump, and return the message of a failure."""
    settings = DeploymentSettings.load(settings_file)
    with using_own_database():
        task = asyncio.create_task(dump_prepared_database(settings, output))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            await task
        except (CentralError, OSError) as error:
            return str(error)
    return None


if __name__ == "__main__":
    sys.exit(asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]))))
