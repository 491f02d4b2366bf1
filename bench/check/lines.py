"""The lines of the checklist, in their order, and the fixed words of each."""

from enum import StrEnum
from typing import Self


class Step(StrEnum):
    """A line of the checklist. Its value is its name in checklist.json."""

    heading: str
    success: str
    """What a line that passes has shown."""
    remedy: str

    def __new__(cls, value: str, heading: str, success: str, remedy: str) -> Self:
        """Make a member from its row."""
        step = str.__new__(cls, value)
        step._value_ = value
        step.heading, step.success = heading, success
        step.remedy = f"Usual remedy: {remedy}."
        return step

    ONE_SERVER = (
        "one_server",
        "One server",
        "every operation works",
        "correct the workload or the application",
    )
    TWO_SERVERS = (
        "two_web_servers",
        "Two web servers",
        "every operation works on both",
        "keep all state that outlives a request in the database",
    )
    REPEATED_WRITE = (
        "repeated_write",
        "Repeated write",
        "a write that is sent again is applied once",
        "store the idempotency key under a unique constraint, in the write's "
        "transaction. If the request has no such key, declare @write(idempotent=False)",
    )
    CONCURRENT_WRITES = (
        "concurrent_writes",
        "Concurrent writes",
        "the invariants hold",
        "lock rows in one order, retry a transaction that fails, and give each request "
        "its own connection",
    )
    LAGGING_STANDBY = (
        "lagging_standby",
        "Lagging standby",
        "every operation works while the standbys are behind",
        "after a user's write, read from the primary",
    )
    WEB_SERVER_LOSS = (
        "web_server_loss",
        "Loss of a web server",
        "every operation works on the other server",
        "let any server do any job, with its state in the database",
    )
    FAILOVER = (
        "failover",
        "Database failover",
        "every operation works again on the new primary",
        "take connections from a pool that replaces broken ones",
    )
    ROLLING_RESTART = (
        "rolling_restart",
        "Rolling restart",
        "a server finishes its work before it exits",
        "on SIGTERM, stop accepting, finish all requests and pending work, and then "
        "exit. In `sh -c`, start the server with `exec`",
    )
    SIMULTANEOUS_START = (
        "simultaneous_start",
        "Simultaneous start",
        "both servers can make their first start together",
        "migrate and seed once, before the servers start (`prepare`), or under "
        "pg_advisory_lock",
    )
    BACKGROUND_WORK = (
        "background_work",
        "Background work",
        "jobs run once, and continue after a failover",
        "claim each job or period in the database, with a lease, and mark it as done "
        "afterwards. After a reconnect, take locks and run LISTEN again",
    )
    UPGRADE = (
        "upgrade",
        "Upgrade under load",
        "the migration, the rollout and the rollback disturb no request",
        "only add to the schema, in ways that the old version can ignore, and remove "
        "the old parts in a later release",
    )
