"""Finds free TCP ports for servers that must keep their ports across restarts.

The ports lie below the kernel's ephemeral range, so an outgoing connection cannot take
a killed server's port before the server restarts.
"""

import errno
import os
import random
import socket
from pathlib import Path

LOOPBACK = "127.0.0.1"
EVERYWHERE = ("0.0.0.0", "::", "")
"""Wildcard hosts. Each of them means all IPv4 and IPv6 addresses of this machine."""
FIRST_PORT = 10_000
ATTEMPTS = 50
OUTGOING_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def free_ports(count: int, host: str = LOOPBACK) -> list[int]:
    """Return `count` distinct free TCP ports.

    For about a minute, other calls of this function will not return the same ports. The
    ports lie below the kernel's ephemeral range, so an outgoing connection cannot take
    one before its server starts listening.
    """
    found = []
    for _ in range(count):
        with _bound(host) as holder:
            _leave_in_time_wait(holder)
            found.append(holder.getsockname()[1])
    return found


def is_taken(host: str, port: int) -> bool:
    """Return True if the address is already in use."""
    error = refusal_of(host, port)
    return error is not None and error.errno == errno.EADDRINUSE


def refusal_of(host: str, port: int) -> OSError | None:
    """Try to bind the address, and return the error, or None if binding works."""
    with socket.socket(family_of(host)) as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind((host, port))
        except OSError as error:
            return error
    return None


def family_of(host: str) -> socket.AddressFamily:
    """Return AF_INET6 for an IPv6 address, and AF_INET for anything else."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def listen_everywhere(port: int, backlog: int) -> socket.socket:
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


def why_taken(error: OSError) -> str:
    """Return a short description of a socket bind error, such as "address already in
    use".

    The description omits the address and error number that asyncio adds to its message.
    """
    if error.errno and error.errno > 0:
        return os.strerror(error.errno).lower()
    return str(error.strerror or error)


def remedy(error: OSError, if_taken: str) -> str:
    """Return advice for a bind error. `if_taken` is the advice for the usual case, in
    which another program uses the port.
    """
    # Negative error numbers come from name resolution.
    if (error.errno or 0) < 0 or error.errno == errno.EADDRNOTAVAIL:
        return "the host has to be an address of this machine, or 0.0.0.0 for all"
    if error.errno in (errno.EACCES, errno.EPERM):
        return "ports below 1024 need special privileges: choose a higher one"
    return if_taken


def _bound(host: str) -> socket.socket:
    last, family = _first_outgoing_port() - 1, family_of(host)
    for _ in range(ATTEMPTS if last > FIRST_PORT else 0):
        holder = socket.socket(family, socket.SOCK_STREAM)
        try:
            holder.bind((host, random.randint(FIRST_PORT, last)))
        except OSError:
            holder.close()
        else:
            return holder
    holder = socket.socket(family, socket.SOCK_STREAM)
    try:
        holder.bind((host, 0))
    except OSError:
        holder.close()
        raise
    return holder


def _leave_in_time_wait(holder: socket.socket) -> None:
    """Reserve a socket's port for about a minute by leaving a connection in TIME_WAIT.

    During that minute, other calls of `free_ports` cannot bind the port and skip it. A
    server can still bind the port, because servers set SO_REUSEADDR (see socket(7)).
    """
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.listen(1)
    with socket.create_connection(holder.getsockname()) as far:
        holder.accept()[0].close()
        # Wait until the server side of the connection has closed, and only then close
        # the client side. The side that closes first enters TIME_WAIT. That must be the
        # server side, because it uses the port to be reserved.
        far.recv(1)


def _first_outgoing_port() -> int:
    """Return the first port of the kernel's ephemeral range, or 0 if unknown."""
    try:
        return int(OUTGOING_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return 0
