"""Makes the database proxies' health checks cheap for Patroni.

Every app server's proxy asks every database node several times a second whether it is
the primary. Patroni hands each check to a thread and runs a status query for it, which
costs as much CPU time as several orders. Each added app server would therefore slow
down the primary, and the standbys for which every commit waits.

The answer depends only on the leader lease; the query merely shows that PostgreSQL does
not hang. Patroni's main loop shows that too, because it queries PostgreSQL in each run.
While that loop is on time, this patch therefore answers a check from the current lease,
in the thread that accepts connections. The proxies of a user's service also ask for
running standbys, which the patch answers from the state that the loop last saw.

Source: patroni/api.py (do_GET, do_GET_liveness, process_request).
"""

import socket
import time
from typing import Any

from patroni import global_config
from patroni.api import RestApiServer

MAX_LOOP_DELAY_S = 2.0
"""If Patroni's main loop is later than this, each check queries PostgreSQL again."""
MAX_CHECK_BYTES = 512
_ORIGINAL_ACTIVATE = RestApiServer.server_activate
_ORIGINAL_PROCESS_REQUEST = RestApiServer.process_request


def activate_server(server: Any) -> None:
    """Listen, but accept a connection only once its request has arrived."""
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
    _ORIGINAL_ACTIVATE(server)


def process_request(server: Any, client: socket.socket, address: Any) -> None:
    """Answer a proxy's health check if possible, and leave the rest to Patroni."""
    request = _peek_request(client) if _can_answer_from_lease(server) else b""
    if request.startswith(b"OPTIONS /primary "):
        has_role = server.patroni.ha.is_leader()
    elif request.startswith(b"OPTIONS /replica "):
        has_role = _is_running_standby(server.patroni)
    else:
        _ORIGINAL_PROCESS_REQUEST(server, client, address)
        return
    status = b"200 OK" if has_role else b"503 Service Unavailable"
    try:
        client.recv(MAX_CHECK_BYTES)
        client.sendall(b"HTTP/1.0 " + status + b"\r\n\r\n")
    except ConnectionError:
        pass  # The proxy has stopped waiting, and counts the check as failed.
    finally:
        client.close()


def _can_answer_from_lease(server: Any) -> bool:
    # In these two modes, the lease does not say which node is the primary.
    if global_config.is_paused or global_config.is_standby_cluster:
        return False
    return bool(time.monotonic() < server.patroni.next_run + MAX_LOOP_DELAY_S)


def _is_running_standby(patroni: Any) -> bool:
    database = patroni.postgresql
    is_running_replica = (database.state, database.role) == ("running", "replica")
    return is_running_replica and not patroni.noloadbalance


def _peek_request(client: socket.socket) -> bytes:
    """Return the request without consuming it, or b"" unless it has fully arrived."""
    try:
        request = client.recv(MAX_CHECK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError, ValueError:  # Nothing has arrived, or the socket uses TLS.
        return b""
    return request if request.endswith(b"\r\n\r\n") else b""


def answer_checks_from_lease() -> None:
    """Apply the patch to Patroni in this process."""
    RestApiServer.server_activate = activate_server
    RestApiServer.process_request = process_request
