"""Opens and warms database connections before a burst of requests needs them.

A PostgreSQL connection is a new process with empty caches. Its login and its first
statements cost as much CPU time as dozens of orders. Pools that grow only on demand pay
this at the worst moment: a burst slows the database down, so every pool of every web
server opens more connections, which slows it down further.

Each web server therefore fills its pools in the background, one connection at a time.
It does so after its own start, and again after a database restart or a failover.
The first burst after such an event is still slower than later ones.
"""

import asyncio
import logging
from collections.abc import Sequence

from chandlery.central_baseline.db import accounts, catalogue, orders
from chandlery.central_baseline.db.database import (
    CONNECT_ERROR_TYPES,
    Database,
    DatabaseOverloaded,
    DatabaseUnavailable,
    ReadRouter,
)
from chandlery.common.redaction import format_redacted_error

LOG = logging.getLogger("chandlery.database")

WARM_CONNECTIONS_PER_POOL = 4
POOL_CHECK_INTERVAL_S = 1.0
_READ_STATEMENTS = (
    *accounts.WARM_UP_READS,
    *catalogue.WARM_UP_READS,
    *orders.WARM_UP_READS,
)
# Idle connections must not lock anybody out of a server that allows only a few.
_HAS_SPARE_CONNECTIONS_SQL = """
SELECT 2 * (SELECT sum(numbackends) FROM pg_stat_database) < least(
    current_setting('max_connections')::integer,
    (SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = session_user),
    (SELECT nullif(datconnlimit, -1) FROM pg_database
        WHERE datname = current_database())) AS has_spare
"""


async def keep_pools_warm(writes: Database, reads: ReadRouter) -> None:
    """Refill the pools that serve requests, until the task is cancelled."""
    while True:
        await warm_pools(writes, reads)
        await asyncio.sleep(POOL_CHECK_INTERVAL_S)


async def warm_pools(writes: Database, reads: ReadRouter) -> None:
    """Bring each pool up to `WARM_CONNECTIONS_PER_POOL`, as long as less than half of
    the server's connection limit is in use.
    """
    await _warm_pool(writes, orders.WARM_UP_WRITES, reads.primary)
    for pool in (reads.primary, *reads.readable_replicas):
        await _warm_pool(pool, _READ_STATEMENTS, pool)


async def _warm_pool(
    pool: Database, statements: Sequence[Sequence[object]], reader: Database
) -> None:
    """Fill one pool. `reader` reads from the same server."""
    try:
        while pool.missing_connections(WARM_CONNECTIONS_PER_POOL):
            [row] = await reader.read(_HAS_SPARE_CONNECTIONS_SQL)
            if not row["has_spare"]:
                return
            await pool.add_warm_connection(statements)
    except (DatabaseUnavailable, DatabaseOverloaded, *CONNECT_ERROR_TYPES) as error:
        # The requests report an outage, and the next check tries again.
        LOG.info("warm-up postponed: %s", format_redacted_error(error))
