"""Reads how much a centralized target's standbys and cache were used during a load.

The counters are those of PostgreSQL and Valkey, so they work for any application. They
are read before and after the load, and so take no CPU time from a limited server.
"""

import asyncio
from urllib.parse import urlsplit

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.results.folder import read_json
from chandlery.bench.targets.launch import RunningTarget

READ_TIMEOUT_S = 5.0
TRANSACTIONS_QUERY = """
SELECT pg_is_in_recovery(), xact_commit + xact_rollback
FROM pg_stat_database WHERE datname = current_database()
"""


async def read_tier_counters(
    target: RunningTarget, progress: ProgressCallback
) -> dict[str, int]:
    """Return the totals since the servers started. A tier has no entries if the target
    lacks it, or if one of its servers does not respond.
    """
    path = target.folder / "admin.json"
    if target.descriptor.control is None or not path.is_file():
        return {}
    admin = read_json(path)
    counters: dict[str, int] = {}
    if admin.get("agents"):
        counters |= await _read_transactions(admin["dsn"], progress)
    if admin.get("cache"):
        counters |= await _read_cache_lookups(admin["cache"], progress)
    return counters


def counter_increases(before: dict[str, int], after: dict[str, int]) -> dict[str, int]:
    """Return the increases, or nothing if a restart or a failover lowered a counter."""
    increases = {name: after[name] - before[name] for name in after if name in before}
    return increases if min(increases.values(), default=0) >= 0 else {}


async def _read_transactions(dsn: str, progress: ProgressCallback) -> dict[str, int]:
    import asyncpg  # Only the centralized targets need this package.

    url = urlsplit(dsn)
    login, _, addresses = url.netloc.rpartition("@")
    counters = {"primary_transactions": 0, "standby_transactions": 0}
    for address in addresses.split(","):
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                # These options override the user's PG variables.
                connection = await asyncpg.connect(
                    f"postgresql://{login}@{address}{url.path}",
                    ssl=False,
                    direct_tls=False,
                    target_session_attrs="any",
                )
                try:
                    is_standby, count = await connection.fetchrow(TRANSACTIONS_QUERY)
                finally:
                    connection.terminate()
        except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
            progress(f"no statistics from {address}: {type(error).__name__}")
            return {}
        counters[f"{'standby' if is_standby else 'primary'}_transactions"] += count
    return counters


async def _read_cache_lookups(
    address: str, progress: ProgressCallback
) -> dict[str, int]:
    from valkey.asyncio import Valkey
    from valkey.exceptions import ValkeyError

    url = address if "://" in address else f"unix://{address}"
    try:
        async with asyncio.timeout(READ_TIMEOUT_S), Valkey.from_url(url) as client:
            stats = await client.info("stats")
    except (OSError, ValkeyError) as error:
        progress(f"no statistics from the cache: {type(error).__name__}")
        return {}
    return {
        "cache_hits": stats["keyspace_hits"],
        "cache_misses": stats["keyspace_misses"],
    }
