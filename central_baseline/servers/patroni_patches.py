"""Runs Patroni with six patches, which `PatchedNode.patches` lists.

    python -m chandlery.central_baseline.servers.patroni_patches FILE

- `Ha.bootstrap` creates no empty cluster in place of a lost one (`patroni_bootstrap`).
- `Ha._is_healthiest_node` elects no node that may lack orders (`patroni_election`), and
  prefers one with intact data (`patroni_damage`).
- `Ha.run_cycle` replaces damaged data, and lets the `watchdog` fail over a server that
  hangs or whose disk stalls.
- `RestApiHandler.get_postgresql_status` reports what those rules need from other nodes.
- `Rewind.pg_rewind` discards half-rewound data, as PostgreSQL's manual demands. If the
  source fails during a rewind, Patroni would start a server that waits forever.
- Patroni's minimum timeouts are lifted, only in the experiment with a short lease.

Source: patroni/postgresql/rewind.py (execute), patroni/config.py
(_validate_and_adjust_timeouts); PostgreSQL manual, pg_rewind ("Warning").
"""

import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

# isort: off
from patroni.postgresql.rewind import Rewind  # It must be imported before patroni.ha.
from patroni.__main__ import main as run_patroni
from patroni.api import RestApiHandler
from patroni.config import Config
from patroni.ha import Ha
from patroni.postgresql.postmaster import PostmasterProcess

# isort: on
from chandlery.central_baseline.servers import watchdog
from chandlery.central_baseline.servers.lost_data import refuse_interrupted_restore
from chandlery.central_baseline.servers.patroni_bootstrap import BootstrapGuard
from chandlery.central_baseline.servers.patroni_damage import DamageGuard
from chandlery.central_baseline.servers.patroni_election import (
    ElectionGuard,
    is_replaying,
    store_can_decide,
)
from chandlery.central_baseline.servers.unfinished import set_aside_unfinished_clone
from chandlery.common.documents import read_json

PATRONI_MIN_TTL_S = 20
LIFTED_MINIMUMS_S = {"ttl": 3, "retry_timeout": 1}
RAISE_TO_MINIMUM = "_Config__get_and_maybe_adjust_int_value"

type Method = Callable[..., Any]


class PatchedNode:
    """The patches for the node with this Patroni configuration. Each one gets Patroni's
    object, then the original method, and then that method's arguments.
    """

    def __init__(self, config: dict[str, Any]) -> None:
        self._server = config["postgresql"]
        self._data_dir = Path(self._server["data_dir"])
        self._lease_s = config["bootstrap"]["dcs"]["ttl"]
        node_count = config["chandlery"]["node_count"]
        self._bootstrap = BootstrapGuard(self._data_dir, node_count)
        self._election = ElectionGuard(self._data_dir.parent, node_count)
        self._damage = DamageGuard(self._server)
        self._is_watched = False

    def patches(self) -> dict[tuple[type, str], Method]:
        """Return the replacement of each patched method, by its class and name."""
        wrappers: dict[tuple[type, str], Method] = {
            (Ha, "bootstrap"): self._bootstrap.bootstrap,
            (Ha, "_is_healthiest_node"): self._is_healthiest,
            (Ha, "run_cycle"): self._run_cycle,
            (RestApiHandler, "get_postgresql_status"): self._get_status,
            (Rewind, "pg_rewind"): self._rewind,
        }
        if self._lease_s < PATRONI_MIN_TTL_S:
            wrappers[Config, RAISE_TO_MINIMUM] = _raise_to_lifted_minimum
        return {
            place: _as_method(wrapper, getattr(*place))
            for place, wrapper in wrappers.items()
        }

    def _is_healthiest(
        self, ha: Any, original: Method, *arguments: Any, **options: Any
    ) -> bool:
        if self._damage.must_yield(ha):
            return False
        if store_can_decide(ha.cluster):
            return bool(original(ha, *arguments, **options))
        return self._election.may_lead(ha)

    def _run_cycle(self, ha: Any, original: Method) -> str:
        # As a container's first process, Patroni forks. Threads belong in the child.
        if not self._is_watched:
            self._is_watched = True
            # A busy server can look like a hung one, so a short lease does not apply.
            hang_timeout_s = max(self._lease_s, PATRONI_MIN_TTL_S)
            watchdog.start_threads(
                partial(watchdog.kill_postgres_on_hang, self._server, hang_timeout_s),
                partial(watchdog.replace_primary_on_stall, ha, self._lease_s),
                partial(self._damage.watch, ha),
            )
        if watchdog.KILL_IN_PROGRESS.locked():
            return watchdog.wait_without_lease(ha)
        self._bootstrap.record_data_once_present()
        self._election.use_up_permission(ha)
        outcome = str(original(ha))
        if not watchdog.KILL_IN_PROGRESS.locked():
            self._damage.act(ha)
        return outcome

    def _get_status(self, handler: Any, original: Method, retry: bool = False) -> Any:
        if handler.path != "/patroni":
            return original(handler, retry)
        if watchdog.DISK_PROBE in handler.path_query:
            return {watchdog.DISK_PROBE: watchdog.flushes_in_time(self._data_dir)}
        # The position is read afterwards, so that it includes all replayed WAL.
        has_position = not is_replaying(handler.server)
        status = original(handler, retry)
        if not has_position:
            status.get("xlog", {}).clear()
        return status | {"is_damaged": self._damage.is_damaged}

    def _rewind(self, rewind: Any, original: Method, connection: Any) -> bool:
        """Without `pg_control`, Patroni removes the data and clones the primary."""
        before = _file_versions(self._data_dir)
        if original(rewind, connection):
            return True
        if _file_versions(self._data_dir) != before:
            (self._data_dir / "global/pg_control").unlink(missing_ok=True)
        return False


def _as_method(wrapper: Method, original: Method) -> Method:
    return lambda owner, *args, **options: wrapper(owner, original, *args, **options)


def _file_versions(folder: Path) -> dict[Path, tuple[int, int]]:
    """Return the change time and the size of everything in `folder`."""
    stats = {path: path.lstat() for path in folder.rglob("*")}
    return {path: (stat.st_ctime_ns, stat.st_size) for path, stat in stats.items()}


def _raise_to_lifted_minimum(
    config: Any, original: Method, settings: Any, name: str, minimum: int
) -> Any:
    """Patroni still enforces `loop_wait + 2 * retry_timeout <= ttl`."""
    return original(config, settings, name, LIFTED_MINIMUMS_S.get(name, minimum))


def stop_with_the_cluster(data_dir: Path, *_: object) -> None:
    """Shut PostgreSQL down, and exit. This handles SIGQUIT, which all nodes get at
    once. On SIGTERM, each would wait for the others to take over.
    """
    if postmaster := PostmasterProcess.from_pidfile("postgres", str(data_dir)):
        postmaster.signal_stop("fast")
        postmaster.wait()
    os._exit(0)


def main(path: Path) -> None:
    """Run a node with this Patroni configuration."""
    config = read_json(path)
    data_dir = Path(config["postgresql"]["data_dir"])
    refuse_interrupted_restore(data_dir.parent)
    set_aside_unfinished_clone(data_dir)
    for (owner, name), patch in PatchedNode(config).patches().items():
        setattr(owner, name, patch)
    signal.signal(signal.SIGQUIT, partial(stop_with_the_cluster, data_dir))
    run_patroni()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
