"""Recognizes a PostgreSQL server whose disk has stalled, by asking the server itself.

A write hangs if two samples both find a process waiting for the disk that holds the
write-ahead log (WAL), and the flushed WAL position is the same in both. A busy server
keeps moving that position. A commit that waits for a standby has the wait event
`SyncRep`, which is not I/O. The query reads no table and writes nothing, so it is
answered during a stall. An idle server therefore shows a stall only at its next write.

Source: PostgreSQL manual, "Wait Events of Type IO" and "System Administration
Functions" (pg_current_wal_flush_lsn, pg_last_wal_receive_lsn).
"""

import asyncio
from typing import NamedTuple

import asyncpg

# A promotion also writes the timeline history and the control file. PostgreSQL 17
# changed the case of the events' names.
WAL_SAMPLE_SQL = """
SELECT
    CASE WHEN pg_is_in_recovery()
        THEN pg_last_wal_receive_lsn() ELSE pg_current_wal_flush_lsn()
    END::text,
    EXISTS (
        SELECT FROM pg_stat_get_activity(NULL)
        WHERE wait_event_type = 'IO'
            AND wait_event ~* '^(wal|timelinehistory|controlfile).*(write|sync)'
    )
"""
"""Returns a `WalSample`. Only a superuser sees the wait events of all processes."""
REPORTED_STALL_S = 2.0
"""Seconds for which a write must hang before it is reported as a stall."""
RESPONSE_TIMEOUT_S = 5.0


class WalSample(NamedTuple):
    """How far a server has flushed its WAL, and whether it is waiting for the disk."""

    flushed_position: str | None
    is_waiting_for_disk: bool

    def hangs_since(self, earlier: WalSample | None) -> bool:
        """Return whether a write has been hanging since an earlier sample."""
        return self.is_waiting_for_disk and self == earlier


async def is_disk_stalled(superuser_dsn: str) -> bool:
    """Return whether a server's write hangs for REPORTED_STALL_S. Raises asyncpg's
    errors, OSError or TimeoutError if the server does not answer.
    """
    connection = await asyncpg.connect(
        superuser_dsn, timeout=RESPONSE_TIMEOUT_S, command_timeout=RESPONSE_TIMEOUT_S
    )
    try:
        first = WalSample(*await connection.fetchrow(WAL_SAMPLE_SQL))
        if not first.is_waiting_for_disk:
            return False
        await asyncio.sleep(REPORTED_STALL_S)
        return WalSample(*await connection.fetchrow(WAL_SAMPLE_SQL)).hangs_since(first)
    finally:
        connection.terminate()
