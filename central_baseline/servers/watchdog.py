"""Runs Patroni with a watchdog that kills PostgreSQL if it hangs or its disk stalls.

    python -m chandlery.central_baseline.servers.watchdog FILE

Patroni checks only that the postmaster process exists, and sends read-only queries over
a connection that it keeps open. It therefore renews the lease of a primary that accepts
no new connections, or that cannot commit. The watchdog turns either failure into a
crash, after which Patroni fails over and restarts the server.

A restart cures a hang, but not a disk. A server with a stalled disk (see `disk_stall`)
is therefore killed only if it is the primary, and its standbys can take over. All nodes
may share the slow storage, so each standby that could be elected must first prove its
disk by flushing a file. The primary requests that with `GET /disk` on Patroni's port.

A process that waits for a disk may outlive SIGKILL. Until all killed processes have
exited, the node gives up its lease, and neither restarts nor rewinds PostgreSQL. They
cannot acknowledge a commit, because they never return from the kernel.

Source: github.com/patroni/patroni/issues/1371; patroni/ha.py (recover,
_handle_dcs_error); PostgreSQL manual, "Message Formats" (SSLRequest).
"""

import logging
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

import patroni.postgresql.rewind  # Must precede patroni.ha to avoid a circular import.
from patroni.__main__ import main as run_patroni
from patroni.api import RestApiHandler
from patroni.exceptions import PostgresConnectionException
from patroni.ha import Ha
from patroni.postgresql.postmaster import PostmasterProcess
from urllib3.exceptions import HTTPError

from chandlery.central_baseline.servers.disk_stall import (
    REPORTED_STALL_S,
    WAL_SAMPLE_SQL,
    WalSample,
)
from chandlery.central_baseline.servers.lost_data import refuse_interrupted_restore
from chandlery.central_baseline.servers.patroni_bootstrap import BootstrapGuard
from chandlery.central_baseline.servers.patroni_damage import DamageGuard
from chandlery.central_baseline.servers.patroni_election import (
    EmptyStoreGuard,
    patch_elections,
)
from chandlery.central_baseline.servers.patroni_patches import (
    PATRONI_MIN_TTL_S,
    apply_patches,
)
from chandlery.central_baseline.servers.unfinished import set_aside_unfinished_clone
from chandlery.common.documents import read_json

LOG = logging.getLogger("chandlery.watchdog")
HANG_CHECK_INTERVAL_S = 2.0
"""The interval between checks, and the timeout of each."""
POSTGRES_SSL_REQUEST_MESSAGE = struct.pack("!II", 8, 80877103)
"""A message that PostgreSQL answers without a login, even while it recovers or has no
free connections.
"""
DISK_CHECK_INTERVAL_S = 1.0
"""The interval between checks, and the time within which a working disk flushes."""
DISK_PROBE_FILE = "pgsql_tmp.disk-probe"
"""PostgreSQL's prefix for temporary files keeps it out of base backups and rewinds."""
DISK_PROBE_IN_PROGRESS = threading.Lock()
"""Keeps hanging probes from occupying more than one of Patroni's threads."""
KILL_IN_PROGRESS = threading.Lock()
"""Held from the killing of PostgreSQL until all its processes have exited."""
_ORIGINAL_INIT = Ha.__init__
_ORIGINAL_RUN_CYCLE = Ha.run_cycle
_ORIGINAL_BOOTSTRAP = Ha.bootstrap
_ORIGINAL_CHECK_FAILSAFE = Ha.check_failsafe_topology


def is_unresponsive(address: tuple[str, int], was_silent: bool) -> bool:
    """Return True if the kernel accepts a connection but the server does not respond.

    A connection timeout repeats the previous result, `was_silent`. Its cause is either
    a network failure or the full listen queue of a server that was already hung.
    """
    is_connected = False
    try:
        with socket.create_connection(address, HANG_CHECK_INTERVAL_S) as connection:
            is_connected = True
            connection.sendall(POSTGRES_SSL_REQUEST_MESSAGE)
            connection.recv(1)
    except OSError as error:
        # Any error but a timeout means that the server is down, which Patroni detects.
        return isinstance(error, TimeoutError) and (is_connected or was_silent)
    return False


