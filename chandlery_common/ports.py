"""Finds free TCP ports for servers that must keep them across restarts.

They are below the kernel's range for outgoing connections, so that no connection can
take a killed server's port before it restarts.
"""

import errno
import os
import random
import socket
from pathlib import Path

LOOPBACK = "127.0.0.1"
EVERYWHERE = ("0.0.0.0", "::", "")
"""Who sets one of these wants to be reached, by IPv4 and IPv6."""
FIRST_PORT = 10_000
ATTEMPTS = 50
OUTGOING_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def free_ports(count: int, host: str = LOOPBACK) -> list[int]:
    """Distinct free TCP ports, reserved for a minute against other callers.

    They are below the kernel's range for outgoing connections, which could take one of
    them before its server listens.
    """
    found = []
    for _ in range(count):
        with _bound(host) as holder:
            _leave_in_time_wait(holder)
            found.append(holder.getsockname()[1])
    return found


def is_taken(host: str, port: int) -> bool:
    """Whether somebody listens there already."""
    error = refusal_of(host, port)
    return error is not None and error.errno == errno.EADDRINUSE


def refusal_of(host: str, port: int) -> OSError | None:
    """Why this process could not listen there."""
    with socket.socket(family_of(host)) as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind((host, port))
        except OSError as error:
            return error
    return None


def family_of(host: str) -> socket.AddressFamily:
    """IPv6 for such an address; a name stands for an IPv4 address here."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def listen_everywhere(port: int, backlog: int) -> socket.socket:
    """A listening socket on all addresses of this machine, IPv4 and IPv6. Raises
    OSError."""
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
                raise  # else IPv6 is switched off here
    return socket.create_server(("", port), backlog=backlog)


def why_taken(error: OSError) -> str:
    """Why the port cannot be bound, without the address that asyncio prefixes and, from
    Python 3.13 on, the error number."""
    if error.errno and error.errno > 0:
        return os.strerror(error.errno).lower()
    return str(error.strerror or error)


def remedy(error: OSError, if_taken: str) -> str:
    """What to do when a host and port cannot be bound; `if_taken` for the usual case, a
    port that another program uses."""
    # Below zero are the errors of looking up a name.
    if (error.errno or 0) < 0 or error.errno == errno.EADDRNOTAVAIL:
        return "the host has to be an address of this machine, or 0.0.0.0 for all"
    if error.errno in (errno.EACCES, errno.EPERM):
        return "ports below 1024 need special rights: choose a higher one"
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
    """Reserve the port: a closed connection blocks it for a minute for others looking
    for a free port, but not for servers, which bind with SO_REUSEADDR (socket(7))."""
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.listen(1)
    with socket.create_connection(holder.getsockname()) as far:
        holder.accept()[0].close()
        far.recv(1)  # the side that closes first enters TIME_WAIT


def _first_outgoing_port() -> int:
    """The start of the kernel's range; 0 if unknown."""
    try:
        return int(OUTGOING_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return 0
