"""Runs Patroni with five patches: `python -m
chandlery.central_baseline.servers.patroni_patches FILE`.

Rewind: If the new primary fails while an old primary is being rewound from it, the old
primary's data is inconsistent, and PostgreSQL's manual says to discard it. Patroni
keeps it and starts a server that waits forever, so the node never follows a later
primary. The patch marks the data as damaged. Patroni then removes it
(`remove_data_directory_on_rewind_failure`) and clones the next primary.

Election: Patroni elects the node with the longest WAL. A returning old primary has a
longer WAL than its successor's standbys, because its recovery starts a new segment, but
it lacks the writes that they acknowledged. If the successor fails before its timeline
is recorded, Patroni would elect the old primary and lose those orders. The patch
compares timelines before WAL positions.

Start: A new cluster should replicate synchronously from its first write. Patroni writes
"ANY None (*)", which PostgreSQL rejects, so orders would be acknowledged by the primary
alone until a standby joins. The patch writes "ANY 1 (*)", which makes them wait.

Shutdown: On SIGTERM, a standby waits until it is no longer synchronous, and a primary
waits until another node can take over. Both need a majority, so the wait can only time
out if all nodes stop together. The patch adds SIGQUIT for that case: it stops
PostgreSQL and lets the lease expire.

Leases: Patroni stores a lease's expiry time by the holder's clock, and the Raft leader
compares it with its own clock. If the leader's clock is 20 s ahead, every lease expires
immediately and the cluster cannot keep a primary. With the patch, each node records
when it first saw a value, and a lease expires when the leader has seen no renewal for
its whole duration. The clocks then only need to run at the same rate.

The rest of Patroni is unchanged. Source: patroni/postgresql/rewind.py (execute),
patroni/ha.py (_is_healthiest_node, shutdown), patroni/dcs/raft.py (KVStoreTTL.set,
__expire_keys), PostgreSQL manual, pg_rewind ("Warning").
"""

import _socket
import os
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import patroni.postgresql.rewind  # before patroni.ha: they import each other
from patroni import __main__ as program
from patroni.dcs.raft import KVStoreTTL
from patroni.ha import Ha
from patroni.postgresql.sync import SyncHandler

# Restore `inet_ntop`, which pysyncobj (imported by Patroni) replaces with a Windows
# version.
socket.inet_ntop = _socket.inet_ntop

Rewind = patroni.postgresql.rewind.Rewind
CLOCK_S = 0.05  # File timestamps may lag the system clock by up to this much.

_REWIND = Rewind.pg_rewind
_STATUSES = Ha.fetch_nodes_statuses
_NAME = SyncHandler.set_synchronous_standby_names
_TICK = KVStoreTTL._onTick
LEADING = {"primary", "promoted"}
# These values sort below and above all real WAL positions. 0 would mean that the node
# is not running.
BEHIND, AHEAD = 1, 2**63


def rewind(patronis: Any, connection: Any) -> bool:
    """Run Patroni's rewind. If it fails partway, remove the control file so that
    Patroni treats the data as damaged.
    """
    began_s = time.time() - CLOCK_S
    if _REWIND(patronis, connection):
        return True
    data = Path(patronis._postgresql.data_dir)
    if has_changed(data, began_s):
        (data / "global" / "pg_control").unlink(missing_ok=True)
    return False


def has_changed(folder: Path, since_s: float) -> bool:
    """Return True if anything in `folder` was written or removed since `since_s`."""
    return any(
        path.lstat().st_ctime >= since_s for path in (folder, *folder.rglob("*"))
    )


def statuses(ha: Any, members: Any) -> list[Any]:
    """Fetch the nodes' statuses as Patroni does, but adjust their WAL positions so that
    timelines are compared first.
    """
    found = _STATUSES(ha, members)
    if str(ha.state_handler.role) in LEADING:
        return list(found)
    own = ha.state_handler.get_replica_timeline()
    return [compared(status, own) for status in found]


def compared(status: Any, own: int | None) -> Any:
    """Return a standby's status with its WAL position set to BEHIND or AHEAD if its
    timeline differs from `own`.
    """
    if not (own and status.timeline and status.in_recovery and status.wal_position):
        return status
    if status.timeline == own:
        return status
    position = BEHIND if status.timeline < own else AHEAD
    return status._replace(wal_position=position)


def name_standbys(handler: Any, names: Any, count: int | None = None) -> Any:
    """Set the synchronous standby names as Patroni does, but require one standby when
    the list is "*".
    """
    return _NAME(handler, names, 1 if count is None and "*" in names else count)


def on_sigquit(*_: object) -> None:
    """Handle SIGQUIT by shutting down without a handover."""
    Ha.shutdown = shutdown
    os.kill(os.getpid(), signal.SIGTERM)


def shutdown(ha: Any) -> None:
    """Stop PostgreSQL without contacting other nodes. This replaces `Ha.shutdown`."""
    ha._async_executor.cancel()
    ha.state_handler.stop(checkpoint=False, stop_timeout=ha.primary_stop_timeout())


Value = dict[str, Any]


class Sightings:
    """Records when this node first saw each Raft value, by its own monotonic clock."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[Value, float]] = {}

    def note(self, data: dict[str, Value]) -> None:
        """Record the time of each new value. Values are compared by identity, because a
        renewed value may be equal to the old one.
        """
        now = time.monotonic()
        for key in self._seen.keys() - data.keys():
            del self._seen[key]
        for key, value in data.items():
            if key not in self._seen or self._seen[key][0] is not value:
                self._seen[key] = (value, now)

    def over(self) -> list[tuple[str, Value]]:
        """Return the keys and values whose TTL has elapsed."""
        now = time.monotonic()
        return [
            (key, value)
            for key, (value, since) in self._seen.items()
            if "expire" in value and now - since >= value["expire"] - value["updated"]
        ]


SIGHTINGS = Sightings()


def on_tick(store: Any, time_to_wait: float = 0.0) -> None:
    """Record new values, then run Patroni's Raft tick. Followers record them too,
    because any follower may become the leader.
    """
    SIGHTINGS.note(store._KVStoreTTL__data)
    _TICK(store, time_to_wait)


def expire_keys(store: Any) -> None:
    """Expire keys by this node's clock alone. This replaces Patroni's method, which
    compares the clocks of two machines.
    """
    # This holds the values whose expiry is waiting for Raft consensus.
    asked = store._KVStoreTTL__limb

    def agreed(key: str, value: Value, *_: object) -> None:
        if asked.get(key) is value:
            del asked[key]

    for key, value in SIGHTINGS.over():
        if asked.get(key) is not value:
            asked[key] = value
            store._expire(key, value, callback=partial(agreed, key, value))


def patch_leases() -> None:
    """Apply the lease patch. It assumes that the process has only one Raft store."""
    KVStoreTTL._onTick = on_tick
    KVStoreTTL._KVStoreTTL__expire_keys = expire_keys


def apply_patches() -> None:
    """Apply all patches to Patroni in this process."""
    signal.signal(signal.SIGQUIT, on_sigquit)
    Rewind.pg_rewind = rewind
    Ha.fetch_nodes_statuses = statuses
    SyncHandler.set_synchronous_standby_names = name_standbys
    patch_leases()


if __name__ == "__main__":
    apply_patches()
    sys.exit(program.main())
