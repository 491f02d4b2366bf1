"""Measures message rates between a deployment's components, from kernel TCP counters.

    traffic = Traffic({("127.0.0.1", 5432): "db1"})
    traffic.look({"app1": (4711,)})  # {("app1", "db1"): 31.5}

Linux counts the data segments of every TCP connection, and on loopback each message of
up to 64 KB is one segment. On other systems the result is None.
"""

import time
from collections import Counter
from collections.abc import Iterable, Mapping

from chandlery.common.tcp_counters import TcpConnection, read_connections, socket_owners

Address = tuple[str, int]
Link = tuple[str, str]

# Minimum seconds between readings of the counters. Shorter intervals give noisy rates.
LOOK_EVERY_S = 0.4
# Seconds between searches for new connections. A search is costly, because it scans all
# sockets in the kernel.
SEARCH_EVERY_S = 3.0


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
        self._found: list[TcpConnection] = []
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
                self._found = [
                    one
                    for one in read_connections()
                    if one.destination in self._listeners
                ]
                self._searched_s = now_s
                self._learn_owners(pids)
            else:
                self._found = read_connections([one.socket_id for one in self._found])
        except OSError:
            return None
        sent: Counter[Link] = Counter()
        for one in self._found:
            here = self._owners.get(one.inode, self._others)
            there, last = self._listeners[one.destination], before.get(one.inode, one)
            sent[here, there] += one.segments_out - last.segments_out
            sent[there, here] += one.segments_in - last.segments_in
        passed_s, self._looked_s = now_s - self._looked_s, now_s
        self._flows = {link: count / passed_s for link, count in sent.items()}
        return self._flows

    def _learn_owners(self, pids: Mapping[str, Iterable[int]]) -> None:
        inodes = {one.inode for one in self._found}
        if inodes - self._owners.keys():
            self._owners = dict.fromkeys(inodes, self._others) | socket_owners(pids)