def wait_until_postgres_hangs(check: Callable[[bool], bool], timeout_s: float) -> None:
    """Return once `check` has found the server silent for `timeout_s` seconds.

    This counts checks instead of reading a clock, so that a pause of the whole machine
    does not look like a hang.
    """
    misses = 0
    while misses * HANG_CHECK_INTERVAL_S < timeout_s:
        if not misses:
            time.sleep(HANG_CHECK_INTERVAL_S)
        misses = misses + 1 if check(misses > 0) else 0


def kill_postgres_on_hang(listen: str, data_dir: str, timeout_s: float) -> None:
    """Kill the server that listens at this host:port whenever it hangs."""
    host, _, port = listen.rpartition(":")
    address = "127.0.0.1" if host == "0.0.0.0" else host, int(port)
    while True:
        wait_until_postgres_hangs(partial(is_unresponsive, address), timeout_s)
        kill_postgres(data_dir, f"PostgreSQL has not responded for {timeout_s:g} s")


def kill_postgres(data_dir: str, reason: str) -> None:
    """Kill the server in a data directory, and wait until its processes have exited."""
    if postmaster := PostmasterProcess.from_pidfile(data_dir):
        LOG.error("%s; killing it", reason)
        with KILL_IN_PROGRESS:
            postmaster.signal_kill()


class StallTimer:
    """Measures for how long a server's writes have hung, in `hung_s`.

    Each check without a hanging write cancels only one check with one. A disk that
    completes a write only every few seconds is thus detected too, but later. Checks are
    counted, so that a pause of the whole machine does not look like a stall.
    """

    def __init__(self) -> None:
        self.hung_s = 0.0
        self._earlier: WalSample | None = None

    def record(self, sample: WalSample | None) -> None:
        """Record the result of one check."""
        if sample is not None and sample.hangs_since(self._earlier):
            self.hung_s += DISK_CHECK_INTERVAL_S
        else:
            self.hung_s = max(0.0, self.hung_s - DISK_CHECK_INTERVAL_S)
        self._earlier = sample


STALL_TIMER = StallTimer()


def sample_wal(ha: Any) -> WalSample | None:
    """Ask the server for a sample. Return None if it gives none."""
    try:
        if ha.state_handler.state == "running":
            return WalSample(*ha.patroni.api.query(WAL_SAMPLE_SQL)[0])
    except (patroni.psycopg.Error, PostgresConnectionException) as error:
        LOG.warning("the disk could not be checked: %s", error)
    return None


def flushes_in_time(data_dir: Path) -> bool:
    """Write and flush a file, and return whether the disk did so promptly."""
    if not DISK_PROBE_IN_PROGRESS.acquire(blocking=False):
        return False
    try:
        began_s = time.monotonic()
        with (data_dir / DISK_PROBE_FILE).open("wb", buffering=0) as file:
            file.write(b"probe")
            os.fdatasync(file.fileno())
        (data_dir / DISK_PROBE_FILE).unlink()
        return time.monotonic() - began_s < DISK_CHECK_INTERVAL_S
    except OSError as error:
        LOG.error("the disk cannot be written: %s", error)
        return False
    finally:
        DISK_PROBE_IN_PROGRESS.release()


def answer_disk_probe(handler: Any) -> None:
    """Serve `GET /disk`: respond with 200 if this node's disk works."""
    works = flushes_in_time(Path(handler.server.patroni.postgresql.data_dir))
    handler.write_response(
        HTTPStatus.OK if works else HTTPStatus.SERVICE_UNAVAILABLE, ""
    )


def can_standbys_take_over(ha: Any) -> bool:
    """Return whether a failover is possible, and its winner has a working disk."""
    statuses = ha.fetch_nodes_statuses(ha.get_failover_candidates(False))
    electable = [one.member for one in statuses if not one.failover_limitation()]
    return bool(ha.is_failover_possible()) and _prove_their_disks(ha, electable)


def _prove_their_disks(ha: Any, members: Sequence[Any]) -> bool:
    return bool(members) and all(_proves_its_disk(ha, member) for member in members)


