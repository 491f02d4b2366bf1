"""Counts the TCP payload that each component sends to other hosts, without root.

The kernel reports the acknowledged bytes of every open TCP connection, and /proc shows
which process holds each one. A closed connection keeps its last reading, so the bytes
that it sent after the previous sample are missed. The servers keep their connections
open, apart from health checks.

Source: sock_diag(7); `struct inet_diag_msg` in linux/inet_diag.h; `struct tcp_info` in
linux/tcp.h.
"""

import os
import socket
import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY = 4, 20
REQUEST_DUMP = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
NLMSG_ERROR, NLMSG_DONE = 2, 3
INET_DIAG_INFO = 2
ESTABLISHED = 1 << 1
HEADER = struct.Struct("=IHHII")
REQUEST = struct.Struct("=BBBxI48x")
# The source address, destination address, cookie and inode in `struct inet_diag_msg`.
MESSAGE = struct.Struct("=8x16s16s4xQ16xI")
ATTRIBUTE = struct.Struct("=HH")
BYTES_ACKED = struct.Struct("=120xQ")
TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Connection:
    """An open connection to another address. The kernel never reuses a `cookie`."""

    cookie: int
    inode: int
    sent_bytes: int


class SentBytes:
    """The running totals of the bytes that components have sent to other hosts."""

    def __init__(self) -> None:
        self._totals = Counter[str]()
        self._readings: dict[int, int] = {}

    def sample(self, pids: Mapping[str, Iterable[int]]) -> Counter[str]:
        """Update and return the totals. `pids` lists each component's processes.
        Raises OSError if the kernel lacks sock_diag.
        """
        found = list(connections())
        owners = {
            inode: name
            for name, own in pids.items()
            for pid in own
            for inode in _sockets_of(pid)
        }
        before, self._readings = self._readings, {}
        for one in found:
            counted = self._readings[one.cookie] = before.get(one.cookie, 0)
            if (name := owners.get(one.inode)) is not None:
                self._totals[name] += one.sent_bytes - counted
                self._readings[one.cookie] = one.sent_bytes
        return self._totals.copy()


def connections() -> Iterator[Connection]:
    """Yield the established IPv4 connections whose two ends differ in address."""
    for body in _dump():
        source, destination, cookie, inode = MESSAGE.unpack_from(body)
        at = MESSAGE.size
        while source != destination and at < len(body):
            length, kind = ATTRIBUTE.unpack_from(body, at)
            if kind == INET_DIAG_INFO:
                (sent,) = BYTES_ACKED.unpack_from(body, at + ATTRIBUTE.size)
                yield Connection(cookie, inode, sent)
            at += _aligned(length)


def _dump() -> Iterator[bytes]:
    """Yield one `struct inet_diag_msg`, with its attributes, for each connection."""
    wanted = 1 << (INET_DIAG_INFO - 1)
    request = REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, wanted, ESTABLISHED)
    size = HEADER.size + len(request)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(TIMEOUT_S)
        kernel.send(
            HEADER.pack(size, SOCK_DIAG_BY_FAMILY, REQUEST_DUMP, 1, 0) + request
        )
        while True:
            data, at = kernel.recv(1 << 16), 0
            while at < len(data):
                length, kind, *_ = HEADER.unpack_from(data, at)
                body = data[at + HEADER.size : at + length]
                if kind in (NLMSG_DONE, NLMSG_ERROR):
                    if number := -struct.unpack_from("=i", body)[0]:
                        raise OSError(number, os.strerror(number))
                    return
                yield body
                at += _aligned(length)


def _aligned(length: int) -> int:
    return (length + 3) & ~3


def _sockets_of(pid: int) -> Iterator[int]:
    """Yield the inodes of a process's sockets. It may exit or close them meanwhile."""
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with suppress(OSError):
                if (target := os.readlink(entry)).startswith("socket:["):
                    yield int(target.removeprefix("socket:[").removesuffix("]"))
