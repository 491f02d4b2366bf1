"""Keeps Patroni from electing a node that lacks acknowledged orders.

Patroni relies on the lease store for the synchronous standbys and the newest timeline.
A new store knows neither, and a primary that fails just after its promotion has not yet
recorded its timeline. Every acknowledged order is on two nodes, so a node may then lead
once it has compared itself with all nodes but one, and none is ahead.

Timelines come before positions. A former primary that restarts can have the highest
position, because its crash recovery starts a new WAL segment, and yet lack the writes
that a newer primary has acknowledged.

A standby that still replays its own WAL reports no position. It answers queries long
before it has reached the end, so a node with less data could seem to be ahead of it.

Source: patroni/ha.py (_is_healthiest_node); PostgreSQL manual, "Wait Events".
"""

import logging
from pathlib import Path
from shlex import quote
from typing import Any

import patroni.psycopg
from patroni.exceptions import PostgresConnectionException

from chandlery.central_baseline.servers.lost_data import MAY_LEAD_FILE
from chandlery.central_baseline.servers.patroni_bootstrap import CYCLES_BETWEEN_REPORTS
from chandlery.common.durable_files import remove_durably

LOG = logging.getLogger("chandlery.watchdog")
# A standby asks for more WAL, or waits for it, only at the end of its own.
HAS_REPLAYED_OWN_WAL_SQL = """
SELECT pg_last_wal_receive_lsn() IS NOT NULL OR EXISTS (
    SELECT FROM pg_stat_activity
    WHERE backend_type = 'startup' AND wait_event = 'RecoveryRetrieveRetryInterval')
"""


def is_replaying(server: Any) -> bool:
    """Return whether the node of this REST server has not replayed its own WAL yet."""
    if str(server.patroni.postgresql.role) == "primary":
        return False
    try:
        return not server.query(HAS_REPLAYED_OWN_WAL_SQL)[0][0]
    except patroni.psycopg.Error, PostgresConnectionException:
        return True  # The server is still starting.


def store_can_decide(cluster: Any) -> bool:
    """Return whether the store knows the synchronous standbys and every timeline."""
    newest = max((one.data.get("timeline", 0) for one in cluster.members), default=0)
    return not cluster.sync.is_empty and newest <= max(cluster.timeline, 1)


class ElectionGuard:
    """Decides whether a node may lead while the lease store cannot decide that."""

    def __init__(self, folder: Path, node_count: int) -> None:
        self._permission = folder / MAY_LEAD_FILE
        self._node_count = node_count
        self._cycles_waited = 0

    def may_lead(self, ha: Any) -> bool:
        """Return False if another node may have orders that this one lacks."""
        own = ha.state_handler.get_replica_timeline(), ha.state_handler.last_operation()
        if not own[0]:
            return False
        others = [
            member
            for member in ha.cluster.members
            if member.name != ha.state_handler.name and member.api_url
        ]
        statuses = ha.fetch_nodes_statuses(others)
        positions = [
            (status.timeline, status.wal_position)
            for status in statuses
            if status.timeline and status.wal_position
        ]
        has_primary = any(status.in_recovery is False for status in statuses)
        if has_primary or max(positions, default=own) > own:
            return False
        if len(positions) + 1 >= self._node_count - 1 or self._permission.exists():
            return True
        self._report_waiting(len(positions) + 1)
        return False

    def use_up_permission(self, ha: Any) -> None:
        """Remove the operator's file once the store knows a primary."""
        if not ha.cluster.sync.is_empty and self._permission.exists():
            remove_durably(self._permission)

    def _report_waiting(self, copies: int) -> None:
        self._cycles_waited += 1
        if self._cycles_waited % CYCLES_BETWEEN_REPORTS == 0:
            LOG.error(
                "the lease store is new, and only %d of %d nodes have shown their "
                "data, so the others may have newer orders. Start or restore them. To "
                "give up those orders, run `touch %s`",
                copies,
                self._node_count,
                quote(str(self._permission)),
            )
