"""Corrects Patroni with monkey patches. Those of elections are in `patroni_election`.

Rewind: If pg_rewind is interrupted because its source server fails, the target's data
is inconsistent, and PostgreSQL's manual says to discard it. Patroni keeps the data and
starts a server that waits forever, so the node never rejoins the cluster. The patch
marks the data as damaged. Patroni then removes the data
(`remove_data_directory_on_rewind_failure`) and clones the next primary.

Start: A new cluster should replicate synchronously from its first write. Patroni sets
`synchronous_standby_names` to "ANY None (*)", which PostgreSQL rejects. The primary
would therefore acknowledge orders alone until a standby joins. The patch sets
"ANY 1 (*)", which makes commits wait for a standby.

Shutdown: On SIGTERM, a standby waits until it is no longer synchronous, and a primary
waits until another node can take over. Both waits need a majority of running nodes, so
they always time out when the whole cluster stops. For that case, the patch adds a
SIGQUIT handler that stops PostgreSQL without waiting and lets the leader lease expire.

New etcd: Until its leader has reached every member, a new etcd reports a placeholder as
its cluster version. Patroni then chooses an API that the server does not have, and
crashes. The patch replaces the placeholder with the version of the server.

Health checks: The proxies' checks are answered without a query (see `patroni_health`).

The patch `lift_minimum_timeouts` is applied only in experiments with a short lease.

Source: patroni/postgresql/rewind.py (execute), patroni/ha.py (shutdown), PostgreSQL
manual, pg_rewind ("Warning"); patroni/dcs/etcd3.py (_ensure_version_prefix), etcd's
etcdserver/server.go (monitorVersions).
"""

import os
import signal
from pathlib import Path
from typing import Any

import patroni.postgresql.rewind  # Must precede patroni.ha to avoid a circular import.
from patroni.config import Config
from patroni.dcs.etcd3 import Etcd3Client
from patroni.ha import Ha
from patroni.postgresql.sync import SyncHandler

from chandlery.central_baseline.servers.patroni_health import answer_checks_from_lease

PatroniRewind = patroni.postgresql.rewind.Rewind

_ORIGINAL_PG_REWIND = PatroniRewind.pg_rewind
_ORIGINAL_SET_STANDBY_NAMES = SyncHandler.set_synchronous_standby_names
_ORIGINAL_RAISE_TO_MINIMUM = Config._Config__get_and_maybe_adjust_int_value
_ORIGINAL_READ_ETCD_RESPONSE = Etcd3Client._handle_server_response
NEW_ETCD_CLUSTER_VERSIONS = ("not_decided", "3.0.0")
PATRONI_MIN_TTL_S = 20
LIFTED_MINIMUMS_S = {"ttl": 3, "retry_timeout": 1}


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


def read_etcd_response(client: Any, response: Any) -> Any:
    """Return the body of etcd's response, with a usable cluster version."""
    body = _ORIGINAL_READ_ETCD_RESPONSE(client, response)
    if body.get("etcdcluster") in NEW_ETCD_CLUSTER_VERSIONS:
        body["etcdcluster"] = body["etcdserver"]
    return body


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
    SyncHandler.set_synchronous_standby_names = set_synchronous_standbys
    Etcd3Client._handle_server_response = read_etcd_response
    answer_checks_from_lease()
