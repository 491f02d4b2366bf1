"""Finds free TCP ports for servers that must keep their ports across restarts.

The ports lie below the kernel's ephemeral range, so an outgoing connection cannot take
a killed server's port before the server restarts.
"""

import errno
import os
import random
import socket
from pathlib import Path

LOOPBACK_HOST = "127.0.0.1"
WILDCARD_HOSTS = ("0.0.0.0", "::", "")
"""Wildcard hosts. Each of them means all IPv4 and IPv6 addresses of this machine."""
SERVER_HEADER = "X-Chandlery-Server"
"""Asks the load balancer for one web server by name, in place of that server's port."""
MIN_ALLOCATED_PORT = 10_000
MAX_BIND_ATTEMPTS = 50
EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def find_free_ports(count: int, host: str = LOOPBACK_HOST) -> list[int]:
    """Return `count` distinct free TCP ports.

    For about a minute, other calls of this function will not return the same ports. The
    ports lie below the kernel's ephemeral range, so an outgoing connection cannot take
    one before its server starts listening.
    """
    ports = []
    for _ in range(count):
        with _bind_free_port(host) as sock:
            _reserve_port_temporarily(sock)
            ports.append(sock.getsockname()[1])
    return ports


def is_port_in_use(host: str, port: int) -> bool:
    """Return True if the address is already in use."""
    error = find_bind_error(host, port)
    return error is not None and error.errno == errno.EADDRINUSE


def find_bind_error(host: str, port: int) -> OSError | None:
    """Try to bind the address, and return the error, or None if binding works."""
    with socket.socket(address_family(host)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((host, port))
        except OSError as error:
            return error
    return None


def address_family(host: str) -> socket.AddressFamily:
    """Return AF_INET6 for an IPv6 address, and AF_INET for anything else."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def listen_dual_stack(port: int, backlog: int) -> socket.socket:
    """Return a socket that listens on all IPv4 and IPv6 addresses. Raises OSError."""
    if socket.has_dualstack_ipv6():
        try:
            return socket.create_server(
                ("", port),
                family=socket.AF_INET6,
                backlog=backlog,
                dualstack_ipv6=True,
            )
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                # EADDRNOTAVAIL and EAFNOSUPPORT mean that IPv6 is disabled, in which
                # case the code below listens on IPv4 only. Re-raise any other error.
                raise
    return socket.create_server(("", port), backlog=backlog)


def describe_bind_error(error: OSError) -> str:
    """Return a short description of a socket bind error, such as "address already in
    use".

    The description omits the address and error number that asyncio adds to its message.
    """
    if error.errno and error.errno > 0:
        return os.strerror(error.errno).lower()
    return str(error.strerror or error)


def bind_error_advice(error: OSError, if_taken: str) -> str:
    """Return advice for a bind error. `if_taken` is the advice for the usual case, in
    which another program uses the port.
    """
    # Negative error numbers come from name resolution.
    if (error.errno or 0) < 0 or error.errno == errno.EADDRNOTAVAIL:
        return "the host has to be an address of this machine, or 0.0.0.0 for all"
    if error.errno in (errno.EACCES, errno.EPERM):
        return "ports below 1024 need special privileges: choose a higher one"
    return if_taken


def _bind_free_port(host: str) -> socket.socket:
    max_port = _first_ephemeral_port() - 1
    family = address_family(host)
    for _ in range(MAX_BIND_ATTEMPTS if max_port > MIN_ALLOCATED_PORT else 0):
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.bind((host, random.randint(MIN_ALLOCATED_PORT, max_port)))
        except OSError:
            sock.close()
        else:
            return sock
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.bind((host, 0))
    except OSError:
        sock.close()
        raise
    return sock


def _reserve_port_temporarily(sock: socket.socket) -> None:
    """Reserve a socket's port for about a minute by leaving a connection in TIME_WAIT.

    During that minute, other calls of `find_free_ports` cannot bind the port and skip
    it. A server can still bind the port, because servers set SO_REUSEADDR (see
    socket(7)).
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.listen(1)
    with socket.create_connection(sock.getsockname()) as client:
        sock.accept()[0].close()
        # Wait until the server side of the connection has closed, and only then close
        # the client side. The side that closes first enters TIME_WAIT. That must be the
        # server side, because it uses the port to be reserved.
        client.recv(1)


def _first_ephemeral_port() -> int:
    """Return the first port of the kernel's ephemeral range, or 0 if unknown."""
    try:
        return int(EPHEMERAL_RANGE_FILE.read_text().split()[0])
    except OSError, ValueError, IndexError:
        return 0