def _proves_its_disk(ha: Any, member: Any) -> bool:
    try:
        response = ha.patroni.request(
            member, "GET", "disk", timeout=HANG_CHECK_INTERVAL_S, retries=0
        )
    except HTTPError as error:
        LOG.warning("%s has not shown that it can write: %s", member.name, error)
        return False
    return bool(response.status == HTTPStatus.OK)


def replace_primary_on_stall(ha: Any, timeout_s: float) -> None:
    """Kill the primary whenever its disk stalls and its standbys can take over."""
    reason = f"PostgreSQL has waited {timeout_s:g} s for its stalled disk"
    while True:
        while STALL_TIMER.hung_s < timeout_s:
            time.sleep(DISK_CHECK_INTERVAL_S)
            STALL_TIMER.record(sample_wal(ha))
        if ha.is_leader() and not ha.is_paused() and can_standbys_take_over(ha):
            kill_postgres(ha.state_handler.data_dir, reason)
        else:
            LOG.error("%s; leaving it running, because no failover can help", reason)
        STALL_TIMER.hung_s = 0.0


def check_failsafe_topology(ha: Any) -> bool:
    """Return whether the primary may continue although it cannot renew its lease.

    A frozen disk also stops the node's etcd member. Each failsafe call would then make
    the standbys wait for another whole lease, so a stalled primary steps down instead.
    It does so only if they can write, because slow storage that all nodes share also
    stalls etcd. A standby that is unreachable makes the failsafe call fail anyway.
    """
    if STALL_TIMER.hung_s >= REPORTED_STALL_S and _prove_their_disks(
        ha, ha.get_failover_candidates(False)
    ):
        return False
    return bool(_ORIGINAL_CHECK_FAILSAFE(ha))


def run_cycle(ha: Any) -> str:
    """Run one cycle of Patroni's main loop, unless killed processes are still there."""
    if not KILL_IN_PROGRESS.locked():
        return str(_ORIGINAL_RUN_CYCLE(ha))
    if ha.is_leader():
        ha.watchdog.disable()
        ha.release_leader_key_voluntarily()
    return "waiting for the killed PostgreSQL to exit"


def main(path: Path) -> None:
    """Run a node with this Patroni configuration. Both timeouts are the leader lease.
    That of a hang is at least 20 s, because a busy server can look like a hung one.
    """
    config = read_json(path)
    server = config["postgresql"]
    refuse_interrupted_restore(Path(server["data_dir"]).parent)
    set_aside_unfinished_clone(Path(server["data_dir"]))
    lease_s = config["bootstrap"]["dcs"]["ttl"]
    hang_timeout_s = max(lease_s, PATRONI_MIN_TTL_S)

    damage = DamageGuard(server)

    # As a container's first process, Patroni forks. The threads belong in the child.
    def init_with_watchdog(ha: Any, agent: Any) -> None:
        _ORIGINAL_INIT(ha, agent)
        for watch in (
            partial(
                kill_postgres_on_hang,
                server["listen"],
                server["data_dir"],
                hang_timeout_s,
            ),
            partial(replace_primary_on_stall, ha, lease_s),
            partial(damage.watch, ha),
        ):
            threading.Thread(target=watch, daemon=True).start()

    data_dir, node_count = Path(server["data_dir"]), config["chandlery"]["node_count"]
    guard = BootstrapGuard(data_dir, node_count)
    store_guard = EmptyStoreGuard(data_dir.parent, node_count)

    def run_guarded_cycle(ha: Any) -> str:
        guard.record_data_once_present()
        store_guard.use_up_permission(ha)
        outcome = run_cycle(ha)
        if not KILL_IN_PROGRESS.locked():
            damage.act(ha)
        return outcome

    apply_patches(lease_s)
    patch_elections(store_guard, damage)
    Ha.__init__ = init_with_watchdog
    Ha.run_cycle = run_guarded_cycle
    Ha.bootstrap = lambda ha: guard.bootstrap(ha, _ORIGINAL_BOOTSTRAP)
    Ha.check_failsafe_topology = check_failsafe_topology
    RestApiHandler.do_GET_disk = answer_disk_probe
    run_patroni()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
