"""Keeps Patroni from creating an empty cluster in place of a lost one.

Patroni runs initdb if a node has no data and the lease store knows no cluster. The
lease store may be lost with the same disks as the data, so the node's own marker (see
`lost_data`) must agree, and all other nodes must have reported that they are empty too.
Conversely, Patroni waits forever and in silence if only the lease store has survived.
The node then says what to do.

Source: patroni/ha.py (bootstrap).
"""

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from chandlery.central_baseline.servers.lost_data import (
    describe_remedies,
    has_had_data,
    may_start_empty,
    record_that_data_exists,
)
from chandlery.central_baseline.servers.unfinished import has_user_data

LOG = logging.getLogger("chandlery.watchdog")
FIRST_PRIMARY = "db1"
"""This node creates the cluster. It is never in a region without web servers."""
REPORT_POLL_INTERVAL_S = 0.1
CYCLES_BETWEEN_REPORTS = 30
"""A cycle of Patroni takes a second. An ordinary failover needs fewer than this."""


class BootstrapGuard:
    """Decides whether a node without data may create a cluster."""

    def __init__(self, data_dir: Path, node_count: int) -> None:
        self._node_count = node_count
        self._data_dir = data_dir
        self._folder = data_dir.parent
        # The file counts only at a start, after which the shop's schema is installed.
        self._may_start_empty = may_start_empty(self._folder)
        self._is_data_recorded = False
        self._cycles_without_primary = 0

    def record_data_once_present(self) -> None:
        """Write the node's marker as soon as it has an application's database."""
        if self._is_data_recorded or not (self._data_dir / "PG_VERSION").exists():
            return
        try:
            if has_user_data(self._data_dir):
                self._may_start_empty = False
                record_that_data_exists(self._folder)
                self._is_data_recorded = True
        except OSError as error:
            LOG.warning("cannot yet record that this node has data: %s", error)

    def bootstrap(self, ha: Any, original: Callable[[Any], str]) -> str:
        """Run Patroni's `Ha.bootstrap`, unless that could replace lost data."""
        cluster = ha.cluster
        is_replacement = cluster.initialize or has_had_data(self._folder)
        if not cluster.is_unlocked():
            self._cycles_without_primary = 0
            return original(ha)
        if not is_replacement:
            if ha.state_handler.name != FIRST_PRIMARY:
                return f"waiting for {FIRST_PRIMARY} to create the cluster"
            if self._are_all_others_empty(ha):
                return original(ha)
            time.sleep(REPORT_POLL_INTERVAL_S)
            ha.wakeup()
            return "waiting for the other nodes to report whether they have data"
        others_have_data = any(
            member.lsn
            for member in cluster.members
            if member.name != ha.state_handler.name
        )
        if others_have_data:
            return "waiting for a node with data to become the primary"
        if not self._may_start_empty:
            self._report_lost_data()
            return "waiting for a primary to copy the data from"
        if cluster.initialize:
            ha.dcs.delete_cluster()
            return "removing the lost cluster from the lease store"
        return original(ha)

    def _are_all_others_empty(self, ha: Any) -> bool:
        roles = [
            member.data.get("role")
            for member in ha.cluster.members
            if member.name != ha.state_handler.name
        ]
        return roles.count("uninitialized") >= self._node_count - 1

    def _report_lost_data(self) -> None:
        self._cycles_without_primary += 1
        if self._cycles_without_primary % CYCLES_BETWEEN_REPORTS == 0:
            LOG.error(
                "%s has no database, although this shop has run before, and no running "
                "node has a copy. Start a node that has one. If all are lost, choose "
                "one node: %s",
                self._data_dir,
                describe_remedies(self._folder),
            )
