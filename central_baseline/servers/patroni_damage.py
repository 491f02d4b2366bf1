"""Replaces a cluster node that has read a page with a wrong checksum.

Such a node writes the marker `damaged`, because a crash resets PostgreSQL's count, and
tells the others in its status. Then three rules apply:

- As the primary, it switches over to an intact synchronous standby.
- In an election, it yields to an intact node that has as much WAL. If it has more, it
  must win to pass on its orders, and switches over afterwards.
- As the standby of an intact primary, it moves its data to `damaged-data`, in place of
  any earlier damaged data. Patroni then clones the primary.

If all nodes are damaged, they keep running, and the primary looks out for a repair.
"""

import logging
import shutil
import time
from pathlib import Path
from typing import Any

import patroni.psycopg
from patroni.exceptions import PostgresConnectionException

from chandlery.central_baseline.servers.checksums import (
    CHECKSUM_FAILURES_SQL,
    are_checksums_valid,
)
from chandlery.central_baseline.servers.lost_data import DAMAGED_MARKER
from chandlery.central_baseline.servers.unfinished import paths_to_set_aside
from chandlery.common.durable_files import make_folder, remove_durably, write_durably

LOG = logging.getLogger("chandlery.watchdog")
KEPT_FOLDER = "damaged-data"
CHECK_INTERVAL_S = 1.0
CHECKS_BETWEEN_SCANS = 60
"""A scan for a repair reads all the data."""


class DamageGuard:
    """Applies the rules to the node with this `postgresql` section of its settings."""

    def __init__(self, server: dict[str, Any]) -> None:
        self._server = server
        self._data_dir = Path(server["data_dir"])
        self._marker = self._data_dir.parent / DAMAGED_MARKER
        self._failure_count = 0
        if not (self._data_dir / "PG_VERSION").exists():
            remove_durably(self._marker)  # The operator has removed the damaged data.

    @property
    def is_damaged(self) -> bool:
        return self._marker.exists()

    def watch(self, ha: Any) -> None:
        """Keep the marker up to date. This runs in a thread of its own."""
        checks = 0
        while True:
            time.sleep(CHECK_INTERVAL_S)
            if ha.state_handler.state != "running":
                continue
            try:
                self._count_failures(ha)
                checks = checks + 1 if self.is_damaged and ha.is_leader() else 0
                if checks and checks % CHECKS_BETWEEN_SCANS == 0 and self._is_intact():
                    remove_durably(self._marker)
            except (
                OSError,
                patroni.psycopg.Error,
                PostgresConnectionException,
            ) as error:
                LOG.warning("the checksums could not be checked: %s", error)

    def _count_failures(self, ha: Any) -> None:
        count = ha.patroni.api.query(CHECKSUM_FAILURES_SQL)[0][0] or 0
        if count > self._failure_count and not self.is_damaged:
            LOG.error("PostgreSQL has read a page with a wrong checksum")
            write_durably(self._marker, "")
        self._failure_count = count

    def _is_intact(self) -> bool:
        return are_checksums_valid(
            Path(self._server["bin_dir"], "pg_basebackup"),
            self._server["connect_address"],
            self._server["authentication"]["superuser"]["password"],
        )

    def must_yield(self, ha: Any) -> bool:
        """Return whether the node must leave an election to an intact one."""
        # With equal WAL, a node of lower priority would wait for this one.
        return self.is_damaged and any(
            (status.wal_position, status.failover_priority)
            >= (ha.state_handler.last_operation(), ha.patroni.failover_priority)
            for status in _intact_candidates(ha)
        )

    def act(self, ha: Any) -> None:
        """Switch over or discard the data, if due. This runs in Patroni's main loop."""
        if not self.is_damaged or ha._async_executor.busy or ha.is_paused():
            return
        if ha.cluster.is_unlocked() or ha.cluster.failover:
            return
        if ha.is_leader():
            if candidates := _intact_candidates(ha):
                best = max(candidates, key=lambda one: one.failover_priority).member
                LOG.error("switching over to %s, whose data is intact", best.name)
                ha.dcs.manual_failover(ha.state_handler.name, best.name, site=None)
            return
        leader = ha.fetch_node_status(ha.cluster.leader.member)
        if leader.reachable and leader.in_recovery is False and not _is_damaged(leader):
            self._set_data_aside(ha)

    def _set_data_aside(self, ha: Any) -> None:
        if not ha.state_handler.stop("immediate"):
            return
        kept = self._data_dir.with_name(KEPT_FOLDER)
        LOG.error("moving the damaged data to %s, and cloning the primary", kept)
        if paths := paths_to_set_aside(self._data_dir):
            if kept.exists():
                shutil.rmtree(kept)
            for path in paths:
                target = kept / path.relative_to(self._data_dir)
                make_folder(target.parent, 0o700)
                shutil.move(path, target)
        remove_durably(self._marker)


def _is_damaged(status: Any) -> bool:
    return bool(status.data.get("is_damaged"))


def _intact_candidates(ha: Any) -> list[Any]:
    return [
        status
        for status in ha.fetch_nodes_statuses(ha.get_failover_candidates(False))
        if status.wal_position
        and not (status.failover_limitation() or _is_damaged(status))
    ]
