"""Checks that a user's service writes to the PostgreSQL database that it was given.

A service with a database of its own would seem to survive the loss of the primary.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from chandlery.bench.errors import BenchError
from chandlery.bench.harness.mistakes import WorkloadError

DATABASE_TIMEOUT_S = 20.0
# Only a transaction that writes gets an id. Unlike the statistics views, the next id
# shows a write immediately. Objects that users create have OIDs from 16384 on.
ACTIVITY_QUERY = """
SELECT count(*), txid_snapshot_xmax(txid_current_snapshot())
FROM pg_class WHERE relkind = 'r' AND oid >= 16384
"""
ADVICE = (
    "make the service keep its data in $DATABASE_URL (in Django, set DATABASES), or "
    "start it yourself and use --target service=URL"
)


@asynccontextmanager
async def expect_database_use(
    dsn: str, has_writes: bool, findings: list[str]
) -> AsyncIterator[None]:
    """Watch the database while the `with` block runs each operation. Raises
    WorkloadError if the writes certainly went elsewhere, and adds doubts to `findings`.
    """
    try:
        _, first_id = await _read_activity(dsn)
    except BenchError as error:
        findings.append(f"{error}; let this machine connect to PostgreSQL")
        yield
        return
    yield
    tables, next_id = await _read_activity(dsn)
    if not tables:
        problem = f"the service has created no table in PostgreSQL; {ADVICE}"
        if has_writes:
            raise WorkloadError(problem)
        findings.append(problem)
    elif has_writes and next_id == first_id:
        findings.append(
            "PostgreSQL committed nothing while the writes were tried, so the results "
            f"may say nothing about it; {ADVICE}"
        )


def is_database_unused(findings: Iterable[str]) -> bool:
    """Return whether `expect_database_use` has seen no use of the database."""
    return any(finding.endswith(ADVICE) for finding in findings)


async def _read_activity(dsn: str) -> tuple[int, int]:
    """Return the number of tables, and the id of the next transaction."""
    import asyncpg  # Only the centralized targets need this package.

    try:
        connection = await asyncpg.connect(dsn, timeout=DATABASE_TIMEOUT_S)
        try:
            row = await connection.fetchrow(ACTIVITY_QUERY, timeout=DATABASE_TIMEOUT_S)
        finally:
            await connection.close()
    except (
        OSError,
        asyncpg.PostgresError,
        asyncpg.InterfaceError,
        asyncpg.InternalClientError,
    ) as error:
        raise BenchError(
            f"the use of $DATABASE_URL could not be checked ({type(error).__name__})"
        ) from None
    return row[0], row[1]
