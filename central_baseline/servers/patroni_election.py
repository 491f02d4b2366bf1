"""Keeps Patroni from electing a node that lacks acknowledged orders.

Patroni elects the node with the highest WAL position among those that the lease store
names as synchronous. Three rules correct that:

Timelines come before positions. A former primary that restarts can have the highest
position, because its crash recovery starts a new WAL segment, and yet lack the writes
that a newer primary has acknowledged.

A standby that still replays its own WAL has no position. It answers queries long before
it has reached the end, so a node with less data could seem to be ahead of it.

If the lease store is new or was lost, it names nobody, and Patroni would elect the
first node that starts. Every acknowledged order is on two nodes, so a node may lead
once it has compared itself with all nodes but one, and none is ahead. This rule stores
nothing, and holds until the first primary has recorded itself.

Source: patroni/ha.py (_is_healthiest_node); PostgreSQL manual, "Wait Events".
"""

import logging
from pathlib import Path
from shlex import quote
from typing import Any

import patroni.postgresql.rewind  # Must precede patroni.ha to avoid a circular import.
from patroni.api import RestApiHandler
from patroni.exceptions import PostgresConnectionException
from patroni.ha import Ha

from chandlery.central_baseline.servers.lost_data import MAY_LEAD_FILE
from chandlery.central_baseline.servers.patroni_bootstrap import CYCLES_BETWEEN_REPORTS
from chandlery.central_baseline.servers.patroni_damage import DamageGuard
from chandlery.common.durable_files import remove_durably

LOG = logging.getLogger("chandlery.watchdog")
PRIMARY_NODE_ROLE_NAMES = {"primary", "promoted"}
# Artificial WAL positions that sort below and above all real ones. The low value is not
# 0, because Patroni takes 0 to mean that the node is not running.
MIN_WAL_POSITION = 1
MAX_WAL_POSITION = 2**63
# A standby asks for more WAL, or waits for it, only at the end of its own.
HAS_REPLAYED_OWN_WAL_SQL = """
SELECT pg_last_wal_receive_lsn() IS NOT NULL OR EXISTS (
    SELECT FROM pg_stat_activity
    WHERE backend_type = 'startup' AND wait_event = 'RecoveryRetrieveRetryInterval')
"""
_ORIGINAL_FETCH_STATUSES = Ha.fetch_nodes_statuses
_ORIGINAL_IS_HEALTHIEST = Ha._is_healthiest_node
_ORIGINAL_GET_STATUS = RestApiHandler.get_postgresql_status


def get_status(handler: Any, retry: bool = False) -> Any:
    """Return the status that this node reports to the others, with `is_replaying`."""
    # The position is read afterwards, so that it includes all that has been replayed.
    is_replaying = handler.path == "/patroni" and _is_replaying(handler.server)
    return {**_ORIGINAL_GET_STATUS(handler, retry), "is_replaying": is_replaying}


def _is_replaying(server: Any) -> bool:
    if str(server.patroni.postgresql.role) == "primary":
        return False
    try:
        return not server.query(HAS_REPLAYED_OWN_WAL_SQL)[0][0]
    except patroni.psycopg.Error, PostgresConnectionException:
        return True  # The server is still starting.


def fetch_node_statuses(ha: Any, members: Any) -> list[Any]:
    """Fetch the other nodes' statuses, with the positions by which they must rank."""
    statuses = [
        status._replace(wal_position=0) if status.data.get("is_replaying") else status
        for status in _ORIGINAL_FETCH_STATUSES(ha, members)
    ]
    if str(ha.state_handler.role) in PRIMARY_NODE_ROLE_NAMES:
        return statuses
    own_timeline = ha.state_handler.get_replica_timeline()
    return [adjust_wal_position_for_timeline(one, own_timeline) for one in statuses]


def adjust_wal_position_for_timeline(status: Any, own: int | None) -> Any:
    """Rank a standby lowest if its timeline is older than this node's, `own`, and
    highest if it is newer.
    """
    if not (own and status.timeline and status.in_recovery and status.wal_position):
        return status
    if status.timeline == own:
        return status
    position = MIN_WAL_POSITION if status.timeline < own else MAX_WAL_POSITION
    return status._replace(wal_position=position)


class EmptyStoreGuard:
    """Decides whether a node may lead while the lease store names no primary."""

    def __init__(self, folder: Path, node_count: int) -> None:
        self._permission = folder / MAY_LEAD_FILE
        self._node_count = node_count
        self._cycles_waited = 0

    def may_lead(self, ha: Any) -> bool:
        """Return False if another node may have orders that this one lacks."""
        if not ha.cluster.sync.is_empty:
            return True
        if not ha.state_handler.get_replica_timeline():
            return False
        others = [
            member
            for member in ha.cluster.members
            if member.name != ha.state_handler.name and member.api_url
        ]
        positions = [
            status.wal_position
            for status in ha.fetch_nodes_statuses(others)
            if status.wal_position and status.timeline
        ]
        if max(positions, default=0) > ha.state_handler.last_operation():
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


def patch_elections(guard: EmptyStoreGuard, damage: DamageGuard) -> None:
    """Apply the rules to Patroni in this process."""

    def is_healthiest(ha: Any, *arguments: Any, **options: Any) -> bool:
        if damage.must_yield(ha):
            return False
        return guard.may_lead(ha) and _ORIGINAL_IS_HEALTHIEST(ha, *arguments, **options)

    def get_status_with_damage(handler: Any, retry: bool = False) -> Any:
        status = get_status(handler, retry)
        if damage.is_damaged:
            # Among nodes with equal WAL, no other must wait for this one.
            status |= {"is_damaged": True, "tags": {"failover_priority": 1}}
        return status

    RestApiHandler.get_postgresql_status = get_status_with_damage
    Ha.fetch_nodes_statuses = fetch_node_statuses
    Ha._is_healthiest_node = is_healthiest
