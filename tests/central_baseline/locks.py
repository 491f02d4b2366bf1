"""Helpers that make a task collide with an open database transaction."""

import asyncio
from contextlib import suppress

import asyncpg

from chandlery.central_baseline.db.database import LOCK_TIMEOUT_MS

BLOCKS_AN_EXCLUSIVE_LOCK_SQL = """
SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'
    AND pg_backend_pid() = ANY(pg_blocking_pids(pid)))
"""


async def start_until_blocked(work, blocker):
    """Start `work`, and return its task once it waits for a table of `blocker`."""
    task = asyncio.create_task(work)
    async with asyncio.timeout(60):
        while not await blocker.fetchval(BLOCKS_AN_EXCLUSIVE_LOCK_SQL):
            assert not task.done(), task.result()
            await asyncio.sleep(0.01)
    return task


async def run_into_deadlock(work, request, tables):
    """Return the result of `work`, which locks the two `tables` in the given order.

    The connection `request` reads them in the opposite order. It can lose the
    deadlock or time out, as a web server's request can.
    """
    first, second = tables
    await request.execute(f"BEGIN; SELECT FROM {second}")
    task = await start_until_blocked(work, request)
    try:
        await request.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
        with suppress(asyncpg.DeadlockDetectedError, asyncpg.LockNotAvailableError):
            await request.execute(f"SELECT FROM {first}")
    finally:
        await request.execute("ROLLBACK")
    return await task
