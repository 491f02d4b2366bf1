"""Finds what an application sets up on its database connections, and then relies on.

A subscription with LISTEN and an advisory lock end with their connection. No request
fails when they are gone, so the check counts them before and after a new primary.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any

import psutil

from chandlery.bench.check.database import OTHER_CLIENTS, database_session
from chandlery.bench.check.judging import Outcome, Problem, ProblemKind
from chandlery.bench.check.session import GIVE_UP_AFTER_S, PAUSE_AFTER_ERROR_S

PROBES = 4
"""A probe misses a listener that runs a statement meanwhile."""
NOTIFICATIONS = 12
NOTIFICATION_INTERVAL_S = 0.01
LOCK_AGE_MIN_S = 3.0
"""Seconds for which a lock must be held. A request or a job holds it more briefly."""
IDLE_QUERY = f"""
SELECT pid, state_change, query ~* '^\\s*LISTEN\\s' FROM {OTHER_CLIENTS}
AND state = 'idle'
"""
LOCKS_QUERY = """
SELECT pid, classid, objid FROM pg_locks WHERE locktype = 'advisory' AND granted
"""
EVIDENCE_BY_KIND = {
    ProblemKind.LOST_LISTENER: "connections that wait with LISTEN",
    ProblemKind.LOST_LOCK: "advisory locks that stay held",
}


async def count_standing(folder: Path) -> Counter[ProblemKind]:
    """Count the listeners and the lasting locks, by the problem that their loss is."""
    async with database_session(folder) as connection:
        probes = [await _find_listeners(connection) for _ in range(PROBES)]
        if locks := set(map(tuple, await connection.fetch(LOCKS_QUERY))):
            await asyncio.sleep(LOCK_AGE_MIN_S)
            locks &= set(map(tuple, await connection.fetch(LOCKS_QUERY)))
    listeners = len(set().union(*probes))
    return Counter(
        {ProblemKind.LOST_LISTENER: listeners, ProblemKind.LOST_LOCK: len(locks)}
    )


async def wait_until_restored(folder: Path, before: Counter[ProblemKind]) -> Outcome:
    """Wait until the application has set up again what `count_standing` had found."""
    deadline_s = monotonic() + GIVE_UP_AFTER_S
    after = Counter[ProblemKind]()
    while before - after and monotonic() < deadline_s:
        after |= await count_standing(folder)
        await asyncio.sleep(PAUSE_AFTER_ERROR_S)
    problems = [
        Problem(
            kind,
            "",
            f"{EVIDENCE_BY_KIND[kind]}: {before[kind]} on the old primary, but "
            f"{after[kind]} on the new one after {GIVE_UP_AFTER_S:g} s",
        )
        for kind in before - after
    ]
    return Outcome(problems=problems)


async def _find_listeners(connection: Any) -> set[int]:
    """Return the listeners' process ids. PostgreSQL shows only a connection's latest
    statement, which may be a ping. But up to version 18, it wakes the process of every
    listener for any notification.
    """
    before = await _count_wakeups(connection)
    for _ in range(NOTIFICATIONS):
        await connection.execute("NOTIFY chandlery_check")
        await asyncio.sleep(NOTIFICATION_INTERVAL_S)
    after = await _count_wakeups(connection)
    # A process that had to wait for a core was woken once for several notifications.
    return {
        row[0]
        for row, wakeups in after.items()
        if row[-1] or wakeups - before.get(row, wakeups) >= NOTIFICATIONS / 4
    }


async def _count_wakeups(connection: Any) -> dict[tuple[Any, ...], int]:
    """Return the wakeups of each idle connection's process, by its IDLE_QUERY row."""
    wakeups = {}
    for row in await connection.fetch(IDLE_QUERY):
        with suppress(psutil.NoSuchProcess):
            wakeups[tuple(row)] = psutil.Process(row[0]).num_ctx_switches().voluntary
    return wakeups
