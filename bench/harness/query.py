"""Runs a workload's SQL queries on the primary of its service's database."""

import asyncio
import os
from contextlib import ExitStack
from decimal import Decimal
from typing import Any
from urllib.parse import urlsplit

from chandlery.bench.errors import BenchError

DATABASE_URL_VARIABLE = "CHANDLERY_READ_BACK_URL"
CONNECT_TIMEOUT_S = 10.0
QUERY_TIMEOUT_S = 120.0


def has_query(workload: Any) -> bool:
    """Return whether a workload's read-back is an SQL query rather than a method."""
    return isinstance(workload.read_back, str)


def database_url_from_environment(subject: str = "read_back") -> str:
    """Return the database of a service that the user has started. `DATABASE_URL` is not
    used, because a shell may have it for quite another database.
    """
    url = os.environ.get(DATABASE_URL_VARIABLE, "")
    if not url.startswith(("postgresql://", "postgres://")):
        raise BenchError(
            f"{subject} is an SQL query, but the database of a service that is given "
            f"by URL is unknown; set {DATABASE_URL_VARIABLE} to its PostgreSQL URL"
            + (", or make read_back a method" if subject == "read_back" else "")
        )
    return url


async def query_primary(dsn: str, query: str) -> list[object]:
    """Return the values of a query's only column, without NULLs. Raises BenchError."""
    types, rows = await fetch_from_primary(dsn, query, "read_back")
    if len(types) != 1:
        raise BenchError(
            f"read_back must select one column of keys or ids, not {len(types)}"
        )
    values = (row[0] for row in rows if row[0] is not None)
    return [str(value) if isinstance(value, Decimal) else value for value in values]


async def fetch_from_primary(
    dsn: str, query: str, subject: str
) -> tuple[list[str], list[Any]]:
    """Return the types of a query's columns, and its rows. Raises BenchError, which
    names the query as `subject`.
    """
    try:
        import asyncpg  # Only the centralized targets need this package.
    except ImportError:
        raise BenchError(f"{subject} needs `pip install asyncpg`") from None

    try:
        with ExitStack() as connections:
            primary = await _connect_to_primary(dsn, connections, subject)
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                await primary.execute("BEGIN READ ONLY")
                # A prepared statement is a single command, so it cannot end the
                # transaction and then write.
                statement = await primary.prepare(query)
                types = [column.type.name for column in statement.get_attributes()]
                rows = await statement.fetch()
                await primary.execute("ROLLBACK")
    except (
        OSError,
        asyncpg.PostgresError,
        asyncpg.InterfaceError,
        asyncpg.InternalClientError,
    ) as error:
        reason = " ".join(str(error).split()) or type(error).__name__
        raise BenchError(f"the query of {subject} failed: {reason}") from None
    return types, rows


async def _connect_to_primary(dsn: str, connections: ExitStack, subject: str) -> Any:
    """Ask every server of a URL, because a replaced primary that has not yet stepped
    down still shows the writes that the failover has lost.
    """
    import asyncpg

    async def connect(url: str) -> Any:
        connection = await asyncpg.connect(
            url,
            timeout=CONNECT_TIMEOUT_S,
            target_session_attrs="primary",
            statement_cache_size=0,
        )
        connections.callback(connection.terminate)
        return connection

    attempts = map(connect, _url_of_each_server(dsn))
    results = await asyncio.gather(*attempts, return_exceptions=True)
    primaries = [one for one in results if not isinstance(one, BaseException)]
    if len(primaries) > 1:
        raise BenchError(
            f"{subject} found {len(primaries)} PostgreSQL servers that act as primary"
        )
    if not primaries:
        # The text of an error about a malformed URL may quote its password.
        reasons = ", ".join(sorted({type(error).__name__ for error in results}))
        raise BenchError(
            f"{subject} cannot connect to a PostgreSQL primary from this machine "
            f"({reasons})"
        )
    return primaries[0]


def _url_of_each_server(dsn: str) -> list[str]:
    try:
        authority = urlsplit(dsn).netloc
    except ValueError:
        raise BenchError("the database of read_back has a malformed URL") from None
    login, at, hosts = authority.rpartition("@")
    return [
        dsn.replace(f"//{authority}", f"//{login}{at}{host}", 1)
        for host in hosts.split(",")
    ]
