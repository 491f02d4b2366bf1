"""What the check does and observes in a target's PostgreSQL, as its superuser.

A race or a shutdown goes wrong only if it meets a request at the right moment. Instead
of hoping for that moment, the check locks the tables. Every write then waits, as it
would behind a slow disk, and PostgreSQL shows how many are waiting.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from chandlery.bench.clients.superuser import database_addresses, superuser_session
from chandlery.common.documents import read_json

STATEMENT_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.02
LOCK_ATTEMPTS = 25
FIRST_ARRIVAL_TIMEOUT_S = 5.0
COLLISION_WAIT_S = 0.5
"""Seconds for which the first write is held up, so that the others catch up."""
LOCK_TIMEOUT = "200ms"
"""Shorter than `deadlock_timeout`, so that a deadlock aborts the check's transaction
and not the application's.
"""
CATALOGS = "pg_class, pg_type, pg_namespace, pg_proc, pg_extension"
"""The tables into which the first statement of a migration writes."""
STATISTICS_DELAY_S = 12.0
"""An idle connection publishes its statistics within ten seconds."""
TABLES_QUERY = """
SELECT oid::regclass::text FROM pg_class
WHERE relkind IN ('r', 'p') AND oid >= 16384 AND relpersistence <> 't' ORDER BY oid
"""
WAITING_QUERY = "SELECT count(DISTINCT pid) FROM pg_locks WHERE NOT granted"
OTHER_CLIENTS = """
pg_stat_activity WHERE datname = current_database() AND usename <> current_user
AND backend_type = 'client backend'
"""
STANDBY_ACTIVITY_QUERY = f"""
SELECT sessions, (SELECT max(query_start) FROM {OTHER_CLIENTS})
FROM pg_stat_database WHERE datname = current_database()
"""
SCANS_QUERY = """
SELECT coalesce(sum(seq_scan + coalesce(idx_scan, 0)), 0) FROM pg_stat_user_tables
"""


def database_session(
    folder: Path, address: str = ""
) -> AbstractAsyncContextManager[Any]:
    """Connect to the application's database at `address`, or else on the primary."""
    return superuser_session(
        folder,
        [address] if address else database_addresses(folder),
        to_primary=not address,
        statement_timeout_s=STATEMENT_TIMEOUT_S,
        database=urlsplit(read_json(folder / "admin.json")["dsn"]).path.lstrip("/"),
    )


@dataclass(frozen=True, slots=True)
class TableLocks:
    """The locks of `locked_tables`."""

    _connection: Any

    async def release(self) -> None:
        """Let the application continue."""
        await self._connection.execute("ROLLBACK")

    async def count_waiting(self) -> int:
        """Return the number of connections that wait for a lock."""
        return int(await self._connection.fetchval(WAITING_QUERY))

    async def wait_for_waiting(
        self, count: int, timeout_s: float, is_over: Callable[[], bool]
    ) -> int:
        """Wait until `count` connections wait, the time is up, or `is_over()`. Return
        how many are waiting then.
        """
        deadline_s = monotonic() + timeout_s
        while (waiting := await self.count_waiting()) < count:
            if is_over() or monotonic() > deadline_s:
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        return waiting


@asynccontextmanager
async def locked_tables(
    folder: Path, *, blocks_reads: bool = False, blocks_migrations: bool = False
) -> AsyncIterator[TableLocks]:
    """Make every write to the application's tables wait until the locks are released,
    or the block ends. Nothing is locked if the application never leaves them alone.
    """
    import asyncpg  # Only the centralized targets need this package.

    mode = "ACCESS EXCLUSIVE" if blocks_reads else "EXCLUSIVE"
    async with database_session(folder) as connection:
        for _ in range(LOCK_ATTEMPTS):
            statements = ["BEGIN", f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'"]
            if tables := [row[0] for row in await connection.fetch(TABLES_QUERY)]:
                statements.append(f"LOCK {', '.join(tables)} IN {mode} MODE")
            if blocks_migrations:
                statements.append(f"LOCK {CATALOGS} IN SHARE MODE")
            try:
                await connection.execute("; ".join(statements))
                break
            except asyncpg.LockNotAvailableError, asyncpg.UndefinedTableError:
                await connection.execute("ROLLBACK")
        yield TableLocks(connection)


async def collide[T](folder: Path, writes: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
    """Run writes so that each has read before any has written."""
    async with locked_tables(folder) as locks:
        results = asyncio.gather(*writes)
        try:
            await locks.wait_for_waiting(1, FIRST_ARRIVAL_TIMEOUT_S, results.done)
            await locks.wait_for_waiting(len(writes), COLLISION_WAIT_S, results.done)
            await locks.release()
            return await results
        finally:
            results.cancel()


async def count_rows(folder: Path) -> dict[str, int]:
    """Return the number of rows in each of the application's tables."""
    async with database_session(folder) as connection:
        return {
            table: await connection.fetchval(f"SELECT count(*) FROM {table}")
            for (table,) in await connection.fetch(TABLES_QUERY)
        }


class StandbyWatch:
    """Finds out whether the application reads from a standby after `begin`."""

    def __init__(self, standbys: list[Any]) -> None:
        self._standbys = standbys
        self._first_activity: list[tuple[object, ...]] = []

    async def begin(self) -> None:
        """Remember the standbys' activity so far."""
        self._first_activity = await self._read_activity()

    async def was_queried(self) -> bool:
        """Return whether a standby has had a statement or a connection since."""
        return await self._read_activity() != self._first_activity

    async def were_tables_read(self) -> bool:
        """Return whether a standby was ever asked for data, and not only pinged."""
        deadline_s = monotonic() + STATISTICS_DELAY_S
        while not any([await one.fetchval(SCANS_QUERY) for one in self._standbys]):
            if monotonic() > deadline_s:
                return False
            await asyncio.sleep(POLL_INTERVAL_S * 10)
        return True

    async def _read_activity(self) -> list[tuple[object, ...]]:
        return [
            tuple(await one.fetchrow(STANDBY_ACTIVITY_QUERY)) for one in self._standbys
        ]


@asynccontextmanager
async def watched_standbys(folder: Path) -> AsyncIterator[StandbyWatch]:
    """Stay connected to every standby. Raises BenchError."""
    async with AsyncExitStack() as stack:
        standbys = []
        for address in database_addresses(folder):
            connection = await stack.enter_async_context(
                database_session(folder, address)
            )
            if await connection.fetchval("SELECT pg_is_in_recovery()"):
                standbys.append(connection)
        yield StandbyWatch(standbys)
