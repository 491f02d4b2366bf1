"""Finds the statements of a migration that block the application.

On the check's small tables even a dangerous statement takes only milliseconds. What
makes it dangerous is that it scans a table while its transaction holds a lock against
writes, so that the outage grows with the table. Triggers report each such scan. Waits
with other causes are measured by polling.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import shorten

from chandlery.bench.check.database import (
    POLL_INTERVAL_S,
    TABLES_QUERY,
    database_session,
)
from chandlery.bench.check.session import background

WAIT_S_MAX = 2.0
"""A wait of this length is an outage, and not the noise of a busy machine."""
STATEMENT_LENGTH_MAX = 200
# The function compares the rows read with those at its last call in the transaction.
REPORTING_SQL = """
CREATE SCHEMA chandlery_locks;
GRANT USAGE ON SCHEMA chandlery_locks TO PUBLIC;
CREATE FUNCTION chandlery_locks.report(tag text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  earlier jsonb := nullif(current_setting('chandlery.reads', true), '');
  now_s float := extract(epoch FROM clock_timestamp());
BEGIN
  PERFORM pg_notify('chandlery_scans', json_build_array(
    relid::regclass::text, tag, left(current_query(), 1000),
    now_s - (earlier ->> 'at_s')::float)::text)
  FROM pg_stat_xact_user_tables WHERE seq_tup_read > (earlier ->> relid::text)::bigint
  AND relid IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid()
    AND mode ~ '^(Share|ShareRowExclusive|Exclusive|AccessExclusive)Lock');
  PERFORM set_config('chandlery.reads', (jsonb_object_agg(relid, seq_tup_read)
    || jsonb_build_object('at_s', now_s))::text, true) FROM pg_stat_xact_user_tables;
END $$;
CREATE FUNCTION chandlery_locks.on_write() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN PERFORM chandlery_locks.report(TG_OP); RETURN NULL; END $$;
CREATE FUNCTION chandlery_locks.on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS
$$ BEGIN PERFORM chandlery_locks.report(
  CASE TG_EVENT WHEN 'ddl_command_end' THEN TG_TAG ELSE '' END); END $$;
CREATE EVENT TRIGGER chandlery_before ON ddl_command_start
EXECUTE FUNCTION chandlery_locks.on_ddl();
CREATE EVENT TRIGGER chandlery_after ON ddl_command_end
EXECUTE FUNCTION chandlery_locks.on_ddl();
"""
TRIGGER_SQL = """
CREATE TRIGGER chandlery_locks AFTER INSERT OR UPDATE OR DELETE ON {} FOR EACH STATEMENT
WHEN (current_setting('chandlery.reads', true) <> '')
EXECUTE FUNCTION chandlery_locks.on_write()
"""
WAITS_QUERY = """
SELECT blocker.query, waiter.wait_event = 'relation',
  extract(epoch FROM clock_timestamp() - waiter.query_start)::float
FROM pg_stat_activity waiter, pg_stat_activity blocker
WHERE waiter.wait_event IN ('relation', 'transactionid') AND blocker.backend_start > $1
AND blocker.pid = ANY(pg_blocking_pids(waiter.pid)) AND waiter.query <> blocker.query
"""


@dataclass(slots=True)
class Blocking:
    """What has blocked the application, or would with larger tables."""

    scan_by_table: dict[str, tuple[float, str]] = field(default_factory=dict)
    """The seconds and the statement of the longest scan under a lock."""
    longest_wait: tuple[float, str] = (0.0, "")
    """The seconds for which a statement waited, and the one that blocked it."""

    def on_scan(self, table: str, tag: str, query: str, duration_s: float) -> None:
        """Record a scan. `query` may have several statements, and `tag` names one."""
        pattern = rf"\b{tag.replace(' ', '[^;]*')}\b[^;]*\b{re.escape(table)}\b[^;]*"
        matches = re.findall(pattern, query, re.IGNORECASE) if tag else []
        scan = duration_s, _shorten("; ".join(matches) or query)
        self.scan_by_table[table] = max(scan, self.scan_by_table.get(table, scan))


def _shorten(statement: str) -> str:
    return shorten(statement, STATEMENT_LENGTH_MAX, placeholder=" ...")


@asynccontextmanager
async def watching_locks(folder: Path) -> AsyncIterator[Blocking]:
    """Watch the connections that are opened during the block. Raises BenchError."""
    blocking = Blocking()
    is_watching = True

    async def poll() -> None:
        while is_watching:
            for query, is_table, wait_s in await connection.fetch(WAITS_QUERY, began):
                # Brief waits for rows also occur between ordinary requests.
                if is_table or wait_s >= WAIT_S_MAX:
                    wait = wait_s, _shorten(query)
                    blocking.longest_wait = max(blocking.longest_wait, wait)
            await asyncio.sleep(POLL_INTERVAL_S)

    async with database_session(folder) as connection:
        await connection.execute(REPORTING_SQL)
        for (table,) in await connection.fetch(TABLES_QUERY):
            await connection.execute(TRIGGER_SQL.format(table))
        await connection.add_listener(
            "chandlery_scans", lambda *event: blocking.on_scan(*json.loads(event[-1]))
        )
        began = await connection.fetchval("SELECT now()")
        async with background(poll()):
            yield blocking
            is_watching = False
