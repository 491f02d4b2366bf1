"""Measures message rates between a deployment's components, from kernel TCP counters.

    traffic = Traffic({("127.0.0.1", 5432): "db1"})
    traffic.look({"app1": (4711,)})  # {("app1", "db1"): 31.5}

Linux counts the data segments of every TCP connection, and on loopback each message of
up to 64 KB is one segment. The counters are read over netlink, which needs no
privileges and does not slow the connections. On other systems the result is None.

Source: sock_diag(7); Linux include/uapi/linux/inet_diag.h and tcp.h (`tcp_info`).
"""

import os
import socket
import struct
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

Address = tuple[str, int]
Link = tuple[str, str]

NETLINK_SOCK_DIAG, BY_FAMILY = 4, 20
ASKED, DUMPED = 1, 0x300  # The netlink flags NLM_F_REQUEST and NLM_F_DUMP.
ESTABLISHED = 1
# The netlink attribute INET_DIAG_INFO, which holds the kernel's `struct tcp_info`.
TCP_INFO = 2
HEADER = struct.Struct("=IHHII")
# The layout of the kernel's `struct inet_diag_req_v2`, without its socket id field.
QUESTION = struct.Struct("=BBBBI")
ATTRIBUTE = struct.Struct("=HH")
ID_AT, ID_BYTES, INODE_AT, ATTRIBUTES_AT = 4, 48, 68, 72
# The byte offset of the fields `data_segs_in` and `data_segs_out` in the kernel's
# `struct tcp_info`.
MESSAGES_AT = 152
ANSWER_BYTES = 1 << 18
# Netlink requests sent per batch. The limit keeps the responses within the socket's
# receive buffer.
TOGETHER = 64
ANSWER_TIMEOUT_S = 1.0
# Minimum seconds between readings of the counters. Shorter intervals give noisy rates.
LOOK_EVERY_S = 0.4
# Seconds between searches for new connections. A search is costly, because it scans all
# sockets in the kernel.
SEARCH_EVERY_S = 3.0


@dataclass(frozen=True, slots=True)
class Connection:
    """The client end of a TCP connection.

    `target` is the server's address. The fields `sent` and `got` count the data
    segments sent and received. `key` is the kernel's socket id. With that id, the
    connection can be queried without a scan of all sockets.
    """

    key: bytes
    target: Address
    inode: int
    sent: int
    got: int


class Traffic:
    """Measures the message rates on TCP connections to a set of listening addresses."""

    def __init__(self, listeners: Mapping[Address, str], others: str = "") -> None:
        """Create a traffic monitor.

        `listeners` maps each listening address to a component's name. Some processes
        belong to no component. The argument `others` is the name under which their
        traffic is reported.
        """
        self._listeners = listeners
        self._others = others
        self._owners: dict[int, str] = {}
        self._found: list[Connection] = []
        self._flows: dict[Link, float] = {}
        self._looked_s = self._searched_s = float("-inf")

    def look(self, pids: Mapping[str, Iterable[int]]) -> dict[Link, float] | None:
        """Return the messages per second since the last call, by (sender, receiver).
        `pids` holds each component's process ids.
        """
        now_s = time.monotonic()
        if now_s - self._looked_s < LOOK_EVERY_S:
            return self._flows
        before = {one.inode: one for one in self._found}
        try:
            if now_s - self._searched_s > SEARCH_EVERY_S:
                self._searched_s = now_s
                found = ask_kernel([bytes(ID_BYTES)], DUMPED)
                self._found = [one for one in found if one.target in self._listeners]
                self._learn_owners(pids)
            else:
                self._found = list(ask_kernel([one.key for one in self._found]))
        except OSError:
            return None
        sent: Counter[Link] = Counter()
        for one in self._found:
            here = self._owners.get(one.inode, self._others)
            there, last = self._listeners[one.target], before.get(one.inode, one)
            sent[here, there] += one.sent - last.sent
            sent[there, here] += one.got - last.got
        passed_s, self._looked_s = now_s - self._looked_s, now_s
        self._flows = {link: count / passed_s for link, count in sent.items()}
        return self._flows

    def _learn_owners(self, pids: Mapping[str, Iterable[int]]) -> None:
        inodes = {one.inode for one in self._found}
        if inodes - self._owners.keys():
            self._owners = dict.fromkeys(inodes, self._others) | owners(pids)


def ask_kernel(keys: Sequence[bytes], flags: int = 0) -> Iterator[Connection]:
    """Query the kernel for the established IPv4 TCP connections with the socket ids
    `keys`. With `flags=DUMPED`, yield all such connections instead. Raises OSError.
    """
    if sys.platform != "linux":
        raise OSError("socket statistics need Linux")
    size, wanted = HEADER.size + QUESTION.size + ID_BYTES, 1 << (TCP_INFO - 1)
    question = HEADER.pack(size, BY_FAMILY, ASKED | flags, 0, 0) + QUESTION.pack(
        socket.AF_INET, socket.IPPROTO_TCP, wanted, 0, 1 << ESTABLISHED
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(ANSWER_TIMEOUT_S)
        for at in range(0, len(keys), TOGETHER):
            some = keys[at : at + TOGETHER]
            kernel.send(b"".join(question + key for key in some))
            left = len(some)
            while left:
                for kind, message in _messages(kernel.recv(ANSWER_BYTES)):
                    if kind == BY_FAMILY:
                        yield _connection(message)
                    left -= not flags or kind != BY_FAMILY


def _messages(answer: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at < len(answer):
        size, kind, *_ = HEADER.unpack_from(answer, at)
        yield kind, answer[at + HEADER.size : at + size]
        at += size + 3 & ~3


def _connection(message: bytes) -> Connection:
    key = message[ID_AT : ID_AT + ID_BYTES]
    port, host = int.from_bytes(key[2:4], "big"), socket.inet_ntoa(key[20:24])
    (inode,) = struct.unpack_from("=I", message, INODE_AT)
    at, got, sent = ATTRIBUTES_AT, 0, 0
    while at < len(message):
        size, kind = ATTRIBUTE.unpack_from(message, at)
        at += ATTRIBUTE.size
        if kind == TCP_INFO and size >= MESSAGES_AT + 12:
            got, sent = struct.unpack_from("=II", message, at + MESSAGES_AT)
        at += (size + 3 & ~3) - ATTRIBUTE.size
    return Connection(key, (host, port), inode, sent, got)


def owners(pids: Mapping[str, Iterable[int]]) -> dict[int, str]:
    """Return the component that owns each socket, by the socket's inode."""
    found: dict[int, str] = {}
    for name, each in pids.items():
        for pid in each:
            with suppress(OSError):  # the process has exited
                for file in os.scandir(f"/proc/{pid}/fd"):
                    with suppress(OSError):
                        words = os.readlink(file.path)
                        if words.startswith("socket:["):
                            found[int(words[8:-1])] = name
    return found
