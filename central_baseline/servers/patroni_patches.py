"""Runs Patroni with seven monkey patches.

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

Clock: Patroni times its main loop, its retries and its own lease with the wall clock.
If that clock is set back by an hour, the loop sleeps for an hour, and a primary neither
renews its lease nor steps down. The patch gives Patroni a clock that never jumps.
Patroni also recognizes PostgreSQL by its start time, which a jump invalidates, so the
patch recognizes it by its working directory too.

Health checks: The proxies' checks are answered without a query (see `patroni_health`).

An eighth patch, `lift_minimum_timeouts`, is applied only in experiments with a short
lease.

The rest of Patroni is unchanged. Source: patroni/postgresql/rewind.py (execute),
patroni/ha.py (_is_healthiest_node, shutdown), patroni/dcs/raft.py (KVStoreTTL.set,
__expire_keys), PostgreSQL manual, pg_rewind ("Warning").
"""

import _socket
import logging
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import patroni.postgresql.rewind  # Must precede patroni.ha to avoid a circular import.
import psutil
from patroni import __main__ as program
from patroni.config import Config
from patroni.dcs.raft import KVStoreTTL
from patroni.ha import Ha
from patroni.postgresql.postmaster import PostmasterProcess
from patroni.postgresql.sync import SyncHandler

from chandlery.central_baseline.servers.patroni_health import answer_checks_from_lease

# Restore `inet_ntop`, which pysyncobj (imported by Patroni) replaces with a Windows
# version.
socket.inet_ntop = _socket.inet_ntop

PatroniRewind = patroni.postgresql.rewind.Rewind

_ORIGINAL_PG_REWIND = PatroniRewind.pg_rewind
_ORIGINAL_FETCH_STATUSES = Ha.fetch_nodes_statuses
_ORIGINAL_SET_STANDBY_NAMES = SyncHandler.set_synchronous_standby_names
_ORIGINAL_ON_RAFT_TICK = KVStoreTTL._onTick
_ORIGINAL_FROM_PIDFILE = PostmasterProcess.from_pidfile
_ORIGINAL_RAISE_TO_MINIMUM = Config._Config__get_and_maybe_adjust_int_value
PATRONI_MIN_TTL_S = 20
LIFTED_MINIMUMS_S = {"ttl": 3, "retry_timeout": 1}
PRIMARY_NODE_ROLE_NAMES = {"primary", "promoted"}
# Artificial WAL positions that sort below and above all real ones. The low value is not
# 0, because Patroni takes 0 to mean that the node is not running.
MIN_WAL_POSITION = 1
MAX_WAL_POSITION = 2**63


def run_pg_rewind(patronis: Any, connection: Any) -> bool:
    """Run pg_rewind through Patroni, and return True if it succeeds.

    A failed pg_rewind may leave the data directory inconsistent. If any files were
    changed, delete PostgreSQL's `pg_control` file so that Patroni treats the data as
    damaged.
    """
    data_dir = Path(patronis._postgresql.data_dir)
    before = _file_versions(data_dir)
    if _ORIGINAL_PG_REWIND(patronis, connection):
        return True
    if _file_versions(data_dir) != before:
        (data_dir / "global" / "pg_control").unlink(missing_ok=True)
    return False


def _file_versions(folder: Path) -> dict[Path, tuple[int, int]]:
    """Return the change time and the size of everything in `folder`."""
    stats = {path: path.lstat() for path in folder.rglob("*")}
    return {path: (stat.st_ctime_ns, stat.st_size) for path, stat in stats.items()}


def fetch_node_statuses(ha: Any, members: Any) -> list[Any]:
    """Fetch the status of each cluster node for a leader election, as Patroni does.

    The reported WAL positions are then adjusted, so that a node on a newer PostgreSQL
    timeline always ranks above a node on an older one.
    """
    member_statuses = _ORIGINAL_FETCH_STATUSES(ha, members)
    if str(ha.state_handler.role) in PRIMARY_NODE_ROLE_NAMES:
        return list(member_statuses)
    own_timeline = ha.state_handler.get_replica_timeline()
    return [
        adjust_wal_position_for_timeline(status, own_timeline)
        for status in member_statuses
    ]


def adjust_wal_position_for_timeline(status: Any, own: int | None) -> Any:
    """Adjust a standby's reported WAL position, so that leader elections prefer newer
    PostgreSQL timelines.

    The parameter `own` is this node's timeline. A standby on an older timeline gets the
    lowest possible position (`MIN_WAL_POSITION`). A standby on a newer timeline gets
    the highest possible position (`MAX_WAL_POSITION`). Return the adjusted status.
    """
    if not (own and status.timeline and status.in_recovery and status.wal_position):
        return status
    if status.timeline == own:
        return status
    position = MIN_WAL_POSITION if status.timeline < own else MAX_WAL_POSITION
    return status._replace(wal_position=position)


def set_synchronous_standbys(handler: Any, names: Any, count: int | None = None) -> Any:
    """Set PostgreSQL's `synchronous_standby_names` through Patroni's original method.

    Patroni may pass the wildcard "*" (any standby) without the number of required
    standbys. In that case, this wrapper sets the number to 1.
    """
    return _ORIGINAL_SET_STANDBY_NAMES(
        handler, names, 1 if count is None and "*" in names else count
    )


def on_sigquit(*_: object) -> None:
    """Handle SIGQUIT by shutting Patroni down without waiting for another node to take
    over.
    """
    Ha.shutdown = shutdown_without_failover
    os.kill(os.getpid(), signal.SIGTERM)


