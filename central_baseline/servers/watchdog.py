"""A watchdog in Patroni's process that kills PostgreSQL if it hangs or its disk stalls.

Patroni checks only that the postmaster process exists, and sends read-only queries over
a connection that it keeps open. It therefore renews the lease of a primary that accepts
no new connections, or that cannot commit. The watchdog turns either failure into a
crash, after which Patroni fails over and restarts the server.

A restart cures a hang, but not a disk. A server with a stalled disk (see `disk_stall`)
is therefore killed only if it is the primary, and its standbys can take over. All nodes
may share the slow storage, so each standby that could be elected must first prove its
disk by flushing a file. The primary requests that with `GET /patroni?disk=probe`.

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
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import patroni.psycopg
from patroni.exceptions import PostgresConnectionException
from patroni.postgresql.postmaster import PostmasterProcess
from urllib3.exceptions import HTTPError

from chandlery.central_baseline.servers.disk_stall import (
    REPORTED_STALL_S,
    WAL_SAMPLE_SQL,
    WalSample,
)

LOG = logging.getLogger("chandlery.watchdog")
HANG_CHECK_INTERVAL_S = 2.0
"""The interval between checks, and the timeout of each."""
POSTGRES_SSL_REQUEST_MESSAGE = struct.pack("!II", 8, 80877103)
"""A message that PostgreSQL answers without a login, even while it recovers or has no
free connections.
"""
DISK_CHECK_INTERVAL_S = 1.0
"""The interval between checks, and the time within which a working disk flushes."""
DISK_PROBE = "disk"
DISK_PROBE_FILE = "pgsql_tmp.disk-probe"
"""PostgreSQL's prefix for temporary files keeps it out of base backups and rewinds."""
DISK_PROBE_IN_PROGRESS = threading.Lock()
"""Keeps hanging probes from occupying more than one of Patroni's threads."""
KILL_IN_PROGRESS = threading.Lock()
"""Held from the killing of PostgreSQL until all its processes have exited."""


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


def kill_postgres_on_hang(server: dict[str, Any], timeout_s: float) -> None:
    """Kill the server with this `postgresql` section of settings whenever it hangs."""
    host, _, port = server["listen"].rpartition(":")
    address = "127.0.0.1" if host == "0.0.0.0" else host, int(port)
    while True:
        wait_until_postgres_hangs(partial(is_unresponsive, address), timeout_s)
        reason = f"PostgreSQL has not responded for {timeout_s:g} s"
        kill_postgres(server["data_dir"], reason)


def kill_postgres(data_dir: str, reason: str) -> None:
    """Kill the server in a data directory, and wait until its processes have exited."""
    if postmaster := PostmasterProcess.from_pidfile("postgres", data_dir):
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


def can_standbys_take_over(ha: Any) -> bool:
    """Return whether a failover is possible, and its winner has a working disk."""
    statuses = ha.fetch_nodes_statuses(ha.get_failover_candidates(False))
    electable = [one.member for one in statuses if not one.failover_limitation()]
    is_possible = bool(electable and ha.is_failover_possible())
    return is_possible and all(_proves_its_disk(ha, member) for member in electable)


def _proves_its_disk(ha: Any, member: Any) -> bool:
    try:
        url = f"{member.api_url}?{DISK_PROBE}=probe"
        response = ha.patroni.request.request(
            "GET", url, timeout=HANG_CHECK_INTERVAL_S, retries=0
        )
    except HTTPError as error:
        LOG.warning("%s has not shown that it can write: %s", member.name, error)
        return False
    return response.json().get(DISK_PROBE) is True


def is_stall_too_long(ha: Any, hung_s: float, timeout_s: float) -> bool:
    """Return whether to replace a primary whose writes have hung for `hung_s`.

    A frozen disk also stops the node's etcd member. Patroni then enters failsafe mode,
    and each of its calls makes the standbys wait for another whole lease.
    """
    return hung_s >= (REPORTED_STALL_S if ha.failsafe_is_active() else timeout_s)


def replace_primary_on_stall(ha: Any, timeout_s: float) -> None:
    """Kill the primary whenever its disk stalls and its standbys can take over."""
    while True:
        timer = StallTimer()
        while not is_stall_too_long(ha, timer.hung_s, timeout_s):
            time.sleep(DISK_CHECK_INTERVAL_S)
            timer.record(sample_wal(ha))
        reason = f"PostgreSQL has waited {timer.hung_s:g} s for its stalled disk"
        if ha.is_leader() and not ha.is_paused() and can_standbys_take_over(ha):
            kill_postgres(ha.state_handler.data_dir, reason)
        else:
            LOG.error("%s; leaving it running, because no failover can help", reason)


def wait_without_lease(ha: Any) -> str:
    """Stand in for a cycle of Patroni's main loop while KILL_IN_PROGRESS is held."""
    if ha.is_leader():
        ha.watchdog.disable()
        ha.release_leader_key_voluntarily()
    return "waiting for the killed PostgreSQL to exit"


def start_threads(*watches: Callable[[], None]) -> None:
    """Run each function in a thread that ends with the process."""
    for watch in watches:
        threading.Thread(target=watch, daemon=True).start()
