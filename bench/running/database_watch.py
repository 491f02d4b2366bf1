"""Observes when a user's service could use its database again after a fault.

The probe opens a new connection through the database proxy of every working web server,
as the service would. A report can therefore tell a slow failover from an application
that does not reconnect, and never blames the application for a proxy.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from urllib.parse import urlsplit

from chandlery.bench.analysis.failures.faults import (
    DATABASE_BACK_EVENT,
    DATABASE_DOWN_EVENT,
)
from chandlery.bench.results.folder import read_json
from chandlery.common.ports import LOOPBACK_HOST

PROBE_TIMEOUT_S = 2.0
INTERVAL_WHILE_DOWN_S = 0.25
INTERVAL_WHILE_UP_S = 2.0
# A commit waits for a synchronous standby, so a primary alone is not enough.
READY_QUERY = """
SELECT NOT pg_is_in_recovery() AND (
    current_setting('synchronous_standby_names') = ''
    OR EXISTS (SELECT FROM pg_stat_replication)
)
"""


def database_proxy_dsns(target_folder: Path) -> dict[str, str]:
    """Return a read-only login through the database proxy of each web server."""
    path = target_folder / "admin.json"
    admin = read_json(path) if path.is_file() else {}
    if not (ports := admin.get("database_proxy_ports")):
        return {}
    url = urlsplit(admin["dsn"])
    login = url.netloc.rpartition("@")[0]
    return {
        server: f"postgresql://{login}@{LOOPBACK_HOST}:{port}{url.path}"
        for server, port in ports.items()
    }


async def watch_database(
    dsn_by_server: Mapping[str, str],
    failed_components: Callable[[], Collection[str]],
    record: Callable[[str], None],
) -> None:
    """Record an event whenever the database goes down or is back, until cancelled."""
    was_up = True
    while True:
        # Another fault may have hit a web server, and with it that server's proxy.
        failed = failed_components()
        dsns = [dsn for server, dsn in dsn_by_server.items() if server not in failed]
        is_up = all(await asyncio.gather(*map(_is_ready, dsns))) if dsns else was_up
        if is_up != was_up:
            record(DATABASE_BACK_EVENT if is_up else DATABASE_DOWN_EVENT)
        was_up = is_up
        await asyncio.sleep(INTERVAL_WHILE_UP_S if is_up else INTERVAL_WHILE_DOWN_S)


async def _is_ready(dsn: str) -> bool:
    import asyncpg  # Only the centralized targets need this package.

    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            # These options override the user's PG variables.
            connection = await asyncpg.connect(
                dsn, ssl=False, direct_tls=False, target_session_attrs="any"
            )
            try:
                return bool(await connection.fetchval(READY_QUERY))
            finally:
                connection.terminate()
    except (
        OSError,
        asyncpg.PostgresError,
        asyncpg.InterfaceError,
        asyncpg.InternalClientError,
    ):
        return False
