"""Runs Patroni together with a watchdog that kills a hung PostgreSQL server.

    python -m chandlery.central_baseline.servers.watchdog FILE

Patroni checks only that the postmaster process exists, and sends its queries over a
connection that it keeps open. It therefore renews the lease of a primary that accepts
no new connections. The watchdog turns such a hang into a crash, after which Patroni
fails over and restarts the server.

Source: github.com/patroni/patroni/issues/1371; PostgreSQL manual, "Message Formats"
(SSLRequest).
"""

import logging
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from patroni.__main__ import main as run_patroni
from patroni.postgresql.postmaster import PostmasterProcess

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
        if postmaster := PostmasterProcess.from_pidfile(data_dir):
            LOG.error("PostgreSQL has not responded for %g s; killing it", timeout_s)
            postmaster.signal_kill()


def main(path: Path) -> None:
    """Run a node with this Patroni configuration. The timeout is the leader lease, but
    at least 20 s, so that a short lease does not kill a server that is merely busy.
    """
    config = read_json(path)
    server = config["postgresql"]
    set_aside_unfinished_clone(Path(server["data_dir"]))
    lease_s = config["bootstrap"]["dcs"]["ttl"]
    arguments = server["listen"], server["data_dir"], max(lease_s, PATRONI_MIN_TTL_S)
    threading.Thread(target=kill_postgres_on_hang, args=arguments, daemon=True).start()
    apply_patches(lease_s)
    run_patroni()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