def shutdown_without_failover(ha: Any) -> None:
    """Stop PostgreSQL without contacting other nodes. This replaces `Ha.shutdown`."""
    ha._async_executor.cancel()
    ha.state_handler.stop(checkpoint=False, stop_timeout=ha.primary_stop_timeout())


RaftStoreValue = dict[str, Any]


class RaftLeaseTracker:
    """Records when this node first saw each value in Patroni's Raft key-value store.

    The times come from this node's own monotonic clock, and are used to expire leases.
    """

    def __init__(self) -> None:
        self._value_and_arrival_time_by_key: dict[
            str, tuple[RaftStoreValue, float]
        ] = {}

    def timestamp_new_values(self, data: dict[str, RaftStoreValue]) -> None:
        """Record the current time for each new value in the Raft store's contents,
        `data`.

        Values are compared with `is` rather than `==`, because a renewed lease may be
        equal to the old lease.
        """
        now = time.monotonic()
        for key in self._value_and_arrival_time_by_key.keys() - data.keys():
            del self._value_and_arrival_time_by_key[key]
        for key, value in data.items():
            if (
                key not in self._value_and_arrival_time_by_key
                or self._value_and_arrival_time_by_key[key][0] is not value
            ):
                self._value_and_arrival_time_by_key[key] = (value, now)

    def expired_items(self) -> list[tuple[str, RaftStoreValue]]:
        """Return the keys and values whose TTL has elapsed."""
        now = time.monotonic()
        return [
            (key, value)
            for key, (value, seen_s) in self._value_and_arrival_time_by_key.items()
            if "expire" in value and now - seen_s >= value["expire"] - value["updated"]
        ]


RAFT_LEASE_TRACKER = RaftLeaseTracker()


def on_raft_tick(store: Any, time_to_wait: float = 0.0) -> None:
    """Record the arrival time of new values in the Raft store, and then run Patroni's
    periodic Raft processing.

    The Raft leader uses these times to expire leases. Followers record the times too,
    because any follower may become the leader.
    """
    RAFT_LEASE_TRACKER.timestamp_new_values(store._KVStoreTTL__data)
    _ORIGINAL_ON_RAFT_TICK(store, time_to_wait)


def remove_expired_raft_keys(store: Any) -> None:
    """Remove expired keys from the Raft store, using only this node's clock.

    This replaces a Patroni method that compares timestamps from two different machines.
    """
    # This dict holds the expired keys whose removal has been proposed through Raft but
    # is not committed yet.
    pending_expiry = store._KVStoreTTL__limb

    def on_committed(key: str, value: RaftStoreValue, *_: object) -> None:
        if pending_expiry.get(key) is value:
            del pending_expiry[key]

    for key, value in RAFT_LEASE_TRACKER.expired_items():
        if pending_expiry.get(key) is not value:
            pending_expiry[key] = value
            store._expire(key, value, callback=partial(on_committed, key, value))


def patch_raft_lease_expiry() -> None:
    """Patch Patroni so that lease expiry is unaffected by clock skew between nodes.

    The patch assumes that this process has only one Raft store.
    """
    KVStoreTTL._onTick = on_raft_tick
    KVStoreTTL._KVStoreTTL__expire_keys = remove_expired_raft_keys


def find_postmaster(data_dir: str) -> Any:
    """Return the PostgreSQL server that runs in a data directory, or None."""
    if postmaster := _ORIGINAL_FROM_PIDFILE(data_dir):
        return postmaster
    with suppress(psutil.Error, OSError):  # The pid is gone, or is another user's.
        process = PostmasterProcess._from_pidfile(data_dir)
        if (
            process
            and process.name() == "postgres"
            and os.path.samefile(process.cwd(), data_dir)
        ):
            return process
    return None


def use_steady_clock() -> None:
    """Make `time.time` advance steadily from now on, except in the log."""
    logging.time = SimpleNamespace(**vars(time))  # type: ignore[attr-defined]
    # CLOCK_BOOTTIME includes the time of a suspension, during which leases expire.
    offset_s = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    time.time = lambda: offset_s + time.clock_gettime(time.CLOCK_BOOTTIME)


def lift_minimum_timeouts() -> None:
    """Stop Patroni from raising `ttl` to 20 s and `retry_timeout` to 3 s.

    Patroni still enforces `loop_wait + 2 * retry_timeout <= ttl`. Source:
    patroni/config.py (_validate_and_adjust_timeouts).
    """

    def raise_to_minimum(config: Any, settings: Any, name: str, minimum: int) -> Any:
        lifted = LIFTED_MINIMUMS_S.get(name, minimum)
        return _ORIGINAL_RAISE_TO_MINIMUM(config, settings, name, lifted)

    Config._Config__get_and_maybe_adjust_int_value = raise_to_minimum


def apply_patches(lease_s: int = PATRONI_MIN_TTL_S) -> None:
    """Patch Patroni in this process, for a node that is configured with this lease."""
    if lease_s < PATRONI_MIN_TTL_S:
        lift_minimum_timeouts()
    signal.signal(signal.SIGQUIT, on_sigquit)
    PatroniRewind.pg_rewind = run_pg_rewind
    Ha.fetch_nodes_statuses = fetch_node_statuses
    SyncHandler.set_synchronous_standby_names = set_synchronous_standbys
    patch_raft_lease_expiry()
    PostmasterProcess.from_pidfile = staticmethod(find_postmaster)
    use_steady_clock()
    answer_checks_from_lease()


if __name__ == "__main__":
    apply_patches()
    sys.exit(program.main())
