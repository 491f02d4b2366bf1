"""Makes the PostgreSQL standbys of a local topology lag, by pausing their replay.

A paused standby still flushes what it receives, so commits do not wait for it. It only
answers queries with old data, as it does behind a long query or a burst of writes.

Patroni resumes a paused replay in every cycle (`handle_parameter_change`), unless the
cluster is in maintenance mode. That mode therefore lasts as long as the pause.
"""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import read_json

SUPERUSER = "chandlery"
PATRONI_USER = "operator"
IS_PAUSED_QUERY = "SELECT pg_get_wal_replay_pause_state() = 'paused'"
TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.1


@asynccontextmanager
async def paused_replay(target_folder: Path) -> AsyncIterator[None]:
    """Let every standby catch up, and keep it at that state during the `with` block.
    Raises BenchError if that is not possible, or if the pause did not last.
    """
    import asyncpg  # Only the centralized targets need this package.

    try:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(_set_maintenance_mode, target_folder, False)
            await _set_maintenance_mode(target_folder, True)
            async with asyncio.timeout(TIMEOUT_S):
                primary, standbys = await _connect(target_folder, stack)
                await _catch_up(primary, standbys)
                for standby in standbys:
                    await standby.execute("SELECT pg_wal_replay_pause()")
                    await _wait_for(standby, IS_PAUSED_QUERY)
            yield
            # These connections would be closed if a standby had been restarted.
            async with asyncio.timeout(TIMEOUT_S):
                for standby in standbys:
                    if not await standby.fetchval(IS_PAUSED_QUERY):
                        raise BenchError("a standby resumed its replay too early")
                    await standby.execute("SELECT pg_wal_replay_resume()")
                await _catch_up(primary, standbys)
    except (
        OSError,
        aiohttp.ClientError,
        asyncpg.PostgresError,
        asyncpg.InterfaceError,
    ) as error:
        raise BenchError(
            f"the standbys could not be kept behind ({type(error).__name__})"
        ) from None


async def _set_maintenance_mode(folder: Path, is_on: bool) -> None:
    """Switch Patroni's maintenance mode, and wait until every node has noticed."""
    admin = read_json(folder / "admin.json")
    agents = list(admin["agents"].values())
    login = b64encode(f"{PATRONI_USER}:{admin['token']}".encode()).decode()
    async with (
        asyncio.timeout(TIMEOUT_S),
        aiohttp.ClientSession(
            headers={"Authorization": f"Basic {login}"}, raise_for_status=True
        ) as session,
    ):
        async with session.patch(f"{agents[0]}/config", json={"pause": is_on}) as reply:
            await reply.read()
        for agent in agents:
            while True:
                async with session.get(f"{agent}/patroni") as reply:
                    if (await reply.json()).get("pause", False) == is_on:
                        break
                await asyncio.sleep(POLL_INTERVAL_S)


async def _connect(folder: Path, stack: AsyncExitStack) -> tuple[Any, list[Any]]:
    """Return a superuser's connections to the primary and to the standbys."""
    import asyncpg

    addresses = urlsplit(read_json(folder / "admin.json")["dsn"]).netloc
    password = read_json(folder / "secrets.json")["superuser"]
    primaries: list[Any] = []
    standbys: list[Any] = []
    for address in addresses.rpartition("@")[2].split(","):
        # These options override the user's PG variables.
        connection = await asyncpg.connect(
            f"postgresql://{SUPERUSER}@{address}/postgres",
            password=password,
            ssl=False,
            direct_tls=False,
            target_session_attrs="any",
        )
        stack.callback(connection.terminate)
        is_standby = await connection.fetchval("SELECT pg_is_in_recovery()")
        (standbys if is_standby else primaries).append(connection)
    if len(primaries) != 1 or not standbys:
        raise BenchError("the database does not have one primary with standbys")
    return primaries[0], standbys


async def _catch_up(primary: Any, standbys: list[Any]) -> None:
    position = await primary.fetchval("SELECT pg_current_wal_flush_lsn()")
    for standby in standbys:
        await _wait_for(standby, "SELECT pg_last_wal_replay_lsn() >= $1", position)


async def _wait_for(connection: Any, query: str, *arguments: object) -> None:
    while not await connection.fetchval(query, *arguments):  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
