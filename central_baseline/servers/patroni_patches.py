"""Runs Patroni with five monkey patches.

    python -m chandlery.central_baseline.servers.patroni_patches FILE

Rewind: If pg_rewind is interrupted because its source server fails, the target's data
is inconsistent, and PostgreSQL's manual says to discard it. Patroni keeps the data and
starts a server that waits forever, so the node never rejoins the cluster. The patch
marks the data as damaged. Patroni then removes the data
(`remove_data_directory_on_rewind_failure`) and clones the next primary.

Election: Patroni elects the node with the highest WAL position. A former primary that
restarts can have the highest position, because its crash recovery starts a new WAL
segment. But that node lacks the writes that the newer primary acknowledged. If the
newer primary fails before Patroni has recorded its timeline, Patroni would elect the
former primary and lose those writes. The patch compares timelines before WAL positions.

Start: A new cluster should replicate synchronously from its first write. Patroni sets
`synchronous_standby_names` to "ANY None (*)", which PostgreSQL rejects. The primary
would therefore acknowledge orders alone until a standby joins. The patch sets
"ANY 1 (*)", which makes commits wait for a standby.

Shutdown: On SIGTERM, a standby waits until it is no longer synchronous, and a primary
waits until another node can take over. Both waits need a majority of running nodes, so
they always time out when the whole cluster stops. For that case, the patch adds a
SIGQUIT handler that stops PostgreSQL without waiting and lets the leader lease expire.

Leases: Patroni computes a lease's expiry time on the lease holder's clock, but the Raft
leader checks it against its own clock. If the Raft leader's clock is 20 s ahead, every
lease expires immediately and the cluster cannot keep a primary. With the patch, each
node records when it saw the latest renewal. A lease expires when the Raft leader has
seen no renewal for the lease's whole duration. The clocks then only need to run at the
same rate.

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

import patroni.postgresql.rewind  # Must precede patroni.ha to avoid a circular import.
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
# Artificial WAL positions that sort below and above all real ones. The low value is not
# 0, because Patroni takes 0 to mean that the node is not running.
BEHIND, AHEAD = 1, 2**63


def rewind(patronis: Any, connection: Any) -> bool:
    """Run pg_rewind through Patroni, and return True if it succeeds.

    A failed pg_rewind may leave the data directory inconsistent. If any files were
    changed, delete PostgreSQL's `pg_control` file so that Patroni treats the data as
    damaged.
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
    """Fetch the status of each cluster node for a leader election, as Patroni does.

    The reported WAL positions are then adjusted, so that a node on a newer PostgreSQL
    timeline always ranks above a node on an older one.
    """
    found = _STATUSES(ha, members)
    if str(ha.state_handler.role) in LEADING:
        return list(found)
    own = ha.state_handler.get_replica_timeline()
    return [compared(status, own) for status in found]


def compared(status: Any, own: int | None) -> Any:
    """Adjust a standby's reported WAL position, so that leader elections prefer newer
    PostgreSQL timelines.

    The parameter `own` is this node's timeline. A standby on an older timeline gets the
    lowest possible position (`BEHIND`). A standby on a newer timeline gets the highest
    possible position (`AHEAD`). Return the adjusted status.
    """
    if not (own and status.timeline and status.in_recovery and status.wal_position):
        return status
    if status.timeline == own:
        return status
    position = BEHIND if status.timeline < own else AHEAD
    return status._replace(wal_position=position)


def name_standbys(handler: Any, names: Any, count: int | None = None) -> Any:
    """Set PostgreSQL's `synchronous_standby_names` through Patroni's original method.

    Patroni may pass the wildcard "*" (any standby) without the number of required
    standbys. In that case, this wrapper sets the number to 1.
    """
    return _NAME(handler, names, 1 if count is None and "*" in names else count)


def on_sigquit(*_: object) -> None:
    """Handle SIGQUIT by shutting Patroni down without waiting for another node to take
    over.
    """
    Ha.shutdown = shutdown
    os.kill(os.getpid(), signal.SIGTERM)


def shutdown(ha: Any) -> None:
    """Stop PostgreSQL without contacting other nodes. This replaces `Ha.shutdown`."""
    ha._async_executor.cancel()
    ha.state_handler.stop(checkpoint=False, stop_timeout=ha.primary_stop_timeout())


Value = dict[str, Any]


class Sightings:
    """Records when this node first saw each value in Patroni's Raft key-value store.

    The times come from this node's own monotonic clock, and are used to expire leases.
    """

    def __init__(self) -> None:
        self._seen: dict[str, tuple[Value, float]] = {}

    def note(self, data: dict[str, Value]) -> None:
        """Record the current time for each new value in the Raft store's contents,
        `data`.

        Values are compared with `is` rather than `==`, because a renewed lease may be
        equal to the old lease.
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
    """Record the arrival time of new values in the Raft store, and then run Patroni's
    periodic Raft processing.

    The Raft leader uses these times to expire leases. Followers record the times too,
    because any follower may become the leader.
    """
    SIGHTINGS.note(store._KVStoreTTL__data)
    _TICK(store, time_to_wait)


def expire_keys(store: Any) -> None:
    """Remove expired keys from the Raft store, using only this node's clock.

    This replaces a Patroni method that compares timestamps from two different machines.
    """
    # This dict holds the expired keys whose removal has been proposed through Raft but
    # is not committed yet.
    asked = store._KVStoreTTL__limb

    def agreed(key: str, value: Value, *_: object) -> None:
        if asked.get(key) is value:
            del asked[key]

    for key, value in SIGHTINGS.over():
        if asked.get(key) is not value:
            asked[key] = value
            store._expire(key, value, callback=partial(agreed, key, value))


def patch_leases() -> None:
    """Patch Patroni so that lease expiry is unaffected by clock skew between nodes.

    The patch assumes that this process has only one Raft store.
    """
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
